//! The backup's side of primary-backup: an owner that is not the primary, a learner, or a node with a
//! leftover replica. Fencing by epoch is enforced here.
//!
//! * **A config is accepted only from its own primary**, and only if this node has promised that very epoch
//!   or nothing later than the epoch that authorizes it (`since`). Writes and snapshots are accepted only
//!   from the followed epoch, and rejected once a later one is promised. So this node never acknowledges a
//!   write of an older epoch beyond those that it reported with its promise.
//! * **Writes are applied in order, exactly once.** A write after a gap is not buffered: the follower reports
//!   its position, and the primary resends from there.
//! * **Acknowledgements are cumulative, and delayed** unless the primary is waiting for them.
//! * **A follower never drops its replica because it looks outdated.** The primary decides: it first collects
//!   any divergent writes (see [`merge`](super::merge)), and releases a leftover replica only when all wanted
//!   owners are active.

use std::time::Duration;

use super::call_results::AppendedCalls;
use super::effect::Coverage;
use super::log::Log;
use super::message::{Config, ReplicaMessage, Writes, next_counter};
use super::quorum::{contains, majority};
use super::snapshot::IncomingSnapshot;
use super::{Context, Mutation, Replica, Role};
use crate::cache::store::{SnapshotHeader, Step, Store, Write};
use crate::cache::version::{Epoch, Lineage, Version};
use crate::transport::Lane;
use crate::types::Peer;

/// The maximum delay of an acknowledgement that the primary is not waiting for.
const ACK_DELAY: Duration = Duration::from_millis(50);
/// Delayed acknowledgements are due at multiples of this, so that those of different partitions share a
/// frame.
const ACK_ALIGNMENT: Duration = Duration::from_millis(10);

/// Returns the last multiple of `ACK_ALIGNMENT` that is at most `ACK_DELAY` after `now`.
fn delayed_ack_deadline(now: Duration) -> Duration {
    let late = now.saturating_add(ACK_DELAY);
    let beyond = late.as_nanos() % ACK_ALIGNMENT.as_nanos();
    late.saturating_sub(Duration::from_nanos(u64::try_from(beyond).unwrap_or(0)))
}

/// The state of a follower.
#[derive(Debug)]
pub(super) struct Following {
    pub(super) epoch: Epoch,
    /// The stream ID that the primary assigned.
    pub(super) stream: u64,
    /// The primary's history.
    pub(super) lineage: Lineage,
    pub(super) incoming: Option<IncomingSnapshot>,
    /// The low watermark last received: every owner has all writes up to here.
    pub(super) all_have: Option<Version>,
    pub(super) purge_at: Option<Duration>,
    /// True after reporting the position. Writes that do not fit are then ignored until the primary resumes
    /// from there.
    pub(super) position_sent: bool,
    /// The deadline of the pending delayed acknowledgement.
    pub(super) ack_due: Option<Duration>,
}

/// The payload of a received [`ReplicaMessage::Append`].
pub(super) struct AppendArgs {
    pub(super) epoch: Epoch,
    pub(super) prev: Option<Version>,
    pub(super) entries: Writes,
    pub(super) all_have: Option<Version>,
    pub(super) awaited: bool,
    pub(super) calls: AppendedCalls,
}

/// The payload of a received [`ReplicaMessage::NewConfig`].
#[derive(Debug)]
pub(super) struct NewConfigArgs {
    pub(super) config: Config,
    pub(super) lineage: Lineage,
    pub(super) since: Epoch,
    pub(super) effective: bool,
    pub(super) goes_on: bool,
    pub(super) stream: u64,
}

impl NewConfigArgs {
    /// Returns true if the message comes from the config's own primary, and its fields agree with each other.
    pub(super) fn is_sound(&self, from: &Peer) -> bool {
        let Self { config, lineage, since, .. } = self;
        config.is_sound()
            && config.epoch.primary == *from
            && *since <= config.epoch
            && lineage.is_sound()
            && lineage.epoch() == Some(&config.epoch)
            && lineage.base() == config.base.as_ref()
    }
}

impl Replica {
    /// Starts or continues to follow the sender's epoch, or rejects it if this node has promised a later one. Answers
    /// with an acknowledgement if the stream continues, and otherwise with this replica's position.
    pub(super) fn on_new_config(&mut self, from: &Peer, args: NewConfigArgs, ctx: Context<'_>) {
        if !args.is_sound(from) {
            return;
        }
        let epoch = args.config.epoch.clone();
        self.highest_counter = self.highest_counter.max(epoch.counter);
        self.retract_creation();
        let promised = self.promised.as_ref();
        // A later config has not raised the promise if this node still followed an old stream of its primary.
        let is_replaced =
            self.config().is_some_and(|known| known.epoch > epoch && known.epoch.primary != *from)
                && !ctx.rules.breaks(Mutation::LateConfigFollowed);
        let allowed = (promised == Some(&epoch) || promised <= Some(&args.since)) && !is_replaced;
        if !allowed && !ctx.rules.breaks(Mutation::NoEpochCheck) {
            return self.reject(from, epoch);
        }
        self.step_down(ctx);
        self.promised = Some(epoch.clone());
        self.inquiry = None;
        self.candidacy.end();
        self.offer = None;
        self.init_if_new_partition(&args, ctx);
        let goes_on = args.goes_on;
        let stream = args.stream;
        let lineage = args.lineage;
        self.learn(args.config, args.effective);
        self.outputs.mark_changed();
        match &mut self.role {
            Role::Following(following)
                if goes_on && following.epoch == args.since && following.stream == stream =>
            {
                following.epoch = epoch;
                following.lineage = lineage;
                // Earlier writes may have been rejected. The next one then reveals a gap, which must be
                // reported.
                following.position_sent = false;
                self.acknowledge(from);
            }
            Role::Idle | Role::Following(_) | Role::Leading(_) => {
                let following = Following {
                    epoch,
                    stream,
                    lineage,
                    incoming: None,
                    all_have: None,
                    purge_at: None,
                    position_sent: true,
                    ack_due: None,
                };
                self.role = Role::Following(Box::new(following));
                self.send_position(from);
            }
        }
    }

    /// Marks an initial owner of a new partition as complete: there are no writes to miss.
    fn init_if_new_partition(&mut self, args: &NewConfigArgs, ctx: Context<'_>) {
        let config = &args.config;
        let born = config.base.is_none() && args.lineage.entries().len() == 1;
        if born && !self.whole && config.owners.contains(ctx.me) {
            self.drop_replica(ctx);
            self.whole = true;
        }
    }

    /// Tells the primary `to` that this node will not follow `epoch`, and sends its promise and newest config along.
    pub(super) fn reject(&mut self, to: &Peer, epoch: Epoch) {
        let Some(promised) = self.promised.clone() else { return };
        let (config, effective) = self.known_config();
        self.send(to, Lane::Control, ReplicaMessage::Reject { epoch, promised, config, effective });
    }

    fn header(&self) -> SnapshotHeader {
        self.store.snapshot_header()
    }

    /// Sends this replica's position to the primary.
    pub(super) fn send_position(&mut self, to: &Peer) {
        let Some(epoch) = self.config().map(|config| config.epoch.clone()) else { return };
        let stream = match &self.role {
            Role::Following(following) if following.epoch == epoch => Some(following.stream),
            Role::Following(_) | Role::Idle | Role::Leading(_) => None,
        };
        let header = self.header();
        let whole = self.whole;
        let follows = stream.is_some();
        let stream = stream.unwrap_or(0);
        self.send(to, Lane::Control, ReplicaMessage::Position { epoch, header, whole, follows, stream });
    }

    /// Acknowledges the last applied write to the primary `to` now. During a snapshot, that is the last write of the
    /// incomplete new replica.
    pub(super) fn acknowledge(&mut self, to: &Peer) {
        let Role::Following(following) = &mut self.role else { return };
        following.ack_due = None;
        let epoch = following.epoch.clone();
        let (end, whole) = match &following.incoming {
            Some(incoming) => (incoming.store.applied(), false),
            None => (self.store.applied(), self.whole),
        };
        let end = end.cloned();
        self.send(to, Lane::Control, ReplicaMessage::Ack { epoch, end, whole });
    }

    /// Sends the delayed acknowledgement if it is due, or arms the timer for it.
    pub(super) fn acknowledge_if_due(&mut self, ctx: Context<'_>) {
        let Role::Following(following) = &self.role else { return };
        match following.ack_due {
            Some(at) if at <= ctx.now => {
                let primary = following.epoch.primary.clone();
                self.acknowledge(&primary);
            }
            Some(at) => self.outputs.wake_at(at),
            None => {}
        }
    }

    /// Returns true if this node follows `primary`, in any epoch.
    pub(super) fn follows(&self, primary: &Peer) -> bool {
        match &self.role {
            Role::Following(following) => following.epoch.primary == *primary,
            Role::Idle | Role::Leading(_) => false,
        }
    }

    /// The fencing check for stream messages: returns true if this node follows `epoch` from this peer and
    /// has promised nothing later. Otherwise it may answer with `Reject` or `Position`.
    pub(super) fn accepts_from(&mut self, from: &Peer, epoch: &Epoch, ctx: Context<'_>) -> bool {
        let follows = match &self.role {
            Role::Following(following) => following.epoch == *epoch && following.epoch.primary == *from,
            Role::Idle | Role::Leading(_) => false,
        };
        if self.promised.as_ref() > Some(epoch) && !(follows && ctx.rules.breaks(Mutation::NoEpochCheck)) {
            self.reject(from, epoch.clone());
            return false;
        }
        if !follows && epoch.primary == *from && self.config().is_some_and(|config| config.epoch == *epoch) {
            // This node has left the stream, and the primary does not know yet.
            self.send_position(from);
        }
        follows
    }

    /// Applies the writes of an `Append`. Returns true if only the replica's position changed, so that the caller can
    /// skip `reconcile`.
    pub(super) fn on_append(&mut self, from: &Peer, args: AppendArgs, ctx: Context<'_>) -> bool {
        let AppendArgs { epoch, prev, entries, all_have, awaited, calls } = args;
        if !self.accepts_from(from, &epoch, ctx) {
            return false;
        }
        // An active owner stays active across in-order writes, unless a takeover is in progress.
        let fast_path = self.is_active() && !self.is_taking_over() && self.promised.as_ref() == Some(&epoch);
        let Role::Following(following) = &mut self.role else { return false };
        if following.incoming.is_none() && !self.whole {
            if prev.is_some() {
                return self.report_gap(from);
            }
            // The stream starts at the partition's first write, so an empty replica is complete.
            self.drop_replica(ctx);
            self.whole = true;
        }
        let Role::Following(following) = &mut self.role else { return false };
        let own = following.incoming.is_none();
        let (store, call_results) = match &mut following.incoming {
            Some(incoming) => (&mut incoming.store, &mut incoming.call_results),
            None => (&mut self.store, &mut self.call_results),
        };
        if store.applied() != prev.as_ref() {
            if ctx.rules.breaks(Mutation::OutOfOrder) {
                skip_to(store, prev.as_ref(), &following.lineage, ctx);
                self.log = Log::from(store.applied().cloned());
            } else {
                return self.report_gap(from);
            }
        }
        following.position_sent = false;
        for (index, (version, write)) in entries.into_iter().enumerate() {
            match apply_streamed(store, &following.lineage, &version, &write, ctx) {
                Some(Step::Applied { .. }) => {}
                Some(Step::Duplicate) => continue,
                None => return self.report_gap(from),
            }
            let call = calls.get(index).copied().flatten();
            if let Some(call) = &call {
                call_results.record(call, version.seq, ctx.now);
            }
            if own {
                self.unanswered_from = None;
                self.unconfirmed_from.get_or_insert(version.seq);
                self.log.push(version, write, call, ctx.config.max_log_bytes);
            }
        }
        if all_have.is_some() {
            following.all_have.clone_from(&all_have);
        }
        if own && let Some(all_have) = all_have {
            self.unconfirmed_from =
                self.unconfirmed_from.map(|from| from.max(all_have.seq.saturating_add(1)));
            self.purge_through(&all_have, ctx);
            self.make_room(0, ctx);
            self.log.evict_through(all_have.seq, Some(&epoch), ctx.config.max_log_bytes);
        }
        self.finish_snapshot();
        let fast_path = fast_path && own && !self.outputs.is_changed();
        match &mut self.role {
            Role::Following(following) if fast_path && !awaited => {
                following.ack_due.get_or_insert_with(|| delayed_ack_deadline(ctx.now));
                self.acknowledge_if_due(ctx);
            }
            _ => self.acknowledge(from),
        }
        fast_path
    }

    /// Notes that all writes of this replica are committed, if it and its primary are a quorum of the owners. Call it
    /// before a message changes the config.
    #[inline]
    pub(super) fn confirm_as_owner(&mut self, ctx: Context<'_>) {
        let is_quorum = |config: &Config| {
            let end = self.end();
            let is_in_history =
                end.is_some_and(|end| end.epoch == config.epoch) || end == config.base.as_ref();
            majority(config.owners.len()) <= 2 && is_in_history && config.owners.contains(ctx.me)
        };
        if self.unconfirmed_from.is_some() && self.config().is_some_and(is_quorum) {
            self.unconfirmed_from = None;
        }
    }

    /// Handles a gap: drops any partial snapshot and reports the position, once per gap. Always returns
    /// false, for [`Self::on_append`] to pass on.
    fn report_gap(&mut self, from: &Peer) -> bool {
        let Role::Following(following) = &mut self.role else { return false };
        if !std::mem::replace(&mut following.position_sent, true) {
            following.incoming = None;
            self.send_position(from);
        }
        false
    }

    // ---- announcements, release and hand-over

    /// Handles the announcement of an effective config. A non-owner that holds a replica answers with its
    /// position, so that the primary merges or releases it.
    pub(super) fn on_announce(&mut self, from: &Peer, config: Config, in_place: bool, ctx: Context<'_>) {
        if !config.is_sound() || config.epoch.primary != *from {
            return;
        }
        if self.config().is_some_and(|known| known.epoch > config.epoch) {
            return self.notify_deposed(from, config.epoch, ctx);
        }
        let same_primary = self.follows(from);
        self.observe_config(Some(config.clone()), true, ctx);
        if let Role::Leading(_) = self.role {
            return;
        }
        // This includes a follower whose stream was closed before it delivered anything.
        let holds = self.whole || matches!(&self.role, Role::Following(_));
        let offering = self.offer.as_ref().is_some_and(|offer| offer.epoch == config.epoch);
        if holds && !config.owners.contains(ctx.me) && (in_place || !same_primary) && !offering {
            self.send_position(from);
        }
    }

    /// Informs a deposed primary, which announced the outdated `epoch`, of the newer config.
    fn notify_deposed(&mut self, from: &Peer, epoch: Epoch, ctx: Context<'_>) {
        match &mut self.role {
            Role::Leading(leading) if leading.effective && ctx.members.can_reach(from) => {
                // The next `announce` includes this peer again.
                leading.announced.remove(from);
            }
            Role::Leading(_) | Role::Idle | Role::Following(_) => self.reject(from, epoch),
        }
    }

    /// Drops the replica if the current primary releases it and this node is not an owner.
    pub(super) fn on_release(&mut self, from: &Peer, epoch: &Epoch, ctx: Context<'_>) {
        let Some(config) = self.config() else { return };
        if config.epoch != *epoch || epoch.primary != *from || config.owners.contains(ctx.me) {
            return;
        }
        if let Role::Leading(_) = self.role {
            return;
        }
        self.role = Role::Idle;
        self.offer = None;
        self.drop_replica(ctx);
    }

    /// Begins the next epoch at the primary's request, unless this node has promised a later epoch in the
    /// meantime.
    pub(super) fn on_hand_over(&mut self, from: &Peer, ended: &Epoch, epoch: Epoch, ctx: Context<'_>) {
        let follows = matches!(&self.role, Role::Following(following) if following.epoch == *ended && following.incoming.is_none());
        let next = epoch.primary == *ctx.me && Some(epoch.counter) == next_counter(ended.counter);
        if !follows || !next || !self.whole || ended.primary != *from {
            return;
        }
        if self.promised.as_ref() != Some(ended) {
            return self.reject(from, ended.clone());
        }
        let Some(config) = self.config().filter(|config| config.epoch == *ended).cloned() else { return };
        self.highest_counter = self.highest_counter.max(epoch.counter);
        let others = config.owners.iter().filter(|owner| *owner != ctx.me).cloned();
        let owners = std::iter::once(ctx.me.clone()).chain(others).collect();
        self.begin_epoch(epoch, ended.clone(), owners, vec![config.owners]);
    }
}

/// Applies one streamed write, first opening its epoch if necessary. Returns `None` if the write does not
/// fit.
fn apply_streamed(
    store: &mut Store,
    lineage: &Lineage,
    version: &Version,
    write: &Write,
    ctx: Context<'_>,
) -> Option<Step> {
    if store.epoch() != Some(&version.epoch) {
        let (epoch, base) = lineage.entries().iter().find(|(epoch, _)| *epoch == version.epoch)?;
        store.open_epoch(epoch, base.as_ref()).ok()?;
    }
    store.apply(write, version, ctx.now).ok()
}

/// For [`Mutation::OutOfOrder`]: moves the store's position to `to`, skipping the missing writes.
fn skip_to(store: &mut Store, to: Option<&Version>, lineage: &Lineage, ctx: Context<'_>) {
    let mut header = store.snapshot_header();
    header.applied = to.cloned();
    if to.is_some_and(|to| contains(&header.lineage, Some(to), to) != Coverage::Yes) {
        header.lineage = lineage.clone();
    }
    let Ok(mut other) = Store::from_header(ctx.config, header) else { return };
    let _ = other.install(&store.chunk(None, usize::MAX).entries, ctx.now);
    *store = other;
}
