//! Saves the URLs of running uploads so that an interrupted push can resume.
//!
//! Each upload has a file `sending/HEX`, where `HEX` is the SHA-256 of the repository name and blob
//! digest. The file contains a version line, a line with the repository and digest, and then one
//! line per upload URL. The uploading process locks the file and removes it on success. The upload
//! offset is not saved, because the registry reports it on request.

use crate::store::layout::{open_lock, same_file};
use crate::store::{Store, StoreError};
use oci::Digest;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

/// The first line of the file, with the format version.
const HEADER: &str = "shoal-sending 1";
/// Size at which the resume file is rewritten with only the latest upload URL. The file grows
/// because some registries issue a new URL for every chunk.
const BYTES_MAX: u64 = 1 << 20;
/// Maximum length of an upload URL. Longer ones are not saved.
const PLACE_BYTES_MAX: usize = 16 << 10;

/// A locked file that saves the URL of a blob upload, so that an interrupted push can resume.
#[derive(Debug)]
pub(crate) struct Sending {
    path: PathBuf,
    file: File,
    head: String,
    place: Option<String>,
}

impl Store {
    /// Opens the file that saves the upload URL for pushing the blob `digest` to `repository`
    /// (given as `registry/name`). Returns `None` if another process is doing the same upload.
    pub(crate) fn sending(&self, repository: &str, digest: &Digest) -> Result<Option<Sending>, StoreError> {
        let dir = self.path().join("sending");
        crate::sys::create_dirs(&dir).map_err(StoreError::io("create the directory", &dir))?;
        let about = format!("{repository} {digest}");
        let path = dir.join(Digest::sha256(about.as_bytes()).hex());
        let mut file = loop {
            let file = open_lock(&path)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(std::fs::TryLockError::WouldBlock) => return Ok(None),
                Err(std::fs::TryLockError::Error(error)) => return Err(StoreError::io("lock", &path)(error)),
            }
            // Retry unless the path still refers to the file that we locked. The previous lock
            // holder may have deleted it after we opened it.
            if same_file(&file, &path) {
                break file;
            }
        };
        let mut text = Vec::new();
        (&mut file).take(BYTES_MAX).read_to_end(&mut text).map_err(StoreError::io("read", &path))?;
        let head = format!("{HEADER}\n{about}\n");
        let text = String::from_utf8(text).unwrap_or_default();
        let place = text.strip_prefix(&head).and_then(last_line).map(str::to_owned);
        let mut sending = Sending { path, file, head, place };
        sending.begin()?;
        Ok(Some(sending))
    }
}

impl Sending {
    /// Returns the last saved upload URL.
    pub(crate) fn place(&self) -> Option<&str> {
        self.place.as_deref()
    }

    /// Saves the URL for the next chunk.
    pub(crate) fn moved(&mut self, place: &str) -> Result<(), StoreError> {
        if self.place.as_deref() == Some(place) || place.len() > PLACE_BYTES_MAX || place.contains('\n') {
            return Ok(());
        }
        self.place = Some(place.to_owned());
        let length = self.file.metadata().map_err(StoreError::io("stat", &self.path))?.len();
        if length + place.len() as u64 >= BYTES_MAX {
            return self.begin();
        }
        self.append(&format!("{place}\n"))
    }

    /// Rewrites the file with only the header and the latest URL.
    fn begin(&mut self) -> Result<(), StoreError> {
        self.file.set_len(0).map_err(StoreError::io("truncate", &self.path))?;
        let text = self.place.iter().fold(self.head.clone(), |head, place| head + place + "\n");
        self.append(&text)
    }

    fn append(&mut self, text: &str) -> Result<(), StoreError> {
        // The append need not be atomic. A crash can only truncate the last line, and a line
        // without a newline is ignored when the file is read.
        self.file
            .seek(SeekFrom::End(0))
            .and_then(|_| self.file.write_all(text.as_bytes()))
            .map_err(StoreError::io("write", &self.path))
    }

    /// Removes the resume file after a successful upload.
    pub(crate) fn finished(self) {
        // If this fails, garbage collection removes the file later.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns the last newline-terminated line.
fn last_line(text: &str) -> Option<&str> {
    let whole = &text[..=text.rfind('\n')?];
    whole.lines().last()
}

#[cfg(test)]
mod tests {
    use crate::store::testing::scratch;
    use oci::Digest;
    use std::io::Write;

    #[test]
    fn the_last_complete_url_is_restored() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"x");
        let mut sending = store.sending("r.test/a", &digest).unwrap().unwrap();
        assert_eq!(sending.place(), None);
        assert!(store.sending("r.test/a", &digest).unwrap().is_none(), "one process at a time");
        assert!(store.sending("r.test/b", &digest).unwrap().is_some(), "another repository is another upload");
        sending.moved("http://r.test/v2/a/blobs/uploads/1?state=1").unwrap();
        sending.moved("http://r.test/v2/a/blobs/uploads/1?state=2").unwrap();
        sending.file.write_all(b"http://r.test/v2/torn").unwrap();
        drop(sending);
        let sending = store.sending("r.test/a", &digest).unwrap().unwrap();
        assert_eq!(sending.place(), Some("http://r.test/v2/a/blobs/uploads/1?state=2"));
        drop(sending);
        let sending = store.sending("r.test/a", &digest).unwrap().unwrap();
        assert_eq!(sending.place(), Some("http://r.test/v2/a/blobs/uploads/1?state=2"), "reopening keeps the URL");
        sending.finished();
        assert_eq!(store.sending("r.test/a", &digest).unwrap().unwrap().place(), None);
        assert_eq!(std::fs::read_dir(dir.path().join("sending")).unwrap().count(), 2);
    }

    #[test]
    fn files_of_another_version_or_upload_are_ignored() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"x");
        drop(store.sending("r.test/a", &digest).unwrap().unwrap());
        let path = std::fs::read_dir(dir.path().join("sending")).unwrap().next().unwrap().unwrap().path();
        for text in ["shoal-sending 2\nr.test/a\nhttp://x/\n", "\u{0}\u{1}", "shoal-sending 1\nr.test/b y\nhttp://x/\n"]
        {
            std::fs::write(&path, text).unwrap();
            assert_eq!(store.sending("r.test/a", &digest).unwrap().unwrap().place(), None, "{text:?}");
        }
    }

    #[test]
    fn the_file_size_is_bounded() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"x");
        let mut sending = store.sending("r.test/a", &digest).unwrap().unwrap();
        for n in 0..3000 {
            sending.moved(&format!("http://r.test/{n}?{}", "s".repeat(1000))).unwrap();
        }
        let size: u64 =
            std::fs::read_dir(dir.path().join("sending")).unwrap().map(|e| e.unwrap().metadata().unwrap().len()).sum();
        assert!(size < 2 << 20, "{size}");
        drop(sending);
        let found = store.sending("r.test/a", &digest).unwrap().unwrap();
        assert!(found.place().is_some_and(|place| place.starts_with("http://r.test/2999?")));
    }
}
