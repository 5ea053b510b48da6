//! The driver's state and tasks for one session with a peer.
//!
//! Invariant: nothing that belongs to a session is sent after it has ended. The transport addresses frames by peer, so
//! a late frame would otherwise arrive in the next session with the same incarnation.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;

use super::Driver;
use super::carrier::Carrier;
use super::flush_queue::FlushQueue;
use super::introduction::Introduction;
use super::out::DataFrame;
use super::transfers::{Transfers, apply_transfers};
use crate::config::Zone;
use crate::node::hashing::SeededState;
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Lane, SendError, Unhurried};
use crate::types::{NodeId, Peer};
use crate::wire;
use crate::wire::calls::MAX_OPEN;
use crate::wire::capabilities::Capabilities;

/// The delay before a frame is offered again to a transport that has no link to a peer that is still up.
const LINK_RETRY: Duration = Duration::from_millis(10);

/// One session with a peer, from its admission to `peer_down`.
pub(crate) struct Session {
    pub(crate) peer: Peer,
    transfers: Transfers,
    introduction: Introduction,
    /// True once the peer's size limits have been compared with this node's.
    limits_compared: AtomicBool,
    /// True once the peer has replied to every request that it has run for the application, and refuses all others.
    refuses_requests: AtomicBool,
    /// One permit for each further request of the peer that may be served.
    serving: Arc<Semaphore>,
    /// Notified for each broadcast frame of the peer that cannot be decoded.
    undecodable: Notify,
    /// Notified when the peer needs this node's list of former members and its vote, which decide the majority.
    departures_due: Notify,
    data: FlushQueue<DataFrame>,
    control: LaneState,
    bulk: LaneState,
    /// `None` once the session has ended.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
}

#[derive(Default)]
struct LaneState {
    /// Wakes the lane's sender when the node has a message for the peer.
    wake: Notify,
    /// Held while the node is polled for a message and while the transport takes a frame, so a sender neither takes a
    /// message of the next session nor sends into it.
    sender: Mutex<Sender>,
}

#[derive(Default)]
struct Sender {
    /// True once the session has ended.
    ended: bool,
    /// True while the lane's task has a frame, or is about to take `refused`. No other frame may overtake it.
    busy: bool,
    /// The frame that the transport has refused in [`Session::send_acks`].
    refused: Option<Frame>,
}

impl Session {
    fn new(peer: Peer, introduction: Introduction) -> Self {
        Self {
            peer,
            transfers: Transfers::default(),
            introduction,
            limits_compared: AtomicBool::new(false),
            refuses_requests: AtomicBool::new(false),
            serving: Arc::new(Semaphore::new(MAX_OPEN)),
            undecodable: Notify::new(),
            departures_due: Notify::new(),
            data: FlushQueue::new(),
            control: LaneState::default(),
            bulk: LaneState::default(),
            tasks: Mutex::new(Some(Vec::new())),
        }
    }

    pub(super) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    pub(super) fn data_queue(&self) -> &FlushQueue<DataFrame> {
        &self.data
    }

    fn lane(&self, lane: Lane) -> &LaneState {
        match lane {
            Lane::Control => &self.control,
            Lane::Data | Lane::Bulk => &self.bulk,
        }
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        self.introduction.capabilities
    }

    /// Returns the peer's zone, if it has one.
    pub(crate) fn zone(&self) -> Option<&Zone> {
        self.introduction.zone.as_ref()
    }

    /// Returns `true` only on the first call, whose caller compares the peer's size limits with this node's.
    pub(super) fn begin_limits_comparison(&self) -> bool {
        !self.limits_compared.swap(true, Ordering::Relaxed)
    }

    /// Returns `true` if the peer is shutting down, and has replied to every application request that it has run.
    pub(crate) fn refuses_requests(&self) -> bool {
        self.refuses_requests.load(Ordering::Acquire)
    }

    /// Notes that the peer is shutting down and runs no further requests, so that those still open have not run.
    pub(crate) fn set_refuses_requests(&self) {
        self.refuses_requests.store(true, Ordering::Release);
    }

    /// Returns a permit to serve one request of the peer, unless [`MAX_OPEN`] are being served.
    pub(super) fn try_begin_serving(&self) -> Option<OwnedSemaphorePermit> {
        self.serving.clone().try_acquire_owned().ok()
    }

    /// Wakes the task that waits in [`Session::flood_request_due`], after a broadcast frame could not be decoded. The
    /// task asks the peer to send directly to all nodes the broadcasts that wait for this node to route them.
    pub(super) fn schedule_flood_request(&self) {
        self.undecodable.notify_one();
    }

    /// Waits until a broadcast frame of the peer could not be decoded.
    pub(super) async fn flood_request_due(&self) {
        self.undecodable.notified().await;
    }

    /// Wakes the task that waits in [`Session::departures_due`]. The task sends the peer this node's list of former
    /// members and its vote on the majority.
    pub(super) fn schedule_departures(&self) {
        self.departures_due.notify_one();
    }

    /// Waits until the peer needs this node's list of former members and its vote on the majority.
    pub(super) async fn departures_due(&self) {
        self.departures_due.notified().await;
    }

    /// Spawns a task that is aborted when the session ends, and restarted if it panics.
    pub(crate) fn spawn<F>(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        name: &'static str,
        task: impl Fn(Arc<Driver>, Arc<Self>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let session = self.clone();
        if let Some(tasks) = self.tasks.lock().as_mut() {
            tasks.retain(|task| !task.is_finished());
            tasks.push(driver.spawn_lasting(name, move |driver| task(driver, session.clone())));
        }
    }

    /// Polls `future` under the lock of `lane`, so that it sends nothing after the session has ended. Returns `None`
    /// once it has. The future must not call this method again.
    pub(crate) async fn while_open<F: Future>(&self, lane: Lane, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        poll_fn(|context| {
            let sender = self.lane(lane).sender.lock();
            if sender.ended { Poll::Ready(None) } else { future.as_mut().poll(context).map(Some) }
        })
        .await
    }

    /// Waits until the transport has accepted `frame`. Returns false if the session ends first.
    pub(crate) async fn send(&self, carrier: &Carrier, mut frame: Frame) -> bool {
        loop {
            match self.while_open(frame.lane, carrier.send(&self.peer, frame)).await {
                None => return false,
                Some(Ok(())) => return true,
                Some(Err(SendError::TooLarge(frame))) => {
                    carrier.record_too_large(&self.peer, &frame);
                    return true;
                }
                Some(Err(SendError::NoLink(back) | SendError::Busy(back))) => {
                    frame = back;
                    tokio::time::sleep(LINK_RETRY).await;
                }
            }
        }
    }

    /// Wakes the tasks of the control and bulk lanes, because the node has a message for the peer.
    pub(super) fn wake_senders(&self) {
        self.control.wake.notify_one();
        self.bulk.wake.notify_one();
    }

    /// Sends the acknowledgements of the peer's broadcasts from this thread, or else leaves them to the lane's task.
    pub(super) fn send_acks(&self, driver: &Driver) {
        let peer = &self.peer;
        if let Some(mut sender) = self.control.sender.try_lock()
            && !sender.ended
        {
            while !sender.busy {
                let Some(acks) = driver.node.poll_acks(peer) else { return };
                let Some(head) = wire::encode_outbound(&acks.message) else { continue };
                let _unhurried = Unhurried::when(acks.may_be_late && !driver.broadcasts.is_watched());
                match driver.carrier.try_send(peer, Frame { lane: Lane::Control, head, body: Bytes::new() }) {
                    Ok(()) if !acks.has_more => return,
                    Ok(()) => {}
                    Err(SendError::TooLarge(frame)) => driver.carrier.record_too_large(peer, &frame),
                    Err(SendError::Busy(frame) | SendError::NoLink(frame)) => {
                        sender.busy = true;
                        sender.refused = Some(frame);
                    }
                }
            }
        }
        self.control.wake.notify_one();
    }

    /// Ends the session: stops all sending, discards its queued data frames and aborts its tasks.
    fn end(&self) {
        self.transfers.end();
        self.data.end();
        self.control.sender.lock().ended = true;
        self.bulk.sender.lock().ended = true;
        let tasks = self.tasks.lock().take();
        for task in tasks.iter().flatten() {
            task.abort();
        }
    }
}

/// The current sessions of a scope, by peer.
pub(crate) struct Sessions {
    current: DashMap<Peer, Arc<Session>, SeededState>,
    /// True if the transport may have refused a frame that is still in the data queue of a session.
    data_blocked: AtomicBool,
}

impl Sessions {
    pub(super) fn new(seed: u64) -> Self {
        Self { current: DashMap::with_hasher(SeededState(seed)), data_blocked: AtomicBool::new(false) }
    }

    pub(super) fn get(&self, peer: &Peer) -> Option<Arc<Session>> {
        self.with(peer, Arc::clone)
    }

    /// Calls `act` with the session with `peer`, if there is one. The map is locked for reading meanwhile.
    #[inline]
    pub(super) fn with<R>(&self, peer: &Peer, act: impl FnOnce(&Arc<Session>) -> R) -> Option<R> {
        let session = self.current.get(peer)?;
        Some(act(&session))
    }

    pub(super) fn contains(&self, peer: &Peer) -> bool {
        self.current.contains_key(peer)
    }

    /// Returns the sessions in no particular order.
    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        self.current.iter().map(|session| session.clone()).collect()
    }

    /// Returns the capabilities of each connected peer.
    pub(crate) fn capabilities(&self) -> BTreeMap<NodeId, Capabilities> {
        let sessions = self.all();
        sessions.iter().map(|session| (session.peer.node.clone(), session.capabilities())).collect()
    }

    /// Starts a session with its tasks, and ends an earlier one with the same peer.
    pub(super) fn open(&self, driver: &Arc<Driver>, peer: &Peer, introduction: Introduction) -> Arc<Session> {
        let session = Arc::new(Session::new(peer.clone(), introduction));
        if let Some(earlier) = self.current.insert(peer.clone(), session.clone()) {
            earlier.end();
        }
        session.spawn(driver, "table transfer", apply_transfers);
        for lane in [Lane::Control, Lane::Bulk] {
            session.spawn(driver, "sender", move |driver, session| send_messages(driver, session, lane));
        }
        session
    }

    pub(super) fn close(&self, peer: &Peer) {
        if let Some((_, session)) = self.current.remove(peer) {
            session.end();
        }
    }

    /// Forgets all sessions, after the transport has shut down.
    pub(super) fn clear(&self) {
        self.current.clear();
    }

    /// Records that the transport has refused a data frame, so that a later input offers it again.
    pub(super) fn set_data_blocked(&self) {
        self.data_blocked.store(true, Ordering::Release);
    }

    pub(super) fn is_data_blocked(&self) -> bool {
        self.data_blocked.load(Ordering::Acquire)
    }

    /// Returns and resets the flag that the transport has refused a data frame. If it was set, the caller must flush
    /// the data queues of all sessions.
    pub(super) fn take_data_blocked(&self) -> bool {
        self.data_blocked.swap(false, Ordering::AcqRel)
    }

    /// Frees the memory that past bursts have left in the data queues.
    pub(super) fn shrink_queues(&self) {
        for session in &self.all() {
            session.data.shrink();
        }
    }
}

/// Takes the node's next message. The node counts it as sent, so it must arrive unless the session ends.
fn poll_frame(driver: &Driver, peer: &Peer, lane: Lane) -> Option<Frame> {
    loop {
        let message = driver.node.poll_outbound(peer, lane, driver.now())?;
        if let Some(head) = wire::encode_outbound(&message) {
            return Some(Frame::new(lane, head, Bytes::new()));
        }
    }
}

/// Sends the node's messages for one peer and lane.
async fn send_messages(driver: Arc<Driver>, session: Arc<Session>, lane: Lane) {
    let state = session.lane(lane);
    loop {
        let frame = {
            let mut sender = state.sender.lock();
            if sender.ended {
                return;
            }
            let frame = sender.refused.take().or_else(|| poll_frame(&driver, &session.peer, lane));
            sender.busy = frame.is_some();
            frame
        };
        match frame {
            None => state.wake.notified().await,
            // Fails only if the session has ended, which the next round sees.
            Some(frame) => _ = session.send(&driver.carrier, frame).await,
        }
    }
}
