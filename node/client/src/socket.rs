//! Binds and connects to the API's unix socket.
//!
//! A socket address holds at most 108 bytes. For a longer path, this module opens the parent
//! directory and uses `/proc/self/fd/N/NAME` as the address.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// The longest path that is used directly as a socket address.
const DIRECT_BYTES_MAX: usize = 100;

/// The reason why a node cannot listen on its socket.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("failed to listen on {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("a node already runs here: {path} answers (stop it with `shoal mesh down`)")]
    Running { path: PathBuf },
}

/// Connects to a node's socket.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    let (_folder, short) = shorten(path)?;
    UnixStream::connect(short)
}

/// Binds the socket with owner-only permissions. Replaces a stale socket file, and fails if another
/// node is listening on it.
pub fn listen(path: &Path) -> Result<UnixListener, ListenError> {
    let fail = |source| ListenError::Io { path: path.to_owned(), source };
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).map_err(fail)?;
    }
    if path.exists() {
        if connect(path).is_ok() {
            return Err(ListenError::Running { path: path.to_owned() });
        }
        std::fs::remove_file(path).map_err(fail)?;
    }
    let (_folder, short) = shorten(path).map_err(fail)?;
    let listener = UnixListener::bind(short).map_err(fail)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).map_err(fail)?;
    listener.set_nonblocking(true).map_err(fail)?;
    Ok(listener)
}

/// Returns an equivalent path that fits in a socket address, and the directory handle that must
/// stay open while it is used.
fn shorten(path: &Path) -> io::Result<(Option<File>, PathBuf)> {
    if path.as_os_str().len() <= DIRECT_BYTES_MAX {
        return Ok((None, path.to_owned()));
    }
    let name = path.file_name().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "no file name"))?;
    let folder = File::open(path.parent().unwrap_or_else(|| Path::new("/")))?;
    let short = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name);
    Ok((Some(folder), short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_longer_than_a_socket_address_works() {
        let base = std::env::temp_dir().join(format!("shoal-socket-{}", std::process::id()));
        let path = base.join("d".repeat(120)).join("node.sock");
        let listener = listen(&path).unwrap();
        connect(&path).unwrap();
        assert!(matches!(listen(&path), Err(ListenError::Running { .. })));
        drop(listener);
        listen(&path).unwrap();
        std::fs::remove_dir_all(base).unwrap();
    }
}
