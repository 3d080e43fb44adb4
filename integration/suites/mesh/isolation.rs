//! Tests the network isolation promised in `docs/reference/guarantees.md`, using port scans and
//! forged packets. Unrelated containers, host processes and outside machines must be able to reach
//! only a service's published ports.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, ask, at};
use integration::eventually;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The container port on which the test service listens. It is published on the hosts as port 8080.
const TARGET: u16 = 8000;
/// A container port of the test service that is not published, so it must be unreachable from
/// outside the service's network.
const HIDDEN: u16 = 9000;
/// The UDP port of the VXLAN overlay network that carries container traffic between hosts.
const OVERLAY: u16 = 4790;
/// How long to wait for a reply before concluding that a packet was dropped. Real replies on the
/// test network arrive much sooner.
const SILENCE: Duration = Duration::from_millis(300);

/// Starts a container that belongs to no service; returns its network namespace.
fn run(node: &Node, flags: &[&str]) -> PathBuf {
    let id = node.shoal(["run", "-d"]).args(flags).args([IMAGE, "sleep", "1000"]).ok();
    netns(node, id.trim())
}

fn netns(node: &Node, id: &str) -> PathBuf {
    node.host.root().join("run/containers").join(id).join("netns")
}

/// Returns the network namespace path and the overlay IP address of the `web` service's container
/// on `node`.
fn replica(node: &Node) -> (PathBuf, Ipv4Addr) {
    let id = node.shoal(["ps", "-q", "--no-trunc", "--filter", "label=shoal.service=web"]).ok().trim().to_owned();
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = node.shoal(["inspect", "--format", format, &id]).ok();
    (netns(node, &id), address.trim().parse().expect("an address"))
}

/// Returns the ports of `address` that accept a TCP connection from the network namespace `from`.
fn scan(from: &Path, address: Ipv4Addr, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
    let ports = ports.clone();
    let accepts = move |port: &u16| TcpStream::connect_timeout(&(address, *port).into(), SILENCE).is_ok();
    at(from, move || ports.into_iter().filter(accepts).collect())
}

/// Returns the TCP ports that are listening in the network namespace `netns`. The test scans only
/// these and the published ports, because no other port could accept a connection.
fn listening(netns: &Path) -> BTreeSet<u16> {
    const LISTEN: &str = "0A";
    at(netns, || {
        let tables = ["tcp", "tcp6"].map(|table| std::fs::read_to_string(format!("/proc/thread-self/net/{table}")));
        let port = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let (_, port) = words.get(1).filter(|_| words.get(3) == Some(&LISTEN))?.rsplit_once(':')?;
            u16::from_str_radix(port, 16).ok()
        };
        tables.iter().flatten().flat_map(|table| table.lines().filter_map(port)).collect()
    })
}

/// Sends a UDP probe from the network namespace `from` to the DNS, mesh and VXLAN ports of
/// `address`. Returns a port that replied, or `None` if none did.
fn answers_datagrams(from: &Path, address: Ipv4Addr) -> Option<u16> {
    at(from, move || {
        // A DNS query for the name `web`.
        let question = b"\x01\x02\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x00\x00\x01\x00\x01";
        let sockets = [53, 4700, OVERLAY].map(|port| {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("a free port");
            socket.set_read_timeout(Some(SILENCE / 3)).expect("a timeout");
            socket.connect((address, port)).expect("there is a route");
            let _ = socket.send(question);
            (port, socket)
        });
        sockets.iter().find(|(_, socket)| socket.recv(&mut [0; 512]).is_ok()).map(|(port, _)| *port)
    })
}

/// A builder of forged overlay packets. `number` is the VXLAN network identifier.
struct Overlay {
    number: u32,
}

impl Overlay {
    fn of(node: &Node) -> Self {
        eventually("a route shows the number of the network", PATIENCE, || {
            let routes = node.host.cmd("ip").args(["route", "show", "dev", "sh-vxlan"]).run().stdout;
            let mut words = routes.split_whitespace().skip_while(|word| *word != "id");
            Some(Self { number: words.nth(1)?.parse().ok()? })
        })
    }

    /// Builds a VXLAN packet like those that nodes exchange: a VXLAN header, the inner Ethernet,
    /// IPv4 and UDP headers, and `text` as the payload.
    fn wrap(&self, (from, device): (Ipv4Addr, Ipv4Addr), to: (Ipv4Addr, Ipv4Addr), port: u16, text: &[u8]) -> Vec<u8> {
        let mac = |device: Ipv4Addr| [&[0x02, 0x76][..], &device.octets()].concat();
        let length = |header: usize| u16::try_from(header + text.len()).expect("a short text").to_be_bytes();
        let mut ip =
            [&[0x45, 0][..], &length(28), &[0, 1, 0, 0, 64, 17, 0, 0], &from.octets(), &to.0.octets()].concat();
        let sum: u32 = ip.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
        let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).expect("the checksum fits in 16 bits");
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
        let udp = [&1234_u16.to_be_bytes()[..], &port.to_be_bytes(), &length(8), &[0, 0]].concat();
        let vxlan = [&[8, 0, 0, 0][..], &(self.number << 8).to_be_bytes()].concat();
        [&vxlan[..], &mac(to.1), &mac(device), &[8, 0], &ip, &udp, text].concat()
    }
}

/// Returns the IP address of the VXLAN device on the node that runs `container`. It is the `.0`
/// address of the container's /24 subnet.
fn device(container: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(container) & 0xffff_ff00)
}

#[test]
fn outsiders_reach_only_published_ports() {
    scan_and_forge("all");
}

#[test]
fn outsiders_reach_only_published_ports_on_a_trusted_lan() {
    scan_and_forge("cross-site");
}

fn scan_and_forge(encryption: &str) {
    // Only the routes of plain traffic are sure to show the number that a forger needs.
    let flags = ["--encryption", "cross-site"];
    let mesh = Mesh::with(&[&flags, &flags]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let overlay = Overlay::of(first);
    for node in &mesh.nodes {
        let _ = node.shoal(["mesh", "down"]).ok();
        let _ = node.shoal(["mesh", "up", "--detach", "--encryption", encryption]).ok();
    }
    mesh.all_alive();
    mesh.serve("web", 8080, 2);
    let (inside, here) = replica(first);
    let (far, there) = replica(second);
    for netns in [&inside, &far] {
        let listener = at(netns, || TcpListener::bind(("0.0.0.0", HIDDEN)).expect("the port is free inside"));
        std::thread::spawn(move || listener.incoming().for_each(drop));
    }
    let _ = first.shoal(["network", "create", "own"]).ok();
    let plain = run(first, &[]);
    let private = run(first, &["--network", "own"]);
    for (subnet, node) in [(here, first), (there, second)] {
        let subnet = format!("{}/24", device(subnet));
        let _ = mesh.client.cmd("ip").args(["route", "add", &subnet, "via", &node.address.to_string()]).ok();
    }
    let client = mesh.client.netns_path();
    let hidden = BTreeSet::from([HIDDEN]);

    // Check that published ports are reachable from everywhere, and that the service's other ports
    // are reachable only from its own network.
    for asker in [&plain, &private, &inside, &client, &first.host.netns_path()] {
        for node in &mesh.nodes {
            let what = format!("{} reaches the published port by {}", asker.display(), node.name);
            let _ = eventually(&what, PATIENCE, || ask(asker, node.address, 8080));
        }
    }
    let local = first.host.netns_path();
    let _ = eventually("127.0.0.1 leads there too", PATIENCE, || ask(&local, Ipv4Addr::LOCALHOST, 8080));
    assert!(!scan(&inside, there, &hidden).is_empty(), "one network across hosts");
    for (asker, name) in [(&plain, "the default network"), (&private, "another network"), (&client, "the LAN")] {
        for address in [here, there] {
            assert_eq!(scan(asker, address, &[TARGET, HIDDEN].into()), BTreeSet::new(), "{name} reaches {address}");
        }
    }
    assert_eq!(scan(&local, there, &hidden), BTreeSet::new(), "a host reaches another host's container");

    // Scan every address of every host from inside containers, and check that no unexpected port
    // accepts connections.
    let everywhere = [&inside, &far, &plain, &local, &second.host.netns_path()];
    let candidates: BTreeSet<u16> =
        everywhere.into_iter().flat_map(|netns| listening(netns)).chain([53, 8080]).collect();
    assert!(candidates.is_superset(&[478, 4700, HIDDEN, TARGET].into()), "{candidates:?}");
    for asker in [&plain, &inside] {
        for node in &mesh.nodes {
            let found = scan(asker, node.address, &candidates);
            assert!(found.is_subset(&[4700, 8080].into()), "{} finds {found:?} of {}", asker.display(), node.name);
            assert_eq!(answers_datagrams(asker, node.address), None, "of {}", node.name);
        }
    }
    let gateway = |subnet: Ipv4Addr| Ipv4Addr::from(u32::from(device(subnet)) + 1);
    for (asker, address, open) in [
        (&inside, gateway(here), true),
        (&inside, gateway(there), false),
        (&plain, gateway(here), false),
        (&private, gateway(here), false),
        (&client, gateway(here), false),
        (&client, gateway(there), false),
    ] {
        assert_eq!(
            scan(asker, address, &[53, 478].into()).len(),
            2 * usize::from(open),
            "{} at {address}",
            asker.display()
        );
        assert_eq!(answers_datagrams(asker, address), open.then_some(53), "{address}");
    }

    // Check that the host drops UDP packets that a container sends from the VXLAN port. If such a
    // packet got out, connection tracking would treat incoming VXLAN traffic as replies to it and
    // forward that traffic to the container.
    let peer = at(&second.host.netns_path(), || UdpSocket::bind(("0.0.0.0", HIDDEN)).expect("the port is free"));
    peer.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("a timeout");
    let to = SocketAddr::new(second.address.into(), HIDDEN);
    for port in [OVERLAY, OVERLAY + 1] {
        let _ = at(&plain, move || {
            UdpSocket::bind(("0.0.0.0", port)).expect("a free port").send_to(&port.to_be_bytes(), to)
        });
    }
    let mut bytes = [0; 2];
    let _ = peer.recv(&mut bytes).expect("the second one arrives");
    assert_eq!(u16::from_be_bytes(bytes), OVERLAY + 1);

    // Send forged VXLAN packets from a machine that is not a cluster member. They must not reach a
    // container or a program listening on the host's loopback address.
    let receivers = [(&local, Ipv4Addr::LOCALHOST), (&inside, here)].map(|(netns, address)| {
        let socket = at(netns, move || UdpSocket::bind((address, HIDDEN)).expect("the port is free"));
        socket.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("a timeout");
        (netns, address, socket)
    });
    second.load_image();
    let second_plain = run(second, &[]);
    for (netns, address, socket) in &receivers {
        for attacker in [&plain, &private, &inside, &second_plain, &far, &client] {
            for source in [Ipv4Addr::LOCALHOST, there, first.address, Ipv4Addr::new(192, 0, 2, 1)] {
                let packet = overlay.wrap((source, device(there)), (*address, device(here)), HIDDEN, b"forged");
                for at_host in [first.address, gateway(here)] {
                    let packet = packet.clone();
                    let _ = at(attacker, move || {
                        UdpSocket::bind("0.0.0.0:0").expect("a free port").send_to(&packet, (at_host, OVERLAY))
                    });
                }
            }
        }
        let to = SocketAddr::new(IpAddr::V4(*address), HIDDEN);
        let _ = at(netns, move || UdpSocket::bind("0.0.0.0:0").expect("a free port").send_to(b"true", to));
        let mut bytes = [0; 16];
        let length = socket.recv(&mut bytes).expect("the genuine packet arrives");
        assert_eq!(&bytes[..length], b"true", "a forged packet reached {address}");
    }
}
