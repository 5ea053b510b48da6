//! A witness's wait before it adopts a takeover's config, until the owners which that config leaves out know of it.
//!
//! If only the link between a primary and its successor is broken, the other nodes go on renewing the primary's read
//! lease. The successor commits nothing until they have all adopted its config, so they tell the primary first:
//!
//! ```text
//!   successor ── NewConfig ──▶ witness ── Known, Inquire ──▶ deposed primary, which stops serving
//!             ◀── Position ───         ◀────── Refuse ─────
//! ```
//!
//! The inquiry is for epoch 0, which every node refuses with its newest config. A witness that does not reach the
//! deposed primary need not wait, because it renews no lease either.

use super::follower::NewConfigArgs;
use super::message::ReplicaMessage;
use super::{Context, Replica};
use crate::cache::version::Epoch;
use crate::transport::Lane;
use crate::types::{Peer, VecSet};

/// A config that this node has yet to adopt.
#[derive(Debug)]
pub(super) struct Deposal {
    args: NewConfigArgs,
    /// The former owners that have not shown that they know the config.
    unaware: VecSet<Peer>,
    /// Those that have been told on their current links.
    told: VecSet<Peer>,
}

impl Deposal {
    pub(super) fn successor(&self) -> &Peer {
        &self.args.config.epoch.primary
    }

    /// Notes that the messages on the link to `peer` may have been lost.
    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        self.told.remove(peer);
    }

    /// Notes whether a message shows that its sender knows the config. A former owner that has learned of it may begin
    /// an inquiry before it answers. The config must then be adopted first, or each new one would be fenced in turn.
    pub(super) fn handle_message(&mut self, from: &Peer, message: &ReplicaMessage) {
        let newest = if let ReplicaMessage::Refuse { config, .. } = message {
            config.as_ref().map(|config| &config.epoch)
        } else if let ReplicaMessage::Inquire { known, .. } = message {
            known.as_ref()
        } else {
            None
        };
        if newest >= Some(&self.args.config.epoch) {
            self.unaware.remove(from);
        }
    }
}

impl Replica {
    /// Handles a `NewConfig`, unless it must wait for the owners that it deposes.
    pub(super) fn on_proposed_config(&mut self, from: &Peer, args: NewConfigArgs, ctx: Context<'_>) {
        self.deposal.take_if(|deposal| deposal.successor() == from);
        let config = &args.config;
        let is_takeover = !args.effective && self.promised.as_ref() == Some(&config.epoch);
        let is_deposed = |owner: &&Peer| !config.owners.contains(owner) && *owner != ctx.me;
        let unaware: VecSet<Peer> = config.before.iter().flatten().filter(is_deposed).cloned().collect();
        if is_takeover && ctx.config.needs_majority() && !unaware.is_empty() && args.is_sound(from) {
            self.deposal = Some(Box::new(Deposal { args, unaware, told: VecSet::new() }));
        } else {
            self.on_new_config(from, args, ctx);
        }
    }

    /// Tells the deposed owners of the waiting config, and adopts it once all that this node reaches know it.
    pub(super) fn advance_deposal(&mut self, ctx: Context<'_>) {
        let Some(mut deposal) = self.deposal.take() else { return };
        let awaited: Vec<Peer> =
            deposal.unaware.iter().filter(|owner| ctx.members.can_reach(owner)).cloned().collect();
        if awaited.is_empty() {
            let successor = deposal.successor().clone();
            let before = self.config().map(|config| config.epoch.counter);
            self.on_new_config(&successor, deposal.args, ctx);
            return self.follow_strides(before, Some(&successor), ctx);
        }
        for owner in &awaited {
            if deposal.told.insert(owner.clone()) {
                let config = deposal.args.config.clone();
                let attempt = Epoch::new(0, ctx.me.clone());
                self.send(owner, Lane::Control, ReplicaMessage::Known { config, effective: false });
                self.send(owner, Lane::Control, ReplicaMessage::Inquire { attempt, known: None });
            }
        }
        self.deposal = Some(deposal);
    }
}
