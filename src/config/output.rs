//! The `serde` adapters that write unset options, and values which TOML or JSON cannot hold. Binary formats keep their
//! plain encoding.

use std::time::Duration;

use serde::{Serialize, Serializer};

/// Implements `Serialize` for options of which one can be unset. Text formats then leave that one out, so that a saved
/// file follows the default. A derived implementation would skip it in binary formats too, which cannot read that back.
///
/// The fields are listed in their order, each with an optional function that gives the value to write.
macro_rules! serialize_options {
    ($type:ident { $($field:ident $(: $adapt:path)?),* $(,)? }, unset: $unset:ident $(, skip: $($skipped:ident),*)?) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeStruct;
                // Destructuring without `..` makes a newly added field a compile error here.
                let Self { $($field,)* $($($skipped: _,)*)? } = self;
                let is_left_out = self.$unset.is_none() && serializer.is_human_readable();
                let count = [$(stringify!($field)),*].len() - usize::from(is_left_out);
                let mut fields = serializer.serialize_struct(stringify!($type), count)?;
                $(
                    if !is_left_out || stringify!($field) != stringify!($unset) {
                        fields.serialize_field(stringify!($field), &$($adapt)?($field))?;
                    }
                )*
                fields.end()
            }
        }
    };
}
pub(crate) use serialize_options;

/// Wraps a duration, or an optional one, so that it is written with its unit.
pub(crate) fn duration<T>(value: &T) -> humantime_serde::Serde<&T> {
    value.into()
}

/// Returns a count that may be unset. Binary formats have 0 for that.
pub(super) fn number_or_zero(count: &Option<usize>) -> usize {
    count.unwrap_or(0)
}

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
