//! Initial discovery: when every address counts as tried, and which addresses belong to other nodes.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use super::{Action, Address, AddressBook, Entry, Time};

/// The longest backoff while a starting node retries its seeds.
const RETRY_CAP: Duration = Duration::from_millis(200);

impl AddressBook {
    /// Sets whether the node is still waiting for its seeds, and so retries them quickly.
    pub(crate) fn set_retrying(&mut self, retrying: bool) {
        self.first_round.set_retrying(retrying);
    }

    /// Returns whether the first round has finished and, if the first link came after it, that peer's peers
    /// have been tried too.
    pub(crate) fn has_tried_all(&self) -> bool {
        if !self.first_round.is_settled() {
            return false;
        }
        !self.first_round.is_retrying() || self.nodes.is_empty() || self.all_tried()
    }

    /// Returns the known addresses other than this node's own, and the names that did not resolve.
    pub(crate) fn other_addresses(&self) -> Vec<String> {
        let unresolved = self.sources.iter().filter(|source| source.addresses.is_empty() && !source.own);
        let others = self.entries.keys().filter(|address| !self.is_own(address));
        others.map(Address::to_string).chain(unresolved.map(|source| source.name.clone())).collect()
    }

    /// Returns whether `address` leads to the local node. The IPv4 and the IPv6 loopback address count as one, because
    /// `localhost` resolves to both and a node usually listens on only one of them.
    fn is_own(&self, address: &Address) -> bool {
        let own = |address: &Address| {
            *address == self.advertise || self.entries.get(address).is_some_and(|entry| entry.own)
        };
        let port = address.socket().map_or(0, |address| address.port());
        let localhost = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
            .map(|ip| Address::from(SocketAddr::new(ip, port)));
        own(address) || (localhost.contains(address) && localhost.iter().any(own))
    }

    /// Returns the limit on the delay before a dial or lookup is repeated.
    pub(super) fn max_delay(&self) -> Duration {
        if self.first_round.is_retrying() { RETRY_CAP.max(self.options.redial_base) } else { Duration::MAX }
    }

    /// Ends the first round if it is complete. Returns when that must be checked again.
    pub(super) fn plan_startup(&mut self) -> Option<Time> {
        if !self.first_round.is_settled() {
            let has_expired = self.first_round.poll_expired(self.now);
            if has_expired || self.all_tried() {
                let is_alone = self.is_alone();
                self.first_round.settle(is_alone);
                self.actions.push_back(Action::Settled);
            }
        }
        self.first_round.poll_timeout(self.now)
    }

    fn all_tried(&self) -> bool {
        // an address that drops packets must not hold up a node that has found the cluster without it
        let reached = self.first_round.is_grace_over(self.now);
        // a load balancer may have picked this node by chance, while a cluster runs behind it
        let is_alone = self.is_alone();
        let is_doubtful = |entry: &Entry| is_alone && entry.own && (self.probes.is_early() || entry.probing);
        let tried = |entry: &Entry| {
            (entry.tried && !is_doubtful(entry))
                || (reached && entry.reports == 0)
                || entry.node.as_ref().is_some_and(|node| self.is_linked_or_pending(node))
        };
        self.sources.iter().all(|source| source.tried || reached)
            && self.entries.values().all(tried)
            && self.nodes.values().all(|node| node.linked.is_some() && node.sent_peer_list)
    }
}
