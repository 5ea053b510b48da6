//! An optional last field, which extends an encoding. A record that was stored without it still decodes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// `None` encodes to no bytes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Trailer<T>(pub(crate) Option<T>);

impl<T> Default for Trailer<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Serialize> Serialize for Trailer<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(value) => value.serialize(serializer),
            None => serializer.serialize_unit(),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Trailer<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(T::deserialize(deserializer).ok()))
    }
}
