//! [`Group`], the name of a group.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use super::NameError;

/// The name of a group: opaque bytes, compared bytewise, with no normalisation and no special meaning for
/// NUL.
///
/// The scope limits the length (`Config::max_group_len`), and calls that store a name check it. Cloning does
/// not copy the bytes.
///
/// ```
/// use muster_router::Group;
/// assert_eq!(Group::from("room:1"), Group::from(b"room:1".as_slice()));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Group(Name);

/// A callback that is given several sorted sequences of groups, one per call. It may stop reading a sequence early.
pub(crate) type VisitGroups<'a> = dyn FnMut(&mut dyn Iterator<Item = &Group>) + 'a;

/// The longest name that is stored inline. A `Group` then takes 24 bytes.
const MAX_INLINE: usize = 22;

/// The storage of a name's bytes. Most names are short. Inline, they cost no allocation when decoded and no cache miss
/// when compared.
///
/// Invariant: each name has one representation. It is inline if it fits, and padded with zeros.
#[derive(Clone, PartialEq, Eq)]
enum Name {
    Inline { len: u8, bytes: [u8; MAX_INLINE] },
    Shared(Arc<[u8]>),
}

impl Group {
    /// Returns the memory of a name that is not stored inline.
    #[cfg(feature = "cache")]
    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Name::Inline { .. } => 0,
            Name::Shared(name) => 2 * size_of::<usize>() + name.len(),
        }
    }

    /// Returns the name's bytes, which need not be UTF-8.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Name::Inline { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
            Name::Shared(name) => name,
        }
    }

    /// Returns the name as text, or `None` if it is not UTF-8. Unlike `Display`, this escapes nothing.
    pub fn as_str(&self) -> Option<&str> {
        std::str::from_utf8(self.as_bytes()).ok()
    }

    /// Checks that the name is 1 to `max` bytes long.
    ///
    /// # Errors
    /// [`NameError::GroupLength`] if the name is empty or too long.
    pub fn check(&self, max: usize) -> Result<(), NameError> {
        if self.as_bytes().is_empty() || self.as_bytes().len() > max {
            return Err(NameError::GroupLength { given: self.as_bytes().len(), max });
        }
        Ok(())
    }
}

impl<T: AsRef<[u8]> + ?Sized> From<&T> for Group {
    fn from(name: &T) -> Self {
        let name = name.as_ref();
        let mut bytes = [0; MAX_INLINE];
        let Some(start) = bytes.get_mut(..name.len()) else { return Self(Name::Shared(name.into())) };
        start.copy_from_slice(name);
        Self(Name::Inline { len: name.len() as u8, bytes })
    }
}

impl From<String> for Group {
    fn from(name: String) -> Self {
        Self::from(&name)
    }
}

impl From<Vec<u8>> for Group {
    fn from(name: Vec<u8>) -> Self {
        Self::from(&name)
    }
}

impl From<bytes::Bytes> for Group {
    fn from(name: bytes::Bytes) -> Self {
        Self::from(&name)
    }
}

// The order and the hash are those of the bytes, as `Borrow` requires.

impl Ord for Group {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for Group {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Group {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl Borrow<[u8]> for Group {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl AsRef<[u8]> for Group {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Serialize for Group {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for Group {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> serde::de::Visitor<'de> for Visitor {
            type Value = Group;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the bytes of a group name")
            }
            fn visit_bytes<E: serde::de::Error>(self, name: &[u8]) -> Result<Group, E> {
                Ok(Group::from(name))
            }
            // JSON has no bytes, and writes them as an array of numbers.
            fn visit_seq<A: serde::de::SeqAccess<'de>>(self, bytes: A) -> Result<Group, A::Error> {
                Vec::<u8>::deserialize(serde::de::value::SeqAccessDeserializer::new(bytes)).map(Group::from)
            }
            fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Group, E> {
                Ok(Group::from(name))
            }
        }
        deserializer.deserialize_bytes(Visitor)
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.as_bytes().escape_ascii(), f)
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_bytes().escape_ascii().to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        // Zeros are frequent, because they are also the padding of an inline name.
        #[test]
        fn a_group_compares_and_hashes_like_its_bytes(
            a in prop::collection::vec(0u8..2, 0..2 * MAX_INLINE),
            cut in 0..2 * MAX_INLINE,
        ) {
            let b = &a[..cut.min(a.len())];
            let (first, second) = (Group::from(&a), Group::from(b));
            prop_assert_eq!((first.as_bytes(), second.as_bytes()), (&a[..], b));
            prop_assert_eq!((first == second, first.cmp(&second)), (a == b, a[..].cmp(b)));
            let hasher = std::hash::RandomState::new();
            prop_assert_eq!(hasher.hash_one(&first), hasher.hash_one(&a[..]));
        }
    }
}
