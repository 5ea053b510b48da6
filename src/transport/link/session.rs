//! The state of one session: retransmission queues, receive counters and liveness deadlines. The handshake is
//! in the parent module.
//!
//! Each lane numbers its chunks from 1. Invariants:
//! * A chunk stays queued until a cumulative acknowledgement covers it.
//! * The write cursor returns to the first unacknowledged chunk only in [`Session::resume`]. That is the only
//!   source of retransmissions.
//! * A chunk waits for at most `stall_timeout + ping_timeout + reconnect_grace` without any acknowledgement
//!   progress, however often the session reconnects. The scope's `tombstone_ttl` relies on this bound.

use std::collections::VecDeque;

use bytes::Buf;

use super::ack::{AckDelay, PendingAck};
use super::chunks::{Chunk, Reassembler, TooLong, split};
use super::liveness::{Due, Liveness, Status};
use super::packet::{ChunkHeader, ControlMessage, FRAME_PREFIX, Packet, PerLane, encode_control};
use super::round_trip::{LinkSample, RoundTripTimer};
use super::{LinkConfig, LinkMutation, LinkRules, RawId, Time};
use crate::transport::{Frame, Lane};
use crate::types::Peer;

/// The number of consecutive chunks that may overtake a waiting bulk chunk before it is written.
const MAX_OVERTAKES: u32 = 64;

/// The outgoing chunks of one lane, from the time they are queued until they are acknowledged.
#[derive(Debug, Default)]
#[cfg_attr(feature = "testing", derive(Clone))]
struct RetransmitQueue {
    /// The unacknowledged chunks, numbered from `acked + 1`.
    chunks: VecDeque<Chunk>,
    /// The highest sequence number that the peer has acknowledged.
    acked: u64,
    /// How many of `chunks` have been written on the current connection.
    written: usize,
    /// The total length of `chunks`.
    bytes: usize,
}

impl RetransmitQueue {
    #[inline]
    fn has_unwritten(&self) -> bool {
        self.written < self.chunks.len()
    }

    /// Returns the sequence number of the last chunk written.
    #[inline]
    fn last_written(&self) -> u64 {
        self.acked + self.written as u64
    }
}

/// A session with one incarnation of a peer.
#[derive(Debug)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub(crate) struct Session {
    pub(crate) peer: Peer,
    pub(crate) id: u64,
    /// The connection that currently carries the session.
    pub(crate) raw: Option<RawId>,
    /// True once the remote scope knows of the session, so that frames may be written.
    pub(crate) confirmed: bool,
    /// True once the driver has taken the session's `Effect::Up`, so that frames may be accepted.
    pub(crate) reported: bool,
    /// The last sequence number received on each lane.
    pub(crate) received: PerLane,
    /// The partly received frame of each lane.
    pub(crate) incoming: [Reassembler; 3],
    /// `Some` while this node owes the peer an acknowledgement.
    pub(super) pending_ack: Option<PendingAck>,
    pub(super) report: Report,
    /// True from the time that the peer is reported suspect until it is reported resumed.
    pub(crate) suspect: bool,
    /// True once the peer has announced its shutdown, with no frame missing.
    pub(crate) leaving: bool,
    /// True if a sender found the queue full. The next acknowledgement that frees capacity must then emit
    /// `Effect::Room`, which wakes the waiting senders.
    pub(crate) wants_capacity: bool,
    /// The time for which the session's timer is armed.
    pub(crate) armed: Option<Time>,
    rules: LinkRules,
    out: [RetransmitQueue; 3],
    /// Consecutive chunks written while a lower-priority lane was waiting.
    overtakes: u32,
    liveness: Liveness,
    round_trip: RoundTripTimer,
}

/// Whether the connection's reader task is passing the session's frames to the scope. Meanwhile other threads may
/// write chunks to the connection, but no acknowledgement, because that would assert that the scope has the frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    None,
    Running,
    /// Like `Running`, and a writer has meanwhile been denied the acknowledgement. The reader must have it written once
    /// the scope has the frames.
    Awaited,
}

/// The result of [`Session::accept_chunk`].
#[derive(Default)]
pub(super) struct Accepted {
    /// The frame that the chunk completes, if it is the last of one.
    pub(super) frame: Option<Frame>,
    /// True if the chunk's acknowledgement must not be delayed.
    pub(super) is_urgent: bool,
}

/// The result of [`Session::try_fast_path`].
pub(super) enum FastPath {
    Chunk(Accepted),
    Acknowledgement,
    /// The packet needs more than its session, so the caller must process it in full.
    Declined(Packet),
}

/// The peer acknowledged a chunk that was never sent or, on resumption, retracted an acknowledgement.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidAck;

impl Session {
    pub(crate) fn new(peer: Peer, id: u64, raw: RawId, now: Time, rules: LinkRules) -> Self {
        Self {
            peer,
            id,
            raw: Some(raw),
            confirmed: rules.breaks(LinkMutation::WritesUntold),
            reported: rules.breaks(LinkMutation::TakesUnreported),
            received: [0; 3],
            incoming: Default::default(),
            pending_ack: None,
            report: Report::None,
            suspect: false,
            leaving: false,
            wants_capacity: false,
            armed: None,
            rules,
            out: Default::default(),
            overtakes: 0,
            liveness: Liveness::new(now),
            round_trip: RoundTripTimer::default(),
        }
    }

    /// Returns `true` if the session's timer fires no later than any deadline that a frame queued at `now` can cause.
    /// The sender then need not re-arm the timer.
    pub(crate) fn is_armed_for_send(&self, config: &LinkConfig, now: Time) -> bool {
        let shortest = config.suspect_after.min(config.ping_timeout).min(config.stall_timeout);
        !self.suspect && self.armed.is_some_and(|armed| armed <= now + shortest)
    }

    /// Returns `true` if any chunk is queued or unacknowledged.
    pub(crate) fn outstanding(&self) -> bool {
        self.out.iter().any(|lane| !lane.chunks.is_empty())
    }

    /// Returns `true` if an acknowledgement or a chunk waits to be written.
    pub(super) fn has_output(&self) -> bool {
        self.pending_ack.is_some() || self.out.iter().any(RetransmitQueue::has_unwritten)
    }

    /// Returns the last sequence number written on each lane.
    pub(crate) fn sent(&self) -> PerLane {
        self.out.each_ref().map(RetransmitQueue::last_written)
    }

    /// Returns the number of queued and unacknowledged chunks.
    pub(crate) fn queued(&self) -> usize {
        self.out.iter().map(|lane| lane.chunks.len()).sum()
    }

    /// Queues a frame, or returns it if the queue is full. The control lane has its own byte budget, so it
    /// stays usable when the other lanes are full.
    pub(crate) fn push(&mut self, frame: Frame, config: &LinkConfig, now: Time) -> Result<(), Frame> {
        let budget_used: usize = match frame.lane {
            Lane::Control => self.out[0].bytes,
            Lane::Data | Lane::Bulk => self.out[1].bytes + self.out[2].bytes,
        };
        let outstanding = self.outstanding();
        let lane = &mut self.out[frame.lane.index()];
        let too_many = lane.chunks.len() >= config.queue_frames;
        let too_large = budget_used > 0 && budget_used.saturating_add(frame.len()) > config.queue_bytes;
        // An empty lane accepts any frame, or one longer than `queue_bytes` could never be sent.
        if too_many || (too_large && !lane.chunks.is_empty()) {
            self.wants_capacity = true;
            return Err(frame);
        }
        lane.bytes += frame.len();
        if frame.len() <= config.piece_bytes {
            lane.chunks.push_back(Chunk { part: frame, more: false });
        } else {
            lane.chunks.extend(split(frame, config.piece_bytes));
        }
        if !outstanding {
            self.liveness.record_progress(now);
        }
        if self.times_next_frame() {
            self.time_queued(now);
        }
        Ok(())
    }

    /// Returns `true` if the next [`Session::push`] starts a round trip measurement, and so needs the exact time.
    #[inline]
    pub(super) fn times_next_frame(&self) -> bool {
        self.round_trip.is_armed()
    }

    #[cold]
    fn time_queued(&mut self, now: Time) {
        let last_queued = self.out.each_ref().map(|lane| lane.acked + lane.chunks.len() as u64);
        self.round_trip.start(last_queued, now);
    }

    pub(super) fn sample(&mut self, now: Time) -> LinkSample {
        // No frame was queued since the last sample, perhaps because the senders wait for the earlier ones.
        if self.times_next_frame() && self.outstanding() {
            self.time_queued(now);
        }
        LinkSample {
            peer: self.peer.clone(),
            round_trip: self.round_trip.sample(now),
            completed: self.round_trip.completed(),
            queued_bytes: self.out.iter().map(|lane| lane.bytes).sum(),
        }
    }

    /// Returns all unacknowledged chunks. Used only by the deliberate bug [`LinkMutation::QueueOutlives`].
    pub(crate) fn unacked(&self) -> Vec<Chunk> {
        self.out.iter().flat_map(|lane| lane.chunks.iter().cloned()).collect()
    }

    /// Queues the chunks of an earlier session. Used only by the deliberate bug [`LinkMutation::QueueOutlives`].
    pub(crate) fn inherit(&mut self, unacked: Vec<Chunk>) {
        for chunk in unacked {
            let lane = &mut self.out[chunk.part.lane.index()];
            lane.bytes += chunk.part.len();
            lane.chunks.push_back(chunk);
        }
    }

    /// Returns the next chunk to write, with its sequence number, and marks it written.
    ///
    /// The control lane has strict priority. Data precedes bulk, but yields to it after [`MAX_OVERTAKES`]
    /// chunks.
    #[inline]
    pub(crate) fn next_chunk(&mut self) -> Option<(u64, &Chunk)> {
        let mut waiting = self.out.iter().enumerate().filter(|(_, lane)| lane.has_unwritten());
        let first = waiting.next()?.0;
        let second = waiting.next().map(|(index, _)| index);
        let index = match second {
            Some(second) if first > 0 && self.overtakes >= MAX_OVERTAKES => second,
            _ => first,
        };
        self.overtakes = if second.is_some() && index == first { self.overtakes + 1 } else { 0 };
        let lane = &mut self.out[index];
        let chunk = lane.chunks.get(lane.written)?;
        lane.written += 1;
        Some((lane.last_written(), chunk))
    }

    /// Handles the two common packets, which need nothing but this session: a valid chunk that is the next on its lane,
    /// and an acknowledgement while no sender waits for queue capacity. Declines all packets of a suspect peer, because
    /// they may end the suspicion, and only the caller can report that.
    #[inline(always)]
    pub(super) fn try_fast_path(
        &mut self,
        packet: Packet,
        config: &LinkConfig,
        delay: &AckDelay,
        now: Time,
    ) -> FastPath {
        if self.suspect || packet.len() > config.max_frame {
            return FastPath::Declined(packet);
        }
        if let Some(ChunkHeader { lane, number, more }) = packet.chunk_header()
            && number == self.received[lane.index()] + 1
            && self.incoming[lane.index()].len() + packet.len() <= config.max_frame
        {
            let Packet { mut head, body } = packet;
            head.advance(FRAME_PREFIX);
            self.record_received(now);
            let chunk = Chunk { part: Frame { lane, head, body }, more };
            // This cannot fail, because the length was checked above.
            let accepted = self.accept_chunk(number, chunk, config.max_frame, delay);
            return FastPath::Chunk(accepted.unwrap_or_default());
        }
        if !self.wants_capacity
            && let Some(received) = packet.acknowledgement()
            && self.acknowledge(received, now).is_ok()
        {
            self.record_received(now);
            return FastPath::Acknowledgement;
        }
        FastPath::Declined(packet)
    }

    /// Records `number` as the last one received on the chunk's lane, makes an acknowledgement pending, and adds the
    /// chunk to its frame. After [`TooLong`] the caller must end the session.
    #[inline(always)]
    pub(super) fn accept_chunk(
        &mut self,
        number: u64,
        chunk: Chunk,
        max_frame: usize,
        delay: &AckDelay,
    ) -> Result<Accepted, TooLong> {
        let lane = chunk.part.lane.index();
        self.received[lane] = number;
        let pending_ack = self.pending_ack.get_or_insert_default();
        let is_urgent = pending_ack.add(chunk.part.len(), delay);
        let frame = self.incoming[lane].add(chunk, max_frame)?;
        Ok(Accepted { frame, is_urgent })
    }

    /// Takes the pending acknowledgement, if there is one.
    pub(crate) fn take_ack(&mut self) -> Option<Packet> {
        if !self.claim_ack() {
            return None;
        }
        Some(encode_control(&ControlMessage::Ack { received: self.received }))
    }

    /// Returns `true` if an acknowledgement is pending and may be written now. It is then no longer pending, so the
    /// caller must write it.
    #[inline]
    pub(crate) fn claim_ack(&mut self) -> bool {
        if self.report != Report::None {
            self.report = Report::Awaited;
            return false;
        }
        self.pending_ack.take().is_some()
    }

    /// Applies a cumulative acknowledgement, and returns whether it covered any new chunk.
    pub(crate) fn acknowledge(&mut self, received: PerLane, now: Time) -> Result<bool, InvalidAck> {
        let was_written = |(lane, to): (&RetransmitQueue, u64)| to <= lane.last_written();
        if !self.out.iter().zip(received).all(was_written) {
            return Err(InvalidAck);
        }
        let mut progress = false;
        for (lane, mut to) in self.out.iter_mut().zip(received) {
            if self.rules.breaks(LinkMutation::CountsOneMore) && lane.acked < to {
                to += 1;
            }
            while lane.acked < to {
                let Some(chunk) = lane.chunks.pop_front() else {
                    if self.rules.breaks(LinkMutation::CountsOneMore) {
                        return Ok(true);
                    }
                    return Err(InvalidAck);
                };
                lane.bytes -= chunk.part.len();
                lane.acked += 1;
                lane.written = lane.written.saturating_sub(1);
                progress = true;
            }
        }
        if progress {
            self.round_trip.handle_ack(received, now);
            self.liveness.record_progress(now);
        }
        Ok(progress)
    }

    /// Records the loss of the connection, after which the session ends at `resume_by`.
    pub(crate) fn detach(&mut self, resume_by: Time) {
        self.raw = None;
        self.liveness.record_detached(resume_by);
    }

    /// Continues on a new connection: discards the chunks that the peer has `received` and rewinds the write
    /// cursors, so that the rest is retransmitted.
    pub(crate) fn resume(&mut self, raw: RawId, received: PerLane, now: Time) -> Result<(), InvalidAck> {
        let written = self.sent();
        for lane in &mut self.out {
            // The peer may have received any queued chunk, because `written` covers only the last connection and an
            // earlier one may have written further. So let `acknowledge` accept them all.
            lane.written = lane.chunks.len();
        }
        if self.out.iter().zip(received).any(|(lane, to)| to < lane.acked) {
            return Err(InvalidAck);
        }
        let acknowledged =
            if self.rules.breaks(LinkMutation::WrittenIsReceived) { written } else { received };
        self.acknowledge(acknowledged, now)?;
        if !self.rules.breaks(LinkMutation::WritesNothingAgain) {
            for lane in &mut self.out {
                lane.written = 0;
            }
        }
        self.raw = Some(raw);
        self.confirmed = true;
        self.liveness.record_resumed(now);
        Ok(())
    }

    /// Records that a packet arrived, which also counts as the reply to any ping.
    pub(crate) fn record_received(&mut self, now: Time) {
        self.liveness.record_received(now);
    }

    /// Records that a ping was queued.
    pub(crate) fn pinged(&mut self, now: Time) {
        self.liveness.record_ping(now);
    }

    /// Returns when [`Session::due`] must be called next, if at all.
    pub(crate) fn deadline(&self, config: &LinkConfig) -> Option<Time> {
        self.liveness.deadline(self.status(), config)
    }

    /// Returns the most severe action that is due at `now`.
    pub(crate) fn due(&self, config: &LinkConfig, now: Time) -> Due {
        self.liveness.due(self.status(), config, now)
    }

    fn status(&self) -> Status {
        Status { outstanding: self.outstanding(), suspect: self.suspect }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn session() -> Session {
        let peer = Peer::new(NodeId::new("b").unwrap(), Incarnation::MIN);
        Session::new(peer, 1, RawId(1), Time::ZERO, LinkRules::all())
    }

    fn frame(lane: Lane, len: usize) -> Frame {
        Frame::new(lane, vec![0; len], "")
    }

    #[test]
    fn control_has_priority_and_bulk_is_not_starved() {
        let (mut s, config) = (session(), LinkConfig::default());
        for lane in [Lane::Bulk, Lane::Data, Lane::Control] {
            for _ in 0..200 {
                s.push(frame(lane, 1), &config, Time::ZERO).unwrap();
            }
        }
        let lanes: Vec<Lane> =
            std::iter::from_fn(|| s.next_chunk().map(|(_, chunk)| chunk.part.lane)).collect();
        assert!(lanes[..200].iter().all(|lane| *lane == Lane::Control));
        let bulk_before_the_last_data = lanes[200..].iter().take(200).filter(|l| **l == Lane::Bulk).count();
        assert!((1..20).contains(&bulk_before_the_last_data), "{bulk_before_the_last_data}");
        assert_eq!(lanes.len(), 600);
    }

    #[test]
    fn the_queue_is_bounded_in_frames_and_in_bytes() {
        let mut s = session();
        let config = LinkConfig { queue_frames: 2, queue_bytes: 100, ..LinkConfig::default() };
        s.push(frame(Lane::Data, 500), &config, Time::ZERO).expect("an empty lane accepts any size");
        assert!(s.push(frame(Lane::Data, 1), &config, Time::ZERO).is_err(), "the byte budget is used up");
        s.push(frame(Lane::Bulk, 1), &config, Time::ZERO).expect("an empty lane ignores the byte budget");
        s.push(frame(Lane::Control, 1), &config, Time::ZERO).expect("control has its own budget");
        s.push(frame(Lane::Control, 1), &config, Time::ZERO).expect("within the frame limit");
        assert!(s.push(frame(Lane::Control, 1), &config, Time::ZERO).is_err(), "above the frame limit");
    }

    #[test]
    fn an_acknowledgement_of_what_was_not_sent_is_refused() {
        let (mut s, config) = (session(), LinkConfig::default());
        s.push(frame(Lane::Data, 1), &config, Time::ZERO).unwrap();
        assert_eq!(s.acknowledge([0, 1, 0], Time::ZERO), Err(InvalidAck), "not written yet");
        assert_eq!(s.next_chunk().map(|(n, _)| n), Some(1));
        assert_eq!(s.acknowledge([0, 1, 0], Time::ZERO), Ok(true));
        assert_eq!(s.acknowledge([0, 1, 0], Time::ZERO), Ok(false), "a repeated acknowledgement is a no-op");
        assert_eq!(
            s.resume(RawId(2), [0, 0, 0], Time::ZERO),
            Err(InvalidAck),
            "frame 1 was already acknowledged"
        );
    }
}
