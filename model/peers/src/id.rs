//! Node and cluster ids, derived from public keys.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A node id: the first eight bytes of the BLAKE3 hash of the node's Ed25519 public key, shown as
/// 16 hex digits.
///
/// The full key is in the node's certificate. If two keys hash to the same id, the second node is
/// not allowed to join.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub u64);

/// A cluster id: the first sixteen bytes of the BLAKE3 hash of the root public key, shown as 32 hex
/// digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u128);

/// An error from parsing an id that is not hex or has the wrong length.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {text:?}: it must be {digits} hex digits")]
pub struct IdError {
    /// The kind of id: "node id" or "cluster id".
    pub what: &'static str,
    /// The input, truncated to 64 characters.
    pub text: String,
    /// The expected number of hex digits.
    pub digits: usize,
}

impl NodeId {
    /// Derives the node id from an Ed25519 public key.
    #[must_use]
    pub fn of_key(public: &[u8; 32]) -> Self {
        let hash = blake3::hash(public);
        Self(u64::from_be_bytes(hash.as_bytes()[..8].try_into().expect("a BLAKE3 hash has 32 bytes")))
    }
}

impl ClusterId {
    /// Derives the cluster id from the root's Ed25519 public key.
    #[must_use]
    pub fn of_root(public: &[u8; 32]) -> Self {
        let hash = blake3::hash(public);
        Self(u128::from_be_bytes(hash.as_bytes()[..16].try_into().expect("a BLAKE3 hash has 32 bytes")))
    }
}

/// Implements the forms of an id: hex digits in text and JSON, and big-endian bytes in messages.
macro_rules! hex_id {
    ($id:ident, $integer:ident, $digits:literal, $what:literal, $description:literal) => {
        impl fmt::Display for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:01$x}", self.0, $digits)
            }
        }

        impl fmt::Debug for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $id {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let bad = || IdError { what: $what, text: text.chars().take(64).collect(), digits: $digits };
                if text.len() != $digits || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(bad());
                }
                $integer::from_str_radix(text, 16).map(Self).map_err(|_| bad())
            }
        }

        impl JsonSchema for $id {
            fn schema_name() -> Cow<'static, str> {
                stringify!($id).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                let pattern = concat!("^[0-9a-f]{", $digits, "}$");
                json_schema!({"type": "string", "x-public": true, "pattern": pattern, "description": $description})
            }
        }

        impl Serialize for $id {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    self.0.to_be_bytes().serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $id {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; $digits / 2]>::deserialize(deserializer).map(|bytes| Self($integer::from_be_bytes(bytes)))
                }
            }
        }
    };
}

hex_id!(NodeId, u64, 16, "node id", "A node of the mesh");
hex_id!(ClusterId, u128, 32, "cluster id", "A cluster");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_and_invalid_text_is_rejected() {
        let id = NodeId::of_key(&[7; 32]);
        assert_eq!(id.to_string().parse::<NodeId>().unwrap(), id);
        for bad in ["", "xyz", "+123456789abcdef", "0123456789abcdef0", "0123456789abcdeé"] {
            assert!(bad.parse::<NodeId>().is_err(), "{bad}");
        }
        let cluster = ClusterId::of_root(&[9; 32]);
        assert_eq!(cluster.to_string().parse::<ClusterId>().unwrap(), cluster);
    }
}
