//! Reconciliation after a network split, key by key. A diverged replica offers its own writes to the surviving
//! primary before it is dropped.
//!
//! ```text
//!  replica ── Position ──▶ primary   the replica's last write is not in the primary's history
//!          ◀── Want(history) ──
//!          ── Offer 0 ──▶            entries that the history does not contain
//!          ◀── OfferAck 0 ──         once a majority has the new entries; losers are reported
//!          ── Offer 1, last ──▶ ...
//!  the replica is dropped, and rebuilt if its node is an owner
//! ```
//!
//! * The primary with the higher epoch survives, and merges only while its config is effective. If both sides
//!   have written a key, its write wins, and the loser is reported as [`CacheEvent::Conflict`]. Between two other
//!   sides, the higher version wins.
//! * A former primary that has acknowledged none of its divergent writes offers nothing, like a deposed leader in Raft.
//!   Their callers may have repeated them at its successor, with other results. Nor does its follower, if the cache
//!   needs a majority, unless it knows that a quorum of the owners has one of those writes.
//! * Merged entries keep their versions, so merging is idempotent: a second replica from the same side
//!   changes nothing.
//! * A chunk is acknowledged only when a majority has all of the primary's writes up to its merge, because
//!   the offering replica may hold the only other copy. This includes a chunk that changes nothing: an
//!   earlier offer of it may have reached only the primary.
//! * If the primary has purged tombstones that the replica missed, it checks the offered records against the keys that
//!   it remembers. If those were too many, it adopts no record that it may have deleted ([`CacheEvent::Discarded`]),
//!   unless the two histories [began apart](began_apart).
//! * A history's logs go first, and have a [merge](Merge) of their own. Those in the records of a younger cluster rank
//!   below the primary's, like those of a minority.
//! * The records that either side has loaded since the divergence are deleted.
//! * A counter that the primary's side has restarted in an empty partition is added to the offered record.
//! * The primary purges no tombstones while a merge is in progress.

use std::collections::BTreeSet;

use super::message::ReplicaMessage;
use super::quorum::is_prefix;
use super::rank::EpochRank;
use super::stream::Phase;
use super::{CacheEvent, Context, Mutation, Overtaking, Replica, Role};
use crate::cache::error::CacheError;
use crate::cache::kind::CacheKind;
use crate::cache::legacy_log;
use crate::cache::logs::{Merge, Piece, Tally, Time, Transfer};
use crate::cache::operation::WriteOp;
use crate::cache::store::{Cursor, Entry, Loser, Purges, SnapshotHeader, Store, Write};
use crate::cache::term::{Record, Term};
use crate::cache::version::{Epoch, Lineage, Version};
use crate::transport::Lane;
use crate::types::Peer;

/// The maximum number of chunks scanned for one `Offer`. If none has a divergent entry, the offer is empty.
const MAX_CHUNKS_PER_OFFER: usize = 64;
/// The maximum number of conflicts remembered for deduplication. Further ones may be reported repeatedly.
const MAX_REPORTED_CONFLICTS: usize = 1 << 16;

/// The primary's state for merging one diverged replica.
#[derive(Debug)]
pub(super) struct IncomingMerge {
    header: SnapshotHeader,
    /// True once `Want` has been sent.
    is_requested: bool,
    /// The last write that the two replicas shared at that time.
    common: Option<Version>,
    /// The number of the next chunk.
    next_chunk_number: u64,
    pending: Option<UncommittedChunk>,
    logs: Option<Box<Merge>>,
}

/// An offered chunk that has been merged, and awaits its commit.
#[derive(Debug)]
struct UncommittedChunk {
    /// The sequence number that a majority must have.
    seq: u64,
    /// True for the final chunk of the offer.
    last: bool,
}

impl IncomingMerge {
    pub(super) fn new(header: SnapshotHeader) -> Self {
        Self { header, is_requested: false, common: None, next_chunk_number: 0, pending: None, logs: None }
    }

    fn expects(&self, number: u64) -> bool {
        self.is_requested && self.pending.is_none() && self.next_chunk_number == number
    }
}

/// A diverged replica's state while it sends its entries. `lineage` and `end` describe the primary's history.
#[derive(Debug)]
pub(super) struct OutgoingOffer {
    pub(super) to: Peer,
    pub(super) epoch: Epoch,
    lineage: Lineage,
    end: Option<Version>,
    /// Set while logs remain to be offered.
    logs: Option<Transfer>,
    cursor: Option<Cursor>,
    number: u64,
    last: bool,
}

/// Records `loser` as reported, and returns true if it was new. Every replica on the losing side offers the
/// same writes.
fn mark_reported(reported: &mut BTreeSet<(Version, u64)>, loser: &Loser) -> bool {
    let key = loser.key.as_ref().map_or(0, Term::stable_hash);
    let record = loser.record.as_ref().map_or(1, Record::stable_hash);
    let write = (loser.version.clone(), key.rotate_left(1) ^ record);
    if reported.len() >= MAX_REPORTED_CONFLICTS { !reported.contains(&write) } else { reported.insert(write) }
}

/// Returns the purged deletes of `store` that win against the records of the offering replica.
fn winning_purges(store: &Store, merging: &IncomingMerge, ctx: Context<'_>) -> Purges {
    if ctx.kind == CacheKind::Logs || ctx.rules.breaks(Mutation::PurgedDeletesForgotten) {
        Purges::Ignored
    } else if merging.common.is_none() && began_apart(store, &merging.header, ctx) {
        Purges::Remembered
    } else {
        Purges::Possible
    }
}

/// Returns true if the replica `theirs`, which shares no known write with `store`, has only records that this side never
/// had, so that no delete here was aimed at them.
///
/// Otherwise it is from this side's past: the lineage has dropped the common epochs, or this side has continued empty.
fn began_apart(store: &Store, theirs: &SnapshotHeader, ctx: Context<'_>) -> bool {
    let Some((our_first, our_base)) = store.lineage().entries().first() else { return true };
    let Some(their_last) = theirs.lineage.epoch() else { return true };
    let Overtaking { target: met_at, has_met_rival, .. } = ctx.members.side.overtaking;
    let began_later = matches!(theirs.lineage.entries(), [(first, None), ..] if first > our_first);
    let is_foreign = !EpochRank::is_established(their_last) || EpochRank::of(their_last) < met_at;
    // The younger cluster's history survives if the meeting fails. An older minority joins it without a target.
    let predates_meeting =
        if met_at == EpochRank::LOWEST { has_met_rival } else { EpochRank::of(our_first) < met_at };
    began_later || is_foreign || (our_base.is_none() && predates_meeting)
}

/// The payload of a received [`ReplicaMessage::Offer`].
pub(super) struct OfferArgs {
    pub(super) number: u64,
    pub(super) entries: Vec<Entry>,
    pub(super) last: bool,
}

impl Replica {
    /// Returns true if this node is merging another replica, or holds writes that the primary may lack.
    pub(crate) fn is_merging(&self) -> bool {
        let primary = self.config().map(|config| &config.epoch.primary);
        match &self.role {
            Role::Leading(leading) => !leading.merges.is_empty(),
            Role::Idle | Role::Following(_) if !self.whole || self.is_active() => false,
            Role::Following(following) if Some(&following.epoch.primary) == primary => {
                let end = self.end().filter(|end| end.epoch != following.epoch);
                self.offer.is_some() || !is_prefix(&following.lineage, end, end)
            }
            Role::Idle | Role::Following(_) => self.end().is_some(),
        }
    }

    /// Returns true if this node is the primary, and a follower has yet to report whether it has diverged.
    pub(crate) fn awaits_position(&self) -> bool {
        let Role::Leading(leading) = &self.role else { return false };
        leading.streams.values().any(|stream| stream.phase == Phase::AwaitingPosition)
    }

    // ---- the primary

    /// Begins each new merge, and sends `Want`.
    pub(super) fn request_offers(&mut self, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        if !leading.effective || leading.hand_over.is_running() {
            return;
        }
        let mut wanted = Vec::new();
        let mut discarded = Vec::new();
        let mut commons = Vec::new();
        for (peer, merging) in leading.merges.iter_mut().filter(|(_, merging)| !merging.is_requested) {
            let common = self.store.common_write(&merging.header);
            let knows_all_deletes = merging.header.purged_through <= common
                && self.store.retention().knows_deletes_after(common.as_ref());
            if !knows_all_deletes && ctx.kind == CacheKind::Records {
                discarded.push((peer.clone(), common.clone()));
            }
            commons.push(common.clone());
            merging.is_requested = true;
            merging.common = common;
            wanted.push(peer.clone());
        }
        let Some(common) = commons.into_iter().min() else { return };
        let epoch = leading.config.epoch.clone();
        let lineage = leading.history(&self.store);
        if self.delete_loaded(common.as_ref(), ctx).is_err() {
            return self.step_down(ctx);
        }
        for (owner, common) in discarded {
            self.emit(CacheEvent::Discarded { partition: self.id, owner, common });
        }
        for peer in wanted {
            let epoch = epoch.clone();
            let lineage = lineage.clone();
            let end = self.end().cloned();
            self.send(&peer, Lane::Control, ReplicaMessage::Want { epoch, lineage, end });
        }
    }

    /// Deletes the records that this side has loaded after `common`. The merge's first commit includes the deletes.
    fn delete_loaded(&mut self, common: Option<&Version>, ctx: Context<'_>) -> Result<(), CacheError> {
        let keys = self.store.loaded_after(common);
        if !keys.is_empty() {
            for write in WriteOp::DeleteKeys(keys).plan(&self.store)? {
                self.append(write, ctx)?;
            }
            self.send_pending(ctx);
        }
        Ok(())
    }

    /// Merges one chunk of a diverged replica into the primary's store, and reports the writes that lose. The chunk is
    /// acknowledged later, once a majority has the result.
    pub(super) fn on_offer(&mut self, from: &Peer, epoch: &Epoch, mut offered: OfferArgs, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.config.epoch != *epoch || !leading.effective {
            return;
        }
        let Some(merging) = leading.merges.get_mut(from).filter(|merging| merging.expects(offered.number))
        else {
            return;
        };
        self.store.unload(&mut offered.entries);
        let met_at = ctx.members.side.overtaking.target;
        let predates_meeting =
            merging.header.applied.as_ref().is_some_and(|end| EpochRank::of(&end.epoch) < met_at);
        if ctx.kind == CacheKind::Logs && predates_meeting && merging.common.is_none() {
            legacy_log::demote_heads(&mut offered.entries);
        }
        let adds = !ctx.rules.breaks(Mutation::CountersStayRestarted);
        let sums = if adds { self.store.add_counters(&mut offered.entries) } else { Vec::new() };
        let purges = winning_purges(&self.store, merging, ctx);
        let common = merging.common.as_ref();
        let planned = if ctx.rules.breaks(Mutation::HigherVersionWins) {
            self.store.plan_merge(common, &offered.entries)
        } else {
            self.store.plan_adoption(&merging.header, common, &offered.entries, purges)
        };
        let Ok((write, losers)) = planned else { return };
        let mut rescued = match ctx.kind {
            CacheKind::Records => Vec::new(),
            CacheKind::Logs => legacy_log::rescue(&losers),
        };
        for (sum, added) in sums {
            mark_reported(&mut leading.reported, &added);
            rescued.push(Write::Put(sum));
        }
        // If both writes are in the offering replica's history, one simply overwrote the other. That is not a
        // conflict, even if they arrive in different chunks.
        let in_their_history = |write: &Version| {
            let header = &merging.header;
            header.lineage.surely_contains(header.applied.as_ref(), write)
        };
        let conflicts = losers
            .into_iter()
            .filter(|loser| !(in_their_history(&loser.version) && in_their_history(&loser.by)));
        let reported = &mut leading.reported;
        let unreported = conflicts.filter(|loser| mark_reported(reported, loser)).collect::<Vec<_>>();
        for loser in unreported {
            self.emit(CacheEvent::Conflict { partition: self.id, loser });
        }
        // Log the rescued writes first, because the merge may replace the only other copy of their records.
        for write in rescued {
            if self.append(write, ctx).is_err() {
                return;
            }
        }
        let changes_store = !matches!(&write, Write::Merge(entries) if entries.is_empty());
        if changes_store && self.append(write, ctx).is_err() {
            return;
        }
        self.await_commit(from, offered.last);
    }

    /// Like [`Self::on_offer`], for a chunk of the logs.
    pub(super) fn on_log_offer(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        number: u64,
        pieces: Vec<Piece>,
        ctx: Context<'_>,
    ) {
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.config.epoch != *epoch || !leading.effective || !ctx.config.logs.has_own_storage {
            return;
        }
        let Some(merging) = leading.merges.get_mut(from).filter(|merging| merging.expects(number)) else {
            return;
        };
        let mut merge = merging.logs.take().unwrap_or_default();
        let is_merged = self.open_logs(ctx).is_ok()
            && pieces.into_iter().all(|piece| self.merge_piece(&mut merge, piece, ctx).is_ok());
        if is_merged && let Some(merging) = self.await_commit(from, false) {
            merging.logs = Some(merge);
        }
    }

    pub(super) fn merge_piece(
        &mut self,
        merge: &mut Merge,
        piece: Piece,
        ctx: Context<'_>,
    ) -> Result<(), CacheError> {
        merge.handle_piece(piece);
        while let Some(planner) = self.store.log_planner(ctx.config, ctx.now)
            && let Some(operation) = merge.poll_operation(&planner)
        {
            self.log_state.note_merged(&operation);
            self.append(Write::Log(Box::new(operation)), ctx)?;
        }
        if let Some((group, Tally { reappended, lost })) = merge.take_tally() {
            self.emit(CacheEvent::LogMerged { group, reappended, lost });
        }
        Ok(())
    }

    /// Lets the chunk that has just been merged wait for the commit of the primary's last write.
    fn await_commit(&mut self, from: &Peer, last: bool) -> Option<&mut IncomingMerge> {
        let seq = self.end().map_or(0, |end| end.seq);
        let Role::Leading(leading) = &mut self.role else { return None };
        let merging = leading.merges.get_mut(from)?;
        merging.pending = Some(UncommittedChunk { seq, last });
        Some(merging)
    }

    /// Acknowledges the chunks that were merged up to the sequence number `committed`. A final chunk ends its
    /// merge.
    pub(super) fn acknowledge_offers(&mut self, committed: u64) {
        let Role::Leading(leading) = &mut self.role else { return };
        leading.merges.retain(|peer, merging| {
            let Some(chunk) = merging.pending.take_if(|chunk| chunk.seq <= committed) else { return true };
            let epoch = leading.config.epoch.clone();
            let number = merging.next_chunk_number;
            merging.next_chunk_number += 1;
            let message = ReplicaMessage::OfferAck { epoch, number };
            self.outputs.send(peer, Lane::Control, message);
            !chunk.last
        });
    }

    // ---- the diverged replica

    /// Starts to offer the primary this replica's entries that the primary's history, `lineage` up to `end`, lacks.
    pub(super) fn on_want(
        &mut self,
        from: &Peer,
        epoch: Epoch,
        lineage: Lineage,
        end: Option<Version>,
        ctx: Context<'_>,
    ) {
        let ours = self.config().is_some_and(|config| config.epoch == epoch && epoch.primary == *from);
        if !ours || !lineage.is_sound() || matches!(self.role, Role::Leading(_)) {
            return;
        }
        if !self.whole {
            return self.send_position(from);
        }
        let common = self.store.lineage().common(self.end(), &lineage, end.as_ref());
        let shared_seq = common.map_or(0, |common| common.seq);
        let in_doubt_from =
            self.unanswered_from.or(self.unconfirmed_from.filter(|_| ctx.config.needs_majority()));
        let has_answered_none = in_doubt_from.is_some_and(|from| from <= shared_seq.saturating_add(1));
        let keeps_logs_as_records = ctx.kind == CacheKind::Logs && self.store.logs().is_none();
        if (has_answered_none && !keeps_logs_as_records) || ctx.rules.breaks(Mutation::CopyNotOffered) {
            self.resync(from, ctx);
            // Only a position ends the primary's merge, and a follower has just sent one.
            if matches!(self.role, Role::Idle) {
                self.send_position(from);
            }
            return;
        }
        let to = from.clone();
        let logs = self.store.logs().map(|_| Transfer::offer(shared_seq));
        let offer = OutgoingOffer { to, epoch, lineage, end, logs, cursor: None, number: 0, last: false };
        self.offer = Some(Box::new(offer));
        self.offer_next(ctx);
    }

    /// Sends the primary the next chunk of entries that its history lacks.
    fn offer_next(&mut self, ctx: Context<'_>) {
        let Some(offer) = &mut self.offer else { return };
        let (to, epoch, number) = (offer.to.clone(), offer.epoch.clone(), offer.number);
        if let Some((transfer, logs)) =
            offer.logs.as_mut().filter(|it| !it.is_finished()).zip(self.store.logs())
        {
            let pieces = transfer.next_chunk(logs, ctx.config.chunk_bytes, Time::at(ctx.now));
            return self.send(&to, Lane::Bulk, ReplicaMessage::LogOffer { epoch, number, pieces });
        }
        let mut entries = Vec::new();
        for _ in 0..MAX_CHUNKS_PER_OFFER {
            let chunk = self.store.chunk(offer.cursor.as_ref(), ctx.config.chunk_bytes);
            let own = |entry: &Entry| !offer.lineage.surely_contains(offer.end.as_ref(), entry.version());
            entries.extend(chunk.entries.into_iter().filter(own));
            offer.last = chunk.next.is_none();
            offer.cursor = chunk.next;
            if offer.last || !entries.is_empty() {
                break;
            }
        }
        let last = offer.last;
        self.send(&to, Lane::Bulk, ReplicaMessage::Offer { epoch, number, entries, last });
    }

    /// Offers the next chunk, or drops this replica once the primary has merged the last one.
    pub(super) fn on_offer_ack(&mut self, from: &Peer, epoch: &Epoch, number: u64, ctx: Context<'_>) {
        let Some(offer) = &mut self.offer else { return };
        if offer.to != *from || offer.epoch != *epoch || offer.number != number {
            return;
        }
        if !offer.last {
            offer.number += 1;
            return self.offer_next(ctx);
        }
        self.offer = None;
        self.resync(from, ctx);
    }

    /// Drops the replica. A follower reports its empty position, so that the primary rebuilds it.
    fn resync(&mut self, from: &Peer, ctx: Context<'_>) {
        self.drop_replica(ctx);
        if let Role::Following(following) = &mut self.role {
            following.position_sent = true;
            self.send_position(from);
        }
    }
}
