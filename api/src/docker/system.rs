//! Endpoints that describe the server and its host.

use super::context::Context;
use super::error::ApiError;
use super::request::Request;
use super::response::Response;
use super::router::Route;
use super::version::Version;
use serde_json::json;

/// The release of docker that introduced [`Version::NEWEST`]. Clients compare the server's version
/// with docker's releases to decide which features to use.
pub(super) const DOCKER_RELEASE: &str = "28.2.2";

pub(super) const ROUTES: &[Route] =
    &[Route::get("/_ping", ping), Route::head("/_ping", ping), Route::get("/version", version)];

fn ping(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Ok(Response::bytes("text/plain; charset=utf-8", "OK")
        .header("Cache-Control", "no-cache, no-store, must-revalidate")
        .header("Pragma", "no-cache")
        .header("Swarm", super::swarm::ping_header(context)))
}

fn version(_: &Context, _: &mut Request) -> Result<Response, ApiError> {
    let own = env!("CARGO_PKG_VERSION");
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let details = json!({
        "ApiVersion": Version::NEWEST.to_string(),
        "MinAPIVersion": Version::OLDEST.to_string(),
        "Os": "linux",
        "Arch": oci::Platform::host().architecture,
        "KernelVersion": kernel.trim(),
        "GitCommit": "",
        "GoVersion": "",
        "BuildTime": "",
    });
    let mut document = details.clone();
    document["Platform"] = json!({"Name": format!("shoal {own}")});
    document["Version"] = DOCKER_RELEASE.into();
    document["Components"] = json!([
        {"Name": "Engine", "Version": DOCKER_RELEASE, "Details": details},
        {"Name": "shoal", "Version": own, "Details": {}},
    ]);
    Ok(Response::json(&document))
}
