//! Runs without faults, in which no member may be told of a gap. Nodes start, drain and shut down, several at
//! a time, while members join and broadcasts flow.
//!
//! The schedule follows the rules for operators: discovery finds the nodes that are in service, a new node is
//! used only once it is ready, and a node shuts down only when it has no open broadcast.

use super::cluster::Cluster;
use super::random::Random;
use super::schedule::Scheduler;
use super::step::{CastKind, Place, Step};
use super::{Options, Setup};
use crate::node::{Status, Time};
use crate::testing::kit::{Checked, End, Simulation, catch_panic};
use crate::testing::oracle::{GapTally, Violation};

/// Runs one seed without faults, and then the convergence phase. Ignores [`Options::links`] and
/// [`Options::shorten`]: removing a step from such a schedule would introduce a fault.
///
/// # Errors
/// Returns the first violation, which is P9 for a gap.
pub fn run_fault_free(options: &Options) -> Result<GapTally, Violation> {
    let mut random = Random::new(options.seed);
    let mut setup = Setup::draw(options, &mut random);
    setup.links = None;
    setup.ready = setup.ready.max(1);
    // A discovery that times out would be a fault, so make the timeout unreachable.
    setup.settings.singleton_timeout = Time::from_secs(3600);
    catch_panic(|| {
        let mut cluster = setup.build()?;
        cluster.forbid_gaps();
        let in_service = (0..setup.nodes).map(|place| place < setup.ready).collect();
        let mut run = Run { cluster, scheduler: Scheduler::new(random, setup.profile.clone()), in_service };
        for _ in 0..options.steps {
            run.step()?;
        }
        run.cluster.converge(options.seed)?;
        Ok(run.cluster.gap_tally())
    })
}

struct Run {
    cluster: Cluster,
    scheduler: Scheduler,
    /// By place: the node runs and has been ready.
    in_service: Vec<bool>,
}

impl Run {
    /// Draws and applies one step that an operator's rules allow.
    fn step(&mut self) -> Checked {
        let random = &mut self.scheduler.random;
        let place = random.below(self.cluster.len());
        let other = random.below(self.cluster.len());
        let group = random.below(self.cluster.groups().min(8)) as u16;
        let roll = random.below(200);
        let at = place as Place;
        let ready = self.cluster.node(place).is_some_and(|node| node.published().status == Status::Ready);
        self.in_service[place] |= ready && self.cluster.is_settled(place);
        let serving = self.in_service[place];
        let step = match roll {
            0..2 => Some(Step::Start(at)),
            2 if self.is_replaceable(place) => Some(Step::Drain(at)),
            3..6 if self.may_stop(place, roll == 3) => {
                self.in_service[place] = false;
                return self.cluster.shut_down(place);
            }
            6..16 if self.has_discovered(place) => Some(Step::Settle(at)),
            16..46 => self.link_step(place, other),
            46..52 if serving => Some(Step::Join(at, group)),
            52..54 => Some(Step::Leave(at, group, 0)),
            54..64 if serving => Some(Step::Cast(at, group, CastKind::All)),
            64..68 => Some(Step::Time(20)),
            68..72 => Some(Step::Timeout(at)),
            _ => self.scheduler.progress(&self.cluster),
        };
        step.map_or(Ok(()), |step| self.cluster.apply(step))
    }

    /// True if the node is in service, and so is another one that does not drain.
    fn is_replaceable(&self, place: usize) -> bool {
        let stays =
            |other: usize| other != place && self.in_service[other] && !self.cluster.is_drained(other);
        self.in_service[place] && self.cluster.running().any(stays)
    }

    /// True if the node has drained, or if it may stop `undrained` because no node is still connecting.
    fn may_stop(&self, place: usize, undrained: bool) -> bool {
        let cluster = &self.cluster;
        let Some(node) = cluster.node(place) else { return false };
        let drained = cluster.is_drained(place) && node.drain_waiting_for().is_empty();
        let meshed =
            || cluster.running().all(|a| cluster.running().all(|b| a == b || cluster.connected(a, b)));
        self.is_replaceable(place) && node.in_flight().0 == 0 && (drained || (undrained && meshed()))
    }

    /// True if the node is connected to every other node in service.
    fn has_discovered(&self, place: usize) -> bool {
        let found =
            |other: usize| other == place || !self.in_service[other] || self.cluster.connected(place, other);
        self.cluster.running().all(found)
    }

    /// Picks the next report to `at` about `of`: that it has gone, or that it is up.
    fn link_step(&self, at: usize, of: usize) -> Option<Step> {
        if at == of {
            return None;
        }
        let (link, side) = self.cluster.net().link(at, of);
        let gone = link.old[side].is_some() || (link.ends[side], link.ends[1 - side]) == (End::Up, End::Gone);
        let at = at as Place;
        let of = of as Place;
        Some(if gone { Step::Down { at, of, lose: false } } else { Step::Up(at, of) })
    }
}
