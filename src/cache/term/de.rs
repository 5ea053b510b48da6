//! A serde `Deserializer` that reads from a borrowed [`Term`]. Its recursion is bounded by
//! [`MAX_VALUE_DEPTH`].

use std::cell::Cell;
use std::collections::btree_map;
use std::fmt::Display;
use std::slice;

use serde::de::value::{SeqAccessDeserializer, SeqDeserializer};
use serde::de::{
    self, Deserialize, DeserializeSeed, EnumAccess, IntoDeserializer, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use super::ser::{MAX_VALUE_DEPTH, is_wrapped_nil};
use super::{MAX_TERM_DEPTH, Term, TermError, codec};

/// Converts a [`Term`] into a deserializable value, which may borrow strings and bytes from the term.
///
/// The [`term` module](crate::cache::term#conversion-from-rust-values) lists how terms map to Rust types.
///
/// # Errors
/// * [`TermError::Custom`] if the term does not have the shape that `T` expects.
/// * [`TermError::TooDeep`] if deserialization exceeds the recursion limit.
///
/// # Examples
/// ```
/// use muster_router::cache::{from_term, Term};
/// let (name, age): (&str, Option<u8>) = from_term(&Term::from(("Ada", 36)))?;
/// # Ok::<(), muster_router::cache::TermError>(())
/// ```
pub fn from_term<'de, T: Deserialize<'de>>(term: &'de Term) -> Result<T, TermError> {
    T::deserialize(TermDeserializer { term, context: Context { depth_left: MAX_VALUE_DEPTH, reading: None } })
}

/// The options and the observations of one deserialization. `KeyValue` uses them to find out whether a key or value
/// would be read back unchanged from its term.
#[derive(Debug, Default)]
pub(in crate::cache) struct Reading {
    /// A tuple that starts with a string may be a plain tuple or an enum variant, so it is ambiguous to a type that
    /// calls `deserialize_any`. Bit `n` presents the `n`-th such tuple as an enum, and the highest bit also all later
    /// ones.
    pub(in crate::cache) as_enums: u8,
    /// The number of ambiguous tuples so far.
    pub(in crate::cache) ambiguous: Cell<u32>,
    /// Set if the type called `deserialize_any`, as untagged enums do, so that the term decided which kind of value was
    /// read. Only then can a term be mistaken for another value.
    pub(in crate::cache) guessed: Cell<bool>,
    /// Set if the type called `deserialize_any` on a byte string.
    pub(in crate::cache) guessed_bytes: Cell<bool>,
    /// Set if the type discarded a part of the term.
    pub(in crate::cache) ignored: Cell<bool>,
}

impl Reading {
    /// Counts one more ambiguous tuple, and returns `true` if `as_enums` says to present it as an enum.
    fn next_is_enum(&self) -> bool {
        let index = self.ambiguous.get();
        self.ambiguous.set(index.saturating_add(1));
        (self.as_enums >> index.min(u8::BITS - 1)) & 1 == 1
    }

    /// Like [`from_term`], but applies `as_enums` and records the observations in `self`.
    pub(in crate::cache) fn read<'de, T: Deserialize<'de>>(
        &'de self,
        term: &'de Term,
    ) -> Result<T, TermError> {
        let context = Context { depth_left: MAX_VALUE_DEPTH, reading: Some(self) };
        T::deserialize(TermDeserializer { term, context })
    }
}

impl de::Error for TermError {
    fn custom<T: Display>(message: T) -> Self {
        TermError::Custom(message.to_string())
    }
}

#[derive(Clone, Copy)]
struct Context<'de> {
    /// The remaining recursion budget. Options and newtypes recurse without descending into the term, so a
    /// recursive type could otherwise loop forever on a single term.
    depth_left: usize,
    reading: Option<&'de Reading>,
}

#[derive(Clone, Copy)]
struct TermDeserializer<'de> {
    term: &'de Term,
    context: Context<'de>,
}

impl<'de> TermDeserializer<'de> {
    fn deeper(mut self) -> Result<Self, TermError> {
        let depth_left = self.context.depth_left.checked_sub(1);
        self.context.depth_left = depth_left.ok_or(TermError::TooDeep { max: MAX_TERM_DEPTH })?;
        Ok(self)
    }

    fn items(self, items: &'de [Term]) -> Result<Items<'de>, TermError> {
        Ok(Items { items: items.iter(), context: self.deeper()?.context })
    }

    fn mismatch<T>(self, expected: &str) -> Result<T, TermError> {
        Err(TermError::Custom(format!("expected {expected}, found {}", self.term.kind())))
    }

    /// Passes the term to the method of `visitor` for its kind.
    fn visit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TermError> {
        match self.term {
            Term::Nil => visitor.visit_unit(),
            Term::Bool(value) => visitor.visit_bool(*value),
            Term::Int(int) => visitor.visit_i64(*int),
            Term::Float(float) => visitor.visit_f64(*float),
            Term::Str(text) => visitor.visit_borrowed_str(text),
            Term::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Term::List(items) | Term::Tuple(items) => {
                let mut items = self.items(items)?;
                let value = visitor.visit_seq(&mut items)?;
                items.end().map(|()| value)
            }
            Term::Map(map) => {
                let mut pairs = Pairs { pairs: map.iter(), value: None, context: self.deeper()?.context };
                let value = visitor.visit_map(&mut pairs)?;
                match pairs.pairs.len() {
                    0 => Ok(value),
                    more => Err(TermError::Custom(format!("map has {more} more entries than expected"))),
                }
            }
        }
    }
}

/// Implements the methods for which the kind of the term selects the visitor's method.
macro_rules! by_kind {
    ($($method:ident($($hint:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $(_: $hint,)* visitor: V) -> Result<V::Value, TermError> {
            self.visit(visitor)
        })*
    };
}

impl<'de> de::Deserializer<'de> for TermDeserializer<'de> {
    type Error = TermError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TermError> {
        let Some(reading) = self.context.reading else { return self.visit(visitor) };
        reading.guessed.set(true);
        if let Term::Bytes(_) = self.term {
            reading.guessed_bytes.set(true);
        }
        let Term::Tuple(items) = self.term else { return self.visit(visitor) };
        match items.as_slice() {
            [Term::Str(name)] if reading.next_is_enum() => visitor.visit_borrowed_str(name),
            [name @ Term::Str(_), fields @ ..] if !fields.is_empty() && reading.next_is_enum() => visitor
                .visit_map(VariantEntry { variant: Variant { name, fields, whole: self }, done: false }),
            _ => self.visit(visitor),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TermError> {
        match self.term {
            Term::Bytes(bytes) => visitor.visit_seq(SeqDeserializer::new(bytes.iter().copied())),
            _ => self.visit(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TermError> {
        match self.term {
            Term::Nil => visitor.visit_none(),
            Term::Tuple(items) if is_wrapped_nil(self.term) => match items.first() {
                Some(term) => visitor.visit_some(TermDeserializer { term, ..self.deeper()? }),
                None => visitor.visit_none(),
            },
            _ => visitor.visit_some(self.deeper()?),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, TermError> {
        if name == codec::NEWTYPE_NAME {
            let encoding = self.term.encode()?;
            return visitor.visit_newtype_struct(encoding.as_slice().into_deserializer());
        }
        visitor.visit_newtype_struct(self.deeper()?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, TermError> {
        let expected = "a tuple of a variant name and its fields";
        let Term::Tuple(items) = self.term else { return self.mismatch(expected) };
        let Some((name, fields)) = items.split_first() else { return self.mismatch(expected) };
        visitor.visit_enum(Variant { name, fields, whole: self })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TermError> {
        if let Some(reading) = self.context.reading {
            reading.ignored.set(true);
        }
        visitor.visit_unit()
    }

    by_kind! {
        deserialize_bool() deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
        deserialize_i128() deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64()
        deserialize_u128() deserialize_f32() deserialize_f64() deserialize_char() deserialize_str()
        deserialize_string() deserialize_bytes() deserialize_byte_buf() deserialize_unit()
        deserialize_unit_struct(&'static str) deserialize_tuple(usize)
        deserialize_tuple_struct(&'static str, usize) deserialize_map()
        deserialize_struct(&'static str, &'static [&'static str]) deserialize_identifier()
    }
}

/// Sequential access to the elements of a list or tuple.
struct Items<'de> {
    items: slice::Iter<'de, Term>,
    context: Context<'de>,
}

impl Items<'_> {
    fn end(&self) -> Result<(), TermError> {
        match self.items.len() {
            0 => Ok(()),
            more => Err(TermError::Custom(format!("sequence has {more} more elements than expected"))),
        }
    }
}

impl<'de> SeqAccess<'de> for &mut Items<'de> {
    type Error = TermError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, TermError> {
        let context = self.context;
        self.items.next().map(|term| seed.deserialize(TermDeserializer { term, context })).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.items.len())
    }
}

/// Sequential access to the entries of a map.
struct Pairs<'de> {
    pairs: btree_map::Iter<'de, Term, Term>,
    value: Option<&'de Term>,
    context: Context<'de>,
}

impl<'de> MapAccess<'de> for &mut Pairs<'de> {
    type Error = TermError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, TermError> {
        let Some((key, value)) = self.pairs.next() else { return Ok(None) };
        self.value = Some(value);
        seed.deserialize(TermDeserializer { term: key, context: self.context }).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, TermError> {
        let Some(term) = self.value.take() else {
            return Err(TermError::Custom("map value was requested before its key".into()));
        };
        seed.deserialize(TermDeserializer { term, context: self.context })
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.pairs.len())
    }
}

/// An enum value: a tuple split into the variant name and the fields.
struct Variant<'de> {
    name: &'de Term,
    fields: &'de [Term],
    whole: TermDeserializer<'de>,
}

impl<'de> Variant<'de> {
    /// Returns a deserializer for the only field of a newtype or struct variant.
    fn single_field(&self) -> Result<TermDeserializer<'de>, TermError> {
        let [term] = self.fields else {
            return Err(TermError::Custom(format!("expected 1 variant field, found {}", self.fields.len())));
        };
        Ok(TermDeserializer { term, ..self.whole.deeper()? })
    }
}

impl<'de> EnumAccess<'de> for Variant<'de> {
    type Error = TermError;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), TermError> {
        let name = seed.deserialize(TermDeserializer { term: self.name, ..self.whole.deeper()? })?;
        Ok((name, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'de> {
    type Error = TermError;

    fn unit_variant(self) -> Result<(), TermError> {
        match self.fields.len() {
            0 => Ok(()),
            given => Err(TermError::Custom(format!("expected a unit variant, found {given} fields"))),
        }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, TermError> {
        seed.deserialize(self.single_field()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, TermError> {
        let mut items = self.whole.items(self.fields)?;
        let value = visitor.visit_seq(&mut items)?;
        items.end().map(|()| value)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, TermError> {
        self.single_field()?.visit(visitor)
    }
}

/// An enum value as a map from the variant name to the fields, which is how serde buffers one.
struct VariantEntry<'de> {
    variant: Variant<'de>,
    done: bool,
}

impl<'de> MapAccess<'de> for VariantEntry<'de> {
    type Error = TermError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, TermError> {
        if std::mem::replace(&mut self.done, true) {
            return Ok(None);
        }
        seed.deserialize(TermDeserializer { term: self.variant.name, ..self.variant.whole.deeper()? })
            .map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, TermError> {
        match self.variant.fields {
            [_] => seed.deserialize(self.variant.single_field()?),
            fields => seed.deserialize(SeqAccessDeserializer::new(&mut self.variant.whole.items(fields)?)),
        }
    }
}
