//! The schedule of probes. A probe dials or resolves a seed again, although the seed has already led to this node or to
//! a linked one.
//!
//! One answer does not show that an address or a name always leads to the same node. Behind a load balancer or a
//! rotating DNS record, nodes that start together pair off at random, and would remain separate clusters. Only the
//! address that a linked node advertises is known to be that node's.
//!
//! Each round probes one address and one name, in turn, so the rate does not depend on the number of seeds. After
//! [`OPEN_ROUNDS`] rounds, only the seeds that have led to two live nodes are probed. Those probes reunite the sides of
//! a network partition that has lasted so long (`forget_after`) that they have forgotten each other's addresses.

use std::time::Duration;

use super::Time;
use super::random::Random;
use crate::runtime::timing::exponential;

/// The wait before the first round. It doubles after every second round, which gives 16 rounds in 26 s. Two nodes
/// behind a random balancer, the worst case, miss each other in all of them with a probability below 4^-16.
const FIRST_WAIT: Duration = Duration::from_millis(50);
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The rounds that probe every seed. They take 51 to 104 s, so that a cached DNS answer can expire.
const OPEN_ROUNDS: u32 = 20;
/// The rounds for which a starting node waits if its seed has led only to itself. They take up to 300 ms.
const START_ROUNDS: u32 = 3;

/// The times of the rounds. The default value begins at the highest rate.
#[derive(Debug, Default)]
pub(super) struct ProbeSchedule {
    rounds: u32,
    /// Whether the last round is repeated after the shortest wait, as a random half of the rounds are. With jitter
    /// alone, the nodes would keep dialling in the same order, and a round-robin balancer could send each to its own
    /// cluster every time.
    repeats: bool,
    /// `None` until there is something to probe.
    due: Option<Time>,
}

impl ProbeSchedule {
    /// Returns whether a node that is alone has probed too little to conclude that a seed is its own address.
    pub(super) fn is_early(&self) -> bool {
        self.rounds < START_ROUNDS
    }

    /// Returns whether every seed is still probed, and not only those that have led to two live nodes.
    pub(super) fn probes_every_seed(&self) -> bool {
        self.rounds < OPEN_ROUNDS
    }

    /// Returns the time of the next round.
    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }

    /// Returns the number of the round that begins now, if one does, and schedules the next round.
    pub(super) fn poll(&mut self, now: Time, random: &mut Random) -> Option<usize> {
        let is_due = self.due.take_if(|due| *due <= now).is_some();
        if is_due {
            if !self.repeats {
                self.rounds = self.rounds.saturating_add(1);
            }
            self.repeats = !self.repeats && random.next() & 1 == 1;
        }
        if self.due.is_none() {
            let backoff = exponential(FIRST_WAIT, MAX_WAIT, self.rounds / 2 + 1);
            let wait = if self.repeats { FIRST_WAIT } else { backoff };
            self.due = Some(now + random.jitter(wait));
        }
        if is_due { Some(self.rounds as usize) } else { None }
    }
}
