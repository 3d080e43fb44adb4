//! Tests the packet filters against senders that the mesh does not trust.

use super::{Container, INBOX_PORT, Inbox, create_network, ip, parse, refused, serve, shoal};
use crate::mesh::rig::{Mesh, PATIENCE, at};
use integration::{Host, eventually};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

fn member_and_worker() -> Mesh {
    let mut mesh = Mesh::with(&[&[]]);
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &[]);
    mesh
}

fn send_marker(netns: &Path, from: IpAddr, to: IpAddr) {
    at(netns, move || UdpSocket::bind((from, 0))?.send_to(b"marker", (to, INBOX_PORT))).expect("the datagram leaves");
}

#[test]
fn an_unknown_source_is_on_no_network() {
    let mesh = member_and_worker();
    let [member, worker] = &mesh.nodes[..] else { panic!("two nodes") };
    create_network(&mesh.nodes[..1], "back", "--internal");
    serve(member, "db", "--global --network back");
    let [near, far] = [member, worker].map(|node| Container::replica(node, "db"));
    let inbox = Inbox::open(&near.netns);
    inbox.await_open(&far, &near.addresses());
    for (own, to) in far.addresses().into_iter().zip(near.addresses()) {
        // The last number of the replica's address has one digit.
        let unused = parse(&format!("{own}9"));
        ip(&worker.host, &format!("addr add {unused} dev lo{}\n", if own.is_ipv6() { " nodad" } else { "" }));
        send_marker(&worker.host.netns_path(), unused, to);
    }
    inbox.await_open(&far, &near.addresses());
    assert!(!inbox.texts().contains("marker"), "an unused address of the worker reached the replica");

    shoal(member, "route add / -s db:8000").ok();
    let connects = |host: &Host, replica: &Container| {
        let to = SocketAddr::new(*replica.addresses().first().expect("an address"), 8000);
        at(&host.netns_path(), move || TcpStream::connect_timeout(&to, Duration::from_secs(1))).is_ok()
    };
    eventually("the member reaches the route's port", PATIENCE, || connects(&member.host, &far).then_some(()));
    assert!(!connects(&worker.host, &near), "the worker reached the route's port");

    let outside = Inbox::open(&mesh.client.netns_path());
    let client = IpAddr::V4(mesh.client_address);
    let control = Container::run(member, "--network mesh");
    outside.await_open(&control, &BTreeSet::from([client]));
    near.cmd("ip").args(["addr", "add", "169.254.7.7/32", "dev", "eth0"]).ok();
    send_marker(&near.netns, parse("169.254.7.7"), client);
    outside.await_open(&control, &BTreeSet::from([client]));
    assert!(!outside.texts().contains("marker"), "a link-local source left the internal network");
}

/// Returns the status of an HTTP request, or `000` without an answer.
fn status(sender: &Container, address: IpAddr, port: u16, path: &str) -> String {
    let flags = "--silent --noproxy * --connect-timeout 0.5 --max-time 5 -o /dev/null -w %{http_code}";
    sender
        .cmd("curl")
        .args(flags.split(' '))
        .arg(format!("http://{}/{path}", SocketAddr::new(address, port)))
        .run()
        .stdout
}

#[test]
fn a_project_reaches_only_the_internet_the_routes_and_its_allowed_ranges() {
    let mesh = member_and_worker();
    let [member, worker] = &mesh.nodes[..] else { panic!("two nodes") };
    // The client is the hosts' router, and has the addresses of all outside servers.
    let internet = BTreeSet::from(["203.0.113.9", "2001:db8:9::9"].map(parse));
    let private = BTreeSet::from([IpAddr::V4(mesh.client_address), parse("fd09::9")]);
    let mut closed = BTreeSet::from(["169.254.169.254", "2001:db8:1::9"].map(parse));
    ip(&mesh.client, "addr add 2001:db8:1::9/64 dev eth0 nodad\n");
    for address in ["203.0.113.9", "2001:db8:9::9", "fd09::9", "169.254.169.254"] {
        ip(&mesh.client, &format!("addr add {address} dev lo\n"));
    }
    let six = ["2001:db8:1::1", "2001:db8:1::2"].map(parse);
    for (node, address) in mesh.nodes.iter().zip(six) {
        ip(&node.host, &format!("addr add {address}/64 dev eth0 nodad\nroute replace ::/0 via 2001:db8:1::9\n"));
        ip(&node.host, &format!("route replace default via {}\n", mesh.client_address));
    }
    let lan = format!("{}/24", mesh.on_lan(0));
    shoal(member, "project create test").ok();
    create_network(&mesh.nodes[..1], "test_net", "--attachable --label shoal.project=test");
    serve(member, "test_web", "--global --network test_net --container-label shoal.project=test -p 8080:8000");
    shoal(member, "route add /open --name open -s test_web:8000").ok();
    shoal(member, &format!("route add /lan --name lan -s test_web:8000 --allow-ip {lan} --allow-ip 2001:db8:1::/64"))
        .ok();

    let outside = Inbox::open(&mesh.client.netns_path());
    let host = Inbox::open(&member.host.netns_path());
    let of_host = BTreeSet::from([IpAddr::V4(member.address), six[0]]);
    let control = Container::run(member, "--network test_net");
    outside.await_open(&control, &(&closed | &private));
    host.await_open(&control, &of_host);
    let replicas = [member, worker].map(|node| Container::replica(node, "test_web"));
    for replica in &replicas {
        replica.reach_ipv4("test_web");
        outside.await_open(replica, &internet);
        assert!(outside.is_closed(replica, &private));
    }

    refused(member, "project update --egress 10.1.2.3/8 test", "invalid egress range");
    shoal(member, &format!("project update --egress {lan},fd09::/64 test")).ok();
    mesh.answers(member, 8080);
    for replica in &replicas {
        outside.await_open(replica, &private);
        for address in of_host.iter().copied() {
            for (path, code) in [("lan", "403"), ("open", "200")] {
                let what = format!("{address} answers /{path} with {code}");
                eventually(&what, PATIENCE, || (status(replica, address, 80, path) == code).then_some(()));
            }
        }
        assert!(host.is_closed(replica, &of_host), "a range opens no host");
        assert_eq!(status(replica, member.address.into(), 8080, ""), "000");
    }

    shoal(member, &format!("project update --egress {}/32 test", member.address)).ok();
    closed.extend(private);
    for replica in &replicas {
        host.await_open(replica, &BTreeSet::from([IpAddr::V4(member.address)]));
        assert!(outside.is_closed(replica, &closed));
    }
    for node in &mesh.nodes {
        let saved = node.host.cmd("nft").arg("list ruleset").ok();
        node.host.cmd("unshare").args(["--net", "nft", "-f", "-"]).input(format!("{saved}\n")).ok();
    }
    connections_are_charged_to_their_sender(&mesh, &replicas);
}

fn connections_are_charged_to_their_sender(mesh: &Mesh, replicas: &[Container; 2]) {
    for (node, remote) in mesh.nodes.iter().zip(replicas.iter().rev()) {
        let charged = node.host.cmd("nft").arg("list map inet shoal-mesh projects-4").ok();
        let address = *remote.addresses().first().expect("an address");
        assert!(charged.contains(&format!("{address} : jump")), "{} omits {address}: {charged}", node.name);
    }
    let tables = at(&replicas[0].netns, || integration::Cmd::new("nft").arg("list tables").ok());
    assert!(tables.contains("shoal-neighbours"), "{tables}");
    let is_reported = || shoal(&mesh.nodes[0], "mesh doctor").run().stdout.contains("connection-share-used");
    assert!(!is_reported());
    // A busy machine cannot exceed the rate. Flows that do not expire fill the share at any speed.
    let host = mesh.nodes[0].host.netns_path();
    let setting = |name: &str| format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    at(&host, move || std::fs::write(setting("udp_timeout"), "600")).expect("the timeout is set");
    let read = |name: &'static str| -> u32 {
        let text = at(&host, move || std::fs::read_to_string(setting(name))).expect("the setting exists");
        text.trim().parse().expect("a number")
    };
    let most_of_a_share = read("max") / 4 * 17 / 20;
    eventually("the flows nearly fill the share", PATIENCE * 6, || {
        let socket = at(&replicas[0].netns, || UdpSocket::bind("0.0.0.0:0")).expect("a socket");
        for port in 1..=8192 {
            let _ = socket.send_to(b"x", ("203.0.113.9", port));
        }
        (read("count") >= most_of_a_share).then_some(())
    });
    eventually("the used share is a condition", PATIENCE, || is_reported().then_some(()));
}
