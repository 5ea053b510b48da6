//! `--check --replay FILE`: replays a trace at full speed and verifies every delivery.
//!
//! Users are assigned to nodes by a hash of their name, and multiplexed over [`SOCKETS`] websockets per node
//! with the binary protocol. A room always uses the same socket of a node. The socket's inbox receives a
//! message once, and the node names its recipients.
//!
//! Rooms run concurrently, and each room's events run in order, with up to [`WINDOW`] messages in flight. A
//! barrier separates messages from joins and leaves. The recipients of a message are therefore exactly the
//! users in the room at that point of the trace, **including the sender**. [`required`] computes them from
//! the trace alone, and the report compares them with the actual deliveries.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_tungstenite::tungstenite::Message as Frame;

use super::client::{self, Sink, Stream};
use super::scenario::Report;
use super::trace::{self, Kind, Room, Step, node_of};
use crate::server::cluster::Cluster;
use crate::server::wire::{BinaryItem, MAX_FRAME};
use crate::server::{Failure, spawn};
use crate::support::ledger::Tally;

/// Number of websockets per node.
const SOCKETS: usize = 16;
/// Maximum number of unacknowledged messages per room.
const WINDOW: usize = 24;
/// A room fails after this long without progress.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Size of the payload header: the message's number in its room and the sender, each a little-endian `u32`.
const HEADER_LEN: usize = 8;
/// Larger message sizes in the trace are capped at this many bytes.
const MAX_BODY: usize = 512 * 1024;

/// A growable bit set.
#[derive(Clone, Default, PartialEq, Eq)]
struct BitSet(Vec<u64>);

impl BitSet {
    /// Returns `true` if `number` was not in the set.
    fn insert(&mut self, number: usize) -> bool {
        let word = number / 64;
        let bit = 1u64 << (number % 64);
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        let new = self.0[word] & bit == 0;
        self.0[word] |= bit;
        new
    }

    fn add(&mut self, number: usize) {
        let _known = self.insert(number);
    }

    fn remove(&mut self, number: usize) {
        if let Some(word) = self.0.get_mut(number / 64) {
            *word &= !(1 << (number % 64));
        }
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        let word = |(index, word): (usize, &u64)| {
            let word = *word;
            (0..64).filter(move |bit| word & (1 << bit) != 0).map(move |bit| index * 64 + bit)
        };
        self.0.iter().enumerate().flat_map(word)
    }

    /// Counts the elements that are not in `other`.
    fn count_not_in(&self, other: &Self) -> u64 {
        let pairs = self.0.iter().enumerate();
        pairs
            .map(|(index, word)| u64::from((word & !other.0.get(index).copied().unwrap_or(0)).count_ones()))
            .sum()
    }

    fn len(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }
}

/// Returns the message numbers that each user of a room must receive.
fn required(room: &Room) -> Vec<BitSet> {
    let mut required = vec![BitSet::default(); room.users.len()];
    let mut inside = BitSet::default();
    let mut sequence = 0;
    for step in &room.steps {
        match step.kind {
            Kind::Join => inside.add(step.user),
            Kind::Leave => inside.remove(step.user),
            Kind::Say => {
                for user in inside.iter() {
                    required[user].add(sequence);
                }
                sequence += 1;
            }
        }
    }
    required
}

/// The progress of one room, as observed by the clients.
#[derive(Default)]
struct Observed {
    /// The message numbers that each user has received.
    received: Vec<BitSet>,
    sent: usize,
    receipts: usize,
    flooded: usize,
    /// Acknowledged joins and leaves.
    membership_changes: usize,
    deliveries: u64,
    duplicated: u64,
    violations: Vec<String>,
}

struct RoomState {
    number: usize,
    /// Wire id of the room's first user. Its other users have the following ids.
    base: usize,
    /// The node index of each user.
    nodes: Vec<usize>,
    observed: Mutex<Observed>,
    progress: Notify,
}

/// The command queue of one websocket per node.
type Senders = Vec<mpsc::UnboundedSender<BinaryItem>>;

/// Replays the trace in `file`, shuts `cluster` down, and compares the deliveries with the required ones.
pub(crate) async fn run(file: &Path, cluster: Arc<Cluster>) -> Result<Report, Failure> {
    let began = Instant::now();
    let rooms = trace::load(file)?;
    let nodes = cluster.addresses().len();
    let mut states = Vec::with_capacity(rooms.len());
    let mut base = 0;
    for (number, room) in rooms.iter().enumerate() {
        let nodes: Vec<_> = room.users.iter().map(|user| node_of(user, nodes)).collect();
        let observed =
            Observed { received: vec![BitSet::default(); room.users.len()], ..Observed::default() };
        states.push(RoomState {
            number,
            base,
            nodes,
            observed: Mutex::new(observed),
            progress: Notify::new(),
        });
        base += room.users.len();
    }
    let states: Arc<[RoomState]> = states.into();
    let mut sockets: Vec<Senders> = vec![Vec::new(); SOCKETS];
    for senders in &mut sockets {
        for (node, (_, address)) in cluster.addresses().into_iter().enumerate() {
            let (sink, stream) = client::connect(address).await?;
            let (sender, commands) = mpsc::unbounded_channel();
            senders.push(sender);
            spawn(write(sink, commands));
            spawn(read(stream, node, states.clone()));
        }
    }
    let rooms = Arc::new(rooms);
    let mut playing = tokio::task::JoinSet::new();
    for number in 0..rooms.len() {
        let rooms = rooms.clone();
        let states = states.clone();
        let senders = sockets[number % SOCKETS].clone();
        let task = async move {
            let state = &states[number];
            if let Err(what) = play(&rooms[number], state, &senders).await {
                state.observed.lock().violations.push(format!("room {}: {what}", rooms[number].name));
            }
        };
        playing.spawn(task.boxed());
    }
    let mut tick = tokio::time::interval(Duration::from_secs(5));
    tick.tick().await;
    loop {
        tokio::select! {
            played = playing.join_next() => match played {
                Some(played) => played?,
                None => break,
            },
            _ = tick.tick() => progress(&states, began),
        }
    }
    let took = began.elapsed();
    drop(sockets);
    cluster.shutdown().await;
    Ok(report(&rooms, &states, nodes, took))
}

fn progress(states: &[RoomState], began: Instant) {
    let mut sent = 0;
    let mut deliveries = 0;
    for state in states {
        let observed = state.observed.lock();
        sent += observed.receipts;
        deliveries += observed.deliveries;
    }
    eprintln!("{:>4} s: {sent} messages, {deliveries} deliveries", began.elapsed().as_secs());
}

/// Replays all events of one room.
async fn play(room: &Room, state: &RoomState, senders: &Senders) -> Result<(), String> {
    let send = |user: usize, command| {
        senders[state.nodes[user]].send(command).map_err(|_| "the websocket closed".to_owned())
    };
    let number = to_u32(state.number);
    let mut membership_changes = 0;
    let mut expected = 0u64;
    let mut inside = BitSet::default();
    for group in room.steps.chunk_by(|a, b| a.kind == b.kind) {
        // Each batch of one kind of event completes before the next begins: see the wait below.
        for step in group {
            let user = to_u32(state.base + step.user);
            match step.kind {
                Kind::Join => {
                    inside.add(step.user);
                    send(step.user, BinaryItem::Join { user, room: number })?;
                    membership_changes += 1;
                }
                Kind::Leave => {
                    inside.remove(step.user);
                    send(step.user, BinaryItem::Leave { user, room: number })?;
                    membership_changes += 1;
                }
                Kind::Say => {
                    state.until(|observed| observed.sent - observed.receipts < WINDOW).await?;
                    expected += inside.len();
                    let sequence = {
                        let mut observed = state.observed.lock();
                        observed.sent += 1;
                        observed.sent - 1
                    };
                    let payload = payload(state, sequence, step);
                    send(step.user, BinaryItem::Say { room: number, number: to_u32(sequence), payload })?;
                }
            }
        }
        state
            .until(|observed| {
                observed.receipts == observed.sent
                    && observed.deliveries >= expected
                    && observed.membership_changes == membership_changes
            })
            .await?;
    }
    Ok(())
}

impl RoomState {
    /// Waits until the room's progress satisfies `holds`. Fails after [`TIMEOUT`] without any progress.
    async fn until(&self, holds: impl Fn(&Observed) -> bool) -> Result<(), String> {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            {
                let observed = self.observed.lock();
                if holds(&observed) {
                    return Ok(());
                }
            }
            if tokio::time::timeout(TIMEOUT, progress).await.is_err() {
                let observed = self.observed.lock();
                return Err(format!(
                    "no progress for {} s, with {} of {} messages acknowledged and {} joins and leaves",
                    TIMEOUT.as_secs(),
                    observed.receipts,
                    observed.sent,
                    observed.membership_changes
                ));
            }
        }
    }

    fn handle_item(&self, item: BinaryItem, node: usize) {
        let mut observed = self.observed.lock();
        match item {
            BinaryItem::Joined { .. } | BinaryItem::Left { .. } => observed.membership_changes += 1,
            BinaryItem::Sent { flooded, .. } => {
                observed.receipts += 1;
                observed.flooded += usize::from(flooded);
            }
            BinaryItem::Deliver { payload, to, .. } => self.deliver(&mut observed, &payload, &to, node),
            BinaryItem::Failed { why, .. } => observed.violations.push(why),
            BinaryItem::Join { .. } | BinaryItem::Leave { .. } | BinaryItem::Say { .. } => {
                observed.violations.push("a node sent a command".to_owned());
            }
        }
        drop(observed);
        self.progress.notify_waiters();
    }

    /// Records that `node` has delivered a message to the users `to`.
    fn deliver(&self, observed: &mut Observed, payload: &Bytes, to: &[u32], node: usize) {
        let Some(sequence) = unpack(self, payload).filter(|sequence| *sequence < observed.sent) else {
            observed
                .violations
                .push(format!("received a corrupt or unknown message of {} bytes", payload.len()));
            return;
        };
        for user in to {
            let user = (*user as usize).wrapping_sub(self.base);
            if self.nodes.get(user) != Some(&node) {
                observed.violations.push(format!(
                    "message {sequence} was delivered to user {user} by the wrong node n{}",
                    node + 1
                ));
            } else if observed.received[user].insert(sequence) {
                observed.deliveries += 1;
            } else {
                observed.duplicated += 1;
            }
        }
    }
}

/// Builds a payload. The body is a pattern derived from the room and message numbers, to detect corruption.
fn payload(state: &RoomState, sequence: usize, step: &Step) -> Bytes {
    let body = step.bytes.min(MAX_BODY);
    let mut bytes = BytesMut::with_capacity(HEADER_LEN + body);
    bytes.put_u32_le(to_u32(sequence));
    bytes.put_u32_le(to_u32(state.base + step.user));
    bytes.extend((0..body).map(|index| pattern(state, sequence, index)));
    bytes.freeze()
}

fn pattern(state: &RoomState, sequence: usize, index: usize) -> u8 {
    (state.number.wrapping_mul(7) + sequence.wrapping_mul(13) + index.wrapping_mul(31)) as u8
}

/// Returns the message number, or `None` if the body does not match its pattern.
fn unpack(state: &RoomState, payload: &Bytes) -> Option<usize> {
    let sequence = u32::from_le_bytes(payload.get(..4)?.try_into().ok()?) as usize;
    let body = payload.get(HEADER_LEN..)?;
    let is_intact = body.iter().enumerate().all(|(index, byte)| *byte == pattern(state, sequence, index));
    if is_intact { Some(sequence) } else { None }
}

fn to_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Writes queued commands, batching as many as are ready into frames well below [`MAX_FRAME`].
async fn write(mut sink: Sink, mut commands: mpsc::UnboundedReceiver<BinaryItem>) {
    let mut batch = Vec::new();
    while commands.recv_many(&mut batch, 1024).await > 0 {
        let mut frame = BytesMut::new();
        for command in batch.drain(..) {
            command.write(&mut frame);
            if frame.len() >= MAX_FRAME / 4 && client::send(&mut sink, frame.split().freeze()).await.is_err()
            {
                return;
            }
        }
        if !frame.is_empty() && client::send(&mut sink, frame.freeze()).await.is_err() {
            return;
        }
    }
    let _ended = client::send(&mut sink, Frame::Close(None)).await;
}

/// Passes each item that a websocket receives to its room.
async fn read(mut stream: Stream, node: usize, states: Arc<[RoomState]>) {
    while let Some(Ok(frame)) = stream.next().await {
        let Frame::Binary(mut frame) = frame else { continue };
        while !frame.is_empty() {
            let Ok(item) = BinaryItem::read(&mut frame) else {
                record_violation(&states, "malformed frame");
                return;
            };
            match states.get(item.room() as usize) {
                Some(state) => state.handle_item(item, node),
                None => record_violation(&states, "received an item for an unknown room"),
            }
        }
    }
}

/// Records a violation that belongs to no room. The first room stores it for the report.
fn record_violation(states: &[RoomState], what: &str) {
    if let Some(state) = states.first() {
        state.observed.lock().violations.push(what.to_owned());
    }
}

fn report(rooms: &[Room], states: &[RoomState], nodes: usize, took: Duration) -> Report {
    let mut rows = vec![Tally::default(); nodes];
    let mut violations = Vec::new();
    let mut sent = 0;
    let mut flooded = 0;
    let mut total = Tally::default();
    for (room, state) in rooms.iter().zip(states) {
        let observed = state.observed.lock();
        sent += observed.sent;
        flooded += observed.flooded;
        total.duplicated += observed.duplicated;
        violations.extend(observed.violations.iter().cloned());
        for (user, required) in required(room).into_iter().enumerate() {
            let row = &mut rows[state.nodes[user]];
            let missed = required.count_not_in(&observed.received[user]);
            let stray = observed.received[user].count_not_in(&required);
            row.memberships += 1;
            row.expected += required.len();
            row.delivered += required.len() - missed;
            row.missed += missed;
            if missed + stray > 0 {
                let name = &room.users[user];
                violations.push(format!("{name} in {}: {missed} missed, {stray} unexpected", room.name));
            }
        }
    }
    let mut lines = vec!["node  memberships    expected   delivered  missed".to_owned()];
    for (number, row) in rows.iter().enumerate() {
        lines.push(format!(
            "n{:<4} {:>11} {:>11} {:>11} {:>7}",
            number + 1,
            row.memberships,
            row.expected,
            row.delivered,
            row.missed
        ));
        total += *row;
    }
    let seconds = took.as_secs_f64();
    let events: usize = rooms.iter().map(|room| room.steps.len()).sum();
    lines.insert(0, format!("{events} events on {nodes} nodes: {:.0} per second", events as f64 / seconds));
    lines.push(format!(
        "{} rooms, {SOCKETS} websockets per node, {seconds:.1} s: {:.0} messages and {:.0} deliveries \
         per second; {flooded} flooded",
        rooms.len(),
        sent as f64 / seconds,
        total.delivered as f64 / seconds,
    ));
    Report { lines, sent, total, violations }
}
