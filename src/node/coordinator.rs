//! Group membership: the committed view, the two-phase view change and the node's status.
//!
//! There is no leader and no consensus. Each node derives its target view from its own connections, and nodes
//! detect agreement by comparing view hashes.
//!
//! ```text
//!              a peer connects, disconnects, restarts or drains
//!      stable ─────────────────────────────────────────────▶ round: Leaving sent to the old view
//!       ▲  ▲                                                   │   │  (a further change starts a new round)
//!       │  └── target equals the view again, no link lost ─────┘   │
//!       │      (cancel: announce again under a new version)        │ all connected members acknowledged
//!       │                                                          ▼
//!       └───────────────── all shards gathered ◀────────────── commit: publish the new ring, gather
//! ```
//!
//! # Why every change is prepared
//!
//! An announcement is a promise: "my groups are claimed at the routers of this view, and new ones will be
//! too". A `Ready` peer relies on that promise when it sends a broadcast through a router instead of
//! flooding. A node must therefore revoke the promise before it uses another ring. It sends `Leaving` to
//! every connected member of its old view. Each of them stops being `Ready` and only then acknowledges. The
//! node commits when all have acknowledged; until then it keeps claiming on the old ring.
//!
//! Skipping this for a view that only shrinks is tempting, since the removed node appears dead. But it may
//! only be cut off from this node. Take source S, router R and origin U, all `Ready`:
//!
//! 1. S loses its link to R and commits a view without R. R has not detected the loss yet, and U is still
//!    connected to both.
//! 2. A member joins a group on S. S claims the group at its new router, and the join returns.
//! 3. U broadcasts to the group through R. Both are `Ready` in the old view, so R trusts its table, which has
//!    no row for S. The member misses the broadcast.
//!
//! With the prepare phase, U leaves `Ready` before step 2 and floods in step 3. R cannot be asked and need
//! not be: a broadcast is guaranteed only between connected nodes, and the origins connected to S have all
//! acknowledged. A suspect member is still connected, so a round waits until it acknowledges or goes down.
//!
//! # Invariants
//!
//! * Outside a round, the view consists of this node and exactly the connected peers (unless the node is
//!   superseded).
//! * A round waits only for connected peers, and for at least one. Only acknowledgements with its version
//!   count.
//! * No announcement or heartbeat is sent during a round or gather, or to a peer with an unacknowledged
//!   transfer.
//! * A view member whose link broke has discarded this node's rows. Even if the same incarnation reconnects,
//!   the round must commit, so that the member gets a snapshot.
//! * The coordinator is the only writer of [`Published`], which is current after every step.
//!
//! Outgoing messages are not queued. [`Coordinator::poll_transmit`] derives them from per-peer state, so a
//! slow peer costs no extra memory and an obsolete message is never produced.

mod heartbeats;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::ring::{Ring, RingConfig};
use crate::sync::Counter;
use crate::types::Lane;
use crate::types::{Incarnation, NodeId, Peer};
use crate::view::{Standing, View, ViewHash};

use super::agreement::{Agreement, PeerRecord, Transfer};
use super::claims::{GatherPlan, Gathered};
use super::effect::{Effects, NodeEvent, Outgoing};
use super::message::{DataKind, Message};
use super::published::{Connected, Published, Status};
use super::rules::{Mutation, Rules};
use super::{Settings, Time};

/// The prepare phase of a view change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    /// Connected members of the old view that have not acknowledged yet.
    awaiting: BTreeSet<Peer>,
    version: u64,
    /// When to retransmit `Leaving` to the peers in `awaiting`.
    retry_at: Time,
}

/// The progress of the gather that follows a commit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Gather {
    pub(super) plan: Arc<GatherPlan>,
    /// Index of the claim shard being gathered.
    pub(super) shard: usize,
}

/// Work that the node must perform after a coordinator step, before it releases the coordinator lock.
#[derive(Default)]
pub(super) struct FollowUp {
    /// Set by a commit: the gather to start in every claim shard.
    pub(super) gather: Option<Arc<GatherPlan>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Coordinator {
    me: Peer,
    ring: RingConfig,
    rules: Rules,
    rpc_timeout: Time,
    chunk_groups: usize,
    chunk_bytes: usize,
    beat_peers: usize,
    /// The last peer in the previous heartbeat rotation; `None` until a rotation is needed.
    last_heartbeat_peer: Option<NodeId>,
    /// True once initial discovery has finished or the singleton timeout has expired.
    settled: bool,
    draining: bool,
    superseded: bool,
    /// The connected peers, whether or not they are in the view yet.
    pub(super) peers: BTreeMap<NodeId, PeerRecord>,
    view: View,
    hash: ViewHash,
    /// Number of other view members that agree with `hash`. Maintained incrementally, because most messages
    /// recompute the status.
    agreeing: usize,
    /// True if the connections or their suspect flags have changed since they were last published.
    connections_stale: bool,
    /// View members whose link broke since the last commit. They have lost our rows and any messages in
    /// flight, and need a snapshot.
    lost: BTreeSet<Peer>,
    round: Option<Round>,
    pub(super) gather: Option<Gather>,
    /// Version of the current announcement.
    announced: u64,
    published: Published,
}

// Getters.
impl Coordinator {
    pub(super) fn new(me: Peer, settings: &Settings) -> Self {
        let view = View::alone(me.clone());
        let ring = settings.ring;
        let hash = hash_of(&view, &ring, settings.rules);
        let published = Published {
            me: me.clone(),
            status: Status::Converging,
            hash,
            ring: Ring::of(view.ring_nodes(), ring),
            routers: Arc::from([me.clone()]),
            view: view.clone(),
            connected: Arc::from([]),
            slots: Arc::from([]),
            settled: false,
            draining: false,
            superseded: false,
        };
        Self {
            me,
            ring,
            rules: settings.rules,
            rpc_timeout: settings.rpc_timeout,
            chunk_groups: settings.chunk_groups,
            chunk_bytes: settings.chunk_bytes,
            beat_peers: settings.beat_peers.max(1),
            last_heartbeat_peer: None,
            settled: false,
            draining: false,
            superseded: false,
            peers: BTreeMap::new(),
            view,
            hash,
            agreeing: 0,
            connections_stale: false,
            lost: BTreeSet::new(),
            round: None,
            gather: None,
            announced: 0,
            published,
        }
    }

    pub(super) fn published(&self) -> &Published {
        &self.published
    }

    /// Returns the record of `peer` if this exact incarnation is connected.
    pub(super) fn record(&mut self, peer: &Peer) -> Option<&mut PeerRecord> {
        self.peers.get_mut(&peer.node).filter(|record| record.peer == *peer)
    }

    /// True if neither a round nor a gather is in progress.
    pub(super) fn is_stable(&self) -> bool {
        self.round.is_none() && self.gather.is_none()
    }

    pub(super) fn announced(&self) -> u64 {
        self.announced
    }

    pub(super) fn hash(&self) -> ViewHash {
        self.hash
    }

    fn is_ready(&self) -> bool {
        self.is_stable()
            && !self.superseded
            && (self.settled || self.view.len() > 1)
            && self.agreeing + 1 == self.view.len()
    }

    /// True if the peer is in our view and has announced our view hash.
    fn agrees(&self, record: &PeerRecord) -> bool {
        record.member && record.agreement.is_with(self.hash)
    }

    fn status(&self) -> Status {
        if !self.is_stable() {
            Status::Rebalancing
        } else if self.is_ready() {
            Status::Ready
        } else {
            Status::Converging
        }
    }

    /// Returns the peers that hold up the drain. Empty once each has announced a view in which this node
    /// drains, and has acknowledged its transfer. The views differ for as long as a link is broken.
    ///
    /// A silent peer stalls the view change on every node. The nodes that only wait for it are not listed.
    pub(super) fn drain_waiting_for(&self) -> Vec<NodeId> {
        if let Some(round) = self.round.as_ref().filter(|_| self.draining) {
            return round.awaiting.iter().map(|peer| peer.node.clone()).collect();
        }
        let committed = self.is_stable() && self.view.standing(&self.me) == Some(Standing::Draining);
        let owes = |record: &PeerRecord| !committed || record.has_transfer();
        let knows = |record: &PeerRecord| record.agreement.is_with(self.hash) || record.has_announced_drain();
        let unfinished = |record: &PeerRecord| owes(record) || !knows(record);
        let stalled = self.peers.values().any(unfinished) && self.peers.values().any(|record| record.suspect);
        let blocks =
            |record: &&PeerRecord| if stalled { record.suspect || owes(record) } else { unfinished(record) };
        self.peers.values().filter(blocks).map(|record| record.peer.node.clone()).collect()
    }

    /// Checks the coordinator's invariants.
    pub(super) fn check(&self) -> Result<(), String> {
        let connected: BTreeSet<&Peer> = self.peers.values().map(|r| &r.peer).chain([&self.me]).collect();
        if self.round.is_none() && !self.superseded {
            let view: BTreeSet<&Peer> = self.view.peers().collect();
            if view != connected {
                return Err(format!("view {view:?} differs from connections {connected:?} outside a round"));
            }
        }
        if let Some(round) = &self.round {
            if let Some(gone) = round.awaiting.iter().find(|p| !connected.contains(*p)) {
                return Err(format!("round {} waits for {gone}, which is not connected", round.version));
            }
            if round.awaiting.is_empty() {
                return Err(format!("round {} is fully acknowledged but not committed", round.version));
            }
        }
        let agreeing = self.peers.values().filter(|record| self.agrees(record)).count();
        if agreeing != self.agreeing {
            return Err(format!("{agreeing} members agree, but the cached count is {}", self.agreeing));
        }
        if let Some(record) = self.peers.values().find(|r| r.member != self.view.contains(&r.peer)) {
            return Err(format!("member flag of {} contradicts the view", record.peer));
        }
        if self.connections_stale {
            return Err("connection change was not published".into());
        }
        if self.published.status != self.status() || self.published.hash != self.hash {
            return Err(format!(
                "published state is stale: {}, actual {}",
                self.published.status,
                self.status()
            ));
        }
        // A lost member has no transfer until the next commit creates its snapshot.
        let settled = |r: &PeerRecord| r.member && !self.lost.contains(&r.peer) && !r.has_transfer();
        if self.gather.is_some() && self.peers.values().any(settled) {
            return Err("a view member has no transfer during a gather".into());
        }
        Ok(())
    }
}

// Inputs.
impl Coordinator {
    /// Registers a new connection. The caller must have removed any other incarnation of that node.
    pub(super) fn handle_peer_up(&mut self, peer: &Peer, slot: u32, step: &mut Step<'_>) {
        let record = PeerRecord::new(peer.clone(), slot, self.view.contains(peer));
        let earlier = self.peers.insert(peer.node.clone(), record);
        self.connections_stale = true;
        self.agreeing -= usize::from(earlier.is_some_and(|record| self.agrees(&record)));
        step.effects.event(NodeEvent::PeerUp(peer.clone()));
        self.retarget(step);
    }

    pub(super) fn handle_peer_down(&mut self, peer: &Peer, step: &mut Step<'_>) {
        if self.record(peer).is_none() {
            return;
        }
        let record = self.peers.remove(&peer.node);
        self.connections_stale = true;
        self.agreeing -= usize::from(record.is_some_and(|record| self.agrees(&record)));
        if self.view.contains(peer) && !self.rules.breaks(Mutation::ForgetLost) {
            self.lost.insert(peer.clone());
        }
        step.effects.event(NodeEvent::PeerDown(peer.clone()));
        step.effects.forget(peer);
        self.retarget(step);
    }

    pub(super) fn handle_suspect(&mut self, peer: &Peer, suspect: bool, step: &mut Step<'_>) {
        let Some(record) = self.record(peer) else { return };
        if std::mem::replace(&mut record.suspect, suspect) == suspect {
            return;
        }
        step.effects.event(match suspect {
            true => NodeEvent::PeerSuspect(peer.clone()),
            false => NodeEvent::PeerResumed(peer.clone()),
        });
        self.connections_stale = true;
        self.republish(step);
    }

    pub(super) fn settle(&mut self, step: &mut Step<'_>) {
        if !std::mem::replace(&mut self.settled, true) {
            self.republish(step);
        }
    }

    pub(super) fn drain(&mut self, step: &mut Step<'_>) {
        if !std::mem::replace(&mut self.draining, true) {
            for record in self.peers.values() {
                step.effects.transmit(&record.peer);
            }
            self.retarget(step);
        }
    }

    pub(super) fn handle_draining(&mut self, from: &Peer, step: &mut Step<'_>) {
        let Some(record) = self.record(from) else { return };
        if !std::mem::replace(&mut record.draining, true) {
            self.retarget(step);
        }
    }

    /// Handles a peer's prepare message: revokes its agreement and schedules the acknowledgement.
    pub(super) fn handle_leaving(&mut self, from: &Peer, round: u64, step: &mut Step<'_>) {
        let mutated = self.rules.breaks(Mutation::AckWithoutMark);
        if !mutated {
            self.note_agreement(from, Agreement::InTransition { since: round });
        }
        let Some(record) = self.record(from) else { return };
        record.leaving_ack = Some(record.leaving_ack.map_or(round, |earlier| earlier.max(round)));
        if record.draining_sent {
            record.round_after_drain.get_or_insert(round);
        }
        // Publish before the acknowledgement can be polled. The peer may commit as soon as it receives it,
        // and by then no thread here may still see `Ready`.
        self.republish(step);
        step.effects.transmit(from);
    }

    pub(super) fn handle_leaving_ack(&mut self, from: &Peer, version: u64, step: &mut Step<'_>) {
        let rules = self.rules;
        let Some(round) = &mut self.round else { return };
        let ours = round.version == version || rules.breaks(Mutation::StaleLeavingAck);
        if ours && round.awaiting.remove(from) {
            if round.awaiting.is_empty() || rules.breaks(Mutation::CommitOnFirstAck) {
                self.commit(step);
            }
        }
    }

    /// Records that a peer has committed to view `hash` and that all its rows for this node are in the table.
    pub(super) fn handle_agreement(
        &mut self,
        from: &Peer,
        hash: ViewHash,
        version: u64,
        step: &mut Step<'_>,
    ) {
        self.note_agreement(from, Agreement::With { hash, version });
        self.republish(step);
    }

    /// Updates a peer's agreement, if `newer` has a higher version, and keeps `agreeing` in step.
    fn note_agreement(&mut self, from: &Peer, newer: Agreement) {
        let hash = self.hash;
        let Some(record) = self.record(from) else { return };
        let before = record.member && record.agreement.is_with(hash);
        record.agreement.update(newer);
        let after = record.member && record.agreement.is_with(hash);
        self.agreeing = self.agreeing + usize::from(after) - usize::from(before);
    }

    pub(super) fn handle_data_ack(
        &mut self,
        from: &Peer,
        round: u64,
        chunks: u32,
        complete: bool,
        step: &mut Step<'_>,
    ) {
        let now = step.now;
        let Some(record) = self.record(from) else { return };
        let Some(transfer) = &mut record.transfer else { return };
        if transfer.round != round {
            return;
        }
        transfer.acknowledge(chunks, now);
        if complete && transfer.complete {
            // The last chunk served as the announcement of version `round`. If a later announcement was
            // withheld, it is sent now.
            record.transfer = None;
            record.announced = round;
        }
        step.effects.transmit(from);
    }

    /// Diagnoses a lasting disagreement from a peer's view. Detects a later incarnation of this node, a node
    /// that we have no link to, and a connected peer that has been superseded.
    pub(super) fn handle_members(&mut self, from: &Peer, view: &View, step: &mut Step<'_>) {
        for peer in view.peers() {
            if peer.node == self.me.node {
                if peer.incarnation > self.me.incarnation {
                    self.supersede(peer, step);
                }
                continue;
            }
            match self.peers.get_mut(&peer.node) {
                None => step
                    .effects
                    .event(NodeEvent::Partitioned { peer: from.node.clone(), missing: peer.node.clone() }),
                Some(record) if record.peer.incarnation < peer.incarnation => {
                    record.superseded_by = Some(peer.clone());
                    step.effects.transmit(&record.peer);
                }
                Some(_) => {}
            }
        }
    }

    /// Retires this node if `by` is a later incarnation of it: the node never becomes `Ready` again and
    /// refuses joins.
    pub(super) fn supersede(&mut self, by: &Peer, step: &mut Step<'_>) {
        let later = by.node == self.me.node && by.incarnation > self.me.incarnation;
        if later && !std::mem::replace(&mut self.superseded, true) {
            step.effects.event(NodeEvent::Superseded { by: by.clone() });
            self.republish(step);
        }
    }

    /// Retransmits `Leaving` messages and transfer chunks that have been unacknowledged for `rpc_timeout`.
    pub(super) fn handle_timeout(&mut self, step: &mut Step<'_>) {
        let timeout = self.rpc_timeout;
        let mut retransmit: Vec<Peer> = Vec::new();
        if let Some(round) = self.round.as_mut().filter(|r| r.retry_at <= step.now) {
            round.retry_at = step.now.saturating_add(timeout);
            retransmit.extend(round.awaiting.iter().cloned());
        }
        for peer in &retransmit {
            if let Some(record) = self.record(peer) {
                record.leaving_sent = 0;
            }
        }
        for record in self.peers.values_mut() {
            if record.transfer.as_mut().is_some_and(|t| t.retry(step.now, timeout)) {
                retransmit.push(record.peer.clone());
            }
        }
        retransmit.iter().for_each(|peer| step.effects.transmit(peer));
    }
}

// View changes.
impl Coordinator {
    /// The target view: this node and all connected peers, sorted by node.
    fn target(&self) -> impl Iterator<Item = (&Peer, Standing)> {
        let standing = |draining| if draining { Standing::Draining } else { Standing::Active };
        let member = move |record: &'_ PeerRecord| standing(record.draining);
        let (me, above) = (&self.me, (Bound::Excluded(&self.me.node), Bound::Unbounded));
        let below = self.peers.range::<NodeId, _>(..&self.me.node).map(|(_, record)| record);
        below.map(move |record| (&record.peer, member(record))).chain([(me, standing(self.draining))]).chain(
            self.peers.range::<NodeId, _>(above).map(move |(_, record)| (&record.peer, member(record))),
        )
    }

    /// Reacts to a change of the target view. Starts a new round, replacing any current one, or cancels the
    /// round if the committed view is valid again.
    fn retarget(&mut self, step: &mut Step<'_>) {
        let unchanged = self.view.len() == self.peers.len() + 1 && self.target().eq(self.view.iter());
        if unchanged && self.lost.is_empty() {
            if self.round.take().is_some() && !self.rules.breaks(Mutation::QuietCancel) {
                // Peers that acknowledged the round ignore announcements with a version below the round's.
                self.announced = step.versions.next();
                self.wake_members(step);
            }
            return self.republish(step);
        }
        let skips =
            self.rules.breaks(Mutation::NoPrepareGrow) || self.rules.breaks(Mutation::NoPrepareShrink);
        let grows = skips && self.target().any(|(peer, _)| !self.view.contains(peer));
        let skipped = if grows { Mutation::NoPrepareGrow } else { Mutation::NoPrepareShrink };
        let awaiting: BTreeSet<Peer> = self
            .view
            .peers()
            .filter(|peer| self.peers.get(&peer.node).is_some_and(|r| r.peer == **peer))
            .filter(|_| !self.rules.breaks(skipped))
            .cloned()
            .collect();
        awaiting.iter().for_each(|peer| step.effects.transmit(peer));
        let retry_at = step.now.saturating_add(self.rpc_timeout);
        let ready = awaiting.is_empty();
        self.round = Some(Round { awaiting, version: step.versions.next(), retry_at });
        self.republish(step);
        if ready {
            self.commit(step);
        }
    }

    /// Commits the target view and starts the gather. Requires that every connected member of the old view
    /// has revoked our agreement.
    fn commit(&mut self, step: &mut Step<'_>) {
        if self.round.take().is_none() {
            return;
        }
        let old = Arc::new(self.published.clone());
        let members: Vec<_> = self.target().map(|(peer, standing)| (peer.clone(), standing)).collect();
        self.view = View::of_sorted(members.into_iter());
        self.hash = hash_of(&self.view, &self.ring, self.rules);
        // Drawn before any shard starts the gather. Claims and retractions issued from then on have higher
        // versions, so they win over the transfer in any arrival order.
        let version = step.versions.next();
        self.announced = version;
        let lost = std::mem::take(&mut self.lost);
        self.published.view = self.view.clone();
        self.published.hash = self.hash;
        self.published.ring = Ring::of(self.view.ring_nodes(), self.ring);
        self.published.routers = self
            .published
            .ring
            .nodes()
            .iter()
            .map(|node| self.view.peer_of(node).unwrap_or(&self.me).clone())
            .collect();

        let cut = self.gather.is_some();
        for record in self.peers.values_mut() {
            // A delta is valid only if the peer is known to have all our rows of the old view. A new member,
            // a lost one, or one with an unfinished transfer gets a snapshot.
            let replaces_unfinished =
                record.has_transfer() && !(cut && self.rules.breaks(Mutation::GatherCut));
            let needs_snapshot = !std::mem::replace(&mut record.member, true)
                || lost.contains(&record.peer)
                || replaces_unfinished;
            let needs_snapshot = needs_snapshot && !self.rules.breaks(Mutation::DeltaAlways);
            let kind = if needs_snapshot { DataKind::Snapshot } else { DataKind::Delta };
            record.transfer = Some(Box::new(Transfer::new(version, kind, replaces_unfinished, step.now)));
            record.repair = None;
        }
        self.agreeing = self.peers.values().filter(|record| self.agrees(record)).count();
        self.published.status = Status::Rebalancing;
        self.publish_connections();
        let needs_snapshot =
            self.published.ring.nodes().iter().map(|node| self.gets_snapshot(node)).collect();
        let plan = Arc::new(GatherPlan { old, new: Arc::new(self.published.clone()), needs_snapshot });
        self.gather = Some(Gather { plan: plan.clone(), shard: 0 });
        // Publish the new ring before the first shard is gathered. In the opposite order, a join could claim
        // on the old ring in a shard that the gather has already passed.
        step.publish(&self.published);
        step.effects.work();
        step.follow_up.gather = Some(plan);
    }

    /// True if `node` is to receive a snapshot rather than a delta.
    fn gets_snapshot(&self, node: &NodeId) -> bool {
        self.peers
            .get(node)
            .and_then(|record| record.transfer.as_ref())
            .is_some_and(|transfer| transfer.kind == DataKind::Snapshot)
    }

    /// Appends the groups from one gather step to their routers' transfers. `found` is `None` after the last
    /// shard.
    pub(super) fn handle_gathered(
        &mut self,
        plan: &Arc<GatherPlan>,
        found: Option<Gathered>,
        step: &mut Step<'_>,
    ) {
        // Discard the result if a later commit has replaced the plan; its gather starts from the beginning.
        let Some(gather) = self.gather.as_mut().filter(|gather| Arc::ptr_eq(&gather.plan, plan)) else {
            return;
        };
        let Some(Gathered { groups, done }) = found else { return self.end_gather(step) };
        gather.shard += usize::from(done);
        let nodes = plan.new.ring.nodes();
        for (index, group) in groups {
            let record = nodes.get(index).and_then(|node| self.peers.get_mut(node));
            if let Some((transfer, peer)) = record.and_then(|r| Some((r.transfer.as_mut()?, &r.peer))) {
                transfer.groups.push_back(group);
                if transfer.can_send(self.chunk_groups) {
                    step.effects.transmit(peer);
                }
            }
        }
    }

    /// Finishes the gather. An empty transfer is dropped in favour of a plain announcement, unless it
    /// replaces an unfinished one that the peer may have applied in part.
    fn end_gather(&mut self, step: &mut Step<'_>) {
        self.gather = None;
        for record in self.peers.values_mut() {
            let Some(transfer) = &mut record.transfer else { continue };
            transfer.complete = true;
            if transfer.len() == 0 && !transfer.replaces_unfinished {
                record.transfer = None;
            }
        }
        self.wake_members(step);
        self.republish(step);
    }

    fn wake_members(&self, step: &mut Step<'_>) {
        for record in self.peers.values() {
            step.effects.transmit(&record.peer);
        }
    }

    /// Recomputes the published state and stores it if it has changed.
    fn republish(&mut self, step: &mut Step<'_>) {
        let before = (self.published.status, self.published.settled, self.published.draining);
        self.published.status = self.status();
        self.published.settled = self.settled;
        self.published.draining = self.draining;
        let superseded = std::mem::replace(&mut self.published.superseded, self.superseded);
        let connections = self.publish_connections();
        let after = (self.published.status, self.published.settled, self.published.draining);
        if connections || before != after || superseded != self.superseded {
            step.publish(&self.published);
            if after.0 == Status::Ready {
                step.effects.work();
                step.became_ready = true;
            }
        }
    }

    /// Refreshes the connection lists in `self.published`, without storing it. Returns `true` if they were
    /// stale.
    fn publish_connections(&mut self) -> bool {
        if !std::mem::take(&mut self.connections_stale) {
            return false;
        }
        let now: Vec<Connected> = self
            .peers
            .values()
            .map(|r| Connected { slot: r.slot, peer: r.peer.clone(), suspect: r.suspect })
            .collect();
        let mut slots: Vec<(u32, u32)> = now.iter().zip(0u32..).map(|(c, index)| (c.slot, index)).collect();
        slots.sort_unstable();
        self.published.connected = now.into();
        self.published.slots = slots.into();
        true
    }
}

// Outputs.
impl Coordinator {
    /// Returns the next message for `to` on `lane` and marks it as sent.
    pub(super) fn poll_transmit(&mut self, to: &Peer, lane: Lane, now: Time) -> Option<Outgoing> {
        let message = match lane {
            Lane::Control => self.poll_control(to),
            Lane::Bulk => self.poll_bulk(to, now),
            Lane::Data => None,
        }?;
        Some(Outgoing { lane, message })
    }

    fn poll_control(&mut self, to: &Peer) -> Option<Message> {
        let leaving = self.round.as_ref().filter(|r| r.awaiting.contains(to)).map(|r| r.version);
        let (stable, announced, hash, draining) =
            (self.is_stable(), self.announced, self.hash, self.draining);
        let mutated = self.rules.breaks(Mutation::AnnounceOwed);
        let view = &self.view;
        let record = self.peers.get_mut(&to.node).filter(|record| record.peer == *to)?;
        if let Some(by) = record.superseded_by.take() {
            return Some(Message::Superseded { by });
        }
        if draining && !std::mem::replace(&mut record.draining_sent, true) {
            // This node is not in the peer's view yet, so it may have no part in the round that adds it.
            record.round_after_drain = (record.agreement == Agreement::Unknown).then_some(0);
            return Some(Message::Draining);
        }
        if let Some(round) = record.leaving_ack.take() {
            return Some(Message::LeavingAck { round });
        }
        if let Some(round) = leaving.filter(|round| *round != record.leaving_sent) {
            record.leaving_sent = round;
            return Some(Message::Leaving { round });
        }
        if let Some((round, chunks, complete)) = record.data_ack.take() {
            return Some(Message::DataAck { round, chunks, complete });
        }
        let may_announce = stable && record.member && (mutated || !record.has_transfer());
        if may_announce && record.announced != announced {
            record.announced = announced;
            return Some(Message::Announce { version: announced, hash });
        }
        if record.heartbeat.is_some() && may_announce {
            let digest = record.repeats.encode(&record.heartbeat.take().unwrap_or_default());
            return Some(Message::Heartbeat { version: announced, hash, draining, digest });
        }
        if std::mem::take(&mut record.members_due) {
            return Some(Message::Members { view: view.clone() });
        }
        if let Some(buckets) = record.repair_request.take() {
            return Some(Message::RepairRequest { hash, buckets });
        }
        None
    }

    fn poll_bulk(&mut self, to: &Peer, now: Time) -> Option<Message> {
        let (limit, bytes, hash) = (self.chunk_groups, self.chunk_bytes, self.hash);
        let record = self.record(to)?;
        if let Some(transfer) = &mut record.transfer
            && let Some(chunk) = transfer.next_chunk(limit, bytes, now)
        {
            return Some(Message::Data {
                round: transfer.round,
                kind: transfer.kind.clone(),
                index: chunk.index,
                last: chunk.last.then_some(hash),
                groups: chunk.groups,
            });
        }
        let repair = record.repair.as_mut()?;
        let chunk = repair.next_chunk(limit, bytes, now)?;
        // Repairs are not acknowledged. If one is lost, later heartbeats find the difference again.
        repair.acknowledge(chunk.index.saturating_add(1), now);
        let (round, kind) = (repair.round, repair.kind.clone());
        if chunk.last {
            record.repair = None;
        }
        Some(Message::Data {
            round,
            kind,
            index: chunk.index,
            last: chunk.last.then_some(hash),
            groups: chunk.groups,
        })
    }
}

/// The inputs and outputs of one coordinator step.
pub(super) struct Step<'a> {
    pub(super) now: Time,
    pub(super) versions: &'a Counter,
    pub(super) effects: &'a mut Effects,
    pub(super) cell: &'a crate::sync::Cell<Published>,
    pub(super) follow_up: FollowUp,
    /// Set if the step published a `Ready` state; the node then restarts the sweep.
    pub(super) became_ready: bool,
}

impl Step<'_> {
    fn publish(&mut self, published: &Published) {
        self.cell.store(published.clone());
        self.effects.changed();
    }
}

/// The view hash, weakened if the rules ask for a mutation.
fn hash_of(view: &View, ring: &RingConfig, rules: Rules) -> ViewHash {
    if rules.breaks(Mutation::NamesOnlyHash) {
        let anonymous = view.iter().map(|(p, s)| (Peer::new(p.node.clone(), Incarnation::MIN), s));
        return View::new(anonymous).hash(ring);
    }
    if rules.breaks(Mutation::DrainOutsideHash) {
        return View::new(view.peers().map(|p| (p.clone(), Standing::Active))).hash(ring);
    }
    view.hash(ring)
}
