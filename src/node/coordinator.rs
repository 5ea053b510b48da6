//! The readiness barrier: the committed view, the two-phase view change and the node's status.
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

use std::sync::Arc;

use crate::ring::{Ring, RingConfig};
use crate::runtime::sync::{Cell, Counter};
use crate::types::{Incarnation, Lane, NodeId, Peer, VecMap, VecSet};
use crate::view::{Standing, View, ViewHash};

use super::agreement::{Agreement, PeerRecord};
use super::claims::{GatherPlan, Gathered};
use super::digest::Digest;
use super::effect::{Effects, NodeEvent};
use super::heartbeats::HeartbeatRotation;
use super::message::{Bucket, DataKind, Message};
use super::peers::ConnectedPeers;
use super::published::{Published, Status};
use super::rules::{Mutation, Rules};
use super::transfer::{AckOutcome, ChunkLimits};
use super::{Settings, Time};

/// The prepare phase of a view change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    /// Connected members of the old view that have not acknowledged yet.
    awaiting: VecSet<Peer>,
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

/// Work that the node must perform after a coordinator step.
#[derive(Default)]
pub(super) struct FollowUp {
    /// Set by a commit: the gather to start in every claim shard, before the coordinator lock is released.
    pub(super) gather: Option<Arc<GatherPlan>>,
    /// Set if the step published a `Ready` state; the node then restarts the sweep that removes stale rows from its
    /// routing table.
    pub(super) became_ready: bool,
}

/// The part of the node's [`Settings`] that the coordinator reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Parameters {
    ring: RingConfig,
    rules: Rules,
    rpc_timeout: Time,
    chunk_limits: ChunkLimits,
}

/// The state machine of the view protocol. See the [module documentation](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Coordinator {
    me: Peer,
    parameters: Parameters,
    rotation: HeartbeatRotation,
    /// True once initial discovery has finished, or the node has stopped waiting for it after `singleton_timeout`.
    settled: bool,
    draining: bool,
    superseded: bool,
    peers: ConnectedPeers,
    view: View,
    hash: ViewHash,
    /// View members whose link broke since the last commit. They have lost our rows and any messages in
    /// flight, and need a snapshot.
    lost: VecSet<Peer>,
    round: Option<Round>,
    gather: Option<Gather>,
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
        let chunk_limits = ChunkLimits { groups: settings.chunk_groups, bytes: settings.chunk_bytes };
        Self {
            me,
            parameters: Parameters {
                ring,
                rules: settings.rules,
                rpc_timeout: settings.rpc_timeout,
                chunk_limits,
            },
            rotation: HeartbeatRotation::new(settings.beat_peers),
            settled: false,
            draining: false,
            superseded: false,
            peers: ConnectedPeers::default(),
            view,
            hash,
            lost: VecSet::new(),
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
        self.peers.record(peer)
    }

    pub(super) fn peers(&self) -> &ConnectedPeers {
        &self.peers
    }

    /// Returns the gather in progress.
    pub(super) fn gather(&self) -> Option<&Gather> {
        self.gather.as_ref()
    }

    /// True if no view change is in progress and the committed view has this hash.
    pub(super) fn is_stable_in(&self, hash: ViewHash) -> bool {
        self.is_stable() && self.hash == hash
    }

    /// True if neither a round nor a gather is in progress.
    fn is_stable(&self) -> bool {
        self.round.is_none() && self.gather.is_none()
    }

    #[cfg(feature = "testing")]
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
            && self.peers.agreeing() + 1 == self.view.len()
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
    /// A silent peer stalls the view change on every node. The nodes that only wait for the silent peer are not listed.
    pub(super) fn drain_waiting_for(&self) -> Vec<NodeId> {
        if self.draining
            && let Some(round) = &self.round
        {
            return round.awaiting.iter().map(|peer| peer.node.clone()).collect();
        }
        let committed = self.is_stable() && self.view.standing(&self.me) == Some(Standing::Draining);
        let lacks_rows = |record: &PeerRecord| !committed || record.has_transfer();
        let knows_of_drain =
            |record: &PeerRecord| record.agreement.is_with(self.hash) || record.has_announced_drain();
        let is_unfinished = |record: &PeerRecord| lacks_rows(record) || !knows_of_drain(record);
        let is_stalled =
            self.peers.iter().any(is_unfinished) && self.peers.iter().any(|record| record.suspect);
        let mut waiting_for = Vec::new();
        for record in self.peers.iter() {
            let holds_up =
                if is_stalled { record.suspect || lacks_rows(record) } else { is_unfinished(record) };
            if holds_up {
                waiting_for.push(record.peer.node.clone());
            }
        }
        waiting_for
    }

    /// Checks the coordinator's invariants.
    pub(super) fn check(&self) -> Result<(), String> {
        let connected: VecSet<&Peer> = self.peers.iter().map(|r| &r.peer).chain([&self.me]).collect();
        if self.round.is_none() && !self.superseded {
            let view: VecSet<&Peer> = self.view.peers().collect();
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
        self.peers.check(self.hash)?;
        if let Some(record) = self.peers.iter().find(|r| r.member != self.view.contains(&r.peer)) {
            return Err(format!("member flag of {} contradicts the view", record.peer));
        }
        if self.published.status != self.status() || self.published.hash != self.hash {
            return Err(format!(
                "published state is stale: {}, actual {}",
                self.published.status,
                self.status()
            ));
        }
        // A lost member has no transfer until the next commit creates its snapshot.
        let lacks_transfer = |r: &PeerRecord| r.member && !self.lost.contains(&r.peer) && !r.has_transfer();
        if self.gather.is_some() && self.peers.iter().any(lacks_transfer) {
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
        self.peers.insert(record, self.hash);
        step.effects.event(NodeEvent::PeerUp(peer.clone()));
        self.retarget(step);
    }

    pub(super) fn handle_peer_down(&mut self, peer: &Peer, step: &mut Step<'_>) {
        if !self.peers.contains(peer) {
            return;
        }
        self.peers.remove(&peer.node, self.hash);
        if self.view.contains(peer) && !self.parameters.rules.breaks(Mutation::ForgetLost) {
            self.lost.insert(peer.clone());
        }
        step.effects.event(NodeEvent::PeerDown(peer.clone()));
        step.effects.forget(peer);
        self.retarget(step);
    }

    pub(super) fn handle_suspect(&mut self, peer: &Peer, suspect: bool, step: &mut Step<'_>) {
        if !self.peers.set_suspect(peer, suspect) {
            return;
        }
        step.effects.event(match suspect {
            true => NodeEvent::PeerSuspect(peer.clone()),
            false => NodeEvent::PeerResumed(peer.clone()),
        });
        self.republish(step);
    }

    /// Records that initial discovery has finished or timed out, so that the node accepts joins.
    pub(super) fn settle(&mut self, step: &mut Step<'_>) {
        if !std::mem::replace(&mut self.settled, true) {
            self.republish(step);
        }
    }

    /// Starts this node's drain: tells all peers, and begins a view change.
    pub(super) fn drain(&mut self, step: &mut Step<'_>) {
        if !std::mem::replace(&mut self.draining, true) {
            self.transmit_to_all(step);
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
        if !self.parameters.rules.breaks(Mutation::AckWithoutMark) {
            self.peers.update_agreement(from, Agreement::InTransition { since: round }, self.hash);
        }
        let Some(record) = self.record(from) else { return };
        record.leaving.handle_leaving(round);
        record.drain_notice.handle_leaving(round);
        // Publish before the acknowledgement can be polled. The peer may commit as soon as it receives it,
        // and by then no thread here may still see `Ready`.
        self.republish(step);
        step.transmit(from);
    }

    pub(super) fn handle_leaving_ack(&mut self, from: &Peer, version: u64, step: &mut Step<'_>) {
        let rules = self.parameters.rules;
        let Some(round) = &mut self.round else { return };
        if round.version != version && !rules.breaks(Mutation::StaleLeavingAck) {
            return;
        }
        let was_awaited = round.awaiting.remove(from);
        if was_awaited && (round.awaiting.is_empty() || rules.breaks(Mutation::CommitOnFirstAck)) {
            self.commit(step);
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
        self.peers.update_agreement(from, Agreement::With { hash, version }, self.hash);
        self.republish(step);
    }

    /// Treats a heartbeat as an announcement. Sends the peer this node's view if the two views keep differing. Asks the
    /// peer to resend its claims (a *repair*) if its digest of them keeps differing from this node's rows.
    pub(super) fn handle_heartbeat(
        &mut self,
        from: &Peer,
        version: u64,
        hash: ViewHash,
        buckets: &[Bucket],
        step: &mut Step<'_>,
    ) {
        let is_stable = self.is_stable();
        self.peers.update_agreement(from, Agreement::With { hash, version }, self.hash);
        let Some(record) = self.peers.record(from) else { return };
        if is_stable && hash != self.hash {
            let is_report_due = record.mismatch.count();
            if is_report_due {
                step.transmit(from);
            }
        } else {
            record.mismatch.reset();
        }
        let in_same_view = is_stable && record.agreement.is_with(self.hash);
        let needs_repair = record.digests.handle_heartbeat(buckets, in_same_view);
        if needs_repair {
            step.transmit(from);
        }
        self.republish(step);
    }

    /// Records the result of a digest scan and schedules heartbeats. `claim_digests` summarises our claims by router;
    /// `table_digests` summarises our table by the source's connection number (`slot`).
    pub(super) fn schedule_heartbeats(
        &mut self,
        claim_digests: &VecMap<NodeId, Digest>,
        table_digests: &VecMap<u32, Digest>,
        step: &mut Step<'_>,
    ) {
        // A node that is not `Ready` sends to all peers, because any of them may have missed its announcement.
        let recipients = if self.is_ready() { self.rotation.next_recipients(&self.peers) } else { None };
        for record in self.peers.iter_mut() {
            let table_digest = table_digests.get(&record.slot).cloned().unwrap_or_default();
            record.digests.record_table_digest(table_digest);
            if recipients.as_ref().is_none_or(|recipients| recipients.contains(&record.peer.node)) {
                let claim_digest = claim_digests.get(&record.peer.node).cloned().unwrap_or_default();
                record.digests.schedule_heartbeat(claim_digest);
                step.transmit(&record.peer);
            }
        }
    }

    /// Handles a router's acknowledgement of transfer chunks, and asks the driver to send the next chunks or messages.
    pub(super) fn handle_data_ack(
        &mut self,
        from: &Peer,
        round: u64,
        chunks: u32,
        complete: bool,
        step: &mut Step<'_>,
    ) {
        let Some(record) = self.record(from) else { return };
        match record.outgoing.handle_ack(round, chunks, complete, step.now) {
            AckOutcome::Ignored => return,
            AckOutcome::Partial => {}
            // The last chunk served as the announcement of version `round`. If a later announcement was
            // withheld, it is sent now.
            AckOutcome::Finished => record.announced = round,
        }
        step.transmit(from);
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
                    .event(NodeEvent::Partitioned { peer: from.node.clone(), missing: peer.clone() }),
                Some(record) if record.peer.incarnation < peer.incarnation => {
                    record.superseded_by = Some(peer.clone());
                    step.transmit(&record.peer);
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
        let timeout = self.parameters.rpc_timeout;
        let mut retransmit: Vec<Peer> = Vec::new();
        if let Some(round) = self.round.as_mut().filter(|r| r.retry_at <= step.now) {
            round.retry_at = step.now.saturating_add(timeout);
            retransmit.extend(round.awaiting.iter().cloned());
        }
        for peer in &retransmit {
            if let Some(record) = self.record(peer) {
                record.leaving.retransmit();
            }
        }
        for record in self.peers.iter_mut() {
            if record.outgoing.handle_timeout(step.now, timeout) {
                retransmit.push(record.peer.clone());
            }
        }
        for peer in &retransmit {
            step.transmit(peer);
        }
    }
}

// View changes.
impl Coordinator {
    /// The target view: this node and all connected peers, sorted by node.
    fn target(&self) -> impl Iterator<Item = (&Peer, Standing)> {
        let standing = |draining| if draining { Standing::Draining } else { Standing::Active };
        let before =
            self.peers.before(&self.me.node).map(move |record| (&record.peer, standing(record.draining)));
        let after = self
            .peers
            .after(Some(&self.me.node))
            .map(move |record| (&record.peer, standing(record.draining)));
        before.chain([(&self.me, standing(self.draining))]).chain(after)
    }

    fn target_has_new_member(&self) -> bool {
        self.target().any(|(peer, _)| !self.view.contains(peer))
    }

    /// Reacts to a change of the target view. Starts a new round, replacing any current one, or cancels the
    /// round if the committed view is valid again.
    fn retarget(&mut self, step: &mut Step<'_>) {
        let unchanged = self.view.len() == self.peers.len() + 1 && self.target().eq(self.view.iter());
        if unchanged && self.lost.is_empty() {
            let cancelled = self.round.take();
            if cancelled.is_some() && !self.parameters.rules.breaks(Mutation::QuietCancel) {
                // Peers that acknowledged the round ignore announcements with a version below the round's.
                self.announced = step.versions.next();
                self.transmit_to_all(step);
            }
            return self.republish(step);
        }
        let mut awaiting: VecSet<Peer> =
            self.view.peers().filter(|peer| self.peers.contains(peer)).cloned().collect();
        if self.parameters.rules.breaks(Mutation::NoPrepareGrow) && self.target_has_new_member() {
            awaiting.clear();
        }
        if self.parameters.rules.breaks(Mutation::NoPrepareShrink) && !self.target_has_new_member() {
            awaiting.clear();
        }
        for peer in &awaiting {
            step.transmit(peer);
        }
        let retry_at = step.now.saturating_add(self.parameters.rpc_timeout);
        let can_commit = awaiting.is_empty();
        self.round = Some(Round { awaiting, version: step.versions.next(), retry_at });
        self.republish(step);
        if can_commit {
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
        self.hash = hash_of(&self.view, &self.parameters.ring, self.parameters.rules);
        // Drawn before any shard starts the gather. Claims and retractions issued from then on have higher
        // versions, so they win over the transfer in any arrival order.
        let version = step.versions.next();
        self.announced = version;
        let lost = std::mem::take(&mut self.lost);
        self.published.view = self.view.clone();
        self.published.hash = self.hash;
        self.published.ring = Ring::of(self.view.ring_nodes(), self.parameters.ring);
        self.published.routers = self
            .published
            .ring
            .nodes()
            .iter()
            .map(|node| self.view.peer_of(node).unwrap_or(&self.me).clone())
            .collect();

        let interrupts_gather = self.gather.is_some();
        for record in self.peers.iter_mut() {
            // A delta is valid only if the peer is known to have all our rows of the old view. A new member,
            // a lost one, or one with an unfinished transfer gets a snapshot.
            let mut replaces_unfinished = record.has_transfer();
            if interrupts_gather && self.parameters.rules.breaks(Mutation::GatherCut) {
                replaces_unfinished = false;
            }
            let mut needs_snapshot = !record.member || lost.contains(&record.peer) || replaces_unfinished;
            if self.parameters.rules.breaks(Mutation::DeltaAlways) {
                needs_snapshot = false;
            }
            let kind = if needs_snapshot { DataKind::Snapshot } else { DataKind::Delta };
            record.member = true;
            record.outgoing.begin(version, kind, replaces_unfinished, step.now);
        }
        self.peers.recount_agreeing(self.hash);
        self.published.status = Status::Rebalancing;
        self.peers.publish_into(&mut self.published);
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
        self.peers.get(node).is_some_and(|record| record.outgoing.is_snapshot())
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
        if done {
            gather.shard += 1;
        }
        let nodes = plan.new.ring.nodes();
        for (index, group) in groups {
            let Some(record) = nodes.get(index).and_then(|node| self.peers.get_mut(node)) else { continue };
            let can_send = record.outgoing.push(group, self.parameters.chunk_limits);
            if can_send {
                step.transmit(&record.peer);
            }
        }
    }

    /// Finishes the gather, so that the last chunks and the announcements can be sent.
    fn end_gather(&mut self, step: &mut Step<'_>) {
        self.gather = None;
        for record in self.peers.iter_mut() {
            record.outgoing.end_gather();
        }
        self.transmit_to_all(step);
        self.republish(step);
    }

    fn transmit_to_all(&self, step: &mut Step<'_>) {
        for record in self.peers.iter() {
            step.transmit(&record.peer);
        }
    }

    /// Recomputes the published state and stores it if it has changed.
    fn republish(&mut self, step: &mut Step<'_>) {
        let status = self.status();
        let flags_changed = self.published.status != status
            || self.published.settled != self.settled
            || self.published.draining != self.draining
            || self.published.superseded != self.superseded;
        self.published.status = status;
        self.published.settled = self.settled;
        self.published.draining = self.draining;
        self.published.superseded = self.superseded;
        let connections_changed = self.peers.publish_into(&mut self.published);
        if flags_changed || connections_changed {
            step.publish(&self.published);
            if status == Status::Ready {
                step.effects.work();
                step.follow_up.became_ready = true;
            }
        }
    }
}

// Outputs.
impl Coordinator {
    /// Returns the next message for `to` on `lane` and marks it as sent.
    pub(super) fn poll_transmit(&mut self, to: &Peer, lane: Lane, now: Time) -> Option<Message> {
        match lane {
            Lane::Control => self.poll_control(to),
            Lane::Bulk => self.poll_bulk(to, now),
            Lane::Data => None,
        }
    }

    /// Returns the most urgent control message that `to` is owed.
    fn poll_control(&mut self, to: &Peer) -> Option<Message> {
        let is_stable = self.is_stable();
        let record = self.peers.record(to)?;
        if let Some(by) = record.superseded_by.take() {
            return Some(Message::Superseded { by });
        }
        if self.draining && record.drain_notice.poll_send(record.agreement) {
            return Some(Message::Draining);
        }
        if let Some(round) = record.leaving.poll_ack() {
            return Some(Message::LeavingAck { round });
        }
        if let Some(round) = &self.round
            && round.awaiting.contains(to)
            && record.leaving.poll_leaving(round.version)
        {
            return Some(Message::Leaving { round: round.version });
        }
        if let Some(ack) = record.incoming.poll_ack() {
            return Some(ack);
        }
        // An announcement certifies that the peer has all our rows, and a heartbeat repeats it.
        let has_our_rows = !record.has_transfer() || self.parameters.rules.breaks(Mutation::AnnounceOwed);
        if is_stable && record.member && has_our_rows {
            let version = self.announced;
            if record.announced != version {
                record.announced = version;
                return Some(Message::Announce { version, hash: self.hash });
            }
            if let Some(digest) = record.digests.poll_heartbeat() {
                return Some(Message::Heartbeat {
                    version,
                    hash: self.hash,
                    draining: self.draining,
                    digest,
                });
            }
        }
        if record.mismatch.poll_report() {
            return Some(Message::Members { view: self.view.clone() });
        }
        let buckets = record.digests.poll_repair_request()?;
        Some(Message::RepairRequest { hash: self.hash, buckets })
    }

    fn poll_bulk(&mut self, to: &Peer, now: Time) -> Option<Message> {
        let record = self.peers.record(to)?;
        record.outgoing.poll(self.parameters.chunk_limits, self.hash, now)
    }
}

/// The inputs and outputs of one coordinator step.
pub(super) struct Step<'a> {
    now: Time,
    versions: &'a Counter,
    effects: &'a mut Effects,
    cell: &'a Cell<Published>,
    follow_up: FollowUp,
}

impl<'a> Step<'a> {
    pub(super) fn new(
        now: Time,
        versions: &'a Counter,
        effects: &'a mut Effects,
        cell: &'a Cell<Published>,
    ) -> Self {
        Self { now, versions, effects, cell, follow_up: FollowUp::default() }
    }

    /// Asks the driver to poll the messages for `peer`.
    pub(super) fn transmit(&mut self, peer: &Peer) {
        self.effects.transmit(peer);
    }

    /// Ends the step, and returns the work that remains for the node.
    pub(super) fn finish(self) -> FollowUp {
        self.follow_up
    }

    /// Makes `published` visible to all threads.
    fn publish(&mut self, published: &Published) {
        self.cell.store(published.clone());
        self.effects.changed();
    }
}

/// Returns the view hash. It omits a part of the view only if `rules` enable a deliberate bug for the checkers.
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
