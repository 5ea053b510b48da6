//! The calling side of a *call*, which is an operation with answers.
//!
//! ```text
//!   caller ── Frame with the call, in order with the emits ──▶ each server runs it
//!          ◀─ Chunk, …, last Chunk ──────────────────────────
//! ```
//!
//! A connected node need not be a server, or may have become one after the call. So after the receipt, the caller asks
//! each node that has not finished, once, whether the call runs there.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared, join_all, try_join_all};
use futures_util::stream::{BoxStream, Fuse, FusedStream};
use futures_util::{FutureExt, Stream, StreamExt, stream};
use muster_router::requests::{Handler, RequestError};
use muster_router::{BroadcastError, Flushed, Group, Membership, Message, Muster, NodeId, Peer};
use socketioxide::{AckError, ParserError, SocketError};
use socketioxide_core::adapter::AckStreamItem;
use socketioxide_core::{Sid, Str};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::wire::{self, Answer, Chunk, Failure, Frame, Millis, Operation, Query, Selector};
use crate::{Error, unpoisoned};

/// The name of the handler that tells whether a call runs on its node.
const HANDLER: &str = "socket.io";

/// Returns the group in which `node` receives answers.
pub(crate) fn group_of(node: &NodeId) -> Group {
    format!("socket.io@{node}").into()
}

type Awaited = Arc<Mutex<HashMap<(Sid, Peer), mpsc::UnboundedSender<Chunk>>>>;

/// The open calls of one server.
pub(crate) struct Calls {
    pub(crate) muster: Muster,
    /// The other servers' calls whose last chunk the caller has not confirmed.
    pub(crate) running: Arc<Mutex<HashSet<Sid>>>,
    awaited: Awaited,
    _guards: (Handler, Membership),
}

/// A call that has been sent to the servers that were connected when it began.
pub(crate) struct Call {
    parts: Vec<Part>,
    receipt: Receipt,
}

type Receipt = Shared<BoxFuture<'static, Result<Flushed, BroadcastError>>>;

/// One node's part of a call.
struct Part {
    muster: Muster,
    chunks: mpsc::UnboundedReceiver<Chunk>,
    entry: Entry,
    disconnected: BoxFuture<'static, ()>,
    deadline: Instant,
}

/// Closes a part's channel on drop.
struct Entry(Awaited, (Sid, Peer));

impl Drop for Entry {
    fn drop(&mut self) {
        unpoisoned(self.0.lock()).remove(&self.1);
    }
}

impl Calls {
    pub(crate) async fn new(muster: &Muster) -> Result<Self, Error> {
        let (running, awaited) = (Arc::<Mutex<HashSet<Sid>>>::default(), Awaited::default());
        let (calls, parts) = (running.clone(), awaited.clone());
        let handler = muster.serve(HANDLER, move |request| {
            let runs = wire::decode(&request.payload).map(|id: Sid| unpoisoned(calls.lock()).contains(&id));
            // The caller reports an empty reply as an incompatible version.
            std::future::ready(runs.ok().and_then(|runs| wire::encode(&runs).ok()).unwrap_or_default())
        })?;
        let receive = move |message: &Message| {
            if let Ok(chunk) = wire::decode::<Chunk>(message.payload())
                && let Some(part) = unpoisoned(parts.lock()).get(&(chunk.call, message.id().origin.clone()))
            {
                let _ended = part.send(chunk);
            }
        };
        let membership = muster.join_fn(group_of(muster.node()), receive).await?;
        Ok(Self { muster: muster.clone(), running, awaited, _guards: (handler, membership) })
    }

    /// Starts the broadcast of a call to `group`, and does not wait for its receipt.
    pub(crate) async fn start(
        &self,
        group: Group,
        namespace: Str,
        selector: Selector,
        query: Query,
        timeout: Duration,
    ) -> Result<Call, Error> {
        let (id, lifetime) = (Sid::new(), Millis::from(timeout));
        let operation = Operation::Call { id, lifetime, query };
        let frame = wire::encode(&Frame { namespace, selector, operation })?;
        // Before the broadcast, so that no server gives up earlier.
        let deadline = Instant::now() + Duration::from(lifetime);
        let parts = Vec::from_iter(self.muster.connected().into_iter().map(|peer| {
            let (sender, chunks) = mpsc::unbounded_channel();
            let disconnected = self.muster.until_disconnected(&peer).boxed();
            unpoisoned(self.awaited.lock()).insert((id, peer.clone()), sender);
            let entry = Entry(self.awaited.clone(), (id, peer));
            Part { muster: self.muster.clone(), chunks, entry, disconnected, deadline }
        }));
        let mut publisher = self.muster.publisher();
        publisher.publish(group, frame).await?;
        Ok(Call { parts, receipt: async move { publisher.flush().await }.boxed().shared() })
    }
}

impl Call {
    /// Returns the answers of all other servers that are still up.
    pub(crate) async fn answers(self) -> Result<Vec<Answer>, Error> {
        let parts = self.parts.into_iter().map(|part| {
            let (receipt, mut answers) = (self.receipt.clone(), Vec::new());
            async move {
                let complete = part.collect(receipt, |answer| answers.push(answer)).await?;
                Ok::<_, Error>(if complete { answers } else { Vec::new() })
            }
        });
        Ok(try_join_all(Vec::from_iter(parts)).await?.into_iter().flatten().collect())
    }

    /// Collects the other servers' acknowledgements in a task, so that they do not expire before they are read.
    ///
    /// The channel holds at most one for each socket.
    pub(crate) fn acks(self) -> impl Stream<Item = Answer> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let parts = self.parts.into_iter().map(|part| part.acks(self.receipt.clone(), sender.clone()));
        tokio::spawn(join_all(Vec::from_iter(parts)));
        stream::poll_fn(move |context| receiver.poll_recv(context))
    }
}

/// Returns false if `node` has sent all that it will send for call `id`.
async fn may_answer(muster: &Muster, id: Sid, node: &NodeId, receipt: Receipt) -> Result<bool, Error> {
    let in_transit = receipt.await?.skipped.contains(node);
    match muster.request(node.as_str(), HANDLER, wire::encode(&id)?, Duration::MAX).await {
        Ok(reply) => Ok(wire::decode(&reply).map_err(|_| Error::Incompatible(node.clone()))? || in_transit),
        // Only a server has the handler, and it answers every call.
        Err(RequestError::Busy { .. }) => Ok(true),
        Err(
            RequestError::NoSuchNode { .. }
            | RequestError::NodeLost { .. }
            | RequestError::NoSuchHandler { .. },
        ) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

impl Part {
    /// Passes on the server's answers. Returns false if it went down or had no part in the call.
    async fn collect(self, receipt: Receipt, mut take: impl FnMut(Answer)) -> Result<bool, Error> {
        let Self { muster, mut chunks, entry, disconnected, deadline } = self;
        let (id, node) = (entry.1.0, entry.1.1.node.clone());
        let receive = async {
            let mut buffer = Vec::new();
            while let Some(Chunk { bytes, last, .. }) = chunks.recv().await {
                buffer.extend_from_slice(&bytes);
                match wire::take_answers(&mut buffer) {
                    Ok(answers) if !last || buffer.is_empty() => answers.into_iter().for_each(&mut take),
                    Ok(_) | Err(_) => return Err(Error::Incompatible(node.clone())),
                }
                if last {
                    return Ok(true);
                }
            }
            // A scope that has stopped has no members, and has lost the servers that are still up.
            if muster.members().is_empty() { Err(BroadcastError::Interrupted.into()) } else { Ok(false) }
        };
        let watch = async {
            if may_answer(&muster, id, &node, receipt).await? {
                pending::<()>().await;
            }
            Ok::<_, Error>(())
        };
        let close = async {
            tokio::select! { biased; () = disconnected => {} result = watch => result? }
            // The chunks that have arrived are still read.
            drop(entry);
            pending::<Result<bool, Error>>().await
        };
        tokio::select! {
            biased;
            result = receive => result,
            () = sleep_until(deadline) => Err(RequestError::TimedOut { node: node.clone() }.into()),
            result = close => result,
        }
    }

    /// Sends one acknowledgement or failure for each socket that the server has announced.
    async fn acks(self, receipt: Receipt, sender: mpsc::UnboundedSender<Answer>) {
        let mut expected = HashSet::new();
        let take = |answer| match answer {
            Answer::Expect(sid) => drop(expected.insert(sid)),
            Answer::Ack(sid, _) if expected.remove(&sid) => drop(sender.send(answer)),
            Answer::Ack(..) | Answer::Server | Answer::Socket(..) | Answer::Room(_) | Answer::Sent(_) => {}
        };
        let failure = match self.collect(receipt, take).await {
            Ok(_) => Failure::Closed,
            Err(error) => {
                tracing::warn!(%error, "cannot collect acknowledgements");
                if expected.is_empty() {
                    expected.insert(Sid::ZERO);
                }
                Failure::Timeout
            }
        };
        for sid in expected {
            let _ = sender.send(Answer::Ack(sid, Err(failure)));
        }
    }
}

impl From<AckError> for Failure {
    fn from(error: AckError) -> Self {
        match error {
            AckError::Timeout => Self::Timeout,
            AckError::Socket(SocketError::InternalChannelFull) => Self::Full,
            // Only the caller decodes an acknowledgement.
            AckError::Socket(SocketError::Closed) | AckError::Decode(_) => Self::Closed,
        }
    }
}

impl From<Failure> for AckError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Timeout => Self::Timeout,
            Failure::Closed => Self::Socket(SocketError::Closed),
            Failure::Full => Self::Socket(SocketError::InternalChannelFull),
        }
    }
}

/// The acknowledgements of an emit, from all servers, in the order of arrival.
///
/// Each socket has one item, and those of a server that dies fail with `SocketError::Closed`. A server that stays
/// connected but does not name its sockets in time has one `AckError::Timeout`, under the id `Sid::ZERO`.
pub struct Acks(Fuse<BoxStream<'static, AckStreamItem<AckError>>>);

impl Acks {
    /// `binary` is true if this server's parser is MessagePack.
    pub(crate) fn new(answers: impl Stream<Item = Answer> + Send + 'static, binary: bool) -> Self {
        let acks = answers.filter_map(move |answer| {
            std::future::ready(match answer {
                Answer::Ack(sid, Ok(payload)) if payload.is_binary() != binary => {
                    let error = std::io::Error::other("the socket's server uses another Socket.IO parser");
                    Some((sid, Err(ParserError::new(error).into())))
                }
                Answer::Ack(sid, result) => Some((sid, result.map(Into::into).map_err(Into::into))),
                Answer::Expect(_)
                | Answer::Server
                | Answer::Socket(..)
                | Answer::Room(_)
                | Answer::Sent(_) => None,
            })
        });
        Self(acks.boxed().fuse())
    }
}

impl Stream for Acks {
    type Item = AckStreamItem<AckError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl FusedStream for Acks {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}
