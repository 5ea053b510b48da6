//! The router's role: forwards a broadcast to the holders of its group and reports the result to the origin.
//!
//! The router makes one attempt per target and retains no payload. A target that is suspect, disconnected or
//! without send capacity is left to the origin, so one slow holder cannot make the router buffer.
//!
//! Invariant: the router responds only after every target has acknowledged or been given up, and the response
//! lets the origin identify those given up. A targeted response lists the failures. After a flood, it lists
//! the successes instead, because the origin may have peers that the router does not know.
//!
//! For a hot group the router only verifies the origin's holder list; see the `hot` module.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::node::message::{Cast, DataMessage, PeersMark, Routed, RoutedOutcome};
use crate::node::published::Flood;
use crate::node::rules::Mutation;
use crate::types::Peer;
use crate::view::ViewHash;

use super::link::FrameOwner;
use super::origin::RouteRequest;
use super::peers::Peers;
use super::{Relay, Sent, Wire, World};

/// Another node's batch that this node has forwarded and not yet responded to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RelayedBatch {
    /// Targets that have not acknowledged yet.
    pub(super) pending: Peers,
    /// Targets that have acknowledged. Recorded for floods only.
    reached: Vec<Peer>,
    /// Targets that the origin must send to itself.
    failed: Vec<Peer>,
    /// The holder counts for the response: of the first group, and of each turn if the holders differ. `None`
    /// for a flood.
    holders: Option<(u32, Vec<u32>)>,
}

/// The result of the table lookup for a batch.
struct Decision {
    /// The union of the holders of all its groups.
    targets: Vec<Peer>,
    /// The holders of each segment of the batch. Empty if they are all the same.
    per_segment: Vec<Vec<Peer>>,
    holders: Option<(u32, Vec<u32>)>,
}

impl Decision {
    /// Extracts the broadcasts whose group `target` holds.
    fn part(&self, cast: &Cast, body: &Bytes, target: &Peer) -> Option<(Cast, Bytes)> {
        cast.only(body, |place| {
            let turns = cast.turns.partition_point(|turn| turn.place as usize <= place);
            self.per_segment.get(turns).is_some_and(|targets| targets.contains(target))
        })
    }
}

fn count(peers: &[Peer]) -> u32 {
    u32::try_from(peers.len()).unwrap_or(u32::MAX)
}

/// Looks up the holders of every group in a batch. Fails if any lookup does, so the whole batch is flooded.
fn decide(cast: &Cast, hash: ViewHash, world: &impl World) -> Result<Decision, Flood> {
    let first = world.target_peers(cast.group.as_bytes(), hash)?;
    let (nodes, mut per_segment) = (count(&first), Vec::new());
    let mut last = &cast.group;
    for (place, turn) in cast.turns.iter().enumerate() {
        // This turn only skips sequence numbers, so the holders are unchanged.
        if turn.group == *last && per_segment.is_empty() {
            continue;
        }
        last = &turn.group;
        let targets = world.target_peers(turn.group.as_bytes(), hash)?;
        // Segments usually share their holders. Keep separate lists only once they differ.
        if !per_segment.is_empty() || targets != first {
            per_segment.resize(place + 1, first.clone());
            per_segment.push(targets);
        }
    }
    let holders = Some((nodes, per_segment.iter().skip(1).map(|targets| count(targets)).collect()));
    let targets = match per_segment.is_empty() {
        true => first,
        false => per_segment.iter().flatten().cloned().collect::<BTreeSet<Peer>>().into_iter().collect(),
    };
    Ok(Decision { targets, per_segment, holders })
}

impl Relay {
    /// Handles a route request: forwards the batch to the holders, or to all peers if the table cannot be
    /// trusted.
    pub(super) fn route(
        &mut self,
        origin: &Peer,
        cast: &mut Cast,
        request: RouteRequest,
        body: &Bytes,
        world: &impl World,
        wire: &mut impl Wire,
    ) {
        // Only the origin may request routing, because the response goes back on the same link.
        if cast.id.origin != *origin {
            self.violations += 1;
            return;
        }
        let (window, seq) = (self.window, cast.id.seq);
        let Some(link) = self.link(origin) else { return };
        if link.relayed.contains(seq) {
            return;
        }
        // Bound the state per origin. Above the limit, all targets are left to the origin.
        let over_limit = link.relayed.len() as u64 >= window;
        let mut decision = decide(cast, request.hash, world).unwrap_or_else(|_| Decision {
            targets: self.peers(),
            per_segment: Vec::new(),
            holders: None,
        });
        let (targets, holders) = (std::mem::take(&mut decision.targets), decision.holders.take());
        let targeted = holders.is_some();
        if let (Some(mark), Some((nodes, _)), true) =
            (request.sent_to, &holders, decision.per_segment.is_empty())
        {
            return self.confirm(origin, seq, mark, *nodes, targets);
        }
        let mut relayed =
            RelayedBatch { pending: Peers::default(), reached: Vec::new(), failed: Vec::new(), holders };
        // The origin delivers to its own members, and ours are served from the route request itself.
        for peer in targets {
            if peer == *origin || peer == self.me {
                continue;
            }
            let part = if decision.per_segment.is_empty() { None } else { decision.part(cast, body, &peer) };
            let sent = !over_limit
                && match part {
                    None => self.forward(cast, seq, &peer, targeted, body, wire),
                    Some((mut part, body)) => self.forward(&mut part, seq, &peer, targeted, &body, wire),
                };
            if !sent {
                relayed.failed.push(peer);
            } else {
                relayed.pending.insert(peer);
            }
        }
        if cast.at_most_once {
            return;
        }
        if relayed.pending.is_empty() {
            self.answer(origin, seq, relayed);
        } else if let Some(link) = self.link_mut(origin) {
            link.relayed.insert(seq, relayed);
        }
    }

    /// Responds to a hot group's route request: confirms the origin's checksum, or returns the actual
    /// holders.
    fn confirm(&mut self, origin: &Peer, seq: u64, mark: PeersMark, nodes: u32, mut holders: Vec<Peer>) {
        holders.retain(|peer| peer != origin && *peer != self.me);
        let all = holders.iter().collect::<PeersMark>() == mark || self.rules.breaks(Mutation::HotNotChecked);
        let outcome = match all {
            true => RoutedOutcome::Targeted { nodes, turns: Vec::new(), failed: Vec::new() },
            false => RoutedOutcome::Holders { nodes, holders },
        };
        self.reply(origin, Routed { seq, outcome });
    }

    /// Forwards a frame to one target. Returns `false` if the link is missing, suspect or full. `batch_seq`
    /// is the first number of the original batch, of which `cast` may be a part.
    fn forward(
        &mut self,
        cast: &mut Cast,
        batch_seq: u64,
        to: &Peer,
        targeted: bool,
        body: &Bytes,
        wire: &mut impl Wire,
    ) -> bool {
        let link = self.links.get_mut(to).filter(|link| !link.suspect && !link.is_full());
        let Some(link) = link else { return false };
        cast.hop = link.next_hop();
        let owner = match cast.at_most_once {
            true => FrameOwner::Untracked,
            false => FrameOwner::Relayed(cast.id.origin.clone(), batch_seq),
        };
        let message = DataMessage::Deliver { cast: &*cast, targeted };
        let accepted = wire.try_send(to, message, body) == Sent::Accepted;
        if accepted {
            link.sent(owner);
        }
        accepted
    }

    /// Handles a target's acknowledgement, and responds to the origin after the last one.
    pub(super) fn handle_target_ack(&mut self, origin: &Peer, seq: u64, by: &Peer) {
        let Some(link) = self.link_mut(origin) else { return };
        let Some(relayed) = link.relayed.get_mut(seq) else { return };
        if relayed.pending.remove(by) && relayed.holders.is_none() {
            relayed.reached.push(by.clone());
        }
        if relayed.pending.is_empty()
            && let Some(relayed) = link.relayed.remove(seq)
        {
            self.answer(origin, seq, relayed);
        }
    }

    /// Marks a suspect or disconnected peer as failed in every relayed batch that waits for it.
    pub(super) fn fail_relay_target(&mut self, peer: &Peer) {
        let mut finished = Vec::new();
        for link in self.links.iter_mut() {
            let mut done = Vec::new();
            for (seq, relayed) in link.relayed.iter_mut() {
                if relayed.pending.remove(peer) {
                    relayed.failed.push(peer.clone());
                    if relayed.pending.is_empty() {
                        done.push(seq);
                    }
                }
            }
            finished.extend(done.into_iter().filter_map(|seq| {
                let relayed = link.relayed.remove(seq)?;
                Some((link.peer.clone(), seq, relayed))
            }));
        }
        finished.into_iter().for_each(|(origin, seq, relayed)| self.answer(&origin, seq, relayed));
    }

    /// Iterates over all relayed batches as `(origin, first number, state)`.
    pub(super) fn relayed_batches(&self) -> impl Iterator<Item = (&Peer, u64, &RelayedBatch)> {
        self.links.iter().flat_map(|link| link.relayed.iter().map(|(seq, it)| (&link.peer, seq, it)))
    }

    fn answer(&mut self, origin: &Peer, seq: u64, mut relayed: RelayedBatch) {
        let outcome = match relayed.holders {
            Some((nodes, turns)) => RoutedOutcome::Targeted { nodes, turns, failed: relayed.failed },
            None => {
                relayed.reached.insert(0, self.me.clone());
                RoutedOutcome::Flooded { covered: relayed.reached }
            }
        };
        self.reply(origin, Routed { seq, outcome });
    }

    fn reply(&mut self, origin: &Peer, answer: Routed) {
        if let Some(link) = self.link_mut(origin) {
            link.answers.push_back(answer);
            self.wake(origin);
        }
    }
}
