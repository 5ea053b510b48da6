//! The recipients of one batch that this node has started and retains until it is acknowledged, as a small sorted set.
//!
//! A broadcast that is routed by a table typically has one or two recipients, which are stored inline; a flood has all
//! peers. A peer is never removed, which is how the origin avoids sending it the same batch twice.

use smallvec::SmallVec;

use super::Places;
use super::origin::FrameKind;
use crate::types::Peer;

/// Up to this many items, a scan is faster than a binary search.
const SCAN_LEN: usize = 8;

/// The origin's state for one recipient of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Receiver {
    pub(super) peer: Peer,
    pub(super) kind: FrameKind,
    /// The broadcasts that the peer has not acknowledged.
    pub(super) pending: Places,
    /// True if the origin gave up on the peer before it acknowledged the whole frame: its link closed, or it was
    /// skipped after being suspect for too long.
    pub(super) lost: bool,
    /// True if the peer is the router and its response is pending.
    pub(super) response_pending: bool,
    /// True while the batch counts against the peer's budget, the limit on the broadcasts that may wait for it.
    pub(super) charged: bool,
}

impl Receiver {
    /// The broadcasts for which an acknowledgement is still expected.
    pub(super) fn expected(&self) -> Places {
        if self.lost { Places::NONE } else { self.pending }
    }
}

/// All peers that a batch was sent to or is queued for, sorted. At most one is the router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Receivers(SmallVec<[Receiver; 2]>);

impl Receivers {
    /// Adds a recipient. Returns `false`, and changes nothing, if the peer was added before.
    pub(super) fn insert(&mut self, peer: Peer, kind: FrameKind) -> bool {
        let Err(at) = self.0.binary_search_by(|receiver| receiver.peer.cmp(&peer)) else { return false };
        let pending = Places::ALL;
        let response_pending = kind.is_route();
        self.0.insert(at, Receiver { peer, kind, pending, lost: false, response_pending, charged: false });
        true
    }

    pub(super) fn get(&self, peer: &Peer) -> Option<&Receiver> {
        self.0.get(self.index(peer)?)
    }

    pub(super) fn get_mut(&mut self, peer: &Peer) -> Option<&mut Receiver> {
        let index = self.index(peer)?;
        self.0.get_mut(index)
    }

    fn index(&self, peer: &Peer) -> Option<usize> {
        match self.0.len() {
            ..=SCAN_LEN => self.0.iter().position(|receiver| receiver.peer == *peer),
            _ => self.0.binary_search_by(|receiver| receiver.peer.cmp(peer)).ok(),
        }
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Receiver> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Receiver> {
        self.0.iter_mut()
    }

    /// Records that the peer has acknowledged all broadcasts except `pending`.
    pub(super) fn acknowledge(&mut self, peer: &Peer, pending: Places) {
        if let Some(receiver) = self.get_mut(peer).filter(|receiver| !receiver.lost) {
            receiver.pending = receiver.pending & pending;
        }
    }

    /// Stops waiting for a disconnected peer. Returns `true` if an acknowledgement was expected.
    pub(super) fn lose(&mut self, peer: &Peer) -> bool {
        let Some(receiver) = self.get_mut(peer) else { return false };
        if receiver.expected().is_empty() {
            return false;
        }
        receiver.lost = true;
        true
    }

    /// The router, while its response is pending.
    pub(super) fn router(&self) -> Option<&Receiver> {
        self.0.iter().find(|receiver| receiver.response_pending)
    }

    /// The recipients from which an acknowledgement is expected.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Receiver> {
        self.0.iter().filter(|receiver| !receiver.expected().is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::super::origin::RouteRequest;
    use super::*;
    use crate::types::{Incarnation, NodeId};
    use crate::view::ViewHash;

    #[test]
    fn receivers_are_unique_and_track_their_acknowledgements() {
        let peer = |incarnation| Peer::new(NodeId::new("a").unwrap(), Incarnation::new(incarnation).unwrap());
        let route = FrameKind::Route(RouteRequest { hash: ViewHash::UNSETTLED, sent_to: None });
        let deliver = FrameKind::Deliver { targeted: false };
        let waiting = |all: &Receivers| all.waiting().map(|it| it.peer.clone()).collect::<Vec<_>>();
        let mut receivers = Receivers::default();
        assert!(receivers.insert(peer(3), deliver) && receivers.insert(peer(2), route));
        assert!(!receivers.insert(peer(2), deliver), "a duplicate must be rejected");
        assert_eq!(receivers.router().map(|it| &it.peer), Some(&peer(2)));
        receivers.acknowledge(&peer(2), Places::one(1));
        assert_eq!(waiting(&receivers), [peer(2), peer(3)]);
        receivers.acknowledge(&peer(2), Places::one(0));
        assert_eq!(waiting(&receivers), [peer(3)], "an acknowledgement is never revoked");
        assert!(receivers.lose(&peer(3)) && !receivers.lose(&peer(3)) && !receivers.lose(&peer(2)));
        assert_eq!(waiting(&receivers), []);
        assert!(!receivers.insert(peer(3), deliver), "a lost receiver must not be added again");
    }
}
