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

use super::link::Errand;
use super::origin::Question;
use super::peers::Peers;
use super::{Relay, Sent, Wire, World};

/// Another node's batch that this node has forwarded and not yet responded to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Serving {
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
    apart: Vec<Vec<Peer>>,
    holders: Option<(u32, Vec<u32>)>,
}

impl Decision {
    /// Extracts the broadcasts whose group `target` holds.
    fn part(&self, cast: &Cast, body: &Bytes, target: &Peer) -> Option<(Cast, Bytes)> {
        cast.only(body, |place| {
            let turns = cast.turns.partition_point(|turn| turn.place as usize <= place);
            self.apart.get(turns).is_some_and(|targets| targets.contains(target))
        })
    }
}

fn count(peers: &[Peer]) -> u32 {
    u32::try_from(peers.len()).unwrap_or(u32::MAX)
}

/// Looks up the holders of every group in a batch. Fails if any lookup does, so the whole batch is flooded.
fn decide(cast: &Cast, hash: ViewHash, world: &impl World) -> Result<Decision, Flood> {
    let first = world.target_peers(cast.group.as_bytes(), hash)?;
    let (nodes, mut apart) = (count(&first), Vec::new());
    let mut last = &cast.group;
    for (place, turn) in cast.turns.iter().enumerate() {
        // This turn only skips sequence numbers, so the holders are unchanged.
        if turn.group == *last && apart.is_empty() {
            continue;
        }
        last = &turn.group;
        let targets = world.target_peers(turn.group.as_bytes(), hash)?;
        // Segments usually share their holders. Keep separate lists only once they differ.
        if !apart.is_empty() || targets != first {
            apart.resize(place + 1, first.clone());
            apart.push(targets);
        }
    }
    let holders = Some((nodes, apart.iter().skip(1).map(|targets| count(targets)).collect()));
    let targets = match apart.is_empty() {
        true => first,
        false => apart.iter().flatten().cloned().collect::<BTreeSet<Peer>>().into_iter().collect(),
    };
    Ok(Decision { targets, apart, holders })
}

impl Relay {
    /// Handles a route request: forwards the batch to the holders, or to all peers if the table cannot be
    /// trusted.
    pub(super) fn route(
        &mut self,
        origin: &Peer,
        cast: &mut Cast,
        question: Question,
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
        if link.serving.contains(seq) {
            return;
        }
        // Bound the state per origin. Above the limit, all targets are left to the origin.
        let crowded = link.serving.len() as u64 >= window;
        let mut decision = decide(cast, question.hash, world).unwrap_or_else(|_| Decision {
            targets: self.peers(),
            apart: Vec::new(),
            holders: None,
        });
        let (targets, holders) = (std::mem::take(&mut decision.targets), decision.holders.take());
        let targeted = holders.is_some();
        if let (Some(mark), Some((nodes, _)), true) = (question.sent_to, &holders, decision.apart.is_empty())
        {
            return self.confirm(origin, seq, mark, *nodes, targets);
        }
        let mut serving =
            Serving { pending: Peers::default(), reached: Vec::new(), failed: Vec::new(), holders };
        // The origin delivers to its own members, and ours are served from the route request itself.
        for peer in targets {
            if peer == *origin || peer == self.me {
                continue;
            }
            let part = if decision.apart.is_empty() { None } else { decision.part(cast, body, &peer) };
            let sent = !crowded
                && match part {
                    None => self.pass_on(cast, seq, &peer, targeted, body, wire),
                    Some((mut part, body)) => self.pass_on(&mut part, seq, &peer, targeted, &body, wire),
                };
            if !sent {
                serving.failed.push(peer);
            } else {
                serving.pending.insert(peer);
            }
        }
        if cast.at_most_once {
            return;
        }
        if serving.pending.is_empty() {
            self.answer(origin, seq, serving);
        } else if let Some(link) = self.link_mut(origin) {
            link.serving.insert(seq, serving);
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

    /// Forwards a frame to one target. Returns `false` if the link is missing, suspect or full. `whole` is
    /// the first number of the original batch, of which `cast` may be a part.
    fn pass_on(
        &mut self,
        cast: &mut Cast,
        whole: u64,
        to: &Peer,
        targeted: bool,
        body: &Bytes,
        wire: &mut impl Wire,
    ) -> bool {
        let link = self.links.get_mut(to).filter(|link| !link.suspect && !link.is_full());
        let Some(link) = link else { return false };
        cast.hop = link.next_hop();
        let errand = match cast.at_most_once {
            true => Errand::Nobody,
            false => Errand::Served(cast.id.origin.clone(), whole),
        };
        let message = DataMessage::Deliver { cast: &*cast, targeted };
        let accepted = wire.try_send(to, message, body) == Sent::Accepted;
        if accepted {
            link.sent(errand);
        }
        accepted
    }

    /// Handles a target's acknowledgement, and responds to the origin after the last one.
    pub(super) fn served(&mut self, origin: &Peer, seq: u64, by: &Peer) {
        let Some(link) = self.link_mut(origin) else { return };
        let Some(serving) = link.serving.get_mut(seq) else { return };
        if serving.pending.remove(by) && serving.holders.is_none() {
            serving.reached.push(by.clone());
        }
        if serving.pending.is_empty()
            && let Some(serving) = link.serving.remove(seq)
        {
            self.answer(origin, seq, serving);
        }
    }

    /// Marks a suspect or disconnected peer as failed in every relayed batch that waits for it.
    pub(super) fn give_up_serving(&mut self, peer: &Peer) {
        let mut finished = Vec::new();
        for link in self.links.iter_mut() {
            let mut done = Vec::new();
            for (seq, serving) in link.serving.iter_mut() {
                if serving.pending.remove(peer) {
                    serving.failed.push(peer.clone());
                    if serving.pending.is_empty() {
                        done.push(seq);
                    }
                }
            }
            finished.extend(done.into_iter().filter_map(|seq| {
                let serving = link.serving.remove(seq)?;
                Some((link.peer.clone(), seq, serving))
            }));
        }
        finished.into_iter().for_each(|(origin, seq, serving)| self.answer(&origin, seq, serving));
    }

    /// Iterates over all relayed batches as `(origin, first number, state)`.
    pub(super) fn all_serving(&self) -> impl Iterator<Item = (&Peer, u64, &Serving)> {
        self.links.iter().flat_map(|link| link.serving.iter().map(|(seq, it)| (&link.peer, seq, it)))
    }

    fn answer(&mut self, origin: &Peer, seq: u64, mut serving: Serving) {
        let outcome = match serving.holders {
            Some((nodes, turns)) => RoutedOutcome::Targeted { nodes, turns, failed: serving.failed },
            None => {
                serving.reached.insert(0, self.me.clone());
                RoutedOutcome::Flooded { covered: serving.reached }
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
