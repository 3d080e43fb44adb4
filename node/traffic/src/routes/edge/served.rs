//! The snapshot and its patch, which together tell the proxy what to serve.

use super::proxy::ProxyError;
use kernel::file::{Draft, Unsynced, absent};
use routes::snapshot::{FILE, PATCH_FILE, Patch, Pool, Snapshot, VERSION};
use routes::upstream::Endpoint;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

/// The most pools in a patch. Each change rewrites it, so a new snapshot replaces a long patch.
const PATCH_POOLS_MAX: usize = 64;

/// A snapshot, and the pools that have changed since.
#[derive(Debug, Clone, Default)]
pub struct Served {
    /// Its pools are sorted, and may be outdated: use [`Self::pool`].
    pub snapshot: Arc<Snapshot>,
    patch: Arc<BTreeMap<Endpoint, Pool>>,
}

/// The inode and the size of the snapshot's file and of the patch's, if they exist.
pub(super) type Stamps = [Option<(u64, u64)>; 2];

pub(super) fn stamps(folder: &Path) -> Stamps {
    [FILE, PATCH_FILE].map(|name| std::fs::metadata(folder.join(name)).ok().map(|file| (file.ino(), file.len())))
}

impl Served {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        Self { snapshot: Arc::new(snapshot), patch: Arc::default() }
    }

    /// Returns the files that an earlier node process left in `folder`.
    pub(super) fn read(folder: &Path) -> Option<Self> {
        let mut served = Self::new(serde_json::from_slice(&std::fs::read(folder.join(FILE)).ok()?).ok()?);
        if let Ok(bytes) = std::fs::read(folder.join(PATCH_FILE)) {
            let patch = serde_json::from_slice::<Patch>(&bytes).ok().filter(|patch| patch.version == VERSION)?;
            if patch.generation == served.snapshot.generation {
                served.patch = Arc::new(patch.pools.into_iter().map(|pool| (pool.endpoint.clone(), pool)).collect());
            }
        }
        Some(served)
    }

    /// Replaces the files in `folder` that differ from the `written` ones, and those that another
    /// program has changed since they had the stamps `known`. Returns the new stamps.
    pub(super) fn write(&self, folder: &Path, written: Option<&Self>, known: Stamps) -> Result<Stamps, ProxyError> {
        let generation = self.snapshot.generation;
        let written = written.filter(|written| written.snapshot.generation == generation);
        let found = stamps(folder);
        if written.is_none() || found[0] != known[0] {
            replace(folder, FILE, &*self.snapshot)?;
        }
        if written.is_none_or(|written| written.patch != self.patch) || found[1] != known[1] {
            if self.has_patch() {
                let pools = self.patch.values().cloned().collect();
                replace(folder, PATCH_FILE, &Patch { version: VERSION, generation, pools })?;
            } else {
                let path = folder.join(PATCH_FILE);
                absent(std::fs::remove_file(&path)).map_err(|cause| ProxyError::Write { path, cause })?;
            }
        }
        Ok(stamps(folder))
    }

    pub(super) fn has_patch(&self) -> bool {
        !self.patch.is_empty()
    }

    /// Returns the current pool of `endpoint`, if a route uses it.
    pub fn pool(&self, endpoint: &Endpoint) -> Option<&Pool> {
        let pools = &self.snapshot.pools;
        self.patch.get(endpoint).or_else(|| pools.get(pools.binary_search_by(|pool| pool.endpoint.cmp(endpoint)).ok()?))
    }

    /// Returns the addresses of the backends on this node.
    pub(super) fn local_backends(&self) -> BTreeSet<IpAddr> {
        let pools = self.snapshot.pools.iter().map(|pool| self.patch.get(&pool.endpoint).unwrap_or(pool));
        let local = pools.flat_map(|pool| &pool.backends).filter(|backend| backend.node == self.snapshot.node);
        local.map(|backend| backend.address.ip()).collect()
    }

    /// Returns the endpoints of `services` that routes use.
    pub(super) fn endpoints<'a>(&'a self, services: &'a BTreeSet<String>) -> impl Iterator<Item = &'a Endpoint> {
        let pools = &self.snapshot.pools;
        services.iter().flat_map(|service| {
            let from_first = &pools[pools.partition_point(|pool| pool.endpoint.service < *service)..];
            from_first.iter().map(|pool| &pool.endpoint).take_while(|endpoint| endpoint.service == *service)
        })
    }

    /// Adds `pools` to the patch. Returns `None` if it would become too long.
    pub(super) fn patched(&self, pools: impl Iterator<Item = Pool>) -> Option<Self> {
        let mut next = self.clone();
        for pool in pools.filter(|pool| self.pool(&pool.endpoint) != Some(pool)) {
            Arc::make_mut(&mut next.patch).insert(pool.endpoint.clone(), pool);
        }
        (next.patch.len() <= PATCH_POOLS_MAX).then_some(next)
    }
}

fn replace(folder: &Path, name: &str, content: &impl Serialize) -> Result<(), ProxyError> {
    let path = folder.join(name);
    let bytes = serde_json::to_vec(content).expect("the value serializes to JSON");
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
    let written = made.and_then(|()| {
        let mut draft = Draft::private(&path)?;
        // The file inherits the group of the directory, which is that of the unprivileged proxy.
        draft.file.set_permissions(std::fs::Permissions::from_mode(0o640))?;
        io::Write::write_all(&mut draft.file, &bytes)?;
        draft.place_unsynced(Unsynced::UntilReboot)
    });
    written.map_err(|cause| ProxyError::Write { path, cause })
}
