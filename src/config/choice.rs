//! Options with a fixed set of values, whose names may be written in any case style.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, EnumAccess, Unexpected, VariantAccess, Visitor};

/// The variants of an enum without fields, in declaration order, and their snake-case names.
#[derive(Clone, Copy)]
pub(crate) struct Choice<T: 'static> {
    pub(crate) names: &'static [&'static str],
    pub(crate) variants: &'static [T],
}

impl<T: Copy> Choice<T> {
    /// Finds a variant by name, ignoring case and separators: `ordered_set`, `OrderedSet`, `ordered-set`.
    pub(crate) fn find(self, given: &str) -> Option<T> {
        let letters = |name: &str| super::input::trim(name).replace(['_', '-', ' '], "").to_ascii_lowercase();
        let given = letters(given);
        let index = self.names.iter().position(|name| letters(name) == given)?;
        self.variants.get(index).copied()
    }

    /// Deserializes the enum `name` as the derived implementation does, so that its wire encoding is the
    /// same, but matches names with [`Choice::find`].
    pub(crate) fn read<'de, D: Deserializer<'de>>(
        self,
        name: &'static str,
        deserializer: D,
    ) -> Result<T, D::Error> {
        deserializer.deserialize_enum(name, self.names, self)
    }
}

impl<'de, T: Copy> DeserializeSeed<'de> for Choice<T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_identifier(self)
    }
}

impl<'de, T: Copy> Visitor<'de> for Choice<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "one of {}", self.names.join(", "))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<T, A::Error> {
        let (variant, fields) = data.variant_seed(self)?;
        fields.unit_variant().map(|()| variant)
    }

    fn visit_u64<E: de::Error>(self, index: u64) -> Result<T, E> {
        let variant = usize::try_from(index).ok().and_then(|index| self.variants.get(index));
        variant.copied().ok_or_else(|| E::invalid_value(Unexpected::Unsigned(index), &self))
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<T, E> {
        self.find(name).ok_or_else(|| E::unknown_variant(name, self.names))
    }

    fn visit_bytes<E: de::Error>(self, name: &[u8]) -> Result<T, E> {
        self.visit_str(&String::from_utf8_lossy(name))
    }
}
