//! Sends the calls of a sequencer in the order in which they began.
//!
//! Only the first unsent call of a sequencer looks for the owner, so the others cost nothing while they wait. After a
//! refusal it sends no payload until the owner has confirmed that it admits calls again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::CallError;
use super::budget::Share;
use crate::requests::RequestError;
use crate::runtime::sync::Mutex;
use crate::types::NodeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SequencerId {
    Partition(u32),
    /// The stable hash of a key.
    Key(u64),
}

#[derive(Default)]
struct Order {
    /// The numbers of the calls that have not ended, except those whose replies are [kept](super::kept).
    open: BTreeSet<u64>,
    /// The open calls that have yet to be sent, or sent again, each with the notifier of its turn.
    unsent: BTreeMap<u64, Arc<Notify>>,
    /// Rises with each refusal, so that the refusals of the calls that were already on their way can be ignored.
    round: u64,
    /// The reason for the refusal, until an owner admits calls again.
    refusal: Option<CallError>,
    /// When the sequencer was first refused since an owner last admitted its calls.
    refused_since: Option<Instant>,
    /// The node that got the last call.
    target: Option<NodeId>,
}

impl Order {
    fn wake_first(&self) {
        if let Some((_, wake)) = self.unsent.first_key_value() {
            wake.notify_one();
        }
    }
}

#[derive(Default)]
struct Shared {
    order: Mutex<Order>,
    in_flight: Arc<Share>,
    outbox: Arc<Share>,
}

#[derive(Default)]
struct SequencerEntry {
    shared: Arc<Shared>,
    /// The number of [`Sequencer`] handles. The entry is removed with the last one.
    users: usize,
}

/// The sequencers of one service that are in use.
#[derive(Default)]
pub(super) struct Sequencers(Mutex<BTreeMap<SequencerId, SequencerEntry>>);

impl Sequencers {
    pub(super) fn get(self: &Arc<Self>, id: SequencerId) -> Sequencer {
        let mut sequencers = self.0.lock();
        let entry = sequencers.entry(id).or_default();
        entry.users += 1;
        Sequencer { sequencers: self.clone(), id, shared: entry.shared.clone() }
    }
}

/// Keeps a sequencer in existence.
pub(super) struct Sequencer {
    sequencers: Arc<Sequencers>,
    id: SequencerId,
    shared: Arc<Shared>,
}

impl Sequencer {
    /// Returns the sequencer's share of the budget for one-way messages that have not been delivered.
    pub(super) fn outbox(&self) -> &Arc<Share> {
        &self.shared.outbox
    }

    /// Adds a call at the end of the sequencer, and returns its place. `next_number` must return rising numbers.
    pub(super) fn join(self, next_number: impl FnOnce() -> u64) -> Place {
        let wake = Arc::new(Notify::new());
        let mut order = self.shared.order.lock();
        let number = next_number();
        order.open.insert(number);
        order.unsent.insert(number, wake.clone());
        drop(order);
        Place { sequencer: self, number, wake }
    }
}

impl Drop for Sequencer {
    fn drop(&mut self) {
        let mut sequencers = self.sequencers.0.lock();
        match sequencers.get_mut(&self.id) {
            Some(entry) if entry.users > 1 => entry.users -= 1,
            Some(_) | None => drop(sequencers.remove(&self.id)),
        }
    }
}

/// The place of one call in its sequencer, until the call ends. Methods are getters and inputs.
pub(super) struct Place {
    sequencer: Sequencer,
    number: u64,
    wake: Arc<Notify>,
}

// Getters.
impl Place {
    fn order(&self) -> crate::runtime::sync::MutexGuard<'_, Order> {
        self.sequencer.shared.order.lock()
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the number of the latest earlier call that has not ended.
    pub(super) fn predecessor(&self) -> Option<u64> {
        self.order().open.range(..self.number).next_back().copied()
    }

    /// Returns the sequencer's share of the byte budget for the calls that this node has open at the owner.
    pub(super) fn in_flight(&self) -> &Arc<Share> {
        &self.sequencer.shared.in_flight
    }

    /// Returns the number of refusals so far. An attempt notes it first, so that [`Place::handle_refusal`] can ignore a
    /// refusal that is older than the last one.
    pub(super) fn round(&self) -> u64 {
        self.order().round
    }

    pub(super) fn is_refused(&self) -> bool {
        self.order().refusal.is_some()
    }

    /// Returns `true` if the owner has refused the sequencer for lack of capacity.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.order().refusal, Some(CallError::Request(RequestError::Busy { .. })))
    }

    /// Returns the time for which the sequencer has had no owner that admits calls.
    pub(super) fn refused_for(&self) -> Duration {
        self.order().refused_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the error for a call whose time has run out before it was sent.
    pub(super) fn obstacle(&self) -> CallError {
        let order = self.order();
        let busy = order.target.clone().map(|node| RequestError::Busy { node }.into());
        order.refusal.clone().or(busy).unwrap_or(CallError::NoOwner)
    }

    /// Completes once all earlier calls have been sent or have ended.
    pub(super) async fn turn(&self) {
        while self.order().unsent.range(..self.number).next().is_some() {
            self.wake.notified().await;
        }
    }
}

// Inputs.
impl Place {
    /// Records that `node` is expected to admit the sequencer's calls, which ends the refusal.
    pub(super) fn handle_owner(&self, node: &NodeId) {
        let mut order = self.order();
        order.refusal = None;
        order.refused_since = None;
        order.target = Some(node.clone());
    }

    /// Records that this call has been sent, which lets the next one of the sequencer go.
    pub(super) fn handle_sent(&self) {
        let mut order = self.order();
        order.unsent.remove(&self.number);
        order.wake_first();
    }

    /// Records that the actor has taken this call, so that no later one can overtake it.
    pub(super) fn handle_kept(&self) {
        self.order().open.remove(&self.number);
    }

    /// Handles the refusal of an attempt that began in `round`. The call keeps its place.
    pub(super) fn handle_refusal(&self, round: u64, reason: CallError) {
        let mut order = self.order();
        order.unsent.insert(self.number, self.wake.clone());
        if round == order.round {
            order.round += 1;
            order.refusal = Some(reason);
            order.refused_since.get_or_insert_with(Instant::now);
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut order = self.order();
        order.open.remove(&self.number);
        if order.unsent.remove(&self.number).is_some() {
            order.wake_first();
        }
    }
}
