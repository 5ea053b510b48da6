//! One group with 100,000 members on one node: the cost of joins, leaves and deliveries, and the delay that
//! its broadcasts cause for concurrent joins.

use std::sync::Arc;
use std::time::Duration;

use muster_router::{BroadcastId, Message, Muster, Peer};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::counted::{bare_senders, cluster};
use crate::runtime;
use crate::support::report::{Row, Target, Unit};
use crate::support::{Round, selected, smoke};
use crate::{Bench, FAN_OUT_BASELINE, GROUP, JOIN_BATCH, Metric};

fn members() -> usize {
    if smoke() { 1000 } else { 100_000 }
}

pub(crate) fn rows(bench: &mut Bench) {
    if selected("crowd_fan_out") || selected("crowd_join") || selected("crowd_leave") {
        single_threaded(bench);
    }
    if selected("crowd_waits") {
        with_readers(bench);
    }
}

/// Measures joins, leaves and fan-out on one thread, with no reading tasks.
fn single_threaded(bench: &mut Bench) {
    let runtime = runtime();
    let node = cluster(&runtime, 1).remove(0);
    let mut inboxes: Vec<_> =
        (0..members()).map(|_| runtime.block_on(node.subscribe(GROUP)).unwrap()).collect();
    let rows = [
        ("crowd_join", "joins of a group of 100,000, one thread"),
        ("crowd_leave", "leaves of that group, one thread"),
    ];
    crate::joins_and_leaves(bench, &node, &vec![GROUP.into(); JOIN_BATCH], rows, 1e6);
    if selected("crowd_fan_out") {
        bench.pair(
            ("crowd_fan_out", "one delivery among 100,000 mailboxes"),
            (Metric::Time, Target::RatioAtMost(1.25)),
            members() as f64,
            |count| crate::mailbox_loop(&node, &mut inboxes, count),
            FAN_OUT_BASELINE,
            crate::bare_loop(&node, members()),
        );
    }
}

/// Measures the slowest join while every member has a reading task. A join must queue behind those tasks in
/// the scheduler, as it does when they read plain channels. The ratio shows any delay beyond that.
fn with_readers(bench: &mut Bench) {
    let workers = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let node = cluster(&workers, 1).remove(0);
    let (senders, receivers) = bare_senders(members());
    workers.block_on(async {
        for mut receiver in receivers {
            tokio::spawn(async move { while receiver.recv().await.is_some() {} });
            let mut inbox = node.subscribe(GROUP).await.unwrap();
            tokio::spawn(async move { while inbox.recv().await.is_some() {} });
        }
    });
    let _held = workers.block_on(node.join_fn("room", |_| ())).unwrap();
    let rounds = if smoke() { 1 } else { 5 };
    let senders: Arc<[_]> = senders.into();
    for (group, what) in
        [(GROUP, "a group while 100,000 tasks read from it"), ("room", "another group meanwhile")]
    {
        let round = |_| {
            let (caller, origin, senders) = (node.clone(), node.peer().clone(), senders.clone());
            let ours = move || {
                caller.broadcast_local(GROUP, crate::payload());
            };
            let baseline = move || bare_broadcast(origin.clone(), &senders);
            let ours = workers.block_on(slowest_join(&node, group, ours));
            Round::times(ours, workers.block_on(slowest_join(&node, group, baseline)))
        };
        let rounds: Vec<Round> = (0..rounds).map(round).collect();
        let what = format!("slowest join of {what}");
        let against = "the same while a plain loop sends to the tasks";
        // The maximum of 1,000 samples is noisy, so report the median of the rounds.
        bench.report.row(Row::paired(&what, Unit::Seconds, &rounds, against, Target::RatioAtMost(1.5)));
    }
}

fn bare_broadcast(origin: Peer, senders: &[mpsc::Sender<Message>]) {
    let message = Message::new(GROUP, crate::payload(), BroadcastId::new(origin, 0), Vec::new());
    senders.iter().for_each(|sender| sender.try_send(message.clone()).unwrap());
}

/// Joins once per millisecond while another task calls `send` every 100 ms. Returns the longest time from a
/// join's scheduled start to its completion.
async fn slowest_join(node: &Muster, group: &'static str, send: impl Fn() + Send + 'static) -> Duration {
    const JOINS: usize = 1000;
    const PAUSE: Duration = Duration::from_millis(100);
    let sending = tokio::spawn(async move {
        loop {
            send();
            tokio::time::sleep(PAUSE).await;
        }
    });
    let node = node.clone();
    let joining = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut slowest = Duration::ZERO;
        for _ in 0..if smoke() { 10 } else { JOINS } {
            let due = ticks.tick().await;
            let joined = node.join_fn(group, |_| ()).await.unwrap();
            slowest = slowest.max(due.elapsed());
            joined.leave();
        }
        slowest
    });
    let slowest = joining.await.unwrap();
    sending.abort();
    slowest
}
