//! The relay's [`Wire`]: queues its data frames, and encodes and sends them once the node is unlocked.
//!
//! Through the `Wire`, the relay also tells the gap tracker which broadcasts a disconnected peer misses, so that the
//! peer's members can be told later.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::Driver;
use super::carrier::Carrier;
use super::flush_queue::Flushed;
use super::session::Session;
use crate::node::Time;
use crate::node::message::{Cast, DataMessage};
use crate::node::relay::{Body, Sent, Wire};
use crate::transport::{Frame, Lane, SendError};
use crate::types::{BroadcastId, Group, Peer};
use crate::wire;

/// A data frame before its encoding.
pub(super) struct DataFrame {
    message: DataMessage,
    body: Body,
    allows_late_ack: bool,
}

/// Sends the frames of one input when it is dropped, so the caller must hold no lock then.
pub(crate) struct Out<'a> {
    driver: &'a Driver,
    /// The sessions whose queues must be flushed. One may be listed several times.
    touched: SmallVec<[Arc<Session>; 4]>,
    /// The broadcast whose frames allow a late acknowledgement.
    unhurried: Option<BroadcastId>,
}

impl<'a> Out<'a> {
    #[inline]
    pub(super) fn new(driver: &'a Driver) -> Self {
        Self { driver, touched: SmallVec::new(), unhurried: None }
    }

    /// Makes the next flush offer the refused frames of `sessions` again. A transport does not report that it has
    /// capacity again, so the driver must retry.
    pub(super) fn retry(&mut self, sessions: impl IntoIterator<Item = Arc<Session>>) {
        self.touched.extend(sessions);
    }

    /// Sends the queued frames. Returns `true` if that has given the node an input, whose effects must be carried out.
    pub(super) fn flush(&mut self) -> bool {
        let driver = self.driver;
        let mut reopened = false;
        let mut index = 0;
        while let Some(session) = self.touched.get(index) {
            index += 1;
            // After `NoLink`, the end of the session discards the frame.
            let send = |frame: &DataFrame| {
                let DataFrame { message, body, allows_late_ack } = frame;
                let head = if *allows_late_ack {
                    wire::encode_unhurried_data(message)
                } else {
                    wire::encode_data(message)
                };
                send_data(&driver.carrier, &session.peer, head, body) == Sent::Accepted
            };
            match session.data_queue().flush(send) {
                Flushed::Done => {}
                Flushed::Blocked => driver.sessions.set_data_blocked(),
                Flushed::Reopened => {
                    let peer = session.peer.clone();
                    self.touched.drain(..index);
                    index = 0;
                    driver.node.handle_room(&peer, self);
                    reopened = true;
                }
            }
        }
        self.touched.clear();
        reopened
    }

    /// Queues a data frame in the session with `to`, for the next flush. Sends it at once instead if the transport
    /// allows no deferred sends.
    #[inline]
    fn push(&mut self, to: &Peer, message: &DataMessage<&Cast>, body: impl FnOnce() -> Body) -> Sent {
        if !self.driver.carrier.allows_deferred_sends() {
            return send_data(&self.driver.carrier, to, wire::encode_data(message), &body());
        }
        let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = *message;
        let allows_late_ack = self.unhurried.as_ref() == Some(&cast.id);
        let frame = || {
            let message = match *message {
                DataMessage::Route { cast, hash, sent_to } => {
                    DataMessage::Route { cast: cast.clone(), hash, sent_to }
                }
                DataMessage::Deliver { cast, targeted } => {
                    DataMessage::Deliver { cast: cast.clone(), targeted }
                }
            };
            DataFrame { message, body: body(), allows_late_ack }
        };
        // Looked up for each frame, because a session may be replaced between two inputs of the node.
        let sent = self.driver.sessions.with(to, |session| {
            if self.touched.last().is_none_or(|last| !Arc::ptr_eq(last, session)) {
                self.touched.push(session.clone());
            }
            session.data_queue().push(frame)
        });
        sent.unwrap_or(Sent::NoLink)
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

    fn allow_late_acks(&mut self, id: &BroadcastId) {
        self.unhurried = Some(id.clone());
    }

    fn records_broadcasts(&self) -> bool {
        self.driver.gaps.needs_broadcasts()
    }

    fn broadcast_accepted(&mut self, group: &Group) {
        self.driver.gaps.broadcast_accepted(group);
    }

    fn broadcast_abandoned(&mut self, peer: &Peer, broadcast: &Cast) {
        self.driver.gaps.broadcast_abandoned(peer, broadcast);
    }

    fn absent_peers(&self) -> Vec<Peer> {
        self.driver.gaps.absent_peers()
    }

    fn now(&self) -> Time {
        self.driver.now()
    }
}

/// Offers a data frame to the transport. `head` is `None` if it could not be encoded.
fn send_data(carrier: &Carrier, to: &Peer, head: Option<Bytes>, body: &Body) -> Sent {
    let Some(head) = head else { return Sent::NoLink };
    let mut sent = carrier.offer(to, Frame::new(Lane::Data, head, body.bytes().clone()));
    // The limits were checked against `max_frame` at the start, so the transport breaks its contract.
    if let Some(Err(SendError::TooLarge(frame))) = &sent {
        carrier.record_too_large(to, frame);
        if carrier.allows_deferred_sends() {
            // The relay has numbered the frame already. An undecodable frame takes that number, and makes the peer tell
            // its members that they may have missed messages.
            sent = carrier.offer(to, Frame::new(Lane::Data, Bytes::from_static(&[0]), Bytes::new()));
        }
    }
    match sent {
        Some(Ok(())) => Sent::Accepted,
        None | Some(Err(SendError::Busy(_))) => Sent::Busy,
        Some(Err(SendError::NoLink(_) | SendError::TooLarge(_))) => Sent::NoLink,
    }
}
