//! The source of the transport's connections: TCP, or the application's stream and dial function.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use futures_core::Stream;
use tokio::net::{TcpListener, TcpStream};

use super::discovery::Address;
use super::socket::Socket;
use crate::runtime::panics::{Panicked, catch_future};

type Incoming = Pin<Box<dyn Stream<Item = io::Result<Socket>> + Send>>;
type Dial = Pin<Box<dyn Future<Output = io::Result<Socket>> + Send>>;

/// The connections that the application supplies in place of TCP. This value outlives a shutdown, so that the transport
/// can start again.
pub(super) struct Custom {
    /// Locked by the accept loop of the running transport. `None` once the stream has ended.
    incoming: tokio::sync::Mutex<Option<Incoming>>,
    dial: Box<dyn Fn(String) -> Dial + Send + Sync>,
    #[cfg(feature = "conformance")]
    pub(super) interceptor: std::sync::OnceLock<super::injection::Interceptor>,
}

impl Custom {
    pub(super) fn new(incoming: Incoming, dial: impl Fn(String) -> Dial + Send + Sync + 'static) -> Self {
        Self {
            incoming: Some(incoming).into(),
            dial: Box::new(dial),
            #[cfg(feature = "conformance")]
            interceptor: std::sync::OnceLock::new(),
        }
    }

    /// Returns the next connection, or `None` if the stream has ended. A panic ends the stream.
    async fn accept(&self) -> Option<io::Result<Socket>> {
        let mut incoming = self.incoming.lock().await;
        let stream = incoming.as_mut()?;
        let last = match catch_future(|| poll_fn(|cx| stream.as_mut().poll_next(cx))).await {
            Ok(Some(accepted)) => return Some(accepted),
            Ok(None) => None,
            Err(Panicked(text)) => Some(Err(io::Error::other(format!("the stream panicked: {text}")))),
        };
        *incoming = None;
        last
    }
}

impl fmt::Debug for Custom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Custom")
    }
}

/// A connection before its handshake.
pub(super) enum Opened {
    Tcp(TcpStream),
    Custom(Socket),
}

/// Dials `address`. The caller enforces the timeout.
pub(super) async fn connect(custom: Option<&Custom>, address: &Address) -> io::Result<Opened> {
    match (custom, address.socket()) {
        (Some(custom), _) => (custom.dial)(address.to_string()).await.map(Opened::Custom),
        (None, Some(address)) => TcpStream::connect(address).await.map(Opened::Tcp),
        (None, None) => Err(io::ErrorKind::InvalidInput.into()),
    }
}

pub(super) enum Listener {
    Tcp(TcpListener),
    Custom(Arc<Custom>),
}

impl Listener {
    /// Returns the next connection and its origin, if known. Returns `None` if no more will come.
    pub(super) async fn accept(&self) -> Option<io::Result<(Option<IpAddr>, Opened)>> {
        Some(match self {
            Self::Tcp(tcp) => tcp.accept().await.map(|(stream, from)| (Some(from.ip()), Opened::Tcp(stream))),
            Self::Custom(custom) => custom.accept().await?.map(|socket| (socket.ip, Opened::Custom(socket))),
        })
    }
}
