//! `/services`, except for logs.

use super::filters::Filters;
use super::merge;
use super::spec::Translator;
use crate::context::Context;
use crate::document::catalog::Catalog;
use crate::document::network::built_in_id;
use crate::document::service::service;
use crate::document::spelling;
use crate::error::ApiError;
use crate::json;
use crate::mesh_node::{check_version, connect, find_service, out_of_sequence};
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use base64::Engine as _;
use client::request::{ServiceCreate, ServiceList, ServiceRemove, ServiceRollback, ServiceUpdate};
use client::view::ServiceView;
use client::{Client, ClientError};
use hyper::StatusCode;
use kernel::random;
use serde_json::{Value, json};
use service::{FileKind, PortMode, ServiceRow, ServiceSpec};

/// Fetches the ids of everything that a service can refer to.
pub(super) fn catalog(context: &Context, client: &Client) -> Result<Catalog, ApiError> {
    let local_networks = context.engine.networks().list()?.into_iter().map(|network| (network.name, network.id));
    let local_networks = local_networks.chain(["host", "none"].map(|name| (name.to_owned(), built_in_id(name))));
    let overlays = context.engine.networks().overlays();
    let mut catalog = Catalog { overlays, local_networks: local_networks.collect(), ..Catalog::default() };
    for kind in FileKind::ALL {
        catalog.files.extend(client.list_files(kind)?.into_iter().map(|view| ((kind, view.name), view.id)));
    }
    Ok(catalog)
}

/// Returns a service's document without the members that docker would omit.
fn document(view: &ServiceView, catalog: &Catalog, with_status: bool) -> Value {
    let mut document = service(view, catalog);
    let ServiceRow { spec, previous, .. } = &view.service;
    document["Spec"] = spelling::spec(spec, catalog);
    document["PreviousSpec"] = previous.as_deref().map(|previous| spelling::spec(previous, catalog)).into();
    document["Endpoint"]["Spec"] = document["Spec"].get("EndpointSpec").cloned().unwrap_or_else(|| json!({}));
    if let Value::Object(members) = &mut document {
        members.retain(|name, value| !value.is_null() && (with_status || name != "ServiceStatus"));
    }
    document
}

pub(super) fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let filters = Filters::of(request, &["id", "name", "label", "mode", "runtime"])?;
    let mut views = client.call(&ServiceList)?;
    views.retain(|ServiceView { service: row, .. }| {
        filters.id_and_name(&row.id, &row.spec.name)
            && filters.labels("label", &row.spec.labels)
            && filters.any("mode", |mode| mode == row.spec.mode.name())
            && filters.any("runtime", |runtime| runtime == "container")
    });
    let catalog = catalog(context, &client)?;
    let with_status = request.flag("status");
    Ok(Response::json(&views.iter().map(|view| document(view, &catalog, with_status)).collect::<Vec<_>>()))
}

pub(super) fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view = find_service(&client, request.name())?;
    let catalog = catalog(context, &client)?;
    let mut document = document(&view, &catalog, false);
    if request.flag("insertDefaults") {
        spelling::insert_defaults(&mut document["Spec"], &view.service.spec, &catalog);
    }
    Ok(Response::json(&document))
}

pub(super) fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let given: Value = request.json()?;
    let catalog = catalog(context, &client)?;
    let mut translator = Translator::new(&catalog);
    let mut spec = translator.service(json::decode(given.clone())?)?;
    if spec.name.is_empty() {
        // The mesh would take the part before an underscore for the name of a stack.
        spec.name = engine::container::name::generate(random::bytes()).replace('_', "-");
    }
    let view = store(spec, &given, &catalog, &|body, dry_run| {
        client.call(&ServiceCreate { dry_run, resolve: Some(pins_image(request)), body })
    })?;
    let warnings = warnings(request, translator.warnings, &view);
    Ok(Response::json(&json!({"ID": view.service.id, "Warnings": warnings})).status(StatusCode::CREATED))
}

pub(super) fn update(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let given: Value = request.json()?;
    let stored = find_service(&client, request.name())?.service;
    check_version(request, "service", stored.generation)?;
    let warnings = match request.query("rollback") {
        None | Some("none") => {
            let catalog = catalog(context, &client)?;
            let mut translator = Translator::new(&catalog);
            let spec = merge::updated(&stored.spec, translator.service(json::decode(given.clone())?)?, &catalog)?;
            translator.warnings.extend(merge::mesh_warning(&stored.spec, &spec));
            let answer = store(spec, &given, &catalog, &|body, dry_run| {
                let resolve = Some(pins_image(request));
                let generation = Some(stored.generation);
                client.call(&ServiceUpdate { name: stored.id.clone(), generation, dry_run, resolve, body })
            });
            warnings(request, translator.warnings, &answer.map_err(|error| update_error(&client, &stored, error))?)
        }
        Some("previous") => roll_back(&client, &stored)?.warnings,
        Some(other) => return Err(ApiError::bad_request(format!("unrecognized rollback option {other}"))),
    };
    Ok(Response::json(&json!({"Warnings": warnings})))
}

/// Passes `spec` to `send`, with the spelling that it has in `given`. The second argument of `send`
/// is true for a dry run.
fn store(
    mut spec: ServiceSpec,
    given: &Value,
    catalog: &Catalog,
    send: &dyn Fn(ServiceSpec, bool) -> Result<ServiceView, ClientError>,
) -> Result<ServiceView, ClientError> {
    // The spelling refers to stored values, so the node must choose the ports first.
    if spec.ports.iter().any(|port| port.mode == PortMode::Ingress && port.published == 0) {
        spec.ports = send(spec.clone(), true)?.service.spec.ports;
    }
    spec.docker_spelling = spelling::record(&spec, given, catalog);
    send(spec, false)
}

/// Converts the error of an update. The node reports both a concurrent change and a taken port with
/// status 409, so this looks at the service again to tell them apart.
fn update_error(client: &Client, stored: &ServiceRow, error: ClientError) -> ApiError {
    let has_changed = || find_service(client, &stored.id).is_ok_and(|now| now.service.generation != stored.generation);
    match error {
        ClientError::Refused { status: 409, .. } if has_changed() => out_of_sequence(),
        other => other.into(),
    }
}

fn roll_back(client: &Client, stored: &ServiceRow) -> Result<ServiceView, ApiError> {
    if stored.previous.is_none() {
        return Err(ApiError::bad_request(format!("service {} does not have a previous spec", stored.id)));
    }
    let answer = client.call(&ServiceRollback { name: stored.id.clone(), revision: None, dry_run: false });
    answer.map_err(|error| update_error(client, stored, error))
}

/// Returns true if the node must pin the image to its digest. From API version 1.30 on, the client
/// pins the image if the user wants that.
fn pins_image(request: &Request) -> bool {
    request.version < Version::v1(30)
}

/// Adds the node's warnings to those of the translation, and one if the request has a login.
fn warnings(request: &Request, mut warnings: Vec<String>, view: &ServiceView) -> Vec<String> {
    if request.header("x-registry-auth").is_some_and(has_login) {
        warnings.push("the registry login is not passed on: run \"shoal login\" on the nodes".to_owned());
    }
    warnings.extend(view.warnings.iter().cloned());
    warnings
}

/// Returns true if the header `X-Registry-Auth` holds a password or a token. Clients also send it
/// with empty fields.
fn has_login(header: &str) -> bool {
    let bytes = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(header.trim_end_matches('='));
    let login: Value = serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default();
    let is_set = |field: &&str| login[field].as_str().is_some_and(|text| !text.is_empty());
    ["password", "auth", "identitytoken", "registrytoken"].iter().any(is_set)
}

pub(super) fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view = find_service(&client, request.name())?;
    client.call(&ServiceRemove { name: view.service.id })?;
    Ok(Response::empty(StatusCode::OK))
}
