//! The state that a scope's calls to each service share, and the search for an owner from a node that does not serve
//! it.
//!
//! A call that a node has not answered by its farewell has not run, and can be sent again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::budget::Budget;
use super::host;
use super::lookups::{Location, Lookups};
use super::name::ServiceName;
use super::sequencer::Sequencers;
use super::stats::Sample;
use super::wire::{Answer, Control};
use crate::cache::PartitionId;
use crate::driver::Driver;
use crate::driver::readiness::Reason;
use crate::requests::handlers::BUDGET_BYTES;
use crate::requests::{Outcomes, Request, RequestError};
use crate::runtime::sync::Mutex;
use crate::types::sort::sort_by_key;
use crate::types::{NodeId, VecMap};

/// The time that one node gets to name an owner.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of farewells that are remembered. Each is needed only until its node has stopped.
const MAX_FAREWELLS: usize = 1024;
/// For how long after a node has gone it may be restarting, and about to serve a name that this node has never called.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(60);
/// The bytes of calls that this node may have open at one owner. The rest of the owner's budget is for replies, and
/// for calls that time out there a little later.
const IN_FLIGHT_BYTES: usize = BUDGET_BYTES / 4 * 3;
/// The bytes of undelivered one-way messages that this node may hold for one service.
const OUTBOX_BYTES: usize = 64 << 20;

/// The result of asking the peers for an owner.
pub(super) enum Search {
    Found(Location),
    NoOwner,
    NotServed,
}

/// A node's notice that it has retired from a service, and runs no more of its calls.
struct Farewell {
    /// Names the service; see [`ServiceName::farewell`].
    payload: Bytes,
    /// The number of the connection on which the notice came.
    slot: u32,
}

/// The state of a scope's calls to all services.
#[derive(Default)]
pub(super) struct Routes {
    clients: VecMap<ServiceName, Arc<Client>>,
    /// Oldest first.
    farewells: VecDeque<Farewell>,
    /// When a peer last went down.
    last_departure: Option<Instant>,
}

impl Routes {
    /// Returns the state that this node's calls to the service share, and creates it on first use.
    ///
    /// It also drops the unused state of names that no node has served, so that misspelt names take no memory.
    pub(super) fn client(&mut self, name: &ServiceName) -> Arc<Client> {
        if let Some(client) = self.clients.get(name) {
            return client.clone();
        }
        self.clients.retain(|_, client| client.was_served() || Arc::strong_count(client) > 1);
        self.clients.entry(name.clone()).or_insert_with(|| Arc::new(Client::new(name.clone()))).clone()
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = Sample> {
        let served = self.clients.values().filter(|client| client.was_served());
        served
            .map(|client| Sample::Caller { name: client.name.clone(), outcomes: client.outcomes.labelled() })
    }

    /// Returns `true` if the service has said farewell on the connection with this number.
    pub(super) fn has_retired(&self, name: &ServiceName, slot: u32) -> bool {
        let payload = name.farewell();
        self.farewells.iter().any(|farewell| farewell.payload == payload && farewell.slot == slot)
    }

    /// Returns `true` if a peer has gone down within `RESTART_TIME`. A call to a name that no node serves then waits,
    /// in case that peer was its server.
    pub(super) fn may_be_restarting(&self) -> bool {
        self.last_departure.is_some_and(|at| at.elapsed() < RESTART_TIME)
    }

    pub(super) fn handle_peer_down(&mut self) {
        self.last_departure = Some(Instant::now());
    }

    /// Records a farewell under the number of the connection on which it came, so that it does not apply to a later
    /// connection.
    pub(super) fn handle_farewell(&mut self, driver: &Driver, request: &Request) {
        let slot = driver.node.with_published(|published| {
            published.connected.iter().find(|link| link.peer.node == request.from).map(|link| link.slot)
        });
        if let Some(slot) = slot
            && request.payload.len() <= 255
        {
            self.farewells.push_back(Farewell { payload: request.payload.clone(), slot });
        }
        if self.farewells.len() > MAX_FAREWELLS {
            self.farewells.pop_front();
        }
    }
}

/// The owners that peers have named.
struct Hints {
    /// The node that has answered last.
    informant: NodeId,
    partitions: u32,
    owners: VecMap<PartitionId, Location>,
}

/// The state that this node's calls to one service share.
pub(super) struct Client {
    pub(super) name: ServiceName,
    pub(super) sequencers: Arc<Sequencers>,
    pub(super) lookups: Lookups,
    pub(super) outbox: Budget,
    pub(super) outcomes: Outcomes,
    in_flight: Mutex<VecMap<NodeId, Arc<Budget>>>,
    hints: Mutex<Option<Hints>>,
    was_served: AtomicBool,
    /// True if the last search was made in a minority, and found no node that serves with a majority.
    is_cut_off: AtomicBool,
}

impl Client {
    fn new(name: ServiceName) -> Self {
        Self {
            name,
            sequencers: Arc::default(),
            lookups: Lookups::default(),
            outbox: Budget::new(OUTBOX_BYTES),
            outcomes: Outcomes::default(),
            in_flight: Mutex::default(),
            hints: Mutex::default(),
            was_served: AtomicBool::new(false),
            is_cut_off: AtomicBool::new(false),
        }
    }

    /// Returns `true` once a call has found a node that serves the name.
    pub(super) fn was_served(&self) -> bool {
        self.was_served.load(Ordering::Relaxed)
    }

    pub(super) fn handle_served(&self) {
        self.was_served.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    /// Returns the service's number of partitions, once a peer has named an owner.
    pub(super) fn partitions(&self) -> Option<u32> {
        self.hints.lock().as_ref().map(|hints| hints.partitions)
    }

    /// Returns the budget of the calls that are open at `node`.
    pub(super) fn budget_at(&self, node: &NodeId) -> Arc<Budget> {
        let mut budgets = self.in_flight.lock();
        if let Some(budget) = budgets.get(node) {
            return budget.clone();
        }
        budgets.retain(|_, budget| Arc::strong_count(budget) > 1 || !budget.is_unused());
        budgets.entry(node.clone()).or_insert_with(|| Arc::new(Budget::new(IN_FLIGHT_BYTES))).clone()
    }

    /// Returns the owner that a peer has last named for the key with this hash.
    pub(super) fn hint(&self, hash: u64) -> Option<Location> {
        let hints = self.hints.lock();
        let hints = hints.as_ref()?;
        hints.owners.get(&PartitionId::of_hash(hash, hints.partitions)).cloned()
    }

    /// Asks the peers for the owner of the key with this hash.
    pub(super) async fn search(&self, driver: &Arc<Driver>, hash: u64) -> Search {
        let informant = self.hints.lock().as_ref().map(|hints| hints.informant.clone());
        let mut links = driver.node.with_published(|published| published.connected.to_vec());
        // Suspect peers come last, and the peer that answered last time comes first.
        sort_by_key(&mut links, |link| (link.suspect, Some(&link.peer.node) != informant.as_ref()));
        // A node that is still starting, or is cut off, may just not have reached the servers.
        let mut may_be_served = !driver.obstacles().is_empty() || !driver.absent_peers().is_empty();
        let mut has_server = false;
        let mut was_refused = false;
        for node in links.into_iter().map(|link| link.peer.node) {
            match host::ask(driver, &self.name, &node, &Control::Locate { hash }, LOCATE_TIMEOUT).await {
                Ok((Answer::Located { partitions, owner: Some(owner), bridge }, _)) => {
                    let location = Location { owner, bridge };
                    self.remember(node, partitions, hash, location.clone());
                    self.is_cut_off.store(false, Ordering::Relaxed);
                    return Search::Found(location);
                }
                Ok((Answer::Located { .. }, _)) => has_server = true,
                Ok((Answer::Refused, _)) => was_refused = true,
                Err(RequestError::NoSuchHandler { .. }) => {}
                Ok(_) | Err(_) => may_be_served = true,
            }
        }
        // If the absent nodes have all crashed and none serves here, the call waits for a server to restart.
        let is_minority = matches!(driver.majority.minority(), Some(Reason::Minority { .. }));
        let is_cut_off = is_minority && !has_server && (was_refused || driver.has_silent_peers());
        self.is_cut_off.store(is_cut_off, Ordering::Relaxed);
        if has_server || was_refused || may_be_served { Search::NoOwner } else { Search::NotServed }
    }

    /// Caches the owner that `informant` has named. The earlier hints are dropped if the number of partitions has
    /// changed.
    fn remember(&self, informant: NodeId, partitions: u32, hash: u64, location: Location) {
        let mut hints = self.hints.lock();
        let known = hints.take().filter(|hints| hints.partitions == partitions);
        let mut owners = known.map(|hints| hints.owners).unwrap_or_default();
        owners.insert(PartitionId::of_hash(hash, partitions), location);
        *hints = Some(Hints { informant, partitions, owners });
    }
}
