//! Data format 3, in which a history keeps its logs in their [own storage](crate::cache::logs).
//!
//! A shard *adopts* the format for good once it and all other participants agree that no node of release 0.2.0 can have a
//! replica, or when it follows a peer that has adopted it. Its `Hello` then has another [marker](super::format), which
//! 0.2.0 takes for a conflicting option.
//!
//! # Invariants
//! * A shard that has adopted the format gains no participant that lacks it.
//! * The format never parts two participants. The one that hears of it follows, even if it has yet to notice that the
//!   last old node has left.
//! * While its view or its links have a node of 0.2.0, a shard refuses any other peer with the format, and says so. That
//!   shuts out a node which has started alone, until the last old node has left.

use super::format::MARKER;
use super::{Hello, PeerUpdate, Peers};
use crate::cache::config::{CacheConfig, CacheTerms};
use crate::cache::error::CacheError;
use crate::cache::node::message::CacheMessage;
use crate::cache::partition::PartitionId;
use crate::types::Peer;

/// The value of the marker. Peers compare it, so the text is part of the protocol.
const ADOPTED: &str = "3 (needs a release after 0.2.0)";
/// The format of a peer that cannot adopt it, as shown in the error.
const REFUSED: &str = "2 (shared with a node of release 0.2.0)";

fn ends_with(terms: &CacheTerms, format: &str) -> bool {
    terms.0.last().is_some_and(|(name, value)| name == MARKER.0 && value == format)
}

fn set_format(terms: &mut CacheTerms, format: &str) {
    if let Some((_, value)) = terms.0.last_mut() {
        format.clone_into(value);
    }
}

impl Hello {
    fn has_log_format(&self) -> bool {
        ends_with(&self.terms, ADOPTED)
    }
}

impl Peers {
    #[inline]
    pub(in crate::cache::node) fn has_log_format(&self) -> bool {
        self.has_log_format
    }

    /// Returns `true` if this node and all other participants have adopted the format.
    pub(in crate::cache::node) fn all_have_log_format(&self) -> bool {
        let has_adopted = |peer| self.known.get(peer).is_some_and(|known| known.has_log_format);
        self.has_log_format && self.participants().all(|peer| *peer == self.me || has_adopted(peer))
    }

    /// Returns `true` if the view or the links have a node of release 0.2.0.
    pub(in crate::cache::node) fn sees_older_release(&self) -> bool {
        self.of_older_release.iter().any(|peer| self.known.contains_key(peer))
    }

    /// Returns the error for a command that needs the format, which this node has yet to adopt.
    pub(in crate::cache::node) fn lack_of_log_format(&self, partition: PartitionId) -> CacheError {
        if !self.has_older_release() {
            return CacheError::NotActive { partition };
        }
        let nodes = self.of_older_release.iter().map(|peer| peer.node.clone()).collect();
        CacheError::NeedsUpgrade { feature: "publishing at an offset".to_owned(), nodes }
    }

    /// Returns `true` if the last `Hello` of some peer had the format.
    pub(in crate::cache::node) fn has_heard_of_log_format(&self) -> bool {
        self.known.values().any(|known| known.has_log_format)
    }

    /// Returns `true` if this node must adopt the format before it handles `hello`.
    pub(in crate::cache::node) fn must_follow(&self, from: &Peer, hello: &Hello) -> bool {
        hello.has_log_format() && (self.opening_of(from) == Some(hello.opening) || !self.sees_older_release())
    }

    /// Adopts the format, unless this node cannot or already has. Returns the greetings that announce it.
    pub(in crate::cache::node) fn adopt_log_format(
        &mut self,
        config: &CacheConfig,
    ) -> Option<Vec<(Peer, CacheMessage)>> {
        if self.has_log_format || !config.logs.has_own_storage {
            return None;
        }
        self.has_log_format = true;
        Some(self.greet_again(config))
    }

    /// Handles a `Hello`, after [`Self::adopt_log_format`] if this node [must follow](Self::must_follow).
    pub(in crate::cache::node) fn handle_hello(
        &mut self,
        from: &Peer,
        mut hello: Hello,
        config: &CacheConfig,
    ) -> PeerUpdate {
        let has_adopted = hello.has_log_format();
        if let Some(known) = self.known.get_mut(from) {
            known.has_log_format = has_adopted;
        }
        if has_adopted && !self.has_log_format {
            let mut refusal = self.hello(config.terms(), true);
            if let CacheMessage::Hello { terms, .. } = &mut refusal {
                set_format(terms, REFUSED);
            }
            return PeerUpdate { reply: Some(refusal), ..self.handle_screened_hello(from, hello, config) };
        }
        if has_adopted {
            set_format(&mut hello.terms, MARKER.1);
        } else if self.has_log_format && ends_with(&hello.terms, MARKER.1) {
            if self.is_of_older_release(from) {
                set_format(&mut hello.terms, REFUSED);
            } else if self.opening_of(from) != Some(hello.opening) {
                // The peer answers with the format or with a refusal.
                return PeerUpdate {
                    reply: Some(self.hello(config.terms(), false)),
                    ..PeerUpdate::default()
                };
            }
        }
        self.handle_marked_hello(from, hello, config)
    }

    /// Returns the options for this node's `Hello`, with the marker of its format.
    pub(super) fn with_format(&self, terms: CacheTerms) -> CacheTerms {
        let mut terms = super::marked(terms);
        if self.has_log_format {
            set_format(&mut terms, ADOPTED);
        }
        terms
    }
}
