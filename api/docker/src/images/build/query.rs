//! Translates the query parameters of `POST /build`.

use crate::document::container::types::Ulimit;
use crate::error::ApiError;
use crate::request::Request;
use builder::BuildError;
use builder::address::GitAddress;
use builder::request::{DockerfileSource, Source};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use text::error::chain;

/// The parameters that shoal cannot honour, each with the values that ask for nothing. Clients send
/// most of them with every request.
const REFUSED: [(&str, &[&str]); 6] = [
    ("cgroupparent", &[]),
    ("isolation", &["default"]),
    ("outputs", &["null", "[]"]),
    ("securityopt", &[]),
    ("squash", &["0", "false", "False"]),
    ("version", &["1", "2"]),
];
/// The parameters that limit each step, with their names in `--resource`.
const RESOURCES: [(&str, &str); 7] = [
    ("cpuperiod", "cpu-period"),
    ("cpuquota", "cpu-quota"),
    ("cpusetcpus", "cpuset-cpus"),
    ("cpusetmems", "cpuset-mems"),
    ("cpushares", "cpu-shares"),
    ("memory", "memory"),
    ("memswap", "memory-swap"),
];

/// Returns the build that the parameters describe. `rm` and `forcerm` have nothing to act on,
/// because a build leaves no containers.
pub(super) fn parse(request: &Request) -> Result<builder::Request, ApiError> {
    for (key, neutral) in REFUSED {
        if let Some(value) = request.query(key).filter(|value| !neutral.contains(value)) {
            return Err(ApiError::not_implemented(format!("the build parameter {key}={value} is not supported")));
        }
    }
    let args: BTreeMap<String, Option<String>> = json(request, "buildargs")?;
    let mut wanted = builder::Request {
        context: request.query("remote").map_or(Ok(Source::Stdin), remote)?,
        // Clients send the default name although the context may have `dockerfile`.
        dockerfile: match request.query("dockerfile") {
            None | Some("Dockerfile") => DockerfileSource::Default,
            Some(path) => DockerfileSource::Path(path.into()),
        },
        args: args.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
        labels: json(request, "labels")?,
        target: request.query("target").map(str::to_owned),
        no_cache: request.flag("nocache"),
        pull: request.flag("pull"),
        ..builder::Request::default()
    };
    wanted.run.has_writable_hosts = request.query("version") != Some("2");
    wanted.run.shm_size = request.number("shmsize")?.filter(|bytes| *bytes > 0);
    for Ulimit { name, soft, hard } in json::<Vec<Ulimit>>(request, "ulimits")? {
        let limit = format!("{name}={soft}:{hard}").parse();
        wanted.run.ulimits.push(limit.map_err(|error| ApiError::bad_request(format!("invalid ulimits: {error}")))?);
    }
    let caches = json::<Vec<String>>(request, "cachefrom")?;
    // Only names of images, because the other forms of `--cache-from` name paths of this host.
    if let Some(cache) = caches.iter().find(|cache| cache.contains('=')) {
        return Err(ApiError::bad_request(format!("invalid cachefrom: {cache:?} is not the name of an image")));
    }
    add_texts(&mut wanted, request, &caches).map_err(|error| ApiError::bad_request(chain(&error)))?;
    Ok(wanted)
}

fn add_texts(wanted: &mut builder::Request, request: &Request, caches: &[String]) -> Result<(), BuildError> {
    let all = |key| request.queries(key).into_iter().filter(|text| !text.is_empty());
    all("t").try_for_each(|tag| wanted.add_tag(&tag))?;
    all("extrahosts").try_for_each(|host| wanted.add_host(&host))?;
    all("platform").try_for_each(|platform| wanted.add_platforms(&platform))?;
    for (key, name) in RESOURCES {
        all(key).try_for_each(|value| wanted.set_resource(&format!("{name}={value}")))?;
    }
    caches.iter().try_for_each(|cache| wanted.add_cache_from(cache))?;
    wanted.set_network(request.query("networkmode").unwrap_or_default())
}

/// Parses `remote`. It never names a file of this host, and never uses this host's ssh agent.
fn remote(text: &str) -> Result<Source, ApiError> {
    match Source::parse(text) {
        Source::Git(address) if GitAddress::parse(&address).is_ok_and(|address| address.uses_ssh()) => {
            Err(ApiError::not_implemented("a remote context over ssh is not supported: use https, or shoal build"))
        }
        source @ (Source::Git(_) | Source::Url(_)) => Ok(source),
        _ if matches!(text, "client-session" | "upload-request") => Err(ApiError::not_implemented(
            "BuildKit's sessions are not supported: set DOCKER_BUILDKIT=0, or use shoal's buildx plugin",
        )),
        _ => Err(ApiError::bad_request("remote must be the address of a git repository, an archive or a Dockerfile")),
    }
}

/// Reads a parameter that holds JSON. An absent parameter and `null` give the default.
fn json<T: DeserializeOwned + Default>(request: &Request, key: &str) -> Result<T, ApiError> {
    let value: Option<T> = serde_json::from_str(request.query(key).unwrap_or("null"))
        .map_err(|error| ApiError::bad_request(format!("invalid {key}: {error}")))?;
    Ok(value.unwrap_or_default())
}
