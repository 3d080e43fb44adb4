//! Lets a starting container take a host port from the HTTP proxy of the mesh node.
//!
//! The proxy gives up a port that only routes from Traefik's labels use. The node lists these ports
//! in `proxy-ports.json`. A container that wants one writes `port-request-PORT` and waits until the
//! node has taken the port off the list. Each side writes its own file before it reads the other
//! one, so the proxy never opens a port while a container is about to bind it.

use super::reserve;
use crate::PortMapping;
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const VERSION: u32 = 1;
const FILE: &str = "proxy-ports.json";
/// A request expires after this time. A container that has started holds the port by itself.
const REQUEST_FOR: Duration = Duration::from_secs(30);
/// The longest wait for the proxy. After it, the start fails because the port is in use.
const RELEASE_WITHIN: Duration = Duration::from_secs(15);
/// The longest wait for a released port to close. Another program may hold it for good.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(10);

/// The host ports of the proxy's entry points.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyPorts {
    /// All ports that the proxy may open.
    pub all: BTreeSet<u16>,
    /// The ports that the proxy has open and gives up on request.
    pub releasable: BTreeSet<u16>,
}

/// A file that counts only while the process that wrote it runs.
#[derive(Debug, Serialize, Deserialize)]
struct Document<T> {
    version: u32,
    writer: ProcessId,
    content: T,
}

impl ProxyPorts {
    /// Records the ports in the run directory. The record is valid until the calling process exits.
    pub fn save(&self, run: &Path) -> io::Result<()> {
        save(&run.join(FILE), self)
    }

    /// Returns the ports that a running node has recorded.
    #[must_use]
    pub fn read(run: &Path) -> Self {
        load(&run.join(FILE)).unwrap_or_default()
    }

    /// Returns true if a starting container has asked for `port`.
    #[must_use]
    pub fn is_requested(run: &Path, port: u16) -> bool {
        let path = request_file(run, port);
        let age = std::fs::metadata(&path).and_then(|file| file.modified()).map(|at| at.elapsed().unwrap_or_default());
        age.is_ok_and(|age| age < REQUEST_FOR) && load::<()>(&path).is_some()
    }

    /// Asks the proxy to give up those of the `wanted` ports that it can spare, and waits for that.
    pub fn request(run: &Path, wanted: &[PortMapping]) {
        let read = || Self::read(run);
        if wanted.is_empty() {
            return;
        }
        let fixed = wanted.iter().filter_map(|mapping| match mapping.host_ports? {
            (first, last) if first == last => Some((first, mapping.protocol)),
            _ => None,
        });
        let all = read().all;
        let wanted = fixed.filter(|(port, _)| all.contains(port) && save(&request_file(run, *port), &()).is_ok());
        let wanted: Vec<_> = wanted.collect();
        let releasable = read().releasable;
        let deadline = Instant::now() + RELEASE_WITHIN;
        for (port, protocol) in wanted.into_iter().filter(|(port, _)| releasable.contains(port)) {
            while read().releasable.contains(&port) && Instant::now() < deadline {
                std::thread::sleep(POLL);
            }
            // The proxy's workers close their listeners shortly after it has confirmed the change.
            let deadline = Instant::now() + CLOSE_WITHIN;
            while reserve::bind(Ipv4Addr::UNSPECIFIED.into(), port, protocol).is_err() && Instant::now() < deadline {
                std::thread::sleep(POLL);
            }
        }
    }
}

fn request_file(run: &Path, port: u16) -> PathBuf {
    run.join(format!("port-request-{port}"))
}

fn save<T: Serialize>(path: &Path, content: &T) -> io::Result<()> {
    let document = Document { version: VERSION, writer: ProcessId::own(), content };
    file::save_unsynced(path, &document, Unsynced::UntilReboot).map_err(io::Error::other)
}

fn load<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    let document: Document<T> = file::load(path).ok()?;
    (document.version == VERSION && document.writer.alive()).then_some(document.content)
}
