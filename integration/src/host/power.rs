//! Hosts that have their own disk and boot ID, and can lose power.

use super::Host;
use crate::{Cmd, Disk, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Mutex;
use std::time::Duration;

/// Replaces the kernel's boot ID with a new one, stored in the file `$1`. It then prints a line and
/// waits until its standard input is closed.
const BOOT_SCRIPT: &str = r#"
set -e
cat /proc/sys/kernel/random/uuid > "$1"
mount --bind "$1" /proc/sys/kernel/random/boot_id
mount --make-rshared /
echo; exec cat
"#;

/// Time for killed processes to exit on a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The disk of a host, and its current boot.
#[derive(Debug)]
pub(super) struct Machine {
    boot: Mutex<Boot>,
    pub(super) disk: Disk,
}

impl Machine {
    /// Returns the flag that makes `nsenter` enter the mount namespace of the current boot.
    pub(super) fn nsenter_flag(&self) -> String {
        format!("--mount=/proc/{}/ns/mnt", self.boot.lock().expect("no holder of the lock panics").0.id())
    }
}

/// The process that keeps the mount namespace of one boot alive.
#[derive(Debug)]
struct Boot(Child);

impl Boot {
    fn new(root: &Path) -> Self {
        let unshare = Cmd::new("unshare").args(["--mount", "--propagation", "private", "sh", "-c", BOOT_SCRIPT, "sh"]);
        let mut command = unshare.arg(root.join("boot_id")).command();
        let mut boot =
            Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare is installed"));
        let ready = boot.0.stdout.as_mut().expect("the output is piped");
        ready.read_exact(&mut [0]).expect("root may mount in a new mount namespace");
        boot
    }
}

impl Drop for Boot {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Host {
    /// Puts the host's `data` folder on its own disk of `mebibytes` MiB. The host's commands then
    /// run in a private mount namespace, with `/` as their working directory.
    #[must_use]
    pub fn with_disk(self, mebibytes: u64) -> Self {
        self.with_disk_from(|path| Disk::new(path, mebibytes))
    }

    /// Like [`Self::with_disk`], with the disk that `create` mounts at the given path.
    #[must_use]
    pub fn with_disk_from(mut self, create: impl FnOnce(&Path) -> Disk) -> Self {
        let disk = create(&self.root().join("data"));
        self.machine = Some(Machine { boot: Mutex::new(Boot::new(self.root())), disk });
        self
    }

    /// Returns the disk that [`Self::with_disk`] created.
    pub fn disk(&self) -> &Disk {
        &self.machine().disk
    }

    /// Cuts the power. The host loses its processes, unflushed writes, mounts, `run` folder, boot
    /// ID and network state. `eth0` keeps its permanent IPv4 addresses, and is down until
    /// [`Self::power_on`].
    pub fn power_off(&self) {
        self.cut_power(Disk::remount);
    }

    /// Like [`Self::power_off`], and puts the disk back to the time of [`Disk::save`].
    pub fn return_to_saved_disk(&self) {
        self.cut_power(Disk::revert);
    }

    fn cut_power(&self, mount: fn(&Disk)) {
        let addresses = self.cmd("ip").args(["-4", "-brief", "addr", "show", "eth0", "permanent"]).run();
        // The link goes first, so that peers hear neither of I/O errors nor of closed sockets. The
        // disk goes before the processes, because unmounting a container's overlay would flush it.
        let _ = self.cmd("ip").args(["link", "set", "eth0", "down"]).run();
        let processes = self.stop_processes();
        self.disk().shut_down();
        kill_all(&processes);
        eventually("the host's processes exit", EXIT_TIMEOUT, || processes.iter().all(has_exited).then_some(()));

        mount(self.disk());
        let boot = Boot::new(self.root());
        *self.machine().boot.lock().expect("no holder of the lock panics") = boot;
        let _ = Cmd::new("rm").arg("-rf").arg(self.root().join("run")).ok();

        let old_netns = File::open(self.netns_path()).expect("the namespace exists");
        for verb in ["del", "add"] {
            let _ = Cmd::new("ip").args(["netns", verb, &self.netns]).ok();
        }
        let _ = self.cmd("ip").args(["link", "set", "lo", "up"]).ok();
        if addresses.status.success() {
            let enter = format!("--net=/proc/{}/fd/{}", std::process::id(), old_netns.as_raw_fd());
            let _ = Cmd::new("nsenter").args([&enter, "ip", "link", "set", "eth0", "netns", &self.netns]).ok();
            for address in addresses.stdout.split_whitespace().skip(2) {
                let _ = self.cmd("ip").args(["addr", "add", address, "dev", "eth0"]).ok();
            }
        }
    }

    /// Brings up `eth0`, if the host has it, after [`Self::power_off`]. Starts no process.
    pub fn power_on(&self) {
        let _ = self.cmd("ip").args(["link", "set", "eth0", "up"]).run();
    }

    fn machine(&self) -> &Machine {
        self.machine.as_ref().expect("the host was created with a disk")
    }

    /// Stops and returns the processes in the host's network namespace and all their descendants.
    fn stop_processes(&self) -> Vec<Pid> {
        let mut stopped = Vec::new();
        loop {
            let count = stopped.len();
            let listed = Cmd::new("ip").args(["netns", "pids", &self.netns]).attempt();
            let mut pids = listed.map(|outcome| outcome.stdout).unwrap_or_default();
            if !stopped.is_empty() {
                let parents: Vec<String> = stopped.iter().map(Pid::to_string).collect();
                let children = Cmd::new("pgrep").args(["--parent", &parents.join(",")]).attempt();
                pids.extend(children.map(|outcome| outcome.stdout));
            }
            for pid in pids.split_whitespace().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw) {
                if pid != Pid::this() && !stopped.contains(&pid) {
                    let _ = kill(pid, Signal::SIGSTOP);
                    stopped.push(pid);
                }
            }
            if stopped.len() == count {
                return stopped;
            }
        }
    }
}

/// Kills processes, also those of a container that a backup has frozen. The freezer of cgroup v1
/// holds even SIGKILL back.
pub fn kill_all(processes: &[Pid]) {
    for pid in processes {
        let _ = kill(*pid, Signal::SIGKILL);
    }
    for pid in processes {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        if let Some((_, group)) = groups.lines().find_map(|line| line.split_once(":freezer:")) {
            let _ = fs::write(format!("/sys/fs/cgroup/freezer{group}/freezer.state"), "THAWED");
        }
    }
}

fn has_exited(pid: &Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).ok().is_none_or(|status| status.contains("State:\tZ"))
}
