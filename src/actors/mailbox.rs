//! The state that a key's owner, task and actors share: the calls, their order, and the request to stop.
//!
//! When the ownership of its partition ends, the key's actor stops, and its state goes to the next owner.
//!
//! # Order
//! A node sends its calls to a key one after another, and each names the latest earlier one that has not ended. A
//! mailbox admits a call only if it has admitted the named call, or a later one. So when a move sends some calls back,
//! the later ones are refused too, wherever they arrive, and their caller repeats them in order.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::StopReason;
use crate::cache::Term;
use crate::driver::accepted::Held;
use crate::owners::Call;
use crate::owners::host::Host;
use crate::owners::leaving::LeavingActor;
use crate::owners::queue::Queue;
use crate::owners::rules::Mutation;
use crate::owners::tenant::Admission;
use crate::owners::wire::{Envelope, Outcome};
use crate::runtime::sync::Mutex;
use crate::types::Peer;

/// The longest time for which a caller is remembered after its last call. Forgetting it too soon only repeats a call.
const CALLER_TTL: Duration = Duration::from_secs(3600);

/// A node that calls the key.
struct Caller {
    peer: Peer,
    /// The number of its latest call that was admitted.
    admitted: u64,
    /// The time by which all its admitted calls have ended.
    expires: Instant,
}

/// How the state of a leaving actor compares with others of its key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Rank {
    #[default]
    Regular,
    /// See [`Substitutes::since`](super::substitutes::Substitutes::since).
    Substitute { since: u64 },
    /// A substitute whose own ownership continues with another state.
    Replaced,
}

#[derive(Default)]
struct State {
    rank: Rank,
    callers: Vec<Caller>,
    stop: Option<StopReason>,
    /// True once an actor has started, and false if all have failed to so far.
    has_started: Option<bool>,
    // Boxed, because every idle actor would pay for their size.
    arrival: Option<Box<Arrival>>,
    departure: Option<Box<Departure>>,
}

/// A predecessor's state, from its arrival until an actor starts with it or it is dropped.
struct Arrival {
    /// The token of the first ownership that got the state.
    unused_since: u64,
    /// Makes this node fail its `started` check.
    counted: Option<Held>,
    /// True if the key starts on no node, with or without the state, although there is no outage.
    is_key_blamed: bool,
}

/// A key whose partition has been released.
struct Departure {
    /// `None` once the key's task hands the state over.
    leaving: Option<LeavingActor>,
    turn: Turn,
    /// The time of the partition's latest release, or `None` while this node owns it again.
    released_at: Option<Duration>,
    /// The time that the actor took to return its state.
    stop_time: Option<Duration>,
    /// When another actor of the key won at the heal of a split.
    dismissed_at: Option<Duration>,
}

/// How far a leaving actor is with its [turn](super::turns).
enum Turn {
    Awaited,
    Missed(MissedTurn),
    /// The actor has been asked to stop. An urgent stop has no permit.
    Begun {
        since: Duration,
        permit: Option<OwnedSemaphorePermit>,
    },
}

/// A turn that has come while the actor was busy.
#[derive(Clone, Copy)]
pub(super) struct MissedTurn {
    pub(super) reason: StopReason,
    pub(super) since: Duration,
}

impl State {
    /// Returns the turn of a leaving key whose actor has not ended.
    fn turn(&mut self) -> Option<&mut Turn> {
        let departure = self.departure.as_mut().filter(|departure| departure.leaving.is_some())?;
        Some(&mut departure.turn)
    }

    /// Returns the reason why the call is out of order, if it is.
    fn check_order(&self, envelope: &Envelope) -> Result<(), Outcome> {
        let caller = self.callers.iter().find(|caller| caller.peer == envelope.from);
        let admitted = caller.map(|caller| caller.admitted);
        if admitted >= Some(envelope.number) {
            // Its caller has given up on it, and a later call has overtaken it.
            return Err(Outcome::Expired);
        }
        if admitted < envelope.after {
            return Err(Outcome::NotOwner);
        }
        Ok(())
    }

    /// Records an admitted call. A new caller also makes the mailbox forget the expired ones.
    fn record(&mut self, peer: Peer, admitted: u64, deadline: Option<Instant>) {
        let now = Instant::now();
        let expires = deadline.unwrap_or(now).min(now + CALLER_TTL);
        if let Some(caller) = self.callers.iter_mut().find(|caller| caller.peer == peer) {
            caller.admitted = admitted;
            caller.expires = caller.expires.max(expires);
            return;
        }
        self.callers.retain(|caller| now < caller.expires);
        self.callers.reserve_exact(1);
        self.callers.push(Caller { peer, admitted, expires });
    }
}

/// One key within one ownership of its partition.
pub(super) struct Mailbox {
    pub(super) host: Arc<Host>,
    pub(super) key: Term,
    pub(super) partition: u32,
    pub(super) token: u64,
    pub(super) queue: Arc<Queue>,
    state: Mutex<State>,
    /// True while an actor that has started is outside `next`.
    is_busy: AtomicBool,
    /// Wakes all waiters at the result of a start, at the partition's release, and when the turn, the stop request or the
    /// actor's phase changes.
    changed: Notify,
}

impl Mailbox {
    pub(super) fn new(host: &Arc<Host>, key: Term, partition: u32, token: u64) -> Arc<Self> {
        Arc::new(Self {
            host: host.clone(),
            key,
            partition,
            token,
            queue: Queue::new(&host.stats),
            state: Mutex::default(),
            is_busy: AtomicBool::new(false),
            changed: Notify::new(),
        })
    }

    /// Answers whether the call would be admitted.
    pub(super) fn probe(&self, envelope: &Envelope) -> Outcome {
        self.check_order(&self.state.lock(), envelope).err().unwrap_or(Outcome::Replied)
    }

    /// Queues a call, or refuses it if it is out of order or the queue does not take it.
    pub(super) fn admit(
        &self,
        envelope: Envelope,
        payload: Bytes,
        deadline: Option<Instant>,
        is_one_way: bool,
    ) -> Admission {
        let mut state = self.state.lock();
        if let Err(outcome) = self.check_order(&state, &envelope) {
            return Admission::Answered(outcome);
        }
        let call = Call { from: envelope.from.node.clone(), key: envelope.key, payload, deadline };
        let pushed = self.queue.push(call, is_one_way);
        if pushed.is_ok() {
            state.record(envelope.from, envelope.number, deadline);
        }
        pushed.into()
    }

    fn check_order(&self, state: &State, envelope: &Envelope) -> Result<(), Outcome> {
        if self.host.breaks(Mutation::OrderIgnored) {
            return Ok(());
        }
        state.check_order(envelope)
    }

    pub(super) fn stop_reason(&self) -> Option<StopReason> {
        self.state.lock().stop
    }

    pub(super) fn rank(&self) -> Rank {
        self.state.lock().rank
    }

    pub(super) fn set_rank(&self, rank: Rank) {
        self.state.lock().rank = rank;
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.state.lock().departure.is_some()
    }

    /// If the key has an inherited state with which no actor has started yet, returns the token of the first ownership
    /// that got it. The drain of the node that sent the state waits for that start.
    pub(super) fn unused_since(&self) -> Option<u64> {
        self.state.lock().arrival.as_ref().map(|arrival| arrival.unused_since)
    }

    pub(super) fn is_key_blamed(&self) -> bool {
        self.state.lock().arrival.as_ref().is_some_and(|arrival| arrival.is_key_blamed)
    }

    /// Records the arrival of a predecessor's state, which is `counted` until it is used or has failed everywhere.
    pub(super) fn handle_arrival(&self, unused_since: u64, counted: Held) {
        self.state.lock().arrival =
            Some(Box::new(Arrival { unused_since, counted: Some(counted), is_key_blamed: false }));
    }

    /// Records that no other node is left to try the inherited state, so that it no longer counts against this one.
    pub(super) fn handle_state_stays(&self, is_key_blamed: bool) {
        if let Some(arrival) = &mut self.state.lock().arrival {
            arrival.counted = None;
            arrival.is_key_blamed = is_key_blamed;
        }
    }

    pub(super) fn handle_state_dropped(&self) {
        self.state.lock().arrival = None;
    }

    /// Records that an actor has accepted its state.
    pub(super) fn handle_start(&self) {
        let mut state = self.state.lock();
        state.arrival = None;
        state.has_started = Some(true);
        drop(state);
        self.changed.notify_waiters();
    }

    pub(super) fn handle_failed_start(&self) {
        self.state.lock().has_started.get_or_insert(false);
        self.changed.notify_waiters();
    }

    /// Waits for the result of the first start. Returns `None` if the key moves on before that.
    pub(super) async fn first_start(&self) -> Option<bool> {
        self.until(|mailbox| mailbox.is_leaving() || mailbox.state.lock().has_started.is_some()).await;
        self.state.lock().has_started
    }

    /// Returns the guard that counts the key as leaving, once, if its partition has been released. The key's task then
    /// hands the state over.
    pub(super) fn take_leaving(&self) -> Option<LeavingActor> {
        let leaving = self.state.lock().departure.as_mut()?.leaving.take();
        self.changed.notify_waiters();
        leaving
    }

    pub(super) fn take_turn(&self) -> Option<OwnedSemaphorePermit> {
        match &mut self.state.lock().departure.as_mut()?.turn {
            Turn::Begun { permit, .. } => permit.take(),
            Turn::Awaited | Turn::Missed(_) => None,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    pub(super) fn set_busy(&self, is_busy: bool) {
        self.is_busy.store(is_busy, Ordering::Relaxed);
    }

    pub(super) fn awaits_turn(&self) -> bool {
        matches!(self.state.lock().turn(), Some(Turn::Awaited))
    }

    pub(super) fn has_missed_turn(&self) -> bool {
        matches!(self.state.lock().turn(), Some(Turn::Missed(_)))
    }

    /// Returns the time of the turn that the actor has begun or missed. A missed one counts only while the partition is
    /// away, because the actor delays no move otherwise.
    pub(super) fn turn_since(&self) -> Option<Duration> {
        let state = self.state.lock();
        let departure = state.departure.as_ref()?;
        match departure.turn {
            Turn::Awaited => None,
            Turn::Missed(MissedTurn { since, .. }) => Some(since.max(departure.released_at?)),
            Turn::Begun { since, .. } => Some(since),
        }
    }

    /// Records that this node owns the partition of a leaving key again, or has released it once more.
    pub(super) fn set_returned(&self, has_returned: bool) {
        if let Some(departure) = &mut self.state.lock().departure {
            departure.released_at = if has_returned { None } else { Some(self.host.driver.now()) };
        }
        self.changed.notify_waiters();
    }

    pub(super) fn stop_time(&self) -> Option<Duration> {
        self.state.lock().departure.as_ref()?.stop_time
    }

    /// Records that the actor has returned its state, after a stop that began no earlier than `since`.
    pub(super) fn handle_stop(&self, since: Duration) {
        let Some(turn_since) = self.turn_since() else { return };
        if let Some(departure) = &mut self.state.lock().departure {
            departure.stop_time = Some(self.host.driver.now().saturating_sub(since.max(turn_since)));
        }
    }

    /// Records that the turn has come while the actor is busy.
    pub(super) fn miss_turn(&self, reason: StopReason) {
        if let Some(turn @ Turn::Awaited) = self.state.lock().turn() {
            *turn = Turn::Missed(MissedTurn { reason, since: self.host.driver.now() });
        }
        self.changed.notify_waiters();
    }

    /// Returns the turn that the actor has missed, if any, and makes it await another.
    pub(super) fn take_missed_turn(&self) -> Option<MissedTurn> {
        let mut state = self.state.lock();
        let turn = state.turn()?;
        let Turn::Missed(missed) = *turn else { return None };
        *turn = Turn::Awaited;
        drop(state);
        self.changed.notify_waiters();
        Some(missed)
    }

    /// Asks the key's actors to stop once the queue is empty.
    pub(super) fn request_stop(&self, reason: StopReason) {
        self.state.lock().stop = Some(reason);
        self.changed.notify_waiters();
    }

    /// Makes the task hand the key over once its actor has ended.
    pub(super) fn begin_leaving(&self) {
        let leaving = LeavingActor::new(&self.host, self.partition, self.token);
        self.state.lock().departure = Some(Box::new(Departure {
            leaving: Some(leaving),
            turn: Turn::Awaited,
            released_at: Some(self.host.driver.now()),
            stop_time: None,
            dismissed_at: None,
        }));
        self.changed.notify_waiters();
    }

    /// Sends the waiting calls of a leaving key back, and asks its actor to stop. One that has ended needs no turn.
    pub(super) fn begin_turn(&self, reason: StopReason, permit: Option<OwnedSemaphorePermit>) {
        self.queue.close();
        if let Some(turn) = self.state.lock().turn() {
            let since = match turn {
                Turn::Begun { since, .. } => *since,
                Turn::Awaited | Turn::Missed(_) => self.host.driver.now(),
            };
            *turn = Turn::Begun { since, permit };
        }
        self.request_stop(reason);
    }

    /// Gives a leaving actor only the time that it would have on a node that is cut off.
    pub(super) fn dismiss(&self) {
        if let Some(departure) = &mut self.state.lock().departure {
            departure.dismissed_at.get_or_insert(self.host.driver.now());
        }
        self.begin_turn(StopReason::MajorityLost, None);
    }

    /// Returns the time that a dismissed actor has to end.
    pub(super) fn dismissal(&self) -> Option<Range<Duration>> {
        let since = self.state.lock().departure.as_ref()?.dismissed_at?;
        Some(since..since + self.host.release_time())
    }

    /// Returns a future that completes at the first change after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(super) fn notify(&self) {
        self.changed.notify_waiters();
    }

    /// Completes once `holds` is true. It is checked at each change that [`Mailbox::changed`] reports.
    pub(super) async fn until(&self, holds: impl Fn(&Self) -> bool) {
        loop {
            // Created before the check, so that it sees every later change.
            let changed = self.changed.notified();
            if holds(self) {
                return;
            }
            changed.await;
        }
    }
}
