//! One cache on this node: its partitions in shards, each a sans-IO machine behind a lock.

mod memory;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::Late;
use super::events::CacheHub;
use super::outbound::Outbound;
use super::stats::{CacheStats, Stats};
use super::turns::Turns;
use crate::cache::id_map::IdMap;
use crate::cache::node::codec::body::Body;
use crate::cache::node::{CacheEffect, CacheMessage, CacheNode, Message, Output, Shard};
use crate::cache::operation::{Command, ReadCommand};
use crate::cache::replica::{Budget, CacheEvent};
use crate::cache::term::EncodedTerm;
use crate::cache::{
    CacheConfig, CacheError, Options, PartitionId, PartitionStatus, ReadMode, Record, Reply, Version,
};
use crate::driver::Driver;
use crate::muster::FOREVER;
use crate::sync::{Mutex, MutexGuard};
use crate::types::Peer;
use crate::wire::capabilities::Capabilities;
use crate::wire::{self, CacheHead};

/// In how many shards the partitions of a cache lie, partition n in shard n % 16: part of the protocol.
pub(crate) const SHARDS: u8 = 16;
/// No timer is armed.
const NEVER: u64 = u64::MAX;

/// How an operation ended.
pub(crate) type Answer = Result<Reply, CacheError>;

/// One cache on this node.
pub(crate) struct Hosted {
    pub(crate) name: Arc<str>,
    /// Of its frames.
    head: Bytes,
    pub(crate) config: Arc<CacheConfig>,
    pub(crate) stats: Stats,
    pub(crate) events: CacheHub,
    /// The callers that wait to update a key.
    pub(crate) updates: Turns,
    /// The callers that wait to load a key.
    pub(crate) loads: Turns,
    /// The state of the history that this cache stores.
    #[cfg(feature = "history")]
    pub(crate) attached: Mutex<Option<std::sync::Weak<dyn std::any::Any + Send + Sync>>>,
    /// True once every shard has switched to the new data format.
    new_format: AtomicBool,
    shards: Vec<ShardCell>,
    tickets: AtomicU64,
    /// Operations without an answer.
    pending: AtomicUsize,
    closed: AtomicBool,
    /// True once the cache has served with options that its cluster shares.
    pub(super) joined: AtomicBool,
    /// Everything was handed over when it was closed.
    handed_over: AtomicBool,
    timer: Notify,
    /// When the timer task will wake by itself, in nanoseconds since the scope's start.
    armed: AtomicU64,
    /// The origin of the shards' clock.
    started_at: Instant,
    eviction: memory::Eviction,
}

struct ShardCell {
    state: Mutex<ShardState>,
    /// When the machine wants to be woken, in nanoseconds since the scope's start.
    due: AtomicU64,
    /// The shard's last [`CacheNode::memory_demand`].
    demand: AtomicU64,
}

struct ShardState {
    node: CacheNode,
    /// The sessions that are open, as this shard has heard of them.
    links: BTreeMap<Peer, Arc<Outbound>>,
    waiting: IdMap<oneshot::Sender<Answer>>,
    /// Reads that were answered at once: counted under the lock, which is taken in any case.
    at_once: u64,
    closed: bool,
}

/// To whom something is to be sent: mostly it is one.
pub(super) type Sends = SmallVec<[(Peer, Arc<Outbound>); 2]>;

/// What is to be done when no lock is held any more.
#[derive(Default)]
pub(super) struct After {
    sends: Sends,
    answers: Vec<(oneshot::Sender<Answer>, Answer)>,
    /// The answer of an operation that ended in the step that began it, before anybody waited.
    at_once: Option<Box<Answer>>,
    events: Vec<CacheEvent>,
    changed: bool,
    /// Others are about to say something too: it shall travel together.
    gathers: bool,
}

/// An operation that has begun.
pub(crate) enum Begun {
    /// It was over at once.
    Done(Box<Answer>),
    /// The answer comes.
    Waits(Waits),
}

/// The answer to come. Dropped before it has come, the operation is forgotten here; it may be carried out all the same.
pub(crate) struct Waits {
    driver: Arc<Driver>,
    hosted: Arc<Hosted>,
    partition: PartitionId,
    ticket: u64,
    is_write: bool,
    receiver: Option<oneshot::Receiver<Answer>>,
}

impl Drop for Waits {
    fn drop(&mut self) {
        if self.receiver.take().is_some() {
            self.hosted.cancel(&self.driver, self.partition, self.ticket);
        }
    }
}

impl Begun {
    pub(crate) async fn answer(self) -> Answer {
        match self {
            Begun::Done(answer) => *answer,
            Begun::Waits(mut waits) => {
                let Some(receiver) = &mut waits.receiver else { return Err(CacheError::Stopped) };
                let answer = receiver.await;
                waits.receiver = None;
                match answer.unwrap_or(Err(CacheError::Stopped)) {
                    // it was under way
                    Err(CacheError::Stopped) if waits.is_write => Err(CacheError::Interrupted),
                    answer => answer,
                }
            }
        }
    }
}

impl ShardState {
    /// Under the lock, so that no older view comes after a newer one.
    fn read_view(&mut self, driver: &Driver) {
        let (members, settled) = driver.node.with_published(|published| {
            (published.view.peers().cloned().collect::<Vec<Peer>>(), published.settled)
        });
        self.node.handle_view(&members, settled, driver.now());
    }

    /// Passes on a message, unless its session is over.
    fn receive(&mut self, from: &Peer, message: Message, now: Duration) {
        if self.links.contains_key(from) {
            self.node.receive(from, message, now);
        }
    }

    /// Takes out what the machine asks for. Under the lock, so that messages are queued in the order of its steps.
    fn collect(&mut self, hosted: &Hosted, driver: &Driver, shard: u8, after: &mut After) {
        while let Some(output) = self.node.poll_output() {
            let effect = match output {
                Output::Effect(effect) => effect,
                Output::Send { to, lane, mut message } => {
                    // to nobody who is not up: it would be lost in any case
                    let Some(link) = self.links.get(&to) else { continue };
                    if link.is_full() {
                        if let Some(request) = message.forwarded_request() {
                            self.node.not_sent(&to, request, driver.now());
                            continue;
                        }
                        message.shed_read_result();
                    }
                    link.push(lane, &hosted.head, shard, &message);
                    if !after.sends.iter().any(|(peer, _)| *peer == to) {
                        after.sends.push((to, link.clone()));
                    }
                    continue;
                }
            };
            match effect {
                // Messages arrive as `Output::Send`.
                CacheEffect::Send { .. } => {}
                CacheEffect::Done { ticket, result } => match self.waiting.remove(ticket) {
                    Some(waiter) => {
                        hosted.pending.fetch_sub(1, Ordering::Relaxed);
                        after.answers.push((waiter, result));
                    }
                    None => after.at_once = Some(Box::new(result)),
                },
                // every shard hears of it, and one tells
                CacheEffect::Event(CacheEvent::Disagrees { .. }) if shard != 0 => {}
                CacheEffect::Event(event) => after.events.push(event),
                CacheEffect::Changed => after.changed = true,
            }
        }
    }
}

impl After {
    /// Sends, answers and tells, under no lock.
    pub(super) fn carry_out(self, driver: &Driver, hosted: &Hosted) {
        for (peer, link) in &self.sends {
            if self.gathers {
                link.flush_soon();
            } else {
                link.flush(driver, peer);
            }
        }
        for (waiter, answer) in self.answers {
            // whoever waited may have gone
            let _ = waiter.send(answer);
        }
        for event in self.events {
            hosted.events.publish(&hosted.stats, event);
        }
        if self.changed {
            hosted.note_if_joined(driver);
            hosted.events.changed.notify_waiters();
            driver.pulse.notify_waiters();
        }
        hosted.enforce_max_memory(driver);
    }
}

// Steps.
impl Hosted {
    pub(super) fn new(
        config: Arc<CacheConfig>,
        max_message: usize,
        me: &Peer,
        seed: u64,
        now: Duration,
        started_at: Instant,
    ) -> Self {
        let budget = Budget::default();
        let cell = |index: u8| {
            let shard = Shard { index: index.into(), of: SHARDS.into() };
            let seed = seed.wrapping_add(u64::from(index));
            let node = CacheNode::new(me.clone(), config.clone(), shard, seed, now);
            let node = node.within(budget.clone(), max_message);
            let (links, waiting) = (BTreeMap::new(), IdMap::default());
            let state = ShardState { node, links, waiting, at_once: 0, closed: false };
            ShardCell { state: Mutex::new(state), due: AtomicU64::new(NEVER), demand: AtomicU64::new(0) }
        };
        let cache = config.name.clone();
        // it is always there: what cannot be written is no name of ours
        let head = wire::encode_cache(&CacheHead::Messages { cache }).unwrap_or_default();
        Self {
            name: config.name.as_str().into(),
            // of its own: the other lies in a block with others, which it would keep
            head: Bytes::copy_from_slice(&head),
            stats: Stats::default(),
            events: CacheHub::default(),
            updates: Turns::default(),
            loads: Turns::default(),
            #[cfg(feature = "history")]
            attached: Mutex::new(None),
            new_format: AtomicBool::new(false),
            shards: (0..SHARDS).map(cell).collect(),
            tickets: AtomicU64::new(1),
            pending: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            joined: AtomicBool::new(false),
            handed_over: AtomicBool::new(false),
            timer: Notify::new(),
            armed: AtomicU64::new(NEVER),
            started_at,
            eviction: memory::Eviction::default(),
            config,
        }
    }

    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of shards")]
    fn cell(&self, partition: PartitionId) -> (u8, &ShardCell) {
        let index = (partition.get() % u32::from(SHARDS)) as u8;
        (index, &self.shards[usize::from(index)])
    }

    /// Locks a shard for a read that is no input, and removes its expired records. The clock is read only if
    /// some record has a deadline.
    fn lock_to_read(&self, partition: PartitionId) -> MutexGuard<'_, ShardState> {
        let mut state = self.cell(partition).1.state.lock();
        if state.node.has_deadlines() {
            state.node.expire(self.started_at.elapsed());
        }
        state
    }

    /// One step of one shard.
    fn step<R>(
        &self,
        driver: &Driver,
        (index, cell): (u8, &ShardCell),
        after: &mut After,
        act: impl FnOnce(&mut ShardState) -> R,
    ) -> R {
        let mut state = cell.state.lock();
        let result = act(&mut state);
        state.collect(self, driver, index, after);
        self.arm(cell, &state);
        result
    }

    fn cells(&self) -> impl Iterator<Item = (u8, &ShardCell)> {
        (0..).zip(&self.shards)
    }

    /// One step of every shard.
    fn each(&self, driver: &Driver, mut act: impl FnMut(&mut ShardState)) {
        let mut after = After::default();
        for cell in self.cells() {
            self.step(driver, cell, &mut after, &mut act);
        }
        after.carry_out(driver, self);
    }

    fn arm(&self, cell: &ShardCell, state: &ShardState) {
        self.publish_demand(cell, &state.node);
        let due = state.node.poll_timeout().map_or(NEVER, nanoseconds);
        // Only the holder of the shard's lock writes it.
        if due == cell.due.load(Ordering::Relaxed) {
            return;
        }
        // sequentially consistent, here and in the timer: one of the two sees what the other has written
        cell.due.store(due, Ordering::SeqCst);
        if due < self.armed.load(Ordering::SeqCst) {
            self.timer.notify_one();
        }
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(NEVER - 1)
}

// Inputs.
impl Hosted {
    /// The first inputs: who is up, and the view as it is now. In this order: who can be reached and is not in the view yet
    /// is to be waited for. What follows from them is carried out by the caller.
    pub(super) fn open(&self, driver: &Driver, up: &BTreeMap<Peer, Arc<Outbound>>) -> After {
        let mut after = After::default();
        for cell in self.cells() {
            self.step(driver, cell, &mut after, |state| {
                state.links.clone_from(up);
                up.keys().for_each(|peer| state.node.handle_peer_up(peer, driver.now()));
                for (peer, link) in up {
                    if let Some(learned) = link.capabilities.get() {
                        state.node.handle_capabilities(peer, *learned, driver.now());
                    }
                }
                state.read_view(driver);
            });
        }
        after
    }

    pub(super) fn peer_up(&self, driver: &Driver, peer: &Peer, link: &Arc<Outbound>) {
        self.each(driver, |state| {
            state.links.insert(peer.clone(), link.clone());
            state.node.handle_peer_up(peer, driver.now());
        });
    }

    pub(super) fn capabilities_learned(&self, driver: &Driver, peer: &Peer, learned: Capabilities) {
        self.each(driver, |state| state.node.handle_capabilities(peer, learned, driver.now()));
    }

    pub(super) fn peer_down(&self, driver: &Driver, peer: &Peer) {
        self.each(driver, |state| {
            state.links.remove(peer);
            state.node.handle_peer_down(peer, driver.now());
        });
    }

    /// The committed view has changed.
    pub(super) fn view(&self, driver: &Driver) {
        self.each(driver, |state| state.read_view(driver));
    }

    /// Handles the messages of one frame in order. Returns the number of groups that were cut short.
    pub(super) fn messages(&self, driver: &Driver, from: &Peer, body: Body<'_>, late: &mut Late) -> u64 {
        let mut after = After::default();
        let now = driver.now();
        let skipped = body.decode(|index, message| {
            let Some(cell) = self.shards.get(usize::from(index)) else { return };
            self.step(driver, (index, cell), &mut after, |state| state.receive(from, message, now));
        });
        late.add(std::mem::take(&mut after.sends));
        after.carry_out(driver, self);
        skipped
    }

    pub(crate) fn drain(&self, driver: &Driver) {
        self.each(driver, |state| state.node.drain(driver.now()));
    }

    /// Switches every shard to the new data format. Returns `false` if it is too early to tell whether that
    /// is safe. See [`CacheNode::may_switch_format`].
    pub(crate) fn try_switch_format(&self, driver: &Driver, feature: &str) -> Result<bool, CacheError> {
        for cell in &self.shards {
            if !cell.state.lock().node.may_switch_format(feature)? {
                return Ok(false);
            }
        }
        self.each(driver, |state| state.node.switch_format(driver.now()));
        self.new_format.store(true, Ordering::Release);
        Ok(true)
    }

    pub(crate) fn accept_loss(&self, driver: &Driver, partition: PartitionId) -> Result<(), CacheError> {
        let mut after = After::default();
        let now = driver.now();
        let mut result = Ok(());
        self.step(driver, self.cell(partition), &mut after, |state| {
            result = state.node.accept_loss(partition, now);
        });
        after.carry_out(driver, self);
        result
    }

    /// The peer has no such cache open.
    pub(super) fn not_open(&self, driver: &Driver, from: &Peer) {
        self.each(driver, |state| state.receive(from, CacheMessage::NotOpen.into(), driver.now()));
    }

    /// The end: says goodbye, and every operation that waits ends with `Stopped`. Returns `false` only if
    /// no shard [took part](CacheNode::took_part).
    pub(super) fn close(&self, driver: &Driver) -> bool {
        if !self.is_closed() && self.is_drained() {
            self.handed_over.store(true, Ordering::Release);
        }
        self.closed.store(true, Ordering::Release);
        let (mut waiters, mut took_part) = (Vec::new(), false);
        self.each(driver, |state| {
            took_part |= state.closed || state.node.took_part();
            if !state.closed {
                state.closed = true;
                state.node.close(driver.now());
            }
            waiters.extend(std::mem::take(&mut state.waiting).into_values());
        });
        for waiter in waiters {
            self.pending.fetch_sub(1, Ordering::Relaxed);
            let _ = waiter.send(Err(CacheError::Stopped));
        }
        self.events.close();
        // its task ends
        self.timer.notify_one();
        driver.pulse.notify_waiters();
        took_part
    }

    /// Wakes the machines when they want to be woken, for as long as the cache is open.
    pub(super) async fn keep_time(self: Arc<Self>, driver: Arc<Driver>) {
        while !self.is_closed() {
            self.armed.store(NEVER, Ordering::SeqCst);
            let due = self.shards.iter().map(|cell| cell.due.load(Ordering::SeqCst)).min();
            let due = due.unwrap_or(NEVER);
            self.armed.store(due, Ordering::SeqCst);
            let sleep =
                tokio::time::sleep_until(driver.started_at() + Duration::from_nanos(due).min(FOREVER));
            tokio::select! {
                biased;
                () = self.timer.notified() => {}
                () = sleep, if due != NEVER => {}
            }
            self.handle_timeout(&driver);
        }
    }

    fn handle_timeout(&self, driver: &Driver) {
        let mut after = After::default();
        let now = driver.now();
        for (index, cell) in self.cells() {
            if cell.due.load(Ordering::SeqCst) <= nanoseconds(now) {
                self.step(driver, (index, cell), &mut after, |state| state.node.handle_timeout(now));
            }
        }
        after.carry_out(driver, self);
    }
}

// Operations.
impl Hosted {
    /// The answer, if this node may give it at once.
    pub(crate) fn try_read(
        &self,
        partition: PartitionId,
        read: &ReadCommand,
        options: &Options,
    ) -> Option<Answer> {
        let mut state = self.lock_to_read(partition);
        if state.closed {
            return Some(Err(CacheError::Stopped));
        }
        let answer = state.node.try_command(partition, read, options)?;
        state.at_once += 1;
        Some(answer)
    }

    /// The same for the records of a key.
    pub(crate) fn try_get(
        &self,
        partition: PartitionId,
        key: &EncodedTerm,
        read_mode: ReadMode,
        at_least: &[Version],
    ) -> Option<Vec<Record>> {
        let mut state = self.lock_to_read(partition);
        let found = state.node.try_lookup(partition, key, read_mode, at_least)?;
        state.at_once += 1;
        Some(found)
    }

    /// What it has done on this node.
    pub(crate) fn read_stats(&self) -> CacheStats {
        let mut stats = self.stats.read(self.pending());
        let at_once: u64 = self.shards.iter().map(|cell| cell.state.lock().at_once).sum();
        stats.reads += at_once;
        stats.reads_at_once = at_once;
        self.look_at_all(|node| {
            stats.evictions += node.evictions();
            stats.expirations += node.expirations();
            stats.memory_bytes += node.heap_bytes();
        });
        stats
    }

    /// Begins one operation.
    pub(crate) fn begin(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        partition: PartitionId,
        operation: Command,
        options: Options,
    ) -> Begun {
        let mut after = After::default();
        let begun = self.begin_one(driver, &mut after, partition, operation, options);
        // one caller alone has nobody to wait for
        after.gathers = self.pending.load(Ordering::Relaxed) > 1;
        after.carry_out(driver, self);
        begun
    }

    /// Begins operations, each on its partition; their messages travel together.
    pub(crate) fn begin_all(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        operations: impl IntoIterator<Item = (PartitionId, Command, Options)>,
    ) -> Vec<Begun> {
        let mut after = After::default();
        let begun = operations
            .into_iter()
            .map(|(partition, operation, options)| {
                self.begin_one(driver, &mut after, partition, operation, options)
            })
            .collect();
        after.carry_out(driver, self);
        begun
    }

    fn begin_one(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        after: &mut After,
        partition: PartitionId,
        operation: Command,
        options: Options,
    ) -> Begun {
        if self.pending.load(Ordering::Relaxed) >= self.config.max_pending {
            return Begun::Done(Box::new(Err(CacheError::Busy)));
        }
        let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
        let (index, cell) = self.cell(partition);
        let is_write = operation.is_write();
        let mut state = cell.state.lock();
        if state.closed {
            return Begun::Done(Box::new(Err(CacheError::Stopped)));
        }
        state.node.execute_command(ticket, partition, operation, options, driver.now());
        state.collect(self, driver, index, after);
        self.arm(cell, &state);
        if let Some(answer) = after.at_once.take() {
            return Begun::Done(answer);
        }
        let (waiter, receiver) = oneshot::channel();
        state.waiting.insert(ticket, waiter);
        self.pending.fetch_add(1, Ordering::Relaxed);
        let (driver, hosted, receiver) = (driver.clone(), self.clone(), Some(receiver));
        Begun::Waits(Waits { driver, hosted, partition, ticket, is_write, receiver })
    }

    fn cancel(&self, driver: &Driver, partition: PartitionId, ticket: u64) {
        let mut after = After::default();
        let waiter = self.step(driver, self.cell(partition), &mut after, |state| {
            let waiter = state.waiting.remove(ticket);
            if waiter.is_some() {
                state.node.cancel(ticket);
            }
            waiter
        });
        if waiter.is_some() {
            self.pending.fetch_sub(1, Ordering::Relaxed);
        }
        after.carry_out(driver, self);
    }
}

// Getters.
impl Hosted {
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Whether nothing is to be handed over any more.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_closed() || self.shards.iter().all(|cell| cell.state.lock().node.is_drained())
    }

    /// Whether everything was handed over, and before it was closed if it is.
    pub(crate) fn is_handed_over(&self) -> bool {
        match self.is_closed() {
            true => self.handed_over.load(Ordering::Acquire),
            false => self.is_drained(),
        }
    }

    /// Whether it drains and keeps records that nobody will take: no other node that takes part stays.
    pub(crate) fn has_no_taker(&self) -> bool {
        !self.is_closed() && self.shards.iter().any(|cell| cell.state.lock().node.has_no_taker())
    }

    pub(crate) fn has_new_format(&self) -> bool {
        self.new_format.load(Ordering::Acquire)
    }

    /// See [`CacheNode::is_mid_upgrade`]. All shards meet the same peers, so the first answers for them.
    pub(crate) fn is_mid_upgrade(&self) -> bool {
        !self.has_new_format() && self.look(PartitionId::new(0), CacheNode::is_mid_upgrade)
    }

    pub(crate) fn pending(&self) -> usize {
        self.pending.load(Ordering::Relaxed)
    }

    /// Looks at the machine of a partition's shard. `look` is library code: the lock is held.
    pub(crate) fn look<R>(&self, partition: PartitionId, look: impl FnOnce(&CacheNode) -> R) -> R {
        look(&self.lock_to_read(partition).node)
    }

    /// All partitions, as this node sees them.
    pub(crate) fn status(&self) -> Vec<PartitionStatus> {
        let all = PartitionId::all(self.config.partitions);
        all.map(|partition| self.look(partition, |node| node.status(partition))).collect()
    }

    /// Looks at all machines, one after the other.
    pub(crate) fn look_at_all<R>(&self, mut look: impl FnMut(&CacheNode) -> R) -> Vec<R> {
        self.shards.iter().map(|cell| look(&cell.state.lock().node)).collect()
    }
}
