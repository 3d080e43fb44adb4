//! Runs blocking work apart from the node's tasks.

use crate::error::HostError;
use base::request_slots;
use std::any::Any;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::{JoinError, JoinHandle};
use tracing::Span;

type AnyResult = Box<dyn Any + Send>;

/// A future for the result of [`spawn_blocking`]. Dropping it does not stop the work.
#[derive(Debug)]
pub struct Blocking<T> {
    task: JoinHandle<AnyResult>,
    downcast: fn(AnyResult) -> T,
}

impl<T> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.task).poll(context).map_ok(self.downcast)
    }
}

/// Runs blocking work on the blocking thread pool, inside the current tracing span. The thread
/// keeps the slots of the current API request.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    Blocking {
        task: spawn_boxed(Box::new(move || -> AnyResult { Box::new(work()) })),
        downcast: |result| *result.downcast::<T>().expect("the task returns the result of its work"),
    }
}

/// Takes and returns boxes, so that tokio's task is compiled once and not for each caller.
fn spawn_boxed(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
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

/// Starts a runtime beside the node's, whose stacks are large enough for a walk through a volume.
pub fn runtime(name: &str, threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.thread_name(name).worker_threads(threads).thread_stack_size(::engine::WALK_STACK_BYTES).enable_all().build()
}

/// Runs a transfer on a runtime of its own. The node's runtime may shut down first, and its timers
/// would then panic.
pub fn block_on<T>(transfer: impl Future<Output = T>) -> Result<T, HostError> {
    let runtime = runtime("transfer", 1).map_err(HostError::of)?;
    let result = runtime.block_on(transfer);
    // Do not wait for a name lookup that has timed out.
    runtime.shutdown_background();
    Ok(result)
}

#[cfg(test)]
mod tests {
    use base::request_slots::RequestSlots;
    use serve::limiter::{Limiter, Party};
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    #[tokio::test]
    async fn a_thread_yields_its_result_or_its_panic() {
        assert_eq!(super::spawn_blocking(|| 7).await.unwrap(), 7);
        assert!(super::spawn_blocking::<()>(|| panic!("on purpose")).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn a_thread_keeps_the_slot_of_its_ended_request() {
        let limiter = Limiter::new(2, 0);
        let party = Party::named("project:test");
        let mut slots = RequestSlots::default();
        slots.add(&limiter, &party).await.unwrap();
        let (release, released) = std::sync::mpsc::channel::<()>();
        slots.hold(async move { drop(super::spawn_blocking(move || released.recv())) }).await;
        assert!(limiter.try_acquire(&party).is_none());
        assert!(limiter.try_acquire(&Party::named("project:prod")).is_some());
        drop(release);
        RequestSlots::default().add(&limiter, &party).await.unwrap();
    }

    #[tokio::test]
    async fn the_threads_of_an_unwanted_fetch_read_no_layer() {
        let unpack = || {
            let folder = tempfile::tempdir().unwrap();
            let store = image::Store::open(&folder.path().join("images")).unwrap().leased();
            let blob = store.put("application/vnd.oci.image.layer.v1.tar", &[0; 1024]).unwrap();
            let store = store.within_share("shop", Default::default(), Default::default());
            let form = image::store::layers::Form::Directory;
            let layer = store.ensure_layer(&blob, &blob.digest, form, &image::progress::Silent);
            layer.err().map(|error| text::error::chain(&error)).unwrap_or_default()
        };
        let slots = RequestSlots::default().until(&Arc::new(AtomicBool::new(true)));
        let refusal = slots.hold(async { super::spawn_blocking(unpack).await.unwrap() }).await;
        assert!(refusal.contains("no replica needs it"), "{refusal}");
    }
}
