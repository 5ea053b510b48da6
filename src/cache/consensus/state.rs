//! The replicated state machine of the Raft group: the config of each partition, and the group's members.
//!
//! Applying an entry is deterministic, so all members that have applied the same index have the same state. A
//! [`Change`] is validated when it is applied, as a compare-and-swap on the partition's epoch. Each config's
//! counter is one above its predecessor's, and its primary was an owner in that predecessor, unless the
//! partition restarts.

use serde::{Deserialize, Serialize};

use super::message::MAX_NUMBER;
use super::raft_id;
use crate::cache::partition::PartitionId;
use crate::cache::version::Epoch;
use crate::types::{Peer, VecMap};

/// A member of a Raft group: one opening of the cache on one incarnation of a node. A cache that is closed
/// and reopened has lost its log and its vote, as after a restart, so it is a new member.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The node and its incarnation.
    pub peer: Peer,
    /// Distinguishes the openings of the cache within that incarnation.
    pub opening: u32,
}

/// The maximum number of owners in a config. It covers the largest `replicas` plus owners that are joining or
/// leaving.
pub(super) const MAX_OWNERS: usize = 64;

/// A partition's config, as decided by the Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Decided {
    /// The epoch and its primary. The counter increases by one with each config of the partition, so it
    /// identifies the config.
    pub epoch: Epoch,
    /// The nodes that hold the partition, primary first.
    pub owners: Vec<Peer>,
    /// The counter of the epoch in which the partition last started: 1, or that of its restart after a loss.
    pub born: u64,
}

impl Decided {
    /// Returns true if `peer` is an owner.
    pub(crate) fn has(&self, peer: &Peer) -> bool {
        self.owners.contains(peer)
    }

    /// Returns true if a received config is self-consistent and within the limits.
    pub(super) fn is_sound(&self) -> bool {
        let distinct = self.owners.iter().enumerate().all(|(at, owner)| !self.owners[..at].contains(owner));
        self.owners.first() == Some(&self.epoch.primary)
            && self.owners.len() <= MAX_OWNERS
            && distinct
            && self.epoch.counter <= MAX_NUMBER
            && (1..=self.epoch.counter).contains(&self.born)
    }
}

/// A proposal to replace a partition's config. It takes effect only if the current epoch is still `expect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    /// The partition to reconfigure.
    pub partition: PartitionId,
    /// The epoch that must be current; `None` if the partition must not exist yet.
    pub expect: Option<Epoch>,
    /// The proposer. Its role in the current config limits the changes that it may make.
    pub by: Peer,
    /// The new config.
    pub config: Decided,
}

impl Change {
    /// Returns true if the change restarts an existing partition after a loss.
    pub(super) fn is_restart(&self) -> bool {
        self.expect.is_some() && self.config.born == self.config.epoch.counter
    }

    /// Returns true if the change may follow `current`. Only the primary may add owners or hand over. Another
    /// owner may make itself primary, and drop owners as it does so. A partition starts empty only when it is
    /// new, or when the proposer restarts it with itself as primary.
    fn is_allowed(&self, current: Option<&Decided>) -> bool {
        if !self.config.is_sound() || self.expect.as_ref() != current.map(|config| &config.epoch) {
            return false;
        }
        let Some(current) = current else {
            return self.config.epoch.counter == 1 && self.config.born == 1;
        };
        if self.config.epoch.counter != current.epoch.counter.saturating_add(1) {
            return false;
        }
        if self.is_restart() {
            // The operator has accepted the loss.
            return self.by == self.config.epoch.primary;
        }
        let takes_over = self.by == self.config.epoch.primary
            && current.has(&self.by)
            && self.config.owners.iter().all(|owner| current.has(owner));
        let by_primary =
            self.by == current.epoch.primary && self.config.owners.iter().any(|owner| current.has(owner));
        // The new primary must already be an owner, and so have every committed write.
        let to_owner = current.has(&self.config.epoch.primary);
        self.config.born == current.born && to_owner && (takes_over || by_primary)
    }
}

/// A member's role in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Votes in elections and counts towards the commit majority.
    Voter,
    /// Receives the log but does not vote.
    Learner,
    /// Is removed from the group.
    Gone,
}

/// The payload of a Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum EntryPayload {
    /// A new leader's first entry, or a membership change that the library refused.
    Nothing,
    /// Config changes, each validated on its own.
    Changes(Vec<Change>),
    /// The group has all its initial voters. Config changes take effect only after this entry.
    Established,
    /// Adds a member, removes it, or changes its role.
    Member(Member, Role),
}

/// The result of applying the log, and the content of a Raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) established: bool,
    pub(super) configs: VecMap<PartitionId, Decided>,
    /// The voters and learners, by Raft ID.
    pub(super) members: VecMap<u64, Member>,
}

impl State {
    /// Applies `change` if it is allowed. Returns true if it was applied.
    pub(super) fn apply_change(&mut self, change: Change) -> bool {
        let allowed = self.established && change.is_allowed(self.configs.get(&change.partition));
        if allowed {
            self.configs.insert(change.partition, change.config);
        }
        allowed
    }

    pub(super) fn set_role(&mut self, member: &Member, role: Role) {
        match role {
            Role::Voter | Role::Learner => self.members.insert(raft_id(member), member.clone()),
            Role::Gone => self.members.remove(&raft_id(member)),
        };
    }

    /// Returns true if a received state has valid configs and the right Raft ID for each member.
    pub(super) fn is_sound(&self) -> bool {
        self.configs.values().all(Decided::is_sound)
            && self.members.iter().all(|(id, member)| raft_id(member) == *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn config(counter: u64, owners: &[&str], born: u64) -> Decided {
        let owners: Vec<_> = owners.iter().map(|name| peer(name)).collect();
        Decided { epoch: Epoch::new(counter, owners[0].clone()), owners, born }
    }

    fn change(by: &str, expect: Option<(u64, &str)>, config: Decided) -> Change {
        let expect = expect.map(|(counter, primary)| Epoch::new(counter, peer(primary)));
        Change { partition: PartitionId::new(0), expect, by: peer(by), config }
    }

    // Catches: skipping the epoch comparison; a takeover by a non-owner; a follower that adds owners
    #[test]
    fn only_proposals_based_on_the_current_config_are_applied() {
        let mut state = State::default();
        let birth = change("a", None, config(1, &["a", "b", "c"], 1));
        assert!(!state.apply_change(birth.clone()), "not before the group is established");
        state.established = true;
        assert!(state.apply_change(birth.clone()));
        assert!(!state.apply_change(birth), "a partition is created only once");
        for counter in [u64::MAX / 2 + 1, u64::MAX] {
            assert!(!config(counter, &["a"], 1).is_sound(), "counter {counter} is out of range");
        }
        let first = Some((1, "a"));
        assert!(!state.apply_change(change("d", first, config(2, &["d"], 1))), "takeover by a non-owner");
        assert!(
            !state.apply_change(change("b", first, config(2, &["b", "d"], 1))),
            "a follower adds an owner"
        );
        assert!(!state.apply_change(change("b", first, config(3, &["b"], 1))), "skipped epoch counter");
        assert!(
            !state.apply_change(change("a", first, config(2, &["d", "a"], 1))),
            "hand-over to a non-owner"
        );
        assert!(!state.apply_change(change("a", first, config(2, &["a", "b", "b"], 1))), "duplicate owner");
        assert!(state.apply_change(change("b", first, config(2, &["b", "c"], 1))));
        assert!(!state.apply_change(change("c", first, config(2, &["c"], 1))), "stale expected epoch");
        let second = Some((2, "b"));
        assert!(
            state.apply_change(change("b", second, config(3, &["b", "c", "d"], 1))),
            "the primary adds an owner"
        );
        assert!(state.apply_change(change("b", Some((3, "b")), config(4, &["d", "b", "c"], 1))), "hand-over");
        assert!(state.apply_change(change("e", Some((4, "d")), config(5, &["e"], 5))), "accepted loss");
    }
}
