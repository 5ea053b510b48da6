//! A real `nats-server` and a fault-injecting TCP proxy, for the tests of the NATS transport.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "../../examples/support/nats_server.rs"]
mod process;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub use process::{NatsServer, is_installed};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Open,
    /// Connections stay open but carry no data.
    Frozen,
    /// Existing connections are closed, and new ones are dropped once accepted.
    Cut,
}

/// A TCP proxy between one client and the server. Dropping it closes its connections.
pub struct Proxy {
    address: SocketAddr,
    /// The mode and a generation number. A connection closes when the generation changes.
    mode: Arc<watch::Sender<(Mode, u64)>>,
    accepting: tokio::task::JoinHandle<()>,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.cut();
        self.accepting.abort();
    }
}

impl Proxy {
    pub async fn to(server: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("failed to bind the proxy");
        let address = listener.local_addr().expect("the proxy has no local address");
        let mode = Arc::new(watch::Sender::new((Mode::Open, 0)));
        let accepting = tokio::spawn(accept(listener, server, mode.clone()));
        Self { address, mode, accepting }
    }

    pub fn url(&self) -> String {
        format!("nats://{}", self.address)
    }

    /// Closes all connections and drops new ones until [`Self::heal`].
    pub fn cut(&self) {
        self.mode.send_modify(|(mode, generation)| (*mode, *generation) = (Mode::Cut, *generation + 1));
    }

    pub fn heal(&self) {
        self.mode.send_modify(|(mode, _)| *mode = Mode::Open);
    }

    /// Closes the current connections without changing the mode, so the client can reconnect.
    pub fn blip(&self) {
        self.mode.send_modify(|(_, generation)| *generation += 1);
    }

    /// Stops forwarding, without closing any connection, until [`Self::heal`].
    pub fn freeze(&self) {
        self.mode.send_modify(|(mode, _)| *mode = Mode::Frozen);
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, mode: Arc<watch::Sender<(Mode, u64)>>) {
    loop {
        let Ok((client, _)) = listener.accept().await else { continue };
        let (now, generation) = *mode.borrow();
        if now == Mode::Cut {
            continue;
        }
        let mode = mode.subscribe();
        tokio::spawn(async move {
            let Ok(server) = TcpStream::connect(server).await else { return };
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            let ((from_client, to_client), (from_server, to_server)) =
                (client.into_split(), server.into_split());
            let mut broken = mode.clone();
            tokio::select! {
                () = forward(from_client, to_server, mode.clone()) => {}
                () = forward(from_server, to_client, mode) => {}
                _ = broken.wait_for(|(_, later)| *later != generation) => {}
            }
        });
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut mode: watch::Receiver<(Mode, u64)>) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let Ok(read) = from.read(&mut buffer).await else { return };
        if read == 0 || mode.wait_for(|(mode, _)| *mode != Mode::Frozen).await.is_err() {
            return;
        }
        if to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}
