//! Endpoints that describe the server and its host.

use crate::connection::{get, head};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use crate::{document, images, swarm};
use axum::Router;
use serde_json::{Value, json};

/// The release of docker that introduced [`Version::NEWEST`]. Clients compare the server's version
/// with docker's releases to decide which features to use.
pub(crate) const DOCKER_RELEASE: &str = "28.2.2";

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/_ping", get(ping))
        .route("/_ping", head(ping))
        .route("/version", get(version))
        .route("/info", get(info))
        .route("/system/df", get(disk_usage))
        .route("/plugins", get(plugins))
}

fn ping(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Ok(Response::bytes("text/plain; charset=utf-8", "OK")
        .header("Cache-Control", "no-cache, no-store, must-revalidate")
        .header("Pragma", "no-cache")
        .header("Swarm", swarm::ping_header(context)))
}

fn version(_: &Context, _: &mut Request) -> Result<Response, ApiError> {
    let own = env!("CARGO_PKG_VERSION");
    let kernel = document::info::kernel_version();
    let mut details = json!({
        "ApiVersion": Version::NEWEST.to_string(),
        "MinAPIVersion": Version::OLDEST.to_string(),
        "Os": "linux",
        "Arch": oci::Platform::host().architecture,
        "KernelVersion": kernel,
        "GitCommit": "",
        "GoVersion": "",
        "BuildTime": "",
    });
    let mut document = details.clone();
    details["Experimental"] = "false".into();
    document["Platform"] = json!({"Name": format!("shoal {own}")});
    document["Version"] = DOCKER_RELEASE.into();
    document["Components"] = json!([
        {"Name": "Engine", "Version": DOCKER_RELEASE, "Details": details},
        {"Name": "shoal", "Version": own, "Details": {}},
    ]);
    Ok(Response::json(&document))
}

fn info(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    let mut document = document::info::info(&context.engine)?;
    document["ServerVersion"] = DOCKER_RELEASE.into();
    document["Swarm"] = swarm::info(context);
    Ok(Response::json(&document))
}

fn disk_usage(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    const TYPES: [&str; 4] = ["image", "container", "volume", "build-cache"];
    let types = if request.version < Version::v1(42) { Vec::new() } else { request.queries("type") };
    if let Some(unknown) = types.iter().find(|given| !TYPES.contains(&given.as_str())) {
        return Err(ApiError::bad_request(format!("unknown object type: {unknown}")));
    }
    let is_wanted = |kind: &str| types.is_empty() || types.iter().any(|given| given == kind);
    let (containers, _) = context.engine.all()?;
    let mut document = json!({"LayersSize": 0, "Images": null, "Containers": null, "Volumes": null, "BuildCache": []});
    if is_wanted("image") {
        let (images, bytes) = images::disk_usage(context, &containers, request.version)?;
        document["Images"] = images;
        document["LayersSize"] = bytes.into();
    }
    if is_wanted("container") {
        document["Containers"] = containers.iter().map(|container| container_usage(context, container)).collect();
    }
    if is_wanted("volume") {
        document["Volumes"] = volume_usage(context)?;
    }
    if is_wanted("build-cache") {
        let (items, bytes) = images::build_cache_usage(context)?;
        document["BuildCache"] = items;
        if request.version < Version::v1(42) {
            document["BuilderSize"] = bytes.into();
        }
    }
    Ok(Response::json(&document))
}

fn container_usage(context: &Context, container: &engine::Container) -> Value {
    let mut document = document::container::summary(&context.engine, container);
    let (own, whole) = context.engine.sizes(container);
    document["Status"] = container.status_text(kernel::time::now()).into();
    document["SizeRw"] = own.into();
    document["SizeRootFs"] = whole.into();
    document
}

fn volume_usage(context: &Context) -> Result<Value, ApiError> {
    let volumes = context.engine.volumes();
    let usage = |volume: &engine::volume::Volume| -> Result<Value, ApiError> {
        let mut document = document::volume::inspect(&volumes, volume);
        document["UsageData"] = json!({"Size": volumes.size(volume), "RefCount": volumes.users(&volume.name)?.len()});
        Ok(document)
    };
    volumes.list()?.iter().filter(|volume| !builder::host::cache::is_mount(volume)).map(usage).collect()
}

/// shoal has no plugins, but dashboards ask for their list.
fn plugins(_: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Ok(Response::json(&json!([])))
}
