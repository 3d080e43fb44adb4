//! The endpoint through which a build reaches the builder of another member.

use super::reply::{Body, Problem};
use super::{Call, Context, exec, nodes};
use crate::images::builds;
use hyper::{Request, Response};
use std::sync::Arc;

/// Upgrades the request to a stream to the builder of the node in the path.
pub(super) async fn begin(
    context: &Arc<Context>,
    call: &Call,
    request: Request<()>,
) -> Result<Response<Body>, Problem> {
    let node = nodes::find(context, call.part("node")).await?;
    let peer = node.id.parse().ok().filter(|_| !node.reader && !node.is_self);
    let peer = peer.ok_or_else(|| Problem::bad_request(format!("{} is this node, or may only read", node.name)))?;
    let mesh = context.mesh.clone();
    let serve = move |stream| async move { builds::pass(stream, &mesh, peer).await };
    exec::upgrade(context, call, request, builds::UPGRADE, serve)
}
