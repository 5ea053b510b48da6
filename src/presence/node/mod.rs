//! The presence protocol, as a sans-IO state machine.
//!
//! Each node *owns* its entries and streams them to the nodes that watch their group. A *directory*, chosen
//! per group by rendezvous hashing over the connected nodes, introduces the two:
//!
//! ```text
//!   owner ── Register ──▶ directory ◀── Watch ─── watching node
//!     ▲ │                     └──────── Owners ──────▶ │ ▲
//!     └─┼──────────────── Subscribe ───────────────────┘ │
//!       └───────────────── Changes ──────────────────────┘
//! ```
//!
//! All state about a peer belongs to one session and ends with it, so there are no tombstones or leases. A
//! subscription does not depend on the directory that led to it, so a change of directory moves no entries.
//!
//! # Terms
//! - A *placement* is a hash of the nodes that one node is connected to. Equal placements choose the same directories.
//! - A *feed* sends an owner's entries and their changes to one watching node, which calls its subscription a *source*.
//! - A *replica* is a watching node's copy of a group. A *view* of it serves the watchers with one leave delay, and
//!   adds the *departed* entries, whose leave it still delays. A new view *recalls* those from other nodes.
//! - A *round* brings a new watcher up to date: a *lookup* at the directory, and then a confirmation from each node
//!   that may have entries. A *query* asks the same nodes one question, without subscribing.
//! - A *listener* is a node with a *stream* of group events (a `GroupWatcher`). Its *rank* is its fitness to report
//!   them, which is lower if it does not reach all nodes. One listener is each group's *reporter*.
//! - A *tenure* is the period in which a node has entries in a group. The reporter turns tenures into `Occupied` and
//!   `Vacated` events, and *concludes* an ended one by telling the owner that it needs no further report.
//! - A *backup* keeps a copy of a tenure in case the owner fails. Reporter and backup are its *keepers*. A keeper
//!   *adopts* a tenure by making it an ended one of its own, so that the group is still checked for being empty. A
//!   *notice* tells a node its role in a tenure.
//!
//! # Why a lookup misses no owner
//!
//! Nodes whose connections differ may choose different directories. So each batch can carry a *promise*: "you
//! have all the registrations that this placement assigns to you". A directory answers a lookup with its
//! owners plus the nodes that have not promised the watcher's placement, and the watcher asks all of them. An
//! owner keeps its promises: the first `track` of a group returns only when the directory has acknowledged
//! the registration and the promises of earlier placements are withdrawn.
//!
//! An owner cannot withdraw a promise from a directory that it has lost, and that directory may not have
//! noticed yet. So the watcher also asks the nodes that have not promised its placement to the watcher
//! itself.
//!
//! # Why a watcher finds every later owner
//!
//! If both have the same placement, they meet at the same directory. If their placements differ for two ticks, as when
//! some pair of nodes cannot connect, their link becomes *direct*: the watcher subscribes to that node for all its
//! groups, without asking a directory.
//!
//! # Why a result names the nodes out of reach
//!
//! A peer that is connected to a node which this one cannot reach has another placement, so every round and query asks
//! it. It sends its list of peers ahead of its reply.

mod delay;
mod directory;
mod link_map;
mod links;
mod log;
pub(crate) mod message;
mod owner;
mod query;
mod records;
mod replica;
mod reporter;
mod rooms;
mod rules;
mod tenure;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::directory::Directory;
pub(crate) use self::links::{LinkId, link_id};
use self::links::{Links, Topic};
use self::message::{Batch, Message, Rank};
use self::owner::Owner;
pub(crate) use self::query::Outcome;
use self::query::Queries;
use self::replica::Replica;
use self::reporter::Reporter;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
pub use self::rules::Mutation;
pub(crate) use self::rules::Rules;
use self::tenure::Tenures;
use super::types::{Count, PresenceEvent, Record};
use crate::node::id_map::IdMap;
use crate::types::{Group, NodeId, Peer};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// A batch ends with the message or change that reaches this size.
    pub(crate) batch_bytes: usize,
    /// The limit on a group's unread diffs.
    pub(crate) log_bytes: usize,
    /// The limit on the entries whose leave one view delays.
    pub(crate) departed_bytes: usize,
    /// The limit on the groups whose report as vacated is outstanding.
    pub(crate) vacancy_bytes: usize,
    pub(crate) rules: Rules,
}

impl Default for Settings {
    fn default() -> Self {
        // Every transport carries a group name plus 64 KiB, which leaves space for a batch's last change.
        Self {
            batch_bytes: 48 << 10,
            log_bytes: 1 << 20,
            departed_bytes: 16 << 20,
            vacancy_bytes: 64 << 20,
            rules: Rules::all(),
        }
    }
}

/// Work for the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Call [`Node::poll_batch`] for this link until it returns `None`.
    Transmit(LinkId),
    /// The entry with this number has become visible, or the watcher or query with this number can make progress.
    Wake(u64),
    /// Call [`Node::handle_tick`] periodically while [`Node::needs_tick`] is true.
    Tick,
    /// Call [`Node::handle_time`] at [`Node::next_deadline`], which may have changed.
    Deadline,
}

/// Whether the watchers' leave delays apply to the removal of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    Delayed,
    Immediate,
}

/// The presence state of one node. Its methods are commands of the application, `handle_*` inputs and
/// `poll_*` outputs. The caller drains [`Node::poll_effects`] after each.
#[derive(Debug)]
pub(crate) struct Node {
    links: Links,
    owner: Owner,
    directory: Directory,
    replicas: BTreeMap<Group, Box<Replica>>,
    queries: Queries,
    /// The outcomes that the application has not taken, by query.
    outcomes: IdMap<Outcome>,
    tenures: Tenures,
    reporter: Reporter,
}

// Commands.
impl Node {
    pub(crate) fn new(me: Peer, settings: Settings) -> Self {
        Self {
            links: Links::new(me, settings),
            owner: Owner::default(),
            directory: Directory::default(),
            replicas: BTreeMap::new(),
            queries: Queries::default(),
            outcomes: IdMap::default(),
            tenures: Tenures::default(),
            reporter: Reporter::default(),
        }
    }

    /// Returns the number of per-group records in all roles, not counting entries and tenures.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "read by the simulator"))]
    pub(crate) fn state_len(&self) -> usize {
        let rooms = self.queries.open.len() + self.outcomes.len() + self.reporter.len();
        self.owner.len() + self.directory.len() + self.replicas.len() + self.links.timers.len() + rooms
    }

    /// Returns the number of tenures, which only a reporter can conclude.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "read by the simulator"))]
    pub(crate) fn tenures_len(&self) -> usize {
        self.tenures.len()
    }

    /// Adds an entry. Returns the stored name of the group, which guards share, and the entry's number.
    pub(crate) fn track(&mut self, group: Group, record: Record) -> (Group, u64) {
        self.links.activate();
        let number = self.links.next_number();
        let record = self.links.records.share(record);
        let group = self.owner.insert(&mut self.links, group, number, record);
        self.tenures.begin(&mut self.links, &group, false);
        (group, number)
    }

    /// True if a round that starts now, on any connected node, finds this node's entries of `group`, and
    /// their tenure has a backup.
    pub(crate) fn is_visible(&self, group: &Group) -> bool {
        self.owner.is_visible(group) && self.tenures.awaited(group).is_none()
    }

    /// Returns the nodes that keep `group` from becoming visible.
    pub(crate) fn awaited(&self, group: &Group) -> Vec<NodeId> {
        let mut nodes =
            if self.owner.is_visible(group) { Vec::new() } else { self.owner.awaited(&self.links, group) };
        let backup = self.tenures.awaited(group).and_then(|id| self.links.all.get(&id));
        if let Some(link) = backup
            && !nodes.contains(&link.peer.node)
        {
            nodes.push(link.peer.node.clone());
        }
        nodes
    }

    pub(crate) fn update(&mut self, group: &Group, number: u64, meta: Box<[u8]>) {
        self.owner.update(&mut self.links, group, number, meta);
    }

    pub(crate) fn untrack(&mut self, group: &Group, number: u64, removal: Removal) {
        self.owner.remove(&mut self.links, group, number, removal);
        if self.owner.count(group) == 0 {
            self.tenures.end(&mut self.links, group);
        }
    }

    pub(crate) fn untrack_all(&mut self) {
        for group in self.owner.groups() {
            self.tenures.end(&mut self.links, group);
        }
        self.owner.remove_all(&mut self.links);
    }

    /// Adds a watcher with this leave delay, starts its round and returns its number.
    pub(crate) fn watch(&mut self, group: &Group, delay: Duration) -> u64 {
        self.links.activate();
        let watcher = self.links.next_number();
        let create = || Box::new(Replica::new(&self.links, group.clone(), watcher));
        let replica = self.replicas.entry(group.clone()).or_insert_with(create);
        replica.add_watcher(&mut self.links, watcher, delay);
        watcher
    }

    pub(crate) fn unwatch(&mut self, group: &Group, watcher: u64) {
        self.replica(group, |replica, links| replica.remove_watcher(links, watcher));
        self.drop_if_unused(group);
    }

    /// Drops the group's replica and ends its subscriptions, once it has no watcher and no delayed view.
    fn drop_if_unused(&mut self, group: &Group) {
        if self.replica(group, |replica, links| replica.close_if_unused(links)) == Some(true) {
            self.replicas.remove(group);
        }
    }

    /// True until the watcher's round has ended. Its events must not be polled before then.
    pub(crate) fn is_starting(&self, group: &Group, watcher: u64) -> bool {
        self.replicas.get(group).is_some_and(|replica| replica.is_starting(watcher))
    }

    /// Returns a number that grows while owners send their first entries of `group`. A waiting watcher uses it to tell
    /// a long transfer from a stalled one.
    pub(crate) fn load_progress(&self, group: &Group) -> u64 {
        self.replicas.get(group).map_or(0, |replica| replica.load_progress)
    }

    /// Makes the group's rounds ask every peer instead of waiting for the directory.
    pub(crate) fn skip_lookup(&mut self, group: &Group) {
        self.replica(group, |replica, links| {
            replica.skip_lookup(links);
            replica.advance(links);
        });
    }

    /// Ends a watcher's round without the confirmations that are outstanding.
    pub(crate) fn finish_round(&mut self, group: &Group, watcher: u64) {
        self.replica(group, |replica, links| replica.finish_round(links, watcher));
    }

    /// Counts the entries, for a watcher that has not taken its first snapshot.
    pub(crate) fn count(&self, group: &Group, watcher: u64) -> Option<Count> {
        self.replicas.get(group).map(|replica| replica.count(watcher))
    }

    /// Returns the entries that a snapshot of `watcher` would have.
    #[cfg(feature = "websocket")]
    pub(crate) fn entries(&self, group: &Group, watcher: u64) -> Vec<super::Entry> {
        self.replicas.get(group).map(|replica| replica.entries(&self.links, watcher)).unwrap_or_default()
    }

    /// Returns this node's entry `number`, if the group's watchers have it.
    #[cfg(feature = "websocket")]
    pub(crate) fn own_entry(&self, group: &Group, number: u64) -> Option<super::Entry> {
        self.replicas.get(group)?.entry(self.links.me, number)
    }

    #[cfg(feature = "websocket")]
    pub(crate) fn owns(&self, group: &Group, number: u64) -> bool {
        self.owner.has_entry(group, number)
    }

    fn replica<R>(&mut self, group: &Group, act: impl FnOnce(&mut Replica, &mut Links) -> R) -> Option<R> {
        self.replicas.get_mut(group).map(|replica| act(replica, &mut self.links))
    }
}

// Inputs.
impl Node {
    pub(crate) fn handle_peer_up(&mut self, peer: Peer) {
        let id = link_id(&peer);
        self.handle_peer_down(id);
        self.links.add(peer);
        self.link_changed(id);
        self.greet(id);
        self.tenures.move_to_keepers(&mut self.links);
        self.pass_on();
    }

    /// Advances the clock of the leave delays. Call it before each other input or command.
    pub(crate) fn handle_time(&mut self, now: Duration) {
        self.links.now = self.links.now.max(now);
        while let Some((_, group)) = self.links.timers.first().filter(|(due, _)| *due <= now).cloned() {
            self.links.timers.pop_first();
            self.replica(&group, Replica::handle_timeout);
            self.drop_if_unused(&group);
        }
        if self.reporter.next_deadline().is_some_and(|until| until <= now) {
            self.reporter.handle_time(&mut self.links, &mut self.queries);
            self.pass_on();
        }
    }

    /// Removes the state of a peer. The rounds and queries that waited for it name it as missing.
    pub(crate) fn handle_peer_down(&mut self, id: LinkId) {
        let Some(peer) = self.links.remove(id) else { return };
        self.directory.handle_link_down(&mut self.links, id);
        for replica in self.replicas.values_mut() {
            replica.handle_link_down(&mut self.links, id, &peer.node);
        }
        self.link_changed(id);
        self.queries.handle_link_down(&mut self.links, id, &peer.node);
        if self.links.rank(id) != Rank::Closed {
            self.handle_rank(id, Rank::Closed);
        }
        self.tenures.move_to_keepers(&mut self.links);
        self.adopt_from(id);
        self.pass_on();
    }

    /// Moves the registrations and watches whose directory has changed because the link `id` was added or removed.
    fn link_changed(&mut self, id: LinkId) {
        self.owner.handle_link_change(&mut self.links, id);
        for replica in self.replicas.values_mut() {
            replica.handle_link_change(&mut self.links, id);
        }
    }

    /// Replaces the set of peers whose links make no progress. Rounds do not wait for them.
    pub(crate) fn handle_suspects(&mut self, suspects: &[Peer]) {
        for link in self.links.all.values_mut() {
            link.suspect = suspects.contains(&link.peer);
        }
        for replica in self.replicas.values_mut() {
            replica.advance(&mut self.links);
        }
        self.queries.advance_all(&mut self.links);
        self.pass_on();
    }

    /// Subscribes directly to the peers whose placement has differed for two ticks, ends that for those that agree
    /// again, and repeats the counts that must precede a `Vacated` event.
    pub(crate) fn handle_tick(&mut self) {
        for id in self.links.tick() {
            for replica in self.replicas.values_mut() {
                replica.reconcile(&mut self.links, id);
            }
        }
        self.reporter.handle_tick(&mut self.links, &mut self.queries);
        self.pass_on();
    }

    /// Applies a batch, unless it is a retransmission. The caller acknowledges it in both cases.
    pub(crate) fn handle_batch(&mut self, from: LinkId, batch: &Batch) {
        let applies_duplicates = self.links.breaks(Mutation::DuplicateApplied);
        let Some(link) = self.links.all.get_mut(&from) else { return };
        if batch.seq <= link.received && !applies_duplicates {
            return;
        }
        link.received = batch.seq;
        self.links.activate();
        self.links.handle_promise(from, batch.promise);
        for (group, message) in &batch.messages {
            self.handle_message(from, group, message);
        }
        self.pass_on();
    }

    fn handle_message(&mut self, from: LinkId, group: &Group, message: &Message) {
        let links = &mut self.links;
        match message {
            Message::Register => self.directory.handle_registration(links, from, group, true),
            Message::Unregister => self.directory.handle_registration(links, from, group, false),
            Message::Watch(lookup) => self.directory.handle_watch(links, from, group, *lookup),
            Message::Unwatch => self.directory.handle_unwatch(from, group),
            Message::Subscribe { id, round } => {
                links.offer_peers(from);
                self.owner.handle_subscribe(links, from, group, *id, *round);
            }
            Message::Unsubscribe => self.owner.handle_unsubscribe(from, group),
            Message::Owners { owners, answer } => {
                self.replica(group, |replica, links| {
                    replica.handle_owners(links, from, owners, answer.as_ref())
                });
            }
            Message::Changes { id, changes, synced } => {
                self.replica(group, |replica, links| {
                    replica.handle_changes(links, from, *id, changes, &[], *synced)
                });
            }
            Message::Leaves { id, changes, left, synced } => {
                self.replica(group, |replica, links| {
                    replica.handle_changes(links, from, *id, changes, left, *synced)
                });
            }
            Message::Peers(placement, peers) => links.handle_peers(from, *placement, peers),
            Message::Ask(id, question) => {
                if let Some(link) = links.all.get_mut(&from) {
                    link.questions.insert(*id, question.clone());
                }
                links.offer_peers(from);
                links.mark(from, Topic::Reply(*id), group);
            }
            Message::Reply(id, reply) => self.queries.handle_reply(links, from, *id, reply),
            Message::Listening(rank) => self.handle_rank(from, *rank),
            Message::Tenure(notice) => self.handle_notice(from, group, *notice),
            Message::Concluded(number) => self.tenures.handle_concluded(links, from, group, *number),
            Message::Repeat => self.reporter.repeat(links, |_, _| true),
        }
    }

    /// Handles the acknowledgement of the batch in flight to `from`.
    pub(crate) fn handle_ack(&mut self, from: LinkId) {
        if let Some(batch) = self.links.all.get_mut(&from).and_then(|link| link.in_flight.take()) {
            self.owner.handle_ack(&mut self.links, from, &batch.messages);
            self.tenures.handle_ack(&mut self.links, from, &batch.messages);
            self.pass_on();
        }
    }
}

// Outputs.
impl Node {
    pub(crate) fn poll_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.links.effects)
    }

    pub(crate) fn needs_tick(&self) -> bool {
        self.links.needs_tick() || self.reporter.needs_tick()
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let of_watchers = self.links.timers.first().map(|(due, _)| *due);
        of_watchers.into_iter().chain(self.reporter.next_deadline()).min()
    }

    /// Returns a watcher's next event. After `None`, an [`Effect::Wake`] announces the next one.
    pub(crate) fn poll_event(&mut self, group: &Group, watcher: u64) -> Option<PresenceEvent> {
        self.replica(group, |replica, links| replica.poll_event(links, watcher))?
    }

    /// True if topics are queued for a peer and no batch is in flight, so that [`Node::poll_batch`] is about to be called.
    pub(crate) fn has_next_batch(&self, to: LinkId) -> bool {
        self.links.all.get(&to).is_some_and(|link| link.has_next_batch())
    }

    /// Returns the batch to send to a peer. It is the same batch until [`Node::handle_ack`].
    pub(crate) fn poll_batch(&mut self, to: LinkId) -> Option<Arc<Batch>> {
        let link = self.links.all.get(&to)?;
        if let Some(batch) = &link.in_flight {
            return Some(batch.clone());
        }
        let mut messages = Vec::new();
        let mut budget = self.links.settings.batch_bytes;
        if let Some(peers) = self.links.poll_peers(to) {
            budget = budget.saturating_sub(peers.max_len());
            messages.push((Group::from(""), peers));
        }
        while budget > 0 {
            let Some((topic, group)) = self.links.pop(to) else { break };
            if let Some(message) = self.poll_message(to, topic, &group, budget) {
                budget = budget.saturating_sub(group.as_bytes().len() + message.max_len());
                messages.push((group, message));
            }
        }
        self.links.seal(to, messages)
    }

    /// Builds the message for a queued topic from the current state, in about `budget` bytes. Returns `None` if there
    /// is nothing to say.
    fn poll_message(&mut self, to: LinkId, topic: Topic, group: &Group, budget: usize) -> Option<Message> {
        let links = &mut self.links;
        let replica = self.replicas.get(group);
        match topic {
            Topic::Registration => Some(self.owner.poll_registration(to, group)),
            Topic::Watch => {
                let watch = replica.and_then(|replica| replica.poll_watch(links, to));
                Some(watch.unwrap_or(Message::Unwatch))
            }
            Topic::Owners => self.directory.poll_owners(links, to, group),
            Topic::Subscription => {
                let subscribe = replica.and_then(|replica| replica.poll_subscription(to));
                Some(subscribe.unwrap_or(Message::Unsubscribe))
            }
            Topic::Changes => self.owner.poll_changes(links, to, group, budget),
            Topic::Ask(id) => self.queries.poll_question(to, id),
            Topic::Reply(id) => {
                let question = links.all.get_mut(&to)?.questions.remove(&id)?;
                Some(Message::Reply(id, self.reply(group, question, budget)))
            }
            Topic::Listening => Some(Message::Listening(links.rank(links.me))),
            Topic::Tenure => self.tenures.poll_notice(links, to, group).map(Message::Tenure),
            Topic::Concluded(number) => Some(Message::Concluded(number)),
            Topic::Repeat => Some(Message::Repeat),
        }
    }
}
