//! Reading, unpacking and writing of image layers.

pub mod compression;
pub mod diff;
pub mod extract;
mod root;
pub mod tar;
pub mod whiteout;
pub mod write;

pub use extract::ExtractError;
pub use root::RootEntry;
pub use tar::TarError;

use rustix::fs::{FileType, Mode, OFlags};
use std::os::fd::{AsRawFd as _, OwnedFd};

/// Opens a file for reading through `open`, if it is a regular one. Images and volumes can hold
/// device nodes, and merely opening a device has effects on the host.
pub fn open_if_regular(open: impl Fn(OFlags) -> std::io::Result<OwnedFd>) -> std::io::Result<std::fs::File> {
    let handle = open(OFlags::PATH | OFlags::CLOEXEC)?;
    if FileType::from_raw_mode(rustix::fs::fstat(&handle)?.st_mode) != FileType::RegularFile {
        return Err(std::io::Error::other("not a regular file"));
    }
    // Without NONBLOCK, the lease of a frozen process would block the call.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match rustix::fs::open(format!("/proc/self/fd/{}", handle.as_raw_fd()), flags, Mode::empty()) {
        // Without `/proc`, no container runs that could exchange the file.
        Err(rustix::io::Errno::NOENT) => Ok(open(flags)?.into()),
        opened => Ok(opened?.into()),
    }
}

/// Opens the regular file `name` for reading, resolving symlinks as if `root` were `/`. Returns
/// `None` if it does not exist.
pub fn open_in(root: &std::path::Path, name: &str) -> std::io::Result<Option<OwnedFd>> {
    let dir = crate::sys::open_dir(root)?;
    match open_if_regular(|flags| Ok(crate::sys::open_in_root(&dir, name, flags)?)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        opened => Ok(Some(opened?.into())),
    }
}

/// An error from reading or unpacking a layer.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The stream is not a tar that is safe to unpack.
    #[error(transparent)]
    Tar(#[from] TarError),
    #[error(transparent)]
    Extract(#[from] ExtractError),
    /// The stream could not be read or copied.
    #[error("failed to {step}")]
    Io {
        /// The operation that failed.
        step: &'static str,
        source: std::io::Error,
    },
    /// The uncompressed layer does not match its `diff_id` in the image config.
    #[error("its uncompressed digest is {actual} but the image config expects {expected}")]
    DiffId { expected: String, actual: String },
    /// The uncompressed layer exceeds the size limit.
    #[error(
        "it unpacks to more than {max} bytes from {packed} bytes: a decompression bomb, or not enough disk space (shoal leaves 64 MiB of a disk free)"
    )]
    Bomb {
        /// The limit in bytes.
        max: u64,
        /// The size of the compressed blob.
        packed: u64,
    },
}

#[cfg(test)]
mod tests {
    use super::open_in;

    /// Opening a socket would fail with the kernel's own error.
    #[test]
    fn a_special_file_is_refused_before_it_is_opened() {
        let root = tempfile::tempdir().unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(root.path().join("socket")).unwrap();
        std::fs::write(root.path().join("file"), "text").unwrap();
        assert_eq!(open_in(root.path(), "socket").unwrap_err().to_string(), "not a regular file");
        let file = std::fs::File::from(open_in(root.path(), "file").unwrap().unwrap());
        assert_eq!(std::io::read_to_string(file).unwrap(), "text");
    }
}
