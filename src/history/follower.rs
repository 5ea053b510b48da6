//! The task that drives the [`Feed`] of one group while it has subscribers on this node.
//!
//! The task joins the group before its first read, so each later append reaches it as a notice or a gap. A
//! publisher that shuts down in order between append and broadcast raises no gap, but it changes the view. The
//! [`Checker`] handles that, and the possible gaps, for all groups together.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep_until;

use super::HistoryError;
use super::checker::Checker;
use super::feed::{Feed, Next};
use super::notice::Notice;
use super::shared::Shared;
use crate::cache::operation::log::{LogPage, Mark};
use crate::cache::{CacheError, PartitionId};
use crate::delivery::{ClosedReason, Received};
use crate::muster::Subscription;
use crate::sync::Mutex;
use crate::types::Group;

/// The most notices that are handled before the subscribers are woken.
const NOTICES_PER_TURN: usize = 8;

type ExtentSender = oneshot::Sender<Result<Arc<LogPage>, HistoryError>>;
type Read = Pin<Box<dyn Future<Output = Result<LogPage, CacheError>> + Send>>;

/// The subscribers' handle to the task, which ends when the last one is dropped.
pub(super) struct Follower(Arc<Followed>, #[allow(dead_code, reason = "the last one ends it")] Arc<Checker>);

/// The state of a followed group.
pub(super) struct Followed {
    shared: Arc<Shared>,
    pub(super) group: Group,
    pub(super) partition: PartitionId,
    state: Mutex<State>,
    /// Wakes the task.
    work: Notify,
    abandoned: AtomicBool,
}

struct State {
    feed: Feed,
    /// New subscribers, which wait for the result of the next read.
    joining: Vec<ExtentSender>,
    /// The reason why the task has ended.
    error: HistoryError,
}

/// Returns the follower of `group`, and starts one if there is none.
pub(super) fn attach(shared: &Arc<Shared>, group: &Group) -> Arc<Follower> {
    let mut followers = shared.followers.lock();
    // Declared outside the condition: dropping the last handle takes the lock.
    let existing = followers.get(group).and_then(Weak::upgrade);
    if let Some(follower) = existing.as_ref().filter(|follower| !follower.0.state.lock().feed.is_closed()) {
        drop(followers);
        return follower.clone();
    }
    let feed = Feed::new(shared.config.max_age, shared.config.rules);
    let inner = Arc::new(Followed {
        shared: shared.clone(),
        group: group.clone(),
        partition: shared.partition_of(group),
        state: Mutex::new(State { feed, joining: Vec::new(), error: CacheError::Stopped.into() }),
        work: Notify::new(),
        abandoned: AtomicBool::new(false),
    });
    let follower = Arc::new(Follower(inner.clone(), shared.checker()));
    followers.insert(group.clone(), Arc::downgrade(&follower));
    drop(followers);
    shared.driver.spawn_untracked(Task { inner, read: None, joining: Vec::new() }.run());
    follower
}

/// Passes a notice to the follower of `group`, if there is one.
pub(super) fn notify(shared: &Shared, group: &Group, notice: Notice) {
    let follower = shared.followers.lock().get(group).cloned();
    if let Some(follower) = follower.as_ref().and_then(Weak::upgrade) {
        follower.0.take_input(|feed| feed.handle_notice(notice, shared.driver.now()));
        follower.0.work.notify_one();
    }
}

impl Follower {
    pub(super) fn group(&self) -> &Group {
        &self.0.group
    }

    pub(super) fn followed(&self) -> Arc<Followed> {
        self.0.clone()
    }

    pub(super) fn new_id(&self) -> u64 {
        self.0.shared.next_number()
    }

    /// Returns `true` if the node has joined the group and read its log, and may take another subscriber.
    pub(super) fn is_following(&self) -> bool {
        let mut state = self.0.state.lock();
        state.feed.expire(self.0.shared.driver.now());
        state.feed.is_following()
    }

    /// Returns a page for its extent and edits, from a read that begins after this call.
    pub(super) async fn extent(&self) -> Result<Arc<LogPage>, HistoryError> {
        let (sender, receiver) = oneshot::channel();
        self.0.update(|state| state.joining.extend((!state.feed.is_closed()).then_some(sender)));
        self.0.work.notify_one();
        receiver.await.unwrap_or_else(|_| Err(self.0.state.lock().error.clone()))
    }

    pub(super) fn poll(&self, id: u64, mark: Mark, waker: &Waker) -> Next {
        let next = self.0.state.lock().feed.poll(id, mark, waker);
        if matches!(next, Next::WaitForRead) {
            self.0.work.notify_one();
        }
        next
    }

    pub(super) fn forget(&self, id: u64) {
        self.0.state.lock().feed.forget(id);
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.abandoned.store(true, Ordering::Release);
        self.0.work.notify_one();
        let mut followers = self.0.shared.followers.lock();
        if followers.get(&self.0.group).is_some_and(|follower| follower.strong_count() == 0) {
            followers.remove(&self.0.group);
        }
    }
}

impl Followed {
    pub(super) fn identity(&self) -> Option<Mark> {
        self.state.lock().feed.identity()
    }

    pub(super) fn expire(&self, now: Duration) {
        self.state.lock().feed.expire(now);
    }

    /// Makes the feed read its log once.
    pub(super) fn check(&self) {
        self.state.lock().feed.check(self.shared.driver.now());
        self.work.notify_one();
    }

    /// Passes notices or a page to the feed.
    fn take_input(&self, input: impl FnOnce(&mut Feed)) {
        self.update(|state| input(&mut state.feed));
        self.shared.signals.note_change(self.partition);
    }

    /// Changes the state, and then wakes subscribers without the lock.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let wakers = state.feed.take_wakers();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        result
    }
}

struct Task {
    inner: Arc<Followed>,
    read: Option<Read>,
    /// The new subscribers that `read` answers.
    joining: Vec<ExtentSender>,
}

impl Task {
    async fn run(mut self) {
        if let Err(error) = self.follow().await {
            self.inner.state.lock().error = error;
        }
    }

    async fn follow(&mut self) -> Result<(), HistoryError> {
        let inner = self.inner.clone();
        let driver = &inner.shared.driver;
        let mut inbox = Subscription::internal(driver, inner.shared.notice_group(&inner.group)).await?;
        let mut timer = pin!(sleep_until(driver.started_at()));
        while !inner.abandoned.load(Ordering::Acquire) {
            self.begin_read();
            let due = inner.update(|state| state.feed.poll_timeout(!state.joining.is_empty()));
            if timer.deadline() != driver.started_at() + due {
                timer.as_mut().reset(driver.started_at() + due);
            }
            let is_reading = self.read.is_some();
            let read =
                poll_fn(|context| self.read.as_mut().map_or(Poll::Pending, |it| it.as_mut().poll(context)));
            tokio::select! {
                biased;
                result = read => self.end_read(result)?,
                received = inbox.recv_or_gap() => match received {
                    Some(received) => self.receive(received, &mut inbox),
                    None if inbox.closed_reason() == Some(ClosedReason::Superseded) => {
                        return Err(HistoryError::Superseded);
                    }
                    None => break,
                },
                () = inner.work.notified() => {}
                () = &mut timer, if !is_reading => {}
            }
        }
        Ok(())
    }

    fn receive(&self, first: Received, inbox: &mut Subscription) {
        let now = self.inner.shared.driver.now();
        let queued = std::iter::from_fn(|| inbox.try_recv_or_gap());
        let notices: SmallVec<[Notice; 1]> = (std::iter::once(first).chain(queued).take(NOTICES_PER_TURN))
            .filter_map(|received| match received {
                Received::Message(message) => Some(Notice::decode(message.payload())),
                Received::Gap(gap) if gap.is_known() => Some(Notice::Check),
                Received::Gap(_) => (self.inner.shared.signals.disturb(), None).1,
            })
            .collect();
        if !notices.is_empty() {
            self.inner
                .take_input(|feed| notices.into_iter().for_each(|notice| feed.handle_notice(notice, now)));
        }
    }

    fn begin_read(&mut self) {
        if self.read.is_some() {
            return;
        }
        let mut state = self.inner.state.lock();
        let needs_extent = !state.joining.is_empty();
        let Some(from) = state.feed.begin_read(needs_extent, self.inner.shared.driver.now()) else { return };
        self.joining = std::mem::take(&mut state.joining);
        let inner = self.inner.clone();
        self.read = Some(Box::pin(async move { inner.shared.read(&inner.group, from).await }));
    }

    fn end_read(&mut self, result: Result<LogPage, CacheError>) -> Result<(), HistoryError> {
        self.read = None;
        let now = self.inner.shared.driver.now();
        let extent = match result {
            Ok(page) => {
                let page = Arc::new(page);
                self.inner.take_input(|feed| {
                    feed.expire(now);
                    feed.handle_page(&page, now);
                });
                Ok(page)
            }
            Err(CacheError::Stopped | CacheError::Interrupted) => return Err(CacheError::Stopped.into()),
            Err(error) => {
                tracing::debug!(group = %self.inner.group, %error, "reading a history failed; retrying");
                self.inner.update(|state| state.feed.handle_failed_read(now));
                Err(error.into())
            }
        };
        // An error means that the caller has been cancelled.
        self.joining.drain(..).for_each(|sender| drop(sender.send(extent.clone())));
        Ok(())
    }
}

/// Ends the subscriptions, also if the task panics or its runtime is dropped.
impl Drop for Task {
    fn drop(&mut self) {
        drop(self.inner.update(|state| {
            state.feed.close();
            std::mem::take(&mut state.joining)
        }));
    }
}
