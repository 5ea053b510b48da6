//! The conformance suite on NATS against a real server, and the NATS-specific cases: subjects, credentials,
//! permissions and name claims.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use muster_router::Peer;
use muster_router::testing::conformance::{Harness, Recorder, Seen, Unsupported};
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::Network;
use muster_router::transport::nats::{NatsBuilder, NatsConfigError, NatsLimits, NatsTransport, async_nats};
use muster_router::transport::{Frame, Lane, Transport, TransportError};
use parking_lot::Mutex;

use crate::support::nats::{NatsServer, Proxy, is_installed};

use crate::support::*;

/// A private server, with a proxy in front of it for each node.
struct Nats {
    server: Option<NatsServer>,
    /// In order of creation. Earlier entries stay, so a second node with the same name does not drop the
    /// first one's proxy.
    nodes: Mutex<Vec<(String, Arc<Proxy>, NatsTransport)>>,
    /// Replaces NATS when `nats-server` is not installed, so the suite skips instead of failing.
    fallback: Network,
}

impl Nats {
    fn latest(&self, node: &str) -> Option<(String, Arc<Proxy>, NatsTransport)> {
        self.nodes.lock().iter().rev().find(|(name, ..)| name == node).cloned()
    }

    fn proxy(&self, node: &str) -> Option<Arc<Proxy>> {
        self.latest(node).map(|(_, proxy, _)| proxy)
    }
}

/// NATS does not report a broken connection to the other end, so the rules that cut a node off wait for the
/// ping timeout. It must therefore stay well below the watchdog.
fn links() -> LinkConfig {
    LinkConfig {
        ping_timeout: Duration::from_secs(10),
        handshake_timeout: Duration::from_secs(10),
        reconnect_grace: crate::grace_for_current_rule(Duration::from_secs(2)),
        stall_timeout: WATCHDOG,
        ..LinkConfig::default()
    }
}

fn limits() -> NatsLimits {
    NatsLimits {
        discovery_window: Duration::from_secs(2),
        claim_timeout: LONG_STALL,
        ..NatsLimits::default()
    }
}

/// The client's default connection timeout of five seconds does not survive a stall.
fn connect_options() -> async_nats::ConnectOptions {
    NatsTransport::connect_options().connection_timeout(WATCHDOG)
}

fn builder(node: &str) -> NatsBuilder {
    NatsTransport::builder(node).options(connect_options()).link(links()).limits(limits())
}

#[async_trait]
impl Harness for Nats {
    async fn new() -> Self {
        let server = is_installed("a rule of the conformance suite").then(NatsServer::start);
        Nats { server, nodes: Mutex::default(), fallback: Network::new() }
    }
    async fn transport(&self, node: &str) -> Arc<dyn Transport> {
        let Some(server) = &self.server else { return Arc::new(self.fallback.node(node)) };
        let proxy = Arc::new(Proxy::to(server.address()).await);
        let mut limits = limits();
        if crate::is_current_rule("discovery_settles_once") {
            // The rule requires the peer's answer within the window.
            limits.discovery_window = LONG_STALL;
        }
        let transport = builder(node).limits(limits).servers(proxy.url()).build().expect("valid");
        self.nodes.lock().push((node.to_owned(), proxy, transport.clone()));
        Arc::new(transport)
    }
    fn patience(&self) -> Duration {
        WATCHDOG
    }
    fn skipped(&self, rule: &str, why: &str) {
        let known = self.server.is_none() || why.contains("that one end sees");
        assert!(known, "every other rule applies here, but {rule} was skipped: {why}");
    }
    async fn blip(&self, a: &str, _b: &str) -> Result<(), Unsupported> {
        self.proxy(a).ok_or(Unsupported)?.blip();
        Ok(())
    }
    async fn cut(&self, a: &str, _b: &str) -> Result<(), Unsupported> {
        self.proxy(a).ok_or(Unsupported)?.cut();
        Ok(())
    }
    async fn heal(&self, a: &str, _b: &str) -> Result<(), Unsupported> {
        self.proxy(a).ok_or(Unsupported)?.heal();
        Ok(())
    }
    async fn crash(&self, node: &str) -> Result<(), Unsupported> {
        let (_, _, transport) = self.latest(node).ok_or(Unsupported)?;
        transport.crash().await;
        Ok(())
    }
    async fn freeze(&self, node: &str) -> Result<(), Unsupported> {
        self.proxy(node).ok_or(Unsupported)?.freeze();
        Ok(())
    }
    async fn thaw(&self, node: &str) -> Result<(), Unsupported> {
        self.proxy(node).ok_or(Unsupported)?.heal();
        Ok(())
    }
}

muster_router::transport_conformance!(Nats);

/// A started transport, the recorder of its reports, and its identity.
struct Node {
    transport: NatsTransport,
    recorder: Arc<Recorder>,
    peer: Peer,
}

impl Node {
    async fn start(transport: NatsTransport, scope: &str) -> Result<Self, TransportError> {
        let recorder = Recorder::new(Arc::new(AtomicU64::new(1)), WATCHDOG);
        let peer = transport.start(inbound(&recorder, terms(scope))).await?;
        Ok(Self { transport, recorder, peer })
    }
}

fn transport_on(server: &NatsServer, node: &str) -> NatsTransport {
    builder(node).servers(server.url()).build().expect("valid")
}

/// Any client with publish rights can send arbitrary bytes.
#[tokio::test]
async fn bc_17_undecodable_messages_are_dropped_and_counted() {
    if !is_installed("bc-17") {
        return;
    }
    let server = NatsServer::start();
    let a = Node::start(transport_on(&server, "a"), "s").await.expect("starts");
    let b = Node::start(transport_on(&server, "b"), "s").await.expect("starts");
    a.recorder.until("b up", |log| log.is_up(&b.peer)).await.unwrap();
    b.recorder.until("a up", |log| log.is_up(&a.peer)).await.unwrap();
    let outsider = connect_options().connect(server.url()).await.expect("connects");
    let mut spy = outsider.subscribe("muster.s.node.a.*.*").await.expect("subscribes");
    outsider.flush().await.expect("flushes");
    // Learns a's inbox subject from a frame that b sends.
    b.transport.send(&a.peer, Frame::new(Lane::Data, "head", "body")).await.expect("a link");
    let subject = spy.next().await.expect("a message").subject;
    let mut rubbish: Vec<Bytes> = (0..=255_u8).map(|kind| vec![1, kind, 255, 254, 0, 1].into()).collect();
    rubbish.extend([Bytes::new(), Bytes::from(vec![0xff; 300_000]), Bytes::from_static(&[2, 1])]);
    for bytes in &rubbish {
        outsider.publish(subject.clone(), bytes.clone()).await.expect("published");
        outsider.publish("muster.s.presence", bytes.clone()).await.expect("published");
        outsider.publish("muster.s.name.a", bytes.clone()).await.expect("published");
    }
    outsider.flush().await.expect("flushes");
    b.transport.send(&a.peer, Frame::new(Lane::Data, "after", "")).await.expect("a link");
    a.recorder
        .until("the frame after it", |log| {
            log.events.iter().any(|(_, seen)| matches!(seen, Seen::Frame(_, frame) if frame.head == "after"))
        })
        .await
        .unwrap();
    let dropped = rubbish.len() as u64 * 3;
    eventually("all malformed messages counted", || a.transport.stats().malformed >= dropped).await;
    assert_eq!(a.transport.stats().malformed, dropped);
    assert_eq!(a.recorder.with(|log| log.downs_of(&b.peer)), 0);
    a.transport.shutdown().await;
    b.transport.shutdown().await;
}

/// Node and scope names may be any UTF-8, which NATS subjects do not allow.
#[tokio::test]
async fn names_that_are_invalid_as_subjects_work() {
    if !is_installed("odd names") {
        return;
    }
    let server = NatsServer::start();
    let scope = "räume.* > 1";
    let long = "x".repeat(255);
    let mut nodes = Vec::new();
    for name in ["a.b", "a b", "*", ">", "\u{1f600}", &long] {
        nodes.push(Node::start(transport_on(&server, name), scope).await.expect("starts"));
    }
    for node in &nodes {
        node.recorder.until("all others up", |log| log.up.len() == nodes.len() - 1).await.unwrap();
        for other in nodes.iter().filter(|other| other.peer != node.peer) {
            node.transport.send(&other.peer, Frame::new(Lane::Control, "hello", "")).await.expect("a link");
        }
    }
    for node in &nodes {
        node.recorder
            .until("a frame from every peer", |log| log.frames.len() == nodes.len() - 1)
            .await
            .unwrap();
        node.transport.shutdown().await;
    }
}

#[tokio::test]
async fn credentials_come_from_the_client_options() {
    if !is_installed("credentials") {
        return;
    }
    let server = NatsServer::start_with(&["--user", "chat", "--pass", "secret"]);
    let build = |options| builder_with(&server, options).build().expect("valid");
    let wrong = connect_options().user_and_password("chat".into(), "guess".into());
    let error = Node::start(build(wrong), "s").await.err().expect("refused");
    assert!(
        matches!(&error, TransportError::Failed { reason } if reason.contains("authorization")),
        "{error}"
    );
    assert!(!error.to_string().contains("guess"), "{error}");
    let right = || connect_options().user_and_password("chat".into(), "secret".into());
    let a = Node::start(build(right()), "s").await.expect("starts");
    // With a client that the caller supplies.
    let client = right().connect(server.url()).await.expect("connects");
    let b = NatsTransport::builder("b").link(links()).limits(limits()).client(client.clone());
    let b = Node::start(b.build().expect("valid"), "s").await.expect("starts");
    a.recorder.until("b up", |log| log.is_up(&b.peer)).await.unwrap();
    b.transport.shutdown().await;
    a.recorder.until("b down", |log| log.downs_of(&b.peer) == 1).await.unwrap();
    assert_eq!(
        client.connection_state(),
        async_nats::connection::State::Connected,
        "the transport must not close a supplied client"
    );
    a.transport.shutdown().await;
}

/// `async_nats` ignores credentials in server URLs, so the transport must extract them.
#[tokio::test]
async fn credentials_in_a_url_are_used_at_every_server() {
    if !is_installed("credentials in a URL") {
        return;
    }
    let server = NatsServer::start_with(&["--user", "chat", "--pass", "a,b@c"]);
    let refusing = refusing_address();
    let servers = |login: &str| format!("nats://{login}@{refusing},{}", server.address());
    // Credentials in a URL exclude connect options.
    let builder = |node: &str| NatsTransport::builder(node).link(links()).limits(limits());
    let build = |node: &str, login: &str| builder(node).servers(servers(login)).build().expect("valid");
    let wrong = Node::start(build("a", "chat:hush"), "s").await.err().expect("refused").to_string();
    assert!(!wrong.contains("hush"), "{wrong}");
    let a = Node::start(build("a", "chat:a%2Cb%40c"), "s").await.expect("starts");
    a.transport.shutdown().await;

    let server = NatsServer::start_with(&["--auth", "s3cret"]);
    let token = format!("nats://s3cret@{}", server.address());
    let token = builder("a").servers(token).build();
    let a = Node::start(token.expect("valid"), "s").await.expect("starts");
    a.transport.shutdown().await;
}

// Catches: a `nkeys` feature that does not reach the client. The fixtures hold a throwaway operator's account
// and user, which do not expire.
#[cfg(feature = "nkeys")]
#[tokio::test]
async fn a_creds_file_authenticates() {
    if !is_installed("a .creds file") {
        return;
    }
    let server = NatsServer::start_configured(include_str!("operator.conf"));
    let build = |options| builder_with(&server, options).build().expect("valid");
    let error = Node::start(build(connect_options()), "s").await.err().expect("refused").to_string();
    assert!(error.contains("authorization"), "{error}");
    let creds = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transport/nats/user.creds");
    let options = connect_options().credentials_file(creds).await.expect("readable");
    Node::start(build(options), "s").await.expect("starts").transport.shutdown().await;
}

/// A subscribe or publish without permission does not fail at the client. A node that started anyway would be
/// isolated, and its members would miss every broadcast.
#[tokio::test]
async fn an_account_without_rights_does_not_start() {
    if !is_installed("an account without rights") {
        return;
    }
    let all = r#"publish: "m.>", subscribe: "m.>""#;
    let cases = [
        ("nothing", r#"publish: "x.>", subscribe: "x.>""#, "m.s.node.a"),
        ("deaf", r#"publish: "m.>", subscribe: "x.>""#, "m.s.node.a"),
        ("mute", r#"publish: "x.>", subscribe: "m.>""#, "m.s.node.a"),
        ("blind", r#"publish: "m.>", subscribe: { allow: "m.>", deny: "m.*.presence" }"#, "m.s.presence"),
        ("unseen", r#"publish: { allow: "m.>", deny: "m.*.presence" }, subscribe: "m.>""#, "m.s.presence"),
        ("nameless", r#"publish: "m.>", subscribe: { allow: "m.>", deny: "m.*.name.>" }"#, "m.s.name.a"),
    ];
    let user = |(name, rights): (&str, &str)| {
        format!("{{ user: {name}, password: pw, permissions: {{ {rights} }} }}\n")
    };
    let users: String =
        cases.iter().map(|(name, rights, _)| (*name, *rights)).chain([("all", all)]).map(user).collect();
    let server = NatsServer::start_configured(&format!("authorization {{ users = [\n{users}] }}\n"));
    let options = |name: &str| connect_options().user_and_password(name.into(), "pw".into());
    let build = |node: &str| builder(node).prefix("m");
    // A supplied client does not pass on the server's errors, so missing permissions are detected by this
    // timeout.
    let short_links = LinkConfig { handshake_timeout: Duration::from_secs(1), ..links() };
    let short_limits = NatsLimits { claim_timeout: Duration::from_secs(1), ..limits() };
    for (name, _, subject) in cases {
        let own = build("a").servers(server.url()).options(options(name)).build().expect("valid");
        let client = options(name).connect(server.url()).await.expect("connects");
        let given = NatsTransport::builder("a")
            .prefix("m")
            .client(client)
            .limits(short_limits.clone())
            .link(short_links.clone())
            .build();
        // After a stall the short timeout may expire on an earlier, permitted subject, which the error then
        // names.
        for (transport, exact) in [(own, true), (given.expect("valid"), timing_checks())] {
            let subject = if exact { subject } else { "m.s." };
            let error = Node::start(transport, "s").await.err().unwrap_or_else(|| panic!("{name} started"));
            let TransportError::Failed { reason } = &error else { panic!("{name}: {error}") };
            for part in [subject, "may not publish or subscribe there", "`m.>`"] {
                assert!(reason.contains(part), "{name}: {reason}");
            }
        }
    }
    // Permissions on the prefix are sufficient.
    let start =
        |node: &str| build(node).servers(server.url()).options(options("all")).build().expect("valid");
    let a = Node::start(start("a"), "s").await.expect("starts");
    let b = Node::start(start("b"), "s").await.expect("starts");
    a.recorder.until("b up", |log| log.is_up(&b.peer)).await.unwrap();
    b.recorder.until("a up", |log| log.is_up(&a.peer)).await.unwrap();
    b.transport.send(&a.peer, Frame::new(Lane::Bulk, "head", "body")).await.expect("a link");
    a.recorder.until("its frame", |log| log.frames_from(&b.peer) == 1).await.unwrap();
    assert_eq!((a.transport.stats().errors, b.transport.stats().errors), (0, 0));
    for node in [a, b] {
        node.transport.shutdown().await;
    }
}

/// A client with publish rights can forge incarnations. At most `NatsLimits::peers` of them get a connection,
/// even if each one announces that it is leaving.
#[tokio::test]
async fn hazard_22_forged_incarnations_get_a_bounded_number_of_connections() {
    if !is_installed("invented lives") {
        return;
    }
    const INCARNATIONS: u8 = 100;
    let server = NatsServer::start();
    let bounds = NatsLimits { peers: 4, ..limits() };
    // No handshake times out during the test.
    let link = LinkConfig { handshake_timeout: Duration::from_secs(60), ..links() };
    let m = builder("m").servers(server.url()).limits(bounds).link(link).build();
    let m = Node::start(m.expect("valid"), "s").await.expect("starts");
    let outsider = connect_options().connect(server.url()).await.expect("connects");
    // Without a subscriber, the server would answer "no responders".
    let _there = outsider.subscribe("muster.s.node.a.*.*").await.expect("subscribes");
    let inbox = {
        let mut spy = outsider.subscribe("muster.s.node.m.*.*").await.expect("subscribes");
        let b = Node::start(transport_on(&server, "b"), "s").await.expect("starts");
        m.recorder.until("b up", |log| log.is_up(&b.peer)).await.unwrap();
        let subject = spy.next().await.expect("a message").subject;
        b.transport.shutdown().await;
        m.recorder.until("b down", |log| log.downs_of(&b.peer) == 1).await.unwrap();
        subject
    };
    let before = m.transport.stats();
    // Node "a", instance id, incarnation 1, epoch 0, presence kind, interval 1000 ms, 1 node.
    let presence = |instance: u8, kind: u8| [1, b'a', instance, 1, 0, kind, 0xe8, 0x07, 1];
    for leaves in [false, true] {
        for instance in 1..=INCARNATIONS {
            // Dialer number and window.
            let open = [&[1, 4][..], &presence(instance, 2), &[instance, 0x80, 0x80, 0x04]].concat();
            outsider.publish(inbox.clone(), open.into()).await.expect("published");
            if leaves {
                let leaving = [&[1, 1][..], &presence(instance, 4)].concat();
                outsider.publish(inbox.clone(), leaving.into()).await.expect("published");
            }
        }
    }
    outsider.flush().await.expect("flushes");
    let seen = before.messages_in + 3 * u64::from(INCARNATIONS);
    eventually("all forged messages received", || m.transport.stats().messages_in >= seen).await;
    let after = m.transport.stats();
    assert_eq!(after.malformed, before.malformed);
    assert!(after.opened > before.opened, "the forged messages must be well-formed");
    assert!(after.opened - before.opened <= 4, "{after:?}");
    assert!(after.too_many - before.too_many >= 2 * u64::from(INCARNATIONS) - 8, "{after:?}");
    m.transport.shutdown().await;
}

fn builder_with(server: &NatsServer, options: async_nats::ConnectOptions) -> NatsBuilder {
    builder("a").servers(server.url()).options(options)
}

#[tokio::test]
async fn start_fails_without_a_server() {
    let transport = builder("a").servers(format!("nats://{}", refusing_address())).build().expect("valid");
    let error = Node::start(transport.clone(), "s").await.err().expect("no server is listening");
    assert!(matches!(error, TransportError::Failed { .. }), "{error}");
    // The failed start leaves no state behind.
    let again = Node::start(transport, "s").await.err().expect("no server is listening");
    assert!(matches!(again, TransportError::Failed { .. }), "{again}");
}

/// The server knows whether a name has a subscriber, so a claim needs no fixed wait. Of two simultaneous
/// claims, at most one succeeds.
#[tokio::test]
async fn two_starts_at_one_moment_give_one_node() {
    if !is_installed("two starts at one moment") {
        return;
    }
    let server = NatsServer::start();
    for round in 0..10 {
        let scope = format!("round-{round}");
        let (first, second) = tokio::join!(
            Node::start(transport_on(&server, "a"), &scope),
            Node::start(transport_on(&server, "a"), &scope)
        );
        let started = [&first, &second].iter().filter(|start| start.is_ok()).count();
        assert!(started <= 1, "round {round}: both started");
        for refused in [&first, &second].into_iter().filter_map(|start| start.as_ref().err()) {
            assert!(matches!(refused, TransportError::Superseded { .. }), "{refused}");
        }
        for node in [first, second].into_iter().flatten() {
            node.transport.shutdown().await;
        }
    }
}

/// A start must not wait for a closed client to reconnect, which it never does.
#[tokio::test]
async fn a_start_whose_client_is_closed_fails() {
    if !is_installed("a client that is closed") {
        return;
    }
    let server = NatsServer::start();
    let others = connect_options().connect(server.url()).await.expect("connects");
    let mut spy = others.subscribe("muster.s.presence").await.expect("subscribes");
    others.flush().await.expect("flushes");
    let client = connect_options().connect(server.url()).await.expect("connects");
    let slow = NatsLimits { discovery_window: Duration::from_secs(60), ..limits() };
    let a = NatsTransport::builder("a").link(links()).client(client.clone()).limits(slow).build();
    let start = tokio::spawn(Node::start(a.expect("valid"), "s"));
    // After the permission probe and the hello, the node waits for answers.
    for _ in 0..2 {
        spy.next().await.expect("a message");
    }
    client.drain().await.expect("drains");
    let ended = tokio::time::timeout(Duration::from_secs(40), start).await.expect("the start hangs");
    let Err(error) = ended.unwrap() else { panic!("it started without NATS") };
    assert!(error.to_string().contains("closed"), "{error}");
}

/// A holder of a name that does not answer the claim is presumed dead. When it returns, it reports that it
/// was superseded.
#[tokio::test]
async fn bc_23_a_holder_that_is_cut_off_does_not_keep_its_name() {
    if !is_installed("bc-23") {
        return;
    }
    let server = NatsServer::start();
    let proxy = Proxy::to(server.address()).await;
    let zombie = builder("a").servers(proxy.url()).build();
    let zombie = Node::start(zombie.expect("valid"), "s").await.expect("starts");
    let b = Node::start(transport_on(&server, "b"), "s").await.expect("starts");
    zombie.recorder.until("b up", |log| log.is_up(&b.peer)).await.unwrap();
    // The connection stays open, so the server still lists the old holder as a subscriber.
    proxy.freeze();
    let short_claim = NatsLimits { claim_timeout: Duration::from_secs(1), ..limits() };
    let a = builder("a").servers(server.url()).limits(short_claim).build();
    let a = Node::start(a.expect("valid"), "s").await.expect("starts");
    b.recorder.until("the new incarnation up", |log| log.is_up(&a.peer)).await.unwrap();
    b.transport.send(&a.peer, Frame::new(Lane::Data, "for the new one", "")).await.expect("a link");
    a.recorder.until("its frame", |log| log.frames_from(&b.peer) == 1).await.unwrap();
    proxy.heal();
    zombie
        .recorder
        .until("that it was superseded", |log| {
            log.events.iter().any(|(_, seen)| matches!(seen, Seen::Up(peer) if *peer == a.peer))
        })
        .await
        .unwrap();
    assert!(b.recorder.with(|log| log.is_up(&a.peer)), "the new incarnation must stay up");
    for node in [a, b] {
        node.transport.shutdown().await;
    }
}

#[test]
fn every_option_is_checked_and_named() {
    let plain = || NatsTransport::builder("a").servers("nats://127.0.0.1:4222");
    assert!(plain().build().is_ok());
    assert!(NatsTransport::builder("a").servers("a:1, tls://b:2 ,").prefix("x.y").build().is_ok());
    let limits = |change: fn(&mut NatsLimits)| {
        let mut limits = NatsLimits::default();
        change(&mut limits);
        plain().limits(limits)
    };
    let link = |change: fn(&mut LinkConfig)| {
        let mut link = LinkConfig::default();
        change(&mut link);
        plain().link(link)
    };
    for (builder, option) in [
        (NatsTransport::builder("").servers("x"), "node"),
        (NatsTransport::builder("a"), "servers"),
        (NatsTransport::builder("a").servers("http://x"), "servers"),
        (plain().prefix("a b"), "prefix"),
        (limits(|limits| limits.window = 1), "window"),
        (limits(|limits| limits.message = 100), "message"),
        (limits(|limits| limits.peers = 0), "peers"),
        (limits(|limits| limits.presence_interval = Duration::ZERO), "presence_interval"),
        (limits(|limits| limits.discovery_window = Duration::from_secs(61)), "discovery_window"),
        (limits(|limits| limits.claim_timeout = Duration::ZERO), "claim_timeout"),
        (limits(|limits| limits.shutdown_timeout = Duration::ZERO), "shutdown_timeout"),
        (link(|link| link.ping_interval = None), "link"),
        (link(|link| link.ping_timeout = Duration::from_millis(1)), "link"),
        (link(|link| link.max_frame = 0), "link"),
        (link(|link| link.queue_frames = 0), "link"),
        (link(|link| link.piece_bytes = 0), "link"),
    ] {
        let error = builder.build().err().unwrap_or_else(|| panic!("{option} was accepted"));
        assert_eq!(error.option(), option, "{error}");
        assert!(error.to_string().contains(&format!("`{option}`")), "{error}");
    }
    let secret = NatsTransport::builder("a").servers("nats://me:secret@:x").build().expect_err("no address");
    assert!(
        matches!(secret, NatsConfigError::Server { .. }) && !secret.to_string().contains("secret"),
        "{secret}"
    );
}
