//! Puts a foreign name into every text of a spec, and the maximum into every number. The fields
//! come from the type's schema, so a new one fails until it is refused or listed here.

#[path = "fields/front_ends.rs"]
mod front_ends;

use client::Request as _;
use confinement::{Allowance, adopt, check_service};
use serde_json::{Value, json};
use service::ServiceSpec;
use std::sync::LazyLock;

const FOREIGN: &str = "prod_x";
/// The texts that the node checks, overwrites, or resolves within the service or its project.
const LEFT_TO_THE_NODE: &str = "
    autoscale.query backup.volumes docker_spelling routes.fault
    routes.middlewares.error_page.page.service.endpoint.service routes.middlewares.forward_auth.address
    routes.middlewares.forward_auth.endpoint.service routes.name routes.source.compose routes.source.traefik
    template.files.version template.image";
/// The texts that refer to no object of a project.
const PLAIN_TEXTS: &str = "
    aliases backup.after backup.before backup.schedule backup.time_zone labels placement.constraints
    placement.preferences placement.sites
    routes.middlewares.add_prefix.prefix routes.middlewares.basic_auth.header_field
    routes.middlewares.basic_auth.realm routes.middlewares.basic_auth.users
    routes.middlewares.compress.excluded_types routes.middlewares.compress.included_types
    routes.middlewares.error_page.page.html routes.middlewares.error_page.page.service.path
    routes.middlewares.forward_auth.ca routes.middlewares.forward_auth.request_headers
    routes.middlewares.forward_auth.response_cookies routes.middlewares.forward_auth.response_headers
    routes.middlewares.forward_auth.response_headers_regex routes.middlewares.forward_auth.sign_in_url
    routes.middlewares.forward_auth.user_header routes.middlewares.headers.allowed_hosts
    routes.middlewares.headers.cors.expose_headers routes.middlewares.headers.cors.headers
    routes.middlewares.headers.cors.methods routes.middlewares.headers.cors.origin_regexes
    routes.middlewares.headers.cors.origins routes.middlewares.headers.request routes.middlewares.headers.response
    routes.middlewares.headers.secure_response routes.middlewares.rate_limit.key.header
    routes.middlewares.redirect_regex.regex routes.middlewares.redirect_regex.replacement
    routes.middlewares.redirect_scheme.scheme routes.middlewares.replace_path_regex.regex
    routes.middlewares.replace_path_regex.replacement routes.middlewares.strip_prefix.prefixes routes.tls.client_ca
    routes.upstream.balancing.algorithm.hash.cookie routes.upstream.balancing.algorithm.hash.header
    routes.upstream.balancing.sticky.domain routes.upstream.balancing.sticky.name
    routes.upstream.balancing.sticky.path routes.upstream.balancing.sticky.same_site
    routes.upstream.check.probe.grpc.service routes.upstream.check.probe.http.headers
    routes.upstream.check.probe.http.method routes.upstream.check.probe.http.path schedule.cron schedule.time_zone
    template.args template.cap_drop template.dns_options template.dns_search template.entrypoint template.env
    template.files.rendering.check template.files.target template.group_add template.healthcheck.test
    template.hostname template.hosts template.labels template.logging.options template.mounts.subpath
    template.mounts.target template.ready.check.probe.grpc.service template.ready.check.probe.http.headers
    template.ready.check.probe.http.method template.ready.check.probe.http.path
    template.resources.limits.cpuset_cpus template.resources.limits.cpuset_mems template.stop_signal
    template.ulimits template.user template.workdir";

static SCHEMA: LazyLock<Value> = LazyLock::new(|| json!(schemars::schema_for!(ServiceSpec)));

/// A document that has `marker` at `path`, and otherwise only its required fields.
struct Probe {
    path: String,
    marker: Value,
    document: Value,
}

fn list<'a>(schema: &'a Value, key: &str) -> &'a [Value] {
    schema[key].as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the schemas that `schema` refers to, or offers as alternatives.
fn parts(schema: &Value) -> Vec<&Value> {
    let mut parts = Vec::from_iter(["oneOf", "anyOf", "allOf"].into_iter().flat_map(|key| list(schema, key)));
    if let Some(reference) = schema["$ref"].as_str() {
        parts.push(SCHEMA.pointer(&reference[1..]).unwrap());
    }
    parts
}

/// Returns a harmless value for the field `name`.
fn minimal(name: &str, schema: &Value) -> Value {
    if let Some(part) = parts(schema).first() {
        return minimal(name, part);
    }
    if let Some(fixed) = schema.get("const").or_else(|| list(schema, "enum").first()) {
        return fixed.clone();
    }
    match schema["type"].as_str() {
        Some("object") => {
            let names = list(schema, "required").iter().filter_map(Value::as_str);
            Value::Object(names.map(|name| (name.to_owned(), minimal(name, &schema["properties"][name]))).collect())
        }
        Some("array") => Value::Array(list(schema, "prefixItems").iter().map(|item| minimal(name, item)).collect()),
        Some("string") if name == "rule" => json!("Host(`test.example.com`)"),
        Some("string") => json!("test_a"),
        Some("boolean") => json!(false),
        _ => json!(0),
    }
}

fn marker(schema: &Value) -> Option<Value> {
    let types = schema["type"].to_string();
    match schema["format"].as_str() {
        _ if types.contains("string") => Some(json!(FOREIGN)),
        // These types are bounds in themselves.
        Some("uint8" | "uint16") => None,
        Some("int32") => Some(json!(i32::MAX)),
        Some("uint32") => Some(json!(u32::MAX)),
        Some("uint64") => Some(json!(u64::MAX)),
        _ if types.contains("integer") || types.contains("number") => Some(json!(i64::MAX)),
        _ => None,
    }
}

fn probes(path: &str, schema: &Value) -> Vec<Probe> {
    if !schema.is_object() {
        return Vec::new();
    }
    let own = marker(schema).map(|marker| Probe { path: path.to_owned(), document: marker.clone(), marker });
    let mut found = Vec::from_iter(own);
    let mut descend = |path: &str, inner: &Value, wrap: &dyn Fn(Value) -> Value| {
        for Probe { path, marker, document } in probes(path, inner) {
            found.push(Probe { path, marker, document: wrap(document) });
        }
    };
    for part in parts(schema) {
        descend(path, part, &|value| value);
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        descend(format!("{path}.{name}").trim_start_matches('.'), field, &|value| {
            let mut object = minimal("", schema);
            object[name] = value;
            object
        });
    }
    let tuple = list(schema, "prefixItems");
    for item in tuple {
        descend(path, item, &|value| Value::Array(vec![value; tuple.len()]));
    }
    descend(path, &schema["items"], &|value| json!([value]));
    descend(path, &schema["additionalProperties"], &|value| json!({FOREIGN: value}));
    found
}

fn is_accepted(mut spec: ServiceSpec) -> bool {
    adopt("test", &mut spec);
    let hosts = vec!["test.example.com".to_owned()];
    let allowance = Allowance { project: "test".to_owned(), hosts, ports: vec![8000..=8009], ..Allowance::default() };
    check_service("test", &spec).and_then(|()| allowance.check_service(&spec, None)).is_ok()
}

/// Returns true if a member may send `document` to `POST /v1/services`.
fn passes_api(document: &Value) -> bool {
    let input = client::endpoint::Input { body: document.to_string().into_bytes(), ..Default::default() };
    client::request::ServiceCreate::from_http(&input).is_ok_and(|request| is_accepted(request.body))
}

#[test]
fn no_field_takes_a_foreign_name_or_the_largest_number() {
    assert!(passes_api(&minimal("", &SCHEMA)));
    let probes = probes("", &SCHEMA);
    let listed = Vec::from_iter(PLAIN_TEXTS.split_whitespace().chain(LEFT_TO_THE_NODE.split_whitespace()));
    let absent = listed.iter().filter(|path| probes.iter().all(|probe| probe.path != **path));
    let mut faults = Vec::from_iter(absent.map(|path| format!("{path} is listed, but is no field")));
    for Probe { path, marker, document } in probes {
        let passes = passes_api(&document);
        match serde_json::from_value::<ServiceSpec>(document).map(|spec| passes || is_accepted(spec)) {
            Ok(false) => {}
            Ok(true) if marker.is_string() && listed.contains(&path.as_str()) => {}
            Ok(true) => faults.push(format!("{path} accepts {marker}")),
            Err(error) => {
                let text = error.to_string();
                if !text.contains(marker.to_string().trim_matches('"')) && !text.contains("address syntax") {
                    faults.push(format!("the probe for {path} is malformed: {text}"));
                }
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
