//! Applies inputs to the nodes, and carries their effects and frames.

use super::*;

/// A [`Wire`] that appends to the queues of [`State::net`].
pub(super) struct ModelWire<'a> {
    pub(super) me: Peer,
    pub(super) up: &'a BTreeSet<Peer>,
    pub(super) coverage: &'a Coverage,
    pub(super) net: &'a mut BTreeMap<(Peer, Peer, u8), VecDeque<Packet>>,
}

impl Wire for ModelWire<'_> {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, _body: &Bytes) -> Sent {
        if !self.up.contains(to) {
            return Sent::NoLink;
        }
        if let DataMessage::Deliver { targeted, .. } = message {
            self.coverage.mark(if targeted { CoverPoint::Targeted } else { CoverPoint::Flood });
        }
        let key = (self.me.clone(), to.clone(), Lane::Data.index() as u8);
        self.net.entry(key).or_default().push_back(Packet::Data(message.cloned()));
        Sent::Accepted
    }
}

impl Cluster {
    /// Applies an input to node `i` and executes its effects. Returns `None` if the node has crashed.
    pub(super) fn apply<R>(
        &self,
        s: &mut State,
        i: usize,
        act: impl FnOnce(&Node<u8>, &mut ModelWire<'_>, Duration) -> R,
    ) -> Option<R> {
        let (me, now) = (self.peer(s, i), self.now(s));
        let shared = s.hosts[i].node.take()?;
        let node = Arc::try_unwrap(shared).unwrap_or_else(|shared| (*shared).clone());
        let host = &s.hosts[i];
        let view_state = |node: &Node<u8>| node.with_published(|p| (p.status == Status::Rebalancing, p.hash));
        let (changing, hash) = view_state(&node);
        let gathers = self.stepwise_gathers && changing && format!("{node:?}").contains("gather: Some");
        let result =
            act(&node, &mut ModelWire { me, up: &host.up, coverage: &self.coverage, net: &mut s.net }, now);
        if changing && view_state(&node) == (false, hash) && !self.stepwise_gathers {
            self.coverage.mark(CoverPoint::CancelledRound);
        }
        if gathers && view_state(&node).1 != hash {
            self.coverage.mark(CoverPoint::InterruptedGather);
        }
        self.run_effects(s, i, &node);
        self.store_node(s, i, Some(node));
        Some(result)
    }

    pub(super) fn release(&self, s: &mut State, i: usize) {
        s.hosts[i].has_deferred = false;
        self.apply(s, i, |node, out, _| node.release(out));
    }

    pub(super) fn store_node(&self, s: &mut State, i: usize, node: Option<Node<u8>>) {
        let mut hasher = std::hash::DefaultHasher::new();
        node.hash(&mut hasher);
        s.hosts[i].fingerprint = hasher.finish();
        s.hosts[i].node = node.map(Arc::new);
    }

    /// Executes the node's pending effects, then checks its invariants.
    pub(super) fn run_effects(&self, s: &mut State, i: usize, node: &Node<u8>) {
        let now = self.now(s);
        let mut effects = VecDeque::new();
        loop {
            if !self.stepwise_gathers {
                while node.work(now) {}
            }
            effects.extend(entry::effects(node));
            let Some(effect) = effects.pop_front() else { break };
            match effect {
                Effect::Transmit(to) => self.transmit(s, i, node, &to),
                Effect::Joined { ticket, result } => {
                    if let Some(group) = s.hosts[i].joining.remove(&ticket.0) {
                        self.coverage.mark(if result.is_ok() {
                            CoverPoint::JoinCompleted
                        } else {
                            CoverPoint::JoinFailed
                        });
                        if result.is_ok() {
                            s.hosts[i].joined.insert(group);
                        }
                    }
                }
                Effect::Settled(settled) => self.check_receipt(s, settled.ticket.0),
                Effect::Release => {
                    self.coverage.mark(CoverPoint::Deferred);
                    s.hosts[i].has_deferred = true;
                }
                Effect::Work | Effect::Changed | Effect::Room | Effect::Event(_) => {}
            }
        }
        if let Err(violation) = node.check_invariants() {
            s.violation.get_or_insert(violation);
        }
    }

    pub(super) fn transmit(&self, s: &mut State, i: usize, node: &Node<u8>, to: &Peer) {
        for lane in Lane::ALL {
            while let Some(outbound) = node.poll_outbound(to, lane, self.now(s)) {
                if !s.hosts[i].up.contains(to) {
                    continue;
                }
                let packet = match outbound {
                    Outbound::Message(message) => {
                        self.mark_message(&message);
                        Packet::Message(message)
                    }
                    Outbound::Selective(acks) => {
                        (0..acks.frames()).for_each(|_| self.coverage.mark(CoverPoint::SelectiveAck));
                        (0..acks.interim_results())
                            .for_each(|_| self.coverage.mark(CoverPoint::InterimResult));
                        Packet::Selective(acks)
                    }
                };
                s.net
                    .entry((node.me().clone(), to.clone(), lane.index() as u8))
                    .or_default()
                    .push_back(packet);
            }
        }
    }

    pub(super) fn mark_message(&self, message: &Message) {
        match message {
            Message::Data { kind: DataKind::Snapshot, .. } => self.coverage.mark(CoverPoint::Snapshot),
            Message::Data { kind: DataKind::Delta, .. } => self.coverage.mark(CoverPoint::Delta),
            Message::Retract { .. } => self.coverage.mark(CoverPoint::Retraction),
            Message::NotHeld { .. } => self.coverage.mark(CoverPoint::NotHeld),
            Message::Progress(progress) => {
                for outcome in progress.routed.iter().map(|routed| &routed.outcome) {
                    match outcome {
                        RoutedOutcome::Holders { .. } => self.coverage.mark(CoverPoint::HoldersListed),
                        RoutedOutcome::Targeted { .. } if self.hot => {
                            self.coverage.mark(CoverPoint::HoldersKnown)
                        }
                        RoutedOutcome::Targeted { failed, .. } if !failed.is_empty() => {
                            self.coverage.mark(CoverPoint::FailedHolderReported)
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    pub(super) fn deliver(&self, s: &mut State, from: &Peer, to: &Peer, lane: u8) {
        let key = (from.clone(), to.clone(), lane);
        let Some(queue) = s.net.get_mut(&key) else { return };
        let Some(packet) = queue.pop_front() else { return };
        if queue.is_empty() {
            s.net.remove(&key);
        }
        let i = index(to);
        match packet {
            Packet::Message(message) => {
                if let Message::Claims { claims, .. } = &message {
                    let source = &s.hosts[index(from)];
                    let waits = |group: &Group| {
                        let known = |g: &usize| self.groups[*g] == *group;
                        source.joining.values().any(known) || source.joined.iter().any(known)
                    };
                    if source.node.is_some() && claims.iter().any(|(group, _)| !waits(group)) {
                        self.coverage.mark(CoverPoint::LateClaim);
                    }
                }
                self.apply(s, i, |node, out, now| node.handle_message(from, message, out, now));
            }
            Packet::Selective(acks) => {
                self.apply(s, i, |node, out, _| node.handle_selective(from, acks, out));
            }
            Packet::Data(message) => self.receive(s, from, to, message),
        }
    }

    pub(super) fn receive(&self, s: &mut State, from: &Peer, to: &Peer, message: DataMessage) {
        self.check_precision(s, to, &message);
        let i = index(to);
        let received =
            self.apply(s, i, |node, out, now| node.receive_frame(from, message, Bytes::new(), out, now));
        let Some(Some(Received { frame, cast, targeted, duplicates, .. })) = received else { return };
        if cast.lengths.len() > 1 {
            self.coverage.mark(CoverPoint::Batch);
        }
        if cast.lengths.len() > 1 && !cast.headers.is_empty() {
            self.coverage.mark(CoverPoint::AnnotatedBatch);
        }
        for (place, ((seq, group), headers)) in cast.items().zip(entry::headers(&cast)).enumerate() {
            if headers != self.headers(self.ticket_of(s, &cast.id.origin, seq)) && self.annotated {
                s.violation
                    .get_or_insert(format!("{to} received broadcast {seq} with the headers {headers:?}"));
            }
            let g = self.groups.iter().position(|known| known == group).unwrap();
            let (origin, duplicate) = (cast.id.origin.clone(), duplicates.contains(place));
            let waits = s.hosts[i].backlog.contains_key(&g);
            if waits && duplicate {
                self.coverage.mark(CoverPoint::QueuedDuplicate);
            }
            let arrival = Arrival { frame: frame.clone(), place, origin, seq, targeted, duplicate };
            if waits || (self.queued && !duplicate && s.hosts[i].joined.contains(&g)) {
                s.hosts[i].backlog.entry(g).or_default().push_back(arrival);
            } else {
                self.complete(s, i, g, &arrival);
            }
        }
    }

    pub(super) fn complete_oldest(&self, s: &mut State, i: usize, g: usize) {
        let arrival = s.hosts[i].backlog.get_mut(&g).and_then(VecDeque::pop_front).unwrap();
        s.hosts[i].backlog.retain(|_, queue| !queue.is_empty());
        self.complete(s, i, g, &arrival);
    }

    /// Delivers one broadcast to the members of group `g` on node `i`, and acknowledges it.
    pub(super) fn complete(&self, s: &mut State, i: usize, g: usize, arrival: &Arrival) {
        let group = &self.groups[g];
        let held = s.hosts[i].node.as_ref().is_some_and(|node| node.holds(group.as_bytes()));
        if held && !arrival.duplicate {
            let (to, ticket) = (self.peer(s, i), self.ticket_of(s, &arrival.origin, arrival.seq));
            self.record_delivery(s, &to, ticket);
        }
        self.apply(s, i, |node, _, now| {
            if !held && !arrival.duplicate && arrival.targeted {
                node.tell_not_held(arrival.frame.peer(), group, now);
            }
            node.complete(&arrival.frame, Places::one(arrival.place));
        });
    }

    pub(super) fn down(&self, s: &mut State, i: usize, peer: &Peer) {
        let me = self.peer(s, i);
        Self::excuse(s, &me, Some(peer));
        s.hosts[i].up.remove(peer);
        s.hosts[i].suspects.remove(peer);
        s.net.retain(|(from, to, _), _| !(*from == *peer && *to == me));
        let other = &s.hosts[index(peer)];
        if other.node.is_some() && other.up.contains(&me) {
            self.coverage.mark(CoverPoint::HalfClosedLink);
        }
        let gone = other.node.is_none() || self.peer(s, index(peer)) != *peer || !other.up.contains(&me);
        if gone {
            s.net.retain(|(from, to, _), _| !(*from == me && *to == *peer));
        }
        let peer = peer.clone();
        self.apply(s, i, move |node, out, now| node.handle_peer_down(&peer, out, now));
    }

    pub(super) fn up(&self, s: &mut State, i: usize, peer: Peer) {
        let earlier: Vec<Peer> = s.hosts[i].up.iter().filter(|p| p.node == peer.node).cloned().collect();
        earlier.iter().for_each(|earlier| self.down(s, i, earlier));
        s.hosts[i].up.insert(peer.clone());
        self.apply(s, i, move |node, out, now| node.handle_peer_up(peer.clone(), out, now));
    }

    /// True if neither node has a link, even a half-open one, to any incarnation of the other.
    pub(super) fn disconnected(&self, s: &State, i: usize, j: usize) -> bool {
        let knows = |a: usize, b: usize| s.hosts[a].up.iter().any(|p| index(p) == b);
        !knows(i, j) && !knows(j, i) && !s.half_open.contains(&(i, j)) && !s.half_open.contains(&(j, i))
    }

    /// Returns the other nodes that have a member of `group` and a link to `origin` that is up at both ends.
    pub(super) fn required(&self, s: &State, origin: usize, group: usize) -> BTreeSet<Peer> {
        let me = self.peer(s, origin);
        (0..self.nodes)
            .filter(|i| *i != origin && s.hosts[*i].joined.contains(&group))
            .map(|i| self.peer(s, i))
            .filter(|p| s.hosts[origin].up.contains(p) && s.hosts[index(p)].up.contains(&me))
            .collect()
    }

    pub(super) fn start_node(&self, s: &mut State, i: usize) {
        let node = Node::new(self.peer(s, i), self.settings(), self.now(s));
        self.store_node(s, i, Some(node));
    }

    /// Delivers frames in a fixed order until `pick` accepts no deliverable frame at the head of a lane.
    pub(super) fn deliver_all(&self, s: &mut State, pick: impl Fn(&Packet) -> bool) {
        loop {
            let next = s.net.iter().find(|((from, to, _), queue)| {
                queue.front().is_some_and(&pick)
                    && s.hosts[index(to)].up.contains(from)
                    && self.peer(s, index(to)) == *to
            });
            let Some((from, to, lane)) = next.map(|(key, _)| key.clone()) else { return };
            self.deliver(s, &from, &to, lane);
        }
    }
}
