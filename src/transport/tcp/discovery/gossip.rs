//! SWIM membership over the links, implemented by the `foca` crate.
//!
//! Each node probes the members in turn. A member that does not answer is probed indirectly through others,
//! which distinguishes one broken link from a dead node. If that fails too, it becomes suspect, and is
//! declared down unless it refutes the suspicion in time. Updates are piggybacked on probes.
//!
//! Gossip decides only which nodes are dialled and how they are reported. It never takes a link down, because
//! the two ends know the link's state first-hand.
//!
//! An identity consists of a name, an incarnation, a renewal count and an address. Of two identities with the
//! same name, the higher incarnation wins. A node that is wrongly declared down rejoins by incrementing its
//! renewal count.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use bytes::Bytes;
use foca::{Foca, Header, Member, Notification, PeriodicParams, PostcardCodec, Runtime, State, Timer};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::exchange::{Ignored, MAX_MESSAGE_LEN};
use super::members::MemberState;
use super::options::unusable;
use super::{DiscoveryOptions, Time};
use crate::config::input;
use crate::types::{Incarnation, NodeId, Peer, VecSet};

/// Maximum size of a gossip message. It must be the same on all nodes, because foca rejects longer ones.
const MAX_PACKET: usize = 16 * 1024;
const _: () = assert!(MAX_PACKET < MAX_MESSAGE_LEN);

/// The timing of SWIM gossip. Defaults to [`GossipOptions::lan`]. Use the same values on all nodes.
///
/// Once a dead node is probed, all nodes learn that it is down after about `probe_interval` plus `suspicion`
/// plus a few `gossip_interval`s.
///
/// It can be deserialized from a configuration file, [like `Config`](crate::Config#configuration-files).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GossipOptions {
    /// The interval between probes; each probe targets one member. Range: 100 ms to 1 minute. Default: 1 s.
    #[serde(with = "input::duration")]
    pub probe_interval: Duration,
    /// The time to wait for a direct answer before probing indirectly. Range: 1 ms to half of
    /// `probe_interval`, which leaves time for the indirect probes. Default: 400 ms.
    ///
    /// Choose a value above your slowest round trip.
    #[serde(with = "input::duration")]
    pub probe_timeout: Duration,
    /// The number of members that are asked to probe indirectly. Range: 1 to 16. Default: 3.
    #[serde(deserialize_with = "input::number")]
    pub indirect_probes: usize,
    /// The time that a suspect member has to refute the suspicion before it is declared down. Range:
    /// `probe_interval` to 1 hour. Default: 4 s.
    ///
    /// A longer time gives fewer false positives on slow machines; a shorter one detects failures sooner.
    #[serde(with = "input::duration")]
    pub suspicion: Duration,
    /// The interval at which updates are sent in addition to those piggybacked on probes. Range: 10 ms to 1
    /// minute. Default: 200 ms.
    #[serde(with = "input::duration")]
    pub gossip_interval: Duration,
    /// The number of members that each such update is sent to. Range: 1 to 16. Default: 3.
    #[serde(deserialize_with = "input::number")]
    pub gossip_fanout: usize,
    /// The interval at which one member is asked for its member list. Range: 1 s to 1 hour. Default: 30 s.
    ///
    /// Members that are down are contacted six times as often, to heal a network split.
    #[serde(with = "input::duration")]
    pub sync_interval: Duration,
}

impl GossipOptions {
    /// Returns the defaults, which suit nodes in one network or region.
    pub fn lan() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(400),
            indirect_probes: 3,
            suspicion: Duration::from_secs(4),
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            sync_interval: Duration::from_secs(30),
        }
    }

    /// Returns options for nodes in different regions, with slower failure detection and less traffic.
    pub fn wan() -> Self {
        Self {
            probe_interval: Duration::from_secs(5),
            probe_timeout: Duration::from_millis(2500),
            indirect_probes: 3,
            suspicion: Duration::from_secs(20),
            gossip_interval: Duration::from_millis(500),
            gossip_fanout: 4,
            sync_interval: Duration::from_secs(60),
        }
    }

    /// Validates the options. The error names the invalid option and its range.
    pub(crate) fn check(&self) -> Result<(), String> {
        let second = Duration::from_secs(1);
        let minute = Duration::from_secs(60);
        within("probe_interval", self.probe_interval, Duration::from_millis(100), minute)?;
        within("probe_timeout", self.probe_timeout, Duration::from_millis(1), self.probe_interval / 2)?;
        within("suspicion", self.suspicion, self.probe_interval, minute * 60)?;
        within("gossip_interval", self.gossip_interval, Duration::from_millis(10), minute)?;
        within("sync_interval", self.sync_interval, second, minute * 60)?;
        within("indirect_probes", self.indirect_probes, 1, 16)?;
        within("gossip_fanout", self.gossip_fanout, 1, 16)
    }

    /// Converts the options to foca's. A member that is down is removed after `forget_after`.
    fn config(&self, forget_after: Duration) -> foca::Config {
        let count = |n: usize| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
        let every = |frequency, n| Some(PeriodicParams { frequency, num_members: count(n) });
        foca::Config {
            probe_period: self.probe_interval,
            probe_rtt: self.probe_timeout,
            num_indirect_probes: count(self.indirect_probes),
            // enough for about 300 members; in a larger cluster, updates spread slightly more slowly
            max_transmissions: NonZeroU8::new(10).unwrap_or(NonZeroU8::MIN),
            suspect_to_down_after: self.suspicion,
            remove_down_after: Some(forget_after),
            max_packet_size: count(MAX_PACKET),
            notify_down_members: true,
            periodic_announce: every(self.sync_interval, 1),
            periodic_announce_to_down_members: every(self.sync_interval / 6, 2),
            periodic_gossip: every(self.gossip_interval, self.gossip_fanout),
        }
    }
}

fn within<T: PartialOrd + std::fmt::Debug>(option: &str, given: T, low: T, high: T) -> Result<(), String> {
    if given < low || given > high {
        return Err(format!("{option} is {given:?}; expected {low:?} to {high:?}"));
    }
    Ok(())
}

impl Default for GossipOptions {
    fn default() -> Self {
        Self::lan()
    }
}

/// One incarnation of a node at one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    node: NodeId,
    incarnation: Incarnation,
    /// The number of times that this incarnation rejoined after being declared down.
    renewals: u32,
    address: SocketAddr,
}

impl Identity {
    /// Returns the key by which the higher of two identities with one name replaces the other.
    fn rank(&self) -> (Incarnation, u32, SocketAddr) {
        (self.incarnation, self.renewals, self.address)
    }
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { renewals: self.renewals.checked_add(1)?, ..self.clone() })
    }

    fn addr(&self) -> NodeId {
        self.node.clone()
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.rank() > adversary.rank()
    }
}

/// The effects of foca's inputs, collected through its [`Runtime`] trait.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// Messages to send. Those to unlinked nodes are dropped.
    pub(super) sends: Vec<(NodeId, Bytes)>,
    /// Whether [`Gossip::member_states`] may have changed.
    pub(super) changed: bool,
    timers: Vec<(Duration, Timer<Identity>)>,
}

impl Runtime<Identity> for Output {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::MemberUp(_) | Notification::MemberDown(_) | Notification::Rename(..) => {
                self.changed = true;
            }
            Notification::Active | Notification::Idle | Notification::Defunct | Notification::Rejoin(_) => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sends.push((to.node, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: Timer<Identity>, after: Duration) {
        self.timers.push((after, event));
    }
}

/// A sans-IO wrapper around foca that keeps its timers. Effects accumulate until [`Gossip::take_output`].
/// The times given to it must not decrease.
pub(super) struct Gossip {
    foca: Foca<Identity, PostcardCodec, StdRng, foca::NoCustomBroadcast>,
    max_members: usize,
    timers: BTreeMap<(Time, u64), Timer<Identity>>,
    /// The number of the latest timer, which orders timers that are due at the same time.
    ticket: u64,
    output: Output,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").field("me", self.foca.identity()).finish_non_exhaustive()
    }
}

impl Gossip {
    pub(super) fn new(
        options: &GossipOptions,
        me: &Peer,
        address: SocketAddr,
        discovery: &DiscoveryOptions,
        seed: u64,
    ) -> Self {
        let Peer { node, incarnation } = me.clone();
        let identity = Identity { node, incarnation, renewals: 0, address };
        let random = StdRng::seed_from_u64(seed);
        Self {
            foca: Foca::new(identity, options.config(discovery.forget_after), random, PostcardCodec),
            max_members: discovery.max_addresses,
            timers: BTreeMap::new(),
            ticket: 0,
            output: Output::default(),
        }
    }

    /// Returns all known members with their latest addresses. Live members are reported as `Unreachable`; the
    /// address book overrides that for linked nodes.
    pub(super) fn member_states(&self) -> impl Iterator<Item = (&NodeId, SocketAddr, MemberState)> {
        self.foca.iter_membership_state().map(|member| {
            let state = match member.state() {
                State::Alive => MemberState::Unreachable,
                State::Suspect => MemberState::Suspect,
                State::Down => MemberState::Down,
            };
            (&member.id().node, member.id().address, state)
        })
    }

    /// Returns whether gossip considers `node` alive or suspect.
    fn is_active(&self, node: &NodeId) -> bool {
        self.foca.iter_members().any(|member| member.id().node == *node)
    }

    /// Announces this node to a newly linked peer that is not an active member. The peer replies with its
    /// member list.
    pub(super) fn handle_linked(&mut self, node: &NodeId, address: SocketAddr, now: Time) {
        if self.is_active(node) {
            return;
        }
        // only the name matters for an announce; the reply carries the peer's real identity
        let there = Identity { node: node.clone(), incarnation: Incarnation::MIN, renewals: 0, address };
        self.run(now, |foca, output| foca.announce(there, output));
    }

    /// Handles a gossip message from an authenticated node.
    pub(super) fn handle_message(&mut self, from: &NodeId, data: &[u8], now: Time) -> Result<(), Ignored> {
        self.admit(from, data)?;
        match self.run(now, |foca, output| foca.handle_data(data, output)) {
            None | Some(foca::Error::IndirectForOurselves) => Ok(()),
            Some(_) => Err(Ignored::Malformed),
        }
    }

    /// Gossips under a new identity if this node's incarnation number has changed.
    pub(super) fn handle_identity(&mut self, me: &Peer, now: Time) {
        let current = self.foca.identity();
        if current.incarnation == me.incarnation {
            return;
        }
        let identity = Identity { incarnation: me.incarnation, renewals: 0, ..current.clone() };
        self.run(now, |foca, output| foca.change_identity(identity, output));
    }

    /// Announces that this node is leaving, so that peers need not detect its failure.
    pub(super) fn handle_leaving(&mut self, now: Time) {
        self.run(now, |foca, output| foca.leave_cluster(output));
        self.timers.clear();
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        while let Some(due) = self.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            let timer = due.remove();
            self.output.changed |= matches!(timer, Timer::RemoveDown(_) | Timer::ProbeRandomMember(_));
            self.run(now, |foca, output| foca.handle_timer(timer, output));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.timers.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn take_output(&mut self) -> Output {
        std::mem::take(&mut self.output)
    }

    /// Checks that the message's source is the authenticated sender, and that its updates would keep the
    /// member list within `max_members`.
    fn admit(&self, from: &NodeId, data: &[u8]) -> Result<(), Ignored> {
        let malformed = |_| Ignored::Malformed;
        let (header, rest) = postcard::take_from_bytes::<Header<Identity>>(data).map_err(malformed)?;
        if header.src.node != *from || unusable(header.src.address) {
            return Err(Ignored::Malformed);
        }
        let mut known: VecSet<&NodeId> =
            self.foca.iter_membership_state().map(|member| &member.id().node).collect();
        let mut reported: Vec<Member<Identity>> = Vec::new();
        if let Some((count, mut rest)) = rest.split_first_chunk::<2>() {
            for _ in 0..u16::from_be_bytes(*count) {
                let (member, after) =
                    postcard::take_from_bytes::<Member<Identity>>(rest).map_err(malformed)?;
                reported.push(member);
                rest = after;
            }
        }
        known.insert(from);
        known.extend(reported.iter().map(|member| &member.id().node));
        if known.len() > self.max_members { Err(Ignored::Overflow) } else { Ok(()) }
    }

    /// Passes an input to foca and schedules the resulting timers. Returns foca's error, if any.
    fn run(
        &mut self,
        now: Time,
        apply: impl FnOnce(
            &mut Foca<Identity, PostcardCodec, StdRng, foca::NoCustomBroadcast>,
            &mut Output,
        ) -> Result<(), foca::Error>,
    ) -> Option<foca::Error> {
        let result = apply(&mut self.foca, &mut self.output);
        for (after, timer) in std::mem::take(&mut self.output.timers) {
            self.ticket += 1;
            self.timers.insert((now.saturating_add(after), self.ticket), timer);
        }
        let error = result.err()?;
        tracing::debug!(me = %self.foca.identity().node, %error, "gossip input failed");
        Some(error)
    }
}
