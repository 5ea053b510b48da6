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
use crate::cache::logs::Mark;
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
    /// Set if the first item is a reset, to this mark. Boxed, because few subscriptions have one.
    trimmed: Option<Box<Mark>>,
}

impl HistorySubscription {
    pub(super) fn new(follower: Arc<Follower>, cursor: Cursor) -> Self {
        Self { id: follower.new_id(), follower, cursor, trimmed: None }
    }

    /// Begins with a reset if the log has trimmed the next messages, even though this node still buffers them.
    pub(super) fn skip_trimmed(&mut self) {
        self.trimmed = self.follower.trimmed_after(self.cursor.mark()).map(Box::new);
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
    /// Returns another subscription, which begins after the newest message that this node knows of. It needs no read.
    #[cfg(feature = "websocket")]
    pub(crate) fn fork_at_end(&self) -> Self {
        let (end, channel_epoch) = self.follower.end();
        Self::new(self.follower.clone(), self.cursor.fork(end.unwrap_or(self.cursor.mark()), channel_epoch))
    }

    /// Returns the [channel epoch](crate::cache::logs#terms) under which the offset of its position names that.
    #[cfg(feature = "websocket")]
    pub(crate) fn channel_epoch(&self) -> u64 {
        self.cursor.channel_epoch()
    }

    /// Polls for the next event, without spending the task's budget.
    pub(crate) fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<HistoryEvent>> {
        let Self { follower, id, cursor, trimmed } = self;
        if let Some(mark) = trimmed.take() {
            return Poll::Ready(Some(cursor.skip_to(*mark)));
        }
        loop {
            let event = match follower.poll(*id, cursor.mark(), context.waker()) {
                Next::Message(mark, content, channel_epoch) => cursor.advance(mark, content, channel_epoch),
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

/// The first messages of a subscription that has resumed.
#[cfg(feature = "centrifuge")]
pub(crate) struct FirstPage {
    pub(crate) messages: Vec<super::HistoryMessage>,
    /// The channel epoch of the next message if that is known, and otherwise the one in which the page ends.
    pub(crate) epoch: u64,
}

// Resuming from a position that a client has put together.
#[cfg(feature = "centrifuge")]
impl HistorySubscription {
    /// Makes sure that no message after the subscription's start is missing, and returns `true`. If one is, moves to the
    /// end of the log. The start has a channel epoch in place of its own; see [`History::recover`](super::History::recover).
    pub(super) async fn recover(&mut self) -> Result<bool, super::HistoryError> {
        let claimed = self.cursor.mark();
        if let Some(mark) = self.follower.locate(claimed) {
            self.move_to(mark, Some(claimed.epoch));
        }
        if self.continues().await? {
            return Ok(true);
        }
        let page = self.follower.page_for(super::Start::Now).await?;
        if let Some(mark) = page.locate(claimed).filter(|mark| *mark != self.cursor.mark()) {
            self.move_to(mark, page.channel_epoch);
            if self.continues().await? {
                return Ok(true);
            }
        }
        self.move_to(page.extent.end(), page.channel_epoch);
        self.trimmed = None;
        Ok(false)
    }

    fn move_to(&mut self, mark: Mark, channel_epoch: Option<u64>) {
        self.follower.forget(self.id);
        self.cursor = self.cursor.fork(mark, channel_epoch);
        self.skip_trimmed();
    }

    /// Returns `false` if the next event is a reset. Waits for a read, but for no new message.
    async fn continues(&mut self) -> Result<bool, crate::cache::CacheError> {
        poll_fn(|context| match self.poll_if(context, |_| false) {
            Poll::Ready(Some(event)) => Poll::Ready(Ok(matches!(event, HistoryEvent::Message(_)))),
            Poll::Ready(None) => Poll::Ready(Err(crate::cache::CacheError::Stopped)),
            Poll::Pending if self.follower.is_up_to_date(self.cursor.mark()) => Poll::Ready(Ok(true)),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// Takes the next messages that need no read, for as long as `fits` accepts them.
    pub(crate) fn take_ready(&mut self, mut fits: impl FnMut(&super::HistoryMessage) -> bool) -> FirstPage {
        let mut context = Context::from_waker(std::task::Waker::noop());
        let mut messages = Vec::new();
        loop {
            let mut is_taken = false;
            let polled = self.poll_if(&mut context, |event| {
                is_taken = matches!(event, HistoryEvent::Message(message) if fits(message));
                is_taken
            });
            let Poll::Ready(Some(HistoryEvent::Message(message))) = polled else {
                return FirstPage { messages, epoch: self.channel_epoch() };
            };
            if !is_taken {
                return FirstPage { messages, epoch: message.channel_epoch };
            }
            messages.push(message);
        }
    }

    /// Polls for the next event, and moves past it only if `consumes` says so.
    fn poll_if(
        &mut self,
        context: &mut Context<'_>,
        consumes: impl FnOnce(&HistoryEvent) -> bool,
    ) -> Poll<Option<HistoryEvent>> {
        let before = (self.cursor.clone(), self.trimmed.clone());
        let polled = self.poll_event(context);
        if matches!(&polled, Poll::Ready(Some(event)) if !consumes(event)) {
            (self.cursor, self.trimmed) = before;
        }
        polled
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
