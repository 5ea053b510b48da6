//! Probes, which ask a seed again although it has already led to this node or to a linked one.
//!
//! One answer does not show that an address or a name always leads to the same node. Behind a load balancer or a
//! rotating DNS record, nodes that start together pair off at random, and would remain separate clusters. Only the
//! address that a linked node advertises is known to be that node's.
//!
//! Each round probes one address and one name, in turn, so the rate does not depend on the number of seeds. After
//! [`OPEN_ROUNDS`] only the *shared* ones are probed, which have led to two live nodes. They reunite the sides of a
//! split that has outlasted `forget_after`.

use std::time::Duration;

use super::plan::MAX_DIALS;
use super::random::Random;
use super::{Action, Address, AddressBook, Entry, Source, Target, Time};
use crate::timing::exponential;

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
    /// Whether the last round is repeated at once, as half of them are at random. Jitter alone leaves nodes taking
    /// turns, and a round-robin balancer can then send each to its own cluster every time.
    repeats: bool,
    /// `None` until there is something to probe.
    due: Option<Time>,
}

impl ProbeSchedule {
    /// Returns whether a node that is alone has probed too little to conclude that a seed is its own address.
    pub(super) fn is_early(&self) -> bool {
        self.rounds < START_ROUNDS
    }

    /// Returns the number of the round that begins now, if one does.
    fn poll(&mut self, now: Time, random: &mut Random) -> Option<usize> {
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

impl AddressBook {
    /// Returns whether the last answer at this address came from the local node or from a linked one.
    pub(super) fn leads_to_live_node(&self, entry: &Entry) -> bool {
        entry.own || entry.node.as_ref().is_some_and(|node| self.is_linked(node))
    }

    /// Returns whether a seed's name needs no retry: it leads to a node that is linked or about to link, or to the
    /// local node while that has peers.
    pub(super) fn is_found(&self, source: &Source) -> bool {
        source.addresses.iter().filter_map(|address| self.entries.get(address)).any(|entry| {
            let is_held = entry.node.as_ref().is_some_and(|node| self.is_linked_or_pending(node));
            is_held || (entry.own && !self.is_alone())
        })
    }

    /// Starts the probes that are due. Returns the time of the next round, if there is anything to probe.
    pub(super) fn plan_probes(&mut self) -> Option<Time> {
        // The schedule pauses while a probe is in progress or no dial may start, so that a slow dial cannot use up
        // the rounds. The result of that dial runs the planning again.
        let is_probing = self.entries.values().any(|entry| entry.probing);
        let dials = self.entries.values().filter(|entry| entry.dialling).count();
        if is_probing || dials >= MAX_DIALS {
            return None;
        }
        let addresses = self.addresses_to_probe();
        let names = self.names_to_probe();
        if addresses.is_empty() && names.is_empty() {
            return None;
        }
        let Some(round) = self.probes.poll(self.now, &mut self.random) else { return self.probes.due };
        if let Some(address) = in_turn(&addresses, round)
            && let Some(entry) = self.entries.get_mut(address)
        {
            entry.dialling = true;
            entry.probing = true;
            self.stats.dials += 1;
            self.actions.push_back(Action::Dial(Target {
                address: address.clone(),
                node: None,
                is_probe: true,
            }));
        }
        if let Some(source) = in_turn(&names, round).and_then(|index| self.sources.get_mut(*index)) {
            source.due = None;
            self.actions.push_back(Action::Resolve(source.name.clone()));
        }
        self.probes.due
    }

    fn addresses_to_probe(&self) -> Vec<Address> {
        let is_alone = self.is_alone();
        let is_open = self.probes.rounds < OPEN_ROUNDS;
        let mut addresses = Vec::new();
        for (address, entry) in &self.entries {
            let node = entry.node.as_ref().and_then(|node| self.nodes.get(node));
            let is_advertised = node.is_some_and(|node| node.peer_address.as_ref() == Some(address));
            if entry.dialling || is_advertised || !self.leads_to_live_node(entry) {
                continue;
            }
            let is_configured =
                entry.seed || self.sources.iter().any(|source| source.addresses.contains(address));
            if (is_configured && (is_open || entry.shared)) || (entry.own && is_alone) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Returns indices into `sources`. Names that [`AddressBook::plan_lookups`] repeats anyway are left out.
    fn names_to_probe(&self) -> Vec<usize> {
        let is_open = self.probes.rounds < OPEN_ROUNDS;
        let mut names = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            let is_idle_seed = source.every.is_none() && source.due.is_some() && self.is_found(source);
            if is_idle_seed && (is_open || source.shared) {
                names.push(index);
            }
        }
        names
    }
}

fn in_turn<T>(candidates: &[T], round: usize) -> Option<&T> {
    candidates.get(round.checked_rem(candidates.len())?)
}
