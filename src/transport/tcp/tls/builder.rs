//! [`TlsBuilder`], and the choice of the cryptography provider.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::{ClientConfig, version};

use super::certificate::now;
use super::credentials::Credentials;
use super::files::Files;
use super::{Shared, TlsError, TlsOptions};
use crate::runtime::sync::Mutex;

/// Configures and loads [`TlsOptions`]. Created by [`TlsOptions::builder`].
///
/// # Examples
/// ```no_run
/// # use muster_router::transport::tcp::TlsOptions;
/// let tls = TlsOptions::builder()
///     .shared_identity("*.chat.prod.svc.cluster.local")
///     .auto_reload()
///     .load_dir("/etc/chat/tls")?;
/// # Ok::<(), muster_router::transport::tcp::TlsError>(())
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "call one of the `load` methods to create the options"]
pub struct TlsBuilder {
    provider: Option<Arc<CryptoProvider>>,
    identities: Vec<String>,
    auto_reload: bool,
}

impl TlsBuilder {
    /// Sets the rustls cryptography provider, which must support TLS 1.3.
    ///
    /// With the `tcp` feature, the default is *ring*. With only `tcp-no-provider`, it is the provider that
    /// the application installed with [`CryptoProvider::install_default`].
    pub fn provider(mut self, provider: impl Into<Arc<CryptoProvider>>) -> Self {
        self.provider = Some(provider.into());
        self
    }

    /// Admits peers by a subject alternative name that all nodes share, instead of by node name.
    ///
    /// `identity` is a DNS name such as `*.chat.prod.svc`, or a URI such as `spiffe://example.org/chat`. It
    /// is compared literally (a DNS name without regard to case), so a wildcard is not expanded. Call this
    /// method again to accept several identities, and use the same ones on all nodes.
    ///
    /// A certificate with the identity may use **any** node name, so one compromised node can impersonate the
    /// others. A certificate without it is refused even if it names its node, so the authority may also sign
    /// for other workloads.
    pub fn shared_identity(mut self, identity: impl AsRef<str>) -> Self {
        let identity = crate::config::input::trim(identity.as_ref());
        // `openssl x509 -text` prints the names with these prefixes
        let identity =
            ["DNS:", "URI:"].iter().find_map(|kind| identity.strip_prefix(kind)).unwrap_or(identity);
        self.identities.push(identity.to_owned());
        self
    }

    /// Picks up renewed files without a call to [`TlsOptions::reload`].
    ///
    /// The files are read again before a new connection's handshake, at most once per second. If they are
    /// invalid, a warning is logged and the old certificates stay in use. The files also override an
    /// earlier [`TlsOptions::replace_pem`]. This has no effect with [`TlsBuilder::load_pem`].
    pub fn auto_reload(mut self) -> Self {
        self.auto_reload = true;
        self
    }

    /// Loads the certificates from a directory, like [`TlsOptions::from_dir`].
    ///
    /// # Errors
    /// Returns a [`TlsError`] as for [`TlsOptions::from_dir`], and if the provider is unusable or the
    /// certificate lacks the shared identity.
    pub fn load_dir(self, directory: impl Into<PathBuf>) -> Result<TlsOptions, TlsError> {
        let Files { ca, cert, key } = Files::find(&directory.into())?;
        self.load_files(ca, cert, key)
    }

    /// Loads the certificates from the given PEM files. One file may serve as several of them.
    ///
    /// # Errors
    /// Returns a [`TlsError`] as for [`TlsBuilder::load_dir`].
    pub fn load_files(
        self,
        ca: impl Into<PathBuf>,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Result<TlsOptions, TlsError> {
        let files = Files { ca: ca.into(), cert: cert.into(), key: key.into() };
        let loaded = files.load(self.checked_provider()?)?;
        self.finish(Some(files), loaded)
    }

    /// Loads the certificates from PEM text, like [`TlsOptions::from_pem`].
    ///
    /// # Errors
    /// Returns a [`TlsError`] as for [`TlsBuilder::load_dir`].
    pub fn load_pem(
        self,
        ca: impl AsRef<[u8]>,
        cert: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<TlsOptions, TlsError> {
        let loaded = Credentials::parse(ca.as_ref(), cert.as_ref(), key.as_ref(), self.checked_provider()?)?;
        self.finish(None, loaded)
    }

    /// Returns the configured or the default cryptography provider, if there is one and it supports TLS 1.3.
    fn checked_provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let provider = self.provider.clone().or_else(default_provider).ok_or_else(|| TlsError::Provider {
            reason: "pass one to TlsBuilder::provider, call CryptoProvider::install_default, or enable the \
                     `tcp` feature"
                .to_owned(),
        })?;
        match ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&version::TLS13])
        {
            Ok(_) => Ok(provider),
            Err(error) => Err(TlsError::Provider { reason: format!("it cannot provide TLS 1.3: {error}") }),
        }
    }

    /// Verifies the loaded credentials and creates the options. A certificate outside its validity period causes only a
    /// warning.
    fn finish(self, files: Option<Files>, loaded: Credentials) -> Result<TlsOptions, TlsError> {
        match loaded.check(&self.identities, now()) {
            // The clock may be wrong, or a renewal may be on its way.
            Err(error @ TlsError::Time { .. }) => {
                let names = loaded.own.describe_names();
                tracing::warn!(%error, names, "peers will refuse this certificate");
            }
            checked => checked?,
        }
        loaded.warn_if_untrusted(now());
        let shared = Shared {
            files,
            identities: self.identities,
            auto_reload: self.auto_reload,
            loaded: ArcSwap::from_pointee(loaded),
            users: Mutex::default(),
            last_reload: Arc::default(),
        };
        Ok(TlsOptions { shared: Arc::new(shared) })
    }
}

#[cfg(feature = "tcp")]
#[allow(deprecated, reason = "rustls 0.23.48 deprecates ring for its lack of post-quantum key exchange")]
pub(super) fn default_provider() -> Option<Arc<CryptoProvider>> {
    Some(Arc::new(tokio_rustls::rustls::crypto::ring::default_provider()))
}

#[cfg(not(feature = "tcp"))]
pub(super) fn default_provider() -> Option<Arc<CryptoProvider>> {
    CryptoProvider::get_default().cloned()
}
