//! The ordered replication stream from the primary to one follower: a sliding window with cumulative
//! acknowledgements.
//!
//! ```text
//!  NewConfig ─▶ Position ─▶ the log has the missing writes:  Append, Append, ..       ◀─ Ack, Ack
//!                           the log does not:                SnapshotBegin, chunks, interleaved with Append
//!                           the replica has diverged:        Want, Offer .., OfferAck, then Position again
//! ```
//!
//! A broken link loses everything in flight, so every stream starts by asking for the follower's position,
//! whatever was sent before. There is no retransmission timer: writes are resent only from a reported
//! position. Unacknowledged writes are bounded by the window plus one write, and one snapshot chunk is in
//! flight at a time.
//!
//! A follower counts towards a majority if it follows the current epoch with a complete replica.

use std::collections::VecDeque;

use smallvec::SmallVec;

use super::call_results::AppendedCalls;
use super::log::Log;
use super::merge::IncomingMerge;
use super::message::{Config, ReplicaMessage, Writes};
use super::primary::check_expected_nodes;
use super::quorum::is_prefix;
use super::snapshot::OutgoingSnapshot;
use super::{Context, Mutation, Replica, Role};
use crate::cache::store::SnapshotHeader;
use crate::cache::version::{Epoch, Lineage, Version};
use crate::transport::Lane;
use crate::types::Peer;
use crate::types::sort::sort;

/// The send window, in bytes of unacknowledged writes. A smaller `max_log_bytes` lowers it.
const WINDOW_BYTES: usize = 1 << 20;
/// The largest partition, in bytes, that an empty follower receives from the log. A larger one is sent as a
/// rate-limited snapshot, even if the log has all its writes.
pub(super) const SMALL_PARTITION_BYTES: u64 = 64 << 10;

fn window(ctx: Context<'_>) -> usize {
    WINDOW_BYTES.min(ctx.config.max_log_bytes)
}

/// The state of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the follower's `Position`.
    AwaitingPosition,
    /// Sending writes, and possibly a snapshot.
    Open,
    /// The follower has writes outside the primary's history, which must be merged first.
    Diverged,
    /// The peer has only adopted the config as a witness, and gets no writes.
    Witness,
}

/// A write that occupies the send window until it is acknowledged.
#[derive(Clone, Copy, Debug)]
struct SentWrite {
    seq: u64,
    bytes: usize,
}

/// The primary's state for one follower.
#[derive(Debug)]
pub(super) struct Stream {
    number: u64,
    /// True once the follower has confirmed that it follows the current epoch.
    pub(super) adopted: bool,
    /// True once `NewConfig` has been sent for the current epoch.
    config_sent: bool,
    pub(super) phase: Phase,
    /// Send an `Append` even without writes, and request an immediate acknowledgement. Such a probe completes
    /// an empty replica, carries the low watermark, or reveals a gap.
    pub(super) probe: bool,
    /// The low watermark (`all_have`) that was last sent.
    sent_watermark: Option<Version>,
    /// The last write sent.
    pub(super) last_sent: Option<Version>,
    /// The last write acknowledged.
    acked: Option<Version>,
    /// True if the follower's replica is complete and has not diverged.
    pub(super) whole: bool,
    /// The unacknowledged writes, in order.
    in_flight: VecDeque<SentWrite>,
    /// The sum of the sizes in `in_flight`.
    bytes: usize,
    pub(super) snapshot: Option<OutgoingSnapshot>,
    /// The number of the next snapshot chunk. It is not reset between snapshots.
    pub(super) next_chunk: u64,
}

impl Stream {
    fn new(number: u64) -> Self {
        Self {
            number,
            adopted: false,
            config_sent: false,
            phase: Phase::AwaitingPosition,
            probe: false,
            sent_watermark: None,
            last_sent: None,
            acked: None,
            whole: false,
            in_flight: VecDeque::new(),
            bytes: 0,
            snapshot: None,
            next_chunk: 0,
        }
    }

    /// Returns true if the follower's acknowledgements count towards a majority.
    pub(super) fn counts(&self) -> bool {
        self.adopted && self.whole
    }

    pub(super) fn acked_seq(&self) -> u64 {
        self.acked.as_ref().map_or(0, |acked| acked.seq)
    }

    /// Returns true if the follower counts and has acknowledged every write up to `end`.
    pub(super) fn has_all(&self, end: Option<&Version>) -> bool {
        self.counts() && self.phase == Phase::Open && self.acked.as_ref() == end
    }

    /// Returns true if the follower counts and lacks only writes that are already in flight.
    pub(super) fn is_caught_up(&self, end: Option<&Version>) -> bool {
        self.counts()
            && self.phase == Phase::Open
            && self.snapshot.is_none()
            && self.last_sent.as_ref() == end
    }

    /// Prepares the stream for the primary's next epoch: the follower must be sent the new config and confirm it. Only
    /// an open stream continues without a new position.
    pub(super) fn next_epoch(&mut self) {
        self.adopted = false;
        self.config_sent = false;
        if self.phase != Phase::Open {
            self.phase = Phase::AwaitingPosition;
        }
    }

    pub(super) fn forget_in_flight(&mut self) {
        self.in_flight.clear();
        self.bytes = 0;
    }

    /// Returns true if there may be something to send.
    fn has_unsent(&self, end: Option<&Version>) -> bool {
        self.phase == Phase::Open && (self.last_sent.as_ref() != end || self.probe || self.snapshot.is_some())
    }

    /// Forgets the writes in flight, the snapshot, the probe and the watermark sent, before the stream resumes from
    /// another position.
    fn restart(&mut self) {
        self.forget_in_flight();
        self.snapshot = None;
        self.probe = false;
        self.sent_watermark = None;
    }

    /// Stops sending, and has `NewConfig` sent again, which the follower answers with its position. Does nothing if
    /// the stream waits for a position already.
    fn request_position(&mut self) {
        if self.phase == Phase::AwaitingPosition {
            return;
        }
        self.restart();
        self.whole = false;
        self.phase = Phase::AwaitingPosition;
        self.config_sent = false;
    }

    /// Returns true if the follower counts and has not been sent this low watermark.
    pub(super) fn lacks_watermark(&self, all_have: &Option<Version>) -> bool {
        self.counts() && self.phase == Phase::Open && self.sent_watermark != *all_have
    }

    /// Checks that the bytes in flight are counted correctly and fit the window, and that nothing beyond `end`, the
    /// primary's last write, was sent.
    pub(super) fn check(&self, end: Option<&Version>) -> Result<(), String> {
        let bytes: usize = self.in_flight.iter().map(|sent| sent.bytes).sum();
        if bytes != self.bytes {
            return Err(format!("counted {} bytes in flight, but the entries sum to {bytes}", self.bytes));
        }
        let largest = self.in_flight.iter().map(|sent| sent.bytes).max().unwrap_or(0);
        if bytes > WINDOW_BYTES + largest {
            return Err(format!("{bytes} bytes in flight exceed the window"));
        }
        if self.phase == Phase::Open && self.last_sent.as_ref() > end {
            return Err(format!("sent {:?}, but the store ends at {end:?}", self.last_sent));
        }
        Ok(())
    }
}

impl Config {
    /// Returns the nodes to which the primary sends its writes.
    fn followers<'a>(&'a self, effective: bool, wanted: &'a [Peer]) -> impl Iterator<Item = &'a Peer> {
        let preceding: &[Vec<Peer>] = if effective { &[] } else { &self.before };
        self.owners.iter().chain(preceding.iter().flatten()).chain(wanted)
    }
}

/// The payload of a received [`ReplicaMessage::Position`].
pub(super) struct PositionArgs {
    pub(super) header: SnapshotHeader,
    pub(super) whole: bool,
    pub(super) follows: bool,
    pub(super) stream: u64,
}

impl Replica {
    /// Keeps a stream to each reachable owner and wanted node, and to the preceding owners until the config
    /// is effective, and to the witnesses. Closes all others, and sends `NewConfig` where it is due.
    pub(super) fn update_streams(&mut self, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        let followers = || leading.config.followers(leading.effective, &self.wanted);
        for (peer, stream) in &mut leading.streams {
            // A witness that has become a follower needs the writes too, so ask for its position.
            if stream.phase == Phase::Witness && followers().any(|follower| follower == peer) {
                stream.phase = Phase::AwaitingPosition;
                stream.config_sent = false;
            }
        }
        let peers = followers().chain(leading.witnesses(ctx));
        let mut peers: SmallVec<[&Peer; 8]> =
            peers.filter(|peer| *peer != ctx.me && ctx.members.can_reach(peer)).collect();
        sort(&mut peers);
        peers.dedup();
        let announced = &mut leading.announced;
        leading.streams.retain(|peer, _| {
            if ctx.rules.breaks(Mutation::OutOfOrder) && ctx.members.live.contains(peer) {
                return true;
            }
            let kept = peers.contains(&peer);
            if !kept {
                // The peer may have built a replica since its last `Announce`. Announce again once the owners
                // are in place, so that it asks to be released.
                announced.insert(peer.clone(), false);
            }
            kept
        });
        let new: Vec<Peer> =
            peers.into_iter().filter(|peer| !leading.streams.contains_key(*peer)).cloned().collect();
        for peer in new {
            self.last_stream_id += 1;
            leading.streams.insert(peer, Stream::new(self.last_stream_id));
        }
        if leading.streams.values().all(|stream| stream.config_sent) {
            return;
        }
        let lineage = leading.history(&self.store);
        for (peer, stream) in &mut leading.streams {
            if stream.config_sent {
                continue;
            }
            stream.config_sent = true;
            let message = ReplicaMessage::NewConfig {
                config: leading.config.clone(),
                lineage: lineage.clone(),
                since: leading.since.clone(),
                effective: leading.effective,
                goes_on: stream.phase == Phase::Open,
                stream: stream.number,
            };
            self.outputs.send(peer, Lane::Bulk, message);
        }
    }

    /// Handles the position of a follower, or of a non-owner that still holds a replica: resumes the stream,
    /// starts a merge, or releases the replica.
    pub(super) fn on_position(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        position: PositionArgs,
        ctx: Context<'_>,
    ) {
        let Role::Leading(leading) = &mut self.role else { return };
        let PositionArgs { header, whole, follows, stream: number } = position;
        if leading.config.epoch < *epoch || !header.lineage.is_sound() || from == ctx.me {
            return;
        }
        if *epoch < leading.config.epoch {
            // The follower has missed something, and does not say so again if its stream continues in the new epoch.
            if let Some(stream) = leading.streams.get_mut(from) {
                stream.request_position();
            }
            return;
        }
        let history = leading.history(&self.store);
        let diverged = whole && !is_prefix(&history, self.store.applied(), header.applied.as_ref());
        leading.merges.remove(from);
        let follows = follows && leading.streams.get(from).is_none_or(|stream| stream.number == number);
        match leading.streams.get_mut(from) {
            Some(stream) if !follows => stream.request_position(),
            Some(stream) => {
                stream.adopted = true;
                stream.restart();
                stream.whole = whole && !diverged;
                if diverged {
                    stream.phase = Phase::Diverged;
                    leading.merges.insert(from.clone(), IncomingMerge::new(header));
                } else if !leading.config.followers(leading.effective, &self.wanted).any(|peer| peer == from)
                {
                    stream.phase = Phase::Witness;
                    stream.whole = false;
                    if whole && leading.in_place {
                        self.send(from, Lane::Bulk, ReplicaMessage::Release { epoch: epoch.clone() });
                    }
                } else {
                    let applied = if whole { header.applied } else { None };
                    stream.phase = Phase::Open;
                    stream.acked = applied.clone();
                    let by_log = applied.is_some() || self.store.bytes() <= SMALL_PARTITION_BYTES;
                    stream.resume_from(applied, by_log, &self.log, &history, self.store.applied());
                }
            }
            None if diverged => {
                leading.merges.insert(from.clone(), IncomingMerge::new(header));
            }
            // All wanted owners are active, so this replica is not needed.
            None if leading.in_place => {
                let epoch = epoch.clone();
                // Use the stream's lane, so that the release cannot overtake a later stream.
                self.send(from, Lane::Bulk, ReplicaMessage::Release { epoch });
            }
            None => {
                // Announce again once the owners are in place; the peer then repeats its position.
                leading.announced.insert(from.clone(), false);
            }
        }
    }

    /// Handles an acknowledgement. Returns true if only the follower's position changed, so that the caller can skip
    /// `reconcile`.
    pub(super) fn on_ack(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        end: Option<Version>,
        whole: bool,
        ctx: Context<'_>,
    ) -> bool {
        let Role::Leading(leading) = &mut self.role else { return false };
        let is_steady = leading.is_steady(&self.wanted, ctx.me);
        let Some(stream) = leading.streams.get_mut(from) else {
            leading.announce_again(from);
            return false;
        };
        if leading.config.epoch != *epoch {
            if whole && stream.phase == Phase::Open {
                self.on_late_ack(from, epoch, end.as_ref(), ctx);
            }
            return false;
        }
        let fast_path = is_steady && whole && stream.counts();
        stream.adopted = true;
        if stream.phase != Phase::Open || end > stream.last_sent {
            return false;
        }
        stream.whole = whole;
        let seq = end.as_ref().map_or(0, |end| end.seq);
        while let Some(oldest) = stream.in_flight.front()
            && oldest.seq <= seq
        {
            stream.bytes -= oldest.bytes;
            stream.in_flight.pop_front();
        }
        stream.acked = end;
        let all_sent = stream.last_sent.as_ref() == self.store.applied();
        if !whole && stream.snapshot.is_none() && stream.in_flight.is_empty() && all_sent {
            // Everything sent has arrived, yet the replica is incomplete.
            stream.request_position();
        }
        fast_path
    }

    /// Sends writes and snapshot chunks on every open stream, as far as its window allows.
    pub(super) fn send_pending(&mut self, ctx: Context<'_>) {
        let Role::Leading(leading) = &self.role else { return };
        let end = self.store.applied();
        if !leading.streams.values().any(|stream| stream.has_unsent(end)) {
            return;
        }
        let quiet = leading.waiters.is_empty() && leading.is_steady(&self.wanted, ctx.me);
        let all_have = self.low_watermark(ctx).cloned();
        let Role::Leading(leading) = &mut self.role else { return };
        let epoch = &leading.config.epoch;
        let mut snapshots = Vec::new();
        for (peer, stream) in leading.streams.iter_mut().filter(|(_, stream)| stream.has_unsent(end)) {
            while let Some((entries, calls)) = stream.next_writes(&self.log, epoch, end, ctx) {
                let last = entries.last().map(|(version, _)| version.clone());
                let prev = match last {
                    Some(last) => stream.last_sent.replace(last),
                    None => stream.last_sent.clone(),
                };
                // Request an acknowledgement well before the window is full, or writes would stall on the
                // delayed one.
                let awaited = std::mem::take(&mut stream.probe) || !quiet || stream.bytes > window(ctx) / 4;
                stream.sent_watermark.clone_from(&all_have);
                let epoch = epoch.clone();
                let all_have = all_have.clone();
                let message = ReplicaMessage::Append { epoch, prev, entries, all_have, awaited, calls };
                self.outputs.send(peer, Lane::Bulk, message);
            }
            if stream.snapshot.is_some() {
                snapshots.push(peer.clone());
            }
        }
        for peer in &snapshots {
            self.send_snapshot(peer, ctx);
        }
    }

    /// Returns the low watermark: the last write that every owner has. Tombstones up to it may be purged
    /// after `tombstone_ttl`.
    ///
    /// Returns `None` if the config is not effective, an owner does not count, too few nodes are in the view,
    /// or a snapshot or merge is in progress, because that replica may have missed the deletes.
    pub(super) fn low_watermark(&self, ctx: Context<'_>) -> Option<&Version> {
        let Role::Leading(leading) = &self.role else { return None };
        let busy = leading.streams.values().any(|stream| stream.snapshot.is_some());
        // A minority side must not purge: the majority would then have missed purged deletes, and the merge
        // would discard its replica.
        if !leading.effective || busy || !leading.merges.is_empty() || check_expected_nodes(ctx).is_err() {
            return None;
        }
        let mut all = self.store.applied()?;
        for owner in leading.config.owners.iter().filter(|owner| *owner != ctx.me) {
            let stream = leading.streams.get(owner).filter(|stream| stream.counts())?;
            all = all.min(stream.acked.as_ref()?);
        }
        Some(all)
    }

    /// Returns the low watermark over all open streams, including learners. Evicting log entries beyond it
    /// would force a learner to take a snapshot.
    pub(super) fn stream_watermark(&self, ctx: Context<'_>) -> Option<&Version> {
        let Role::Leading(leading) = &self.role else { return None };
        let mut open = leading.streams.values().filter(|stream| stream.phase == Phase::Open);
        open.try_fold(self.low_watermark(ctx)?, |all, stream| Some(all.min(stream.acked.as_ref()?)))
    }

    /// Schedules a probe for each follower that lacks this low watermark, so that an idle partition purges
    /// its tombstones too.
    pub(super) fn probe_for_watermark(&mut self, all_have: &Option<Version>) {
        let Role::Leading(leading) = &mut self.role else { return };
        if all_have.is_none() {
            return;
        }
        for stream in leading.streams.values_mut() {
            if stream.lacks_watermark(all_have) {
                stream.probe = true;
            }
        }
    }
}

// Replication lag and read repair.
impl Replica {
    /// Probes an owner that a reader found to be behind. The missing writes are usually in flight. The probe
    /// follows them in stream order, so if any were lost, the owner detects the gap and reports its position.
    pub(crate) fn probe_owner(&mut self, owner: &Peer, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        let stream = leading.streams.get_mut(owner).filter(|stream| stream.phase == Phase::Open);
        let Some(stream) = stream.filter(|stream| stream.counts()) else { return };
        stream.probe = true;
        self.reconcile(ctx);
    }

    /// Returns each lagging owner with its number of unacknowledged writes; `None` if this node is not the
    /// primary.
    pub(crate) fn lagging_owners(&self) -> Option<Vec<(Peer, u64)>> {
        let Role::Leading(leading) = &self.role else { return None };
        let end = self.store.applied().map_or(0, |end| end.seq);
        let others = leading.config.owners.iter().filter(|owner| **owner != leading.config.epoch.primary);
        let has = |owner: &Peer| {
            leading.streams.get(owner).filter(|stream| stream.counts()).map_or(0, Stream::acked_seq)
        };
        let lacks = others.map(|owner| (owner.clone(), end.saturating_sub(has(owner))));
        Some(lacks.filter(|(_, writes)| *writes > 0).collect())
    }
}

impl Stream {
    /// Returns the entries and calls of the next `Append` after `last_sent`, if one is due, and counts them as in
    /// flight. Starts a snapshot instead if the log no longer reaches back that far.
    #[inline]
    fn next_writes(
        &mut self,
        log: &Log,
        epoch: &Epoch,
        end: Option<&Version>,
        ctx: Context<'_>,
    ) -> Option<(Writes, AppendedCalls)> {
        if self.last_sent.as_ref() == end && !self.probe {
            return None;
        }
        let Some(after) = log.after(self.last_sent.as_ref()) else {
            self.restart();
            self.last_sent = end.cloned();
            self.snapshot = Some(OutgoingSnapshot::new(epoch.clone()));
            return None;
        };
        let mut entries = Writes::new();
        let mut calls = AppendedCalls::new();
        let mut bytes = 0;
        let window = window(ctx);
        for logged in after {
            // Up to a quarter of the window, no acknowledgement may have been requested. Admit a write of any
            // size then, or a large one would wait for the delayed acknowledgement.
            let fits = self.bytes <= window / 4 || self.bytes + logged.bytes <= window;
            if !fits || (bytes > 0 && bytes + logged.bytes > ctx.config.chunk_bytes) {
                break;
            }
            if entries.len() == 1 {
                entries.reserve(3);
            }
            bytes += logged.bytes;
            self.bytes += logged.bytes;
            self.in_flight.push_back(SentWrite { seq: logged.version.seq, bytes: logged.bytes });
            if logged.call.is_some() {
                calls.resize(entries.len(), None);
                calls.push(logged.call);
            }
            entries.push((logged.version.clone(), logged.write.clone()));
        }
        if entries.is_empty() && !self.probe { None } else { Some((entries, calls)) }
    }

    /// Resumes the stream after `at`: from the log if `by_log` allows it and the log reaches back that far,
    /// and otherwise by a snapshot.
    fn resume_from(
        &mut self,
        at: Option<Version>,
        by_log: bool,
        log: &Log,
        history: &Lineage,
        end: Option<&Version>,
    ) {
        // The follower looks up each write's epoch in the history, which may have been truncated.
        let known = |epoch: &Epoch| history.entries().iter().any(|(of, _)| of == epoch);
        let from_log = by_log
            && log
                .after(at.as_ref())
                .is_some_and(|mut after| after.next().is_none_or(|first| known(&first.version.epoch)));
        if from_log {
            // The follower is catching up, so request an immediate acknowledgement.
            self.probe = !self.whole || at.as_ref() != end;
            self.last_sent = at;
        } else {
            self.last_sent = end.cloned();
            let began = history.epoch().cloned();
            self.snapshot = began.map(OutgoingSnapshot::new);
        }
    }
}
