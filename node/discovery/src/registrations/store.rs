//! Keeps the files and the rows of this node's registrations current.

use super::Registrations;
use base::controller::{Controller, Next};
use base::tables::owned_id;
use catalog::registry::{Change, Registry, Stored};
use cluster::catalog::rows::REGISTRATIONS;
use kernel::file::{self, Unsynced};
use p2p::Mesh;
use service::Ms;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;
use text::error::chain;

/// The folder in the mesh's state directory that has one file for each registration.
const FOLDER: &str = "registrations";
/// The pause after a failed write.
const RETRY: Duration = Duration::from_secs(2);

pub(super) struct Store {
    mesh: Mesh,
    folder: PathBuf,
}

/// Deletes the files of a node that has left its mesh.
pub fn forget(mesh_folder: &Path) -> io::Result<()> {
    file::absent(std::fs::remove_dir_all(mesh_folder.join(FOLDER))).map(drop)
}

impl Store {
    pub(super) fn new(mesh: Mesh, mesh_folder: &Path) -> Self {
        Self { mesh, folder: mesh_folder.join(FOLDER) }
    }

    /// Reads the files, and deletes the rows that have none. Also returns the error of a file that
    /// cannot be used.
    pub(super) async fn load(&self, now: Ms) -> Result<(Registry, Option<String>), p2p::mesh::Error> {
        // Damaged rows must be deleted too.
        let rows = self.mesh.rows_with(REGISTRATIONS.table, &format!("{}/", self.mesh.id()), true).await?;
        let rows = BTreeMap::from_iter(rows.iter().map(|row| (row.key.rest(), REGISTRATIONS.parse(row).ok())));
        let folder = self.folder.clone();
        let mut registry = Registry::default();
        let mut restored = BTreeSet::new();
        let mut unreadable = None;
        for (path, stored) in host::spawn_blocking(move || read(&folder)).await.unwrap_or_default() {
            let key = stored.and_then(|stored| {
                let key = stored.key();
                let row = rows.get(key.as_str()).and_then(Option::as_ref);
                registry.restore(stored, row, now).map(|()| key).map_err(|refusal| refusal.to_string())
            });
            match key {
                Ok(key) => drop(restored.insert(key)),
                Err(error) => {
                    let path = path.display();
                    unreadable = Some(format!("failed to restore {path}: {error}; delete it and restart the node"));
                }
            }
        }
        for key in rows.into_keys().filter(|key| !restored.contains(*key)) {
            drop(REGISTRATIONS.delete(&owned_id(self.mesh.id(), key)).begin(&self.mesh).await?);
        }
        Ok((registry, unreadable))
    }

    /// The rows are written even if the disk is full, because peers need the status.
    async fn write(&self, changes: Vec<Change>) -> Result<(), String> {
        let failed = |error: p2p::mesh::Error| format!("failed to publish a registration: {}", chain(&error));
        let mut rows = Vec::new();
        for Change { key, row, file: _ } in &changes {
            let write = REGISTRATIONS.set(&owned_id(self.mesh.id(), key), row.as_ref());
            rows.push(write.begin(&self.mesh).await.map_err(failed)?);
        }
        if changes.iter().any(|change| change.row.is_none() || change.file.is_some()) {
            let folder = self.folder.clone();
            let written = host::spawn_blocking(move || write_files(&folder, &changes)).await;
            let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
            written.map_err(|error| format!("failed to store a registration in {}: {error}", self.folder.display()))?;
        }
        futures::future::try_join_all(rows).await.map(drop).map_err(failed)
    }
}

/// Stores the changes of the registrations.
pub(super) async fn run(mut controller: Controller, store: Store, registrations: Registrations) {
    controller.on(registrations.0.dirty.subscribe()).batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            let requests = registrations.0.requests.load(Ordering::SeqCst);
            let changes = registrations.registry().take_changes();
            let keys: Vec<String> = changes.iter().map(|change| change.key.clone()).collect();
            let error = store.write(changes).await.err();
            let is_stored = error.is_none();
            registrations.0.stored.send_replace((requests, error));
            if is_stored {
                return Ok(Next::OnWake);
            }
            // The error has a condition of its own.
            keys.into_iter().for_each(|key| registrations.registry().mark(key));
            Ok(Next::After(RETRY))
        };
        controller.done(pass.await);
    }
}

fn read(folder: &Path) -> Vec<(PathBuf, Result<Stored, String>)> {
    let entries = match file::absent(std::fs::read_dir(folder)) {
        Ok(entries) => entries.into_iter().flatten().flatten(),
        Err(error) => return vec![(folder.to_owned(), Err(error.to_string()))],
    };
    let files = entries.filter(|entry| !file::is_draft(&entry.file_name().to_string_lossy()));
    files.map(|entry| (entry.path(), file::load(&entry.path()).map_err(|error| chain(&error)))).collect()
}

fn write_files(folder: &Path, changes: &[Change]) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    for Change { key, row, file: stored } in changes {
        // An id may contain any character.
        let path = folder.join(format!("{}.json", &blake3::hash(key.as_bytes()).to_hex()[..32]));
        match (row, stored) {
            (None, _) => file::remove(&path)?,
            (Some(_), Some(stored)) => {
                file::replace_private_unsynced(&path, &serde_json::to_vec(stored)?, Unsynced::FolderFollows)?
            }
            (Some(_), None) => {}
        }
    }
    file::sync_folder(folder)
}
