//! [`SocketOptions`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::origins::Origins;
use super::{Event, Frame, json};
use crate::config::{ConfigError, within};

const MILLISECOND: Duration = Duration::from_millis(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

pub(super) type EncodeFn = dyn Fn(Event<'_>) -> Option<Frame> + Send + Sync;

/// The format and the limits of a [`Sockets`](super::Sockets), which checks them when it is created.
///
/// # Examples
/// ```
/// use muster_router::websocket::{Event, SocketOptions};
///
/// let options = SocketOptions::default().allow_origin("https://example.com").encoder(|event| match event {
///     Event::Message(message) => Some(message.payload().clone().into()),
///     Event::Gap { .. } => Some("reload".into()),
///     _ => None,
/// });
/// ```
#[derive(Clone)]
#[must_use]
pub struct SocketOptions {
    pub(super) encode: Arc<EncodeFn>,
    pub(super) origins: Origins,
    pub(super) max_clients: usize,
    pub(super) max_groups: usize,
    pub(super) max_message_bytes: usize,
    pub(super) max_message_rate: u32,
    pub(super) max_byte_rate: usize,
    pub(super) max_queued_bytes: usize,
    pub(super) max_node_queued_bytes: usize,
    pub(super) ping_interval: Duration,
    pub(super) send_timeout: Duration,
    pub(super) write_interval: Duration,
    pub(super) spread: Duration,
    #[cfg(feature = "presence")]
    pub(super) leave_delay: Duration,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            encode: Arc::new(json::encode),
            origins: Origins::default(),
            max_clients: 100_000,
            max_groups: 1024,
            max_message_bytes: 64 << 10,
            max_message_rate: 1000,
            max_byte_rate: 1 << 20,
            max_queued_bytes: 4 << 20,
            max_node_queued_bytes: 1 << 30,
            ping_interval: Duration::from_secs(15),
            send_timeout: Duration::from_secs(45),
            write_interval: Duration::from_millis(10),
            spread: Duration::from_secs(3),
            #[cfg(feature = "presence")]
            leave_delay: Duration::ZERO,
        }
    }
}

impl SocketOptions {
    /// Sets the function that turns an event into a frame, or into nothing. Default: [`json::encode`].
    ///
    /// A node encodes each message once, and all its clients share the bytes. So the function sees no client. It runs
    /// on the path of every delivery, and must not block. If it panics, the clients get a gap in place of the event,
    /// and if it panics for the gap too, they are closed with code 1011.
    ///
    /// A format that leaves out [`Event::Gap`] or a reset hides losses from its clients.
    pub fn encoder(mut self, encode: impl Fn(Event<'_>) -> Option<Frame> + Send + Sync + 'static) -> Self {
        self.encode = Arc::new(encode);
        self
    }

    /// Lets the pages of `origin` connect, such as `https://example.com`, or all pages if it is `*`. Call it once for
    /// each origin.
    ///
    /// A browser lets any page open a WebSocket to any server, with the user's cookies. By default, only the server's
    /// own pages may connect: those whose host and port are the request's `Host`, `:authority` or `X-Forwarded-Host`.
    /// If `:scheme`, `X-Forwarded-Proto` or `Forwarded` says `https`, the page must have that scheme too. Programs send
    /// no origin, and are not affected. A refusal is logged, at most once in 10 s.
    pub fn allow_origin(mut self, origin: impl Into<String>) -> Self {
        self.origins.allow(origin.into());
        self
    }

    /// Sets the number of clients above which further ones get status 503. A client counts until both its socket and
    /// its handler have ended. Keep it below the process's limit of open files. At least 1. Default: 100,000.
    pub fn max_clients(mut self, max: usize) -> Self {
        self.max_clients = max;
        self
    }

    /// Sets the number of groups that one client can be in. Range: 1 to 100,000. Default: 1,024.
    pub fn max_groups(mut self, max: usize) -> Self {
        self.max_groups = max;
        self
    }

    /// Sets the size of an incoming message above which the client is closed with code 1009. Reading also pauses while
    /// the handler has this many bytes unread. Range: 1 byte to 1 GiB. Default: 64 KiB.
    pub fn max_message_bytes(mut self, max: usize) -> Self {
        self.max_message_bytes = max;
        self
    }

    /// Sets the number of frames that are read from one client in a second. Pings and fragments count too, but answers
    /// to the server's pings do not.
    ///
    /// A faster client loses nothing: it is read more slowly, so its writes wait. It may send one second's frames at
    /// once. At least 1. Default: 1,000.
    pub fn max_message_rate(mut self, per_second: u32) -> Self {
        self.max_message_rate = per_second;
        self
    }

    /// Sets the number of bytes that are read from one client in a second. It acts like
    /// [`max_message_rate`](Self::max_message_rate), and both apply. At least 1 KiB. Default: 1 MiB.
    pub fn max_byte_rate(mut self, per_second: usize) -> Self {
        self.max_byte_rate = per_second;
        self
    }

    /// Sets the bytes of broadcasts that wait for a client whose socket is full. Further ones are dropped, with a gap.
    ///
    /// Each message counts 128 bytes more than its frame. Each group that is joined for its latest values has the
    /// same limit again. Histories, presence and `send` each have up to 256 KiB. Range: 1 KiB to 1 GiB. Default: 4 MiB.
    pub fn max_queued_bytes(mut self, max: usize) -> Self {
        self.max_queued_bytes = max;
        self
    }

    /// Sets the memory that the queues of all clients on the node can take. A frame counts once, however many clients
    /// wait for it.
    ///
    /// Above half of it, clients whose sockets are full can queue only 4 KiB. Above all of it, so can the others. A
    /// single frame can be larger, so 64 MiB above the limit, a client with a full socket that has more is disconnected.
    ///
    /// Unfinished and unread incoming messages share a further quarter of this memory, or 16 times
    /// [`max_message_bytes`](Self::max_message_bytes) if that is more. The first 4 KiB of each client do not count, so
    /// small messages always pass. When it is used up, larger ones wait. When half of it is, a client is closed with
    /// code 1013 if it has held more than 4 KiB for 10 s in which its handler has received no message.
    ///
    /// The clients' rooms beyond their first 16 share another half of this memory, and at least 64 MiB.
    ///
    /// At least 1 MiB. Default: 1 GiB.
    pub fn max_node_queued_bytes(mut self, max: usize) -> Self {
        self.max_node_queued_bytes = max;
        self
    }

    /// Sets the time between two pings and heartbeats. A client that has sent nothing for three intervals is closed.
    ///
    /// Keep it below the idle timeout of your proxies, which is 60 s in nginx. Range: 1 ms to a day. Default: 15 s.
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.ping_interval = interval;
        self
    }

    /// Sets the time after which a client is disconnected if its socket is full and takes no byte, and it answers no
    /// ping. It also limits the time to catch up with a history after the handler has returned. Up to a day.
    /// Default: 45 s.
    pub fn send_timeout(mut self, timeout: Duration) -> Self {
        self.send_timeout = timeout;
        self
    }

    /// Sets the least time between two writes to one client. The events of that time then share a write, which is most
    /// of the cost of a delivery.
    ///
    /// A quiet client is written to at once, and so is any client after a `send` or a `reply`, unless more of its
    /// requests are queued. While a node writes to many busy clients, it also pauses between its rounds, for up to three
    /// intervals. Up to 1 s.
    /// Default: 10 ms.
    pub fn write_interval(mut self, interval: Duration) -> Self {
        self.write_interval = interval;
        self
    }

    /// Sets the time over which the clients are told of a crash, or closed by a stop. Each then reloads or reconnects,
    /// so choose the time that your database needs to serve all of them once. Up to a day. Default: 3 s.
    pub fn spread(mut self, spread: Duration) -> Self {
        self.spread = spread;
        self
    }

    /// Sets the time for which watchers keep a user who has lost the connection, so that a reconnect does not show.
    /// Leaving a group and a removal skip the delay; see [`WatchOptions`](crate::presence::WatchOptions::leave_delay).
    /// Default: zero.
    #[cfg(feature = "presence")]
    pub fn leave_delay(mut self, delay: Duration) -> Self {
        self.leave_delay = delay;
        self
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        self.origins.validate()?;
        within("max_clients", self.max_clients, 1..=usize::MAX)?;
        within("max_groups", self.max_groups, 1..=100_000)?;
        within("max_message_bytes", self.max_message_bytes, 1..=1 << 30)?;
        within("max_message_rate", self.max_message_rate, 1..=u32::MAX)?;
        within("max_byte_rate", self.max_byte_rate, 1 << 10..=usize::MAX)?;
        within("max_queued_bytes", self.max_queued_bytes, 1 << 10..=1 << 30)?;
        within("max_node_queued_bytes", self.max_node_queued_bytes, 1 << 20..=usize::MAX)?;
        within("ping_interval", self.ping_interval, MILLISECOND..=DAY)?;
        within("send_timeout", self.send_timeout, Duration::ZERO..=DAY)?;
        within("write_interval", self.write_interval, Duration::ZERO..=Duration::from_secs(1))?;
        within("spread", self.spread, Duration::ZERO..=DAY)?;
        #[cfg(feature = "presence")]
        within("leave_delay", self.leave_delay, Duration::ZERO..=crate::presence::MAX_LEAVE_DELAY)?;
        Ok(())
    }
}

impl fmt::Debug for SocketOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SocketOptions")
            .field("origins", &self.origins)
            .field("max_clients", &self.max_clients)
            .field("max_queued_bytes", &self.max_queued_bytes)
            .field("ping_interval", &self.ping_interval)
            .finish_non_exhaustive()
    }
}
