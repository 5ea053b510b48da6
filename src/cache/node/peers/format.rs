//! The marker of the data format, which ends the options in every `Hello` that this node sends.
//!
//! A shard that starts without the marker adopts it for good when it receives one. It refuses to do so while it shares
//! the cache with a node that cannot read the format, and then takes the marker for a conflicting option.
//!
//! # Invariants
//! * The marker is always sent, with its exact text, because 0.2.0 refuses a peer without it. Only a history
//!   that has adopted the [next format](super::log_format) sends another.
//! * A peer starts to participate only with a `Hello` that has the marker.
//! * A peer has refused the marker only if it answers twice without it. An answer does not name the `Hello` that it
//!   answers, and the announcement of a drain looks like one.

use super::{Hello, PeerState, PeerUpdate, Peers};
use crate::cache::config::{CacheConfig, CacheTerms};
use crate::types::Peer;

/// The name and the value of the marker. Peers compare both, so the text is part of the protocol.
pub(super) const MARKER: (&str, &str) = ("data format", "2 (needs a release after 0.1.0)");
/// The format of a peer that has refused the marker, as shown in the error.
const REFUSED: &str = "1 (shared with a node of an outdated release)";

/// Adds the marker to a node's options.
pub(crate) fn marked(mut terms: CacheTerms) -> CacheTerms {
    terms.0.push((MARKER.0.into(), MARKER.1.into()));
    terms
}

impl PeerState {
    /// Records a `Hello` without the marker. Returns `true` if it repeats an earlier answer, and so answers the marker.
    /// The announcement of a drain differs from the answer before it.
    fn confirms_refusal(&mut self, hello: &Hello) -> bool {
        let answer = (hello.opening, hello.draining);
        hello.heard && self.unmarked_answer.replace(answer) == Some(answer)
    }
}

impl Peers {
    /// Handles a `Hello`. A newcomer that lacks only the marker is greeted again, until it adopts or refuses it.
    pub(super) fn handle_marked_hello(
        &mut self,
        from: &Peer,
        mut hello: Hello,
        config: &CacheConfig,
    ) -> PeerUpdate {
        let marker = hello.terms.0.pop_if(|(name, value)| (name.as_str(), value.as_str()) == MARKER);
        let is_new = self.opening_of(from) != Some(hello.opening);
        if marker.is_none() && is_new && self.disagreement(from, &hello, config).is_none() {
            let Some(known) = self.known.get_mut(from) else { return PeerUpdate::default() };
            if !known.confirms_refusal(&hello) {
                return PeerUpdate {
                    reply: Some(self.hello(config.terms(), false)),
                    ..PeerUpdate::default()
                };
            }
            hello.terms.0.push((MARKER.0.into(), REFUSED.into()));
        }
        self.handle_screened_hello(from, hello, config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::node::message::CacheMessage;
    use crate::cache::node::tests::{config, peer};

    fn unmarked(heard: bool, draining: bool) -> Hello {
        Hello { terms: config().terms(), shards: 1, opening: 1, draining, heard }
    }

    /// Returns a shard that has asked its peer "b" to adopt the marker, once for each of `hellos`.
    fn greeted_after(hellos: impl IntoIterator<Item = Hello>) -> Peers {
        let mut peers = Peers::new(peer("a"), 1, 1);
        peers.handle_up(&peer("b"), None, &config());
        for hello in hellos {
            let update = peers.handle_hello(&peer("b"), hello, &config());
            assert!(!update.up && !update.changed && update.mismatch.is_none(), "{update:?}");
            let Some(CacheMessage::Hello { terms, heard: false, .. }) = update.reply else {
                panic!("{update:?}")
            };
            assert_eq!(terms, marked(config().terms()));
        }
        peers
    }

    // Catches: refusing a shard for its first greeting, or taking the announcement of a drain for an answer.
    #[test]
    fn a_peer_participates_once_it_has_adopted_the_marker() {
        let mut peers = greeted_after([unmarked(false, false), unmarked(true, false), unmarked(true, true)]);
        let adopted = Hello { terms: marked(config().terms()), ..unmarked(true, true) };
        let update = peers.handle_hello(&peer("b"), adopted, &config());
        assert!(update.up && update.mismatch.is_none(), "{update:?}");
    }

    // Catches: sharing data with a shard that keeps the first format, or greeting it without end.
    #[test]
    fn a_peer_that_answers_twice_without_the_marker_has_other_options() {
        let mut peers = greeted_after([unmarked(false, false), unmarked(true, false)]);
        let update = peers.handle_hello(&peer("b"), unmarked(true, false), &config());
        assert!(!update.up && update.mismatch.unwrap().to_string().contains("data format"));
        assert!(!peers.may_take_part(&peer("b")));
    }
}
