//! Runs requests without knowing their types.
//!
//! Each operation adds only one boxed future. Authorization, progress and the answer's way to the
//! caller are compiled once for all of them.

use super::context::{Call, Context, FleetOperation, Operation, Principal};
use client::Problem;
use client::endpoint::Endpoint;
use client::payload::Payload;
use fleet::Fleet;
use futures::future::BoxFuture;
use std::any::Any;
use std::sync::Arc;

pub type Outcome = Result<Box<dyn AnyResponse>, Problem>;

/// The response of any operation.
pub trait AnyResponse: Any + Send {
    /// Returns the value of the `Content-Type` header.
    fn media_type(&self) -> &'static str;

    /// Encodes the whole response.
    fn encode(&self) -> Vec<u8>;
}

impl<T: Payload> AnyResponse for T {
    fn media_type(&self) -> &'static str {
        T::MEDIA_TYPE
    }

    fn encode(&self) -> Vec<u8> {
        self.to_bytes()
    }
}

/// The request of any operation that runs on `On`: a node's context, or a fleet.
#[expect(missing_debug_implementations, reason = "a body may contain secrets")]
pub struct AnyRequest<On> {
    pub endpoint: &'static Endpoint,
    operation: Box<dyn Runs<On>>,
}

trait Runs<On>: Send + Sync {
    fn objects(&self) -> Vec<Option<&str>>;

    fn start<'a>(self: Box<Self>, on: &'a On, call: &'a Call) -> BoxFuture<'a, Outcome>;
}

impl<R: Operation> Runs<Arc<Context>> for R {
    fn objects(&self) -> Vec<Option<&str>> {
        self.names()
    }

    fn start<'a>(self: Box<Self>, context: &'a Arc<Context>, call: &'a Call) -> BoxFuture<'a, Outcome> {
        Box::pin(async move { call.restrict::<R>(R::run(*self, context, call).await).map(erase) })
    }
}

impl<R: FleetOperation> Runs<Fleet> for R {
    fn objects(&self) -> Vec<Option<&str>> {
        self.names()
    }

    fn start<'a>(self: Box<Self>, fleet: &'a Fleet, call: &'a Call) -> BoxFuture<'a, Outcome> {
        Box::pin(async move { call.restrict::<R>(R::run(*self, fleet, call).await).map(erase) })
    }
}

fn erase<T: Payload>(response: T) -> Box<dyn AnyResponse> {
    Box::new(response)
}

fn restore<T: Payload>(response: Box<dyn AnyResponse>) -> T {
    let response: Box<dyn Any> = response;
    *response.downcast::<T>().expect("an operation returns the response of its request")
}

impl<On> AnyRequest<On> {
    /// Runs the operation, and reduces its result to the objects that the caller may see.
    pub fn run<'a>(self, on: &'a On, call: &'a Call) -> BoxFuture<'a, Outcome> {
        self.operation.start(on, call)
    }
}

impl AnyRequest<Arc<Context>> {
    pub(crate) fn for_node<R: Operation>(request: R) -> Self {
        Self { endpoint: R::ENDPOINT, operation: Box::new(request) }
    }
}

impl AnyRequest<Fleet> {
    pub(crate) fn for_fleet<R: FleetOperation>(request: R) -> Self {
        Self { endpoint: R::ENDPOINT, operation: Box::new(request) }
    }
}

impl Context {
    /// Like [`Self::answer`], but the result still has the parts that are not public.
    pub async fn call<R: Operation>(
        self: &Arc<Self>,
        principal: &Principal,
        request: R,
    ) -> Result<R::Response, Problem> {
        self.call_any(principal, AnyRequest::for_node(request)).await.map(restore)
    }

    pub(crate) async fn call_any(self: &Arc<Self>, principal: &Principal, request: AnyRequest<Arc<Self>>) -> Outcome {
        let call = self.admit_request(principal, &request).await?;
        request.run(self, &call).await
    }

    /// Fails unless the caller may make the request, and this node can answer it.
    pub(crate) async fn admit_request(
        &self,
        principal: &Principal,
        request: &AnyRequest<Arc<Self>>,
    ) -> Result<Call, Problem> {
        let call = self.authorize(principal, request.endpoint, request.operation.objects()).await?;
        self.check_member(request.endpoint).await?;
        Ok(call)
    }
}

impl Fleet {
    /// Like [`Self::answer`], but the result still has the parts that are not public.
    pub(crate) async fn call<R: FleetOperation>(
        &self,
        principal: &Principal,
        request: R,
    ) -> Result<R::Response, Problem> {
        self.call_any(principal, AnyRequest::for_fleet(request)).await.map(restore)
    }

    pub(crate) async fn call_any(&self, principal: &Principal, request: AnyRequest<Self>) -> Outcome {
        let call = principal.authorize_names(request.endpoint, &request.operation.objects())?;
        let fleet = self.for_party(base::party::party(&call.rights));
        request.run(&fleet, &call).await
    }
}
