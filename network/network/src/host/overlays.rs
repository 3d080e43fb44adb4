//! The engine's side of overlay networks: the list that the node keeps, and the node's socket.
//!
//! A container asks the node before it gets a link, so the packet filter knows it from its first
//! packet. The request is one line with the container's id, and the answer is a [`Reply`]. An id
//! without the end of the line only tells the node that the container has changed.

use super::Networks;
use crate::{Attachment, Error, Overlays, Step};
use container::overlay::{Memberships, NETWORK};
use kernel::file::{self, Unsynced};
use kernel::netlink::route::{self, Route, Via};
use kernel::netlink::{Socket, link};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const FILE: &str = "overlays.json";
/// The node's socket in the run directory. Its name holds the version of the protocol.
const SOCKET: &str = "overlays-1.sock";
/// The time that a starting node has to open its socket, as after a boot.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// The time that a starting node has to learn the state of the mesh.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// The node's answer to a container that joins overlay networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reply {
    /// The container's networks, with its addresses in their subnets.
    Granted(Memberships),
    Refused(String),
}

impl Networks {
    /// Returns the overlay networks. There are none on a host outside a mesh.
    pub fn overlays(&self) -> Overlays {
        let stored = file::load::<Overlays>(&self.overlays_file()).ok();
        stored.filter(|stored| stored.version == crate::record::VERSION).unwrap_or_default()
    }

    /// Replaces the list of overlay networks, or removes it.
    pub fn set_overlays(&self, overlays: Option<&Overlays>) -> Result<(), Error> {
        let path = self.overlays_file();
        let done = match overlays {
            Some(overlays) => file::save_unsynced(&path, overlays, Unsynced::UntilReboot).map_err(io::Error::other),
            None => file::remove(&path),
        };
        done.step(|| format!("write {}", path.display()))
    }

    fn overlays_file(&self) -> PathBuf {
        self.data.with_file_name(FILE)
    }

    /// Opens the socket on which the node takes the requests of containers.
    pub fn listen_for_joins(&self) -> io::Result<UnixListener> {
        self.at_socket(|path| file::absent(fs::remove_file(&path)).and_then(|_| UnixListener::bind(path)))
    }

    /// The path through the open directory fits into a socket address, however long it is.
    fn at_socket<T>(&self, open: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
        let folder = File::open(self.run.parent().unwrap_or(&self.run))?;
        open(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))
    }

    /// Tells the node, if one runs, that a container on the bridge of `mesh` has changed.
    pub(super) fn wake_node(&self, container: &str) {
        // The node also reads all containers from time to time.
        let _ = self.at_socket(UnixStream::connect).and_then(|mut stream| stream.write_all(container.as_bytes()));
    }

    /// Records the container as a member of `attachment.overlays`, and lets the node admit it.
    pub(super) fn join(&self, name: &str, attachment: &mut Attachment) -> Result<(), Error> {
        self.enrol(name, attachment)?;
        let names = Vec::from_iter(attachment.overlays.keys().cloned()).join(", ");
        let step = || format!("ask this host's node to join the network {names} (start it with `shoal mesh up`)");
        match self.ask_node(&attachment.container).step(step)? {
            Reply::Granted(granted) => attachment.overlays = granted,
            Reply::Refused(reason) => return Err(Error::Invalid { reason }),
        }
        Ok(())
    }

    fn ask_node(&self, container: &str) -> io::Result<Reply> {
        let deadline = Instant::now() + CONNECT_WITHIN;
        let mut stream = loop {
            match self.at_socket(UnixStream::connect) {
                Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
                stream => break stream?,
            }
        };
        stream.set_read_timeout(Some(ANSWER_WITHIN))?;
        writeln!(stream, "{container}")?;
        Ok(serde_json::from_reader(io::BufReader::new(stream.take(ANSWER_BYTES_MAX)))?)
    }

    /// Changes the overlay networks of a running container. Nothing changes if the node refuses.
    pub fn rejoin(
        &self,
        name: &str,
        attachment: &mut Attachment,
        overlays: Memberships,
        netns: &std::path::Path,
    ) -> Result<(), Error> {
        let aliases = overlays.get(NETWORK).map(|own| own.aliases.clone()).unwrap_or_default();
        let mut next = Attachment { overlays, aliases, ..attachment.clone() };
        let step = || format!("change the addresses of {}", attachment.interface);
        let changed = self.join(name, &mut next).and_then(|()| {
            let mut inside = Socket::open_in(kernel::netlink::Family::Route, netns).step(step)?;
            self.set_own_addresses(&mut inside, Some(attachment), &next).step(step)
        });
        if changed.is_ok() {
            *attachment = next;
        }
        let recorded = self.rename(attachment, name);
        changed.and(recorded)
    }

    /// Gives a container its addresses in the networks' own subnets. It reaches the rest of each
    /// subnet through its gateway.
    pub(super) fn set_own_addresses(
        &self,
        inside: &mut Socket,
        before: Option<&Attachment>,
        after: &Attachment,
    ) -> io::Result<()> {
        let overlays = self.overlays();
        let all = |of: &Attachment| -> Vec<_> {
            of.overlays.keys().flat_map(|network| overlays.own_addresses(of, network)).collect()
        };
        let interface = link::find(inside, &after.interface)?.ok_or(io::ErrorKind::NotFound)?.index;
        let wanted = all(after);
        for gone in before.map(all).unwrap_or_default().into_iter().filter(|old| !wanted.contains(old)) {
            route::route_remove(inside, &Route::new(gone.trunc(), Via::Link, interface))?;
            route::address_remove(inside, interface, gone.addr().into())?;
        }
        for own in wanted {
            let Some(gateway) = after.gateways.iter().find(|other| other.is_ipv4() == own.addr().is_ipv4()) else {
                continue;
            };
            route::address_add(inside, interface, own.addr().into())?;
            // IPv6 chooses the source with the longest common prefix by itself.
            let source = Some(own.addr()).filter(std::net::IpAddr::is_ipv4);
            route::route_add(inside, &Route { source, ..Route::new(own.trunc(), Via::Gateway(*gateway), interface) })?;
        }
        Ok(())
    }

    /// Returns true if an attachment gives its container no way to the outside.
    pub fn is_internal(&self, attachment: &Attachment) -> Result<bool, Error> {
        if attachment.overlays.is_empty() {
            return Ok(self.find(&attachment.network_id)?.internal);
        }
        let overlays = self.overlays();
        Ok(attachment.overlays.keys().all(|name| overlays.get(name).is_some_and(|overlay| overlay.internal)))
    }
}
