//! Tests of service options: port addresses, aliases, mounts, devices and privileges.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, addresses_in, ask, ask_udp};
use integration::image::Builder;
use integration::{Cmd, Scratch, eventually};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr};

/// Returns a `service create` command for the test server. `flags` are separated by spaces.
fn create(node: &Node, name: &str, flags: &str) -> Cmd {
    let create =
        ["service", "create", "--name", name, "--stop-grace-period", "1s", "--hostname", name, "--wait-timeout", "30s"];
    node.shoal(create).args(flags.split(' ')).arg(IMAGE).args(SERVE).deadline(PATIENCE * 2)
}

/// Waits until a container of the service runs on `node`, and returns its id.
fn container(node: &Node, service: &str) -> String {
    eventually(&format!("{service} runs on {}", node.name), PATIENCE, || {
        let id = node.shoal(["ps", "-q", "--filter", &format!("label=shoal.service={service}")]).ok();
        id.split_whitespace().next().map(str::to_owned)
    })
}

/// Waits until `service` answers on `address:port` for a program on `node`.
fn await_answer(node: &Node, address: impl Into<IpAddr>, port: u16, service: &str) {
    let address = address.into();
    eventually(&format!("{service} answers on {address}:{port} of {}", node.name), PATIENCE, || {
        ask(&node.host.netns_path(), address, port).filter(|text| text.starts_with(service)).map(drop)
    });
}

#[test]
fn a_port_with_an_address_is_open_only_there() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let local = Ipv4Addr::LOCALHOST;
    let other = Ipv4Addr::new(127, 0, 0, 2);
    let six: IpAddr = "fd00:78::2".parse().expect("an address");
    let _ = second.host.cmd("ip").args(["address", "add", "fd00:78::2/64", "dev", "eth0", "nodad"]).ok();
    let ports =
        "-p 127.0.0.1:5432:8000 -p 127.0.0.1:5432:8000/udp -p target=8000,published=6000,mode=host,host_ip=127.0.0.1";
    let _ = create(first, "db", &format!("-d -e LOG=1 --constraint node.name==n1 {ports}")).ok();
    let ports = format!("-p 127.0.0.2:5432:8000 -p {}:7000:8000 -p [{six}]:7000:8000", second.address);
    let _ = create(first, "web", &format!("-d --constraint node.name==n1 {ports}")).ok();
    let clash = create(first, "wide", "-d -p 5432:8000").run().expect_failure();
    assert!(clash.stderr.contains("127.0.0.1:5432/tcp is published by service db"), "{}", clash.stderr);
    assert!(first.shoal(["service", "ls"]).ok().contains("127.0.0.1:5432->8000/tcp"));

    for node in &mesh.nodes {
        await_answer(node, local, 5432, "db");
        await_answer(node, other, 5432, "web");
    }
    await_answer(first, local, 6000, "db");
    await_answer(second, six, 7000, "web");
    assert!(mesh.answers(second, 7000).starts_with("web"));
    assert_eq!((mesh.ask(first, 7000), ask(&second.host.netns_path(), local, 7000)), (None, None));
    let plain = first.shoal(["run", "-d", IMAGE, "sleep", "1000"]).ok();
    let plain = first.host.root().join("run/containers").join(plain.trim()).join("netns");
    for asker in [plain, mesh.client.netns_path(), first.host.netns_path()] {
        for (node, port) in [(first, 5432), (second, 5432), (first, 6000)] {
            assert_eq!(ask(&asker, node.address, port), None, "{} reaches {}:{port}", asker.display(), node.name);
        }
    }

    // Make another machine on the LAN route 127.0.0.1 through the node, and send a UDP datagram to
    // that address. The service is published only on the node's loopback address, so it must
    // neither answer nor receive the datagram.
    let route =
        "ip address flush dev lo; echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet; ip route add 127.0.0.1 via";
    let _ = mesh.client.cmd("sh").args(["-ec", &format!("{route} {}", first.address)]).ok();
    assert_eq!(ask_udp(&mesh.client.netns_path(), local, 5432), None);
    let _ = eventually("the node itself gets a reply", PATIENCE, || ask_udp(&first.host.netns_path(), local, 5432));
    let id = container(first, "db");
    let log = eventually("the datagram is logged", PATIENCE, || {
        Some(first.shoal(["logs", &id]).ok()).filter(|log| log.contains("udp"))
    });
    assert!(!log.contains(&mesh.client_address.to_string()), "{log}");
}

/// dockerd 28.5.2 takes the command and the timeout from the image.
#[test]
fn health_flags_adjust_the_check_of_the_image() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let mut image = Builder::busybox(IMAGE);
    image.config["Healthcheck"] = json!({"Test": ["CMD-SHELL", "true"], "Timeout": 7_000_000_000_u64});
    let _ = node.shoal(["load", "-i"]).arg(image.archive_in(node.host.root())).ok();
    let _ = create(node, "web", "-d --health-interval 1s").ok();
    let format = "{{with .Config.Healthcheck}}{{.Test}} {{.Interval}} {{.Timeout}}{{end}}";
    let shown = node.shoal(["inspect", "--format", format, &container(node, "web")]).ok();
    assert_eq!(shown, "[CMD-SHELL true] 1000000000 7000000000\n");
}

#[test]
fn service_logs_fails_if_a_node_does_not_answer() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let _ = create(second, "web", "--constraint node.name==n1").ok();
    let logs = || second.shoal(["service", "logs", "web"]);
    let _ = logs().ok();
    let _ = first.shoal(["mesh", "down"]).ok();
    assert!(logs().run().expect_failure().stderr.contains("its node"));
    let _ = logs().args(["--grep", "a"]).run().expect_failure();
}

/// dockerd 28.5.2 starts the failed revision instead.
#[test]
fn a_replica_that_crashes_in_a_paused_update_keeps_its_revision() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let _ = create(node, "web", "--restart-delay 100ms").ok();
    let old = container(node, "web");
    let _ = node.shoal("service update -d --no-resolve-image --image localhost/absent web".split(' ')).ok();
    eventually("the update is paused", PATIENCE, || {
        (node.json(&["service", "ls"])[0]["rollout"]["state"] == "paused").then_some(())
    });
    let _ = node.shoal(["kill", &old]).ok();
    eventually("the old image runs again", PATIENCE, || (container(node, "web") != old).then_some(()));
}

mod shared {
    use super::*;

    #[test]
    fn containers_get_the_options_of_their_service() {
        let mesh = Mesh::shared();
        let node = &mesh.nodes[0];
        let shared = Scratch::new("options");
        std::fs::create_dir(shared.join("part")).expect("the scratch folder is writable");
        std::fs::write(shared.join("part/file"), "from the subpath").expect("the scratch folder is writable");
        let _cleanup = mesh.cleanup(&["service rm options_db"]);
        let folder = shared.path().display();
        let flags = [
            "--detach=false --expose 80 --network-alias sql --dns 192.0.2.53 --dns-search example.test --shm-size 3m",
            "--tmpfs /scratch:size=2m,exec --device /dev/zero:/dev/nothing --security-opt no-new-privileges",
            "--pid host --oom-score-adj 321 --add-host far:192.0.2.9 --log-opt max-size=1m --constraint node.name==n1",
            "--mount type=bind,src=/,dst=/host,ro,bind-propagation=rslave",
            &format!("--mount type=bind,src={folder}/new,dst=/new,bind-create-src"),
            &format!(
                "--mount src=vol,dst=/v,volume-opt=type=none,volume-opt=o=bind,volume-opt=device={folder},volume-subpath=part"
            ),
        ];
        let made = create(node, "options_db", &flags.join(" ")).run().expect_success();
        assert!(
            made.stderr.contains("--expose has no effect") && made.stderr.contains("1/1 running"),
            "{}",
            made.stderr
        );
        let id = container(node, "options_db");
        let files = "/proc/mounts /etc/resolv.conf /etc/hosts /v/file /proc/self/status";
        let script = format!("cat {files}; ls /dev; echo score $(cat /proc/self/oom_score_adj)");
        let seen = node.shoal(["exec", &id, "sh", "-c", &script]).ok();
        for expected in [
            "size=3072k",
            " /host ",
            "size=2048k",
            "search example.test",
            "192.0.2.9",
            "from the subpath",
            "NoNewPrivs:\t1",
            "nothing",
            "score 321",
        ] {
            assert!(seen.contains(expected), "{expected}: {seen}");
        }
        assert!(shared.join("new").is_dir());
        let own = std::fs::read_link("/proc/self/ns/pid").expect("/proc is there");
        assert_eq!(node.shoal(["exec", &id, "readlink", "/proc/self/ns/pid"]).ok().trim(), own.to_string_lossy());
        let resolve =
            |name: &str| addresses_in(&node.shoal(["exec", &id, "nslookup", "-type=a", name]).run().stdout, false);
        assert!(resolve("sql.").len() == 1 && resolve("sql.") == resolve("db."), "{:?}", resolve("sql."));

        for (flags, message) in [
            ("--mount src=vol,dst=/v,volume-opt=type=nfs", "missing device"),
            ("--mount src=v,dst=/v", "too short"),
            ("--security-opt colour=red", "--security-opt"),
            ("--pid container:other", "pid: not supported in services"),
        ] {
            let refused = create(node, "options-bad", flags).run().expect_failure();
            assert!(refused.stderr.contains(message), "{flags}: {}", refused.stderr);
        }
    }

    #[test]
    fn replicas_go_where_their_storage_is() {
        let mesh = Mesh::shared();
        let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
        // Simulate a bind mount source that exists only on node n2. All test nodes share one file
        // system, so put the node's name into the source path and create only n2's directory.
        let shared = Scratch::new("sources");
        let _cleanup = mesh.cleanup(&["service rm lost", "service rm found", "service rm free"]);
        std::fs::create_dir(shared.join("n2")).expect("the scratch folder is writable");
        let bind = |name: &str| format!("--mount type=bind,src={}/{name},dst=/data", shared.path().display());
        let _ = create(first, "found", &format!("-d --replicas 2 {}", bind("{{.Node.Hostname}}"))).ok();
        // Use a tmpfs volume as a stand-in for NFS. Neither stores data on the node's disk, so such
        // a volume must not tie the service to one node.
        let volume = "--mount src=cache,dst=/cache,volume-opt=type=tmpfs,volume-opt=device=tmpfs";
        let _ = create(first, "free", &format!("-d --constraint node.name==n1 {volume}")).ok();

        let failed = create(first, "lost", &bind("nowhere")).run().expect_code(1);
        let error = failed.stderr.split("cannot reach its desired state").nth(1).unwrap_or_default();
        assert!(error.contains("/nowhere does not exist") && error.contains(" on n"), "{}", failed.stderr);
        for node in &mesh.nodes {
            assert_eq!(node.shoal(["ps", "-aq", "--filter", "label=shoal.service=lost"]).ok().trim(), "");
        }
        eventually("both replicas run on the node that has the folder", PATIENCE, || {
            let ids = second.shoal(["ps", "-q", "--filter", "label=shoal.service=found"]).ok();
            (ids.lines().count() == 2).then_some(())
        });

        let _ = container(first, "free");
        let update =
            ["service", "update", "-d", "--constraint-rm", "node.name==n1", "--constraint-add", "node.name==n2"];
        let _ = first.shoal(update).arg("free").ok();
        let mounts = second.shoal(["exec", &container(second, "free"), "cat", "/proc/mounts"]).ok();
        assert!(mounts.contains("/cache tmpfs"), "{mounts}");
    }

    /// The expected values are those of docker 28.5.2.
    #[test]
    fn commands_in_flags_are_split_like_shell_words() {
        let mesh = Mesh::shared();
        let node = &mesh.nodes[0];
        let _ = create(node, "words", "-d --replicas 0").ok();
        for (flag, field) in [("--args", "args"), ("--entrypoint", "entrypoint")] {
            let update = |text| node.shoal(["service", "update", "--dry-run", flag, text, "words"]);
            for (text, words) in
                [(r#"sh -c "echo \"a b\"""#, json!(["sh", "-c", r#"echo "a b""#])), (r"a\ b #c d", json!(["a b"]))]
            {
                let spec: Value = serde_json::from_str(&update(text).ok()).unwrap();
                assert_eq!(spec["template"][field], words);
            }
            assert!(update("a \"b").run().expect_failure().stderr.contains("a quote is not closed"));
        }
    }

    #[test]
    fn the_ids_in_tables_select_their_objects() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["service rm listed"]);
        let node = &mesh.nodes[0];
        let _ = create(node, "listed", "-d --constraint node.name==n1").ok();
        container(node, "listed");
        let filtered_id = |list: &[&str]| {
            let table = node.shoal(list).ok();
            let row = table.lines().skip(1).find(|row| row.contains(" listed")).unwrap();
            let id = row.split(' ').next().unwrap().to_owned();
            assert!(node.shoal(list).args(["--filter", &format!("id={id}")]).ok().contains(&id));
            id
        };
        filtered_id(&["service", "ps", &filtered_id(&["service", "ls"])]);
    }

    #[test]
    fn a_constraint_cannot_lead_away_from_data_that_no_service_has_used() {
        let mesh = Mesh::shared();
        let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
        let _ = first.shoal(["run", "--rm", "-v", "rows:/data", IMAGE, "touch", "/data/row"]).ok();
        let _ = create(first, "rows-old", "-d --replicas 0 --mount src=rows,dst=/data").ok();
        let _ = create(first, "rows-bare", "-d --replicas 0 --constraint node.name==n2").ok();
        let commands = || {
            [
                create(first, "rows-new", "-d --replicas 0 --mount src=rows,dst=/data --constraint node.name==n2"),
                first.shoal("service update -d --constraint-add node.name==n2 rows-old".split(' ')),
                first.shoal("service update -d --mount-add src=rows,dst=/data rows-bare".split(' ')),
            ]
        };
        for command in commands() {
            let output = command.run().expect_failure().stderr;
            assert!(output.contains("shoal volume copy n1:rows n2:rows"), "{output}");
        }
        let _ = second.shoal(["volume", "create", "rows"]).ok();
        for command in commands() {
            let _ = command.ok();
        }
    }

    /// `docker volume rm` 28.5.2 exits with 1 for a missing volume.
    #[test]
    fn removing_a_missing_volume_of_a_node_needs_force() {
        let mesh = Mesh::shared();
        for (line, code) in
            [("create brief", 0), ("rm n1:brief", 0), ("rm n1:brief", 1), ("rm -f n1:brief", 0), ("rm -f n9:brief", 1)]
        {
            assert_eq!(mesh.nodes[0].shoal(["volume"]).args(line.split(' ')).run().status.code(), Some(code), "{line}");
        }
    }
}
