//! A node's settings for ACME. They come from its host and never from the API, because they name
//! files and a program.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The settings with which a node orders certificates. By giving them, the operator accepts the
/// authority's terms of service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acme {
    /// The URL of the authority's directory (RFC 8555, section 7.1.1).
    pub directory: String,
    /// The account's contact address.
    pub email: String,
    /// The root certificate of the directory's HTTPS server, if the host does not trust it. Such an
    /// authority counts as private, so it is also asked for names such as `shop.internal`.
    pub ca_file: Option<PathBuf>,
    /// The challenge for names without a wildcard.
    pub challenge: ChallengeKind,
    /// The program that creates and deletes the DNS records of dns-01.
    pub dns_hook: Option<PathBuf>,
    /// A file that holds `KEY_ID:HMAC_KEY` for external account binding (RFC 8555, section 7.3.4).
    pub eab_file: Option<PathBuf>,
}

impl Acme {
    /// Returns the challenge with which this node proves control of `name`.
    pub fn challenge_for(&self, name: &str) -> ChallengeKind {
        if name.starts_with("*.") { ChallengeKind::Dns } else { self.challenge }
    }

    /// Returns a short id of the directory, for the keys of rows.
    pub fn directory_id(&self) -> String {
        hex::encode(&blake3::hash(self.directory.as_bytes()).as_bytes()[..8])
    }
}

/// A way to prove control of a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeKind {
    /// An HTTP request to port 80 (RFC 8555, section 8.3).
    #[default]
    #[serde(rename = "http-01")]
    Http,
    /// A TLS handshake on port 443 (RFC 8737).
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn,
    /// A TXT record (RFC 8555, section 8.4).
    #[serde(rename = "dns-01")]
    Dns,
}

impl std::str::FromStr for ChallengeKind {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::deserialize(serde::de::value::StrDeserializer::new(text))
    }
}
