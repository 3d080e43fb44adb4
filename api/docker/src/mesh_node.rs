//! Requests to the local mesh node, and docker's wording for their errors.

use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use client::request::{NodeGet, NodeList, ServiceGet};
use client::view::{FileView, NodeView, ServiceView};
use client::{Client, ClientError};
use hyper::StatusCode;
use service::{FileKind, NodeLiveness};
use std::time::Duration;

/// The longest wait for the node in endpoints that also work without it, such as `/info`.
pub(crate) const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a client for the node that runs on this host.
pub(crate) fn client(context: &Context) -> Client {
    Client::local(&context.engine.roots().run)
}

/// Returns a client for the node, or fails with status 503 if none runs. Handlers call this before
/// they check their input, so that the missing node is reported first.
pub(crate) fn connect(context: &Context) -> Result<Client, ApiError> {
    let client = client(context);
    client.connect()?;
    Ok(client)
}

pub(crate) fn find_service(client: &Client, name: &str) -> Result<ServiceView, ApiError> {
    client.call(&ServiceGet { name: name.to_owned() }).map_err(|error| lookup_error(error, "service", name))
}

pub(crate) fn find_node(client: &Client, name: &str) -> Result<NodeView, ApiError> {
    client.call(&NodeGet { node: name.to_owned() }).map_err(|error| lookup_error(error, "node", name))
}

pub(crate) fn find_file(client: &Client, kind: FileKind, name: &str) -> Result<FileView, ApiError> {
    client.get_file(kind, name).map_err(|error| lookup_error(error, &kind.to_string(), name))
}

/// Converts the error for a name, an id or a prefix of an id that matches no object, or several.
fn lookup_error(error: ClientError, kind: &str, name: &str) -> ApiError {
    match error {
        ClientError::Refused { status: 404, .. } => ApiError::not_found(format!("{kind} {name} not found")),
        ClientError::Refused { status: 409, detail } => ApiError::bad_request(detail),
        other => other.into(),
    }
}

/// Lists the nodes, except those that have left or were evicted. Docker forgets a removed node.
pub(crate) fn members(client: &Client) -> Result<Vec<NodeView>, ClientError> {
    let mut views = client.call(&NodeList)?;
    views.retain(|view| view.liveness != NodeLiveness::Left);
    Ok(views)
}

/// Checks that the query parameter `version` of an update names the object's `current` version.
pub(crate) fn check_version(request: &Request, kind: &str, current: u64) -> Result<(), ApiError> {
    let text = request.query("version").unwrap_or_default();
    let given: u64 = text.parse().map_err(|_| ApiError::bad_request(format!("invalid {kind} version '{text}'")))?;
    if given == current { Ok(()) } else { Err(out_of_sequence()) }
}

/// Returns docker's error for an update of an object that has changed. Clients retry on its text.
pub(crate) fn out_of_sequence() -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "rpc error: code = Unknown desc = update out of sequence")
}

/// Fails with status 400 and the message of the first entry whose condition is true.
pub(crate) fn refuse(cases: &[(bool, &str)]) -> Result<(), ApiError> {
    cases.iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, message)| Err(ApiError::bad_request(*message)))
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Connect { .. } => Self::unavailable(format!(
                "This node is not a swarm manager. Use \"shoal mesh up\" to start or join a mesh and try again ({error})."
            )),
            ClientError::Refused { status: 422, detail } => Self::bad_request(detail),
            ClientError::Refused { status, detail } => {
                Self::new(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), detail)
            }
            ClientError::Io(_)
            | ClientError::Json(_)
            | ClientError::NotUpgraded
            | ClientError::Unfinished
            | ClientError::Unanswered { .. } => Self::internal(&error),
        }
    }
}
