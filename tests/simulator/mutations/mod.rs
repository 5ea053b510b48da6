//! Mutation testing of the checkers: for each protocol rule, a run with that rule disabled must fail.
//!
//! The random simulator catches most mutations, and a seed known to catch each one is tried first. Scripted
//! schedules catch those that need an exact order of events, or a check before anti-entropy hides the damage.
//! `NoSecondLook` shows only between threads, so `tests/loom.rs` catches it and it is not counted here.
//!
//! `MUTATION=Name` selects one mutation and prints its shrunk schedule. `MUTATION_RUNS` is the number of
//! further seeds to try, starting at `SIM_SEED`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers")]

#[cfg(feature = "cache")]
mod cache;
mod faults;
#[cfg(feature = "consensus")]
mod strong;

use std::fmt::Debug;
use std::time::{Duration, Instant};

use muster_router::testing::node::{Message, Mutation, Rules, Settings};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::{CastKind, Cluster, Options, Place, Step, run_fault_free};
use muster_router::transport::Lane;
use muster_router::transport::link::{LinkMutation, LinkRules};
use muster_router::{Config, Ring};

use crate::routing::inboxes::inboxes;
use crate::routing::order::rolling_restarts;
use crate::runner::{Seeded, number, sized};

/// The default for `MUTATION_RUNS`.
const RUNS: u64 = sized(40, 3_000);

/// A seed that is known to catch each routing mutation.
const KNOWN_SEEDS: &[(Mutation, u64)] = &[
    (Mutation::NoPrepareShrink, 94),
    (Mutation::UnreadySenderTrusted, 221),
    (Mutation::NoWatermark, 10),
    (Mutation::ForgetLost, 5),
    (Mutation::OmitClaiming, 27),
    (Mutation::GatherCut, 3),
    (Mutation::DeltaAlways, 5),
    (Mutation::AckWithoutMark, 251),
    (Mutation::NoHashCheck, 29),
    (Mutation::UnreadyRouterDecides, 3),
    (Mutation::SelfLeftOut, 1),
    (Mutation::AnswerBeforeAck, 4),
    (Mutation::ForgetCooldown, 4),
    (Mutation::NotHeldWhileHeld, 4),
    (Mutation::NoFloodOnDeadRouter, 5),
    (Mutation::NoDedupe, 3),
    (Mutation::FailedNotResent, 4),
    (Mutation::FloorRunsAhead, 3),
    (Mutation::DeltaRemoves, 3),
    (Mutation::HotNotChecked, 1),
    (Mutation::RecordNotKept, 1),
    (Mutation::RecordSentOnce, 6),
    (Mutation::DuplicateAckedEarly, 10),
    (Mutation::FrameAckedEarly, 10),
    (Mutation::TurnRestartsDelivery, 10),
    (Mutation::FanOutOvertakes, 10),
    (Mutation::AdmissionOvertakes, 10),
    (Mutation::AdmissionNotRetried, 10),
];

/// A seed that is known to catch each link mutation, in a run with link layers.
const KNOWN_LINK_SEEDS: &[(LinkMutation, u64)] = &[
    (LinkMutation::TakesUnreported, 1),
    (LinkMutation::WritesUntold, 1),
    (LinkMutation::WritesNothingAgain, 1),
    (LinkMutation::WrittenIsReceived, 1),
    (LinkMutation::CountsOneMore, 1),
    (LinkMutation::GivesTwice, 2),
    (LinkMutation::TakesBehindGap, 6),
    (LinkMutation::ReplacesInSilence, 1),
    (LinkMutation::QueueOutlives, 1),
];

#[test]
fn every_routing_mutation_is_caught() {
    println!("NoSecondLook is not counted: see a_routing_decision_must_recheck_the_view in tests/loom.rs");
    println!(
        "PartialAckCompletes is not counted: see model::the_model_detects_reordering_and_early_receipts"
    );
    println!("ResendOvertakes and LateBroadcastDelivered are not counted: see node::relay::tests::storm");
    let elsewhere = [
        Mutation::NoSecondLook,
        Mutation::PartialAckCompletes,
        Mutation::ResendOvertakes,
        Mutation::LateBroadcastDelivered,
    ];
    let mutations = Mutation::ALL.iter().filter(|mutation| !elsewhere.contains(mutation));
    catch_all("routing", mutations, |mutation| {
        if mutation == Mutation::FarewellIgnored {
            return without_faults(mutation);
        }
        let options = |seed, rules| Options::of_seed(seed).rules(rules);
        let seeds = seeds(KNOWN_SEEDS, mutation, 1, RUNS);
        let scripted = by_script(mutation).or_else(|| by_restarts(mutation)).or_else(|| by_inboxes(mutation));
        scripted.or_else(|| by_seed(seeds, options, Rules::broken(mutation), Rules::all()))
    });
}

#[test]
fn every_link_layer_mutation_is_caught() {
    catch_all("link", LinkMutation::ALL, |mutation| {
        let options = |seed, rules| Options::of_seed(seed).links(rules);
        let seeds = seeds(KNOWN_LINK_SEEDS, mutation, 1, RUNS);
        by_seed(seeds, options, LinkRules::broken(mutation), LinkRules::all())
    });
}

/// Guards against a misspelt `MUTATION`, which would select nothing and pass.
#[test]
fn the_selected_mutation_exists() {
    let exists = Mutation::ALL.iter().any(is_selected) || LinkMutation::ALL.iter().any(is_selected);
    #[cfg(feature = "cache")]
    let exists = {
        use muster_router::testing::cache::Mutation;
        exists || [Mutation::ALL, Mutation::BY_HAND, Mutation::STRONG].concat().iter().any(is_selected)
    };
    assert!(exists, "MUTATION names no mutation: {:?}", std::env::var("MUTATION"));
}

fn is_selected(mutation: &impl Debug) -> bool {
    std::env::var("MUTATION").ok().is_none_or(|only| only == format!("{mutation:?}"))
}

/// Asserts that `catch` catches every selected mutation. `catch` returns a description of the failure.
fn catch_all<'a, M: Copy + Debug + 'a>(
    layer: &str,
    mutations: impl IntoIterator<Item = &'a M>,
    catch: impl Fn(M) -> Option<String>,
) {
    let selected: Vec<M> = mutations.into_iter().copied().filter(is_selected).collect();
    let mut survivors = Vec::new();
    for mutation in &selected {
        let began = Instant::now();
        let how = catch(*mutation).unwrap_or_else(|| {
            survivors.push(*mutation);
            "survived".to_owned()
        });
        println!("{layer} {:26} {:8.1?} {how}", format!("{mutation:?}"), began.elapsed());
    }
    println!("{layer}: {} of {} caught", selected.len() - survivors.len(), selected.len());
    assert!(survivors.is_empty(), "no check catches {survivors:?}");
}

/// Returns the seeds to try: the known ones, then `MUTATION_RUNS` seeds from `SIM_SEED`. `first` and `runs`
/// are the defaults of these variables.
fn seeds<M: PartialEq>(found: &[(M, u64)], mutation: M, first: u64, runs: u64) -> impl Iterator<Item = u64> {
    let first = number("SIM_SEED").unwrap_or(first);
    let known = found.iter().filter(move |(other, _)| *other == mutation).map(|(_, seed)| *seed);
    known.chain(first..first + number("MUTATION_RUNS").unwrap_or(runs))
}

/// True if a seed that catches a mutation must also pass without it, which shows that the failure is due to
/// the mutation. This control run takes most of the time, so the short form omits it.
fn runs_control() -> bool {
    sized(false, true) || std::env::var_os("MUTATION").is_some()
}

/// Finds the first seed that fails under the `broken` rules. The control run uses the `intact` ones.
fn by_seed<O: Seeded, R: Copy>(
    mut seeds: impl Iterator<Item = u64>,
    options: impl Fn(u64, R) -> O,
    broken: R,
    intact: R,
) -> Option<String> {
    let shrink = std::env::var_os("MUTATION").is_some();
    let promise = std::env::var("MUTATION_PROMISE").ok();
    seeds.find_map(|seed| {
        let failed = options(seed, broken).run(shrink).err()?;
        if promise.as_ref().is_some_and(|only| only != failed.violation.promise) {
            return None;
        }
        if runs_control()
            && let Err(failed) = options(seed, intact).run(false)
        {
            panic!("seed {seed} fails without a mutation: {}", failed.violation);
        }
        if shrink {
            println!("{}", failed.text);
        }
        let what: String = failed.violation.to_string().chars().take(90).collect();
        Some(format!("simulator, seed {seed}, {} node inputs: {what}", failed.inputs))
    })
}

/// Finds the first seed whose run without faults fails under the mutation, and passes without it.
fn without_faults(mutation: Mutation) -> Option<String> {
    seeds(KNOWN_SEEDS, mutation, 1, RUNS).find_map(|seed| {
        let violation = run_fault_free(&Options::of_seed(seed).rules(Rules::broken(mutation))).err()?;
        run_fault_free(&Options::of_seed(seed)).expect("the seed passes without a mutation");
        Some(format!("simulator without faults, seed {seed}: {violation}"))
    })
}

/// Catches the mutations that reorder a group, under rolling restarts.
fn by_restarts(mutation: Mutation) -> Option<String> {
    if !matches!(
        mutation,
        Mutation::PathChangeOvertakes | Mutation::FullQueueSkipsHolder | Mutation::HotOvertakes
    ) {
        return None;
    }
    (0..RUNS).find_map(|seed| {
        let violation = rolling_restarts(seed, 3, Rules::broken(mutation)).err()?;
        // A receiver drops a broadcast that was overtaken, which is a loss.
        assert!(["P1", "P3"].contains(&violation.promise), "seed {seed}: {violation}");
        Some(format!("rolling restarts, seed {seed}: {violation}"))
    })
}

/// Catches the mutations of a broadcast to several groups.
fn by_inboxes(mutation: Mutation) -> Option<String> {
    let promise = match mutation {
        Mutation::ListDeliveredTwice => "P2",
        Mutation::ListAckedEarly => "P1",
        Mutation::ListOvertaken => "P3",
        Mutation::ListNotRecorded => "P9",
        _ => return None,
    };
    (0..RUNS).find_map(|seed| {
        let violation = inboxes(seed, Rules::broken(mutation)).err().filter(|it| it.promise == promise)?;
        Some(format!("inboxes, seed {seed}: {violation}"))
    })
}

/// Runs the mutation's scripted schedule, if it has one, and describes the violation. The same schedule must
/// pass without the mutation.
fn by_script(mutation: Mutation) -> Option<String> {
    type Script = fn(&mut Cluster) -> Result<(), Violation>;
    let (script, places, running): (Script, _, _) = match mutation {
        Mutation::NamesOnlyHash => (restart_under_same_name, 3, 3),
        Mutation::OldRoundApplied => (late_snapshot, 4, 2),
        Mutation::DeleteInsteadOfTombstone | Mutation::ClaimAlwaysWins => (late_claim, 2, 2),
        Mutation::StaleLeavingAck => (late_leaving_ack, 3, 2),
        Mutation::CommitOnFirstAck | Mutation::NoPrepareGrow => (second_ack_missing, 4, 3),
        Mutation::AnnounceOwed => (announcement_overtakes_snapshot, 3, 2),
        Mutation::QuietCancel => (cancelled_round, 3, 2),
        Mutation::StaleRetractAck => (late_retract_ack, 2, 2),
        Mutation::DrainOutsideHash => (source_lags_behind_drain, 3, 3),
        Mutation::SnapshotKeepsOlder => (row_older_than_a_snapshot, 4, 3),
        Mutation::RepairsIgnored => (lost_row, 2, 2),
        Mutation::LateClaimForgotten => (claim_applied_after_timeout, 2, 2),
        Mutation::StaleClaimAck => (late_claim_ack, 2, 2),
        Mutation::TombstoneDroppedEarly => (long_snapshot, 3, 2),
        Mutation::ClaimWinsEqual => (duplicate_claim, 3, 2),
        Mutation::LossNotTold | Mutation::NoGracePeriod | Mutation::NoLastGap | Mutation::AbsentNotNamed => {
            (faults::origin_dies_during_a_cut, 2, 2)
        }
        Mutation::DeathToldTwice => (faults::crash_seen_by_the_majority, 3, 3),
        Mutation::RefusalTrustedInMinority => (faults::origin_is_refused_by_all, 3, 3),
        Mutation::RefusalTrustedUnagreed => (faults::origin_is_refused_one_by_one, 3, 3),
        Mutation::LostDiscounted | Mutation::DroppedDiscounted => (faults::late_copy_before_the_report, 3, 3),
        Mutation::DeliveredForgotten => (faults::confirmation_is_lost, 2, 2),
        Mutation::ForwardOvertakesResend => (faults::short_break_behind_the_router, 3, 3),
        Mutation::LaggingGroupForwarded => (faults::flood_waits_for_a_suspect_holder, 3, 3),
        Mutation::SkipNotRecorded => (faults::stalled_holder, 2, 0),
        Mutation::WindowNotReopened => (faults::bottleneck_behind_the_router, 3, 0),
        _ => return None,
    };
    let play = |rules| {
        let mut cluster = cluster(places, running, rules).expect("the cluster starts");
        (script(&mut cluster), cluster.steps())
    };
    play(Rules::all()).0.expect("the schedule passes without a mutation");
    let (outcome, steps) = play(Rules::broken(mutation));
    let what: String = outcome.err()?.to_string().chars().take(90).collect();
    Some(format!("scripted schedule, {steps} steps: {what}"))
}

fn cluster(places: usize, running: usize, rules: Rules) -> Result<Cluster, Violation> {
    let mut settings = Settings::from(&Config::default());
    (settings.shards, settings.ring.vnodes, settings.rules) = (1, 16, rules);
    (settings.vacancy_cooldown, settings.join_timeout) = (Duration::ZERO, 2 * SECOND);
    settings.flush_interval = SECOND;
    (settings.tombstone_ttl, settings.sweep_interval, settings.chunk_groups) = (9 * SECOND, 5 * SECOND, 1);
    let mut cluster = Cluster::new(places, 0, settings);
    cluster.start_all(0..running)?;
    cluster.run()?;
    Ok(cluster)
}

const SECOND: Duration = Duration::from_secs(1);

/// Returns a group with the given routers. `before` and `after` each give a ring's nodes and the router.
fn group_with_routers(c: &mut Cluster, before: (&[usize], usize), after: (&[usize], usize)) -> usize {
    groups_with_routers(c, before, after, 1)[0]
}

/// Like [`group_with_routers`], but returns `count` groups.
fn groups_with_routers(
    c: &mut Cluster,
    before: (&[usize], usize),
    after: (&[usize], usize),
    count: usize,
) -> Vec<usize> {
    let ring = |places: &[usize]| Ring::of(places.iter().map(|p| c.peer(*p).node), c.settings().ring);
    let (old, new) = (ring(before.0), ring(after.0));
    let (from, to) = (c.peer(before.1).node, c.peer(after.1).node);
    let moves = |name: &String| {
        old.router_for(name.as_bytes()) == Some(&from) && new.router_for(name.as_bytes()) == Some(&to)
    };
    let names: Vec<String> = (0..).map(|i| format!("g{i}")).filter(moves).take(count).collect();
    names.iter().map(|name| c.group(name)).collect()
}

/// Node 2 restarts. Node 0 sees the new incarnation, while the router, 1, still has the old one in its view.
fn restart_under_same_name(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1, 2], 1), (&[0, 1, 2], 1));
    c.crash(2)?;
    c.start(2)?;
    c.settle(2)?;
    c.join(2, g)?;
    c.tell_up(2, 0)?;
    c.tell_up(0, 2)?;
    c.tell_up(2, 1)?;
    c.run()?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.judge()?;
    c.heal()?;
    c.run()?;
    c.check_quiet()
}

/// A snapshot is delivered again, long after a later round and the retraction of its group.
fn late_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1, 2, 3], 2));
    let member = c.join(1, g)?.unwrap();
    c.run()?;
    c.start(2)?;
    c.connect(0, 2)?;
    c.connect(1, 2)?;
    c.settle(2)?;
    c.hold(1, 2, Lane::Bulk, true);
    c.run()?;
    let first = c.on_the_way(1, 2, Lane::Bulk);
    assert!(!first.is_empty());
    c.hold(1, 2, Lane::Bulk, false);
    c.start_all([3])?;
    c.run()?;
    c.leave(1, g, member)?;
    c.pass_time(Duration::from_secs(120))?;
    let source = c.peer(1);
    for message in first {
        c.inject(&source, 2, message)?;
    }
    c.run()?;
    c.check_quiet()?;
    c.check_tables()
}

/// A claim is delivered again after its group has been retracted.
fn late_claim(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1], 0));
    c.hold(1, 0, Lane::Control, true);
    let member = c.join(1, g)?.unwrap();
    c.run()?;
    let claim = c.on_the_way(1, 0, Lane::Control).into_iter().find(|m| matches!(m, Message::Claims { .. }));
    c.hold(1, 0, Lane::Control, false);
    c.run()?;
    c.leave(1, g, member)?;
    c.pass_time(4 * SECOND)?;
    let source = c.peer(1);
    c.inject(&source, 0, claim.unwrap())?;
    c.run()?;
    c.check_tables()
}

/// Node 0 begins a round, cancels it and begins another. The acknowledgement of the first round then arrives
/// from 1, which is `Ready` again and has not seen the second round.
fn late_leaving_ack(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 1), (&[0, 1, 2], 2));
    c.start(2)?;
    c.settle(2)?;
    c.tell_up(0, 2)?;
    c.apply(Step::Send(0, 1))?;
    c.deliver(0, 1, Lane::Control)?;
    c.apply(Step::Send(1, 0))?;
    assert!(matches!(c.on_the_way(1, 0, Lane::Control)[..], [Message::LeavingAck { .. }]));
    c.tell_down(0, 2, true)?;
    c.apply(Step::Send(0, 1))?;
    assert!(matches!(c.on_the_way(0, 1, Lane::Control)[..], [Message::Announce { .. }]));
    c.deliver(0, 1, Lane::Control)?;
    c.connect(0, 2)?;
    c.deliver(1, 0, Lane::Control)?;
    c.join(0, g)?;
    exchange(c, 0, 2)?;
    c.cast(1, g, CastKind::All)?;
    c.run()?;
    c.judge()?;
    c.connect(1, 2)?;
    c.run()?;
    c.check_quiet()
}

/// A group moves to the new node 2, and the snapshot with its row is delayed on the bulk lane.
fn announcement_overtakes_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1, 2], 2));
    c.join(1, g)?;
    c.run()?;
    c.start_all([2])?;
    c.hold(1, 2, Lane::Bulk, true);
    c.run()?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.hold(1, 2, Lane::Bulk, false);
    c.run()?;
    c.judge()
}

/// Node 0 begins a round for node 2, which dies before the round commits. Node 1 has already left `Ready`.
fn cancelled_round(c: &mut Cluster) -> Result<(), Violation> {
    c.start(2)?;
    c.tell_up(0, 2)?;
    c.apply(Step::Send(0, 1))?;
    c.deliver(0, 1, Lane::Control)?;
    c.kill(2)?;
    c.run()?;
    c.check_quiet()
}

/// A group is joined again while its retraction is in flight, and the router acknowledges the new claim first.
fn late_retract_ack(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1], 0));
    let member = c.join(1, g)?.unwrap();
    c.run()?;
    c.leave(1, g, member)?;
    c.hold(1, 0, Lane::Control, true);
    c.pass_time(2 * SECOND)?;
    c.join(1, g)?;
    c.run()?;
    c.hold(1, 0, Lane::Control, false);
    for _ in c.on_the_way(1, 0, Lane::Control) {
        c.deliver(1, 0, Lane::Control)?;
    }
    c.run()?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.judge()
}

/// Runs `a` and `b` and delivers the messages between them, but no others.
fn exchange(c: &mut Cluster, a: usize, b: usize) -> Result<(), Violation> {
    let (x, y) = (a as Place, b as Place);
    for _ in 0..20 {
        for step in [Step::Work(x), Step::Work(y), Step::Send(x, y), Step::Send(y, x)] {
            c.apply(step)?;
        }
        for lane in Lane::ALL {
            c.deliver(a, b, lane)?;
            c.deliver(b, a, lane)?;
        }
    }
    Ok(())
}

/// Node 0 connects to 3 and begins a round, which 2 acknowledges and 1 has not seen. A member then joins at
/// 0.
fn second_ack_missing(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1, 2], 1), (&[0, 1, 2, 3], 3));
    c.start(3)?;
    c.settle(3)?;
    c.connect(0, 3)?;
    exchange(c, 0, 2)?;
    c.join(0, g)?;
    exchange(c, 0, 3)?;
    c.cast(1, g, CastKind::All)?;
    c.run()?;
    c.judge()?;
    c.heal()?;
    c.run()?;
    c.check_quiet()
}

/// Node 0 drains, and 0 and 1 commit the new view. Node 2 holds a group that moves from 0 to 1, but has not
/// committed, because its `Leaving` to 0 is delayed.
fn source_lags_behind_drain(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1, 2], 0), (&[1, 2], 1));
    c.join(2, g)?;
    c.run()?;
    c.drain(0)?;
    c.apply(Step::Send(0, 1))?;
    c.deliver(0, 1, Lane::Control)?;
    c.deliver(0, 1, Lane::Control)?;
    c.apply(Step::Send(1, 2))?;
    c.deliver(1, 2, Lane::Control)?;
    c.apply(Step::Send(2, 1))?;
    c.deliver(2, 1, Lane::Control)?;
    c.apply(Step::Send(0, 2))?;
    c.deliver(0, 2, Lane::Control)?;
    c.deliver(0, 2, Lane::Control)?;
    c.apply(Step::Send(2, 0))?;
    assert!(matches!(
        c.on_the_way(2, 0, Lane::Control)[..],
        [Message::LeavingAck { .. }, Message::Leaving { .. }]
    ));
    c.deliver(2, 0, Lane::Control)?;
    c.hold(2, 0, Lane::Control, true);
    exchange(c, 0, 1)?;
    c.cast(0, g, CastKind::All)?;
    c.hold(2, 0, Lane::Control, false);
    c.run()?;
    c.judge()?;
    c.check_quiet()
}

/// While a transfer from 1 to 0 is outstanding, `g` moves from 0 to 3, is vacated and moves back. Only a
/// snapshot can remove the stale row at 0, because the check precedes the first heartbeat.
fn row_older_than_a_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let owed = group_with_routers(c, (&[0, 1, 2], 2), (&[0, 1], 0));
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1, 3], 3));
    c.join(1, owed)?;
    c.run()?;
    c.kill(2)?;
    c.hold(1, 0, Lane::Bulk, true);
    c.run()?;
    assert!(!c.on_the_way(1, 0, Lane::Bulk).is_empty());
    let member = c.join(1, g)?.unwrap();
    c.run()?;
    c.start_all([3])?;
    c.run()?;
    c.leave(1, g, member)?;
    c.pass_time(3 * SECOND)?;
    c.kill(3)?;
    c.run()?;
    c.hold(1, 0, Lane::Bulk, false);
    c.run()?;
    c.check_quiet()?;
    c.check_tables()
}

/// A forged retraction removes a row, which no known fault does. Anti-entropy must restore it.
fn lost_row(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1], 0));
    c.join(1, g)?;
    c.run()?;
    let (group, source, version, _) = c.node(0).unwrap().rows().remove(0);
    c.inject(&source, 0, Message::Retract { version, groups: vec![group] })?;
    assert!(c.check_tables().is_err(), "the forged retraction did not remove the row");
    c.pass_time(60 * SECOND)?;
    c.check_tables()
}

/// The router applies a claim, but the join times out before the acknowledgement arrives. The check precedes
/// the first heartbeat, whose digest would lead to a repair.
fn claim_applied_after_timeout(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1], 0));
    c.hold(0, 1, Lane::Control, true);
    c.join(1, g)?;
    c.pass_time(4 * SECOND)?;
    assert_eq!(c.waiting_joins(), 0);
    c.hold(0, 1, Lane::Control, false);
    c.run()?;
    c.check_tables()
}

/// The acknowledgement of a claim that timed out and was retracted arrives while the next claim is in flight.
fn late_claim_ack(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1], 0));
    c.hold(0, 1, Lane::Control, true);
    c.join(1, g)?;
    c.pass_time(4 * SECOND)?;
    assert_eq!(c.node(0).unwrap().counts().tombstones, 1, "the claim was not retracted");
    c.hold(1, 0, Lane::Control, true);
    c.join(1, g)?;
    c.hold(0, 1, Lane::Control, false);
    c.run()?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.judge()?;
    c.hold(1, 0, Lane::Control, false);
    c.run()?;
    c.check_tables()
}

/// A slow link delivers one chunk of a snapshot every two seconds. The group in the last chunk is retracted
/// after the first chunk arrives, so its tombstone must outlast the TTL.
fn long_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let groups = groups_with_routers(c, (&[0, 1], 0), (&[0, 1, 2], 2), 24);
    let mut last = None;
    for group in &groups {
        let member = c.join(1, *group)?.unwrap();
        last.get_or_insert((*group, member));
    }
    c.run()?;
    c.start_all([2])?;
    c.hold(1, 2, Lane::Bulk, true);
    c.run()?;
    for nth in 0..12 {
        c.hold(1, 2, Lane::Bulk, false);
        c.deliver(1, 2, Lane::Bulk)?;
        c.hold(1, 2, Lane::Bulk, true);
        if let (0, Some((group, member))) = (nth, last) {
            c.leave(1, group, member)?;
        }
        c.pass_time(2 * SECOND)?;
    }
    c.hold(1, 2, Lane::Bulk, false);
    c.run()?;
    c.check_quiet()?;
    c.check_tables()
}

/// A group moves to another router, and the old router replaces its row with a tombstone. The group is
/// vacated, the original claim is delivered again, and the new router crashes.
fn duplicate_claim(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1, 2], 2));
    c.hold(1, 0, Lane::Control, true);
    let member = c.join(1, g)?.unwrap();
    c.run()?;
    let claim = c.on_the_way(1, 0, Lane::Control).into_iter().find(|m| matches!(m, Message::Claims { .. }));
    c.hold(1, 0, Lane::Control, false);
    c.run()?;
    c.start_all([2])?;
    c.run()?;
    assert_eq!(c.node(0).unwrap().counts().tombstones, 1, "the row was not swept");
    c.leave(1, g, member)?;
    c.pass_time(SECOND)?;
    let source = c.peer(1);
    c.inject(&source, 0, claim.unwrap())?;
    c.kill(2)?;
    c.run()?;
    c.check_tables()
}
