//! Sends requests to peers and serves theirs. The table of open calls is in `wire/calls.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::carrier::Carrier;
use super::extension::{IncomingCall, Served};
use super::out::Out;
use super::session::Session;
use super::stats::Stats;
use super::{Driver, admission, counting, groups};
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;
use crate::wire;
use crate::wire::calls::{self, CallMessage, Declined, Service};

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer is not connected, or went down before it answered.
    #[error("peer is unreachable")]
    Unreachable,
    /// The peer made no progress within the call's timeout.
    #[error("call timed out")]
    TimedOut,
    /// Too many calls to the peer are open.
    #[error("too many open calls to the peer")]
    Busy,
    /// The peer declined the request.
    #[error("peer declined the request: {0}")]
    Declined(Declined),
    /// The transport cannot carry the request.
    #[error("the request is too large for the transport")]
    TooLarge,
}

pub(super) type Answer = Result<Bytes, CallError>;
type Table = calls::Calls<oneshot::Sender<Answer>>;

/// The calls of one scope; `None` once it has stopped.
pub(crate) struct Calls(Mutex<Option<Table>>);

impl Calls {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Some(Table::new())))
    }

    fn with<R>(&self, act: impl FnOnce(&mut Table) -> R) -> Option<R> {
        self.0.lock().as_mut().map(act)
    }

    /// Completes the calls that `act` returns, outside the lock because wakers run.
    fn end(&self, answer: Answer, act: impl FnOnce(&mut Table) -> Vec<oneshot::Sender<Answer>>) {
        for waiter in self.with(act).unwrap_or_default() {
            // The caller may have been cancelled.
            let _ = waiter.send(answer.clone());
        }
    }

    pub(super) fn peer_down(&self, peer: &Peer) {
        self.end(Err(CallError::Unreachable), |table| table.handle_peer_down(peer));
    }

    pub(super) fn handle_timeout(&self, now: Duration) {
        self.end(Err(CallError::TimedOut), |table| table.handle_timeout(now));
    }

    /// Drops the waiters outside the lock. Their calls fail with [`CallError::Unreachable`].
    pub(super) fn close(&self) {
        let table = self.0.lock().take();
        drop(table);
    }

    /// Returns the number of open calls.
    pub(crate) fn len(&self) -> usize {
        self.with(|table| table.len()).unwrap_or_default()
    }
}

/// Removes a call from the table when its caller is dropped.
struct Entry<'a> {
    calls: &'a Calls,
    call: u64,
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let waiter = self.calls.with(|table| table.end(self.call));
        drop(waiter);
    }
}

// Calling.
impl Calls {
    /// Sends a request and waits for its response, for as long as the peer makes progress every `idle_timeout`. Runs
    /// `on_sent` once the transport has accepted the request. Implements [`Driver::call_and_report`].
    pub(super) async fn call(
        &self,
        driver: &Driver,
        to: &Peer,
        service: Service,
        request: Bytes,
        idle_timeout: Duration,
        on_sent: impl FnOnce(),
    ) -> Answer {
        let (waiter, answer) = oneshot::channel();
        let begun = self.with(|table| {
            if service == Service::TimedRequests {
                Ok(table.begin_unlimited(to, waiter, idle_timeout, driver.now()))
            } else {
                table.begin(to, waiter, idle_timeout, driver.now())
            }
        });
        let call = begun.ok_or(CallError::Unreachable)?.map_err(|_| CallError::Busy)?;
        let _entry = Entry { calls: self, call };
        let message = CallMessage::Request { call, service: service as u8 };
        let sent = async {
            if let Err(error) = send_request(driver, to, &message, request).await {
                return error;
            }
            on_sent();
            // The table completes the call, on a response or when the peer goes down.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            answer = answer => answer.unwrap_or(Err(CallError::Unreachable)),
            error = sent => Err(error),
        }
    }

    /// Repeats a request until the peer answers it. Returns `None` if the peer has no such service.
    /// The caller drops the future when the session ends.
    pub(super) async fn call_until_answered(
        &self,
        driver: &Driver,
        to: &Peer,
        service: Service,
        request: Bytes,
    ) -> Option<Bytes> {
        const RETRY_DELAY: Duration = Duration::from_secs(1);
        loop {
            match self.call(driver, to, service, request.clone(), driver.config.rpc_timeout, || {}).await {
                Ok(answer) => return Some(answer),
                Err(CallError::Declined(Declined::Unknown)) => return None,
                Err(error) => tracing::debug!(peer = %to, ?service, %error, "request failed; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Handles a request or a response from a peer.
    pub(super) fn handle_message(
        &self,
        driver: &Arc<Driver>,
        from: &Peer,
        message: CallMessage,
        body: Bytes,
    ) {
        match message {
            CallMessage::Request { call, service } => serve(driver, from, call, service, &body),
            CallMessage::Answer { call } => self.finish(from, call, Ok(body)),
            CallMessage::Declined { call, why } => self.finish(from, call, Err(CallError::Declined(why))),
            CallMessage::Working { call } => {
                self.with(|table| table.handle_working(from, call, driver.now()));
            }
        }
    }

    /// Passes a peer's response to the caller that waits for it, if that call is still open.
    fn finish(&self, from: &Peer, call: u64, answer: Answer) {
        if let Some(waiter) = self.with(|table| table.handle_end(from, call)).flatten() {
            // The caller may have been cancelled.
            let _ = waiter.send(answer);
        }
    }
}

async fn send_request(
    driver: &Driver,
    to: &Peer,
    message: &CallMessage,
    body: Bytes,
) -> Result<(), CallError> {
    let frame = call_frame(message, body).ok_or(CallError::TooLarge)?;
    driver.carrier.send(to, frame).await.map_err(|error| call_refused(&driver.stats, error))
}

/// Converts the transport's refusal of a call frame, and counts an oversized frame.
fn call_refused(stats: &Stats, error: SendError) -> CallError {
    match error {
        SendError::TooLarge(_) => {
            stats.frames_too_large.add(1);
            CallError::TooLarge
        }
        SendError::NoLink(_) => CallError::Unreachable,
        SendError::Busy(_) => CallError::Busy,
    }
}

/// Encodes a call message. A request to a named handler always takes the bulk lane, so that such requests stay in
/// order. Other messages get their lane by size.
fn call_frame(message: &CallMessage, body: Bytes) -> Option<Frame> {
    let lane = match message {
        CallMessage::Request { service, .. } if *service == Service::TimedRequests as u8 => Lane::Bulk,
        _ => calls::lane_for(body.len()),
    };
    wire::encode_call(message).map(|head| Frame::new(lane, head, body))
}

/// Passes a peer's request to its service, and sends the response unless a task does so later.
fn serve(driver: &Arc<Driver>, from: &Peer, call: u64, service: u8, request: &Bytes) {
    let Some(session) = driver.session(from) else { return };
    let Some(permit) = session.try_begin_serving() else {
        // The refusal is not queued, so that a peer above its limit cannot use more memory.
        try_send(driver, from, &CallMessage::Declined { call, why: Declined::Busy }, Bytes::new());
        return;
    };
    let result = match Service::of(service) {
        Some(Service::Members) => counting::serve(&driver.node, request).ok_or(Declined::Malformed),
        Some(Service::Capabilities) => Ok(admission::serve(driver, &session, request)),
        Some(Service::Gaps) => {
            driver.gaps.serve_report(driver, from, request);
            Ok(Bytes::new())
        }
        Some(Service::Ballot) => {
            driver.gaps.handle_admitted_by(from);
            driver.majority.serve_ballot(driver, from, request)
        }
        Some(Service::Groups) => groups::serve(driver, request),
        Some(Service::Flood) => {
            driver.node.handle_flood_request(from, &mut Out::new(driver));
            Ok(Bytes::new())
        }
        Some(service) => {
            let incoming = IncomingCall { session: &session, number: call, service, body: request };
            match driver.extensions().find_map(|extension| extension.serve(driver, &incoming)) {
                Some(Served::Later) => return,
                Some(Served::Now(result)) => result,
                None => Err(Declined::Unknown),
            }
        }
        None => Err(Declined::Unknown),
    };
    let (message, body) = match result {
        Ok(body) => (CallMessage::Answer { call }, body),
        Err(why) => (CallMessage::Declined { call, why }, Bytes::new()),
    };
    answer(driver, session, permit, message, body);
}

/// Sends a response, and holds `permit` until the transport has taken it. Spawns a task only if the transport's queue
/// is full.
fn answer(
    driver: &Arc<Driver>,
    session: Arc<Session>,
    permit: OwnedSemaphorePermit,
    message: CallMessage,
    body: Bytes,
) {
    if try_send(driver, &session.peer, &message, body.clone()) {
        return;
    }
    let Some(frame) = call_frame(&message, body) else { return };
    let task_driver = driver.clone();
    driver.tasks.spawn_reply(async move {
        session.send(&task_driver.carrier, frame).await;
        drop(permit);
    });
}

/// Sends the response to a request that was served [later](Served::Later), unless its session has ended.
pub(crate) async fn answer_from_task(carrier: &Carrier, session: &Session, call: u64, body: Bytes) {
    if let Some(head) = wire::encode_call(&CallMessage::Answer { call }) {
        session.send(carrier, Frame::new(Lane::Bulk, head, body)).await;
    }
}

/// Does the same for an empty response, which does not wait behind bulk frames.
#[cfg(feature = "presence")]
pub(crate) async fn acknowledge(carrier: &Carrier, session: &Session, call: u64) {
    if let Some(frame) = call_frame(&CallMessage::Answer { call }, Bytes::new()) {
        session.send(carrier, frame).await;
    }
}

/// Sends a message without waiting. Returns false if the transport's queue is full, and true if the frame was sent or
/// never can be.
pub(super) fn try_send(driver: &Driver, to: &Peer, message: &CallMessage, body: Bytes) -> bool {
    let Some(frame) = call_frame(message, body) else { return true };
    match driver.carrier.try_send(to, frame) {
        Ok(()) => true,
        Err(error) => call_refused(&driver.stats, error) != CallError::Busy,
    }
}
