//! Streams that act like those of real servers: Linux's TCP sockets, and OpenSSL.

use std::pin::Pin;
use std::task::{Context, Poll};

use muster_router::BroadcastOptions;
use muster_router::websocket::{Client, HandlerError, SocketOptions, Sockets};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::time::{sleep, timeout};

use crate::peer::*;

/// Connects a client through a socket that, as on Linux, becomes writable only once a megabyte of its buffer is free.
/// If the client sends to a socket that the server has dropped, the buffer is lost.
fn connect_through_large_buffer<F>(
    sockets: &Sockets,
    handler: impl FnOnce(Client) -> F + Send + 'static,
) -> Peer
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let (mut from_server, mut to_server) = tokio::io::split(Peer::served_by(sockets, 16 << 10, handler).0);
    let (near, far) = tokio::io::duplex(SMALL_BUFFER);
    let (mut from_client, mut to_client) = tokio::io::split(far);
    let downstream = async move {
        loop {
            let mut buffer = Vec::new();
            let mut limited = (&mut from_server).take(1 << 20);
            if let Ok(Ok(0)) = timeout(millis(100), limited.read_to_end(&mut buffer)).await {
                return;
            }
            let _gone = to_client.write_all(&buffer).await;
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            () = downstream => {}
            _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
        }
    });
    Peer(near)
}

#[tokio::test(start_paused = true)]
async fn a_steady_reader_stays_while_its_socket_takes_no_byte_for_a_minute() {
    for handler_returns in [false, true] {
        let (node, sockets) = lone_node(SocketOptions::default()).await;
        let mut peer = connect_through_large_buffer(&sockets, async move |client| {
            client.join("room").await?;
            for number in 0..750 {
                node.broadcast("room", numbered(number, 4000)).await?;
            }
            if !handler_returns {
                client.closed().await;
            }
            Ok(())
        });
        for expected in 0..750 {
            assert_eq!(number(&peer.event().await), expected);
            sleep(millis(250)).await;
        }
        if handler_returns {
            assert_eq!(peer.close_code().await, 1000);
        } else {
            assert!(timeout(secs(100), peer.read()).await.is_err());
        }
    }
}

/// A stream that panics unless a pending write is repeated with the same bytes.
struct Strict {
    stream: DuplexStream,
    pending: Vec<u8>,
}

impl AsyncRead for Strict {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Strict {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        assert!(self.pending.is_empty() || self.pending == buf, "a pending write has changed");
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.pending = if result.is_pending() { buf.to_vec() } else { Vec::new() };
        result
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[tokio::test(start_paused = true)]
async fn no_ping_pong_newer_value_removal_or_close_changes_a_pending_write() {
    // Some of these sizes end a write exactly at the end of a frame.
    for buffer in (1000..1100).step_by(7).chain([20 << 10]) {
        let (node, sockets) = lone_node(SocketOptions::default()).await;
        let (near, stream) = tokio::io::duplex(buffer);
        tokio::spawn(sockets.serve(Strict { stream, pending: Vec::new() }, async |client| {
            client.join_and_greet(["chat", "removed"], "{}").await?;
            client.join_latest("prices", Some("symbol")).await?;
            client.closed().await;
            Ok(())
        }));
        let mut peer = Peer(near);
        peer.events().await;
        let (mut chat, mut prices) = (Vec::new(), [0; 20]);
        let mut take = |event: serde_json::Value| match event["room"].as_str() {
            Some("chat") => chat.push(number(&event)),
            Some("prices") => prices[number(&event) as usize % 20] = number(&event),
            _ => {}
        };
        for number in 0..400 {
            let options = BroadcastOptions::default().header("symbol", (number % 20).to_string());
            node.broadcast_with("prices", numbered(number, 4), options).await.unwrap();
            node.broadcast("chat", numbered(number, 200)).await.unwrap();
            node.broadcast("removed", numbered(number, 50)).await.unwrap();
            take(peer.event().await);
            sleep(millis(20)).await;
            if number % 50 == 0 {
                peer.send_frame(PING, b"ping").await;
            }
        }
        node.remove_members("removed", "removed").await.unwrap();
        peer.events().await.into_iter().for_each(take);
        assert_eq!(chat, Vec::from_iter(0..400));
        assert_eq!(Vec::from(prices), Vec::from_iter(380..400));

        for number in 0..400 {
            node.broadcast("chat", numbered(number, 200)).await.unwrap();
        }
        sleep(millis(20)).await;
        node.close_members("chat").await.unwrap();
        while peer.event().await["type"] != "removed" {}
        assert_eq!(peer.close_code().await, 1008);
    }
}
