//! The three files of a node's credentials, and their usual names.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;

use super::TlsError;
use super::credentials::Credentials;

/// Maximum size of a PEM file, in bytes.
const MAX_PEM: u64 = 1 << 20;

/// The names of the authorities, the certificate and the key in a directory, in order of preference.
const LAYOUTS: [[&str; 3]; 3] = [
    ["ca.pem", "cert.pem", "key.pem"],
    ["ca.crt", "tls.crt", "tls.key"],
    ["svid_bundle.pem", "svid.pem", "svid_key.pem"],
];

/// The paths of the credentials. Symbolic links are followed at each load, because Kubernetes renews a
/// mounted secret by replacing one.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) ca: PathBuf,
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
}

impl Files {
    /// Chooses the first layout with a certificate and a key, or else with one of them, so that loading names the
    /// missing file. The file of trusted authorities often comes from another source, so it may have the name from any
    /// layout.
    pub(super) fn find(directory: &Path) -> Result<Self, TlsError> {
        // a file that cannot be examined counts as present, so that loading reports the reason
        let has = |name: &str| directory.join(name).try_exists().unwrap_or(true);
        let complete = LAYOUTS.into_iter().find(|[_, cert, key]| has(cert) && has(key));
        let partial = || LAYOUTS.into_iter().find(|[_, cert, key]| has(cert) || has(key));
        let Some([ca, cert, key]) = complete.or_else(partial) else {
            let expected = LAYOUTS.map(|names| names.join(", ")).join("; or ");
            let error = std::fs::metadata(directory).err().unwrap_or_else(|| {
                io::Error::new(io::ErrorKind::NotFound, format!("the directory must contain {expected}"))
            });
            return Err(TlsError::Read { path: directory.join("cert.pem"), error });
        };
        let mut ca_names = [ca].into_iter().chain(LAYOUTS.map(|[ca, ..]| ca));
        let ca = ca_names.find(|name| has(name)).unwrap_or(ca);
        Ok(Self { ca: directory.join(ca), cert: directory.join(cert), key: directory.join(key) })
    }

    pub(super) fn load(&self, provider: Arc<CryptoProvider>) -> Result<Credentials, TlsError> {
        Credentials::parse(&read(&self.ca)?, &read(&self.cert)?, &read(&self.key)?, provider)
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let error = match File::open(path).and_then(|file| file.take(MAX_PEM + 1).read_to_end(&mut bytes)) {
        Ok(length) if length as u64 <= MAX_PEM => return Ok(bytes),
        Ok(_) => io::Error::other(format!("longer than {MAX_PEM} bytes")),
        Err(error) => error,
    };
    Err(TlsError::Read { path: path.to_owned(), error })
}
