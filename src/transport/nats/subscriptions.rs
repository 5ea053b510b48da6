//! The three subscriptions of a node, and the watchdog that renews them when they stop receiving. They are the *inbox*
//! (traffic for this node), the *name* (other processes' claims to this node's name) and *presence* (heartbeats).
//!
//! A server drops a subscription whose permission is revoked, and the client never renews it. The server's
//! error reveals that at once, but a client supplied by the application does not pass errors on. The watchdog
//! therefore also publishes a probe to a silent subscription, and gives the subscription up if it stays
//! silent.
//!
//! ```text
//!              denied, or silent despite probes          next tick: subscribe again
//!   Receiving ──────────────────────────────────▶ Lost ────────────────────────────▶ Renewed
//!       ▲                                          ▲──────── denied, or silent ───────┘ │
//!       └────────────────────────── all three have received ────────────────────────────┘
//! ```

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::{Client, Message, Subject, Subscriber};
use bytes::Bytes;
use futures_core::Stream;
use futures_util::StreamExt;

use crate::transport::link::Time;

/// The number of messages taken from a subscription per poll.
const BATCH: usize = 64;
/// The watchdog's ticks per `ping_timeout`. Counting ticks discounts a pause of the process.
const TICKS_PER_TIMEOUT: u32 = 12;
/// The limits of the inbox, the name and the presence subscription. The last two may be silent for much longer: on a
/// slow line a probe waits behind queued data, whose acknowledgements keep only the inbox receiving. Their loss is also
/// less urgent.
const LIMITS: [SilenceLimits; 3] = [
    SilenceLimits { probe_after: 2, lost_after: 12 },
    SilenceLimits { probe_after: 6, lost_after: 144 },
    SilenceLimits { probe_after: 6, lost_after: 144 },
];
/// The ticks after which the subscriptions are lost if all of them are silent.
const SILENCE_TICKS: u32 = 6;
/// The ticks within which renewed subscriptions must receive.
const RENEWAL_TICKS: u32 = 4;

/// The silent ticks that one subscription is allowed.
struct SilenceLimits {
    probe_after: u32,
    /// Applies while another subscription still receives. Otherwise [`SILENCE_TICKS`] does.
    lost_after: u32,
}

type Renewal = Pin<Box<dyn Future<Output = Option<[Subscriber; 3]>> + Send>>;

/// The subjects of one subscription.
pub(super) struct Topic {
    pub(super) pattern: Subject,
    /// A subject that matches `pattern`.
    pub(super) probe: Subject,
}

enum State {
    Receiving,
    Lost,
    Renewing(Renewal),
    Renewed {
        ticks: u32,
        received: [bool; 3],
    },
    /// The client was closed, which is permanent.
    Closed,
}

/// The inbox, the name and the presence subscription, in that order.
pub(super) struct Subscriptions {
    subscribers: [Subscriber; 3],
    topics: [Topic; 3],
    /// A message that every receiver ignores.
    probe: Bytes,
    state: State,
    /// The cause of the latest loss.
    reason: String,
    silent_ticks: [u32; 3],
    tick: Duration,
    next_tick: Time,
}

impl Subscriptions {
    pub(super) fn new(
        subscribers: [Subscriber; 3],
        topics: [Topic; 3],
        probe: Bytes,
        ping_timeout: Duration,
    ) -> Self {
        Self {
            subscribers,
            topics,
            probe,
            state: State::Receiving,
            reason: "the server was silent".to_owned(),
            silent_ticks: [0; 3],
            tick: ping_timeout / TICKS_PER_TIMEOUT,
            next_tick: Time::ZERO,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Returns the reason why the subscriptions are not known to work, if they are not.
    pub(super) fn outage(&self) -> Option<&str> {
        if matches!(self.state, State::Receiving) { None } else { Some(&self.reason) }
    }

    /// Appends the messages that have arrived to `into`, and returns whether anything happened.
    pub(super) fn receive(&mut self, context: &mut Context<'_>, into: &mut VecDeque<Message>) -> bool {
        match &mut self.state {
            State::Closed => return false,
            State::Renewing(renewal) => {
                let Poll::Ready(renewed) = renewal.as_mut().poll(context) else { return false };
                self.state = State::Lost;
                if let Some(subscribers) = renewed {
                    self.subscribers = subscribers;
                    self.state = State::Renewed { ticks: 0, received: [false; 3] };
                    self.next_tick = Time::ZERO;
                }
                return true;
            }
            State::Receiving | State::Lost | State::Renewed { .. } => {}
        }
        let before = into.len();
        for (index, subscriber) in self.subscribers.iter_mut().enumerate() {
            for _ in 0..BATCH {
                let Poll::Ready(next) = Pin::new(&mut *subscriber).poll_next(context) else { break };
                let Some(message) = next else {
                    tracing::error!("the NATS client was closed; this node can no longer reach its peers");
                    self.state = State::Closed;
                    return true;
                };
                into.push_back(message);
                self.silent_ticks[index] = 0;
                if let State::Renewed { received, .. } = &mut self.state {
                    received[index] = true;
                }
            }
        }
        if matches!(self.state, State::Renewed { received: [true, true, true], .. }) {
            self.state = State::Receiving;
        }
        into.len() > before
    }

    /// Runs the watchdog, and returns the probes to publish. `denial` is a permissions violation that the
    /// server has reported since the last call.
    pub(super) fn check(
        &mut self,
        client: &Client,
        connected: bool,
        denial: Option<String>,
        now: Time,
    ) -> Vec<(Subject, Bytes)> {
        if let Some(denial) = denial.filter(|text| text.to_ascii_lowercase().contains("for subscription"))
            && matches!(self.state, State::Receiving | State::Renewed { .. })
        {
            self.state = State::Lost;
            self.reason = denial;
        }
        if !connected {
            self.silent_ticks = [0; 3];
        }
        if !connected || now < self.next_tick {
            return Vec::new();
        }
        self.next_tick = now.saturating_add(self.tick);
        let probed = self.on_tick(client);
        let topics = self.topics.iter().zip(probed).filter(|(_, probed)| *probed);
        topics.map(|(topic, _)| (topic.probe.clone(), self.probe.clone())).collect()
    }

    /// Advances the watchdog by one tick, and subscribes again if a subscription is lost. Returns which subscriptions
    /// to probe.
    fn on_tick(&mut self, client: &Client) -> [bool; 3] {
        match &mut self.state {
            State::Receiving => {
                self.silent_ticks = self.silent_ticks.map(|ticks| ticks + 1);
                let all_silent = self.silent_ticks.iter().all(|ticks| *ticks > SILENCE_TICKS);
                let is_lost =
                    |index: &usize| all_silent || self.silent_ticks[*index] > LIMITS[*index].lost_after;
                let Some(lost) = (0..3).find(is_lost) else {
                    return std::array::from_fn(|index| self.silent_ticks[index] > LIMITS[index].probe_after);
                };
                self.reason = format!("test messages to `{}` are not received", self.topics[lost].probe);
            }
            State::Renewed { ticks, received } if *ticks < RENEWAL_TICKS => {
                *ticks += 1;
                return received.map(|received| !received);
            }
            State::Lost | State::Renewed { .. } => {}
            State::Renewing(_) | State::Closed => return [false; 3],
        }
        self.renew(client);
        [false; 3]
    }

    /// Replaces the subscriptions with new ones on `client`.
    pub(super) fn renew(&mut self, client: &Client) {
        let client = client.clone();
        let [inbox, name, presence] = self.topics.each_ref().map(|topic| topic.pattern.clone());
        self.state = State::Renewing(Box::pin(async move {
            let inbox = client.subscribe(inbox).await.ok()?;
            let name = client.subscribe(name).await.ok()?;
            let presence = client.subscribe(presence).await.ok()?;
            Some([inbox, name, presence])
        }));
    }

    /// Unsubscribes, and waits until the server has handled all that was published before. `token` must differ
    /// from every other message to the inbox.
    ///
    /// The client's flush only writes to the socket, and a server discards unread input when the connection
    /// closes. A message that comes back shows that it has read the rest.
    pub(super) async fn close(&mut self, client: &Client, token: Bytes) {
        let [inbox, name, presence] = &mut self.subscribers;
        let [own, ..] = &self.topics;
        name.unsubscribe().await.ok();
        presence.unsubscribe().await.ok();
        if client.publish(own.probe.clone(), token.clone()).await.is_ok() {
            while inbox.next().await.is_some_and(|message| message.payload != token) {}
        }
        inbox.unsubscribe().await.ok();
    }
}
