//! Endpoints for networks.

mod create;

use crate::connection::{delete, get, post};
use crate::containers;
use crate::context::Context;
use crate::document::container::types;
use crate::document::network::{Entry, is_predefined};
use crate::error::ApiError;
use crate::mesh_node::client;
use crate::overlays;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use axum::Router;
use engine::filter::ListFilter;
use engine::host::objects::prune_filter;
use engine::{Container, EngineError};
use hyper::StatusCode;
use network::{Driver, Error, Mode};
use serde::Deserialize;
use serde_json::{Value, json};

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/networks", get(list))
        .route("/networks/", get(list))
        .route("/networks/{name}", get(inspect))
        .route("/networks/create", post(create))
        .route("/networks/prune", post(prune))
        .route("/networks/{name}/connect", post(connect))
        .route("/networks/{name}/disconnect", post(disconnect))
        .route("/networks/{name}", delete(remove))
}

fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let filter = ListFilter::networks(&request.filters()?)?;
    let entries = Entry::list(&context.engine, &filter)?;
    // Before version 1.28, the list includes each network's containers.
    let detailed = request.version < Version::v1(28);
    let document = |entry: &Entry| if detailed { entry.inspect(&context.engine) } else { Ok(entry.summary()) };
    Ok(Response::json(&entries.iter().map(document).collect::<Result<Vec<Value>, _>>()?))
}

fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let entry = Entry::find(&context.engine, request.name())?;
    let is_in_scope = match request.query("scope") {
        None => true,
        // Docker's client looks up the networks of a service in the scope `swarm`. A service of the
        // mesh may also join local networks, so that scope includes them while a node runs.
        Some("swarm") => entry.is_overlay() || client(context).connect().is_ok(),
        Some(scope) => scope == entry.scope(),
    };
    if !is_in_scope {
        return Err(Error::NotFound { name: request.name().to_owned() }.into());
    }
    Ok(Response::json(&entry.inspect(&context.engine)?))
}

fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let wanted = request.json::<create::Body>()?.translate()?;
    let (id, warnings) = match wanted.driver {
        Driver::Overlay => overlays::create(context, &wanted).map(|view| (view.network.id, view.warnings))?,
        Driver::Bridge | Driver::Macvlan => (context.engine.create_network(&wanted)?.id, Vec::new()),
    };
    Ok(Response::json(&json!({"Id": id, "Warning": warnings.join("; ")})).status(StatusCode::CREATED))
}

fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let entry = Entry::find(&context.engine, request.name())?;
    if entry.is_overlay() {
        overlays::remove(context, entry.name)?;
        return Ok(Response::no_content());
    }
    let Entry { id, name, .. } = entry;
    if is_predefined(&name) {
        return Err(Error::Predefined { name }.into());
    }
    match context.engine.remove_network(&id) {
        Ok(_) => Ok(Response::no_content()),
        Err(Error::InUse { containers, .. }) => Err(ApiError::forbidden(format!(
            "error while removing network: network {name} has active endpoints ({containers})"
        ))),
        Err(error) => Err(error.into()),
    }
}

fn prune(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let filter = prune_filter(&request.filters()?)?;
    let mut names = context.engine.prune_networks(&filter)?;
    overlays::prune(&context.engine, &filter, &mut names)?;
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
    overlays::check_attachable(&context.engine, &network.name)?;
    let mut endpoint = containers::endpoint(endpoint_config)?;
    if request.version < Version::v1(44) {
        // In older versions the MAC address only reports state, and clients send stale values.
        endpoint.mac = None;
    }
    match context.engine.network_connect(&network.name, container.id(), &endpoint) {
        Ok(_warnings) => Ok(Response::empty(StatusCode::OK)),
        // Clients recognize docker's wording for a container that is connected already.
        Err(EngineError::State { .. }) if is_on(&container, &network) => {
            let container = container.name();
            let network = network.name;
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
        Ok(_warnings) => Ok(Response::empty(StatusCode::OK)),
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
