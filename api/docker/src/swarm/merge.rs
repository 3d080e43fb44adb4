//! Applies a client's update to a stored service spec, and keeps what the client cannot see.
//!
//! Docker's clients update a service by sending its whole spec. That spec lacks the settings that
//! only shoal has, and spells some others differently. Storing its translation would therefore lose
//! settings and replace instances for no reason. Instead, an update compares three specs:
//!
//! - the *stored* spec;
//! - the *base*: the stored spec translated to docker's format and back, which is what a client
//!   sends if it changes nothing;
//! - the *given* spec, translated from the request.
//!
//! Only the fields in which the given spec differs from the base are changed in the stored spec.
//! The networks with their aliases count as one field.

use super::spec::Translator;
use crate::document::catalog::Catalog;
use crate::document::service;
use crate::error::ApiError;
use crate::json;
use ::service::{GIVEN_PORTS, Port, PortMode, ServiceSpec};
use container::overlay::{Memberships, NETWORK};
use container::{Endpoint, NetworkRef};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::mem::take;

/// The lists whose order means nothing. Docker's client sorts some of them in every update.
const UNORDERED: [&str; 6] = ["mounts", "ports", "files", "ulimits", "cap_add", "cap_drop"];

/// Returns `stored` with the changes that the client made in `given`.
pub(super) fn updated(
    stored: &ServiceSpec,
    mut given: ServiceSpec,
    catalog: &Catalog,
) -> Result<ServiceSpec, ApiError> {
    let mut base = Translator::new(catalog).service(json::decode(service::spec(stored, catalog))?)?;
    keep_assigned_ports(&base.ports, &mut given.ports);
    let [shown, wanted] = [&mut base, &mut given].map(Networks::take);
    let merge = || {
        let [stored, base, given] = [stored, &base, &given].map(serde_json::to_value);
        serde_json::from_value(member("", Some(&stored?), Some(&base?), Some(&given?)).unwrap_or_default())
    };
    let mut merged: ServiceSpec = merge().map_err(|error| ApiError::internal(&error))?;
    if wanted != shown {
        wanted.replace(&mut merged);
    }
    Ok(merged)
}

/// The fields of a spec that result from docker's `Networks`.
#[derive(PartialEq)]
struct Networks {
    overlays: Memberships,
    local: Vec<NetworkRef>,
    endpoints: BTreeMap<String, Endpoint>,
    aliases: Vec<String>,
}

impl Networks {
    fn take(spec: &mut ServiceSpec) -> Self {
        Self {
            overlays: take(&mut spec.template.overlays),
            local: take(&mut spec.template.container.networks),
            endpoints: take(&mut spec.template.container.endpoints),
            aliases: take(&mut spec.aliases),
        }
    }

    /// Replaces the networks of `spec`, but keeps its fixed addresses, which docker's spec lacks.
    fn replace(self, spec: &mut ServiceSpec) {
        let Self { mut overlays, local, endpoints, aliases } = self;
        spec.template.container.endpoints = endpoints;
        for (name, own) in &mut overlays {
            spec.template.overlays.get(name).into_iter().flat_map(|old| old.addresses()).for_each(|ip| own.set(ip));
        }
        (spec.template.overlays, spec.template.container.networks, spec.aliases) = (overlays, local, aliases);
    }
}

/// Returns a warning if an update adds or removes the implied `mesh`, which clients do not see.
pub(super) fn mesh_warning(stored: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let name = &new.name;
    match [stored, new].map(|spec| (spec.memberships().contains_key(NETWORK), spec.template.overlays.is_empty())) {
        [(true, true), (false, false)] => {
            Some(format!("service {name} leaves the shared network {NETWORK}; to stay, add it to its networks"))
        }
        [(false, false), (true, true)] => {
            Some(format!("service {name} has no other overlay network, so it joins the shared network {NETWORK}"))
        }
        _ => None,
    }
}

/// Fills in the ports for which the client wants any number, with the numbers that they have now.
fn keep_assigned_ports(current: &[Port], given: &mut [Port]) {
    for old in current.iter().filter(|port| port.mode == PortMode::Ingress && GIVEN_PORTS.contains(&port.published)) {
        if !given.iter().any(|port| port.on_host().overlaps(&old.on_host()))
            && let Some(port) = given.iter_mut().find(|port| **port == Port { published: 0, ..*old })
        {
            port.published = old.published;
        }
    }
}

/// Merges the three values of the object member `name`. `None` stands for an absent member.
fn member(name: &str, stored: Option<&Value>, base: Option<&Value>, given: Option<&Value>) -> Option<Value> {
    match (stored, base, given) {
        _ if base == given => stored.cloned(),
        (Some(Value::Object(stored)), Some(Value::Object(base)), Some(Value::Object(given))) => {
            let names = stored.keys().chain(given.keys().filter(|name| !stored.contains_key(*name)));
            let merged =
                |name: &String| Some((name.clone(), member(name, stored.get(name), base.get(name), given.get(name))?));
            Some(Value::Object(names.filter_map(merged).collect::<Map<_, _>>()))
        }
        _ if UNORDERED.contains(&name) => Some(unordered(list(stored), list(base), list(given)).into()),
        _ if name == "security_opt" => Some(security_options(list(stored), list(base), list(given)).into()),
        _ => given.cloned(),
    }
}

fn list(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Merges the security options. Stored options of a kind that docker's spec does not show are kept.
fn security_options(stored: &[Value], base: &[Value], given: &[Value]) -> Vec<Value> {
    let kind = |option: &Value| option.as_str().and_then(|text| text.split(['=', ':']).next()).map(str::to_owned);
    let is_hidden = |option: &&Value| !base.iter().chain(given).any(|shown| kind(shown) == kind(option));
    given.iter().chain(stored.iter().filter(is_hidden)).cloned().collect()
}

/// Merges a list without an order. `stored` and `base` have their entries at the same positions. An
/// entry that the client left unchanged keeps its stored form.
fn unordered(stored: &[Value], base: &[Value], given: &[Value]) -> Vec<Value> {
    let kept = stored.iter().zip(base).filter(|(_, entry)| given.contains(entry)).map(|(stored, _)| stored);
    kept.chain(given.iter().filter(|entry| !base.contains(entry))).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::spelling;
    use serde_json::json;

    /// A spec with settings that docker lacks or spells differently.
    fn stored() -> ServiceSpec {
        let template = json!({
            "image": "web:1", "entrypoint": [], "env": ["A=1"], "privileged": true, "shm_size": 4096, "umask": "0077",
            "cap_add": ["net_admin", "CHOWN"], "ulimits": ["nofile=1024"], "hosts": ["db:fd00::1"],
            "security_opt": ["no-new-privileges", "mask=/a"], "stop_grace_ms": u64::MAX, "tomorrow": 1,
            "resources": {"limits": {"memory_bytes": 1024, "cpu_shares": 7}},
            "healthcheck": {"test": ["CMD", "true"]},
            "ready": "healthcheck",
            "files": [{"kind": "secret", "source": "key", "version": "v1"}],
            "mounts": [
                {"kind": "bind", "source": "/z", "target": "/z", "options": ["nosuid"]},
                {"kind": "tmpfs", "target": "/a", "options": ["mode=1777", "exec"]},
            ],
        });
        let spec = json!({
            "name": "web", "template": template, "lost_after_ms": 9000, "aliases": ["www"],
            "ports": [{"target": 80, "published": 8080, "host_ip": "127.0.0.1"}],
            "placement": {
                "preferences": ["spread=node.site"], "constraints": ["node.platform.arch in (amd64,arm64)"],
                "sites": ["east", "west"],
            },
        });
        serde_json::from_value(spec).unwrap()
    }

    fn after(edit: impl FnOnce(&mut Value)) -> ServiceSpec {
        let catalog = Catalog::default();
        let mut document = service::spec(&stored(), &catalog);
        edit(&mut document);
        let given = Translator::new(&catalog).service(json::decode(document).unwrap()).unwrap();
        updated(&stored(), given, &catalog).unwrap()
    }

    #[test]
    fn an_update_keeps_the_rollout_strategy() {
        let catalog = Catalog::default();
        let mut stored = ServiceSpec::new("web", "a");
        stored.rollout.strategy = ::service::RolloutStrategy::Canary;
        let mut document = service::spec(&stored, &catalog);
        document["TaskTemplate"]["ContainerSpec"]["Image"] = json!("b");
        let given = Translator::new(&catalog).service(json::decode(document).unwrap()).unwrap();
        assert_eq!(updated(&stored, given, &catalog).unwrap().rollout, stored.rollout);
    }

    #[test]
    fn an_unchanged_spec_changes_nothing_even_if_the_client_sorts_it() {
        assert_eq!(after(|_| {}), stored());
        let sorted = after(|spec| {
            let container = &mut spec["TaskTemplate"]["ContainerSpec"];
            container["Mounts"].as_array_mut().unwrap().reverse();
            container["CapabilityAdd"] = json!(["CAP_CHOWN", "CAP_NET_ADMIN"]);
        });
        assert_eq!(sorted, stored());
    }

    /// Sends `stored` back with `networks`, or else with those that `inspect` shows.
    fn with_networks(stored: &ServiceSpec, networks: Option<Value>) -> ServiceSpec {
        let mut document = spelling::spec(stored, &catalog());
        networks.into_iter().for_each(|networks| document["TaskTemplate"]["Networks"] = networks);
        let given = Translator::new(&catalog()).service(json::decode(document).unwrap()).unwrap();
        updated(stored, given, &catalog()).unwrap()
    }

    fn catalog() -> Catalog {
        let overlay = |name: &str| json!({"id": format!("id-{name}"), "name": name});
        let mut catalog = Catalog::default();
        catalog.overlays.networks = serde_json::from_value(["back", "front", NETWORK].map(overlay).into()).unwrap();
        catalog
    }

    #[test]
    fn a_service_keeps_its_aliases_and_the_implied_mesh_until_its_networks_change() {
        let mut old = ServiceSpec::new("web", "a:1");
        old.aliases = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(with_networks(&old, None), old);

        let new = with_networks(&old, Some(json!([{"Target": "id-back"}])));
        assert_eq!(json!(new.memberships()), json!({"back": {}}));
        assert!(new.aliases.is_empty() && mesh_warning(&old, &new).is_some());
    }

    #[test]
    fn a_fixed_address_survives_a_change_of_the_networks() {
        let mut stored = ServiceSpec::new("web", "a:1");
        stored.template.overlays = serde_json::from_value(json!({"back": {"ip": "10.1.0.5"}, "mesh": {}})).unwrap();
        assert_eq!(with_networks(&stored, None), stored);
        let new = with_networks(&stored, Some(json!([{"Target": "back"}, {"Target": "front"}])));
        assert_eq!(json!(new.template.overlays), json!({"back": {"ip": "10.1.0.5"}, "front": {}}));
    }

    #[test]
    fn a_port_without_a_number_keeps_the_assigned_one() {
        let mut given = [Port::new(0, 80), Port::new(0, 80), Port::new(0, 81)];
        keep_assigned_ports(&[Port::new(30_007, 80), Port::new(8081, 81)], &mut given);
        assert_eq!(given.map(|port| port.published), [30_007, 0, 0]);
    }

    #[test]
    fn a_change_keeps_the_settings_that_docker_lacks() {
        let changed = after(|spec| {
            spec["Mode"] = json!({"Global": {}});
            spec["EndpointSpec"]["Ports"].as_array_mut().unwrap().insert(0, json!({"TargetPort": 81}));
            spec["TaskTemplate"]["Resources"] = json!({});
            let container = &mut spec["TaskTemplate"]["ContainerSpec"];
            container["Mounts"].as_array_mut().unwrap().pop();
            container["Healthcheck"] = Value::Null;
            container["Privileges"] = Value::Null;
            container["Env"] = json!(["B=2"]);
        });
        let mut wanted = stored();
        wanted.mode = ::service::Mode::Global;
        wanted.ports.push(Port::new(0, 81));
        let container = &mut wanted.template.container;
        container.resources.limits.memory_bytes = 0;
        container.mounts.pop();
        container.healthcheck = None;
        container.security_opt = vec!["mask=/a".into()];
        container.env = vec!["B=2".to_owned()];
        assert_eq!(changed, wanted);
    }
}
