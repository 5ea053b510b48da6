//! MessagePack for values of any size, in which a `Vec<u8>` is a byte string if the value's type can read it back.
//!
//! Serde writes a `Vec<u8>` as an array of numbers, which is up to twice as long.

use std::io;

use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::{to_msgpack, write_msgpack, write_msgpack_to};
use super::read_back::ReadBack;
use crate::cache::TermError;

/// The size up to which a value is written plainly.
const SMALL_LEN: usize = 64 << 10;

/// Returns the bytes of a value, and the result of reading them back.
pub(crate) fn to_compact_msgpack<T: Serialize + DeserializeOwned>(
    value: &T,
) -> Result<(Vec<u8>, ReadBack), TermError> {
    let mut small = SmallBuffer(Vec::new());
    if write_msgpack_to(&mut small, value, BytesMode::Normal).is_ok() {
        let read_back = ReadBack::of(value, &small.0);
        return Ok((small.0, read_back));
    }
    if let Ok(mut compact) = write_msgpack(value, BytesMode::ForceIterables) {
        compact.shrink_to_fit();
        if ReadBack::of(value, &compact) == ReadBack::Same {
            return Ok((compact, ReadBack::Same));
        }
    }
    let plain = to_msgpack(value)?;
    let read_back = ReadBack::of(value, &plain);
    Ok((plain, read_back))
}

/// A writer that fails beyond [`SMALL_LEN`].
struct SmallBuffer(Vec<u8>);

impl io::Write for SmallBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > SMALL_LEN {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
