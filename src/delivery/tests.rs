//! Tests of the mailbox policy, the admission queue and the fan-out's turns, without a runtime.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::mailbox::{BURST_TIME, YIELDS};
use super::*;
use crate::config::Config;
use crate::node::message::{Cast, DataMessage};
use crate::node::relay::{Arrival, Audience, Blocker, NewCast};
use crate::node::{MemberRef, Node, Settings, Ticket, Time};
use crate::types::{BroadcastId, Group, Incarnation, NodeId, Peer};

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn message(group: &str, seq: u64, len: usize) -> Message {
    Message::new(group, vec![0; len], BroadcastId::new(peer("a"), seq), Vec::new())
}

fn filled(options: MailboxOptions, lengths: &[usize]) -> (Mailbox, Vec<Offer>) {
    let mailbox = Mailbox::new(options, Arc::default());
    let offers =
        lengths.iter().zip(1..).map(|(len, seq)| mailbox.offer(&message("g", seq, *len), None)).collect();
    (mailbox, offers)
}

/// Drains a mailbox. A message is shown as its number, and a gap as `-` and its size.
fn read(mailbox: &Mailbox) -> String {
    let next = || match mailbox.poll_item(None) {
        Poll::Ready(Some(Received::Message(message))) => Some(message.id().seq.to_string()),
        Poll::Ready(Some(Received::Gap(gap))) => Some(format!("-{}", gap.missed())),
        Poll::Ready(None) | Poll::Pending => None,
    };
    std::iter::from_fn(next).collect::<Vec<_>>().join(" ")
}

fn two(overflow: Overflow) -> MailboxOptions {
    MailboxOptions::default().capacity(2).overflow(overflow)
}

#[test]
fn each_overflow_policy_leaves_one_gap_in_the_right_place() {
    use Offer::{Accepted, Closed, Disconnected, Dropped};
    for (overflow, last_offers, stream, missed) in [
        (Overflow::DropNewest, [Dropped(1); 3], "1 2 -3", 3),
        (Overflow::DropOldest, [Dropped(1); 3], "-3 4 5", 3),
        (Overflow::Disconnect, [Disconnected, Closed, Closed], "1 2 -1", 1),
    ] {
        let (mailbox, offers) = filled(two(overflow), &[1; 5]);
        assert_eq!((&offers[..2], &offers[2..]), (&[Accepted; 2][..], &last_offers[..]));
        assert_eq!((read(&mailbox).as_str(), mailbox.missed()), (stream, missed));
    }
}

// Catches: a gap that takes capacity, is evicted with its message, or loses its cause to a possible one
#[test]
fn gaps_take_no_capacity_and_merge() {
    let (mailbox, _) = filled(two(Overflow::DropOldest), &[1]);
    mailbox.push_gap(&Gap::possible(GapCause::Overflow, Some(peer("b").node)), &Group::from("g"));
    mailbox.push_gap(&Gap::known(GapCause::Overflow, Some(peer("c").node), 5), &Group::from("g"));
    assert_eq!(mailbox.offer(&message("g", 2, 1), None), Offer::Accepted);
    mailbox.push_gap(&Gap::possible(GapCause::Overflow, None), &Group::from("g"));
    assert_eq!(mailbox.offer(&message("g", 3, 1), None), Offer::Dropped(1));
    let marks = || match mailbox.poll_message(None) {
        Poll::Ready(Some(message)) => Some((message.id().seq, message.follows_gap(), message.missed())),
        Poll::Ready(None) | Poll::Pending => None,
    };
    assert_eq!(std::iter::from_fn(marks).collect::<Vec<_>>(), [(2, true, 6), (3, true, 0)]);
    assert_eq!(mailbox.missed(), 6);
}

#[test]
fn a_byte_limit_applies_on_request_and_an_empty_mailbox_takes_any_message() {
    let default = MailboxOptions::default();
    let mut assigned = default;
    assigned.capacity = 100;
    for (options, kept) in [
        (default, 20),
        (default.max_bytes(16 << 20), 16),
        (default.capacity(1024), 20),
        (assigned, 20),
        (default.max_bytes(3 << 20).capacity(100), 3),
        (default.max_bytes(0), 1),
    ] {
        assert_eq!(filled(options, &[1 << 20; 20]).0.len(), kept, "{options:?}");
    }
    let (mailbox, offers) = filled(default.max_bytes(10).overflow(Overflow::DropOldest), &[3, 3, 3, 7]);
    assert_eq!((offers[3], read(&mailbox).as_str()), (Offer::Dropped(2), "-2 3 4"));
}

// Catches: an allowance per mailbox; bytes that a read, an eviction or a drop does not give back
#[test]
fn default_mailboxes_share_one_allowance_beyond_their_own_bytes() {
    let (memory, large) = (Arc::<SharedMemory>::default(), message("g", 1, 1 << 20));
    let fill = |overflow| {
        let mailbox = Mailbox::new(MailboxOptions::default().overflow(overflow), memory.clone());
        (0..200).for_each(|_| _ = mailbox.offer(&large, None));
        mailbox
    };
    let (first, second) = (fill(Overflow::DropOldest), fill(Overflow::DropNewest));
    assert_eq!((first.len(), second.len()), (16 + 128, 16));
    (0..28).for_each(|_| drop(first.poll_message(None)));
    assert_eq!(fill(Overflow::DropNewest).len(), 16 + 28);
    drop(first);
    assert_eq!(fill(Overflow::DropNewest).len(), 16 + 128);
}

/// A mailbox of two whose reader waits, and that two messages have filled at the first yield.
fn woken(overflow: Overflow, memory: &Arc<SharedMemory>) -> Mailbox {
    let mailbox = Mailbox::new(two(overflow), memory.clone());
    assert!(mailbox.poll_message(Some(Waker::noop())).is_pending());
    (1..=2).for_each(|seq| _ = mailbox.offer(&message("g", seq, 1), Some(&after(0, false))));
    mailbox
}

fn after(yields: u32, single_threaded: bool) -> Scheduler {
    Scheduler { now: Time::ZERO, yields, single_threaded }
}

#[test]
fn a_reader_on_the_only_thread_is_slow_once_it_has_had_its_turn() {
    let mailbox = woken(Overflow::DropNewest, &Arc::default());
    let offer = |yields| mailbox.offer(&message("g", 3, 1), Some(&after(yields, true)));
    assert_eq!(offer(YIELDS - 1), Offer::Wait(Time::ZERO));
    assert_eq!(offer(YIELDS), Offer::Dropped(1));
    assert_eq!(offer(0), Offer::Dropped(1), "a slow reader gets no further yield");
}

// Catches: a burst buffer that reorders messages and gaps, or that outlasts its time
#[test]
fn a_reader_on_another_thread_gets_a_burst_buffer_for_a_while() {
    for (overflow, result, stream) in [
        (None, Offer::Accepted, "1 2 3 -0 4"),
        (Some(Overflow::DropNewest), Offer::Dropped(2), "1 2 -2"),
        (Some(Overflow::DropOldest), Offer::Dropped(2), "-2 3 -0 4"),
        (Some(Overflow::Disconnect), Offer::Disconnected, "1 2 -2"),
    ] {
        let mailbox = woken(overflow.unwrap_or_default(), &Arc::default());
        let offer = |seq| mailbox.offer(&message("g", seq, 1), Some(&after(YIELDS, false)));
        assert_eq!(offer(3), Offer::Buffered);
        mailbox.push_gap(&Gap::possible(GapCause::PeerLost, None), &Group::from("g"));
        assert_eq!((offer(4), mailbox.len(), mailbox.handle_tick(BURST_TIME)), (Offer::Accepted, 2, None));
        let read_in_time = if overflow.is_none() { read(&mailbox) } else { String::new() };
        assert_eq!(mailbox.handle_tick(2 * BURST_TIME), Some(result));
        assert_eq!(read_in_time + &read(&mailbox), stream);
    }
}

#[test]
fn without_memory_for_a_burst_the_group_waits_briefly() {
    let (memory, large) = (Arc::default(), message("g", 3, 40 << 20));
    let [first, second, third] = [(); 3].map(|()| woken(Overflow::DropNewest, &memory));
    let at = |millis| Scheduler { now: Time::from_millis(millis), ..after(YIELDS, false) };
    assert_eq!(first.offer(&large, Some(&at(0))), Offer::Buffered);
    assert_eq!(second.offer(&large, Some(&at(49))), Offer::Wait(Time::from_millis(50)));
    assert_eq!(second.offer(&large, Some(&at(50))), Offer::Dropped(1));
    drop(first);
    assert_eq!(third.offer(&large, Some(&at(50))), Offer::Buffered);
}

fn cast(group: &str, len: usize) -> NewCast {
    NewCast {
        group: group.into(),
        body: Bytes::from(vec![0; len]),
        except: None,
        headers: Vec::new(),
        at_most_once: false,
        audience: Audience::Group,
        ticket: None,
    }
}

fn queued(groups: &[&str]) -> Admission<usize> {
    let mut queue = Admission::new(&Settings::from(&Config::default()));
    groups
        .iter()
        .enumerate()
        .for_each(|(caller, group)| drop(queue.push(cast(group, 0), caller, Mode::Waiting)));
    queue
}

/// Attempts broadcasts until none is runnable. `capacity` of them succeed. Returns the callers of all
/// attempts.
fn attempt_all(queue: &mut Admission<usize>, mut capacity: usize) -> Vec<usize> {
    let mut attempts = Vec::new();
    while let Some((entry, cast)) = queue.take() {
        attempts.push(entry.caller);
        match capacity.checked_sub(1) {
            Some(left) => {
                capacity = left;
                queue.done(&cast.group);
            }
            None => queue.refused(entry, cast, Refusal::Relay(Some(Blocker::Watermark))),
        }
    }
    attempts
}

#[test]
fn groups_share_freed_capacity_in_turn_and_a_futile_retry_costs_one_attempt() {
    let mut queue = queued(&["g", "g", "g", "h", "h", "i"]);
    assert_eq!(attempt_all(&mut queue, 0), [0, 3, 5]);
    assert!(queue.push(cast("g", 0), 9, Mode::Detached).is_err(), "the group is under backpressure");
    queue.push(cast("free", 0), 6, Mode::Detached).unwrap();
    assert_eq!(attempt_all(&mut queue, 1), [6], "other groups do not wait");
    queue.retry();
    assert_eq!(attempt_all(&mut queue, 0), [0]);
    queue.retry();
    assert_eq!(attempt_all(&mut queue, 9), [3, 5, 0, 4, 1, 2]);
    assert_eq!(queue.len(), 0);
}

// Catches: capacity that is freed between a refusal and its report
#[test]
fn a_retry_during_an_attempt_is_not_lost() {
    for refusal in [Refusal::Relay(Some(Blocker::Watermark)), Refusal::FanOut] {
        let mut queue = queued(&["g"]);
        let (entry, cast) = queue.take().unwrap();
        assert!(queue.contains(&cast.group) && queue.count_before(1) == 1);
        match refusal {
            Refusal::Relay(_) => queue.retry(),
            Refusal::FanOut => queue.retry_group(&cast.group),
        }
        queue.refused(entry, cast, refusal);
        assert_eq!(attempt_all(&mut queue, 1), [0]);
    }
}

#[test]
fn deferred_broadcasts_are_held_and_bounded_in_bytes() {
    let (mut queue, payload) = (queued(&[]), cast("g", 1 << 20));
    let ids: Vec<u64> =
        (0..).map_while(|caller| queue.push(payload.clone(), caller, Mode::Postponed).ok()).collect();
    assert_eq!(ids.len(), 64);
    let other =
        queue.push(cast("h", 1 << 20), 99, Mode::Postponed).expect("a group without a backlog has a reserve");
    queue.release(&payload.group, ids[1]);
    assert_eq!(attempt_all(&mut queue, 9), [0; 0], "the first one is still held");
    queue.release(&"h".into(), other);
    assert!(queue.cancel(&payload.group, ids[0]).is_some());
    assert_eq!(attempt_all(&mut queue, 9), [99, 1]);
}

/// A lone node whose members record what they get, as (member, sequence number or 0 for a gap).
struct Recorder {
    node: Node<()>,
    received: Vec<(u64, u64)>,
    /// A member whose mailbox is full.
    full: Option<u64>,
}

impl Recipients for Recorder {
    type Member = ();

    fn node(&self) -> &Node<()> {
        &self.node
    }

    fn now(&self) -> Time {
        Time::ZERO
    }

    fn offer(&mut self, member: &MemberRef<()>, message: &Message) -> Result<usize, Time> {
        if self.full == Some(member.number) {
            return Err(BURST_TIME);
        }
        self.received.push((member.number, message.id().seq));
        Ok(1)
    }

    fn tell(&mut self, member: &MemberRef<()>, _: &Gap, _: &Range<u64>) {
        self.received.push((member.number, 0));
    }
}

impl Recorder {
    /// Members 1 to 300 are in the group "large", and member 301 is in "small".
    fn new() -> Self {
        let node = Node::new(peer("a"), Settings::from(&Config::default()), Time::ZERO);
        node.handle_discovery_settled(Time::ZERO);
        for number in 1..=301 {
            let group = if number <= 300 { "large" } else { "small" };
            node.join(group.into(), number, (), Ticket(number), Time::ZERO);
        }
        Self { node, received: Vec::new(), full: None }
    }

    fn push(&self, queue: &mut FanOut<()>, group: &str, seq: u64) {
        queue.push_own(OwnDelivery::new(&self.node, message(group, seq, 0), None), 1, ());
    }

    fn run(&mut self, queue: &mut FanOut<()>, turns: usize) {
        for _ in 0..turns {
            match queue.next() {
                Some(Next::Turn(mut turn)) => {
                    turn.run(self);
                    queue.end_turn(&mut turn);
                }
                Some(Next::Shard(shard)) => {
                    let groups = ["large", "small"].map(Group::from).into_iter();
                    queue.sweep_shard(
                        &groups.filter(|group| shard_of(0, group).1 == shard).collect::<BTreeSet<_>>(),
                    );
                }
                None => return,
            }
        }
    }
}

// Catches: a delivery that cannot be interrupted; one that resumes from a snapshot or an index
#[test]
fn another_group_gets_a_turn_inside_one_delivery() {
    let (mut members, mut queue) = (Recorder::new(), FanOut::new(100, usize::MAX, 0));
    members.push(&mut queue, "large", 1);
    members.push(&mut queue, "small", 2);
    members.run(&mut queue, 1);
    [50, 200].iter().for_each(|number| members.node.leave(b"large", *number, Time::ZERO).unwrap());
    members.run(&mut queue, 9);
    let large = |numbers: Range<u64>| numbers.map(|number| (number, 1));
    let expected = large(1..101).chain([(301, 2)]).chain(large(101..200)).chain(large(201..301));
    assert_eq!(members.received, expected.collect::<Vec<_>>());
    assert_eq!((queue.is_empty(), queue.len()), (true, 0));
}

// Catches: a frame that waits for other groups; two threads in one group; a turn in a group that is reserved
#[test]
fn only_the_groups_that_are_busy_wait_for_a_turn() {
    let frame = |first: u64, groups: &[&str]| {
        let (id, group) = (BroadcastId::new(peer("b"), first), groups[0].into());
        let (headers, lengths, turns) = Default::default();
        let mut cast =
            Cast { hop: 1, id, floor: 1, group, except: None, at_most_once: false, headers, lengths, turns };
        groups.iter().zip(first..).for_each(|(group, seq)| cast.push(seq, &Group::from(group), 0));
        Arrival::new(&peer("b"), DataMessage::Deliver { cast, targeted: false }, Bytes::new()).frame
    };
    let (mut members, mut queue) = (Recorder::new(), FanOut::<()>::new(1000, usize::MAX, 0));
    let [first, second, third] =
        [frame(1, &["large"]), frame(2, &["large", "small", "large"]), frame(5, &["small", "large"])];
    let mut stalled = queue.receive(&first, true, &members).unwrap();
    for frame in [second, third] {
        let mut inline = queue.receive(&frame, true, &members).unwrap();
        inline.deliver(&frame, &mut Work::up_to(1000), &mut members);
        queue.end_inline(&mut inline);
    }
    assert_eq!(std::mem::take(&mut members.received), [(301, 3), (301, 5)]);
    assert!(!queue.is_runnable() && queue.receive(&frame(7, &["large"]), true, &members).is_none());
    stalled.deliver(&first, &mut Work::up_to(100), &mut members);
    queue.end_inline(&mut stalled);
    members.run(&mut queue, 9);
    let expected = [1, 2, 4, 6, 7].into_iter().flat_map(|seq| (1..=300).map(move |member| (member, seq)));
    assert!(members.received.into_iter().eq(expected) && queue.is_empty());
}

// Catches: a wait for a reader that stops other groups or refuses its own
#[test]
fn a_full_mailbox_parks_only_its_own_group() {
    let (mut members, mut queue) = (Recorder::new(), FanOut::new(1000, usize::MAX, 0));
    let large = Group::from("large");
    members.full = Some(2);
    members.push(&mut queue, "large", 1);
    members.push(&mut queue, "small", 2);
    members.run(&mut queue, 9);
    assert_eq!((&members.received[..], queue.deadline()), (&[(1, 1), (301, 2)][..], Some(BURST_TIME)));
    assert!(queue.accepts_own(&large, 0));
    members.full = None;
    queue.handle_timeout(BURST_TIME);
    members.run(&mut queue, 9);
    assert_eq!(members.received.len(), 301);
}

#[test]
fn a_sweep_tells_each_group_once_and_before_later_broadcasts() {
    for turns_before_broadcast in [0, SHARDS / 2, 2 * SHARDS] {
        let (mut members, mut queue) = (Recorder::new(), FanOut::new(1000, usize::MAX, 0));
        queue.start_sweep(Gap::possible(GapCause::Overflow, None), 0..1);
        members.run(&mut queue, turns_before_broadcast);
        members.push(&mut queue, "small", 1);
        members.run(&mut queue, 2 * SHARDS);
        assert_eq!(members.received.len(), 302);
        members.received.retain(|(member, _)| *member == 301);
        assert!(members.received == [(301, 0), (301, 1)] && queue.is_empty());
    }
}
