//! Resumable upload sessions of the registry.
//!
//! An upload is a directory `uploads/ID` with the files `repository` and `data`. The length of
//! `data` is the upload offset, so uploads survive a server restart. Data is hashed as it arrives;
//! a reopened upload is hashed again when it finishes. A mutex and `flock` allow only one request
//! per upload at a time. If the data is a delta, the file `blob` gets the bytes that it describes.

use super::error::{Code, Refusal};
use super::party::RESERVED_ONE_IN;
use image::deltas::Work;
use image::remote::transport::random;
use image::repositories::Storage;
use kernel::file::absent;
use kernel::sync::locked;
use oci::digest::{Algorithm, Digest, Hasher};
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

/// Maximum number of unfinished uploads on disk, enough for a thousand pushes of four layers.
const KEPT_MAX: usize = 4096;
/// Maximum number of open upload files, a quarter of the usual descriptor limit. Beyond it, idle
/// files are closed and reopened on demand.
const OPEN_MAX: usize = 256;
/// Idle time after which an upload is removed.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of unfinished uploads per client.
const KEPT_PER_CLIENT_MAX: usize = KEPT_MAX / 4;
/// Idle time after which an upload is removed while the registry is at its limit on unfinished
/// uploads. It is shorter than the normal timeout, but still longer than an active client pauses
/// between requests.
const ABANDONED_WHEN_FULL_AFTER: Duration = Duration::from_secs(3600);
/// Minimum interval between scans for idle uploads while the registry is at its limit on unfinished
/// uploads.
const SWEEP_WHEN_FULL_EVERY: Duration = Duration::from_secs(10);
/// Maximum number of a client's uploads to examine when looking for one without data that can be
/// removed to admit a new upload.
const EVICTION_CANDIDATES_MAX: usize = 64;
/// An upload of at least this size has its disk space allocated in steps of this size. The file
/// system then need not account for each block as it is written, which saves a third of a write's
/// CPU time on ext4. A client can hold at most twice the space that it has filled.
pub(crate) const ALLOCATION_BYTES: u64 = 8 << 20;
/// Maximum size of one write. The page cache takes contiguous memory of about that size. Larger
/// writes would save 0.15 s per GB, but they use up the large free blocks. A virtual machine may
/// have returned those to its host, and getting them back costs up to 2.5 s per GB.
const WRITE_BYTES: u32 = 32 << 10;

/// All uploads of one registry.
#[derive(Debug)]
pub(crate) struct Uploads {
    state: Mutex<State>,
    kept_max: usize,
    kept_per_client_max: usize,
}

impl Default for Uploads {
    fn default() -> Self {
        Self { state: Mutex::default(), kept_max: KEPT_MAX, kept_per_client_max: KEPT_PER_CLIENT_MAX }
    }
}

type Shared = Arc<tokio::sync::Mutex<Upload>>;

#[derive(Debug, Default)]
struct State {
    /// Uploads with an open file, and the time each was last used.
    open: HashMap<String, (Shared, Instant)>,
    /// All unfinished uploads on disk, keyed by upload id, whether or not their file is open.
    kept: HashMap<String, UploadMeta>,
    /// The last time the upload directory was scanned because there were too many unfinished
    /// uploads.
    swept: Option<Instant>,
}

/// In-memory metadata of an upload on disk.
#[derive(Debug)]
struct UploadMeta {
    /// The user name or IP address of the client that started the upload. Empty if the upload was
    /// started through another server process.
    client: String,
    repository: String,
    since: Instant,
}

impl State {
    /// Closes the least recently used idle uploads until fewer than [`OPEN_MAX`] are open.
    fn close_idle(&mut self) {
        while self.open.len() >= OPEN_MAX {
            let idle = self.open.iter().filter(|(_, (upload, _))| Arc::strong_count(upload) == 1);
            let Some(id) = idle.min_by_key(|(_, (_, touched))| *touched).map(|(id, _)| id.clone()) else { return };
            self.open.remove(&id);
        }
    }

    /// Returns true if `project` has as many uploads as remain outside the operators' reserve.
    fn has_used_share(&self, project: &str, kept_max: usize) -> bool {
        let own = self.kept.values().filter(|kept| access::rights::owns(project, &kept.repository)).count();
        own + self.kept.len() >= kept_max - kept_max / RESERVED_ONE_IN
    }

    /// Returns the client with the most uploads.
    fn busiest(&self) -> String {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        for kept in self.kept.values() {
            *counts.entry(&kept.client).or_default() += 1;
        }
        counts.into_iter().max_by_key(|(_, count)| *count).map_or_else(String::new, |(client, _)| client.to_owned())
    }

    /// Removes the client's oldest empty upload. Returns `false` if none was found.
    fn evict(&mut self, storage: &Storage, client: &str) -> bool {
        let mut own: Vec<(Instant, String)> = self
            .kept
            .iter()
            .filter(|(_, kept)| kept.client == client)
            .map(|(id, kept)| (kept.since, id.clone()))
            .collect();
        own.sort_unstable();
        for (_, id) in own.into_iter().take(EVICTION_CANDIDATES_MAX) {
            let length = storage.uploads().join(&id).join("data").metadata().map(|metadata| metadata.len());
            // Treat an upload without a data file as empty.
            if length.map_or(true, |length| length == 0) && self.remove(storage, &id) {
                self.kept.remove(&id);
                return true;
            }
        }
        false
    }

    /// Removes an upload unless a request or another server is using it. Returns `true` on success.
    fn remove(&mut self, storage: &Storage, id: &str) -> bool {
        if self.open.get(id).is_some_and(|(upload, _)| Arc::strong_count(upload) > 1) {
            return false;
        }
        // Close our own handle to the upload, which releases our lock on its data file. If
        // `try_lock` below still fails, another server process is using the upload.
        self.open.remove(id);
        let folder = storage.uploads().join(id);
        let free = File::open(folder.join("data")).map_or(true, |file| file.try_lock().is_ok());
        free && absent(fs::remove_dir_all(folder)).is_ok()
    }

    fn insert(&mut self, upload: Upload) -> Shared {
        self.close_idle();
        let id = upload.id.clone();
        let upload = Arc::new(tokio::sync::Mutex::new(upload));
        self.open.insert(id, (Arc::clone(&upload), Instant::now()));
        upload
    }
}

/// An open upload session.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) id: String,
    folder: PathBuf,
    file: File,
    offset: u64,
    /// The SHA-256 state of the data received so far. It is `None` if a non-empty upload was
    /// reopened from disk; the whole file is then hashed when the upload finishes.
    hasher: Option<Hasher>,
    finished: bool,
    /// The blob that is rebuilt from this upload, and the work that returns its size.
    pub(crate) rebuild: Option<(Digest, Work<u64>)>,
}

impl Uploads {
    /// Starts an upload for `client`.
    ///
    /// The number of unfinished uploads is limited per client and in total. If this client is at
    /// its limit, its oldest upload without data is removed first. If the total limit is reached,
    /// such an upload is removed from the client that has the most uploads. Fails if none can be
    /// removed. The upload of a member must also fit into the share of the repository's `project`.
    pub(crate) fn start(
        &self,
        storage: &Storage,
        repository: &str,
        client: &str,
        project: Option<&str>,
    ) -> Result<Shared, Refusal> {
        let mut state = self.state();
        let is_over_share = |state: &State| project.is_some_and(|name| state.has_used_share(name, self.kept_max));
        let is_full = state.kept.len() >= self.kept_max || is_over_share(&state);
        if is_full && state.swept.is_none_or(|at| at.elapsed() >= SWEEP_WHEN_FULL_EVERY) {
            state.swept = Some(Instant::now());
            sweep(&mut state, storage, ABANDONED_WHEN_FULL_AFTER);
        }
        // The evicted upload may have been one of another project, so check again.
        if is_over_share(&state) && (!state.evict(storage, client) || is_over_share(&state)) {
            let message = "the project has too many unfinished uploads: finish or cancel some, or wait an hour";
            return Err(Refusal::new(Code::TooManyRequests, message));
        }
        let own = state.kept.values().filter(|kept| kept.client == client).count();
        let has_capacity = if own >= self.kept_per_client_max {
            state.evict(storage, client)
        } else if state.kept.len() >= self.kept_max {
            let busiest = state.busiest();
            state.evict(storage, &busiest)
        } else {
            true
        };
        if !has_capacity {
            let (count, whose) =
                if own >= self.kept_per_client_max { (own, "this client") } else { (self.kept_max, "all clients") };
            return Err(Refusal::new(Code::TooManyRequests, format!("too many unfinished uploads: {count} ({whose})")));
        }
        let id = format!("{:016x}{:016x}", random(), random());
        let folder = storage.uploads().join(&id);
        fs::create_dir(&folder)?;
        state.kept.insert(
            id.clone(),
            UploadMeta { client: client.to_owned(), repository: repository.to_owned(), since: Instant::now() },
        );
        // These files are not synced to disk. If a power loss destroys them, the client simply
        // starts the upload again.
        fs::write(folder.join("repository"), repository)?;
        let file = File::options().read(true).write(true).create_new(true).open(folder.join("data"))?;
        file.lock()?;
        let hasher = Some(Hasher::new(Algorithm::Sha256));
        Ok(state.insert(Upload { id, folder, file, offset: 0, hasher, finished: false, rebuild: None }))
    }

    /// Looks up an upload in `repository`, reopening it from disk if needed.
    pub(crate) fn find(&self, storage: &Storage, repository: &str, id: &str) -> Result<Shared, Refusal> {
        let unknown = || Refusal::new(Code::BlobUploadUnknown, "no such upload in this repository");
        if id.len() != 32 || !id.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(unknown());
        }
        let folder = storage.uploads().join(id);
        let Some(owner) = absent(fs::read_to_string(folder.join("repository")))? else { return Err(unknown()) };
        if owner != repository {
            return Err(unknown());
        }
        let mut state = self.state();
        if let Some((upload, touched)) = state.open.get_mut(id) {
            *touched = Instant::now();
            return Ok(Arc::clone(upload));
        }
        let Some(mut file) = absent(File::options().read(true).write(true).open(folder.join("data")))? else {
            return Err(unknown());
        };
        if file.try_lock().is_err() {
            return Err(Refusal::new(Code::TooManyRequests, "another server is busy with this upload"));
        }
        let offset = file.seek(SeekFrom::End(0))?;
        let hasher = (offset == 0).then(|| Hasher::new(Algorithm::Sha256));
        Ok(state.insert(Upload { id: id.to_owned(), folder, file, offset, hasher, finished: false, rebuild: None }))
    }

    /// Stops tracking a finished or cancelled upload.
    pub(crate) fn forget(&self, id: &str) {
        let mut state = self.state();
        state.open.remove(id);
        state.kept.remove(id);
    }

    /// Removes an upload, unless a request is using it.
    pub(crate) fn remove(&self, storage: &Storage, id: &str) {
        let mut state = self.state();
        if state.remove(storage, id) {
            state.kept.remove(id);
        }
    }

    /// Returns the ids of the uploads to the repositories that `is_wanted` accepts.
    pub(crate) fn ids(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
        self.state().kept.iter().filter(|(_, kept)| is_wanted(&kept.repository)).map(|(id, _)| id.clone()).collect()
    }

    /// Removes uploads that have been idle for a day, and refreshes the in-memory list of uploads.
    pub(crate) fn sweep_abandoned(&self, storage: &Storage) {
        sweep(&mut self.state(), storage, ABANDONED_AFTER);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

/// Removes uploads idle for longer than `age_max`. Ignores errors, since the next sweep retries.
fn sweep(state: &mut State, storage: &Storage, age_max: Duration) {
    let mut before = std::mem::take(&mut state.kept);
    for entry in fs::read_dir(storage.uploads()).into_iter().flatten().flatten() {
        let data = entry.path().join("data");
        let touched = data.metadata().or_else(|_| entry.metadata()).and_then(|m| m.modified());
        let old = touched.is_ok_and(|at| SystemTime::now().duration_since(at).is_ok_and(|age| age > age_max));
        let id = entry.file_name().to_string_lossy().into_owned();
        if old && state.remove(storage, &id) {
            continue;
        }
        let kept = before.remove(&id).unwrap_or_else(|| UploadMeta {
            client: String::new(),
            repository: fs::read_to_string(entry.path().join("repository")).unwrap_or_default(),
            since: Instant::now(),
        });
        state.kept.insert(id, kept);
    }
}

impl Upload {
    /// Returns the number of bytes received.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Opens the data for reading.
    pub(crate) fn read(&self) -> io::Result<File> {
        File::open(self.folder.join("data"))
    }

    /// Returns the path of the blob that is rebuilt from the data.
    pub(crate) fn rebuilt(&self) -> PathBuf {
        self.folder.join("blob")
    }

    /// Creates that file anew, so that earlier work cannot write to it.
    pub(crate) fn create_rebuilt(&mut self) -> io::Result<File> {
        self.end_rebuild()?;
        File::create_new(self.rebuilt())
    }

    /// Cancels the work on a delta, and removes its blob.
    pub(crate) fn end_rebuild(&mut self) -> io::Result<()> {
        self.rebuild = None;
        kernel::file::remove(&self.rebuilt())
    }

    /// Appends bytes.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        if self.finished {
            return Err(Refusal::new(Code::BlobUploadUnknown, "this upload was already finished or cancelled"));
        }
        let to_boundary = WRITE_BYTES - u32::try_from(self.offset % u64::from(WRITE_BYTES)).unwrap_or(0);
        let (head, rest) = bytes.split_at(bytes.len().min(to_boundary as usize));
        let mut parts = std::iter::once(head).chain(rest.chunks(WRITE_BYTES as usize));
        if let Err(error) = parts.try_for_each(|part| self.file.write_all(part)) {
            // Truncate any partly written bytes, for example after the disk filled up. Otherwise
            // the file would contain data that the running hash and offset do not include.
            let _ = self.file.set_len(self.offset);
            let _ = self.file.seek(SeekFrom::Start(self.offset));
            return Err(error.into());
        }
        let steps = self.offset / ALLOCATION_BYTES;
        self.offset += bytes.len() as u64;
        if self.offset / ALLOCATION_BYTES > steps {
            // The file keeps its length, which is the upload's offset. Ignore errors: not every
            // file system can do this, and the next write reports a full disk.
            let _ = fallocate(&self.file, FallocateFlags::KEEP_SIZE, self.offset, ALLOCATION_BYTES);
        }
        if let Some(hasher) = &mut self.hasher {
            hasher.update(bytes);
        }
        Ok(())
    }

    /// Verifies the digest and moves the data into the repository. A mismatch discards the upload.
    pub(crate) fn finish(&mut self, storage: &Storage, repository: &str, digest: &Digest) -> Result<(), Refusal> {
        if self.finished {
            return Err(Refusal::new(Code::BlobUploadUnknown, "this upload was already finished or cancelled"));
        }
        let found = match self.hasher.take() {
            Some(hasher) if digest.algorithm() == Algorithm::Sha256 => hasher.finish(),
            _ => self.rehash(digest.algorithm())?,
        };
        self.finished = true;
        if found != *digest {
            self.discard();
            return Err(Refusal::new(Code::DigestInvalid, format!("digest mismatch: got {found}, expected {digest}")));
        }
        if self.offset >= ALLOCATION_BYTES {
            // Release the space that was allocated beyond the end. A failure only wastes it.
            let _ = self.file.set_len(self.offset);
        }
        let adopted = storage.adopt_blob(repository, digest, &self.folder.join("data"));
        self.discard();
        Ok(adopted?)
    }

    /// Cancels the upload and deletes its data.
    pub(crate) fn cancel(&mut self) {
        self.finished = true;
        self.discard();
    }

    fn discard(&self) {
        // Ignore errors, because the periodic cleanup of abandoned uploads will remove the
        // directory later.
        let _ = fs::remove_dir_all(&self.folder);
    }

    fn rehash(&mut self, algorithm: Algorithm) -> io::Result<Digest> {
        let mut hasher = Hasher::new(algorithm);
        self.file.seek(SeekFrom::Start(0))?;
        let mut buffer = vec![0; 1 << 20];
        loop {
            match self.file.read(&mut buffer)? {
                0 => return Ok(hasher.finish()),
                read => hasher.update(&buffer[..read]),
            }
        }
    }
}

/// Returns the URL path of an upload.
pub(crate) fn location(repository: &str, id: &str) -> String {
    format!("/v2/{repository}/blobs/uploads/{id}")
}

/// Formats the `Range` header that tells a client which bytes of an upload have been received. The
/// end is inclusive. Clients expect `0-0` when nothing has been received yet.
pub(crate) fn range(offset: u64) -> String {
    format!("0-{}", offset.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::scratch;

    fn storage() -> (tempfile::TempDir, Storage) {
        let (dir, store) = scratch();
        let storage = Storage::open(&dir.path().join("registry"), Arc::new(store)).unwrap();
        (dir, storage)
    }

    fn touch(storage: &Storage, id: &str, age: Duration) {
        let data = File::options().write(true).open(storage.uploads().join(id).join("data")).unwrap();
        data.set_modified(SystemTime::now() - age).unwrap();
    }

    fn id(upload: &Shared) -> String {
        upload.try_lock().unwrap().id.clone()
    }

    #[test]
    fn abandoned_uploads_are_removed_and_busy_ones_kept() {
        let (_dir, storage) = storage();
        let uploads = Uploads::default();
        let [abandoned, busy, young] = [(); 3].map(|()| uploads.start(&storage, "a/b", "client", None).unwrap());
        let ids = [&abandoned, &busy, &young].map(id);
        let day = ABANDONED_AFTER + Duration::from_secs(60);
        touch(&storage, &ids[0], day);
        touch(&storage, &ids[1], day);
        drop((abandoned, young));
        uploads.sweep_abandoned(&storage);
        assert!(
            matches!(uploads.find(&storage, "a/b", &ids[0]), Err(refusal) if refusal.code == Code::BlobUploadUnknown)
        );
        assert!(!storage.uploads().join(&ids[0]).exists());
        assert!(uploads.find(&storage, "a/b", &ids[1]).is_ok());
        assert!(uploads.find(&storage, "a/b", &ids[2]).is_ok());
        assert_eq!(uploads.state().kept.len(), 2);
        drop(busy);
    }

    #[test]
    fn space_allocated_ahead_changes_no_offset_and_is_released() {
        use std::os::unix::fs::MetadataExt as _;
        let (_dir, storage) = storage();
        let upload = Uploads::default().start(&storage, "a/b", "client", None).unwrap();
        let mut upload = upload.try_lock().unwrap();
        let bytes = vec![7; usize::try_from(ALLOCATION_BYTES).unwrap() + 1000];
        bytes.chunks(1_000_003).for_each(|chunk| upload.append(chunk).unwrap());
        assert_eq!(upload.file.metadata().unwrap().len(), bytes.len() as u64);
        upload.finish(&storage, "a/b", &Digest::sha256(&bytes)).unwrap();
        let blob = storage.blobs.open(&Digest::sha256(&bytes)).unwrap().unwrap().metadata().unwrap();
        assert_eq!(blob.len(), bytes.len() as u64);
        assert!(blob.blocks() * 512 < ALLOCATION_BYTES * 3 / 2, "{} blocks", blob.blocks());
    }

    #[test]
    fn idle_upload_files_are_closed_and_reopened_on_demand() {
        let (_dir, storage) = storage();
        let uploads = Uploads::default();
        let first = uploads.start(&storage, "a/b", "client", None).unwrap();
        let first_id = id(&first);
        first.try_lock().unwrap().append(b"half").unwrap();
        drop(first);
        for _ in 0..OPEN_MAX {
            drop(uploads.start(&storage, "a/b", "client", None).unwrap());
        }
        assert_eq!(uploads.state().open.len(), OPEN_MAX);
        assert!(!uploads.state().open.contains_key(&first_id), "the oldest was closed");
        let again = uploads.find(&storage, "a/b", &first_id).unwrap();
        let mut again = again.try_lock().unwrap();
        assert_eq!(again.offset(), 4);
        again.append(b" done").unwrap();
        again.finish(&storage, "a/b", &Digest::sha256(b"half done")).unwrap();
    }

    #[test]
    fn unfinished_uploads_are_limited_and_old_ones_evicted() {
        let (_dir, storage) = storage();
        let uploads = Uploads { kept_max: 20, kept_per_client_max: 20, ..Uploads::default() };
        // Write one byte to each upload. Otherwise the server would evict an empty upload instead
        // of rejecting the request when it reaches the limit.
        let begin = |client: &str| {
            let upload = uploads.start(&storage, "a/b", client, None)?;
            upload.try_lock().unwrap().append(b"x")?;
            Ok::<_, Refusal>(id(&upload))
        };
        let old = begin("one").unwrap();
        for number in 1..20 {
            begin(if number % 2 == 0 { "one" } else { "two" }).unwrap();
        }
        assert!(matches!(begin("one"), Err(refusal) if refusal.code == Code::TooManyRequests));
        touch(&storage, &old, ABANDONED_WHEN_FULL_AFTER + Duration::from_secs(60));
        // The upload `old` has now been idle long enough to be removed, but a new upload must still
        // be rejected. The server rate-limits its scans for abandoned uploads, and the rejected
        // request above has just triggered one.
        assert!(begin("one").is_err());
        uploads.state().swept = None;
        begin("one").unwrap();
        assert!(!storage.uploads().join(&old).exists());
    }

    #[test]
    fn the_clients_of_a_project_have_one_share_even_after_a_restart() {
        let (_dir, storage) = storage();
        let begin = |project: &str, client: usize| {
            let uploads = Uploads { kept_max: 16, ..Uploads::default() };
            uploads.sweep_abandoned(&storage);
            uploads.start(&storage, &format!("{project}/{client}"), &client.to_string(), Some(project)).is_ok()
        };
        let fill = |project: &str| (0..16).take_while(|client| begin(project, *client)).count();
        assert_eq!(["a", "b", "c", "d", "e"].map(fill), [7, 4, 2, 1, 0]);
    }

    #[test]
    fn a_flooding_client_evicts_only_its_own_uploads() {
        let (_dir, storage) = storage();
        let uploads = Uploads { kept_max: 20, kept_per_client_max: 10, ..Uploads::default() };
        let busy = uploads.start(&storage, "a/b", "flood", None).unwrap();
        let second = id(&uploads.start(&storage, "a/b", "flood", None).unwrap());
        for _ in 0..50 {
            drop(uploads.start(&storage, "a/b", "flood", None).unwrap());
        }
        assert_eq!(uploads.state().kept.len(), 10);
        assert!(!storage.uploads().join(second).exists(), "the oldest empty idle upload was evicted");
        assert!(storage.uploads().join(id(&busy)).exists());
        let own = id(&uploads.start(&storage, "a/b", "somebody", None).unwrap());
        for number in 0..50 {
            drop(uploads.start(&storage, "a/b", &format!("flood {}", number % 3), None).unwrap());
        }
        assert_eq!(uploads.state().kept.len(), 20);
        assert!(storage.uploads().join(own).exists(), "only the client with the most uploads loses one");
    }
}
