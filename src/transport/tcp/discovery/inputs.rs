//! The inputs of the address book: lookup and dial results, link changes, peer messages and the time.
//!
//! After an input, `plan` starts the work that is due.

use std::net::SocketAddr;
use std::time::Duration;

use super::exchange::{Ignored, Message};
use super::nodes::LinkUpdate;
use super::probes::ProbeSchedule;
use super::sources::Answer;
use super::{Address, AddressBook, LOOPBACK_REDIAL_CAP, MAX_REPORTED, Outcome, Time, exchange, is_found};
use crate::types::{NodeId, Peer, VecSet};

/// A node that answered a dial must link within this time, or its address is dialled again.
pub(super) const LINK_WITHIN: Duration = Duration::from_secs(10);
/// The longest backoff while a starting node retries its seeds.
const RETRY_CAP: Duration = Duration::from_millis(200);

impl AddressBook {
    /// Sets whether this node is starting and still waits for a seed to answer. Meanwhile the backoff of dials and
    /// lookups is capped at `RETRY_CAP`.
    pub(crate) fn set_retrying(&mut self, retrying: bool) {
        self.first_round.set_retrying(retrying);
    }

    /// Sets whether this node waits for more of its seeds. Their names are then looked up although they lead to a node.
    pub(crate) fn set_lacks_seeds(&mut self, lacks_seeds: bool, now: Time) {
        if std::mem::replace(&mut self.lacks_seeds, lacks_seeds) != lacks_seeds {
            self.outputs.finish_planning(Some(now));
        }
    }

    /// Handles the result of a lookup. An empty answer means that it failed.
    pub(crate) fn handle_resolved(&mut self, name: &str, answer: &[SocketAddr], now: Time) {
        self.tick(now);
        let includes_own = answer.iter().any(|address| Address::from(*address).canonical() == self.advertise);
        let max_delay = self.max_delay();
        let addresses: VecSet<Address> =
            answer.iter().filter_map(|address| self.dialable(*address)).take(MAX_REPORTED).collect();
        if addresses.is_empty() {
            self.stats.failed_lookups += 1;
        }
        let answer = Answer { addresses, includes_own };
        let is_found = |address: &Address| is_found(&self.entries, &self.nodes, address);
        self.sources.handle_resolved(name, &answer, is_found, max_delay, &mut self.redial, self.now);
        for address in answer.addresses {
            self.add(&address, None);
        }
        self.plan();
    }

    /// Handles the result of a dial: records which node answered at `address`, if any, and when to dial it again.
    pub(crate) fn handle_dialled(&mut self, address: impl Into<Address>, outcome: Outcome, now: Time) {
        self.tick(now);
        let address = address.into().canonical();
        let was_live = self.entries.get(&address).is_some_and(|entry| self.leads_to_live_node(entry));
        let is_alone = self.nodes.is_alone();
        let Some(entry) = self.entries.get_mut(&address).filter(|entry| entry.dialling) else { return };
        let was_probe = std::mem::take(&mut entry.probing);
        entry.dialling = false;
        entry.tried = true;
        match outcome {
            // One backend of a load balancer may be stopping. The address therefore still counts as leading to its
            // last node, and the next round of probes dials it again.
            Outcome::Failed if was_probe && was_live && !is_alone => self.stats.failed_dials += 1,
            Outcome::Failed => {
                self.stats.failed_dials += 1;
                entry.own = false;
                entry.answered = false;
                self.back_off(&address);
            }
            Outcome::Answered(node) if node == self.me.node => {
                entry.shared |= was_live && !entry.own;
                entry.own = true;
                entry.node = None;
            }
            Outcome::Answered(node) => {
                entry.shared |= was_live && entry.node.as_ref() != Some(&node);
                entry.own = false;
                entry.node = Some(node.clone());
                entry.answered = true;
                // The backoff takes effect only if no link follows. It keeps a node that authenticates and then
                // refuses the link from being dialled in a tight loop.
                if !was_probe || !self.nodes.is_linked(&node) {
                    self.back_off(&address);
                }
                self.nodes.expect_link(node, now.saturating_add(LINK_WITHIN));
            }
        }
        self.plan();
    }

    /// Schedules the next dial of an address.
    fn back_off(&mut self, address: &Address) {
        let max_delay = self.max_delay();
        let Some(entry) = self.entries.get_mut(address) else { return };
        // A session that can resume is dialled at a short interval. If those dials counted as failures, the backoff
        // after the session's end would begin at its cap.
        let is_resuming = entry.node.as_ref().is_some_and(|node| self.redial.is_resuming(node));
        if !is_resuming {
            entry.failures = entry.failures.saturating_add(1);
        }
        // A dial that has hung counts towards the wait, because a restarted node without seeds waits only for the cap.
        let since = if entry.answered { self.now } else { entry.dialled_at };
        entry.due = since + self.redial.dial_backoff(address, entry.answered, entry.failures).min(max_delay);
        entry.resume_due = self.now + self.redial.resume_wait();
    }

    /// Handles a link to `node`, which advertises `advertised`. May be called again for the same link.
    pub(crate) fn handle_linked(&mut self, node: &NodeId, advertised: impl Into<Address>, now: Time) {
        self.tick(now);
        if *node == self.me.node {
            return;
        }
        let advertised: Address = advertised.into();
        let peer_address = self.dialable(advertised.clone());
        let LinkUpdate { is_new, has_moved } = self.nodes.handle_linked(node, peer_address.clone(), self.now);
        self.forget_stale_addresses(node, peer_address.as_ref());
        if let Some(peer_address) = peer_address.clone() {
            let entry = self.entries.entry(peer_address).or_default();
            entry.node = Some(node.clone());
            entry.tried = true;
        }
        if is_new {
            self.send_peer_list(node);
        }
        if is_new || has_moved {
            self.link_changes.record(node.clone(), peer_address, self.now);
        }
        if is_new
            && let Some(gossip) = &mut self.gossip
            && let Some(advertised) = advertised.socket()
        {
            gossip.handle_linked(node, advertised, self.now);
        }
        self.plan();
    }

    /// Handles a link's move to a new connection by resending the full peer list. Unlike frames, discovery
    /// messages are not retransmitted.
    pub(crate) fn handle_reconnected(&mut self, node: &NodeId, now: Time) {
        self.tick(now);
        if self.nodes.is_linked(node) {
            self.send_peer_list(node);
        }
    }

    /// Records whether the session with `node` has lost its connection and can still resume. Such a node is dialled at
    /// a short fixed interval instead of with backoff.
    pub(crate) fn handle_resuming(&mut self, node: &NodeId, is_resuming: bool, now: Time) {
        self.tick(now);
        let changed = self.redial.set_resuming(node, is_resuming);
        if changed {
            self.plan();
        }
    }

    /// Handles the loss of the last connection to `node`: withdraws the addresses that it reported, tells the other
    /// peers, and schedules its redial. If a long-lived link was the last one, the seeds are retried soon as well.
    pub(crate) fn handle_unlinked(&mut self, node: &NodeId, now: Time) {
        self.tick(now);
        let Some(gone) = self.nodes.remove(node) else { return };
        for address in gone.reported.values() {
            self.remove_report(address);
        }
        if gone.linked_at.is_some() {
            self.link_changes.record(node.clone(), None, self.now);
        }
        let lasted =
            gone.linked_at.is_some_and(|since| self.now.saturating_sub(since) >= self.options.redial_cap);
        for (address, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.node.as_ref() == Some(node))
        {
            entry.answered = false;
            if lasted {
                entry.failures = 0;
                entry.due = self.now + self.redial.short_wait();
                entry.resume_due = entry.due.min(self.now + self.redial.resume_interval());
            } else {
                // back off after a short-lived link, to avoid a tight reconnect loop
                entry.failures = entry.failures.max(1);
                entry.due = entry.due.max(self.now + self.redial.backoff(entry.failures));
                if gone.linked_at.is_some() && address.is_loopback() {
                    entry.due = entry.due.min(self.now + LOOPBACK_REDIAL_CAP);
                }
                entry.resume_due = self.now + self.redial.resume_wait();
            }
        }
        if lasted && self.nodes.is_alone() {
            self.probes = ProbeSchedule::default();
            for entry in self.entries.values_mut().filter(|entry| entry.seed && !entry.own) {
                entry.failures = 0;
                entry.due = self.now + self.redial.short_wait();
            }
        }
        self.sources.retry_seeds_soon(&mut self.redial, self.now);
        self.plan();
    }

    /// Handles the end of an outage of the network. The failures so far say nothing about the peers, so every backoff
    /// begins again.
    pub(crate) fn handle_network_up(&mut self, now: Time) {
        self.tick(now);
        for entry in self.entries.values_mut() {
            entry.failures = 0;
            entry.due = self.now;
            entry.resume_due = self.now;
        }
        self.sources.retry_seeds_soon(&mut self.redial, self.now);
        self.plan();
    }

    /// Handles a discovery message from an authenticated node, whose link may have just gone down.
    pub(crate) fn handle_message(&mut self, from: &NodeId, message: &[u8], now: Time) {
        self.tick(now);
        let handled = exchange::decode(message).and_then(|message| match message {
            Message::Notice(notice)
                if notice.linked.iter().any(|(_, at)| at.is_text() != self.advertise.is_text()) =>
            {
                Err(Ignored::Malformed)
            }
            // a node's reports count only while it is linked
            Message::Notice(notice) => {
                if self.nodes.is_linked(from) {
                    self.on_notice(from, notice);
                }
                Ok(())
            }
            // gossip is accepted after the link is down, because a leave message may be handled late
            Message::Gossip(data) => {
                self.gossip.as_mut().ok_or(Ignored::Unknown)?.handle_message(from, data, self.now)
            }
        });
        match handled {
            Ok(()) => {}
            Err(Ignored::Unknown) => self.stats.unknown += 1,
            Err(Ignored::Malformed) => self.stats.malformed += 1,
            Err(Ignored::Overflow) => self.stats.overflow += 1,
        }
        self.plan();
    }

    /// Handles a raise of this node's incarnation number, which gossip must announce as part of the node's identity.
    pub(crate) fn handle_new_incarnation(&mut self, me: Peer, now: Time) {
        self.tick(now);
        self.me = me;
        if let Some(gossip) = &mut self.gossip {
            gossip.handle_identity(&self.me, self.now);
        }
        self.plan();
    }

    /// Announces that this node is leaving. The driver must then carry out the pending
    /// [`Action::Send`](super::Action::Send)s, and may ignore other actions.
    pub(crate) fn handle_leaving(&mut self, now: Time) {
        self.tick(now);
        if let Some(gossip) = &mut self.gossip {
            gossip.handle_leaving(self.now);
            self.take_gossip();
        }
    }

    /// Runs the timers that are due. The first call starts discovery.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        self.tick(now);
        if !self.first_round.has_begun() {
            self.first_round.begin(self.now, self.options.settle_within);
            for entry in self.entries.values_mut() {
                entry.due = now;
            }
            self.sources.start(now);
        } else if self.outputs.timeout().is_none_or(|wake| wake > self.now) {
            return;
        }
        self.plan();
    }

    /// Returns the limit on the delay before a dial or lookup is repeated.
    fn max_delay(&self) -> Duration {
        if self.first_round.is_retrying() { RETRY_CAP.max(self.options.redial_base) } else { Duration::MAX }
    }

    /// Advances the time to `now`. It never goes backwards.
    fn tick(&mut self, now: Time) {
        self.now = self.now.max(now);
    }
}
