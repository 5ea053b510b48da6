//! Partitioned services and actors under seeded faults: real nodes on the memory network, on a paused clock.
//!
//! `SIM_SEED` is the first seed and `SIM_RUNS` the number of seeds per scenario. A seed fixes the link timeouts,
//! the faults and the workload. The nodes' hash seeds stay random, so a replay can differ in detail.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod oracle;
mod subjects;
mod world;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use muster_router::testing::cache::draw_majority;
use muster_router::testing::owners::Mutation;
use parking_lot::Mutex;

use crate::runner::{number, sized};
use subjects::Subject;
use world::{Failure, Report, Scenario, run};

/// The number of seeds that may catch a mutation.
const SEARCH_LEN: u64 = 200;

/// Returns the name of a scenario's test, and its recorded seed, which is the only one in a debug build.
///
/// Each seed catches the mutations of its scenario, except those that [`search`] names. Together they have the links of
/// TCP, the memory network and NATS. After a change to the random choices, record new seeds: the mutation tests print the
/// ones that they find.
fn test_of(scenario: Scenario) -> (&'static str, u64) {
    match scenario {
        Scenario::Planned => ("planned_changes", 162),
        Scenario::Crashes => ("crashes_are", 102),
        Scenario::Splits => ("a_split_has", 9830),
        Scenario::Cuts => ("a_cut_link", 391),
        Scenario::LastingCuts => ("partitions_move", 3452),
        Scenario::Chaos => ("overlapping_faults", 1884),
        Scenario::NewNames => ("rollouts_under", 1),
        Scenario::FailingNode => ("a_failing_node", 1),
        Scenario::Outage => ("an_outage", 2),
        Scenario::Newcomers => ("new_nodes", 2),
        Scenario::BadKeys => ("bad_keys", 4),
    }
}

/// Runs a seed without a mutation, and panics at a violation. Tests that need the same seed share one run.
fn pass(subject: Subject, scenario: Scenario, seed: u64) -> Report {
    type Shared = Arc<OnceLock<Result<Report, Failure>>>;
    static RUNS: Mutex<BTreeMap<(Subject, Scenario, u64), Shared>> = Mutex::new(BTreeMap::new());
    let shared = RUNS.lock().entry((subject, scenario, seed)).or_default().clone();
    match shared.get_or_init(|| run(subject, scenario, seed, None)) {
        Ok(report) => *report,
        Err(Failure { violation, log }) => panic!(
            "seed {seed}: {violation}\n{log}\nreplay: SIM_SEED={seed} SIM_RUNS=1 cargo test --all-features \
             --test simulator owners::{}{}",
            if subject == Subject::Actors { "actors::" } else { "" },
            test_of(scenario).0
        ),
    }
}

fn sweep(subject: Subject, scenario: Scenario) {
    let first = number("SIM_SEED").unwrap_or(test_of(scenario).1);
    let mut total = Report::default();
    for seed in (first..first + number("SIM_RUNS").unwrap_or(sized(1, 100))).map(draw_majority) {
        let report = pass(subject, scenario, seed);
        total.calls += report.calls;
        total.acquires += report.acquires;
        total.losses += report.losses;
    }
    let Report { calls, acquires, losses } = total;
    println!("{subject:?}, {scenario:?}: {calls} calls, {acquires} acquires, {losses} announced losses");
    assert!(calls > 0 && acquires > 0);
}

/// Finds a seed that fails with the violation `by` under `mutation`, and passes without it.
///
/// The recorded seed is known to do so. If other hash seeds let the mutation escape, the next seeds are tried.
fn search(mutation: Mutation, subject: Subject, scenario: Scenario, by: &str) {
    let recorded = match mutation {
        Mutation::StrandPartitions => 3459,
        Mutation::NoFarewell => 170,
        Mutation::OrderIgnored => 179,
        Mutation::SuccessorStartsEarly => 181,
        _ => test_of(scenario).1,
    };
    for seed in recorded..recorded + SEARCH_LEN {
        if let Err(Failure { violation, .. }) = run(subject, scenario, seed, Some(mutation))
            && violation.starts_with(by)
        {
            println!("{mutation:?}: seed {seed} (recorded: {recorded}): {violation}");
            pass(subject, scenario, seed);
            return;
        }
    }
    panic!("{mutation:?} was not caught");
}

// Catches: a failed call or a lost state in a join, a drain or the drop of a guard, also when they overlap.
#[test]
fn planned_changes_lose_nothing() {
    sweep(Subject::Service, Scenario::Planned);
}

// Catches: an unannounced loss; a token that falls when those who knew the last one are gone.
#[test]
fn crashes_are_announced() {
    sweep(Subject::Service, Scenario::Crashes);
}

// Catches: a takeover before the minority has released; a rival that survives the heal.
#[test]
fn a_split_has_one_owner_until_the_grace_period_ends() {
    sweep(Subject::Service, Scenario::Splits);
}

// Catches: a takeover from an owner that the others still reach.
#[test]
fn a_cut_link_makes_no_second_owner() {
    sweep(Subject::Service, Scenario::Cuts);
}

// Catches: a drain, a takeover, a join or a call that waits for a broken link.
#[test]
fn partitions_move_while_links_stay_broken() {
    sweep(Subject::Service, Scenario::LastingCuts);
}

// Catches: a thawed owner that keeps its old token; faults in the middle of a hand-over.
#[test]
fn overlapping_faults_end_with_one_owner() {
    sweep(Subject::Service, Scenario::Chaos);
}

// Catches: a service that stays without a majority after a rollout; an owner behind a refusing proxy.
#[test]
fn rollouts_under_new_names_keep_one_owner() {
    sweep(Subject::Service, Scenario::NewNames);
}

// Catches: a node that has just joined the majority, and ranks the states that it got there as a lone starter's.
#[test]
fn a_new_node_keeps_the_majoritys_states_at_a_heal() {
    pass(Subject::Service, Scenario::NewNames, 5);
}

// Catches: a startup probe that passes before the new node votes.
#[test]
fn a_crash_right_after_a_replacement_has_started_leaves_a_majority() {
    pass(Subject::Service, Scenario::NewNames, 1_798_799_567);
}

// Catches: an oracle that expects a majority, although a failed drain has left none.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn the_earlier_states_win_if_a_failed_drain_leaves_no_majority() {
    pass(Subject::Actors, Scenario::NewNames, 1_798_726_090);
}

// Catches: a vote that ends with the drain's timeout, which here comes 3 ms after the node has noticed the split.
#[test]
fn a_failed_drain_still_drops_a_missing_voter() {
    pass(Subject::Service, Scenario::NewNames, 1_798_824_878);
}

// Catches: states that a failed start drops, and partitions that stay where they cannot start.
#[test]
fn a_failing_node_fails_no_call_and_loses_nothing() {
    sweep(Subject::Service, Scenario::FailingNode);
}

// Catches: an empty state that wins the heal by its token, and a takeover by the first nodes that meet again.
#[test]
fn an_outage_loses_no_earlier_state() {
    sweep(Subject::Service, Scenario::Outage);
}

// Catches: a younger cluster whose states replace those of the older one.
#[test]
fn new_nodes_that_start_apart_replace_no_state() {
    sweep(Subject::Service, Scenario::Newcomers);
}

// Catches: a node that has once returned from a minority, and ranks its later takeover as a minority's.
#[test]
fn a_former_minority_takes_over_as_the_majority() {
    pass(Subject::Actors, Scenario::NewNames, 1013);
}

// Catches: a takeover that the heal interrupts before its acquire, and whose empty state replaces the only one.
#[test]
fn a_takeover_that_never_ran_replaces_no_state() {
    pass(Subject::Service, Scenario::Splits, 1_798_706_178);
}

// The same scenarios with a state for each key, actors that stop slowly, and calls that must keep their order.
mod actors {
    use super::*;

    macro_rules! swept {
        ($($(#[$only:meta])* $test:ident: $scenario:ident,)*) => {$(
            #[test]
            $(#[$only])*
            fn $test() {
                sweep(Subject::Actors, Scenario::$scenario);
            }
        )*};
    }

    swept! {
        planned_changes_lose_nothing: Planned,
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        crashes_are_announced: Crashes,
        a_split_has_one_actor_until_the_grace_period_ends: Splits,
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        a_cut_link_makes_no_second_actor: Cuts,
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        partitions_move_while_links_stay_broken: LastingCuts,
        overlapping_faults_end_with_one_actor: Chaos,
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        rollouts_under_new_names_keep_one_actor: NewNames,
        a_failing_node_fails_no_call_and_loses_nothing: FailingNode,
        an_outage_loses_no_earlier_state: Outage,
        new_nodes_that_start_apart_replace_no_state: Newcomers,
        bad_keys_neither_harm_nor_delay_the_others: BadKeys,
    }
}

// Catches: an oracle or a fault model that is too weak for the rule that each mutation disables.
mod mutations {
    use super::*;

    macro_rules! caught {
        ($($(#[$only:meta])* $test:ident: $mutation:ident of $subject:ident in $scenario:ident by $by:literal,)*) => {$(
            #[test]
            $(#[$only])*
            fn $test() {
                search(Mutation::$mutation, Subject::$subject, Scenario::$scenario, $by);
            }
        )*};
    }

    caught! {
        keep_in_minority: KeepInMinority of Service in Splits by "two owners",
        no_takeover_delay: NoTakeoverDelay of Service in Splits by "two owners",
        ignore_members: IgnoreMembers of Service in Cuts by "two owners",
        keep_token: KeepToken of Service in Planned by "token",
        ignore_reports: IgnoreReports of Service in Splits by "unsettled",
        silent_loss: SilentLoss of Service in Crashes by "silent",
        retry_in_doubt: RetryInDoubt of Service in Splits by "twice",
        no_farewell: NoFarewell of Service in Planned by "failed",
        no_relay: NoRelay of Service in LastingCuts by "stuck",
        strand_partitions: StrandPartitions of Service in LastingCuts by "unsettled",
        both_ends_take_over: BothEndsTakeOver of Service in LastingCuts by "two owners",
        trust_links: TrustLinks of Service in Splits by "two owners",
        ignore_leases: IgnoreLeases of Service in Splits by "two owners",
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        failed_acquire_drops: FailedAcquireDrops of Service in FailingNode by "lost",
        nothing_declined: NothingDeclined of Service in FailingNode by "failed",
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        successor_starts_early: SuccessorStartsEarly of Actors in Planned by "two owners",
        #[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
        order_ignored: OrderIgnored of Actors in Planned by "order",
        actor_not_told: ActorNotTold of Actors in Crashes by "silent",
    }
}
