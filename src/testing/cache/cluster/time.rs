//! The event loop: timers, link sessions, view changes and the delivery of frames.
//!
//! A link event carries its session number and a node event its incarnation, so a stale event is a no-op.
//! The events and timers of a paused node wait, in order, until it resumes.

use super::*;
use crate::majority::Side;

impl Cluster {
    pub(in crate::testing::cache) fn run_for(&mut self, time: Duration) -> Checked {
        let end = self.now + time;
        while self.step(end)? {}
        self.now = end;
        self.check_deadlines()?;
        self.renew_budget();
        Ok(())
    }

    /// Handles the next event or timer that is due by `end`, and returns false if there is none. An event
    /// precedes a timer of the same instant.
    pub(super) fn step(&mut self, end: Duration) -> Result<bool, Violation> {
        let now = self.now;
        let event = self.events.first_key_value().map(|(at, _)| *at);
        let timers = self.slots.iter().enumerate().flat_map(|(place, slot)| {
            let due = move |(shard, node): (usize, &CacheNode)| {
                node.poll_timeout().map(|at| (slot.global(at).max(now).max(slot.paused_until), place, shard))
            };
            slot.nodes.iter().enumerate().filter_map(due)
        });
        let timer = timers.min();
        match (event, timer) {
            (Some(at), timer) if at.0 <= end && timer.is_none_or(|(due, ..)| at.0 <= due) => {
                self.now = self.now.max(at.0);
                let Some(event) = self.events.remove(&at) else { return Ok(false) };
                self.handle_event(event)?;
            }
            (_, Some((due, place, shard))) if due <= end => {
                self.now = due;
                self.input_of(place, shard, CacheNode::handle_timeout)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(super) fn handle_event(&mut self, event: Event) -> Checked {
        let resumes = match event {
            Event::Connect(a, b) => self.slots[a].paused_until.max(self.slots[b].paused_until),
            Event::Up { at, .. }
            | Event::Down { at, .. }
            | Event::Suspect { to: at, .. }
            | Event::Deliver { to: at, .. }
            | Event::View { at, .. }
            | Event::Settle { at, .. }
            | Event::Leave { at, .. } => self.slots[at].paused_until,
        };
        if resumes > self.now {
            self.at(resumes, event);
            return Ok(());
        }
        match event {
            Event::Connect(a, b) => self.connect(a, b)?,
            Event::Up { at, of, session } => {
                let (link, side) = self.links.link(at, of);
                if link.session == session && link.ends[side] == End::Waiting {
                    match link.cut {
                        true => self.never_up(at, of)?,
                        false => self.report_up(at, of)?,
                    }
                }
            }
            Event::Down { at, of, session } => {
                let (link, side) = self.links.link(at, of);
                if link.session == session && link.ends[side] == End::Up {
                    self.report_down(at, of)?;
                }
            }
            Event::Suspect { from, to, session } => {
                let (link, side) = self.links.link_mut(from, to);
                if link.session == session && link.blocked[side] {
                    link.cut = true;
                    self.report_down(to, from)?;
                    let gap = self.draw(9, from, to, session.into(), 500);
                    self.later(gap, Event::Down { at: from, of: to, session });
                }
            }
            Event::Deliver { from, to, lane, session } => self.deliver(from, to, lane, session)?,
            Event::View { at, incarnation } => {
                if self.slots[at].running && self.slots[at].incarnation == incarnation {
                    self.take_view(at)?;
                }
            }
            Event::Settle { at, incarnation } => {
                if self.slots[at].running
                    && self.slots[at].incarnation == incarnation
                    && !self.slots[at].settled
                {
                    self.slots[at].settled = true;
                    self.report_view(at)?;
                }
            }
            Event::Leave { at, incarnation } => {
                let slot = &self.slots[at];
                let drained = slot.draining && slot.nodes.iter().all(CacheNode::is_drained);
                // A node with no successor also reports that it is drained. Leaving with data is a crash,
                // which only a `Wild` run allows.
                let empty = self.partitions().all(|partition| self.store(at, partition).is_none());
                let drained = drained && (empty || self.setup.kind == Kind::Wild);
                if self.slots[at].incarnation == incarnation && drained {
                    self.close_cache(at)?;
                    if !self.lingers {
                        self.stop(at);
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn connect(&mut self, a: usize, b: usize) -> Checked {
        let incarnations = [self.slots[a.min(b)].incarnation, self.slots[a.max(b)].incarnation];
        let both = self.slots[a].running && self.slots[b].running;
        let (link, side) = self.links.link(a, b);
        if !both || link.cut || link.blocked != [false; 2] {
            return Ok(());
        }
        if !link.closed() {
            // An end that still sees an earlier incarnation as up must first see it down.
            for (at, of, end) in [(a, b, link.ends[side]), (b, a, link.ends[1 - side])] {
                let (link, side) = self.links.link(at, of);
                if end == End::Up && link.incarnations[1 - side] != self.slots[of].incarnation {
                    self.report_down(at, of)?;
                }
            }
            return Ok(());
        }
        let (link, _) = self.links.link_mut(a, b);
        link.begin(incarnations);
        let session = link.session;
        let (first, second) = if self.draw(10, a, b, session.into(), 1) == 0 { (a, b) } else { (b, a) };
        let gap = self.draw(11, a, b, session.into(), 80);
        self.later(gap, Event::Up { at: second, of: first, session });
        self.report_up(first, second)
    }

    pub(super) fn report_up(&mut self, at: usize, of: usize) -> Checked {
        let (link, side) = self.links.link_mut(at, of);
        link.ends[side] = End::Up;
        let peer = self.session_peer(at, of);
        self.note(|| format!("n{at} sees {peer} up"));
        self.view_later(at, of, 1);
        self.introduce(at, of)?;
        self.resume(of, at);
        Ok(())
    }

    /// Tells the shards of `at` of their link to `of`, and of that peer's zone.
    pub(super) fn introduce(&mut self, at: usize, of: usize) -> Checked {
        let peer = self.session_peer(at, of);
        let zone = self.zone(of, &peer);
        self.input(at, |node, now| node.handle_peer_up(&peer, zone.as_ref(), now))
    }

    /// Ends a session that was cut before `at` saw it up.
    pub(super) fn never_up(&mut self, at: usize, of: usize) -> Checked {
        let (link, side) = self.links.link_mut(at, of);
        link.ends[side] = End::Gone;
        if link.ends[1 - side] == End::Up {
            let session = link.session;
            self.handle_event(Event::Down { at: of, of: at, session })?;
        }
        Ok(())
    }

    pub(super) fn report_down(&mut self, at: usize, of: usize) -> Checked {
        let peer = self.session_peer(at, of);
        let (link, side) = self.links.link_mut(at, of);
        link.ends[side] = End::Gone;
        link.clear(1 - side);
        match link.ends[1 - side] {
            End::Waiting => link.ends[1 - side] = End::Gone,
            End::Up => {
                let session = link.session;
                let gap = self.detection_delay(12, at, of, session.into(), 300);
                self.later(gap, Event::Down { at: of, of: at, session });
            }
            End::Gone => {}
        }
        if self.links.link(at, of).0.closed() {
            let short = self.setup.kind == Kind::Whole;
            let most = if short { 10 } else { 150 };
            let delay = 2 + self.draw(13, at, of, self.session_of(at, of), most);
            self.later(delay, Event::Connect(at, of));
        }
        self.note(|| format!("n{at} sees {peer} down"));
        self.oracle.broke();
        self.view_later(at, of, 0);
        self.input(at, |node, now| node.handle_peer_down(&peer, now))
    }

    /// Reschedules the delivery of the frames that were held up in this direction.
    pub(super) fn resume(&mut self, from: usize, to: usize) {
        let (link, side) = self.links.link(from, to);
        let session = link.session;
        let counts: Vec<usize> = link.lanes[side].iter().map(|queue| queue.frames.len()).collect();
        for (lane, count) in counts.into_iter().enumerate() {
            for _ in 0..count {
                self.later(1, Event::Deliver { from, to, lane, session });
            }
        }
    }

    pub(super) fn view_later(&mut self, at: usize, of: usize, up: u64) {
        let incarnation = self.slots[at].incarnation;
        let session = self.session_of(at, of);
        // In a `Whole` run, a brief break must end before it can change a view.
        let least = if self.setup.kind == Kind::Whole && up == 0 { 120 } else { 5 };
        let delay = least + self.draw(14 + up, at, of, session, self.setup.view_delay);
        self.later(delay, Event::View { at, incarnation });
    }

    /// Commits a view of the peers that this node sees as up.
    pub(super) fn take_view(&mut self, at: usize) -> Checked {
        let mut view = BTreeSet::from([self.peer(at)]);
        for other in (0..self.len()).filter(|other| *other != at) {
            let (link, side) = self.links.link(at, other);
            let peer = self.session_peer(at, other);
            // In a `Whole` run, a running peer stays in the view during a brief break.
            let whole = self.setup.kind == Kind::Whole && self.slots[other].running;
            let stays = whole && self.peer(other) == peer && self.slots[at].view.contains(&peer);
            if link.ends[side] == End::Up || stays {
                view.insert(peer);
            }
        }
        let all: BTreeSet<Peer> =
            (0..self.len()).filter(|p| self.is_running(*p)).map(|p| self.peer(p)).collect();
        let settled = self.slots[at].settled || view == all;
        if view == self.slots[at].view && settled == self.slots[at].settled {
            return Ok(());
        }
        self.slots[at].view = view;
        self.slots[at].settled = settled;
        self.report_view(at)
    }

    pub(super) fn report_view(&mut self, at: usize) -> Checked {
        let view: Vec<Peer> = self.slots[at].view.iter().cloned().collect();
        self.slots[at].most_seen = self.slots[at].most_seen.max(view.len());
        let settled = self.slots[at].settled;
        self.note(|| format!("n{at} view {view:?} settled {settled}"));
        // A node takes its view for agreed once all members have the same view and a working link to it.
        for place in (0..self.len()).filter(|place| self.is_running(*place)).collect::<Vec<_>>() {
            let slot = &self.slots[place];
            let others =
                || (0..self.len()).filter(|other| *other != place && slot.view.contains(&self.peer(*other)));
            let is_heard = |other: usize| self.links.link(place, other).0.is_up();
            let is_same = |other: usize| self.slots[other].view == slot.view;
            let agreed = slot.settled
                && others().count() + 1 == slot.view.len()
                && others().all(|other| is_heard(other) && is_same(other));
            let is_told = others().any(|other| other == at && is_heard(other) && (agreed || !is_same(other)));
            if place == at || (is_told && !self.is_paused(place)) {
                let view: Vec<Peer> = slot.view.iter().cloned().collect();
                let settled = slot.settled;
                let side = Side { disputed: !agreed, dead: self.dead_to(place, agreed), ..Side::default() };
                self.slots[place].is_disputed = side.disputed;
                self.input(place, |node, now| node.handle_view_and_side(&view, settled, side.clone(), now))?;
            }
        }
        Ok(())
    }

    /// Reports the disputed views again. A view is otherwise reported only when one changes, so a node would not learn
    /// of an agreement that it reaches by the end of a link's brief break, or during a pause.
    pub(in crate::testing::cache) fn review_disputes(&mut self) -> Checked {
        for place in 0..self.len() {
            if self.is_running(place) && self.slots[place].is_disputed {
                self.report_view(place)?;
            }
        }
        Ok(())
    }

    /// Returns the peers whose addresses refuse the dials of the node at `place`, and that it takes for dead. It does so
    /// with a running one only if its side has agreed on a view and is the majority.
    fn dead_to(&self, place: usize, is_agreed: bool) -> Vec<Peer> {
        let slot = &self.slots[place];
        let is_majority = slot.nodes.iter().all(|node| node.shortfall().is_none());
        let trusts_refusals = self.refuses_dials && is_agreed && is_majority;
        let mut dead = Vec::new();
        for other in (0..self.len()).filter(|other| *other != place) {
            let peer = self.peer(other);
            let is_refused = trusts_refusals && self.is_cut(place, other) && !slot.view.contains(&peer);
            if is_refused || !self.is_running(other) {
                dead.push(peer);
            }
        }
        dead
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, lane: usize, session: u32) -> Checked {
        let peer = self.session_peer(to, from);
        let (link, side) = self.links.link_mut(from, to);
        let ready = link.session == session && link.ends[1 - side] == End::Up && !link.blocked[side];
        if !ready {
            return Ok(());
        }
        let Some(frame) = link.lanes[side][lane].frames.pop_front() else { return Ok(()) };
        self.trace = xxh3_64_with_seed(&frame.bytes, self.trace ^ self.now.as_nanos() as u64);
        let mut decoded = None;
        let body = Body::new(&frame.bytes, self.setup.shards as u8);
        let skipped = body.map(|body| body.decode(|shard, message| decoded = Some((shard.into(), message))));
        let (Ok(0), Some((shard, message))) = (skipped, decoded) else {
            return broken("codec", format!("n{to} cannot decode {:?}", frame.bytes));
        };
        self.note(|| format!("n{from} -> n{to} {:?}: {message:?}", Lane::ALL[lane]));
        if let Message::Base(CacheMessage::Replica {
            partition,
            message: ReplicaMessage::Position { header, .. },
            ..
        }) = &message
        {
            // This message may be the only place in which a replica that is about to be merged shows its
            // lineage.
            self.oracle.history(partition.get(), header.lineage.entries())?;
        }
        if matches!(message, Message::Base(CacheMessage::NotOpen)) {
            return self.input(to, |node, now| node.receive(&peer, message.clone(), now));
        }
        if self.is_open(to) {
            self.record_ack(to, &peer, &message);
            let forwarded = message.forwarded_request().is_some();
            let offered = match &message {
                Message::Base(CacheMessage::Replica {
                    partition,
                    message: ReplicaMessage::Offer { entries, .. },
                    ..
                }) => {
                    let before = self.store(to, *partition).and_then(|(store, _)| store.applied().cloned());
                    Some((*partition, entries.clone(), before))
                }
                _ => None,
            };
            self.message(to, shard, forwarded, |node, now| node.receive(&peer, message, now))?;
            let node = self.slots[to].nodes.get(shard);
            if let Some((partition, entries, before)) = offered
                && let Some(node) = node
                && let Some((store, _)) = node.store(partition)
            {
                self.oracle.merges(partition.get(), &entries, store, before.as_ref());
            }
            return Ok(());
        }
        self.send(to, shard, &peer, Lane::Control, &CacheMessage::NotOpen.into())
    }

    /// Records the position that an active replica has acknowledged to its primary.
    fn record_ack(&mut self, at: usize, from: &Peer, message: &Message) {
        let Message::Base(CacheMessage::Replica { partition, message, .. }) = message else { return };
        let (epoch, end) = match message {
            ReplicaMessage::Ack { epoch, end, whole: true } => (epoch, end.as_ref()),
            ReplicaMessage::Position { epoch, header, whole: true, follows: true, .. } => {
                (epoch, header.applied.as_ref())
            }
            _ => return,
        };
        if let Some(end) = end
            && epoch.primary == self.peer(at)
        {
            self.oracle.acked(partition.get(), from, end);
        }
    }

    pub(super) fn send(
        &mut self,
        from: usize,
        shard: usize,
        to: &Peer,
        lane: Lane,
        message: &Message,
    ) -> Checked {
        let Some(target) = self.slots.iter().position(|slot| slot.id == to.node) else {
            return broken("address", format!("n{from} sends to {to}: {message:?}"));
        };
        if target == from {
            return broken("address", format!("n{from} sends to itself: {message:?}"));
        }
        let known = self.session_peer(from, target) == *to;
        let mut body = BodyWriter::with_capacity(64);
        body.add(shard as u8, message);
        let bytes = Bytes::from(body.finish());
        if bytes.is_empty() {
            return broken("codec", format!("n{from} cannot encode {message:?}"));
        }
        let (link, side) = self.links.link_mut(from, target);
        if !known || link.severed || link.ends[side] != End::Up || link.ends[1 - side] == End::Gone {
            return Ok(());
        }
        let session = link.session;
        let slow = link.slow[side];
        let queue = &mut link.lanes[side][lane.index()];
        queue.frames.push_back(Frame { bytes, periodic: is_periodic(message) });
        queue.sent += 1;
        let sent = queue.sent;
        let is_late = self.setup.erratic && self.draw(26, from, target, sent, 49) == 0;
        let most = if is_late { 200 } else { self.setup.delay };
        let delay = self.draw(16 + lane.index() as u64, from, target, sent, most * 1000);
        let arrives = self.now + Duration::from_micros(200 + delay) + slow;
        let (link, side) = self.links.link_mut(from, target);
        let queue = &mut link.lanes[side][lane.index()];
        queue.last = queue.last.max(arrives);
        let arrives = queue.last;
        self.at(arrives, Event::Deliver { from, to: target, lane: lane.index(), session });
        if self.links.in_flight() > MAX_IN_FLIGHT {
            return broken("flood", format!("more than {MAX_IN_FLIGHT} messages are in flight"));
        }
        Ok(())
    }
}

fn is_periodic(message: &Message) -> bool {
    match message {
        #[cfg(feature = "consensus")]
        Message::Base(CacheMessage::Strong { message, .. }) => {
            !matches!(message, crate::cache::node::strong::StrongMessage::Copy { .. })
        }
        _ => false,
    }
}
