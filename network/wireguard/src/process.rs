//! Starts, configures, replaces and stops the process `shoal-tunnel`.

use crate::config::{Config, Endpoints, Request, SOCKET, VERSION};
use crate::{Error, failed};
use container::overlay::TAP_DEVICE;
use kernel::netlink::{Socket, link};
use kernel::process::ProcessId;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The file in which the process identifies itself.
pub(crate) const PID_FILE: &str = "tunnel.pid";
/// A process that does not answer within this time counts as frozen, and is replaced.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The longest answer. The endpoints of 4,096 peers fit.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// The tunnel process of one folder, whether this node process started it or an earlier one.
#[derive(Debug)]
pub(crate) struct Process {
    folder: PathBuf,
}

impl Process {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// Sends `config` to the process. Starts a new one first if none answers, or if it runs an
    /// older file than `program`.
    pub(crate) fn configure(&self, program: &Path, config: &Config) -> Result<Endpoints, Error> {
        let answer = self.ask(config);
        let file = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let running = self.id().and_then(|id| file(format!("/proc/{}/exe", id.pid).as_ref()));
        let is_outdated = running.zip(file(program)).is_some_and(|(running, stored)| running != stored);
        let mut config = config.clone();
        match answer {
            Ok(endpoints) if !is_outdated => return Ok(endpoints),
            // The successor could not find a peer behind NAT by itself.
            Ok(endpoints) => config.peers.iter_mut().for_each(|peer| {
                peer.endpoint = endpoints.get(&container::overlay::slot(peer.subnet)).copied();
            }),
            Err(_) => {}
        }
        self.kill();
        self.start(program).map_err(failed(format!("start {}", program.display())))?;
        self.ask(&config).map_err(failed("configure shoal-tunnel"))
    }

    /// Ends the process, if there is one, and removes its device.
    pub(crate) fn stop(&self, socket: &mut Socket) -> Result<(), Error> {
        self.kill();
        link::remove(socket, TAP_DEVICE).map_err(failed(format!("remove {TAP_DEVICE}")))
    }

    pub(crate) fn id(&self) -> Option<ProcessId> {
        kernel::file::load::<ProcessId>(&self.folder.join(PID_FILE)).ok().filter(|id| id.alive())
    }

    fn kill(&self) {
        if let Some(id) = self.id() {
            id.end(ANSWER_WITHIN);
        }
    }

    /// Runs the program, which returns once its daemon serves.
    fn start(&self, program: &Path) -> io::Result<()> {
        let output = Command::new(program).arg(&self.folder).stdin(Stdio::null()).stdout(Stdio::null()).output()?;
        match String::from_utf8_lossy(&output.stderr).trim() {
            "" if output.status.success() => Ok(()),
            "" => Err(io::Error::other(format!("it ended with {}", output.status))),
            message => Err(io::Error::other(message.to_owned())),
        }
    }

    fn ask(&self, config: &Config) -> io::Result<Endpoints> {
        // The path through the open directory fits into a socket address, however long it is.
        let folder = File::open(&self.folder)?;
        let mut stream = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))?;
        stream.set_read_timeout(Some(ANSWER_WITHIN))?;
        stream.set_write_timeout(Some(ANSWER_WITHIN))?;
        let mut line = serde_json::to_vec(&Request { version: VERSION, config: config.clone() })?;
        line.push(b'\n');
        stream.write_all(&line)?;
        line.clear();
        stream.take(ANSWER_BYTES_MAX).read_to_end(&mut line)?;
        Ok(serde_json::from_slice(&line)?)
    }
}
