//! Serves one websocket: executes its commands and owns the memberships of its users.
//!
//! Commands start in arrival order and complete concurrently. Responses and deliveries go through the
//! session's [`Outbox`]. When the session ends, its memberships are dropped, which leaves their groups.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::ws::{Message as Frame, WebSocket};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, SplitStream};
use futures_util::{FutureExt, StreamExt};
use muster_router::history::Position;
use muster_router::presence::Tracked;
use tokio::sync::OnceCell;

use super::cluster::{Cluster, ClusterInfo, Decision, Membership, Node, Phase, Receipt, Stop};
use super::outbox::{BinaryMember, Outbox, TextMember, discard_incoming};
use super::room::Feed;
use super::wire::{
    BinaryItem, ChatMessage, Command, Event, HistoryEntry, MAX_NAME, MAX_TEXT, NodeAddress, decision_name,
    room_group,
};

/// Maximum number of commands in flight per socket. At this limit the session stops reading (backpressure).
const MAX_IN_FLIGHT: usize = 4096;
/// Interval at which the cluster panel is checked for changes.
const PANEL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a closing socket may take to flush its outbox and finish the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a user in a room, in either protocol.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Key {
    Text { user: Arc<str>, room: Arc<str> },
    Binary { user: u32, room: u32 },
}

enum MemberState {
    /// The join is in flight. `requests` holds the ids to acknowledge, and `left` is set if a leave has
    /// arrived since.
    Joining {
        requests: Vec<u64>,
        left: bool,
    },
    Joined(#[allow(dead_code, reason = "dropping it leaves the room")] Guards),
}

/// Keeps a user in a room. A quiet user has only the membership.
struct Guards {
    _membership: Membership,
    _visible: Option<(Tracked, SharedFeed)>,
}

/// The feed of a room, which the first of a socket's users starts and the last one ends.
type SharedFeed = Arc<OnceCell<Feed>>;

/// The outcome of an asynchronous command.
enum Completion {
    Joined { key: Key, result: Result<Guards, String> },
    Sent { re: u64, result: Result<Receipt, String> },
    BinarySent { room: u32, number: u32, result: Result<Receipt, String> },
    Managed { re: u64, result: Result<(), String> },
}

struct Session {
    node: Arc<Node>,
    cluster: Weak<Cluster>,
    outbox: Arc<Outbox>,
    members: HashMap<Key, MemberState>,
    feeds: HashMap<Arc<str>, Weak<OnceCell<Feed>>>,
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// `Some` once the client has sent `Watch`, with the room that it named.
    watching: Option<Option<Arc<str>>>,
    /// The cluster state that was last sent.
    last_panel: Option<ClusterInfo>,
}

/// Serves one websocket until either side ends it.
pub(crate) async fn run(socket: WebSocket, node: Arc<Node>, cluster: Weak<Cluster>) {
    let _guard = node.enter();
    let (sink, mut stream) = socket.split();
    let outbox = Arc::new(Outbox::default());
    let mut session = Session {
        node,
        cluster,
        outbox: outbox.clone(),
        members: HashMap::new(),
        feeds: HashMap::new(),
        in_flight: FuturesUnordered::new(),
        watching: None,
        last_panel: None,
    };
    session.welcome();
    let mut writer = super::spawn(async move { outbox.write_to(sink).await });
    let crashed = tokio::select! {
        crashed = session.serve(&mut stream) => crashed,
        _ = &mut writer => false,
    };
    session.members.clear();
    session.outbox.close();
    if crashed {
        writer.abort();
    } else {
        let rest = async {
            if !writer.is_finished() {
                let _ended = (&mut writer).await;
            }
            discard_incoming(stream).await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, rest).await.is_err() {
            writer.abort();
        }
    }
}

impl Session {
    fn welcome(&self) {
        let Some(cluster) = self.cluster.upgrade() else { return };
        let nodes =
            cluster.addresses().into_iter().map(|(name, address)| NodeAddress { name, port: address.port() });
        self.outbox.event(&Event::Welcome { node: &self.node.name, nodes: nodes.collect() });
    }

    /// Runs the session's event loop. Returns `true` if the node crashed, and `false` for a graceful close.
    async fn serve(&mut self, stream: &mut SplitStream<WebSocket>) -> bool {
        let mut phase = self.node.phase.subscribe();
        let mut panel_tick = tokio::time::interval(PANEL_INTERVAL);
        panel_tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The phase may have changed since the connection was accepted.
        phase.mark_changed();
        loop {
            tokio::select! {
                frame = stream.next(), if self.in_flight.len() < MAX_IN_FLIGHT => match frame {
                    Some(Ok(Frame::Text(text))) => self.text(&text),
                    Some(Ok(Frame::Binary(frame))) => {
                        if !self.binary(frame) {
                            return false;
                        }
                    }
                    Some(Ok(Frame::Ping(_) | Frame::Pong(_))) => {}
                    Some(Ok(Frame::Close(_)) | Err(_)) | None => return false,
                },
                Some(done) = self.in_flight.next() => self.finish(done),
                _ = panel_tick.tick(), if self.watching.is_some() => self.update_panel(),
                change = phase.changed() => match change.map(|()| *phase.borrow_and_update()) {
                    Ok(Phase::Stopping) => self.outbox.event(&Event::Going),
                    Ok(Phase::Crashed) => return true,
                    Ok(Phase::Closed) | Err(_) => return false,
                    Ok(Phase::Open) => {}
                },
            }
        }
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

    fn failed(&self, re: Option<u64>, why: impl Into<String>) {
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
                self.join_text(re, user, room, (!quiet).then_some(name), after);
            }
            Command::Leave { re, user, room } => {
                self.leave(&Key::Text { user, room });
                self.outbox.event(&Event::Ok { re });
            }
            Command::Say { re, user, name, room, id, text } => {
                self.say(re, room, ChatMessage { id, user, name, text, at: now() })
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

    fn say(&mut self, re: u64, room: Arc<str>, said: ChatMessage) {
        let named = [("room", &room), ("user", &said.user), ("id", &said.id)];
        let fits = check_names(&named).and_then(|()| check_length("name", &said.name)).and_then(|()| {
            let given = said.text.len();
            (1..=MAX_TEXT)
                .contains(&given)
                .then_some(())
                .ok_or(format!("the text has {given} bytes; 1 to {MAX_TEXT} are allowed"))
        });
        let entry = HistoryEntry { origin: self.node.name.clone(), said };
        let payload = match fits.and_then(|()| serde_json::to_vec(&entry).map_err(error_text)) {
            Ok(payload) => Bytes::from(payload),
            Err(why) => return self.failed(Some(re), why),
        };
        let node = self.node.clone();
        self.begin(async move {
            // The broadcast is the faster of the two, and the only one that quiet members get. The message's id
            // keeps a resent message from being stored twice.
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
        let (node, outbox) = (self.node.clone(), self.outbox.clone());
        self.join(Key::Text { user: user.clone(), room: room.clone() }, re, async move {
            let member = TextMember { outbox: outbox.clone(), room: room.clone(), user: user.clone() };
            let _membership = node.muster.join(room_group(&room), member).await?;
            let Some((name, feed)) = visible else { return Ok(Guards { _membership, _visible: None }) };
            let tracked = node.muster.track(room_group(&room), &*user, &*name).await?;
            feed.get_or_try_init(|| Feed::start(&node, room, after, outbox)).await?;
            Ok(Guards { _membership, _visible: Some((tracked, feed)) })
        });
    }

    fn feed(&mut self, room: &Arc<str>) -> SharedFeed {
        self.feeds.get(room).and_then(Weak::upgrade).unwrap_or_else(|| {
            self.feeds.retain(|_, feed| feed.strong_count() > 0);
            let feed = SharedFeed::default();
            self.feeds.insert(room.clone(), Arc::downgrade(&feed));
            feed
        })
    }

    /// Starts or stops a node in a separate task, which completes even if it stops this session's own node.
    fn manage<F>(&mut self, re: u64, work: impl FnOnce(Arc<Cluster>) -> F)
    where
        F: Future<Output = Result<(), super::Failure>> + Send + 'static,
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

    fn join(
        &mut self,
        key: Key,
        re: u64,
        work: impl Future<Output = Result<Guards, super::Failure>> + Send + 'static,
    ) {
        match self.members.get_mut(&key) {
            Some(MemberState::Joined(_)) => self.joined(&key, re),
            Some(MemberState::Joining { requests, left }) => {
                requests.push(re);
                *left = false;
            }
            None => {
                self.members.insert(key.clone(), MemberState::Joining { requests: vec![re], left: false });
                self.begin(async move { Completion::Joined { key, result: work.await.map_err(error_text) } });
            }
        }
    }

    fn joined(&self, key: &Key, re: u64) {
        match key {
            Key::Text { .. } => self.outbox.event(&Event::Ok { re }),
            Key::Binary { user, room } => {
                self.outbox.push_binary(BinaryItem::Joined { user: *user, room: *room })
            }
        }
    }

    fn leave(&mut self, key: &Key) {
        match self.members.get_mut(key) {
            Some(MemberState::Joining { left, .. }) => *left = true,
            Some(MemberState::Joined(_)) => drop(self.members.remove(key)),
            None => {}
        }
    }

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
                self.outbox.push_binary(BinaryItem::Sent { room, number, flooded });
            }
            Completion::BinarySent { room, number, result: Err(why) } => {
                self.outbox.push_binary(BinaryItem::Failed { room, why: format!("message {number}: {why}") });
            }
            Completion::Managed { re, result: Ok(()) } => self.outbox.event(&Event::Ok { re }),
            Completion::Sent { re, result: Err(why) } | Completion::Managed { re, result: Err(why) } => {
                self.failed(Some(re), why);
            }
        }
    }

    fn finish_join(&mut self, key: Key, result: Result<Guards, String>) {
        let Some(MemberState::Joining { requests, left }) = self.members.remove(&key) else { return };
        match result {
            Ok(guards) => {
                // If a leave arrived during the join, it is already acknowledged, and dropping the guards
                // carries it out.
                if !left {
                    self.members.insert(key.clone(), MemberState::Joined(guards));
                }
                requests.iter().for_each(|re| self.joined(&key, *re));
            }
            Err(why) => match key {
                Key::Text { .. } => requests.iter().for_each(|re| self.failed(Some(*re), why.clone())),
                Key::Binary { user, room } => {
                    self.outbox
                        .push_binary(BinaryItem::Failed { room, why: format!("join of user {user}: {why}") });
                }
            },
        }
    }

    /// Executes the commands of a binary frame. Returns `false` if the frame is malformed.
    fn binary(&mut self, mut frame: Bytes) -> bool {
        while !frame.is_empty() {
            match BinaryItem::read(&mut frame) {
                Ok(BinaryItem::Join { user, room }) => {
                    let member = BinaryMember { outbox: self.outbox.clone(), room, user };
                    let muster = self.node.muster.clone();
                    let group = binary_room_group(room);
                    self.join(Key::Binary { user, room }, 0, async move {
                        Ok(Guards { _membership: muster.join(group, member).await?, _visible: None })
                    });
                }
                Ok(BinaryItem::Leave { user, room }) => {
                    self.leave(&Key::Binary { user, room });
                    self.outbox.push_binary(BinaryItem::Left { user, room });
                }
                Ok(BinaryItem::Say { room, number, payload }) => {
                    let muster = self.node.muster.clone();
                    self.begin(async move {
                        let result =
                            muster.broadcast(binary_room_group(room), payload).await.map_err(error_text);
                        Completion::BinarySent { room, number, result }
                    });
                }
                Ok(_) | Err(_) => {
                    self.failed(None, "malformed binary frame");
                    return false;
                }
            }
        }
        true
    }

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

fn binary_room_group(room: u32) -> String {
    room_group(&format!("r{room}"))
}

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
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
