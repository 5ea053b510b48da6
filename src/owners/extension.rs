//! The part that a scope's services take in its life cycle: their start, their retirement and the drain.
//!
//! A host that retires sends its farewell to every connected node, so that callers know that their unanswered calls
//! have not run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::host::Host;
use super::kept::{KEPT, Notices};
use super::name::{Flavor, ServiceName};
use super::routes::Routes;
use super::rules::Mutation;
use super::stats::Sample;
use super::tenant::{Tenant, serve_call};
use super::watcher::Watcher;
use super::{ServiceConfig, ServiceError, Serving, partition, receipt};
use crate::cache::CacheError;
use crate::cache::driver::Caches;
use crate::config::ConfigError;
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver, HealthCheck, Losses};
use crate::driver::gather::gather;
use crate::driver::readiness::Reason;
use crate::requests::{self, Handler, Request, ServeError};
use crate::runtime::sync::Mutex;
use crate::types::{Peer, VecMap};

/// The handler to which a node sends the name of a service that it has retired from.
pub(super) const FAREWELL: &str = "muster.owners";
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a draining node checks whether its last actors have stopped.
const STOP_POLL: Duration = Duration::from_millis(10);

/// The services of one scope.
#[derive(Default)]
pub(crate) struct Services {
    state: Mutex<State>,
    pub(super) routes: Arc<Mutex<Routes>>,
    pub(super) notices: Arc<Notices>,
    last_call_number: AtomicU64,
}

#[derive(Default)]
struct State {
    /// A retired host stays: it is still a member, and may have states that no other node has taken yet.
    hosts: VecMap<ServiceName, Arc<Host>>,
    /// [`Tenant::runs`] of each host.
    runs: VecMap<ServiceName, Box<dyn Fn(u32) -> bool + Send>>,
    handlers: Vec<Handler>,
    tasks: JoinSet<()>,
}

impl Services {
    pub(super) fn host(&self, name: &ServiceName) -> Option<Arc<Host>> {
        self.state.lock().hosts.get(name).cloned()
    }

    /// Returns `true` if all serving nodes drain, and this one has yet to claim again a partition of actors that it had
    /// released. It needs the partition to stop those actors in order.
    pub(crate) fn must_reclaim(&self) -> bool {
        self.state.lock().hosts.values().any(|host| host.table.lock().must_reclaim())
    }

    /// Returns a number above that of every earlier call of this node. Sequencers and mailboxes order calls by it.
    pub(super) fn next_call_number(&self) -> u64 {
        self.last_call_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the metrics of each service that this node calls or serves.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        let mut samples: Vec<Sample> = self.routes.lock().samples().collect();
        for (name, host) in &self.state.lock().hosts {
            let partitions = host.table.lock().owned();
            samples.push(Sample::Server { name: name.clone(), stats: host.stats.clone(), partitions });
        }
        samples
    }

    /// Adds a reason for each service with partitions that are placed on this node and fail to start, or have yet to.
    fn check_started(&self, reasons: &mut Vec<Reason>) {
        let state = self.state.lock();
        for (name, host) in &state.hosts {
            let share = host.table.lock().facts().share.clone();
            let failing = host.failures.lock().count_failing(&share);
            if failing > 0 {
                let partitions = u32::try_from(failing).unwrap_or(u32::MAX);
                let service = name.text.to_string();
                reasons.push(match name.flavor {
                    Flavor::Partitions => Reason::AcquireFails { service, partitions },
                    Flavor::Actors => Reason::ActorsFail { service, partitions },
                });
            } else if state.runs.get(name).is_some_and(|runs| !runs_share(host, runs)) {
                reasons.push(Reason::ServiceMoving { service: name.text.to_string() });
            }
        }
    }

    /// Adds a reason for each service that lacks its majority, or would without this node.
    fn check_restart(&self, reasons: &mut Vec<Reason>) {
        for (name, host) in &self.state.lock().hosts {
            let is_needed = host.roster.lock().is_needed_for_majority();
            if is_needed {
                reasons.push(Reason::CacheNoSpareVoter { cache: name.control() });
            }
            reasons.extend(check_majority(host));
        }
    }

    /// Starts to serve on this node: opens the cache that tracks the serving nodes, registers the request handlers, and
    /// spawns the service's tasks.
    pub(crate) fn serve<T: Tenant>(
        driver: &Arc<Driver>,
        mut config: ServiceConfig,
        create_tenant: impl FnOnce(Arc<Host>) -> T,
    ) -> Result<Serving, ServiceError> {
        config.validate()?;
        config.node_accepts_replacements = driver.config.accept_replacements;
        let services = driver.extension::<Self>().ok_or(CacheError::Stopped)?;
        let caches = driver.extension::<Caches>().ok_or(CacheError::Stopped)?;
        let name = config.name.clone();
        if services.host(&name).is_some() {
            return Err(ServiceError::AlreadyServed { name: name.text.into() });
        }
        let find = |cache: &String| {
            caches.get(cache).filter(|open| open.config.partitions == config.partitions).ok_or_else(|| {
                let allowed =
                    format!("a cache that is open on this node, with {} partitions", config.partitions);
                ConfigError::OutOfRange { option: "placed_with", given: format!("{cache:?}"), allowed }
            })
        };
        let placement = config.placement.as_ref().map(find).transpose()?;
        let cache = caches.open(driver, config.cache_config())?;
        let host = Arc::new(Host::new(driver, config, cache, placement));
        let tenant = Arc::new(create_tenant(host.clone()));
        // A retired host still answers, but must not keep the application's code alive.
        let control = {
            let host = host.clone();
            let tenant = Arc::downgrade(&tenant);
            move |request| host.clone().answer(tenant.clone(), request)
        };
        let control = requests::serve(driver, name.control(), usize::MAX, control)?;
        let calls = {
            let host = host.clone();
            let tenant = tenant.clone();
            move |request| serve_call(&host, &tenant, &request)
        };
        let calls = requests::serve(driver, name.calls(), usize::MAX, calls)?;

        let mut state = services.state.lock();
        if driver.is_stopped() {
            return Err(ServeError::Stopped.into());
        }
        state.hosts.insert(name.clone(), host.clone());
        let weak = Arc::downgrade(&tenant);
        let runs = move |partition| weak.upgrade().is_none_or(|tenant| tenant.runs(partition));
        state.runs.insert(name.clone(), Box::new(runs));
        state.handlers.push(control);
        state.tasks.spawn_on(Watcher::new(host.clone()).run(), &driver.runtime);
        for partition in 0..host.config.partitions {
            state.tasks.spawn_on(receipt::collect(host.clone(), partition), &driver.runtime);
        }
        state.tasks.spawn_on(run(host.clone(), tenant, calls), &driver.runtime);
        Ok(Serving { host: Arc::downgrade(&host), name: name.text.into() })
    }
}

/// Returns `true` if the tenant `runs` all partitions of this node, except one that moves for a test.
fn runs_share(host: &Host, runs: impl Fn(u32) -> bool) -> bool {
    let tested = host.failures.lock().tested(host.driver.now());
    let Some(share) = host.table.lock().share_to_run() else { return false };
    share.into_iter().all(|partition| tested == Some(partition) || runs(partition))
}

/// Runs the partitions until this node drains and has released them, and then tells every connected node.
async fn run<T: Tenant>(host: Arc<Host>, tenant: Arc<T>, calls: Handler) {
    let mut tasks = JoinSet::new();
    for partition in 0..host.config.partitions {
        tasks.spawn(partition::run(host.clone(), tenant.clone(), partition));
    }
    while tasks.join_next().await.is_some() {}
    while host.table.lock().leaving_actors().has_stopping() {
        sleep(STOP_POLL).await;
    }
    // The farewell follows the last reply on each link. A call that is open after it has not run, so its caller can
    // repeat it if this node stops first.
    calls.finish().await;
    if !host.config.rules.breaks(Mutation::NoFarewell) {
        say_farewell(&host).await;
    }
    host.retired.store(true, Ordering::Release);
    host.driver.pulse.notify_waiters();
}

/// Tells every connected node that this one has retired from the service. Failures are ignored.
async fn say_farewell(host: &Arc<Host>) {
    let answers = gather(&host.driver.runtime, host.driver.sessions(), |session| {
        let host = host.clone();
        let node = session.peer.node.clone();
        async move {
            let name = host.config.name.farewell().into();
            requests::request(&host.driver, &node, FAREWELL.into(), name, FAREWELL_TIMEOUT).await
        }
    });
    answers.await;
}

/// Fails if the service lacks the majority that it requires.
fn check_majority(host: &Host) -> Option<Reason> {
    let awaits_scope = host.table.lock().awaits_scope();
    let lacks_majority = awaits_scope || (host.config.needs_majority() && host.roster.lock().is_minority());
    lacks_majority.then(|| Reason::ServiceMinority { service: host.config.name.text.to_string() })
}

impl Extension for Services {
    fn start(&self, driver: &Arc<Driver>) {
        let routes = self.routes.clone();
        let scope = Arc::downgrade(driver);
        let farewell = move |request: Request| {
            if let Some(driver) = scope.upgrade() {
                routes.lock().handle_farewell(&driver, &request);
            }
            std::future::ready(Bytes::new())
        };
        let handler = requests::serve(driver, FAREWELL.into(), 0, farewell);
        self.state.lock().handlers.extend(handler);

        let notices = self.notices.clone();
        let kept = move |request| {
            notices.handle_notice(request);
            std::future::ready(Bytes::new())
        };
        let handler = requests::serve(driver, KEPT.into(), 0, kept);
        self.state.lock().handlers.extend(handler);
    }

    fn peer_down(&self, _driver: &Driver, _peer: &Peer) {
        self.routes.lock().handle_peer_down();
    }

    fn drain(&self, _driver: &Driver, timeout: Duration) {
        for host in self.state.lock().hosts.values() {
            host.handle_drain(timeout);
        }
    }

    fn take_losses(&self, losses: &mut Losses) {
        for host in self.state.lock().hosts.values() {
            losses.states += host.unreported_losses.swap(0, Ordering::AcqRel);
        }
    }

    /// Tells a drain which services it must still wait for, and how many states would be lost if this node stopped now.
    fn hand_over(&self, state: &mut HandOver) {
        for (name, host) in &self.state.lock().hosts {
            state.empty_caches.push(name.control());
            let is_needed = host.roster.lock().is_needed_for_majority();
            let table = host.table.lock();
            let is_retired = host.retired.load(Ordering::Acquire);
            // The last serving node has no successor. States that were released in time do not count as lost, because a
            // complete drain would discard them too.
            let discards = table.is_last() && !table.is_cut_off();
            state.states += match (name.flavor, discards) {
                (Flavor::Partitions, true) | (Flavor::Actors, false) => host.stats.states.get(),
                (Flavor::Partitions, false) => host.stats.states.get() + table.unfetched(),
                (Flavor::Actors, true) => host.stats.actors.get(),
            };
            let has_states = table.has_parked() || table.lacks_receipt();
            if !is_retired || is_needed || has_states || table.is_needed_as_bridge() {
                let name = format!("service {}", name.text);
                let is_last = is_retired && table.facts().complete && !table.facts().has_taker;
                if is_last {
                    state.without_taker.push(name.clone());
                }
                state.pending.push(name);
            }
        }
    }

    fn accept_loss(&self, _driver: &Driver) {
        for host in self.state.lock().hosts.values() {
            host.accept_loss();
        }
    }

    fn check_health(&self, _driver: &Driver, check: HealthCheck, reasons: &mut Vec<Reason>) {
        match check {
            HealthCheck::Started => self.check_started(reasons),
            HealthCheck::SafeToRestart => self.check_restart(reasons),
            HealthCheck::Majority => {
                reasons.extend(self.state.lock().hosts.values().filter_map(|host| check_majority(host)));
            }
            HealthCheck::Serving => {}
        }
    }

    fn awaited_nodes(&self) -> Vec<Peer> {
        let state = self.state.lock();
        let waiting = state.hosts.values().filter(|host| check_majority(host).is_some());
        waiting.flat_map(|host| host.table.lock().facts().missing.clone()).collect()
    }

    fn awaits_own_vote(&self) -> bool {
        self.state.lock().hosts.values().any(|host| host.roster.lock().awaits_own_vote())
    }

    fn close(&self, _driver: &Driver) {
        // Dropping it aborts the tasks.
        let state = std::mem::take(&mut *self.state.lock());
        drop(state);
    }
}
