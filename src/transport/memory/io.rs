//! The I/O of an in-memory node: its inbox, its delayed packets and its redials.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::Shared;
use super::connection::{Arrival, Connection, Item, NodeState};
use crate::runtime::timing::Backoff;
use crate::transport::driver::{Awaited, Io};
use crate::transport::link::{Links, Output, RawId, Refusal, Time};
use crate::types::{NodeId, VecMap, VecSet};

/// The number of inbox items that one pass of the driver's task reads before it delivers the resulting frames.
const BATCH: usize = 512;

pub(super) struct MemoryIo {
    network: Arc<Shared>,
    end: Arc<NodeState>,
    connections: VecMap<RawId, Arc<Connection>>,
    /// Connections that have frames to write but no capacity.
    blocked: VecSet<RawId>,
    arrived: VecDeque<Arrival>,
    /// Items that a fault has delayed, by their delivery time and then in order of arrival.
    late: BTreeMap<(Instant, u64), Item>,
    last_late: u64,
    /// The time of the next dial to each node.
    redial: VecMap<NodeId, Time>,
    backoffs: VecMap<NodeId, Backoff>,
    /// Nodes whose handshake was refused. They are not dialled again: their configuration can change only by a restart,
    /// which reconnects them.
    refused: VecSet<NodeId>,
    awaited: Awaited,
}

impl Drop for MemoryIo {
    fn drop(&mut self) {
        self.network.remove(&self.end);
    }
}

impl Io for MemoryIo {
    /// Timers need not wait for readers after a pause of the process: all input that has been sent is already in the
    /// inbox.
    const PAUSE_GRACE: Duration = Duration::ZERO;
    const IS_IN_MEMORY: bool = true;

    /// Returns `true` between `Network::freeze` and `Network::thaw`, which simulate a suspended process.
    fn is_frozen(&self) -> bool {
        self.end.frozen.load(Ordering::Acquire)
    }

    fn read(&mut self) -> bool {
        let end = self.end.clone();
        let instant = Instant::now();
        end.driver.feed(|links, now| {
            for _ in 0..BATCH {
                if let Some(ripe) = self.late.first_entry().filter(|entry| entry.key().0 <= instant) {
                    let item = ripe.remove();
                    self.take(links, item, now);
                    continue;
                }
                end.take(&mut self.arrived);
                let Some(arrival) = self.arrived.pop_front() else { break };
                match arrival.due {
                    Some(due) => {
                        self.last_late += 1;
                        self.late.insert((due, self.last_late), arrival.item);
                    }
                    None => self.take(links, arrival.item, now),
                }
            }
        });
        // Check the inbox even if delayed items filled the batch, because its notification is already
        // consumed.
        end.take(&mut self.arrived);
        !self.arrived.is_empty() || self.late.keys().next().is_some_and(|(due, _)| *due <= instant)
    }

    fn handle_linked(&mut self, node: &NodeId) {
        self.backoffs.remove(node);
        self.refused.remove(node);
        self.awaited.handle_linked(node);
    }

    fn handle_refused(&mut self, _: RawId, node: Option<&NodeId>, _: &Refusal) -> bool {
        let Some(node) = node else { return false };
        self.awaited.handle_tried(node);
        self.redial.remove(node);
        self.refused.insert(node.clone());
        self.awaited.is_known(node)
    }

    fn discover(&mut self, now: Time) {
        self.redial.retain(|node, at| {
            if *at > now {
                return true;
            }
            // One attempt is enough, even if it fails: the network itself reconnects a partitioned pair when the
            // partition heals.
            let is_running = self.network.connect(&self.end, node);
            if !is_running {
                self.backoffs.remove(node);
            }
            let is_refused = self.network.state.lock().refuses(&self.end.peer.node, node);
            if is_refused || !is_running {
                self.end.driver.dial_failed(node, is_refused);
            }
            false
        });
    }

    fn poll_tried(&mut self, now: Time) -> bool {
        self.awaited.poll(&self.end.driver, now)
    }

    fn unreachable(&self) -> Vec<String> {
        self.awaited.names()
    }

    fn write(&mut self) {
        for raw in std::mem::take(&mut self.blocked) {
            self.write_one(raw);
        }
        while let Some(raw) = self.end.driver.links(Links::poll_dirty) {
            self.write_one(raw);
        }
    }

    fn poll_timeout(&self) -> Option<Time> {
        let next_delivery = self.late.keys().next().map(|(at, _)| self.end.driver.time_of(*at));
        let next_redial = self.redial.values().min().copied();
        [next_delivery, next_redial, self.awaited.poll_timeout()].into_iter().flatten().min()
    }
}

impl MemoryIo {
    /// `known` are the nodes for which the start waits.
    pub(super) fn new(network: Arc<Shared>, end: Arc<NodeState>, known: VecSet<NodeId>) -> Self {
        Self {
            awaited: Awaited::new(known, end.driver.now(), network.config.suspect_after),
            network,
            end,
            connections: VecMap::new(),
            blocked: VecSet::new(),
            arrived: VecDeque::new(),
            late: BTreeMap::new(),
            last_late: 0,
            redial: VecMap::new(),
            backoffs: VecMap::new(),
            refused: VecSet::new(),
        }
    }

    /// Passes one inbox item to the link layer, and updates the connections and their windows to match.
    fn take(&mut self, links: &mut Links, item: Item, now: Time) {
        match item {
            Item::Opened(connection) => {
                let node = self.remote(&connection);
                self.redial.remove(&node);
                links.handle_opened_as(connection.raw, node, now);
                self.connections.insert(connection.raw, connection);
            }
            Item::Packet(raw, packet) => {
                if packet.lane().is_some()
                    && let Some(connection) = self.connections.get(&raw)
                {
                    connection.release(1 - connection.side(&self.end.peer.node), &packet);
                }
                links.handle_packet(raw, packet, now);
            }
            Item::Closed(raw) => {
                links.handle_closed(raw, now);
                self.lost(raw);
            }
        }
    }

    fn remote(&self, connection: &Connection) -> NodeId {
        connection.other(connection.side(&self.end.peer.node)).peer.node.clone()
    }

    /// Removes a closed connection and schedules a redial with backoff.
    fn lost(&mut self, raw: RawId) {
        self.blocked.remove(&raw);
        let Some(connection) = self.connections.remove(&raw) else { return };
        let node = self.remote(&connection);
        if self.refused.contains(&node) {
            return;
        }
        let wait = self.backoffs.entry(node.clone()).or_default().fail();
        self.redial.insert(node, self.end.driver.now() + wait);
    }

    /// Sends a connection's output to its other end, until there is no more or its window is full.
    fn write_one(&mut self, raw: RawId) {
        let Some(connection) = self.connections.get(&raw).cloned() else { return };
        let side = connection.side(&self.end.peer.node);
        let mut items = Vec::new();
        let closed = self.end.driver.links(|links| {
            loop {
                let has_capacity = connection.has_capacity(side);
                match links.poll_output(raw, has_capacity) {
                    Output::Packet(packet) => {
                        if packet.lane().is_some() {
                            connection.sent(side, &packet);
                        }
                        items.push(Item::Packet(raw, packet));
                    }
                    Output::Close => {
                        items.push(Item::Closed(raw));
                        return true;
                    }
                    Output::Idle => {
                        if !has_capacity {
                            self.blocked.insert(raw);
                        }
                        return false;
                    }
                }
            }
        });
        self.network.carry(&connection, side, items);
        if closed {
            self.network.closed(&connection);
            self.lost(raw);
        }
    }
}
