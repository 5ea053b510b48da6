//! The driver of a scope's caches: it tracks the open caches and the connected peers, and dispatches incoming frames.
//!
//! ```text
//!  operations ──────────▶ HostedCache ─┬─ shard 0: lock, CacheNode ─▶ Effects ─┬─▶ a peer's Outbound ─▶ transport
//!  frames, peers, view ─▶              ├─ shard 1                    (no lock) ├─▶ waiting callers
//!  timer ───────────────▶              └─ ...                                  └─▶ events
//! ```
//!
//! A *step* passes one input to a shard's `CacheNode` under the lock, and collects its outputs as `Effects`.
//!
//! The lock order is: the registry, the map of open caches, one shard, the queue to one peer. None of them is
//! held while frames are sent, waiting callers are woken or user code runs.
//!
//! A cache sends `Hello` to each peer when it opens or the peer connects, and `Bye` when it closes. A node answers
//! messages for a cache that it does not have open with `NotOpen`.

mod balance;
mod events;
mod flight;
mod health;
mod outbound;
mod renewer;
mod shards;
mod stats;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use crate::cache::config::NAME_LEN;
use crate::cache::node::codec::body::Body;
use crate::cache::node::codec::compression;
use crate::cache::{CacheConfig, CacheError};
use crate::config::{at_most, input};
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver, HealthCheck};
use crate::driver::readiness::Reason;
use crate::driver::session::Session;
use crate::runtime::sync::{Mutex, RwLock};
use crate::transport::{Frame, Lane};
use crate::types::{Peer, VecMap};
use crate::wire::{self, CacheHead, WireError};

pub use events::CacheEvents;
pub(crate) use events::report_conflicts;
pub(crate) use flight::{Audience, Caller};
use outbound::Outbound;
use renewer::Renewer;
pub(crate) use shards::{Answer, HostedCache, Started};
pub use stats::CacheStats;
pub(crate) use turns::Turn;

/// The caches of one scope on this node.
#[derive(Default)]
pub(crate) struct Caches {
    /// Held while a cache is opened and while a peer is added or removed. A new cache therefore learns of each
    /// connected peer exactly once: when it is opened, or from `peer_up`.
    registry: Mutex<Registry>,
    open: RwLock<VecMap<String, Arc<HostedCache>>>,
    renewer: Arc<Renewer>,
    /// Locked only by the scope's timer, before any other lock.
    balance: Mutex<balance::BalanceCheck>,
}

/// The state that opening a cache must read consistently.
#[derive(Default)]
struct Registry {
    /// The send queues of the connected peers.
    links: VecMap<Peer, Arc<Outbound>>,
    /// The names of the caches that this incarnation has closed.
    closed: Vec<String>,
    stopped: bool,
}

/// The size of the chunks in which a batch is sent to one partition.
pub(crate) const BATCH_BYTES: usize = 512 << 10;
/// The maximum number of caches that one incarnation of a scope may open.
const MAX_CACHES: usize = 1024;

/// Returns the maximum size of a cache message on this transport, or an error if its frames are too small for
/// the cache's options.
fn max_message_len(config: &CacheConfig, max_frame: usize) -> Result<usize, CacheError> {
    let frame = ("max_frame of the transport", max_frame);
    let max_message = max_frame.saturating_sub(outbound::FRAME_OVERHEAD);
    let why = "a frame must fit the largest message plus 256 KiB of other messages batched with it";
    at_most(("max_record_len + 256 KiB", config.max_record_len + outbound::FRAME_OVERHEAD), frame, why)?;
    // Doubled, because the node names in a chunk may be longer than its data.
    let chunks = config.chunk_bytes.saturating_mul(2);
    at_most(("2 * chunk_bytes + 256 KiB", chunks + outbound::FRAME_OVERHEAD), frame, why)?;
    let minimum = ("the minimum frame size of a cache", BATCH_BYTES + outbound::FRAME_OVERHEAD);
    at_most(minimum, frame, "batches are sent in chunks of 512 KiB")?;
    Ok(max_message)
}

/// The queues to flush after a burst of incoming frames, so that the responses to the whole burst share frames.
#[derive(Default)]
struct PendingFlushes(shards::Destinations);

impl PendingFlushes {
    fn add(&mut self, destinations: shards::Destinations) {
        for (peer, link) in destinations {
            if !self.0.iter().any(|(_, known)| Arc::ptr_eq(known, &link)) {
                self.0.push((peer, link));
            }
        }
    }

    fn flush(self, driver: &Driver) {
        for (peer, link) in &self.0 {
            link.flush(driver, peer);
        }
    }
}

impl Caches {
    /// Returns the open caches, sorted by name.
    pub(crate) fn all(&self) -> Vec<Arc<HostedCache>> {
        self.open.read().values().cloned().collect()
    }

    /// Returns the open cache of this name.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<HostedCache>> {
        self.open.read().get(name).cloned()
    }

    /// Opens a cache, or returns it if it is already open with the same options.
    pub(crate) fn open(
        &self,
        driver: &Arc<Driver>,
        mut config: CacheConfig,
    ) -> Result<Arc<HostedCache>, CacheError> {
        config.adapt_to(&driver.config, driver.link_access.times());
        let registry = self.registry.lock();
        if registry.stopped || driver.is_stopped() {
            return Err(CacheError::Stopped);
        }
        if let Some(open) = self.get(&config.name) {
            let Some((option, open, given)) = open.config.difference(&config) else { return Ok(open) };
            return Err(CacheError::AlreadyOpen {
                name: config.name,
                option: option.to_string(),
                open,
                given,
            });
        }
        if registry.closed.contains(&config.name) {
            return Err(CacheError::Closed { name: config.name });
        }
        if driver.node.with_published(|published| published.draining) {
            return Err(CacheError::Draining);
        }
        let opened = self.open.read().len() + registry.closed.len();
        if opened >= MAX_CACHES {
            return Err(CacheError::TooLarge {
                what: "the number of caches of a scope".into(),
                given: opened as u64 + 1,
                max: MAX_CACHES as u64,
                option: "this release".into(),
            });
        }
        let max_message = max_message_len(&config, driver.carrier.max_frame())?;
        let config = Arc::new(config);
        let hosted = Arc::new(HostedCache::new(config, max_message, self.renewer.clone(), driver));
        let effects = hosted.open(driver, &registry.links);
        self.open.write().insert(hosted.config.name.clone(), hosted.clone());
        drop(registry);
        let (what, name) = hosted.kind.describe(&hosted.name);
        input::warn_if_padded(what, name);
        let cache = hosted.clone();
        driver.spawn_lasting("cache timer", move |driver| cache.clone().run_timer(driver));
        effects.carry_out(driver, &hosted);
        Ok(hosted)
    }

    /// Closes one cache. If it took part in its cluster, its name cannot be opened again in this incarnation: peers
    /// would take the new instance for the old one, and rely on replication state that it no longer has.
    pub(crate) fn close_one(&self, driver: &Driver, hosted: &HostedCache) {
        let name = &hosted.config.name;
        let mut registry = self.registry.lock();
        // `hosted` may be an earlier, closed instance of a cache that has since been opened again.
        let is_open = self.get(name).is_some_and(|open| std::ptr::eq(&*open, hosted));
        if is_open {
            self.open.write().remove(name);
            registry.closed.push(name.clone());
        }
        drop(registry);
        let took_part = hosted.close(driver);
        // Release the name only now, so that the next instance's `Hello` follows this one's `Bye`.
        if is_open && !took_part {
            self.registry.lock().closed.retain(|closed| closed != name);
        }
    }

    /// Handles one incoming frame. The caller flushes the responses, together with those to other frames.
    fn handle_frame(&self, driver: &Driver, from: &Peer, frame: &Frame, flushes: &mut PendingFlushes) {
        let head = match wire::decode_cache(frame) {
            Ok(head) => head,
            Err(error) => return driver.decode_errors.ignore_frame(from, error),
        };
        let (CacheHead::Messages { cache: name } | CacheHead::NotOpen { cache: name }) = &head;
        let Some(hosted) = self.get(name).or_else(|| self.reply_not_open(driver, from, &head)) else {
            return;
        };
        hosted.stats.frames_in.add(1);
        if let CacheHead::NotOpen { .. } = head {
            return hosted.handle_not_open(driver, from);
        }
        let expanded = compression::expand(&frame.body);
        let Ok(Ok(body)) = expanded.as_deref().map(|bytes| Body::new(bytes, shards::SHARDS)) else {
            hosted.stats.frames_ignored.add(1);
            return driver.decode_errors.ignore_frame(from, WireError::Malformed);
        };
        let skipped = hosted.handle_messages(driver, from, body, flushes);
        if skipped > 0 {
            hosted.stats.messages_skipped.add(skipped);
            driver.decode_errors.log_once(from, WireError::UnknownCacheMessage);
        }
    }

    /// Tells the peer that the cache is not open. If it has been opened meanwhile, returns it instead: its
    /// `Hello` is then on the way, and a `NotOpen` must not follow that. Both use the control lane, which keeps
    /// their order.
    fn reply_not_open(
        &self,
        driver: &Driver,
        from: &Peer,
        head: &CacheHead<&str>,
    ) -> Option<Arc<HostedCache>> {
        // Never reply to a `NotOpen`, or two nodes would exchange them forever.
        let CacheHead::Messages { cache } = head else { return None };
        if !NAME_LEN.contains(&cache.len()) {
            // No cache can have this name, so no peer awaits a reply, which would also repeat the oversized
            // name.
            driver.decode_errors.ignore_frame(from, WireError::Malformed);
            return None;
        }
        let registry = self.registry.lock();
        if let Some(open) = self.get(cache) {
            return Some(open);
        }
        let link = registry.links.get(from).cloned()?;
        link.push_not_open(Lane::Control, (*cache).into());
        drop(registry);
        link.flush(driver, from);
        None
    }
}

impl Extension for Caches {
    fn peer_up(&self, driver: &Arc<Driver>, session: &Arc<Session>) {
        let link = Arc::new(Outbound::new(session.zone().cloned(), session.capabilities()));
        let sender = link.clone();
        let renewer = self.renewer.clone();
        renewer.update(driver, |renewals| renewals.handle_peer_up(&session.peer));
        session.spawn(driver, "cache sender", move |driver, session| {
            let sender = sender.clone();
            let renewer = renewer.clone();
            async move {
                tokio::join!(sender.run(&driver, &session), renewer.run(&driver, &session.peer));
            }
        });
        let mut registry = self.registry.lock();
        let previous = registry.links.insert(session.peer.clone(), link.clone());
        let caches = self.all();
        drop(registry);
        if let Some(previous) = previous {
            previous.end();
        }
        for hosted in &caches {
            hosted.peer_up(driver, &session.peer, &link);
        }
    }

    fn peer_down(&self, driver: &Driver, peer: &Peer) {
        let mut registry = self.registry.lock();
        let link = registry.links.remove(peer);
        let caches = self.all();
        drop(registry);
        if let Some(link) = link {
            link.end();
        }
        for hosted in &caches {
            hosted.peer_down(driver, peer);
        }
        self.renewer.update(driver, |renewals| renewals.handle_peer_down(peer));
    }

    fn suspicion_changed(&self, _driver: &Driver) {
        // A suspect peer, whose link is up but silent, affects only readiness, so waking its waiters is enough.
        for hosted in &self.all() {
            hosted.events.changed.notify_waiters();
        }
    }

    fn view_changed(&self, driver: &Driver) {
        // Under the lock, so that a cache that is being opened either reads this view or is in `caches`.
        let registry = self.registry.lock();
        let caches = self.all();
        drop(registry);
        for hosted in &caches {
            hosted.view_changed(driver);
        }
    }

    fn tick(&self, driver: &Driver) {
        self.balance.lock().check(driver, self);
    }

    fn cache_frames(&self, driver: &Driver, from: &Peer, frames: &[Frame]) -> bool {
        let mut flushes = PendingFlushes::default();
        for frame in frames {
            self.handle_frame(driver, from, frame, &mut flushes);
        }
        flushes.flush(driver);
        true
    }

    fn drain(&self, driver: &Driver, _timeout: Duration) {
        for hosted in &self.all() {
            hosted.drain(driver);
        }
    }

    /// Adds to `state` the caches for which a drain must still wait, and those whose data no node can take over. That
    /// data includes deletes that the absent side of a network split may lack.
    fn hand_over(&self, state: &mut HandOver) {
        for hosted in self.all() {
            let owes_deletes = !state.absent.is_empty() && hosted.has_unmerged_deletes();
            if hosted.is_drained() && !owes_deletes {
                continue;
            }
            state.pending.push(hosted.config.name.clone());
            if owes_deletes || hosted.has_no_taker() {
                state.without_taker.push(hosted.config.name.clone());
            }
        }
    }

    /// Resumes the stalled partitions of every cache, on an operator's decision to give up the absent nodes.
    fn accept_loss(&self, driver: &Driver) {
        for hosted in self.all() {
            if let Err(error) = hosted.accept_all_losses(driver) {
                tracing::warn!(scope = driver.scope, cache = &*hosted.name, %error, "could not accept the loss");
            }
        }
    }

    fn check_health(&self, driver: &Driver, check: HealthCheck, reasons: &mut Vec<Reason>) {
        for hosted in self.all() {
            reasons.extend(hosted.health.check(driver, &hosted, check));
        }
    }

    fn awaited_nodes(&self) -> Vec<Peer> {
        self.all()
            .iter()
            .flat_map(|hosted| hosted.inspect_all(|node| node.awaited_nodes()))
            .flatten()
            .collect()
    }

    fn awaits_own_vote(&self) -> bool {
        self.all().iter().any(|hosted| hosted.inspect_all(|node| node.awaits_own_vote()).contains(&true))
    }

    fn close(&self, driver: &Driver) {
        let mut registry = self.registry.lock();
        registry.stopped = true;
        let all = std::mem::take(&mut *self.open.write());
        drop(registry);
        for hosted in all.into_values() {
            hosted.close(driver);
        }
    }
}
