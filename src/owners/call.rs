//! The calling side: finding a key's owner, and repeating a call for as long as it has certainly not run.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::config::calls_name;
use super::host::{self, Host, connection};
use super::rules::Mutation;
use super::wire::{Answer, CallHead, Control, MAX_KEY_LEN, Outcome};
use super::{CallError, Services};
use crate::Muster;
use crate::cache::{PartitionId, Term};
use crate::driver::Driver;
use crate::muster::FOREVER;
use crate::requests::wire::{decode, encode};
use crate::requests::{self, Request, RequestError};
use crate::types::{NodeId, Peer};

/// The range of the pause between two attempts, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(100);
/// The time that one node gets to name an owner.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of farewells that are remembered. Each is needed only until its node has stopped.
const MAX_FAREWELLS: usize = 1024;

/// The knowledge of a scope's callers.
#[derive(Default)]
pub(super) struct Routes {
    /// By the name of a service that this node does not serve.
    hints: HashMap<String, Hints>,
    /// The services that no longer run calls, each with the number of the connection to its node.
    farewells: VecDeque<(Bytes, u32)>,
}

struct Hints {
    /// The node that has answered last.
    informant: NodeId,
    partitions: u32,
    owners: HashMap<PartitionId, Location>,
}

/// An owner, and a node that has a link to it.
type Location = (Peer, Option<Peer>);

/// Sends a call to `peer`, once. Returns its reply, or [`CallError::NoOwner`] if the call has certainly not run.
async fn send_to(
    driver: &Arc<Driver>,
    service: &str,
    peer: &Peer,
    body: &[u8],
    timeout: Duration,
) -> Result<Bytes, CallError> {
    let slot = match connection(driver, peer) {
        Some((slot, false)) => Some(slot),
        None if peer == driver.node.me() => None,
        // If the node is dead, the call would end in doubt.
        Some((_, true)) | None => return Err(CallError::NoOwner),
    };
    let has_retired = |services: &Services| {
        services.routes.lock().farewells.iter().any(|(name, at)| name == service && Some(*at) == slot)
    };
    match requests::request(driver, &peer.node, calls_name(service), body, timeout).await {
        Err(RequestError::NoSuchHandler { .. } | RequestError::NoSuchNode { .. }) => Err(CallError::NoOwner),
        Err(RequestError::NodeLost { .. }) if driver.extension().is_some_and(has_retired) => {
            Err(CallError::NoOwner)
        }
        result => result.map_err(CallError::Request),
    }
}

impl Host {
    /// Relays a call, and returns the reply to it.
    pub(super) async fn forward(&self, to: &Peer, call: &[u8], timeout: Duration) -> Bytes {
        let outcome = match send_to(&self.driver, &self.config.name, to, call, timeout).await {
            Ok(reply) => return reply,
            Err(CallError::Request(RequestError::Busy { .. })) => Outcome::Busy,
            Err(error) if error.may_have_run() => Outcome::InDoubt,
            Err(_) => Outcome::NotOwner,
        };
        encode(&outcome, b"")
    }
}

impl Routes {
    pub(super) fn handle_farewell(&mut self, driver: &Driver, request: &Request) {
        let slot = driver.node.with_published(|published| {
            published.connected.iter().find(|it| it.peer.node == request.from).map(|it| it.slot)
        });
        self.farewells
            .extend(slot.filter(|_| request.payload.len() <= 255).map(|it| (request.payload.clone(), it)));
        if self.farewells.len() > MAX_FAREWELLS {
            self.farewells.pop_front();
        }
    }
}

struct Outgoing<'a> {
    driver: &'a Arc<Driver>,
    services: &'a Services,
    host: Option<Arc<Host>>,
    service: &'a str,
    hash: u64,
    body: Bytes,
    deadline: Instant,
}

impl Outgoing<'_> {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the presumed owner. A node that does not serve asks its peers, on the first attempt only if it must.
    async fn locate(&self, is_first: bool) -> Result<Option<Location>, CallError> {
        if let Some(host) = self.host.as_ref().filter(|host| !host.table.lock().facts().excluded) {
            return Ok(host.locate(self.hash));
        }
        let known = self.services.routes.lock().hints.get(self.service).map(|hints| {
            let owner = hints.owners.get(&PartitionId::of_hash(self.hash, hints.partitions));
            (hints.informant.clone(), owner.cloned())
        });
        let informant = match known {
            Some((_, Some(owner))) if is_first => return Ok(Some(owner)),
            known => known.map(|(informant, _)| informant),
        };
        let mut peers = self.driver.node.with_published(|published| published.connected.to_vec());
        peers.sort_by_key(|it| (it.suspect, Some(&it.peer.node) != informant.as_ref()));
        // A node that is still starting, or is cut off, may just not have reached the servers.
        let mut may_be_served = !self.driver.obstacles().is_empty() || !self.driver.absent_peers().is_empty();
        for node in peers.into_iter().map(|it| it.peer.node) {
            let (locate, limit) = (Control::Locate { hash: self.hash }, LOCATE_TIMEOUT.min(self.time_left()));
            match host::ask(self.driver, self.service, &node, &locate, limit).await {
                Ok((Answer::Located { partitions, owner: Some(owner), relay }, _)) => {
                    let owner = (owner, relay);
                    let mut routes = self.services.routes.lock();
                    let known = routes.hints.remove(self.service).filter(|it| it.partitions == partitions);
                    let mut owners = known.map(|it| it.owners).unwrap_or_default();
                    owners.insert(PartitionId::of_hash(self.hash, partitions), owner.clone());
                    routes.hints.insert(self.service.into(), Hints { informant: node, partitions, owners });
                    return Ok(Some(owner));
                }
                Err(RequestError::NoSuchHandler { .. }) => {}
                Ok(_) | Err(_) => may_be_served = true,
            }
        }
        if may_be_served { Ok(None) } else { Err(CallError::NotServed { service: self.service.into() }) }
    }

    /// Sends the call once, through the relay if this node has no link to the owner.
    async fn attempt(&self, (owner, relay): Location) -> Result<Bytes, CallError> {
        let (driver, timeout, node) = (self.driver, self.time_left(), owner.node.clone());
        let reply = match relay.filter(|relay| {
            relay != driver.node.me() && owner != *driver.node.me() && connection(driver, &owner).is_none()
        }) {
            Some(relay) => {
                let body = encode(&CallHead::Forward { to: owner, timeout }, &self.body);
                send_to(driver, self.service, &relay, &body, timeout).await
            }
            None => send_to(driver, self.service, &owner, &self.body, timeout).await,
        };
        let retries = self.host.as_ref().is_some_and(|host| host.config.rules.breaks(Mutation::RetryInDoubt));
        if retries && matches!(reply, Err(CallError::Request(RequestError::NodeLost { .. }))) {
            return Err(CallError::NoOwner);
        }
        match decode(&reply?) {
            Some((Outcome::InDoubt, _)) => Err(RequestError::NodeLost { node }.into()),
            Some((Outcome::Replied, reply)) => Ok(reply),
            Some((Outcome::NotOwner, _)) => Err(CallError::NoOwner),
            Some((Outcome::Busy, _)) => Err(RequestError::Busy { node }.into()),
            Some((Outcome::Panicked, _)) => Err(RequestError::Panicked { node }.into()),
            Some((Outcome::Cancelled, _)) => Err(CallError::Cancelled { node }),
            Some((Outcome::ReplyTooLarge, _)) | None => Err(RequestError::BadReply { node }.into()),
        }
    }

    async fn send(&self) -> Result<Bytes, CallError> {
        let mut back_off = MIN_BACK_OFF;
        loop {
            if self.driver.is_stopped() {
                return Err(RequestError::Stopped.into());
            }
            let result = match self.locate(back_off == MIN_BACK_OFF).await? {
                Some(owner) => self.attempt(owner).await,
                None => Err(CallError::NoOwner),
            };
            let next = Instant::now() + back_off;
            match result {
                Err(CallError::NoOwner | CallError::Request(RequestError::Busy { .. }))
                    if next < self.deadline => {}
                result => return result,
            }
            sleep_until(next).await;
            back_off = MAX_BACK_OFF.min(2 * back_off);
        }
    }
}

impl Muster {
    /// Runs a call on the owner of `key` in a [partitioned service](crate::guide::owners), and returns its reply.
    ///
    /// This node need not serve it. The call waits, for up to `timeout` in all, while the partition is handed over,
    /// has no owner or has a full queue. It never runs twice. Concurrent calls have no order.
    ///
    /// # Errors
    /// Returns a [`CallError`], which tells whether the handler [may have run](CallError::may_have_run).
    ///
    /// # Cancel safety
    /// If the future is dropped, the handler may still run.
    pub async fn call_owner(
        &self,
        service: &str,
        key: impl Into<Term>,
        payload: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let (driver, key, payload) = (self.driver(), key.into(), payload.into());
        key.check()?;
        if key.encoded_len() > MAX_KEY_LEN {
            return Err(CallError::KeyTooLong { given: key.encoded_len() });
        }
        let (given, max) = (payload.len(), driver.config.max_payload_len);
        if given > max {
            return Err(RequestError::PayloadTooLarge { given, max }.into());
        }
        let services = driver.extension::<Services>().ok_or(RequestError::Stopped)?;
        let (host, hash) = (services.host(service), key.stable_hash());
        let body = encode(&CallHead::Run { from: driver.node.me().node.clone(), key }, &payload);
        let deadline = Instant::now() + timeout.min(FOREVER);
        Outgoing { driver, services, host, service, hash, body, deadline }.send().await
    }
}
