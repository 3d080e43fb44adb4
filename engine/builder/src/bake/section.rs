//! Translates the `build` section of a compose file, for `bake` and for `compose build`.

use super::definition::Attributes;
use super::target::{Target, field, malformed};
use crate::error::BuildError;
use crate::host::batch::Job;
use crate::request::attestation;
use compose::Project;
use compose::model::{Build, FileReference};
use serde_json::json;
use std::collections::BTreeMap;

/// Returns the build of the service `name`. Other jobs have the names of their services.
pub fn job(project: &Project, name: &str, section: &Build) -> Result<Job, BuildError> {
    Target::parse(attributes(project, section, str::to_owned)?.into())?.job(name)
}

/// Returns a section as a target, without its `x-bake`. `target_name` names a service's target.
pub(super) fn attributes(
    project: &Project,
    section: &Build,
    target_name: fn(&str) -> String,
) -> Result<Attributes, BuildError> {
    let Build {
        context,
        dockerfile,
        dockerfile_inline,
        entitlements,
        args,
        provenance,
        sbom,
        ssh,
        labels,
        cache_from,
        cache_to,
        no_cache,
        no_cache_filter,
        additional_contexts,
        pull,
        extra_hosts,
        isolation: _,
        network,
        target,
        secrets,
        shm_size,
        tags,
        ulimits,
        platforms,
        privileged,
        extensions: _,
        origin: _,
    } = section;
    let location = |text: &String| match text.strip_prefix("service:") {
        Some(service) => format!("target:{}", target_name(service)),
        None => text.clone(),
    };
    let mut hosts: BTreeMap<&str, String> = BTreeMap::new();
    for (name, address) in extra_hosts.iter().filter_map(|entry| entry.split_once(['=', ':'])) {
        hosts.entry(name).and_modify(|all| *all = format!("{all},{address}")).or_insert_with(|| address.to_owned());
    }
    let insecure = privileged.then_some("security.insecure");
    let all = json!({
        "context": context, "dockerfile": dockerfile, "dockerfile-inline": dockerfile_inline, "target": target,
        "contexts": additional_contexts.iter().map(|(name, text)| (name, location(text))).collect::<BTreeMap<_, _>>(),
        "args": args, "labels": labels, "platforms": platforms, "pull": pull, "no-cache": no_cache,
        "tags": tags,
        "no-cache-filter": no_cache_filter,
        "cache-from": cache_from, "cache-to": cache_to, "network": network, "extra-hosts": hosts, "ssh": ssh,
        "secret": secrets.iter().map(|file| secret(project, file)).collect::<Result<Vec<_>, _>>()?,
        "entitlements": entitlements.iter().map(String::as_str).chain(insecure).collect::<Vec<_>>(),
        "attest": attestation("provenance", provenance).into_iter().chain(attestation("sbom", sbom)).collect::<Vec<_>>(),
        "shm-size": Some(shm_size.or_zero()).filter(|bytes| *bytes > 0).map(|bytes| bytes.to_string()),
        "ulimits": ulimits.iter().map(|(name, limit)| limit.flag(name)).collect::<Vec<_>>(),
    });
    let mut all: Attributes = serde_json::from_value(all).map_err(malformed)?;
    all.retain(|_, value| ![json!(null), json!(false), json!(""), json!([]), json!({})].contains(value));
    Ok(all)
}

/// Returns a build secret as a value of `--secret`. Its `target` is the id in the Dockerfile.
fn secret(project: &Project, file: &FileReference) -> Result<String, BuildError> {
    let id = field("id", if file.target.is_empty() { &file.source } else { &file.target });
    match project.secrets.get(&file.source) {
        Some(source) if !source.file.is_empty() => Ok(format!("{id},{}", field("src", &source.file))),
        Some(source) if !source.environment.is_empty() => Ok(format!("{id},{}", field("env", &source.environment))),
        None => Err(BuildError::invalid(format!("the secret {} is not defined", file.source))),
        Some(_) => Err(BuildError::invalid(format!("the secret {} needs `file` or `environment`", file.source))),
    }
}
