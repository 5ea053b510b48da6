//! A model of the kubelet, the StatefulSet and Deployment controllers, and the DNS of a headless service. Its pods start
//! and stop as `examples/server.rs` does.

use std::time::Duration;

use muster_router::cache::{Cache, CacheConfig};
use muster_router::owners::Serving;
use muster_router::transport::memory::Network;
use muster_router::{Muster, record};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::manifest::{Controller, Manifest, Probe};
use crate::support::WATCHDOG;

const TICK: Duration = Duration::from_millis(250);
/// The time from the end of a process until its replacement runs.
const RESTART_TIME: Duration = Duration::from_secs(1);
/// The timeout that the example gives `graceful_shutdown`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The application of a revision.
#[derive(Default)]
pub(super) struct Image {
    revision: usize,
    pub(super) caches: Vec<CacheConfig>,
    /// The cache into which a pod puts its name at its start. The first pod's put waits for the second.
    pub(super) put_at_start: Option<&'static str>,
    pub(super) serve: Option<fn(&Muster) -> Serving>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Failure {
    /// The kubelet has killed this pod after its startup probe, its liveness probe or its grace period.
    Killed(String),
    TimedOut,
}

struct Pod {
    muster: Muster,
    caches: Vec<Cache>,
    _serving: Option<Serving>,
    revision: usize,
    startup: Prober,
    readiness: Prober,
    liveness: Prober,
    started: bool,
    ready_since: Option<Instant>,
    /// The time of SIGTERM, and the task that returns whether the drain finished.
    terminating: Option<(Instant, JoinHandle<bool>)>,
}

struct Prober {
    probe: Probe,
    due: Instant,
    failures: u32,
}

impl Prober {
    fn new(probe: &Probe) -> Self {
        Self { probe: probe.clone(), due: Instant::now(), failures: 0 }
    }

    /// Probes if the period is over. Returns true on a success, and false at the failure threshold.
    fn poll(&mut self, server: &Muster) -> Option<bool> {
        if Instant::now() < self.due {
            return None;
        }
        self.due = Instant::now() + self.probe.period;
        let passed = self.probe.passes(&server.health());
        self.failures = if passed { 0 } else { self.failures + 1 };
        (passed || self.failures >= self.probe.failure_threshold).then_some(passed)
    }
}

impl Pod {
    /// Runs the probes that are due, and returns false if the kubelet kills the pod. The others wait for the startup
    /// probe, which never runs again once it has passed.
    fn probe(&mut self) -> bool {
        let server = &self.muster;
        if !self.started {
            match self.startup.poll(server) {
                Some(true) => self.started = true,
                result => return result.is_none(),
            }
        }
        if let Some(ready) = self.readiness.poll(server) {
            self.ready_since = ready.then(|| self.ready_since.unwrap_or_else(Instant::now));
        }
        self.liveness.poll(server) != Some(false)
    }

    fn is_available(&self, min_ready: Duration) -> bool {
        self.terminating.is_none() && self.ready_since.is_some_and(|since| since.elapsed() >= min_ready)
    }

    /// Sends SIGTERM.
    fn terminate(&mut self, stop_delay: Duration) {
        let muster = self.muster.clone();
        let task = tokio::spawn(async move {
            sleep(stop_delay).await;
            muster.graceful_shutdown(DRAIN_TIMEOUT).await.is_ok()
        });
        self.terminating = Some((Instant::now(), task));
    }
}

/// A pod's name, and its process or the time at which that starts.
struct Slot {
    name: String,
    state: State,
}

enum State {
    Running(Box<Pod>),
    StartsAt(Instant),
    /// The pod of a Deployment has ended, and its name is not used again.
    Deleted,
}

/// The pods of a StatefulSet or a Deployment. Methods refer to a pod by its index, which is a StatefulSet's ordinal.
pub(super) struct Workload {
    manifest: Manifest,
    network: Network,
    image: Image,
    slots: Vec<Slot>,
    pods_created: usize,
    /// Two pods that cannot connect, until one of them is replaced.
    broken_link: Option<[String; 2]>,
    pub(super) unfinished_drains: usize,
}

impl Workload {
    pub(super) fn new(manifest: Manifest) -> Self {
        let network = Network::with_seed(1);
        network.delay("*", "*", Duration::from_millis(1)..Duration::from_millis(3));
        let mut workload = Self {
            manifest,
            network,
            image: Image::default(),
            slots: Vec::new(),
            pods_created: 0,
            broken_link: None,
            unfinished_drains: 0,
        };
        for index in 0..workload.manifest.replicas {
            // Images are pulled at different speeds.
            workload.create_pod(RESTART_TIME * 3 * index as u32);
        }
        workload
    }

    pub(super) fn name(&self, index: usize) -> &str {
        &self.slots[index].name
    }

    pub(super) fn muster(&self, index: usize) -> &Muster {
        &self.pod(index).unwrap().muster
    }

    pub(super) fn cache(&self, index: usize, name: &str) -> &Cache {
        self.pod(index).unwrap().caches.iter().find(|cache| cache.name() == name).unwrap()
    }

    fn pod(&self, index: usize) -> Option<&Pod> {
        match &self.slots[index].state {
            State::Running(pod) => Some(pod),
            State::StartsAt(_) | State::Deleted => None,
        }
    }

    fn is_available(&self, index: usize) -> bool {
        self.pod(index).is_some_and(|pod| pod.is_available(self.manifest.min_ready))
    }

    fn is_outdated(&self, index: usize) -> bool {
        self.pod(index).is_some_and(|pod| pod.revision != self.image.revision)
    }

    fn is_terminating(&self, index: usize) -> bool {
        self.pod(index).is_some_and(|pod| pod.terminating.is_some())
    }

    fn is_done(&self, index: usize) -> bool {
        self.is_available(index) && !self.is_outdated(index)
    }

    /// Changes the image, and runs until every pod has it and is available.
    pub(super) async fn apply(&mut self, change: impl FnOnce(&mut Image)) -> Result<(), Failure> {
        change(&mut self.image);
        self.image.revision += 1;
        self.run().await
    }

    pub(super) fn break_link(&mut self, ends: [usize; 2]) {
        let names = ends.map(|index| self.name(index).to_owned());
        self.network.cut(&names[0], &names[1]);
        self.broken_link = Some(names);
    }

    /// Ends pods together with their machines, so that a Deployment replaces them under new names.
    pub(super) async fn crash(&mut self, indices: &[usize]) {
        for &index in indices {
            self.network.crash(self.name(index));
        }
        for &index in indices {
            self.muster(index).shutdown().await;
            self.end_pod(index);
        }
    }

    /// Runs until every pod has the image and is available.
    pub(super) async fn run(&mut self) -> Result<(), Failure> {
        let Probe { period, failure_threshold, .. } = self.manifest.startup;
        let per_pod = period * failure_threshold + self.manifest.grace_period;
        let deadline = Instant::now() + per_pod * self.manifest.replicas as u32;
        while !(0..self.slots.len()).all(|index| self.is_done(index)) {
            if Instant::now() > deadline {
                return Err(Failure::TimedOut);
            }
            for index in 0..self.slots.len() {
                self.run_kubelet(index).await?;
            }
            self.slots.retain(|slot| !matches!(slot.state, State::Deleted));
            self.resolve_seeds();
            match self.manifest.controller {
                Controller::StatefulSet { .. } => self.run_stateful_set(),
                Controller::Deployment { max_surge, max_unavailable } => {
                    self.run_deployment(max_surge, max_unavailable)
                }
            }
            sleep(TICK).await;
        }
        Ok(())
    }

    async fn run_kubelet(&mut self, index: usize) -> Result<(), Failure> {
        let is_ordered = self.manifest.controller == Controller::StatefulSet { parallel: false };
        let may_start = !is_ordered || (0..index).all(|lower| self.is_available(lower));
        let survives = match &mut self.slots[index].state {
            State::StartsAt(time) => {
                if may_start && *time <= Instant::now() {
                    self.start(index).await;
                }
                true
            }
            State::Running(pod) => match &mut pod.terminating {
                None => pod.probe(),
                Some((_, task)) if task.is_finished() => {
                    self.unfinished_drains += usize::from(!task.await.unwrap());
                    self.end_pod(index);
                    true
                }
                Some((since, _)) => since.elapsed() < self.manifest.grace_period,
            },
            State::Deleted => true,
        };
        if survives { Ok(()) } else { Err(Failure::Killed(self.name(index).to_owned())) }
    }

    /// Deletes the highest pod of an old revision, once all above it are new and available.
    fn run_stateful_set(&mut self) {
        let Some(next) = (0..self.slots.len()).rfind(|index| !self.is_done(*index)) else { return };
        if self.is_outdated(next) && !self.is_terminating(next) {
            self.terminate(next);
        }
    }

    /// Adds new pods and deletes old ones within the two limits. As in Kubernetes, a terminating pod does not count, so
    /// the rollout continues while that pod drains.
    fn run_deployment(&mut self, max_surge: usize, max_unavailable: usize) {
        let replicas = self.manifest.replicas;
        let counted: Vec<usize> =
            (0..self.slots.len()).filter(|index| !self.is_terminating(*index)).collect();
        let outdated: Vec<usize> = counted.iter().copied().filter(|index| self.is_outdated(*index)).collect();
        let available = counted.iter().filter(|index| self.is_available(**index)).count();
        let updated = counted.len() - outdated.len();
        if updated < replicas && counted.len() < replicas + max_surge {
            self.create_pod(RESTART_TIME);
        }
        if available + max_unavailable > replicas && !outdated.is_empty() {
            self.terminate(outdated[0]);
        }
    }

    fn create_pod(&mut self, delay: Duration) {
        let name = match self.manifest.controller {
            Controller::StatefulSet { .. } => format!("chat-{}", self.pods_created),
            // Generated names do not sort by age. That matters because the lowest name breaks a tie of voters.
            Controller::Deployment { .. } => {
                format!("chat-{:05x}", (self.pods_created + 1) * 0x9e377 % 0x10_0000)
            }
        };
        self.pods_created += 1;
        self.slots.push(Slot { name, state: State::StartsAt(Instant::now() + delay) });
    }

    fn terminate(&mut self, index: usize) {
        if let State::Running(pod) = &mut self.slots[index].state {
            pod.terminate(self.manifest.stop_delay);
        }
    }

    fn end_pod(&mut self, index: usize) {
        let name = self.name(index).to_owned();
        self.broken_link.take_if(|ends| ends.contains(&name));
        self.slots[index].state = match self.manifest.controller {
            Controller::StatefulSet { .. } => State::StartsAt(Instant::now() + RESTART_TIME),
            Controller::Deployment { .. } => State::Deleted,
        };
    }

    fn is_in_dns(&self, index: usize) -> bool {
        self.manifest.publish_not_ready_addresses
            || self.pod(index).is_some_and(|pod| pod.is_available(Duration::ZERO))
    }

    fn is_broken(&self, one: usize, other: usize) -> bool {
        let Some(ends) = &self.broken_link else { return false };
        ends.contains(&self.slots[one].name) && ends.contains(&self.slots[other].name)
    }

    /// Lets two pods connect once either can resolve the other's name. Their link outlasts the record.
    fn resolve_seeds(&self) {
        for listed in (0..self.slots.len()).filter(|index| self.is_in_dns(*index)) {
            for other in 0..self.slots.len() {
                if other != listed && !self.is_broken(listed, other) {
                    self.network.heal(self.name(listed), self.name(other));
                }
            }
        }
    }

    async fn start(&mut self, index: usize) {
        let name = self.name(index).to_owned();
        for other in (0..self.slots.len()).filter(|other| *other != index && !self.is_in_dns(*other)) {
            self.network.cut(&name, self.name(other));
        }
        // On TCP, a pod waits for two of its three seeds, and for a peer if it is the only seed.
        let builder = Muster::builder("rooms").min_nodes(2);
        let muster = builder.transport(self.network.node(name.clone())).start().await.unwrap();
        let mut caches = Vec::new();
        for config in &self.image.caches {
            caches.push(muster.cache(config.clone()).await.unwrap());
        }
        let first_put = caches.iter().find(|cache| Some(cache.name()) == self.image.put_at_start).cloned();
        if let Some(cache) = first_put {
            let timeout = muster_router::cache::CallOptions::new().timeout(WATCHDOG);
            tokio::spawn(async move { cache.with(timeout).put(record![name, "started"]).await.unwrap() });
        }
        self.slots[index].state = State::Running(Box::new(Pod {
            _serving: self.image.serve.map(|serve| serve(&muster)),
            muster,
            caches,
            revision: self.image.revision,
            startup: Prober::new(&self.manifest.startup),
            readiness: Prober::new(&self.manifest.readiness),
            liveness: Prober::new(&self.manifest.liveness),
            started: false,
            ready_since: None,
            terminating: None,
        }));
    }
}
