//! The `serde` adapters that write option values which TOML or JSON cannot hold. Binary formats keep their plain
//! encoding.

use std::time::Duration;

use serde::{Serialize, Serializer};

/// Serializes a count or size without an upper limit. A value that a float cannot hold exactly, such as `usize::MAX`
/// for "unlimited", becomes a string of digits: TOML's integers are signed, and many JSON tools round.
pub(crate) fn unbounded<S: Serializer>(value: &usize, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() && *value as u64 > 1 << f64::MANTISSA_DIGITS {
        return serializer.collect_str(value);
    }
    value.serialize(serializer)
}

/// Serializes an optional duration whose default is not `None`, and writes `None` as `"none"` in text formats. TOML
/// would leave a `None` out, so it would read back as the default.
pub(crate) fn duration_or_none<S: Serializer>(
    value: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match value {
        None if serializer.is_human_readable() => serializer.serialize_some("none"),
        _ => super::input::optional_duration::serialize(value, serializer),
    }
}
