//! Hashes passwords, and verifies them against the hashes of an htpasswd file.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest, Md5};
use subtle::ConstantTimeEq;

const APR1: &str = "$apr1$";
/// The bcrypt cost of new hashes. A check takes about 60 ms.
pub const COST: u8 = 10;
/// The highest bcrypt cost that an account may have. A check takes about a second.
pub const COST_MAX: u8 = 14;
/// The permitted lengths of a new password in bytes. bcrypt ignores further bytes.
const LENGTHS: std::ops::RangeInclusive<usize> = 8..=71;
/// The longest password that htpasswd accepts. The work of apr1 grows with the length.
const IMPORTED_BYTES_MAX: usize = 256;

/// A new password that is too short or too long, or that has the form of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a password must have 8 to 71 bytes, and must not have the form of a token")]
pub struct Unsuitable;

/// Returns the bcrypt hash of a new password.
pub fn hash(password: &str) -> Result<String, Unsuitable> {
    if !LENGTHS.contains(&password.len()) || crate::token::is_token(password) {
        return Err(Unsuitable);
    }
    Ok(bcrypt::hash_with_salt(password, COST.into(), rand::random()).map_err(|_| Unsuitable)?.to_string())
}

/// Verifies a password. A wrong one always takes the work of one apr1 hash and one bcrypt hash of
/// the `highest` cost among the accounts. The time thus reveals nothing about this account.
pub fn verify_slowly(hash: Option<&Hash>, password: &[u8], highest: u8) -> bool {
    let password = &password[..password.len().min(IMPORTED_BYTES_MAX)];
    if hash.is_some_and(|hash| hash.verify(password)) {
        return true;
    }
    if !matches!(hash, Some(Hash::Md5Crypt { .. })) {
        std::hint::black_box(md5_crypt(APR1, password, &[0; 8]));
    }
    for cost in padding(hash.and_then(Hash::bcrypt_cost), highest.clamp(COST, COST_MAX)) {
        std::hint::black_box(bcrypt::hash_with_salt(password, cost.into(), [0; 16]).is_ok());
    }
    false
}

/// Returns the costs of the hashes that raise the work from the cost `spent` to `wanted`.
fn padding(spent: Option<u8>, wanted: u8) -> std::ops::Range<u8> {
    match spent {
        Some(spent) => spent..wanted,
        None => wanted..wanted + 1,
    }
}

/// A password hash in one of the formats of htpasswd.
#[derive(Clone)]
pub enum Hash {
    Bcrypt { cost: u8, text: String },
    Md5Crypt { prefix: String, salt: String, digest: String },
    Sha1(String),
}

impl std::fmt::Debug for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hash(..)")
    }
}

impl Hash {
    /// Parses the part of an htpasswd line after the colon.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split('$').collect::<Vec<_>>()[..] {
            ["", "2a" | "2b" | "2x" | "2y", cost, digest]
                if is_encoded(cost, 2, "") && is_encoded(digest, 53, "./") =>
            {
                let cost = cost.parse().ok().filter(|cost| (4..=31).contains(cost))?;
                Some(Self::Bcrypt { cost, text: text.to_owned() })
            }
            ["", kind @ ("apr1" | "1"), salt, digest] if salt.len() <= 8 && is_encoded(digest, 22, "./") => {
                Some(Self::Md5Crypt { prefix: format!("${kind}$"), salt: salt.to_owned(), digest: digest.to_owned() })
            }
            _ => Some(Self::Sha1(text.strip_prefix("{SHA}").filter(|digest| is_encoded(digest, 28, "+/="))?.into())),
        }
    }

    /// Returns the cost factor if this is a bcrypt hash. Each step doubles the time to verify.
    pub fn bcrypt_cost(&self) -> Option<u8> {
        if let Self::Bcrypt { cost, .. } = self { Some(*cost) } else { None }
    }

    /// Returns true if `password` has this hash. With bcrypt, this can take seconds.
    pub fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Bcrypt { text, .. } => bcrypt::verify(password, text).unwrap_or(false),
            Self::Md5Crypt { prefix, salt, digest } => {
                md5_crypt(prefix, password, salt.as_bytes()).ct_eq(digest.as_bytes()).into()
            }
            Self::Sha1(digest) => {
                let found = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, password);
                BASE64_STANDARD.encode(found).as_bytes().ct_eq(digest.as_bytes()).into()
            }
        }
    }
}

fn is_encoded(text: &str, length: usize, signs: &str) -> bool {
    text.len() == length && text.chars().all(|next| next.is_ascii_alphanumeric() || signs.contains(next))
}

/// Computes the encoded digest of the MD5-based crypt(3). Apache's variant has another `prefix`.
fn md5_crypt(prefix: &str, password: &[u8], salt: &[u8]) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { parts.iter().fold(Md5::new(), Md5::chain_update).finalize().into() };
    let mut tail: Vec<u8> = md5(&[password, salt, password]).into_iter().cycle().take(password.len()).collect();
    let mut bits = password.len();
    while bits > 0 {
        tail.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut digest = md5(&[password, prefix.as_bytes(), salt, &tail]);
    for round in 0..1000 {
        let (first, last) = if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        digest =
            md5(&[first, if round % 3 == 0 { &[] } else { salt }, if round % 7 == 0 { &[] } else { password }, last]);
    }
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let encode = |group: &[usize]| {
        let number = group.iter().fold(0, |number, &position| (number << 8) | usize::from(digest[position]));
        (0..=group.len()).map(move |digit| ALPHABET[(number >> (6 * digit)) & 63])
    };
    groups.into_iter().flat_map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_from_other_tools_accept_only_their_password() {
        for (hash, password) in [
            ("$apr1$dUFMVJ4J$0eRABx75wUlRWCTou1LAo0", "secret"),
            ("$apr1$KOwB7cgr$dP8wJ/AAt5QVydpw0Ah53/", "a password of more than 16 bytes"),
            ("$1$dUFMVJ4J$XeO0EGLtQF/m6uyW3ZQSx1", "secret"),
            ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
            ("$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW", "secret"),
        ] {
            let parsed = Hash::parse(hash).unwrap();
            assert!(parsed.verify(password.as_bytes()), "{hash}");
            assert!(!parsed.verify(b"wrong") && !parsed.verify(b""), "{hash}");
        }
    }

    #[test]
    fn plain_text_is_no_hash() {
        for text in ["secret", "", "$apr1$", "$2y$05$short", "{SHA}!"] {
            assert!(Hash::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn every_wrong_password_takes_the_same_rounds() {
        for spent in [None, Some(4), Some(COST), Some(12)] {
            assert_eq!(padding(spent, 12).chain(spent).map(|cost| 1_u32 << cost).sum::<u32>(), 1 << 12);
        }
    }
}
