//! Creates the state of new raw connections, and chooses their initial send windows.
//!
//! A send window limits the bytes that the peer has not yet confirmed.

use std::time::Duration;

use async_nats::Subject;

use super::NatsLimits;
use super::congestion::CongestionWindow;
use super::connection::RawConnection;
use super::envelope::Key;
use super::subject::InstanceId;
use super::table::Connection;
use crate::transport::link::{LinkConfig, RawId};
use crate::types::{NodeId, VecMap};

/// An upper bound in bytes on the link layer's frame prefix and on its control packets.
const PACKET_EXTRA: usize = 4096;

/// The remote end of a new connection, as its `Open` or `Accept` and the directory describe it.
pub(super) struct Remote {
    pub(super) node: NodeId,
    pub(super) instance: InstanceId,
    pub(super) epoch: u64,
    /// Its initial send window, in bytes.
    pub(super) window: u32,
}

/// The parameters of new connections.
pub(super) struct Opener {
    /// The prefix of the connections' reply subjects.
    reply_prefix: String,
    ping_timeout: Duration,
    longest_packet: usize,
    /// The size to which a send window may grow, in bytes.
    max_window: u32,
    /// Reduced initial send windows, in bytes, for instances that dropped messages.
    reduced_windows: VecMap<InstanceId, u32>,
    /// The number of reduced windows at which all of them are forgotten.
    max_reduced_windows: usize,
}

impl Opener {
    pub(super) fn new(reply_prefix: String, limits: &NatsLimits, link: &LinkConfig) -> Self {
        Self {
            reply_prefix,
            ping_timeout: link.ping_timeout,
            longest_packet: link.max_frame.saturating_add(PACKET_EXTRA),
            max_window: u32::try_from(limits.window).unwrap_or(u32::MAX),
            reduced_windows: VecMap::new(),
            max_reduced_windows: limits.peers,
        }
    }

    /// Returns the send window with which a connection to this instance begins, in bytes.
    pub(super) fn initial_window(&self, instance: InstanceId) -> u32 {
        self.reduced_windows.get(&instance).copied().unwrap_or(self.max_window)
    }

    /// Creates a connection. `subjects` are those of the remote instance, by lane.
    pub(super) fn open(&self, raw: RawId, key: Key, remote: Remote, subjects: [Subject; 3]) -> Connection {
        let Remote { node, instance, epoch, window: their_window } = remote;
        let mut wire = RawConnection::new(raw, key, (node, instance), epoch, self.longest_packet);
        wire.windows(self.initial_window(instance), self.max_window, their_window);
        let reply_to = format!("{}{}", self.reply_prefix, raw.0).into();
        Connection { wire, window: CongestionWindow::new(self.ping_timeout), subjects, reply_to }
    }

    /// Shrinks the initial window of the next connection to a peer that has closed the connection `closed`. The most
    /// likely cause is that NATS dropped messages.
    pub(super) fn slow_down(&mut self, closed: &RawConnection) {
        if self.reduced_windows.len() >= self.max_reduced_windows {
            self.reduced_windows.clear();
        }
        self.reduced_windows.insert(closed.instance, closed.reduced_window());
    }
}
