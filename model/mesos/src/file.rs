//! The compose file under construction.

use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Maximum length of a generated name. The stack's name and this must fit into one DNS label.
const NAME_CHARS_MAX: usize = 40;
/// The name by which error messages refer to the printed file.
const FILE_NAME: &str = "output";

/// The sections of a compose file. Its texts are literal, and are escaped when it is printed.
#[derive(Default)]
pub(crate) struct ComposeFile {
    services: BTreeMap<String, Value>,
    pub(crate) volumes: BTreeSet<String>,
    /// The secrets, which must exist in the mesh.
    pub(crate) secrets: BTreeSet<String>,
}

impl ComposeFile {
    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Reserves and returns an unused service name that resembles `id`.
    pub(crate) fn reserve_name(&mut self, id: &str) -> String {
        let stem = name_from(id);
        let mut name = stem.clone();
        for number in 2.. {
            if !self.services.contains_key(&name) {
                break;
            }
            name = format!("{stem}-{number}");
        }
        self.services.insert(name.clone(), Value::Null);
        name
    }

    pub(crate) fn insert(&mut self, name: &str, service: Value) {
        self.services.insert(name.to_owned(), service);
    }

    pub(crate) fn to_yaml(&self) -> serde_json::Result<String> {
        let mut document = json!({});
        for (name, service) in &self.services {
            let mut service = escaped(service);
            if service["image"].is_null() {
                service["image"] = format!("${{{}:?name the image of {name}}}", image_variable(name)).into();
            }
            document["services"][name] = service;
        }
        self.volumes.iter().for_each(|name| document["volumes"][name] = json!({}));
        self.secrets.iter().for_each(|name| document["secrets"][name] = json!({"external": true}));
        yaml::to_string(&document)
    }

    /// Loads the printed file as a stack, and returns its errors.
    pub(crate) fn errors(&self, text: &str) -> Vec<String> {
        let environment = self.services.keys().map(|name| (image_variable(name), "image".to_owned())).collect();
        load(text, environment).1.errors.iter().map(ToString::to_string).collect()
    }
}

/// Loads a compose file as `stack deploy` does.
pub(crate) fn load(text: &str, environment: compose::Environment) -> (Option<compose::stack::Stack>, compose::Report) {
    let options = compose::Options {
        current_dir: "/".into(),
        environment,
        files: vec![FILE_NAME.into()],
        name: Some("stack".to_owned()),
        any_name: true,
        ..compose::Options::default()
    };
    let read = |path: &Path| match path.ends_with(FILE_NAME) {
        true => Ok(text.to_owned()),
        false => Err(std::io::ErrorKind::NotFound.into()),
    };
    let mut report = compose::Report::default();
    let project = compose::load(&options, &read, &mut report);
    (project.map(|project| compose::stack::Stack::new(project, &mut report)), report)
}

/// Returns the variable that names the image of a service whose source has none.
pub(crate) fn image_variable(service: &str) -> String {
    format!("IMAGE_{}", service.to_ascii_uppercase().replace('-', "_"))
}

/// Returns a valid name for a service, volume or secret, such as `shop-web` for `/shop/web`.
pub(crate) fn name_from(id: &str) -> String {
    let words = id.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let joined = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-").to_ascii_lowercase();
    // The end of a path is its most specific part.
    let name = joined[joined.len().saturating_sub(NAME_CHARS_MAX)..].trim_matches(['-', '_']);
    if name.is_empty() { "unnamed" } else { name }.to_owned()
}

/// Sets a key below `parent`, unless `value` is null or an empty list. Dots separate nested keys.
pub(crate) fn set(parent: &mut Value, path: &str, value: impl Into<Value>) {
    let value = value.into();
    if !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty()) {
        *at(parent, path) = value;
    }
}

/// Appends to a list below `parent`, unless the list has that entry.
pub(crate) fn push(parent: &mut Value, path: &str, entry: impl Into<Value>) {
    let entry = entry.into();
    match at(parent, path) {
        Value::Array(items) if items.contains(&entry) => {}
        Value::Array(items) => items.push(entry),
        other => *other = json!([entry]),
    }
}

fn at<'a>(parent: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(parent, |value, key| &mut value[key])
}

/// Doubles each `$` in the values, so that compose substitutes no variable.
fn escaped(value: &Value) -> Value {
    match value {
        Value::String(text) => text.replace('$', "$$").into(),
        Value::Array(items) => items.iter().map(escaped).collect(),
        Value::Object(members) => members.iter().map(|(key, value)| (key.clone(), escaped(value))).collect(),
        other => other.clone(),
    }
}
