//! The engine's side of the grant of Consul's API, which [`container::consul`] describes.
//!
//! The engine tells the node when a granted container has got or lost its network namespace. The
//! message is the container's id. The node reads the grant from the container's record, and answers
//! with the text of an error, or nothing.

use super::launch::JOINED;
use super::{Container, Engine};
use crate::error::EngineError;
use container::consul::{ADDRESS, ConsulAccess};
use kernel::file;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

/// The node's socket in the run directory. Its name holds the version of the protocol.
const SOCKET: &str = "grants-1.sock";
/// A marker file in the run directory of a granted container that has its network namespace.
const GRANTED: &str = "granted";
/// The node needs a millisecond, unless its process is frozen.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: u64 = 4096;

/// A started container that may use Consul's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    pub name: String,
    pub access: ConsulAccess,
    /// The file of its network namespace.
    pub netns: PathBuf,
}

impl Engine {
    /// Opens the socket on which the node learns of granted containers.
    pub fn listen_for_grants(&self) -> io::Result<UnixListener> {
        self.at_grant_socket(|path| file::remove(path.as_ref()).and_then(|()| UnixListener::bind(path)))
    }

    /// Returns the ids of the started containers that have a grant.
    pub fn granted(&self) -> Vec<String> {
        let folders = fs::read_dir(self.roots.run.join("containers")).into_iter().flatten().flatten();
        let granted = folders.filter(|folder| folder.path().join(GRANTED).exists());
        granted.filter_map(|folder| folder.file_name().into_string().ok()).collect()
    }

    /// Returns the grant of a container, if it has one and is started.
    pub fn grant(&self, id: &str) -> Result<Option<Grant>, EngineError> {
        let container = match self.find(id) {
            Err(EngineError::NoSuchContainer { .. }) => return Ok(None),
            other => other?,
        };
        let access = ConsulAccess::of(&container.record.config).unwrap_or_default();
        let is_granted = container.id() == id && access != ConsulAccess::None && container.run.join(GRANTED).exists();
        Ok(is_granted.then(|| Grant { name: container.name().to_owned(), access, netns: container.run.join("netns") }))
    }

    /// Lets the node listen in the new network namespace of a granted container. Returns the
    /// variable that tells clients the address.
    pub(super) fn open_grant(
        &self,
        container: &Container,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, EngineError> {
        if ConsulAccess::of(&container.record.config).unwrap_or_default() == ConsulAccess::None {
            return Ok(None);
        }
        // The node's socket keeps the namespace alive, as a container that has joined it does.
        for marker in [JOINED, GRANTED].map(|name| container.run.join(name)) {
            fs::write(&marker, "").map_err(EngineError::io(format!("write {}", marker.display())))?;
        }
        let ask = || -> io::Result<String> {
            let stream = self.tell_node(container)?;
            stream.set_read_timeout(Some(ANSWER_WITHIN))?;
            let mut answer = String::new();
            stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
            Ok(answer)
        };
        match ask() {
            Ok(answer) if answer.is_empty() => {}
            Ok(answer) => return Err(EngineError::Invalid(answer)),
            // After a boot, containers may start before the node. It finds them when it starts.
            Err(_) => warnings.push(format!(
                "Consul's API answers at {ADDRESS} in the container once this host's node runs: shoal mesh up"
            )),
        }
        Ok(Some(format!("CONSUL_HTTP_ADDR={ADDRESS}")))
    }

    /// Makes the node close its socket in a container that has stopped.
    pub(super) fn close_grant(&self, container: &Container) {
        if fs::remove_file(container.run.join(GRANTED)).is_ok() {
            // The node also checks its granted containers from time to time.
            let _ = self.tell_node(container);
        }
    }

    fn tell_node(&self, container: &Container) -> io::Result<UnixStream> {
        let mut stream = self.at_grant_socket(UnixStream::connect)?;
        stream.write_all(container.id().as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        Ok(stream)
    }

    /// The path through the open directory fits into a socket address, however long it is.
    fn at_grant_socket<T>(&self, open: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
        let folder = File::open(&self.roots.run)?;
        open(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))
    }
}
