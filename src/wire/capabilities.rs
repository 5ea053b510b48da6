//! Feature negotiation between releases.
//!
//! The envelope's version stays 1.0, because release 0.1.0 drops every frame with a higher one. Instead, a node asks
//! each peer for its capabilities once per session, through [`Service::Capabilities`]. Release 0.1.0 has no such
//! service and declines the request as unknown, which means the empty set.
//!
//! Invariant: a message that release 0.1.0 does not know is sent only to a peer whose answer has the matching
//! capability. Until the answer arrives, the peer counts as having none.
//!
//! The answer is a little-endian set of 64 bits, followed by the zone; see `driver/introduction.rs`.
//! Bits that this release does not know are ignored. The body
//! of the request is described in `limits.rs`.
//!
//! [`Service::Capabilities`]: super::calls::Service::Capabilities

use std::fmt;

use bytes::Bytes;
use serde::{Serialize, Serializer};

/// A protocol feature added after release 0.1.0. The discriminant is its bit on the wire: never reuse one.
///
/// The table on [`Capabilities`] describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    CacheSkipsUnknown = 0,
    FloodsOnRequest = 1,
    SelectiveAcks = 2,
    AnnotatedBatches = 3,
    KeepsOrder = 4,
    GapReports = 5,
    CacheHeals = 7,
    CacheExpiry = 9,
    CacheEviction = 10,
    CacheCommands = 11,
    CacheSplits = 12,
    Presence = 14,
    CacheLoads = 15,
    HistoryEdits = 16,
    RoomQueries = 17,
    GroupLists = 18,
    RepeatedDigests = 19,
    NumberedGaps = 20,
    VoterTerms = 21,
    Deadlines = 22,
    HistoryChanges = 23,
    CacheShrinks = 24,
    ClusterAges = 25,
    Removals = 26,
    ActorTurns = 27,
    Zones = 28,
    ShortRenewals = 29,
    ConfigDigests = 30,
    HistoryRanks = 31,
    ActorLists = 32,
    HistoryPages = 33,
    LateAcks = 34,
}

/// Every capability of this release, with its name in summaries and logs.
const ALL: [(Capability, &str); 32] = [
    (Capability::CacheSkipsUnknown, "cache-skips-unknown"),
    (Capability::FloodsOnRequest, "floods-on-request"),
    (Capability::SelectiveAcks, "selective-acks"),
    (Capability::AnnotatedBatches, "annotated-batches"),
    (Capability::GapReports, "gap-reports"),
    (Capability::CacheHeals, "cache-heals"),
    (Capability::CacheExpiry, "cache-expiry"),
    (Capability::CacheEviction, "cache-eviction"),
    (Capability::CacheCommands, "cache-commands"),
    (Capability::Presence, "presence"),
    (Capability::KeepsOrder, "keeps-order"),
    (Capability::CacheSplits, "cache-splits"),
    (Capability::CacheLoads, "cache-loads"),
    (Capability::HistoryEdits, "history-edits"),
    (Capability::RoomQueries, "room-queries"),
    (Capability::GroupLists, "group-lists"),
    (Capability::RepeatedDigests, "repeated-digests"),
    (Capability::NumberedGaps, "numbered-gaps"),
    (Capability::VoterTerms, "voter-terms"),
    (Capability::Deadlines, "deadlines"),
    (Capability::HistoryChanges, "history-changes"),
    (Capability::CacheShrinks, "cache-shrinks"),
    (Capability::ClusterAges, "cluster-ages"),
    (Capability::Removals, "removals"),
    (Capability::ActorTurns, "actor-turns"),
    (Capability::Zones, "zones"),
    (Capability::ShortRenewals, "short-renewals"),
    (Capability::ConfigDigests, "config-digests"),
    (Capability::HistoryRanks, "history-ranks"),
    (Capability::ActorLists, "actor-lists"),
    (Capability::HistoryPages, "history-pages"),
    (Capability::LateAcks, "late-acks"),
];

impl Capability {
    const fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// The protocol features that a node supports beyond release 0.1.0.
///
/// During a rolling upgrade, compare the entries of [`Summary::capabilities`](crate::Summary::capabilities) with
/// [`Capabilities::current`] to find the nodes that still run an older release. Serializes as a list of names.
///
/// A peer appears in the summary one round trip after it connects. Release 0.1.1 has the capabilities up to `presence`,
/// 0.1.2 those up to `cache-splits`, 0.1.3 those up to `cache-shrinks`, and 0.1.4 those up to `config-digests`:
///
/// | capability | meaning |
/// |---|---|
/// | `cache-skips-unknown` | The node skips from an unknown cache message to the next group of messages, instead of discarding the whole frame. |
/// | `cache-heals` | The node applies the cache's loss policy, lets Raft voters follow drains, replaces a Raft group whose voters have all restarted, and accepts peers with another `max_record_len`. Each takes effect once all nodes with the cache open have the capability. |
/// | `floods-on-request` | When a router reports a broadcast frame that it cannot decode, the node floods the broadcasts that wait for that router, instead of waiting until the link ends. |
/// | `annotated-batches` | The node accepts batches whose broadcasts have their own headers and exclusions. |
/// | `selective-acks` | The node accepts acknowledgements of single broadcasts in any order, a router's interim results, and holder lookups. |
/// | `gap-reports` | The node reports the broadcasts that a peer missed while they were apart, and sends a last report when it shuts down. |
/// | `cache-expiry` | The node reads a record's deadline, and tells a peer its clock. |
/// | `cache-eviction` | As a primary, the node evicts keys at a backup's request. |
/// | `cache-commands` | The node executes the cache's atomic operations, `get_or_load`, streams and counts, and reads its new data format. |
/// | `presence` | The node takes part in presence. A build without the feature lacks it. |
/// | `keeps-order` | As origin and as router, the node never lets a broadcast reach a holder before an earlier one to its group, so its peers may drop one that arrives late. |
/// | `cache-loads` | As a primary, the node refuses an invalidated load and reports failed ones. It reads the mark of a loaded record, and exchanges reports of the keys in use. |
/// | `room-queries` | The node lists its groups, answers presence look-ups and counts, takes part in group events, and skips its leave delay after `leave_now`. |
/// | `history-edits` | The node removes a history's messages, clears its groups, and skips removed messages. Both calls fail until all nodes with the history open have it. An old node that joins later reads a removed message as trimmed. |
/// | `group-lists` | The node accepts a broadcast to several groups. While a connected node lacks it, the call fails and names that node. |
/// | `repeated-digests` | The node accepts a heartbeat that abbreviates an unchanged digest. Other nodes get the whole digest. |
/// | `cache-splits` | The node sends its peers a list of the absent nodes, and reads the mark of a counter and the expiry of a forwarded write. After a split, a cache keeps the majority's writes, and a history keeps both sides' messages. A `Strong` cache replaces a Raft group that has lost half of its voters. Each of these rules takes effect once all nodes with the cache open have the capability. |
/// | `numbered-gaps` | The node accepts a gap report with sequence numbers, and discounts the broadcasts that it has delivered. |
/// | `voter-terms` | The node exchanges ballots, so that the voters follow the majority while a node is absent, and a returning node adopts them. After a split, the majority's caches skip so far ahead in epoch numbers that no other side catches up. |
/// | `deadlines` | The node accepts requests and calls with the caller's timeout, and tells a caller whether it admits calls before that sends a payload again. Its services queue all calls within a caller's budget. |
/// | `history-changes` | The node tells which groups of a history have changed. With an older primary, a subscribing node compares all its groups of a partition after any write to it. |
/// | `cache-shrinks` | As a primary, the node evicts down to the size that a backup names. An older primary adds up the requests of all owners, so it can evict too much while the owners change. |
/// | `cluster-ages` | The node tells when its cluster formed. When two clusters that formed apart meet, the older one wins. Its snapshots include the keys of purged deletes. In a `Strong` cache, it offers its copy of a partition that has lost all its owners, passes on the notice of its restart, and notes a Raft group that cannot admit it. |
/// | `removals` | The node removes its members from a group, or closes them, at a peer's request. A removal names the nodes that lack it. |
/// | `actor-turns` | The node passes calls on to actors that await their turn to move, tells whether an actor starts, ranks the states of a heal and ends the actors that have lost, and does not count a call whose reply an actor has kept against its budgets. |
/// | `zones` | The node tells its zone. A cache places replicas by zone once all nodes with it open have the capability. |
/// | `short-renewals` | The node accepts a lease renewal that leaves out an unchanged status. Other nodes get the whole status. As a history's primary, it trims the largest groups at a backup's request. |
/// | `config-digests` | The node accepts a digest of the owners that a cache knows, and compressed cache frames. Other nodes get all owners once per link. |
/// | `history-ranks` | As a history's primary, the node evicts expired groups first and each group's newest message last at a backup's request. An older primary is asked only for an amount. |
/// | `actor-lists` | The node lists its moving actors for a node that takes their partition over after a crash. The partition's other keys wait for an older node's actors to stop. |
/// | `history-pages` | As a history's primary, the node answers a read with no more messages than the reader wants. An older primary sends up to 256. |
/// | `late-acks` | The node accepts a broadcast frame whose acknowledgement may wait for another frame to its sender. Other nodes acknowledge at once. |
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Capabilities(u64);

impl Capabilities {
    /// Returns the capabilities of this release.
    pub fn current() -> Self {
        let disabled = if cfg!(feature = "presence") { 0 } else { Capability::Presence.bit() };
        Self(ALL.iter().fold(0, |bits, (capability, _)| bits | capability.bit()) & !disabled)
    }

    /// Returns true for a node of release 0.1.0.
    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }

    /// Returns the name of each capability. Those that only a later release knows are left out.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        let set = *self;
        ALL.into_iter().filter(move |(capability, _)| set.has(*capability)).map(|(_, name)| name)
    }

    /// Returns `true` if a peer with these capabilities may join.
    pub(crate) fn is_supported(self) -> bool {
        self.0 & 0x7_FFFF_9EBF == 0x7_FFFF_9EBF
    }

    pub(crate) fn has(self, capability: Capability) -> bool {
        self.0 & capability.bit() != 0
    }

    /// Returns the capabilities that are in both sets. A cache uses this to find those that all its nodes have.
    #[cfg(feature = "cache")]
    pub(crate) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(crate) fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    /// Reads a peer's answer, and keeps only the capabilities that this build has too.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let bits = bytes.iter().take(8).rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
        Self(bits & Self::current().0)
    }
}

impl fmt::Debug for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl Serialize for Capabilities {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.names().collect::<Vec<_>>().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A bit that is set here stays set: peers of this release rely on it.
    #[test]
    #[cfg(feature = "presence")]
    fn golden_bytes_of_the_capabilities() {
        assert_eq!(Capabilities::current().encode(), [191, 222, 255, 255, 7, 0, 0, 0][..]);
        assert_eq!(
            serde_json::to_string(&Capabilities::current()).unwrap(),
            r#"["cache-skips-unknown","floods-on-request","selective-acks","annotated-batches","gap-reports","cache-heals","cache-expiry","cache-eviction","cache-commands","presence","keeps-order","cache-splits","cache-loads","history-edits","room-queries","group-lists","repeated-digests","numbered-gaps","voter-terms","deadlines","history-changes","cache-shrinks","cluster-ages","removals","actor-turns","zones","short-renewals","config-digests","history-ranks","actor-lists","history-pages","late-acks"]"#
        );
    }

    #[test]
    fn an_answer_of_any_length_is_read_and_unknown_bits_are_ignored() {
        assert!(Capabilities::decode(&[]).is_empty());
        assert!(Capabilities::decode(&[0, 0, 0, 0, 0, 0, 0, 0x80, 1]).is_empty());
        assert!(Capabilities::decode(&[1]).has(Capability::CacheSkipsUnknown));
        assert_eq!(Capabilities::decode(&[0xff; 100]), Capabilities::current());
    }
}
