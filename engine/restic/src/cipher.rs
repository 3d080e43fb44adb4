//! restic's encryption, for the files that `rustic_core` cannot write or must not write yet.

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead;
use backup::{Error, ErrorKind, Key};
use rustic_core::repofile::{KeyFile, MasterKey};

const NONCE_BYTES: usize = 16;
/// The nonce and the authentication code.
pub(crate) const OVERHEAD_BYTES: u32 = 32;
/// Bounds on the parameters of scrypt in a key file: 1 GiB of memory, and about a minute.
const SCRYPT_MEMORY_MAX: u64 = 1 << 23;
const SCRYPT_WORK_MAX: u64 = 1 << 27;

/// The master key of a repository: 32 bytes for AES, and twice 16 for Poly1305-AES.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Cipher([u8; 64]);

impl Cipher {
    /// Derives the master key of the repositories that shoal creates. Nodes that create one at the
    /// same time thus agree on it, and opening needs no scrypt. A generated key is unguessable.
    pub(crate) fn derive(key: &Key) -> Self {
        let mut bytes = [0; 64];
        let mut hasher = blake3::Hasher::new_derive_key("shoal 2026-12 master key of a restic repository");
        hasher.update(key.expose().as_bytes()).finalize_xof().fill(&mut bytes);
        Self(bytes)
    }

    /// Returns the master key in a key file, if `key` opens it.
    pub(crate) fn from_key_file(bytes: &[u8], key: &Key) -> Option<Self> {
        let file: KeyFile = serde_json::from_slice(bytes).ok()?;
        let memory = u64::from(file.n) * u64::from(file.r);
        if memory == 0 || memory > SCRYPT_MEMORY_MAX || memory * u64::from(file.p) > SCRYPT_WORK_MAX || file.p > 1024 {
            return None;
        }
        let (encrypt, k, r) = file.key_from_password(&key.expose()).ok()?.to_keys();
        [encrypt, k, r].concat().try_into().ok().map(Self)
    }

    pub(crate) fn credentials(&self) -> rustic_core::Credentials {
        let mut key = MasterKey::new();
        (key.encrypt, key.mac.k, key.mac.r) = (self.0[..32].to_vec(), self.0[32..48].to_vec(), self.0[48..].to_vec());
        rustic_core::Credentials::Masterkey(key)
    }

    fn aead(&self) -> Aes256CtrPoly1305Aes {
        Aes256CtrPoly1305Aes::new(self.0[..].into())
    }

    pub(crate) fn seal(&self, plain: &[u8]) -> Result<Vec<u8>, Error> {
        let nonce = kernel::random::bytes::<NONCE_BYTES>();
        let sealed = self.aead().encrypt(nonce[..].into(), plain);
        Ok([&nonce[..], &sealed.map_err(|_| Error::new(ErrorKind::Other, "failed to encrypt a file"))?].concat())
    }

    pub(crate) fn seal_json(&self, document: &impl serde::Serialize) -> Result<Vec<u8>, Error> {
        self.seal(&serde_json::to_vec(document).map_err(|error| Error::failed("encode a file", &error))?)
    }

    /// Returns `None` if the bytes are corrupt or belong to another key.
    pub(crate) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_at_checked(NONCE_BYTES)?;
        self.aead().decrypt(nonce.into(), rest).ok()
    }
}
