//! The work that no publisher or subscriber asks for: expiry, eviction, and the listing of the logs.

use std::time::Duration;

use super::Planner;
use crate::cache::logs::operation::{ITEM_BYTES, Trim};
use crate::cache::logs::storage::Log;
use crate::cache::logs::{BATCH_BYTES, BATCH_LEN, Logs, Operation, Victim};
use crate::types::Group;

/// How long a log remembers its end after its last message could have expired.
const EMPTY_LOG_TTL: Duration = Duration::from_secs(7 * 86_400);
/// An empty log that is in use counts as the youngest for this long. Its followers check it twice in that time.
const SPARED_TIME: Duration = Duration::from_secs(65);
/// The most logs that one page of a listing visits.
const LISTING_LEN: usize = 4096;

/// Some evicted messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Evicted {
    pub(crate) count: u64,
    /// The sum of their ages.
    pub(crate) age_ms: u64,
}

impl Planner<'_> {
    /// Plans to trim some expired messages, and to drop some empty logs that have been idle for long.
    pub(crate) fn expire(&self) -> Option<Operation> {
        let idle_since = self.age_limit().expired.minus(EMPTY_LOG_TTL);
        let expiry = |(name, log): (&Group, &Log)| {
            let drop = (log.len() == 0 && log.time() <= idle_since).then_some(Trim::Drop);
            Some((name.clone(), log.floor_within(self.age_limit()).map(Trim::Floor).or(drop)?))
        };
        let mut wire_len = 0;
        let fits = |(name, _): &(Group, Trim)| {
            let has_space = wire_len < BATCH_BYTES;
            wire_len += ITEM_BYTES + name.as_bytes().len();
            has_space
        };
        let expired = self.logs.classes().flat_map(|class| class.map_while(expiry));
        let trims = Vec::from_iter(expired.take(BATCH_LEN).take_while(fits));
        if trims.is_empty() { None } else { Some(Operation::Trim(trims)) }
    }

    /// Plans to record that a follower has checked these logs. A read does not count as a use, or a flood of short
    /// subscriptions would rank with the lasting ones.
    pub(crate) fn note_uses(&self, names: &[Group]) -> Option<Operation> {
        let is_unused = |name: &&Group| self.logs.get(name).is_some_and(|log| !log.is_used());
        let unused = Vec::from_iter(names.iter().filter(is_unused).cloned());
        if unused.is_empty() { None } else { Some(Operation::Use(unused)) }
    }

    /// Plans the eviction of `victims`, which any replica may have chosen. The operation may be empty. A backup still
    /// needs it, as the answer to its request. Adds its messages to `evicted`.
    pub(crate) fn evict(&self, victims: &[(Group, Victim)], evicted: &mut Evicted) -> Operation {
        let mut trims = Vec::new();
        for (name, victim) in victims.iter().take(BATCH_LEN) {
            let Some(log) = self.logs.get(name) else { continue };
            let trim = match *victim {
                Victim::Messages(mark) if log.extent().contains(mark) && mark.offset > log.extent().floor => {
                    for entry in log.entries_from(0).take_while(|entry| entry.offset <= mark.offset) {
                        let age_ms = u64::try_from(self.now.since(entry.time)).unwrap_or(0);
                        evicted.count += 1;
                        evicted.age_ms = evicted.age_ms.saturating_add(age_ms);
                    }
                    Trim::Floor(mark.offset)
                }
                Victim::Log { seq } if seq == log.seq() && log.is_used() => {
                    Trim::Renew(self.now.plus(SPARED_TIME))
                }
                Victim::Log { seq } if seq == log.seq() && log.len() == 0 => Trim::Drop,
                Victim::Messages(_) | Victim::Log { .. } => continue,
            };
            trims.push((name.clone(), trim));
        }
        Operation::Trim(trims)
    }
}

impl Logs {
    /// Visits some logs after the one named `after`. Returns those that have had a message since they were last
    /// cleared, and the last one visited unless that is the last of all.
    pub(crate) fn list(&self, after: Option<&Group>) -> (Vec<&Group>, Option<&Group>) {
        let mut names = Vec::new();
        let mut bytes = 0;
        for (index, (name, log)) in self.after(after).enumerate() {
            if log.extent().last > 0 {
                bytes += name.as_bytes().len();
                names.push(name);
            }
            if index + 1 == LISTING_LEN || bytes >= BATCH_BYTES {
                return (names, Some(name));
            }
        }
        (names, None)
    }
}
