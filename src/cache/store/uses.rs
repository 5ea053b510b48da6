//! The exchange of the eviction policy's marks between replicas, so that each knows the keys in use on any of them.

use super::Store;
use super::eviction::{MAIN, UNREPORTED, USES};
use super::slot::Slot;
use crate::cache::term::Term;

/// A key with its use count in the two lowest bits. Bit 4 is set if the key is in the main queue.
pub(crate) type KeyUse = (Term, u8);

/// An upper bound on the wire size of a [`KeyUse`] in addition to its key, in bytes.
const USE_BYTES: usize = 5;

impl Store {
    /// Returns the marks that have changed since they were last returned: about `max_bytes` of them, and at least one.
    pub(crate) fn take_uses(&mut self, max_bytes: usize) -> Vec<KeyUse> {
        let (mut uses, mut bytes) = (Vec::new(), 0);
        let Some(policy) = &mut self.policy else { return uses };
        policy.drain_unreported(|id, mark| {
            let Some(slot) = self.slots.at(id).filter(|slot| !matches!(slot, Slot::Deleted { .. })) else {
                return true;
            };
            bytes += self.slots.key(id).len() + USE_BYTES;
            let fits = bytes <= max_bytes || uses.is_empty();
            if fits {
                uses.push((slot.decode_key(self.key_field), mark & (USES | MAIN)));
            }
            fits
        });
        uses
    }

    /// Makes [`Store::take_uses`] return every key in use again.
    pub(crate) fn repeat_uses(&self) {
        self.policy.iter().for_each(|policy| policy.repeat_reports());
    }

    /// Adopts another replica's marks for the keys that this one has.
    ///
    /// A primary only raises its marks, and passes that on. A backup also lowers them, unless it has uses to report.
    /// Its next read of the key is then a change again, and so reaches the primary.
    pub(crate) fn adopt_uses(&mut self, uses: &[KeyUse], is_primary: bool) {
        let policy = self.policy.take().unwrap_or_else(|| self.start_policy());
        for (key, theirs) in uses {
            let Some(id) = self.slots.find_term(key) else { continue };
            let ours = policy.mark(id);
            let raised = (ours & !USES) | (ours & USES).max(theirs & USES) | (theirs & MAIN);
            let mark = match is_primary {
                true if raised != ours => raised | UNREPORTED,
                false if ours & UNREPORTED == 0 => (ours & !(USES | MAIN)) | (theirs & (USES | MAIN)),
                true | false => raised,
            };
            policy.set_mark(id, mark);
        }
        self.policy = Some(policy);
    }
}
