//! An open batch: the broadcasts that an origin retains, and what each of them still waits for.
//!
//! The broadcasts of a batch complete separately. One is *settled*, and gets its receipt, when only suspect peers
//! have yet to acknowledge it, and *finished* when no connected peer has. The batch closes when all are finished.
//!
//! Invariant: a batch is sealed before its first frame is sent, so all frames from the origin contain the same
//! broadcasts.

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::node::annotations::{annotate, table_as_headers};
use crate::node::effect::Ticket;
use crate::node::message::{Cast, DataMessage};
use crate::types::{BroadcastId, Group, Peer};

use super::body::{Body, Payloads};
use super::budget::Load;
use super::link::{FrameOwner, Link};
use super::order::unordered_mark;
use super::origin::{FrameKind, Plan, RouteRequest};
use super::peers::Receivers;
use super::streams::Path;
use super::{NewCast, Places, Reach, Sent, Wire};

/// An open batch of this node's broadcasts. A single broadcast is a batch of one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OpenBatch {
    /// The frame header. `hop` and `floor` are set for each send and are 0 otherwise.
    pub(super) cast: Cast,
    body: Body,
    /// The content while the batch is unsealed. `body` and the headers are empty until then.
    unsealed: Option<Unsealed>,
    /// Total bytes of the group names in `cast.turns`.
    turn_name_bytes: usize,
    /// One item per broadcast.
    pub(super) tickets: SmallVec<[Option<Ticket>; 1]>,
    pub(super) receivers: Receivers,
    pub(super) reach: Reach,
    /// If targeted, the number of holders. If flooded, the nodes reached other than `receivers`.
    pub(super) nodes: usize,
    /// The number of holders for each turn, if the groups of the batch have different holders.
    pub(super) turns: Vec<u32>,
    pub(super) unsettled: Places,
    pub(super) unfinished: Places,
    /// `None` for a broadcast to one node, which is not ordered with the rest of its group.
    pub(super) path: Option<Path>,
    /// True while the frames wait for earlier broadcasts on another path; see the `streams` module.
    pub(super) deferred: bool,
    pub(super) delays: Option<Box<Delays>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Unsealed {
    payloads: Payloads,
    annotations: Vec<u8>,
}

/// The state of a batch that meets a slow or failed node. Most batches have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Delays {
    /// The broadcasts that were pending in the router's last interim result.
    pub(super) interim: Option<Places>,
    /// The connected slow holders in that result. The batch is charged to each.
    pub(super) slow: Vec<Peer>,
    /// Peers that went down while the router's response was pending. A flood is meant for them too.
    pub(super) departed: Vec<Peer>,
    /// Intended recipients that this node had no link to.
    pub(super) unreachable: Vec<Peer>,
    /// Peers that had vanished when the batch began, and may hold its groups.
    pub(super) absent: Vec<Peer>,
}

/// The length of a batched payload, which is always short enough for a `u32`.
fn length(payload: &[u8]) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

/// The bytes of a payload and its headers.
pub(super) fn content_bytes(headers: &[(String, Bytes)], body: &Bytes) -> usize {
    header_bytes(headers) + body.len()
}

fn header_bytes(headers: &[(String, Bytes)]) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

impl OpenBatch {
    #[inline(always)]
    pub(super) fn new(cast: &NewCast, id: BroadcastId, plan: &Plan) -> Self {
        let NewCast { group, body, except, headers, ticket, at_most_once, audience: _ } = cast.clone();
        let except = except.or_else(|| plan.path.is_none().then(|| unordered_mark(&id.origin)));
        let (lengths, turns) = (Vec::new(), Vec::new());
        let mut receivers = Receivers::default();
        for (peer, kind) in &plan.frames {
            receivers.insert(peer.clone(), *kind);
        }
        let delays = |peers: &[Peer]| Box::new(Delays { unreachable: peers.to_vec(), ..Delays::default() });
        Self {
            cast: Cast { hop: 0, id, floor: 0, group, except, at_most_once, headers, lengths, turns },
            body: Body::ready(body),
            unsealed: None,
            turn_name_bytes: 0,
            tickets: smallvec![ticket],
            receivers,
            reach: plan.reach,
            nodes: plan.nodes,
            turns: Vec::new(),
            unsettled: Places::one(0),
            unfinished: Places::one(0),
            path: plan.path,
            deferred: false,
            delays: (!plan.unreachable.is_empty()).then(|| delays(&plan.unreachable)),
        }
    }

    /// The amount that the batch counts against a budget.
    pub(super) fn load(&self) -> Load {
        let names = self.cast.group.as_bytes().len() + self.turn_name_bytes;
        let unsealed = self.unsealed.as_ref().map_or(0, |it| it.payloads.len() + it.annotations.len());
        Load {
            bytes: names + header_bytes(&self.cast.headers) + self.body.len() + unsealed,
            count: self.count(),
        }
    }

    /// Number of broadcasts in the batch.
    pub(super) fn count(&self) -> usize {
        self.tickets.len()
    }

    /// The bytes of the broadcast at index `place`: its payload and, outside a batch, its headers.
    pub(super) fn bytes_at(&self, place: usize) -> usize {
        let batched = self.cast.lengths.get(place).map(|length| *length as usize);
        batched.unwrap_or_else(|| header_bytes(&self.cast.headers) + self.body.len())
    }

    pub(super) fn delays_mut(&mut self) -> &mut Delays {
        self.delays.get_or_insert_default()
    }

    /// Turns a single broadcast into an unsealed batch.
    pub(super) fn start_batch(&mut self) {
        let (body, mut payloads) =
            (std::mem::replace(&mut self.body, Body::ready(Bytes::new())), Payloads::default());
        payloads.push(body.bytes());
        self.cast.lengths = vec![length(body.bytes())];
        let (except, headers) = (self.cast.except.take(), std::mem::take(&mut self.cast.headers));
        let mut annotations = Vec::new();
        annotate(&mut annotations, 0, except.as_ref(), &headers);
        self.unsealed = Some(Unsealed { payloads, annotations });
    }

    /// True if the batch is unsealed and will be an annotated one.
    pub(super) fn has_annotations(&self) -> bool {
        self.unsealed.as_ref().is_some_and(|unsealed| !unsealed.annotations.is_empty())
    }

    /// True if the batch has its receipts and waits for no router, but only for acknowledgements. It then stays so.
    pub(super) fn is_backlog(&self) -> bool {
        self.unsettled.is_empty() && self.receivers.router().is_none()
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.unsealed.is_none()
    }

    /// Appends a broadcast and returns the load that it adds. Returns `None` if the batch is sealed.
    pub(super) fn append(&mut self, seq: u64, cast: &NewCast) -> Option<Load> {
        let Unsealed { payloads, annotations } = self.unsealed.as_mut()?;
        payloads.push(&cast.body);
        let before = annotations.len();
        annotate(annotations, self.tickets.len(), cast.except.as_ref(), &cast.headers);
        let annotation = annotations.len() - before;
        let turns = self.cast.turns.len();
        self.cast.push(seq, &cast.group, length(&cast.body));
        let name = if self.cast.turns.len() > turns { cast.group.as_bytes().len() } else { 0 };
        self.turn_name_bytes += name;
        self.unsettled.insert(self.tickets.len());
        self.unfinished.insert(self.tickets.len());
        self.tickets.push(cast.ticket);
        Some(Load::one(name + cast.body.len() + annotation))
    }

    /// Closes the batch to further broadcasts. A plain batch of one reverts to the single-broadcast encoding.
    pub(super) fn seal(&mut self) {
        let Some(Unsealed { payloads, annotations }) = self.unsealed.take() else { return };
        (self.body, self.cast.headers) = (payloads.into_body(), table_as_headers(annotations));
        if self.cast.lengths.len() == 1 && self.cast.headers.is_empty() {
            self.cast.lengths = Vec::new();
        }
    }

    /// The group of the last broadcast in the batch.
    pub(super) fn last_group(&self) -> &Group {
        self.cast.turns.last().map_or(&self.cast.group, |turn| &turn.group)
    }

    /// Number of consecutive broadcasts to `group` at the end of the batch.
    pub(super) fn trailing_count(&self, group: &Group) -> usize {
        let turns = self.cast.turns.iter().rev().map(|turn| (turn.place as usize, &turn.group));
        let first = turns.chain([(0, &self.cast.group)]).take_while(|(_, there)| *there == group).last();
        first.map_or(0, |(place, _)| self.count() - place)
    }

    /// True if a broadcast with this plan would go to the same recipients in the same way.
    pub(super) fn follows(&self, plan: &Plan) -> bool {
        let included = |(peer, kind): &(Peer, FrameKind)| {
            self.receivers.get(peer).is_some_and(|receiver| receiver.kind == *kind && !receiver.lost)
        };
        (self.reach, self.nodes, self.receivers.iter().len()) == (plan.reach, plan.nodes, plan.frames.len())
            && plan.frames.iter().all(included)
    }

    /// Seals the batch and tries to send it as the next frame on `link`.
    pub(super) fn send(
        &mut self,
        link: &mut Link,
        floor: u64,
        kind: FrameKind,
        wire: &mut impl Wire,
    ) -> Sent {
        self.seal();
        (self.cast.hop, self.cast.floor) = (link.next_hop(), floor);
        let cast = &self.cast;
        let message = match kind {
            FrameKind::Route(RouteRequest { hash, sent_to }) => DataMessage::Route { cast, hash, sent_to },
            FrameKind::Deliver { targeted } => DataMessage::Deliver { cast, targeted },
        };
        let sent = wire.try_send_lazily(&link.peer, message, &self.body);
        (self.cast.hop, self.cast.floor) = (0, 0);
        let hop = link.next_hop();
        if let Some(window) = link.window.as_mut().filter(|_| sent == Sent::Accepted) {
            window.handle_sent(hop, self.load(), || wire.now());
        }
        match sent {
            Sent::Accepted if self.cast.at_most_once => link.sent_at_most_once(self.load()),
            Sent::Accepted => link.sent(FrameOwner::Own(self.cast.id.seq)),
            Sent::Busy | Sent::NoLink => {}
        }
        sent
    }
}
