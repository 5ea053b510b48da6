//! The state that decides when a node may run an inquiry: its nomination, its back-off, and its wait for a successor.
//! [`takeover`](super::takeover) describes the protocol.

use std::time::Duration;

use super::Context;
use crate::cache::partition::PartitionId;
use crate::cache::version::Epoch;
use crate::ring::key_hash;
use crate::types::Peer;

/// The initial back-off of a refused candidate. It doubles up to five times, and jitter adds up to 100%.
pub(super) const BACK_OFF: Duration = Duration::from_millis(50);
/// How long a nomination stays valid.
const NOMINATION_TTL: Duration = Duration::from_secs(3);

/// A request, from another node or the operator, that this node take over even if it is not the first owner in the
/// view.
#[derive(Clone, Debug)]
pub(super) struct Nomination {
    /// Take over even without a quorum.
    accept_loss: bool,
    until: Duration,
}

impl Nomination {
    pub(super) fn new(accept_loss: bool, ctx: Context<'_>) -> Self {
        Self { accept_loss, until: ctx.now.saturating_add(NOMINATION_TTL) }
    }
}

/// The node to which this one has handed the partition over.
#[derive(Debug)]
struct Successor {
    peer: Peer,
    /// The deadline for it to begin its epoch.
    until: Duration,
}

/// The last config that this node has sent to another candidate.
#[derive(Debug)]
struct Notification {
    candidate: Peer,
    epoch: Epoch,
}

/// See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Candidacy {
    nomination: Option<Box<Nomination>>,
    successor: Option<Successor>,
    notified: Option<Notification>,
    /// When the nomination expires that this node's last `AcceptLoss` has given to the candidate.
    next_acceptance: Duration,
    /// The earliest time for the next inquiry.
    retry_at: Duration,
    /// Back-offs since the last new config; the exponent of the next one.
    attempts: u32,
}

impl Candidacy {
    /// Returns true while this node is nominated, or awaits its successor after a hand-over.
    pub(super) fn is_pending(&self) -> bool {
        self.nomination.is_some() || self.successor.is_some()
    }

    /// Returns the time at which the nomination expires, if this node has one.
    pub(super) fn nominated_until(&self) -> Option<Duration> {
        self.nomination.as_ref().map(|nomination| nomination.until)
    }

    /// Returns true if this node is acting on an operator's `accept_loss`.
    pub(super) fn is_loss_accepted(&self, now: Duration) -> bool {
        self.nomination.as_ref().is_some_and(|nomination| nomination.accept_loss && now < nomination.until)
    }

    /// Returns the time until which this node waits for its successor, if it does.
    pub(super) fn awaits_successor_until(&self) -> Option<Duration> {
        self.successor.as_ref().map(|successor| successor.until)
    }

    /// Returns true if this node has handed the partition over to `peer`, and waits for it to begin.
    pub(super) fn awaits_successor(&self, peer: &Peer) -> bool {
        self.successor.as_ref().is_some_and(|successor| successor.peer == *peer)
    }

    /// Returns the earliest time for the next inquiry.
    pub(super) fn retry_at(&self) -> Duration {
        self.retry_at
    }

    /// Returns the earliest time for the next `AcceptLoss` to the candidate.
    pub(super) fn next_acceptance(&self) -> Duration {
        self.next_acceptance
    }

    /// Returns the peers for which [`Self::forget_peer`] would drop state.
    pub(super) fn peers(&self) -> impl Iterator<Item = &Peer> {
        let successor = self.successor.iter().map(|successor| &successor.peer);
        successor.chain(self.notified.iter().map(|notified| &notified.candidate))
    }

    /// Stops waiting for `peer` as successor, and forgets the config sent to it, because its link has lost messages.
    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        self.successor.take_if(|successor| successor.peer == *peer);
        self.notified.take_if(|notified| notified.candidate == *peer);
    }

    /// Drops the nomination and ends the wait for a successor, as far as they have expired.
    pub(super) fn expire(&mut self, now: Duration) {
        self.nomination.take_if(|nomination| nomination.until <= now);
        self.successor.take_if(|successor| successor.until <= now);
    }

    /// Nominates this node, and lets it inquire at once. An operator's earlier `accept_loss` stays in force.
    pub(super) fn nominate(&mut self, mut nomination: Nomination, now: Duration) {
        nomination.accept_loss |= self.is_loss_accepted(now);
        self.nomination = Some(Box::new(nomination));
        self.retry_at = Duration::ZERO;
    }

    pub(super) fn drop_nomination(&mut self) {
        self.nomination = None;
    }

    /// Suspends this node's inquiries until `until`, so that `peer` can begin the epoch that it was handed.
    pub(super) fn await_successor(&mut self, peer: Peer, until: Duration) {
        self.successor = Some(Successor { peer, until });
    }

    /// Ends the candidacy, because this node now leads or follows an epoch.
    pub(super) fn end(&mut self) {
        self.nomination = None;
        self.successor = None;
    }

    /// Records that `candidate` is sent the config of `epoch`. Returns false if the last notification was the same.
    pub(super) fn record_notification(&mut self, candidate: &Peer, epoch: &Epoch) -> bool {
        if self.notified.as_ref().is_some_and(|last| last.candidate == *candidate && last.epoch == *epoch) {
            return false;
        }
        self.notified = Some(Notification { candidate: candidate.clone(), epoch: epoch.clone() });
        true
    }

    /// Records that the candidate is sent `AcceptLoss`. Returns false if the last one is still in force.
    pub(super) fn record_acceptance(&mut self, now: Duration) -> bool {
        let is_due = self.next_acceptance <= now;
        if is_due {
            self.next_acceptance = now.saturating_add(NOMINATION_TTL);
        }
        is_due
    }

    /// Allows no inquiry before `at`.
    pub(super) fn defer_until(&mut self, at: Duration) {
        self.retry_at = at;
    }

    /// Defers the next inquiry by an exponential back-off with jitter.
    pub(super) fn back_off(&mut self, partition: PartitionId, ctx: Context<'_>) {
        let step = BACK_OFF * (1 << self.attempts.min(5));
        self.attempts = self.attempts.saturating_add(1);
        // The jitter is a hash, so it differs between nodes but is reproducible.
        let mut seed = ctx.me.node.as_bytes().to_vec();
        seed.extend_from_slice(&partition.get().to_le_bytes());
        seed.extend_from_slice(&self.attempts.to_le_bytes());
        let share = u32::try_from(key_hash(&seed) % 1024).unwrap_or(0);
        self.retry_at = ctx.now.saturating_add(step + step * share / 1024);
    }

    pub(super) fn reset_back_off(&mut self) {
        self.attempts = 0;
        self.retry_at = Duration::ZERO;
    }
}
