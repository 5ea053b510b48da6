//! Sends a room's history and its list of users to one websocket.
//!
//! The library keeps both correct through crashes and network cuts, so this module only encodes their events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use muster_router::history::{HistoryEvent, HistorySubscription, Position, Start};
use muster_router::presence::{Entry, EntryId, PresenceEvent, Watcher};
use tokio::task::JoinHandle;

use super::Failure;
use super::cluster::Node;
use super::outbox::Outbox;
use super::wire::{Event, HistoryEntry, Person, room_group};

/// The number of earlier messages that a new user gets.
const BACKLOG: usize = 100;
/// The minimum interval between two lists of users.
const LIST_INTERVAL: Duration = Duration::from_millis(100);

/// The tasks that follow one room for one socket. They end when this is dropped.
pub(crate) struct Feed([JoinHandle<()>; 2]);

impl Drop for Feed {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

impl Feed {
    /// Follows the room's messages after `resume`, or else from the recent ones on.
    pub(crate) async fn start(
        node: &Node,
        room: Arc<str>,
        resume: Option<Position>,
        outbox: Arc<Outbox>,
    ) -> Result<Self, Failure> {
        let start = resume.map_or(Start::Last(BACKLOG), Start::After);
        let messages = node.history.subscribe(&*room, start).await?;
        let users = node.muster.presence(room_group(&room)).watch().await?;
        Ok(Self([
            super::spawn(send_messages(messages, room.clone(), outbox.clone())),
            super::spawn(send_users(users, room, outbox)),
        ]))
    }
}

async fn send_messages(mut messages: HistorySubscription, room: Arc<str>, outbox: Arc<Outbox>) {
    // The first event is sent even if the room is empty, so that the client has a position to resume from.
    let mut said: Vec<HistoryEntry> = Vec::new();
    let mut position = messages.position();
    loop {
        let mut next = None;
        if said.len() < BACKLOG {
            next = messages.recv().now_or_never().flatten();
        }
        if !matches!(next, Some(HistoryEvent::Message(_))) {
            outbox.event(&Event::Past { room: &room, said: std::mem::take(&mut said), position });
        }
        let event = match next {
            Some(event) => event,
            None => match messages.recv().await {
                Some(event) => event,
                None => return,
            },
        };
        position = event.position();
        match event {
            HistoryEvent::Message(message) => said.extend(serde_json::from_slice(message.payload()).ok()),
            HistoryEvent::Reset(reset) => {
                outbox.event(&Event::Reset { room: &room, cause: reset.cause().to_string() });
            }
        }
    }
}

async fn send_users(mut watcher: Watcher, room: Arc<str>, outbox: Arc<Outbox>) {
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
        outbox.event(&Event::Who { room: &room, people });
        tokio::time::sleep(LIST_INTERVAL).await;
    }
}

fn person(entry: &Entry) -> Person {
    let name = String::from_utf8_lossy(entry.meta()).into();
    Person { name, user: entry.key().into(), node: entry.node().as_str().into() }
}
