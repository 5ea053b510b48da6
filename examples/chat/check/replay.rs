//! `--check --replay FILE`: replays a trace at full speed and verifies every delivery.
//!
//! Users are assigned to nodes by a hash of their name, and multiplexed over [`SOCKETS`] websockets per node
//! with the binary protocol. A room always uses the same socket of a node. Each user in each room is a
//! separate member.
//!
//! Rooms run concurrently, and each room's events run in order, with up to [`WINDOW`] messages in flight. A
//! barrier separates messages from joins and leaves. The recipients of a message are therefore exactly the
//! users in the room at that point of the trace, **including the sender**. [`due`] computes them from the
//! trace alone, and the report compares them with the actual deliveries.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_tungstenite::tungstenite::Message as Frame;

use super::client::{self, Sink, Stream};
use super::ledger::Row;
use super::scenario::Report;
use super::trace::{self, Kind, Room, Step, node_of};
use crate::server::cluster::Cluster;
use crate::server::wire::{Compact, MAX_FRAME};
use crate::server::{Failure, spawn};

/// Number of websockets per node.
const SOCKETS: usize = 16;
/// Maximum number of unacknowledged messages per room.
const WINDOW: usize = 24;
/// A room fails after this long without progress.
const PATIENCE: Duration = Duration::from_secs(60);
/// Size of the payload header: the message's number in its room and the sender, each a little-endian `u32`.
const HEAD: usize = 8;
/// Larger message sizes in the trace are capped at this many bytes.
const MAX_BODY: usize = 512 * 1024;

/// A growable bit set.
#[derive(Clone, Default, PartialEq, Eq)]
struct Bits(Vec<u64>);

impl Bits {
    /// Returns `true` if `number` was not in the set.
    fn insert(&mut self, number: usize) -> bool {
        let (word, bit) = (number / 64, 1u64 << (number % 64));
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
    fn without(&self, other: &Self) -> u64 {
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
fn due(room: &Room) -> Vec<Bits> {
    let mut due = vec![Bits::default(); room.users.len()];
    let mut inside = Bits::default();
    let mut said = 0;
    for step in &room.steps {
        match step.kind {
            Kind::Join => inside.add(step.user),
            Kind::Leave => inside.remove(step.user),
            Kind::Say => {
                inside.iter().for_each(|user| due[user].add(said));
                said += 1;
            }
        }
    }
    due
}

/// The progress of one room, as observed by the clients.
#[derive(Default)]
struct Seen {
    /// The message numbers that each user has received.
    heard: Vec<Bits>,
    sent: usize,
    receipts: usize,
    flooded: usize,
    /// Acknowledged joins and leaves.
    moves: usize,
    deliveries: u64,
    duplicated: u64,
    trouble: Vec<String>,
}

struct Place {
    number: usize,
    /// Wire id of the room's first user. Its other users have the following ids.
    base: usize,
    /// The node index of each user.
    nodes: Vec<usize>,
    seen: Mutex<Seen>,
    progress: Notify,
}

/// The command queue of one websocket per node.
type Senders = Vec<mpsc::UnboundedSender<Compact>>;

pub(crate) async fn run(file: &Path, cluster: Arc<Cluster>) -> Result<Report, Failure> {
    let began = Instant::now();
    let rooms = trace::load(file)?;
    let nodes = cluster.addresses().len();
    let mut places = Vec::with_capacity(rooms.len());
    let mut base = 0;
    for (number, room) in rooms.iter().enumerate() {
        let nodes: Vec<_> = room.users.iter().map(|user| node_of(user, nodes)).collect();
        let seen = Seen { heard: vec![Bits::default(); room.users.len()], ..Seen::default() };
        places.push(Place { number, base, nodes, seen: Mutex::new(seen), progress: Notify::new() });
        base += room.users.len();
    }
    let places: Arc<[Place]> = places.into();
    let mut sockets: Vec<Senders> = vec![Vec::new(); SOCKETS];
    for senders in &mut sockets {
        for (node, (_, address)) in cluster.addresses().into_iter().enumerate() {
            let (sink, stream) = client::connect(address).await?;
            let (sender, commands) = mpsc::unbounded_channel();
            senders.push(sender);
            spawn(write(sink, commands));
            spawn(read(stream, node, places.clone()));
        }
    }
    let rooms = Arc::new(rooms);
    let mut playing = tokio::task::JoinSet::new();
    for number in 0..rooms.len() {
        let (rooms, places) = (rooms.clone(), places.clone());
        let senders = sockets[number % SOCKETS].clone();
        let task = async move {
            let place = &places[number];
            if let Err(what) = play(&rooms[number], place, &senders).await {
                place.seen.lock().trouble.push(format!("room {}: {what}", rooms[number].name));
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
            _ = tick.tick() => progress(&places, began),
        }
    }
    let took = began.elapsed();
    drop(sockets);
    cluster.shutdown().await;
    Ok(report(&rooms, &places, nodes, took))
}

fn progress(places: &[Place], began: Instant) {
    let (sent, deliveries) = places.iter().fold((0, 0), |(sent, deliveries), place| {
        let seen = place.seen.lock();
        (sent + seen.receipts, deliveries + seen.deliveries)
    });
    eprintln!("{:>4} s: {sent} messages, {deliveries} deliveries", began.elapsed().as_secs());
}

/// Replays all events of one room.
async fn play(room: &Room, place: &Place, senders: &Senders) -> Result<(), String> {
    let send = |user: usize, command| {
        senders[place.nodes[user]].send(command).map_err(|_| "the websocket closed".to_owned())
    };
    let number = wire(place.number);
    let (mut moves, mut expected, mut inside) = (0, 0u64, Bits::default());
    for group in room.steps.chunk_by(|a, b| a.kind == b.kind) {
        // Each batch of one kind of event completes before the next begins: see the wait below.
        for step in group {
            let user = wire(place.base + step.user);
            match step.kind {
                Kind::Join => {
                    inside.add(step.user);
                    send(step.user, Compact::Join { user, room: number })?;
                    moves += 1;
                }
                Kind::Leave => {
                    inside.remove(step.user);
                    send(step.user, Compact::Leave { user, room: number })?;
                    moves += 1;
                }
                Kind::Say => {
                    place.until(|seen| seen.sent - seen.receipts < WINDOW).await?;
                    expected += inside.len();
                    let said = {
                        let mut seen = place.seen.lock();
                        seen.sent += 1;
                        seen.sent - 1
                    };
                    let payload = payload(place, said, step);
                    send(step.user, Compact::Say { room: number, number: wire(said), payload })?;
                }
            }
        }
        place
            .until(|seen| seen.receipts == seen.sent && seen.deliveries >= expected && seen.moves == moves)
            .await?;
    }
    Ok(())
}

impl Place {
    async fn until(&self, holds: impl Fn(&Seen) -> bool) -> Result<(), String> {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            {
                let seen = self.seen.lock();
                if holds(&seen) {
                    return Ok(());
                }
            }
            if tokio::time::timeout(PATIENCE, progress).await.is_err() {
                let seen = self.seen.lock();
                return Err(format!(
                    "no progress for {} s, with {} of {} messages acknowledged and {} joins and leaves",
                    PATIENCE.as_secs(),
                    seen.receipts,
                    seen.sent,
                    seen.moves
                ));
            }
        }
    }

    fn take(&self, item: Compact, node: usize) {
        let mut seen = self.seen.lock();
        match item {
            Compact::Joined { .. } | Compact::Left { .. } => seen.moves += 1,
            Compact::Sent { flooded, .. } => {
                seen.receipts += 1;
                seen.flooded += usize::from(flooded);
            }
            Compact::Deliver { payload, to, .. } => self.deliver(&mut seen, &payload, &to, node),
            Compact::Failed { why, .. } => seen.trouble.push(why),
            Compact::Join { .. } | Compact::Leave { .. } | Compact::Say { .. } => {
                seen.trouble.push("a node sent a command".to_owned());
            }
        }
        drop(seen);
        self.progress.notify_waiters();
    }

    fn deliver(&self, seen: &mut Seen, payload: &Bytes, to: &[u32], node: usize) {
        let Some(said) = unpack(self, payload).filter(|said| *said < seen.sent) else {
            seen.trouble.push(format!("received a corrupt or unknown message of {} bytes", payload.len()));
            return;
        };
        for user in to {
            let user = (*user as usize).wrapping_sub(self.base);
            if self.nodes.get(user) != Some(&node) {
                seen.trouble.push(format!(
                    "message {said} was delivered to user {user} by the wrong node n{}",
                    node + 1
                ));
            } else if seen.heard[user].insert(said) {
                seen.deliveries += 1;
            } else {
                seen.duplicated += 1;
            }
        }
    }
}

/// Builds a payload. The body is a pattern derived from the room and message numbers, to detect corruption.
fn payload(place: &Place, said: usize, step: &Step) -> Bytes {
    let body = step.bytes.min(MAX_BODY);
    let mut bytes = BytesMut::with_capacity(HEAD + body);
    bytes.put_u32_le(wire(said));
    bytes.put_u32_le(wire(place.base + step.user));
    bytes.extend((0..body).map(|index| pattern(place, said, index)));
    bytes.freeze()
}

fn pattern(place: &Place, said: usize, index: usize) -> u8 {
    (place.number.wrapping_mul(7) + said.wrapping_mul(13) + index.wrapping_mul(31)) as u8
}

/// Returns the message number, or `None` if the body does not match its pattern.
fn unpack(place: &Place, payload: &Bytes) -> Option<usize> {
    let said = u32::from_le_bytes(payload.get(..4)?.try_into().ok()?) as usize;
    let body = payload.get(HEAD..)?;
    body.iter().enumerate().all(|(index, byte)| *byte == pattern(place, said, index)).then_some(said)
}

fn wire(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Writes queued commands, batching as many as are ready into frames well below [`MAX_FRAME`].
async fn write(mut sink: Sink, mut commands: mpsc::UnboundedReceiver<Compact>) {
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

async fn read(mut stream: Stream, node: usize, places: Arc<[Place]>) {
    while let Some(Ok(frame)) = stream.next().await {
        let Frame::Binary(mut frame) = frame else { continue };
        while !frame.is_empty() {
            let Ok(item) = Compact::read(&mut frame) else {
                complain(&places, "malformed frame");
                return;
            };
            match places.get(item.room() as usize) {
                Some(place) => place.take(item, node),
                None => complain(&places, "received an item for an unknown room"),
            }
        }
    }
}

fn complain(places: &[Place], what: &str) {
    if let Some(place) = places.first() {
        place.seen.lock().trouble.push(what.to_owned());
    }
}

fn report(rooms: &[Room], places: &[Place], nodes: usize, took: Duration) -> Report {
    let mut rows = vec![Row::default(); nodes];
    let (mut trouble, mut sent, mut flooded, mut total) = (Vec::new(), 0, 0, Row::default());
    for (room, place) in rooms.iter().zip(places) {
        let seen = place.seen.lock();
        sent += seen.sent;
        flooded += seen.flooded;
        total.duplicated += seen.duplicated;
        trouble.extend(seen.trouble.iter().cloned());
        for (user, due) in due(room).into_iter().enumerate() {
            let row = &mut rows[place.nodes[user]];
            let (missed, stray) = (due.without(&seen.heard[user]), seen.heard[user].without(&due));
            row.memberships += 1;
            row.should += due.len();
            row.did += due.len() - missed;
            row.missed += missed;
            if missed + stray > 0 {
                let name = &room.users[user];
                trouble.push(format!("{name} in {}: {missed} missed, {stray} unexpected", room.name));
            }
        }
    }
    let mut lines = vec!["node  memberships    expected   delivered  missed".to_owned()];
    for (number, row) in rows.iter().enumerate() {
        lines.push(format!(
            "n{:<4} {:>11} {:>11} {:>11} {:>7}",
            number + 1,
            row.memberships,
            row.should,
            row.did,
            row.missed
        ));
        total.memberships += row.memberships;
        total.should += row.should;
        total.did += row.did;
        total.missed += row.missed;
    }
    let seconds = took.as_secs_f64();
    lines.push(format!(
        "{} rooms, {SOCKETS} websockets per node, {seconds:.1} s: {:.0} messages and {:.0} deliveries \
         per second; {flooded} flooded",
        rooms.len(),
        sent as f64 / seconds,
        total.did as f64 / seconds,
    ));
    Report { lines, sent, total, trouble }
}
