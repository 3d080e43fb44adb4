//! SLSA provenance 0.2, with the fields at the places where BuildKit puts them.
//!
//! It never has the value of a secret or of a proxy variable, or the credentials in a URL. Only
//! `mode=max` has the values of build arguments and labels, the steps and the Dockerfile.

use super::{purl, timestamp};
use crate::address::redact;
use crate::graph::{Graph, Op};
use crate::request::{Detail, Request, Source};
use base64::Engine as _;
use oci::{Digest, Platform};
use serde_json::{Map, Value, json};

/// The in-toto predicate type of the provenance.
pub const PREDICATE_TYPE: &str = "https://slsa.dev/provenance/v0.2";
/// Names the meaning of `invocation` and `buildConfig`.
const BUILD_TYPE: &str = "urn:shoal:build:v1";

/// The facts about a build that provenance records.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// The Dockerfile's name and content.
    pub file: &'a str,
    pub text: &'a str,
    /// The commit of a git context.
    pub commit: Option<&'a str>,
    /// The start of the build in seconds since 1970.
    pub started: i64,
}

/// One run of a build.
#[derive(Debug, Clone, Copy)]
pub struct Invocation<'a> {
    pub request: &'a Request,
    pub origin: Origin<'a>,
    /// A random id.
    pub id: &'a str,
    /// The end of the last step in seconds since 1970.
    pub finished: i64,
}

/// Returns the provenance of one platform's image.
#[must_use]
pub fn predicate(invocation: Invocation<'_>, graph: &Graph, detail: Detail) -> Value {
    let Invocation { request, origin, id, finished } = invocation;
    let entry_point = origin.file.rsplit('/').next().unwrap_or_default();
    let mut source = context(request, origin).unwrap_or_else(|| json!({}));
    source["entryPoint"] = entry_point.into();
    let ids = |ids: Vec<&String>| ids.into_iter().map(|id| json!({"id": id})).collect::<Vec<_>>();
    let mut predicate = json!({
        "builder": {"id": concat!("urn:shoal:", env!("CARGO_PKG_VERSION"))},
        "buildType": BUILD_TYPE,
        "materials": materials(request, origin, graph),
        "invocation": {
            "configSource": source,
            "parameters": {
                "frontend": "dockerfile.v0",
                "args": arguments(request, detail),
                "secrets": ids(request.run.secrets.keys().collect()),
                "ssh": ids(request.run.ssh.keys().collect()),
            },
            "environment": {"platform": Platform::base().to_string()},
        },
        "metadata": {
            "buildInvocationID": id,
            "buildStartedOn": timestamp(origin.started),
            "buildFinishedOn": timestamp(finished),
            // RUN may download anything, so the materials are never known to be complete.
            "completeness": {"parameters": detail == Detail::Max, "environment": true, "materials": false},
            "reproducible": false,
        },
    });
    if detail == Detail::Max {
        let steps = graph.nodes.iter().filter(|node| !node.instruction.is_empty()).map(
            |node| json!({"stage": node.stage, "line": node.location.line, "instruction": redact(&node.instruction)}),
        );
        let dockerfile = base64::engine::general_purpose::STANDARD.encode(redact(origin.text));
        predicate["buildConfig"] = json!({"steps": steps.collect::<Vec<_>>(), "dockerfile": dockerfile});
    }
    predicate
}

fn arguments(request: &Request, detail: Detail) -> Map<String, Value> {
    let mut all: Vec<(String, &str)> = request.target.iter().map(|name| ("target".to_owned(), name.as_str())).collect();
    if detail == Detail::Max {
        let args = request.args.iter().filter(|(name, _)| !name.to_lowercase().ends_with("_proxy"));
        all.extend(args.map(|(name, value)| (format!("build-arg:{name}"), value.as_str())));
        all.extend(request.labels.iter().map(|(name, value)| (format!("label:{name}"), value.as_str())));
    }
    all.into_iter().map(|(key, value)| (key, redact(value).into())).collect()
}

/// Describes a remote context.
fn context(request: &Request, origin: Origin<'_>) -> Option<Value> {
    let (Source::Git(url) | Source::Url(url)) = &request.context else { return None };
    Some(material(url, origin.commit.and_then(commit)))
}

fn materials(request: &Request, origin: Origin<'_>, graph: &Graph) -> Vec<Value> {
    let of_node = |op: &Op| match op {
        Op::Image(image) => {
            let uri =
                image.name.parse().map_or_else(|_| image.name.clone(), |name| purl::image(&name, &image.platform));
            Some(json!({"uri": uri, "digest": digest_set(&image.manifest)}))
        }
        Op::Http(http) => Some(material(&http.url, http.checksum.as_ref().map(digest_set))),
        Op::Git(git) => Some(material(&git.url, git.checksum.as_deref().and_then(commit))),
        Op::Context(Some(name)) => match request.named_contexts.get(name)? {
            Source::Git(url) | Source::Url(url) => Some(material(url, None)),
            _ => None,
        },
        Op::Scratch | Op::Context(None) | Op::Run(_) | Op::Copy(_) | Op::Workdir(_) => None,
    };
    let mut all: Vec<_> = graph.nodes.iter().filter_map(|node| of_node(&node.op)).collect();
    all.extend(context(request, origin));
    all.sort_by_cached_key(Value::to_string);
    all.dedup();
    all
}

/// Leaves out the query, which holds the signature of a signed URL.
fn material(url: &str, digest: Option<Value>) -> Value {
    let (address, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
    let mut material = json!({"uri": redact(address.split('?').next().unwrap_or_default()) + fragment});
    if let Some(digest) = digest {
        material["digest"] = digest;
    }
    material
}

fn commit(hex: &str) -> Option<Value> {
    match hex.len() {
        40 => Some(json!({"sha1": hex})),
        64 => Some(json!({"sha256": hex})),
        _ => None,
    }
}

/// Returns a digest in the form of in-toto: `{"sha256": HEX}`.
#[must_use]
pub fn digest_set(digest: &Digest) -> Value {
    json!({digest.algorithm().name(): digest.hex()})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_their_credentials() {
        assert_eq!(material("https://t@h/a.git?sig=1#main", None), json!({"uri": "https://xxxxx@h/a.git#main"}));
    }
}
