//! The types in which the results of operations reach an API.
//!
//! A result has passed [`client::permission::Visible`] when it gets here, and these types yield it
//! only through [`client::public`]. An API thus cannot skip either filter.

use super::context::{Context, Principal};
use super::erased::{AnyRequest, AnyResponse, Operations};
use client::endpoint::Endpoint;
use client::payload::Payload;
use client::redact::Filter;
use client::{Problem, Request};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use std::any::Any;
use std::pin::Pin;
use std::task::Poll;

/// A stream of events. It ends when the node stops or the caller's token becomes invalid.
pub type Events = BoxStream<'static, Event>;

/// An item of a stream.
#[derive(Debug)]
pub enum Event {
    /// A JSON document. It has an id only if a client can resume from it.
    Data { id: Option<String>, kind: String, json: String },
    /// The id from which a client can resume if it disconnects before the first document.
    Listening(String),
    /// Nothing has happened for some time.
    KeepAlive,
}

impl Operations {
    /// Runs an operation on behalf of `principal`.
    pub async fn answer<R: Request>(&self, principal: &Principal, request: R) -> Result<Answer<R::Response>, Problem> {
        let Answer { response, filter } = self.answer_any(principal, AnyRequest::new(request)).await?;
        let response: Box<dyn Any> = response;
        Ok(Answer { response: response.downcast().expect("an operation returns the response of its request"), filter })
    }

    /// Like [`Self::answer`], for a decoded request of any type.
    pub async fn answer_any(
        &self,
        principal: &Principal,
        request: AnyRequest,
    ) -> Result<Answer<dyn AnyResponse>, Problem> {
        let endpoint = request.endpoint;
        let response = self.admit(principal, request, None).await?.await?;
        Ok(Answer { response, filter: Filter::new(endpoint, &principal.rights) })
    }
}

impl Principal {
    /// Wraps a response that holds only the objects that this caller may see.
    pub fn answer<R: Request>(&self, response: R::Response) -> Answer<R::Response> {
        Answer { response: Box::new(response), filter: Filter::new(R::ENDPOINT, &self.rights) }
    }

    /// Wraps events that concern only the objects that this caller may see.
    pub fn stream<R: Request>(&self, events: Events) -> AnswerStream {
        self.stream_of(R::ENDPOINT, events)
    }

    pub(crate) fn stream_of(&self, endpoint: &'static Endpoint, events: Events) -> AnswerStream {
        let Some(filter) = Filter::new(endpoint, &self.rights) else { return AnswerStream(events) };
        let reduce = move |event: Event| match event {
            Event::Data { id, kind, json } => Event::Data { id, kind, json: filter.event(&json) },
            Event::Listening(_) | Event::KeepAlive => event,
        };
        AnswerStream(events.map(reduce).boxed())
    }
}

/// The response of an operation for one caller.
#[expect(missing_debug_implementations, reason = "that would show the response without the filter")]
pub struct Answer<T: ?Sized> {
    response: Box<T>,
    filter: Option<Filter>,
}

impl<T: AnyResponse + ?Sized> Answer<T> {
    /// Returns the value of the `Content-Type` header.
    pub fn content_type(&self) -> &'static str {
        T::media_type(&self.response)
    }

    /// Returns true if the caller sees only a part. Reducing a large response takes long.
    pub fn is_reduced(&self) -> bool {
        self.filter.is_some()
    }

    /// Encodes the part that the caller may see.
    pub fn into_bytes(self) -> Vec<u8> {
        let bytes = T::encode(&self.response);
        match self.filter {
            Some(filter) => filter.body(T::media_type(&self.response), bytes),
            None => bytes,
        }
    }
}

impl<T: Payload> Answer<T> {
    /// Returns the part that the caller may see. Fails if that is no longer a valid `T`.
    pub fn into_value(self) -> Result<T, Problem> {
        if !self.is_reduced() {
            return Ok(*self.response);
        }
        T::from_response(self.into_bytes())
            .map_err(|error| Problem::failed(format!("failed to reduce the answer to its public part: {error}")))
    }
}

/// The events of an operation, reduced to the parts that one caller may see.
#[expect(missing_debug_implementations, reason = "a stream has nothing to show")]
pub struct AnswerStream(Events);

impl AnswerStream {
    /// Ends the stream when the caller's token becomes invalid.
    pub fn while_valid(self, principal: &Principal, context: &Context) -> Self {
        Self(super::tokens::while_valid(principal.ended(context), self.0))
    }
}

impl Stream for AnswerStream {
    type Item = Event;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut std::task::Context<'_>) -> Poll<Option<Event>> {
        self.0.poll_next_unpin(task)
    }
}
