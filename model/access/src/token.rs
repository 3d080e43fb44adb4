//! Random secrets, and the hashes by which a server recognizes them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// Returns 192 random bits as text that needs no escaping in a URL, a cookie or HTML.
#[must_use]
pub fn secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>())
}

/// The hash of a secret. Comparing two of them takes constant time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verifier(blake3::Hash);

impl Verifier {
    /// Hashes a secret.
    #[must_use]
    pub fn of(secret: &str) -> Self {
        Self(blake3::hash(secret.as_bytes()))
    }
}
