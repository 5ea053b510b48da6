//! The messages of a service: the heads of requests and of their replies. Never reorder variants or fields.
//!
//! `clock` is a reading of the hybrid logical clock that tokens come from.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use super::Inherited;
use super::branch::Branch;
use crate::cache::Term;
use crate::majority::{Ballot, Departures};
use crate::types::{Incarnation, NodeId, Peer, VecSet};

/// The maximum size of an encoded key, in bytes.
pub(super) const MAX_KEY_LEN: usize = 4096;
/// The size of the chunks of a state. Every transport that can carry a cache has room for one.
pub(crate) const CHUNK_LEN: usize = 512 << 10;
/// The most keys that follow a receipt. A key has up to 4 KiB.
pub(super) const KEYS_PER_RECEIPT: usize = 32;
/// The number of partitions in one [`Control::Reports`], which keeps it below [`CHUNK_LEN`].
pub(super) const REPORTS_PER_MESSAGE: usize = 512;
/// The same for the actors in one [`Control::Dismiss`].
pub(super) const ACTORS_PER_MESSAGE: usize = 16 << 10;

/// One ownership of a partition. Grants are ordered by token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub(crate) token: u64,
    /// The rank of this line of owners. Of two rival states, that with the lower branch continues.
    pub(crate) branch: Branch,
    /// The token with which the state began, or last lost changes.
    pub(crate) root: u64,
    pub(crate) owner: Peer,
}

/// An [`Inherited`](super::Inherited) without its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    First,
    HandedOver,
    Lost,
    Partial,
}

impl Kind {
    /// Splits a state into its kind and its bytes, which may be empty.
    pub(crate) fn split(state: Inherited) -> (Self, Bytes) {
        match state {
            Inherited::First => (Self::First, Bytes::new()),
            Inherited::HandedOver(bytes) => (Self::HandedOver, bytes),
            Inherited::Lost => (Self::Lost, Bytes::new()),
            Inherited::Partial(bytes) => (Self::Partial, bytes),
        }
    }

    pub(crate) fn with(self, bytes: Bytes) -> Inherited {
        match self {
            Self::First => Inherited::First,
            Self::HandedOver => Inherited::HandedOver(bytes),
            Self::Lost => Inherited::Lost,
            Self::Partial => Inherited::Partial(bytes),
        }
    }
}

/// One node's knowledge of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The grant that a claim must succeed or outrank. It is usually the latest that the node knows of; `Slot::report`
    /// has the exceptions.
    pub(crate) grant: Option<Grant>,
    /// The state that the node has, in use or released.
    pub(crate) kept: Option<(Grant, Kind)>,
}

/// A connection to a serving node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) peer: Peer,
    pub(crate) slot: u32,
    pub(crate) draining: bool,
}

/// One member's knowledge of the others. Members exchange it regularly, and the answer renews the sender's lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) from: Peer,
    pub(crate) version: u64,
    pub(crate) links: Vec<Link>,
    /// The hash of its members.
    pub(crate) members: u64,
    pub(crate) departures: Departures,
}

/// Follows a [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StatusPayload {
    pub(crate) ballot: Ballot,
    pub(crate) tenancy: Tenancy,
}

/// Stands for a [`Status`] and its payload, between members that have a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Renewal {
    /// The sender's incarnation. The link tells its name.
    pub(crate) incarnation: Incarnation,
    pub(crate) contents: Contents,
}

/// Describes the payload of a [`Renewal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Contents {
    /// There is none, because the status with this version has been sent before.
    Unchanged { version: u64 },
    /// An LZ4 block that expands to the `len` bytes of a status and its payload. `base` is the hash of its dictionary,
    /// which is the status sent before. A request without a dictionary gets an answer without one.
    Compressed { len: usize, base: Option<u64> },
}

/// The condition of the application's code on a node, as the other nodes must know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tenancy {
    /// The partitions that it fails to start.
    pub(crate) declined: VecSet<u32>,
    /// True while it may have actors, which can outlast its ownership of their partitions.
    pub(crate) has_actors: bool,
    /// True if the latest start of an actor there has failed.
    pub(crate) fails_starts: bool,
    /// It is left out while it is ordinary, so it must end the message.
    #[serde(skip_serializing_if = "Standing::is_ordinary", deserialize_with = "default_if_absent")]
    pub(crate) standing: Standing,
}

/// The parts of a [`Tenancy`] that are sent only in a takeover or a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    /// True while the node's side runs actors through a minority's takeover in which it took part.
    pub(crate) is_forked: bool,
    /// The timeout of its drain, while it has actors. `None` is left out, so it must end the message.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "default_if_absent")]
    pub(crate) drain_timeout: Option<Duration>,
}

impl Standing {
    fn is_ordinary(&self) -> bool {
        *self == Self::default()
    }
}

fn default_if_absent<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// Precedes a chunk of the state of an actor that has stopped. A chunk shorter than [`CHUNK_LEN`] is the last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Resume {
    pub(crate) key: Term,
    /// The node on which the actor ran, and its token.
    pub(crate) from: Peer,
    pub(crate) token: u64,
    pub(crate) kind: Kind,
    pub(crate) offset: u64,
    /// If no actor has started with the state since an earlier move, the token of the first ownership that got it.
    pub(crate) unused_since: Option<u64>,
}

/// An owner's confirmation that the application's code has accepted the partition's states, except those that it has
/// lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// The root of the owner's grant.
    pub(crate) root: u64,
    /// The number of moved actors whose states were dropped since the token in the question.
    pub(crate) dropped: u64,
}

/// Identifies a leaving actor on its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ActorId {
    pub(crate) token: u64,
    pub(crate) key_hash: u64,
}

/// A request to a service's control handler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Control {
    /// Asks the receiver to support the sender's claim, and for its report. `members` is the hash of the claimant's
    /// members. With `demand`, an owner releases.
    Claim { partition: u32, members: u64, demand: bool },
    /// Asks for a chunk of a released state. A chunk shorter than [`CHUNK_LEN`] is the last.
    Fetch { partition: u32, token: u64, offset: u64, clock: u64 },
    /// The sender has the state, and is about to acquire.
    Announce { partition: u32, grant: Grant },
    /// The sender's report on each partition, for a member that has just connected. It reveals a second owner.
    Reports { from: NodeId, clock: u64, reports: Vec<(u32, Report)> },
    /// Asks for the owner of the key with this stable hash.
    Locate { hash: u64 },
    /// Asks for the receiver's status in return. The payload of each is a [`StatusPayload`].
    Status(Box<Status>),
    /// The payload is a control message for a node that the sender has no link to.
    Forward { to: Peer },
    /// Passes a chunk of a stopped actor's state to the owner of its key's partition.
    /// Only nodes that serve actors send this and the next two.
    Resume(Box<Resume>),
    /// Asks whether the receiver has actors of the partition that it has yet to hand over: `Owned` or `Done`.
    Leaving { partition: u32 },
    /// Asks whether the receiver's actors, of all kinds, have finished stopping: `AtRest` or `Refused`.
    Rest,
    /// Asks the owner for a receipt for the states that the ownership with token `since` was given.
    Receipt { partition: u32, since: u64 },
    /// Asks the key's owner whether its actor starts, and waits for the result: `Started`. With `demand`, the owner
    /// starts an actor if the key has none. Only for a direct peer.
    Start { key: Term, demand: bool },
    /// Ends the receiver's leaving actors whose rivals have won, and answers `Done` once they have stopped.
    Dismiss { partition: u32, actors: Vec<ActorId> },
    /// The short form of `Status`. It is answered by `Renewed`, `UnknownStatus` or `Refused`.
    Renew(Renewal),
    /// Like `Resume`, for an actor that a minority has started without the key's state, under the ownership with
    /// the token `since`. Only for a direct peer.
    ResumeSubstitute { resume: Box<Resume>, since: u64 },
    /// Tells the owner that its side, which took over from the branch `before` as a minority, is now the majority.
    /// Only for a direct peer.
    Promote { partition: u32, before: Branch },
    /// Asks for a page of the receiver's leaving actors, with which the sender begins a state of this `root`. The
    /// answer is `Listed`, or `Done` if there is no list. Only for a direct peer.
    List { partition: u32, root: u64, from: ActorId },
}

/// The reply to a [`Control`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The sender should try again later.
    Refused,
    /// For a fetch, the chunk follows.
    Done,
    /// The node supports the claim, but still owns the partition.
    Owned,
    Free {
        clock: u64,
        report: Report,
    },
    Located {
        partitions: u32,
        owner: Option<Peer>,
        /// A node that has a link to the owner.
        bridge: Option<Peer>,
    },
    Status(Box<Status>),
    /// The key has continued without this actor's state.
    Unexpected,
    /// No actor is stopping on the node. `begun` counts the actors that have ever run there.
    AtRest {
        begun: u64,
    },
    /// A `Vec<Term>` follows, with keys whose states are kept although they do not start.
    Receipt(Receipt),
    Started(bool),
    Renewed(Renewal),
    /// The renewal refers to a status that the node lacks. No lease is renewed.
    UnknownStatus,
    /// A directory follows. `next` is the first actor of the next page, if there is one.
    Listed {
        next: Option<ActorId>,
    },
}

/// The key of a call, and its place among the calls of its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub(crate) from: Peer,
    pub(crate) key: Term,
    /// Rises with each call of the node.
    pub(crate) number: u64,
    /// The number of that node's latest earlier call to the key, unless all have ended.
    pub(crate) after: Option<u64>,
    pub(crate) is_from_actor: bool,
}

/// Identifies a call to an actor on all its hops.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CallId {
    pub(crate) number: u64,
    pub(crate) from: Peer,
}

/// The head of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallHead {
    Run {
        from: NodeId,
        key: Term,
    },
    /// The payload is a call for an owner that the sender has no link to.
    Forward {
        to: Peer,
        timeout: Duration,
    },
    /// Asks whether the call would be admitted.
    Probe(Envelope),
    /// A message to an actor that expects a reply, and one that does not.
    Ask(Envelope),
    Tell(Envelope),
    /// A message that the key's owner passes on to the actor that still runs under the earlier ownership with `token`.
    /// It goes only to a node that has asked for this when it released the partition.
    Passed {
        token: u64,
        envelope: Envelope,
        is_one_way: bool,
    },
}

impl CallHead {
    /// Returns the identity of a call whose reply an actor can [keep](super::kept).
    pub(super) fn id(&self) -> Option<CallId> {
        match self {
            Self::Ask(envelope) | Self::Passed { envelope, is_one_way: false, .. } => {
                Some(CallId { number: envelope.number, from: envelope.from.clone() })
            }
            Self::Run { .. }
            | Self::Forward { .. }
            | Self::Probe(_)
            | Self::Tell(_)
            | Self::Passed { .. } => None,
        }
    }
}

/// The head of the reply to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Replied,
    NotOwner,
    Busy,
    Panicked,
    ReplyTooLarge,
    Cancelled,
    /// The bridge got no reply from the owner.
    InDoubt,
    /// The call has not run, because its time was up or nearly so. Only a call with a deadline gets this and the next.
    Expired,
    /// The call has begun, and its time is up.
    TimedOut,
    /// The actor has failed to start. The payload is its error, if it has returned one.
    NotStarted,
    /// The actor's node cannot decode the message. The payload is the reason, as text.
    BadMessage,
    /// The actor has taken the call, but already keeps the most replies that it may.
    TooManyKept,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::wire::encode;

    /// The wire format. Changing it breaks compatibility between releases.
    #[test]
    fn golden_bytes() {
        let owner = Peer::new(NodeId::new("a").unwrap(), Incarnation::new(7).unwrap());
        let grant = Grant { token: 9, branch: Branch::begun_at(8), root: 6, owner: owner.clone() };
        let report = Report { grant: None, kept: Some((grant.clone(), Kind::Partial)) };
        let requests = [
            Control::Claim { partition: 1, members: 2, demand: true },
            Control::Fetch { partition: 1, token: 2, offset: 3, clock: 4 },
            Control::Announce { partition: 1, grant },
            Control::Reports { from: owner.node.clone(), clock: 5, reports: vec![(1, report)] },
            Control::Locate { hash: 6 },
        ];
        assert_eq!(
            requests.map(|it| encode(&it, b"")).concat(),
            [
                0, 1, 2, 1, 1, 1, 2, 3, 4, 2, 1, 9, 8, 6, 1, 97, 7, 3, 1, 97, 5, 1, 1, 0, 1, 9, 8, 6, 1, 97,
                7, 3, 4, 6
            ]
        );
        let answers = [
            Answer::Refused,
            Answer::Done,
            Answer::Owned,
            Answer::Free { clock: 5, report: Report::default() },
            Answer::Located { partitions: 6, owner: None, bridge: None },
        ];
        assert_eq!(answers.map(|it| encode(&it, b"")).concat(), [0, 1, 2, 3, 5, 0, 0, 4, 6, 0, 0]);
        let links = vec![Link { peer: owner.clone(), slot: 3, draining: true }];
        let status =
            Status { from: owner.clone(), version: 2, links, members: 4, departures: Departures::default() };
        assert_eq!(
            encode(&Control::Status(status.into()), b""),
            [5, 1, 97, 7, 2, 1, 1, 97, 7, 3, 1, 4, 0, 0, 0, 0][..]
        );
        assert_eq!(encode(&Control::Forward { to: owner.clone() }, b""), [6, 1, 97, 7][..]);
        let forward = CallHead::Forward { to: owner, timeout: Duration::from_secs(2) };
        assert_eq!(encode(&forward, b""), [1, 1, 97, 7, 2, 0][..]);
        use Outcome::*;
        let outcomes = [Replied, NotOwner, Busy, Panicked, ReplyTooLarge, Cancelled, InDoubt];
        assert_eq!(outcomes.map(|it| encode(&it, b"")).concat(), [0, 1, 2, 3, 4, 5, 6]);
    }
}
