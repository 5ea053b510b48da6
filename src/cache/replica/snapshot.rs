//! State transfer by fuzzy snapshot, for a follower that cannot catch up from the log.
//!
//! The primary reads chunks while writes continue, and streams the writes since the start of the snapshot
//! between the chunks. Every entry carries its version, so chunks and writes can be applied in any
//! interleaving. One chunk is in flight at a time, within the node's transfer rate. The [`CallResults`] go first.
//! The keys of purged deletes follow, each [`PurgedKeys`] before an empty chunk, whose acknowledgement paces them.
//! The logs of a history come next, in [pieces](Transfer), and the records last.
//!
//! The new replica is complete only when it has the final chunk **and** every write up to the primary's last
//! write when that chunk was read. Until then it may hold a write without its predecessor, and a takeover
//! from it would preserve a state that never existed. The follower keeps its previous replica until the new
//! one is complete.

use std::time::Duration;

use super::budget::PacedSnapshot;
use super::call_results::CallResults;
use super::log::Log;
use super::message::ReplicaMessage;
use super::{Context, Mutation, Replica, ReplicaEffect, Role};
use crate::cache::logs::{Piece, Transfer};
use crate::cache::store::{Entry, PurgedCursor, PurgedKeys, SnapshotHeader, Store};
use crate::cache::version::{Epoch, Version};
use crate::transport::Lane;
use crate::types::Peer;

/// The primary's state for a snapshot that it is sending.
#[derive(Debug)]
pub(super) struct OutgoingSnapshot {
    /// The epoch in which the snapshot started. An acknowledgement from an older epoch belongs to another
    /// snapshot.
    began: Epoch,
    /// True once `SnapshotBegin` has been sent.
    begun: bool,
    purged: PurgedCursor,
    /// Set while logs remain to be sent.
    logs: Option<Box<Transfer>>,
    chunks: PacedSnapshot,
    /// The number of the unacknowledged chunk.
    in_flight: Option<u64>,
}

impl OutgoingSnapshot {
    pub(super) fn new(began: Epoch) -> Self {
        Self {
            began,
            begun: false,
            purged: PurgedCursor::default(),
            logs: None,
            chunks: PacedSnapshot::default(),
            in_flight: None,
        }
    }
}

/// The follower's state for a snapshot that it is receiving.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    pub(super) store: Store,
    pub(super) call_results: CallResults,
    purged: PurgedKeys,
    /// The expected chunk number; `None` before the first chunk, which may have any number.
    next: Option<u64>,
    /// Set by the final chunk: the write that makes the replica complete.
    through: Option<Option<Version>>,
}

/// The payload of a received [`ReplicaMessage::SnapshotChunk`].
pub(super) struct SnapshotChunkArgs {
    pub(super) number: u64,
    pub(super) pieces: Vec<Piece>,
    pub(super) entries: Vec<Entry>,
    pub(super) last: bool,
    pub(super) through: Option<Version>,
}

impl Replica {
    /// Starts the snapshot for `peer` if necessary, and sends the next chunk if none is in flight and the
    /// rate limit allows it.
    pub(super) fn send_snapshot(&mut self, peer: &Peer, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        let epoch = leading.config.epoch.clone();
        let Some(stream) = leading.streams.get_mut(peer) else { return };
        let Some(sending) = &mut stream.snapshot else { return };
        if !sending.begun {
            sending.begun = true;
            // If the logs are opened later, the stream has all their operations.
            sending.logs = self.store.logs().map(|_| Box::new(Transfer::snapshot()));
            stream.last_sent = self.store.applied().cloned();
            let header = self.store.snapshot_header();
            let message = ReplicaMessage::SnapshotBegin { epoch: epoch.clone(), header };
            self.outputs.send(peer, Lane::Bulk, message);
            if !self.call_results.is_empty() {
                let results = self.call_results.clone();
                self.outputs.push(ReplicaEffect::SendCallResults { to: peer.clone(), results });
            }
        }
        if sending.in_flight.is_some() {
            return;
        }
        let number = stream.next_chunk;
        let through = self.store.applied().cloned();
        let chunk =
            |epoch, entries, last| ReplicaMessage::SnapshotChunk { epoch, number, entries, last, through };
        let message = if let Some(keys) = self.store.retention().purged_keys(&mut sending.purged) {
            self.outputs.push(ReplicaEffect::SendPurged { to: peer.clone(), keys });
            Some(chunk(epoch, Vec::new(), false))
        } else if let Some(logs) = &mut sending.logs {
            let pieces = sending.chunks.next_pieces(logs, &self.store, ctx);
            sending.logs.take_if(|logs| logs.is_finished());
            pieces.map(|pieces| ReplicaMessage::LogChunk { epoch, number, pieces })
        } else {
            sending.chunks.next_chunk(&self.store, ctx).map(|mut entries| {
                if ctx.rules.breaks(Mutation::PutsOnly) {
                    entries.retain(|entry| matches!(entry, Entry::Put { .. }));
                }
                chunk(epoch, entries, sending.chunks.is_finished())
            })
        };
        if let Some(message) = message {
            stream.next_chunk += 1;
            sending.in_flight = Some(number);
            self.outputs.send(peer, Lane::Bulk, message);
        } else if let Some(at) = sending.chunks.poll_timeout() {
            self.outputs.wake_at(at);
        }
    }

    /// Lets the next chunk go out to `from`, or ends the snapshot if the acknowledged chunk was the last.
    pub(super) fn on_snapshot_ack(&mut self, from: &Peer, epoch: &Epoch, number: u64) {
        let Role::Leading(leading) = &mut self.role else { return };
        let Some(stream) = leading.streams.get_mut(from) else { return leading.announce_again(from) };
        let Some(sending) = &mut stream.snapshot else { return };
        if *epoch < sending.began || sending.in_flight != Some(number) {
            return;
        }
        sending.in_flight = None;
        if sending.chunks.is_finished() {
            stream.snapshot = None;
        }
    }

    // ---- the receiver

    /// Starts an empty store for the primary's snapshot, beside the current replica, replacing any partial snapshot.
    pub(super) fn on_snapshot_begin(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        header: SnapshotHeader,
        ctx: Context<'_>,
    ) {
        if !self.accepts_from(from, epoch, ctx) {
            return;
        }
        let Ok(store) = Store::from_header(ctx.config, header) else { return };
        let Role::Following(following) = &mut self.role else { return };
        following.position_sent = false;
        following.incoming = Some(IncomingSnapshot {
            store,
            call_results: CallResults::default(),
            purged: PurgedKeys::default(),
            next: None,
            through: None,
        });
    }

    /// Keeps the results of the calls from before the current snapshot.
    pub(crate) fn handle_call_results(&mut self, from: &Peer, results: CallResults, now: Duration) {
        if let Role::Following(following) = &mut self.role
            && following.epoch.primary == *from
            && let Some(incoming) = &mut following.incoming
        {
            incoming.call_results = results.received(now);
        }
    }

    /// Keeps the purged keys that belong to the current snapshot.
    pub(crate) fn handle_purged_keys(&mut self, from: &Peer, keys: PurgedKeys) {
        if let Role::Following(following) = &mut self.role
            && following.epoch.primary == *from
            && let Some(incoming) = &mut following.incoming
        {
            incoming.purged.append(keys);
        }
    }

    /// Installs and acknowledges the next chunk. A chunk that is out of order is ignored.
    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        chunk: SnapshotChunkArgs,
        ctx: Context<'_>,
    ) {
        if !self.accepts_from(from, epoch, ctx) {
            return;
        }
        let Role::Following(following) = &mut self.role else { return };
        let Some(incoming) = &mut following.incoming else { return };
        let expected = incoming.next.unwrap_or(chunk.number);
        if chunk.number != expected || incoming.through.is_some() {
            return;
        }
        if incoming.store.install(&chunk.entries, ctx.now).is_err() {
            return;
        }
        incoming.store.install_logs(&chunk.pieces);
        incoming.next = Some(chunk.number.saturating_add(1));
        if chunk.last {
            incoming.through = Some(chunk.through);
        }
        let epoch = following.epoch.clone();
        self.send(from, Lane::Control, ReplicaMessage::SnapshotAck { epoch, number: chunk.number });
        if self.finish_snapshot() {
            self.acknowledge(from);
        }
    }

    /// Replaces the replica with the received snapshot if that is complete. Returns true if it did.
    pub(super) fn finish_snapshot(&mut self) -> bool {
        let Role::Following(following) = &mut self.role else { return false };
        let done = following.incoming.as_ref().is_some_and(|incoming| {
            incoming.through.as_ref().is_some_and(|through| incoming.store.applied() >= through.as_ref())
        });
        if !done {
            return false;
        }
        let Some(incoming) = following.incoming.take() else { return false };
        self.store = incoming.store;
        self.store.inherit_purged_keys(incoming.purged);
        self.call_results = incoming.call_results;
        self.unanswered_from = None;
        self.unconfirmed_from = Some(0);
        self.log = Log::from(self.store.applied().cloned());
        self.whole = true;
        self.outputs.mark_changed();
        true
    }
}
