//! A model of the kubelet, the StatefulSet controller and the DNS of a headless service. Its pods start and stop as
//! `examples/server.rs` does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_router::cache::{Cache, CacheConfig};
use muster_router::transport::memory::Network;
use muster_router::{Muster, record};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::manifest::{Manifest, Probe};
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
    /// The cache into which a pod puts its name before it listens.
    pub(super) put_at_start: Option<&'static str>,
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
    listening: Arc<AtomicBool>,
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
    fn poll(&mut self, server: Option<&Muster>) -> Option<bool> {
        if Instant::now() < self.due {
            return None;
        }
        self.due = Instant::now() + self.probe.period;
        let passed = server.is_some_and(|muster| self.probe.passes(&muster.health()));
        self.failures = if passed { 0 } else { self.failures + 1 };
        (passed || self.failures >= self.probe.failure_threshold).then_some(passed)
    }
}

impl Pod {
    /// Runs the probes that are due, and returns false if the kubelet kills the pod. The others wait for the startup
    /// probe, which never runs again once it has passed.
    fn probe(&mut self) -> bool {
        let server = self.listening.load(Ordering::Relaxed).then_some(&self.muster);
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
}

enum Slot {
    Running(Box<Pod>),
    StartsAt(Instant),
}

pub(super) struct StatefulSet {
    manifest: Manifest,
    network: Network,
    image: Image,
    slots: Vec<Slot>,
    /// Two pods that cannot connect, until one of them is replaced.
    broken_link: Option<[usize; 2]>,
    pub(super) unfinished_drains: usize,
}

fn name(ordinal: usize) -> String {
    format!("chat-{ordinal}")
}

impl StatefulSet {
    pub(super) fn new(manifest: Manifest) -> Self {
        let network = Network::with_seed(1);
        network.delay("*", "*", Duration::from_millis(1)..Duration::from_millis(3));
        // Images are pulled at different speeds.
        let start = |ordinal: usize| Slot::StartsAt(Instant::now() + RESTART_TIME * 3 * ordinal as u32);
        let slots = (0..manifest.replicas).map(start).collect();
        Self { manifest, network, image: Image::default(), slots, broken_link: None, unfinished_drains: 0 }
    }

    pub(super) fn muster(&self, ordinal: usize) -> &Muster {
        &self.pod(ordinal).unwrap().muster
    }

    pub(super) fn cache(&self, ordinal: usize, name: &str) -> &Cache {
        self.pod(ordinal).unwrap().caches.iter().find(|cache| cache.name() == name).unwrap()
    }

    fn pod(&self, ordinal: usize) -> Option<&Pod> {
        match &self.slots[ordinal] {
            Slot::Running(pod) => Some(pod),
            Slot::StartsAt(_) => None,
        }
    }

    fn is_available(&self, ordinal: usize) -> bool {
        self.pod(ordinal).is_some_and(|pod| pod.is_available(self.manifest.min_ready))
    }

    fn is_done(&self, ordinal: usize) -> bool {
        self.is_available(ordinal) && self.pod(ordinal).is_some_and(|pod| pod.revision == self.image.revision)
    }

    /// Changes the image, and runs until every pod has it and is available.
    pub(super) async fn apply(&mut self, change: impl FnOnce(&mut Image)) -> Result<(), Failure> {
        change(&mut self.image);
        self.image.revision += 1;
        self.run().await
    }

    pub(super) fn break_link(&mut self, ends: [usize; 2]) {
        self.broken_link = Some(ends);
        self.network.cut(&name(ends[0]), &name(ends[1]));
    }

    pub(super) async fn crash(&mut self, ordinals: &[usize]) {
        ordinals.iter().for_each(|ordinal| self.network.crash(&name(*ordinal)));
        for &ordinal in ordinals {
            self.muster(ordinal).shutdown().await;
            self.slots[ordinal] = Slot::StartsAt(Instant::now() + RESTART_TIME);
        }
    }

    /// Runs until every pod has the image and is available.
    pub(super) async fn run(&mut self) -> Result<(), Failure> {
        let Probe { period, failure_threshold, .. } = self.manifest.startup;
        let per_pod = period * failure_threshold + self.manifest.grace_period;
        let deadline = Instant::now() + per_pod * self.slots.len() as u32;
        while !(0..self.slots.len()).all(|ordinal| self.is_done(ordinal)) {
            if Instant::now() > deadline {
                return Err(Failure::TimedOut);
            }
            for ordinal in 0..self.slots.len() {
                self.run_kubelet(ordinal).await?;
            }
            self.resolve_seeds();
            self.run_controller();
            sleep(TICK).await;
        }
        Ok(())
    }

    async fn run_kubelet(&mut self, ordinal: usize) -> Result<(), Failure> {
        let may_start = self.manifest.parallel || (0..ordinal).all(|lower| self.is_available(lower));
        let survives = match &mut self.slots[ordinal] {
            Slot::StartsAt(time) => {
                if may_start && *time <= Instant::now() {
                    self.start(ordinal).await;
                }
                true
            }
            Slot::Running(pod) => match &mut pod.terminating {
                None => pod.probe(),
                Some((_, task)) if task.is_finished() => {
                    self.unfinished_drains += usize::from(!task.await.unwrap());
                    self.slots[ordinal] = Slot::StartsAt(Instant::now() + RESTART_TIME);
                    true
                }
                Some((since, _)) => since.elapsed() < self.manifest.grace_period,
            },
        };
        if survives { Ok(()) } else { Err(Failure::Killed(name(ordinal))) }
    }

    /// Deletes the highest pod of an old revision, once all above it are new and available.
    fn run_controller(&mut self) {
        let Some(next) = (0..self.slots.len()).rfind(|ordinal| !self.is_done(*ordinal)) else { return };
        let Slot::Running(pod) = &mut self.slots[next] else { return };
        if pod.revision != self.image.revision && pod.terminating.is_none() {
            let (muster, delay) = (pod.muster.clone(), self.manifest.stop_delay);
            let task = tokio::spawn(async move {
                sleep(delay).await;
                muster.graceful_shutdown(DRAIN_TIMEOUT).await.is_ok()
            });
            pod.terminating = Some((Instant::now(), task));
        }
    }

    fn is_in_dns(&self, ordinal: usize) -> bool {
        self.manifest.publish_not_ready_addresses
            || self.pod(ordinal).is_some_and(|pod| pod.is_available(Duration::ZERO))
    }

    /// Lets two pods connect once either can resolve the other's name. Their link outlasts the record.
    fn resolve_seeds(&self) {
        for listed in (0..self.slots.len()).filter(|ordinal| self.is_in_dns(*ordinal)) {
            let is_broken =
                |other| self.broken_link.is_some_and(|it| it == [listed, other] || it == [other, listed]);
            for other in (0..self.slots.len()).filter(|other| *other != listed && !is_broken(*other)) {
                self.network.heal(&name(listed), &name(other));
            }
        }
    }

    async fn start(&mut self, ordinal: usize) {
        self.broken_link.take_if(|ends| ends.contains(&ordinal));
        for other in (0..self.slots.len()).filter(|other| *other != ordinal && !self.is_in_dns(*other)) {
            self.network.cut(&name(ordinal), &name(other));
        }
        let builder = Muster::builder("rooms").min_nodes(self.manifest.min_nodes);
        let muster = builder.transport(self.network.node(name(ordinal))).start().await.unwrap();
        let mut caches = Vec::new();
        for config in &self.image.caches {
            caches.push(muster.cache(config.clone()).await.unwrap());
        }
        let first_put = caches.iter().find(|cache| Some(cache.name()) == self.image.put_at_start).cloned();
        let (scope, listening) = (muster.clone(), Arc::new(AtomicBool::new(first_put.is_none())));
        if let Some(cache) = first_put {
            let listening = listening.clone();
            tokio::spawn(async move {
                scope.until_ready(WATCHDOG).await.unwrap();
                cache.put(record![name(ordinal), "started"]).await.unwrap();
                listening.store(true, Ordering::Relaxed);
            });
        }
        self.slots[ordinal] = Slot::Running(Box::new(Pod {
            muster,
            caches,
            listening,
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
