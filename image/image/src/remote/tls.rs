//! Builds `reqwest` clients from [`Tls`] settings.
//!
//! The clients leave redirects to the caller. They never decompress bodies, because digests cover
//! the bytes as transferred.

use super::config::Tls;
use super::error::{Error, Result};
use super::limits::Limits;
use egress::Policy;
use serve::tls::pem::{certificates, private_key, without_marks};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Maximum size of a PEM file, in bytes.
const PEM_MAX: u64 = 4 << 20;
/// Maximum number of idle connections per host, about as many as a mirror run uses.
const IDLE_MAX: usize = 64;

/// Builds a client for downloads from web servers. Unlike a registry client, it follows redirects.
pub fn web_client(limits: Limits) -> reqwest::Result<reqwest::Client> {
    Policy::Download.builder().connect_timeout(limits.connect).read_timeout(limits.stall).build()
}

pub(crate) fn client(tls: &Tls, limits: Limits, sends: bool) -> Result<reqwest::Client> {
    let policy = if tls.skips_proxy { Policy::Direct } else { Policy::OneServer };
    let mut builder = policy
        .builder()
        .connect_timeout(limits.connect)
        .pool_max_idle_per_host(IDLE_MAX)
        .pool_idle_timeout(Duration::from_secs(60))
        .tcp_nodelay(true)
        // Disable HTTP/2. It would multiplex parallel range requests over one TCP connection and
        // remove their speed benefit. It also uses more CPU.
        .http1_only();
    if let Some(socket) = &tls.socket {
        builder = builder.unix_socket(socket.as_path());
    }
    if !sends {
        builder = builder.read_timeout(limits.stall);
    }
    if !tls.skip_verify && !tls.authorities.is_empty() {
        builder = builder.tls_backend_preconfigured(with_authorities(tls)?);
    } else {
        builder = builder.tls_danger_accept_invalid_certs(tls.skip_verify);
        if let Some((certificate, key)) = &tls.client {
            let mut pem = read(certificate)?;
            pem.push(b'\n');
            pem.extend(read(key)?);
            builder = builder
                .identity(reqwest::Identity::from_pem(&without_marks(&pem)).map_err(|error| bad(certificate, &error))?);
        }
    }
    builder.build().map_err(|error| {
        let path = tls.authorities.first().cloned().unwrap_or_else(|| PathBuf::from("/etc/ssl/certs"));
        bad(&path, &error)
    })
}

/// Builds a configuration that trusts the system's CAs and the certificates in `tls.authorities`.
fn with_authorities(tls: &Tls) -> Result<rustls::ClientConfig> {
    let mut trusted = Vec::new();
    for path in &tls.authorities {
        trusted.extend(certificates(&read(path)?).map_err(|error| bad(path, &error))?);
    }
    let first = &tls.authorities[0];
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = serve::tls::system_and(trusted).map_err(|error| bad(first, &error))?;
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| bad(first, &error))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some((certificate, key)) = &tls.client else { return Ok(config.with_no_client_auth()) };
    let chain = certificates(&read(certificate)?).map_err(|error| bad(certificate, &error))?;
    let secret = private_key(&read(key)?).map_err(|error| bad(key, &error))?;
    config.with_client_auth_cert(chain, secret).map_err(|error| bad(certificate, &error))
}

fn bad(path: &Path, reason: &dyn std::fmt::Display) -> Error {
    Error::Certificate { path: path.to_owned(), reason: text::tls::explain(&reason.to_string()) }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let size = std::fs::metadata(path).map_err(|error| bad(path, &error))?.len();
    if size > PEM_MAX {
        return Err(bad(path, &format!("it is larger than {PEM_MAX} bytes")));
    }
    std::fs::read(path).map_err(|error| bad(path, &error))
}
