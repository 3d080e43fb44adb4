//! Stores the state of the mesh in a repository, and reads it back.
//!
//! A snapshot has the backup document `tables.json`, the [`Manifest`] `manifest.json`, and the OCI
//! layout `images`. The keys for secrets are encrypted with the recovery keys before they reach the
//! staging folder, so a crash leaves none readable. The blobs that the newest snapshot has are
//! neither fetched nor read again.

use super::content::Content;
use super::{Backups, Destination, OnEvent, Repository, failed};
use backup::{Action, Error, ErrorKind, Filter, Key, Restored, Retention, SnapshotInfo};
use image::store::Layout;
use oci::{Descriptor, Digest, Platform};
use secrets::{LockedKeys, MeshKey};
use serde::{Deserialize, Serialize};
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Format version of [`Manifest`].
const FORMAT: u32 = 1;
/// The staging folders, in the data directory.
const STAGING: &str = "backup-state";
const TABLES: &str = "tables.json";
const MANIFEST: &str = "manifest.json";
const IMAGES: &str = "images";
/// Maximum number of encrypted copies of the keys that are tried. A mesh has fewer recovery keys.
const LOCKS_MAX: usize = 32;
/// The snapshots of the state that stay in a repository.
const KEEP: Retention = Retention { last: 10, hourly: 24, daily: 14, weekly: 8, monthly: 12, yearly: 0 };

/// The parts of the state that are not in the backup document.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    v: u32,
    /// The members that are not workers.
    pub(crate) nodes: Vec<SavedNode>,
    /// The workers, with the labels that operators gave them.
    #[serde(default)]
    pub(crate) workers: Vec<SavedNode>,
    /// The images in the layout, by the names that the services use.
    pub(crate) images: BTreeMap<String, Descriptor>,
    /// The saved platforms of those images that are indexes.
    #[serde(default)]
    pub(crate) platforms: BTreeMap<String, Vec<Platform>>,
    /// For each index that only projects use, the platforms whose entries a member has checked.
    #[serde(default)]
    pub(crate) checked: BTreeMap<String, Vec<Platform>>,
    /// The images of services that are left to a registry outside the mesh.
    #[serde(default)]
    pub(crate) outside: BTreeSet<String>,
    /// The blobs that each repository of the mesh's registry lists. Its manifests have rows.
    #[serde(default)]
    pub(crate) registry: BTreeMap<String, BTreeSet<Digest>>,
    /// All blobs in the layout. Earlier builds did not list them.
    #[serde(default)]
    pub(crate) blobs: BTreeSet<Digest>,
    /// The keys for secrets, once for each recovery key.
    pub(crate) keys: Vec<LockedKeys>,
    /// One line for each part that the snapshot lacks.
    pub(crate) gaps: Vec<String>,
}

impl Manifest {
    pub(crate) fn new(nodes: Vec<SavedNode>, workers: Vec<SavedNode>) -> Self {
        Self { v: FORMAT, nodes, workers, ..Self::default() }
    }
}

/// A member at the time of a backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SavedNode {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) site: String,
    #[serde(default)]
    pub(crate) os: String,
    #[serde(default)]
    pub(crate) arch: String,
    pub(crate) labels: BTreeMap<String, String>,
}

/// The state of a mesh. It has no `Debug`, because it holds the environments of services.
#[derive(Clone)]
pub(crate) struct State {
    pub(crate) document: Vec<u8>,
    pub(crate) manifest: Manifest,
}

/// The result of storing the state in a repository.
#[derive(Debug)]
pub(crate) struct StoredState {
    pub(crate) snapshot: SnapshotInfo,
    /// False if the newest snapshot was equal.
    pub(crate) is_new: bool,
    /// One line for each part that the snapshot lacks.
    pub(crate) gaps: Vec<String>,
}

/// The plan of a restore onto empty hosts.
#[derive(Debug)]
pub(crate) struct Rehearsal {
    /// The snapshot of the state.
    pub(crate) snapshot: SnapshotInfo,
    /// One line for each part that the backup should restore, and does not.
    pub(crate) failures: Vec<String>,
    /// One line for each other volume that would not return. No policy has put it here.
    pub(crate) unprotected: Vec<String>,
}

/// The newest snapshot of the state, and its blobs.
struct Parent {
    snapshot: SnapshotInfo,
    blobs: BTreeSet<Digest>,
}

/// The part of a snapshot to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Documents,
    WithImages,
}

/// A private folder that is removed when it is dropped, or else at the next start of the node.
#[derive(Debug)]
pub(crate) struct Staging(PathBuf);

impl Drop for Staging {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        let remove = move || drop(fs::remove_dir_all(path));
        // A disk that hangs must not stop the node's other tasks.
        match tokio::runtime::Handle::try_current() {
            Ok(_) => drop(host::spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}

impl Staging {
    /// Opens the images of a snapshot that was read with them.
    pub(crate) fn images(&self) -> Result<Layout, image::StoreError> {
        Layout::open(&self.0.join(IMAGES))
    }

    /// Turns the blobs that the repository has lost into a gap. Their files are empty or missing.
    fn note_damage(&self, manifest: &mut Manifest) -> io::Result<()> {
        // The marker of the layout is often in one pack with the oldest blobs.
        let marker = self.0.join(IMAGES).join("oci-layout");
        if fs::symlink_metadata(self.0.join(IMAGES))?.is_dir() {
            kernel::file::absent(fs::remove_file(&marker))?;
            fs::write(&marker, r#"{"imageLayoutVersion":"1.0.0"}"#)?;
        }
        let layout = self.images().map_err(io::Error::other)?;
        let count = manifest.blobs.len();
        manifest.blobs.retain(|digest| {
            layout.find_blob(digest).ok().flatten().is_some_and(|(_, size)| size > 0 || digest.matches(&[]))
        });
        let lost = count - manifest.blobs.len();
        let advice = "push or load those again, or repeat the command with --snapshot and another copy of the state";
        manifest.gaps.extend((lost > 0).then(|| format!("{lost} damaged blobs of images; {advice}")));
        Ok(())
    }

    /// Writes the documents, and a link for each blob that the parent has.
    fn write(
        &self,
        state: &State,
        layout: &Layout,
        inherited: &BTreeSet<Digest>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        fs::write(self.0.join(TABLES), &state.document)?;
        fs::write(self.0.join(MANIFEST), serde_json::to_vec(&state.manifest)?)?;
        for digest in state.manifest.blobs.intersection(inherited) {
            std::os::unix::fs::symlink("parent", layout.blob_path(digest))?;
        }
        let mut entries = Vec::new();
        for (name, target) in &state.manifest.images {
            let mut entry = target.clone();
            entry.annotations = [(oci::descriptor::ANNOTATION_REF_NAME.to_owned(), name.clone())].into();
            entries.push(entry);
        }
        layout.update_index(|index| {
            index.manifests.clone_from(&entries);
            Ok(())
        })
    }

    fn read(&self) -> io::Result<State> {
        let manifest = read_document(&self.0.join(MANIFEST))?;
        if serde_json::from_slice::<serde_json::Value>(&manifest)?["v"] != FORMAT {
            return Err(io::Error::other("a newer version of shoal wrote it"));
        }
        Ok(State { document: read_document(&self.0.join(TABLES))?, manifest: serde_json::from_slice(&manifest)? })
    }
}

/// Reads a document of any size: it grows with the table, and the repository has authenticated it.
fn read_document(path: &Path) -> io::Result<Vec<u8>> {
    let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK;
    let mut file = File::options().read(true).custom_flags(flags.bits().cast_signed()).open(path)?;
    if !file.metadata().is_ok_and(|found| found.is_file()) {
        return Err(io::Error::other(format!("{} is no regular file", path.display())));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map(|_| bytes)
}

/// Returns a hash that is equal on all nodes while the state is unchanged.
fn fingerprint(state: &State) -> String {
    let mut document: serde_json::Value = serde_json::from_slice(&state.document).unwrap_or_default();
    if let Some(rows) = document.get_mut("rows").and_then(serde_json::Value::as_array_mut) {
        rows.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
    }
    // The encryption of the keys is random, and a new key changes a row anyway.
    let Manifest { v, nodes, workers, images, platforms: _, checked: _, outside, registry, blobs, keys: _, gaps } =
        &state.manifest;
    let images: Vec<_> = images.iter().map(|(name, target)| (name, target.digest)).collect();
    let all = (document, v, nodes, workers, images, outside, registry, blobs, gaps);
    let mut hasher = blake3::Hasher::new();
    serde_json::to_writer(io::BufWriter::new(&mut hasher), &all).expect("the value serializes to JSON");
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Removes the staging folders that an earlier process left.
pub(super) fn sweep(roots: &engine::Roots) {
    let _ = fs::remove_dir_all(roots.data.join(STAGING));
}

impl Backups {
    /// Completes a backup document. Call it after the document was made, so that it includes the
    /// key of every secret there.
    pub(crate) async fn state(&self, document: Vec<u8>, mut manifest: Manifest) -> Result<State, Error> {
        let recovery = self.keys().await?.into_iter().chain(self.host_key()).collect();
        let locked = self.secrets.export_for_recovery(recovery, &mut manifest.gaps).await;
        manifest.keys = locked.map_err(|error| failed("export the keys for secrets", error))?;
        Ok(State { document, manifest })
    }

    /// Decrypts the keys for secrets with the given recovery key, or with one of this mesh.
    pub(crate) async fn unlock_state(&self, state: &State, given: Option<&Key>) -> Result<Vec<MeshKey>, Error> {
        let recovery: Vec<Key> = given.cloned().into_iter().chain(self.known_keys().await?).collect();
        let locked: Vec<LockedKeys> = state.manifest.keys.iter().take(LOCKS_MAX).cloned().collect();
        let unlock = move || recovery.iter().find_map(|key| locked.iter().find_map(|it| it.unlock(key.expose()).ok()));
        host::spawn_blocking(unlock).await.ok().flatten().ok_or_else(|| {
            let message = "the key opens the repository but not its secrets; use the recovery key of the former mesh";
            Error::new(ErrorKind::WrongKey, message)
        })
    }

    async fn staging(&self) -> Result<Staging, Error> {
        let path = self.roots()?.data.join(STAGING).join(hex::encode(rand::random::<[u8; 8]>()));
        let step = format!("create {}", path.display());
        let create = move || fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).map(|()| Staging(path));
        host::spawn_blocking(create).await.map_err(io::Error::other).flatten().map_err(|error| failed(step, error))
    }

    /// Returns the repositories of a target that should hold the state: every store that has
    /// backups and takes new ones, so that each one alone can restore the definitions.
    pub(crate) async fn state_repositories(&self, to: &Destination) -> Result<Vec<Repository>, Error> {
        let mut repositories = self.repositories(to).await?.repositories;
        let active = super::choice::stores(self.candidates().await?);
        repositories.retain(|repository| repository.store.as_ref().is_none_or(|node| active.contains(node)));
        if repositories.is_empty() {
            let (stores, wanted) = self.stores().await?;
            for node in stores.iter().filter(|node| node.obstacle().is_none()).take(wanted) {
                repositories.push(self.store_of(node, to).await?.0);
            }
        }
        Ok(repositories)
    }

    /// Stores the state unless the newest snapshot is equal, and forgets old snapshots of the
    /// state.
    pub(crate) async fn save_state(
        &self,
        repository: &Repository,
        state: &State,
        content: &Content,
        on_event: &OnEvent,
    ) -> Result<StoredState, Error> {
        let filter = Filter { mesh: true, ..Filter::default() };
        let newest = match self.list(repository.clone(), filter.clone(), on_event).await.1 {
            Ok(mut list) => list.pop(),
            Err(error) if error.kind == ErrorKind::Unreachable => return Err(error),
            // The backup creates or repairs the repository, or reports why it cannot.
            Err(_) => None,
        };
        let mut stored = None;
        if let Some(snapshot) = newest {
            let attempt = async {
                let blobs = self.load_state(repository, &snapshot.id, Extent::Documents).await?.0.manifest.blobs;
                self.save_after(repository, state.clone(), content, Some(Parent { snapshot, blobs }), on_event).await
            };
            match attempt.await {
                Err(error) if matches!(error.kind, ErrorKind::Damaged | ErrorKind::NotFound | ErrorKind::Other) => {
                    let warning = format!("failed to build on the newest state, so all is stored anew: {error}");
                    on_event(&repository.name, backup::Event::Warning(warning));
                }
                outcome => stored = Some(outcome?),
            }
        }
        let stored = match stored {
            Some(stored) => stored,
            None => self.save_after(repository, state.clone(), content, None, on_event).await?,
        };
        if stored.is_new
            && let Err(error) =
                self.run(repository, Action::Forget { filter, keep: KEEP, prune: false }, on_event).await
        {
            on_event(&repository.name, backup::Event::Warning(format!("old snapshots of the state remain: {error}")));
        }
        Ok(stored)
    }

    async fn save_after(
        &self,
        repository: &Repository,
        mut state: State,
        content: &Content,
        parent: Option<Parent>,
        on_event: &OnEvent,
    ) -> Result<StoredState, Error> {
        const STEP: &str = "stage the state";
        let (parent, inherited) = parent.map(|parent| (parent.snapshot, parent.blobs)).unzip();
        let inherited = inherited.unwrap_or_default();
        let staging = self.staging().await?;
        let path = staging.0.join(IMAGES);
        let layout = host::spawn_blocking(move || Layout::create(&path)).await.map_err(|error| failed(STEP, error))?;
        let layout = Arc::new(layout.map_err(|error| Error::failed(STEP, &error))?);
        state.manifest.blobs = content.stage(&self.mesh, &layout, &inherited, &mut state.manifest.gaps).await;
        let gaps = state.manifest.gaps.clone();
        let hashed = host::spawn_blocking(move || (fingerprint(&state), state)).await;
        let (run, state) = hashed.map_err(|error| failed("hash the state", error))?;
        if let Some(snapshot) = parent.clone().filter(|parent| parent.run.as_ref() == Some(&run)) {
            return Ok(StoredState { snapshot, is_new: false, gaps });
        }
        let written = host::spawn_blocking(move || staging.write(&state, &layout, &inherited).map(|()| staging)).await;
        let staging = written.map_err(Into::into).flatten().map_err(|error| Error::failed(STEP, &*error))?;
        let action = Action::BackUpMesh { folder: staging.0.clone(), parent: parent.map(|parent| parent.id) };
        let (_, saved) = self.save(repository.clone(), action, &run, on_event).await?;
        Ok(StoredState { snapshot: saved.snapshot, is_new: true, gaps })
    }

    /// Reads a snapshot of the state. A damaged blob becomes a gap if the images are read, and is
    /// otherwise an error.
    pub(crate) async fn load_state(
        &self,
        repository: &Repository,
        snapshot: &str,
        extent: Extent,
    ) -> Result<(State, Staging), Error> {
        let staging = self.staging().await?;
        let action = Action::RestoreMesh {
            snapshot: Some(snapshot.to_owned()),
            folder: staging.0.join("mesh"),
            is_shallow: extent == Extent::Documents,
        };
        Restored::try_from(self.run(repository, action, &super::quiet()).await?)?;
        let read = host::spawn_blocking(move || {
            // The restored folder has the mode from the repository, and its parent stays private.
            for name in [TABLES, MANIFEST, IMAGES] {
                fs::rename(staging.0.join("mesh").join(name), staging.0.join(name))?;
            }
            let mut state = staging.read()?;
            if extent == Extent::WithImages {
                staging.note_damage(&mut state.manifest)?;
            }
            Ok((state, staging))
        });
        read.await.map_err(io::Error::other).flatten().map_err(|error: io::Error| {
            Error::new(ErrorKind::Damaged, format!("failed to read the state in {}: {error}", repository.name))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprint_ignores_the_order_of_rows_only() {
        let of = |document: &str, gaps: &[&str]| {
            let gaps = gaps.iter().map(|gap| (*gap).to_owned()).collect();
            let manifest = Manifest { gaps, ..Manifest::default() };
            fingerprint(&State { document: document.into(), manifest })
        };
        let first = of(r#"{"rows": ["a", "b"]}"#, &[]);
        assert_eq!(first, of(r#"{"rows": ["b", "a"]}"#, &[]));
        assert_ne!(first, of(r#"{"rows": ["a", "c"]}"#, &[]));
        assert_ne!(first, of(r#"{"rows": ["a", "b"], "consistent_keys": []}"#, &[]));
        assert_ne!(first, of(r#"{"rows": ["a", "b"]}"#, &["an image"]));
    }

    #[test]
    fn a_damaged_blob_becomes_a_gap_and_a_damaged_marker_does_no_harm() {
        let folder = tempfile::tempdir().unwrap();
        let staging = Staging(folder.path().join("staging"));
        let layout = Layout::create(&staging.0.join(IMAGES)).unwrap();
        let [sound, empty, damaged, missing] = ["a", "", "b", "c"].map(|text| Digest::sha256(text.as_bytes()));
        for (digest, content) in [(sound, "a"), (empty, ""), (damaged, "")] {
            fs::write(layout.blob_path(&digest), content).unwrap();
        }
        fs::write(layout.path().join("oci-layout"), "").unwrap();
        let mut manifest = Manifest { blobs: [sound, empty, damaged, missing].into(), ..Manifest::default() };
        staging.note_damage(&mut manifest).unwrap();
        assert_eq!(manifest.blobs, BTreeSet::from([sound, empty]));
        assert!(manifest.gaps[0].starts_with("2 damaged blobs"));
    }

    #[test]
    fn the_manifest_of_an_earlier_build_is_read() {
        let earlier =
            r#"{"v":1,"nodes":[{"id":"a","name":"n1","site":"","labels":{}}],"images":{},"keys":[],"gaps":[]}"#;
        assert!(serde_json::from_str::<Manifest>(earlier).unwrap().blobs.is_empty());
    }
}
