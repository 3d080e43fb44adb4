//! Tries every declared endpoint with every role, in the role's own project and in a foreign one.
//!
//! The endpoints and their permissions come from the node's OpenAPI document, so a new endpoint is
//! tried too. `SHOAL_UPDATE_DOCS=1` renews the table in `docs/reference/permissions.md`.

mod endpoints;
mod world;

use crate::mesh::rig::IMAGE;
use crate::page::client::{Reply, WEBSOCKET};
use endpoints::{Endpoint, Request};
use serde_json::{Value, json};
use std::sync::Mutex;
use world::{MEMBERS, Project, World, change};

const ROLES: [&str; 6] = ["anonymous", "viewer", "developer", "administrator", "reader", "operator"];

#[test]
fn every_endpoint_enforces_its_permission() {
    let world = World::new();
    let endpoints = endpoints::all(&world.clients["viewer"].get("/v1/openapi.json").expect(200).json());
    assert!(endpoints.len() > 200, "{}", endpoints.len());
    let before = world.state_of_prod();
    let trial = Trial { world: &world, faults: Mutex::default() };
    trial.documentation(&endpoints);
    // First everything that leaves the objects of `test` as they are.
    std::thread::scope(|scope| {
        for role in ROLES {
            let trial = &trial;
            let endpoints = &endpoints;
            scope.spawn(move || endpoints.iter().for_each(|endpoint| trial.harmless(endpoint, role)));
        }
    });
    trial.ids_and_labels();
    trial.names_in_bodies();
    trial.redaction();
    trial.streams();
    trial.exec();
    let mut changes: Vec<&Endpoint> =
        endpoints.iter().filter(|it| it.method != "GET" && it.target().is_some()).collect();
    // The changes of services replace the replica, whose ids the first requests need.
    changes.sort_by_key(|it| (it.method == "DELETE", !it.path.contains("/exec"), !it.path.contains("/containers/")));
    changes.into_iter().for_each(|endpoint| trial.own_change(endpoint));

    let faults = trial.faults.into_inner().unwrap();
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
    assert_eq!(world.state_of_prod(), before);
}

/// Collects all faults, so that one run reports them together.
struct Trial<'a> {
    world: &'a World,
    faults: Mutex<Vec<String>>,
}

impl Trial<'_> {
    fn check(&self, holds: bool, fault: impl FnOnce() -> String) {
        self.faults.lock().unwrap().extend((!holds).then(fault));
    }

    /// Sends a request, and checks its status and that a member learns nothing foreign. An error
    /// about a foreign name may repeat it, and [`Self::foreign`] compares such errors.
    fn ask(&self, role: &str, method: &str, target: &str, body: &str, accepts: impl Fn(u16) -> bool) -> Reply {
        let upgrades = ["/terminal", "/exec", "/content"].into_iter().any(|end| target.contains(end));
        let reply = self.world.clients[role].with(if upgrades { &WEBSOCKET } else { &[] }).send(method, target, body);
        let request = format!("{role}: {method} {target}");
        self.check(accepts(reply.status), || format!("{request}: unexpected {} {:.300}", reply.status, reply.body));
        let repeats = reply.status >= 400 && self.world.marker_in(&format!("{target} {body}")).is_some();
        let marker = self.world.marker_in(&reply.body).filter(|_| MEMBERS.contains(&role) && !repeats);
        self.check(marker.is_none(), || format!("{request}: the answer has {}", marker.unwrap()));
        reply
    }

    fn send(&self, role: &str, endpoint: &Endpoint, request: &Request, accepts: impl Fn(u16) -> bool) -> Reply {
        self.ask(role, &endpoint.method, &request.target, &request.body, accepts)
    }

    /// Tries an endpoint in both projects, except for the changes that a member may make.
    fn harmless(&self, endpoint: &Endpoint, role: &str) {
        let own = endpoint.request(&self.world.test);
        let foreign = Some(endpoint.request(&self.world.prod)).filter(|it| *it != own && endpoint.target().is_some());
        let is_member = MEMBERS.contains(&role) && endpoint.target().is_some();
        if !endpoint.admits(role) {
            let refusal = if role == "anonymous" { 401 } else { 403 };
            for request in foreign.iter().chain([&own]) {
                self.send(role, endpoint, request, |status| status == refusal);
            }
        } else if endpoint.role() == "anyone" {
            // A log-in refuses the example's credentials in its own way.
            let reply = self.send(role, endpoint, &own, |status| status < 500 || status == 502);
            let is_asked = reply.body.contains("needs credentials") || reply.body.contains("send `Authorization");
            self.check(!is_asked, || format!("{role}: {}: {}", own.target, reply.body));
        } else if !is_member {
            foreign.iter().chain([&own]).for_each(|request| self.passes(role, endpoint, request));
        } else {
            if endpoint.method == "GET" {
                let expected = self.send("operator", endpoint, &own, |_| true).status;
                self.send(role, endpoint, &own, |status| status == expected);
            }
            foreign.iter().for_each(|request| self.foreign(role, endpoint, request));
        }
    }

    /// Checks that a request gets past the permission. A change is stopped by an unknown parameter,
    /// which the node looks at next, because this role could shut the node down.
    fn passes(&self, role: &str, endpoint: &Endpoint, request: &Request) {
        if (endpoint.method == "GET" && !endpoint.upgrades()) || endpoint.is_foreign() {
            self.send(role, endpoint, request, |status| status != 401 && status != 403);
        } else {
            let path = request.target.split('?').next().unwrap();
            self.ask(role, &endpoint.method, &format!("{path}?unknown=1"), "", |status| status == 400);
        }
    }

    /// Checks that a member is refused in `prod`, exactly as in a project that does not exist.
    fn foreign(&self, role: &str, endpoint: &Endpoint, request: &Request) {
        let reply = self.send(role, endpoint, request, |status| match endpoint.fields().is_empty() {
            false => status == 403,
            true => status == 403 || status == 404 || (status == 200 && endpoint.method == "GET"),
        });
        let missing = self.send(role, endpoint, &endpoint.request(&self.world.void), |status| status == reply.status);
        let detail = |reply: &Reply, project: &Project| {
            let problem: Value = serde_json::from_str(&reply.body).unwrap_or_default();
            let names = [project.container.as_str(), project.instance.as_str(), project.name];
            names.iter().fold(problem["detail"].to_string(), |detail, name| detail.replace(name, "NAME"))
        };
        let details = [detail(&reply, &self.world.prod), detail(&missing, &self.world.void)];
        self.check(details[0] == details[1], || format!("{role}: {}: {details:?} differ", request.target));
    }

    /// Lets each member make a change that it may make. The lowest role comes first, while the
    /// object is still there.
    fn own_change(&self, endpoint: &Endpoint) {
        let request = endpoint.request(&self.world.test);
        let must_find = endpoint.fields().is_empty() && request != endpoint.request(&self.world.prod);
        for (index, role) in MEMBERS.into_iter().filter(|role| endpoint.admits(role)).enumerate() {
            let is_missing = |status| status == 404 && index == 0 && must_find;
            let is_invalid = |status| status == 400 && !endpoint.is_foreign();
            self.send(role, endpoint, &request, |it| it != 401 && it != 403 && !is_missing(it) && !is_invalid(it));
        }
    }

    /// An id selects only the caller's objects, and a label makes no container a replica.
    fn ids_and_labels(&self) {
        let World { test, prod, forged, .. } = self.world;
        for (method, target, expected) in [
            ("GET", format!("/v1/services/{}", test.service), 200),
            ("GET", format!("/v1/services/{}", prod.service), 403),
            ("DELETE", format!("/v1/services/{}", prod.service), 403),
            ("GET", format!("/v1/instances?service={}", prod.service), 404),
            ("GET", format!("/v1/containers/{}", &test.container[..12]), 200),
            ("GET", format!("/v1/containers/{}", &prod.container[..12]), 404),
            ("GET", "/v1/containers/test_forged".to_owned(), 404),
            ("POST", format!("/v1/containers/{forged}/start"), 404),
            ("GET", format!("/v1/containers/{forged}/terminal"), 404),
            ("DELETE", "/v1/volumes/n1/test%2F..%2Fprod_web".to_owned(), 403),
        ] {
            self.ask("administrator", method, &target, "", |status| status == expected);
        }
        for (list, own) in [
            ("services", "test_web"),
            ("instances", "test_web"),
            ("containers", "test_web"),
            ("volumes", "test_web"),
            ("secrets", "test_web"),
            ("http-routes", "test_web"),
            ("rows/service", "[]"),
            ("rows/account", "[]"),
            ("observe/logs", "output of test"),
        ] {
            let reply = self.ask("viewer", "GET", &format!("/v1/{list}"), "", |status| status == 200);
            self.check(reply.body.contains(own), || format!("{list} lacks {own}: {}", reply.body));
        }
    }

    /// Every object in a body must be the caller's.
    fn names_in_bodies(&self) {
        let spec = |name: &str| json!({"name": name, "template": {"image": IMAGE}});
        let secret = json!({"kind": "secret", "name": "prod_web", "data": null});
        let labels = json!({"com.docker.stack.namespace": "prod"});
        for (method, target, body) in [
            ("PUT", "/v1/stacks/test", json!({"services": [spec("prod_web")]})),
            ("PUT", "/v1/stacks/test", json!({"services": [], "files": [secret]})),
            ("PUT", "/v1/stacks/test", json!({"services": [], "networks": [{"name": "prod_web"}]})),
            ("PUT", "/v1/stacks/test", json!({"services": [], "quota": {"replicas": 99}})),
            ("PUT", "/v1/services/test_web", spec("prod_web")),
            ("PUT", "/v1/http-routes/test_web", world::route("prod")),
            ("POST", "/v1/secrets", json!({"name": "test_other", "data": "", "labels": labels})),
            ("POST", "/v1/volumes/n1/test_web/copy?id=1&to=n1&name=prod_web", Value::Null),
        ] {
            self.ask("developer", method, target, &body.to_string(), |status| status == 403);
        }
    }

    /// The user `mixed` is a viewer of `test` and a developer of `prod`.
    fn redaction(&self) {
        let World { test, prod, .. } = self.world;
        let containers = [test, prod].map(|project| format!("/v1/containers/{}", project.container));
        for (role, target, shown) in [
            ("mixed", "/v1/services", "prod"),
            ("mixed", containers[0].as_str(), ""),
            ("mixed", containers[1].as_str(), "prod"),
            ("developer", "/v1/services/test_web", "test"),
            ("viewer", "/v1/services/test_web", ""),
            ("reader", "/v1/services", ""),
        ] {
            let body = self.ask(role, "GET", target, "", |status| status == 200).body;
            let is_right = ["test", "prod"].iter().all(|it| body.contains(&format!("{it}-hunter2")) == (*it == shown));
            self.check(is_right, || format!("{role}: {target} must show the password of {shown:?}: {body}"));
        }
    }

    /// Each stream is read up to a change in `test` that follows one elsewhere.
    fn streams(&self) {
        let World { clients, mesh, .. } = self.world;
        let targets = ["/v1/kv?watch=1", "/v1/rows/kv?watch=1", "/v1/events?past=1"];
        let mut streams = targets.map(|target| clients["viewer"].get(target).expect(200));
        let mut rows = clients["viewer"].get("/v1/rows/service?watch=1").expect(200);
        for key in ["unowned", "test/test_last"] {
            change(&clients["operator"], "PUT", &format!("/v1/kv/{key}"), &json!(1));
        }
        let _ = mesh.nodes[0]
            .shoal(["service", "create", "--detach", "--name", "test_last", "--restart-condition", "none"])
            .args(["--container-label=shoal.project=", IMAGE, "true"])
            .ok();
        let texts = streams.iter_mut().map(|stream| stream.read_to("test_last")).chain([rows.read_to("synced")]);
        for text in texts {
            self.check(self.world.marker_in(&text).is_none(), || format!("a stream has foreign events: {text}"));
        }
    }

    /// The first frame of an exec stream can name neither another instance nor privileges.
    fn exec(&self) {
        let World { test, prod, .. } = self.world;
        for (instance, privileged, expected) in [
            (&test.instance, false, "test-hunter2"),
            (&prod.instance, false, "names another instance"),
            (&test.instance, true, "needs an operator"),
        ] {
            let target = format!("/v1/instances/{}/exec", test.instance);
            let mut stream = self.ask("developer", "POST", &target, "", |_| true).expect(101);
            let ask = json!({"instance": instance, "args": ["env"], "privileged": privileged}).to_string();
            stream.write(&[&[0][..], &u32::try_from(ask.len()).unwrap().to_be_bytes(), ask.as_bytes()].concat());
            stream.read_to(expected);
        }
        let target = format!("/v1/containers/{}/terminal", test.container);
        let mut terminal = self.ask("developer", "GET", &target, "", |_| true).expect(101);
        terminal.enter("echo $PASSWORD");
        terminal.shows("test-hunter2");
    }

    fn documentation(&self, endpoints: &[Endpoint]) {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/permissions.md");
        let text = std::fs::read_to_string(path).unwrap();
        let current = format!("{}{}", text.split("| Path |").next().unwrap(), endpoints::table(endpoints));
        if std::env::var_os("SHOAL_UPDATE_DOCS").is_some() {
            std::fs::write(path, current).unwrap();
        } else {
            self.check(text == current, || format!("{path} is outdated; run this test with SHOAL_UPDATE_DOCS=1"));
        }
    }
}
