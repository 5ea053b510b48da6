//! The handshake that determines which peers participate in a cache.
//!
//! ```text
//!          link up or          its Hello,                  Hello{heard}, or any
//!          cache opened        options match               message with our session
//!  unknown ───────────▶ asked ──────────────▶ participant ─────────────────────────▶ up
//!                         │ NotOpen, Bye,        │ NotOpen, Bye   ▲                   │
//!                         ▼ options differ       │                └──── link down ────┘
//!                  not a participant ◀───────────┘                (until the view drops it)
//! ```
//!
//! # Invariants
//! * Requests and replication messages go only to a peer that is *up*, that is, known to have received our
//!   `Hello` on the current link. Lanes can overtake each other. A message that arrived before the `Hello`
//!   would be dropped, although the replicas assume that a live link loses nothing.
//! * Replication messages carry a session number derived from both sides' opening numbers (`life` on the wire), so
//!   messages from or to an earlier opening are ignored, even within one incarnation.

use std::time::Duration;

use crate::cache::config::{CacheConfig, CacheTerms};
use crate::cache::error::CacheError;
use crate::cache::replica::Zones;
use crate::config::Zone;
use crate::types::{Peer, VecMap, VecSet};

use super::message::CacheMessage;

mod format;
mod log_format;

pub(crate) use format::marked;

/// How long to wait for a joining node whose link failed before it entered the view. This is also how long a
/// link may stall before it becomes suspect.
///
/// The node may reconnect shortly, but if it has died, no view change will ever report that. If it reconnects
/// later than this, the interval counts as a network split.
const LINGER: Duration = Duration::from_millis(500);

/// What a peer last announced about the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Announcement {
    /// No announcement yet.
    #[default]
    Nothing,
    /// The cache is open with matching options.
    Open {
        opening: u32,
        draining: bool,
    },
    NotOpen,
    /// The cache is open with conflicting options.
    Differs {
        opening: u32,
    },
}

impl Announcement {
    fn opening(self) -> Option<u32> {
        match self {
            Announcement::Open { opening, .. } | Announcement::Differs { opening } => Some(opening),
            Announcement::Nothing | Announcement::NotOpen => None,
        }
    }
}

/// The handshake state of one peer.
#[derive(Clone, Debug, Default)]
struct PeerState {
    link: bool,
    announced: Announcement,
    /// The peer has received our `Hello` on the current link.
    has_our_hello: bool,
    /// We have acknowledged the peer's `Hello` on the current link.
    hello_acked: bool,
    /// The conflicting option, if any.
    mismatch: Option<CacheError>,
    zone: Option<Zone>,
    /// The opening number and drain flag of the peer's last `Hello` on the current link that answered ours without
    /// the marker of the data format; see [`format`](mod@format).
    unmarked_answer: Option<(u32, bool)>,
    /// The handshake has been completed before, so the peer cannot reopen the cache once it closes it.
    was_up: bool,
    /// The peer belongs to a cluster that has formed apart; see [`foundings`](super::foundings).
    is_rival: bool,
    /// The peer's last `Hello` had the [`log_format`].
    has_log_format: bool,
}

impl PeerState {
    fn may_take_part(&self) -> bool {
        self.link
            && !self.is_rival
            && matches!(self.announced, Announcement::Open { .. } | Announcement::Nothing)
    }

    fn is_up(&self) -> bool {
        self.link && self.has_our_hello && matches!(self.announced, Announcement::Open { .. })
    }
}

/// The changes that a handshake message caused, for the shard to act on.
#[derive(Debug, Default)]
pub(super) struct PeerUpdate {
    /// A message to send back.
    pub(super) reply: Option<CacheMessage>,
    /// The peer is no longer up, or has reopened the cache. In the latter case `up` can be set too.
    pub(super) down: bool,
    /// The peer has come up.
    pub(super) up: bool,
    /// The peer's announcement changed, which can affect the set of participants or of draining nodes.
    pub(super) changed: bool,
    /// A newly detected conflict of options, to report as an event.
    pub(super) mismatch: Option<CacheError>,
    /// The peer has closed the cache for good.
    pub(super) ended: bool,
}

/// The view and the handshake state of all peers. See the [module documentation](self).
#[derive(Debug)]
pub(super) struct Peers {
    me: Peer,
    zone: Option<Zone>,
    opening: u32,
    shards: u32,
    draining: bool,
    settled: bool,
    view: VecSet<Peer>,
    known: VecMap<Peer, PeerState>,
    /// The joining nodes whose links failed, each with the end of its [`LINGER`] period.
    lingering: VecMap<Peer, Duration>,
    /// The peers of release 0.2.0 that are connected, or may have a replica although they are not.
    of_older_release: VecSet<Peer>,
    /// Some peer has announced matching options since the cache was opened.
    met_participant: bool,
    /// Some peer has announced conflicting options since the cache was opened.
    met_mismatch: bool,
    /// This node has adopted the [`log_format`].
    has_log_format: bool,
}

// Getters.
impl Peers {
    pub(super) fn new(me: Peer, shards: u32, opening: u32) -> Self {
        Self {
            me,
            zone: None,
            opening,
            shards,
            draining: false,
            settled: false,
            view: VecSet::new(),
            known: VecMap::new(),
            lingering: VecMap::new(),
            of_older_release: VecSet::new(),
            met_participant: false,
            met_mismatch: false,
            has_log_format: false,
        }
    }

    pub(super) fn view(&self) -> &VecSet<Peer> {
        &self.view
    }

    /// Returns `true` if the link is up and the handshake is complete.
    pub(super) fn is_up(&self, peer: &Peer) -> bool {
        self.known.get(peer).is_some_and(PeerState::is_up)
    }

    /// Returns `true` if a response can be sent to `peer`. The peer sends requests only after it has received
    /// our `Hello`, so its acknowledgement is not required.
    pub(super) fn can_answer(&self, peer: &Peer) -> bool {
        self.known
            .get(peer)
            .is_some_and(|known| known.link && matches!(known.announced, Announcement::Open { .. }))
    }

    /// Returns `true` if the peer is connected, and has not said that it lacks the cache or has other options.
    pub(super) fn may_take_part(&self, peer: &Peer) -> bool {
        self.known.get(peer).is_some_and(PeerState::may_take_part)
    }

    pub(super) fn up(&self) -> impl Iterator<Item = &Peer> {
        self.known.iter().filter(|(_, known)| known.is_up()).map(|(peer, _)| peer)
    }

    /// Returns the members of the view that have the cache open with matching options, including this node.
    pub(super) fn participants(&self) -> impl Iterator<Item = &Peer> {
        self.view.iter().filter(|peer| self.has_cache_open(peer))
    }

    /// Returns `true` if `peer`, which may be this node, is a participant.
    pub(super) fn takes_part(&self, peer: &Peer) -> bool {
        self.view.contains(peer) && self.has_cache_open(peer)
    }

    fn has_cache_open(&self, peer: &Peer) -> bool {
        let is_open =
            |known: &PeerState| matches!(known.announced, Announcement::Open { .. }) && !known.is_rival;
        *peer == self.me || self.known.get(peer).is_some_and(is_open)
    }

    pub(super) fn is_linked(&self, peer: &Peer) -> bool {
        self.known.get(peer).is_some_and(|known| known.link)
    }

    #[inline]
    pub(super) fn has_older_release(&self) -> bool {
        !self.of_older_release.is_empty()
    }

    #[inline]
    pub(super) fn is_of_older_release(&self, peer: &Peer) -> bool {
        self.of_older_release.contains(peer)
    }

    /// Returns `true` if this node is draining.
    pub(super) fn has_begun_drain(&self) -> bool {
        self.draining
    }

    /// Returns `true` if some peer has announced matching options since the cache was opened.
    pub(super) fn has_met_participant(&self) -> bool {
        self.met_participant
    }

    /// Returns `true` if some peer has announced conflicting options since the cache was opened.
    pub(super) fn has_met_mismatch(&self) -> bool {
        self.met_mismatch
    }

    pub(super) fn draining_participants(&self) -> VecSet<Peer> {
        let is_draining =
            |known: &PeerState| matches!(known.announced, Announcement::Open { draining: true, .. });
        let others = self.known.iter().filter(|(_, known)| is_draining(known)).map(|(peer, _)| peer);
        let draining = others.chain(self.draining.then_some(&self.me));
        draining.filter(|peer| self.takes_part(peer)).cloned().collect()
    }

    /// Returns `false` while the view has a member to which no link has come up. Nothing is known about such a node.
    pub(super) fn has_reached_all(&self) -> bool {
        self.view.iter().all(|peer| *peer == self.me || self.known.contains_key(peer))
    }

    /// Returns the zones of the `participants`.
    pub(super) fn zones(&self, participants: &VecSet<Peer>) -> Zones {
        let theirs = self.known.iter().map(|(peer, known)| (peer, &known.zone));
        let labelled =
            theirs.chain([(&self.me, &self.zone)]).filter_map(|(peer, zone)| Some((peer, zone.as_ref()?)));
        labelled
            .filter(|(peer, _)| participants.contains(peer))
            .map(|(peer, zone)| (peer.clone(), zone.clone()))
            .collect()
    }

    /// Returns this node's opening number.
    #[cfg(feature = "consensus")]
    pub(super) fn own_opening(&self) -> u32 {
        self.opening
    }

    /// Returns the peer's opening number, if it has the cache open with matching options.
    pub(super) fn opening_of(&self, peer: &Peer) -> Option<u32> {
        match self.known.get(peer)?.announced {
            Announcement::Open { opening, .. } => Some(opening),
            Announcement::Nothing | Announcement::NotOpen | Announcement::Differs { .. } => None,
        }
    }

    /// Returns the members of the view that have not announced whether they have the cache open.
    pub(super) fn unknown(&self) -> impl Iterator<Item = &Peer> {
        self.view.iter().filter(|peer| {
            **peer != self.me
                && self.known.get(*peer).is_none_or(|known| known.announced == Announcement::Nothing)
        })
    }

    /// Returns the members of the view that have the cache open with conflicting options.
    pub(super) fn differing(&self) -> impl Iterator<Item = &Peer> {
        let differing =
            self.known.iter().filter(|(_, known)| matches!(known.announced, Announcement::Differs { .. }));
        differing.map(|(peer, _)| peer).filter(|peer| self.view.contains(*peer))
    }

    /// Returns the error with which this node must fail its operations, if its options are in the minority.
    ///
    /// That is the case if the nodes with conflicting options, whether or not they agree with each other,
    /// outnumber the participants. In a tie, the side that has the lowest incarnation keeps serving.
    pub(super) fn outvoted(&self) -> Option<CacheError> {
        let since = |peer: &&Peer| (peer.incarnation, peer.node.clone());
        let oldest = self.differing().min_by_key(since)?;
        let theirs = self.differing().count();
        let ours = self.participants().count();
        let older = || self.participants().min_by_key(since).is_none_or(|own| since(&oldest) < since(&own));
        let is_outvoted = theirs > ours || (theirs == ours && older());
        if !is_outvoted {
            return None;
        }
        self.known.get(oldest)?.mismatch.clone()
    }

    /// Returns `true` if the set of participants is fully known: the view is settled, every member has
    /// announced its status, and no potential participant is about to join.
    ///
    /// Without the last condition, this node could start a partition that a joining node, which already has
    /// this node in its own view, has just started. The same applies to a joining node whose link has just
    /// failed.
    pub(super) fn is_complete(&self) -> bool {
        let is_joining = |(peer, known): (&Peer, &PeerState)| self.is_joining(peer, known);
        let none_joining = self.lingering.is_empty() && !self.known.iter().any(is_joining);
        // Two clusters take over their own partitions until they have met.
        let is_rival = |peer: &Peer| self.known.get(peer).is_some_and(|known| known.is_rival);
        self.settled && self.unknown().all(is_rival) && none_joining
    }

    /// Returns `true` if the peer is connected and may participate, but is not in the view yet.
    fn is_joining(&self, peer: &Peer, known: &PeerState) -> bool {
        known.may_take_part() && !self.view.contains(peer)
    }

    /// Returns the time at which to call [`Peers::handle_timeout`].
    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.lingering.values().min().copied()
    }

    /// Like [`Peers::session_up`], but also during the handshake.
    #[cfg(feature = "testing")]
    pub(super) fn session(&self, peer: &Peer) -> Option<u32> {
        self.opening_of(peer).map(|theirs| self.opening.wrapping_add(theirs))
    }

    /// Returns the session number for `peer`, if it is up. Both sides compute the same value, and it changes when either
    /// side reopens the cache.
    pub(super) fn session_up(&self, peer: &Peer) -> Option<u32> {
        let known = self.known.get(peer).filter(|known| known.is_up())?;
        known.announced.opening().map(|theirs| self.opening.wrapping_add(theirs))
    }

    /// Returns the number of entries in all tables, for the tests that detect unbounded growth.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn len(&self) -> usize {
        self.known.len() + self.view.len() + self.lingering.len()
    }
}

// Inputs.
impl Peers {
    /// Records a new view. Returns `true` if the view or its `settled` flag changed.
    pub(super) fn handle_view(&mut self, members: &[Peer], settled: bool) -> bool {
        let view: VecSet<Peer> = members.iter().cloned().collect();
        if view == self.view && settled == self.settled {
            return false;
        }
        self.view = view;
        self.settled = settled;
        let view = &self.view;
        self.lingering.retain(|peer, _| !view.contains(peer));
        self.prune_departed();
        true
    }

    /// Records which peers belong to another cluster.
    pub(super) fn handle_rivals(&mut self, rivals: &VecSet<Peer>) {
        for (peer, known) in &mut self.known {
            known.is_rival = rivals.contains(peer);
        }
    }

    /// Drops the state of the peers that are neither connected nor in the view.
    fn prune_departed(&mut self) {
        let view = &self.view;
        self.known.retain(|peer, known| known.link || view.contains(peer));
    }

    /// Records that a link is up. Returns the `Hello` to send if the link is new.
    pub(super) fn handle_up(
        &mut self,
        peer: &Peer,
        zone: Option<&Zone>,
        config: &CacheConfig,
    ) -> Option<CacheMessage> {
        // The node has reconnected, possibly in a later incarnation, so stop waiting for it.
        self.lingering.retain(|lingering, _| lingering.node != peer.node);
        let known = self.known.entry(peer.clone()).or_default();
        if known.link {
            return None;
        }
        known.link = true;
        known.zone = zone.cloned();
        Some(self.hello(config.terms(), false))
    }

    /// Records that `peer`, whose link is about to come up, is of release 0.2.0.
    pub(super) fn handle_older_release(&mut self, peer: &Peer) {
        self.of_older_release.insert(peer.clone());
    }

    /// Forgets the peers of release 0.2.0 that have left, unless `is_awaited` selects them.
    pub(super) fn prune_older_release(&mut self, is_awaited: impl Fn(&Peer) -> bool) {
        self.of_older_release.retain(|peer| self.known.contains_key(peer) || is_awaited(peer));
    }

    /// Records the zone of this node.
    pub(super) fn set_zone(&mut self, zone: Option<&Zone>) {
        self.zone = zone.cloned();
    }

    /// Records that a link is down, and returns `true` if the peer was up. Its announcement remains valid
    /// until the view drops it, because it may reconnect shortly.
    pub(super) fn handle_down(&mut self, peer: &Peer, now: Duration) -> bool {
        let later = |other: &Peer| other.node == peer.node && other.incarnation > peer.incarnation;
        let died = self.known.keys().any(later);
        if !died && self.known.get(peer).is_some_and(|known| self.is_joining(peer, known)) {
            self.lingering.insert(peer.clone(), now.saturating_add(LINGER));
        }
        let Some(known) = self.known.get_mut(peer) else { return false };
        let was_up = known.is_up();
        known.link = false;
        known.has_our_hello = false;
        known.hello_acked = false;
        known.unmarked_answer = None;
        self.prune_departed();
        was_up
    }

    /// Stops waiting for the joining nodes whose [`LINGER`] period has ended. Returns `true` if there were
    /// any.
    pub(super) fn handle_timeout(&mut self, now: Duration) -> bool {
        let before = self.lingering.len();
        self.lingering.retain(|_, until| *until > now);
        self.lingering.len() < before
    }

    /// Builds this node's `Hello`. `heard` tells the receiver that its own `Hello` has arrived.
    fn hello(&self, terms: CacheTerms, heard: bool) -> CacheMessage {
        let terms = self.with_format(terms);
        CacheMessage::Hello { terms, shards: self.shards, life: self.opening, draining: self.draining, heard }
    }

    /// Records whether the peer's options match, and advances the handshake.
    fn handle_screened_hello(&mut self, from: &Peer, hello: Hello, config: &CacheConfig) -> PeerUpdate {
        let mut outcome = PeerUpdate::default();
        let disagreement = self.disagreement(from, &hello, config);
        let reply = self.hello(config.terms(), true);
        let Some(known) = self.known.get_mut(from) else { return outcome };
        self.met_participant |= disagreement.is_none();
        self.met_mismatch |= disagreement.is_some();
        let was_up = known.is_up();
        let before = known.announced;
        known.announced = match &disagreement {
            Some(_) => Announcement::Differs { opening: hello.opening },
            None => Announcement::Open { opening: hello.opening, draining: hello.draining },
        };
        let reopened = before.opening() != Some(hello.opening);
        known.mismatch.clone_from(&disagreement);
        if reopened {
            outcome.mismatch = disagreement;
        }
        let now_agrees = matches!(before, Announcement::Differs { .. }) && known.mismatch.is_none();
        if reopened || now_agrees {
            known.hello_acked = false;
            known.has_our_hello = false;
        }
        known.has_our_hello |= hello.heard;
        if !hello.heard || !known.hello_acked {
            known.hello_acked = true;
            outcome.reply = Some(reply);
        }
        outcome.down = was_up && (reopened || !known.is_up());
        outcome.up = known.is_up() && (!was_up || outcome.down);
        outcome.changed = before != known.announced;
        known.was_up |= known.is_up();
        outcome
    }

    /// Returns the conflict that keeps the sender from participating: in the number of shards or in the options.
    /// Size limits may differ, so that a rolling restart can change them.
    fn disagreement(&self, from: &Peer, hello: &Hello, config: &CacheConfig) -> Option<CacheError> {
        if hello.shards != self.shards {
            return Some(CacheError::ConfigMismatch {
                name: config.name.clone(),
                option: "shards (of the release)".into(),
                here: self.shards.to_string(),
                there: hello.shards.to_string(),
                peer: from.clone(),
            });
        }
        if config.differs_only_in_limits(&hello.terms) {
            return None;
        }
        config.agrees_with(&hello.terms, from).err()
    }

    /// Notes that the peer's `Hello` is held back. An earlier `NotOpen` is outdated, so its status is unknown again.
    pub(super) fn handle_held_hello(&mut self, from: &Peer) {
        if let Some(known) = self.known.get_mut(from)
            && known.announced == Announcement::NotOpen
        {
            known.announced = Announcement::Nothing;
        }
    }

    /// Handles `NotOpen` or `Bye`.
    pub(super) fn handle_not_open(&mut self, from: &Peer) -> PeerUpdate {
        let Some(known) = self.known.get_mut(from) else { return PeerUpdate::default() };
        let down = known.is_up();
        let changed = known.announced != Announcement::NotOpen;
        known.announced = Announcement::NotOpen;
        known.has_our_hello = false;
        known.hello_acked = false;
        PeerUpdate { down, changed, ended: changed && known.was_up, ..PeerUpdate::default() }
    }

    /// Handles the session number of a message. The correct one proves that the peer has received our `Hello`.
    /// Returns whether the peer thereby came up, or `None` for another number.
    #[inline]
    pub(super) fn handle_session(&mut self, from: &Peer, session: u32) -> Option<bool> {
        let known = self.known.get_mut(from)?;
        let Announcement::Open { opening, .. } = known.announced else { return None };
        if self.opening.wrapping_add(opening) != session {
            return None;
        }
        let was_up = known.is_up();
        known.has_our_hello = true;
        known.was_up |= known.is_up();
        Some(known.is_up() && !was_up)
    }
}

// Commands.
impl Peers {
    /// Marks this node as draining. Returns an updated `Hello` for each peer whose `Hello` we have acknowledged.
    pub(super) fn drain(&mut self, config: &CacheConfig) -> Vec<(Peer, CacheMessage)> {
        self.draining = true;
        self.greet_again(config)
    }

    fn greet_again(&self, config: &CacheConfig) -> Vec<(Peer, CacheMessage)> {
        let greeted = self.known.iter().filter(|(_, known)| known.link && known.hello_acked);
        // A peer whose options have differed may agree now, so the handshake with it starts again.
        let hello = |known: &PeerState| self.hello(config.terms(), known.mismatch.is_none());
        greeted.map(|(peer, known)| (peer.clone(), hello(known))).collect()
    }

    /// Returns all peers with a link, whatever their handshake state.
    pub(super) fn linked(&self) -> impl Iterator<Item = &Peer> {
        self.known.iter().filter(|(_, known)| known.link).map(|(peer, _)| peer)
    }
}

/// The fields of [`CacheMessage::Hello`], with `life` as `opening`.
#[derive(Clone, Debug)]
pub(super) struct Hello {
    pub(super) terms: CacheTerms,
    pub(super) shards: u32,
    pub(super) opening: u32,
    pub(super) draining: bool,
    pub(super) heard: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn peer(name: &str, incarnation: u64) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::new(incarnation).unwrap())
    }

    // Catches: taking a member without a link for a known one, and forgetting a member with its link.
    #[test]
    fn a_member_counts_as_reached_from_its_first_link() {
        let [me, other] = ["a", "b"].map(|name| peer(name, 1));
        let mut peers = Peers::new(me.clone(), 1, 1);
        peers.handle_view(&[me, other.clone()], true);
        assert!(!peers.has_reached_all());
        peers.handle_up(&other, None, &CacheConfig::new("users"));
        peers.handle_down(&other, Duration::ZERO);
        assert!(peers.has_reached_all());
    }

    #[test]
    fn a_peer_with_another_size_limit_participates() {
        let [me, other] = ["a", "b"].map(|name| peer(name, 1));
        let config = CacheConfig::new("users");
        let mut peers = Peers::new(me, 1, 1);
        peers.handle_up(&other, None, &config);
        let terms = marked(config.clone().max_record_len(99).terms());
        let hello = Hello { terms, shards: 1, opening: 1, draining: false, heard: true };
        let update = peers.handle_hello(&other, hello, &config);
        assert!(update.up && update.mismatch.is_none());
    }

    // Catches: immediately forgetting a node whose link failed before it entered the view.
    #[test]
    fn a_joining_peer_is_awaited_after_its_link_breaks() {
        let (me, joiner) = (peer("a", 1), peer("b", 1));
        let config = CacheConfig::new("users");
        let second = Duration::from_secs(1);
        let begun = || {
            let mut peers = Peers::new(me.clone(), 1, 1);
            peers.handle_view(std::slice::from_ref(&me), true);
            assert!(peers.is_complete(), "no node is joining");
            peers.handle_up(&joiner, None, &config);
            peers.handle_down(&joiner, second);
            assert!(!peers.is_complete(), "the joining node may reconnect");
            peers
        };
        let mut peers = begun();
        assert!(!peers.handle_timeout(second) && !peers.is_complete());
        assert_eq!(peers.next_wake(), Some(second + LINGER));
        assert!(peers.handle_timeout(second + LINGER) && peers.is_complete(), "the wait is bounded");
        let mut peers = begun();
        peers.handle_view(&[me.clone(), joiner.clone()], true);
        assert_eq!(peers.next_wake(), None, "the view now tracks the node");
        let mut peers = begun();
        peers.handle_up(&peer("b", 2), None, &config);
        assert_eq!(peers.next_wake(), None, "a later incarnation has connected");
        let mut peers = begun();
        peers.handle_up(&joiner, None, &config);
        peers.handle_up(&peer("b", 2), None, &config);
        peers.handle_down(&joiner, second);
        assert_eq!(peers.next_wake(), None, "a later incarnation connected before the old link failed");
    }
}
