//! Tests the repair of packet filters on a host without a node.

use crate::network::{PATIENCE, ask, at, run, with_client};
use integration::eventually;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

#[test]
fn monitors_restore_deleted_filters_and_doctor_reports_missing_ones() {
    let (_lan, host, client, address, _) = with_client("repair", 31);
    let first = run(&host, &[]);
    let web = run(&host, &["-p", "8080:80"]);
    web.serve_tcp(80, "web");
    let listed = || {
        let text = host.cmd("nft").args(["--stateless", "list table inet shoal"]).run().stdout;
        // The order of a set's elements depends on its history.
        let mut words: Vec<String> = text.replace(',', " ").split_whitespace().map(str::to_owned).collect();
        words.sort();
        words
    };
    let create = "network create -o com.docker.network.bridge.name=anew --subnet 172.29.7.0/24 \
                  -o com.docker.network.bridge.enable_ip_masquerade=false anew";
    let _ = host.shoal(create.split(' ')).ok();
    let anew = run(&host, &["--network", "anew"]);
    let whole = listed();
    let removed = run(&host, &["-p", "8081:80"]);
    let _ = host.shoal(["network", "create", "gone"]).ok();
    let apart = run(&host, &["--network", "gone", "-p", "8082:80"]);
    let saved = host.cmd("nft").arg("list table inet shoal").ok();
    let _ = host.shoal(["rm", "-f", &removed.id, &apart.id]).ok();
    let _ = host.shoal(["network", "rm", "gone"]).ok();
    let _ = host.cmd("nft").args(["-f", "-"]).input(format!("flush ruleset\n{saved}\n")).ok();
    eventually("the saved ports and the saved network are gone", PATIENCE, || (listed() == whole).then_some(()));
    let delete = |command: &str| {
        let _ = host.cmd("nft").arg(command).ok();
        eventually(&format!("the table is whole after `{command}`"), PATIENCE, || (listed() == whole).then_some(()));
    };
    // An earlier network with this bridge name and subnet had other settings.
    for former in ["routed { anew }", "internal { anew }", "masq4 { 172.29.7.0/24 }"] {
        delete(&format!("add element inet shoal {former}; flush chain inet shoal forward"));
    }
    delete("flush ruleset");
    delete("add table inet shoal { flags dormant; }");
    delete("flush chain inet shoal forward");
    let forward = host.cmd("nft").args(["-a", "list chain inet shoal forward"]).ok();
    let (_, handle) = forward.lines().find_map(|line| line.split_once("iifname @internal drop # ")).expect("a rule");
    delete(&format!("replace rule inet shoal forward {handle} iifname @internal accept"));
    // Another monitor takes over.
    let _ = host.shoal(["rm", "-f", &first.id]).ok();
    delete("flush set inet shoal bridges");
    delete("delete element inet shoal port4 { tcp . 8080 }");
    assert!(ask(&client.netns_path(), address, 8080).is_some());

    let _ = host.shoal(["rm", "-f", &web.id, &anew.id]).ok();
    let _ = host.shoal(["network", "rm", "anew"]).ok();
    let _ = host.cmd("nft").arg("flush chain inet shoal forward").ok();
    let report = host.shoal(["system", "doctor"]).run().expect_code(1).stdout;
    assert!(report.contains("missing: rules of table inet shoal"), "{report}");
    let _ = host.shoal(["network", "reload"]).ok();
    let report = host.shoal(["system", "doctor"]).run().stdout;
    assert!(report.contains("no packet filter is missing"), "{report}");

    let _ = host.shoal(["network", "prune", "-f"]).ok();
    let left =
        host.cmd("sh").args(["-ec", "ip link; nft list set inet shoal bridges; nft list set inet shoal nets4"]).ok();
    assert!(!left.contains("sh-") && !left.contains("elements"), "{left}");
    run(&host, &["-p", "8080:80"]).serve_tcp(80, "web");
    assert!(ask(&client.netns_path(), address, 8080).is_some());
}

#[test]
fn a_half_closed_connection_keeps_its_translation_for_an_hour() {
    let (_lan, host, client, address, _) = with_client("half", 41);
    let _server = at(&run(&host, &["-p", "8080:80"]).netns, || TcpListener::bind("0.0.0.0:80").unwrap());
    let stream = at(&client.netns_path(), move || TcpStream::connect((address, 8080)).unwrap());
    stream.shutdown(Shutdown::Write).unwrap();
    let seconds: u32 = eventually("the connection is half closed", PATIENCE, || {
        host.cmd("cat").arg("/proc/net/nf_conntrack").ok().split_once(" CLOSE_WAIT")?.0.rsplit(' ').next()?.parse().ok()
    });
    assert!(seconds > 3_000, "{seconds}");
}

#[test]
fn outgoing_connections_survive_a_loss_of_the_uplink_and_follow_a_new_address() {
    let (_lan, host, client, _, other) = with_client("uplink", 42);
    let server = at(&client.netns_path(), || TcpListener::bind("0.0.0.0:7000").unwrap());
    let mut inside = at(&run(&host, &[]).netns, move || TcpStream::connect((other, 7000)).unwrap());
    let (mut outside, _) = server.accept().unwrap();
    let ip = |lines: &str| host.cmd("ip").args(["-batch", "-"]).input(lines).ok();
    let sources = || host.cmd("nft").arg("list map inet shoal sources4").ok();
    ip("link set eth0 down");
    ip("link set eth0 up");
    outside.write_all(b"late").unwrap();
    inside.set_read_timeout(Some(PATIENCE)).unwrap();
    inside.read_exact(&mut [0; 4]).expect("the server's data arrives");
    ip("address flush eth0\naddress add 192.0.2.9/24 dev eth0");
    eventually("the new address is used", PATIENCE / 3, || sources().contains("192.0.2.9").then_some(()));
}

#[test]
fn a_transaction_may_exceed_the_usual_buffer_of_its_socket() {
    use kernel::netlink::{Family, Socket};
    use kernel::nftables::Batch;
    let commit = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("the tests run as root");
        let chain = "a".repeat(250);
        let mut batch = Batch::new("large");
        batch.table(false).chain(&chain, None);
        for _ in 0..40_000 {
            batch.chain_flush(&chain);
        }
        let (buffer, last) = batch.finish();
        assert!(buffer.bytes().len() > 10 << 20);
        assert_eq!(Socket::open(Family::Netfilter).unwrap().transaction(&buffer, last).unwrap(), []);
    };
    std::thread::spawn(commit).join().unwrap();
}

#[test]
fn monitors_repair_a_bridge_and_keep_its_ports_isolated() {
    let (_lan, host, client, address, _) = with_client("links", 32);
    let create =
        "network create -o com.docker.network.bridge.name=own -o com.docker.network.bridge.enable_icc=false own";
    let _ = host.shoal(create.split(' ')).ok();
    run(&host, &["--network", "own", "-p", "8080:80"]).serve_tcp(80, "web");
    for change in ["link set own down", "address flush own", "route flush dev own", "link del own"] {
        let _ = host.cmd("ip").args(change.split(' ')).ok();
        eventually(&format!("the port answers after `{change}`"), PATIENCE, || {
            ask(&client.netns_path(), address, 8080)
        });
    }
    assert!(host.cmd("bridge").args(["-d", "link"]).ok().contains("isolated on"));
}

#[test]
fn a_published_port_obeys_the_rules_of_ufw() {
    let _ = integration::binaries::tool("ufw", "ufw");
    let (_lan, host, client, address, other) = with_client("ufw", 33);
    let files = integration::Host::new("ufw").with_private_files(&[]);
    let netns = std::fs::File::open(host.netns_path()).expect("the host exists");
    let enter = format!("--net=/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&netns));
    let ufw = |line: &str| files.cmd("nsenter").args([&enter, "ufw"]).args(line.split(' ')).ok();
    let _ = host.shoal(["network", "create", "-o", "com.docker.network.bridge.name=own", "own"]).ok();
    run(&host, &["--network", "own", "-p", "8080:80"]).serve_tcp(80, "web");
    let is_open = || ask(&client.netns_path(), address, 8080).is_some();
    // Port 80 is the container's, which opens nothing.
    for line in ["limit 22/tcp", "allow log 80", "allow WWW", "--force enable"] {
        ufw(line);
    }
    let warning = host.shoal(["run", "--rm", "-p", "9000-9001:80-81", "localhost/net:1", "true"]).run().stderr;
    assert!(warning.contains("run: ufw allow 9000:9001/tcp") && warning.lines().count() == 1, "{warning}");
    assert!(!is_open());
    ufw(&format!("allow proto tcp from {other} to {address} port 443,8000:8090"));
    eventually("the port opens", PATIENCE, || is_open().then_some(()));
    ufw(&format!("insert 1 reject from {other}"));
    eventually("the port closes", PATIENCE, || (!is_open()).then_some(()));
    ufw("disable");
    eventually("the exceptions are gone", PATIENCE, || {
        (!host.cmd("iptables-save").ok().contains("SHOAL")).then_some(())
    });
}

#[test]
fn the_printed_rules_restrict_a_port_in_both_address_families() {
    let (_lan, host, client, address, _) = with_client("restrict", 34);
    let sh = |host: &integration::Host, script: &str| host.cmd("sh").args(["-ec", script]).ok();
    sh(&host, "ip addr add fd34::1/64 dev eth0 nodad; iptables -A INPUT -i eth0 -j DROP");
    sh(&client, "ip addr add fd34::2/64 dev eth0 nodad");
    run(&host, &["-p", "8080:80"]).serve_tcp(80, "web");
    let addresses: [std::net::IpAddr; 2] = [address.into(), "fd34::1".parse().expect("an address")];
    let open = || addresses.map(|address| ask(&client.netns_path(), address, 8080).is_some());
    eventually("the port is open", PATIENCE, || (open() == [true; 2]).then_some(()));
    let doctor = host.shoal(["system", "doctor"]);
    for (_, rule) in doctor.run().stdout.lines().filter_map(|line| line.split_once("run and save: ")) {
        sh(&host, &rule.replace("NETWORK", if rule.starts_with("ip6") { "fd35::/64" } else { "192.0.2.0/24" }));
    }
    assert_eq!(open(), [false; 2]);
    assert!(!doctor.run().stdout.contains("8080/tcp"));
}

#[test]
fn a_saved_port_does_not_lead_to_the_next_container_with_its_address() {
    let host = super::host("saved");
    let _ = host.shoal(["network", "create", "--subnet", "10.78.0.0/24", "own"]).ok();
    let earlier = run(&host, &["--network=own", "--ip=10.78.0.5", "-p9100:80"]);
    let saved = host.cmd("nft").arg("list ruleset").ok();
    let _ = host.shoal(["rm", "-f", &earlier.id]).ok();
    let _ = host.cmd("nft").args(["-f", "-"]).input(format!("flush ruleset\n{saved}\n")).ok();
    run(&host, &["--network=own", "--ip=10.78.0.5"]);
    assert!(!host.cmd("nft").arg("list map inet shoal port4").ok().contains("9100"));
}
