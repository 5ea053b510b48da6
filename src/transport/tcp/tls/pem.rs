//! PEM as editors, shells and templates produce it.
//!
//! The text is normalized and then parsed by rustls. A boundary (a `BEGIN` or `END` marker) counts only at the start of
//! a line or after another boundary, so an authority that was commented out stays untrusted. Errors never quote the
//! contents, which may be a private key.

use encoding_rs::UTF_8;
use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::TlsError;

const DASHES: &str = "-----";
/// The base64 encoding of `-----BEGIN`, without its last, partial digit.
const ENCODED_TWICE: &str = "LS0tLS1CRUdJT";

pub(super) fn pem_error(what: &'static str, reason: impl ToString) -> TlsError {
    TlsError::Pem { what, reason: reason.to_string() }
}

/// Returns the certificates in `input`, of which there is at least one.
pub(super) fn certificates(
    what: &'static str,
    input: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = normalize(input);
    let error = match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => return Ok(found),
        Ok(_) => Error::NoItemsFound,
        Err(error) => error,
    };
    Err(pem_error(what, diagnose("certificate", input, &text, &error)))
}

/// Returns the first private key in `input`.
pub(super) fn private_key(input: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = normalize(input);
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            return pem_error("key", "the private key is encrypted; decrypt it with `openssl pkey -in FILE`");
        }
        pem_error("key", diagnose("private key", input, &text, &error))
    })
}

/// Removes byte order marks and indentation, and puts each boundary on a line of its own.
fn normalize(input: &[u8]) -> String {
    // A byte order mark can select UTF-16, as Windows PowerShell writes it. Concatenated files have further marks.
    let mut text = UTF_8.decode(input).0.replace('\u{feff}', "");
    if !text.trim().contains(['\n', '\r']) {
        // one line, as in an environment variable or a JSON string
        text = text.trim().trim_matches(['"', '\'']).replace("\\n", "\n").replace("\\r", "");
    }
    let mut normal = String::with_capacity(text.len());
    for line in text.split(['\n', '\r']).map(str::trim) {
        let parts = if line.starts_with(DASHES) { usize::MAX } else { 1 };
        for part in line.splitn(parts, DASHES) {
            let boundary = parts > 1 && (part.starts_with("BEGIN ") || part.starts_with("END "));
            let dashes = if boundary { DASHES } else { "" };
            normal.extend([dashes, part.trim(), dashes, "\n"]);
        }
    }
    normal
}

/// Explains why the normalized `text` of `input` has no `wanted` item.
fn diagnose(wanted: &str, input: &[u8], text: &str, error: &Error) -> String {
    let is_label = |label: &&str| label.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b' '));
    let mut labels = text.lines().filter_map(|line| line.strip_prefix("-----BEGIN ")?.strip_suffix(DASHES));
    let cause = match (error, labels.find(is_label)) {
        (Error::MissingSectionEnd { .. }, _) => {
            return "a PEM section has no END line; is it truncated?".into();
        }
        (Error::NoItemsFound, Some(label)) => format!("the first PEM section is {label}"),
        (Error::NoItemsFound, None) if text.trim().is_empty() => "the input is empty".into(),
        (Error::NoItemsFound, None) if matches!(input, [0x30, ..]) && !input.is_ascii() => {
            "the input is binary (DER or PKCS #12); convert it to PEM with openssl".into()
        }
        (Error::NoItemsFound, None) if text.starts_with(ENCODED_TWICE) => {
            "the input is base64-encoded PEM; decode it with `base64 -d`".into()
        }
        (Error::NoItemsFound, None) => {
            "expected PEM text with a -----BEGIN line, in UTF-8 or in UTF-16 with a byte order mark".into()
        }
        _ => return "a PEM section is not valid base64".into(),
    };
    format!("no {wanted} found: {cause}")
}
