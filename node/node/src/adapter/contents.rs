//! Detects that the data of a service's volume is missing, as when a disk was not mounted.
//!
//! An empty folder is suspicious only if it had content. `data/service-volumes.json` records that,
//! outside of the volumes and of the replicated table, so that it survives the loss of either.

use crate::host::traits::Content;
use ::engine::Engine;
use kernel::file;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::SystemTime;
use std::{fs, io};

const FILE: &str = "service-volumes.json";
/// Number of entries above which those of volumes that no longer exist are dropped.
const ENTRIES_MAX: usize = 4_096;

/// The device, inode and creation time of a folder.
type FolderId = (u64, u64, Option<SystemTime>);

/// The content that each volume had when it was last intact.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Contents {
    /// A volume without an entry must exist, but may be empty.
    volumes: BTreeMap<String, Content>,
    /// The folders in which this process has seen content.
    #[serde(skip)]
    folders: BTreeMap<String, FolderId>,
    #[serde(skip)]
    is_unsaved: bool,
}

impl Contents {
    pub(super) fn load(engine: &Engine) -> Self {
        file::load(&engine.roots().data.join(FILE)).unwrap_or_default()
    }

    /// Returns true if the volume has lost its data. Otherwise records its current content.
    pub(super) fn is_missing(contents: &Mutex<Self>, engine: &Engine, volume: &str) -> bool {
        // The row of a home keeps variables such as `{{.Node.ID}}`, so its name finds no folder.
        if volume.contains("{{") {
            return false;
        }
        // Read before locking, so that one hanging disk does not block the volumes on other disks.
        let (content, folder) = inspect(engine, volume);
        let content = if engine.volumes().is_partial(volume) { content.min(Content::Empty) } else { content };
        let mut contents = contents.lock().expect("the lock is not poisoned");
        // A program may empty its own folder, such as a queue or a folder for sockets.
        let is_same_folder = folder.is_some() && contents.folders.get(volume) == folder.as_ref();
        if content < contents.volumes.get(volume).copied().unwrap_or(Content::Empty) && !is_same_folder {
            return true;
        }
        contents.folders.extend(folder.map(|folder| (volume.to_owned(), folder)));
        contents.record(engine, volume, content);
        false
    }

    /// Sets the content that the volume must have at least. A failed write is repeated with the
    /// next call.
    pub(super) fn record(&mut self, engine: &Engine, volume: &str, content: Content) {
        if self.volumes.len() >= ENTRIES_MAX && !self.volumes.contains_key(volume) {
            self.volumes.retain(|volume, _| inspect(engine, volume).0 != Content::Absent);
            self.folders.retain(|volume, _| self.volumes.contains_key(volume));
        }
        if self.volumes.insert(volume.to_owned(), content) != Some(content) || self.is_unsaved {
            self.is_unsaved = file::save(&engine.roots().data.join(FILE), &*self).is_err();
        }
    }
}

/// Reads the top folder of a named volume, or a host folder if `volume` is an absolute path.
pub(super) fn inspect(engine: &Engine, volume: &str) -> (Content, Option<FolderId>) {
    let volumes = engine.volumes();
    let path = match volumes.find(volume) {
        // Such a volume is mounted only while it is used, and the mount fails without its disk.
        Ok(found) if volumes.is_elsewhere(&found) => return (Content::Empty, None),
        Ok(found) => volumes.path(&found),
        Err(_) if volume.starts_with('/') => PathBuf::from(volume),
        Err(_) => return (Content::Absent, None),
    };
    let content =
        match fs::read_dir(&path).map(|entries| entries.flatten().any(|entry| entry.file_name() != "lost+found")) {
            Ok(true) => Content::Filled,
            Ok(false) => Content::Empty,
            Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory) => {
                Content::Filled
            }
            Err(_) => return (Content::Absent, None),
        };
    (content, fs::metadata(&path).ok().map(|found| (found.dev(), found.ino(), found.created().ok())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_folder_is_missing_its_data_unless_it_was_emptied_in_place() {
        let root = tempfile::tempdir().unwrap();
        let engine = Engine::open(&::engine::Roots::below(root.path())).unwrap();
        let load = || Mutex::new(Contents::load(&engine));
        let contents = load();
        assert!(Contents::is_missing(&contents, &engine, "data"));
        assert!(!Contents::is_missing(&contents, &engine, "data-{{.Node.ID}}"), "a restored replica would never start");
        contents.lock().unwrap().record(&engine, "data", Content::Absent);
        assert!(!Contents::is_missing(&contents, &engine, "data"), "it is about to be created");
        let volume = engine.volumes().create("data", &BTreeMap::new(), &BTreeMap::new()).unwrap();
        let file = engine.volumes().path(&volume).join("rows");
        fs::write(&file, "one").unwrap();
        assert!(!Contents::is_missing(&contents, &engine, "data"));
        fs::remove_file(&file).unwrap();
        assert!(Contents::is_missing(&load(), &engine, "data"), "a new process did not see it being emptied");
        assert!(!Contents::is_missing(&contents, &engine, "data"));
        assert!(!Contents::is_missing(&load(), &engine, "data"));
    }
}
