//! The relay's [`Wire`]: queues its data frames, and encodes and sends them once the node is unlocked.

use std::borrow::Borrow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use smallvec::SmallVec;

use super::Driver;
use super::send_queue::Flushed;
use super::session::Session;
use crate::node::Time;
use crate::node::message::{Cast, DataMessage};
use crate::node::relay::{Body, Sent, Wire};
use crate::transport::{Frame, Lane, SendError};
use crate::types::{Group, Peer};
use crate::wire;

/// A data frame before its encoding.
pub(super) struct DataFrame {
    message: DataMessage,
    body: Body,
}

/// Sends the frames of one input when it is dropped, so the caller must hold no lock then.
pub(crate) struct Out<'a> {
    driver: &'a Driver,
    /// The sessions whose queues must be flushed. One may be listed several times.
    touched: SmallVec<[Arc<Session>; 4]>,
}

impl<'a> Out<'a> {
    #[inline]
    pub(super) fn new(driver: &'a Driver) -> Self {
        Self { driver, touched: SmallVec::new() }
    }

    /// Offers the frames that the transport has refused again. It does not report that it has capacity.
    pub(super) fn retry(&mut self, sessions: impl IntoIterator<Item = Arc<Session>>) {
        self.touched.extend(sessions);
    }

    /// Sends the queued frames. Returns `true` if that has given the node an input, whose effects must be carried out.
    pub(super) fn flush(&mut self) -> bool {
        let (driver, mut reopened, mut index) = (self.driver, false, 0);
        while let Some(session) = self.touched.get(index) {
            index += 1;
            // After `NoLink`, the end of the session discards the frame.
            let send =
                |it: &DataFrame| driver.send_data(&session.peer, &it.message, &it.body) == Sent::Accepted;
            match session.data.flush(send) {
                Flushed::Done => {}
                Flushed::Blocked => driver.data_blocked.store(true, Ordering::Release),
                Flushed::Reopened => {
                    let peer = session.peer.clone();
                    self.touched.drain(..std::mem::take(&mut index));
                    driver.node.handle_room(&peer, self);
                    reopened = true;
                }
            }
        }
        self.touched.clear();
        reopened
    }

    #[inline]
    fn push(&mut self, to: &Peer, message: &DataMessage<&Cast>, body: impl FnOnce() -> Body) -> Sent {
        if !self.driver.carrier.defers {
            return self.driver.send_data(to, message, &body());
        }
        let frame = || {
            let message = match *message {
                DataMessage::Route { cast, hash, sent_to } => {
                    DataMessage::Route { cast: cast.clone(), hash, sent_to }
                }
                DataMessage::Deliver { cast, targeted } => {
                    DataMessage::Deliver { cast: cast.clone(), targeted }
                }
            };
            DataFrame { message, body: body() }
        };
        // Looked up for each frame, because a session may be replaced between two inputs of the node.
        let Some(session) = self.driver.sessions.get(to) else { return Sent::NoLink };
        if self.touched.last().is_none_or(|last| !Arc::ptr_eq(last, &session)) {
            self.touched.push(session.clone());
        }
        session.data.push(frame)
    }
}

impl Drop for Out<'_> {
    #[inline]
    fn drop(&mut self) {
        if !self.touched.is_empty() {
            self.flush();
        }
    }
}

impl Wire for Out<'_> {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        self.push(to, &message, || Body::ready(body.clone()))
    }

    fn try_send_lazily(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Body) -> Sent {
        self.push(to, &message, || body.clone())
    }

    fn records_broadcasts(&self) -> bool {
        self.driver.gaps.needs_broadcasts()
    }

    fn broadcast_accepted(&mut self, group: &Group) {
        self.driver.gaps.broadcast_accepted(group);
    }

    fn broadcast_abandoned(&mut self, peer: &Peer, cast: &Cast) {
        self.driver.gaps.broadcast_abandoned(peer, cast);
    }

    fn absent_peers(&self) -> Vec<Peer> {
        self.driver.gaps.absent_peers()
    }

    fn now(&self) -> Time {
        self.driver.now()
    }
}

impl Driver {
    /// Encodes a data frame, and offers it to the transport.
    fn send_data(&self, to: &Peer, message: &DataMessage<impl Borrow<Cast>>, body: &Body) -> Sent {
        let Some(head) = wire::encode_data(message) else { return Sent::NoLink };
        let mut sent = self.offer(to, Frame::new(Lane::Data, head, body.bytes().clone()));
        // The limits were checked against `max_frame` at the start, so the transport breaks its contract.
        if let Some(Err(SendError::TooLarge(frame))) = &sent {
            self.refused_as_too_large(to, frame);
            if self.carrier.defers {
                // An undecodable frame takes this one's number, and makes the peer tell its members of a gap.
                sent = self.offer(to, Frame::new(Lane::Data, Bytes::from_static(&[0]), Bytes::new()));
            }
        }
        match sent {
            Some(Ok(())) => Sent::Accepted,
            None | Some(Err(SendError::Busy(_))) => Sent::Busy,
            Some(Err(SendError::NoLink(_) | SendError::TooLarge(_))) => Sent::NoLink,
        }
    }
}
