//! The byte stream between a caller and a process, and the remote commands that use one.

use super::context::{Call, Context, Principal};
use super::tokens;
use client::{Problem, ProblemKind, request};
use futures::future::BoxFuture;
use std::ffi::OsString;
use std::sync::Arc;
use tokio::io::DuplexStream;

/// Size of the buffer between the caller and the process, per direction.
const BUFFER_BYTES: usize = 64 * 1024;

/// Maximum length of a command's name, such as `mesh token create`.
const NAME_BYTES_MAX: usize = 64;

/// An authorized and audited byte stream.
#[expect(missing_debug_implementations, reason = "it consists of futures")]
pub struct Connection {
    /// The caller's end. Dropping it ends the process at the other end.
    pub stream: DuplexStream,
    /// Serves the other end. Spawn it once the caller is ready.
    pub server: BoxFuture<'static, ()>,
    /// Resolves when the caller's token is no longer valid. The stream must then be dropped.
    pub revoked: BoxFuture<'static, ()>,
}

impl Connection {
    /// Returns a connection whose other end `serve` takes.
    pub fn new<F: Future<Output = ()> + Send + 'static>(serve: impl FnOnce(DuplexStream) -> F) -> Self {
        let (stream, far) = tokio::io::duplex(BUFFER_BYTES);
        Self { stream, server: Box::pin(serve(far)), revoked: Box::pin(std::future::pending()) }
    }

    /// Revokes the connection when the caller's token becomes invalid.
    pub fn while_valid(self, context: &Arc<Context>, call: Call) -> Self {
        let context = Arc::clone(context);
        let revoked = Box::pin(async move {
            call.ended(&context).await;
            // After `mesh leave`, no token can be checked. The node's exit ends the stream.
            if context.mesh.has_stopped() {
                std::future::pending::<()>().await;
            }
        });
        Self { revoked, ..self }
    }
}

fn is_command_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || b" -".contains(&byte))
}

impl Context {
    /// Starts this program with `arguments` and a command's name, and connects to its stdin and
    /// stdout. This serves `shoal --host https://NODE`.
    pub async fn command(
        self: &Arc<Self>,
        principal: &Principal,
        request: request::Command,
        arguments: &[OsString],
    ) -> Result<Connection, Problem> {
        let call = principal.authorize(&request)?;
        let name = request.command.as_str();
        if !is_command_name(name) {
            return Err(Problem::bad_request("`command` must be a command's name, such as `compose up`"));
        }
        // The command acts with this node's role, so a token from a node with a lower role would
        // gain permissions through it.
        if tokens::admits(self, &call).await? < self.mesh.role(self.mesh.id()).await? {
            let detail = "the token was created on a node with a lower role than this one; create one on this node";
            return Err(Problem::forbidden(detail));
        }
        self.mesh.audit(call.actor.clone(), format!("run shoal {name}")).await?;
        let mut process = base::streams::start_shoal(&[arguments, &[name.into()]].concat()).map_err(|error| {
            Problem::new(ProblemKind::Unavailable, "cannot run commands", format!("failed to start shoal: {error}"))
        })?;
        let stops_node = name == "mesh down" || name == "mesh leave";
        let running = stops_node.then(|| Arc::clone(&self.stopping_commands).try_read_owned());
        let connection = Connection::new(|mut far| async move {
            // The process ends its command and exits when its socket closes.
            let _ = tokio::io::copy_bidirectional(&mut far, &mut process).await;
            drop(running);
        });
        Ok(connection.while_valid(self, call))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_reach_the_audit_log() {
        assert!(is_command_name("ps") && is_command_name("mesh token create"));
        for name in ["", "--root", "run -e A=b", "ps\nrm", &"a".repeat(65)] {
            assert!(!is_command_name(name), "{name}");
        }
    }
}
