//! The routing protocol of one node, as a sans-IO state machine.
//!
//! A [`Node`] takes inputs (a peer connected, a message arrived, a timer fired) together with the current
//! time. The driver collects the outputs with [`Node::poll_effect`] and [`Node::poll_transmit`]. The node
//! reads no clock, draws no random number and performs no I/O, so the simulator and the model checker run the
//! same protocol code as a server. Methods take `&self` and each component has its own lock: a server calls
//! one node from many threads, and a checker clones, compares and hashes whole nodes.
//!
//! # Roles
//!
//! Each node commits to a *view*, a set of peers. A consistent-hash ring over the view assigns one *router*
//! to each group. A node with local members of a group is a *source* (or *holder*) of it, and registers with
//! the router by a *claim*. The router stores one *row* per group and source. A broadcast travels from its
//! *origin* to the router, from there to the sources, and from each source to its local members.
//!
//! # Safety argument
//!
//! Suppose that a join returns on node S and a broadcast to that group then begins on node U. As long as S
//! and U stay connected, the member must receive the broadcast. The routing table is only an optimisation: a
//! node that cannot prove the table complete *floods*, that is, sends to every connected peer. A flood costs
//! frames but misses no member. The table is used only if origin and router are both [`Status::Ready`] with
//! the same view hash, and these rules make it complete in that case:
//!
//! 1. **Claim before join.** The first join of a group returns only after the router has acknowledged the
//!    claim.
//! 2. **Agreement.** A node is `Ready` only if its view equals its set of connections and every other view
//!    member has announced the same view hash.
//! 3. **Data before agreement.** After a view change, a source *gathers* its groups and transfers them to
//!    their new routers. It announces the new view to a router only with or after the last chunk of that
//!    transfer.
//! 4. **Prepare before commit.** A node revokes its announcement, and waits until every connected member of
//!    its old view has acknowledged that, before it uses a new ring (a two-phase view change).
//!
//! Rule 4 also applies to a view that only shrinks, because failure detectors disagree. If S dropped router R
//! at once, it would claim new groups at another router while U and R were still `Ready` in the old view. R
//! would then answer a broadcast from U out of a table without the new claim. The prepare phase makes U leave
//! `Ready`, and therefore flood, before S can make that claim.
//!
//! [`relay`] covers failures after a broadcast has begun: acknowledgements, the fallback to flooding, and
//! deduplication.
//!
//! # Lock order
//!
//! Locks are acquired in this order: `gathering`, `maintenance`, `coordinator`, `relay`, a claim shard,
//! `effects`, an occupancy shard, `outboxes`. No thread holds two shards of the same kind. The relay lock is
//! held during [`Wire::try_send`], which must therefore not call back into the node. No lock is held while a
//! broadcast is delivered to members.

mod agreement;
mod claims;
mod coordinator;
mod digest;
mod effect;
mod hashing;
mod invariants;
mod maintenance;
mod members;
pub mod message;
mod occupancy;
mod outbox;
mod published;
mod rebalance;
pub mod relay;
mod rules;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use smallvec::SmallVec;

use crate::sync::{Cell, Counter, Lock};
use crate::types::Lane;
use crate::types::{Group, NodeId, Peer};
use crate::view::ViewHash;

use claims::{Admission, ClaimShard, Context, ShardOutput};
use coordinator::{Coordinator, FollowUp, Step};
use digest::Digest;
use effect::Effects;
use hashing::SeededState;
use maintenance::Maintenance;
use message::{DataMessage, Message};
use occupancy::OccupancyShard;
use outbox::Outbox;
use relay::{Begun, LocalDelivery, NewCast, Relay, Wire, World};

pub use effect::{Effect, JoinRefused, JoinStart, NodeEvent, Outgoing, Ticket};
pub use members::{LocalMembers, MemberRef};
pub use published::{Connected, Flood, Published, Route, Status};
pub use rules::{Mutation, Rules};
pub use settings::Settings;

/// Monotonic time since the node started.
pub type Time = std::time::Duration;

/// The nodes that must receive a broadcast, each listed once. Includes the router if it holds the group. May
/// be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets(Vec<NodeId>);

impl Targets {
    /// Returns the nodes as a slice, in no particular order.
    pub fn as_slice(&self) -> &[NodeId] {
        &self.0
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if no node holds the group.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if `node` is a target.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains(node)
    }

    /// Iterates over the nodes, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter()
    }
}

impl IntoIterator for Targets {
    type Item = NodeId;
    type IntoIter = std::vec::IntoIter<NodeId>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// The sizes of a node's membership and routing tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    /// Groups with at least one local member.
    pub groups: usize,
    /// Local memberships: a member of two groups counts twice.
    pub members: usize,
    /// Groups with claim state. Includes groups without members that are being claimed, in cooldown or being
    /// retracted.
    pub claims: usize,
    /// Live rows in this node's routing table: one per group and remote source.
    pub rows: usize,
    /// Tombstones in this node's routing table.
    pub tombstones: usize,
}

/// The routing state machine of one node. `M` is the handle through which the driver reaches a member.
///
/// Methods fall into four groups: getters, commands, inputs (`handle_*`) and outputs (`poll_*`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node<M> {
    me: Peer,
    settings: Arc<Settings>,
    hasher: SeededState,
    /// The single version sequence of this incarnation. Rounds, announcements, transfers, claims and
    /// retractions all draw from it, so a peer can order any two of them, even across lanes.
    versions: Counter,
    /// Allocates member numbers.
    numbers: Counter,
    /// Allocates connection slots; see [`Connected::slot`].
    slots: Counter,
    published: Cell<Published>,
    maintenance: Lock<Maintenance>,
    coordinator: Lock<Coordinator>,
    /// Serialises the steps of a gather.
    gathering: Lock<()>,
    /// This node's state as a source, sharded by group.
    claims: Box<[Lock<ClaimShard<M>>]>,
    /// This node's table as a router, sharded like `claims`.
    occupancy: Box<[Lock<OccupancyShard>]>,
    relay: Lock<Relay>,
    outboxes: Lock<BTreeMap<NodeId, Outbox>>,
    effects: Lock<Effects>,
}

impl<M: Clone> World for Node<M> {
    fn published(&self) -> Arc<Published> {
        self.published.load()
    }

    fn with_published<R>(&self, look: impl FnOnce(&Published) -> R) -> R {
        Node::with_published(self, look)
    }

    fn target_peers(&self, group: &[u8], sender: ViewHash) -> Result<Vec<Peer>, Flood> {
        Node::target_peers(self, group, sender)
    }
}

// Getters. The published state is read without a lock; shards are locked one at a time.
impl<M: Clone> Node<M> {
    /// Creates a node that is `Converging`, alone in its view and waiting for discovery to settle.
    pub fn new(me: Peer, settings: Settings, now: Time) -> Self {
        let coordinator = Coordinator::new(me.clone(), &settings);
        let hasher = SeededState(settings.hash_seed);
        let count = settings.shards.max(1);
        Self {
            relay: Lock::new(Relay::new(me.clone(), &settings)),
            me,
            hasher,
            versions: Counter::new(),
            numbers: Counter::new(),
            slots: Counter::new(),
            published: Cell::new(coordinator.published().clone()),
            maintenance: Lock::new(Maintenance::new(&settings, now)),
            coordinator: Lock::new(coordinator),
            claims: (0..count).map(|_| Lock::new(ClaimShard::new(hasher))).collect(),
            occupancy: (0..count).map(|_| Lock::new(OccupancyShard::new(hasher, settings.rules))).collect(),
            outboxes: Lock::new(BTreeMap::new()),
            effects: Lock::new(Effects::default()),
            gathering: Lock::new(()),
            settings: Arc::new(settings),
        }
    }

    /// Returns this node's name and incarnation.
    pub fn me(&self) -> &Peer {
        &self.me
    }

    /// Returns the settings that the node was created with.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns an immutable snapshot of the node's view, status and connections.
    pub fn published(&self) -> Arc<Published> {
        self.published.load()
    }

    /// Calls `look` with the published state. Cheaper than [`Node::published`], because it leaves the
    /// reference count alone.
    pub fn with_published<R>(&self, look: impl FnOnce(&Published) -> R) -> R {
        self.published.read(|published| look(published))
    }

    /// Returns the destination of a broadcast to `group`: the router, or all connected peers while the node
    /// is `Rebalancing`.
    ///
    /// A `Converging` node also names the router. Its [`Published::sender_hash`] matches no view, so that
    /// router responds with [`Flood`].
    pub fn router(&self, group: &[u8]) -> Route {
        self.published.read(|published| match published.status {
            Status::Ready | Status::Converging => Route::Router(published.router(group).node.clone()),
            Status::Rebalancing => {
                Route::Flood(published.connected.iter().map(|c| c.peer.node.clone()).collect())
            }
        })
    }

    /// Returns `true` if this node is `Ready` and its view hash equals `sender`.
    pub fn can_decide(&self, sender: ViewHash) -> bool {
        self.published.read(|published| self.may_decide(published, sender))
    }

    /// Returns the nodes that hold `group`, for a caller whose view hash is `sender`.
    ///
    /// # Errors
    /// [`Flood`] if this node is not `Ready`, has a different view hash or is not the group's router, or if
    /// the published state changed during the lookup.
    pub fn targets(&self, group: &[u8], sender: ViewHash) -> Result<Targets, Flood> {
        self.decide(group, sender, |peer| peer.node.clone()).map(Targets)
    }

    /// Like [`Node::targets`], but includes each target's incarnation.
    ///
    /// # Errors
    /// [`Flood`] under the same conditions as [`Node::targets`].
    pub fn target_peers(&self, group: &[u8], sender: ViewHash) -> Result<Vec<Peer>, Flood> {
        self.decide(group, sender, Peer::clone)
    }

    fn may_decide(&self, published: &Published, sender: ViewHash) -> bool {
        let rules = self.settings.rules;
        (published.status == Status::Ready || rules.breaks(Mutation::UnreadyRouterDecides))
            && (published.hash == sender || rules.breaks(Mutation::NoHashCheck))
    }

    /// Looks up the holders with an optimistic read, as in a seqlock: check the published state, read the
    /// table, then verify that the state was not replaced. Without the second check, a concurrent view change
    /// could remove rows between the first check and the read.
    fn decide<T>(&self, group: &[u8], sender: ViewHash, name: impl Fn(&Peer) -> T) -> Result<Vec<T>, Flood> {
        self.published.read(|before| {
            if !self.may_decide(before, sender) || *before.router(group) != self.me {
                return Err(Flood);
            }
            let shard = self.shard_index(group);
            let mut targets: Vec<T> = self.occupancy_at(shard).with(|shard| {
                shard.read(group).filter_map(|slot| before.by_slot(slot)).map(|c| name(&c.peer)).collect()
            });
            let holds = self.claims_at(shard).with(|shard| shard.holds(group));
            if holds && !self.settings.rules.breaks(Mutation::SelfLeftOut) {
                targets.push(name(&self.me));
            }
            let same = self.published.read(|after| Arc::ptr_eq(before, after));
            if same || self.settings.rules.breaks(Mutation::NoSecondLook) { Ok(targets) } else { Err(Flood) }
        })
    }

    /// Returns the recorded holders of `group`, sorted, including this node if it has members.
    ///
    /// For diagnostics only: unlike [`Node::targets`], this does not check that the table is complete.
    pub fn occupancy(&self, group: &[u8]) -> Vec<NodeId> {
        let published = self.published.load();
        let mut nodes: Vec<NodeId> = self.occupancy_shard(group).with(|shard| {
            shard
                .read(group)
                .filter_map(|slot| published.by_slot(slot))
                .map(|c| c.peer.node.clone())
                .collect()
        });
        if self.holds(group) {
            nodes.push(self.me.node.clone());
        }
        nodes.sort();
        nodes
    }

    /// Returns a snapshot of the local members of `group`.
    pub fn local_members(&self, group: &[u8]) -> LocalMembers<M> {
        self.claim_shard(group).with(|shard| shard.local_members(group))
    }

    /// Returns `true` if `group` has at least one local member.
    pub fn holds(&self, group: &[u8]) -> bool {
        self.claim_shard(group).with(|shard| shard.holds(group))
    }

    /// Returns `true` if local member `number` belongs to `group`. A pending join does not count.
    pub fn is_local_member(&self, group: &[u8], number: u64) -> bool {
        self.claim_shard(group).with(|shard| shard.contains(group, number))
    }

    /// Counts the node's table entries. Locks one shard at a time, so the totals are not an atomic snapshot.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for shard in &self.claims {
            let (groups, claims, members) = shard.with(|shard| shard.counts());
            counts.groups += groups;
            counts.claims += claims;
            counts.members += members;
        }
        for shard in &self.occupancy {
            let (rows, tombstones) = shard.with(|shard| shard.counts());
            counts.rows += rows;
            counts.tombstones += tombstones;
        }
        counts
    }

    /// Lists the groups with claim state as `(group, state name, member count)`, sorted.
    pub fn claims(&self) -> Vec<(Group, &'static str, usize)> {
        let mut all: Vec<_> = self.claims.iter().flat_map(|shard| shard.with(|shard| shard.list())).collect();
        all.sort();
        all
    }

    /// Lists the routing table as `(group, source, version, present)`, sorted. `present` is `false` for a
    /// tombstone. Omits rows of closed connections that the sweep has not removed yet.
    pub fn rows(&self) -> Vec<(Group, Peer, u64, bool)> {
        let published = self.published.load();
        let mut all = Vec::new();
        for shard in &self.occupancy {
            shard.with(|shard| {
                all.extend(shard.list().filter_map(|(group, row)| {
                    let source = published.by_slot(row.slot)?;
                    Some((group.clone(), source.peer.clone(), row.version(), row.present()))
                }));
            });
        }
        all.sort();
        all
    }

    /// Returns the version of this node's current announcement. Claims and retractions with a lower version
    /// predate the last commit or cancelled round.
    pub fn announced(&self) -> u64 {
        self.coordinator.with(|coordinator| coordinator.announced())
    }

    /// Returns the peers that have not yet taken over from this draining node. Empty once the drain is
    /// complete.
    pub fn drain_waiting_for(&self) -> Vec<NodeId> {
        self.coordinator.with(|coordinator| coordinator.drain_waiting_for())
    }

    /// Returns the number of this node's open broadcasts, and the number of frames that it is relaying for
    /// other origins.
    pub fn in_flight(&self) -> (usize, usize) {
        self.relay.with(|relay| (relay.open(), relay.serving()))
    }

    /// Returns the number of protocol violations seen on the data lane; see [`Relay::violations`].
    pub fn violations(&self) -> u64 {
        self.relay.with(|relay| relay.violations())
    }

    /// Returns the total number of entries in the claim shards, routing table, outboxes and relay. Tests use
    /// it to detect leaks.
    pub fn footprint(&self) -> usize {
        let claims: usize = self.claims.iter().map(|s| s.with(|s| s.footprint())).sum();
        let rows: usize = self.occupancy.iter().map(|s| s.with(|s| s.len())).sum();
        let outboxes: usize = self.outboxes.with(|all| all.values().map(Outbox::footprint).sum());
        claims + rows + outboxes + self.relay.with(|relay| relay.footprint())
    }

    fn shard_index(&self, group: &[u8]) -> usize {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(group);
        (hasher.finish() >> 32) as usize % self.claims.len().max(1)
    }

    fn claim_shard(&self, group: &[u8]) -> &Lock<ClaimShard<M>> {
        self.claims_at(self.shard_index(group))
    }

    fn occupancy_shard(&self, group: &[u8]) -> &Lock<OccupancyShard> {
        self.occupancy_at(self.shard_index(group))
    }

    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of shards")]
    fn claims_at(&self, shard: usize) -> &Lock<ClaimShard<M>> {
        &self.claims[shard]
    }

    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of shards")]
    fn occupancy_at(&self, shard: usize) -> &Lock<OccupancyShard> {
        &self.occupancy[shard]
    }
}

// Commands.
impl<M: Clone> Node<M> {
    /// Allocates a member number that is unique within this incarnation.
    pub fn next_member_number(&self) -> u64 {
        self.numbers.next()
    }

    /// Adds member `number` to `group`.
    ///
    /// If the group's router must acknowledge a claim first, returns [`JoinStart::Waiting`]; the result then
    /// arrives as an [`Effect::Joined`] with `ticket`.
    pub fn join(&self, group: Group, number: u64, handle: M, ticket: Ticket, now: Time) -> JoinStart<M> {
        self.join_with(group, number, handle, || ticket, now)
    }

    /// Like [`Node::join`], but creates the ticket only if the join has to wait.
    ///
    /// `ticket` is called at most once, before the join can complete. It runs under a shard lock and must not
    /// call this node.
    pub fn join_with(
        &self,
        group: Group,
        number: u64,
        handle: M,
        ticket: impl FnOnce() -> Ticket,
        now: Time,
    ) -> JoinStart<M> {
        let mut output = ShardOutput::default();
        let shard = self.claim_shard(group.as_bytes());
        let start = shard.with(|shard| {
            // Load the ring under the shard lock. A join that sees the old ring then precedes the shard's
            // gather, which moves the group to its new router.
            let published = self.published.load();
            if published.superseded {
                return JoinStart::Refused(JoinRefused::Superseded);
            }
            if published.draining {
                return JoinStart::Refused(JoinRefused::Draining);
            }
            if !published.settled {
                return JoinStart::Unsettled(handle);
            }
            let ctx = self.context(&published, now);
            let admission = shard.join(group, number, handle, ticket, &ctx, &mut output);
            self.queue_events(&mut output);
            match admission {
                Admission::Joined => JoinStart::Joined,
                Admission::AlreadyMember => JoinStart::AlreadyMember,
                Admission::Waiting => JoinStart::Waiting,
            }
        });
        self.apply_output(output);
        self.debug_check();
        start
    }

    /// Cancels a pending join and returns its handle. Returns `None` if the join has already completed.
    pub fn cancel_join(&self, group: &[u8], ticket: Ticket) -> Option<M> {
        self.claim_shard(group).with(|shard| shard.cancel(group, ticket))
    }

    /// Removes member `number` from `group` and returns its handle. Returns `None` if it was not a member.
    pub fn leave(&self, group: &[u8], number: u64, now: Time) -> Option<M> {
        let mut output = ShardOutput::default();
        let handle = self.claim_shard(group).with(|shard| {
            let published = self.published.load();
            let handle = shard.leave(group, number, &self.context(&published, now), &mut output);
            self.queue_events(&mut output);
            handle
        });
        self.apply_output(output);
        self.debug_check();
        handle
    }

    /// Starts a broadcast; see [`Relay::broadcast`].
    pub fn broadcast(&self, cast: NewCast, wire: &mut impl Wire) -> Begun {
        self.broadcast_with_effects(cast, wire).0
    }

    /// Like [`Node::broadcast`], but also returns whether the relay has pending effects. It usually has none,
    /// and the caller can skip polling.
    pub(crate) fn broadcast_with_effects(&self, cast: NewCast, wire: &mut impl Wire) -> (Begun, bool) {
        self.relay.with(|relay| (relay.broadcast(cast, self, wire), relay.effects() > 0))
    }

    /// Sends the broadcasts that were held for batching. Call it in response to [`Effect::Release`].
    pub fn release(&self, wire: &mut impl Wire) {
        self.relay.with(|relay| relay.release(wire));
    }

    /// Discards the receipt of this node's broadcast `seq`. The broadcast itself still completes.
    pub fn abandon(&self, seq: u64) {
        self.relay.with(|relay| relay.abandon(seq));
    }

    /// Starts draining: the node refuses joins and hands its ring tokens to the other nodes. Irreversible.
    pub fn drain(&self, now: Time) {
        self.step(now, |coordinator, step| coordinator.drain(step));
    }
}

// Inputs.
impl<M: Clone> Node<M> {
    /// Handles a new connection. Once this returns, broadcasts from this node reach the peer.
    ///
    /// A connected earlier incarnation of the peer is treated as down. The call is ignored if the same or a
    /// later incarnation is already connected.
    pub fn handle_peer_up(&self, peer: Peer, wire: &mut impl Wire, now: Time) {
        let earlier = self.coordinator.with(|c| c.peers.get(&peer.node).map(|record| record.peer.clone()));
        match earlier {
            Some(earlier) if earlier.incarnation >= peer.incarnation => return,
            Some(earlier) => self.handle_peer_down(&earlier, wire, now),
            None => {}
        }
        if peer.node == self.me.node {
            self.step(now, |coordinator, step| coordinator.supersede(&peer, step));
            return;
        }
        // Create the relay link first: a thread that sees the peer in the published state must be able to
        // send to it.
        self.relay.with(|relay| relay.handle_peer_up(&peer, wire));
        let slot = u32::try_from(self.slots.next()).unwrap_or(u32::MAX);
        self.step(now, |coordinator, step| {
            // The outbox must exist before a claim can be routed to the peer.
            self.outboxes.with(|all| all.insert(peer.node.clone(), Outbox::new(peer.clone(), slot)));
            coordinator.handle_peer_up(&peer, slot, step);
        });
    }

    /// Handles a link that has stopped making progress. The peer stays in the view and its queued frames are
    /// kept.
    pub fn handle_peer_suspect(&self, peer: &Peer, wire: &mut impl Wire, now: Time) {
        self.step(now, |coordinator, step| coordinator.handle_suspect(peer, true, step));
        self.relay.with(|relay| relay.handle_peer_suspect(peer, wire));
    }

    /// See [`Relay::handle_flood_request`].
    pub(crate) fn handle_flood_request(&self, router: &Peer, wire: &mut impl Wire) {
        self.relay.with(|relay| relay.handle_flood_request(router, wire));
    }

    /// Handles the recovery of a suspect link that lost no frames.
    pub fn handle_peer_resumed(&self, peer: &Peer, wire: &mut impl Wire, now: Time) {
        self.relay.with(|relay| relay.handle_peer_resumed(peer, wire));
        self.step(now, |coordinator, step| coordinator.handle_suspect(peer, false, step));
    }

    /// Handles the loss of a peer: invalidates its rows and its agreement, and drops the messages queued for
    /// it.
    pub fn handle_peer_down(&self, peer: &Peer, wire: &mut impl Wire, now: Time) {
        self.step(now, |coordinator, step| {
            // One store publishes both the lost connection and the status, so a reader never sees `Ready`
            // together with a table that lacks this peer's rows.
            coordinator.handle_peer_down(peer, step);
            self.outboxes.with(|all| {
                if all.get(&peer.node).is_some_and(|outbox| outbox.peer == *peer) {
                    all.remove(&peer.node);
                }
            });
        });
        self.relay.with(|relay| relay.handle_peer_down(peer, wire));
    }

    /// Records that the transport has tried every known address. The node accepts joins from now on.
    pub fn handle_discovery_settled(&self, now: Time) {
        self.step(now, |coordinator, step| coordinator.settle(step));
    }

    /// Handles a control-lane or bulk-lane message. It is ignored if `from` is not connected, except for
    /// [`Message::Members`] and [`Message::Superseded`].
    pub fn handle_message(&self, from: &Peer, message: Message, wire: &mut impl Wire, now: Time) {
        match message {
            Message::Leaving { round } => self.step(now, |c, step| c.handle_leaving(from, round, step)),
            Message::LeavingAck { round } => {
                self.step(now, |c, step| c.handle_leaving_ack(from, round, step));
            }
            Message::Announce { version, hash } => {
                self.step(now, |c, step| c.handle_agreement(from, hash, version, step));
            }
            Message::Heartbeat { version, hash, draining, digest } => self.step(now, |c, step| {
                if draining {
                    c.handle_draining(from, step);
                }
                c.handle_heartbeat(from, version, hash, Digest::from_buckets(&digest), step);
            }),
            Message::Draining => self.step(now, |c, step| c.handle_draining(from, step)),
            Message::Data { round, kind, index, last, groups } => {
                self.handle_data(from, rebalance::Chunk { round, kind, index, last, groups }, now);
            }
            Message::DataAck { round, chunks, complete } => {
                self.step(now, |c, step| c.handle_data_ack(from, round, chunks, complete, step));
            }
            Message::Claims { call, claims } => self.handle_claims(from, call, &claims, now),
            Message::ClaimsAck { calls } => self.handle_claims_ack(from, &calls, now),
            Message::Retract { version, groups } => self.handle_retract(from, version, &groups, now),
            Message::RetractAck { versions } => self.handle_retract_ack(from, &versions, now),
            Message::NotHeld { groups } => {
                if let Some(slot) = self.slot_of(from) {
                    for (group, version) in &groups {
                        self.write_row(group, slot, *version, false, now);
                    }
                }
            }
            Message::RepairRequest { hash, buckets } => self.handle_repair_request(from, hash, buckets),
            Message::Members { view } => self.step(now, |c, step| c.handle_members(from, &view, step)),
            Message::Superseded { by } => self.step(now, |c, step| c.supersede(&by, step)),
            Message::Progress(progress) => {
                self.relay.with(|relay| relay.handle_progress(from, progress, wire));
            }
        }
    }

    /// Runs the timers: retransmissions, expiries, retraction flushes, sweeps and heartbeats. Call it every
    /// [`Settings::tick`]; it is cheap when no timer is due.
    pub fn handle_timeout(&self, wire: &mut impl Wire, now: Time) {
        let settings = &self.settings;
        let (flush, heartbeat, sweep, alone) = self.maintenance.with(|maintenance| {
            let sweep = maintenance::due(&mut maintenance.sweep_at, settings.sweep_interval, now);
            let heartbeat = maintenance::due(&mut maintenance.heartbeat_at, settings.heartbeat_interval, now);
            if sweep {
                maintenance.restart_sweep();
            }
            if heartbeat {
                maintenance.start_scan();
            }
            let flush = maintenance::due(&mut maintenance.flush_at, settings.flush_interval, now);
            (flush, heartbeat, sweep, maintenance.singleton_at <= now)
        });
        if sweep || heartbeat {
            self.effects.with(Effects::work);
        }
        self.step(now, |coordinator, step| {
            if alone {
                coordinator.settle(step);
            }
            coordinator.handle_timeout(step);
        });
        for shard in &self.claims {
            let mut output = ShardOutput::default();
            shard.with(|shard| {
                let published = self.published.load();
                let ctx = self.context(&published, now);
                shard.handle_timeout(&ctx, &mut output);
                if flush {
                    shard.flush(&ctx, &mut output);
                }
                self.queue_events(&mut output);
            });
            self.apply_output(output);
        }
        let woken: Vec<Peer> = self.outboxes.with(|all| {
            all.values_mut().for_each(|outbox| outbox.handle_timeout(now, settings.rpc_timeout));
            all.values().filter(|outbox| outbox.has_pending()).map(|outbox| outbox.peer.clone()).collect()
        });
        self.effects.with(|effects| woken.iter().for_each(|peer| effects.transmit(peer)));
        self.relay.with(|relay| relay.handle_timeout(wire, now));
        self.debug_check();
    }

    /// Handles a data-lane frame and returns the broadcasts in it that are new to this node.
    ///
    /// Deliver them to the local members, then call [`Node::delivered`].
    pub fn handle_data_frame(
        &self,
        from: &Peer,
        message: DataMessage,
        body: bytes::Bytes,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<LocalDelivery> {
        self.relay.with(|relay| relay.handle_data(from, message, body, self, wire, now))
    }

    /// The first phase of [`Node::handle_data_frame`], for a driver that queues deliveries; see
    /// [`Relay::receive`].
    pub(crate) fn receive_data_frame(
        &self,
        from: &Peer,
        message: DataMessage,
        body: bytes::Bytes,
        wire: &mut impl Wire,
    ) -> Option<LocalDelivery> {
        self.relay.with(|relay| relay.receive(from, message, body, self, wire))
    }

    /// The second phase of [`Node::handle_data_frame`]; see [`Relay::dedupe`].
    pub(crate) fn dedupe(&self, received: LocalDelivery, now: Time) -> Option<LocalDelivery> {
        self.relay.with(|relay| relay.dedupe(received, now))
    }

    /// See [`Relay::receive_unreadable`].
    pub(crate) fn receive_unreadable(&self, from: &Peer) -> Option<u64> {
        self.relay.with(|relay| relay.receive_unreadable(from))
    }

    /// Acknowledges and drops a data-lane frame that could not be decoded, such as one of a newer kind.
    pub fn skip_data_frame(&self, from: &Peer) {
        self.relay.with(|relay| relay.skip(from));
    }

    /// Records that the frames from `from` up to and including `hop` were delivered to the local members.
    pub fn delivered(&self, from: &Peer, hop: u64) {
        self.relay.with(|relay| relay.delivered(from, hop));
    }

    /// Retries the frames queued for `peer` after the transport has regained send capacity.
    pub fn handle_room(&self, peer: &Peer, wire: &mut impl Wire) {
        self.relay.with(|relay| relay.handle_room(peer, wire));
    }

    fn handle_claims(&self, from: &Peer, call: u64, claims: &[(Group, u64)], now: Time) {
        let Some(slot) = self.slot_of(from) else { return };
        for (group, version) in claims {
            self.write_row(group, slot, *version, true, now);
        }
        self.to_outbox(from, |outbox| outbox.acknowledge_claims(call));
    }

    fn handle_claims_ack(&self, from: &Peer, calls: &[u64], now: Time) {
        let mut done = Vec::new();
        self.to_outbox(from, |outbox| done = outbox.claims_acknowledged(calls));
        for (group, version) in done {
            let mut output = ShardOutput::default();
            self.claim_shard(group.as_bytes()).with(|shard| {
                let published = self.published.load();
                let ctx = self.context(&published, now);
                shard.claim_acknowledged(&group, version, from, &ctx, &mut output);
                self.queue_events(&mut output);
            });
            self.apply_output(output);
        }
        self.debug_check();
    }

    fn handle_retract(&self, from: &Peer, version: u64, groups: &[Group], now: Time) {
        let Some(slot) = self.slot_of(from) else { return };
        for group in groups {
            self.write_row(group, slot, version, false, now);
        }
        self.to_outbox(from, |outbox| outbox.acknowledge_retract(version));
    }

    fn handle_retract_ack(&self, from: &Peer, versions: &[u64], now: Time) {
        for version in versions {
            let mut shard = None;
            self.to_outbox(from, |outbox| shard = outbox.retract_acknowledged(*version));
            if let Some(shard) = shard.and_then(|index| self.claims.get(index)) {
                let published = self.published.load();
                shard.with(|shard| shard.retract_acknowledged(*version, &self.context(&published, now)));
            }
        }
        self.debug_check();
    }

    /// Reports a stale row to `router` after a targeted broadcast found no local member (read repair).
    ///
    /// Has no effect while the group has claim state, because the row is then intended or already being
    /// retracted.
    pub fn tell_not_held(&self, router: &Peer, group: &Group, now: Time) {
        let version = self.claim_shard(group.as_bytes()).with(|shard| {
            let published = self.published.load();
            shard.not_held(group.as_bytes(), &self.context(&published, now))
        });
        if let Some(version) = version {
            self.to_outbox(router, |outbox| outbox.not_held(group.clone(), version));
        }
    }
}

// Outputs.
impl<M: Clone> Node<M> {
    /// Returns the next pending effect. After every input or command, call this until it returns `None`.
    pub fn poll_effect(&self) -> Option<Effect> {
        self.effects.with(Effects::poll).or_else(|| self.relay.with(Relay::poll_effect))
    }

    /// Appends all pending effects except events to `into`, taking each lock once. Returns `true` if events
    /// are pending.
    pub(crate) fn poll_actions(&self, into: &mut Vec<Effect>) -> bool {
        let events = self.effects.with(|effects| {
            into.extend(std::iter::from_fn(|| effects.poll_action()));
            effects.has_events()
        });
        self.relay.with(|relay| {
            into.reserve(relay.effects());
            into.extend(std::iter::from_fn(|| relay.poll_effect()));
        });
        events
    }

    /// Takes the pending events, and the number dropped on overflow since the last call.
    ///
    /// Separate from [`Node::poll_actions`] because events are the only effects whose order must be preserved
    /// across threads.
    pub(crate) fn poll_events(&self) -> (u64, SmallVec<[NodeEvent; 2]>) {
        self.effects.with(|effects| {
            (std::mem::take(&mut effects.events_lost), std::iter::from_fn(|| effects.poll_event()).collect())
        })
    }

    /// Returns the next control-lane or bulk-lane message for `to`.
    ///
    /// The node treats a returned message as sent. The caller must pass it to the transport or report the
    /// peer as down.
    pub fn poll_transmit(&self, to: &Peer, now: Time) -> Option<Outgoing> {
        Lane::ALL.into_iter().find_map(|lane| self.poll_transmit_on(to, lane, now))
    }

    /// Like [`Node::poll_transmit`], restricted to one lane. Always `None` for the data lane, which uses
    /// [`Wire`].
    pub fn poll_transmit_on(&self, to: &Peer, lane: Lane, now: Time) -> Option<Outgoing> {
        if let Some(outgoing) = self.coordinator.with(|c| c.poll_transmit(to, lane, now)) {
            return Some(outgoing);
        }
        if lane != Lane::Control {
            return None;
        }
        if let Some(progress) = self.relay.with(|relay| relay.poll_progress(to)) {
            return Some(Outgoing { lane, message: Message::Progress(progress) });
        }
        let message = self.outboxes.with(|all| {
            all.get_mut(&to.node)
                .filter(|outbox| outbox.peer == *to)
                .and_then(|outbox| outbox.poll(now, self.settings.chunk_bytes))
        })?;
        Some(Outgoing { lane, message })
    }
}

// Internal helpers.
impl<M: Clone> Node<M> {
    fn context<'a>(&'a self, published: &'a Published, now: Time) -> Context<'a> {
        Context { published, versions: &self.versions, settings: &self.settings, now }
    }

    /// Runs `act` on the coordinator. If it commits a view, starts the gather in every claim shard before the
    /// coordinator lock is released, so the shards see commits in order.
    fn step<R>(&self, now: Time, act: impl FnOnce(&mut Coordinator, &mut Step<'_>) -> R) -> R {
        let (result, became_ready) = self.coordinator.with(|coordinator| {
            let (result, follow_up, became_ready) = self.effects.with(|effects| {
                let mut step = Step {
                    now,
                    versions: &self.versions,
                    effects,
                    cell: &self.published,
                    follow_up: FollowUp::default(),
                    became_ready: false,
                };
                let result = act(coordinator, &mut step);
                (result, step.follow_up, step.became_ready)
            });
            if let Some(plan) = follow_up.gather {
                for shard in &self.claims {
                    shard.with(|shard| shard.begin_gather(plan.clone()));
                }
            }
            (result, became_ready)
        });
        if became_ready {
            self.maintenance.with(Maintenance::restart_sweep);
        }
        self.debug_check();
        result
    }

    /// Queues a shard's events. Must be called under the shard lock, so that the events of one group stay in
    /// order.
    fn queue_events(&self, output: &mut ShardOutput) {
        if !output.events.is_empty() {
            self.effects.with(|effects| output.events.drain(..).for_each(|event| effects.event(event)));
        }
    }

    /// Applies the rest of a shard's output. Called after the shard lock is released.
    fn apply_output(&self, output: ShardOutput) {
        let ShardOutput { claims, retracts, joined, events } = output;
        debug_assert!(events.is_empty(), "events must be queued under the shard lock");
        for (router, group, version) in claims {
            self.to_outbox(&router, |outbox| outbox.claim(group, version));
        }
        for (router, version, groups) in retracts {
            let Some(shard) = groups.first().map(|group| self.shard_index(group.as_bytes())) else {
                continue;
            };
            self.to_outbox(&router, |outbox| outbox.retract(version, shard, groups));
        }
        if !joined.is_empty() {
            self.effects.with(|effects| {
                joined.into_iter().for_each(|(ticket, result)| effects.joined(ticket, result));
            });
        }
    }

    /// Updates the outbox of `peer` and requests a transmit if it has output. No-op unless this exact
    /// incarnation is connected.
    fn to_outbox(&self, peer: &Peer, give: impl FnOnce(&mut Outbox)) {
        let wake = self.outboxes.with(|all| {
            let Some(outbox) = all.get_mut(&peer.node).filter(|outbox| outbox.peer == *peer) else {
                return false;
            };
            give(outbox);
            outbox.has_pending()
        });
        if wake {
            self.effects.with(|effects| effects.transmit(peer));
        }
    }

    fn slot_of(&self, peer: &Peer) -> Option<u32> {
        self.published.read(|published| published.connection(peer).map(|c| c.slot))
    }

    fn write_row(&self, group: &Group, slot: u32, version: u64, present: bool, now: Time) {
        self.occupancy_shard(group.as_bytes()).with(|shard| shard.apply(group, slot, version, present, now));
    }
}
