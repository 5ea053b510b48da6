//! One topic of a socket: the queue of its pushes, and whether its frames reach the client.
//!
//! ```text
//! no delivery --join reply--> Joined --gap--> Told --phx_join--> Rejoining --join reply--> Joined
//!                                               `--timeout--> the socket closes
//! ```
//!
//! A leave, a revocation and a failed join end the delivery in any state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, AbortHandle, BoxStream, SelectAll, StreamExt};
use tokio::time::Instant;

use super::Feed;
use super::channel::Channel;
use super::membership::{Job, Joined, Membership, Outcome};
use super::wire::{Address, Failure, Outgoing, Push};
use crate::support::reload;

const GAP: &str = "broadcasts may be missing";

/// The feeds of all topics of a socket. Each item names its topic.
pub(super) type Feeds = SelectAll<BoxStream<'static, (Arc<str>, Result<Outgoing, Failure>)>>;

pub(super) struct Topic {
    rejoin_timeout: Duration,
    /// `None` while a task has taken the membership to run a job.
    membership: Option<Membership>,
    queue: VecDeque<Queued>,
    delivery: Option<Delivery>,
    /// True if there was a gap since the last join began.
    had_gap: bool,
    /// When to tell the client of a possible gap.
    gap_due: Option<Instant>,
}

struct Queued {
    push: Push,
    size: usize,
    during_rejoin: bool,
}

/// The state of a joined channel, from the join's reply until the channel ends. Only in that time do the topic's frames
/// reach the client.
struct Delivery {
    join: Address,
    group: String,
    state: State,
    stored: Option<FeedGuard>,
    presence: Option<FeedGuard>,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Joined,
    /// The client has got `phx_error`. A second one would restart its rejoin timer.
    Told {
        deadline: Instant,
    },
    Rejoining,
}

/// Ends a feed when it is dropped.
struct FeedGuard(AbortHandle);

impl FeedGuard {
    fn start(feed: Feed, topic: &str, feeds: &mut Feeds) -> Self {
        let (feed, handle) = stream::abortable(feed);
        let topic = Arc::<str>::from(topic);
        feeds.push(feed.map(move |frame| (topic.clone(), frame)).boxed());
        Self(handle)
    }
}

impl Drop for FeedGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A job, with the membership that its task must return through [`Topic::handle_outcome`].
pub(super) struct Work {
    pub(super) membership: Membership,
    pub(super) job: Job,
    /// The size with which the push was queued.
    pub(super) size: usize,
}

impl Topic {
    pub(super) fn new(rejoin_timeout: Duration) -> Self {
        let membership = Some(Membership::default());
        Self {
            rejoin_timeout,
            membership,
            queue: VecDeque::new(),
            delivery: None,
            had_gap: false,
            gap_due: None,
        }
    }

    /// True while a task has the membership.
    pub(super) fn is_busy(&self) -> bool {
        self.membership.is_none()
    }

    /// True if the topic has no push and no channel. It may still have presence fields for a rejoin.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_busy() && self.queue.is_empty() && self.delivery.is_none()
    }

    /// True if the topic is like a new one.
    pub(super) fn is_empty(&self) -> bool {
        self.is_idle() && self.membership.as_ref().is_some_and(Membership::is_empty)
    }

    /// True if the broadcasts of `group` reach the client. The inbox can still hold messages of the other channel with
    /// this name, private or public.
    pub(super) fn delivers(&self, group: &[u8]) -> bool {
        self.delivery.as_ref().is_some_and(|delivery| delivery.group.as_bytes() == group)
    }

    /// Returns the time by which the client must have begun to rejoin.
    pub(super) fn rejoin_deadline(&self) -> Option<Instant> {
        match self.delivery.as_ref()?.state {
            State::Told { deadline } => Some(deadline),
            State::Joined | State::Rejoining => None,
        }
    }

    /// Returns the time from which [`Topic::poll_work`] returns a renewal.
    pub(super) fn renewal_deadline(&self) -> Option<Instant> {
        self.membership.as_ref()?.channel().and_then(Channel::expires)
    }

    pub(super) fn handle_push(&mut self, push: Push, size: usize) {
        let during_rejoin = self.delivery.as_ref().is_some_and(|delivery| delivery.state != State::Joined);
        self.queue.push_back(Queued { push, size, during_rejoin });
    }

    /// Returns the time at which the socket must call [`Topic::handle_gap`].
    pub(super) fn gap_deadline(&self) -> Option<Instant> {
        self.gap_due
    }

    /// Delays the notice, so that the clients do not all rejoin at once after a crash.
    pub(super) fn handle_possible_gap(&mut self) {
        self.gap_due.get_or_insert_with(reload::deadline);
    }

    pub(super) fn handle_gap(&mut self) -> Option<Outgoing> {
        self.gap_due = None;
        self.had_gap = true;
        self.fail(GAP)
    }

    /// Takes the membership back from a task, and returns the frames for the client.
    pub(super) fn handle_outcome(
        &mut self,
        membership: Membership,
        outcome: Outcome,
        feeds: &mut Feeds,
    ) -> Vec<Outgoing> {
        let ended = if membership.channel().is_none() { self.delivery.take() } else { None };
        self.membership = Some(membership);
        let mut frames = Vec::new();
        match outcome {
            Outcome::Joined(address, joined) => {
                frames.push(address.joined());
                self.start_delivery(address, *joined, feeds);
                if self.had_gap {
                    frames.extend(self.fail(GAP));
                }
            }
            Outcome::Reply(address, result) => frames.push(address.reply(result)),
            Outcome::Silent => {}
            Outcome::Left(address) => {
                frames.push(address.reply(Ok(())));
                frames.extend(ended.map(|ended| ended.join.close()));
            }
            Outcome::Revoked(address, error) => {
                let reason = error.to_string();
                frames.extend(address.map(|address| address.reply(Err(error))));
                if let Some(ended) = ended {
                    frames.extend(ended.join.revocation(&reason));
                }
            }
        }
        frames
    }

    /// Returns the frame that makes the client rejoin, unless the client has got one or is rejoining.
    ///
    /// The channel stays in its group through the rejoin, so that the rejoin itself loses no push or broadcast. On a
    /// node outside the majority, a new member would also begin with another gap, and the client would rejoin forever.
    pub(super) fn fail(&mut self, reason: &str) -> Option<Outgoing> {
        let delivery = self.delivery.as_mut().filter(|delivery| delivery.state == State::Joined)?;
        delivery.state = State::Told { deadline: Instant::now() + self.rejoin_timeout };
        // A client keeps the diffs that arrive after it has sent its join, and applies them to the newer state.
        delivery.presence = None;
        Some(delivery.join.error(reason))
    }

    /// Returns the next job, unless one is running. A renewal that is due precedes the pushes.
    pub(super) fn poll_work(&mut self) -> Option<Work> {
        if self.is_busy() {
            return None;
        }
        if self.renewal_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            return Some(Work { membership: self.membership.take()?, job: Job::Renew, size: 0 });
        }
        let Queued { push, size, during_rejoin } = self.queue.pop_front()?;
        if push.event == "phx_join" {
            self.begin_join();
        }
        Some(Work { membership: self.membership.take()?, job: Job::Push { push, during_rejoin }, size })
    }

    fn begin_join(&mut self) {
        self.had_gap = false;
        self.gap_due = None;
        // The join starts new feeds, which must not overlap with these.
        if let Some(delivery) = &mut self.delivery {
            delivery.state = State::Rejoining;
            delivery.stored = None;
            delivery.presence = None;
        }
    }

    fn start_delivery(&mut self, join: Address, joined: Joined, feeds: &mut Feeds) {
        let stored = joined.stored.map(|feed| FeedGuard::start(feed, &join.topic, feeds));
        let presence = joined.presence.map(|feed| FeedGuard::start(feed, &join.topic, feeds));
        self.delivery = Some(Delivery { join, group: joined.group, state: State::Joined, stored, presence });
    }
}
