//! The API's request and response types for certificates. No response contains a private key.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A certificate, or a name that needs one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct CertificateView {
    pub name: String,
    pub origin: Origin,
    /// The DNS names that the certificate is for.
    pub names: Vec<String>,
    pub state: CertificateState,
    /// Empty while there is no certificate.
    pub issuer: String,
    /// The end of the certificate, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after_ms: Option<u64>,
    /// The reason why the certificate was not obtained or renewed, or cannot be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The earliest time of the next order, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_attempt_ms: Option<u64>,
}

/// The state of a certificate. A certificate whose renewal failed is `valid` and has an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CertificateState {
    Valid,
    Expired,
    /// The first order has not started yet.
    Pending,
    Ordering,
    /// The last order failed, and there is no older certificate.
    Failed,
    /// This node cannot order or use the certificate.
    Unavailable,
}

/// A request to add a certificate, or to replace the added certificate with the same name.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct CertificateAdd {
    /// The default is the certificate's first DNS name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// In PEM, the server's certificate first.
    pub chain: String,
    /// The private key in PEM, without a passphrase.
    pub key: String,
}

impl std::fmt::Debug for CertificateAdd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAdd").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The certificates that clients must trust for names under `.mesh` and `.localhost`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct AuthorityView {
    /// In PEM. There are several roots if the sides of a network partition each created one.
    pub roots: String,
}

/// The source of a certificate. Of several certificates for a name, the first kind is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "CertificateOrigin")]
pub enum Origin {
    /// Added with `shoal route cert create`.
    Own,
    Acme,
    /// Signed by the internal authority. Each node signs its own and does not store them.
    Internal,
    /// The root of the internal authority.
    Authority,
}

impl Origin {
    /// Returns the name that the API and the stored records use.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Own => "own",
            Self::Acme => "acme",
            Self::Internal => "internal",
            Self::Authority => "authority",
        }
    }
}
