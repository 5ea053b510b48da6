//! The keys of one partition that a minority has started without their states.
//!
//! A heal ranks whole lines of owners. But the winning line lacks the states that were moving when the network split.
//! So such a state replaces its key's substitute, until a majority has called that. Nor does a substitute's end count
//! against such a state.

use std::collections::BTreeSet;

use super::directory::{Appendix, KeySet};
use crate::cache::Term;
use crate::owners::host::Host;

pub(super) struct Substitutes {
    partition: u32,
    keys: BTreeSet<Term>,
    /// See [`Appendix::ended_apart`].
    ended: KeySet,
}

impl Substitutes {
    pub(super) fn new(partition: u32, keys: BTreeSet<Term>, ended: KeySet) -> Self {
        Self { partition, keys, ended }
    }

    pub(super) fn includes(&self, key: &Term) -> bool {
        self.keys.contains(key)
    }

    pub(super) fn may_have_ended(&self, key: &Term) -> bool {
        self.ended.includes(key)
    }

    pub(super) fn set_ended(&mut self, key: &Term, has_ended: bool) {
        self.ended.set(key, has_ended);
    }

    pub(super) fn set(&mut self, key: &Term, is_substitute: bool) {
        if is_substitute {
            self.keys.insert(key.clone());
        } else {
            self.keys.remove(key);
        }
    }

    /// Handles a key that continues without a state which another node may have.
    pub(super) fn handle_loss(&mut self, host: &Host, key: &Term) {
        if host.runs_as_minority(self.partition) {
            self.keys.insert(key.clone());
        }
    }

    /// Makes a substitute final if this call is a majority's.
    pub(super) fn handle_call(&mut self, host: &Host, key: &Term) {
        if self.includes(key) && !host.runs_as_minority(self.partition) {
            self.keys.remove(key);
            // Its end will go unrecorded, and its former holder may repeat the offer.
            self.ended.set(key, true);
        }
    }

    pub(super) fn into_appendix(self) -> Appendix {
        Appendix { substitutes: self.keys, ended_apart: self.ended, ..Appendix::default() }
    }
}
