//! The cache's rules, broken one at a time: the simulator of cache nodes finds each, or a schedule by hand does.
//!
//! `MUTATION=Name`, `MUTATION_RUNS` and `SIM_SEED` as for the router's; `MUTATION_PROMISE=lost` looks for a run that
//! breaks just this promise.

use muster_router::cache::replica::{Mutation, Rules};
use muster_router::testing::cache::{Options, written_behind_a_promise};

use super::{by_seed, catch_all, seeds};
use crate::runner::sized;

/// How many runs a mutation may survive; few in debug builds, which are slow.
const RUNS: u64 = sized(40, 2_000);

/// The seeds that found a mutation.
const FOUND: &[(Mutation, u64)] = &[
    (Mutation::BlindExecution, 16),
    (Mutation::PutsOnly, 1),
    (Mutation::OutOfOrder, 24),
    (Mutation::QuorumCountsSilence, 7),
    (Mutation::TombstoneDroppedEarly, 1),
    (Mutation::ServeBeforeActive, 3),
    (Mutation::AckBeforeMajority, 10),
    (Mutation::BirthUnasked, 3),
    (Mutation::CopyNotOffered, 4),
    (Mutation::OneCopyIsQuorum, 160),
    (Mutation::TokenIgnored, 1),
    (Mutation::HandOverUnflushed, 124),
    (Mutation::AnswersForgotten, 61),
    (Mutation::OwnersDroppedEarly, 3),
    (Mutation::MinCopiesForgotten, 19),
    (Mutation::ExpectedIgnored, 7),
];

#[test]
fn every_broken_rule_of_the_cache_is_caught() {
    catch_all("cache", Mutation::ALL.iter().chain(Mutation::BY_HAND), |mutation| {
        let options = |seed, rules| Options::of_seed(seed).rules(rules);
        let seeds = seeds(FOUND, mutation, 1, RUNS);
        by_hand(mutation).or_else(|| by_seed(seeds, options, Rules::broken(mutation), Rules::all()))
    });
}

/// What a schedule by hand shows, which shows nothing under the whole protocol.
fn by_hand(mutation: Mutation) -> Option<String> {
    let script = match mutation {
        Mutation::NoEpochCheck => written_behind_a_promise,
        _ => return None,
    };
    script(Rules::all()).expect("the whole protocol keeps its promises");
    let violation = script(Rules::broken(mutation)).err()?;
    // not one of the schedule itself, which did not come that far
    assert_eq!(violation.promise, "fencing", "{violation}");
    Some(format!("schedule by hand: {violation}").chars().take(110).collect())
}
