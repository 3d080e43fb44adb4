//! Keeps the resolver's name table ([`Names`]) up to date. Each attached container has a JSON file
//! in its network's `members` directory, and this module watches those directories with inotify.
//!
//! Only changed files are re-read, unless the event queue overflows.

use crate::names::Names;
use crate::{DIRECTORY_FILE, DIRECTORY_VERSION, DirectoryFile, Member};
use container::overlay::directory::Directory;
use kernel::file::{Draft, Durable};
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

/// Maximum size of the file with the mesh's names, enough for 100,000 replicas.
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
    /// Maps each inotify watch to a network id and a flag. The flag is true if the watch is on
    /// `run/networks/ID/members`, and false if it is on `run/networks/ID`.
    watches: HashMap<WatchDescriptor, (String, bool)>,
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
    draft.place(Durable::No)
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

    /// Watches a network's directory and its `members` subdirectory, and loads their contents.
    fn add_network(&mut self, id: &str, names: &mut Names) -> io::Result<()> {
        let folder = self.root.join(id);
        if id.is_empty() || !folder.is_dir() {
            return Ok(());
        }
        let changes = APPEARS | AddWatchFlags::IN_DELETE;
        if let Ok(watch) = self.inotify.add_watch(&folder, changes) {
            self.watches.insert(watch, (id.to_owned(), false));
        }
        read_directory(&folder, id, names);
        let members = folder.join("members");
        let Ok(watch) = self.inotify.add_watch(&members, changes) else { return Ok(()) };
        self.watches.insert(watch, (id.to_owned(), true));
        for entry in fs::read_dir(&members)? {
            if let Some(container) = container(&entry?.file_name()) {
                read_member(&members, id, container, names);
            }
        }
        Ok(())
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
                let Some((id, inner)) = self.watches.get(&event.wd).cloned() else { continue };
                self.apply(&event, &id, inner, name, names)?;
            }
        }
    }

    fn apply(
        &mut self,
        event: &nix::sys::inotify::InotifyEvent,
        id: &str,
        inner: bool,
        name: &OsStr,
        names: &mut Names,
    ) -> io::Result<()> {
        if event.mask.contains(AddWatchFlags::IN_IGNORED) {
            // The kernel has removed this inotify watch because its directory was deleted.
            self.watches.remove(&event.wd);
            if inner {
                names.remove_network(id);
            }
        } else if !inner {
            if name == DIRECTORY_FILE {
                read_directory(&self.root.join(id), id, names);
            } else if name == "members" && !event.mask.contains(AddWatchFlags::IN_DELETE) {
                self.add_network(id, names)?;
            }
        } else if let Some(container) = container(name) {
            if event.mask.contains(AddWatchFlags::IN_DELETE) {
                names.remove(id, container);
            } else {
                read_member(&self.root.join(id).join("members"), id, container, names);
            }
        }
        Ok(())
    }
}

/// Loads the mesh's names from a network's `directory.json`, if it has one.
fn read_directory(folder: &Path, id: &str, names: &mut Names) {
    let path = folder.join(DIRECTORY_FILE);
    let file =
        load::<DirectoryFile<Directory>>(&path, DIRECTORY_BYTES_MAX).filter(|file| file.version == DIRECTORY_VERSION);
    // An unreadable file counts as empty. Without one, all containers would see each other's names.
    names.set_directory(id, path.exists().then(|| file.map(|file| file.directory).unwrap_or_default()));
}

/// Reloads a container's DNS names from its file in the `members` directory. Removes the names if
/// the file is missing or corrupt.
fn read_member(members: &Path, id: &str, container: &str, names: &mut Names) {
    let path = members.join(format!("{container}.json"));
    match load::<Member>(&path, MEMBER_BYTES_MAX) {
        Some(member) if member.attachment.container == container => names.put(id, &member),
        _ => names.remove(id, container),
    }
}

fn load<T: serde::de::DeserializeOwned>(path: &Path, bytes_max: u64) -> Option<T> {
    serde_json::from_slice(&kernel::file::read(path, bytes_max).ok()?).ok()
}
