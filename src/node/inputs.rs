//! Dispatches the transport's reports, control messages and timers to the node's components.

use super::claims::ShardOutput;
use super::effect::Effects;
use super::incoming::ReceivedChunk;
use super::message::Message;
use super::relay::Wire;
use super::{Node, Time};
use crate::types::Peer;

impl<M: Clone> Node<M> {
    /// Starts draining: the node refuses joins and gives up its tokens on the hash ring, so that the other nodes take
    /// over the groups that it routes. Irreversible.
    pub fn drain(&self, now: Time) {
        self.step(now, |coordinator, step| coordinator.drain(step));
    }

    /// Handles a new connection. Once this returns, broadcasts from this node reach the peer.
    ///
    /// A connected earlier incarnation of the peer is treated as down. The call is ignored if the same or a
    /// later incarnation is already connected.
    pub fn handle_peer_up(&self, peer: Peer, wire: &mut impl Wire, now: Time) {
        let earlier = self
            .coordinator
            .with(|coordinator| coordinator.peers().get(&peer.node).map(|record| record.peer.clone()));
        match earlier {
            Some(earlier) if earlier.incarnation >= peer.incarnation => return,
            Some(earlier) => self.handle_peer_down(&earlier, wire, now),
            None => {}
        }
        if peer.node == self.me.node {
            self.step(now, |coordinator, step| coordinator.supersede(&peer, step));
            return;
        }
        // Create the relay link first: a thread that sees the peer in the published state must be able to
        // send to it.
        self.relay.with(|relay| relay.handle_peer_up(&peer, wire));
        let slot = u32::try_from(self.slots.next()).unwrap_or(u32::MAX);
        self.step(now, |coordinator, step| {
            // The peer's outbox must exist before the peer can become a router, because a join queues its claim (the
            // registration of its group) there.
            self.outboxes.with(|outboxes| outboxes.open(&peer, slot));
            coordinator.handle_peer_up(&peer, slot, step);
        });
    }

    /// Handles a link that has stopped making progress. The peer stays in the view and its queued frames are
    /// kept.
    pub fn handle_peer_suspect(&self, peer: &Peer, wire: &mut impl Wire, now: Time) {
        self.step(now, |coordinator, step| coordinator.handle_suspect(peer, true, step));
        self.relay.with(|relay| relay.handle_peer_suspect(peer, wire));
    }

    /// Handles the recovery of a suspect link that lost no frames.
    pub fn handle_peer_resumed(&self, peer: &Peer, wire: &mut impl Wire, now: Time) {
        self.relay.with(|relay| relay.handle_peer_resumed(peer, wire));
        self.step(now, |coordinator, step| coordinator.handle_suspect(peer, false, step));
    }

    /// Handles the loss of a peer: invalidates its rows in the routing table and its agreement with this node's view,
    /// and drops the messages queued for it.
    pub fn handle_peer_down(&self, peer: &Peer, wire: &mut impl Wire, now: Time) {
        self.step(now, |coordinator, step| {
            // One store publishes both the lost connection and the status, so a reader never sees `Ready`
            // together with a table that lacks this peer's rows.
            coordinator.handle_peer_down(peer, step);
            self.outboxes.with(|outboxes| outboxes.close(peer));
        });
        self.relay.with(|relay| relay.remove_link(peer, wire));
    }

    /// Records that the transport has tried every known address. The node accepts joins from now on.
    pub fn handle_discovery_settled(&self, now: Time) {
        self.step(now, |coordinator, step| coordinator.settle(step));
    }

    /// Handles a control-lane or bulk-lane message. It is ignored if `from` is not connected, except for
    /// [`Message::Members`] and [`Message::Superseded`].
    pub fn handle_message(&self, from: &Peer, message: Message, wire: &mut impl Wire, now: Time) {
        match message {
            Message::Leaving { round } => {
                self.step(now, |coordinator, step| coordinator.handle_leaving(from, round, step))
            }
            Message::LeavingAck { round } => {
                self.step(now, |coordinator, step| coordinator.handle_leaving_ack(from, round, step));
            }
            Message::Announce { version, hash } => {
                self.step(now, |coordinator, step| coordinator.handle_agreement(from, hash, version, step));
            }
            Message::Heartbeat { version, hash, draining, digest } => self.step(now, |coordinator, step| {
                if draining {
                    coordinator.handle_draining(from, step);
                }
                coordinator.handle_heartbeat(from, version, hash, &digest, step);
            }),
            Message::Draining => self.step(now, |coordinator, step| coordinator.handle_draining(from, step)),
            Message::Data { round, kind, index, last, groups } => {
                self.handle_data(from, ReceivedChunk { round, kind, index, last, groups }, now);
            }
            Message::DataAck { round, chunks, complete } => {
                self.step(now, |coordinator, step| {
                    coordinator.handle_data_ack(from, round, chunks, complete, step)
                });
            }
            Message::Claims { call, claims } => self.handle_claims(from, call, &claims, now),
            Message::ClaimsAck { calls } => self.handle_claims_ack(from, &calls, now),
            Message::Retract { version, groups } => self.handle_retract(from, version, &groups, now),
            Message::RetractAck { versions } => self.handle_retract_ack(from, &versions, now),
            Message::NotHeld { groups } => {
                if let Some(slot) = self.slot_of(from) {
                    for (group, version) in &groups {
                        self.write_row(group, slot, *version, false, now);
                    }
                }
            }
            Message::RepairRequest { hash, buckets } => self.handle_repair_request(from, hash, buckets),
            Message::Members { view } => {
                self.step(now, |coordinator, step| coordinator.handle_members(from, &view, step))
            }
            Message::Superseded { by } => {
                self.step(now, |coordinator, step| coordinator.supersede(&by, step))
            }
            Message::Progress(progress) => {
                self.relay.with(|relay| relay.handle_progress(from, progress, wire));
            }
        }
    }

    /// Runs the timers: retransmissions, expiries, retraction flushes, sweeps and heartbeats. Call it every
    /// [`Settings::tick`](super::Settings::tick); it is cheap when no timer is due.
    pub fn handle_timeout(&self, wire: &mut impl Wire, now: Time) {
        let settings = &self.settings;
        let due = self.maintenance.with(|maintenance| maintenance.handle_timeout(settings, now));
        if due.background_work {
            self.effects.with(Effects::work);
        }
        self.step(now, |coordinator, step| {
            if due.singleton {
                coordinator.settle(step);
            }
            coordinator.handle_timeout(step);
        });
        for shard in &self.claims {
            let mut output = ShardOutput::default();
            shard.with(|shard| {
                let published = self.published.load();
                let ctx = self.context(&published, now);
                shard.handle_timeout(&ctx, &mut output);
                if due.flush {
                    shard.flush(&ctx, &mut output);
                }
                self.queue_events(&mut output);
            });
            self.apply_output(output);
        }
        let pending = self.outboxes.with(|outboxes| outboxes.handle_timeout(now, settings.rpc_timeout));
        self.effects.with(|effects| {
            for peer in &pending {
                effects.transmit(peer);
            }
            effects.shrink();
        });
        self.relay.with(|relay| relay.handle_timeout(wire, now));
        self.debug_check();
    }
}
