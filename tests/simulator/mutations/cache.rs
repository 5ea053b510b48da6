//! Mutation testing of the cache's replication rules, by the cache simulator or a scripted schedule.
//!
//! The environment variables are those of the parent module. `MUTATION_PROMISE=lost` accepts only a run that
//! violates the named guarantee.

use muster_router::cache::{CacheConfig, PartitionId, ReadMode};
use muster_router::testing::cache::{
    Harness, KeyOp, Mutation, Options, Outcome, Rules, written_behind_a_promise,
};
use muster_router::testing::oracle::Violation;

use super::{by_seed, catch_all, seeds};
use crate::majorities::apply;
use crate::runner::sized;

/// The default for `MUTATION_RUNS`.
const RUNS: u64 = sized(40, 2_000);

/// A seed that is known to catch each mutation.
const KNOWN_SEEDS: &[(Mutation, u64)] = &[
    (Mutation::BlindExecution, 16),
    (Mutation::PutsOnly, 1),
    (Mutation::OutOfOrder, 10),
    (Mutation::QuorumCountsSilence, 7),
    (Mutation::TombstoneDroppedEarly, 1),
    (Mutation::ServeBeforeActive, 3),
    (Mutation::AckBeforeMajority, 10),
    (Mutation::BirthUnasked, 3),
    (Mutation::CopyNotOffered, 9),
    (Mutation::TokenIgnored, 1),
    (Mutation::HandOverUnflushed, 488),
    (Mutation::AnswersForgotten, 42),
    (Mutation::OwnersDroppedEarly, 3),
    (Mutation::MinCopiesForgotten, 19),
    (Mutation::ExpectedIgnored, 42),
];

#[test]
fn every_cache_mutation_is_caught() {
    catch_all("cache", Mutation::ALL.iter().chain(Mutation::BY_HAND), |mutation| {
        let options = |seed, rules| Options::of_seed(seed).rules(rules);
        let seeds = seeds(KNOWN_SEEDS, mutation, 1, RUNS);
        by_script(mutation).or_else(|| by_seed(seeds, options, Rules::broken(mutation), Rules::all()))
    });
}

type Script = fn(Rules) -> Result<(), Violation>;

/// Reads with a quorum on an owner that has yet to receive the acknowledged writes.
fn read_on_a_lagging_owner(rules: Rules) -> Result<(), Violation> {
    let config = CacheConfig::new("quorum").partitions(1).replicas(3).read_mode(ReadMode::Quorum);
    let mut cluster = Harness::new(3, config, rules, 1)?;
    let [primary, _, lagging] = cluster.owners(PartitionId::new(0))[..] else {
        return Err(Violation::new("schedule", cluster.describe()));
    };
    cluster.slow(primary, lagging, 1000)?;
    let written = apply(&mut cluster, primary, KeyOp::Put(1))?;
    let read = apply(&mut cluster, lagging, KeyOp::Get)?;
    for key in written.keys() {
        if !matches!(read.get(key), Some(Outcome::Records(records)) if records.len() == 1) {
            return Err(Violation::new("stale", format!("key {key} has {:?}", read.get(key))));
        }
    }
    Ok(())
}

/// Runs the mutation's scripted schedule, if it has one, and describes the violation. The same schedule must
/// pass without the mutation.
fn by_script(mutation: Mutation) -> Option<String> {
    let (script, promise): (Script, _) = match mutation {
        Mutation::NoEpochCheck => (written_behind_a_promise, "fencing"),
        Mutation::OneCopyIsQuorum => (read_on_a_lagging_owner, "stale"),
        _ => return None,
    };
    script(Rules::all()).expect("the schedule passes without a mutation");
    let violation = script(Rules::broken(mutation)).err()?;
    // Any other violation means that the schedule failed before it reached its check.
    assert_eq!(violation.promise, promise, "{violation}");
    Some(format!("scripted schedule: {violation}").chars().take(110).collect())
}

/// A seed of the split checker that is known to catch each mutation.
const SPLIT_SEEDS: &[(Mutation, u64)] = &[
    (Mutation::MinorityOutranks, 2),
    (Mutation::ServesBeforeMerge, 2),
    (Mutation::HigherVersionWins, 2),
    (Mutation::PurgedDeletesForgotten, 2),
    (Mutation::UnwitnessedConfig, 12),
    (Mutation::BothEndsContinue, 136),
    (Mutation::MinorityPurges, 7),
    (Mutation::UnbriefedVoters, 894),
    (Mutation::StrideInherited, 14),
    (Mutation::OnlyOwnersRival, 1),
    (Mutation::LossPolicyOutlasts, 13),
    (Mutation::EmptyStartBehind, 65),
    (Mutation::CountersStayRestarted, 139),
    (Mutation::RepeatedBeforeExpiry, 10),
    (Mutation::ExpiredWriteExecuted, 752),
];

#[test]
#[cfg_attr(debug_assertions, ignore = "takes 30 s without optimisation; `.ci/soak mutations` runs it")]
fn every_split_mutation_is_caught() {
    let is_scripted = |mutation| crate::splits::scripts::MUTATIONS.contains(mutation);
    let mutations = Mutation::SPLITS.iter().filter(|mutation| !is_scripted(*mutation));
    catch_all("splits", mutations, |mutation| {
        seeds(SPLIT_SEEDS, mutation, 1, RUNS).into_iter().find_map(|seed| {
            let violation = crate::splits::run(seed, Rules::broken(mutation)).err()?;
            if let Err(violation) = crate::splits::run(seed, Rules::all()) {
                panic!("seed {seed} fails without a mutation: {violation}");
            }
            Some(format!("seed {seed}: {violation}").chars().take(110).collect())
        })
    });
}

#[test]
fn every_upkeep_mutation_is_caught() {
    catch_all("upkeep", Mutation::UPKEEP, |mutation| {
        let run = match mutation {
            Mutation::InvalidationIgnored => crate::upkeep::run_loads,
            _ => crate::upkeep::run_full_split,
        };
        seeds(&[], mutation, 1, RUNS).find_map(|seed| {
            let violation = run(seed, Rules::broken(mutation)).err()?;
            run(seed, Rules::all()).expect("the seed passes without a mutation");
            Some(format!("seed {seed}: {violation}").chars().take(110).collect())
        })
    });
}
