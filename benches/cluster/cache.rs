//! Throughput and CPU cost of cache puts and gets whose primary is another process.

use std::sync::Arc;
use std::time::Duration;

use muster_router::cache::{Cache, CacheConfig, Term, WriteMode};
use muster_router::{Muster, record};
use tokio::task::JoinSet;

use super::harness::Cluster;
use super::protocol::*;
use super::relay_baseline::RelayBaseline;
use super::scaled;
use super::socket_baseline::SocketBaseline;
use crate::support::report::{Report, Row, Target, Unit};
use crate::support::{Round, median, selected};

const SIZE: usize = 100;
const CALLERS: usize = 64;
const KEYS: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(60);

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

// ---- node side

/// Opens the cache with `Async` writes and waits until it is ready.
pub(crate) async fn open(muster: &Muster) -> Result<Cache, String> {
    let cache = muster.cache(CacheConfig::new("bench").write_mode(WriteMode::Async)).await.map_err(text)?;
    cache.until_ready(TIMEOUT).await.map_err(text)?;
    Ok(cache)
}

/// Runs closed-loop puts or gets until `until`, on keys whose primary is another node. Returns the number of
/// operations and the elapsed time.
pub(crate) async fn call(
    cache: &Cache,
    puts: bool,
    callers: usize,
    until: Nanos,
) -> Result<(u64, Nanos), String> {
    let elsewhere = |key: &Term| {
        let status = cache.status(cache.partition_of(key.clone()));
        status.is_some_and(|status| status.primary.as_ref().is_some_and(|primary| primary != cache.peer()))
    };
    let keys = (0..).map(|number: u64| Term::from(format!("user:{number:08}")));
    let keys: Arc<Vec<Term>> = Arc::new(keys.filter(elsewhere).take(KEYS).collect());
    let began = now();
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let (cache, keys) = (cache.clone(), keys.clone());
        tasks.spawn(async move {
            let mut count = 0;
            while count == 0 || now() < until {
                let key = keys[(caller * 151 + count as usize) % keys.len()].clone();
                if puts {
                    cache.put(record![key, &[7_u8; SIZE][..]]).await.map_err(text)?;
                } else {
                    cache.get_key(key).await.map_err(text)?;
                }
                count += 1;
            }
            Ok::<u64, String>(count)
        });
    }
    let mut all = 0;
    while let Some(count) = tasks.join_next().await {
        all += count.map_err(text)??;
    }
    Ok((all, now() - began))
}

// ---- controller side

/// Measures from node `a`, which holds a replica of every key but is the primary of none of them.
pub(crate) fn rows(report: &mut Report, sockets: &SocketBaseline) {
    if !selected("cache_tcp") {
        return;
    }
    let mut cluster = Cluster::launch(&["a", "b"]);
    cluster.ask_all(&["a", "b"], &Request::Open);
    let mut relays = RelayBaseline::launch(2);
    for (what, puts, target) in [
        ("cache: remote 100-byte `Async` puts, 2 replicas", true, Target::AtLeast(200e3)),
        ("cache: remote gets by key", false, Target::Shown),
    ] {
        let (mut done, mut spent, mut passed) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..scaled(5, 1) {
            let (before, busy) = (cluster.bytes("a"), cluster.cpu_time());
            let request = Request::Call { puts, callers: CALLERS, millis: scaled(700, 50) as u64 };
            let Response::Took { count, nanos } = cluster.ask("a", request) else {
                panic!("expected an operation count")
            };
            let (after, busy) = (cluster.bytes("a"), cluster.cpu_time() - busy);
            let each = |after: u64, before: u64| ((after - before) / count) as usize;
            let (response_bytes, request_bytes) = (each(after.0, before.0), each(after.1, before.1));
            let baseline =
                sockets.ping_pongs(CALLERS, request_bytes, response_bytes, Duration::from_nanos(nanos));
            done.push(Round { ours: count as f64 / seconds(nanos), baseline });
            spent.push(seconds(busy) / count as f64);
            if puts {
                let request = Request::Pass {
                    shape: Topology::Puts { copy: response_bytes },
                    callers: CALLERS,
                    frame: request_bytes,
                    millis: nanos / 1_000_000,
                };
                passed.push(relays.run(&request, 1));
            }
        }
        let against = "ping-pong with the same bytes and callers";
        report.row(Row::paired(what, Unit::PerSecond, &done, against, target));
        let what = format!("CPU time per {}, both processes", if puts { "put" } else { "get" });
        if !puts {
            report.row(Row::unpaired(&what, Unit::Seconds, median(spent), "none", Target::Shown));
            continue;
        }
        let against = "2 processes that only relay the same bytes";
        let same = "the same puts";
        let rates: Vec<_> =
            done.iter().zip(&passed).map(|(round, (rate, _))| Round { baseline: *rate, ..*round }).collect();
        report.row(Row::paired(same, Unit::PerSecond, &rates, against, Target::Shown));
        let times =
            spent.into_iter().zip(&passed).map(|(ours, (_, baseline))| Round { ours, baseline: *baseline });
        let times: Vec<_> = times.collect();
        report.row(Row::paired(&what, Unit::Seconds, &times, "the same relay", Target::Shown));
    }
}
