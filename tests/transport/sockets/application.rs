//! The application's part in a transport from `build_with`: its step of the start, and its reports of outages.

use muster_router::transport::{Problem, Transport};
use muster_router::{Reason, Status};
use tokio::time::{Instant, timeout};

use super::*;
use crate::support::tolerant_tcp;

/// Longer than every timeout of a start.
const SLOW: Duration = Duration::from_secs(20);

fn unconnected(builder: TcpBuilder) -> Arc<TcpTransport> {
    Arc::new(builder.build_with(stream::pending(), |address| Net::default().dial(address)).unwrap())
}

async fn start(transport: &Arc<TcpTransport>) -> Result<Muster, muster_router::StartError> {
    Muster::builder("rooms").transport(transport.clone()).start().await
}

fn offline(reason: &str) -> [Reason; 1] {
    [Reason::Transport { problem: Problem::Offline { reason: reason.into() } }]
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_reported_offline_does_not_serve() {
    let net = Net::default();
    let (a, transport) = net.start(builder("a")).await;
    let nodes = [a.clone(), net.join("b", "a").await];
    settle(&nodes).await;
    transport.report_offline("the broker is down");
    eventually("a stops serving", || !a.health().serving.ok).await;
    assert_eq!(a.health().serving.reasons, offline("the broker is down"));
    assert!(nodes[1].health().serving.ok);
    transport.report_online();
    assert_works(&nodes).await;
    assert!(a.health().serving.ok);
}

// Catches: a node that is ready alone until the backoff of its dials has passed.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_reported_online_links_before_it_serves() {
    for peer_returns in [true, false] {
        let net = Net::default();
        let (a, transport) = net.start(builder("a")).await;
        let nodes = [a.clone(), net.join("b", "a").await];
        settle(&nodes).await;
        transport.report_offline("the broker is down");
        let listeners = std::mem::take(&mut *net.listeners.lock());
        net.break_all();
        sleep(SLOW).await;
        assert!(a.connected().is_empty());
        if peer_returns {
            *net.listeners.lock() = listeners;
        }
        let reported = Instant::now();
        transport.report_online();
        a.until_ready(SLOW).await.unwrap();
        assert_eq!(a.connected().len(), usize::from(peer_returns));
        assert_eq!(reported.elapsed() < Duration::from_millis(100), peer_returns);
        assert!(reported.elapsed() < Duration::from_secs(2));
    }
}

#[tokio::test(start_paused = true)]
async fn an_offline_report_applies_to_every_later_start() {
    let transport = unconnected(builder("a"));
    transport.report_offline("no broker yet");
    for _ in 0..2 {
        let a = start(&transport).await.unwrap();
        assert_ne!(a.status(), Status::Ready);
        assert_eq!(a.until_ready(SLOW).await.unwrap_err().reasons, offline("no broker yet"));
        a.shutdown().await;
    }
    transport.report_online();
    start(&transport).await.unwrap().until_ready(SLOW).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_start_awaits_a_registration_before_its_first_dial_and_uses_its_seeds() {
    let net = Net::default();
    let (a, at_a) = net.start(builder("a")).await;
    let registering = |node: &str, found: Vec<String>| {
        let at_a = at_a.clone();
        builder(node).on_start(move || {
            let (at_a, found) = (at_a.clone(), found.clone());
            async move {
                let accepted = at_a.stats().accepted;
                sleep(SLOW).await;
                assert_eq!(at_a.stats().accepted, accepted);
                Ok(found)
            }
        })
    };
    let began = Instant::now();
    let (b, _) = net.start(registering("b", Vec::new()).seed(address("a"))).await;
    assert!(began.elapsed() >= SLOW);
    b.until_ready(WATCHDOG).await.unwrap();
    assert_eq!(b.connected().len(), 1);
    let (c, _) = net.start(registering("c", vec![address("a")])).await;
    c.until_ready(WATCHDOG).await.unwrap();
    assert_eq!(c.connected().len(), 2);
    assert_works(&[a, b, c]).await;
}

#[tokio::test]
async fn the_step_of_a_start_can_find_seeds_for_tcp_too() {
    let at_a = Arc::new(tolerant_tcp("a").build().unwrap());
    let a = start(&at_a).await.unwrap();
    let seed = at_a.local_addr().unwrap().to_string();
    let at_b = tolerant_tcp("b").on_start(move || std::future::ready(Ok(vec![seed.clone()])));
    let b = start(&Arc::new(at_b.build().unwrap())).await.unwrap();
    settle(&[a, b]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_fails_or_is_cancelled_leaves_the_transport_ready_to_start_again() {
    let outcomes = [Some(Err(io::Error::other("no registry"))), Some(Ok(vec!["\n".to_owned()])), None, None];
    let outcomes = Mutex::new(outcomes.into_iter());
    let transport = unconnected(builder("a").on_start(move || {
        let outcome = outcomes.lock().next().unwrap_or(Some(Ok(Vec::new())));
        async move {
            match outcome {
                Some(outcome) => outcome,
                None => std::future::pending().await,
            }
        }
    }));
    for cause in ["on_start: no registry", "on_start: seed is"] {
        let error = start(&transport).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    assert!(timeout(SLOW, start(&transport)).await.is_err());
    sleep(SLOW).await;
    let shutdown = async {
        sleep(SLOW).await;
        timeout(SLOW, transport.shutdown()).await.unwrap();
    };
    let (stopped, ()) = tokio::join!(start(&transport), shutdown);
    assert!(stopped.unwrap_err().to_string().contains("stopped during start-up"));
    start(&transport).await.unwrap().until_ready(SLOW).await.unwrap();
}

// Catches: the shutdown after a cancelled start, which runs late and stops the next one.
#[tokio::test(start_paused = true)]
async fn a_start_right_after_a_cancelled_one_succeeds() {
    let transport = unconnected(builder("a").on_start(|| async {
        sleep(SLOW).await;
        Ok(Vec::new())
    }));
    assert!(timeout(SLOW / 2, start(&transport)).await.is_err());
    start(&transport).await.unwrap().until_ready(SLOW).await.unwrap();
}
