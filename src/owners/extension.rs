//! The part that a scope's services take in its life cycle: their start, their retirement and the drain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::call::Routes;
use super::config::{calls_name, control_name};
use super::host::Host;
use super::partition::{self, Queue};
use super::roster::Roster;
use super::rules::Mutation;
use super::table::Table;
use super::{Service, ServiceConfig, ServiceError};
use crate::cache::CacheError;
use crate::cache::driver::Caches;
use crate::config::ConfigError;
use crate::driver::Driver;
use crate::driver::extension::{Extension, HandOver};
use crate::driver::readiness::Reason;
use crate::requests::{self, Handler, Request, ServeError};
use crate::sync::Mutex;

/// The handler to which a node sends the name of a service that it has retired from.
pub(super) const FAREWELL: &str = "muster.owners";
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(2);

/// The services of one scope.
#[derive(Default)]
pub(crate) struct Services {
    state: Mutex<State>,
    pub(super) routes: Arc<Mutex<Routes>>,
}

#[derive(Default)]
struct State {
    /// A retired host stays: it is still a member, and may have states that nobody has taken yet.
    hosts: BTreeMap<String, Arc<Host>>,
    handlers: Vec<Handler>,
    tasks: JoinSet<()>,
}

impl Services {
    pub(super) fn host(&self, name: &str) -> Option<Arc<Host>> {
        self.state.lock().hosts.get(name).cloned()
    }

    pub(super) fn serve(
        driver: &Arc<Driver>,
        config: ServiceConfig,
        service: impl Service,
    ) -> Result<Arc<Host>, ServiceError> {
        config.validate()?;
        let (services, caches) =
            driver.extension::<Self>().zip(driver.extension::<Caches>()).ok_or(CacheError::Stopped)?;
        let name = config.name.clone();
        if services.host(&name).is_some() {
            return Err(ServiceError::AlreadyServed { name });
        }
        let find = |cache: &String| {
            caches.get(cache).filter(|it| it.config.partitions == config.partitions).ok_or_else(|| {
                let allowed =
                    format!("a cache that is open on this node, with {} partitions", config.partitions);
                ConfigError::OutOfRange { option: "placed_with", given: format!("{cache:?}"), allowed }
            })
        };
        let host = Arc::new(Host {
            placement: config.placement.as_ref().map(find).transpose()?,
            cache: caches.open(driver, config.cache_config())?,
            driver: driver.clone(),
            roster: Mutex::new(Roster::new(driver.node.me().clone(), &config)),
            roster_changed: Default::default(),
            ownership_deadline: Default::default(),
            table: Mutex::new(Table::new(driver.node.me().clone(), config.clone())),
            queues: (0..config.partitions).map(|_| Queue::default()).collect(),
            retired: AtomicBool::new(false),
            config,
        });
        let (answering, called) = (host.clone(), host.clone());
        let control = move |request| answering.clone().answer(request);
        let control = requests::serve(driver, control_name(&name), usize::MAX, control)?;
        let calls = move |request| called.clone().serve_call(request);
        let calls = requests::serve(driver, calls_name(&name), usize::MAX, calls)?;

        let mut state = services.state.lock();
        if driver.is_stopped() {
            return Err(ServeError::Stopped.into());
        }
        state.hosts.insert(name, host.clone());
        state.handlers.push(control);
        state.tasks.spawn_on(host.clone().watch(), &driver.runtime);
        state.tasks.spawn_on(run(host.clone(), Arc::new(service), calls), &driver.runtime);
        Ok(host)
    }
}

/// Runs the partitions until this node drains and has released them, and then tells every connected node.
async fn run<S: Service>(host: Arc<Host>, service: Arc<S>, calls: Handler) {
    let mut tasks = JoinSet::new();
    for partition in 0..host.config.partitions {
        tasks.spawn(partition::run(host.clone(), service.clone(), partition));
    }
    while tasks.join_next().await.is_some() {}
    // The farewell follows the last reply on each link. A call that is open after it has not run, so its caller can
    // repeat it if this node stops first.
    calls.finish().await;
    for session in
        host.driver.sessions().into_iter().filter(|_| !host.config.rules.breaks(Mutation::NoFarewell))
    {
        let host = host.clone();
        tasks.spawn(async move {
            let (node, name) = (&session.peer.node, host.config.name.as_bytes());
            drop(requests::request(&host.driver, node, FAREWELL.into(), name, FAREWELL_TIMEOUT).await);
        });
    }
    while tasks.join_next().await.is_some() {}
    host.retired.store(true, Ordering::Release);
    host.driver.pulse.notify_waiters();
}

impl Extension for Services {
    fn start(&self, driver: &Arc<Driver>) {
        let (routes, scope) = (self.routes.clone(), Arc::downgrade(driver));
        let farewell = move |request: Request| {
            scope.upgrade().inspect(|driver| routes.lock().handle_farewell(driver, &request));
            std::future::ready(Bytes::new())
        };
        let handler = requests::serve(driver, FAREWELL.into(), 0, farewell);
        self.state.lock().handlers.extend(handler);
    }

    fn hand_over(&self, state: &mut HandOver) {
        for (name, host) in &self.state.lock().hosts {
            state.empty_caches.push(control_name(name));
            let is_needed = host.roster.lock().is_needed_for_majority();
            let (table, is_retired) = (host.table.lock(), host.retired.load(Ordering::Acquire));
            if !is_retired || is_needed || table.has_parked() || table.is_needed_as_relay() {
                let name = format!("service {name}");
                let is_last = is_retired && table.facts().complete && !table.facts().has_taker;
                state.without_taker.extend(is_last.then(|| name.clone()));
                state.pending.push(name);
            }
        }
    }

    fn accept_loss(&self, _driver: &Driver) {
        self.state.lock().hosts.values().for_each(|host| host.accept_loss());
    }

    fn check_started(&self, _driver: &Driver, reasons: &mut Vec<Reason>) {
        for (name, host) in &self.state.lock().hosts {
            let partitions = u32::try_from(host.table.lock().failing()).unwrap_or(u32::MAX);
            reasons
                .extend((partitions > 0).then(|| Reason::AcquireFails { service: name.clone(), partitions }));
        }
    }

    fn check_restart(&self, _driver: &Driver, reasons: &mut Vec<Reason>) {
        for (name, host) in &self.state.lock().hosts {
            let is_needed = host.roster.lock().is_needed_for_majority();
            reasons.extend(is_needed.then(|| Reason::CacheNoSpareVoter { cache: control_name(name) }));
            if host.config.require_majority && host.roster.lock().is_minority() {
                reasons.push(Reason::ServiceMinority { service: name.clone() });
            }
        }
    }

    fn close(&self, _driver: &Driver) {
        // Dropping it aborts the tasks.
        let state = std::mem::take(&mut *self.state.lock());
        drop(state);
    }
}
