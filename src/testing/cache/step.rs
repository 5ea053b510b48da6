//! The steps of a schedule. A step that is not enabled is a no-op, so every subsequence of a schedule is a
//! schedule too. Shrinking relies on this.

use std::fmt;

use crate::cache::{ReadMode, WriteMode};

/// A position in the cluster: the node `n<place>` in any of its incarnations.
pub type Place = u8;

/// A write operation. Keys and classes are taken modulo their number in the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// Puts one record under this key.
    Put(u8),
    /// Puts up to this many records, under distinct keys in the partition of the given key.
    Batch(u8, u8),
    /// Deletes this key.
    Delete(u8),
    /// Deletes the records of a class from the partition of this key.
    DeleteMatch(u8, u8),
    /// Deletes all records in the partition of this key.
    DeleteAll(u8),
}

/// A read operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadKind {
    /// Reads the records of this key.
    Get(u8),
    /// Reads all records in the partition of this key.
    All(u8),
}

/// One event of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A stopped node starts with its next incarnation. It usually opens the cache at once.
    Start(Place),
    /// The node crashes and loses its replicas, if the run's [`Kind`](super::Kind) allows that now.
    Crash(Place),
    /// The node hands its partitions over, then leaves.
    Drain(Place),
    /// The node closes the cache and stays in the cluster. It loses its replicas as in a crash.
    Close(Place),
    /// The node opens the cache. If it has closed it before, it restarts with its next incarnation.
    Open(Place),
    /// The link breaks until it is healed. The first node notices at once, and the second within this many
    /// milliseconds.
    Cut(Place, Place, u16),
    /// The link breaks as with [`Step::Cut`], but reconnects by itself.
    Blip(Place, Place, u16),
    /// Delivery from the first node to the second stops, and the transport drops the link 1.5 s later.
    Block(Place, Place),
    /// Ends all faults between the two nodes.
    Heal(Place, Place),
    /// Cuts all links between the places in the bit mask and the others.
    Split(u8),
    /// Ends the faults of all links.
    HealAll,
    /// Frames from the first node to the second take this many milliseconds longer.
    Slow(Place, Place, u16),
    /// Time advances by this many milliseconds.
    Time(u16),
    /// A session begins a write on this node, unless it has an operation in progress.
    Write(Place, u8, WriteKind, WriteMode),
    /// A session begins a read on this node, unless it has an operation in progress. The flag requests
    /// read-your-writes.
    Read(Place, u8, ReadKind, ReadMode, bool),
    /// The caller of the oldest pending operation on this node cancels it.
    Cancel(Place),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Step::Start(n) => write!(f, "start n{n}"),
            Step::Crash(n) => write!(f, "crash n{n}"),
            Step::Drain(n) => write!(f, "drain n{n}"),
            Step::Close(n) => write!(f, "close the cache on n{n}"),
            Step::Open(n) => write!(f, "open the cache on n{n}"),
            Step::Cut(a, b, gap) => write!(f, "cut n{a} - n{b}, n{b} notices within {gap} ms"),
            Step::Blip(a, b, gap) => write!(f, "blip n{a} - n{b}, n{b} notices within {gap} ms"),
            Step::Block(a, b) => write!(f, "block n{a} -> n{b}"),
            Step::Heal(a, b) => write!(f, "heal n{a} - n{b}"),
            Step::Split(mask) => write!(f, "split {mask:06b}"),
            Step::HealAll => write!(f, "heal all"),
            Step::Slow(a, b, ms) => write!(f, "slow n{a} -> n{b} by {ms} ms"),
            Step::Time(ms) => write!(f, "wait {ms} ms"),
            Step::Write(n, s, kind, mode) => write!(f, "n{n} session {s}: {kind:?} {mode}"),
            Step::Read(n, s, kind, mode, own) => {
                write!(f, "n{n} session {s}: {kind:?} {mode}{}", if own { " own writes" } else { "" })
            }
            Step::Cancel(n) => write!(f, "cancel an operation on n{n}"),
        }
    }
}
