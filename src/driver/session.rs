//! The driver's state and tasks for one session with a peer.
//!
//! Invariant: nothing that belongs to a session is sent after it has ended. The transport addresses frames by peer,
//! so a late frame would otherwise arrive in the next session with the same incarnation.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;

use super::Driver;
use super::out::DataFrame;
use super::send_queue::SendQueue;
use super::transfers::{Transfers, apply_transfers};
use crate::node::relay::Features;
use crate::sync::Mutex;
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;
use crate::wire;
use crate::wire::calls::MAX_OPEN;
use crate::wire::capabilities::{Capabilities, Capability};

/// The delay before a frame is offered again to a transport that has no link to a peer that is still up.
const LINK_RETRY: Duration = Duration::from_millis(10);

/// One session with a peer, from `peer_up` to `peer_down`.
pub(crate) struct Session {
    pub(crate) peer: Peer,
    pub(super) transfers: Transfers,
    capabilities: OnceLock<Capabilities>,
    /// True once the peer's size limits have been compared with this node's.
    pub(super) limits_compared: AtomicBool,
    /// True once the peer has replied to every request that it has run for the application, and refuses all others.
    pub(crate) refuses_requests: AtomicBool,
    /// One permit for each further request of the peer that may be served.
    pub(super) serving: Arc<Semaphore>,
    /// Notified for each broadcast frame of the peer that cannot be decoded.
    pub(super) undecodable: Notify,
    /// Notified when the peer needs this node's departures and ballot.
    pub(super) departures_due: Notify,
    pub(super) data: SendQueue<DataFrame>,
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
    /// The frame that the transport has refused in [`Driver::send_acks`].
    refused: Option<Frame>,
}

impl Session {
    fn lane(&self, lane: Lane) -> &LaneState {
        match lane {
            Lane::Control => &self.control,
            Lane::Data | Lane::Bulk => &self.bulk,
        }
    }

    /// Returns the peer's capabilities, or `None` until it has answered.
    pub(crate) fn capabilities(&self) -> Option<Capabilities> {
        self.capabilities.get().copied()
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
    pub(crate) async fn send(&self, driver: &Driver, mut frame: Frame) -> bool {
        loop {
            match self.while_open(frame.lane, driver.send(&self.peer, frame)).await {
                None => return false,
                Some(Ok(())) => return true,
                Some(Err(SendError::TooLarge(frame))) => {
                    driver.refused_as_too_large(&self.peer, &frame);
                    return true;
                }
                Some(Err(SendError::NoLink(back) | SendError::Busy(back))) => {
                    frame = back;
                    tokio::time::sleep(LINK_RETRY).await;
                }
            }
        }
    }

    pub(super) fn wake_senders(&self) {
        self.control.wake.notify_one();
        self.bulk.wake.notify_one();
    }

    fn end(&self) {
        self.transfers.end();
        self.data.end();
        self.control.sender.lock().ended = true;
        self.bulk.sender.lock().ended = true;
        let tasks = self.tasks.lock().take();
        tasks.iter().flatten().for_each(AbortHandle::abort);
    }
}

impl Driver {
    /// Returns the current session with `peer`.
    pub(crate) fn session(&self, peer: &Peer) -> Option<Arc<Session>> {
        self.sessions.get(peer).map(|session| session.clone())
    }

    /// Returns the current sessions, in no particular order.
    pub(crate) fn sessions(&self) -> Vec<Arc<Session>> {
        self.sessions.iter().map(|session| session.clone()).collect()
    }

    pub(super) fn open_session(self: &Arc<Self>, peer: &Peer) -> Arc<Session> {
        let session = Arc::new(Session {
            peer: peer.clone(),
            transfers: Transfers::default(),
            capabilities: OnceLock::new(),
            limits_compared: AtomicBool::new(false),
            refuses_requests: AtomicBool::new(false),
            serving: Arc::new(Semaphore::new(MAX_OPEN)),
            undecodable: Notify::new(),
            departures_due: Notify::new(),
            data: SendQueue::new(),
            control: LaneState::default(),
            bulk: LaneState::default(),
            tasks: Mutex::new(Some(Vec::new())),
        });
        if let Some(earlier) = self.sessions.insert(peer.clone(), session.clone()) {
            earlier.end();
        }
        session.spawn(self, "table transfer", apply_transfers);
        for lane in [Lane::Control, Lane::Bulk] {
            session.spawn(self, "sender", move |driver, session| send_messages(driver, session, lane));
        }
        session
    }

    pub(super) fn close_session(&self, peer: &Peer) {
        if let Some((_, session)) = self.sessions.remove(peer) {
            session.end();
        }
    }

    /// Sends the relay's acknowledgements for `peer` from this thread, or else leaves them to the lane's task.
    pub(super) fn send_acks(&self, peer: &Peer) {
        let Some(session) = self.session(peer) else { return };
        let lane = &session.control;
        if let Some(mut sender) = lane.sender.try_lock().filter(|sender| !sender.ended) {
            while !sender.busy {
                let Some((message, more)) = self.node.poll_acks(peer) else { return };
                let Some(head) = wire::encode_outbound(&message) else { continue };
                match self.try_send(peer, Frame { lane: Lane::Control, head, body: Bytes::new() }) {
                    Ok(()) if !more => return,
                    Ok(()) => {}
                    Err(SendError::TooLarge(frame)) => self.refused_as_too_large(peer, &frame),
                    Err(SendError::Busy(frame) | SendError::NoLink(frame)) => {
                        (sender.busy, sender.refused) = (true, Some(frame));
                    }
                }
            }
        }
        lane.wake.notify_one();
    }

    /// Takes the node's next message. The node counts it as sent, so it must arrive unless the session ends.
    fn poll_frame(&self, peer: &Peer, lane: Lane) -> Option<Frame> {
        let mut messages = std::iter::from_fn(|| self.node.poll_outbound(peer, lane, self.now()));
        let head = messages.find_map(|message| wire::encode_outbound(&message))?;
        Some(Frame::new(lane, head, Bytes::new()))
    }

    pub(crate) fn refused_as_too_large(&self, peer: &Peer, frame: &Frame) {
        self.stats.frames_too_large.add(1);
        let (bytes, limit) = (frame.len(), self.carrier.max_frame());
        tracing::error!(%peer, bytes, limit, "message exceeds the transport's frame limit");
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
            let frame = sender.refused.take().or_else(|| driver.poll_frame(&session.peer, lane));
            sender.busy = frame.is_some();
            frame
        };
        match frame {
            None => state.wake.notified().await,
            // Fails only if the session has ended, which the next round sees.
            Some(frame) => _ = session.send(&driver, frame).await,
        }
    }
}

/// Makes the scope's own calls of one session: first for the peer's capabilities, then those that need one.
pub(super) async fn make_calls(driver: Arc<Driver>, session: Arc<Session>) {
    let peer = &session.peer;
    let Some(learned) = session.while_open(Lane::Bulk, driver.ask_capabilities(peer)).await else { return };
    if session.capabilities.set(learned).is_ok() {
        tracing::debug!(%peer, capabilities = ?learned, "learned the peer's capabilities");
        let features = Features {
            selective_acks: learned.has(Capability::SelectiveAcks),
            annotated_batches: learned.has(Capability::AnnotatedBatches),
            gap_reports: learned.has(Capability::GapReports),
            keeps_order: learned.has(Capability::KeepsOrder),
            group_lists: learned.has(Capability::GroupLists),
            repeated_digests: learned.has(Capability::RepeatedDigests),
        };
        driver.update(|node, wire| node.handle_features(peer, features, wire));
        driver.update_gaps(|gaps, now| {
            gaps.handle_capabilities(peer, learned.has(Capability::GapReports), now);
            if learned.has(Capability::NumberedGaps) {
                gaps.enable_numbers(peer);
            }
        });
        driver.update_majority(|_| {});
        session.departures_due.notify_one();
        driver.extensions().for_each(|extension| extension.capabilities_learned(&driver, &session, learned));
    }
    if learned.has(Capability::FloodsOnRequest) {
        session.while_open(Lane::Bulk, driver.request_floods(peer, &session.undecodable)).await;
    }
}
