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

/// Opens the regular file `name` for reading, resolving symlinks as if `root` were `/`. Returns
/// `None` if it does not exist.
pub fn open_in(root: &std::path::Path, name: &str) -> std::io::Result<Option<std::os::fd::OwnedFd>> {
    use rustix::fs::{FileType, OFlags};
    let dir = crate::sys::open_dir(root)?;
    match crate::sys::open_in_root(&dir, name, OFlags::RDONLY | OFlags::NONBLOCK) {
        Ok(fd) => {
            let kind = FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode);
            if kind == FileType::RegularFile { Ok(Some(fd)) } else { Err(std::io::Error::other("not a regular file")) }
        }
        Err(rustix::io::Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno.into()),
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
