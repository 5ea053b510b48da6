//! The wire messages of the Raft group, and their conversion to and from the library's types.
//!
//! The library's protobuf encoding is never used on the network. Messages arrive as the types defined here,
//! are checked for size, range and consistency with the local log, and only then become library messages. Any
//! message that would make the library panic is dropped.

use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType, Snapshot};
use raft::prelude::ConfChangeType;
use serde::{Deserialize, Serialize};

use super::log::Log;
use super::raft_id;
use super::state::{Change, EntryPayload, Member, Role, State};
use crate::types::sort::sort;

/// The maximum number of entries in a received message.
const MAX_ENTRIES: usize = 4096;
/// The maximum number of members in a received snapshot.
pub(super) const MAX_NODES: usize = 4096;
/// The highest term, index, attempt or epoch counter that is accepted. No real counter reaches it, and it
/// leaves enough headroom that incrementing cannot overflow, here or in the library.
pub(super) const MAX_NUMBER: u64 = u64::MAX / 2;
/// The maximum number of changes in one log entry.
pub(super) const MAX_CHANGES: usize = 64;

/// Identifies a Raft group by the attempt that founded it. Ordered by attempt, then by founder.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct GroupId {
    /// The attempt's number, higher than any that the founder had promised or been refused for.
    pub attempt: u64,
    /// The member that made the attempt.
    pub founder: Member,
}

impl GroupId {
    pub(super) fn is_sound(&self) -> bool {
        self.attempt <= MAX_NUMBER
    }
}

/// A message of the founding protocol or of Raft, between the nodes that have a cache open.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ConsensusMessage {
    /// Asks the receiver to join a group that the sender wants to found.
    Found {
        /// The proposed group. Its founder is the sender.
        group: GroupId,
        /// All members that must join, in ascending order.
        founders: Vec<Member>,
    },
    /// Accepts `Found`: the sender promises to take no further part in any lower group.
    Joined {
        /// The group that the sender has joined.
        group: GroupId,
        /// The sender's [`Member::opening`].
        opening: u32,
    },
    /// Rejects `Found`: the sender has promised a higher group.
    Refused {
        /// The group that the sender has promised.
        promised: GroupId,
    },
    /// Rejects `Found`: the sender is in an established group, which the receiver should join.
    Established {
        /// The established group.
        group: GroupId,
    },
    /// Carries a message of the Raft library.
    Raft {
        /// The sender's group.
        group: GroupId,
        /// The sender's [`Member::opening`].
        opening: u32,
        /// True if the sender knows the group to be established.
        established: bool,
        /// The Raft message, which the receiver validates before use.
        message: Box<RaftMessage>,
    },
}

impl ConsensusMessage {
    /// Returns true if the group's attempt number is in range.
    pub(super) fn is_sound(&self) -> bool {
        match self {
            ConsensusMessage::Found { group, .. }
            | ConsensusMessage::Joined { group, .. }
            | ConsensusMessage::Refused { promised: group }
            | ConsensusMessage::Established { group }
            | ConsensusMessage::Raft { group, .. } => group.is_sound(),
        }
    }
}

/// The wire form of a Raft library message, reduced to the fields in use.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RaftMessage {
    kind: Kind,
    term: u64,
    log_term: u64,
    index: u64,
    commit: u64,
    commit_term: u64,
    reject: bool,
    reject_hint: u64,
    entries: Vec<LogEntry>,
    snapshot: Option<Box<GroupSnapshot>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Propose,
    Append,
    AppendResponse,
    Vote,
    VoteResponse,
    PreVote,
    PreVoteResponse,
    Snapshot,
    Heartbeat,
    HeartbeatResponse,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct LogEntry {
    term: u64,
    index: u64,
    logged: EntryPayload,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct GroupSnapshot {
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    state: State,
}

const KINDS: [(Kind, MessageType); 10] = [
    (Kind::Propose, MessageType::MsgPropose),
    (Kind::Append, MessageType::MsgAppend),
    (Kind::AppendResponse, MessageType::MsgAppendResponse),
    (Kind::Vote, MessageType::MsgRequestVote),
    (Kind::VoteResponse, MessageType::MsgRequestVoteResponse),
    (Kind::PreVote, MessageType::MsgRequestPreVote),
    (Kind::PreVoteResponse, MessageType::MsgRequestPreVoteResponse),
    (Kind::Snapshot, MessageType::MsgSnapshot),
    (Kind::Heartbeat, MessageType::MsgHeartbeat),
    (Kind::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
];

/// The codec for the state inside the library's snapshots. These bytes never leave the node.
pub(super) struct StateCodec;

impl StateCodec {
    pub(super) fn encode(state: &State) -> Vec<u8> {
        postcard::to_stdvec(state).unwrap_or_default()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<State> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Encodes a payload as a library entry.
pub(super) fn to_entry(logged: &EntryPayload) -> Entry {
    let mut entry = Entry::default();
    match logged {
        EntryPayload::Nothing => {}
        EntryPayload::Changes(_) | EntryPayload::Established => {
            entry.data = postcard::to_stdvec(logged).unwrap_or_default().into();
        }
        EntryPayload::Member(member, role) => {
            entry.set_entry_type(EntryType::EntryConfChange);
            entry.data = conf_change(raft_id(member), *role);
            entry.context = postcard::to_stdvec(logged).unwrap_or_default().into();
        }
    }
    entry
}

/// Decodes the payload of a library entry.
pub(super) fn from_entry(entry: &Entry) -> Option<EntryPayload> {
    match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => Some(EntryPayload::Nothing),
        EntryType::EntryNormal => postcard::from_bytes(&entry.data).ok(),
        EntryType::EntryConfChange => postcard::from_bytes(&entry.context).ok(),
        EntryType::EntryConfChangeV2 => None,
    }
}

/// Returns the membership change that gives a member `role`.
pub(super) fn change_type(role: Role) -> ConfChangeType {
    match role {
        Role::Voter => ConfChangeType::AddNode,
        Role::Learner => ConfChangeType::AddLearnerNode,
        Role::Gone => ConfChangeType::RemoveNode,
    }
}

/// Encodes a `ConfChange` as protobuf: fields 2 (change type) and 3 (node ID) as varints. Written out here so
/// that this crate does not need the protobuf encoder.
fn conf_change(id: u64, role: Role) -> Bytes {
    let mut bytes = Vec::with_capacity(16);
    if change_type(role) != ConfChangeType::AddNode {
        bytes.extend([0x10, change_type(role) as u8]);
    }
    bytes.push(0x18);
    let mut rest = id;
    while rest >= 0x80 {
        bytes.push((rest & 0x7f) as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes.into()
}

impl RaftMessage {
    /// Converts a library message. Returns `None` for the kinds that are not sent over the network.
    pub(super) fn from_library(mut message: Message) -> Option<Self> {
        let kind = KINDS.iter().find(|(_, theirs)| *theirs == message.msg_type)?.0;
        let entries = message.take_entries().into_iter().map(|entry| {
            Some(LogEntry { term: entry.term, index: entry.index, logged: from_entry(&entry)? })
        });
        let snapshot = match kind {
            Kind::Snapshot => Some(Box::new(GroupSnapshot::from_library(message.get_snapshot())?)),
            _ => None,
        };
        Some(Self {
            kind,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            commit: message.commit,
            commit_term: message.commit_term,
            reject: message.reject,
            reject_hint: message.reject_hint,
            entries: entries.collect::<Option<_>>()?,
            snapshot,
        })
    }

    /// Converts to a library message. Returns `None` if it is unsafe to feed to `raft` in its current state.
    pub(super) fn into_library(self, from: u64, to: u64, raft: &raft::Raft<Log>) -> Option<Message> {
        if !self.is_sound(raft) {
            return None;
        }
        let mut message = Message { from, to, ..Message::default() };
        let theirs = KINDS.iter().find(|(ours, _)| *ours == self.kind)?.1;
        message.set_msg_type(theirs);
        message.term = self.term;
        message.log_term = self.log_term;
        message.index = self.index;
        message.commit = self.commit;
        message.commit_term = self.commit_term;
        message.reject = self.reject;
        message.reject_hint = self.reject_hint;
        let entries: Vec<_> = self
            .entries
            .iter()
            .map(|entry| Entry { index: entry.index, term: entry.term, ..to_entry(&entry.logged) })
            .collect();
        message.set_entries(entries.into());
        if let Some(snapshot) = self.snapshot {
            message.set_snapshot(snapshot.to_library());
        }
        Some(message)
    }

    /// Returns true if the message submits the restart of a partition.
    pub(super) fn proposes_restart(&self) -> bool {
        let has_restart = |entry: &LogEntry| match &entry.logged {
            EntryPayload::Changes(changes) => changes.iter().any(Change::is_restart),
            EntryPayload::Nothing | EntryPayload::Established | EntryPayload::Member(..) => false,
        };
        self.kind == Kind::Propose && self.entries.iter().any(has_restart)
    }

    /// Returns true if the number of entries and all terms and indices are within the limits.
    fn is_bounded(&self) -> bool {
        let own = [self.term, self.log_term, self.index, self.commit, self.commit_term, self.reject_hint];
        let entries = self.entries.iter().flat_map(|entry| [entry.term, entry.index]);
        self.entries.len() <= MAX_ENTRIES && own.into_iter().chain(entries).all(|number| number <= MAX_NUMBER)
    }

    /// Returns true if the message is valid for its kind and consistent with the local log, so that it cannot make the
    /// library panic.
    fn is_sound(&self, raft: &raft::Raft<Log>) -> bool {
        let log = &raft.raft_log;
        let last = log.last_index();
        let committed = log.committed;
        // Check the ranges first, because the checks below do arithmetic on these numbers.
        if !self.is_bounded() {
            return false;
        }
        let has_sound_changes = |entry: &LogEntry| match &entry.logged {
            EntryPayload::Changes(changes) => changes.len() <= MAX_CHANGES && changes.iter().all(is_sound),
            EntryPayload::Nothing | EntryPayload::Established | EntryPayload::Member(..) => true,
        };
        let is_sound_for_kind = match self.kind {
            // A member may propose only config changes. Membership is up to the leader.
            Kind::Propose => {
                let proposal = |entry: &LogEntry| matches!(entry.logged, EntryPayload::Changes(_));
                self.term == 0 && !self.entries.is_empty() && self.entries.iter().all(proposal)
            }
            Kind::Append => {
                let is_consecutive =
                    self.entries.iter().zip(1..).all(|(entry, at)| entry.index == self.index + at);
                // The library gives term 0 to every index beyond its log, so that term would match there.
                let has_valid_base = self.log_term > 0 || self.index <= last;
                let terms = self.log_term.max(1)..=self.term;
                let has_valid_terms = self.entries.iter().all(|entry| terms.contains(&entry.term));
                // Committed entries never change.
                let keeps_committed = self
                    .entries
                    .iter()
                    .take_while(|entry| entry.index <= committed)
                    .all(|entry| log.term(entry.index).is_ok_and(|term| term == 0 || term == entry.term));
                let is_second_leader = raft.state == StateRole::Leader && raft.term == self.term;
                is_consecutive && has_valid_base && has_valid_terms && keeps_committed && !is_second_leader
            }
            // A current leader never sends a commit index beyond this follower's log.
            Kind::Heartbeat => self.commit <= last || self.term < raft.term,
            Kind::AppendResponse => self.index <= last || self.reject,
            Kind::Snapshot => self.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_sound()),
            Kind::Vote | Kind::VoteResponse | Kind::PreVote | Kind::PreVoteResponse => true,
            Kind::HeartbeatResponse => self.commit <= last,
        };
        // The library treats term 0 as a local message. On the wire, only forwarded proposals have it.
        let has_valid_term = (self.term > 0) == (self.kind != Kind::Propose);
        is_sound_for_kind && has_valid_term && self.entries.iter().all(has_sound_changes)
    }
}

/// Returns true if a received proposal has a valid config.
fn is_sound(change: &Change) -> bool {
    change.config.is_sound()
}

impl GroupSnapshot {
    fn from_library(snapshot: &Snapshot) -> Option<Self> {
        let meta = snapshot.get_metadata();
        let conf = meta.get_conf_state();
        Some(Self {
            index: meta.index,
            term: meta.term,
            voters: conf.voters.clone(),
            learners: conf.learners.clone(),
            state: StateCodec::decode(&snapshot.data)?,
        })
    }

    fn to_library(&self) -> Snapshot {
        let mut conf = ConfState::default();
        conf.set_voters(self.voters.clone());
        conf.set_learners(self.learners.clone());
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = self.index;
        meta.term = self.term;
        meta.set_conf_state(conf);
        snapshot.set_data(StateCodec::encode(&self.state).into());
        snapshot
    }

    fn is_sound(&self) -> bool {
        let mut all: Vec<_> = self.voters.iter().chain(&self.learners).collect();
        sort(&mut all);
        let distinct = all.windows(2).all(|pair| pair[0] != pair[1]);
        let known = all.iter().all(|id| **id != 0 && self.state.members.contains_key(id));
        let numbers = 1..=MAX_NUMBER;
        let bounded = all.len() <= MAX_NODES && numbers.contains(&self.index) && numbers.contains(&self.term);
        bounded && distinct && known && !self.voters.is_empty() && self.state.is_sound()
    }
}

#[cfg(test)]
impl RaftMessage {
    /// Returns messages of every kind that are ordinary except for `number` in some of their numeric fields.
    pub(super) fn hostile(number: u64, state: &State) -> Vec<Self> {
        let logged = EntryPayload::Changes(Vec::new());
        let plain = |kind| Self {
            kind,
            term: u64::from(kind != Kind::Propose),
            log_term: 0,
            index: 0,
            commit: 0,
            commit_term: 0,
            reject: false,
            reject_hint: 0,
            entries: Vec::new(),
            snapshot: None,
        };
        let all = KINDS.iter().flat_map(|(kind, _)| {
            let mut all = vec![plain(*kind); 8];
            (all[0].term, all[1].log_term, all[2].index) = (number, number, number);
            (all[3].commit, all[4].commit_term) = (number, number);
            (all[5].reject, all[5].reject_hint) = (true, number);
            (all[6].reject, all[6].index) = (true, number);
            (all[7].term, all[7].log_term) = (number, number);
            all[7].entries = vec![LogEntry { term: number, index: 1, logged: logged.clone() }];
            // The same messages again, each with one entry at the next index.
            let entry = |message: &Self| LogEntry {
                term: message.term,
                index: message.index.wrapping_add(1),
                logged: logged.clone(),
            };
            let filled = all.clone().into_iter().map(move |message| {
                let entries = vec![entry(&message)];
                Self { entries, ..message }
            });
            all.into_iter().chain(filled.collect::<Vec<_>>())
        });
        let voters: Vec<u64> = state.members.keys().copied().collect();
        let snapshots = [(number, 1), (1, number), (number, number)].map(|(index, term)| {
            let state = state.clone();
            let snapshot = GroupSnapshot { index, term, voters: voters.clone(), learners: Vec::new(), state };
            Self { term: term.min(MAX_NUMBER), snapshot: Some(Box::new(snapshot)), ..plain(Kind::Snapshot) }
        });
        all.chain(snapshots).collect()
    }
}
