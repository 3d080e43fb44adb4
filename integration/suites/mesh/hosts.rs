//! Tests how services interact with their hosts: port conflicts with host programs, DNS resolvers,
//! and interrupted commands.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, SERVE, addresses_in, ask_udp, at};
use integration::{Cmd, binaries, eventually};
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::{Child, Stdio};

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn host_programs_keep_their_ports_and_port_53_can_be_published() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let program = first.host.cmd(binaries::probe()).args(["serve", "8087"]).env("VERSION", "own");
    let _program =
        KillOnDrop(program.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("the probe starts"));
    eventually("the program answers", PATIENCE, || mesh.ask(first, 8087));
    let create = |name: &str, publish: &[&str]| {
        let args =
            [&["service", "create", "--name", name, "-e", "VERSION=service"], publish, &["--wait", IMAGE], &SERVE];
        second.shoal(args.concat()).run().expect_success().stderr
    };

    let _ = first.shoal(["service", "create", "-d", "--name=old", "--replicas=0", "-p", "8086:8000", IMAGE]).ok();
    let _ = first.shoal(["service", "update", "-d", "--publish-rm", "8000", "old"]).ok();
    let _ = first.shoal(["run", "-d", "--name", "plain", "-p", "8086:8000", IMAGE]).args(SERVE).ok();
    eventually("n2 knows that the service has given up its port", PATIENCE, || {
        let views = second.shoal(["service", "inspect", "-o", "json", "old"]).run().stdout;
        (serde_json::from_str::<serde_json::Value>(&views).ok()?[0]["service"]["generation"] == 2).then_some(())
    });

    // dockerd 28.5.2 accepts a service on the port of a container. shoal refuses both orders.
    let output = second.shoal(["service", "create", "-d", "-p", "8086:8000", IMAGE]).run().expect_failure().stderr;
    assert!(output.contains("port 8086/tcp is held by container plain on n1"), "{output}");
    let warning = second.shoal(["service", "rollback", "-d", "old"]).run().expect_success().stderr;
    assert!(warning.contains("port 8086/tcp is held by container plain on n1"), "{warning}");
    let _ = second.shoal(["service", "rm", "old"]).ok();
    // The ports of a stack are checked together, and a free one must not hide a held one.
    let deploy = |port: u16| {
        let service = |port: u16| format!("{{image: '{IMAGE}', ports: ['{port}:1'], deploy: {{replicas: 0}}}}");
        let file = format!("services: {{a: {}, b: {}}}", service(8085), service(port));
        second.shoal(["stack", "deploy", "-d", "-c", "-", "s"]).input(file).run()
    };
    let output = deploy(8086).expect_failure().stderr;
    assert!(output.contains("port 8086/tcp is held by container plain on n1"), "{output}");
    let _ = first.shoal(["rm", "-f", "plain"]).ok();

    let output = deploy(8087).expect_success().stderr;
    assert!(output.contains("port 8087/tcp is held by probe ("), "{output}");
    let _ = second.shoal(["stack", "rm", "s"]).ok();

    let output = create("web", &["-p", "8087:8000"]);
    assert!(
        output.contains("port 8087/tcp is held by probe (") && output.contains(" on n1: the service does not answer"),
        "{output}"
    );
    assert!(mesh.answers(second, 8087).contains(" service "));
    assert!(mesh.answers(first, 8087).contains(" own "));
    let is_free = |ip: IpAddr| at(&second.host.netns_path(), move || TcpListener::bind((ip, 8087)).is_ok());
    eventually("the port is reserved", PATIENCE, || (!is_free(second.address.into())).then_some(()));
    assert!(!is_free(IpAddr::from([0, 0, 0, 0])) && is_free(IpAddr::from([127, 0, 0, 53])));

    // Publish a service on port 53. shoal's own DNS resolvers already answer on port 53, on each
    // network's gateway address. shoal must not report them as a port conflict, and they must keep
    // working.
    let output = create("dns", &["-p", "53:8000/udp", "-p", "53:8000"]);
    assert!(!output.contains("held"), "{output}");
    for node in &mesh.nodes {
        let text = eventually(&format!("port 53 answers through {}", node.name), PATIENCE, || {
            ask_udp(&mesh.client.netns_path(), node.address, 53)
        });
        assert!(text.contains(" service "), "{text}");
        assert!(mesh.answers(node, 53).contains(" service "));
    }
    for node in &mesh.nodes {
        let Some(id) = node.shoal(["ps", "-q", "--no-trunc"]).ok().lines().next().map(str::to_owned) else { continue };
        eventually(&format!("names are answered on {}", node.name), PATIENCE, || {
            let output = node.shoal(["exec", &id, "nslookup", "web"]).run().stdout;
            (addresses_in(&output, false).len() == 1).then_some(())
        });
    }

    // The node restores the rules and the names that another program has deleted.
    let _ = second.host.cmd("nft").args(["flush", "table", "inet", "shoal-mesh"]).ok();
    eventually("the published port answers after a flush of its table", PATIENCE, || mesh.ask(second, 8087));
    let _ = second.host.cmd("nft").arg("flush map inet shoal-mesh peers").ok();
    eventually("the elements of a map are back", PATIENCE, || {
        second.host.cmd("nft").arg("list map inet shoal-mesh peers").run().stdout.contains("elements").then_some(())
    });
    let folders = format!("ls -d {}/run/networks/*/directory", second.host.root().display());
    // The node may write into a folder while `rm` empties it, so each is renamed first.
    let remove = format!("all=$({folders}); for one in $all; do mv $one $one.old; rm -r $one.old; done");
    let _ = second.host.cmd("sh").args(["-ec", &remove]).ok();
    eventually("the names are written again", PATIENCE, || {
        second.host.cmd("sh").args(["-c", &format!("{folders}/*.json")]).run().status.success().then_some(())
    });

    // Simulate a firewall restart, which flushes all nftables rules. shoal must restore its rules,
    // so that the published port works again.
    let _ = second.host.cmd("nft").args(["flush", "ruleset"]).ok();
    eventually("the published port answers again", PATIENCE, || mesh.ask(second, 8087));

    // After the flush, wait until shoal has put the host's address back into its nftables maps. A
    // check further down depends on these maps: it briefly takes the host's network link down and
    // expects the containers' outgoing connections to survive.
    for table in ["shoal", "shoal-mesh"] {
        eventually(&format!("table {table} has the host's address"), PATIENCE, || {
            let known = second.host.cmd("nft").args(["list", "map", "inet", table, "sources4"]).run().stdout;
            known.contains(&second.address.to_string()).then_some(())
        });
    }
    let _ = second.shoal(["load", "-i"]).arg(crate::mesh::rig::archive()).ok();
    for (port, holder) in
        [("8087:80", Some("service web")), ("0.0.0.0:53:80/udp", Some("service dns")), ("8087:80/udp", None)]
    {
        let ran = second.shoal(["run", "--rm", "-p", port, IMAGE, "true"]).run();
        assert_eq!(ran.stderr.contains(holder.unwrap_or("service")), holder.is_some(), "{port}: {ran:?}");
        assert_eq!(ran.status.code(), Some(if holder.is_some() { 125 } else { 0 }), "{port}: {ran:?}");
    }
    let server =
        at(&mesh.client.netns_path(), || TcpListener::bind("0.0.0.0:7000").expect("the name or port is unused"));
    let server_address = (mesh.client_address, 7000);
    let connections = ["bridge", "mesh"].map(|network| {
        let id = second.shoal(["run", "-d", "--network", network, IMAGE, "sleep", "1000"]).ok();
        let container = second.host.root().join("run/containers").join(id.trim()).join("netns");
        let inside = at(&container, move || TcpStream::connect(server_address).expect("the client's host answers"));
        let (outside, from) = server.accept().expect("it has connected");
        assert_eq!(from.ip(), second.address);
        (inside, outside)
    });
    for state in ["down", "up"] {
        let _ = second.host.cmd("ip").args(["link", "set", "eth0", state]).ok();
    }
    for (mut inside, mut outside) in connections {
        outside.write_all(b"late").expect("the connection is open");
        inside.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("a timeout");
        let mut output = [0; 4];
        inside.read_exact(&mut output).expect("the server's data arrives");
    }
}

/// dockerd 28.5.2 answers at 127.0.0.11 over both protocols.
#[test]
fn a_container_on_a_named_bridge_and_the_mesh_resolves_and_reaches_a_service_on_port_53() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let shoal = |line: &str| node.shoal(line.split(' ')).ok().trim().to_owned();
    shoal(&format!("service create --name dns -p 53:8000 -p 53:8000/udp --wait {IMAGE} probe serve 8000"));
    let replica = shoal("ps -q --no-trunc");
    shoal("network create -o com.docker.network.bridge.name=named own");
    let standalone = shoal(&format!("run -d --network own --network mesh {IMAGE} sleep 1000"));
    for id in [replica, standalone] {
        let netns = node.host.root().join("run/containers").join(id).join("netns");
        let dig = |words: [&str; 2]| {
            let command = Cmd::new("nsenter").arg(format!("--net={}", netns.display()));
            command.args(["dig", "+short", "@127.0.0.11"]).args(words).run().stdout.trim().to_owned()
        };
        let address: IpAddr = eventually("the name resolves", PATIENCE, || dig(["+notcp", "dns"]).parse().ok());
        assert_eq!(dig(["+tcp", "dns"]), address.to_string());
        assert_eq!(dig(["-x", &address.to_string()]), "dns.mesh.");
        eventually("the virtual address answers", PATIENCE, || crate::mesh::rig::ask(&netns, address, 8000));
    }
}

#[test]
fn a_service_keeps_its_port_from_a_later_host_program_when_the_node_restarts() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    mesh.serve("web", 8080, 1);
    mesh.answers(node, 8080);
    eventually("the node has saved the service's map", PATIENCE, || {
        let saved = std::fs::read(node.host.root().join("run/mesh-filters")).ok()?;
        String::from_utf8_lossy(&saved).contains("balance-port4-of-1").then_some(())
    });
    let _ = Cmd::new("kill").args(["-KILL", &node.agent().to_string()]).ok();
    eventually("the node has ended", PATIENCE, || (!node.shoal(["node", "ls"]).run().status.success()).then_some(()));
    let bind = || at(&node.host.netns_path(), || TcpListener::bind("0.0.0.0:8080").ok());
    let _program = eventually("the node's reservation has ended", PATIENCE, bind);
    let _ = node.host.cmd("nft").arg("flush ruleset").ok();
    eventually("the replica's monitor restores the mesh's table", PATIENCE, || {
        node.host.cmd("nft").arg("list map inet shoal-mesh balance-port4-of-1").run().status.success().then_some(())
    });
    node.up(None);
    // Once the second service answers, the new process has written its firewall rules.
    mesh.serve("other", 8081, 1);
    mesh.answers(node, 8081);
    assert!(mesh.ask(node, 8080).is_some());
}

#[test]
fn a_repair_without_the_node_restores_all_chains_and_ends_dead_udp_flows() {
    use nix::sys::signal::{Signal, kill};
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let shoal = |line: &str| node.shoal(line.split(' ')).ok().trim().to_owned();
    shoal(&format!("service create --name echo -p 5300:8000/udp --wait {IMAGE} probe serve 8000"));
    eventually("the node has saved the service's map", PATIENCE, || {
        let saved = std::fs::read(node.host.root().join("run/mesh-filters")).ok()?;
        String::from_utf8_lossy(&saved).contains("balance-port4-of-1").then_some(())
    });
    let _ = Cmd::new("kill").args(["-KILL", &node.agent().to_string()]).ok();
    eventually("the node has ended", PATIENCE, || (!node.shoal(["node", "ls"]).run().status.success()).then_some(()));
    let monitor = crate::engine::faults::monitor_below(node.host.root(), &shoal("ps -q --no-trunc"));
    let signal = |signal| kill(nix::unistd::Pid::from_raw(monitor), signal).expect("the monitor runs");
    let client = at(&mesh.client.netns_path(), || std::net::UdpSocket::bind("0.0.0.0:0").expect("a free port"));
    client.set_read_timeout(Some(std::time::Duration::from_millis(200))).expect("a timeout");
    let ask = || client.send_to(b"?", (node.address, 5300)).and_then(|_| client.recv(&mut [0; 256])).ok();
    signal(Signal::SIGSTOP);
    let _ = node.host.cmd("nft").arg("delete table inet shoal-mesh").ok();
    let early = ask();
    signal(Signal::SIGCONT);
    assert_eq!(early, None);
    eventually("the same flow reaches the replica", PATIENCE, ask);
    let _ = node.host.cmd("nft").arg("list chain inet shoal-mesh refuse").ok();
}

#[test]
fn killing_service_exec_terminates_the_remote_process() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let args =
        ["service", "create", "--name", "web", "--constraint", "node.name == n1", "--wait", IMAGE, "sleep", "1000"];
    let _ = first.shoal(args).ok();
    let id = first.shoal(["ps", "-q", "--no-trunc"]).ok().trim().to_owned();
    // An unreadable stdin fails the command only if it is a regular file.
    for (path, code) in [(first.host.root().join("input"), 125), ("/dev/null".into(), 0)] {
        let write_only = std::fs::File::create(path).expect("the path is writable");
        let status = first.shoal(["service", "exec", "-i", "web", "cat"]).command().stdin(write_only).status();
        assert_eq!(status.expect("shoal starts").code(), Some(code));
    }
    let runs = || first.shoal(["top", &id]).ok().contains("sleep 4321");
    // Run `service exec` both on the container's own node and on another node. Try each with two
    // kinds of stdin: empty, and endless. The command never reads its stdin, so endless input fills
    // all the buffers on the way to it.
    for node in [first, second] {
        for input in [Stdio::null, || Stdio::from(std::fs::File::open("/dev/zero").expect("the device is readable"))] {
            let exec = node.shoal(["service", "exec", "-i", "web", "sleep", "4321"]);
            let mut command =
                KillOnDrop(exec.command().stdin(input()).stdout(Stdio::null()).spawn().expect("shoal starts"));
            eventually("it runs", PATIENCE, || runs().then_some(()));
            let _ = command.0.kill();
            eventually(&format!("it has ended, asked from {}", node.name), PATIENCE, || (!runs()).then_some(()));
        }
    }
}

#[test]
fn a_restart_keeps_the_api_certificate_and_unknown_settings() {
    let mesh = Mesh::with(&[&["--api", "127.0.0.1:4702"]]);
    let node = &mesh.nodes[0];
    let path = |name: &str| node.host.root().join("data").join(name);
    let read = |name: &str| std::fs::read_to_string(path(name)).unwrap();
    let restart = |flags: &[&str]| {
        let _ = node.shoal(["mesh", "down"]).ok();
        let _ = node.shoal(["mesh", "up", "--detach"]).args(flags).ok();
        read("api/certificate.pem")
    };
    let first = read("api/certificate.pem");
    std::fs::write(path("copy.pem"), &first).unwrap();
    std::fs::write(path("mesh/settings.json"), read("mesh/settings.json").replacen('{', r#"{"tomorrow": 1,"#, 1))
        .unwrap();
    assert_eq!(restart(&[]), first);
    let curl = node.host.cmd("curl").args(["-sS", "--noproxy", "*", "https://127.0.0.1:4702/v1/health", "--cacert"]);
    let _ = curl.arg(path("copy.pem")).ok();

    std::fs::remove_file(path("api/key.pem")).unwrap();
    let second = restart(&[]);
    assert_ne!(second, first, "a new key needs a new certificate");
    assert_ne!(restart(&["--api-name", "a.example"]), second, "so does a new name");
    assert!(read("mesh/settings.json").contains("tomorrow"));
}
