//! WireGuard's static keys, written as hexadecimal text.

use gotatun::x25519;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A node's public Curve25519 key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey(#[serde(with = "hex::serde")] pub [u8; 32]);

/// A node's private Curve25519 key. Its `Debug` output hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretKey(#[serde(with = "hex::serde")] pub(crate) [u8; 32]);

impl PublicKey {
    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl SecretKey {
    /// Takes a new key from the kernel's random number generator.
    pub fn generate() -> Self {
        Self(kernel::random::bytes())
    }

    /// Returns the secret that only this node and `peer` can compute. Hash it before use.
    pub fn shared_with(&self, peer: PublicKey) -> [u8; 32] {
        x25519::StaticSecret::from(self.0).diffie_hellman(&x25519::PublicKey::from(peer.0)).to_bytes()
    }

    /// Derives the public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&x25519::StaticSecret::from(self.0)).to_bytes())
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}
