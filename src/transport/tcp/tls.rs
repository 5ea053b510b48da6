//! Mutual TLS: each end presents a certificate that is signed by the cluster's authority and names its node.
//!
//! Only TLS 1.3 is used, with the *ring* provider regardless of the process's default. A dialler does not
//! know the peer's name before the preamble, so verification has two steps:
//!
//! 1. During the TLS handshake: the certificate chains to a trusted authority, is currently valid, and allows
//!    this use.
//! 2. On receiving the preamble (in [`super::auth`]): the certificate names the node that the preamble
//!    claims.
//!
//! Session resumption is disabled, so every connection is verified against the currently loaded authorities.
//! [`TlsOptions`] documents which names count.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, ConnectionCommon, DigitallySignedStruct,
    DistinguishedName, Error, PeerMisbehaved, RootCertStore, ServerConfig, SignatureScheme, version,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

use super::auth::{Reject, TlsPeer, format_names};
use super::preamble::{Foreign, Sniffed, sniff};
use crate::sync::Mutex;
use crate::types::NodeId;

/// The exporter label of the channel binding for the secret's proofs.
const BINDING_LABEL: &[u8] = b"EXPORTER-muster-router-tcp";
/// The prefix of a URI subject alternative name that identifies a node.
const URI_SCHEME: &str = "muster://";
/// Maximum size of a PEM file, in bytes.
const MAX_PEM: u64 = 1 << 20;
/// Time allowed for a refused peer to read the alert.
const REFUSAL_LINGER: Duration = Duration::from_millis(500);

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
         URI:{URI_SCHEME}{node}"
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
#[derive(Clone)]
pub struct TlsOptions {
    shared: Arc<Shared>,
}

struct Shared {
    directory: Option<PathBuf>,
    loaded: ArcSwap<Credentials>,
    /// The nodes that use these options; a new certificate must name all of them. The lock also serializes
    /// replacements.
    users: Mutex<Vec<NodeId>>,
}

/// A parsed and validated set of certificates.
struct Credentials {
    provider: Arc<CryptoProvider>,
    key: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    own: CertificateInfo,
    /// The subjects of the trusted authorities, for error messages.
    trusted: String,
}

/// The fields of a certificate that name checks, validity checks and error messages use.
#[derive(Clone, Debug)]
struct CertificateInfo {
    names: Vec<String>,
    issuer: String,
    not_before: i64,
    not_after: i64,
}

impl TlsOptions {
    /// Loads the certificates from three files in `directory`.
    ///
    /// * `ca.pem`: one or more trusted authorities.
    /// * `cert.pem`: the node's certificate, followed by any intermediate certificates.
    /// * `key.pem`: the node's private key.
    ///
    /// A certificate outside its validity period is accepted with a warning, but peers will refuse it.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file is unreadable, larger than 1 MiB or invalid, or if the key does not
    /// match the certificate.
    pub fn from_dir(directory: impl Into<PathBuf>) -> Result<Self, TlsError> {
        let directory = directory.into();
        let loaded = Credentials::read(&directory)?;
        Ok(Self::new(Some(directory), loaded))
    }

    /// Loads the certificates from PEM text. The arguments correspond to the files of
    /// [`TlsOptions::from_dir`].
    ///
    /// # Errors
    /// Returns a [`TlsError`] if an argument is invalid or the key does not match the certificate.
    pub fn from_pem(
        ca: impl AsRef<[u8]>,
        cert: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<Self, TlsError> {
        Ok(Self::new(None, Credentials::parse(ca.as_ref(), cert.as_ref(), key.as_ref())?))
    }

    fn new(directory: Option<PathBuf>, loaded: Credentials) -> Self {
        if let Err(error) = loaded.own.check_time(now()) {
            tracing::warn!(
                %error,
                names = format_names(&loaded.own.names),
                "peers will refuse this certificate"
            );
        }
        let loaded = ArcSwap::from_pointee(loaded);
        Self { shared: Arc::new(Shared { directory, loaded, users: Mutex::default() }) }
    }

    /// Reads the directory again. New connections use the new certificates; existing ones are not affected.
    ///
    /// The files are not watched, so call this when they change, for example on `SIGHUP`. This method does
    /// blocking file I/O.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if the files cannot be loaded, or if the new certificate is outside its
    /// validity period or does not name every node that uses these options. The old certificates then stay in
    /// use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let Some(directory) = &self.shared.directory else { return Err(TlsError::NoDirectory) };
        self.replace(|| Credentials::read(directory))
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
        self.replace(|| Credentials::parse(ca.as_ref(), cert.as_ref(), key.as_ref()))
    }

    fn replace(&self, load: impl FnOnce() -> Result<Credentials, TlsError>) -> Result<(), TlsError> {
        // load under the lock, so that concurrent reloads cannot leave the older files in use
        let users = self.shared.users.lock();
        let loaded = load()?;
        loaded.own.check_time(now())?;
        users.iter().try_for_each(|node| loaded.own.check_name(node))?;
        self.shared.loaded.store(Arc::new(loaded));
        Ok(())
    }

    /// Registers `node` as a user of these options.
    ///
    /// # Errors
    /// Returns [`TlsError::Name`] if the certificate does not name `node`.
    pub(crate) fn use_for(&self, node: &NodeId) -> Result<(), TlsError> {
        let mut users = self.shared.users.lock();
        self.shared.loaded.load().own.check_name(node)?;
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
            .field("directory", &self.shared.directory)
            .field("names", &loaded.own.names)
            .field("trusted", &loaded.trusted)
            .finish_non_exhaustive()
    }
}

// Connections.
impl TlsOptions {
    /// Runs the client side of the TLS handshake. The caller enforces the timeout.
    ///
    /// # Errors
    /// Returns a [`Reject`], after giving the peer time to read the TLS alert.
    pub(crate) async fn connect(&self, stream: TcpStream) -> Result<(TlsStream<TcpStream>, TlsPeer), Reject> {
        let loaded = self.shared.loaded.load_full();
        let verifier = Arc::new(Verifier::new(loaded.clone()));
        let config = client_config(&loaded, verifier.clone()).map_err(|error| loaded.reject(&error))?;
        // a placeholder: SNI is disabled, and the certificate is checked against the preamble instead
        let name = ServerName::try_from("muster")
            .map_err(|_| Reject::Tls { reason: "invalid server name".into() })?;
        let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).into_fallible().await;
        match connected {
            Ok(stream) => peer_of(stream.get_ref().1).map(|peer| (stream.into(), peer)),
            Err((error, stream)) => {
                linger(stream).await;
                Err(verifier.take_refusal().unwrap_or_else(|| self.reject_of(&error)))
            }
        }
    }

    /// Runs the server side of the TLS handshake. The caller enforces the timeout.
    ///
    /// # Errors
    /// Returns a [`Reject`], after giving the peer time to read the TLS alert. A peer that speaks this
    /// protocol without TLS gets a plaintext refusal instead.
    pub(crate) async fn accept(
        &self,
        mut stream: TcpStream,
    ) -> Result<(TlsStream<TcpStream>, TlsPeer), Reject> {
        if let Err(reject) = is_tls(&stream).await {
            if reject.should_notify_peer() {
                let _ = stream.write_all(&reject.encode()).await;
                linger(stream).await;
            }
            return Err(reject);
        }
        let loaded = self.shared.loaded.load_full();
        let verifier = Arc::new(Verifier::new(loaded.clone()));
        let config = server_config(&loaded, verifier.clone()).map_err(|error| loaded.reject(&error))?;
        match TlsAcceptor::from(Arc::new(config)).accept(stream).into_fallible().await {
            Ok(stream) => peer_of(stream.get_ref().1).map(|peer| (stream.into(), peer)),
            Err((error, stream)) => {
                linger(stream).await;
                Err(verifier.take_refusal().unwrap_or_else(|| self.reject_of(&error)))
            }
        }
    }

    /// Translates an I/O error on a TLS stream. In TLS 1.3 a client learns that its certificate was refused
    /// only after its own handshake has completed, so errors from the first reads must be translated too.
    pub(crate) fn reject_of(&self, error: &io::Error) -> Reject {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(error) => self.shared.loaded.load().reject(error),
            None => Reject::Closed,
        }
    }
}

/// Checks that the peer starts a TLS handshake, without consuming any bytes.
async fn is_tls(stream: &TcpStream) -> Result<(), Reject> {
    let mut first = [0; 8];
    let length = stream.peek(&mut first).await.map_err(|_| Reject::Closed)?;
    match first.get(..length) {
        None | Some([]) => Err(Reject::Closed),
        Some([0x16, ..]) => Ok(()),
        Some(bytes) => Err(match sniff(bytes) {
            Sniffed::Ours => Reject::PlainForTls,
            // an incomplete HTTP method name
            Sniffed::Undecided => Reject::Foreign { what: Foreign::Http },
            Sniffed::Foreign(Foreign::Tls) => Reject::Foreign { what: Foreign::Unknown },
            Sniffed::Foreign(what) => Reject::Foreign { what },
        }),
    }
}

/// Half-closes the connection and drains it, so that the peer can read the last bytes written. Closing with
/// unread input would send a reset, which can discard them.
async fn linger(mut stream: TcpStream) {
    let drained = async {
        stream.shutdown().await?;
        let mut ignored = [0; 512];
        while stream.read(&mut ignored).await? > 0 {}
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(REFUSAL_LINGER, drained).await;
}

fn peer_of<Side>(connection: &ConnectionCommon<Side>) -> Result<TlsPeer, Reject> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let names = certificate.and_then(|der| CertificateInfo::of(der)).map(|info| info.names);
    let binding = connection.export_keying_material([0; 32], BINDING_LABEL, None);
    match (names, binding) {
        (Some(names), Ok(binding)) => Ok(TlsPeer { binding, names }),
        _ => Err(Reject::Tls { reason: "the certificate could not be read".into() }),
    }
}

fn client_config(loaded: &Credentials, verifier: Arc<Verifier>) -> Result<ClientConfig, Error> {
    let mut config = ClientConfig::builder_with_provider(loaded.provider.clone())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(loaded.key.clone())));
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(config)
}

fn server_config(loaded: &Credentials, verifier: Arc<Verifier>) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(loaded.provider.clone())
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(loaded.key.clone())));
    config.send_tls13_tickets = 0;
    Ok(config)
}

// Loading.
impl Credentials {
    fn read(directory: &Path) -> Result<Self, TlsError> {
        let read = |name: &str| {
            let path = directory.join(name);
            let length = std::fs::metadata(&path).map(|metadata| metadata.len());
            let bytes = match length {
                Ok(length) if length > MAX_PEM => {
                    Err(io::Error::other(format!("longer than {MAX_PEM} bytes")))
                }
                Ok(_) => std::fs::read(&path),
                Err(error) => Err(error),
            };
            bytes.map_err(|error| TlsError::Read { path, error })
        };
        Self::parse(&read("ca.pem")?, &read("cert.pem")?, &read("key.pem")?)
    }

    fn parse(ca: &[u8], cert: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        let mut trusted = Vec::new();
        for der in certificates("ca", ca)? {
            let info = X509Certificate::from_der(&der).map(|(_, x509)| x509.subject().to_string());
            trusted.push(info.unwrap_or_default());
            roots.add(der).map_err(|error| pem_error("ca", error))?;
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| pem_error("ca", error))?;
        let chain = certificates("cert", cert)?;
        let Some(own) = chain.first().and_then(|der| CertificateInfo::of(der)) else {
            return Err(pem_error("cert", "the first certificate cannot be read"));
        };
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| pem_error("key", error))?;
        let key = CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
            Error::InconsistentKeys(_) => {
                TlsError::KeyMismatch { names: format_names(&own.names), reason: error.to_string() }
            }
            error => pem_error("key", error),
        })?;
        Ok(Self { provider, key: Arc::new(key), roots, clients, own, trusted: trusted.join("; ") })
    }

    fn reject(&self, error: &Error) -> Reject {
        match error {
            Error::AlertReceived(alert) => self.refused_by_alert(*alert),
            Error::InvalidMessage(_) => Reject::Tls { reason: "the other end does not speak TLS".into() },
            error => Reject::Tls { reason: error.to_string() },
        }
    }

    /// Describes the peer's refusal of our certificate. An alert carries no details, so they come from our
    /// own certificate.
    fn refused_by_alert(&self, alert: AlertDescription) -> Reject {
        let why = match alert {
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "the peer does not trust its authority"
            }
            AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateRequired
            | AlertDescription::AccessDenied => "it is not valid for this use",
            alert => {
                return Reject::Tls { reason: format!("the other end sent the alert {alert:?}") };
            }
        };
        let CertificateInfo { names, issuer, .. } = &self.own;
        let (names, valid) = (format_names(names), self.own.valid());
        Reject::Certificate {
            reason: format!(
                "our certificate for {names}, issued by {issuer:?} and valid {valid}, was refused by the \
                 other end: {why} ({alert:?})"
            ),
        }
    }

    /// Describes why this node refused the peer's certificate.
    fn describe_refusal(&self, der: &CertificateDer<'_>, at: UnixTime, error: &Error) -> Reject {
        let Some(theirs) = CertificateInfo::of(der) else {
            return Reject::Certificate {
                reason: format!("a certificate that cannot be read was refused: {error}"),
            };
        };
        let names = format_names(&theirs.names);
        let reason = match error {
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ) => format!(
                "a certificate for {names} was refused: it was issued by {:?}, and this node trusts \
                 only {:?} (by key, not by name)",
                theirs.issuer, self.trusted
            ),
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => format!(
                "a certificate for {names} was refused: it is valid {}, but the local time is {}",
                theirs.valid(),
                time(i64::try_from(at.as_secs()).unwrap_or(i64::MAX))
            ),
            error => format!("a certificate for {names} was refused: {error}"),
        };
        Reject::Certificate { reason }
    }
}

fn pem_error(what: &'static str, reason: impl ToString) -> TlsError {
    TlsError::Pem { what, reason: reason.to_string() }
}

fn certificates(what: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err(pem_error(what, "no certificate found")),
        Ok(found) => Ok(found),
        Err(error) => Err(pem_error(what, error)),
    }
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

fn time(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds)
        .map_or_else(|_| format!("{seconds} s after 1970"), |time| time.to_string())
}

impl CertificateInfo {
    fn of(der: &[u8]) -> Option<Self> {
        let (_, x509) = X509Certificate::from_der(der).ok()?;
        let mut names = Vec::new();
        if let Ok(Some(alternative)) = x509.subject_alternative_name() {
            for name in &alternative.value.general_names {
                match name {
                    GeneralName::DNSName(name) => names.push((*name).to_owned()),
                    GeneralName::URI(uri) => {
                        names.extend(uri.strip_prefix(URI_SCHEME).and_then(decode_percent))
                    }
                    _ => {}
                }
            }
        }
        let validity = x509.validity();
        Some(Self {
            names,
            issuer: x509.issuer().to_string(),
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        })
    }

    fn valid(&self) -> String {
        format!("from {} to {}", time(self.not_before), time(self.not_after))
    }

    fn check_time(&self, now: i64) -> Result<(), TlsError> {
        match (self.not_before..=self.not_after).contains(&now) {
            true => Ok(()),
            false => Err(TlsError::Time { valid: self.valid(), now: time(now) }),
        }
    }

    fn check_name(&self, node: &NodeId) -> Result<(), TlsError> {
        match self.names.iter().any(|name| name == node.as_str()) {
            true => Ok(()),
            false => Err(TlsError::Name { node: node.clone(), names: format_names(&self.names) }),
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

/// Verifies the peer's certificate on one connection, and records the detailed reason if it is refused.
struct Verifier {
    loaded: Arc<Credentials>,
    refusal: Mutex<Option<Reject>>,
}

impl Verifier {
    fn new(loaded: Arc<Credentials>) -> Self {
        Self { loaded, refusal: Mutex::default() }
    }

    fn take_refusal(&self) -> Option<Reject> {
        self.refusal.lock().take()
    }

    fn record_failure<T>(
        &self,
        der: &CertificateDer<'_>,
        at: UnixTime,
        checked: Result<T, Error>,
    ) -> Result<T, Error> {
        if let Err(error) = &checked {
            *self.refusal.lock() = Some(self.loaded.describe_refusal(der, at, error));
        }
        checked
    }

    fn check_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.loaded.provider.signature_verification_algorithms)
    }
}

/// Fails a TLS 1.2 signature check. Unreachable, because only TLS 1.3 is enabled.
fn no_tls12() -> Result<HandshakeSignatureValid, Error> {
    Err(Error::PeerMisbehaved(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme))
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").field("trusted", &self.loaded.trusted).finish_non_exhaustive()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let algorithms = self.loaded.provider.signature_verification_algorithms.all;
        let checked = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.loaded.roots,
                intermediates,
                now,
                algorithms,
            )
        });
        self.record_failure(end_entity, now, checked).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        no_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.loaded.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        true
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.loaded.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let checked = self.loaded.clients.verify_client_cert(end_entity, intermediates, now);
        self.record_failure(end_entity, now, checked)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        no_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.loaded.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests;
