//! The origin's side of `Local` and `Quorum` reads, which replicas other than the primary can answer.
//!
//! Both modes fall back to the primary if the replica that was read lacks one of the session's writes. A
//! quorum read also triggers read repair. The repair always goes through the primary's log; the reader never
//! writes to a replica.
//!
//! A `Local` read also defers to the primary if the replica is behind this node's last write to the partition.
//! Unlike with a session, the primary's answer is then final, even if that write was lost.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::config::ReadMode;
use crate::cache::error::CacheError;
use crate::cache::operation::{Command, ReadCommand, Reply};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Coverage, Mutation};
use crate::cache::version::Version;
use crate::transport::Lane;
use crate::types::Peer;

use super::CacheNode;
use super::any_replica::Replica;
use super::commands::ForwardCommand;
use super::message::CacheMessage;
use super::pending::{Pending, State};
use super::quorum::{self, Quorum, Verdict};

impl CacheNode {
    /// Executes a read on a replica, and stamps the result with the replica's last write.
    pub(super) fn read_replica(&self, replica: &Replica, read: &ReadCommand) -> Result<Reply, CacheError> {
        let outcome = read.read(replica.store(), &self.config)?;
        Ok(Reply { outcome, version: replica.end().cloned() })
    }

    /// Records this node's last write to a partition. If the primary turns out to be behind that write, the
    /// write was lost, and later reads need not wait for it.
    pub(super) fn track_own_writes(&mut self, pending: &Pending, result: &Result<Reply, CacheError>) {
        let (Ok(Reply { version, .. }) | Err(CacheError::Uncounted { version, .. })) = result else { return };
        if !pending.is_write() && pending.own_write.is_none() {
            return;
        }
        let index = self.index_of(pending.partition);
        let Some(last) = index.and_then(|index| self.own_writes.get_mut(index)) else { return };
        let replaces = match pending.is_write() {
            true => version > last,
            false => version < last && *last == pending.own_write,
        };
        if replaces {
            last.clone_from(version);
        }
    }

    /// Returns this node's last write to a partition.
    pub(super) fn own_write(&self, partition: PartitionId) -> Option<&Version> {
        self.own_writes.get(self.index_of(partition)?)?.as_ref()
    }

    /// Repeats a read at the primary, without a backoff.
    pub(super) fn retry_at_primary(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        pending.options.read_mode = ReadMode::Primary;
        // The first attempt goes to the known primary; later ones rotate through the owners.
        pending.attempts = 0;
        let partition = pending.partition;
        self.back_off(id, CacheError::NotActive { partition }, now);
        self.ready.insert(id);
    }

    /// Attempts a `Local` read: from the local replica, else from another owner, else from the primary.
    pub(super) fn attempt_local(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(replica) = self.replica(pending.partition) else { return };
        let covered =
            matches!(self.covers(replica, &pending.options.at_least), None | Some((Coverage::Yes, _)));
        if replica.is_active() && replica.serving().is_none() && replica.end() < pending.own_write.as_ref() {
            self.retry_at_primary(id, now);
            return;
        }
        if let Command::Read(read) = &pending.operation
            && (replica.is_active() || replica.serving().is_some())
            && covered
        {
            let result = self.read_replica(replica, read);
            self.finish(id, result);
            return;
        }
        // Try another owner only on the first attempt, and only without session writes. The primary is the
        // most likely to have those writes, and to succeed after a rejection.
        let near = match pending.attempts == 1 && pending.options.at_least.is_empty() {
            true => self.owner_to_ask(replica),
            false => None,
        };
        match near.and_then(|owner| Some((self.peers.opening_of(&owner)?, owner))) {
            Some((opening, owner)) => self.forward(id, owner, opening, false, now),
            None => self.attempt_primary(id, now),
        }
    }

    /// Chooses a reachable owner by rendezvous hashing. One node always chooses the same owner, while
    /// different nodes spread their reads over the owners.
    fn owner_to_ask(&self, replica: &Replica) -> Option<Peer> {
        let owners = replica.config()?.owners.iter();
        let near = |owner: &&Peer| {
            let both = [self.me.node.as_bytes(), &[0], owner.node.as_bytes()].concat();
            xxh3_64_with_seed(&both, 0)
        };
        owners.filter(|owner| self.peers.is_up(owner)).min_by_key(near).cloned()
    }

    /// Starts a round of a quorum read.
    pub(super) fn attempt_quorum(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(replica) = self.replica(pending.partition) else { return };
        let mut quorum = Quorum::default();
        quorum.accept_single_response = self.rules.breaks(Mutation::OneCopyIsQuorum);
        let known = replica.config();
        if let Some(known) = known {
            quorum.learn(&known.epoch, &known.owners);
        }
        // Without a known epoch, ask the ring's owners. Their responses name the actual owners.
        let wanted = self.index_of(pending.partition).and_then(|index| self.wanted.get(index));
        let ask: Vec<Peer> = match known {
            Some(_) => Vec::new(),
            None => {
                wanted.into_iter().flatten().filter(|peer| self.may_ask(peer, pending)).cloned().collect()
            }
        };
        self.pending.enter(id, State::Quorum(Box::new(quorum)), None);
        self.ask_owners(id, ask, now);
        self.advance_quorum(id, now);
    }

    /// Queries the reachable owners that have not been asked yet, and finishes the read once it has a quorum.
    pub(super) fn advance_quorum(&mut self, id: u64, now: Duration) {
        loop {
            let Some(pending) = self.pending.get(id) else { return };
            let State::Quorum(quorum) = &pending.state else { return };
            match quorum.verdict() {
                Verdict::Decided { reply, covers, behind, primary } => {
                    self.repair(pending.partition, &primary, behind, now);
                    self.decided(id, reply, covers, now);
                    return;
                }
                Verdict::Refused(error) => {
                    self.finish(id, Err(error));
                    return;
                }
                Verdict::Open { ask, got, need, waiting } => {
                    let ask: Vec<Peer> = ask
                        .into_iter()
                        .filter(|owner| *owner == self.me || self.may_ask(owner, pending))
                        .collect();
                    if ask.is_empty() && !waiting {
                        self.back_off(id, CacheError::NoQuorum { got, need }, now);
                        return;
                    }
                    if ask.is_empty() {
                        return;
                    }
                    self.ask_owners(id, ask, now);
                }
            }
        }
    }

    fn may_ask(&self, owner: &Peer, pending: &Pending) -> bool {
        self.peers.is_up(owner) && self.understands(owner, &pending.operation)
    }

    fn ask_owners(&mut self, id: u64, owners: Vec<Peer>, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let partition = pending.partition;
        let options = pending.forward_options(now, false);
        let operation = pending.operation.clone();
        for owner in owners {
            self.pending.change_quorum(id, |quorum| quorum.ask(&owner));
            if owner == self.me {
                let Command::Read(read) = &operation else { continue };
                if let Some(response) = self.local_response(partition, read, &options.at_least) {
                    self.pending.change_quorum(id, |quorum| {
                        quorum.record_response(&owner, response);
                    });
                }
            } else {
                let (command, options) = (operation.clone(), options.clone());
                self.send_command(
                    owner,
                    ForwardCommand {
                        request: id,
                        partition,
                        command,
                        options,
                        epoch: None,
                        expires_us: None,
                    },
                );
            }
        }
    }

    /// Finishes a quorum read, unless the result does not reflect the session's writes.
    fn decided(&mut self, id: u64, reply: Reply, covers: Option<bool>, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let version = pending.options.at_least.last().cloned();
        match (version, covers) {
            (Some(version), Some(false)) => {
                let partition = pending.partition;
                self.finish(id, Err(CacheError::WriteLost { partition, version }));
            }
            // The session's `Async` write has not reached this majority yet. Retry at the primary.
            (Some(_), None) => self.retry_at_primary(id, now),
            (None, _) | (Some(_), Some(true)) => self.finish(id, Ok(reply)),
        }
    }

    /// Asks the primary to catch up the lagging owners. The reader does not repair them itself, because a
    /// write installed outside the log could survive a takeover that discards it.
    fn repair(&mut self, partition: PartitionId, primary: &Peer, behind: Vec<Peer>, now: Duration) {
        for owner in behind {
            if *primary == self.me {
                self.catch_up(partition, &owner, now);
            } else if self.peers.is_up(primary) {
                self.send(primary.clone(), Lane::Control, CacheMessage::Nudge { partition, owner });
            }
        }
    }

    /// Tells the local replica, if it is the primary, to catch up `owner`.
    pub(super) fn catch_up(&mut self, partition: PartitionId, owner: &Peer, now: Duration) {
        if let Some(index) = self.index_of(partition) {
            self.with_replica(index, now, |replica, context| replica.probe_owner(owner, context));
        }
    }

    /// Handles an owner's response to a quorum read.
    pub(super) fn handle_read_response(
        &mut self,
        from: &Peer,
        request: u64,
        response: quorum::ReadResponse,
        now: Duration,
    ) {
        let Some(pending) = self.pending.get_mut(request) else { return };
        let State::Quorum(quorum) = &mut pending.state else { return };
        if quorum.record_response(from, response) {
            self.advance_quorum(request, now);
        }
    }
}
