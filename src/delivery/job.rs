//! The delivery of broadcasts and gaps to the members of one group, in steps that can be interrupted.
//!
//! An interrupted delivery remembers the number of the next member, not a snapshot of the group. Members are
//! visited in ascending order of number, so none is visited twice, and one that leaves meanwhile is not
//! visited.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use super::joint::Joint;
use super::unpack::{Item, items};
use super::{Gap, Message, OVERHEAD};
use crate::node::relay::{FrameId, Places, Received};
use crate::node::{LocalMembers, MemberRef, Mutation, Node, Time};
use crate::types::{Group, MemberId};

/// The number of members that are prefetched together.
const PREFETCH: usize = 16;

/// The local members, as the fan-out reaches them.
pub(crate) trait Recipients {
    type Member: Clone;

    fn node(&self) -> &Node<Self::Member>;

    fn now(&self) -> Time;

    /// Returns the result of [`unpack`](super::unpack()) for the frame that is being received, if it was called.
    fn unpacked(&self) -> &[Option<Message>] {
        &[]
    }

    /// Hints that `member` is about to be offered a message.
    fn prefetch(&self, _member: &Self::Member) {}

    /// True if the member ignores its group's broadcasts. A broadcast to several groups must reach it through another.
    fn is_muted(&self, _member: &Self::Member) -> bool {
        false
    }

    /// Delivers a message and returns the work that it took, which is 1 for an ordinary delivery.
    ///
    /// # Errors
    /// The earliest time at which to try again, after a yield to the member's reader. Nothing was delivered.
    fn offer(&mut self, member: &MemberRef<Self::Member>, message: &Message) -> Result<usize, Time>;

    /// Delivers a gap if the member's generation is in `generations`.
    fn tell(&mut self, member: &MemberRef<Self::Member>, gap: &Gap, generations: &Range<u64>);

    /// Called when all members have received a message or gap. Returns the work caused by the broadcasts that they made
    /// while they handled it.
    fn end_message(&mut self) -> usize {
        0
    }
}

/// The work of one turn, in ordinary deliveries.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    /// The turn ends when `done` and `caused` add up to this.
    limit: usize,
    pub(crate) done: usize,
    /// The work caused by broadcasts that the members made during the turn; see [`Recipients::end_message`]. It counts
    /// so that a group whose members broadcast to a larger group does not outrun that group's deliveries.
    caused: usize,
}

impl Work {
    pub(crate) fn up_to(limit: usize) -> Self {
        Self { limit, done: 0, caused: 0 }
    }

    /// Returns the work beyond the limit.
    pub(super) fn excess(&self) -> usize {
        (self.done + self.caused).saturating_sub(self.limit)
    }

    /// Fails once the turn has reached its limit.
    #[inline]
    fn check(&self) -> Result<(), Pause> {
        if self.done + self.caused < self.limit { Ok(()) } else { Err(Pause::TurnOver) }
    }
}

/// The reason why a delivery was interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pause {
    TurnOver,
    /// A mailbox is full, and its reader may not have been scheduled. Continue after a yield, and not before this time.
    Reader(Time),
}

/// Calls `each` for the members from number `next` on. Leaves `next` at the member to resume with, or at 0.
#[inline]
fn visit<R: Recipients>(
    members: &LocalMembers<R::Member>,
    next: &mut u64,
    work: &mut Work,
    recipients: &mut R,
    mut each: impl FnMut(&mut R, &MemberRef<R::Member>) -> Result<usize, Time>,
) -> Result<(), Pause> {
    let mut first = std::mem::take(next);
    if recipients.node().settings().rules.breaks(Mutation::TurnRestartsDelivery) {
        first = 0;
    }
    // Most groups have one member on a node.
    if let Some(member) = members.sole().filter(|member| member.number >= first) {
        match work.check().and_then(|()| each(recipients, member).map_err(Pause::Reader)) {
            Ok(cost) => work.done += cost,
            Err(pause) => {
                *next = member.number;
                return Err(pause);
            }
        }
        work.caused += recipients.end_message();
        return Ok(());
    }
    for slice in members.slices().filter(|slice| slice.last().is_some_and(|last| last.number >= first)) {
        let skip = if first == 0 { 0 } else { slice.partition_point(|member| member.number < first) };
        for chunk in slice.get(skip..).unwrap_or_default().chunks(PREFETCH) {
            for member in chunk {
                recipients.prefetch(&member.handle);
            }
            for member in chunk {
                match work.check().and_then(|()| each(recipients, member).map_err(Pause::Reader)) {
                    Ok(cost) => work.done += cost,
                    Err(pause) => {
                        *next = member.number;
                        return Err(pause);
                    }
                }
            }
        }
    }
    work.caused += recipients.end_message();
    Ok(())
}

/// The position of a delivery within its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The number of the member that the sender has excluded.
    except: Option<u64>,
    next_member: u64,
}

impl Cursor {
    fn new<M: Clone>(node: &Node<M>, except: Option<&MemberId>) -> Self {
        let except = except.filter(|member| member.peer == *node.me()).map(|member| member.number);
        Self { except, next_member: 0 }
    }

    /// Offers `message` to the remaining members, apart from the excluded one.
    fn deliver<R: Recipients>(
        &mut self,
        members: &LocalMembers<R::Member>,
        message: &Message,
        work: &mut Work,
        recipients: &mut R,
    ) -> Result<(), Pause> {
        let except = self.except;
        visit(members, &mut self.next_member, work, recipients, |recipients, member| {
            if Some(member.number) == except { Ok(1) } else { recipients.offer(member, message) }
        })
    }

    /// Delivers a broadcast to several groups, skipping the members that have received it through another of those
    /// groups.
    fn deliver_once<R: Recipients>(
        &mut self,
        joint: &Joint,
        members: &LocalMembers<R::Member>,
        message: &Message,
        work: &mut Work,
        recipients: &mut R,
    ) -> Result<(), Pause> {
        if joint.jobs == 1 || recipients.node().settings().rules.breaks(Mutation::ListDeliveredTwice) {
            return self.deliver(members, message, work, recipients);
        }
        let mut reached = joint.reached.lock();
        reached.extend(self.except);
        visit(members, &mut self.next_member, work, recipients, |recipients, member| {
            if recipients.is_muted(&member.handle) || !reached.insert(member.number) {
                return Ok(1);
            }
            let offered = recipients.offer(member, message);
            if offered.is_err() {
                // Nothing was delivered, so the next attempt must visit this member again.
                reached.remove(&member.number);
            }
            offered
        })
    }
}

/// One of this node's own broadcasts on its way to the local members.
#[derive(Debug)]
pub(crate) struct OwnDelivery {
    pub(super) message: Message,
    pub(super) cursor: Cursor,
    joint: Option<Arc<Joint>>,
}

impl OwnDelivery {
    pub(crate) fn new<M: Clone>(node: &Node<M>, message: Message, except: Option<&MemberId>) -> Self {
        Self { message, cursor: Cursor::new(node, except), joint: None }
    }

    /// Splits a broadcast to several groups into one delivery for each that `node` holds. These must be queued.
    pub(crate) fn into_groups<M: Clone>(self, node: &Node<M>) -> Vec<Self> {
        let Self { message, cursor, .. } = self;
        let (messages, joint) = Joint::split(node, message.id(), message.payload(), message.headers());
        messages.into_iter().map(|message| Self { message, cursor, joint: Some(joint.clone()) }).collect()
    }

    pub(crate) fn group(&self) -> &Group {
        self.message.group()
    }

    /// Delivers on the calling thread. Returns `false` if the rest must be queued.
    pub(crate) fn run<R: Recipients>(
        &mut self,
        members: &LocalMembers<R::Member>,
        work: &mut Work,
        recipients: &mut R,
    ) -> bool {
        self.cursor.deliver(members, &self.message, work, recipients).is_ok()
    }
}

/// The part of a frame that has not been delivered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remainder {
    pub(super) places: Places,
    /// The number of the member at which the delivery of the first broadcast in `places` resumes.
    pub(super) next_member: u64,
}

/// Delivers the broadcasts at `places`, and completes those that were delivered. Returns the rest if the delivery was
/// interrupted.
pub(super) fn deliver_frame<R: Recipients>(
    frame: &Received,
    places: Places,
    work: &mut Work,
    recipients: &mut R,
) -> Option<Remainder> {
    let mut previous: Option<Message> = None;
    // The last group that was found to have no local members.
    let mut vacant = None;
    let due = places - frame.duplicates;
    for item in items(frame) {
        let Item { place, group, .. } = item;
        if !due.contains(place) || vacant == Some(group) {
            continue;
        }
        let members = recipients.node().local_members(group.as_bytes());
        if members.is_empty() {
            report_vacant(frame, group, recipients);
            vacant = Some(group);
            continue;
        }
        let message = item.message(recipients.unpacked(), previous.take());
        let message = previous.insert(message);
        let mut cursor = Cursor::new(recipients.node(), item.except());
        if cursor.deliver(&members, message, work, recipients).is_err() {
            let done = places & Places::range(0..place);
            recipients.node().complete(&frame.frame, done);
            return Some(Remainder { places: places - done, next_member: cursor.next_member });
        }
    }
    recipients.node().complete(&frame.frame, places);
    None
}

/// Handles a broadcast for a group without local members. If the sender chose this node from its routing table, tells
/// it that the entry is stale.
fn report_vacant<R: Recipients>(frame: &Received, group: &Group, recipients: &R) {
    if frame.targeted {
        recipients.node().tell_not_held(frame.frame.peer(), group, recipients.now());
    }
}

/// A queued delivery. `T` identifies one of this node's own broadcasts to its caller.
#[derive(Clone, Debug)]
pub(super) struct Job<T> {
    pub(super) content: Content,
    pub(super) source: Source<T>,
    cursor: Cursor,
    joint: Option<Arc<Joint>>,
    /// The memory that the job keeps alive, approximately.
    pub(super) bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    /// Consecutive broadcasts, last first. Duplicates are left out, so a job of duplicates only waits for its
    /// turn.
    Messages(SmallVec<[Message; 1]>),
    Gap(Gap, Range<u64>),
}

/// The party that must be notified when a job is done.
#[derive(Clone, Debug)]
pub(super) enum Source<T> {
    Frame(FrameId, Places),
    Own(T),
    None,
}

impl<T> Job<T> {
    pub(super) fn own(delivery: OwnDelivery, caller: T) -> Self {
        Self::single(delivery.message, Source::Own(caller), delivery.cursor, delivery.joint)
    }

    /// Creates the job for one message. The jobs of a broadcast to several groups each count a share of its bytes.
    fn single(message: Message, source: Source<T>, cursor: Cursor, joint: Option<Arc<Joint>>) -> Self {
        let bytes = OVERHEAD + message.size() / joint.as_ref().map_or(1, |joint| joint.jobs);
        Self { content: Content::Messages([message].into()), source, cursor, joint, bytes }
    }

    pub(super) fn gap(gap: Gap, generations: Range<u64>) -> Self {
        let content = Content::Gap(gap, generations);
        Self { content, source: Source::None, cursor: Cursor::default(), joint: None, bytes: OVERHEAD }
    }

    /// Splits the remainder of a frame into one job for each run of broadcasts with the same group and exclusion, and
    /// passes them to `queue`. Completes the runs of groups without local members instead.
    pub(super) fn split<R: Recipients>(
        frame: &Received,
        rest: Remainder,
        recipients: &R,
        mut queue: impl FnMut(&Group, Self),
    ) {
        if frame.cast.has_list() {
            for (group, job) in Self::split_list(frame, recipients.unpacked(), recipients.node()) {
                queue(&group, job);
            }
            return;
        }
        let mut items = items(frame).filter(|item| rest.places.contains(item.place)).peekable();
        let mut resume_at = rest.next_member;
        let mut vacant = Places::NONE;
        while let Some(item) = items.peek() {
            let group = item.group;
            let cursor = Cursor::new(recipients.node(), item.except());
            let next_member = std::mem::take(&mut resume_at);
            let is_alike = |next: &Item<'_>| {
                next.group == group && Cursor::new(recipients.node(), next.except()) == cursor
            };
            let held = item.is_among(recipients.unpacked()) || recipients.node().holds(group.as_bytes());
            let mut messages = SmallVec::<[Message; 1]>::new();
            let mut places = Places::NONE;
            while let Some(item) = items.next_if(is_alike) {
                places.insert(item.place);
                if held && !frame.duplicates.contains(item.place) {
                    messages.push(item.message(recipients.unpacked(), None));
                }
            }
            if !held {
                report_vacant(frame, group, recipients);
                vacant = vacant | places;
                continue;
            }
            messages.reverse();
            let bytes = messages.iter().map(|message| OVERHEAD + message.size()).sum::<usize>().max(OVERHEAD);
            let content = Content::Messages(messages);
            let source = Source::Frame(frame.frame.clone(), places);
            queue(
                group,
                Self { content, source, cursor: Cursor { next_member, ..cursor }, joint: None, bytes },
            );
        }
        if !vacant.is_empty() {
            recipients.node().complete(&frame.frame, vacant);
        }
    }

    /// Splits a broadcast to several groups into one job for each that `node` holds, or else completes it.
    fn split_list<M: Clone>(
        frame: &Received,
        unpacked: &[Option<Message>],
        node: &Node<M>,
    ) -> Vec<(Group, Self)> {
        let Some(item) = items(frame).next() else { return Vec::new() };
        let whole = item.message(unpacked, None);
        let (messages, joint) = Joint::split(node, &frame.cast.id, whole.payload(), &frame.cast.headers);
        if messages.is_empty() {
            node.complete(&frame.frame, Places::ALL);
        }
        let job = |message: Message| {
            let group = message.group().clone();
            let source = Source::Frame(frame.frame.clone(), Places::ALL);
            let mut job =
                Self::single(message, source, Cursor::new(node, item.except()), Some(joint.clone()));
            if frame.duplicates.contains(0) {
                job.content = Content::Messages(SmallVec::new());
            }
            (group, job)
        };
        messages.into_iter().map(job).collect()
    }

    /// Acknowledges the broadcasts of a received job, unless another group has yet to get them.
    pub(super) fn complete<M: Clone>(&self, node: &Node<M>) {
        let Source::Frame(frame, places) = &self.source else { return };
        if let Some(joint) = &self.joint {
            let is_last = joint.finish();
            if !is_last && !node.settings().rules.breaks(Mutation::ListAckedEarly) {
                return;
            }
        }
        node.complete(frame, *places);
    }

    /// Merges `gap` into this job if that is a gap for the same members which none of them has been told yet.
    pub(super) fn absorb(&mut self, gap: &Gap, generations: &Range<u64>) -> bool {
        match &mut self.content {
            Content::Gap(earlier, same) if same == generations && self.cursor.next_member == 0 => {
                earlier.merge(gap);
                true
            }
            Content::Gap(..) | Content::Messages(_) => false,
        }
    }

    /// Continues the job until it is done or interrupted.
    pub(super) fn run<R: Recipients>(
        &mut self,
        group: &Group,
        work: &mut Work,
        recipients: &mut R,
    ) -> Result<(), Pause> {
        work.check()?;
        let before = work.done;
        match &mut self.content {
            Content::Messages(messages) => {
                while let Some(message) = messages.last() {
                    let members = recipients.node().local_members(group.as_bytes());
                    match &self.joint {
                        None => self.cursor.deliver(&members, message, work, recipients)?,
                        Some(joint) => {
                            self.cursor.deliver_once(joint, &members, message, work, recipients)?
                        }
                    }
                    messages.pop();
                }
            }
            Content::Gap(gap, generations) => {
                let members = recipients.node().local_members(group.as_bytes());
                visit(&members, &mut self.cursor.next_member, work, recipients, |recipients, member| {
                    recipients.tell(member, gap, generations);
                    Ok(1)
                })?;
            }
        }
        // A job without members or messages costs one unit too, so that a turn over many of them ends.
        work.done = work.done.max(before + 1);
        Ok(())
    }
}
