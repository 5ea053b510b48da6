//! Golden bytes of messages and stored records.
//!
//! The files in `tests/golden` pin the messages since 0.2.0, and every stored layout. Each holds only what its release
//! added, and never changes; a later release gets a file of its own.
//!
//! A line holds hex digits, a section and a label. A section can continue in
//! a later file, so new samples go last. Fields of one type hold different values, so that swapping two of them is
//! noticed.
//!
//! The samples of types that are private to a module are in its `tests::golden` module.

#[cfg(feature = "cache")]
mod actors;
#[cfg(feature = "cache")]
pub(crate) mod cache;
#[cfg(feature = "cache")]
mod cache_messages;
#[path = "../../../tests/support/golden.rs"]
mod checker;
#[cfg(feature = "consensus")]
mod strong;
mod text;
mod wire;

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::types::{Incarnation, NodeId, Peer};

pub(crate) use checker::assert_covers;
pub(crate) use wire::check_frames;
#[cfg(feature = "cache")]
pub(crate) use wire::check_heads;

/// The golden files, oldest first. New samples go into the last one, which is not released yet.
const RELEASES: [&str; 7] = [
    include_str!("../../../tests/golden/0.1.1.txt"),
    include_str!("../../../tests/golden/0.1.2.txt"),
    include_str!("../../../tests/golden/0.1.3.txt"),
    include_str!("../../../tests/golden/0.1.4.txt"),
    include_str!("../../../tests/golden/0.1.5.txt"),
    include_str!("../../../tests/golden/0.2.0.txt"),
    include_str!("../../../tests/golden/0.3.0.txt"),
];

/// Asserts that `samples`, in order, encode to the lines of `section` and decode from them.
pub(crate) fn check<T: Debug + PartialEq>(
    section: &str,
    samples: &[T],
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> T,
) {
    checker::check(&lines_of(section).collect::<String>(), samples, encode, decode);
}

fn lines_of(section: &str) -> impl Iterator<Item = &'static str> {
    let lines = RELEASES.iter().flat_map(|file| file.split_inclusive('\n'));
    lines.filter(move |line| line.split_whitespace().nth(1) == Some(section))
}

/// Like [`check`], for values in plain postcard.
pub(crate) fn check_postcard<T>(section: &str, samples: &[T])
where
    T: Debug + PartialEq + Serialize + DeserializeOwned,
{
    check(section, samples, |it| postcard::to_stdvec(it).unwrap(), |it| postcard::from_bytes(it).unwrap());
}

/// Builds a value whose fields are private.
pub(crate) fn from_json<T: DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}

pub(crate) fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(300).unwrap())
}
