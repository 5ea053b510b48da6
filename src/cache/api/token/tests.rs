//! Round trips, format stability, size, and rejection of invalid tokens.

use super::*;
use crate::types::{Incarnation, NodeId};
use proptest::prelude::*;

fn token(writes: &[(u32, u64, &str, u64)]) -> SessionToken {
    let version = |counter, node: &str, seq| {
        let primary = Peer::new(NodeId::new(node).unwrap(), Incarnation::MIN);
        Version::new(Epoch::new(counter, primary), seq)
    };
    let mut versions: BTreeMap<PartitionId, Vec<Version>> = BTreeMap::new();
    for (id, counter, node, seq) in writes {
        versions.entry(PartitionId::new(*id)).or_default().push(version(*counter, node, *seq));
    }
    SessionToken::new("users", versions)
}

#[test]
fn a_token_round_trips_as_text_as_bytes_and_through_serde() {
    for token in [
        token(&[]),
        token(&[(0, 1, "a", 1)]),
        token(&[(0, 1, "a", 9), (0, 1, "b", 1), (0, 2, "a", 3), (0, 7, "a", 3), (1, 1, "a", 1)]),
        token(&[(3, 9, "b", 300), (200, u64::MAX, "a", u64::MAX), (65_535, 1, "b", 0)]),
    ] {
        let text = token.to_string();
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{text}");
        assert_eq!(text.parse::<SessionToken>().unwrap(), token);
        assert_eq!(SessionToken::decode(&token.encode()).unwrap(), token);
        let json = serde_json::to_string(&token).unwrap();
        assert_eq!(serde_json::from_str::<SessionToken>(&json).unwrap(), token);
    }
}

/// Browsers keep tokens across server upgrades, so a change here requires a new format version.
#[test]
fn golden_token() {
    let text = "AQV1c2VycwEBYQEBAgMIAKwCCAAAAg";
    assert_eq!(token(&[(3, 9, "a", 300), (8, 1, "a", 2)]).to_string(), text);
}

/// Covers all three lengths of the last base64 group, and the two URL-safe characters.
#[test]
fn golden_tokens_of_each_length() {
    for (seq, text) in [
        (127, "AQV1c2VycwEBYQEJAQMAAH8"),
        (8063, "AQV1c2VycwEBYQEJAQMAAP8-"),
        (1032063, "AQV1c2VycwEBYQEJAQMAAP_-Pg"),
    ] {
        let token = token(&[(3, 9, "a", seq)]);
        assert_eq!(token.to_string(), text);
        assert_eq!(text.parse::<SessionToken>().unwrap(), token);
    }
}

#[test]
fn a_token_of_many_writes_stays_small() {
    // clock-based epochs that started within a few seconds of each other
    let counter = |id| 1_800_000_000_000_000 + u64::from(id) * 9_000;
    let write = |id| (id, counter(id), ["shop-1", "shop-2"][id as usize % 2], 100_000);
    let length = token(&(0..256).map(write).collect::<Vec<_>>()).to_string().len();
    assert!(length < 3300, "{length} bytes leave too little space in a cookie");
    // a token that covers the maximum number of partitions still parses
    let large = token(&(0..65_536).map(write).collect::<Vec<_>>());
    assert_eq!(large.to_string().parse::<SessionToken>().unwrap(), large);
}

#[test]
fn an_invalid_token_is_refused_with_the_reason() {
    let reason = |text: &str| text.parse::<SessionToken>().unwrap_err().to_string();
    assert!(reason("").contains("empty"));
    assert!(reason("A").contains("truncated"));
    assert!(reason("Ag").contains("unknown format version 2"));
    assert!(reason("AQ").contains("malformed"));
    assert!(reason("AQ==").contains("character"));
    assert!(reason("AR").contains("malformed"), "non-zero trailing bits");
    let bytes = token(&[(3, 9, "a", 300)]).encode();
    for end in 0..bytes.len() {
        assert!(SessionToken::decode(&bytes[..end]).is_err(), "cut at {end}");
    }
    assert!(SessionToken::decode(&[&bytes[..], &[0]].concat()).is_err());
    let twice = Body {
        cache: "users".into(),
        peers: vec![(Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN), 0)],
        writes: [3, 3]
            .map(|id| Write { partition: PartitionId::new(id), above: 1, primary: 0, seq: 1 })
            .into(),
    };
    let bytes = postcard::to_extend(&twice, vec![FORMAT_VERSION]).unwrap();
    assert!(SessionToken::decode(&bytes).unwrap_err().to_string().contains("ascending order"));
    let unlisted = Body { peers: vec![], ..twice };
    let bytes = postcard::to_extend(&unlisted, vec![FORMAT_VERSION]).unwrap();
    assert!(SessionToken::decode(&bytes).unwrap_err().to_string().contains("unlisted node"));
    let peers = vec![(Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN), u64::MAX)];
    let bytes = postcard::to_extend(&Body { peers, ..unlisted }, vec![FORMAT_VERSION]).unwrap();
    assert!(SessionToken::decode(&bytes).unwrap_err().to_string().contains("malformed"));
}

proptest! {
    #[test]
    fn hostile_text_never_panics(text in "[A-Za-z0-9_-]{0,80}|\\PC{0,20}") {
        let _ = text.parse::<SessionToken>();
    }

    #[test]
    fn a_corrupted_byte_never_panics(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = token(&[(3, 9, "b", 300), (200, 7, "a", 1)]).encode();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(token) = SessionToken::decode(&bytes) {
            prop_assert_eq!(SessionToken::decode(&token.encode()).unwrap(), token);
        }
    }
}
