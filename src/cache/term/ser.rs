//! A serde `Serializer` that produces a [`Term`]. Its recursion is bounded by [`MAX_VALUE_DEPTH`].

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;

use bytes::Bytes;
use serde::ser::{self, Serialize};

use super::{MAX_TERM_DEPTH, Term, TermError, canonical, codec};
use crate::types::sort::sort;

/// The recursion limit for Rust values. It exceeds [`MAX_TERM_DEPTH`] because options and newtypes recurse
/// without usually adding a level to the term.
pub(super) const MAX_VALUE_DEPTH: usize = 2 * MAX_TERM_DEPTH;

/// The shortest sequence of `u8` that [`to_compact_term`] converts to a byte string.
const MIN_BYTE_STRING: usize = 16;

/// Converts a serializable value into a [`Term`].
///
/// The [`term` module](crate::cache::term#conversion-from-rust-values) lists how Rust types map to terms.
///
/// # Errors
/// * [`TermError::IntOutOfRange`] if an integer does not fit in an `i64`.
/// * [`TermError::NotANumber`] if a float is NaN.
/// * [`TermError::TooDeep`] if the value is nested too deeply.
/// * [`TermError::DuplicateKey`] if a map contains the same key twice.
/// * [`TermError::Custom`] if the value's `Serialize` implementation fails.
///
/// # Examples
/// ```
/// use muster_router::cache::{Term, from_term, to_term};
/// #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
/// enum Light { Off, Dim(u8) }
/// let term = to_term(&Light::Dim(3))?;
/// assert_eq!(term, Term::from(("Dim", 3)));
/// assert_eq!(from_term::<Light>(&term)?, Light::Dim(3));
/// assert!(to_term(&u64::MAX).is_err() && to_term(&f64::NAN).is_err());
/// # Ok::<(), muster_router::cache::TermError>(())
/// ```
pub fn to_term<T: Serialize + ?Sized>(value: &T) -> Result<Term, TermError> {
    to_term_within(value, MAX_TERM_DEPTH)
}

/// Like [`to_term`], for a term that may use only `levels` levels of nesting.
pub(crate) fn to_term_within<T: Serialize + ?Sized>(value: &T, levels: usize) -> Result<Term, TermError> {
    convert(value, levels, None)
}

/// Like [`to_term_within`], but a long sequence of `u8` becomes a byte string, which takes about a third of the space.
/// Also returns `true` if there was one, so that the caller can check that its type still reads the term: a byte
/// string deserializes as a sequence, but not as a sequence of every item type.
pub(crate) fn to_compact_term<T: Serialize + ?Sized>(
    value: &T,
    levels: usize,
) -> Result<(Term, bool), TermError> {
    let compaction = Compaction::default();
    Ok((convert(value, levels, Some(&compaction))?, compaction.is_applied.get()))
}

fn convert<T: Serialize + ?Sized>(
    value: &T,
    levels: usize,
    compaction: Option<&Compaction>,
) -> Result<Term, TermError> {
    let term = value.serialize(Serializer { depth_left: MAX_VALUE_DEPTH, compaction })?;
    // The serializer's own limit is looser than `MAX_TERM_DEPTH`, and nested options can add levels.
    term.check_within(levels)?;
    Ok(term)
}

/// Returns `true` if `T` is a `HashSet` or a `HashMap`, or a reference to one. Equal ones differ in their order, and
/// serde shows that only in the type that it passes to `collect_seq` or `collect_map`.
pub(crate) fn is_hash_table<T>() -> bool {
    let name = std::any::type_name::<T>().split('<').next().unwrap_or_default();
    name.ends_with("::HashSet") || name.ends_with("::HashMap")
}

/// Returns the term of `Some(term)`. A term that could be confused with `None`, or with a wrapped `None`, is
/// wrapped in one more one-element tuple.
pub(super) fn wrap_some(term: Term) -> Term {
    if is_wrapped_nil(&term) { Term::Tuple(vec![term]) } else { term }
}

/// Returns `true` if the term is nil inside zero or more one-element tuples.
pub(super) fn is_wrapped_nil(mut term: &Term) -> bool {
    while let Term::Tuple(items) = term {
        let [inner] = items.as_slice() else { return false };
        term = inner;
    }
    term.is_nil()
}

impl ser::Error for TermError {
    fn custom<T: Display>(message: T) -> Self {
        TermError::Custom(message.to_string())
    }
}

/// The observations of [`to_compact_term`].
#[derive(Default)]
struct Compaction {
    /// Set whenever a `u8` is serialized. A list needs it to recognize its bytes, because the term of a `u8` does not
    /// differ from that of another integer.
    saw_byte: Cell<bool>,
    /// Set once a sequence has been converted to a byte string.
    is_applied: Cell<bool>,
}

#[derive(Clone, Copy)]
struct Serializer<'a> {
    /// The remaining recursion budget.
    depth_left: usize,
    compaction: Option<&'a Compaction>,
}

impl<'a> Serializer<'a> {
    fn deeper(self) -> Result<Self, TermError> {
        let depth_left = self.depth_left.checked_sub(1).ok_or(TermError::TooDeep { max: MAX_TERM_DEPTH })?;
        Ok(Self { depth_left, ..self })
    }

    /// Begins a tuple. For an enum variant, `name` is the variant's name and becomes the first item.
    fn items(self, name: Option<&str>) -> Result<Items<'a>, TermError> {
        let items = name.map(Term::from).into_iter().collect();
        Ok(Items { items, bytes: Vec::new(), tuple: true, inner: self.deeper()? })
    }

    /// Begins a map or a struct, or the struct variant called `name`.
    fn fields(self, name: Option<&'static str>) -> Result<Fields<'a>, TermError> {
        Ok(Fields { map: BTreeMap::new(), key: None, variant: name, inner: self.deeper()? })
    }
}

fn int<T: TryInto<i64> + Display + Copy>(value: T) -> Result<Term, TermError> {
    value.try_into().map(Term::Int).map_err(|_| TermError::IntOutOfRange { given: value.to_string() })
}

macro_rules! ints {
    ($($name:ident: $type:ty),*) => {
        $(fn $name(self, value: $type) -> Result<Term, TermError> {
            int(value)
        })*
    };
}

impl<'a> ser::Serializer for Serializer<'a> {
    type Ok = Term;
    type Error = TermError;
    type SerializeSeq = Items<'a>;
    type SerializeTuple = Items<'a>;
    type SerializeTupleStruct = Items<'a>;
    type SerializeTupleVariant = Items<'a>;
    type SerializeMap = Fields<'a>;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;

    ints! {
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128
    }

    fn serialize_u8(self, value: u8) -> Result<Term, TermError> {
        if let Some(compaction) = self.compaction {
            compaction.saw_byte.set(true);
        }
        int(value)
    }

    fn serialize_bool(self, value: bool) -> Result<Term, TermError> {
        Ok(Term::Bool(value))
    }

    fn serialize_f32(self, value: f32) -> Result<Term, TermError> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<Term, TermError> {
        if value.is_nan() { Err(TermError::NotANumber) } else { Ok(Term::Float(canonical(value))) }
    }

    fn serialize_char(self, value: char) -> Result<Term, TermError> {
        Ok(value.into())
    }

    fn serialize_str(self, value: &str) -> Result<Term, TermError> {
        Ok(value.into())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Term, TermError> {
        Ok(Term::Bytes(Bytes::copy_from_slice(value)))
    }

    fn serialize_none(self) -> Result<Term, TermError> {
        Ok(Term::Nil)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Term, TermError> {
        value.serialize(self.deeper()?).map(wrap_some)
    }

    fn serialize_unit(self) -> Result<Term, TermError> {
        Ok(Term::Nil)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Term, TermError> {
        Ok(Term::Nil)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<Term, TermError> {
        Ok(Term::Tuple(vec![variant.into()]))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<Term, TermError> {
        let term = value.serialize(self.deeper()?)?;
        match &term {
            // An embedded `Term` or `Record` arrives as its encoding. Restore it instead of keeping the
            // bytes.
            Term::Bytes(encoding) if name == codec::NEWTYPE_NAME => Term::decode(encoding),
            _ => Ok(term),
        }
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Term, TermError> {
        let value = value.serialize(self.deeper()?)?;
        Ok(Term::Tuple(vec![variant.into(), value]))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Items<'a>, TermError> {
        Ok(Items { tuple: false, ..self.items(None)? })
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<Term, TermError> {
        let mut list = self.serialize_seq(None)?;
        for item in items {
            list.push(&item)?;
        }
        // Equal keys must have equal terms. A compact term is never a key, so it saves the time.
        if self.compaction.is_none() && is_hash_table::<I>() {
            sort(&mut list.items);
        }
        list.finish()
    }

    fn serialize_tuple(self, _: usize) -> Result<Items<'a>, TermError> {
        self.items(None)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Items<'a>, TermError> {
        self.items(None)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Items<'a>, TermError> {
        self.items(Some(variant))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Fields<'a>, TermError> {
        self.fields(None)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Fields<'a>, TermError> {
        self.fields(None)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Fields<'a>, TermError> {
        self.fields(Some(variant))
    }
}

/// A list or tuple under construction.
struct Items<'a> {
    items: Vec<Term>,
    /// The items of a list while all of them are `u8`, so that it may become a byte string. At most one of `items` and
    /// `bytes` is non-empty.
    bytes: Vec<u8>,
    tuple: bool,
    inner: Serializer<'a>,
}

impl Items<'_> {
    /// Appends an item. If compaction is on, a list collects its items in `bytes` until one is not a `u8`.
    fn push<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
        let may_be_byte_string = !self.tuple && self.items.is_empty();
        let compaction = if may_be_byte_string { self.inner.compaction } else { None };
        if let Some(compaction) = compaction {
            compaction.saw_byte.set(false);
        }
        let term = value.serialize(self.inner)?;
        let is_byte = compaction.is_some_and(|compaction| compaction.saw_byte.get());
        if is_byte && let Some(byte) = term.as_int().and_then(|int| u8::try_from(int).ok()) {
            self.bytes.push(byte);
        } else {
            self.expand_bytes();
            self.items.push(term);
        }
        Ok(())
    }

    /// Moves the collected bytes to `items` as integers, because the list will not become a byte string.
    fn expand_bytes(&mut self) {
        self.items.extend(self.bytes.drain(..).map(|byte| Term::Int(byte.into())));
    }

    fn finish(mut self) -> Result<Term, TermError> {
        if self.bytes.len() >= MIN_BYTE_STRING
            && let Some(compaction) = self.inner.compaction
        {
            compaction.is_applied.set(true);
            return Ok(Term::Bytes(self.bytes.into()));
        }
        self.expand_bytes();
        Ok(if self.tuple { Term::Tuple(self.items) } else { Term::List(self.items) })
    }
}

macro_rules! items {
    ($($name:ident: $push:ident),*) => {
        $(impl ser::$name for Items<'_> {
            type Ok = Term;
            type Error = TermError;
            fn $push<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
                self.push(value)
            }
            fn end(self) -> Result<Term, TermError> {
                self.finish()
            }
        })*
    };
}

items! {
    SerializeSeq: serialize_element,
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field
}

/// A map, struct or struct variant under construction.
struct Fields<'a> {
    map: BTreeMap<Term, Term>,
    key: Option<Term>,
    variant: Option<&'static str>,
    inner: Serializer<'a>,
}

impl Fields<'_> {
    fn insert(&mut self, key: Term, value: Term) -> Result<(), TermError> {
        if self.map.contains_key(&key) {
            return Err(TermError::DuplicateKey { key: key.to_string() });
        }
        self.map.insert(key, value);
        Ok(())
    }

    fn finish(self) -> Result<Term, TermError> {
        let map = Term::Map(self.map);
        Ok(match self.variant {
            Some(variant) => Term::Tuple(vec![variant.into(), map]),
            None => map,
        })
    }
}

impl ser::SerializeMap for Fields<'_> {
    type Ok = Term;
    type Error = TermError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), TermError> {
        self.key = Some(key.serialize(self.inner)?);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
        let Some(key) = self.key.take() else {
            return Err(TermError::Custom("map value was serialized before its key".into()));
        };
        let value = value.serialize(self.inner)?;
        self.insert(key, value)
    }

    fn end(self) -> Result<Term, TermError> {
        self.finish()
    }
}

macro_rules! fields {
    ($($name:ident),*) => {
        $(impl ser::$name for Fields<'_> {
            type Ok = Term;
            type Error = TermError;
            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                key: &'static str,
                value: &T,
            ) -> Result<(), TermError> {
                let value = value.serialize(self.inner)?;
                self.insert(key.into(), value)
            }
            fn end(self) -> Result<Term, TermError> {
                self.finish()
            }
        })*
    };
}

fields! { SerializeStruct, SerializeStructVariant }
