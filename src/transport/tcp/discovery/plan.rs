//! Planning, which runs after every input: it starts the lookups, dials and probes that are due, expires addresses,
//! ends the first round, and computes the next timeout.

use super::{Action, Address, AddressBook, Entry, Target, Time, is_found};
use crate::runtime::timing::earliest;
use crate::types::sort::sort;
use crate::types::{NodeId, VecSet};

/// Maximum number of concurrent dials.
pub(super) const MAX_DIALS: usize = 64;

// Addresses.
impl AddressBook {
    /// Ensures that the address has an entry. A new one is first dialled at `due`, or now if that is `None`. Returns
    /// `false` if the address book is full.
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

    /// Removes the addresses of a linked node other than `peer_address`, which it advertises, unless they are in use or
    /// still have a source.
    pub(super) fn forget_stale_addresses(&mut self, node: &NodeId, peer_address: Option<&Address>) {
        let Self { entries, sources, .. } = self;
        entries.retain(|address, entry| {
            entry.node.as_ref() != Some(node)
                || Some(address) == peer_address
                || entry.answered
                || entry.dialling
                || entry.seed
                || entry.reports > 0
                || sources.contains(address)
        });
    }

    fn has_source(&self, address: &Address, entry: &Entry) -> bool {
        // a link keeps alive only the address that was dialled and the one that the node advertises
        let is_kept_by_link = |node: &NodeId| {
            (entry.answered && self.nodes.is_linked_or_pending(node)) || self.nodes.advertises(node, address)
        };
        entry.seed
            || entry.reports > 0
            || entry.node.as_ref().is_some_and(is_kept_by_link)
            || self.sources.contains(address)
    }

    /// Removes addresses that have had no source for `forget_after`. Returns the time of the next expiry.
    fn plan_forgetting(&mut self) -> Option<Time> {
        let mut next = None;
        let has_source: VecSet<Address> = self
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
    /// Starts all work that is due, and records when to plan again. Does nothing until discovery has started.
    pub(super) fn plan(&mut self) {
        if !self.first_round.has_begun() {
            return;
        }
        let mut wake = self.nodes.expire_pending(self.now);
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
        self.outputs.finish_planning(wake);
    }

    /// Starts the name lookups that are due. Returns the time of the next one.
    fn plan_lookups(&mut self) -> Option<Time> {
        let is_found = |address: &Address| !self.lacks_seeds && is_found(&self.entries, &self.nodes, address);
        self.sources.start_due_lookups(is_found, &mut self.outputs, self.now)
    }

    /// Dials the addresses that are due, most overdue first and within `MAX_DIALS`. Skips those that lead to this node
    /// or to one that is linked or about to link. Returns when the next address becomes due.
    fn plan_dials(&mut self) -> Option<Time> {
        let dials = self.entries.values().filter(|entry| entry.dialling).count();
        let mut free_slots = MAX_DIALS.saturating_sub(dials);
        // a probe that hangs must not delay the redial of the node that last answered it
        let mut busy: VecSet<NodeId> = self
            .entries
            .values()
            .filter(|entry| entry.dialling && !entry.probing)
            .filter_map(|entry| entry.node.clone())
            .collect();
        let mut next = None;
        let mut due: Vec<(Time, Address)> = Vec::new();
        for (address, entry) in &self.entries {
            let held = entry.node.as_ref().is_some_and(|node| self.nodes.is_linked_or_pending(node));
            if entry.dialling || held || entry.own {
                continue;
            }
            let is_resuming = entry.node.as_ref().is_some_and(|node| self.redial.is_resuming(node));
            let at = if is_resuming { entry.resume_due } else { entry.due };
            if at <= self.now {
                due.push((at, address.clone()));
            } else {
                next = earliest(next, Some(at));
            }
        }
        sort(&mut due);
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
            entry.dialled_at = self.now;
            free_slots -= 1;
            self.stats.dials += 1;
            self.outputs.push(Action::Dial(Target { address, node: entry.node.clone(), is_probe: false }));
        }
        next
    }
}

// Probes; see the `probes` module.
impl AddressBook {
    /// Starts the probes that are due. Returns the time of the next round, if there is anything to probe.
    fn plan_probes(&mut self) -> Option<Time> {
        // The schedule pauses while a probe is in progress or no dial may start, so that a slow dial cannot use up
        // the rounds. The result of that dial runs the planning again.
        let is_probing = self.entries.values().any(|entry| entry.probing);
        let dials = self.entries.values().filter(|entry| entry.dialling).count();
        if is_probing || dials >= MAX_DIALS {
            return None;
        }
        let addresses = self.addresses_to_probe();
        let is_found = |address: &Address| is_found(&self.entries, &self.nodes, address);
        let names = self.sources.to_probe(self.probes.probes_every_seed(), is_found);
        if addresses.is_empty() && names.is_empty() {
            return None;
        }
        let Some(round) = self.probes.poll(self.now, self.redial.random()) else { return self.probes.due() };
        if let Some(address) = in_turn(&addresses, round)
            && let Some(entry) = self.entries.get_mut(address)
        {
            entry.dialling = true;
            entry.dialled_at = self.now;
            entry.probing = true;
            self.stats.dials += 1;
            self.outputs.push(Action::Dial(Target { address: address.clone(), node: None, is_probe: true }));
        }
        if let Some(index) = in_turn(&names, round) {
            self.sources.probe(*index, &mut self.outputs);
        }
        self.probes.due()
    }

    /// Returns the addresses that have led to a live node but might lead to another. These are the configured ones
    /// (after the early rounds, only if two nodes have answered there) and, while this node has no link, those that led
    /// back to it. An address that a linked node advertises is never probed.
    fn addresses_to_probe(&self) -> Vec<Address> {
        let is_alone = self.nodes.is_alone();
        let every_seed = self.probes.probes_every_seed();
        let mut addresses = Vec::new();
        for (address, entry) in &self.entries {
            let is_advertised = entry.node.as_ref().is_some_and(|node| self.nodes.advertises(node, address));
            if entry.dialling || is_advertised || !self.leads_to_live_node(entry) {
                continue;
            }
            let is_configured = entry.seed || self.sources.contains(address);
            if (is_configured && (every_seed || entry.shared)) || (entry.own && is_alone) {
                addresses.push(address.clone());
            }
        }
        addresses
    }
}

// The first round.
impl AddressBook {
    /// Ends the first round if it is complete. Returns when that must be checked again.
    fn plan_startup(&mut self) -> Option<Time> {
        if !self.first_round.is_settled() {
            let has_expired = self.first_round.poll_expired(self.now);
            if has_expired || self.all_tried() {
                let is_alone = self.nodes.is_alone();
                self.first_round.settle(is_alone);
                self.outputs.push(Action::Settled);
            }
        }
        self.first_round.poll_timeout(self.now)
    }

    /// Returns whether every name and address has been tried, and every linked node has listed its peers.
    pub(super) fn all_tried(&self) -> bool {
        // an address that drops packets must not hold up a node that has found the cluster without it
        let reached = self.first_round.is_grace_over(self.now);
        // a load balancer may have picked this node by chance, while a cluster runs behind it
        let is_alone = self.nodes.is_alone();
        let is_doubtful = |entry: &Entry| is_alone && entry.own && (self.probes.is_early() || entry.probing);
        let tried = |entry: &Entry| {
            (entry.tried && !is_doubtful(entry))
                || (reached && entry.reports == 0)
                || entry.node.as_ref().is_some_and(|node| self.nodes.is_linked_or_pending(node))
        };
        (reached || self.sources.all_tried())
            && self.entries.values().all(tried)
            && self.nodes.all_listed_their_peers()
    }
}

/// Returns the candidate whose turn it is in this round of probes.
fn in_turn<T>(candidates: &[T], round: usize) -> Option<&T> {
    candidates.get(round.checked_rem(candidates.len())?)
}
