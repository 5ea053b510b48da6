//! Dial scheduling, expiry and the end of initial discovery.

use super::*;
use crate::types::Incarnation;

const S: Time = Duration::from_secs(1);
const REDIAL_MAX: Duration = S;

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn directory(name: &str) -> Directory {
    let config = DirectoryConfig { beat: S, window: S / 2, link_timeout: 3 * S, max_instances: 8 };
    Directory::new(peer(name), InstanceId(1000), config, 1, Time::ZERO)
}

/// Returns whether discovery settles when it is polled regularly between `from` and `to`.
fn settles(directory: &mut Directory, from: Time, to: Time) -> bool {
    (0..=60).any(|n| directory.settled(from + (to - from) * n / 60))
}

fn announcement(name: &str, instance: u64, kind: PresenceKind) -> Presence {
    let Peer { node, incarnation } = peer(name);
    Presence { node, instance: InstanceId(instance), incarnation, epoch: 0, kind, every_ms: 1000, nodes: 1 }
}

#[test]
fn the_lower_name_dials_and_the_higher_one_answers() {
    let (mut a, mut b) = (directory("a"), directory("b"));
    a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
    assert_eq!(a.due(S).map(|due| due.node.to_string()).as_deref(), Some("b"));
    assert_eq!(a.due(S), None, "one dial at a time");
    assert!(
        b.handle_presence(&announcement("a", 1, PresenceKind::Beat), S).answer,
        "the answer prompts a to dial"
    );
    assert!(
        !b.handle_presence(&announcement("a", 1, PresenceKind::Beat), S).answer,
        "answers are rate-limited"
    );
    assert!(
        !b.handle_presence(&announcement("a", 1, PresenceKind::Answer), 3 * S).answer,
        "an answer gets no answer"
    );
    assert_eq!(b.due(S), None);
    b.opened(InstanceId(1));
    assert!(
        !b.handle_presence(&announcement("a", 1, PresenceKind::Beat), 9 * S).answer,
        "a connected node needs no prompt"
    );
    assert!(
        b.handle_presence(&announcement("a", 1, PresenceKind::Hello), 9 * S).answer,
        "a hello is always answered"
    );
}

#[test]
fn an_unanswered_dial_is_retried_with_backoff() {
    let mut a = directory("a");
    a.handle_presence(&announcement("b", 1, PresenceKind::Beat), Time::ZERO);
    let (mut now, mut waits) = (Time::ZERO, Vec::new());
    for _ in 0..12 {
        let asked = now;
        while a.due(now).is_none() {
            now = a.known[&InstanceId(1)].next_dial();
        }
        waits.push(now - asked);
    }
    assert_eq!(waits[0], Time::ZERO);
    assert_eq!(waits[1], DIAL_TIMEOUT, "the first retry has no backoff");
    assert!(waits[2..].windows(2).all(|w| w[0] <= w[1] + REDIAL_MAX / 4), "{waits:?}");
    // By now the reply timeout has doubled up to its cap of three seconds.
    assert!(waits[11] > 3 * S + REDIAL_MAX / 2 && waits[11] <= 3 * S + REDIAL_MAX);
}

impl RemoteInstance {
    fn next_dial(&self) -> Time {
        match self.dial {
            Dial::Due(at) | Dial::Asked { until: at, .. } => at,
            Dial::Idle | Dial::Connected => panic!("{self:?}"),
        }
    }
}

#[test]
fn a_late_or_mismatched_accept_is_ignored() {
    let mut a = directory("a");
    a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
    let DueDial { instance, dialer, .. } = a.due(S).unwrap();
    assert_eq!(a.pending_dial(dialer + 1), None);
    assert_eq!(a.pending_dial(dialer).map(|pending| pending.instance), Some(InstanceId(1)));
    a.opened(instance);
    assert_eq!(a.pending_dial(dialer), None, "once");
}

/// With a fixed 500 ms timeout and a longer round trip, every `Accept` would arrive after the next `Open`
/// had replaced its request, and no link would form.
#[test]
fn the_dial_timeout_adapts_to_a_slow_network() {
    for round_trip in [100, 499, 501, 600, 1000, 2500_u32] {
        let round_trip = round_trip * S / 1000;
        let mut a = directory("a");
        a.handle_presence(&announcement("b", 1, PresenceKind::Beat), Time::ZERO);
        let mut asked: Vec<(Time, u64)> = Vec::new();
        let mut now = Time::ZERO;
        while !asked.iter().any(|(at, dialer)| *at + round_trip <= now && a.pending_dial(*dialer).is_some()) {
            assert!(now < 10 * S, "a round trip of {round_trip:?}: {} requests", asked.len());
            // Each reply is examined once, on arrival.
            asked.retain(|(at, _)| *at + round_trip > now);
            while let Some(DueDial { dialer, .. }) = a.due(now) {
                asked.push((now, dialer));
            }
            now += S / 1000;
        }
        assert!(asked.len() <= 4, "{} requests in flight", asked.len());
    }
}

#[test]
fn an_accept_that_arrives_before_the_next_open_is_used() {
    let mut a = directory("a");
    a.handle_presence(&announcement("b", 1, PresenceKind::Beat), Time::ZERO);
    let mut now = Time::ZERO;
    let mut last = a.due(now).unwrap().dialer;
    loop {
        while a.due(now).is_none() && !matches!(a.known[&InstanceId(1)].dial, Dial::Due(at) if at > now) {
            now += S / 1000;
        }
        let known = &a.known[&InstanceId(1)];
        if matches!(known.dial, Dial::Due(_)) {
            break;
        }
        last = known.dialer.unwrap();
    }
    assert!(a.pending_dial(last).is_some(), "the last request stays valid during the backoff");
    let next = a.due(now + S).unwrap().dialer;
    assert_eq!(a.pending_dial(last), None, "the next request replaces it");
    assert!(a.pending_dial(next).is_some());
}

/// Without NATS discovery never settles, so the start needs a deadline of its own.
#[test]
fn a_start_does_not_wait_for_ever_for_nats() {
    let mut a = directory("a");
    a.handle_disconnect(S);
    let end = S + S / 2 + 3 * S;
    assert_eq!(a.timeout(), Some(end));
    assert!(!a.settled(60 * S) && !a.start_timed_out(end - S / 1000) && a.start_timed_out(end));
    a.handle_reconnect(2 * S);
    assert!(!a.start_timed_out(60 * S));
    assert!(settles(&mut a, 60 * S, 61 * S));
    a.handle_disconnect(61 * S);
    assert!(!a.start_timed_out(600 * S), "a started node waits indefinitely");
}

#[test]
fn a_starting_node_does_not_report_the_cluster_size() {
    let (mut a, mut b) = (directory("a"), directory("b"));
    let answer = Presence { instance: InstanceId(7), ..a.presence(PresenceKind::Answer, 0) };
    b.handle_presence(&answer, Time::ZERO);
    b.linked(&NodeId::new("a").unwrap());
    assert!(!b.settled(Time::ZERO), "a starting node cannot report the cluster size");
    assert!(settles(&mut a, Time::ZERO, S / 2));
    b.handle_presence(&Presence { instance: InstanceId(7), ..a.presence(PresenceKind::Answer, 0) }, S / 10);
    assert!(b.settled(S / 10), "a started node reports the cluster size");
}

#[test]
fn a_returning_peer_is_dialled_again() {
    let mut a = directory("a");
    a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
    a.due(S);
    a.opened(InstanceId(1));
    assert!(!a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S).reopened);
    let back = Presence { epoch: 1, ..announcement("b", 1, PresenceKind::Back) };
    assert!(a.handle_presence(&back, S).reopened);
    assert!(!a.handle_presence(&back, S).reopened, "once");
    assert!(a.due(S).is_some());
}

#[test]
fn no_peer_is_dialled_or_forgotten_during_a_nats_outage() {
    let mut a = directory("a");
    a.handle_presence(&announcement("b", 1, PresenceKind::Beat), S);
    assert!(!a.settled(S) && settles(&mut a, S, 9 * S), "discovery has settled");
    a.handle_disconnect(9 * S);
    assert_eq!((a.due(9 * S), a.beat(9 * S), a.timeout()), (None, false, None));
    a.handle_reconnect(60 * S);
    assert!(a.beat(60 * S));
    assert!(a.due(60 * S).is_some());
    assert_eq!(a.presence(PresenceKind::Beat, 0).epoch, 1);
}

#[test]
fn silent_and_leaving_peers_are_forgotten_unless_connected() {
    let mut b = directory("b");
    for instance in 1..=3 {
        b.handle_presence(
            &announcement(["a", "c", "d"][instance as usize - 1], instance, PresenceKind::Beat),
            Time::ZERO,
        );
    }
    b.opened(InstanceId(1));
    b.handle_presence(&announcement("d", 3, PresenceKind::Leaving), S);
    assert_eq!(b.known.len(), 2);
    assert!(b.beat(4 * S));
    assert_eq!(b.known.keys().collect::<Vec<_>>(), [&InstanceId(1)]);
}

#[test]
fn instances_are_bounded_and_the_own_name_is_not_dialled() {
    let mut b = directory("b");
    assert_eq!(b.handle_presence(&announcement("b", 77, PresenceKind::Hello), S), PresenceActions::default());
    for instance in 1..=8 {
        assert!(!b.handle_presence(&announcement("c", instance, PresenceKind::Beat), S).too_many);
    }
    assert!(b.handle_presence(&announcement("c", 9, PresenceKind::Beat), S).too_many);
    assert!(b.knows(InstanceId(8)) && !b.knows(InstanceId(9)) && !b.knows(InstanceId(77)));
    assert_eq!(b.known.len(), 8);
}

#[test]
fn discovery_settles_when_all_are_tried_or_the_window_is_over() {
    let mut alone = directory("b");
    assert!(!alone.settled(Time::ZERO));
    assert_eq!(alone.timeout(), Some(Time::ZERO), "the first beat");
    assert!(settles(&mut alone, Time::ZERO, S / 2));
    assert!(!alone.settled(S), "once");

    let mut b = directory("b");
    b.handle_presence(&Presence { nodes: 2, ..announcement("a", 1, PresenceKind::Answer) }, Time::ZERO);
    b.handle_presence(&Presence { nodes: 2, ..announcement("c", 2, PresenceKind::Answer) }, Time::ZERO);
    assert!(!b.settled(S), "discovered but not yet tried");
    b.linked(&NodeId::new("a").unwrap());
    assert!(!b.settled(S));
    b.refused(InstanceId(2));
    assert!(b.settled(Time::ZERO), "all are known: no need to wait for the window");

    let mut b = directory("b");
    b.handle_presence(&announcement("a", 1, PresenceKind::Answer), Time::ZERO);
    assert!(!settles(&mut b, Time::ZERO, 2 * S));
    assert!(settles(&mut b, 2 * S, 3 * S), "the wait is bounded");
}

#[test]
fn a_process_pause_does_not_count_as_discovery_time() {
    let mut b = directory("b");
    // Answers arrived during the pause and have not been read yet.
    assert!(!b.settled(100 * S));
    b.handle_presence(&announcement("a", 1, PresenceKind::Answer), 100 * S);
    assert!(!settles(&mut b, 100 * S, 102 * S));
    assert!(!b.settled(200 * S), "a pause does not use up the wait for a link");
    b.linked(&NodeId::new("a").unwrap());
    assert!(b.settled(200 * S));
}
