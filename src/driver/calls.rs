//! Sends requests to peers and serves theirs. The table of open calls is in `wire/calls.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::extension::Served;
use super::session::Session;
use super::{Driver, counting};
use crate::sync::Mutex;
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

type Answer = Result<Bytes, CallError>;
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
impl Driver {
    /// Sends a request, and waits for the response while the peer makes progress every `idle_timeout`. If the
    /// future is dropped, the peer may still execute the request.
    pub(crate) async fn call(
        &self,
        to: &Peer,
        service: Service,
        request: Bytes,
        idle_timeout: Duration,
    ) -> Answer {
        self.call_and_report(to, service, request, idle_timeout, || {}).await
    }

    /// Like [`Driver::call`], and runs `on_sent` once no later request on the same lane can overtake this one.
    pub(crate) async fn call_and_report(
        &self,
        to: &Peer,
        service: Service,
        request: Bytes,
        idle_timeout: Duration,
        on_sent: impl FnOnce(),
    ) -> Answer {
        let (waiter, answer) = oneshot::channel();
        let begun = self.calls.with(|table| match service.is_request() {
            true => Ok(table.begin_unlimited(to, waiter, idle_timeout, self.now())),
            false => table.begin(to, waiter, idle_timeout, self.now()),
        });
        let call = begun.ok_or(CallError::Unreachable)?.map_err(|_| CallError::Busy)?;
        let _entry = Entry { calls: &self.calls, call };
        let message = CallMessage::Request { call, service: service as u8 };
        let sent = async {
            if let Err(error) = self.send_call(to, &message, request).await {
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
        to: &Peer,
        service: Service,
        request: Bytes,
    ) -> Option<Bytes> {
        const RETRY_DELAY: Duration = Duration::from_secs(1);
        loop {
            match self.call(to, service, request.clone(), self.config.rpc_timeout).await {
                Ok(answer) => return Some(answer),
                Err(CallError::Declined(Declined::Unknown)) => return None,
                Err(error) => tracing::debug!(peer = %to, ?service, %error, "request failed; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn send_call(&self, to: &Peer, message: &CallMessage, body: Bytes) -> Result<(), CallError> {
        let frame = call_frame(message, body).ok_or(CallError::TooLarge)?;
        self.send(to, frame).await.map_err(|error| self.call_refused(error))
    }

    /// Converts the transport's refusal of a call frame, and counts an oversized frame.
    fn call_refused(&self, error: SendError) -> CallError {
        match error {
            SendError::TooLarge(_) => {
                self.stats.frames_too_large.add(1);
                CallError::TooLarge
            }
            SendError::NoLink(_) => CallError::Unreachable,
            SendError::Busy(_) => CallError::Busy,
        }
    }
}

fn call_frame(message: &CallMessage, body: Bytes) -> Option<Frame> {
    let lane = match message {
        CallMessage::Request { service, .. } if Service::of(*service).is_some_and(Service::is_request) => {
            Lane::Bulk
        }
        _ => calls::lane_for(body.len()),
    };
    wire::encode_call(message).map(|head| Frame::new(lane, head, body))
}

// Answering.
impl Driver {
    pub(super) fn call_message(self: &Arc<Self>, from: &Peer, message: CallMessage, body: Bytes) {
        match message {
            CallMessage::Request { call, service } => self.serve(from, call, service, &body),
            CallMessage::Answer { call } => self.finish(from, call, Ok(body)),
            CallMessage::Declined { call, why } => self.finish(from, call, Err(CallError::Declined(why))),
            CallMessage::Working { call } => {
                self.calls.with(|table| table.handle_working(from, call, self.now()));
            }
        }
    }

    fn finish(&self, from: &Peer, call: u64, answer: Answer) {
        if let Some(waiter) = self.calls.with(|table| table.handle_end(from, call)).flatten() {
            let _ = waiter.send(answer);
        }
    }

    fn serve(self: &Arc<Self>, from: &Peer, call: u64, service: u8, request: &Bytes) {
        let Some(session) = self.session(from) else { return };
        let Ok(slot) = session.serving.clone().try_acquire_owned() else {
            // The refusal is not queued, so that a peer above its limit cannot use more memory.
            self.try_answer(from, &CallMessage::Declined { call, why: Declined::Busy }, Bytes::new());
            return;
        };
        let answer = match Service::of(service) {
            Some(Service::Members) => counting::serve(&self.node, request).ok_or(Declined::Malformed),
            Some(Service::Capabilities) => Ok(self.serve_capabilities(&session, request)),
            Some(Service::Gaps) => {
                self.serve_gap_report(from, request);
                Ok(Bytes::new())
            }
            Some(Service::Departures) => self.serve_departures(from, request),
            Some(Service::Ballot) => self.serve_ballot(from, request),
            Some(Service::Groups) => self.serve_groups(request),
            Some(Service::Flood) => {
                self.serve_flood_request(from);
                Ok(Bytes::new())
            }
            Some(service @ (Service::Requests | Service::TimedRequests)) => {
                match self
                    .extensions()
                    .find_map(|extension| extension.serve_in_task(self, &session, call, service, request))
                {
                    Some(Served::Later) => return,
                    Some(Served::Now(answer)) => answer,
                    None => Err(Declined::Unknown),
                }
            }
            Some(service) => {
                let answer =
                    self.extensions().find_map(|extension| extension.serve(self, from, service, request));
                answer.unwrap_or(Err(Declined::Unknown))
            }
            None => Err(Declined::Unknown),
        };
        let (message, body) = match answer {
            Ok(body) => (CallMessage::Answer { call }, body),
            Err(why) => (CallMessage::Declined { call, why }, Bytes::new()),
        };
        self.answer(session, slot, message, body);
    }

    /// Sends a response. Spawns a task only if the transport's queue is full.
    fn answer(
        self: &Arc<Self>,
        session: Arc<Session>,
        slot: OwnedSemaphorePermit,
        message: CallMessage,
        body: Bytes,
    ) {
        if self.try_answer(&session.peer, &message, body.clone()) {
            return;
        }
        let (driver, Some(frame)) = (self.clone(), call_frame(&message, body)) else { return };
        self.spawn_reply(async move {
            session.send(&driver, frame).await;
            drop(slot);
        });
    }

    /// Sends the response to a request that was served [later](Served::Later), unless its session has ended.
    pub(crate) async fn answer_from_task(&self, session: &Session, call: u64, body: Bytes) {
        if let Some(head) = wire::encode_call(&CallMessage::Answer { call }) {
            session.send(self, Frame::new(Lane::Bulk, head, body)).await;
        }
    }

    /// Returns false if the transport's queue is full, and true if the frame was sent or never can be.
    fn try_answer(&self, to: &Peer, message: &CallMessage, body: Bytes) -> bool {
        let Some(frame) = call_frame(message, body) else { return true };
        self.try_send(to, frame).map_err(|error| self.call_refused(error)) != Err(CallError::Busy)
    }
}
