//! Mutual TLS: each end presents a certificate that is signed by the cluster's authority and names its node.
//!
//! Only TLS 1.3 is used. A dialler learns the peer's name only from the preamble, the first message after the TLS
//! handshake, so verification has two steps:
//!
//! 1. During the TLS handshake: the certificate chains to a trusted authority, is currently valid, and allows this use.
//! 2. On receiving the preamble (in [`super::auth`]): the certificate names the node that the preamble claims, or has a
//!    shared identity (a name that all nodes' certificates have).
//!
//! Session resumption is disabled, so every connection is verified against the currently loaded authorities.
//! [`TlsOptions`] documents which names count.

mod builder;
mod certificate;
mod connection;
mod credentials;
mod files;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod pem;
mod verifier;

use std::fmt;
use std::io;
use std::mem::{Discriminant, discriminant};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;
use tokio_rustls::rustls::crypto::CryptoProvider;

use crate::runtime::sync::Mutex;
use crate::types::NodeId;
use certificate::now;
use credentials::Credentials;
use files::Files;

pub use builder::TlsBuilder;

/// The prefix of a URI subject alternative name that identifies a node.
const URI_SCHEME: &str = "muster://";
/// The minimum time between automatic reloads. It bounds the file I/O that unauthenticated peers can cause.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The error returned when certificates cannot be loaded. Any certificates that were loaded before stay in
/// use.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file could not be read.
    #[error("{} could not be read: {error}", path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// An input is not valid PEM, or contains no usable certificate or key.
    #[error("{what}: {reason}")]
    Pem {
        /// The invalid input: `ca`, `cert` or `key`.
        what: &'static str,
        /// A description of the problem.
        reason: String,
    },
    /// The certificate does not match the private key.
    #[error("the certificate, which names {names}, does not match the private key: {reason}")]
    KeyMismatch {
        /// The node names in the certificate.
        names: String,
        /// The TLS library's error message.
        reason: String,
    },
    /// The certificate does not name the node that uses it.
    #[error(
        "the certificate of node {node:?} names {names}; it needs a subject alternative name DNS:{node} or \
         URI:{URI_SCHEME}{node}, unless all nodes share one identity (TlsBuilder::shared_identity)"
    )]
    Name {
        /// The name of the node.
        node: NodeId,
        /// The node names in the certificate.
        names: String,
    },
    /// The certificate given to [`TlsOptions::reload`] or [`TlsOptions::replace_pem`] has expired or is not
    /// yet valid.
    #[error("the certificate is valid {valid}, but the local time is {now}")]
    Time {
        /// The certificate's validity period.
        valid: String,
        /// The current time on this machine.
        now: String,
    },
    /// [`TlsOptions::reload`] was called on options created by [`TlsOptions::from_pem`], which have no
    /// directory.
    #[error("the certificates were not loaded from a directory; use replace_pem")]
    NoDirectory,
    /// The certificate's extended key usage does not allow both server and client authentication.
    #[error(
        "the certificate, which names {names}, lacks the extended key usage {missing}; nodes both accept and \
         dial, so issue it with serverAuth and clientAuth"
    )]
    Usage {
        /// The names in the certificate.
        names: String,
        /// The missing usage: `serverAuth` or `clientAuth`.
        missing: &'static str,
    },
    /// The certificate does not chain to a trusted authority, for example because an intermediate certificate
    /// is missing.
    #[error("peers would refuse the certificate, which names {names}: {reason}")]
    Chain {
        /// The names in the certificate.
        names: String,
        /// A description of the problem.
        reason: String,
    },
    /// The certificate has none of the identities given to [`TlsBuilder::shared_identity`].
    #[error("the certificate names {names}, not the shared identity {expected}")]
    Identity {
        /// The names in the certificate.
        names: String,
        /// The shared identities.
        expected: String,
    },
    /// There is no cryptography provider, or it does not support TLS 1.3. See [`TlsBuilder::provider`].
    #[error("no usable rustls CryptoProvider: {reason}")]
    Provider {
        /// A description of the problem.
        reason: String,
    },
}

/// A node's certificate and private key, and the authorities that it trusts.
///
/// Clones share the loaded certificates, so you can keep a clone to [`reload`](TlsOptions::reload) them while
/// the transport runs.
///
/// # Node names
/// A certificate names a node by a subject alternative name of one of two kinds, compared byte by byte:
///
/// * a DNS name that equals the node's name;
/// * the URI `muster://` followed by the node's name, percent-encoded where a URI requires it. A percent sign
///   must always be encoded.
///
/// The common name is ignored, and wildcards are not expanded. A certificate may name several nodes.
/// To use one wildcard or SPIFFE certificate for all nodes, see [`TlsBuilder::shared_identity`].
#[derive(Clone)]
pub struct TlsOptions {
    shared: Arc<Shared>,
}

struct Shared {
    files: Option<Files>,
    /// The shared identities. If there are none, each certificate must name its node.
    identities: Vec<String>,
    /// Whether to reload automatically before the certificate has expired, too.
    auto_reload: bool,
    loaded: ArcSwap<Credentials>,
    /// The nodes that use these options; a new certificate must name all of them. The lock also serializes
    /// replacements.
    users: Mutex<Vec<NodeId>>,
    /// Locked for the duration of an automatic reload, so that at most one runs.
    last_reload: Arc<tokio::sync::Mutex<LastReload>>,
}

/// The outcome of the most recent automatic reload.
#[derive(Default)]
struct LastReload {
    at: Option<Instant>,
    /// The kind of its error. A repeated error is logged once.
    error: Option<Discriminant<TlsError>>,
}

impl TlsOptions {
    /// Creates a builder, for a shared identity, automatic reloading, other file names or another
    /// cryptography provider.
    pub fn builder() -> TlsBuilder {
        TlsBuilder::default()
    }

    /// Loads the certificates from three PEM files in `directory`.
    ///
    /// | contents | name | or, as in Kubernetes | or, as from SPIFFE tools |
    /// |---|---|---|---|
    /// | one or more trusted authorities | `ca.pem` | `ca.crt` | `svid_bundle.pem` |
    /// | the node's certificate and any intermediates | `cert.pem` | `tls.crt` | `svid.pem` |
    /// | the node's private key, unencrypted | `key.pem` | `tls.key` | `svid_key.pem` |
    ///
    /// If the directory has several of these sets, the leftmost is used. A certificate outside its validity
    /// period is accepted with a warning, but peers will refuse it. So is one whose chain ends in an included
    /// root that is not trusted, which works only if the peers trust that root.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file is unreadable, larger than 1 MiB or invalid, or if the certificate
    /// does not match the key, chain to a trusted authority or allow both server and client authentication.
    pub fn from_dir(directory: impl Into<PathBuf>) -> Result<Self, TlsError> {
        Self::builder().load_dir(directory)
    }

    /// Loads the certificates from PEM text. The arguments correspond to the files of
    /// [`TlsOptions::from_dir`].
    ///
    /// # Errors
    /// Returns a [`TlsError`] if an argument is invalid, as for [`TlsOptions::from_dir`].
    pub fn from_pem(
        ca: impl AsRef<[u8]>,
        cert: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<Self, TlsError> {
        Self::builder().load_pem(ca, cert, key)
    }

    /// Reads the files again. New connections use the new certificates; existing ones are not affected.
    ///
    /// Call this when the files change, for example on `SIGHUP`, or use [`TlsBuilder::auto_reload`]. Without
    /// either, the files are read again only once the certificate in use has expired. This method does
    /// blocking file I/O.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if the files cannot be loaded, or if the new certificate is outside its
    /// validity period or does not name every node that uses these options. It also fails if the old
    /// certificate's authority was trusted and the new one's is not, even if the new chain includes its root. The
    /// old certificates then stay in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let Some(files) = &self.shared.files else { return Err(TlsError::NoDirectory) };
        self.replace(|provider| files.load(provider))
    }

    /// Replaces the certificates with new PEM text, like [`reload`](TlsOptions::reload).
    ///
    /// # Errors
    /// Returns a [`TlsError`] if the new certificates are invalid. The old certificates then stay in use.
    pub fn replace_pem(
        &self,
        ca: impl AsRef<[u8]>,
        cert: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<(), TlsError> {
        self.replace(|provider| Credentials::parse(ca.as_ref(), cert.as_ref(), key.as_ref(), provider))
    }

    /// Loads new credentials with `load`, and puts them in use if they are valid, name every node that uses these
    /// options, and are not likely to be refused by the peers. Otherwise the old ones stay in use.
    fn replace(
        &self,
        load: impl FnOnce(Arc<CryptoProvider>) -> Result<Credentials, TlsError>,
    ) -> Result<(), TlsError> {
        // load under the lock, so that concurrent reloads cannot leave the older files in use
        let users = self.shared.users.lock();
        let old = self.shared.loaded.load_full();
        let loaded = load(old.provider.clone())?;
        loaded.check(&self.shared.identities, now())?;
        for node in users.iter() {
            loaded.check_name(&self.shared.identities, node)?;
        }
        // Refuse a certificate that neither the old nor the new authorities cover, because peers usually share this
        // node's authorities. If the old certificate was not covered either, each node lists only the others'
        // authorities, and this node cannot tell what its peers trust.
        if old.check_trusted_by(&old, now()).is_ok() && loaded.check_trusted_by(&old, now()).is_err() {
            loaded.check_trusted_by(&loaded, now())?;
        }
        if loaded.key.cert != old.key.cert || loaded.trusted != old.trusted {
            loaded.warn_if_untrusted(now());
        }
        let renewed = if loaded.key.cert == old.key.cert { None } else { Some(loaded.own.valid()) };
        self.shared.loaded.store(Arc::new(loaded));
        drop(users);
        if let Some(valid) = renewed {
            tracing::info!(valid, "loaded a new TLS certificate");
        }
        Ok(())
    }

    /// Returns the credentials for a new connection, after an automatic reload if one is due.
    ///
    /// Only a handshake uses certificates, so reloading here needs no background task.
    async fn current(&self) -> Arc<Credentials> {
        let shared = &self.shared;
        let wanted = shared.auto_reload || shared.loaded.load().own.not_after < now();
        if wanted
            && shared.files.is_some()
            && let Ok(mut last) = shared.last_reload.clone().try_lock_owned()
            && last.at.is_none_or(|at| at.elapsed() >= RELOAD_INTERVAL)
        {
            last.at = Some(Instant::now());
            let options = self.clone();
            let reloaded = tokio::task::spawn_blocking(move || {
                let error = options.reload().err();
                let kind = error.as_ref().map(discriminant);
                let is_repeat = last.error == kind;
                last.error = kind;
                if is_repeat { None } else { error }
            });
            if let Ok(Some(error)) = reloaded.await {
                tracing::warn!(%error, "could not reload the TLS files; the old certificates stay in use");
            }
        }
        shared.loaded.load_full()
    }

    /// Registers `node` as a user of these options, so that a reload refuses a certificate that does not name it.
    ///
    /// # Errors
    /// Returns [`TlsError::Name`] if the certificate does not name `node`.
    pub(crate) fn use_for(&self, node: &NodeId) -> Result<(), TlsError> {
        let mut users = self.shared.users.lock();
        self.shared.loaded.load().check_name(&self.shared.identities, node)?;
        if !users.contains(node) {
            users.push(node.clone());
        }
        Ok(())
    }
}

impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let loaded = self.shared.loaded.load();
        f.debug_struct("TlsOptions")
            .field("files", &self.shared.files)
            .field("shared_identities", &self.shared.identities)
            .field("names", &loaded.own.names)
            .field("trusted", &loaded.trusted)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
#[cfg(feature = "tcp")]
mod tests;
