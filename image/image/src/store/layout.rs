//! Access to an OCI image layout: `oci-layout`, `index.json` and `blobs/ALGORITHM/HEX`.
//!
//! Used for the store and for layouts written by other tools. Blobs must be regular files, so an
//! untrusted layout cannot expose host files through symlinks.

use crate::store::{StoreError, spare};
use crate::sys;
use kernel::file;
use oci::Digest;
use oci::digest::{Algorithm, Hasher};
use oci::manifest::{ImageIndex, MANIFEST_BYTES_MAX, Manifest};
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Content of the `oci-layout` file, as defined in the image-spec's `image-layout.md`.
pub const LAYOUT_MARKER: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;
/// Maximum size of `index.json`, enough for about 200,000 names.
const INDEX_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// A directory that is an OCI image layout.
#[derive(Debug)]
pub struct Layout {
    path: PathBuf,
    dir: OwnedFd,
    /// True if the layout keeps disk space for its next index.
    has_spare: bool,
}

impl Layout {
    /// Opens a layout; it must exist.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let dir = sys::open_dir(path).map_err(StoreError::io("open the image layout", path))?;
        let layout = Self { path: path.to_owned(), dir, has_spare: false };
        let refused = |reason: &str| StoreError::NotALayout { path: path.to_owned(), reason: reason.to_owned() };
        let marker = layout.read_file("oci-layout", 4096)?.ok_or_else(|| refused("it has no file oci-layout"))?;
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Marker {
            image_layout_version: String,
        }
        let marker: Marker =
            serde_json::from_slice(&marker).map_err(|_| refused("its file oci-layout has no imageLayoutVersion"))?;
        if !marker.image_layout_version.starts_with("1.") {
            return Err(refused(&format!("version {} is not supported, only 1.x", marker.image_layout_version)));
        }
        Ok(layout)
    }

    /// Opens a layout, creating an empty one if needed.
    pub fn create(path: &Path) -> Result<Self, StoreError> {
        for algorithm in Algorithm::ALL {
            let blobs = path.join("blobs").join(algorithm.name());
            sys::create_dirs(&blobs).map_err(StoreError::io("create the directory", &blobs))?;
        }
        let marker = path.join("oci-layout");
        if !marker.try_exists().map_err(StoreError::io("stat", &marker))? {
            // Create `index.json` before the `oci-layout` marker file. A crash in between then
            // cannot leave a directory that is marked as a layout but has no index.
            let dir = sys::open_dir(path).map_err(StoreError::io("open the image layout", path))?;
            let layout = Self { path: path.to_owned(), dir, has_spare: false };
            if layout.read_file("index.json", INDEX_BYTES_MAX)?.is_none() {
                layout.write_index(&ImageIndex::new(Vec::new()))?;
            }
            layout.replace("oci-layout", LAYOUT_MARKER.as_bytes())?;
        }
        Self::open(path)
    }

    /// Makes the layout keep disk space for its next index.
    pub(super) fn with_spare(self) -> Self {
        Self { has_spare: true, ..self }
    }

    /// Returns the layout's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of a blob, whether or not it exists.
    #[must_use]
    pub fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.path.join(blob_name(digest))
    }

    /// Opens `blobs/ALGORITHM` without following symlinks.
    pub(crate) fn blob_folder(&self, algorithm: Algorithm) -> Result<OwnedFd, StoreError> {
        let name = format!("blobs/{}", algorithm.name());
        let flags = rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::RDONLY;
        sys::open_no_links(&self.dir, name.as_str(), flags)
            .map_err(StoreError::errno("open the folder", self.path.join(&name)))
    }

    /// Opens a blob and returns it with its size in bytes, or `None` if it does not exist.
    pub fn find_blob(&self, digest: &Digest) -> Result<Option<(File, u64)>, StoreError> {
        let name = blob_name(digest);
        let found = sys::open_regular(&self.dir, name.as_str())
            .map_err(StoreError::io("open the blob", self.path.join(&name)))?;
        Ok(found.map(|(file, stat)| (file, u64::try_from(stat.st_size).unwrap_or(0))))
    }

    /// Opens a blob for reading.
    pub fn open_blob(&self, digest: &Digest) -> Result<File, StoreError> {
        match self.find_blob(digest)? {
            Some((file, _)) => Ok(file),
            None => Err(StoreError::Missing { digest: *digest, path: self.path.clone() }),
        }
    }

    /// Reads a small blob into memory and verifies it.
    pub fn read_blob(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, StoreError> {
        let Some((mut file, size)) = self.find_blob(digest)? else {
            return Err(StoreError::Missing { digest: *digest, path: self.path.clone() });
        };
        let raw = read_bounded(&mut file, size, bytes_max, &digest.to_string(), &self.blob_path(digest))?;
        if digest.matches(&raw) {
            return Ok(raw);
        }
        let actual = Digest::of(digest.algorithm(), &raw).to_string();
        Err(StoreError::Mismatch { expected: digest.to_string(), actual })
    }

    /// Reads a manifest or index. `declared` is the media type from its descriptor.
    pub fn read_manifest(&self, digest: &Digest, declared: Option<&str>) -> Result<Manifest, StoreError> {
        let raw = self.read_blob(digest, MANIFEST_BYTES_MAX)?;
        Ok(Manifest::parse_with(raw, declared, digest.algorithm())?)
    }

    /// Hashes a blob and returns `true` if it matches its digest.
    pub fn verify_blob(&self, digest: &Digest) -> Result<bool, StoreError> {
        let mut file = self.open_blob(digest)?;
        let mut hasher = Hasher::new(digest.algorithm());
        std::io::copy(&mut file, &mut hasher).map_err(StoreError::io("read the blob", self.blob_path(digest)))?;
        Ok(hasher.finish() == *digest)
    }

    /// Reads `index.json`.
    pub fn index(&self) -> Result<ImageIndex, StoreError> {
        let Some(raw) = self.read_file("index.json", INDEX_BYTES_MAX)? else {
            let reason = "it has no file index.json".to_owned();
            return Err(StoreError::NotALayout { path: self.path.clone(), reason });
        };
        serde_json::from_slice(&raw).map_err(StoreError::document("the index", self.path.join("index.json").display()))
    }

    /// Applies `change` to `index.json` under a lock and replaces the file atomically. Writes
    /// nothing if `change` fails or modifies nothing.
    pub fn update_index<T, E: From<StoreError>>(
        &self,
        change: impl FnOnce(&mut ImageIndex) -> Result<T, E>,
    ) -> Result<T, E> {
        let lock_path = self.path.join("index.lock");
        let lock = open_lock(&lock_path)?;
        lock.lock().map_err(StoreError::io("lock", &lock_path))?;
        let before = self.index()?;
        let mut index = before.clone();
        let result = change(&mut index)?;
        if index != before {
            self.write_index(&index)?;
        }
        Ok(result)
    }

    /// Reserves space for the next index, in case the disk had none when the index was written.
    pub(crate) fn renew_spare(&self) {
        if let Ok(lock) = open_lock(&self.path.join("index.lock"))
            && lock.try_lock().is_ok()
            && let Ok(index) = self.path.join("index.json").metadata()
        {
            spare::reserve(&self.path, index.len());
        }
    }

    fn write_index(&self, index: &ImageIndex) -> Result<(), StoreError> {
        let raw = serde_json::to_vec(index).expect("an index has only string keys");
        let old = || self.path.join("index.json").metadata();
        let fits = || old().is_ok_and(|old| old.len() + spare::SLACK_BYTES >= raw.len() as u64);
        match self.replace("index.json", &raw) {
            Err(full @ StoreError::NoSpace { .. }) if self.has_spare && fits() => {
                spare::write_index(&self.path, &raw).map_err(|_| full)?;
            }
            written => written?,
        }
        if self.has_spare {
            spare::reserve(&self.path, raw.len() as u64);
        }
        Ok(())
    }

    /// Replaces a small file of the layout.
    pub(crate) fn replace(&self, name: &str, raw: &[u8]) -> Result<(), StoreError> {
        let path = self.path.join(name);
        file::replace(&path, raw).map_err(StoreError::io("write", &path))
    }

    /// Reads a small file of the layout, rejecting symlinks. Returns `None` if it does not exist.
    fn read_file(&self, name: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, StoreError> {
        let path = self.path.join(name);
        match sys::open_regular(&self.dir, name).map_err(StoreError::io("open", &path))? {
            None => Ok(None),
            Some((mut file, stat)) => {
                let size = u64::try_from(stat.st_size).unwrap_or(0);
                read_bounded(&mut file, size, bytes_max, name, &path).map(Some)
            }
        }
    }
}

/// Returns the path of a blob relative to the layout.
#[must_use]
pub fn blob_name(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.algorithm().name(), digest.hex())
}

/// Opens a lock file, creating it if needed.
pub(crate) fn open_lock(path: &Path) -> Result<File, StoreError> {
    file::open_lock(path).map_err(StoreError::io("open the lock", path))
}

/// Creates and exclusively locks the lock file at `path`. The previous holder may delete the file
/// while this call waits, in which case a new file is created and locked.
pub(crate) fn lock_named(path: &Path) -> Result<File, StoreError> {
    loop {
        let lock = open_lock(path)?;
        lock.lock().map_err(StoreError::io("lock", path))?;
        if same_file(&lock, path) {
            return Ok(lock);
        }
    }
}

/// An exclusive lock whose file is deleted when the lock is released.
#[derive(Debug)]
pub(crate) struct Turn {
    path: PathBuf,
    _lock: File,
}

impl Turn {
    /// Waits for the lock at `path`.
    pub(crate) fn take(path: PathBuf) -> Result<Self, StoreError> {
        Ok(Self { _lock: lock_named(&path)?, path })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // Delete the lock file before releasing the lock. A process that is waiting on the old file
        // then sees that it was deleted, and locks a new file at the same path.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns `true` if `path` still refers to the open `file`.
pub(crate) fn same_file(file: &File, path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    match (file.metadata(), std::fs::symlink_metadata(path)) {
        (Ok(a), Ok(b)) => a.ino() == b.ino() && a.dev() == b.dev(),
        _ => false,
    }
}

fn read_bounded(file: &mut File, size: u64, max: u64, name: &str, path: &Path) -> Result<Vec<u8>, StoreError> {
    let refused = |bytes| StoreError::TooLarge { name: name.to_owned(), bytes, max };
    if size > max {
        return Err(refused(size));
    }
    let mut raw = Vec::with_capacity(usize::try_from(size).unwrap_or(0));
    // Read at most one byte more than `max`. The size was checked above, but the file may have
    // grown since.
    file.take(max + 1).read_to_end(&mut raw).map_err(StoreError::io("read", path))?;
    if raw.len() as u64 > max { Err(refused(raw.len() as u64)) } else { Ok(raw) }
}
