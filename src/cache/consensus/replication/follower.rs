//! The backup's side of replication in write mode `Strong`.
//!
//! A follower accepts messages from one stream, identified by its primary and its ID. Adopting a config with
//! another primary ends that stream, which fences the old primary. As with Raft's log matching, the follower
//! acknowledges and applies only the prefix of its log that is known to match the primary's.
//!
//! An `Open` does not name its Raft group, and the epochs of two groups cannot be compared. So a replica takes a newer
//! config from a stream only if the sender is an owner of the current one. Any other stream waits for the group's log.

use std::sync::Arc;

use super::data::ReplicaData;
use super::{CopyMessage, Decided, StrongContext, StrongReplica};
use crate::cache::replica::StrongEffect;
use crate::cache::store::{Entry, SnapshotHeader, Write};
use crate::cache::version::Version;
use crate::transport::Lane;
use crate::types::Peer;

/// The stream that this replica follows.
#[derive(Debug)]
pub(super) struct FollowerState {
    pub(super) primary: Peer,
    stream: u64,
    /// The log matches the primary's up to this sequence number. `None` before the stream's first `Append` or
    /// `Snapshot`.
    verified: Option<u64>,
}

/// An `Open` that this replica has not answered. Its sender does not repeat it.
#[derive(Debug)]
pub(super) struct RefusedOpen {
    pub(super) stream: u64,
    config: Decided,
}

impl StrongReplica {
    pub(super) fn follows(&self, from: &Peer, stream: u64) -> bool {
        self.follow.as_ref().is_some_and(|follow| follow.primary == *from && follow.stream == stream)
    }

    fn reply(&mut self, to: &Peer, message: CopyMessage) {
        self.effects.push_back(StrongEffect::Send { to: to.clone(), lane: Lane::Control, message }.into());
    }

    /// Handles an `Open`. One from outside the current owners waits; see the [module](self).
    pub(super) fn handle_open(&mut self, from: &Peer, stream: u64, config: Decided, ctx: StrongContext<'_>) {
        if self.config.as_ref().is_some_and(|known| known.has(from)) {
            self.follow_stream(from, stream, config, ctx);
        } else {
            self.refused_opens.insert(from.clone(), RefusedOpen { stream, config });
        }
    }

    /// Returns the epoch counter of the current config, or 0.
    pub(super) fn counter(&self) -> u64 {
        self.config.as_ref().map_or(0, |config| config.epoch.counter)
    }

    /// Follows the current primary's waiting stream, if the log has reached its config since the counter `after`.
    pub(super) fn follow_confirmed_stream(&mut self, after: u64, ctx: StrongContext<'_>) {
        let Some(epoch) = self.config.as_ref().map(|config| config.epoch.clone()) else { return };
        let Some(open) = self.refused_opens.get(&epoch.primary) else { return };
        if open.config.epoch.counter <= epoch.counter {
            self.follow_waiting_stream(&epoch.primary, after, ctx);
        }
    }

    /// Follows the waiting stream of a primary that is known to be in this node's group, which cannot send its log.
    pub(crate) fn handle_stalled_member(&mut self, member: &Peer, ctx: StrongContext<'_>) {
        self.follow_waiting_stream(member, self.counter(), ctx);
    }

    /// Follows a waiting stream whose counter is above `after`. Any other was refused as outdated, and may have had
    /// further messages since.
    fn follow_waiting_stream(&mut self, from: &Peer, after: u64, ctx: StrongContext<'_>) {
        if let Some(open) = self.refused_opens.get(from).filter(|open| open.config.epoch.counter > after) {
            self.follow_stream(from, open.stream, open.config.clone(), ctx);
        }
    }

    /// Follows the stream that a primary opens, and replies with this replica's position. Refuses the stream if another
    /// primary has taken over since.
    fn follow_stream(&mut self, from: &Peer, stream: u64, config: Decided, ctx: StrongContext<'_>) {
        // An older config is acceptable if its primary is still the primary: the stream continues across that
        // primary's configs. Another primary with the same counter belongs to another group.
        let is_superseded = self
            .config
            .as_ref()
            .is_some_and(|known| known.epoch.counter >= config.epoch.counter && known.epoch.primary != *from);
        if config.epoch.primary != *from || *from == *ctx.base.me {
            return;
        }
        // A primary's messages arrive in order. If this replica has writes of a later epoch, this `Open`
        // therefore predates another primary's takeover, and its stream would overwrite that primary's
        // writes.
        let last_epoch_counter =
            self.data.as_ref().filter(|data| data.whole).and_then(|data| data.last_epoch_counter());
        if is_superseded || last_epoch_counter.is_some_and(|last| last > config.epoch.counter) {
            // A deposed primary will learn the decision from the group.
            self.refused_opens.insert(from.clone(), RefusedOpen { stream, config });
            return;
        }
        self.refused_opens.remove(from);
        self.adopt(config, ctx);
        self.follow = Some(FollowerState { primary: from.clone(), stream, verified: None });
        let whole = self.data.as_ref().filter(|data| data.whole);
        let opened = CopyMessage::Opened {
            stream,
            whole: whole.is_some(),
            applied: whole.and_then(|data| data.store.applied().cloned()),
            tail: whole.map(|data| data.tail_epochs()).unwrap_or_default(),
        };
        self.reply(from, opened);
        self.reconcile(ctx);
    }

    /// Discards this replica's data, and begins to receive the primary's snapshot.
    pub(super) fn handle_snapshot(
        &mut self,
        from: &Peer,
        stream: u64,
        header: SnapshotHeader,
        ctx: StrongContext<'_>,
    ) {
        if !self.follows(from, stream) {
            return;
        }
        let applied = header.applied.as_ref().map_or(0, |version| version.seq);
        let Ok(data) = ReplicaData::filling(ctx.base.config, header) else { return };
        self.data = Some(Box::new(data));
        self.data_born = self.config.as_ref().map_or(0, |config| config.born);
        if let Some(follow) = &mut self.follow {
            follow.verified = Some(applied);
        }
        self.report_state(ctx);
    }

    /// Installs one chunk of the snapshot, and acknowledges it so that the primary sends the next.
    pub(super) fn handle_piece(
        &mut self,
        from: &Peer,
        stream: u64,
        entries: &[Entry],
        last: bool,
        ctx: StrongContext<'_>,
    ) {
        if !self.follows(from, stream) {
            return;
        }
        let Some(data) = self.data.as_mut().filter(|data| !data.whole) else { return };
        if data.install(entries, ctx.base.config, ctx.base.now).is_err() {
            return;
        }
        data.whole = last;
        self.reply(from, CopyMessage::PieceIn { stream });
        self.report_state(ctx);
    }

    /// Logs the `entries` that follow the sequence number `after`, applies the writes up to `commit`, and acknowledges.
    pub(super) fn handle_append(
        &mut self,
        from: &Peer,
        stream: u64,
        after: u64,
        entries: Vec<(Version, Write)>,
        commit: u64,
        ctx: StrongContext<'_>,
    ) {
        if !self.follows(from, stream) {
            return;
        }
        let (Some(data), Some(follow)) = (self.data.as_mut(), self.follow.as_mut()) else { return };
        let is_first_append = follow.verified.is_none();
        // The first `Append` starts at the common prefix that the primary computed from `Opened`. Each later
        // one must continue without a gap.
        let follows = match follow.verified {
            Some(verified) => verified == after,
            None => (data.applied()..=data.end()).contains(&after),
        };
        if !follows {
            return;
        }
        let has_entries = !entries.is_empty();
        let mut verified = after;
        for (version, write) in entries {
            verified = version.seq;
            data.log(version, Arc::new(write));
        }
        follow.verified = Some(verified);
        while data.applied() < commit.min(verified) {
            if data.apply_next(ctx.base.config, ctx.base.now).is_none() {
                break;
            }
        }
        if has_entries || is_first_append {
            self.reply(from, CopyMessage::Logged { stream, end: verified });
        }
    }
}
