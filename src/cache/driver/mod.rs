//! The caches of a scope, driven: who is open, which peers they hear of, and what arrives for them.
//!
//! ```text
//!  Cache ──begin──▶ Hosted ─┬─ shard 0: lock, CacheNode ──effects──▶ After ─┬─▶ Outbound of a peer ─▶ transport
//!  frames, peers, view ──▶  ├─ shard 1                     (under no lock) ├─▶ whoever waits for an answer
//!  timer ─────────────────▶ └─ ...                                         └─▶ events
//! ```
//!
//! Locks, in this order: the list of open caches, one shard, the queue to one peer. None is held while frames are
//! sent, while answers wake their waiters, and while a user's code runs.

mod events;
mod health;
mod outbound;
mod shards;
mod stats;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::cache::config::NAME_LEN;
use crate::cache::node::codec::body::Body;
use crate::cache::{CacheConfig, CacheError};
use crate::config::at_most;
use crate::driver::extension::{Extension, HandOver};
use crate::driver::readiness::Reason;
use crate::driver::session::Session;
use crate::driver::{Driver, random_seed};
use crate::sync::{Mutex, RwLock};
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capabilities;
use crate::wire::{CacheHead, WireError};

pub use events::CacheEvents;
pub(crate) use events::report;
use outbound::Outbound;
pub(crate) use shards::{Answer, Begun, Hosted};
pub use stats::CacheStats;
pub(crate) use turns::Turn;

/// The caches of one scope on this node.
#[derive(Default)]
pub(crate) struct Caches {
    /// Held while a cache is opened, and while it is written down that a peer has come or gone: so a new cache hears of
    /// each peer that is up from its opener or by its arrival, never twice and never not at all.
    life: Mutex<Life>,
    open: RwLock<BTreeMap<String, Arc<Hosted>>>,
}

#[derive(Default)]
struct Life {
    up: BTreeMap<Peer, Arc<Outbound>>,
    /// Names of caches that were closed on this node in this life.
    closed: Vec<String>,
    stopped: bool,
}

/// How many bytes of a batch go to one partition at a time.
pub(crate) const BATCH_BYTES: usize = 512 << 10;
/// How many caches may be opened in one life of a scope.
const MAX_CACHES: usize = 1024;

/// How many bytes one message of a cache may have with this transport, if it can carry all that the options allow.
fn largest_message(config: &CacheConfig, max_frame: usize) -> Result<usize, CacheError> {
    let frame = ("max_frame of the transport", max_frame);
    let room = max_frame.saturating_sub(outbound::FRAME_REST);
    let why = "a frame must fit the largest message plus 256 KiB of other messages batched with it";
    at_most(("max_record_len + 256 KiB", config.max_record_len + outbound::FRAME_REST), frame, why)?;
    // names of nodes may be longer than the data
    let chunks = config.chunk_bytes.saturating_mul(2);
    at_most(("2 * chunk_bytes + 256 KiB", chunks + outbound::FRAME_REST), frame, why)?;
    let pieces = ("the minimum frame size of a cache", BATCH_BYTES + outbound::FRAME_REST);
    at_most(pieces, frame, "batches are sent in chunks of 512 KiB")?;
    Ok(room)
}

/// The peers to whom something is to be said when a burst of frames has been taken in: so what follows from all of them
/// travels together.
#[derive(Default)]
struct Late(Vec<(Peer, Arc<Outbound>)>);

impl Late {
    fn add(&mut self, sends: shards::Sends) {
        for (peer, link) in sends {
            if !self.0.iter().any(|(_, known)| Arc::ptr_eq(known, &link)) {
                self.0.push((peer, link));
            }
        }
    }

    fn carry_out(self, driver: &Driver) {
        self.0.iter().for_each(|(peer, link)| link.flush(driver, peer));
    }
}

impl Caches {
    /// Those that are open, in the order of their names.
    pub(crate) fn all(&self) -> Vec<Arc<Hosted>> {
        self.open.read().values().cloned().collect()
    }

    /// The cache of this name.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<Hosted>> {
        self.open.read().get(name).cloned()
    }
}

impl Caches {
    /// Opens a cache, or gives the one that is open with the same options.
    pub(crate) fn open(&self, driver: &Arc<Driver>, config: CacheConfig) -> Result<Arc<Hosted>, CacheError> {
        let life = self.life.lock();
        if life.stopped || driver.is_stopped() {
            return Err(CacheError::Stopped);
        }
        if let Some(open) = self.get(&config.name) {
            let Some((option, open, given)) = open.config.difference(&config) else { return Ok(open) };
            let (name, option) = (config.name, option.to_string());
            return Err(CacheError::AlreadyOpen { name, option, open, given });
        }
        if life.closed.contains(&config.name) {
            return Err(CacheError::Closed { name: config.name });
        }
        if driver.node.with_published(|published| published.draining) {
            return Err(CacheError::Draining);
        }
        let opened = self.open.read().len() + life.closed.len();
        if opened >= MAX_CACHES {
            let (what, option) = ("the number of caches of a scope".into(), "this release".into());
            let (given, max) = (opened as u64 + 1, MAX_CACHES as u64);
            return Err(CacheError::TooLarge { what, given, max, option });
        }
        let max_message = largest_message(&config, driver.carrier.max_frame())?;
        let config = Arc::new(config);
        let hosted = Arc::new(Hosted::new(
            config,
            max_message,
            driver.node.me(),
            random_seed(),
            driver.now(),
            driver.started_at(),
        ));
        let first_words = hosted.open(driver, &life.up);
        self.open.write().insert(hosted.config.name.clone(), hosted.clone());
        drop(life);
        let timed = hosted.clone();
        driver.spawn_lasting("cache timer", move |driver| timed.clone().keep_time(driver));
        first_words.carry_out(driver, &hosted);
        Ok(hosted)
    }

    /// Closes one cache. If it took part in its cluster, its name cannot be opened again in this incarnation:
    /// peers would take the new instance, which has forgotten its promises, for the old one.
    pub(crate) fn close_one(&self, driver: &Driver, hosted: &Hosted) {
        let name = &hosted.config.name;
        let mut life = self.life.lock();
        // The handle may belong to an earlier opening of this name.
        let is_open = self.get(name).is_some_and(|open| std::ptr::eq(&*open, hosted));
        if is_open {
            self.open.write().remove(name);
            life.closed.push(name.clone());
        }
        drop(life);
        let took_part = hosted.close(driver);
        // Only now, so that the next opening's `Hello` follows this one's `Bye`.
        if is_open && !took_part {
            self.life.lock().closed.retain(|closed| closed != name);
        }
    }

    /// What is to be sent for it is the caller's to send, with what follows from other frames.
    fn frame(&self, driver: &Driver, from: &Peer, head: &CacheHead, body: &Bytes, late: &mut Late) {
        let (CacheHead::Messages { cache: name } | CacheHead::NotOpen { cache: name }) = head;
        let Some(hosted) = self.get(name).or_else(|| self.not_open(driver, from, head)) else {
            return;
        };
        hosted.stats.frames_in.add(1);
        match head {
            CacheHead::NotOpen { .. } => hosted.not_open(driver, from),
            CacheHead::Messages { .. } => match Body::new(body, shards::SHARDS) {
                Ok(body) => {
                    let skipped = hosted.messages(driver, from, body, late);
                    if skipped > 0 {
                        hosted.stats.messages_skipped.add(skipped);
                        driver.log_once(from, WireError::UnknownCacheMessage);
                    }
                }
                Err(_) => {
                    hosted.stats.frames_ignored.add(1);
                    driver.ignore(from, WireError::Malformed);
                }
            },
        }
    }

    /// Says so, unless the cache has been opened meanwhile: then its own first words are on the way, and this one
    /// must not come after them. On the control lane, as those are.
    fn not_open(&self, driver: &Driver, from: &Peer, head: &CacheHead) -> Option<Arc<Hosted>> {
        // an answer to it would be answered
        let CacheHead::Messages { cache } = head else { return None };
        if !NAME_LEN.contains(&cache.len()) {
            // of no cache: nobody waits for an answer, and it would be as long
            driver.ignore(from, WireError::Malformed);
            return None;
        }
        let life = self.life.lock();
        if let Some(open) = self.get(cache) {
            return Some(open);
        }
        let link = life.up.get(from).cloned()?;
        link.push_not_open(Lane::Control, cache.clone());
        drop(life);
        link.flush(driver, from);
        None
    }
}

impl Extension for Caches {
    fn peer_up(&self, driver: &Arc<Driver>, session: &Arc<Session>) {
        let link = Arc::<Outbound>::default();
        let sender = link.clone();
        session.spawn(driver, "cache sender", move |driver, session| {
            let sender = sender.clone();
            async move { sender.run(&driver, &session).await }
        });
        let mut life = self.life.lock();
        let earlier = life.up.insert(session.peer.clone(), link.clone());
        let caches = self.all();
        drop(life);
        if let Some(earlier) = earlier {
            earlier.end();
        }
        caches.iter().for_each(|hosted| hosted.peer_up(driver, &session.peer, &link));
    }

    fn capabilities_learned(&self, driver: &Arc<Driver>, session: &Arc<Session>, learned: Capabilities) {
        // Under the lock, so that a cache that is being opened either reads them or is in the list.
        let life = self.life.lock();
        let Some(link) = life.up.get(&session.peer) else { return };
        link.capabilities.get_or_init(|| learned);
        let caches = self.all();
        drop(life);
        caches.iter().for_each(|hosted| hosted.capabilities_learned(driver, &session.peer, learned));
    }

    fn peer_down(&self, driver: &Driver, peer: &Peer) {
        let mut life = self.life.lock();
        let link = life.up.remove(peer);
        let caches = self.all();
        drop(life);
        if let Some(link) = link {
            link.end();
        }
        caches.iter().for_each(|hosted| hosted.peer_down(driver, peer));
    }

    fn suspicion_changed(&self, _driver: &Driver) {
        // Suspicion affects only readiness.
        self.all().iter().for_each(|hosted| hosted.events.changed.notify_waiters());
    }

    fn view_changed(&self, driver: &Driver) {
        // Under the lock, so that a cache that is being opened either reads this view or is in the list.
        let life = self.life.lock();
        let caches = self.all();
        drop(life);
        caches.iter().for_each(|hosted| hosted.view(driver));
    }

    fn cache_frames(&self, driver: &Driver, from: &Peer, frames: &mut Vec<(CacheHead, Bytes)>) {
        let mut late = Late::default();
        frames.drain(..).for_each(|(head, body)| self.frame(driver, from, &head, &body, &mut late));
        late.carry_out(driver);
    }

    fn drain(&self, driver: &Driver) {
        self.all().iter().for_each(|hosted| hosted.drain(driver));
    }

    fn hand_over(&self, state: &mut HandOver) {
        for hosted in self.all().iter().filter(|hosted| !hosted.is_drained()) {
            state.pending.push(hosted.config.name.clone());
            if hosted.has_no_taker() {
                state.without_taker.push(hosted.config.name.clone());
            }
        }
    }

    fn check_serving(&self, driver: &Driver, reasons: &mut Vec<Reason>) {
        reasons.extend(self.all().iter().filter_map(|hosted| hosted.check_serving(driver)));
    }

    fn check_restart(&self, driver: &Driver, reasons: &mut Vec<Reason>) {
        reasons.extend(self.all().iter().filter_map(|hosted| hosted.check_restart(driver)));
    }

    fn close(&self, driver: &Driver) {
        let mut life = self.life.lock();
        life.stopped = true;
        let all = std::mem::take(&mut *self.open.write());
        drop(life);
        for hosted in all.into_values() {
            hosted.close(driver);
        }
    }
}
