//! The switch to the data format that release 0.1.0 cannot read, and the exclusion of such nodes after it.
//!
//! A shard in the new format adds a marker to the options in its `Hello`. An upgraded node removes the marker
//! and switches too. A node of release 0.1.0 sees an option that it does not have, and reports a mismatch.
//!
//! # Invariants
//! * The switch is permanent, and spreads to every node that agrees on the other options.
//! * It does not spread from a newcomer to a node that shares the cache with an old one: the newcomer switched
//!   without knowing the cluster. The two then differ as in any other option, and the larger group wins.
//! * After it, a peer that is known to be old does not participate, and a `Hello` without the marker waits
//!   until its sender's capabilities are known.
//! * An upgraded peer has refused the switch only if it answers twice without the marker. An answer does not name
//!   the `Hello` that it answers, so the first may be to the one that this node sent before its own switch.

use std::time::Duration;

use super::{Announcement, Hello, PeerState, PeerUpdate, Peers};
use crate::cache::config::{CacheConfig, CacheTerms};
use crate::cache::error::CacheError;
use crate::cache::node::CacheNode;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

/// The name and the value of the marker. Release 0.1.0 shows both in its error.
const MARKER: (&str, &str) = ("data format", "2 (needs a release after 0.1.0)");
/// The format of an upgraded node that has refused the switch, as shown in the error.
const REFUSED: &str = "1 (shared with a node of release 0.1.0)";

impl PeerState {
    /// Records a `Hello` without the marker. Returns `true` if it repeats an earlier answer, and so answers the marker.
    /// The announcement of a drain looks like an answer, but differs from the one before it.
    fn confirms_refusal(&mut self, hello: &Hello) -> bool {
        let answer = (hello.opening, hello.draining);
        hello.heard && self.unmarked_answer.replace(answer) == Some(answer)
    }
}

impl Peers {
    /// Adds the marker to this node's options if the shard is in the new format.
    pub(super) fn marked(&self, mut terms: CacheTerms) -> CacheTerms {
        terms.0.extend(self.new_format.then(|| (MARKER.0.into(), MARKER.1.into())));
        terms
    }

    /// Returns the error for a peer that cannot read this shard's data.
    pub(super) fn format_mismatch(&self, peer: &Peer, config: &CacheConfig) -> Option<CacheError> {
        (self.new_format && self.has(peer, Capability::CacheCommands) == Some(false)).then(|| {
            CacheError::ConfigMismatch {
                name: config.name.clone(),
                option: MARKER.0.into(),
                here: MARKER.1.into(),
                there: "1".into(),
                peer: peer.clone(),
            }
        })
    }

    fn has_old_participant(&self) -> bool {
        let is_old = |peer: &Peer| self.has(peer, Capability::CacheCommands) == Some(false);
        self.known.keys().any(|peer| self.opening_of(peer).is_some() && is_old(peer))
    }

    /// Notes an old peer that has the cache open, and excludes it if the shard is in the new format.
    fn check_release(&mut self, peer: &Peer, config: &CacheConfig) -> Option<PeerUpdate> {
        let opening = self.opening_of(peer)?;
        self.met_old_release |= self.has(peer, Capability::CacheCommands) == Some(false);
        let mismatch = Some(self.format_mismatch(peer, config)?);
        let known = self.known.get_mut(peer)?;
        let down = known.is_up();
        known.announced = Announcement::Differs { opening };
        known.mismatch.clone_from(&mismatch);
        Some(PeerUpdate { down, changed: true, mismatch, ..PeerUpdate::default() })
    }
}

impl CacheNode {
    /// Returns `true` if the shard is in the old format and has been shared with a node of release 0.1.0.
    pub(crate) fn is_mid_upgrade(&self) -> bool {
        self.peers.met_old_release && !self.peers.new_format
    }

    /// Returns `Ok(true)` if the format can be switched, and `Ok(false)` while there may be participants that
    /// this node does not know.
    ///
    /// # Errors
    /// [`CacheError::NeedsUpgrade`], which names `feature`, if a participant is old, and
    /// [`CacheError::ConfigMismatch`] if this node does not share the cluster's options.
    pub(crate) fn may_switch_format(&self, feature: &str) -> Result<bool, CacheError> {
        if let Some(error) = &self.outvoted {
            return Err(error.clone());
        }
        let is_majority = self.members.live.len() * 2 > self.config.expected_nodes.unwrap_or(0);
        Ok(self.peers.new_format || (self.is_upgraded(feature)? && self.members.complete && is_majority))
    }

    /// Switches to the new format, tells the peers, and excludes the old ones.
    pub(crate) fn switch_format(&mut self, now: Duration) {
        if self.closed || std::mem::replace(&mut self.peers.new_format, true) {
            return;
        }
        for (peer, hello) in self.peers.greet_again(&self.config) {
            self.send(peer, Lane::Control, hello);
        }
        for peer in self.peers.known.keys().cloned().collect::<Vec<_>>() {
            self.release_learned(&peer, now);
        }
        self.changed = true;
        self.settle(now);
    }

    pub(in crate::cache::node) fn handle_hello(&mut self, from: &Peer, mut hello: Hello, now: Duration) {
        let marked =
            hello.terms.0.pop_if(|(name, value)| (name.as_str(), value.as_str()) == MARKER).is_some();
        let agrees = self.peers.disagreement(from, &hello, &self.config).is_none()
            || self.config.differs_only_in_limits(&hello.terms);
        let is_new = self.peers.opening_of(from) != Some(hello.opening);
        if marked && agrees {
            if is_new && !self.peers.new_format && self.peers.has_old_participant() {
                return self.refuse_new_format(from, hello, now);
            }
            self.switch_format(now);
        }
        let unmarked = self.peers.new_format && !marked;
        let Some(known) = self.peers.known.get_mut(from) else { return };
        if unmarked && known.capabilities.is_none() {
            known.deferred = Some(hello);
            return;
        }
        known.deferred = None;
        let is_upgraded = known.capabilities.is_some_and(|theirs| theirs.has(Capability::CacheCommands));
        if unmarked && agrees && is_new && is_upgraded {
            // The peer's answer to the marker shows whether it has switched or refused.
            if !known.confirms_refusal(&hello) {
                let greeting = self.peers.hello(self.config.terms(), false);
                return self.send(from.clone(), Lane::Control, greeting);
            }
            hello.terms.0.push((MARKER.0.into(), REFUSED.into()));
        }
        let update = self.peers.handle_hello(from, hello, &self.config);
        self.apply_peer_update(from, update, now);
        self.check_release(from, now);
    }

    /// Treats a newcomer's marker as a conflicting option, and keeps its `Hello` in case this shard switches later.
    fn refuse_new_format(&mut self, from: &Peer, mut hello: Hello, now: Duration) {
        hello.terms.0.push((MARKER.0.into(), MARKER.1.into()));
        let update = self.peers.handle_hello(from, hello.clone(), &self.config);
        if let Some(known) = self.peers.known.get_mut(from) {
            // The peer has refused this node in turn, so the handshake must be repeated then.
            (known.has_our_hello, known.deferred) = (false, Some(Hello { heard: false, ..hello }));
        }
        self.apply_peer_update(from, update, now);
    }

    /// Handles a peer's deferred `Hello`, and excludes the peer if it is too old.
    pub(in crate::cache::node) fn release_learned(&mut self, peer: &Peer, now: Duration) {
        match self.peers.known.get_mut(peer).and_then(|known| known.deferred.take()) {
            Some(hello) => self.handle_hello(peer, hello, now),
            None => self.check_release(peer, now),
        }
    }

    fn check_release(&mut self, peer: &Peer, now: Duration) {
        if let Some(update) = self.peers.check_release(peer, &self.config) {
            self.apply_peer_update(peer, update, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::node::tests::{Net, SECOND, config};
    use crate::cache::replica::CacheEvent;

    fn disagreements(net: &Net) -> Vec<String> {
        let describe = |(node, event): &(Peer, CacheEvent)| match event {
            CacheEvent::Disagrees { error } => Some(format!("{node}: {error}")),
            _ => None,
        };
        net.events.iter().filter_map(describe).collect()
    }

    // Catches: taking the answer to a `Hello` from before the switch for a refusal of the marker.
    #[test]
    #[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
    fn equal_nodes_agree_wherever_the_switch_falls_in_their_handshakes() {
        let names = ["a", "b", "c"];
        for seed in 0..48 {
            let mut net = Net::new(seed);
            net.delay_capabilities = seed % 2 == 1;
            for name in names {
                net.open(name, &config());
            }
            net.see(&names);
            for _ in 0..seed / 4 {
                net.deliver_one();
            }
            net.with("a", CacheNode::switch_format);
            net.run_for(SECOND);
            net.learn_capabilities();
            assert_eq!(disagreements(&net), [""; 0], "seed {seed}");
            for name in names {
                let node = net.node(name);
                assert!(node.peers.new_format, "seed {seed}");
                assert_eq!(node.peers.up().count(), 2, "seed {seed}");
            }
        }
    }

    // Catches: taking the announcement of a drain for a second answer.
    #[test]
    fn a_peer_that_drains_during_the_handshake_has_not_refused() {
        let mut net = Net::new(1);
        net.open("a", &config());
        net.open("b", &config());
        net.see(&["a", "b"]);
        let [a, b] = ["a", "b"].map(|name| net.node(name).me().clone());
        net.deliver_queued(&a, &b);
        net.with("a", CacheNode::switch_format);
        net.with("b", CacheNode::drain);
        net.run_for(SECOND);
        assert_eq!(disagreements(&net), [""; 0]);
        assert!(net.node("a").peers.is_draining(&b));
    }
}
