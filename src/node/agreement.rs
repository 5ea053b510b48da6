//! Per-peer state of the view protocol: the peer's agreement, and the row transfers in both directions.
//!
//! A peer *agrees* with this node if its latest statement announces our view hash. Statements travel on two
//! lanes and can be reordered, so [`Agreement`] is a last-writer-wins register ordered by the peer's
//! versions. In particular, a delayed announcement cannot undo a later `Leaving`.
//!
//! Agreement also certifies data: it means that our table has all of the peer's rows for that view. A source
//! therefore withholds its announcement while it has an unacknowledged [`Transfer`] to a router, and the
//! transfer's last chunk carries the view hash instead. Otherwise an announcement on the control lane could
//! overtake the rows on the bulk lane, and the router would become `Ready` with an incomplete table.
//!
//! A transfer uses go-back-N with cumulative acknowledgements. Once cut, a chunk keeps its index, contents
//! and `last` flag across retransmissions.
//!
//! A [`PeerRecord`] lives as long as its connection, so a peer that reconnects starts without agreement.

use std::collections::VecDeque;

use crate::types::{Group, Peer};
use crate::view::ViewHash;

use super::Time;
use super::digest::{Digest, Repeats};
use super::message::DataKind;

/// A peer's latest statement about its view. The versions come from that peer's counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Agreement {
    /// No statement has arrived on this connection.
    Unknown,
    /// The peer is preparing a view change in round `since` and has revoked its announcement.
    InTransition { since: u64 },
    /// The peer has committed to view `hash`, and all its rows for this node have been applied.
    With { hash: ViewHash, version: u64 },
}

impl Agreement {
    fn version(self) -> u64 {
        match self {
            Agreement::Unknown => 0,
            Agreement::InTransition { since } => since,
            Agreement::With { version, .. } => version,
        }
    }

    /// Adopts `newer` if its version is strictly higher.
    pub(crate) fn update(&mut self, newer: Agreement) {
        if newer.version() > self.version() {
            *self = newer;
        }
    }

    pub(crate) fn is_with(self, hash: ViewHash) -> bool {
        matches!(self, Agreement::With { hash: h, .. } if h == hash)
    }
}

/// The sending side of a row transfer to one router.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    /// Version of the commit or repair. It identifies the transfer and becomes the version of every row in
    /// it.
    pub(crate) round: u64,
    pub(crate) kind: DataKind,
    /// The unacknowledged groups. They are freed chunk by chunk, because dropping half a million at once
    /// would hold the coordinator lock for many milliseconds.
    pub(crate) groups: VecDeque<Group>,
    /// True once the gather has finished and no more groups will be added.
    pub(crate) complete: bool,
    /// The end offset of each chunk cut so far, counted from the start of the transfer.
    ends: Vec<usize>,
    /// Index of the next chunk to send. A timeout rewinds it to `acknowledged`.
    sent: usize,
    /// Number of chunks that the router has applied.
    acknowledged: usize,
    /// Index of the final chunk, once it has been cut. A chunk first sent as non-final stays non-final even
    /// if no groups follow it: the router may have applied the first transmission, and would ignore the flag
    /// on a duplicate.
    last: Option<usize>,
    /// Time of the last send or acknowledgement.
    progress: Time,
    /// True if this transfer replaced an unacknowledged one. It is then sent even if empty.
    pub(crate) replaces_unfinished: bool,
}

/// An outgoing chunk of a transfer.
pub(crate) struct Chunk {
    pub(crate) index: u32,
    pub(crate) groups: Vec<Group>,
    pub(crate) last: bool,
}

/// Maximum number of unacknowledged chunks. More would only queue up in the transport.
const WINDOW: usize = 16;

impl Transfer {
    pub(crate) fn new(round: u64, kind: DataKind, replaces_unfinished: bool, now: Time) -> Self {
        Self {
            round,
            kind,
            groups: VecDeque::new(),
            complete: false,
            ends: Vec::new(),
            sent: 0,
            acknowledged: 0,
            last: None,
            progress: now,
            replaces_unfinished,
        }
    }

    /// Number of groups in the first `chunks` chunks.
    fn end_of(&self, chunks: usize) -> usize {
        chunks.checked_sub(1).and_then(|last| self.ends.get(last)).copied().unwrap_or(0)
    }

    /// Total number of groups, including the acknowledged ones.
    pub(crate) fn len(&self) -> usize {
        self.end_of(self.acknowledged) + self.groups.len()
    }

    /// True if the window is open and a chunk is ready: `limit` groups are waiting, or the gather has
    /// finished.
    pub(crate) fn can_send(&self, limit: usize) -> bool {
        let waiting = self.len() - self.end_of(self.sent);
        !self.is_finished() && self.sent < self.acknowledged + WINDOW && (self.complete || waiting >= limit)
    }

    /// True if the final chunk has been sent and is not due for retransmission.
    fn is_finished(&self) -> bool {
        self.last.is_some_and(|last| self.sent > last)
    }

    /// Returns the next chunk, with at most `limit` groups and about `bytes` bytes.
    pub(crate) fn next_chunk(&mut self, limit: usize, bytes: usize, now: Time) -> Option<Chunk> {
        if !self.can_send(limit) {
            return None;
        }
        let freed = self.end_of(self.acknowledged);
        let start = self.end_of(self.sent);
        let waiting = self.groups.iter().skip(start - freed);
        let end = match self.ends.get(self.sent) {
            Some(end) => *end, // a retransmission keeps its boundaries
            None => {
                let end = start + chunk_length(waiting.clone(), limit, bytes);
                self.ends.push(end);
                if self.complete && end == self.len() {
                    self.last = Some(self.sent);
                }
                end
            }
        };
        let last = self.last == Some(self.sent);
        let index = u32::try_from(self.sent).unwrap_or(u32::MAX);
        self.sent += 1;
        self.progress = now;
        let groups = waiting.take(end - start).cloned().collect();
        Some(Chunk { index, groups, last })
    }

    /// Handles a cumulative acknowledgement of the first `chunks` chunks.
    pub(crate) fn acknowledge(&mut self, chunks: u32, now: Time) {
        let chunks = chunks as usize;
        if chunks > self.acknowledged && chunks <= self.ends.len() {
            let freed = self.end_of(chunks) - self.end_of(self.acknowledged);
            self.groups.drain(..freed.min(self.groups.len()));
            self.acknowledged = chunks;
            self.sent = self.sent.max(chunks);
            self.progress = now;
        }
    }

    /// Rewinds to the first unacknowledged chunk after `timeout` without progress. Returns `true` if it did.
    pub(crate) fn retry(&mut self, now: Time, timeout: Time) -> bool {
        let stuck = self.sent > self.acknowledged
            && self.progress.saturating_add(timeout) <= now
            && now > self.progress;
        if stuck {
            self.sent = self.acknowledged;
            self.progress = now;
        }
        stuck
    }
}

/// Number of groups for the next chunk. Allows 3 bytes per length prefix, and always admits the first group.
fn chunk_length<'a>(groups: impl Iterator<Item = &'a Group>, limit: usize, bytes: usize) -> usize {
    let (mut size, mut length) = (0, 0);
    for group in groups.take(limit) {
        size += group.as_bytes().len() + 3;
        if length > 0 && size > bytes {
            break;
        }
        length += 1;
    }
    length
}

/// The receiving side of a transfer: its version and the number of chunks applied so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Incoming {
    pub(crate) round: u64,
    pub(crate) chunks: u32,
}

/// The view protocol's state for one connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PeerRecord {
    pub(crate) peer: Peer,
    pub(crate) slot: u32,
    pub(crate) suspect: bool,
    pub(crate) draining: bool,
    /// True if the peer is in our committed view.
    pub(crate) member: bool,
    // State received from the peer.
    pub(crate) agreement: Agreement,
    /// Version of the last transfer that was applied completely.
    pub(crate) applied: u64,
    /// The partly applied snapshot or delta.
    pub(crate) incoming: Option<Incoming>,
    /// The partly applied repair.
    pub(crate) repairing: Option<Incoming>,
    /// The digest in the peer's previous heartbeat.
    pub(crate) peer_digest: Option<Digest>,
    /// Our last two digests of the peer's rows, oldest first.
    pub(crate) row_digests: [Option<Digest>; 2],
    /// Number of consecutive heartbeats with a view hash other than ours.
    pub(crate) disagreements: u32,
    // State from which outgoing messages are derived.
    /// The round of the last `Leaving` sent. Reset to 0 to force a retransmission.
    pub(crate) leaving_sent: u64,
    /// The peer's round that we have to acknowledge.
    pub(crate) leaving_ack: Option<u64>,
    /// Version of the last announcement sent.
    pub(crate) announced: u64,
    pub(crate) draining_sent: bool,
    /// The peer's first round whose acknowledgement follows our `Draining`. It commits no later view without that.
    pub(crate) round_after_drain: Option<u64>,
    /// The digest for a pending heartbeat.
    pub(crate) heartbeat: Option<Digest>,
    pub(crate) repeats: Repeats,
    /// A pending `DataAck`, as `(round, chunks, complete)`.
    pub(crate) data_ack: Option<(u64, u32, bool)>,
    pub(crate) transfer: Option<Box<Transfer>>,
    pub(crate) repair: Option<Box<Transfer>>,
    /// The digest buckets that we want the peer to resend.
    pub(crate) repair_request: Option<Vec<u8>>,
    /// True if our view is to be sent in a `Members` message.
    pub(crate) members_due: bool,
    /// A later incarnation of the peer, to be reported to it.
    pub(crate) superseded_by: Option<Peer>,
}

impl PeerRecord {
    /// True if the peer has committed to a view in which this node drains.
    pub(crate) fn has_announced_drain(&self) -> bool {
        let is_later = |round| matches!(self.agreement, Agreement::With { version, .. } if version > round);
        self.round_after_drain.is_some_and(is_later)
    }

    pub(crate) fn new(peer: Peer, slot: u32, member: bool) -> Self {
        Self {
            peer,
            slot,
            suspect: false,
            draining: false,
            member,
            agreement: Agreement::Unknown,
            applied: 0,
            incoming: None,
            repairing: None,
            peer_digest: None,
            row_digests: [None, None],
            disagreements: 0,
            leaving_sent: 0,
            leaving_ack: None,
            announced: 0,
            draining_sent: false,
            round_after_drain: None,
            heartbeat: None,
            repeats: Repeats::default(),
            data_ack: None,
            transfer: None,
            repair: None,
            repair_request: None,
            members_due: false,
            superseded_by: None,
        }
    }

    /// True until the peer has acknowledged the whole transfer of the last commit.
    pub(crate) fn has_transfer(&self) -> bool {
        self.transfer.is_some()
    }
}

/// Tests of agreement ordering, and of chunking and retransmission in transfers.
#[cfg(test)]
mod tests {
    use super::*;

    fn groups(count: usize) -> VecDeque<Group> {
        (0..count).map(|i| Group::from(format!("g{i}"))).collect()
    }

    #[test]
    fn an_older_announcement_is_ignored() {
        let mut agreement = Agreement::Unknown;
        agreement.update(Agreement::InTransition { since: 5 });
        agreement.update(Agreement::With { hash: ViewHash::from_raw(9), version: 5 });
        assert_eq!(agreement, Agreement::InTransition { since: 5 });
        agreement.update(Agreement::With { hash: ViewHash::from_raw(9), version: 6 });
        agreement.update(Agreement::InTransition { since: 4 });
        assert!(agreement.is_with(ViewHash::from_raw(9)));
    }

    #[test]
    fn a_transfer_sends_full_chunks_before_it_is_complete_and_the_rest_after() {
        let mut transfer = Transfer::new(1, DataKind::Snapshot, false, Time::ZERO);
        transfer.groups = groups(25);
        let sizes = |t: &mut Transfer| {
            std::iter::from_fn(|| t.next_chunk(10, 1 << 20, Time::ZERO).map(|c| (c.groups.len(), c.last)))
                .collect::<Vec<_>>()
        };
        assert_eq!(sizes(&mut transfer), [(10, false), (10, false)]);
        transfer.complete = true;
        assert_eq!(sizes(&mut transfer), [(5, true)]);
    }

    #[test]
    fn a_transfer_that_ends_on_a_chunk_boundary_still_signals_completion() {
        let mut transfer = Transfer::new(1, DataKind::Delta, false, Time::ZERO);
        transfer.groups = groups(10);
        assert!(transfer.next_chunk(10, 1 << 20, Time::ZERO).is_some_and(|c| !c.last));
        transfer.complete = true;
        assert!(transfer.next_chunk(10, 1 << 20, Time::ZERO).is_some_and(|c| c.last && c.groups.is_empty()));
    }

    #[test]
    fn an_empty_complete_transfer_is_one_last_chunk() {
        let mut transfer = Transfer::new(1, DataKind::Snapshot, true, Time::ZERO);
        transfer.complete = true;
        let chunk = transfer.next_chunk(10, 100, Time::ZERO).expect("one chunk");
        assert!(chunk.last && chunk.groups.is_empty());
        assert!(transfer.next_chunk(10, 100, Time::ZERO).is_none());
    }

    #[test]
    fn a_stuck_transfer_repeats_the_same_chunks() {
        let mut transfer = Transfer::new(1, DataKind::Snapshot, false, Time::ZERO);
        transfer.groups = groups(30);
        transfer.complete = true;
        let send = |transfer: &mut Transfer| {
            std::iter::from_fn(|| transfer.next_chunk(7, 1 << 20, Time::ZERO).map(|c| (c.index, c.groups)))
                .collect::<Vec<_>>()
        };
        let first = send(&mut transfer);
        transfer.acknowledge(2, Time::ZERO);
        assert!(!transfer.retry(Time::from_secs(4), Time::from_secs(5)));
        assert!(transfer.retry(Time::from_secs(5), Time::from_secs(5)));
        assert_eq!(send(&mut transfer), first[2..]);
        assert_eq!(
            (transfer.groups.len(), transfer.len()),
            (30 - 2 * 7, 30),
            "acknowledged groups must be freed"
        );
    }

    // Guards against recomputing the `last` flag on retransmission. The router would ignore the duplicate and
    // wait forever for a final chunk.
    #[test]
    fn a_retransmitted_chunk_does_not_become_the_last_chunk() {
        let mut transfer = Transfer::new(1, DataKind::Snapshot, false, Time::ZERO);
        transfer.groups = groups(10);
        assert!(transfer.next_chunk(10, 1 << 20, Time::ZERO).is_some_and(|c| c.index == 0 && !c.last));
        transfer.complete = true;
        assert!(transfer.retry(Time::from_secs(5), Time::from_secs(5)));
        assert!(transfer.next_chunk(10, 1 << 20, Time::ZERO).is_some_and(|c| c.index == 0 && !c.last));
        transfer.acknowledge(1, Time::ZERO);
        assert!(transfer.next_chunk(10, 1 << 20, Time::ZERO).is_some_and(|c| c.index == 1 && c.last));
        assert!(transfer.next_chunk(10, 1 << 20, Time::ZERO).is_none());
    }

    #[test]
    fn chunks_in_flight_are_bounded_by_the_window() {
        let mut transfer = Transfer::new(1, DataKind::Snapshot, false, Time::ZERO);
        transfer.groups = groups(100);
        transfer.complete = true;
        let count = std::iter::from_fn(|| transfer.next_chunk(1, 1 << 20, Time::ZERO)).count();
        assert_eq!(count, WINDOW);
    }
}
