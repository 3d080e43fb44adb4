//! The exec endpoint. It runs a command in a service container on any node and carries the
//! command's input and output over an upgraded HTTP connection.

use super::reply::{Body, Problem, build};
use super::{Call, Context, keys};
use crate::instances::exec;
use crate::journal::{self, Subject};
use hyper::header::{CONNECTION, HeaderValue, UPGRADE as UPGRADE_HEADER};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use scheduler::core::Core;
use scheduler::exec::UPGRADE;
use std::sync::Arc;
use tokio::io::DuplexStream;

/// Size of the buffer between the client and the process, per direction.
const BETWEEN_BYTES: usize = 64 * 1024;

/// Upgrades the HTTP request to an exec stream. The stream is closed if the caller's API token
/// expires or is revoked. An upgraded TLS connection still counts towards the connection limits.
pub(super) async fn begin(
    context: &Arc<Context>,
    call: &Call,
    request: Request<()>,
) -> Result<Response<Body>, Problem> {
    let id = call.part("id").to_owned();
    let look = move |core: &Core, _| core.instances().find(|row| row.id == id).map(|row| row.node.clone());
    let node = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    let node = node.ok_or_else(|| Problem::not_found("there is no such instance; `shoal service ps` lists them"))?;
    journal::note("exec", Subject::Instance(call.part("id")), &format!("asked for by {}", call.actor.who));
    let (mesh, service) = (context.mesh.clone(), exec::Service::instances(&context.worker));
    // If the client disconnects, `exec::pass` terminates the command in the container, so no
    // cleanup is needed here.
    upgrade(context, call, request, UPGRADE, move |far| async move { exec::pass(far, &mesh, &service, &node).await })
}

/// Upgrades an HTTP request to a raw byte stream and passes the stream to `serve`. The stream is
/// closed when the caller's API token is no longer valid.
pub(super) fn upgrade<F>(
    context: &Arc<Context>,
    call: &Call,
    mut request: Request<()>,
    protocol: &'static str,
    serve: impl FnOnce(DuplexStream) -> F + Send + 'static,
) -> Result<Response<Body>, Problem>
where
    F: Future<Output = ()> + Send + 'static,
{
    let upgrade = request.extensions_mut().remove::<OnUpgrade>().ok_or_else(|| {
        Problem::bad_request(format!(
            "this endpoint requires the headers `Connection: upgrade` and `Upgrade: {protocol}`"
        ))
    })?;
    let (context, who) = (Arc::clone(context), call.actor.who.clone());
    let tasks = context.handle.tasks.clone();
    tasks.spawn("API stream", async move {
        let Ok(stream) = upgrade.await else { return };
        let mut stream = TokioIo::new(stream);
        let (mut near, far) = tokio::io::duplex(BETWEEN_BYTES);
        context.handle.tasks.spawn("API stream", serve(far));
        let revoked = async {
            keys::ended(&context, &who).await;
            // After `mesh leave`, no token can be checked. The node's exit ends the stream.
            if context.mesh.has_stopped() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut stream, &mut near) => {}
            () = revoked => {}
        }
        drop(request);
    });
    let mut response = build(101, "application/octet-stream", Vec::new());
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE_HEADER, HeaderValue::from_static(protocol));
    Ok(response)
}
