//! An actor's end of its mailbox.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::limits;
use super::mailbox::Mailbox;
use super::program::{NoResult, decode, encode};
use super::run::{Attempt, Run};
use super::{Actor, StopReason};
use crate::cache::Term;
use crate::owners::queue::{Job, Response};
use crate::owners::wire::Outcome;
use crate::runtime::timing::FOREVER;

/// The longest reason for an undecodable message or an unencodable reply that is sent back, in characters.
const MAX_REASON_CHARS: usize = 500;

/// What an actor must handle next.
pub enum Event<A: Actor> {
    /// A message from [`call`](super::ActorRef::call) or [`send`](super::ActorRef::send), and the way to reply to it.
    Message(A::Message, Reply<A>),
    /// A request to save, and to return the state.
    Stop(StopReason),
}

/// An actor's key and token, and the source of its events.
pub struct Context<A> {
    run: Arc<Run>,
    /// When the actor last became ready for a message. `None` while it handles an event.
    idle_since: Option<Instant>,
    actor: PhantomData<fn() -> A>,
}

impl<A: Actor> Context<A> {
    pub(super) fn new(run: Arc<Run>) -> Self {
        Self { run, idle_since: None, actor: PhantomData }
    }

    /// Returns the actor's key.
    pub fn key(&self) -> &Term {
        &self.run.mailbox.key
    }

    /// Returns a [fencing token](crate::owners#fencing-tokens). It is higher than that of any predecessor on
    /// another node, and at least that of one on this node.
    pub fn token(&self) -> u64 {
        self.run.mailbox.token
    }

    /// Waits for the next message, or for a request to stop. The actor has *started* once it first calls this.
    ///
    /// After any request but [`Idle`](StopReason::Idle), it returns that request again at once. The reason becomes
    /// [`MajorityLost`](StopReason::MajorityLost) if the node is cut off meanwhile, which leaves the actor less time.
    /// [`out_of_time`](Self::out_of_time) completes shortly before its time is up.
    ///
    /// # Cancel safety
    /// This method is cancel safe, so it can be a branch of `select!`.
    pub async fn next(&mut self) -> Event<A> {
        // An actor whose events are always ready must not occupy its thread.
        tokio::task::coop::consume_budget().await;
        let run = self.run.clone();
        let mailbox = &run.mailbox;
        let _waiting = Waiting::new(mailbox);
        loop {
            // A stopping scope delivers nothing: its peers may already know of the stop, and then take over at once.
            if mailbox.host.driver.is_stopped() {
                return std::future::pending().await;
            }
            if !run.handle_poll() {
                return Event::Stop(StopReason::Shutdown);
            }
            if run.attempt == Attempt::Trial {
                // A trial only tests whether the actor starts without its inherited state, and the key's task cancels
                // it now. A stop request would make the actor save, although it lacks that state.
                return std::future::pending().await;
            }
            run.turns.handle_ready(mailbox);
            while let Some(job) = mailbox.queue.pop() {
                if let Some(event) = open(mailbox, job) {
                    self.idle_since = None;
                    return event;
                }
            }
            if let Some(reason) = mailbox.stop_reason() {
                run.handle_asked_to_move();
                let is_urgent = mailbox.dismissal().is_some() || mailbox.host.is_cut_off();
                return Event::Stop(if is_urgent { StopReason::MajorityLost } else { reason });
            }
            let idle_since = *self.idle_since.get_or_insert_with(Instant::now);
            let idle_at = idle_since + mailbox.host.config.idle_timeout.min(FOREVER);
            if idle_at <= Instant::now() {
                self.idle_since = None;
                return Event::Stop(StopReason::Idle);
            }
            tokio::select! {
                biased;
                () = mailbox.queue.changed() => {}
                () = mailbox.until(|mailbox| mailbox.stop_reason().is_some() || mailbox.has_missed_turn()) => {}
                () = sleep_until(idle_at) => {}
            }
        }
    }

    /// Completes shortly before the actor would be cancelled, which loses its state.
    ///
    /// Race a save against this, and return the state if this wins, so that the successor can save it. The future does
    /// not borrow the context.
    ///
    /// It follows whichever [limit](crate::owners#slow-code) applies to the actor's start, its message or its stop, also
    /// if that changes meanwhile. It completes when a tenth of the limit is left, or 250 ms if that is more, but not in
    /// its first half. The timeout of a running [`drain`](crate::Muster::drain) or
    /// [`graceful_shutdown`](crate::Muster::graceful_shutdown) counts as a limit too, because the node may stop then.
    /// While the actor has no limit, as after [`Idle`](StopReason::Idle), the future stays pending.
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub fn out_of_time(&self) -> impl Future<Output = ()> + Send + use<A> {
        let run = self.run.clone();
        async move { limits::out_of_time(&run).await }
    }
}

/// Marks the actor as not busy until it is dropped.
struct Waiting<'a>(&'a Mailbox);

impl<'a> Waiting<'a> {
    fn new(mailbox: &'a Mailbox) -> Self {
        mailbox.set_busy(false);
        Self(mailbox)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.set_busy(true);
    }
}

/// Returns the event for a call, or refuses the call if its message cannot be decoded.
fn open<A: Actor>(mailbox: &Mailbox, job: Job) -> Option<Event<A>> {
    let Job { call, is_one_way, respond } = job;
    let message = match decode(&call.payload) {
        Ok(message) => message,
        Err(reason) => {
            let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
            drop(respond.send((Outcome::BadMessage, reason.into())));
            return None;
        }
    };
    let max_len = mailbox.host.driver.config.max_payload_len;
    let mut reply = Reply { respond: None, deadline: None, max_len, actor: PhantomData };
    if is_one_way {
        drop(respond.send((Outcome::Replied, Bytes::new())));
    } else {
        reply.respond = Some(respond);
        reply.deadline = call.deadline;
    }
    Some(Event::Message(message, reply))
}

/// The way back to the caller of one message.
///
/// The actor can keep it and reply later, also from another task. If it is dropped, the caller gets
/// [`NoReply`](super::ActorError::NoReply). A kept reply holds back no other message, and may outlive the actor.
pub struct Reply<A> {
    respond: Option<oneshot::Sender<Response>>,
    deadline: Option<Instant>,
    max_len: usize,
    actor: PhantomData<fn() -> A>,
}

impl<A: Actor> Reply<A> {
    /// Sends the result. It does nothing for a one-way message, or if the caller's time is up.
    ///
    /// A result that cannot be [encoded](Actor#encoding), or exceeds `max_payload_len`, fails the call.
    pub fn send(self, result: Result<A::Reply, A::Error>) {
        let Some(respond) = self.respond else { return };
        let encoded = encode(&result).or_else(|error| {
            tracing::error!(?error, "an actor's reply cannot be encoded");
            encode(&NoResult::Unencodable(error.chars().take(MAX_REASON_CHARS).collect()))
        });
        let response = match encoded {
            Ok(bytes) if bytes.len() <= self.max_len => (Outcome::Replied, bytes),
            Ok(_) | Err(_) => (Outcome::ReplyTooLarge, Bytes::new()),
        };
        drop(respond.send(response));
    }

    /// Returns the time at which the caller stops waiting, or `None` for a one-way message.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

impl<A> fmt::Debug for Context<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Mailbox { key, token, .. } = &*self.run.mailbox;
        f.debug_struct("Context").field("key", key).field("token", token).finish()
    }
}

impl<A> fmt::Debug for Reply<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reply").field("deadline", &self.deadline).finish()
    }
}

impl<A: Actor<Message: fmt::Debug>> fmt::Debug for Event<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(message, reply) => f.debug_tuple("Message").field(message).field(reply).finish(),
            Self::Stop(reason) => f.debug_tuple("Stop").field(reason).finish(),
        }
    }
}
