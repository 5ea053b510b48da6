//! Draws the steps of the fault phase: mostly deliveries and background work, and sometimes a fault.
//!
//! Each run draws its own mix of steps (swarm testing). Every draw, and the order of the draws, is part of a
//! seed's meaning: changing one invalidates the seeds that the mutation tests keep.

use super::cluster::Cluster;
use super::random::Random;
use super::step::{CastKind, Place, Step};
use crate::testing::kit::End;
use crate::transport::Lane;

/// The mix of steps and the fault rates of a run, drawn from its seed.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    /// A healthy link that is picked fails with probability `1 / link_fault`.
    pub(super) link_fault: usize,
    /// A running node that is picked crashes with probability `1 / crash`.
    pub(super) crash: usize,
    /// A picked node that does not crash drains with probability `1 / drain`.
    pub(super) drain: usize,
    /// Per 1,000 steps: joins, leaves, broadcasts, picks of a link and picks of a node.
    pub(super) join: usize,
    pub(super) leave: usize,
    pub(super) cast: usize,
    pub(super) link: usize,
    pub(super) node: usize,
    /// The steps per 1,000 that advance time, and their largest advance in milliseconds.
    pub(super) time: usize,
    pub(super) time_step: usize,
    /// In a run without bursts, the scheduler sometimes draws a new direction in which no frame is delivered. This is
    /// the chance, in eighths, that it then stalls that direction instead of none.
    pub(super) lag: usize,
    /// The number of groups in use.
    pub(super) groups: usize,
    /// Injects a few faults at a time and repairs the cluster in between. Most protocol bugs show this way,
    /// while continuous faults hide them.
    pub(super) bursts: bool,
}

impl Profile {
    pub(super) fn draw(random: &mut Random, groups: usize) -> Self {
        let pick = |random: &mut Random, of: &[usize]| of[random.below(of.len())];
        Self {
            link_fault: pick(random, &[2, 4, 8, 16, 40]),
            crash: pick(random, &[3, 6, 12, 40, 100_000]),
            drain: pick(random, &[30, 200, 100_000, 100_000]),
            join: pick(random, &[10, 30, 60]),
            leave: pick(random, &[5, 20, 40]),
            cast: pick(random, &[20, 60, 120]),
            link: pick(random, &[10, 30, 60]),
            node: pick(random, &[3, 8, 15]),
            time: pick(random, &[15, 40, 80]),
            time_step: pick(random, &[2, 10, 60, 300]),
            lag: pick(random, &[0, 0, 2, 6]),
            groups,
            bursts: random.below(3) > 0,
        }
    }
}

/// Draws one step at a time from the current state of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Scheduler {
    pub(super) random: Random,
    pub(super) profile: Profile,
    /// Directions in which no frame is delivered for a while.
    pub(super) lagging: Vec<(usize, usize)>,
    /// The pair of places that half of a burst's faults are aimed at.
    pub(super) focus: (usize, usize),
    /// Whether crashed nodes restart during the current repair phase.
    revive: bool,
    phase: Phase,
}

/// The phase of a run with bursts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Repairs the cluster for at most this many further steps.
    Repair(usize),
    /// Injects at most `faults` further faults within `steps` steps.
    Burst { faults: usize, steps: usize },
}

impl Scheduler {
    pub(super) fn new(random: Random, profile: Profile) -> Self {
        Self { random, profile, lagging: Vec::new(), focus: (0, 1), revive: true, phase: Phase::Repair(0) }
    }

    /// Draws the next step of the fault phase.
    pub(super) fn next(&mut self, cluster: &Cluster) -> Step {
        if !self.profile.bursts {
            return self.continuous(cluster);
        }
        match self.phase {
            Phase::Repair(0) => {
                let steps = [12, 40, 120, 400][self.random.below(4)];
                self.phase = Phase::Burst { faults: self.random.between(1, 6), steps };
                let nodes = cluster.len();
                let pair = |random: &mut Random| {
                    let a = random.below(nodes);
                    (a, (a + random.between(1, nodes.max(2) - 1)) % nodes)
                };
                self.focus = pair(&mut self.random);
                let slow = self.random.below(4);
                self.lagging = (0..slow).map(|_| pair(&mut self.random)).collect();
                self.burst(cluster)
            }
            Phase::Repair(left) => {
                self.phase = Phase::Repair(left - 1);
                if let Some(step) = self.repair(cluster).or_else(|| self.progress(cluster)) {
                    return step;
                }
                if let Some(step) = self.wait(cluster) {
                    return step;
                }
                self.phase = Phase::Repair(0);
                Step::Quiet
            }
            Phase::Burst { faults, steps } => {
                self.phase = match steps {
                    0 => {
                        self.lagging.clear();
                        self.revive = self.random.one_in(2);
                        Phase::Repair(600)
                    }
                    _ => Phase::Burst { faults, steps: steps - 1 },
                };
                self.burst(cluster)
            }
        }
    }

    /// Draws a step of a burst: sometimes a fault while the burst has any left, and otherwise ordinary traffic.
    fn burst(&mut self, cluster: &Cluster) -> Step {
        let Phase::Burst { faults, steps } = self.phase else { return self.continuous(cluster) };
        if faults > 0 && self.random.one_in(8) {
            let fault = match self.random.below(6) {
                0 | 1 => self.node(cluster),
                _ => self.link(cluster),
            };
            if let Some(fault) = fault {
                self.phase = Phase::Burst { faults: faults - 1, steps };
                return fault;
            }
        }
        match self.random.below(16) {
            0 => Step::Join(self.place(cluster), self.group()),
            1 => self.cast(cluster),
            2 => match self.random.below(4) {
                0 => Step::Time(self.random.between(1, self.profile.time_step) as u32),
                1 => Step::Timeout(self.place(cluster)),
                2 => self.leave(cluster).unwrap_or(Step::Timeout(self.place(cluster))),
                _ => self.sync_ends(cluster).unwrap_or(Step::Timeout(self.place(cluster))),
            },
            _ => self.progress(cluster).unwrap_or_else(|| self.cast(cluster)),
        }
    }

    /// Picks a step that brings one end of a link up to date with the other.
    fn sync_ends(&mut self, cluster: &Cluster) -> Option<Step> {
        if cluster.linked.is_some() {
            return self.connection_step(cluster);
        }
        let lose = self.random.one_in(2);
        cluster.net().pairs().find_map(|(a, b)| {
            let (link, side) = cluster.net().link(a, b);
            let pa = a as Place;
            let pb = b as Place;
            if link.old[side].is_some() {
                return Some(Step::Down { at: pa, of: pb, lose });
            }
            if link.old[1 - side].is_some() {
                return Some(Step::Down { at: pb, of: pa, lose });
            }
            match (link.ends[side], link.ends[1 - side]) {
                (End::Up, End::Waiting) => Some(Step::Up(pb, pa)),
                (End::Waiting, End::Up) => Some(Step::Up(pa, pb)),
                (End::Up, End::Gone) => Some(Step::Down { at: pa, of: pb, lose }),
                (End::Gone, End::Up) => Some(Step::Down { at: pb, of: pa, lose }),
                _ => None,
            }
        })
    }

    /// In one of four calls, picks a step that repairs the first fault found.
    fn repair(&mut self, cluster: &Cluster) -> Option<Step> {
        if !self.random.one_in(4) {
            return None;
        }
        for place in 0..cluster.len() {
            if cluster.node(place).is_none() && self.revive && self.random.one_in(6) {
                return Some(Step::Start(place as Place));
            }
            if cluster.node(place).is_some() && !cluster.is_settled(place) {
                return Some(Step::Settle(place as Place));
            }
        }
        if let Some(linked) = &cluster.linked {
            return Self::repair_connection(cluster, linked);
        }
        if let Some(step) = self.sync_ends(cluster) {
            return Some(step);
        }
        cluster.net().pairs().find_map(|(a, b)| {
            let (link, side) = cluster.net().link(a, b);
            let pa = a as Place;
            let pb = b as Place;
            if link.closed() {
                let both = cluster.node(a).is_some() && cluster.node(b).is_some();
                return if both { Some(Step::Up(pa, pb)) } else { None };
            }
            if link.suspect[side] {
                return Some(Step::Resume { at: pa, of: pb });
            }
            if link.suspect[1 - side] {
                return Some(Step::Resume { at: pb, of: pa });
            }
            if link.blocked[side] {
                return Some(Step::Unblock(pa, pb));
            }
            if link.blocked[1 - side] {
                return Some(Step::Unblock(pb, pa));
            }
            None
        })
    }

    /// Draws a step of a run without bursts, in which a fault can occur at any time.
    fn continuous(&mut self, cluster: &Cluster) -> Step {
        let profile = self.profile.clone();
        let mut roll = self.random.below(1000);
        let mut among = |share: usize| {
            let hit = roll < share;
            roll = roll.wrapping_sub(share);
            hit
        };
        let step = if among(profile.join) {
            Some(Step::Join(self.place(cluster), self.group()))
        } else if among(profile.leave) {
            self.leave(cluster)
        } else if among(2) {
            Some(Step::Cancel(self.place(cluster), self.random.below(8) as u8))
        } else if among(profile.cast) {
            Some(self.cast(cluster))
        } else if among(profile.link) {
            self.link(cluster)
        } else if among(profile.node) {
            self.node(cluster)
        } else if among(profile.time) {
            Some(Step::Time(self.random.between(1, profile.time_step) as u32))
        } else if among(25) {
            Some(Step::Timeout(self.place(cluster)))
        } else {
            self.progress(cluster)
        };
        step.unwrap_or_else(|| match self.random.one_in(3) {
            true => Step::Time(self.random.between(1, 40) as u32),
            false => Step::Timeout(self.place(cluster)),
        })
    }

    fn place(&mut self, cluster: &Cluster) -> Place {
        self.random.below(cluster.len()) as Place
    }

    fn group(&mut self) -> u16 {
        self.random.below(self.profile.groups) as u16
    }

    /// Picks a member to leave. Returns `None` if eight random groups have no member.
    fn leave(&mut self, cluster: &Cluster) -> Option<Step> {
        for _ in 0..8 {
            let group = self.group();
            let members = cluster.oracle().members(usize::from(group));
            if !members.is_empty() {
                let member = members[self.random.below(members.len())];
                return Some(Step::Leave(member.at.place as Place, group, self.random.below(256) as u8));
            }
        }
        None
    }

    /// Picks a broadcast, preferably to a group that has members.
    fn cast(&mut self, cluster: &Cluster) -> Step {
        let place = self.unreported(cluster).unwrap_or_else(|| self.place(cluster));
        let mut group = self.group();
        for _ in 0..3 {
            if !cluster.oracle().members(usize::from(group)).is_empty() {
                break;
            }
            group = self.group();
        }
        let kind = match self.random.below(16) {
            0 => CastKind::ExceptOwn,
            1 => CastKind::ExceptOther,
            2 => CastKind::AtMostOnce,
            3 => CastKind::OneNode,
            _ => CastKind::All,
        };
        Step::Cast(place, group, kind)
    }

    /// Picks a link, and a fault or the next step of its recovery. Returns `None` to leave the link alone.
    fn link(&mut self, cluster: &Cluster) -> Option<Step> {
        let nodes = cluster.len();
        if nodes < 2 {
            return None;
        }
        let a = self.random.below(nodes);
        let b = (a + self.random.between(1, nodes - 1)) % nodes;
        let aims_at_focus = self.profile.bursts && self.random.one_in(2);
        let (a, b) = match (aims_at_focus, self.random.one_in(2)) {
            (true, true) => self.focus,
            (true, false) => (self.focus.1, self.focus.0),
            (false, _) => (a, b),
        };
        if let Some(linked) = &cluster.linked {
            return self.connection_fault(linked, a, b);
        }
        let (link, side) = cluster.net().link(a, b);
        let pa = a as Place;
        let pb = b as Place;
        let lose = self.random.one_in(2);
        if link.old[side].is_some() {
            return Some(Step::Down { at: pa, of: pb, lose });
        }
        let restarted = cluster.node(a).is_some() && link.incarnations[side] != cluster.life(a).life;
        if link.closed() {
            let both = cluster.node(a).is_some() && cluster.node(b).is_some();
            return if both { Some(Step::Up(pa, pb)) } else { None };
        }
        match (link.ends[side], link.ends[1 - side]) {
            (End::Up, End::Waiting) if self.random.one_in(4) => Some(Step::Down { at: pa, of: pb, lose }),
            (End::Up, End::Waiting) => Some(Step::Up(pb, pa)),
            (End::Waiting, End::Up) => Some(Step::Up(pa, pb)),
            (End::Up, End::Gone) => Some(Step::Down { at: pa, of: pb, lose }),
            (End::Gone, End::Up) if restarted && self.random.one_in(2) => Some(Step::Up(pa, pb)),
            (End::Gone, End::Up) => Some(Step::Down { at: pb, of: pa, lose }),
            (End::Up, End::Up) if link.suspect[side] => match self.random.below(3) {
                0 => Some(Step::Down { at: pa, of: pb, lose }),
                _ => Some(Step::Resume { at: pa, of: pb }),
            },
            (End::Up, End::Up) if link.blocked[side] => match self.random.below(4) {
                0 => Some(Step::Down { at: pa, of: pb, lose }),
                1 => Some(Step::Suspect { at: pb, of: pa, blocked: true }),
                _ => Some(Step::Unblock(pa, pb)),
            },
            (End::Up, End::Up) if self.random.one_in(self.profile.link_fault) => match self.random.below(4) {
                0 => Some(Step::Suspect { at: pa, of: pb, blocked: self.random.one_in(2) }),
                1 => Some(Step::Block(pa, pb)),
                _ => Some(Step::Down { at: pa, of: pb, lose }),
            },
            _ => None,
        }
    }

    /// Picks a node, and starts, settles, crashes or drains it. Returns `None` to leave the node alone.
    fn node(&mut self, cluster: &Cluster) -> Option<Step> {
        let aims_at_focus = self.profile.bursts && self.random.one_in(2);
        let focus = if self.random.one_in(2) { self.focus.0 } else { self.focus.1 };
        let place = if aims_at_focus { focus as Place } else { self.place(cluster) };
        let at = usize::from(place);
        if cluster.node(at).is_none() {
            return Some(Step::Start(place));
        }
        if !cluster.is_settled(at) {
            return Some(Step::Settle(place));
        }
        if self.random.one_in(self.profile.crash) {
            if cluster.linked.is_some() {
                return Some(self.termination(place));
            }
            return Some(Step::Crash(place));
        }
        if self.random.one_in(self.profile.drain) && !cluster.is_drained(at) {
            return Some(Step::Drain(place));
        }
        None
    }

    /// Picks a delivery, a transmission or a work step. Returns `None` if none is enabled.
    pub(super) fn progress(&mut self, cluster: &Cluster) -> Option<Step> {
        let nodes = cluster.len();
        if self.random.one_in(6) {
            let first = self.random.below(nodes);
            for offset in 0..nodes {
                let place = (first + offset) % nodes;
                if cluster.has_work(place) {
                    return Some(Step::Work(place as Place));
                }
            }
        }
        if !self.profile.bursts && self.profile.lag > 0 && self.random.one_in(100) {
            let a = self.random.below(nodes);
            let b = self.random.below(nodes);
            self.lagging.clear();
            if a != b && self.random.below(8) < self.profile.lag {
                self.lagging.push((a, b));
            }
        }
        match self.frame(cluster) {
            Some(step) => Some(step),
            None => {
                if !matches!(self.phase, Phase::Burst { .. }) {
                    self.lagging.clear();
                }
                (0..nodes).find(|place| cluster.has_work(*place)).map(|place| Step::Work(place as Place))
            }
        }
    }

    /// Picks an enabled transmission, delivery or notice of capacity, searching from a random pair of places.
    fn frame(&mut self, cluster: &Cluster) -> Option<Step> {
        if cluster.linked.is_some() {
            return self.connection_step(cluster);
        }
        let nodes = cluster.len();
        let first = self.random.below(nodes * nodes);
        let lanes = self.random.below(3);
        let send_first = self.random.one_in(2);
        for offset in 0..nodes * nodes {
            let at = (first + offset) % (nodes * nodes);
            let a = at / nodes;
            let b = at % nodes;
            if a == b || self.lagging.contains(&(a, b)) {
                continue;
            }
            let (link, side) = cluster.net().link(a, b);
            if !link.open {
                continue;
            }
            if link.capacity_freed[side] {
                return Some(Step::Room(a as Place, b as Place));
            }
            let due = link.wake[side] && link.connected();
            if due && send_first {
                return Some(Step::Send(a as Place, b as Place));
            }
            for turn in 0..3 {
                let lane = Lane::ALL[(lanes + turn) % 3];
                if link.may_deliver(side, lane) {
                    return Some(Step::Deliver(a as Place, b as Place, lane));
                }
            }
            if due {
                return Some(Step::Send(a as Place, b as Place));
            }
        }
        None
    }
}
