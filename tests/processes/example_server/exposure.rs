//! Who may use the example servers, which share `examples/support/auth.rs`.

use std::time::SystemTime;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use hmac::{Hmac, KeyInit, Mac};
use serde_json::json;

use super::*;

const SECRET: &str = "a secret of this test, with 32 bytes or more";
const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

/// Each server, with a request that lets ada read or write, and the statuses that grant and deny it.
const SERVERS: [(&str, &str, u16, u16); 5] = [
    ("server", "GET /rooms/lobby", 101, 401),
    ("server", "GET /history/lobby", 101, 401),
    ("rooms", "GET /socket/ada", 101, 401),
    ("sse", "POST /rooms/lobby", 200, 401),
    ("phoenix", "POST /api/broadcast/lobby/events/say", 202, 403),
];

fn in_secs(secs: i64) -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64 + secs
}

fn sign(algorithm: &str, claims: Value, secret: &str) -> String {
    let parts = [json!({ "alg": algorithm, "typ": "JWT" }), claims];
    let message = parts.map(|part| BASE64.encode(part.to_string())).join(".");
    let mac = Hmac::<sha2::Sha256>::new_from_slice(secret.as_bytes()).unwrap().chain_update(&message);
    format!("{message}.{}", BASE64.encode(mac.finalize().into_bytes()))
}

fn token_of(user: &str) -> String {
    sign("HS256", json!({ "sub": user, "exp": in_secs(3600) }), SECRET)
}

fn file(name: &str, text: &str) -> String {
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::write(&file, text).unwrap();
    file.to_str().unwrap().to_owned()
}

/// The line break is not a part of the secret.
fn secret_file() -> String {
    file("fixed-token-secret", &format!("{SECRET}\r\n"))
}

fn deploy(name: &str) -> Deployment {
    Deployment { binary: example(name), ..Deployment::new(1) }
}

fn start(deployment: &Deployment, variables: &[(&str, &str)]) -> Process {
    let mut command = deployment.command(0, &[&[("MIN_NODES", "1")], variables].concat());
    command.env_remove("SEEDS").stderr(File::create(log_file(0)).unwrap());
    let node = Process::spawn("n0", &mut command).unwrap();
    deployment.until(0, "/started", "200 OK");
    node
}

/// Returns the value of `HTTP` that serves the first node's port on all addresses.
fn on_all_addresses(deployment: &Deployment) -> String {
    deployment.addresses[0][1].replace("127.0.9.1", "0.0.0.0")
}

/// Sends a POST, or a GET that opens a WebSocket. Returns the status.
fn status(address: &str, request: &str, headers: &str) -> u16 {
    let rest =
        if request.starts_with("GET") { [UPGRADE, "\r\n"] } else { ["Content-Length: 2\r\n\r\n", "{}"] };
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WATCHDOG)).unwrap();
    stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n{}", rest.concat()).as_bytes()).unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).unwrap();
    str::from_utf8(&line[9..]).unwrap().parse().unwrap()
}

/// Returns the log of a server that must fail to start.
fn failure(deployment: &Deployment, variables: &[(&str, &str)]) -> String {
    let mut node = deployment.start(0, variables);
    assert_eq!(node.wait().unwrap().code(), Some(1), "{variables:?}");
    std::fs::read_to_string(log_file(0)).unwrap()
}

#[test]
fn with_a_secret_every_server_requires_a_valid_token() {
    let _permit = RunPermit::exclusive();
    let valid = json!({ "sub": "ada", "exp": in_secs(3600) });
    let unsigned = sign("none", valid.clone(), SECRET);
    let invalid = [
        String::new(),
        "not.a.token".into(),
        sign("HS256", valid.clone(), "another secret, with 32 bytes or more"),
        sign("HS384", valid, SECRET),
        unsigned[..=unsigned.rfind('.').unwrap()].to_owned(),
        sign("HS256", json!({ "sub": "ada", "exp": in_secs(-5) }), SECRET),
        sign("HS256", json!({ "sub": "ada", "exp": in_secs(7200), "nbf": in_secs(3600) }), SECRET),
        sign("HS256", json!({ "sub": "ada", "exp": in_secs(3600), "aud": "another service" }), SECRET),
        sign("HS256", json!({ "sub": "ada" }), SECRET),
        sign("HS256", json!({ "sub": "", "exp": in_secs(3600) }), SECRET),
        sign("HS256", json!({ "exp": in_secs(3600) }), SECRET),
    ];
    let lasting = sign("HS256", json!({ "sub": "ada", "exp": i64::MAX }), SECRET);
    for (name, request, granted, denied) in SERVERS {
        let deployment = deploy(name);
        let address = &deployment.addresses[0][1];
        let variables = [("TOKEN_SECRET_FILE", &*secret_file()), ("HTTP", &on_all_addresses(&deployment))];
        let _node = start(&deployment, &variables);
        let host = "Host: chat.example";
        assert_eq!(status(address, request, host), denied, "{name}");
        for token in &invalid {
            assert_eq!(status(address, &format!("{request}?token={token}"), host), denied, "{name}: {token}");
        }
        for token in [&token_of("ada"), &lasting] {
            assert_eq!(status(address, &format!("{request}?token={token}"), host), granted, "{name}");
            let headers = format!("{host}\r\nAuthorization: Bearer {token}");
            assert_eq!(status(address, request, &headers), granted, "{name}");
        }
        assert_eq!(status(address, "GET /metrics", host), 404, "{name}");
        match name {
            "rooms" => {
                assert_eq!(status(address, &format!("{request}?token={}", token_of("bob")), host), 403)
            }
            "sse" => assert_eq!(status(address, "GET /rooms/lobby", host), denied),
            _ => {}
        }
    }
}

#[test]
fn the_commands_of_the_guide_make_a_valid_token() {
    if Command::new("openssl").arg("version").output().is_err() {
        assert!(std::env::var_os("MUSTER_REQUIRE_ALL").is_none(), "there is no openssl on the PATH");
        return println!("skipped: there is no openssl on the PATH");
    }
    let _permit = RunPermit::exclusive();
    let mut blocks = include_str!("../../../src/guide/clients.md").split("```");
    let script = blocks.find(|block| block.contains("> token-secret")).unwrap().strip_prefix("sh").unwrap();
    let folder = env!("CARGO_TARGET_TMPDIR");
    let output = Command::new("sh").args(["-ec", script]).current_dir(folder).output().unwrap();
    let token = String::from_utf8(output.stdout).unwrap();

    let deployment = Deployment::new(1);
    let _node = start(&deployment, &[("TOKEN_SECRET_FILE", &format!("{folder}/token-secret"))]);
    deployment.try_join(0, &format!("?user=ada&token={}", token.trim())).unwrap();
}

#[test]
fn without_a_secret_every_server_stays_on_loopback() {
    let _permit = RunPermit::exclusive();
    for (name, request, granted, _) in SERVERS {
        let deployment = deploy(name);
        let address = &deployment.addresses[0][1];
        let node = start(&deployment, &[]);
        for host in ["localhost", "LocalHost:8001", "127.0.0.1", "127.0.9.1:80", "[::1]", "[::1]:8001"] {
            assert_eq!(status(address, request, &format!("Host: {host}")), granted, "{name}: {host}");
        }
        for host in [
            "chat.example",
            "chat.example:8001",
            "localhost.chat.example",
            "127.0.0.1.chat.example",
            "192.0.2.1",
            "127.0.0.1\r\nX-Forwarded-Host: chat.example",
        ] {
            assert_eq!(status(address, request, &format!("Host: {host}")), 403, "{name}: {host}");
        }
        drop(node);

        let public = ("HTTP", &*on_all_addresses(&deployment));
        for (variable, expected) in [
            (("ALLOW_ANONYMOUS", "0"), "TOKEN_SECRET_FILE is not set"),
            (("ALLOW_ANONYMOUS", "no"), "ALLOW_ANONYMOUS is"),
            (("TOKEN_SECRET_FILE", ""), "TOKEN_SECRET_FILE is"),
            (("TOKEN_SECRET_FILE", &file("short-token-secret", "short")), "at least 32 bytes"),
        ] {
            let log = failure(&deployment, &[public, variable]);
            assert!(log.contains(expected), "{name}: {log}");
        }
        let _node = start(&deployment, &[public, ("ALLOW_ANONYMOUS", "1")]);
        assert_eq!(status(address, request, "Host: chat.example"), granted, "{name}");
        assert_eq!(status(address, "GET /metrics", "Host: chat.example"), 404, "{name}");
    }
}

#[test]
fn a_room_cannot_be_a_users_group_and_other_origins_must_be_listed() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let address = &deployment.addresses[0][1];
    let node = start(&deployment, &[]);
    for path in ["/rooms/user:7", "/rooms/user%3A7?user=7", "/history/user:7"] {
        assert_eq!(status(address, &format!("GET {path}"), "Host: localhost"), 403, "{path}");
    }
    let from = |origin| status(address, "GET /rooms/lobby", &format!("Host: localhost\r\nOrigin: {origin}"));
    let origins = ["http://localhost", "https://a.example", "https://b.example", "https://c.example"];
    assert_eq!(origins.map(from), [101, 403, 403, 403]);
    drop(node);
    let _node = start(&deployment, &[("ORIGINS", "https://a.example, https://b.example")]);
    assert_eq!(origins.map(from), [101, 101, 101, 403]);
}

#[test]
#[cfg(feature = "http-api")]
fn the_token_names_the_user_and_any_bytes_arrive_unchanged() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let _node =
        start(&deployment, &[("TOKEN_SECRET_FILE", &secret_file()), ("API_TOKEN_FILE", &api_token_file())]);
    let token = token_of("ada");
    let mut ada = deployment.try_join(0, &format!("?token={token}")).unwrap();
    let mut follower = deployment.connect(0, &format!("/history/lobby?token={token}")).unwrap();
    assert_eq!(follower.next().unwrap()["joined"], "lobby");

    deployment.post(0, "/broadcast?group=lobby", b"\xff\x00a");
    assert_eq!(ada.next().unwrap(), json!({ "base64": "/wBh" }));
    deployment.post(0, "/history?name=rooms&group=lobby", b"\xff\x00a");
    let stored = follower.next().unwrap();
    assert_eq!(stored, json!({ "base64": "/wBh", "position": stored["position"].as_str().unwrap() }));

    deployment.post(0, "/broadcast?group=user:ada", b"personal");
    assert_eq!(ada.next().unwrap(), json!({ "text": "personal" }));
    let as_bob = deployment.try_join(0, &format!("?user=bob&token={token}"));
    assert!(as_bob.is_err_and(|error| error.contains("403")));
}

/// Starts the server with each manifest's settings for tokens and metrics, and scrapes it as the annotations say.
#[test]
fn the_manifests_require_tokens_and_are_scraped() {
    let _permit = RunPermit::exclusive();
    for manifest in [
        include_str!("../../../examples/kubernetes/deployment.yaml"),
        include_str!("../../../examples/kubernetes/statefulset.yaml"),
    ] {
        let after = |key: &str| {
            let (_, rest) = manifest.split_once(key).unwrap_or_else(|| panic!("the manifest lacks {key}"));
            rest.split([' ', '"', ',', '\r', '\n']).find(|word| !word.is_empty()).unwrap()
        };
        let (folder, key) = after("name: TOKEN_SECRET_FILE, value:").rsplit_once('/').unwrap();
        assert_eq!(folder, after("mountPath:"));
        assert!(manifest.contains(&format!("--from-literal={key}=")));
        assert_eq!(after("prometheus.io/scrape:"), "true");
        assert_eq!(after("name: METRICS, value:"), format!(":{}", after("prometheus.io/port:")));

        let deployment = Deployment::new(1);
        let port = free_port();
        let _node =
            start(&deployment, &[("TOKEN_SECRET_FILE", &secret_file()), ("METRICS", &format!(":{port}"))]);
        let scraped =
            exchange(&format!("127.0.0.1:{port}"), "GET /metrics HTTP/1.0\r\nHost: chat-0").unwrap();
        assert!(scraped.contains(r#"muster_nodes{scope="rooms",node="n0"} 1"#), "{scraped}");
        assert_eq!(status(&deployment.addresses[0][1], "GET /metrics", "Host: localhost"), 404);
    }
}
