//! Content digests: `sha256:…` and `sha512:…`, parsed strictly, computed incrementally.
//!
//! A [`Digest`] always has a supported algorithm and lowercase hex of the right length, so it is
//! safe to use in file names.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::io;
use std::str::FromStr;

/// A digest algorithm registered in image-spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Algorithm {
    /// SHA-256, the default algorithm for OCI content.
    Sha256,
    Sha512,
}

impl Algorithm {
    /// All supported algorithms, starting with the default, SHA-256.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns the name used in digests, such as `sha256`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Sha512 => "sha512",
        }
    }

    /// Returns the hash length in bytes.
    #[must_use]
    pub fn bytes(self) -> usize {
        match self {
            Self::Sha256 => 32,
            Self::Sha512 => 64,
        }
    }

    /// Looks up an algorithm by name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.name() == name)
    }
}

/// An error parsing a digest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DigestError {
    /// The input is not of the form `algorithm:hex`.
    #[error("\"{text}\" is not a digest: write ALGORITHM:HEX, such as sha256:e3b0c442…")]
    Form {
        /// The input, truncated if long.
        text: String,
    },
    /// The algorithm name is well-formed but not supported.
    #[error("digest algorithm \"{algorithm}\" is not supported: use sha256 or sha512")]
    Algorithm {
        /// The algorithm that was asked for.
        algorithm: String,
    },
    /// The hash has the wrong length or is not lower-case hex.
    #[error("\"{text}\" is not a {algorithm} digest: {want} lower-case hex digits must follow the colon")]
    Hex {
        /// The input, truncated if long.
        text: String,
        /// The algorithm before the colon.
        algorithm: &'static str,
        /// The expected number of hex digits.
        want: usize,
    },
}

/// A content digest. Apart from the colon, its text form is alphanumeric and safe in paths and
/// URLs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest {
    algorithm: Algorithm,
    /// The hash; the tail beyond `algorithm.bytes()` is zero.
    hash: [u8; 64],
}

impl Digest {
    /// Computes the sha256 digest of `bytes`.
    #[must_use]
    pub fn sha256(bytes: &[u8]) -> Self {
        Self::of(Algorithm::Sha256, bytes)
    }

    /// Computes the digest of `bytes` with `algorithm`.
    #[must_use]
    pub fn of(algorithm: Algorithm, bytes: &[u8]) -> Self {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    /// Returns the hash algorithm.
    #[must_use]
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// Returns the raw hash bytes.
    #[must_use]
    pub fn hash(&self) -> &[u8] {
        &self.hash[..self.algorithm.bytes()]
    }

    /// Returns the hash in lowercase hex, without the algorithm.
    #[must_use]
    pub fn hex(&self) -> String {
        hex::encode(self.hash())
    }

    /// Returns the first twelve hex digits, as `docker images` prints ids.
    #[must_use]
    pub fn short(&self) -> String {
        hex::encode(&self.hash[..6])
    }

    /// Returns true if `bytes` hash to this digest.
    #[must_use]
    pub fn matches(&self, bytes: &[u8]) -> bool {
        Self::of(self.algorithm, bytes) == *self
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.algorithm.name(), self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Digest {
    type Err = DigestError;

    // Parses `ALGORITHM:HEX` as defined in "Digests" of the image-spec's descriptor.md. Only sha256
    // and sha512 with lower-case hex are accepted.
    fn from_str(text: &str) -> Result<Self, DigestError> {
        let Some((name, hex)) = text.split_once(':') else {
            return Err(DigestError::Form { text: shorten(text) });
        };
        let Some(algorithm) = Algorithm::from_name(name) else {
            return Err(if is_algorithm_grammar(name) && !hex.is_empty() {
                DigestError::Algorithm { algorithm: shorten(name) }
            } else {
                DigestError::Form { text: shorten(text) }
            });
        };
        let want = algorithm.bytes() * 2;
        let refused = || DigestError::Hex { text: shorten(text), algorithm: algorithm.name(), want };
        if hex.len() != want || !hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(refused());
        }
        let mut hash = [0; 64];
        hex::decode_to_slice(hex, &mut hash[..algorithm.bytes()]).map_err(|_| refused())?;
        Ok(Self { algorithm, hash })
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Computes a digest incrementally. Implements [`io::Write`], so it can be the target of a copy.
///
/// Hashing uses the `ring` crate, which picks the fastest implementation for the CPU at run time.
#[derive(Clone)]
pub struct Hasher {
    algorithm: Algorithm,
    context: ring::digest::Context,
}

impl Hasher {
    /// Creates a hasher for `algorithm`.
    #[must_use]
    pub fn new(algorithm: Algorithm) -> Self {
        let context = ring::digest::Context::new(match algorithm {
            Algorithm::Sha256 => &ring::digest::SHA256,
            Algorithm::Sha512 => &ring::digest::SHA512,
        });
        Self { algorithm, context }
    }

    /// Adds `bytes` to the hash.
    pub fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
    }

    /// Returns the digest of all bytes added.
    #[must_use]
    pub fn finish(self) -> Digest {
        let mut hash = [0; 64];
        hash[..self.algorithm.bytes()].copy_from_slice(self.context.finish().as_ref());
        Digest { algorithm: self.algorithm, hash }
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hasher({})", self.algorithm.name())
    }
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns true if `name` matches the spec's algorithm grammar: `[a-z0-9]+` components joined by
/// one of `+._-`.
fn is_algorithm_grammar(name: &str) -> bool {
    name.split(['+', '.', '_', '-'])
        .all(|part| !part.is_empty() && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()))
}

/// Truncates `text` to 80 characters for error messages.
fn shorten(text: &str) -> String {
    match text.char_indices().nth(80) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const EMPTY: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn digest_of_empty_input_matches_known_value() {
        assert_eq!(Digest::sha256(b"").to_string(), EMPTY);
        assert!(Digest::of(Algorithm::Sha512, b"").to_string().starts_with("sha512:cf83e1357eefb8bdf1542850d66d8007"));
        assert_eq!(EMPTY.parse::<Digest>().unwrap().short(), "e3b0c44298fc");
    }

    #[test]
    fn the_examples_of_the_specification_parse() {
        for text in [
            "sha256:6c3c624b58dbbcd3c0dd82b4c53f04194d1247c6eebdaab7c610cf7d66709b3b",
            "sha512:401b09eab3c013d4ca54922bb802bec8fd5318192b0a75f201d8b3727429080fb337591abd3e44453b954555b7a0812e1081c39b740293f765eae731f5a65ed1",
        ] {
            assert_eq!(text.parse::<Digest>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn malformed_and_path_like_digests_are_rejected() {
        for text in [
            "",
            "sha256",
            "sha256:",
            ":e3b0",
            "../../etc/passwd",
            "sha256:../../../../../../etc/passwd",
            "sha256:E3B0C44298FC1C149AFBF4C8996FB92427AE41E4649B934CA495991B7852B855",
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b85",
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b8555",
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b85\n",
            "md5:d41d8cd98f00b204e9800998ecf8427e",
            "SHA256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
        ] {
            assert!(text.parse::<Digest>().is_err(), "{text:?}");
        }
        let error = "multihash+base58:QmRZxt2b1FVZPNqd8hsiykDL3TdBDeTSPX9Kv46HmX4Gx8".parse::<Digest>().unwrap_err();
        assert_eq!(error, DigestError::Algorithm { algorithm: "multihash+base58".into() });
    }

    proptest! {
        #[test]
        fn incremental_and_one_shot_digests_match(bytes in proptest::collection::vec(any::<u8>(), 0..500), cut in 0usize..500) {
            for algorithm in Algorithm::ALL {
                let cut = cut.min(bytes.len());
                let mut hasher = Hasher::new(algorithm);
                hasher.update(&bytes[..cut]);
                hasher.update(&bytes[cut..]);
                let digest = hasher.finish();
                prop_assert_eq!(digest, Digest::of(algorithm, &bytes));
                prop_assert!(digest.matches(&bytes));
                prop_assert_eq!(digest.to_string().parse::<Digest>().unwrap(), digest);
            }
        }

        #[test]
        fn any_text_is_parsed_or_refused_without_panic(text in "\\PC{0,90}") {
            if let Ok(digest) = text.parse::<Digest>() {
                prop_assert_eq!(digest.to_string(), text);
            }
        }
    }
}
