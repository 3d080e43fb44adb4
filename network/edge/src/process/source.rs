//! Follows the files of the snapshot and its patch.

use super::Error;
use crate::config::Config;
use routes::snapshot::{self, Patch, Snapshot};
use rustix::fs::inotify;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::unix::pipe::Receiver;

/// The two files, and the notifications about their directory.
pub(super) struct Source {
    snapshot: Followed,
    patch: Followed,
    /// `None` if the user has no inotify instances left. The periodic check then finds changes.
    notifications: Option<Receiver>,
}

impl Source {
    pub(super) fn new(dir: &Path) -> Self {
        let follow = |name| Followed { path: dir.join(name), current: None };
        Self { snapshot: follow(snapshot::FILE), patch: follow(snapshot::PATCH_FILE), notifications: watch(dir).ok() }
    }

    /// Returns once a file in the directory has been replaced or deleted.
    pub(super) async fn changed(&self) {
        let Some(notifications) = &self.notifications else { return std::future::pending().await };
        let _ = notifications.readable().await;
        while notifications.try_read(&mut [0; 4096]).is_ok() {}
    }

    /// Reads and compiles the snapshot and its patch. Returns `None` if neither is new.
    pub(super) async fn load(&mut self, previous: Option<Arc<Config>>) -> Option<Result<Arc<Config>, Error>> {
        let old = previous.clone();
        let compile = move |file| {
            let snapshot = parse(file, |own: &Snapshot| own.version)?;
            Ok(Arc::new(Config::new(snapshot, old.as_deref())))
        };
        let compiled = match self.snapshot.read(compile).await.transpose() {
            Ok(compiled) => compiled,
            Err(error) => return Some(Err(error)),
        };
        if compiled.is_some() {
            // The patch may have been read before its snapshot.
            self.patch.current = None;
        }
        let config = compiled.clone().or(previous)?;
        let apply = move |file| {
            let Patch { version: _, generation, pools } = parse(file, |own: &Patch| own.version)?;
            Ok((generation == config.snapshot.generation).then(|| Arc::new(config.patch(pools))))
        };
        let patched = self.patch.read(apply).await.and_then(Result::transpose);
        if compiled.is_some() && matches!(patched, Some(Err(_))) {
            // The new snapshot is not served, so it must not count as read.
            self.snapshot.current = None;
        }
        patched.or_else(|| compiled.map(Ok))
    }
}

/// A file that the node replaces.
struct Followed {
    path: PathBuf,
    /// The file that was read last. While it is open, no new file can get its inode number.
    current: Option<(File, u64)>,
}

impl Followed {
    /// Gives the file to `compile`. Returns `None` if it is missing or has not changed.
    async fn read<T: Send + 'static>(
        &mut self,
        compile: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> Option<Result<T, Error>> {
        let fail = |source| Error::Snapshot { path: self.path.clone(), source };
        let inode = std::fs::metadata(&self.path).ok()?.ino();
        if self.current.as_ref().is_some_and(|(_, current)| *current == inode) {
            return None;
        }
        let open = || {
            let file = File::open(&self.path)?;
            Ok((file.try_clone()?, file.metadata()?.ino(), file))
        };
        let (held, inode, file) = match kernel::file::absent(open()) {
            Ok(opened) => opened?,
            Err(error) => return Some(Err(fail(error))),
        };
        self.current = Some((held, inode));
        // The main thread also serves requests, so it must not wait for a large snapshot.
        let compiled = tokio::task::spawn_blocking(move || compile(file)).await;
        Some(compiled.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(fail))
    }
}

fn watch(dir: &Path) -> io::Result<Receiver> {
    let notifications = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&notifications, dir, inotify::WatchFlags::MOVED_TO | inotify::WatchFlags::DELETE)?;
    // It is no pipe, but it is read like one, and tokio's general wrapper needs `unsafe`.
    Receiver::from_owned_fd_unchecked(notifications)
}

fn parse<T: DeserializeOwned>(mut file: File, version: fn(&T) -> u32) -> io::Result<T> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let parsed = serde_json::from_slice(&bytes)?;
    match version(&parsed) {
        snapshot::VERSION => Ok(parsed),
        other => {
            Err(io::Error::other(format!("it has version {other}, and this proxy reads version {}", snapshot::VERSION)))
        }
    }
}
