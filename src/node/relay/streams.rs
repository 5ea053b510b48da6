//! The origin's state per group: its broadcasts in flight, their path and their congestion window.
//!
//! Each [`Path`] is FIFO, but a broadcast on one path can overtake an earlier one on another. A broadcast whose
//! path differs from that of its group's unsettled broadcasts is therefore deferred: it is accepted and
//! numbered, but its frames are sent only when the earlier ones have their receipts. A change of path costs the
//! group one round trip and does not affect other groups.
//!
//! Receipts do not wait for suspect peers, and neither does a deferral. A group with broadcasts that are still
//! queued for such a peer is *lagging*. Only the origin sends for it, so that later frames queue behind those.
//! While a broadcast to several groups is queued like that, every group counts as lagging.
//!
//! # Invariants
//!
//! * All unsettled broadcasts of a group that have been sent took the same path.
//! * A group with deferred batches has unsettled broadcasts, or is listed in `changed`.
//! * A group has an entry while one of its broadcasts is unfinished, and after that only to keep its window.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use super::batch::is_small;
use super::flow::{DeliveryRate, Load, SendWindow};
use super::links::Links;
use super::origin::Plan;
use super::{NewCast, Relay, Wire};
use crate::node::Time;
use crate::node::group_list::list_name;
use crate::node::hashing::{GroupTable, shrink_table};
use crate::node::message::Cast;
use crate::node::rules::Mutation;
use crate::types::{BroadcastId, Group, Peer};
use crate::view::ViewHash;

/// A FIFO path from the origin to the holders. A router is identified by the session number of its link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Path {
    /// The origin chooses the recipients and sends to them: a flood, or a group that it routes itself.
    #[default]
    Direct,
    /// The router forwards to the holders.
    Forwarded(u64),
    /// The origin sends directly to its cached list of the holders, as it does for a group that it broadcasts to often.
    /// The router only checks that list against its table in this view.
    Verified(u64, ViewHash),
    /// The router lists the holders of a lagging group in this view, and the origin then sends to them.
    Listed(u64, ViewHash),
    /// Forwarded in part, and in part sent by the origin after a fault. No new broadcast takes this path.
    Interrupted,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Stream {
    /// The broadcasts that some recipient has yet to acknowledge, including deferred ones.
    unfinished: Load,
    /// The weight (bytes plus a fixed overhead each) of the group's broadcasts that have no receipt yet.
    in_flight: usize,
    /// The number of broadcasts that were sent on `path` and have no receipt yet.
    unsettled: usize,
    /// The number of broadcasts that have their receipts and wait for a suspect peer. Unordered broadcasts to one node
    /// do not count.
    lagging: usize,
    path: Path,
    /// The first sequence number of each deferred batch, oldest first.
    deferred: VecDeque<u64>,
    /// Holders behind the router that it has reported as slow or unreachable.
    slow: Vec<Peer>,
    /// Created once the group has as many bytes in flight as the smallest window allows. Most groups never do.
    window: Option<Box<SendWindow>>,
    /// True if the window has refused a broadcast and has not opened since.
    refused: bool,
}

/// The broadcasts of one group that an input has completed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Completed {
    /// The broadcasts that got their receipts.
    pub(super) settled: Load,
    /// The broadcasts that wait for no peer any more.
    pub(super) finished: Load,
    /// False for a broadcast to one node that is not ordered with the rest of its group.
    pub(super) ordered: bool,
}

/// The state of a group that decides which budgets (per-peer limits on unacknowledged broadcasts) its next broadcast
/// must fit into.
#[derive(Default)]
pub(super) struct Pressure<'a> {
    /// The group's broadcasts that some recipient has yet to acknowledge.
    pub(super) unfinished: Load,
    /// The holders behind the router that it has reported as slow or unreachable.
    pub(super) slow_holders: &'a [Peer],
}

#[derive(Clone, Debug)]
pub(super) struct Streams {
    groups: GroupTable<Stream>,
    /// Groups whose deferred batches can start, or whose windows have yet to learn of receipts.
    changed: Vec<Group>,
    /// Groups whose refused broadcasts can be retried.
    reopened: Vec<Group>,
    /// The sum of [`Stream::lagging`].
    lagging: usize,
    /// The smallest congestion window. `None` without congestion control.
    pub(super) min_window: Option<usize>,
    /// The number of groups with a window.
    windows: usize,
    /// The index that the last lookup found. A broadcast looks its group up several times in a row.
    recent: usize,
    /// The total weight of the broadcasts that have got their receipts, and its recent growth.
    settled: u64,
    receipt_rate: DeliveryRate,
}

impl PartialEq for Streams {
    fn eq(&self, other: &Self) -> bool {
        (&self.groups, &self.changed, &self.reopened) == (&other.groups, &other.changed, &other.reopened)
    }
}

impl Eq for Streams {}

impl Hash for Streams {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.groups, &self.changed, &self.reopened).hash(state);
    }
}

// Getters.
impl Streams {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            groups: GroupTable::new(seed),
            changed: Vec::new(),
            reopened: Vec::new(),
            lagging: 0,
            min_window: None,
            windows: 0,
            recent: 0,
            settled: 0,
            receipt_rate: DeliveryRate::new(0, Time::ZERO),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.groups.0.len()
    }

    pub(super) fn receipt_rate(&self) -> u64 {
        self.receipt_rate.get()
    }

    /// True if [`Streams::pop_reopened`] has a group.
    pub(super) fn has_reopened(&self) -> bool {
        !self.reopened.is_empty()
    }

    fn get(&self, group: &Group) -> Option<&Stream> {
        self.groups.0.get(group)
    }

    fn get_mut(&mut self, group: &Group) -> Option<&mut Stream> {
        if self.groups.0.get_index(self.recent).is_none_or(|(there, _)| there != group) {
            self.recent = self.groups.0.get_index_of(group)?;
        }
        self.groups.0.get_index_mut(self.recent).map(|(_, stream)| stream)
    }

    /// True if the group has an unfinished broadcast or a congestion window.
    pub(super) fn has_entry(&self, group: &Group) -> bool {
        self.get(group).is_some()
    }

    /// True if one of the group's broadcasts is unfinished.
    pub(super) fn contains(&self, group: &Group) -> bool {
        self.get(group).is_some_and(|stream| stream.unfinished.count > 0)
    }

    /// True if a broadcast on `path` could overtake an earlier one to `group`.
    pub(super) fn must_defer(&mut self, group: &Group, path: Path) -> bool {
        let Some(stream) = self.get_mut(group) else { return false };
        !stream.deferred.is_empty() || (stream.unsettled > 0 && stream.path != path)
    }

    /// True if the group waits for a change of path, or for a suspect peer.
    pub(super) fn is_disturbed(&self, group: &Group) -> bool {
        self.get(group).is_some_and(|stream| stream.lagging > 0 || !stream.deferred.is_empty())
    }

    /// Returns the state by which admission decides whether the next broadcast to `group` fits its budgets.
    pub(super) fn pressure(&self, group: &Group) -> Pressure<'_> {
        let Some(stream) = self.get(group) else { return Pressure::default() };
        Pressure { unfinished: stream.unfinished, slow_holders: &stream.slow }
    }

    /// Returns the weight (bytes plus a fixed overhead each) of the group's broadcasts without a receipt.
    pub(super) fn in_flight(&self, group: &Group) -> usize {
        self.get(group).map_or(0, |stream| stream.in_flight)
    }

    /// True if the group has a window, or would get one with a further broadcast of this `weight`.
    pub(super) fn would_have_window(&self, group: &Group, weight: usize) -> bool {
        let has_window = self.get(group).is_some_and(|stream| stream.window.is_some());
        has_window || self.min_window.is_some_and(|min| self.in_flight(group) + weight >= min)
    }

    /// Returns the start of the oldest round trip that a group's window is timing.
    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.groups.0.values().filter_map(|stream| stream.window.as_ref()?.waiting_since()).min()
    }

    /// Checks the invariants against the numbers of unsettled, lagging and unfinished broadcasts in the open batches.
    pub(super) fn check(&self, expected: [usize; 3]) -> Result<(), String> {
        let mut counted = [0; 3];
        for (group, stream) in &self.groups.0 {
            let is_idle = stream.unfinished.count == 0 && (stream.window.is_none() || stream.in_flight > 0);
            if is_idle || (stream.unsettled == 0 && !stream.deferred.is_empty()) {
                return Err(format!("{group:?} waits for nothing: {stream:?}"));
            }
            let [unsettled, lagging, unfinished] = counted;
            counted = [
                unsettled + stream.unsettled,
                lagging + stream.lagging,
                unfinished + stream.unfinished.count,
            ];
        }
        match counted == expected && counted[1] == self.lagging {
            true => Ok(()),
            false => Err(format!("the groups count {counted:?}, the batches {expected:?}")),
        }
    }
}

// Inputs.
impl Streams {
    /// Records a new broadcast. `path` is `None` if it is deferred or not subject to ordering.
    pub(super) fn add(&mut self, group: &Group, bytes: usize, path: Option<Path>) {
        if self.groups.0.get_index(self.recent).is_none_or(|(there, _)| there != group) {
            let entry = self.groups.0.entry(group.clone());
            self.recent = entry.index();
            entry.or_default();
        }
        let Some((_, stream)) = self.groups.0.get_index_mut(self.recent) else { return };
        stream.unfinished += Load::one(bytes);
        stream.in_flight += Load::one(bytes).weight();
        if let Some(path) = path {
            stream.unsettled += 1;
            stream.path = path;
        }
    }

    /// Records a broadcast of `weight` bytes in the congestion window of `group`, and creates the window if it is
    /// needed. No-op unless `group` is the last one that was looked up, as it is after [`Streams::add`].
    pub(super) fn handle_sent(
        &mut self,
        group: &Group,
        weight: usize,
        links: &Links,
        now: impl Fn() -> Time,
    ) {
        let Some(min) = self.min_window else { return };
        let Some((recent_group, stream)) = self.groups.0.get_index_mut(self.recent) else { return };
        if (stream.window.is_some() || stream.in_flight >= min) && recent_group == group {
            self.windows += usize::from(stream.window.is_none());
            let new = || {
                // The group's own delivery rate is not known yet, so start with that of the fastest link on its path.
                let on_path = links.iter().filter(|link| match stream.path {
                    Path::Forwarded(session) => link.session == session,
                    Path::Direct | Path::Verified(..) | Path::Listed(..) | Path::Interrupted => true,
                });
                let rate = on_path.filter_map(|link| Some(link.window.as_ref()?.rate())).max().unwrap_or(0);
                Box::new(SendWindow::new(min, stream.in_flight.saturating_sub(weight), rate, now()))
            };
            stream.window.get_or_insert_with(new).handle_sent(weight, stream.in_flight, &now);
        }
    }

    /// Returns `true` if the group's window is full. The group is then listed in `reopened` when it may be open.
    pub(super) fn refuses(&mut self, group: &Group, now: impl FnOnce() -> Time) -> bool {
        if self.windows == 0 {
            return false;
        }
        let Some(stream) = self.get_mut(group) else { return false };
        let full = stream.window.as_ref().is_some_and(|window| window.is_full(stream.in_flight, now));
        stream.refused |= full;
        full
    }

    /// Takes a group whose refused broadcasts can be retried.
    #[inline]
    pub(super) fn pop_reopened(&mut self) -> Option<Group> {
        self.reopened.pop()
    }

    /// Subtracts completed broadcasts from their group, and removes the group's entry if it is no longer needed.
    pub(super) fn remove(&mut self, group: &Group, Completed { settled, finished, ordered }: Completed) {
        let Some((index, _, stream)) = self.groups.0.get_full_mut(group) else { return };
        self.settled += settled.weight() as u64;
        stream.in_flight -= settled.weight();
        stream.unfinished -= finished;
        if ordered {
            stream.unsettled -= settled.count;
            stream.lagging = stream.lagging + settled.count - finished.count;
            self.lagging = self.lagging + settled.count - finished.count;
        }
        let unblocked = stream.unsettled == 0 && !stream.deferred.is_empty();
        if stream.unfinished.count == 0 {
            stream.slow.clear();
        }
        if stream.unfinished.count == 0 && stream.window.is_none() {
            self.groups.0.swap_remove_index(index);
        } else if settled.count > 0
            && (unblocked || stream.window.is_some())
            && self.changed.last() != Some(group)
        {
            self.changed.push(group.clone());
        }
    }

    /// Makes the next broadcast to each group of a batch wait until the router has nothing of that group left to
    /// forward. Called when the origin sends a forwarded batch itself after a fault, so that the groups' earlier
    /// broadcasts are on two paths.
    pub(super) fn interrupt_groups_of(&mut self, metadata: &Cast) {
        for (_, group) in metadata.segments() {
            if let Some(stream) = self.get_mut(group)
                && matches!(stream.path, Path::Forwarded(_))
            {
                stream.path = Path::Interrupted;
            }
        }
    }

    /// Makes the group's next broadcasts subject to the budget of `holder`, which the router has reported as slow or
    /// unreachable. This lasts until the group has no unfinished broadcast.
    pub(super) fn add_slow_holder(&mut self, group: &Group, holder: &Peer) {
        let Some(stream) = self.get_mut(group) else { return };
        if stream.unfinished.count > 0 && !stream.slow.contains(holder) {
            stream.slow.push(holder.clone());
        }
    }

    /// Removes a disconnected peer from the slow holders of all groups.
    pub(super) fn forget_holder(&mut self, holder: &Peer) {
        for stream in self.groups.0.values_mut() {
            stream.slow.retain(|peer| peer != holder);
        }
    }

    /// Switches congestion control off, and has the broadcasts that a window has refused retried.
    pub(super) fn remove_windows(&mut self) {
        self.min_window = None;
        self.windows = 0;
        self.groups.0.retain(|group, stream| {
            stream.window = None;
            if std::mem::take(&mut stream.refused) {
                self.reopened.push(group.clone());
            }
            stream.unfinished.count > 0
        });
    }

    /// Forgets the windows of idle groups. Returns `true` if a group waits for its window, and lists such groups in
    /// `reopened` if `retried` is true, so that the driver retries their refused broadcasts.
    pub(super) fn handle_tick(&mut self, retried: bool, now: Time) -> bool {
        let mut waiting = false;
        if self.windows > 0 {
            self.groups.0.retain(|group, stream| {
                let Some(window) = &mut stream.window else { return true };
                let kept = window.handle_tick(now) || stream.unfinished.count > 0;
                self.windows -= usize::from(!kept);
                waiting |= stream.refused;
                if retried && stream.refused {
                    stream.refused = false;
                    self.reopened.push(group.clone());
                }
                kept
            });
        }
        self.receipt_rate.handle_tick(self.settled, self.groups.0.is_empty(), now);
        shrink_table(&mut self.groups.0);
        waiting
    }
}

impl Relay {
    /// True if a router's frames for `group` could overtake those that this node has queued for a suspect peer.
    pub(super) fn is_lagging(&self, group: &Group) -> bool {
        if self.streams.lagging == 0 || self.rules.breaks(Mutation::LaggingGroupForwarded) {
            return false;
        }
        let lags = |group: &Group| self.streams.get(group).is_some_and(|stream| stream.lagging > 0);
        // Broadcasts to several groups share one reserved name, and may address any group.
        lags(group) || (lags(&list_name()) && !self.rules.breaks(Mutation::ListOvertaken))
    }

    /// Accepts a broadcast without sending it, because it could overtake its group's earlier ones on another path. It
    /// joins the group's last deferred batch if that has the same recipients.
    pub(super) fn defer(&mut self, broadcast: &NewCast, plan: &Plan, wire: &impl Wire) -> BroadcastId {
        let last = self.streams.get(&broadcast.group).and_then(|stream| stream.deferred.back().copied());
        if let Some(id) = last.and_then(|first| self.append_to_deferred(first, broadcast, plan)) {
            return id;
        }
        let mut open = self.new_batch(broadcast, plan, wire);
        open.deferred = true;
        if is_small(broadcast) {
            open.start_batch();
        }
        let id = open.cast.id.clone();
        self.insert_open(open);
        if let Some(stream) = self.streams.get_mut(&broadcast.group) {
            stream.deferred.push_back(id.seq);
        }
        id
    }

    /// Passes new receipts on to their groups' windows, and sends the deferred batches that need not wait any longer.
    /// Every input that can issue a receipt ends with this.
    pub(super) fn advance_streams(&mut self, wire: &mut impl Wire) {
        while let Some(group) = self.streams.changed.pop() {
            let Some(stream) = self.streams.get_mut(&group) else { continue };
            let unblocked = stream.unsettled == 0 && !stream.deferred.is_empty();
            if let Some(window) = &mut stream.window {
                window.handle_progress(stream.in_flight, || wire.now());
                let reopened = stream.refused && !window.is_full(stream.in_flight, || wire.now());
                stream.refused &= !reopened;
                if reopened && !self.rules.breaks(Mutation::WindowNotReopened) {
                    self.streams.reopened.push(group.clone());
                }
            }
            if unblocked {
                self.start_deferred(&group, wire);
            }
        }
    }

    /// Sends the first deferred batch of `group`, and those after it that take the same path.
    fn start_deferred(&mut self, group: &Group, wire: &mut impl Wire) {
        let lagging = self.is_lagging(group);
        let Some(stream) = self.streams.get_mut(group) else { return };
        // The router must not forward for a lagging group, so these batches only ask it for the holders. This must
        // precede the comparison of the paths below, because it can make them equal.
        if lagging {
            for seq in &stream.deferred {
                if let Some(open) = self.open.get_mut(*seq) {
                    open.stop_forwarding();
                }
            }
        }
        let path_of = |seq: &u64| self.open.get(*seq).and_then(|open| open.path);
        let path = stream.deferred.front().and_then(path_of);
        let same_path = stream.deferred.iter().take_while(|seq| path_of(seq) == path).count();
        let batches: Vec<u64> = stream.deferred.drain(..same_path).collect();
        // Count all batches as unsettled before any is sent. Otherwise one that settles at once would start the
        // deferred batches of the next path too early.
        for seq in &batches {
            let Some(open) = self.open.get(*seq) else { continue };
            stream.path = open.path.unwrap_or_default();
            stream.unsettled += open.count();
        }
        for seq in batches {
            let Some(open) = self.open.end_deferral(seq) else { continue };
            self.capacity_freed = true;
            let frames: Vec<_> =
                open.receivers.waiting().map(|receiver| (receiver.peer.clone(), receiver.kind)).collect();
            for (peer, kind) in &frames {
                self.transmit(seq, peer, *kind, wire);
            }
            self.check_completion(seq);
        }
    }
}
