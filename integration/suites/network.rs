//! Tests single-host networking (published ports, isolation, DNS) and the volume commands.
//!
//! The tests act as servers and clients by opening sockets inside the network namespaces of
//! containers and hosts.

mod holders;
mod repair;

use integration::host::Lan;
use integration::image::Builder;
use integration::{Cmd, Host, eventually};
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Timeout for one step of a test on a busy two-core machine.
const PATIENCE: Duration = Duration::from_secs(30);
/// Read timeout for a server's response.
const ANSWER: Duration = Duration::from_secs(5);

/// Runs `work` inside a network namespace.
fn at<T: Send + 'static>(netns: &Path, work: impl FnOnce() -> T + Send + 'static) -> T {
    let file = File::open(netns).unwrap_or_else(|error| panic!("{}: {error}", netns.display()));
    std::thread::spawn(move || {
        setns(&file, CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
        work()
    })
    .join()
    .expect("the work does not panic")
}

/// Returns the archive of the test image, building it on first use.
fn archive() -> &'static Path {
    static ARCHIVE: OnceLock<(integration::Scratch, PathBuf)> = OnceLock::new();
    let made = || {
        let scratch = integration::Scratch::new("image");
        let path = Builder::busybox("localhost/net:1").archive_in(scratch.path());
        (scratch, path)
    };
    &ARCHIVE.get_or_init(made).1
}

/// Creates a host and loads the test image.
fn host(what: &str) -> Host {
    let host = Host::new(what);
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    host
}

/// A running container.
struct Box {
    id: String,
    netns: PathBuf,
}

fn run(host: &Host, flags: &[&str]) -> Box {
    let id = host.shoal(["run", "-d"]).args(flags).args(["localhost/net:1", "sleep", "1000"]).ok().trim().to_owned();
    let netns = host.root().join("run/containers").join(&id).join("netns");
    Box { id, netns }
}

impl Box {
    /// Returns the container's IPv4 address on `network`.
    fn ip(&self, host: &Host, network: &str) -> Ipv4Addr {
        let text = host.shoal(["network", "inspect", network]).ok();
        let value: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        let entry = value[0]["Containers"][&self.id]["IPv4Address"].as_str().expect("an address").to_owned();
        entry.split('/').next().and_then(|ip| ip.parse().ok()).expect("an address")
    }

    /// Starts a TCP server in the container that responds with `name` and the client's address.
    fn serve_tcp(&self, port: u16, name: &'static str) {
        let listener = at(&self.netns, move || TcpListener::bind(("::", port)).expect("the port is free inside"));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut stream = stream;
                let client = stream.peer_addr().map(|peer| peer.ip().to_canonical().to_string()).unwrap_or_default();
                let _ = stream.write_all(format!("{name} {client}").as_bytes());
            }
        });
    }

    /// Starts a UDP server in the container that responds with `name` and the client's address.
    fn serve_udp(&self, port: u16, name: &'static str) {
        let socket = at(&self.netns, move || UdpSocket::bind(("0.0.0.0", port)).expect("the port is free inside"));
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while let Ok((_, client)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(format!("{name} {}", client.ip()).as_bytes(), client);
            }
        });
    }
}

/// Connect timeout. It allows for a lost SYN, which is retransmitted after one second.
const REACHED_WITHIN: Duration = Duration::from_secs(3);

/// Connects from `netns` and returns the server's response, or `None` if it is unreachable.
fn ask(netns: &Path, address: impl Into<IpAddr>, port: u16) -> Option<String> {
    let address = SocketAddr::new(address.into(), port);
    at(netns, move || {
        let mut stream = TcpStream::connect_timeout(&address, REACHED_WITHIN).ok()?;
        stream.set_read_timeout(Some(ANSWER)).ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        Some(text)
    })
}

fn ask_udp(netns: &Path, address: Ipv4Addr, port: u16) -> Option<String> {
    at(netns, move || {
        let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
        socket.send_to(b"?", (address, port)).ok()?;
        let mut buffer = [0; 64];
        let (length, _) = socket.recv_from(&mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
    })
}

/// Creates a LAN with a host and a client. Also returns the host's and the client's address.
fn with_client(what: &str, subnet: u8) -> (Lan, Host, Host, Ipv4Addr, Ipv4Addr) {
    let lan = Lan::new(77, subnet);
    let host = host(what);
    let client = Host::new("client");
    let address = lan.plug(&host);
    let other = lan.plug(&client);
    (lan, host, client, address, other)
}

#[test]
fn published_port_is_reachable_from_lan_host_and_container() {
    let (_lan, host, client, address, other) = with_client("publish", 1);
    let web = run(&host, &["-p", "8080:80", "-p", "127.0.0.1:8081:80", "-p", "8082:82"]);
    web.serve_tcp(80, "web");
    // Check that another host can connect to the published port, and that the container sees that
    // host's real address.
    assert_eq!(ask(&client.netns_path(), address, 8080), Some(format!("web {other}")));
    // Check that the host itself can connect to the published port, both on 127.0.0.1 and on its
    // LAN address.
    for own in [Ipv4Addr::LOCALHOST, address] {
        assert!(ask(&host.netns_path(), own, 8080).is_some_and(|text| text.starts_with("web ")), "{own}");
    }
    // Check that a port published on 127.0.0.1 is reachable from the host itself but not from other
    // hosts.
    assert!(ask(&host.netns_path(), Ipv4Addr::LOCALHOST, 8081).is_some());
    assert_eq!(ask(&client.netns_path(), address, 8081), None);
    // Check that the container can connect to its own published port through the host's address
    // (hairpin NAT).
    assert!(ask(&web.netns, address, 8080).is_some_and(|text| text.starts_with("web ")));
    // Check that another host cannot connect directly to the container's IP address, even if it has
    // a route to that address.
    let inside = web.ip(&host, "bridge");
    let _ = client.cmd("ip").args(["route", "add", &format!("{inside}/32"), "via", &address.to_string()]).ok();
    assert_eq!(ask(&client.netns_path(), inside, 80), None);
    // Removing the container must delete its nftables rules and reset its open TCP connections.
    // Even a client that never reads must get an error on a later write.
    let _listener = at(&web.netns, || TcpListener::bind("0.0.0.0:82").expect("the name or port is unused"));
    let mut writer = at(&client.netns_path(), move || TcpStream::connect((address, 8082)).expect("the port answers"));
    writer.write_all(b"x").expect("a new connection takes some bytes");
    let _ = host.shoal(["rm", "-f", &web.id]).ok();
    let _ = eventually("the connection ends", PATIENCE, || writer.write_all(b"x").err());
    assert_eq!(ask(&client.netns_path(), address, 8080), None);
    assert!(!host.cmd("nft").args(["list", "table", "inet", "shoal"]).ok().contains("8080"));
}

#[test]
fn udp_ranges_are_published_and_flows_move_to_a_new_container() {
    let (_lan, host, client, address, other) = with_client("udp", 2);
    let first = run(&host, &["-p", "9000-9002:9000-9002/udp"]);
    first.serve_udp(9001, "first");
    let answer = eventually("a datagram is answered", PATIENCE, || ask_udp(&client.netns_path(), address, 9001));
    assert_eq!(answer, format!("first {other}"));
    // Send all datagrams from one socket, so that they form a single UDP flow. When the container
    // behind the published port is replaced, this flow must reach the new container.
    let socket = at(&client.netns_path(), || UdpSocket::bind("0.0.0.0:5353").expect("the name or port is unused"));
    socket.set_read_timeout(Some(Duration::from_millis(300))).expect("a timeout");
    let say = |socket: &UdpSocket| {
        socket.send_to(b"?", (address, 9001)).ok()?;
        let mut buffer = [0; 64];
        let (length, _) = socket.recv_from(&mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    let answer = eventually("the flow begins", PATIENCE, || say(&socket));
    assert!(answer.starts_with("first"), "{answer}");
    let _ = host.shoal(["rm", "-f", &first.id]).ok();
    let second = run(&host, &["-p", "9001:9001/udp"]);
    second.serve_udp(9001, "second");
    let answer = eventually("the flow reaches the new container", PATIENCE, || say(&socket));
    assert!(answer.starts_with("second"), "{answer}");
}

#[test]
fn port_conflict_names_the_owner_and_leaves_no_rules() {
    let host = host("taken");
    let _first = run(&host, &["--name", "holder", "-p", "8080:80"]);
    let refused = host
        .shoal(["run", "-d", "--name", "late", "-p", "8079:80", "-p", "8080:80", "localhost/net:1", "sleep", "9"])
        .run()
        .expect_failure();
    assert!(refused.stderr.contains("8080") && refused.stderr.contains("by container holder"), "{}", refused.stderr);
    let rules = host.cmd("nft").args(["list", "table", "inet", "shoal"]).ok();
    assert!(rules.contains("8080") && !rules.contains("8079"), "{rules}");
    // Publishing a port must also fail if a program on the host is already listening on it.
    let _listener = at(&host.netns_path(), || TcpListener::bind("0.0.0.0:8090").expect("the name or port is unused"));
    let busy = host.shoal(["run", "-d", "-p", "8090:80", "localhost/net:1", "sleep", "9"]).run().expect_failure();
    assert!(busy.stderr.contains("8090"), "{}", busy.stderr);
}

#[test]
fn networks_are_isolated_and_internal_ones_have_no_egress() {
    let (_lan, host, client, address, other) = with_client("apart", 3);
    let _ = host.shoal(["network", "create", "red"]).ok();
    let _ = host.shoal(["network", "create", "--internal", "inner"]).ok();
    let default = run(&host, &["-p", "8080:80"]);
    let red = run(&host, &["--network", "red"]);
    let red_too = run(&host, &["--network", "red"]);
    let inner = run(&host, &["--network", "inner"]);
    let inner_too = run(&host, &["--network", "inner"]);
    for (container, name) in [(&default, "default"), (&red, "red"), (&inner, "inner")] {
        container.serve_tcp(80, name);
    }
    assert_eq!(ask(&red_too.netns, red.ip(&host, "red"), 80), Some(format!("red {}", red_too.ip(&host, "red"))));
    assert_eq!(ask(&default.netns, red.ip(&host, "red"), 80), None, "another network");
    assert_eq!(ask(&red.netns, default.ip(&host, "bridge"), 80), None, "another network");
    assert!(ask(&red.netns, address, 8080).is_some(), "a published port is open to all");
    assert!(ask(&inner_too.netns, inner.ip(&host, "inner"), 80).is_some(), "its own network");
    let server = at(&client.netns_path(), || TcpListener::bind("0.0.0.0:7000").expect("the name or port is unused"));
    std::thread::spawn(move || {
        for stream in server.incoming().flatten() {
            let mut stream = stream;
            let from = stream.peer_addr().map(|peer| peer.ip().to_string()).unwrap_or_default();
            let _ = stream.write_all(from.as_bytes());
        }
    });
    assert_eq!(ask(&red.netns, other, 7000), Some(address.to_string()), "egress uses the host's address");
    assert_eq!(ask(&inner.netns, other, 7000), None, "an internal network has no egress");
}

#[test]
fn ports_are_published_over_ipv6() {
    let (_lan, host, client, _, _) = with_client("six", 4);
    let _ = host.cmd("ip").args(["-6", "addr", "add", "2001:db8::1/64", "dev", "eth0", "nodad"]).ok();
    let _ = client.cmd("ip").args(["-6", "addr", "add", "2001:db8::2/64", "dev", "eth0", "nodad"]).ok();
    let _ = host.shoal(["network", "create", "--ipv6", "six"]).ok();
    let web = run(&host, &["--network", "six", "-p", "8080:80"]);
    web.serve_tcp(80, "web");
    let address: IpAddr = "2001:db8::1".parse().expect("an address");
    assert_eq!(ask(&client.netns_path(), address, 8080), Some("web 2001:db8::2".to_owned()));
    assert!(ask(&web.netns, address, 8080).is_some(), "hairpin");
}

#[test]
fn names_and_aliases_resolve_and_the_resolver_exits_with_the_last_container() {
    let host = host("names");
    let _ = host.shoal(["network", "create", "web"]).ok();
    let one = run(&host, &["--network", "web", "--name", "one", "--network-alias", "api"]);
    let two = run(&host, &["--network", "web", "--name", "two", "--network-alias", "api"]);
    let dig = |container: &Box, question: &[&str]| {
        let server = Ipv4Addr::from(u32::from(two.ip(&host, "web")) & 0xffff_ff00 | 1);
        Cmd::new("nsenter")
            .arg(format!("--net={}", container.netns.display()))
            .args(["dig", "+time=5", "+tries=3", &format!("@{server}")])
            .args(question)
            .ok()
    };
    assert_eq!(dig(&two, &["+short", "one"]).trim(), one.ip(&host, "web").to_string());
    assert_eq!(dig(&two, &["+short", "api"]).lines().count(), 2);
    assert_eq!(dig(&two, &["+tcp", "+short", "ONE.web"]).trim(), one.ip(&host, "web").to_string());
    assert!(dig(&two, &["MX", "one"]).contains("status: NOERROR"), "a missing type is not a missing name");
    assert_eq!(dig(&two, &["+short", "-x", &one.ip(&host, "web").to_string()]).trim(), "one.web.");
    let named = run(&host, &["--network", "web", "--name", "three", "--hostname", "database"]);
    assert_eq!(dig(&two, &["+short", "database"]).trim(), named.ip(&host, "web").to_string());
    let _ = host.shoal(["rm", "-f", "three"]).ok();
    // Check that names also resolve for a program inside the container, which finds the DNS server
    // through `/etc/resolv.conf`.
    assert!(host.shoal(["exec", "two", "nslookup", "one"]).ok().contains(&one.ip(&host, "web").to_string()));
    let _ = host.shoal(["rm", "-f", "one"]).ok();
    assert_eq!(dig(&two, &["+short", "api"]).trim(), two.ip(&host, "web").to_string());
    let resolvers = || {
        let pids = Cmd::new("ip").args(["netns", "pids", &host.netns]).ok();
        pids.split_whitespace()
            .filter(|pid| {
                std::fs::read(format!("/proc/{pid}/cmdline"))
                    .is_ok_and(|line| line.windows(9).any(|part| part == b"\0resolver"))
            })
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    assert_eq!(resolvers().len(), 2, "a parent and its unprivileged child");
    let suspend = || {
        let _ = Cmd::new("kill").arg("-STOP").args(resolvers()).ok();
        let is_stopped = |pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|it| it.contains(") T "));
        eventually("both are suspended", PATIENCE, || resolvers().into_iter().all(is_stopped).then_some(()));
    };
    let is_child =
        |pid: &String| std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| !it.contains("Uid:\t0\t"));
    for kills_child in [false, true] {
        suspend();
        if kills_child {
            let _ = Cmd::new("kill").arg("-KILL").args(resolvers().into_iter().filter(is_child)).ok();
        }
        let _ = host.shoal(["network", "reload"]).ok();
        let address = two.ip(&host, "web").to_string();
        let lookup = || host.shoal(["exec", "two", "nslookup", "api"]).run().stdout;
        eventually("the resolver answers again", PATIENCE, || lookup().contains(&address).then_some(()));
    }
    eventually("one resolver is left", PATIENCE, || (resolvers().len() == 2).then_some(()));
    suspend();
    let _ = host.shoal(["rm", "-f", "two"]).ok();
    eventually("the resolver ends", PATIENCE, || resolvers().is_empty().then_some(()));
}

#[test]
fn a_network_keeps_its_mtu_when_its_last_container_has_gone() {
    let host = host("mtu");
    let _ = host.shoal(["network", "create", "-o", "com.docker.network.driver.mtu=1400", "small"]).ok();
    let read = ["run", "--rm", "--network", "small", "localhost/net:1", "cat", "/sys/class/net/eth0/mtu"];
    for _ in 0..2 {
        assert_eq!(host.shoal(read).ok().trim(), "1400");
    }
}

#[test]
fn resolver_ignores_queries_from_other_networks() {
    let host = host("strangers");
    let _ = host.shoal(["network", "create", "web"]).ok();
    let one = run(&host, &["--network", "web", "--name", "one"]);
    let other = run(&host, &["--name", "other"]);
    let server = Ipv4Addr::from(u32::from(one.ip(&host, "web")) & 0xffff_ff00 | 1);
    let dig = |netns: &Path, more: &[&str]| {
        let at = format!("@{server}");
        let enter = Cmd::new("nsenter").arg(format!("--net={}", netns.display()));
        enter.args(["dig", "+time=5", "+tries=3", &at, "one"]).args(more).run().stdout
    };
    let address = one.ip(&host, "web").to_string();
    assert!(dig(&one.netns, &[]).contains(&address) && dig(&host.netns_path(), &[]).contains(&address));
    for protocol in ["+notcp", "+tcp"] {
        let output = dig(&other.netns, &["+time=1", "+tries=1", protocol]);
        assert!(output.contains("no servers could be reached"), "{output}");
    }
}

/// Starts a DNS server that answers every query with 192.0.2.77.
fn serve_dns(host: &Host, address: Ipv4Addr) {
    let socket = at(&host.netns_path(), move || UdpSocket::bind((address, 53))).expect("the name or port is unused");
    let _ = std::thread::spawn(move || {
        let mut bytes = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut bytes) {
            let question = bytes[12..length].iter().position(|byte| *byte == 0).map_or(length, |end| 12 + end + 5);
            let mut reply = bytes[..question].to_vec();
            reply[2] |= 0x80;
            reply[6..12].copy_from_slice(&[0, 1, 0, 0, 0, 0]);
            reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 77]);
            let _ = socket.send_to(&reply, client);
        }
    });
}

#[test]
fn dns_is_forwarded_after_the_hosts_address_has_changed() {
    let lan = Lan::new(168, 77);
    let host = host("renumbered");
    let server = Host::new("dns");
    let before = lan.plug(&host);
    let upstream = lan.plug(&server);
    serve_dns(&server, upstream);
    host.shoal(["network", "create", "web"]).ok();
    let _client = run(&host, &["--network", "web", "--name", "client", "--dns", &upstream.to_string()]);
    let lookup = host.shoal(["exec", "client", "nslookup", "-type=a", "somewhere.example."]);
    assert!(lookup.ok().contains("192.0.2.77"));
    let after = Ipv4Addr::from_bits(before.to_bits() + 100);
    let change = format!("addr del {before}/24 dev eth0\naddr add {after}/24 dev eth0\n");
    host.cmd("ip").args(["-batch", "-"]).input(change).ok();
    assert!(lookup.ok().contains("192.0.2.77"));
}

#[test]
fn dns_is_forwarded_to_a_server_on_the_hosts_loopback() {
    let host = host("loopback");
    let conf = host.root().join("resolv.conf");
    std::fs::write(&conf, "nameserver 127.0.0.1\n").expect("the test has permission");
    serve_dns(&host, Ipv4Addr::LOCALHOST);
    let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let line = host.cmd("unshare").args(["--mount", "--propagation", "slave", "--", "sh", "-c", script]).arg(&conf);
    let shoal = host.shoal(["run", "--rm", "localhost/net:1", "nslookup", "-type=a", "somewhere.example."]);
    let words: Vec<String> = shoal.line().split(' ').map(str::to_owned).collect();
    let output = line.args(words).run();
    assert!(output.stdout.contains("192.0.2.77"), "{}{}", output.stdout, output.stderr);
}

#[test]
fn a_running_container_is_connected_and_disconnected() {
    let host = host("connect");
    let _ = host.shoal(["network", "create", "back"]).ok();
    let web = run(&host, &["--name", "web"]);
    let db = run(&host, &["--network", "back", "--name", "db"]);
    db.serve_tcp(80, "db");
    let address = db.ip(&host, "back");
    assert_eq!(ask(&web.netns, address, 80), None);
    let _ = host.shoal(["network", "connect", "--alias", "front", "back", "web"]).ok();
    assert!(ask(&web.netns, address, 80).is_some());
    let _ = host.shoal(["network", "connect", "back", "web"]).run().expect_failure();
    let _ = host.shoal(["network", "rm", "back"]).run().expect_failure();
    // After `network connect`, the container can resolve the names of that network's containers,
    // and after `network disconnect` it cannot. Lines that the container added to `/etc/hosts` must
    // be preserved.
    let _ = host.shoal(["exec", "web", "sh", "-c", "echo 192.0.2.7 mine >> /etc/hosts"]).ok();
    let query = || host.shoal(["exec", "web", "nslookup", "db"]).run().stdout;
    assert!(query().contains(&address.to_string()), "{}", query());
    let _ = host.shoal(["network", "disconnect", "back", "web"]).ok();
    assert!(!query().contains(&address.to_string()));
    let hosts = host.shoal(["exec", "web", "cat", "/etc/hosts"]).ok();
    assert!(hosts.contains("192.0.2.7 mine") && !hosts.contains("10.93."), "{hosts}");
    assert_eq!(ask(&web.netns, address, 80), None);
    let _ = host.shoal(["rm", "-f", "db"]).ok();
    let _ = host.shoal(["network", "rm", "back"]).ok();
}

#[test]
fn reload_restores_a_flushed_ruleset() {
    let (_lan, host, client, address, _) = with_client("reload", 5);
    // While the test holds this lock, no monitor repairs the filters.
    std::fs::create_dir_all(host.root().join("run")).expect("the test has permission");
    let lock = File::create(host.root().join("run/#filters")).expect("the test has permission");
    lock.lock().expect("no monitor runs yet");
    let web = run(&host, &["-p", "8080:80"]);
    web.serve_tcp(80, "web");
    let flush_and_reload = || {
        let _ = host.cmd("nft").args(["flush", "ruleset"]).ok();
        assert_eq!(ask(&client.netns_path(), address, 8080), None);
        let _ = host.shoal(["network", "reload"]).ok();
        ask(&client.netns_path(), address, 8080)
    };
    assert!(flush_and_reload().is_some());

    let record = host.root().join("data/containers").join(&web.id).join("record.json");
    std::fs::write(&record, "{").expect("the test has permission");
    let answer = flush_and_reload();
    // The host's cleanup removes only the containers that it can list.
    let _ = host.shoal(["rm", "-f", &web.id]).ok();
    assert!(answer.is_some(), "a running container with an unreadable record gets its port back");
    assert_eq!(ask(&client.netns_path(), address, 8080), None);
}

#[test]
fn containers_do_not_turn_the_host_into_a_router() {
    let (_lan, host, client, address, other) = with_client("router", 7);
    let far_lan = Lan::new(77, 8);
    let far = Host::new("far");
    let inner = Host::new("cable");
    let outer = far_lan.plug(&far);
    // Give the host a second interface, `eth1`, and connect it to the switch of the second LAN.
    let _ = inner.cmd("ip").args(["link", "add", "eth1", "type", "veth", "peer", "name", "eth0"]).ok();
    let _ = inner.cmd("ip").args(["link", "set", "eth1", "netns", &host.netns]).ok();
    let _ = inner.cmd("ip").args(["link", "set", "eth0", "netns", &far_lan.switch().netns]).ok();
    let _ = far_lan.switch().cmd("ip").args(["link", "set", "eth0", "master", "br0", "up"]).ok();
    let _ = host.cmd("ip").args(["addr", "add", "10.77.8.100/24", "dev", "eth1"]).ok();
    let _ = host.cmd("ip").args(["link", "set", "eth1", "up"]).ok();
    let _ = client.cmd("ip").args(["route", "add", "10.77.8.0/24", "via", &address.to_string()]).ok();
    let _ = far.cmd("ip").args(["route", "add", "10.77.7.0/24", "via", "10.77.8.100"]).ok();
    let forwarding = |value: &str| host.cmd("sysctl").args(["-w", &format!("net.ipv4.ip_forward={value}")]).ok();
    let reaches = |netns: &Path, address: Ipv4Addr| {
        let ping = Cmd::new("nsenter").arg(format!("--net={}", netns.display()));
        ping.args(["ping", "-c", "1", "-W", "3", &address.to_string()]).run().status.success()
    };
    let _ = forwarding("1");
    assert!(reaches(&client.netns_path(), outer), "the route must work with forwarding on");
    let _ = forwarding("0");
    // Enable IP forwarding on eth1 only, before shoal starts a container. shoal must not take that
    // as permission to route other hosts' traffic that arrives on eth0.
    let _ = host.cmd("sysctl").args(["-w", "net.ipv4.conf.eth1.forwarding=1"]).ok();
    let boxed = run(&host, &[]);
    assert!(reaches(&boxed.netns, outer) && reaches(&boxed.netns, other), "containers go everywhere");
    assert!(!reaches(&client.netns_path(), outer), "other traffic must not be forwarded");
    for repair in [&["network", "reload"][..], &["run", "--rm", "localhost/net:1", "true"]] {
        let _ = host.cmd("nft").args(["flush", "ruleset"]).ok();
        let _ = host.shoal(repair).ok();
        assert!(!reaches(&client.netns_path(), outer), "traffic is forwarded after {repair:?}");
    }
    // Under a new name, the client's interface counts as one that was added later.
    let classify =
        r#"table ip qos { chain post { type filter hook postrouting priority -150; meta priority set "1:1"; }; }"#;
    let _ = host.cmd("nft").arg(classify).ok();
    for change in ["eth0 down", "eth0 name late0", "late0 up"] {
        let _ = host.cmd("ip").args(["link", "set"]).args(change.split(' ')).ok();
    }
    assert!((0..3).any(|_| reaches(&client.netns_path(), address)), "the renamed interface must work");
    assert!(!reaches(&client.netns_path(), outer), "classified traffic of a later interface is forwarded");
    // If other software (a hotspot, VMs, another engine) sets up NAT, its traffic must still be
    // forwarded.
    let nat = "table ip nat { chain post { type nat hook postrouting priority 100; oifname eth1 masquerade; }; }";
    let _ = host.cmd("nft").arg(nat).ok();
    assert!(reaches(&client.netns_path(), outer), "traffic with foreign NAT must be forwarded");
    let doctor = || host.shoal(["system", "doctor"]).run().stdout;
    let report = doctor();
    let (_, remedy) = report.lines().find_map(|line| line.split_once("sysctl.d and run: ")).expect("a way out");
    let _ = host.cmd("nft").arg("delete table ip nat").ok();
    let _ = host.cmd("sh").args(["-c", remedy]).ok();
    let _ = host.shoal(["network", "reload"]).ok();
    assert!(reaches(&client.netns_path(), outer) && !doctor().contains("sysctl.d"), "the block must be lifted");
}

#[test]
fn machines_on_a_bridge_of_the_host_reach_each_other_as_before() {
    let host = host("machines");
    let _ = host.cmd("ip").args(["link", "add", "br0", "type", "bridge"]).ok();
    let _ = host.cmd("ip").args(["link", "set", "br0", "up"]).ok();
    let machines = ["1", "2"].map(|number| {
        let machine = Host::new("machine");
        let port = format!("tap{number}");
        let link = ["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &machine.netns];
        let _ = host.cmd("ip").args(link).ok();
        let _ = host.cmd("ip").args(["link", "set", &port, "master", "br0", "up"]).ok();
        let _ = machine.cmd("ip").args(["addr", "add", &format!("10.77.11.{number}/24"), "dev", "eth0"]).ok();
        let _ = machine.cmd("ip").args(["link", "set", "eth0", "up"]).ok();
        machine
    });
    let reaches = || machines[0].cmd("ping").args(["-c", "1", "-W", "2", "10.77.11.2"]).run().status.success();
    assert!(reaches());
    let _boxed = run(&host, &[]);
    assert!(reaches(), "bridged traffic must pass, even with br_netfilter");
}

#[test]
fn macvlan_container_gets_an_address_on_the_hosts_lan() {
    let (_lan, host, client, _, other) = with_client("macvlan", 9);
    let create = |parent: &str, name: &str| {
        let parent = format!("parent={parent}");
        let flags = ["-d", "macvlan", "--subnet", "10.77.9.0/24", "--ip-range", "10.77.9.64/28", "-o", &parent, name];
        host.shoal(["network", "create"]).args(flags).ok()
    };
    let _ = (create("eth0", "lan"), create("eth7", "lost"));
    let boxed = run(&host, &["--network", "lan", "--name", "box"]);
    boxed.serve_tcp(80, "box");
    let address = boxed.ip(&host, "lan");
    assert_eq!(address.octets()[3] & 0xf0, 64, "{address} is of the range");
    assert_eq!(ask(&client.netns_path(), address, 80), Some(format!("box {other}")));
    let refused = host.shoal(["run", "--rm", "--network", "lost", "localhost/net:1", "true"]).run().expect_failure();
    assert!(refused.stderr.contains("interface eth7"), "{}", refused.stderr);
    let _ = host.shoal(["network", "disconnect", "lan", "box"]).ok();
    let unknown = "--driver-opt=com.docker.network.endpoint.sysctls=net.ipv4.conf.IFNAME.unknown=1";
    let _ = host.shoal(["network", "connect", unknown, "lan", "box"]).run().expect_failure();
    let interfaces = host.shoal(["exec", "box", "cat", "/proc/net/dev"]).ok();
    assert!(!interfaces.contains("eth"), "a failed connect left its interface: {interfaces}");
    let _ = host.shoal(["rm", "-f", "box"]).ok();
    let _ = host.shoal(["network", "rm", "lan", "lost"]).ok();
    assert!(host.cmd("ip").args(["-o", "link"]).ok().contains("eth0"), "the parent interface must remain");
}

#[test]
fn container_dns_works_when_host_port_53_is_in_use() {
    let (_lan, host, client, address, _) = with_client("port53", 10);
    // First, let a program on the host listen on port 53. DNS in containers must still work.
    let server = at(&host.netns_path(), || (UdpSocket::bind("0.0.0.0:53"), TcpListener::bind("0.0.0.0:53")));
    let _ = host.shoal(["network", "create", "web"]).ok();
    let one = run(&host, &["--network", "web", "--name", "one"]);
    let _ = run(&host, &["--network", "web", "--name", "two"]);
    let known = |name: &str, of: &Box| {
        let output = host.shoal(["exec", "two", "nslookup", name]).run().stdout;
        assert!(output.contains(&of.ip(&host, "web").to_string()), "{name}: {output}");
    };
    known("one", &one);
    let _ = host.shoal(["rm", "-f", "one"]).ok();
    // The resolver starts again while the port is free, and must leave it free.
    drop(server);
    let _ = host.shoal(["rm", "-f", "two"]).ok();
    let _ = run(&host, &["--network", "web", "--name", "two"]);
    let bind = || UdpSocket::bind("0.0.0.0:53").and_then(|_| TcpListener::bind("0.0.0.0:53")).map(drop);
    at(&host.netns_path(), bind).expect("a name server can start after shoal");
    let dns = run(&host, &["--network", "web", "--name", "three", "-p", "53:53/udp", "-p", "53:53"]);
    dns.serve_udp(53, "dns");
    eventually("the container answers", PATIENCE, || {
        ask_udp(&client.netns_path(), address, 53).filter(|output| output.starts_with("dns "))
    });
    known("three", &dns);
}

#[test]
fn a_closed_nftables_table_is_reported_with_the_rules_to_add() {
    let host = host("foreign");
    let table = "table inet filter { chain pass { type filter hook forward priority 0; counter reject; }; \
                 chain input { type filter hook input priority 0; policy drop; }; }";
    let _ = host.cmd("nft").args([table]).ok();
    let warnings = |network: &str| {
        host.shoal(["run", "--rm", "--network", network, "localhost/net:1", "true"]).run().expect_success().stderr
    };
    let _ = host.shoal(["network", "create", "names"]).ok();
    assert!(!warnings("bridge").contains("DNS"));
    let printed = warnings("names");
    let rules = host.cmd("nft").args(["list", "table", "inet", "filter"]).ok();
    assert!(!rules.contains("accept\n"), "foreign rules were modified: {rules}");

    let _ = run(&host, &["--network", "names", "--name", "one"]);
    // Runs the hint that the doctor gives for `cause`, and returns that command.
    let obey = |cause: &str| {
        let report = host.shoal(["system", "doctor"]).run().stdout;
        let hint = report.lines().skip_while(|line| !line.contains(cause)).nth(1);
        let command = hint.and_then(|hint| hint.rsplit_once(": ")).expect(&report).1.to_owned();
        let _ = match command.strip_prefix("shoal ") {
            Some(own) => host.shoal(own.split(' ').chain(["-t", "0"])).ok(),
            None => host.cmd("sh").args(["-ec", &command]).ok(),
        };
        command
    };
    for chain in ["chain input of table inet filter", "chain pass of table inet filter"] {
        assert!(printed.contains(&obey(chain)), "{printed}");
    }
    assert_eq!(warnings("names"), "");
    for (change, cause) in [
        ("echo 0 | tee /proc/sys/net/ipv4/conf/sh-*/forwarding", "forwarding is 0"),
        ("ip link del group 0x73687665", "container one has lost its link"),
    ] {
        let _ = host.cmd("sh").args(["-ec", change]).ok();
        obey(cause);
    }
    assert!(host.shoal(["system", "doctor"]).ok().contains("no probe from the containers' side is lost"));
}

#[test]
fn a_link_has_the_dhcp_filter_before_dhcpcd_is_installed() {
    let host = host("dhcp-filter");
    let _ = run(&host, &["--name", "one"]);
    let show = "tc filter show dev $(ip -br link show group 0x73687665 | cut -d@ -f1) egress";
    let filters = host.cmd("sh").args(["-ec", show]).ok();
    assert!(filters.contains("bpf"), "{filters}");
}

#[test]
fn an_interface_of_the_host_never_becomes_a_networks_bridge() {
    let host = host("bridges");
    let bridge = |name: &str| host.cmd("ip").args(["link", "add", name, "type", "bridge"]).ok();
    let create = |network: &str, name: &str| {
        let option = format!("com.docker.network.bridge.name={name}");
        host.shoal(["network", "create", "-o", &option, network]).run()
    };
    let _ = bridge("lan0");
    assert!(create("one", "lan0").expect_failure().stderr.contains("interface lan0 already exists"));
    let _ = create("one", "own0").expect_success();
    assert!(create("two", "own0").expect_failure().stderr.contains("network one"));
    // Simulate another program creating a bridge named `own0` before shoal creates it for the
    // network. shoal must neither use nor delete that bridge.
    let _ = bridge("own0");
    let refused = host.shoal(["run", "--rm", "--network", "one", "localhost/net:1", "true"]).run().expect_failure();
    assert!(refused.stderr.contains("not created for network one"), "{}", refused.stderr);
    let _ = host.shoal(["network", "rm", "one"]).ok();
    let links = host.cmd("ip").args(["-o", "link"]).ok();
    assert!(links.contains("own0") && links.contains("lan0"), "{links}");
}

#[test]
fn many_ports_are_published_in_one_go() {
    let (_lan, host, client, address, _) = with_client("many", 6);
    let before = Instant::now();
    let web = run(&host, &["-p", "20000-20499:20000-20499"]);
    let took = before.elapsed();
    web.serve_tcp(20_321, "web");
    assert!(ask(&client.netns_path(), address, 20_321).is_some());
    assert!(ask(&host.netns_path(), Ipv6Addr::LOCALHOST, 20_321).is_some(), "::1 must be forwarded too");
    // Guard against a performance regression: when ports were set up one at a time, publishing 500
    // of them took minutes.
    assert!(took < integration::scaled(Duration::from_secs(20)), "500 ports took {took:?}");
}

#[test]
fn volumes_keep_their_content_and_are_filled_from_the_image() {
    let host = host("volume");
    let _ = host.shoal(["volume", "create", "data", "--label", "kind=test"]).ok();
    let sh = |volume: &str, script: &str| {
        host.shoal(["run", "--rm", "-v", volume, "localhost/net:1", "sh", "-c", script]).ok()
    };
    let _ = sh("data:/d", "echo kept > /d/file");
    assert_eq!(sh("data:/d", "cat /d/file").trim(), "kept");
    // Mount a new volume at `/etc`, so that it is filled with the image's files, and change a file
    // in it. A second container with the same volume must see the change.
    assert!(sh("etc:/etc", "cat /etc/passwd; echo changed > /etc/passwd").contains("root:x:0:0"));
    assert_eq!(sh("etc:/etc", "cat /etc/passwd").trim(), "changed");
    assert_eq!(host.shoal(["volume", "ls", "-q"]).ok().lines().collect::<Vec<_>>(), ["data", "etc"]);
    let keeper = host.shoal(["create", "-v", "data:/d", "localhost/net:1"]).ok();
    let used = host.shoal(["volume", "rm", "data"]).run().expect_failure();
    assert!(used.stderr.contains("in use"), "{}", used.stderr);
    let _ = host.shoal(["rm", keeper.trim()]).ok();
    assert!(host.shoal(["volume", "prune", "-a", "-f"]).ok().contains("etc"));
}

#[test]
fn router_advertisements_from_containers_are_ignored() {
    let host = host("ra");
    let knob = |place: &[&str], interface: &str, name: &str| {
        let path = format!("/proc/sys/net/ipv6/conf/{interface}/{name}");
        let text = match place {
            [] => host.cmd("cat").arg(&path).ok(),
            flags => host.shoal(["exec"]).args(flags).args(["cat", &path]).ok(),
        };
        text.trim().to_owned()
    };
    let _plain = run(&host, &["--name", "plain"]);
    let bridge =
        |network: &str| host.shoal(["network", "inspect", "-f", "{{.Bridge}}", network]).ok().trim().to_owned();
    assert_eq!(knob(&["plain"], "eth0", "disable_ipv6"), "1");
    assert_eq!(knob(&[], &bridge("bridge"), "disable_ipv6"), "1");
    let _ =
        host.shoal(["network", "create", "--ipv6", "--subnet", "10.91.0.0/24", "--subnet", "fd91::/64", "six"]).ok();
    let _six = run(&host, &["--name", "six", "--network", "six"]);
    assert_eq!((knob(&["six"], "eth0", "accept_ra"), knob(&["six"], "eth0", "disable_ipv6")), ("0".into(), "0".into()));
    assert_eq!(knob(&[], &bridge("six"), "accept_ra"), "0");
}

#[test]
fn default_route_and_published_ports_use_a_non_internal_network() {
    let host = host("outward");
    for flags in [&["--internal", "inner"][..], &["front"], &["third"]] {
        let _ = host.shoal(["network", "create"]).args(flags).ok();
    }
    let boxed = run(&host, &["--name", "box", "--network", "inner", "--network", "front", "-p", "18080:80"]);
    boxed.serve_tcp(80, "box");
    let route = || host.shoal(["exec", "box", "ip", "route"]).ok();
    let by = |network: &str| {
        boxed.ip(&host, network).octets()[..3].iter().map(|part| format!("{part}.")).collect::<String>()
    };
    let default = |network: &str| {
        let text = route();
        let line = text.lines().find(|line| line.starts_with("default")).unwrap_or_default().to_owned();
        assert!(line.contains(&by(network)), "{network}: {text}");
    };
    default("front");
    assert!(ask(&host.netns_path(), Ipv4Addr::LOCALHOST, 18080).is_some(), "published though the first is internal");
    // Disconnect the container from the network that provides its default route. The default route
    // must move to one of its other networks.
    let _ = host.shoal(["network", "connect", "third", "box"]).ok();
    let _ = host.shoal(["network", "disconnect", "front", "box"]).ok();
    default("third");
    assert!(ask(&host.netns_path(), Ipv4Addr::LOCALHOST, 18080).is_some(), "published anew");
    assert!(ask(&host.netns_path(), Ipv6Addr::LOCALHOST, 18080).is_some(), "::1 must be forwarded too");
    let _ = host.shoal(["network", "disconnect", "third", "box"]).ok();
    assert!(!route().contains("default"));
    let _ = host.shoal(["network", "connect", "front", "box"]).ok();
    default("front");
}

#[test]
fn connect_options_survive_restart_and_rename_updates_dns() {
    let host = host("kept");
    let _ = host.shoal(["network", "create", "--subnet", "10.92.0.0/24", "web"]).ok();
    let _ = run(&host, &["--name", "client", "--network", "web"]);
    let boxed = run(&host, &["--name", "box", "--network-alias", "mine"]);
    let mac = "02:5c:00:00:00:77";
    let fixed = ["--alias", "db", "--ip", "10.92.0.77", "--mac-address", mac, "web", "box"];
    let bad = host.shoal(["network", "connect", "--mac-address", "02:5c", "web", "box"]).run().expect_failure();
    assert!(bad.stderr.contains("02:5c"), "{}", bad.stderr);
    let _ = host.shoal(["network", "connect"]).args(fixed).ok();
    let found = |name: &str| {
        let outcome = host.shoal(["exec", "client", "nslookup", name]).run();
        outcome.status.success() && outcome.stdout.contains("10.92.0.77")
    };
    let check = |when: &str| {
        eventually(when, PATIENCE, || found("db").then_some(()));
        assert!(!found("mine"), "the alias of run is for its own networks");
        assert_eq!(boxed.ip(&host, "web"), Ipv4Addr::new(10, 92, 0, 77));
        assert!(host.shoal(["exec", "box", "ip", "link"]).ok().contains(mac), "{when}");
    };
    check("connected");
    let _ = host.shoal(["restart", "-t", "0", "box"]).ok();
    check("restarted");
    let _ = host.shoal(["rename", "box", "crate"]).ok();
    eventually("the new name is known", PATIENCE, || found("crate").then_some(()));
    assert!(!found("box"), "the former name is free");
    assert!(host.shoal(["network", "inspect", "web"]).ok().contains("\"crate\""));
}

#[test]
fn killed_resolver_is_restarted() {
    let host = host("revive");
    let _ = host.shoal(["network", "create", "web"]).ok();
    let one = run(&host, &["--name", "one", "--network", "web"]);
    let _ = run(&host, &["--name", "two", "--network", "web"]);
    let id = host.shoal(["network", "inspect", "-f", "{{.Id}}", "web"]).ok();
    let file = host.root().join("run/networks").join(id.trim()).join("resolver.pid");
    let process = || -> Option<i32> {
        let text = std::fs::read(&file).ok()?;
        let value: serde_json::Value = serde_json::from_slice(&text).ok()?;
        i32::try_from(value["pid"].as_i64()?).ok()
    };
    let first = eventually("the resolver writes its PID file", PATIENCE, process);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(first), nix::sys::signal::Signal::SIGKILL)
        .expect("the test has permission");
    eventually("a new resolver is running", PATIENCE, || process().filter(|pid| *pid != first));
    let address = one.ip(&host, "web").to_string();
    eventually("names are known", PATIENCE, || {
        host.shoal(["exec", "two", "nslookup", "one", "127.0.0.11"]).run().stdout.contains(&address).then_some(())
    });
}

#[test]
fn host_ipv6_and_loopback_reach_containers_with_and_without_ipv6() {
    let host = host("forward");
    let plain = run(&host, &["--name", "plain", "-p", "8080:80", "-p", "5353:53/udp", "-p", "[::1]:8081:80"]);
    plain.serve_tcp(80, "plain");
    plain.serve_udp(53, "plain");
    let netns = host.netns_path();
    for port in [8080, 8081] {
        let output = ask(&netns, Ipv6Addr::LOCALHOST, port).unwrap_or_else(|| panic!("[::1]:{port} does not answer"));
        assert!(output.starts_with("plain "), "{output}");
    }
    let answer = at(&netns, || {
        let socket = UdpSocket::bind("[::1]:0").ok()?;
        socket.set_read_timeout(Some(integration::scaled(PATIENCE))).ok()?;
        socket.send_to(b"?", (Ipv6Addr::LOCALHOST, 5353)).ok()?;
        let mut buffer = [0; 64];
        let (length, from) = socket.recv_from(&mut buffer).ok()?;
        Some((String::from_utf8_lossy(&buffer[..length]).into_owned(), from.port()))
    });
    let (output, port) = answer.expect("a datagram comes back");
    assert!(output.starts_with("plain ") && port == 5353, "{output} from {port}");
    let _ = host.cmd("ip").args(["-6", "addr", "add", "fd99::1/64", "dev", "lo"]).ok();
    assert!(ask(&netns, "fd99::1".parse::<Ipv6Addr>().expect("an address"), 8080).is_some());
    // Check that another program cannot bind the published port on `::1`, because shoal has
    // reserved it. Then check that a container on an IPv6 network is reachable through `::1`. That
    // address needs its own check, because kernel NAT cannot forward it.
    assert!(at(&netns, || TcpListener::bind((Ipv6Addr::LOCALHOST, 8081)).is_err()));
    let _ =
        host.shoal(["network", "create", "--ipv6", "--subnet", "10.94.0.0/24", "--subnet", "fd94::/64", "six"]).ok();
    let six = run(&host, &["--name", "six", "--network", "six", "-p", "8090:80"]);
    six.serve_tcp(80, "six");
    assert!(ask(&netns, Ipv6Addr::LOCALHOST, 8090).is_some_and(|output| output.starts_with("six ")));
    assert!(ask(&netns, "fd99::1".parse::<Ipv6Addr>().expect("an address"), 8090).is_some());
}

#[test]
fn the_host_end_of_a_veth_pair_takes_no_ip_packets() {
    let host = host("port");
    let ip = |line: &str| host.cmd("ip").args(line.split(' ')).ok();
    let _ = host.shoal(["network", "create", "--internal", "--ipv6", "inner"]).ok();
    let server = at(&host.netns_path(), || UdpSocket::bind("0.0.0.0:7000").expect("a free port"));
    server.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("a timeout");
    for network in ["bridge", "inner"] {
        let container = run(&host, &["--network", network]);
        let links: serde_json::Value = serde_json::from_str(&ip("-j link show type veth")).expect("JSON");
        let port = links[0]["ifname"].as_str().expect("a name");
        // Without the bridge, ordinary packets arrive on the host's end itself. Under a new name,
        // the link is not repaired.
        let _ = host
            .cmd("ip")
            .args(["-batch", "-"])
            .input(format!("link set {port} down\nlink set {port} name loose nomaster\nlink set loose up\n"))
            .ok();
        let port = "loose";
        ip(&format!("address add 192.0.2.1/24 dev {port}"));
        let client = at(&container.netns, || {
            let _ = Cmd::new("ip").args(["address", "add", "192.0.2.2/24", "dev", "eth0"]).ok();
            UdpSocket::bind("192.0.2.2:0").expect("a free port")
        });
        client.send_to(b"1", "192.0.2.1:7000").expect("a route");
        ip(&format!("link set {port} group default"));
        client.send_to(b"2", "192.0.2.1:7000").expect("a route");
        let mut received = [0];
        server.recv(&mut received).expect("the firewall lets other groups pass");
        assert_eq!(&received, b"2", "{network}");
        assert_eq!(host.cmd("cat").arg(format!("/proc/sys/net/ipv6/conf/{port}/disable_ipv6")).ok().trim(), "1");
        ip("link del loose");
        let _ = host.shoal(["rm", "-f", &container.id]).ok();
    }
}

#[test]
fn the_resolver_is_confined_and_reads_new_names_with_any_umask() {
    let host = host("confined");
    let shoal =
        |line: &str| host.cmd("sh").arg("-c").arg(format!("umask 077; {}", host.shoal(line.split(' ')).line())).ok();
    let id = shoal("network create web");
    shoal("run -d --name one --network web localhost/net:1 sleep 1000");
    let file = host.root().join("run/networks").join(id.trim()).join("resolver.pid");
    let record: serde_json::Value = serde_json::from_slice(&std::fs::read(file).expect("a file")).expect("JSON");
    integration::user::assert_confined(&record["pid"], 0);
    shoal("network create --subnet 10.77.0.0/24 later");
    shoal("network connect --alias second later one");
    let gateway = host.shoal(["network", "inspect", "-f", "{{(index .IPAM.Config 0).Gateway}}", "web"]).ok();
    assert!(shoal(&format!("exec one nslookup -type=a second. {}", gateway.trim())).contains("10.77.0."));
}

#[test]
fn idle_connections_do_not_block_the_resolver() {
    let host = host("idle-dns");
    let _ = host.shoal(["network", "create", "--subnet", "10.78.0.0/24", "web"]).ok();
    let one = run(&host, &["--name", "one", "--network", "web"]);
    let answer = at(&one.netns, || {
        let _idle: Vec<_> = (0..40).map(|_| TcpStream::connect("10.78.0.1:53").expect("a connection")).collect();
        Cmd::new("dig").args(["+tcp", "+tries=1", "+short", "@10.78.0.1", "one"]).ok()
    });
    assert_eq!(answer.trim(), one.ip(&host, "web").to_string());
}
