//! The task that reports one group's presence to this node's clients. It runs while the group has such clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use muster_router::Muster;
use muster_router::presence::{PresenceEvent, WatchOptions, Watcher};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::super::Feed;
use super::super::node::conceal;
use super::super::wire::{Address, Failure};
use super::queue;
use super::roster::Roster;

/// The pause after a diff, for each client that got it. It is many times the cost of a write to a socket, so that a
/// room's diffs take a small share of a core however often the group changes.
const PAUSE_PER_CLIENT: Duration = Duration::from_micros(250);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// With fewer clients, a new one ends the pause, so that its state is up to date. With more, it gets the state of the
/// last diff, which the clients of a burst share, and the rest with the next diff.
const SMALL_ROOM: usize = 64;
/// The most events in one diff. A watcher's queue holds fewer, so one diff can empty it.
const MAX_BATCH: usize = 1 << 15;

/// Adds clients to a room. The room ends when its last handle is dropped.
type RoomHandle = mpsc::Sender<queue::Sender>;
/// The running rooms, by group.
type Directory = Mutex<HashMap<String, mpsc::WeakSender<queue::Sender>>>;

/// The rooms of a node.
pub(crate) struct Rooms {
    muster: Muster,
    options: WatchOptions,
    directory: Arc<Directory>,
}

impl Rooms {
    pub(crate) fn new(muster: Muster, leave_delay: Duration) -> Self {
        Self { muster, options: WatchOptions::default().leave_delay(leave_delay), directory: Arc::default() }
    }

    /// Returns the state of `group` and then its diffs, for the channel at `address`.
    pub(crate) async fn watch(&self, group: &str, address: Address) -> Result<Feed, Failure> {
        // Start a watcher even if the room exists. A node's watchers share a replica, so afterwards the room's watcher
        // too has every change that finished before this join.
        let watcher = self.muster.presence(group).watch_with(self.options).await.map_err(conceal)?;
        let room = self.find_or_open(group, watcher);
        let (sender, mut receiver) = queue::channel();
        room.send(sender).await.map_err(|_| "this node has stopped")?;
        let items = stream::poll_fn(move |context| {
            let _keeps_the_room_open = &room;
            receiver.poll_recv(context)
        });
        let frames = items.map(move |item| Ok(address.frame(item.event, item.payload)));
        let end = stream::iter([Err("presence changes are missing".into())]);
        Ok(frames.chain(end).boxed())
    }

    fn find_or_open(&self, group: &str, watcher: Watcher) -> RoomHandle {
        let mut directory = self.directory.lock();
        if let Some(handle) = directory.get(group).and_then(mpsc::WeakSender::upgrade) {
            return handle;
        }
        let (handle, arrivals) = mpsc::channel(SMALL_ROOM);
        directory.insert(group.into(), handle.downgrade());
        let room = Room {
            group: group.into(),
            directory: self.directory.clone(),
            watcher,
            roster: Roster::default(),
            clients: Vec::new(),
            paused_until: Instant::now(),
        };
        tokio::spawn(room.run(arrivals));
        handle
    }
}

struct Room {
    group: String,
    directory: Arc<Directory>,
    watcher: Watcher,
    roster: Roster,
    clients: Vec<queue::Sender>,
    paused_until: Instant,
}

impl Room {
    async fn run(mut self, mut arrivals: mpsc::Receiver<queue::Sender>) {
        loop {
            tokio::select! {
                event = self.next_event() => match event {
                    Some(event) => self.send_diff(Some(event)),
                    None => break,
                },
                client = arrivals.recv() => match client {
                    Some(client) => self.admit(client),
                    None => break,
                },
            }
        }
        let mut directory = self.directory.lock();
        // A new room of the group may have replaced this one.
        if directory.get(&self.group).is_some_and(|handle| handle.strong_count() == 0) {
            directory.remove(&self.group);
        }
    }

    /// Waits for the end of the pause, and then for a change. Cancel safe.
    async fn next_event(&mut self) -> Option<PresenceEvent> {
        sleep_until(self.paused_until).await;
        self.watcher.recv().await
    }

    /// Sends the state to a new client, and adds it to the recipients of diffs.
    fn admit(&mut self, client: queue::Sender) {
        self.clients.retain(|client| !client.is_closed());
        if self.clients.len() < SMALL_ROOM {
            self.send_diff(None);
        }
        if client.send_state(self.roster.state()) {
            self.clients.push(client);
        }
    }

    /// Sends `first` and all events that wait in the watcher as one diff, and starts a pause.
    fn send_diff(&mut self, first: Option<PresenceEvent>) {
        let waiting = std::iter::from_fn(|| self.watcher.try_recv()).take(MAX_BATCH);
        let Some(diff) = self.roster.apply(first.into_iter().chain(waiting)) else { return };
        self.clients.retain(|client| client.send_diff(diff.clone()));
        let count = u32::try_from(self.clients.len()).unwrap_or(u32::MAX);
        self.paused_until = Instant::now() + MAX_PAUSE.min(PAUSE_PER_CLIENT * count);
    }
}
