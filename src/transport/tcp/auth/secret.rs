//! The shared secret with which the nodes of a scope authenticate each other.
//!
//! A secret is never normalized: running peers derive their proofs from the same bytes, so removing a byte
//! order mark on one node would split the cluster. Such bytes get a warning instead.

use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use encoding_rs::{Encoding, UTF_8};

/// Minimum length of a secret, in bytes.
const MIN_SECRET: usize = 16;
/// Maximum length of a secret, in bytes.
pub(super) const MAX_SECRET: usize = 64 << 10;

/// The error returned when a [`Secret`] cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The secret is shorter than 16 bytes or longer than 64 KiB.
    #[error(
        "a secret of {given} bytes was given; {MIN_SECRET} to {MAX_SECRET} bytes are allowed \
         (openssl rand -hex 32)"
    )]
    Length {
        /// The length in bytes, excluding a file's trailing newlines.
        given: usize,
    },
    /// The file could not be read.
    #[error("the secret could not be read from {}: {error}", path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
}

/// A secret that all nodes of a scope share to authenticate each other. It is never sent over the network.
///
/// A holder of the secret can claim any node's name. The secret authenticates only the handshake: without
/// TLS, later traffic is neither encrypted nor protected against tampering. See the [security
/// guide](crate::guide::security).
#[derive(Clone)]
pub struct Secret {
    pub(super) bytes: Arc<[u8]>,
    pub(super) alternatives: Vec<Arc<[u8]>>,
}

impl Secret {
    /// Creates a secret from at least 16 bytes, which should come from a secure random generator.
    ///
    /// Every byte is significant. If the secret is text with a byte order mark, surrounding whitespace or
    /// quotes, this logs a warning, because another node's copy may lack them.
    ///
    /// # Errors
    /// Returns [`SecretError::Length`] if `bytes` is shorter than 16 bytes or longer than 64 KiB.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Self, SecretError> {
        Self::from_source(bytes.as_ref(), "Secret::new")
    }

    /// Validates the length, and warns about bytes that were probably added by accident. `source` names the secret's
    /// origin in the warning.
    fn from_source(bytes: &[u8], source: impl fmt::Display) -> Result<Self, SecretError> {
        if !(MIN_SECRET..=MAX_SECRET).contains(&bytes.len()) {
            return Err(SecretError::Length { given: bytes.len() });
        }
        let stray = stray_bytes(bytes).join(" and ");
        if !stray.is_empty() {
            tracing::warn!(
                %source,
                "the secret has {stray}; these bytes are part of it, so nodes whose copy lacks them are \
                 refused. To remove them without downtime, rotate to a clean copy with Secret::accept: roll \
                 out old.accept(clean), then clean.accept(old), then clean"
            );
        }
        Ok(Self { bytes: bytes.into(), alternatives: Vec::new() })
    }

    /// Reads a secret from a file. Trailing `\n` and `\r` bytes are removed; all other bytes are significant,
    /// with the same warning as for [`Secret::new`].
    ///
    /// # Errors
    /// Returns [`SecretError::Read`] if the file cannot be read, and [`SecretError::Length`] as for
    /// [`Secret::new`].
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        let path = path.as_ref();
        let mut bytes = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(MAX_SECRET as u64 + 3).read_to_end(&mut bytes))
            .map_err(|error| SecretError::Read { path: path.to_owned(), error })?;
        let end = bytes.iter().rposition(|byte| !matches!(byte, b'\n' | b'\r')).map_or(0, |last| last + 1);
        bytes.truncate(end);
        Self::from_source(&bytes, path.display())
    }

    /// Also accepts incoming connections that prove `other`. Outgoing connections still use this secret.
    ///
    /// To rotate the secret without downtime, roll out `old.accept(new)`, then `new.accept(old)`, then `new`.
    /// Secrets that `other` itself accepts are not included.
    #[must_use]
    pub fn accept(mut self, other: Secret) -> Self {
        self.alternatives.push(other.bytes);
        self
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Describes the bytes that an editor or a shell probably added to a secret, without revealing the rest.
fn stray_bytes(secret: &[u8]) -> Vec<&'static str> {
    let Ok(text) = std::str::from_utf8(secret) else {
        // Random bytes can begin or end with anything, so the other checks do not apply.
        let is_utf16 = Encoding::for_bom(secret).is_some_and(|(encoding, _)| encoding != UTF_8);
        return if is_utf16 { vec!["a UTF-16 byte order mark (BOM)"] } else { Vec::new() };
    };
    let body = text.trim_start_matches('\u{feff}');
    let inner = body.trim();
    let line = body.trim_end_matches(['\r', '\n']);
    let quoted = |quote| inner.starts_with(quote) && inner.ends_with(quote);
    let checks = [
        (body != text, "a UTF-8 byte order mark (BOM)"),
        (body.starts_with(char::is_whitespace), "leading whitespace"),
        (line.ends_with(char::is_whitespace), "a trailing space or tab"),
        (line != body, "a trailing newline"),
        (inner.contains('\r'), "Windows line endings"),
        (text.contains('\0'), "zero bytes, as in UTF-16"),
        (quoted('"') || quoted('\''), "surrounding quotes"),
    ];
    checks.into_iter().filter(|(found, _)| *found).map(|(_, what)| what).collect()
}
