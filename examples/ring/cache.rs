//! A cache that keeps each key on the node that the ring names.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use muster_router::requests::RequestError;
use muster_router::{Event, Events, Muster, MusterBuilder, Peer, Ring, Status};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::Error;

const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
enum Call {
    Get { key: String },
    Put { key: String, value: String },
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Done(Option<String>),
    NotOwner,
}

pub(crate) async fn get(muster: &Muster, key: &str) -> Result<Option<String>, Error> {
    forward(muster, key, Call::Get { key: key.into() }).await
}

pub(crate) async fn put(muster: &Muster, key: &str, value: &str) -> Result<(), Error> {
    forward(muster, key, Call::Put { key: key.into(), value: value.into() }).await?;
    Ok(())
}

/// Sends a call to the node of `key`. Repeats it only while it is certain not to have run.
async fn forward(muster: &Muster, key: &str, call: Call) -> Result<Option<String>, Error> {
    let payload = serde_json::to_vec(&call)?;
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let ring = muster.ring();
        let node = ring.router_for(key).ok_or("this node has stopped")?;
        match muster.request(node, "cache", payload.clone(), TIMEOUT).await {
            Ok(reply) => match serde_json::from_slice(&reply)? {
                Reply::Done(value) => return Ok(value),
                Reply::NotOwner => {}
            },
            Err(RequestError::NoSuchNode { .. } | RequestError::ShuttingDown { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        sleep(Duration::from_millis(10)).await;
    }
    Err("no node has accepted the key".into())
}

/// Starts a node that serves its share of the keys, until it is shut down.
pub(crate) async fn start(node: MusterBuilder) -> Result<Muster, Error> {
    let shard = Arc::new(OnceLock::<Mutex<Shard>>::new());
    let served = shard.clone();
    let node = node.serve("cache", move |request| {
        let reply = serde_json::from_slice(&request.payload).map(|call| match served.get() {
            Some(shard) => shard.lock().handle(call),
            None => Reply::NotOwner, // This node is still starting.
        });
        // A malformed call gets an empty reply, which its caller fails to decode.
        std::future::ready(reply.and_then(|reply| serde_json::to_vec(&reply)).unwrap_or_default())
    });
    let muster = node.start().await?;
    shard.get_or_init(|| Mutex::new(Shard::new(muster.clone())));
    Ok(muster)
}

/// The entries on one node.
struct Shard {
    muster: Muster,
    events: Events,
    /// Every process that this node has been connected to.
    met: HashSet<Peer>,
    entries: HashMap<String, String>,
}

impl Shard {
    fn new(muster: Muster) -> Self {
        let events = muster.events();
        let met = muster.connected().into_iter().collect();
        Self { muster, events, met, entries: HashMap::new() }
    }

    fn handle(&mut self, call: Call) -> Reply {
        match call {
            Call::Get { key } if self.owns(&key) => {
                // After the check, so that every change that led to the checked ring has been applied.
                self.follow_ring();
                Reply::Done(self.entries.get(&key).cloned())
            }
            Call::Get { .. } => Reply::NotOwner,
            Call::Put { key, value } => {
                // Before the check, so that every later change applies to the new entry.
                self.follow_ring();
                if !self.owns(&key) {
                    return Reply::NotOwner;
                }
                self.entries.insert(key, value);
                Reply::Done(None)
            }
        }
    }

    /// Returns true if all nodes that this one reaches agree that the key is here.
    fn owns(&self, key: &str) -> bool {
        let muster = &self.muster;
        // A node that drains would get its old keys back if all the others drained too.
        let is_serving = muster.status() == Status::Ready && !muster.changes().borrow().draining;
        is_serving && muster.ring().router_for(key) == Some(muster.node())
    }

    /// Returns true if a process that connects has been here before, or has run for longer than this one.
    fn was_cut_off(&self, peer: &Peer) -> bool {
        self.met.contains(peer) || peer.incarnation < self.muster.peer().incarnation
    }

    /// Drops the entries that another node may have overwritten since the last call.
    fn follow_ring(&mut self) {
        while let Some(event) = self.events.try_recv() {
            match event {
                // A process that was cut off has served any key meanwhile.
                Event::NodeUp(peer) if self.was_cut_off(&peer) => self.entries.clear(),
                // A new node takes the same keys from this one on any ring, so a ring of the two finds them.
                Event::NodeUp(peer) => {
                    let me = self.muster.node();
                    let pair = Ring::of([me.clone(), peer.node.clone()], self.muster.ring().config());
                    self.entries.retain(|key, _| pair.router_for(key) == Some(me));
                    self.met.insert(peer);
                }
                // Events were lost, so any key may have moved.
                Event::Lagged(_) => {
                    self.entries.clear();
                    self.met.extend(self.muster.connected());
                }
                _ => {}
            }
        }
    }
}
