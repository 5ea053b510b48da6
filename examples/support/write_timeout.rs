//! A listener whose connections end when their client stops reading. An HTTP server would wait for it forever.

use std::io::{ErrorKind, IoSlice, Result};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Sleep, sleep};

/// A TCP listener for axum. A write to one of its connections fails once it has made no progress for the timeout.
pub(crate) struct Listener {
    socket: TcpListener,
    timeout: Duration,
}

impl Listener {
    /// Listens on `address`, the value of `variable`. `:8080` means all IPv4 and IPv6 addresses.
    pub(crate) async fn bind(
        variable: &str,
        address: &str,
        timeout: Duration,
    ) -> std::result::Result<Self, String> {
        let bound = match address.trim().strip_prefix(':').map(str::parse) {
            // IPv4 alone is the fallback for a kernel without IPv6.
            Some(Ok(port)) => {
                let all = [SocketAddr::from(([0u16; 8], port)), SocketAddr::from(([0u8; 4], port))];
                TcpListener::bind(&all[..]).await
            }
            Some(Err(_)) | None => TcpListener::bind(address.trim()).await,
        };
        match bound {
            Ok(socket) => Ok(Self { socket, timeout }),
            Err(error) => Err(format!("{variable} is {address:?}: cannot listen on this host:port: {error}")),
        }
    }
}

impl axum::serve::Listener for Listener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, address) = axum::serve::Listener::accept(&mut self.socket).await;
        // Nagle's algorithm would hold a small write back until the client acknowledges the previous one, about 40 ms.
        let _ = stream.set_nodelay(true);
        (Connection { stream, timeout: self.timeout, stall: None }, address)
    }

    fn local_addr(&self) -> Result<SocketAddr> {
        self.socket.local_addr()
    }
}

pub(crate) struct Connection {
    stream: TcpStream,
    timeout: Duration,
    /// Runs while a write is blocked.
    stall: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    /// Passes the result of a write on, unless writes have been pending for the whole timeout.
    fn limit_stall(&mut self, cx: &mut Context<'_>, written: Poll<Result<usize>>) -> Poll<Result<usize>> {
        if written.is_ready() {
            self.stall = None;
            return written;
        }
        let stall = self.stall.get_or_insert_with(|| Box::pin(sleep(self.timeout)));
        stall.as_mut().poll(cx).map(|()| Err(ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.limit_stall(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.limit_stall(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
