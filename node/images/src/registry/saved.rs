//! Lists the content that a backup of the registry's rows needs, and takes it back.

use super::content;
use super::copies::{Census, Held, add_needs};
use super::handle::MeshRegistry;
use crate::blobs;
use cluster::hosted::{self, ENTRIES};
use image::Store;
use image::repositories::Storage;
use image::store::Layout;
use oci::{Descriptor, Digest};
use p2p::table::Row;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// The manifests of one repository.
pub type Manifests = BTreeMap<Digest, Descriptor>;

/// Returns the manifests that the rows of a backup name, by repository.
pub fn manifests(rows: &[Row]) -> BTreeMap<String, Manifests> {
    let mut all: BTreeMap<String, Manifests> = BTreeMap::new();
    for row in rows {
        if let Some(repository) = hosted::repository_in(&row.key) {
            // An unreadable row still names its repository, whose next refresh reports it.
            let entry = ENTRIES.parse(row).ok();
            all.entry(repository.to_owned()).or_default().extend(entry.map(|it| (it.digest, it.descriptor())));
        }
    }
    all
}

/// Removes the rows that name one of the manifests `digests` in `repository`.
pub fn remove_images(rows: &mut Vec<Row>, repository: &str, digests: &BTreeSet<Digest>) {
    rows.retain(|row| {
        let is_own = hosted::repository_in(&row.key) == Some(repository);
        !(is_own && ENTRIES.parse(row).is_ok_and(|entry| digests.contains(&entry.digest)))
    });
}

impl MeshRegistry {
    /// Returns a handle to this member's store. Garbage collection spares the blobs that it holds.
    pub async fn leased_store(&self) -> io::Result<Store> {
        Ok(self.disk().await?.store.leased())
    }

    /// Returns the blobs of `manifests` with their holders, and the manifests that no live member
    /// has. The others are in this member's store afterwards.
    pub async fn inventory(&self, repository: &str, manifests: Manifests) -> io::Result<(Census, Vec<Digest>)> {
        let name = ::registry::route::name(repository).map_err(io::Error::other)?;
        self.refresh(repository).await?;
        let needs = move |storage: &Storage| -> io::Result<(Census, Vec<Digest>)> {
            let mut census = Census::new();
            let mut lost = Vec::new();
            for descriptor in manifests.values() {
                match content::manifest(storage, descriptor)? {
                    Some(manifest) => add_needs(&mut census, storage, &name, &manifest)?,
                    None => lost.push(descriptor.digest),
                }
            }
            Ok((census, lost))
        };
        let (census, lost) = self.on_disk(needs).await?;
        Ok((self.count(repository, census, false).await?, lost))
    }

    /// Returns those of the `manifests` that no live member has. With `needs_blobs`, also returns
    /// those that lack a blob.
    pub async fn absent(
        &self,
        repository: &str,
        manifests: Manifests,
        needs_blobs: bool,
    ) -> io::Result<BTreeSet<Digest>> {
        let name = ::registry::route::name(repository).map_err(io::Error::other)?;
        let list = move |storage: &Storage| -> io::Result<BTreeMap<Digest, Census>> {
            let mut needs: BTreeMap<Digest, Census> = BTreeMap::new();
            for (digest, descriptor) in &manifests {
                let census = needs.entry(*digest).or_default();
                match content::manifest(storage, descriptor)? {
                    Some(manifest) if needs_blobs => add_needs(census, storage, &name, &manifest)?,
                    Some(_) => {}
                    None => drop(census.insert(*digest, Held::default())),
                }
            }
            Ok(needs)
        };
        let mut needs = self.on_disk(list).await?;
        let all: Census = needs.values().flat_map(Census::clone).collect();
        let counted = self.count(repository, all, false).await?;
        needs.retain(|_, own| own.keys().any(|digest| counted.get(digest).is_some_and(|held| held.holders.is_empty())));
        Ok(needs.into_keys().collect())
    }

    /// Copies the `manifests` of a backup into `store`, and those `listed` blobs that no live
    /// member has. Keep `store` until the rows are written.
    pub async fn import(
        &self,
        store: &Store,
        from: &Arc<Layout>,
        repository: &str,
        manifests: Vec<Digest>,
        listed: &BTreeSet<Digest>,
    ) -> io::Result<()> {
        let name = ::registry::route::name(repository).map_err(io::Error::other)?;
        let wanted: Census = listed.iter().map(|digest| (*digest, Held::default())).collect();
        let mut missing = self.count(repository, wanted, true).await?;
        missing.retain(|_, held| held.holders.is_empty());
        let store = store.clone();
        let from = Arc::clone(from);
        let import = move |storage: &Storage| -> io::Result<()> {
            for digest in missing.keys() {
                blobs::import(&store, &from, digest)?;
                storage.record_blob(&name, digest)?;
            }
            manifests.iter().try_for_each(|digest| blobs::import(&store, &from, digest))
        };
        self.on_disk(import).await
    }

    /// Applies the restored rows of a repository, and makes the second copy of its blobs. Fails if
    /// no live member has one of them.
    pub async fn complete(&self, repository: &str) -> io::Result<()> {
        self.refresh(repository).await?;
        let census = self.survey(repository).await?;
        self.spread_all(repository, census).await?.pop().map_or(Ok(()), Err)
    }
}
