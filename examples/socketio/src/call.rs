//! The calling side of a *call*, which is an operation with answers.
//!
//! ```text
//!   caller ── Frame with the call, in order with the emits ──▶ each server runs it and keeps its answers
//!          ◀─ receipt ───────────────────────────────────────
//!          ── Collect, one request after another per server ─▶
//!          ◀─ Chunk, …, last Chunk ──────────────────────────
//! ```
//!
//! A group request could overtake the caller's earlier joins and emits, and fall behind its later ones. It also has
//! one reply per server, of limited size, where acknowledgements arrive one by one. A broadcast alone would not show
//! that a server has died.

use std::collections::HashSet;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, Fuse, FusedStream, FuturesUnordered};
use futures_util::{Stream, StreamExt, stream};
use muster_router::requests::RequestError;
use muster_router::{Group, Muster, NodeId, Publisher};
use socketioxide::{AckError, ParserError, SocketError};
use socketioxide_core::adapter::AckStreamItem;
use socketioxide_core::{Sid, Str};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Error;
use crate::wire::{self, Answer, Collect, Failure, Frame, Millis, Operation, Query, Reply, Selector};

/// The name of the handler that serves [`Collect`].
pub(crate) const HANDLER: &str = "socket.io";
/// The pause before a server that was busy, or that the call has yet to reach, is asked again.
const PAUSE: Duration = Duration::from_millis(10);

/// A call that has been sent.
pub(crate) struct Call {
    muster: Muster,
    publisher: Publisher,
    request: Bytes,
    deadline: Instant,
}

/// One server's part of a call.
struct Part {
    muster: Muster,
    node: NodeId,
    request: Bytes,
    deadline: Instant,
    /// True if the receipt skipped the server and it has sent no chunk, so the call may be on its way.
    in_transit: bool,
}

impl Call {
    /// Starts the broadcast of a call, and does not wait for its receipt.
    pub(crate) async fn start(
        muster: &Muster,
        group: Group,
        namespace: Str,
        selector: Selector,
        query: Query,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let (id, lifetime) = (Sid::new(), Millis::from(timeout));
        let request = wire::encode(&Collect { namespace: namespace.clone(), id })?;
        let frame =
            wire::encode(&Frame { namespace, selector, operation: Operation::Call { id, lifetime, query } })?;
        // Before the broadcast, so that no server's answers expire earlier.
        let deadline = Instant::now() + Duration::from(lifetime);
        let mut publisher = muster.publisher();
        publisher.publish(group, frame).await?;
        Ok(Self { muster: muster.clone(), publisher, request, deadline })
    }

    async fn parts(self) -> Result<Vec<Part>, Error> {
        let Self { muster, mut publisher, request, deadline } = self;
        let receipt = timeout_at(deadline, publisher.flush()).await.map_err(|_| Error::Unconfirmed)??;
        let parts = muster.connected().into_iter().map(|peer| Part {
            muster: muster.clone(),
            in_transit: receipt.skipped.contains(&peer.node),
            node: peer.node,
            request: request.clone(),
            deadline,
        });
        Ok(parts.collect())
    }

    /// Returns the answers of all other servers that are still up.
    pub(crate) async fn answers(self) -> Result<Vec<Answer>, Error> {
        let parts = self.parts().await?.into_iter().map(|part| async {
            let mut answers = Vec::new();
            let complete = part.collect(|answer| answers.push(answer)).await?;
            Ok::<_, Error>(if complete { answers } else { Vec::new() })
        });
        let (mut parts, mut all) = (FuturesUnordered::from_iter(parts), Vec::new());
        while let Some(answers) = parts.next().await {
            all.extend(answers?);
        }
        Ok(all)
    }

    /// Collects the other servers' acknowledgements in a task, so that they do not expire before they are read.
    ///
    /// The channel holds at most one for each socket.
    pub(crate) fn acks(self) -> impl Stream<Item = Answer> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            match self.parts().await {
                Ok(parts) => {
                    let parts = FuturesUnordered::from_iter(parts.into_iter().map(|part| part.acks(&sender)));
                    parts.collect::<()>().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot collect acknowledgements");
                    let _ = sender.send(Answer::Ack(Sid::ZERO, Err(Failure::Timeout)));
                }
            }
        });
        stream::poll_fn(move |context| receiver.poll_recv(context))
    }
}

impl Part {
    /// Passes on the server's answers. Returns false if it went down or had no part in the call.
    async fn collect(mut self, mut take: impl FnMut(Answer)) -> Result<bool, Error> {
        let mut buffer = Vec::new();
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            let reply =
                match self.muster.request(self.node.as_str(), HANDLER, self.request.clone(), left).await {
                    Ok(reply) => {
                        Some(wire::decode(&reply).map_err(|_| Error::Incompatible(self.node.clone()))?)
                    }
                    Err(RequestError::Busy { .. }) => None,
                    Err(
                        RequestError::NoSuchNode { .. }
                        | RequestError::NodeLost { .. }
                        | RequestError::NoSuchHandler { .. },
                    ) => return Ok(false),
                    Err(error) => return Err(error.into()),
                };
            if let Some(Reply::Chunk { bytes, last }) = &reply {
                self.in_transit = false;
                buffer.extend_from_slice(bytes);
                match wire::take_answers(&mut buffer) {
                    Ok(answers) if !last || buffer.is_empty() => answers.into_iter().for_each(&mut take),
                    Ok(_) | Err(_) => return Err(Error::Incompatible(self.node)),
                }
            }
            match reply {
                Some(Reply::Chunk { last: true, .. }) => return Ok(true),
                // The answers may have expired, so their absence proves nothing.
                _ if Instant::now() >= self.deadline => {
                    return Err(RequestError::TimedOut { node: self.node }.into());
                }
                Some(Reply::Chunk { last: false, .. }) => {}
                Some(Reply::NoCall) if self.in_transit => sleep(PAUSE).await,
                Some(Reply::NoCall | Reply::NoNamespace) => return Ok(false),
                None => sleep(PAUSE).await,
            }
        }
    }

    /// Sends one acknowledgement or failure for each socket that the server has announced.
    async fn acks(self, sender: &mpsc::UnboundedSender<Answer>) {
        let mut expected = HashSet::new();
        let take = |answer| match answer {
            Answer::Expect(sid) => drop(expected.insert(sid)),
            Answer::Ack(sid, _) if expected.remove(&sid) => drop(sender.send(answer)),
            Answer::Ack(..) | Answer::Server | Answer::Socket(..) | Answer::Room(_) => {}
        };
        let failure = match self.collect(take).await {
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
                Answer::Expect(_) | Answer::Server | Answer::Socket(..) | Answer::Room(_) => None,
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
