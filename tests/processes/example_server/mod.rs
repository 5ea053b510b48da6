//! Rolls `examples/server.rs` under load, as an orchestrator would.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a panic in a helper fails the test"
)]

mod connections;
mod exposure;
mod history;
#[cfg(feature = "http-api")]
mod publishing;
mod released;

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_tungstenite::tungstenite::{self, Message, WebSocket};

use crate::agent::cluster::check_time;
use crate::process::{Process, WATCHDOG};
use crate::run_permit::RunPermit;
use crate::support::programs::{example, exchange, free_port};

/// Returns the file with the log of a node's last start.
fn log_file(node: usize) -> PathBuf {
    PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("server-n{node}.log"))
}

#[cfg(feature = "http-api")]
const API_TOKEN: &str = "the-token-of-this-test";

#[cfg(feature = "http-api")]
fn api_token_file() -> String {
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("api-token");
    std::fs::write(&file, API_TOKEN).unwrap();
    file.to_str().unwrap().to_owned()
}

struct Deployment {
    binary: PathBuf,
    /// Each node's mesh and HTTP address.
    addresses: Vec<[String; 2]>,
}

impl Deployment {
    fn new(nodes: usize) -> Self {
        let address = || format!("127.0.9.1:{}", free_port());
        Self { binary: example("server"), addresses: (0..nodes).map(|_| [address(), address()]).collect() }
    }

    /// Starts a node with these further environment variables.
    fn start(&self, node: usize, variables: &[(&str, &str)]) -> Process {
        let log = File::create(log_file(node)).unwrap();
        Process::spawn(&format!("n{node}"), self.command(node, variables).stderr(log)).unwrap()
    }

    fn command(&self, node: usize, variables: &[(&str, &str)]) -> Command {
        let seeds: Vec<&str> = self.addresses.iter().map(|[mesh, _]| mesh.as_str()).collect();
        let ([mesh, http], name) = (&self.addresses[node], format!("n{node}"));
        let mut command = Command::new(&self.binary);
        command.envs([("NODE", &name), ("MESH", mesh), ("HTTP", http), ("SEEDS", &seeds.join(","))]);
        command.envs([("MIN_NODES", "2"), ("STOP_DELAY_SECS", "0")]);
        command.envs(variables.iter().copied());
        command
    }

    /// Polls `path` until the response contains `expected`.
    fn until(&self, node: usize, path: &str, expected: &str) {
        let deadline = Instant::now() + WATCHDOG;
        loop {
            let head = format!("GET {path} HTTP/1.0");
            let response = exchange(&self.addresses[node][1], &head).unwrap_or_default();
            if response.contains(expected) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "n{node}{path}: expected {expected:?}, got {response:?}\n{}",
                std::fs::read_to_string(log_file(node)).unwrap()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Posts to the HTTP API of a node that has [`api_token_file`].
    #[cfg(feature = "http-api")]
    fn post(&self, node: usize, path: &str, body: &[u8]) {
        let mut stream = TcpStream::connect(&self.addresses[node][1]).unwrap();
        stream.set_read_timeout(Some(WATCHDOG)).unwrap();
        let headers = format!("Authorization: Bearer {API_TOKEN}\r\nContent-Length: {}", body.len());
        let head = format!("POST /api{path} HTTP/1.0\r\n{headers}\r\n\r\n");
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        assert!(response.contains("200 OK"), "{response}");
    }

    fn join(&self, node: usize) -> Client {
        self.try_join(node, "").unwrap()
    }

    fn try_join(&self, node: usize, query: &str) -> Result<Client, String> {
        let mut client = self.connect(node, &format!("/rooms/lobby{query}"))?;
        assert_eq!(client.next().unwrap()["joined"], "lobby");
        Ok(client)
    }

    fn connect(&self, node: usize, path: &str) -> Result<Client, String> {
        let address = &self.addresses[node][1];
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WATCHDOG)).unwrap();
        stream.set_nodelay(true).unwrap();
        let handshake = tungstenite::client(format!("ws://{address}{path}"), stream);
        Ok(Client(handshake.map_err(|error| error.to_string())?.0))
    }
}

struct Client(WebSocket<TcpStream>);

impl Client {
    /// Returns the next event, or `None` if the server has closed the socket in order.
    fn next(&mut self) -> Option<Value> {
        loop {
            match self.0.read().unwrap() {
                Message::Ping(_) => {}
                Message::Close(_) => {
                    // Sends the answer, for which a stopping server waits.
                    let _closed = self.0.flush();
                    return None;
                }
                message => return Some(serde_json::from_str(message.to_text().unwrap()).unwrap()),
            }
        }
    }

    fn say(&mut self, text: &str) {
        self.0.send(Message::text(text)).unwrap();
        while self.next().unwrap().get("sent").is_none() {}
    }
}

/// Restarts `node` while a client on one of the other nodes talks to a client on the third. Returns the number
/// of messages.
fn restart_under_load(deployment: &Deployment, process: &mut Process, node: usize) -> u64 {
    let [mut sender, mut reader, mut evicted] = [1, 2, 0].map(|offset| deployment.join((node + offset) % 3));
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sent = scope.spawn(|| {
            let (mut sent, deadline) = (0, Instant::now() + WATCHDOG);
            while !done.load(Ordering::Relaxed) && Instant::now() < deadline {
                sender.say(&sent.to_string());
                sent += 1;
            }
            sender.say("end");
            sent
        });
        let received = scope.spawn(|| {
            let events = std::iter::from_fn(|| reader.next()).take_while(|event| event["text"] != "end");
            // A gap fails this too.
            events
                .zip(0u64..)
                .inspect(|(event, n)| assert_eq!(event["text"], n.to_string(), "{event}"))
                .count()
        });
        for _ in 0..20 {
            evicted.next().unwrap();
        }
        process.signal("TERM").unwrap();
        while evicted.next().is_some() {}
        assert!(process.wait().unwrap().success());
        *process = deployment.start(node, &[]);
        deployment.until(node, "/started", "200 OK");
        assert!(deployment.join(node).next().unwrap().get("text").is_some());
        done.store(true, Ordering::Relaxed);
        let sent: u64 = sent.join().unwrap();
        assert_eq!(received.join().unwrap() as u64, sent);
        sent
    })
}

#[test]
fn a_rollout_loses_nothing_and_a_crash_is_reported() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(3);
    let mut nodes = vec![deployment.start(0, &[])];
    deployment.until(0, "/live", "200 OK");
    deployment.until(0, "/serving", "1 of the 2 nodes");
    nodes.extend([1, 2].map(|node| deployment.start(node, &[])));
    (0..3).for_each(|node| deployment.until(node, "/safe-to-restart", "200 OK"));

    let sent: u64 = (0..3).map(|node| restart_under_load(&deployment, &mut nodes[node], node)).sum();
    println!("rollout: {sent} of {sent} messages, in order, no gap");
    deployment.until(0, "/metrics", r#"muster_nodes{scope="rooms",node="n0"} 3"#);

    let mut reader = deployment.join(0);
    deployment.join(2).say("last words");
    assert_eq!(reader.next().unwrap()["text"], "last words");
    nodes[2].kill().unwrap();
    assert_eq!(reader.next().unwrap()["gap"]["known"], false);
    deployment.until(0, "/serving", "200 OK");

    // A rollout with a wrong secret stops at its first node.
    let secret = std::env::temp_dir().join(format!("muster-server-secret-{}", std::process::id()));
    std::fs::write(&secret, "a secret that the others do not have").unwrap();
    nodes[2] = deployment.start(2, &[("SECRET_FILE", secret.to_str().unwrap())]);
    deployment.until(2, "/serving", "refused");
    deployment.until(2, "/live", "200 OK");
    std::fs::remove_file(secret).unwrap();

    drop(reader);
    for node in &mut nodes {
        node.signal("TERM").unwrap();
        assert!(node.wait().unwrap().success(), "{}", node.name());
    }
}

#[test]
fn only_an_operator_can_accept_a_loss() {
    let _permit = RunPermit::exclusive();
    let mut deployment = Deployment::new(4);
    let [_, admin] = deployment.addresses.pop().unwrap();
    let _survivor = deployment.start(0, &[("ADMIN", &admin)]);
    let mut lost = [1, 2].map(|node| deployment.start(node, &[]));
    for node in 0..3 {
        deployment.until(node, "/metrics", &format!(r#"muster_nodes{{scope="rooms",node="n{node}"}} 3"#));
        deployment.until(node, "/safe-to-restart", "200 OK");
    }
    for node in &mut lost {
        node.freeze().unwrap();
    }
    deployment.until(0, "/metrics", r#"muster_nodes{scope="rooms",node="n0"} 1"#);
    deployment.until(0, "/metrics", r#"check="majority"} 0"#);

    let public = &deployment.addresses[0][1];
    let post = "POST /accept-loss HTTP/1.0";
    assert!(exchange(public, post).unwrap().contains("404 Not Found"));
    assert!(exchange(&admin, "GET /accept-loss HTTP/1.0").unwrap().contains("405 Method"));
    assert!(exchange(&admin, &format!("{post}\r\nOrigin: null")).unwrap().contains("403 Forbidden"));
    deployment.until(0, "/metrics", r#"check="majority"} 0"#);
    assert!(deployment.command(0, &[("ADMIN", &admin)]).arg("accept-loss").status().unwrap().success());
    deployment.until(0, "/metrics", r#"check="majority"} 1"#);
}

// Catches: refused connections while a load balancer still lists the node
#[test]
fn sigterm_fails_serving_before_it_closes_the_listener() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let mut node = deployment.start(0, &[("MIN_NODES", "1"), ("SEEDS", ""), ("STOP_DELAY_SECS", "600")]);
    deployment.until(0, "/serving", "200 OK");
    node.signal("TERM").unwrap();
    deployment.until(0, "/serving", "the server is stopping");
    deployment.until(0, "/live", "200 OK");
    let mut late = deployment.join(0);
    late.say("still served");

    node.signal("INT").unwrap();
    let close = loop {
        if let Message::Close(frame) = late.0.read().unwrap() {
            break frame;
        }
    };
    assert_eq!(close.map(|frame| u16::from(frame.code)), Some(1012));
    drop(late);
    assert!(node.wait().unwrap().success());
}

#[test]
fn a_client_that_stops_reading_is_disconnected() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let _node = deployment.start(0, &[("MIN_NODES", "1"), ("SEND_TIMEOUT_SECS", "1")]);
    deployment.until(0, "/serving", "200 OK");
    let (_stalled, mut sender) = (deployment.join(0), deployment.join(0));
    let members = |count| format!(r#"muster_members{{scope="rooms",node="n0"}} {count}"#);
    deployment.until(0, "/metrics", &members(2));
    // More than the sockets buffer.
    (0..200).for_each(|_| sender.say(&"x".repeat(60 << 10)));
    drop(sender);
    deployment.until(0, "/metrics", &members(0));
}

// Catches: Nagle's algorithm, which holds the second of two writes back for about 40 ms.
#[test]
fn a_sender_gets_its_own_message_and_the_reply_without_a_delay() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let _node = deployment.start(0, &[("MIN_NODES", "1")]);
    deployment.until(0, "/serving", "200 OK");
    let mut client = deployment.join(0);
    let round_trip = |_| {
        let start = Instant::now();
        client.0.send(Message::text("hello")).unwrap();
        let events = [client.next().unwrap(), client.next().unwrap()];
        assert!(events.iter().any(|event| event["text"] == "hello"), "{events:?}");
        start.elapsed()
    };
    // Linux acknowledges a new connection's first segments at once.
    let mut times: Vec<Duration> = (0..60).map(round_trip).skip(20).collect();
    times.sort();
    let median = times[times.len() / 2].as_micros().try_into().unwrap();
    check_time("a sender's own message", median, 30_000, 0);

    client.0.send(Message::binary(vec![1])).unwrap();
    assert!(client.next().unwrap()["error"].as_str().unwrap().contains("binary"));
}

// Catches: an inbox that is not read while the client's own broadcast waits for a stalled node.
#[test]
fn a_client_receives_while_its_broadcast_waits() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(2);
    let mut nodes = [0, 1].map(|node| deployment.start(node, &[]));
    for node in [0, 1] {
        deployment.until(node, "/started", "200 OK");
    }
    let _remote_member = deployment.join(1);
    let mut sender = deployment.join(0);
    nodes[1].signal("STOP").unwrap();
    sender.0.send(Message::text("waiting")).unwrap();
    assert_eq!(sender.next().unwrap()["text"], "waiting");
    nodes[1].signal("CONT").unwrap();
    while sender.next().unwrap().get("sent").is_none() {}
}

#[test]
fn nodes_that_listen_on_all_interfaces_meet_at_their_advertised_addresses() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(2);
    let secret = std::env::temp_dir().join(format!("muster-advertise-secret-{}", std::process::id()));
    std::fs::write(&secret, format!("a secret of this test, {:?}", Instant::now())).unwrap();
    let ports = [free_port(), free_port()];
    let _nodes = [0, 1].map(|node| {
        let variables = [
            ("MESH", &*format!("0.0.0.0:{}", ports[node])),
            ("ADVERTISE", &*format!("127.0.0.1:{}", ports[node])),
            ("SEEDS", &*format!("127.0.0.1:{}", ports[0])),
            ("SECRET_FILE", secret.to_str().unwrap()),
        ];
        deployment.start(node, &variables)
    });
    for node in [0, 1] {
        deployment.until(node, "/started", "200 OK");
    }
    std::fs::remove_file(secret).unwrap();
    let mut reader = deployment.join(0);
    deployment.join(1).say("across");
    assert_eq!(reader.next().unwrap()["text"], "across");
}

// Catches: an error in its `Debug` form, and one that names a builder method instead of the variable.
#[test]
fn a_bad_setting_is_named() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let cases: [(&[(&str, &str)], &str); 19] = [
        (&[("ORIGINS", "example.com")], "ORIGINS has \"example.com\""),
        (&[("METRICS", "9090")], "METRICS is \"9090\""),
        (&[("METRICS", ":0")], "TOKEN_SECRET_FILE is not set"),
        (&[("ZONE", "a\u{200b}b")], "ZONE: "),
        (&[("API_TOKEN_FILE", "/dev/null")], "API_TOKEN_FILE "),
        (&[("MAX_OPEN_FILES", "10")], "MAX_OPEN_FILES or `ulimit -n` is 10"),
        (&[("ADMIN", "0.0.0.0:0")], "ADMIN is \"0.0.0.0:0\": expected a loopback"),
        (&[("HTTP", "8080")], "HTTP is \"8080\""),
        (&[("HTTP", &taken)], "HTTP is \"127.0.0.1:"),
        (&[("MESH", "7001")], "MESH is \"7001\""),
        (&[("MESH", &taken)], "cannot start with MESH=\"127.0.0.1:"),
        (&[("MESH", "0.0.0.0:7001")], "ADVERTISE is not set"),
        (&[("MESH", "0.0.0.0:7001"), ("ADVERTISE", "127.0.0.1:7001")], "SECRET_FILE is not set"),
        (&[("ADVERTISE", "127.0.0.1")], "ADVERTISE is \"127.0.0.1\""),
        (&[("SECRET_FILE", "/no/such/file")], "SECRET_FILE: "),
        (&[("SEEDS", "nowhere")], "SEEDS is \"nowhere\""),
        (&[("NODE", "")], "NODE: "),
        (&[("PING_INTERVAL_SECS", "0")], "PING_INTERVAL_SECS is \"0\""),
        (&[("STOP_DELAY_SECS", "5s")], "STOP_DELAY_SECS is \"5s\""),
    ];
    for (variables, expected) in cases {
        let output = deployment.command(0, variables).output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{variables:?}: {log}");
        assert!(log.contains(&format!("error: {expected}")), "{variables:?}: {log}");
    }
}

#[test]
fn a_vanished_client_is_disconnected_and_a_quiet_one_gets_only_pings() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let _node = deployment.start(0, &[("MIN_NODES", "1"), ("PING_INTERVAL_SECS", "1")]);
    deployment.until(0, "/serving", "200 OK");
    let _vanished = deployment.join(0);
    let mut quiet = deployment.join(0);
    for _ in 0..4 {
        assert!(quiet.0.read().unwrap().is_ping());
    }
    quiet.say("still connected");
    deployment.until(0, "/metrics", r#"muster_members{scope="rooms",node="n0"} 1"#);
}

// Catches: a broadcast that is queued between the join and its confirmation.
#[test]
#[cfg(feature = "http-api")]
fn joined_is_the_first_event_of_a_busy_user() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(2);
    let tokens = api_token_file();
    let _nodes = [0, 1].map(|node| deployment.start(node, &[("API_TOKEN_FILE", &tokens)]));
    for node in [0, 1] {
        deployment.until(node, "/started", "200 OK");
    }
    std::thread::scope(|scope| {
        // The user's group is busy while the join of a new room takes a round trip to the other node.
        let joining = scope.spawn(|| {
            for room in 0..50 {
                let mut client = deployment.connect(0, &format!("/rooms/{room}?user=7")).unwrap();
                assert_eq!(client.next().unwrap()["joined"], room.to_string());
            }
        });
        while !joining.is_finished() {
            deployment.post(0, "/broadcast?group=user:7", b"busy");
        }
    });
}

#[test]
fn a_client_takes_little_memory_and_the_gaps_of_a_crash_are_spread() {
    const CLIENTS: usize = 500;
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(3);
    let mut nodes = [0, 1, 2].map(|node| deployment.start(node, &[]));
    deployment.until(0, "/metrics", r#"muster_nodes{scope="rooms",node="n0"} 3"#);
    deployment.until(0, "/started", "200 OK");
    let resident_kib = || -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", nodes[0].id())).unwrap();
        status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    };
    let before = resident_kib();
    let mut clients: Vec<Client> = (0..CLIENTS).map(|_| deployment.join(0)).collect();
    let each = (resident_kib() - before) / CLIENTS;
    assert!(each <= 26, "{each} KiB for each client; 5,000 must fit in 150 MiB with the program");

    nodes[2].kill().unwrap();
    let wait_for_gap = |mut client: Client| {
        std::thread::spawn(move || {
            assert_eq!(client.next().unwrap()["gap"]["known"], false);
            Instant::now()
        })
    };
    let readers: Vec<_> = clients.drain(..30).map(wait_for_gap).collect();
    let mut times: Vec<Instant> = readers.into_iter().map(|reader| reader.join().unwrap()).collect();
    times.sort();
    assert!(times[29] - times[0] > Duration::from_secs(1), "{times:?}");
}

// Catches: a server that `kubectl port-forward` cannot reach, because it listens only on the pod's address.
#[test]
fn a_port_without_a_host_is_served_on_every_address() {
    let _permit = RunPermit::exclusive();
    let mut deployment = Deployment::new(1);
    let port = free_port();
    let _node = deployment.start(0, &[("HTTP", &format!(":{port}")), ("ALLOW_ANONYMOUS", "1")]);
    for host in ["127.0.0.1", "127.0.9.1"] {
        deployment.addresses[0][1] = format!("{host}:{port}");
        deployment.until(0, "/live", "200 OK");
    }
}
