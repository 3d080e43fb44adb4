//! Runs an operation with several steps, and streams the steps to the caller as they happen.

use super::answer::{AnswerStream, Event};
use super::context::{Call, Context, Principal};
use super::erased::{AnyRequest, Operations};
use super::stream::KEEP_ALIVE;
use base::request_slots::RequestSlots;
use client::Problem;
use futures::StreamExt as _;
use serde::Serialize;
use std::sync::Arc;
use tokio::sync::mpsc;

impl Context {
    /// Starts an operation. Returns a `progress` event for each of its reports, and then either
    /// `done` with its response or `failed` with a problem document.
    ///
    /// If the stream is dropped, the operation finishes its current step and ends.
    pub async fn call_with_progress(
        self: &Arc<Self>,
        operations: &Operations,
        principal: &Principal,
        request: AnyRequest,
    ) -> Result<AnswerStream, Problem> {
        let (sender, receiver) = mpsc::channel(1);
        let endpoint = request.endpoint;
        let running = operations.admit(principal, request, Some(sender.clone())).await?;
        let context = Arc::clone(self);
        let operation = Box::pin(async move {
            let last = match running.await {
                Ok(response) => ("done", String::from_utf8_lossy(&response.encode()).into_owned()),
                Err(problem) => {
                    context.count_failure();
                    event("failed", &problem.document(None))
                }
            };
            // Nobody reads the result if the caller has disconnected.
            let _ = sender.send(last).await;
        });
        self.tasks().spawn("API operation", RequestSlots::current().hold(operation));
        let events = futures::stream::unfold((Arc::clone(self), receiver), |(context, mut receiver)| async move {
            let mut received = tokio::time::timeout(KEEP_ALIVE, receiver.recv()).await.ok();
            if received.is_none() {
                received = tokio::select! {
                    report = receiver.recv() => Some(report),
                    () = context.prove_alive() => None,
                };
            }
            let event = match received {
                Some(report) => report.map(|(kind, json)| Event::Data { id: None, kind: kind.to_owned(), json })?,
                None => Event::KeepAlive,
            };
            Some((event, (context, receiver)))
        });
        Ok(principal.stream_of(endpoint, events.boxed()).while_valid(principal, self))
    }

    /// Waits for an answer of the scheduler and the mesh, which must precede each keep-alive.
    /// If one of them hangs, the stream falls silent and the client's timeout ends the command.
    async fn prove_alive(&self) {
        // A task that has ended makes the operation fail, so only the delay matters here.
        let _ = self.query(|_, _| ()).await;
        let _ = self.mesh.status().await;
    }
}

impl Call {
    /// Sends a part of the response to a caller who follows the progress. Fails if that caller has
    /// disconnected, which ends the operation.
    pub async fn report(&self, part: &(impl Serialize + Sync)) -> Result<(), Problem> {
        let Some(progress) = &self.progress else { return Ok(()) };
        progress.send(event("progress", part)).await.map_err(|_| Problem::failed("the caller has disconnected"))
    }

    /// Runs a long step, and cancels it if the caller who follows the progress disconnects.
    pub async fn while_connected<T>(&self, step: impl Future<Output = T>) -> Result<T, Problem> {
        let Some(progress) = &self.progress else { return Ok(step.await) };
        tokio::select! {
            result = step => Ok(result),
            () = progress.closed() => Err(Problem::failed("the caller has disconnected")),
        }
    }
}

fn event(kind: &'static str, data: &impl Serialize) -> (&'static str, String) {
    (kind, serde_json::to_string(data).expect("a response serializes to JSON"))
}
