//! Golden bytes of every cache message, every `CacheError` and the session token.
//!
//! Release 0.1.0 wrote the files in `golden/`. Nodes of that release share a cluster with this one, so a line never
//! changes; a new message adds one. Each sample must encode to its line and decode from it. Fields of one type
//! hold different values, so that swapping two of them is noticed.

mod errors;
mod messages;
#[cfg(feature = "consensus")]
mod strong;

use std::fmt::Debug;

use muster_router::cache::node::{CacheMessage, codec};
use muster_router::cache::{Epoch, PartitionId, SessionToken, Version};
use muster_router::{Incarnation, NodeId, Peer};
use serde::Serialize;
use serde::de::DeserializeOwned;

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

/// Compares `samples`, in order, with the lines of `golden`: hex digits, then the names of the variants.
fn check<T: Debug + PartialEq>(
    golden: &str,
    samples: &[T],
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> T,
) {
    let mut lines = golden.lines().map(|line| line.split(' ').next().unwrap());
    for sample in samples {
        let bytes = encode(sample);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(Some(hex.as_str()), lines.next(), "the encoding of {sample:?}");
        assert_eq!(decode(&bytes), *sample);
    }
    assert_eq!(lines.next(), None, "a golden line has no sample");
}

fn check_messages(golden: &str, samples: &[CacheMessage]) {
    let encode = |message: &CacheMessage| {
        let mut bytes = Vec::new();
        codec::encode(message, &mut bytes).unwrap();
        bytes
    };
    check(golden, samples, encode, |bytes| codec::decode(bytes).unwrap().remove(0));
}

/// Asserts that each variant of the enum `E` occurs in `samples`. Serde lists the variants in its error.
fn assert_covers<E: DeserializeOwned + Debug>(samples: &[impl Serialize], except: &[&str]) {
    let error = serde_json::from_str::<E>("\"?\"").unwrap_err().to_string();
    let variants: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(variants.len() > 1, "{error}");
    let json = serde_json::to_string(samples).unwrap();
    for variant in variants.iter().filter(|variant| !except.contains(variant)) {
        let name = std::any::type_name::<E>();
        assert!(json.contains(&format!("\"{variant}\"")), "no sample of {name}::{variant}");
    }
}

#[test]
fn session_token() {
    let text = include_str!("golden/token.txt").trim_end();
    let token: SessionToken = text.parse().unwrap();
    let of_b = Version::new(Epoch::new(1 << 40, peer("b")), u64::MAX);
    let versions =
        [(partition(), vec![version(9), of_b]), (PartitionId::new(200), vec![Version::new(epoch(5), 1)])];
    assert_eq!((token.cache(), token.versions()), ("shop", &versions.into()));
    assert_eq!(token.to_string(), text);
    assert_eq!(serde_json::to_value(&token).unwrap(), text);
    assert_eq!(SessionToken::decode(&token.encode()), Ok(token));
}
