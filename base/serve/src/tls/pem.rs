//! Reads certificates and keys from files in PEM.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The reason why a file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    #[error("it holds no certificate, or a damaged one; expected PEM, starting with -----BEGIN CERTIFICATE-----")]
    Certificate,
    #[error("it holds no private key; expected PEM (PKCS #8, PKCS #1 or SEC 1) without a passphrase")]
    Key,
}

/// Returns the certificates of a file, of which there is at least one.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&without_marks(file)).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or(PemError::Certificate)
}

/// Returns the first private key of a file.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_slice(&without_marks(file)).map_err(|_| PemError::Key)
}

/// Removes byte order marks, after which rustls would silently skip a section. A file that was
/// joined from others can have several.
pub fn without_marks(file: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(file).replace('\u{feff}', "").into_bytes()
}
