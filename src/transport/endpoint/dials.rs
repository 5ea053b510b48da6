//! Dial scheduling: at most one attempt per node at a time, with exponential backoff and jitter.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::runtime::timing::Backoff;
use crate::transport::link::Time;
use crate::types::{NodeId, VecMap};

/// The wait after a refused handshake, which only a change of configuration or membership can cure. It is shorter than
/// the default wait of a starting node, so that a restarted peer is dialled before it believes that it is alone.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(2);
/// The limit on tracked names. When it is reached, all backoffs are forgotten, so some nodes are redialled
/// early.
const MAX_NAMES: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct Dials {
    names: VecMap<NodeId, Dial>,
}

#[derive(Debug, Default)]
struct Dial {
    in_progress: bool,
    backoff: Backoff,
    not_before: Time,
}

impl Dials {
    /// Begins an attempt and returns `true`, unless one is in progress or the node is backing off.
    pub(super) fn begin(&mut self, node: &NodeId, now: Time) -> bool {
        if self.names.len() >= MAX_NAMES && !self.names.contains_key(node) {
            self.names.retain(|_, dial| dial.in_progress);
        }
        let dial = self.names.entry(node.clone()).or_default();
        if dial.in_progress || now < dial.not_before {
            return false;
        }
        dial.in_progress = true;
        true
    }

    /// Ends an attempt and schedules the next. `seed` seeds the jitter and differs between the dialling nodes, so their
    /// retries do not coincide. The backoff is cut to `max_wait`.
    pub(super) fn end(&mut self, node: &NodeId, now: Time, seed: u64, max_wait: Duration) {
        let Some(dial) = self.names.get_mut(node) else { return };
        dial.in_progress = false;
        let random = xxh3_64_with_seed(node.as_bytes(), seed.wrapping_add(dial.backoff.failures().into()));
        let wait = dial.backoff.fail_with_jitter(random).min(max_wait);
        dial.not_before = dial.not_before.max(now + wait);
    }

    /// Records that an attempt was refused. Names that were never dialled are ignored, so that an incoming
    /// connection cannot grow the table.
    pub(super) fn refused(&mut self, node: &NodeId, now: Time) {
        if let Some(dial) = self.names.get_mut(node) {
            dial.not_before = now + REFUSAL_BACKOFF;
        }
    }

    /// Resets the backoff of `node`, because a link to it has been established or has resumed.
    pub(super) fn linked(&mut self, node: &NodeId) {
        if let Some(dial) = self.names.get_mut(node) {
            dial.backoff = Backoff::default();
            dial.not_before = Time::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_each_attempt_and_resets_on_a_link() {
        let (mut dials, node) = (Dials::default(), NodeId::new("n").unwrap());
        let mut now = Time::ZERO;
        let mut waits = Vec::new();
        for _ in 0..12 {
            assert!(dials.begin(&node, now));
            assert!(!dials.begin(&node, now), "one attempt at a time");
            dials.end(&node, now, 7, Duration::MAX);
            let began = now;
            while !dials.begin(&node, now) {
                now += Duration::from_millis(1);
            }
            waits.push(now - began);
            dials.names.get_mut(&node).unwrap().in_progress = false;
        }
        assert_eq!(waits[0], Duration::ZERO);
        for (failed, wait) in (1..).zip(&waits[1..]) {
            let whole = Duration::from_secs(1).min(Duration::from_millis(5) * (1 << failed));
            let whole_tick = whole + Duration::from_millis(1);
            assert!(*wait >= whole * 3 / 4 && *wait <= whole_tick, "{waits:?}");
        }
        dials.linked(&node);
        assert!(dials.begin(&node, now));
        dials.end(&node, now, 7, Duration::MAX);
        assert!(dials.begin(&node, now), "the first retry after a link is immediate");
    }

    #[test]
    fn refused_dials_back_off_and_tracked_names_are_bounded() {
        let mut dials = Dials::default();
        let name = |number: usize| NodeId::new(format!("n{number}")).unwrap();
        dials.refused(&name(0), Time::ZERO);
        assert!(dials.names.is_empty(), "a name that was never dialled is not tracked");
        assert!(dials.begin(&name(0), Time::ZERO));
        dials.refused(&name(0), Time::ZERO);
        dials.end(&name(0), Time::ZERO, 7, Duration::MAX);
        assert!(!dials.begin(&name(0), REFUSAL_BACKOFF / 2));
        assert!(dials.begin(&name(0), REFUSAL_BACKOFF));
        for number in 1..MAX_NAMES * 2 {
            assert!(dials.begin(&name(number), REFUSAL_BACKOFF));
            dials.end(&name(number), REFUSAL_BACKOFF, 7, Duration::MAX);
        }
        assert!(dials.names.len() <= MAX_NAMES);
        assert!(!dials.begin(&name(0), REFUSAL_BACKOFF), "an attempt in progress survives eviction");
    }
}
