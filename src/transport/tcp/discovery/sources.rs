//! The seed names and DNS names: when each is looked up, and the addresses that it last resolved to.
//!
//! A DNS name is looked up at a fixed interval. A seed's name is retried only while it leads to no node, or the
//! node waits for more seeds. Apart from that it is probed at a falling rate, in case it is a rotating record. Each
//! `is_found` parameter tells whether one address leads to a node.

use std::time::Duration;

use super::outputs::Outputs;
use super::redial::Redial;
use super::{Action, Address, Time};
use crate::runtime::timing::earliest;
use crate::types::VecSet;

/// Minimum interval between successful lookups of a DNS name.
const MIN_DNS_INTERVAL: Duration = Duration::from_millis(100);

/// A seed name or DNS name, with its lookup schedule and its latest addresses.
#[derive(Debug, Default)]
struct Source {
    name: String,
    /// The lookup interval; `None` for a seed.
    every: Option<Duration>,
    /// The time of the next lookup; `None` while one is in progress.
    due: Option<Time>,
    failures: u32,
    /// Whether at least one lookup has finished, successfully or not.
    tried: bool,
    /// Whether the latest lookup returned the local node's advertised address.
    own: bool,
    /// Whether the answer has changed while the previous one still led to a linked node, as with a rotating record.
    /// Such a name is probed indefinitely.
    shared: bool,
    addresses: VecSet<Address>,
}

impl Source {
    fn is_seed(&self) -> bool {
        self.every.is_none()
    }

    /// Returns whether this is a seed's name that leads to a node, and so needs no retry.
    fn is_found_seed(&self, is_found: impl Fn(&Address) -> bool) -> bool {
        self.is_seed() && self.addresses.iter().any(is_found)
    }

    fn begin_lookup(&mut self, outputs: &mut Outputs) {
        self.due = None;
        outputs.push(Action::Resolve(self.name.clone()));
    }
}

/// The result of a lookup.
pub(super) struct Answer {
    /// The addresses that can be dialled. Empty if the lookup failed.
    pub(super) addresses: VecSet<Address>,
    /// Whether the name also resolved to the advertised address.
    pub(super) includes_own: bool,
}

/// All configured names, in the order of the configuration.
#[derive(Debug, Default)]
pub(super) struct Sources(Vec<Source>);

// Getters.
impl Sources {
    /// Returns whether the latest answer for any name includes `address`.
    pub(super) fn contains(&self, address: &Address) -> bool {
        self.0.iter().any(|source| source.addresses.contains(address))
    }

    /// Returns whether `address` is of another IP family than `advertise`, and its name also has an address of that
    /// family. The two then probably lead to the same node, which may listen on only one of them.
    pub(super) fn is_second_family(&self, address: &Address, advertise: &Address) -> bool {
        let family = |address: &Address| address.socket().map(|socket| socket.is_ipv4());
        let is_own_family = |address: &Address| family(address) == family(advertise);
        let mut names = self.0.iter().filter(|source| source.addresses.contains(address));
        !is_own_family(address)
            && names.any(|source| source.own || source.addresses.iter().any(is_own_family))
    }

    /// Returns whether the latest answer for any name includes the advertised address.
    pub(super) fn include_own(&self) -> bool {
        self.0.iter().any(|source| source.own)
    }

    /// Returns whether every name has been looked up, successfully or not.
    pub(super) fn all_tried(&self) -> bool {
        self.0.iter().all(|source| source.tried)
    }

    /// Returns the names that have resolved to no address, not even the advertised one.
    pub(super) fn unresolved(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(|source| source.addresses.is_empty() && !source.own)
            .map(|source| source.name.as_str())
    }

    /// Returns the indices of the seed names that a round of probes may look up. Names that
    /// [`Sources::start_due_lookups`] repeats anyway are left out. Unless `every_seed` is set, so are those that have
    /// only led to one node.
    pub(super) fn to_probe(&self, every_seed: bool, is_found: impl Fn(&Address) -> bool) -> Vec<usize> {
        let mut names = Vec::new();
        for (index, source) in self.0.iter().enumerate() {
            let is_idle_seed = source.due.is_some() && source.is_found_seed(&is_found);
            if is_idle_seed && (every_seed || source.shared) {
                names.push(index);
            }
        }
        names
    }
}

// Inputs and commands.
impl Sources {
    /// Adds a DNS name with its lookup interval, or a seed's name if `every` is `None`.
    pub(super) fn add(&mut self, name: String, every: Option<Duration>) {
        if !self.0.iter().any(|source| source.name == name && source.every == every) {
            let every = every.map(|every| every.max(MIN_DNS_INTERVAL));
            self.0.push(Source { name, every, due: Some(Time::ZERO), ..Source::default() });
        }
    }

    /// Schedules the first lookup of every name.
    pub(super) fn start(&mut self, now: Time) {
        for source in &mut self.0 {
            source.due = Some(now);
        }
    }

    /// Records the result of a lookup and schedules the next one. A retry waits at most `max_delay`.
    pub(super) fn handle_resolved(
        &mut self,
        name: &str,
        answer: &Answer,
        is_found: impl Fn(&Address) -> bool,
        max_delay: Duration,
        redial: &mut Redial,
        now: Time,
    ) {
        let failed = answer.addresses.is_empty();
        let was_found =
            self.0.iter().any(|source| source.name == name && source.addresses.iter().any(&is_found));
        for source in self.0.iter_mut().filter(|source| source.name == name && source.due.is_none()) {
            source.tried = true;
            source.own = answer.includes_own;
            // a failed lookup keeps the previous addresses
            if !failed {
                source.shared |= was_found && source.addresses != answer.addresses;
                source.addresses.clone_from(&answer.addresses);
            }
            // a seed's name backs off even after success, because it is looked up only while no node behind it is
            // linked
            source.failures = if failed || source.is_seed() { source.failures.saturating_add(1) } else { 0 };
            let backoff = redial.backoff(source.failures);
            let delay = match (source.every, failed) {
                (Some(every), false) => every,
                (Some(every), true) => backoff.min(every).min(max_delay),
                (None, _) => backoff.min(max_delay),
            };
            source.due = Some(now + delay);
        }
    }

    /// Resets the backoff of the seed names after a link was lost, because they may resolve to other addresses by now.
    pub(super) fn retry_seeds_soon(&mut self, redial: &mut Redial, now: Time) {
        for source in self.0.iter_mut().filter(|source| source.is_seed()) {
            source.failures = 0;
            let soon = now + redial.short_wait();
            source.due = source.due.map(|due| due.min(soon));
        }
    }

    /// Starts the lookups that are due. Returns the time of the next one.
    pub(super) fn start_due_lookups(
        &mut self,
        is_found: impl Fn(&Address) -> bool,
        outputs: &mut Outputs,
        now: Time,
    ) -> Option<Time> {
        let mut next = None;
        for source in &mut self.0 {
            let Some(due) = source.due else { continue };
            if source.is_found_seed(&is_found) {
                continue;
            }
            if due <= now {
                source.begin_lookup(outputs);
            } else {
                next = earliest(next, Some(due));
            }
        }
        next
    }

    /// Starts a lookup of a name that [`Sources::to_probe`] has returned.
    pub(super) fn probe(&mut self, index: usize, outputs: &mut Outputs) {
        if let Some(source) = self.0.get_mut(index) {
            source.begin_lookup(outputs);
        }
    }
}
