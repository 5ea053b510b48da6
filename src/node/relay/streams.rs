//! The origin's state per group, which keeps the group's broadcasts in order when their path changes.
//!
//! Each [`Path`] is FIFO, but a broadcast on one path can overtake an earlier one on another. A broadcast whose
//! path differs from that of its group's unsettled broadcasts is therefore *deferred*: it is accepted and
//! numbered, but its frames are sent only when the earlier ones have their receipts. A change of path costs the
//! group one round trip and does not affect other groups.
//!
//! Receipts do not wait for suspect peers, and neither does this barrier. Order can therefore break after a
//! suspicion or a crash.
//!
//! # Invariants
//!
//! * All unsettled broadcasts of a group that have been sent took the same path.
//! * A group with deferred batches has unsettled broadcasts, or is listed in `unblocked`.
//! * A group has an entry exactly while one of its broadcasts is unfinished.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use indexmap::IndexMap;

use super::budget::Load;
use super::open::OpenBatch;
use super::origin::Plan;
use super::{NewCast, Relay, Wire};
use crate::node::hashing::{SeededState, shrink_table};
use crate::types::{BroadcastId, Group, Peer};
use crate::view::ViewHash;

/// A FIFO path from the origin to the holders. A router is identified by the session number of its link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Path {
    /// The origin chooses the recipients and sends to them: a flood, or a group that it routes itself.
    #[default]
    Direct,
    /// The router forwards.
    Forwarded(u64),
    /// The origin sends to the holders of a hot group, and the router verifies them in this view.
    Verified(u64, ViewHash),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Stream {
    /// The broadcasts that some recipient has yet to acknowledge, including deferred ones.
    unfinished: Load,
    /// The number of broadcasts that were sent on `path` and have no receipt yet.
    unsettled: usize,
    path: Path,
    /// The deferred batches, oldest first.
    deferred: VecDeque<(u64, Path)>,
    /// Holders behind the router that it has reported as slow or unreachable.
    slow: Vec<Peer>,
}

#[derive(Clone, Debug)]
pub(super) struct Streams {
    groups: IndexMap<Group, Stream, SeededState>,
    /// Groups whose deferred batches can start.
    unblocked: Vec<Group>,
    /// The index that the last lookup found. A broadcast looks its group up twice in a row.
    recent: usize,
}

impl PartialEq for Streams {
    fn eq(&self, other: &Self) -> bool {
        (&self.groups, &self.unblocked) == (&other.groups, &other.unblocked)
    }
}

impl Eq for Streams {}

impl Hash for Streams {
    /// Ignores the table's order, as equality does.
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_unstable_by_key(|(group, _)| *group);
        (groups, &self.unblocked).hash(state);
    }
}

impl Streams {
    pub(super) fn new(seed: u64) -> Self {
        Self { groups: IndexMap::with_hasher(SeededState(seed)), unblocked: Vec::new(), recent: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn contains(&self, group: &Group) -> bool {
        self.groups.contains_key(group)
    }

    /// True if a broadcast on `path` could overtake an earlier one to `group`.
    pub(super) fn must_defer(&mut self, group: &Group, path: Path) -> bool {
        let blocks = |it: &Stream| !it.deferred.is_empty() || (it.unsettled > 0 && it.path != path);
        let Some((index, _, stream)) = self.groups.get_full(group) else { return false };
        self.recent = index;
        blocks(stream)
    }

    /// Returns the group's load in flight and its slow holders.
    pub(super) fn pressure(&self, group: &Group) -> (Load, &[Peer]) {
        self.groups.get(group).map_or((Load::default(), &[]), |stream| (stream.unfinished, &stream.slow))
    }

    /// Records a new broadcast. `path` is `None` if it is deferred or not subject to ordering.
    pub(super) fn add(&mut self, group: &Group, bytes: usize, path: Option<Path>) {
        let add = |stream: &mut Stream| {
            stream.unfinished += Load::one(bytes);
            if let Some(path) = path {
                (stream.unsettled, stream.path) = (stream.unsettled + 1, path);
            }
        };
        if let Some((_, stream)) = self.groups.get_index_mut(self.recent).filter(|(there, _)| *there == group)
        {
            return add(stream);
        }
        let entry = self.groups.entry(group.clone());
        self.recent = entry.index();
        add(entry.or_default());
    }

    /// Records that `settled` broadcasts have their receipts, and that all recipients are done with `finished`.
    pub(super) fn remove(&mut self, group: &Group, settled: usize, finished: Load) {
        let Some((index, _, stream)) = self.groups.get_full_mut(group) else { return };
        stream.unsettled -= settled;
        stream.unfinished -= finished;
        if stream.unfinished.count == 0 {
            self.groups.swap_remove_index(index);
        } else if settled > 0 && stream.unsettled == 0 && !stream.deferred.is_empty() {
            self.unblocked.push(group.clone());
        }
    }

    /// Makes the group's next broadcasts subject to the budget of `holder`, until it has none in flight.
    pub(super) fn add_slow_holder(&mut self, group: &Group, holder: &Peer) {
        if let Some(stream) = self.groups.get_mut(group).filter(|stream| !stream.slow.contains(holder)) {
            stream.slow.push(holder.clone());
        }
    }

    pub(super) fn forget_holder(&mut self, holder: &Peer) {
        self.groups.values_mut().for_each(|stream| stream.slow.retain(|peer| peer != holder));
    }

    pub(super) fn shrink(&mut self) {
        shrink_table(&mut self.groups);
    }

    /// Checks the invariants against the numbers of unsettled and unfinished broadcasts in the open batches.
    pub(super) fn check(&self, unsettled: usize, unfinished: usize) -> Result<(), String> {
        let mut counted = (0, 0);
        for (group, stream) in &self.groups {
            if stream.unfinished.count == 0 || (stream.unsettled == 0 && !stream.deferred.is_empty()) {
                return Err(format!("{group:?} waits for nothing: {stream:?}"));
            }
            counted = (counted.0 + stream.unsettled, counted.1 + stream.unfinished.count);
        }
        match counted == (unsettled, unfinished) {
            true => Ok(()),
            false => Err(format!("the groups count {counted:?}, the batches {:?}", (unsettled, unfinished))),
        }
    }
}

impl Relay {
    /// Accepts a broadcast without sending it. It joins the group's last deferred batch if that has the same
    /// recipients.
    pub(super) fn defer(&mut self, cast: &NewCast, plan: Plan, path: Path) -> BroadcastId {
        let last = self.streams.groups.get(&cast.group).and_then(|stream| stream.deferred.back().copied());
        if let Some(id) = last.and_then(|(first, _)| self.append_to_deferred(first, cast, &plan)) {
            return id;
        }
        let mut open = OpenBatch::new(cast, self.next_id(), &plan);
        open.deferred = true;
        if self.is_batchable(cast) {
            open.start_batch();
        }
        let id = open.cast.id.clone();
        self.deferred_load += open.load();
        self.insert_open(open, None);
        if let Some(stream) = self.streams.groups.get_mut(&cast.group) {
            stream.deferred.push_back((id.seq, path));
        }
        id
    }

    /// Sends the deferred batches whose barrier has lifted. Every input that can issue a receipt ends with this.
    pub(super) fn start_deferred(&mut self, wire: &mut impl Wire) {
        while let Some(group) = self.streams.unblocked.pop() {
            let Some(stream) = self.streams.groups.get_mut(&group) else { continue };
            let Some(&(_, path)) = stream.deferred.front() else { continue };
            let same_path = stream.deferred.iter().take_while(|(_, other)| *other == path).count();
            let batches: Vec<u64> = stream.deferred.drain(..same_path).map(|(seq, _)| seq).collect();
            // Count all of them first: a batch that settles at once must not lift the next barrier.
            stream.path = path;
            stream.unsettled =
                batches.iter().filter_map(|seq| self.open.get(*seq)).map(OpenBatch::count).sum();
            for seq in batches {
                let Some(open) = self.open.get_mut(seq) else { continue };
                open.seal();
                open.deferred = false;
                self.deferred_load -= open.load();
                self.capacity_freed = true;
                let frames: Vec<_> = open.receivers.waiting().map(|it| (it.peer.clone(), it.kind)).collect();
                frames.iter().for_each(|(peer, kind)| self.transmit(seq, peer, *kind, wire));
                self.check_completion(seq);
            }
        }
    }
}
