//! Tests of the mailbox policy, the admission queue and the fan-out's turns, without a runtime.

use std::collections::BTreeSet;
use std::ops::Range;
use std::task::{Poll, Waker};

use bytes::Bytes;

use super::mailbox::MAX_READER_WAIT;
use super::*;
use crate::Config;
use crate::node::relay::{Audience, Blocker, NewCast};
use crate::node::{MemberRef, Node, Rules, Settings, Ticket, Time};
use crate::types::{BroadcastId, Group, Incarnation, NodeId, Peer};

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn message(group: &str, seq: u64, len: usize) -> Message {
    Message::new(group, vec![0; len], BroadcastId::new(peer("a"), seq), Vec::new())
}

fn filled(options: MailboxOptions, lengths: &[usize]) -> (Mailbox, Vec<Offer>) {
    let mailbox = Mailbox::new(options);
    let offers =
        lengths.iter().zip(1..).map(|(len, seq)| mailbox.offer(&message("g", seq, *len), None)).collect();
    (mailbox, offers)
}

/// Drains a mailbox. A message is shown as its number, and a gap as `-` and its size.
fn read(mailbox: &Mailbox) -> String {
    let next = || match mailbox.poll_item(None).0 {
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
    mailbox.push_gap(&Gap::possible(GapCause::Overflow, Some(peer("b").node)));
    mailbox.push_gap(&Gap::known(GapCause::Overflow, Some(peer("c").node), 5));
    assert_eq!(mailbox.offer(&message("g", 2, 1), None), Offer::Accepted);
    mailbox.push_gap(&Gap::possible(GapCause::Overflow, None));
    assert_eq!(mailbox.offer(&message("g", 3, 1), None), Offer::Dropped(1));
    let marks = || match mailbox.poll_message(None).0 {
        Poll::Ready(Some(message)) => Some((message.id().seq, message.follows_gap(), message.missed())),
        Poll::Ready(None) | Poll::Pending => None,
    };
    assert_eq!(std::iter::from_fn(marks).collect::<Vec<_>>(), [(2, true, 6), (3, true, 0)]);
    assert_eq!(mailbox.missed(), 6);
}

#[test]
fn a_byte_limit_applies_by_default_and_on_request_and_an_empty_mailbox_takes_any_message() {
    let default = MailboxOptions::default();
    let mut assigned = default;
    assigned.capacity = 100;
    for (options, kept) in [
        (default, 16),
        (default.overflow(Overflow::DropOldest), 16),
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

#[test]
fn a_full_mailbox_waits_only_for_a_reader_that_keeps_up() {
    let per_message = Time::from_millis(1);
    let mailbox = Mailbox::new(two(Overflow::DropNewest));
    let offer = |now, has_yielded| {
        mailbox.offer(&message("g", 1, 1), Some(&ReaderWait { now, per_message, has_yielded }))
    };
    let fill = |now| {
        let [.., last] = [(); 3].map(|()| offer(now, false));
        last
    };
    let wait = || {
        read(&mailbox);
        assert!(mailbox.poll_message(Some(Waker::noop())).0.is_pending());
    };
    assert_eq!(fill(Time::ZERO), Offer::Dropped(1), "the reader has never waited");

    wait();
    assert_eq!(fill(Time::ZERO), Offer::Wait(MAX_READER_WAIT));
    assert_eq!(
        offer(MAX_READER_WAIT, false),
        Offer::Wait(MAX_READER_WAIT),
        "the reader had no chance to run"
    );
    assert_eq!(offer(MAX_READER_WAIT, true), Offer::Dropped(1));
    assert_eq!(offer(Time::ZERO, false), Offer::Dropped(1), "a reader is waited for once");

    wait();
    assert_eq!(fill(Time::ZERO), Offer::Wait(MAX_READER_WAIT));
    assert!(mailbox.poll_message(None).1, "the first read resumes the fan-out");
    assert_eq!(fill(Time::ZERO), Offer::Wait(2 * per_message));
    assert_eq!(offer(2 * per_message, false), Offer::Dropped(1), "the reader is too slow");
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
    let mut queue = Admission::new(Rules::all());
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
            None => queue.refused(entry, cast, Refusal::Relay(Some(Blocker::Window))),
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
    for refusal in [Refusal::Relay(Some(Blocker::Window)), Refusal::FanOut] {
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
        (0..).map_while(|caller| queue.push(payload.clone(), caller, Mode::Deferred).ok()).collect();
    assert_eq!(ids.len(), 64);
    let other =
        queue.push(cast("h", 1 << 20), 99, Mode::Deferred).expect("a group without a backlog has a reserve");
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
            return Err(MAX_READER_WAIT);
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

// Catches: a wait for a reader that stops other groups, or a resume that is lost during the turn
#[test]
fn a_full_mailbox_parks_only_its_own_group() {
    let (mut members, mut queue) = (Recorder::new(), FanOut::new(1000, usize::MAX, 0));
    let large = Group::from("large");
    members.full = Some(2);
    members.push(&mut queue, "large", 1);
    members.push(&mut queue, "small", 2);
    members.run(&mut queue, 9);
    assert_eq!((&members.received[..], queue.deadline()), (&[(1, 1), (301, 2)][..], Some(MAX_READER_WAIT)));
    assert!(!queue.accepts_own(&large, 0) && queue.accepts_own(&"small".into(), 0));
    queue.handle_timeout(MAX_READER_WAIT);
    let Some(Next::Turn(mut turn)) = queue.next() else { panic!("the wait has not ended") };
    assert!(turn.timed_out);
    turn.run(&mut members);
    members.full = None;
    queue.resume(&large);
    queue.end_turn(&mut turn);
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
