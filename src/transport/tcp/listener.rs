//! The accept loop, admission control, and the I/O side of the handshake for both roles.
//!
//! ```text
//!   accept ──▶ too many handshakes, in total or from this IP? ──▶ closed, counted
//!                │
//!                ▼  within the handshake timeout
//!              preamble, proof ──▶ refused, counted by cause
//!                │
//!                ▼
//!              authenticated connection
//! ```
//!
//! An incoming connection holds a permit for its whole handshake. Together with the timeout and the message size limit,
//! this bounds the resources that unauthenticated peers can use.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::auth::{Handshake, RefusalCause, Reject, Role, Step};
use super::builder::TcpLimits;
use super::connection::{self, Authenticated};
use super::mesh::Mesh;
use super::network::{Listener, Opened};
use super::preamble::Preamble;
use super::socket::{ReadHalf, WriteHalf};
use super::tls::TlsOptions;
use crate::runtime::sync::Mutex;
use crate::transport::driver::TaskGuard;
use crate::types::VecMap;

/// Delay after a failed accept, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Time allowed for a refused peer to read the refusal or the TLS alert.
const REFUSAL_LINGER: Duration = Duration::from_millis(500);

/// Limits the number of concurrent incoming handshakes, in total and per IP address.
#[derive(Debug)]
pub(super) struct HandshakeLimiter {
    total: usize,
    per_ip: usize,
    pending: Mutex<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    total: usize,
    by_ip: VecMap<Option<IpAddr>, usize>,
}

/// Permission for one handshake, released on drop.
#[derive(Debug)]
pub(super) struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    ip: Option<IpAddr>,
}

impl HandshakeLimiter {
    pub(super) fn new(limits: &TcpLimits) -> Arc<Self> {
        Arc::new(Self {
            total: limits.pending_handshakes,
            per_ip: limits.pending_per_ip,
            pending: Mutex::default(),
        })
    }

    /// Returns a permit, or `None` if a limit is reached. IPv4-mapped addresses count as their IPv4 address.
    /// Only the total limit applies to unknown addresses, which may all be different.
    pub(super) fn try_acquire(self: &Arc<Self>, ip: Option<IpAddr>) -> Option<HandshakePermit> {
        let ip = ip.map(|ip| ip.to_canonical());
        let mut pending = self.pending.lock();
        if pending.total >= self.total {
            return None;
        }
        let here = pending.by_ip.entry(ip).or_insert(0);
        if ip.is_some() && *here >= self.per_ip {
            return None;
        }
        *here += 1;
        pending.total += 1;
        Some(HandshakePermit { limiter: self.clone(), ip })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut pending = self.limiter.pending.lock();
        pending.total = pending.total.saturating_sub(1);
        if let Some(here) = pending.by_ip.get_mut(&self.ip) {
            *here = here.saturating_sub(1);
            if *here == 0 {
                pending.by_ip.remove(&self.ip);
            }
        }
    }
}

/// Accepts connections until the mesh stops.
pub(super) async fn listen(mesh: Arc<Mesh>, alive: TaskGuard, ours: Preamble, listener: Listener) {
    let limiter = HandshakeLimiter::new(&mesh.settings.limits);
    loop {
        let accepted = tokio::select! {
            biased;
            () = mesh.driver.stopping() => return,
            accepted = listener.accept() => accepted,
        };
        let (from, stream) = match accepted {
            None => {
                let me = &mesh.settings.node;
                return tracing::warn!(%me, "the stream of incoming connections has ended; this node can only dial");
            }
            Some(Ok(accepted)) => accepted,
            Some(Err(error)) => {
                if mesh.counters.should_log("accept", &error) {
                    tracing::warn!(me = %mesh.settings.node, %error, "could not accept a connection");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        mesh.counters.lock().accepted += 1;
        let Some(permit) = limiter.try_acquire(from) else {
            mesh.counters.refused(RefusalCause::TooMany);
            continue;
        };
        let mesh = mesh.clone();
        let alive = alive.clone();
        let ours = ours.clone();
        tokio::spawn(async move {
            let accepted = tokio::select! {
                biased;
                () = mesh.driver.stopping() => return,
                accepted = authenticate(&mesh, Role::Acceptor, &ours, stream) => accepted,
            };
            drop(permit);
            match accepted {
                Ok(authenticated) => connection::open(&mesh, &alive, Role::Acceptor, authenticated),
                // This node has dialled itself. The dialling task decides whether to count the refusal.
                Err(Reject::Itself) => {}
                Err(reject) => {
                    let from = from.map_or_else(|| "unknown".to_owned(), |ip| ip.to_canonical().to_string());
                    refused(&mesh, &from, &reject);
                }
            }
        });
    }
}

/// Counts a failed handshake, and warns of a refusal once per peer and cause. The peer is identified by its address,
/// because the name that it claims is unverified.
///
/// A handshake that merely did not complete needs no warning: a stopping node, a proxy without a backend and a health
/// check all cause that. If a needed link stays down, the warnings about silent seeds and unreachable nodes name it.
pub(super) fn refused(mesh: &Mesh, remote: &str, reject: &Reject) {
    mesh.counters.refused(reject.cause());
    if !is_refusal(reject) {
        return tracing::debug!(me = %mesh.settings.node, remote, %reject, "handshake not completed");
    }
    mesh.driver.inbound().link_refused();
    if mesh.counters.should_log_from(remote, reject.node(), &reject.cause()) {
        tracing::warn!(me = %mesh.settings.node, remote, %reject, "connection refused");
    }
}

/// Returns whether the two ends are incompatible, as opposed to a handshake that merely did not complete.
pub(super) fn is_refusal(reject: &Reject) -> bool {
    use RefusalCause::{Closed, Deadline, Itself, TooMany};
    !matches!(reject.cause(), Closed | Deadline | Itself | TooMany)
}

/// Runs TLS, if configured, and the handshake within the handshake timeout.
///
/// # Errors
/// Returns the reason for the failure. The peer has been sent a refusal if the ends are incompatible and the peer
/// speaks this protocol, unless it refused first.
pub(super) async fn authenticate(
    mesh: &Mesh,
    role: Role,
    ours: &Preamble,
    stream: Opened,
) -> Result<Authenticated, Reject> {
    let settings = &mesh.settings;
    let handshake = async move {
        let mut nonce = [0; 32];
        getrandom::fill(&mut nonce).map_err(|_| Reject::Malformed {
            what: "nothing invalid, but the local random generator failed",
        })?;
        let machine = Handshake::new(role, ours.clone(), settings.secret.as_ref(), nonce);
        let stream = match stream {
            Opened::Tcp(stream) => stream,
            Opened::Custom(socket) => return exchange(machine, None, socket.reading, socket.writing).await,
        };
        let _ = stream.set_nodelay(true);
        let Some(tls) = &settings.tls else {
            let (reading, writing) = stream.into_split();
            return exchange(machine, None, Box::new(reading), Box::new(writing)).await;
        };
        let (stream, peer) = match role {
            Role::Dialer => tls.connect(stream).await?,
            Role::Acceptor => tls.accept(stream).await?,
        };
        let (reading, writing) = tokio::io::split(stream);
        exchange(machine.over_tls(peer), Some(tls), Box::new(reading), Box::new(writing)).await
    };
    tokio::time::timeout(settings.limits.handshake_timeout, handshake).await.unwrap_or(Err(Reject::Deadline))
}

/// Runs the handshake state machine over the stream until the peer is authenticated or refused. `tls`, if given,
/// translates read errors, which may be the peer's refusal of this node's certificate.
async fn exchange(
    mut machine: Handshake,
    tls: Option<&TlsOptions>,
    mut reading: ReadHalf,
    mut writing: WriteHalf,
) -> Result<Authenticated, Reject> {
    let broken = |error: std::io::Error| tls.map_or(Reject::Closed, |tls| tls.reject_of(&error));
    let mut bytes = BytesMut::with_capacity(1024);
    loop {
        match machine.handle(&mut bytes) {
            Ok(Step::Send(message)) => {
                // ignore a write error: the next read reports the closed connection, or the peer's refusal
                if writing.write_all(&message).await.is_ok() {
                    let _ = writing.flush().await;
                }
            }
            Ok(Step::NeedMore) => {
                if reading.read_buf(&mut bytes).await.map_err(broken)? == 0 {
                    return Err(Reject::Closed);
                }
            }
            Ok(Step::Done { peer }) => {
                return Ok(Authenticated { peer, reading, writing, rest: bytes });
            }
            Err(reject) => {
                if reject.should_notify_peer() {
                    close_after(&reject.encode(), (reading, writing)).await;
                }
                return Err(reject);
            }
        }
    }
}

/// Writes `last`, half-closes the connection and drains it, so that the peer can read the last bytes
/// written. Closing with unread input would send a reset, which can discard them.
pub(super) async fn close_after(last: &[u8], io: (impl AsyncRead + Unpin, impl AsyncWrite + Unpin)) {
    let (mut reading, mut writing) = io;
    let drained = async {
        writing.write_all(last).await?;
        writing.shutdown().await?;
        let mut ignored = [0; 512];
        while reading.read(&mut ignored).await? > 0 {}
        std::io::Result::Ok(())
    };
    let _ = tokio::time::timeout(REFUSAL_LINGER, drained).await;
}

#[cfg(test)]
mod tests {
    //! The limits on concurrent handshakes.

    use super::*;

    #[test]
    fn handshakes_are_limited_in_total_and_per_address() {
        let limits = TcpLimits { pending_handshakes: 3, pending_per_ip: 2, ..TcpLimits::default() };
        let limiter = HandshakeLimiter::new(&limits);
        let ip = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        let mapped = Some("::ffff:10.0.0.1".parse().unwrap());
        let first = limiter.try_acquire(ip(1)).expect("no handshake is pending");
        let second = limiter.try_acquire(mapped).expect("two are allowed from one address");
        assert!(limiter.try_acquire(ip(1)).is_none(), "the limit per address covers both notations");
        let _third = limiter.try_acquire(ip(2)).expect("another address");
        assert!(limiter.try_acquire(ip(3)).is_none(), "the total limit is three");
        drop(second);
        let _fourth = limiter.try_acquire(ip(1)).expect("one permit was released");
        drop(first);
        drop((_third, _fourth));
        let pending = limiter.pending.lock();
        assert_eq!((pending.total, pending.by_ip.len()), (0, 0), "released permits leave no state");
    }
}
