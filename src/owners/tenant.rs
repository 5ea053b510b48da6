//! The interface between the ownership of partitions and the code that runs in them.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::call::forward;
use super::host::Host;
use super::kept::Hop;
use super::queue::Queued;
use super::wire::{ActorId, Answer, CallHead, Outcome, Resume};
use super::{Acquired, Inherited};
use crate::cache::Term;
use crate::driver::Driver;
use crate::requests::Request;
use crate::requests::wire::{decode, encode};
use crate::runtime::timing::FOREVER;
use crate::types::Peer;

/// A tenant's decision on a call that has arrived.
pub(crate) enum Admission {
    Queued(Queued),
    /// The response, at once. A probe, which only asks whether a call would be admitted, gets [`Outcome::Replied`] if
    /// it would.
    Answered(Outcome),
    /// The key's actor still runs on the node `to`, which gets this `call`.
    Passed {
        to: Peer,
        key: Term,
        call: Bytes,
    },
}

impl From<Result<Queued, Outcome>> for Admission {
    fn from(pushed: Result<Queued, Outcome>) -> Self {
        pushed.map_or_else(Self::Answered, Self::Queued)
    }
}

/// Merges a node's state that has lost into the winning one. Returns that node's actors which must end.
pub(crate) type Merge = fn(winner: &mut Inherited, holder: &Peer, loser: &[u8]) -> Vec<ActorId>;

/// Runs the application's code in the partitions that this node owns: a `Service`, or actors.
pub(crate) trait Tenant: Send + Sync + 'static {
    /// `None` if a state that has lost is dropped as a whole.
    const MERGE: Option<Merge> = None;

    /// Runs one ownership until the partition must be released. Returns the state for the next owner.
    fn own(self: &Arc<Self>, acquired: Acquired) -> impl Future<Output = Inherited> + Send;

    /// Queues a call, or answers it at once. The calls of one node come in the order of their arrival.
    fn admit(self: &Arc<Self>, head: CallHead, payload: Bytes, deadline: Option<Instant>) -> Admission;

    /// Returns the number of actors' states that the partition has dropped since the ownership with token `since`
    /// began.
    ///
    /// A former owner asks for this before its drain ends. Returns `None` unless this node owns the partition, and the
    /// application's code has accepted all its other states, except those of the [failing keys](Tenant::failing_keys).
    fn dropped_states(&self, partition: u32, since: u64) -> Option<u64>;

    /// Returns the keys whose states have arrived since that ownership began, and which start neither with nor without
    /// them, through no fault of this node.
    fn failing_keys(&self, _partition: u32, _since: u64) -> Vec<Term> {
        Vec::new()
    }

    /// Returns `true` if this node owns the partition, and no state is on its way to the application's code.
    fn runs(&self, partition: u32) -> bool;

    /// Handles a chunk of the state of an actor that has stopped under an earlier owner.
    fn resume(
        self: &Arc<Self>,
        _resume: Resume,
        _substitute_since: Option<u64>,
        _chunk: Bytes,
    ) -> impl Future<Output = Answer> + Send {
        std::future::ready(Answer::Refused)
    }

    /// Answers [`Control::Start`](super::wire::Control::Start).
    fn answer_start(self: &Arc<Self>, _key: Term, _demand: bool) -> impl Future<Output = Answer> + Send {
        std::future::ready(Answer::Refused)
    }

    /// Ends leaving actors that have lost a [`Merge`], and completes once they have stopped.
    fn dismiss(&self, _partition: u32, _actors: Vec<ActorId>) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Answers [`Control::List`](super::wire::Control::List), with a state that [`Tenant::MERGE`] accepts and the
    /// first actor of the next page.
    fn list_leaving(&self, _partition: u32, _from: ActorId) -> Option<(Bytes, Option<ActorId>)> {
        None
    }

    /// Records that the key's actor has refused a [passed](Admission::Passed) call, so that later ones wait here.
    fn stop_passing(&self, _key: &Term) {}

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
    let Some((head, payload)) = decode::<CallHead>(&request.payload) else {
        return Box::pin(std::future::ready(encode(&Outcome::NotOwner, b"")));
    };
    let host = host.clone();
    let from = request.from.clone();
    let deadline = request.deadline;
    if let CallHead::Forward { to, timeout } = head {
        return Box::pin(async move { forward(&host, from, &to, payload, timeout).await });
    }
    let id = head.id();
    match tenant.admit(head, payload, deadline) {
        Admission::Answered(outcome) => Box::pin(std::future::ready(encode(&outcome, b""))),
        Admission::Queued(queued) => Box::pin(async move {
            let on_kept = async {
                if let Some(call) = id {
                    // Boxed, because few calls need it and each would pay for its size.
                    Box::pin(Hop { call, node: from }.report_kept(&host.driver)).await;
                }
            };
            let (outcome, payload) = queued.response(on_kept).await;
            encode(&outcome, &payload)
        }),
        Admission::Passed { to, key, call } => {
            let tenant = tenant.clone();
            Box::pin(async move {
                let timeout = deadline.map_or(FOREVER, |end| end.saturating_duration_since(Instant::now()));
                let response = forward(&host, from, &to, call, timeout).await;
                if postcard::from_bytes(&response) == Ok(Outcome::NotOwner) {
                    tenant.stop_passing(&key);
                }
                response
            })
        }
    }
}
