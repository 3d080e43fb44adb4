//! The attributes of a bake target, and their conversion to a build.

use crate::error::BuildError;
use crate::excerpt::without_escapes;
use crate::host::batch::Job;
use crate::host::environment;
use crate::request::{DockerfileSource, Request, Source};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;

/// A target after inheritance and overrides. The names are those of buildx, except for `load` and
/// `push`, which buildx has only in `--set`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Target {
    #[serde(rename = "description")]
    _description: String,
    context: String,
    contexts: BTreeMap<String, String>,
    dockerfile: String,
    dockerfile_inline: String,
    args: BTreeMap<String, Option<Text>>,
    labels: BTreeMap<String, Option<Text>>,
    annotations: Vec<String>,
    tags: Vec<String>,
    #[serde(rename = "target")]
    stage: String,
    platforms: Vec<String>,
    pull: bool,
    no_cache: bool,
    no_cache_filter: Vec<String>,
    cache_from: Vec<Text>,
    cache_to: Vec<Text>,
    output: Vec<Text>,
    load: bool,
    push: bool,
    attest: Vec<Text>,
    secret: Vec<Text>,
    ssh: Vec<Agent>,
    network: String,
    extra_hosts: BTreeMap<String, String>,
    entitlements: Vec<String>,
    shm_size: Option<Text>,
    ulimits: Vec<String>,
    pub(super) call: String,
}

/// A scalar as text, or an object as the `KEY=VALUE,…` of the equivalent flag.
#[derive(Debug)]
struct Text(String);

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Agent {
    Short(String),
    Long {
        id: String,
        #[serde(default)]
        paths: Vec<String>,
    },
}

impl Target {
    pub(super) fn parse(attributes: Value) -> Result<Self, BuildError> {
        // Try each attribute alone, because serde's errors do not name the field.
        for (key, value) in attributes.as_object().into_iter().flatten() {
            if let Err(error) = Self::deserialize(serde_json::json!({key: value})) {
                let reason = error.to_string();
                let reason = if reason.starts_with("unknown field") { "it is not supported" } else { &reason };
                return Err(BuildError::invalid(without_escapes(&format!("invalid attribute {key}: {reason}"))));
            }
        }
        Self::deserialize(attributes).map_err(malformed)
    }

    pub(super) fn job(&self, name: &str) -> Result<Job, BuildError> {
        let mut job = Job::new(name, Request::default());
        self.add_inputs(&mut job)?;
        self.add_steps(&mut job.request)?;
        self.add_outputs(&mut job.request)?;
        Ok(job)
    }

    fn add_inputs(&self, job: &mut Job) -> Result<(), BuildError> {
        let request = &mut job.request;
        request.context = environment::source(if self.context.is_empty() { "." } else { &self.context });
        request.dockerfile = match &request.context {
            _ if !self.dockerfile_inline.is_empty() => DockerfileSource::Text(self.dockerfile_inline.clone()),
            _ if self.dockerfile.is_empty() || self.dockerfile == "Dockerfile" => DockerfileSource::Default,
            // Compose joins the paths itself. The default name also finds `dockerfile`.
            Source::Directory(top) if top.join(&self.dockerfile) == top.join("Dockerfile") => DockerfileSource::Default,
            Source::Directory(top) => DockerfileSource::Path(top.join(&self.dockerfile)),
            _ => DockerfileSource::Path(self.dockerfile.clone().into()),
        };
        for (name, location) in &self.contexts {
            match location.strip_prefix("target:") {
                Some(target) => _ = job.needs.insert(name.clone(), target.to_owned()),
                None => request.add_context(&format!("{name}={location}"))?,
            }
        }
        (request.args, request.labels) = (present(&self.args), present(&self.labels));
        request.target = Some(self.stage.clone()).filter(|stage| !stage.is_empty());
        (request.pull, request.no_cache) = (self.pull, self.no_cache);
        request.no_cache_stages.clone_from(&self.no_cache_filter);
        self.platforms.iter().try_for_each(|text| request.add_platforms(text))?;
        given(&self.cache_from).try_for_each(|text| request.add_cache_from(text))
    }

    fn add_steps(&self, request: &mut Request) -> Result<(), BuildError> {
        let invalid =
            |key: &str, reason: &dyn std::fmt::Display| BuildError::invalid(format!("invalid {key}: {reason}"));
        given(&self.secret).try_for_each(|text| request.add_secret(text, environment::is_set))?;
        for agent in &self.ssh {
            match agent {
                Agent::Short(text) => request.add_ssh(text)?,
                Agent::Long { id, paths } => request.add_ssh(&format!("{id}={}", paths.join(",")))?,
            }
        }
        request.set_network(&self.network)?;
        for (name, addresses) in &self.extra_hosts {
            addresses.split(',').try_for_each(|address| request.add_host(&format!("{name}={address}")))?;
        }
        self.entitlements.iter().try_for_each(|text| request.allow(text))?;
        for size in given(self.shm_size.as_slice()) {
            let bytes = text::quantity::parse_bytes(size).map_err(|error| invalid("shm-size", &error))?;
            request.run.shm_size = Some(bytes).filter(|bytes| *bytes > 0);
        }
        for text in &self.ulimits {
            request.run.ulimits.push(text.parse().map_err(|error| invalid("ulimits", &error))?);
        }
        Ok(())
    }

    fn add_outputs(&self, request: &mut Request) -> Result<(), BuildError> {
        request.annotations.clone_from(&self.annotations);
        self.tags.iter().filter(|tag| !tag.is_empty()).try_for_each(|tag| request.add_tag(tag))?;
        given(&self.output).try_for_each(|text| request.add_output(text))?;
        given(&self.cache_to).try_for_each(|text| request.add_cache_to(text))?;
        given(&self.attest).try_for_each(|text| request.add_attestation(text))?;
        if self.push {
            request.push();
        }
        if self.load {
            request.load();
        }
        Ok(())
    }
}

/// Returns a field of a flag's value, quoted as in CSV if that is needed.
pub(super) fn field(key: &str, value: &str) -> String {
    let text = format!("{key}={value}");
    if text.contains([',', '"']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let scalar = |value: &Value| match value {
            Value::String(text) => Ok(text.clone()),
            Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
            _ => Err(serde::de::Error::custom(format!("expected a string, found {value}"))),
        };
        let value = Value::deserialize(deserializer)?;
        let Value::Object(pairs) = &value else { return scalar(&value).map(Self) };
        let fields: Result<Vec<String>, D::Error> =
            pairs.iter().map(|(key, value)| Ok(field(key, &scalar(value)?))).collect();
        Ok(Self(fields?.join(",")))
    }
}

/// Skips empty values, which unset variables leave.
fn given(values: &[Text]) -> impl Iterator<Item = &str> {
    values.iter().map(|text| text.0.as_str()).filter(|text| !text.is_empty())
}

/// Skips null values.
fn present(pairs: &BTreeMap<String, Option<Text>>) -> BTreeMap<String, String> {
    pairs.iter().filter_map(|(key, value)| Some((key.clone(), value.as_ref()?.0.clone()))).collect()
}

/// Converts the error of a value that has the wrong form.
pub(super) fn malformed(error: serde_json::Error) -> BuildError {
    BuildError::invalid(error.to_string())
}
