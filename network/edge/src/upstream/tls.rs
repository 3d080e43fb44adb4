//! TLS towards backends.

use rustls::ClientConfig;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

type LazyConfig = OnceLock<Result<Arc<ClientConfig>, rustls::Error>>;

/// The TLS settings for one backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Peer {
    /// The name or address that the certificate must have.
    name: String,
    trust: Trust,
    offers_http2: bool,
}

/// The certificates that a backend may show.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trust {
    System,
    Any,
    /// Those of these authorities, in PEM.
    Authorities(Arc<str>),
}

impl Peer {
    /// Returns the settings. `address` stands in for a `name` that is no DNS name or address.
    pub(super) fn new(name: &str, address: SocketAddr, trust: Trust, offers_http2: bool) -> Self {
        let name =
            if ServerName::try_from(name).is_ok() { name.to_ascii_lowercase() } else { address.ip().to_string() };
        Self { name, trust, offers_http2 }
    }

    pub(super) async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        // Each kind is built on first use, since most proxies never need the system's authorities.
        static CONFIGS: [[LazyConfig; 2]; 2] = [const { [const { OnceLock::new() }; 2] }; 2];
        let shared = |kind: usize| CONFIGS[kind][usize::from(self.offers_http2)].get_or_init(|| self.config()).clone();
        let config = match self.trust {
            Trust::System => shared(0),
            Trust::Any => shared(1),
            Trust::Authorities(_) => self.config(),
        };
        let name = ServerName::try_from(self.name.clone()).map_err(io::Error::other)?;
        TlsConnector::from(config.map_err(io::Error::other)?).connect(name, stream).await
    }

    fn config(&self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let mut config = serve::tls::client_config(match &self.trust {
            // Any key will do, but the backend must prove that it holds it.
            Trust::Any => serve::tls::pinned_key(|_| true),
            Trust::Authorities(pem) => serve::tls::authorities(crate::tls::certificates(pem))?,
            Trust::System => Arc::new(rustls_platform_verifier::Verifier::new(default_provider().into())?),
        })?;
        config.alpn_protocols = self.offers_http2.then(|| b"h2".to_vec()).into_iter().collect();
        config.alpn_protocols.push(b"http/1.1".to_vec());
        Ok(Arc::new(config))
    }
}
