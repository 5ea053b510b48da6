//! The TCP transport's part in the driver's task: it feeds the address book and carries out its actions.
//!
//! Dials and name lookups run in tasks of their own, and report back through the mesh's input queue.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::auth::RefusalCause;
use super::dial::Dialer;
use super::discovery::{Action, AddressBook, Outcome};
use super::former_peers::FormerPeers;
use super::mesh::{Input, Mesh};
use super::outage::Outage;
use crate::transport::driver::{Event, Io, Seeds, is_dialled};
use crate::transport::link::{RawId, Refusal, Time};
use crate::types::{NodeId, Peer, VecMap};

/// A starting node takes a higher incarnation number if a peer has already seen its first one, and that closes all its
/// connections. The start is then delayed by up to this long, so that the node can link again.
const RELINK_GRACE: Duration = Duration::from_millis(500);

pub(super) struct TcpIo {
    mesh: Arc<Mesh>,
    dialer: Dialer,
    book: AddressBook,
    former_peers: FormerPeers,
    /// Inputs that are taken before the driver handles its link events, and handled after those. The address book
    /// therefore learns of a link before it gets a message that arrived on that link.
    inputs: Vec<Input>,
    /// While the node has not linked under its raised incarnation, the time until which the start waits.
    relink_by: Option<Time>,
    /// The connection on which each linked node was last sent the full peer list.
    peer_list_sent: VecMap<NodeId, RawId>,
    outage: Outage,
}

impl Io for TcpIo {
    /// Takes the queued inputs, which `discover` handles later in this pass. Returns `false` (no more input), because
    /// each connection reads its packets in its own task.
    fn read(&mut self) -> bool {
        self.inputs = std::mem::take(&mut *self.mesh.inputs.lock());
        false
    }

    /// Updates the address book after a session has begun or resumed.
    fn handle_linked(&mut self, node: &NodeId) {
        self.check(node);
    }

    /// Updates the address book after a session has become suspect or ended. The node may still have a connection.
    fn handle_unlinked(&mut self, node: &NodeId) {
        self.check(node);
    }

    /// Counts a refused link handshake. Returns `true` if this node dialled; only such a refusal counts against the
    /// start.
    fn handle_refused(&mut self, raw: RawId, _: Option<&NodeId>, _: &Refusal) -> bool {
        self.mesh.counters.refused(RefusalCause::Link);
        is_dialled(raw)
    }

    /// Handles a raise of this node's incarnation number: informs discovery, and makes the start wait for a new link.
    fn handle_reborn(&mut self, me: Peer) {
        let now = self.mesh.driver.now();
        self.relink_by = Some(now + RELINK_GRACE);
        self.book.handle_new_incarnation(me, now);
    }

    /// Feeds the inputs and the time to the address book, starts the dials, lookups and messages that it asks for, and
    /// publishes its counters and member list.
    fn discover(&mut self, now: Time) {
        for input in std::mem::take(&mut self.inputs) {
            self.handle_input(input, now);
        }
        self.relink_by.take_if(|by| *by <= now);
        self.former_peers.handle_timeout(now);
        if self.outage.poll_over(now, || self.book.reaches_all()) {
            self.mesh.driver.push(Event::Offline(None));
        }
        self.book.handle_timeout(now);
        while let Some(action) = self.book.poll_action() {
            match action {
                Action::Dial(target) => self.dialer.dial(target),
                Action::Resolve(name) => self.dialer.resolve(name),
                Action::Send(node, message) => self.mesh.tell(&node, message),
                // `poll_tried` asks the address book directly whether its first round has ended.
                Action::Settled => {}
            }
        }
        self.mesh.counters.lock().discovery = self.book.stats();
        if self.book.poll_members_changed() {
            *self.mesh.members.lock() = self.book.members().into();
        }
    }

    /// Returns `true` once the start need not wait any longer: every known address has been tried, and neither a link
    /// under a raised incarnation nor a former peer is awaited.
    fn poll_tried(&mut self, _: Time) -> bool {
        let awaits_dial =
            self.former_peers.awaited_until().is_some() && self.book.other_addresses().is_empty();
        self.relink_by.is_none() && !awaits_dial && self.book.has_tried_all()
    }

    /// Returns the other nodes' addresses and the unresolved names. The driver asks only while none has answered.
    fn unreachable(&self) -> Vec<String> {
        self.book.other_addresses()
    }

    fn needs_peer(&self) -> bool {
        self.former_peers.are_needed()
    }

    fn seeds(&self) -> Seeds {
        self.book.seeds()
    }

    fn set_lacks_seeds(&mut self, lacks_seeds: bool) {
        self.book.set_lacks_seeds(lacks_seeds, self.mesh.driver.now());
    }

    /// Handles the end of initial discovery: tells the scope how long former peers may take to dial this node, and
    /// ends the quick retries of the seeds.
    fn handle_settled(&mut self) {
        self.former_peers.end_wait();
        self.mesh.driver.inbound().expect_dials(self.former_peers.may_dial_for(self.mesh.driver.now()));
        self.book.set_retrying(false);
        self.mesh.discovering.store(false, Ordering::Relaxed);
    }

    fn poll_timeout(&self) -> Option<Time> {
        let dials = self.former_peers.awaited_until();
        [self.book.poll_timeout(), self.relink_by, self.outage.poll_timeout(), dials]
            .into_iter()
            .flatten()
            .min()
    }

    /// Queues discovery's leave messages, before the connections close.
    fn leave(&mut self) {
        self.book.handle_leaving(self.mesh.driver.now());
        while let Some(action) = self.book.poll_action() {
            match action {
                Action::Send(node, message) => self.mesh.tell(&node, message),
                Action::Dial(_) | Action::Resolve(_) | Action::Settled => {}
            }
        }
    }
}

impl TcpIo {
    pub(super) fn new(dialer: Dialer, book: AddressBook, former_peers: FormerPeers) -> Self {
        let mesh = dialer.mesh.clone();
        Self {
            mesh,
            dialer,
            book,
            former_peers,
            inputs: Vec::new(),
            relink_by: None,
            peer_list_sent: VecMap::new(),
            outage: Outage::None,
        }
    }

    fn handle_input(&mut self, input: Input, now: Time) {
        match input {
            Input::Closed(node) => self.check(&node),
            Input::Message(node, message) => self.book.handle_message(&node, &message, now),
            Input::Resolved(name, answer) => self.book.handle_resolved(&name, &answer, now),
            Input::Reported(Some(reason)) => {
                self.outage = Outage::Reported;
                self.mesh.driver.push(Event::Offline(Some(reason)));
            }
            Input::Reported(None) => {
                if self.outage.handle_online(now) {
                    self.book.handle_network_up(now);
                }
            }
            Input::Dialled(address, outcome) => {
                self.book.handle_dialled(address, outcome.clone(), now);
                // the link may have come up or failed before discovery learned the dial's result
                if let Outcome::Answered(node) = outcome {
                    self.check(&node);
                }
            }
        }
    }

    /// Tells discovery whether `node` is linked now, and whether its session waits for a connection.
    fn check(&mut self, node: &NodeId) {
        let now = self.mesh.driver.now();
        let is_resuming = self.mesh.driver.links(|links| links.is_resuming(node));
        self.book.handle_resuming(node, is_resuming, now);
        if let Some(live) = self.mesh.connection(node) {
            self.relink_by = None;
            self.former_peers.end_wait();
            self.book.handle_linked(node, live.advertise.clone(), now);
            let raw = live.handle.raw;
            let sent_on = self.peer_list_sent.insert(node.clone(), raw);
            if sent_on.is_some_and(|sent_on| sent_on != raw) {
                // discovery messages on the previous connection may have been lost
                self.book.handle_reconnected(node, now);
            }
            return;
        }
        // while a connection is opening or closing, another check follows when it links or closes
        if !self.mesh.connections.lock().values().any(|connection| connection.node == *node) {
            self.peer_list_sent.remove(node);
            self.book.handle_unlinked(node, now);
        }
    }
}
