//! The fuzz target for the queries with which nodes check their feeds.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cache::CacheConfig;
use crate::cache::operation::log::head_identity;
use crate::cache::store::Store;
use crate::history::rounds::{Partitions, Query, Rounds, Served};

/// Fuzzes the decoders of a history's queries and replies.
///
/// A query must survive a round trip, and an empty store has none of its logs. A version must not stay verified after a
/// change of its partition.
pub fn history_query(input: &[u8]) -> bool {
    if let Ok(versions) = postcard::from_bytes::<BTreeSet<Served>>(input) {
        let mut rounds = Rounds::new(Duration::ZERO);
        rounds.end(versions.clone(), true, Duration::ZERO);
        let changed = versions.iter().fold(0, |all, (partition, _)| all | Partitions::of(*partition).0);
        assert!(rounds.begin(Partitions(changed), Duration::ZERO).is_empty());
    }
    let Ok(query) = postcard::from_bytes::<Query>(input) else { return false };
    let again = postcard::to_stdvec(&query).and_then(|bytes| postcard::from_bytes::<Query>(&bytes));
    assert_eq!(again.as_ref(), Ok(&query), "a query must survive a round trip");
    if let Query::Compare(_, logs) = query {
        let store = Store::new(&CacheConfig::default());
        assert!(logs.iter().all(|(log, _)| head_identity(&store, log).is_none()));
    }
    true
}
