//! The serving side: a node's handlers, their budgets and their tasks.
//!
//! A handler's *budget* limits the bytes of one calling node's unfinished requests. A *farewell* tells a peer that this
//! node is shutting down and runs no further requests.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::wire::{self, Address, Status, Timed};
use super::{MAX_NAME_LEN, Outcomes, ServeError, is_reserved, request};
use crate::config::ConfigError;
use crate::driver::Driver;
use crate::driver::accepted::{Accepted, Gauge, Held};
use crate::driver::calls::answer_from_task;
use crate::driver::extension::{Extension, HandOver, IncomingCall, Served};
use crate::driver::gather::gather;
use crate::driver::member::report_panic;
use crate::muster::Muster;
use crate::runtime::panics::catch_future;
use crate::runtime::sync::Mutex;
use crate::runtime::timing::FOREVER;
use crate::types::{Group, NodeId};
use crate::wire::calls::{Declined, Service};

/// A handler's budget for one calling node, and the least that a request takes of it.
pub(crate) const BUDGET_BYTES: usize = 32 << 20;
pub(crate) const MIN_CHARGE: usize = 8 << 10;
/// The handler name under which a node that shuts down says that it runs no further requests.
pub(crate) const FAREWELL: &str = "muster.requests";
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// When the caller stops waiting for the reply, plus the time that the request took to arrive. It is never `None`.
    pub deadline: Option<Instant>,
}

type Function = dyn Fn(Request) -> Pin<Box<dyn Future<Output = Bytes> + Send>> + Send + Sync;

/// An application's handler function.
pub(crate) struct HandlerFn(Box<Function>);

impl HandlerFn {
    pub(crate) fn new<F, R>(handler: F) -> Self
    where
        F: Fn(Request) -> R + Send + Sync + 'static,
        R: Future<Output: Into<Bytes>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        // The application's code runs only once the request's task polls the future.
        Self(Box::new(move |request| {
            let handler = handler.clone();
            Box::pin(async move { handler(request).await.into() })
        }))
    }
}

struct Entry {
    function: Box<Function>,
    max_reply_len: usize,
    /// The bytes in use, by calling node.
    used: Mutex<HashMap<NodeId, usize>>,
    /// Never sent to. It closes with the entry, which each running request holds through its charge.
    #[cfg_attr(
        not(feature = "cache"),
        allow(dead_code, reason = "only services wait for a handler to finish")
    )]
    alive: watch::Sender<()>,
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
        if *used > 0 && *used + bytes > BUDGET_BYTES {
            return None;
        }
        *used += bytes;
        Some(Self { entry: entry.clone(), from: from.clone(), bytes })
    }

    /// Adds the bytes of the reply, even beyond the budget, because the handler has already run.
    fn add(&mut self, bytes: usize) {
        *self.entry.used.lock().entry(self.from.clone()).or_default() += bytes;
        self.bytes += bytes;
    }

    fn refund(&mut self) {
        let mut used = self.entry.used.lock();
        match used.get_mut(&self.from) {
            Some(left) if *left > self.bytes => *left -= self.bytes,
            Some(_) | None => drop(used.remove(&self.from)),
        }
        self.bytes = 0;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.refund();
    }
}

tokio::task_local! {
    /// The charge of the request that this task serves.
    static CHARGE: RefCell<Charge>;
}

/// Returns the current task's request's share of its budget early. The handler must bound such requests itself.
#[cfg(feature = "cache")]
pub(crate) fn refund_current_request() {
    let _is_no_request = CHARGE.try_with(|charge| charge.borrow_mut().refund());
}

/// The handlers of one scope.
pub(crate) struct Handlers {
    state: Mutex<State>,
    /// The outcomes of the application's requests from this node.
    pub(crate) outcomes: Outcomes,
}

#[derive(Default)]
struct State {
    closed: bool,
    entries: HashMap<String, Arc<Entry>>,
    tasks: JoinSet<()>,
    /// The running requests to the application's handlers, and to the library's own.
    application: Accepted,
    reserved: Accepted,
    /// True once the application has served a handler. Otherwise the peers need no farewell.
    has_served_application: bool,
    /// True once the application's handlers get no further requests.
    is_refusing: bool,
    /// Held while the peers are being told that this node refuses requests.
    farewells: Gauge,
}

impl State {
    /// Adds a handler whose replies may have up to `max_reply_len` bytes. The name must be free.
    fn insert(&mut self, name: String, function: Box<Function>, max_reply_len: usize) {
        self.has_served_application |= !is_reserved(&name);
        let entry = Entry { function, max_reply_len, used: Mutex::default(), alive: watch::Sender::new(()) };
        self.entries.insert(name, Arc::new(entry));
    }
}

impl Handlers {
    /// Creates the handlers of a scope that has yet to start, from those that its builder was given.
    pub(crate) fn new(initial: Vec<(String, HandlerFn)>, max_reply_len: usize) -> Result<Self, ConfigError> {
        let mut state = State::default();
        for (name, HandlerFn(function)) in initial {
            let allowed = if !is_valid_length(&name) {
                format!("a name of 1 to {MAX_NAME_LEN} bytes")
            } else if is_reserved(&name) {
                "a name that does not begin with \"muster.\"".to_owned()
            } else if state.entries.contains_key(&name) {
                "a name that no other handler has".to_owned()
            } else {
                state.insert(name, function, max_reply_len);
                continue;
            };
            return Err(ConfigError::OutOfRange { option: "serve", given: format!("{name:?}"), allowed });
        }
        Ok(Self { state: Mutex::new(state), outcomes: Outcomes::default() })
    }

    /// Returns the number of requests that the application's handlers are running.
    pub(crate) fn running(&self) -> usize {
        self.state.lock().application.all()
    }

    /// Starts a request in a task, which then awaits `reply` with the outcome.
    ///
    /// # Errors
    /// The reason why the handler does not run.
    pub(super) fn start<F: Future<Output = ()> + Send>(
        &self,
        driver: &Arc<Driver>,
        handler: &str,
        request: Request,
        reply: impl FnOnce(Status, Bytes) -> F + Send + 'static,
    ) -> Result<(), Status> {
        let group = request.group.as_ref();
        if group.is_some_and(|group| driver.node.local_members(group.as_bytes()).is_empty()) {
            return Err(Status::NotHeld);
        }
        let (charge, running) = self.admit(handler, &request)?;
        let max_reply_len = charge.entry.max_reply_len;
        let scope = Arc::downgrade(driver);
        let handled = (charge.entry.function)(request);
        let task = async move {
            let (status, payload) = match catch_future(|| handled).await {
                Ok(payload) if payload.len() <= max_reply_len => (Status::Replied, payload),
                Ok(_) => (Status::ReplyTooLarge, Bytes::new()),
                Err(panicked) => {
                    report_panic(scope.upgrade().as_deref(), "request handler", panicked);
                    (Status::Panicked, Bytes::new())
                }
            };
            CHARGE.with(|charge| charge.borrow_mut().add(payload.len()));
            reply(status, payload).await;
            drop(running);
            if let Some(driver) = scope.upgrade() {
                driver.report_progress();
            }
        };
        self.spawn(driver, CHARGE.scope(RefCell::new(charge), task));
        Ok(())
    }

    /// Charges a request to its handler's budget, and counts it as running so that a drain can wait for it. Fails if
    /// there is no such handler, the budget is full, or the node refuses requests.
    fn admit(&self, handler: &str, request: &Request) -> Result<(Charge, Held), Status> {
        let state = self.state.lock();
        if state.closed && !is_reserved(handler) {
            return Err(Status::ShuttingDown);
        }
        let entry = state.entries.get(handler).ok_or(Status::NoSuchHandler)?;
        let accepted = if is_reserved(handler) {
            &state.reserved
        } else if state.is_refusing {
            return Err(Status::ShuttingDown);
        } else {
            &state.application
        };
        let bytes = request.payload.len().max(MIN_CHARGE);
        let charge = Charge::new(entry, &request.from, bytes).ok_or(Status::Busy)?;
        Ok((charge, accepted.begin()))
    }

    /// Runs `task` until it ends or the scope stops. Does nothing if the scope has stopped already.
    fn spawn(&self, driver: &Driver, task: impl Future<Output = ()> + Send + 'static) {
        let mut state = self.state.lock();
        while state.tasks.try_join_next().is_some() {}
        if !state.closed {
            state.tasks.spawn_on(task, &driver.runtime);
        }
    }
}

fn is_valid_length(name: &str) -> bool {
    (1..=MAX_NAME_LEN).contains(&name.len())
}

/// Decodes a peer's request, and the name of its handler.
fn decode_request(from: &NodeId, body: &[u8]) -> Option<(String, Request)> {
    let (Timed { address: Address { handler, group }, timeout }, payload) = wire::decode(body)?;
    let deadline = Some(Instant::now() + timeout.min(FOREVER));
    Some((handler, Request { from: from.clone(), group, payload, deadline }))
}

/// Tells the peers that this node has replied to all the application's requests that it will ever run.
///
/// The farewell follows those replies on each link. A request that is still open when the session ends has therefore
/// not run.
async fn say_farewell(driver: Arc<Driver>) {
    loop {
        // Created before the check, so that it sees the end of every request. The drain has enabled those
        // notifications.
        let pulse = driver.pulse.notified();
        if driver.extension::<Handlers>().is_none_or(|handlers| handlers.running() == 0) {
            break;
        }
        pulse.await;
    }
    let answers = gather(&driver.runtime, driver.sessions(), |session| {
        let driver = driver.clone();
        let node = session.peer.node.clone();
        async move { request(&driver, &node, FAREWELL.into(), Bytes::new(), FAREWELL_TIMEOUT).await }
    });
    answers.await;
}

impl Extension for Handlers {
    fn serve(&self, driver: &Arc<Driver>, call: &IncomingCall<'_>) -> Option<Served> {
        let IncomingCall { session, number, service, body } = *call;
        if service != Service::TimedRequests {
            return None;
        }
        let Some((handler, request)) = decode_request(&session.peer.node, body) else {
            return Some(Served::Now(Err(Declined::Malformed)));
        };
        let answer_now = |status: Status| Served::Now(Ok(wire::encode(&status, &[])));
        if handler == FAREWELL {
            session.set_refuses_requests();
            return Some(answer_now(Status::Replied));
        }
        let scope = driver.clone();
        let caller = session.clone();
        let reply = move |status, payload: Bytes| async move {
            let body = wire::encode(&status, &payload);
            drop(payload);
            answer_from_task(&scope.carrier, &caller, number, body).await;
        };
        Some(match self.start(driver, &handler, request, reply) {
            Ok(()) => Served::Later,
            Err(status) => answer_now(status),
        })
    }

    fn drain(&self, _driver: &Driver, _timeout: Duration) {
        let mut state = self.state.lock();
        state.application.handle_drain();
        state.reserved.handle_drain();
    }

    fn refuse_requests(&self, driver: &Arc<Driver>) {
        let mut state = self.state.lock();
        state.is_refusing = true;
        if !state.has_served_application {
            return;
        }
        let owed = state.farewells.hold();
        drop(state);
        let farewell = say_farewell(driver.clone());
        self.spawn(driver, async move {
            farewell.await;
            drop(owed);
        });
    }

    fn hand_over(&self, left: &mut HandOver) {
        let state = self.state.lock();
        left.requests += if state.is_refusing {
            state.application.all()
        } else {
            state.application.before_drain() + state.reserved.before_drain()
        };
        left.owes_farewells |= state.farewells.get() > 0;
    }

    fn close(&self, driver: &Driver) {
        // Dropping the old state aborts the tasks.
        let state = std::mem::replace(&mut *self.state.lock(), State { closed: true, ..State::default() });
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
        let subscribe = |driver: Arc<Driver>| {
            let state = driver.extension::<Handlers>()?.state.lock();
            state.entries.get(&self.name).map(|entry| entry.alive.subscribe())
        };
        let alive = self.driver.upgrade().and_then(subscribe);
        drop(self);
        if let Some(mut alive) = alive {
            // Returns an error when the last request has dropped the entry.
            let _ = alive.changed().await;
        }
    }
}

impl Drop for Handler {
    fn drop(&mut self) {
        let Some(driver) = self.driver.upgrade() else { return };
        let entry =
            driver.extension::<Handlers>().and_then(|all| all.state.lock().entries.remove(&self.name));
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
    /// `handler` is called in a new task for each request, and its future returns the reply. If it holds a clone of
    /// this `Muster`, the scope runs until the guard is dropped or [`Muster::shutdown`] is called.
    ///
    /// Peers can send requests as soon as this node has started, and get `NoSuchHandler` until this call. Use
    /// [`MusterBuilder::serve`](crate::MusterBuilder::serve) for a handler that they expect on every node.
    ///
    /// # Errors
    /// Returns a [`ServeError`] if the name is invalid or in use on this node, or if the scope has stopped.
    pub fn serve<F, R>(&self, name: impl Into<String>, handler: F) -> Result<Handler, ServeError>
    where
        F: Fn(Request) -> R + Send + Sync + 'static,
        R: Future<Output: Into<Bytes>> + Send + 'static,
    {
        let name = name.into();
        if is_reserved(&name) {
            return Err(ServeError::Reserved { name });
        }
        let HandlerFn(function) = HandlerFn::new(handler);
        register(self.driver(), name, self.driver().config.max_payload_len, function)
    }
}

/// Serves a handler whose replies may have up to `max_reply_len` bytes.
///
/// `handler` is called in the order in which each node's requests arrive, and must neither wait nor run the
/// application's code. Its future runs in a task.
pub(crate) fn serve<F, R>(
    driver: &Arc<Driver>,
    name: String,
    max_reply_len: usize,
    handler: F,
) -> Result<Handler, ServeError>
where
    F: Fn(Request) -> R + Send + Sync + 'static,
    R: Future<Output = Bytes> + Send + 'static,
{
    register(driver, name, max_reply_len, Box::new(move |request| Box::pin(handler(request))))
}

/// Adds a handler to a running scope.
fn register(
    driver: &Arc<Driver>,
    name: String,
    max_reply_len: usize,
    function: Box<Function>,
) -> Result<Handler, ServeError> {
    if !is_valid_length(&name) {
        return Err(ServeError::NameLength { given: name.len() });
    }
    let mut state = driver.extension::<Handlers>().ok_or(ServeError::Stopped)?.state.lock();
    if state.closed || driver.is_stopped() {
        return Err(ServeError::Stopped);
    }
    if state.entries.contains_key(&name) {
        return Err(ServeError::AlreadyServed { name });
    }
    state.insert(name.clone(), function, max_reply_len);
    Ok(Handler { driver: Arc::downgrade(driver), name })
}
