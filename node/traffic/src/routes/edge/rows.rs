//! The rows of the table `route`: one for each route of `shoal route create`, and one for the
//! settings.
//!
//! A route that this build cannot read answers 503. Leaving it out would hand its requests to a
//! broader route, which may lack its authentication.

use base::tables::{Damage, Format, Ids, Owner, Record, Table, require};
use client::Problem;
use client::view::ProxySettings;
use p2p::Mesh;
use p2p::table::{Body, Key};
use routes::middleware::Middleware;
use routes::route::{Kind, Source};
use routes::{Route, Rule};
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const VERSION: u32 = 1;
/// The start of the id of each route's row.
pub const ROUTE_PREFIX: &str = "route/";
pub(crate) const SETTINGS_ID: &str = "settings";
const PRIORITY_MAX: i64 = i64::MAX;

/// The routes, by name. Use [`read`] for routes that are served: it trusts no name in a body.
pub static ROUTES: Record<(Route, Origin)> = Record {
    table: Table::ROUTE,
    ids: Ids::Below(ROUTE_PREFIX),
    format: Format { decode: decode_route, encode: encode_route, is_slow: false },
    check: |_, _| Ok(()),
    owner: Owner::User,
};
/// The settings of all proxies, under [`SETTINGS_ID`].
pub(crate) static SETTINGS: Record<SettingsRow> = Record {
    table: Table::ROUTE,
    ids: Ids::Matching(|id| id == SETTINGS_ID),
    format: Format::JSON,
    check: |_, row| {
        require(row.v == VERSION, "it has another version")?;
        Ok(row.settings.check().map_err(serde_json::Error::custom)?)
    },
    owner: Owner::User,
};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RouteRow {
    v: u32,
    /// The hosts of the rule, for a node that cannot read the rule.
    hosts: Vec<String>,
    route: Route,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unbound: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_confined: bool,
}

/// The circumstances in which a route was stored.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Origin {
    /// The [`server_names`] that meant no service.
    pub unbound: BTreeSet<String>,
    /// True if a member stored it, so that it must stay within its project.
    pub is_confined: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SettingsRow {
    v: u32,
    settings: ProxySettings,
}

impl From<ProxySettings> for SettingsRow {
    fn from(settings: ProxySettings) -> Self {
        Self { v: VERSION, settings }
    }
}

/// The content of the table.
#[derive(Debug, Clone, PartialEq)]
pub struct Stored {
    pub routes: Vec<Route>,
    /// The origins by the names of their routes.
    pub origins: BTreeMap<String, Origin>,
    /// The settings, or the reason why this build cannot read them.
    pub settings: Result<ProxySettings, String>,
}

impl Default for Stored {
    fn default() -> Self {
        Self { routes: Vec::new(), origins: BTreeMap::new(), settings: Ok(ProxySettings::default()) }
    }
}

/// Returns the key of a route's row.
pub fn route_key(name: &str) -> Key {
    ROUTES.key(name)
}

/// Returns the names in `route` that a new service could have.
pub(crate) fn server_names(route: &Route) -> BTreeSet<String> {
    let hosts = route.middlewares.iter().filter_map(|middleware| match middleware {
        Middleware::ForwardAuth(auth) if auth.endpoint.is_none() => Some(super::host_and_port(&auth.address)?.0),
        _ => None,
    });
    let names = confinement::backends(route).flatten().map(|endpoint| endpoint.service.clone());
    names.chain(hosts).filter(|name| service::check_new_name(name).is_ok()).collect()
}

/// Returns the body of a route's row.
pub fn route_body(route: &Route) -> Body {
    ROUTES.body(&(route.clone(), Origin::default()))
}

/// Reads the table.
pub async fn read(mesh: &Mesh) -> Result<Stored, p2p::mesh::Error> {
    let mut stored = Stored { settings: settings(mesh).await?, ..Stored::default() };
    for (name, (route, origin)) in ROUTES.list(mesh).await? {
        stored.origins.insert(name.clone(), origin);
        stored.routes.push(Route { name, source: Source::Command, ..route });
    }
    Ok(stored)
}

/// Reads only the settings. Fails if this build cannot read them.
pub async fn read_settings(mesh: &Mesh) -> Result<ProxySettings, Problem> {
    settings(mesh).await?.map_err(|cause| {
        Problem::failed(format!("failed to read the stored settings of the proxy: {cause}; upgrade shoal on this node"))
    })
}

async fn settings(mesh: &Mesh) -> Result<Result<ProxySettings, String>, p2p::mesh::Error> {
    let row = SETTINGS.entry(mesh, SETTINGS_ID).await?.value.map_err(|damage| damage.to_string());
    Ok(row.map(|row| row.map(|row| row.settings).unwrap_or_default()))
}

fn encode_route(value: &(Route, Origin)) -> Vec<u8> {
    let (route, Origin { unbound, is_confined }) = value.clone();
    let row = RouteRow { v: VERSION, hosts: route.rule.hosts(), route, unbound, is_confined };
    serde_json::to_vec(&row).expect("the value serializes to JSON")
}

/// Returns the route in a row, or a route with a fault that takes at least the same requests.
pub(super) fn decode_route(body: &[u8]) -> Result<(Route, Origin), Damage> {
    let cause = match serde_json::from_slice::<RouteRow>(body) {
        Ok(RouteRow { v: VERSION, hosts: _, route, unbound, is_confined }) => {
            return Ok((route, Origin { unbound, is_confined }));
        }
        Ok(row) => format!("unsupported row version {}, expected {VERSION}", row.v),
        Err(error) => error.to_string(),
    };
    Ok((blocking_route(body, &cause).ok_or(Damage::Invalid("it holds no route"))?, Origin::default()))
}

/// Builds a route that answers 503 from the parts of a row that are readable: its rule, or else its
/// hosts. If neither is readable, the route takes every request.
fn blocking_route(body: &[u8], cause: &str) -> Option<Route> {
    let row: Value = serde_json::from_slice(body).unwrap_or_default();
    let fault = format!("failed to read the stored route: {cause}; upgrade shoal on this node, or remove the route");
    let old = &row["route"];
    let (kind, anything) =
        if old["kind"] == "tcp" { (Kind::Tcp, "HostSNI(`*`)") } else { (Kind::Http, "PathPrefix(`/`)") };
    let hosts = row["hosts"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let hosts = Rule::for_hosts(kind, hosts).map(String::from).unwrap_or_default();
    // A route with a higher priority would take its requests whatever the rule is.
    let priority = old["priority"].as_i64().filter(|priority| *priority != 0 && row["v"] == VERSION);
    let priority = Value::from(priority.map_or(PRIORITY_MAX, |priority| priority.saturating_add(1).max(1)));
    with_fault(old, &old["rule"], &old["priority"], &fault)
        .or_else(|| with_fault(old, &hosts.into(), &priority, &fault))
        .or_else(|| with_fault(old, &anything.into(), &priority, &fault))
}

/// Returns a route that answers 503 in place of the unreadable route `old`, or `None` if `rule` or
/// `priority` is unreadable too.
pub(super) fn with_fault(old: &Value, rule: &Value, priority: &Value, fault: &str) -> Option<Route> {
    let route = json!({
        "name": old["name"].as_str().unwrap_or("unreadable"),
        "kind": if old["kind"] == "tcp" { "tcp" } else { "http" },
        "rule": rule,
        "priority": priority,
        "entry_points": Vec::<String>::deserialize(&old["entry_points"]).unwrap_or_default(),
        "tls": {"mode": "optional", "own_certificate": old["tls"]["own_certificate"] == true},
        "fault": fault,
    });
    serde_json::from_value(route).ok()
}
