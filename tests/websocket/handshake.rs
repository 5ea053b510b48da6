//! The opening handshake and the probes, through axum on a real socket.

use std::net::SocketAddr;

use axum::extract::State;
use axum::{Router, routing::any};
use muster_router::websocket::{SocketOptions, Sockets, Upgrade};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::peer::*;
use crate::support::WATCHDOG;

/// The example of RFC 6455, section 1.3.
const HANDSHAKE: &str = "GET /socket HTTP/1.1\r\nHost: chat.example:8080\r\nConnection: keep-alive, Upgrade\r\n\
    Upgrade: WebSocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

async fn start(options: SocketOptions) -> (Sockets, SocketAddr) {
    let (_node, sockets) = lone_node(options).await;
    let connect = async |State(sockets): State<Sockets>, mut upgrade: Upgrade| {
        let protocol = upgrade.choose_protocol(["chat.v2", "chat.v1"]);
        sockets.accept(upgrade, async move |mut client| {
            client.recv().await;
            client.send(protocol.unwrap_or("none")).await?;
            Ok(())
        })
    };
    let routes = Router::new().route("/socket", any(connect)).merge(sockets.probes());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, routes.with_state(sockets.clone())).into_future());
    (sockets, address)
}

/// Sends a request and `body`, and returns the stream after the head of the response.
async fn request(address: SocketAddr, head: &str, body: &[u8]) -> (String, TcpStream) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat()).await.unwrap();
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        response.push(stream.read_u8().await.unwrap().into());
    }
    (response, stream)
}

async fn status(address: SocketAddr, head: &str) -> u16 {
    request(address, head, b"").await.0[9..12].parse().unwrap()
}

#[tokio::test]
async fn the_server_chooses_a_subprotocol_and_keeps_a_frame_that_follows_the_request() {
    let (_sockets, address) = start(SocketOptions::default().encoder(|_| None)).await;
    for (offer, chosen) in [("other, chat.v1,chat.v2", "chat.v2"), ("chat.v1", "chat.v1"), ("other", "none")]
    {
        let head = format!("{HANDSHAKE}Sec-WebSocket-Protocol: {offer}\r\n");
        let (response, mut stream) = request(address, &head, &masked(TEXT, b"early")).await;
        assert!(response.contains("sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"), "{response}");
        assert_eq!(response.contains(&format!("sec-websocket-protocol: {chosen}\r\n")), chosen != "none");
        assert_eq!(read_frame(&mut stream).await, Some((TEXT, chosen.into())));
        assert_eq!(read_frame(&mut stream).await, Some((CLOSE, 1000u16.to_be_bytes().into())));
        assert_eq!(read_frame(&mut stream).await, None);
    }
}

#[tokio::test]
async fn a_page_of_another_origin_is_refused_unless_it_is_allowed() {
    let (_sockets, address) = start(SocketOptions::default().allow_origin("HTTPS://App.example:443/")).await;
    let (_open_sockets, open) = start(SocketOptions::default().allow_origin("*")).await;
    for (headers, expected) in [
        ("Origin: http://chat.example:8080", 101),
        ("Origin: https://app.example", 101),
        ("Origin: https://proxy.example\r\nX-Forwarded-Host: proxy.example:443", 101),
        ("Origin: http://chat.example", 403),
        ("Origin: http://app.example", 403),
        ("Origin: https://app.example.other.example", 403),
        ("Origin: null", 403),
        ("Origin: ", 403),
    ] {
        assert_eq!(status(address, &format!("{HANDSHAKE}{headers}\r\n")).await, expected, "{headers}");
        assert_eq!(status(open, &format!("{HANDSHAKE}{headers}\r\n")).await, 101, "{headers}");
    }
}

#[tokio::test]
async fn another_request_is_told_what_it_lacks() {
    let (_sockets, address) = start(SocketOptions::default()).await;
    for (from, to, expected) in [
        ("GET", "POST", 405),
        ("HTTP/1.1", "HTTP/1.0", 426),
        ("keep-alive, Upgrade", "close", 400),
        ("Upgrade: WebSocket", "Upgrade: h2c", 400),
        ("Version: 13", "Version: 8", 400),
        ("Sec-WebSocket-Key", "Other", 400),
    ] {
        assert_eq!(status(address, &HANDSHAKE.replace(from, to)).await, expected, "{to}");
    }
}

#[tokio::test]
async fn serving_fails_before_clients_are_refused() {
    let (sockets, address) = start(SocketOptions::default()).await;
    let statuses = async || {
        let mut statuses = vec![status(address, HANDSHAKE).await];
        for path in ["serving", "live", "started", "safe-to-restart", "metrics"] {
            statuses.push(status(address, &format!("GET /{path} HTTP/1.0\r\n")).await);
        }
        statuses
    };
    assert_eq!(statuses().await, [101, 200, 200, 200, 200, 200]);
    sockets.announce_stop();
    assert_eq!(statuses().await, [101, 503, 200, 200, 200, 200]);
    sockets.stop(WATCHDOG).await.unwrap();
    assert_eq!(statuses().await, [503, 503, 200, 200, 200, 200]);
}
