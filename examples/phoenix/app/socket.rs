//! One websocket: its inbox, its topics and its timeouts.
//!
//! Each topic handles its pushes in order, one at a time and in a task. The socket's loop waits only for its client, so a
//! slow join or write delays neither heartbeats nor other topics.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use muster_router::{Gap, Received};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::authorization::Caller;
use super::channel::Client;
use super::membership::{Membership, Outcome};
use super::node::{self, Node};
use super::topic::{Feeds, Topic, Work};
use super::wire::{Broadcast, Failure, MAX_FRAME_LEN, Outgoing, Push, Serializer};
use crate::support::heartbeat::{Due, Heartbeat};

const MAX_TOPICS: usize = 100;
/// While this many bytes of pushes wait for their turn, the socket is not read.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// The memory of a queued push beyond its frame, in bytes.
const PUSH_OVERHEAD: usize = 256;
/// How long a client has to read a close frame.
const LINGER: Duration = Duration::from_secs(1);
/// A longer message is sent in websocket fragments. The write buffer grows to the longest fragment and never shrinks, so
/// without them each socket would keep the memory of a whole presence state. Axum's websocket cannot send fragments.
const FRAGMENT_LEN: usize = 8 << 10;

type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

struct Socket {
    client: Arc<Client>,
    serializer: Serializer,
    topics: HashMap<Arc<str>, Topic>,
    queued_bytes: usize,
    tasks: JoinSet<Finished>,
    feeds: Feeds,
    /// The time from which the idle timeout counts.
    last_heard: Instant,
    /// The server's pings. The clients' own heartbeats are too rare: a background tab can send only one a minute.
    heartbeat: Heartbeat,
    is_ping_due: bool,
    /// The frames of the current step, which are written before the next one.
    out: Vec<Outgoing>,
}

/// The result of a topic's task.
struct Finished {
    name: Arc<str>,
    membership: Membership,
    outcome: Outcome,
}

pub(super) async fn serve(connection: Upgraded, node: Arc<Node>, caller: Caller, serializer: Serializer) {
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_FRAME_LEN))
        .max_frame_size(Some(MAX_FRAME_LEN))
        .read_buffer_size(4 << 10)
        .write_buffer_size(FRAGMENT_LEN / 2);
    let mut ws = WebSocket::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
    let mut inbox = node.muster.inbox();
    let mut stopping = node.stopping.subscribe();
    let mut socket = Socket::new(Client { node, caller, inbox: inbox.handle() }, serializer);
    let close = loop {
        let is_reading = socket.is_reading();
        let deadline = socket.next_deadline();
        let step = tokio::select! {
            incoming = ws.next(), if is_reading => match incoming {
                Some(incoming) => socket.handle_frame(incoming),
                None => break None,
            },
            received = inbox.recv() => socket.handle_received(received),
            Some((name, frame)) = socket.feeds.next() => {
                socket.deliver(&name, frame);
                Ok(())
            }
            Some(finished) = socket.tasks.join_next() => finished
                .map(|finished| socket.handle_finished(finished))
                .map_err(|error| close_frame(CloseCode::Error, &node::conceal(error).to_string())),
            () = sleep_until(deadline) => socket.handle_timeout(),
            _ = stopping.wait_for(|stopping| *stopping) => {
                Err(close_frame(CloseCode::Restart, "the server is stopping"))
            }
        };
        if let Err(close) = step {
            break Some(close);
        }
        if !is_reading {
            socket.handle_sign_of_life();
        }
        if write(&mut ws, &mut socket).await.is_err() {
            break None;
        }
    };
    drop(inbox);
    tokio::join!(hang_up(ws, close), socket.drain());
}

async fn write(ws: &mut WebSocket, socket: &mut Socket) -> Result<(), Error> {
    if std::mem::take(&mut socket.is_ping_due) {
        ws.feed(Message::Ping(Bytes::new())).await?;
    }
    for mut frame in socket.out.drain(..) {
        let mut kind = if frame.is_text() { Data::Text } else { Data::Binary };
        let mut len = 0;
        while !frame.is_empty() {
            let fragment = frame.take(FRAGMENT_LEN);
            len += fragment.len();
            ws.feed(Message::Frame(Frame::message(fragment, OpCode::Data(kind), frame.is_empty()))).await?;
            kind = Data::Continue;
        }
        if socket.heartbeat.handle_sent(len) {
            ws.feed(Message::Ping(Bytes::new())).await?;
        }
    }
    // Flush even without a frame, so that pongs do not pile up for a client that does not read.
    ws.flush().await
}

/// Sends the close frame, if there is one, and gives the client time to read it.
async fn hang_up(mut ws: WebSocket, close: Option<CloseFrame>) {
    // A connection that is dropped with unread input is reset, which can overtake the close frame.
    if close.is_some() && matches!(timeout(LINGER, ws.send(Message::Close(close))).await, Ok(Ok(()))) {
        sleep(LINGER).await;
    }
}

impl Socket {
    fn new(client: Client, serializer: Serializer) -> Self {
        Self {
            client: Arc::new(client),
            serializer,
            topics: HashMap::new(),
            queued_bytes: 0,
            tasks: JoinSet::new(),
            feeds: Feeds::new(),
            last_heard: Instant::now(),
            heartbeat: Heartbeat::new(Instant::now()),
            is_ping_due: false,
            out: Vec::new(),
        }
    }

    fn is_reading(&self) -> bool {
        self.queued_bytes < MAX_QUEUED_BYTES
    }

    fn idle_deadline(&self) -> Instant {
        self.last_heard + self.client.node.settings.idle_timeout
    }

    /// Returns the earliest of the socket's timers: the idle timeout, the ping, and each topic's gap, rejoin and renewal.
    fn next_deadline(&self) -> Instant {
        let of_topics = self
            .topics
            .values()
            .flat_map(|topic| [topic.gap_deadline(), topic.rejoin_deadline(), topic.renewal_deadline()]);
        let of_socket = self.idle_deadline().min(self.heartbeat.deadline());
        of_topics.flatten().fold(of_socket, Instant::min)
    }

    fn handle_sign_of_life(&mut self) {
        self.last_heard = Instant::now();
        self.heartbeat.handle_answer();
    }

    fn handle_timeout(&mut self) -> Result<(), CloseFrame> {
        let now = Instant::now();
        if self.is_reading() && self.idle_deadline() <= now {
            return Err(close_frame(CloseCode::Policy, "no heartbeat"));
        }
        if self.heartbeat.deadline() <= now {
            match self.heartbeat.handle_deadline(now) {
                Due::Ping => self.is_ping_due = true,
                Due::Close => return Err(close_frame(CloseCode::Policy, "no heartbeat")),
            }
        }
        // Supabase's Swift client rejoins only after a reconnect. Until a client rejoins, it is told of no further gap.
        if self.topics.values().filter_map(Topic::rejoin_deadline).any(|deadline| deadline <= now) {
            return Err(close_frame(CloseCode::Restart, "a channel has errored and was not rejoined"));
        }
        for topic in self.topics.values_mut() {
            if topic.gap_deadline().is_some_and(|deadline| deadline <= now) {
                self.out.extend(topic.handle_gap());
            }
        }
        let names: Vec<_> = self.topics.keys().cloned().collect();
        for name in names {
            self.start_next(name);
        }
        Ok(())
    }

    fn handle_frame(&mut self, incoming: Result<Message, Error>) -> Result<(), CloseFrame> {
        self.handle_sign_of_life();
        let message = incoming.map_err(|error| match error {
            Error::Capacity(_) => {
                close_frame(CloseCode::Size, &format!("a frame may have at most {MAX_FRAME_LEN} bytes"))
            }
            _ => close_frame(CloseCode::Protocol, &format!("malformed frame: {error}")),
        })?;
        let decoded = match &message {
            Message::Text(text) => Push::from_text(text, self.serializer),
            Message::Binary(bytes) => Push::from_binary(bytes, self.serializer),
            // The websocket answers these by itself, and its stream ends after a close.
            Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_) => return Ok(()),
        };
        let push =
            decoded.map_err(|error| close_frame(CloseCode::Invalid, &format!("malformed frame: {error}")))?;
        self.handle_push(push, message.len() + PUSH_OVERHEAD);
        Ok(())
    }

    fn handle_push(&mut self, push: Push, size: usize) {
        let name = Arc::<str>::from(push.address.topic.as_str());
        if &*name == "phoenix" && push.event == "heartbeat" {
            self.out.push(push.address.reply(Ok(())));
            return;
        }
        if !self.topics.contains_key(&name) && !self.make_space() {
            let refusal = format!("a socket may join at most {MAX_TOPICS} topics");
            self.out.push(push.address.reply(Err(refusal.into())));
            return;
        }
        let rejoin_timeout = self.client.node.settings.rejoin_timeout;
        let topic = self.topics.entry(name.clone()).or_insert_with(|| Topic::new(rejoin_timeout));
        topic.handle_push(push, size);
        self.queued_bytes += size;
        self.start_next(name);
    }

    /// Returns whether another topic fits. At the limit, it forgets the topics that only wait for a rejoin.
    fn make_space(&mut self) -> bool {
        if self.topics.len() >= MAX_TOPICS {
            self.topics.retain(|_, topic| !topic.is_idle());
        }
        self.topics.len() < MAX_TOPICS
    }

    fn handle_received(&mut self, received: Option<Received>) -> Result<(), CloseFrame> {
        match received {
            Some(Received::Message(message)) => self.handle_broadcast(&message),
            Some(Received::Gap(gap)) => self.handle_gap(&gap),
            None => return Err(close_frame(CloseCode::Restart, "this node has left the cluster")),
        }
        Ok(())
    }

    fn handle_broadcast(&mut self, message: &muster_router::Message) {
        let group = message.group().as_bytes();
        let Some(name) = node::topic(group) else { return };
        if self.topics.get(name).is_some_and(|topic| topic.delivers(group)) {
            self.deliver(name, Broadcast::for_client(message.payload().clone(), self.serializer));
        }
    }

    fn handle_gap(&mut self, gap: &Gap) {
        let only = gap.group().and_then(|group| node::topic(group.as_bytes()));
        for (name, topic) in &mut self.topics {
            if only.is_some_and(|only| only != &**name) {
                continue;
            }
            if gap.is_known() {
                self.out.extend(topic.handle_gap());
            } else {
                topic.handle_possible_gap();
            }
        }
    }

    fn handle_finished(&mut self, Finished { name, membership, outcome }: Finished) {
        let Some(topic) = self.topics.get_mut(&name) else { return };
        self.out.extend(topic.handle_outcome(membership, outcome, &mut self.feeds));
        self.start_next(name);
    }

    /// Sends a frame of a topic. If the frame is lost, it makes the client rejoin.
    fn deliver(&mut self, name: &str, frame: Result<Outgoing, Failure>) {
        let frame = match frame {
            Ok(frame) => Some(frame),
            Err(error) => self.topics.get_mut(name).and_then(|topic| topic.fail(&error.to_string())),
        };
        self.out.extend(frame);
    }

    /// Starts the topic's next job unless one is running, and forgets an empty topic.
    fn start_next(&mut self, name: Arc<str>) {
        let Some(topic) = self.topics.get_mut(&name) else { return };
        if let Some(Work { mut membership, job, size }) = topic.poll_work() {
            self.queued_bytes -= size;
            let client = self.client.clone();
            self.tasks.spawn(async move {
                let outcome = membership.run(&client, job).await;
                Finished { name, membership, outcome }
            });
        } else if topic.is_empty() {
            self.topics.remove(&name);
        }
    }

    /// Finishes the pushes that were read before the socket closed: a client may send and disconnect at once.
    async fn drain(mut self) {
        loop {
            self.feeds.clear();
            self.out.clear();
            self.topics.retain(|_, topic| topic.is_busy());
            match self.tasks.join_next().await {
                Some(Ok(finished)) => self.handle_finished(finished),
                // A task that has panicked must not cost the other topics their pushes.
                Some(Err(_)) => {}
                None => break,
            }
        }
    }
}

fn close_frame(code: CloseCode, reason: &str) -> CloseFrame {
    // A close frame has space for 123 bytes.
    let reason = (0..=123).rev().find_map(|len| reason.get(..len)).unwrap_or_default();
    CloseFrame { code, reason: reason.into() }
}
