//! The API's route table. Both request dispatch and the OpenAPI document ([`super::describe`]) are
//! derived from it, so they cannot disagree.

use super::Role;
use super::reply::Problem;
use Role::{Operator, Reader};
use std::collections::BTreeMap;

/// An API operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    Status,
    Health,
    Metrics,
    NodeMetrics,
    ClusterMetrics,
    ObserveTargets,
    Conditions,
    Members,
    Sites,
    Evict,
    EvictCompromised,
    RotateKeys,
    Leave,
    Down,
    TokenCreate,
    TokenList,
    TokenRevoke,
    ApiTokenCreate,
    ApiTokenList,
    ApiTokenRevoke,
    ConflictList,
    ConflictResolve,
    Backup,
    BackupWithKeys,
    Restore,
    Rows,
    KvList,
    KvGet,
    KvPut,
    KvDelete,
    NodeList,
    NodeGet,
    NodePatch,
    NodeMoves,
    ServiceList,
    ServiceCreate,
    ServiceGet,
    ServiceUpdate,
    ServiceRemove,
    ServiceHistory,
    ServiceRollback,
    ServiceNewVolumes,
    ServiceLogs,
    ServiceDeployments,
    ObserveMetrics,
    ObserveLogs,
    ObserveTasks,
    ContainerList,
    ContainerGet,
    ContainerStart,
    ContainerStop,
    ContainerRestart,
    ImageList,
    ImageRemove,
    HomeAdopt,
    HomeForget,
    ImagePin,
    Instances,
    Exec,
    Command,
    Builder,
    SecretList,
    SecretCreate,
    SecretGet,
    SecretUpdate,
    SecretRemove,
    ConfigList,
    ConfigCreate,
    ConfigGet,
    ConfigUpdate,
    ConfigRemove,
    ConfigData,
    CertificateList,
    CertificateAdd,
    CertificateRemove,
    CertificateRetry,
    AuthorityGet,
    AuthorityCreate,
    MirrorList,
    MirrorAdd,
    MirrorGet,
    MirrorRemove,
    Pushed,
    VolumeList,
    VolumeRemove,
    VolumeCopies,
    VolumeCopy,
    VolumeContent,
    HttpRouteList,
    HttpRouteGet,
    HttpRoutePut,
    HttpRouteRemove,
    ProxyExplain,
    ProxyStats,
    ProxyLog,
    ProxySettingsGet,
    ProxySettingsPut,
    Routes,
    Events,
    Session,
    Login,
    Logout,
    Terminal,
    StandbyCreate,
    OpenApi,
}

/// One API endpoint.
#[derive(Debug)]
pub struct Route {
    pub method: &'static str,
    /// The path pattern. `{name}` matches one segment, and `{name*}` the rest of the path.
    pub path: &'static str,
    pub op: Op,
    /// The minimum role required.
    pub role: Role,
    /// A one-line description for the OpenAPI document.
    pub summary: &'static str,
    /// Names of the accepted query parameters.
    pub query: &'static [&'static str],
}

const fn route(
    method: &'static str,
    path: &'static str,
    op: Op,
    role: Role,
    summary: &'static str,
    query: &'static [&'static str],
) -> Route {
    Route { method, path, op, role, summary, query }
}

/// The boolean query parameters.
pub(super) const FLAGS: [&str; 12] =
    ["count", "create", "dry_run", "follow", "force", "past", "rate", "reboot", "removed", "resolve", "times", "watch"];

impl Route {
    /// Rejects unknown query parameters and invalid booleans, so that a misspelled `dry_run` does
    /// not cause a real write.
    pub(super) fn check(&self, query: &BTreeMap<String, String>) -> Result<(), Problem> {
        for (name, value) in query {
            if !self.query.contains(&name.as_str()) {
                let known = if self.query.is_empty() { "none".to_owned() } else { self.query.join(", ") };
                return Err(Problem::bad_request(format!("unknown query parameter `{name}`; accepted: {known}")));
            }
            if FLAGS.contains(&name.as_str()) && !["", "0", "1", "false", "true"].contains(&value.as_str()) {
                return Err(Problem::bad_request(format!("{name}={value}: expected 0 or 1")));
            }
        }
        Ok(())
    }
}

/// All API endpoints.
pub const ROUTES: &[Route] = &[
    route("GET", "/v1/status", Op::Status, Reader, "Get the status of this node and the mesh", &[]),
    route("GET", "/v1/health", Op::Health, Reader, "Check that this node is healthy", &[]),
    route("GET", "/v1/metrics", Op::Metrics, Reader, "Get the metrics of the mesh and the proxy for Prometheus", &[]),
    route("GET", "/metrics", Op::NodeMetrics, Reader, "Get all metrics of this host for Prometheus", &[]),
    route("GET", "/metrics/cluster", Op::ClusterMetrics, Reader, "Get the metrics of all nodes for Prometheus", &[]),
    route(
        "GET",
        "/v1/observe/targets",
        Op::ObserveTargets,
        Reader,
        "List targets for Prometheus's HTTP service discovery",
        &["kind"],
    ),
    route("GET", "/v1/conditions", Op::Conditions, Reader, "List the root causes of all problems in the mesh", &[]),
    route("GET", "/v1/members", Op::Members, Reader, "List members with liveness and latency", &[]),
    route("GET", "/v1/sites", Op::Sites, Reader, "List sites with latency and free resources", &[]),
    route("DELETE", "/v1/members/{node}", Op::Evict, Operator, "Evict a node permanently", &[]),
    route(
        "POST",
        "/v1/members/{node}/compromised",
        Op::EvictCompromised,
        Operator,
        "Evict a compromised node, revoke all tokens and rotate the keys",
        &["dry_run"],
    ),
    route("POST", "/v1/key-rotation", Op::RotateKeys, Operator, "Replace the keys that all members share", &[]),
    route("POST", "/v1/leave", Op::Leave, Operator, "Leave the mesh and stop this node", &[]),
    route(
        "POST",
        "/v1/down",
        Op::Down,
        Operator,
        "Stop this node; it stays a member. reboot=1 moves its replicas first",
        &["reboot"],
    ),
    route("GET", "/v1/tokens", Op::TokenList, Reader, "List admission tokens, without their secrets", &[]),
    route("POST", "/v1/tokens", Op::TokenCreate, Operator, "Create an admission token", &[]),
    route("DELETE", "/v1/tokens/{id}", Op::TokenRevoke, Operator, "Revoke an admission token", &[]),
    route("GET", "/v1/api-tokens", Op::ApiTokenList, Reader, "List API tokens, without their secrets", &[]),
    route("POST", "/v1/api-tokens", Op::ApiTokenCreate, Operator, "Create a token for the API over TLS", &[]),
    route("DELETE", "/v1/api-tokens/{id}", Op::ApiTokenRevoke, Operator, "Revoke a token for the API", &[]),
    route("GET", "/v1/conflicts", Op::ConflictList, Reader, "List conflicts between concurrent writes", &[]),
    route("POST", "/v1/conflicts/{id}", Op::ConflictResolve, Operator, "Resolve a conflict", &["take"]),
    route("GET", "/v1/backup", Op::Backup, Operator, "Download a backup of all shared rows", &[]),
    route(
        "POST",
        "/v1/backup",
        Op::BackupWithKeys,
        Operator,
        "Download a backup that includes the keys for secrets, encrypted with a passphrase",
        &[],
    ),
    route(
        "POST",
        "/v1/restore",
        Op::Restore,
        Operator,
        "Restore a backup; add the field `passphrase` to its JSON to restore its keys",
        &[],
    ),
    route("GET", "/v1/rows/{table}", Op::Rows, Reader, "List or watch the rows of a table", &["prefix", "watch"]),
    route("GET", "/v1/kv", Op::KvList, Reader, "List or watch keys", &["prefix", "watch"]),
    route("GET", "/v1/kv/{key*}", Op::KvGet, Reader, "Get the value of a key, as bytes", &[]),
    route("PUT", "/v1/kv/{key*}", Op::KvPut, Operator, "Write the body as the value of a key", &["over"]),
    route("DELETE", "/v1/kv/{key*}", Op::KvDelete, Operator, "Delete a key", &[]),
    route("GET", "/v1/nodes", Op::NodeList, Reader, "List nodes with labels, resources and availability", &[]),
    route("GET", "/v1/nodes/{node}", Op::NodeGet, Reader, "Get a node by id, id prefix or name", &[]),
    route(
        "PATCH",
        "/v1/nodes/{node}",
        Op::NodePatch,
        Operator,
        "Change availability and labels of a node",
        &["wait_ms"],
    ),
    route(
        "GET",
        "/v1/nodes/{node}/moves",
        Op::NodeMoves,
        Reader,
        "Preview where a drain would move a node's instances",
        &["volumes"],
    ),
    route(
        "POST",
        "/v1/nodes/{node}/builder",
        Op::Builder,
        Operator,
        "Use the builder of another node: a stream of messages after `Upgrade: shoal-build/1`",
        &[],
    ),
    route("GET", "/v1/services", Op::ServiceList, Reader, "List services with their status", &[]),
    route("POST", "/v1/services", Op::ServiceCreate, Operator, "Create a service", &["dry_run", "resolve"]),
    route("GET", "/v1/services/{name}", Op::ServiceGet, Reader, "Get a service", &[]),
    route(
        "PUT",
        "/v1/services/{name}",
        Op::ServiceUpdate,
        Operator,
        "Update a service",
        &["generation", "dry_run", "resolve"],
    ),
    route("DELETE", "/v1/services/{name}", Op::ServiceRemove, Operator, "Remove a service and its instances", &[]),
    route(
        "POST",
        "/v1/services/{name}/rollback",
        Op::ServiceRollback,
        Operator,
        "Roll a service back to its last healthy revision",
        &["revision", "dry_run"],
    ),
    route("GET", "/v1/services/{name}/history", Op::ServiceHistory, Reader, "List the revisions of a service", &[]),
    route(
        "POST",
        "/v1/services/{name}/new-volumes",
        Op::ServiceNewVolumes,
        Operator,
        "Abandon a service's lost volumes, and start with new ones",
        &["dry_run"],
    ),
    route(
        "POST",
        "/v1/volume-homes/{volume*}",
        Op::HomeAdopt,
        Operator,
        "Use a node's copy of a volume whose home is gone; with `force`, also if it is down or lacks the data",
        &["node", "replica", "force"],
    ),
    route(
        "DELETE",
        "/v1/volume-homes/{volume*}",
        Op::HomeForget,
        Operator,
        "Record that a volume was removed from a node",
        &["node"],
    ),
    route(
        "GET",
        "/v1/services/{name}/logs",
        Op::ServiceLogs,
        Reader,
        "Get the logs of a service's instances",
        &["tail", "since", "times", "after"],
    ),
    route(
        "GET",
        "/v1/services/{name}/deployments",
        Op::ServiceDeployments,
        Reader,
        "List the changes of a service in the last 24 hours",
        &[],
    ),
    route(
        "GET",
        "/v1/observe/metrics",
        Op::ObserveMetrics,
        Reader,
        "Query the stored metrics of all nodes",
        &["match", "since", "until", "step", "rate", "aggregate", "by", "node"],
    ),
    route(
        "GET",
        "/v1/observe/logs",
        Op::ObserveLogs,
        Reader,
        "Search or follow the logs of all nodes",
        &[
            "q",
            "case",
            "since",
            "until",
            "before",
            "after",
            "limit",
            "buckets",
            "count",
            "timeout",
            "service",
            "container",
            "node",
            "follow",
        ],
    ),
    route("GET", "/v1/observe/tasks", Op::ObserveTasks, Reader, "List nodes and tasks, now or in the past", &["at"]),
    route(
        "GET",
        "/v1/containers",
        Op::ContainerList,
        Reader,
        "List the containers of all nodes",
        &["node", "service", "removed"],
    ),
    route("GET", "/v1/containers/{id}", Op::ContainerGet, Reader, "Get a container with its processes", &["node"]),
    route("POST", "/v1/containers/{id}/start", Op::ContainerStart, Operator, "Start a container", &["node"]),
    route("POST", "/v1/containers/{id}/stop", Op::ContainerStop, Operator, "Stop a container", &["node"]),
    route("POST", "/v1/containers/{id}/restart", Op::ContainerRestart, Operator, "Restart a container", &["node"]),
    route("GET", "/v1/images", Op::ImageList, Reader, "List the images of all nodes", &["node"]),
    route("DELETE", "/v1/images", Op::ImageRemove, Operator, "Remove an image", &["image", "node", "force"]),
    route("GET", "/v1/images/pin", Op::ImagePin, Operator, "Resolve an image tag to its digest", &["image"]),
    route("GET", "/v1/instances", Op::Instances, Reader, "List instances", &["service", "node"]),
    route(
        "POST",
        "/v1/instances/{id}/exec",
        Op::Exec,
        Operator,
        "Run a process in an instance: a stream of frames after `Upgrade: shoal-exec/1`",
        &[],
    ),
    route(
        "POST",
        "/v1/commands",
        Op::Command,
        Operator,
        "Run a shoal command on this host, over TLS only: a stream of frames after `Upgrade: shoal-command/1`",
        &["command"],
    ),
    route("GET", "/v1/secrets", Op::SecretList, Reader, "List secrets, without their values", &[]),
    route("POST", "/v1/secrets", Op::SecretCreate, Operator, "Create a secret", &["dry_run"]),
    route("GET", "/v1/secrets/{name}", Op::SecretGet, Reader, "Get a secret, without its value", &[]),
    route(
        "PATCH",
        "/v1/secrets/{name}",
        Op::SecretUpdate,
        Operator,
        "Change a secret and update the services that use it",
        &["generation", "dry_run", "skip_stack"],
    ),
    route("DELETE", "/v1/secrets/{name}", Op::SecretRemove, Operator, "Remove an unused secret", &["dry_run"]),
    route("GET", "/v1/configs", Op::ConfigList, Reader, "List configs, without their values", &[]),
    route("POST", "/v1/configs", Op::ConfigCreate, Operator, "Create a config", &["dry_run"]),
    route("GET", "/v1/configs/{name}", Op::ConfigGet, Reader, "Get a config, without its value", &[]),
    route(
        "PATCH",
        "/v1/configs/{name}",
        Op::ConfigUpdate,
        Operator,
        "Change a config and update the services that use it",
        &["generation", "dry_run", "skip_stack"],
    ),
    route("DELETE", "/v1/configs/{name}", Op::ConfigRemove, Operator, "Remove an unused config", &["dry_run"]),
    route("GET", "/v1/configs/{name}/data", Op::ConfigData, Operator, "Get the value of a config, as bytes", &[]),
    route("GET", "/v1/certificates", Op::CertificateList, Reader, "List TLS certificates, without their keys", &[]),
    route("POST", "/v1/certificates", Op::CertificateAdd, Operator, "Add or replace a TLS certificate", &[]),
    route("DELETE", "/v1/certificates/{name}", Op::CertificateRemove, Operator, "Remove a TLS certificate", &[]),
    route("POST", "/v1/certificates/{name}/retry", Op::CertificateRetry, Operator, "Repeat a failed ACME order", &[]),
    route("GET", "/v1/certificate-authority", Op::AuthorityGet, Reader, "Get the roots of the internal authority", &[]),
    route(
        "POST",
        "/v1/certificate-authority",
        Op::AuthorityCreate,
        Operator,
        "Create the internal authority unless it exists",
        &[],
    ),
    route("GET", "/v1/mirrors", Op::MirrorList, Reader, "List mirror policies with their status", &[]),
    route("POST", "/v1/mirrors", Op::MirrorAdd, Operator, "Create a mirror policy", &[]),
    route("GET", "/v1/mirrors/{name}", Op::MirrorGet, Reader, "Get a mirror policy", &[]),
    route(
        "DELETE",
        "/v1/mirrors/{name}",
        Op::MirrorRemove,
        Operator,
        "Remove a mirror policy, keeping the copied images",
        &[],
    ),
    route("POST", "/v1/pushes", Op::Pushed, Operator, "Notify mirrors of a registry push", &["repository"]),
    route("GET", "/v1/volumes", Op::VolumeList, Reader, "List the volumes of all nodes or of one", &["node"]),
    route(
        "DELETE",
        "/v1/volumes/{node}/{volume}",
        Op::VolumeRemove,
        Operator,
        "Remove an unused volume from a node",
        &[],
    ),
    route("GET", "/v1/volumes/{node}/copies", Op::VolumeCopies, Reader, "List a node's outgoing volume copies", &[]),
    route(
        "POST",
        "/v1/volumes/{node}/{volume}/copy",
        Op::VolumeCopy,
        Operator,
        "Copy a volume to another node; repeat with the same id to get the progress",
        &["id", "to", "name"],
    ),
    route(
        "POST",
        "/v1/volumes/{node}/content",
        Op::VolumeContent,
        Operator,
        "Read or write volumes as tar: a stream of frames after `Upgrade: shoal-volume/1`",
        &[],
    ),
    route("GET", "/v1/http-routes", Op::HttpRouteList, Reader, "List the HTTP routes of this node", &[]),
    route("GET", "/v1/http-routes/{name}", Op::HttpRouteGet, Reader, "Get an HTTP route with its backends", &[]),
    route(
        "PUT",
        "/v1/http-routes/{name}",
        Op::HttpRoutePut,
        Operator,
        "Create or replace an HTTP route",
        &["create", "dry_run"],
    ),
    route("DELETE", "/v1/http-routes/{name}", Op::HttpRouteRemove, Operator, "Remove an HTTP route", &[]),
    route("POST", "/v1/proxy/explain", Op::ProxyExplain, Reader, "Tell which route would take a request, and why", &[]),
    route(
        "GET",
        "/v1/proxy/stats",
        Op::ProxyStats,
        Reader,
        "Get the statistics of the proxies of all nodes or of one",
        &["node"],
    ),
    route(
        "GET",
        "/v1/proxy/log",
        Op::ProxyLog,
        Reader,
        "Get the access logs of all nodes or of one",
        &["node", "tail", "after"],
    ),
    route("GET", "/v1/proxy/settings", Op::ProxySettingsGet, Reader, "Get the settings of the proxies", &[]),
    route("PUT", "/v1/proxy/settings", Op::ProxySettingsPut, Operator, "Replace the settings of the proxies", &[]),
    route("GET", "/v1/routes", Op::Routes, Reader, "List published ports and services with their backends", &[]),
    route("GET", "/v1/events", Op::Events, Reader, "Stream this node's events as server-sent events", &["past"]),
    route("GET", "/v1/session", Op::Session, Reader, "Get the caller's role and the node that answers", &[]),
    route("POST", "/v1/session", Op::Login, Reader, "Log a browser in with a one-time key or an API token", &[]),
    route("DELETE", "/v1/session", Op::Logout, Reader, "Log a browser out", &[]),
    route(
        "GET",
        "/v1/containers/{id}/terminal",
        Op::Terminal,
        Operator,
        "Open a terminal in a container, as a WebSocket",
        &["node", "rows", "columns", "command", "user"],
    ),
    route(
        "POST",
        "/v1/standbys/{node}",
        Op::StandbyCreate,
        Reader,
        "Let `shoal ui` use another node if this one fails; on the unix socket only",
        &[],
    ),
    route("GET", "/v1/openapi.json", Op::OpenApi, Reader, "Get this OpenAPI document", &[]),
];

/// Returns the route that matches a request, and its path parameters.
pub(super) fn find(method: &str, path: &str) -> Result<(&'static Route, BTreeMap<&'static str, String>), Problem> {
    let mut allowed = Vec::new();
    for route in ROUTES {
        if let Some(parts) = matches(route.path, path)? {
            if route.method == method {
                return Ok((route, parts));
            }
            allowed.push(route.method);
        }
    }
    if allowed.is_empty() {
        return Err(Problem::not_found(format!("there is no {path}; GET /v1/openapi.json lists the endpoints")));
    }
    Err(Problem::new(405, "method not allowed", format!("{path} takes {}", allowed.join(", "))))
}

fn matches(pattern: &'static str, path: &str) -> Result<Option<BTreeMap<&'static str, String>>, Problem> {
    let mut parts = BTreeMap::new();
    let mut rest = path;
    for wanted in pattern.split('/').skip(1) {
        let Some(after) = rest.strip_prefix('/') else { return Ok(None) };
        if let Some(name) = wanted.strip_prefix('{').and_then(|name| name.strip_suffix("*}")) {
            if after.is_empty() {
                return Ok(None);
            }
            parts.insert(name, decode(after)?);
            return Ok(Some(parts));
        }
        let (part, next) = after.find('/').map_or((after, ""), |at| after.split_at(at));
        match wanted.strip_prefix('{').and_then(|name| name.strip_suffix('}')) {
            Some(name) if !part.is_empty() => {
                parts.insert(name, decode(part)?);
            }
            None if part == wanted => {}
            _ => return Ok(None),
        }
        rest = next;
    }
    Ok(rest.is_empty().then_some(parts))
}

/// Parses a query string into decoded names and values.
pub(super) fn query(text: &str) -> Result<BTreeMap<String, String>, Problem> {
    let mut pairs = BTreeMap::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        pairs.insert(decode(name)?, decode(&value.replace('+', " "))?);
    }
    Ok(pairs)
}

/// Undoes percent encoding.
fn decode(text: &str) -> Result<String, Problem> {
    let bad = || Problem::bad_request(format!("{text:?} is not percent-encoded UTF-8"));
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let mut digit = || rest.next().and_then(|byte| char::from(byte).to_digit(16));
        let (high, low) = (digit().ok_or_else(bad)?, digit().ok_or_else(bad)?);
        bytes.push(u8::try_from(high * 16 + low).map_err(|_| bad())?);
    }
    String::from_utf8(bytes).map_err(|_| bad())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_their_routes() {
        let found = |method, path| find(method, path).map(|(route, parts)| (route.op, parts));
        assert_eq!(found("GET", "/v1/status").unwrap().0, Op::Status);
        let (op, parts) = found("PUT", "/v1/kv/a/b%20c").unwrap();
        assert_eq!((op, parts["key"].as_str()), (Op::KvPut, "a/b c"));
        assert_eq!(found("GET", "/v1/kv").unwrap().0, Op::KvList);
        assert_eq!(found("POST", "/v1/services/web/rollback").unwrap().0, Op::ServiceRollback);
        assert!(found("POST", "/v1/status").is_err());
        assert!(found("GET", "/v1/services/web/none").is_err());
        assert!(found("GET", "/v1/kv/%zz").is_err());
    }

    #[test]
    fn invalid_query_parameters_are_rejected() {
        let asked = |text: &str| find("POST", "/v1/services").unwrap().0.check(&query(text).unwrap()).is_ok();
        assert!(asked("") && asked("dry_run=1") && asked("dry_run") && asked("dry_run=false&resolve=0"));
        assert!(!asked("dry_run=True") && !asked("dryrun=1"));
    }
}
