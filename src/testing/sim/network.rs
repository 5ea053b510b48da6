//! The network between simulated nodes: one link per pair, with three FIFO lanes per direction. It has no
//! clock and no delays; the schedule decides when a frame arrives.
//!
//! A session is reported up at one end first, and down at one end first. Frames are delivered only after both
//! ends have seen it up. When one end closes, the frames addressed to it are lost. The frames that it sent
//! are either lost too, or delivered until the other end closes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::delivery::gaps::Gaps;
use crate::node::Time;
use crate::node::message::{Cast, DataMessage};
use crate::node::relay::{Sent, Wire};
use crate::testing::kit::{End, Mesh};
use crate::transport::link::Links;
use crate::transport::{self, Lane, SendError};
use crate::types::{Group, NodeId, Peer};

/// A frame in flight.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Frame {
    pub(super) sent: Time,
    pub(super) head: Bytes,
    pub(super) body: Bytes,
}

/// Both directions between two places. Each array is indexed by side: 0 is the lower place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Link {
    /// The number of the current session. If it is equal at two moments at which both ends are up, no frame
    /// was lost in between.
    pub(super) session: u32,
    pub(super) ends: [End; 2],
    /// Both ends have been up at the same time in this session.
    pub(super) open: bool,
    /// The incarnations at the two ends of this session.
    pub(super) incarnations: [u64; 2],
    /// An earlier incarnation of the peer that has yet to be reported down to this end.
    pub(super) old: [Option<u64>; 2],
    /// This end suspects the peer.
    pub(super) suspect: [bool; 2],
    /// No frame from this end is delivered.
    pub(super) blocked: [bool; 2],
    /// The lanes from this end that a scripted test holds back.
    pub(super) held: [[bool; 3]; 2],
    /// This end has control or bulk messages to transmit.
    pub(super) wake: [bool; 2],
    /// The data lane has capacity again, and this end has yet to be notified.
    pub(super) capacity_freed: [bool; 2],
    /// A send on this end's data lane returned `Busy`.
    pub(super) full: [bool; 2],
    pub(super) lanes: [[VecDeque<Frame>; 3]; 2],
}

impl Link {
    /// True if neither end sees the session as up.
    pub(super) fn closed(&self) -> bool {
        !self.ends.contains(&End::Up)
    }

    /// True if the end `side` currently sees this incarnation of its peer as up.
    pub(super) fn is_up(&self, side: usize, incarnation: u64) -> bool {
        self.ends[side] == End::Up && self.incarnations[1 - side] == incarnation
    }

    /// True if both ends currently see this session as up.
    pub(super) fn connected(&self) -> bool {
        self.open && self.ends == [End::Up; 2]
    }

    fn drop_frames_from(&mut self, side: usize) {
        for lane in &mut self.lanes[side] {
            lane.clear();
        }
    }

    fn clear(&mut self) {
        self.drop_frames_from(0);
        self.drop_frames_from(1);
        self.suspect = [false; 2];
        self.blocked = [false; 2];
        self.held = [[false; 3]; 2];
        self.wake = [false; 2];
        self.capacity_freed = [false; 2];
        self.full = [false; 2];
    }

    /// Begins a new session, which neither end has seen yet.
    pub(super) fn begin(&mut self, incarnations: [u64; 2]) {
        self.clear();
        self.session += 1;
        self.ends = [End::Waiting; 2];
        self.open = false;
        self.incarnations = incarnations;
    }

    /// Closes the end `side` and drops the frames addressed to it. With `lose`, also drops the frames that it
    /// sent.
    pub(super) fn end(&mut self, side: usize, lose: bool) {
        self.ends[side] = End::Gone;
        self.suspect[side] = false;
        self.wake[side] = false;
        self.capacity_freed[side] = false;
        self.full[side] = false;
        self.drop_frames_from(1 - side);
        if lose || !self.open {
            self.drop_frames_from(side);
        }
        if self.ends[1 - side] == End::Waiting {
            self.ends[1 - side] = End::Gone;
        }
        if self.closed() {
            self.clear();
        }
    }

    /// True if this lane has a frame that may be delivered now.
    pub(super) fn may_deliver(&self, from_side: usize, lane: Lane) -> bool {
        self.open
            && self.ends[1 - from_side] == End::Up
            && !self.blocked[from_side]
            && !self.held[from_side][lane.index()]
            && !self.lanes[from_side][lane.index()].is_empty()
    }
}

pub(super) type Network = Mesh<Link>;

impl Network {
    /// Returns the send time of the oldest frame in flight.
    pub(super) fn oldest(&self) -> Option<Time> {
        let fronts = self.iter().flat_map(|link| link.lanes.iter().flatten());
        fronts.filter_map(|lane| lane.front()).map(|frame| frame.sent).min()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.iter().flat_map(|link| link.lanes.iter().flatten()).map(VecDeque::len).sum()
    }

    /// True if any end has control or bulk messages to transmit.
    pub(super) fn woken(&self) -> bool {
        self.iter().any(|link| link.wake != [false; 2])
    }

    /// True if any link is opening, closing, suspect, blocked or under back-pressure.
    pub(super) fn disturbed(&self) -> bool {
        self.iter().any(|l| {
            l.suspect != [false; 2]
                || l.blocked != [false; 2]
                || l.full != [false; 2]
                || l.capacity_freed != [false; 2]
                || l.old != [None; 2]
                || (!l.closed() && !l.connected())
        })
    }
}

/// The [`Wire`] through which one node sends data frames during one input.
pub(super) struct NodeWire<'a> {
    pub(super) net: &'a mut Network,
    pub(super) names: &'a BTreeMap<NodeId, usize>,
    pub(super) from: usize,
    /// The capacity of a data lane, in frames.
    pub(super) lane_capacity: usize,
    pub(super) now: Time,
    /// The origin, sequence number and destination place of each broadcast payload sent.
    pub(super) sent: Vec<(Peer, u64, usize)>,
    /// True if a send returned `Busy`.
    pub(super) busy: bool,
    /// The node's link layer, if it has one. The lanes of `net` then only record the frames that it accepted.
    pub(super) links: Option<&'a mut Links>,
    /// Set if the link layer accepted a frame for this place before reporting its node up, which violates the
    /// transport contract.
    pub(super) unreported: Option<usize>,
    pub(super) gaps: &'a mut Gaps,
    /// Each peer to which the node has stopped sending one of its own broadcasts, with that broadcast's sequence
    /// number.
    pub(super) abandoned: Vec<(Peer, u64)>,
}

impl NodeWire<'_> {
    /// Sends a data frame through the link layer, and records it in the reference model if it is accepted.
    fn by_link(&mut self, links_to: &Peer, place: usize, frame: Frame) -> Sent {
        let Some(links) = self.links.as_mut() else { return Sent::NoLink };
        let whole = transport::Frame { lane: Lane::Data, head: frame.head.clone(), body: frame.body.clone() };
        let (link, side) = self.net.link_mut(self.from, place);
        match links.try_send(links_to, whole, self.now) {
            Ok(()) => {
                if !link.is_up(side, links_to.incarnation.get()) {
                    self.unreported = Some(place);
                }
                link.lanes[side][Lane::Data.index()].push_back(frame);
                Sent::Accepted
            }
            Err(SendError::Busy(_)) => {
                link.full[side] = true;
                self.busy = true;
                Sent::Busy
            }
            Err(SendError::NoLink(_) | SendError::TooLarge(_)) => Sent::NoLink,
        }
    }
}

impl Wire for NodeWire<'_> {
    fn broadcast_accepted(&mut self, group: &Group) {
        if self.gaps.needs_broadcasts() {
            self.gaps.handle_broadcast(group);
        }
    }

    fn broadcast_abandoned(&mut self, peer: &Peer, cast: &Cast) {
        self.gaps.handle_abandoned(peer, cast.numbered_groups());
        self.abandoned.extend(cast.items().map(|(seq, _)| (peer.clone(), seq)));
    }

    fn absent_peers(&self) -> Vec<Peer> {
        self.gaps.absent_peers()
    }

    fn now(&self) -> Time {
        self.now
    }

    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        let Some(place) = self.names.get(&to.node).copied() else { return Sent::NoLink };
        let Ok(head) = postcard::to_allocvec(&message) else { return Sent::NoLink };
        let frame = Frame { sent: self.now, head: head.into(), body: body.clone() };
        if self.links.is_some() {
            let sent = self.by_link(to, place, frame);
            if sent != Sent::Accepted {
                return sent;
            }
        } else {
            let (link, side) = self.net.link_mut(self.from, place);
            if !link.is_up(side, to.incarnation.get()) {
                return Sent::NoLink;
            }
            let lane = &mut link.lanes[side][Lane::Data.index()];
            if lane.len() >= self.lane_capacity {
                link.full[side] = true;
                self.busy = true;
                return Sent::Busy;
            }
            lane.push_back(frame);
        }
        let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = message;
        self.sent.extend(cast.items().map(|(seq, _)| (cast.id.origin.clone(), seq, place)));
        Sent::Accepted
    }
}
