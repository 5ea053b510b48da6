//! [`HistorySubscription`], a cursor over the feed that a group's local subscribers share.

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
use crate::coop;
use crate::types::Group;

/// A [`Stream`] of one group's messages in order, without a hole or a duplicate between resets.
/// It skips [removed](super::History::remove) messages.
///
/// Created by [`History::subscribe`](super::History::subscribe). While the group is unreachable, the stream
/// waits. A slow reader delays no publisher and holds at most one page, of 256 KiB or one message. It gets a
/// [`Reset`](super::Reset) if it falls behind the retention limits.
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
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<HistoryEvent>> {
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
