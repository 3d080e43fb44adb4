//! On-disk storage of the registry's repositories, which the garbage collector also reads.
//!
//! Blob content is stored once, behind [`Blobs`]. A repository holds only link files, so a blob
//! pushed to one repository is not readable through another. Files are written atomically. Callers
//! must validate repository names and tags.
//!
//! Layout below `registry/` (version 1, `docs/internals/formats.md`):
//!
//! ```text
//! version                              "1"
//! repositories/NAME/_tags/TAG          descriptor, JSON
//! repositories/NAME/_manifests/ALG/HEX descriptor, JSON (with artifact type and annotations)
//! repositories/NAME/_blobs/ALG/HEX     empty
//! repositories/NAME/_referrers/ALG/HEX/ALG-HEX   descriptor of a referrer of ALG/HEX
//! uploads/ID/{repository,data}         an unfinished upload
//! deleted/FIRST/XX                     the last deleted tags
//! locks/KIND                           empty; a byte is locked while its object changes
//! ```
//!
//! No component of a repository name starts with `_`, so these directories never collide with
//! nested repositories.

mod deletions;
mod inventory;
pub(crate) mod leftovers;

pub use deletions::CHANGE_GAP;

use crate::source::Blobs;
use crate::store::StoreError;
use crate::store::layout::same_file;
use kernel::file::{self, absent, sync_folder};
use oci::descriptor::Descriptor;
use oci::digest::{Algorithm, Digest};
use oci::manifest::Manifest;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Version of the registry's on-disk directory layout.
const VERSION: &str = "1";
/// Time for which an unreferenced blob is kept, because a push sends blobs before their manifest.
pub const ORPHAN_GRACE: Duration = Duration::from_secs(6 * 3600);
/// Recursion limit for repository directories. A 255-byte name has at most 128 components.
const DEPTH_MAX: usize = 130;

/// Number of hex digits of a name's hash that give the offset of its byte in a lock file. With 60
/// bits, no project finds a name that shares a lock with a name of another.
const LOCK_DIGITS: usize = 15;
/// Age after which an empty folder is removed. A writer may be about to fill a newer one.
const EMPTY_AFTER: Duration = Duration::from_secs(60);
/// Age after which a temporary file counts as abandoned.
const HALF_WRITTEN_AFTER: Duration = Duration::from_secs(3600);

/// The kind of object that a lock protects.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Blob,
    Deletions,
    Manifest,
    Project,
    Repository,
    Tag,
}

impl Kind {
    fn text(self) -> &'static str {
        match self {
            Self::Blob => "blob",
            Self::Deletions => "deletions",
            Self::Manifest => "manifest",
            Self::Project => "project",
            Self::Repository => "repository",
            Self::Tag => "tag",
        }
    }
}

/// The registry's repositories, tags and links on disk.
#[derive(Debug, Clone)]
pub struct Storage {
    root: PathBuf,
    /// The store that holds the blob content.
    pub blobs: Arc<dyn Blobs>,
}

impl Storage {
    /// Opens the registry directory, creating it if needed.
    pub fn open(root: &Path, blobs: Arc<dyn Blobs>) -> io::Result<Self> {
        fs::create_dir_all(root.join("repositories"))?;
        fs::create_dir_all(root.join("uploads"))?;
        fs::create_dir_all(root.join("locks"))?;
        let version = root.join("version");
        match fs::read_to_string(&version) {
            Ok(found) if found.trim() == VERSION => {}
            Ok(found) => {
                let message = format!(
                    "{} has version {}, but this program supports only {VERSION}",
                    version.display(),
                    found.trim()
                );
                return Err(io::Error::new(io::ErrorKind::Unsupported, message));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => write_atomic(&version, VERSION.as_bytes())?,
            Err(error) => return Err(error),
        }
        Ok(Self { root: root.to_owned(), blobs })
    }

    /// Returns the directory of unfinished uploads.
    pub fn uploads(&self) -> PathBuf {
        self.root.join("uploads")
    }

    /// Takes cross-process locks on the tags or digests `keys` in repository `name`. The locks are
    /// held until the returned file is dropped.
    ///
    /// To avoid deadlocks, take manifest locks before tag locks, and never hold a blob lock
    /// together with another lock.
    fn locked<'a>(
        &self,
        kind: Kind,
        name: &str,
        keys: impl IntoIterator<Item = std::borrow::Cow<'a, str>>,
    ) -> io::Result<fs::File> {
        // The set is sorted, so all processes take the locks in the same order.
        let offsets: BTreeSet<i64> = keys.into_iter().map(|key| Self::offset(name, &key)).collect();
        self.lock(kind, offsets, false)
    }

    fn offset(name: &str, key: &str) -> i64 {
        let hash = Digest::sha256(format!("{name}\0{key}").as_bytes());
        i64::from_str_radix(&hash.hex()[..LOCK_DIGITS], 16).expect("the digits fit")
    }

    fn lock(&self, kind: Kind, offsets: impl IntoIterator<Item = i64>, is_shared: bool) -> io::Result<fs::File> {
        let lock = file::open_lock(&self.root.join("locks").join(kind.text()))?;
        offsets.into_iter().try_for_each(|offset| file::lock_byte(&lock, offset, is_shared))?;
        Ok(lock)
    }

    /// Removes empty folders, and temporary files left by killed servers. Ignores errors, since the
    /// next sweep retries.
    pub fn sweep(&self) {
        sweep(&self.root.join("repositories"), 0);
    }

    fn repository(&self, name: &str) -> PathBuf {
        self.root.join("repositories").join(name)
    }

    /// Returns `true` if the repository has content, or had some since about the last sweep.
    pub fn exists(&self, name: &str) -> bool {
        ["_manifests", "_blobs"].iter().any(|part| self.repository(name).join(part).is_dir())
    }

    /// Returns the size of a blob, or `None` if the repository does not have it.
    pub fn blob(&self, name: &str, digest: &Digest) -> io::Result<Option<u64>> {
        if !link(&self.repository(name).join("_blobs"), digest).exists() {
            return Ok(None);
        }
        self.blobs.size(digest)
    }

    /// Returns a blob's size like [`Storage::blob`], and also marks the blob as recently pushed so
    /// that garbage collection keeps it for another [`ORPHAN_GRACE`].
    pub fn renew_blob(&self, name: &str, digest: &Digest) -> io::Result<Option<u64>> {
        let path = link(&self.repository(name).join("_blobs"), digest);
        let Some(file) = absent(fs::File::options().write(true).open(&path))? else { return Ok(None) };
        file.set_modified(SystemTime::now())?;
        if self.blobs.keep(digest)? { self.blobs.size(digest) } else { Ok(None) }
    }

    /// Adds a stored blob to the repository. Returns `false` if the store does not have it.
    pub fn link_blob(&self, name: &str, digest: &Digest) -> io::Result<bool> {
        let path = link(&self.repository(name).join("_blobs"), digest);
        let _turn = self.locked(Kind::Blob, name, [digest.to_string().into()])?;
        // First create the file that links the blob into the repository, then check that the blob
        // exists. The link protects the blob from garbage collection. In the opposite order, the
        // collector could delete the blob between the check and the link.
        let made = make_link(&path)?;
        let there = self.blobs.keep(digest);
        if made && !matches!(there, Ok(true)) {
            // The blob is not available, so remove the link file that this call just created.
            remove(&path)?;
        }
        there
    }

    /// Moves a verified file into the store and adds it to the repository.
    pub fn adopt_blob(&self, name: &str, digest: &Digest, file: &Path) -> io::Result<()> {
        let path = link(&self.repository(name).join("_blobs"), digest);
        let _turn = self.locked(Kind::Blob, name, [digest.to_string().into()])?;
        let made = make_link(&path)?;
        let adopted = self.blobs.adopt(digest, file);
        if adopted.is_err() && made {
            // Storing the blob failed, so remove the link file created above. The repository would
            // otherwise list a blob that does not exist.
            let _ = fs::remove_file(&path);
        }
        adopted
    }

    /// Removes a blob from the repository. Returns `false` if it was not there.
    pub fn delete_blob(&self, name: &str, digest: &Digest) -> io::Result<bool> {
        remove(&link(&self.repository(name).join("_blobs"), digest))
    }

    /// Returns a manifest's descriptor, or `None` if the repository does not have it.
    pub fn manifest(&self, name: &str, digest: &Digest) -> io::Result<Option<Descriptor>> {
        read_descriptor(&link(&self.repository(name).join("_manifests"), digest))
    }

    /// Stores a manifest that the caller has verified. If `subject` is given, also records the
    /// manifest as an OCI referrer of that digest.
    pub fn put_manifest(
        &self,
        name: &str,
        descriptor: &Descriptor,
        raw: &[u8],
        subject: Option<&Digest>,
    ) -> io::Result<()> {
        self.put_tagged(name, descriptor, raw, subject, &[], true).map(drop)
    }

    /// Stores a manifest like [`Storage::put_manifest`] and points `tags` at it. A lock prevents
    /// the manifest from being deleted in between.
    ///
    /// `moves` allows existing tags to be overwritten. If it is `false` and one of the tags already
    /// points to another manifest, nothing is stored and that tag is returned.
    pub fn put_tagged(
        &self,
        name: &str,
        descriptor: &Descriptor,
        raw: &[u8],
        subject: Option<&Digest>,
        tags: &[String],
        moves: bool,
    ) -> io::Result<Option<String>> {
        let _turn = self.locked(Kind::Manifest, name, [descriptor.digest.to_string().into()])?;
        let _tags = self.locked(Kind::Tag, name, tags.iter().map(|tag| tag.as_str().into()))?;
        if !moves {
            for tag in tags {
                if self.tag(name, tag)?.is_some_and(|old| old.digest != descriptor.digest) {
                    return Ok(Some(tag.clone()));
                }
            }
        }
        let repository = self.repository(name);
        let text = json(descriptor);
        self.blobs.put(&descriptor.digest, raw)?;
        write_atomic(&link(&repository.join("_manifests"), &descriptor.digest), &text)?;
        if !self.blobs.keep(&descriptor.digest)? {
            // Garbage collection deleted the manifest's blob after it was stored above but before
            // the repository's link to it was written. Store it again. The link now protects it.
            self.blobs.put(&descriptor.digest, raw)?;
        }
        if let Some(subject) = subject {
            write_atomic(&referrer(&repository, subject, &descriptor.digest), &text)?;
        }
        let short = json(&Descriptor::new(descriptor.media_type.clone(), descriptor.digest, descriptor.size));
        for tag in tags {
            write_atomic(&repository.join("_tags").join(tag), &short)?;
        }
        Ok(None)
    }

    /// Removes a manifest with its tags and referrer entry. Returns `false` if it was not there.
    pub fn delete_manifest(&self, name: &str, digest: &Digest, subject: Option<&Digest>) -> io::Result<bool> {
        self.delete_tagged(name, digest, subject, || self.tags(name))
    }

    /// Like [`Storage::delete_manifest`], but looks only at the tags that `tags` returns. A caller
    /// that holds the repository's lock knows them, and need not read all tags for each manifest.
    pub fn delete_tagged(
        &self,
        name: &str,
        digest: &Digest,
        subject: Option<&Digest>,
        tags: impl FnOnce() -> io::Result<Vec<String>>,
    ) -> io::Result<bool> {
        let repository = self.repository(name);
        let _turn = self.locked(Kind::Manifest, name, [digest.to_string().into()])?;
        let names_it =
            |tag: &str| self.tag(name, tag).map(|found| found.is_some_and(|descriptor| descriptor.digest == *digest));
        for tag in tags()? {
            if names_it(&tag)? {
                // Lock the tag and check again that it points to this manifest. A concurrent push
                // may have moved it to another manifest since the first check.
                let _tag = self.locked(Kind::Tag, name, [tag.as_str().into()])?;
                if names_it(&tag)? {
                    self.unlink_tag(name, &tag)?;
                }
            }
        }
        if let Some(subject) = subject {
            remove(&referrer(&repository, subject, digest))?;
        }
        remove(&link(&repository.join("_manifests"), digest))
    }

    /// Reads the manifests whose subject is `subject` one by one, ordered by digest.
    pub fn referrers(&self, name: &str, subject: &Digest) -> io::Result<impl Iterator<Item = io::Result<Descriptor>>> {
        let folder = link(&self.repository(name).join("_referrers"), subject);
        Ok(list(&folder)?.into_iter().filter_map(move |entry| read_descriptor(&folder.join(entry)).transpose()))
    }

    /// Returns the descriptor that a tag points to.
    pub fn tag(&self, name: &str, tag: &str) -> io::Result<Option<Descriptor>> {
        read_descriptor(&self.repository(name).join("_tags").join(tag))
    }

    /// Removes a tag; `false` when it was not there.
    pub fn delete_tag(&self, name: &str, tag: &str) -> io::Result<bool> {
        let _tag = self.locked(Kind::Tag, name, [tag.into()])?;
        self.unlink_tag(name, tag)
    }

    /// Returns the repository's tags in ASCII order.
    pub fn tags(&self, name: &str) -> io::Result<Vec<String>> {
        list(&self.repository(name).join("_tags"))
    }

    /// Returns all repository names in lexical order.
    pub fn repositories(&self) -> io::Result<Vec<String>> {
        self.repositories_below(|_| true)
    }

    /// Like [`Storage::repositories`], for the names whose first component `is_wanted` accepts. It
    /// does not read the folders of the others.
    pub fn repositories_below(&self, is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
        let mut found = BTreeSet::new();
        for name in list(&self.root.join("repositories"))? {
            if is_wanted(&name) && self.repository(&name).is_dir() {
                walk(&self.repository(&name), &name, 1, &mut found)?;
            }
        }
        Ok(found.into_iter().collect())
    }
}

/// A function that returns a manifest's bytes, or `None` if the blob is missing.
pub type ReadManifest<'a> = dyn Fn(&Digest) -> Result<Option<Vec<u8>>, StoreError> + 'a;

/// A function that returns the digests a manifest refers to, given the manifest's digest and media
/// type. The list is empty if the manifest is not in the store.
pub type Needs<'a> = dyn FnMut(&Digest, Option<&str>) -> Result<Vec<Digest>, StoreError> + 'a;

/// Returns the digests that the registry at `root` protects from garbage collection.
///
/// These are the manifests of every repository, the repository's blobs that those manifests refer
/// to, and all blobs pushed less than [`ORPHAN_GRACE`] ago. An unreadable manifest is an error,
/// because the blobs it needs could otherwise be deleted.
pub fn roots(root: &Path, needs: &mut Needs<'_>) -> Result<BTreeSet<Digest>, StoreError> {
    let failed = |path: &Path| StoreError::io("read the registry's folder", path.to_owned());
    let mut names = BTreeSet::new();
    walk(&root.join("repositories"), "", 0, &mut names).map_err(failed(root))?;
    let mut kept = BTreeSet::new();
    for name in names {
        let repository = root.join("repositories").join(&name);
        // A manifest can name any number of other digests. A blob that arrives later is young.
        let blobs = || links(&repository.join("_blobs")).map_err(failed(&repository));
        let linked: BTreeSet<Digest> = blobs()?.into_iter().map(|(digest, _)| digest).collect();
        let mut named = BTreeSet::new();
        for (digest, path) in links(&repository.join("_manifests")).map_err(failed(&repository))? {
            kept.insert(digest);
            let declared = read_descriptor(&path).map_err(failed(&path))?.map(|descriptor| descriptor.media_type);
            let unknown =
                |source: StoreError| StoreError::Pushed { repository: name.clone(), digest, source: Box::new(source) };
            // Collect the blobs that this manifest refers to. There are none if the manifest is not
            // in the store, as can happen in the middle of a push.
            let children = needs(&digest, declared.as_deref()).map_err(unknown)?;
            named.extend(children.into_iter().filter(|child| linked.contains(child)));
        }
        for (digest, path) in blobs()? {
            let young = || {
                let touched = path.metadata().and_then(|metadata| metadata.modified());
                // If the link's mtime is unreadable or in the future, treat the blob as recently
                // pushed and keep it.
                touched.map_or(true, |at| at.elapsed().map_or(true, |age| age < ORPHAN_GRACE))
            };
            if named.contains(&digest) || young() {
                kept.insert(digest);
            }
        }
    }
    Ok(kept)
}

/// Checks the integrity of the registry's repositories. Returns one message for each manifest or
/// blob that a repository lists but that is missing or unreadable. `has` tests whether the store
/// has a blob.
pub(crate) fn lost(root: &Path, read: &ReadManifest<'_>, has: &dyn Fn(&Digest) -> bool) -> io::Result<Vec<String>> {
    let mut names = BTreeSet::new();
    walk(&root.join("repositories"), "", 0, &mut names)?;
    let mut lost = Vec::new();
    for name in names {
        let repository = root.join("repositories").join(&name);
        for (digest, path) in links(&repository.join("_manifests"))? {
            let declared = read_descriptor(&path)?.map(|descriptor| descriptor.media_type);
            let raw = match read(&digest) {
                Ok(Some(raw)) => raw,
                Ok(None) => {
                    lost.push(format!("repository {name}: manifest {digest} is missing"));
                    continue;
                }
                Err(error) => {
                    lost.push(format!("repository {name}: {error}"));
                    continue;
                }
            };
            match Manifest::parse_with(raw, declared.as_deref(), digest.algorithm()) {
                Err(error) => lost.push(format!("repository {name}: manifest {digest}: {error}")),
                // Report a missing blob only if the repository still has a link file for it. If the
                // link is gone too, a client deleted the blob on purpose.
                Ok(manifest) => lost.extend(
                    manifest
                        .children()
                        .filter(|child| link(&repository.join("_blobs"), &child.digest).exists() && !has(&child.digest))
                        .map(|child| format!("repository {name}: blob {} of {digest} is missing", child.digest)),
                ),
            }
        }
    }
    Ok(lost)
}

/// Lists the blob links of all repositories under `root`, skipping unreadable directories.
pub(crate) fn blob_links(root: &Path) -> Vec<(Digest, PathBuf)> {
    let mut names = BTreeSet::new();
    let repositories = root.join("repositories");
    if walk(&repositories, "", 0, &mut names).is_err() {
        return Vec::new();
    }
    names.iter().flat_map(|name| links(&repositories.join(name).join("_blobs")).unwrap_or_default()).collect()
}

/// Lists the `ALG/HEX` link files in `folder` with their digests.
fn links(folder: &Path) -> io::Result<Vec<(Digest, PathBuf)>> {
    let mut found = Vec::new();
    for algorithm in Algorithm::ALL {
        let folder = folder.join(algorithm.name());
        for hex in list(&folder)? {
            if let Ok(digest) = format!("{}:{hex}", algorithm.name()).parse() {
                found.push((digest, folder.join(hex)));
            }
        }
    }
    Ok(found)
}

fn walk(folder: &Path, name: &str, depth: usize, found: &mut BTreeSet<String>) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Ok(());
    }
    let Some(entries) = absent(fs::read_dir(folder))? else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        let Ok(part) = entry.file_name().into_string() else { continue };
        if part.starts_with('_') {
            if (part == "_manifests" || part == "_blobs") && !name.is_empty() {
                found.insert(name.to_owned());
            }
        } else if entry.file_type()?.is_dir() {
            let nested = if name.is_empty() { part } else { format!("{name}/{part}") };
            walk(&entry.path(), &nested, depth + 1, found)?;
        }
    }
    Ok(())
}

fn link(folder: &Path, digest: &Digest) -> PathBuf {
    folder.join(digest.algorithm().name()).join(digest.hex())
}

fn referrer(repository: &Path, subject: &Digest, digest: &Digest) -> PathBuf {
    link(&repository.join("_referrers"), subject).join(format!("{}-{}", digest.algorithm().name(), digest.hex()))
}

fn json(descriptor: &Descriptor) -> Vec<u8> {
    serde_json::to_vec(descriptor).expect("a descriptor always serializes")
}

fn read_descriptor(path: &Path) -> io::Result<Option<Descriptor>> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn remove(path: &Path) -> io::Result<bool> {
    Ok(absent(fs::remove_file(path))?.is_some())
}

/// Returns the sorted names in `folder` without temporary files. A missing folder counts as empty.
fn list(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    match fs::read_dir(folder) {
        Ok(entries) => {
            for entry in entries {
                names.extend(entry?.file_name().into_string().ok().filter(|name| !name.starts_with('.')));
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    names.sort_unstable();
    Ok(names)
}

/// Durably creates an empty file, or updates its mtime if it exists. Returns `true` if created.
fn make_link(path: &Path) -> io::Result<bool> {
    let folder = path.parent().unwrap_or_else(|| Path::new("/"));
    loop {
        match fs::File::create_new(path) {
            Ok(_) => return sync_folder(folder).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => make_folder(folder)?,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                // The link file already exists, so update its mtime to protect the blob from
                // garbage collection. Retry if another process removes the file at the same time.
                match fs::File::options().write(true).open(path) {
                    Ok(file) => {
                        file.set_modified(SystemTime::now())?;
                        if same_file(&file, path) {
                            return Ok(false);
                        }
                    }
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
            Err(error) => return Err(error),
        }
    }
}

/// Creates a directory and its missing parents, syncing each new entry to disk.
fn make_folder(folder: &Path) -> io::Result<()> {
    let above = folder.parent().unwrap_or_else(|| Path::new("/"));
    match fs::create_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            make_folder(above)?;
            match fs::create_dir(folder) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        other => other?,
    }
    sync_folder(above)
}

/// Replaces a file atomically and durably, creating its directory if needed.
pub(crate) fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    match file::replace(path, bytes) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            make_folder(path.parent().unwrap_or_else(|| Path::new("/")))?;
            file::replace(path, bytes)
        }
        other => other,
    }
}

/// Recursively removes abandoned temporary files and empty folders.
fn sweep(folder: &Path, depth: usize) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        let age = metadata.modified().ok().and_then(|at| at.elapsed().ok());
        if metadata.is_dir() {
            // `DEPTH_MAX` covers only the components of a repository name. Allow extra levels for
            // directories inside a repository, such as `_referrers/ALG/HEX`.
            if depth < DEPTH_MAX + 4 {
                sweep(&entry.path(), depth + 1);
            }
            if age.is_some_and(|age| age > EMPTY_AFTER) {
                // This fails unless the folder is empty.
                let _ = fs::remove_dir(entry.path());
            }
            continue;
        }
        if entry.file_name().as_encoded_bytes().starts_with(b".") && age.is_some_and(|age| age > HALF_WRITTEN_AFTER) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::Blobs;
    use crate::store::testing::scratch;
    use std::sync::atomic::Ordering;
    use std::sync::{Mutex, mpsc};

    /// A fake blob store in which adding a blob blocks until the test says whether it succeeds.
    #[derive(Debug)]
    struct Slow {
        begun: mpsc::Sender<()>,
        go: Mutex<mpsc::Receiver<bool>>,
        there: std::sync::atomic::AtomicBool,
    }

    impl Blobs for Slow {
        fn size(&self, _: &Digest) -> io::Result<Option<u64>> {
            Ok(self.there.load(Ordering::SeqCst).then_some(1))
        }
        fn open(&self, _: &Digest) -> io::Result<Option<fs::File>> {
            Ok(None)
        }
        fn keep(&self, _: &Digest) -> io::Result<bool> {
            Ok(self.there.load(Ordering::SeqCst))
        }
        fn adopt(&self, _: &Digest, _: &Path) -> io::Result<()> {
            self.begun.send(()).unwrap();
            if self.go.lock().unwrap().recv().unwrap() {
                self.there.store(true, Ordering::SeqCst);
                return Ok(());
            }
            Err(io::ErrorKind::StorageFull.into())
        }
        fn put(&self, _: &Digest, _: &[u8]) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn an_acknowledged_blob_survives_concurrent_mounts_and_failed_uploads() {
        let folder = tempfile::tempdir().unwrap();
        let (begun, has_begun) = mpsc::channel();
        let (go, wait) = mpsc::channel();
        let blobs = Arc::new(Slow { begun, go: Mutex::new(wait), there: false.into() });
        let storage = Storage::open(folder.path(), blobs).unwrap();
        let digest = Digest::sha256(b"x");
        std::thread::scope(|scope| {
            // Start an upload that blocks after linking the blob into the repository but before
            // storing its data. Meanwhile, request a cross-repository mount of the same blob. The
            // blob must be available in the end.
            let uploader = scope.spawn(|| storage.adopt_blob("a/b", &digest, Path::new("/x")));
            has_begun.recv().unwrap();
            assert_eq!(storage.blob("a/b", &digest).unwrap(), None);
            let mount = scope.spawn(|| storage.link_blob("a/b", &digest));
            go.send(true).unwrap();
            uploader.join().unwrap().unwrap();
            mount.join().unwrap().unwrap();
        });
        assert_eq!(storage.blob("a/b", &digest).unwrap(), Some(1));
        // Run two concurrent uploads of the same blob and make the first one fail. Its cleanup must
        // not remove the blob that the second one adds.
        storage.delete_blob("a/b", &digest).unwrap();
        std::thread::scope(|scope| {
            let uploads = [(); 2].map(|()| scope.spawn(|| storage.adopt_blob("a/b", &digest, Path::new("/x"))));
            has_begun.recv().unwrap();
            go.send(false).unwrap();
            has_begun.recv().unwrap();
            go.send(true).unwrap();
            let ends = uploads.map(|upload| upload.join().unwrap().is_ok());
            assert!(ends.contains(&true) && ends.contains(&false));
        });
        assert_eq!(storage.blob("a/b", &digest).unwrap(), Some(1));
    }

    #[test]
    fn a_repository_waits_only_for_its_own_lock() {
        let (dir, store) = scratch();
        let storage = Storage::open(&dir.path().join("registry"), Arc::new(store)).unwrap();
        let held = storage.lock_repository("shop/a", false).unwrap();
        let (done, is_done) = mpsc::channel();
        std::thread::spawn(move || {
            (0..2000).for_each(|number| drop(storage.lock_repository(&format!("blog/{number}"), false).unwrap()));
            done.send(()).unwrap();
            let _shared = [(); 2].map(|()| storage.lock_repository("shop/a", true).unwrap());
            done.send(()).unwrap();
        });
        is_done.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!(is_done.recv_timeout(Duration::from_millis(100)).is_err());
        drop(held);
        is_done.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn a_tag_never_outlives_the_manifest_it_names() {
        use crate::store::testing::image;
        let (dir, store) = scratch();
        let targets = [b"one", b"two"].map(|content| image(&store, content));
        let raw = targets.clone().map(|target| store.read_blob(&target.digest, 1 << 20).unwrap());
        let storage = Storage::open(&dir.path().join("registry"), Arc::new(store)).unwrap();
        let tags = ["v1".to_owned(), "v2".to_owned()];
        std::thread::scope(|scope| {
            for (target, raw) in targets.iter().zip(&raw) {
                let storage = &storage;
                let tags = &tags;
                scope.spawn(move || {
                    for _ in 0..12 {
                        storage.put_tagged("a", target, raw, None, tags, true).unwrap();
                    }
                });
                scope.spawn(move || {
                    for _ in 0..12 {
                        storage.delete_manifest("a", &target.digest, None).unwrap();
                    }
                });
            }
        });
        for tag in &tags {
            if let Some(named) = storage.tag("a", tag).unwrap() {
                assert!(storage.manifest("a", &named.digest).unwrap().is_some(), "{tag} points to a deleted manifest");
            }
        }
    }

    #[test]
    fn abandoned_temporary_files_are_removed_after_an_hour() {
        let (dir, store) = scratch();
        let storage = Storage::open(&dir.path().join("registry"), Arc::new(store)).unwrap();
        let tags = dir.path().join("registry/repositories/a/b/_tags");
        make_folder(&tags).unwrap();
        for name in [".17.3", ".18.1", "v1"] {
            fs::write(tags.join(name), "{}").unwrap();
        }
        let old = fs::File::options().write(true).open(tags.join(".17.3")).unwrap();
        old.set_modified(SystemTime::now() - HALF_WRITTEN_AFTER * 2).unwrap();
        storage.sweep();
        assert!(!tags.join(".17.3").exists() && tags.join(".18.1").exists() && tags.join("v1").exists());
    }
}
