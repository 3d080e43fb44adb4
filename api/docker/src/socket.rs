//! Creates the API's unix socket, or takes it from systemd.

use nix::fcntl::{Flock, FlockArg};
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, UnixAddr, sockopt};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::Group;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// An error in setting up the API's socket.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// The address is not of the form `unix:///PATH`.
    #[error("invalid address {address:?}: the Docker API has no authentication, so it listens only on unix://PATH")]
    Address { address: String },
    /// Another process listens on the path.
    #[error("failed to listen on {}: {owner} already listens there", path.display())]
    InUse {
        path: PathBuf,
        /// The program's name and process id, such as `dockerd (pid 812)`.
        owner: String,
    },
    /// The path exists and is not a socket.
    #[error("failed to listen on {}: the path exists and is not a socket", path.display())]
    NotASocket { path: PathBuf },
    /// The group that should own the socket does not exist.
    #[error("failed to find the group {name}")]
    Group { name: String },
    /// A system call failed.
    #[error("failed to listen on {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// systemd passed a descriptor that is not a listening unix socket.
    #[error("failed to use the socket from systemd: it must be a unix socket from ListenStream=PATH with Accept=no")]
    Activation,
}

/// Returns the absolute path that an address such as `unix:///run/docker.sock` names.
pub fn socket_path(address: &str) -> Result<PathBuf, SocketError> {
    let path = address.strip_prefix("unix://").or_else(|| address.starts_with('/').then_some(address));
    path.and_then(|path| std::path::absolute(path).ok()).ok_or_else(|| SocketError::Address { address: address.into() })
}

/// A listening unix socket. If this process created its file, dropping it removes the file.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    /// The path and inode number of the file that this process created.
    created: Option<(PathBuf, u64)>,
}

impl Socket {
    /// Returns the socket that systemd passed to this process, if any (`sd_listen_fds(3)`).
    pub fn activated() -> Result<Option<Self>, SocketError> {
        let Some(descriptor) = kernel::descriptor::activation_socket() else { return Ok(None) };
        let is_listening = socket::getsockopt(&descriptor, sockopt::AcceptConn) == Ok(true);
        let listener = UnixListener::from(descriptor);
        let has_path = listener.local_addr().is_ok_and(|address| address.as_pathname().is_some());
        if is_listening && has_path { Ok(Some(Self { listener, created: None })) } else { Err(SocketError::Activation) }
    }

    /// Listens on `path`. Only this user and the members of `group` can connect.
    ///
    /// A socket file that nobody listens on is replaced. Anything else at `path` is an error.
    pub fn bind(path: &Path, group: Option<&str>) -> Result<Self, SocketError> {
        let fail = |source| SocketError::Io { path: path.to_owned(), source };
        let find =
            |name: &str| Group::from_name(name).ok().flatten().ok_or_else(|| SocketError::Group { name: name.into() });
        let group = group.map(find).transpose()?;
        let folder = path.parent().unwrap_or(path);
        fs::create_dir_all(folder).map_err(fail)?;
        // The lock keeps two servers that start together from removing each other's socket. Any
        // user can lock a folder such as /run, so the server does not wait for it.
        let _lock = Flock::lock(fs::File::open(folder).map_err(fail)?, FlockArg::LockExclusiveNonblock);
        Self::check(path)?;
        fs::remove_file(path).ok();
        let listener = listen_privately(path).map_err(|errno| fail(errno.into()))?.into();
        let inode = fs::symlink_metadata(path).map_err(fail)?.ino();
        let socket = Self { listener, created: Some((path.to_owned(), inode)) };
        if let Some(group) = group {
            std::os::unix::fs::lchown(path, None, Some(group.gid.as_raw())).map_err(fail)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o660)).map_err(fail)?;
        }
        Ok(socket)
    }

    /// Checks that `path` is free, or is a socket on which no process listens.
    pub fn check(path: &Path) -> Result<(), SocketError> {
        let Ok(file) = fs::symlink_metadata(path) else { return Ok(()) };
        let path = path.to_owned();
        match UnixStream::connect(&path) {
            Ok(connection) => Err(SocketError::InUse { path, owner: listener_of(&connection) }),
            Err(_) if !file.file_type().is_socket() => Err(SocketError::NotASocket { path }),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            Err(source) => Err(SocketError::Io { path, source }),
        }
    }

    /// Returns the path of the socket's file.
    pub fn path(&self) -> PathBuf {
        self.listener.local_addr().ok().and_then(|address| Some(address.as_pathname()?.into())).unwrap_or_default()
    }

    /// Registers a copy of the socket with the current tokio runtime.
    pub(crate) fn listener(&self) -> io::Result<tokio::net::UnixListener> {
        self.listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(self.listener.try_clone()?)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some((path, inode)) = &self.created
            && fs::symlink_metadata(path).is_ok_and(|file| file.ino() == *inode)
        {
            fs::remove_file(path).ok();
        }
    }
}

/// Creates the socket's file with mode 0600 from the start, whatever the umask is.
fn listen_privately(path: &Path) -> nix::Result<OwnedFd> {
    let descriptor = socket::socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    fchmod(&descriptor, Mode::S_IRUSR | Mode::S_IWUSR)?;
    socket::bind(descriptor.as_raw_fd(), &UnixAddr::new(path)?)?;
    socket::listen(&descriptor, Backlog::MAXCONN)?;
    Ok(descriptor)
}

/// Names the process that created the socket at the other end of `connection`.
fn listener_of(connection: &UnixStream) -> String {
    let pid = socket::getsockopt(connection, sockopt::PeerCredentials).map_or(0, |peer| peer.pid());
    match fs::read_to_string(format!("/proc/{pid}/comm")) {
        Ok(name) => format!("{} (pid {pid})", name.trim().escape_debug()),
        Err(_) => "another process".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_without_a_listener_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.sock");
        fs::write(&path, "data").unwrap();
        assert!(matches!(Socket::bind(&path, None), Err(SocketError::NotASocket { .. })));
        fs::remove_file(&path).unwrap();

        let other = UnixListener::bind(&path).unwrap();
        let refusal = Socket::bind(&path, None).unwrap_err().to_string();
        assert!(refusal.contains(&format!("(pid {}) already listens", std::process::id())), "{refusal}");
        drop(other);

        let socket = Socket::bind(&path, None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        drop(socket);
        assert!(!path.exists());
    }

    #[test]
    fn tcp_is_refused() {
        assert!(socket_path("tcp://0.0.0.0:2375").is_err());
        assert_eq!(socket_path("unix:///run/a.sock").unwrap(), Path::new("/run/a.sock"));
    }
}
