//! A router's state for one origin: the batches that it has forwarded, and the results that it has yet to send.
//!
//! While a group has a detour to a peer, the router forwards none of its broadcasts there, because they could overtake
//! the origin's.

use std::collections::{BTreeSet, VecDeque};

use smallvec::SmallVec;

use crate::node::hashing::shrink_queue;
use crate::node::message::{Cast, Interim, Routed, RoutedOutcome};
use crate::types::{Group, Peer};

use super::Places;
use super::decision::HolderCounts;
use super::flow::Load;
use super::order::Detours;
use super::seq_map::SeqMap;

/// Maximum number of routing results in one message.
const MAX_PROGRESS_RESULTS: usize = 256;
/// Maximum number of peers listed in those results, unless the first result alone has more.
const MAX_PROGRESS_PEERS: usize = 4096;

/// Another node's batch that this node has forwarded and not yet responded to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RelayedBatch {
    /// Targets that have not acknowledged everything yet, sorted by peer.
    targets: SmallVec<[Target; 2]>,
    /// Targets that have acknowledged. Recorded for floods only.
    reached: Vec<Peer>,
    /// Targets that the router could not reach, so that the origin must send to them.
    failed: Vec<Peer>,
    /// The broadcasts that those targets lack.
    failed_places: Places,
    /// The numbers of nodes with members of the batch's groups. `None` for a flood, which goes to all peers.
    holders: Option<HolderCounts>,
    load: Load,
    /// The first index and the group of each segment. Segments may complete at different times.
    segments: SmallVec<[(usize, Group); 1]>,
    last_seq: u64,
    /// The number of the origin's frame, if its acknowledgement may wait for the response.
    acknowledges: Option<u64>,
}

/// A peer to which the router has sent a batch or a part of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Target {
    peer: Peer,
    /// The broadcasts in the target's frame.
    sent: Places,
    /// The subset of `sent` that it has not acknowledged.
    pending: Places,
    /// True if so many forwarded broadcasts were unacknowledged at the target when the batch arrived that interim
    /// results name it as slow.
    slow: bool,
}

/// The consequences of a target's acknowledgement.
pub(super) struct TargetAck {
    /// True if the target has acknowledged its whole frame, so that the batch no longer waits for it.
    pub(super) is_target_done: bool,
    /// True if the batch's interim result has changed in a way that the origin should learn of.
    pub(super) has_news: bool,
}

// Getters.
impl RelayedBatch {
    /// Creates a batch without targets.
    #[inline(always)]
    pub(super) fn new(metadata: &Cast, load: Load, holders: Option<HolderCounts>) -> Box<Self> {
        Box::new(Self {
            targets: SmallVec::new(),
            reached: Vec::new(),
            failed: Vec::new(),
            failed_places: Places::NONE,
            holders,
            load,
            segments: match metadata.turns.is_empty() {
                true => [(0, metadata.group.clone())].into(),
                false => metadata.segments().map(|(places, group)| (places.start, group.clone())).collect(),
            },
            last_seq: metadata.last_seq(),
            acknowledges: None,
        })
    }

    pub(super) fn load(&self) -> Load {
        self.load
    }

    /// True if the batch waits for no target, so that the response is due.
    #[inline]
    pub(super) fn is_complete(&self) -> bool {
        self.targets.is_empty()
    }

    /// True if the batch has broadcasts to several groups.
    #[inline]
    pub(super) fn is_mixed(&self) -> bool {
        self.segments.len() > 1
    }

    /// True if some broadcast of the batch has reached all holders of its group.
    pub(super) fn is_partly_delivered(&self) -> bool {
        self.pending().len() < self.load.count
    }

    #[inline]
    pub(super) fn has_slow_target(&self) -> bool {
        self.targets.iter().any(|target| target.slow)
    }

    #[inline]
    pub(super) fn has_failed_target(&self) -> bool {
        !self.failed.is_empty()
    }

    /// The targets that have not acknowledged everything yet.
    pub(super) fn awaited_peers(&self) -> impl Iterator<Item = &Peer> {
        self.targets.iter().map(|target| &target.peer)
    }

    /// Records that the origin sends the broadcasts at `places` to `holder`, or to holders that are unknown here.
    pub(super) fn add_detours(&self, places: Places, holder: Option<&Peer>, detours: &mut Detours) {
        for (start, group) in &self.segments {
            if places.contains(*start) {
                detours.add(group, holder, self.last_seq);
            }
        }
    }

    /// The broadcasts that an awaited or failed target lacks.
    fn pending(&self) -> Places {
        self.targets.iter().fold(self.failed_places, |all, target| all | target.pending)
    }

    /// Returns the interim result. A flood has none, because the origin may have further recipients.
    fn interim(&self, seq: u64) -> Option<Interim> {
        let HolderCounts { nodes, turns } = self.holders.clone()?;
        let slow = self.targets.iter().filter(|target| target.slow);
        let slow = slow.map(|target| (target.peer.clone(), target.pending)).collect();
        Some(Interim { seq, nodes, turns, pending: self.pending(), slow })
    }

    /// Returns the index of `peer` in `targets`. Most batches have at most two, for which a scan is faster.
    fn index(&self, peer: &Peer) -> Option<usize> {
        let near = self.targets.iter().take(2).position(|target| target.peer == *peer);
        near.or_else(|| self.targets.binary_search_by(|target| target.peer.cmp(peer)).ok())
    }
}

// Inputs and the result.
impl RelayedBatch {
    /// Adds a target to which the broadcasts at `places` were sent or queued. Targets must be added in ascending order.
    #[inline]
    pub(super) fn add_target(&mut self, peer: Peer, places: Places, slow: bool) {
        self.targets.push(Target { peer, sent: places, pending: places, slow });
    }

    /// Records that the origin must send to `peer` itself, which lacks the broadcasts at `places`.
    pub(super) fn add_failed(&mut self, peer: Peer, places: Places) {
        self.failed.push(peer);
        self.failed_places = self.failed_places | places;
    }

    /// Lets the acknowledgement of the origin's frame `hop`, if one is given, wait for the response to this batch.
    pub(super) fn acknowledge_in_response(&mut self, hop: Option<u64>) {
        self.acknowledges = hop;
    }

    /// Handles the acknowledgement of target `by` for its frame, except for the broadcasts at `pending` in that frame.
    /// Returns `None` if the batch does not wait for that peer.
    #[inline(always)]
    pub(super) fn handle_ack(&mut self, by: &Peer, pending: Places) -> Option<TargetAck> {
        let index = self.index(by)?;
        // Only a batch of several groups reports the broadcasts that are complete before the others.
        let pending_before = if self.is_mixed() { Some(self.pending()) } else { None };
        let target = self.targets.get_mut(index)?;
        target.pending = target.pending & target.sent.select(pending);
        let is_target_done = target.pending.is_empty();
        let slow_target_is_done = is_target_done && target.slow;
        let has_news = slow_target_is_done || pending_before.is_some_and(|before| before != self.pending());
        if is_target_done {
            let target = self.targets.remove(index);
            if self.holders.is_none() {
                self.reached.push(target.peer);
            }
        }
        Some(TargetAck { is_target_done, has_news })
    }

    /// Takes the content of the response. `me` is the router, which a flood has reached too.
    #[inline]
    pub(super) fn take_outcome(&mut self, me: &Peer) -> RoutedOutcome {
        match self.holders.take() {
            Some(HolderCounts { nodes, turns }) => {
                RoutedOutcome::Targeted { nodes, turns, failed: std::mem::take(&mut self.failed) }
            }
            None => {
                self.reached.insert(0, me.clone());
                RoutedOutcome::Flooded { covered: std::mem::take(&mut self.reached) }
            }
        }
    }
}

/// The batches of one origin that this node is routing, and their unsent results.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RelayedBatches {
    /// By the number of their first broadcast.
    batches: SeqMap<Box<RelayedBatch>>,
    /// The sum of `batches`.
    load: Load,
    /// The groups for which this node has left a holder to the origin.
    detours: Detours,
    /// Responses that have not been sent yet.
    answers: VecDeque<Routed>,
    /// The batches for which an interim result is due.
    interim_due: BTreeSet<u64>,
    /// Interim results that must precede their batches' `answers`.
    last_interims: VecDeque<Interim>,
}

// Batches.
impl RelayedBatches {
    pub(super) fn new() -> Self {
        Self {
            batches: SeqMap::new(),
            load: Load::default(),
            detours: Detours::default(),
            answers: VecDeque::new(),
            interim_due: BTreeSet::new(),
            last_interims: VecDeque::new(),
        }
    }

    /// The number of batches.
    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }

    /// The sum of all batches.
    pub(super) fn load(&self) -> Load {
        self.load
    }

    /// The number of batches and unsent results.
    pub(super) fn footprint(&self) -> usize {
        self.len() + self.answers.len() + self.interim_due.len() + self.last_interims.len()
    }

    pub(super) fn detours(&self) -> &Detours {
        &self.detours
    }

    pub(super) fn detours_mut(&mut self) -> &mut Detours {
        &mut self.detours
    }

    #[inline]
    pub(super) fn contains(&self, seq: u64) -> bool {
        self.batches.contains(seq)
    }

    #[inline]
    pub(super) fn get(&self, seq: u64) -> Option<&RelayedBatch> {
        self.batches.get(seq).map(Box::as_ref)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, seq: u64) -> Option<&mut RelayedBatch> {
        self.batches.get_mut(seq).map(Box::as_mut)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &RelayedBatch)> {
        self.batches.iter().map(|(seq, batch)| (seq, &**batch))
    }

    /// True if the response to the newest batch will also acknowledge the origin's frame `hop`.
    #[inline]
    pub(super) fn will_acknowledge(&self, hop: u64) -> bool {
        self.batches.last().is_some_and(|(_, batch)| batch.acknowledges == Some(hop))
    }

    #[inline]
    pub(super) fn insert(&mut self, seq: u64, batch: Box<RelayedBatch>) {
        self.load += batch.load;
        self.batches.insert(seq, batch);
    }

    /// Removes a batch, and cancels its interim result.
    #[inline]
    pub(super) fn remove(&mut self, seq: u64) -> Option<Box<RelayedBatch>> {
        let batch = self.batches.remove(seq)?;
        self.load -= batch.load;
        self.interim_due.remove(&seq);
        Some(batch)
    }

    /// Leaves `peer` to the origin in every batch that waits for it. Returns the numbers of those batches.
    pub(super) fn fail_target(&mut self, peer: &Peer) -> Vec<u64> {
        let mut affected = Vec::new();
        for (seq, batch) in self.batches.iter_mut() {
            let Some(index) = batch.index(peer) else { continue };
            let target = batch.targets.remove(index);
            batch.add_detours(target.sent, Some(peer), &mut self.detours);
            batch.add_failed(target.peer, target.pending);
            affected.push(seq);
        }
        affected
    }

    /// Forgets the detours that have ended, and frees the memory of past bursts.
    pub(super) fn handle_tick(&mut self) {
        self.detours.expire();
        self.batches.shrink();
        shrink_queue(&mut self.answers);
        shrink_queue(&mut self.last_interims);
    }
}

// Results.
impl RelayedBatches {
    #[inline]
    pub(super) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    #[inline]
    pub(super) fn push_answer(&mut self, answer: Routed) {
        self.answers.push_back(answer);
    }

    /// Takes as many responses as fit into one message.
    #[inline]
    pub(super) fn take_answers(&mut self) -> Vec<Routed> {
        if self.answers.len() <= 1 {
            return self.answers.pop_front().map(|answer| vec![answer]).unwrap_or_default();
        }
        let unsent_interim = self.last_interims.front().map(|interim| interim.seq);
        let mut count = 0;
        let mut listed_peers = 0;
        for answer in self.answers.iter().take(MAX_PROGRESS_RESULTS) {
            listed_peers += answer.named();
            if Some(answer.seq) == unsent_interim || listed_peers > MAX_PROGRESS_PEERS {
                break;
            }
            count += 1;
        }
        // Always include the first result, to make progress. Even a list of the whole cluster fits into one
        // message.
        self.answers.drain(..count.max(1)).collect()
    }

    /// A cheap test that is `false` only if [`RelayedBatches::pop_interim`] would return nothing.
    #[inline]
    pub(super) fn may_have_interim(&self) -> bool {
        !self.interim_due.is_empty() || !self.last_interims.is_empty()
    }

    /// Schedules an interim result for batch `seq`. Its content is determined when it is sent.
    pub(super) fn schedule_interim(&mut self, seq: u64) {
        self.interim_due.insert(seq);
    }

    /// Queues the interim result of a batch that is no longer in the table, to precede its response.
    pub(super) fn push_last_interim(&mut self, seq: u64, batch: &RelayedBatch) {
        self.last_interims.extend(batch.interim(seq));
    }

    /// Takes the next interim result. The results that responses wait for come first.
    pub(super) fn pop_interim(&mut self) -> Option<Interim> {
        if let Some(result) = self.last_interims.pop_front() {
            return Some(result);
        }
        while let Some(seq) = self.interim_due.pop_first() {
            if let Some(result) = self.batches.get(seq).and_then(|batch| batch.interim(seq)) {
                return Some(result);
            }
        }
        None
    }
}
