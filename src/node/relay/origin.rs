//! The origin's side: from a new broadcast to its receipt.

use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::node::effect::Ticket;
use crate::node::message::{Cast, DataMessage, PeersMark, Routed, RoutedOutcome};
use crate::node::published::Status;
use crate::node::rules::Mutation;
use crate::types::{BroadcastId, Group, Peer};
use crate::view::ViewHash;

use super::link::{Errand, Link};
use super::peers::Receivers;
use super::{Audience, Begun, NewCast, Reach, Relay, Sent, Settled, Wire, World};

/// A broadcast of this node that is not settled everywhere, or a run of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Open {
    /// As it is sent; number of the hop and floor are those of each moment, and 0 in between.
    pub(super) cast: Cast,
    body: Bytes,
    /// While others may join it: the payloads so far, in place of `body`.
    joined: Option<Vec<u8>>,
    /// The names of the groups that its turns name, in bytes.
    named: usize,
    /// Of each broadcast, until the receipts are given.
    pub(super) tickets: SmallVec<[Option<Ticket>; 1]>,
    pub(super) receivers: Receivers,
    pub(super) reach: Reach,
    pub(super) nodes: usize,
    /// Where the groups of a run are held by different numbers of nodes: those of each turn.
    turns: Vec<u32>,
}

/// Of a payload that is short enough for a run.
fn length(payload: &[u8]) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

/// What a broadcast keeps of its caller's.
fn kept_bytes(group: &Group, headers: &[(String, Bytes)], body: &Bytes) -> usize {
    let headers: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    group.as_bytes().len() + headers + body.len()
}

impl Open {
    pub(super) fn size(&self) -> usize {
        let joined = self.joined.as_ref().map_or(0, Vec::len);
        kept_bytes(&self.cast.group, &self.cast.headers, &self.body) + self.named + joined
    }

    /// How many broadcasts it is.
    pub(super) fn count(&self) -> u64 {
        self.cast.lengths.len().max(1) as u64
    }

    /// Others may join it until it is sent.
    pub(super) fn hold_back(&mut self) {
        let body = std::mem::take(&mut self.body);
        self.cast.lengths = vec![length(&body)];
        self.joined = Some(body.into());
    }

    /// How many broadcasts it has and their bytes, if others may join them.
    pub(super) fn joined(&self) -> Option<(usize, usize)> {
        self.joined.as_ref().map(|_| (self.cast.lengths.len(), self.size()))
    }

    /// Another one travels with it.
    pub(super) fn join(&mut self, seq: u64, cast: &NewCast) {
        let Some(joined) = &mut self.joined else { return };
        joined.extend_from_slice(&cast.body);
        let turns = self.cast.turns.len();
        self.cast.push(seq, &cast.group, length(&cast.body));
        if self.cast.turns.len() > turns {
            self.named += cast.group.as_bytes().len();
        }
        self.tickets.push(cast.ticket);
    }

    /// The group of the last one that has joined.
    pub(super) fn last_group(&self) -> &Group {
        self.cast.turns.last().map_or(&self.cast.group, |turn| &turn.group)
    }

    /// How many broadcasts to this group it ends with.
    pub(super) fn in_a_row(&self, group: &Group) -> usize {
        let turns = self.cast.turns.iter().map(|turn| (turn.place as usize, &turn.group));
        let places: SmallVec<[_; 4]> = std::iter::once((0, &self.cast.group)).chain(turns).collect();
        let first = places.iter().rev().take_while(|(_, there)| *there == group).last();
        first.map_or(0, |(place, _)| self.count() as usize - place)
    }

    /// How many nodes hold the group of the broadcast at this place of a run.
    fn nodes_at(&self, place: usize) -> usize {
        let turns = self.cast.turns.partition_point(|turn| turn.place as usize <= place);
        let turn = turns.checked_sub(1).and_then(|turn| self.turns.get(turn));
        turn.map_or(self.nodes, |nodes| *nodes as usize)
    }

    /// Nobody joins it any more.
    pub(super) fn seal(&mut self) {
        let Some(joined) = self.joined.take() else { return };
        self.body = joined.into();
        if self.cast.lengths.len() == 1 {
            self.cast.lengths = Vec::new();
        }
    }

    pub(super) fn waits_for(&self) -> impl Iterator<Item = &Peer> {
        self.receivers.waiting().chain(self.receivers.router())
    }

    pub(super) fn is_done(&self) -> bool {
        self.waits_for().next().is_none()
    }

    pub(super) fn new(cast: NewCast, id: BroadcastId) -> Self {
        let NewCast { group, body, except, headers, ticket, at_most_once, audience: _ } = cast;
        let cast = Cast {
            hop: 0,
            id,
            floor: 0,
            group,
            except,
            at_most_once,
            headers,
            lengths: Vec::new(),
            turns: Vec::new(),
        };
        let (reach, nodes) = (Reach::Flooded, 1);
        let tickets = smallvec![ticket];
        Self {
            cast,
            body,
            joined: None,
            named: 0,
            tickets,
            receivers: Receivers::default(),
            reach,
            nodes,
            turns: Vec::new(),
        }
    }

    /// It has not begun after all.
    fn back(self, audience: Audience) -> Box<NewCast> {
        let Self { cast: Cast { group, except, at_most_once, headers, .. }, body, mut tickets, .. } = self;
        let ticket = tickets.pop().flatten();
        Box::new(NewCast { group, body, except, headers, at_most_once, audience, ticket })
    }

    /// Sends it to whoever is at the other end of this link, with what else there is to say.
    fn send(&mut self, link: &mut Link, floor: u64, rest: Rest, wire: &mut impl Wire) -> Sent {
        self.seal();
        (self.cast.hop, self.cast.floor) = (link.next_hop(), floor);
        let cast = &self.cast;
        let message = match rest {
            Rest::Route(Question { hash, sent_to }) => DataMessage::Route { cast, hash, sent_to },
            Rest::Deliver { targeted } => DataMessage::Deliver { cast, targeted },
        };
        let sent = wire.try_send(&link.peer, message, &self.body);
        (self.cast.hop, self.cast.floor) = (0, 0);
        if sent == Sent::Accepted {
            let (once, seq) = (self.cast.at_most_once, self.cast.id.seq);
            link.sent(if once { Errand::Nobody } else { Errand::Own(seq) });
        }
        sent
    }
}

/// What a frame says besides the broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Rest {
    Route(Question),
    Deliver { targeted: bool },
}

/// What a router is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Question {
    /// The view in which it is the router.
    pub(super) hash: ViewHash,
    /// Whom we send to ourselves; `None` if that is for the router to do.
    pub(super) sent_to: Option<PeersMark>,
}

/// Where a new broadcast goes first.
pub(super) enum Way {
    /// To the router, and of a hot group to these as well: its other holders, as far as is known.
    Router(Peer, Question, Vec<Peer>),
    /// To these, by our own decision; the number of nodes that hold the group.
    Targets(Vec<Peer>, usize),
    Flood,
}

// Commands.
impl Relay {
    /// Begins a broadcast.
    pub fn broadcast(&mut self, cast: NewCast, world: &impl World, wire: &mut impl Wire) -> Begun {
        // receivers tell apart what lies within a window above the lowest open number: what counts is how far
        // the numbers have run ahead of it, not how many are open
        let full = self.next_seq - self.floor() >= self.window / 2
            || (!self.open.is_empty()
                && self.open_bytes + kept_bytes(&cast.group, &cast.headers, &cast.body) > self.max_bytes);
        if full && !cast.at_most_once {
            return Begun::Busy(Box::new(cast));
        }
        if let Some(id) = self.join_last(&cast, world) {
            return Begun::Sent { id, deliver_here: true };
        }
        let deliver_here = match &cast.audience {
            Audience::Group => true,
            Audience::Node(peer) => *peer == self.me,
        };
        if let Audience::Node(peer) = &cast.audience
            && *peer != self.me
            && self.link(peer).is_none()
        {
            return Begun::NoLink(Box::new(cast));
        }
        let way = self.way(&cast, world);
        let way = self.heat(&cast, way);
        let waits = self.may_wait(&cast, &way);
        if let Some(id) = waits.then(|| self.join_run(&cast, &way)).flatten() {
            return Begun::Sent { id, deliver_here };
        }
        if !waits {
            // what is held back comes before it
            self.release(wire);
        }
        let seq = self.next_seq;
        let id = BroadcastId::new(self.me.clone(), seq);
        match way {
            Way::Router(router, question, holders) => {
                // the first frame decides whether it begins at all: before it nothing has an id
                if self.link(&router).is_some_and(Link::is_full) {
                    return Begun::Busy(Box::new(cast));
                }
                if waits {
                    let mut open = Open::new(cast, id.clone());
                    (open.reach, open.nodes) = (Reach::Targeted, 0);
                    let rest = Rest::Deliver { targeted: false };
                    let holders = holders.into_iter().map(|peer| (peer, rest));
                    self.hold(open, std::iter::once((router, Rest::Route(question))).chain(holders));
                    self.note_hot_run(seq);
                    return Begun::Sent { id, deliver_here };
                }
                let mut open = Open::new(cast, id.clone());
                match self.ask_router(&mut open, &router, question, wire) {
                    Sent::Accepted => {
                        self.next_seq += 1;
                        if !open.cast.at_most_once {
                            self.open_with_router(router, open);
                            holders.into_iter().for_each(|peer| self.send_or_queue(seq, peer, false, wire));
                        }
                    }
                    Sent::Busy => return Begun::Busy(open.back(Audience::Group)),
                    // its end is about to be reported
                    Sent::NoLink => self.send_to_peers(self.peers(), false, open, wire),
                }
            }
            Way::Targets(targets, nodes) => {
                let mut open = Open::new(cast, id.clone());
                (open.reach, open.nodes) = (Reach::Targeted, nodes);
                if waits {
                    let rest = Rest::Deliver { targeted: true };
                    self.hold(open, targets.into_iter().map(|peer| (peer, rest)));
                } else {
                    self.send_to_peers(targets, true, open, wire);
                }
            }
            Way::Flood => self.send_to_peers(self.peers(), false, Open::new(cast, id.clone()), wire),
        }
        Begun::Sent { id, deliver_here }
    }

    /// Nobody waits for this receipt any more; the broadcast itself is finished all the same.
    pub fn abandon(&mut self, seq: u64) {
        // its run began with it or before, and mostly as one of the last that did: others begin while one is held back
        for (_, open) in self.open.iter_mut().rev().skip_while(|(first, _)| *first > seq) {
            if let Some(place) = open.cast.items().position(|(number, _)| number == seq) {
                if let Some(ticket) = open.tickets.get_mut(place) {
                    *ticket = None;
                }
                return;
            }
        }
    }

    pub(super) fn way(&self, cast: &NewCast, world: &impl World) -> Way {
        if let Audience::Node(peer) = &cast.audience {
            let targets: Vec<Peer> = (*peer != self.me).then(|| peer.clone()).into_iter().collect();
            return Way::Targets(targets, 1);
        }
        world.with_published(|published| {
            let careless = self.rules.breaks(Mutation::UnreadySenderTrusted);
            let trusted =
                published.status == Status::Ready || (careless && published.status == Status::Converging);
            if !trusted {
                return Way::Flood;
            }
            let router = published.router(cast.group.as_bytes());
            if *router == self.me {
                return match world.target_peers(cast.group.as_bytes(), published.hash) {
                    Ok(mut targets) => {
                        let nodes = targets.len();
                        targets.retain(|peer| *peer != self.me);
                        Way::Targets(targets, nodes)
                    }
                    Err(_) => Way::Flood,
                };
            }
            match self.link(router) {
                Some(link) if !link.suspect => {
                    let question = Question { hash: published.hash, sent_to: None };
                    Way::Router(router.clone(), question, Vec::new())
                }
                _ => Way::Flood,
            }
        })
    }
}

// Steps.
impl Relay {
    fn ask_router(
        &mut self,
        open: &mut Open,
        router: &Peer,
        question: Question,
        wire: &mut impl Wire,
    ) -> Sent {
        // this broadcast is open from now on, so the floor is at most its own number
        let floor = self.floor().min(open.cast.id.seq);
        let Some(link) = self.links.get_mut(router) else { return Sent::NoLink };
        open.send(link, floor, Rest::Route(question), wire)
    }

    fn open_with_router(&mut self, router: Peer, mut open: Open) {
        (open.reach, open.nodes) = (Reach::Targeted, 0);
        open.receivers.insert(router, true);
        self.keep(open);
    }

    /// It is under way from now on.
    pub(super) fn keep(&mut self, open: Open) {
        self.under_way += 1;
        self.open_bytes += open.size();
        self.open.insert(open.cast.id.seq, open);
    }

    fn send_to_peers(&mut self, peers: Vec<Peer>, targeted: bool, open: Open, wire: &mut impl Wire) {
        self.next_seq += 1;
        let seq = open.cast.id.seq;
        if open.cast.at_most_once {
            self.send_once(&peers, targeted, open, wire);
            return;
        }
        self.keep(open);
        for peer in peers {
            self.send_or_queue(seq, peer, targeted, wire);
        }
        self.give_receipt(seq);
    }

    /// One try each, and it is forgotten.
    fn send_once(&mut self, peers: &[Peer], targeted: bool, mut open: Open, wire: &mut impl Wire) {
        let floor = self.floor().min(open.cast.id.seq);
        for peer in peers {
            if let Some(link) = self.links.get_mut(peer).filter(|link| link.unsent.is_empty()) {
                open.send(link, floor, Rest::Deliver { targeted }, wire);
            }
        }
    }

    /// Sends an open broadcast to a peer, in order behind what waits for room there.
    pub(super) fn send_or_queue(&mut self, seq: u64, peer: Peer, targeted: bool, wire: &mut impl Wire) {
        let floor = self.floor().min(seq);
        let (links, open) = (&mut self.links, self.open.get_mut(seq));
        let (Some(link), Some(open)) = (links.get_mut(&peer), open) else { return };
        // whoever is sent to besides those who were meant gets what has joined so far
        open.seal();
        if !open.receivers.insert(peer, false) {
            return;
        }
        let rest = Rest::Deliver { targeted };
        if !link.unsent.is_empty() || send_open(open, link, floor, rest, wire) == Sent::Busy {
            link.unsent.push_back((seq, rest));
        }
    }

    /// Tries to send an open broadcast to a peer that it waits for. Gives no receipt: the caller may have more
    /// peers to send to, and a broadcast that waits for nobody in between would be closed before it has been.
    pub(super) fn send_own(&mut self, seq: u64, peer: &Peer, rest: Rest, wire: &mut impl Wire) -> Sent {
        let floor = self.floor().min(seq);
        match (self.links.get_mut(peer), self.open.get_mut(seq)) {
            (Some(link), Some(open)) => send_open(open, link, floor, rest, wire),
            _ => Sent::NoLink,
        }
    }

    /// A peer has handled one of our frames.
    pub(super) fn hop_done(&mut self, from: &Peer, errand: Errand) {
        match errand {
            Errand::Nobody => {}
            Errand::Served(origin, seq) => self.served(&origin, seq, from),
            Errand::Own(seq) => {
                let Some(open) = self.open.get_mut(seq) else { return };
                if !open.receivers.handled(from) {
                    return;
                }
                if open.reach == Reach::Flooded && open.receivers.router().is_none() {
                    open.nodes += 1;
                }
                self.give_receipt(seq);
            }
        }
    }

    /// A router's answer: who it could not serve, or whom a flood of its has reached.
    pub(super) fn handle_routed(&mut self, from: &Peer, answer: Routed, wire: &mut impl Wire) {
        let Some(open) = self.open.get_mut(answer.seq) else { return };
        let Some(router) = open.receivers.get_mut(from).filter(|router| router.asked) else {
            return; // given up and flooded meanwhile
        };
        router.asked = false;
        let careless = self.rules.breaks(Mutation::FailedNotResent);
        let rest = match answer.outcome {
            RoutedOutcome::Targeted { nodes, turns, failed } => {
                (open.nodes, open.turns) = (nodes as usize, turns);
                // they get the whole run from us, and may hold one group of it: no more of that for a while
                self.apart |= !failed.is_empty() && !open.cast.turns.is_empty();
                failed
            }
            RoutedOutcome::Holders { nodes, holders } => {
                open.nodes = nodes as usize;
                self.learn(answer.seq, &holders, wire);
                holders
            }
            RoutedOutcome::Flooded { covered } => {
                open.reach = Reach::Flooded;
                // those that we have sent to, the router among them, count when they have handled that
                let others = covered.iter().filter(|peer| !open.receivers.contains(peer)).count();
                open.nodes = 1 + others + open.receivers.reached();
                let covered: BTreeSet<Peer> = covered.into_iter().collect();
                self.peers().into_iter().filter(|peer| !covered.contains(peer)).collect()
            }
        };
        for peer in rest.into_iter().filter(|_| !careless) {
            self.send_or_queue(answer.seq, peer, false, wire);
        }
        self.give_receipt(answer.seq);
    }

    /// There is no link any more for what was held back or found no room.
    pub(super) fn not_sent(&mut self, seq: u64, rest: Rest, wire: &mut impl Wire) {
        if matches!(rest, Rest::Route(_))
            && let Some(open) = self.open.get_mut(seq)
            && open.receivers.answered().is_some()
        {
            (open.reach, open.nodes) = (Reach::Flooded, 1 + open.receivers.reached());
            for peer in self.peers() {
                self.send_or_queue(seq, peer, false, wire);
            }
        }
        self.give_receipt(seq);
    }

    /// This peer will not answer as router: what waits for it goes to everybody, at once. Its own copy lies
    /// in the queue to it, so it still waits for that.
    pub(super) fn give_up_router(&mut self, router: &Peer, wire: &mut impl Wire) {
        let careless = self.rules.breaks(Mutation::NoFloodOnDeadRouter);
        let mut waiting = Vec::new();
        for (seq, open) in self.open.iter_mut().filter(|(_, open)| open.receivers.router() == Some(router)) {
            open.seal();
            open.receivers.answered();
            if !careless {
                open.reach = Reach::Flooded;
                // the router may have handled its own copy and owe only the answer
                open.nodes = 1 + open.receivers.reached();
                waiting.push(seq);
            }
        }
        for seq in waiting {
            for peer in self.peers() {
                self.send_or_queue(seq, peer, false, wire);
            }
        }
    }

    /// This peer is gone: nothing waits for it.
    pub(super) fn forget_target(&mut self, peer: &Peer) {
        for (_, open) in self.open.iter_mut() {
            if open.receivers.lost(peer) {
                // it may come back, and must not miss what would join
                open.seal();
            }
        }
    }

    pub(super) fn give_receipts(&mut self) {
        let all: Vec<u64> = self.open.iter().map(|(seq, _)| seq).collect();
        all.into_iter().for_each(|seq| self.give_receipt(seq));
    }

    /// Gives the receipt when nobody but suspects is waited for, and closes the broadcast when nobody is.
    pub(super) fn give_receipt(&mut self, seq: u64) {
        let links = &self.links;
        let Some(open) = self.open.get_mut(seq) else { return };
        if open.receivers.router().is_some() {
            return;
        }
        let suspect = |peer: &Peer| links.get(peer).is_some_and(|link| link.suspect);
        if !open.tickets.is_empty() && open.receivers.waiting().all(suspect) {
            open.seal();
            let (tickets, reach) = (std::mem::take(&mut open.tickets), open.reach);
            for (place, ((seq, _), ticket)) in open.cast.items().zip(tickets).enumerate() {
                if let Some(ticket) = ticket {
                    let id = BroadcastId::new(open.cast.id.origin.clone(), seq);
                    self.settled.push_back(Settled { ticket, id, reach, nodes: open.nodes_at(place) });
                }
            }
        }
        if open.receivers.waiting().next().is_none() {
            self.under_way -= open.count() as usize;
            self.open_bytes -= open.size();
            self.open.discard(seq);
            self.room = true;
        }
    }
}

/// See [`Relay::send_own`].
fn send_open(open: &mut Open, link: &mut Link, floor: u64, rest: Rest, wire: &mut impl Wire) -> Sent {
    let sent = open.send(link, floor, rest, wire);
    if sent == Sent::NoLink {
        open.receivers.lost(&link.peer);
    }
    sent
}
