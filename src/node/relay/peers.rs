//! Small sorted sets that track the recipients of one broadcast.
//!
//! A targeted broadcast typically has two or three recipients, so two are stored inline; a flood has all
//! peers. A peer is never removed from [`Receivers`], which is how the origin avoids sending it the same
//! batch twice.

use smallvec::SmallVec;

use crate::types::Peer;

/// Number of leading items that a lookup checks by pointer identity before it falls back to binary search.
const POINTER_SCAN_LEN: usize = 4;

/// A sorted set of peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Peers(SmallVec<[Peer; 2]>);

impl Peers {
    /// Returns `true` if the peer was not yet in the set.
    pub(super) fn insert(&mut self, peer: Peer) -> bool {
        match self.0.binary_search(&peer) {
            Ok(_) => false,
            Err(at) => {
                self.0.insert(at, peer);
                true
            }
        }
    }

    /// Returns `true` if the peer was in the set.
    pub(super) fn remove(&mut self, peer: &Peer) -> bool {
        // Most sets are small and hold a clone of the same name, so pointer identity avoids string
        // comparisons.
        let near = self.0.iter().take(POINTER_SCAN_LEN).position(|other| other.ptr_eq(peer));
        let index = near.or_else(|| self.0.binary_search(peer).ok());
        index.is_some_and(|index| {
            self.0.remove(index);
            true
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Peer> {
        self.0.iter()
    }
}

/// The origin's state for one recipient of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Receiver {
    pub(super) peer: Peer,
    /// True until the peer acknowledges the frame or goes down.
    pub(super) ack_pending: bool,
    /// True once the peer has acknowledged the frame.
    acknowledged: bool,
    /// True if the peer is the router and its response is pending.
    pub(super) response_pending: bool,
}

/// All peers that a batch was sent to or is queued for, sorted. At most one is the router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Receivers(SmallVec<[Receiver; 2]>);

impl Receivers {
    /// Adds a recipient. Returns `false`, and changes nothing, if the peer was added before.
    pub(super) fn insert(&mut self, peer: Peer, response_pending: bool) -> bool {
        match self.0.binary_search_by(|receiver| receiver.peer.cmp(&peer)) {
            Ok(_) => false,
            Err(at) => {
                self.0
                    .insert(at, Receiver { peer, ack_pending: true, acknowledged: false, response_pending });
                true
            }
        }
    }

    pub(super) fn get_mut(&mut self, peer: &Peer) -> Option<&mut Receiver> {
        // The same fast path as in `Peers::remove`.
        let near = self.0.iter().take(POINTER_SCAN_LEN).position(|receiver| receiver.peer.ptr_eq(peer));
        let index = near.or_else(|| self.0.binary_search_by(|receiver| receiver.peer.cmp(peer)).ok());
        self.0.get_mut(index?)
    }

    /// Records the peer's acknowledgement. Returns `true` if it was pending.
    pub(super) fn handled(&mut self, peer: &Peer) -> bool {
        let receiver = self.get_mut(peer).filter(|receiver| receiver.ack_pending);
        receiver.is_some_and(|receiver| {
            (receiver.ack_pending, receiver.acknowledged) = (false, true);
            true
        })
    }

    /// Stops waiting for a disconnected peer. Returns `true` if its acknowledgement was pending.
    pub(super) fn lost(&mut self, peer: &Peer) -> bool {
        self.get_mut(peer).is_some_and(|receiver| std::mem::take(&mut receiver.ack_pending))
    }

    /// True if the peer was ever added, whatever its state.
    pub(super) fn contains(&self, peer: &Peer) -> bool {
        self.0.binary_search_by(|receiver| receiver.peer.cmp(peer)).is_ok()
    }

    /// Number of recipients that have acknowledged.
    pub(super) fn reached(&self) -> usize {
        self.0.iter().filter(|receiver| receiver.acknowledged).count()
    }

    /// Stops waiting for the router's response. Returns the router if its response was pending.
    pub(super) fn clear_router(&mut self) -> Option<&Receiver> {
        let receiver = self.0.iter_mut().find(|receiver| receiver.response_pending)?;
        receiver.response_pending = false;
        Some(receiver)
    }

    /// The router, while its response is pending.
    pub(super) fn router(&self) -> Option<&Peer> {
        self.0.iter().find(|receiver| receiver.response_pending).map(|receiver| &receiver.peer)
    }

    /// The recipients whose acknowledgement is pending.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Peer> {
        self.0.iter().filter(|receiver| receiver.ack_pending).map(|receiver| &receiver.peer)
    }
}

/// Tests of `Peers` against a `BTreeSet` model, and of the state transitions in `Receivers`.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn peers_behave_like_a_set(steps in prop::collection::vec((any::<bool>(), 0u64..6), 0..40)) {
            let (mut peers, mut truth) = (Peers::default(), std::collections::BTreeSet::new());
            for (add, incarnation) in steps {
                let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::new(incarnation + 1).unwrap());
                if add {
                    prop_assert_eq!(peers.insert(peer.clone()), truth.insert(peer.clone()));
                } else {
                    prop_assert_eq!(peers.remove(&peer), truth.remove(&peer));
                }
                prop_assert!(peers.iter().eq(truth.iter()));
                prop_assert_eq!(peers.is_empty(), truth.is_empty());
            }
        }
    }

    #[test]
    fn receivers_are_unique_and_track_their_ack_and_router_flags() {
        let peer = |incarnation| Peer::new(NodeId::new("a").unwrap(), Incarnation::new(incarnation).unwrap());
        let mut receivers = Receivers::default();
        assert!(receivers.insert(peer(3), false) && receivers.insert(peer(2), true));
        assert!(!receivers.insert(peer(2), false), "a duplicate must be rejected");
        assert_eq!(receivers.router(), Some(&peer(2)), "the duplicate must not clear the router flag");
        assert!(receivers.waiting().eq(&[peer(2), peer(3)]));
        assert!(receivers.handled(&peer(2)) && !receivers.handled(&peer(2)) && !receivers.handled(&peer(9)));
        assert!(receivers.waiting().eq(&[peer(3)]));
        assert_eq!(
            receivers.clear_router().map(|receiver| (receiver.peer.clone(), receiver.ack_pending)),
            Some((peer(2), false))
        );
        assert_eq!(receivers.router(), None);
        assert_eq!(receivers.clear_router(), None);
        assert!(!receivers.insert(peer(2), false), "a completed receiver must not be added again");
    }
}
