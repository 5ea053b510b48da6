//! The routing protocol of one node, as a sans-IO state machine.
//!
//! A [`Node`] takes inputs (a peer connected, a message arrived, a timer fired) together with the current
//! time. The driver collects the outputs with `Node::poll_actions` and [`Node::poll_outbound`]. The node
//! reads no clock, draws no random number and performs no I/O, so the simulator and the model checker run the
//! same protocol code as a server. Methods take `&self` and each component has its own lock: a server calls
//! one node from many threads, and a checker clones, compares and hashes whole nodes.
//!
//! # Terms
//!
//! Each node commits to a view, whose hash ring assigns one router to each group. A broadcast travels from its origin
//! to the router, from there to the holders (the nodes with members), and from each holder to its members. The
//! [internals guide](crate::guide::internals#glossary) defines the terms that all folders share. This folder adds:
//!
//! * A *source* is a holder as its router sees it. It registers a group by a *claim*, and withdraws that by a
//!   *retraction* after a *cooldown* without members. A *claim shard* has the members and claims of some groups.
//! * The router stores one *row* per group and source in its routing table, the *occupancy table*. A row names its
//!   source by *slot*, a connection number that is never reused. The *sweep* removes stale rows.
//! * A *round* is one attempt to change the view. It ends with a *commit*, which installs the new ring. The node then
//!   *announces* the view's hash, and a peer that announces the same hash *agrees*.
//! * After a commit, a *gather* passes over the source's groups and fills a *transfer* for each router: a *snapshot* of
//!   all its claims there, or a *delta* of those that have moved there.
//! * A heartbeat carries a *digest* of the sender's claims, with one checksum per hash *bucket*. A *repair* is a
//!   transfer of the buckets that differ from the router's rows.
//! * To *publish* is to replace [`Published`], the state that other threads read without a lock.
//!
//! # Safety argument
//!
//! Suppose that a join returns on node S and a broadcast to that group then begins on node U. As long as S
//! and U stay connected, the member must receive the broadcast. The routing table is only an optimisation: a
//! node that cannot prove the table complete floods: it sends to every connected peer. A flood costs
//! frames but misses no member. The table is used only if origin and router are both [`Status::Ready`] with
//! the same view hash, and these rules make it complete in that case:
//!
//! 1. **Claim before join.** The first join of a group returns only after the router has acknowledged the
//!    claim.
//! 2. **Agreement.** A node is `Ready` only if its view equals its set of connections and every other view
//!    member has announced the same view hash.
//! 3. **Data before agreement.** After a view change, a source gathers its groups and transfers them to
//!    their new routers. It announces the new view to a router only with or after the last chunk of that
//!    transfer.
//! 4. **Prepare before commit.** A node revokes its announcement, and waits until every connected member of
//!    its old view has acknowledged that, before it uses a new ring (a two-phase view change).
//!
//! Rules 2 to 4 are the readiness barrier. `coordinator.rs` shows why rule 4 also applies to a view that only shrinks.
//!
//! [`relay`] covers failures after a broadcast has begun: acknowledgements, the fallback to flooding, and
//! deduplication.
//!
//! # Lock order
//!
//! Locks are acquired in this order: `gathering`, `maintenance`, `coordinator`, `relay`, a claim shard,
//! `effects`, an occupancy shard, `outboxes`. No thread holds two shards of the same kind. The relay lock is
//! held during [`relay::Wire::try_send`], which must therefore not call back into the node. No lock is held
//! while a broadcast is delivered to members.
//!
//! # Assumptions about the network
//!
//! Frames on one lane of one link arrive in order. There is no order between lanes or links, so a claim, an
//! announcement or a broadcast can overtake a snapshot on the bulk lane. The model checker and the simulator explore
//! those reorderings.

#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]

mod agreement;
pub(crate) mod annotations;
mod broadcasts;
mod claims;
mod coordinator;
mod digest;
mod effect;
pub(crate) mod group_list;
pub(crate) mod hashing;
mod heartbeats;
mod held;
#[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches use all methods"))]
pub(crate) mod id_map;
mod incoming;
mod inputs;
mod inspect;
mod invariants;
mod joins;
mod maintenance;
mod members;
pub(crate) mod message;
mod occupancy;
mod outbox;
mod outputs;
mod peers;
mod places;
mod published;
mod rebalance;
pub(crate) mod relay;
mod routing;
mod rules;
mod scans;
mod settings;
mod sweep;
#[cfg(test)]
mod tests;
mod transfer;

use std::sync::Arc;

use crate::runtime::sync::{Cell, Counter, Lock};
use crate::types::Peer;

use claims::ClaimShard;
use coordinator::{Coordinator, Step};
use effect::Effects;
use hashing::{GroupKey, SeededState};
use maintenance::Maintenance;
use occupancy::OccupancyShard;
use outbox::{Outbox, Outboxes};
use relay::Relay;

pub use effect::{Effect, JoinRefused, JoinStart, NodeEvent, Ticket};
pub use inspect::Counts;
pub(crate) use members::{LocalMembers, MemberRef};
pub use outputs::Outbound;
pub(crate) use outputs::{Action, Actions};
pub use published::{Flood, Published, Route, Status};
pub use routing::Targets;
pub use rules::{Mutation, Rules};
pub use settings::Settings;

/// Monotonic time since the node started.
pub(crate) type Time = std::time::Duration;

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
    /// Allocates connection slots; see [`Connected::slot`](published::Connected::slot).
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
    outboxes: Lock<Outboxes>,
    effects: Lock<Effects>,
}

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
            outboxes: Lock::new(Outboxes::default()),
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
}

// Helpers for the submodules.
impl<M: Clone> Node<M> {
    /// Returns the key of `group` and the index of its shards.
    #[inline]
    fn locate<'a>(&self, group: &'a [u8]) -> (GroupKey<'a>, usize) {
        let key = GroupKey::new(self.hasher, group);
        (key, key.shard(self.claims.len()))
    }

    fn shard_index(&self, group: &[u8]) -> usize {
        let (_, shard) = self.locate(group);
        shard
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

    /// Runs `act` on the coordinator. If it commits a view, starts the gather in every claim shard before the
    /// coordinator lock is released, so the shards see commits in order.
    fn step<R>(&self, now: Time, act: impl FnOnce(&mut Coordinator, &mut Step<'_>) -> R) -> R {
        let (result, became_ready) = self.coordinator.with(|coordinator| {
            let (result, follow_up) = self.effects.with(|effects| {
                let mut step = Step::new(now, &self.versions, effects, &self.published);
                let result = act(coordinator, &mut step);
                (result, step.finish())
            });
            if let Some(plan) = follow_up.gather {
                for shard in &self.claims {
                    shard.with(|shard| shard.begin_gather(plan.clone()));
                }
            }
            (result, follow_up.became_ready)
        });
        if became_ready {
            self.maintenance.with(Maintenance::restart_sweep);
        }
        self.debug_check();
        result
    }

    /// Updates the outbox of `peer` and requests a transmit if it has output. No-op unless this exact
    /// incarnation is connected.
    fn to_outbox(&self, peer: &Peer, update: impl FnOnce(&mut Outbox)) {
        let wake = self.outboxes.with(|outboxes| {
            let Some(outbox) = outboxes.get_mut(peer) else { return false };
            update(outbox);
            outbox.has_pending()
        });
        if wake {
            self.effects.with(|effects| effects.transmit(peer));
        }
    }
}
