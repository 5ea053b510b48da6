//! The fast path for sending and receiving frames. It touches only the peer's session.
//!
//! Each session has a lock of its own, and the methods of the fast path take `&self`. A driver can therefore queue,
//! receive and write the frames of different peers on different threads. Every other input has `&mut self`, and takes
//! no lock.

use std::sync::PoisonError;

use super::chunks::Chunk;
use super::raw::Phase;
use super::session::{Accepted, FastPath, Report, Session};
use super::{LinkSample, Links, Packet, RawId, Time, packet};
use crate::runtime::sync::modelled::{Mutex, MutexGuard};
use crate::transport::{Frame, SendError};
use crate::types::{NodeId, NodeMap, Peer};

/// The sessions by the names of their peers.
#[derive(Debug, Default)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub(super) struct Sessions(NodeMap<Slot>);

#[derive(Debug)]
struct Slot {
    peer: Peer,
    session: Mutex<Session>,
}

impl Slot {
    fn new(session: Session) -> Self {
        Self { peer: session.peer.clone(), session: Mutex::new(session) }
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, Session> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn get_mut(&mut self) -> &mut Session {
        self.session.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(feature = "testing")]
impl Clone for Slot {
    fn clone(&self) -> Self {
        Self::new(self.lock().clone())
    }
}

impl Sessions {
    #[inline(always)]
    pub(super) fn get(&self, node: &NodeId) -> Option<MutexGuard<'_, Session>> {
        self.0.get(node).map(Slot::lock)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Session> {
        self.0.get_mut(node).map(Slot::get_mut)
    }

    pub(super) fn insert(&mut self, session: Session) {
        self.0.insert(session.peer.node.clone(), Slot::new(session));
    }

    pub(super) fn remove(&mut self, node: &NodeId) -> Option<Session> {
        self.0.remove(node).map(|slot| slot.session.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.0.values().map(|slot| &slot.peer)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Session> {
        self.0.values_mut().map(Slot::get_mut)
    }
}

/// The result of [`Links::enqueue`].
#[derive(Clone, Copy)]
pub(crate) struct Enqueued {
    /// The connection that must be written, if the session has one.
    pub(crate) raw: Option<RawId>,
    /// True if the session's timer must be armed by [`Links::handle_enqueued`].
    pub(crate) needs_timer: bool,
}

/// Describes the chunks that [`Links::take_frames`] has accepted.
pub(crate) struct Arrived {
    pub(crate) peer: Peer,
    /// True if the acknowledgement must not wait.
    pub(crate) is_urgent: bool,
    /// True if the caller must arm the acknowledgement timer with [`Links::schedule_ack`]. This holds for an urgent
    /// acknowledgement too: if the scope's callback gets stuck, the timer starts the writes that the reader has
    /// postponed until the callback returns.
    pub(crate) needs_timer: bool,
}

/// The amount of output at which [`Links::take_session_output`] stops. The last chunk may exceed `bytes`.
#[cfg(feature = "tcp-no-provider")]
#[derive(Clone, Copy)]
pub(crate) struct OutputLimit {
    pub(crate) chunks: usize,
    pub(crate) bytes: usize,
}

/// The result of [`Links::take_session_output`], which is encoded after the session has been unlocked.
#[derive(Default)]
#[cfg_attr(not(feature = "tcp-no-provider"), allow(dead_code, reason = "only TCP encodes chunks itself"))]
pub(crate) struct SessionOutput {
    pub(crate) ack: Option<packet::PerLane>,
    /// The chunks to write, each after its sequence number.
    pub(crate) chunks: Vec<(u64, Chunk)>,
    /// True if the limit on the output was reached, so that the session may have more chunks.
    pub(crate) has_more: bool,
}

impl Links {
    /// Returns the state of each session, and lets each time another frame.
    pub(crate) fn sample(&self, now: Time) -> Vec<LinkSample> {
        self.sessions.0.values().map(|slot| slot.lock().sample(now)).collect()
    }

    /// Locks the session that `raw` carries.
    #[inline]
    fn lock_session(&self, raw: RawId) -> Option<MutexGuard<'_, Session>> {
        let peer = self.raws.get(raw).filter(|state| state.phase == Phase::Live)?.peer.as_ref()?;
        self.sessions.get(&peer.node).filter(|session| session.raw == Some(raw))
    }

    /// Queues a frame, with the errors of [`Links::try_send_at`]. The caller must then call
    /// [`Links::handle_enqueued`], unless it writes the connection itself and the result needs no timer.
    #[inline]
    pub(crate) fn enqueue(
        &self,
        to: &Peer,
        frame: Frame,
        clock: impl FnOnce() -> Time,
    ) -> Result<Enqueued, SendError> {
        let is_open = |session: &MutexGuard<'_, Session>| session.peer == *to && session.reported;
        let Some(mut session) = self.sessions.get(&to.node).filter(is_open) else {
            return Err(SendError::NoLink(frame));
        };
        if frame.len() > self.config.max_frame {
            return Err(SendError::TooLarge(frame));
        }
        // If frames are already outstanding, one more changes no deadline.
        let is_first = !session.outstanding();
        let needs_clock = is_first || session.times_next_frame();
        let now = if needs_clock { self.timers.now().max(clock()) } else { self.timers.now() };
        session.push(frame, &self.config, now).map_err(SendError::Busy)?;
        Ok(Enqueued {
            raw: session.raw,
            needs_timer: is_first && !session.is_armed_for_send(&self.config, now),
        })
    }

    /// Marks the connection to `to` as having output, and arms the session's timer if necessary.
    pub(crate) fn handle_enqueued(&mut self, to: &Peer, enqueued: Enqueued) {
        let Some(session) = self.sessions.get_mut(&to.node) else { return };
        if let Some(raw) = session.raw {
            self.raws.mark_dirty(raw);
        }
        if enqueued.needs_timer {
            self.timers.arm_session(session, &self.config);
        }
    }

    /// Handles `packets` by [`Session::try_fast_path`], and moves the completed frames into `frames`. Stops at the
    /// first packet that the fast path declines, and returns it. No effect may be pending, or these frames would reach
    /// the scope before it.
    ///
    /// If a chunk has arrived, the peer gets no acknowledgement until [`Links::handle_reported`]. The peer therefore
    /// suspects this node if the scope's callback gets stuck.
    #[inline]
    pub(crate) fn take_frames(
        &self,
        raw: RawId,
        packets: &mut impl Iterator<Item = Packet>,
        frames: &mut Vec<Frame>,
        now: Time,
    ) -> (Option<Arrived>, Option<Packet>) {
        let Some(mut session) = self.lock_session(raw) else { return (None, packets.next()) };
        let now = self.timers.now().max(now);
        let mut has_chunk = false;
        let mut is_any_urgent = false;
        let mut declined = None;
        for packet in packets {
            match session.try_fast_path(packet, &self.config, self.timers.acks().delay(), now) {
                FastPath::Chunk(Accepted { frame, is_urgent }) => {
                    if let Some(frame) = frame {
                        frames.push(frame);
                    }
                    has_chunk = true;
                    is_any_urgent |= is_urgent;
                }
                FastPath::Acknowledgement => {}
                FastPath::Declined(packet) => {
                    declined = Some(packet);
                    break;
                }
            }
        }
        if !has_chunk {
            return (None, declined);
        }
        session.report = Report::Running;
        let needs_timer = self.timers.acks().due().is_none();
        let arrived = Arrived { peer: session.peer.clone(), is_urgent: is_any_urgent, needs_timer };
        (Some(arrived), declined)
    }

    /// Records that the scope has the frames of [`Links::take_frames`]. Returns `true` if a writer was denied the
    /// acknowledgement meanwhile, so that the caller must have it written.
    #[inline]
    pub(crate) fn handle_reported(&self, peer: &Peer) -> bool {
        let Some(mut session) = self.sessions.get(&peer.node) else { return false };
        let report = std::mem::replace(&mut session.report, Report::None);
        report == Report::Awaited
    }

    /// Takes the acknowledgement and the chunks that [`Links::poll_output`] would return, up to `limit`. Returns
    /// `false`, and takes nothing, while `poll_output` has a control message or a close to return first.
    #[cfg(feature = "tcp-no-provider")]
    #[inline]
    pub(crate) fn take_session_output(
        &self,
        raw: RawId,
        limit: OutputLimit,
        into: &mut SessionOutput,
    ) -> bool {
        into.has_more = false;
        let Some(state) = self.raws.get(raw) else { return true };
        if !state.out.is_empty() || state.pong.is_some() || state.phase == Phase::Closing {
            return false;
        }
        let session = state.peer.as_ref().and_then(|peer| self.sessions.get(&peer.node));
        let Some(mut session) = session.filter(|session| session.raw == Some(raw)) else { return true };
        into.ack = if session.claim_ack() { Some(session.received) } else { None };
        let mut bytes_left = limit.bytes;
        while session.confirmed
            && !into.has_more
            && let Some((number, chunk)) = session.next_chunk()
        {
            bytes_left = bytes_left.saturating_sub(chunk.part.len());
            into.chunks.push((number, chunk.clone()));
            into.has_more = bytes_left == 0 || into.chunks.len() >= limit.chunks;
        }
        true
    }
}
