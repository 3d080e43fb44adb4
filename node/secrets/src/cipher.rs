//! Encrypts values with a mesh key, and mesh keys with a passphrase. The module does no I/O.
//!
//! The cipher is ChaCha20-Poly1305 with a random nonce. A passphrase becomes a key through
//! PBKDF2-HMAC-SHA256.

use super::error::SecretError;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::NonZeroU32;

/// Length of a key id, in hex digits.
const KEY_ID_LEN: usize = 32;
/// Values are padded to a multiple of this size, so that a row does not reveal a password's length.
const PADDING: usize = 256;
/// The byte that separates a value from the zeros of its padding.
const END_OF_VALUE: u8 = 0x80;
/// Format version of [`LockedKeys`].
const LOCKED_FORMAT: u32 = 1;
/// Number of PBKDF2 iterations for a new backup, as OWASP recommends. Unit tests use fewer.
const ITERATIONS: u32 = if cfg!(test) { 100 } else { 600_000 };
/// Maximum number of iterations accepted from a backup, which bounds the time spent on it.
const ITERATIONS_MAX: u32 = 20_000_000;
/// The associated data of the keys in a backup.
const BACKUP_CONTEXT: &str = "shoal backup keys";

/// A symmetric key that encrypts secrets and configs. It is serialized as hex.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MeshKey([u8; 32]);

/// The mesh's keys in a backup, encrypted with a passphrase.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LockedKeys {
    v: u32,
    /// The ids of the keys. A mesh that already has these keys needs no passphrase.
    pub(crate) ids: Vec<String>,
    iterations: u32,
    salt: String,
    /// The nonce, the encrypted keys and the authentication tag, as hex.
    encrypted: String,
}

impl MeshKey {
    /// Creates a key from a cryptographically secure random generator.
    pub(crate) fn generate() -> Self {
        Self(rand::random())
    }

    /// Returns the key's public id, a one-way hash of the key.
    pub fn id(&self) -> String {
        hex::encode(&blake3::derive_key("shoal 2026 id of a key for secrets", &self.0)[..KEY_ID_LEN / 2])
    }

    /// Pads and encrypts a value. The result starts with the key's id, and decrypts only with the
    /// same `context`.
    pub(crate) fn encrypt(&self, context: &str, value: &[u8]) -> Vec<u8> {
        let mut padded = [value, &[END_OF_VALUE]].concat();
        padded.resize(padded.len().next_multiple_of(PADDING), 0);
        [self.id().into_bytes(), self.seal(context, padded)].concat()
    }

    /// Reverses [`Self::encrypt`]. Returns `None` if the key, the context or any byte differs.
    pub fn decrypt(&self, context: &str, encrypted: &[u8]) -> Option<Vec<u8>> {
        let mut value = self.open(context, encrypted.get(KEY_ID_LEN..)?)?;
        value.truncate(value.iter().rposition(|byte| *byte == END_OF_VALUE)?);
        Some(value)
    }

    fn from_passphrase(passphrase: &str, salt: &str, iterations: NonZeroU32) -> Self {
        let mut key = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt.as_bytes(), passphrase.as_bytes(), &mut key);
        Self(key)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("the key has 32 bytes"))
    }

    /// Returns a random nonce, followed by the ciphertext and the authentication tag.
    fn seal(&self, context: &str, mut bytes: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(context), &mut bytes)
            .expect("the input is far below the cipher's limit");
        [&nonce[..], &bytes].concat()
    }

    fn open(&self, context: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk()?;
        let mut bytes = rest.to_vec();
        let opened = self.cipher().open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(context), &mut bytes);
        opened.ok().map(|plain| plain.to_vec())
    }
}

/// Returns the id of the key that encrypted a value.
pub(crate) fn key_id(encrypted: &[u8]) -> Option<&str> {
    std::str::from_utf8(encrypted.get(..KEY_ID_LEN)?).ok()
}

impl LockedKeys {
    /// Encrypts `keys` with a passphrase. This is slow by design.
    pub(crate) fn lock(keys: &[MeshKey], passphrase: &str) -> Result<Self, SecretError> {
        Self::lock_with(keys, passphrase, NonZeroU32::new(ITERATIONS).expect("the constant is not zero"))
    }

    /// Encrypts `keys` with a recovery key. A generated one is too long to guess at any speed.
    pub(crate) fn lock_for_recovery(keys: &[MeshKey], key: &backup::Key) -> Result<Self, SecretError> {
        if key.is_generated() {
            Self::lock_with(keys, key.expose(), NonZeroU32::MIN)
        } else {
            Self::lock(keys, key.expose())
        }
    }

    fn lock_with(keys: &[MeshKey], passphrase: &str, iterations: NonZeroU32) -> Result<Self, SecretError> {
        if passphrase.is_empty() {
            return Err(SecretError::EmptyPassphrase);
        }
        let salt = hex::encode(rand::random::<[u8; 16]>());
        let plain = keys.iter().flat_map(|key| key.0).collect();
        let encrypted =
            hex::encode(MeshKey::from_passphrase(passphrase, &salt, iterations).seal(BACKUP_CONTEXT, plain));
        let ids = keys.iter().map(MeshKey::id).collect();
        Ok(Self { v: LOCKED_FORMAT, ids, iterations: iterations.get(), salt, encrypted })
    }

    /// Decrypts the keys. This is slow by design.
    pub fn unlock(&self, passphrase: &str) -> Result<Vec<MeshKey>, SecretError> {
        let is_known = self.v == LOCKED_FORMAT && self.iterations <= ITERATIONS_MAX;
        let iterations = NonZeroU32::new(self.iterations).filter(|_| is_known).ok_or(SecretError::BackupFormat)?;
        let encrypted = hex::decode(&self.encrypted).map_err(|_| SecretError::BackupFormat)?;
        let plain = MeshKey::from_passphrase(passphrase, &self.salt, iterations).open(BACKUP_CONTEXT, &encrypted);
        Ok(plain.ok_or(SecretError::WrongPassphrase)?.as_chunks().0.iter().copied().map(MeshKey).collect())
    }
}

impl fmt::Debug for MeshKey {
    /// Shows the id in place of the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MeshKey({})", self.id())
    }
}

impl From<MeshKey> for String {
    fn from(key: MeshKey) -> Self {
        hex::encode(key.0)
    }
}

impl TryFrom<String> for MeshKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut key = [0; 32];
        hex::decode_to_slice(text, &mut key).map_err(|_| "a key must have 64 hex digits")?;
        Ok(Self(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_short_ones_have_equal_length() {
        let key = MeshKey::generate();
        for value in [&b""[..], b"hunter2", &[END_OF_VALUE, 0], &[0; PADDING - 1], &[END_OF_VALUE; PADDING]] {
            let encrypted = key.encrypt("a", value);
            assert_eq!(key_id(&encrypted), Some(key.id().as_str()));
            assert_eq!(key.decrypt("a", &encrypted).as_deref(), Some(value));
        }
        assert_eq!(key.encrypt("a", b"1").len(), key.encrypt("a", &[1; 200]).len());
        assert_ne!(key.encrypt("a", b"1"), key.encrypt("a", b"1"));
    }

    #[test]
    fn another_key_or_context_and_damaged_bytes_do_not_decrypt() {
        let key = MeshKey::generate();
        let encrypted = key.encrypt("a", b"hunter2");
        assert_eq!(key.decrypt("b", &encrypted), None);
        assert_eq!(MeshKey::generate().decrypt("a", &encrypted), None);
        for at in KEY_ID_LEN..encrypted.len() {
            let mut damaged = encrypted.clone();
            damaged[at] ^= 1;
            assert_eq!(key.decrypt("a", &damaged), None);
            assert_eq!(key.decrypt("a", &encrypted[..at]), None);
        }
    }

    #[test]
    fn locked_keys_need_their_passphrase() {
        let keys = [MeshKey::generate(), MeshKey::generate()];
        let locked = LockedKeys::lock(&keys, "right").unwrap();
        assert!(!serde_json::to_string(&locked).unwrap().contains(&String::from(keys[0].clone())));
        assert_eq!(locked.unlock("right").unwrap().iter().map(MeshKey::id).collect::<Vec<_>>(), locked.ids);
        assert!(matches!(locked.unlock("wrong"), Err(SecretError::WrongPassphrase)));
        assert!(matches!(LockedKeys::lock(&keys, ""), Err(SecretError::EmptyPassphrase)));
        for iterations in [0, u32::MAX] {
            let hostile = LockedKeys { iterations, ..locked.clone() };
            assert!(matches!(hostile.unlock("right"), Err(SecretError::BackupFormat)));
        }
    }
}
