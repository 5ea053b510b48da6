//! The router's side: from a caller's question to the answer.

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

/// A broadcast of another node that is being relayed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Serving {
    /// Who has not handled it yet.
    pub(super) pending: Peers,
    /// Who has, in a flood, besides this node.
    reached: Vec<Peer>,
    failed: Vec<Peer>,
    /// The number of holders if we knew them, of the first group and of each turn if they differ; `None` for a flood.
    holders: Option<(u32, Vec<u32>)>,
}

/// Who must get a broadcast, or a run.
struct Decision {
    targets: Vec<Peer>,
    /// Those of the first group of a run and of each turn, if they differ.
    apart: Vec<Vec<Peer>>,
    holders: Option<(u32, Vec<u32>)>,
}

impl Decision {
    /// What this target must get of a run whose groups have different ones.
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

/// Who holds the group of a broadcast, or the groups of a run.
fn decide(cast: &Cast, hash: ViewHash, world: &impl World) -> Result<Decision, Flood> {
    let first = world.target_peers(cast.group.as_bytes(), hash)?;
    let (nodes, mut apart) = (count(&first), Vec::new());
    let mut last = &cast.group;
    for (place, turn) in cast.turns.iter().enumerate() {
        // the next number of the same group
        if turn.group == *last && apart.is_empty() {
            continue;
        }
        last = &turn.group;
        let targets = world.target_peers(turn.group.as_bytes(), hash)?;
        // mostly the same: then there is nothing to keep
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
    /// Decides who must hear a broadcast, and sends it there.
    pub(super) fn route(
        &mut self,
        origin: &Peer,
        cast: &mut Cast,
        question: Question,
        body: &Bytes,
        world: &impl World,
        wire: &mut impl Wire,
    ) {
        // only its origin may ask for a broadcast: the answer goes back on the same link
        if cast.id.origin != *origin {
            self.violations += 1;
            return;
        }
        let (window, seq) = (self.window, cast.id.seq);
        let Some(link) = self.link(origin) else { return };
        if link.serving.contains(seq) {
            return;
        }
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
        // the origin has given it to its own members, and ours get it from this frame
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

    /// Says whether the origin, which has sent it to the holders itself, has sent it to all of them.
    fn confirm(&mut self, origin: &Peer, seq: u64, mark: PeersMark, nodes: u32, mut holders: Vec<Peer>) {
        holders.retain(|peer| peer != origin && *peer != self.me);
        let all = holders.iter().collect::<PeersMark>() == mark || self.rules.breaks(Mutation::HotNotChecked);
        let outcome = match all {
            true => RoutedOutcome::Targeted { nodes, turns: Vec::new(), failed: Vec::new() },
            false => RoutedOutcome::Holders { nodes, holders },
        };
        self.reply(origin, Routed { seq, outcome });
    }

    /// Sends a copy to one peer, if it can be counted on to handle it. `whole`: the number of what is served, of which
    /// this may be a part.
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

    /// A target has handled its copy.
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

    /// This peer cannot be counted on: what waits for it is the origins' to send.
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

    /// Everything that is being relayed: whose, its number.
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
