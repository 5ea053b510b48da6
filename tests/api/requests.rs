//! Requests to named handlers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::requests::{Handler, RequestError, ServeError};
use muster_router::transport::memory::Network;
use muster_router::*;
use tokio::time::{Instant, sleep};

use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Serves a handler that sleeps for the seconds in its payload and returns its node's name. Counts its runs.
fn serve_sleep(muster: &Muster, runs: &Arc<AtomicUsize>) -> Handler {
    let (runs, name) = (runs.clone(), muster.node().to_string());
    let handler = muster.serve("sleep", move |request| {
        runs.fetch_add(1, Ordering::Relaxed);
        let (time, name) = (u32::from(request.payload[0]) * SECOND, name.clone());
        async move { (sleep(time).await, name).1 }
    });
    handler.unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_failure_is_typed_and_tells_whether_the_handler_may_have_run() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    for server in [&a, &b] {
        let (node, runs) = (server.node().clone(), Arc::default());
        let guard = serve_sleep(server, &runs);
        let _large = server.serve("large", |_| async { vec![0; (1 << 20) + 1] }).unwrap();
        let ask = async |handler: &str, payload: &'static [u8]| {
            let (before, began) = (runs.load(Ordering::Relaxed), Instant::now());
            let error = a.request(&node, handler, payload, 2 * SECOND).await.unwrap_err();
            assert!(error.may_have_run() || runs.load(Ordering::Relaxed) == before, "{error}");
            (error.may_have_run(), began.elapsed().as_secs(), error)
        };
        let missing =
            |handler: &str| RequestError::NoSuchHandler { node: node.clone(), handler: handler.into() };
        assert_eq!(ask("other", b"").await, (false, 0, missing("other")));
        assert_eq!(ask("sleep", b"").await, (true, 0, RequestError::Panicked { node: node.clone() }));
        assert_eq!(ask("sleep", &[3]).await, (true, 2, RequestError::TimedOut { node: node.clone() }));
        assert_eq!(ask("large", b"").await, (true, 0, RequestError::BadReply { node: node.clone() }));
        assert!(matches!(server.serve("sleep", |_| async { "" }), Err(ServeError::AlreadyServed { .. })));
        let (reply, ()) = tokio::join!(a.request(&node, "sleep", vec![2], MINUTE), async {
            sleep(SECOND).await;
            drop(guard);
        });
        assert_eq!(reply.unwrap(), node.as_str(), "a running request outlives its guard");
        assert_eq!(ask("sleep", &[0]).await, (false, 0, missing("sleep")));
    }
    let _sleep = serve_sleep(&b, &Arc::default());
    let (began, crash) = (Instant::now(), async { (sleep(SECOND).await, network.crash("b")) });
    let (lost, _) = tokio::join!(a.request("b", "sleep", vec![50], MINUTE), crash);
    assert_eq!(
        (lost, began.elapsed() < 5 * SECOND),
        (Err(RequestError::NodeLost { node: node_id("b") }), true)
    );
    assert_eq!(
        a.request("b", "sleep", "", MINUTE).await,
        Err(RequestError::NoSuchNode { node: node_id("b") })
    );
    assert!(matches!(
        a.request("a", "x", vec![0; 2 << 20], MINUTE).await,
        Err(RequestError::PayloadTooLarge { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn a_group_request_ends_when_each_holder_has_answered_or_is_down() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b", "c", "d", "router"]).await;
    let (room, runs) = (group_routed_by(&nodes[0], "router", "room"), Arc::default());
    let _handlers = [0, 1, 2, 4].map(|index| serve_sleep(&nodes[index], &runs));
    let _members = join_all(nodes[..4].iter().map(|node| node.subscribe(&room))).await;
    let ask = async || {
        let began = Instant::now();
        let all = nodes[0].request_group(&room, "sleep", vec![1], MINUTE).await.unwrap();
        assert!(
            all.replies.iter().all(|(node, reply)| reply == node.as_str()) && began.elapsed() < 6 * SECOND
        );
        let names = |nodes: Vec<&NodeId>| nodes.into_iter().map(NodeId::as_str).collect::<Vec<_>>().join(" ");
        format!("{} / {}", names(all.replies.keys().collect()), names(all.failed.keys().collect()))
    };
    assert_eq!((ask().await, runs.load(Ordering::Relaxed)), ("a b c / d".into(), 3));
    let crash = async { (sleep(SECOND / 2).await, network.crash("c")) };
    assert_eq!(tokio::join!(ask(), crash).0, "a b / c d");
    // The others agree on a view without c.
    sleep(SECOND / 10).await;
    network.freeze("router");
    assert_eq!(ask().await, "a b / d router", "a node that the majority takes for dead holds nothing");
    assert_eq!(runs.load(Ordering::Relaxed), 8, "only holders run the handler");
}

#[tokio::test(start_paused = true)]
async fn a_full_handler_refuses_only_its_own_caller() {
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let runs = Arc::default();
    let (_sleep, _echo) =
        (serve_sleep(&b, &runs), b.serve("echo", |request| async { request.payload }).unwrap());
    let _member = b.subscribe("room").await.unwrap();
    for (count, size, admitted) in [(4100, 1, 4096), (34, 1 << 20, 32)] {
        let payload = Bytes::from(vec![20; size]);
        let call = |_| {
            let (a, payload) = (a.clone(), payload.clone());
            tokio::spawn(async move { a.request("b", "sleep", payload, MINUTE).await })
        };
        let calls: Vec<_> = (0..count).map(call).collect();
        sleep(SECOND).await;
        let began = Instant::now();
        assert_eq!(a.request("b", "echo", "x", MINUTE).await.unwrap(), "x");
        assert_eq!(c.request("b", "sleep", vec![0], MINUTE).await.unwrap(), "b");
        assert_eq!(a.member_count("room").await.unwrap().count, 1);
        assert!(a.broadcast("room", "x").await.unwrap().skipped.is_empty() && began.elapsed() < SECOND / 10);
        let errors = join_all(calls).await.into_iter().filter_map(|call| call.unwrap().err());
        assert_eq!(
            errors.collect::<Vec<_>>(),
            vec![RequestError::Busy { node: node_id("b") }; count - admitted]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_survives_a_break_and_a_graceful_shutdown() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let runs = Arc::default();
    let _sleep = serve_sleep(&b, &runs);
    let trouble = async {
        network.cut("a", "b");
        sleep(SECOND).await;
        network.heal_all();
        sleep(SECOND).await;
        assert_eq!(b.drain(SECOND).await.unwrap_err().requests, 1);
        b.graceful_shutdown(MINUTE).await.unwrap();
    };
    let (reply, ()) = tokio::join!(a.request("b", "sleep", vec![5], MINUTE), trouble);
    assert_eq!((reply.unwrap(), runs.load(Ordering::Relaxed)), ("b".into(), 1));
    assert_eq!(Arc::strong_count(&runs), 1, "a stopped scope drops its handlers");
    assert_eq!(b.serve("x", |_| async { "" }).unwrap_err(), ServeError::Stopped);
}

// Catches: handlers that are aborted although the shutdown returns `Ok`, and refused requests that seem to have run.
#[tokio::test(start_paused = true)]
async fn a_graceful_shutdown_finishes_the_accepted_requests_and_refuses_the_rest() {
    let network = Network::new();
    network.delay("a", "b", SECOND / 20..SECOND / 10);
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let runs = Arc::default();
    let _sleep = serve_sleep(&b, &runs);
    let ask_after = async |time| {
        sleep(time).await;
        a.request("b", "sleep", vec![1], MINUTE).await
    };
    let stop = async {
        sleep(SECOND).await;
        b.graceful_shutdown(MINUTE).await.unwrap();
    };
    let (results, ()) = tokio::join!(join_all((0..200).map(|turn| ask_after(turn * SECOND / 50))), stop);
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert_eq!(runs.load(Ordering::Relaxed), 200 - errors.len());
    assert!(errors.iter().all(|error| !error.may_have_run()), "{errors:?}");
    assert_eq!(errors[0], RequestError::ShuttingDown { node: node_id("b") });
    let counted = format!("outcome=\"not_run\"}} {}\n", errors.len());
    assert!(a.prometheus_text().contains(&counted));
}

// Catches: `NoSuchHandler` from a node that has dropped its handlers and still has its links.
#[tokio::test(start_paused = true)]
async fn a_node_in_a_plain_shutdown_says_that_it_is_shutting_down() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let _sleep = serve_sleep(&b, &Arc::default());
    let request = a.request("b", "sleep", vec![0], MINUTE);
    let (result, ()) = tokio::join!(biased; request, b.shutdown());
    assert_eq!(result, Err(RequestError::ShuttingDown { node: node_id("b") }));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_outlasts_a_graceful_shutdown_is_in_its_result() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let _sleep = serve_sleep(&b, &Arc::default());
    let during_the_drain = async {
        sleep(SECOND).await;
        a.request("b", "sleep", vec![50], MINUTE).await
    };
    let stop = async {
        sleep(SECOND / 2).await;
        b.graceful_shutdown(5 * SECOND).await
    };
    let (before, during, stopped) =
        tokio::join!(a.request("b", "sleep", vec![2], MINUTE), during_the_drain, stop);
    assert!(before.is_ok() && during.unwrap_err().may_have_run());
    assert_eq!(stopped.unwrap_err().requests, 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_carries_its_deadline() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let _left = b.serve("left", |request| async move {
        (request.deadline.unwrap() - Instant::now()).as_secs_f64().round().to_string()
    });
    sleep(SECOND).await;
    for caller in [&a, &b] {
        assert_eq!(caller.request("b", "left", "", 7 * SECOND).await.unwrap(), "7");
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_disconnect_ends_with_its_link_or_its_scope() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let (waiting, unpolled) = (tokio::spawn(a.until_disconnected(b.peer())), a.until_disconnected(b.peer()));
    for (outage, ends) in [(SECOND, false), (10 * SECOND, true)] {
        network.cut("a", "b");
        sleep(outage).await;
        network.heal_all();
        sleep(10 * SECOND).await;
        assert_eq!((waiting.is_finished(), a.connected().len()), (ends, 1));
    }
    let ends = async |wait| tokio::time::timeout(SECOND, wait).await.is_ok();
    assert!(ends(unpolled).await && ends(a.until_disconnected(a.peer())).await);
    assert!(!ends(a.until_disconnected(b.peer())).await);
    let last = a.until_disconnected(b.peer());
    a.shutdown().await;
    assert!(ends(last).await);
}

#[tokio::test(start_paused = true)]
async fn a_handler_given_to_the_builder_serves_the_first_request() {
    let network = Network::new();
    let [a, _b] = cluster(&network, ["a", "b"]).await;
    let node = Muster::builder("rooms").transport(network.node("c")).serve("early", |_| async { "served" });
    let start = async {
        let c = node.start().await.unwrap();
        sleep(SECOND / 100).await;
        let late = c.serve("late", |_| async { "served" }).unwrap();
        (c, late)
    };
    let ask = async {
        a.until(MINUTE, |state| state.view.len() == 3).await.unwrap();
        tokio::join!(a.request("c", "early", "", MINUTE), a.request("c", "late", "", MINUTE))
    };
    let ((c, _late), (early, late)) = tokio::join!(start, ask);
    assert_eq!(early.unwrap(), "served");
    assert!(matches!(late, Err(RequestError::NoSuchHandler { .. })), "{late:?}");
    assert!(matches!(c.serve("early", |_| async { "" }), Err(ServeError::AlreadyServed { .. })));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_name_of_a_handler_fails_the_start_before_the_node_joins() {
    let network = Network::new();
    let long = "x".repeat(256);
    for (name, rule) in
        [("", "1 to 255"), (&long, "1 to 255"), ("muster.x", "begin with"), ("first", "no other")]
    {
        let node = Muster::builder("rooms").transport(network.node("a")).serve("first", |_| async { "" });
        let error = node.serve(name, |_| async { "" }).start().await.unwrap_err().to_string();
        assert!(error.contains(&format!("serve is {name:?}")) && error.contains(rule), "{error}");
        assert_eq!(network.nodes(), []);
    }
}
