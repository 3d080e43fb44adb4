//! Rootless networking through pasta(1) or slirp4netns(1). These helpers relay a namespace's
//! outgoing traffic and published ports over ordinary sockets.
//!
//! This module selects the helper and records its process so that it can be stopped later. The
//! submodules handle each helper's details.

mod pasta;
mod slirp;

use crate::PublishedPort;
use crate::usernet::{Connected, Program, UsernetError, Wanted};
use container::NetworkRef;
use ipnet::IpNet;
use kernel::netlink::{Family, Socket, link, route};
use kernel::process::ProcessId;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time to wait for pasta or slirp4netns to start, or to exit after being killed.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Format version of `Record`.
const VERSION: u32 = 1;

fn step(step: impl Into<String>) -> impl FnOnce(io::Error) -> UsernetError {
    move |source| UsernetError::Io { step: step.into(), source }
}

impl Program {
    /// Returns the name of the JSON file that stores the PID of the running pasta or slirp4netns
    /// process.
    fn record(self) -> &'static str {
        match self {
            Self::Pasta => "pasta.json",
            Self::Slirp => "slirp.json",
        }
    }

    fn find(self) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .chain(["/usr/bin".into()])
            .map(|folder| folder.join(self.name()))
            .find(|path| path.is_file())
    }
}

impl Wanted {
    /// Chooses between pasta and slirp4netns and locates the executable. If the user requested
    /// neither, pasta is preferred, as in podman.
    fn choose(&self) -> Result<(Program, PathBuf), UsernetError> {
        let found = match self.program {
            Some(program) => program.find().map(|path| (program, path)),
            None => Program::ALL.into_iter().find_map(|program| program.find().map(|path| (program, path))),
        };
        found.ok_or(match self.program {
            None => UsernetError::Missing { wanted: "pasta or slirp4netns", package: "passt" },
            Some(Program::Pasta) => UsernetError::Missing { wanted: "pasta", package: "passt" },
            Some(Program::Slirp) => UsernetError::Missing { wanted: "slirp4netns", package: "slirp4netns" },
        })
    }
}

/// Starts pasta or slirp4netns for the network namespace `netns`, with its PID and log files in
/// `folder`.
///
/// Neither program can forward every kind of published port.
/// [`forwards`](crate::usernet::forwards) returns the ports that shoal must proxy itself.
pub fn start(wanted: &Wanted, folder: &Path, netns: &Path, ports: &[PublishedPort]) -> Result<Connected, UsernetError> {
    let (program, path) = wanted.choose()?;
    if let Some(port) = ports.iter().find(|port| port.protocol == container::Protocol::Sctp) {
        let message = format!("can publish only tcp and udp, not {}/sctp", port.container_port);
        return Err(UsernetError::Refused { program: program.name(), message });
    }
    match program {
        Program::Pasta => pasta::start(&path, &wanted.options, folder, netns, ports),
        Program::Slirp => slirp::start(&path, &wanted.options, folder, netns, ports),
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    version: u32,
    process: ProcessId,
    /// Address inside the namespace that forwards to the host's DNS servers.
    #[serde(default)]
    nameserver: Option<IpAddr>,
}

fn record_process(
    program: Program,
    folder: &Path,
    process: ProcessId,
    nameserver: Option<IpAddr>,
) -> Result<(), UsernetError> {
    let text = serde_json::to_vec(&Record { version: VERSION, process, nameserver }).map_err(io::Error::other);
    text.and_then(|text| fs::write(folder.join(program.record()), text))
        .map_err(step(format!("record the process of {}", program.name())))
}

fn recorded(program: Program, folder: &Path) -> Option<Record> {
    let record: Record = serde_json::from_slice(&fs::read(folder.join(program.record())).ok()?).ok()?;
    (record.version == VERSION).then_some(record)
}

/// Returns the address on which pasta or slirp4netns accepts DNS queries inside the namespace, as
/// recorded in `folder`.
pub(crate) fn nameserver(folder: &Path) -> Option<IpAddr> {
    Program::ALL.into_iter().find_map(|program| recorded(program, folder)?.nameserver)
}

/// Returns true if the pasta or slirp4netns process recorded in `folder` is running.
pub fn runs(folder: &Path) -> bool {
    Program::ALL.into_iter().any(|program| recorded(program, folder).is_some_and(|record| record.process.alive()))
}

/// Returns a pidfd of the running pasta or slirp4netns process that is recorded in `folder`.
pub fn handle(folder: &Path) -> Option<OwnedFd> {
    Program::ALL.into_iter().find_map(|program| recorded(program, folder)?.process.open())
}

/// Kills the pasta or slirp4netns process recorded in `folder`, if any, and removes its files.
pub fn stop(folder: &Path) {
    for program in Program::ALL {
        if let Some(Record { process, .. }) = recorded(program, folder) {
            process.end(TIMEOUT);
        }
        fs::remove_file(folder.join(program.record())).ok();
    }
    for name in pasta::FILES.into_iter().chain(slirp::FILES) {
        fs::remove_file(folder.join(name)).ok();
    }
}

/// Builds a one-line error from the log files of pasta or slirp4netns.
fn logged_error(program: Program, files: &[PathBuf]) -> UsernetError {
    let text: String = files.iter().filter_map(|path| fs::read_to_string(path).ok()).collect();
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let message = if lines.is_empty() { "exited without an error message".to_owned() } else { lines.join("; ") };
    UsernetError::Refused { program: program.name(), message }
}

/// Returns the addresses and gateways of an interface in a namespace.
fn configuration(netns: &Path, interface: &str) -> io::Result<(Vec<IpNet>, Vec<IpAddr>)> {
    let mut inside = Socket::open_in(Family::Route, netns)?;
    let found = link::find(&mut inside, interface)?;
    let index = found.ok_or_else(|| io::Error::other(format!("there is no interface {interface}")))?.index;
    Ok((route::addresses(&mut inside, index)?, route::gateways(&mut inside)?))
}

/// Returns the pasta or slirp4netns settings that these `--network` values select, or `None` if
/// neither program is used. The result depends on whether shoal runs rootless.
pub fn wanted(networks: &[NetworkRef]) -> Result<Option<Wanted>, UsernetError> {
    crate::usernet::wanted(networks, kernel::user::rootless().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_does_not_kill_a_process_with_a_reused_pid() {
        let folder = std::env::temp_dir().join(format!("shoal-usernet-{}", std::process::id()));
        fs::create_dir(&folder).unwrap();
        let own = ProcessId::own();
        // Simulate PID reuse: record this test's PID with a different start time.
        record_process(Program::Pasta, &folder, ProcessId { start: own.start + 1, ..own }, None).unwrap();
        assert!(!runs(&folder));
        stop(&folder);
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
        fs::remove_dir(&folder).unwrap();
    }
}
