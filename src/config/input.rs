//! Option values as people, templates and environment variables write them.
//!
//! These are the `serde` adapters for the fields of all option types; [`Config`](super::Config) documents the
//! accepted forms. They affect only deserialization, and binary formats keep their plain encoding.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use humantime_serde::re::humantime::parse_duration;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Unexpected, Visitor};

/// Removes surrounding whitespace and byte order marks.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Returns whitespace at either end of `name`, or an invisible character anywhere in it.
pub(super) fn find_invisible(name: &str) -> Option<char> {
    let is_invisible = |c: &char| c.is_control() || matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}');
    let ends = [name.chars().next(), name.chars().next_back()];
    let padding = ends.into_iter().flatten().find(|c| c.is_whitespace());
    padding.or_else(|| name.chars().find(is_invisible))
}

/// Warns about a name with padding or another invisible character, such as the line ending of a file. The name is not
/// trimmed, because running peers know it by its exact bytes.
pub(crate) fn warn_if_padded(option: &str, name: &str) {
    if let Some(found) = find_invisible(name) {
        let code = u32::from(found);
        tracing::warn!(
            "the {option} name {name:?} has the invisible character {found:?} (U+{code:04X}), which is part of the name"
        );
    }
}

/// Returns true for the ways to write `None` in formats that have no null: `""`, `"none"` and `"null"`.
fn is_none(text: &str) -> bool {
    ["", "none", "null"].iter().any(|word| trim(text).eq_ignore_ascii_case(word))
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
    // "Mb/s" means bits, so the unit must end in a capital B.
    let parse =
        |text: &str| parse_bytes(text.strip_suffix("/s").filter(|size| size.ends_with('B')).unwrap_or(text));
    Quantity::new(parse, "bytes per second, such as \"64MiB/s\"").read(deserializer)
}

/// Deserializes a count that may be unset. Binary formats have 0 for that.
pub(crate) fn number_or_unset<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<usize>, D::Error> {
    if deserializer.is_human_readable() {
        return optional_number(deserializer);
    }
    let count = usize::deserialize(deserializer)?;
    Ok(if count == 0 { None } else { Some(count) })
}

/// Deserializes an optional count; see [`is_none`].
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

/// Deserializes a switch, which is off if it has no value.
pub(crate) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    if deserializer.is_human_readable() {
        Ok(deserializer.deserialize_option(Switch)?.unwrap_or(false))
    } else {
        bool::deserialize(deserializer)
    }
}

/// Deserializes a switch that may be unset: `true`, or a string such as `"true"`, `"on"` or `"0"`; see [`is_none`].
#[cfg(feature = "cache")]
pub(crate) fn optional_switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    if deserializer.is_human_readable() {
        deserializer.deserialize_option(Switch)
    } else {
        Option::deserialize(deserializer)
    }
}

/// Deserializes an optional label; see [`is_none`].
pub(crate) fn optional_label<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    if deserializer.is_human_readable() {
        deserializer.deserialize_option(Label)
    } else {
        Option::deserialize(deserializer)
    }
}

/// Reads a label, also one that YAML or an environment variable has turned into a number.
struct Label;

impl<'de> Visitor<'de> for Label {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a label such as \"eu-west-1a\", or none")
    }

    fn visit_none<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        Ok(Some(value.to_string()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        Ok(Some(value.to_string()))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        if is_none(text) { Ok(None) } else { Ok(Some(trim(text).to_owned())) }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        visit_wrapped_text(self, map)
    }
}

/// The integer type of an option.
pub(crate) trait Unsigned: TryFrom<u64> + de::DeserializeOwned {}
impl<T: TryFrom<u64> + de::DeserializeOwned> Unsigned for T {}

fn parse_number(text: &str) -> Option<u64> {
    text.replace('_', "").parse().ok()
}

fn parse_bytes(text: &str) -> Option<u64> {
    if let Some(number) = parse_number(text) {
        return Some(number);
    }
    let size = text.parse::<bytesize::ByteSize>().ok()?.0;
    // `ByteSize` saturates on overflow.
    if size == u64::MAX { None } else { Some(size) }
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
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(self)
        } else {
            T::deserialize(deserializer)
        }
    }

    fn read_optional<'de, D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<T>, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_option(optional::Optional(self))
        } else {
            Option::deserialize(deserializer)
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
        let max_exact = (1u64 << f64::MANTISSA_DIGITS) as f64;
        let is_exact = value.fract() == 0.0 && (0.0..=max_exact).contains(&value);
        let whole = if is_exact { Some(value as u64) } else { None };
        self.convert(whole, Unexpected::Float(value))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        self.convert((self.parse)(trim(text)), Unexpected::Str(text))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        visit_wrapped_text(self, map)
    }
}

/// Accepts a scalar that the format wraps in a map, as XML does with `$text`.
fn visit_wrapped_text<'de, V: Visitor<'de>, A: MapAccess<'de>>(
    visitor: V,
    mut map: A,
) -> Result<V::Value, A::Error> {
    match map.next_entry::<String, String>() {
        Ok(Some((key, text))) if key.starts_with('$') && map.next_key::<String>()?.is_none() => {
            visitor.visit_str(&text)
        }
        _ => Err(de::Error::invalid_type(Unexpected::Map, &visitor)),
    }
}

/// Reads a `bool`, also from the words and digits that YAML, INI files and shells use for one.
struct Switch;

impl<'de> Visitor<'de> for Switch {
    type Value = Option<bool>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("true or false, or none")
    }

    fn visit_none<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Some(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        match trim(text).to_ascii_lowercase().as_str() {
            "true" | "t" | "yes" | "y" | "on" | "1" => Ok(Some(true)),
            "false" | "f" | "no" | "n" | "off" | "0" => Ok(Some(false)),
            _ if is_none(text) => Ok(None),
            _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        visit_wrapped_text(self, map)
    }
}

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
            if is_none(text) { Ok(None) } else { self.0.visit_str(text).map(Some) }
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Option<T>, A::Error> {
            self.0.visit_map(map).map(Some)
        }
    }
}

/// Reads a duration with a unit. A bare number is refused, because it could mean seconds or milliseconds.
struct Timespan;

impl Visitor<'_> for Timespan {
    type Value = Duration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration with a unit, such as \"30s\" or \"250ms\"")
    }

    fn visit_str<E: de::Error>(self, given: &str) -> Result<Duration, E> {
        let text = trim(given);
        let exact = parse_duration(text);
        let is_exact = exact.is_ok();
        let duration = exact
            .or_else(|_| parse_duration(&text.to_lowercase()))
            .map_err(|_| E::invalid_value(Unexpected::Str(given), &self))?;
        // humantime reads `M` as months, but "30S" and "2H" suggest minutes.
        let mut units: Vec<&str> = text.split(|c: char| !c.is_alphabetic()).collect();
        units.retain(|unit| !unit.is_empty());
        match units.iter().position(|unit| *unit == "M") {
            Some(index) if is_exact || !is_in_place_of_minutes(&units, index) => {
                let [minutes, months] = ["min", "months"].map(|unit| spell_out(text, unit));
                Err(E::custom(format_args!(
                    "the unit M in {text:?} is ambiguous: write {minutes:?} or {months:?}"
                )))
            }
            _ => Ok(duration),
        }
    }
}

/// Returns true if the neighbours of `units[index]` show that it means minutes, as in `1H30M` and `1M30S`.
fn is_in_place_of_minutes(units: &[&str], index: usize) -> bool {
    match index.checked_sub(1).and_then(|before| units.get(before)) {
        Some(before) => before.starts_with(['W', 'D', 'H', 'w', 'd', 'h']),
        None => units
            .get(1)
            .is_some_and(|after| after.starts_with(['S', 's']) || after.eq_ignore_ascii_case("ms")),
    }
}

/// Replaces the unit `M` in a duration.
fn spell_out(text: &str, unit: &str) -> String {
    let replace = |part: &str| match part.strip_prefix('M') {
        Some(rest) if !rest.starts_with(char::is_alphabetic) => format!("{unit}{rest}"),
        _ => part.to_owned(),
    };
    text.split_inclusive(|c: char| !c.is_alphabetic()).map(replace).collect()
}

/// A [`Timespan`], or a string that means `None`.
struct OptionalTimespan(Option<Duration>);

impl<'de> Deserialize<'de> for OptionalTimespan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;

        impl Visitor<'_> for Text {
            type Value = Option<Duration>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                Timespan.expecting(f)
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Option<Duration>, E> {
                if is_none(text) { Ok(None) } else { Timespan.visit_str(text).map(Some) }
            }
        }

        deserializer.deserialize_str(Text).map(Self)
    }
}

/// The `serde(with)` adapter for a `Duration`.
pub(crate) mod duration {
    pub(crate) use humantime_serde::serialize;

    use super::*;

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        deserializer.deserialize_str(Timespan)
    }
}

/// The `serde(with)` adapter for an `Option<Duration>`.
pub(crate) mod optional_duration {
    pub(crate) use humantime_serde::serialize;

    use super::*;

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        Option::<OptionalTimespan>::deserialize(deserializer).map(|span| span.and_then(|span| span.0))
    }
}
