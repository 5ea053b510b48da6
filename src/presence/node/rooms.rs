//! The part of [`Node`] that connects queries, tenures and the reporter.

use std::time::Duration;

use super::links::{LinkId, Topic};
use super::message::{Notice, Question, Rank, Reply};
use super::query::{Outcome, Purpose};
use super::{Effect, Mutation, Node};
use crate::presence::types::GroupEvent;
use crate::types::{Group, VecSet};

// Queries.
impl Node {
    /// Starts a query and returns its number. The caller ends it with [`Node::take_outcome`].
    pub(crate) fn query(&mut self, group: &Group, question: Question) -> u64 {
        self.links.activate();
        self.queries.start(&mut self.links, group, question, Purpose::Call)
    }

    /// Returns the query for the departed entries of a watcher's view, and starts it if the view is new. The watcher
    /// must not be polled before it has ended.
    pub(crate) fn recall(&mut self, group: &Group, delay: Duration) -> Option<u64> {
        let replica = self.replicas.get_mut(group)?;
        if let Some(query) = replica.views.get(&delay)?.recall {
            return Some(query);
        }
        let except: VecSet<LinkId> = replica.loaded().chain(self.links.cut_off()).collect();
        let question = Question::Recall { delay, except: except.into_iter().collect(), after: (0, 0) };
        let query = self.queries.start(&mut self.links, group, question, Purpose::Recall(delay));
        replica.views.get_mut(&delay)?.recall = Some(query);
        Some(query)
    }

    pub(crate) fn is_asking(&self, query: u64) -> bool {
        self.queries.open.contains_key(&query)
    }

    /// Makes a query ask every node instead of waiting for the directory.
    pub(crate) fn ask_all(&mut self, query: u64) {
        self.queries.skip_lookup(&mut self.links, query);
    }

    /// Ends a query without the replies that are outstanding.
    pub(crate) fn finish_query(&mut self, query: u64) {
        self.queries.finish(&mut self.links, query);
        self.pass_on();
    }

    /// Cancels a query, or returns its outcome if it has ended.
    pub(crate) fn take_outcome(&mut self, query: u64) -> Option<Outcome> {
        self.queries.open.remove(&query);
        self.outcomes.remove(query)
    }

    /// Finishes an input: updates this node's rank, hands each ended query to the role that started it, and wakes the
    /// `track` calls that no longer wait for a backup.
    pub(super) fn pass_on(&mut self) {
        self.update_rank();
        for (id, query) in std::mem::take(&mut self.queries.ended) {
            let group = &query.group;
            let outcome = query.outcome;
            match query.purpose {
                Purpose::Call => {
                    self.outcomes.insert(id, outcome);
                    self.links.effects.push(Effect::Wake(id));
                }
                Purpose::Recall(delay) => {
                    self.replica(group, |replica, links| {
                        replica.handle_recall(links, delay, id, outcome.entries)
                    });
                }
                Purpose::Vacancy => self.reporter.handle_count(&mut self.links, group, id, &outcome),
            }
        }
        for group in std::mem::take(&mut self.tenures.released) {
            self.owner.wake(&mut self.links, &group);
        }
    }

    /// Answers a peer's question with about `budget` bytes at most.
    pub(super) fn reply(&self, group: &Group, question: Question, budget: usize) -> Reply {
        match question {
            Question::Nodes { placement, watchers } => {
                Reply::Nodes(self.directory.nodes(&self.links, group, placement, watchers))
            }
            Question::Count => Reply::Count(self.owner.count(group) as u64),
            Question::Key { key, after } => self.owner.page(&self.links, group, &key, after, budget),
            Question::Departed { delay, after } => {
                let view = self.replicas.get(group).and_then(|replica| replica.views.get(&delay));
                view.map_or(Reply::Count(0), |view| view.page(self.links.now, delay, &after, budget))
            }
            Question::Recall { delay, except, after } => {
                let page =
                    self.replicas.get(group).and_then(|replica| replica.page(delay, except, after, budget));
                page.unwrap_or_else(|| {
                    self.reply(group, Question::Departed { delay, after: "".into() }, budget)
                })
            }
        }
    }
}

// Group events.
impl Node {
    /// Returns the groups in which this node has entries, from the first name above `after`.
    pub(crate) fn groups_after(&self, after: &[u8]) -> impl Iterator<Item = &Group> {
        self.owner.groups_after(after, self.links.breaks(Mutation::WatchedGroupListed))
    }

    /// Opens the stream of group events, unless it is open. Returns its number, and a query that ends when the peers
    /// know of it.
    pub(crate) fn listen(&mut self, leave_delay: Duration) -> Option<(u64, u64)> {
        if self.reporter.stream.is_some() {
            return None;
        }
        self.reporter.leave_delay = leave_delay;
        let stream = self.links.next_number();
        self.reporter.stream = Some(stream);
        self.pass_on();
        // A link sends its topics in order, so a peer that has answered this query has also received the new rank.
        let query = self.query(&Group::from(""), Question::Count);
        self.ask_all(query);
        Some((stream, query))
    }

    /// Closes the stream of group events, which passes this node's groups to other reporters. The last event counts as
    /// handled.
    pub(crate) fn unlisten(&mut self) {
        self.reporter.confirm(&mut self.links);
        // This node's own tenures are concluded now, because they would move before the local link delivers.
        let me = self.links.me;
        for (topic, group) in self.links.queued(me) {
            if let Topic::Concluded(number) = topic {
                self.tenures.handle_concluded(&mut self.links, me, &group, number);
            }
        }
        self.reporter.stream = None;
        self.pass_on();
    }

    /// Returns the next group event, and confirms the previous one. After `None`, an [`Effect::Wake`] announces the
    /// next.
    pub(crate) fn poll_group_event(&mut self) -> Option<GroupEvent> {
        self.reporter.poll_event(&mut self.links, &mut self.queries)
    }

    pub(crate) fn is_minority(&self) -> bool {
        self.reporter.is_minority
    }

    /// Records whether this node is outside the majority. Its stream yields no events meanwhile.
    pub(crate) fn handle_side(&mut self, is_minority: bool) {
        let was_minority = std::mem::replace(&mut self.reporter.is_minority, is_minority);
        if was_minority && !is_minority {
            // Voids the counts that it has made as a minority.
            self.links.epoch += 1;
            self.links.effects.extend(self.reporter.stream.map(Effect::Wake));
        }
    }

    /// Tells a new peer of this node's stream.
    pub(super) fn greet(&mut self, to: LinkId) {
        if self.reporter.stream.is_some() {
            self.links.mark(to, Topic::Listening, &Group::from(""));
        }
    }

    /// Applies a change of this node's rank before any peer hears of it, so that no `Vacated` follows the message.
    fn update_rank(&mut self) {
        let rank = if self.reporter.stream.is_none() {
            Rank::Closed
        } else if self.links.cut_off().next().is_some() && !self.links.breaks(Mutation::CutOffReporterKept) {
            Rank::CutOff
        } else {
            Rank::Full
        };
        if rank != self.links.rank(self.links.me) {
            self.links.mark_peers(Topic::Listening);
            self.handle_rank(self.links.me, rank);
        }
    }

    /// Records the rank of a peer or of this node, and moves the tenures whose reporter changes with it. `Occupied` is
    /// repeated where the former reporter may have reported a group as vacated.
    pub(super) fn handle_rank(&mut self, from: LinkId, rank: Rank) {
        let listeners = &mut self.links.listeners;
        let before =
            if rank == Rank::Closed { listeners.remove(&from) } else { listeners.insert(from, rank) };
        let before = before.unwrap_or(Rank::Closed);
        if rank > before && from != self.links.me && self.reporter.has_vacated {
            self.links.mark(from, Topic::Repeat, &Group::from(""));
        }
        // The peer may have reported groups as vacated while it had the full rank. That holds even if its rank looks
        // unchanged, because a rise and a fall can coalesce into one message.
        if rank < Rank::Full {
            self.reporter.repeat(&mut self.links, |links, group| links.yields_to(from, group));
        }
        if rank != before {
            self.links.epoch += 1;
            self.tenures.move_to_keepers(&mut self.links);
            for group in self.owner.groups() {
                self.tenures.begin(&mut self.links, group, false);
            }
        }
    }

    /// Passes a node's message about its tenure to the reporter, and adopts the tenure if it moves away from this node.
    pub(super) fn handle_notice(&mut self, from: LinkId, group: &Group, notice: Notice) {
        if self.reporter.handle_notice(&mut self.links, &mut self.queries, from, group, notice) {
            self.tenures.begin(&mut self.links, group, true);
        }
    }

    /// Adopts the tenures of a peer that went down, so that its groups are reported as vacated if they are now empty.
    pub(super) fn adopt_from(&mut self, gone: LinkId) {
        for group in self.reporter.take_tenures(gone) {
            if !self.links.breaks(Mutation::TenureNotAdopted) {
                self.tenures.begin(&mut self.links, &group, true);
            }
            // The local reporter gets the adopted tenure at once. If it came through the local link, the group would
            // be without a tenure for a moment, and `Occupied` would be reported again.
            match self.tenures.poll_notice(&self.links, self.links.me, &group) {
                Some(notice @ Notice::Report { .. }) => self.handle_notice(self.links.me, &group, notice),
                _ => self.reporter.review(&mut self.links, &mut self.queries, &group),
            }
        }
    }
}
