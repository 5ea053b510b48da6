//! Option values as people, templates and environment variables write them.
//!
//! These are the `serde` adapters for the fields of all option types; [`Config`](super::Config) documents the
//! accepted forms. They affect only deserialization, and binary formats keep their plain encoding.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use serde::de::{self, Deserialize, Deserializer, MapAccess, Unexpected, Visitor};

/// Removes surrounding whitespace and byte order marks.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Warns about a name with invisible padding, such as the newline of a file. The name is not trimmed, because
/// running peers know it by its exact bytes.
pub(crate) fn warn_if_padded(option: &str, name: &str) {
    if trim(name) != name {
        tracing::warn!(
            "the {option} name {name:?} begins or ends with whitespace, which is part of the name"
        );
    }
}

/// Deserializes a count: `3` or `"3"`.
pub(crate) fn number<'de, D: Deserializer<'de>, T: Unsigned>(deserializer: D) -> Result<T, D::Error> {
    Quantity::new(parse_number, "a whole number such as 3 or \"3\"").read(deserializer)
}

/// Deserializes a size in bytes: a count, or a string such as `"64MiB"`.
pub(crate) fn bytes<'de, D: Deserializer<'de>, T: Unsigned>(deserializer: D) -> Result<T, D::Error> {
    Quantity::new(parse_bytes, "a number of bytes or a size such as \"64MiB\"").read(deserializer)
}

/// Deserializes a rate in bytes per second: a size, optionally followed by `/s`.
#[cfg(feature = "cache")]
pub(crate) fn rate<'de, D: Deserializer<'de>, T: Unsigned>(deserializer: D) -> Result<T, D::Error> {
    // "Mb/s" means bits, so the unit must end in a capital B
    let parse =
        |text: &str| parse_bytes(text.strip_suffix("/s").filter(|size| size.ends_with('B')).unwrap_or(text));
    Quantity::new(parse, "bytes per second, such as \"64MiB/s\"").read(deserializer)
}

/// Deserializes an optional count. A string that is empty, `"none"` or `"null"` means `None`.
#[cfg(feature = "cache")]
pub(crate) fn optional_number<'de, D: Deserializer<'de>, T: Unsigned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Quantity::new(parse_number, "a whole number such as 3 or \"3\", or none").read_optional(deserializer)
}

/// Deserializes an optional size in bytes, as [`bytes()`] and [`optional_number`] do.
#[cfg(feature = "cache")]
pub(crate) fn optional_bytes<'de, D: Deserializer<'de>, T: Unsigned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Quantity::new(parse_bytes, "a size such as \"64MiB\", or none").read_optional(deserializer)
}

/// The integer type of an option.
pub(crate) trait Unsigned: TryFrom<u64> + de::DeserializeOwned {}
impl<T: TryFrom<u64> + de::DeserializeOwned> Unsigned for T {}

fn parse_number(text: &str) -> Option<u64> {
    text.replace('_', "").parse().ok()
}

fn parse_bytes(text: &str) -> Option<u64> {
    // `ByteSize` saturates on overflow
    let size = || text.parse::<bytesize::ByteSize>().ok().map(|size| size.0).filter(|size| *size < u64::MAX);
    parse_number(text).or_else(size)
}

/// Reads a `T` from a number, or from a string by means of `parse`.
struct Quantity<T> {
    parse: fn(&str) -> Option<u64>,
    expected: &'static str,
    output: PhantomData<T>,
}

impl<T: Unsigned> Quantity<T> {
    fn new(parse: fn(&str) -> Option<u64>, expected: &'static str) -> Self {
        Self { parse, expected, output: PhantomData }
    }

    fn read<'de, D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_any(self),
            false => T::deserialize(deserializer),
        }
    }

    #[cfg(feature = "cache")]
    fn read_optional<'de, D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<T>, D::Error> {
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_option(optional::Optional(self)),
            false => Option::deserialize(deserializer),
        }
    }

    fn convert<E: de::Error>(&self, value: Option<u64>, given: Unexpected<'_>) -> Result<T, E> {
        let value = value.ok_or_else(|| E::invalid_value(given, self))?;
        T::try_from(value).map_err(|_| E::custom(format_args!("invalid value: {given} is too large")))
    }
}

impl<'de, T: Unsigned> Visitor<'de> for Quantity<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<T, E> {
        self.convert(Some(value), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<T, E> {
        self.convert(value.try_into().ok(), Unexpected::Signed(value))
    }

    /// Accepts whole numbers, which Helm and JavaScript write as `1.048576e+06` or `3.0`.
    fn visit_f64<E: de::Error>(self, value: f64) -> Result<T, E> {
        let exact = value.fract() == 0.0 && (0.0..=(1u64 << f64::MANTISSA_DIGITS) as f64).contains(&value);
        self.convert(exact.then_some(value as u64), Unexpected::Float(value))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        self.convert((self.parse)(trim(text)), Unexpected::Str(text))
    }

    /// Accepts a scalar that the format wraps in a map, as XML does with `$text`.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<T, A::Error> {
        match map.next_entry::<String, String>() {
            Ok(Some((key, text))) if key.starts_with('$') && map.next_key::<String>()?.is_none() => {
                self.visit_str(&text)
            }
            _ => Err(de::Error::invalid_type(Unexpected::Map, &self)),
        }
    }
}

#[cfg(feature = "cache")]
mod optional {
    use super::*;

    /// Reads a [`Quantity`] or its absence.
    pub(super) struct Optional<T>(pub(super) Quantity<T>);

    impl<'de, T: Unsigned> Visitor<'de> for Optional<T> {
        type Value = Option<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0.expected)
        }

        fn visit_none<E: de::Error>(self) -> Result<Option<T>, E> {
            Ok(None)
        }

        fn visit_unit<E: de::Error>(self) -> Result<Option<T>, E> {
            Ok(None)
        }

        fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<T>, D::Error> {
            deserializer.deserialize_any(self)
        }

        fn visit_u64<E: de::Error>(self, value: u64) -> Result<Option<T>, E> {
            self.0.visit_u64(value).map(Some)
        }

        fn visit_i64<E: de::Error>(self, value: i64) -> Result<Option<T>, E> {
            self.0.visit_i64(value).map(Some)
        }

        fn visit_f64<E: de::Error>(self, value: f64) -> Result<Option<T>, E> {
            self.0.visit_f64(value).map(Some)
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Option<T>, E> {
            let absent = ["", "none", "null"].iter().any(|word| trim(text).eq_ignore_ascii_case(word));
            if absent { Ok(None) } else { self.0.visit_str(text).map(Some) }
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Option<T>, A::Error> {
            self.0.visit_map(map).map(Some)
        }
    }
}

/// A duration with a unit. A bare number is refused, because it could mean seconds or milliseconds.
struct Timespan(Duration);

impl<'de> Deserialize<'de> for Timespan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;

        impl Visitor<'_> for Text {
            type Value = Timespan;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a duration with a unit, such as \"30s\" or \"250ms\"")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Timespan, E> {
                use humantime_serde::re::humantime::parse_duration;
                let parsed =
                    parse_duration(trim(text)).or_else(|_| parse_duration(&trim(text).to_lowercase()));
                parsed.map(Timespan).map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
            }
        }

        deserializer.deserialize_str(Text)
    }
}

/// The `serde(with)` adapter for a `Duration`.
pub(crate) mod duration {
    pub(crate) use humantime_serde::serialize;

    use super::*;

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        Timespan::deserialize(deserializer).map(|span| span.0)
    }
}

/// The `serde(with)` adapter for an `Option<Duration>`.
pub(crate) mod optional_duration {
    pub(crate) use humantime_serde::serialize;

    use super::*;

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        Option::<Timespan>::deserialize(deserializer).map(|span| span.map(|span| span.0))
    }
}
