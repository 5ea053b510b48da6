//! The second phase of a run: ends all faults, then checks that the replicas converge, that every write is
//! accounted for, that operations succeed and that tombstones expire.

use std::time::Duration;

use super::cluster::Cluster;
use super::oracle::{Kind, OpState};
use super::step::{Place, ReadKind, Step, WriteKind};
use crate::cache::{LossPolicy, ReadMode, WriteMode};
use crate::testing::oracle::Violation;
use crate::testing::sim::Random;

/// The time that a cluster without faults may take to come to rest.
const REST_TIMEOUT: Duration = Duration::from_secs(40);
/// The time after which the operator steps in, if the run needs one.
const OPERATOR_DELAY: Duration = Duration::from_secs(10);

/// Runs the second phase. Returns the time from healing until the cluster was first at rest.
pub(super) fn converge(cluster: &mut Cluster, seed: u64) -> Result<Duration, Violation> {
    let mut random = Random::new(seed ^ 0x5eed);
    cluster.healing = true;
    cluster.apply(Step::HealAll)?;
    let setup = cluster.setup();
    let all = setup.config.expected_nodes.is_some()
        || setup.config.needs_majority()
        || (setup.config.continues_after_loss() && seed.is_multiple_of(2));
    for place in 0..cluster.len() {
        // Restart three quarters of the crashed nodes, or all of them if the cache needs a majority of
        // its nodes or the run is to show that the loss policy needs no operator.
        if !cluster.is_running(place) && (all || !random.one_in(4)) {
            cluster.apply(Step::Start(place as Place))?;
        }
        cluster.apply(Step::Open(place as Place))?;
    }
    let open = |cluster: &Cluster, place: usize| cluster.is_open(place) && !cluster.is_draining(place);
    if !(0..cluster.len()).any(|place| open(cluster, place)) {
        // Draining cannot be undone within an incarnation, so restart every node.
        for place in 0..cluster.len() {
            cluster.apply(Step::Crash(place as Place))?;
            cluster.apply(Step::Start(place as Place))?;
        }
    }
    let took = until_at_rest(cluster, all)?;
    cluster.review_disputes()?;

    // Let merges finish and pending operations time out.
    let timeout_ms = cluster.setup().timeout_ms;
    cluster.apply(Step::Time(3000 + timeout_ms as u16))?;
    // A drain can end after the rest has begun. Its node stops without a goodbye, so it keeps its vote.
    let has_restarted = cluster.setup().config.needs_majority() && restart_stopped(cluster)?;
    if has_restarted || (cluster.setup().kind == Kind::Wild && !cluster.is_fully_replicated()) {
        // A node that started alone looked fully replicated. It has now met the others, and waits with them
        // for crashed owners that they know of.
        until_at_rest(cluster, all)?;
        cluster.apply(Step::Time(3000 + timeout_ms as u16))?;
    }
    check_between_messages(cluster)?;
    cluster.account()?;
    probe(cluster, &mut random)?;
    check_between_messages(cluster)?;

    // A tombstone expires once every owner has it and its time to live has passed.
    let ttl = cluster.setup().config.tombstone_ttl;
    if ttl < Duration::from_secs(30) {
        // A minority keeps tombstones for the merge, until the operator declares the crashed nodes gone.
        for place in (0..cluster.len()).filter(|place| cluster.is_open(*place)).collect::<Vec<_>>() {
            cluster.input(place, |node, now| {
                if node.may_be_minority() {
                    node.give_up_absent(now);
                }
            })?;
        }
        cluster.run_for(2 * ttl + Duration::from_secs(10))?;
        check_between_messages(cluster)?;
        let (tombstones, kept) = cluster.leftovers();
        // A cluster with too few nodes to write purges nothing.
        if tombstones > 0 && cluster.may_write() {
            return Err(Violation::new("leftovers", format!("{tombstones} tombstones never expire")));
        }
        if kept > 20_000 {
            return Err(Violation::new("leftovers", format!("{kept} entries are kept by a node at rest")));
        }
    }
    Ok(took)
}

/// Checks the cluster once no message is in flight. A timer can begin an epoch long after the last fault: a primary
/// skips ahead when the grace period of an absent node ends.
fn check_between_messages(cluster: &mut Cluster) -> Result<(), Violation> {
    for _ in 0..100 {
        if cluster.links_are_empty() {
            break;
        }
        cluster.apply(Step::Time(1))?;
    }
    cluster.check_at_rest()
}

/// Advances time until the cluster is at rest, and returns how long that took. With `all`, restarts every
/// node that stops.
fn until_at_rest(cluster: &mut Cluster, all: bool) -> Result<Duration, Violation> {
    let since = cluster.now();
    let setup = cluster.setup();
    let heals =
        setup.config.continues_after_loss() && (all || setup.config.loss_policy == LossPolicy::AnySide);
    // A `Strong` cache refuses to accept a loss until its consensus group can decide.
    let rounds = match (setup.kind, setup.is_strong()) {
        (Kind::Wild, true) => 3,
        (Kind::Wild, false) if !heals => 1,
        _ => 0,
    };
    let mut round = 1;
    let mut joined_after = Duration::ZERO;
    while !cluster.is_at_rest() {
        let took = cluster.now() - since;
        if took > REST_TIMEOUT {
            let what = format!("{took:?} after the last fault: {}", cluster.describe_unrest());
            return Err(Violation::new("convergence", what));
        }
        // The operator's call reaches only one cluster, which may learn of the lost owners from the other.
        if cluster.is_meeting() {
            joined_after = took;
        }
        if round <= rounds && took > joined_after + OPERATOR_DELAY * round {
            round += 1;
            cluster.accept_losses()?;
        }
        cluster.apply(Step::Time(50))?;
        // Such a cache begins no epoch before its node has joined.
        if cluster.setup().config.needs_majority() {
            cluster.review_disputes()?;
        }
        // A node that was draining at the time of healing has now left, but the creation of a partition may
        // need it to reach `expected_nodes`.
        if all {
            restart_stopped(cluster)?;
        }
    }
    Ok(cluster.now() - since)
}

/// Starts every node that is not running. Returns `true` if there was one.
fn restart_stopped(cluster: &mut Cluster) -> Result<bool, Violation> {
    let mut has_restarted = false;
    for place in 0..cluster.len() {
        if !cluster.is_running(place) {
            cluster.apply(Step::Start(place as Place))?;
            cluster.apply(Step::Open(place as Place))?;
            has_restarted = true;
        }
    }
    Ok(has_restarted)
}

/// Checks that a put, a delete and reads in every mode succeed from every open node.
fn probe(cluster: &mut Cluster, random: &mut Random) -> Result<(), Violation> {
    cluster.forget_tokens();
    if !cluster.may_write() {
        return Ok(());
    }
    let places: Vec<usize> = (0..cluster.len()).filter(|place| cluster.is_open(*place)).collect();
    let keys = cluster.setup().keys;
    for place in places {
        let key = random.below(keys.into()) as u8;
        let place = place as Place;
        let session = random.below(cluster.setup().sessions.into()) as u8;
        let mut steps = vec![Step::Write(place, session, WriteKind::Put(key), WriteMode::Sync)];
        for mode in [ReadMode::Local, ReadMode::Primary, ReadMode::Quorum] {
            steps.push(Step::Read(place, session, ReadKind::Get(key), mode, true));
        }
        steps.push(Step::Write(place, session, WriteKind::Delete(key), WriteMode::Sync));
        steps.push(Step::Read(place, session, ReadKind::All(key), ReadMode::Local, true));
        steps.push(Step::Read(place, session, ReadKind::All(key), ReadMode::Primary, false));
        for step in steps {
            let before = cluster.oracle().count();
            cluster.apply(step)?;
            cluster.apply(Step::Time(1000))?;
            let fine =
                cluster.oracle().count() == before + 1 && cluster.oracle().op(before).state == OpState::Done;
            if !fine {
                return Err(Violation::new("service", format!("{step} fails in a cluster at rest")));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cache::CacheConfig;
    use crate::testing::cache::{Options, setup};

    /// Right after a fault the owners look unchanged. If convergence took that for rest, the fault's
    /// consequences would begin later and have too little time to finish.
    #[test]
    fn a_cluster_has_not_converged_before_it_detects_the_last_fault() {
        let options = Options { nodes: Some(3), ..Options::of_seed(1).kind(Kind::Split) };
        let mut setup = setup(&options, &mut Random::new(1));
        setup.config = Arc::new(CacheConfig::new("sim").partitions(1).replicas(3));
        setup.shards = 1;
        let mut cluster = Cluster::new(setup);
        cluster.boot().unwrap();
        until_at_rest(&mut cluster, false).unwrap();

        cluster.apply(Step::Blip(0, 1, 300)).unwrap();
        assert!(cluster.is_fully_replicated(), "no node has reacted yet");
        assert!(until_at_rest(&mut cluster, false).unwrap() > Duration::ZERO);
    }
}
