//! A fingerprint of a value's structure, which tells whether it was read back as the same variant of its type.
//!
//! The fingerprint covers the kind of every part in serde's data model, and the names of types, variants and fields. It
//! leaves out numbers and text, which both terms and MessagePack preserve, and the order of a sequence or map, which
//! differs between equal hash tables.

use serde::ser::{self, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::term::is_hash_table;
use crate::cache::{MAX_TERM_DEPTH, TermError};

/// The recursion limit, which is that of the conversion to a term.
pub(super) const MAX_DEPTH: usize = 2 * MAX_TERM_DEPTH;

const UNORDERED: &str = "this key must be stored as MessagePack, which would keep the arbitrary order of its `HashSet` or \
                         `HashMap`; use a `BTreeSet` or a `BTreeMap`";

type Outcome = Result<u64, TermError>;

/// Returns the fingerprint of `value`.
pub(super) fn shape<T: Serialize + ?Sized>(value: &T) -> Outcome {
    value.serialize(Shape { depth_left: MAX_DEPTH, needs_order: false })
}

/// Like [`shape`], but fails if equal values may be serialized in different orders.
pub(super) fn ordered_shape<T: Serialize + ?Sized>(value: &T) -> Outcome {
    value.serialize(Shape { depth_left: MAX_DEPTH, needs_order: true })
}

fn mix(label: &str, seed: u64) -> u64 {
    xxh3_64_with_seed(label.as_bytes(), seed)
}

/// The serializer that computes a fingerprint.
#[derive(Clone, Copy)]
struct Shape {
    /// The remaining recursion budget.
    depth_left: usize,
    needs_order: bool,
}

impl Shape {
    /// Begins the fingerprint of a compound value, one level deeper, from its kind and its type and variant names.
    fn open(self, kind: &str, name: &str, variant: &str) -> Result<Parts, TermError> {
        let depth_left = self.depth_left.checked_sub(1).ok_or(TermError::TooDeep { max: MAX_TERM_DEPTH })?;
        let inner = Self { depth_left, ..self };
        Ok(Parts { sum: mix(kind, mix(name, mix(variant, 0))), label: 0, inner })
    }

    /// Returns the items of a collection, unless their order is arbitrary and must not be.
    fn in_order<I: IntoIterator>(self, collection: I) -> Result<I::IntoIter, TermError> {
        let items = collection.into_iter();
        if self.needs_order && is_hash_table::<I>() && items.size_hint().0 > 1 {
            return Err(TermError::Custom(UNORDERED.into()));
        }
        Ok(items)
    }

    /// Returns the fingerprint of a value with a single part: a `Some` or a newtype.
    fn wrap<T: Serialize + ?Sized>(self, kind: &str, name: &str, variant: &str, value: &T) -> Outcome {
        let mut parts = self.open(kind, name, variant)?;
        parts.add(value)?;
        Ok(parts.sum)
    }
}

macro_rules! leaves {
    ($($method:ident: $type:ty),*) => {
        $(fn $method(self, _: $type) -> Outcome {
            Ok(mix(stringify!($type), 0))
        })*
    };
}

impl ser::Serializer for Shape {
    type Ok = u64;
    type Error = TermError;
    type SerializeSeq = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeMap = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    leaves! {
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_f32: f32, serialize_f64: f64, serialize_bool: bool, serialize_char: char,
        serialize_str: &str, serialize_bytes: &[u8]
    }

    fn serialize_none(self) -> Outcome {
        Ok(mix("none", 0))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Outcome {
        self.wrap("some", "", "", value)
    }

    fn serialize_unit(self) -> Outcome {
        Ok(mix("unit", 0))
    }

    fn serialize_unit_struct(self, name: &'static str) -> Outcome {
        Ok(mix("unit", mix(name, 0)))
    }

    fn serialize_unit_variant(self, name: &'static str, _: u32, variant: &'static str) -> Outcome {
        Ok(mix("unit", mix(name, mix(variant, 0))))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &'static str, value: &T) -> Outcome {
        self.wrap("newtype", name, "", value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Outcome {
        self.wrap("newtype", name, variant, value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts, TermError> {
        self.open("seq", "", "")
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Outcome {
        let mut parts = self.serialize_seq(None)?;
        for item in self.in_order(items)? {
            parts.add(&item)?;
        }
        Ok(parts.sum)
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts, TermError> {
        self.open("tuple", "", "")
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts, TermError> {
        self.open("tuple", name, "")
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts, TermError> {
        self.open("tuple", name, variant)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts, TermError> {
        self.open("map", "", "")
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(self, entries: I) -> Outcome {
        let mut parts = self.serialize_map(None)?;
        for (key, value) in self.in_order(entries)? {
            ser::SerializeMap::serialize_entry(&mut parts, &key, &value)?;
        }
        Ok(parts.sum)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts, TermError> {
        self.open("struct", name, "")
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts, TermError> {
        self.open("struct", name, variant)
    }
}

/// The fingerprint of a compound value under construction: a sum over its labelled parts.
struct Parts {
    sum: u64,
    /// The position, the field name or the key of the next part.
    label: u64,
    inner: Shape,
}

impl Parts {
    /// Adds a part's fingerprint, hashed with the current label. Addition makes the order of equally labelled parts
    /// irrelevant.
    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
        let part = value.serialize(self.inner)?;
        self.sum = self.sum.wrapping_add(xxh3_64_with_seed(&part.to_le_bytes(), self.label));
        Ok(())
    }
}

/// Implements a trait for unnamed parts. A `$step` of 0 ignores their order.
macro_rules! items {
    ($($name:ident: $method:ident, $step:literal;)*) => {
        $(impl ser::$name for Parts {
            type Ok = u64;
            type Error = TermError;
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
                self.label = self.label.wrapping_add($step);
                self.add(value)
            }
            fn end(self) -> Outcome {
                Ok(self.sum)
            }
        })*
    };
}

items! {
    SerializeSeq: serialize_element, 0;
    SerializeTuple: serialize_element, 1;
    SerializeTupleStruct: serialize_field, 1;
    SerializeTupleVariant: serialize_field, 1;
}

macro_rules! fields {
    ($($name:ident),*) => {
        $(impl ser::$name for Parts {
            type Ok = u64;
            type Error = TermError;
            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                key: &'static str,
                value: &T,
            ) -> Result<(), TermError> {
                self.label = mix(key, 0);
                self.add(value)
            }
            fn end(self) -> Outcome {
                Ok(self.sum)
            }
        })*
    };
}

fields! { SerializeStruct, SerializeStructVariant }

impl ser::SerializeMap for Parts {
    type Ok = u64;
    type Error = TermError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), TermError> {
        self.label = key.serialize(self.inner)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
        self.add(value)
    }

    fn end(self) -> Outcome {
        Ok(self.sum)
    }
}
