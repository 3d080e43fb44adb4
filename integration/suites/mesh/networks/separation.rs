//! Tests that packets and names pass only between containers on a common network.

use super::{Container, INBOX_PORT, Inbox, PORT, SILENCE, create_network, send, serve, service, shoal};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, ask, at};
use integration::{Cmd, Random, eventually, soon};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};

/// The networks of the matrix. Only `green` has subnets of its own.
const NETWORKS: [&str; 4] = ["mesh", "red", "blue", "green"];
/// The number of services with random networks. Each network also has one service to itself.
const RANDOM_SERVICES: usize = 3;

/// A replica of a global service in the matrix.
struct Replica<'a> {
    service: &'a str,
    networks: &'a BTreeSet<&'a str>,
    /// Its DNS name.
    name: String,
    container: Container,
    inbox: Inbox,
}

impl Replica<'_> {
    fn may_reach(&self, other: &Self) -> bool {
        !self.networks.is_disjoint(other.networks)
    }

    /// Connects to a name of a service on `networks`. Only `mesh` has no IPv6.
    fn reach(&self, name: &str, networks: &BTreeSet<&str>) -> BTreeSet<IpAddr> {
        let is_only_mesh = self.networks.iter().all(|own| *own == "mesh" || !networks.contains(own));
        if is_only_mesh { self.container.reach_ipv4(name) } else { self.container.reach(name) }
    }
}

/// Returns the networks of each service.
fn generate(seed: &str) -> BTreeMap<String, BTreeSet<&'static str>> {
    let mut random = Random::new(seed);
    let mut choose = |_| (0..2 + random.below(2)).map(|_| random.pick(&NETWORKS)).collect();
    let all = NETWORKS.into_iter().map(|network| [network].into()).chain((0..RANDOM_SERVICES).map(&mut choose));
    all.enumerate().map(|(number, networks)| (format!("s{number}"), networks)).collect()
}

#[test]
fn exactly_the_pairs_of_a_generated_matrix_that_share_a_network_connect() {
    let seed = std::env::var("SHOAL_NETWORK_SEED").unwrap_or_else(|_| std::process::id().to_string());
    let services = generate(&seed);
    println!("SHOAL_NETWORK_SEED={seed} repeats the matrix {services:?}");
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    for (name, flags) in
        [("red", "--ipv6"), ("blue", "--ipv6"), ("green", "--ipv6 --subnet 10.60.0.0/24 --subnet fd60::/64")]
    {
        create_network(&mesh.nodes, name, flags);
    }
    for (name, networks) in &services {
        let flags: String = networks.iter().map(|network| format!(" --network {network}")).collect();
        // The first service is on `mesh` without naming it.
        shoal(first, &service(name, &format!("-d --global{}", if name == "s0" { "" } else { &flags }))).ok();
    }
    shoal(first, "service wait").args(services.keys()).ok();
    let mut replicas = Vec::new();
    for (service, networks) in &services {
        for node in &mesh.nodes {
            let container = Container::replica(node, service);
            let name = format!("{}.{service}", node.name);
            replicas.push(Replica { service, networks, name, inbox: Inbox::open(&container.netns), container });
        }
    }

    // Collect every address of each service, while checking the allowed pairs.
    let mut addresses: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
    for sender in &replicas {
        addresses.entry(sender.service).or_default().extend(sender.container.addresses());
        for receiver in replicas.iter().filter(|receiver| sender.may_reach(receiver)) {
            println!("{} connects to {}", sender.name, receiver.name);
            let own = sender.reach(&receiver.name, receiver.networks);
            assert!(own.is_subset(&receiver.container.addresses()), "{} is {own:?}", receiver.name);
            receiver.inbox.await_open(&sender.container, &own);
        }
        for (service, networks) in services.iter().filter(|(_, networks)| !networks.is_disjoint(sender.networks)) {
            println!("{} connects to {service}", sender.name);
            addresses.entry(service).or_default().extend(sender.reach(service, networks));
        }
    }

    for (service, all) in &mut addresses {
        all.extend(first.virtual_addresses(service));
    }

    let mut forbidden = Vec::new();
    for sender in &replicas {
        let others = || replicas.iter().filter(|receiver| !sender.may_reach(receiver));
        let queries =
            |other: &Replica| format!("{0} A {0} AAAA tasks.{0} A {0}.mesh A {1} A", other.service, other.name);
        for queries in others().map(queries) {
            let answers = sender.container.dig(&queries);
            assert!(
                answers.lines().all(|line| line.parse::<IpAddr>().is_err()),
                "{}: {queries}: {answers}",
                sender.name
            );
        }
        forbidden.push((sender, others().flat_map(|other| addresses[other.service].clone()).collect()));
    }
    let leaks = soon(3 * SILENCE, || {
        let send_all = |(sender, to): &(&Replica, BTreeSet<IpAddr>)| send(&sender.container.netns, &sender.name, to);
        let sent: BTreeSet<String> = forbidden.iter().flat_map(send_all).collect();
        let arrived = replicas.iter().flat_map(|replica| replica.inbox.texts());
        Some(arrived.filter(|text| sent.contains(text)).collect::<Vec<_>>()).filter(|leaks| !leaks.is_empty())
    });
    assert_eq!(leaks, None, "{addresses:?}");
}

/// Returns the MAC address of an interface, given the command `ip` in its namespace.
fn mac(ip: Cmd, interface: &str) -> String {
    let line = ip.args(["-brief", "link", "show", interface]).ok();
    line.split_whitespace().nth(2).expect("the third column is the address").to_owned()
}

#[test]
fn a_forged_source_delivers_nothing() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    create_network(&mesh.nodes, "front", "--attachable");
    create_network(&mesh.nodes, "back", "--attachable");
    let permitted = Container::run(first, "--network back");
    let victims = mesh.nodes.iter().map(|node| Container::run(node, "--network back"));
    let victims: Vec<(Inbox, Container)> = victims.map(|victim| (Inbox::open(&victim.netns), victim)).collect();
    victims.iter().for_each(|(inbox, victim)| inbox.await_open(&permitted, &victim.addresses()));

    let bridges = first.host.cmd("ip").args(["-brief", "link", "show", "type", "bridge"]).ok();
    let bridge = bridges.split_whitespace().next().expect("the host has the mesh's bridge");
    let stolen = permitted.addresses();
    for network in ["front", "mesh"] {
        let attacker = Container::run(first, &format!("--network {network} --cap-add NET_ADMIN --cap-add NET_RAW"));
        let ip = |line: String| attacker.cmd("ip").args(line.split(' ')).ok();
        for address in &stolen {
            ip(format!("addr add {address} dev eth0{}", if address.is_ipv6() { " nodad" } else { "" }));
        }
        for own_mac in [mac(attacker.cmd("ip"), "eth0"), mac(permitted.cmd("ip"), "eth0")] {
            ip(format!("link set eth0 address {own_mac}"));
            for (_, victim) in &victims {
                // Fixed neighbour entries make the frames leave, whether or not ARP is answered.
                for next_hop in [mac(victim.cmd("ip"), "eth0"), mac(first.host.cmd("ip"), bridge)] {
                    for to in victim.addresses() {
                        ip(format!("route replace {to} dev eth0"));
                        ip(format!("neigh replace {to} lladdr {next_hop} dev eth0"));
                        let from = *stolen.iter().find(|own| own.is_ipv4() == to.is_ipv4()).expect("both families");
                        let text = format!("forged on {network} by {own_mac} through {next_hop} to {to}");
                        let forge = move || UdpSocket::bind((from, 0))?.send_to(text.as_bytes(), (to, INBOX_PORT));
                        at(&attacker.netns, forge).expect("the datagram leaves");
                    }
                }
            }
        }
        for (inbox, victim) in &victims {
            inbox.await_open(&permitted, &victim.addresses());
            let texts = inbox.texts();
            assert!(texts.iter().all(|text| !text.starts_with("forged")), "{texts:#?}");
            // The attacker has not drawn the replies to itself either.
            for address in victim.addresses() {
                assert!(ask(&permitted.netns, address, PORT).is_some(), "{address}");
            }
        }
        shoal(first, "rm -f").arg(&attacker.id).ok();
    }
}

/// Waits until `network check` exits with `code` and prints `text`.
fn await_check(node: &Node, path: &str, code: i32, text: &str) {
    let check = shoal(node, &format!("network check {path}"));
    let passes = || Some(check.run()).filter(|out| out.status.code() == Some(code) && out.stdout.contains(text));
    assert!(soon(PATIENCE, passes).is_some(), "expected {code} and {text:?}: {:?}", check.run());
}

#[test]
fn stacks_meet_only_on_an_external_network_and_remove_their_own() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let deploy = |stack: &str, node: &Node, services: &[(&str, &str)]| {
        let placement = format!("deploy: {{placement: {{constraints: [node.name=={}]}}}}", node.name);
        let common = format!("image: '{IMAGE}', command: {SERVE:?}, stop_signal: KILL, {placement}");
        let services: Vec<String> =
            services.iter().map(|(name, keys)| format!("{name}: {{{common}, {keys}}}")).collect();
        let file = format!("services: {{{}}}\nnetworks: {{sso: {{external: true}}}}", services.join(", "));
        shoal(first, &format!("stack deploy --wait -c - {stack}")).input(file).run()
    };
    let prod = [
        ("redis", "hostname: cache, networks: {default: {aliases: [queue]}}"),
        ("login", "networks: {default: {}, sso: {aliases: [auth]}}"),
    ];
    let networks = || shoal(first, "network ls --format {{.Name}}").ok();
    let error = deploy("prod", first, &prod).expect_failure().stderr;
    assert!(error.contains("sso") && !networks().contains("prod_"), "{error}");
    create_network(&mesh.nodes, "sso", "");
    let _ = deploy("prod", first, &prod).expect_success();
    let _ = deploy("test", second, &[("worker", "init: false"), ("web", "networks: [default, sso]")]).expect_success();

    let [redis, login] = ["prod_redis", "prod_login"].map(|name| Container::replica(first, name));
    let [worker, web] = ["test_worker", "test_web"].map(|name| Container::replica(second, name));
    for name in ["worker", "login", "tasks.login", "auth", "prod_login", "login.prod.mesh"] {
        web.reach_ipv4(name);
    }
    let of_redis = ["redis", "tasks.redis", "queue", "cache", "prod_redis", "redis.prod.mesh"];
    let addresses = of_redis.iter().flat_map(|name| login.reach_ipv4(name)).chain(redis.addresses()).collect();
    let inbox = Inbox::open(&redis.netns);
    for outsider in [&web, &worker] {
        of_redis.iter().for_each(|name| assert_eq!(outsider.resolve(name), BTreeSet::new(), "{name}"));
        assert!(inbox.is_closed(outsider, &addresses));
    }
    assert_eq!(worker.resolve("login"), BTreeSet::new());
    await_check(first, "test_worker redis", 1, "in the file of stack test");

    // A node that cannot list its containers must keep their filters.
    let plant = r#"for folder in "$0"/run/networks/*/members; do echo torn > "$folder/torn.json"; done"#;
    Cmd::new("sh").args(["-ec", plant]).arg(second.host.root()).ok();
    shoal(second, "mesh down").ok();
    second.up(None);
    let is_reported = || shoal(second, "mesh doctor").run().stdout.contains("torn.json").then_some(());
    eventually("the node reports the file", PATIENCE, is_reported);
    assert!(Inbox::open(&login.netns).is_closed(&worker, &login.addresses()));
    Cmd::new("sh").args(["-ec", r#"rm "$0"/run/networks/*/members/torn.json"#]).arg(second.host.root()).ok();

    shoal(first, "stack rm prod").ok();
    let left = networks();
    assert!(!left.contains("prod_default") && left.contains("test_default") && left.contains("sso"), "{left}");
}

mod shared {
    use super::*;

    #[test]
    fn the_name_of_a_removed_service_does_not_lead_to_another_stack() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm twin1", "stack rm twin2"]);
        let first = &mesh.nodes[0];
        create_network(&mesh.nodes, "twins", "");
        let placement = "deploy: {placement: {constraints: [node.name==n1]}}";
        let keys =
            format!("image: '{IMAGE}', command: {SERVE:?}, stop_signal: KILL, networks: [default, twins], {placement}");
        let file = format!("services: {{app: {{{keys}}}, db: {{{keys}}}}}\nnetworks: {{twins: {{external: true}}}}");
        for stack in ["twin1", "twin2"] {
            shoal(first, &format!("stack deploy --wait -c - {stack}")).input(file.clone()).ok();
        }
        let app = Container::replica(first, "twin1_app");
        app.reach_ipv4("db");
        app.reach_ipv4("db.twin2.mesh");
        shoal(first, "service rm twin1_db").ok();
        app.await_no_name("db.twin1.mesh");
        for name in ["db", "tasks.db", "db.twins"] {
            assert_eq!(app.resolve(name), BTreeSet::new(), "{name}");
        }
    }

    #[test]
    fn a_stack_that_joins_the_network_of_its_twin_is_warned_and_the_advice_works() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm guest", "stack rm owner"]);
        let first = &mesh.nodes[0];
        let placement = "deploy: {placement: {constraints: [node.name==n1]}}";
        let keys = format!("image: '{IMAGE}', command: {SERVE:?}, stop_signal: KILL, {placement}");
        let own = format!("services: {{app: {{{keys}}}, db: {{{keys}}}}}");
        let joined =
            format!("services: {{db: {{{keys}}}}}\nnetworks: {{default: {{name: owner_default, external: true}}}}");
        let deploy = |stack: &str, file: &str| {
            shoal(first, &format!("stack deploy --wait -c - {stack}")).input(file).run().expect_success().stderr
        };
        deploy("owner", &own);
        assert!(deploy("guest", &joined).contains("deploy owner again"));
        deploy("owner", &own);
        let app = Container::replica(first, "owner_app");
        shoal(first, "service rm owner_db").ok();
        app.await_no_name("db.owner.mesh");
        assert_eq!(app.resolve("db"), BTreeSet::new());
    }

    #[test]
    fn an_internal_network_has_no_way_out_but_ports_and_routes_lead_into_every_network() {
        let mesh = Mesh::shared();
        let _cleanup =
            mesh.cleanup(&["route rm inner", "route rm outer", "route rm ranged", "service rm inner outer ranged"]);
        let first = &mesh.nodes[0];
        create_network(&mesh.nodes, "inner", "--internal --attachable");
        create_network(&mesh.nodes, "outer", "--attachable");
        create_network(&mesh.nodes, "ranged", "--subnet 10.63.0.0/24");
        let services = [("inner", 8081), ("outer", 8082), ("ranged", 8083)];
        for (name, port) in services {
            serve(
                first,
                name,
                &format!("--network {name} -p {port}:{PORT} -e VERSION={name} --constraint node.name==n2"),
            );
            shoal(first, &format!("route add /{name} --name {name} -s {name}:{PORT}")).ok();
        }
        for node in &mesh.nodes {
            for (name, port) in services {
                let answer = mesh.answers(node, port);
                assert!(answer.ends_with(&format!(" {name} {}", mesh.client_address)), "{answer}");
                let url = format!("http://{}/{name}", node.address);
                let curl = mesh.client.cmd("curl").args(["--silent", "--noproxy", "*", "--max-time", "5", &url]);
                eventually(&url, PATIENCE, || curl.run().stdout.contains(&format!(" {name} ")).then_some(()));
            }
        }

        let outside = Inbox::open(&mesh.client.netns_path());
        let client = BTreeSet::from([mesh.client_address.into()]);
        let enclosed = Container::run(first, "--network inner");
        assert!(outside.is_closed(&enclosed, &client), "a container that has just started");
        enclosed.reach_ipv4("inner");
        assert!(outside.is_closed(&Container::replica(&mesh.nodes[1], "inner"), &client));
        outside.await_open(&Container::run(first, "--network inner --network outer"), &client);
    }

    #[test]
    fn adding_and_removing_a_network_opens_and_closes_the_path_and_the_check_says_why() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["service rm caller callee"]);
        let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
        create_network(&mesh.nodes, "front", "");
        create_network(&mesh.nodes, "back", "");
        serve(first, "caller", "--network front --constraint node.name==n1");
        serve(first, "callee", "--network back --constraint node.name==n2");
        let web = Container::replica(first, "caller");
        for node in &mesh.nodes {
            await_check(
                node,
                "caller callee:8000",
                1,
                "no shared network: the sender is on front, and callee is on back",
            );
        }
        await_check(first, "caller callee", 1, "--network-add");
        await_check(first, "caller absent", 1, "is known as absent");
        await_check(first, "absent callee", 1, "is called absent");

        shoal(first, "service update --wait --network-add front callee").ok();
        let mut addresses = web.reach_ipv4("callee");
        for node in &mesh.nodes {
            await_check(node, "caller callee:8000", 0, "accepts connections");
        }
        await_check(first, "caller callee", 0, "encrypted");
        await_check(first, "caller callee:81", 1, "refuses connections");
        await_check(second, &format!("1.caller {}", mesh.client_address), 0, "outside the mesh");

        shoal(first, "service update --wait --network-rm front callee").ok();
        let db = Container::replica(second, "callee");
        addresses.extend(db.addresses());
        web.await_no_name("callee");
        Inbox::open(&db.netns).await_closed(&web, &addresses, PATIENCE);
        await_check(first, "caller callee:8000", 1, "no shared network");
    }
}
