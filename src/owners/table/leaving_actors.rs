//! Counts the actors that outlast the ownership of their partition, until a later owner has their states.
//!
//! The state of a partition of actors only lists them. An owner whose state may lack one of them would start its
//! successor too early, so this also tracks which states list them.

use crate::owners::wire::Grant;
use crate::types::VecMap;

/// The leaving actors of one ownership.
#[derive(Clone, Copy, Debug, Default)]
struct Leaving {
    count: usize,
    /// The number of these actors that still run.
    stopping: usize,
    /// A root after their ownership whose state is known to list them.
    listed_by: Option<u64>,
}

impl Leaving {
    /// Returns `true` if the state of `grant` lists these actors of the ownership with `token`.
    fn is_listed(&self, token: u64, grant: &Grant) -> bool {
        grant.root <= token || self.listed_by == Some(grant.root)
    }
}

/// One service's leaving actors on this node, by partition and by the token of their ownership. No inner map is empty.
#[derive(Debug, Default)]
pub(crate) struct LeavingActors(VecMap<u32, VecMap<u64, Leaving>>);

// Getters.
impl LeavingActors {
    /// Returns `true` once the state of every actor has reached a later owner.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` while the state of an actor of the partition has yet to reach a later owner.
    pub(crate) fn includes(&self, partition: u32) -> bool {
        self.0.contains_key(&partition)
    }

    /// Returns `true` while any of the actors still runs.
    pub(crate) fn has_stopping(&self) -> bool {
        self.0.values().any(|ownerships| ownerships.values().any(|leaving| leaving.stopping > 0))
    }

    /// Returns `true` if actors of the partition still run that the state of `grant` may not list.
    pub(super) fn has_unlisted(&self, partition: u32, grant: &Grant) -> bool {
        let Some(ownerships) = self.0.get(&partition) else { return false };
        ownerships.iter().any(|(token, leaving)| leaving.stopping > 0 && !leaving.is_listed(*token, grant))
    }
}

// Inputs.
impl LeavingActors {
    /// Counts an actor that still runs although the ownership with `token` is ending.
    pub(crate) fn add(&mut self, partition: u32, token: u64) {
        let leaving = self.0.entry(partition).or_default().entry(token).or_default();
        leaving.count += 1;
        leaving.stopping += 1;
    }

    /// Records that an actor's code has ended. Its state has yet to be handed over.
    pub(crate) fn handle_stopped(&mut self, partition: u32, token: u64) {
        if let Some(leaving) = self.0.get_mut(&partition).and_then(|ownerships| ownerships.get_mut(&token)) {
            leaving.stopping = leaving.stopping.saturating_sub(1);
        }
    }

    /// Stops counting an actor, because a later owner has taken its state or turned it down.
    pub(crate) fn remove(&mut self, partition: u32, token: u64) {
        let Some(ownerships) = self.0.get_mut(&partition) else { return };
        let Some(leaving) = ownerships.get_mut(&token) else { return };
        if leaving.count > 1 {
            leaving.count -= 1;
            return;
        }
        ownerships.remove(&token);
        if ownerships.is_empty() {
            self.0.remove(&partition);
        }
    }

    /// Records that a state with this `root` lists all leaving actors of the partition.
    pub(crate) fn handle_listed(&mut self, partition: u32, root: u64) {
        let Some(ownerships) = self.0.get_mut(&partition) else { return };
        for leaving in ownerships.values_mut() {
            leaving.listed_by = Some(root);
        }
    }

    /// Records that the grant `to` continues or has merged this node's state of `from`, and so lists its actors.
    pub(super) fn pass_list(&mut self, partition: u32, from: &Grant, to: &Grant) {
        let Some(ownerships) = self.0.get_mut(&partition) else { return };
        for (token, leaving) in ownerships.iter_mut() {
            if *token == from.token || leaving.listed_by == Some(from.root) {
                leaving.listed_by = Some(to.root);
            }
        }
    }
}
