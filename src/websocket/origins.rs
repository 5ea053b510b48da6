//! Decides which web pages may connect.

use axum::http::Uri;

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
        let is_valid = |origin: &str| origin == ANY || origin == "null" || Origin::parse(origin).is_some();
        match self.0.iter().find(|origin| !is_valid(origin)) {
            None => Ok(()),
            Some(origin) => Err(ConfigError::OutOfRange {
                option: "allow_origin",
                given: format!("{origin:?}"),
                allowed: "scheme://host or scheme://host:port in ASCII, or *".into(),
            }),
        }
    }

    /// True if a page of `origin` may connect.
    pub(super) fn allows(&self, origin: &str, destination: &Destination<'_>) -> bool {
        if self.0.iter().any(|listed| listed == ANY || listed == origin) {
            return true;
        }
        let Some(origin) = Origin::parse(origin) else { return false };
        self.0.iter().filter_map(|listed| Origin::parse(listed)).any(|listed| listed == origin)
            || destination.is_own(&origin)
    }
}

/// What a request says about the server that the client has called.
#[derive(Default)]
pub(super) struct Destination<'a> {
    /// The names under which the request has reached the server.
    pub(super) hosts: Vec<&'a str>,
    /// False also if the scheme is unknown. A request that says `http` may come from a proxy that has ended the TLS.
    pub(super) is_https: bool,
}

impl Destination<'_> {
    fn is_own(&self, origin: &Origin) -> bool {
        // Anyone on the network's path can write a page that was loaded without TLS.
        if self.is_https && origin.scheme != "https" {
            return false;
        }
        self.hosts
            .iter()
            .any(|host| without_default_port(&origin.scheme, host).eq_ignore_ascii_case(&origin.host))
    }
}

/// An origin in lower case.
#[derive(PartialEq)]
struct Origin {
    scheme: String,
    /// Includes any port but the scheme's default.
    host: String,
}

impl Origin {
    /// Returns `None` unless `text` is a scheme and one host, with at most a port and a final slash.
    fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.to_ascii_lowercase().parse().ok()?;
        let scheme = uri.scheme_str()?;
        let host = uri.authority()?.as_str();
        // A URI may have a user name, a query or a fragment. A wildcard or a list would be a host that never matches.
        if scheme.is_empty() || uri.path() != "/" || text.contains(['@', '?', '#', '*', ',', ';']) {
            return None;
        }
        Some(Self { scheme: scheme.to_owned(), host: without_default_port(scheme, host).to_owned() })
    }
}

fn without_default_port<'a>(scheme: &str, authority: &'a str) -> &'a str {
    let port = if scheme == "https" { ":443" } else { ":80" };
    authority.strip_suffix(port).unwrap_or(authority)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_origin_allows_its_pages() {
        for (listed, sent) in [
            ("Capacitor://LocalHost/", "capacitor://localhost"),
            ("chrome-extension://abcdef/", "chrome-extension://abcdef"),
            ("http://[::1]:80", "http://[::1]"),
            ("http://my_app:3000/", "http://my_app:3000"),
        ] {
            let origins = Origins(vec![listed.into()]);
            origins.validate().unwrap();
            assert!(origins.allows(sent, &Destination::default()), "{listed}");
            assert!(!origins.allows(&format!("{sent}0"), &Destination::default()), "{listed}");
        }
    }

    #[test]
    fn anything_more_or_less_than_an_origin_is_refused() {
        for text in [
            "",
            "a.example:443",
            "://a.example",
            "https://",
            "https://a.example//",
            "https://user@a.example",
            "https://a.example?query",
            "https://a.example/#fragment",
            "https://a.example,b.example",
            "https://a.example ",
            "https://caf\u{e9}.example",
        ] {
            assert!(Origins(vec![text.into()]).validate().is_err(), "{text}");
            let destination = Destination { hosts: vec!["a.example"], is_https: false };
            assert!(!Origins::default().allows(text, &destination), "{text}");
        }
    }
}
