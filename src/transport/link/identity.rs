//! The local node's side of the handshake: its name, its incarnation, and the parameters that a peer must share.
//!
//! A starting node raises its incarnation if a peer has already seen it, but only until the first session begins or the
//! transport exposes the number.

use super::Refusal;
use super::packet::Hello;
use crate::transport::Terms;
use crate::types::{Incarnation, Peer};

/// The contents of the local node's `Hello`.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    me: Peer,
    /// True once the incarnation in `me` can no longer change.
    fixed: bool,
    terms: Terms,
    max_frame: u64,
}

impl Identity {
    pub(super) fn new(me: Peer, terms: Terms, max_frame: usize) -> Self {
        Self { me, fixed: false, terms, max_frame: u64::try_from(max_frame).unwrap_or(u64::MAX) }
    }

    #[inline]
    pub(super) fn me(&self) -> &Peer {
        &self.me
    }

    /// Returns `true` once the incarnation can no longer change.
    pub(super) fn is_fixed(&self) -> bool {
        self.fixed
    }

    /// Fixes the incarnation.
    pub(super) fn fix(&mut self) {
        self.fixed = true;
    }

    /// Picks an incarnation above both the current one and `known`, which a peer remembers for this name.
    pub(super) fn raise_above(&mut self, known: Incarnation) {
        self.me.incarnation = self.me.incarnation.max(known).next();
    }

    pub(super) fn hello(&self) -> Hello {
        Hello {
            terms: self.terms.clone(),
            peer: self.me.clone(),
            fixed: self.fixed,
            max_frame: self.max_frame,
        }
    }

    /// Returns the refusal for the first of the peer's parameters that differs from the local one. `terms` holds the
    /// protocol version, the scope (the cluster's name) and the number of ring tokens per node.
    pub(super) fn mismatch(&self, terms: &Terms, max_frame: u64) -> Option<Refusal> {
        let ours = &self.terms;
        if terms.protocol != ours.protocol {
            return Some(Refusal::Protocol { theirs: terms.protocol, ours: ours.protocol });
        }
        if terms.scope != ours.scope {
            return Some(Refusal::Scope { theirs: terms.scope.clone(), ours: ours.scope.clone() });
        }
        if terms.vnodes != ours.vnodes {
            return Some(Refusal::Vnodes { theirs: terms.vnodes, ours: ours.vnodes });
        }
        if max_frame != self.max_frame {
            return Some(Refusal::MaxFrame { theirs: max_frame, ours: self.max_frame });
        }
        None
    }

    /// Returns the refusal for an excluded peer. Every release understands it, and logs that its protocol is too old.
    pub(super) fn exclusion(&self) -> Refusal {
        Refusal::Protocol { theirs: self.terms.protocol, ours: self.terms.protocol.saturating_add(1) }
    }

    /// Describes a refusal for logs and errors, as "this node has ..., the peer ...". Either end may have refused, so
    /// the local value is found by comparison.
    pub(super) fn describe(&self, refusal: &Refusal) -> String {
        fn differs<T: PartialEq + std::fmt::Debug>(option: &str, own: &T, both: [&T; 2]) -> String {
            let other = if both[0] == own { both[1] } else { both[0] };
            format!("{option} mismatch: this node has {own:?}, the peer {other:?}")
        }
        match refusal {
            Refusal::Scope { theirs, ours } => differs("scope", &self.terms.scope, [theirs, ours]),
            Refusal::Vnodes { theirs, ours } => differs("`vnodes`", &self.terms.vnodes, [theirs, ours]),
            Refusal::MaxFrame { theirs, ours } => differs("`max_frame`", &self.max_frame, [theirs, ours]),
            Refusal::Protocol { .. }
            | Refusal::LinkVersion { .. }
            | Refusal::Superseded { .. }
            | Refusal::Known { .. } => refusal.to_string(),
        }
    }
}
