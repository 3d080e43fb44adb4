//! Creating, listing, changing and removing containers.

use crate::api::rig::{Api, IMAGE, PATIENCE, is_dockerd};
use integration::{Cmd, eventually};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, UNIX_EPOCH};

/// Creates a container that sleeps, unless `body` has a command, and returns its id.
fn create(api: &Api, name: &str, mut body: Value) -> String {
    body["Image"] = IMAGE.into();
    if body["Cmd"].is_null() {
        body["Cmd"] = json!(["sleep", "600"]);
    }
    let created = api.post(&format!("/containers/create?name={name}"), &body).expect(201).json();
    created["Id"].as_str().expect("an id").to_owned()
}

/// Sends a request without a body, such as `web/start`, and returns the status code.
fn act(api: &Api, path: &str) -> u16 {
    api.post(&format!("/containers/{path}"), &Value::Null).status
}

fn inspect(api: &Api, name: &str) -> Value {
    api.get(&format!("/containers/{name}/json")).expect(200).json()
}

/// Returns `NAME STATE` for each row of the list.
fn listed(api: &Api, query: &str) -> Vec<String> {
    let rows = api.get(&format!("/containers/json?{}", query.replace('"', "%22"))).expect(200).json();
    let text = |row: &Value| format!("{} {}", row["Names"][0], row["State"]).replace('"', "");
    rows.as_array().expect("a list").iter().map(text).collect()
}

/// Returns the pid of the container's monitor, which is the parent of its process.
fn monitor_of(api: &Api, name: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{}/status", inspect(api, name)["State"]["Pid"])).unwrap();
    status.lines().find_map(|line| line.strip_prefix("PPid:")).expect("a parent").trim().to_owned()
}

#[test]
fn only_one_of_several_concurrent_starts_gets_204() {
    let api = Api::start();
    create(&api, "web", json!({}));
    let mut connections = [(); 3].map(|()| api.connect());
    for connection in &mut connections {
        std::io::Write::write_all(connection, b"POST /containers/web/start HTTP/1.0\r\n\r\n").unwrap();
    }
    let mut codes = connections.map(|connection| std::io::read_to_string(connection).unwrap()[9..12].to_owned());
    codes.sort();
    // The answers of dockerd 28.5.2.
    assert_eq!(codes, ["204", "304", "304"]);
}

#[test]
fn each_step_of_the_lifecycle_has_the_status_code_of_docker() {
    let api = Api::start();
    let missing = api.post("/containers/create", &json!({"Image": "absent"})).expect(404);
    assert_eq!(missing.json()["message"], "No such image: absent:latest");
    let id = create(&api, "web", json!({"HostConfig": {"NetworkMode": "none"}}));
    let taken = api.post("/containers/create?name=web", &json!({"Image": IMAGE, "Cmd": "true"})).expect(409);
    assert!(taken.body.contains(&id), "{taken:?}");
    let steps = [
        ("web/stop", 304),
        ("web/kill", 409),
        ("web/start", 204),
        ("web/start", 304),
        ("web/pause", 204),
        ("web/start", 409),
        ("web/unpause", 204),
        ("web/kill?signal=NONSENSE", 400),
        ("web/restart?t=0", 204),
        ("web/rename?name=www", 204),
        ("web/stop", 404),
    ];
    for (path, status) in steps {
        assert_eq!(act(&api, path), status, "{path}");
    }
    api.post("/containers/www/update", &json!({"PidsLimit": 30, "RestartPolicy": {"Name": "always"}})).expect(200);
    let stats = api.get("/containers/www/stats?stream=0&one-shot=1").expect(200).json();
    assert_eq!(stats["pids_stats"], json!({"current": 1, "limit": 30}));
    assert!(stats["cpu_stats"]["system_cpu_usage"].as_u64() > Some(0) && stats["memory_stats"]["limit"].is_u64());
    assert_eq!(api.get("/containers/www/top?ps_args=-eo%20pid,comm").json()["Processes"][0][1], "sleep");
    api.request("DELETE", "/containers/www", None).expect(409);
    assert_eq!(act(&api, "www/stop?t=0"), 204);
    assert_eq!(inspect(&api, "www")["State"]["ExitCode"], 137);
    assert_eq!(api.post("/containers/prune", &Value::Null).json()["ContainersDeleted"], json!([id]));
}

#[test]
fn a_running_container_can_be_copied_from_its_inspect_document() {
    let api = Api::start();
    let mounts = json!([{"Type": "tmpfs", "Target": "/m", "TmpfsOptions": {"SizeBytes": 4096}}]);
    let host =
        json!({"Binds": ["data:/b:ro"], "Mounts": mounts, "Tmpfs": {"/t": ""}, "PortBindings": {"80/tcp": [{}]}});
    let volumes = json!({"/a": {}, "/b": {}});
    let ports = json!({"80/tcp": {}});
    create(&api, "old", json!({"Volumes": volumes, "ExposedPorts": ports, "Labels": {"a": "b"}, "HostConfig": host}));
    assert_eq!(act(&api, "old/start"), 204);
    let old = inspect(&api, "old");
    assert!(old["State"].get("Health").is_none());
    let mut body = old["Config"].clone();
    body["HostConfig"] = old["HostConfig"].clone();
    create(&api, "new", body);
    assert_eq!(act(&api, "new/start"), 204);
    let new = inspect(&api, "new");
    assert_eq!((&new["Config"], &new["HostConfig"]), (&old["Config"], &old["HostConfig"]));
    let row = &api.get("/containers/json?limit=1").json()[0];
    assert_eq!((&row["Id"], &row["Ports"][0]["PrivatePort"]), (&new["Id"], &json!(80)));
    assert!(row["Status"].as_str().is_some_and(|status| status.starts_with("Up ")), "{row}");
    assert_eq!(listed(&api, r#"filters={"label":["a=b"],"name":["old"]}"#), ["/old running"]);
}

/// dockerd 28.5.2 passes this test.
#[test]
fn an_empty_list_of_bindings_publishes_no_port() {
    let api = Api::start();
    let host = json!({"PortBindings": {"80/tcp": [], "81/tcp": null}});
    create(&api, "web", json!({"ExposedPorts": {"80/tcp": {}, "81/tcp": {}}, "HostConfig": host}));
    assert_eq!(act(&api, "web/start"), 204);
    assert_eq!(inspect(&api, "web")["NetworkSettings"]["Ports"], json!({"80/tcp": null, "81/tcp": null}));
}

#[test]
fn the_cached_list_follows_changes_by_other_processes() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let api = Api::start();
    let names = ["lost", "gone", "idle", "named"];
    let ids = names.map(|name| create(&api, name, json!({"HostConfig": {"NetworkMode": "none"}})));
    assert_eq!((act(&api, "lost/start"), act(&api, "named/start")), (204, 204));
    // The server caches a container only after its directory has been unchanged for two seconds.
    let is_settled = |id: &String| {
        let changed = api.host.root().join("data/containers").join(id).metadata().unwrap().ctime();
        (UNIX_EPOCH + Duration::from_secs(changed.cast_unsigned() + 3)).elapsed().is_ok()
    };
    eventually("the containers can be cached", PATIENCE, || ids.iter().all(is_settled).then_some(()));
    assert_eq!(listed(&api, "all=1"), ["/named running", "/idle created", "/gone created", "/lost running"]);
    let _ = Cmd::new("kill").args(["-KILL", &monitor_of(&api, "lost")]).ok();
    // The monitor of another container may notice the loss and stop this container.
    let is_lost = |status: &str| status.contains("(monitor killed)") || status.contains("Exited");
    let ps = api.host.shoal(["ps", "-a", "--filter", "name=lost"]).deadline(PATIENCE);
    eventually("the monitor is gone", PATIENCE, || is_lost(&ps.ok()).then_some(()));
    let rows = api.get("/containers/json?all=1").body;
    assert!(is_lost(&rows), "{rows}");
    for command in [&["rename", "named", "other"][..], &["start", "idle"], &["rm", "-f", "gone", "lost"]] {
        let _ = api.host.shoal(command).deadline(PATIENCE).ok();
    }
    assert_eq!(listed(&api, "all=1"), ["/other running", "/idle running"]);
}

#[test]
fn a_container_does_not_depend_on_the_server_that_started_it() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let mut api = Api::start();
    let id = create(&api, "job", json!({"HostConfig": {"AutoRemove": true}}));
    let _client = api.connect();
    assert_eq!(act(&api, "job/start"), 204);
    let sockets = |pid: &str| {
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
        let targets = descriptors.filter_map(|entry| entry.path().read_link().ok());
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).collect::<Vec<_>>()
    };
    let own = sockets(&api.pid().to_string());
    assert!(sockets(&monitor_of(&api, "job")).iter().all(|socket| !own.contains(socket)));
    let threads = std::fs::read_dir(format!("/proc/{}/task", api.pid())).unwrap().flatten();
    let children: String =
        threads.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok()).collect();
    assert_eq!(children.trim(), "", "the server has children");
    let process = inspect(&api, "job")["State"]["Pid"].to_string();
    api.kill_and_restart();
    let _ = Cmd::new("kill").args(["-KILL", &process]).ok();
    let folder = api.host.root().join("data/containers").join(id);
    eventually("the container removes itself", PATIENCE, || (!folder.exists()).then_some(()));
}
