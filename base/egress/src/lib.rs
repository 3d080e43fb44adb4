//! Creates the HTTP clients that reach servers outside of the mesh.
//!
//! The caller names a [`Policy`] and adds its timeouts. Building a client blocks while it reads the
//! system's certificates. This crate is apart from `serve`, whose other users need no `reqwest`.

use reqwest::{ClientBuilder, redirect};
use rustls::ClientConfig;

/// The servers that a request may reach besides the one in its URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Uses the environment's proxy, and follows redirects without a `Referer`.
    Download,
    /// Uses the environment's proxy. Follows no redirect, which could lead credentials elsewhere.
    OneServer,
    /// Uses no proxy and follows no redirect, so the caller knows the address that it reaches.
    Direct,
}

impl Policy {
    /// Begins a client that trusts the system's certificates.
    pub fn builder(self) -> ClientBuilder {
        // An error only means that the provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = reqwest::Client::builder().user_agent(concat!("shoal/", env!("CARGO_PKG_VERSION")));
        match self {
            Self::Download => builder.referer(false),
            Self::OneServer => builder.redirect(redirect::Policy::none()),
            Self::Direct => builder.redirect(redirect::Policy::none()).no_proxy(),
        }
    }

    /// Begins a client for the server of `url`. `tls` replaces the system's certificates.
    pub fn builder_for(self, url: &str, tls: Option<ClientConfig>) -> ClientBuilder {
        match tls {
            Some(config) => self.builder().tls_backend_preconfigured(config),
            // Loading the host's certificates takes time, and fails if it has none.
            None if url.starts_with("http:") => self.builder().tls_certs_only([]),
            None => self.builder(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn only_a_download_follows_a_redirect() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                let status = if request.starts_with(b"GET /new") { 200 } else { 302 };
                let head = format!("HTTP/1.1 {status} X\r\nLocation: /new\r\nConnection: close\r\n\r\n");
                stream.write_all(head.as_bytes()).await.unwrap();
            }
        });
        for (policy, status) in [(Policy::Download, 200), (Policy::OneServer, 302), (Policy::Direct, 302)] {
            let client = policy.builder_for(&url, None).no_proxy().build().unwrap();
            assert_eq!(client.get(&url).send().await.unwrap().status().as_u16(), status);
        }
    }
}
