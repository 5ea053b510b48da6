//! Group membership: joins and leaves on this node, and the claims and retractions that they cause at routers.

use super::claims::{Admission, Context, OutgoingClaim, OutgoingRetract, ShardOutput};
use super::{JoinRefused, JoinStart, LocalMembers, Node, Published, Ticket, Time};
use crate::types::{Group, Peer};

// As a source.
impl<M: Clone> Node<M> {
    /// Returns a snapshot of the local members of `group`.
    pub fn local_members(&self, group: &[u8]) -> LocalMembers<M> {
        let (key, shard) = self.locate(group);
        self.claims_at(shard).with(|shard| shard.local_members(key))
    }

    /// Returns `true` if `group` has at least one local member.
    pub fn holds(&self, group: &[u8]) -> bool {
        let (key, shard) = self.locate(group);
        self.claims_at(shard).with(|shard| shard.holds(key))
    }

    /// Returns `true` if local member `number` belongs to `group`. A pending join does not count.
    pub fn is_local_member(&self, group: &[u8], number: u64) -> bool {
        self.claim_shard(group).with(|shard| shard.contains(group, number))
    }

    /// Allocates a member number that is unique within this incarnation.
    pub fn next_member_number(&self) -> u64 {
        self.numbers.next()
    }

    /// Adds member `number` to `group`.
    ///
    /// If the group's router must acknowledge a claim first, returns [`JoinStart::Waiting`]; the result then
    /// arrives as an [`Effect::Joined`](super::Effect) with `ticket`.
    #[cfg(any(test, feature = "testing"))]
    pub fn join(&self, group: Group, number: u64, handle: M, ticket: Ticket, now: Time) -> JoinStart<M> {
        self.join_with(group, number, handle, || ticket, now)
    }

    /// Like [`Node::join`], but creates the ticket only if the join has to wait.
    ///
    /// `ticket` is called at most once, before the join can complete. It runs under a shard lock and must not
    /// call this node.
    pub(crate) fn join_with(
        &self,
        group: Group,
        number: u64,
        handle: M,
        ticket: impl FnOnce() -> Ticket,
        now: Time,
    ) -> JoinStart<M> {
        let mut output = ShardOutput::default();
        let shard = self.claim_shard(group.as_bytes());
        let start = shard.with(|shard| {
            // Load the ring under the shard lock. A join that sees the old ring then precedes the shard's pass after
            // the view change (the gather), which moves the group to its new router.
            let published = self.published.load();
            if published.superseded {
                return JoinStart::Refused(JoinRefused::Superseded);
            }
            if published.draining {
                return JoinStart::Refused(JoinRefused::Draining);
            }
            if !published.settled {
                return JoinStart::Unsettled(handle);
            }
            let ctx = self.context(&published, now);
            let admission = shard.join(group, number, handle, ticket, &ctx, &mut output);
            self.queue_events(&mut output);
            match admission {
                Admission::Joined => JoinStart::Joined,
                Admission::AlreadyMember => JoinStart::AlreadyMember,
                Admission::Waiting => JoinStart::Waiting,
            }
        });
        self.apply_output(output);
        self.debug_check();
        start
    }

    /// Cancels a pending join and returns its handle. Returns `None` if the join has already completed.
    pub fn cancel_join(&self, group: &[u8], ticket: Ticket) -> Option<M> {
        self.claim_shard(group).with(|shard| shard.cancel(group, ticket))
    }

    /// Removes member `number` from `group` and returns its handle. Returns `None` if it was not a member.
    pub fn leave(&self, group: &[u8], number: u64, now: Time) -> Option<M> {
        let mut output = ShardOutput::default();
        let handle = self.claim_shard(group).with(|shard| {
            let published = self.published.load();
            let handle = shard.leave(group, number, &self.context(&published, now), &mut output);
            self.queue_events(&mut output);
            handle
        });
        self.apply_output(output);
        self.debug_check();
        handle
    }

    /// Handles a router's acknowledgement of `Claims` messages, and completes the joins that wait for those claims.
    pub(super) fn handle_claims_ack(&self, from: &Peer, calls: &[u64], now: Time) {
        let mut done = Vec::new();
        self.to_outbox(from, |outbox| done = outbox.claims_acknowledged(calls));
        for (group, version) in done {
            let mut output = ShardOutput::default();
            self.claim_shard(group.as_bytes()).with(|shard| {
                let published = self.published.load();
                let ctx = self.context(&published, now);
                shard.claim_acknowledged(&group, version, from, &ctx, &mut output);
                self.queue_events(&mut output);
            });
            self.apply_output(output);
        }
        self.debug_check();
    }

    /// Handles a router's acknowledgement of retraction batches, so that their shards can forget the groups.
    pub(super) fn handle_retract_ack(&self, from: &Peer, versions: &[u64], now: Time) {
        for version in versions {
            let mut shard = None;
            self.to_outbox(from, |outbox| shard = outbox.retract_acknowledged(*version));
            if let Some(shard) = shard.and_then(|index| self.claims.get(index)) {
                let published = self.published.load();
                shard.with(|shard| shard.retract_acknowledged(*version, &self.context(&published, now)));
            }
        }
        self.debug_check();
    }

    /// Reports a stale row to `router` after a broadcast that it sent here by its table found no local member (read
    /// repair).
    ///
    /// Has no effect while the group has claim state, because the row is then intended or already being
    /// retracted.
    pub fn tell_not_held(&self, router: &Peer, group: &Group, now: Time) {
        let version = self.claim_shard(group.as_bytes()).with(|shard| {
            let published = self.published.load();
            shard.not_held(group.as_bytes(), &self.context(&published, now))
        });
        if let Some(version) = version {
            self.to_outbox(router, |outbox| outbox.not_held(group.clone(), version));
        }
    }

    pub(super) fn context<'a>(&'a self, published: &'a Published, now: Time) -> Context<'a> {
        Context { published, versions: &self.versions, settings: &self.settings, now }
    }

    /// Queues a shard's events. Must be called under the shard lock, so that the events of one group stay in
    /// order.
    pub(super) fn queue_events(&self, output: &mut ShardOutput) {
        if !output.events.is_empty() {
            self.effects.with(|effects| {
                for event in output.events.drain(..) {
                    effects.event(event);
                }
            });
        }
    }

    /// Applies the rest of a shard's output. Called after the shard lock is released.
    pub(super) fn apply_output(&self, output: ShardOutput) {
        let ShardOutput { claims, retracts, joined, events } = output;
        debug_assert!(events.is_empty(), "events must be queued under the shard lock");
        for OutgoingClaim { router, group, version } in claims {
            self.to_outbox(&router, |outbox| outbox.claim(group, version));
        }
        for OutgoingRetract { router, version, groups } in retracts {
            let Some(shard) = groups.first().map(|group| self.shard_index(group.as_bytes())) else {
                continue;
            };
            self.to_outbox(&router, |outbox| outbox.retract(version, shard, groups));
        }
        if !joined.is_empty() {
            self.effects.with(|effects| {
                for (ticket, result) in joined {
                    effects.joined(ticket, result);
                }
            });
        }
    }
}

// As a router.
impl<M: Clone> Node<M> {
    /// Writes a row for each group that source `from` claims, and queues the acknowledgement.
    pub(super) fn handle_claims(&self, from: &Peer, call: u64, claims: &[(Group, u64)], now: Time) {
        let Some(slot) = self.slot_of(from) else { return };
        for (group, version) in claims {
            self.write_row(group, slot, *version, true, now);
        }
        self.to_outbox(from, |outbox| outbox.acknowledge_claims(call));
    }

    /// Writes a tombstone for each group that source `from` retracts, and queues the acknowledgement.
    pub(super) fn handle_retract(&self, from: &Peer, version: u64, groups: &[Group], now: Time) {
        let Some(slot) = self.slot_of(from) else { return };
        for group in groups {
            self.write_row(group, slot, version, false, now);
        }
        self.to_outbox(from, |outbox| outbox.acknowledge_retract(version));
    }

    /// Returns the slot of the connection to this exact incarnation, which keys its rows in the routing table.
    pub(super) fn slot_of(&self, peer: &Peer) -> Option<u32> {
        self.published.read(|published| published.connection(peer).map(|c| c.slot))
    }

    /// Writes a row of the routing table, or a tombstone if `present` is false. A write with an outdated version is
    /// ignored.
    pub(super) fn write_row(&self, group: &Group, slot: u32, version: u64, present: bool, now: Time) {
        self.occupancy_shard(group.as_bytes()).with(|shard| shard.apply(group, slot, version, present, now));
    }
}
