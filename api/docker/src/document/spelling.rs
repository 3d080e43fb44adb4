//! Shows the spec of a service as a client sent it.
//!
//! Clients such as Ansible compare `inspect` with their request. The scheduler's spec has defaults
//! filled in and lists reordered, so [`record`] notes each field in which the request differs from
//! it. A note holds a hash of the stored value, and applies only while the field has that value.
//! A change by any other route therefore shows, without knowing about the notes.

use super::catalog::Catalog;
use super::service;
use ::service::ServiceSpec;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The fields of docker's `ServiceSpec`, with the rule by which dockerd prints each. `null` omits
/// an empty value, and `"?"` only an absent one. Any other plain value replaces an empty one.
static FIELDS: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("service_fields.json")).expect("the file is JSON"));

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
const NETWORKS: &str = "/TaskTemplate/Networks";
/// Two fields that share a hash, because the options of networks are stored as sysctls.
const LINKED: [&str; 2] = [NETWORKS, "/TaskTemplate/ContainerSpec/Sysctls"];
/// The fields of `ContainerSpec` that only shoal has. Requests cannot set them.
const EXTENSIONS: [&str; 7] =
    ["Privileged", "SecurityOpt", "Devices", "DeviceRequests", "ShmSize", "PidMode", "IpcMode"];

/// Returns the value of [`ServiceSpec::docker_spelling`] for `spec`, which results from `request`.
pub(crate) fn record(spec: &ServiceSpec, request: &Value, catalog: &Catalog) -> BTreeMap<String, String> {
    let stored = printed(&service::spec(spec, catalog), &FIELDS);
    let mut sent = printed(request, &FIELDS);
    for name in ["Name", "Mode"] {
        sent[name] = stored[name].clone();
    }
    let old_networks = sent["Networks"].take();
    set_if_absent(&mut sent, NETWORKS, old_networks);
    for network in sent.pointer_mut(NETWORKS).and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(Value::String(target)) = network.get_mut("Target") else { continue };
        *target = catalog
            .find_overlay(target)
            .map_or_else(|| catalog.network_id(target).to_owned(), |overlay| overlay.id.clone());
    }
    let mut notes = BTreeMap::new();
    let mut open = vec![(String::new(), &*FIELDS)];
    while let Some((path, rule)) = open.pop() {
        let old = at(&stored, &path);
        let new = at(&sent, &path);
        match rule.as_object().filter(|fields| !fields.is_empty() && old.is_object() && new.is_object()) {
            _ if old == new => {}
            Some(fields) => open.extend(fields.iter().map(|(name, rule)| (format!("{path}/{name}"), rule))),
            None => drop(notes.insert(path.clone(), format!("{} {new}", hash(&stored, &path)))),
        }
    }
    notes
}

/// Returns docker's `ServiceSpec` in the spelling of the last request.
pub(crate) fn spec(spec: &ServiceSpec, catalog: &Catalog) -> Value {
    let complete = service::spec(spec, catalog);
    let stored = printed(&complete, &FIELDS);
    let mut shown = stored.clone();
    // Clients send this document back, so a project's service shows only the checked fields.
    for (path, note) in spec.docker_spelling.iter().filter(|_| spec.project().is_none()) {
        if let Some(Ok(sent)) = note.strip_prefix(&hash(&stored, path)).map(serde_json::from_str::<Value>) {
            set(&mut shown, path, sent);
        }
    }
    for path in EXTENSIONS.map(|name| format!("{CONTAINER}/{name}")) {
        set(&mut shown, &path, printed(at(&complete, &path), &Value::Null));
    }
    if let Some(Value::Object(privileges)) = shown.pointer_mut(&format!("{CONTAINER}/Privileges")) {
        for name in ["CredentialSpec", "SELinuxContext"] {
            privileges.entry(name).or_insert(Value::Null);
        }
    }
    shown
}

/// Adds the settings that dockerd shows for `insertDefaults=true`, with the values in effect.
pub(crate) fn insert_defaults(shown: &mut Value, spec: &ServiceSpec, catalog: &Catalog) {
    let mut stored = printed(&service::spec(spec, catalog), &FIELDS);
    set(&mut stored, "/TaskTemplate/Resources", json!({}));
    set(&mut stored, "/TaskTemplate/RestartPolicy/Window", Value::Null);
    for path in [
        "/TaskTemplate/ContainerSpec/StopGracePeriod",
        "/TaskTemplate/ContainerSpec/DNSConfig",
        "/TaskTemplate/Resources",
        "/TaskTemplate/Placement",
        "/TaskTemplate/RestartPolicy",
        "/TaskTemplate/RestartPolicy/Delay",
        "/UpdateConfig",
        "/UpdateConfig/Monitor",
        "/RollbackConfig",
        "/RollbackConfig/Monitor",
    ] {
        set_if_absent(shown, path, at(&stored, path).clone());
    }
}

/// Returns `value` as dockerd prints a field with the given rule, or null if it omits the field.
fn printed(value: &Value, rule: &Value) -> Value {
    match (value, rule) {
        (_, Value::Object(fields)) if !fields.is_empty() => {
            let Some(given) = value.as_object() else { return Value::Null };
            let field = |(name, rule): (&String, &Value)| {
                let spellings = given.iter().filter(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null());
                let value = spellings.min_by_key(|(key, _)| *key != name).map_or(&Value::Null, |(_, value)| value);
                (name.clone(), printed(value, rule))
            };
            Value::Object(fields.iter().map(field).filter(|(_, value)| !value.is_null()).collect())
        }
        (Value::Array(items), Value::Array(_)) if !items.is_empty() => {
            items.iter().map(|item| printed(item, &rule[0])).collect()
        }
        (_, Value::Array(_)) => Value::Null,
        // Go's clients cannot read a larger number.
        _ if value.is_u64() && !value.is_i64() => i64::MAX.into(),
        _ if rule != "?" && is_empty(value) => rule.clone(),
        _ => value.clone(),
    }
}

fn is_empty(value: &Value) -> bool {
    [Value::Null, json!(false), json!(0), json!(0.0), json!(""), json!([]), json!({})].contains(value)
}

fn hash(stored: &Value, path: &str) -> String {
    let text = if LINKED.contains(&path) {
        LINKED.map(|path| at(stored, path).to_string()).concat()
    } else {
        at(stored, path).to_string()
    };
    format!("{:016x}", ::service::random::mix(path, &text))
}

fn at<'a>(document: &'a Value, path: &str) -> &'a Value {
    document.pointer(path).unwrap_or(&Value::Null)
}

fn set_if_absent(document: &mut Value, path: &str, value: Value) {
    if at(document, path).is_null() {
        set(document, path, value);
    }
}

/// Sets a field, or removes it if `value` is null. Does nothing if its parent is absent.
fn set(document: &mut Value, path: &str, value: Value) {
    let (parent, name) = path.rsplit_once('/').unwrap_or_default();
    match document.pointer_mut(parent).and_then(Value::as_object_mut) {
        Some(fields) if value.is_null() => drop(fields.remove(name)),
        Some(fields) => drop(fields.insert(name.to_owned(), value)),
        None => {}
    }
}
