//! Stores the keys for secrets and configs on this node, and exchanges them with other members.
//!
//! Keys are never in the replicated table, because backups copy it. They travel only over the
//! mesh's authenticated and encrypted connections, between nodes that are not workers.
//!
//! A node encrypts only with a key that it generated itself, so nodes need not agree on a key. It
//! generates a new one after any node has left or was evicted.

use super::cipher::{self, MeshKey};
use super::error::SecretError;
use super::rows;
use base::peers::{self, Channel, Handlers};
use kernel::file::absent;
use kernel::file::replace_private;
use p2p::membership::{Liveness, Role};
use p2p::mesh::{self, Refusal};
use p2p::table::Table;
use p2p::{Mesh, NodeId};
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use service::FileKind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

base::peer_calls! {
    /// Offers keys. The reply has the keys of the called node, apart from the unused ones.
    pub(crate) struct ExchangeKeys { offered: Vec<MeshKey> }
        -> Vec<MeshKey>, on Channel::among_members("secret-keys").within(EXCHANGE_WITHIN);
}

/// The name of the key file in the mesh's directory.
const FILE: &str = "secret-keys.json";
/// Format version of the key file. Version 1 lacks `unused`, and is written while that is empty.
const FORMAT: u32 = 2;
/// The time for which an unused key stays. Only sweeps count it, so no jump of a clock shortens it.
pub(crate) const UNUSED_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Maximum number of keys. A response with this many stays below 1 MB.
pub(crate) const KEYS_MAX: usize = 10_000;
/// Number of members that are sent a new key at once. The others fetch it when they see a record
/// that needs it.
const OFFERS_MAX: usize = 16;
/// Number of members that are asked for keys in one attempt.
const REQUESTS_MAX: usize = 4;
/// Timeout of one exchange. It is short, because a user may be waiting.
const EXCHANGE_WITHIN: Duration = Duration::from_secs(3);
/// Maximum time to write the key file. A deploy that waits for it keeps its whole stack busy.
const SAVE_WITHIN: Duration = Duration::from_secs(15);
/// Maximum time for which a backup waits until the marks of its keys are stored and replicated.
const MARK_WITHIN: Duration = Duration::from_secs(3);

/// A handle to this node's keys; clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Keyring {
    mesh: Mesh,
    path: PathBuf,
    keys: Arc<Mutex<Keys>>,
    /// Held while the file is replaced, so that concurrent additions do not overwrite each other.
    saving: Arc<Mutex<()>>,
    /// The keys whose marks are in the table, but perhaps on no disk.
    unconfirmed: Arc<Mutex<BTreeSet<String>>>,
}

#[derive(Debug, Clone, Default)]
struct Keys {
    by_id: BTreeMap<String, MeshKey>,
    own: Option<OwnKey>,
    /// The time in ms for which nothing has needed a key, by its id.
    unused: BTreeMap<String, u64>,
}

/// Identifies the key with which this node encrypts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct OwnKey {
    id: String,
    /// The node that generated the key. A host has a new node id after it joins again.
    node: NodeId,
    /// The number of nodes that had left or were evicted when the key was generated.
    departed: usize,
}

/// The content of the key file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    v: u32,
    keys: Vec<MeshKey>,
    own: Option<OwnKey>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    unused: BTreeMap<String, u64>,
}

/// Deletes the key file in the mesh's directory `folder`. A node does this when it leaves the mesh.
///
/// # Errors
/// [`SecretError::WriteKeys`] if the file exists and cannot be deleted.
pub fn forget_keys(folder: &Path) -> Result<(), SecretError> {
    let path = folder.join(FILE);
    absent(std::fs::remove_file(&path).and_then(|()| kernel::file::sync_folder(folder)))
        .map(drop)
        .map_err(|cause| SecretError::WriteKeys { path, cause })
}

impl Keyring {
    /// Reads the key file in `folder`, if there is one.
    pub(crate) fn open(mesh: Mesh, folder: &Path) -> Result<Self, SecretError> {
        let path = folder.join(FILE);
        let keys = read(&path).map_err(|cause| SecretError::ReadKeys { path: path.clone(), cause })?;
        Ok(Self { mesh, path, keys: Arc::new(Mutex::new(keys)), saving: Arc::default(), unconfirmed: Arc::default() })
    }

    /// Registers the handler for key exchanges. It refuses workers.
    pub(crate) async fn serve(&self) -> Result<(), mesh::Error> {
        let handlers = Handlers::<Self>::default().on(|keyring, peer, ExchangeKeys { offered }| async move {
            keyring.add(offered, None).await?;
            // An evicted node's connection stays open for a moment, so check for eviction here.
            // Copy the keys before the check. In the opposite order, the peer could be evicted
            // in between and receive a key that was generated after its eviction.
            let keys = keyring.shared().await?;
            if keyring.mesh.is_revoked(peer).await? {
                return Err(Refusal::new(format!("node {peer} is no longer a member")));
            }
            Ok(keys)
        });
        handlers.serve(&self.mesh, self.clone()).await
    }

    /// Returns the key with this id, if this node has it.
    pub(crate) fn get(&self, id: &str) -> Option<MeshKey> {
        self.lock().by_id.get(id).cloned()
    }

    /// Returns all keys of this node.
    pub(crate) fn all(&self) -> Vec<MeshKey> {
        self.lock().by_id.values().cloned().collect()
    }

    /// Returns the keys for other members. An unused one would return to those that deleted it.
    async fn shared(&self) -> Result<Vec<MeshKey>, SecretError> {
        let Keys { mut by_id, own: _, unused } = self.lock().clone();
        if !unused.is_empty()
            && let Some(needed) = self.needed().await?
        {
            by_id.retain(|id, _| needed.contains(id) || !unused.contains_key(id));
        }
        Ok(by_id.into_values().collect())
    }

    /// Returns the ids of the keys of all stored versions, or `None` if one is unreadable.
    async fn keys_of_values(&self) -> Result<Option<BTreeSet<String>>, SecretError> {
        let mut ids = BTreeSet::new();
        for kind in FileKind::ALL {
            let parts = rows::parts(kind).list(&self.mesh).await?;
            for (_, part) in parts.iter().filter(|(id, _)| id.ends_with("/0")) {
                let Some(id) = rows::parse_part(part).and_then(|(_, bytes)| cipher::key_id(bytes)) else {
                    return Ok(None);
                };
                ids.insert(id.to_owned());
            }
        }
        Ok(Some(ids))
    }

    /// Returns the ids of the keys that stored versions or backups need, or `None` if unknown.
    pub(crate) async fn needed(&self) -> Result<Option<BTreeSet<String>>, SecretError> {
        let Some(mut ids) = self.keys_of_values().await? else { return Ok(None) };
        ids.extend(self.kept().await?);
        Ok(Some(ids))
    }

    /// Returns the ids of the keys that a backup without keys needs.
    pub(crate) async fn kept(&self) -> Result<BTreeSet<String>, SecretError> {
        Ok(rows::KEPT.list(&self.mesh).await?.into_iter().map(|(id, _)| id).collect())
    }

    /// Makes all members keep the keys of the stored versions for good. Returns false if no disk
    /// has confirmed that.
    pub(crate) async fn keep(&self) -> Result<bool, SecretError> {
        let all = || -> BTreeSet<String> { self.lock().by_id.keys().cloned().collect() };
        let ids = self.keys_of_values().await?.unwrap_or_else(all);
        let kept = self.kept().await?;
        let mut writes = Vec::new();
        let pending = {
            let mut unconfirmed = kernel::sync::locked(&self.unconfirmed);
            unconfirmed.extend(&ids - &kept);
            unconfirmed.clone()
        };
        for id in &pending {
            writes.push(rows::KEPT.put(id, &rows::KEPT_BODY.to_vec()).begin(&self.mesh).await?);
        }
        let written = tokio::time::timeout(MARK_WITHIN, futures::future::try_join_all(writes)).await;
        // A node that was evicted or has a hung disk must still give a backup.
        let is_stored = matches!(written, Ok(Ok(_)));
        if is_stored {
            kernel::sync::locked(&self.unconfirmed).retain(|id| !pending.contains(id));
        }
        Ok(is_stored)
    }

    /// Adds `passed_ms` to the age of each unused key, and deletes it at [`UNUSED_MS`].
    pub(crate) async fn sweep(&self, passed_ms: u64) -> Result<(), SecretError> {
        let Some(needed) = self.needed().await? else { return Ok(()) };
        let keyring = self.clone();
        host::spawn_blocking(move || keyring.expire(&needed, passed_ms)).await.map_err(|_| mesh::Error::Stopped)?
    }

    fn expire(&self, needed: &BTreeSet<String>, passed_ms: u64) -> Result<(), SecretError> {
        let _saving = self.saving.lock().expect("the lock is not poisoned");
        let Keys { mut by_id, own, unused: before } = self.lock().clone();
        let age = |id: &String| before.get(id).map_or(0, |age| age.saturating_add(passed_ms));
        by_id.retain(|id, _| needed.contains(id) || age(id) < UNUSED_MS);
        let unused: BTreeMap<String, u64> =
            by_id.keys().filter(|id| !needed.contains(*id)).map(|id| (id.clone(), age(id))).collect();
        if unused == before {
            return Ok(());
        }
        // The other members are going to delete an unused key, so it must encrypt nothing more.
        self.replace(Keys { by_id, own: own.filter(|own| needed.contains(&own.id)), unused })
    }

    /// Returns the key for encrypting a new value. If there is none yet, or a departed node may
    /// know it, generates a new key and sends it to other members.
    pub(crate) async fn current(&self) -> Result<MeshKey, SecretError> {
        let node = self.mesh.id();
        let departed = self.mesh.rows(Table::REVOKED).await?.len();
        let own = self.lock().own.clone().filter(|own| (own.node, own.departed) == (node, departed));
        if let Some(key) = own.and_then(|own| self.get(&own.id)) {
            return Ok(key);
        }
        self.generate(departed).await
    }

    async fn generate(&self, departed: usize) -> Result<MeshKey, SecretError> {
        let node = self.mesh.id();
        let key = MeshKey::generate();
        self.add(vec![key.clone()], Some(OwnKey { id: key.id(), node, departed })).await?;
        self.exchange(std::slice::from_ref(&key), OFFERS_MAX).await?;
        Ok(key)
    }

    /// Replaces the key for encrypting new values.
    pub(crate) async fn rotate(&self) -> Result<(), SecretError> {
        self.generate(self.mesh.rows(Table::REVOKED).await?.len()).await.map(drop)
    }

    /// Stores the keys of a backup and sends them to other members.
    pub(crate) async fn import(&self, keys: Vec<MeshKey>) -> Result<(), SecretError> {
        self.add(keys.clone(), None).await?;
        self.exchange(&keys, OFFERS_MAX).await
    }

    /// Asks a few random members for their keys and stores them.
    pub(crate) async fn fetch(&self) -> Result<(), SecretError> {
        self.exchange(&[], REQUESTS_MAX).await
    }

    /// Fails if this node is a worker, which gets no keys for secrets and configs.
    pub(crate) async fn check_access(&self) -> Result<(), SecretError> {
        if self.mesh.role(self.mesh.id()).await? < Role::Member { Err(SecretError::Worker) } else { Ok(()) }
    }

    /// Sends `offered` to at most `count` live members that are not workers, and stores the keys
    /// that they return. Members that do not answer are skipped.
    async fn exchange(&self, offered: &[MeshKey], count: usize) -> Result<(), SecretError> {
        self.check_access().await?;
        let mut members = self.mesh.members().await?;
        members.retain(|member| !member.is_self && member.role >= Role::Member && member.liveness == Liveness::Alive);
        members.shuffle(&mut rand::rng());
        members.truncate(count);
        let members = Vec::from_iter(members.iter().map(|member| member.id));
        let answers = peers::call_all(&self.mesh, members, &ExchangeKeys { offered: offered.to_vec() }).await;
        self.add(answers.into_iter().flatten().flatten().collect(), None).await
    }

    /// Adds keys. They are on disk before they are used.
    async fn add(&self, new: Vec<MeshKey>, own: Option<OwnKey>) -> Result<(), SecretError> {
        let keyring = self.clone();
        let in_use = self.keys_in_use().await?;
        let saving = host::spawn_blocking(move || keyring.save(new, own, &in_use));
        let Ok(saved) = tokio::time::timeout(SAVE_WITHIN, saving).await else {
            let cause = io::Error::new(io::ErrorKind::TimedOut, "the disk hangs; run the command on another node");
            return Err(SecretError::WriteKeys { path: self.path.clone(), cause });
        };
        saved.map_err(|_| mesh::Error::Stopped)?
    }

    /// Returns the ids of the keys that the records of secrets and configs name.
    async fn keys_in_use(&self) -> Result<BTreeSet<String>, SecretError> {
        let mut ids = BTreeSet::new();
        for kind in FileKind::ALL {
            ids.extend(rows::records(kind).values(&self.mesh).await?.into_iter().flat_map(|record| record.keys));
        }
        Ok(ids)
    }

    /// Adds the `new` keys and writes the key file. If there are too many keys, those that are not
    /// `in_use` are dropped. A member could otherwise fill the file with useless keys and leave no
    /// space for real ones.
    fn save(&self, new: Vec<MeshKey>, own: Option<OwnKey>, in_use: &BTreeSet<String>) -> Result<(), SecretError> {
        let _saving = self.saving.lock().expect("the lock is not poisoned");
        let mut keys = self.lock().clone();
        let counts = (keys.by_id.len(), keys.unused.len());
        for key in new {
            keys.unused.remove(&key.id());
            keys.by_id.insert(key.id(), key);
        }
        if (keys.by_id.len(), keys.unused.len()) == counts {
            return Ok(());
        }
        keys.own = own.or(keys.own);
        if keys.by_id.len() > KEYS_MAX {
            keys.by_id.retain(|id, _| in_use.contains(id) || keys.own.as_ref().is_some_and(|own| own.id == *id));
        }
        if keys.by_id.len() > KEYS_MAX {
            return Err(SecretError::TooManyKeys { limit: KEYS_MAX });
        }
        self.replace(keys)
    }

    /// Writes the key file. The caller holds `saving`.
    fn replace(&self, keys: Keys) -> Result<(), SecretError> {
        let v = if keys.unused.is_empty() { 1 } else { FORMAT };
        let file = KeyFile {
            v,
            keys: keys.by_id.values().cloned().collect(),
            own: keys.own.clone(),
            unused: keys.unused.clone(),
        };
        let bytes = serde_json::to_vec(&file).expect("the value serializes to JSON");
        replace_private(&self.path, &bytes)
            .map_err(|cause| SecretError::WriteKeys { path: self.path.clone(), cause })?;
        *self.lock() = keys;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().expect("the lock is not poisoned")
    }
}

fn read(path: &Path) -> io::Result<Keys> {
    let Some(bytes) = absent(std::fs::read(path))? else { return Ok(Keys::default()) };
    // Discard the JSON parser's error message, because it could contain part of a secret key.
    let file = serde_json::from_slice::<KeyFile>(&bytes).ok().filter(|file| (1..=FORMAT).contains(&file.v));
    let file = file.ok_or_else(|| io::Error::other("it is damaged, or a newer version of shoal wrote it"))?;
    Ok(Keys { by_id: file.keys.into_iter().map(|key| (key.id(), key)).collect(), own: file.own, unused: file.unused })
}
