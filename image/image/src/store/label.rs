//! Reads the host's SELinux contexts for containers and labels file trees.
//!
//! Callers choose the label. Symlinks are never followed.

use crate::sys;
use rustix::fs::{Dir, FileType, Mode, OFlags, StatVfsMountFlags, XattrFlags};
use rustix::io::Errno;
use std::ffi::{CStr, OsStr};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Mount point of selinuxfs.
const KERNEL: &str = "/sys/fs/selinux";
/// The file that lists the SELinux contexts for containers. Older SELinux policies keep them in
/// `contexts/lxc_contexts` instead.
const CONTEXTS: &str = "/usr/share/containers/selinux/contexts";
/// The extended attribute that holds a file's SELinux label.
const ATTRIBUTE: &CStr = c"security.selinux";
/// Maximum size of an SELinux label in bytes. The kernel's limit is one page.
const LABEL_BYTES_MAX: usize = 4096;
/// Maximum number of bytes read from an SELinux configuration file.
const FILE_BYTES_MAX: u64 = 64 * 1024;
/// Flags for opening a directory without following symlinks.
const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::RDONLY).union(OFlags::CLOEXEC);

/// The host's SELinux contexts for containers, without MCS categories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contexts {
    /// The SELinux context of container processes.
    pub process: String,
    /// The SELinux context of a container's writable files.
    pub file: String,
    /// The SELinux context of image files. All containers may read and execute such files, but not
    /// write them.
    pub read_only: String,
}

impl Default for Contexts {
    fn default() -> Self {
        Self {
            process: "system_u:system_r:container_t:s0".to_owned(),
            file: "system_u:object_r:container_file_t:s0".to_owned(),
            read_only: "system_u:object_r:container_ro_file_t:s0".to_owned(),
        }
    }
}

impl Contexts {
    /// Returns the host's SELinux contexts for containers, cached after the first call. Returns
    /// `None` if SELinux is disabled or its policy does not support containers.
    pub fn host() -> Option<&'static Self> {
        static HOST: OnceLock<Option<Contexts>> = OnceLock::new();
        HOST.get_or_init(|| {
            // Detect a missing SELinux policy by asking the kernel to validate a bogus label. The
            // kernel accepts any label when no policy is loaded.
            if !is_on() || is_known("nobody:nobody:nothing:s0") {
                return None;
            }
            let mut contexts = read(Path::new(CONTEXTS))
                .or_else(|| read(&policy()?.join("contexts/lxc_contexts")))
                .and_then(|text| Self::parse(&text))
                .unwrap_or_default();
            if !is_known(&contexts.read_only) {
                contexts.read_only.clone_from(&contexts.file);
            }
            (is_known(&contexts.process) && is_known(&contexts.file)).then_some(contexts)
        })
        .as_ref()
    }

    /// Parses lines such as `process = "system_u:system_r:container_t:s0"`. Returns `None` if the
    /// process or file context is missing.
    fn parse(text: &str) -> Option<Self> {
        let value = |wanted: &str| {
            let lines = text.lines().filter_map(|line| line.split_once('='));
            let mut found =
                lines.filter(|(key, _)| key.trim() == wanted).map(|(_, value)| value.trim().trim_matches('"'));
            found.next_back().filter(|value| !value.is_empty()).map(str::to_owned)
        };
        // SELinux policies from before 2018 use the key `content` instead of `file`.
        let file = value("file").or_else(|| value("content"))?;
        Some(Self { process: value("process")?, read_only: value("ro_file").unwrap_or_else(|| file.clone()), file })
    }
}

/// Returns `true` if SELinux is enabled. A read-only selinuxfs, as in a container, counts as
/// disabled.
pub fn is_on() -> bool {
    Path::new(KERNEL).join("enforce").exists()
        && rustix::fs::statvfs(KERNEL).is_ok_and(|found| !found.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Returns `true` if `label` is valid in the loaded SELinux policy.
fn is_known(label: &str) -> bool {
    let file = std::fs::OpenOptions::new().write(true).open(Path::new(KERNEL).join("context"));
    file.and_then(|mut file| file.write_all(&[label.as_bytes(), b"\0"].concat())).is_ok()
}

/// Returns the directory of the SELinux policy that is loaded at boot.
fn policy() -> Option<PathBuf> {
    let config = read(Path::new("/etc/selinux/config"))?;
    let name = config.lines().rev().find_map(|line| line.trim().strip_prefix("SELINUXTYPE="))?;
    Some(Path::new("/etc/selinux").join(name.trim()))
}

fn read(path: &Path) -> Option<String> {
    let mut text = String::new();
    std::fs::File::open(path).ok()?.take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Sets the SELinux label on `path` and everything under it. Does nothing if `path` itself already
/// has the label, because that means an earlier run finished.
///
/// # Errors
/// See [`give`].
pub fn settle(path: &Path, label: &str) -> io::Result<()> {
    if has(path, label) { Ok(()) } else { give(path, label) }
}

/// Sets the SELinux label on `path` and everything under it. `path` itself is labelled last, so its
/// label shows that the work finished. File systems without SELinux support are skipped.
///
/// # Errors
/// Returns the first error with its path. The tree may then be partly labelled.
pub fn give(path: &Path, label: &str) -> io::Result<()> {
    match rustix::fs::open(path, FOLDER, Mode::empty()) {
        Ok(root) => below(&root, path, label)?,
        Err(Errno::NOTDIR | Errno::LOOP) => {}
        Err(errno) => return Err(path_error(path, errno)),
    }
    set(path, path, label)
}

/// Sets the SELinux label on everything under `root`. Uses a loop instead of recursion, because an
/// image's directories can be nested thousands of levels deep.
fn below(root: &OwnedFd, path: &Path, label: &str) -> io::Result<()> {
    let mut todo = vec![PathBuf::from(".")];
    while let Some(inner) = todo.pop() {
        match sys::open_no_links(root, &inner, FOLDER) {
            Ok(folder) => within(&folder, path, &inner, label, &mut todo)?,
            // Skip a path that is not a directory or that another process has just removed.
            Err(Errno::NOTDIR | Errno::LOOP | Errno::NOENT) => {}
            Err(errno) => return Err(path_error(&path.join(inner), errno)),
        }
    }
    Ok(())
}

fn within(folder: &OwnedFd, root: &Path, inner: &Path, label: &str, todo: &mut Vec<PathBuf>) -> io::Result<()> {
    let path = &root.join(inner);
    let place = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    for entry in Dir::read_from(folder).map_err(|errno| path_error(path, errno))? {
        let entry = entry.map_err(|errno| path_error(path, errno))?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let name = OsStr::from_bytes(name.to_bytes());
        // Set a directory's SELinux label before visiting its contents, so that files created in
        // the meantime inherit the new label.
        set(&place.join(name), &path.join(name), label)?;
        if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) {
            todo.push(inner.join(name));
        }
    }
    Ok(())
}

/// Sets the SELinux label of one file without following symlinks. `place` is the path passed to the
/// kernel, and `path` is the one shown in error messages.
fn set(place: &Path, path: &Path, label: &str) -> io::Result<()> {
    if has(place, label) {
        return Ok(());
    }
    match rustix::fs::lsetxattr(place, ATTRIBUTE, &[label.as_bytes(), b"\0"].concat(), XattrFlags::empty()) {
        // Ignore file systems without SELinux support and files that were removed concurrently.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOENT) => Ok(()),
        Err(errno) => Err(path_error(path, errno)),
    }
}

fn has(place: &Path, label: &str) -> bool {
    of(place).as_deref() == Some(label)
}

/// Returns the SELinux label of a file, if any, without following symlinks.
pub fn of(path: &Path) -> Option<String> {
    let mut found = [0; LABEL_BYTES_MAX];
    let length = rustix::fs::lgetxattr(path, ATTRIBUTE, &mut found[..]).ok()?;
    // Strip the trailing NUL if there is one. The kernel adds it to SELinux labels, but other tools
    // may not.
    let label = found[..length].strip_suffix(b"\0").unwrap_or(&found[..length]);
    std::str::from_utf8(label).ok().map(str::to_owned)
}

fn path_error(path: &Path, errno: Errno) -> io::Error {
    let error = io::Error::from(errno);
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_contexts_of_new_and_old_policies_are_read() {
        let new = "# for containers\nprocess = \"system_u:system_r:container_t:s0\"\n\
                   file = \"system_u:object_r:container_file_t:s0\"\nro_file=\"system_u:object_r:container_ro_file_t:s0\"\n\
                   sandbox_kvm_process = \"system_u:system_r:svirt_qemu_net_t:s0\"\n";
        assert_eq!(Contexts::parse(new), Some(Contexts::default()));
        let old = Contexts::parse("process = \"u:r:svirt_lxc_net_t:s0\"\ncontent = \"u:o:svirt_sandbox_file_t:s0\"");
        let old = old.expect("it has both");
        assert_eq!(
            (old.process.as_str(), old.file.as_str()),
            ("u:r:svirt_lxc_net_t:s0", "u:o:svirt_sandbox_file_t:s0")
        );
        assert_eq!(old.read_only, old.file);
        assert_eq!(Contexts::parse("process = \"u:r:t:s0\"\nfile = \"\"\n"), None);
    }
}
