//! Measures TCP throughput with iperf3, through `shoal-tunnel` and through wireguard-go.
//!
//! shoal's traffic runs between containers on two hosts, so it also crosses their veth pairs, the
//! bridges and the firewalls. wireguard-go's runs directly between two other hosts of the LAN. The
//! tunnels take turns on all CPUs, and a figure is the median of the rounds.

use super::lan::{Lan, Process, busy_seconds, output};
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, ip, pids};
use crate::bench::observe::rig::{debian, median, read, wait_for};
use crate::shell::{self, Result};
use serde_json::Value;
use std::process::{Command, Stdio};

const ROUNDS: usize = 9;
const TURN_SECONDS: &str = "3";
const STREAMS: [&str; 2] = ["1", "4"];
/// The most time for a GB, as a share of wireguard-go's. It stands for 1.2 times the throughput.
const TIME_GOAL: f64 = 0.833;
/// The MTU of shoal's tunnel. wireguard-go's default of 1,420 would cost it more packets.
const MTU: u32 = 1440;

/// A tunnel between an iperf3 client and its server.
struct Tunnel {
    /// The paths of the network namespaces of the client and of the server.
    namespaces: [String; 2],
    server_address: String,
    /// The two processes that encrypt.
    pids: [i32; 2],
}

/// The cost of one GB in one turn, in seconds.
struct Turn {
    elapsed: f64,
    machine_cpu: f64,
    tunnel_cpu: f64,
}

pub(super) fn run(is_quick: bool, figures: &mut Figures) -> Result<()> {
    debian("iperf3", "iperf3")?;
    debian("wg", "wireguard-tools")?;
    let lan = Lan::new(2)?;
    let (theirs, _daemons) = wireguard_go(&lan, [&lan.rig.nodes[2], &lan.rig.nodes[3]])?;
    let tunnels = [shoal(&lan, [&lan.rig.nodes[0], &lan.rig.nodes[1]])?, theirs];
    let _servers = [tunnels[0].start_server()?, tunnels[1].start_server()?];
    for streams in STREAMS {
        let mut turns = [Vec::new(), Vec::new()];
        for round in 0..if is_quick { 1 } else { ROUNDS } {
            for at in [round % 2, 1 - round % 2] {
                turns[at].push(tunnels[at].turn(streams)?);
            }
        }
        let mut report = |name: &str, unit, value: fn(&Turn) -> f64, goal| {
            let [ours, theirs] = turns.each_ref().map(|turns| median(&turns.iter().map(value).collect::<Vec<_>>()));
            figures.ratio(&format!("streams-{streams}/{name}"), unit, ours, "wireguard-go", theirs, goal);
        };
        report("throughput", "Gbit/s", |turn| 8.0 / turn.elapsed, None);
        report("time-per-gb", "s", |turn| turn.elapsed, Some(TIME_GOAL));
        report("machine-cpu-per-gb", "s", |turn| turn.machine_cpu, Some(1.0));
        report("tunnel-cpu-per-gb", "s", |turn| turn.tunnel_cpu, Some(1.0));
    }
    Ok(())
}

/// Starts a container on each of two nodes.
fn shoal(lan: &Lan, nodes: [&Node; 2]) -> Result<Tunnel> {
    let start = |node: &Node| -> Result<String> {
        lan.serve(node, &[])?;
        let id = node.shoal(&["ps", "-q"])?;
        Ok(format!("/proc/{}/ns/net", node.shoal(&["inspect", "-f", "{{.State.Pid}}", id.trim()])?.trim()))
    };
    let namespaces = [start(nodes[0])?, start(nodes[1])?];
    let addresses = output(inside(&namespaces[1], "ip").args(["-4", "-brief", "addr", "show", "eth0"]))?;
    let address = addresses.split_whitespace().nth(2).and_then(|subnet| subnet.split('/').next());
    let server_address = address.ok_or("the container has no address")?.to_owned();
    let [first, second] = nodes.map(|node| find(node, "shoal-tunnel"));
    Ok(Tunnel { namespaces, server_address, pids: [first?, second?] })
}

/// Joins two hosts with wireguard-go. The tunnel ends when the returned processes are dropped.
fn wireguard_go(lan: &Lan, nodes: [&Node; 2]) -> Result<(Tunnel, Vec<Process>)> {
    let program = crate::clients::wireguard_go()?;
    let version = output(Command::new(&program).arg("--version"))?;
    println!("version {}", version.lines().next().unwrap_or_default());
    // A killed wireguard-go leaves its control socket behind.
    shell::output("mount", &["--mkdir", "-t", "tmpfs", "tmpfs", "/run/wireguard"])?;
    let key = |node: &Node| lan.write(&format!("{}.key", node.name), &shell::output("wg", &["genkey"])?);
    let keys = [key(nodes[0])?, key(nodes[1])?];
    let addresses = ["10.76.0.1", "10.76.0.2"];
    let mut daemons = Vec::new();
    for (own, peer) in [(0, 1), (1, 0)] {
        let node = nodes[own];
        let device = format!("wg{own}");
        daemons.push(Process::start(node.inside(&program).args(["-f", &device]), Stdio::null())?);
        let public = shell::output("sh", &["-c", "wg pubkey < \"$0\"", &keys[peer]])?;
        let mut set = node.inside("wg");
        set.args(["set", &device, "private-key", &keys[own], "listen-port", "51820", "peer", public.trim()]);
        set.args(["endpoint", &format!("{}:51820", nodes[peer].address), "allowed-ips", addresses[peer]]);
        wait_for("wireguard-go", || output(&mut set))?;
        ip(&format!("-n {} addr add {}/24 dev {device}", node.netns, addresses[own]))?;
        ip(&format!("-n {} link set {device} mtu {MTU} up", node.netns))?;
    }
    let namespaces = nodes.map(|node| format!("/run/netns/{}", node.netns));
    let [first, second] = nodes.map(|node| find(node, "wireguard-go"));
    Ok((Tunnel { namespaces, server_address: addresses[1].to_owned(), pids: [first?, second?] }, daemons))
}

impl Tunnel {
    /// Starts the server, and warms the tunnel up with one turn.
    fn start_server(&self) -> Result<Process> {
        let server = Process::start(inside(&self.namespaces[1], "iperf3").arg("--server"), Stdio::null())?;
        wait_for("traffic through the tunnel", || self.turn("1"))?;
        Ok(server)
    }

    fn turn(&self, streams: &str) -> Result<Turn> {
        let mut client = inside(&self.namespaces[0], "iperf3");
        client.args(["--client", &self.server_address, "--time", TURN_SECONDS, "--parallel", streams]);
        client.args(["--json", "--connect-timeout", "3000"]);
        let machine = busy_seconds()?;
        let tunnel = self.cpu_seconds()?;
        let text = output(&mut client)?;
        let machine = busy_seconds()? - machine;
        let tunnel = self.cpu_seconds()? - tunnel;
        let report: Value = serde_json::from_str(&text).unwrap_or_default();
        let received = |field: &str| {
            let value = report["end"]["sum_received"][field].as_f64().filter(|value| *value > 0.0);
            value.ok_or_else(|| format!("iperf3 received nothing: {}", report["error"]))
        };
        let gb = received("bytes")? / 1e9;
        Ok(Turn { elapsed: received("seconds")? / gb, machine_cpu: machine / gb, tunnel_cpu: tunnel / gb })
    }

    /// Returns the user and system time of both processes. The kernel counts it in ticks of 10 ms.
    fn cpu_seconds(&self) -> Result<f64> {
        let seconds = |pid| {
            let stat = read(&format!("/proc/{pid}/stat"))?;
            let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
            Ok(fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0)
        };
        self.pids.iter().map(seconds).sum()
    }
}

/// Returns a command that runs in the network namespace at the path `namespace`.
fn inside(namespace: &str, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args([&format!("--net={namespace}"), "--", program]).stdin(Stdio::null());
    command
}

/// Waits for the process called `name` on a host.
fn find(node: &Node, name: &str) -> Result<i32> {
    let has_name = |pid: &i32| read(&format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim() == name);
    wait_for(name, || pids(&node.netns).into_iter().find(has_name).ok_or_else(|| format!("{} has none", node.name)))
}
