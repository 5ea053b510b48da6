//! An optional last field, which extends an encoding that release 0.1.1 also reads and writes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// `None` encodes to no bytes. Release 0.1.1 ignores the bytes that follow the fields which it knows.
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
