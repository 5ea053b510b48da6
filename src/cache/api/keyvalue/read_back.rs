//! Tells whether a value's type reads its MessagePack as the same value.
//!
//! MessagePack has one `nil` for `None` and `Some(None)`, and no name for an untagged variant. Only reading a value
//! back shows whether that matters.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::{CHANGED, read_msgpack};
use super::shape::shape;
use crate::cache::term::de::Reading;
use crate::cache::{TermError, to_term};
use crate::runtime::panics::catch;

/// The result of reading a value back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadBack {
    /// It is the same value, apart from what its type discards in any format, as with `skip_deserializing`.
    Same,
    /// It is another value, and no reader would notice.
    Changed,
    /// The type's serde code fails or panics. A reader reports that, unless its release of the type can read the bytes.
    Failed,
}

impl ReadBack {
    /// Reads `bytes`, which were written from `value`.
    pub(crate) fn of<T: Serialize + DeserializeOwned>(value: &T, bytes: &[u8]) -> Self {
        match catch(|| is_same(value, bytes)) {
            Ok(Ok(true)) => Self::Same,
            Ok(Ok(false)) => Self::Changed,
            Ok(Err(_)) | Err(_) => Self::Failed,
        }
    }

    /// Returns a description of the change, if there is one.
    pub(crate) fn check(self) -> Result<(), &'static str> {
        match self {
            Self::Changed => Err(CHANGED),
            Self::Same | Self::Failed => Ok(()),
        }
    }
}

fn is_same<T: Serialize + DeserializeOwned>(value: &T, bytes: &[u8]) -> Result<bool, TermError> {
    let (copy, is_ambiguous) = read_msgpack::<T>(bytes)?;
    if !is_ambiguous {
        return Ok(true);
    }
    let read_back = shape(&copy)?;
    drop(copy);
    Ok(read_back == shape(value)? || is_changed_by_type(value, read_back))
}

/// True if the type itself turns `value` into one with the shape `read_back`: its term is read in the same way, and
/// not because of an ambiguous variant.
fn is_changed_by_type<T: Serialize + DeserializeOwned>(value: &T, read_back: u64) -> bool {
    let reading = Reading::default();
    let Ok(copy) = to_term(value).and_then(|term| reading.read::<T>(&term)) else { return false };
    let is_explained = reading.ignored.get() || !reading.guessed.get();
    is_explained && shape(&copy).is_ok_and(|shape| shape == read_back)
}
