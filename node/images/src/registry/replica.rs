//! Keeps this member's files of each repository equal to the repository's rows.
//!
//! The request handler reads only files. The rows decide, so a crash or a failed push leaves no
//! lasting difference.

use super::content;
use super::handle::MeshRegistry;
use base::controller::{Controller, Failure, Next};
use base::tables::{Batch, Changes, Update};
use cluster::hosted::{self, ENTRIES, Entry, SETTINGS};
use image::repositories::Storage;
use kernel::sync::locked;
use oci::{Descriptor, Digest};
use p2p::table::{Row, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::Instant;

/// The pause after which a repository that failed, or that lacks a manifest, is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The content of a repository according to its rows.
#[derive(Debug, Default, PartialEq)]
struct Wanted {
    manifests: BTreeMap<Digest, Entry>,
    tags: BTreeMap<String, Entry>,
}

impl Wanted {
    /// Fails if a row is unreadable, because its files would otherwise be deleted.
    fn of(rows: &[Row]) -> io::Result<Self> {
        let mut wanted = Self::default();
        for row in rows {
            let key = &row.key;
            let unreadable = || io::Error::other(format!("the row {key} is unreadable; upgrade shoal on this node"));
            let entry = ENTRIES.parse(row).map_err(|_| unreadable())?;
            let name = key.id.split_once(':').map_or("", |(_, name)| name);
            if !name.starts_with('@') {
                wanted.tags.insert(::registry::route::tag(name).map_err(|_| unreadable())?, entry.clone());
            }
            if wanted.manifests.get(&entry.digest).is_none_or(|other| other.pushed < entry.pushed) {
                wanted.manifests.insert(entry.digest, entry);
            }
        }
        Ok(wanted)
    }

    /// Writes the missing files.
    fn add(&self, storage: &Storage, repository: &str) -> io::Result<()> {
        let mut tags: BTreeMap<String, (Digest, SystemTime)> = BTreeMap::new();
        tags.extend(storage.dated_tags(repository)?.into_iter().map(|(tag, target, at)| (tag, (target.digest, at))));
        for (tag, entry) in &self.tags {
            if tags.get(tag) != Some(&(entry.digest, pushed(entry))) {
                record(storage, repository, entry, std::slice::from_ref(tag))?;
            }
        }
        // A referrer that was listed before its content arrived lacks its properties.
        let is_whole = |(own, _): &(Descriptor, SystemTime)| {
            own.artifact_type.is_some() || self.manifests.get(&own.digest).is_none_or(|entry| entry.subject.is_none())
        };
        let listed =
            storage.dated_manifests(repository)?.into_iter().filter(is_whole).map(|(own, at)| (own.digest, at));
        let listed: BTreeMap<Digest, SystemTime> = listed.collect();
        for (digest, entry) in &self.manifests {
            if listed.get(digest) != Some(&pushed(entry)) {
                record(storage, repository, entry, &[])?;
            }
        }
        Ok(())
    }

    /// Removes the files that have no row. Garbage collection removes their blobs.
    fn remove_others(&self, storage: &Storage, repository: &str) -> io::Result<()> {
        for tag in storage.tags(repository)?.iter().filter(|tag| !self.tags.contains_key(*tag)) {
            storage.delete_tag(repository, tag)?;
        }
        for (own, _) in storage.dated_manifests(repository)? {
            if !self.manifests.contains_key(&own.digest) {
                let subject = content::manifest(storage, &own)?.and_then(|own| Some(own.subject()?.digest));
                storage.delete_manifest(repository, &own.digest, subject.as_ref())?;
            }
        }
        Ok(())
    }
}

fn pushed(entry: &Entry) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(entry.pushed)
}

/// Lists a manifest with the properties that the list of referrers shows.
fn record(storage: &Storage, repository: &str, entry: &Entry, tags: &[String]) -> io::Result<()> {
    let mut descriptor: Descriptor = entry.descriptor();
    if let Some(manifest) = content::manifest(storage, &descriptor)? {
        descriptor.artifact_type = manifest.artifact_type().map(str::to_owned);
        descriptor.annotations = manifest.annotations().clone();
    }
    storage.record_manifest(repository, &descriptor, entry.subject.as_ref(), tags, pushed(entry))
}

impl MeshRegistry {
    /// Applies a repository's rows to its files, unless they have not changed since the last time.
    pub async fn refresh(&self, repository: &str) -> io::Result<()> {
        let name = ::registry::route::name(repository).map_err(io::Error::other)?;
        let _turn = self.turns.lock(repository.to_owned()).await;
        let rows = self.mesh.rows_with(Table::REGISTRY, &format!("{name}:"), true).await?;
        let mut hasher = blake3::Hasher::new();
        for row in &rows {
            hasher.update(row.key.id.as_bytes()).update(&row.body.0);
        }
        let state = (Some(hasher.finalize()), rows.len());
        if locked(&self.applied).get(repository) == Some(&state) {
            return Ok(());
        }
        let is_final = self.apply(name.clone(), Wanted::of(&rows)?).await?;
        match rows.len() {
            0 => locked(&self.applied).remove(repository),
            count => locked(&self.applied).insert(name, (state.0.filter(|_| is_final), count)),
        };
        Ok(())
    }

    /// Returns false if the files need another pass, although they can be served.
    async fn apply(&self, repository: String, wanted: Wanted) -> io::Result<bool> {
        let digests: Vec<Digest> = wanted.manifests.keys().copied().collect();
        let is_missing = |storage: &Storage, digest: &Digest| !matches!(storage.blobs.size(digest), Ok(Some(_)));
        let missing = move |storage: &Storage| Ok(digests.into_iter().filter(|own| is_missing(storage, own)).collect());
        let missing: BTreeSet<Digest> = self.on_disk(missing).await?;
        // A table that has lost rows must not take the images with it.
        let is_whole = !self.mesh.store_status().await?.is_incomplete;
        let mut is_final = is_whole;
        for digest in missing {
            is_final &= self.fetch(&repository, digest).await.is_ok();
        }
        let write = move |storage: &Storage| {
            wanted.add(storage, &repository)?;
            if is_whole { wanted.remove_others(storage, &repository) } else { Ok(()) }
        };
        self.on_disk(write).await.map(|()| is_final)
    }

    /// Has [`Rows`] compare a repository's files with its rows.
    pub(super) fn outdate(&self, repository: &str) {
        if let Some((hash, _)) = locked(&self.applied).get_mut(repository) {
            *hash = None;
        }
        locked(&self.outdated).insert(repository.to_owned());
        self.has_outdated.send_replace(());
    }

    /// Returns the repositories that have rows or files.
    pub(super) async fn repositories(&self) -> io::Result<BTreeSet<String>> {
        let rows = self.mesh.rows_with(Table::REGISTRY, "", true).await?;
        let mut all = BTreeSet::from_iter(self.on_disk(Storage::repositories).await?);
        all.extend(rows.iter().filter_map(|row| hosted::repository_in(&row.key)).map(str::to_owned));
        Ok(all)
    }
}

/// Follows the settings. A pass of [`Rows`] can take too long for that.
pub(super) async fn follow_settings(mut controller: Controller, registry: MeshRegistry) {
    controller.on_record(&registry.mesh, &SETTINGS).batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            registry.load_settings().await?;
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Applies the rows of the repositories that have changed.
pub(super) struct Rows {
    registry: MeshRegistry,
    changes: Changes,
    signal: watch::Receiver<()>,
    /// True once the repositories on the disk are listed. Their rows may have gone during a stop.
    has_listed: bool,
    /// The repositories that need another pass at `retry_at`, with their errors.
    failed: BTreeMap<String, Option<io::Error>>,
    retry_at: Instant,
}

impl Rows {
    pub(super) async fn new(registry: MeshRegistry) -> Result<Self, p2p::mesh::Error> {
        let signal = registry.mesh.signal(Table::REGISTRY, Box::new(|_| true)).await?;
        let changes = Changes::new(Table::REGISTRY);
        Ok(Self { registry, changes, signal, has_listed: false, failed: BTreeMap::new(), retry_at: Instant::now() })
    }

    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        controller.pass_within(super::LONG_PASS);
        controller.on(self.signal.clone()).on(self.registry.has_outdated.subscribe());
        controller.on(self.registry.settings.subscribe()).batched(Duration::ZERO);
        loop {
            controller.next().await;
            controller.done(self.pass().await);
        }
    }

    async fn pass(&mut self) -> Result<Next, Failure> {
        let registry = &self.registry;
        if !registry.is_created() {
            return Ok(Next::OnWake);
        }
        let mut outdated = std::mem::take(&mut *locked(&registry.outdated));
        let updates = match self.changes.take(&registry.mesh).await? {
            Batch::Updates(updates) => updates,
            Batch::All(rows) => {
                // Any repository may have lost its last row.
                outdated.extend(locked(&registry.applied).keys().cloned());
                self.has_listed = false;
                rows.into_iter().map(Update::Written).collect()
            }
        };
        for Update::Written(Row { key, .. }) | Update::Removed(key) in updates {
            outdated.extend(hosted::repository_in(&key).map(str::to_owned));
        }
        if !self.has_listed
            && let Ok(stored) = registry.on_disk(Storage::repositories).await
        {
            outdated.extend(stored);
            self.has_listed = true;
        }
        if !self.failed.is_empty() && Instant::now() >= self.retry_at {
            outdated.extend(self.failed.keys().cloned());
            self.retry_at = Instant::now() + RETRY_AFTER;
        }
        for repository in outdated {
            let error = registry.refresh(&repository).await.err();
            let is_final = locked(&registry.applied).get(&repository).is_none_or(|(hash, _)| hash.is_some());
            if error.is_some() || !is_final {
                self.failed.insert(repository, error);
            } else {
                self.failed.remove(&repository);
            }
        }
        registry.report_error("store a repository", self.failed.values().flatten().next());
        let pause = self.retry_at.saturating_duration_since(Instant::now());
        Ok(if self.failed.is_empty() { Next::OnWake } else { Next::Within(pause) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p::table::{Body, Version};
    use std::sync::Arc;

    fn row(name: &str, content: &str, pushed: u64) -> Row {
        let digest = Digest::sha256(content.as_bytes());
        let entry = Entry { v: 1, digest, media_type: "a/b".to_owned(), size: 1, subject: None, pushed };
        let version = Version::Owned { owner: p2p::NodeId(1), epoch: 0, seq: 0 };
        Row { key: ENTRIES.key(&hosted::tag_id("a", name)), version, deleted: false, body: ENTRIES.body(&entry) }
    }

    #[test]
    fn files_follow_the_rows_and_a_tag_keeps_its_manifest() {
        let folder = tempfile::tempdir().unwrap();
        let store = image::Store::open(folder.path()).unwrap();
        let storage = Storage::open(&folder.path().join("registry"), Arc::new(store)).unwrap();
        let apply = |rows: &[Row]| {
            let wanted = Wanted::of(rows).unwrap();
            wanted.add(&storage, "a").and_then(|()| wanted.remove_others(&storage, "a")).unwrap();
            (storage.tags("a").unwrap().join(" "), storage.dated_manifests("a").unwrap().len())
        };
        assert_eq!(apply(&[row("@x", "x", 1), row("1", "x", 1), row("2", "y", 2)]), ("1 2".to_owned(), 2));
        assert_eq!(apply(&[row("1", "y", 3)]), ("1".to_owned(), 1));
        assert_eq!(storage.tag("a", "1").unwrap().unwrap().digest, Digest::sha256(b"y"));
        assert_eq!(apply(&[]), (String::new(), 0));
    }

    #[test]
    fn a_row_with_a_path_or_of_a_newer_release_is_refused() {
        assert!(Wanted::of(&[row("../../x", "x", 1)]).is_err());
        assert!(Wanted::of(&[Row { body: Body(b"{\"v\":2}".to_vec()), ..row("1", "x", 1) }]).is_err());
    }
}
