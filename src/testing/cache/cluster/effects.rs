//! Gives inputs to the nodes, carries out their effects, and passes responses and events to the oracle.
//!
//! A node's invariants are checked after every input, and its effects are drained before the next one.

use super::*;

impl Cluster {
    /// Gives an input to every shard of a node.
    pub(in crate::testing::cache) fn input(
        &mut self,
        place: usize,
        act: impl Fn(&mut CacheNode, Duration),
    ) -> Checked {
        for shard in 0..self.slots[place].nodes.len() {
            self.input_of(place, shard, &act)?;
        }
        Ok(())
    }

    pub(super) fn input_of(
        &mut self,
        place: usize,
        shard: usize,
        act: impl FnOnce(&mut CacheNode, Duration),
    ) -> Checked {
        self.message(place, shard, false, act)
    }

    /// Gives an input to one shard. `forwarded` marks a forwarded operation, which must not be forwarded
    /// again.
    pub(super) fn message(
        &mut self,
        place: usize,
        shard: usize,
        forwarded: bool,
        act: impl FnOnce(&mut CacheNode, Duration),
    ) -> Checked {
        let now = self.local(place);
        self.inputs += 1;
        let slot = &mut self.slots[place];
        let Some(node) = slot.nodes.get_mut(shard) else { return Ok(()) };
        act(node, now);
        if let Err(what) = node.check_invariants() {
            return broken("invariant", format!("n{place}: {what}"));
        }
        if slot.last_input != self.now {
            slot.last_input = self.now;
            slot.inputs_at_once = 0;
        }
        slot.inputs_at_once += 1;
        if slot.inputs_at_once > MAX_INPUTS_PER_INSTANT {
            return broken(
                "loop",
                format!("n{place} has had {MAX_INPUTS_PER_INSTANT} inputs in one instant"),
            );
        }
        loop {
            let effect = self.slots[place].nodes.get_mut(shard).and_then(CacheNode::poll_output);
            let Some(effect) = effect else { break };
            let again =
                matches!(&effect, Output::Send { message, .. } if message.forwarded_request().is_some());
            if forwarded && again {
                return broken("loop", format!("n{place} forwards an operation a second time: {effect:?}"));
            }
            self.carry_out(place, shard, effect)?;
        }
        self.leave_if_drained(place);
        Ok(())
    }

    pub(super) fn leave_if_drained(&mut self, place: usize) {
        let slot = &self.slots[place];
        if slot.draining && !slot.nodes.is_empty() && slot.nodes.iter().all(CacheNode::is_drained) {
            let incarnation = slot.incarnation;
            let known =
                self.events.values().any(|event| matches!(event, Event::Leave { at, .. } if *at == place));
            if !known {
                self.later(30, Event::Leave { at: place, incarnation });
            }
        }
    }

    pub(super) fn carry_out(&mut self, place: usize, shard: usize, output: Output) -> Checked {
        let effect = match output {
            Output::Send { to, lane, message } => return self.send(place, shard, &to, lane, &message),
            Output::Effect(effect) => effect,
        };
        match effect {
            CacheEffect::Done { ticket, result } if ticket >= FIRST_OWN_TICKET => {
                self.completions.push((ticket, self.now, result));
                Ok(())
            }
            CacheEffect::Done { ticket, result } => match self.slots[place].waiting.remove(&ticket) {
                Some(pending) => self.answered(pending.op, result),
                None => {
                    broken("answers", format!("n{place} answers {ticket}, which is not pending: {result:?}"))
                }
            },
            CacheEffect::Event(event) => self.event(place, event),
            CacheEffect::Changed => self.changed(place, shard),
        }
    }

    pub(super) fn answered(&mut self, op: usize, result: Result<Reply, CacheError>) -> Checked {
        self.note(|| format!("answer #{op} {result:?}"));
        self.trace = xxh3_64_with_seed(format!("{op} {result:?}").as_bytes(), self.trace);
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.oracle.fail(op, &error),
        };
        let records: Option<Vec<(i64, i64)>> = match &reply.outcome {
            Outcome::Records(records) => {
                let number = |record: &Record, field| record.get(field).and_then(Term::as_int).unwrap_or(-1);
                Some(records.iter().map(|record| (number(record, 0), number(record, 1))).collect())
            }
            Outcome::Written(_) | Outcome::Removed(_) => None,
            Outcome::Nothing => Some(Vec::new()),
            Outcome::Bindings(_) => return broken("answers", format!("#{op} is answered by bindings")),
        };
        if records.is_some() == self.oracle.op(op).kind.is_write() {
            return broken("answers", format!("#{op} is answered by {reply:?}"));
        }
        if records.is_none()
            && let Some(version) = &reply.version
        {
            // Record the lineage now: a network split may later discard the side that holds this epoch.
            let partition = self.oracle.op(op).partition;
            let place = self.slots.iter().position(|slot| slot.id == version.epoch.primary.node);
            let node = place.and_then(|p| self.slots[p].nodes.get((partition % self.setup.shards) as usize));
            if let Some((store, _)) = node.and_then(|node| node.store(PartitionId::new(partition))) {
                self.oracle.history(partition, store.lineage().entries())?;
            }
        }
        self.oracle.succeed(op, reply.version.clone(), records.as_deref())?;
        if records.is_some() {
            return Ok(());
        }
        let requirement = self.requirement(op, reply.version.as_ref());
        self.oracle.check_replica_count(op, requirement)?;
        match (&self.oracle.op(op).kind, reply.outcome) {
            (OpKind::Put(put), Outcome::Written(count)) if count == put.len() as u64 => Ok(()),
            (OpKind::Put(_), outcome) => broken("count", format!("#{op}, a put, is answered by {outcome:?}")),
            (_, Outcome::Removed(count)) => self.oracle.removed(op, count),
            (_, outcome) => broken("count", format!("#{op}, a delete, is answered by {outcome:?}")),
        }
    }

    /// Returns the replication requirements for an acknowledged write.
    fn requirement(&self, op: usize, version: Option<&Version>) -> Requirement {
        let place = self.oracle.op(op).place;
        let partition = PartitionId::new(self.oracle.op(op).partition);
        let min_copies = self.setup.config.min_copies;
        let expected_nodes = self.setup.config.expected_nodes;
        let own = version.is_some_and(|version| version.epoch.primary == self.peer(place));
        let status = self.status(place, partition).filter(|status| own && status.serving);
        let slot = &self.slots[place];
        let served = slot.serves.get(&partition.get());
        // One input can commit a write, and then begin an epoch with more owners.
        let owners_before = served.map_or(usize::MAX, |served| served.owners);
        let here = status.map(|status| (status.owners.len().min(owners_before), slot.view.len()));
        let is_later = |served: &&Served| version.is_some_and(|version| served.epoch > version.epoch);
        let former_owners = served.filter(is_later).and_then(|served| served.former_owners);
        Requirement { min_copies, expected_nodes, here, former_owners }
    }

    pub(super) fn event(&mut self, place: usize, event: CacheEvent) -> Checked {
        self.note(|| format!("n{place} event {event:?}"));
        match event {
            CacheEvent::Conflict { partition, loser } => {
                let store = self.store(place, partition).map(|(store, _)| store);
                let survives =
                    store.is_some_and(|store| store.lineage().surely_contains(store.applied(), &loser.by));
                self.oracle.conflict(partition.get(), loser, survives)
            }
            CacheEvent::DataLoss { partition, missing, records } => {
                *self.loss_reported.entry(partition).or_default() += records;
                self.check_loss(place, partition, &missing)
            }
            CacheEvent::Discarded { partition, owner, .. } => {
                let at = (0..self.len()).find(|place| self.peer(*place) == owner);
                let of = self.setup.shards;
                let node = at.and_then(|place| self.slots[place].nodes.get((partition.get() % of) as usize));
                let store = node.and_then(|node| node.store(partition)).map(|(store, _)| store);
                self.oracle.discard(partition.get(), store);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks which partitions a shard serves, after it has reported a change.
    pub(super) fn changed(&mut self, place: usize, shard: usize) -> Checked {
        let of = self.setup.shards;
        for partition in self.partitions().filter(|p| p.get() % of == shard as u32) {
            let Some(status) = self.status(place, partition) else { continue };
            let number = partition.get();
            if status.owners.contains(&self.peer(place)) {
                // A smaller cluster tolerates fewer crashes, and the crashes since the last rest still count.
                self.crash_budget = self.crash_budget.min(status.wanted.len() / 2);
            }
            if status.primary.as_ref().is_some_and(|primary| *primary != self.peer(place)) {
                self.slots[place].knows.insert(number);
            }
            if !status.serving {
                self.slots[place].serves.remove(&number);
                continue;
            }
            let Some(epoch) = &status.epoch else {
                return broken("epoch", format!("n{place} serves partition {partition} in no epoch"));
            };
            // A primary that keeps serving may have moved to a new epoch.
            let before = self.slots[place].serves.get(&number);
            if before.is_some_and(|before| before.epoch == *epoch) {
                continue;
            }
            let former_owners = before.map(|before| before.owners);
            let served = Served { epoch: epoch.clone(), owners: status.owners.len(), former_owners };
            let before = self.slots[place].serves.insert(number, served);
            let me = self.peer(place);
            let slot = &self.slots[place];
            self.oracle.serves(number, epoch, (place, slot.incarnation, slot.openings), &me)?;
            let also = (0..self.len()).find(|other| {
                *other != place && self.status(*other, partition).is_some_and(|status| status.serving)
            });
            if self.setup.kind == Kind::Whole
                && let Some(other) = also
            {
                return broken("two primaries", format!("n{place} and n{other} serve partition {partition}"));
            }
            let node = self.slots[place].nodes.get(shard);
            if self.setup.oracle_knows_writes
                && let Some((store, _)) = node.and_then(|node| node.store(partition))
            {
                self.oracle.check_replica(number, &format!("n{place}, which begins to serve,"), store)?;
                // Across a split, a `Strong` primary may learn of its epoch when it has already been deposed.
                // Its leases keep it from answering, which the checks of reads cover.
                if self.setup.kind == Kind::Whole {
                    self.oracle.check_new_primary(number, &format!("n{place}"), store)?;
                }
                let is_new = before.is_none() && store.applied().is_none();
                self.check_creation(place, number, is_new)?;
            }
        }
        Ok(())
    }

    /// Checks that a partition is created only by a node that has seen more than half of `expected_nodes`.
    fn check_creation(&self, place: usize, partition: u32, is_new: bool) -> Checked {
        let slot = &self.slots[place];
        let creates = is_new && !slot.knows.contains(&partition) && !self.loss_accepted.contains(&partition);
        let seen = slot.most_seen;
        let expected = self.setup.config.expected_nodes.unwrap_or(0);
        if creates && seen * 2 <= expected {
            let text = format!("n{place} creates partition {partition} with {seen} of {expected} nodes");
            return broken("expected nodes", text);
        }
        Ok(())
    }

    pub(super) fn check_deadlines(&self) -> Checked {
        let mut waiting = self.slots.iter().flat_map(|slot| slot.waiting.values());
        let Some(late) = waiting.find(|pending| pending.deadline + ms(1) < self.now) else { return Ok(()) };
        broken("deadline", format!("{} is pending after its deadline", describe_op(self.oracle.op(late.op))))
    }
}
