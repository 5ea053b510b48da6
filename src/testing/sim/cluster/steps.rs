//! Single steps: the life cycle of a node, reports about its links, time, and the effects of an input.
//!
//! Every input ends by draining the node's effects, so no effect is pending between two steps.

use std::collections::VecDeque;

use super::*;
use crate::node::Action;

impl Cluster {
    /// Applies one step. A step that is not enabled is a no-op.
    ///
    /// # Errors
    /// Returns the first violation that the step caused.
    pub fn apply(&mut self, step: Step) -> Checked {
        self.mix(&step);
        let at = usize::from;
        match step {
            Step::Start(n) => self.start(at(n)),
            Step::Settle(n) => self.settle(at(n)),
            Step::Crash(n) => self.crash(at(n)),
            Step::Drain(n) => self.drain(at(n)),
            Step::Up(a, b) => self.tell_up(at(a), at(b)),
            Step::Down { at: a, of, lose } => self.tell_down(at(a), at(of), lose),
            Step::Suspect { at: a, of, blocked } => self.tell_suspect(at(a), at(of), blocked),
            Step::Resume { at: a, of } => self.tell_resumed(at(a), at(of)),
            Step::Block(a, b) => self.set_blocked(at(a), at(b), true),
            Step::Unblock(a, b) => self.set_blocked(at(a), at(b), false),
            Step::Send(a, b) => self.send(at(a), at(b)),
            Step::Deliver(a, b, lane) => self.deliver(at(a), at(b), lane),
            Step::Room(a, b) => self.notify_capacity(at(a), at(b)),
            Step::Work(n) => self.work(at(n)),
            Step::Timeout(n) => self.timers(at(n)),
            Step::Quiet => self.check_quiet(),
            Step::Time(ms) => self.pass(Time::from_millis(u64::from(ms))),
            Step::Join(n, g) => self.join(at(n), usize::from(g)).map(|_| ()),
            Step::Leave(n, g, which) => self.leave_nth(at(n), usize::from(g), usize::from(which)),
            Step::Cancel(n, which) => self.cancel_nth(at(n), usize::from(which)),
            Step::Cast(n, g, kind) => self.cast(at(n), usize::from(g), kind).map(|_| ()),
            Step::Link(step) => self.apply_link(step),
        }
    }

    /// Adds a step to the hash that [`Cluster::trace`] returns.
    fn mix(&mut self, step: &Step) {
        // Hashing the fields is cheaper than hashing the step's text.
        let parts = match *step {
            Step::Start(n) => [1, n, 0, 0],
            Step::Settle(n) => [2, n, 0, 0],
            Step::Crash(n) => [3, n, 0, 0],
            Step::Drain(n) => [4, n, 0, 0],
            Step::Up(a, b) => [5, a, b, 0],
            Step::Down { at, of, lose } => [6, at, of, u8::from(lose)],
            Step::Suspect { at, of, blocked } => [7, at, of, u8::from(blocked)],
            Step::Resume { at, of } => [8, at, of, 0],
            Step::Block(a, b) => [9, a, b, 0],
            Step::Unblock(a, b) => [10, a, b, 0],
            Step::Send(a, b) => [11, a, b, 0],
            Step::Deliver(a, b, lane) => [12, a, b, lane.index() as u8],
            Step::Work(n) => [13, n, 0, 0],
            Step::Timeout(n) => [14, n, 0, 0],
            Step::Quiet => [21, 0, 0, 0],
            Step::Time(ms) => [15, ms as u8, (ms >> 8) as u8, (ms >> 16) as u8],
            Step::Join(n, g) => [16, n, g as u8, (g >> 8) as u8],
            Step::Leave(n, g, which) => [17, n, g as u8, which],
            Step::Cancel(n, which) => [18, n, which, 0],
            Step::Room(a, b) => [20, a, b, 0],
            Step::Cast(n, g, kind) => [19, n, g as u8, kind as u8],
            Step::Link(step) => {
                self.mix_bytes(format!("{step:?}").as_bytes());
                return;
            }
        };
        self.mix_bytes(&parts);
    }

    pub(super) fn mix_bytes(&mut self, bytes: &[u8]) {
        self.trace = xxh3_64_with_seed(bytes, self.trace);
    }

    /// Starts the next incarnation at this place, unless a node is running there.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn start(&mut self, place: usize) -> Checked {
        self.start_with(place, self.settings.clone())
    }

    /// Starts a node like [`Cluster::start`], but with its own settings.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn start_with(&mut self, place: usize, settings: Settings) -> Checked {
        let Some(slot) = self.slots.get_mut(place).filter(|slot| slot.node.is_none()) else { return Ok(()) };
        slot.incarnation += 1;
        slot.settled = false;
        slot.superseded = false;
        slot.drained = false;
        slot.queues = queues::Queues::new(&settings);
        let me = self.peer(place);
        if let Some(linked) = self.linked.as_mut() {
            linked.start(me.clone(), place);
        }
        self.gaps[place] = gaps::GapLayer::new(&settings);
        let node = Node::new(me, settings, self.now);
        // A window holds two to eight broadcasts at first.
        if self.windows {
            node.control_congestion(128 << ((node.settings().hash_seed >> 40) % 3));
        }
        self.slots[place].node = Some(node);
        self.collect(place)
    }

    /// Reports to the node that its discovery has settled.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn settle(&mut self, place: usize) -> Checked {
        let now = self.now;
        self.input(place, |node, _| node.handle_discovery_settled(now))?;
        self.slots[place].settled = self.slots[place].node.is_some();
        Ok(())
    }

    /// Crashes the node. Each peer must be told separately, and receives the frames in flight until then.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn crash(&mut self, place: usize) -> Checked {
        self.terminate(place, false)
    }

    /// Crashes the node. If it `vanished`, its raw connections stay open but silent.
    pub(in crate::testing::sim) fn terminate(&mut self, place: usize, vanished: bool) -> Checked {
        if self.slots[place].node.take().is_none() {
            return Ok(());
        }
        if let Some(linked) = self.linked.as_mut() {
            linked.end(place, vanished);
        }
        self.oracle.died(self.life(place));
        let dead = self.life(place);
        self.receipts.retain(|_, cast| self.oracle.origin(*cast) != Some(dead));
        let slot = &mut self.slots[place];
        slot.waiting.clear();
        slot.queues = queues::Queues::new(&self.settings);
        slot.work = false;
        for other in 0..self.slots.len() {
            if other == place {
                continue;
            }
            let (link, side) = self.net.link_mut(place, other);
            link.old[side] = None;
            if link.ends[side] != End::Gone {
                link.end(side, false);
            }
        }
        self.calm_is_stale = true;
        self.refresh_calm();
        Ok(())
    }

    /// Makes the node begin to drain.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn drain(&mut self, place: usize) -> Checked {
        let now = self.now;
        self.slots[place].drained = self.slots[place].node.is_some();
        self.input(place, |node, _| node.drain(now))
    }

    /// Reports `of` up to `at`. The first such call for a pair begins a session.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn tell_up(&mut self, at: usize, of: usize) -> Checked {
        if at == of || self.node(at).is_none() || self.node(of).is_none() || self.linked.is_some() {
            return Ok(());
        }
        let incarnations = [self.slots[at.min(of)].incarnation, self.slots[at.max(of)].incarnation];
        let (link, side) = self.net.link_mut(at, of);
        let restarted = link.ends[side] == End::Gone && link.incarnations[side] != incarnations[side];
        if link.closed() {
            link.begin(incarnations);
        } else if restarted && link.ends[1 - side] == End::Up {
            // `at` has restarted, and `of` still sees the earlier incarnation as up.
            link.old[1 - side] = Some(link.incarnations[side]);
            link.begin(incarnations);
        }
        if link.ends[side] != End::Waiting || link.incarnations != incarnations {
            return Ok(());
        }
        if link.old[side].is_some() {
            self.tell_down(at, of, true)?;
        }
        let (link, side) = self.net.link_mut(at, of);
        link.ends[side] = End::Up;
        link.open = link.ends[1 - side] == End::Up;
        self.calm_is_stale = true;
        self.peer_up(at, self.peer(of))
    }

    /// Reports `of` down to `at`. With `lose`, the frames in flight from `at` are dropped; otherwise they
    /// arrive until `of` closes its end.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn tell_down(&mut self, at: usize, of: usize, lose: bool) -> Checked {
        if at == of || self.node(at).is_none() || self.linked.is_some() {
            return Ok(());
        }
        let (link, side) = self.net.link_mut(at, of);
        let life = match link.old[side].take() {
            Some(old) => old,
            None if link.ends[side] == End::Up => {
                link.end(side, lose);
                link.incarnations[1 - side]
            }
            None => return Ok(()),
        };
        self.calm_is_stale = true;
        let peer = Peer::new(self.slots[of].id.clone(), Incarnation::new(life).unwrap_or(Incarnation::MIN));
        // The connection to a crashed node closes, unless the network has lost its last frames too.
        let has_crashed = self.node(of).is_none() || self.peer(of) != peer;
        if !lose && (has_crashed || self.refuses_live_peers()) {
            self.dial_refused(at, &peer)?;
        }
        self.peer_down(at, &peer)
    }

    /// Reports `of` suspect to `at`. With `blocked`, the link really stops delivering in both directions.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn tell_suspect(&mut self, at: usize, of: usize, blocked: bool) -> Checked {
        if at == of || self.node(at).is_none() || !self.up(at, of) || self.linked.is_some() {
            return Ok(());
        }
        let (link, side) = self.net.link_mut(at, of);
        if !link.open || link.suspect[side] {
            return Ok(());
        }
        link.suspect[side] = true;
        if blocked {
            link.blocked = [true; 2];
        }
        let life = link.incarnations[1 - side];
        self.calm_is_stale = true;
        let peer = Peer::new(self.slots[of].id.clone(), Incarnation::new(life).unwrap_or(Incarnation::MIN));
        let now = self.now;
        self.input(at, |node, wire| node.handle_peer_suspect(&peer, wire, now))
    }

    /// Reports to `at` that `of` is no longer suspect.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn tell_resumed(&mut self, at: usize, of: usize) -> Checked {
        if at == of || self.node(at).is_none() || !self.up(at, of) || self.linked.is_some() {
            return Ok(());
        }
        let (link, side) = self.net.link_mut(at, of);
        if !std::mem::take(&mut link.suspect[side]) {
            return Ok(());
        }
        if link.suspect == [false; 2] {
            link.blocked = [false; 2];
        }
        let life = link.incarnations[1 - side];
        self.calm_is_stale = true;
        let peer = Peer::new(self.slots[of].id.clone(), Incarnation::new(life).unwrap_or(Incarnation::MIN));
        let now = self.now;
        self.input(at, |node, wire| node.handle_peer_resumed(&peer, wire, now))
    }

    fn set_blocked(&mut self, from: usize, to: usize, blocked: bool) -> Checked {
        if from != to && self.linked.is_none() {
            let (link, side) = self.net.link_mut(from, to);
            if link.open && !link.closed() {
                link.blocked[side] = blocked;
                self.calm_is_stale = true;
                self.refresh_calm();
            }
        }
        Ok(())
    }

    /// Holds back or releases one lane in one direction. Scripted tests use this to reorder lanes.
    pub fn hold(&mut self, from: usize, to: usize, lane: Lane, held: bool) {
        let (link, side) = self.net.link_mut(from, to);
        link.held[side][lane.index()] = held;
    }

    /// Advances time, but no further than a frame may stay in flight (4 s). Runs no timers.
    ///
    /// # Errors
    /// As [`Cluster::apply`]. Only a cluster with link layers can fail here.
    pub fn pass(&mut self, time: Time) -> Checked {
        if self.linked.is_some() {
            return self.pass_linked(time);
        }
        let end = self.now.saturating_add(time);
        let limit =
            self.net.oldest().map_or(end, |sent| sent.saturating_add(MAX_TIME_IN_FLIGHT).max(self.now));
        self.now = end.min(limit);
        Ok(())
    }

    /// Makes the node handle its expired timers.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn timers(&mut self, place: usize) -> Checked {
        self.retry_broadcasts(place);
        if let Some(publisher) = self.slots.get_mut(place).and_then(|slot| slot.queues.publisher.as_mut()) {
            publisher.handle_tick();
        }
        let now = self.now;
        self.input(place, |node, wire| node.handle_timeout(wire, now))?;
        self.gap_timers(place)
    }

    /// Makes the node send its deferred broadcasts and do one step of background work.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn work(&mut self, place: usize) -> Checked {
        let now = self.now;
        let mut more = false;
        self.slots[place].work = false;
        self.input(place, |node, wire| {
            node.release(wire);
            more = node.work(now);
        })?;
        self.slots[place].work |= more;
        self.advance_queues(place)
    }

    /// Gives an input to the node and carries out its effects.
    pub(in crate::testing::sim) fn input(
        &mut self,
        place: usize,
        act: impl FnOnce(&Node<u64>, &mut NodeWire<'_>),
    ) -> Checked {
        let sent = self.act(place, act);
        self.count_payload(place, sent)?;
        self.collect(place)
    }

    /// Gives an input to the node, without carrying out its effects. Returns the origin, sequence number and
    /// destination place of each broadcast payload that it sent.
    pub(super) fn act(
        &mut self,
        place: usize,
        act: impl FnOnce(&Node<u64>, &mut NodeWire<'_>),
    ) -> Vec<(Peer, u64, usize)> {
        // Update the oracle's `calm` flag first. If a link has just become suspect, the oracle must not count the
        // node's retransmissions as duplicate sends.
        self.refresh_calm();
        let Some(node) = self.slots.get(place).and_then(|slot| slot.node.as_ref()) else {
            return Vec::new();
        };
        self.steps += 1;
        let mut out = NodeWire {
            net: &mut self.net,
            names: &self.names,
            from: place,
            lane_capacity: self.lane_capacity,
            now: self.now,
            sent: Vec::new(),
            busy: false,
            links: self.linked.as_mut().and_then(|linked| linked.at(place)),
            unreported: None,
            gaps: &mut self.gaps[place].core,
            abandoned: Vec::new(),
        };
        act(node, &mut out);
        let NodeWire { sent, busy, unreported, abandoned, .. } = out;
        for (peer, seq) in abandoned {
            let at = self.life_of(&peer);
            let (link, side) = self.net.link(place, at.place);
            if link.suspect[side] {
                self.oracle.skipped(self.life(place), seq, at);
            }
        }
        if let Some(to) = unreported
            && let Some(linked) = self.linked.as_mut()
        {
            let what = format!("n{place}'s link accepted a frame for n{to} before reporting it up");
            linked.broken.get_or_insert_with(|| Violation::new("contract", what));
        }
        if busy {
            self.calm_is_stale = true;
            self.refresh_calm();
        }
        sent
    }

    /// Reports the payloads that a node has sent to the oracle, which checks that none was sent twice (P4).
    pub(super) fn count_payload(&mut self, from: usize, sent: Vec<(Peer, u64, usize)>) -> Checked {
        for (origin, seq, to) in sent {
            let Some(place) = self.names.get(&origin.node).copied() else { continue };
            let origin = Life { place, life: origin.incarnation.get() };
            self.oracle.payload_sent(origin, seq, from, to)?;
        }
        Ok(())
    }

    /// Notifies a sender that its data lane has capacity again.
    fn notify_capacity(&mut self, from: usize, to: usize) -> Checked {
        if from == to {
            return Ok(());
        }
        let (link, side) = self.net.link_mut(from, to);
        if !std::mem::take(&mut link.capacity_freed[side]) {
            return Ok(());
        }
        self.calm_is_stale = true;
        let life = link.incarnations[1 - side];
        let peer = self.peer_of(to, life);
        self.input(from, |node, wire| node.handle_room(&peer, wire))
    }

    /// Carries out the node's pending effects. Checks its invariants on every 512th input.
    pub(in crate::testing::sim) fn collect(&mut self, place: usize) -> Checked {
        let mut outcome = Ok(());
        let mut changed = false;
        let mut actions = VecDeque::new();
        loop {
            if actions.is_empty() {
                actions.extend(self.node(place).into_iter().flat_map(Node::take_actions));
            }
            let Some(action) = actions.pop_front() else { break };
            let effect = match action {
                Action::Retry(group) => {
                    self.retry_group(place, &group);
                    continue;
                }
                Action::Receipt(receipt) => {
                    for peer in receipt.skipped.peers() {
                        self.named_in_receipt(&receipt.settled.id, peer);
                    }
                    Effect::Settled(receipt.settled)
                }
                other => other.into(),
            };
            match effect {
                Effect::Transmit(peer) => {
                    if let Some(to) = self.names.get(&peer.node).copied() {
                        let (link, side) = self.net.link_mut(place, to);
                        link.wake[side] = link.ends[side] == End::Up;
                    }
                }
                // Deferred broadcasts are sent with the next work step, whenever the schedule picks it.
                Effect::Work | Effect::Release => self.slots[place].work = true,
                Effect::Joined { ticket, result } => {
                    let answered = self.answered(place, ticket, result.is_ok());
                    outcome = outcome.and(answered);
                }
                Effect::Changed => changed = true,
                Effect::Settled(settled) => {
                    let judged = self.settled(place, &settled);
                    outcome = outcome.and(judged);
                }
                Effect::Room => self.retry_broadcasts(place),
                Effect::Event(NodeEvent::Superseded { .. }) => self.slots[place].superseded = true,
                Effect::Event(_) => {}
            }
        }
        if changed {
            outcome = outcome.and(self.report_view(place));
            self.retry_broadcasts(place);
            let current = self.node(place).map(|node| node.with_published(|p| (p.status, p.hash)));
            let slot = &mut self.slots[place];
            let (status, hash) = current.unwrap_or((Status::Converging, ViewHash::UNSETTLED));
            slot.status = status;
            if std::mem::replace(&mut slot.hash, hash) != hash {
                self.view_changed = self.steps;
            }
            self.calm_is_stale = true;
        }
        self.refresh_calm();
        if self.steps.is_multiple_of(512)
            && let Some(node) = self.node(place)
        {
            node.check_invariants().map_err(|broken| Violation::new("invariant", broken))?;
        }
        outcome.and_then(|()| self.flush(place))
    }

    /// Recomputes whether all nodes are `Ready` on undisturbed links, if that may have changed, and tells the oracle.
    fn refresh_calm(&mut self) {
        if std::mem::take(&mut self.calm_is_stale) {
            self.calm = !self.net.disturbed() && self.ends_are_reported() && self.is_ready();
            self.oracle.set_calm(self.calm);
        }
    }

    /// Completes a pending join, and records the new member in the oracle if the join succeeded.
    fn answered(&mut self, place: usize, ticket: Ticket, ok: bool) -> Checked {
        let life = self.life(place);
        let now = self.now;
        let slot = &mut self.slots[place];
        let Some(at) = slot.waiting.iter().position(|waiting| waiting.ticket == ticket) else {
            return Err(Violation::new(
                "join",
                format!("{life}: {ticket:?} got a result but is not pending"),
            ));
        };
        let waiting = slot.waiting.swap_remove(at);
        self.longest_join = self.longest_join.max(now.saturating_sub(waiting.since));
        if ok {
            self.oracle.joined(waiting.group, Joined { at: life, number: waiting.number });
        }
        Ok(())
    }
}
