//! One-off questions to the nodes that may have entries of a group. A query transfers only its answer.
//!
//! A query begins with a lookup at the group's directory. Nodes with another placement may register elsewhere, so the
//! query also asks the peers that had not promised this node's placement at its start.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Mutation;
use super::link_map::LinkMap;
use super::links::{LinkId, Links, Topic};
use super::message::{Message, Question, Reply};
use crate::presence::types::Entry;
use crate::types::{Group, NodeId, VecSet};

/// The consumer of a query's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A call of the application.
    Call,
    /// A new view with this leave delay, which fetches the entries whose leave other nodes still delay.
    Recall(Duration),
    /// The check that precedes the report of an empty group.
    Vacancy,
}

/// The combined replies to a query.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) count: u64,
    /// Each entry, with the rest of its leave delay if it has departed.
    pub(crate) entries: Vec<(Entry, Option<Duration>)>,
    pub(crate) missing: VecSet<NodeId>,
}

#[derive(Debug)]
pub(super) struct Query {
    pub(super) group: Group,
    pub(super) purpose: Purpose,
    pub(super) outcome: Outcome,
    question: Question,
    /// The nodes to ask in any case. `None` once the lookup has ended.
    unpromised: Option<Vec<LinkId>>,
    /// The unanswered question of each node.
    pending: LinkMap<Question>,
}

impl Query {
    /// Ends the lookup, and asks `nodes`. `None` stands for all nodes.
    fn ask(&mut self, links: &mut Links, id: u64, nodes: Option<Vec<LinkId>>) {
        let Some(unpromised) = self.unpromised.take() else { return };
        self.pending = LinkMap::default();
        let nodes = nodes.unwrap_or_else(|| links.all.keys().copied().collect());
        for to in nodes.into_iter().chain(unpromised) {
            if links.all.contains_key(&to) {
                self.pending.get_or_insert(to, self.question.clone());
                links.mark(to, Topic::Ask(id), &self.group);
            }
        }
    }

    fn is_waiting(&self, links: &Links) -> bool {
        self.pending.keys().any(|id| links.may_reply(*id))
    }
}

#[derive(Debug, Default)]
pub(super) struct Queries {
    pub(super) open: BTreeMap<u64, Query>,
    /// The ended queries whose outcomes have yet to be handed to their consumers.
    pub(super) ended: Vec<(u64, Query)>,
}

impl Queries {
    /// Starts a query and returns its number.
    pub(super) fn start(
        &mut self,
        links: &mut Links,
        group: &Group,
        question: Question,
        purpose: Purpose,
    ) -> u64 {
        let id = links.next_number();
        let directory = links.directory(group);
        let placement = links.placement;
        let mut pending = LinkMap::default();
        let watchers = matches!(purpose, Purpose::Recall(_));
        pending.get_or_insert(directory, Question::Nodes { placement, watchers });
        links.mark(directory, Topic::Ask(id), group);
        let unpromised = Some(links.unpromised(placement).collect());
        let outcome = Outcome::default();
        self.open.insert(id, Query { group: group.clone(), purpose, outcome, question, unpromised, pending });
        self.advance(links, id);
        id
    }

    /// Stops waiting for the directory, and asks every node instead.
    pub(super) fn skip_lookup(&mut self, links: &mut Links, id: u64) {
        if let Some(query) = self.open.get_mut(&id) {
            query.ask(links, id, None);
        }
    }

    /// Ends a query. The nodes that have not replied count as missing.
    pub(super) fn finish(&mut self, links: &mut Links, id: u64) {
        self.skip_lookup(links, id);
        let Some(mut query) = self.open.remove(&id) else { return };
        let silent =
            query.pending.keys().filter_map(|id| links.all.get(id)).map(|link| link.peer.node.clone());
        query.outcome.missing.extend(silent.chain(links.unreached()));
        self.ended.push((id, query));
    }

    /// Moves a query on while no node that it waits for can reply: first past its lookup, and then to its end.
    fn advance(&mut self, links: &mut Links, id: u64) {
        if self.open.get(&id).is_some_and(|query| !query.is_waiting(links)) {
            self.skip_lookup(links, id);
        }
        if self.open.get(&id).is_some_and(|query| !query.is_waiting(links)) {
            self.finish(links, id);
        }
    }

    /// Ends the queries that wait only for peers that cannot reply.
    pub(super) fn advance_all(&mut self, links: &mut Links) {
        let ids: Vec<u64> = self.open.keys().copied().collect();
        for id in ids {
            self.advance(links, id);
        }
    }

    /// Stops waiting for a peer that went down. The queries that waited for it add `name` to their missing nodes.
    pub(super) fn handle_link_down(&mut self, links: &mut Links, gone: LinkId, name: &NodeId) {
        for query in self.open.values_mut().filter(|query| query.pending.get(gone).is_some()) {
            query.outcome.missing.insert(name.clone());
            query.pending.remove(gone);
        }
        self.advance_all(links);
    }

    /// Applies a reply: the directory's ends the lookup, and any other adds to the outcome or leads to the question for
    /// its next page.
    pub(super) fn handle_reply(&mut self, links: &mut Links, from: LinkId, id: u64, reply: &Reply) {
        let Some(query) = self.open.get_mut(&id) else { return };
        match (query.pending.get_mut(from), reply) {
            (Some(Question::Nodes { .. }), Reply::Nodes(nodes)) => query.ask(links, id, nodes.clone()),
            // The reply to a lookup that was skipped, or one that was not asked for.
            (None | Some(Question::Nodes { .. }), _) | (_, Reply::Nodes(_)) => return,
            (Some(_), Reply::Count(count)) => {
                query.outcome.count = query.outcome.count.saturating_add(*count);
                query.pending.remove(from);
            }
            (Some(question), Reply::Entries { entries, next }) => {
                query.outcome.entries.extend(entries.iter().map(|found| (found.entry(), found.remaining)));
                if let Some(next) = next
                    && !links.breaks(Mutation::FirstPageOnly)
                {
                    question.clone_from(next);
                    links.mark(from, Topic::Ask(id), &query.group);
                } else {
                    query.pending.remove(from);
                }
            }
        }
        self.advance(links, id);
    }

    /// Returns the question of the query `id` that `to` has yet to answer.
    pub(super) fn poll_question(&self, to: LinkId, id: u64) -> Option<Message> {
        Some(Message::Ask(id, self.open.get(&id)?.pending.get(to)?.clone()))
    }
}
