//! Golden bytes of every `CacheError` and the session token. `src/tests/golden` checks the messages in this folder.
//!
//! Nodes of release 0.2.0 use the encodings in `golden/` and share a cluster with this one, so a line never
//! changes; a new message adds one. Each sample must encode to its line and decode from it. Fields of one type
//! hold different values, so that swapping two of them is noticed.

mod errors;

use muster_router::cache::{Epoch, PartitionId, SessionToken, Version};
use muster_router::{Incarnation, NodeId, Peer};

use crate::support::golden::{assert_covers, check};

fn partition() -> PartitionId {
    PartitionId::new(3)
}

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(300).unwrap())
}

fn epoch(counter: u64) -> Epoch {
    Epoch::new(counter, peer("a"))
}

fn version(seq: u64) -> Version {
    Version::new(epoch(2), seq)
}

#[test]
fn session_token() {
    let text = include_str!("token.txt").trim_end();
    let token: SessionToken = text.parse().unwrap();
    let of_b = Version::new(Epoch::new(1 << 40, peer("b")), u64::MAX);
    let versions =
        [(partition(), vec![version(9), of_b]), (PartitionId::new(200), vec![Version::new(epoch(5), 1)])];
    assert_eq!((token.cache(), token.versions()), ("shop", &versions.into()));
    assert_eq!(token.to_string(), text);
    assert_eq!(serde_json::to_value(&token).unwrap(), text);
    assert_eq!(SessionToken::decode(&token.encode()), Ok(token));
}
