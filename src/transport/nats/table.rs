//! The open raw connections of a NATS node, their indexes, and the work that is pending on them.

use std::collections::{BTreeMap, BTreeSet};

use async_nats::Subject;

use super::congestion::CongestionWindow;
use super::connection::RawConnection;
use super::envelope::Key;
use super::subject::InstanceId;
use crate::transport::link::{RawId, Time};
use crate::types::{VecMap, VecSet};

/// A raw connection, with its congestion window and its subjects.
pub(super) struct Connection {
    pub(super) wire: RawConnection,
    /// The congestion window. It identifies positions in the output by [`RawConnection::sent`], so that the peer's
    /// credit confirms them.
    pub(super) window: CongestionWindow,
    /// The peer's subjects, by lane.
    pub(super) subjects: [Subject; 3],
    /// The reply subject on which the server reports that the peer has no subscription.
    pub(super) reply_to: Subject,
}

impl Connection {
    /// Applies the peer's cumulative credit to the flow-control window and to the congestion window.
    pub(super) fn handle_credit(&mut self, taken: u64, now: Time) {
        self.wire.acknowledged(taken);
        if taken <= self.wire.sent() {
            self.window.handle_confirmed(taken, now);
        }
    }
}

/// The open connections. The link layer names one by its id, a NATS message by its key, and discovery by the
/// instance at its other end.
#[derive(Default)]
pub(super) struct ConnectionTable {
    last_raw: u64,
    open: VecMap<RawId, Connection>,
    keys: BTreeMap<Key, RawId>,
    instances: VecMap<InstanceId, RawId>,
    /// The instances of connections closed during this pass of the driver's task, so that a refused handshake that is
    /// handled later in the pass can still be attributed to its instance.
    closed: VecMap<RawId, InstanceId>,
    /// Connections that have output but no capacity.
    blocked: VecSet<RawId>,
    /// Connections that have received data and may owe credit.
    received: VecSet<RawId>,
    /// Connections whose handshake is incomplete, by the time of their next probe.
    probes: BTreeSet<(Time, RawId)>,
}

// Getters.
impl ConnectionTable {
    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn ids(&self) -> Vec<RawId> {
        self.open.keys().copied().collect()
    }

    pub(super) fn get(&self, raw: RawId) -> Option<&Connection> {
        self.open.get(&raw)
    }

    pub(super) fn get_mut(&mut self, raw: RawId) -> Option<&mut Connection> {
        self.open.get_mut(&raw)
    }

    pub(super) fn id_of_key(&self, key: Key) -> Option<RawId> {
        self.keys.get(&key).copied()
    }

    pub(super) fn id_of_instance(&self, instance: InstanceId) -> Option<RawId> {
        self.instances.get(&instance).copied()
    }

    /// Returns the remote instance of a connection that is open, or was removed since the last
    /// [`ConnectionTable::forget_closed`].
    pub(super) fn instance_of(&self, raw: RawId) -> Option<InstanceId> {
        match self.open.get(&raw) {
            Some(connection) => Some(connection.wire.instance),
            None => self.closed.get(&raw).copied(),
        }
    }
}

// Opening and closing.
impl ConnectionTable {
    /// Returns an id that no connection has had.
    pub(super) fn next_id(&mut self) -> RawId {
        self.last_raw += 1;
        RawId(self.last_raw)
    }

    pub(super) fn insert(&mut self, connection: Connection) {
        let RawConnection { raw, key, instance, .. } = connection.wire;
        self.keys.insert(key, raw);
        self.instances.insert(instance, raw);
        self.open.insert(raw, connection);
    }

    /// Removes a connection, and returns its remote instance if it was open.
    pub(super) fn remove(&mut self, raw: RawId) -> Option<InstanceId> {
        let wire = self.open.remove(&raw)?.wire;
        self.keys.remove(&wire.key);
        self.closed.insert(raw, wire.instance);
        if self.id_of_instance(wire.instance) == Some(raw) {
            self.instances.remove(&wire.instance);
        }
        self.blocked.remove(&raw);
        self.received.remove(&raw);
        Some(wire.instance)
    }

    /// Forgets the instances of the removed connections. Call this at the start of a pass of the driver's task, when
    /// the previous pass has handled their refused handshakes.
    pub(super) fn forget_closed(&mut self) {
        self.closed.clear();
    }
}

// Pending work.
impl ConnectionTable {
    /// Records that a connection has output but no capacity, so that the next pass tries it again.
    pub(super) fn mark_blocked(&mut self, raw: RawId) {
        self.blocked.insert(raw);
    }

    pub(super) fn take_blocked(&mut self) -> VecSet<RawId> {
        std::mem::take(&mut self.blocked)
    }

    /// Records that a connection has received data, for which it may owe credit.
    pub(super) fn mark_received(&mut self, raw: RawId) {
        self.received.insert(raw);
    }

    pub(super) fn take_received(&mut self) -> VecSet<RawId> {
        std::mem::take(&mut self.received)
    }

    pub(super) fn schedule_probe(&mut self, raw: RawId, at: Time) {
        self.probes.insert((at, raw));
    }

    /// Takes a connection whose probe is due. It may have been removed since the probe was scheduled.
    pub(super) fn pop_due_probe(&mut self, now: Time) -> Option<RawId> {
        let &(at, raw) = self.probes.first()?;
        if at > now {
            return None;
        }
        self.probes.pop_first();
        Some(raw)
    }
}
