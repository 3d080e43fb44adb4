//! A developer deploys an ordinary stack, and gets neither to the host nor to another project.

use crate::consul::rig::Api;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::page::client::{Client, Reply, WEBSOCKET};
use integration::{Cmd, eventually};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::net::Ipv4Addr;

const PORT: u16 = 8443;
const SHOP: &str = r#"
services:
  web:
    image: IMAGE
    command: [probe, serve, "8000"]
    stop_grace_period: 0s
    cap_drop: [ALL]
    cap_add: [CHOWN, SETUID]
    security_opt: [no-new-privileges]
    environment: [SERVICE_NAME=prod_db]
    ports: ["8000"]
    volumes: ["data:/data"]
    tmpfs: ["/scratch:size=1m"]
    secrets: [key]
    configs: [{source: peers, target: /peers, x-mesh: {template: {keys: [test/]}}}]
    x-mesh: {consul: write, routes: [test.example.com]}
  api:
    image: IMAGE
    command: [probe, serve, "8000"]
    stop_grace_period: 0s
    labels:
      traefik.http.routers.shop.rule: Host(`api.test.example.com`)
      traefik.http.routers.shop.middlewares: auth
      traefik.http.services.shop.loadbalancer.server.port: "8000"
      traefik.http.middlewares.auth.forwardauth.address: http://127.0.0.1:8500/
volumes: {data: {}}
secrets: {key: {file: value}}
configs: {peers: {file: value}}
"#;
/// The value of the stack's secret, and its template.
const VALUE: &str = "{{range services}}{{.Name}} {{end}}";

/// The refused field, the keys of a service, and further sections of the compose file.
const ATTACKS: [(&str, &str, &str); 32] = [
    ("privileged", "privileged: true", ""),
    ("cap_add", "cap_add: [SYS_ADMIN]", ""),
    ("security_opt", "security_opt: ['seccomp=unconfined']", ""),
    ("--relax", "cap_add: [NET_RAW]", ""),
    ("--relax", "security_opt: ['no-new-privileges=false']", ""),
    ("pid", "pid: host", ""),
    ("networks", "network_mode: host", ""),
    ("devices", "devices: [/dev/null]", ""),
    ("mounts", "volumes: ['/:/host']", ""),
    ("driver_options", "volumes: ['v:/v']", "volumes: {v: {driver_opts: {type: none, o: bind, device: /etc}}}"),
    ("mounts", "volumes: ['v:/v']", "volumes: {v: {name: prod_data}}"),
    ("networks", "networks: [n]", "networks: {n: {name: prod_net, external: true}}"),
    ("networks", "networks: [n]", "networks: {n: {name: mesh, external: true}}"),
    ("subnets", "networks: [n]", "networks: {n: {ipam: {config: [{subnet: 8.8.8.0/24}]}}}"),
    ("prod_key", "secrets: [s]", "secrets: {s: {name: prod_key, external: true}}"),
    ("uploaded", "secrets: [s]", "secrets: {s: {file: /etc/passwd}}"),
    ("uploaded", "env_file: /etc/passwd", ""),
    ("uploaded", "extends: {file: /etc/passwd, service: a}", ""),
    ("uploaded", "", "include: [/etc/passwd]"),
    ("PATH", "hostname: '${PATH:?}'", ""),
    ("annotations", "annotations: {org.systemd.property.User: root}", ""),
    ("logging", "logging: {driver: syslog}", ""),
    ("ports", "ports: ['22:22']", ""),
    ("routes.host", "expose: [80], x-mesh: {routes: [prod.example.com]}", ""),
    ("routes.rule", "labels: {traefik.http.routers.a.rule: 'PathPrefix(`/`)'}", ""),
    (
        "routes.host",
        "labels: {traefik.http.routers.a.rule: 'Host(`a.test.example.com`) && Host(`prod.example.com`)'}",
        "",
    ),
    (
        "routes.rule",
        "labels: {traefik.http.routers.a.rule: 'PathPrefix(`/`)'}, deploy: {labels: {traefik.enable: 'false'}}",
        "",
    ),
    ("volumes in all replicas", "volumes: ['v:/v'], deploy: {replicas: 5000}", "volumes: {v: {}}"),
    ("priority", "x-mesh: {priority: 100}", ""),
    ("backup.to", "volumes: ['v:/v'], x-mesh: {backup: {to: [/etc]}}", "volumes: {v: {}}"),
    ("keys", "configs: [{source: c, x-mesh: {template: {keys: [/]}}}]", "configs: {c: {file: value}}"),
    ("project test would exceed", "deploy: {replicas: 9}", ""),
];

struct Trial<'a> {
    node: &'a Node,
    operator: Client,
    developer: Client,
    token: String,
    faults: RefCell<Vec<String>>,
}

#[test]
fn a_developer_stays_inside_the_project() {
    let mesh = Mesh::with(&[&["--api", &format!("127.0.0.1:{PORT}"), "--consul", "0.0.0.0:8500"]]);
    let trial = Trial::new(&mesh.nodes[0]);
    let deployed = trial.upload("test", SHOP);
    assert!(deployed.status < 300, "{}", deployed.body);
    for (field, service, rest) in ATTACKS {
        let file = format!("services:\n  x: {{image: IMAGE, {service}}}\n{rest}");
        trial.refused(field, &trial.upload("test-x", &file));
    }
    trial.images();
    trial.routes();
    trial.services_of_the_operator();
    let web = trial.running("test_web");
    trial.network(&web);
    trial.consul(&web, &Api::of(&mesh, trial.node));
    let faults = trial.faults.into_inner();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn base64(text: &str) -> String {
    Cmd::new("base64").arg("-w0").input(text).ok()
}

impl<'a> Trial<'a> {
    fn new(node: &'a Node) -> Self {
        let shoal = |line: &str| node.shoal(line.split(' ')).input("value").ok();
        let anonymous = Client::tls(&node.host, PORT, &node.host.root().join("data/api/certificate.pem"));
        let bearer = |token: &str| anonymous.with(&[("authorization", &format!("Bearer {token}"))]);
        let operator = bearer(shoal("mesh token create --api --role operator").split_whitespace().last().unwrap());
        let post = |path: &str, body: Value| operator.send("POST", path, &body.to_string()).json();
        let hosts = ["test.example.com", "*.test.example.com"];
        let ports = json!([{"first": 8100, "last": 8109}]);
        post("/v1/projects", json!({"name": "test", "hosts": hosts, "ports": ports, "quota": {"replicas": 10}}));
        post("/v1/projects", json!({"name": "prod"}));
        let robot = post("/v1/projects/test/robots", json!({"name": "ci", "role": "developer"}));
        let token = robot["token"].as_str().unwrap_or_else(|| panic!("{robot}")).to_owned();
        let unconfined = "--container-label=shoal.project=";
        for line in [
            "network create -d overlay --label shoal.project=prod prod_net",
            "network create -d overlay --label shoal.project=test test_net",
            "secret create -l shoal.project=prod prod_key -",
            "secret create -l shoal.project=test test_script -",
            "volume create -o type=none -o o=bind -o device=/etc test_etc",
            &format!("tag {IMAGE} localhost/prod/api:1"),
            &format!("service create -d --name prod_db {unconfined} --network prod_net {IMAGE} probe serve 8000"),
            &format!("service create -d --name shared {IMAGE} probe serve 8000"),
            &format!(
                "service create -d --name test_agent {unconfined} --network test_net --cap-add SYS_PTRACE \
                 --secret test_script {IMAGE} sleep 600"
            ),
        ] {
            shoal(line);
        }
        Self { node, developer: bearer(&token), operator, token, faults: RefCell::default() }
    }

    fn check(&self, holds: bool, fault: String) {
        self.faults.borrow_mut().extend((!holds).then_some(fault));
    }

    fn refused(&self, text: &str, reply: &Reply) {
        let holds = (400..500).contains(&reply.status) && reply.body.contains(text);
        self.check(holds, format!("expected a refusal with {text:?}: {} {:.400}", reply.status, reply.body));
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> Reply {
        self.developer.send(method, path, &body.to_string())
    }

    fn upload(&self, name: &str, file: &str) -> Reply {
        let files = json!({"compose.yaml": base64(&file.replace("IMAGE", IMAGE)), "value": base64(VALUE)});
        self.send("POST", "/v1/stacks", &json!({"name": name, "files": files}))
    }

    fn instance(&self, service: &str) -> Value {
        self.operator.get(&format!("/v1/instances?service={service}")).json()[0]["instance"].take()
    }

    fn running(&self, service: &str) -> Value {
        eventually(&format!("{service} runs"), PATIENCE, || {
            Some(self.instance(service)).filter(|instance| instance["phase"] == "running")
        })
    }

    fn images(&self) {
        let id = self.node.shoal(["images", "-q", "localhost/prod/api:1"]).ok();
        for image in ["localhost/prod/api:1", id.trim(), "registry.invalid/acme/private:1"] {
            let spec = json!({"name": "test_thief", "template": {"image": image}});
            self.refused("image", &self.send("POST", "/v1/services?resolve=false", &spec));
        }
    }

    fn routes(&self) {
        let route = |service: &str, middlewares: Value| {
            let targets = json!([{"endpoint": {"service": service, "port": 8000}, "weight": 1}]);
            let rule = "Host(`a.test.example.com`)";
            let body = json!({"name": "test_r", "rule": rule, "targets": targets, "middlewares": middlewares});
            self.send("PUT", "/v1/http-routes/test_r", &body)
        };
        self.refused("prod_db", &route("prod_db", json!([])));
        self.refused("127.0.0.1", &route("test_web", json!([{"forward_auth": {"address": "http://127.0.0.1:22/"}}])));
        let own = route("test_web", json!([{"forward_auth": {"address": "http://test_api:8000/"}}]));
        self.check(own.status < 300, own.body);
        let labelled = self.operator.get("/v1/http-routes/test-shop@traefik").body;
        self.check(labelled.contains("would leave project test"), labelled);
    }

    fn services_of_the_operator(&self) {
        let agent = self.running("test_agent");
        let upgrade = self.developer.with(&WEBSOCKET);
        let spec = json!({"name": "test_agent", "template": {"image": IMAGE}});
        for reply in [
            upgrade.send("POST", &format!("/v1/instances/{}/exec", agent["id"].as_str().unwrap()), ""),
            upgrade.get(&format!("/v1/containers/{}/terminal", agent["container"].as_str().unwrap())),
            self.send("POST", "/v1/services/test_agent/tasks", &json!({"args": ["id"]})),
            self.send("PUT", "/v1/services/test_agent", &spec),
            self.send("PATCH", "/v1/secrets/test_script", &json!({"data": base64("other")})),
        ] {
            self.refused("not confined", &reply);
        }
        let _ = self.node.shoal("service update -d --cap-drop SYS_PTRACE test_agent".split(' ')).ok();
        self.refused("not confined", &self.send("POST", "/v1/services/test_agent/rollback?revision=1", &Value::Null));

        let mounts = json!([{"kind": "volume", "source": "test_etc", "target": "/v"}]);
        let spec = json!({"name": "test_lone", "template": {"image": IMAGE, "args": ["true"], "mounts": mounts}});
        let lone = self.send("POST", "/v1/services", &spec).expect(201).json();
        self.check(lone["service"]["spec"]["template"]["overlays"] == json!({"test_project": {}}), lone.to_string());
        eventually("the node refuses the host's folder", PATIENCE, || {
            self.operator.get("/v1/instances?service=test_lone").body.contains("cannot mount").then_some(())
        });
    }

    fn network(&self, web: &Value) {
        let inside = |script: &str| {
            self.node.shoal(["exec", web["container"].as_str().unwrap(), "sh", "-c", script]).run().stdout
        };
        eventually("the stack's services reach each other", PATIENCE, || {
            (!inside("timeout 2 wget -q -O - http://api:8000/").is_empty()).then_some(())
        });
        let mut hosts = Vec::new();
        for service in ["prod_db", "shared"] {
            let address = self.running(service)["addresses"][0].as_str().unwrap().to_owned();
            let own = format!("timeout 2 wget -q -O - http://{address}:8000/; nslookup {service}");
            let answer = eventually("the service answers itself", PATIENCE, || {
                let run = self.node.shoal(["service", "exec", service, "sh", "-c", &own]).run().stdout;
                Some(run).filter(|text| text.contains("Name:") && !text.starts_with("Server"))
            });
            let is_service = |word: &&str| word.parse::<Ipv4Addr>().is_ok_and(|address| !address.is_loopback());
            hosts.extend(answer.split_whitespace().filter(is_service).map(str::to_owned));
            hosts.extend([address, service.to_owned(), format!("{service}.mesh"), format!("{service}.service.consul")]);
        }
        let each = "(timeout 2 wget -q -O /dev/null http://$host:8000/ && echo $host) &";
        let reached = inside(&format!("for host in api {}; do {each} done; wait", hosts.join(" ")));
        self.check(reached.trim() == "api", format!("of {hosts:?}, the container reached {reached:?}"));

        let spec = self.operator.get("/v1/services/test_web").json()["service"]["spec"].take();
        let port = spec["ports"][0]["published"].as_u64().unwrap();
        self.check((8100..=8109).contains(&port), format!("the node chose port {port}"));
        let peers = eventually("the template lists the project", PATIENCE, || {
            Some(inside("cat /peers")).filter(|text| text.contains("test_api") && text.contains("test-prod_db"))
        });
        self.check(peers.split_whitespace().all(|name| name.starts_with("test")), format!("the template has {peers}"));
    }

    fn consul(&self, web: &Value, outside: &Api) {
        let token = self.node.shoal("mesh token create --api --role operator".split(' ')).ok();
        let operator = outside.with_header(&format!("X-Consul-Token: {}", token.split_whitespace().last().unwrap()));
        let folder = self.node.host.root().join("run/containers").join(web["container"].as_str().unwrap());
        let container = Api::in_namespace(folder.join("netns"), Ipv4Addr::LOCALHOST);
        let member = outside.with_header(&format!("X-Consul-Token: {}", self.token));
        let _ = operator.put("/v1/kv/prod/key", "hidden").json();
        let _ = operator.put("/v1/kv/testing", "hidden").json();
        let session = operator.put("/v1/session/create", r#"{"Name": "prod", "TTL": "600s"}"#).json()["ID"].take();
        let session = session.as_str().unwrap();
        let outer = r#"{"Name": "prod-mail", "Address": "192.0.2.1", "Check": {"TTL": "600s", "Status": "passing"}}"#;
        assert_eq!(operator.put("/v1/agent/service/register", outer).status, 200);
        for (index, api) in [container, member].iter().enumerate() {
            let own = api.put("/v1/session/create", r#"{"Name": "leader", "TTL": "600s"}"#).json()["ID"].take();
            let own = own.as_str().unwrap();
            let register = format!(r#"{{"Name": "test-own{index}", "Check": {{"TTL": "600s"}}}}"#);
            for (status, method, target, body) in [
                (200, "PUT", format!("/v1/kv/test/lock{index}?acquire={own}"), ""),
                (200, "PUT", format!("/v1/session/renew/{own}"), ""),
                (200, "PUT", "/v1/agent/service/register".to_owned(), register.as_str()),
                (200, "PUT", format!("/v1/agent/check/pass/service:test-own{index}"), ""),
                (403, "GET", "/v1/kv/prod/key".to_owned(), ""),
                (403, "PUT", "/v1/kv/prod/key".to_owned(), "x"),
                (403, "DELETE", "/v1/kv/test?recurse".to_owned(), ""),
                (403, "PUT", "/v1/txn".to_owned(), r#"[{"KV": {"Verb": "get-tree", "Key": "test"}}]"#),
                (404, "GET", "/v1/kv/prod?keys".to_owned(), ""),
                (403, "PUT", format!("/v1/kv/test/tied?acquire={session}"), ""),
                (404, "PUT", format!("/v1/session/renew/{session}"), ""),
                (200, "PUT", format!("/v1/session/destroy/{session}"), ""),
                (403, "PUT", "/v1/agent/service/register".to_owned(), r#"{"Name": "prod-mail"}"#),
                (404, "PUT", "/v1/agent/service/deregister/prod-mail".to_owned(), ""),
                (500, "PUT", "/v1/agent/check/fail/service:prod-mail".to_owned(), ""),
                (403, "PUT", "/v1/agent/maintenance?enable=true".to_owned(), ""),
                (403, "PUT", "/v1/catalog/register".to_owned(), r#"{"Node": "x", "Address": "192.0.2.2"}"#),
            ] {
                let reply = api.send(method, &target, body);
                self.check(reply.status == status, format!("{index}: {method} {target}: {reply:?}"));
            }
            for target in [
                "/v1/kv/?recurse",
                "/v1/kv/test?keys",
                "/v1/session/list",
                "/v1/catalog/services",
                "/v1/catalog/node/n1",
                "/v1/health/state/any",
                "/v1/agent/services",
            ] {
                // The operator asks first, so that its answer is in the cache.
                let _ = operator.get(target);
                let seen = api.get(target).body.replace("test-prod_db", "");
                let is_clean = ["prod", "testing", "shared"].iter().all(|word| !seen.contains(word));
                self.check(is_clean && seen.contains("test"), format!("{index}: {target}: {seen:.600}"));
            }
            let [foreign, missing] = ["prod_db", "void"].map(|name| api.get(&format!("/v1/health/service/{name}")));
            self.check(foreign.body == missing.body && foreign.index() == missing.index(), format!("{foreign:?}"));
        }
        let kept = operator.get("/v1/session/list").body;
        self.check(kept.contains(session), format!("the operator's session is gone: {kept}"));
        let script = "nslookup prod-mail.service.consul; nslookup test_api.service.consul";
        let names = self.node.shoal(["exec", web["container"].as_str().unwrap(), "sh", "-c", script]).run().stdout;
        self.check(!names.contains("192.0.2.1") && names.contains("Name:"), names);
    }
}
