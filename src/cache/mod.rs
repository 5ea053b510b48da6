//! A partitioned, replicated in-memory cache, placed on the cluster by consistent hashing.
//!
//! Open a cache with [`Muster::cache`](crate::Muster::cache) on every node that should hold a share of the
//! data. Each partition has one primary, which orders its writes, and up to `replicas - 1` backups. Any node
//! accepts any operation and forwards it if necessary. The [guide](crate::guide::cache) gives the guarantees
//! of each read and write mode.
//!
//! # Overview
//! * [`Cache`] is the handle for all operations. [`KeyValue`] is a typed key-value view of it, [`Session`]
//!   adds read-your-writes consistency, and [`CallOptions`] overrides modes and timeouts for individual
//!   calls.
//! * [`Record`] is the unit of storage, a tuple of [`Term`]s. Build them with [`record!`](crate::record), and
//!   convert serde types with [`to_term`] and [`from_term`].
//! * [`RecordPattern`] selects records and extracts parts of them. Build one with
//!   [`pattern!`](crate::pattern!) and [`var`].
//! * [`CacheConfig`] holds the options of a cache.
//! * [`CacheError`] gives the cause of a failure, and whether the operation took effect.
//! * [`Readiness`], [`PartitionStatus`], [`CacheEvent`] and [`CacheStats`] report the health of a cache.
//! * [`PartitionId`] identifies a partition. [`Epoch`] and [`Version`] order the writes within it.

pub(crate) mod api;
pub mod config;
#[cfg(feature = "consensus")]
#[doc(hidden)]
pub mod consensus;
pub(crate) mod driver;
pub mod error;
mod id_map;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod operation;
pub mod partition;
pub mod pattern;
#[doc(hidden)]
pub mod replica;
#[doc(hidden)]
pub mod store;
pub mod term;
pub mod version;

pub use crate::cache::api::{
    Cache, CacheNotReady, CacheStream, CallOptions, KeyValue, LocalScan, Partition, Session, SessionToken,
    TimeToLive,
};
pub use crate::cache::driver::{CacheEvents, CacheStats};
pub use config::{CacheConfig, LossPolicy, ReadMode, Table, WriteMode};
pub use error::{Applied, CacheError, Found};
#[doc(inline)]
pub use node::{PartitionStatus, Readiness};
pub use partition::PartitionId;
pub use pattern::{Pattern, PatternError, RecordPattern, var};
#[doc(inline)]
pub use replica::{CacheEvent, OwnerState};
#[doc(inline)]
pub use store::Loser;
pub use term::{MAX_TERM_DEPTH, Record, Term, TermError, from_term, to_term};
pub use version::{Epoch, Version};

// Only the hidden modules use these in their signatures. They remain public for compatibility.
#[doc(hidden)]
pub use self::{
    config::CacheTerms,
    operation::{Operation, Options, Outcome, ReadOp, Reply, WriteOp},
    store::{Entry, Store, Write},
    version::{Lineage, MAX_LINEAGE},
};

#[cfg(test)]
mod tests {
    pub(super) mod network;
}
