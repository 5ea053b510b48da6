//! Real nodes that must be refused because their secret, scope, terms or name conflict.

use muster_router::transport::SendError;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::tcp::TcpConfigError;

use super::*;

#[tokio::test]
async fn a_wrong_secret() {
    let log = logs();
    let a = Node::start(with_secret("a")).await;
    let wrong = Secret::new("a secret of somebody else").unwrap();
    let y = Node::start(tolerant_tcp("y").secret(wrong.clone()).seed(a.address())).await;
    let x = Node::start(tolerant_tcp("x").secret(wrong).seed(a.address())).await;
    assert_refused(&a, &x, RefusalCause::Secret, RefusalCause::Secret, with_secret("c")).await;
    // Each end logs the refusal once, with both names, despite the many dials.
    let values = ["node \"x\"", "did not prove the secret that node \"a\" uses"];
    let at_a = log.lines(&[&["me=a", "WARN"][..], &values[..]].concat());
    let at_x = log.lines(&[&["me=x", "WARN", "refused by the other end"][..], &values[..]].concat());
    assert_eq!((at_a.len(), at_x.len()), (1, 1), "{at_a:?} {at_x:?}");
    // A second node on the same host gets its own log line.
    assert_eq!(log.lines(&["me=a", "node \"y\" at"]).len(), 1);
    y.transport.shutdown().await;
    assert_eq!(log.lines(&["a secret of"]), [""; 0], "a secret was logged");
    assert!(x.refused(RefusalCause::Secret) >= 4, "{:?}", x.stats());
}

#[tokio::test]
async fn a_secret_on_one_side_only() {
    let log = logs();
    let values = ["uses a secret without TLS", "uses neither TLS nor a secret"];
    let a = Node::start(with_secret("a")).await;
    let x = Node::start(tolerant_tcp("x").seed(a.address())).await;
    assert_refused(&a, &x, RefusalCause::Mode, RefusalCause::Mode, with_secret("c")).await;
    assert_eq!(log.lines(&[&["me=a"][..], &values[..]].concat()).len(), 1);
    assert_eq!(log.lines(&[&["me=x"][..], &values[..]].concat()).len(), 1);

    let b = Node::start(tolerant_tcp("b")).await;
    let y = Node::start(with_secret("y").seed(b.address())).await;
    assert_refused(&b, &y, RefusalCause::Mode, RefusalCause::Mode, tolerant_tcp("d")).await;
    assert_eq!(log.lines(&[&["me=b"][..], &values[..]].concat()).len(), 1);
    assert_eq!(log.lines(&[&["me=y"][..], &values[..]].concat()).len(), 1);
}

#[tokio::test]
async fn another_scope() {
    let log = logs();
    let a = Node::start(with_secret("a")).await;
    let elsewhere = Terms { scope: "lobby".into(), ..terms("rooms") };
    let x = Node::start_on(with_secret("x").seed(a.address()), elsewhere).await;
    assert_refused(&a, &x, RefusalCause::Scope, RefusalCause::Scope, with_secret("c")).await;
    for me in ["me=a", "me=x"] {
        assert_eq!(log.lines(&[me, "\"lobby\"", "\"rooms\""]).len(), 1, "{me}");
    }
}

#[tokio::test]
async fn hazard_23_other_ring_parameters() {
    let log = logs();
    let a = Node::start(with_secret("a")).await;
    let other = Terms { vnodes: 64, ..terms("rooms") };
    let x = Node::start_on(with_secret("x").seed(a.address()), other).await;
    assert_refused(&a, &x, RefusalCause::Link, RefusalCause::Link, with_secret("c")).await;
    for (me, values) in [("me=a", "has 128, the peer 64"), ("me=x", "has 64, the peer 128")] {
        assert_eq!(log.lines(&[me, "`vnodes` mismatch", values]).len(), 1, "{me}");
    }
}

#[tokio::test]
async fn hazard_23_another_major_version_of_the_protocol() {
    let log = logs();
    let a = Node::start(with_secret("a")).await;
    let other = Terms { protocol: 7, ..terms("rooms") };
    let x = Node::start_on(with_secret("x").seed(a.address()), other).await;
    assert_refused(&a, &x, RefusalCause::Link, RefusalCause::Link, with_secret("c")).await;
    for me in ["me=a", "me=x"] {
        assert_eq!(log.lines(&[me, "protocol version", "7", "1"]).len(), 1, "{me}");
    }
}

#[tokio::test]
async fn the_same_name_twice() {
    let log = logs();
    let a = Node::start(with_secret("a")).await;
    let b = Node::start(with_secret("b").seed(a.address())).await;
    a.until_linked(&["b"]).await;
    let twin = Node::start(with_secret("a").seed(a.address())).await;
    assert_refused(&a, &twin, RefusalCause::SameName, RefusalCause::SameName, with_secret("c")).await;
    // Both ends log both addresses.
    let addresses = [twin.address(), a.address()];
    let values: Vec<&str> = addresses.iter().map(String::as_str).collect();
    assert_eq!(log.lines(&values).len(), 2);
    assert_eq!((a.linked(), b.linked()), (vec!["b".to_owned()], vec!["a".to_owned()]));
    assert_eq!(a.reports.0.lock().unwrap().all.iter().filter(|event| event.ends_with(" b")).count(), 1);
}

/// All nodes may share one seed list, so a node's own address in it is not an error.
#[tokio::test]
async fn the_own_address_among_the_seeds() {
    let log = logs();
    let probe = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = probe.local_addr().unwrap().port();
    drop(probe);
    // A node never dials its advertised address. Here that differs from the listening address, as behind NAT.
    let (address, outside) = (format!("127.0.0.1:{port}"), refusing_address());
    let a = tolerant_tcp("a").listen(&address).advertise(outside).seed(&address).secret(secret());
    let a = Node::start(a).await;
    eventually_with(|| format!("{:?}", a.stats()), || a.refused(RefusalCause::Itself) >= 1).await;
    let b = Node::start(with_secret("b").seed(&address)).await;
    b.until_linked(&["a"]).await;
    assert_eq!(a.stats().all_refused(), a.refused(RefusalCause::Itself), "{:?}", a.stats());
    assert_eq!(log.lines(&["WARN"]), [""; 0]);
}

// Catches: a node that starts alone without saying which seeds failed.
#[tokio::test]
async fn a_node_that_starts_alone_warns_with_its_seeds() {
    let (log, seed) = (logs(), refusing_address());
    let builder = with_secret("a").seeds([seed.as_str(), "b.test:1"]);
    let _a = Node::start(builder.resolver(|_| async { Ok(Vec::new()) })).await;
    assert_eq!(log.lines(&["WARN", "starting alone", &seed, "b.test:1"]).len(), 1, "{:?}", log.lines(&[]));
}

/// If the nodes linked, a frame above the lower limit would be accepted by the sender and then lost.
#[tokio::test]
async fn different_frame_limits_are_refused() {
    let log = logs();
    let a = Node::start(with_secret("a")).await;
    let link = LinkConfig { max_frame: 200_000, ..tolerant_links() };
    let x = Node::start(with_secret("x").link(link).seed(a.address())).await;
    assert_refused(&a, &x, RefusalCause::Link, RefusalCause::Link, with_secret("c")).await;
    let both = ["200000", &LinkConfig::default().max_frame.to_string(), "max_frame"].map(str::to_owned);
    for me in ["me=a", "me=x"] {
        let with = [&["WARN", me][..], &both.each_ref().map(String::as_str)].concat();
        assert!(!log.lines(&with).is_empty(), "{:?}", log.lines(&[]));
    }
}

#[tokio::test]
async fn tr_01_a_frame_above_the_limit_is_an_error_at_the_sender() {
    let link = LinkConfig { max_frame: 1000, ..tolerant_links() };
    let a = Node::start(with_secret("a").link(link.clone())).await;
    let b = Node::start(with_secret("b").link(link).seed(a.address())).await;
    b.until_linked(&["a"]).await;
    a.until_linked(&["b"]).await;
    let to = b.peer("a").unwrap();
    let long = data(&"x".repeat(1001));
    let Err(SendError::TooLarge(back)) = b.transport.try_send(&to, long.clone()) else {
        panic!("try_send accepted an oversized frame")
    };
    assert_eq!(back, long);
    let Err(SendError::TooLarge(_)) = b.transport.send(&to, long).await else {
        panic!("send accepted an oversized frame")
    };
    let exact = data(&"y".repeat(1000));
    b.transport.send(&to, exact.clone()).await.unwrap();
    eventually_with(|| "the frame after it".into(), || a.reports.0.lock().unwrap().frames == [exact.clone()])
        .await;
    assert_eq!((a.reports.0.lock().unwrap().all.len(), a.stats().malformed), (1, 0));
}

#[test]
fn an_open_address_needs_protection() {
    let open = |listen: &str| TcpTransport::builder("a").listen(listen).advertise("10.0.0.1:7001");
    for listen in ["0.0.0.0:7001", "[::]:7001", "10.0.0.1:7001", "chat.example.com:7001"] {
        let error = open(listen).build().unwrap_err();
        assert!(matches!(error, TcpConfigError::Exposed { .. }), "{error}");
        assert_eq!(error.option(), "listen");
        assert!(error.to_string().contains(listen), "{error}");
        open(listen).insecure().build().unwrap();
        open(listen).secret(secret()).build().unwrap();
    }
    for listen in ["127.0.0.1:7001", "127.8.8.8:0", "[::1]:7001", "localhost:7001"] {
        open(listen).build().unwrap();
    }
}
