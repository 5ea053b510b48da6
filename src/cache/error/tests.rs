use super::*;
use crate::types::Incarnation;

fn partition(id: u32) -> PartitionId {
    PartitionId::new(id)
}

fn node() -> NodeId {
    NodeId::new("n1").unwrap()
}

fn epoch(counter: u64) -> Epoch {
    Epoch::new(counter, Peer::new(node(), Incarnation::MIN))
}

#[test]
fn error_messages_name_the_cause() {
    for (error, text) in [
        (
            CacheError::NotEnoughAcks { got: 1, need: 2 },
            "only 1 of 2 required nodes acknowledged the write; it may or may not have been applied",
        ),
        (
            CacheError::WrongOwner { partition: partition(3), primary: None, epoch: None },
            "wrong owner for partition 3: the primary is unknown",
        ),
        (
            CacheError::StaleEpoch { partition: partition(3), given: epoch(1), current: epoch(2) },
            "epoch mismatch in partition 3: the operation requires 1@n1#1, the owner is in 2@n1#1",
        ),
        (
            CacheError::Partial {
                found: Found::Records(vec![]),
                missing: (0..10).map(|id| (partition(id), CacheError::Busy)).collect(),
            },
            "operation failed in 10 partitions: 0, 1, 2, 3, 4, 5, 6, 7, ... (first error: too many \
             pending operations; nothing was changed)",
        ),
        (
            CacheError::Batch {
                applied: 4,
                refused: vec![(2, CacheError::Arity { given: 1, allowed: 2 })],
                failed: vec![(partition(7), CacheError::Busy)],
            },
            "batch failed after applying 4 records; 1 rejected (first error, at index 2: record has 1 \
             fields, but the cache's arity is 2; nothing was changed); failed partitions: 7 (first \
             error: too many pending operations; nothing was changed)",
        ),
    ] {
        assert_eq!(error.to_string(), text);
    }
}

#[test]
fn a_possibly_applied_write_is_never_reported_as_unapplied() {
    let unreachable = |applied| CacheError::Unreachable { partition: partition(1), node: node(), applied };
    assert_eq!(unreachable(Applied::Unknown).applied(), Applied::Unknown);
    assert_eq!(unreachable(Applied::No).applied(), Applied::No);
    assert_eq!(CacheError::NotEnoughAcks { got: 1, need: 2 }.applied(), Applied::Unknown);
    assert_eq!(CacheError::NoQuorum { got: 1, need: 2 }.applied(), Applied::No);
    assert_eq!(CacheError::Uncounted { at_least: 1, version: None }.applied(), Applied::Yes);
    let batch =
        |applied, error| CacheError::Batch { applied, refused: vec![], failed: vec![(partition(1), error)] };
    assert_eq!(batch(0, CacheError::Busy).applied(), Applied::No);
    assert_eq!(batch(1, CacheError::Busy).applied(), Applied::Unknown);
    assert_eq!(batch(0, unreachable(Applied::Unknown)).applied(), Applied::Unknown);
}

#[test]
fn only_transient_errors_are_retryable() {
    assert!(CacheError::Busy.is_retryable());
    assert!(CacheError::Timeout { applied: Applied::Unknown }.is_retryable());
    assert!(!CacheError::Stopped.is_retryable());
    assert!(!CacheError::Term(TermError::NotANumber).is_retryable());
    let batch =
        |error| CacheError::Batch { applied: 1, refused: vec![], failed: vec![(partition(1), error)] };
    assert!(batch(CacheError::Busy).is_retryable());
    assert!(!batch(CacheError::Stopped).is_retryable());
    let version = Version::new(epoch(1), 7);
    let lost = CacheError::WriteLost { partition: partition(1), version };
    let partial = |error| CacheError::Partial {
        found: Found::Records(Vec::new()),
        missing: vec![(partition(1), CacheError::Busy), (partition(2), error)],
    };
    assert!(partial(CacheError::Timeout { applied: Applied::No }).is_retryable());
    assert!(!partial(lost).is_retryable(), "persists until the session forgets the write");
}

#[test]
fn errors_round_trip() {
    for error in [
        CacheError::Pattern(PatternError::Arity { given: 2, held: vec![3] }),
        CacheError::StaleEpoch { partition: partition(3), given: epoch(1), current: epoch(2) },
        CacheError::Partial {
            found: Found::Bindings(vec![vec![1.into()]]),
            missing: vec![(partition(1), CacheError::Busy)],
        },
        CacheError::Uncounted { at_least: 2, version: Some(Version::new(epoch(1), 7)) },
        CacheError::Batch {
            applied: 1,
            refused: vec![(3, CacheError::Draining)],
            failed: vec![(partition(2), CacheError::Stopped)],
        },
    ] {
        let bytes = postcard::to_stdvec(&error).unwrap();
        assert_eq!(postcard::from_bytes::<CacheError>(&bytes).unwrap(), error);
    }
}
