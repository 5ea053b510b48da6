//! [`HistorySubscription`], a cursor over its group's feed.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;

use super::cursor::Cursor;
use super::feed::Next;
use super::follower::Follower;
use super::{HistoryEvent, Position};
use crate::runtime::coop;
use crate::types::Group;

/// A [`Stream`] of one group's messages in order, without a hole or a duplicate between resets.
/// It skips [removed](super::History::remove) messages.
///
/// Created by [`History::subscribe`](super::History::subscribe). While the group is unreachable, the stream
/// waits. A slow reader delays no publisher and holds at most one page, of 256 KiB or one message. It gets a
/// [`Reset`](super::Reset) if it falls behind the retention limits.
///
/// # Examples
///
/// A client needs the starting position and that of each reset, not only those of messages. Without a position, the
/// client below starts at the last 50 messages again, and is not told about earlier ones that it has missed.
///
/// ```
/// use muster_router::history::{History, HistoryError, HistoryEvent, Start};
/// use tokio::sync::mpsc::Sender;
///
/// enum Update {
///     Subscribed,
///     Message(Vec<u8>),
///     Reload,
/// }
///
/// /// Serves one browser. Each update carries a position, and `resume` is the last one that it has received.
/// async fn follow(
///     history: History,
///     resume: Option<String>,
///     browser: Sender<(String, Update)>,
/// ) -> Result<(), HistoryError> {
///     let start = match resume {
///         Some(position) => Start::After(position.parse()?),
///         None => Start::Last(50),
///     };
///     let mut room = history.subscribe("room:42", start).await?;
///     // Send the start position first, so that a browser can resume before it has received any message.
///     let mut update = Update::Subscribed;
///     while browser.send((room.position().to_string(), update)).await.is_ok() {
///         update = match room.recv().await {
///             Some(HistoryEvent::Message(message)) => Update::Message(message.payload().to_vec()),
///             Some(HistoryEvent::Reset(_)) => Update::Reload,
///             None => break, // this node has stopped; the browser resumes on another
///         };
///     }
///     Ok(())
/// }
/// # // A browser that has seen no message, and then misses 60, receives all of them.
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use muster_router::{Muster, transport::memory::Network};
/// # use tokio::time::{Duration, timeout};
/// # let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await?;
/// # let history = muster.history("rooms").await?;
/// # let visit = async |resume: &mut Option<String>| {
/// #     let (browser, mut updates) = tokio::sync::mpsc::channel(8);
/// #     let server = tokio::spawn(follow(history.clone(), resume.clone(), browser));
/// #     let mut received = Vec::new();
/// #     while let Ok(Some((position, update))) = timeout(Duration::from_secs(10), updates.recv()).await {
/// #         *resume = Some(position);
/// #         if let Update::Message(payload) = update { received.extend(payload) }
/// #     }
/// #     server.abort();
/// #     received
/// # };
/// # let mut resume = None;
/// # assert!(visit(&mut resume).await.is_empty());
/// # for number in 0..60u8 { history.publish("room:42", vec![number]).await?; }
/// # assert_eq!(visit(&mut resume).await, Vec::from_iter(0..60));
/// # Ok(())
/// # }
/// ```
pub struct HistorySubscription {
    follower: Arc<Follower>,
    id: u64,
    cursor: Cursor,
}

impl HistorySubscription {
    pub(super) fn new(follower: Arc<Follower>, cursor: Cursor) -> Self {
        Self { id: follower.new_id(), follower, cursor }
    }

    /// Receives the next message or reset. Returns `None` once the scope has stopped or this node is
    /// superseded; resume from [`HistorySubscription::position`] on another node.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, no item is lost.
    pub async fn recv(&mut self) -> Option<HistoryEvent> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the position from which to resume: that of the last item or of a removed message after it, or
    /// else the start.
    pub fn position(&self) -> Position {
        self.cursor.position()
    }

    /// Returns the subscribed group.
    pub fn group(&self) -> &Group {
        self.follower.group()
    }
}

impl Stream for HistorySubscription {
    type Item = HistoryEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<HistoryEvent>> {
        coop::poll_next(context, |context| self.poll_event(context))
    }
}

impl HistorySubscription {
    /// Polls for the next event, without spending the task's budget.
    pub(crate) fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<HistoryEvent>> {
        let Self { follower, id, cursor } = self;
        loop {
            let event = match follower.poll(*id, cursor.mark(), context.waker()) {
                Next::Message(mark, content) => cursor.advance(mark, content),
                Next::Page(page) => {
                    let event = cursor.next_in(&page);
                    if event.is_none() {
                        // The page is used up.
                        follower.forget(*id);
                    }
                    event
                }
                Next::Wait | Next::WaitForRead => return Poll::Pending,
                Next::Closed => return Poll::Ready(None),
            };
            if event.is_some() {
                return Poll::Ready(event);
            }
        }
    }
}

impl Drop for HistorySubscription {
    fn drop(&mut self) {
        self.follower.forget(self.id);
    }
}

impl fmt::Debug for HistorySubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("HistorySubscription");
        out.field("group", self.group()).field("position", &self.position()).finish()
    }
}
