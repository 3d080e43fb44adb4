//! Sends every kind of traffic beside real neighbours, and in the networks of hosting providers.
//!
//! `matrix.sh` sets up each case, and describes the addresses.

use super::super::{PORT, await_transfers, ip, parse, serve, shoal};
use super::{DOCKER, FIREWALLD, Neighbour, PUBLISHED, REPAIRED_WITHIN, Site, UFW};
use crate::mesh::rig::{Mesh, PATIENCE, archive, ask, ask_udp};
use integration::{Host, binaries, eventually, soon};
use std::time::{Duration, Instant};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/mesh/networks/neighbours/matrix.sh");
const PUBLISHED_UDP: u16 = 8053;

/// The network between the nodes and their client.
struct Layout {
    /// The flags of `mesh up` on each node.
    flags: [&'static [&'static str]; 2],
    /// The addresses at which the client reaches the nodes.
    public: &'static [&'static str],
    floating: &'static [&'static str],
}

const LAN: Layout = Layout {
    flags: [&[], &[]],
    public: &["10.78.200.1", "10.78.200.2", "2001:db8::1", "2001:db8::2"],
    floating: &["10.78.200.50", "2001:db8::50"],
};

/// Runs commands that may call the functions of [`SCRIPT`].
fn script(host: &Host, commands: &str) {
    let functions = std::fs::read_to_string(SCRIPT).expect("the sources are readable");
    let shell = host.cmd("sh").env("FUNCTIONS", functions).env("BINARIES", binaries::folder());
    let shell = shell.env("TEST_PID", std::process::id().to_string());
    print!("{}", shell.args(["-ec", &format!("eval \"$FUNCTIONS\"; {commands}")]).deadline(10 * PATIENCE).ok());
}

/// A [`Site`] that also has a UDP port, an HTTP route, floating addresses and a world outside.
struct FullSite {
    site: Site,
    layout: Layout,
}

impl FullSite {
    /// Calls `before` on each node's host when it has its addresses, and then starts shoal.
    fn new(case: &str, layout: Layout, before: impl Fn(&Host)) -> Self {
        let _ = binaries::tool("dnsmasq", "dnsmasq-base");
        let host = || Host::new("node").with_private_files(&[archive().parent().expect("a folder")]);
        let mut mesh = Mesh::plugged(200, layout.flags.into_iter().map(|flags| (host(), flags)).collect());
        mesh.client = mesh.client.with_private_files(&[]);
        for node in &mesh.nodes {
            let peer = format!("public{} netns {}", node.plug, mesh.client.netns);
            ip(mesh.lan.switch(), &format!("link add eth1 netns {} type veth peer name {peer}", node.host.netns));
        }
        script(&mesh.client, &format!("prepare_client {case}"));
        for node in &mesh.nodes {
            script(&node.host, &format!("prepare_node {case} {}", node.plug));
            before(&node.host);
        }
        let (site, _) = Site::deploy(mesh.start());
        let first = &site.mesh.nodes[0];
        serve(first, "echo", &format!("--network app --constraint node.name==n1 -p {PUBLISHED_UDP}:{PORT}/udp"));
        shoal(first, &format!("route add / -s web:{PORT}")).ok();
        for address in layout.floating {
            shoal(first, &format!("address add {address}")).ok();
        }
        Self { site, layout }
    }

    fn on_nodes(&self, commands: &str) {
        self.site.on_each(|host| script(host, commands));
    }

    /// Returns the name of the first probe that fails.
    fn failing_probe(&self) -> Option<String> {
        let client = self.site.mesh.client.netns_path();
        for address in self.layout.public.iter().chain(self.layout.floating).copied().map(parse) {
            if let Some(port) = [PUBLISHED, 80].into_iter().find(|port| ask(&client, address, *port).is_none()) {
                return Some(format!("port {port} of {address}"));
            }
            if ask_udp(&client, address, PUBLISHED_UDP).is_none() {
                return Some(format!("UDP to {address}"));
            }
        }
        for container in [&self.site.web, &self.site.client] {
            let addresses = container.resolve("outside.example");
            if addresses.len() != 2 {
                return Some("an outside name".to_owned());
            }
            if let Some(address) = addresses.into_iter().find(|to| ask(&container.netns, *to, PORT).is_none()) {
                return Some(format!("outgoing traffic to {address}"));
            }
        }
        self.site.failing_probe()
    }

    fn passes(&self, after: &str, within: Duration) {
        let began = Instant::now();
        if soon(within, || self.failing_probe().is_none().then_some(())).is_none() {
            let probe = self.failing_probe();
            self.on_nodes("describe");
            panic!("after {after}, this probe fails: {probe:?}");
        }
        println!("all probes pass {:.1} s after {after}", began.elapsed().as_secs_f64());
        await_transfers([&self.site.web, &self.site.client], 256, |_| true);
    }
}

/// Starts a neighbour before and after shoal, and probes after its start and after its reload.
fn in_either_order(case: &str, start: impl Fn(&Host), reload: &str) {
    for is_first in [true, false] {
        println!("{case} starts {} shoal", if is_first { "before" } else { "after" });
        let full = if is_first { FullSite::new(case, LAN, &start) } else { FullSite::new(case, LAN, |_| {}) };
        if !is_first {
            full.site.on_each(&start);
        }
        full.on_nodes(&format!("open_ports {case}"));
        full.passes("the start", PATIENCE);
        full.on_nodes(reload);
        full.passes("the reload", REPAIRED_WITHIN);
        full.on_nodes(&format!("check {case}"));
        full.passes("the check", REPAIRED_WITHIN);
    }
}

fn beside_firewall(case: &str, neighbour: &Neighbour) {
    in_either_order(case, neighbour.start, neighbour.reload);
}

fn beside(case: &str) {
    in_either_order(case, |host| script(host, &format!("{case}_start")), &format!("{case}_reload"));
}

fn in_network(case: &str, layout: Layout) {
    let full = FullSite::new(case, layout, |_| {});
    full.passes("the start", PATIENCE);
    full.on_nodes(&format!("check {case}"));
}

/// Checks that a ban by fail2ban's `action` closes the published port of each node.
fn bans(case: &str, firewall: fn(&Host), action: &str) {
    let full = FullSite::new(case, LAN, firewall);
    full.on_nodes(&format!("open_ports {case}; fail2ban_start '{action}'"));
    full.passes("the start", PATIENCE);
    let mesh = &full.site.mesh;
    for node in &mesh.nodes {
        script(&node.host, "fail2ban_ban");
        eventually("the client is banned", REPAIRED_WITHIN, || mesh.ask(node, PUBLISHED).is_none().then_some(()));
        script(&node.host, "fail2ban-client unban --all");
        full.passes("the end of the ban", REPAIRED_WITHIN);
    }
}

macro_rules! cases {
    ($($name:ident: $body:expr;)*) => {$(
        #[test]
        #[ignore = "takes minutes, and downloads packages: run cargo xtask soak neighbours"]
        fn $name() {
            $body;
        }
    )*};
}

cases! {
    ufw: beside_firewall("ufw", &UFW);
    firewalld: beside_firewall("firewalld", &FIREWALLD);
    dockerd: beside_firewall("dockerd", &DOCKER);
    iptables_persistent: beside("persistent");
    nftables_conf: beside("nftables");
    network_manager: beside("manager");
    networkd: beside("networkd");
    dhcpcd: beside("dhcpcd");
    wg_quick: beside("wg");
    resolved: beside("resolved");
    podman: beside("podman");
    fail2ban_with_ufw: bans("ufw", UFW.start, "banaction = ufw");
    fail2ban_with_iptables: bans("plain", |_| {}, "action = iptables-allports[chain=FORWARD]");
    addresses_without_a_subnet: in_network("routed", Layout { floating: &[], ..LAN });
    small_private_network_beside_a_public_one:
        in_network("private", Layout { public: &["198.51.100.11", "198.51.100.21"], ..LAN });
    one_to_one_nat: in_network("nat", Layout {
        flags: [&["--advertise", "203.0.113.1:4700"], &["--advertise", "203.0.113.2:4700"]],
        public: &["203.0.113.1", "203.0.113.2"],
        floating: &[],
    });
}
