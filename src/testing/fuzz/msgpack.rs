//! The fuzz target for the keys and values that `KeyValue` stores as MessagePack.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use bytes::Bytes;
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};

use crate::cache::Term;
use crate::cache::api::keyvalue::encoding::{decode_key, decode_value, encode_value, packed};

/// Fuzzes the decoder of packed keys and values, with types that cover serde's data model.
///
/// A type must never be told to expect more elements than the input has bytes. A decoded value must be read
/// back unchanged if it can be stored again.
pub fn cache_msgpack(input: &[u8]) -> bool {
    let term = packed(input.to_vec());
    ANNOUNCED.set(0);
    drop(decode_value::<Announced>(&term));
    assert!(ANNOUNCED.get() <= input.len(), "{} elements were announced", ANNOUNCED.get());
    if decode_value::<Endless>(&term).is_ok() {
        assert_eq!(input.first(), Some(&0xc0), "only nil ends the recursion");
    }
    round_trip::<Typed>(&term) | round_trip::<Untagged>(&term)
}

fn round_trip<T: Serialize + DeserializeOwned + Debug>(term: &Term) -> bool {
    // Compare as text, because NaN does not equal itself. A term stores -0.0 as 0.0, so the text does the same.
    let text = |value: T| format!("{value:?}").replace("-0.0,", "0.0,").replace("-0.0)", "0.0)");
    let Ok(value) = decode_value::<T>(term) else {
        assert!(decode_key::<T>(term).is_err(), "a key must be read like a value");
        return false;
    };
    let stored = encode_value(&value, usize::MAX);
    let expected = Ok(text(value));
    assert_eq!(decode_key(term).map(text), expected, "a key must be read like a value");
    if let Ok(stored) = stored {
        assert_eq!(decode_value(&stored).map(text), expected, "a value must survive a round trip");
    }
    true
}

/// A type that recurses without consuming input.
#[derive(Deserialize)]
struct Endless(#[allow(dead_code, reason = "only decoded")] Option<Box<Endless>>);

/// A type whose `Deserialize` requests each specific type of serde's data model.
#[derive(Debug, Serialize, Deserialize)]
enum Typed {
    Unit,
    Numbers(i8, u64, i128, u128, f32, f64),
    Text(char, String),
    Bytes(Bytes, Vec<u8>),
    Term(Term),
    Link(Box<Typed>),
    Option(Option<Box<Typed>>),
    Seq(Vec<Typed>),
    Map(BTreeMap<(u8, bool), Typed>),
    Struct { unit: (), next: Option<Box<Typed>> },
    Tagged(Tagged),
    Untagged(Untagged),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Unit,
    Flat {
        id: u64,
        #[serde(flatten)]
        rest: BTreeMap<String, Typed>,
    },
}

/// A type that serde decodes with `deserialize_any`, so that the input selects the types.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Nil,
    Bool(bool),
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Text(String),
    Seq(Vec<Untagged>),
    Map(BTreeMap<String, Untagged>),
}

thread_local! {
    /// The last size hint that [`Announced`] received, even if decoding then failed.
    static ANNOUNCED: Cell<usize> = const { Cell::new(0) };
}

/// A sequence that records its size hint, for which a real collection would reserve memory.
struct Announced;

impl<'de> Deserialize<'de> for Announced {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self)
    }
}

impl<'de> Visitor<'de> for Announced {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Self, A::Error> {
        ANNOUNCED.set(seq.size_hint().unwrap_or(0));
        IgnoredAny.visit_seq(seq).map(|_| self)
    }
}
