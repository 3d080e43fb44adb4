//! Keeps the resolver's name table ([`Names`]) up to date. Each attached container has a JSON file
//! in its network's `members` directory, and this module watches those directories with inotify.
//!
//! Only changed files are re-read, unless the event queue overflows.

use crate::names::Names;
use crate::{DIRECTORY_FOLDER, DIRECTORY_VERSION, DirectoryFile, Member};
use container::overlay::directory::Directory;
use kernel::file::{Draft, Unsynced};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Maximum size of the JSON file that describes one attached container.
const MEMBER_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of a file with names of the mesh, enough for 100,000 replicas.
const DIRECTORY_BYTES_MAX: u64 = 64 << 20;

/// The events after which a file or directory may be readable for the first time.
const APPEARS: AddWatchFlags =
    AddWatchFlags::IN_CREATE.union(AddWatchFlags::IN_MOVED_TO).union(AddWatchFlags::IN_ATTRIB);

/// An inotify watch on the networks' run directories, which hold the files that define container
/// and service names.
#[derive(Debug)]
pub(super) struct Watch {
    inotify: Inotify,
    /// The `run/networks` directory, watched for new networks.
    root: PathBuf,
    root_watch: WatchDescriptor,
    /// The network id and the folder of each inotify watch.
    watches: HashMap<WatchDescriptor, (String, Folder)>,
}

/// A watched folder of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Folder {
    /// `run/networks/ID`, which holds the other two.
    Top,
    Members,
    Directory,
}

impl Folder {
    fn name(self) -> &'static str {
        match self {
            Self::Top => "",
            Self::Members => "members",
            Self::Directory => DIRECTORY_FOLDER,
        }
    }
}

/// Extracts the container id from a file name of the form `ID.json`. Returns `None` for other names
/// and for hidden files.
pub(super) fn container(name: &OsStr) -> Option<&str> {
    let name = name.to_str()?;
    name.strip_suffix(".json").filter(|id| !id.is_empty() && !id.starts_with('.'))
}

/// Replaces a file below `root`, which is `run/networks`, so that the unprivileged resolvers can
/// read it whatever the umask is. The run directory keeps other users out.
pub(crate) fn share(root: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    path.ancestors().skip(1).take_while(|folder| folder.starts_with(root)).try_for_each(make_readable)?;
    let mut draft = Draft::new(path)?;
    draft.file.set_permissions(fs::Permissions::from_mode(0o644))?;
    draft.file.write_all(bytes)?;
    draft.place_unsynced(Unsynced::UntilReboot)
}

fn make_readable(folder: &Path) -> io::Result<()> {
    match fs::metadata(folder)?.permissions().mode() {
        mode if mode & 0o005 == 0o005 => Ok(()),
        mode => fs::set_permissions(folder, fs::Permissions::from_mode(mode | 0o055)),
    }
}

impl Watch {
    /// Watches the network in `folder` and all sibling networks, and loads their members.
    pub(super) fn open(folder: &Path, names: &mut Names) -> io::Result<Self> {
        let root = folder.parent().unwrap_or(folder).to_owned();
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        [root.as_path(), folder].into_iter().try_for_each(make_readable)?;
        let root_watch = inotify.add_watch(&root, APPEARS)?;
        let mut watch = Self { inotify, root, root_watch, watches: HashMap::new() };
        watch.read_all(names)?;
        Ok(watch)
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }

    fn read_all(&mut self, names: &mut Names) -> io::Result<()> {
        *names = Names::default();
        for entry in fs::read_dir(&self.root)? {
            if let Some(id) = entry?.file_name().to_str() {
                self.add_network(id, names)?;
            }
        }
        Ok(())
    }

    /// Watches the folders of a network, and loads their contents.
    fn add_network(&mut self, id: &str, names: &mut Names) -> io::Result<()> {
        if id.is_empty() || !self.root.join(id).is_dir() {
            return Ok(());
        }
        [Folder::Top, Folder::Directory, Folder::Members].into_iter().try_for_each(|folder| self.add(id, folder, names))
    }

    fn add(&mut self, id: &str, folder: Folder, names: &mut Names) -> io::Result<()> {
        let path = self.root.join(id).join(folder.name());
        if folder == Folder::Directory {
            // An unreadable folder counts as empty. Without one, all containers would see each
            // other's names.
            *names.directory(id) = path.exists().then(Default::default);
        }
        let Ok(watch) = self.inotify.add_watch(&path, APPEARS | AddWatchFlags::IN_DELETE) else { return Ok(()) };
        self.watches.insert(watch, (id.to_owned(), folder));
        if folder != Folder::Top {
            for entry in fs::read_dir(&path)? {
                self.read(id, folder, &entry?.file_name(), names);
            }
        }
        Ok(())
    }

    /// Reads one file again. Its names are removed if it is missing or corrupt.
    fn read(&self, id: &str, folder: Folder, name: &OsStr, names: &mut Names) {
        let Some(stem) = container(name) else { return };
        let path = self.root.join(id).join(folder.name()).join(name);
        if folder == Folder::Directory {
            let file = load::<DirectoryFile<Directory>>(&path, DIRECTORY_BYTES_MAX);
            let part = file.filter(|file| file.version == DIRECTORY_VERSION).map(|file| file.directory);
            return names.directory(id).get_or_insert_default().set(stem, part);
        }
        match load::<Member>(&path, MEMBER_BYTES_MAX) {
            Some(member) if member.attachment.container == stem => names.put(id, &member),
            _ => names.remove(id, stem),
        }
    }

    /// Reads all pending inotify events and updates `names` accordingly.
    pub(super) fn update(&mut self, names: &mut Names) -> io::Result<()> {
        loop {
            let events = match self.inotify.read_events() {
                Ok(events) => events,
                Err(nix::errno::Errno::EAGAIN) => return Ok(()),
                Err(errno) => return Err(errno.into()),
            };
            for event in events {
                if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                    self.read_all(names)?;
                    continue;
                }
                let name = event.name.as_deref().unwrap_or_default();
                if event.wd == self.root_watch {
                    if let Some(id) = name.to_str() {
                        self.add_network(id, names)?;
                    }
                    continue;
                }
                let Some((id, folder)) = self.watches.get(&event.wd).cloned() else { continue };
                self.apply(&event, &id, folder, name, names)?;
            }
        }
    }

    fn apply(
        &mut self,
        event: &nix::sys::inotify::InotifyEvent,
        id: &str,
        folder: Folder,
        name: &OsStr,
        names: &mut Names,
    ) -> io::Result<()> {
        if event.mask.contains(AddWatchFlags::IN_IGNORED) {
            // The kernel has removed this inotify watch because its directory was deleted.
            self.watches.remove(&event.wd);
            if folder == Folder::Members {
                names.remove_network(id);
            }
        } else if folder != Folder::Top {
            self.read(id, folder, name, names);
        } else if let Some(inner) = [Folder::Members, Folder::Directory].into_iter().find(|inner| name == inner.name())
        {
            self.add(id, inner, names)?;
        }
        Ok(())
    }
}

fn load<T: serde::de::DeserializeOwned>(path: &Path, bytes_max: u64) -> Option<T> {
    serde_json::from_slice(&kernel::file::read(path, bytes_max).ok()?).ok()
}
