//! Broadcasts: from the call to the relay, from the relay to the members and to the receipt.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use super::message::Message;
use super::waiting::Waiting;
use super::{Driver, nesting};
use crate::error::BroadcastError;
use crate::node::Ticket;
use crate::node::message::{Cast, DataMessage};
use crate::node::relay::{Audience, Begun, NewCast, Reach, Sent, Settled, Wire};
use crate::sync::Mutex;
use crate::transport::{Frame, Lane, SendError};
use crate::types::{BroadcastId, Group, MemberId, Peer};
use crate::wire;

/// How many broadcasts from inside deliveries, and of callers that cannot wait, may wait in one scope.
const MAX_LATER: usize = 1024;
/// Broadcasts that wait for room queue up by router, so that one slow router holds up its own only.
const GATES: usize = 16;

/// The broadcasts of one scope that are under way or wait.
pub(crate) struct Casts {
    receipts: Waiting<Ticket, Settled>,
    /// Wakes the task that sends what is held back.
    pub(super) held: Notify,
    /// Wakes those who wait for room.
    pub(super) room: Notify,
    gates: [Gate; GATES],
    /// How many wait at all gates together.
    queued: AtomicUsize,
    /// `None` once the scope has stopped: nobody would take what is put off then.
    later: Mutex<Option<VecDeque<Later>>>,
    /// The group of the one that the task has taken: its members may not have it yet. Locked after `later`.
    making: Mutex<Option<Group>>,
    later_count: AtomicUsize,
    pub(super) later_wake: Notify,
}

#[derive(Default)]
struct Gate {
    queued: AtomicUsize,
    turn: tokio::sync::Mutex<()>,
}

/// Counts one waiter for as long as it lives.
struct Queued<'a>(&'a AtomicUsize);

impl<'a> Queued<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Release);
    }
}

/// A receipt that is waited for; forgotten when nobody waits any more.
pub(crate) struct Waits<'a> {
    casts: &'a Casts,
    ticket: Ticket,
    receiver: oneshot::Receiver<Settled>,
    answered: bool,
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.casts.receipts.forget(&self.ticket);
        }
    }
}

/// The answer to one who waits for a broadcast that was put off.
pub(crate) type Reply = oneshot::Sender<Result<(BroadcastId, Option<Settled>), BroadcastError>>;

/// How a broadcast has begun; or the broadcast again, which has to wait for room.
pub(super) type Attempt = Result<Result<BroadcastId, BroadcastError>, Box<NewCast>>;

/// A broadcast from inside a delivery.
pub(crate) struct Later {
    cast: NewCast,
    local_only: bool,
    reply: Option<Reply>,
}

/// Why a broadcast has not begun. Nothing was sent.
enum NotBegun {
    /// There is no room now.
    Busy(Box<NewCast>),
    /// The node that it is for is not connected.
    NoLink(Box<NewCast>),
}

impl Casts {
    pub(super) fn new() -> Self {
        Self {
            receipts: Waiting::new(),
            held: Notify::new(),
            room: Notify::new(),
            gates: Default::default(),
            queued: AtomicUsize::new(0),
            later: Mutex::new(Some(VecDeque::new())),
            making: Mutex::default(),
            later_count: AtomicUsize::new(0),
            later_wake: Notify::new(),
        }
    }

    /// Whoever waits for a receipt learns that there will be none.
    pub(super) fn close(&self) {
        self.receipts.close();
        let later = self.later.lock().take().unwrap_or_default();
        self.later_count.fetch_sub(later.len(), Ordering::Relaxed);
        drop(later);
        self.room.notify_waiters();
    }

    pub(super) fn next_later(&self) -> Option<Later> {
        let mut all = self.later.lock();
        let all = all.as_mut()?;
        *self.making.lock() = all.front().map(|later| later.cast.group.clone());
        let later = all.pop_front()?;
        self.later_count.fetch_sub(1, Ordering::Relaxed);
        Some(later)
    }

    /// What [`Casts::next_later`] gave is made.
    pub(super) fn made_later(&self) {
        *self.making.lock() = None;
    }

    fn has_put_off(&self, group: &Group) -> bool {
        let all = self.later.lock();
        all.as_ref().is_some_and(|all| !all.is_empty()) || self.making.lock().as_ref() == Some(group)
    }

    /// It was accepted, has found no room, and no caller waits for some.
    pub(super) fn put_off_until_room(&self, cast: NewCast) {
        self.put_off(Later { cast, local_only: false, reply: None });
    }

    fn put_off(&self, later: Later) {
        {
            let mut all = self.later.lock();
            let Some(all) = all.as_mut() else { return };
            self.later_count.fetch_add(1, Ordering::Relaxed);
            all.push_back(later);
        }
        self.later_wake.notify_one();
    }
}

/// The way out for data frames, without a task in between.
pub(super) struct Out<'a>(pub(super) &'a Driver);

impl Wire for Out<'_> {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        let Some(head) = wire::encode_data(&message) else { return Sent::NoLink };
        match self.0.offer(to, Frame::new(Lane::Data, head, body.clone())) {
            Some(Ok(())) => Sent::Accepted,
            None | Some(Err(SendError::Busy(_))) => Sent::Busy,
            Some(Err(SendError::NoLink(_))) => Sent::NoLink,
            // no scope starts over a transport that cannot carry what its options allow: such a transport breaks its
            // word, and what it refuses is gone
            Some(Err(SendError::TooLarge(frame))) => {
                self.0.stats.frames_too_large.add(1);
                let (bytes, limit) = (frame.len(), self.0.carrier.max_frame());
                tracing::error!(peer = %to, bytes, limit, "broadcast exceeds the transport's frame limit");
                Sent::NoLink
            }
        }
    }
}

impl Driver {
    /// A receipt: whoever waits for it gets it.
    pub(super) fn settle(&self, receipt: Settled) {
        match receipt.reach {
            Reach::Targeted => self.stats.targeted.add(1),
            Reach::Flooded => self.stats.flooded.add(1),
        }
        let ticket = receipt.ticket;
        self.casts.receipts.answer(&ticket, receipt);
    }

    /// Begins a broadcast and gives it to this node's own members, or says that there is no room.
    fn begin(self: &Arc<Self>, cast: NewCast) -> Result<BroadcastId, NotBegun> {
        let (group, body, headers) = (cast.group.clone(), cast.body.clone(), cast.headers.clone());
        let except = self.own_number(cast.except.as_ref());
        let (begun, effects) = self.node.broadcast_with_effects(cast, &mut Out(self));
        if effects {
            self.pump();
        }
        match begun {
            Begun::Busy(cast) => Err(NotBegun::Busy(cast)),
            Begun::NoLink(cast) => Err(NotBegun::NoLink(cast)),
            Begun::Sent { id, deliver_here } => {
                self.stats.broadcasts.add(1);
                let members = deliver_here.then(|| self.node.local_members(group.as_bytes()));
                if let Some(members) = members.filter(|members| !members.is_empty()) {
                    self.callers.count(members.len());
                    self.deliver_to(
                        &members,
                        &Message::new(group, body, id.clone(), headers),
                        except,
                        &mut None,
                    );
                }
                Ok(id)
            }
        }
    }

    /// Sends what was held back for others to travel with.
    pub(super) fn send_held(&self) {
        self.node.release(&mut Out(self));
        self.pump();
    }

    pub(super) fn own_number(&self, member: Option<&MemberId>) -> Option<u64> {
        member.filter(|member| member.peer == *self.node.me()).map(|member| member.number)
    }
}

// Calls.
impl Driver {
    /// Makes a broadcast now, or refuses it as busy (`false`). From inside a delivery it is queued.
    pub(crate) fn try_cast(self: &Arc<Self>, cast: NewCast) -> bool {
        if nesting::is_inside() {
            return self.queue_later(Later { cast, local_only: false, reply: None });
        }
        let made = if self.callers.has_queued(&cast.group) {
            // behind them: one may be this caller's own
            let room = self.callers.len() + self.casts.later_count.load(Ordering::Relaxed) < MAX_LATER;
            room && self.callers.push(cast, None)
        } else {
            !self.is_overrun(&cast.group) && self.begin(cast).is_ok()
        };
        if !made {
            self.stats.busy.add(1);
        }
        self.run_queued();
        made
    }

    /// Makes a broadcast when there is room, and waits for its receipt (`None` for one without).
    pub(crate) async fn cast(
        self: &Arc<Self>,
        mut cast: NewCast,
    ) -> Result<(BroadcastId, Option<Settled>), BroadcastError> {
        if nesting::is_inside() {
            let (reply, answer) = oneshot::channel();
            let later = Later { cast, local_only: false, reply: Some(reply) };
            if !self.queue_later(later) {
                return Err(BroadcastError::Busy);
            }
            return answer.await.unwrap_or(Err(BroadcastError::Interrupted));
        }
        let mut waits = None;
        if !cast.at_most_once {
            let ticket = self.next_ticket();
            let receiver = self.casts.receipts.wait_for(ticket).ok_or(BroadcastError::Stopped)?;
            cast.ticket = Some(ticket);
            waits = Some(Waits { casts: &self.casts, ticket, receiver, answered: false });
        }
        let attempt = match self.must_queue(&cast.group) {
            true => self.queue_call(cast).await.map_err(|_| BroadcastError::Stopped)?,
            false => self.begin_at_once(cast),
        };
        let id = match attempt {
            Ok(begun) => begun?,
            Err(cast) => self.begin_in_turn(cast).await?,
        };
        self.run_queued();
        match waits {
            None => Ok((id, None)),
            Some(mut waits) => {
                let answer = (&mut waits.receiver).await;
                // taken out by whoever answered, or by the end of the scope
                waits.answered = true;
                match answer {
                    Ok(settled) => Ok((id, Some(settled))),
                    Err(_) => Err(BroadcastError::Interrupted),
                }
            }
        }
    }

    /// Waits in turn for room. Until it returns nothing has been sent.
    async fn begin_when_room(self: &Arc<Self>, cast: NewCast) -> Result<BroadcastId, BroadcastError> {
        match self.begin_at_once(cast) {
            Ok(begun) => begun,
            Err(cast) => self.begin_in_turn(cast).await,
        }
    }

    /// Begins it if nobody waits for room and there is some, or gives it back. No future, because it would be moved
    /// about with each broadcast, and those that wait are few.
    pub(super) fn begin_at_once(self: &Arc<Self>, cast: NewCast) -> Attempt {
        // whoever waits is seldom: only then it matters who waits for which router
        let alone = self.casts.queued.load(Ordering::Acquire) == 0;
        if !alone && self.gate(&cast).queued.load(Ordering::Acquire) != 0 {
            return Err(Box::new(cast));
        }
        match self.begin(cast) {
            Ok(id) => Ok(Ok(id)),
            Err(NotBegun::NoLink(cast)) => Ok(Err(no_such_node(*cast))),
            Err(NotBegun::Busy(back)) => {
                self.stats.busy.add(1);
                Err(back)
            }
        }
    }

    async fn begin_in_turn(self: &Arc<Self>, mut cast: Box<NewCast>) -> Result<BroadcastId, BroadcastError> {
        let gate = self.gate(&cast);
        let _queued = [Queued::new(&gate.queued), Queued::new(&self.casts.queued)];
        let _turn = gate.turn.lock().await;
        if self.must_queue(&cast.group) {
            // here that is enough: the others at this gate sleep
            tokio::task::yield_now().await;
        }
        loop {
            let room = self.casts.room.notified();
            tokio::pin!(room);
            // from here on no sign of room is missed
            room.as_mut().enable();
            if self.is_stopped() {
                return Err(BroadcastError::Stopped);
            }
            match self.begin(*cast) {
                Ok(id) => return Ok(id),
                Err(NotBegun::NoLink(cast)) => return Err(no_such_node(*cast)),
                Err(NotBegun::Busy(back)) => cast = back,
            }
            room.await;
        }
    }

    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of gates")]
    fn gate(&self, cast: &NewCast) -> &Gate {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let hash = match &cast.audience {
            Audience::Node(peer) => hasher.hash_one(&peer.node),
            Audience::Group => {
                self.node.with_published(|p| hasher.hash_one(&p.router(cast.group.as_bytes()).node))
            }
        };
        &self.casts.gates[hash as usize % GATES]
    }

    /// To the members on this node only; how many have been addressed. From inside a delivery it is queued.
    pub(crate) fn cast_local(self: &Arc<Self>, cast: NewCast) -> usize {
        let except = self.own_number(cast.except.as_ref());
        if nesting::is_inside() {
            let members = self.node.local_members(cast.group.as_bytes()).len();
            let later = Later { cast, local_only: true, reply: None };
            return if self.queue_later(later) { members } else { 0 };
        }
        let addressed = self.deliver_here(cast, except);
        self.run_queued();
        addressed
    }

    fn deliver_here(self: &Arc<Self>, cast: NewCast, except: Option<u64>) -> usize {
        // no broadcast of the cluster has number 0: it is this node's own affair
        let id = BroadcastId::new(self.node.me().clone(), 0);
        let NewCast { group, body, headers, .. } = cast;
        self.deliver_local(&Message::new(group, body, id, headers), except)
    }

    /// Keeps a broadcast for the outermost call of this thread; `false` if too many wait.
    fn queue_later(self: &Arc<Self>, later: Later) -> bool {
        let count = &self.casts.later_count;
        if count.fetch_add(1, Ordering::Relaxed) >= MAX_LATER {
            count.fetch_sub(1, Ordering::Relaxed);
            self.stats.busy.add(1);
            return false;
        }
        let driver = self.clone();
        nesting::queue(move |at_once| {
            driver.casts.later_count.fetch_sub(1, Ordering::Relaxed);
            driver.make_later(later, at_once)
        });
        true
    }

    /// How many members here it is for.
    fn make_later(self: &Arc<Self>, later: Later, at_once: bool) -> usize {
        if self.is_stopped() {
            return 0;
        }
        let members = later.members(self);
        // behind what was put off before, so that the order stays
        let waits = later.reply.is_some() || self.casts.has_put_off(&later.cast.group);
        if !at_once || waits || self.is_overrun(&later.cast.group) {
            self.casts.put_off(later);
            return members;
        }
        let Later { cast, local_only, .. } = later;
        if local_only {
            let except = self.own_number(cast.except.as_ref());
            self.callers.count(members);
            self.deliver_here(cast, except);
        } else if let Err(NotBegun::Busy(cast)) = self.begin(cast) {
            self.casts.put_off_until_room(*cast);
        }
        members
    }
}

/// Only a broadcast to one node can lack its link.
fn no_such_node(cast: NewCast) -> BroadcastError {
    match cast.audience {
        Audience::Node(peer) => BroadcastError::NoSuchNode { node: peer.node },
        Audience::Group => BroadcastError::Busy,
    }
}

impl Later {
    /// How many its group has on this node.
    pub(super) fn members(&self, driver: &Driver) -> usize {
        driver.node.local_members(self.cast.group.as_bytes()).len()
    }

    /// From the task: waits for room, not for the receipt, so that one slow broadcast does not hold up the
    /// others longer than it must.
    pub(super) async fn make(self, driver: &Arc<Driver>) {
        let Later { mut cast, local_only, reply } = self;
        if local_only {
            let except = driver.own_number(cast.except.as_ref());
            driver.deliver_here(cast, except);
            driver.run_queued();
            return;
        }
        let ticket = (reply.is_some() && !cast.at_most_once).then(|| driver.next_ticket());
        let receiver = ticket.and_then(|ticket| driver.casts.receipts.wait_for(ticket));
        cast.ticket = ticket;
        let begun = driver.begin_when_room(cast).await;
        driver.run_queued();
        let Some(reply) = reply else { return };
        match (begun, receiver) {
            (Err(error), _) => drop(reply.send(Err(error))),
            (Ok(id), None) => drop(reply.send(Ok((id, None)))),
            (Ok(id), Some(receiver)) => driver.spawn_reply(async move {
                let answer = receiver.await.map_err(|_| BroadcastError::Interrupted);
                drop(reply.send(answer.map(|settled| (id, Some(settled)))));
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a queue that takes more after the end: its caller waits for ever
    #[test]
    fn who_is_put_off_while_the_scope_stops_hears_so() {
        let casts = Casts::new();
        casts.close();
        let cast = NewCast {
            group: "room".into(),
            body: Bytes::new(),
            except: None,
            headers: Vec::new(),
            at_most_once: false,
            audience: Audience::Group,
            ticket: None,
        };
        let (reply, mut answer) = oneshot::channel();
        casts.put_off(Later { cast, local_only: false, reply: Some(reply) });
        assert_eq!(answer.try_recv().err(), Some(oneshot::error::TryRecvError::Closed));
    }
}
