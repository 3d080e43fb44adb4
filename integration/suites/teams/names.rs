//! A name that a project uses never stands for the server, domain or image of somebody else.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::page::client::Client;
use crate::registry::place::{Process, noise};
use integration::image::Builder;
use integration::{Scratch, eventually};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::path::Path;

const API: [&str; 2] = ["--api", "127.0.0.1:8443"];

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

/// Creates the project `test`, and returns a client of one of its developers.
fn developer(node: &Node) -> Client {
    shoal(node, "project create test --domains a.example.com,b.example.com");
    let token = shoal(node, "robot create --role developer test/ci");
    let client = Client::tls(&node.host, 8443, &node.host.root().join("data/api/certificate.pem"));
    client.with(&[("authorization", &format!("Bearer {}", token.trim()))])
}

/// Creates the service `test-web`, which answers every request with 200.
fn deploy(developer: &Client, aliases: &[&str]) {
    let template = json!({"image": IMAGE, "args": ["probe", "serve", "8000"]});
    let spec = json!({"name": "test-web", "aliases": aliases, "template": template});
    developer.send("POST", "/v1/services", &spec.to_string()).expect(201);
}

/// Stores a route to `test-web` with a high priority.
fn put_route(developer: &Client, name: &str, rule: &str, middlewares: &Value) {
    let targets = json!([{"endpoint": {"service": "test-web", "port": 8000}, "weight": 1}]);
    let route = json!({"name": name, "rule": rule, "priority": 1000, "targets": targets, "middlewares": middlewares});
    let reply = developer.send("PUT", &format!("/v1/http-routes/{name}"), &route.to_string());
    assert!(reply.status < 300, "{}", reply.body);
}

/// Waits until the proxy answers a request for `NAME.example.com` with `status`.
fn answers(node: &Node, name: &str, status: &str) {
    let host = format!("Host: {name}.example.com");
    eventually(&format!("{name} answers {status}"), PATIENCE, || {
        let curl = node.host.cmd("curl").args(["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
        (curl.args(["-H", host.as_str(), "http://127.0.0.1/"]).run().stdout == status).then_some(())
    });
}

#[test]
fn the_names_in_a_route_do_not_cross_projects() {
    let mesh = Mesh::with(&[&API]);
    let node = &mesh.nodes[0];
    let developer = developer(node);
    deploy(&developer, &["sso"]);
    // The host `sso` stands for a log-in server outside the mesh, which is down.
    for (name, host) in [("closed", "sso"), ("open", "test-web.mesh")] {
        shoal(
            node,
            &format!("route add {name}.example.com --service test-web:8000 --forward-auth http://{host}:8000/"),
        );
    }
    answers(node, "open", "200");
    answers(node, "closed", "500");

    shoal(node, &format!("service create -d --replicas 0 --name prod_test {IMAGE} true"));
    let page = json!({"service": {"endpoint": {"service": "test.prod.mesh", "port": 8000}, "path": "/"}});
    put_route(
        &developer,
        "test-a",
        "Host(`a.example.com`)",
        &json!([{"error_page": {"statuses": [[500, 599]], "page": page}}]),
    );
    let route = shoal(node, "route inspect test-a");
    assert!(route.contains("test.prod.mesh") && !route.contains("prod_test"), "{route}");

    shoal(node, &format!("run -d --name test-ops {IMAGE} probe serve 8000"));
    shoal(node, "route add b.example.com --name test-b --service test-ops:8000");
    eventually("the route to an operator's container stops", PATIENCE, || {
        developer.get("/v1/http-routes/test-b").body.contains("would leave project test").then_some(())
    });
    answers(node, "b", "503");
}

#[test]
fn routes_stop_on_a_domain_that_was_taken_from_their_project() {
    let mesh = Mesh::with(&[&API]);
    let node = &mesh.nodes[0];
    let developer = developer(node);
    deploy(&developer, &[]);
    put_route(&developer, "test-a", "Host(`a.example.com`)", &json!([]));
    put_route(&developer, "test-both", "Host(`a.example.com`) || Host(`b.example.com`)", &json!([]));
    shoal(node, "route add c.example.com --name test-granted --service test-web:8000");
    answers(node, "a", "200");

    shoal(node, "project update test --domains b.example.com");
    answers(node, "a", "503");
    answers(node, "b", "503");
    answers(node, "c", "200");
    let route = developer.get("/v1/http-routes/test-a").body;
    assert!(route.contains("a.example.com was taken from project test"), "{route}");
    shoal(node, "route add a.example.com --name next --service test-web:8000");
    answers(node, "a", "200");

    shoal(node, "project update test --domains a.example.com,b.example.com");
    answers(node, "b", "200");
}

#[test]
fn a_public_name_does_not_give_the_private_image_of_a_host() {
    let mesh = Mesh::with(&[&API]);
    let node = &mesh.nodes[0];
    let developer = developer(node);
    let scratch = Scratch::new("public");
    let mut serve = mesh.client.shoal(["image", "serve", "--listen", "0.0.0.0:5000"]).command();
    let _registry = Process(serve.spawn().unwrap());
    // Nodes accept a registry without TLS at this address.
    let address = mesh.on_lan(5);
    mesh.client.cmd("ip").args(["addr", "add", &format!("{address}/24"), "dev", "eth0"]).ok();
    let name = format!("{address}:5000/acme/app:1");
    std::fs::create_dir(scratch.join("image")).unwrap();
    let (archive, public) = noise(&scratch.join("image"), 1, 1000);
    let sides = [format!("oci-archive:{}", archive.display()), format!("docker://{name}")];
    eventually("the registry takes the image", PATIENCE, || {
        node.shoal(["image", "copy", "-q"]).args(&sides).run().status.success().then_some(())
    });
    shoal(node, &format!("tag {IMAGE} {name}"));
    let spec = json!({"name": "test-app", "template": {"image": name, "args": ["true"]}});
    let created = developer.send("POST", "/v1/services?resolve=false", &spec.to_string()).expect(201).json();
    assert_eq!(created["service"]["spec"]["template"]["image"], format!("{name}@{public}"));
}

/// Writes the archive `folder/NAME.tar` of an image that prints `NAME-marker`, and unpacks it to
/// `folder/NAME`. Returns the image's entry for an index.
fn index_entry(folder: &Path, name: &str, platform: Value) -> Value {
    let mut image = Builder::busybox(&format!("localhost/prod/{name}:1"));
    image.config["Cmd"] = json!(["echo", format!("{name}-marker")]);
    let archive = folder.join(format!("{name}.tar"));
    image.write(&archive);
    tar::Archive::new(fs::File::open(archive).unwrap()).unpack(folder.join(name)).unwrap();
    let mut index: Value = serde_json::from_slice(&fs::read(folder.join(name).join("index.json")).unwrap()).unwrap();
    index["manifests"][0]["platform"] = platform;
    index["manifests"][0].take()
}

#[test]
fn an_index_from_a_peer_of_another_platform_gives_no_private_image() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [node, peer] = &mesh.nodes[..] else { panic!("two nodes") };
    shoal(node, "project create test");
    let scratch = Scratch::new("index");
    let public = index_entry(scratch.path(), "public", json!({"os": "linux", "architecture": "amd64"}));
    let private =
        index_entry(scratch.path(), "private", json!({"os": "linux", "architecture": "amd64", "variant": "v2"}));
    node.shoal(["load", "-i"]).arg(scratch.join("private.tar")).ok();

    // The project's registry names the private image in an index, but has only the public one.
    let media_type = "application/vnd.oci.image.index.v1+json";
    let index = json!({"schemaVersion": 2, "mediaType": media_type, "manifests": [public, private]}).to_string();
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(index.as_bytes())));
    let served = scratch.join("v2/acme/app/blobs");
    fs::create_dir_all(&served).unwrap();
    std::os::unix::fs::symlink("blobs", served.with_file_name("manifests")).unwrap();
    fs::write(served.join(&digest), index).unwrap();
    for blob in fs::read_dir(scratch.join("public/blobs/sha256")).unwrap().map(Result::unwrap) {
        fs::rename(blob.path(), served.join(format!("sha256:{}", blob.file_name().to_str().unwrap()))).unwrap();
    }
    let mut serve = mesh.client.cmd("python3").args(["-m", "http.server", "5000", "-d"]).arg(scratch.path()).command();
    let _registry = Process(serve.stderr(std::process::Stdio::null()).spawn().unwrap());
    let address = mesh.on_lan(5);
    mesh.client.cmd("ip").args(["addr", "add", &format!("{address}/24"), "dev", "eth0"]).ok();
    mesh.client.await_listener(5000, PATIENCE);

    // This pull stands for that of a replica on an older processor.
    let name = format!("{address}:5000/acme/app");
    shoal(peer, &format!("pull -q --platform linux/amd64/v1 {name}@{digest}"));
    let flags = "--no-resolve-image --network none --container-label shoal.project=test --constraint node.hostname==n1";
    shoal(node, &format!("service create -d --name test_index {flags} {name}@{digest}"));
    let logs = |service: &str| node.shoal(["service", "logs", service]).run().stdout;
    eventually("the node asks the registry for its own entry", PATIENCE, || {
        assert!(!logs("test_index").contains("private-marker"), "the project runs the private image");
        let text = node.shoal(["service", "explain", "test_index"]).run().stdout;
        (text.contains("answered 404") && text.contains(private["digest"].as_str().unwrap())).then_some(())
    });
    shoal(node, &format!("service create -d --name test_own {flags} {name}@{}", public["digest"].as_str().unwrap()));
    eventually("the public entry runs", PATIENCE, || logs("test_own").contains("public-marker").then_some(()));
}
