//! The names `*.consul`, on the node's port and in containers.

use super::rig::{self, Api};
use crate::mesh::rig::{IMAGE, PATIENCE, SERVE};
use crate::observe::programs::Server;
use integration::{Cmd, Host, Scratch, binaries, eventually};
use std::collections::BTreeSet;

const SERVICES: [&str; 5] = [
    r#"{"ID": "w1", "Name": "web", "Address": "10.1.1.1", "Port": 81, "Tags": ["v1.2", "blue"]}"#,
    r#"{"ID": "w2", "Name": "web", "Address": "fd00::1", "Port": 82, "Weights": {"Passing": 5, "Warning": 2},
        "Check": {"TTL": "1h", "Status": "warning"}}"#,
    r#"{"ID": "w3", "Name": "web", "Address": "10.1.1.3", "Tags": ["dead"], "Check": {"TTL": "1h"}}"#,
    r#"{"Name": "named", "Address": "db.example.org", "Port": 83}"#,
    r#"{"Name": "bare", "Port": 84}"#,
];
const EXTERNAL: &str = r#"{"Node": "far", "Address": "192.0.2.9", "NodeMeta": {"a": "b"},
    "Service": {"Service": "mail", "Port": 25}}"#;
const QUERIES: &str = "web.service.consul A, web.service.consul AAAA, web.service.consul SRV, WEB.service.consul ANY,
    web.service.consul SRV +tcp, web.service.consul SRV +noedns, v1.2.web.service.dc1.consul A,
    blue.web.service.consul AAAA, dead.web.service.consul A, _web._blue.service.consul SRV, _web._tcp.consul SRV,
    named.service.consul A, named.service.consul SRV, bare.service.consul SRV, mail.service.consul SRV,
    none.service.consul A, web.service.dc9.consul A, far.node.consul A, far.node.dc1.consul TXT, n1.node.consul A,
    none.node.consul A, 0a010101.addr.dc1.consul A, service.consul A, consul NS, example.org A";

fn fill(api: &Api) {
    let many = (1..=100).map(|n| format!(r#"{{"ID": "m{n}", "Name": "many", "Address": "10.2.0.{n}"}}"#));
    for body in SERVICES.map(str::to_owned).into_iter().chain(many) {
        assert_eq!(api.put("/v1/agent/service/register", &body).status, 200);
    }
    assert_eq!(api.put("/v1/catalog/register", EXTERNAL).status, 200);
}

/// Returns the code, the flags and the records of an answer. Consul adds the labels of nodes to
/// most answers, and the serial number of the zone is the time.
fn dig(host: &Host, api: &Api, query: &str) -> BTreeSet<String> {
    let server = api.address.ip().to_string();
    let options = "-p 8600 +noall +comments +answer +authority +additional";
    let output =
        host.cmd("dig").arg(format!("@{server}")).args(options.split(' ').chain(query.split_whitespace())).ok();
    let line = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            [";;", "->>HEADER<<-", _, _, _, code, ..] => Some(code.to_owned()),
            [";;", "flags:", ..] => line.split(';').nth(2).map(str::to_owned),
            [] | [";" | ";;", ..] => None,
            [_, _, _, "TXT", ..] if !query.contains("TXT") => None,
            [_, _, _, "SOA", ..] => Some([&words[..6], &words[7..]].concat().join(" ")),
            _ => Some(words.join(" ").replace(&server, "NODE")),
        }
    };
    output.lines().filter_map(line).collect()
}

#[test]
fn hosts_get_the_answers_of_consul_and_containers_see_their_own_networks() {
    let mesh = rig::mesh(1);
    let node = &mesh.nodes[0];
    let api = Api::of(&mesh, node);
    let host = Host::new("consul");
    let (_consul, real) = rig::real_consul(&host);
    [&api, &real].into_iter().for_each(fill);
    let count = |host, api, flags| dig(host, api, &format!("many.service.consul {flags}")).len() - 2;
    eventually("Consul has its services", PATIENCE, || (count(&host, &real, "+tcp") == 100).then_some(()));
    for query in QUERIES.split(',') {
        assert_eq!(dig(&mesh.client, &api, query), dig(&host, &real, query), "{query}");
    }
    assert_eq!([count(&mesh.client, &api, "+noedns"), count(&host, &real, "+noedns")], [3, 3]);
    assert_eq!(count(&mesh.client, &api, ""), 100, "a truncated answer is fetched again over TCP");

    let shoal = |line: &str| node.shoal(line.split(' ')).ok();
    assert!(shoal("mesh status").contains("consul      http://0.0.0.0:8500"));
    shoal("network create -d overlay --attachable --internal back");
    shoal(&format!(
        "service create --wait --update-monitor 100ms --name pg --network back {IMAGE} {}",
        SERVE.join(" ")
    ));
    let [insider, outsider] = ["back", "mesh"].map(|name| shoal(&format!("run -d --network {name} {IMAGE} sleep 999")));
    eventually("a program reaches the service by its name", PATIENCE, || {
        let wget = node.shoal(["exec", insider.trim(), "wget", "-qO-", "http://pg.service.consul:8000/"]);
        wget.run().status.success().then_some(())
    });
    let ask = |query: &str| {
        let netns = node.host.root().join("run/containers").join(outsider.trim()).join("netns");
        let dig = Cmd::new("nsenter").arg(format!("--net={}", netns.display()));
        dig.args(["dig", "@127.0.0.11", "+time=1", "+tries=1"]).args(query.split(' ')).run().stdout
    };
    assert!(ask("pg.service.consul").contains("NXDOMAIN"));
    assert!(ask("many.service.consul").contains("ANSWER: 100,"));
    assert!(ask("many.service.consul SRV +bufsize=16384 +ignore").contains("ANSWER: 100,"));
    shoal("mesh down");
    assert!(ask("web.service.consul").contains("SERVFAIL"));
    shoal("mesh up --detach --consul-dns 192.0.2.77:8600");
    eventually("an address that the host lacks is a condition", PATIENCE, || {
        node.shoal(["mesh", "doctor"]).run().stdout.contains("DNS queries on 192.0.2.77:8600").then_some(())
    });
    assert!(ask("web.service.consul").contains("10.1.1.1"));
    shoal("mesh down");
    // Without Consul's API, the names belong to the upstream servers.
    let port = node.host.root().join("run/networks/consul-1.port");
    assert!(port.exists());
    shoal("mesh up --detach --consul none");
    assert!(!port.exists());
}

const HAPROXY: &str = "
resolvers names
    nameserver only SERVER
    accepted_payload_size 8192
listen web
    mode http
    bind 127.0.0.1:8080
    http-request return status 200 content-type text/plain lf-string %[nbsrv(web)]
    server-template web 50 _web._tcp.service.consul resolvers names init-addr none
";

#[test]
fn haproxy_uses_all_of_forty_instances_on_a_host_and_in_a_container() {
    let mesh = rig::mesh(1);
    let node = &mesh.nodes[0];
    let api = Api::of(&mesh, node);
    for number in 1..=40 {
        let body = format!(r#"{{"ID": "w{number}", "Name": "web", "Address": "10.2.0.{number}", "Port": 80}}"#);
        assert_eq!(api.put("/v1/agent/service/register", &body).status, 200);
    }
    node.shoal("network create -d overlay --attachable back".split(' ')).ok();
    let id = node.shoal(["run", "-d", "--network", "back", IMAGE, "sleep", "999"]).ok();
    let container = node.host.root().join("run/containers").join(id.trim()).join("netns");
    let scratch = Scratch::new("haproxy");
    let config = scratch.join("haproxy.cfg");
    for (netns, server) in
        [(mesh.client.netns_path(), format!("{}:8600", node.address)), (container, "127.0.0.11:53".to_owned())]
    {
        std::fs::write(&config, HAPROXY.replace("SERVER", &server)).unwrap();
        let enter = || Cmd::new("nsenter").arg(format!("--net={}", netns.display()));
        let haproxy = enter().arg(binaries::tool("haproxy", "haproxy")).args(["-n", "100", "-f"]).arg(&config);
        let _haproxy = Server::start(&haproxy);
        let count = enter().args(["curl", "--silent", "--noproxy", "*", "http://127.0.0.1:8080/"]);
        eventually(&format!("HAProxy has 40 servers from {server}"), PATIENCE, || {
            (count.run().stdout == "40").then_some(())
        });
    }
}
