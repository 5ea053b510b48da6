//! Runs the presence [`Node`] on Tokio, as an extension of the scope's driver.
//!
//! Each link has a sender task with one call in flight, so changes coalesce for a round trip and a large
//! snapshot occupies the link for one batch at a time. A task starts on the node's first effect for it, so a
//! cluster that does not use presence has none. Wakers run and tasks start only after the lock is released.
//!
//! Most batches cause a batch in return. The sender task then sends the acknowledgement too, in the same write.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::node::message::Batch;
use super::node::{Effect, LinkId, Node, Settings, link_id};
use super::types::PresenceError;
use crate::driver::extension::{Extension, IncomingCall, Served};
use crate::driver::missing::add_absent_nodes;
use crate::driver::session::Session;
use crate::driver::{Driver, calls};
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::sync::Mutex;
use crate::transport::Cork;
use crate::types::{Lane, NodeId, Peer, VecMap, VisitGroups};
use crate::wire::WireError;
use crate::wire::calls::{Declined, Service};

/// The period of [`Node::handle_tick`]. It exceeds the time that nodes normally need to agree on a failure.
const TICK: Duration = Duration::from_secs(2);
/// The delay before a batch whose call failed is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Starts a task on first use, and wakes it afterwards.
#[derive(Default)]
struct LazyTask {
    started: AtomicBool,
    notifier: Notify,
}

impl LazyTask {
    fn wake(&self, spawn: impl FnOnce()) {
        let was_started = self.started.swap(true, Ordering::Relaxed);
        if was_started { self.notifier.notify_one() } else { spawn() }
    }
}

/// The sending side of one link.
struct Sender {
    id: LinkId,
    /// `None` for the link of this node to itself.
    session: Option<Arc<Session>>,
    task: LazyTask,
    /// The peer's call that the task must acknowledge. It changes under the lock of the [`State`].
    unanswered: Mutex<Option<u64>>,
}

struct State {
    node: Node,
    senders: VecMap<LinkId, Arc<Sender>>,
    /// The waiting callers, by the number of their entry, watcher or query.
    wakers: BTreeMap<u64, Waker>,
    /// True once a newer process with this node's name has replaced it. It then refuses commands, but still tells its
    /// connected peers which nodes have entries in a group.
    superseded: bool,
}

impl State {
    fn command<R>(&mut self, act: impl FnOnce(&mut Node) -> R) -> Result<R, PresenceError> {
        if self.superseded { Err(PresenceError::Superseded) } else { Ok(act(&mut self.node)) }
    }

    fn add_sender(&mut self, peer: &Peer, session: Option<Arc<Session>>) {
        let id = link_id(peer);
        let sender = Sender { id, session, task: LazyTask::default(), unanswered: Mutex::default() };
        self.senders.insert(id, Arc::new(sender));
    }

    /// Leaves the acknowledgement of a peer's `call` to the link's sender task, if that is about to take a new batch.
    fn hand_over(&self, from: LinkId, call: u64) -> bool {
        let sender = self.senders.get(&from).filter(|_| self.node.has_next_batch(from));
        sender.is_some_and(|sender| *sender.unanswered.lock().get_or_insert(call) == call)
    }

    /// The scope counts a returning peer before presence has its link. Until then, a count would miss its entries.
    fn lacks_link(&self, driver: &Driver, peer: &Peer) -> bool {
        self.senders.get(&link_id(peer)).is_none()
            && driver.session(peer).is_some_and(|session| session.capabilities().has_presence())
    }

    /// Tells the node its side of a split. It is read under the lock, so that no thread can apply an older one.
    fn update_side(&mut self, driver: &Driver) {
        let lacks_link = |session: &Arc<Session>| self.lacks_link(driver, &session.peer);
        // The view drops a peer a round trip after its link. Until then, the side is not known.
        let me = driver.node.me();
        let is_lost = |peer: &Peer| peer != me && driver.session(peer).is_none();
        let has_old_view = driver.node.published().view.peers().any(is_lost);
        let is_minority = has_old_view
            || driver.is_minority()
            || (self.node.is_minority() && driver.sessions().iter().any(lacks_link));
        self.node.handle_side(is_minority);
    }
}

/// The presence extension of one scope.
#[derive(Default)]
pub(crate) struct Presences {
    /// `None` before the scope has started and after it has stopped.
    state: Mutex<Option<State>>,
    timer: LazyTask,
    delay_timer: LazyTask,
    /// The callbacks of [`Extension`] that only borrow the driver need it to start tasks.
    driver: OnceLock<Weak<Driver>>,
}

/// Gives the node an input and carries out its effects.
fn update<R>(driver: &Driver, act: impl FnOnce(&mut State) -> R) -> Result<R, PresenceError> {
    let this = driver.extension::<Presences>().ok_or(PresenceError::Stopped)?;
    let mut senders = Vec::new();
    let mut wakers = Vec::new();
    let mut needs_tick = false;
    let mut has_new_deadline = false;
    let result = {
        let mut state = this.state.lock();
        let state = state.as_mut().ok_or(PresenceError::Stopped)?;
        state.node.handle_time(driver.now());
        let result = act(state);
        for effect in state.node.poll_effects() {
            match effect {
                Effect::Transmit(id) => senders.extend(state.senders.get(&id).cloned()),
                Effect::Wake(number) => wakers.extend(state.wakers.remove(&number)),
                Effect::Tick => needs_tick = true,
                Effect::Deadline => has_new_deadline = true,
            }
        }
        result
    };
    let owned_driver = || this.driver.get().and_then(Weak::upgrade);
    for sender in senders {
        sender.task.wake(|| {
            if let Some(driver) = owned_driver() {
                spawn_sender(&driver, sender.clone());
            }
        });
    }
    if needs_tick {
        this.timer.wake(|| {
            if let Some(driver) = owned_driver() {
                driver.spawn_lasting("presence timer", run_timer);
            }
        });
    }
    if has_new_deadline {
        this.delay_timer.wake(|| {
            if let Some(driver) = owned_driver() {
                driver.spawn_lasting("leave delay", run_delays);
            }
        });
    }
    for waker in wakers {
        waker.wake();
    }
    Ok(result)
}

/// Runs a command of the application.
pub(super) fn command<R>(driver: &Driver, act: impl FnOnce(&mut Node) -> R) -> Result<R, PresenceError> {
    update(driver, |state| state.command(act))?
}

/// Runs a command that begins a round or a query. Also returns the nodes that it cannot ask. They may return before it
/// ends, and its result must name them all the same.
pub(super) fn begin<R>(
    driver: &Driver,
    act: impl FnOnce(&mut Node) -> R,
) -> Result<(R, Vec<NodeId>), PresenceError> {
    let mut unasked = Vec::new();
    add_absent_nodes(driver, &mut unasked);
    update(driver, |state| {
        // A peer stops being absent just before it gets its link.
        for connected in driver.node.published().connected.iter() {
            if state.lacks_link(driver, &connected.peer) {
                unasked.push(connected.peer.node.clone());
            }
        }
        Ok((state.command(act)?, unasked))
    })?
}

/// Runs the command that removes the entry or watcher `number`. Does nothing after the scope has stopped.
pub(super) fn release(driver: &Driver, number: u64, remove: impl FnOnce(&mut Node)) {
    // Returns the waker, so that it is dropped outside the lock.
    drop(update(driver, |state| {
        remove(&mut state.node);
        state.wakers.remove(&number)
    }));
}

/// Returns the result of `check`, or registers the task to be woken for the entry or watcher `number`.
pub(super) fn poll<R>(
    driver: &Driver,
    number: u64,
    context: &Context<'_>,
    check: impl FnOnce(&mut Node) -> Option<R>,
) -> Poll<Result<R, PresenceError>> {
    // Cloned and dropped outside the lock, because both run the application's code.
    let mut waker = Some(context.waker().clone());
    let checked = update(driver, |state| {
        let ready = state.command(check).transpose();
        if ready.is_none()
            && let Some(new) = waker.take()
        {
            waker = state.wakers.insert(number, new);
        }
        ready
    });
    match checked {
        Ok(Some(result)) => Poll::Ready(result),
        Ok(None) => Poll::Pending,
        Err(error) => Poll::Ready(Err(error)),
    }
}

/// Waits until `holds` is true, for at most `timeout`. Returns false if the time ran out.
pub(super) async fn wait(
    driver: &Driver,
    number: u64,
    timeout: Duration,
    holds: impl Fn(&Node) -> bool,
) -> Result<bool, PresenceError> {
    let check = |node: &mut Node| if holds(node) { Some(()) } else { None };
    let held = poll_fn(|context| poll(driver, number, context, check));
    match tokio::time::timeout(timeout, held).await {
        Ok(result) => result.map(|()| true),
        Err(_elapsed) => Ok(false),
    }
}

/// Starts a link's sender task. It lasts as long as the session, or as the scope for this node's link to itself.
fn spawn_sender(driver: &Arc<Driver>, sender: Arc<Sender>) {
    const NAME: &str = "presence sender";
    match sender.session.clone() {
        Some(session) => session.spawn(driver, NAME, move |driver, _| run_sender(driver, sender.clone())),
        None => drop(driver.spawn_lasting(NAME, move |driver| run_sender(driver, sender.clone()))),
    }
}

impl Sender {
    /// Runs `act` unless the link has ended. A later session with the same peer has another sender.
    fn with_node<R>(self: &Arc<Self>, driver: &Driver, act: impl FnOnce(&mut Node) -> R) -> Option<R> {
        let result = update(driver, |state| {
            let is_current = state.senders.get(&self.id).is_some_and(|sender| Arc::ptr_eq(sender, self));
            if is_current { Some(act(&mut state.node)) } else { None }
        });
        result.ok()?
    }
}

/// Sends the link's batches one at a time, and repeats each until it is acknowledged.
async fn run_sender(driver: Arc<Driver>, sender: Arc<Sender>) {
    let mut turn = BoundedYield::new();
    let take = |node: &mut Node| (sender.unanswered.lock().take(), node.poll_batch(sender.id));
    while let Some((unanswered, batch)) = sender.with_node(&driver, take) {
        let Some(batch) = batch else {
            if let Some(session) = &sender.session {
                acknowledge(&driver, session, unanswered).await;
            }
            sender.task.notifier.notified().await;
            continue;
        };
        let acknowledged = match &sender.session {
            Some(session) => {
                Cork::around(async {
                    acknowledge(&driver, session, unanswered).await;
                    send(&driver, session, &batch).await
                })
                .await
            }
            None => sender.with_node(&driver, |node| node.handle_batch(sender.id, &batch)).is_some(),
        };
        if !acknowledged {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        let has_next = sender.with_node(&driver, |node| {
            node.handle_ack(sender.id);
            node.has_next_batch(sender.id)
        });
        // The local link never waits, and must not keep the thread for a whole snapshot.
        if has_next == Some(true) {
            turn.yield_now().await;
        }
    }
}

async fn acknowledge(driver: &Driver, session: &Session, call: Option<u64>) {
    if let Some(call) = call {
        calls::acknowledge(&driver.carrier, session, call).await;
    }
}

/// Returns true if the peer has acknowledged the batch.
async fn send(driver: &Driver, session: &Session, batch: &Batch) -> bool {
    let Ok(body) = postcard::to_allocvec(batch) else { return false };
    let call = driver.call(&session.peer, Service::Presence, body.into(), driver.config.rpc_timeout);
    let answer = session.while_open(Lane::Bulk, call).await;
    if let Some(Err(error)) = &answer {
        tracing::debug!(peer = %session.peer, %error, "presence batch failed; retrying");
    }
    matches!(answer, Some(Ok(_)))
}

/// Gives the node a tick at every `TICK` while it needs them, and otherwise sleeps until it is notified.
async fn run_timer(driver: Arc<Driver>) {
    let Some(this) = driver.extension::<Presences>() else { return };
    while let Ok(needed) = command(&driver, |node| node.needs_tick()) {
        if needed {
            tokio::time::sleep(TICK).await;
            // Fails only after the scope has stopped, which ends the loop.
            let _ = command(&driver, Node::handle_tick);
        } else {
            this.timer.notifier.notified().await;
        }
    }
}

/// Wakes up at each deadline of a leave delay. The call of [`update`] gives the node the time, which ends that delay.
async fn run_delays(driver: Arc<Driver>) {
    let Some(this) = driver.extension::<Presences>() else { return };
    while let Ok(deadline) = update(&driver, |state| state.node.next_deadline()) {
        let changed = this.delay_timer.notifier.notified();
        match deadline {
            Some(due) => _ = tokio::time::timeout(due.saturating_sub(driver.now()), changed).await,
            None => changed.await,
        }
    }
}

// An input fails only after the scope has stopped, and is then irrelevant.
impl Extension for Presences {
    fn start(&self, driver: &Arc<Driver>) {
        let me = driver.node.me();
        let node = Node::new(me.clone(), Settings::default());
        let mut state = State { node, senders: VecMap::new(), wakers: BTreeMap::new(), superseded: false };
        state.add_sender(me, None);
        self.driver.get_or_init(|| Arc::downgrade(driver));
        *self.state.lock() = Some(state);
    }

    fn peer_up(&self, driver: &Arc<Driver>, session: &Arc<Session>) {
        // A peer that was built without the feature has no entries, and must not become a directory.
        if session.capabilities().has_presence() {
            let _ = update(driver, |state| {
                state.add_sender(&session.peer, Some(session.clone()));
                state.node.handle_peer_up(session.peer.clone());
                state.update_side(driver);
            });
        }
    }

    fn peer_down(&self, driver: &Driver, peer: &Peer) {
        if peer.node != driver.node.me().node {
            let _ = update(driver, |state| {
                state.senders.remove(&link_id(peer));
                state.node.handle_peer_down(link_id(peer));
                state.update_side(driver);
            });
        }
    }

    fn suspicion_changed(&self, driver: &Driver) {
        // Read under the lock, so that a slower thread cannot apply an older set.
        let _ = command(driver, |node| node.handle_suspects(&driver.suspects()));
    }

    fn view_changed(&self, driver: &Driver) {
        let _ = update(driver, |state| state.update_side(driver));
        if driver.node.with_published(|published| published.superseded) {
            let wakers = update(driver, |state| {
                state.superseded = true;
                state.node.untrack_all();
                state.node.unlisten();
                std::mem::take(&mut state.wakers)
            });
            for waker in wakers.unwrap_or_default().into_values() {
                waker.wake();
            }
        }
    }

    fn serve(&self, driver: &Arc<Driver>, call: &IncomingCall<'_>) -> Option<Served> {
        if call.service != Service::Presence {
            return None;
        }
        let from = &call.session.peer;
        let Some(batch) = Batch::decode(call.body) else {
            driver.decode_errors.ignore_frame(from, WireError::Malformed);
            return Some(Served::Now(Err(Declined::Malformed)));
        };
        let is_handed_over = update(driver, |state| {
            state.node.handle_batch(link_id(from), &batch);
            state.hand_over(link_id(from), call.number)
        });
        match is_handed_over {
            Ok(true) => Some(Served::Later),
            Ok(false) => Some(Served::Now(Ok(Bytes::new()))),
            Err(_) => Some(Served::Now(Err(Declined::Busy))),
        }
    }

    /// Lists the groups in which this node has presence entries, from the first name above `after`.
    fn visit_groups(&self, after: &[u8], visit: &mut VisitGroups<'_>) {
        if let Some(state) = &*self.state.lock() {
            visit(&mut state.node.groups_after(after));
        }
    }

    fn close(&self, _driver: &Driver) {
        let Some(mut state) = self.state.lock().take() else { return };
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        for waker in wakers.into_values() {
            waker.wake();
        }
    }
}
