//! Replacing a Raft group that is [`defunct`](super::defunct), and so can decide nothing more.
//!
//! The remaining members of a defunct group found a successor by the usual protocol. They keep the old group's state
//! until the successor has started, because a member that was cut off may know only voters that have since been
//! replaced.
//!
//! # Invariants
//! * The successor inherits the newest config of each partition that any founder knows. An owner learns a config
//!   before it logs a write of that epoch, so the inherited owners have every committed write that has survived.
//! * Inherited epoch counters and the successor's log start at the next multiple of [`GENERATION`]. They are
//!   therefore above everything that the old group decided, including decisions that no founder learned.

use super::message::{GroupId, MAX_NUMBER};
use super::{Consensus, Decided, Member};
use crate::cache::partition::PartitionId;
use crate::cache::replica::Mutation;
use crate::types::{Peer, VecMap, VecSet};

/// The range of epoch counters and log indices that one group may use.
const GENERATION: u64 = 1 << 32;

impl Decided {
    /// Returns the number of groups through which this partition has been inherited.
    pub(super) fn generation(&self) -> u64 {
        self.epoch.counter / GENERATION
    }

    /// Returns true if the group has decided nothing about this partition since it inherited it.
    pub(super) fn is_inherited(&self) -> bool {
        self.epoch.counter.is_multiple_of(GENERATION)
    }
}

/// The state from which a new group starts.
pub(super) struct Inheritance {
    pub(super) configs: VecMap<PartitionId, Decided>,
    /// The log index that stands for `configs`.
    pub(super) first_index: u64,
}

/// One member's state for replacing a group.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The newest configs that the founders have reported to this node.
    inheritance: VecMap<PartitionId, Decided>,
    /// The last group that this node knew to be established, possibly only from a peer.
    established: Option<GroupId>,
    /// True if the replicas may hold configs of an earlier group.
    replaced: bool,
}

impl Recovery {
    /// Records that `group` is established. If another one was before, `group` has replaced it.
    pub(super) fn note_established(&mut self, group: &GroupId) {
        if self.established.as_ref() == Some(group) {
            return;
        }
        if self.established.is_some() {
            self.replaced = true;
        }
        self.established = Some(group.clone());
    }

    pub(super) fn forget_inheritance(&mut self) {
        self.inheritance.clear();
    }

    /// Takes the reported configs, and moves their epochs to the start of the next generation.
    pub(super) fn take_inheritance(&mut self) -> Inheritance {
        let mut configs = std::mem::take(&mut self.inheritance);
        let Some(last_generation) = configs.values().map(Decided::generation).max() else {
            return Inheritance { configs, first_index: 1 };
        };
        let start = (last_generation + 1) * GENERATION;
        for config in configs.values_mut() {
            config.epoch.counter = start;
        }
        self.replaced = true;
        Inheritance { configs, first_index: start }
    }
}

impl Consensus {
    /// Returns true between leaving one group and learning the state of its successor. The node grants no read lease
    /// then, because its applied index says nothing about its earlier takeovers.
    pub(crate) fn is_between_groups(&self) -> bool {
        let Some(own) = &self.group else { return false };
        if self.is_established() {
            return false;
        }
        let has_left_established = self.recovery.established.as_ref().is_some_and(|known| *known != own.id);
        self.recovery.replaced || has_left_established
    }

    /// Returns this node's established group, unless the replicas may still hold configs of an earlier one.
    pub(crate) fn group_of_configs(&self) -> Option<&GroupId> {
        self.established().filter(|_| !self.recovery.replaced).map(|group| &group.id)
    }

    /// Returns true if `config`, which a member of `group` has sent, may overrule the `known` one of its partition.
    /// Only this node's own group and its successors count: any other is outdated or belongs to another cluster.
    pub(crate) fn defers_to(&self, from: &Peer, group: &GroupId, config: &Decided, known: &Decided) -> bool {
        let is_own = self.group_of_configs() == Some(group);
        if config.generation() <= known.generation() {
            return is_own;
        }
        !self.is_viable() && (is_own || self.evidence.has_reported_successor(from))
    }

    /// Returns the peers that this node's established group lacks the voters to admit, each with that group.
    pub(crate) fn unadmitted_peers(&self) -> Vec<(&Peer, &GroupId)> {
        let Some(group) = self.established() else { return Vec::new() };
        let (present, majority) = self.quorum();
        if present >= majority {
            return Vec::new();
        }
        let admitted: VecSet<&Member> = group.state().members.values().collect();
        let unadmitted = self.members.iter().filter(|member| !admitted.contains(member));
        unadmitted.map(|member| (&member.peer, &group.id)).collect()
    }

    /// Notes that a group exists which cannot admit this node. If this node outlives all its members, it then reports
    /// the loss instead of taking the next group for the cache's first. Returns false if it knows another group.
    pub(crate) fn handle_stalled_group(&mut self, group: &GroupId) -> bool {
        self.recovery.established.get_or_insert_with(|| group.clone()) == group
    }

    /// Records a founder's configs, for a group that this node may found.
    pub(crate) fn inherit(&mut self, configs: impl IntoIterator<Item = (PartitionId, Decided)>) {
        if self.is_viable() || self.rules.breaks(Mutation::InheritanceDropped) {
            return;
        }
        for (partition, config) in configs {
            let known = self.recovery.inheritance.get(&partition).map_or(0, |known| known.epoch.counter);
            if config.is_sound() && (known + 1..MAX_NUMBER / 2).contains(&config.epoch.counter) {
                self.recovery.inheritance.insert(partition, config);
            }
        }
    }

    /// Returns true, once, when a group that has replaced an earlier one is established here. The caller must then
    /// check each replica's config against the new group.
    pub(crate) fn take_replaced(&mut self) -> bool {
        if !self.recovery.replaced || !self.is_viable() {
            return false;
        }
        self.recovery.replaced = false;
        true
    }
}
