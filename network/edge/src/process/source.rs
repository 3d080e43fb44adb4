//! Follows the snapshot file.

use super::Error;
use crate::config::Config;
use routes::{Snapshot, snapshot};
use rustix::fs::inotify;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::unix::pipe::Receiver;

/// The snapshot file, and the notifications about its directory.
pub(super) struct Source {
    path: PathBuf,
    /// The file that was read last. While it is open, no new file can get its inode number.
    current: Option<(File, u64)>,
    /// `None` if the user has no inotify instances left. The periodic check then finds changes.
    notifications: Option<Receiver>,
}

impl Source {
    pub(super) fn new(dir: &Path) -> Self {
        Self { path: dir.join(snapshot::FILE), current: None, notifications: watch(dir).ok() }
    }

    /// Returns once a file in the directory has been replaced or deleted.
    pub(super) async fn changed(&self) {
        let Some(notifications) = &self.notifications else { return std::future::pending().await };
        let _ = notifications.readable().await;
        while notifications.try_read(&mut [0; 4096]).is_ok() {}
    }

    /// Reads and compiles the snapshot. Returns `None` if the file is missing or has not changed.
    pub(super) async fn load(&mut self, previous: Option<Arc<Config>>) -> Option<Result<Arc<Config>, Error>> {
        let fail = |source| Error::Snapshot { path: self.path.clone(), source };
        let inode = std::fs::metadata(&self.path).ok()?.ino();
        if self.current.as_ref().is_some_and(|(_, current)| *current == inode) {
            return None;
        }
        let open = || {
            let file = File::open(&self.path)?;
            Ok((file.try_clone()?, file.metadata()?.ino(), file))
        };
        let (held, inode, file) = match open() {
            Ok(opened) => opened,
            Err(error) => return Some(Err(fail(error))),
        };
        self.current = Some((held, inode));
        // The main thread also serves requests, so it must not wait for a large snapshot.
        let compile = move || Ok(Arc::new(Config::new(parse(file)?, previous.as_deref())));
        let compiled = tokio::task::spawn_blocking(compile).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        Some(compiled.map_err(fail))
    }
}

fn watch(dir: &Path) -> io::Result<Receiver> {
    let notifications = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&notifications, dir, inotify::WatchFlags::MOVED_TO | inotify::WatchFlags::DELETE)?;
    // It is no pipe, but it is read like one, and tokio's general wrapper needs `unsafe`.
    Receiver::from_owned_fd_unchecked(notifications)
}

fn parse(mut file: File) -> io::Result<Snapshot> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let snapshot: Snapshot = serde_json::from_slice(&bytes)?;
    match snapshot.version {
        snapshot::VERSION => Ok(snapshot),
        other => {
            Err(io::Error::other(format!("it has version {other}, and this proxy reads version {}", snapshot::VERSION)))
        }
    }
}
