//! The source side of routing: local members, and the claims that register their groups with the routers.
//!
//! Each group has its own state machine; a [`ClaimShard`] holds those of one shard.
//!
//! ```text
//!                  join, remote router                 acknowledged
//!        Vacant ─────────────────────────▶ Claiming ───────────────▶ Held
//!          ▲                                │    ▲                   │  ▲
//!          │ acknowledged         timed out │    │ join   last leave │  │ join
//!          │               flush            ▼    │                   ▼  │
//!       Flushing ◀──────────────────────── Retracting ◀──────────── Cooldown
//!          │                                   ▲     cooldown expired
//!          └───────── commit or timeout ───────┘
//! ```
//!
//! Not drawn: a join in `Flushing` leads to `Claiming`, and an acknowledged claim whose joins were all
//! cancelled leads to `Cooldown`. A group that this node routes itself needs no row, so it moves directly
//! between `Vacant` and `Held`.
//!
//! # Claims
//!
//! The first join of a group waits until the router acknowledges the claim; concurrent joins share that
//! claim. Later joins need no message. After the last leave the row is kept for a cooldown, so that a group
//! whose members come and go causes no traffic. Retractions are then sent in batches.
//!
//! Every claim and retraction batch takes a fresh version under the shard lock, and the router keeps the
//! highest. The final row is therefore independent of arrival order and of retransmissions. An
//! acknowledgement counts only for the version, and a claim's only for the router, that the entry is waiting
//! for. A claim that times out may still have been applied, so it is retracted rather than forgotten.
//!
//! # Gathers
//!
//! A commit changes routers, so it starts a gather: one incremental pass over all groups. A claimed group
//! goes into its router's transfer if the router has changed or needs a snapshot. This includes groups in
//! `Cooldown`, because a join revives those without a message. A pending claim is also reissued to the
//! current router under a new version. Joins and leaves continue during the pass; a join first gathers its
//! own group, so it never acts on state from the old ring. Joins need not wait for the transfer, because the
//! router cannot become `Ready` before it has applied it.
//!
//! # Invariants
//!
//! * A group has members if and only if it is `Held`.
//! * The router of a `Held` or `Cooldown` group has its row, or does not count this node as agreeing until it
//!   has.
//! * Every `Cooldown`, `Retracting` and `Flushing` group is in the corresponding queue or batch.
//! * A gather visits each group that existed at its start exactly once, unless the group is removed first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use indexmap::IndexMap;

use crate::runtime::sync::Counter;
use crate::types::{Group, Peer, VecMap};

use super::effect::{JoinRefused, NodeEvent, Ticket};
use super::hashing::{GroupKey, SeededState, reserve_one, shrink_queue, shrink_table};
use super::held::HeldGroups;
use super::members::{GroupMembers, LocalMembers};
use super::outbox::groups_per_message;
use super::published::Published;
use super::rules::Mutation;
use super::{Settings, Time};

/// Maximum number of groups in one `Retract` message.
const RETRACT_BATCH: usize = 500;

/// The claim state of one group. `Vacant` is represented by the absence of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State<M> {
    /// The claim is unacknowledged, and joins wait for it.
    Claiming(Box<Claiming<M>>),
    /// The group has local members.
    Held,
    /// The group has no members, but the router keeps its row.
    Cooldown { until: Time },
    /// The retraction waits for the next flush.
    Retracting,
    /// The retraction was sent in batch `version` and is unacknowledged.
    Flushing { version: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Claiming<M> {
    version: u64,
    router: Peer,
    deadline: Time,
    waiters: Vec<Waiter<M>>,
}

/// A join that waits for the claim's acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiter<M> {
    ticket: Ticket,
    number: u64,
    handle: M,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry<M> {
    state: State<M>,
    /// The shard's epoch when this entry was created or last gathered.
    epoch: u32,
    /// True while the group is in the shard's `cooling` queue, which holds it at most once.
    cooling: bool,
    /// Non-empty if and only if the state is `Held`.
    members: GroupMembers<M>,
}

/// The parameters of a gather, shared by all shards: the published state before and after the commit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct GatherPlan {
    pub(crate) old: Arc<Published>,
    pub(crate) new: Arc<Published>,
    /// For each node of the new ring, by index: true if it needs a snapshot rather than a delta.
    pub(crate) needs_snapshot: Vec<bool>,
}

/// The result of one gather step in one shard.
#[derive(Default)]
pub(crate) struct Gathered {
    /// The groups to transfer, each with the index of its router among the new ring's nodes.
    pub(crate) groups: Vec<(usize, Group)>,
    /// True once the whole shard has been visited.
    pub(crate) done: bool,
}

/// An unacknowledged batch of retractions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RetractBatch {
    router: Peer,
    groups: Vec<Group>,
    sent: Time,
}

/// The node state that a shard operation reads.
pub(crate) struct Context<'a> {
    pub(crate) published: &'a Published,
    pub(crate) versions: &'a Counter,
    pub(crate) settings: &'a Settings,
    pub(crate) now: Time,
}

/// A claim that the node must send to `router`.
#[derive(Debug)]
pub(crate) struct OutgoingClaim {
    pub(crate) router: Peer,
    pub(crate) group: Group,
    pub(crate) version: u64,
}

/// A batch of retractions that the node must send to `router`.
#[derive(Debug)]
pub(crate) struct OutgoingRetract {
    pub(crate) router: Peer,
    pub(crate) version: u64,
    pub(crate) groups: Vec<Group>,
}

/// The output of a shard operation. The node queues the events under the shard lock and applies the rest
/// after releasing it.
#[derive(Debug, Default)]
pub(crate) struct ShardOutput {
    pub(crate) claims: Vec<OutgoingClaim>,
    pub(crate) retracts: Vec<OutgoingRetract>,
    /// Pending joins that have completed or failed.
    pub(crate) joined: Vec<(Ticket, Result<(), JoinRefused>)>,
    pub(crate) events: Vec<NodeEvent>,
}

impl ShardOutput {
    fn send_claim(&mut self, router: &Peer, group: &Group, version: u64) {
        self.claims.push(OutgoingClaim { router: router.clone(), group: group.clone(), version });
    }
}

/// The sizes of one claim shard.
pub(crate) struct ClaimCounts {
    /// Groups with at least one member.
    pub(crate) held: usize,
    /// Groups in any state but `Vacant`.
    pub(crate) entries: usize,
    pub(crate) members: usize,
}

/// The immediate result of a join.
pub(crate) enum Admission {
    Joined,
    AlreadyMember,
    Waiting,
}

/// The claim state and local members of the groups that hash to one shard.
#[derive(Clone, Debug)]
pub(crate) struct ClaimShard<M> {
    entries: IndexMap<Group, Entry<M>, SeededState>,
    /// Incremented at the start of each gather.
    epoch: u32,
    /// The gather in progress in this shard.
    plan: Option<Arc<GatherPlan>>,
    /// Entries at this index and above have been gathered.
    cursor: usize,
    /// Groups gathered since the last step; see [`Gathered::groups`].
    gathered: Vec<(usize, Group)>,
    /// Cooldown expiry times. An item may be stale, so the entry's state is checked when it is due.
    cooling: VecDeque<(Time, Group)>,
    retracting: BTreeSet<Group>,
    /// Unacknowledged retraction batches, by version.
    batches: BTreeMap<u64, RetractBatch>,
    /// Claim deadlines in ascending order. Items of completed claims are removed lazily.
    deadlines: VecDeque<(Time, Group)>,
    /// Total number of members in all entries.
    members: usize,
    /// The entries with at least one member.
    held: HeldGroups,
}

impl<M: PartialEq> PartialEq for ClaimShard<M> {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
            && self.epoch == other.epoch
            && self.plan == other.plan
            && self.cursor == other.cursor
            && self.gathered == other.gathered
            && self.cooling == other.cooling
            && self.retracting == other.retracting
            && self.batches == other.batches
            && self.deadlines == other.deadlines
    }
}

impl<M: Eq> Eq for ClaimShard<M> {}

impl<M: Hash> Hash for ClaimShard<M> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.entries.len().hash(state);
        let mut sorted: Vec<_> = self.entries.iter().collect();
        sorted.sort_by(|a, b| a.0.cmp(b.0));
        sorted.hash(state);
        self.epoch.hash(state);
        self.plan.hash(state);
        self.cursor.hash(state);
        self.gathered.hash(state);
        self.cooling.hash(state);
        self.retracting.hash(state);
        self.batches.hash(state);
        self.deadlines.hash(state);
    }
}

// Getters.
impl<M: Clone> ClaimShard<M> {
    pub(crate) fn new(hasher: SeededState) -> Self {
        Self {
            entries: IndexMap::with_hasher(hasher),
            epoch: 0,
            plan: None,
            cursor: 0,
            gathered: Vec::new(),
            cooling: VecDeque::new(),
            retracting: BTreeSet::new(),
            batches: BTreeMap::new(),
            deadlines: VecDeque::new(),
            members: 0,
            held: HeldGroups::default(),
        }
    }

    pub(crate) fn local_members(&self, group: GroupKey<'_>) -> LocalMembers<M> {
        match group.find(&self.entries) {
            Some(entry) => LocalMembers::new(entry.members.clone()),
            None => LocalMembers::none(),
        }
    }

    pub(crate) fn holds(&self, group: GroupKey<'_>) -> bool {
        group.find(&self.entries).is_some_and(|entry| !entry.members.is_empty())
    }

    pub(crate) fn contains(&self, group: &[u8], number: u64) -> bool {
        self.entries.get(group).is_some_and(|entry| entry.members.contains(number))
    }

    pub(crate) fn counts(&self) -> ClaimCounts {
        ClaimCounts { held: self.held.count(), entries: self.entries.len(), members: self.members }
    }

    /// Total length of all collections, for leak checks.
    pub(crate) fn footprint(&self) -> usize {
        self.entries.len()
            + self.cooling.len()
            + self.retracting.len()
            + self.batches.len()
            + self.deadlines.len()
            + self.gathered.len()
    }

    /// Returns the groups with members whose names follow `after`, in order.
    pub(crate) fn held_after(&mut self, after: &[u8], now: Time) -> impl Iterator<Item = &Group> {
        let all = self.entries.iter().filter(|(_, entry)| !entry.members.is_empty());
        self.held.sorted_after(after, all.map(|(group, _)| group), now)
    }

    /// Lists the entries as `(group, state name, member count)`.
    pub(crate) fn list(&self) -> Vec<(Group, &'static str, usize)> {
        self.entries.iter().map(|(group, e)| (group.clone(), e.state.name(), e.members.len())).collect()
    }

    /// Scans up to `limit` entries below index `from` and visits the claimed ones. Returns the index to
    /// resume from, or 0 at the end. A removal between two calls can cause a group to be visited twice, but
    /// not skipped.
    pub(crate) fn visit_claimed(&self, from: usize, limit: usize, mut visit: impl FnMut(&Group)) -> usize {
        let from = from.min(self.entries.len());
        let to = from.saturating_sub(limit);
        for (group, entry) in self.entries.get_range(to..from).into_iter().flatten() {
            if entry.state.claimed() {
                visit(group);
            }
        }
        to
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Checks the shard's invariants.
    pub(crate) fn check(&self, published: &Published) -> Result<(), String> {
        let occupied = self.entries.values().filter(|entry| !entry.members.is_empty()).count();
        if occupied != self.held.count() || self.held.indexed().is_some_and(|count| count != occupied) {
            return Err(format!(
                "{occupied} groups have members, but the shard has recorded {:?}",
                self.held
            ));
        }
        for (group, entry) in &self.entries {
            let held = matches!(entry.state, State::Held);
            if held == entry.members.is_empty() {
                return Err(format!("{group}: {} with {} members", entry.state.name(), entry.members.len()));
            }
            if entry.epoch > self.epoch {
                return Err(format!(
                    "{group}: entry epoch {} is ahead of shard epoch {}",
                    entry.epoch, self.epoch
                ));
            }
            if matches!(entry.state, State::Retracting) && !self.retracting.contains(group) {
                return Err(format!("{group}: Retracting but not in the retraction queue"));
            }
            if matches!(entry.state, State::Cooldown { .. }) && !entry.cooling {
                return Err(format!("{group}: Cooldown but not in the cooldown queue"));
            }
            if let State::Flushing { version } = entry.state
                && !self.batches.contains_key(&version)
            {
                return Err(format!("{group}: Flushing but its batch is missing"));
            }
            let own = *published.router(group.as_bytes()) == published.me;
            if own && self.plan.is_none() && matches!(entry.state, State::Claiming(_)) {
                return Err(format!("{group}: Claiming although {} is its own router", published.me));
            }
        }
        Ok(())
    }
}

// Commands.
impl<M: Clone> ClaimShard<M> {
    /// Adds a member or queues it behind a claim. Calls `ticket` only in the latter case.
    pub(crate) fn join(
        &mut self,
        group: Group,
        number: u64,
        handle: M,
        ticket: impl FnOnce() -> Ticket,
        ctx: &Context<'_>,
        output: &mut ShardOutput,
    ) -> Admission {
        self.gather_group(&group, ctx, output);
        let deadline = ctx.now.saturating_add(ctx.settings.join_timeout);
        let epoch = self.epoch;
        let Some(entry) = self.entries.get_mut(&group) else {
            reserve_one(&mut self.entries);
            let router = ctx.published.router(group.as_bytes());
            let own = *router == ctx.published.me;
            let mut entry = Entry { state: State::Held, epoch, cooling: false, members: GroupMembers::None };
            if own || ctx.settings.rules.breaks(Mutation::AnswerBeforeAck) {
                entry.members.insert(number, handle);
                self.members += 1;
                self.held.insert(&group);
                output.events.push(NodeEvent::Occupied(group.clone()));
                if !own {
                    output.send_claim(router, &group, ctx.versions.next());
                }
                self.entries.insert(group, entry);
                return Admission::Joined;
            }
            let waiters = vec![Waiter { ticket: ticket(), number, handle }];
            entry.state = claim(&group, router, deadline, waiters, ctx, output);
            self.deadlines.push_back((deadline, group.clone()));
            self.entries.insert(group, entry);
            self.trim_deadlines();
            return Admission::Waiting;
        };
        match &mut entry.state {
            State::Held => {
                if !entry.members.insert(number, handle) {
                    return Admission::AlreadyMember;
                }
                self.members += 1;
                Admission::Joined
            }
            State::Claiming(claiming) => {
                claiming.waiters.push(Waiter { ticket: ticket(), number, handle });
                Admission::Waiting
            }
            // The row was never retracted, so no claim is needed.
            State::Cooldown { .. } => {
                entry.state = State::Held;
                entry.members.insert(number, handle);
                self.members += 1;
                self.held.insert(&group);
                output.events.push(NodeEvent::Occupied(group));
                Admission::Joined
            }
            State::Retracting | State::Flushing { .. } => {
                self.retracting.remove(&group);
                let router = ctx.published.router(group.as_bytes());
                if *router == ctx.published.me {
                    entry.state = State::Held;
                    entry.members.insert(number, handle);
                    self.members += 1;
                    self.held.insert(&group);
                    output.events.push(NodeEvent::Occupied(group));
                    return Admission::Joined;
                }
                // A retraction may be in flight. The claim has a higher version, so it wins in either arrival
                // order.
                let waiters = vec![Waiter { ticket: ticket(), number, handle }];
                entry.state = claim(&group, router, deadline, waiters, ctx, output);
                self.deadlines.push_back((deadline, group));
                self.trim_deadlines();
                Admission::Waiting
            }
        }
    }

    /// Cancels a pending join and returns its handle. The claim itself continues.
    pub(crate) fn cancel(&mut self, group: &[u8], ticket: Ticket) -> Option<M> {
        let entry = self.entries.get_mut(group)?;
        let State::Claiming(claiming) = &mut entry.state else { return None };
        let at = claiming.waiters.iter().position(|w| w.ticket == ticket)?;
        Some(claiming.waiters.remove(at).handle)
    }

    /// Removes a member and returns its handle. After the last member, the group enters its cooldown, or is removed
    /// if this node is its router.
    pub(crate) fn leave(
        &mut self,
        group: &[u8],
        number: u64,
        ctx: &Context<'_>,
        output: &mut ShardOutput,
    ) -> Option<M> {
        let (index, key, entry) = self.entries.get_full_mut(group)?;
        let handle = entry.members.remove(number)?;
        self.members -= 1;
        if entry.members.is_empty() {
            self.held.remove(key);
            output.events.push(NodeEvent::Vacant(key.clone()));
            let group = key.clone();
            if *ctx.published.router(group.as_bytes()) == ctx.published.me {
                self.remove_at(index);
            } else {
                self.start_cooldown(&group, ctx);
            }
        }
        Some(handle)
    }
}

// Inputs.
impl<M: Clone> ClaimShard<M> {
    /// Handles the acknowledgement of claim `version` by router `from`.
    pub(crate) fn claim_acknowledged(
        &mut self,
        group: &Group,
        version: u64,
        from: &Peer,
        ctx: &Context<'_>,
        output: &mut ShardOutput,
    ) {
        let Some(entry) = self.entries.get_mut(group) else { return };
        let State::Claiming(claiming) = &mut entry.state else { return };
        // An acknowledgement of an earlier claim, or from an earlier router, does not prove that the current
        // router has the row: a retraction may have followed it.
        let is_stale = claiming.version != version && !ctx.settings.rules.breaks(Mutation::StaleClaimAck);
        if is_stale || claiming.router != *from {
            return;
        }
        let waiters = std::mem::take(&mut claiming.waiters);
        self.admit(group, waiters, ctx, output);
    }

    /// Handles the acknowledgement of a retraction batch. Groups that were joined again in the meantime are
    /// kept.
    pub(crate) fn retract_acknowledged(&mut self, version: u64, ctx: &Context<'_>) {
        let Some(batch) = self.batches.remove(&version) else { return };
        for group in batch.groups {
            let Some((index, _, entry)) = self.entries.get_full(&group) else { continue };
            let done = matches!(entry.state, State::Flushing { version: v } if v == version);
            if done {
                self.remove_at(index);
            } else if ctx.settings.rules.breaks(Mutation::StaleRetractAck)
                && matches!(entry.state, State::Held)
            {
                self.members -= entry.members.len();
                self.held.remove(&group);
                self.remove_at(index);
            }
        }
    }

    /// Starts a gather, replacing any unfinished one. The new ring must already be published, so that every
    /// later operation on this shard uses it.
    pub(crate) fn begin_gather(&mut self, plan: Arc<GatherPlan>) {
        self.epoch = self.epoch.wrapping_add(1);
        self.plan = Some(plan);
        self.cursor = self.entries.len();
        self.gathered.clear();
        // Unacknowledged retractions went to routers of the old ring. Reissue them on the new one.
        for (_, batch) in std::mem::take(&mut self.batches) {
            self.requeue_retractions(batch);
        }
    }

    /// Gathers up to `limit` groups. No-op if `plan` is not the shard's current plan.
    pub(crate) fn gather(
        &mut self,
        plan: &Arc<GatherPlan>,
        limit: usize,
        ctx: &Context<'_>,
        output: &mut ShardOutput,
    ) -> Gathered {
        if !self.plan.as_ref().is_some_and(|current| Arc::ptr_eq(current, plan)) {
            return Gathered::default();
        }
        // Iterate from the end, so that a `swap_remove` never moves an unvisited entry behind the cursor.
        for _ in 0..limit {
            if self.cursor == 0 {
                break;
            }
            self.cursor -= 1;
            if let Some((group, _)) = self.entries.get_index(self.cursor) {
                let group = group.clone();
                self.gather_group(&group, ctx, output);
            }
        }
        let done = self.cursor == 0;
        if done {
            self.plan = None;
        }
        Gathered { groups: std::mem::take(&mut self.gathered), done }
    }

    /// Fails expired claims, ends expired cooldowns and requeues unacknowledged retraction batches. Frees the memory
    /// of groups that are gone.
    pub(crate) fn handle_timeout(&mut self, ctx: &Context<'_>, output: &mut ShardOutput) {
        while self.deadlines.front().is_some_and(|(at, _)| *at <= ctx.now) {
            let Some((_, group)) = self.deadlines.pop_front() else { break };
            self.time_out_claim(&group, ctx, output);
        }
        while self.cooling.front().is_some_and(|(at, _)| *at <= ctx.now) {
            let Some((_, group)) = self.cooling.pop_front() else { break };
            self.end_cooldown(group, ctx);
        }
        let timeout = ctx.settings.rpc_timeout;
        let expired: Vec<u64> = self
            .batches
            .iter()
            .filter(|(_, b)| b.sent.saturating_add(timeout) <= ctx.now && ctx.now > b.sent)
            .map(|(version, _)| *version)
            .collect();
        for version in expired {
            if let Some(batch) = self.batches.remove(&version) {
                self.requeue_retractions(batch);
            }
        }
        // Shrinking keeps the order of the entries, so it is safe during a gather or a scan.
        shrink_table(&mut self.entries);
        shrink_queue(&mut self.cooling);
        shrink_queue(&mut self.deadlines);
        self.held.handle_timeout(ctx.now);
    }

    /// Sends the queued retractions to their current routers. Those for a disconnected router stay queued.
    pub(crate) fn flush(&mut self, ctx: &Context<'_>, output: &mut ShardOutput) {
        let mut by_router: VecMap<Peer, Vec<Group>> = VecMap::new();
        for group in &self.retracting {
            let router = ctx.published.router(group.as_bytes());
            by_router.entry(router.clone()).or_default().push(group.clone());
        }
        for (router, groups) in by_router {
            if router == ctx.published.me {
                for group in groups {
                    self.retracting.remove(&group);
                    if let Some(index) = self.entries.get_index_of(&group) {
                        self.remove_at(index);
                    }
                }
            } else if ctx.published.connection(&router).is_some() {
                let mut rest = &groups[..];
                while !rest.is_empty() {
                    let count = groups_per_message(rest.iter(), RETRACT_BATCH, ctx.settings.chunk_bytes);
                    let (part, after) = rest.split_at(count.min(rest.len()));
                    self.flush_batch(&router, part, ctx, output);
                    rest = after;
                }
            }
        }
    }

    /// Returns a version for a `NotHeld` message, which tells a router that its row for this node is stale, if the
    /// group is `Vacant`. The version is drawn under the shard lock, so any later claim wins over the resulting
    /// tombstone.
    pub(crate) fn not_held(&self, group: &[u8], ctx: &Context<'_>) -> Option<u64> {
        let vacant = !self.entries.contains_key(group);
        if !vacant && !ctx.settings.rules.breaks(Mutation::NotHeldWhileHeld) {
            return None;
        }
        Some(ctx.versions.next())
    }
}

// Internal helpers.
impl<M: Clone> ClaimShard<M> {
    /// Emits one retraction batch under a fresh version, and keeps it until `router` acknowledges it.
    fn flush_batch(&mut self, router: &Peer, groups: &[Group], ctx: &Context<'_>, output: &mut ShardOutput) {
        let version = ctx.versions.next();
        for group in groups {
            self.retracting.remove(group);
            if let Some(entry) = self.entries.get_mut(group) {
                entry.state = State::Flushing { version };
            }
        }
        let batch = RetractBatch { router: router.clone(), groups: groups.to_vec(), sent: ctx.now };
        output.retracts.push(OutgoingRetract {
            router: router.clone(),
            version,
            groups: batch.groups.clone(),
        });
        self.batches.insert(version, batch);
    }

    /// Returns the groups of an unacknowledged batch to the retraction queue, unless they were joined again.
    fn requeue_retractions(&mut self, batch: RetractBatch) {
        for group in batch.groups {
            if let Some(entry) = self.entries.get_mut(&group)
                && matches!(entry.state, State::Flushing { .. })
            {
                entry.state = State::Retracting;
                self.retracting.insert(group);
            }
        }
    }

    fn start_cooldown(&mut self, group: &Group, ctx: &Context<'_>) {
        let until = ctx.now.saturating_add(ctx.settings.vacancy_cooldown);
        let Some(entry) = self.entries.get_mut(group) else { return };
        entry.state = State::Cooldown { until };
        if !std::mem::replace(&mut entry.cooling, true) {
            self.cooling.push_back((until, group.clone()));
        }
    }

    /// Handles a due item of the `cooling` queue: queues the group's retraction if its cooldown has really ended.
    fn end_cooldown(&mut self, group: Group, ctx: &Context<'_>) {
        let Some(entry) = self.entries.get_mut(&group) else { return };
        entry.cooling = false;
        let State::Cooldown { until } = entry.state else { return };
        if until <= ctx.now {
            entry.state = State::Retracting;
            self.retracting.insert(group);
        } else {
            // The group was joined and left again since this item was queued, which restarted its cooldown.
            entry.cooling = true;
            self.cooling.push_back((until, group));
        }
    }

    /// Fails the joins that wait for the group's claim, if its deadline has passed.
    fn time_out_claim(&mut self, group: &Group, ctx: &Context<'_>, output: &mut ShardOutput) {
        let Some(entry) = self.entries.get_mut(group) else { return };
        let State::Claiming(claiming) = &mut entry.state else { return };
        if claiming.deadline > ctx.now {
            return;
        }
        for waiter in std::mem::take(&mut claiming.waiters) {
            let router = claiming.router.node.clone();
            output.joined.push((waiter.ticket, Err(JoinRefused::RouterUnreachable { router })));
        }
        if ctx.settings.rules.breaks(Mutation::LateClaimForgotten) {
            return self.forget(group);
        }
        // The router may have applied the claim even though no acknowledgement arrived.
        entry.state = State::Retracting;
        self.retracting.insert(group.clone());
    }

    /// Removes the entry without a retraction. Used only by [`Mutation::LateClaimForgotten`], a deliberate bug that the
    /// checkers must find.
    fn forget(&mut self, group: &Group) {
        if let Some(index) = self.entries.get_index_of(group) {
            self.remove_at(index);
        }
    }

    /// Turns the waiters into members, once the claim is acknowledged or this node has become the router.
    fn admit(&mut self, group: &Group, waiters: Vec<Waiter<M>>, ctx: &Context<'_>, output: &mut ShardOutput) {
        let Some((index, _, entry)) = self.entries.get_full_mut(group) else { return };
        for waiter in waiters {
            if entry.members.insert(waiter.number, waiter.handle) {
                self.members += 1;
            }
            output.joined.push((waiter.ticket, Ok(())));
        }
        if !entry.members.is_empty() {
            entry.state = State::Held;
            self.held.insert(group);
            output.events.push(NodeEvent::Occupied(group.clone()));
        } else if *ctx.published.router(group.as_bytes()) == ctx.published.me {
            self.remove_at(index);
        } else {
            // All joins were cancelled. Proceed as after the last leave.
            self.start_cooldown(group, ctx);
        }
    }

    /// Gathers `group` if a gather is in progress and has not visited it yet.
    fn gather_group(&mut self, group: &Group, ctx: &Context<'_>, output: &mut ShardOutput) {
        let Some(plan) = self.plan.clone() else { return };
        let epoch = self.epoch;
        let Some((index, _, entry)) = self.entries.get_full_mut(group) else { return };
        if std::mem::replace(&mut entry.epoch, epoch) == epoch {
            return;
        }
        let router = plan.new.router(group.as_bytes());
        let own = *router == plan.new.me;
        match &mut entry.state {
            State::Retracting | State::Flushing { .. } => {
                if own {
                    self.retracting.remove(group);
                    self.remove_at(index);
                }
            }
            State::Cooldown { .. } if own => self.remove_at(index),
            State::Claiming(claiming) if own => {
                let waiters = std::mem::take(&mut claiming.waiters);
                self.admit(group, waiters, ctx, output);
            }
            State::Held if own => {}
            State::Held | State::Cooldown { .. } | State::Claiming(_) => {
                let Some(router_index) = plan.new.ring.router_index(group.as_bytes()) else { return };
                let moved = plan.old.router(group.as_bytes()) != router;
                let needs_snapshot = plan.needs_snapshot.get(router_index).copied().unwrap_or(true);
                let claiming = matches!(entry.state, State::Claiming(_));
                let rules = ctx.settings.rules;
                if claiming && !moved && rules.breaks(Mutation::OmitClaiming) {
                    return;
                }
                if matches!(entry.state, State::Cooldown { .. }) && rules.breaks(Mutation::ForgetCooldown) {
                    return;
                }
                if needs_snapshot || moved {
                    self.gathered.push((router_index, group.clone()));
                }
                if let State::Claiming(claiming) = &mut entry.state {
                    // The earlier claim may have gone to a former router, or been lost with a link.
                    claiming.version = ctx.versions.next();
                    claiming.router = router.clone();
                    output.send_claim(router, group, claiming.version);
                }
            }
        }
    }

    /// Removes an entry by `swap_remove`. This is safe during a gather: the last entry either has been
    /// gathered or moves to an index that is still below the cursor.
    fn remove_at(&mut self, index: usize) {
        let last = self.entries.len().saturating_sub(1);
        self.entries.swap_remove_index(index);
        if self.cursor > last {
            self.cursor = last;
        }
    }

    /// Drops the deadlines of completed claims: from the front of the queue, where most of them are, and from
    /// the whole queue once they far outnumber the entries.
    fn trim_deadlines(&mut self) {
        let entries = &self.entries;
        let waits = |(at, group): &(Time, Group)| {
            let entry = entries.get(group);
            entry.is_some_and(|e| matches!(&e.state, State::Claiming(c) if c.deadline == *at))
        };
        while self.deadlines.front().is_some_and(|deadline| !waits(deadline)) {
            self.deadlines.pop_front();
        }
        if self.deadlines.len() > 64 + 2 * self.entries.len() {
            self.deadlines.retain(waits);
        }
    }
}

/// Issues a claim under a fresh version and returns the state that waits for it.
fn claim<M>(
    group: &Group,
    router: &Peer,
    deadline: Time,
    waiters: Vec<Waiter<M>>,
    ctx: &Context<'_>,
    output: &mut ShardOutput,
) -> State<M> {
    let version = ctx.versions.next();
    output.send_claim(router, group, version);
    State::Claiming(Box::new(Claiming { version, router: router.clone(), deadline, waiters }))
}

impl<M> State<M> {
    fn name(&self) -> &'static str {
        match self {
            State::Claiming(_) => "Claiming",
            State::Held => "Held",
            State::Cooldown { .. } => "Cooldown",
            State::Retracting => "Retracting",
            State::Flushing { .. } => "Flushing",
        }
    }

    /// True if the router should have a row for the group.
    fn claimed(&self) -> bool {
        matches!(self, State::Claiming(_) | State::Held | State::Cooldown { .. })
    }
}
