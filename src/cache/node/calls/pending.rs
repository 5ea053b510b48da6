//! The table of this node's operations in flight, with their states and timers.
//!
//! ```text
//!             ┌────────── rejected (wrong owner, not active): retry after a backoff ──────────┐
//!             ▼                                                                               │
//!  start ─▶ Waiting ──▶ AtReplica  (this node is the primary)  ────────▶ Done or rejected ────┤
//!             │  ▲  ──▶ Sent{to}   (forwarded to one peer)  ───────────▶ Done or rejected ────┤
//!             │  │  ──▶ Quorum     (sent to each owner)  ──────────────▶ Done or rejected ────┘
//!             │  └───── from Sent, when the peer is lost: a write is now in doubt
//!             └─ deadline, in any state: Done
//! ```
//!
//! A repeatable write whose primary stepped down before enough owners confirmed it also returns to
//! `Waiting`, under a new request ID. The caller sees that failure only if no retry succeeds.
//!
//! [`doubts`](super::doubts) decides where a write in doubt is sent again.
//!
//! # Invariants
//! * Every operation has exactly one timer, which is never later than its deadline. New operations share one,
//!   because nearly all finish long before it expires. An operation gets its own when it backs off, or when
//!   the shared one expires.
//! * Between inputs, an operation is in the per-partition waiting index exactly if its state is `Waiting`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::doubts::Doubts;
use crate::cache::error::{Applied, CacheError};
use crate::cache::node::message::ForwardOptions;
use crate::cache::node::quorum::{Quorum, Verdict};
use crate::cache::node::settings::Settings;
use crate::cache::operation::{Command, Options, Outcome, Reply, WriteCommand, WriteOp};
use crate::cache::partition::PartitionId;
use crate::cache::version::{Epoch, Version};
use crate::node::id_map::IdMap;
use crate::runtime::timing::earliest;
use crate::types::{Peer, VecMap, VecSet};

/// The most time that is reserved for a response to travel back before the origin's deadline. The reserve is
/// an eighth of the remaining time, up to this limit.
const RESPONSE_RESERVE: Duration = Duration::from_millis(500);

/// The state of an operation. See the [module documentation](self) for the transitions.
#[derive(Debug)]
pub(super) enum State {
    /// Waiting for a change of the partition or for the end of a backoff.
    Waiting,
    /// A write that the local primary has applied or queued, waiting for confirmation.
    AtReplica,
    /// Forwarded to one opening of the cache on a peer, which is believed to be primary in `epoch`.
    Sent { to: Peer, opening: u32, epoch: Option<Epoch> },
    /// A quorum read that is collecting responses.
    Quorum(Box<Quorum>),
}

/// A primary to try next.
#[derive(Debug)]
pub(super) struct Hint {
    pub(super) peer: Peer,
    /// The epoch in which `peer` is said to be primary.
    pub(super) epoch: Option<Epoch>,
}

/// The redirects that an operation has received.
#[derive(Debug, Default)]
pub(super) struct Redirects {
    /// The hint of the last redirect, until it has been followed.
    hint: Option<Hint>,
    /// The highest epoch named by any redirect.
    highest: Option<Epoch>,
    /// The highest epoch whose primary has been sent the operation.
    tried: Option<Epoch>,
}

impl Redirects {
    /// Returns the primary that the last redirect has named, unless that of the `known` epoch has replaced it.
    pub(super) fn hinted_peer(&self, known: Option<&Epoch>) -> Option<&Peer> {
        let hint = self.hint.as_ref()?;
        let is_replaced =
            known.is_some_and(|known| hint.epoch.as_ref() < Some(known) && known.primary != hint.peer);
        if is_replaced { None } else { Some(&hint.peer) }
    }

    /// Returns `true` if the operation has been sent to the primary of `epoch`, or of a later one.
    pub(super) fn has_tried(&self, epoch: Option<&Epoch>) -> bool {
        epoch <= self.tried.as_ref()
    }

    pub(super) fn record_try(&mut self, epoch: Option<&Epoch>) {
        if !self.has_tried(epoch) {
            self.tried = epoch.cloned();
        }
    }

    pub(super) fn set_hint(&mut self, peer: &Peer, epoch: Option<&Epoch>) {
        self.hint = Some(Hint { peer: peer.clone(), epoch: epoch.cloned() });
    }

    pub(super) fn take_hint(&mut self) -> Option<Hint> {
        self.hint.take()
    }

    /// Returns `true` if the hint names a higher epoch than all earlier hints, and remembers that epoch.
    pub(super) fn advance(&mut self) -> bool {
        let Some(hint) = &self.hint else { return false };
        if hint.epoch <= self.highest {
            return false;
        }
        self.highest.clone_from(&hint.epoch);
        true
    }
}

/// The times of the last attempt that was forwarded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastSend {
    pub(super) at: Duration,
    /// The time from which the receiver refuses the attempt; see [`doubts`](super::doubts).
    pub(super) expires: Duration,
    /// A lower bound on the receiver's deadline. A failure that arrives later may be a timeout rather than a
    /// step-down.
    pub(super) remote_deadline: Duration,
}

/// An operation in flight.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) ticket: u64,
    pub(super) partition: PartitionId,
    pub(super) operation: Command,
    pub(super) options: Options,
    pub(super) started_at: Duration,
    pub(super) state: State,
    /// The number of attempts, including those that sent nothing. It determines the backoff.
    pub(super) attempts: u32,
    /// The number of times that the operation was forwarded. It identifies the current send attempt.
    pub(super) send_count: u32,
    pub(super) redirects: Redirects,
    /// The first request ID, if the call is tracked.
    pub(super) call_number: Option<u64>,
    pub(super) doubts: Doubts,
    pub(super) last_send: LastSend,
    /// The longest time that a peer has taken to refuse the operation.
    pub(super) slowest_refusal: Duration,
    /// The reason for the last backoff, reported if the deadline expires.
    pub(super) last_error: Option<CacheError>,
    /// For a `Local` read, this node's last write to the partition when the read began.
    pub(super) own_write: Option<Version>,
    /// The time of the operation's own timer, or `None` while it uses the shared one.
    wake: Option<Duration>,
    /// `true` while the operation is in [`PendingTable::waiting`].
    listed: bool,
}

impl Pending {
    pub(super) fn new(
        ticket: u64,
        partition: PartitionId,
        operation: Command,
        options: Options,
        now: Duration,
    ) -> Self {
        Self {
            ticket,
            partition,
            operation,
            options,
            started_at: now,
            state: State::Waiting,
            attempts: 0,
            send_count: 0,
            redirects: Redirects::default(),
            call_number: None,
            doubts: Doubts::default(),
            last_send: LastSend::default(),
            slowest_refusal: Duration::ZERO,
            last_error: None,
            own_write: None,
            wake: None,
            listed: false,
        }
    }

    pub(super) fn is_write(&self) -> bool {
        self.operation.is_write()
    }

    /// Returns the most specific error to report when the deadline expires.
    pub(super) fn deadline_error(&self) -> CacheError {
        let sent = match &self.state {
            State::AtReplica | State::Sent { .. } => true,
            State::Waiting | State::Quorum(_) => false,
        };
        if let Some(unconfirmed) = self.doubts.unconfirmed() {
            return unconfirmed.clone();
        }
        if self.is_write() && (sent || self.doubts.has_lost_response()) {
            return CacheError::Timeout { applied: Applied::Unknown };
        }
        if let State::Quorum(quorum) = &self.state
            && let Verdict::Open { got, need, .. } = quorum.verdict()
        {
            return CacheError::NoQuorum { got, need };
        }
        match (&self.last_error, sent) {
            (Some(why), false) => why.clone(),
            (None, false) => CacheError::NotActive { partition: self.partition },
            (_, true) => CacheError::Timeout { applied: Applied::No },
        }
    }

    /// Builds the options of a `Forward`, reserving part of the remaining time for the response.
    pub(super) fn forward_options(&self, now: Duration, again: bool) -> ForwardOptions {
        let left = self.options.deadline.saturating_sub(now);
        let left = left.saturating_sub((left / 8).min(RESPONSE_RESERVE));
        ForwardOptions {
            write_mode: self.options.write_mode,
            read_mode: self.options.read_mode,
            at_least: self.options.at_least.clone(),
            patience_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
            again,
            attempt: self.send_count,
        }
    }

    /// Returns `true` if a repeated operation's outcome is certain to be complete. For a delete, that is known only in
    /// a table with one record per key (`is_set`), and only if it removed a record for every key.
    fn is_exact(&self, outcome: &Outcome, is_set: bool) -> bool {
        match (&self.operation, outcome) {
            (Command::Write(WriteCommand::Basic(WriteOp::DeleteKeys(keys))), Outcome::Removed(removed)) => {
                is_set && *removed == keys.len() as u64
            }
            (Command::Write(WriteCommand::Delete(keys)), Outcome::Removed(removed)) => {
                is_set && *removed == keys.len() as u64
            }
            (_, Outcome::Removed(_)) => false,
            (_, Outcome::Written(_) | Outcome::Records(_) | Outcome::Bindings(_) | Outcome::Nothing) => true,
        }
    }

    /// Corrects a result for the earlier attempts that may have taken effect: the count of a repeated delete that is
    /// not tracked becomes `Uncounted`, and an error never claims that nothing changed.
    pub(super) fn reconcile(
        &self,
        result: Result<Reply, CacheError>,
        settings: &Settings,
    ) -> Result<Reply, CacheError> {
        match result {
            Ok(reply)
                if self.doubts.is_repeated()
                    && self.call_number.is_none()
                    && !self.is_exact(&reply.outcome, settings.config.table.is_set()) =>
            {
                // The delete succeeded. Keep its version, so that a session can record it.
                let at_least = match reply.outcome {
                    Outcome::Removed(removed) => removed,
                    Outcome::Written(_) | Outcome::Records(_) | Outcome::Bindings(_) | Outcome::Nothing => 0,
                };
                Err(CacheError::Uncounted { at_least, version: reply.version })
            }
            Err(error) if error.applied() == Applied::No => {
                if let Some(unconfirmed) = self.doubts.unconfirmed() {
                    return Err(unconfirmed.clone());
                }
                if !self.doubts.has_lost_response() {
                    return Err(error);
                }
                let node = self.doubts.current().map_or(&settings.me, |doubt| &doubt.peer).node.clone();
                Err(CacheError::Unreachable { partition: self.partition, node, applied: Applied::Unknown })
            }
            other => other,
        }
    }

    /// Records a new attempt. `is_resend` is `true` if it goes to the doubted peer, which deduplicates it.
    #[inline]
    pub(super) fn begin_attempt(&mut self, is_resend: bool) {
        self.doubts.handle_attempt(is_resend);
        if self.doubts.is_repeated() {
            self.operation.mark_repeated();
        }
    }

    /// Returns `true` if this is a write that some node may have executed.
    pub(super) fn may_have_written(&self) -> bool {
        let has_begun = self.doubts.has_lost_response() || self.doubts.unconfirmed().is_some();
        self.is_write() && (has_begun || !matches!(self.state, State::Waiting))
    }

    /// Returns `true` if the current attempt has sent a request to `peer`.
    fn is_sent_to(&self, peer: &Peer) -> bool {
        match &self.state {
            State::Waiting | State::AtReplica => false,
            State::Sent { to, .. } => to == peer,
            State::Quorum(quorum) => quorum.asked().any(|asked| asked == peer),
        }
    }
}

/// The timer of the operations that have none of their own.
#[derive(Debug)]
struct SharedTimer {
    /// No later than any of their deadlines.
    deadline: Duration,
    /// Contains their IDs.
    ids: RangeInclusive<u64>,
}

/// The operations in flight, by request ID. Peers and local replicas know an operation by that ID.
#[derive(Debug, Default)]
pub(super) struct PendingTable {
    /// Boxed, so that the table's unused slots are small.
    all: IdMap<Box<Pending>>,
    by_ticket: IdMap<u64>,
    /// The operations' own timers.
    wakes: BTreeSet<(Duration, u64)>,
    shared: Option<SharedTimer>,
    /// The `Waiting` operations of each partition. A new operation is added only after its first attempt,
    /// which usually moves it to another state.
    waiting: VecMap<PartitionId, BTreeSet<u64>>,
}

impl PendingTable {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Pending> {
        self.all.get(id).map(|pending| &**pending)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Pending> {
        self.all.get_mut(id).map(|pending| &mut **pending)
    }

    pub(super) fn id_of(&self, ticket: u64) -> Option<u64> {
        self.by_ticket.get(ticket).copied()
    }

    /// Adds an operation, whose ID must be the highest so far, under the shared timer. The caller must then
    /// attempt it and call [`Self::wait`], or set its state with [`Self::enter`].
    pub(super) fn insert(&mut self, id: u64, pending: Box<Pending>) {
        let deadline = pending.options.deadline;
        let shared = self.shared.get_or_insert(SharedTimer { deadline, ids: id..=id });
        shared.deadline = shared.deadline.min(deadline);
        shared.ids = *shared.ids.start()..=id;
        self.by_ticket.insert(pending.ticket, id);
        self.all.insert(id, pending);
    }

    /// Adds an operation to the waiting index if its state is `Waiting`.
    pub(super) fn wait(&mut self, id: u64) {
        let Some(pending) = self.all.get_mut(id) else { return };
        if matches!(pending.state, State::Waiting) && !pending.listed {
            pending.listed = true;
            self.waiting.entry(pending.partition).or_default().insert(id);
        }
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<Pending>> {
        let mut pending = self.all.remove(id)?;
        Self::unlist(&mut self.waiting, id, &mut pending);
        self.by_ticket.remove(pending.ticket);
        if let Some(wake) = pending.wake.take() {
            self.wakes.remove(&(wake, id));
        }
        self.drop_unused_timer();
        Some(pending)
    }

    /// Drops the shared timer once every operation has its own.
    fn drop_unused_timer(&mut self) {
        if self.wakes.len() == self.all.len() {
            self.shared = None;
        }
    }

    /// Gives an operation its own timer, at `wake` or at its deadline, whichever is earlier.
    fn set_timer(wakes: &mut BTreeSet<(Duration, u64)>, id: u64, pending: &mut Pending, wake: Duration) {
        let wake = wake.min(pending.options.deadline);
        if let Some(old) = pending.wake.replace(wake) {
            wakes.remove(&(old, id));
        }
        wakes.insert((wake, id));
    }

    /// Removes an operation from the waiting index, if it is listed there.
    fn unlist(waiting: &mut VecMap<PartitionId, BTreeSet<u64>>, id: u64, pending: &mut Pending) {
        if !std::mem::take(&mut pending.listed) {
            return;
        }
        if let Some(ids) = waiting.get_mut(&pending.partition) {
            ids.remove(&id);
            if ids.is_empty() {
                waiting.remove(&pending.partition);
            }
        }
    }

    /// Moves an operation to `state`, and sets its timer to `wake` or to its deadline, whichever is earlier.
    pub(super) fn enter(&mut self, id: u64, state: State, wake: Option<Duration>) {
        let Some(pending) = self.all.get_mut(id) else { return };
        match &state {
            State::Waiting if pending.listed => {}
            State::Waiting => {
                pending.listed = true;
                self.waiting.entry(pending.partition).or_default().insert(id);
            }
            State::AtReplica | State::Sent { .. } | State::Quorum(_) => {
                Self::unlist(&mut self.waiting, id, pending);
            }
        }
        pending.state = state;
        if wake.is_some() || pending.wake.is_some() {
            Self::set_timer(&mut self.wakes, id, pending, wake.unwrap_or(Duration::MAX));
            self.drop_unused_timer();
        }
    }

    /// Updates the state of a quorum read. Does nothing for an operation in another state.
    pub(super) fn change_quorum(&mut self, id: u64, change: impl FnOnce(&mut Quorum)) {
        if let Some(State::Quorum(quorum)) = self.all.get_mut(id).map(|pending| &mut pending.state) {
            change(quorum);
        }
    }

    /// Returns the `Waiting` operations of one partition.
    pub(super) fn waiting_for(&self, partition: PartitionId) -> impl Iterator<Item = u64> {
        self.waiting.get(&partition).into_iter().flatten().copied()
    }

    /// Returns all `Waiting` operations.
    pub(super) fn waiting(&self) -> impl Iterator<Item = u64> {
        self.waiting.values().flatten().copied()
    }

    /// Returns the operations whose current attempt involves `peer`. A full scan is cheaper overall than an
    /// index, because losing a peer is rare compared with starting an operation.
    pub(super) fn sent_to(&self, peer: &Peer) -> Vec<u64> {
        self.all.ids_where(|pending| pending.is_sent_to(peer))
    }

    /// Returns the peers that have been sent a request but are not in `live`.
    pub(super) fn departed_targets(&self, live: &VecSet<Peer>) -> VecSet<Peer> {
        let mut gone = VecSet::new();
        for (_, pending) in self.all.iter() {
            match &pending.state {
                State::Waiting | State::AtReplica => {}
                State::Sent { to, .. } if live.contains(to) => {}
                State::Sent { to, .. } => {
                    gone.insert(to.clone());
                }
                State::Quorum(quorum) => {
                    gone.extend(quorum.asked().filter(|asked| !live.contains(*asked)).cloned());
                }
            }
        }
        gone
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        earliest(
            self.wakes.first().map(|(wake, _)| *wake),
            self.shared.as_ref().map(|shared| shared.deadline),
        )
    }

    /// Returns the operations whose timers have expired.
    pub(super) fn due(&mut self, now: Duration) -> Vec<u64> {
        if let Some(expired) = self.shared.take_if(|shared| shared.deadline <= now) {
            for id in expired.ids {
                if let Some(pending) = self.all.get_mut(id).filter(|pending| pending.wake.is_none()) {
                    Self::set_timer(&mut self.wakes, id, pending, Duration::MAX);
                }
            }
        }
        self.wakes.range(..=(now, u64::MAX)).map(|(_, id)| *id).collect()
    }

    pub(super) fn tracked(&self) -> Vec<u64> {
        self.all.ids_where(|pending| pending.call_number.is_some())
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.all.ids_where(|_| true)
    }

    /// Checks the invariants in the [module documentation](self).
    pub(super) fn check(&self) -> Result<(), String> {
        let has_timer = |id: u64, pending: &Pending| match (pending.wake, &self.shared) {
            (Some(wake), _) => wake <= pending.options.deadline && self.wakes.contains(&(wake, id)),
            (None, Some(shared)) => shared.deadline <= pending.options.deadline && shared.ids.contains(&id),
            (None, None) => false,
        };
        if let Some((id, _)) = self.all.iter().find(|(id, pending)| !has_timer(*id, pending)) {
            return Err(format!("operation {id} has no timer by its deadline"));
        }
        let with_timer = self.all.iter().filter(|(_, pending)| pending.wake.is_some()).count();
        if self.wakes.len() != with_timer || self.by_ticket.len() > self.all.len() {
            return Err(format!(
                "{with_timer} operations with their own timer but {} timers",
                self.wakes.len()
            ));
        }
        let waits = self.all.iter().filter(|(_, pending)| matches!(pending.state, State::Waiting)).count();
        let listed: usize = self.waiting.values().map(BTreeSet::len).sum();
        if let Some(id) = self.waiting.values().flatten().find(|id| self.all.get(**id).is_none()) {
            return Err(format!("finished operation {id} is still in the waiting index"));
        }
        if waits == listed {
            Ok(())
        } else {
            Err(format!("{waits} operations are waiting but {listed} are indexed"))
        }
    }
}
