//! A full history with default options: its capacity, its heap, and the longest step of its nodes.
//!
//! Three nodes run on one thread in virtual time, so that the allocator sees all of them, and ten minutes pass quickly.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs, reason = "a bench")]

mod support;

use std::time::Duration;

use allocation_counter::measure;
use bytes::Bytes;
use cpu_time::ThreadTime;
use futures_util::future::join_all;
use muster_router::Muster;
use muster_router::history::{History, HistoryConfig, Start};
use muster_router::transport::memory::Network;
use tokio::runtime::Runtime;
use tokio::time::{advance, sleep};

use support::report::{Report, Row, Target, Unit};

const SECOND: Duration = Duration::from_secs(1);
/// A node has stopped using its reserve after this time.
const TRANSITION: Duration = Duration::from_secs(610);
const NAMES: [&str; 3] = ["a", "b", "c"];
const ROOM_LEN: usize = 2000;
const PAYLOAD: Bytes = Bytes::from_static(&[b'x'; 100]);

#[derive(Clone)]
struct Node {
    muster: Muster,
    history: History,
}

/// The results of running some work.
struct Run<T> {
    output: T,
    /// The most CPU time that one task has taken without yielding.
    longest_step: Duration,
    /// The most heap of all nodes together.
    peak_bytes: f64,
}

struct Cluster {
    runtime: Runtime,
    network: Network,
    nodes: Vec<Node>,
    heap_bytes: i64,
}

fn config() -> HistoryConfig {
    let config = HistoryConfig::new("h");
    if support::smoke() { config.max_memory(6 << 20) } else { config }
}

async fn start(network: &Network, name: &str) -> Node {
    let muster = Muster::builder("s").transport(network.node(name)).start().await.unwrap();
    Node { history: muster.history(config()).await.unwrap(), muster }
}

async fn fill_room(history: &History, room: usize) {
    for _ in 0..ROOM_LEN / 200 {
        for result in join_all((0..200).map(|_| history.publish(format!("room:{room}"), PAYLOAD))).await {
            result.unwrap();
        }
    }
}

impl Cluster {
    fn new() -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        // The runtime then returns to `run` after each task.
        let runtime = builder.enable_time().start_paused(true).event_interval(1).build().unwrap();
        let network = Network::new();
        let mut cluster = Self { runtime, network: network.clone(), nodes: Vec::new(), heap_bytes: 0 };
        let nodes = cluster.run(async move {
            let nodes = join_all(NAMES.map(|name| start(&network, name))).await;
            sleep(TRANSITION).await;
            nodes
        });
        cluster.nodes = nodes.output;
        cluster
    }

    /// Runs `work` as a task. Each step of any task takes 200 µs of virtual time.
    fn run<T: Send + 'static>(&mut self, work: impl Future<Output = T> + Send + 'static) -> Run<T> {
        let (mut output, mut longest_step) = (None, Duration::ZERO);
        let heap = measure(|| {
            self.runtime.block_on(async {
                let task = tokio::spawn(work);
                let mut last = ThreadTime::now();
                while !task.is_finished() {
                    advance(Duration::from_micros(200)).await;
                    let now = ThreadTime::now();
                    longest_step = longest_step.max(now.duration_since(std::mem::replace(&mut last, now)));
                }
                output = Some(task.await.unwrap());
            });
        });
        let peak_bytes = self.heap_bytes as f64 + heap.bytes_max as f64;
        self.heap_bytes += heap.bytes_current;
        Run { output: output.unwrap(), longest_step, peak_bytes }
    }

    /// Ends a node. This frees all its memory in one step, which in a real cluster the end of its process does.
    fn stop(&mut self, index: usize) {
        let node = self.nodes.remove(index);
        self.run(async move {
            node.muster.shutdown().await;
            drop(node);
            sleep(SECOND).await;
        });
    }

    /// Returns the number of messages in the first `rooms` rooms.
    fn count(&mut self, rooms: usize) -> f64 {
        let history = self.nodes[0].history.clone();
        let counted = self.run(async move {
            let mut count = 0;
            for room in 0..rooms {
                let page = history.read(format!("room:{room}"), Start::Beginning, 1).await.unwrap();
                count +=
                    page.messages.first().map_or(0, |first| ROOM_LEN as u64 + 1 - first.position().offset());
            }
            count
        });
        counted.output as f64
    }
}

fn step_row<T>(report: &mut Report, what: &str, run: &Run<T>) {
    let seconds = run.longest_step.as_secs_f64();
    report.row(Row::unpaired(
        &format!("longest step: {what}"),
        Unit::Seconds,
        seconds,
        "",
        Target::AtMost(0.01),
    ));
}

fn heap_row<T>(report: &mut Report, what: &str, run: &Run<T>, nodes: f64) {
    let target = Target::AtMost(1.1 * config().max_memory as f64);
    report.row(Row::unpaired(
        &format!("peak heap, mean of the nodes: {what}"),
        Unit::Bytes,
        run.peak_bytes / nodes,
        "",
        target,
    ));
}

fn full(report: &mut Report) {
    let mut cluster = Cluster::new();
    let nodes = cluster.nodes.clone();
    let filled = cluster.run(async move {
        let mut rooms = 0;
        while nodes.iter().all(|node| node.history.stats().evictions == 0) {
            fill_room(&nodes[rooms % 3].history, rooms).await;
            rooms += 1;
        }
        // Now all three nodes fill up.
        for room in rooms..rooms * 3 / 2 {
            fill_room(&nodes[room % 3].history, room).await;
        }
        rooms * 3 / 2
    });
    let (rooms, held) = (filled.output, cluster.count(filled.output));
    report.row(Row::unpaired("messages on three full nodes", Unit::Count, held, "", Target::AtLeast(3e6)));
    step_row(report, "filling and evicting", &filled);

    let mut rollout = Vec::new();
    for name in NAMES {
        let leaving = cluster.nodes[0].muster.clone();
        rollout.push(cluster.run(async move { leaving.drain(120 * SECOND).await.unwrap() }));
        cluster.stop(0);
        let network = cluster.network.clone();
        let node = cluster.run(async move { start(&network, name).await }).output;
        cluster.nodes.push(node.clone());
        rollout.push(cluster.run(async move {
            sleep(5 * SECOND).await;
            node.history.until_ready(120 * SECOND).await.unwrap();
        }));
    }
    rollout.push(cluster.run(async { sleep(TRANSITION).await }));
    let slowest = rollout.iter().max_by_key(|run| run.longest_step).unwrap();
    step_row(report, "a rollout and the next ten minutes", slowest);
    let largest = rollout.iter().max_by(|a, b| a.peak_bytes.total_cmp(&b.peak_bytes)).unwrap();
    heap_row(report, "in a rollout", largest, 3.0);
    let after_rollout = cluster.count(rooms);
    report.row(Row::unpaired("messages after the rollout", Unit::Count, after_rollout, "", Target::Shown));

    cluster.network.crash("c");
    cluster.stop(2);
    let crash = cluster.run(async { sleep(TRANSITION).await });
    step_row(report, "a crash and the next ten minutes", &crash);
    heap_row(report, "after a crash", &crash, 2.0);
    let (after_crash, target) = (cluster.count(rooms), Target::AtLeast(0.9 * after_rollout));
    report.row(Row::unpaired("messages after the crash", Unit::Count, after_crash, "", target));
}

/// One node publishes 8,000 messages with keys each second, for longer than their window.
fn keys(report: &mut Report) {
    let mut cluster = Cluster::new();
    let history = cluster.nodes[0].history.clone();
    let (seconds, rate) = if support::smoke() { (2, 100) } else { (180, 8000) };
    let refused = cluster.runtime.block_on(async {
        let mut refused = 0;
        for tenth in 0..10 * seconds {
            let publish = |number| {
                history.publish_once(format!("room:{}", number % 200), format!("{number:036}"), PAYLOAD)
            };
            let calls = join_all((tenth * rate / 10..(tenth + 1) * rate / 10).map(publish));
            let (results, ()) = tokio::join!(calls, sleep(SECOND / 10));
            refused += results.iter().filter(|result| result.is_err()).count();
        }
        refused
    });
    let what = "refused of 8,000 keyed messages a second";
    report.row(Row::unpaired(what, Unit::Count, refused as f64, "", Target::AtMost(0.0)));
    step_row(report, "those keys expire", &cluster.run(async { sleep(150 * SECOND).await }));
}

fn main() {
    let mut report = Report::new("history");
    if support::selected("full") {
        full(&mut report);
    }
    if support::selected("keys") {
        keys(&mut report);
    }
    report.finish();
}
