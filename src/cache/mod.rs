//! A partitioned, replicated in-memory cache, placed on the cluster by consistent hashing.
//!
//! Open a cache with [`Muster::cache`](crate::Muster::cache) on every node that should hold a share of the
//! data. Each partition has one primary, which orders its writes, and up to `replicas - 1` backups. Any node
//! accepts any operation and forwards it if necessary. The [guide](crate::guide::cache) shows how to use the cache
//! and how to choose its modes. This page has the exact rules.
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
//!
//! # Replicas
//!
//! The ring assigns each partition `replicas` *owners*, the first of which is its *primary*. They are in different
//! [zones](crate::Config#structfield.zone) where possible. If the primary fails, another owner takes over, provided that
//! enough owners remain:
//!
//! | owners | 1 | 2 | 3 | 4 | 5 |
//! |---|---|---|---|---|---|
//! | quorum, which acknowledges a `Sync` write | 1 | 2 | 2 | 3 | 3 |
//! | owners needed for a takeover | | 1 | 2 | 2 | 3 |
//!
//! A `Sync` write survives `floor(replicas / 2)` simultaneous crashes, and more once the replicas are rebuilt. A
//! `Strong` write survives `replicas - 1`. A cluster with fewer than `replicas` nodes that are not draining has fewer
//! replicas, and survives fewer crashes.
//!
//! A `Local` read sees the writes made on its own node, because a replica that lacks one defers to the primary. A
//! `Quorum` read repairs the owners that lag. Operations that span partitions are atomic only within each partition.
//! One lock covers a sixteenth of a node's partitions, and a pattern match holds it while it scans a partition, so keep
//! matched partitions small or stream the match.
//!
//! # Expiry
//!
//! Expiry works in every write mode and table. In a bag, each record has its own deadline.
//!
//! | operation | deadline afterwards |
//! |---|---|
//! | a put | from the handle's or the cache's time to live; none if neither is set |
//! | `put_if_absent`, `compare_and_set`, `update` | the same, but if neither is set, that of the replaced record |
//! | `increment` | as for a put if it creates the key, otherwise unchanged, which gives a fixed-window rate limiter |
//! | `touch` | as given, or none for `None`; it replicates the record again, and a `DuplicateBag` refuses it |
//!
//! No read returns a record after its deadline. Each replica expires it by itself and keeps a [tombstone](#tombstones),
//! so neither the record nor a value that it replaced returns through a takeover, a hand-over or a merge.
//!
//! Clocks need not agree. A node reads a peer's monotonic clock before it sends a deadline, and rounds against the
//! record: each hop, from the caller to the primary, from there to a backup and to each later owner, can shorten its
//! lifetime by one network delay plus a millisecond. Allow for that if a record serves as a lease. The nodes' clock
//! rates must be within 200 ppm; a greater difference moves a deadline by that fraction of the time to live. The first
//! writes after a quiet period use an older reading, which adds the drift of a minute or of their time to live.
//!
//! # Memory and eviction
//!
//! A replica of a record takes its encoded size plus about 90 bytes. In a bag, each key adds about 1.4 KB and each
//! record about 290 bytes. [`CacheStats::memory_bytes`](crate::cache::CacheStats::memory_bytes) reports a node's total.
//! That includes the replication logs, which free the writes that all owners have within a minute, unless a partition
//! is moving or a missing node has not been given up.
//!
//! `max_memory` limits that total, which covers the records, tombstones, logs and indexes of primaries and backups, and
//! 6 KiB for each partition of the cache. The limit must be at least twice that fixed cost, which makes 3 MiB for the
//! default partitions. It does not cover operations and messages in flight, nor a few hundred KiB of fixed state. Nodes
//! may have different limits. A node above its limit frees memory in this order:
//!
//! 1. It purges the tombstones that all owners have, before `tombstone_ttl`, and shortens its logs. It also compacts
//!    the [deleted keys](#network-splits-and-pauses) that it remembers while a node is missing.
//! 2. Each of its partitions gives up the same fraction of its size. The primary chooses the keys by S3-FIFO, which
//!    keeps the keys in use through a scan, and deletes them on all replicas. A backup tells its primary how many
//!    records to keep, so owners that shrink together evict no more than one would. A partition with few records spares
//!    a new or used key, and the node moves on to its other partitions. No partition shrinks below 5/8 of an equal
//!    share of the limit, so the node can exceed the limit while some partitions cannot evict: during their transfer or
//!    takeover.
//!
//! An eviction is a delete, in every write mode, so do not set a limit on a cache that holds locks or the only copy of
//! its data. Also note:
//!
//! * A primary and its backups report the keys in use to each other every 500 ms, and at once to a new owner. A read on
//!   any owner therefore protects a key, also through a restart, a crash or a split.
//! * The majority of a split holds the minority's partitions too, until it has merged them and handed them back. It can
//!   therefore evict at a heal, and end below the limit.
//! * During a split, the minority keeps the tombstones of its users' deletes up to an eighth of the limit. If it evicts
//!   a record that it has overwritten, the merge restores the majority's older one.
//! * A side without a majority of `expected_nodes` cannot purge. It rejects `Async` writes too, with `NoQuorum`, once a
//!   partition's tombstones exceed its share of an eighth of the limit.
//!
//! # Tombstones
//!
//! A delete leaves a tombstone for `tombstone_ttl`, which counts towards `max_partition_bytes`. With or without
//! `max_memory`, a replica purges the oldest ones earlier, provided that all owners have them:
//!
//! | situation | tombstones keep |
//! |---|---|
//! | no node is missing, or the cache is `Strong` | an eighth of `max_partition_bytes`, or less if the records need the space. Those older than a twentieth of `tombstone_ttl` get at most the partition's share of 2 MiB |
//! | this side is the majority, and the missing nodes have been away for `loss_grace` | half of `max_partition_bytes`, or less if the records need the space; see [deletes](#network-splits-and-pauses) for the effect on a merge |
//! | a node is missing otherwise, or has yet to be merged | all the space that they take, so a full partition rejects puts |
//!
//! A minority keeps a tombstone beyond `tombstone_ttl` if the other side may have the deleted record. Those are at most
//! as many as it had records and tombstones when the split began. It purges them after the merge, or once it is the
//! majority and has given the absent nodes up.
//!
//! # Forwarding and retries
//!
//! ```text
//!  caller's node                                   primary                         replicas
//!  ┌────────────────┐  Forward, with the known   ┌──────────────────┐   ordered   ┌──────────┐
//!  │ find partition │ ───────── epoch ─────────▶ │ serves in that   │ ─ stream ─▶ │ apply in │
//!  │ and its owners │ ◀─ result or WrongOwner ── │ or a later epoch │ ◀── acks ── │ order    │
//!  └────────────────┘                            └──────────────────┘             └──────────┘
//! ```
//!
//! An operation is forwarded only once. A node that is not the primary replies with a hint, and the caller's node
//! follows hints until the deadline. Operations therefore cannot loop.
//!
//! **A write takes effect once.** If a response is lost, the caller's node repeats the request, also at a new primary.
//! Each call has an ID, which is replicated with the write and its result, so that a primary answers a repeat without
//! executing it again. One crash therefore fails no call, and the `Sync` writes and atomic operations on a key are
//! linearizable through one fault at a time. These calls can still end with an unknown outcome after a change of
//! primary:
//!
//! * A call whose ID has been forgotten. A partition keeps the results of up to 16,384 open calls, and fewer on a node
//!   above `max_memory`.
//! * A `touch`, or a delete by a pattern, of which the new primary has received only a part.
//! * An atomic operation or a put into a `DuplicateBag` that is `Async`, or in a cache that
//!   [lets a minority serve](crate::guide::failures#letting-a-minority-serve). A merge could add a second execution.
//! * Any write to a `Strong` cache, which repeats none.
//!
//! In a partition that also gets `Async` writes, the merge after a split can add an unacknowledged write to its repeat.
//!
//! While a node of release 0.2.0 is connected, calls have no IDs. Atomic operations and puts into a `DuplicateBag` are
//! then not repeated. Other writes are executed again, so they can overwrite a write that came in between. Such a
//! delete returns `Uncounted`, which means that it was applied, unless it finds all of its keys in a set.
//!
//! No attempt is executed after the call has succeeded, even if the former primary keeps running across a split. A
//! primary refuses a repeatable write that has travelled for a round trip plus 1 s, or plus 2 s if it is large, and
//! the caller's node then sends it again with more time. That node waits for this expiry before it turns to a new
//! primary, unless the former one has ended, or the majority has found that its address refuses connections.
//!
//! An attempt that has reached the majority counts as the majority's write. In a [merge](#network-splits-and-pauses),
//! it therefore wins against its caller's later writes on the minority.
//!
//! # Membership changes
//!
//! * **A node joins.** It copies its partitions while their owners keep serving, and forwards operations until it has
//!   them. Only the partitions that the ring reassigns move.
//! * **A node crashes.** For each partition that it served, the most advanced remaining replica takes over in a new
//!   *epoch*. Operations wait meanwhile, up to their deadline. Missing replicas are then rebuilt in the background at
//!   `transfer_rate`.
//! * **A node drains.** [`Muster::drain`](crate::Muster::drain) waits until other nodes have all of its data. If no
//!   remaining node has the cache open, it fails at once and names the cache in
//!   [`without_taker`](crate::DrainTimeout::without_taker). A shutdown then loses that data. At one end of a broken
//!   link, the drain times out if the other end serves a partition that they share. An operation that reaches a primary
//!   during its hand-over waits there for up to 2 s, and then goes to the successor, except in a `Strong` cache.
//! * **A node closes the cache.** Its peers treat that as a crash. It cannot reopen the cache until its scope restarts,
//!   because it has forgotten promises on which its peers still rely. A node that never took part, because its options
//!   differed, can reopen it.
//!
//! If nodes open a cache with different [shared
//! options](crate::guide::upgrade#options-that-must-be-equal-on-all-nodes), the larger group of nodes wins, or the
//! older one in a tie. The others fail every operation with `ConfigMismatch`, log it, emit an event and never become
//! ready. The error lists every option that differs, and `Readiness::differs` the nodes. A rolling restart with a
//! changed shared option thus stops at its first node: close the cache there and open it with the cluster's options. To
//! change such an option, use a new cache name or stop all nodes. Size limits such as `max_record_len` are not shared,
//! and a rolling restart can change them.
//!
//! # Network splits and pauses
//!
//! This section applies to `Async` and `Sync`.
//!
//! **A minority refuses calls.** Unless [`require_majority`](crate::cache::CacheConfig#structfield.require_majority) is
//! `false`, a node outside the [majority](crate::guide::failures#the-majority) fails writes with `NoQuorum`, and takes
//! over no partition. It also refuses reads, except `Local` ones. A change of owners counts only once all reachable
//! nodes, and a majority, have confirmed it, so no acknowledged `Sync` write or atomic operation is lost, even before a
//! split is detected. One slow node therefore delays the partitions that move. A partition of which the majority lacks
//! a quorum of owners waits for the heal, or for the [loss policy](crate::cache::LossPolicy). If a split begins while
//! the nodes confirm a change of the voters, all sides may refuse calls until the heal.
//!
//! The majority follows drains, scale-out and replacements, and protects once all nodes require it. If the cache is not
//! open on all nodes, the scope's majority is needed too while one of the others is absent, because that node may open
//! it on the other side. Prefer this rule to `expected_nodes`, which needs a fixed size: with at most half of that many
//! nodes, `Sync` writes fail even without a split, so `safe_to_restart` fails before a rollout gets there.
//!
//! **The read lease.** A node that is paused or cut off needs a moment to learn that it is outside the majority. So
//! where a minority refuses calls, a primary serves a read only if a majority has answered a request that it sent at
//! most 1.8 s before the read began. That time follows from the [link timeouts](crate::guide::timeouts#the-read-lease),
//! and ends before the others can take over. Otherwise the read waits for such answers, within its timeout. An `Async`
//! write whose result depends on the stored records, such as `put_if_absent`, waits too. A node stops renewing its
//! lease once it has served no read for about a minute, and the next read then takes one more round trip.
//!
//! **The majority wins a merge.** Two sides both accept writes only with `require_majority(false)`, after a minority
//! has been [made the majority](crate::guide::failures#recovering-without-a-majority) while the other side still runs,
//! or as two clusters. At the heal, the majority's replicas survive and adopt the other side's writes. If both sides
//! have written or deleted a key, the majority's write wins, whatever the order in time. A partition that only the
//! minority could continue, because it had a quorum of the owners, keeps the minority's replica. If no side is the
//! majority, any of them can win. The same holds for a split that ends before the majority has confirmed its new
//! owners, which takes a round trip. It acknowledges no `Sync` write until then.
//!
//! **A partition without owners on the majority** is possible with four or more nodes. If the [loss
//! policy](crate::cache::LossPolicy) continues it empty, it emits `DataLoss`. Reads, comparisons and patterns do not
//! find its records until the heal returns them, and a key that the majority has put or deleted meanwhile keeps that
//! write. A counter that the majority has only incremented is added to the returning one, so no increment is lost. That
//! holds for a field that `increment` creates from zero, among the first six besides the key. Any other record that the
//! majority creates there replaces the returning one, which the merge reports as a conflict. If the majority continues
//! with a lagging replica instead, the writes that only the minority's owners had confirmed count as the minority's.
//!
//! A partition that a returning node may have written holds its operations until it has merged that node's replica, so
//! no caller reads a value that the merge then changes. The hold ends after half of `operation_timeout` at the latest,
//! and begins again if a node crashes meanwhile. The remaining writes then appear gradually, until `readiness` is
//! complete again, and lose to any write to their key in between. `Local` and `Quorum` reads are not held.
//!
//! **Conflicts.** [`on_conflict`](crate::cache::Cache::on_conflict) reports each losing write once, or again if the
//! primary changes during the merge. It may also report a write that an earlier merge brought in and that was since
//! overwritten normally. It does not report a write that equals the winning one, unless `increment` has created that
//! record from zero.
//!
//! **Deletes.** A record that the majority has deleted never returns. While a node is missing, a replica remembers the
//! keys of the tombstones that it purges: about 40 bytes each, for as many keys as it has records, and at least 1,024.
//! Nodes that join take that task over. Beyond that limit, a smaller Bloom filter replaces the list, and a second one
//! covers earlier faults. A filter mistakes some new keys of the minority for deleted ones: under 1 % at ten times the
//! limit, and all at about a hundred times. Those lose, and are reported as conflicts. A node that reaches `max_memory`
//! lowers the limit. The list and each filter then keep what the records leave of half the partition's share of that
//! memory, and at least 1/32 of the share.
//!
//! A replica that started empty on the other side has only new records, which lose only to a tombstone or a listed key.
//! The minority's deletes last however long the split does, within [`max_memory`](#memory-and-eviction). A `Discarded`
//! event says that a merge lacked purged tombstones of one side.
//!
//! These situations also behave as splits:
//!
//! * **A node starts alone** because no peer answered in time (TCP: `singleton_timeout`; NATS: `discovery_window`). If
//!   it knows of a seed or a node that has not answered, it [waits](crate::guide::operations#silent-seeds), unless it
//!   has both `min_nodes(1)` and `require_majority(false)`. Otherwise it creates empty partitions, and is the minority
//!   when it meets the cluster.
//! * **Nodes start together and reach only each other.** They cannot tell that from a cold start, so they accept
//!   writes, unless the scope's `min_nodes` or `expected_nodes` stops them. They are the minority
//!   when they meet the [older cluster](crate::guide::failures#two-clusters-that-formed-apart).
//! * **A link breaks during a join.** If a member does not have the new node in its view yet, the two wait for each
//!   other for only 500 ms. After that, both may serve until they meet.
//! * **A process pauses** for longer than the link timeouts (`SIGSTOP`, a suspended machine). Its peers take over.
//!   The `Async` writes that it accepts until it notices are merged later. Its reads may be stale only if they are
//!   `Local`. With `require_majority(false)`, it can also acknowledge `Sync` writes, and any read may be stale.
//! * **Two nodes reach all others but not each other** (a partial split). Neither can use the partitions that the other
//!   serves. Each sees a majority, so the other nodes decide which of them continues a partition that they share. No
//!   acknowledged `Sync` write is lost, and neither gives the other up until you call
//!   [`accept_loss`](crate::Muster::accept_loss). A scope event names the pair.
//!
//! # Limits
//!
//! | quantity | limit | beyond it |
//! |---|---|---|
//! | a record | `max_record_len` | `TooLarge`, before anything is sent |
//! | a batch | `max_batch_records`; it is sent in chunks of 512 KiB per partition | `TooLarge` |
//! | a partition, including the [tombstones](#tombstones) that an owner needs | `max_partition_bytes` | `TooLarge` for puts that grow it and for deletes of absent keys; in a `Strong` cache, `Busy` while pending writes could fill it |
//! | the heap of the cache on a node | `max_memory` | keys are [evicted](#memory-and-eviction) |
//! | one request, or one partition's response | the transport's `max_frame` minus 256 KiB | `TooLarge`, with both sizes; stream the match |
//! | pending operations on a node | `max_pending` | `Busy` |
//! | requests and responses queued for one peer | 64 MiB | `Busy`; an operation on many partitions retries those as long as others make progress |
//! | caches opened by a scope, including closed ones | 1,024 | `TooLarge` |
//! | pending writes to one `Strong` partition | 4,096 writes and 16 MiB | `Busy` |
//! | replica transfers from a node | `transfer_rate` bytes per second for the whole cache | they take longer |
//!
//! A cache fails to open if its records or snapshot chunks (`chunk_bytes`) would not fit in the transport's frames.

// Terms, beside those above and in the glossary of `guide/internals.md`. `node`, `replica`, `consensus`, `store`,
// `logs` and `driver` add their own, and `crate::majority` has those of the vote.
//
// * A *participant* is a member of the view that has the cache open with matching options. The scope also includes the
//   other nodes. An *opening* is one period in which a node has the cache open, and has a number of its own.
// * A former participant has also ended if it has closed the cache. A missing one is normally given up after
//   `loss_grace`. The *loss policy* says when a partition may continue without its missing owners.
// * A *config* names a partition's owners for one epoch. Its *base* is the last write before that epoch. The *wanted*
//   owners are those that the ring assigns.
// * The primary sends its writes to each *follower* on a *stream*. A follower is another owner, or a *learner*: a
//   wanted node that is being filled to become one.
// * A replica's *history* is its sequence of writes. Its *lineage* lists their epochs, each with its base, and its
//   *position* is its last write with that lineage. `all_have`, a low watermark, is the last write that every owner
//   has.
// * A replica is *complete* (`whole`) if it has every write of its history up to its last one, although it may lag. It
//   is *active* if its node is also an owner.
// * A *plain* cache is one that is not `Strong`. Both sides of a split may write to it, and a *merge* reconciles them.
// * A *stride* is a jump of the epoch counter, by which the majority outranks the other side of a split.
// * A *set* is a table with one record per key, and a *bag* one with several.
// * A *load* computes a missing record in `get_or_load`, and stores it with a `Fill`. That record is *loaded*.
// * An operation's *origin* is the node on which it was called. Its *ticket* identifies it to the caller, and stays the
//   same when its request ID changes.

pub(crate) mod api;
pub mod config;
#[cfg(feature = "consensus")]
pub(crate) mod consensus;
pub(crate) mod driver;
pub mod error;
pub(crate) mod kind;
#[cfg_attr(not(feature = "history"), allow(dead_code, reason = "the wire format has no features"))]
pub(crate) mod legacy_log;
#[cfg_attr(not(feature = "history"), allow(dead_code, reason = "the wire format has no features"))]
pub(crate) mod logs;
pub(crate) mod node;
pub(crate) mod operation;
pub mod partition;
pub mod pattern;
pub(crate) mod replica;
pub(crate) mod store;
pub mod term;
pub mod version;

pub use crate::cache::api::{
    Cache, CacheNotReady, CacheStream, CallOptions, KeyValue, LocalScan, Partition, Session, SessionToken,
    TimeToLive,
};
pub use crate::cache::driver::{CacheEvents, CacheStats};
pub use config::{CacheConfig, LossPolicy, ReadMode, Table, WriteMode};
pub use error::{Applied, CacheError, Found};
pub use node::{PartitionStatus, Readiness};
pub use partition::PartitionId;
pub use pattern::{Pattern, PatternError, RecordPattern, var};
pub use replica::{CacheEvent, OwnerState};
pub use store::Loser;
pub use term::{MAX_TERM_DEPTH, Record, Term, TermError, from_term, to_term};
pub use version::{Epoch, Version};

#[cfg(test)]
mod tests {
    pub(super) mod network;
}
