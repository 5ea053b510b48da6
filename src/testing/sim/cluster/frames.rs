//! Frames and broadcasts. Every frame is encoded and decoded, and the oracle checks every routing decision
//! and every delivery.

use super::queues::{Call, Outcome};
use super::*;
use crate::delivery::{self, Refusal};
use crate::node::group_list;
use crate::node::message::SelectiveProgress;
use crate::node::relay::Approach;

/// Returns the headers of the run's broadcast number `index`. Every fifth broadcast has one header.
pub(super) fn headers_of(index: u64) -> Vec<(String, Bytes)> {
    if index % 5 != 4 {
        return Vec::new();
    }
    vec![("index".to_owned(), Bytes::copy_from_slice(&index.to_le_bytes()))]
}

impl Cluster {
    /// Encodes a control message as on the wire, without the envelope.
    pub(in crate::testing::sim) fn encode(message: &Outbound) -> Result<Bytes, Violation> {
        let head = match message {
            Outbound::Message(message) => postcard::to_allocvec(message),
            Outbound::Selective(acks) => postcard::to_allocvec(&(SelectiveProgress::KIND, acks)),
        };
        head.map(Bytes::from).map_err(|_| Violation::new("wire", format!("{message:?} cannot be encoded")))
    }

    /// Puts the node's pending control and bulk messages for `to` on their link.
    pub(super) fn send(&mut self, from: usize, to: usize) -> Checked {
        if from != to && self.linked.is_some() {
            return self.send_linked(from, to);
        }
        if from == to || !self.net.link(from, to).0.connected() {
            return Ok(());
        }
        let peer = self.peer(to);
        let now = self.now;
        let Some(node) = &self.slots[from].node else { return Ok(()) };
        let (link, side) = self.net.link_mut(from, to);
        link.wake[side] = false;
        for lane in Lane::ALL {
            while let Some(out) = node.poll_outbound(&peer, lane, now) {
                let frame = Frame { sent: now, head: Self::encode(&out)?, body: Bytes::new() };
                link.lanes[side][lane.index()].push_back(frame);
            }
        }
        self.collect(from)
    }

    /// Delivers the next frame on a lane, if the link allows that now.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn deliver(&mut self, from: usize, to: usize, lane: Lane) -> Checked {
        if from == to {
            return Ok(());
        }
        let (link, side) = self.net.link_mut(from, to);
        if !link.may_deliver(side, lane) {
            return Ok(());
        }
        let life = link.incarnations[side];
        let Some(frame) = link.lanes[side][lane.index()].pop_front() else { return Ok(()) };
        if lane == Lane::Data {
            let full = std::mem::take(&mut link.full[side]);
            link.capacity_freed[side] |= full;
            self.calm_is_stale |= full;
        }
        let peer = self.peer_of(from, life);
        self.receive(from, to, &peer, transport::Frame { lane, head: frame.head, body: frame.body })
    }

    /// Decodes a frame that has arrived and gives it to the node.
    pub(in crate::testing::sim) fn receive(
        &mut self,
        from: usize,
        to: usize,
        peer: &Peer,
        frame: transport::Frame,
    ) -> Checked {
        self.mix_bytes(&frame.head);
        if frame.lane == Lane::Data {
            let message = postcard::from_bytes(&frame.head)
                .map_err(|error| Violation::new("wire", format!("a data frame does not decode: {error}")))?;
            return self.deliver_data(from, to, peer, message, frame.body);
        }
        self.control_frame(from, to, peer)?;
        if let Ok((SelectiveProgress::KIND, acks)) = postcard::from_bytes::<(u8, _)>(&frame.head) {
            return self.input(to, |node, wire| node.handle_selective(peer, acks, wire));
        }
        let message: Message = postcard::from_bytes(&frame.head)
            .map_err(|error| Violation::new("wire", format!("a frame does not decode: {error}")))?;
        let now = self.now;
        self.input(to, |node, wire| node.handle_message(peer, message, wire, now))
    }

    /// Begins a broadcast. Returns `None` if no node is running here, the group is unknown or a queue is
    /// full. After [`Cluster::defer_deliveries`], the broadcast then begins when there is capacity.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn cast(&mut self, place: usize, group: usize, kind: CastKind) -> Result<Option<CastId>, Violation> {
        if group >= self.groups.len() || self.node(place).is_none() {
            return Ok(None);
        }
        self.check_router_query(place, group)?;
        self.next_ticket += 1;
        self.admit(place, Call { number: self.next_ticket, group, also: 0, kind })
    }

    /// Begins one broadcast to two or more of the first 64 groups. Its order is checked like that of an awaited call, so
    /// no other broadcast from `place` may overlap it; see [`Cluster::awaits_a_broadcast`].
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn cast_to_groups(
        &mut self,
        place: usize,
        groups: &[usize],
        kind: CastKind,
    ) -> Result<Option<CastId>, Violation> {
        let known =
            groups.iter().all(|group| *group < self.groups.len().min(64)) && self.node(place).is_some();
        if !known {
            return Ok(None);
        }
        let Some((&group, also)) = groups.split_first() else { return Ok(None) };
        let also = also.iter().fold(0, |bits, group| bits | 1 << group);
        self.next_ticket += 1;
        self.admit(place, Call { number: self.next_ticket, group, also, kind })
    }

    /// Builds the request for a call, and describes it for the oracle, apart from its sequence number.
    pub(super) fn request(&self, place: usize, call: Call) -> (NewCast, oracle::NewCast) {
        let Call { number, group, also, kind } = call;
        let origin = self.life(place);
        let members = self.oracle.members(group);
        let except = match kind {
            CastKind::ExceptOwn => members.iter().find(|m| m.at == origin).copied(),
            CastKind::ExceptOther => members.iter().find(|m| m.at != origin).copied(),
            CastKind::All | CastKind::AtMostOnce | CastKind::OneNode => None,
        };
        let only = match kind {
            CastKind::OneNode => members.iter().map(|m| m.at).find(|at| *at != origin),
            _ => None,
        };
        let at_most_once = kind == CastKind::AtMostOnce;
        let mut new = NewCast {
            group: self.groups[group].clone(),
            body: Bytes::copy_from_slice(&(self.oracle.tally().broadcasts).to_le_bytes()),
            except: except.map(|m| MemberId::new(self.peer(m.at.place), m.number)),
            headers: headers_of(self.oracle.tally().broadcasts),
            at_most_once,
            audience: only.map_or(Audience::Group, |only| Audience::Node(self.peer(only.place))),
            ticket: if at_most_once { None } else { Some(Ticket(number)) },
        };
        if also != 0 {
            let indices = std::iter::once(group).chain(call.further_groups());
            let groups: Vec<Group> = indices.map(|index| self.groups[index].clone()).collect();
            new = new.with_list(group_list::encode(&groups));
        }
        (new, oracle::NewCast { origin, seq: 0, group, except, only, at_most_once })
    }

    /// Starts a broadcast and records it in the oracle, unless the relay or the local delivery queue refuses it.
    pub(super) fn attempt(
        &mut self,
        place: usize,
        call: Call,
        waited_for: Option<&Peer>,
    ) -> Result<Outcome, Violation> {
        let (request, mut new) = self.request(place, call);
        if !self.slots[place].queues.accepts_own(&request.group) {
            return Ok(Outcome::Refused(Box::new(request), Refusal::FanOut));
        }
        let approach = Approach { look_ahead: true, waited_for, is_unhurried: false };
        let mut attempt = None;
        let sent = self
            .act(place, |node, wire| attempt = Some(node.begin_broadcast(&request, approach, wire, |_| {})));
        let (id, deliver_here) = match attempt.map(|attempt| (attempt.begun, attempt.blocker)) {
            Some((Begun::Sent { id, deliver_here }, _)) => (id, deliver_here),
            refused => {
                self.refused += 1;
                self.collect(place)?;
                let Some((Begun::Busy(cast), blocker)) = refused else { return Ok(Outcome::Failed) };
                return Ok(Outcome::Refused(cast, Refusal::Relay(blocker)));
            }
        };
        new.seq = id.seq;
        if let Some(publisher) = &mut self.slots[place].queues.publisher {
            publisher.handle_started(id.seq, &request);
        }
        let oracle::NewCast { origin, only, at_most_once, .. } = new;
        let mut oracle = std::mem::take(&mut self.oracle);
        oracle.gaps.now = self.now;
        let cast = oracle.began_in_groups(new, call.further_groups(), |life| {
            if life == origin {
                return Some(0);
            }
            let (link, side) = self.net.link(place, life.place);
            let is_connected = self.connected(place, life.place) && link.incarnations[1 - side] == life.life;
            if is_connected { Some(link.session) } else { None }
        });
        self.oracle = oracle;
        if at_most_once || only.is_some() {
            self.order_exempts(cast);
        }
        if !at_most_once {
            self.receipts.insert(Ticket(call.number), cast);
        }
        self.count_payload(place, sent)?;
        if deliver_here {
            let message = delivery::Message::new(request.group, request.body, id, request.headers);
            self.fan_out_own(place, cast, message, request.except.as_ref())?;
        }
        self.collect(place)?;
        Ok(Outcome::Started(cast))
    }

    /// Checks P1 for a caller that asks the router for the targets and sends to them itself. The question
    /// takes no time here, so the targets must include every connected node that has a member.
    fn check_router_query(&self, place: usize, group: usize) -> Checked {
        let Some(node) = self.node(place) else { return Ok(()) };
        let name = self.groups[group].as_bytes();
        let (router, hash) = node.with_published(|p| (p.router(name).clone(), p.sender_hash()));
        let Some(at) = self.names.get(&router.node).copied() else { return Ok(()) };
        if at != place && !(self.connected(place, at) && self.peer(at) == router) {
            return Ok(());
        }
        let Some(Ok(targets)) = self.node(at).map(|node| node.target_peers(name, hash)) else {
            return Ok(());
        };
        for member in self.oracle.members(group) {
            let connected = member.at.place == place || self.connected(place, member.at.place);
            if connected && !targets.contains(&self.peer(member.at.place)) {
                let what = format!(
                    "n{place} asks n{at}, which names {targets:?} for group {group}; \
                     member {} on {} is missing",
                    member.number, member.at
                );
                return Err(Violation::new("P1", what));
            }
        }
        Ok(())
    }

    /// Passes a data frame to the node, and delivers its broadcasts to the node's members.
    fn deliver_data(
        &mut self,
        from: usize,
        to: usize,
        peer: &Peer,
        message: DataMessage,
        body: Bytes,
    ) -> Checked {
        if let DataMessage::Route { cast, hash, .. } = &message {
            // Check the router's targets only while the origin sees the router as up. Otherwise the origin floods the
            // broadcast, so a missing target is no violation.
            if self.up(from, to) {
                let origin = Life { place: from, life: cast.id.origin.incarnation.get() };
                for (seq, group) in cast.items() {
                    if let Some(&group) = self.group_index.get(group)
                        && let Some(id) = self.oracle.find(origin, seq)
                    {
                        self.check_decision(to, group, *hash, id)?;
                    }
                }
            }
        }
        let now = self.now;
        let mut received = None;
        self.input(to, |node, wire| received = node.receive_frame(peer, message, body, wire, now))?;
        let Some(frame) = received else { return Ok(()) };
        self.fan_out_frame(to, &frame)?;
        self.collect(to)
    }

    /// Checks a receipt: every member that has stayed reachable must have the broadcast.
    pub(super) fn settled(&mut self, place: usize, settled: &Settled) -> Checked {
        let Some(cast) = self.receipts.remove(&settled.ticket) else {
            return Err(Violation::new(
                "receipt",
                format!("n{place}: {settled:?} has no outstanding receipt"),
            ));
        };
        if let Some(publisher) = &mut self.slots[place].queues.publisher {
            publisher.handle_receipt(settled.id.seq, self.now);
        }
        self.oracle.gaps.receipt_issued(self.life(place), settled.id.seq);
        // The relay's receipt can precede a queued local delivery. `Cluster::judge` checks that delivery later.
        let undelivered = self.slots[place].queues.undelivered.contains(&cast);
        let mut oracle = std::mem::take(&mut self.oracle);
        let outcome = oracle.settled(cast, |origin, at, session| {
            // A suspect peer receives the broadcast when it resumes.
            self.session_kept(origin, at, session)
                && !(origin == at && undelivered)
                && (origin == at || {
                    let (link, side) = self.net.link(origin.place, at.place);
                    !link.suspect[side]
                })
        });
        self.oracle = oracle;
        outcome
    }

    /// Checks that the router's targets include every member that must still receive the broadcast.
    fn check_decision(&self, router: usize, group: usize, hash: ViewHash, id: CastId) -> Checked {
        let Some(node) = self.node(router) else { return Ok(()) };
        let Ok(targets) = node.target_peers(self.groups[group].as_bytes(), hash) else { return Ok(()) };
        for (member, session) in self.oracle.waiting(id) {
            let peer = self.peer(member.at.place);
            if !targets.contains(&peer) && self.kept(id, member, session) {
                return Err(Violation::new(
                    "P1",
                    format!(
                        "router n{router} decides {targets:?} for group {group}; member {} on {} is missing",
                        member.number, member.at
                    ),
                ));
            }
        }
        Ok(())
    }

    /// True if the broadcast's origin still has the `session` in which it was connected to the member.
    fn kept(&self, id: CastId, member: Joined, session: u32) -> bool {
        let Some(origin) = self.oracle.origin(id) else { return false };
        self.session_kept(origin, member.at, session)
    }

    /// True if the origin is still running, and its `session` with `at` is still up.
    fn session_kept(&self, origin: Life, at: Life, session: u32) -> bool {
        if self.life(origin.place) != origin || self.node(origin.place).is_none() {
            return false;
        }
        if origin == at {
            return true;
        }
        self.connected(origin.place, at.place) && self.net.link(origin.place, at.place).0.session == session
    }

    /// Checks the delivery of all unchecked broadcasts. Call it only when no frame is in flight.
    ///
    /// # Errors
    /// Returns a P1 violation if a member missed a broadcast.
    pub fn judge(&mut self) -> Checked {
        let mut oracle = std::mem::take(&mut self.oracle);
        let outcome = oracle.judge(|origin, at, session| self.session_kept(origin, at, session));
        self.oracle = oracle;
        outcome
    }
}
