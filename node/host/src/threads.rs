//! Runs blocking work apart from the node's tasks.

use crate::error::HostError;
use base::request_slots;
use tokio::task::JoinHandle;
use tracing::Span;

/// Runs blocking work on the blocking thread pool, inside the current tracing span. The thread
/// keeps the slots of the current API request.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    let slots = request_slots::RequestSlots::current();
    let unwanted = slots.unwanted.clone().unwrap_or_default();
    let work = move || image::store::reserve::cancellable(unwanted, work);
    tokio::task::spawn_blocking(move || (span.in_scope(work), slots).0)
}

/// Runs a blocking engine call with [`spawn_blocking`], converting a panic into an error.
pub async fn blocking<T: Send + 'static, E: From<HostError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(HostError::from(error).into()))
}

/// Runs a transfer on a runtime of its own. The node's runtime may shut down first, and its timers
/// would then panic.
pub fn block_on<T>(transfer: impl Future<Output = T>) -> Result<T, HostError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_stack_size(::engine::WALK_STACK_BYTES)
        .enable_all()
        .build();
    let runtime = runtime.map_err(HostError::of)?;
    let result = runtime.block_on(transfer);
    // Do not wait for a name lookup that has timed out.
    runtime.shutdown_background();
    Ok(result)
}
