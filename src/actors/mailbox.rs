//! The state that a key's owner, task and actors share: the calls, their order, and the request to stop.
//!
//! When the ownership of its partition ends, the key's actor stops, and its state goes to the next owner.
//!
//! # Order
//! A node sends its calls to a key one after another, and each names the latest earlier one that has not ended. A
//! mailbox admits a call only if it has admitted the named call, or a later one. So when a move sends some calls back,
//! the later ones are refused too, wherever they arrive, and their caller repeats them in order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::StopReason;
use crate::cache::Term;
use crate::driver::accepted::Held;
use crate::owners::host::Host;
use crate::owners::leaving::LeavingActor;
use crate::owners::queue::Queue;
use crate::owners::rules::Mutation;
use crate::owners::tenant::Admission;
use crate::owners::wire::{Envelope, Outcome};
use crate::owners::{Call, Inherited};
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
}

/// A key whose partition has been released.
struct Departure {
    /// `None` once the key's task hands the state over.
    leaving: Option<LeavingActor>,
    turn: Option<OwnedSemaphorePermit>,
    /// True once another actor of the key has won at the heal of a split.
    is_dismissed: bool,
}

impl State {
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
    /// Wakes all waiters at the result of a start, at the partition's release, and when the stop request changes.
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

    /// Records the arrival of a predecessor's state, which is `counted` until it is used or has failed everywhere.
    pub(super) fn handle_arrival(&self, unused_since: u64, counted: Held) {
        self.state.lock().arrival = Some(Box::new(Arrival { unused_since, counted: Some(counted) }));
    }

    /// Records that no other node is left to try the inherited state, so that it no longer counts against this one.
    pub(super) fn handle_state_stays(&self) {
        if let Some(arrival) = &mut self.state.lock().arrival {
            arrival.counted = None;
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
        self.state.lock().departure.as_mut()?.leaving.take()
    }

    pub(super) fn take_turn(&self) -> Option<OwnedSemaphorePermit> {
        self.state.lock().departure.as_mut()?.turn.take()
    }

    /// Asks the key's actors to stop once the queue is empty.
    pub(super) fn request_stop(&self, reason: StopReason) {
        self.state.lock().stop = Some(reason);
        self.changed.notify_waiters();
    }

    /// Makes the task hand the key over once its actor has ended.
    pub(super) fn begin_leaving(&self) {
        let leaving = LeavingActor::new(&self.host, self.partition, self.token);
        self.state.lock().departure =
            Some(Box::new(Departure { leaving: Some(leaving), turn: None, is_dismissed: false }));
        self.changed.notify_waiters();
    }

    /// Sends the waiting calls of a leaving key back, and asks its actor to stop. One that has ended needs no turn.
    pub(super) fn begin_turn(&self, reason: StopReason, turn: Option<OwnedSemaphorePermit>) {
        self.queue.close();
        if let Some(departure) = &mut self.state.lock().departure
            && departure.leaving.is_some()
        {
            departure.turn = turn;
        }
        self.request_stop(reason);
    }

    /// Gives a leaving actor only the time that it would have on a node that is cut off.
    pub(super) fn dismiss(&self) {
        if let Some(departure) = &mut self.state.lock().departure {
            departure.is_dismissed = true;
        }
        self.begin_turn(StopReason::MajorityLost, None);
    }

    pub(super) fn is_dismissed(&self) -> bool {
        self.state.lock().departure.as_ref().is_some_and(|departure| departure.is_dismissed)
    }

    /// Completes once `holds` is true, which may depend only on a start, the release and the stop request.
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

/// Why an actor is started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    /// The previous start has failed.
    Retry,
    /// To learn whether it starts without the state. It gets no message.
    Trial,
}

/// One actor: a single call of the application's function.
pub(super) struct Run {
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) attempt: Attempt,
    progress: Mutex<Progress>,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The state that the actor was started with, until it asks for its first event. A failed start leaves it for the
    /// next.
    pub(super) unused: Option<Inherited>,
    /// True once it has been given a reason to stop for which its state is kept.
    pub(super) was_asked_to_move: bool,
    /// True once the function has returned. Its context may live on in another task.
    has_ended: bool,
}

impl Run {
    pub(super) fn new(mailbox: &Arc<Mailbox>, inherited: Inherited, attempt: Attempt) -> Arc<Self> {
        let progress = Progress { unused: Some(inherited), ..Progress::default() };
        Arc::new(Self { mailbox: mailbox.clone(), attempt, progress: Mutex::new(progress) })
    }

    pub(super) fn has_started(&self) -> bool {
        self.progress.lock().unused.is_none()
    }

    /// Records that the actor asks for an event, which the first time means that it has started. Returns `false` if it
    /// has ended.
    pub(super) fn handle_poll(&self) -> bool {
        let mut progress = self.progress.lock();
        let has_ended = progress.has_ended;
        let has_started = progress.unused.take().is_some();
        drop(progress);
        if has_started {
            if self.attempt != Attempt::Trial {
                self.mailbox.handle_start();
            }
            self.mailbox
                .host
                .failures
                .lock()
                .handle_start(self.mailbox.partition, self.attempt == Attempt::Retry);
            self.mailbox.changed.notify_waiters();
        }
        !has_ended
    }

    /// Records that the actor was told to stop for another reason than idleness, so that the state which it returns is
    /// kept.
    pub(super) fn handle_asked_to_move(&self) {
        self.progress.lock().was_asked_to_move = true;
    }

    /// Records that the application's function has ended, and returns how far the actor got.
    pub(super) fn end(&self) -> Progress {
        std::mem::replace(&mut *self.progress.lock(), Progress { has_ended: true, ..Progress::default() })
    }
}
