//! [`Lane`], which both the routing core and the transports use.

/// An independently ordered stream of frames to one peer.
///
/// Frames on the same lane arrive in the order in which they were sent. There is no order between lanes, so a
/// backlog of broadcasts or snapshots does not delay protocol messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Small protocol messages. Has the highest priority and its own queue limit.
    Control,
    /// Broadcasts.
    Data,
    /// Snapshots and other large transfers. Has the lowest priority.
    Bulk,
}

impl Lane {
    /// All lanes, in order of decreasing priority.
    pub const ALL: [Lane; 3] = [Lane::Control, Lane::Data, Lane::Bulk];

    /// Returns the index of this lane in [`Lane::ALL`].
    pub const fn index(self) -> usize {
        match self {
            Lane::Control => 0,
            Lane::Data => 1,
            Lane::Bulk => 2,
        }
    }
}
