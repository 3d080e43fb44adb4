//! Tests a mesh beside the programs and settings of an ordinary server.

mod matrix;
mod probes;

use super::{Container, PORT, create_network, ip, service, shoal};
use crate::mesh::rig::{Mesh, Node, PATIENCE, ask, at};
use integration::{Host, binaries, eventually, soon};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;

const PUBLISHED: u16 = 8080;
/// The time in which traffic must work again after a change.
const REPAIRED_WITHIN: Duration = Duration::from_secs(10);

/// Two nodes, with a service on the first and a container on the second.
struct Site {
    web: Container,
    client: Container,
    outside: TcpListener,
    mesh: Mesh,
}

impl Site {
    /// Calls `prepare` on each host before shoal starts. Also returns the warnings of the deploy.
    fn new(prepare: impl Fn(&Host)) -> (Self, String) {
        let hosts = [(); 2]
            .map(|()| Host::new("node").with_private_files(&[crate::mesh::rig::archive().parent().expect("a folder")]));
        hosts.iter().for_each(prepare);
        let mesh = Mesh::of(hosts.into_iter().map(|host| (host, &[][..])).collect());
        for node in &mesh.nodes {
            ip(&node.host, &format!("route add default via {}", mesh.client_address));
        }
        Self::deploy(mesh)
    }

    /// Starts the containers on a mesh whose hosts have private files and a default route.
    fn deploy(mesh: Mesh) -> (Self, String) {
        create_network(&mesh.nodes, "app", "--attachable --ipv6");
        let flags = format!("--wait --network app --constraint node.name==n1 -p {PUBLISHED}:{PORT}");
        let warnings = shoal(&mesh.nodes[0], &service("web", &flags)).run().expect_success().stderr;
        // The mount of a container's namespace exists only among the host's private mounts.
        let by_process = |node: &Node, Container { id, .. }| {
            let pid = node.shoal(["inspect", "-f", "{{.State.Pid}}", &id]).ok();
            Container { netns: format!("/proc/{}/ns/net", pid.trim()).into(), id }
        };
        let web = by_process(&mesh.nodes[0], Container::replica(&mesh.nodes[0], "web"));
        let client = by_process(&mesh.nodes[1], Container::run(&mesh.nodes[1], "--network app"));
        let address = mesh.client_address;
        let outside = at(&mesh.client.netns_path(), move || TcpListener::bind((address, 0)).expect("a free port"));
        (Self { web, client, outside, mesh }, warnings)
    }

    fn on_each(&self, change: impl Fn(&Host)) {
        self.mesh.nodes.iter().for_each(|node| change(&node.host));
    }

    /// Returns the name of the first probe that fails.
    fn failing_probe(&self) -> Option<String> {
        let addresses = self.client.resolve("web");
        if addresses.is_empty() || self.web.resolve("web").is_empty() {
            return Some("DNS".to_owned());
        }
        let mut all = addresses.into_iter().chain(self.web.addresses());
        if let Some(address) = all.find(|address| ask(&self.client.netns, *address, PORT).is_none()) {
            return Some(format!("the service at {address}"));
        }
        let outside = self.outside.local_addr().expect("an address");
        if at(&self.web.netns, move || TcpStream::connect_timeout(&outside, Duration::from_secs(1))).is_err() {
            return Some("outgoing traffic".to_owned());
        }
        drop(self.outside.accept());
        let is_closed = |node: &&Node| {
            self.mesh
                .ask(node, PUBLISHED)
                .and_then(|_| ask(&node.host.netns_path(), Ipv4Addr::LOCALHOST, PUBLISHED))
                .is_none()
        };
        self.mesh.nodes.iter().find(is_closed).map(|node| format!("the published port of {}", node.name))
    }

    fn passes(&self, after: &str, within: Duration) {
        if soon(within, || self.failing_probe().is_none().then_some(())).is_none() {
            let doctor = shoal(&self.mesh.nodes[0], "mesh doctor").run().stdout;
            panic!("after {after}, this probe fails: {:?}\n{doctor}", self.failing_probe());
        }
    }
}

fn sh(host: &Host, script: &str) {
    host.cmd("sh").args(["-ec", script]).deadline(2 * PATIENCE).ok();
}

/// Starts a program that runs until the host is dropped, and waits until `check` succeeds.
fn start(host: &Host, script: &str, check: &str) {
    let mut command = host.cmd("sh").args(["-ec", script]).command();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a shell");
    std::thread::spawn(move || child.wait());
    eventually(check, PATIENCE, || host.cmd("sh").args(["-ec", check]).run().status.success().then_some(()));
}

#[test]
fn links_routes_and_settings_are_repaired_and_repeated_repairs_are_reported() {
    let (site, _) = Site::new(|_| {});
    site.passes("the start", PATIENCE);
    let node = &site.mesh.nodes[0];
    for change in [
        "ip rule del pref 5270; ip route flush type unreachable",
        "sysctl -w net.ipv4.conf.all.rp_filter=1",
        // wg-quick adds these rules for a default route. The kernel puts them ahead of all others.
        "ip rule add not fwmark 51820 table 51820; ip rule add table main suppress_prefixlength 0",
        "for link in $(ip -br link | grep -oE '^(sh-|ve)[^@ ]*'); do ip link set $link down nomaster; ip addr flush $link; done",
        "ip link del $(ip -br link show type bridge | grep -o '^sh-[^ ]*'); ip link del sh-vxlan",
        "sysctl -w net.ipv6.conf.all.disable_ipv6=1",
    ] {
        sh(&node.host, change);
        site.passes(change, REPAIRED_WITHIN);
    }
    Container::run(node, "--network app");
    assert_eq!(node.host.cmd("sysctl").args(["-n", "net.ipv6.conf.eth0.disable_ipv6"]).ok().trim(), "1");
    assert_ne!(node.host.cmd("ip").args(["route", "show", "type", "unreachable"]).ok(), "");

    let is_reported = || shoal(&site.mesh.nodes[1], "mesh doctor").run().stdout.contains("host-network-conflict");
    eventually("the other node reports the repairs", 2 * PATIENCE, || {
        sh(&node.host, "ip route flush type unreachable");
        is_reported().then_some(())
    });
    shoal(node, "network reload").ok();
    eventually("the report ends", PATIENCE, || (!is_reported()).then_some(()));
}

#[test]
fn networkd_leaves_the_rules_and_routes_of_a_stopped_node() {
    let _ = binaries::tool("networkctl", "systemd");
    let (site, _) = Site::new(|_| {});
    site.passes("the start", PATIENCE);
    site.mesh.nodes.iter().for_each(Node::terminate);
    site.on_each(|host| {
        let refusals = || host.cmd("ip").args(["route", "show", "type", "unreachable"]).ok();
        let before = refusals();
        ip(host, "rule add pref 30000 table 7");
        // With a read-only /sys, networkd does not wait for udev.
        let networkd = r"mkdir -p /run/systemd/network
            printf '[Match]\nName=spare\n[Network]\nConfigureWithoutCarrier=yes\nAddress=192.0.2.1/24\n' \
                > /run/systemd/network/spare.network
            exec unshare -m sh -c 'mount -t sysfs -o ro sysfs /sys; exec /lib/systemd/systemd-networkd'";
        start(host, networkd, "test -e /run/systemd/netif/state");
        ip(host, "link add spare type bridge");
        let foreign = host.cmd("ip").args(["rule", "show", "pref", "30000"]);
        eventually("networkd deletes a foreign rule", PATIENCE, || foreign.ok().is_empty().then_some(()));
        assert_eq!(refusals(), before);
    });
    site.passes("networkd has configured a link", REPAIRED_WITHIN);
}

/// A program that filters the host's packets.
struct Neighbour {
    /// Starts it, with the ports of the README open.
    start: fn(&Host),
    reload: &'static str,
    /// The beginning of shoal's advice on the published port.
    advice: &'static str,
}

const UFW: Neighbour = Neighbour {
    start: |host| sh(host, "ufw allow 4700/tcp; ufw allow 4790/udp; ufw --force enable"),
    reload: "ufw reload",
    advice: "ufw has no rule for port 8080/tcp",
};

const DOCKER: Neighbour = Neighbour {
    start: |host| {
        // dockerd sets the policy of FORWARD only if it enables forwarding itself.
        let dockerd = "ip link | grep -q ' sh-' || sysctl -w net.ipv4.ip_forward=0
            exec dockerd --storage-driver vfs --exec-opt native.cgroupdriver=cgroupfs";
        start(host, dockerd, "docker -H unix:///run/docker.sock info");
    },
    reload: "docker -H unix:///run/docker.sock network create more",
    advice: "port 8080/tcp is open to everybody",
};

const IPTABLES: Neighbour = Neighbour {
    start: |host| {
        let script =
            "for rule in '-i lo' '-m conntrack --ctstate ESTABLISHED' '-p tcp --dport 4700' '-p udp --dport 4790'
            do iptables -A INPUT $rule -j ACCEPT; done
            iptables -A INPUT -j REJECT; iptables -A FORWARD -j REJECT";
        sh(host, script);
    },
    reload: "iptables-save | grep -v SHOAL | iptables-restore",
    advice: "iptables has no rule that opens port 8080/tcp",
};

const LEGACY_UFW: Neighbour = Neighbour {
    start: |host| {
        sh(host, "for name in iptables ip6tables; do update-alternatives --set $name /usr/sbin/$name-legacy; done");
        (UFW.start)(host);
    },
    ..UFW
};

const FIREWALLD: Neighbour = Neighbour {
    start: |host| {
        let firewalld = "firewall-offline-cmd --add-port=4700/tcp --add-port=4790/udp
            mkdir -p /run/dbus; dbus-daemon --system; exec firewalld --nofork --nopid";
        start(host, firewalld, "firewall-cmd --state");
    },
    reload: "firewall-cmd --reload",
    advice: "port 8080/tcp is open to everybody",
};

/// Runs the probes beside a neighbour, after obeying shoal's advice, and again after its reload.
fn beside(neighbour: &Neighbour, is_first: bool) {
    let (site, mut printed) = Site::new(if is_first { neighbour.start } else { |_: &Host| {} });
    let doctor = shoal(&site.mesh.nodes[0], "mesh doctor");
    if !is_first {
        site.on_each(neighbour.start);
        printed = doctor.run().stdout.replace("\n     hint: ", "; ");
    }
    let advice = printed.lines().find(|line| line.contains("port 8080/tcp"));
    // A dockerd that starts later blocks nothing, so there is nothing to say.
    assert!(printed.contains(neighbour.advice) || !is_first && neighbour.reload == DOCKER.reload, "{printed}");
    if let Some((_, command)) =
        advice.filter(|line| line.contains("to open it")).and_then(|line| line.rsplit_once(": "))
    {
        assert_eq!(site.mesh.ask(&site.mesh.nodes[1], PUBLISHED), None);
        site.on_each(|host| sh(host, command));
    }
    site.passes("the start", PATIENCE);
    site.on_each(|host| sh(host, neighbour.reload));
    site.passes("the reload", REPAIRED_WITHIN);
    eventually("doctor is content", PATIENCE, || doctor.run().stdout.contains("lacks no exception").then_some(()));
}

#[test]
fn traffic_passes_ufw() {
    let _ = binaries::tool("ufw", "ufw");
    beside(&UFW, true);
}

#[test]
fn traffic_passes_a_dockerd_that_started_first() {
    let _ = binaries::tool("dockerd", "docker.io");
    beside(&DOCKER, true);
}

#[test]
#[ignore = "takes minutes, and needs firewalld: run cargo xtask soak neighbours"]
fn traffic_passes_each_firewall_in_either_order() {
    let _ = binaries::tool("firewalld", "firewalld");
    for (name, neighbour) in [("firewalld", FIREWALLD), ("iptables", IPTABLES), ("ufw", UFW), ("dockerd", DOCKER)] {
        for is_first in [true, false] {
            println!("{name} starts {} shoal", if is_first { "before" } else { "after" });
            beside(&neighbour, is_first);
        }
    }
    println!("ufw on the legacy backend starts before shoal");
    beside(&LEGACY_UFW, true);
}
