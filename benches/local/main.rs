//! Single-process benchmarks, each paired with a baseline. Every round alternates between the two, so that
//! their ratio stays meaningful on a shared machine.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs, reason = "a bench")]

mod counted;
#[cfg(all(feature = "http-api", feature = "tcp"))]
mod http_batch;
mod large_group;
#[path = "../support/mod.rs"]
mod support;

use std::collections::HashMap;
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cpu_time::ThreadTime;
use dashmap::DashMap;
use futures_util::FutureExt;
use hashring::HashRing;
use muster_router::cache::{CacheConfig, Record, Term, WriteMode};
use muster_router::{BroadcastId, Group, MemberId, Message, Muster, NodeId, Route, Subscription, record};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use counted::{bare_senders, cluster, names};
use support::Round;
use support::report::{Report, Row, Target, Unit};

const TIMEOUT: Duration = Duration::from_secs(60);
/// How often a round alternates between the library and the baseline.
const TURNS: u64 = 4;
/// Rounds per row. The report shows their median.
const ROUNDS: usize = 30;
/// The intended wall-clock length of one round, including untimed setup.
const ROUND_TIME: Duration = Duration::from_millis(70);

struct Bench {
    report: Report,
}

/// Whether a row shows the time per operation or the operations per second.
#[derive(Clone, Copy)]
enum Metric {
    Time,
    Rate,
}

impl Bench {
    /// Measures and reports one row, unless the filter excludes `name`. `ours` and `baseline` run a given
    /// number of iterations and return the time taken. One iteration performs `each` operations.
    #[allow(clippy::too_many_arguments, reason = "the arguments describe one row")]
    fn pair(
        &mut self,
        (name, what): (&str, &str),
        (metric, target): (Metric, Target),
        each: f64,
        mut ours: impl FnMut(u64) -> Duration,
        against: &str,
        mut baseline: impl FnMut(u64) -> Duration,
    ) {
        if !support::selected(name) {
            return;
        }
        let mut round = |iterations: u64| {
            let (mut our_time, mut baseline_time) = (Duration::ZERO, Duration::ZERO);
            for turn in 0..TURNS.min(iterations) {
                let share = iterations / TURNS + u64::from(turn < iterations % TURNS);
                our_time += ours(share);
                baseline_time += baseline(share);
            }
            let per = |time: Duration| time.as_secs_f64() / iterations as f64 / each;
            let (ours, baseline) = (per(our_time), per(baseline_time));
            match metric {
                Metric::Time => Round { ours, baseline },
                Metric::Rate => Round { ours: 1.0 / ours, baseline: 1.0 / baseline },
            }
        };
        let (rounds, round_time) =
            if support::smoke() { (1, Duration::from_millis(1)) } else { (ROUNDS, ROUND_TIME) };
        let iterations = calibrate(round_time, &mut round);
        let rounds: Vec<Round> = (0..rounds).map(|_| round(iterations)).collect();
        let unit = match metric {
            Metric::Time => Unit::Seconds,
            Metric::Rate => Unit::PerSecond,
        };
        self.report.row(Row::paired(what, unit, &rounds, against, target));
    }
}

/// Returns the number of iterations that makes a round last about `round_time`. It doubles the count until a
/// round lasts several times as long, which also warms up caches and allocations.
fn calibrate(round_time: Duration, mut round: impl FnMut(u64) -> Round) -> u64 {
    let mut iterations = 1;
    loop {
        let start = Instant::now();
        round(iterations);
        let rounds = start.elapsed().div_duration_f64(round_time);
        if rounds >= 4.0 {
            return (iterations as f64 / rounds).ceil() as u64;
        }
        iterations *= 2;
    }
}

/// Returns the thread's CPU time for `iterations` calls, which excludes time lost to other processes. Each
/// call receives its index.
fn timed<R>(iterations: u64, mut call: impl FnMut(usize) -> R) -> Duration {
    let start = ThreadTime::now();
    for at in 0..iterations {
        black_box(call(at as usize));
    }
    start.elapsed()
}

/// The number of distinct groups: enough to span many cache lines, and few enough to stay in the CPU cache.
const NAMES: usize = 1024;

fn router(bench: &mut Bench) {
    if !support::selected("router") {
        return;
    }
    let runtime = runtime();
    let nodes = cluster(&runtime, if support::smoke() { 10 } else { 100 });
    let groups = names(NAMES);
    let mut ring: HashRing<(u32, u32), Xxh3DefaultBuilder> = HashRing::with_hasher(Xxh3DefaultBuilder);
    ring.batch_add((0..100).flat_map(|node| (0..128).map(move |vnode| (node, vnode))).collect());
    assert!(matches!(nodes[0].router(&groups[0]), Route::Router(_)));
    bench.pair(
        ("router", "`router(group)`, 100 nodes with 128 tokens each"),
        (Metric::Time, Target::AtMost(60e-9)),
        1.0,
        |count| timed(count, |at| nodes[0].router(&groups[at % NAMES])),
        "`HashRing::get`, 12,800 entries, same hash",
        |count| timed(count, |at| ring.get(&groups[at % NAMES].as_bytes()).copied()),
    );
}

fn targets(bench: &mut Bench) {
    if !support::selected("targets") {
        return;
    }
    let runtime = runtime();
    let nodes = cluster(&runtime, 4);
    let me = nodes[0].node().clone();
    let routed = |group: &Group| matches!(nodes[0].router(group), Route::Router(node) if node == me);
    let groups: Vec<Group> = names(NAMES * 8).into_iter().filter(routed).take(NAMES).collect();
    let held: DashMap<Group, Vec<NodeId>, Xxh3DefaultBuilder> = DashMap::with_hasher(Xxh3DefaultBuilder);
    let mut members = Vec::new();
    for group in &groups {
        for node in &nodes[1..] {
            members.push(runtime.block_on(node.join_fn(group.clone(), |_| ())).unwrap());
        }
        held.insert(group.clone(), nodes[1..].iter().map(|node| node.node().clone()).collect());
    }
    let sender = nodes[0].sender_hash();
    assert!(groups.iter().all(|group| nodes[0].targets(group, sender).unwrap().len() == 3));
    bench.pair(
        ("targets", "`targets(group)`, 3 holders"),
        (Metric::Time, Target::AtMost(250e-9)),
        1.0,
        |count| timed(count, |at| nodes[0].targets(&groups[at % groups.len()], sender)),
        "one `DashMap` read, as many rows",
        |count| timed(count, |at| held.get(groups[at % groups.len()].as_bytes()).map(|row| row.len())),
    );
    drop(members);
}

fn local_members(bench: &mut Bench) {
    if !support::selected("local_members") {
        return;
    }
    let runtime = runtime();
    let nodes = cluster(&runtime, 1);
    let members: Vec<_> =
        (0..1000).map(|_| runtime.block_on(nodes[0].join_fn("hall", |_| ())).unwrap()).collect();
    let bare: Vec<Arc<MemberId>> = members.iter().map(|m| Arc::new(m.id().clone())).collect();
    bench.pair(
        ("local_members", "`local_members(group)`, per member of 1,000"),
        (Metric::Time, Target::AtMost(10e-9)),
        1000.0,
        |count| {
            timed(count, |_| {
                let members = nodes[0].local_members("hall");
                members.iter().map(|member| member.handle.id().number).fold(0, |a, b| a ^ b)
            })
        },
        "a loop over a slice of `Arc`s",
        |count| timed(count, |_| black_box(&bare).iter().map(|id| id.number).fold(0, |a, b| a ^ b)),
    );
}

/// Reports one row for joins and one for leaves. Each batch joins every entry of `groups` and then leaves
/// them all. The node must already hold the groups, so that a join completes without waiting.
fn joins_and_leaves(
    bench: &mut Bench,
    node: &Muster,
    groups: &[Group],
    rows: [(&str, &str); 2],
    min_per_second: f64,
) {
    let join = |group: &Group| {
        let joined = node.join_fn(group.clone(), |_| ()).now_or_never();
        joined.expect("the join of a held group had to wait").unwrap()
    };
    let map: Mutex<HashMap<u64, u64>> = Mutex::new((0..groups.len() as u64).map(|at| (at, at)).collect());
    let added = |at: usize| (groups.len() + at) as u64;
    // `which` selects the timed half of each batch: 0 for the joins, 1 for the leaves.
    let time_batches = |count: u64, of: &dyn Fn(usize) -> [Duration; 2], which: usize| {
        let (mut left, mut time) = (count as usize, Duration::ZERO);
        while left > 0 {
            let row = left.min(groups.len());
            time += of(row)[which];
            left -= row;
        }
        time
    };
    let ours = |row: usize| {
        let mut members = Vec::with_capacity(row);
        let start = ThreadTime::now();
        members.extend(groups[..row].iter().map(join));
        let joined = ThreadTime::now();
        members.clear();
        [joined.duration_since(start), joined.elapsed()]
    };
    let baseline = |row: usize| {
        let start = ThreadTime::now();
        for at in 0..row {
            black_box(map.lock().insert(added(at), 1));
        }
        let joined = ThreadTime::now();
        for at in 0..row {
            black_box(map.lock().remove(&added(at)));
        }
        [joined.duration_since(start), joined.elapsed()]
    };
    let baselines = ["an uncontended mutex and a map insert", "an uncontended mutex and a map removal"];
    for (which, (row, against)) in rows.into_iter().zip(baselines).enumerate() {
        if support::selected(row.0) {
            bench.pair(
                row,
                (Metric::Rate, Target::AtLeast(min_per_second)),
                1.0,
                |count| time_batches(count, &ours, which),
                against,
                |count| time_batches(count, &baseline, which),
            );
        }
    }
}

/// The number of joins before the members leave again.
const JOIN_BATCH: usize = 1000;

fn join_and_leave(bench: &mut Bench) {
    if !support::selected("join_held") && !support::selected("leave") {
        return;
    }
    let runtime = runtime();
    let node = cluster(&runtime, 1).remove(0);
    let groups = names(JOIN_BATCH);
    let join = |group: &Group| runtime.block_on(node.join_fn(group.clone(), |_| ())).unwrap();
    let held: Vec<_> = groups.iter().map(join).collect();
    let rows = [("join_held", "joins of a held group, one thread"), ("leave", "leaves, one thread")];
    joins_and_leaves(bench, &node, &groups, rows, 2e6);
    drop(held);
}

/// Broadcasts per batch. A batch fits into the mailboxes, which are drained untimed between batches.
const BROADCAST_BATCH: u64 = 64;

fn in_batches(count: u64, mut batch: impl FnMut(u64) -> Duration) -> Duration {
    let (mut left, mut time) = (count, Duration::ZERO);
    while left > 0 {
        time += batch(left.min(BROADCAST_BATCH));
        left -= left.min(BROADCAST_BATCH);
    }
    time
}

fn drain_receivers(receivers: &mut [mpsc::Receiver<Message>], expected: u64) {
    for receiver in receivers {
        for _ in 0..expected {
            receiver.try_recv().expect("a message was not delivered");
        }
    }
}

const GROUP: &str = "hall";
const FAN_OUT_BASELINE: &str = "a loop over plain `mpsc` senders";

/// Returns the fan-out baseline, which sends each message to `members` plain channels.
fn bare_loop(node: &Muster, members: usize) -> impl FnMut(u64) -> Duration + use<> {
    let (payload, id) = (payload(), BroadcastId::new(node.peer().clone(), 0));
    let (senders, mut receivers) = bare_senders(members);
    move |count| {
        in_batches(count, |batch| {
            let time = timed(batch, |_| {
                let message = Message::new(GROUP, payload.clone(), id.clone(), Vec::new());
                senders.iter().filter(|sender| sender.try_send(message.clone()).is_ok()).count()
            });
            drain_receivers(&mut receivers, batch);
            time
        })
    }
}

/// Times `count` local broadcasts to the mailboxes.
fn mailbox_loop(node: &Muster, inboxes: &mut [Subscription], count: u64) -> Duration {
    in_batches(count, |batch| {
        let time = timed(batch, |_| node.broadcast_local(GROUP, payload()));
        for inbox in &mut *inboxes {
            for _ in 0..batch {
                inbox.try_recv().expect("a message was not delivered");
            }
        }
        time
    })
}

fn payload() -> Bytes {
    Bytes::from_static(&[7; 100])
}

fn fan_out(bench: &mut Bench) {
    const MEMBERS: usize = 1000;
    let runtime = runtime();
    let node = cluster(&runtime, 1).remove(0);
    let mut baseline = bare_loop(&node, MEMBERS);
    let metric = (Metric::Rate, Target::RatioAtLeast(0.8));
    if support::selected("fan_out_mpsc") {
        let (senders, mut receivers) = bare_senders(MEMBERS);
        let join = |sender| runtime.block_on(node.join(GROUP, sender)).unwrap();
        let members: Vec<_> = senders.into_iter().map(join).collect();
        let ours = |count| {
            in_batches(count, |batch| {
                let time = timed(batch, |_| node.broadcast_local(GROUP, payload()));
                drain_receivers(&mut receivers, batch);
                time
            })
        };
        let what = "deliveries to 1,000 `mpsc` senders";
        bench.pair(("fan_out_mpsc", what), metric, MEMBERS as f64, ours, FAN_OUT_BASELINE, &mut baseline);
        drop(members);
    }
    if support::selected("fan_out_mailboxes") {
        let mut inboxes: Vec<_> =
            (0..MEMBERS).map(|_| runtime.block_on(node.subscribe(GROUP)).unwrap()).collect();
        let ours = |count| mailbox_loop(&node, &mut inboxes, count);
        let what = "deliveries to 1,000 mailboxes";
        bench.pair(
            ("fan_out_mailboxes", what),
            metric,
            MEMBERS as f64,
            ours,
            FAN_OUT_BASELINE,
            &mut baseline,
        );
    }
}

/// Measures gets and `Async` puts on a single node, which is the primary of every key and has no replicas.
fn cache(bench: &mut Bench) {
    const KEYS: usize = 1000;
    if !support::selected("cache_get") && !support::selected("cache_put") {
        return;
    }
    let runtime = runtime();
    let node = cluster(&runtime, 1).remove(0);
    let config = CacheConfig::new("bench").write_mode(WriteMode::Async);
    let cache = runtime.block_on(node.cache(config)).unwrap();
    runtime.block_on(cache.until_ready(TIMEOUT)).unwrap();
    let keys: Vec<Term> = (0..KEYS).map(|number| Term::from(format!("user:{number:08}"))).collect();
    let of = |at: usize| record![keys[at % KEYS].clone(), &[7_u8; 100][..]];
    runtime.block_on(cache.put_batch((0..KEYS).map(of))).unwrap();
    let map: DashMap<Term, Record> = (0..KEYS).map(|at| (keys[at].clone(), of(at))).collect();
    if support::selected("cache_get") {
        let get = |at: usize| {
            cache.get_key(keys[at % KEYS].clone()).now_or_never().expect("a local call had to wait").unwrap()
        };
        let baseline = |at: usize| map.get(&keys[at % KEYS]).map(|record| vec![record.clone()]);
        let metric = (Metric::Rate, Target::AtLeast(5e6));
        let names = ("cache_get", "cache: gets by key on the owner");
        let against = "a `DashMap` read that clones the record";
        bench.pair(names, metric, 1.0, |n| timed(n, get), against, |n| timed(n, baseline));
    }
    if support::selected("cache_put") {
        let put = |at: usize| cache.put(of(at)).now_or_never().expect("a local call had to wait").unwrap();
        let baseline = |at: usize| map.insert(keys[at % KEYS].clone(), of(at));
        let metric = (Metric::Rate, Target::Shown);
        let names = ("cache_put", "cache: `Async` puts on the owner, not replicated");
        bench.pair(names, metric, 1.0, |n| timed(n, put), "a `DashMap` insert", |n| timed(n, baseline));
    }
}

/// Reports the instructions per call, which do not depend on the machine's load.
fn instructions(report: &mut Report) {
    if !support::selected("instructions") || !counted::available() {
        return;
    }
    for (case, what, against) in [
        ("router", "instructions: `router(group)`, 4 nodes", "`HashRing::get`, as many entries"),
        ("targets", "instructions: `targets(group)`, 3 holders", "a `DashMap` read"),
        ("join", "instructions: join and leave of a held group", "a mutex, an insert and a removal"),
        ("fan_out", "instructions: broadcast to a mailbox, and its read", "`mpsc` `try_send` and `try_recv`"),
    ] {
        if support::smoke() && case != "join" {
            continue;
        }
        let calls = if support::smoke() { counted::CALLS / 10 } else { counted::CALLS };
        let count = |case: &str| counted::instructions(case, calls);
        let round = Round { ours: count(case), baseline: count(&format!("bare_{case}")) };
        report.row(Row::paired(what, Unit::Count, &[round], against, Target::Shown));
    }
}

/// Returns a single-threaded runtime. Its tasks run only inside `block_on`, so they cannot disturb a
/// measurement outside it.
fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn main() {
    if counted::counted() {
        return;
    }
    let mut bench = Bench { report: Report::new("local") };
    router(&mut bench);
    targets(&mut bench);
    local_members(&mut bench);
    join_and_leave(&mut bench);
    fan_out(&mut bench);
    large_group::rows(&mut bench);
    #[cfg(all(feature = "http-api", feature = "tcp"))]
    http_batch::row(&mut bench);
    cache(&mut bench);
    instructions(&mut bench.report);
    bench.report.finish();
}
