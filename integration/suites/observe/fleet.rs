//! The API for the containers, images, logs, metrics and tasks of all nodes, on a mesh of three.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Host, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::path::Path;
use std::process::Child;
use std::time::{SystemTime, UNIX_EPOCH};

/// The port of n1's TLS listener.
const PORT: u16 = 4702;

/// A client of n1's API over TLS.
struct Client<'a> {
    node: &'a Node,
    token: String,
}

impl<'a> Client<'a> {
    fn new(node: &'a Node, role: &str) -> Self {
        let token = node.shoal(["mesh", "token", "create", "--api", "--role", role]).ok();
        Self { node, token: token.split_whitespace().last().expect("a token").to_owned() }
    }

    fn curl(&self, path: &str) -> Cmd {
        let curl = self.node.host.cmd("curl").args(["-skgN", "-H", &format!("Authorization: Bearer {}", self.token)]);
        curl.arg(format!("https://127.0.0.1:{PORT}/v1/{path}")).deadline(PATIENCE)
    }

    fn send(&self, method: &str, path: &str) -> (u16, Value) {
        let output = self.curl(path).args(["-X", method, "-w", "\n%{http_code}"]).ok();
        let (body, status) = output.trim_end().rsplit_once('\n').expect("curl prints the status after the body");
        (status.parse().expect("a status"), serde_json::from_str(body).unwrap_or_else(|_| panic!("{path}: {body}")))
    }

    /// Repeats a query until its answer passes `check`. On a busy machine, any node can be late.
    fn until(&self, path: &str, check: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("the answer to {path} is as expected"), PATIENCE, || {
            let (status, answer) = self.send("GET", path);
            assert!(matches!(status, 200 | 502), "{path}: {answer}");
            (status == 200 && check(&answer)).then_some(answer)
        })
    }
}

/// Returns the texts at `pointer` in the items of a list, sorted.
fn each<'a>(list: &'a Value, pointer: &str) -> Vec<&'a str> {
    let items = list.as_array().into_iter().flatten();
    let mut texts: Vec<&str> = items.filter_map(|item| item.pointer(pointer)?.as_str()).collect();
    texts.sort_unstable();
    texts
}

fn warns(answer: &Value, start: &str) -> bool {
    each(&answer["warnings"], "").iter().any(|warning| warning.starts_with(start))
}

fn now_ms() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis()
}

#[test]
fn any_node_answers_for_all_nodes_and_names_the_silent_ones() {
    let host = || {
        let host = Host::new("fleet");
        std::fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '500ms'\n")
            .expect("writable");
        host
    };
    let api = ["--api", &format!("127.0.0.1:{PORT}")];
    let mesh = Mesh::of(vec![(host(), &api), (host(), &[]), (host(), &[])]);
    let reader = Client::new(&mesh.nodes[0], "reader");
    let operator = Client::new(&mesh.nodes[0], "operator");
    let create = ["service", "create", "--name", "web", "--mode", "global", "--stop-grace-period", "0s", "--wait"];
    let _ = mesh.nodes[0].shoal(create).args([IMAGE, "sh", "-c", "echo hello; exec sleep 1000"]).ok();

    containers_are_listed_and_changed(&mesh, &reader, &operator);
    images_are_listed_and_removed(&mesh, &reader, &operator);
    actions_are_audited(&mesh, &operator);
    a_frozen_node_is_named_and_followed_again(&mesh, &reader);
    a_dead_node_keeps_its_graph_and_its_place_on_the_map(&mesh, &reader);
}

/// Returns the image of the service's container on `node`, which has no tag there.
fn image_on(node: &Node) -> String {
    node.shoal(["images", "-qa"]).ok().lines().next().expect("the node has the image").to_owned()
}

fn containers_are_listed_and_changed(mesh: &Mesh, reader: &Client, operator: &Client) {
    let n2 = &mesh.nodes[1];
    let run = ["run", "-d", "--name", "plain", "--network", "none", "--stop-timeout", "0", "-m", "64m"];
    let _ = n2.shoal(run).args(["-e", "KEY=hunter2", &image_on(n2), "sh", "-c", "echo up; exec sleep 1000"]).ok();
    let listed = reader.until("containers?service=web", |all| each(&all["containers"], "/node") == ["n1", "n2", "n3"]);
    assert_eq!(listed["answered_by"], "n1");

    operator.until("containers/plain", |plain| each(&plain["processes"], "/command") == ["sleep 1000"]);
    let plain = reader.until("containers/plain", |plain| each(&plain["processes"], "/command") == ["sleep"]);
    assert_eq!((&plain["node"], &plain["limits"]["memory_bytes"]), (&"n2".into(), &(64 << 20).into()), "{plain}");
    assert!(each(&plain["env"], "").contains(&"KEY") && !plain.to_string().contains("hunter2"), "{plain}");
    operator.until("containers/plain", |plain| each(&plain["env"], "").contains(&"KEY=hunter2"));

    for (verb, status) in [("stop", "exited"), ("start", "running"), ("restart", "running")] {
        assert_eq!(reader.send("POST", &format!("containers/plain/{verb}")).0, 403);
        let (code, answer) = operator.send("POST", &format!("containers/plain/{verb}"));
        assert_eq!((code, &answer["node"]), (200, &"n2".into()), "{answer}");
        assert_eq!(n2.shoal(["inspect", "--format", "{{.State.Status}}", "plain"]).ok().trim(), status);
    }
    reader.until("containers/plain", |plain| plain["exits"][1]["code"] == 137);
    let instance = listed["containers"][0]["id"].as_str().expect("an id");
    assert_eq!(operator.send("POST", &format!("containers/{instance}/start")).0, 409);
    assert_eq!(operator.send("POST", "containers/absent/stop").0, 404);

    let _ = n2.shoal(["rm", "-f", "plain"]).ok();
    reader.until("containers/plain", |plain| plain["status"] == "removed" && plain["exit_code"] == 137);
    reader.until("containers?node=n2", |all| each(&all["containers"], "/name").contains(&"plain"));
    assert_eq!(operator.send("POST", "containers/plain/start").0, 409);
}

fn images_are_listed_and_removed(mesh: &Mesh, reader: &Client, operator: &Client) {
    let n2 = &mesh.nodes[1];
    for tag in ["localhost/spare:1", "localhost/kept:1"] {
        let _ = n2.shoal(["tag", &image_on(n2), tag]).ok();
    }
    let all = reader.until("images", |all| each(&all["images"][0]["nodes"], "/node") == ["n1", "n2", "n3"]);
    let copy = &all["images"][0]["nodes"][1];
    assert!(copy["running"] == 1 && each(&copy["tags"], "").contains(&"localhost/spare:1"), "{all}");
    assert_eq!(reader.send("DELETE", "images?image=localhost/spare:1").0, 403);
    let (code, answer) = operator.send("DELETE", "images?image=localhost/spare:1");
    assert_eq!((code, each(&answer["nodes"], "")), (200, vec!["n2"]), "{answer}");
    assert!(!n2.shoal(["images"]).ok().contains("spare"));
    assert_eq!(operator.send("DELETE", &format!("images?image={IMAGE}&node=n1")).0, 409, "a container uses it");
}

fn actions_are_audited(mesh: &Mesh, operator: &Client) {
    let _ = mesh.nodes[0].shoal(["service", "exec", "web", "true"]).ok();
    let token_id = &operator.token["shoalapi1".len()..][..16];
    eventually("another node has the audit entries", PATIENCE, || {
        let audit = mesh.nodes[2].shoal(["mesh", "audit"]).ok();
        let has = |who: &str, what: &str| audit.lines().any(|line| line.contains(who) && line.contains(what));
        let changes = [" stop container plain", " start container plain", "restart container plain", "remove image"];
        (changes.iter().all(|what| has(token_id, what)) && has("uid 0", "exec in instance")).then_some(())
    });
}

/// Continues a stopped process when the test ends, so that its node can shut down.
struct Frozen(Pid);

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// A curl process that writes an event stream to a file.
struct Stream(Child);

impl Stream {
    fn start(curl: Cmd, file: &Path) -> Self {
        Self(curl.arg("-o").arg(file).command().spawn().expect("curl starts"))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn a_frozen_node_is_named_and_followed_again(mesh: &Mesh, reader: &Client) {
    let n2 = &mesh.nodes[1];
    reader.until("observe/logs?q=hello", |found| each(&found["lines"], "/node") == ["n1", "n2", "n3"]);
    assert_eq!(reader.send("GET", "observe/logs?limit=1000000").0, 400);

    let frozen = Frozen(Pid::from_raw(n2.agent()));
    kill(frozen.0, Signal::SIGSTOP).expect("the node runs");
    let found = reader.until("observe/logs?q=hello", |found| each(&found["lines"], "/node") == ["n1", "n3"]);
    assert!(warns(&found, "n2 did not answer"), "{found}");

    let file = mesh.client.root().join("events");
    let follow = Stream::start(reader.curl("observe/logs?q=hello&follow=1"), &file);
    let has = |text: &str| std::fs::read_to_string(&file).ok().filter(|events| events.contains(text));
    let first = eventually("the stream names the frozen node", PATIENCE, || has("n2 did not answer"));
    let _ = n2.shoal(["run", "--network", "none", &image_on(n2), "echo", "hello again"]).ok();
    drop(frozen);
    eventually("the stream has the line that the node wrote while it was frozen", PATIENCE, || has("hello again"));
    drop(follow);

    let id = first.lines().find_map(|line| line.strip_prefix("id: ")).expect("the event has an id");
    std::fs::remove_file(&file).expect("the file exists");
    let resume = reader.curl("observe/logs?q=again&follow=1").args(["-H", &format!("Last-Event-ID: {id}")]);
    let _resumed = Stream::start(resume, &file);
    eventually("a resumed stream has the line too", PATIENCE, || has("hello again"));
}

fn a_dead_node_keeps_its_graph_and_its_place_on_the_map(mesh: &Mesh, reader: &Client) {
    mesh.all_alive();
    let host = "match=node_memory_MemTotal_bytes";
    let service = "match=container_memory_working_set_bytes";
    let query = |what: &str| format!("observe/metrics?{what}&since=10m&step=1s&aggregate=sum&by=node");
    let all = |answer: &Value| each(&answer["series"], "/labels/node") == ["n1", "n2", "n3"];
    let memory = reader.until(&query(host), all)["series"][2]["samples"][0][1].as_f64().expect("a value");
    let liveness = |map: &Value| map["nodes"][2]["liveness"].clone();
    let before = eventually("the history has the living n3", PATIENCE, || {
        let at = format!("observe/tasks?at={}", now_ms() / 1_000 - 1);
        let map = reader.until(&at, |_| true);
        (liveness(&map) == "alive" && each(&map["tasks"], "/phase").contains(&"running")).then_some(at)
    });

    // A frozen node shows when its peers have its summaries. Afterwards it can die.
    let from_summary = |answer: &Value| all(answer) && warns(answer, "the figures of n3 come from the summary");
    eventually("the peers keep summaries of n3", PATIENCE, || {
        let frozen = Frozen(Pid::from_raw(mesh.nodes[2].agent()));
        kill(frozen.0, Signal::SIGSTOP).expect("the node runs");
        let are_kept = from_summary(&reader.send("GET", &query(service)).1);
        if !are_kept {
            drop(frozen);
            let later = now_ms() + 2_000;
            eventually("n3 has had time to send", PATIENCE, || (now_ms() > later).then_some(()));
        }
        are_kept.then_some(())
    });
    mesh.nodes[2].kill();

    let answer = reader.until(&query(host), from_summary);
    let summed = answer["series"][2]["samples"][0][1].as_f64().expect("a value");
    assert!(warns(&answer, "n3 did not answer") && (summed / memory - 1.0).abs() < 0.01, "counted once: {answer}");
    reader.until(&query(service), from_summary);
    reader.until("observe/tasks", |map| liveness(map) != "alive");
    let map = reader.until(&before, |_| true);
    assert!(
        liveness(&map) == "alive"
            && each(&map["tasks"], "/node_id").contains(&map["nodes"][2]["id"].as_str().expect("an id")),
        "{map}"
    );
    reader.until("services/web/deployments", |all| all[0]["generation"] == 1);
}
