//! Tests compose stacks and cross-node networking: DNS, UDP, IPv6 and MTU.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, addresses_in, ask, ask_udp, ask_udp_within, at};
use integration::{Host, Scratch, eventually};
use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream};
use std::path::Path;
use std::time::Duration;

const SLOW: Duration = Duration::from_secs(60);

/// Returns the output of `nslookup`, run inside `container`, or else on the host against `server`.
fn lookup(node: &Node, container: Option<&str>, name: &str, server: &str) -> String {
    match container {
        Some(id) => node.shoal(["exec", id, "nslookup", name]).run().stdout,
        None => node.host.cmd("busybox").args(["nslookup", name, server]).run().stdout,
    }
}

fn containers(node: &Node, service: &str) -> Vec<String> {
    let filter = format!("label=shoal.service={service}");
    let ids = node.shoal(["ps", "-q", "--no-trunc", "--filter", &filter]).ok();
    ids.split_whitespace().map(str::to_owned).collect()
}

/// Opens a TCP connection and sends an unfinished HTTP request, so that the server never responds.
/// This simulates a client that only writes.
fn writer(client: &Path, node: Ipv4Addr, port: u16) -> TcpStream {
    at(client, move || {
        let mut stream = TcpStream::connect_timeout(&(node, port).into(), PATIENCE).expect("the port answers");
        stream.write_all(b"GET / HTTP/1.1\r\nLog: ").expect("a new connection takes some bytes");
        stream
    })
}

#[test]
fn a_stack_is_deployed_named_reached_and_removed() {
    let mesh = Mesh::new();
    let first = &mesh.nodes[0];
    let scratch = Scratch::new("stack");
    let file = scratch.join("compose.yaml");
    let write = |text: &str| std::fs::write(&file, text).expect("the scratch folder is writable");
    let path = file.display().to_string();
    let deploy = |flags: &[&str]| {
        let args = ["stack", "deploy", "-c", &path, "shop"];
        first.shoal(args).args(flags).deadline(SLOW).run()
    };

    // A compose file with an unsupported key must be rejected with the key's line and column, and
    // no service may be created.
    for (text, place) in [
        ("services:\n  web:\n    image: a\n    cgroup_parent: x\n", ":4:5: "),
        ("services:\n  web:\n    image: a\n    deploy:\n      replicsa: 2\n", ":5:7: "),
        ("services:\n  web:\n    image: a\n    ports:\n      - {target: 80, publish: 1}\n", ":5:22: "),
        ("services:\n  web:\n    image: a\nsecrets: {key: {}}\n", ":4:16: "),
    ] {
        write(text);
        let out = deploy(&[]).expect_failure();
        assert!(out.stderr.contains(&format!("{path}{place}")), "{text}: {}", out.stderr);
    }
    // Options that the engine rejects must also be found before the first service is created.
    write(
        "services: {app: {image: a}, db: {image: a, volumes: ['data:/data']}}\nvolumes: {data: {driver_opts: {size: 1}}}",
    );
    let out = deploy(&["--resolve-image", "never"]).expect_failure();
    assert!(out.stderr.contains("service shop_db") && out.stderr.contains("volume shop_data"), "{}", out.stderr);
    // So must an image that neither a registry nor a node has.
    write(&format!(
        "services: {{app: {{image: '{IMAGE}', configs: [site]}}, db: {{image: '127.0.0.1:1/db'}}}}\n\
         configs: {{site: {{content: text}}}}"
    ));
    let out = deploy(&["--detach"]).expect_failure();
    assert!(out.stderr.contains("failed to find image 127.0.0.1:1/db"), "{}", out.stderr);
    assert!(!out.stderr.contains("Each node will access"), "a refused deploy starts nothing: {}", out.stderr);
    assert!(!first.shoal(["config", "ls"]).ok().contains("shop_"));
    assert!(!first.shoal(["service", "ls"]).ok().contains("shop_"));

    let compose = |version: &str, more: &str| {
        format!(
            r#"
services:
  web:
    image: {IMAGE}
    command: ["probe", "serve", "8000"]
    environment: {{VERSION: "{version}", LOG: "1"}}
    ports: ["8086:8000", "8086:8000/udp"]
    networks: [front, back]
    stop_grace_period: 1s
    healthcheck: {{test: ["CMD", "probe", "true"], interval: 500ms}}
    deploy:
      mode: replicated
      replicas: 3
      resources: {{limits: {{memory: 64M}}, reservations: {{cpus: "0.1"}}}}
      placement: {{constraints: ["node.role != nobody"], max_replicas_per_node: 1}}
      update_config: {{parallelism: 1, order: start-first, monitor: 500ms}}
      restart_policy: {{condition: any, delay: 1s}}
  db:
    image: {IMAGE}
    command: ["sh", "-c", "(date; ulimit -n; grep old /etc/hosts) > /data/there; sleep 1000"]
    networks: [back]
    ulimits: {{nofile: 77}}
    extra_hosts: ["old=10.1.2.3"]
    volumes: ["data:/data"]
    deploy: {{placement: {{constraints: ["node.name == n2"]}}}}
{more}volumes: {{data: {{}}}}
networks: {{front: {{}}, back: {{driver: overlay}}}}
"#
        )
        .replace(r#"constraints: ["node.role != nobody"], "#, "")
    };
    // Remove `order: start-first` from the compose file. The service allows only one replica per
    // node and every node already has one. A `start-first` update would find no node for the new
    // replica and could never proceed.
    write(&compose("one", "").replace("order: start-first, ", ""));
    let plan = first.shoal(["stack", "plan", "-c", &path, "shop"]).run().expect_code(10);
    assert!(plan.stdout.contains("create    shop_web"), "{}", plan.stdout);
    let _ = deploy(&["--wait"]).expect_success();
    let plan = first.shoal(["stack", "plan", "-c", &path, "shop"]).run().expect_code(0);
    assert!(plan.stdout.contains("unchanged shop_db"), "{}", plan.stdout);
    eventually("three run", PATIENCE, || {
        let shown = mesh.nodes[2].shoal(["stack", "ps", "shop"]).ok();
        let runs = shown.lines().filter(|line| line.contains("shop_web.") && line.contains(" Running "));
        (runs.count() == 3).then_some(())
    });
    assert!(mesh.nodes[1].shoal(["stack", "ls"]).ok().contains("shop"));
    assert!(mesh.nodes[1].shoal(["stack", "services", "shop"]).ok().contains("shop_db"));

    // Check that `service exec` works from every node and forwards stdin, stdout, stderr and the
    // exit code.
    for node in &mesh.nodes {
        let run = |flags: &[&str], script: &str| {
            node.shoal(["service", "exec"]).args(flags).args(["sh", "-c", script]).input("typed").run()
        };
        let out =
            run(&["-i", "-e", "A=b", "shop_db.1"], "cat /data/there >&2; cat; echo \" $A\"; exit 7").expect_code(7);
        assert_eq!(out.stdout, "typed b\n");
        assert!(out.stderr.contains("\n77\n10.1.2.3"), "what it wrote: {}", out.stderr);
        let out = run(&["-t", "shop_db"], "test -t 1 && echo a terminal").expect_success();
        assert_eq!(out.stdout.trim(), "a terminal");
        assert!(run(&["shop_none"], "true").expect_failure().stderr.contains("no service shop_none"));
    }

    // Check that service names resolve on every node, both on the host and in its containers.
    for node in &mesh.nodes {
        let id = containers(node, "shop_web").pop().expect("one instance per node");
        let gateway = node.shoal(["network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", "mesh"]).ok();
        for name in ["shop_web", "tasks.shop_web", "web.shop.mesh", "tasks.web.shop.mesh", "web"] {
            // The host is in no stack, so it does not know the short name.
            for container in [None, Some(id.as_str())].into_iter().filter(|id| id.is_some() || name != "web") {
                // Inside a container, a service name resolves to one virtual IP. On the host, where
                // virtual IPs do not work, it resolves to the three replicas' addresses. `tasks.*`
                // names always resolve to all three.
                let count = if container.is_some() && !name.starts_with("tasks.") { 1 } else { 3 };
                let found = eventually(&format!("{name} is known on {} {container:?}", node.name), PATIENCE, || {
                    let output = lookup(node, container, name, gateway.trim());
                    let four = addresses_in(&output, false);
                    let six = addresses_in(&output, true);
                    let all = four.len() == count && six.is_empty();
                    all.then_some(four)
                });
                let ours = |address: &String| address.starts_with("10.");
                assert!(found.iter().all(ours), "{found:?}");
            }
        }
    }

    // Check that UDP datagrams sent to any node eventually reach every instance, and that the
    // instances see the client's real address.
    let client = mesh.client_address.to_string();
    for node in &mesh.nodes {
        let mut hosts = BTreeSet::new();
        eventually(&format!("all instances answer datagrams through {}", node.name), PATIENCE, || {
            let text = ask_udp(&mesh.client.netns_path(), node.address, 8086)?;
            let words: Vec<&str> = text.split_whitespace().collect();
            assert_eq!(words.last(), Some(&client.as_str()), "{text}");
            hosts.insert(words[0].to_owned());
            (hosts.len() == 3).then_some(())
        });
        assert!(mesh.answers(node, 8086).ends_with(&client));
    }
    let logs = mesh.nodes[1].shoal(["service", "logs", "--raw", "shop_web"]).ok();
    for protocol in ["tcp", "udp"] {
        assert!(logs.contains(&format!("{protocol} {client}")), "{logs}");
    }

    // Repeat over IPv6: TCP and UDP traffic must reach every instance, and the instances must see
    // the client's real address.
    let six = |host: &Host, number: u16| {
        let address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number);
        let _ = host.cmd("ip").args(["addr", "add", &format!("{address}/64"), "dev", "eth0", "nodad"]).ok();
        address
    };
    let client6 = six(&mesh.client, 100).to_string();
    let on_lan: Vec<Ipv6Addr> = (1..).zip(&mesh.nodes).map(|(number, node)| six(&node.host, number)).collect();
    for (address, node) in on_lan.iter().copied().zip(&mesh.nodes) {
        let mut hosts = BTreeSet::new();
        eventually(&format!("all instances answer IPv6 through {}", node.name), PATIENCE, || {
            let output =
                [ask(&mesh.client.netns_path(), address, 8086)?, ask_udp(&mesh.client.netns_path(), address, 8086)?];
            for text in output {
                assert!(text.trim().ends_with(&client6), "{text}");
                hosts.insert(text.split_whitespace().next()?.to_owned());
            }
            (hosts.len() == 3).then_some(())
        });
    }

    // Check that programs on the hosts, and containers that belong to no service, can reach the
    // published port on every node.
    for node in &mesh.nodes {
        eventually(&format!("{} knows the addresses of the other hosts", node.name), PATIENCE, || {
            let known = node.host.cmd("nft").args(["list", "set", "inet", "shoal-mesh", "homes6"]).ok();
            let others = mesh.nodes.iter().zip(&on_lan).filter(|(other, _)| other.name != node.name);
            others.into_iter().all(|(_, address)| known.contains(&format!("{address} "))).then_some(())
        });
    }
    for node in &mesh.nodes {
        let _ = node.shoal(["network", "create", "--ipv6", "plain"]).ok();
        let id = node.shoal(["run", "-d", "--network", "plain", IMAGE, "sleep", "1000"]).ok().trim().to_owned();
        let container = node.host.root().join("run/containers").join(&id).join("netns");
        for client in [node.host.netns_path(), container] {
            let four = mesh.nodes.iter().map(|target| IpAddr::from(target.address));
            for address in four.chain(on_lan.iter().copied().map(IpAddr::from)) {
                // The interesting case is a request that is routed to the replica on the client's
                // own host. Each request goes to one of three replicas at random, so six requests
                // hit that case with a probability of about 91%.
                for _ in 0..6 {
                    let output = [ask(&client, address, 8086), ask_udp_within(&client, address, 8086, PATIENCE)];
                    let label = format!("{address} asked on {} from {}", node.name, client.display());
                    assert!(output.iter().all(Option::is_some), "{label}: {output:?}");
                }
            }
        }
        let _ = node.shoal(["rm", "-f", &id]).ok();
    }

    // The container's MTU must be 1450, leaving 50 bytes for VXLAN encapsulation. Larger packets
    // must still reach other nodes, through fragmentation.
    let here = &mesh.nodes[0];
    let there = &mesh.nodes[2];
    let id = containers(here, "shop_web").pop().expect("one instance per node");
    let link = here.shoal(["exec", &id, "ip", "link", "show", "eth0"]).ok();
    assert!(link.contains("mtu 1450"), "{link}");
    let other = containers(there, "shop_web").pop().expect("one instance per node");
    let inspect = there.shoal(["inspect", "--format", "{{.NetworkSettings.Networks.shop_front.IPAddress}}", &other]);
    let address = inspect.ok().trim().to_owned();
    for size in ["1422", "4000"] {
        let _ = here.shoal(["exec", &id, "ping", "-c", "3", "-W", "5", "-s", size, &address]).ok();
    }

    // Check container-to-container traffic across nodes over IPv6. The receiver must see the
    // sending container's own address as the source.
    let six = |node: &Node, id: &str| {
        let format = "{{.NetworkSettings.Networks.shop_front.GlobalIPv6Address}}";
        node.shoal(["inspect", "--format", format, id]).ok().trim().to_owned()
    };
    let from = six(here, &id);
    let to = six(there, &other);
    assert!(from.starts_with("fd") && to.starts_with("fd") && from != to, "{from} {to}");
    for size in ["1402", "4000"] {
        let _ = here.shoal(["exec", &id, "ping", "-6", "-c", "3", "-W", "5", "-s", size, &to]).ok();
    }
    let output = here.shoal(["exec", &id, "wget", "-q", "-O", "-", &format!("http://[{to}]:8000/")]).ok();
    assert!(output.trim().ends_with(&from), "{output} does not end with {from}");

    // Check `stack logs` with timestamps, and `service logs --since`.
    let logs = first.shoal(["stack", "logs", "-t", "shop"]).ok();
    let line = logs.lines().find(|line| line.contains("shop_web.")).expect("a line of web");
    assert!(line.split_whitespace().next().is_some_and(|time| time.contains('T') && time.ends_with('Z')), "{line}");
    let later = first.shoal(["service", "logs", "--since", "2099-01-01T00:00:00", "shop_web"]).ok();
    assert_eq!(later, "");

    // Edit the compose file and deploy it again. Changed services must be updated, and `--prune`
    // must remove the services that are no longer in the file.
    //
    // Before that, open connections on which the client only writes. When their container is
    // replaced, they must get an error, so that a real client would know to reconnect.
    let writers = mesh.nodes.iter().map(|node| (node, writer(&mesh.client.netns_path(), node.address, 8086)));
    let writers: Vec<(&Node, TcpStream)> = writers.collect();
    write(&compose("two", "").replace("order: start-first, ", ""));
    let out = deploy(&["--wait"]).expect_success();
    for (node, mut stream) in writers {
        eventually(&format!("the connection through {} ends", node.name), PATIENCE, || stream.write_all(b"x").err());
        let _ = writer(&mesh.client.netns_path(), node.address, 8086);
    }
    assert!(out.stdout.contains("update    shop_web") && out.stdout.contains("unchanged shop_db"), "{}", out.stdout);
    assert!(mesh.answers(first, 8086).contains(" two "));
    let text = compose("two", "");
    let (web, rest) = text.split_once("  db:").expect("the file has a db");
    let volumes = &rest[rest.find("volumes: {data").expect("the file has volumes")..];
    write(&format!("{web}{volumes}").replace("order: start-first, ", ""));
    let out = deploy(&["--prune", "--wait"]).expect_success();
    assert!(out.stdout.contains("remove    shop_db"), "{}", out.stdout);

    let _ = mesh.nodes[2].shoal(["stack", "rm", "shop"]).ok();
    for node in &mesh.nodes {
        eventually(&format!("nothing is left on {}", node.name), PATIENCE, || {
            node.shoal(["ps", "-aq"]).ok().trim().is_empty().then_some(())
        });
    }
    let out = first.shoal(["stack", "ps", "shop"]).run().expect_failure();
    assert!(out.stderr.contains("no stack shop"), "{}", out.stderr);
}

mod shared {
    use super::*;

    #[test]
    fn a_stack_brings_its_secrets_and_configs_and_a_new_value_rolls_the_service() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm vault"]);
        let node = &mesh.nodes[0];
        let scratch = Scratch::new("stack-files");
        let write = |name: &str, text: &str| std::fs::write(scratch.join(name), text).expect("the folder is writable");
        let stack = |verb: &str| node.shoal(["stack", verb, "vault"]).folder(scratch.path()).deadline(SLOW);
        write(".env", &format!("IMAGE={IMAGE}\n"));
        write("password.txt", "one");
        write(
            "compose.yaml",
            "services:
  web: {image: $IMAGE, command: sleep 1000, stop_grace_period: 0s, secrets: [password], configs: [site]}
secrets: {password: {file: password.txt}}
configs: {site: {content: ' and a config'}}",
        );
        write(
            "compose.override.yaml",
            "services: {web: {deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.name==n1]}}}}",
        );
        let files = || node.shoal(["service", "exec", "vault_web", "cat", "/run/secrets/password", "/site"]).ok();

        stack("deploy").arg("--wait").ok();
        assert_eq!(files(), "one and a config");
        stack("plan").ok();

        write("password.txt", "two");
        let plan = stack("plan").run().expect_code(10);
        assert!(plan.stderr.contains("service vault_web will be unavailable"), "{plan:?}");
        assert_eq!(
            plan.stdout,
            "unchanged network vault_default\nupdate    secret vault_password\n\
             unchanged config vault_site\nupdate    vault_web\n            files.vault_password: changed\n"
        );
        stack("deploy").arg("--wait").ok();
        assert_eq!(files(), "two and a config");

        stack("rm").ok();
        let secrets = node.shoal(["secret", "ls", "--format", "{{.Name}}"]).ok();
        assert!(!secrets.contains("vault_"), "{secrets}");
    }

    #[test]
    fn a_volume_with_a_plugin_driver_is_used_only_where_it_exists() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm lacking", "stack rm having"]);
        let node = &mesh.nodes[0];
        let file = format!(
            "services:
  store:
    image: '{IMAGE}'
    command: sleep 1000
    stop_grace_period: 0s
    volumes: ['data:/data']
    deploy: {{placement: {{constraints: [node.name==n1]}}}}
volumes: {{data: {{driver: cloud, driver_opts: {{size: 1}}}}}}"
        );
        let deploy =
            |stack: &str| node.shoal(["stack", "deploy", "--wait", "-c", "-", stack]).input(&*file).deadline(SLOW);
        let refused = deploy("lacking").run().expect_failure().stderr;
        assert!(refused.contains("volume lacking_data (shoal has no plugin cloud) does not exist"), "{refused}");
        assert!(!node.shoal(["volume", "ls", "-q"]).ok().contains("lacking_data"));

        node.shoal(["volume", "create", "having_data"]).ok();
        deploy("having").ok();
    }
}
