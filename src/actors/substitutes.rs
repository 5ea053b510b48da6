//! The keys of one partition that a minority has started without their states.
//!
//! A heal ranks whole lines of owners. But the winning line lacks the states that were moving when the network split.
//! So such a state replaces its key's substitute, until a majority has called that.

use std::collections::BTreeSet;

use crate::cache::Term;
use crate::owners::host::Host;

pub(super) struct Substitutes {
    partition: u32,
    keys: BTreeSet<Term>,
}

impl Substitutes {
    pub(super) fn new(partition: u32, keys: BTreeSet<Term>) -> Self {
        Self { partition, keys }
    }

    pub(super) fn includes(&self, key: &Term) -> bool {
        self.keys.contains(key)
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

    /// Makes a substitute final if this call is a majority's, and no heal is in progress.
    pub(super) fn handle_call(&mut self, host: &Host, key: &Term) {
        if !self.includes(key) {
            return;
        }
        if !host.runs_as_minority(self.partition)
            && !host.may_regain_states(self.partition, host.driver.node.me())
        {
            self.keys.remove(key);
        }
    }

    pub(super) fn into_keys(self) -> BTreeSet<Term> {
        self.keys
    }
}
