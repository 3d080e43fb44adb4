//! The test bed of the mesh and network benchmarks: one network namespace and node per host, joined
//! by a router or a bridge.
//!
//! It collects resource usage and timestamped events. Dropping it kills its processes and removes
//! its namespaces.

use crate::shell::{Result, bin_dir, output};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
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
}

/// The simulated hosts and the router namespace (`switch`) that connects them.
#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) nodes: Vec<Node>,
    pub(super) switch: String,
    pub(crate) folder: PathBuf,
}

/// Polls `done` until it returns true or `within` has passed. Returns false on timeout.
pub(super) fn until(within: Duration, mut done: impl FnMut() -> bool) -> bool {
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
    pub(super) fn new(count: usize) -> Result<Self> {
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
        let shoal = bin_dir().join("shoal");
        if !shoal.exists() {
            return Err(format!("{} is not built; run: cargo xtask build", shoal.display()));
        }
        let pid = std::process::id();
        let folder = std::env::temp_dir().join(format!("shoal-bench-mesh-{pid}"));
        let mut rig = Self { nodes: Vec::new(), switch: format!("bm{pid}-s"), folder };
        std::fs::create_dir_all(&rig.folder).map_err(|error| format!("{}: {error}", rig.folder.display()))?;
        rig.clean_when_broken_off(count)?;
        let switch = rig.switch.clone();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link set lo up"))?;
        for number in 1..=count {
            let netns = host(pid, number);
            let address = format!("10.77.0.{number}");
            ip(&format!("netns add {netns}"))?;
            let root = rig.folder.join(number.to_string());
            rig.nodes.push(Node { netns: netns.clone(), address, name: format!("n{number}"), root });
            ip(&format!("-n {switch} link add p{number} type veth peer name eth0 netns {netns}"))?;
            ip(&format!("-n {switch} link set p{number} up"))?;
            ip(&format!("-n {netns} link set lo up"))?;
            ip(&format!("-n {netns} link set eth0 up"))?;
        }
        Ok(rig)
    }

    /// Cuts the power of the host with the index `at`. The link goes first, so that no other host
    /// hears of closed sockets.
    pub(crate) fn power_off(&self, at: usize) -> Result<()> {
        ip(&format!("-n {} link set p{} down", self.switch, at + 1))?;
        end(&self.nodes[at].netns);
        Ok(())
    }

    /// Arranges for cleanup on SIGINT, SIGTERM and SIGHUP.
    fn clean_when_broken_off(&self, count: usize) -> Result<()> {
        let mut signals = SigSet::empty();
        [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().for_each(|signal| signals.add(signal));
        // Block the termination signals in this thread, and thereby in all threads spawned later.
        // Only the cleanup thread below then receives them, through `sigwait`.
        signals.thread_block().map_err(|error| format!("block signals: {error}"))?;
        let pid = std::process::id();
        let switch = self.switch.clone();
        let folder = self.folder.clone();
        #[expect(clippy::disallowed_methods, reason = "main is in the middle of a measurement and would go on")]
        std::thread::spawn(move || {
            if signals.wait().is_ok() {
                let hosts: Vec<String> = (1..=count).map(|number| host(pid, number)).collect();
                remove(hosts.iter().chain([&switch]), &folder);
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
        remove(self.nodes.iter().map(|node| &node.netns).chain([&self.switch]), &self.folder);
    }
}

/// Returns the name of a host's network namespace.
fn host(pid: u32, number: usize) -> String {
    format!("bm{pid}-{number}")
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
/// such children, and have namespaces of their own.
fn end(netns: &str) {
    let inside = pids(netns);
    let parents: Vec<String> = inside.iter().map(i32::to_string).collect();
    let children = output("pgrep", &["--parent", &parents.join(",")]).unwrap_or_default();
    for pid in inside.into_iter().chain(children.lines().filter_map(|pid| pid.parse().ok())) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    until(Duration::from_secs(5), || pids(netns).is_empty());
}

fn remove<'a>(namespaces: impl Iterator<Item = &'a String>, folder: &Path) {
    for netns in namespaces {
        end(netns);
        let _ = output("ip", &["netns", "del", netns]);
    }
    let _ = std::fs::remove_dir_all(folder);
}

impl Node {
    /// Returns a command that runs in this host's network namespace.
    pub(crate) fn inside(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.netns)).arg("--").arg(program);
        command.env("SHOAL_ROOT", &self.root).stdin(Stdio::null());
        command
    }

    /// Runs `shoal` on this host and returns its stdout.
    pub(crate) fn shoal(&self, args: &[&str]) -> Result<String> {
        let out = self.inside(bin_dir().join("shoal")).args(args).output().map_err(|error| error.to_string())?;
        if !out.status.success() {
            return Err(format!("{} {}: {}", self.name, args.join(" "), String::from_utf8_lossy(&out.stderr).trim()));
        }
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// Returns the command that starts the node.
    pub(crate) fn up_command(&self, token: Option<&str>) -> Command {
        let mut command = self.inside(bin_dir().join("shoal"));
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
    pub(super) fn up_at(&self, token: Option<&str>, site: Option<&str>) -> Result<()> {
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
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.agent() {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    fn socket(&self) -> PathBuf {
        self.root.join("run/node.sock")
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

    pub(super) fn json(&self, path: &str) -> Option<Value> {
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
    pub(super) fn id(&self) -> Result<String> {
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
            cost.repair_bytes = status["counters"]["bytes_sent/shoal/repair/1"].as_u64().unwrap_or(0);
        }
        cost
    }
}

/// The index of the reporting node and the text of an event.
type Event = (usize, String);

/// The events received from all nodes, with their arrival times.
#[derive(Debug, Default, Clone)]
pub(super) struct Events(Arc<Mutex<Vec<(Event, Instant)>>>);

impl Events {
    /// Subscribes to a node's events and returns once the stream is open.
    pub(super) fn add(&self, rig: &Rig, at: usize, path: &str, read: fn(&Value) -> Option<String>) -> Result<()> {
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
    pub(super) fn words(&self, fits: impl Fn(&Event) -> bool) -> Vec<String> {
        let all = self.0.lock().expect("no reader panics");
        all.iter().filter(|(event, _)| fits(event)).map(|(event, _)| event.1.clone()).collect()
    }

    /// Discards all recorded events.
    pub(super) fn forget(&self) {
        self.0.lock().expect("no reader panics").clear();
    }
}
