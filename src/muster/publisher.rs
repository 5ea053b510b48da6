//! [`Publisher`], which sends a stream of broadcasts without waiting for each receipt.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_sink::Sink;

use super::Muster;
use super::broadcast::{BroadcastOptions, prepare_broadcast};
use crate::driver::pipeline::Pipeline;
use crate::error::BroadcastError;
use crate::runtime::coop;
use crate::types::{Group, NodeId};

/// Sends a stream of broadcasts, waiting only for capacity. Created by [`Muster::publisher`].
///
/// A loop over [`Muster::broadcast`] takes a round trip per message. A publisher keeps many in flight, so its
/// broadcasts are batched. They are acknowledged and resent like any other, and those to one group
/// arrive in order. When [`flush`](Self::flush) returns `Ok`, the guarantee of [`Muster::broadcast`] holds for
/// all earlier ones.
///
/// Like every way of sending, it waits for the [congestion windows](crate::guide::internals#the-send-path) of the group
/// and of its links, so that it does not overload the cluster. It also has a window of its own over all its groups,
/// which keeps about as many broadcasts in flight as its path needs. On a long path, that window takes a few round
/// trips to open, so keep a publisher rather than creating one for each burst. Finally, it waits while too many of its
/// broadcasts are queued for this node's own members.
///
/// The smallest window is about 4 KiB, or two broadcasts if they are larger, so many publishers still form a queue on a
/// slow link behind a router. With 64 or more busy publishers, a window stays that small if its round trip takes 400 ms
/// longer than this node's links explain.
///
/// A slow group or node holds up the whole publisher, so use one per independent stream. Like a [`Muster`], a
/// publisher keeps the scope running. Broadcasts that have started complete even if it is dropped.
///
/// A publisher is also a [`Sink`] of groups and payloads. A sink cannot return the skipped nodes, so the next
/// [`flush`](Self::flush) does.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
/// let mut publisher = muster.publisher();
/// for tick in 0..1000 {
///     publisher.publish("prices", format!("tick {tick}")).await?;
/// }
/// assert!(publisher.flush().await?.skipped.is_empty());
/// # Ok(())
/// # }
/// ```
pub struct Publisher {
    pipeline: Pipeline,
    muster: Muster,
}

/// The result of [`Publisher::flush`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Flushed {
    /// The nodes that some broadcast since the previous flush did not wait for, sorted. See
    /// [`Receipt::skipped`](crate::Receipt::skipped).
    pub skipped: Vec<NodeId>,
}

impl Muster {
    /// Creates a [`Publisher`], for sending many broadcasts from one task.
    pub fn publisher(&self) -> Publisher {
        Publisher { pipeline: Pipeline::new(self.driver()), muster: self.clone() }
    }
}

impl Publisher {
    /// Starts a broadcast of `payload` to `group` as soon as there is capacity.
    ///
    /// # Errors
    /// Returns the errors of [`Muster::broadcast`]. The publisher stays usable after an invalid argument.
    ///
    /// # Cancel safety
    /// If the future is dropped, the broadcast is either not sent or keeps its place before later ones. The
    /// caller cannot tell which happened.
    pub async fn publish(
        &mut self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
    ) -> Result<(), BroadcastError> {
        self.publish_with(group, payload, BroadcastOptions::default()).await
    }

    /// Starts a broadcast with the given options, like [`Publisher::publish`].
    ///
    /// # Errors
    /// Returns the errors of [`Muster::broadcast_with`].
    ///
    /// # Cancel safety
    /// As for [`Publisher::publish`].
    pub async fn publish_with(
        &mut self,
        group: impl Into<Group>,
        payload: impl Into<Bytes>,
        options: BroadcastOptions,
    ) -> Result<(), BroadcastError> {
        poll_fn(|cx| self.pipeline.poll_ready(cx)).await?;
        coop::spend_on_error(self.push(group.into(), payload.into(), options)).await?;
        poll_fn(|cx| self.pipeline.poll_started(cx)).await
    }

    /// Waits until all of this publisher's broadcasts are acknowledged. At-most-once ones only have to start.
    ///
    /// # Errors
    /// Returns [`BroadcastError::Interrupted`] or [`BroadcastError::Stopped`] if the scope stops first.
    ///
    /// # Cancel safety
    /// This method is cancel safe: the next flush waits for the same broadcasts.
    pub async fn flush(&mut self) -> Result<Flushed, BroadcastError> {
        poll_fn(|cx| self.pipeline.poll_flush(cx)).await?;
        coop::spend().await;
        Ok(Flushed { skipped: self.pipeline.take_skipped() })
    }

    fn push(
        &mut self,
        group: Group,
        payload: Bytes,
        options: BroadcastOptions,
    ) -> Result<(), BroadcastError> {
        self.pipeline.push(prepare_broadcast(self.muster.driver(), group, payload, options)?)
    }
}

impl Sink<(Group, Bytes)> for Publisher {
    type Error = BroadcastError;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.pipeline.poll_ready(cx)
    }

    fn start_send(mut self: Pin<&mut Self>, (group, payload): (Group, Bytes)) -> Result<(), Self::Error> {
        self.push(group, payload, BroadcastOptions::default())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        coop::poll_next(cx, |cx| self.pipeline.poll_flush(cx))
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.poll_flush(cx)
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher").field("node", self.muster.node()).finish_non_exhaustive()
    }
}
