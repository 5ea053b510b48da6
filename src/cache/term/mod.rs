//! Terms, the dynamically typed values that the cache stores.
//!
//! Terms have a total order, a canonical encoding and a stable hash. All three are the same on every platform
//! and in every release.
//!
//! # Ordering and hashing
//! * Terms of different kinds are ordered by kind: nil, bool, int, float, string, bytes, list, tuple, map. In
//!   particular, 1 and 1.0 are different terms, and every integer sorts before every float.
//! * Within a kind, `false` sorts before `true`, and numbers sort by value. Strings, bytes, lists and tuples
//!   sort lexicographically. Maps sort as their sequences of key-value pairs in key order.
//! * -0.0 equals 0.0 and is encoded as 0.0.
//! * NaN is rejected by [`to_term`], [`Term::check`], [`Term::encode`] and [`Term::decode`]. A
//!   [`Term::Float`] that is constructed with NaN equals itself and sorts after every other float, so the
//!   order remains total.
//! * The hash is the unseeded 64-bit XXH3 of the encoding. Each term has exactly one encoding, so equal terms
//!   have equal hashes.
//!
//! # Encoding
//! ```text
//! nil 00 | false 01 | true 02 | int 03 zigzag-varint | float 04 8 bytes, big-endian
//! string 05 length bytes | bytes 06 length bytes | list 07 count items | tuple 08 count items
//! map 09 count (key value)*, keys strictly ascending
//! ```
//! Lengths and counts are LEB128 varints in their shortest form. The decoder rejects every non-canonical form
//! and never panics. It accepts at most [`MAX_TERM_DEPTH`] levels of nesting, and allocates at most about 100
//! bytes per byte of input.
//!
//! # Conversion from Rust values
//! [`to_term`] and [`from_term`] support the whole serde data model:
//!
//! | Rust | Term |
//! |---|---|
//! | `bool`, integers, floats | bool, int, float; NaN and integers outside `i64` are errors |
//! | `char`, `str` | string |
//! | bytes | bytes; serde treats `Vec<u8>` as a sequence, so it becomes a list |
//! | `()`, unit struct, `None` | nil |
//! | `Some(x)` | the term of `x`, wrapped if necessary (see below) |
//! | sequence | list; that of a `HashSet` is sorted |
//! | tuple, tuple struct | tuple |
//! | map | map; a duplicate key is an error |
//! | struct | map keyed by field name; can also be read by position from a tuple or list |
//! | newtype struct | the term of the inner value |
//! | unit, newtype, tuple variant | tuple of name and fields: `("Off",)`, `("Dim", 3)`, `("Rgb", 1, 2, 3)` |
//! | struct variant | tuple of name and field map: `("Hsv", {"h": 1})` |
//!
//! If the term of `x` is nil, or nil inside one-element tuples, `Some(x)` wraps it in one more one-element
//! tuple. This keeps `Some(None)` distinct from `None`.
//!
//! Types that rely on a self-describing format (untagged enums, internally tagged enums and
//! `#[serde(flatten)]`) can be read back as long as they contain no further enum.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

mod codec;
pub(in crate::cache) mod de;
mod encoded;
mod iterative_drop;
mod record;
mod ser;
#[cfg(test)]
pub(in crate::cache) mod tests;

pub use de::from_term;
pub use record::Record;
pub use ser::to_term;

pub(in crate::cache) use codec::{
    Reader, ScratchBuffer, Sink, deeper, deserialize, serialize, utf8, write_byte_string, write_postcard,
    write_term, write_varint,
};
pub(crate) use encoded::EncodedTerm;
pub(in crate::cache) use encoded::{compare_encoded, encoded_field, encoded_from_field, split_byte_string};
pub(in crate::cache) use iterative_drop::{Nested, drop_iteratively};
pub(in crate::cache) use record::{Deadline, Marks};
pub(in crate::cache) use ser::{is_hash_table, to_compact_term, to_term_within};

/// The maximum nesting depth of lists, tuples and maps. A scalar has depth 0, and a [`Record`] counts as one
/// level.
pub const MAX_TERM_DEPTH: usize = 64;

/// A dynamically typed value, such as a key or a field of a [`Record`].
///
/// See the [module documentation](self) for ordering, hashing and encoding.
///
/// # Examples
/// ```
/// use muster_router::cache::Term;
/// assert!(Term::from(2) < Term::from(1.0), "integers sort before floats");
/// assert_eq!(Term::from(-0.0), Term::from(0.0));
/// assert_eq!(Term::decode(&Term::from("a").encode()?)?, Term::from("a"));
/// # Ok::<(), muster_router::cache::TermError>(())
/// ```
///
/// `Term` implements [`Drop`], so a `match` cannot move out of it. Use [`std::mem::take`] instead:
///
/// ```
/// # use muster_router::cache::Term;
/// let mut term = Term::from(vec!["a", "b"]);
/// let items = if let Term::List(items) = &mut term { std::mem::take(items) } else { Vec::new() };
/// assert_eq!(items.len(), 2);
/// ```
///
/// # Deep nesting
/// The decoder and [`to_term`] never produce more than [`MAX_TERM_DEPTH`] levels of nesting, and a cache
/// rejects deeper terms. You can still construct a deeper term directly. Dropping, [checking](Term::check),
/// encoding and hashing it are safe, but cloning, comparing and formatting it recurse and can overflow the
/// stack. If untrusted input controls the depth, call [`Term::check`] first.
#[derive(Clone, Default)]
pub enum Term {
    /// The absence of a value. This is the default.
    #[default]
    Nil,
    /// A boolean.
    Bool(bool),
    /// A signed 64-bit integer.
    Int(i64),
    /// A 64-bit float. NaN cannot be stored; see [`Term::check`].
    Float(f64),
    /// A UTF-8 string. Up to 23 bytes are stored inline, so short keys compare without following a pointer.
    Str(SmolStr),
    /// A byte string.
    Bytes(Bytes),
    /// A variable-length sequence, like a `Vec`.
    List(Vec<Term>),
    /// A fixed-length sequence, like a Rust tuple. It never equals a list.
    Tuple(Vec<Term>),
    /// A map, sorted by key.
    Map(BTreeMap<Term, Term>),
}

/// The error returned when validating, converting or decoding a [`Term`] fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TermError {
    /// The term is nested more than [`MAX_TERM_DEPTH`] levels deep.
    #[error("term is nested more than {max} levels deep")]
    TooDeep {
        /// The maximum depth.
        max: usize,
    },
    /// The term contains NaN, which has no place in the order of numbers.
    #[error("NaN is not a valid term (use nil for a missing number)")]
    NotANumber,
    /// An integer does not fit in an `i64`.
    #[error("integer {given} is out of range for i64 ({} to {})", i64::MIN, i64::MAX)]
    IntOutOfRange {
        /// The integer, in decimal.
        given: String,
    },
    /// A serialized map contains the same key twice.
    #[error("duplicate map key {key}")]
    DuplicateKey {
        /// The duplicate key, formatted as text.
        key: String,
    },
    /// A term other than a tuple was used as a [`Record`].
    #[error("a record must be a tuple, found {given}")]
    NotARecord {
        /// The [kind](Term::kind) of the term.
        given: String,
    },
    /// A message from a `Serialize` or `Deserialize` implementation, or a mismatch between a term and the
    /// requested type.
    #[error("{0}")]
    Custom(String),
    /// The input ended in the middle of a term.
    #[error("unexpected end of input")]
    Truncated,
    /// The input is not a canonical encoding.
    #[error("malformed encoding: {what}")]
    Malformed {
        /// A description of the defect.
        what: String,
    },
}

impl TermError {
    pub(crate) fn malformed(what: &str) -> Self {
        Self::Malformed { what: what.into() }
    }
}

impl Term {
    /// Returns the name of the term's kind: `"nil"`, `"bool"`, `"int"`, `"float"`, `"string"`, `"bytes"`,
    /// `"list"`, `"tuple"` or `"map"`.
    pub fn kind(&self) -> &'static str {
        match self {
            Term::Nil => "nil",
            Term::Bool(_) => "bool",
            Term::Int(_) => "int",
            Term::Float(_) => "float",
            Term::Str(_) => "string",
            Term::Bytes(_) => "bytes",
            Term::List(_) => "list",
            Term::Tuple(_) => "tuple",
            Term::Map(_) => "map",
        }
    }

    /// Returns the position of the term's kind in the order of kinds.
    fn rank(&self) -> u8 {
        match self {
            Term::Nil => 0,
            Term::Bool(_) => 1,
            Term::Int(_) => 2,
            Term::Float(_) => 3,
            Term::Str(_) => 4,
            Term::Bytes(_) => 5,
            Term::List(_) => 6,
            Term::Tuple(_) => 7,
            Term::Map(_) => 8,
        }
    }

    /// Returns `true` if the term is [`Term::Nil`].
    pub fn is_nil(&self) -> bool {
        matches!(self, Term::Nil)
    }

    /// Returns the value of a [`Term::Int`], or `None` for any other kind.
    pub fn as_int(&self) -> Option<i64> {
        if let Term::Int(int) = self { Some(*int) } else { None }
    }

    /// Returns the contents of a [`Term::Str`], or `None` for any other kind.
    pub fn as_str(&self) -> Option<&str> {
        if let Term::Str(text) = self { Some(text) } else { None }
    }

    /// Returns the elements of a list or tuple, or `None` for any other kind.
    pub fn items(&self) -> Option<&[Term]> {
        if let Term::List(items) | Term::Tuple(items) = self { Some(items) } else { None }
    }

    /// Checks that the term can be encoded and stored.
    ///
    /// # Errors
    /// * [`TermError::NotANumber`] if the term contains NaN.
    /// * [`TermError::TooDeep`] if it is nested more than [`MAX_TERM_DEPTH`] levels deep.
    pub fn check(&self) -> Result<(), TermError> {
        self.check_within(MAX_TERM_DEPTH)
    }

    /// Like [`Term::check`], for a term that may use only `levels` more levels of nesting.
    pub(in crate::cache) fn check_within(&self, levels: usize) -> Result<(), TermError> {
        let inner = || levels.checked_sub(1).ok_or(TermError::TooDeep { max: MAX_TERM_DEPTH });
        match self {
            Term::Float(float) if float.is_nan() => Err(TermError::NotANumber),
            Term::Nil | Term::Bool(_) | Term::Int(_) | Term::Float(_) | Term::Str(_) | Term::Bytes(_) => {
                Ok(())
            }
            Term::List(items) | Term::Tuple(items) => {
                let inner = inner()?;
                items.iter().try_for_each(|item| item.check_within(inner))
            }
            Term::Map(map) => {
                let inner = inner()?;
                map.iter().try_for_each(|(key, value)| {
                    key.check_within(inner)?;
                    value.check_within(inner)
                })
            }
        }
    }

    /// Returns the canonical [encoding](self#encoding) of the term.
    ///
    /// # Errors
    /// Fails if [`Term::check`] fails.
    pub fn encode(&self) -> Result<Vec<u8>, TermError> {
        self.check()?;
        let mut out = Vec::with_capacity(32);
        write_term(self, &mut out);
        Ok(out)
    }

    /// Decodes a term that occupies all of `bytes`.
    ///
    /// Never panics. Memory use is linear in the length of the input.
    ///
    /// # Errors
    /// * [`TermError::Truncated`] if the input ends early.
    /// * [`TermError::Malformed`] if the encoding is not canonical, or is followed by more bytes.
    /// * [`TermError::NotANumber`] or [`TermError::TooDeep`] if the term would fail [`Term::check`].
    pub fn decode(bytes: &[u8]) -> Result<Self, TermError> {
        let mut reader = Reader::new(bytes);
        let term = reader.term(MAX_TERM_DEPTH)?;
        reader.end()?;
        Ok(term)
    }

    /// Returns the length of the encoding in bytes, without allocating.
    pub fn encoded_len(&self) -> usize {
        let mut count = codec::ByteCounter(0);
        write_term(self, &mut count);
        count.0
    }

    /// Returns a hash that is the same on every platform and in every release.
    pub fn stable_hash(&self) -> u64 {
        codec::hash(|sink| write_term(self, sink))
    }
}

/// Like [`Term::check`] for the tuple of `fields`.
fn check_fields(fields: &[Term]) -> Result<(), TermError> {
    fields.iter().try_for_each(|field| field.check_within(MAX_TERM_DEPTH - 1))
}

/// Maps -0.0 to 0.0, and every NaN to the positive NaN, which `total_cmp` sorts after all other floats.
fn canonical(float: f64) -> f64 {
    if float.is_nan() {
        f64::NAN.copysign(1.0)
    } else if float == 0.0 {
        0.0
    } else {
        float
    }
}

impl Ord for Term {
    // This is the hot path of every key lookup in a store.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Term::Bool(a), Term::Bool(b)) => a.cmp(b),
            (Term::Int(a), Term::Int(b)) => a.cmp(b),
            (Term::Float(a), Term::Float(b)) => canonical(*a).total_cmp(&canonical(*b)),
            (Term::Str(a), Term::Str(b)) => a.as_bytes().cmp(b.as_bytes()),
            (Term::Bytes(a), Term::Bytes(b)) => a.cmp(b),
            (Term::List(a), Term::List(b)) | (Term::Tuple(a), Term::Tuple(b)) => a.cmp(b),
            (Term::Map(a), Term::Map(b)) => a.cmp(b),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for Term {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Term {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Term {}

impl Hash for Term {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.stable_hash());
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Term::Nil => f.write_str("nil"),
            Term::Bool(value) => write!(f, "{value}"),
            Term::Int(int) => write!(f, "{int}"),
            Term::Float(float) => write!(f, "{float:?}"),
            Term::Str(text) => write!(f, "{text:?}"),
            Term::Bytes(bytes) => write!(f, "b\"{}\"", bytes.escape_ascii()),
            Term::List(items) => f.debug_list().entries(items).finish(),
            Term::Tuple(items) => tuple(items, f),
            Term::Map(map) => f.debug_map().entries(map).finish(),
        }
    }
}

/// Formats `items` as a tuple, for the `Debug` output of terms and records.
fn tuple(items: &[Term], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut tuple = f.debug_tuple("");
    for item in items {
        tuple.field(item);
    }
    if items.is_empty() { f.write_str("()") } else { tuple.finish() }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Builds a [`Record`](crate::cache::Record) from values that convert into [`Term`](crate::cache::Term)s.
///
/// Numbers, strings, bytes, options, vectors (as lists), tuples and `BTreeMap`s all convert. A `u64` does
/// not, because it can exceed `i64::MAX`; use [`to_term`](crate::cache::to_term) for it.
///
/// Pass binary data as `&[u8]` or [`Bytes`](bytes::Bytes). A `Vec<u8>` becomes a list of integers like any
/// other vector, which is larger and slower.
///
/// # Examples
/// ```
/// use muster_router::{cache::Term, record};
/// assert_eq!(record!["a", 1, Term::Nil].len(), 3);
/// let picture: Vec<u8> = vec![0x89, 0x50];
/// assert_eq!(record![&picture[..]], record![bytes::Bytes::from(picture)]);
/// ```
#[macro_export]
macro_rules! record {
    ($($field:expr),* $(,)?) => {
        $crate::cache::Record::new([$($crate::cache::Term::from($field)),*])
    };
}

macro_rules! from {
    ($($type:ty => |$value:ident| $term:expr;)*) => {
        $(impl From<$type> for Term {
            fn from($value: $type) -> Self {
                $term
            }
        })*
    };
}

from! {
    () => |_unit| Term::Nil;
    bool => |value| Term::Bool(value);
    i8 => |int| Term::Int(int.into());
    i16 => |int| Term::Int(int.into());
    i32 => |int| Term::Int(int.into());
    i64 => |int| Term::Int(int);
    u8 => |int| Term::Int(int.into());
    u16 => |int| Term::Int(int.into());
    u32 => |int| Term::Int(int.into());
    f32 => |float| Term::Float(canonical(float.into()));
    f64 => |float| Term::Float(canonical(float));
    char => |char| Term::Str(SmolStr::new(char.encode_utf8(&mut [0; 4])));
    &str => |text| Term::Str(text.into());
    String => |text| Term::Str(text.into());
    &String => |text| Term::Str(text.as_str().into());
    Arc<str> => |text| Term::Str(text.into());
    Bytes => |bytes| Term::Bytes(bytes);
    &[u8] => |bytes| Term::Bytes(Bytes::copy_from_slice(bytes));
}

impl<T: Into<Term>> From<Option<T>> for Term {
    fn from(option: Option<T>) -> Self {
        option.map_or(Term::Nil, |value| ser::wrap_some(value.into()))
    }
}

impl<T: Into<Term>> From<Vec<T>> for Term {
    fn from(items: Vec<T>) -> Self {
        Term::List(items.into_iter().map(Into::into).collect())
    }
}

impl<T: Into<Term>, const N: usize> From<[T; N]> for Term {
    fn from(items: [T; N]) -> Self {
        Term::List(items.into_iter().map(Into::into).collect())
    }
}

impl<K: Into<Term>, V: Into<Term>> From<BTreeMap<K, V>> for Term {
    fn from(map: BTreeMap<K, V>) -> Self {
        Term::Map(map.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

macro_rules! from_tuple {
    ($($name:ident)+) => {
        impl<$($name: Into<Term>),+> From<($($name,)+)> for Term {
            #[allow(non_snake_case, reason = "one name for the type and the value")]
            fn from(($($name,)+): ($($name,)+)) -> Self {
                Term::Tuple(vec![$($name.into()),+])
            }
        }
    };
}

from_tuple! { A }
from_tuple! { A B }
from_tuple! { A B C }
from_tuple! { A B C D }
from_tuple! { A B C D E }
from_tuple! { A B C D E F }
