//! Refusals and outages over NATS.

use muster_router::transport::nats::{NatsBuilder, NatsLimits, NatsTransport};

use super::*;
use crate::support::nats::{NatsServer, Proxy, is_installed};

fn tolerant_limits() -> NatsLimits {
    NatsLimits { claim_timeout: LONG_STALL, shutdown_timeout: LONG_STALL, ..NatsLimits::default() }
}

fn tolerant(node: &str, url: String) -> NatsBuilder {
    let options = NatsTransport::connect_options().connection_timeout(WATCHDOG).ping_interval(WATCHDOG);
    NatsTransport::builder(node)
        .servers(url)
        .options(options)
        .link(tolerant_links())
        .limits(tolerant_limits())
}

/// Builds a node whose start waits for the first answer, even if that is late.
fn newcomer(node: &str, url: String) -> NatsTransport {
    let limits = NatsLimits { discovery_window: LONG_STALL, ..tolerant_limits() };
    tolerant(node, url).limits(limits).build().unwrap()
}

/// Asserts that `a` refused the node during its discovery, and that a later session with `x` ended the problem.
fn assert_accepted_late(story: &[String]) {
    assert!(story[1].contains("refused this node: a: `vnodes` mismatch"), "{story:?}");
    assert_eq!(story[2..], ["settled", "up x", "no problem"]);
}

// Catches: a refusal that is not reported; and one that is overlooked because `Close` came with it,
// so that the start waits for all of `handshake_timeout`.
#[tokio::test]
async fn a_refused_newcomer_has_a_problem_until_its_first_session() {
    if !is_installed("a refusal") {
        return;
    }
    let (server, began) = (NatsServer::start(), Instant::now());
    let a = tolerant("a", server.url()).build().unwrap();
    let at_y =
        check_refusal(&a, || Arc::new(newcomer("x", server.url())), |_| newcomer("y", server.url())).await;
    // Both `a` and `x` answer that their cluster has one node, so the first answer can end the discovery.
    if at_y != ACCEPTED {
        assert_accepted_late(&at_y);
    }
    assert!(began.elapsed() < WATCHDOG / 2, "{:?}", began.elapsed());
}

// Catches: a refusal that stays because the accepting peer has answered after discovery had settled.
#[tokio::test]
async fn a_late_answer_ends_a_refusal() {
    if !is_installed("a late answer") {
        return;
    }
    let server = NatsServer::start();
    let proxy = Proxy::to(server.address()).await;
    let other = || Terms { vnodes: 64, ..terms("s") };
    let a = tolerant("a", server.url()).build().unwrap();
    let (_at_a, _) = Reports::start(&a, terms("s")).await;
    let x = newcomer("x", proxy.url());
    let (_at_x, _) = Reports::start(&x, other()).await;
    proxy.freeze();
    let y = newcomer("y", server.url());
    let (at_y, _) = Reports::start(&y, other()).await;
    proxy.heal();
    at_y.until("no problem").await;
    assert_accepted_late(&at_y.story());
}

// Catches: a goodbye that is reported as a plain `peer_down`.
#[tokio::test]
async fn a_shutdown_is_a_departure() {
    if !is_installed("a departure") {
        return;
    }
    let server = NatsServer::start();
    let node = |name| tolerant(name, server.url()).build().unwrap();
    check_departure(&node("a"), || node("b")).await;
}

// Catches: a shutdown that returns once the socket has taken the last frames. Closing the connection then makes
// the server discard what it has not read.
#[tokio::test]
async fn a_shutdown_waits_until_the_server_has_its_last_frames() {
    if !is_installed("a departure") {
        return;
    }
    let server = NatsServer::start();
    let proxy = Proxy::to(server.address()).await;
    let a = tolerant("a", server.url()).build().unwrap();
    let b = newcomer("b", proxy.url());
    let (at_a, to) = Reports::start(&a, terms("s")).await;
    let (_at_b, _) = Reports::start(&b, terms("s")).await;
    b.try_send(&to, Frame::new(Lane::Data, "first", "")).unwrap();
    at_a.until("frame").await;
    proxy.freeze();
    b.try_send(&to, Frame::new(Lane::Data, "last", "")).unwrap();
    let mut shutdown = b.shutdown();
    let early = tokio::time::timeout(Duration::from_millis(300), &mut shutdown).await;
    assert!(early.is_err(), "the server has received nothing");
    proxy.heal();
    shutdown.await;
    at_a.until("down b").await;
    assert_eq!(at_a.all()[2..], ["up b", "frame", "frame", "left b", "down b"]);
}

// Catches: failed reconnects that use up the limit on logged server errors.
#[tokio::test]
async fn a_server_error_is_logged_after_many_client_errors() {
    if !is_installed("server errors") {
        return;
    }
    let config = |subjects: &str| {
        format!(
            r#"authorization {{ users = [ {{ user: a, password: pw, permissions: {{ subscribe: "{subjects}" }} }} ] }}"#
        )
    };
    let (log, server) = (crate::logs::logs(), NatsServer::start_configured(&config("muster.>")));
    let proxy = Proxy::to(server.address()).await;
    let options = NatsTransport::connect_options()
        .connection_timeout(WATCHDOG)
        .user_and_password("a".into(), "pw".into())
        .reconnect_delay_callback(|_| Duration::from_millis(1));
    let a = tolerant("a", proxy.url()).options(options).build().unwrap();
    let (reports, _) = Reports::start(&a, terms("s")).await;
    proxy.cut();
    eventually("reconnects have failed", || a.stats().errors > 16 && !a.stats().connected).await;
    proxy.heal();
    reports.until("no problem").await;
    server.reconfigure(&config("other.>"));
    eventually("the node is offline again", || reports.count("problem") == 2).await;
    assert!(!log.lines(&["NATS server error", "Permissions Violation"]).is_empty());
}

/// Revokes b's permission to subscribe until b has noticed, and broadcasts meanwhile.
async fn check_revocation(supplies_client: bool) {
    let config = |b_may: &str| {
        let b = format!(r#"{{ user: b, password: pw, permissions: {{ subscribe: "{b_may}" }} }}"#);
        format!("authorization {{ users = [ {{ user: a, password: pw }}, {b} ] }}")
    };
    let server = NatsServer::start_configured(&config("muster.>"));
    let options = |user: &str| {
        NatsTransport::connect_options()
            .connection_timeout(WATCHDOG)
            .user_and_password(user.into(), "pw".into())
    };
    let a =
        scope(tolerant("a", server.url()).options(options("a")).build().unwrap(), Config::default()).await;
    // The watchdog runs at the pace of `ping_timeout`.
    let link = LinkConfig { ping_timeout: Duration::from_secs(3), ..tolerant_links() };
    let b = match supplies_client {
        true => NatsTransport::builder("b").client(options("b").connect(server.url()).await.unwrap()),
        false => tolerant("b", server.url()).options(options("b")),
    };
    let b = scope(b.link(link).build().unwrap(), Config::default()).await;
    settle(&[a.clone(), b.clone()]).await;
    let mut inbox = b.subscribe("room").await.unwrap();

    server.reconfigure(&config("other.>"));
    eventually("b is offline", || problem(&b).is_some()).await;
    let Some(Problem::Offline { reason }) = problem(&b) else { panic!("{:?}", b.health()) };
    let cause = if supplies_client { "are not received" } else { "Permissions Violation" };
    assert!(reason.contains(cause) || !timing_checks(), "{reason}");
    a.try_broadcast("room", "meanwhile").unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!b.health().serving.ok && a.health().serving.ok);

    server.reconfigure(&config("muster.>"));
    eventually("b serves again", || b.health().serving.ok).await;
    settle(&[a.clone(), b.clone()]).await;
    a.broadcast("room", "afterwards").await.unwrap();
    let first = next_text(&mut inbox).await;
    // After a stall the session may have ended, and the first broadcast with it.
    assert!(first == "meanwhile" || !timing_checks(), "{first}");
    assert!(first == "afterwards" || next_text(&mut inbox).await == "afterwards");
}

// Catches: a node that stays deaf, and `Ready`, after the server has dropped its subscriptions.
#[tokio::test]
async fn revoked_subscriptions_are_renewed() {
    if is_installed("a revoked permission") {
        check_revocation(false).await;
    }
}

// Catches: relying on the server's error, which a supplied client does not pass on.
#[tokio::test]
async fn revoked_subscriptions_of_a_supplied_client_are_renewed() {
    if is_installed("a revoked permission") {
        check_revocation(true).await;
    }
}
