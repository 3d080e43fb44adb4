//! Endpoints for networks.

mod create;

use crate::connection::{delete, get, post};
use crate::containers;
use crate::context::Context;
use crate::document::catalog::Overlay;
use crate::document::container::types;
use crate::document::network::{Entry, is_predefined};
use crate::error::ApiError;
use crate::overlays;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use axum::Router;
use create::Wanted;
use engine::filter::ListFilter;
use engine::host::objects::prune_filter;
use engine::{Container, EngineError};
use hyper::StatusCode;
use network::{Error, Mode};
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
    let mut entries = Entry::list(&context.engine, &filter)?;
    let overlays = overlays::list(context);
    // The mesh's bridge on this host is listed as an overlay network.
    entries.retain(|entry| !overlays.iter().any(|overlay| overlay.id == entry.id));
    // Before version 1.28, the list includes each network's containers.
    let detailed = request.version < Version::v1(28);
    let document = |entry: &Entry| if detailed { entry.inspect(&context.engine) } else { Ok(entry.summary()) };
    let mut documents = entries.iter().map(document).collect::<Result<Vec<Value>, _>>()?;
    documents.extend(overlays::filtered(context, overlays, &filter)?.iter().map(Overlay::document));
    Ok(Response::json(&documents))
}

fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let scope = request.query("scope");
    let overlays = if scope == Some("local") { Vec::new() } else { overlays::list(context) };
    // Docker's client looks up the networks of a service in the scope `swarm`. A service of the
    // mesh may also join local networks, so that scope includes them while a node runs.
    if scope.is_some_and(|scope| scope != "local" && (scope != "swarm" || overlays.is_empty())) {
        return Err(Error::NotFound { name: request.name().to_owned() }.into());
    }
    let local = |name| Entry::find(&context.engine, name)?.inspect(&context.engine);
    let Some(overlay) = overlays::select(context, overlays, request.name()) else {
        return Ok(Response::json(&local(request.name())?));
    };
    let mut document = overlay.document();
    // Every container on the mesh's bridge is on every overlay network.
    if let Ok(mut bridge) = local(container::overlay::NETWORK) {
        document["Containers"] = bridge["Containers"].take();
    }
    Ok(Response::json(&document))
}

fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let (id, warning) = match request.json::<create::Body>()?.translate()? {
        Wanted::Overlay(wanted) => (overlays::create(context, wanted)?, overlays::WARNING),
        Wanted::Local(wanted) if overlays::list(context).iter().any(|overlay| overlay.name == wanted.name) => {
            return Err(overlays::name_conflict(&wanted.name));
        }
        Wanted::Local(wanted) => (context.engine.create_network(&wanted)?.id, ""),
    };
    Ok(Response::json(&json!({"Id": id, "Warning": warning})).status(StatusCode::CREATED))
}

fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if let Some(overlay) = overlays::find(context, request.name()) {
        overlays::remove(context, &overlay)?;
        return Ok(Response::no_content());
    }
    let Entry { id, name, .. } = Entry::find(&context.engine, request.name())?;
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
    let names = [context.engine.prune_networks(&filter)?, overlays::prune(context, &filter)].concat();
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
    let network = Entry::find(&context.engine, &overlays::local_name(context, request.name())?)?;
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
    let network = Entry::find(&context.engine, &overlays::local_name(context, request.name())?)?;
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
