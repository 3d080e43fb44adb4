//! Reads the declared endpoints from the OpenAPI document, and builds a request to each.

use super::world::{Project, base64, compose_project, lock_claim, route};
use crate::mesh::rig::IMAGE;
use serde_json::{Value, json};

/// Selects all series, for the routes of Prometheus's API.
const ALL_SERIES: &str = "%7B__name__%3D~%22.%2B%22%7D";
/// The roles in rising order. Each role of the mesh follows the project role that it includes.
const RANKS: [(&str, u8); 5] = [("viewer", 1), ("reader", 1), ("developer", 2), ("administrator", 3), ("operator", 4)];

pub(super) struct Endpoint {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) permission: String,
    /// The OpenAPI operation. A route of another tool's API has only its permission there.
    operation: Value,
}

/// The target and the body of a request.
#[derive(PartialEq, Eq)]
pub(super) struct Request {
    pub(super) target: String,
    pub(super) body: String,
}

/// Returns the node's own endpoints and the routes of other tools.
pub(super) fn all(document: &Value) -> Vec<Endpoint> {
    let endpoint = |method: &str, path: &str, operation: &Value| Endpoint {
        method: method.to_uppercase(),
        path: path.to_owned(),
        permission: operation["x-permission"].as_str().expect("every endpoint has a permission").to_owned(),
        operation: operation.clone(),
    };
    let mut all = Vec::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        all.extend(operations.as_object().unwrap().iter().map(|(method, it)| endpoint(method, path, it)));
    }
    for it in document["x-foreign-routes"].as_array().unwrap() {
        all.push(endpoint(it["method"].as_str().unwrap(), it["path"].as_str().unwrap(), it));
    }
    all.sort_by_key(|it| (it.path.clone(), it.method.clone()));
    all
}

impl Endpoint {
    pub(super) fn name(&self) -> &str {
        self.operation["operationId"].as_str().unwrap_or_default()
    }

    pub(super) fn is_foreign(&self) -> bool {
        self.name().is_empty()
    }

    pub(super) fn upgrades(&self) -> bool {
        !self.operation["responses"]["101"].is_null()
    }

    /// Returns the lowest role.
    pub(super) fn role(&self) -> &str {
        self.permission.split('[').next().unwrap()
    }

    /// Returns the text between the brackets of a permission for project members.
    pub(super) fn target(&self) -> Option<&str> {
        self.permission.split_once('[')?.1.strip_suffix(']')
    }

    /// Returns the fields that name the objects of the request.
    pub(super) fn fields(&self) -> Vec<&str> {
        self.target().into_iter().flat_map(|fields| fields.split(", ")).filter(|it| !["*", "?"].contains(it)).collect()
    }

    /// Returns true if `role` may use the endpoint, at least in its own project.
    pub(super) fn admits(&self, role: &str) -> bool {
        let rank = |role| RANKS.iter().find(|(name, _)| *name == role).map(|(_, rank)| *rank);
        match self.role() {
            "anyone" => true,
            "signed-in" => role != "anonymous",
            "reader" => role == "reader" || role == "operator",
            needed => rank(role) >= Some(rank(needed).unwrap_or_else(|| panic!("unknown role {needed}"))),
        }
    }

    /// Returns a request about the objects of `project`.
    pub(super) fn request(&self, project: &Project) -> Request {
        let mut target = self.path.clone();
        for name in self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')) {
            target = target.replace(&format!("{{{name}}}"), &self.sample(name, project));
        }
        let parameters = self.operation["parameters"].as_array().into_iter().flatten();
        let mut query = Vec::new();
        for parameter in parameters.filter(|parameter| parameter["in"] == "query") {
            let name = parameter["name"].as_str().unwrap();
            let is_needed = self.name() == "HomeForget" && name == "node";
            if parameter["required"] == true || self.fields().contains(&name) || name == "service" || is_needed {
                query.push(format!("{name}={}", self.sample(name, project)));
            }
        }
        if self.path.starts_with("/prometheus/") {
            let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 600 * 600;
            query.push(format!("query={ALL_SERIES}&match%5B%5D={ALL_SERIES}&start={now}&end={}&step=60", now + 600));
        }
        target.extend((!query.is_empty()).then(|| format!("?{}", query.join("&"))));
        Request { target, body: self.body(project).map(|body| body.to_string()).unwrap_or_default() }
    }

    /// Returns the value of a parameter. An endpoint for project members must name a real object.
    fn sample(&self, parameter: &str, project: &Project) -> String {
        let name = project.name;
        match (self.path.split('/').nth(2).unwrap_or_default(), parameter) {
            (_, "node") | ("volumes", "to") => "n1".to_owned(),
            ("instances", "id") => project.instance.clone(),
            ("containers", "id") => project.container.clone(),
            ("stacks", "name") | (_, "project" | "stack") => name.to_owned(),
            ("jobs", "name") => format!("{name}_job"),
            ("volumes", "name") => format!("{name}_copy"),
            ("network-check", "from" | "to") => format!("{name}_web"),
            ("api", "name") => "service".to_owned(),
            (_, "name" | "key" | "volume" | "service") => format!("{name}_web"),
            (_, "repository") => format!("{name}/web"),
            ("risks", "kind") => "no-backup".to_owned(),
            (_, "table") => "kv".to_owned(),
            (_, "member") => "group:spare".to_owned(),
            (_, "match") if self.target().is_some() => "container_memory_usage_bytes".to_owned(),
            (_, "query") => ALL_SERIES.to_owned(),
            (_, "robot" | "tag" | "rule") | ("volumes" | "volume-backups", "id") => "spare".to_owned(),
            _ if self.target().is_none() || self.path.contains("silence") => "spare".to_owned(),
            _ => panic!("{} {}: add a sample for `{parameter}` to this function", self.method, self.path),
        }
    }

    /// Returns the endpoint's example, with the names of `project` in it.
    fn body(&self, project: &Project) -> Option<Value> {
        let name = project.name;
        let spec = |service: &str| {
            let template = json!({"image": IMAGE, "args": ["true"]});
            json!({"name": format!("{name}_{service}"), "mode": {"replicated": {"replicas": 0}}, "template": template})
        };
        Some(match self.name() {
            "ServiceCreate" => spec("new"),
            "ServiceUpdate" => spec("web"),
            "StackDeploy" => json!({"services": [spec("more")]}),
            "StackUpload" => compose_project(name),
            "HttpRoutePut" => route(name),
            "TemplateData" => json!({"reads": [{"path": format!("{name}_web"), "type": "key"}]}),
            "LockAcquire" => lock_claim(),
            "SecretCreate" | "ConfigCreate" => json!({"name": format!("{name}_new"), "data": base64("new")}),
            "SilenceAdd" => json!({"duration_ms": 60_000, "matchers": [format!("service={name}_web")]}),
            "VolumeBackup" => json!({"volumes": [format!("{name}_web")]}),
            "VolumeSnapshots" | "VolumeRestore" => json!({"volume": format!("{name}_web")}),
            "NetworkCreate" => json!({"name": format!("{name}_new")}),
            _ => {
                let mut body = self.operation["requestBody"]["content"]["application/json"].get("example")?.clone();
                for field in self.fields().iter().filter_map(|field| field.strip_prefix("body.")) {
                    body[field] = self.sample(field, project).into();
                }
                body
            }
        })
    }
}

/// Returns the table of `docs/reference/permissions.md`.
pub(super) fn table(endpoints: &[Endpoint]) -> String {
    let mut text = "| Path | Permission of each method |\n|---|---|\n".to_owned();
    for same in endpoints.chunk_by(|one, other| one.path == other.path) {
        let methods: Vec<String> = same.iter().map(|it| format!("{} `{}`", it.method, it.permission)).collect();
        text += &format!("| `{}` | {} |\n", same[0].path, methods.join(", "));
    }
    text
}
