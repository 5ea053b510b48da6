//! Slow lines, which must not cost a connection to NATS, and frozen servers, which must not cost a session.

use muster_router::Subscription;
use muster_router::transport::nats::async_nats::{ConnectOptions, Event};
use muster_router::transport::nats::{NatsBuilder, NatsTransport};

use super::*;
use crate::support::nats::{Line, NatsServer, Proxy, is_installed};

/// Twice the default timeout tolerates a stall, and is still too short for the client's own failover.
fn build(builder: NatsBuilder) -> NatsTransport {
    let link = LinkConfig { ping_timeout: Duration::from_secs(6), ..tolerant_links() };
    if timing_checks() { builder } else { builder.link(link) }.build().unwrap()
}

fn node(name: &str, url: String) -> NatsBuilder {
    NatsTransport::builder(name).servers(url)
}

fn servers(arguments: &[&str]) -> [NatsServer; 3] {
    let clustered = [&["--cluster_name", "test", "--cluster", "nats://127.0.0.1:-1"], arguments].concat();
    let first = NatsServer::start_with(&clustered);
    let route = first.route();
    let join = || NatsServer::start_with(&[&clustered[..], &["--routes", &route]].concat());
    [first, join(), join()]
}

/// Two linked scopes with a member on `b`.
struct Pair {
    a: Muster,
    b: Muster,
    inbox: Subscription,
}

impl Pair {
    async fn start(a: &NatsTransport, b: &NatsTransport) -> Self {
        let (a, b) = tokio::join!(scope(a.clone(), Config::default()), scope(b.clone(), Config::default()));
        settle(&[a.clone(), b.clone()]).await;
        Self { inbox: b.subscribe("room").await.unwrap(), a, b }
    }

    /// Broadcasts until `moved` has resumed its link over a new connection, and checks that nothing is lost.
    async fn check_failover(&mut self, moved: &NatsTransport) {
        let (mut sent, began, before) = (0, Instant::now(), moved.stats());
        while moved.stats().link.resumed == before.link.resumed {
            let linked = self.a.members().len() == 2 && self.b.members().len() == 2;
            assert!(linked && began.elapsed() < WATCHDOG, "the session ended: {:?}", moved.stats());
            self.a.broadcast("room", sent.to_string()).await.unwrap();
            sent += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        println!("failover after {:?}", began.elapsed());
        for number in 0..sent {
            assert_eq!(next_text(&mut self.inbox).await, number.to_string());
        }
        assert!(sent > 0 && moved.stats().disconnects > before.disconnects, "{:?}", moved.stats());
    }
}

// Catches: taking a ping or a probe that waits behind data for a dead server or a lost subscription.
#[tokio::test]
async fn a_large_broadcast_over_a_slow_line_costs_no_connection() {
    if !is_installed("a slow line") {
        return;
    }
    let check = async |slow_sender: bool| {
        let server = NatsServer::start();
        let slow = Line { bits_per_second: Some(1_000_000), ..Line::default() };
        let proxy = Proxy::balancing(vec![server.address()], [slow; 2]).await;
        let (to_a, to_b) =
            if slow_sender { (proxy.url(), server.url()) } else { (server.url(), proxy.url()) };
        let (a, b) = (build(node("a", to_a)), build(node("b", to_b)));
        let mut pair = Pair::start(&a, &b).await;
        let (opened, payload) = (a.stats().opened, "x".repeat(1 << 20));
        pair.a.broadcast("room", payload.clone()).await.unwrap();
        assert!(next_text(&mut pair.inbox).await == payload);
        assert_eq!((a.stats().disconnects, b.stats().disconnects, a.stats().opened), (0, 0, opened));
    };
    tokio::join!(check(true), check(false));
}

/// Starts `count` nodes on the server itself.
async fn direct_nodes(server: &NatsServer, count: usize) -> Vec<(NatsTransport, Arc<Reports>, Peer)> {
    let start = async |index| {
        let transport = build(node(&format!("b{index}"), server.url()));
        let (reports, peer) = Reports::start(&transport, terms("s")).await;
        (transport, reports, peer)
    };
    futures_util::future::join_all((0..count).map(start)).await
}

// Catches: one peer's data that delays the pings and acknowledgements of the others, on either side of a line.
#[tokio::test]
async fn peers_that_share_a_slow_line_keep_their_sessions() {
    if !is_installed("a shared slow line") {
        return;
    }
    // Each case is the direction, the number of peers, and how many of them take part in 1 MiB of traffic.
    let check = async |uplink: bool, count: usize, busy: usize| {
        let server = NatsServer::start();
        let slow = Line { bits_per_second: Some(1_000_000), ..Line::default() };
        let proxy = Proxy::balancing(vec![server.address()], [slow; 2]).await;
        let peers = direct_nodes(&server, count).await;
        let a = build(node("a", proxy.url()));
        let (at_a, me) = Reports::start(&a, terms("s")).await;
        let linked = || at_a.count("up") == count && peers.iter().all(|(_, at, _)| at.count("up a") == 1);
        eventually("all links", linked).await;
        let frame = Frame::new(Lane::Data, "", vec![0; (1 << 20) / busy]);
        for (b, _, peer) in &peers[..busy] {
            if uplink { a.try_send(peer, frame.clone()) } else { b.try_send(&me, frame.clone()) }.unwrap();
        }
        let count_all =
            |what| at_a.count(what) + peers.iter().map(|(_, at, _)| at.count(what)).sum::<usize>();
        eventually("the frames or an end", || count_all("frame") == busy || count_all("down") > 0).await;
        let counts = (count_all("frame"), count_all("down"), a.stats().disconnects, a.stats().opened);
        assert_eq!(counts, (busy, 0, 0, count as u64), "uplink: {uplink}, {busy} of {count} peers");
    };
    tokio::join!(check(true, 3, 1), check(true, 8, 8), check(false, 3, 1), check(false, 3, 2));
}

// Catches: a shared window that only the receivers reopen.
#[tokio::test]
async fn a_frozen_peer_does_not_hold_the_uplink() {
    if !is_installed("a frozen peer") {
        return;
    }
    let server = NatsServer::start();
    let proxy = Proxy::to(server.address()).await;
    let [a, b, frozen] = [("a", server.url()), ("b", server.url()), ("c", proxy.url())]
        .map(|(name, url)| node(name, url).link(tolerant_links()).build().unwrap());
    let ((at_a, _), (at_b, to_b), (_at_c, to_c)) = tokio::join!(
        Reports::start(&a, terms("s")),
        Reports::start(&b, terms("s")),
        Reports::start(&frozen, terms("s"))
    );
    eventually("both links", || at_a.count("up") == 2).await;
    proxy.freeze();
    for to in [&to_c, &to_b] {
        a.try_send(to, Frame::new(Lane::Data, "", vec![0; 2 << 20])).unwrap();
    }
    at_b.until("frame").await;
    assert_eq!(at_a.count("down"), 0);
}

// Catches: passing on the client's bare "timed out", and a limit that is not the configured one.
#[tokio::test]
async fn a_handshake_timeout_names_its_limit_and_option() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let builder = || node("a", format!("nats://{}", silent.local_addr().unwrap()));
    let check = async |builder: NatsBuilder, limit: &str| {
        let reports = Arc::new(Reports::default());
        let error = build(builder).start(inbound(&reports, terms("s"))).await.unwrap_err().to_string();
        for part in ["NATS", "handshake timed out", limit, "connection_timeout(", "NatsBuilder::options"] {
            assert!(error.contains(part), "{part}: {error}");
        }
    };
    let short = NatsTransport::connect_options().connection_timeout(Duration::from_millis(50));
    tokio::join!(check(builder(), "after 2s;"), check(builder().options(short), "after 50ms;"));
}

// Catches: a connection timeout below 2 s, and watchdogs that expire within one round trip.
#[tokio::test]
async fn a_node_starts_and_stays_online_after_a_slow_handshake() {
    if !is_installed("a slow handshake") {
        return;
    }
    let server = NatsServer::start();
    // INFO, CONNECT and PONG cross the line one after another.
    let far = Line { latency: Duration::from_millis(1700) / 3, ..Line::default() };
    let proxy = Proxy::balancing(vec![server.address()], [far; 2]).await;
    let mut a = node("a", proxy.url());
    if !timing_checks() {
        // The default leaves only 300 ms for a stall. The test above checks its value.
        a = a.options(NatsTransport::connect_options().connection_timeout(WATCHDOG));
    }
    let a = build(a);
    let (reports, _) = Reports::start(&a, terms("s")).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!((a.stats().disconnects, reports.count("problem")), (0, 0), "{:?}", reports.all());
}

// Catches: a client that gives up a frozen server only after the sessions have ended, or returns to it.
#[tokio::test]
async fn a_frozen_server_loses_no_broadcast() {
    if !is_installed("a frozen server") {
        return;
    }
    for supplies_client in [false, true] {
        let [_first, second, third] = servers(&[]);
        let b = build(match supplies_client {
            true => {
                let client = NatsTransport::connect_options().connect(second.url()).await.unwrap();
                NatsTransport::builder("b").client(client)
            }
            false => node("b", second.url()),
        });
        let mut pair = Pair::start(&build(node("a", third.url())), &b).await;
        second.signal("STOP");
        pair.check_failover(&b).await;
    }
}

// Catches: a failover by a command to the client, which takes none while its socket is full.
#[tokio::test]
async fn a_frozen_server_is_left_although_the_socket_is_full() {
    if !is_installed("a frozen server") {
        return;
    }
    let server = NatsServer::start();
    let [frozen, spare] = [Proxy::to(server.address()).await, Proxy::to(server.address()).await];
    let limits = muster_router::transport::nats::NatsLimits { window: 32 << 20, ..Default::default() };
    let options = NatsTransport::connect_options().retain_servers_order();
    let a = build(node("a", frozen.url()).servers(spare.url()).options(options).limits(limits));
    let b = build(node("b", server.url()));
    let (at_b, to) = Reports::start(&b, terms("s")).await;
    let (at_a, _) = Reports::start(&a, terms("s")).await;
    at_a.until("up b").await;
    let frame = Frame::new(Lane::Data, "", vec![0; 24 << 20]);
    // The first frame opens the congestion windows, so that the second can fill the socket.
    a.send(&to, frame.clone()).await.unwrap();
    at_b.until("frame").await;
    frozen.freeze();
    a.send(&to, frame).await.unwrap();
    eventually("the frame or the end", || at_b.count("frame") + at_b.count("down") > 1).await;
    assert_eq!((at_b.count("frame"), at_b.count("down")), (2, 0));
}

// Catches: waiting out a connection timeout at an advertised address, or at the frozen server.
#[tokio::test]
async fn a_frozen_server_behind_a_load_balancer_loses_no_broadcast() {
    if !is_installed("a load balancer") {
        return;
    }
    let unreachable = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let [first, second, third] =
        servers(&["--client_advertise", &unreachable.local_addr().unwrap().to_string()]);
    // The balancer sends the first three reconnects to the frozen server.
    let turns = [&second, &second, &second, &second, &first].map(NatsServer::address);
    let balancer = Proxy::balancing(turns.to_vec(), [Line::default(); 2]).await;
    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = events.clone();
    let b = build(node("b", balancer.url()).on_event(move |event| seen.lock().push(event.clone())));
    let mut pair = Pair::start(&build(node("a", third.url())), &b).await;
    second.signal("STOP");
    pair.check_failover(&b).await;
    assert_eq!(*events.lock(), [Event::Connected, Event::Disconnected, Event::Connected]);
}

// Catches: a choice of server that overrides `retain_servers_order`, after a disconnect or a failover.
#[tokio::test]
async fn a_reconnect_keeps_the_order_of_the_servers() {
    if !is_installed("the order of servers") {
        return;
    }
    let server = NatsServer::start();
    let mut proxies = Vec::new();
    for _ in 0..5 {
        proxies.push(Proxy::to(server.address()).await);
    }
    let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
    let options = NatsTransport::connect_options().retain_servers_order();
    let b = build(node("b", urls.join(",")).options(options));
    let mut pair = Pair::start(&build(node("a", server.url())), &b).await;
    // Each fault causes a reconnect only if `b` uses that proxy.
    let steps = [
        (0, Proxy::blip as fn(&Proxy)),
        (0, Proxy::blip),
        (0, Proxy::freeze),
        (1, Proxy::blip),
        (0, Proxy::cut),
        (1, Proxy::blip),
    ];
    for (index, fault) in steps {
        fault(&proxies[index]);
        tokio::time::timeout(LONG_STALL, pair.check_failover(&b)).await.expect("b uses another server");
        proxies[index].heal();
    }
}

// Catches: reconnecting the application's client although no server could take it.
#[tokio::test]
async fn a_pause_of_the_only_server_leaves_a_supplied_client_connected() {
    if !is_installed("a paused server") {
        return;
    }
    let server = NatsServer::start();
    let client = ConnectOptions::new().connect(server.url()).await.unwrap();
    let a = NatsTransport::builder("a").client(client).build().unwrap();
    let (reports, _) = Reports::start(&a, terms("s")).await;
    server.signal("STOP");
    reports.until("problem").await;
    server.signal("CONT");
    reports.until("no problem").await;
    assert_eq!(a.stats().disconnects, 0);
}
