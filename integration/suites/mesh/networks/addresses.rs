//! Tests networks with their own subnets, and containers that join a network by hand.

use super::{Container, Inbox, PORT, create_network, ip, parse, refused, serve, service, shoal};
use crate::mesh::disks::await_facts;
use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, ask};
use integration::eventually;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

const SUBNETS: &str = "--attachable --ipv6 --subnet 10.60.0.0/24 --subnet fd60::/64";

/// Returns a test of whether an address is in `10.NUMBER.0.0/24` or `fdNUMBER::/64`.
fn in_subnet(number: u8) -> impl Fn(&IpAddr) -> bool {
    let prefixes = [format!("10.{number}.0."), format!("fd{number}::")];
    move |address| prefixes.iter().any(|prefix| address.to_string().starts_with(prefix.as_str()))
}

#[test]
fn bad_subnets_and_the_removal_of_a_used_network_change_nothing() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    create_network(&mesh.nodes, "numbered", SUBNETS);
    create_network(&mesh.nodes, "tiny", "--attachable --subnet 10.61.0.0/30");
    serve(node, "db", "--network name=numbered,ip=10.60.0.50");
    Container::run(node, "--name only --network tiny");
    let state = || {
        ["network ls", "service history --format {{.Revision}} db", "service ls -q", "ps -aq"]
            .map(|line| shoal(node, line).ok())
    };
    let before = state();

    let create = |subnet: &str| format!("network create -d overlay --ipv6 --subnet {subnet} new");
    let run = |flags: &str| format!("run --rm {flags} {IMAGE} true");
    let lan = format!("{}/24", std::net::Ipv4Addr::from_bits(node.address.to_bits() & !0xff));
    for (line, text) in [
        (create("10.60.0.128/25"), "the subnet of network numbered"),
        (create("fd60::/48"), "the subnet of network numbered"),
        (create("10.209.0.0/24"), "the address range of the mesh"),
        (create(&lan), "overlaps"),
        ("network create -d overlay tiny".to_owned(), "already exists"),
        (service("new", "--network tiny"), "exhausted"),
        ("service update --network-add tiny db".to_owned(), "exhausted"),
        (run("--network tiny"), "tiny"),
        (service("new", "--network name=numbered,ip=10.60.0.50"), "in use"),
        (run("--network numbered --ip 10.60.0.50"), "10.60.0.50"),
        (service("new", "--network name=numbered,ip=10.62.0.1"), "outside"),
        ("service scale db=2".to_owned(), "only one replica"),
        ("network rm numbered".to_owned(), "in use by service db"),
        ("network rm tiny".to_owned(), "only"),
        ("address add 10.60.0.50 --hook /bin/true".to_owned(), "subnet of network numbered"),
        ("network rm mesh".to_owned(), "pre-defined"),
    ] {
        refused(node, &line, text);
    }
    assert_eq!(state(), before);
}

#[test]
fn a_local_network_leaves_an_overlay_alone_and_a_host_that_leaves_sends_nothing_in_plain() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    create_network(&mesh.nodes, "closed", "--attachable --internal --ipv6");
    let far = Container::run(first, "--name far --network closed --network mesh");
    let tool = Container::run(second, "--name tool --network closed");
    shoal(second, "network create local").ok();
    for change in ["connect", "disconnect"] {
        shoal(second, &format!("network {change} local tool")).ok();
        tool.reach("far");
    }
    await_facts(first, r#""local""#, true);
    refused(first, "network create -d overlay local", "already exists on the host n2");

    let stays = Container::run(second, "--network mesh");
    let address = *stays.reach_ipv4("far").first().expect("far has an IPv4 address");
    shoal(second, "network connect mesh tool").ok();
    tool.reach("far");
    shoal(second, "mesh leave --yes").ok();
    ip(&second.host, &format!("route replace default via {}", first.address));
    let rule = format!(
        "table ip seen {{ chain out {{ type filter hook postrouting priority 0; ip daddr {address} counter; }}; }}\n"
    );
    second.host.cmd("nft").args(["-f", "-"]).input(rule).ok();
    assert!(Inbox::open(&far.netns).is_closed(&stays, &[address].into()));
    assert!(second.host.cmd("nft").arg("list table ip seen").ok().contains("packets 0 "));
    shoal(second, "network create closed").ok();
}

#[test]
fn a_host_that_left_without_its_node_joins_again_with_another_subnet() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    serve(first, "web", "--global");
    let old = Container::replica(second, "web");
    second.terminate();
    shoal(second, "mesh leave --yes").ok();
    shoal(second, &format!("mesh up --detach --name again --join {}", first.token("worker"))).ok();
    assert!(!shoal(second, "ps -aq --no-trunc").ok().contains(&old.id));
    super::await_transfers([first, second].map(|node| Container::replica(node, "web")).each_ref(), 1, |_| true);
}

mod shared {
    use super::*;

    #[test]
    fn a_subnet_gives_replicas_services_and_containers_their_addresses() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["service rm each fixed late"]);
        let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
        create_network(&mesh.nodes, "numbered", SUBNETS);
        create_network(&mesh.nodes, "plain", "--attachable --ipv6");
        serve(first, "each", "--global --network name=numbered,alias=www --network name=plain,alias=site");
        serve(first, "fixed", "--constraint node.name==n2 --network name=numbered,ip=10.60.0.50,ip6=fd60::50");
        let tool = Container::run(first, "--name tool --network numbered --ip 10.60.0.60 --ip6 fd60::60");
        let other = Container::run(second, "--network plain");

        let virtual_addresses = tool.reach("each");
        assert_eq!(tool.reach("www"), virtual_addresses);
        let mut all = Vec::from_iter(virtual_addresses);
        for node in &mesh.nodes {
            let own = tool.reach(&format!("{}.each", node.name));
            assert!(own.is_subset(&Container::replica(node, "each").addresses()), "{own:?}");
            all.extend(own);
        }
        assert!(all.iter().all(in_subnet(60)) && BTreeSet::from_iter(&all).len() == 6, "{all:?}");

        let db = Container::replica(second, "fixed");
        let [of_db, of_tool] = [["10.60.0.50", "fd60::50"], ["10.60.0.60", "fd60::60"]].map(|own| own.map(parse));
        assert_eq!((tool.reach("fixed"), db.reach("tool")), (of_db.into(), of_tool.into()));
        for (to, from) in of_db.into_iter().zip(of_tool) {
            let answer = ask(&tool.netns, to, PORT).expect("fixed answers");
            assert!(answer.ends_with(&format!(" {from}")), "fixed sees the address in the subnet: {answer}");
        }

        assert!(!other.reach("site").iter().any(in_subnet(60)));
        assert_eq!((other.resolve("www"), tool.resolve("site")), (BTreeSet::new(), BTreeSet::new()));
        assert!(Inbox::open(&db.netns).is_closed(&other, &db.addresses()));

        shoal(first, "restart -t 0 tool").ok();
        let answers = || ask(&db.netns, of_tool[0], PORT);
        eventually("tool answers before the neighbour cache expires", Duration::from_secs(5), answers);
        shoal(first, "service restart fixed").ok();
        assert_eq!(tool.reach("fixed"), of_db.into(), "the next replica takes the address over");

        serve(first, "late", "--network plain --replicas 2 --update-delay 1h");
        shoal(first, "service update -d --network-add numbered late").ok();
        eventually("the update has replaced one replica", PATIENCE, || {
            let all = tool.resolve("tasks.late");
            (all.len() == 4 && all.into_iter().filter(in_subnet(60)).count() == 2).then_some(())
        });
        tool.reach("tasks.late");
        tool.reach("late");
    }

    #[test]
    fn a_container_joins_and_leaves_an_attachable_network_and_is_found_from_another_node() {
        let mesh = Mesh::shared();
        let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
        create_network(&mesh.nodes, "open", "--attachable --ipv6");
        create_network(&mesh.nodes, "joined", "--attachable --ipv6 --subnet 10.61.0.0/24 --subnet fd61::/64");
        create_network(&mesh.nodes, "closed", "");
        let tool = Container::run(first, "--name visitor --hostname bench --network open --network-alias helper");
        let near = Container::run(second, "--network open");
        for name in ["visitor", "bench", "helper"] {
            assert_eq!(near.reach(name), tool.addresses(), "{name}");
        }
        let reason = "network closed not manually attachable";
        refused(first, &format!("run --rm --network closed {IMAGE} true"), reason);
        refused(first, "network connect closed visitor", reason);

        let far = Container::run(second, "--name far --network joined");
        let inbox = Inbox::open(&tool.netns);
        assert!(inbox.is_closed(&far, &tool.addresses()));
        shoal(first, "network connect --alias guest joined visitor").ok();
        assert!(far.reach("guest").iter().all(in_subnet(61)));
        tool.reach("far");
        let addresses = tool.addresses();

        shoal(first, "network disconnect joined visitor").ok();
        far.await_no_name("visitor");
        inbox.await_closed(&far, &addresses, PATIENCE);
        assert_eq!(near.reach("visitor"), tool.addresses());
        shoal(first, "rm -f visitor").ok();
        near.await_no_name("visitor");
    }

    #[test]
    fn two_nodes_fill_a_subnet_at_once_without_sharing_an_address() {
        let mesh = Mesh::shared();
        create_network(&mesh.nodes, "small", "--attachable --subnet 10.62.0.0/29");
        let start = |node| {
            let outcome = shoal(node, &format!("run -d --network small {IMAGE} sleep 600")).run();
            assert!(outcome.status.success() || outcome.stderr.contains("no free address"), "{}", outcome.stderr);
            outcome.status.success().then(|| Container::new(node, outcome.stdout.trim()).addresses())
        };
        let mut addresses: Vec<IpAddr> = std::thread::scope(|scope| {
            let starts = mesh.nodes.iter().cycle().take(10).map(|node| scope.spawn(move || start(node)));
            Vec::from_iter(starts).into_iter().filter_map(|start| start.join().expect("no panic")).flatten().collect()
        });
        addresses.retain(in_subnet(62));
        assert_eq!((addresses.len(), BTreeSet::from_iter(&addresses).len()), (5, 5), "{addresses:?}");
    }
}
