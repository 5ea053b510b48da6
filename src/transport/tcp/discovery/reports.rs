//! Addresses that other nodes report, by peer exchange or by gossip, and the reports that this node sends.
//!
//! In peer exchange, each node reports its linked peers in notices: the full list when a link comes up, and changes
//! afterwards. The address book counts the reports of each address, and keeps an address while it has any.

use std::time::Duration;

use super::exchange::{MAX_NOTICE_ENTRIES, MAX_TEXT_ENTRIES, Notice};
use super::{Action, Address, AddressBook, Entry, MemberState, Time, exchange};
use crate::types::{NodeId, VecMap};

impl AddressBook {
    /// Sends the full peer list to `node`.
    pub(super) fn send_peer_list(&mut self, node: &NodeId) {
        let others = self.nodes.linked().filter(|(other, _)| *other != node);
        let all: Vec<(NodeId, Address)> =
            others.filter_map(|(other, address)| Some((other.clone(), address?.clone()))).collect();
        let mut chunks = all.chunks(self.notice_entries());
        let notice =
            Notice { first: true, linked: chunks.next().unwrap_or_default().to_vec(), gone: Vec::new() };
        self.send_notice(node, &notice);
        for chunk in chunks {
            self.send_notice(node, &Notice { first: false, linked: chunk.to_vec(), gone: Vec::new() });
        }
    }

    /// Sends the batched link changes to all linked nodes. A node that linked meanwhile gets some entries
    /// twice, which is harmless.
    pub(super) fn send_changes(&mut self) {
        let changes = self.link_changes.take();
        let linked: Vec<NodeId> = self.nodes.linked().map(|(node, _)| node.clone()).collect();
        for chunk in changes.chunks(self.notice_entries()) {
            for to in &linked {
                let others = chunk.iter().filter(|(node, _)| node != to);
                let mut up = Vec::new();
                let mut gone = Vec::new();
                for (node, peer_address) in others {
                    match peer_address {
                        Some(peer_address) => up.push((node.clone(), peer_address.clone())),
                        None => gone.push(node.clone()),
                    }
                }
                if !up.is_empty() || !gone.is_empty() {
                    self.send_notice(to, &Notice { first: false, linked: up, gone });
                }
            }
        }
    }

    /// Returns how many entries fit in one notice. Text addresses can be longer than IP addresses.
    fn notice_entries(&self) -> usize {
        if self.advertise.is_text() { MAX_TEXT_ENTRIES } else { MAX_NOTICE_ENTRIES }
    }

    fn send_notice(&mut self, to: &NodeId, notice: &Notice) {
        if let Some(message) = notice.encode() {
            self.outputs.push(Action::Send(to.clone(), message));
        }
    }

    /// Applies a linked node's report of its peers to the addresses.
    pub(super) fn on_notice(&mut self, from: &NodeId, notice: Notice) {
        let is_full_list = notice.first;
        let is_wanted = |node: &NodeId, address: &Address| {
            *node != self.me.node && *address != self.advertise && address.is_usable()
        };
        let Some(changes) = self.nodes.handle_notice(from, notice, is_wanted) else { return };
        if is_full_list {
            self.first_round.handle_peer_list(self.now);
        }
        self.stats.overflow += changes.overflow;
        for (node, address) in changes.added {
            let is_added = self.add_report(node.clone(), &address);
            if !is_added {
                self.nodes.discard_report(from, &node);
            }
        }
        for address in changes.withdrawn {
            self.remove_report(&address);
        }
    }

    /// Records a report that `node` is at `address`. Returns `false` if the address book is full.
    fn add_report(&mut self, node: NodeId, address: &Address) -> bool {
        // Both nodes learn of each other at about the same time. The one with the lower name dials first, so that they
        // rarely open two connections.
        let tie_break_delay = if self.me.node < node { Duration::ZERO } else { self.options.redial_base };
        let soon = self.now + tie_break_delay + self.redial.short_wait();
        let known = self.entries.contains_key(address);
        if !self.add(address, Some(soon)) {
            return false;
        }
        let occupied = self.entries.get(address).and_then(|entry| entry.node.clone());
        let occupied = occupied.is_some_and(|occupant| self.nodes.is_linked_or_pending(&occupant));
        let Some(entry) = self.entries.get_mut(address) else { return false };
        entry.reports = entry.reports.saturating_add(1);
        if !occupied {
            entry.node = Some(node);
        }
        // another node can reach the address now, so reset its backoff
        if known && !entry.own {
            entry.failures = 0;
            entry.due = entry.due.min(soon);
            entry.tried = false;
        }
        true
    }

    /// Withdraws one report of `address`. The address stays until it expires.
    pub(super) fn remove_report(&mut self, address: &Address) {
        if let Some(entry) = self.entries.get_mut(address) {
            entry.reports = entry.reports.saturating_sub(1);
        }
    }
}

// Gossip.
impl AddressBook {
    /// Runs gossip's timers and handles its output. Returns the time of its next timer, or `None` without gossip.
    pub(super) fn plan_gossip(&mut self) -> Option<Time> {
        self.gossip.as_mut()?.handle_timeout(self.now);
        self.take_gossip();
        self.gossip.as_ref()?.poll_timeout()
    }

    /// Queues gossip's outgoing messages, and updates the reports if its member list may have changed.
    pub(super) fn take_gossip(&mut self) {
        let Some(gossip) = &mut self.gossip else { return };
        let output = gossip.take_output();
        for (to, data) in output.sends {
            // drop messages to unlinked nodes, so that their direct probes fail as they should
            if self.nodes.is_linked(&to) {
                self.outputs.push(Action::Send(to, exchange::gossip(&data)));
            }
        }
        if output.changed {
            self.follow_gossip();
        }
    }

    /// Treats each live or suspect gossip member as a report of its address, and backs off from those that
    /// are down.
    fn follow_gossip(&mut self) {
        let Some(gossip) = &self.gossip else { return };
        let reported: Vec<(NodeId, Address)> = gossip
            .member_states()
            .filter(|(node, _, state)| *state != MemberState::Down && **node != self.me.node)
            .filter_map(|(node, address, _)| Some((node.clone(), self.dialable(address)?)))
            .collect();
        let mut alive = VecMap::new();
        for (node, address) in reported {
            if self.alive.get(&node) == Some(&address) || self.add_report(node.clone(), &address) {
                alive.insert(node, address);
            }
        }
        for (node, address) in std::mem::replace(&mut self.alive, alive) {
            if self.alive.get(&node) != Some(&address) {
                self.remove_report(&address);
                self.slow_down(&node);
            }
        }
    }

    /// Raises the backoff of a node that gossip has declared down, at the addresses that no peer reports.
    fn slow_down(&mut self, node: &NodeId) {
        if self.nodes.is_linked_or_pending(node) || self.alive.contains_key(node) {
            return;
        }
        let is_unreported = |entry: &Entry| entry.node.as_ref() == Some(node) && entry.reports == 0;
        for (address, entry) in self.entries.iter_mut().filter(|(_, entry)| is_unreported(entry)) {
            entry.failures = entry.failures.max(16);
            entry.due = entry.due.max(self.now + self.redial.dial_backoff(address, false, entry.failures));
        }
    }
}
