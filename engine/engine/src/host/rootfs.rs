//! Opens files in a container's rootfs with `RESOLVE_IN_ROOT`, so that symlinks in an image cannot
//! escape it.

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, fchmod, mkdirat};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The largest `/etc/passwd` or `/etc/group` that is read, in bytes.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

/// An open handle to a container's root directory.
#[derive(Debug)]
pub struct Rootfs {
    folder: OwnedFd,
}

/// The result of looking up a program in a rootfs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// A regular file with an execute bit.
    Executable,
    /// The path exists but cannot be executed.
    NotExecutable,
    Missing,
}

/// Calls [`image::layer::open_if_regular`] with the flags of `nix`.
pub(super) fn open_if_regular(open: impl Fn(OFlag) -> io::Result<OwnedFd>) -> io::Result<File> {
    image::layer::open_if_regular(|flags| open(OFlag::from_bits_retain(flags.bits().cast_signed())))
}

impl Rootfs {
    /// Opens the directory `path` as a root.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { folder: File::open(path)?.into() })
    }

    /// Opens `path`, resolving it inside the root.
    pub fn file(&self, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
        let how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .mode(Mode::empty())
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        Ok(openat2(self.folder.as_fd(), path, how)?)
    }

    /// Reads a text file inside the root. Returns an empty string if it does not exist.
    pub fn text(&self, path: &str) -> io::Result<String> {
        let file = match open_if_regular(|flags| self.file(Path::new(path), flags)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
            Err(error) => return Err(error),
        };
        let mut bytes = Vec::new();
        file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns true if `path` is a directory inside the root.
    pub fn is_dir(&self, path: &str) -> bool {
        self.file(Path::new(path), OFlag::O_PATH | OFlag::O_DIRECTORY).is_ok()
    }

    /// Creates the directory `path` and its parents inside the root, with mode 0755.
    pub fn create_dirs(&self, path: &Path) -> io::Result<()> {
        let mode = Mode::from_bits_truncate(0o755);
        for path in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { continue };
            match mkdirat(self.file(parent, OFlag::O_PATH | OFlag::O_DIRECTORY)?, name, mode) {
                Ok(()) => fchmod(self.file(path, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW)?, mode)?,
                Err(nix::Error::EEXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Looks up a program like `execvp`: a name without a slash is searched in `path_variable`.
    pub fn program(&self, name: &str, cwd: &str, path_variable: &str) -> Program {
        if name.contains('/') {
            let full = if name.starts_with('/') { name.to_owned() } else { format!("{cwd}/{name}") };
            return self.one(&full);
        }
        let mut found = Program::Missing;
        for folder in path_variable.split(':') {
            match self.one(&format!("{}/{name}", if folder.is_empty() { cwd } else { folder })) {
                Program::Executable => return Program::Executable,
                Program::NotExecutable => found = Program::NotExecutable,
                Program::Missing => {}
            }
        }
        found
    }

    fn one(&self, path: &str) -> Program {
        match self.file(Path::new(path), OFlag::O_PATH).map(File::from).and_then(|file| file.metadata()) {
            Ok(meta) if meta.is_file() && meta.mode() & 0o111 != 0 => Program::Executable,
            Ok(_) => Program::NotExecutable,
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => Program::NotExecutable,
            Err(_) => Program::Missing,
        }
    }
}
