//! Simulated hosts, each with its own network namespace and `SHOAL_ROOT`. A [`Lan`] connects them.

mod power;

pub use power::kill_all;

use crate::command::last_lines;
use crate::overlay::OverlayRoot;
use crate::{Cmd, Scratch, binaries};
use power::Machine;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

const NETNS_DIR: &str = "/run/netns";
/// The number of last lines of a node's log that a failed test prints.
const LOG_LINES: usize = 30;

static NEXT: AtomicU32 = AtomicU32::new(0);

/// A simulated host, consisting of a network namespace and a root directory.
#[derive(Debug)]
pub struct Host {
    /// Name of the network namespace, unique on this machine.
    pub netns: String,
    overlay: Option<OverlayRoot>,
    machine: Option<Machine>,
    scratch: Scratch,
    shoal: PathBuf,
    envs: Vec<(&'static str, std::ffi::OsString)>,
}

impl Host {
    /// Creates a host that has only a loopback interface.
    pub fn new(what: &str) -> Self {
        // A killed test leaves its namespaces behind, and this process may have its id.
        let netns =
            std::iter::repeat_with(|| format!("sh{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)))
                .find(|name| !Path::new(NETNS_DIR).join(name).exists())
                .expect("the names do not end");
        let _ = Cmd::new("ip").args(["netns", "add", &netns]).ok();
        let host = Self {
            netns,
            overlay: None,
            machine: None,
            scratch: Scratch::new(what),
            shoal: binaries::folder().join("shoal"),
            envs: Vec::new(),
        };
        let _ = host.cmd("ip").args(["link", "set", "lo", "up"]).ok();
        host
    }

    /// Uses the programs in `folder`, for example those of an older version.
    #[must_use]
    pub fn with_binaries(mut self, folder: &Path) -> Self {
        self.shoal = folder.join("shoal");
        self
    }

    /// Sets an environment variable for all commands on this host.
    #[must_use]
    pub fn with_env(mut self, name: &'static str, value: impl Into<std::ffi::OsString>) -> Self {
        self.envs.push((name, value.into()));
        self
    }

    /// Gives the host a mount namespace in which it sees a copy of this machine's files. Its
    /// commands may then write anywhere. Only [`Self::root`], the binaries and the folders in
    /// `shared` are the real ones.
    #[must_use]
    pub fn with_private_files(mut self, shared: &[&Path]) -> Self {
        let binaries = self.shoal.parent().expect("a program is in a folder");
        self.overlay = Some(OverlayRoot::new(&[&[self.root(), binaries], shared].concat()));
        self
    }

    /// Returns this host's `SHOAL_ROOT` directory.
    pub fn root(&self) -> &Path {
        self.scratch.path()
    }

    /// Returns a path of the network namespace, for `setns` and `nsenter`.
    pub fn netns_path(&self) -> PathBuf {
        Path::new(NETNS_DIR).join(&self.netns)
    }

    /// Returns a command that runs on this host. Uses `nsenter`, because `ip netns exec` would hide
    /// the cgroup mounts.
    pub fn cmd(&self, program: impl AsRef<std::ffi::OsStr>) -> Cmd {
        let command = Cmd::new("nsenter")
            .arg(format!("--net={}", self.netns_path().display()))
            .args(self.overlay.as_ref().map(OverlayRoot::nsenter_flag))
            .args(self.machine.as_ref().map(Machine::nsenter_flag))
            .arg("--")
            .arg(program)
            .env("SHOAL_ROOT", self.root())
            .env("SHOAL_CDI_DIRS", self.root().join("cdi"));
        self.envs.iter().fold(command, |command, (name, value)| command.env(name, value))
    }

    /// Waits until a program on this host listens on a TCP port.
    pub fn await_listener(&self, port: u16, within: std::time::Duration) {
        let sockets = self.cmd("ss").args(["-Hltn", "sport", "=", &format!(":{port}")]);
        crate::eventually(&format!("port {port} is open"), within, || (!sockets.ok().trim().is_empty()).then_some(()));
    }

    /// Returns a command that runs `shoal` on this host.
    pub fn shoal<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        assert!(self.shoal.exists(), "{} is not built; run: cargo xtask build", self.shoal.display());
        self.cmd(&self.shoal).args(args)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(machine) = &self.machine {
            machine.disk.thaw();
        }
        if std::thread::panicking()
            && let Ok(log) = std::fs::read(self.root().join("data/mesh/node.log"))
        {
            eprintln!("the log of {} ends:\n{}", self.netns, last_lines(&String::from_utf8_lossy(&log), LOG_LINES));
        }
        // Remove the host's containers and kill its processes before deleting the namespace.
        if self.shoal.exists() && self.root().join("data").exists() {
            let list = self.cmd(&self.shoal).args(["ps", "-aq", "--no-trunc"]).attempt().ok();
            let list = list.filter(|list| list.status.success()).map(|list| list.stdout).unwrap_or_default();
            let ids: Vec<&str> = list.split_whitespace().collect();
            if !ids.is_empty() {
                let _ = self.cmd(&self.shoal).args(["rm", "-f", "-v"]).args(ids).attempt();
            }
        }
        let pids = Cmd::new("ip").args(["netns", "pids", &self.netns]).attempt();
        let pids = pids.map(|out| out.stdout).unwrap_or_default();
        let pids = pids.split_whitespace().filter_map(|pid| pid.parse().ok()).map(nix::unistd::Pid::from_raw);
        kill_all(&pids.collect::<Vec<_>>());
        let _ = Cmd::new("ip").args(["netns", "del", &self.netns]).attempt();
        remove_project_cgroups(self.root());
    }
}

/// Removes the parent cgroups that a killed node has left. The engine names them after the FNV-1a
/// hash of its run directory.
pub(crate) fn remove_project_cgroups(root: &Path) {
    fn folders(parent: &Path) -> Vec<PathBuf> {
        let paths = std::fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.is_dir()).collect()
    }
    fn remove(cgroup: &Path) {
        for child in folders(cgroup) {
            remove(&child);
        }
        let _ = std::fs::remove_dir(cgroup);
    }
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = root.join("run").as_os_str().as_encoded_bytes().iter().fold(0xcbf2_9ce4_8422_2325, step);
    let top = Path::new("/sys/fs/cgroup");
    for hierarchy in folders(top).into_iter().chain([top.to_owned()]) {
        remove(&hierarchy.join(format!("shoal/{hash:016x}-projects")));
    }
}

/// nftables rules of a typical home router: masquerade outgoing traffic and drop unsolicited
/// incoming traffic.
const ROUTER: &str = "
    table ip nat {
        chain outward {
            type nat hook postrouting priority 100;
            oifname \"eth0\" masquerade;
        }
    }
    table ip filter {
        chain passing {
            type filter hook forward priority 0; policy drop;
            iifname \"in0\" accept;
            ct state established,related accept;
        }
        chain own {
            type filter hook input priority 0; policy accept;
            iifname \"eth0\" ct state established,related accept;
            iifname \"eth0\" drop;
        }
    }
";

/// A NAT router between a [`Lan`] and one host.
#[derive(Debug)]
pub struct Nat {
    pub router: Host,
    /// The router's address on the LAN.
    pub outer_address: Ipv4Addr,
    /// The private address of the host.
    pub inner_address: Ipv4Addr,
}

/// A simulated switch for one /24 subnet, implemented as a bridge in its own network namespace.
#[derive(Debug)]
pub struct Lan {
    switch: Host,
    subnet: [u8; 3],
    plugged: AtomicU32,
}

impl Lan {
    /// Creates a switch for 10.`a`.`b`.0/24.
    pub fn new(a: u8, b: u8) -> Self {
        let switch = Host::new("lan");
        let _ = switch.cmd("ip").args(["link", "add", "br0", "type", "bridge"]).ok();
        let _ = switch.cmd("ip").args(["link", "set", "br0", "up"]).ok();
        Self { switch, subnet: [10, a, b], plugged: AtomicU32::new(0) }
    }

    /// Connects `host` to this switch through a veth interface named `eth0`, and returns the host's
    /// IP address.
    ///
    /// # Panics
    /// Panics if the subnet is full or the link cannot be created.
    pub fn plug(&self, host: &Host) -> Ipv4Addr {
        let number = self.plugged.fetch_add(1, Ordering::Relaxed) + 1;
        let last = u8::try_from(number).expect("a test plugs fewer than 255 hosts into one switch");
        let address = Ipv4Addr::new(self.subnet[0], self.subnet[1], self.subnet[2], last);
        let port = format!("p{number}");
        let _ = self
            .switch
            .cmd("ip")
            .args(["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &host.netns])
            .ok();
        let _ = self.switch.cmd("ip").args(["link", "set", &port, "master", "br0", "up"]).ok();
        let _ = host.cmd("ip").args(["addr", "add", &format!("{address}/24"), "dev", "eth0"]).ok();
        let _ = host.cmd("ip").args(["link", "set", "eth0", "up"]).ok();
        address
    }

    /// Connects `host` to this switch through a new router, in the subnet 192.168.`subnet`.0/24.
    pub fn plug_behind_nat(&self, host: &Host, subnet: u8) -> Nat {
        let router = Host::new("router");
        let outer_address = self.plug(&router);
        let [gateway, inner_address] = [1, 2].map(|last| Ipv4Addr::new(192, 168, subnet, last));
        let ip = |host: &Host, commands: String| host.cmd("ip").args(["-batch", "-"]).input(commands).ok();
        let cable = format!("link add in0 type veth peer name eth0 netns {}", host.netns);
        ip(&router, format!("{cable}\naddr add {gateway}/24 dev in0\nlink set in0 up"));
        ip(host, format!("addr add {inner_address}/24 dev eth0\nlink set eth0 up\nroute add default via {gateway}"));
        let _ = router.cmd("sysctl").args(["-qw", "net.ipv4.ip_forward=1"]).ok();
        let _ = router.cmd("nft").args(["-f", "-"]).input(ROUTER).ok();
        Nat { router, outer_address, inner_address }
    }

    /// Sets a host's switch port up or down. Hosts are numbered from 1 in the order they were
    /// plugged in.
    pub fn cable(&self, number: u32, up: bool) {
        let state = if up { "up" } else { "down" };
        let _ = self.switch.cmd("ip").args(["link", "set", &format!("p{number}"), state]).ok();
    }

    /// Returns the switch's namespace, where tests can add rules that drop packets.
    pub fn switch(&self) -> &Host {
        &self.switch
    }
}
