//! Publishers that send as fast as their windows allow, under random interleavings, suspicions and cuts.

use std::time::Duration;

use muster_router::Config;
use muster_router::testing::node::Settings;
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::{Cluster, Place, Random, Step};
use muster_router::transport::Lane;

use crate::runner::{number, sized};

const NODES: usize = 3;
const GROUPS: usize = 12;

/// Takes random steps, and returns how often a publisher had to wait.
fn steps(cluster: &mut Cluster, random: &mut Random) -> Result<usize, Violation> {
    let mut waits = 0;
    for _ in 0..400 {
        let from = random.below(NODES) as Place;
        let to = random.below(NODES) as Place;
        let step = match random.below(100) {
            0..30 => {
                waits += usize::from(!cluster.publish(from.into(), random.below(GROUPS))?);
                continue;
            }
            30..33 => Step::Time(random.below(40) as u32),
            33 => Step::Timeout(from),
            34..45 => Step::Work(from),
            45..50 => Step::Room(from, to),
            50..65 => Step::Send(from, to),
            65..85 => Step::Deliver(from, to, Lane::Data),
            _ => Step::Deliver(from, to, Lane::Control),
        };
        cluster.apply(step)?;
    }
    Ok(waits)
}

fn publishers(seed: u64) -> Result<(), Violation> {
    let mut random = Random::new(seed);
    let mut settings = Settings::from(&Config::default());
    settings.shards = 1;
    settings.ring.vnodes = 4;
    // Bits 24 and 25 choose small records of missed broadcasts.
    settings.hash_seed = seed << 24;
    let mut cluster = Cluster::new(NODES, GROUPS, settings);
    if random.one_in(2) {
        cluster.control_congestion();
    }
    cluster.start_all(0..NODES)?;
    cluster.run()?;
    for group in 0..GROUPS {
        cluster.join(random.below(NODES), group)?;
    }
    cluster.run()?;
    let mut waits = steps(&mut cluster, &mut random)?;
    cluster.tell_suspect(0, 1, false)?;
    cluster.hold(0, 1, Lane::Data, true);
    waits += steps(&mut cluster, &mut random)?;
    cluster.cut(1, 2)?;
    waits += steps(&mut cluster, &mut random)?;
    cluster.heal()?;
    cluster.pass_time(Duration::from_secs(6))?;
    assert!(waits > 0, "seed {seed}: no publisher waited");
    for place in 0..NODES {
        assert!(cluster.publish(place, 0)?, "seed {seed}: the publisher of n{place} still waits");
    }
    cluster.run()?;
    cluster.judge()?;
    cluster.judge_gaps()
}

#[test]
fn a_publisher_waits_only_for_outstanding_receipts() {
    let first = number("SIM_SEED").unwrap_or(0);
    for seed in first..first + number("ORDER_RUNS").unwrap_or(sized(4, 600)) {
        let outcome = publishers(seed);
        assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
    }
}
