//! Tests of the cases that the simulator does not reach: limits, timers and the encoding.

use super::record::Run;
use super::*;
use crate::config::Config;
use crate::types::{Incarnation, NodeId};
use crate::view::View;

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn at(seconds: u64, generation: u64) -> Now {
    Now { time: Time::from_secs(seconds), generation }
}

fn with_limits(limits: Limits) -> Gaps {
    Gaps::new(&Settings::from(&Config::default()), limits)
}

fn gaps() -> Gaps {
    with_limits(Limits::for_frames(usize::MAX))
}

fn meet(gaps: &mut Gaps, name: &str, now: Now) {
    gaps.handle_peer_up(&peer(name), None, now);
    gaps.handle_heard(&peer(name), now);
}

fn notices(gaps: &mut Gaps) -> Vec<(GapCause, Range<u64>)> {
    std::iter::from_fn(|| gaps.poll_notice()).map(|notice| (notice.cause, notice.generations)).collect()
}

fn reports(gaps: &mut Gaps) -> Vec<Report> {
    gaps.poll_reports().into_iter().map(|outgoing| outgoing.report).collect()
}

fn report(last: bool, unlisted: Unlisted, groups: &[(&str, u64)]) -> Report {
    Report {
        last,
        unlisted,
        groups: groups.iter().map(|(name, count)| (Group::from(name), *count)).collect(),
        runs: Vec::new(),
    }
}

#[test]
fn golden_bytes_of_a_report() {
    let golden = report(true, Unlisted::BeforeSession, &[("room", 300)]);
    assert_eq!(golden.encode(), b"\x01\x01\x01\x04room\xac\x02"[..]);
    assert_eq!(Report::decode(b"\x01\x01\x01\x04room\xac\x02 a later field"), golden);
    assert_eq!(report(false, Unlisted::Any, &[]).encode(), [0, 2, 0][..]);
    assert_eq!(Report::decode(b"\x01\x00\x01\x04ro"), report(false, Unlisted::Any, &[]), "truncated");
}

#[test]
fn golden_bytes_of_a_numbered_report() {
    let mut golden = report(true, Unlisted::BeforeSession, &[("g", 300), ("h", 4)]);
    golden.runs = vec![vec![Run { first: 301, len: 200 }], vec![]];
    let bytes = b"\x02\x01\x01\x02\x01g\xac\x02\x01h\x04\x02\x01\xad\x02\xc8\x00";
    assert_eq!(golden.encode(), bytes[..]);
    assert_eq!(Report::decode(bytes), golden);
    crate::tests::golden::check(
        "numbered-gap-report",
        &[golden.clone()],
        |it| it.encode().into(),
        Report::decode,
    );

    golden.runs[1] = vec![Run { first: 1, len: 1 }; 32_768];
    assert_eq!(Report::decode(&golden.encode()), report(false, Unlisted::Any, &[]), "too many runs");
}

/// Returns the report to a peer that returns after it had not confirmed the broadcasts `numbers` to "room".
fn report_of_abandoned(numbers: impl Iterator<Item = u64>) -> Report {
    let mut gaps = gaps();
    meet(&mut gaps, "b", at(0, 0));
    gaps.handle_peer_down(&peer("b"), 0, at(1, 0));
    gaps.handle_abandoned(&peer("b"), numbers.map(|seq| (seq, Group::from("room"))));
    gaps.handle_peer_up(&peer("b"), None, at(2, 0));
    Report::decode(&reports(&mut gaps)[0].encode())
}

#[test]
fn abandoned_broadcasts_are_reported_with_their_numbers() {
    let runs = [Run { first: 1, len: 255 }, Run { first: 256, len: 45 }];
    assert_eq!(report_of_abandoned(1..301).runs, [runs]);
}

#[test]
fn broadcasts_beyond_the_limit_on_numbers_are_counted_and_never_discounted() {
    let mut sent = report_of_abandoned((0..40_000).map(|index| 2 * index));
    sent.discount(|_| true);
    assert_eq!(sent, report(false, Unlisted::None, &[("room", 40_000 - 32_768)]));
}

// Catches: a node whose only broadcast went to one node, and was lost with a session in which that said nothing
#[test]
fn a_forgotten_broadcast_to_one_node_is_reported_at_the_first_meeting() {
    let mut gaps = gaps();
    gaps.handle_peer_up(&peer("b"), None, at(0, 0));
    gaps.handle_peer_down(&peer("b"), 0, at(1, 0));
    gaps.handle_abandoned(&peer("b"), [(1, Group::from("room"))].into_iter());
    meet(&mut gaps, "b", at(2, 0));
    assert_eq!(reports(&mut gaps), [report(false, Unlisted::BeforeSession, &[])]);
}

// Catches: trusting the transport's goodbye, which says nothing of broadcasts that never reached a link
#[test]
fn a_goodbye_without_a_last_report_is_a_possible_gap_but_no_absence() {
    let mut gaps = gaps();
    meet(&mut gaps, "b", at(0, 1));
    gaps.handle_goodbye(&peer("b"));
    gaps.handle_peer_down(&peer("b"), 2, at(1, 2));
    gaps.handle_timeout(true, at(100, 9));
    assert_eq!(notices(&mut gaps), [(GapCause::PeerLost, 0..2)]);
}

// Catches: a confirmation from an ended session that discards the record of the next one
#[test]
fn a_record_survives_until_its_own_report_is_confirmed() {
    let (mut gaps, b, room) = (gaps(), peer("b"), Group::from("room"));
    meet(&mut gaps, "b", at(0, 0));
    let mut numbers = Vec::new();
    for count in 1..4 {
        gaps.handle_peer_down(&b, 0, at(1, 0));
        gaps.handle_broadcast(&room);
        gaps.handle_peer_up(&b, None, at(2, 0));
        let sent = gaps.poll_reports().remove(0);
        assert_eq!(sent.report, report(false, Unlisted::None, &[("room", count)]));
        numbers.iter().for_each(|stale| gaps.handle_confirmed(&b, *stale));
        numbers.push(sent.number);
    }
    gaps.handle_confirmed(&b, numbers[2]);
    assert!(!gaps.needs_broadcasts());
    gaps.handle_peer_down(&b, 0, at(3, 0));
    gaps.handle_peer_up(&b, None, at(4, 0));
    assert_eq!(reports(&mut gaps), []);
}

#[test]
fn records_are_bounded_in_bytes_time_and_number() {
    let mut gaps = with_limits(Limits { record_bytes: 1_000, total_bytes: 2_500 });
    for number in 0..MAX_ABSENT + 10 {
        let name = format!("n{number}");
        meet(&mut gaps, &name, at(0, 0));
        gaps.handle_peer_down(&peer(&name), 0, at(0, 0));
        gaps.handle_broadcast(&Group::from(&name));
        gaps.handle_abandoned(&peer(&name), (0..5).map(|index| (2 * index, Group::from(&name))));
    }
    assert_eq!(gaps.absent.len(), MAX_ABSENT);
    gaps.update_records();
    let sizes = || gaps.absent.values().map(|absent| absent.record.bytes());
    let run_bytes: usize = gaps.absent.values().map(|absent| absent.record.run_bytes()).sum();
    assert!(sizes().all(|bytes| bytes <= 1_000) && sizes().sum::<usize>() + run_bytes <= 2_500);
    gaps.handle_timeout(true, at(RECORD_TTL.as_secs(), 0));
    assert!(!gaps.needs_broadcasts());
    meet(&mut gaps, "n500", at(RECORD_TTL.as_secs(), 0));
    assert_eq!(reports(&mut gaps), [report(false, Unlisted::BeforeSession, &[])]);
}

/// Peer b, met at second 0, is lost at second 1 with three members here.
fn lost(refused: bool) -> Gaps {
    let mut gaps = gaps();
    meet(&mut gaps, "b", at(0, 1));
    if refused {
        gaps.handle_refused(&peer("b"));
    }
    gaps.handle_peer_down(&peer("b"), 3, at(1, 3));
    gaps
}

const MAJORITY: Support = Support { is_agreed: true, is_majority: true };

// Catches: members that resynchronize once, while the lost peer still broadcasts; gaps that never end after a crash
#[test]
fn a_silent_peer_is_reported_after_the_grace_period_and_when_it_is_presumed_dead() {
    let mut gaps = lost(false);
    for second in 1..100 {
        gaps.handle_timeout(true, at(second, 3 + second));
        assert_eq!(gaps.absent_peers().len(), usize::from(second < 26));
    }
    assert_eq!(notices(&mut gaps), [(GapCause::PeerLost, 0..9), (GapCause::PeerLost, 0..29)]);
}

// Catches: members that resynchronize for the last time while the lost peer still broadcasts to the other nodes
#[test]
fn a_peer_that_outlives_its_presumed_death_is_reported_again_when_the_cluster_drops_it() {
    let mut gaps = lost(false);
    (1..50).for_each(|second| gaps.handle_timeout(false, at(second, 3)));
    assert_eq!(notices(&mut gaps).len(), 2);
    (50..100).for_each(|second| gaps.handle_timeout(true, at(second, 4)));
    assert_eq!(notices(&mut gaps), [(GapCause::PeerLost, 0..4)]);
}

#[test]
fn a_refusal_that_the_majority_confirms_is_reported_once() {
    for (died, cause) in [(true, GapCause::PeerLost), (false, GapCause::PeerRestarted)] {
        let mut gaps = lost(died);
        assert_eq!(gaps.handle_view(&View::alone(peer("a")), MAJORITY, at(1, 3)), died);
        assert_eq!(gaps.absent_peers().is_empty(), died);
        gaps.handle_peer_up(&Peer::new(peer("b").node, Incarnation::new(2).unwrap()), None, at(3, 3));
        gaps.handle_timeout(true, at(100, 3));
        assert_eq!(notices(&mut gaps), [(cause, 0..3)]);
    }
}

#[test]
fn any_other_refusal_is_treated_as_silence() {
    let without_peer = View::alone(peer("a"));
    let cases = [
        (&without_peer, Support { is_agreed: false, ..MAJORITY }, 1),
        (&without_peer, Support { is_majority: false, ..MAJORITY }, 1),
        (&View::alone(peer("b")), MAJORITY, 1),
        (&without_peer, MAJORITY, 6),
    ];
    for (view, support, from) in cases {
        let mut gaps = lost(true);
        for second in from..100 {
            assert!(!gaps.handle_view(view, support, at(second, 3 + second)));
            gaps.handle_timeout(true, at(second, 3 + second));
            assert_eq!(gaps.absent_peers().len(), usize::from(second < 26));
        }
        assert_eq!(notices(&mut gaps), [(GapCause::PeerLost, 0..9), (GapCause::PeerLost, 0..29)]);
    }
}

#[test]
fn a_node_that_leaves_the_majority_waits_for_a_refused_peer_again() {
    let mut gaps = lost(true);
    gaps.handle_view(&View::alone(peer("a")), MAJORITY, at(1, 3));
    assert_eq!(gaps.dead_peers(), [peer("b")]);
    gaps.handle_minority(vec![peer("b")]);
    assert_eq!(gaps.dead_peers(), []);
    assert_eq!(gaps.absent_peers(), [peer("b")]);
}

// Catches: a link that flaps too fast for a report, and restarts the grace period each time
#[test]
fn only_a_session_that_lasts_restarts_the_grace_period() {
    for (session, expected) in [(0, 2), (1, 0)] {
        let mut gaps = lost(false);
        for second in [3, 6] {
            meet(&mut gaps, "b", at(second, 3));
            gaps.handle_peer_down(&peer("b"), 3, at(second + session, 3));
            gaps.handle_timeout(true, at(second + 3, 3));
        }
        assert_eq!(notices(&mut gaps).len(), expected);
    }
}

#[test]
fn undecodable_frames_share_a_gap_but_the_last_one_is_covered() {
    let mut gaps = gaps();
    (0..100).for_each(|_| gaps.handle_undecodable(&peer("b"), at(0, 2)));
    assert_eq!(notices(&mut gaps), [(GapCause::Undecodable, 0..2)]);
    (1..5).for_each(|second| gaps.handle_timeout(true, at(second, 3)));
    assert_eq!(notices(&mut gaps), [(GapCause::Undecodable, 0..3)]);
}

#[test]
fn a_presumed_death_is_told_in_each_session_until_the_peer_has_read_it() {
    let mut gaps = gaps();
    let b = peer("b");
    let left_out = |gaps: &mut Gaps, seconds| {
        gaps.handle_link_up(&b, Time::from_secs(seconds));
        gaps.left_out(&b, Time::from_secs(seconds))
    };
    meet(&mut gaps, "b", at(0, 1));
    gaps.handle_peer_down(&b, 1, at(1, 1));
    gaps.handle_timeout(true, at(30, 1));
    assert_eq!(left_out(&mut gaps, 30), LeftOut::Ago(Time::ZERO));
    meet(&mut gaps, "b", at(30, 1));
    gaps.handle_peer_down(&b, 1, at(33, 1));
    assert_eq!(left_out(&mut gaps, 34), LeftOut::Ago(Time::from_secs(4)));
    meet(&mut gaps, "b", at(34, 1));
    gaps.handle_admitted_by(&b);
    gaps.handle_peer_down(&b, 1, at(37, 1));
    assert_eq!(left_out(&mut gaps, 38), LeftOut::Never);
}

// Catches: a node that wakes among new peers, and takes the end of its pause for the start of its absence
#[test]
fn a_long_pause_counts_as_an_absence_beside_a_new_peer() {
    for (tick_interval, may_have_missed) in [(1, false), (30, true)] {
        let mut gaps = gaps();
        for second in (0..=30).step_by(tick_interval) {
            gaps.handle_timeout(true, at(second, 1));
        }
        let now = Time::from_secs(30);
        assert_eq!(gaps.handle_left_out(&peer("d"), LeftOut::Never, false, now), may_have_missed);
    }
}
