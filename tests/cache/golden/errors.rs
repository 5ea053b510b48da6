//! One sample of every error that can travel between nodes.

use muster_router::cache::{Applied, CacheError, Found, PatternError, TermError};
use muster_router::record;

use super::{assert_covers, check, epoch, partition, peer, version};

fn term_errors() -> [TermError; 8] {
    [
        TermError::TooDeep { max: 64 },
        TermError::NotANumber,
        TermError::IntOutOfRange { given: "g".into() },
        TermError::DuplicateKey { key: "k".into() },
        TermError::NotARecord { given: "g".into() },
        TermError::Custom("c".into()),
        TermError::Truncated,
        TermError::Malformed { what: "w".into() },
    ]
}

fn pattern_errors() -> [PatternError; 5] {
    [
        PatternError::Arity { given: 1, held: vec![2, 3] },
        PatternError::TooShort { given: 1, field: 2, option: "o".into() },
        PatternError::TooLarge { max: 1024 },
        PatternError::TooManyVariables { given: 1, max: 2 },
        PatternError::Term(TermError::NotANumber),
    ]
}

fn samples() -> Vec<CacheError> {
    use CacheError::*;
    let (partition, node) = (partition(), peer("b").node);
    let partial = |found| Partial { found, missing: vec![(partition, Busy)] };
    let mut all = vec![
        AlreadyOpen { name: "n".into(), option: "o".into(), open: "p".into(), given: "g".into() },
        Closed { name: "n".into() },
        ConfigMismatch {
            name: "n".into(),
            option: "o".into(),
            here: "h".into(),
            there: "t".into(),
            peer: peer("b"),
        },
        RecordTooShort { given: 1, field: 2, option: "o".into() },
        Arity { given: 1, allowed: 2 },
        TooLarge { what: "w".into(), given: 1, max: 2, option: "o".into() },
        KeyIsNotPartition { key_field: 1, partition_field: 2 },
        WrongOwner { partition, primary: Some(peer("b")), epoch: Some(epoch(2)) },
        StaleEpoch { partition, given: epoch(1), current: epoch(2) },
        NotActive { partition },
        Unreachable { partition, node: node.clone(), applied: Applied::No },
        Timeout { applied: Applied::Yes },
        Timeout { applied: Applied::Unknown },
        NotEnoughAcks { got: 1, need: 2 },
        NoQuorum { got: 1, need: 2 },
        WriteLost { partition, version: version(9) },
        partial(Found::Bindings(vec![vec![1.into()]])),
        partial(Found::Records(vec![record!["k"]])),
        partial(Found::Removed(7)),
        Batch { applied: 1, refused: vec![(2, Draining)], failed: vec![(partition, Busy)] },
        Token { reason: "r".into() },
        Busy,
        Malformed { node, reason: "r".into() },
        Draining,
        Stopped,
        Interrupted,
        Uncounted { at_least: 1, version: Some(version(9)) },
    ];
    all.extend(term_errors().map(Term));
    all.extend(pattern_errors().map(Pattern));
    all.push(partial(Found::Counted(7)));
    all
}

#[test]
fn cache_errors() {
    let samples = samples();
    let encode = |error: &CacheError| postcard::to_stdvec(error).unwrap();
    check(include_str!("errors.txt"), &samples, encode, |bytes| postcard::from_bytes(bytes).unwrap());
    // Only the caller's node creates `NoConsensus`, so it is never sent.
    assert_covers::<CacheError>(&samples, &["NoConsensus"]);
    assert_covers::<Applied>(&samples, &[]);
    assert_covers::<Found>(&samples, &[]);
    assert_covers::<TermError>(&term_errors(), &[]);
    assert_covers::<PatternError>(&pattern_errors(), &[]);
}
