//! The checks are checked: the protocol with one rule broken is found out, for every rule.
//!
//! Most are found by the simulator at random; the seed that found one first is kept, and tried first. Others
//! need so exact an order of events, or so early a look, that a schedule by hand finds them. One shows only
//! between threads, so loom finds it, in a build of its own (`tests/loom.rs`): it is named here and not counted.
//! `MUTATION=Name` tries one and prints its shortened schedule, `MUTATION_RUNS` says how many runs it may survive.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "helpers of tests")]

#[cfg(feature = "cache")]
mod cache;
#[cfg(feature = "consensus")]
mod strong;

use std::fmt::Debug;
use std::time::{Duration, Instant};

use muster_router::node::message::Message;
use muster_router::node::{Mutation, Rules, Settings};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::{CastKind, Cluster, Options, Place, Step};
use muster_router::transport::Lane;
use muster_router::transport::link::{LinkMutation, LinkRules};
use muster_router::{Config, Ring};

use crate::runner::{Seeded, number, sized};

/// How many runs of the simulator a mutation may survive; few in debug builds, which are slow.
const RUNS: u64 = sized(40, 3_000);

/// The seeds that found a mutation.
const FOUND: &[(Mutation, u64)] = &[
    (Mutation::NoPrepareGrow, 158),
    (Mutation::NoPrepareShrink, 89),
    (Mutation::UnreadySenderTrusted, 221),
    (Mutation::AnnounceOwed, 29),
    (Mutation::NoWatermark, 36),
    (Mutation::ForgetLost, 5),
    (Mutation::QuietCancel, 151),
    (Mutation::OmitClaiming, 12),
    (Mutation::GatherCut, 3),
    (Mutation::DeltaAlways, 5),
    (Mutation::AckWithoutMark, 251),
    (Mutation::NoHashCheck, 8),
    (Mutation::UnreadyRouterDecides, 3),
    (Mutation::SelfLeftOut, 1),
    (Mutation::AnswerBeforeAck, 3),
    (Mutation::StaleRetractAck, 12),
    (Mutation::ForgetCooldown, 4),
    (Mutation::NotHeldWhileHeld, 4),
    (Mutation::NoFloodOnDeadRouter, 5),
    (Mutation::NoDedupe, 4),
    (Mutation::FailedNotResent, 5),
    (Mutation::FloorRunsAhead, 3),
    (Mutation::DeltaRemoves, 3),
    (Mutation::HotNotChecked, 1),
    (Mutation::HotOvertakes, 4),
];

/// The same for the link layer, whose mutations only the runs with link layers can show.
const FOUND_IN_LINKS: &[(LinkMutation, u64)] = &[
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
fn every_broken_rule_is_caught() {
    println!("NoSecondLook is not counted: see the_second_look_of_a_decision_is_needed in tests/loom.rs");
    let mutations = Mutation::ALL.iter().filter(|mutation| **mutation != Mutation::NoSecondLook);
    catch_all("routing", mutations, |mutation| {
        let options = |seed, rules| Options::of_seed(seed).rules(rules);
        let seeds = seeds(FOUND, mutation, 1, RUNS);
        by_hand(mutation).or_else(|| by_seed(seeds, options, Rules::broken(mutation), Rules::all()))
    });
}

#[test]
fn every_broken_rule_of_the_link_layer_is_caught() {
    catch_all("link", LinkMutation::ALL, |mutation| {
        let options = |seed, rules| Options::of_seed(seed).links(rules);
        let seeds = seeds(FOUND_IN_LINKS, mutation, 1, RUNS);
        by_seed(seeds, options, LinkRules::broken(mutation), LinkRules::all())
    });
}

/// Guards against a misspelt `MUTATION`, which would select nothing and pass.
#[test]
fn the_selected_mutation_exists() {
    let exists = Mutation::ALL.iter().any(is_selected) || LinkMutation::ALL.iter().any(is_selected);
    #[cfg(feature = "cache")]
    let exists = {
        use muster_router::cache::replica::Mutation;
        exists || [Mutation::ALL, Mutation::BY_HAND, Mutation::STRONG].concat().iter().any(is_selected)
    };
    assert!(exists, "MUTATION names no mutation: {:?}", std::env::var("MUTATION"));
}

fn is_selected(mutation: &impl Debug) -> bool {
    std::env::var("MUTATION").ok().is_none_or(|only| only == format!("{mutation:?}"))
}

/// Asserts that `catch` catches every selected mutation. `catch` returns a line that says how.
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

/// Schedules by hand, each with the same result under the whole protocol: nothing is broken.
fn by_hand(mutation: Mutation) -> Option<String> {
    type Script = fn(&mut Cluster) -> Result<(), Violation>;
    let (script, places, running): (Script, _, _) = match mutation {
        Mutation::NamesOnlyHash => (reborn_under_its_name, 3, 3),
        Mutation::OldRoundApplied => (late_snapshot, 4, 2),
        Mutation::DeleteInsteadOfTombstone | Mutation::ClaimAlwaysWins => (late_claim, 2, 2),
        Mutation::StaleLeavingAck => (late_leaving_ack, 3, 2),
        Mutation::CommitOnFirstAck => (second_ack_missing, 4, 3),
        Mutation::DrainOutsideHash => (one_has_not_moved_its_groups, 3, 3),
        Mutation::SnapshotKeepsOlder => (row_older_than_a_snapshot, 4, 3),
        Mutation::RepairsIgnored => (lost_row, 2, 2),
        Mutation::LateClaimForgotten => (claim_lands_after_its_time, 2, 2),
        Mutation::StaleClaimAck => (late_claim_ack, 2, 2),
        Mutation::TombstoneDroppedEarly => (long_snapshot, 3, 2),
        Mutation::ClaimWinsEqual => (claim_comes_twice, 3, 2),
        _ => return None,
    };
    let play = |rules| {
        let mut cluster = cluster(places, running, rules).expect("a whole cluster starts");
        (script(&mut cluster), cluster.steps())
    };
    play(Rules::all()).0.expect("the whole protocol keeps its promises");
    let (outcome, steps) = play(Rules::broken(mutation));
    let what: String = outcome.err()?.to_string().chars().take(90).collect();
    Some(format!("schedule by hand, {steps} steps: {what}"))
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

/// A group that `from` routes among the places `before`, and `to` among the places `after`.
fn routed(c: &mut Cluster, before: (&[usize], usize), after: (&[usize], usize)) -> usize {
    routed_all(c, before, after, 1)[0]
}

/// So many of them.
fn routed_all(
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

/// 2 dies and comes back; 0 meets the new life, 1 still takes the old one for alive and decides for it.
fn reborn_under_its_name(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1, 2], 1), (&[0, 1, 2], 1));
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

/// A snapshot arrives again when a later round and the group's end have long been known.
fn late_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 0), (&[0, 1, 2, 3], 2));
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

/// A claim arrives again when the group was given back long ago.
fn late_claim(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 0), (&[0, 1], 0));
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

/// 0 begins a round, gives it up and begins another; 1, `Ready` again since, hears nothing of the second one
/// when its acknowledgement of the first one arrives.
fn late_leaving_ack(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 1), (&[0, 1, 2], 2));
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
    between(c, 0, 2)?;
    c.cast(1, g, CastKind::All)?;
    c.run()?;
    c.judge()?;
    c.connect(1, 2)?;
    c.run()?;
    c.check_quiet()
}

/// All that two nodes have to say to each other, and to nobody else.
fn between(c: &mut Cluster, a: usize, b: usize) -> Result<(), Violation> {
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

/// 0 meets 3; of the two others only 2 has heard that 0 leaves the view, and a member joins at 0.
fn second_ack_missing(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1, 2], 1), (&[0, 1, 2, 3], 3));
    c.start(3)?;
    c.settle(3)?;
    c.connect(0, 3)?;
    between(c, 0, 2)?;
    c.join(0, g)?;
    between(c, 0, 3)?;
    c.cast(1, g, CastKind::All)?;
    c.run()?;
    c.judge()?;
    c.heal()?;
    c.run()?;
    c.check_quiet()
}

/// 0 drains. 0 and 1 have committed to that; 2, which holds a group that goes from 0 to 1, has not, and what it
/// says of its round comes late.
fn one_has_not_moved_its_groups(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1, 2], 0), (&[1, 2], 1));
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
    between(c, 0, 1)?;
    c.cast(0, g, CastKind::All)?;
    c.hold(2, 0, Lane::Control, false);
    c.run()?;
    c.judge()?;
    c.check_quiet()
}

/// 1 owes 0 data when `g` goes from 0 to 3, ends and comes back: only a snapshot says that the row is over. No
/// heartbeat has come by then.
fn row_older_than_a_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let owed = routed(c, (&[0, 1, 2], 2), (&[0, 1], 0));
    let g = routed(c, (&[0, 1], 0), (&[0, 1, 3], 3));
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

/// A row goes missing, as no fault that we know makes it: the digests find it.
fn lost_row(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 0), (&[0, 1], 0));
    c.join(1, g)?;
    c.run()?;
    let (group, source, version, _) = c.node(0).unwrap().rows().remove(0);
    c.inject(&source, 0, Message::Retract { version, groups: vec![group] })?;
    assert!(c.check_tables().is_err(), "it is missing");
    c.pass_time(60 * SECOND)?;
    c.check_tables()
}

/// A claim lands and its answer takes too long; no heartbeat has come by then.
fn claim_lands_after_its_time(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 0), (&[0, 1], 0));
    c.hold(0, 1, Lane::Control, true);
    c.join(1, g)?;
    c.pass_time(4 * SECOND)?;
    assert_eq!(c.waiting_joins(), 0);
    c.hold(0, 1, Lane::Control, false);
    c.run()?;
    c.check_tables()
}

/// The answer to a claim that timed out and was taken back arrives while the next claim is on its way.
fn late_claim_ack(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 0), (&[0, 1], 0));
    c.hold(0, 1, Lane::Control, true);
    c.join(1, g)?;
    c.pass_time(4 * SECOND)?;
    assert_eq!(c.node(0).unwrap().counts().tombstones, 1, "taken back");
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

/// A snapshot in many chunks, one every two seconds, as a slow link carries it; the group of its last chunk is
/// taken back when the first one has arrived.
fn long_snapshot(c: &mut Cluster) -> Result<(), Violation> {
    let groups = routed_all(c, (&[0, 1], 0), (&[0, 1, 2], 2), 24);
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

/// A claim comes again when its group has gone to another router and the row was swept; then the group ends and
/// its router dies.
fn claim_comes_twice(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed(c, (&[0, 1], 0), (&[0, 1, 2], 2));
    c.hold(1, 0, Lane::Control, true);
    let member = c.join(1, g)?.unwrap();
    c.run()?;
    let claim = c.on_the_way(1, 0, Lane::Control).into_iter().find(|m| matches!(m, Message::Claims { .. }));
    c.hold(1, 0, Lane::Control, false);
    c.run()?;
    c.start_all([2])?;
    c.run()?;
    assert_eq!(c.node(0).unwrap().counts().tombstones, 1, "swept");
    c.leave(1, g, member)?;
    c.pass_time(SECOND)?;
    let source = c.peer(1);
    c.inject(&source, 0, claim.unwrap())?;
    c.kill(2)?;
    c.run()?;
    c.check_tables()
}
