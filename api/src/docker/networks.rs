//! Endpoints for networks.

mod create;

use super::containers;
use super::context::Context;
use super::document::container::types;
use super::document::network::{Entry, is_predefined};
use super::error::ApiError;
use super::request::Request;
use super::response::Response;
use super::router::Route;
use super::version::Version;
use engine::filter::ListFilter;
use engine::host::objects::prune_filter;
use engine::network::{Error, Mode};
use engine::{Container, EngineError};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) const ROUTES: &[Route] = &[
    Route::get("/networks", list),
    Route::get("/networks/", list),
    Route::get("/networks/{name}", inspect),
    Route::post("/networks/create", create),
    Route::post("/networks/prune", prune),
    Route::post("/networks/{name}/connect", connect),
    Route::post("/networks/{name}/disconnect", disconnect),
    Route::delete("/networks/{name}", remove),
];

fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let entries = Entry::list(&context.engine, &ListFilter::networks(&request.filters()?)?)?;
    // Before version 1.28, the list includes each network's containers.
    let detailed = request.version < Version::v1(28);
    let document = |entry: &Entry| if detailed { entry.inspect(&context.engine) } else { Ok(entry.summary()) };
    Ok(Response::json(&entries.iter().map(document).collect::<Result<Vec<Value>, _>>()?))
}

fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if request.query("scope").is_some_and(|scope| scope != "local") {
        return Err(Error::NotFound { name: request.name().to_owned() }.into());
    }
    Ok(Response::json(&Entry::find(&context.engine, request.name())?.inspect(&context.engine)?))
}

fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let network = context.engine.create_network(&request.json::<create::Body>()?.translate()?)?;
    Ok(Response::json(&json!({"Id": network.id, "Warning": ""})).status(StatusCode::CREATED))
}

fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let Entry { id, name, .. } = Entry::find(&context.engine, request.name())?;
    if is_predefined(&name) {
        return Err(Error::Predefined { name }.into());
    }
    match context.engine.remove_network(&id) {
        Ok(_) => Ok(Response::no_content()),
        Err(Error::InUse { .. }) => Err(ApiError::forbidden(format!(
            "error while removing network: network {name} id {id} has active endpoints"
        ))),
        Err(error) => Err(error.into()),
    }
}

fn prune(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let names = context.engine.prune_networks(&prune_filter(&request.filters()?)?)?;
    Ok(Response::json(&json!({"NetworksDeleted": names})))
}

/// The body of `POST /networks/{name}/connect`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Connect {
    container: String,
    endpoint_config: types::Endpoint,
}

fn connect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let Connect { container, endpoint_config } = request.json()?;
    let container = context.engine.find(&container)?;
    let network = Entry::find(&context.engine, request.name())?;
    if endpoint_config.gw_priority != 0 {
        return Err(ApiError::bad_request("GwPriority is supported only when a container is created"));
    }
    let links: Vec<String> = endpoint_config.links.iter().flatten().map(|text| containers::link(text)).collect();
    let mut endpoint = containers::endpoint(endpoint_config)?;
    if request.version < Version::v1(44) {
        // In older versions the MAC address only reports state, and clients send stale values.
        endpoint.mac = None;
    }
    if !links.is_empty() && container.state.status.is_active() {
        return Err(ApiError::bad_request("links cannot be added to a running container: use aliases"));
    }
    match context.engine.network_connect(&network.name, container.id(), &endpoint) {
        Ok(_warnings) => {
            context.engine.add_links(container.id(), &links)?;
            Ok(Response::empty(StatusCode::OK))
        }
        // Clients recognize docker's wording for a container that is connected already.
        Err(EngineError::State { .. }) if is_on(&container, &network) => {
            let (container, network) = (container.name(), network.name);
            Err(ApiError::forbidden(format!("endpoint with name {container} already exists in network {network}")))
        }
        Err(error) => Err(error.into()),
    }
}

/// The body of `POST /networks/{name}/disconnect`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Disconnect {
    container: String,
    force: bool,
}

fn disconnect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let Disconnect { container, force } = request.json()?;
    let container = context.engine.find(&container)?;
    let network = Entry::find(&context.engine, request.name())?;
    if network.name == "host" {
        return Err(ApiError::bad_request(
            "container cannot be disconnected from host network or connected to host network",
        ));
    }
    match context.engine.network_disconnect(&network.name, container.id(), force) {
        Ok(()) => Ok(Response::empty(StatusCode::OK)),
        Err(EngineError::State { .. }) if !is_on(&container, &network) => {
            let message = format!("container {} is not connected to network {}", container.id(), network.name);
            Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns true if the container is configured to join the network.
fn is_on(container: &Container, network: &Entry) -> bool {
    matches!(Mode::parse(&container.record.config.networks), Ok(Mode::Networks(names)) if names.contains(&network.name))
}
