//! The state of one session: retransmission queues, receive counters and liveness deadlines. The handshake is
//! in the parent module.
//!
//! Each lane numbers its chunks from 1, where a frame that was not split counts as one chunk. Invariants:
//! * A chunk stays queued until a cumulative acknowledgement covers it.
//! * The write cursor returns to the first unacknowledged chunk only in [`Session::resume`]. That is the only
//!   source of retransmissions.
//! * A chunk waits for at most `stall_timeout + ping_timeout + reconnect_grace` without any acknowledgement
//!   progress, however often the session reconnects. The router's `tombstone_ttl` relies on this bound.

use std::collections::VecDeque;

use bytes::Buf;

use super::ack::{AckDelay, PendingAck};
use super::chunks::{Chunk, Reassembler, split};
use super::packet::{ControlMessage, FRAME_PREFIX, Packet, PerLane, encode_control};
use super::{DownReason, LinkConfig, LinkMutation, LinkRules, RawId, Time};
use crate::timing::earliest;
use crate::transport::{Frame, Lane};
use crate::types::Peer;

/// The number of consecutive chunks that may overtake a waiting bulk chunk before it is written.
const MAX_OVERTAKES: u32 = 64;

/// The send queue of one lane, which doubles as its retransmission buffer.
#[derive(Debug, Default)]
#[cfg_attr(feature = "testing", derive(Clone))]
struct SendQueue {
    /// The unacknowledged chunks, numbered from `acked + 1`.
    frames: VecDeque<Chunk>,
    acked: u64,
    /// How many of `frames` have been written on the current connection.
    written: usize,
    bytes: usize,
}

/// A session with one incarnation of a peer.
#[derive(Debug)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub(crate) struct Session {
    pub(crate) peer: Peer,
    pub(crate) id: u64,
    /// The connection that currently carries the session.
    pub(crate) raw: Option<RawId>,
    /// True once the remote router knows of the session, so that frames may be written.
    pub(crate) confirmed: bool,
    /// True once the driver has taken the session's `Effect::Up`, so that frames may be accepted.
    pub(crate) reported: bool,
    /// The last sequence number received on each lane.
    pub(crate) received: PerLane,
    /// The partly received frame of each lane.
    pub(crate) incoming: [Reassembler; 3],
    pub(super) pending_ack: Option<PendingAck>,
    pub(super) report: Report,
    pub(crate) suspect: bool,
    /// True once the peer has announced its shutdown, with no frame missing.
    pub(crate) leaving: bool,
    /// True if a sender got `Busy`, so that the next progress must emit `Effect::Room`.
    pub(crate) wants_capacity: bool,
    /// The time for which the session's timer is armed.
    pub(crate) armed: Option<Time>,
    rules: LinkRules,
    out: [SendQueue; 3],
    /// Consecutive chunks written while a lower-priority lane was waiting.
    overtakes: u32,
    /// When the last packet arrived.
    last_received_at: Time,
    /// The latest of: acknowledgement progress, the queues becoming non-empty, and resumption.
    progress_at: Time,
    /// Like `progress_at`, but not reset by resumption alone. Otherwise a series of connections that each
    /// break before delivering anything would hold frames forever.
    unacked_since: Time,
    /// When the latest ping was sent, if no packet has arrived since.
    ping_at: Option<Time>,
    /// When the latest ping was sent, answered or not.
    last_ping_at: Time,
    /// While the session has no connection, the time by which it must resume.
    resume_by: Option<Time>,
}

/// The state of a report of the session's frames, during which its connection can be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    None,
    Running,
    /// Running, and an acknowledgement waits for its end.
    Awaited,
}

/// The result of [`Session::take_usual`].
pub(super) enum Taken {
    /// With the frame that it completes, and `true` if its acknowledgement must not wait.
    Chunk(Option<Frame>, bool),
    Acknowledgement,
    Other(Packet),
}

/// The action that a session's timer requires.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Nothing,
    Ping,
    /// Report the peer suspect and ping it.
    Suspect,
    Down(DownReason),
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
            last_received_at: now,
            progress_at: now,
            unacked_since: now,
            ping_at: None,
            last_ping_at: now,
            resume_by: None,
        }
    }

    /// Returns `true` if the timer is due no later than any deadline that a frame queued at `now` can cause.
    pub(crate) fn is_armed_for_send(&self, config: &LinkConfig, now: Time) -> bool {
        let shortest = config.suspect_after.min(config.ping_timeout).min(config.stall_timeout);
        !self.suspect && self.armed.is_some_and(|armed| armed <= now + shortest)
    }

    /// Returns `true` if any chunk is queued or unacknowledged.
    pub(crate) fn outstanding(&self) -> bool {
        self.out.iter().any(|lane| !lane.frames.is_empty())
    }

    /// Returns `true` if an acknowledgement or a chunk waits to be written.
    pub(super) fn has_output(&self) -> bool {
        self.pending_ack.is_some() || self.out.iter().any(|lane| lane.written < lane.frames.len())
    }

    /// Returns the last sequence number written on each lane.
    pub(crate) fn sent(&self) -> PerLane {
        self.out.each_ref().map(|lane| lane.acked + lane.written as u64)
    }

    /// Returns the number of queued and unacknowledged chunks.
    pub(crate) fn queued(&self) -> usize {
        self.out.iter().map(|lane| lane.frames.len()).sum()
    }

    /// Queues a frame, or returns it if the queue is full. The control lane has its own byte budget, so it
    /// stays usable when the other lanes are full.
    pub(crate) fn push(&mut self, frame: Frame, config: &LinkConfig, now: Time) -> Result<(), Frame> {
        let others: usize = match frame.lane {
            Lane::Control => self.out[0].bytes,
            Lane::Data | Lane::Bulk => self.out[1].bytes + self.out[2].bytes,
        };
        let outstanding = self.outstanding();
        let lane = &mut self.out[frame.lane.index()];
        let too_many = lane.frames.len() >= config.queue_frames;
        let too_large = others > 0 && others.saturating_add(frame.len()) > config.queue_bytes;
        // An empty lane accepts any frame, or one longer than `queue_bytes` could never be sent.
        if too_many || (too_large && !lane.frames.is_empty()) {
            self.wants_capacity = true;
            return Err(frame);
        }
        lane.bytes += frame.len();
        if frame.len() <= config.piece_bytes {
            lane.frames.push_back(Chunk { part: frame, more: false });
        } else {
            lane.frames.extend(split(frame, config.piece_bytes));
        }
        if !outstanding {
            (self.progress_at, self.unacked_since) = (now, now);
        }
        Ok(())
    }

    /// Returns all unacknowledged chunks. Only for [`LinkMutation::QueueOutlives`].
    pub(crate) fn unacked(&self) -> Vec<Chunk> {
        self.out.iter().flat_map(|lane| lane.frames.iter().cloned()).collect()
    }

    /// Queues the chunks of an earlier session. Only for [`LinkMutation::QueueOutlives`].
    pub(crate) fn inherit(&mut self, unacked: Vec<Chunk>) {
        for chunk in unacked {
            let lane = &mut self.out[chunk.part.lane.index()];
            lane.bytes += chunk.part.len();
            lane.frames.push_back(chunk);
        }
    }

    /// Returns the next chunk to write, with its sequence number, and marks it written.
    ///
    /// The control lane has strict priority. Data precedes bulk, but yields to it after [`MAX_OVERTAKES`]
    /// chunks.
    #[inline]
    pub(crate) fn next_chunk(&mut self) -> Option<(u64, &Chunk)> {
        let mut waiting = self.out.iter().enumerate().filter(|(_, lane)| lane.written < lane.frames.len());
        let first = waiting.next()?.0;
        let second = waiting.next().map(|(index, _)| index);
        let index = match second {
            Some(second) if first > 0 && self.overtakes >= MAX_OVERTAKES => second,
            _ => first,
        };
        self.overtakes = if second.is_some() && index == first { self.overtakes + 1 } else { 0 };
        let lane = &mut self.out[index];
        let chunk = lane.frames.get(lane.written)?;
        lane.written += 1;
        Some((lane.acked + lane.written as u64, chunk))
    }

    /// Takes the two usual packets: a valid chunk that is the next on its lane, and an acknowledgement that has no effect.
    #[inline(always)]
    pub(super) fn take_usual(
        &mut self,
        packet: Packet,
        config: &LinkConfig,
        delay: &AckDelay,
        now: Time,
    ) -> Taken {
        if self.suspect || packet.len() > config.max_frame {
            return Taken::Other(packet);
        }
        if let Some((lane, number, more)) = packet.chunk()
            && number == self.received[lane.index()] + 1
            && self.incoming[lane.index()].len() + packet.len() <= config.max_frame
        {
            let Packet { mut head, body } = packet;
            head.advance(FRAME_PREFIX);
            self.record_received(now);
            self.received[lane.index()] = number;
            let urgent = self.pending_ack.get_or_insert_default().add(head.len() + body.len(), delay);
            let chunk = Chunk { part: Frame { lane, head, body }, more };
            return Taken::Chunk(
                self.incoming[lane.index()].add(chunk, config.max_frame).ok().flatten(),
                urgent,
            );
        }
        if !self.wants_capacity
            && let Some(received) = packet.acknowledgement()
            && self.acknowledge(received, now).is_ok()
        {
            self.record_received(now);
            return Taken::Acknowledgement;
        }
        Taken::Other(packet)
    }

    /// Takes the pending acknowledgement, if there is one.
    pub(crate) fn take_ack(&mut self) -> Option<Packet> {
        self.claim_ack().then(|| encode_control(&ControlMessage::Ack { received: self.received }))
    }

    /// Returns `true` if an acknowledgement is pending and may be written now, which the caller must do.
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
        let possible = |(lane, to): (&SendQueue, u64)| to <= lane.acked + lane.written as u64;
        if !self.out.iter().zip(received).all(possible) {
            return Err(InvalidAck);
        }
        let mut progress = false;
        for (lane, to) in self.out.iter_mut().zip(received) {
            let to = to + u64::from(self.rules.breaks(LinkMutation::CountsOneMore) && lane.acked < to);
            while lane.acked < to {
                let Some(frame) = lane.frames.pop_front() else {
                    let mutated = self.rules.breaks(LinkMutation::CountsOneMore);
                    return if mutated { Ok(true) } else { Err(InvalidAck) };
                };
                lane.bytes -= frame.part.len();
                lane.acked += 1;
                lane.written = lane.written.saturating_sub(1);
                progress = true;
            }
        }
        if progress {
            (self.progress_at, self.unacked_since) = (now, now);
        }
        Ok(progress)
    }

    /// Records the loss of the connection, after which the session ends at `resume_by`.
    pub(crate) fn detach(&mut self, resume_by: Time) {
        self.raw = None;
        self.resume_by = Some(resume_by);
        self.ping_at = None;
    }

    /// Continues on a new connection: discards the chunks that the peer has `received` and rewinds the write
    /// cursors, so that the rest is retransmitted.
    pub(crate) fn resume(&mut self, raw: RawId, received: PerLane, now: Time) -> Result<(), InvalidAck> {
        let written = self.sent();
        for lane in &mut self.out {
            // The peer may have received any queued chunk: an earlier rewind has erased how far the
            // connections before it had written.
            lane.written = lane.frames.len();
        }
        if self.out.iter().zip(received).any(|(lane, to)| to < lane.acked) {
            return Err(InvalidAck);
        }
        let mutated = self.rules.breaks(LinkMutation::WrittenIsReceived);
        self.acknowledge(if mutated { written } else { received }, now)?;
        for lane in self.out.iter_mut().filter(|_| !self.rules.breaks(LinkMutation::WritesNothingAgain)) {
            lane.written = 0;
        }
        self.raw = Some(raw);
        self.confirmed = true;
        self.resume_by = None;
        self.ping_at = None;
        self.last_received_at = now;
        self.progress_at = now;
        Ok(())
    }

    /// Records that a packet arrived, which also counts as the reply to any ping.
    pub(crate) fn record_received(&mut self, now: Time) {
        self.last_received_at = now;
        self.ping_at = None;
    }

    /// Records that a ping was queued.
    pub(crate) fn pinged(&mut self, now: Time) {
        self.ping_at = Some(now);
        self.last_ping_at = now;
    }

    /// Returns the time from which silence counts towards `ping_timeout`, or `None` if no reply is due. With
    /// a `ping_interval`, silence always counts.
    fn silent_since(&self, config: &LinkConfig) -> Option<Time> {
        if config.ping_interval.is_some() {
            return Some(self.last_received_at);
        }
        let stuck = self.outstanding().then_some(self.progress_at);
        let due = earliest(self.ping_at, stuck)?;
        Some(due.max(self.last_received_at))
    }

    /// Returns when the next ping is due. An idle peer is pinged once. A suspect peer with outstanding frames
    /// is pinged repeatedly, because the ping lets it detect a loss and can itself be lost.
    fn next_ping(&self, config: &LinkConfig) -> Option<Time> {
        let reminder = config.ping_interval.unwrap_or(config.suspect_after);
        let remind = (self.suspect && self.outstanding()).then_some(self.last_ping_at + reminder);
        let idle =
            config.ping_interval.filter(|_| self.ping_at.is_none()).map(|wait| self.last_received_at + wait);
        earliest(remind, idle)
    }

    /// Returns when the peer becomes suspect, unless it responds first.
    fn suspect_deadline(&self, config: &LinkConfig) -> Option<Time> {
        let stuck = self.outstanding().then_some(self.progress_at);
        let since = earliest(self.ping_at, stuck).filter(|_| !self.suspect)?;
        Some(since + config.suspect_after)
    }

    /// Returns when the session ends as stalled, unless an acknowledgement arrives first.
    fn stall_deadline(&self, config: &LinkConfig) -> Option<Time> {
        let plain = self.outstanding().then_some(self.progress_at + config.stall_timeout);
        earliest(plain, self.total_stall_deadline(config))
    }

    /// Returns the stall deadline across reconnects. It allows for the worst case of one connection that
    /// stalls, then falls silent, and is replaced at the end of the grace period.
    fn total_stall_deadline(&self, config: &LinkConfig) -> Option<Time> {
        let longest = config.stall_timeout + config.ping_timeout + config.reconnect_grace;
        self.outstanding().then_some(self.unacked_since + longest)
    }

    /// Returns when [`Session::due`] must be called next, if at all.
    pub(crate) fn deadline(&self, config: &LinkConfig) -> Option<Time> {
        if let Some(at) = self.resume_by {
            return earliest(Some(at), self.total_stall_deadline(config));
        }
        let silence = self.silent_since(config).map(|at| at + config.ping_timeout);
        let liveness =
            earliest(silence, earliest(self.suspect_deadline(config), self.stall_deadline(config)));
        earliest(self.next_ping(config), liveness)
    }

    /// Returns the most severe action that is due at `now`.
    pub(crate) fn due(&self, config: &LinkConfig, now: Time) -> Due {
        let reached = |at: Option<Time>| at.is_some_and(|at| now >= at);
        if let Some(at) = self.resume_by {
            return if now >= at {
                Due::Down(DownReason::NoConnection)
            } else if reached(self.total_stall_deadline(config)) {
                Due::Down(DownReason::Stalled)
            } else {
                Due::Nothing
            };
        }
        if reached(self.silent_since(config).map(|at| at + config.ping_timeout)) {
            Due::Down(DownReason::Silent)
        } else if reached(self.stall_deadline(config)) {
            Due::Down(DownReason::Stalled)
        } else if reached(self.suspect_deadline(config)) {
            Due::Suspect
        } else if reached(self.next_ping(config)) {
            Due::Ping
        } else {
            Due::Nothing
        }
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
