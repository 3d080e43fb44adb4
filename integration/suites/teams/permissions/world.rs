//! A node with the projects `test` and `prod`, each with one real object of every kind.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::page::client::Client;
use integration::{Cmd, eventually};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const PORT: u16 = 8443;
const PASSWORD: &str = "several random words";
/// The roles of the users in the project `test`, in rising order.
pub(super) const MEMBERS: [&str; 3] = ["viewer", "developer", "administrator"];
/// The tables whose rows about `prod` must not change.
const TABLES: [&str; 9] = ["service", "secret", "config", "network", "route", "kv", "quota", "stack", "account"];

/// The ids of the objects in one project. `void` stands for a project that does not exist.
#[derive(Clone)]
pub(super) struct Project {
    pub(super) name: &'static str,
    pub(super) service: String,
    pub(super) instance: String,
    pub(super) container: String,
}

pub(super) struct World {
    pub(super) mesh: Mesh,
    /// A client for each role, and for `anonymous`.
    pub(super) clients: BTreeMap<&'static str, Client>,
    pub(super) test: Project,
    pub(super) prod: Project,
    pub(super) void: Project,
    /// A container that was started by hand with the labels of the replica of `test`.
    pub(super) forged: String,
}

pub(super) fn base64(text: &str) -> String {
    Cmd::new("base64").arg("-w0").input(text).ok()
}

/// Sends a request that must succeed.
#[track_caller]
pub(super) fn change(client: &Client, method: &str, path: &str, body: &Value) -> Value {
    let reply = client.send(method, path, &body.to_string());
    assert!(reply.status < 300, "{method} {path}: {} {}", reply.status, reply.body);
    reply.json()
}

/// Returns the body of `POST /v1/stacks`.
pub(super) fn compose_project(project: &str) -> Value {
    let text = format!(
        "services:\n  web:\n    image: {IMAGE}\n    command: [sh, -c, 'echo output of {project}; exec sleep 600']\n    \
         environment: [PASSWORD={project}-hunter2]\n    stop_signal: SIGKILL\n    secrets: [web]\n    configs: [web]\n    \
         networks: [web]\n    volumes: ['web:/data']\n\
         secrets: {{web: {{file: value}}}}\nconfigs: {{web: {{file: value}}}}\nnetworks: {{web: {{}}}}\nvolumes: {{web: {{}}}}\n"
    );
    json!({"name": project, "files": {"compose.yaml": base64(&text), "value": base64(project)}})
}

pub(super) fn route(project: &str) -> Value {
    let targets = json!([{"endpoint": {"port": 8000, "service": format!("{project}_web")}, "weight": 1}]);
    json!({"name": format!("{project}_web"), "rule": format!("Host(`{project}.example.com`)"), "targets": targets})
}

pub(super) fn lock_claim() -> Value {
    json!({"holder": "backup", "id": "8f14e45f-ceea-467f-a0e6-1c2d3b4a5f60", "ttl_ms": 600_000})
}

impl World {
    pub(super) fn new() -> Self {
        let mesh = Mesh::with(&[&["--api", &format!("127.0.0.1:{PORT}")]]);
        let node = &mesh.nodes[0];
        let anonymous = Client::tls(&node.host, PORT, &node.host.root().join("data/api/certificate.pem"));
        let mut clients = BTreeMap::from([("anonymous", anonymous.clone())]);
        for role in ["reader", "operator"] {
            let token = node.shoal(["mesh", "token", "create", "--api", "--role", role]).ok();
            clients.insert(role, bearer(&anonymous, token.split_whitespace().last().unwrap()));
        }
        let operator = clients["operator"].clone();
        for name in ["test", "prod"] {
            change(&operator, "POST", "/v1/projects", &json!({"name": name, "hosts": [format!("{name}.example.com")]}));
        }
        for role in MEMBERS {
            clients.insert(role, user(&operator, &anonymous, role, &[("test", role)]));
        }
        clients.insert("mixed", user(&operator, &anonymous, "mixed", &[("test", "viewer"), ("prod", "developer")]));
        let _ = node.shoal(["service", "create", "--name", "unowned", "--replicas", "0", IMAGE]).ok();
        fill(node, &operator, &clients["mixed"], "prod");
        fill(node, &operator, &clients["developer"], "test");
        let test = running(&operator, "test");
        let prod = running(&operator, "prod");
        let void =
            Project { name: "void", service: "0".repeat(26), instance: "1".repeat(26), container: "2".repeat(64) };
        let labels = operator.get(&format!("/v1/containers/{}", test.container)).expect(200).json()["labels"].take();
        // The node would adopt or remove a container with the label of an instance.
        let labels = labels.as_object().unwrap().iter().filter(|(_, value)| *value == "test_web" || *value == "test");
        let labels = labels.map(|(key, value)| format!("--label={key}={}", value.as_str().unwrap()));
        let forged = node.shoal(["create", "--name", "test_forged"]).args(labels).args([IMAGE, "true"]).ok();
        let forged = forged.trim().to_owned();
        Self { mesh, clients, test, prod, void, forged }
    }

    /// Returns everything about `prod` that a request could change.
    pub(super) fn state_of_prod(&self) -> Vec<String> {
        let list = |path: &str, pointer: &str, fields: &[&str]| -> Vec<String> {
            let answer = self.clients["operator"].get(path).expect(200).json();
            let items = answer.pointer(pointer).unwrap().as_array().unwrap().iter();
            let lines = items.map(|item| fields.iter().map(|field| item[field].to_string()).collect::<String>());
            lines.filter(|line| line.contains("prod")).map(|line| format!("{path} {line}")).collect()
        };
        let rows = TABLES.map(|table| list(&format!("/v1/rows/{table}"), "", &["id", "version"]));
        let others = [
            list("/v1/locks", "", &["name", "token", "broken"]),
            list("/v1/consistent-kv", "", &["key", "version"]),
            list("/v1/volumes", "/volumes", &["name"]),
            list("/v1/containers", "/containers", &["name", "status", "restart_count"]),
        ];
        assert!(rows.iter().chain(&others).all(|lines| !lines.is_empty()), "{rows:?} {others:?}");
        [rows.concat(), others.concat()].concat()
    }

    /// Returns a text of `answer` that is about an object outside `test`, if there is one.
    pub(super) fn marker_in<'a>(&self, answer: &'a str) -> Option<&'a str> {
        let is_word = |at: &usize| !answer[at + "prod".len()..].starts_with(char::is_alphabetic);
        let name = answer.match_indices("prod").map(|(at, _)| at).find(is_word);
        let Project { service, instance, container, .. } = &self.prod;
        let markers =
            [service.as_str(), instance.as_str(), &container[..12], &self.forged[..12], "unowned", "test_forged"];
        let at = name.or_else(|| markers.iter().find_map(|marker| answer.find(marker)))?;
        Some(&answer[answer.floor_char_boundary(at.saturating_sub(80))..answer.floor_char_boundary(at + 80)])
    }
}

fn bearer(client: &Client, token: &str) -> Client {
    client.with(&[("authorization", &format!("Bearer {token}"))])
}

/// Creates a user with roles in projects, and logs it in.
fn user(operator: &Client, anonymous: &Client, name: &str, roles: &[(&str, &str)]) -> Client {
    let name = format!("the-{name}");
    change(operator, "POST", "/v1/users", &json!({"name": name, "password": PASSWORD}));
    for (project, role) in roles {
        change(operator, "PUT", &format!("/v1/projects/{project}/members/{name}"), &json!({"role": role}));
    }
    let basic = anonymous.with(&[("authorization", &format!("Basic {}", base64(&format!("{name}:{PASSWORD}"))))]);
    bearer(anonymous, basic.send("POST", "/v1/account/session", "").expect(201).json()["token"].as_str().unwrap())
}

/// Creates the objects of a project. Most of them are called `PROJECT_web`.
fn fill(node: &Node, operator: &Client, developer: &Client, project: &str) {
    let name = format!("{project}_web");
    change(developer, "POST", "/v1/stacks", &compose_project(project));
    change(developer, "PUT", &format!("/v1/http-routes/{name}"), &route(project));
    change(developer, "PUT", &format!("/v1/kv/{name}"), &json!(project));
    change(developer, "PUT", &format!("/v1/consistent-kv/{name}"), &json!(project));
    change(developer, "POST", &format!("/v1/locks/{name}"), &lock_claim());
    change(operator, "PUT", &format!("/v1/quotas/{project}"), &json!({"replicas": 20}));
    let robot = json!({"name": "spare", "role": "viewer", "ttl_ms": 3_600_000});
    change(operator, "POST", &format!("/v1/projects/{project}/robots"), &robot);
    let job = format!("{project}_job");
    let _ = node
        .shoal([
            "job",
            "create",
            "--name",
            &job,
            "--schedule",
            "@every 24h",
            &format!("--container-label=shoal.project={project}"),
            IMAGE,
            "true",
        ])
        .ok();
}

fn running(operator: &Client, name: &'static str) -> Project {
    eventually(&format!("{name}_web is released and has a log"), PATIENCE, || {
        let instances = operator.get(&format!("/v1/instances?service={name}_web")).json();
        let text = |field: &str| instances[0]["instance"][field].as_str().map(str::to_owned);
        let logs = operator.get(&format!("/v1/services/{name}_web/logs")).body;
        // The end of the release changes the stack's row, which must then stay as it is.
        let stack = operator.get(&format!("/v1/stacks/{name}/releases")).json();
        let is_released = stack["releases"][0]["state"] == "succeeded";
        let is_running = text("phase")? == "running" && logs.contains("output of") && is_released;
        let project =
            Project { name, service: text("service_id")?, instance: text("id")?, container: text("container")? };
        is_running.then_some(project)
    })
}
