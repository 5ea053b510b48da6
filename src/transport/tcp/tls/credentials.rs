//! A node's certificate chain, private key and trusted authorities.
//!
//! Before credentials are used, [`Credentials::check`] verifies them as a peer with the same authorities
//! would, so that an unusable certificate fails at load time and not at the next connection.
//!
//! A `shared` parameter lists the shared identities: subject alternative names that entitle a certificate to any node
//! name. If there are none, a certificate must name its node.

use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey};
use tokio_rustls::rustls::{CertificateError, Error, InconsistentKeys, RootCertStore};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::TlsError;
use super::certificate::CertificateInfo;
use super::pem::{self, pem_error};
use crate::transport::tcp::auth::Identity;
use crate::types::NodeId;

const PORTABLE_KEYS: &str = "ECDSA P-256 and P-384, Ed25519, and RSA of 2,048 to 4,096 bits";

/// A parsed set of certificates whose key matches.
pub(super) struct Credentials {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) key: Arc<CertifiedKey>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) clients: Arc<dyn ClientCertVerifier>,
    pub(super) own: CertificateInfo,
    /// The subjects of the trusted authorities, for error messages.
    pub(super) trusted: String,
}

impl Credentials {
    /// Parses the PEM texts of the authorities, the chain and the key, and checks that the key matches a certificate in
    /// the chain. The chain itself is not verified yet.
    pub(super) fn parse(
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        let mut trusted = Vec::new();
        for der in pem::certificates("ca", ca)? {
            let info = X509Certificate::from_der(&der).map(|(_, x509)| x509.subject().to_string());
            trusted.push(info.unwrap_or_default());
            roots.add(der).map_err(|error| pem_error("ca", error))?;
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| pem_error("ca", error))?;
        let mut chain = pem::certificates("cert", cert)?;
        let key = provider.key_provider.load_private_key(pem::private_key(key)?);
        let key = key
            .map_err(|error| pem_error("key", format!("{error}; every provider supports {PORTABLE_KEYS}")))?;
        // Some tools write the chain from the root down. The order of the intermediates does not matter.
        let leaf = chain.iter().position(|der| check_key(der, &key).is_ok());
        chain.swap(0, leaf.unwrap_or(0));
        let Some((leaf, own)) = chain.first().and_then(|der| Some((der, CertificateInfo::of(der)?))) else {
            return Err(pem_error("cert", "the first certificate cannot be read"));
        };
        check_key(leaf, &key).map_err(|error| match error {
            Error::InconsistentKeys(_) => {
                TlsError::KeyMismatch { names: own.describe_names(), reason: error.to_string() }
            }
            error => pem_error("cert", format!("expected X.509 version 3 with alternative names: {error}")),
        })?;
        let key = Arc::new(CertifiedKey::new(chain, key));
        Ok(Self { provider, key, roots, clients, own, trusted: trusted.join("; ") })
    }

    /// Verifies the chain of a node that accepts connections against `roots`.
    pub(super) fn verify_server(
        &self,
        roots: &RootCertStore,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, at, algorithms)
    }

    /// Verifies this node's own chain for both ends of a connection. `now` is in seconds since 1970.
    ///
    /// The leaf's validity period is checked last, because the first load only warns about it.
    pub(super) fn check(&self, shared: &[String], now: i64) -> Result<(), TlsError> {
        if let Identity::NotShared { names, expected } = self.own.identity(shared) {
            return Err(TlsError::Identity { names, expected });
        }
        let Some((leaf, intermediates)) = self.key.cert.split_first() else {
            return Err(pem_error("cert", "no certificate found"));
        };
        let at = self.valid_time(now);
        let roots = self.roots_of_own_chain();
        let server = self.verify_server(&roots, leaf, intermediates, at);
        server.map_err(|error| self.explain(error, "serverAuth", now))?;
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), self.provider.clone());
        let clients = clients.build().map_err(|error| pem_error("ca", error))?;
        let client = clients.verify_client_cert(leaf, intermediates, at);
        client.map_err(|error| self.explain(error, "clientAuth", now))?;
        self.own.check_time(now)
    }

    /// Checks that this node's own chain leads to an authority that `other` trusts. Unlike [`Credentials::check`],
    /// it ignores a root in the chain itself.
    pub(super) fn check_trusted_by(&self, other: &Self, now: i64) -> Result<(), TlsError> {
        let Some((leaf, intermediates)) = self.key.cert.split_first() else { return Ok(()) };
        let verified = self.verify_server(&other.roots, leaf, intermediates, self.valid_time(now));
        match verified.map_err(|error| self.explain(error, "serverAuth", now)) {
            Ok(()) | Err(TlsError::Time { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Warns if this node would refuse its own certificate. Peers accept it only if they trust other authorities.
    pub(super) fn warn_if_untrusted(&self, now: i64) {
        if self.check_trusted_by(self, now).is_err() {
            tracing::warn!(
                names = self.own.describe_names(),
                issuer = self.own.issuer,
                trusted = self.trusted,
                "this node does not trust the authority of its own certificate; peers that trust the same \
                 authorities will refuse it"
            );
        }
    }

    /// Returns the time closest to `now` at which the leaf is valid. Verifying the chain at that time keeps an expired
    /// leaf from hiding other faults.
    fn valid_time(&self, now: i64) -> UnixTime {
        let within = now.max(self.own.not_before).min(self.own.not_after);
        UnixTime::since_unix_epoch(Duration::from_secs(within.try_into().unwrap_or(0)))
    }

    /// Returns the trusted authorities and any root in this node's own chain, for checking that chain only.
    ///
    /// Peers may trust a root that this node does not, as when each node lists only the authorities of the others.
    fn roots_of_own_chain(&self) -> RootCertStore {
        let is_root = |der: &&CertificateDer<'static>| {
            X509Certificate::from_der(der).is_ok_and(|(_, x509)| x509.subject() == x509.issuer())
        };
        let mut roots = RootCertStore::clone(&self.roots);
        roots.add_parsable_certificates(self.key.cert.iter().filter(is_root).cloned());
        roots
    }

    /// Checks that the certificate entitles this node to the name `node`.
    pub(super) fn check_name(&self, shared: &[String], node: &NodeId) -> Result<(), TlsError> {
        match self.own.identity(shared) {
            Identity::AnyNode => Ok(()),
            Identity::Nodes { nodes, .. } if nodes.iter().any(|name| name == node.as_str()) => Ok(()),
            Identity::Nodes { names, .. } => Err(TlsError::Name { node: node.clone(), names }),
            Identity::NotShared { names, expected } => Err(TlsError::Identity { names, expected }),
        }
    }

    /// Translates a failure to verify this node's own chain for `usage`.
    fn explain(&self, error: Error, usage: &'static str, now: i64) -> TlsError {
        use CertificateError as Cause;
        let names = self.own.describe_names();
        let reason = match error {
            Error::InvalidCertificate(Cause::InvalidPurpose | Cause::InvalidPurposeContext { .. }) => {
                return TlsError::Usage { names, missing: usage };
            }
            Error::InvalidCertificate(
                Cause::Expired
                | Cause::ExpiredContext { .. }
                | Cause::NotValidYet
                | Cause::NotValidYetContext { .. },
            ) => {
                let mut chain = self.key.cert.iter().filter_map(|der| CertificateInfo::of(der));
                match chain.find_map(|info| info.check_time(now).err()) {
                    Some(invalid) => return invalid,
                    None => error.to_string(),
                }
            }
            Error::InvalidCertificate(
                Cause::UnknownIssuer
                | Cause::BadSignature
                | Cause::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ) => format!(
                "it was issued by {:?} and does not chain to a trusted authority ({:?}, by key); append any \
                 missing intermediate certificate to it, or add its authority to the trusted ones",
                self.own.issuer, self.trusted
            ),
            _ if self.own.is_authority => {
                "it is an authority's certificate (CA:TRUE); issue one for the node with that authority"
                    .into()
            }
            error => error.to_string(),
        };
        TlsError::Chain { names, reason }
    }
}

/// Checks that `certificate` belongs to `key`, unless the provider cannot tell.
fn check_key(certificate: &CertificateDer<'static>, key: &Arc<dyn SigningKey>) -> Result<(), Error> {
    match CertifiedKey::new(vec![certificate.clone()], key.clone()).keys_match() {
        Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(()),
        checked => checked,
    }
}
