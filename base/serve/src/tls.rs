//! TLS settings with ring's cryptography, and the ways to verify a server.

pub mod pem;
mod trust;

pub use trust::{authorities, system_and};

use pem::PemError;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms, ring::default_provider};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, ServerConfig, SignatureScheme,
};
use std::fmt;
use std::sync::Arc;

/// Returns the settings of a server that has one certificate and asks clients for none.
pub fn server_config(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(default_provider().into());
    let resolver = Arc::new(SingleCertAndKey::from(certified_key(&chain, key)?));
    Ok(builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_cert_resolver(resolver))
}

/// Pairs a key with its chain, which may be in any order. The result has the key's certificate
/// first, then its issuers, then all others. Unlike rustls, this accepts every critical extension.
pub fn certified_key(chain: &[CertificateDer<'static>], key: PrivateKeyDer<'static>) -> Result<CertifiedKey, Error> {
    let key = default_provider().key_provider.load_private_key(key)?;
    let public = key.public_key().map(|public| public.to_vec()).unwrap_or_default();
    let mut rest = Vec::new();
    for (index, der) in chain.iter().enumerate() {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
        if !chain[..index].contains(der) {
            rest.push((der.clone(), parsed));
        }
    }
    let leaf = rest.iter().position(|(_, parsed)| parsed.public_key().raw == public.as_slice());
    let mut next = Some(leaf.ok_or(Error::InconsistentKeys(InconsistentKeys::KeyMismatch))?);
    let mut sorted = Vec::new();
    while let Some(index) = next {
        let (der, issued) = rest.remove(index);
        sorted.push(der);
        next = rest.iter().position(|(_, parsed)| parsed.subject().as_raw() == issued.issuer().as_raw());
    }
    sorted.extend(rest.into_iter().map(|(der, _)| der));
    Ok(CertifiedKey::new(sorted, key))
}

/// Returns the settings of a client that has no certificate.
pub fn client_config(verifier: Arc<dyn ServerCertVerifier>) -> Result<ClientConfig, Error> {
    let builder =
        ClientConfig::builder_with_provider(default_provider().into()).with_safe_default_protocol_versions()?;
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Returns the settings of a client that trusts only the [`authorities`] in a file in PEM.
pub fn trusting(file: &[u8]) -> Result<ClientConfig, PemError> {
    authorities(pem::certificates(file)?).and_then(client_config).map_err(|_| PemError::Certificate)
}

/// Accepts a server that holds a key for whose `SubjectPublicKeyInfo` `is_pinned` returns true.
pub fn pinned_key(is_pinned: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Arc<dyn ServerCertVerifier> {
    Arc::new(KeyVerifier::new(Some(Box::new(is_pinned))))
}

/// Accepts every server, even one whose certificate rustls cannot parse. The connection is
/// encrypted, but the server is not authenticated.
pub fn any_certificate() -> Arc<dyn ServerCertVerifier> {
    Arc::new(KeyVerifier::new(None))
}

type Pin = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// Ignores the names, dates and issuer of a certificate.
struct KeyVerifier {
    /// Without a pin, signatures are not checked, because an attacker could sign with any key.
    pin: Option<Pin>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl KeyVerifier {
    fn new(pin: Option<Pin>) -> Self {
        Self { pin, algorithms: default_provider().signature_verification_algorithms }
    }
}

impl fmt::Debug for KeyVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyVerifier").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(is_pinned) = &self.pin
            && !is_pinned(&ParsedCertificate::try_from(certificate)?.subject_public_key_info())
        {
            return Err(Error::General("the node's public key does not match the pin".to_owned()));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.pin {
            Some(_) => crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.pin {
            Some(_) => crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
