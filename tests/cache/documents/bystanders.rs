//! Calls that stay open for long, and the other calls of their nodes.

use tokio::time::timeout;

use super::*;
use crate::support::counting::{Counting, Sent};

const PROMPT: Duration = Duration::from_millis(20);

// Catches: dropped calls that leave the caller's budget while they still fill the owner's.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn dropped_calls_to_a_stuck_actor_delay_no_other_key() {
    let cluster = Cluster::new(20).await;
    let a = cluster.node("a");
    let keys = cluster.keys_on("b");
    for _ in 0..35 {
        for _ in 0..200 {
            let stuck = document(&a, keys[0]);
            tokio::spawn(async move { timeout(2 * SECOND, stuck.call(Command::Hang)).await });
        }
        sleep(SECOND).await;
        assert!(time_of(&a, keys[1], Command::Read).await < PROMPT);
    }
}

// Catches: kept replies that use up the budget of their key, or of their node.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn kept_replies_delay_no_call() {
    for (keys, polls, is_relayed) in [(1, 1200, false), (10_000, 1, false), (1, 5000, true)] {
        let cluster = Cluster::with(|config| config.partitions(1), 1).await;
        let owner = NODES.into_iter().find(|name| !cluster.keys_on(name).is_empty()).unwrap();
        let caller = NODES.into_iter().find(|name| *name != owner).unwrap();
        if is_relayed {
            cluster.network.cut(caller, owner);
            sleep(5 * SECOND).await;
        }
        let caller = cluster.node(caller);
        let polled = (1..=keys).flat_map(|key| std::iter::repeat_n(key, polls));
        let edit = async {
            sleep(2 * SECOND).await;
            assert!(time_of(&caller, 0, Command::Edit).await < PROMPT);
            assert!(time_of(&caller, 1, Command::Edit).await < PROMPT);
            call_all(&caller, 2..=keys, Command::Edit).await;
        };
        let (replies, ()) = tokio::join!(call_all(&caller, polled, Command::Poll), edit);
        assert_eq!(replies, [(1, keys * polls as i64)].into());
    }
}

// Catches: kept replies without a bound, and a bound that also refuses the call which would answer them.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_reply_beyond_the_limit_fails_only_its_call() {
    const LIMIT: usize = 65_536;
    let cluster = Cluster::new(20).await;
    let a = cluster.node("a");
    let key = cluster.keys_on("a")[0];
    let beyond = async {
        sleep(5 * SECOND).await;
        let error = document(&a, key).call(Command::Poll).await.unwrap_err();
        assert_eq!(error, ActorError::TooManyKeptReplies { node: a.node().clone() });
        assert!(time_of(&a, key, Command::Edit).await < PROMPT);
    };
    let (replies, ()) = tokio::join!(call_all(&a, vec![key; LIMIT], Command::Poll), beyond);
    assert_eq!(replies, [(2, LIMIT as i64)].into());
}

// Catches: a new owner that waits for the caller's earlier call, which the predecessor has taken.
#[tokio::test(start_paused = true)]
async fn a_reply_that_outlives_its_actor_holds_back_no_later_call() {
    let mut cluster = Cluster::with(|config| config.partitions(3), 20).await;
    let a = cluster.node("a");
    let key = cluster.keys_on("c")[0];
    let (_c, guard) = cluster.nodes.remove("c").unwrap();
    let after_the_move = async {
        sleep(SECOND).await;
        drop(guard);
        sleep(SECOND).await;
        assert!(time_of(&a, key, Command::Edit).await < PROMPT);
    };
    let (kept, ()) = tokio::join!(call_all(&a, [key], Command::ReadAfter(5 * SECOND)), after_the_move);
    assert_eq!(kept, [(1, 1)].into());
}

// Catches: keys that each poll for the owner of their partition.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn calls_that_wait_for_a_takeover_share_their_search() {
    let cluster = Cluster::new(6500).await;
    let sent = Arc::new(Mutex::new(Sent::default()));
    let transport = Counting(cluster.network.node("gateway"), sent.clone());
    let gateway = Muster::builder("server").transport(transport).start().await.unwrap();
    sleep(SECOND).await;
    cluster.crash("c").await;
    sleep(SECOND).await;
    let waiting = cluster.keys_on("c").into_iter().take(2000);
    assert_eq!(call_all(&gateway, waiting, Command::Read).await, [(0, 2000)].into());
    // Each request has one response.
    let frames = 2 * sent.lock().frames;
    println!("{frames} frames");
    assert!(frames < 10_000, "{frames} frames");
}
