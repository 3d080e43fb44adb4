//! The steps that `mesh add` takes on one host.

use super::check::{Fault, Peer, Report, answers_tcp};
use crate::commands::mesh::package::{Package, UNPACKED, log_in, remove_unpacked, start_unit_script};
use crate::doctor;
use crate::error::Error;
use crate::output::warn;
use crate::remote::shell::{Shell, quoted};
use client::view::ApiMember;
use serde::de::DeserializeOwned;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::process::{Child, ChildStdout, Stdio};

/// Succeeds if the host has shoal. `install.sh` keeps that list until it has finished.
const IS_INSTALLED: &str = "command -v shoal && ! test -e /usr/local/share/shoal/installed.new";
/// Succeeds if systemd runs, and knows the unit of the node.
const HAS_UNITS: &str = "test -d /run/systemd/system && systemctl daemon-reload && systemctl cat shoal-node";
/// The difference between two clocks from which a mesh reports a problem.
const SKEW_MS_MAX: u64 = 1_000;
/// Maximum length of a line of the check.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// A host whose check has begun. Dropping it removes the unpacked package.
#[derive(Debug)]
pub(super) struct Host {
    /// The host as the user has named it.
    pub(super) label: String,
    /// The name that its node has, or will have.
    pub(super) name: String,
    pub(super) report: Report,
    pub(super) shell: Shell,
    /// The name or address by which this machine reaches it.
    address: String,
    /// The script that installs the unpacked package, unless the host has shoal.
    install: Option<String>,
    proof: String,
    check: Check,
}

/// The process that runs [`super::check`] on a host.
#[derive(Debug)]
struct Check {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Check {
    fn read<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let mut line = String::new();
        match (&mut self.output).take(LINE_BYTES_MAX).read_line(&mut line)? {
            0 => Err(Error::new("its check has ended early")),
            _ => Ok(serde_json::from_str(&line)?),
        }
    }
}

impl Host {
    /// Logs in to `[NAME=][USER@]HOST[:PORT]`, and runs the checks that need no other host.
    pub(super) fn check(text: &str, package: &Package, api_port: u16) -> Result<Self, Error> {
        let (name, label) = text.split_once('=').map_or((None, text), |(name, label)| (Some(name), label));
        eprintln!("Checking {label}");
        let failed = |error: Error| error.context(format!("failed to check {label}; no host was changed"));
        let shell = log_in(label).map_err(failed)?;
        let install = shell.run(IS_INSTALLED, Stdio::null()).is_err().then(|| package.install_script());
        let address = shell.address().map_err(failed)?;
        let proof = format!("{:016x}", image::remote::transport::random());
        let begun = begin_check(&shell, install.as_ref().map(|_| package), &format!("{proof} {api_port}"));
        let (check, report) = begun.inspect_err(|_| remove_unpacked(&shell)).map_err(failed)?;
        let name = name.filter(|_| report.mesh.is_none()).unwrap_or(&report.name).to_owned();
        Ok(Self { label: label.to_owned(), name, report, shell, address, install, proof, check })
    }

    /// Describes the host for the checks of the others.
    pub(super) fn peer(&self) -> Peer {
        let addresses = self.report.addresses.iter().map(|ip| SocketAddr::new(*ip, doctor::PORT)).collect();
        Peer { name: self.name.clone(), addresses, proof: Some(self.proof.clone()) }
    }

    /// Returns the ports of `peers` that this host cannot reach, each with the peer's name.
    pub(super) fn dial(&mut self, peers: &[Peer]) -> Result<Vec<(String, String)>, Error> {
        let input = self.check.child.stdin.as_mut().expect("it is piped, and still open");
        let sent = writeln!(input, "{}", serde_json::to_string(peers)?).map_err(Error::from);
        let closed = sent.and_then(|()| self.check.read());
        closed.map_err(|error| error.context(format!("failed to check {}; no host was changed", self.label)))
    }

    /// Returns true if this machine reaches the port that the API will have.
    pub(super) fn serves_api(&self, port: u16) -> bool {
        let mut addresses = (self.address.as_str(), port).to_socket_addrs().into_iter().flatten();
        addresses.any(|address| answers_tcp(address, Some(&self.proof)))
    }

    /// Returns the URL under which this machine reaches the API of `member`, which is this host.
    pub(super) fn api_url(&self, member: &ApiMember) -> Option<String> {
        let (_, port) = member.urls.first()?.rsplit_once(':')?;
        let address = &self.address;
        Some(if address.contains(':') {
            format!("https://[{address}]:{port}")
        } else {
            format!("https://{address}:{port}")
        })
    }

    /// Ends the check, and waits until its ports are free.
    pub(super) fn release_ports(&mut self) {
        // This closes its stdin first.
        let _ = self.check.child.wait();
    }

    /// Installs shoal, and starts a node that systemd supervises. It skips each step that is done.
    /// A new node joins with `token`, or else creates a mesh.
    pub(super) fn start(&self, token: Option<&str>, site: Option<&str>, api_port: u16) -> Result<(), Error> {
        let label = &self.label;
        let step = |action: &str, script: &str, input| {
            self.shell.run(script, input).map_err(|error| error.context(format!("failed to {action} on {label}")))
        };
        if let Some(script) = &self.install {
            eprintln!("Installing shoal on {label}");
            step("install shoal", script, Stdio::null())?;
        }
        if !self.report.is_running {
            eprintln!("Starting the node of {label}");
            let mut up = "shoal mesh up --detach".to_owned();
            if self.report.mesh.is_none() {
                up += &format!(" --name={} --api=0.0.0.0:{api_port}", quoted(&self.name));
                up.extend(site.map(|site| format!(" --site={}", quoted(site))));
            }
            // Every user of the host can read the arguments of a process.
            let (input, mut writer) = io::pipe()?;
            if let Some(token) = token {
                up += " --join=-";
                writer.write_all(token.as_bytes())?;
            }
            drop(writer);
            step("start the node", &up, input.into())?;
        }
        if self.shell.run(HAS_UNITS, Stdio::null()).is_err() {
            warn(&[format!(
                "{label} lacks systemd or shoal's units, so nothing starts its node after a crash or a reboot; let its \
                 init system run `shoal boot` and `shoal mesh up`"
            )]);
            return Ok(());
        }
        // Skip the confirmation only for a node that this command has started.
        let consent = if self.report.is_running { "" } else { " --yes" };
        let supervise = format!(
            "systemctl enable shoal-boot shoal-node || exit; systemctl is-active shoal-node && exit; \
             shoal mesh down{consent} || exit; {}",
            start_unit_script()
        );
        step("let systemd run the node", &supervise, Stdio::null()).map(drop)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.release_ports();
        remove_unpacked(&self.shell);
    }
}

/// Unpacks `package` if the host needs it, and starts the check with these `arguments`.
fn begin_check(shell: &Shell, package: Option<&Package>, arguments: &str) -> Result<(Check, Report), Error> {
    let (program, version) = match package {
        Some(package) => (format!("{UNPACKED}/bin/shoal"), package.unpack(shell)?),
        None => ("shoal".to_owned(), shell.run("shoal --version", Stdio::null())?),
    };
    let own = env!("CARGO_PKG_VERSION");
    if !version.split([' ', ',']).any(|word| word == own) {
        let text = format!("it has {}, and this machine has {own}", text::words::printable(&version));
        return Err(Error::new(text).hint("use the same version of shoal on both"));
    }
    let before_ms = kernel::time::now_ms();
    let mut command = shell.command(&format!("exec {program} __check-host {arguments}"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let output = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut check = Check { child, output };
    let mut report: Report = check.read()?;
    let skew_ms = report.time_ms.abs_diff(report.time_ms.clamp(before_ms, kernel::time::now_ms().max(before_ms)));
    if skew_ms > SKEW_MS_MAX {
        report.faults.push(Fault {
            cause: format!("its clock differs from that of this machine by {} s", skew_ms / 1_000),
            remedy: "on the one that is wrong, run: timedatectl set-ntp true".to_owned(),
        });
    }
    Ok((check, report))
}
