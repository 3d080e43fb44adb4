//! `/nodes`.

use super::filters::Filters;
use crate::context::Context;
use crate::document::node::{node, role, version};
use crate::error::ApiError;
use crate::mesh_node::{check_version, connect, find_node, members, refuse};
use crate::request::Request;
use crate::response::Response;
use client::request::Evict;
use client::view::{NodePatch, NodeView};
use hyper::StatusCode;
use serde::Deserialize;
use service::{Availability, NodeLiveness};
use std::collections::BTreeMap;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeSpec {
    name: String,
    labels: BTreeMap<String, String>,
    role: String,
    availability: String,
}

pub(super) fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let mut views = members(&connect(context)?)?;
    let filters = Filters::of(request, &["id", "name", "label", "node.label", "role", "membership"])?;
    filters.check("role", &["manager", "worker"])?;
    filters.check("membership", &["accepted", "pending"])?;
    views.retain(|view| {
        filters.id_and_name(&view.id, &view.name)
            && filters.labels("label", &view.labels)
            && filters.labels("node.label", &view.labels)
            && filters.any("role", |wanted| wanted == role(view).as_ref())
            && filters.any("membership", |wanted| wanted == "accepted")
    });
    Ok(Response::json(&views.iter().map(node).collect::<Vec<_>>()))
}

pub(super) fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    Ok(Response::json(&node(&find_node(&connect(context)?, request.name())?)))
}

pub(super) fn update(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let spec: NodeSpec = request.json()?;
    let view = find_node(&client, request.name())?;
    check_version(request, "node", version(&view))?;
    let patch = patch(spec, &view)?;
    if patch != NodePatch::default() {
        client.call(&client::request::NodePatch { node: view.id.to_string(), body: patch })?;
    }
    Ok(Response::empty(StatusCode::OK))
}

/// Returns the changes that give the node `view` the settings of `spec`.
fn patch(spec: NodeSpec, view: &NodeView) -> Result<NodePatch, ApiError> {
    let NodeSpec { name, mut labels, role: wanted_role, availability } = spec;
    refuse(&[
        (!name.is_empty() && name != view.name, "a node gets its name from \"shoal mesh up --name\""),
        (
            !wanted_role.eq_ignore_ascii_case(role(view).as_ref()),
            "the role of a node cannot change: the mesh has no leader, and a node gets its role from its join token",
        ),
    ])?;
    let all = [Availability::Active, Availability::Pause, Availability::Drain];
    let wanted = all.into_iter().find(|known| known.word().eq_ignore_ascii_case(&availability));
    let wanted = wanted.ok_or_else(|| ApiError::bad_request(format!("invalid Availability: {availability:?}")))?;
    let label_rm = view.labels.keys().filter(|key| !labels.contains_key(*key)).cloned().collect();
    labels.retain(|key, value| view.labels.get(key) != Some(value));
    let availability = Some(wanted).filter(|wanted| *wanted != view.availability);
    Ok(NodePatch { availability, volumes: None, label_add: labels, label_rm })
}

pub(super) fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view = find_node(&client, request.name())?;
    let is_up = matches!(view.liveness, NodeLiveness::Alive | NodeLiveness::Suspect);
    refuse(&[
        (view.is_self, "a node cannot remove itself: run \"shoal mesh leave\" on it"),
        (is_up && !request.flag("force"), &format!("node {} is not down and can't be removed", view.id)),
    ])?;
    client.call_with_handover(&Evict { node: view.id.to_string(), dry_run: false, confirm: request.flag("force") })?;
    Ok(Response::empty(StatusCode::OK))
}
