//! Drives the [`Feed`] of one group while it has subscribers on this node. A notice goes to the feed on the thread that
//! delivers it. A task runs the reads and the timers. While the feed has neither, the task is *parked*: it has ended, and
//! has left its membership for the next one.
//!
//! The task joins the group before its first read, so each later append reaches it as a notice or a gap. A publisher
//! that shuts down in order between append and broadcast raises no gap, but it changes the cluster's membership. The
//! [`Checker`] handles that, and the possible gaps, for all groups together.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::time::timeout_at;

use super::buffers::Buffers;
use super::checker::Checker;
use super::feed::{Feed, NEVER, Next};
use super::notice::Notice;
use super::shared::Shared;
use super::{HistoryError, Start};
use crate::cache::logs::{Mark, Page, Query};
use crate::cache::{CacheError, PartitionId};
use crate::delivery::{Gap, Message};
use crate::driver::member::Target;
use crate::driver::subscriber::{Delivered, Subscriber};
use crate::muster::{Membership, join};
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// The most subscribers that the delivery of a notice wakes itself. The task wakes a larger number.
const MAX_WOKEN_INLINE: usize = 16;

type Read = Pin<Box<dyn Future<Output = Result<Page, CacheError>> + Send>>;

/// A new subscriber that waits for a page.
struct Joining {
    /// See [`Start::count`].
    count: Option<u64>,
    sender: oneshot::Sender<Result<Arc<Page>, HistoryError>>,
}

/// The subscribers' handle to the feed, which closes when the last one is dropped.
pub(super) struct Follower(Arc<Followed>, #[allow(dead_code, reason = "the last one ends it")] Arc<Checker>);

/// The state of a followed group.
pub(super) struct Followed {
    shared: Arc<Shared>,
    pub(super) group: Group,
    pub(super) partition: PartitionId,
    state: Mutex<State>,
    /// Wakes the task, unless it is parked.
    work: Notify,
    /// True once the task must end.
    abandoned: AtomicBool,
}

struct State {
    feed: Feed,
    /// New subscribers, which wait for the result of the next read.
    joining: Vec<Joining>,
    /// The membership of a parked task.
    parked: Option<Membership>,
    /// The reason why the feed has closed, unless the scope has stopped.
    error: Option<Box<HistoryError>>,
    /// The feed's part of the node's [`Buffers`].
    counted_bytes: usize,
}

impl State {
    fn report_size(&mut self, buffers: &Buffers) {
        let bytes = self.feed.heap_bytes();
        buffers.resize(std::mem::replace(&mut self.counted_bytes, bytes), bytes);
    }
}

/// Returns the follower of `group` for a subscriber that begins at `start`. Starts one if there is none.
pub(super) fn attach(shared: &Arc<Shared>, group: &Group, start: Start) -> Arc<Follower> {
    let mut followers = shared.followers.lock();
    // `existing` must outlive the guard `followers`: if it is the last handle, dropping it takes that lock.
    let existing = followers.get(group).and_then(Weak::upgrade);
    if let Some(follower) = existing.as_ref().filter(|follower| !follower.0.state.lock().feed.is_closed()) {
        drop(followers);
        return follower.clone();
    }
    let mut feed = Feed::new(shared.config.max_age, shared.config.rules);
    if let Some(from) = start.first_offset() {
        feed.expect_subscriber(from);
    }
    let inner = Arc::new(Followed {
        shared: shared.clone(),
        group: group.clone(),
        partition: shared.partition_of(group),
        state: Mutex::new(State { feed, joining: Vec::new(), parked: None, error: None, counted_bytes: 0 }),
        work: Notify::new(),
        abandoned: AtomicBool::new(false),
    });
    let follower = Arc::new(Follower(inner.clone(), shared.checker()));
    followers.insert(group.clone(), Arc::downgrade(&follower));
    drop(followers);
    Task::spawn(&inner, None);
    follower
}

/// Passes a notice to the follower of `group`, if there is one.
pub(super) fn notify(shared: &Shared, group: &Group, notice: Notice) {
    let follower = shared.followers.lock().get(group).cloned();
    if let Some(follower) = follower.as_ref().and_then(Weak::upgrade) {
        follower.0.handle_notice(notice);
    }
}

impl Follower {
    pub(super) fn group(&self) -> &Group {
        &self.0.group
    }

    pub(super) fn followed(&self) -> Arc<Followed> {
        self.0.clone()
    }

    /// Returns an ID for a new subscriber.
    pub(super) fn new_id(&self) -> u64 {
        self.0.shared.next_number()
    }

    /// Returns `true` if the node has joined the group and read its log, and may take another subscriber.
    pub(super) fn is_following(&self) -> bool {
        let mut state = self.0.state.lock();
        state.feed.expire(self.0.shared.driver.now());
        state.feed.is_following()
    }

    pub(super) fn channel_epoch(&self) -> Option<u64> {
        self.0.state.lock().feed.channel_epoch()
    }

    /// See [`Feed::trimmed_after`].
    pub(super) fn trimmed_after(&self, mark: Mark) -> Option<Mark> {
        self.0.state.lock().feed.trimmed_after(mark)
    }

    /// Returns the newest mark that the feed has, and its channel epoch.
    #[cfg(feature = "websocket")]
    pub(super) fn end(&self) -> (Option<Mark>, Option<u64>) {
        let feed = &self.0.state.lock().feed;
        (feed.end(), feed.channel_epoch())
    }

    /// See [`Feed::locate`].
    #[cfg(feature = "centrifuge")]
    pub(super) fn locate(&self, claimed: Mark) -> Option<Mark> {
        self.0.state.lock().feed.locate(claimed)
    }

    #[cfg(feature = "centrifuge")]
    pub(super) fn is_up_to_date(&self, mark: Mark) -> bool {
        self.0.state.lock().feed.is_up_to_date(mark)
    }

    /// Returns a page from a read that begins after this call, from which a new subscriber computes `start`.
    pub(super) async fn page_for(&self, start: Start) -> Result<Arc<Page>, HistoryError> {
        let (sender, receiver) = oneshot::channel();
        self.0.update(|state| {
            // If the feed is closed, the sender is dropped, and the caller gets the error that has closed it.
            if !state.feed.is_closed() {
                state.joining.push(Joining { count: start.count(), sender });
            }
        });
        self.0.wake();
        receiver.await.unwrap_or_else(|_| {
            Err(self.0.state.lock().error.as_deref().cloned().unwrap_or(CacheError::Stopped.into()))
        })
    }

    /// Returns the next step of the subscriber `id`, which has read up to `mark`. Wakes the task if that needs a read.
    pub(super) fn poll(&self, id: u64, mark: Mark, waker: &Waker) -> Next {
        let next = self.0.state.lock().feed.poll(id, mark, waker);
        if matches!(next, Next::WaitForRead) {
            self.0.wake();
        }
        next
    }

    /// Drops the subscriber's page, request and waker, because it has used up the page or has ended.
    pub(super) fn forget(&self, id: u64) {
        self.0.state.lock().feed.forget(id);
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.end();
        let mut followers = self.0.shared.followers.lock();
        if followers.get(&self.0.group).is_some_and(|follower| follower.strong_count() == 0) {
            followers.remove(&self.0.group);
        }
    }
}

impl Followed {
    /// Returns the log position and the last edit that the feed has reached, for a round to compare with the log.
    /// `None` before the first page.
    pub(super) fn identity(&self) -> Option<Mark> {
        self.state.lock().feed.identity()
    }

    /// Drops the feed's old messages. Returns `true` if the round must compare it whether or not its log has changed.
    pub(super) fn begin_round(&self, now: Duration) -> bool {
        let feed = &mut self.state.lock().feed;
        feed.expire(now);
        feed.take_unverified()
    }

    /// Makes the feed read its log once.
    pub(super) fn check(self: &Arc<Self>) {
        self.state.lock().feed.check(self.shared.driver.now());
        self.wake();
    }

    /// Passes a notice to the feed and wakes its subscribers. Leaves that to the task if there are many, or if the
    /// notice has made a read due sooner.
    fn handle_notice(self: &Arc<Self>, notice: Notice) {
        let now = self.shared.driver.now();
        let mut state = self.state.lock();
        let due = state.feed.poll_timeout(false);
        state.feed.handle_notice(notice, now);
        state.report_size(&self.shared.buffers);
        let needs_task = state.feed.poll_timeout(false) < due || state.feed.waker_count() > MAX_WOKEN_INLINE;
        if needs_task {
            drop(state);
            self.wake();
        } else {
            let wakers = state.feed.take_wakers();
            drop(state);
            for waker in wakers {
                waker.wake();
            }
        }
        self.shared.buffers.enforce();
    }

    /// Drops buffered messages until the feed takes at most `max_bytes`. Reports and returns its size.
    pub(super) fn shrink_to(self: &Arc<Self>, max_bytes: usize) -> usize {
        let mut state = self.state.lock();
        let is_larger = state.feed.heap_bytes() > max_bytes;
        if is_larger {
            state.feed.shrink_to(max_bytes, self.shared.driver.now());
        }
        state.report_size(&self.shared.buffers);
        let bytes = state.counted_bytes;
        drop(state);
        if is_larger {
            // A check may be due.
            self.wake();
        }
        bytes
    }

    /// Makes the task close the feed.
    fn end(self: &Arc<Self>) {
        self.abandoned.store(true, Ordering::Release);
        self.wake();
    }

    /// Makes the task look at the state. The task parks under the lock, so it misses no change before this call.
    fn wake(self: &Arc<Self>) {
        let parked = self.state.lock().parked.take();
        if parked.is_some() { Task::spawn(self, parked) } else { self.work.notify_one() }
    }

    /// Changes the state, and then wakes subscribers without the lock.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let wakers = state.feed.take_wakers();
        drop(state);
        for waker in wakers {
            waker.wake();
        }
        result
    }
}

impl Drop for Followed {
    fn drop(&mut self) {
        self.shared.buffers.resize(self.state.lock().counted_bytes, 0);
    }
}

/// The member of the group that carries the notices.
struct Listener(Arc<Followed>);

impl Subscriber for Listener {
    fn deliver(&self, message: &Message) -> Delivered {
        self.0.handle_notice(Notice::decode(message.payload()));
        Delivered::Accepted
    }

    /// A certain loss makes this feed read its log. A possible one starts a round for all groups.
    fn on_gap(&self, gap: &Gap) {
        if gap.is_known() {
            self.0.handle_notice(Notice::Check)
        } else {
            self.0.shared.disturbed.notify_one()
        }
    }

    fn is_prompt(&self) -> bool {
        true
    }
}

/// Ends the task. The router drops its group members when it stops, or when a newer process takes over this node's
/// name.
impl Drop for Listener {
    fn drop(&mut self) {
        self.0.end();
    }
}

struct Task {
    inner: Arc<Followed>,
    /// `None` before the task has joined the group of the notices, and once it has parked.
    membership: Option<Membership>,
    is_parked: bool,
    read: Option<Read>,
    /// The new subscribers that `read` answers.
    joining: Vec<Joining>,
}

impl Task {
    fn spawn(inner: &Arc<Followed>, membership: Option<Membership>) {
        let mut task =
            Self { inner: inner.clone(), membership, is_parked: false, read: None, joining: Vec::new() };
        inner.shared.driver.tasks.spawn_untracked(async move {
            if let Err(error) = task.follow().await {
                task.inner.state.lock().error = Some(Box::new(error));
            }
        });
    }

    /// Runs the feed's reads and timers until it has none, or the last subscriber or the router has gone.
    async fn follow(&mut self) -> Result<(), HistoryError> {
        let inner = self.inner.clone();
        let driver = &inner.shared.driver;
        if self.membership.is_none() {
            let listener = Target::user(Listener(inner.clone()));
            // Boxed, so that later tasks do not need its memory.
            let joined = Box::pin(join(driver, inner.shared.notice_group(&inner.group), None, listener));
            self.membership = Some(joined.await?);
        }
        while !inner.abandoned.load(Ordering::Acquire) {
            self.begin_read();
            let due = inner.update(|state| self.park_if_idle(state));
            if self.is_parked {
                return Ok(());
            }
            let Some(read) = &mut self.read else {
                let _is_due = timeout_at(driver.started_at() + due, inner.work.notified()).await;
                continue;
            };
            tokio::select! {
                biased;
                result = read => self.end_read(result)?,
                () = inner.work.notified() => {}
            }
        }
        let is_superseded = driver.node.with_published(|published| published.superseded);
        if is_superseded { Err(HistoryError::Superseded) } else { Ok(()) }
    }

    /// Parks the task if it has no work now or later. Returns the time at which the next read is due.
    fn park_if_idle(&mut self, state: &mut State) -> Duration {
        let due = state.feed.poll_timeout(!state.joining.is_empty());
        self.is_parked = due >= NEVER && self.read.is_none() && !self.inner.abandoned.load(Ordering::Acquire);
        if self.is_parked {
            state.parked = self.membership.take();
            state.joining.shrink_to_fit();
        }
        due
    }

    /// Starts a read if the feed has one due and none is in flight.
    fn begin_read(&mut self) {
        if self.read.is_some() {
            return;
        }
        let mut state = self.inner.state.lock();
        let needs_extent = !state.joining.is_empty();
        let Some(from) = state.feed.begin_read(needs_extent, self.inner.shared.driver.now()) else { return };
        self.joining = std::mem::take(&mut state.joining);
        let counts = self.joining.iter().filter_map(|joining| joining.count).collect();
        let query = Query { from, limit: u64::MAX, counts };
        let inner = self.inner.clone();
        self.read = Some(Box::pin(async move { inner.shared.fetch(&inner.group, &query).await }));
    }

    /// Passes the result of a read to the feed and to the new subscribers. Fails only if the cache has stopped.
    fn end_read(&mut self, result: Result<Page, CacheError>) -> Result<(), HistoryError> {
        self.read = None;
        let now = self.inner.shared.driver.now();
        let extent = match result {
            Ok(page) => {
                let page = Arc::new(page);
                let buffers = &self.inner.shared.buffers;
                self.inner.update(|state| {
                    state.feed.expire(now);
                    state.feed.handle_page(&page, now);
                    state.report_size(buffers);
                });
                buffers.enforce();
                if page.channel_epoch.is_some() && page.extent.last == 0 {
                    self.inner.shared.has_new_empty_log.notify_one();
                }
                Ok(page)
            }
            Err(CacheError::Stopped | CacheError::Interrupted) => return Err(CacheError::Stopped.into()),
            Err(error) => {
                tracing::debug!(group = %self.inner.group, %error, "reading a history failed; retrying");
                self.inner.update(|state| state.feed.handle_failed_read(now));
                Err(error.into())
            }
        };
        for Joining { sender, .. } in self.joining.drain(..) {
            // An error means that the caller has been cancelled.
            drop(sender.send(extent.clone()));
        }
        Ok(())
    }
}

/// Ends the subscriptions, also if the task panics or its runtime is dropped.
impl Drop for Task {
    fn drop(&mut self) {
        if self.is_parked {
            return;
        }
        let joining = self.inner.update(|state| {
            state.feed.close();
            std::mem::take(&mut state.joining)
        });
        // This wakes the waiting callers, so it happens outside the lock.
        drop(joining);
    }
}
