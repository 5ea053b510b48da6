//! The interface between the ownership of partitions and the code that runs in them.
//!
//! The *tenant* is that code's side: a `Service`, or a kind of actor. An *ownership* lasts from the acquire of a
//! partition to its release, and is identified by a fencing token.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::call::forward;
use super::host::Host;
use super::queue::Queued;
use super::wire::{Answer, CallHead, Outcome, Resume};
use super::{Acquired, Inherited};
use crate::driver::Driver;
use crate::requests::Request;
use crate::requests::wire::{decode, encode};

/// A tenant's decision on a call that has arrived.
pub(crate) enum Admission {
    Queued(Queued),
    /// The response, at once. A probe, which only asks whether a call would be admitted, gets [`Outcome::Replied`] if
    /// it would.
    Answered(Outcome),
}

impl From<Result<Queued, Outcome>> for Admission {
    fn from(pushed: Result<Queued, Outcome>) -> Self {
        pushed.map_or_else(Self::Answered, Self::Queued)
    }
}

/// Runs the application's code in the partitions that this node owns: a `Service`, or actors.
pub(crate) trait Tenant: Send + Sync + 'static {
    /// Runs one ownership until the partition must be released. Returns the state for the next owner.
    fn own(self: &Arc<Self>, acquired: Acquired) -> impl Future<Output = Inherited> + Send;

    /// Queues a call, or answers it at once. The calls of one node come in the order of their arrival.
    fn admit(self: &Arc<Self>, head: CallHead, payload: Bytes, deadline: Option<Instant>) -> Admission;

    /// Returns the number of actors' states that the partition has dropped since the ownership with token `since`
    /// began.
    ///
    /// A former owner asks for this before its drain ends. Returns `None` unless this node owns the partition, and the
    /// application's code has accepted all its other states.
    fn dropped_states(&self, partition: u32, since: u64) -> Option<u64>;

    /// Handles a chunk of the state of an actor that has stopped under an earlier owner.
    fn resume(self: &Arc<Self>, _resume: Resume, _chunk: Bytes) -> Answer {
        Answer::Refused
    }

    /// Answers [`Control::Rest`](super::wire::Control::Rest), which asks whether this node's actors have all stopped.
    /// It takes no `self`, because peers still ask after the tenant has been dropped.
    fn answer_rest(_driver: &Driver) -> Answer {
        Answer::Refused
    }
}

/// Admits a call at once, and returns the future of the response to it.
pub(super) fn serve_call<T: Tenant>(
    host: &Arc<Host>,
    tenant: &Arc<T>,
    request: &Request,
) -> Pin<Box<dyn Future<Output = Bytes> + Send>> {
    let admission = match decode(&request.payload) {
        Some((CallHead::Forward { to, timeout }, call)) => {
            let host = host.clone();
            let has_deadline = request.deadline.is_some();
            return Box::pin(async move { forward(&host, &to, call, timeout, has_deadline).await });
        }
        Some((head, payload)) => tenant.admit(head, payload, request.deadline),
        None => Admission::Answered(Outcome::NotOwner),
    };
    Box::pin(async move {
        let (outcome, payload) = match admission {
            Admission::Queued(queued) => queued.response().await,
            Admission::Answered(outcome) => (outcome, Bytes::new()),
        };
        encode(&outcome, &payload)
    })
}
