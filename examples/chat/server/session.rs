//! Serves one websocket: executes its commands, and forwards the messages of its [`Inbox`].
//!
//! Commands start in arrival order and complete concurrently. The inbox is in each room in which the socket has a
//! user, and leaves them all when the session ends. Messages wait there while the client is slow.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::ws::{CloseFrame, Message as Frame, WebSocket, close_code};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, SplitStream};
use futures_util::{FutureExt, StreamExt};
use muster_router::history::Position;
use muster_router::presence::Tracked;
use muster_router::{ClosedReason, Inbox, MailboxOptions, Overflow};
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, sleep_until};

use super::Failure;
use super::cluster::{Cluster, ClusterInfo, Decision, Node, Phase, Receipt, Stop};
use super::outbox::{self, Outbox};
use super::recipients::{Key, Recipients};
use super::room::{self, Feed};
use super::wire::{
    BinaryItem, ChatMessage, Command, Deletion, Event, HistoryEntry, MAX_NAME, MAX_TEXT, Malformed,
    NodeAddress, binary_room, decision_name, room_group,
};
use crate::support::heartbeat::{Due, Heartbeat};

/// The limits of a socket's inbox. A client that exceeds one is disconnected, then reconnects and reads the history.
const INBOX_MESSAGES: usize = 65_536;
const INBOX_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of `Older` and `Delete` commands in flight per socket. Each holds a page of the history.
const MAX_READS: usize = 16;
/// Maximum number of commands in flight per socket. At this limit the session stops reading (backpressure).
const MAX_IN_FLIGHT: usize = 4096;
/// Interval at which the cluster panel is checked for changes.
const PANEL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a closing socket may take to flush its outbox and finish the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

enum MemberState {
    /// The join is in flight. `requests` holds the ids to acknowledge, and `left` is set if a leave has
    /// arrived since.
    Joining {
        requests: Vec<u64>,
        left: bool,
    },
    Joined(#[allow(dead_code, reason = "dropping it ends the presence and the feed")] Guards),
}

/// A user's presence entry and feed. Quiet and binary users have neither.
type Guards = Option<(Tracked, SharedFeed)>;

/// The feed of a room, which the first of a socket's users starts and the last one ends.
type SharedFeed = Arc<OnceCell<Feed>>;

/// The outcome of an asynchronous command.
enum Completion {
    Joined { key: Key, result: Result<Guards, String> },
    Sent { re: u64, result: Result<Receipt, String> },
    BinarySent { room: u32, number: u32, result: Result<Receipt, String> },
    Managed { re: u64, result: Result<(), String> },
    Read { re: u64, response: Result<String, String> },
}

struct Session {
    node: Arc<Node>,
    cluster: Weak<Cluster>,
    inbox: Inbox,
    recipients: Recipients,
    outbox: Outbox,
    members: HashMap<Key, MemberState>,
    feeds: HashMap<Arc<str>, Weak<OnceCell<Feed>>>,
    feed_events: mpsc::Sender<String>,
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// The number of `Older` and `Delete` commands in flight.
    reads: usize,
    /// `Some` once the client has sent `Watch`, with the room that it named.
    watching: Option<Option<Arc<str>>>,
    /// The cluster state that was last sent.
    last_panel: Option<ClusterInfo>,
    /// True if the session has ended because the client answers no ping.
    is_silent: bool,
}

/// Serves one websocket until either side ends it.
pub(crate) async fn run(socket: WebSocket, node: Arc<Node>, cluster: Weak<Cluster>) {
    let _guard = node.enter();
    let (sink, mut stream) = socket.split();
    let (writer, frames) = mpsc::channel(1);
    let (feed_events, feeds) = mpsc::channel(1);
    let mut writing = super::spawn(outbox::write(sink, frames));
    let limits = MailboxOptions::default().capacity(INBOX_MESSAGES).max_bytes(INBOX_BYTES);
    let mut session = Session {
        inbox: node.muster.inbox_with(limits.overflow(Overflow::Disconnect)),
        node,
        cluster,
        recipients: Recipients::default(),
        outbox: Outbox::default(),
        members: HashMap::new(),
        feeds: HashMap::new(),
        feed_events,
        in_flight: FuturesUnordered::new(),
        reads: 0,
        watching: None,
        last_panel: None,
        is_silent: false,
    };
    session.welcome();
    tokio::select! {
        () = session.serve(&mut stream, feeds, &writer) => {}
        _ = &mut writing => return,
    }
    if *session.node.phase.borrow() != Phase::Crashed {
        let close = async {
            session.close(writer).await?;
            // Read to the end, so that the closing handshake can complete.
            while let Some(Ok(_)) = stream.next().await {}
            (&mut writing).await.ok()
        };
        let _closed = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    }
    writing.abort();
}

impl Session {
    fn welcome(&mut self) {
        let Some(cluster) = self.cluster.upgrade() else { return };
        let nodes =
            cluster.addresses().into_iter().map(|(name, address)| NodeAddress { name, port: address.port() });
        self.outbox.event(&Event::Welcome { node: &self.node.name, nodes: nodes.collect() });
    }

    /// Runs the session's event loop, until the client or the node ends it, the client vanishes or the inbox closes.
    async fn serve(
        &mut self,
        stream: &mut SplitStream<WebSocket>,
        mut feeds: mpsc::Receiver<String>,
        writer: &mpsc::Sender<Frame>,
    ) {
        let mut phase = self.node.phase.subscribe();
        let mut panel_tick = tokio::time::interval(PANEL_INTERVAL);
        panel_tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The phase may have changed since the connection was accepted.
        phase.mark_changed();
        let mut heartbeat = Heartbeat::new(Instant::now());
        let mut ping_timer = pin!(sleep_until(heartbeat.deadline()));
        let mut incoming = None;
        loop {
            // A command waits until the inbox is empty. Otherwise an earlier message could miss a user who leaves,
            // reach one who joins, or follow an `Echo`.
            if self.forward() {
                match incoming.take() {
                    Some(Frame::Text(text)) => self.text(&text),
                    Some(Frame::Binary(frame)) => {
                        if self.binary(frame).is_err() {
                            return self.failed(None, "malformed binary frame");
                        }
                    }
                    Some(Frame::Close(_)) => return,
                    Some(Frame::Ping(_) | Frame::Pong(_)) | None => {}
                }
            }
            let is_reading = incoming.is_none() && self.in_flight.len() < MAX_IN_FLIGHT;
            if !is_reading {
                heartbeat.handle_answer();
            }
            tokio::select! {
                frame = stream.next(), if is_reading => {
                    let Some(Ok(frame)) = frame else { return };
                    heartbeat.handle_answer();
                    incoming = Some(frame);
                }
                () = &mut ping_timer => match heartbeat.handle_deadline(Instant::now()) {
                    Due::Ping => {
                        self.outbox.ping();
                        ping_timer.as_mut().reset(heartbeat.deadline());
                    }
                    Due::Close => {
                        self.is_silent = true;
                        return;
                    }
                },
                received = self.inbox.recv(), if !self.outbox.is_full() => match received {
                    Some(received) => self.recipients.deliver(received, &mut self.outbox),
                    None => return,
                },
                Some(event) = feeds.recv(), if !self.outbox.has_backlog() => self.outbox.encoded(&event),
                Ok(permit) = writer.reserve(), if !self.outbox.is_empty() => {
                    if let Some(frame) = self.outbox.pop() {
                        if heartbeat.handle_sent(frame.clone().into_data().len()) {
                            self.outbox.ping();
                        }
                        permit.send(frame);
                    }
                }
                Some(done) = self.in_flight.next() => {
                    self.forward();
                    self.finish(done);
                }
                _ = panel_tick.tick(), if self.watching.is_some() => self.update_panel(),
                change = phase.changed() => match change.map(|()| *phase.borrow_and_update()) {
                    Ok(Phase::Stopping) => self.outbox.event(&Event::Going),
                    Ok(Phase::Crashed | Phase::Closed) | Err(_) => return,
                    Ok(Phase::Open) => {}
                },
            }
        }
    }

    /// Moves messages and gaps from the inbox to the outbox. Returns `false` if the outbox is full.
    fn forward(&mut self) -> bool {
        while !self.outbox.is_full() {
            let Some(received) = self.inbox.try_recv() else { return true };
            self.recipients.deliver(received, &mut self.outbox);
        }
        false
    }

    /// Leaves all rooms, and writes the remaining output and the close frame. Returns `None` if the writer has ended.
    async fn close(&mut self, writer: mpsc::Sender<Frame>) -> Option<()> {
        let (code, reason) = match self.inbox.closed_reason() {
            Some(ClosedReason::Overflow) => (close_code::AGAIN, "slow consumer: send queue overflowed"),
            _ if self.is_silent => (close_code::AGAIN, "the client has answered no ping"),
            _ => (close_code::NORMAL, "bye"),
        };
        self.inbox.close();
        self.members.clear();
        loop {
            self.forward();
            let Some(frame) = self.outbox.pop() else { break };
            writer.send(frame).await.ok()?;
        }
        writer.send(Frame::Close(Some(CloseFrame { code, reason: reason.into() }))).await.ok()
    }

    /// Starts an asynchronous command. The future is polled once immediately, so that the commands of a
    /// socket start in arrival order.
    fn begin(&mut self, work: impl Future<Output = Completion> + Send + 'static) {
        let mut work = work.boxed();
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        match work.as_mut().poll(&mut context) {
            Poll::Ready(done) => self.finish(done),
            Poll::Pending => self.in_flight.push(work),
        }
    }

    fn failed(&mut self, re: Option<u64>, why: impl Into<String>) {
        self.outbox.event(&Event::Failed { re, why: why.into() });
    }

    fn text(&mut self, text: &str) {
        match serde_json::from_slice::<Command>(text.as_bytes()) {
            Ok(command) => self.command(command),
            Err(error) => self.failed(None, format!("invalid command: {error}")),
        }
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Join { re, user, name, room, quiet, after } => {
                if let Err(why) = check_names(&[("room", &room), ("user", &user)])
                    .and_then(|()| check_length("name", &name))
                {
                    return self.failed(Some(re), why);
                }
                let visible_name = if quiet { None } else { Some(name) };
                self.join_text(re, user, room, visible_name, after);
            }
            Command::Leave { re, user, room } => {
                self.leave(&Key::Text { user, room });
                self.outbox.event(&Event::Ok { re });
            }
            Command::Say { re, user, name, room, id, text } => {
                self.say(re, room, ChatMessage { id, user, name, text, at: now() })
            }
            Command::Older { re, room, before } => {
                let node = self.node.clone();
                self.read(re, async move { room::older(&node, re, &room, before).await });
            }
            Command::Delete { re, user, room, id } => {
                if let Err(why) = check_names(&[("room", &room), ("user", &user), ("id", &id)]) {
                    return self.failed(Some(re), why);
                }
                let node = self.node.clone();
                self.read(re, async move {
                    // A task, so that closing the socket cannot separate the removal from its notice.
                    tokio::spawn(async move { room::delete(&node, &room, Deletion { id, user }).await })
                        .await??;
                    Ok(Event::Ok { re }.encode())
                });
            }
            Command::Watch { room } => {
                self.watching = Some(room);
                self.update_panel();
            }
            Command::Stop { re, node, crash } => {
                let stop = if crash { Stop::Crash } else { Stop::Graceful };
                self.manage(re, move |cluster| async move { cluster.stop_node(&node, stop).await });
            }
            Command::Start { re, node } => {
                self.manage(re, move |cluster| async move { cluster.start_node(&node).await });
            }
            Command::Echo { re } => self.outbox.event(&Event::Ok { re }),
        }
    }

    /// Starts a command that reads the history and returns its encoded response.
    fn read(&mut self, re: u64, work: impl Future<Output = Result<String, Failure>> + Send + 'static) {
        if self.reads == MAX_READS {
            return self.failed(Some(re), format!("{MAX_READS} reads and deletions are already in flight"));
        }
        self.reads += 1;
        self.begin(async move { Completion::Read { re, response: work.await.map_err(error_text) } });
    }

    fn say(&mut self, re: u64, room: Arc<str>, said: ChatMessage) {
        let fits = check_message(&room, &said);
        let entry = HistoryEntry { origin: self.node.name.clone(), said };
        let payload = match fits.and_then(|()| serde_json::to_vec(&entry).map_err(error_text)) {
            Ok(payload) => Bytes::from(payload),
            Err(why) => return self.failed(Some(re), why),
        };
        let node = self.node.clone();
        self.begin(async move {
            // The broadcast arrives sooner than the history's record, and quiet members get only the broadcast. The
            // message's id keeps a resent message from being stored twice.
            let (receipt, position) = tokio::join!(
                node.muster.broadcast(room_group(&room), payload.clone()),
                node.history.publish_once(&*room, &*entry.said.id, payload),
            );
            Completion::Sent { re, result: position.map_err(error_text).and(receipt.map_err(error_text)) }
        });
    }

    /// Joins a room through the text protocol. A user with a `name` also appears in it and gets its feed.
    fn join_text(
        &mut self,
        re: u64,
        user: Arc<str>,
        room: Arc<str>,
        name: Option<Arc<str>>,
        after: Option<Position>,
    ) {
        let visible = name.map(|name| (name, self.feed(&room)));
        let node = self.node.clone();
        let events = self.feed_events.clone();
        self.join(Key::Text { user: user.clone(), room: room.clone() }, re, async move {
            let Some((name, feed)) = visible else { return Ok(None) };
            let tracked = node.muster.track(room_group(&room), &*user, &*name).await?;
            feed.get_or_try_init(|| Feed::start(&node, room, after, events)).await?;
            Ok(Some((tracked, feed)))
        });
    }

    /// Returns the feed that this socket's users of `room` share. It is not started yet if the room has no such user.
    fn feed(&mut self, room: &Arc<str>) -> SharedFeed {
        if let Some(feed) = self.feeds.get(room).and_then(Weak::upgrade) {
            return feed;
        }
        self.feeds.retain(|_, feed| feed.strong_count() > 0);
        let feed = SharedFeed::default();
        self.feeds.insert(room.clone(), Arc::downgrade(&feed));
        feed
    }

    /// Starts or stops a node in a separate task, which completes even if it stops this session's own node.
    fn manage<F>(&mut self, re: u64, work: impl FnOnce(Arc<Cluster>) -> F)
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let Some(cluster) = self.cluster.upgrade() else { return };
        let task = tokio::spawn(work(cluster).boxed());
        self.begin(async move {
            let result = match task.await {
                Ok(result) => result.map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            Completion::Managed { re, result }
        });
    }

    /// Joins the room's group, and then runs `work`.
    fn join(
        &mut self,
        key: Key,
        re: u64,
        work: impl Future<Output = Result<Guards, Failure>> + Send + 'static,
    ) {
        match self.members.get_mut(&key) {
            Some(MemberState::Joined(_)) => self.joined(&key, re),
            Some(MemberState::Joining { requests, left }) => {
                requests.push(re);
                *left = false;
            }
            None => {
                self.members.insert(key.clone(), MemberState::Joining { requests: vec![re], left: false });
                self.recipients.insert(&key);
                let inbox = self.inbox.handle();
                let group = room_group(&key.room());
                let work = async move {
                    inbox.join(group).await?;
                    work.await
                };
                self.begin(async move { Completion::Joined { key, result: work.await.map_err(error_text) } });
            }
        }
    }

    /// Acknowledges the join request `re`.
    fn joined(&mut self, key: &Key, re: u64) {
        match key {
            Key::Text { .. } => self.outbox.event(&Event::Ok { re }),
            Key::Binary { user, room } => {
                self.outbox.binary(&BinaryItem::Joined { user: *user, room: *room })
            }
        }
    }

    fn leave(&mut self, key: &Key) {
        match self.members.get_mut(key) {
            Some(MemberState::Joining { left, .. }) => *left = true,
            Some(MemberState::Joined(_)) => self.remove(key),
            None => {}
        }
    }

    /// Removes a user from a room, and the inbox from the room's group if that was its last user there. Must not be
    /// called during the user's join, which could add the group to the inbox afterwards.
    fn remove(&mut self, key: &Key) {
        self.members.remove(key);
        if self.recipients.remove(key) {
            self.inbox.leave(room_group(&key.room()));
        }
    }

    /// Sends the response to a command that has completed.
    fn finish(&mut self, done: Completion) {
        // A crashed node sends no responses. The client retries on another node.
        if *self.node.phase.borrow() == Phase::Crashed {
            return;
        }
        match done {
            Completion::Joined { key, result } => self.finish_join(key, result),
            Completion::Sent { re, result: Ok(receipt) } => {
                let decision = decision_name(receipt.decision);
                self.outbox.event(&Event::Sent { re, decision, nodes: receipt.nodes });
            }
            Completion::BinarySent { room, number, result: Ok(receipt) } => {
                let flooded = receipt.decision != Decision::Targeted;
                self.outbox.binary(&BinaryItem::Sent { room, number, flooded });
            }
            Completion::BinarySent { room, number, result: Err(why) } => {
                self.outbox.binary(&BinaryItem::Failed { room, why: format!("message {number}: {why}") });
            }
            Completion::Read { re, response } => {
                self.reads -= 1;
                match response {
                    Ok(response) => self.outbox.encoded(&response),
                    Err(why) => self.failed(Some(re), why),
                }
            }
            Completion::Managed { re, result: Ok(()) } => self.outbox.event(&Event::Ok { re }),
            Completion::Sent { re, result: Err(why) } | Completion::Managed { re, result: Err(why) } => {
                self.failed(Some(re), why);
            }
        }
    }

    fn finish_join(&mut self, key: Key, result: Result<Guards, String>) {
        let Some(MemberState::Joining { requests, left }) = self.members.remove(&key) else { return };
        // A leave that arrived during the join is already acknowledged.
        if left || result.is_err() {
            self.remove(&key);
        }
        match result {
            Ok(guards) => {
                if !left {
                    self.members.insert(key.clone(), MemberState::Joined(guards));
                }
                for re in requests {
                    self.joined(&key, re);
                }
            }
            Err(why) => match key {
                Key::Text { .. } => {
                    for re in requests {
                        self.failed(Some(re), why.clone());
                    }
                }
                Key::Binary { user, room } => {
                    self.outbox
                        .binary(&BinaryItem::Failed { room, why: format!("join of user {user}: {why}") });
                }
            },
        }
    }

    /// Executes the commands of a binary frame.
    fn binary(&mut self, mut frame: Bytes) -> Result<(), Malformed> {
        while !frame.is_empty() {
            match BinaryItem::read(&mut frame)? {
                BinaryItem::Join { user, room } => {
                    self.join(Key::Binary { user, room }, 0, async { Ok(None) })
                }
                BinaryItem::Leave { user, room } => {
                    self.leave(&Key::Binary { user, room });
                    self.outbox.binary(&BinaryItem::Left { user, room });
                }
                BinaryItem::Say { room, number, payload } => {
                    let muster = self.node.muster.clone();
                    self.begin(async move {
                        let result = muster
                            .broadcast(room_group(&binary_room(room)), payload)
                            .await
                            .map_err(error_text);
                        Completion::BinarySent { room, number, result }
                    });
                }
                _ => return Err(Malformed),
            }
        }
        Ok(())
    }

    /// Sends the state of the cluster if the client watches it and it has changed.
    fn update_panel(&mut self) {
        let Some(room) = &self.watching else { return };
        let Some(cluster) = self.cluster.upgrade() else { return };
        let picture = cluster.info(&self.node, room.as_deref());
        if self.last_panel.as_ref() != Some(&picture) {
            self.outbox.event(&Event::Cluster { picture: &picture });
            self.last_panel = Some(picture);
        }
    }
}

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Checks the names and the text of a message against the limits of the protocol.
fn check_message(room: &Arc<str>, said: &ChatMessage) -> Result<(), String> {
    check_names(&[("room", room), ("user", &said.user), ("id", &said.id)])?;
    check_length("name", &said.name)?;
    let given = said.text.len();
    if !(1..=MAX_TEXT).contains(&given) {
        return Err(format!("the text has {given} bytes; 1 to {MAX_TEXT} are allowed"));
    }
    Ok(())
}

fn check_names(names: &[(&str, &Arc<str>)]) -> Result<(), String> {
    for (what, name) in names {
        if name.trim().is_empty() {
            return Err(format!("the {what} is empty; 1 to {MAX_NAME} bytes are allowed"));
        }
        check_length(what, name)?;
    }
    Ok(())
}

fn check_length(what: &str, name: &str) -> Result<(), String> {
    if name.len() > MAX_NAME {
        return Err(format!("the {what} has {} bytes; at most {MAX_NAME} are allowed", name.len()));
    }
    Ok(())
}
