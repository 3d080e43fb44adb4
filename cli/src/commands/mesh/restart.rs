//! Restarts the running node of this host with other settings, in the way in which it was started.

use super::saved_settings::SavedSettings;
use super::{ENDS_WITHIN, READY_WITHIN, end, health, node_process};
use crate::commands::Global;
use crate::commands::connection::{HostFlag, local_client, roots};
use crate::commands::system::service;
use crate::error::Error;
use crate::output::plan::{self, Consent};
use crate::remote::caller;
use client::request;
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

const UNIT: &str = "shoal-node.service";
/// The pause between two questions to systemd.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// The way in which a node was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Starter {
    Systemd,
    Detach,
}

/// Stops the node as `mesh down` does, and starts it with `settings`. If that fails, the node gets
/// its former settings again.
pub(super) fn with_settings(global: &Global, settings: SavedSettings, yes: bool) -> Result<(), Error> {
    let client = local_client(global)?;
    let pid = node_process(&client)?.map(|process| process.pid);
    if pid.is_some_and(caller::is_carried_by) {
        return Err(Error::new("the restart of the node would end this command")
            .hint("run it on the node's host, or with --host ssh://USER@HOST"));
    }
    let starter = pid.and_then(Starter::of).ok_or_else(|| {
        Error::new("a node already runs here, in the foreground of another program")
            .hint("stop it there, and start it with the new flags; its containers keep running")
    })?;
    let folder = roots(global)?.data.join("mesh");
    let former = SavedSettings::load(&folder)?;
    let stop = |dry_run, confirm| request::Down { reboot: false, dry_run, confirm };
    let consent = Consent { question: "Restart the node anyway?", always_asks: false, yes };
    plan::follow(&client.call(&stop(true, false))?, consent, |confirm| {
        end(global, &HostFlag::default(), &stop(false, confirm), ENDS_WITHIN)
    })?;
    let saved = check_sockets(global, &settings, &former).and_then(|()| settings.clone().save(&folder));
    let Err(cause) = saved.and_then(|()| starter.start(global)) else {
        if !settings.are_saved(&folder)? {
            return Err(Error::new(
                "the node was restarted, but other flags or another command override the new settings",
            )
            .hint("remove them from /etc/shoal/node.env or config.toml, and repeat the command"));
        }
        eprintln!("the node was restarted with the new settings");
        println!("{}", client.call(&request::Status)?.status.id);
        return Ok(());
    };
    Err(match former.clone().save(&folder).and_then(|()| starter.start(global)) {
        Ok(()) => cause.context("failed to apply the new settings, so the node runs with its former ones"),
        Err(error) => cause.context(format!(
            "the node starts neither with its former settings ({}) nor with the new ones",
            error.summary()
        )),
    })
}

/// Fails if a new socket is taken. The node would start without it, as with every saved one.
fn check_sockets(global: &Global, settings: &SavedSettings, former: &SavedSettings) -> Result<(), Error> {
    if let Some(address) = settings.docker_api.as_ref().filter(|_| settings.docker_api != former.docker_api) {
        drop(service::node_task(global, address)?);
    }
    if let Some(address) = settings.gelf.as_ref().filter(|_| settings.gelf != former.gelf) {
        let bound = UdpSocket::bind(address).and_then(|_| TcpListener::bind(address));
        bound.map_err(|error| Error::from(error).context(format!("failed to listen for GELF on {address}")))?;
    }
    if settings.consul == former.consul { Ok(()) } else { settings.consul.bind().map(drop) }
}

impl Starter {
    fn of(pid: i32) -> Option<Self> {
        let read = |name| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        if read("cmdline").split('\0').any(|word| word == "--detached") {
            return Some(Self::Detach);
        }
        read("cgroup").lines().any(|line| line.rsplit('/').next() == Some(UNIT)).then_some(Self::Systemd)
    }

    /// Starts the node with its saved settings, and waits until it is ready.
    fn start(self, global: &Global) -> Result<(), Error> {
        if self == Self::Detach {
            let mut command = Command::new("/proc/self/exe");
            return run(command.args(global.local_flags()).args(["mesh", "up", "--detach"])).map(drop);
        }
        let systemctl = |words: &[&str]| run(Command::new("systemctl").args(words).arg(UNIT));
        // This fails if systemd has unloaded the stopped unit.
        let _ = systemctl(&["reset-failed"]);
        systemctl(&["restart"])?;
        let client = local_client(global)?;
        let deadline = Instant::now() + READY_WITHIN;
        while health(&client) != Some(true) {
            let state = systemctl(&["show", "--property=SubState,NRestarts"])?;
            if Instant::now() > deadline || !["SubState=running", "NRestarts=0"].iter().all(|it| state.contains(it)) {
                systemctl(&["stop"])?;
                return Err(Error::new("the node does not start").hint("read the cause: journalctl -e -u shoal-node"));
            }
            std::thread::sleep(ASK_EVERY);
        }
        Ok(())
    }
}

/// Returns the output of a command, or fails with its message.
fn run(command: &mut Command) -> Result<String, Error> {
    let output = command.output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(Error::new(String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("shoal: "))),
    }
}
