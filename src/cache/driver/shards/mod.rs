//! One cache on this node. Its partitions are divided among shards, each a sans-IO [`CacheNode`] behind a lock.

mod calls;
mod log_limit;
mod memory;
mod timer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use super::PendingFlushes;
use super::events::CacheHub;
use super::flight::Flight;
use super::health::Health;
use super::outbound::Outbound;
use super::renewer::Renewer;
use super::stats::{CacheStats, Stats};
use super::turns::Turns;
use crate::cache::kind::CacheKind;
use crate::cache::node::codec::body::Body;
use crate::cache::node::{Availability, CacheEffect, CacheMessage, CacheNode, Message, Output, Shard};
use crate::cache::operation::{Options, ReadCommand, Reply};
use crate::cache::replica::{Budget, CacheEvent};
use crate::cache::term::EncodedTerm;
use crate::cache::{
    CacheConfig, CacheError, PartitionId, PartitionStatus, ReadMode, Readiness, Record, Version,
};
use crate::driver::{Driver, random_seed};
use crate::node::id_map::IdMap;
use crate::runtime::suspensions::Suspensions;
use crate::runtime::sync::{Mutex, MutexGuard};
use crate::types::{Peer, VecMap};
use crate::wire::{self, CacheHead};
pub(crate) use calls::Started;
use calls::{CallCounter, Waiter};
use log_limit::{LogLimit, SharedUsage};
use memory::{Eviction, ShardDemand};
use timer::{ShardTimeout, Timer};

/// The number of shards of a cache. Partition `n` is in shard `n % 16`, which is part of the protocol.
pub(crate) const SHARDS: u8 = 16;
/// The most answers for which capacity is reserved at once, when a frame turns out to hold many.
const RESERVED_ANSWERS: usize = 64;

/// The result of an operation.
pub(crate) type Answer = Result<Reply, CacheError>;

/// One cache on this node.
pub(crate) struct HostedCache {
    pub(crate) name: Arc<str>,
    pub(super) kind: CacheKind,
    /// The encoded header of this cache's frames, which names the cache.
    head: Bytes,
    pub(crate) config: Arc<CacheConfig>,
    pub(crate) stats: Stats,
    pub(crate) events: CacheHub,
    /// The callers that wait to update a key.
    pub(crate) updates: Turns,
    /// The callers that wait to load a key.
    pub(crate) loads: Turns<Flight>,
    /// If this cache stores a message history, the state that the history's handles share. Set by `Cache::attach`.
    #[cfg(feature = "history")]
    pub(crate) attached: Mutex<Option<std::sync::Weak<dyn std::any::Any + Send + Sync>>>,
    shards: Vec<ShardCell>,
    calls: CallCounter,
    timer: Timer,
    renewer: Arc<Renewer>,
    suspensions: Arc<Suspensions>,
    /// True if a shard has operations that wait for the read lease.
    awaits_renewal: AtomicBool,
    eviction: Eviction,
    log_limit: LogLimit,
    pub(super) health: Health,
    closed: AtomicBool,
    /// True if the cache had handed over all of its data when it closed.
    handed_over: AtomicBool,
}

/// One shard, with the values that other threads read without its lock.
struct ShardCell {
    state: Mutex<ShardState>,
    timeout: ShardTimeout,
    demand: ShardDemand,
    log_usage: SharedUsage,
}

struct ShardState {
    node: CacheNode,
    /// The send queues of the peers that this shard knows to be up.
    links: VecMap<Peer, Arc<Outbound>>,
    waiters: IdMap<Waiter>,
    /// The number of reads answered without waiting. It needs no atomic, because those reads hold the lock
    /// anyway.
    immediate_reads: u64,
    closed: bool,
}

/// The peers whose queues need a flush. There is usually one.
pub(super) type Destinations = SmallVec<[(Peer, Arc<Outbound>); 2]>;

/// The effects of one or more steps, to be carried out after all locks are released.
#[derive(Default)]
pub(super) struct Effects {
    destinations: Destinations,
    answers: Vec<(Waiter, Answer)>,
    /// The answer of an operation that completed in its first step, before a waiter was registered.
    immediate_answer: Option<Box<Answer>>,
    events: Vec<CacheEvent>,
    /// True if the status or the readiness of the cache may have changed, so that its waiters must be woken.
    changed: bool,
    /// True to defer the flush, so that the messages of other callers can share its frames.
    defer_flush: bool,
}

impl ShardState {
    /// Passes the current membership view to the node. The view is read under the shard's lock, so that an older view
    /// cannot follow a newer one.
    fn read_view(&mut self, driver: &Driver) {
        // Read first, so that the view and the side include the outcome of discovery.
        let may_start_alone = driver.may_start_alone();
        let (published, side) = driver.view_and_side();
        let settled = published.settled && !may_start_alone;
        let members: Vec<Peer> = published.view.peers().cloned().collect();
        self.node.handle_view_and_side(&members, settled, side, driver.now());
    }

    /// Passes a message to the node, unless the session with its sender has ended.
    #[inline(always)]
    fn receive(&mut self, from: &Peer, message: Message, now: Duration) {
        if self.links.contains_key(from) {
            self.node.receive(from, message, now);
        }
    }

    /// Lets the node extend its read lease, and resume the operations that have waited for that.
    #[cold]
    fn update_lease(&mut self, hosted: &HostedCache, driver: &Driver) {
        let now = driver.now();
        let is_extended = hosted.renewer.update(driver, |renewals| {
            let is_extended = self.node.update_lease(renewals, now);
            // Under the lock of the renewals, so that the next answer finds the flag set.
            hosted.awaits_renewal.fetch_or(self.node.awaits_renewal(), Ordering::AcqRel);
            is_extended
        });
        if is_extended {
            self.node.resume_operations(now);
        }
    }

    /// Drains the node's outputs. This runs under the shard's lock, so that messages are queued in the order of the
    /// node's steps. If a peer's queue is full, requests to that peer and read results for it fail with `Busy`, and
    /// reports of the keys in use are dropped.
    fn collect(&mut self, hosted: &HostedCache, driver: &Driver, shard: u8, effects: &mut Effects) {
        while self.node.is_lease_update_due() {
            self.update_lease(hosted, driver);
        }
        if !self.node.has_outputs() {
            return;
        }
        let mut refused = Vec::new();
        self.node.drain_outputs(|output| {
            let effect = match output {
                Output::Effect(effect) => std::mem::replace(effect, CacheEffect::Changed),
                Output::Send { to, lane, message } => {
                    // A message to a peer that is down would be lost anyway.
                    let Some(link) = self.links.get(to) else { return };
                    if link.is_full() {
                        if let Some(request) = message.forwarded_request() {
                            refused.push((to.clone(), request));
                            return;
                        }
                        if matches!(message, Message::Uses(_)) {
                            return;
                        }
                        message.shed_read_result();
                    }
                    link.push(*lane, &hosted.head, shard, message);
                    if !effects.destinations.iter().any(|(_, known)| Arc::ptr_eq(known, link)) {
                        effects.destinations.push((to.clone(), link.clone()));
                    }
                    return;
                }
            };
            match effect {
                CacheEffect::Done { ticket, result } => match self.waiters.remove(ticket) {
                    Some(waiter) => {
                        let pending = hosted.calls.remove_pending();
                        if effects.answers.len() == effects.answers.capacity() && !effects.answers.is_empty()
                        {
                            effects.answers.reserve(pending.min(RESERVED_ANSWERS));
                        }
                        effects.answers.push((waiter, result));
                    }
                    None => effects.immediate_answer = Some(Box::new(result)),
                },
                // Every shard detects that a peer has other options, but only the first reports it.
                CacheEffect::Event(CacheEvent::Disagrees { .. }) if shard != 0 => {}
                CacheEffect::Event(event) => effects.events.push(event),
                CacheEffect::Changed => effects.changed = true,
            }
        });
        if !refused.is_empty() {
            for (to, request) in refused {
                self.node.not_sent(&to, request, driver.now());
            }
            self.collect(hosted, driver, shard, effects);
        }
    }
}

impl Effects {
    /// Flushes the send queues, wakes the callers and publishes the events. The caller must hold no lock.
    pub(super) fn carry_out(self, driver: &Driver, hosted: &HostedCache) {
        for (peer, link) in &self.destinations {
            if self.defer_flush {
                link.flush_soon();
            } else {
                link.flush(driver, peer);
            }
        }
        for (waiter, answer) in self.answers {
            waiter.answer(driver, answer);
        }
        for event in self.events {
            hosted.events.publish(driver, &hosted.stats, event);
        }
        if self.changed {
            hosted.health.update_joined(driver, hosted);
            hosted.events.changed.notify_waiters();
            driver.pulse.notify_waiters();
        }
        hosted.eviction.enforce(driver, hosted);
        hosted.log_limit.enforce(driver, hosted);
    }
}

// Steps.
impl HostedCache {
    pub(super) fn new(
        config: Arc<CacheConfig>,
        max_message: usize,
        renewer: Arc<Renewer>,
        driver: &Driver,
    ) -> Self {
        let (me, seed, now) = (driver.node.me(), random_seed(), driver.now());
        let budget = Budget::default();
        let cell = |index: u8| {
            let shard = Shard { index: index.into(), of: SHARDS.into() };
            let seed = seed.wrapping_add(u64::from(index));
            let node = CacheNode::new(me.clone(), config.clone(), shard, seed, now);
            let node = node.within(budget.clone(), max_message).with_read_lease();
            let state = ShardState {
                node,
                links: VecMap::new(),
                waiters: IdMap::default(),
                immediate_reads: 0,
                closed: false,
            };
            ShardCell {
                state: Mutex::new(state),
                timeout: ShardTimeout::none(),
                demand: ShardDemand::default(),
                log_usage: SharedUsage::default(),
            }
        };
        let cache = config.name.clone();
        // Encoding cannot fail for a validated cache name.
        let head = wire::encode_cache(&CacheHead::Messages { cache }).unwrap_or_default();
        Self {
            name: config.name.as_str().into(),
            kind: CacheKind::of(&config.name),
            // Copied, because the encoded head is a slice of a shared block, which it would keep allocated.
            head: Bytes::copy_from_slice(&head),
            stats: Stats::default(),
            events: CacheHub::default(),
            updates: Turns::default(),
            loads: Turns::default(),
            #[cfg(feature = "history")]
            attached: Mutex::new(None),
            shards: (0..SHARDS).map(cell).collect(),
            calls: CallCounter::new(),
            timer: Timer::new(driver.started_at()),
            renewer,
            suspensions: driver.suspensions.clone(),
            awaits_renewal: AtomicBool::new(false),
            eviction: Eviction::new(&config),
            log_limit: LogLimit::new(&config),
            health: Health::default(),
            closed: AtomicBool::new(false),
            handed_over: AtomicBool::new(false),
            config,
        }
    }

    /// Returns the shard that holds `partition`, and its index.
    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of shards")]
    fn cell(&self, partition: PartitionId) -> (u8, &ShardCell) {
        let index = (partition.get() % u32::from(SHARDS)) as u8;
        (index, &self.shards[usize::from(index)])
    }

    /// Locks a shard for a read outside a step, and removes its expired records. The clock is read only if some
    /// record has a deadline, and the time is then returned too.
    #[inline]
    fn lock_to_read(&self, partition: PartitionId) -> (MutexGuard<'_, ShardState>, Option<Duration>) {
        let mut state = self.cell(partition).1.state.lock();
        if !state.node.has_deadlines() {
            return (state, None);
        }
        let now = self.timer.now();
        state.node.expire(now);
        (state, Some(now))
    }

    /// Returns `true` if the read lease allows a read outside a step. Only the clock can tell: after a pause of the
    /// process, the reader may run before any timer. `now` is the time if it has been read already.
    #[inline]
    fn has_lease(&self, state: &ShardState, read_mode: ReadMode, now: Option<Duration>) -> bool {
        state.node.has_lease(read_mode, || {
            let now = now.unwrap_or_else(|| self.timer.now());
            now + self.suspensions.total(now)
        })
    }

    /// Runs `input` on one shard under its lock, collects the effects and updates the timer.
    #[inline]
    fn step<R>(
        &self,
        driver: &Driver,
        (index, cell): (u8, &ShardCell),
        effects: &mut Effects,
        input: impl FnOnce(&mut ShardState) -> R,
    ) -> R {
        let mut state = cell.state.lock();
        let result = input(&mut state);
        state.collect(self, driver, index, effects);
        self.publish_state(cell, &state);
        result
    }

    fn cells(&self) -> impl Iterator<Item = (u8, &ShardCell)> {
        (0..).zip(&self.shards)
    }

    /// Runs `input` on each shard in turn, and then carries out the effects.
    fn step_all(&self, driver: &Driver, mut input: impl FnMut(&mut ShardState)) {
        let mut effects = Effects::default();
        for cell in self.cells() {
            self.step(driver, cell, &mut effects, &mut input);
        }
        effects.carry_out(driver, self);
    }

    /// Publishes the shard's memory demand and next timeout after a step.
    fn publish_state(&self, cell: &ShardCell, state: &ShardState) {
        self.eviction.record_demand(&cell.demand, &state.node);
        self.log_limit.record_usage(&cell.log_usage, &state.node);
        self.timer.set(&cell.timeout, state.node.poll_timeout());
    }
}

// Inputs.
impl HostedCache {
    /// Gives a new cache the connected peers and then the current view. The peers come first, so that the cache
    /// waits for one that is connected but not yet in the view. The caller carries out the effects.
    pub(super) fn open(&self, driver: &Driver, links: &VecMap<Peer, Arc<Outbound>>) -> Effects {
        let mut effects = Effects::default();
        for cell in self.cells() {
            self.step(driver, cell, &mut effects, |state| {
                state.node.set_zone(driver.zone.as_ref());
                state.links.clone_from(links);
                for (peer, link) in links {
                    link.report_up(&mut state.node, peer, driver.now());
                }
                state.read_view(driver);
            });
        }
        effects
    }

    pub(super) fn peer_up(&self, driver: &Driver, peer: &Peer, link: &Arc<Outbound>) {
        self.step_all(driver, |state| {
            state.links.insert(peer.clone(), link.clone());
            link.report_up(&mut state.node, peer, driver.now());
        });
    }

    pub(super) fn peer_down(&self, driver: &Driver, peer: &Peer) {
        self.step_all(driver, |state| {
            state.links.remove(peer);
            state.node.handle_peer_down(peer, driver.now());
        });
    }

    /// See [`CacheNode::note_log_uses`].
    #[cfg(feature = "history")]
    pub(crate) fn note_log_uses(
        &self,
        driver: &Driver,
        partition: PartitionId,
        logs: &[crate::types::Group],
    ) {
        let mut effects = Effects::default();
        self.step(driver, self.cell(partition), &mut effects, |state| {
            state.node.note_log_uses(partition, logs, driver.now());
        });
        effects.carry_out(driver, self);
    }

    /// Handles a change of the committed view.
    pub(super) fn view_changed(&self, driver: &Driver) {
        self.step_all(driver, |state| state.read_view(driver));
    }

    /// Handles the messages of one frame in order. Returns the number of times that an unknown or malformed message
    /// was skipped.
    pub(super) fn handle_messages(
        &self,
        driver: &Driver,
        from: &Peer,
        body: Body<'_>,
        flushes: &mut PendingFlushes,
    ) -> u64 {
        let mut effects = Effects::default();
        let now = driver.now();
        let suspended = self.suspensions.total(now);
        // One bit per shard. Their timers are updated once per frame.
        let mut touched = 0_u16;
        let skipped = body.decode(|index, message| {
            let Some(cell) = self.shards.get(usize::from(index)) else { return };
            let mut state = cell.state.lock();
            state.node.handle_suspensions(suspended);
            state.receive(from, message, now);
            state.collect(self, driver, index, &mut effects);
            touched |= 1 << index;
        });
        while let Some(cell) = self.shards.get(touched.trailing_zeros() as usize) {
            self.publish_state(cell, &cell.state.lock());
            touched &= touched - 1;
        }
        flushes.add(std::mem::take(&mut effects.destinations));
        effects.carry_out(driver, self);
        skipped
    }

    /// Handles a peer's answer that renews the read lease. The timer task passes it on, so that a burst of answers
    /// costs one step of each shard.
    pub(super) fn handle_renewal(&self) {
        if self.awaits_renewal.load(Ordering::Acquire) {
            self.timer.wake();
        }
    }

    /// Starts handing this node's partitions over to other nodes. `is_drained` tells when that is complete.
    pub(crate) fn drain(&self, driver: &Driver) {
        self.step_all(driver, |state| state.node.drain(driver.now()));
    }

    /// Gives up the absent nodes, which makes the reachable ones the majority, and calls `accept_loss` for every
    /// partition. Returns the first error.
    pub(crate) fn accept_all_losses(&self, driver: &Driver) -> Result<(), CacheError> {
        self.step_all(driver, |state| state.node.give_up_absent(driver.now()));
        let mut first_error = None;
        for partition in PartitionId::all(self.config.partitions) {
            // One partition's error must not keep the others stalled.
            if let Err(error) = self.accept_loss(driver, partition) {
                first_error.get_or_insert(error);
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Resumes a partition that is stalled for lack of owners, and gives up the writes that only the missing owners
    /// have.
    pub(crate) fn accept_loss(&self, driver: &Driver, partition: PartitionId) -> Result<(), CacheError> {
        let mut effects = Effects::default();
        let now = driver.now();
        let result = self
            .step(driver, self.cell(partition), &mut effects, |state| state.node.accept_loss(partition, now));
        effects.carry_out(driver, self);
        result
    }

    /// Handles a peer's notice that it does not have this cache open.
    pub(super) fn handle_not_open(&self, driver: &Driver, from: &Peer) {
        self.step_all(driver, |state| state.receive(from, CacheMessage::NotOpen.into(), driver.now()));
    }

    /// Closes the cache: sends `Bye`, and fails every waiting operation with `Stopped`. Returns `false` only if
    /// no shard [took part](CacheNode::took_part).
    pub(super) fn close(&self, driver: &Driver) -> bool {
        if !self.is_closed() && self.is_drained() {
            self.handed_over.store(true, Ordering::Release);
        }
        self.closed.store(true, Ordering::Release);
        let mut waiters = Vec::new();
        let mut took_part = false;
        self.step_all(driver, |state| {
            took_part |= state.closed || state.node.took_part();
            if !state.closed {
                state.closed = true;
                state.node.close(driver.now());
            }
            waiters.extend(std::mem::take(&mut state.waiters).into_values());
        });
        for waiter in waiters {
            self.calls.remove_pending();
            waiter.answer(driver, Err(CacheError::Stopped));
        }
        self.events.close();
        // Wake the timer task, so that it exits.
        self.timer.wake();
        driver.pulse.notify_waiters();
        took_part
    }

    /// Runs the shards' timeouts until the cache closes.
    pub(super) async fn run_timer(self: Arc<Self>, driver: Arc<Driver>) {
        while !self.is_closed() {
            self.timer.sleep(self.shards.iter().map(|cell| &cell.timeout)).await;
            if self.awaits_renewal.swap(false, Ordering::AcqRel) {
                self.step_all(&driver, |state| state.node.handle_renewal());
            }
            self.handle_timeout(&driver);
        }
    }

    fn handle_timeout(&self, driver: &Driver) {
        let mut effects = Effects::default();
        let now = driver.now();
        for (index, cell) in self.cells() {
            if cell.timeout.is_due(now) {
                self.step(driver, (index, cell), &mut effects, |state| state.node.handle_timeout(now));
            }
        }
        effects.carry_out(driver, self);
    }
}

// Reads.
impl HostedCache {
    /// Returns the answer to a read, if this node can serve it without waiting.
    pub(crate) fn try_read(
        &self,
        partition: PartitionId,
        read: &ReadCommand,
        options: &Options,
    ) -> Option<Answer> {
        let (mut state, now) = self.lock_to_read(partition);
        if state.closed {
            return Some(Err(CacheError::Stopped));
        }
        let answer = state.node.try_command(partition, read, options)?;
        if !self.has_lease(&state, options.read_mode, now) {
            return None;
        }
        state.immediate_reads += 1;
        Some(answer)
    }

    /// Returns the records of a key, if this node can serve them without waiting.
    pub(crate) fn try_get(
        &self,
        partition: PartitionId,
        key: &EncodedTerm,
        read_mode: ReadMode,
        at_least: &[Version],
    ) -> Option<Vec<Record>> {
        let (mut state, now) = self.lock_to_read(partition);
        let found = state.node.try_lookup(partition, key, read_mode, at_least)?;
        if !self.has_lease(&state, read_mode, now) {
            return None;
        }
        state.immediate_reads += 1;
        Some(found)
    }

    /// Returns the cache's counters on this node.
    pub(crate) fn read_stats(&self) -> CacheStats {
        let mut stats = self.stats.read(self.pending());
        let immediate_reads: u64 = self.shards.iter().map(|cell| cell.state.lock().immediate_reads).sum();
        stats.reads += immediate_reads;
        stats.reads_at_once = immediate_reads;
        self.inspect_all(|node| {
            stats.evictions += node.evictions();
            let evicted = node.evicted_messages();
            stats.messages_evicted += evicted.count;
            stats.evicted_age_ms = stats.evicted_age_ms.saturating_add(evicted.age_ms);
            stats.expirations += node.expirations();
            stats.memory_bytes += node.heap_bytes();
        });
        stats
    }
}

// Getters.
impl HostedCache {
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// See [`LogLimit::is_half_full`].
    #[cfg(all(feature = "history", feature = "websocket"))]
    pub(crate) fn is_half_full(&self) -> bool {
        self.log_limit.is_half_full(self.eviction.demand())
    }

    /// Returns `true` if the cache is closed or has no data left to hand over.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_closed() || self.shards.iter().all(|cell| cell.state.lock().node.is_drained())
    }

    /// Returns `true` if all data has been handed over. For a closed cache, that must have happened before it
    /// closed.
    pub(crate) fn is_handed_over(&self) -> bool {
        if self.is_closed() { self.handed_over.load(Ordering::Acquire) } else { self.is_drained() }
    }

    /// Returns `true` if the cache is draining and holds records that no other participant stays to take over.
    pub(crate) fn has_no_taker(&self) -> bool {
        !self.is_closed() && self.shards.iter().any(|cell| cell.state.lock().node.has_no_taker())
    }

    /// Returns `true` if this node is the last of a minority, and has tombstones that the other side of the network
    /// split may lack. Stopping the node would lose those deletes.
    pub(crate) fn has_unmerged_deletes(&self) -> bool {
        self.shards.iter().any(|cell| cell.state.lock().node.has_unmerged_deletes())
    }

    /// Returns the number of this node's operations that wait for their answer.
    pub(crate) fn pending(&self) -> usize {
        self.calls.pending()
    }

    /// Calls `read` on the node of a partition's shard. The lock is held, so `read` must not be user code.
    pub(crate) fn inspect<R>(&self, partition: PartitionId, read: impl FnOnce(&CacheNode) -> R) -> R {
        read(&self.lock_to_read(partition).0.node)
    }

    /// Calls `read` on the store of a partition that this node serves as primary. `read` must change no record.
    #[cfg(feature = "history")]
    pub(crate) fn inspect_served<R>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&mut crate::cache::store::Store) -> Option<R>,
    ) -> Option<R> {
        read(self.lock_to_read(partition).0.node.served_store_mut(partition)?)
    }

    /// Calls `change` on each shard's node, for a change that has no outputs.
    #[cfg(feature = "history")]
    pub(crate) fn change_all<R>(&self, mut change: impl FnMut(&mut CacheNode) -> R) -> Vec<R> {
        self.shards.iter().map(|cell| change(&mut cell.state.lock().node)).collect()
    }

    /// Counts the partitions that the loss of one zone would leave without a replica.
    pub(crate) fn single_zone_partitions(&self, driver: &Driver) -> usize {
        let zones = driver.zones().into_iter().collect();
        self.inspect_all(|node| node.single_zone_partitions(&zones)).into_iter().sum()
    }

    /// Combines the readiness of all shards. Replicas on peers whose links are up but silent do not count.
    pub(crate) fn readiness(&self, driver: &Driver) -> Readiness {
        let suspect = driver.suspects();
        let shards = self.inspect_all(|node| node.readiness_without(&suspect));
        shards.into_iter().fold(Readiness::default(), Readiness::and)
    }

    /// Returns whether each partition is complete, degraded or unavailable, for the metrics and the dashboard.
    pub(crate) fn availability(&self, driver: &Driver) -> VecMap<PartitionId, Availability> {
        let suspect = driver.suspects();
        self.inspect_all(|node| node.availability(&suspect)).into_iter().flatten().collect()
    }

    /// Returns the status of all partitions, as this node sees them.
    pub(crate) fn status(&self) -> Vec<PartitionStatus> {
        let all = PartitionId::all(self.config.partitions);
        all.map(|partition| self.inspect(partition, |node| node.status(partition))).collect()
    }

    /// Calls `read` on each shard's node, holding one lock at a time.
    pub(crate) fn inspect_all<R>(&self, mut read: impl FnMut(&CacheNode) -> R) -> Vec<R> {
        self.shards.iter().map(|cell| read(&cell.state.lock().node)).collect()
    }
}
