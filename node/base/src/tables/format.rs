//! The encodings of rows, and the reasons for which a row is quarantined.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The reason why a row cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// A row of the table `conflict` holds a row that cannot be decoded.
    #[error(transparent)]
    Lost(#[from] p2p::table::codec::RowError),
    /// The value breaks a rule of its record.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Fails with `reason` unless `is_valid`.
pub fn require(is_valid: bool, reason: &'static str) -> Result<(), Damage> {
    if is_valid { Ok(()) } else { Err(Damage::Invalid(reason)) }
}

/// The encoding of values of the type `T`.
#[derive(Debug)]
pub struct Format<T> {
    pub decode: fn(&[u8]) -> Result<T, Damage>,
    pub encode: fn(&T) -> Vec<u8>,
    /// True if decoding takes so long that lists need a blocking thread.
    pub is_slow: bool,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    v: u8,
    #[serde(flatten)]
    value: T,
}

impl<T: Serialize + DeserializeOwned> Format<T> {
    /// JSON, for a type that has its own field for the version.
    pub const JSON: Self =
        Self { decode: |bytes| Ok(serde_json::from_slice(bytes)?), encode: json::<T>, is_slow: false };

    /// JSON with the additional field `"v": 1`.
    pub const JSON_V1: Self = Self {
        decode: |bytes| {
            let row: Versioned<T> = serde_json::from_slice(bytes)?;
            require(row.v == 1, "it has another version")?;
            Ok(row.value)
        },
        encode: |value| json(&Versioned { v: 1, value }),
        is_slow: false,
    };
}

impl Format<Vec<u8>> {
    /// The body as it is.
    pub const BYTES: Self = Self { decode: |bytes| Ok(bytes.to_vec()), encode: Vec::clone, is_slow: false };
}

fn json<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value serializes to JSON")
}
