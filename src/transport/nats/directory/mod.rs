//! Heartbeat-based discovery and dial scheduling. Sans-IO: presence announcements and the time go in; dials and
//! heartbeats come out.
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

use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::envelope::{Presence, PresenceKind};
use super::subject::InstanceId;
use crate::runtime::timing::Backoff;
use crate::transport::link::Time;
use crate::transport::tick_timeout::TickTimeout;
use crate::types::{NodeId, Peer, VecMap, VecSet};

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
    /// The random number that identifies the latest `Open` to this instance. Its `Accept` is valid until the next
    /// `Open` is sent.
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

/// An instance to which an `Open` must be sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DueDial {
    pub(super) node: NodeId,
    pub(super) instance: InstanceId,
    /// The local half of the connection's key, which the `Accept` repeats.
    pub(super) dialer: u64,
}

/// An instance whose `Accept` is awaited.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PendingDial {
    pub(super) node: NodeId,
    pub(super) instance: InstanceId,
    pub(super) epoch: u64,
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
    known: VecMap<InstanceId, RemoteInstance>,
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
            known: VecMap::new(),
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
            known.backoff = Backoff::default();
            known.dialer = None;
            known.dial = if leads { Dial::Due(now) } else { Dial::Idle };
        }
        // The sender is the one to dial and has not, so it may have missed the local node's announcements.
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
            known.dial = Dial::Connected;
            known.dialer = None;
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
            known.backoff = Backoff::default();
            known.tried = true;
            known.dial_timeout = DIAL_TIMEOUT.max(known.dial_timeout / 2);
        }
    }

    /// Records a refused handshake. The instance is not dialled again until it reconnects to NATS.
    pub(super) fn refused(&mut self, instance: InstanceId) {
        if let Some(known) = self.known.get_mut(&instance) {
            known.refused = true;
            known.tried = true;
        }
    }

    /// Returns the names of the known instances.
    pub(super) fn names(&self) -> Vec<String> {
        self.known.values().map(|known| known.node.to_string()).collect()
    }

    pub(super) fn knows(&self, instance: InstanceId) -> bool {
        self.known.contains_key(&instance)
    }

    /// Returns the instance whose pending `Open` has this `dialer` number.
    pub(super) fn pending_dial(&self, dialer: u64) -> Option<PendingDial> {
        let waits = |known: &RemoteInstance| matches!(known.dial, Dial::Asked { .. } | Dial::Due(_));
        let (instance, known) =
            self.known.iter().find(|(_, known)| known.dialer == Some(dialer) && waits(known))?;
        Some(PendingDial { node: known.node.clone(), instance: *instance, epoch: known.epoch })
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
            known.backoff = Backoff::default();
            known.dialer = None;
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

    /// Takes the next instance to dial. Also schedules the retry of each `Open` that has timed out.
    pub(super) fn due(&mut self, now: Time) -> Option<DueDial> {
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
        Some(DueDial { node: known.node.clone(), instance: *instance, dialer })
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
        let is_window_over = self.answer_wait.poll(now);
        let mut waits_for_link = false;
        // Do not stop early: every timeout must be polled in order to advance.
        for known in self.known.values_mut() {
            let has_expired = known.link_wait.poll(now);
            if !has_expired && !known.tried {
                waits_for_link = true;
            }
        }
        let nodes: VecSet<&NodeId> = self.known.values().map(|known| &known.node).collect();
        let all_known = self.expected > 0 && nodes.len() >= self.expected;
        self.settled = (all_known || is_window_over) && !waits_for_link;
        self.settled
    }

    /// Returns `true` if NATS was lost during the start and has stayed away for too long. The start must then
    /// fail: it cannot wait forever, and a node that continued would believe that it is alone.
    pub(super) fn start_timed_out(&self, now: Time) -> bool {
        self.start_deadline().is_some_and(|at| now >= at)
    }

    fn start_deadline(&self) -> Option<Time> {
        if self.online || self.settled {
            return None;
        }
        Some(self.lost_at + self.config.window + self.config.link_timeout)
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
        let next_dial_or_beat = dials.fold(self.next_beat, Time::min);
        if self.settled {
            return Some(next_dial_or_beat);
        }
        let untried = self.known.values().filter(|known| !known.tried);
        let link_ticks = untried.filter_map(|known| known.link_wait.next_tick());
        link_ticks.chain(self.answer_wait.next_tick()).chain([next_dial_or_beat]).min()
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
mod tests;
