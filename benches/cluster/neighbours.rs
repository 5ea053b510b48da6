//! The slowest delivery to a healthy member beside stalling readers, a burst or a frozen node. The nodes share
//! this process, and each row has the same run without the trouble as its baseline.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_router::Muster;
use muster_router::transport::Transport;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::Network;
use muster_router::transport::tcp::TcpTransport;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use super::latency::{Load, Throttled, slowest_delivery, stalling_readers};
use super::scaled;
use crate::support::Round;
use crate::support::report::{Report, Row, Target, Unit};

pub(super) fn rows(report: &mut Report) {
    let mut row = |what: &str, against: &str, target: f64, (baseline, ours): (Duration, Duration)| {
        let round = Round { ours: ours.as_secs_f64(), baseline: baseline.as_secs_f64() };
        report.row(Row::worst(what, Unit::Seconds, &[round], against, Target::AtMost(target)));
    };
    let one_thread = Builder::new_current_thread().enable_all().build().unwrap();
    let two_threads = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let what = "4,000/s, one thread, 4 streams stall 1 s in 2: slowest delivery to a healthy member";
    row(what, "the same without them", 0.1, one_thread.block_on(beside_readers(4000, 4, true)));
    let what = "8,000/s, two threads, 24 readers stall 1 s in 2: slowest delivery to a healthy member";
    row(what, "the same without them", 0.1, two_threads.block_on(beside_readers(8000, 24, false)));
    let what = "50 broadcasts of 1 MiB on TCP at 100 Mbit/s: slowest delivery to another group";
    row(what, "the same without the burst", 0.2, two_threads.block_on(beside_a_burst()));
    let what = "200/s of 256 KiB, one holder frozen: slowest delivery on another holder";
    let suspect_after = LinkConfig::default().suspect_after.as_secs_f64();
    row(what, "the same before it froze", suspect_after, two_threads.block_on(beside_a_frozen_holder()));
}

fn load(per_second: u32, bytes: usize, seconds: usize) -> Load {
    Load { per_second, bytes, lasts: Duration::from_millis(scaled(seconds * 1000, 100) as u64) }
}

async fn start(transport: impl Transport, nodes: usize) -> Muster {
    Muster::builder("rooms").transport(transport).min_nodes(nodes).start().await.unwrap()
}

async fn in_memory<const N: usize>(network: &Network, names: [&str; N]) -> [Muster; N] {
    let mut nodes = Vec::new();
    for name in names {
        nodes.push(start(network.node(name), N).await);
    }
    for node in &nodes {
        node.until_ready(Duration::from_secs(30)).await.unwrap();
    }
    nodes.try_into().unwrap()
}

async fn beside_readers(per_second: u32, readers: u32, as_stream: bool) -> (Duration, Duration) {
    let [a, b] = in_memory(&Network::new(), ["a", "b"]).await;
    let baseline = slowest_delivery((&a, &b), "room", load(per_second, 100, 5), || {}).await;
    let _readers = stalling_readers(&b, "room", readers, as_stream).await;
    (baseline, slowest_delivery((&a, &b), "room", load(per_second, 100, 20), || {}).await)
}

async fn beside_a_burst() -> (Duration, Duration) {
    let tcp = |name| TcpTransport::builder(name).listen("127.0.0.1:0").insecure();
    let listener = Arc::new(tcp("b").build().unwrap());
    let b = start(listener.clone(), 2).await;
    let seed = listener.local_addr().unwrap().to_string();
    let a = start(Throttled::new(tcp("a").seeds([seed]).build().unwrap()), 2).await;
    for node in [&a, &b] {
        node.until_ready(Duration::from_secs(30)).await.unwrap();
    }
    let _member = b.join_fn("files", |_| {}).await.unwrap();
    let baseline = slowest_delivery((&a, &b), "room", load(20, 100, 2), || {}).await;
    let (mut burst, payload) = (JoinSet::new(), Bytes::from(vec![0; 1 << 20]));
    let begin = || {
        for (a, payload) in std::iter::repeat_n((a.clone(), payload), scaled(50, 2)) {
            burst.spawn(async move { a.broadcast("files", payload).await.unwrap() });
        }
    };
    let ours = slowest_delivery((&a, &b), "room", load(20, 100, 5), begin).await;
    burst.join_all().await;
    (baseline, ours)
}

async fn beside_a_frozen_holder() -> (Duration, Duration) {
    let network = Network::new();
    let [a, b, c] = in_memory(&network, ["a", "b", "c"]).await;
    let _member = c.join_fn("room", |_| {}).await.unwrap();
    let baseline = slowest_delivery((&a, &b), "room", load(200, 256 << 10, 2), || {}).await;
    (baseline, slowest_delivery((&a, &b), "room", load(200, 256 << 10, 5), || network.freeze("c")).await)
}
