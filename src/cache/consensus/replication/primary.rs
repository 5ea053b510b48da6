//! The primary's side of `Strong` replication: streams with cumulative acknowledgements, the write pipeline,
//! and changes of the owners.
//!
//! A write is *queued*, then *logged* and sent, and then *committed*, applied and answered, in arrival order.
//!
//! * The commit point is the lowest position logged by any owner or proposed owner. A replica that is still
//!   receiving a snapshot counts as having nothing.
//! * A new primary serves only after the first entry of its own epoch is committed.
//! * Committed entries leave the log, so each entry is sent on every started stream before it is committed.
//! * The primary stops serving before it proposes a hand-over, because the proposal may be decided at any
//!   time afterwards.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::{CopyMessage, StrongContext, StrongReplica};
use crate::cache::error::{Applied, CacheError};
use crate::cache::operation::{Outcome, Reply, WriteCommand};
use crate::cache::replica::{
    CacheEvent, Mutation, OVERHEAD_BYTES, PacedSnapshot, ReplicaEffect, StrongEffect, write_len,
};
use crate::cache::store::Write;
use crate::cache::version::{Epoch, Version};
use crate::transport::Lane;
use crate::types::{Peer, VecMap, VecSet};

/// The limit on logged but uncommitted writes, in bytes. Further writes stay queued.
const WINDOW_BYTES: usize = 1 << 20;
/// The approximate limit on the entries of one `Append`, in bytes.
const MESSAGE_BYTES: usize = 256 << 10;
/// The maximum number of queued writes, and of entries by which a stream may lag before new writes stay
/// queued.
const MAX_QUEUED_WRITES: usize = 4096;
/// The limit on queued plus uncommitted writes, in bytes. At this limit new writes fail with `Busy`.
const MAX_PENDING_BYTES: usize = 16 << 20;

#[derive(Debug)]
struct QueuedWrite {
    ticket: Option<u64>,
    op: WriteCommand,
    deadline: Duration,
    bytes: usize,
}

/// The writes that have been accepted but not yet logged.
#[derive(Debug, Default)]
struct Queue {
    writes: VecDeque<QueuedWrite>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, write: QueuedWrite) {
        self.bytes += write.bytes;
        self.writes.push_back(write);
    }

    fn pop(&mut self) -> Option<QueuedWrite> {
        let write = self.writes.pop_front()?;
        self.bytes -= write.bytes;
        Some(write)
    }

    fn retain(&mut self, mut keep: impl FnMut(&QueuedWrite) -> bool) {
        self.writes.retain(|write| {
            let is_kept = keep(write);
            if !is_kept {
                self.bytes -= write.bytes;
            }
            is_kept
        });
    }
}

/// An operation that is logged but not yet committed.
#[derive(Debug)]
struct UncommittedWrite {
    /// `None` once the caller has gone or has been answered with a timeout.
    ticket: Option<u64>,
    op: WriteCommand,
    deadline: Duration,
    /// The sequence number of its last log entry.
    last: u64,
    /// The number of records that its applied entries have removed.
    removed: u64,
    /// The result, if the plan has determined it.
    outcome: Option<Outcome>,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for `Opened`.
    AwaitingPosition,
    /// Sending a snapshot. `chunk_in_flight` is true while a chunk is unacknowledged.
    SendingSnapshot { chunks: PacedSnapshot, chunk_in_flight: bool },
    /// The follower has a complete replica.
    Whole,
}

/// The primary's state for one follower.
#[derive(Debug)]
pub(super) struct Stream {
    number: u64,
    phase: Phase,
    /// The last sequence number sent.
    sent: u64,
    /// The last sequence number acknowledged.
    logged: u64,
    /// The commit point last sent.
    sent_commit: Option<u64>,
    /// The epoch counter of the config last sent.
    sent_epoch: u64,
}

/// The state of a primary, apart from the data.
#[derive(Debug)]
pub(super) struct PrimaryState {
    /// The sequence number of this primary's first entry.
    first_seq: u64,
    /// True once that entry is committed.
    effective: bool,
    pub(super) streams: VecMap<Peer, Stream>,
    queue: Queue,
    running: VecDeque<UncommittedWrite>,
    /// The nodes proposed as owners since the last config. The group may already have decided them, so
    /// commits and reads must include them.
    proposed_owners: VecSet<Peer>,
    /// True while a hand-over drains the log. Queued writes are not started.
    draining_log: bool,
    /// True once a hand-over has been proposed. The successor may already be the primary.
    hand_over_proposed: bool,
}

impl PrimaryState {
    pub(super) fn is_serving(&self) -> bool {
        self.effective && !self.hand_over_proposed
    }

    pub(super) fn proposed_owners(&self) -> impl Iterator<Item = &Peer> {
        self.proposed_owners.iter()
    }

    /// Returns the last sequence number that `owner` has acknowledged. An incomplete replica counts as empty.
    fn logged_by(&self, owner: &Peer) -> u64 {
        match self.streams.get(owner) {
            Some(Stream { phase: Phase::Whole, logged, .. }) => *logged,
            Some(_) | None => 0,
        }
    }

    fn has_undecided_proposal(&self) -> bool {
        self.hand_over_proposed || !self.proposed_owners.is_empty()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let rises = self.running.iter().zip(self.running.iter().skip(1)).all(|(a, b)| a.last < b.last);
        let known = self
            .streams
            .values()
            .all(|stream| stream.logged <= stream.sent || matches!(stream.phase, Phase::AwaitingPosition));
        let bytes: usize = self.queue.writes.iter().map(|write| write.bytes).sum();
        if bytes != self.queue.bytes {
            return Err("byte count of the write queue does not match its entries".into());
        }
        if rises && known { Ok(()) } else { Err("writes out of order, or unsent entry acknowledged".into()) }
    }

    pub(super) fn next_timeout(&self) -> Option<Duration> {
        let queued = self.queue.writes.iter().filter(|op| op.ticket.is_some()).map(|op| op.deadline);
        let running = self.running.iter().filter(|op| op.ticket.is_some()).map(|op| op.deadline);
        let chunk_slots = self.streams.values().filter_map(|stream| match &stream.phase {
            Phase::SendingSnapshot { chunks, .. } => chunks.poll_timeout(),
            Phase::AwaitingPosition | Phase::Whole => None,
        });
        queued.chain(running).chain(chunk_slots).min()
    }
}

/// Estimates the size of a queued operation, in bytes.
fn op_len(op: &WriteCommand) -> usize {
    OVERHEAD_BYTES * op.added().len().max(1) + op.wire_len()
}

// Starting and ending leadership.
impl StrongReplica {
    /// Becomes primary, and logs the empty entry whose commit also commits all inherited entries.
    pub(super) fn start_leading(&mut self, ctx: StrongContext<'_>) {
        let (Some(config), Some(data)) = (&self.config, &mut self.data) else { return };
        // A former follower that has missed the configs since this node last led still follows the old stream, and
        // would keep its data for good.
        for (to, stream) in self.abandoned_streams.drain(..).filter(|(peer, _)| !config.has(peer)) {
            let message = CopyMessage::Drop { stream };
            self.effects.push_back(StrongEffect::Send { to, lane: Lane::Bulk, message }.into());
        }
        let first_seq = data.end() + 1;
        data.log(Version::new(config.epoch.clone(), first_seq), Arc::new(Write::Nothing));
        self.lead = Some(Box::new(PrimaryState {
            first_seq,
            effective: ctx.base.rules.breaks(Mutation::ServeBeforeAll),
            streams: VecMap::new(),
            queue: Queue::default(),
            running: VecDeque::new(),
            proposed_owners: VecSet::new(),
            draining_log: false,
            hand_over_proposed: false,
        }));
        self.open_streams(ctx);
        self.advance(ctx);
    }

    /// Continues as primary in a new config. Every earlier proposal is now either decided or void.
    pub(super) fn continue_leading(&mut self) {
        if let Some(lead) = &mut self.lead {
            lead.proposed_owners.clear();
            lead.draining_log = false;
            lead.hand_over_proposed = false;
        }
    }

    /// Gives up the primary's role, and fails the writes in progress.
    pub(super) fn stop_leading(&mut self) {
        let Some(lead) = self.lead.take() else { return };
        self.abandoned_streams =
            lead.streams.into_iter().map(|(peer, stream)| (peer, stream.number)).collect();
        let need = self.config.as_ref().map_or(1, |config| config.owners.len());
        for ticket in lead.running.into_iter().filter_map(|op| op.ticket) {
            // The outcome is unknown: the next primary may have logged the write, and would then commit it.
            let result = Err(CacheError::NotEnoughAcks { got: 1, need });
            self.effects.push_back(ReplicaEffect::Written { ticket, result });
        }
        for ticket in lead.queue.writes.into_iter().filter_map(|op| op.ticket) {
            let result = Err(CacheError::NotActive { partition: self.id });
            self.effects.push_back(ReplicaEffect::Written { ticket, result });
        }
    }
}

// Reconfiguration.
impl StrongReplica {
    /// Proposes the next change of the owners, in this order of priority: remove those that have left the
    /// view, add a wanted node that has caught up, hand over to the ring's first owner, remove surplus
    /// owners. Returns true if work remains.
    pub(super) fn reconfigure(&mut self, ctx: StrongContext<'_>) -> bool {
        self.open_streams(ctx);
        self.advance(ctx);
        let me = ctx.base.me;
        let live = &ctx.base.members.live;
        let (Some(config), Some(lead), Some(data)) = (&self.config, &mut self.lead, &self.data) else {
            return false;
        };
        // An incomplete view may lack healthy owners, and its ring is provisional.
        let can_decide = ctx.consensus.can_decide() && ctx.base.members.complete;
        let living: Vec<_> =
            config.owners.iter().filter(|owner| *owner == me || live.contains(*owner)).cloned().collect();
        if living.len() < config.owners.len() {
            if can_decide {
                self.propose_next(me, living, ctx);
            }
            return true;
        }
        if !lead.effective {
            return true;
        }
        let missing: Vec<_> = self.wanted.iter().filter(|peer| !config.has(peer)).cloned().collect();
        if !missing.is_empty() {
            lead.draining_log = false;
            let has_caught_up =
                |stream: &Stream| matches!(stream.phase, Phase::Whole) && stream.logged >= data.applied();
            let ready = missing.into_iter().find(|peer| lead.streams.get(peer).is_some_and(has_caught_up));
            if can_decide
                && !lead.hand_over_proposed
                && let Some(new) = ready
            {
                // From now on, every commit needs this node's acknowledgement.
                lead.proposed_owners.insert(new.clone());
                let mut owners = config.owners.clone();
                owners.push(new);
                self.propose_next(me, owners, ctx);
            }
            return true;
        }
        let first = self.wanted.first().cloned();
        if let Some(successor) = first.filter(|first| first != me && config.has(first)) {
            lead.draining_log = true;
            let idle = data.tail_len() == 0 && lead.running.is_empty();
            if idle && can_decide && (lead.hand_over_proposed || lead.proposed_owners.is_empty()) {
                lead.hand_over_proposed = true;
                let mut owners = vec![successor.clone()];
                owners.extend(config.owners.iter().filter(|owner| **owner != successor).cloned());
                self.propose_next(&successor, owners, ctx);
                self.effects.push_back(ReplicaEffect::Changed);
            }
            return true;
        }
        lead.draining_log = false;
        let extra = self.wanted.contains(me) && config.owners.len() > self.wanted.len();
        if extra && can_decide && !lead.hand_over_proposed {
            let mut owners = vec![me.clone()];
            owners.extend(self.wanted.iter().filter(|peer| *peer != me).cloned());
            self.propose_next(me, owners, ctx);
        }
        // Keep retrying until an outstanding hand-over or addition is decided or superseded.
        extra || self.lead.as_deref().is_some_and(PrimaryState::has_undecided_proposal)
    }

    /// Opens a stream to each connected owner and proposed owner, and to the wanted nodes once this primary's first
    /// entry is committed. Closes all other streams.
    fn open_streams(&mut self, ctx: StrongContext<'_>) {
        let (Some(config), Some(lead)) = (&self.config, &mut self.lead) else { return };
        let up = &ctx.base.members.up;
        let learners = if lead.effective { self.wanted.as_slice() } else { &[] };
        let desired: VecSet<&Peer> = config
            .owners
            .iter()
            .chain(&lead.proposed_owners)
            .chain(learners)
            .filter(|peer| *peer != ctx.base.me)
            .collect();
        let unneeded: Vec<_> = lead.streams.keys().filter(|peer| !desired.contains(peer)).cloned().collect();
        for peer in unneeded {
            let Some(stream) = lead.streams.remove(&peer) else { continue };
            let message = CopyMessage::Drop { stream: stream.number };
            self.effects.push_back(StrongEffect::Send { to: peer, lane: Lane::Bulk, message }.into());
        }
        let missing: Vec<_> = desired
            .into_iter()
            .filter(|peer| up.contains(*peer) && !lead.streams.contains_key(*peer))
            .collect();
        for peer in missing {
            self.last_stream += 1;
            let number = self.last_stream;
            let stream = Stream {
                number,
                phase: Phase::AwaitingPosition,
                sent: 0,
                logged: 0,
                sent_commit: None,
                sent_epoch: config.epoch.counter,
            };
            lead.streams.insert(peer.clone(), stream);
            let message = CopyMessage::Open { stream: number, config: config.clone() };
            self.effects.push_back(StrongEffect::Send { to: peer.clone(), lane: Lane::Bulk, message }.into());
        }
    }
}

// Streams.
impl StrongReplica {
    fn stream(&mut self, peer: &Peer, number: u64) -> Option<&mut Stream> {
        self.lead.as_mut()?.streams.get_mut(peer).filter(|stream| stream.number == number)
    }

    /// Handles a follower's position. Resumes its stream after the last shared write, or else starts a snapshot.
    pub(super) fn handle_opened(
        &mut self,
        from: &Peer,
        number: u64,
        whole: bool,
        applied: Option<&Version>,
        tail: &[(Epoch, u64)],
        ctx: StrongContext<'_>,
    ) {
        let Some(data) = &self.data else { return };
        let common = if whole { data.common_prefix(applied, tail) } else { None };
        let header = data.store.snapshot_header();
        let base = data.applied();
        let Some(stream) =
            self.stream(from, number).filter(|stream| matches!(stream.phase, Phase::AwaitingPosition))
        else {
            return;
        };
        if let Some(common) = common {
            stream.sent = common;
            stream.logged = common;
            stream.phase = Phase::Whole;
        } else {
            stream.phase =
                Phase::SendingSnapshot { chunks: PacedSnapshot::default(), chunk_in_flight: false };
            stream.sent = base;
            stream.logged = base;
            let message = CopyMessage::Snapshot { stream: number, header };
            self.effects.push_back(StrongEffect::Send { to: from.clone(), lane: Lane::Bulk, message }.into());
        }
        self.advance(ctx);
        self.reconcile(ctx);
    }

    /// Handles the acknowledgement of a snapshot chunk. Sends the next one, or counts the follower as complete after
    /// the last.
    pub(super) fn handle_piece_in(&mut self, from: &Peer, number: u64, ctx: StrongContext<'_>) {
        let Some(stream) = self.stream(from, number) else { return };
        let Phase::SendingSnapshot { chunks, chunk_in_flight } = &mut stream.phase else { return };
        if !std::mem::take(chunk_in_flight) {
            return;
        }
        if chunks.is_finished() {
            stream.phase = Phase::Whole;
            self.advance(ctx);
            self.reconcile(ctx);
        } else {
            self.send_pending(ctx);
        }
    }

    /// Handles a follower's acknowledgement of the log up to `end`, which may commit writes.
    pub(super) fn handle_logged(&mut self, from: &Peer, number: u64, end: u64, ctx: StrongContext<'_>) {
        let Some(stream) = self.stream(from, number) else { return };
        if end > stream.sent {
            return;
        }
        stream.logged = stream.logged.max(end);
        // This acknowledgement may complete a hand-over's drain, a takeover, or the filling of a new owner.
        let was_waiting = self.lead.as_ref().is_some_and(|lead| lead.draining_log || !lead.effective);
        self.advance(ctx);
        let is_owner = || self.config.as_ref().is_some_and(|config| config.has(from));
        if was_waiting || (self.wanted.contains(from) && !is_owner()) {
            self.reconcile(ctx);
        }
    }

    /// Starts the queued writes that fit the window, commits the entries that all owners have, and sends.
    fn advance(&mut self, ctx: StrongContext<'_>) {
        loop {
            self.begin_queued(ctx);
            if !self.commit(ctx) {
                break;
            }
        }
        self.send_pending(ctx);
    }

    /// Returns each lagging owner with its number of unacknowledged writes; `None` if this node is not the
    /// primary.
    pub(crate) fn lagging_owners(&self) -> Option<Vec<(Peer, u64)>> {
        let config = self.config.as_ref()?;
        let lead = self.lead.as_ref()?;
        let data = self.data.as_ref()?;
        let mut lagging = Vec::new();
        for owner in &config.owners {
            let unacknowledged = data.end().saturating_sub(lead.logged_by(owner));
            if *owner != config.epoch.primary && unacknowledged > 0 {
                lagging.push((owner.clone(), unacknowledged));
            }
        }
        Some(lagging)
    }

    /// Applies and answers the writes that all owners have logged. Returns true if any entry was committed.
    fn commit(&mut self, ctx: StrongContext<'_>) -> bool {
        // Send first: committed entries leave the log, and a learner could not get them afterwards.
        self.send_pending(ctx);
        let (Some(config), Some(lead), Some(data)) = (&self.config, &mut self.lead, &mut self.data) else {
            return false;
        };
        let others = config.owners.iter().chain(&lead.proposed_owners).filter(|owner| *owner != ctx.base.me);
        let mut commit_point = others.map(|owner| lead.logged_by(owner)).fold(data.end(), u64::min);
        if ctx.base.rules.breaks(Mutation::CommitBeforeAll) {
            commit_point = data.end();
        }
        // Owners may have been removed since a write started. The write is still applied, but the caller must
        // not be told that `min_copies` replicas have it.
        let got = config.owners.len();
        let need = ctx.base.config.min_copies;
        let before = data.applied();
        while data.applied() < commit_point {
            let Some((version, removed)) = data.apply_next(ctx.base.config, ctx.base.now) else { break };
            let Some(running) = lead.running.front_mut().filter(|running| version.seq <= running.last) else {
                continue;
            };
            running.removed += removed;
            if running.last == version.seq {
                let Some(done) = lead.running.pop_front() else { continue };
                let result = if got < need {
                    Err(CacheError::NotEnoughAcks { got, need })
                } else {
                    let outcome = done.outcome.unwrap_or_else(|| done.op.outcome(done.removed));
                    Ok(Reply { outcome, version: Some(version) })
                };
                if let Some(ticket) = done.ticket {
                    self.effects.push_back(ReplicaEffect::Written { ticket, result });
                }
            }
        }
        if !lead.effective && data.applied() >= lead.first_seq {
            lead.effective = true;
            let partition = self.id;
            let epoch = config.epoch.clone();
            self.effects.push_back(ReplicaEffect::Event(CacheEvent::Primary { partition, epoch }));
            self.effects.push_back(ReplicaEffect::Changed);
            // Streams to learners can be opened now.
            self.reconcile_at = Some(ctx.base.now);
        }
        data.applied() > before
    }

    /// Sends each follower its next snapshot chunk or the config, the entries it has not been sent, and the
    /// commit point.
    pub(super) fn send_pending(&mut self, ctx: StrongContext<'_>) {
        let (Some(config), Some(lead), Some(data)) = (&self.config, &mut self.lead, &self.data) else {
            return;
        };
        let end = data.end();
        let commit = data.applied();
        for (peer, stream) in &mut lead.streams {
            let mut send = |message| {
                self.effects
                    .push_back(StrongEffect::Send { to: peer.clone(), lane: Lane::Bulk, message }.into())
            };
            match &mut stream.phase {
                Phase::AwaitingPosition => continue,
                Phase::Whole => {
                    let is_new = stream.sent_epoch != config.epoch.counter;
                    stream.sent_epoch = config.epoch.counter;
                    if is_new && !ctx.base.rules.breaks(Mutation::ConfigNotStreamed) {
                        send(CopyMessage::Open { stream: stream.number, config: config.clone() });
                    }
                }
                Phase::SendingSnapshot { chunks, chunk_in_flight } => {
                    if !*chunk_in_flight && let Some(entries) = chunks.next_chunk(&data.store, ctx.base) {
                        *chunk_in_flight = true;
                        send(CopyMessage::Piece {
                            stream: stream.number,
                            entries,
                            last: chunks.is_finished(),
                        });
                    }
                }
            }
            debug_assert!(stream.sent >= commit, "a committed entry was not sent");
            while (commit..end).contains(&stream.sent) || stream.sent_commit != Some(commit) {
                let after = stream.sent;
                let mut entries = Vec::new();
                let mut bytes = 0;
                for pending in data.after(after) {
                    bytes += pending.bytes;
                    if bytes > MESSAGE_BYTES && !entries.is_empty() {
                        break;
                    }
                    entries.push((pending.version.clone(), (*pending.write).clone()));
                }
                stream.sent += entries.len() as u64;
                stream.sent_commit = Some(commit);
                send(CopyMessage::Append { stream: stream.number, after, entries, commit });
            }
        }
    }
}

// Writes.
impl StrongReplica {
    /// Queues a write. The result follows as [`ReplicaEffect::Written`].
    ///
    /// # Errors
    /// In each case the write has not been applied:
    /// * [`CacheError::NotActive`] if this node is not serving.
    /// * [`CacheError::NoQuorum`] if there are fewer owners than `min_copies`.
    /// * [`CacheError::TooLarge`] if the write does not fit into the partition with the committed data.
    /// * [`CacheError::Busy`] if the queue is full, or a put might not fit together with the pending writes.
    ///   It is not known yet which records those will replace.
    pub(crate) fn write(
        &mut self,
        ticket: u64,
        op: impl Into<WriteCommand>,
        deadline: Duration,
        ctx: StrongContext<'_>,
    ) -> Result<(), CacheError> {
        let partition = self.id;
        let op = op.into();
        let (Some(config), Some(lead), Some(data)) = (&self.config, &mut self.lead, &mut self.data) else {
            return Err(CacheError::NotActive { partition });
        };
        if !lead.is_serving() {
            return Err(CacheError::NotActive { partition });
        }
        let got = config.owners.len();
        let need = ctx.base.config.min_copies;
        if got < need {
            return Err(CacheError::NoQuorum { got, need });
        }
        let pending_bytes = data.tail_bytes() + lead.queue.bytes;
        let bytes = op_len(&op);
        let max = ctx.base.config.max_partition_bytes;
        data.make_room(op.max_growth() + pending_bytes as u64, ctx.base.config);
        op.check_capacity(&data.store, ctx.base.config)?;
        if let records @ [_, ..] = op.added() {
            let given = data.store.bytes_after_put(records, max);
            if pending_bytes > 0 && given.saturating_add(pending_bytes as u64) > max {
                return Err(CacheError::Busy);
            }
        }
        if lead.queue.writes.len() >= MAX_QUEUED_WRITES || pending_bytes >= MAX_PENDING_BYTES {
            return Err(CacheError::Busy);
        }
        lead.queue.push(QueuedWrite { ticket: Some(ticket), op, deadline, bytes });
        self.advance(ctx);
        Ok(())
    }

    /// Moves queued writes into the log, in order, until the window is full or the next one must wait.
    fn begin_queued(&mut self, ctx: StrongContext<'_>) {
        loop {
            let (Some(config), Some(lead), Some(data)) = (&self.config, &mut self.lead, &mut self.data)
            else {
                return;
            };
            let started =
                lead.streams.values().filter(|stream| !matches!(stream.phase, Phase::AwaitingPosition));
            let max_lag = started.map(|stream| data.end().saturating_sub(stream.logged)).max().unwrap_or(0);
            let has_capacity = data.tail_bytes() < WINDOW_BYTES && max_lag < MAX_QUEUED_WRITES as u64;
            // A pattern or a condition is evaluated on the applied data, so all earlier writes must commit first.
            let reads_store = lead.queue.writes.front().is_some_and(|next| next.op.reads_store());
            let awaits_commit = reads_store && data.tail_len() > 0;
            if lead.draining_log || lead.hand_over_proposed || !has_capacity || awaits_commit {
                return;
            }
            let Some(QueuedWrite { ticket, op, deadline, .. }) = lead.queue.pop() else { return };
            // Owners may have been removed while the write was queued.
            let got = config.owners.len();
            let need = ctx.base.config.min_copies;
            let plan = if got < need {
                Err(CacheError::NoQuorum { got, need })
            } else {
                op.plan(&data.store, ctx.base.config, ctx.base.now)
            };
            let (writes, outcome) = match plan {
                Ok(plan) => (plan.writes, plan.outcome),
                Err(error) => {
                    if let Some(ticket) = ticket {
                        self.effects.push_back(ReplicaEffect::Written { ticket, result: Err(error) });
                    }
                    continue;
                }
            };
            for write in writes {
                debug_assert!(write_len(&write) > 0);
                let version = Version::new(config.epoch.clone(), data.end() + 1);
                data.log(version, Arc::new(write));
            }
            lead.running.push_back(UncommittedWrite {
                ticket,
                op,
                deadline,
                last: data.end(),
                removed: 0,
                outcome,
            });
            // A sole owner needs no acknowledgement.
            if config.owners.len() == 1 && lead.proposed_owners.is_empty() {
                self.commit(ctx);
            }
        }
    }

    /// Cancels the reply for `ticket`. A queued write is dropped; a logged one continues.
    pub(crate) fn forget(&mut self, ticket: u64) {
        let Some(lead) = &mut self.lead else { return };
        lead.queue.retain(|op| op.ticket != Some(ticket));
        for op in &mut lead.running {
            if op.ticket == Some(ticket) {
                op.ticket = None;
            }
        }
    }

    /// Fails the writes whose deadline has passed.
    pub(super) fn expire(&mut self, now: Duration) {
        let (Some(config), Some(lead)) = (&self.config, &mut self.lead) else { return };
        lead.queue.retain(|op| {
            let has_expired = op.deadline <= now;
            if has_expired && let Some(ticket) = op.ticket {
                let result = Err(CacheError::Timeout { applied: Applied::No });
                self.effects.push_back(ReplicaEffect::Written { ticket, result });
            }
            !has_expired
        });
        let need = config.owners.len();
        for op in lead.running.iter_mut().filter(|op| op.deadline <= now) {
            // Only the caller is answered. The write stays in the log and may still be committed.
            let Some(ticket) = op.ticket.take() else { continue };
            let has_logged =
                |owner: &&Peer| lead.streams.get(*owner).is_some_and(|stream| stream.logged >= op.last);
            let got = 1 + config.owners.iter().filter(has_logged).count();
            let result = Err(CacheError::NotEnoughAcks { got, need });
            self.effects.push_back(ReplicaEffect::Written { ticket, result });
        }
    }
}
