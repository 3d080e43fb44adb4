//! A developer's requests read nothing of the node's host.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::page::client::{Client, WEBSOCKET};
use integration::eventually;
use serde_json::{Value, json};

#[test]
fn a_developer_reads_nothing_of_the_host() {
    let mesh = Mesh::with(&[&["--api", "127.0.0.1:8443"]]);
    let node = &mesh.nodes[0];
    let _ = shoal(node, "project create test");
    let token = shoal(node, "robot create test/ci --role developer");
    let developer = Client::tls(&node.host, 8443, &node.host.root().join("data/api/certificate.pem"))
        .with(&[("authorization", &format!("Bearer {}", token.trim()))]);
    let spec = json!({"name": "test_web", "template": {"image": IMAGE, "args": ["sleep", "600"]}});
    let _ = developer.send("POST", "/v1/services", &spec.to_string()).expect(201);
    let instance = eventually("the replica runs", PATIENCE, || {
        let instances = developer.get("/v1/instances?service=test_web").json();
        Some(instances[0]["instance"].clone()).filter(|instance| instance["phase"] == "running")
    });
    environment(&developer, &instance);
    volumes(node, &developer);

    // The node refuses to start a replica by hand, but the attempt is recorded.
    let _ = developer.send("POST", &format!("/v1/containers/{}/start", instance["container"].as_str().unwrap()), "");
    let audit = shoal(node, "project audit test");
    assert!(audit.contains("exec in instance") && audit.contains("start container"), "{audit}");
}

#[test]
fn a_project_gets_no_standby_or_backup_of_a_folder_of_the_host() {
    let mesh = Mesh::with(&[&[], &[]]);
    let node = &mesh.nodes[0];
    let _ = shoal(node, "project create test");
    bind_folder(node);
    // Only a service that is not confined yet can give the folder a home.
    for name in ["test_bound", "test_plain"] {
        let flags = format!(
            "--network none --stop-grace-period 0s --constraint node.hostname==n1 --mount src={name},dst=/data"
        );
        let _ = shoal(
            node,
            &format!("service create --wait --name {name} --container-label=shoal.project= {flags} {IMAGE} sleep 600"),
        );
        assert_eq!(node.shoal(["project", "adopt", "test", name]).run().status.success(), name == "test_plain");
        let flags = "--constraint-rm node.hostname==n1 --backup 2s --standby-every 1s";
        let _ = shoal(node, &format!("service update -d --container-label-add shoal.project=test {flags} {name}"));
    }
    eventually("both copies of the folder are refused", PATIENCE, || {
        let text = node.shoal(["service", "explain", "test_bound"]).run().stdout;
        let is_refused = |copy: &str| text.lines().any(|line| line.contains(copy) && line.contains("cannot mount"));
        (is_refused("no standby copy") && is_refused("the backup of")).then_some(())
    });
    let copies = |name: &str| {
        let has_standby = shoal(node, "volume ls").lines().any(|line| line.contains(name) && line.contains("n2, "));
        [has_standby, node.shoal(["backup", "ls"]).run().stdout.contains(name)]
    };
    eventually("the plain volume is copied", PATIENCE, || (copies("test_plain") == [true, true]).then_some(()));
    assert_eq!(copies("test_bound"), [false, false]);
}

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

/// Every node of a test has the variable `SHOAL_ROOT`.
fn environment(developer: &Client, instance: &Value) {
    let id = instance["id"].as_str().unwrap();
    let mut stream = developer.with(&WEBSOCKET).send("POST", &format!("/v1/instances/{id}/exec"), "").expect(101);
    let args = ["sh", "-c", "echo $OWN,$SHOAL_ROOT,end"];
    let request = json!({"instance": id, "args": args, "env": ["OWN=given", "SHOAL_ROOT"]}).to_string();
    stream.write(&[&[0][..], &u32::try_from(request.len()).unwrap().to_be_bytes(), request.as_bytes()].concat());
    let output = stream.read_to(",end");
    assert!(output.contains("given,,end"), "{output}");
}

/// Creates the volume `test_bound`, which is a folder of the host.
fn bind_folder(node: &Node) {
    let folder = node.host.root().join("private");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("marker"), "x").unwrap();
    let _ = shoal(node, &format!("volume create -o type=none -o o=bind -o device={} test_bound", folder.display()));
}

fn volumes(node: &Node, developer: &Client) {
    bind_folder(node);
    let _ = shoal(node, "volume create --label shoal.project=test test_plain");
    let copy =
        |name: &str| developer.send("POST", &format!("/v1/volumes/n1/{name}/copy?id={name}&to=n1&name={name}2"), "");
    assert!(copy("test_bound").expect(403).body.contains("cannot mount"));
    let state =
        eventually("the copy ends", PATIENCE, || Some(copy("test_plain").json()).filter(|it| it["ended"] == true));
    assert!(state["problem"].is_null(), "{state}");
    let _ = developer.send("POST", "/v1/volume-homes/test_bound?force=true", "").expect(403);
}
