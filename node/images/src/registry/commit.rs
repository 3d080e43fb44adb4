//! Replicates the changes that this member's request handler has made to its files.
//!
//! Content reaches a second member before a row names it. The client's answer then waits until the
//! live members have applied the rows, so that its next request may go to any of them.

use super::content;
use super::copies::{self, Census};
use super::handle::MeshRegistry;
use super::protocol::{Apply, BATCH_MAX, WORK_WITHIN};
use ::registry::Change;
use base::peers;
use cluster::hosted::{self, ENTRIES, Entry};
use futures::future::join_all;
use image::repositories::Storage;
use kernel::sync::locked;
use oci::manifest::media;
use oci::{Descriptor, Digest};
use p2p::mesh::{Durability, Error};
use p2p::table::Table;
use std::io;
use std::time::{Duration, Instant};

/// Maximum number of tags and manifests. Every member keeps their rows in memory, at 300 bytes
/// each.
const ROWS_MAX: usize = 200_000;
/// Maximum number of a project's deleted tags and manifests. Their rows stay for a day or more.
const DELETED_MAX: usize = ROWS_MAX;
/// The time for which a count of those is reused. Counting reads the whole table in the mesh task.
const RECOUNT_AFTER: Duration = Duration::from_secs(60);
/// Maximum length of a media type, as in RFC 6838.
const MEDIA_TYPE_BYTES_MAX: usize = 255;

/// The rows to write or delete in order, and the blobs to stop listing.
#[derive(Debug, Default)]
struct Writes {
    rows: Vec<(String, Option<Entry>)>,
    unlisted: Vec<Digest>,
}

impl Writes {
    /// Adds the rows of a push. As on a single host, only tags can be backdated: retention spares
    /// the platforms that are newer than their index.
    fn add_manifest(&mut self, repository: &str, mut entry: Entry, tags: &[String]) {
        let tagged = entry.clone();
        entry.pushed = entry.pushed.max(kernel::time::now());
        self.rows.push((hosted::manifest_id(repository, &entry.digest), Some(entry)));
        self.rows.extend(tags.iter().map(|tag| (hosted::tag_id(repository, tag), Some(tagged.clone()))));
    }
}

/// Has the files compared with the rows when it is dropped, even if the client has disconnected.
struct Outdate<'a>(&'a MeshRegistry, &'a str);

impl Drop for Outdate<'_> {
    fn drop(&mut self) {
        self.0.outdate(self.1);
    }
}

impl MeshRegistry {
    /// Replicates changes of one repository of `project`. `is_immutable` tells which tags must not
    /// move.
    pub async fn commit(
        &self,
        changes: &[Change],
        project: Option<&str>,
        is_immutable: &(dyn Fn(&str) -> bool + Sync),
    ) -> io::Result<()> {
        let repository = match changes {
            [] => return Ok(()),
            [Change::Blob { repository, digest, size }] => {
                return self.spread_own(Some(repository), *digest, *size).await;
            }
            [first, ..] => first.repository(),
        };
        let outdate = Outdate(self, repository);
        let pushed = changes.iter().find_map(|change| match change {
            Change::Manifest { descriptor, .. } => Some(Descriptor::clone(descriptor)),
            _ => None,
        });
        if pushed.is_some() {
            check_capacity(locked(&self.applied).iter().map(|(name, (_, count))| (name.as_str(), *count)), project)?;
        }
        if let Some(project) = project.filter(|_| pushed.is_some())
            && self.deleted_by(project).await? >= DELETED_MAX
        {
            let cause = format!("project {project} has lately deleted {DELETED_MAX} tags and manifests");
            return Err(io::Error::other(format!("{cause}; try again in a day")));
        }
        let mut writes = Writes::default();
        for change in changes {
            self.prepare(change, &mut writes).await?;
        }
        let is_replicated = {
            let _turn = self.turns.lock(repository.to_owned()).await;
            self.write(&writes.rows, is_immutable).await?
        };
        drop(outdate);
        self.refresh(repository).await?;
        let confirmed = self.announce(repository, &writes).await?;
        if !is_replicated && confirmed + 1 < self.copies().await? {
            return Err(io::Error::other("no second member has confirmed it; start or evict those that are down"));
        }
        let Some(pushed) = pushed else { return Ok(()) };
        let name = repository.to_owned();
        self.on_disk(move |storage| check_whole(storage, &name, &pushed)).await
    }

    /// Returns a recent count of a project's deleted tags and manifests.
    async fn deleted_by(&self, project: &str) -> io::Result<usize> {
        let mut counts = self.deleted.lock().await;
        counts.retain(|_, (at, _)| at.elapsed() < RECOUNT_AFTER);
        if let Some((_, count)) = counts.get(project) {
            return Ok(*count);
        }
        let owner = project.to_owned();
        let is_own = move |id: &str| access::rights::owns(&owner, id.split(':').next().unwrap_or(id));
        let count = self.mesh.count_deleted(Table::REGISTRY, is_own).await?;
        counts.insert(project.to_owned(), (Instant::now(), count));
        Ok(count)
    }

    /// Copies the content that a change needs, and adds its rows to `writes`.
    async fn prepare(&self, change: &Change, writes: &mut Writes) -> io::Result<()> {
        match change {
            Change::Blob { repository, digest, size } => self.spread_own(Some(repository), *digest, *size).await?,
            Change::BlobRemoved { digest, .. } => writes.unlisted.push(*digest),
            Change::TagRemoved { repository, tag } => writes.rows.push((hosted::tag_id(repository, tag), None)),
            Change::ManifestRemoved { repository, digest, tags, .. } => {
                for id in tags.iter().map(|tag| hosted::tag_id(repository, tag)) {
                    // A push at another member may have moved the tag meanwhile.
                    let entry = ENTRIES.get(&self.mesh, &id).await?;
                    writes.rows.extend(entry.is_some_and(|own| own.digest == *digest).then_some((id, None)));
                }
                writes.rows.push((hosted::manifest_id(repository, digest), None));
            }
            Change::Manifest { repository, descriptor, subject, tags, pushed } => {
                self.spread_image(repository, descriptor).await?;
                let Descriptor { media_type, digest, size, .. } = Descriptor::clone(descriptor);
                let entry = Entry { v: hosted::VERSION, digest, media_type, size, subject: *subject, pushed: *pushed };
                writes.add_manifest(repository, entry, tags);
            }
        }
        Ok(())
    }

    /// Makes sure that two members hold a manifest and each of its blobs.
    async fn spread_image(&self, repository: &str, descriptor: &Descriptor) -> io::Result<()> {
        if descriptor.media_type.len() > MEDIA_TYPE_BYTES_MAX {
            return Err(io::Error::other(format!("a media type may have at most {MEDIA_TYPE_BYTES_MAX} bytes")));
        }
        let name = repository.to_owned();
        let own = descriptor.clone();
        let needs = move |storage: &Storage| {
            // The files may be reset to the rows at any time, and the rows lack this manifest.
            storage.blobs.keep(&own.digest)?;
            let manifest = content::manifest(storage, &own)?.ok_or_else(|| content::unheld(&own.digest))?;
            let mut census = Census::new();
            copies::add_needs(&mut census, storage, &name, &manifest).map(|()| census)
        };
        let census = self.count(repository, self.on_disk(needs).await?, true).await?;
        if let Some(error) = self.spread_all(repository, census).await?.pop() {
            return Err(error);
        }
        self.spread_own(None, descriptor.digest, descriptor.size).await
    }

    /// Writes rows. Returns true if other members have confirmed all of them.
    async fn write(
        &self,
        rows: &[(String, Option<Entry>)],
        is_immutable: &(dyn Fn(&str) -> bool + Sync),
    ) -> io::Result<bool> {
        let mut changes = Vec::new();
        for (id, entry) in rows {
            let before = ENTRIES.entry(&self.mesh, id).await?.value.transpose();
            let name = id.split_once(':').map_or("", |(_, name)| name);
            let pair = before.as_ref().zip(entry.as_ref());
            let moves = pair.is_some_and(|(old, new)| !old.as_ref().is_ok_and(|old| old.digest == new.digest));
            if moves && is_immutable(name) {
                return Err(io::Error::other(format!("tag {name} points to another manifest, and is immutable")));
            }
            if before.is_some() || entry.is_some() {
                changes.push((id, entry));
            }
        }
        let mut is_replicated = true;
        for batch in changes.chunks(BATCH_MAX) {
            let mut pending = Vec::new();
            for (id, entry) in batch {
                pending.push(ENTRIES.set(id, entry.as_ref()).begin(&self.mesh).await?);
            }
            for written in join_all(pending).await {
                is_replicated &= written?.durability == Durability::Replicated;
            }
        }
        Ok(is_replicated)
    }

    /// Has the other live members apply the rows. Returns the number of those that have done so.
    async fn announce(&self, repository: &str, writes: &Writes) -> io::Result<usize> {
        let row = writes.rows.last().cloned();
        // The garbage collection of each member finds the further blobs.
        let unlisted = writes.unlisted.iter().take(BATCH_MAX).copied().collect();
        let order = Apply { repository: repository.to_owned(), row, unlisted };
        let stalled = self.members_with_hung_disk().await;
        let mut others = self.live_members().await?;
        others.retain(|member| *member != self.mesh.id() && !stalled.contains(member));
        let answers = peers::call_all(&self.mesh, others, &order).await;
        Ok(answers.iter().filter(|answer| matches!(answer, Ok(true))).count())
    }

    /// Answers [`Apply`]. Returns true if the row has arrived.
    pub(super) async fn take_over(
        &self,
        repository: &str,
        row: Option<(String, Option<Entry>)>,
        unlisted: Vec<Digest>,
    ) -> io::Result<bool> {
        let has_row = match row {
            Some((id, entry)) => self.await_row(&id, entry).await?,
            None => true,
        };
        self.refresh(repository).await?;
        let name = ::registry::route::name(repository).map_err(io::Error::other)?;
        let unlist = move |storage: &Storage| {
            // A push at another member may have come to need a blob that a refused one takes back.
            let needed = if unlisted.is_empty() { Census::new() } else { copies::needs(storage, &name)? };
            let mut unneeded = unlisted.iter().filter(|digest| !needed.contains_key(digest));
            unneeded.try_for_each(|digest| storage.delete_blob(&name, digest).map(drop))
        };
        self.on_disk(unlist).await.map(|()| has_row)
    }

    /// Waits until a row is `wanted`. That may never happen, because a concurrent write can win.
    async fn await_row(&self, id: &str, wanted: Option<Entry>) -> Result<bool, Error> {
        let deadline = tokio::time::Instant::now() + WORK_WITHIN;
        let mut changes = ENTRIES.signal(&self.mesh).await?;
        while tokio::time::Instant::now() < deadline {
            let current = ENTRIES.get(&self.mesh, id).await?;
            let is_newer = current.as_ref().zip(wanted.as_ref()).is_some_and(|(own, other)| own.pushed > other.pushed);
            if current == wanted || is_newer {
                return Ok(true);
            }
            let _ = tokio::time::timeout_at(deadline, changes.changed()).await;
        }
        Ok(false)
    }
}

/// Fails if the registry is full, given the rows of each repository. A project may hold only as
/// many rows as are still free, so that it cannot stop the pushes of the others.
fn check_capacity<'a>(rows: impl Iterator<Item = (&'a str, usize)>, project: Option<&str>) -> io::Result<()> {
    let is_own = |name: &str| project.is_some_and(|project| access::rights::owns(project, name));
    if rows.map(|(name, count)| if is_own(name) { 2 * count } else { count }).sum::<usize>() < ROWS_MAX {
        return Ok(());
    }
    Err(io::Error::other("the registry has too many tags and manifests; delete some: shoal registry retention"))
}

/// Fails if a collection or a deletion has taken a manifest or one of its platforms before its rows
/// protected them.
fn check_whole(storage: &Storage, repository: &str, pushed: &Descriptor) -> io::Result<()> {
    let lost = |digest: Digest| io::Error::other(format!("{digest} was deleted during the push; push again"));
    let manifest = content::manifest(storage, pushed)?.ok_or_else(|| lost(pushed.digest))?;
    for child in manifest.children().filter(|child| manifest.index().is_some() && media::is_document(&child.media_type))
    {
        if storage.manifest(repository, &child.digest)?.is_none() && !storage.lists_blob(repository, &child.digest) {
            return Err(lost(child.digest));
        }
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use oci::manifest::ImageIndex;

    /// Opens a store in `folder`.
    pub(in crate::registry) fn storage(folder: &std::path::Path) -> Storage {
        Storage::open(&folder.join("registry"), std::sync::Arc::new(image::Store::open(folder).unwrap())).unwrap()
    }

    /// Stores an index of `children` in `repository`.
    pub(in crate::registry) fn index(storage: &Storage, repository: &str, children: Vec<Descriptor>) -> Descriptor {
        let raw = serde_json::to_vec(&ImageIndex::new(children)).unwrap();
        let descriptor = Descriptor::new(media::OCI_INDEX, Digest::sha256(&raw), raw.len() as u64);
        storage.put_manifest(repository, &descriptor, &raw, None).unwrap();
        descriptor
    }

    #[test]
    fn only_the_tag_of_a_push_is_backdated() {
        let digest = Digest::sha256(b"x");
        let entry = Entry { v: 1, digest, media_type: "a/b".to_owned(), size: 1, subject: None, pushed: 5 };
        let mut writes = Writes::default();
        writes.add_manifest("a", entry, &["1".to_owned()]);
        let pushed = |row: usize| writes.rows[row].1.as_ref().unwrap().pushed;
        assert!(pushed(0) > 5 && pushed(1) == 5);
    }

    #[test]
    fn a_project_leaves_capacity_for_the_others() {
        let fits = |project| check_capacity([("a/x", ROWS_MAX / 2)].into_iter(), project).is_ok();
        assert_eq!([Some("a"), Some("b"), None].map(fits), [false, true, true]);
    }

    #[test]
    fn an_index_that_has_lost_a_platform_is_not_acknowledged() {
        let folder = tempfile::tempdir().unwrap();
        let storage = storage(folder.path());
        let child = index(&storage, "a", Vec::new());
        let top = index(&storage, "a", vec![child.clone()]);
        check_whole(&storage, "a", &top).unwrap();
        storage.delete_manifest("a", &child.digest, None).unwrap();
        assert!(check_whole(&storage, "a", &top).is_err());
    }
}
