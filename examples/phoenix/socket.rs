//! One websocket: its inbox, its topics and its timeouts.
//!
//! Each topic handles its pushes in order, one at a time and in a task. The socket's loop waits only for its client, so a
//! slow join or write delays neither heartbeats nor other topics.

use std::collections::{HashMap, VecDeque};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use futures_util::SinkExt;
use futures_util::stream::{self, AbortHandle, BoxStream, SelectAll, StreamExt};
use muster_router::{Gap, Received};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_tungstenite::tungstenite;

use crate::Failure;
use crate::channel::{Channel, Client};
use crate::frame::{self, Address, MAX_FRAME_LEN, Push};
use crate::node::{self, Caller, Feed, Node};

const MAX_TOPICS: usize = 100;
/// While this many bytes of pushes wait for their turn, the socket is not read.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// The memory of a queued push beyond its frame, in bytes.
const PUSH_OVERHEAD: usize = 256;
/// How long a client has to read a close frame.
const LINGER: Duration = Duration::from_secs(1);
const GAP: &str = "broadcasts may be missing";

/// A [`Feed`] whose items name their topic.
type TopicFeed = BoxStream<'static, (Arc<str>, Result<Message, Failure>)>;

struct Socket {
    client: Arc<Client>,
    topics: HashMap<Arc<str>, Topic>,
    queued_bytes: usize,
    tasks: JoinSet<Finished>,
    feeds: SelectAll<TopicFeed>,
    /// The frames of the current step, which are written before the next one.
    out: Vec<Message>,
}

#[derive(Default)]
struct Topic {
    /// `None` before a join, and while a task has it.
    channel: Option<Channel>,
    is_busy: bool,
    /// The waiting pushes, with their sizes.
    queue: VecDeque<(Push, usize)>,
    delivery: Option<Delivery>,
    /// True if there was a gap since the last join began.
    had_gap: bool,
}

/// Exists from a join's reply until the channel ends. Only then do the topic's frames reach the client.
struct Delivery {
    join: Address,
    group: String,
    feed: AbortHandle,
    /// True once the client was told to rejoin, or has begun to. A second error would restart its rejoin timer.
    is_rejoining: bool,
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.feed.abort();
    }
}

/// The result of a push.
struct Finished {
    address: Address,
    channel: Option<Channel>,
    outcome: Outcome,
}

enum Outcome {
    Joined(Feed),
    Reply(Result<(), Failure>),
    Silent,
    /// The channel ends with `phx_close`, so the client does not rejoin.
    Closed(Result<(), Failure>),
}

pub(crate) async fn serve(mut ws: WebSocket, node: Arc<Node>, caller: Caller) {
    let (mut inbox, mut stopping) = (node.muster.inbox(), node.stopping.subscribe());
    let mut socket = Socket {
        client: Arc::new(Client { node: node.clone(), caller, inbox: inbox.handle() }),
        topics: HashMap::new(),
        queued_bytes: 0,
        tasks: JoinSet::new(),
        feeds: SelectAll::new(),
        out: Vec::new(),
    };
    let mut heard = Instant::now();
    let close = loop {
        let is_reading = socket.queued_bytes < MAX_QUEUED_BYTES;
        tokio::select! {
            incoming = ws.recv(), if is_reading => {
                heard = Instant::now();
                match incoming.map(|incoming| socket.handle_frame(incoming)) {
                    Some(Ok(())) => {}
                    Some(Err(close)) => break Some(close),
                    None => break None,
                }
            }
            received = inbox.recv() => match received {
                Some(Received::Message(message)) => socket.handle_broadcast(&message),
                Some(Received::Gap(gap)) => socket.handle_gap(&gap),
                None => break Some(close_frame(close_code::RESTART, "this node has left the cluster")),
            },
            Some((topic, frame)) = socket.feeds.next() => socket.deliver(&topic, frame),
            Some(finished) = socket.tasks.join_next() => match finished {
                Ok(finished) => socket.handle_finished(finished),
                Err(error) => break Some(close_frame(close_code::ERROR, &error.to_string())),
            },
            () = sleep_until(heard + node.idle_timeout), if is_reading => {
                break Some(close_frame(close_code::POLICY, "no heartbeat"));
            }
            _ = stopping.wait_for(|stopping| *stopping) => {
                break Some(close_frame(close_code::RESTART, "the server is stopping"));
            }
        }
        if !is_reading {
            heard = Instant::now();
        }
        // Also without a frame: the flush keeps pongs from piling up for a client that does not read.
        let write = async {
            for frame in socket.out.drain(..) {
                ws.feed(frame).await?;
            }
            ws.flush().await
        };
        if write.await.is_err() {
            break None;
        }
    };
    drop(inbox);
    let hang_up = async move {
        // A connection that is dropped with unread input is reset, which can overtake the close frame.
        if close.is_some() && matches!(timeout(LINGER, ws.send(Message::Close(close))).await, Ok(Ok(()))) {
            sleep(LINGER).await;
        }
    };
    tokio::join!(hang_up, socket.drain());
}

impl Socket {
    fn handle_frame(&mut self, incoming: Result<Message, axum::Error>) -> Result<(), CloseFrame> {
        let (push, len) = match incoming {
            Ok(Message::Text(text)) => (Push::from_text(&text), text.len()),
            Ok(Message::Binary(bytes)) => (Push::from_binary(&bytes), bytes.len()),
            // The websocket answers these by itself, and its stream ends after a close.
            Ok(Message::Ping(_) | Message::Pong(_) | Message::Close(_)) => return Ok(()),
            Err(error) => {
                return Err(match error.source().and_then(|source| source.downcast_ref()) {
                    Some(tungstenite::Error::Capacity(_)) => close_frame(
                        close_code::SIZE,
                        &format!("a frame may have at most {MAX_FRAME_LEN} bytes"),
                    ),
                    _ => close_frame(close_code::PROTOCOL, &format!("malformed frame: {error}")),
                });
            }
        };
        let push =
            push.map_err(|error| close_frame(close_code::INVALID, &format!("malformed frame: {error}")))?;
        let name = push.address.topic.as_str();
        if name == "phoenix" && push.event == "heartbeat" {
            self.out.push(push.address.reply(Ok(())));
        } else if self.topics.len() >= MAX_TOPICS && !self.topics.contains_key(name) {
            self.out.push(
                push.address.reply(Err(format!("a socket may join at most {MAX_TOPICS} topics").into())),
            );
        } else {
            let name = Arc::<str>::from(name);
            self.queued_bytes += len + PUSH_OVERHEAD;
            self.topics.entry(name.clone()).or_default().queue.push_back((push, len + PUSH_OVERHEAD));
            self.start_next(&name);
        }
        Ok(())
    }

    fn handle_broadcast(&mut self, message: &muster_router::Message) {
        let group = message.group().as_bytes();
        let Some(name) = node::topic(group) else { return };
        // The mailbox can still hold messages of the other channel with this name, private or public.
        let delivery = self.topics.get(name).and_then(|topic| topic.delivery.as_ref());
        if delivery.is_some_and(|delivery| delivery.group.as_bytes() == group) {
            self.deliver(name, frame::message(message.payload().clone()));
        }
    }

    fn handle_gap(&mut self, gap: &Gap) {
        let only = gap.group().and_then(|group| node::topic(group.as_bytes()));
        for (_, topic) in self.topics.iter_mut().filter(|(name, _)| only.is_none_or(|only| only == &***name))
        {
            topic.had_gap = true;
            self.out.extend(topic.fail(GAP));
        }
    }

    fn handle_finished(&mut self, Finished { address, channel, outcome }: Finished) {
        let name = Arc::<str>::from(address.topic.as_str());
        let Some(topic) = self.topics.get_mut(&name) else { return };
        (topic.channel, topic.is_busy) = (channel, false);
        match outcome {
            Outcome::Joined(feed) => {
                self.out.push(address.reply(Ok(())));
                let ((feed, abort), tag) = (stream::abortable(feed), name.clone());
                self.feeds.push(feed.map(move |frame| (tag.clone(), frame)).boxed());
                let group = topic.channel.as_ref().map(|channel| channel.group.clone()).unwrap_or_default();
                topic.delivery = Some(Delivery { join: address, group, feed: abort, is_rejoining: false });
                if topic.had_gap {
                    self.out.extend(topic.fail(GAP));
                }
            }
            Outcome::Reply(result) => {
                self.out.push(address.reply(result));
                topic.delivery.take_if(|_| topic.channel.is_none());
            }
            Outcome::Silent => {}
            Outcome::Closed(result) => {
                self.out.push(address.reply(result));
                self.out.extend(topic.delivery.take().map(|ended| ended.join.frame("phx_close", json!({}))));
            }
        }
        self.start_next(&name);
    }

    fn deliver(&mut self, name: &str, frame: Result<Message, Failure>) {
        match frame {
            Ok(frame) => self.out.push(frame),
            Err(error) => {
                self.out.extend(self.topics.get_mut(name).and_then(|it| it.fail(&error.to_string())))
            }
        }
    }

    /// Starts the topic's next push unless one is running, and forgets a topic that has neither a push nor a channel.
    fn start_next(&mut self, name: &str) {
        let Some(topic) = self.topics.get_mut(name).filter(|topic| !topic.is_busy) else { return };
        if let Some((push, size)) = topic.queue.pop_front() {
            if push.event == "phx_join" {
                topic.had_gap = false;
                // The join starts a new feed, which must not overlap with this one.
                if let Some(delivery) = &mut topic.delivery {
                    delivery.is_rejoining = true;
                    delivery.feed.abort();
                }
            }
            (topic.is_busy, self.queued_bytes) = (true, self.queued_bytes - size);
            self.tasks.spawn(run(self.client.clone(), topic.channel.take(), push));
        } else if topic.channel.is_none() {
            self.topics.remove(name);
        }
    }

    /// Finishes the pushes that were read before the socket closed: a client may send and disconnect at once.
    async fn drain(mut self) {
        self.feeds.clear();
        self.topics.retain(|_, topic| topic.is_busy);
        while let Some(Ok(finished)) = self.tasks.join_next().await {
            self.handle_finished(finished);
            self.topics.retain(|_, topic| topic.is_busy);
            self.out.clear();
        }
    }
}

impl Topic {
    /// Returns the frame that makes the client rejoin.
    ///
    /// The channel and its membership last through the rejoin, so that the rejoin itself loses no push or broadcast. On a
    /// node outside the majority, a new membership would also begin with another gap, and the client would rejoin forever.
    fn fail(&mut self, reason: &str) -> Option<Message> {
        let delivery = self.delivery.as_mut().filter(|delivery| !delivery.is_rejoining)?;
        delivery.is_rejoining = true;
        Some(delivery.join.frame("phx_error", json!({ "reason": reason })))
    }
}

/// Handles one push to a topic whose channel is `old`.
async fn run(client: Arc<Client>, old: Option<Channel>, push: Push) -> Finished {
    let (address, old_group) = (push.address.clone(), old.as_ref().map(|old| old.group.clone()));
    let (mut channel, outcome) = match (push.event.as_str(), old) {
        ("phx_join", _kept_until_joined) => match Channel::join(&client, &push).await {
            Ok((channel, feed)) => (Some(channel), Outcome::Joined(feed)),
            Err(error) => (None, Outcome::Reply(Err(error))),
        },
        ("phx_leave", Some(channel)) if channel.owns(&push) => (Some(channel), Outcome::Closed(Ok(()))),
        ("phx_leave", other) => (other, Outcome::Reply(Ok(()))),
        ("access_token", Some(channel)) if channel.owns(&push) => {
            match channel.reauthorize(&client, &push).await {
                Ok(()) => (Some(channel), Outcome::Reply(Ok(()))),
                Err(error) => (Some(channel), Outcome::Closed(Err(error))),
            }
        }
        (_, Some(mut channel)) if channel.owns(&push) => match channel.push(&client, push).await {
            Ok(false) => (Some(channel), Outcome::Silent),
            result => (Some(channel), Outcome::Reply(result.map(drop))),
        },
        (_, other) => (other, Outcome::Reply(Err("unmatched topic".into()))),
    };
    if let Some(mut closed) = channel.take_if(|_| matches!(outcome, Outcome::Closed(_))) {
        closed.untrack();
    }
    client.inbox.leave_all(old_group.filter(|old| channel.as_ref().is_none_or(|new| new.group != *old)));
    Finished { address, channel, outcome }
}

fn close_frame(code: u16, reason: &str) -> CloseFrame {
    // A close frame has space for 123 bytes.
    let reason = (0..=123).rev().find_map(|len| reason.get(..len)).unwrap_or_default();
    CloseFrame { code, reason: reason.into() }
}
