//! Images, registries, networks, volumes and the description of the host.

use crate::api::rig::{Api, IMAGE, PATIENCE, is_dockerd};
use integration::eventually;
use integration::image::htpasswd;
use serde_json::{Value, json};
use std::process::{Child, Stdio};

/// The address of the registry on the simulated host's own loopback interface.
const REGISTRY: &str = "127.0.0.1:5000";

/// A running `shoal image serve` with a store of its own and the user `me`.
struct Registry(Child);

impl Registry {
    fn start(api: &Api) -> Self {
        let users = api.host.root().join("htpasswd");
        std::fs::write(&users, htpasswd("me:secret")).expect("the scratch folder is writable");
        let shoal = api.host.cmd(integration::binaries::folder().join("shoal"));
        let serve = shoal.arg("--root").arg(api.host.root().join("registry"));
        let serve = serve.args(["image", "serve", "--listen", REGISTRY, "--htpasswd"]).arg(users);
        let process = serve.command().stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let registry = Self(process.expect("shoal starts"));
        let ping = api.host.cmd("curl").args(["-s", "--noproxy", "*", &format!("http://{REGISTRY}/v2/")]);
        eventually("the registry answers", PATIENCE, || ping.run().status.success().then_some(()));
        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs the docker CLI with the words of `line` and returns its output.
fn docker(api: &Api, line: &str) -> String {
    api.docker(line.split_whitespace()).ok().trim().to_owned()
}

/// Returns a query parameter `filters` with one condition.
fn filter(key: &str, value: &str) -> String {
    format!("filters=%7B%22{key}%22:[%22{value}%22]%7D")
}

#[test]
fn push_and_pull_use_the_credentials_of_the_client() {
    let api = Api::start();
    let _registry = Registry::start(&api);
    let name = format!("{REGISTRY}/app:1");
    docker(&api, &format!("tag {IMAGE} {name}"));
    let _ = api.docker(["push", &name]).run().expect_failure();
    let wrong = json!({"serveraddress": REGISTRY, "username": "me", "password": "wrong"});
    api.post("/auth", &wrong).expect(if is_dockerd() { 500 } else { 401 });
    docker(&api, &format!("login -u me -p secret {REGISTRY}"));
    assert!(docker(&api, &format!("push {name}")).contains("1: digest: sha256:"));

    docker(&api, &format!("rmi {name} {IMAGE}"));
    let pulled = docker(&api, &format!("pull {name}"));
    assert!(pulled.contains("Pull complete") && pulled.contains("Downloaded newer image"), "{pulled}");
    assert!(docker(&api, &format!("pull {name}")).contains("Image is up to date"));
    let missing = api.docker(["pull", &format!("{REGISTRY}/app:2")]).run().expect_failure();
    assert!(missing.stderr.contains("Error response from daemon: manifest for"), "{}", missing.stderr);
    let anonymous = api.post(&format!("/images/create?fromImage={name}"), &Value::Null);
    assert!(anonymous.status >= 400, "{anonymous:?}");
    api.post("/images/create?fromImage=oci:/tmp/layout", &Value::Null).expect(400);
}

#[test]
fn images_are_committed_saved_loaded_and_imported() {
    let api = Api::start();
    docker(&api, &format!("run --name box --network none {IMAGE} touch /made"));
    let config = json!({"Env": ["A=1"], "Cmd": ["ls", "/made"]});
    let id = api.post("/commit?container=box&repo=made&changes=LABEL%20b=2", &config).expect(201).json()["Id"].clone();
    let image = api.get("/v1.41/images/made/json").expect(200).json();
    assert_eq!((&image["Id"], &image["Config"]["Labels"]["b"]), (&id, &json!("2")));
    assert!(image["Config"]["Env"].as_array().expect("a list").contains(&json!("A=1")), "{image}");
    assert!(image["ContainerConfig"].is_object(), "docker-compose 1.29 needs it");
    assert_eq!(api.get("/images/made/history").json()[0]["Id"], id);

    let archive = api.host.root().join("archive.tar").display().to_string();
    docker(&api, &format!("save -o {archive} made"));
    assert!(docker(&api, "rmi made").contains("Deleted: sha256:"));
    api.get("/images/made/json").expect(404);
    assert!(docker(&api, &format!("load -i {archive}")).contains("Loaded image: made:latest"));
    assert_eq!(docker(&api, "run --rm --network none made"), "/made");

    docker(&api, &format!("export -o {archive} box"));
    let imported = docker(&api, &format!("import {archive}"));
    let dangling = api.get(&format!("/v1.41/images/json?{}", filter("dangling", "true"))).json();
    assert_eq!((&dangling[0]["Id"], &dangling[0]["RepoTags"]), (&json!(imported), &json!(["<none>:<none>"])));
    assert!(docker(&api, "image prune -f").contains(&imported));
    assert_eq!(api.get("/info").json()["Images"], 2);
}

#[test]
fn a_container_starts_again_after_its_image_was_removed_by_force() {
    let api = Api::start();
    docker(&api, &format!("run -d --name box --network none {IMAGE} sleep 1000"));
    let id = docker(&api, "images -q");
    api.request("DELETE", &format!("/images/{IMAGE}"), None).expect(409);
    api.request("DELETE", &format!("/images/{id}?force=1"), None).expect(409);
    let removed = api.request("DELETE", &format!("/images/{IMAGE}?force=1"), None).expect(200).json();
    assert_eq!(removed, json!([{"Untagged": IMAGE}]));
    docker(&api, "restart -t 0 box");
    docker(&api, "rm -f box");
    assert!(docker(&api, &format!("rmi {id}")).contains("Deleted: sha256:"));
}

#[test]
fn networks_are_created_connected_and_pruned() {
    let api = Api::start();
    docker(&api, "network create --subnet 10.77.0.0/24 --attachable --label kind=test used");
    docker(&api, "network create unused");
    api.post("/networks/create", &json!({"Name": "used", "CheckDuplicate": true})).expect(409);
    assert_eq!(docker(&api, "network ls -f type=builtin --format {{.Name}}"), "bridge\nhost\nnone");
    assert_eq!(docker(&api, "network ls -f label=kind=test --format {{.Name}}"), "used");
    api.request("DELETE", "/networks/host", None).expect(403);

    docker(&api, &format!("create --name box --network used {IMAGE} sleep 1000"));
    docker(&api, "network disconnect used box");
    docker(&api, "network connect --ip 10.77.0.9 used box");
    // Connecting again without settings must keep the address.
    docker(&api, "network connect used box");
    docker(&api, "start box");
    let network = api.get("/networks/used").expect(200).json();
    let member = network["Containers"].as_object().and_then(|members| members.values().next()).expect("a member");
    assert_eq!((&member["IPv4Address"], &network["Attachable"]), (&json!("10.77.0.9/24"), &json!(true)));
    api.post("/networks/used/connect", &json!({"Container": "box"})).expect(403);
    api.request("DELETE", "/networks/used", None).expect(403);
    assert_eq!(api.post("/networks/prune", &Value::Null).json(), json!({"NetworksDeleted": ["unused"]}));
    docker(&api, "network disconnect used box");
    api.request("DELETE", "/networks/used", None).expect(204);
    api.get("/networks/used").expect(404);
}

#[test]
fn volumes_are_measured_and_pruned_according_to_the_version() {
    let api = Api::start();
    for name in ["used", "unused"] {
        assert_eq!(api.post("/volumes/create", &json!({"Name": name})).expect(201).json()["Name"], name);
    }
    docker(&api, &format!("create --name box -v used:/data {IMAGE} true"));
    api.request("DELETE", "/volumes/used", None).expect(409);
    assert_eq!(api.get(&format!("/volumes?{}", filter("dangling", "false"))).json()["Volumes"][0]["Name"], "used");
    let usage = docker(&api, "system df --format {{.Type}}:{{.TotalCount}}:{{.Active}}");
    assert_eq!(usage, "Images:1:1\nContainers:1:0\nLocal Volumes:2:1\nBuild Cache:0:0");
    if !is_dockerd() {
        let anonymous = docker(&api, "volume create");
        assert_eq!(api.post("/v1.42/volumes/prune", &Value::Null).json()["VolumesDeleted"], json!([anonymous]));
    }
    assert_eq!(api.post("/v1.41/volumes/prune", &Value::Null).json()["VolumesDeleted"], json!(["unused"]));
    api.request("DELETE", "/volumes/unused", None).expect(404);
    api.request("DELETE", "/volumes/unused?force=1", None).expect(204);
}
