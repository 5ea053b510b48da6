//! Runs the production admission queue and fan-out beside each node.
//!
//! By default every broadcast is delivered inline, and a refused one is dropped. After
//! [`Cluster::defer_deliveries`], deliveries are cut into turns of one or two members, mailboxes are
//! sometimes full, and refused broadcasts are queued. The queues then advance with the node's work steps.

use std::ops::Range;

use super::publisher::Publisher;
use super::*;
use crate::delivery::{self, Admission, FanOut, Gap, Mode, Next, OwnDelivery, Recipients, Refusal, Work};
use crate::node::relay::Received;
use crate::node::{MemberRef, group_list};

/// The queues of the current incarnation at one place.
#[derive(Clone, Debug)]
pub(super) struct Queues {
    admission: Admission<Call>,
    fanout: FanOut<CastId>,
    /// The number of the last call that has started, by group.
    started: BTreeMap<usize, u64>,
    /// This node's broadcasts whose local delivery is queued, once per group. Their callers have no receipt yet.
    pub(super) undelivered: Vec<CastId>,
    /// Created by the first [`Cluster::publish`].
    pub(super) publisher: Option<Publisher>,
}

/// A request to broadcast. Calls are numbered in order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) number: u64,
    pub(super) group: usize,
    /// The groups after the first, as a bit set, if the broadcast is to several groups.
    pub(super) also: u64,
    pub(super) kind: CastKind,
}

impl Call {
    pub(super) fn further_groups(self) -> Vec<usize> {
        (0..u64::BITS - self.also.leading_zeros())
            .filter(|bit| self.also >> bit & 1 == 1)
            .map(|bit| bit as usize)
            .collect()
    }
}

/// The result of an attempt to start a broadcast.
pub(super) enum Outcome {
    Started(CastId),
    Refused(Box<NewCast>, Refusal),
    /// The broadcast is for a single node, which is not connected.
    Failed,
}

impl Queues {
    pub(super) fn new(settings: &Settings) -> Self {
        let quantum = 1 + (settings.hash_seed >> 32) as usize % 2;
        let admission = Admission::new(settings);
        let fanout = FanOut::new(quantum, usize::MAX, 0);
        Self { admission, fanout, started: BTreeMap::new(), undelivered: Vec::new(), publisher: None }
    }

    pub(super) fn len(&self) -> usize {
        self.admission.len() + self.fanout.len()
    }

    pub(super) fn has_unstarted(&self) -> bool {
        self.admission.len() > 0
    }

    fn has_work(&self) -> bool {
        self.admission.is_runnable() || !self.fanout.is_empty()
    }

    pub(super) fn accepts_own(&self, group: &Group) -> bool {
        self.fanout.accepts_own(group, 0)
    }
}

/// Records deliveries, which the oracle checks before the node's effects are collected.
struct Members<'a> {
    node: &'a Node<u64>,
    now: Time,
    /// True if the next mailbox is full.
    full: bool,
    received: Vec<(u64, delivery::Message)>,
}

impl Recipients for Members<'_> {
    type Member = u64;

    fn node(&self) -> &Node<u64> {
        self.node
    }

    fn now(&self) -> Time {
        self.now
    }

    fn offer(&mut self, member: &MemberRef<u64>, message: &delivery::Message) -> Result<usize, Time> {
        if std::mem::take(&mut self.full) {
            return Err(self.now);
        }
        self.received.push((member.number, message.clone()));
        Ok(1)
    }

    /// Gaps reach the oracle directly, and the fan-out has no memory limit that could raise one.
    fn tell(&mut self, _: &MemberRef<u64>, _: &Gap, _: &Range<u64>) {}
}

impl Cluster {
    /// Makes the nodes queue deliveries and refused broadcasts from now on, as a node under load does.
    pub fn defer_deliveries(&mut self) {
        self.deferring = true;
    }

    /// Gives the nodes that start from now on congestion windows, and queues for the broadcasts that those refuse.
    pub fn control_congestion(&mut self) {
        self.windows = true;
        self.deferring = true;
    }

    /// True if a broadcast that was called at `place` has not returned yet.
    pub fn awaits_a_broadcast(&self, place: usize) -> bool {
        let queues = &self.slots[place].queues;
        queues.admission.len() + queues.undelivered.len() > 0
            || self.receipts.values().any(|cast| self.oracle.origin(*cast) == Some(self.life(place)))
    }

    /// Derives a number below `bound` from the hash of the run so far, because the cluster has no random generator.
    fn pick(&self, salt: u8, bound: u64) -> u64 {
        xxh3_64_with_seed(&[salt], self.trace) % bound
    }

    /// Lets `act` deliver to the members at `place`, and checks each delivery. The last argument of `act` is the number
    /// of deliveries that it may make without queueing.
    fn with_members(
        &mut self,
        place: usize,
        act: impl FnOnce(&mut Queues, &mut Members<'_>, usize),
    ) -> Checked {
        let allowance = if self.deferring { self.pick(0, 6).saturating_sub(2) as usize } else { usize::MAX };
        let full = self.deferring && self.pick(1, 8) == 0;
        let Slot { node: Some(node), queues, work, .. } = &mut self.slots[place] else { return Ok(()) };
        let mut members = Members { node, now: self.now, full, received: Vec::new() };
        act(queues, &mut members, allowance);
        *work |= queues.has_work();
        let received = members.received;
        for (number, message) in &received {
            self.check_delivery(place, *number, message)?;
        }
        Ok(())
    }

    /// Checks the content and the order of a delivered message, and records the delivery in the oracle.
    fn check_delivery(&mut self, place: usize, number: u64, message: &delivery::Message) -> Checked {
        let id = message.id();
        let unknown = || Violation::new("unknown", format!("{message:?} has an unknown origin or group"));
        let from = *self.names.get(&id.origin.node).ok_or_else(unknown)?;
        let group = *self.group_index.get(message.group()).ok_or_else(unknown)?;
        let origin = Life { place: from, life: id.origin.incarnation.get() };
        let index = self.oracle.find(origin, id.seq).map_or(u64::MAX, |cast| cast.0 as u64);
        if **message.payload() != index.to_le_bytes() || message.headers() != super::frames::headers_of(index)
        {
            return Err(Violation::new("payload", format!("{origin}:{} has the wrong content", id.seq)));
        }
        let member = Joined { at: self.life(place), number };
        self.check_order(origin, id.seq, group, member)?;
        self.oracle.delivered(origin, id.seq, group, member)
    }

    /// Passes a received frame to the fan-out.
    pub(super) fn fan_out_frame(&mut self, place: usize, frame: &Received) -> Checked {
        self.with_members(place, |queues, members, allowance| {
            if let Some(mut inline) = queues.fanout.receive(frame, allowance > 0, members) {
                inline.deliver(frame, &mut Work::up_to(allowance), members);
                queues.fanout.end_inline(&mut inline);
            }
        })
    }

    /// Passes one of the node's own broadcasts to the fan-out.
    pub(super) fn fan_out_own(
        &mut self,
        place: usize,
        cast: CastId,
        message: delivery::Message,
        except: Option<&MemberId>,
    ) -> Checked {
        self.with_members(place, |queues, members, allowance| {
            let local = members.node.local_members(message.group().as_bytes());
            let mut own = OwnDelivery::new(members.node, message, except);
            if group_list::is_list(own.group()) {
                for part in own.into_groups(members.node) {
                    queues.fanout.push_own(part, 1, cast);
                    queues.undelivered.push(cast);
                }
                return;
            }
            let behind = queues.fanout.has_backlog(own.group());
            if !local.is_empty() && (behind || !own.run(&local, &mut Work::up_to(allowance), members)) {
                queues.fanout.push_own(own, local.len(), cast);
                queues.undelivered.push(cast);
            }
        })
    }

    /// Starts a broadcast, or queues it if it cannot start and the cluster defers.
    pub(super) fn admit(&mut self, place: usize, call: Call) -> Result<Option<CastId>, Violation> {
        let waiting = if self.slots[place].queues.admission.contains(&self.groups[call.group]) {
            self.request(place, call).0
        } else {
            match self.attempt_in_order(place, call, None)? {
                Outcome::Started(cast) => return Ok(Some(cast)),
                Outcome::Refused(cast, _) if self.deferring => *cast,
                Outcome::Refused(..) | Outcome::Failed => return Ok(None),
            }
        };
        let slot = &mut self.slots[place];
        let _never_refused = slot.queues.admission.push(waiting, call, Mode::Waiting);
        slot.work |= slot.queues.has_work();
        Ok(None)
    }

    /// Tries to start a broadcast, and checks that a group's broadcasts start in the order of their calls.
    fn attempt_in_order(
        &mut self,
        place: usize,
        call: Call,
        waited_for: Option<&Peer>,
    ) -> Result<Outcome, Violation> {
        let outcome = self.attempt(place, call, waited_for)?;
        if matches!(outcome, Outcome::Started(_)) {
            let previous = self.slots[place].queues.started.insert(call.group, call.number);
            if previous > Some(call.number) {
                let what = format!("n{place} started a broadcast to group {} after a later one", call.group);
                return Err(Violation::new("P3", what));
            }
        }
        Ok(outcome)
    }

    pub(super) fn retry_group(&mut self, place: usize, group: &Group) {
        let slot = &mut self.slots[place];
        slot.queues.admission.retry_group(group);
        slot.work |= slot.queues.has_work();
    }

    pub(super) fn retry_broadcasts(&mut self, place: usize) {
        if let Some(slot) = self.slots.get_mut(place) {
            slot.queues.admission.retry();
            slot.work |= slot.queues.has_work();
        }
    }

    /// Tries to start one queued broadcast, and makes the next few queued deliveries.
    pub(super) fn advance_queues(&mut self, place: usize) -> Checked {
        if !self.slots[place].queues.has_work() {
            return Ok(());
        }
        if let Some((entry, cast)) = self.slots[place].queues.admission.take() {
            // The request is built anew, because its payload is its index in the oracle.
            let outcome = self.attempt_in_order(place, entry.caller, entry.waited_for.as_ref())?;
            let admission = &mut self.slots[place].queues.admission;
            match outcome {
                Outcome::Refused(_, refusal) => admission.refused(entry, cast, refusal),
                Outcome::Started(_) | Outcome::Failed => admission.done(&cast.group),
            }
        }
        let readers_ran = self.pick(2, 2) == 0;
        self.with_members(place, |queues, members, _| {
            if readers_ran {
                queues.fanout.handle_timeout(members.now);
            }
            let Some(Next::Turn(mut turn)) = queues.fanout.next() else { return };
            turn.run(members);
            queues.fanout.end_turn(&mut turn);
            for cast in &turn.finished {
                if let Some(index) = queues.undelivered.iter().position(|queued| queued == cast) {
                    queues.undelivered.remove(index);
                }
                queues.admission.retry_group(&turn.group);
            }
        })?;
        self.collect(place)
    }
}
