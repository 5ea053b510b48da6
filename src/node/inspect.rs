//! Read-only views of a node's tables, for summaries, diagnostics and tests.
//!
//! Shards are locked one at a time, so no result is an atomic snapshot.

use super::{Node, Time};
use crate::types::sort::sort;
use crate::types::{Group, NodeId, Peer, VisitGroups};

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

impl<M: Clone> Node<M> {
    /// Returns the nodes that the routing table lists with members of `group`, sorted, including this node if it has
    /// members.
    ///
    /// For diagnostics only: unlike [`Node::targets`], this does not check that the table is complete.
    pub fn occupancy(&self, group: &[u8]) -> Vec<NodeId> {
        let published = self.published.load();
        let (key, shard) = self.locate(group);
        let mut nodes: Vec<NodeId> = self.occupancy_at(shard).with(|shard| {
            shard.read(key).filter_map(|slot| published.by_slot(slot)).map(|c| c.peer.node.clone()).collect()
        });
        if self.holds(group) {
            nodes.push(self.me.node.clone());
        }
        sort(&mut nodes);
        nodes
    }

    /// Counts the node's table entries, in a time that does not depend on their number.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for shard in &self.claims {
            let in_shard = shard.with(|shard| shard.counts());
            counts.groups += in_shard.held;
            counts.claims += in_shard.entries;
            counts.members += in_shard.members;
        }
        for shard in &self.occupancy {
            let in_shard = shard.with(|shard| shard.counts());
            counts.rows += in_shard.live;
            counts.tombstones += in_shard.tombstones;
        }
        counts
    }

    /// Lists the groups with claim state as `(group, state name, member count)`, sorted.
    pub fn claims(&self) -> Vec<(Group, &'static str, usize)> {
        let mut all: Vec<_> = self.claims.iter().flat_map(|shard| shard.with(|shard| shard.list())).collect();
        sort(&mut all);
        all
    }

    /// Passes each shard's groups with local members to `visit`, in order from the name after `after`. `visit` runs
    /// under the shard's lock.
    pub(crate) fn visit_groups(&self, after: &[u8], now: Time, visit: &mut VisitGroups<'_>) {
        for shard in &self.claims {
            shard.with(|shard| visit(&mut shard.held_after(after, now)));
        }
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
        sort(&mut all);
        all
    }

    /// Returns the version with which this node announces its current view. Claims and retractions with a lower version
    /// predate the last view change, whether that was committed or cancelled.
    #[cfg(feature = "testing")]
    pub fn announced(&self) -> u64 {
        self.coordinator.with(|coordinator| coordinator.announced())
    }

    /// Returns the peers that hold up this node's drain, the handover of the groups that it routes. Empty once the
    /// drain is complete.
    pub fn drain_waiting_for(&self) -> Vec<NodeId> {
        self.coordinator.with(|coordinator| coordinator.drain_waiting_for())
    }

    /// Returns the number of this node's broadcasts that still wait for a peer, and the number of frames that it is
    /// relaying for other origins.
    pub fn in_flight(&self) -> (usize, usize) {
        self.relay.with(|relay| (relay.open(), relay.serving()))
    }

    /// Returns the number of protocol violations by peers on the data lane.
    pub(crate) fn violations(&self) -> u64 {
        self.relay.with(|relay| relay.violations())
    }

    /// Returns the total number of entries in the claim shards, routing table, outboxes and relay. Tests use
    /// it to detect leaks.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "exported by `testing`"))]
    pub fn footprint(&self) -> usize {
        let claims: usize = self.claims.iter().map(|shard| shard.with(|shard| shard.footprint())).sum();
        let rows: usize = self.occupancy.iter().map(|shard| shard.with(|shard| shard.len())).sum();
        let outboxes: usize = self.outboxes.with(|outboxes| outboxes.footprint());
        claims + rows + outboxes + self.relay.with(|relay| relay.footprint())
    }

    /// Returns the number of entries in each deduplication window. They are a part of the footprint.
    #[cfg(feature = "testing")]
    pub(crate) fn window_lengths(&self) -> Vec<usize> {
        self.relay.with(|relay| relay.window_lengths())
    }
}
