//! The state machine's parameters: the relevant part of [`Config`], plus tuning constants that tests
//! override.

use super::Time;
use super::rules::Rules;
use crate::config::Config;
use crate::ring::RingConfig;

/// The parameters of a [`super::Node`]. All times are durations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Settings {
    /// The ring parameters. Must be equal on all nodes.
    pub ring: RingConfig,
    /// The number of lock shards for groups. May differ between nodes.
    pub shards: usize,
    /// How long a group stays claimed (registered with its router) after its last member leaves. Does not apply to
    /// groups that this node routes itself.
    pub vacancy_cooldown: Time,
    /// The interval at which queued retractions, which withdraw claims, are sent.
    pub flush_interval: Time,
    /// The interval of the heartbeats, and of the scans that compute their anti-entropy digests.
    pub heartbeat_interval: Time,
    /// The time after startup at which the node stops waiting for discovery and accepts joins, even without
    /// peers.
    pub singleton_timeout: Time,
    /// The retransmission timeout for `Leaving` messages, transfers, claims and retractions.
    pub rpc_timeout: Time,
    /// How long a join waits for the router to acknowledge its claim.
    pub join_timeout: Time,
    /// The minimum lifetime of a tombstone, and of the unused deduplication window of a superseded origin.
    pub tombstone_ttl: Time,
    /// The interval between sweeps, which remove stale rows from the routing table.
    pub sweep_interval: Time,
    /// Twice the number of broadcasts that may wait for one destination's acknowledgement. Also limits how far a new
    /// sequence number may be ahead of the oldest unacknowledged broadcast.
    pub dedupe_window: u64,
    /// The bytes of payloads, headers and group names that an origin retains per destination. A single broadcast
    /// may exceed it.
    pub max_unacknowledged: usize,
    /// The number of unacknowledged broadcasts at which new ones are held for batching.
    pub run_from: usize,
    /// The number of consecutive broadcasts to one group, in one batch or one timer tick, at which the origin starts
    /// sending directly to the nodes with members of that group, instead of through its router.
    pub hot_from: usize,
    /// The number of groups that one step visits, in a sweep or in the pass that moves groups to new routers after a
    /// view change. Digest and repair scans visit four times as many.
    pub work_step: usize,
    /// The maximum number of groups in one transfer chunk.
    pub chunk_groups: usize,
    /// The approximate limit, in bytes, on the group names in one transfer chunk or control message.
    pub chunk_bytes: usize,
    /// The number of peers that a `Ready` node sends a heartbeat to per interval. With more peers, it rotates
    /// through them.
    pub beat_peers: usize,
    /// The seed for in-memory hash tables: random in production, fixed in simulations.
    pub hash_seed: u64,
    /// The protocol rules in force. Only mutation tests disable one.
    pub rules: Rules,
}

impl From<&Config> for Settings {
    fn from(config: &Config) -> Self {
        Self {
            ring: config.ring(),
            shards: config.shards.max(1),
            vacancy_cooldown: config.vacancy_cooldown,
            flush_interval: config.flush_interval,
            heartbeat_interval: config.heartbeat_interval,
            singleton_timeout: config.singleton_timeout,
            rpc_timeout: config.rpc_timeout,
            join_timeout: config.join_timeout,
            tombstone_ttl: config.tombstone_ttl,
            sweep_interval: config.sweep_interval,
            dedupe_window: config.dedupe_window,
            max_unacknowledged: config.max_unacknowledged,
            run_from: 8,
            hot_from: 16,
            work_step: 1000,
            chunk_groups: 1000,
            chunk_bytes: 128 * 1024,
            beat_peers: 64,
            hash_seed: 0,
            rules: Rules::all(),
        }
    }
}

impl Settings {
    /// Returns the interval at which to call [`super::Node::handle_timeout`]: half the shortest timer
    /// interval, clamped to between 1 and 250 ms.
    pub fn tick(&self) -> Time {
        let shortest = [
            self.flush_interval,
            self.heartbeat_interval,
            self.singleton_timeout,
            self.rpc_timeout,
            self.join_timeout,
            self.sweep_interval,
        ]
        .into_iter()
        .min()
        .unwrap_or_default();
        (shortest / 2).clamp(Time::from_millis(1), Time::from_millis(250))
    }
}
