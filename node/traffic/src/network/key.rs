//! This node's WireGuard key. It is kept in the run directory, so it survives a restart of the node
//! process but never reaches a disk.

use engine::Roots;
use host::traits::TUNNEL_FOLDER;
use kernel::file::{self, Unsynced};
use serde::{Deserialize, Serialize};
use service::{Ms, TunnelFacts};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use wireguard::{PublicKey, SecretKey};

const FILE: &str = "key.json";
const VERSION: u32 = 1;
/// The age at which a key is replaced. WireGuard replaces its session keys every two minutes.
const AGE_MS_MAX: Ms = 30 * 24 * 3_600_000;

/// The contents of `key.json`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Key {
    version: u32,
    pub(super) secret: SecretKey,
    created_ms: Ms,
    /// The last request for a rotation that this key satisfies. A new key satisfies any.
    rotation: Option<String>,
    /// Its derivation costs as much as a review of a hundred peers.
    #[serde(skip)]
    public: OnceLock<PublicKey>,
    #[serde(skip)]
    folder: Option<PathBuf>,
}

impl Key {
    /// Reads the key, or creates one.
    pub(super) fn load(roots: Option<Roots>, now: Ms) -> Self {
        let folder = roots.map(|roots| roots.run.join(TUNNEL_FOLDER));
        let stored = folder.as_ref().and_then(|folder| file::load::<Self>(&folder.join(FILE)).ok());
        let new = || Self {
            version: VERSION,
            secret: SecretKey::generate(),
            created_ms: now,
            rotation: None,
            public: OnceLock::new(),
            folder: None,
        };
        Self { folder, ..stored.filter(|key| key.version == VERSION).unwrap_or_else(new) }.saved()
    }

    pub(super) fn public(&self) -> PublicKey {
        *self.public.get_or_init(|| self.secret.public())
    }

    pub(super) fn forget(roots: &Roots) -> io::Result<()> {
        file::remove(&roots.run.join(TUNNEL_FOLDER).join(FILE))
    }

    /// A key that cannot be saved still works. The next process then announces another.
    fn saved(self) -> Self {
        let save = |folder: &PathBuf| {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            file::replace_private_unsynced(&folder.join(FILE), &serde_json::to_vec(&self)?, Unsynced::UntilReboot)
        };
        if let Some(Err(error)) = self.folder.as_ref().map(save) {
            tracing::warn!("failed to save the key of the tunnel: {error}");
        }
        self
    }

    /// Replaces the key if it is old, or if `rotation` is a new request. Returns true if it did.
    pub(super) fn rotate(&mut self, rotation: &str, now: Ms) -> bool {
        let is_due = self.rotation.as_ref().is_some_and(|known| known != rotation)
            || now >= self.created_ms.saturating_add(AGE_MS_MAX);
        if is_due || self.rotation.is_none() {
            let (secret, created_ms) =
                if is_due { (SecretKey::generate(), now) } else { (self.secret.clone(), self.created_ms) };
            *self = Self {
                version: VERSION,
                secret,
                created_ms,
                rotation: Some(rotation.to_owned()),
                public: OnceLock::new(),
                folder: self.folder.take(),
            }
            .saved();
        }
        is_due
    }

    /// Returns the facts that announce the key.
    pub(super) fn facts(&self, is_lan_trusted: bool) -> TunnelFacts {
        TunnelFacts { key: self.public().to_string(), is_lan_trusted, ..TunnelFacts::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_replaced_once_for_each_request_and_when_it_is_old() {
        let mut key = Key::load(None, 0);
        let steps = [("a", 0), ("a", 1), ("b", 2), ("b", AGE_MS_MAX), ("b", AGE_MS_MAX + 2)];
        assert_eq!(steps.map(|(rotation, now)| key.rotate(rotation, now)), [false, false, true, false, true]);
    }
}
