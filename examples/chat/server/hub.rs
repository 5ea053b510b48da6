//! Cluster-wide presence and recent history for each room, built on broadcasts.
//!
//! A node runs one hub for each room in which it has visible users. Presence is soft state: the hub
//! broadcasts its *complete* user list on every change and periodically, versioned by (incarnation, sequence
//! number). Receivers keep the highest version per node, so a lost, repeated or reordered list does no harm.
//! A node's list is discarded when that node disconnects.
//!
//! A new hub requests the lists of the other hubs, whose responses include their history.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Failure;
use super::cluster::{Message, Muster, NodeId, Phase};
use super::outbox::Outbox;
use super::wire::{ChatMessage, Event, HistoryEntry, Person, presence_group, room_group};

/// Maximum number of messages in a room's history.
const HISTORY_LEN: usize = 100;
/// Maximum bytes of message text in a room's history.
const HISTORY_BYTES: usize = 128 * 1024;
/// Minimum interval between announcements of the user list.
const MIN_ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);
/// An unchanged list is announced again after this interval, in case a hub missed it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a hub retries after failing to join its groups.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A message between the hubs of a room.
#[derive(Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
enum HubMessage {
    /// Requests the user list and history of every other hub.
    Ask,
    /// The sender's complete list of (user, display name), and possibly its history.
    Here {
        /// Sequence number of the list. It starts again in each new hub task.
        number: u64,
        people: Vec<(Arc<str>, Arc<str>)>,
        #[serde(default)]
        past: Vec<HistoryEntry>,
    },
}

/// The hubs of one node.
pub(crate) struct Hubs {
    name: Arc<str>,
    muster: Muster,
    phase: watch::Receiver<Phase>,
    rooms: Rooms,
}

type Rooms = Arc<Mutex<HashMap<Arc<str>, Arc<Hub>>>>;

#[derive(Default)]
struct Hub {
    state: Mutex<HubState>,
    changed: Notify,
}

/// A user's display name, and the outbox of the user's session.
type LocalUser = (Arc<str>, Arc<Outbox>);

#[derive(Default)]
struct HubState {
    /// The users on this node, by session id and user id.
    users: BTreeMap<(u64, Arc<str>), LocalUser>,
    /// Sessions that need the history and the full user list.
    needs_snapshot: HashSet<u64>,
    /// The cluster-wide user list that was last sent to the sessions.
    last_sent: Vec<Person>,
    past: VecDeque<HistoryEntry>,
}

impl Hubs {
    pub(crate) fn new(name: Arc<str>, muster: Muster, phase: watch::Receiver<Phase>) -> Self {
        Self { name, muster, phase, rooms: Arc::default() }
    }

    /// Adds a user to the room's presence, starting a hub if needed. The hub then sends the history and the
    /// user list to the session.
    pub(crate) fn enter(
        &self,
        room: &Arc<str>,
        session: u64,
        user: Arc<str>,
        name: Arc<str>,
        outbox: Arc<Outbox>,
    ) {
        let mut rooms = self.rooms.lock();
        let hub = rooms.entry(room.clone()).or_insert_with(|| {
            let hub = Arc::new(Hub::default());
            let task = HubTask {
                node: self.name.clone(),
                muster: self.muster.clone(),
                room: room.clone(),
                hub: hub.clone(),
                remote_lists: BTreeMap::new(),
                number: 0,
                new: true,
            };
            super::spawn(task.run(self.rooms.clone(), self.phase.clone()));
            hub
        });
        let mut local = hub.state.lock();
        local.users.insert((session, user), (name, outbox));
        local.needs_snapshot.insert(session);
        drop(local);
        hub.changed.notify_one();
    }

    /// Adds a local message to the history before it is broadcast. The hub normally receives the broadcast
    /// too, but a new hub may not have subscribed yet.
    pub(crate) fn record_local(&self, room: &Arc<str>, said: &ChatMessage) {
        let hub = self.rooms.lock().get(room).cloned();
        if let Some(hub) = hub {
            insert(
                &mut hub.state.lock().past,
                HistoryEntry { origin: self.name.clone(), said: said.clone() },
            );
        }
    }

    /// Removes a user from the room's presence.
    pub(crate) fn leave(&self, room: &Arc<str>, session: u64, user: &Arc<str>) {
        let hub = self.rooms.lock().get(room).cloned();
        if let Some(hub) = hub {
            hub.state.lock().users.remove(&(session, user.clone()));
            hub.changed.notify_one();
        }
    }
}

/// The latest user list of another node, with its version.
struct RemoteList {
    incarnation: u64,
    number: u64,
    people: Vec<(Arc<str>, Arc<str>)>,
}

struct HubTask {
    node: Arc<str>,
    muster: Muster,
    room: Arc<str>,
    hub: Arc<Hub>,
    remote_lists: BTreeMap<NodeId, RemoteList>,
    number: u64,
    /// True until the first announcement.
    new: bool,
}

impl HubTask {
    async fn run(mut self, rooms: Rooms, phase: watch::Receiver<Phase>) {
        loop {
            let result = self.serve().await;
            let stopping = *phase.borrow() != Phase::Open;
            {
                // `Hubs::enter` takes this lock too, so no user can enter between the check and the removal.
                let mut rooms = rooms.lock();
                if stopping || self.hub.state.lock().users.is_empty() {
                    rooms.remove(&self.room);
                    return;
                }
            }
            if let Err(error) = result {
                eprintln!("{}: restarting presence tracking for room {:?}: {error}", self.node, self.room);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn serve(&mut self) -> Result<(), Failure> {
        // Subscribe before sending the request. Otherwise a response could be missed.
        let mut presence = self.muster.subscribe(presence_group(&self.room)).await?;
        let mut said = self.muster.subscribe(room_group(&self.room)).await?;
        let mut views = self.muster.changes();
        self.broadcast(&HubMessage::Ask).await;
        let mut announced_at = Instant::now();
        let mut due = Some(announced_at);
        loop {
            let wake = due.unwrap_or(announced_at + REFRESH_INTERVAL);
            tokio::select! {
                message = presence.recv() => {
                    self.handle_hub_message(&message.ok_or("the node has stopped")?).await;
                }
                message = said.recv() => self.record_message(&message.ok_or("the node has stopped")?),
                () = self.hub.changed.notified() => {
                    due = Some(due.unwrap_or((announced_at + MIN_ANNOUNCE_INTERVAL).max(Instant::now())));
                }
                change = views.changed() => {
                    change.map_err(|_| "the node has stopped")?;
                    // A node may have joined that does not have this hub's list.
                    due = Some(due.unwrap_or((announced_at + MIN_ANNOUNCE_INTERVAL).max(Instant::now())));
                }
                () = tokio::time::sleep_until(wake) => {
                    announced_at = Instant::now();
                    due = None;
                    if self.announce().await {
                        return Ok(());
                    }
                }
            }
            self.update_sessions();
        }
    }

    /// Broadcasts the local user list. Returns `true` if it is empty, in which case the hub may stop.
    async fn announce(&mut self) -> bool {
        let people = user_list(&self.hub.state.lock());
        let empty = people.is_empty();
        // The first announcement includes the history, for hubs whose request came before this one
        // subscribed.
        let first = std::mem::replace(&mut self.new, false);
        let past = if first { self.hub.state.lock().past.iter().cloned().collect() } else { Vec::new() };
        self.number += 1;
        self.broadcast(&HubMessage::Here { number: self.number, people, past }).await;
        empty
    }

    async fn broadcast(&self, hub_message: &HubMessage) {
        // Errors are ignored, because every hub repeats its list periodically.
        if let Ok(bytes) = serde_json::to_vec(hub_message) {
            let _best_effort = self.muster.broadcast(presence_group(&self.room), bytes).await;
        }
    }

    async fn handle_hub_message(&mut self, message: &Message) {
        let from = &message.id().origin;
        if from.node.as_str() == &*self.node {
            return;
        }
        let Ok(hub_message) = serde_json::from_slice::<HubMessage>(message.payload()) else { return };
        match hub_message {
            HubMessage::Ask => {
                let (people, past) = {
                    let local = self.hub.state.lock();
                    (user_list(&local), local.past.iter().cloned().collect())
                };
                self.number += 1;
                let answer = HubMessage::Here { number: self.number, people, past };
                if let Ok(bytes) = serde_json::to_vec(&answer) {
                    let asker = from.node.clone();
                    let _best_effort =
                        self.muster.send_to_node(asker, presence_group(&self.room), bytes).await;
                }
            }
            HubMessage::Here { number, people, past } => {
                let incarnation = from.incarnation.get();
                let known = self.remote_lists.get(&from.node).map(|other| (other.incarnation, other.number));
                if known < Some((incarnation, number)) {
                    self.remote_lists.insert(from.node.clone(), RemoteList { incarnation, number, people });
                }
                self.merge_history(past);
            }
        }
    }

    fn record_message(&mut self, message: &Message) {
        if let Ok(said) = serde_json::from_slice::<ChatMessage>(message.payload()) {
            let origin = message.id().origin.node.as_str().into();
            insert(&mut self.hub.state.lock().past, HistoryEntry { origin, said });
        }
    }

    /// Merges another hub's history. If the local history grows, it is sent to all sessions again, and
    /// clients drop the duplicates by id.
    fn merge_history(&mut self, past: Vec<HistoryEntry>) {
        let mut local = self.hub.state.lock();
        let before = local.past.len();
        past.into_iter().for_each(|past| insert(&mut local.past, past));
        if local.past.len() != before {
            local.needs_snapshot = local.users.keys().map(|(session, _)| *session).collect();
        }
    }

    /// Discards the lists of disconnected nodes, and sends presence and history updates to the local
    /// sessions.
    fn update_sessions(&mut self) {
        let connected = self.muster.connected();
        self.remote_lists.retain(|node, other| {
            connected.iter().any(|peer| peer.node == *node && peer.incarnation.get() == other.incarnation)
        });
        let mut local = self.hub.state.lock();
        let mut people = HashMap::new();
        for (node, other) in &self.remote_lists {
            let node: Arc<str> = node.as_str().into();
            people
                .extend(other.people.iter().map(|(user, name)| (user.clone(), (name.clone(), node.clone()))));
        }
        // A user who is moving is briefly on two nodes. The local entry wins.
        for ((_, user), (name, _)) in &local.users {
            people.insert(user.clone(), (name.clone(), self.node.clone()));
        }
        let mut people: Vec<_> =
            people.into_iter().map(|(user, (name, node))| Person { name, user, node }).collect();
        people.sort();
        let changed = people != local.last_sent;
        let needs_snapshot = std::mem::take(&mut local.needs_snapshot);
        let mut done = HashSet::new();
        for ((session, _), (_, outbox)) in &local.users {
            if !done.insert(*session) {
                continue;
            }
            if needs_snapshot.contains(session) {
                outbox.event(&Event::Past { room: &self.room, said: local.past.iter().collect() });
            }
            if changed || needs_snapshot.contains(session) {
                outbox.event(&Event::Who { room: &self.room, people: people.clone() });
            }
        }
        local.last_sent = people;
    }
}

fn user_list(local: &HubState) -> Vec<(Arc<str>, Arc<str>)> {
    let unique: HashMap<_, _> =
        local.users.iter().map(|((_, user), (name, _))| (user.clone(), name.clone())).collect();
    unique.into_iter().collect()
}

/// Inserts a message in timestamp order unless its id is known, and evicts the oldest beyond the limits.
fn insert(past: &mut VecDeque<HistoryEntry>, new: HistoryEntry) {
    if past.iter().any(|old| old.said.id == new.said.id) {
        return;
    }
    let place = past.partition_point(|old| (old.said.at, &old.said.id) < (new.said.at, &new.said.id));
    past.insert(place, new);
    let mut bytes: usize = past.iter().map(|old| old.said.text.len()).sum();
    while past.len() > HISTORY_LEN || (bytes > HISTORY_BYTES && past.len() > 1) {
        bytes -= past.pop_front().map_or(0, |old| old.said.text.len());
    }
}
