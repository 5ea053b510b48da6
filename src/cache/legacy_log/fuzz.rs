//! The fuzz target for the stored records and the results of a log; see [`crate::testing::fuzz`].

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::edit::Removal;
use super::merge::pin;
use super::{Action, Head, LogPage, Moved, Slot, Stored, decode, encode};
use crate::cache::term::{Record, Term};

/// Fuzzes the decoders of a log's commands, records and results, with their optional trailers.
///
/// The input is one value. It must survive a round trip as each type that accepts it, and a merge must be able
/// to keep it under any key.
pub fn history_record(input: &[u8]) -> bool {
    let value = Term::Bytes(Bytes::copy_from_slice(input));
    let log = Bytes::from_static(b"g");
    let slots = [Slot::Message { epoch: 1, slot: 2 }, Slot::Writer(3), Slot::Head(None)];
    for key in slots.iter().map(|slot| slot.key(&log)).chain([value.clone()]) {
        drop(pin(&Record::new([key, value.clone()]).with_deadline(Some(Duration::ZERO))));
    }
    let types = [
        survives::<Head>,
        survives::<Stored>,
        survives::<LogPage>,
        survives::<Moved>,
        survives::<Removal>,
        survives::<Action>,
    ];
    types.iter().filter(|survives| survives(&value)).count() > 0
}

/// Returns `false` if `value` is not a `T`.
fn survives<T: Serialize + DeserializeOwned>(value: &Term) -> bool {
    let Some(encoded) = decode::<T>(value).as_ref().map(encode) else { return false };
    assert_eq!(
        decode::<T>(&encoded).as_ref().map(encode),
        Some(encoded),
        "a value must survive a round trip"
    );
    true
}
