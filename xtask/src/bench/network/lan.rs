//! Four hosts on a bridge, of which some form a mesh.

use crate::bench::mesh::rig::{Node, Rig};
use crate::bench::observe::rig::{Host, read, wait_for};
use crate::shell::{self, Result};
use std::process::{Child, Command, Stdio};

/// The port on which every service answers.
pub(super) const PORT: u16 = 8000;
const IMAGE: &str = "localhost/bench:1";
const HOSTS: usize = 4;

/// The hosts. Their processes, containers and files are removed on drop.
pub(super) struct Lan {
    /// Dropped before `rig`, which deletes the files that the removal of containers needs.
    _roots: Vec<Host>,
    pub(super) rig: Rig,
}

impl Lan {
    /// Creates the hosts, and starts a mesh with user-space WireGuard on the first `count`.
    pub(super) fn new(count: usize) -> Result<Self> {
        let rig = Rig::on_lan(HOSTS)?;
        let bin = shell::bin_dir();
        let root = |node: &Node| Host::new(&bin.join("shoal"), node.root.to_string_lossy().into_owned());
        let lan = Self { _roots: rig.nodes[..count].iter().map(root).collect::<Result<_>>()?, rig };
        let archive = lan.path("image.tar");
        shell::output("tar", &["-C", &bin.to_string_lossy(), "-cf", &archive, "probe"])?;
        let nodes = &lan.rig.nodes[..count];
        nodes[0].shoal(&["import", &archive, IMAGE])?;
        let mut token = None;
        for node in nodes {
            output(node.up_command(token.as_deref()).env("SHOAL_WIREGUARD", "userspace"))?;
            token = nodes[0].shoal(&["mesh", "token", "create"])?.split_whitespace().last().map(str::to_owned);
        }
        let is_complete = || nodes.iter().all(|node| node.alive() == Some(count));
        wait_for("the mesh", || is_complete().then_some(()).ok_or_else(|| "a member is missing".to_owned()))?;
        Ok(lan)
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.rig.folder.join(name).to_string_lossy().into_owned()
    }

    /// Writes a file, and returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.path(name);
        std::fs::write(&path, text).map_err(|error| format!("failed to write {path}: {error}"))?;
        Ok(path)
    }

    /// Creates a service with one replica on `node`, and waits until it runs.
    pub(super) fn serve(&self, node: &Node, flags: &[&str]) -> Result<()> {
        let constraint = format!("node.name=={}", node.name);
        let head = ["service", "create", "--name", &node.name, "--constraint", &constraint, "--wait"];
        let tail = ["--stop-grace-period", "1s", IMAGE, "/probe", "serve", &PORT.to_string()];
        self.rig.nodes[0].shoal(&[&head, flags, &tail].concat()).map(drop)
    }
}

/// A process that is killed on drop.
pub(super) struct Process(pub(super) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Process {
    /// Starts `command` with `stdout`, and discards its other output.
    pub(super) fn start(command: &mut Command, stdout: impl Into<Stdio>) -> Result<Self> {
        let child = command.stdout(stdout).stderr(Stdio::null()).spawn();
        child.map(Self).map_err(|error| format!("failed to run {}: {error}", shell::line(command)))
    }
}

/// Returns the standard output of a command that must succeed.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let line = shell::line(command);
    let output = command.output().map_err(|error| format!("failed to run {line}: {error}"))?;
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if output.status.success() { Ok(stdout) } else { Err(format!("failed to run {line}: {stdout}{stderr}")) }
}

/// Returns the seconds for which the machine's CPUs have worked, interrupts included.
pub(crate) fn busy_seconds() -> Result<f64> {
    let text = read("/proc/stat")?;
    let ticks: Vec<f64> = text.split_whitespace().skip(1).map_while(|ticks| ticks.parse().ok()).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = ticks[..] else {
        return Err("failed to parse /proc/stat".to_owned());
    };
    Ok((user + nice + system + irq + softirq) / 100.0)
}
