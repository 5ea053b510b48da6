//! The keys of one partition that a minority has started without their states.
//!
//! A heal ranks whole lines of owners. But the winning line lacks the states that were moving when the network split.
//! So such a state replaces its key's substitute, until a majority has called that.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cache::Term;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Substitutes(BTreeMap<Term, u64>);

impl Substitutes {
    pub(super) fn includes(&self, key: &Term) -> bool {
        self.0.contains_key(key)
    }

    /// If the key's actor is a substitute, returns the token of the ownership under which it began without a state.
    pub(super) fn since(&self, key: &Term) -> Option<u64> {
        self.0.get(key).copied()
    }

    pub(super) fn set(&mut self, key: &Term, since: Option<u64>) {
        match since {
            Some(token) => self.0.insert(key.clone(), token),
            None => self.0.remove(key),
        };
    }
}
