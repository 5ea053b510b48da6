//! Planning, which runs after every input: it starts the lookups and dials that are due, expires addresses,
//! and computes the next timeout.

use std::collections::BTreeSet;

use super::{Action, Address, AddressBook, Entry, Target, Time};
use crate::timing::earliest;
use crate::types::NodeId;

/// Maximum number of concurrent dials.
pub(super) const MAX_DIALS: usize = 64;

// Addresses.
impl AddressBook {
    /// Ensures that the address has an entry. Returns `false` if the address book is full.
    pub(super) fn add(&mut self, address: &Address, due: Option<Time>) -> bool {
        if self.entries.contains_key(address) {
            return true;
        }
        if self.entries.len() >= self.options.max_addresses {
            self.stats.overflow += 1;
            return false;
        }
        let due = due.unwrap_or(self.now);
        self.entries.insert(address.clone(), Entry { due, resume_due: due, ..Entry::default() });
        true
    }

    /// Removes a linked node's other addresses, unless they are in use or still have a source.
    pub(super) fn forget_stale_addresses(&mut self, node: &NodeId, peer_address: Option<&Address>) {
        let Self { entries, sources, .. } = self;
        entries.retain(|address, entry| {
            entry.node.as_ref() != Some(node)
                || Some(address) == peer_address
                || entry.answered
                || entry.dialling
                || entry.seed
                || entry.reports > 0
                || sources.iter().any(|source| source.addresses.contains(address))
        });
    }

    fn has_source(&self, address: &Address, entry: &Entry) -> bool {
        // a link keeps alive only the address that was dialled and the one that the node advertises
        let node = entry.node.as_ref().and_then(|node| self.nodes.get(node));
        entry.seed
            || entry.reports > 0
            || node.is_some_and(|node| entry.answered || node.peer_address.as_ref() == Some(address))
            || self.sources.iter().any(|source| source.addresses.contains(address))
    }

    /// Removes addresses that have had no source for `forget_after`. Returns the time of the next expiry.
    fn plan_forgetting(&mut self) -> Option<Time> {
        let mut next = None;
        let has_source: BTreeSet<Address> = self
            .entries
            .iter()
            .filter(|(address, entry)| self.has_source(address, entry))
            .map(|(address, _)| address.clone())
            .collect();
        let Self { entries, options, stats, now, .. } = self;
        entries.retain(|address, entry| {
            if has_source.contains(address) {
                entry.orphaned_since = None;
                return true;
            }
            let until = entry.orphaned_since.get_or_insert(*now).saturating_add(options.forget_after);
            if until <= *now && !entry.dialling {
                stats.forgotten += 1;
                return false;
            }
            // an expired address that is being dialled is checked again when the dial ends
            if until > *now {
                next = earliest(next, Some(until));
            }
            true
        });
        next
    }
}

impl AddressBook {
    pub(super) fn plan(&mut self) {
        if !self.first_round.has_begun() {
            return;
        }
        self.members_changed = true;
        let mut wake = self.expire_pending_links();
        wake = earliest(wake, self.plan_gossip());
        wake = earliest(wake, self.plan_lookups());
        wake = earliest(wake, self.plan_dials());
        wake = earliest(wake, self.plan_probes());
        wake = earliest(wake, self.plan_forgetting());
        if self.link_changes.due().is_some_and(|due| due <= self.now) {
            self.send_changes();
        }
        wake = earliest(wake, self.link_changes.due());
        wake = earliest(wake, self.plan_startup());
        self.wake = wake;
    }

    /// Gives up on nodes that answered a dial but did not link in time.
    fn expire_pending_links(&mut self) -> Option<Time> {
        self.nodes.retain(|_, node| node.linked.is_some() || node.link_deadline > self.now);
        self.nodes.values().filter(|node| node.linked.is_none()).map(|node| node.link_deadline).min()
    }

    fn plan_lookups(&mut self) -> Option<Time> {
        let mut next = None;
        // A seed's name is not looked up while it leads to a node.
        let asleep: Vec<bool> =
            self.sources.iter().map(|source| source.every.is_none() && self.is_found(source)).collect();
        for (source, asleep) in self.sources.iter_mut().zip(asleep) {
            let Some(due) = source.due else { continue };
            if asleep {
                continue;
            }
            if due <= self.now {
                source.due = None;
                self.actions.push_back(Action::Resolve(source.name.clone()));
            } else {
                next = earliest(next, Some(due));
            }
        }
        next
    }

    fn plan_dials(&mut self) -> Option<Time> {
        let dials = self.entries.values().filter(|entry| entry.dialling).count();
        let mut free_slots = MAX_DIALS.saturating_sub(dials);
        // a probe that hangs must not delay the redial of the node that last answered it
        let mut busy: BTreeSet<NodeId> = self
            .entries
            .values()
            .filter(|entry| entry.dialling && !entry.probing)
            .filter_map(|entry| entry.node.clone())
            .collect();
        let mut next = None;
        let mut due: Vec<(Time, Address)> = Vec::new();
        for (address, entry) in &self.entries {
            let held = entry.node.as_ref().is_some_and(|node| self.is_linked_or_pending(node));
            if entry.dialling || held || entry.own {
                continue;
            }
            let is_resuming = entry.node.as_ref().is_some_and(|node| self.resuming.contains(node));
            let at = if is_resuming { entry.resume_due } else { entry.due };
            if at <= self.now {
                due.push((at, address.clone()));
            } else {
                next = earliest(next, Some(at));
            }
        }
        due.sort_unstable();
        for (_, address) in due {
            if free_slots == 0 {
                break;
            }
            let Some(entry) = self.entries.get_mut(&address) else { break };
            // dial only one address of a node at a time
            if let Some(node) = &entry.node {
                if busy.contains(node) {
                    continue;
                }
                busy.insert(node.clone());
            }
            entry.dialling = true;
            free_slots -= 1;
            self.stats.dials += 1;
            self.actions.push_back(Action::Dial(Target {
                address,
                node: entry.node.clone(),
                is_probe: false,
            }));
        }
        next
    }
}
