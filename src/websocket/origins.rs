//! Decides which web pages may connect.

use crate::config::ConfigError;

const ANY: &str = "*";

/// The origins that are allowed beside the server's own.
#[derive(Clone, Debug, Default)]
pub(super) struct Origins(Vec<String>);

impl Origins {
    pub(super) fn allow(&mut self, origin: String) {
        self.0.push(origin);
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        // Browsers send `null` for a local file or a sandboxed frame.
        let is_valid = |origin: &str| origin == ANY || origin == "null" || split(origin).is_some();
        match self.0.iter().find(|origin| !is_valid(origin)) {
            None => Ok(()),
            Some(origin) => Err(ConfigError::OutOfRange {
                option: "allow_origin",
                given: format!("{origin:?}"),
                allowed: "scheme://host or scheme://host:port in ASCII, or *".into(),
            }),
        }
    }

    /// True if a page of `origin` may connect. `hosts` are the names under which the request has reached the server.
    pub(super) fn allows<'a>(&self, origin: &str, mut hosts: impl Iterator<Item = &'a str>) -> bool {
        if self.0.iter().any(|listed| listed == ANY || listed == origin) {
            return true;
        }
        let Some((scheme, authority)) = split(origin) else { return false };
        let is_same = |(listed_scheme, listed_authority): (&str, &str)| {
            listed_scheme.eq_ignore_ascii_case(scheme) && listed_authority.eq_ignore_ascii_case(authority)
        };
        self.0.iter().filter_map(|listed| split(listed)).any(is_same)
            || hosts.any(|host| without_default_port(scheme, host).eq_ignore_ascii_case(authority))
    }
}

/// Returns the scheme of an origin, and its host with any port but the scheme's default.
fn split(origin: &str) -> Option<(&str, &str)> {
    let (scheme, authority) = origin.strip_suffix('/').unwrap_or(origin).split_once("://")?;
    let consists_of = |text: &str, others: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
    };
    let is_valid = consists_of(scheme, "+-.") && consists_of(authority, "-._:[]");
    is_valid.then(|| (scheme, without_default_port(scheme, authority)))
}

fn without_default_port<'a>(scheme: &str, authority: &'a str) -> &'a str {
    let port = if scheme.eq_ignore_ascii_case("https") { ":443" } else { ":80" };
    authority.strip_suffix(port).unwrap_or(authority)
}
