//! The serving side: a node's handlers, their budgets and their tasks.

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::wire::{self, Address, Status};
use super::{MAX_NAME_LEN, ServeError};
use crate::Muster;
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver, Served};
use crate::driver::member::report_panic;
use crate::driver::session::Session;
use crate::panics::catch_future;
use crate::sync::Mutex;
use crate::types::{Group, NodeId};
use crate::wire::calls::Declined;

/// A handler's budget for one calling node, and the least that a request takes of it.
const BUDGET_BYTES: usize = 32 << 20;
const MIN_CHARGE: usize = 8 << 10;

/// A request, as its handler gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request {
    /// The calling node, which may be this one.
    pub from: NodeId,
    /// The group, if the request came through [`Muster::request_group`].
    pub group: Option<Group>,
    /// The caller's payload.
    pub payload: Bytes,
}

type Function = dyn Fn(Request) -> Pin<Box<dyn Future<Output = Bytes> + Send>> + Send + Sync;

struct Entry {
    function: Box<Function>,
    max_reply_len: usize,
    /// The bytes in use, by calling node.
    used: Mutex<HashMap<NodeId, usize>>,
}

/// A request's share of a budget, which is returned on drop.
struct Charge {
    entry: Arc<Entry>,
    from: NodeId,
    bytes: usize,
}

impl Charge {
    /// Returns `None` if the budget is full. An unused one admits a request of any size.
    fn new(entry: &Arc<Entry>, from: &NodeId, bytes: usize) -> Option<Self> {
        let mut used = entry.used.lock();
        let used = used.entry(from.clone()).or_default();
        (*used == 0 || *used + bytes <= BUDGET_BYTES).then(|| {
            *used += bytes;
            Self { entry: entry.clone(), from: from.clone(), bytes }
        })
    }

    fn add(&mut self, bytes: usize) {
        *self.entry.used.lock().entry(self.from.clone()).or_default() += bytes;
        self.bytes += bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut used = self.entry.used.lock();
        match used.get_mut(&self.from) {
            Some(left) if *left > self.bytes => *left -= self.bytes,
            Some(_) | None => drop(used.remove(&self.from)),
        }
    }
}

/// The handlers of one scope.
#[derive(Default)]
pub(crate) struct Handlers(Mutex<State>);

#[derive(Default)]
struct State {
    closed: bool,
    entries: HashMap<String, Arc<Entry>>,
    tasks: JoinSet<()>,
    /// Held by the requests that have begun since the last call of `drain`, which does not wait for them.
    running: Arc<()>,
    before_drain: Vec<Weak<()>>,
}

impl Handlers {
    /// Starts a request in a task, which then awaits `reply` with the outcome.
    ///
    /// # Errors
    /// The reason why the handler does not run.
    pub(super) fn start<F: Future<Output = ()> + Send>(
        &self,
        driver: &Arc<Driver>,
        from: &NodeId,
        Address { handler, group }: Address,
        payload: Bytes,
        reply: impl FnOnce(Status, Bytes) -> F + Send + 'static,
    ) -> Result<(), Status> {
        if group.as_ref().is_some_and(|group| driver.node.local_members(group.as_bytes()).is_empty()) {
            return Err(Status::NotHeld);
        }
        let mut state = self.0.lock();
        let entry = state.entries.get(&handler).ok_or(Status::NoSuchHandler)?;
        let mut charge = Charge::new(entry, from, payload.len().max(MIN_CHARGE)).ok_or(Status::Busy)?;
        let (request, running) = (Request { from: from.clone(), group, payload }, state.running.clone());
        let (scope, max) = (Arc::downgrade(driver), entry.max_reply_len);
        let task = async move {
            let (status, payload) = match catch_future(|| (charge.entry.function)(request)).await {
                Ok(payload) if payload.len() <= max => (Status::Replied, payload),
                Ok(_) => (Status::ReplyTooLarge, Bytes::new()),
                Err(panicked) => {
                    report_panic(scope.upgrade().as_deref(), "request handler", panicked);
                    (Status::Panicked, Bytes::new())
                }
            };
            charge.add(payload.len());
            reply(status, payload).await;
            drop(running);
            scope.upgrade().inspect(|driver| driver.report_progress());
        };
        while state.tasks.try_join_next().is_some() {}
        state.tasks.spawn_on(task, &driver.runtime);
        Ok(())
    }
}

impl Extension for Handlers {
    fn serve_in_task(
        &self,
        driver: &Arc<Driver>,
        session: &Arc<Session>,
        call: u64,
        request: &Bytes,
    ) -> Option<Served> {
        let Some((address, payload)) = wire::decode(request) else {
            return Some(Served::Now(Err(Declined::Malformed)));
        };
        let (scope, caller) = (driver.clone(), session.clone());
        let reply = move |status, payload: Bytes| async move {
            let body = wire::encode(&status, &payload);
            drop(payload);
            scope.answer_from_task(&caller, call, body).await;
        };
        Some(match self.start(driver, &session.peer.node, address, payload, reply) {
            Ok(()) => Served::Later,
            Err(status) => Served::Now(Ok(wire::encode(&status, &[]))),
        })
    }

    fn drain(&self, _driver: &Driver) {
        let mut state = self.0.lock();
        let running = std::mem::take(&mut state.running);
        state.before_drain.retain(|requests| requests.strong_count() > 0);
        state.before_drain.push(Arc::downgrade(&running));
    }

    fn hand_over(&self, state: &mut HandOver) {
        state.requests += self.0.lock().before_drain.iter().map(Weak::strong_count).sum::<usize>();
    }

    fn close(&self, driver: &Driver) {
        // Dropping it aborts the tasks.
        let state = std::mem::replace(&mut *self.0.lock(), State { closed: true, ..State::default() });
        driver.contain("drop", || drop(state));
    }
}

/// A guard that keeps a handler served. Dropping it refuses further requests, and lets the running ones finish.
#[must_use = "dropping the guard stops serving"]
pub struct Handler {
    driver: Weak<Driver>,
    name: String,
}

impl Handler {
    /// Refuses further requests, and waits until the replies to the running ones have been sent.
    #[cfg(feature = "cache")]
    pub(crate) async fn finish(self) {
        let find = |driver: Arc<Driver>| {
            driver.extension::<Handlers>()?.0.lock().entries.get(&self.name).map(Arc::downgrade)
        };
        let entry = self.driver.upgrade().and_then(find).unwrap_or_default();
        drop(self);
        // Each request holds the entry through its charge.
        while entry.strong_count() > 0 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
}

impl Drop for Handler {
    fn drop(&mut self) {
        let Some(driver) = self.driver.upgrade() else { return };
        let entry = driver.extension::<Handlers>().and_then(|all| all.0.lock().entries.remove(&self.name));
        drop(entry);
    }
}

impl fmt::Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handler").field(&self.name).finish()
    }
}

impl Muster {
    /// Serves [requests](crate::requests) to `name` on this node, until the guard is dropped.
    ///
    /// `handler` is called in a new task for each request, and its future returns the reply. If it holds a clone of this
    /// `Muster`, the scope runs until the guard is dropped or [`Muster::shutdown`] is called.
    ///
    /// # Errors
    /// Returns a [`ServeError`] if the name is invalid or in use on this node, or if the scope has stopped.
    pub fn serve<F, R>(&self, name: impl Into<String>, handler: F) -> Result<Handler, ServeError>
    where
        F: Fn(Request) -> R + Send + Sync + 'static,
        R: Future<Output: Into<Bytes>> + Send + 'static,
    {
        match name.into() {
            name if name.starts_with("muster.") => Err(ServeError::Reserved { name }),
            name => serve(self.driver(), name, self.driver().config.max_payload_len, handler),
        }
    }
}

/// Serves a handler whose replies may have up to `max_reply_len` bytes.
pub(crate) fn serve<F, R>(
    driver: &Arc<Driver>,
    name: String,
    max_reply_len: usize,
    handler: F,
) -> Result<Handler, ServeError>
where
    F: Fn(Request) -> R + Send + Sync + 'static,
    R: Future<Output: Into<Bytes>> + Send + 'static,
{
    if !(1..=MAX_NAME_LEN).contains(&name.len()) {
        return Err(ServeError::NameLength { given: name.len() });
    }
    let function: Box<Function> = Box::new(move |request| {
        let reply = handler(request);
        Box::pin(async move { reply.await.into() })
    });
    let mut state = driver.extension::<Handlers>().ok_or(ServeError::Stopped)?.0.lock();
    if state.closed || driver.is_stopped() {
        return Err(ServeError::Stopped);
    }
    if state.entries.contains_key(&name) {
        return Err(ServeError::AlreadyServed { name });
    }
    state.entries.insert(name.clone(), Arc::new(Entry { function, max_reply_len, used: Mutex::default() }));
    Ok(Handler { driver: Arc::downgrade(driver), name })
}
