//! What the clients and operators of release 0.2.0 rely on. **A later release must pass these tests unchanged.** It may
//! add variables, routes, events, fields, pings, and a code to a close frame that had none.
//!
//! The parent module covers `SEEDS`, `ADVERTISE`, `SECRET_FILE`, `ADMIN` and its route, `HTTP=:PORT`, Ctrl-C, and the
//! end of `SEND_TIMEOUT_SECS`. Its modules `history` and `exposure` cover `/history`, tokens and `base64`.
//! `.ci/soak examples` runs these tests on the released build, `--features tcp`.

use serde_json::json;
use tungstenite::client::IntoClientRequest;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{Data, OpCode};

use super::*;

/// Each event has exactly one of these fields.
const EVENTS: [&str; 6] = ["joined", "text", "sent", "gap", "removed", "error"];
const PROBES: [&str; 4] = ["/live", "/serving", "/started", "/safe-to-restart"];
const MAX_TEXT_BYTES: usize = 64 << 10;
const RESTART: u16 = 1012;

/// A client that was written for the release. It ignores the events and fields that it does not know.
#[derive(Debug)]
struct Released(WebSocket<TcpStream>);

impl Released {
    /// Connects from a page of the server's origin. Returns the status if the server refuses.
    fn connect(deployment: &Deployment, node: usize, path: &str) -> Result<Self, u16> {
        let address = &deployment.addresses[node][1];
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WATCHDOG)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut request = format!("ws://{address}{path}").into_client_request().unwrap();
        request.headers_mut().insert("Origin", format!("http://{address}").parse().unwrap());
        match tungstenite::client(request, stream) {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(tungstenite::HandshakeError::Failure(tungstenite::Error::Http(response))) => {
                Err(response.status().as_u16())
            }
            Err(error) => panic!("{path}: {error}"),
        }
    }

    fn join(deployment: &Deployment, node: usize, path: &str, room: &str) -> Self {
        let mut client = Self::connect(deployment, node, path).unwrap();
        assert_eq!(client.event(), ("joined", json!(room)));
        client
    }

    fn in_lobby(deployment: &Deployment, node: usize) -> Self {
        Self::join(deployment, node, "/rooms/lobby", "lobby")
    }

    /// Returns the field and the value of the next event, or the close frame.
    fn read(&mut self) -> Result<(&'static str, Value), Option<CloseFrame>> {
        let deadline = Instant::now() + WATCHDOG;
        loop {
            assert!(Instant::now() < deadline, "timed out waiting for an event");
            let text = match self.0.read().unwrap() {
                Message::Text(text) => text,
                Message::Close(frame) => return Err(frame),
                Message::Ping(_) | Message::Pong(_) => continue,
                other => panic!("expected a text, got {other:?}"),
            };
            let mut event: serde_json::Map<String, Value> = serde_json::from_str(&text).unwrap();
            let fields: Vec<_> = EVENTS.into_iter().filter(|field| event.contains_key(*field)).collect();
            match fields[..] {
                [] => {}
                [field] => return Ok((field, event.remove(field).unwrap())),
                _ => panic!("{text} is several events at once"),
            }
        }
    }

    fn event(&mut self) -> (&'static str, Value) {
        self.read().unwrap()
    }

    fn expect_text(&mut self, text: &str) {
        assert_eq!(self.event(), ("text", json!(text)));
    }

    /// Reads the echo and the confirmation of a text, in either order. Returns the confirmation's number.
    fn expect_sent(&mut self, text: &str) -> u64 {
        let mut events = [self.event(), self.event()];
        events.sort_by_key(|(field, _)| *field);
        let [(field, number), echo] = events;
        assert_eq!(field, "sent");
        assert_eq!(echo, ("text", json!(text)));
        number.as_u64().unwrap()
    }

    fn say(&mut self, text: &str) -> u64 {
        self.0.send(Message::text(text)).unwrap();
        self.expect_sent(text)
    }

    /// Requires a close frame that does not ask the client to reconnect.
    fn expect_final_close(&mut self) {
        let frame = self.read().unwrap_err();
        assert_ne!(frame.map(|frame| u16::from(frame.code)), Some(RESTART));
    }
}

/// Starts a cluster of one node, with these further variables.
fn lone_server(variables: &[(&str, &str)]) -> (Deployment, Process) {
    let deployment = Deployment::new(1);
    let node = deployment.start(0, &[&[("MIN_NODES", "1"), ("SEEDS", "")], variables].concat());
    deployment.until(0, "/started", "200 OK");
    (deployment, node)
}

/// Sends a request such as `GET /live` to the first node, and returns the response.
fn respond(deployment: &Deployment, request: &str) -> String {
    exchange(&deployment.addresses[0][1], &format!("{request} HTTP/1.0")).unwrap()
}

fn status(response: &str) -> u16 {
    response[9..12].parse().unwrap()
}

#[test]
fn three_variables_suffice_and_sigterm_closes_with_1012_after_five_seconds() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    for required in ["NODE", "MESH", "HTTP"] {
        let output = deployment.command(0, &[]).env_remove(required).output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{log}");
        assert!(log.contains(&format!("{required} is not set")), "{log}");
    }

    let [mesh, http] = &deployment.addresses[0];
    let mut command = Command::new(&deployment.binary);
    command.env_clear().envs([("NODE", "a"), ("MESH", mesh), ("HTTP", http)]);
    let mut node = Process::spawn("a", command.stderr(File::create(log_file(0)).unwrap())).unwrap();
    deployment.until(0, "/started", "200 OK");
    deployment.until(0, "/metrics", r#"muster_nodes{scope="rooms",node="a"} 1"#);
    assert_eq!(status(&respond(&deployment, "GET /api/count?group=lobby")), 404);
    let mut client = Released::in_lobby(&deployment, 0);

    let signalled = Instant::now();
    node.signal("TERM").unwrap();
    deployment.until(0, "/serving", "503 Service Unavailable");
    let close = client.read().unwrap_err().unwrap();
    assert!(signalled.elapsed() >= Duration::from_secs(5), "{:?}", signalled.elapsed());
    assert_eq!(u16::from(close.code), RESTART);
    assert_eq!(close.reason, "the server is stopping");
    drop(client);
    assert_eq!(node.wait().unwrap().code(), Some(0));
}

#[test]
fn a_malformed_number_is_named() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    for variable in ["MIN_NODES", "SEND_TIMEOUT_SECS", "MAX_OPEN_FILES"] {
        let output = deployment.command(0, &[(variable, "many")]).output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{log}");
        assert!(log.contains(&format!("{variable} is \"many\"")), "{log}");
    }
}

#[test]
fn the_routes_follow_the_cluster_and_a_crash_is_a_possible_gap() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(2);
    // A container's template may set a variable to nothing.
    let _first = deployment.start(0, &[("ZONE", ""), ("ADVERTISE", "")]);
    deployment.until(0, "/live", "200 OK");
    let statuses = PROBES.map(|path| status(&respond(&deployment, &format!("GET {path}"))));
    assert_eq!(statuses, [200, 503, 503, 503]);
    assert_eq!(Released::connect(&deployment, 0, "/rooms/lobby").unwrap_err(), 503);

    let mut second = deployment.start(1, &[("ZONE", "west")]);
    deployment.until(0, "/metrics", r#"muster_zone_nodes{scope="rooms",node="n0",zone="west"} 1"#);
    for path in PROBES.into_iter().chain(["/metrics"]) {
        deployment.until(0, path, "200 OK");
        deployment.until(0, path, "\r\ncontent-type: text/plain");
        // `/safe-to-restart` fails again while a peer's answer is late.
        assert!(matches!(status(&respond(&deployment, &format!("HEAD {path}"))), 200 | 503), "{path}");
        assert_eq!(status(&respond(&deployment, &format!("POST {path}"))), 405, "{path}");
    }
    for path in PROBES {
        deployment.until(0, path, "\r\n\r\nok\n");
    }
    for (request, expected) in [("GET /rooms/lobby", 400), ("POST /rooms/lobby", 405), ("GET /unknown", 404)]
    {
        assert_eq!(status(&respond(&deployment, request)), expected, "{request}");
    }

    let mut reader = Released::in_lobby(&deployment, 0);
    second.kill().unwrap();
    let (field, gap) = reader.event();
    assert_eq!((field, &gap["known"], &gap["missed"]), ("gap", &json!(false), &json!(0)));
}

#[test]
fn any_text_reaches_its_room_unchanged_and_is_confirmed() {
    let _permit = RunPermit::exclusive();
    let (deployment, _node) = lone_server(&[]);
    let mut sender = Released::join(&deployment, 0, "/rooms/caf%C3%A9%2F1+2?unknown=1", "café/1+2");
    let mut reader = Released::join(&deployment, 0, "/rooms/caf%c3%a9%2f1%2b2", "café/1+2");
    let mut elsewhere = Released::in_lobby(&deployment, 0);

    let longest = "x".repeat(MAX_TEXT_BYTES);
    let mut numbers = Vec::new();
    for text in ["hello", "", " \"é\"\\\n\0", "7", r#"{"removed":true}"#, "hello", &longest] {
        numbers.push(sender.say(text));
        reader.expect_text(text);
    }
    assert!(numbers.is_sorted_by(|earlier, later| earlier < later), "{numbers:?}");

    sender.0.send(Message::Frame(Frame::message("in ", OpCode::Data(Data::Text), false))).unwrap();
    sender.0.send(Message::Frame(Frame::message("parts", OpCode::Data(Data::Continue), true))).unwrap();
    sender.expect_sent("in parts");
    reader.expect_text("in parts");

    // The client need not wait for its confirmations.
    for number in 0..200 {
        sender.0.send(Message::text(number.to_string())).unwrap();
    }
    for number in 0..200 {
        reader.expect_text(&number.to_string());
    }
    let confirmations = (0..400).filter(|_| sender.event().0 == "sent");
    assert_eq!(confirmations.count(), 200);
    elsewhere.say("the first text in this room");
}

#[test]
fn other_frames_reach_nobody() {
    let _permit = RunPermit::exclusive();
    let (deployment, _node) = lone_server(&[]);
    let mut reader = Released::in_lobby(&deployment, 0);
    let mut client = Released::in_lobby(&deployment, 0);

    client.0.send(Message::Ping("there?".into())).unwrap();
    while client.0.read().unwrap() != Message::Pong("there?".into()) {}
    client.0.send(Message::binary("bytes")).unwrap();
    assert_eq!(client.event(), ("error", json!("a binary message was dropped; send text")));
    client.say("still connected");
    reader.expect_text("still connected");

    // The server leaves this text unread, so the connection may be reset before the close frame arrives.
    let _reset = client.0.send(Message::text("x".repeat(MAX_TEXT_BYTES + 1)));
    deployment.until(0, "/metrics", r#"muster_members{scope="rooms",node="n0"} 1"#);
    let too_long = format!("/rooms/{}", "x".repeat(1025));
    Released::connect(&deployment, 0, &too_long).unwrap().expect_final_close();
    reader.say("nothing came between");
}

#[test]
fn a_slow_client_learns_how_many_texts_it_has_missed() {
    const LARGE_TEXTS: u64 = 500;
    const TEXTS: u64 = 1500;
    let _permit = RunPermit::exclusive();
    let (deployment, _node) = lone_server(&[("SEND_TIMEOUT_SECS", "600")]);
    let mut slow = Released::in_lobby(&deployment, 0);
    let mut sender = Released::in_lobby(&deployment, 0);
    // The large texts fill the sockets' buffers, and the others the server's queue.
    for number in 0..TEXTS {
        sender.say(&"x".repeat(if number < LARGE_TEXTS { 60 << 10 } else { 1 }));
    }

    let mut received = 0;
    let mut missed = 0;
    while received + missed < TEXTS {
        match slow.event() {
            ("text", _) => received += 1,
            ("gap", gap) if gap["known"] == true => missed += gap["missed"].as_u64().unwrap(),
            other => panic!("{other:?}"),
        }
    }
    assert!(missed > 0);
    assert_eq!(received + missed, TEXTS);
    slow.say("still connected");
}

#[test]
fn max_open_files_limits_the_clients() {
    let _permit = RunPermit::exclusive();
    let (deployment, _node) = lone_server(&[("MAX_OPEN_FILES", "128")]);
    let mut clients = Vec::new();
    let refusal = loop {
        match Released::connect(&deployment, 0, "/rooms/lobby") {
            Ok(client) => clients.push(client),
            Err(status) => break status,
        }
        assert!(clients.len() < 128);
    };
    assert_eq!(refusal, 503);
    assert!(clients.len() >= 64, "{}", clients.len());
}

#[test]
#[cfg(all(feature = "http-api", feature = "history"))]
fn the_api_reaches_rooms_and_users_and_removes_them() {
    const TOKENS: [&str; 2] = ["the-previous-token", "the-current-token"];
    let _permit = RunPermit::exclusive();
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("released-tokens");
    std::fs::write(&file, TOKENS.join("\r\n\r\n")).unwrap();
    let (deployment, _node) = lone_server(&[("API_TOKEN_FILE", file.to_str().unwrap())]);
    let post = |path: &str, token: &str, body: &[u8]| {
        let mut stream = TcpStream::connect(&deployment.addresses[0][1]).unwrap();
        stream.set_read_timeout(Some(WATCHDOG)).unwrap();
        let headers = format!("Authorization: Bearer {token}\r\nContent-Length: {}", body.len());
        let head = format!("POST /api{path} HTTP/1.0\r\n{headers}\r\n\r\n");
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        status(&std::io::read_to_string(stream).unwrap())
    };
    let mut ada = Released::join(&deployment, 0, "/rooms/lobby?user=ada+%C3%A9", "lobby");
    let mut bob = Released::join(&deployment, 0, "/rooms/lobby?unknown=1&user=bob", "lobby");
    let mut bystander = Released::in_lobby(&deployment, 0);

    assert_eq!(post("/broadcast?group=lobby", "", b""), 401);
    for token in TOKENS {
        assert_eq!(post("/broadcast?group=user:ada+%C3%A9", token, b"personal"), 200);
        ada.expect_text("personal");
    }
    // The history is separate from the room of the same name.
    assert_eq!(post("/history?name=rooms&group=lobby", TOKENS[1], b"stored"), 200);
    assert_eq!(post("/broadcast?group=lobby", TOKENS[1], "UTF-8: é".as_bytes()), 200);
    for client in [&mut ada, &mut bob, &mut bystander] {
        client.expect_text("UTF-8: é");
    }

    assert_eq!(post("/remove?members_of=user:ada+%C3%A9&from=lobby", TOKENS[1], b""), 200);
    assert_eq!(post("/close?members_of=user:bob", TOKENS[1], b""), 200);
    for client in [&mut ada, &mut bob] {
        assert_eq!(client.event(), ("removed", json!(true)));
        client.expect_final_close();
    }
    bystander.say("still connected");
}
