//! One member of one Raft group: wraps the library's `RawNode` and applies committed entries. While it is the
//! leader, it also manages the group's [`membership`].
//!
//! Elections use pre-vote and check-quorum, with timeouts derived from the seed.
//!
//! The group decides configs only once it is established.

use raft::eraftpb::{ConfChange, Entry, EntryType, Message};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::log::{EntryId, Log};
use super::message::{self, GroupId, RaftMessage, change_type};
use super::raft_id;
use super::recovery::Inheritance;
use super::state::{Change, EntryPayload, Member, Role, State};
use crate::cache::partition::PartitionId;
use crate::types::{Peer, VecMap, VecSet};

mod membership;

use membership::Probe;

/// The shortest election timeout, in ticks.
const MIN_ELECTION_TICKS: usize = 10;
/// The exclusive upper bound of the election timeout, in ticks.
const MAX_ELECTION_TICKS: usize = 20;
/// The heartbeat interval in ticks.
const HEARTBEAT_TICKS: usize = 3;
/// The approximate limit on the entries in one message, in bytes.
const MESSAGE_BYTES: u64 = 64 << 10;
/// The maximum number of unacknowledged append messages per follower.
const MAX_IN_FLIGHT: usize = 64;
/// The number of remembered senders above which all are forgotten, so that peers cannot grow the map without limit.
const MAX_SENDERS: usize = 4096;

pub(super) struct Group {
    pub(super) id: GroupId,
    /// The members that founded the group. No other node is added until it is established.
    pub(super) founders: Vec<Member>,
    me: Member,
    seed: u64,
    raw: RawNode<Log>,
    /// Recent senders by Raft ID, for replying to members that the log has not introduced yet.
    senders: VecMap<u64, Member>,
    probe: Option<Probe>,
    /// The remaining ticks during which this node, having resigned as leader, does not campaign.
    abstain_ticks: usize,
    /// The ticks since the last message from a leader.
    silent_ticks: usize,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.raw.raft;
        write!(f, "{:?} term {} leader {} {:?}", self.id, raft.term, raft.leader_id, raft.state)
    }
}

/// The output of [`Group::advance`].
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) messages: Vec<(Peer, RaftMessage)>,
    /// The partitions for which an applied entry has decided a new config: epoch, primary and owners.
    pub(super) decided: VecSet<PartitionId>,
    /// The changes in the applied entries that took no effect.
    pub(super) refused: Vec<Change>,
    /// True if a snapshot was installed, so that any config may have changed.
    pub(super) restored: bool,
}

impl Group {
    /// Starts a group with this node as its only voter, from the configs that it inherits from a group that it
    /// replaces, if any.
    pub(super) fn found(
        me: &Member,
        id: GroupId,
        founders: Vec<Member>,
        seed: u64,
        inheritance: Inheritance,
    ) -> Option<Self> {
        let Inheritance { configs, first_index: index } = inheritance;
        let mut state = State { configs, ..State::default() };
        state.set_role(me, Role::Voter);
        let log = Log::bootstrap(raft_id(me), state, index);
        let mut group = Self::new(me, id, founders, seed, log, index)?;
        group.raw.campaign().ok()?;
        Some(group)
    }

    /// Creates a member with an empty log, which waits for the leader to add it.
    pub(super) fn join(me: &Member, id: GroupId, founders: Vec<Member>, seed: u64) -> Option<Self> {
        Self::new(me, id, founders, seed, Log::default(), 0)
    }

    fn new(
        me: &Member,
        id: GroupId,
        founders: Vec<Member>,
        seed: u64,
        log: Log,
        applied: u64,
    ) -> Option<Self> {
        let config = raft::Config {
            id: raft_id(me),
            election_tick: MIN_ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: MIN_ELECTION_TICKS,
            max_election_tick: MAX_ELECTION_TICKS,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MAX_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, log, &logger).ok()?;
        let mut group = Self {
            id,
            founders,
            me: me.clone(),
            seed,
            raw,
            senders: VecMap::new(),
            probe: None,
            abstain_ticks: 0,
            silent_ticks: 0,
        };
        group.seed_election_timeout();
        Some(group)
    }

    // ---- getters

    pub(super) fn state(&self) -> &State {
        &self.raw.store().state
    }

    pub(super) fn applied(&self) -> u64 {
        self.raw.store().applied.index
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns true if this node knows of a leader.
    pub(super) fn has_leader(&self) -> bool {
        self.raw.raft.leader_id != raft::INVALID_ID
    }

    /// Returns true if this node leads, or has heard from a leader within an election timeout. A learner holds no
    /// elections, so it knows of a leader long after that one has gone.
    pub(super) fn hears_leader(&self) -> bool {
        self.is_leader() || (self.has_leader() && self.silent_ticks < MIN_ELECTION_TICKS)
    }

    pub(super) fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns true if this node has logged the entry that establishes the group, but has not applied it.
    pub(super) fn is_being_established(&self) -> bool {
        let mut unapplied = self.raw.store().unapplied().filter_map(message::from_entry);
        unapplied.any(|payload| payload == EntryPayload::Established)
    }

    /// Returns the voters and learners, and the nodes that an unapplied entry adds.
    pub(super) fn logged_members(&self) -> Vec<Peer> {
        let added = self.raw.store().unapplied().filter_map(|entry| match message::from_entry(entry)? {
            EntryPayload::Member(member, Role::Voter | Role::Learner) => Some(member.peer),
            _ => None,
        });
        let applied = self.state().members.values().map(|member| member.peer.clone());
        applied.chain(added).collect::<VecSet<_>>().into_iter().collect()
    }

    pub(super) fn leader(&self) -> Option<&Member> {
        self.state().members.get(&self.raw.raft.leader_id)
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        let log = self.raw.store();
        log.conf().voters.iter().filter_map(|id| log.state.members.get(id))
    }

    pub(super) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the number of log entries, remembered senders and configs, for checking that memory stays bounded.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn footprint(&self) -> usize {
        self.raw.store().len() + self.senders.len() + self.state().configs.len()
    }

    // ---- inputs

    pub(super) fn tick(&mut self) {
        if let Some(probe) = &mut self.probe {
            let has_expired = probe.tick();
            if has_expired {
                self.probe = None;
            }
        }
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        self.abstain_ticks = if self.has_leader() { 0 } else { self.abstain_ticks.saturating_sub(1) };
        if self.abstain_ticks == 0 {
            self.raw.tick();
        }
        self.report_snapshots_sent();
        self.seed_election_timeout();
    }

    /// Lets the library probe the members that it has sent a snapshot. It would otherwise wait forever for one that
    /// has dropped the snapshot, as a frozen member does. A probe cannot overtake the snapshot on its link.
    fn report_snapshots_sent(&mut self) {
        let waiting =
            self.raw.raft.prs().iter().filter(|(_, member)| member.state == ProgressState::Snapshot);
        let ids: Vec<u64> = waiting.map(|(id, _)| *id).collect();
        for id in ids {
            self.raw.report_snapshot(id, SnapshotStatus::Finish);
        }
    }

    pub(super) fn step(&mut self, from: &Member, message: RaftMessage) {
        // A follower would forward it, and it could then arrive after the marker of its withdrawal. The sender retries.
        if message.proposes_restart() && !self.is_leader() {
            return;
        }
        let sender_id = raft_id(from);
        let own_id = raft_id(&self.me);
        if self.senders.len() > MAX_SENDERS {
            self.senders.clear();
        }
        self.senders.insert(sender_id, from.clone());
        if let Some(message) = message.into_library(sender_id, own_id, &self.raw.raft) {
            // A message that the library refuses counts as lost. Its sender retries.
            let _ = self.raw.step(message);
        }
        if self.raw.raft.leader_id == sender_id {
            self.silent_ticks = 0;
        }
        self.seed_election_timeout();
    }

    /// Tells the library, on the leader, that the messages and any snapshot in flight to `peer` are lost.
    pub(super) fn report_link_down(&mut self, peer: &Peer) {
        let of_peer = |(_, member): &(&u64, &Member)| member.peer == *peer;
        let ids: Vec<_> = self.state().members.iter().filter(of_peer).map(|(id, _)| *id).collect();
        for id in ids {
            if self.is_leader() && self.raw.raft.prs().get(id).is_some() {
                self.raw.report_snapshot(id, SnapshotStatus::Failure);
                self.raw.report_unreachable(id);
            }
        }
    }

    /// Submits changes to the leader. They may be lost without notice, so the caller must retry.
    pub(super) fn propose(&mut self, changes: Vec<Change>) {
        let entry = message::to_entry(&EntryPayload::Changes(changes));
        let _ = self.raw.propose(entry.context.to_vec(), entry.data.to_vec());
    }

    /// For the mutation test `DecideAlone`, which breaks the protocol on purpose: applies a change locally without
    /// consensus.
    pub(super) fn decide_alone(&mut self, change: Change) -> Option<PartitionId> {
        let partition = change.partition;
        let is_applied = self.raw.mut_store().state.apply_change(change);
        is_applied.then_some(partition)
    }

    /// Replaces the library's random election timeout with one derived from the seed, the member and the
    /// term, so that runs are reproducible.
    fn seed_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let drawn = xxh3_64_with_seed(&raft.term.to_le_bytes(), self.seed ^ raft.id);
        let spread = (MAX_ELECTION_TICKS - MIN_ELECTION_TICKS) as u64;
        let timeout = MIN_ELECTION_TICKS + (drawn % spread) as usize;
        if raft.randomized_election_timeout() != timeout {
            raft.set_randomized_election_timeout(timeout);
        }
    }

    // ---- outputs

    /// Processes all pending `Ready` batches: stores snapshots and entries, applies committed entries, and
    /// collects outgoing messages. Then compacts the log.
    pub(super) fn advance(&mut self, progress: &mut Progress) {
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            self.send(ready.take_messages(), progress);
            let snapshot = ready.snapshot();
            if !snapshot.is_empty_snapshot() {
                let snapshot = snapshot.clone();
                let state = message::StateCodec::decode(&snapshot.data).unwrap_or_default();
                self.raw.mut_store().restore(&snapshot, state);
                progress.restored = true;
            }
            self.raw.mut_store().append(ready.entries());
            if let Some(hard) = ready.hs() {
                self.raw.mut_store().set_hard(hard.clone());
            }
            self.apply(ready.take_committed_entries(), progress);
            self.send(ready.take_persisted_messages(), progress);
            let mut light = self.raw.advance(ready);
            if let Some(commit) = light.commit_index() {
                self.raw.mut_store().set_commit(commit);
            }
            self.send(light.take_messages(), progress);
            self.apply(light.take_committed_entries(), progress);
            self.raw.advance_apply();
            self.seed_election_timeout();
        }
        // The library lets a leader continue after it has lost its vote, so the step down happens here.
        if self.is_leader() && !self.voters().any(|voter| *voter == self.me) {
            self.step_down();
        }
        self.raw.mut_store().compact();
    }

    /// Becomes a follower that knows no leader.
    pub(super) fn step_down(&mut self) {
        self.raw.raft.become_follower(self.raw.raft.term, raft::INVALID_ID);
        self.seed_election_timeout();
    }

    fn apply(&mut self, entries: Vec<Entry>, progress: &mut Progress) {
        for entry in entries {
            let logged = message::from_entry(&entry);
            if entry.get_entry_type() == EntryType::EntryConfChange
                && let Some(EntryPayload::Member(peer, role)) = &logged
            {
                let mut change = ConfChange::default();
                change.set_change_type(change_type(*role));
                change.node_id = raft_id(peer);
                if let Ok(conf) = self.raw.apply_conf_change(&change) {
                    self.raw.mut_store().set_conf(conf);
                    self.raw.mut_store().state.set_role(peer, *role);
                }
            }
            let log = self.raw.mut_store();
            match logged {
                Some(EntryPayload::Changes(changes)) => {
                    for change in changes {
                        if log.state.apply_change(change.clone()) {
                            progress.decided.insert(change.partition);
                        } else {
                            progress.refused.push(change);
                        }
                    }
                }
                Some(EntryPayload::Established) => log.state.established = true,
                Some(EntryPayload::Member(..) | EntryPayload::Nothing) | None => {}
            }
            log.applied = EntryId { index: entry.index, term: entry.term };
        }
    }

    fn send(&self, messages: Vec<Message>, progress: &mut Progress) {
        for message in messages {
            let id = message.to;
            let Some(to) = self.state().members.get(&id).or_else(|| self.senders.get(&id)) else { continue };
            if let Some(message) = RaftMessage::from_library(message) {
                progress.messages.push((to.peer.clone(), message));
            }
        }
    }
}

trait SnapshotExt {
    fn is_empty_snapshot(&self) -> bool;
}

impl SnapshotExt for raft::eraftpb::Snapshot {
    fn is_empty_snapshot(&self) -> bool {
        self.get_metadata().index == 0
    }
}
