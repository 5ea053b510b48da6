//! The fuzz target for PEM files; see [`crate::testing::fuzz`].

use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use super::{TlsError, TlsOptions, pem};
use crate::types::NodeId;

const LABELS: [&str; 4] = ["CERTIFICATE", "PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"];

/// Fuzzes the PEM parser, and the loading of certificates and keys behind it.
///
/// The first byte selects the options and the form of the rest: one file that serves as authorities, chain and
/// key, or DER sections that are first written as that file. Parsed sections must be read back unchanged
/// however they are saved, and not at all if they are commented out. A file that loads must also reload.
pub fn tls_pem(input: &[u8]) -> bool {
    let Some((&mode, rest)) = input.split_first() else { return false };
    let file = if mode & 1 == 0 { rest.to_vec() } else { from_der(rest).into_bytes() };
    let plain = sections(&file);
    if !plain.is_empty() {
        assert_eq!(sections(&save(&plain, mode >> 5)), plain, "the sections must survive a round trip");
        assert_eq!(sections(plain.replace("-----BEGIN", "# -----BEGIN").as_bytes()), "");
    }
    let builder = TlsOptions::builder();
    let builder = if mode & 2 == 0 { builder } else { builder.shared_identity("a") };
    // With only one authority, the other certificates are intermediates.
    let ca = if mode & 4 == 0 { file.as_slice() } else { last_certificate(&plain).as_bytes() };
    match builder.load_pem(ca, &file, &file) {
        Ok(tls) => {
            // Whether or not the certificate names the node, the same one must be able to replace it.
            drop(NodeId::new("a").map(|node| tls.use_for(&node)));
            let reloaded = tls.replace_pem(ca, &file, &file);
            assert!(matches!(reloaded, Ok(()) | Err(TlsError::Time { .. })), "{reloaded:?}");
        }
        Err(error) => assert!(error.to_string().len() <= 1024 + 32 * file.len(), "the error is too long"),
    }
    !plain.is_empty()
}

/// Writes sections that each consist of a label's index, a two-byte length and the DER, so that mutations reach
/// the X.509 parsers without passing through base64.
fn from_der(mut input: &[u8]) -> String {
    let mut file = String::new();
    while let [label, high, low, rest @ ..] = input {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        let (der, after) = rest.split_at(rest.len().min(length));
        input = after;
        file += &section(LABELS[usize::from(*label) % LABELS.len()], der);
    }
    file
}

/// Returns the key and the certificates that `file` yields, as plain PEM.
fn sections(file: &[u8]) -> String {
    let key = pem::private_key(file).ok().map(|key| match &key {
        PrivateKeyDer::Sec1(_) => section(LABELS[2], key.secret_der()),
        PrivateKeyDer::Pkcs1(_) => section(LABELS[3], key.secret_der()),
        _ => section(LABELS[1], key.secret_der()),
    });
    let certificates = pem::certificates("cert", file).unwrap_or_default();
    key.into_iter().chain(certificates.iter().map(|der| section(LABELS[0], der))).collect()
}

/// Returns the last section of the PEM text, which is a certificate if it has any.
fn last_certificate(plain: &str) -> &str {
    &plain[plain.rfind("-----BEGIN").unwrap_or(0)..]
}

/// Encodes one section. The `tcp` feature has no base64 encoder.
fn section(label: &str, der: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = format!("-----BEGIN {label}-----\n");
    for chunk in der.chunks(3) {
        let bits = chunk.iter().zip([16, 8, 0]).fold(0, |bits, (byte, at)| bits | (usize::from(*byte) << at));
        let digit = |index: usize| char::from(DIGITS[(bits >> (18 - 6 * index)) & 63]);
        text.extend((0..4).map(|index| if index <= chunk.len() { digit(index) } else { '=' }));
    }
    text + &format!("\n-----END {label}-----\n")
}

/// Returns plain PEM as one of the tools that the parser tolerates would save it.
fn save(plain: &str, form: u8) -> Vec<u8> {
    match form {
        0 => plain.into(),
        1 => format!("\u{feff}{}", plain.replace('\n', "\r\n")).into(),
        2 => format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        3 => format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        4 => plain.replace('\n', " \t\n  ").into(),
        5 => plain.replace('\n', " ").into(),
        6 => plain.replace("-----\n-----BEGIN", "----------BEGIN").into(),
        _ => format!("{plain:?}").into(),
    }
}
