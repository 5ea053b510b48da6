//! Fault injection for the in-memory network.
//!
//! Rules stack: every rule that matches a packet applies, in the order in which the rules were added. All
//! random choices come from one seeded generator.

use std::ops::Range;
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::time::Instant;

use super::connection::DeliveryOrder;
use crate::transport::Lane;
use crate::types::{NodeId, VecMap};

/// Identifies a rule for [`Network::remove_rule`](super::Network::remove_rule).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleId(pub(super) u64);

/// A fault to apply to packets. Random choices are drawn from the network's seed.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// Delays each packet by a random duration in this range, preserving their order.
    Delay(Range<Duration>),
    /// Delays each packet by a random duration in this range, preserving order only within a lane. A frame
    /// may overtake frames of other lanes.
    Reorder(Range<Duration>),
    /// Delivers a frame twice.
    Duplicate {
        /// The probability per frame, from 0 to 100.
        percent: u8,
    },
    /// Drops a frame or an acknowledgement without breaking the connection, which a real connection must
    /// never do. The link layer detects a missing frame, reconnects and retransmits it.
    Lose {
        /// The probability per packet, from 0 to 100.
        percent: u8,
    },
}

#[derive(Debug)]
struct Rule {
    id: RuleId,
    /// The sender to match. Here and in `to`, `None` matches every node.
    from: Option<NodeId>,
    to: Option<NodeId>,
    fault: Fault,
}

/// The active rules and their random generator.
#[derive(Debug)]
pub(super) struct Faults {
    rules: Vec<Rule>,
    /// The rule that `set_delay` installed for each direction.
    delays: VecMap<(NodeId, NodeId), RuleId>,
    last: u64,
    rng: SplitMix64,
}

/// The outcome for one packet: how many copies arrive (0 if it is lost), and when.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) copies: u8,
    pub(super) due: Option<Instant>,
}

impl Faults {
    pub(super) fn new(seed: u64) -> Self {
        Self { rules: Vec::new(), delays: VecMap::new(), last: 0, rng: SplitMix64::seed_from_u64(seed) }
    }

    pub(super) fn add(&mut self, from: Option<NodeId>, to: Option<NodeId>, fault: Fault) -> RuleId {
        self.last += 1;
        let id = RuleId(self.last);
        self.rules.push(Rule { id, from, to, fault });
        id
    }

    /// Replaces the delay that this method last set for the direction. An empty range only removes it.
    pub(super) fn set_delay(&mut self, from: NodeId, to: NodeId, range: Range<Duration>) {
        if let Some(old) = self.delays.remove(&(from.clone(), to.clone())) {
            self.remove(old);
        }
        if !range.is_empty() {
            let id = self.add(Some(from.clone()), Some(to.clone()), Fault::Delay(range));
            self.delays.insert((from, to), id);
        }
    }

    pub(super) fn remove(&mut self, id: RuleId) {
        self.rules.retain(|rule| rule.id != id);
    }

    pub(super) fn clear(&mut self) {
        self.rules.clear();
    }

    /// Applies the matching rules to one packet. `lane` is `None` for a control message or a close, and
    /// `order` is the ordering state of this direction of the connection.
    pub(super) fn apply(
        &mut self,
        (from, to): (&NodeId, &NodeId),
        lane: Option<Lane>,
        acknowledgement: bool,
        order: &mut DeliveryOrder,
        now: Instant,
    ) -> Outcome {
        let mut copies = 1;
        let mut delay = Duration::ZERO;
        let mut reorder = false;
        let matches = |name: &Option<NodeId>, node: &NodeId| name.as_ref().is_none_or(|name| name == node);
        for rule in &self.rules {
            if !matches(&rule.from, from) || !matches(&rule.to, to) {
                continue;
            }
            match &rule.fault {
                Fault::Delay(range) => delay += draw(&mut self.rng, range),
                Fault::Reorder(range) => {
                    delay += draw(&mut self.rng, range);
                    reorder = true;
                }
                Fault::Duplicate { percent } => {
                    if lane.is_some() && copies > 0 && self.rng.next_u64() % 100 < u64::from(*percent) {
                        copies += 1;
                    }
                }
                Fault::Lose { percent } => {
                    let may_be_lost = lane.is_some() || acknowledgement;
                    if may_be_lost && self.rng.next_u64() % 100 < u64::from(*percent) {
                        copies = 0;
                    }
                }
            }
        }
        if copies == 0 {
            return Outcome { copies, due: None };
        }
        let ordered_within = if reorder { lane } else { None };
        Outcome { copies, due: Some(order.due(now + delay, ordered_within)) }
    }
}

fn draw(rng: &mut SplitMix64, range: &Range<Duration>) -> Duration {
    let width = range.end.saturating_sub(range.start).as_micros() as u64;
    range.start + Duration::from_micros(rng.next_u64() % width.max(1))
}
