//! The fuzz target for the queries with which nodes check their feeds.

use crate::cache::legacy_log::{changed_logs, head_identity};
use crate::cache::store::Store;
use crate::cache::{CacheConfig, PartitionId};
use crate::history::rounds::{Changes, Checkpoints, Comparison, Query, Served};
use crate::types::VecMap;

/// Fuzzes the decoders of a history's queries and replies.
///
/// A query must survive a round trip, and an empty store has none of its logs. No reply spares a feed from the
/// comparison if its partition has no checkpoint.
pub fn history_query(input: &[u8]) -> bool {
    if let Ok(served) = postcard::from_bytes::<Vec<Served>>(input) {
        assert_eq!(Comparison::query(&served, &Checkpoints::new()).is_none(), served.is_empty());
    }
    if let Ok(changes) = postcard::from_bytes::<VecMap<PartitionId, Changes>>(input) {
        for changes in changes.into_values() {
            assert!(Comparison::new(0, None, Some(changes)).includes(b"g", false));
        }
    }
    let Ok(query) = postcard::from_bytes::<Query>(input) else { return false };
    let again = postcard::to_stdvec(&query).and_then(|bytes| postcard::from_bytes::<Query>(&bytes));
    assert_eq!(again.as_ref(), Ok(&query), "a query must survive a round trip");
    let mut store = Store::new(&CacheConfig::default());
    match query {
        Query::Versions => {}
        Query::Compare(_, logs) => assert!(logs.iter().all(|(log, _)| head_identity(&store, log).is_none())),
        Query::Changes(since) => {
            assert!(since.values().all(|since| changed_logs(&mut store, since.as_ref()).is_none()));
        }
    }
    true
}
