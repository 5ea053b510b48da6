//! The part of the scheduler for runs with link layers: traffic and faults on raw connections.

use super::cluster::Cluster;
use super::links::LinkLayers;
use super::schedule::Scheduler;
use super::step::{LinkStep, Place, Seen, Step};
use crate::testing::kit::End;

impl Scheduler {
    /// Picks an enabled step between two link layers, or between a link layer and its node.
    pub(super) fn connection_step(&mut self, cluster: &Cluster) -> Option<Step> {
        let linked = cluster.linked.as_ref()?;
        let nodes = cluster.len();
        let first = self.random.below(nodes * nodes);
        let order = self.random.below(4);
        for offset in 0..nodes * nodes {
            let at = (first + offset) % (nodes * nodes);
            let a = at / nodes;
            let b = at % nodes;
            let pa = a as Place;
            let pb = b as Place;
            if a == b {
                // Usually defer the report, so that other steps can come first.
                if linked.is_pending(a) && self.random.one_in(4) {
                    return Some(Step::Link(LinkStep::Report(pa)));
                }
                if linked.is_due(a, cluster.now()) {
                    return Some(Step::Link(LinkStep::Tick(pa)));
                }
                continue;
            }
            let (link, side) = cluster.net().link(a, b);
            if link.capacity_freed[side] {
                return Some(Step::Room(pa, pb));
            }
            let sends = link.wake[side] && link.ends[side] == End::Up;
            if sends && order > 1 {
                return Some(Step::Send(pa, pb));
            }
            if self.lagging.contains(&(a, b)) || linked.is_pending(b) {
                continue;
            }
            let ready = linked.pipes.ready(a, b);
            if ready > 0 {
                let nth = self.random.below(ready) as u8;
                let later = self.random.one_in(4);
                return Some(Step::Link(LinkStep::Carry { from: pa, to: pb, nth, later }));
            }
            if sends {
                return Some(Step::Send(pa, pb));
            }
            if linked.may_dial(a, b, cluster.now()) {
                return Some(Step::Link(LinkStep::Dial(pa, pb)));
            }
        }
        let pending = (0..nodes).find(|place| linked.is_pending(*place))?;
        Some(Step::Link(LinkStep::Report(pending as Place)))
    }

    /// Picks a fault between two places, or the repair of one.
    pub(super) fn connection_fault(&mut self, linked: &LinkLayers, a: usize, b: usize) -> Option<Step> {
        let pa = a as Place;
        let pb = b as Place;
        let nth = self.random.below(4) as u8;
        let keep = [0, 0, 1, 3, 250][self.random.below(5)];
        if linked.pipes.is_held(a, b) && self.random.one_in(2) {
            return Some(Step::Link(LinkStep::Release(pa, pb)));
        }
        if linked.pipes.is_cut(a, b) {
            let mend = self.random.one_in(2);
            return if mend { Some(Step::Link(LinkStep::Mend(pa, pb))) } else { None };
        }
        if !self.random.one_in(self.profile.link_fault) {
            return None;
        }
        let step = match self.random.below(16) {
            0..=3 => LinkStep::Break { at: pa, of: pb, nth, keep, seen: Seen::Both },
            4 | 5 => LinkStep::Break { at: pa, of: pb, nth, keep, seen: Seen::One },
            6 => LinkStep::Break { at: pa, of: pb, nth, keep, seen: Seen::Nobody },
            7 | 8 => {
                let seen = [Seen::Both, Seen::One, Seen::One, Seen::Nobody][self.random.below(4)];
                LinkStep::Cut { at: pa, of: pb, seen }
            }
            9 | 10 => LinkStep::Hold(pa, pb),
            11 => LinkStep::Drop { from: pa, to: pb, nth },
            12 => LinkStep::Repeat { from: pa, to: pb, nth },
            13 => LinkStep::Disconnect(pa, pb),
            _ => LinkStep::Dial(pa, pb),
        };
        Some(Step::Link(step))
    }

    /// Picks the way in which a node ends: an orderly shutdown, a silent disappearance or a crash.
    pub(super) fn termination(&mut self, place: Place) -> Step {
        match self.random.below(4) {
            0 => Step::Link(LinkStep::Stop(place)),
            1 => Step::Link(LinkStep::Vanish(place)),
            _ => Step::Crash(place),
        }
    }

    /// Half of the time, picks a node whose link layer has unreported effects. A send from such a node is the
    /// hard case, because the node may address a session that has already ended.
    pub(super) fn unreported(&mut self, cluster: &Cluster) -> Option<Place> {
        let linked = cluster.linked.as_ref()?;
        let pending = (0..cluster.len()).find(|place| linked.is_pending(*place))?;
        if self.random.one_in(2) { Some(pending as Place) } else { None }
    }

    /// Picks a step that releases a stalled direction or repairs a cut.
    pub(super) fn repair_connection(cluster: &Cluster, linked: &LinkLayers) -> Option<Step> {
        cluster.net().pairs().find_map(|(a, b)| {
            let pa = a as Place;
            let pb = b as Place;
            if linked.pipes.is_held(a, b) {
                return Some(Step::Link(LinkStep::Release(pa, pb)));
            }
            if linked.pipes.is_held(b, a) {
                return Some(Step::Link(LinkStep::Release(pb, pa)));
            }
            if linked.pipes.is_cut(a, b) {
                return Some(Step::Link(LinkStep::Mend(pa, pb)));
            }
            None
        })
    }

    /// Advances time while the mesh is incomplete, because only a timeout detects a silent connection.
    pub(super) fn wait(&mut self, cluster: &Cluster) -> Option<Step> {
        if cluster.linked.is_none() || cluster.is_meshed() {
            return None;
        }
        Some(Step::Time(self.random.between(1, 60) as u32))
    }
}
