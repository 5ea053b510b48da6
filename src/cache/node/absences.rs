//! The evidence for the loss policy: which former participants have ended, and which may be given up.
//!
//! ```text
//!                 leaves the view            grace period over, on the majority side
//!  participant ──────────────────▶ absent ──────────────────────────────────────────▶ given up
//!       └── says goodbye, or a later incarnation is in the view (from any state) ───▶ ended
//! ```
//!
//! # Invariants
//! * A participant is never absent, given up or ended. A peer that returns starts afresh.
//! * The *stable view* follows the participants only while no peer is absent. Nodes that join one side of a
//!   network split therefore cannot turn it into a majority.
//! * A side has the majority if more members of the stable view are in its view than are absent. A member
//!   that has ended and not returned counts for neither side.
//!
//! A node that joins has not seen the departures, but may have to take over a partition. Its peers therefore
//! send it their [`Departures`].

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CacheNode, Message};
use crate::cache::config::LossPolicy;
use crate::transport::Lane;
use crate::types::{NodeId, Peer};
use crate::wire::capabilities::Capability;

/// The most peers that are remembered as absent, and as gone. A partition that depends on a forgotten peer
/// waits for the operator.
const MAX_REMEMBERED: usize = 1024;

/// The reason for which no partition waits for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The peer has restarted or closed the cache, so its replicas no longer exist.
    Ended,
    /// The peer stayed away for the grace period, and may still be running.
    GivenUp,
}

/// One node's knowledge of former participants, as sent to a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departures {
    /// The stable view. Empty unless a peer is absent.
    stable: Vec<NodeId>,
    absent: Vec<Peer>,
    ended: Vec<Peer>,
    given_up: Vec<Peer>,
}

/// The former participants of one shard. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Absences {
    live: BTreeSet<Peer>,
    /// The names of all members of the view, with their incarnations.
    view: BTreeMap<NodeId, Peer>,
    stable: BTreeSet<NodeId>,
    /// The absent peers, each with the end of its grace period.
    absent: BTreeMap<Peer, Duration>,
    /// Oldest first.
    gone: VecDeque<(Peer, Fate)>,
}

impl Absences {
    pub(super) fn with_fate(&self, fate: Fate) -> impl Iterator<Item = &Peer> {
        self.gone.iter().filter(move |(_, of)| *of == fate).map(|(peer, _)| peer)
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.absent.values().min().copied()
    }

    /// Returns `true` if a former participant has left the view and may still be running.
    pub(super) fn is_any_absent(&self) -> bool {
        !self.absent.is_empty()
    }

    fn has_majority(&self) -> bool {
        self.compare_sides().is_gt()
    }

    /// Returns `true` if the absent peers could form a larger side of a split.
    pub(super) fn is_minority(&self) -> bool {
        self.compare_sides().is_lt()
    }

    fn compare_sides(&self) -> Ordering {
        let here = self.stable.iter().filter(|name| self.view.contains_key(*name)).count();
        let away: BTreeSet<&NodeId> = self.absent.keys().map(|peer| &peer.node).collect();
        here.cmp(&away.into_iter().filter(|name| self.stable.contains(*name)).count())
    }

    /// Handles the current view and participants. `due` is the end of a grace period that starts now.
    pub(super) fn handle_members(&mut self, view: &BTreeSet<Peer>, live: &BTreeSet<Peer>, due: Duration) {
        self.view = view.iter().map(|peer| (peer.node.clone(), peer.clone())).collect();
        let before = std::mem::replace(&mut self.live, live.clone());
        self.absent.retain(|peer, _| !live.contains(peer));
        self.gone.retain(|(peer, _)| !live.contains(peer));
        for peer in before.difference(live).filter(|peer| !view.contains(*peer)) {
            self.add_absent(peer, due);
        }
        let has_restarted =
            |peer: &&Peer| self.view.get(&peer.node).is_some_and(|now| now.incarnation > peer.incarnation);
        let waited_for = self.absent.keys().chain(self.with_fate(Fate::GivenUp));
        let restarted: Vec<Peer> = waited_for.filter(has_restarted).cloned().collect();
        restarted.iter().for_each(|peer| self.record(peer, Fate::Ended));
        if self.absent.is_empty() {
            self.stable = live.iter().map(|peer| peer.node.clone()).collect();
        }
    }

    /// Returns `true` if nothing was known about `peer`.
    fn add_absent(&mut self, peer: &Peer, due: Duration) -> bool {
        let known = self.absent.contains_key(peer) || self.gone.iter().any(|(gone, _)| gone == peer);
        let new = !known && self.absent.len() < MAX_REMEMBERED;
        if new {
            self.absent.insert(peer.clone(), due);
        }
        new
    }

    pub(super) fn record(&mut self, peer: &Peer, fate: Fate) {
        self.absent.remove(peer);
        match self.gone.iter_mut().find(|(gone, _)| gone == peer) {
            Some((_, Fate::Ended)) => {}
            Some((_, known)) => *known = fate,
            None => self.gone.push_back((peer.clone(), fate)),
        }
        if self.gone.len() > MAX_REMEMBERED {
            self.gone.pop_front();
        }
    }

    /// Gives up the peers whose grace period is over, if this side may. Returns `true` if it gave any up.
    ///
    /// A minority keeps waiting, unless its partitions have all continued without the absent peers
    /// (`recovered`). Its view then becomes the stable one.
    fn handle_timeout(&mut self, any_side: bool, recovered: bool, now: Duration, due: Duration) -> bool {
        let overdue: Vec<Peer> =
            self.absent.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| peer.clone()).collect();
        let gives_up = any_side || self.has_majority();
        for peer in overdue {
            if gives_up {
                self.record(&peer, Fate::GivenUp);
            } else if recovered {
                self.absent.remove(&peer);
            } else {
                self.absent.insert(peer, due);
            }
        }
        gives_up
    }

    /// Adds a peer's knowledge, except about this node's participants.
    fn handle_departures(&mut self, theirs: Departures, due: Duration) {
        let away = |peers: Vec<Peer>| -> Vec<Peer> {
            peers.into_iter().filter(|peer| !self.live.contains(peer)).take(MAX_REMEMBERED).collect()
        };
        let (ended, given_up, absent) = (away(theirs.ended), away(theirs.given_up), away(theirs.absent));
        ended.iter().for_each(|peer| self.record(peer, Fate::Ended));
        given_up.iter().for_each(|peer| self.record(peer, Fate::GivenUp));
        if absent.iter().filter(|peer| self.add_absent(peer, due)).count() > 0 {
            // The sender saw a departure that this node missed, so its stable view is the older one.
            self.stable = theirs.stable.into_iter().take(MAX_REMEMBERED).collect();
        }
    }

    /// Returns the absent peers and the gone peers that still matter, or `None` if there are none.
    fn departures(&self, matters: impl Fn(&Peer) -> bool) -> Option<Departures> {
        let gone = |fate| self.with_fate(fate).filter(|peer| matters(peer)).cloned().collect();
        let departures = Departures {
            stable: self.stable.iter().filter(|_| !self.absent.is_empty()).cloned().collect(),
            absent: self.absent.keys().cloned().collect(),
            ended: gone(Fate::Ended),
            given_up: gone(Fate::GivenUp),
        };
        (departures != Departures::default()).then_some(departures)
    }
}

impl CacheNode {
    /// Returns the end of a grace period that starts at `now`.
    pub(super) fn grace_end(&self, now: Duration) -> Duration {
        now.saturating_add(self.config.loss_grace)
    }

    /// Starts the grace period for the owners of a stalled partition that this node has never seen. No majority
    /// can be judged for them, so this applies only to `AnySide`.
    pub(super) fn await_owners(&mut self, index: usize, now: Duration) {
        let Some(known) = self.replicas.get(index).and_then(|replica| replica.config()) else { return };
        if self.config.loss_policy == LossPolicy::AnySide {
            let (due, owners) =
                (self.grace_end(now), known.owners.iter().chain(known.before.iter().flatten()));
            for owner in owners.filter(|owner| !self.members.live.contains(*owner)) {
                self.absences.add_absent(owner, due);
            }
        }
    }

    pub(super) fn expire_absences(&mut self, now: Duration) {
        if self.absences.next_wake().is_none_or(|due| due > now) {
            return;
        }
        let all_live = |owners: &[Peer]| owners.iter().all(|owner| self.members.live.contains(owner));
        let recovered =
            self.replicas.iter().all(|replica| replica.config().is_some_and(|known| all_live(&known.owners)));
        let any_side = self.config.loss_policy == LossPolicy::AnySide;
        let gave_up = self.absences.handle_timeout(any_side, recovered, now, self.grace_end(now));
        if gave_up {
            self.share_departures(None);
        }
        self.members_changed(now);
    }

    pub(super) fn handle_departures(&mut self, from: &Peer, departures: Departures, now: Duration) {
        if !self.closed && self.peers.opening_of(from).is_some() {
            self.absences.handle_departures(departures, self.grace_end(now));
            self.members_changed(now);
            self.settle(now);
        }
    }

    /// Sends the departures to one peer or to all, as far as they are up and know the message.
    pub(super) fn share_departures(&mut self, only: Option<&Peer>) {
        let configs = || self.replicas.iter().filter_map(|replica| replica.config());
        let is_owner = |peer: &Peer| {
            configs().any(|known| known.owners.iter().chain(known.before.iter().flatten()).any(|o| o == peer))
        };
        let Some(departures) =
            self.absences.departures(|peer| is_owner(peer) || self.voters().contains(peer))
        else {
            return;
        };
        let receives = |peer: &&Peer| {
            only.is_none_or(|only| only == *peer)
                && self.peers.has(peer, Capability::CacheHeals) == Some(true)
        };
        let receivers: Vec<Peer> = self.peers.up().filter(receives).cloned().collect();
        for peer in receivers {
            self.send(peer, Lane::Control, Message::Departures(Box::new(departures.clone())));
        }
    }

    /// Returns the voters of a `Strong` shard's consensus group, as far as this node knows them.
    pub(crate) fn voters(&self) -> Vec<Peer> {
        #[cfg(feature = "consensus")]
        if let Some(strong) = &self.strong {
            return strong.consensus().voters().into_iter().map(|voter| voter.peer).collect();
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    const GRACE: Duration = Duration::from_secs(10);

    /// Parses names such as `a`, or `a2` for a later incarnation.
    fn peers(names: &str) -> BTreeSet<Peer> {
        let peer = |name: &str| {
            let incarnation = Incarnation::new(name[1..].parse().unwrap_or(1)).unwrap();
            Peer::new(NodeId::new(&name[..1]).unwrap(), incarnation)
        };
        names.split_whitespace().map(peer).collect()
    }

    fn see(absences: &mut Absences, views: &[&str]) {
        views.iter().for_each(|view| absences.handle_members(&peers(view), &peers(view), GRACE));
    }

    fn after(views: &[&str]) -> Absences {
        let mut absences = Absences::default();
        see(&mut absences, views);
        absences
    }

    fn given_up(mut absences: Absences) -> BTreeSet<Peer> {
        absences.handle_timeout(false, false, GRACE, 2 * GRACE);
        absences.with_fate(Fate::GivenUp).cloned().collect()
    }

    // Catches: a majority of the previous view instead of the stable one, and counting newcomers or a tie.
    #[test]
    fn only_a_majority_of_the_stable_view_gives_peers_up() {
        assert_eq!(given_up(after(&["a b c d e", "a b c"])), peers("d e"));
        assert_eq!(given_up(after(&["a b c d e", "a b", "a b c2"])), peers("d e"));
        assert_eq!(given_up(after(&["a b c d e", "a b c", "a b c d"])), peers("e"));
        assert_eq!(given_up(after(&["a b c d", "a b"])), peers(""));
        assert_eq!(given_up(after(&["a b c d e", "a b c d", "a b c", "a b"])), peers(""));
        assert_eq!(given_up(after(&["a b c", "a", "a x y z"])), peers(""));
    }

    // Catches: a newcomer that takes the minority which it joined for the whole cluster.
    #[test]
    fn a_newcomer_judges_by_the_stable_view_of_its_peers() {
        for (side, expected) in [("a b", ""), ("a b c", "d e")] {
            let mut newcomer = after(&[&format!("{side} x y")]);
            newcomer.handle_departures(after(&["a b c d e", side]).departures(|_| true).unwrap(), GRACE);
            assert_eq!(given_up(newcomer), peers(expected));
        }
    }

    // Catches: a stable view that stays frozen after the cluster has recovered at half its size.
    #[test]
    fn a_recovered_side_becomes_the_stable_view() {
        let mut absences = after(&["a b", "a"]);
        assert!(!absences.handle_timeout(false, true, GRACE, 2 * GRACE));
        see(&mut absences, &["a c d e f", "a c d"]);
        assert_eq!(given_up(absences), peers("e f"));
    }

    #[test]
    fn a_restart_is_remembered_after_the_node_has_left_again() {
        let absences = after(&["a b", "a", "a b2", "a"]);
        assert_eq!(absences.with_fate(Fate::Ended).cloned().collect::<BTreeSet<_>>(), peers("b"));
    }

    /// A change here breaks rolling upgrades.
    #[test]
    fn golden_bytes_of_departures() {
        let list = |names| peers(names).into_iter().collect();
        let stable = vec![NodeId::new("a").unwrap()];
        let departures = Departures { stable, absent: list("b2"), ended: list("c3"), given_up: list("d4") };
        let (message, mut bytes) = (Message::Departures(Box::new(departures)), Vec::new());
        message.encode(&mut bytes).unwrap();
        assert_eq!(bytes, [68, 1, 1, b'a', 1, 1, b'b', 2, 1, 1, b'c', 3, 1, 1, b'd', 4]);
        assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
    }
}
