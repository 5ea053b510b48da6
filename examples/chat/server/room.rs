//! A room's history and its list of users: follows them for one websocket, reads older pages and deletes messages.
//!
//! The library keeps both correct through crashes and network cuts, so this module mostly encodes their events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use muster_router::history::{HistoryEvent, HistorySubscription, Position, Start};
use muster_router::presence::{Entry, EntryId, PresenceEvent, WatchOptions, Watcher};
use tokio::sync::mpsc::Sender;
use tokio::task::JoinHandle;

use super::Failure;
use super::cluster::Node;
use super::wire::{Deletion, Event, HistoryEntry, Person, Records, room_group};

/// The number of earlier messages that a new user gets, and the size of an older page.
const BACKLOG: usize = 100;
/// A user who is back within this time, after a refresh or on another node, never leaves the list.
const LEAVE_DELAY: Duration = Duration::from_secs(3);
/// The minimum interval between two lists of users.
const LIST_INTERVAL: Duration = Duration::from_millis(100);

/// The tasks that follow one room for one socket. They end when this is dropped.
pub(crate) struct Feed([JoinHandle<()>; 2]);

impl Drop for Feed {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

impl Feed {
    /// Starts sending the room's messages and lists of users to `events`, encoded as JSON. The messages begin after
    /// `resume`, or else with the last [`BACKLOG`] ones.
    pub(crate) async fn start(
        node: &Node,
        room: Arc<str>,
        resume: Option<Position>,
        events: Sender<String>,
    ) -> Result<Self, Failure> {
        let start = resume.map_or(Start::Last(BACKLOG), Start::After);
        let messages = node.history.subscribe(&*room, start).await?;
        let options = WatchOptions::default().leave_delay(LEAVE_DELAY);
        let users = node.muster.presence(room_group(&room)).watch_with(options).await?;
        Ok(Self([
            super::spawn(send_messages(messages, room.clone(), events.clone())),
            super::spawn(send_users(users, room, events)),
        ]))
    }
}

/// Returns the response to request `re`: the page that precedes `before`.
pub(crate) async fn older(node: &Node, re: u64, room: &str, before: Position) -> Result<String, Failure> {
    let page = node.history.read_before(room, before, BACKLOG).await?;
    let mut records = Records::default();
    for record in &page.messages {
        records.push(record);
    }
    Ok(Event::Older { re, records, more: page.has_more, trimmed: page.reset.is_some() }.encode())
}

/// Erases a message from the history, and tells the clients that have it.
pub(crate) async fn delete(node: &Node, room: &str, deletion: Deletion) -> Result<(), Failure> {
    if let Some((position, entry)) = find(node, room, &deletion.id).await? {
        if entry.said.user != deletion.user {
            return Err("only its sender can delete a message".into());
        }
        node.history.remove(room, position).await?;
    }
    // Pages may also show a message that has expired, or that an interrupted call has removed. The notice goes into
    // the history, because a broadcast would miss the pages that are disconnected now.
    node.history.publish(room, serde_json::to_vec(&deletion)?).await?;
    Ok(())
}

/// Searches the history for a message, from the newest one back.
async fn find(node: &Node, room: &str, id: &str) -> Result<Option<(Position, HistoryEntry)>, Failure> {
    let mut records = node.history.read(room, Start::Last(BACKLOG), BACKLOG).await?.messages;
    while let Some(oldest) = records.first() {
        for record in &records {
            if let Ok(entry) = serde_json::from_slice::<HistoryEntry>(record.payload())
                && *entry.said.id == *id
            {
                return Ok(Some((record.position(), entry)));
            }
        }
        records = node.history.read_before(room, oldest.position(), BACKLOG).await?.messages;
    }
    Ok(None)
}

/// Sends the history's records as `Past` events, each with up to [`BACKLOG`] of those that are ready.
async fn send_messages(mut messages: HistorySubscription, room: Arc<str>, events: Sender<String>) {
    // The first event is sent even if the room is empty, so that the client has a position to resume from.
    let mut position = messages.position();
    let mut next = messages.recv().now_or_never().flatten();
    loop {
        let mut records = Records::default();
        for _ in 0..BACKLOG {
            let Some(HistoryEvent::Message(record)) = &next else { break };
            records.push(record);
            position = record.position();
            next = messages.recv().now_or_never().flatten();
        }
        let _closed = events.send(Event::Past { room: &room, records, position }.encode()).await;
        if next.is_none() {
            next = messages.recv().await;
        }
        match &next {
            Some(HistoryEvent::Message(_)) => {}
            Some(HistoryEvent::Reset(reset)) => {
                let event = Event::Reset { room: &room, cause: reset.cause().to_string() };
                let _closed = events.send(event.encode()).await;
                position = reset.position();
                next = None;
            }
            None => return,
        }
    }
}

/// Sends the whole list of users after each change, at most once per [`LIST_INTERVAL`].
async fn send_users(mut watcher: Watcher, room: Arc<str>, events: Sender<String>) {
    let mut entries = BTreeMap::<EntryId, Entry>::new();
    while let Some(first) = watcher.recv().await {
        for event in std::iter::successors(Some(first), |_| watcher.try_recv()) {
            match event {
                PresenceEvent::Snapshot(all) => {
                    entries = all.entries.into_iter().map(|entry| (entry.id().clone(), entry)).collect();
                }
                PresenceEvent::Join { entry, .. } | PresenceEvent::Update { entry } => {
                    entries.insert(entry.id().clone(), entry);
                }
                PresenceEvent::Leave { entry, .. } => drop(entries.remove(entry.id())),
                _ => {}
            }
        }
        // A user who is moving to another node has two entries for a moment.
        let users: BTreeMap<&str, &Entry> = entries.values().map(|entry| (entry.key(), entry)).collect();
        let mut people: Vec<Person> = users.into_values().map(person).collect();
        people.sort();
        let _closed = events.send(Event::Who { room: &room, people }.encode()).await;
        tokio::time::sleep(LIST_INTERVAL).await;
    }
}

fn person(entry: &Entry) -> Person {
    let name = String::from_utf8_lossy(entry.meta()).into();
    Person { name, user: entry.key().into(), node: entry.node().as_str().into() }
}
