//! The start of a node that has no seed but itself.
//!
//! It cannot tell its restart from the first start of the cluster. If it served at once, its caches would be empty and
//! its receipts would look complete. So its start waits for as long as its former peers can take to dial it.
//! They may be out of reach for longer, so off loopback the node is not ready until one has.

use std::time::Duration;

use super::discovery::{Address, DiscoveryOptions, LOOPBACK_REDIAL_CAP};
use crate::transport::Inbound;
use crate::transport::link::Time;

/// The time that a dial and its handshake are expected to take at most, and the same on loopback.
const DIAL_MARGIN: Duration = Duration::from_secs(1);
const LOOPBACK_DIAL_MARGIN: Duration = Duration::from_millis(500);

/// The deadlines for the dials of nodes that knew an earlier process at this node's address.
pub(super) struct FormerPeers {
    /// Until when the start waits for them.
    awaited_until: Option<Time>,
    /// Until when they may dial. That can be later than the end of the wait.
    dial_by: Time,
    are_needed: bool,
}

impl FormerPeers {
    /// `address` is the advertised one, or `None` if the system has chosen its port, which no node can know.
    pub(super) fn new(
        address: Option<&Address>,
        options: &DiscoveryOptions,
        inbound: &Inbound,
        now: Time,
    ) -> Self {
        let interval = options.redial_cap.min(inbound.singleton_timeout());
        let wait = match address {
            Some(_) if inbound.may_start_alone() => Duration::ZERO,
            Some(address) if address.is_loopback() => {
                interval.min(LOOPBACK_REDIAL_CAP) + LOOPBACK_DIAL_MARGIN
            }
            Some(_) => interval + DIAL_MARGIN,
            None => Duration::ZERO,
        };
        let dial_by = now.saturating_add(options.redial_cap).saturating_add(DIAL_MARGIN);
        let are_needed = address.is_some_and(Address::is_remote) && !inbound.may_start_alone();
        Self { awaited_until: Some(now.saturating_add(wait)), dial_by, are_needed }
    }

    /// Returns `true` if the node must not serve before it has a peer.
    pub(super) fn are_needed(&self) -> bool {
        self.are_needed
    }

    pub(super) fn awaited_until(&self) -> Option<Time> {
        self.awaited_until
    }

    pub(super) fn may_dial_for(&self, now: Time) -> Duration {
        self.dial_by.saturating_sub(now)
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        self.awaited_until.take_if(|until| *until <= now);
    }

    /// Ends the wait, because the node has met a peer or its discovery has settled.
    pub(super) fn end_wait(&mut self) {
        self.awaited_until = None;
    }
}
