//! The jittered waits before a dial or a lookup is repeated.
//!
//! A session that has lost its connection can resume only for a short time.

use std::time::Duration;

use super::random::Random;
use super::{Address, DiscoveryOptions};
use crate::runtime::timing::exponential;
use crate::types::{NodeId, VecSet};

/// The longest backoff after a loopback address has not answered. Such dials cost little, and a node without seeds waits
/// for them when it starts.
pub(crate) const LOOPBACK_REDIAL_CAP: Duration = Duration::from_millis(200);

/// Chooses the waits. A node without a session is dialled with exponential backoff, and one whose session can still
/// resume at a fixed short interval.
#[derive(Debug)]
pub(super) struct Redial {
    base: Duration,
    cap: Duration,
    resume_interval: Duration,
    /// The nodes whose session has lost its connection and can still resume.
    resuming: VecSet<NodeId>,
    random: Random,
}

impl Redial {
    pub(super) fn new(options: &DiscoveryOptions, resume_interval: Duration, random: Random) -> Self {
        Self {
            base: options.redial_base,
            cap: options.redial_cap,
            resume_interval,
            resuming: VecSet::new(),
            random,
        }
    }

    /// Returns whether the session with `node` has lost its connection and can still resume.
    pub(super) fn is_resuming(&self, node: &NodeId) -> bool {
        self.resuming.contains(node)
    }

    /// Records whether the session with `node` is waiting to resume. Returns `true` if that is a change.
    pub(super) fn set_resuming(&mut self, node: &NodeId, is_resuming: bool) -> bool {
        if is_resuming { self.resuming.insert(node.clone()) } else { self.resuming.remove(node) }
    }

    /// Draws the wait after `failures` consecutive failures. Zero counts as one.
    pub(super) fn backoff(&mut self, failures: u32) -> Duration {
        self.random.jitter(exponential(self.base, self.cap, failures.max(1)))
    }

    /// Draws the wait before `address` is dialled again. `has_answered` is true if a node was there at the last dial.
    pub(super) fn dial_backoff(&mut self, address: &Address, has_answered: bool, failures: u32) -> Duration {
        let wait = self.backoff(failures);
        if address.is_loopback() && !has_answered { wait.min(LOOPBACK_REDIAL_CAP) } else { wait }
    }

    /// Draws a wait below `redial_base`, so that nodes which react to the same event do not all dial at once.
    pub(super) fn short_wait(&mut self) -> Duration {
        self.random.up_to(self.base)
    }

    /// Returns the longest wait between the dials of a node whose session can still resume.
    pub(super) fn resume_interval(&self) -> Duration {
        self.resume_interval
    }

    /// Draws the wait between the dials of a node whose session can still resume.
    pub(super) fn resume_wait(&mut self) -> Duration {
        self.random.jitter(self.resume_interval)
    }

    /// Lends the generator to the probe schedule, so that one seed determines all of discovery's timing.
    pub(super) fn random(&mut self) -> &mut Random {
        &mut self.random
    }
}
