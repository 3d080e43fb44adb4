//! The byte stream between a caller and a process, and the remote commands that use one.

use super::context::{Call, Context};
use futures::future::BoxFuture;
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
    fn new<F: Future<Output = ()> + Send + 'static>(serve: impl FnOnce(DuplexStream) -> F) -> Self {
        let (stream, far) = tokio::io::duplex(BUFFER_BYTES);
        Self { stream, server: Box::pin(serve(far)), revoked: Box::pin(std::future::pending()) }
    }

    fn while_valid(self, context: &Arc<Context>, call: Call) -> Self {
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

pub fn is_command_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || b" -".contains(&byte))
}
