//! The encrypted tunnels between the nodes of a mesh.
//!
//! Containers' frames travel as VXLAN inside WireGuard. [`Tunnel`] uses the kernel's driver if
//! there is one. Otherwise it starts the program `shoal-tunnel`, which sends the same packets from
//! user space and outlives the node process. All cryptography is in the kernel or in `gotatun`.
//!
//! A peer without a direct path has a [relayed](container::overlay::TunnelAddress) endpoint. Its
//! WireGuard packets then travel inside the tunnels to and from the relay, which cannot read them.

mod config;
mod driver;
mod key;
mod process;
pub mod userspace;

pub use config::{Config, Endpoints, Peer};
pub use key::{PublicKey, SecretKey};

use kernel::netlink::{Family, Socket, link};
use process::Process;
use std::io;
use std::path::PathBuf;

/// A failure to run or to configure the tunnel.
#[derive(Debug, thiserror::Error)]
#[error("failed to {step}: {source}")]
pub struct Error {
    step: String,
    source: io::Error,
}

/// Returns a function that adds the failed step to an I/O error.
fn failed(step: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    |source| Error { step: step.into(), source }
}

/// The state of a configured tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The interface index of the TAP device, if WireGuard runs in user space.
    pub tap: Option<u32>,
    pub endpoints: Endpoints,
}

/// This host's WireGuard device.
#[derive(Debug)]
pub struct Tunnel {
    process: Process,
    /// False once the kernel has refused to create a device.
    may_use_driver: bool,
}

impl Tunnel {
    /// Creates a handle without touching the host. `folder` is for the control socket of
    /// `shoal-tunnel`, and must be private. With `userspace`, the kernel's driver is not used.
    pub fn new(folder: PathBuf, userspace: bool) -> Self {
        Self { process: Process::new(folder), may_use_driver: !userspace }
    }

    /// Creates or adopts the device and applies `config`. Sessions with unchanged peers continue.
    /// `program` locates `shoal-tunnel`, and is called only if that is needed.
    pub fn apply(&mut self, config: &Config, program: impl FnOnce() -> io::Result<PathBuf>) -> Result<Status, Error> {
        let mut socket = Socket::open(Family::Route).map_err(failed("open a netlink socket"))?;
        if self.may_use_driver && driver::create(&mut socket, config).map_err(failed("create the WireGuard device"))? {
            self.process.stop(&mut socket)?;
            let endpoints = driver::configure(config).map_err(failed("configure the WireGuard device"))?;
            return Ok(Status { tap: None, endpoints });
        }
        self.may_use_driver = false;
        driver::remove(&mut socket).map_err(failed("remove the WireGuard device"))?;
        let program = program().map_err(failed("find shoal-tunnel"))?;
        let endpoints = self.process.configure(&program, config)?;
        let tap = link::find(&mut socket, container::overlay::TAP_DEVICE).map_err(failed("look up the TAP device"))?;
        Ok(Status { tap: tap.map(|tap| tap.index), endpoints })
    }

    /// Returns true if the device is up, and its process runs if it needs one. This is much cheaper
    /// than [`Self::apply`].
    pub fn is_running(&self) -> bool {
        let name =
            if self.may_use_driver { container::overlay::WIREGUARD_DEVICE } else { container::overlay::TAP_DEVICE };
        let device = Socket::open(Family::Route).and_then(|mut socket| link::find(&mut socket, name));
        device.is_ok_and(|found| found.is_some_and(|it| it.up)) && (self.may_use_driver || self.process.id().is_some())
    }

    /// Removes the device of either kind, with all keys.
    pub fn remove(&mut self) -> Result<(), Error> {
        let mut socket = Socket::open(Family::Route).map_err(failed("open a netlink socket"))?;
        self.process.stop(&mut socket)?;
        driver::remove(&mut socket).map_err(failed("remove the WireGuard device"))
    }
}
