//! Sends real traffic through the rules. The table's size is a setting of the whole machine, so the
//! census is told a small one.

use super::state;
use crate::host::overlay::census::{Census, entries};
use crate::host::overlay::isolation::connections::{SUPPORT, rate};
use crate::host::overlay::{Overlay, firewall};
use crate::overlay::Wanted;
use container::overlay::Isolated;
use kernel::netlink::in_namespace;
use nix::sched::{CloneFlags, unshare};
use std::collections::BTreeMap;
use std::io::Read;
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// Every project may reach the resolver.
const SERVER: &str = "10.208.1.1:53";
const SIZE: u32 = 400;
const DEADLINE: Duration = Duration::from_secs(10);

fn shell(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

fn address(last: u8) -> IpAddr {
    IpAddr::from([10, 208, 1, last])
}

/// Returns a state in which `projects` have one container each, from the address 2 on.
fn with_projects(projects: [&str; 4]) -> Wanted {
    let mut wanted = state(&BTreeMap::new());
    wanted.isolation.containers.extend(projects.into_iter().zip(2_u8..).map(|(project, last)| Isolated {
        port: format!("veth{last}"),
        mac: [last; 6],
        addresses: [address(last)].into(),
        networks: [project.to_owned()].into(),
        is_internal: false,
        project: Some(project.to_owned()),
    }));
    wanted
}

/// Writes the rules anew and checks the table, as after a restart. Returns the reported projects.
fn restart(projects: [&str; 4]) -> Vec<String> {
    let wanted = with_projects(projects);
    firewall(None, &wanted, false).unwrap();
    let mut census = Census::default();
    census.follow(&Overlay { applied: Some(wanted), ..Overlay::default() });
    census.check_table(SIZE).unwrap().at_share.into_keys().collect()
}

fn send_and_count(containers: &Path, size: u32) {
    let projects = ["a", "b", "c", "d"];
    assert!(restart(projects).is_empty());
    let listener = TcpListener::bind(SERVER).unwrap();
    let connect = || {
        let client = in_namespace(containers, || TcpStream::connect_timeout(&SERVER.parse().unwrap(), DEADLINE));
        (client.unwrap().unwrap(), listener.accept().unwrap().0)
    };
    let open_and_close = |count: u32| {
        for _ in 0..count {
            let (client, mut server) = connect();
            drop(client);
            assert_eq!(server.read(&mut [0]).unwrap(), 0);
        }
    };
    let _open = connect();
    open_and_close(150);
    let before = entries();
    assert!(restart(projects).is_empty(), "closed connections use no share");
    assert_eq!(entries(), before, "a table below half keeps its entries");
    open_and_close(150);
    assert!(restart(projects).is_empty());
    assert!((1..10).contains(&entries()), "{} entries remain of one open connection", entries());

    let server = UdpSocket::bind(SERVER).unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();
    let send = |last: u8, port: u16| {
        let socket = in_namespace(containers, || UdpSocket::bind((address(last), port))).unwrap().unwrap();
        socket.send_to(b"x", SERVER).unwrap();
    };
    // The address 6 belongs to no project.
    for (last, flows) in [(2, 150), (3, 90), (4, 90), (5, 20), (6, 120)] {
        for port in 2000..2000 + flows {
            send(last, port);
            server.recv_from(&mut [0]).unwrap();
        }
    }
    assert_eq!(Census::default().check_table(SIZE).unwrap().nearly_full, Some(SIZE));
    assert_eq!(restart(["d", "b", "c", "a"]), ["a", "b", "c"], "entries do not pass on with an address");
    assert!((320..330).contains(&entries()), "{} entries remain of 3 * 60 + 20 + 120", entries());
    assert_eq!(Census::default().check_table(SIZE).unwrap().nearly_full, None);

    let (before, start) = (entries(), Instant::now());
    (3000..15_000).for_each(|port| send(2, port));
    let added = entries().saturating_sub(before);
    let allowed = f64::from(rate(size)) * (start.elapsed().as_secs_f64() + 0.3);
    assert!(added > 0 && f64::from(added) <= allowed, "{added} new entries, but the rate allows {allowed}");
}

#[test]
fn projects_leave_half_of_the_conntrack_table() {
    let thread = std::thread::spawn(|| {
        let is_able = unshare(CloneFlags::CLONE_NEWNET).is_ok() && Command::new("ip").arg("-V").output().is_ok();
        if !is_able || !SUPPORT.missing().is_empty() {
            testkit::skip("root");
            return;
        }
        let containers = std::fs::File::open("/proc/thread-self/ns/net").unwrap();
        let path = format!("/proc/{}/fd/{}", std::process::id(), containers.as_raw_fd());
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        shell(&format!("ip link add sh-test type veth peer name eth0 netns {path}"));
        shell("ip addr add 10.208.1.1/24 dev sh-test; ip link set sh-test up");
        let script = "for i in 2 3 4 5 6; do ip addr add 10.208.1.$i/24 dev eth0; done; ip link set eth0 up";
        in_namespace(Path::new(&path), || shell(script)).unwrap();
        send_and_count(Path::new(&path), SUPPORT.size.unwrap());
    });
    thread.join().unwrap();
}
