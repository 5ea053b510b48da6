//! The TLS handshake of one connection, on either side.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{ClientConfig, ConnectionCommon, Error, ServerConfig, version};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::TlsOptions;
use super::certificate::CertificateInfo;
use super::credentials::Credentials;
use super::verifier::Verifier;
use crate::transport::tcp::auth::{Reject, TlsPeer};
use crate::transport::tcp::listener::close_after;
use crate::transport::tcp::preamble::{Foreign, Sniffed, sniff};

/// The label for exporting keying material from the TLS session. Proofs of the shared secret cover that material, which
/// binds them to this session.
const BINDING_LABEL: &[u8] = b"EXPORTER-muster-router-tcp";

impl TlsOptions {
    /// Runs the client side of the TLS handshake. The caller enforces the timeout.
    ///
    /// # Errors
    /// Returns a [`Reject`], after giving the peer time to read the TLS alert.
    pub(crate) async fn connect(&self, stream: TcpStream) -> Result<(TlsStream<TcpStream>, TlsPeer), Reject> {
        let loaded = self.current().await;
        let verifier = Arc::new(Verifier::new(loaded.clone()));
        let config = client_config(&loaded, verifier.clone()).map_err(|error| loaded.reject(&error))?;
        // a placeholder: SNI is disabled, and the certificate is checked against the node name that the peer claims
        // after the TLS handshake
        let name = ServerName::try_from("muster")
            .map_err(|_| Reject::Tls { reason: "invalid server name".into() })?;
        let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).into_fallible().await;
        match connected {
            Ok(stream) => {
                peer_of(stream.get_ref().1, &self.shared.identities).map(|peer| (stream.into(), peer))
            }
            Err((error, stream)) => Err(self.failed(&verifier, error, stream).await),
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
                close_after(&reject.encode(), stream.split()).await;
            }
            return Err(reject);
        }
        let loaded = self.current().await;
        let verifier = Arc::new(Verifier::new(loaded.clone()));
        let config = server_config(&loaded, verifier.clone()).map_err(|error| loaded.reject(&error))?;
        match TlsAcceptor::from(Arc::new(config)).accept(stream).into_fallible().await {
            Ok(stream) => {
                peer_of(stream.get_ref().1, &self.shared.identities).map(|peer| (stream.into(), peer))
            }
            Err((error, stream)) => Err(self.failed(&verifier, error, stream).await),
        }
    }

    /// Returns the reason for a failed TLS handshake, after giving the peer time to read the alert.
    async fn failed(&self, verifier: &Verifier, error: io::Error, mut stream: TcpStream) -> Reject {
        // rustls has written the alert already
        close_after(&[], stream.split()).await;
        verifier.take_refusal().unwrap_or_else(|| self.reject_of(&error))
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

/// Extracts what authentication needs from a completed TLS handshake: the node names that the peer's certificate
/// allows, and the channel binding. `shared` lists the certificate names that allow any node name.
fn peer_of<Side>(connection: &ConnectionCommon<Side>, shared: &[String]) -> Result<TlsPeer, Reject> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let identity = certificate.and_then(|der| CertificateInfo::of(der)).map(|info| info.identity(shared));
    let binding = connection.export_keying_material([0; 32], BINDING_LABEL, None);
    match (identity, binding) {
        (Some(identity), Ok(binding)) => Ok(TlsPeer { binding, identity }),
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
