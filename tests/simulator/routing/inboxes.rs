//! Members that are in several groups, and broadcasts to several groups, under random interleavings, breaks and cuts.

use muster_router::Config;
use muster_router::testing::node::{Rules, Settings};
use muster_router::testing::oracle::{Tally, Violation};
use muster_router::testing::sim::{CastKind, Cluster, Place, Random, Step};
use muster_router::transport::Lane;

use crate::runner::{number, sized};

const NODES: usize = 4;
const GROUPS: usize = 4;

/// Returns two or more groups.
fn some_groups(random: &mut Random) -> Vec<usize> {
    let first = random.below(GROUPS);
    (0..random.between(2, GROUPS)).map(|nth| (first + nth) % GROUPS).collect()
}

fn add_inbox(cluster: &mut Cluster, random: &mut Random) -> Result<(), Violation> {
    let place = random.below(NODES);
    let Some(number) = cluster.node(place).map(|node| node.next_member_number()) else { return Ok(()) };
    some_groups(random).into_iter().try_for_each(|group| cluster.join_as(place, group, number).map(drop))
}

/// Node 0 awaits each of its broadcasts, and the others pipeline theirs.
fn step(cluster: &mut Cluster, random: &mut Random) -> Result<(), Violation> {
    let (from, to, group) = (random.below(NODES), random.below(NODES), random.below(GROUPS) as u16);
    let (a, b) = (from as Place, to as Place);
    let kind = [CastKind::All, CastKind::ExceptOwn, CastKind::ExceptOther][random.below(3)];
    let step = match random.below(200) {
        0..10 if !cluster.awaits_a_broadcast(0) => {
            return cluster.cast_to_groups(0, &some_groups(random), kind).map(drop);
        }
        10..20 if !cluster.awaits_a_broadcast(0) => Step::Cast(0, group, kind),
        20 if from != 0 => Step::Cast(a, group, kind),
        21 if random.one_in(4) => return add_inbox(cluster, random),
        22 if random.one_in(4) => Step::Leave(a, group, random.below(8) as u8),
        0..70 => Step::Work(a),
        70..80 => Step::Room(a, b),
        80..120 => Step::Send(a, b),
        120..160 => Step::Deliver(a, b, Lane::Data),
        160..195 => Step::Deliver(a, b, Lane::Control),
        _ => Step::Deliver(a, b, Lane::Bulk),
    };
    cluster.apply(step)
}

/// Runs calm phases, in turn with ones in which a link of node 0 is suspect or cut.
pub(crate) fn inboxes(seed: u64, rules: Rules) -> Result<Tally, Violation> {
    let mut settings = Settings::from(&Config::default());
    (settings.shards, settings.ring.vnodes, settings.rules) = (1, 4, rules);
    // Bits 24 and 25 would make the records of missed broadcasts small.
    settings.hash_seed = seed << 32;
    settings.run_from = [0, usize::MAX][(seed / 2 % 2) as usize];
    let (mut cluster, mut random) = (Cluster::new(NODES, GROUPS, settings), Random::new(seed));
    cluster.start_all(0..NODES)?;
    cluster.run()?;
    cluster.defer_deliveries();
    (0..8).try_for_each(|_| add_inbox(&mut cluster, &mut random))?;
    let mut steps = |cluster: &mut Cluster| (0..1_000).try_for_each(|_| step(cluster, &mut random));
    for peer in 1..NODES {
        steps(&mut cluster)?;
        cluster.tell_suspect(0, peer, false)?;
        cluster.hold(0, peer, Lane::Data, true);
        steps(&mut cluster)?;
        cluster.hold(0, peer, Lane::Data, false);
        cluster.tell_resumed(0, peer)?;
    }
    cluster.run()?;
    cluster.judge()?;
    cluster.cut(0, 1 + seed as usize % (NODES - 1))?;
    cluster.run()?;
    (0..3).try_for_each(|_| cluster.cast_to_groups(0, &[0, 1], CastKind::All).and_then(|_| cluster.run()))?;
    cluster.heal()?;
    cluster.pass_time(std::time::Duration::from_secs(6))?;
    cluster.judge()?;
    cluster.judge_gaps()?;
    Ok(cluster.tally())
}

#[test]
fn a_member_of_several_groups_gets_each_broadcast_once_and_in_order() {
    let first = number("SIM_SEED").unwrap_or(0);
    for seed in first..first + number("ORDER_RUNS").unwrap_or(sized(4, 600)) {
        let tally = inboxes(seed, Rules::all());
        assert!(tally.as_ref().is_ok_and(|tally| tally.needed > 50), "seed {seed}: {tally:?}");
    }
}
