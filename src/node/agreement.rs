//! Who agrees with our view, and who is owed data: one record a connected peer, freed with its connection.

use std::collections::VecDeque;

use crate::types::{Group, Peer};
use crate::view::ViewHash;

use super::Time;
use super::digest::Digest;
use super::message::DataKind;

/// What a peer has last said about its view. Versions are the peer's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Agreement {
    /// Nothing yet.
    Unknown,
    /// It is about to leave the view that it had.
    InTransition { since: u64 },
    /// It has committed to this view and owes us nothing.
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

    /// Takes a newer statement; an older or equal one changes nothing.
    pub(crate) fn update(&mut self, newer: Agreement) {
        if newer.version() > self.version() {
            *self = newer;
        }
    }

    pub(crate) fn is_with(self, hash: ViewHash) -> bool {
        matches!(self, Agreement::With { hash: h, .. } if h == hash)
    }
}

/// Data on its way to a router: kept until the router has applied all of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    pub(crate) round: u64,
    pub(crate) kind: DataKind,
    /// Those that the router has not acknowledged. The others are freed as it does so: half a million at once would take
    /// many milliseconds, for which everybody else would wait.
    pub(crate) groups: VecDeque<Group>,
    /// The gather has ended: no group will be added.
    pub(crate) complete: bool,
    /// Where each chunk that was sent ends.
    ends: Vec<usize>,
    /// How many chunks are to be considered sent, and how many the router has applied.
    sent: usize,
    acknowledged: usize,
    /// Which chunk is the last one, once it has been cut. A chunk that was sent as one before the last stays that
    /// when it is sent again, even if nothing follows it by now: its first copy may have been applied, and then the
    /// receiver takes no second one.
    last: Option<usize>,
    progress: Time,
    /// Whether the peer had not acknowledged the data before this.
    pub(crate) was_owed: bool,
}

/// A chunk to send.
pub(crate) struct Chunk {
    pub(crate) index: u32,
    pub(crate) groups: Vec<Group>,
    pub(crate) last: bool,
}

/// Chunks on their way at a time; more would only wait in the transport.
const WINDOW: usize = 16;

impl Transfer {
    pub(crate) fn new(round: u64, kind: DataKind, was_owed: bool, now: Time) -> Self {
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
            was_owed,
        }
    }

    fn end_of(&self, chunks: usize) -> usize {
        chunks.checked_sub(1).and_then(|last| self.ends.get(last)).copied().unwrap_or(0)
    }

    /// How many groups there are in all, those that are acknowledged included.
    pub(crate) fn len(&self) -> usize {
        self.end_of(self.acknowledged) + self.groups.len()
    }

    pub(crate) fn can_send(&self, limit: usize) -> bool {
        let waiting = self.len() - self.end_of(self.sent);
        !self.is_finished() && self.sent < self.acknowledged + WINDOW && (self.complete || waiting >= limit)
    }

    /// Whether the last chunk is among those sent.
    fn is_finished(&self) -> bool {
        self.last.is_some_and(|last| self.sent > last)
    }

    /// The next chunk: at most `limit` groups and about `bytes` bytes.
    pub(crate) fn next_chunk(&mut self, limit: usize, bytes: usize, now: Time) -> Option<Chunk> {
        if !self.can_send(limit) {
            return None;
        }
        let freed = self.end_of(self.acknowledged);
        let start = self.end_of(self.sent);
        let waiting = self.groups.iter().skip(start - freed);
        let end = match self.ends.get(self.sent) {
            Some(end) => *end, // sent before, and asked for again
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

    /// Sends again from the first unacknowledged chunk when nothing has moved for `patience`.
    pub(crate) fn retry(&mut self, now: Time, patience: Time) -> bool {
        let stuck = self.sent > self.acknowledged
            && self.progress.saturating_add(patience) <= now
            && now > self.progress;
        if stuck {
            self.sent = self.acknowledged;
            self.progress = now;
        }
        stuck
    }
}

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

/// A source's data that is arriving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Incoming {
    pub(crate) round: u64,
    pub(crate) chunks: u32,
}

/// Everything about one connected peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PeerRecord {
    pub(crate) peer: Peer,
    pub(crate) slot: u32,
    pub(crate) suspect: bool,
    pub(crate) draining: bool,
    /// Whether it is in our committed view.
    pub(crate) member: bool,
    // what it says
    pub(crate) agreement: Agreement,
    pub(crate) applied: u64,
    pub(crate) incoming: Option<Incoming>,
    pub(crate) repairing: Option<Incoming>,
    pub(crate) their_digest: Option<Digest>,
    pub(crate) seen_digests: [Option<Digest>; 2],
    pub(crate) disagreements: u32,
    // what we owe it
    pub(crate) leaving_sent: u64,
    pub(crate) leaving_ack: Option<u64>,
    pub(crate) announced: u64,
    pub(crate) told_draining: bool,
    pub(crate) beat: Option<Digest>,
    pub(crate) data_ack: Option<(u64, u32, bool)>,
    pub(crate) transfer: Option<Box<Transfer>>,
    pub(crate) repair: Option<Box<Transfer>>,
    pub(crate) repair_request: Option<Vec<u8>>,
    pub(crate) members_due: bool,
    pub(crate) superseded_by: Option<Peer>,
}

impl PeerRecord {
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
            their_digest: None,
            seen_digests: [None, None],
            disagreements: 0,
            leaving_sent: 0,
            leaving_ack: None,
            announced: 0,
            told_draining: false,
            beat: None,
            data_ack: None,
            transfer: None,
            repair: None,
            repair_request: None,
            members_due: false,
            superseded_by: None,
        }
    }

    pub(crate) fn is_owed(&self) -> bool {
        self.transfer.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(count: usize) -> VecDeque<Group> {
        (0..count).map(|i| Group::from(format!("g{i}"))).collect()
    }

    #[test]
    fn an_older_statement_changes_nothing() {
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
    fn a_transfer_that_completes_at_the_end_of_a_chunk_still_says_so() {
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
            "what is acknowledged is freed"
        );
    }

    // caught by: the last chunk worked out anew at each sending (the receiver, which has the first copy, would wait
    // for a last one for ever)
    #[test]
    fn a_chunk_that_was_not_the_last_one_is_not_the_last_one_when_it_is_sent_again() {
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
    fn no_more_than_the_window_is_on_its_way() {
        let mut transfer = Transfer::new(1, DataKind::Snapshot, false, Time::ZERO);
        transfer.groups = groups(100);
        transfer.complete = true;
        let count = std::iter::from_fn(|| transfer.next_chunk(1, 1 << 20, Time::ZERO)).count();
        assert_eq!(count, WINDOW);
    }
}
