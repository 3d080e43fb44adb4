//! Keeps a file for each event that waits for a webhook, so that it outlasts its process.
//!
//! Several processes can serve one store. Each locks a folder of its own, and a running server
//! takes over the folders that nobody has locked.

use crate::cluster::Event;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The content of a file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The time of the project's creation. A later project of its name must not get the event.
    pub(super) created_ms: u64,
    pub(super) webhook: String,
    pub(super) event: Event,
}

#[derive(Debug)]
pub(super) struct Spool {
    root: PathBuf,
    /// This process's folder with its lock, from the first event on.
    own: Option<(PathBuf, File)>,
    written: u64,
}

impl Spool {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, own: None, written: 0 }
    }

    /// Writes a file, and returns its path.
    pub(super) fn add(&mut self, record: &Record) -> io::Result<PathBuf> {
        let own = self.own.take().map_or_else(|| create(&self.root), Ok)?;
        self.written += 1;
        let path = self.own.insert(own).0.join(format!("{:020}", self.written));
        fs::write(&path, serde_json::to_vec(record)?).inspect_err(|_| drop(fs::remove_file(&path)))?;
        Ok(path)
    }

    /// Passes the records of ended processes to `take` in order, and removes their folders.
    pub(super) fn adopt(&mut self, mut take: impl FnMut(&mut Self, Record)) -> io::Result<()> {
        for folder in sorted(&self.root)? {
            let Some(_lock) = File::open(&folder).ok().filter(|lock| lock.try_lock().is_ok()) else { continue };
            for path in sorted(&folder)? {
                match serde_json::from_slice::<Record>(&fs::read(&path)?) {
                    Ok(record) if record.event.version == 1 => {
                        // On a read-only disk, this keeps the event from being sent forever.
                        fs::remove_file(&path)?;
                        take(self, record);
                    }
                    _ => tracing::warn!("dropped the unreadable event {} of a webhook", path.display()),
                }
            }
            kernel::file::absent(fs::remove_dir_all(&folder))?;
        }
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if let Some((folder, _)) = &self.own {
            // This fails while events wait.
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Creates a folder that other processes see only once it is locked.
fn create(root: &Path) -> io::Result<(PathBuf, File)> {
    let name = format!("{:020}-{}", kernel::time::now(), std::process::id());
    let [draft, folder] = [root.join(format!(".{name}")), root.join(name)];
    fs::create_dir_all(&draft)?;
    let lock = File::open(&draft)?;
    lock.lock()?;
    fs::rename(&draft, &folder)?;
    Ok((folder, lock))
}

fn sorted(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in kernel::file::absent(fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            paths.push(entry.path());
        }
    }
    paths.sort_unstable();
    Ok(paths)
}
