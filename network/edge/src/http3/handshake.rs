//! The TLS handshake of QUIC, with the certificates and the client authorities of TLS over TCP.

use crate::config::Config;
use crate::message::Client;
use crate::tls;
use quinn::crypto::rustls::{HandshakeData, QuicServerConfig};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};

/// Returns the settings for one handshake.
pub(super) fn settings(config: Arc<Config>) -> io::Result<Arc<QuicServerConfig>> {
    let certificates = config.tls.resolver();
    let by_name = Arc::new(ByName { certificates, config: Mutex::new(Some(config)), verifier: OnceLock::new() });
    let builder = ServerConfig::builder_with_provider(tls::PROVIDER.clone());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
    let mut settings = builder.with_client_cert_verifier(by_name.clone()).with_cert_resolver(by_name);
    settings.alpn_protocols = vec![b"h3".to_vec()];
    settings.session_storage = Arc::new(NoServerSessionStorage {});
    QuicServerConfig::try_from(settings).map(Arc::new).map_err(io::Error::other)
}

/// Describes the client of a finished handshake on the socket `local`.
pub(super) fn describe(quic: &quinn::Connection, local: SocketAddr, config: &Config) -> Client {
    let hello = quic.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let name = hello.and_then(|hello| hello.server_name).unwrap_or_default();
    let chain = quic.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    let tls = config.tls.describe(name.trim_end_matches('.').to_ascii_lowercase(), chain.as_deref().map(Vec::as_slice));
    let peer = quic.remote_address();
    Client {
        peer: SocketAddr::new(peer.ip().to_canonical(), peer.port()),
        local: SocketAddr::new(quic.local_ip().unwrap_or_else(|| local.ip()).to_canonical(), local.port()),
        port: local.port(),
        tls: Some(tls),
        login: Default::default(),
    }
}

/// Selects the client authorities by server name. `quinn` needs its TLS settings before it has read
/// that name, but rustls asks for the server's certificate before it asks about the client's.
#[derive(Debug)]
struct ByName {
    certificates: Arc<dyn ResolvesServerCert>,
    /// Released with the client's hello, so that a long connection keeps no old snapshot.
    config: Mutex<Option<Arc<Config>>>,
    verifier: OnceLock<Arc<dyn ClientCertVerifier>>,
}

impl ByName {
    fn verifier(&self) -> &dyn ClientCertVerifier {
        self.verifier.get().map_or(&NoClientAuth, |verifier| &**verifier)
    }
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(config) = self.config.lock().ok()?.take() {
            self.verifier.set(config.tls.client_verifier(&tls::server_name(&hello))).ok()?;
        }
        self.certificates.resolve(hello)
    }
}

impl ClientCertVerifier for ByName {
    fn offer_client_auth(&self) -> bool {
        self.verifier().offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier().client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier().root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verifier().verify_client_cert(leaf, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier().supported_verify_schemes()
    }
}
