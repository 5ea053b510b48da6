//! The raw connections below the link layers, modelled on TCP.
//!
//! Packets arrive whole and in order until a connection breaks. Then a suffix of the packets in flight is
//! lost, and each end notices separately or never. A schedule can also drop or duplicate a single packet,
//! which marks the connection as inexact.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::transport::link::{Packet, RawId};

/// An event at the receiving end of a connection.
#[derive(Clone, Debug)]
pub(super) enum Item {
    /// The other end has dialled.
    Opened,
    Packet(Packet),
    /// The connection has closed.
    Closed,
}

/// One connection. Each array is indexed by side: 0 is the dialler and 1 the acceptor.
#[derive(Clone, Debug)]
struct Connection {
    ends: [usize; 2],
    /// This end's link layer has the connection open.
    held: [bool; 2],
    /// This end has closed the connection, or will never learn of it.
    gone: [bool; 2],
    /// The connection silently delivers nothing.
    dead: bool,
    /// A packet was dropped or duplicated in mid-stream, which TCP would not do.
    inexact: bool,
    queues: [VecDeque<Item>; 2],
}

impl Connection {
    fn side(&self, place: usize) -> usize {
        usize::from(self.ends[0] != place)
    }
}

/// All raw connections, with the faults that apply to them.
#[derive(Clone, Debug)]
pub(super) struct Pipes {
    /// Keyed by pair (lower place first) and by opening order.
    connections: BTreeMap<((usize, usize), u64), Connection>,
    last: u64,
    /// Stalled directions, as sender and receiver.
    held: BTreeSet<(usize, usize)>,
    /// Pairs that cannot connect, the lower place first.
    cut: BTreeSet<(usize, usize)>,
    /// The capacity of one direction of a connection, in packets that carry a frame.
    connection_capacity: usize,
    pub(super) opened: u64,
    pub(super) broken: u64,
    pub(super) lost: u64,
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

/// Encodes the pair in the connection id, which saves a lookup table.
fn raw_id(number: u64, (low, high): (usize, usize)) -> RawId {
    RawId(number << 16 | (low as u64) << 8 | high as u64)
}

fn key_of(raw: RawId) -> ((usize, usize), u64) {
    (((raw.0 >> 8 & 255) as usize, (raw.0 & 255) as usize), raw.0 >> 16)
}

impl Pipes {
    pub(super) fn new(connection_capacity: usize) -> Self {
        Self {
            connections: BTreeMap::new(),
            last: 0,
            held: BTreeSet::new(),
            cut: BTreeSet::new(),
            connection_capacity,
            opened: 0,
            broken: 0,
            lost: 0,
        }
    }

    fn between(&self, a: usize, b: usize) -> impl Iterator<Item = (RawId, &Connection)> {
        let pair = pair(a, b);
        let range = self.connections.range((pair, 0)..=(pair, u64::MAX));
        range.map(move |((pair, number), connection)| (raw_id(*number, *pair), connection))
    }

    fn get_mut(&mut self, raw: RawId) -> Option<&mut Connection> {
        self.connections.get_mut(&key_of(raw))
    }

    /// Removes a connection once both of its ends have closed.
    fn forget_if_over(&mut self, raw: RawId) {
        if self.connections.get(&key_of(raw)).is_some_and(|connection| connection.gone == [true; 2]) {
            self.connections.remove(&key_of(raw));
        }
    }
}

// Getters.
impl Pipes {
    /// Returns the number of connections that can deliver an item from `from` to `to` now.
    pub(super) fn ready(&self, from: usize, to: usize) -> usize {
        self.carryable(from, to).count()
    }

    /// Iterates over the connections that can deliver an item from `from` to `to` now.
    fn carryable(&self, from: usize, to: usize) -> impl Iterator<Item = RawId> {
        let stalled = self.is_held(from, to);
        self.between(from, to)
            .filter(move |(_, connection)| {
                !stalled && !connection.dead && !connection.queues[connection.side(from)].is_empty()
            })
            .map(|(raw, _)| raw)
    }

    /// Returns the number of connections with `of` that `at` has open.
    pub(super) fn held_by(&self, at: usize, of: usize) -> usize {
        self.between(at, of).filter(|(_, connection)| connection.held[connection.side(at)]).count()
    }

    pub(super) fn is_held(&self, from: usize, to: usize) -> bool {
        self.held.contains(&(from, to))
    }

    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&pair(a, b))
    }

    /// True if the connection is open at both ends and delivers in this direction.
    pub(super) fn flows(&self, raw: RawId, from: usize, to: usize) -> bool {
        let alive = |connection: &Connection| !connection.dead && connection.held == [true; 2];
        !self.is_held(from, to) && self.connections.get(&key_of(raw)).is_some_and(alive)
    }

    /// True if the connection exists and has neither dropped nor duplicated a packet.
    pub(super) fn is_exact(&self, raw: RawId) -> bool {
        self.connections.get(&key_of(raw)).is_some_and(|connection| !connection.inexact)
    }

    /// True if this direction has capacity for another frame.
    pub(super) fn has_capacity(&self, raw: RawId, from: usize) -> bool {
        let Some(connection) = self.connections.get(&key_of(raw)) else { return true };
        let frame = |item: &&Item| matches!(item, Item::Packet(packet) if packet.lane().is_some());
        self.connection_capacity == usize::MAX
            || connection.queues[connection.side(from)].iter().filter(frame).count()
                < self.connection_capacity
    }

    pub(super) fn other_end(raw: RawId, place: usize) -> usize {
        let (low, high) = key_of(raw).0;
        if low == place { high } else { low }
    }
}

// Events.
impl Pipes {
    /// Opens a connection at `a`, and queues its opening for `b`. Returns `None` if the pair is cut.
    pub(super) fn dial(&mut self, a: usize, b: usize) -> Option<RawId> {
        if self.is_cut(a, b) {
            return None;
        }
        self.last += 1;
        self.opened += 1;
        let connection = Connection {
            ends: [a, b],
            held: [true, false],
            gone: [false; 2],
            dead: false,
            inexact: false,
            queues: [VecDeque::from([Item::Opened]), VecDeque::new()],
        };
        self.connections.insert((pair(a, b), self.last), connection);
        Some(raw_id(self.last, pair(a, b)))
    }

    /// Queues a packet from `from`, or counts it as lost.
    pub(super) fn write(&mut self, raw: RawId, from: usize, packet: Packet) {
        let Some(connection) = self.get_mut(raw) else { return };
        let side = connection.side(from);
        // The writer's own end may be closed before its link layer learns of that.
        if connection.dead || !connection.held[side] || connection.gone[1 - side] {
            self.lost += 1;
        } else {
            connection.queues[side].push_back(Item::Packet(packet));
        }
    }

    /// Closes the end `at`. The other end sees the close after the packets already written.
    pub(super) fn close(&mut self, raw: RawId, at: usize) {
        let Some(connection) = self.get_mut(raw) else { return };
        let side = connection.side(at);
        connection.held[side] = false;
        connection.gone[side] = true;
        connection.queues[1 - side].clear();
        if !connection.gone[1 - side] && !connection.dead {
            connection.queues[side].push_back(Item::Closed);
        }
        self.forget_if_over(raw);
    }

    /// Takes the next item from the `nth` connection that has one. Returns `None` if none has, and no item if
    /// the receiving end is not open.
    pub(super) fn carry(&mut self, from: usize, to: usize, nth: usize) -> Option<(RawId, Option<Item>)> {
        let count = self.ready(from, to);
        let raw = self.carryable(from, to).nth(nth % count.max(1))?;
        let connection = self.get_mut(raw)?;
        let side = connection.side(from);
        let item = connection.queues[side].pop_front()?;
        let is_open = match item {
            Item::Opened => {
                connection.held[1 - side] = !connection.gone[1 - side];
                connection.held[1 - side]
            }
            Item::Packet(_) => connection.held[1 - side],
            Item::Closed => {
                connection.gone[1 - side] = true;
                if connection.gone[side] {
                    connection.queues[1 - side].clear();
                }
                std::mem::take(&mut connection.held[1 - side])
            }
        };
        self.forget_if_over(raw);
        let delivered = if is_open { Some(item) } else { None };
        Some((raw, delivered))
    }

    /// Returns the `nth` connection with `of` that `at` has open, modulo their number.
    fn nth(&self, at: usize, of: usize, nth: usize) -> Option<RawId> {
        let held = |(_, connection): &(RawId, &Connection)| connection.held[connection.side(at)];
        let count = self.held_by(at, of);
        self.between(at, of).filter(held).nth(nth % count.max(1)).map(|(raw, _)| raw)
    }

    /// Breaks the `nth` connection that `at` has with `of`. If `seen`, the end `at` closes at once. With
    /// `Some(keep)`, the first `keep` items from `at` still arrive, followed by the close. With `None`,
    /// nothing arrives and `of` is never notified.
    pub(super) fn break_nth(
        &mut self,
        at: usize,
        of: usize,
        nth: usize,
        seen: bool,
        keep: Option<usize>,
    ) -> Option<RawId> {
        let raw = self.nth(at, of, nth)?;
        self.broken += 1;
        self.break_one(raw, at, seen, keep);
        Some(raw)
    }

    fn break_one(&mut self, raw: RawId, at: usize, seen: bool, keep: Option<usize>) {
        let Some(connection) = self.get_mut(raw) else { return };
        let side = connection.side(at);
        let before: usize = connection.queues.iter().map(VecDeque::len).sum();
        connection.queues[1 - side].clear();
        connection.queues[side].truncate(keep.unwrap_or(0));
        let after: usize = connection.queues.iter().map(VecDeque::len).sum();
        match keep {
            Some(_) if connection.gone[1 - side] => {}
            Some(_) => connection.queues[side].push_back(Item::Closed),
            None => connection.dead = true,
        }
        if seen {
            connection.held[side] = false;
            connection.gone[side] = true;
        }
        // An acceptor that has not seen the opening never will.
        if connection.dead && !connection.held[1 - side] {
            connection.gone[1 - side] = true;
        }
        self.lost += (before - after) as u64;
        self.forget_if_over(raw);
    }

    /// Drops (`lost`) or duplicates the next packet from `from` to `to`. Later packets arrive normally.
    pub(super) fn drop_or_repeat(&mut self, from: usize, to: usize, nth: usize, lost: bool) {
        let count = self.ready(from, to);
        let Some(raw) = self.carryable(from, to).nth(nth % count.max(1)) else { return };
        let Some(connection) = self.get_mut(raw) else { return };
        let side = connection.side(from);
        connection.inexact = true;
        let queue = &mut connection.queues[side];
        let Some(Item::Packet(packet)) = queue.front().cloned() else { return };
        if lost {
            queue.pop_front();
            self.lost += 1;
        } else {
            queue.push_front(Item::Packet(packet));
        }
    }

    pub(super) fn hold(&mut self, from: usize, to: usize, held: bool) {
        match held {
            true => self.held.insert((from, to)),
            false => self.held.remove(&(from, to)),
        };
    }

    pub(super) fn cut(&mut self, a: usize, b: usize, cut: bool) {
        match cut {
            true => self.cut.insert(pair(a, b)),
            false => self.cut.remove(&pair(a, b)),
        };
    }

    /// Breaks all connections of a node that has ended. Its packets still arrive, followed by the close. If
    /// it `vanished`, neither does.
    pub(super) fn leave(&mut self, place: usize, vanished: bool) {
        let mut open = Vec::new();
        for ((pair, number), connection) in &self.connections {
            if connection.ends.contains(&place) && !connection.gone[connection.side(place)] {
                open.push(raw_id(*number, *pair));
            }
        }
        let keep = if vanished { None } else { Some(usize::MAX) };
        for raw in open {
            self.break_one(raw, place, true, keep);
        }
    }

    /// Ends all stalls and cuts, and queues a close for every end that still has a dead connection open.
    pub(super) fn heal(&mut self) {
        self.held.clear();
        self.cut.clear();
        for connection in self.connections.values_mut() {
            let dead = std::mem::take(&mut connection.dead);
            for side in 0..2 {
                if connection.held[side] && (dead || connection.gone[1 - side]) {
                    connection.queues[1 - side] = VecDeque::from([Item::Closed]);
                } else if dead {
                    connection.gone[side] = true;
                }
            }
        }
        self.connections.retain(|_, connection| connection.gone != [true; 2]);
    }
}
