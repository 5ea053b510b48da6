//! The callers' end of an actor.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use tokio::sync::oneshot;

use super::program::{NoResult, decode, encode};
use super::task::CURRENT;
use super::{Actor, ActorError, Actors};
use crate::cache::Term;
use crate::driver::Driver;
use crate::owners::CallError;
use crate::owners::call::{Answered, Outgoing, Purpose};
use crate::owners::name::ServiceName;
use crate::owners::wire::Outcome;
use crate::requests::RequestError;
use crate::types::NodeId;

/// Long enough for the takeover after a crash, also by a minority.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to the actor of one key, wherever and whenever that runs. It is cheap to create and to clone.
///
/// A node's messages to a key are taken in the order in which their futures were first polled, also through a move.
/// Each is taken at most once.
pub struct ActorRef<A> {
    driver: Arc<Driver>,
    name: ServiceName,
    key: Term,
    timeout: Duration,
    actor: PhantomData<fn() -> A>,
}

/// The code that sends a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Application,
    OtherActor,
    SameActor,
}

impl<A: Actor> ActorRef<A> {
    pub(super) fn new(driver: Arc<Driver>, name: ServiceName, key: Term) -> Self {
        Self { driver, name, key, timeout: DEFAULT_TIMEOUT, actor: PhantomData }
    }

    /// Returns the actor's key.
    pub fn key(&self) -> &Term {
        &self.key
    }

    /// Sets how long a call waits for its reply, and a one-way message for capacity. The default is 30 s.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends a message, and waits for the reply. It starts the actor if necessary, and waits while that moves.
    ///
    /// The actor does not get a message whose time is up.
    ///
    /// # Errors
    /// Returns an [`ActorError`], which tells whether the actor [may have taken](ActorError::may_have_run) the message.
    ///
    /// # Cancel safety
    /// If the future is dropped, the actor may still get the message.
    pub async fn call(&self, message: A::Message) -> Result<A::Reply, ActorError<A::Error>> {
        let sender = self.sender();
        if sender == Sender::SameActor {
            return Err(ActorError::OwnKey);
        }
        let call = self.outgoing(message, Purpose::Ask, sender)?;
        let reply = into_reply::<A>(call.call(self.timeout).await)?;
        match decode::<Result<A::Reply, A::Error>>(&reply) {
            Ok(result) => result.map_err(ActorError::Replied),
            Err(error) => match decode(&reply) {
                Ok(NoResult::Unencodable(reason)) => Err(ActorError::BadReply(reason)),
                Err(_) => Err(ActorError::BadReply(error)),
            },
        }
    }

    /// Queues a one-way message on this node. `Ok` does not mean that it has arrived; await the [`Delivery`] for that.
    ///
    /// A queued message has no timeout. It waits for a busy or moving actor, and a [drain](crate::Muster::drain) waits
    /// for it. It can be lost if the link to the owner goes down, the actor fails to start, or no node serves it for a
    /// minute. If the `Delivery` has been dropped, that is logged, and a drain
    /// [reports](crate::DrainTimeout::lost_messages) it.
    ///
    /// # Errors
    /// Returns an [`ActorError`] if the message is invalid, the scope is stopping, or the earlier messages have used up
    /// the [capacity](crate::guide::actors#limits) until the timeout. Nothing was sent then.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped, nothing was sent.
    pub async fn send(&self, message: A::Message) -> Result<Delivery<A>, ActorError<A::Error>> {
        let sender = self.sender();
        let stopped = CallError::from(RequestError::Stopped);
        let call = self.outgoing(message, Purpose::Tell, sender)?;
        let sending = call.begin_one_way(self.timeout).await?;
        if self.driver.is_stopped() {
            return Err(stopped.into());
        }
        let actors = self.driver.extension::<Actors>().ok_or(stopped.clone())?;
        let accepted = actors.begin_send(sender != Sender::Application).ok_or(stopped)?;
        let (report, result) = oneshot::channel();
        let Self { driver, name, key, .. } = self.clone();
        Actors::spawn_on(&self.driver, async move {
            let outcome = sending.await;
            // The report fails if the `Delivery` has been dropped. A failure would then go unnoticed.
            if let Err(unseen) = report.send(outcome)
                && let Err(error) = into_reply::<A>(unseen)
            {
                let service = name.text.as_str();
                tracing::warn!(service, ?key, error = ?error.to_string(), "a one-way message may be lost");
                if let Some(actors) = driver.extension::<Actors>() {
                    actors.handle_lost_message();
                }
            }
            drop(accepted);
            driver.report_progress();
        });
        Ok(Delivery { result, node: self.driver.node.me().node.clone(), actor: PhantomData })
    }

    /// Returns the kind of code that runs in the current task.
    fn sender(&self) -> Sender {
        let sender = CURRENT.try_with(|mailbox| {
            if !Arc::ptr_eq(&mailbox.host.driver, &self.driver) {
                Sender::Application
            } else if mailbox.host.config.name == self.name && mailbox.key == self.key {
                Sender::SameActor
            } else {
                Sender::OtherActor
            }
        });
        sender.unwrap_or(Sender::Application)
    }

    /// Encodes and validates a message as a call to the key's owner. It sends nothing.
    fn outgoing(
        &self,
        message: A::Message,
        purpose: Purpose,
        sender: Sender,
    ) -> Result<Outgoing, ActorError<A::Error>> {
        // A key that is nested too deeply cannot be cloned safely.
        self.key.check().map_err(CallError::Key)?;
        let payload = encode(&message).map_err(ActorError::BadMessage)?;
        let call = Outgoing::new(&self.driver, &self.name, self.key.clone(), payload, purpose)?;
        Ok(call.made_by_actor(sender != Sender::Application))
    }
}

/// Returns the encoded reply, or the reason why there is none.
fn into_reply<A: Actor>(result: Result<Answered, CallError>) -> Result<bytes::Bytes, ActorError<A::Error>> {
    let Answered { node, response: (outcome, payload) } = match result {
        Ok(answered) => answered,
        Err(CallError::Cancelled { node }) => return Err(ActorError::NoReply { node }),
        Err(error) => return Err(error.into()),
    };
    match outcome {
        Outcome::NotStarted => Err(ActorError::NotStarted { node, error: decode(&payload).ok() }),
        Outcome::BadMessage => Err(ActorError::BadMessage(String::from_utf8_lossy(&payload).into())),
        Outcome::TooManyKept => Err(ActorError::TooManyKeptReplies { node }),
        _ => Ok(payload),
    }
}

impl<A> Clone for ActorRef<A> {
    fn clone(&self) -> Self {
        Self { driver: self.driver.clone(), name: self.name.clone(), key: self.key.clone(), ..*self }
    }
}

impl<A> fmt::Debug for ActorRef<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorRef").field("name", &self.name.text).field("key", &self.key).finish()
    }
}

/// A future that completes when the actor has taken a one-way message. Dropping it does not cancel the message.
pub struct Delivery<A> {
    result: oneshot::Receiver<Result<Answered, CallError>>,
    /// The sending node.
    node: NodeId,
    actor: PhantomData<fn() -> A>,
}

impl<A: Actor> Future for Delivery<A> {
    type Output = Result<(), ActorError<A::Error>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<Self::Output> {
        let result = task::ready!(Pin::new(&mut self.result).poll(context));
        // The scope has stopped, and the message may have been on its way.
        let result =
            result.unwrap_or_else(|_| Err(RequestError::NodeLost { node: self.node.clone() }.into()));
        Poll::Ready(into_reply::<A>(result).map(drop))
    }
}

impl<A> fmt::Debug for Delivery<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery").finish_non_exhaustive()
    }
}
