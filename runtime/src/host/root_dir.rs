//! Path resolution confined to a container's root file system.
//!
//! The kernel performs every lookup with `RESOLVE_IN_ROOT` and without magic links. A symlink
//! therefore cannot lead outside the root, even if an attacker swaps it in concurrently. Files are
//! created relative to their parent's descriptor, never by full path.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, readlinkat};
use nix::sys::stat::{Mode, mkdirat};

use super::sys::open::openat2;

const RESOLVE: u64 = libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS;

/// Maximum number of dangling symlinks followed while creating a path. Matches the kernel's limit.
const LINKS_MAX: usize = 40;

/// A handle to a root file system that keeps all path lookups inside it.
#[derive(Debug)]
pub struct RootDir {
    root: OwnedFd,
}

impl RootDir {
    /// Wraps the open directory `root`.
    pub fn new(root: OwnedFd) -> Self {
        Self { root }
    }

    /// Returns the descriptor of the root directory.
    pub fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// Opens `path` with `O_*` flags.
    pub fn open(&self, path: &str, flags: i32) -> nix::Result<OwnedFd> {
        openat2(self.root.as_fd(), inside(path).as_bytes(), flags, 0, RESOLVE)
    }

    /// Like [`Self::open`], but fails with `ELOOP` if any component is a symlink.
    pub fn open_plain(&self, path: &str, flags: i32) -> nix::Result<OwnedFd> {
        openat2(self.root.as_fd(), inside(path).as_bytes(), flags, 0, RESOLVE | libc::RESOLVE_NO_SYMLINKS)
    }

    /// Returns the absolute path without symlinks to which the existing `path` leads. Open it with
    /// [`Self::open_plain`], because the files can change meanwhile.
    pub fn resolve(&self, path: &str) -> nix::Result<String> {
        let mut rest = parts(path);
        rest.reverse();
        let mut done: Vec<String> = Vec::new();
        let mut links = 0;
        while let Some(part) = rest.pop() {
            if part == ".." {
                done.pop();
                continue;
            }
            let parent = self.open_plain(&done.join("/"), libc::O_PATH)?;
            match readlinkat(&parent, part.as_str()) {
                Err(Errno::EINVAL) => done.push(part),
                Err(errno) => return Err(errno),
                Ok(_) if links == LINKS_MAX => return Err(Errno::ELOOP),
                Ok(target) => {
                    links += 1;
                    let target = target.to_str().ok_or(Errno::EILSEQ)?;
                    if target.starts_with('/') {
                        done.clear();
                    }
                    rest.extend(parts(target).into_iter().rev());
                }
            }
        }
        Ok(format!("/{}", done.join("/")))
    }

    /// Opens the directory `path`, creating it and its parents if missing. `path` must not contain
    /// `..`. Fails with `ELOOP` if any component is a symlink, even one created concurrently.
    pub fn plain_directory(&self, path: &str, mode: u32) -> nix::Result<OwnedFd> {
        let flags = libc::O_PATH | libc::O_DIRECTORY;
        let rules = RESOLVE | libc::RESOLVE_NO_SYMLINKS;
        match openat2(self.root.as_fd(), inside(path).as_bytes(), flags, 0, rules) {
            Err(Errno::ENOENT) => {}
            found => return found,
        }
        let mut here = self.open("", flags)?;
        for part in parts(path) {
            match mkdirat(&here, part.as_str(), Mode::from_bits_truncate(mode)) {
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => return Err(errno),
            }
            here = openat2(here.as_fd(), part.as_bytes(), flags, 0, rules)?;
        }
        Ok(here)
    }

    /// Opens the directory `path`, creating it and its parents if missing.
    pub fn directory(&self, path: &str, mode: u32) -> nix::Result<OwnedFd> {
        match self.open(path, libc::O_PATH | libc::O_DIRECTORY) {
            Err(Errno::ENOENT) => self.make_last(path, mode).or_else(|_| self.make_directory(path, mode)),
            found => found,
        }
    }

    /// Creates and opens the directory `path` if its parent already exists. This is a fast path for
    /// the common case.
    fn make_last(&self, path: &str, mode: u32) -> nix::Result<OwnedFd> {
        let (parent, name) = path.trim_end_matches('/').rsplit_once('/').ok_or(Errno::ENOENT)?;
        let parent = self.open(parent, libc::O_PATH | libc::O_DIRECTORY)?;
        mkdirat(&parent, name, Mode::from_bits_truncate(mode))?;
        self.open(path, libc::O_PATH | libc::O_DIRECTORY)
    }

    /// Opens or creates the parent directory of `path`, and returns it with the last component.
    pub fn parent<'a>(&self, path: &'a str) -> nix::Result<(OwnedFd, &'a str)> {
        let path = path.trim_end_matches('/');
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        if name.is_empty() || name == "." || name == ".." {
            return Err(Errno::EINVAL);
        }
        Ok((self.directory(parent, 0o755)?, name))
    }

    /// Opens `path`, creating an empty file if it is missing. For a dangling symlink, creates its
    /// target.
    pub fn file(&self, path: &str) -> nix::Result<OwnedFd> {
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            match self.open(&path, libc::O_PATH) {
                Err(Errno::ENOENT) => {}
                found => return found,
            }
            let (parent, name) = self.parent(&path)?;
            let flags = libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW | libc::O_WRONLY;
            match openat2(parent.as_fd(), name.as_bytes(), flags, 0o644, libc::RESOLVE_BENEATH) {
                Ok(_) => continue,
                Err(Errno::EEXIST) => {}
                Err(errno) => return Err(errno),
            }
            let target = match readlinkat(&parent, name) {
                // Opening the path failed with ENOENT and creating it failed with EEXIST, yet it is
                // not a dangling symlink. Another process must be creating or removing the file
                // concurrently, so start the lookup again.
                Err(Errno::EINVAL | Errno::ENOENT) => continue,
                target => target?,
            };
            let target = target.to_str().ok_or(Errno::EILSEQ)?;
            let folder = path.trim_end_matches('/').rsplit_once('/').map_or("", |(folder, _)| folder);
            path = if target.starts_with('/') { target.to_owned() } else { format!("{folder}/{target}") };
        }
        Err(Errno::ELOOP)
    }

    /// Opens `path`, creating an empty file if it is missing. Fails with `ELOOP` if the last
    /// component is a symlink.
    pub fn plain_file(&self, path: &str) -> nix::Result<OwnedFd> {
        let (parent, name) = self.parent(path)?;
        let rules = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS;
        let found = || openat2(parent.as_fd(), name.as_bytes(), libc::O_PATH, 0, rules);
        match found() {
            Err(Errno::ENOENT) => {}
            found => return found,
        }
        let flags = libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW | libc::O_WRONLY;
        match openat2(parent.as_fd(), name.as_bytes(), flags, 0o644, libc::RESOLVE_BENEATH) {
            Ok(_) | Err(Errno::EEXIST) => found(),
            Err(errno) => Err(errno),
        }
    }

    fn make_directory(&self, path: &str, mode: u32) -> nix::Result<OwnedFd> {
        let mut rest: Vec<String> = parts(path);
        rest.reverse();
        let mut done: Vec<String> = Vec::new();
        let mut here = self.open("", libc::O_PATH | libc::O_DIRECTORY)?;
        let mut links = 0;
        while let Some(part) = rest.pop() {
            if part == ".." {
                done.pop();
                here = self.open(&done.join("/"), libc::O_PATH | libc::O_DIRECTORY)?;
                continue;
            }
            let next = |done: &[String]| {
                let path = done.iter().map(String::as_str).chain([part.as_str()]).collect::<Vec<_>>().join("/");
                self.open(&path, libc::O_PATH | libc::O_DIRECTORY)
            };
            match next(&done) {
                Ok(found) => here = found,
                Err(Errno::ENOENT) => match mkdirat(&here, part.as_str(), Mode::from_bits_truncate(mode)) {
                    Ok(()) => here = next(&done)?,
                    // The open failed with ENOENT but mkdir failed with EEXIST, so this component
                    // is a dangling symlink. Create the symlink's target instead.
                    Err(Errno::EEXIST) if links < LINKS_MAX => {
                        links += 1;
                        let target = readlinkat(&here, part.as_str())?;
                        let target = target.to_str().ok_or(Errno::EILSEQ)?;
                        if target.starts_with('/') {
                            done.clear();
                        }
                        rest.extend(parts(target).into_iter().rev());
                        here = self.open(&done.join("/"), libc::O_PATH | libc::O_DIRECTORY)?;
                        continue;
                    }
                    Err(Errno::EEXIST) => return Err(Errno::ELOOP),
                    Err(errno) => return Err(errno),
                },
                Err(errno) => return Err(errno),
            }
            done.push(part);
        }
        Ok(here)
    }
}

/// Returns the part of the host's `path` below `rootfs`, unless that is the host's own root.
pub fn path_in_rootfs(path: &str, rootfs: &Path) -> Option<String> {
    let rootfs = text::path::clean(rootfs.to_str()?);
    let path = text::path::clean(path);
    let rest = Path::new(&path).strip_prefix(&rootfs).ok()?.to_str()?;
    (rootfs != "/").then(|| rest.to_owned())
}

/// Returns the file status of an open descriptor.
pub fn stat(fd: BorrowedFd<'_>) -> nix::Result<nix::sys::stat::FileStat> {
    nix::sys::stat::fstatat(fd, "", AtFlags::AT_EMPTY_PATH)
}

/// Returns `true` if the descriptor refers to a directory.
pub fn is_directory(fd: BorrowedFd<'_>) -> nix::Result<bool> {
    Ok(stat(fd)?.st_mode & libc::S_IFMT == libc::S_IFDIR)
}

/// Makes `path` relative to the root. The root itself becomes `.`, because openat2 rejects an empty
/// path.
fn inside(path: &str) -> &str {
    match path.trim_start_matches('/') {
        "" => ".",
        path => path,
    }
}

fn parts(path: &str) -> Vec<String> {
    path.split('/').filter(|part| !part.is_empty() && *part != ".").map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_of_a_dangling_link_is_made_inside_the_root() {
        let base = std::env::temp_dir().join(format!("shoal-links-{}", std::process::id()));
        std::fs::create_dir_all(base.join("etc")).expect("writable");
        let link = |target: &str, name: &str| std::os::unix::fs::symlink(target, base.join(name)).expect("free");
        link("../run/systemd/resolve/stub-resolv.conf", "etc/resolv.conf");
        link("/run/hosts", "etc/hosts");
        link("loop", "etc/loop");
        let flags = nix::fcntl::OFlag::O_PATH | nix::fcntl::OFlag::O_CLOEXEC;
        let root_dir = RootDir::new(nix::fcntl::open(&base, flags, Mode::empty()).expect("it is there"));
        let made = ["/etc/resolv.conf", "/etc/hosts"].map(|path| root_dir.file(path).is_ok());
        let there = ["run/systemd/resolve/stub-resolv.conf", "run/hosts"].map(|path| base.join(path).is_file());
        let endless = root_dir.file("/etc/loop").err();
        std::fs::remove_dir_all(&base).expect("ours");
        assert_eq!((made, there, endless), ([true; 2], [true; 2], Some(Errno::ELOOP)));
    }

    #[test]
    fn a_plain_directory_is_made_and_never_behind_a_link() {
        let base = std::env::temp_dir().join(format!("shoal-root-dir-{}", std::process::id()));
        std::fs::create_dir_all(base.join("there")).expect("writable");
        std::os::unix::fs::symlink("there", base.join("link")).expect("free");
        let flags = nix::fcntl::OFlag::O_PATH | nix::fcntl::OFlag::O_CLOEXEC;
        let root_dir = RootDir::new(nix::fcntl::open(&base, flags, Mode::empty()).expect("it is there"));
        root_dir.plain_directory("/a/b/proc", 0o755).expect("made");
        root_dir.plain_directory("/a/b/proc", 0o755).expect("found");
        for path in ["/link", "/link/proc", "/a/../link/proc"] {
            assert!(root_dir.plain_directory(path, 0o755).is_err(), "{path}");
        }
        // `plain_directory` must reject a dangling symlink instead of creating the directory that
        // it points to.
        std::os::unix::fs::symlink("../there/proc", base.join("a/late")).expect("free");
        assert_eq!(root_dir.plain_directory("/a/late", 0o755).err(), Some(Errno::ELOOP));
        let made = std::fs::read_dir(base.join("there")).expect("it is there").count();
        std::fs::remove_dir_all(&base).expect("ours");
        assert_eq!(made, 0);
    }
}
