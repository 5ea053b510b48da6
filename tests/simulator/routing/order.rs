//! Order across view changes: pipelined broadcasts during rolling restarts, under random interleavings. The
//! simulator's order check fails a run at the first inversion.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use muster_router::Config;
use muster_router::testing::node::{Rules, Settings};
use muster_router::testing::oracle::{Tally, Violation};
use muster_router::testing::sim::{CastKind, Cluster, Place, Random, Step};
use muster_router::transport::Lane;

use crate::runner::{number, sized};

const NODES: usize = 4;
const GROUPS: usize = 3;

/// A cluster in which node 0 keeps broadcasting.
struct Load {
    cluster: Cluster,
    random: Random,
    /// A direction in which data frames are rarely delivered, so that other paths can overtake them.
    lagging: (usize, usize),
}

impl Load {
    /// Takes random steps until `done`, and then a few more.
    fn until(&mut self, done: impl Fn(&Cluster) -> bool) -> Result<(), Violation> {
        self.lagging = (self.random.below(NODES), self.random.below(NODES));
        for _ in 0..100_000 {
            if done(&self.cluster) {
                return (0..self.random.below(200)).try_for_each(|_| self.step());
            }
            self.step()?;
        }
        Err(Violation::new("P6", "the restart makes no progress"))
    }

    fn step(&mut self) -> Result<(), Violation> {
        let (from, to) = (self.random.below(NODES), self.random.below(NODES));
        let (a, b) = (from as Place, to as Place);
        let lags = (from, to) == self.lagging && !self.random.one_in(4);
        self.cluster.apply(match self.random.below(32) {
            0 if self.cluster.awaited_receipts() < 12 => Step::Cast(0, (from % GROUPS) as u16, CastKind::All),
            0..3 => Step::Work(a),
            3..6 => Step::Room(a, b),
            6..12 => Step::Send(a, b),
            12..22 if !lags => Step::Deliver(a, b, Lane::Data),
            12..30 => Step::Deliver(a, b, Lane::Control),
            _ => Step::Deliver(a, b, Lane::Bulk),
        })
    }

    fn join_all(&mut self, place: usize) -> Result<(), Violation> {
        (0..GROUPS).try_for_each(|group| self.cluster.join(place, group).map(drop))
    }

    fn restart(&mut self, place: usize) -> Result<(), Violation> {
        self.cluster.drain(place)?;
        let drained = |cluster: &Cluster| {
            let node = cluster.node(place).unwrap();
            node.drain_waiting_for().is_empty() && node.in_flight() == (0, 0)
        };
        self.until(drained)?;
        while !drained(&self.cluster) {
            self.step()?;
        }
        self.cluster.kill(place)?;
        self.until(|_| true)?;
        self.cluster.start_all([place])?;
        self.join_all(place)?;
        self.until(Cluster::is_ready)
    }
}

/// Restarts nodes 1 to 3 in turn. The seed also chooses batching, hot groups and the queue capacity.
pub(crate) fn rolling_restarts(seed: u64, restarts: usize, rules: Rules) -> Result<Tally, Violation> {
    let mut settings = Settings::from(&Config::default());
    (settings.shards, settings.ring.vnodes, settings.rules, settings.hash_seed) = (1, 4, rules, seed);
    settings.run_from = [0, 2, usize::MAX][(seed % 3) as usize];
    settings.hot_from = [usize::MAX, 1][(seed / 3 % 2) as usize];
    let mut cluster = Cluster::new(NODES, GROUPS, settings);
    cluster.start_all(0..NODES)?;
    cluster.run()?;
    cluster.set_room([1, usize::MAX][(seed / 6 % 2) as usize]);
    let mut load = Load { cluster, random: Random::new(seed), lagging: (0, 0) };
    (1..NODES).try_for_each(|place| load.join_all(place))?;
    (0..restarts).try_for_each(|nth| load.restart(1 + nth % (NODES - 1)))?;
    load.cluster.run()?;
    load.cluster.judge()?;
    assert_eq!(load.cluster.awaited_receipts(), 0, "seed {seed}");
    Ok(load.cluster.tally())
}

// Catches: a flood, a new router or a direct send that overtakes the broadcasts on the previous path
#[test]
fn a_pipelined_stream_stays_in_order_through_graceful_restarts() {
    let first = number("SIM_SEED").unwrap_or(0);
    for seed in first..first + number("ORDER_RUNS").unwrap_or(sized(12, 600)) {
        let tally = rolling_restarts(seed, sized(3, 20), Rules::all());
        assert!(tally.as_ref().is_ok_and(|tally| tally.needed > 50), "seed {seed}: {tally:?}");
    }
}
