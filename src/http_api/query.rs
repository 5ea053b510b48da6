//! The parameters of a request.
//!
//! Group names are in the query because clients and proxies rewrite path segments such as `..` and `%2F`.

use percent_encoding::percent_decode_str;

use super::failure::{Failure, Kind};

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

/// A form-encoded query whose values are bytes. The usual parsers replace those that are not UTF-8.
pub(super) struct Query(Vec<(&'static str, Vec<u8>)>);

impl Query {
    /// Fails for a parameter that is not in `known`, which is a typing error or the rest of a value with a bare `&`.
    pub(super) fn parse(text: &str, known: &[&'static str]) -> Result<Self, Failure> {
        let mut parameters = Vec::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(name) = known.iter().find(|known| **known == name) else {
                let cause = format!("unknown parameter {name:?}; this route takes {known:?}");
                return Err(Failure::new(Kind::Malformed, cause));
            };
            if !value.split('%').skip(1).all(starts_with_hex_byte) {
                let cause = format!("the parameter {name} has a bare %; write it as %25");
                return Err(Failure::new(Kind::Malformed, cause));
            }
            parameters.push((*name, percent_decode_str(&value.replace('+', " ")).collect()));
        }
        Ok(Self(parameters))
    }

    pub(super) fn all(&self, name: &str) -> Vec<&[u8]> {
        self.0.iter().filter(|(given, _)| *given == name).map(|(_, value)| value.as_slice()).collect()
    }

    pub(super) fn at_least_one(&self, name: &str) -> Result<Vec<&[u8]>, Failure> {
        let values = self.all(name);
        if values.is_empty() {
            return Err(missing(name));
        }
        Ok(values)
    }

    pub(super) fn one(&self, name: &str) -> Result<&[u8], Failure> {
        self.optional(name)?.ok_or_else(|| missing(name))
    }

    pub(super) fn optional(&self, name: &str) -> Result<Option<&[u8]>, Failure> {
        match self.all(name)[..] {
            [] => Ok(None),
            [value] => Ok(Some(value)),
            _ => Err(Failure::new(Kind::Malformed, format!("the parameter {name} is repeated"))),
        }
    }

    /// Returns a boolean parameter, which is false by default. Python writes `True`, and PHP writes `1`.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Failure> {
        let Some(value) = self.optional(name)? else { return Ok(false) };
        match &value.to_ascii_lowercase()[..] {
            b"true" | b"1" => Ok(true),
            b"false" | b"0" => Ok(false),
            _ => Err(Failure::new(Kind::Malformed, format!("the parameter {name} must be true or false"))),
        }
    }

    /// Returns the parameter `limit`: the most entries in a page.
    pub(super) fn limit(&self) -> Result<usize, Failure> {
        let Some(value) = self.optional("limit")? else { return Ok(DEFAULT_LIMIT) };
        match String::from_utf8_lossy(value).parse() {
            Ok(limit @ 1..=MAX_LIMIT) => Ok(limit),
            _ => Err(Failure::new(
                Kind::Malformed,
                format!("the parameter limit must be from 1 to {MAX_LIMIT}"),
            )),
        }
    }

    /// Returns the parameter `offset`.
    #[cfg(feature = "history")]
    pub(super) fn offset(&self) -> Result<u64, Failure> {
        match String::from_utf8_lossy(self.one("offset")?).parse() {
            Ok(offset @ 1..) => Ok(offset),
            _ => Err(Failure::new(Kind::Malformed, "the parameter offset must be a whole number from 1")),
        }
    }

    /// Returns the name and the value of each parameter `header=NAME:VALUE`.
    pub(super) fn headers(&self) -> Result<Vec<(&str, Vec<u8>)>, Failure> {
        let headers: Option<_> = self.all("header").into_iter().map(split_header).collect();
        headers.ok_or_else(|| Failure::new(Kind::Malformed, "a header must be NAME:VALUE, with a UTF-8 name"))
    }
}

fn missing(name: &str) -> Failure {
    Failure::new(Kind::Malformed, format!("the parameter {name} is missing"))
}

fn starts_with_hex_byte(text: &str) -> bool {
    matches!(text.as_bytes(), [high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit())
}

fn split_header(header: &[u8]) -> Option<(&str, Vec<u8>)> {
    let mut parts = header.splitn(2, |byte| *byte == b':');
    let name = std::str::from_utf8(parts.next()?).ok()?;
    Some((name, parts.next()?.to_vec()))
}
