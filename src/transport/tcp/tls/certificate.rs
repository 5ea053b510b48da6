//! The names and validity period of a certificate, and the node names that it entitles its holder to.

use std::time::{SystemTime, UNIX_EPOCH};

use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

use super::{TlsError, URI_SCHEME};
use crate::transport::tcp::auth::{Identity, format_names};

/// The fields of a certificate that name checks, validity checks and error messages use.
#[derive(Clone, Debug)]
pub(super) struct CertificateInfo {
    /// The node names: DNS names and decoded `muster://` URIs.
    pub(super) names: Vec<String>,
    dns: Vec<String>,
    /// The URIs of other schemes, such as SPIFFE IDs.
    uris: Vec<String>,
    pub(super) issuer: String,
    pub(super) is_authority: bool,
    pub(super) not_before: i64,
    pub(super) not_after: i64,
}

/// Returns the wall-clock time in seconds since 1970, the unit of a certificate's validity period.
pub(super) fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// Formats seconds since 1970 as a date, for error messages.
pub(super) fn time(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds)
        .map_or_else(|_| format!("{seconds} s after 1970"), |time| time.to_string())
}

impl CertificateInfo {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub(super) fn of(der: &[u8]) -> Option<Self> {
        let (_, x509) = X509Certificate::from_der(der).ok()?;
        let mut names = Vec::new();
        let mut dns = Vec::new();
        let mut uris = Vec::new();
        if let Ok(Some(alternative)) = x509.subject_alternative_name() {
            for name in &alternative.value.general_names {
                match name {
                    GeneralName::DNSName(name) => {
                        names.push((*name).to_owned());
                        dns.push((*name).to_owned());
                    }
                    GeneralName::URI(uri) => match uri.strip_prefix(URI_SCHEME) {
                        Some(encoded) => names.extend(decode_percent(encoded)),
                        None => uris.push((*uri).to_owned()),
                    },
                    _ => {}
                }
            }
        }
        let validity = x509.validity();
        Some(Self {
            names,
            dns,
            uris,
            issuer: x509.issuer().to_string(),
            is_authority: x509.is_ca(),
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        })
    }

    /// Formats the validity period, for messages.
    pub(super) fn valid(&self) -> String {
        format!("from {} to {}", time(self.not_before), time(self.not_after))
    }

    pub(super) fn check_time(&self, now: i64) -> Result<(), TlsError> {
        if (self.not_before..=self.not_after).contains(&now) {
            return Ok(());
        }
        Err(TlsError::Time { valid: self.valid(), now: time(now) })
    }

    /// Lists the subject alternative names, for error messages.
    pub(super) fn describe_names(&self) -> String {
        format_names(&[&self.names[..], &self.uris].concat())
    }

    /// Returns the node names that the holder of this certificate may use. `shared` lists the identities of
    /// [`TlsBuilder::shared_identity`](super::TlsBuilder::shared_identity).
    pub(super) fn identity(&self, shared: &[String]) -> Identity {
        let has = |identity: &String| {
            self.uris.contains(identity) || self.dns.iter().any(|name| name.eq_ignore_ascii_case(identity))
        };
        if shared.is_empty() {
            Identity::Nodes { nodes: self.names.clone(), names: self.describe_names() }
        } else if shared.iter().any(has) {
            Identity::AnyNode
        } else {
            Identity::NotShared { names: self.describe_names(), expected: format_names(shared) }
        }
    }
}

/// Percent-decodes a node name. Returns `None` if it is malformed, empty or not UTF-8.
fn decode_percent(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        match byte {
            b'%' => {
                let high = char::from(rest.next()?).to_digit(16)?;
                let low = char::from(rest.next()?).to_digit(16)?;
                bytes.push((high * 16 + low) as u8);
            }
            byte => bytes.push(byte),
        }
    }
    String::from_utf8(bytes).ok().filter(|name| !name.is_empty())
}
