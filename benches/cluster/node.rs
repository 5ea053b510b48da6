//! The node process: runs the controller's requests one at a time.
//!
//! `MUSTER_BENCH_WORKERS` sets the number of worker threads; the default is one per core.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use muster_router::cache::Cache;
use muster_router::transport::tcp::TcpTransport;
use muster_router::{
    Group, MailboxOptions, Membership, Message, Muster, Overflow, Status, Subscription, TryBroadcastError,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::protocol::*;
use super::{SPIN_WINDOW, cache};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent probe tasks, so that one slow call does not hide the next.
const PROBES: usize = 4;

pub(crate) fn main() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = std::env::var("MUSTER_BENCH_WORKERS").ok().and_then(|count| count.parse().ok());
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(workers.unwrap_or(cores)).enable_all().build().unwrap();
    runtime.block_on(async {
        let (requests, mut incoming) = tokio::sync::mpsc::unbounded_channel();
        std::thread::spawn(move || {
            for line in std::io::stdin().lines().map_while(Result::ok) {
                if requests.send(serde_json::from_str(&line).expect("malformed request")).is_err() {
                    return;
                }
            }
            // Standard input has closed, so the controller is gone.
            std::process::exit(0);
        });
        let mut node = Node::default();
        while let Some(request) = incoming.recv().await {
            let response = node.handle(request).await.unwrap_or_else(Response::Failed);
            let mut line = serde_json::to_vec(&response).unwrap();
            line.push(b'\n');
            let mut out = std::io::stdout();
            out.write_all(&line).and_then(|()| out.flush()).unwrap();
        }
    });
}

/// A started node, with the deliveries that its members have counted or recorded.
#[derive(Clone)]
pub(crate) struct Instance {
    pub(crate) muster: Muster,
    transport: Arc<TcpTransport>,
    pub(crate) counted: Arc<AtomicU64>,
    noted: Arc<Mutex<Vec<(u64, Nanos, Nanos)>>>,
}

#[derive(Default)]
struct Node {
    instance: Option<Instance>,
    members: Vec<Membership>,
    subscriptions: Vec<Subscription>,
    cache: Option<Cache>,
    pace: Option<BackgroundTask<(u64, u64)>>,
    probe: Option<BackgroundTask<ProbeStats>>,
}

/// A background task that runs until its stop flag is set.
struct BackgroundTask<R> {
    stop: Arc<AtomicBool>,
    ended: tokio::task::JoinHandle<R>,
}

impl<R> BackgroundTask<R> {
    async fn end(self) -> Result<R, String> {
        self.stop.store(true, Ordering::SeqCst);
        self.ended.await.map_err(text)
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Node {
    async fn handle(&mut self, request: Request) -> Result<Response, String> {
        if let Request::Start { name, seeds } = request {
            return self.start(name, seeds).await;
        }
        let instance = self.instance.clone().ok_or("the node is not started")?;
        match request {
            Request::Start { .. } | Request::Listen | Request::Pass { .. } => {
                Err("a node does not support this request".into())
            }
            Request::Ready { nodes } => {
                let ready =
                    instance.muster.until(TIMEOUT, |s| s.status == Status::Ready && s.view.len() == nodes);
                ready.await.map_err(|error| format!("{error}\n{}", instance.muster.dump()))?;
                Ok(Response::At(now()))
            }
            Request::Join { groups, members, callers, kind } => {
                let names = group_names(&instance, &groups);
                let count = (names.len() * members) as u64;
                let began = now();
                self.members.extend(join(&instance, names, members, callers, kind).await?);
                Ok(Response::Took { count, nanos: now() - began })
            }
            Request::Subscribe { groups, members } => {
                let options = MailboxOptions::default().capacity(16).overflow(Overflow::DropOldest);
                for group in
                    group_names(&instance, &groups).iter().flat_map(|group| vec![group.clone(); members])
                {
                    self.subscriptions
                        .push(instance.muster.subscribe_with(group, options).await.map_err(text)?);
                }
                Ok(Response::Done)
            }
            Request::LeaveAll => {
                (self.members, self.subscriptions) = Default::default();
                Ok(Response::Done)
            }
            Request::Burst { groups, count } => {
                for group in
                    group_names(&instance, &groups).iter().flat_map(|group| vec![group.clone(); count])
                {
                    instance.muster.try_broadcast(group, Bytes::from_static(&[b'.'; 100])).map_err(text)?;
                }
                Ok(Response::Done)
            }
            Request::TimeReceipts { groups, millis } => {
                let group = group_names(&instance, &groups).pop().ok_or("no group")?;
                time_receipts(&instance.muster, group, now() + millis * 1_000_000).await
            }
            Request::Saturate { groups, callers, size, millis } => {
                let until = now() + millis * 1_000_000;
                let began = now();
                let count =
                    saturate(&instance, group_names(&instance, &groups), callers, size, until).await?;
                Ok(Response::Took { count, nanos: now() - began })
            }
            Request::Pace { groups, a_second, size, exactly } => {
                let stop = Arc::new(AtomicBool::new(false));
                let names = group_names(&instance, &groups);
                let pace = Pace { instance, names, period: 1_000_000_000 / a_second, size, exactly };
                let ended = tokio::task::spawn_blocking({
                    let stop = stop.clone();
                    move || pace.run(&stop)
                });
                self.pace = Some(BackgroundTask { stop, ended });
                Ok(Response::Done)
            }
            Request::Rest => {
                let (sent, failed) = self.pace.take().ok_or("no paced load is running")?.end().await?;
                while instance.muster.summary().broadcasts_open > 0 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                Ok(Response::Sent { sent, failed })
            }
            Request::Noted { all } => {
                Ok(Response::Noted(noted(std::mem::take(&mut *instance.noted.lock()), all)))
            }
            Request::Probe { prefix } => {
                let stop = Arc::new(AtomicBool::new(false));
                let ended = tokio::spawn(probe(instance, prefix, stop.clone()));
                self.probe = Some(BackgroundTask { stop, ended });
                Ok(Response::Done)
            }
            Request::ProbeEnd => {
                Ok(Response::Probed(self.probe.take().ok_or("no probe is running")?.end().await?))
            }
            Request::Counted { at_least } => {
                let counted = async {
                    while instance.counted.load(Ordering::SeqCst) < at_least {
                        tokio::time::sleep(Duration::from_micros(200)).await;
                    }
                };
                // A timeout is no error here: the controller checks the count.
                let _late = tokio::time::timeout(Duration::from_secs(10), counted).await;
                Ok(Response::Took { count: instance.counted.load(Ordering::SeqCst), nanos: now() })
            }
            Request::Open => {
                self.cache = Some(cache::open(&instance.muster).await?);
                Ok(Response::Done)
            }
            Request::Call { puts, callers, millis } => {
                let opened = self.cache.as_ref().ok_or("the cache is not open")?;
                let (count, nanos) = cache::call(opened, puts, callers, now() + millis * 1_000_000).await?;
                Ok(Response::Took { count, nanos })
            }
            Request::Stats => {
                let stats = instance.transport.stats();
                Ok(Response::Stats { bytes_in: stats.bytes_in, bytes_out: stats.bytes_out, busy: cpu_time() })
            }
            Request::Drain => {
                let began = now();
                instance.muster.drain(TIMEOUT).await.map_err(text)?;
                Ok(Response::Took { count: 1, nanos: now() - began })
            }
            Request::Shutdown => {
                self.members.clear();
                instance.muster.shutdown().await;
                self.instance = None;
                Ok(Response::At(now()))
            }
        }
    }

    async fn start(&mut self, name: String, seeds: Vec<String>) -> Result<Response, String> {
        let builder = TcpTransport::builder(&name).listen("127.0.0.1:0").seeds(&seeds).insecure();
        let transport = Arc::new(builder.build().map_err(text)?);
        let began = now();
        let muster = Muster::builder("bench").transport(transport.clone()).start().await.map_err(text)?;
        let address = transport.local_addr().map(|address| address.to_string()).unwrap_or_default();
        self.instance = Some(Instance { muster, transport, counted: Arc::default(), noted: Arc::default() });
        Ok(Response::Started { address, began })
    }
}

/// Expands `groups` into names, using the node's current ring.
fn group_names(instance: &Instance, groups: &Groups) -> Vec<Group> {
    let ring = instance.muster.ring();
    let fits = |name: &String| match &groups.router {
        None => true,
        Some(router) => ring.router_for(name).is_some_and(|node| node.as_str() == router),
    };
    let names = (0u64..).map(|number| format!("{}{number}", groups.prefix));
    names.filter(fits).take(groups.count).map(Group::from).collect()
}

async fn member(instance: &Instance, group: Group, kind: MemberKind) -> Result<Membership, String> {
    let counted = instance.counted.clone();
    let joined = match kind {
        MemberKind::Counts => {
            let count = move |_: &Message| {
                counted.fetch_add(1, Ordering::Relaxed);
            };
            instance.muster.join_fn(group, count).await
        }
        MemberKind::Notes => {
            let noted = instance.noted.clone();
            let note = move |message: &Message| {
                let at = now();
                let field = |from: usize| message.payload().get(from..from + 8)?.try_into().ok();
                let (number, due) = (field(0).map(u64::from_le_bytes), field(8).map(u64::from_le_bytes));
                noted.lock().push((number.unwrap_or(u64::MAX), due.unwrap_or(0), at));
            };
            instance.muster.join_fn(group, note).await
        }
        MemberKind::Sleeps => {
            instance.muster.join_fn(group, |_: &Message| std::thread::sleep(Duration::from_millis(8))).await
        }
        MemberKind::Reads => {
            let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(async move {
                while receiver.recv().await.is_some() {
                    counted.fetch_add(1, Ordering::Relaxed);
                }
            });
            instance.muster.join(group, sender).await
        }
    };
    joined.map_err(text)
}

async fn join(
    instance: &Instance,
    names: Vec<Group>,
    members: usize,
    callers: usize,
    kind: MemberKind,
) -> Result<Vec<Membership>, String> {
    let (names, next) = (Arc::new(names), Arc::new(AtomicUsize::new(0)));
    let mut tasks = JoinSet::new();
    for _ in 0..callers {
        let (instance, names, next) = (instance.clone(), names.clone(), next.clone());
        tasks.spawn(async move {
            let mut joined = Vec::new();
            loop {
                let at = next.fetch_add(1, Ordering::Relaxed);
                let Some(name) = names.get(at / members) else { return Ok::<_, String>(joined) };
                joined.push(member(&instance, name.clone(), kind).await?);
            }
        });
    }
    let mut all = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        all.extend(joined.map_err(text)??);
    }
    Ok(all)
}

async fn saturate(
    instance: &Instance,
    names: Vec<Group>,
    callers: usize,
    size: usize,
    until: Nanos,
) -> Result<u64, String> {
    let names = Arc::new(names);
    let payload = Bytes::from(vec![b'.'; size]);
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let (muster, names, payload) = (instance.muster.clone(), names.clone(), payload.clone());
        tasks.spawn(async move {
            let mut count = 0;
            while count == 0 || now() < until {
                let group = names[(caller + count as usize) % names.len()].clone();
                muster.broadcast(group, payload.clone()).await.map_err(text)?;
                count += 1;
            }
            Ok::<u64, String>(count)
        });
    }
    let mut all = 0;
    while let Some(count) = tasks.join_next().await {
        all += count.map_err(text)??;
    }
    Ok(all)
}

async fn time_receipts(muster: &Muster, group: Group, until: Nanos) -> Result<Response, String> {
    let (mut count, mut slowest) = (0, 0);
    while count == 0 || now() < until {
        let began = now();
        muster.broadcast(group.clone(), Bytes::from_static(&[b'.'; 100])).await.map_err(text)?;
        (count, slowest) = (count + 1, slowest.max(now() - began));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(Response::Took { count, nanos: slowest })
}

struct Pace {
    instance: Instance,
    names: Vec<Group>,
    period: Nanos,
    size: usize,
    exactly: bool,
}

impl Pace {
    /// Broadcasts on schedule until `stop` is set, blocking its thread. Returns the numbers of attempted and
    /// of failed broadcasts.
    fn run(&self, stop: &AtomicBool) -> (u64, u64) {
        let began = now() + self.period;
        let failed = Arc::new(AtomicU64::new(0));
        for number in 0.. {
            let due = began + number * self.period;
            if !self.wait(due, stop) {
                return (number, failed.load(Ordering::SeqCst));
            }
            let mut payload = number.to_le_bytes().to_vec();
            payload.extend_from_slice(&due.to_le_bytes());
            payload.resize(self.size.max(16), b'.');
            let payload = Bytes::from(payload);
            let group = self.names[number as usize % self.names.len()].clone();
            match self.instance.muster.try_broadcast(group.clone(), payload.clone()) {
                Ok(()) => {}
                // Wait for capacity in a separate task, as a server would, and keep to the schedule.
                Err(TryBroadcastError::Busy) => {
                    let (muster, failed) = (self.instance.muster.clone(), failed.clone());
                    tokio::spawn(async move {
                        if muster.broadcast(group, payload).await.is_err() {
                            failed.fetch_add(1, Ordering::SeqCst);
                        }
                    });
                }
                Err(_) => {
                    failed.fetch_add(1, Ordering::SeqCst);
                }
            }
        }
        (0, 0)
    }

    /// Blocks until `due`. Returns false if `stop` is set first.
    fn wait(&self, due: Nanos, stop: &AtomicBool) -> bool {
        let early = if self.exactly { SPIN_WINDOW } else { 0 };
        loop {
            if stop.load(Ordering::SeqCst) {
                return false;
            }
            match due.saturating_sub(now()) {
                0 => return true,
                left if left > early => {
                    std::thread::sleep(Duration::from_nanos((left - early).max(1000)));
                }
                _ => std::hint::spin_loop(),
            }
        }
    }
}

/// Summarizes latencies. Each counts from the scheduled time rather than the actual send, so that queueing
/// behind an earlier broadcast is included (no coordinated omission).
fn noted(all: Vec<(u64, Nanos, Nanos)>, include_all: bool) -> Latencies {
    let mut histogram: Histogram<u64> = Histogram::new(3).unwrap();
    for (_, due, at) in &all {
        histogram.record(at.saturating_sub(*due).max(1)).unwrap();
    }
    Latencies {
        count: all.len() as u64,
        p50: histogram.value_at_quantile(0.5),
        p99: histogram.value_at_quantile(0.99),
        most: histogram.max(),
        all: if include_all { all } else { Vec::new() },
    }
}

/// Runs the probe tasks until `stop` is set. Each repeatedly joins a new group, broadcasts to it and sleeps
/// for 1 ms.
async fn probe(instance: Instance, prefix: String, stop: Arc<AtomicBool>) -> ProbeStats {
    let mut tasks = JoinSet::new();
    for task in 0..PROBES {
        let (instance, prefix, stop) = (instance.clone(), prefix.clone(), stop.clone());
        tasks.spawn(async move {
            let (mut probed, mut members) = (ProbeStats::default(), Vec::new());
            let mut number = task;
            while !stop.load(Ordering::SeqCst) {
                let group = Group::from(format!("{prefix}{number}"));
                number += PROBES;
                let began = now();
                let joined = member(&instance, group.clone(), MemberKind::Counts).await;
                let then = now();
                probed.joins += 1;
                probed.slowest_join = probed.slowest_join.max(then - began);
                match joined {
                    Ok(member) => members.push(member),
                    Err(_) => probed.failed += 1,
                }
                let receipt = instance.muster.broadcast(group, "probe").await;
                probed.casts += 1;
                probed.failed += u64::from(receipt.is_err());
                probed.slowest_cast = probed.slowest_cast.max(now() - then);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            probed
        });
    }
    let mut all = ProbeStats::default();
    while let Some(Ok(one)) = tasks.join_next().await {
        all.joins += one.joins;
        all.casts += one.casts;
        all.failed += one.failed;
        all.slowest_join = all.slowest_join.max(one.slowest_join);
        all.slowest_cast = all.slowest_cast.max(one.slowest_cast);
    }
    all
}
