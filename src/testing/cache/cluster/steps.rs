//! Applies the steps of a schedule. A fault that the run's [`Kind`] does not allow is a no-op, so a shrunk
//! schedule stays within the conditions of the guarantees.

use super::*;

impl Cluster {
    pub(in crate::testing::cache) fn apply(&mut self, step: Step) -> Checked {
        self.note(|| format!("STEP {step}"));
        let places = self.len();
        let at = |place: Place| usize::from(place) % places;
        let pair = |a: Place, b: Place| (at(a) != at(b)).then(|| (at(a), at(b)));
        match step {
            Step::Start(n) => self.start(at(n))?,
            Step::Crash(n) => self.crash(at(n))?,
            Step::Drain(n) => self.drain(at(n))?,
            Step::Close(n) => self.close(at(n))?,
            Step::Open(n) => self.open(at(n))?,
            Step::Cut(a, b, gap) => {
                if let Some((a, b)) = pair(a, b) {
                    self.cut(a, b, gap, true)?;
                }
            }
            Step::Blip(a, b, gap) => {
                if let Some((a, b)) = pair(a, b) {
                    self.cut(a, b, gap, false)?;
                }
            }
            Step::Block(a, b) => {
                if let Some((a, b)) = pair(a, b) {
                    self.block(a, b);
                }
            }
            Step::Heal(a, b) => {
                if let Some((a, b)) = pair(a, b) {
                    self.heal(a, b);
                }
            }
            Step::Split(mask) => {
                for (a, b) in self.links.pairs() {
                    if (mask >> a) & 1 != (mask >> b) & 1 {
                        let gap = self.draw(1, a, b, self.order, 300) as u16;
                        self.cut(a, b, gap, true)?;
                    }
                }
            }
            Step::HealAll => {
                for (a, b) in self.links.pairs() {
                    self.heal(a, b);
                }
            }
            Step::Slow(a, b, millis) => {
                if let Some((a, b)) = pair(a, b) {
                    let (link, side) = self.links.link_mut(a, b);
                    link.slow[side] = ms(millis.into());
                }
            }
            Step::Time(millis) => self.run_for(ms(millis.into()))?,
            Step::Write(n, session, kind, mode) => self.write(at(n), session, kind, mode)?,
            Step::Read(n, session, kind, mode, own) => self.read(at(n), session, kind, mode, own)?,
            Step::Cancel(n) => self.cancel(at(n))?,
        }
        Ok(())
    }

    pub(super) fn start(&mut self, place: usize) -> Checked {
        if self.slots[place].running {
            return Ok(());
        }
        let skew = ms(self.draw(2, place, 0, self.slots[place].incarnation, 900_000));
        let drift = 970 + self.draw(24, place, 0, self.slots[place].incarnation, 60);
        let slot = &mut self.slots[place];
        slot.incarnation += 1;
        slot.running = true;
        slot.clock_origin = self.now.saturating_sub(skew);
        slot.clock_rate = if self.setup.erratic { drift.into() } else { EXACT_RATE };
        slot.openings = 0;
        slot.draining = false;
        slot.settled = false;
        slot.most_seen = 1;
        slot.knows.clear();
        let incarnation = slot.incarnation;
        for other in 0..self.len() {
            if other != place && self.slots[other].running {
                let delay = 5 + self.draw(3, place, other, incarnation, 100);
                self.later(delay, Event::Connect(place, other));
            }
        }
        let me = self.peer(place);
        self.slots[place].view = BTreeSet::from([me]);
        if self.setup.kind == Kind::Wild {
            let delay = 300 + self.draw(4, place, 0, incarnation, 1500);
            self.later(delay, Event::Settle { at: place, incarnation });
        }
        // One start in eight leaves the cache closed, except during convergence.
        match self.draw(17, place, 0, incarnation, 7) {
            0 if !self.healing => Ok(()),
            _ => self.open(place),
        }
    }

    pub(super) fn open(&mut self, place: usize) -> Checked {
        if !self.slots[place].running || self.is_open(place) {
            return Ok(());
        }
        if self.slots[place].openings > 0 {
            // An incarnation opens the cache only once.
            self.stop(place);
            return self.start(place);
        }
        let me = self.peer(place);
        self.slots[place].openings += 1;
        self.slots[place].draining = false;
        let now = self.local(place);
        let of = self.setup.shards;
        let budget = Budget::default();
        let node = |index: u32| {
            let seed = xxh3_64_with_seed(me.to_string().as_bytes(), self.setup.seed ^ u64::from(index));
            let shard = Shard { index, of };
            let mut node = CacheNode::new(me.clone(), self.setup.config.clone(), shard, seed, now);
            node.set_zone(self.zone(place, &me).as_ref());
            node.within(budget.clone(), usize::MAX).with_rules(self.setup.rules)
        };
        self.slots[place].nodes = (0..of).map(node).collect();
        for other in 0..self.len() {
            let up = other != place && {
                let (link, side) = self.links.link(place, other);
                link.ends[side] == End::Up
            };
            if up {
                self.introduce(place, other)?;
            }
        }
        self.report_view(place)
    }

    /// Returns the peer of `at` with the incarnation that it had when their session began.
    pub(super) fn session_peer(&self, at: usize, of: usize) -> Peer {
        let (link, side) = self.links.link(at, of);
        let incarnation = link.incarnations[1 - side];
        Peer::new(self.slots[of].id.clone(), Incarnation::new(incarnation).unwrap_or(Incarnation::MIN))
    }

    pub(super) fn crash(&mut self, place: usize) -> Checked {
        if !self.slots[place].running || !self.may_lose(place) {
            return Ok(());
        }
        if self.is_open(place) {
            self.oracle.crash();
        }
        self.stop(place);
        Ok(())
    }

    /// True if the run's kind allows this node to lose its replicas now. In a `Whole` run this spends one
    /// crash of the budget.
    pub(super) fn may_lose(&mut self, place: usize) -> bool {
        match self.setup.kind {
            Kind::Wild => true,
            Kind::Split => !self.is_open(place),
            Kind::Whole if !self.is_open(place) => true,
            // The consensus group tolerates a crash only while it has a voter to spare.
            Kind::Whole if self.setup.is_strong() => {
                let open = || (0..self.len()).filter(|place| self.is_open(*place));
                let enough = self.setup.config.replicas > 1 && self.voters_tolerate_a_crash(place);
                enough && !open().any(|place| self.is_draining(place)) && self.is_at_rest()
            }
            Kind::Whole => {
                self.renew_budget();
                // A draining node reduces the number of owners.
                let owners = self.partitions().map(|partition| self.wanted(partition).len()).min();
                let allowed = self.crashes_spent < self.crash_budget && owners.unwrap_or(0) > 1;
                self.crashes_spent += usize::from(allowed);
                allowed
            }
        }
    }

    /// If the cluster is at rest, settles operations of unknown outcome and renews the crash budget.
    pub(super) fn renew_budget(&mut self) {
        if !self.links.iter().all(|link| link.is_idle()) || !self.is_at_rest() {
            return;
        }
        self.oracle.settle();
        if self.setup.kind == Kind::Whole {
            let owners = self.partitions().map(|partition| self.wanted(partition).len()).min();
            self.crash_budget = owners.unwrap_or(0) / 2;
            self.crashes_spent = 0;
        }
    }

    /// True if all links are up and empty and every partition is fully replicated. Replication alone is not
    /// enough: right after a fault, the nodes may not have noticed it yet.
    pub(in crate::testing::cache) fn is_at_rest(&self) -> bool {
        self.links_are_up()
            && self.links_are_empty()
            && self.is_fully_replicated()
            && !self.is_meeting()
            // Only readiness shows whether the consensus groups have all their voters.
            && (!self.setup.is_strong() || self.is_ready())
    }

    /// True while two clusters that have formed apart are connected, but have not joined.
    pub(in crate::testing::cache) fn is_meeting(&self) -> bool {
        self.slots.iter().flat_map(|slot| &slot.nodes).any(|node| node.is_meeting())
    }

    /// True if every open shard reports that it is ready.
    pub(super) fn is_ready(&self) -> bool {
        self.slots.iter().flat_map(|slot| &slot.nodes).all(|node| node.readiness().is_ready())
    }

    /// True if only periodic messages are in flight. Ignores links to stopped nodes, whose frames are never delivered.
    pub(in crate::testing::cache) fn links_are_empty(&self) -> bool {
        let running = |(a, b): &(usize, usize)| self.slots[*a].running && self.slots[*b].running;
        self.links.pairs().filter(running).all(|(a, b)| self.links.link(a, b).0.is_idle())
    }

    pub(super) fn links_are_up(&self) -> bool {
        let running = |(a, b): &(usize, usize)| self.slots[*a].running && self.slots[*b].running;
        self.links.pairs().filter(running).all(|(a, b)| self.links.link(a, b).0.is_up())
    }

    pub(super) fn stop(&mut self, place: usize) {
        let slot = &mut self.slots[place];
        slot.running = false;
        slot.paused_until = Duration::ZERO;
        slot.nodes.clear();
        slot.serves.clear();
        slot.view.clear();
        let incarnation = slot.incarnation;
        self.oracle.broke();
        let waiting = std::mem::take(&mut slot.waiting);
        for pending in waiting.into_values() {
            self.oracle.abandon(pending.op);
        }
        for other in (0..self.len()).filter(|other| *other != place) {
            let lost = self.draw(5, place, other, incarnation, 1) == 0;
            let detect = 5 + self.detection_delay(6, place, other, incarnation, 400);
            let (link, side) = self.links.link_mut(place, other);
            let session = link.session;
            link.ends[side] = End::Gone;
            link.clear(1 - side);
            if lost {
                link.clear(side);
            }
            match link.ends[1 - side] {
                End::Waiting => link.ends[1 - side] = End::Gone,
                End::Up => self.later(detect, Event::Down { at: other, of: place, session }),
                End::Gone => {}
            }
        }
        // A node that is still waiting to see all others may now settle without this one. A node that has kept this one
        // in its view during a brief break sees no further `Down`, and must drop it too.
        for at in (0..self.len()).filter(|at| *at != place) {
            let (link, side) = self.links.link(at, place);
            let is_in_break = self.setup.kind == Kind::Whole && link.ends[side] != End::Up;
            let keeps_it = is_in_break && self.slots[at].view.contains(&self.peer(place));
            if !self.slots[at].running || (self.slots[at].settled && !keeps_it) {
                continue;
            }
            let incarnation = self.slots[at].incarnation;
            let delay = 500 + self.draw(20, at, place, incarnation, 200);
            self.later(delay, Event::View { at, incarnation });
        }
    }

    pub(super) fn drain(&mut self, place: usize) -> Checked {
        let others = (0..self.len()).any(|p| p != place && self.is_open(p) && !self.slots[p].draining);
        if !self.is_open(place) || self.slots[place].draining || !others {
            return Ok(());
        }
        self.slots[place].draining = true;
        self.input(place, CacheNode::drain)
    }

    pub(super) fn close(&mut self, place: usize) -> Checked {
        if !self.is_open(place) || !self.may_lose(place) || self.setup.kind == Kind::Split {
            return Ok(());
        }
        self.oracle.crash();
        self.close_cache(place)
    }

    pub(super) fn close_cache(&mut self, place: usize) -> Checked {
        self.input(place, CacheNode::close)?;
        self.slots[place].nodes.clear();
        self.slots[place].serves.clear();
        self.slots[place].draining = false;
        match std::mem::take(&mut self.slots[place].waiting).into_values().next() {
            Some(PendingOp { op, .. }) => {
                let text =
                    format!("{} was not answered when the cache closed", describe_op(self.oracle.op(op)));
                broken("answers", text)
            }
            None => Ok(()),
        }
    }

    /// Breaks the link. `a` notices at once, and `b` within `gap` milliseconds.
    pub(super) fn cut(&mut self, a: usize, b: usize, gap: u16, for_long: bool) -> Checked {
        if self.setup.kind == Kind::Whole && for_long {
            return Ok(());
        }
        let (link, side) = self.links.link_mut(a, b);
        link.cut |= for_long;
        let session = link.session;
        if link.ends[side] == End::Up {
            self.oracle.cut();
            // In a `Whole` run, the break must be too short to remove a node from a view.
            let gap = if self.setup.kind == Kind::Whole { gap % 20 } else { gap };
            let lost = self.draw(7, a, b, session.into(), 1) == 0;
            if lost {
                let (link, side) = self.links.link_mut(a, b);
                link.clear(side);
            }
            self.later(gap.into(), Event::Down { at: b, of: a, session });
            self.report_down(a, b)?;
        }
        Ok(())
    }

    /// Breaks the link until it is healed. Unlike with [`Self::cut`], both nodes may notice late.
    pub(super) fn sever(&mut self, a: usize, b: usize) {
        let (link, _) = self.links.link_mut(a, b);
        let session = link.session;
        link.cut = true;
        if std::mem::replace(&mut link.severed, true) {
            return;
        }
        for (at, of) in [(a, b), (b, a)] {
            if self.draw(7, at, of, session.into(), 1) == 0 {
                let (link, side) = self.links.link_mut(at, of);
                link.clear(side);
            }
            let delay = self.detection_delay(25, at, of, session.into(), 200);
            self.later(delay, Event::Down { at, of, session });
        }
    }

    pub(super) fn block(&mut self, from: usize, to: usize) {
        if self.setup.kind == Kind::Whole {
            return;
        }
        let (link, side) = self.links.link_mut(from, to);
        if link.is_up() && !link.blocked[side] {
            link.blocked[side] = true;
            let session = link.session;
            self.oracle.cut();
            self.at(self.now + BLOCKED_LINK_TIMEOUT, Event::Suspect { from, to, session });
        }
    }

    pub(super) fn heal(&mut self, a: usize, b: usize) {
        let (link, _) = self.links.link_mut(a, b);
        link.cut = false;
        link.blocked = [false; 2];
        link.slow = [Duration::ZERO; 2];
        if link.closed() {
            let delay = 5 + self.draw(8, a, b, self.session_of(a, b), 150);
            self.later(delay, Event::Connect(a, b));
        } else {
            self.resume(a, b);
            self.resume(b, a);
        }
    }

    pub(super) fn write(&mut self, place: usize, session: u8, kind: WriteKind, mode: WriteMode) -> Checked {
        let session = usize::from(session) % usize::from(self.setup.sessions);
        if !self.is_open(place) || self.oracle.is_busy(session) {
            return Ok(());
        }
        let keys = i64::from(self.setup.keys);
        let config = self.setup.config.clone();
        let key_of = |key: u8| i64::from(key) % keys;
        let partition_of = |key: i64| config.partition_of(&Term::from(key));
        let record = |key: i64, number: i64| {
            let padding = "x".repeat(self.setup.padding);
            Record::new([key.into(), number.into(), class_of(number).into(), padding.into()])
        };
        let mut number = self.oracle.next_record();
        let (key, what, op) = match kind {
            WriteKind::Put(key) => {
                let key = key_of(key);
                let op = WriteOp::Put(vec![record(key, number)]);
                (key, OpKind::Put(vec![(key, number)]), op)
            }
            WriteKind::Batch(key, count) => {
                let key = key_of(key);
                let all = (0..keys).map(|offset| (key + offset) % keys);
                let same = all.filter(|other| partition_of(*other) == partition_of(key));
                let mut put = Vec::new();
                let mut records = Vec::new();
                for key in same.take(usize::from(count.max(1))) {
                    put.push((key, number));
                    records.push(record(key, number));
                    number += 1;
                }
                (key, OpKind::Put(put), WriteOp::Put(records))
            }
            WriteKind::Delete(key) => {
                let key = key_of(key);
                (key, OpKind::DeleteKeys(vec![key]), WriteOp::DeleteKeys(vec![key.into()]))
            }
            WriteKind::DeleteMatch(key, class) => {
                let class = class_of(class.into());
                let fields = crate::pattern![_, _, class, _];
                let Ok(pattern) = RecordPattern::new(fields) else { return Ok(()) };
                (key_of(key), OpKind::DeleteMatch(class), WriteOp::DeleteMatch(pattern))
            }
            WriteKind::DeleteAll(key) => (key_of(key), OpKind::DeleteAll, WriteOp::DeleteAll),
        };
        let partition = partition_of(key);
        let mut asked = Op::new(place, partition.get(), session, what);
        asked.write_mode = if self.setup.is_strong() { WriteMode::Strong } else { mode };
        self.begin(asked, Operation::Write(op))
    }

    pub(super) fn read(
        &mut self,
        place: usize,
        session: u8,
        kind: ReadKind,
        mode: ReadMode,
        own: bool,
    ) -> Checked {
        let session = usize::from(session) % usize::from(self.setup.sessions);
        if !self.is_open(place) || self.oracle.is_busy(session) {
            return Ok(());
        }
        let (ReadKind::Get(key) | ReadKind::All(key)) = kind;
        let key = i64::from(key) % i64::from(self.setup.keys);
        let partition = self.setup.config.partition_of(&Term::from(key));
        let (what, read) = match kind {
            ReadKind::Get(_) => (OpKind::Get(key), ReadOp::Get(key.into())),
            ReadKind::All(_) => {
                let Ok(pattern) = RecordPattern::new(crate::pattern![_, _, _, _]) else { return Ok(()) };
                (OpKind::ReadAll, ReadOp::MatchObject(pattern))
            }
        };
        let mut asked = Op::new(place, partition.get(), session, what);
        asked.read_mode = mode;
        asked.token = if own { self.oracle.token(session, partition.get()) } else { None };
        self.begin(asked, Operation::Read(read))
    }

    pub(super) fn begin(&mut self, op: Op, operation: Operation) -> Checked {
        let place = op.place;
        let partition = PartitionId::new(op.partition);
        let now = self.local(place);
        let deadline = now + ms(self.setup.timeout_ms);
        let options = Options {
            write_mode: op.write_mode,
            read_mode: op.read_mode,
            at_least: op.token.clone().into_iter().collect(),
            deadline,
        };
        let id = self.oracle.begin(op);
        self.note(|| format!("n{place} asks #{id} {operation:?}"));
        self.tickets += 1;
        let pending = PendingOp { op: id, deadline: self.now + ms(self.setup.timeout_ms) };
        self.slots[place].waiting.insert(self.tickets, pending);
        self.submit(place, self.tickets, partition, operation.into(), options)
    }

    /// Starts a command as the driver does: a read first tries the fast path to the local replica.
    pub(super) fn submit(
        &mut self,
        place: usize,
        ticket: u64,
        partition: PartitionId,
        command: Command,
        options: Options,
    ) -> Checked {
        let shard = (partition.get() % self.setup.shards) as usize;
        let now = self.local(place);
        if let Command::Read(read) = &command
            && let Some(node) = self.slots[place].nodes.get_mut(shard)
        {
            if node.has_deadlines() {
                node.expire(now);
            }
            let result = node.try_command(partition, read, &options);
            if let ReadCommand::Lookup(key) = read {
                // The driver's path for a lookup returns no version, which the oracle needs.
                let found = node.try_lookup(partition, key, options.read_mode, &options.at_least);
                let looked_up = found.map(|records| Ok(Outcome::Records(records)));
                let outcome = result.clone().map(|result| result.map(|reply| reply.outcome));
                if looked_up != outcome {
                    return broken("answers", format!("n{place}: a lookup disagrees with {result:?}"));
                }
            }
            if let Some(result) = result {
                return self.carry_out(place, shard, Output::Effect(CacheEffect::Done { ticket, result }));
            }
        }
        self.input_of(place, shard, |node, now| {
            node.execute_command(ticket, partition, command, options, now)
        })
    }

    pub(super) fn cancel(&mut self, place: usize) -> Checked {
        let Some((ticket, PendingOp { op, .. })) = self.slots[place].waiting.pop_first() else {
            return Ok(());
        };
        let shard = (self.oracle.op(op).partition % self.setup.shards) as usize;
        self.oracle.abandon(op);
        self.input_of(place, shard, |node, _| node.cancel(ticket))
    }

    /// Returns the number of the current session between two places.
    pub(super) fn session_of(&self, a: usize, b: usize) -> u64 {
        self.links.link(a, b).0.session.into()
    }
}
