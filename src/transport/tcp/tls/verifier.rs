//! Verification of a peer's certificate during the TLS handshake, and the messages for refusals.

use std::fmt;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::verify_tls13_signature;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
};

use super::certificate::{CertificateInfo, time};
use super::credentials::Credentials;
use crate::runtime::sync::Mutex;
use crate::transport::tcp::auth::Reject;

/// Verifies the peer's certificate on one connection, and records the detailed reason if it is refused.
pub(super) struct Verifier {
    loaded: Arc<Credentials>,
    refusal: Mutex<Option<Reject>>,
}

impl Verifier {
    pub(super) fn new(loaded: Arc<Credentials>) -> Self {
        Self { loaded, refusal: Mutex::default() }
    }

    /// Takes the reason why the peer's certificate was refused, which has more detail than rustls's error.
    pub(super) fn take_refusal(&self) -> Option<Reject> {
        self.refusal.lock().take()
    }

    /// Returns `checked` unchanged. If it is an error, first records why the certificate `der` was refused.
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
        let checked = self.loaded.verify_server(&self.loaded.roots, end_entity, intermediates, now);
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
        verify_tls13_signature(message, cert, dss, &self.loaded.provider.signature_verification_algorithms)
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
        verify_tls13_signature(message, cert, dss, &self.loaded.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.loaded.provider.signature_verification_algorithms.supported_schemes()
    }
}

// Messages for refusals.
impl Credentials {
    /// Translates a rustls error into the reason for a failed handshake.
    pub(super) fn reject(&self, error: &Error) -> Reject {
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
        let names = self.own.describe_names();
        let issuer = &self.own.issuer;
        let valid = self.own.valid();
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
        let names = theirs.describe_names();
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
