//! Runs an operation with several steps, and streams the steps to the caller as they happen.

use super::context::{Call, Context, Operation, Principal};
use super::stream::{Event, Events, KEEP_ALIVE};
use super::tokens;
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
    pub async fn call_with_progress<R: Operation<Response: Serialize>>(
        self: &Arc<Self>,
        principal: &Principal,
        request: R,
    ) -> Result<Events, Problem> {
        let (sender, receiver) = mpsc::channel(1);
        let call = Call { progress: Some(sender.clone()), ..principal.authorize(&request)? };
        self.check_member(R::ENDPOINT).await?;
        let context = Arc::clone(self);
        self.tasks().spawn("API operation", async move {
            let last = match request.run(&context, &call).await {
                Ok(response) => event("done", &response),
                Err(problem) => {
                    context.count_failure();
                    event("failed", &problem.document(None))
                }
            };
            // Nobody reads the result if the caller has disconnected.
            let _ = sender.send(last).await;
        });
        let events = futures::stream::unfold(receiver, |mut receiver| async move {
            let next = tokio::time::timeout(KEEP_ALIVE, receiver.recv()).await;
            Some((next.unwrap_or(Some(Event::KeepAlive))?, receiver))
        });
        Ok(tokens::while_valid(self, principal.actor.clone(), events.boxed()))
    }
}

impl Call {
    /// Sends a part of the response to a caller who follows the progress. Fails if that caller has
    /// disconnected, which ends the operation.
    pub(super) async fn report(&self, part: &(impl Serialize + Sync)) -> Result<(), Problem> {
        let Some(progress) = &self.progress else { return Ok(()) };
        progress.send(event("progress", part)).await.map_err(|_| Problem::failed("the caller has disconnected"))
    }

    /// Returns the same authorization for steps that the caller need not see.
    pub(super) fn without_progress(&self) -> Self {
        Self { actor: self.actor.clone(), role: self.role, progress: None }
    }
}

fn event(kind: &str, data: &impl Serialize) -> Event {
    let json = serde_json::to_string(data).expect("a response serializes to JSON");
    Event::Data { id: None, kind: kind.to_owned(), json }
}
