//! The cost of concurrent joins on one inbox.

use std::time::Duration;

use allocation_counter::measure;
use futures_util::FutureExt;
use muster_router::Muster;
use muster_router::transport::memory::Network;

/// Returns the bytes allocated per call, while `count` joins wait together and then half of their groups are left.
fn bytes_per_join(count: usize) -> u64 {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let network = Network::new();
    let start = |name| runtime.block_on(Muster::builder("t").transport(network.node(name)).start()).unwrap();
    let nodes = [start("a"), start("b")];
    runtime.block_on(async { tokio::time::sleep(Duration::from_secs(2)).await });
    let inbox = nodes[0].inbox();
    let names = (0..).map(|number| format!("room:{number}"));
    let is_remote = |name: &String| runtime.block_on(nodes[0].explain(name)).unwrap().router.as_str() == "b";
    let remote: Vec<String> = names.filter(is_remote).take(count).collect();
    let allocated = measure(|| {
        runtime.block_on(async {
            let mut joins: Vec<_> = remote.iter().map(|name| Box::pin(inbox.join(name))).collect();
            assert!(joins.iter_mut().all(|join| join.now_or_never().is_none()));
            inbox.leave_all(remote.iter().step_by(2));
            for join in joins {
                join.await.unwrap();
            }
        });
    });
    assert_eq!(inbox.groups().len(), count / 2);
    allocated.bytes_total / count as u64
}

// Catches: a join or a leave that visits every other join in progress.
#[test]
fn ten_times_the_concurrent_joins_cost_ten_times_as_much() {
    let count = if cfg!(debug_assertions) { 20 } else { 5_000 };
    let few = bytes_per_join(count);
    let many = bytes_per_join(10 * count);
    println!("bytes allocated per join: {few} among {count}, and {many} among ten times as many");
    assert!(many <= few * 3 / 2);
}
