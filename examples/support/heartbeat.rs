//! Notices a websocket client whose network has vanished, for a server that owns its sockets. Sans-IO.
//!
//! The server pings, and any frame counts as an answer. A browser answers pings without its page's script, so a quiet
//! client and a background tab stay connected.

use std::time::Duration;

use tokio::time::Instant;

/// A client is gone after two to three intervals of silence.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const MAX_UNANSWERED_PINGS: u8 = 2;
/// A timer's ping waits behind all data in the socket's buffers, which a slow client can take minutes to read. So the
/// data also has a ping after this many bytes, and the client answers as it reads.
const BYTES_PER_PING: usize = 32 << 10;

/// The pings of one client.
pub(crate) struct Heartbeat {
    deadline: Instant,
    /// A count and not a time, so that a pause of the server closes no client whose answer is still unread.
    unanswered_pings: u8,
    bytes_since_ping: usize,
}

/// What the server must do at the deadline.
pub(crate) enum Due {
    Ping,
    Close,
}

impl Heartbeat {
    pub(crate) fn new(now: Instant) -> Self {
        Self { deadline: now + PING_INTERVAL, unanswered_pings: 0, bytes_since_ping: 0 }
    }

    /// Returns the time at which to call [`Heartbeat::handle_deadline`].
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// A frame has arrived, or the server has paused reading and cannot know.
    pub(crate) fn handle_answer(&mut self) {
        self.unanswered_pings = 0;
    }

    /// Counts outgoing data. Returns `true` if a ping must follow it.
    pub(crate) fn handle_sent(&mut self, bytes: usize) -> bool {
        self.bytes_since_ping += bytes;
        let needs_ping = self.bytes_since_ping >= BYTES_PER_PING;
        if needs_ping {
            self.bytes_since_ping = 0;
        }
        needs_ping
    }

    pub(crate) fn handle_deadline(&mut self, now: Instant) -> Due {
        if self.unanswered_pings >= MAX_UNANSWERED_PINGS {
            return Due::Close;
        }
        self.unanswered_pings += 1;
        self.deadline = now + PING_INTERVAL;
        Due::Ping
    }
}
