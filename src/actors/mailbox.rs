//! The state that a key's owner, task and actors share: the calls, their order, and the request to stop.
//!
//! An *ownership* is one period in which a node owns the key's partition, identified by a fencing *token*. When it
//! ends, the key is *leaving*: its actor (the *predecessor*) stops, and its state goes to the next owner.
//!
//! # Order
//! A node sends its calls to a key one after another, and each names the latest earlier one that has not ended. A
//! mailbox admits a call only if it has admitted the named call, or a later one. So when a move sends some calls back,
//! the later ones are refused too, wherever they arrive, and their caller repeats them in order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::StopReason;
use crate::cache::Term;
use crate::owners::host::Host;
use crate::owners::leaving::LeavingActor;
use crate::owners::queue::Queue;
use crate::owners::rules::Mutation;
use crate::owners::tenant::Admission;
use crate::owners::wire::{Envelope, Outcome};
use crate::owners::{Call, Inherited};
use crate::sync::Mutex;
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

#[derive(Default)]
struct State {
    callers: Vec<Caller>,
    stop: Option<StopReason>,
    leaving: Option<LeavingActor>,
    /// From the arrival of a predecessor's state until an actor starts with it or it is dropped: the token of the first
    /// ownership that got that state.
    unused_since: Option<u64>,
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
    /// Wakes all waiters when an actor has started, or the stop request changes.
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

    pub(super) fn is_leaving(&self) -> bool {
        self.state.lock().leaving.is_some()
    }

    /// If the key has an inherited state with which no actor has started yet, returns the token of the first ownership
    /// that got it. The drain of the node that sent the state waits for that start.
    pub(super) fn unused_since(&self) -> Option<u64> {
        self.state.lock().unused_since
    }

    pub(super) fn set_unused_since(&self, token: Option<u64>) {
        self.state.lock().unused_since = token;
    }

    /// Returns the guard that counts the key as leaving, once, if its partition has been released. The key's task then
    /// hands the state over.
    pub(super) fn take_leaving(&self) -> Option<LeavingActor> {
        self.state.lock().leaving.take()
    }

    /// Asks the key's actors to stop once the queue is empty.
    pub(super) fn request_stop(&self, reason: StopReason) {
        self.state.lock().stop = Some(reason);
        self.changed.notify_waiters();
    }

    /// Sends the waiting calls back, and makes the task hand the key over once its actor has stopped.
    pub(super) fn leave(&self, reason: StopReason) {
        self.queue.close();
        let leaving = LeavingActor::new(&self.host, self.partition, self.token);
        self.state.lock().leaving = Some(leaving);
        self.request_stop(reason);
    }

    /// Completes once `holds` is true, which may depend only on an actor's start and on the stop request.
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
                self.mailbox.set_unused_since(None);
            }
            self.mailbox.host.failures.lock().handle_start(self.attempt == Attempt::Retry);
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
