//! The test bed of the mesh, network and services benchmarks: one network namespace and node per
//! host, joined by a router or a bridge.
//!
//! It collects resource usage and timestamped events. Dropping it kills its processes and removes
//! its namespaces.

use crate::shell::{Result, bin_dir, output};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The port on which nodes listen.
pub(super) const PORT: u16 = 4_700;
/// Number of sites in the WAN scenario.
pub(super) const SITES: usize = 5;
/// The router's IP address, which every host uses as its default gateway.
const GATEWAY: &str = "169.254.77.1";

/// A node's resource usage since it started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Cost {
    pub(super) cpu_us: u64,
    pub(super) resident_bytes: u64,
    pub(super) wire_bytes: u64,
    pub(super) wire_packets: u64,
    pub(super) frames: u64,
    /// Bytes sent by the repair (anti-entropy) protocol, which resynchronizes the replicated table
    /// between nodes.
    pub(super) repair_bytes: u64,
}

/// A simulated host: a network namespace that runs one shoal node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) netns: String,
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) root: PathBuf,
    /// The program that [`Self::shoal`] and [`Self::up_command`] run.
    pub(crate) program: PathBuf,
    /// The process that holds the host's mount namespace, after [`Self::unshare_mounts`].
    mount_holder: Option<u32>,
}

/// The simulated hosts and the router namespace (`switch`) that connects them.
#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) nodes: Vec<Node>,
    pub(crate) switch: String,
    pub(crate) folder: PathBuf,
}

/// Polls `done` until it returns true or `within` has passed. Returns false on timeout.
pub(crate) fn until(within: Duration, mut done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + within;
    loop {
        if done() {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Rig {
    /// Creates the router and the hosts.
    pub(crate) fn new(count: usize) -> Result<Self> {
        let rig = Self::unaddressed(count)?;
        let switch = &rig.switch;
        // Connect the hosts through a router instead of a bridge. On a bridge, 50 hosts would need
        // 2,450 ARP entries, but the kernel allows only 1,024 across all namespaces (`gc_thresh3`).
        output("ip", &["netns", "exec", switch, "sysctl", "-qw", "net.ipv4.ip_forward=1"])?;
        for (number, Node { netns, address, .. }) in (1..).zip(&rig.nodes) {
            ip(&format!("-n {switch} addr add {GATEWAY}/32 dev p{number}"))?;
            ip(&format!("-n {switch} route add {address}/32 dev p{number}"))?;
            ip(&format!("-n {netns} addr add {address}/32 dev eth0"))?;
            ip(&format!("-n {netns} route add {GATEWAY}/32 dev eth0"))?;
            ip(&format!("-n {netns} route add default via {GATEWAY}"))?;
        }
        Ok(rig)
    }

    /// Creates hosts that share the subnet 10.77.0.0/24 on a bridge.
    pub(crate) fn on_lan(count: usize) -> Result<Self> {
        let rig = Self::unaddressed(count)?;
        let switch = &rig.switch;
        ip(&format!("-n {switch} link add br0 up type bridge"))?;
        for (number, Node { netns, address, .. }) in (1..).zip(&rig.nodes) {
            ip(&format!("-n {switch} link set p{number} master br0"))?;
            ip(&format!("-n {netns} addr add {address}/24 dev eth0"))?;
        }
        Ok(rig)
    }

    /// Creates the namespaces, and a veth pair from each host to `switch`.
    fn unaddressed(count: usize) -> Result<Self> {
        let shoal = std::path::absolute(bin_dir().join("shoal")).map_err(|error| error.to_string())?;
        if !shoal.exists() {
            return Err(format!("{} is not built; run: cargo xtask build", shoal.display()));
        }
        let pid = std::process::id();
        let folder = std::env::temp_dir().join(format!("shoal-bench-mesh-{pid}"));
        let mut rig = Self { nodes: Vec::new(), switch: format!("{}s", prefix()), folder };
        std::fs::create_dir_all(&rig.folder).map_err(|error| format!("{}: {error}", rig.folder.display()))?;
        rig.clean_when_broken_off()?;
        let switch = rig.switch.clone();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link set lo up"))?;
        for number in 1..=count {
            let netns = format!("{}{number}", prefix());
            let address = format!("10.77.0.{number}");
            ip(&format!("netns add {netns}"))?;
            let root = rig.folder.join(number.to_string());
            let name = format!("n{number}");
            rig.nodes.push(Node {
                netns: netns.clone(),
                address,
                name,
                root,
                program: shoal.clone(),
                mount_holder: None,
            });
            ip(&format!("-n {switch} link add p{number} type veth peer name eth0 netns {netns}"))?;
            ip(&format!("-n {switch} link set p{number} up"))?;
            ip(&format!("-n {netns} link set lo up"))?;
            ip(&format!("-n {netns} link set eth0 up"))?;
        }
        Ok(rig)
    }

    /// Limits the link of the host with the index `at` in each direction, in the units of `tc`.
    pub(crate) fn limit(&self, at: usize, rate: &str, burst: &str) -> Result<()> {
        for (netns, device) in [(&self.nodes[at].netns, "eth0".to_owned()), (&self.switch, format!("p{}", at + 1))] {
            let line = format!("-n {netns} qdisc add dev {device} root tbf rate {rate} burst {burst} latency 100ms");
            output("tc", &Vec::from_iter(line.split(' ')))?;
        }
        Ok(())
    }

    /// Delays the packets of the first host of a LAN by `ms` in each direction. Not every kernel
    /// has netem, and a proxy would hide the slow start of TCP.
    pub(crate) fn delay_first(&self, ms: u32) -> Result<()> {
        output("sh", &["-c", "command -v wirefilter || apt-get install -qq vde-switch vde-wirefilter"])?;
        let script = r#"ip link add br1 up type bridge && ip link set p1 master br1 &&
            for tap in 0 1; do ip tuntap add tap$tap mode tap && ip link set tap$tap up master br$tap; done &&
            vde_switch --daemon --hub --tap tap1 --sock "$0/vde" &&
            setsid -f sh -c "sleep infinity | wirefilter -v $0/vde:tap://tap0 -d $1" </dev/null >/dev/null 2>&1"#;
        let folder = self.folder.to_string_lossy();
        output("ip", &["netns", "exec", &self.switch, "sh", "-c", script, &folder, &ms.to_string()]).map(drop)
    }

    /// Cuts the power of the hosts with these indexes. The links go first, so that no other host
    /// hears of closed sockets.
    pub(crate) fn power_off(&self, hosts: &[usize]) -> Result<()> {
        hosts.iter().try_for_each(|at| ip(&format!("-n {} link set p{} down", self.switch, at + 1)).map(drop))?;
        hosts.iter().for_each(|at| end(&self.nodes[*at].netns));
        Ok(())
    }

    /// Arranges for cleanup on SIGINT, SIGTERM and SIGHUP.
    fn clean_when_broken_off(&self) -> Result<()> {
        let mut signals = SigSet::empty();
        [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().for_each(|signal| signals.add(signal));
        // Block the termination signals in this thread, and thereby in all threads spawned later.
        // Only the cleanup thread below then receives them, through `sigwait`.
        signals.thread_block().map_err(|error| format!("block signals: {error}"))?;
        let folder = self.folder.clone();
        #[expect(clippy::disallowed_methods, reason = "main is in the middle of a measurement and would go on")]
        std::thread::spawn(move || {
            if signals.wait().is_ok() {
                remove(&folder);
                std::process::exit(130);
            }
        });
        Ok(())
    }

    /// Kills every node.
    pub(super) fn end_nodes(&self) {
        for node in &self.nodes {
            end(&node.netns);
        }
    }

    /// Subscribes to the server-sent events of every node. `read` extracts the text to record from
    /// each event.
    pub(super) fn listen(&self, path: &str, read: fn(&Value) -> Option<String>) -> Result<Events> {
        let events = Events::default();
        for at in 0..self.nodes.len() {
            events.add(self, at, path, read)?;
        }
        Ok(events)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        remove(&self.folder);
    }
}

/// Returns the start of the names of this process's network namespaces.
fn prefix() -> String {
    format!("bm{}-", std::process::id())
}

/// Runs `ip` with the words of `line`, and returns its output.
pub(crate) fn ip(line: &str) -> Result<String> {
    output("ip", &line.split(' ').collect::<Vec<_>>())
}

/// Returns the processes in a network namespace.
pub(crate) fn pids(netns: &str) -> Vec<i32> {
    let text = output("ip", &["netns", "pids", netns]).unwrap_or_default();
    text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Kills all processes in one of the benchmark's namespaces, and their children. Containers are
/// such children, and have namespaces of their own. Their cgroups are removed.
fn end(netns: &str) {
    let mut cgroups = BTreeSet::new();
    until(Duration::from_secs(30), || {
        let inside = pids(netns);
        let parents: Vec<String> = inside.iter().map(i32::to_string).collect();
        let children = output("pgrep", &["--parent", &parents.join(",")]).unwrap_or_default();
        for pid in inside.into_iter().chain(children.lines().filter_map(|pid| pid.parse().ok())) {
            cgroups.extend(cgroups_of(&pid.to_string()));
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        parents.is_empty()
    });
    let mut cgroups = &cgroups - &cgroups_of("self");
    until(Duration::from_secs(5), || {
        cgroups.retain(|path| std::fs::remove_dir(path).is_err() && path.exists());
        cgroups.is_empty()
    });
}

/// Returns the directories of a process's cgroups, except for the roots of the hierarchies.
fn cgroups_of(process: &str) -> BTreeSet<PathBuf> {
    let mount = Path::new("/sys/fs/cgroup");
    let directory = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let is_hybrid = controllers.is_empty() && mount.join("unified").exists();
        let hierarchy = if is_hybrid { "unified" } else { controllers.trim_start_matches("name=") };
        (!path.is_empty()).then(|| mount.join(hierarchy).join(path))
    };
    let text = std::fs::read_to_string(format!("/proc/{process}/cgroup")).unwrap_or_default();
    text.lines().filter_map(directory).collect()
}

/// Removes this process's network namespaces with their processes, and `folder`.
fn remove(folder: &Path) {
    let list = ip("netns list").unwrap_or_default();
    for netns in list.split_whitespace().filter(|name| name.starts_with(&prefix())) {
        end(netns);
        let _ = output("ip", &["netns", "del", netns]);
    }
    let _ = std::fs::remove_dir_all(folder);
}

impl Node {
    /// Gives this host a mount table of its own, with a tmpfs on `/run` and on shoal's run
    /// directory. All its mounts then end with its processes.
    pub(crate) fn unshare_mounts(&mut self) -> Result<()> {
        let script = r#"mount -t tmpfs tmpfs /run && mount --mkdir -t tmpfs tmpfs "$0/run" || exit
            sleep infinity >/dev/null 2>&1 & echo $!"#;
        let failed = |cause: String| format!("failed to unshare the mounts of {}: {cause}", self.name);
        let out = self.inside("unshare").args(["--mount", "sh", "-c", script]).arg(&self.root).output();
        let out = out.map_err(|error| failed(error.to_string()))?;
        let pid = String::from_utf8_lossy(&out.stdout).trim().parse();
        self.mount_holder = Some(pid.map_err(|_| failed(String::from_utf8_lossy(&out.stderr).into_owned()))?);
        Ok(())
    }

    /// Returns the path under which this process sees the host's root directory with its mounts.
    pub(crate) fn visible_root(&self) -> String {
        let view = self.mount_holder.map(|pid| format!("/proc/{pid}/root"));
        format!("{}{}", view.unwrap_or_default(), self.root.display())
    }

    /// Moves the calling thread to this host's network namespace.
    pub(crate) fn enter(&self) -> Result<()> {
        let path = format!("/run/netns/{}", self.netns);
        let enter = std::fs::File::open(&path).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
        enter.map_err(|error| format!("failed to enter {path}: {error}"))
    }

    /// Returns a command that runs in this host's namespaces.
    pub(crate) fn inside(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(self.mount_holder.map(|pid| format!("--mount=/proc/{pid}/ns/mnt")));
        command.arg(format!("--net=/run/netns/{}", self.netns)).arg("--").arg(program);
        // Contexts are stored outside the root, and must not replace those of the user.
        command.env("XDG_CONFIG_HOME", self.root.join("user"));
        command.env("SHOAL_ROOT", &self.root).stdin(Stdio::null());
        command
    }

    /// Runs `shoal` on this host and returns its stdout.
    pub(crate) fn shoal(&self, args: &[&str]) -> Result<String> {
        let out = self.inside(&self.program).args(args).output().map_err(|error| error.to_string())?;
        if !out.status.success() {
            return Err(format!("{} {}: {}", self.name, args.join(" "), String::from_utf8_lossy(&out.stderr).trim()));
        }
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// Returns the command that starts the node.
    pub(crate) fn up_command(&self, token: Option<&str>) -> Command {
        let mut command = self.inside(&self.program);
        let listen = format!("{}:{PORT}", self.address);
        command.args(["mesh", "up", "--detach", "--name", &self.name, "--listen", &listen]);
        command.args(["--cpus", "1", "--memory", "256m"]);
        if let Some(token) = token {
            command.args(["--join", token]);
        }
        command.stdout(Stdio::null());
        command
    }

    pub(super) fn up(&self, token: Option<&str>) -> Result<()> {
        self.up_at(token, None)
    }

    /// Starts the node, optionally in the given site.
    pub(crate) fn up_at(&self, token: Option<&str>, site: Option<&str>) -> Result<()> {
        let mut command = self.up_command(token);
        command.args(site.iter().flat_map(|site| ["--site", site]));
        let status = command.status().map_err(|error| error.to_string())?;
        if status.success() { Ok(()) } else { Err(format!("{} did not start", self.name)) }
    }

    fn agent(&self) -> Option<i32> {
        pids(&self.netns).into_iter().find(|pid| {
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains("--detached")
        })
    }

    /// Kills the node's process.
    pub(super) fn kill(&self) -> Result<()> {
        let pid = self.agent().ok_or_else(|| format!("{} does not run", self.name))?;
        kill(Pid::from_raw(pid), Signal::SIGKILL).map_err(|error| error.to_string())
    }

    /// Sends the node's process a signal, if it runs.
    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.agent() {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    fn socket(&self) -> PathBuf {
        Path::new(&self.visible_root()).join("run/node.sock")
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Result<UnixStream> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.name);
        let mut stream = UnixStream::connect(self.socket()).map_err(failed)?;
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(head.as_bytes()).map_err(failed)?;
        Ok(stream)
    }

    fn get(&self, path: &str) -> Result<String> {
        let mut stream = self.request("GET", path, "")?;
        stream.set_read_timeout(Some(Duration::from_secs(20))).map_err(|error| error.to_string())?;
        let mut text = String::new();
        stream.read_to_string(&mut text).map_err(|error| error.to_string())?;
        text.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).ok_or_else(|| "no answer".to_owned())
    }

    /// Writes a key through this node without waiting for the response.
    pub(super) fn put(&self, key: &str) -> Result<()> {
        let mut stream = self.request("PUT", &format!("/v1/kv/{key}"), "value")?;
        std::thread::spawn(move || {
            // Read the response in the background. Closing the connection before it arrives could
            // cancel the write.
            let _ = stream.read_to_string(&mut String::new());
        });
        Ok(())
    }

    /// Writes a key and waits for the answer.
    pub(super) fn put_now(&self, key: &str, value: &str) -> Result<()> {
        let mut stream = self.request("PUT", &format!("/v1/kv/{key}"), value)?;
        stream.read_to_string(&mut String::new()).map(drop).map_err(|error| error.to_string())
    }

    /// Sends a `POST` request to the node's API and returns the HTTP status line.
    pub(super) fn post(&self, path: &str, body: &str) -> Result<String> {
        let mut text = String::new();
        self.request("POST", path, body)?.read_to_string(&mut text).map_err(|error| error.to_string())?;
        Ok(text.lines().next().unwrap_or_default().to_owned())
    }

    /// Returns the hash of all replicated data on this node. Nodes that have the same data return
    /// the same hash.
    pub(super) fn root(&self) -> Option<String> {
        Some(self.json("/v1/status")?["root"].as_str()?.to_owned())
    }

    /// Returns a counter from the node's status.
    pub(super) fn counter(&self, name: &str) -> u64 {
        self.json("/v1/status").and_then(|status| status["counters"][name].as_u64()).unwrap_or(0)
    }

    pub(crate) fn json(&self, path: &str) -> Option<Value> {
        serde_json::from_str(&self.get(path).ok()?).ok()
    }

    /// Counts the entries of the API list at `path` whose `field` is not empty.
    pub(super) fn count(&self, path: &str, field: &str) -> usize {
        let list = self.json(path).unwrap_or_default();
        let full = |entry: &&Value| entry[field].as_str().is_some_and(|text| !text.is_empty());
        list.as_array().map_or(0, |list| list.iter().filter(full).count())
    }

    /// Returns the number of members that this node considers alive.
    pub(crate) fn alive(&self) -> Option<usize> {
        usize::try_from(self.json("/v1/status")?["alive"].as_u64()?).ok()
    }

    /// Returns this node's id.
    pub(crate) fn id(&self) -> Result<String> {
        let status = self.json("/v1/status").ok_or_else(|| format!("{} does not answer", self.name))?;
        Ok(status["id"].as_str().unwrap_or_default().to_owned())
    }

    /// Returns the node's resource usage so far.
    pub(super) fn cost(&self) -> Cost {
        let mut cost = Cost::default();
        if let Some(pid) = self.agent() {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
            let ticks = |at: usize| fields.get(at).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
            // Assume 100 clock ticks per second, as is usual on Linux.
            cost.cpu_us = (ticks(11) + ticks(12)) * 10_000;
            cost.resident_bytes = ticks(21) * 4_096;
        }
        let statistics = ["rx_bytes", "tx_bytes", "rx_packets", "tx_packets"]
            .map(|name| format!("/sys/class/net/eth0/statistics/{name}"));
        // Read the traffic counters through `ip netns exec`, which mounts a sysfs that shows the
        // interfaces of this node's network namespace.
        let read = Command::new("ip").args(["netns", "exec", &self.netns, "cat"]).args(statistics).output();
        let text = read.map(|out| String::from_utf8_lossy(&out.stdout).into_owned()).unwrap_or_default();
        let values: Vec<u64> = text.split_whitespace().filter_map(|value| value.parse().ok()).collect();
        if let [rx, tx, rx_packets, tx_packets] = values[..] {
            (cost.wire_bytes, cost.wire_packets) = (rx + tx, rx_packets + tx_packets);
        }
        if let Some(status) = self.json("/v1/status") {
            cost.frames = status["counters"]["frames_sent"].as_u64().unwrap_or(0);
            cost.repair_bytes = status["counters"]["bytes_sent/shoal/repair/2"].as_u64().unwrap_or(0);
        }
        cost
    }
}

/// The index of the reporting node and the text of an event.
type Event = (usize, String);

/// The events received from all nodes, with their arrival times.
#[derive(Debug, Default, Clone)]
pub(crate) struct Events(Arc<Mutex<Vec<(Event, Instant)>>>);

impl Events {
    /// Subscribes to a node's events and returns once the stream is open.
    pub(crate) fn add(&self, rig: &Rig, at: usize, path: &str, read: fn(&Value) -> Option<String>) -> Result<()> {
        let stream = rig.nodes[at].request("GET", path, "")?;
        let mut lines = BufReader::new(stream);
        let mut head = String::new();
        while lines.read_line(&mut head).map_err(|error| error.to_string())? > 0 && !head.ends_with("\r\n\r\n") {}
        let sink = Arc::clone(&self.0);
        std::thread::spawn(move || {
            let mut line = String::new();
            // Record the node's events until the stream closes, which happens when the node exits.
            while matches!(lines.read_line(&mut line), Ok(length) if length > 0) {
                if let Some(event) = line.strip_prefix("data: ").and_then(|text| serde_json::from_str(text.trim()).ok())
                    && let Some(event) = read(&event)
                {
                    sink.lock().expect("no reader panics").push(((at, event), Instant::now()));
                }
                line.clear();
            }
        });
        Ok(())
    }

    /// Waits until `wanted` nodes have reported a matching event. Returns the time of each node's
    /// first match.
    pub(super) fn until(
        &self,
        within: Duration,
        wanted: usize,
        fits: impl Fn(&Event) -> bool,
    ) -> BTreeMap<usize, Instant> {
        let arrivals = || {
            let mut first = BTreeMap::new();
            for (event, at) in self.0.lock().expect("no reader panics").iter().filter(|(event, _)| fits(event)) {
                first.entry(event.0).or_insert(*at);
            }
            first
        };
        until(within, || arrivals().len() >= wanted);
        arrivals()
    }

    /// Counts the matching events.
    pub(super) fn count(&self, fits: impl Fn(&Event) -> bool) -> u64 {
        self.0.lock().expect("no reader panics").iter().filter(|(event, _)| fits(event)).count() as u64
    }

    /// Returns the texts of the matching events.
    pub(crate) fn words(&self, fits: impl Fn(&Event) -> bool) -> Vec<String> {
        let all = self.0.lock().expect("no reader panics");
        all.iter().filter(|(event, _)| fits(event)).map(|(event, _)| event.1.clone()).collect()
    }

    /// Discards all recorded events.
    pub(super) fn forget(&self) {
        self.0.lock().expect("no reader panics").clear();
    }
}
