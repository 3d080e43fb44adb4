//! Reads and writes `descriptors.json`, which records the stdio streams of a checkpointed process.
//!
//! The checkpoint directory may belong to another user, who could put a symlink or FIFO in place of
//! the file. Writing therefore never follows a symlink, and reading accepts only a regular file of
//! bounded size.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::BorrowedFd;

use nix::errno::Errno;
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::sys::open::openat2;
use crate::error::{During, Error, Result};

const NAME: &str = "descriptors.json";

/// Maximum number of bytes read from `descriptors.json`. A valid file is far smaller, because it
/// only names stdin, stdout and stderr.
const FILE_LEN_MAX: u64 = 1 << 20;

const RULES: u64 = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS;

/// Writes `descriptors.json` in the checkpoint directory `images`, replacing any previous file.
/// `streams` holds the link targets of the process's stdio descriptors, such as `pipe:[123]`.
pub(super) fn save(images: BorrowedFd<'_>, streams: &[String]) -> Result<()> {
    let operation = || format!("write {NAME} into the image directory");
    let text = serde_json::to_vec(streams).map_err(|cause| Error::Bug { what: cause.to_string() })?;
    match unlinkat(images, NAME, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => {}
        Err(errno) => return Err(errno).during(operation),
    }
    // Use O_EXCL so that the open fails if an attacker creates a file or symlink here after the
    // unlink.
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW;
    let file = openat2(images, NAME.as_bytes(), flags, 0o600, RULES).during(operation)?;
    File::from(file).write_all(&text).during(operation)
}

/// Reads the names of the stdio streams from `descriptors.json` in the checkpoint directory
/// `images`. Returns an empty list if the file is missing or invalid.
pub(super) fn load(images: BorrowedFd<'_>) -> Vec<String> {
    let flags = libc::O_RDONLY | libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let Ok(file) = openat2(images, NAME.as_bytes(), flags, 0, RULES).map(File::from) else { return Vec::new() };
    if !file.metadata().is_ok_and(|found| found.is_file()) {
        return Vec::new();
    }
    let mut text = Vec::new();
    match file.take(FILE_LEN_MAX).read_to_end(&mut text) {
        Ok(_) => serde_json::from_slice(&text).unwrap_or_default(),
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::stat::Mode;
    use std::os::fd::AsFd;

    #[test]
    fn planted_symlinks_and_fifos_are_not_used() {
        let base = std::env::temp_dir().join(format!("shoal-descriptors-{}", std::process::id()));
        let folder = base.join("images");
        std::fs::create_dir_all(&folder).expect("writable");
        let images = File::open(&folder).expect("it is there");
        let streams = ["pipe:[7]".to_owned(), "/dev/null".to_owned()];
        assert!(load(images.as_fd()).is_empty());
        save(images.as_fd(), &streams).expect("saved");
        save(images.as_fd(), &streams[..1]).expect("saved again");
        assert_eq!(load(images.as_fd()), streams[..1]);

        let planted = folder.join(NAME);
        let victim = base.join("victim");
        std::fs::write(&victim, "[\"mine\"]").expect("writable");
        std::fs::remove_file(&planted).expect("ours");
        std::os::unix::fs::symlink(&victim, &planted).expect("free");
        assert!(load(images.as_fd()).is_empty(), "read through a link");
        save(images.as_fd(), &streams).expect("saved");
        assert_eq!(std::fs::read_to_string(&victim).expect("readable"), "[\"mine\"]");
        assert!(std::fs::symlink_metadata(&planted).expect("there").is_file());

        std::fs::remove_file(&planted).expect("ours");
        nix::unistd::mkfifo(&planted, Mode::from_bits_truncate(0o600)).expect("free");
        assert!(load(images.as_fd()).is_empty(), "waited for a fifo");
        std::fs::remove_file(&planted).expect("ours");
        std::fs::create_dir(&planted).expect("free");
        assert!(save(images.as_fd(), &streams).is_err());
        std::fs::remove_dir_all(&base).expect("ours");
    }
}
