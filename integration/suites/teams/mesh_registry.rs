//! The registry that a mesh serves: any member answers, two hold each blob, and services pull from
//! it without a password.

use crate::mesh::disks::freeze;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, archive};
use integration::{Cmd, Host, eventually};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::io::Read as _;

/// The mesh's own authority signs the certificate for this name.
const HOST: &str = "registry.mesh";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(PATIENCE * 2)
}

/// Returns the manifest of the test image, and its blobs by digest.
fn test_image() -> (Value, BTreeMap<String, Vec<u8>>) {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(std::fs::File::open(archive()).unwrap()).entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        files.insert(entry.path().unwrap().to_str().unwrap().replace("blobs/sha256/", "sha256:"), bytes);
    }
    let index: Value = serde_json::from_slice(&files["index.json"]).unwrap();
    (serde_json::from_slice(&files[index["manifests"][0]["digest"].as_str().unwrap()]).unwrap(), files)
}

/// An answer of the registry.
#[derive(Debug)]
struct Answer {
    status: u16,
    location: String,
    digest: String,
    body: String,
}

/// A client with the token of a robot account.
struct Client<'a> {
    mesh: &'a Mesh,
    token: String,
}

impl Client<'_> {
    fn send(&self, node: usize, method: &str, path: &str, body: &[u8]) -> Answer {
        let file = self.mesh.client.root().join(format!("answer-{node}"));
        std::fs::write(&file, "").unwrap();
        let route = format!("::{}:", self.mesh.nodes[node].address);
        let curl = self.mesh.client.cmd("curl").args(["-sSk", "--noproxy", "*", "--connect-to", &route, "-X", method]);
        let curl = curl.args(["-u", &format!("test/ci:{}", self.token), "-H", &format!("content-type: {MANIFEST}")]);
        let curl = curl.args(["--max-time", "20"]);
        let curl = curl.args(["-w", "%{http_code} %header{location} %header{docker-content-digest}", "-o"]).arg(&file);
        let curl = if method == "GET" { curl } else { curl.args(["--data-binary", "@-"]).input(body) };
        let output = curl.arg(format!("https://{HOST}{path}")).deadline(PATIENCE).run();
        let [status, location, digest] = output.stdout.split(' ').collect::<Vec<_>>()[..] else { panic!("{output:?}") };
        let bytes = std::fs::read(&file).unwrap();
        let is_blob = status == "200" && path.contains("/blobs/");
        let body = if is_blob { self::digest(&bytes) } else { String::from_utf8_lossy(&bytes).into_owned() };
        Answer { status: status.parse().unwrap(), location: location.into(), digest: digest.into(), body }
    }

    #[track_caller]
    fn expect(&self, status: u16, node: usize, method: &str, path: &str, body: &[u8]) -> Answer {
        let answer = self.send(node, method, path, body);
        assert_eq!(answer.status, status, "{method} {path} at node {node}: {answer:?}");
        answer
    }

    /// Begins an upload at the member `first`, and sends each further request to the next one.
    fn upload(&self, first: usize, bytes: &[u8]) {
        let (head, tail) = bytes.split_at(bytes.len() / 2);
        let begun = self.expect(202, first, "POST", "/v2/test/api/blobs/uploads/", b"");
        let continued = self.expect(202, (first + 1) % 3, "PATCH", &begun.location, head);
        self.expect(201, (first + 2) % 3, "PUT", &format!("{}&digest={}", continued.location, digest(bytes)), tail);
    }

    fn put(&self, node: usize, name: &str, manifest: &Value) -> String {
        self.expect(201, node, "PUT", &format!("/v2/test/api/manifests/{name}"), manifest.to_string().as_bytes()).digest
    }

    /// Pushes the images `1` to `4` and returns their digests. `1` and `3` get two signatures each.
    fn push_images(&self, base: &Value, blobs: &BTreeMap<String, Vec<u8>>) -> Vec<String> {
        let parts = base["layers"].as_array().unwrap().iter().chain([&base["config"]]);
        parts.enumerate().for_each(|(at, part)| self.upload(at % 3, &blobs[part["digest"].as_str().unwrap()]));
        let variant = |note: String| {
            let mut manifest = base.clone();
            manifest["annotations"] = json!({"note": note});
            manifest
        };
        let push = |number: usize| {
            let image = variant(number.to_string());
            let pushed = self.put(number % 3, &number.to_string(), &image);
            if number % 2 == 1 {
                let mut signature = variant(format!("signature of {number}"));
                self.put(0, &format!("{}.sig", pushed.replace(':', "-")), &signature);
                signature["subject"] =
                    json!({"mediaType": MANIFEST, "digest": pushed, "size": image.to_string().len()});
                self.put(1, &digest(signature.to_string().as_bytes()), &signature);
            }
            // A tag that moves is visible at the next member at once.
            self.put(number % 3, "latest", &image);
            assert_eq!(self.expect(200, (number + 1) % 3, "GET", "/v2/test/api/manifests/latest", b"").digest, pushed);
            pushed
        };
        (1..=4).map(push).collect()
    }
}

fn status(node: &Node) -> Value {
    node.json(&["registry", "status"])
}

fn copies(status: &Value) -> Vec<u64> {
    status["nodes"].as_array().unwrap().iter().map(|node| node["blobs"].as_u64().unwrap()).collect()
}

/// The worker and a member run an image that is in no node's image store.
fn deploy(member: &Node) {
    let fast = "--stop-grace-period 0s --update-monitor 100ms -p 8080:8000 --container-label=shoal.project=";
    let create =
        format!("service create --name test_web {fast} --constraint node.name==n4 {HOST}/test/api:1 probe serve 8000");
    let _ = shoal(member, &create).ok();
    let moved = "--constraint-rm node.name==n4 --constraint-add node.role==manager";
    let _ = shoal(member, &format!("service update {moved} --image {HOST}/test/api:2 test_web")).ok();
}

/// Waits until each member has a link to each other one, and sees it alive. Liveness alone can come
/// from a third member, and then ends if the link is late. Each member counts copies for itself.
fn await_links(members: &[Node]) {
    for node in members {
        eventually(&format!("{} is linked with every member", node.name), PATIENCE, || {
            let seen = node.json(&["mesh", "members"]);
            let linked = seen.as_array()?.iter().filter(|row| row["connected"] == true && row["liveness"] == "alive");
            (linked.filter(|row| row["role"] != "worker").count() == members.len() - 1).then_some(())
        });
    }
}

fn check_retention(client: &Client<'_>, images: &[String]) {
    let member = &client.mesh.nodes[0];
    let _ = shoal(member, "project retention test --keep-last 1").ok();
    let other = &client.mesh.nodes[1];
    let _ = shoal(other, "load -q -i").arg(archive()).ok();
    let _ = shoal(other, &format!("tag {IMAGE} {HOST}/test/api:3")).ok();
    let _ = shoal(other, &format!("create --name alone --network none {HOST}/test/api:3 probe")).ok();
    let planned = shoal(member, "registry retention test --dry-run -q").ok();
    assert_eq!(planned.trim(), "test/api:4", "a container of another node keeps its image");
    let _ = shoal(other, "rm alone").ok();
    let planned = shoal(member, "registry retention test --dry-run -q").ok();
    let tags: Vec<&str> = planned.lines().filter_map(|line| line.strip_prefix("test/api:")).collect();
    assert_eq!(tags, ["3".to_owned(), "4".to_owned(), format!("{}.sig", images[2].replace(':', "-"))]);
    client.expect(200, 1, "GET", "/v2/test/api/manifests/3", b"");
    assert_eq!(shoal(member, "registry retention -q").ok().trim(), planned.trim());
    assert!(shoal(member, "registry gc").run().expect_success().stderr.contains("6 hours"));
    let with_host = shoal(member, "registry rm reg.mesh/test/api:1").run().expect_failure();
    assert!(with_host.stderr.contains("leave it out: test/api:1"), "{with_host:?}");
    for node in 0..3 {
        for (image, status) in images.iter().zip([200, 200, 404, 200]) {
            client.expect(status, node, "GET", &format!("/v2/test/api/manifests/{image}"), b"");
        }
        client.expect(200, node, "GET", &format!("/v2/test/api/manifests/{}.sig", images[0].replace(':', "-")), b"");
        let referrers = client.expect(200, node, "GET", &format!("/v2/test/api/referrers/{}", images[0]), b"");
        assert!(referrers.body.contains("signature of 1"), "{referrers:?}");
    }
    let refused = shoal(member, "registry rm test/api:1").run().expect_failure();
    assert!(refused.stderr.contains("roll back"), "{refused:?}");
}

/// Of three pushes at three members at once, only one gets an immutable tag or the rest of a quota.
fn check_simultaneous_pushes(client: &Client<'_>) {
    let nodes = &client.mesh.nodes;
    let race = |tags: [&str; 3], bytes: usize| {
        let push = |node: usize| {
            let kind = "application/vnd.oci.empty.v1+json";
            let config = json!({"mediaType": kind, "digest": digest(b"{}"), "size": 2});
            let notes = json!({"note": node.to_string().repeat(bytes)});
            let image = json!({"schemaVersion": 2, "config": config, "layers": [], "annotations": notes});
            client.send(node, "PUT", &format!("/v2/test/api/manifests/{}", tags[node]), image.to_string().as_bytes())
        };
        let mut statuses = std::thread::scope(|scope| {
            [0, 1, 2].map(|node| scope.spawn(move || push(node))).map(|thread| thread.join().unwrap().status)
        });
        statuses.sort_unstable();
        statuses
    };
    client.upload(0, b"{}");
    let quota = status(&nodes[0])["projects"][0]["bytes"].as_u64().unwrap() + 50_000;
    let _ = shoal(&nodes[0], "project immutable test v*").ok();
    let _ = shoal(&nodes[0], &format!("project update test --storage {quota}")).ok();
    for node in nodes {
        eventually("the member knows the quota", PATIENCE, || status(node)["projects"][0]["quota_bytes"].as_u64());
    }
    assert_eq!([race(["v1"; 3], 1), race(["a", "b", "c"], 30_000)], [[201, 409, 409], [201, 403, 403]]);
}

/// Logs in and pushes with shoal, whose first attempt gets 404 from the proxy's port 443.
fn push_without_tls(client: &Client<'_>) {
    let host = &client.mesh.client;
    let registry = client.mesh.nodes[0].address;
    let insecure = |line: &str| {
        let command = host.shoal(line.split(' ')).arg("--tls-verify=false").deadline(PATIENCE * 2);
        command.env("REGISTRY_AUTH_FILE", host.root().join("auth.json")).env("no_proxy", "*").env("NO_PROXY", "*")
    };
    let _ = insecure(&format!("login -u test/ci --password-stdin {registry}")).input(client.token.clone()).ok();
    let source = format!("oci-archive:{}", archive().display());
    let _ = insecure("image copy -q").arg(source).arg(format!("docker://{registry}/test/plain:1")).ok();
}

#[test]
fn pushes_survive_a_lost_member_and_retention_spares_what_services_need() {
    let mut mesh = Mesh::new();
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &[]);
    let first = &mesh.nodes[0];
    let _ = shoal(first, "project create test").ok();
    let client =
        Client { mesh: &mesh, token: shoal(first, "robot create test/ci --role developer").ok().trim().to_owned() };
    assert!(shoal(first, &format!("registry enable {HOST}")).run().expect_success().stderr.contains("shoal login"));
    let answers = |node, status| {
        eventually(&format!("node {node} answers {status}"), PATIENCE, || {
            (client.send(node, "GET", "/v2/", b"").status == status).then_some(())
        });
    };
    (0..3).for_each(|node| answers(node, 200));
    client.expect(403, 0, "POST", "/v2/prod/api/blobs/uploads/", b"");

    await_links(&mesh.nodes[..3]);
    let (base, blobs) = test_image();
    let images = client.push_images(&base, &blobs);
    let count = base["layers"].as_array().unwrap().len() as u64 + 1;
    let before = copies(&status(first));
    assert_eq!(before.iter().sum::<u64>(), 2 * count, "{before:?}");
    assert!(shoal(first, "mesh audit").ok().contains("push image test/api:1@"));
    let _ = shoal(first, "image prune -a -f").ok();

    let lost = if before[1] > before[2] { 1 } else { 2 };
    mesh.nodes[lost].kill();
    let layer = base["layers"][0]["digest"].as_str().unwrap();
    assert_eq!(client.expect(200, 3 - lost, "GET", &format!("/v2/test/api/blobs/{layer}"), b"").body, layer);
    eventually("both survivors hold every blob", PATIENCE, || {
        let status = status(first);
        (status["nodes"][lost]["is_alive"] == false && copies(&status).iter().sum::<u64>() == 2 * count).then_some(())
    });
    deploy(first);
    let blind = shoal(first, "registry rm test/api:3").run().expect_failure();
    assert!(blind.stderr.contains("start or evict"), "{blind:?}");
    mesh.nodes[lost].up(None);
    answers(lost, 200);
    await_links(&mesh.nodes[..3]);
    check_retention(&client, &images);
    assert_eq!(copies(&status(first)).iter().sum::<u64>(), 2 * count, "the surplus copies are dropped");
    let socket = first.host.root().join("run/node.sock");
    let metrics = first.host.cmd("curl").args(["-s", "http://node/metrics", "--unix-socket"]).arg(socket).ok();
    assert!(metrics.contains("shoal_registry_requests_total"));

    // The client's host resolves no names, so a real client needs an address.
    let enabled = shoal(first, &format!("registry enable --plain-http {}", first.address)).run().expect_success();
    assert!(enabled.stderr.contains("shoal login --tls-verify=false "), "{enabled:?}");
    let [from, to] = ["api:1", "copy:1"].map(|name| format!("docker://{}/test/{name}", first.address));
    let login = format!("test/ci:{}", client.token);
    let skopeo =
        mesh.client.cmd("skopeo").args(["--insecure-policy", "copy", "--src-creds", &login, "--dest-creds", &login]);
    let _ = skopeo
        .args(["--src-tls-verify=false", "--dest-tls-verify=false", &from, &to])
        .env("no_proxy", "*")
        .env("NO_PROXY", "*")
        .ok();
    assert_eq!(shoal(&mesh.nodes[1], "registry ls cop -q").ok().trim(), "test/copy");
    let _ = shoal(&mesh.nodes[2], "registry rm --all --force test/copy").ok();
    assert_eq!(shoal(first, "registry ls -q").ok().trim(), "test/api");
    push_without_tls(&client);

    // No node has this image yet.
    let _ = shoal(first, &format!("service update --image {HOST}/test/api:latest test_web")).ok();
    let _ = shoal(first, &format!("registry enable --forget-former-hosts {HOST}")).ok();
    assert_eq!(status(first)["former_hosts"], json!([]));
    let _ = shoal(first, "robot rm test/ci").ok();
    (0..3).for_each(|node| answers(node, 401));
    let _ = shoal(first, "registry disable").ok();
    assert_eq!(shoal(first, "route ls -q").ok().trim(), "");
}

/// Enables the registry of three members, and waits until all answer.
fn enable(mesh: &Mesh) -> Client<'_> {
    let first = &mesh.nodes[0];
    let _ = shoal(first, "project create test").ok();
    let client = Client { mesh, token: shoal(first, "robot create test/ci --role developer").ok().trim().to_owned() };
    let _ = shoal(first, &format!("registry enable {HOST}")).ok();
    for node in 0..3 {
        let answers = || (client.send(node, "GET", "/v2/", b"").status == 200).then_some(());
        eventually(&format!("node {node} answers"), PATIENCE, answers);
    }
    await_links(&mesh.nodes);
    client
}

#[test]
fn a_member_whose_disk_hangs_during_a_push_loses_the_lock_of_the_repository() {
    let hosts = [Host::new("node"), Host::new("node"), Host::new("disk").with_disk(256)];
    let mesh = Mesh::of(hosts.into_iter().map(|host| (host, &[] as &[&str])).collect());
    let client = enable(&mesh);
    let (base, blobs) = test_image();
    client.push_images(&base, &blobs);
    let push = |node| client.send(node, "PUT", "/v2/test/api/manifests/late", base.to_string().as_bytes()).status;
    assert_eq!(push(2), 201);
    let _thaw = freeze(&mesh.nodes[2]);
    assert_eq!(push(2), 0, "curl gives up");
    eventually("another member takes a push", 3 * PATIENCE, || (push(0) == 201).then_some(()));
}

#[test]
fn a_member_that_leaves_hands_its_blobs_over() {
    let mesh = Mesh::new();
    let first = &mesh.nodes[0];
    let client = enable(&mesh);
    let (base, blobs) = test_image();
    client.push_images(&base, &blobs);
    check_simultaneous_pushes(&client);
    let before = copies(&status(first));
    let leaving = if before[1] > before[2] { 1 } else { 2 };
    let output = shoal(&mesh.nodes[leaving], "mesh leave --yes").run().expect_success().stderr;
    // The other survivor fails before a repair could copy anything.
    mesh.nodes[3 - leaving].kill();
    for part in base["layers"].as_array().unwrap().iter().chain([&base["config"]]) {
        client.expect(200, 0, "GET", &format!("/v2/test/api/blobs/{}", part["digest"].as_str().unwrap()), b"");
    }
    assert!(output.contains("blobs of the registry"), "{output}");
}
