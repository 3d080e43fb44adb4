//! Sends the markers through compose files and Docker's API. Each parser names the keys that it
//! expects at a place, so a new key is probed from the start.

use super::{FOREIGN, LEFT_TO_THE_NODE, PLAIN_TEXTS, is_accepted};
use compose::Report;
use compose::stack::Upload;
use serde_json::{Value, json};
use service::ServiceSpec;
use std::collections::BTreeSet;

/// The largest number that a member may use in any field.
const NUMBER_MAX: f64 = (1_u64 << 44) as f64;

/// A format in which a service can be written.
struct FrontEnd {
    /// An accepted document with the required keys of its sections.
    base: Value,
    /// A value that no section takes.
    misfit: Value,
    /// Returns the spec, or the keys of the section that has the misfit.
    translate: fn(Value) -> Result<ServiceSpec, Vec<String>>,
}

impl FrontEnd {
    /// Translates the base with `value` at `path`, in which `0` is the first item of a list.
    fn with(&self, path: &str, value: Value) -> Result<ServiceSpec, Vec<String>> {
        let mut document = self.base.clone();
        let mut place = &mut document;
        for key in path.split('/').skip(1) {
            if key == "0" && !place.is_array() {
                *place = json!([null]);
            } else if key != "0" && !place.is_object() {
                *place = json!({});
            }
            place = if key == "0" { &mut place[0] } else { &mut place[key] };
        }
        *place = value;
        (self.translate)(document)
    }

    /// Returns `path` and all keys below it. A section may be inside a list or a map.
    fn fields(&self, path: &str) -> Vec<String> {
        let section = ["", "/0", "/a"].into_iter().find_map(|step| {
            let keys = self.with(&format!("{path}{step}"), self.misfit.clone()).err()?;
            (!keys.is_empty()).then_some((step, keys))
        });
        let (step, keys) = section.unwrap_or_default();
        keys.iter().flat_map(|key| self.fields(&format!("{path}{step}/{key}"))).chain([path.to_owned()]).collect()
    }

    /// Probes all fields below `roots`. The search must find the field `example`.
    fn probe(&self, roots: &[&str], example: &str) {
        assert!((self.translate)(self.base.clone()).is_ok_and(is_accepted), "the base is refused");
        let fields = Vec::from_iter(roots.iter().flat_map(|root| self.fields(root)));
        assert!(fields.iter().any(|field| field == example), "{fields:?}");
        let markers = [json!(FOREIGN), json!(u64::MAX), json!(i64::MAX), json!(u32::MAX)];
        let mut faults = BTreeSet::new();
        for field in &fields {
            for value in markers.iter().flat_map(|marker| [marker.clone(), json!([marker]), json!({FOREIGN: marker})]) {
                let Ok(spec) = self.with(field, value) else { continue };
                let places = marked("", &json!(spec));
                if !places.is_empty() && is_accepted(spec) {
                    faults.insert(format!("{field} reaches {places:?}"));
                }
            }
        }
        assert!(faults.is_empty(), "{faults:#?}");
    }
}

/// Returns the places in a spec that have a huge number, or the foreign name as a reference.
fn marked(path: &str, value: &Value) -> Vec<String> {
    let is_listed = || {
        let mut listed = PLAIN_TEXTS.split_whitespace().chain(LEFT_TO_THE_NODE.split_whitespace());
        // An alias resolves only on the network that has it.
        path.ends_with(".aliases.") || listed.any(|own| path.starts_with(&format!("{own}.")))
    };
    match value {
        Value::Number(number) if number.as_f64().is_none_or(|size| size.abs() > NUMBER_MAX) => vec![path.to_owned()],
        Value::String(text) if text == FOREIGN && !is_listed() => vec![path.to_owned()],
        Value::Object(fields) if fields.contains_key(FOREIGN) && !is_listed() => vec![path.to_owned()],
        Value::Object(fields) => {
            fields.iter().flat_map(|(key, field)| marked(&format!("{path}{key}."), field)).collect()
        }
        Value::Array(items) => items.iter().flat_map(|item| marked(path, item)).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn no_key_of_a_compose_file_takes_a_foreign_name_or_the_largest_number() {
    let web = json!({
        "image": "nginx", "networks": {"a": {}}, "ports": [{"target": 80, "published": 8000}],
        "volumes": [{"type": "volume", "source": "a", "target": "/a"}],
        "secrets": [{"source": "a"}], "configs": [{"source": "a", "target": "/b"}],
        "x-mesh": {"routes": [{"host": "test.example.com", "port": 80}], "backup": {"schedule": "6h"}},
    });
    let files = json!({"a": {"external": true, "name": "test_a"}});
    let base = json!({
        "services": {"web": web}, "networks": {"a": {}}, "volumes": {"a": {}}, "secrets": files, "configs": files,
    });
    let roots = ["/services/web", "/networks", "/volumes", "/secrets", "/configs", "/x-mesh"];
    FrontEnd { base, misfit: json!({"?": 1}), translate: from_compose }
        .probe(&roots, "/services/web/volumes/0/tmpfs/size");
}

fn from_compose(document: Value) -> Result<ServiceSpec, Vec<String>> {
    let mut report = Report::default();
    let upload = Upload::new([("compose.yaml".to_owned(), document.to_string().into_bytes())]);
    let stack = upload.stack(Some("test".to_owned()), &mut report).filter(|_| report.errors.is_empty());
    let keys = || report.expected_keys.iter().map(ToString::to_string).collect();
    stack.and_then(|mut stack| stack.services.pop()).ok_or_else(keys)
}

#[test]
fn no_field_of_dockers_api_takes_a_foreign_name_or_the_largest_number() {
    let container = json!({
        "Image": "nginx", "Mounts": [{"Type": "volume", "Source": "test_a", "Target": "/a"}],
        "Secrets": [{"SecretName": "test_a", "File": {"Name": "a", "UID": "0", "GID": "0", "Mode": 256}}],
        "Configs": [{"ConfigName": "test_a", "File": {"Name": "/b", "UID": "0", "GID": "0", "Mode": 256}}],
        "Healthcheck": {"Test": ["CMD", "true"]}, "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}],
    });
    let base = json!({"Name": "test_web", "TaskTemplate": {"ContainerSpec": container}});
    FrontEnd { base, misfit: json!(true), translate: from_docker }
        .probe(&[""], "/TaskTemplate/ContainerSpec/Mounts/0/Source");
}

fn from_docker(document: Value) -> Result<ServiceSpec, Vec<String>> {
    docker::fuzz::service(document).map_err(|error| {
        let text = error.to_string();
        let (_, keys) = text.split_once("an object with the fields ").unwrap_or_default();
        keys.split_terminator(", ").map(str::to_owned).collect()
    })
}
