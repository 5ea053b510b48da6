//! Heartbeat-based discovery and dial scheduling. Sans-IO: presence announcements and the time go in; dials
//! and heartbeats come out.
//!
//! Of each pair of nodes only the one with the lower name dials, so a pair has one raw connection. Retries
//! use exponential backoff with jitter. An instance without a connection is forgotten after three missed
//! heartbeats. The directory is not a failure detector: the link layer decides when a peer is down.
//!
//! The dial state of each remote instance:
//!
//! ```text
//!          local name is lower       Open sent          Accept received
//!   (none) ───────────────────▶ Due ───────────▶ Asked ─────────────────▶ Connected
//!      │                        ▲ ▲── timeout ─────┘                       │ ▲ │
//!      │                        └──────────── closed, with backoff ────────┘ │ │
//!      │   local name is higher                  Open received               │ │
//!      └──────────────────────▶ Idle ────────────────────────────────────────┘ │
//!                                ▲─────────────────── closed ──────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::envelope::{Presence, PresenceKind};
use super::subject::InstanceId;
use crate::timing::Backoff;
use crate::transport::link::Time;
use crate::transport::tick_timeout::TickTimeout;
use crate::types::{NodeId, Peer};

/// The initial timeout for the reply to an `Open`. It doubles with each timeout, up to `link_timeout`,
/// because the round trip may exceed any fixed value.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum interval between answers that prompt a lower-named node to dial.
const PROMPT_INTERVAL: Duration = Duration::from_millis(500);
/// The heartbeat interval per known node. It keeps the rate that each node receives near 50 per second, so
/// that total traffic grows linearly with the cluster instead of quadratically.
const BEAT_PER_NODE: Duration = Duration::from_millis(20);
/// The number of missed heartbeats after which an instance is forgotten.
const SILENT_BEATS: u32 = 3;
const LONGEST_BEAT: Duration = Duration::from_secs(600);

/// The directory's settings, taken from [`super::NatsLimits`] and the link configuration.
#[derive(Clone, Debug)]
pub(super) struct DirectoryConfig {
    pub(super) beat: Duration,
    /// How long a start waits for answers, unless all nodes are known earlier.
    pub(super) window: Duration,
    /// How long a start waits for the link to each discovered node.
    pub(super) link_timeout: Duration,
    pub(super) max_instances: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dial {
    Idle,
    Due(Time),
    Asked { until: Time },
    Connected,
}

/// The state of one remote instance.
#[derive(Debug)]
struct RemoteInstance {
    node: NodeId,
    epoch: u64,
    expires: Time,
    dial: Dial,
    backoff: Backoff,
    /// The dialer number of the latest `Open`. Its `Accept` is valid until the next `Open` is sent.
    dialer: Option<u64>,
    /// The timeout for the reply to the next `Open`.
    dial_timeout: Duration,
    refused: bool,
    /// True once the instance has been linked or refused, so that the start no longer waits for it.
    tried: bool,
    /// Bounds the start's wait for this instance.
    link_wait: TickTimeout,
    /// When the local node last answered this instance.
    answered_at: Option<Time>,
}

/// The actions that a presence announcement requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PresenceActions {
    /// Reply with the local presence.
    pub(super) answer: bool,
    /// The sender has reconnected to NATS, so its earlier raw connection is dead.
    pub(super) reopened: bool,
    /// The directory is full, and the sender was ignored.
    pub(super) too_many: bool,
}

/// The known instances of the scope.
///
/// Inputs: [`Self::handle_presence`], [`Self::opened`], [`Self::closed`], [`Self::linked`],
/// [`Self::refused`], [`Self::handle_disconnect`], [`Self::handle_reconnect`]. Outputs: [`Self::due`],
/// [`Self::beat`], [`Self::settled`], [`Self::timeout`].
#[derive(Debug)]
pub(super) struct Directory {
    me: Peer,
    instance: InstanceId,
    epoch: u64,
    config: DirectoryConfig,
    rng: SplitMix64,
    known: BTreeMap<InstanceId, RemoteInstance>,
    /// False while the client is disconnected or the subscriptions receive nothing.
    pub(super) online: bool,
    lost_at: Time,
    next_beat: Time,
    /// Bounds the start's wait for answers.
    answer_wait: TickTimeout,
    /// The largest cluster size that any answer has reported.
    expected: usize,
    settled: bool,
}

// Inputs.
impl Directory {
    pub(super) fn new(me: Peer, instance: InstanceId, config: DirectoryConfig, seed: u64, now: Time) -> Self {
        Self {
            me,
            instance,
            epoch: 0,
            answer_wait: TickTimeout::new(now, config.window),
            config,
            rng: SplitMix64::seed_from_u64(seed),
            known: BTreeMap::new(),
            online: true,
            lost_at: now,
            next_beat: now,
            expected: 0,
            settled: false,
        }
    }

    /// Records that the local node has taken a higher incarnation.
    pub(super) fn reborn(&mut self, me: Peer) {
        self.me = me;
    }

    /// Processes a presence announcement.
    pub(super) fn handle_presence(&mut self, presence: &Presence, now: Time) -> PresenceActions {
        // Ignore the local node's echo. A name conflict is settled by claims and by the link handshake.
        if presence.instance == self.instance || presence.node == self.me.node {
            return PresenceActions::default();
        }
        if presence.kind == PresenceKind::Leaving {
            self.known.remove(&presence.instance);
            return PresenceActions::default();
        }
        if self.known.len() >= self.config.max_instances && !self.known.contains_key(&presence.instance) {
            return PresenceActions { too_many: true, ..PresenceActions::default() };
        }
        if presence.kind == PresenceKind::Answer {
            self.expected = self.expected.max(presence.nodes as usize);
        }
        let leads = self.me.node < presence.node;
        let known = self.known.entry(presence.instance).or_insert_with(|| RemoteInstance {
            node: presence.node.clone(),
            epoch: presence.epoch,
            expires: now,
            dial: if leads { Dial::Due(now) } else { Dial::Idle },
            backoff: Backoff::default(),
            dialer: None,
            dial_timeout: DIAL_TIMEOUT,
            refused: false,
            tried: false,
            link_wait: TickTimeout::new(now, self.config.link_timeout),
            answered_at: None,
        });
        let heartbeat_interval = Duration::from_millis(u64::from(presence.every_ms)).min(LONGEST_BEAT);
        known.expires = now + heartbeat_interval.max(self.config.beat) * SILENT_BEATS;
        let reopened = known.epoch < presence.epoch;
        if reopened {
            known.epoch = presence.epoch;
            known.refused = false;
            (known.backoff, known.dialer) = (Backoff::default(), None);
            known.dial = if leads { Dial::Due(now) } else { Dial::Idle };
        }
        let missed = !leads
            && !known.refused
            && known.dial != Dial::Connected
            && known.answered_at.is_none_or(|at| now >= at + PROMPT_INTERVAL);
        let answer =
            presence.kind == PresenceKind::Hello || (missed && presence.kind != PresenceKind::Answer);
        if answer {
            known.answered_at = Some(now);
        }
        PresenceActions { answer, reopened, too_many: false }
    }

    /// Records that a raw connection with this instance is open.
    pub(super) fn opened(&mut self, instance: InstanceId) {
        if let Some(known) = self.known.get_mut(&instance) {
            (known.dial, known.dialer) = (Dial::Connected, None);
        }
    }

    /// Records that the raw connection has closed, and schedules a redial if the local node is the dialer.
    pub(super) fn closed(&mut self, instance: InstanceId, now: Time) {
        let jitter = self.random();
        let Some(known) = self.known.get_mut(&instance).filter(|known| known.dial == Dial::Connected) else {
            return;
        };
        let redials = self.online && self.me.node < known.node;
        known.dial =
            if redials { Dial::Due(now + known.backoff.fail_with_jitter(jitter)) } else { Dial::Idle };
    }

    /// Records that a session with `node` began or resumed, which resets its backoff.
    pub(super) fn linked(&mut self, node: &NodeId) {
        for known in self.known.values_mut().filter(|known| known.node == *node) {
            (known.backoff, known.tried) = (Backoff::default(), true);
            known.dial_timeout = DIAL_TIMEOUT.max(known.dial_timeout / 2);
        }
    }

    /// Records a refused handshake. The instance is not dialled again until it reconnects to NATS.
    pub(super) fn refused(&mut self, instance: InstanceId) {
        if let Some(known) = self.known.get_mut(&instance) {
            (known.refused, known.tried) = (true, true);
        }
    }

    /// Returns the names of the known instances.
    pub(super) fn names(&self) -> Vec<String> {
        self.known.values().map(|known| known.node.to_string()).collect()
    }

    pub(super) fn knows(&self, instance: InstanceId) -> bool {
        self.known.contains_key(&instance)
    }

    /// Returns the name, instance id and epoch of the node whose pending `Open` has this `dialer` number.
    pub(super) fn pending_dial(&self, dialer: u64) -> Option<(NodeId, InstanceId, u64)> {
        let waits = |known: &RemoteInstance| matches!(known.dial, Dial::Asked { .. } | Dial::Due(_));
        self.known
            .iter()
            .find(|(_, known)| known.dialer == Some(dialer) && waits(known))
            .map(|(instance, known)| (known.node.clone(), *instance, known.epoch))
    }

    /// Records the loss of the NATS connection. Dials and expiry pause, because silence now says nothing
    /// about the peers.
    pub(super) fn handle_disconnect(&mut self, now: Time) {
        self.online = false;
        self.lost_at = now;
        for known in self.known.values_mut() {
            known.dial = Dial::Idle;
        }
    }

    /// Records a reconnect to NATS. Begins a new epoch and makes all dials and the heartbeat due immediately.
    pub(super) fn handle_reconnect(&mut self, now: Time) {
        self.online = true;
        self.epoch += 1;
        self.next_beat = now;
        for known in self.known.values_mut() {
            known.expires = known.expires.max(now + self.config.beat * SILENT_BEATS);
            (known.backoff, known.dialer) = (Backoff::default(), None);
            let due = self.me.node < known.node && !known.refused;
            known.dial = if due { Dial::Due(now) } else { Dial::Idle };
        }
    }
}

// Outputs.
impl Directory {
    /// Returns the local node's announcement. `linked` is its number of peers.
    pub(super) fn presence(&self, kind: PresenceKind, linked: usize) -> Presence {
        Presence {
            node: self.me.node.clone(),
            instance: self.instance,
            incarnation: self.me.incarnation,
            epoch: self.epoch,
            kind,
            every_ms: u32::try_from(self.heartbeat_interval().as_millis()).unwrap_or(u32::MAX),
            // A node that is still starting does not know the cluster size.
            nodes: if self.settled { u32::try_from(linked + 1).unwrap_or(u32::MAX) } else { 0 },
        }
    }

    /// Takes the next instance to dial, with the dialer number for its `Open`.
    pub(super) fn due(&mut self, now: Time) -> Option<(NodeId, InstanceId, u64)> {
        if !self.online {
            return None;
        }
        let dialer = self.random();
        let late = |known: &RemoteInstance| matches!(known.dial, Dial::Asked { until, .. } if until <= now);
        let longest = self.config.link_timeout.max(DIAL_TIMEOUT);
        for known in self.known.values_mut().filter(|known| late(known)) {
            known.dial = Dial::Due(now + known.backoff.fail_with_jitter(dialer));
            known.dial_timeout = longest.min(known.dial_timeout * 2);
        }
        let due = |known: &RemoteInstance| matches!(known.dial, Dial::Due(at) if at <= now) && !known.refused;
        let (instance, known) = self.known.iter_mut().find(|(_, known)| due(known))?;
        known.dial = Dial::Asked { until: now + known.dial_timeout };
        known.dialer = Some(dialer);
        Some((known.node.clone(), *instance, dialer))
    }

    /// Returns whether a heartbeat is due. If so, also forgets the expired instances that have no connection.
    pub(super) fn beat(&mut self, now: Time) -> bool {
        if !self.online || now < self.next_beat {
            return false;
        }
        self.next_beat = now + self.heartbeat_interval();
        self.known.retain(|_, known| known.dial == Dial::Connected || known.expires > now);
        true
    }

    /// Returns `true` exactly once, when initial discovery completes: all nodes are known or the window has
    /// passed, and each known instance has been linked, refused or tried for `link_timeout`.
    pub(super) fn settled(&mut self, now: Time) -> bool {
        if self.settled || !self.online {
            return false;
        }
        let over = self.answer_wait.poll(now);
        // Do not short-circuit: every timeout must be polled in order to advance.
        let waits = self.known.values_mut().fold(false, |waits, known| {
            let over = known.link_wait.poll(now);
            waits || !(over || known.tried)
        });
        let nodes: BTreeSet<&NodeId> = self.known.values().map(|known| &known.node).collect();
        let all_known = self.expected > 0 && nodes.len() >= self.expected;
        self.settled = (all_known || over) && !waits;
        self.settled
    }

    /// Returns `true` if NATS was lost during the start and has stayed away for too long. The start must then
    /// fail: it cannot wait forever, and a node that continued would believe that it is alone.
    pub(super) fn start_timed_out(&self, now: Time) -> bool {
        self.start_deadline().is_some_and(|at| now >= at)
    }

    fn start_deadline(&self) -> Option<Time> {
        let waits = !self.online && !self.settled;
        waits.then(|| self.lost_at + self.config.window + self.config.link_timeout)
    }

    /// Returns the next deadline.
    pub(super) fn timeout(&self) -> Option<Time> {
        if !self.online {
            return self.start_deadline();
        }
        let dials = self.known.values().filter_map(|known| match known.dial {
            Dial::Due(at) if !known.refused => Some(at),
            Dial::Asked { until, .. } => Some(until),
            Dial::Due(_) | Dial::Idle | Dial::Connected => None,
        });
        let tries =
            self.known.values().filter(|known| !known.tried).filter_map(|known| known.link_wait.next_tick());
        let unsettled = tries.chain(self.answer_wait.next_tick()).filter(|_| !self.settled);
        dials.chain([self.next_beat]).chain(unsettled).min()
    }

    /// Returns the current heartbeat interval.
    fn heartbeat_interval(&self) -> Duration {
        let nodes = u32::try_from(self.known.len()).unwrap_or(u32::MAX);
        self.config.beat.max(BEAT_PER_NODE.saturating_mul(nodes)).min(LONGEST_BEAT)
    }

    /// Returns a pseudo-random number for connection keys and jitter. The seed comes from the operating
    /// system, but the generator is not cryptographic.
    pub(super) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    const S: Time = Duration::from_secs(1);
    const REDIAL_MAX: Duration = S;

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn directory(name: &str) -> Directory {
        let config = DirectoryConfig { beat: S, window: S / 2, link_timeout: 3 * S, max_instances: 8 };
        Directory::new(peer(name), InstanceId(1000), config, 1, Time::ZERO)
    }

    /// Returns whether discovery settles when it is polled regularly between `from` and `to`.
    fn settles(directory: &mut Directory, from: Time, to: Time) -> bool {
        (0..=60).any(|n| directory.settled(from + (to - from) * n / 60))
    }

    fn announcement(name: &str, instance: u64, kind: PresenceKind) -> Presence {
        let Peer { node, incarnation } = peer(name);
        Presence {
            node,
            instance: InstanceId(instance),
            incarnation,
            epoch: 0,
            kind,
            every_ms: 1000,
            nodes: 1,
        }
    }

    #[test]
    fn the_lower_name_dials_and_the_higher_one_answers() {
        let (mut a, mut b) = (directory("a"), directory("b"));
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
        assert_eq!(a.due(S).map(|(node, ..)| node.to_string()).as_deref(), Some("b"));
        assert_eq!(a.due(S), None, "one dial at a time");
        assert!(
            b.handle_presence(&announcement("a", 1, PresenceKind::Beat), S).answer,
            "the answer prompts a to dial"
        );
        assert!(
            !b.handle_presence(&announcement("a", 1, PresenceKind::Beat), S).answer,
            "answers are rate-limited"
        );
        assert!(
            !b.handle_presence(&announcement("a", 1, PresenceKind::Answer), 3 * S).answer,
            "an answer gets no answer"
        );
        assert_eq!(b.due(S), None);
        b.opened(InstanceId(1));
        assert!(
            !b.handle_presence(&announcement("a", 1, PresenceKind::Beat), 9 * S).answer,
            "a connected node needs no prompt"
        );
        assert!(
            b.handle_presence(&announcement("a", 1, PresenceKind::Hello), 9 * S).answer,
            "a hello is always answered"
        );
    }

    #[test]
    fn an_unanswered_dial_is_retried_with_backoff() {
        let mut a = directory("a");
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), Time::ZERO);
        let (mut now, mut waits) = (Time::ZERO, Vec::new());
        for _ in 0..12 {
            let asked = now;
            while a.due(now).is_none() {
                now = a.known[&InstanceId(1)].next_dial();
            }
            waits.push(now - asked);
        }
        assert_eq!(waits[0], Time::ZERO);
        assert_eq!(waits[1], DIAL_TIMEOUT, "the first retry has no backoff");
        assert!(waits[2..].windows(2).all(|w| w[0] <= w[1] + REDIAL_MAX / 4), "{waits:?}");
        // By now the reply timeout has doubled up to its cap of three seconds.
        assert!(waits[11] > 3 * S + REDIAL_MAX / 2 && waits[11] <= 3 * S + REDIAL_MAX);
    }

    impl RemoteInstance {
        fn next_dial(&self) -> Time {
            match self.dial {
                Dial::Due(at) | Dial::Asked { until: at, .. } => at,
                Dial::Idle | Dial::Connected => panic!("{self:?}"),
            }
        }
    }

    #[test]
    fn a_late_or_mismatched_accept_is_ignored() {
        let mut a = directory("a");
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
        let (_, instance, dialer) = a.due(S).unwrap();
        assert_eq!(a.pending_dial(dialer + 1), None);
        assert_eq!(a.pending_dial(dialer).map(|(_, instance, _)| instance), Some(InstanceId(1)));
        a.opened(instance);
        assert_eq!(a.pending_dial(dialer), None, "once");
    }

    /// With a fixed 500 ms timeout and a longer round trip, every `Accept` would arrive after the next `Open`
    /// had replaced its request, and no link would form.
    #[test]
    fn the_dial_timeout_adapts_to_a_slow_network() {
        for round_trip in [100, 499, 501, 600, 1000, 2500_u32] {
            let round_trip = round_trip * S / 1000;
            let mut a = directory("a");
            a.handle_presence(&announcement("b", 1, PresenceKind::Beat), Time::ZERO);
            let mut asked: Vec<(Time, u64)> = Vec::new();
            let mut now = Time::ZERO;
            while !asked
                .iter()
                .any(|(at, dialer)| *at + round_trip <= now && a.pending_dial(*dialer).is_some())
            {
                assert!(now < 10 * S, "a round trip of {round_trip:?}: {} requests", asked.len());
                // Each reply is examined once, on arrival.
                asked.retain(|(at, _)| *at + round_trip > now);
                while let Some((_, _, dialer)) = a.due(now) {
                    asked.push((now, dialer));
                }
                now += S / 1000;
            }
            assert!(asked.len() <= 4, "{} requests in flight", asked.len());
        }
    }

    #[test]
    fn an_accept_that_arrives_before_the_next_open_is_used() {
        let mut a = directory("a");
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), Time::ZERO);
        let mut now = Time::ZERO;
        let mut last = a.due(now).unwrap().2;
        loop {
            while a.due(now).is_none() && !matches!(a.known[&InstanceId(1)].dial, Dial::Due(at) if at > now) {
                now += S / 1000;
            }
            let known = &a.known[&InstanceId(1)];
            if matches!(known.dial, Dial::Due(_)) {
                break;
            }
            last = known.dialer.unwrap();
        }
        assert!(a.pending_dial(last).is_some(), "the last request stays valid during the backoff");
        let (.., next) = a.due(now + S).unwrap();
        assert_eq!(a.pending_dial(last), None, "the next request replaces it");
        assert!(a.pending_dial(next).is_some());
    }

    /// Without NATS discovery never settles, so the start needs a deadline of its own.
    #[test]
    fn a_start_does_not_wait_for_ever_for_nats() {
        let mut a = directory("a");
        a.handle_disconnect(S);
        let end = S + S / 2 + 3 * S;
        assert_eq!(a.timeout(), Some(end));
        assert!(!a.settled(60 * S) && !a.start_timed_out(end - S / 1000) && a.start_timed_out(end));
        a.handle_reconnect(2 * S);
        assert!(!a.start_timed_out(60 * S));
        assert!(settles(&mut a, 60 * S, 61 * S));
        a.handle_disconnect(61 * S);
        assert!(!a.start_timed_out(600 * S), "a started node waits indefinitely");
    }

    #[test]
    fn a_starting_node_does_not_report_the_cluster_size() {
        let (mut a, mut b) = (directory("a"), directory("b"));
        let answer = Presence { instance: InstanceId(7), ..a.presence(PresenceKind::Answer, 0) };
        b.handle_presence(&answer, Time::ZERO);
        b.linked(&NodeId::new("a").unwrap());
        assert!(!b.settled(Time::ZERO), "a starting node cannot report the cluster size");
        assert!(settles(&mut a, Time::ZERO, S / 2));
        b.handle_presence(
            &Presence { instance: InstanceId(7), ..a.presence(PresenceKind::Answer, 0) },
            S / 10,
        );
        assert!(b.settled(S / 10), "a started node reports the cluster size");
    }

    #[test]
    fn a_returning_peer_is_dialled_again() {
        let mut a = directory("a");
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
        a.due(S);
        a.opened(InstanceId(1));
        assert!(!a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S).reopened);
        let back = Presence { epoch: 1, ..announcement("b", 1, PresenceKind::Back) };
        assert!(a.handle_presence(&back, S).reopened);
        assert!(!a.handle_presence(&back, S).reopened, "once");
        assert!(a.due(S).is_some());
    }

    #[test]
    fn no_peer_is_dialled_or_forgotten_during_a_nats_outage() {
        let mut a = directory("a");
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
        assert!(!a.settled(S) && settles(&mut a, S, 9 * S), "discovery has settled");
        a.handle_disconnect(9 * S);
        assert_eq!((a.due(9 * S), a.beat(9 * S), a.timeout()), (None, false, None));
        a.handle_reconnect(60 * S);
        assert!(a.beat(60 * S));
        assert!(a.due(60 * S).is_some());
        assert_eq!(a.presence(PresenceKind::Beat, 0).epoch, 1);
    }

    #[test]
    fn silent_and_leaving_peers_are_forgotten_unless_connected() {
        let mut b = directory("b");
        for instance in 1..=3 {
            b.handle_presence(
                &announcement(["a", "c", "d"][instance as usize - 1], instance, PresenceKind::Beat),
                Time::ZERO,
            );
        }
        b.opened(InstanceId(1));
        b.handle_presence(&announcement("d", 3, PresenceKind::Leaving), S);
        assert_eq!(b.known.len(), 2);
        assert!(b.beat(4 * S));
        assert_eq!(b.known.keys().collect::<Vec<_>>(), [&InstanceId(1)]);
    }

    #[test]
    fn instances_are_bounded_and_the_own_name_is_not_dialled() {
        let mut b = directory("b");
        assert_eq!(
            b.handle_presence(&announcement("b", 77, PresenceKind::Hello), S),
            PresenceActions::default()
        );
        for instance in 1..=8 {
            assert!(!b.handle_presence(&announcement("c", instance, PresenceKind::Beat), S).too_many);
        }
        assert!(b.handle_presence(&announcement("c", 9, PresenceKind::Beat), S).too_many);
        assert!(b.knows(InstanceId(8)) && !b.knows(InstanceId(9)) && !b.knows(InstanceId(77)));
        assert_eq!(b.known.len(), 8);
    }

    #[test]
    fn discovery_settles_when_all_are_tried_or_the_window_is_over() {
        let mut alone = directory("b");
        assert!(!alone.settled(Time::ZERO));
        assert_eq!(alone.timeout(), Some(Time::ZERO), "the first beat");
        assert!(settles(&mut alone, Time::ZERO, S / 2));
        assert!(!alone.settled(S), "once");

        let mut b = directory("b");
        b.handle_presence(&Presence { nodes: 2, ..announcement("a", 1, PresenceKind::Answer) }, Time::ZERO);
        b.handle_presence(&Presence { nodes: 2, ..announcement("c", 2, PresenceKind::Answer) }, Time::ZERO);
        assert!(!b.settled(S), "discovered but not yet tried");
        b.linked(&NodeId::new("a").unwrap());
        assert!(!b.settled(S));
        b.refused(InstanceId(2));
        assert!(b.settled(Time::ZERO), "all are known: no need to wait for the window");

        let mut b = directory("b");
        b.handle_presence(&announcement("a", 1, PresenceKind::Answer), Time::ZERO);
        assert!(!settles(&mut b, Time::ZERO, 2 * S));
        assert!(settles(&mut b, 2 * S, 3 * S), "the wait is bounded");
    }

    #[test]
    fn a_process_pause_does_not_count_as_discovery_time() {
        let mut b = directory("b");
        // Answers arrived during the pause and have not been read yet.
        assert!(!b.settled(100 * S));
        b.handle_presence(&announcement("a", 1, PresenceKind::Answer), 100 * S);
        assert!(!settles(&mut b, 100 * S, 102 * S));
        assert!(!b.settled(200 * S), "a pause does not use up the wait for a link");
        b.linked(&NodeId::new("a").unwrap());
        assert!(b.settled(200 * S));
    }
}
