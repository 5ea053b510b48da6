//! The delivery of a cache's events and conflicts to its readers and callbacks on this node.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use futures_core::Stream;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{Notify, broadcast, mpsc};

use super::stats::Stats;
use crate::cache::PartitionId;
use crate::cache::replica::CacheEvent;
use crate::cache::store::Loser;
use crate::driver::Driver;
use crate::runtime::coop;
use crate::runtime::panics::catch;
use crate::runtime::sync::Mutex;

/// The number of events buffered for a reader. Beyond it, the oldest are dropped and counted.
const EVENT_CAPACITY: usize = 1024;
/// The number of conflicts buffered for a callback. Beyond it, the newest are dropped and counted.
const CONFLICT_CAPACITY: usize = 1 << 16;

/// A receiver for the events of a cache on this node, starting when the receiver is created.
///
/// Up to 1024 events are buffered. If the reader falls further behind, the oldest events are dropped and
/// counted in [`CacheEvents::missed`]. The events end when the cache closes. The receiver is also a
/// [`Stream`].
pub struct CacheEvents {
    receiver: broadcast::Receiver<CacheEvent>,
    missed: u64,
    waker: Arc<StreamWaker>,
}

/// The task that last polled a [`CacheEvents`] as a stream. A broadcast receiver cannot be polled by itself.
type StreamWaker = Mutex<Option<Waker>>;

impl fmt::Debug for CacheEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheEvents")
            .field("waiting", &self.receiver.len())
            .field("missed", &self.missed)
            .finish()
    }
}

impl Stream for CacheEvents {
    type Item = CacheEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<CacheEvent>> {
        coop::poll_next(context, |context| self.poll_event(context))
    }
}

impl CacheEvents {
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<CacheEvent>> {
        // Register first, so that an event or the end that follows the check below wakes the task.
        let waker = context.waker().clone();
        let replaced = self.waker.lock().replace(waker);
        drop(replaced);
        loop {
            match self.receiver.try_recv() {
                Ok(event) => return Poll::Ready(Some(event)),
                Err(TryRecvError::Lagged(missed)) => self.missed += missed,
                Err(TryRecvError::Empty) => return Poll::Pending,
                Err(TryRecvError::Closed) => return Poll::Ready(None),
            }
        }
    }

    /// Receives the next event. Returns `None` once the cache has closed and all events have been read.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is used in `tokio::select!` and another branch completes first, no
    /// event was removed from the buffer.
    pub async fn recv(&mut self) -> Option<CacheEvent> {
        loop {
            match self.receiver.recv().await {
                Ok(event) => return Some(event),
                Err(RecvError::Lagged(missed)) => self.missed += missed,
                Err(RecvError::Closed) => return None,
            }
        }
    }

    /// Receives the next event without waiting. Returns `None` if no event is buffered.
    pub fn try_recv(&mut self) -> Option<CacheEvent> {
        loop {
            match self.receiver.try_recv() {
                Ok(event) => return Some(event),
                Err(TryRecvError::Lagged(missed)) => self.missed += missed,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return None,
            }
        }
    }

    /// Returns the number of events that this reader has skipped so far because its buffer overflowed.
    pub fn missed(&self) -> u64 {
        self.missed
    }
}

/// A write that lost in the merge after a network split, with its partition.
type Conflict = (PartitionId, Loser);

/// Distributes the events of one cache.
#[derive(Default)]
pub(crate) struct CacheHub {
    readers: Mutex<Readers>,
    /// Wakes the tasks that wait for a change of status or readiness.
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct Readers {
    events: Option<broadcast::Sender<CacheEvent>>,
    callbacks: Vec<mpsc::Sender<Conflict>>,
    wakers: Vec<Weak<StreamWaker>>,
    closed: bool,
}

impl CacheHub {
    pub(crate) fn subscribe(&self) -> CacheEvents {
        let mut readers = self.readers.lock();
        let receiver = if readers.closed {
            // The sender is dropped immediately, so the reader sees the end of the events.
            broadcast::channel(1).1
        } else {
            readers.events.get_or_insert_with(|| broadcast::channel(EVENT_CAPACITY).0).subscribe()
        };
        let waker = Arc::new(Mutex::new(None));
        readers.wakers.retain(|waker| waker.strong_count() > 0);
        readers.wakers.push(Arc::downgrade(&waker));
        CacheEvents { receiver, missed: 0, waker }
    }

    /// Wakes the tasks that poll a `CacheEvents` as a stream, after an event or the end of the events.
    fn wake_streams(&self) {
        let streams: Vec<_> = self.readers.lock().wakers.iter().filter_map(Weak::upgrade).collect();
        for stream in streams {
            let waker = stream.lock().take();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Returns a receiver of future conflicts, for a callback. It ends when the cache closes.
    pub(crate) fn conflicts(&self) -> mpsc::Receiver<Conflict> {
        let (sender, receiver) = mpsc::channel(CONFLICT_CAPACITY);
        let mut readers = self.readers.lock();
        if !readers.closed {
            readers.callbacks.push(sender);
        }
        receiver
    }

    /// Logs and counts an event as its kind requires, and passes it to the readers. A conflict also goes to the
    /// callbacks.
    pub(super) fn publish(&self, driver: &Driver, stats: &Stats, event: CacheEvent) {
        if let CacheEvent::Disagrees { error } = &event {
            // Also logged, because an operator must see it and it can occur before any reader has subscribed.
            tracing::error!(%error, "a peer opened this cache with different options");
        }
        if let CacheEvent::DataLoss { partition, missing, records } = &event {
            stats.data_losses.add(1);
            // If the whole cluster is stopping, the data is discarded anyway.
            if !driver.is_cluster_draining() {
                tracing::warn!(%partition, ?missing, records, "a cache partition continues after losing owners");
            }
        }
        if let CacheEvent::LogMerged { group, reappended, lost } = &event {
            stats.messages_reappended.add(*reappended);
            stats.messages_lost.add(*lost);
            if *lost > 0 {
                tracing::warn!(
                    %group,
                    lost,
                    "history messages from the losing side of a network split are lost: they were trimmed, expired \
                     or evicted before the merge"
                );
            }
        }
        let (events, callbacks) = {
            let mut readers = self.readers.lock();
            readers.callbacks.retain(|callback| !callback.is_closed());
            (readers.events.clone(), readers.callbacks.clone())
        };
        if let CacheEvent::Conflict { partition, loser } = &event {
            stats.conflicts.add(1);
            for callback in callbacks {
                if callback.try_send((*partition, loser.clone())).is_err() {
                    stats.events_missed.add(1);
                }
            }
        }
        if let Some(events) = events {
            // Sending fails only if there are no readers.
            let _ = events.send(event);
            // If the cache has closed meanwhile, this was the last sender, and the streams must see their end.
            drop(events);
            self.wake_streams();
        }
    }

    /// Ends the events of all readers and callbacks, and wakes the tasks that wait for a change.
    pub(super) fn close(&self) {
        let readers = {
            let mut readers = self.readers.lock();
            readers.closed = true;
            (readers.events.take(), std::mem::take(&mut readers.callbacks))
        };
        drop(readers);
        self.wake_streams();
        self.changed.notify_waiters();
    }
}

/// Calls `callback` with each conflict. Its panics are caught and counted.
pub(crate) async fn report_conflicts(
    mut conflicts: mpsc::Receiver<Conflict>,
    hosted: Arc<super::HostedCache>,
    callback: impl Fn(PartitionId, &Loser) + Send + Sync + 'static,
) {
    while let Some((partition, loser)) = conflicts.recv().await {
        if catch(|| callback(partition, &loser)).is_err() {
            hosted.stats.panics.add(1);
        }
    }
}
