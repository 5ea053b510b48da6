//! The translation of deadlines to a peer's clock.
//!
//! Each node measures time from its own start. Sending the remaining time would extend a record's life by the
//! message's delay, which has no bound. The sender therefore states each deadline on the receiver's clock.
//!
//! ```text
//!  sender ── Ask(asked) ──▶ peer      the peer's clock read `time` between `asked` and `received`, so
//!         ◀─ Tell(asked, time) ──     time - received <= its offset <= time - asked
//! ```
//!
//! # Invariants
//! * The sender uses the lower bound of the offset, reduced by [`DRIFT_DIVISOR`] as it ages. A record thus
//!   never expires later on the receiver than on the sender, and earlier by at most the delay of one `Tell` plus that
//!   reduction.
//! * A bound is *recent* for [`MAX_AGE`], or for the record's time to live if that is longer. The clocks may drift as
//!   much during the record's life.
//! * Without a recent bound, a message with a deadline is held for a round trip. Later messages to that peer
//!   wait behind it, which keeps the lanes in order. The windows and limits on messages in flight bound the
//!   queue, and the end of the link discards it.
//! * The times in a history's logs are translated like the deadlines of records that live as long as a receipt.
//! * The expiry of a forwarded write is translated likewise, but with a bound of any age: the write is only sent again
//!   if it expires early.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::message::CacheMessage;
use super::tagged::{Message, Output};
use crate::cache::logs::WRITER_TTL;
use crate::cache::operation::{Command, Operation, Outcome, Reply, WriteCommand, WriteOp};
use crate::cache::replica::ReplicaMessage;
use crate::cache::store::{Entry, Write};
use crate::cache::term::Record;
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::{Peer, VecMap};

/// Two clocks are assumed to drift apart by at most the elapsed time divided by this (200 ppm).
const DRIFT_DIVISOR: i64 = 5_000;
/// A bound of this age is still used, but the peer is asked again.
const REFRESH_AFTER: Duration = Duration::from_secs(1);
/// A bound of this age is used only for records that live even longer.
const MAX_AGE: Duration = Duration::from_secs(60);
/// If the bounds are further apart than this, in microseconds, the `Tell` may have been stalled. The peer is
/// asked once more before a deadline is translated.
const MAX_FIRST_ERROR_US: i64 = 50_000;

/// A clock reading exchange. Times are in microseconds since the start of the node that read them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClockMessage {
    Ask { asked: i64 },
    Tell { asked: i64, time: i64 },
}

impl ClockMessage {
    pub(super) const TAG: u8 = 80;
}

/// The clocks of the peers that this shard has asked on the current link.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    by_peer: VecMap<Peer, PeerClock>,
}

/// A lower bound of a peer's clock minus ours.
#[derive(Clone, Copy, Debug)]
struct OffsetBound {
    micros: i64,
    /// When the bound was established.
    since: Duration,
}

/// The estimate of one peer's clock, and the messages that wait for it.
#[derive(Debug, Default)]
struct PeerClock {
    offset: Option<OffsetBound>,
    /// The time of the unanswered `Ask`.
    asked: Option<i64>,
    /// True if the unanswered `Ask` repeats one whose answer was slow.
    repeated: bool,
    /// The messages that wait for the answer, in the order of sending.
    held: Vec<(Lane, Message)>,
    /// The time that the last answer took.
    round_trip: Option<Duration>,
}

pub(super) fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}

impl PeerClock {
    /// Returns the lower bound of the offset, if it is younger than `max_age`.
    fn offset(&self, now: Duration, max_age: Duration) -> Option<i64> {
        let bound = self.offset?;
        let age = now.saturating_sub(bound.since);
        if age >= max_age {
            return None;
        }
        Some(bound.micros.saturating_sub(micros(age) / DRIFT_DIVISOR))
    }

    /// Returns `true` if a message must wait, behind others or for a precise bound.
    fn holds(&self, has_deadline: bool) -> bool {
        !self.held.is_empty() || (has_deadline && self.repeated)
    }

    /// Records that the peer's clock read `time` between `asked` and `now` on this node's clock. Returns the distance
    /// between the bounds of the offset, in microseconds.
    fn learn(&mut self, asked: i64, time: i64, now: Duration) -> i64 {
        let lower = time.saturating_sub(micros(now));
        let upper = time.saturating_sub(asked);
        // An earlier bound above the upper one shows that a clock has drifted more than assumed, or was
        // paused.
        let earlier = self.offset(now, Duration::MAX).filter(|earlier| *earlier <= upper);
        let best = earlier.map_or(lower, |earlier| earlier.max(lower));
        self.offset = Some(OffsetBound { micros: best, since: now });
        self.round_trip = Some(Duration::from_micros(micros(now).abs_diff(asked)));
        upper.saturating_sub(best)
    }
}

/// Calls `visit` for each record of a message that the receiver stores or returns to a caller.
#[inline]
fn for_each_record(message: &mut Message, visit: &mut impl FnMut(&mut Record)) {
    #[cfg(feature = "consensus")]
    use {super::strong::StrongMessage, crate::cache::consensus::CopyMessage};

    if let Message::Command(forward) = message
        && let Command::Write(WriteCommand::Basic(WriteOp::Put(records))) = &mut forward.command
    {
        for record in records {
            visit(record);
        }
        return;
    }
    let Message::Base(message) = message else { return };
    match message {
        CacheMessage::Forward { operation: Operation::Write(WriteOp::Put(records)), .. }
        | CacheMessage::Answer { result: Ok(Reply { outcome: Outcome::Records(records), .. }), .. }
        | CacheMessage::Copy { result: Ok(Reply { outcome: Outcome::Records(records), .. }), .. } => {
            for record in records {
                visit(record);
            }
        }
        CacheMessage::Replica { message: ReplicaMessage::Append { entries, .. }, .. } => {
            for (_, write) in entries {
                write.for_each_record(visit);
            }
        }
        CacheMessage::Replica {
            message: ReplicaMessage::SnapshotChunk { entries, .. } | ReplicaMessage::Offer { entries, .. },
            ..
        } => {
            for record in entries.iter_mut().filter_map(Entry::record_mut) {
                visit(record);
            }
        }
        #[cfg(feature = "consensus")]
        CacheMessage::Strong { message: StrongMessage::Copy { message, .. }, .. } => match message {
            CopyMessage::Append { entries, .. } => {
                for (_, write) in entries {
                    write.for_each_record(visit);
                }
            }
            CopyMessage::Piece { entries, .. } => {
                for record in entries.iter_mut().filter_map(Entry::record_mut) {
                    visit(record);
                }
            }
            _ => {}
        },
        _ => {}
    }
}

/// Returns `true` if the message has operations on a history's logs, or pieces of them.
#[inline]
fn has_logs(message: &Message) -> bool {
    let Message::Base(CacheMessage::Replica { message, .. }) = message else { return false };
    match message {
        ReplicaMessage::Append { entries, .. } => {
            entries.iter().any(|(_, write)| matches!(write, Write::Log(_)))
        }
        other => matches!(other, ReplicaMessage::LogChunk { .. } | ReplicaMessage::LogOffer { .. }),
    }
}

fn translate_logs(message: &mut Message, offset_us: i64) {
    let Message::Base(CacheMessage::Replica { message, .. }) = message else { return };
    match message {
        ReplicaMessage::Append { entries, .. } => {
            for (_, write) in entries {
                if let Write::Log(operation) = write {
                    operation.translate(offset_us);
                }
            }
        }
        ReplicaMessage::LogChunk { pieces, .. } | ReplicaMessage::LogOffer { pieces, .. } => {
            pieces.iter_mut().for_each(|piece| piece.translate(offset_us));
        }
        _ => {}
    }
}

impl Clocks {
    /// Returns the duration of the last exchange of readings with the peer, if there was one.
    pub(super) fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.by_peer.get(peer)?.round_trip
    }

    /// Adds an entry for the peer's clock, so that `ask` requests its time.
    pub(super) fn track(&mut self, peer: &Peer) {
        self.by_peer.entry(peer.clone()).or_default();
    }

    /// Drops the estimate of the peer's clock, and the messages that wait for it.
    pub(super) fn forget(&mut self, peer: &Peer) {
        self.by_peer.remove(peer);
    }

    /// Translates the deadlines of the message at the end of `outputs` to its receiver's clock. Takes the message out
    /// of `outputs` if it must wait for a clock reading.
    pub(super) fn adapt_last_message(&mut self, outputs: &mut VecDeque<Output>, now: Duration) {
        let Some(Output::Send { to, message, .. }) = outputs.back_mut() else { return };
        let mut first_deadline = has_logs(message).then(|| now.saturating_add(WRITER_TTL));
        for_each_record(message, &mut |record| {
            first_deadline = earliest(first_deadline, record.deadline());
        });
        let has_deadline = first_deadline.is_some();
        // The handshake is unordered, and must also reach a peer that is never asked.
        let is_handshake = matches!(message, Message::Base(CacheMessage::Hello { .. } | CacheMessage::Bye));
        let has_time =
            has_deadline || matches!(message, Message::Command(forward) if forward.expires_us.is_some());
        let translate = |message: &mut Message, offset: i64| {
            if has_deadline {
                for_each_record(message, &mut |record| record.translate_for_wire(offset));
                translate_logs(message, offset);
            }
            if let Message::Command(forward) = message {
                forward.expires_us = forward.expires_us.map(|expires| expires.saturating_add(offset));
            }
        };
        match self.by_peer.get(to) {
            _ if is_handshake => return,
            Some(clock) if clock.holds(has_deadline) => {}
            _ if !has_time => return,
            clock => {
                if let Some(offset) = clock.and_then(|clock| clock.offset(now, REFRESH_AFTER)) {
                    return translate(message, offset);
                }
            }
        }
        let to = to.clone();
        let max_age =
            first_deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(now).max(MAX_AGE));
        let clock = self.by_peer.entry(to.clone()).or_default();
        if !clock.holds(has_deadline)
            && let Some(offset) = clock.offset(now, max_age)
        {
            translate(message, offset);
        } else if let Some(Output::Send { lane, message, .. }) = outputs.pop_back() {
            clock.held.push((lane, message));
        }
        self.ask(&to, outputs, now);
    }

    /// Asks a tracked peer for its time, unless a recent reading suffices or a request is outstanding.
    pub(super) fn ask(&mut self, peer: &Peer, outputs: &mut VecDeque<Output>, now: Duration) {
        let Some(clock) = self.by_peer.get_mut(peer) else { return };
        let needed = clock.holds(true) || clock.offset(now, REFRESH_AFTER).is_none();
        if !needed || clock.asked.is_some() {
            return;
        }
        let asked = micros(now);
        clock.asked = Some(asked);
        let message = Message::Clock(ClockMessage::Ask { asked });
        outputs.push_back(Output::Send { to: peer.clone(), lane: Lane::Control, message });
    }

    /// Records the peer's reading `time`, and returns the messages that have waited for it. Returns `None` unless it
    /// answers the outstanding request.
    pub(super) fn handle_tell(
        &mut self,
        from: &Peer,
        asked: i64,
        time: i64,
        now: Duration,
    ) -> Option<Vec<(Lane, Message)>> {
        let clock = self.by_peer.get_mut(from)?;
        if clock.asked != Some(asked) {
            return None;
        }
        clock.asked = None;
        // An older bound does as well if it is better than the new one, as on a link that has begun to lag.
        let has_better = clock.offset(now, Duration::MAX) > Some(time.saturating_sub(micros(now)));
        let is_first = clock.offset(now, MAX_AGE).is_none() && !has_better;
        let is_imprecise = clock.learn(asked, time, now) > MAX_FIRST_ERROR_US;
        clock.repeated = is_imprecise && is_first && !clock.repeated;
        Some(std::mem::take(&mut clock.held))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::term::Marks;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    /// A change here breaks rolling upgrades.
    #[test]
    fn golden_bytes_of_clock_readings_evictions_and_deadlines() {
        let mut record = crate::record![1].with_deadline(Some(Duration::from_millis(100)));
        record.translate_for_wire(200_900);
        let result = Ok(Reply { outcome: Outcome::Records(vec![record]), version: None });
        let evict = super::super::memory::Evict { partition: crate::cache::PartitionId::new(3), bytes: 300 };
        let answer = Message::Base(CacheMessage::Answer { request: 1, attempt: 2, result });
        let mut loaded = crate::record![1].with_deadline(Some(Duration::from_millis(100)));
        loaded.translate_for_wire(0);
        loaded.set_marks(Marks::new(true, 5));
        let mut bytes = Vec::new();
        loaded.write(&mut bytes).unwrap();
        assert_eq!(bytes, [0x0d, 5, 0x0e, 0x0f, 100, 8, 1, 3, 2]);
        let read = crate::cache::term::Reader::new(&bytes).record().unwrap();
        assert!(read.marks() == loaded.marks() && read.deadline() == loaded.deadline());
        for (message, golden) in [
            (Message::Clock(ClockMessage::Ask { asked: 1 }), &[80, 0, 2][..]),
            (Message::Clock(ClockMessage::Tell { asked: 1, time: 2 }), &[80, 1, 2, 4]),
            (Message::Evict(evict), &[81, 3, 0xac, 2]),
            (answer, &[0x41, 1, 2, 0, 2, 1, 0x0f, 0xac, 2, 8, 1, 3, 2]),
        ] {
            let mut bytes = Vec::new();
            message.encode(&mut bytes).unwrap();
            assert_eq!(bytes, golden);
            assert_eq!(Message::decode(golden), Ok((message, &[][..])));
        }
    }

    // Catches: replacing a good bound with that of a stalled answer; keeping a bound that a reading
    // contradicts.
    #[test]
    fn the_best_consistent_bound_is_kept() {
        let mut clock = PeerClock::default();
        // The peer is 100 s ahead, and a message takes 1 ms.
        clock.learn(micros(secs(10)) - 2_000, micros(secs(110)) - 1_000, secs(10));
        assert_eq!(clock.offset(secs(10), MAX_AGE), Some(99_999_000));
        clock.learn(micros(secs(12)), micros(secs(112)) + 1_000, secs(15));
        assert_eq!(clock.offset(secs(15), MAX_AGE), Some(99_998_000), "only the drift is subtracted");
        // The peer's clock has stood still for 30 s.
        clock.learn(micros(secs(50)) - 2_000, micros(secs(120)) - 1_000, secs(50));
        assert_eq!(clock.offset(secs(50), MAX_AGE), Some(69_999_000));
        assert_eq!(clock.offset(secs(50) + MAX_AGE, MAX_AGE), None);
    }
}
