//! Errors from checking, storing and obtaining certificates. No message contains a private key.

use client::Problem;
use secrets::SecretError;
use std::path::PathBuf;
use thiserror::Error;

/// Failure of an operation on a certificate.
#[derive(Debug, Error)]
pub enum CertificateError {
    #[error("the chain has no readable certificate; expected PEM, starting with -----BEGIN CERTIFICATE-----")]
    NoCertificate,
    #[error("the chain or the key has more than {limit} bytes")]
    TooLarge { limit: usize },
    #[error("found no private key; expected PEM (PKCS #8, PKCS #1 or SEC 1) without a passphrase")]
    NoKey,
    #[error("the private key does not belong to any certificate of the chain")]
    KeyMismatch,
    #[error("the private key is damaged or unsupported; use RSA with 2,048 to 4,096 bits, P-256, P-384 or Ed25519")]
    UnsupportedKey,
    #[error("the certificate has no DNS name in its subject alternative names, so clients would refuse it")]
    NoNames,
    #[error("the certificate has expired")]
    Expired,
    #[error("the certificate is not valid yet")]
    NotYetValid,
    #[error(
        "the certificate of {subject:?} is not among the issuers of the server's; remove it, or add the missing issuer"
    )]
    Unrelated { subject: String },
    #[error("clients would refuse the chain: {0}; ask its authority for the current certificates")]
    Chain(String),
    #[error("{0:?} is not a valid name for a certificate; use a DNS name or a word in lower case")]
    Name(String),
    #[error("no certificate {0}; `shoal route cert ls` lists them")]
    NotFound(String),
    #[error("no certificate is stored for {0}; it is listed because a route has this name, see `shoal route ls`")]
    NotStored(String),
    #[error("failed to order a certificate for {name}: {reason}")]
    NotOrdered { name: String, reason: String },
    #[error("the mesh has reached the limit of {limit} certificates; remove some with `shoal route cert rm`")]
    TooMany { limit: usize },
    #[error("failed to generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    #[error("the request to the ACME server failed: {}", text::error::chain(.0))]
    Acme(#[from] instant_acme::Error),
    /// The ACME server did not accept a challenge, or answered against the protocol.
    #[error("{0}")]
    Refused(String),
    #[error("the order was not complete after {minutes} minutes")]
    Late { minutes: u64 },
    #[error("no proxy is ready to answer the challenge; see `shoal route ls`")]
    NotServed,
    #[error("failed to run the hook {} {verb}: {cause}", path.display())]
    Hook { path: PathBuf, verb: &'static str, cause: String },
    #[error("failed to read {}: {cause}", path.display())]
    File { path: PathBuf, cause: String },
    #[error(transparent)]
    Secret(#[from] SecretError),
}

impl From<p2p::mesh::Error> for CertificateError {
    fn from(error: p2p::mesh::Error) -> Self {
        Self::Secret(error.into())
    }
}

impl From<CertificateError> for Problem {
    fn from(error: CertificateError) -> Self {
        match error {
            CertificateError::Secret(error) => error.into(),
            CertificateError::NotFound(_) => Self::not_found(error),
            _ => Self::refused(error),
        }
    }
}
