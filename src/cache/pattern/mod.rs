//! Patterns that select records and extract values from them.
//!
//! A [`RecordPattern`] has one [`Pattern`] per field, and matches only records with exactly that many fields.
//! Patterns consist of exact terms, wildcards and numbered variables, and can be nested like terms.
//!
//! * A match produces **bindings**: one value per distinct variable, ordered by variable number rather than
//!   by position in the pattern.
//! * A variable that occurs more than once matches only if all its positions hold equal terms. The integer 1
//!   and the float 1.0 are not equal.
//! * A list or tuple pattern matches a term of the same kind and length. A map pattern matches any map that
//!   contains at least the given keys.
//!
//! # Examples
//! ```
//! use muster_router::{cache::{RecordPattern, Term, var}, pattern, record};
//! let pattern = RecordPattern::new(pattern![var(2), _, ("age", var(1))])?;
//! let found = pattern.bindings(&record!["Ada", true, ("age", 36)]);
//! assert_eq!(found, Some(vec![Term::from(36), Term::from("Ada")]));
//! assert_eq!(pattern.bindings(&record!["Ada", true, ("size", 36)]), None);
//! # Ok::<(), muster_router::cache::PatternError>(())
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::term::{
    self, MAX_TERM_DEPTH, Nested, Reader, Record, Sink, Term, TermError, deeper, drop_iteratively,
    write_term, write_varint,
};

/// The maximum number of [`Pattern`] nodes in a [`RecordPattern`], including nested ones. An exact term
/// counts as one node, whatever its size.
pub const MAX_PATTERN_PARTS: usize = 1024;
/// The maximum number of distinct variables in a [`RecordPattern`].
pub const MAX_PATTERN_VARIABLES: usize = 256;

/// A pattern for a single term.
///
/// Numbers, strings, bytes and [`Term`]s convert into [`Pattern::Exact`]. Tuples of patterns convert into
/// [`Pattern::Tuple`], and vectors and arrays into [`Pattern::List`].
///
/// [`RecordPattern::new`] rejects patterns that are nested too deeply. Until a pattern has passed that check,
/// the caveats on [deeply nested terms](Term#deep-nesting) apply to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// Matches any term.
    Any,
    /// Matches any term and binds it to the variable with this number. All occurrences of a variable must
    /// match equal terms.
    Var(u16),
    /// Matches only an equal term.
    Exact(Term),
    /// Matches a list of the same length, element by element.
    List(Vec<Pattern>),
    /// Matches a tuple of the same length, element by element.
    Tuple(Vec<Pattern>),
    /// Matches a map that contains at least these keys, with matching values.
    Map(BTreeMap<Term, Pattern>),
}

impl Nested for Pattern {
    fn take_nested(&mut self, out: &mut Vec<Self>) {
        let is_container = |inner: &Self| matches!(inner, Self::List(_) | Self::Tuple(_) | Self::Map(_));
        let mut take = |inner: &mut Self| {
            if is_container(inner) {
                out.push(std::mem::replace(inner, Self::Any));
            }
        };
        match self {
            Self::Any | Self::Var(_) | Self::Exact(_) => {}
            Self::List(inner) | Self::Tuple(inner) => {
                for pattern in inner {
                    take(pattern);
                }
            }
            Self::Map(inner) => {
                for pattern in inner.values_mut() {
                    take(pattern);
                }
            }
        }
    }
}

impl Drop for Pattern {
    fn drop(&mut self) {
        drop_iteratively(self);
    }
}

/// Returns the variable with the given number. Shorthand for [`Pattern::Var`].
pub fn var(number: u16) -> Pattern {
    Pattern::Var(number)
}

/// Builds the fields of a [`RecordPattern`](crate::cache::RecordPattern), as a `Vec<Pattern>`.
///
/// `_` matches any term. Every other argument must convert into a [`Pattern`](crate::cache::Pattern).
///
/// # Examples
/// ```
/// use muster_router::{cache::{Pattern, var}, pattern};
/// assert_eq!(pattern![_, var(1), "x"], [Pattern::Any, Pattern::Var(1), Pattern::from("x")]);
/// ```
#[macro_export]
macro_rules! pattern {
    (@fields [$($done:expr,)*]) => { ::std::vec::Vec::<$crate::cache::Pattern>::from([$($done),*]) };
    (@fields [$($done:expr,)*] _) => { $crate::pattern!(@fields [$($done,)* $crate::cache::Pattern::Any,]) };
    (@fields [$($done:expr,)*] _, $($rest:tt)*) => {
        $crate::pattern!(@fields [$($done,)* $crate::cache::Pattern::Any,] $($rest)*)
    };
    (@fields [$($done:expr,)*] $next:expr) => {
        $crate::pattern!(@fields [$($done,)* $crate::cache::Pattern::from($next),])
    };
    (@fields [$($done:expr,)*] $next:expr, $($rest:tt)*) => {
        $crate::pattern!(@fields [$($done,)* $crate::cache::Pattern::from($next),] $($rest)*)
    };
    ($($fields:tt)*) => { $crate::pattern!(@fields [] $($fields)*) };
}

/// The reason why a pattern was rejected. No records were matched against it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PatternError {
    /// The number of fields in the pattern differs from the cache's `arity`.
    #[error("pattern has {given} fields, but the records have {}", join_arities(.held))]
    Arity {
        /// The number of fields in the pattern.
        given: usize,
        /// The field count that the records have.
        held: Vec<usize>,
    },
    /// The pattern lacks the key field or the partition field.
    #[error("pattern has {given} fields, but {option} requires a field at index {field}")]
    TooShort {
        /// The number of fields in the pattern.
        given: usize,
        /// The zero-based index of the missing field.
        field: usize,
        /// The option that requires the field: `"key_field"` or `"partition_field"`.
        option: String,
    },
    /// The pattern has more than [`MAX_PATTERN_PARTS`] nodes.
    #[error("pattern exceeds the limit of {max} parts")]
    TooLarge {
        /// The maximum number of nodes.
        max: usize,
    },
    /// The pattern has more than [`MAX_PATTERN_VARIABLES`] distinct variables.
    #[error("pattern has {given} variables, but the limit is {max}")]
    TooManyVariables {
        /// The number of distinct variables in the pattern.
        given: usize,
        /// The maximum number of distinct variables.
        max: usize,
    },
    /// The pattern contains NaN, is nested too deeply, or has a malformed encoding.
    #[error("pattern contains an invalid term: {0}")]
    Term(#[from] TermError),
}

fn join_arities(arities: &[usize]) -> String {
    arities.iter().map(usize::to_string).collect::<Vec<_>>().join(" or ")
}

impl Pattern {
    /// Matches `term`, adding variable bindings to `bound`. After a failed match, `bound` is unspecified.
    fn fits<'t>(&self, term: &'t Term, bound: &mut BTreeMap<u16, &'t Term>) -> bool {
        match (self, term) {
            (Pattern::Any, _) => true,
            (Pattern::Var(number), _) => *bound.entry(*number).or_insert(term) == term,
            (Pattern::Exact(exact), _) => exact == term,
            (Pattern::List(patterns), Term::List(items)) | (Pattern::Tuple(patterns), Term::Tuple(items)) => {
                all_fit(patterns, items, bound)
            }
            (Pattern::Map(patterns), Term::Map(map)) => patterns
                .iter()
                .all(|(key, pattern)| map.get(key).is_some_and(|value| pattern.fits(value, bound))),
            (Pattern::List(_) | Pattern::Tuple(_) | Pattern::Map(_), _) => false,
        }
    }

    /// Validates the pattern within `levels` levels of nesting, counting its nodes and collecting its
    /// variables.
    fn measure(&self, levels: usize, size: &mut PatternSize) -> Result<(), PatternError> {
        size.parts += 1;
        if size.parts > MAX_PATTERN_PARTS {
            return Err(PatternError::TooLarge { max: MAX_PATTERN_PARTS });
        }
        match self {
            Pattern::Any => {}
            Pattern::Var(number) => {
                size.variables.insert(*number);
            }
            Pattern::Exact(term) => term.check_within(levels)?,
            Pattern::List(inner) | Pattern::Tuple(inner) => {
                let levels = deeper(levels)?;
                for pattern in inner {
                    pattern.measure(levels, size)?;
                }
            }
            Pattern::Map(inner) => {
                let levels = deeper(levels)?;
                for (key, pattern) in inner {
                    key.check_within(levels)?;
                    pattern.measure(levels, size)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the only term that the pattern matches, or `None` if it contains a variable, a wildcard or a
    /// map pattern.
    fn exact(&self) -> Option<Term> {
        match self {
            Pattern::Exact(term) => Some(term.clone()),
            Pattern::List(items) => items.iter().map(Pattern::exact).collect::<Option<_>>().map(Term::List),
            Pattern::Tuple(items) => items.iter().map(Pattern::exact).collect::<Option<_>>().map(Term::Tuple),
            Pattern::Any | Pattern::Var(_) | Pattern::Map(_) => None,
        }
    }

    /// Appends the pattern in the wire format of `RecordPattern::encode`.
    fn write(&self, out: &mut impl Sink) {
        match self {
            Pattern::Exact(term) => write_term(term, out),
            Pattern::Any => out.put(&[ANY]),
            Pattern::Var(number) => {
                out.put(&[VAR]);
                write_varint((*number).into(), out);
            }
            Pattern::List(inner) => write_all(LIST, inner, out),
            Pattern::Tuple(inner) => write_all(TUPLE, inner, out),
            Pattern::Map(inner) => {
                out.put(&[MAP]);
                write_varint(inner.len() as u64, out);
                for (key, pattern) in inner {
                    write_term(key, out);
                    pattern.write(out);
                }
            }
        }
    }

    /// Decodes a pattern within `levels` levels of nesting. `parts_left` is the remaining budget of nodes.
    fn read(reader: &mut Reader<'_>, levels: usize, parts_left: &mut usize) -> Result<Self, PatternError> {
        *parts_left = parts_left.checked_sub(1).ok_or(PatternError::TooLarge { max: MAX_PATTERN_PARTS })?;
        let Some(tag) = reader.peek() else { return Err(TermError::Truncated.into()) };
        if tag < ANY {
            return Ok(Pattern::Exact(reader.term(levels)?));
        }
        reader.byte()?;
        Ok(match tag {
            ANY => Pattern::Any,
            VAR => {
                let number = u16::try_from(reader.varint()?);
                Pattern::Var(number.map_err(|_| TermError::malformed("variable number exceeds 65535"))?)
            }
            LIST => Pattern::List(read_all(reader, deeper(levels)?, parts_left)?),
            TUPLE => Pattern::Tuple(read_all(reader, deeper(levels)?, parts_left)?),
            MAP => {
                let levels = deeper(levels)?;
                let mut inner = BTreeMap::new();
                for _ in 0..reader.count(2)? {
                    let key = reader.term(levels)?;
                    if inner.last_key_value().is_some_and(|(last, _)| *last >= key) {
                        return Err(TermError::malformed("map keys are not strictly ascending").into());
                    }
                    inner.insert(key, Pattern::read(reader, levels, parts_left)?);
                }
                Pattern::Map(inner)
            }
            _ => return Err(TermError::malformed("unknown pattern tag").into()),
        })
    }
}

// Pattern tags lie above all term tags, so an exact term is encoded as itself, without a prefix.
const ANY: u8 = 0x10;
const VAR: u8 = 0x11;
const LIST: u8 = 0x12;
const TUPLE: u8 = 0x13;
const MAP: u8 = 0x14;

/// Appends a list or tuple pattern: its tag, the number of its elements, and each element.
fn write_all(tag: u8, patterns: &[Pattern], out: &mut impl Sink) {
    out.put(&[tag]);
    write_varint(patterns.len() as u64, out);
    for pattern in patterns {
        pattern.write(out);
    }
}

/// Reads the element count and the elements of a list or tuple pattern, whose tag has been consumed.
fn read_all(
    reader: &mut Reader<'_>,
    levels: usize,
    parts_left: &mut usize,
) -> Result<Vec<Pattern>, PatternError> {
    let count = reader.count(1)?;
    let mut patterns = Vec::with_capacity(count.min(8));
    for _ in 0..count {
        patterns.push(Pattern::read(reader, levels, parts_left)?);
    }
    Ok(patterns)
}

/// Returns `true` if there are as many terms as patterns, and each term matches the pattern at its position. Adds the
/// variable bindings to `bound`.
fn all_fit<'t>(patterns: &[Pattern], terms: &'t [Term], bound: &mut BTreeMap<u16, &'t Term>) -> bool {
    patterns.len() == terms.len()
        && patterns.iter().zip(terms).all(|(pattern, term)| pattern.fits(term, bound))
}

macro_rules! from_exact {
    ($($type:ty),*) => {
        $(impl From<$type> for Pattern {
            fn from(term: $type) -> Self {
                Pattern::Exact(term.into())
            }
        })*
    };
}

from_exact! {
    Term, (), bool, i8, i16, i32, i64, u8, u16, u32, f32, f64, char, &str, String, &String, Arc<str>, Bytes,
    &[u8]
}

impl<T: Into<Pattern>> From<Vec<T>> for Pattern {
    fn from(items: Vec<T>) -> Self {
        Pattern::List(items.into_iter().map(Into::into).collect())
    }
}

impl<T: Into<Pattern>, const N: usize> From<[T; N]> for Pattern {
    fn from(items: [T; N]) -> Self {
        Pattern::List(items.into_iter().map(Into::into).collect())
    }
}

macro_rules! from_tuple {
    ($($name:ident)+) => {
        impl<$($name: Into<Pattern>),+> From<($($name,)+)> for Pattern {
            #[allow(non_snake_case, reason = "one name for the type and the value")]
            fn from(($($name,)+): ($($name,)+)) -> Self {
                Pattern::Tuple(vec![$($name.into()),+])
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

/// The node count and the variables collected while validating a pattern.
#[derive(Default)]
struct PatternSize {
    parts: usize,
    variables: BTreeSet<u16>,
}

/// A validated pattern for whole records. See the [module documentation](self) for the matching rules.
#[derive(Clone, PartialEq, Eq)]
pub struct RecordPattern {
    fields: Vec<Pattern>,
    variables: Vec<u16>,
}

impl RecordPattern {
    /// Returns the serialized size in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        // A pattern that cannot be serialized fails the caller's size check.
        postcard::experimental::serialized_size(self).unwrap_or(usize::MAX)
    }

    /// Creates a record pattern from one [`Pattern`] per field, usually written with
    /// [`pattern!`](crate::pattern!).
    ///
    /// # Errors
    /// * [`PatternError::TooLarge`] if the pattern has more than [`MAX_PATTERN_PARTS`] nodes.
    /// * [`PatternError::TooManyVariables`] if it has more than [`MAX_PATTERN_VARIABLES`] variables.
    /// * [`PatternError::Term`] if it contains NaN or is nested too deeply.
    pub fn new(fields: impl IntoIterator<Item = Pattern>) -> Result<Self, PatternError> {
        let fields: Vec<Pattern> = fields.into_iter().collect();
        let mut size = PatternSize::default();
        for field in &fields {
            field.measure(MAX_TERM_DEPTH - 1, &mut size)?;
        }
        let given = size.variables.len();
        if given > MAX_PATTERN_VARIABLES {
            return Err(PatternError::TooManyVariables { given, max: MAX_PATTERN_VARIABLES });
        }
        Ok(Self { fields, variables: size.variables.into_iter().collect() })
    }

    /// Returns the number of fields. Only records with exactly this many fields can match.
    pub fn arity(&self) -> usize {
        self.fields.len()
    }

    /// Returns the pattern of each field.
    pub fn fields(&self) -> &[Pattern] {
        &self.fields
    }

    /// Returns the distinct variable numbers in ascending order, which is the order of the
    /// [bindings](Self::bindings).
    pub fn variables(&self) -> &[u16] {
        &self.variables
    }

    /// Returns the only term that can match at index `field`.
    ///
    /// Returns `None` if there is no such field, or if its pattern contains a variable, a wildcard or a map
    /// pattern.
    pub fn exact(&self, field: usize) -> Option<Term> {
        self.fields.get(field)?.exact()
    }

    /// Returns `true` if the record matches.
    pub fn fits(&self, record: &Record) -> bool {
        all_fit(&self.fields, record.fields(), &mut BTreeMap::new())
    }

    /// Matches a record and returns the values of the variables, ordered by variable number. Returns `None`
    /// if the record does not match.
    pub fn bindings(&self, record: &Record) -> Option<Vec<Term>> {
        let mut bound = BTreeMap::new();
        if !all_fit(&self.fields, record.fields(), &mut bound) {
            return None;
        }
        Some(bound.into_values().cloned().collect())
    }

    /// Checks that the pattern has a field at index `field`. `option` names the option that requires the
    /// field, for use in the error.
    ///
    /// # Errors
    /// Returns [`PatternError::TooShort`] if the pattern has no such field.
    pub fn reaches(&self, field: usize, option: &str) -> Result<(), PatternError> {
        let given = self.arity();
        if field < given {
            Ok(())
        } else {
            Err(PatternError::TooShort { given, field, option: option.into() })
        }
    }

    /// Encodes the pattern in its wire format: the [term encoding](super::term#encoding), with five
    /// additional tags for wildcards, variables, and list, tuple and map patterns.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        write_all(TUPLE, &self.fields, &mut out);
        out
    }

    /// Decodes a pattern that occupies all of `bytes`.
    ///
    /// Never panics. Memory use is linear in the length of the input.
    ///
    /// # Errors
    /// Returns [`PatternError::Term`] if the encoding is malformed, and otherwise the errors of
    /// [`RecordPattern::new`].
    pub fn decode(bytes: &[u8]) -> Result<Self, PatternError> {
        let mut reader = Reader::new(bytes);
        // The enclosing tuple does not count towards the limit.
        let mut parts_left = MAX_PATTERN_PARTS + 1;
        let mut pattern = Pattern::read(&mut reader, MAX_TERM_DEPTH, &mut parts_left)?;
        let Pattern::Tuple(fields) = &mut pattern else {
            return Err(TermError::malformed("record pattern is not a tuple pattern").into());
        };
        reader.end()?;
        Self::new(std::mem::take(fields))
    }
}

impl TryFrom<Vec<Pattern>> for RecordPattern {
    type Error = PatternError;
    fn try_from(fields: Vec<Pattern>) -> Result<Self, PatternError> {
        Self::new(fields)
    }
}

impl From<&RecordPattern> for RecordPattern {
    fn from(pattern: &RecordPattern) -> Self {
        pattern.clone()
    }
}

impl fmt::Debug for RecordPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RecordPattern").field(&self.fields).finish()
    }
}

/// The serde newtype name under which a pattern is serialized as its encoding.
const NEWTYPE_NAME: &str = "$muster_router::RecordPattern";

impl Serialize for RecordPattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        term::serialize(Ok::<_, PatternError>(self.encode()), NEWTYPE_NAME, serializer)
    }
}

impl<'de> Deserialize<'de> for RecordPattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        term::deserialize(RecordPattern::decode, NEWTYPE_NAME, deserializer)
    }
}

#[cfg(test)]
mod tests;
