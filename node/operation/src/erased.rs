//! Runs requests without knowing their types.
//!
//! Each operation adds only one boxed future, which is compiled in the crate of its feature.
//! Authorization, progress and the answer's way to the caller are compiled once for all of them.

use super::context::{Call, Context, FleetOperation, Operation, Principal};
use client::endpoint::{Endpoint, Input};
use client::payload::Payload;
use client::{Problem, Request};
use fleet::Fleet;
use futures::future::BoxFuture;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

type Outcome = Result<Box<dyn AnyResponse>, Problem>;
type Running = BoxFuture<'static, Outcome>;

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

/// The request of any operation.
#[expect(missing_debug_implementations, reason = "a body may contain secrets")]
pub struct AnyRequest {
    pub(crate) endpoint: &'static Endpoint,
    request: Box<dyn Named>,
}

trait Named: Any + Send + Sync {
    fn objects(&self) -> Vec<Option<&str>>;
}

impl<R: Request> Named for R {
    fn objects(&self) -> Vec<Option<&str>> {
        self.names()
    }
}

impl AnyRequest {
    pub(crate) fn new<R: Request>(request: R) -> Self {
        Self { endpoint: R::ENDPOINT, request: Box::new(request) }
    }

    /// Parses an HTTP request for the endpoint of `R`.
    pub fn decode<R: Request>(input: &Input) -> Result<Self, Problem> {
        R::from_http(input).map(Self::new)
    }

    fn restore<R: Request>(self) -> R {
        let request: Box<dyn Any> = self.request;
        *request.downcast().expect("an endpoint has one type of request")
    }
}

/// Starts an operation, whose result is reduced to the objects that the caller may see.
enum Handler {
    Node(Arc<Context>, Box<dyn Fn(AnyRequest, Call) -> Running + Send + Sync>),
    Fleet(fn(AnyRequest, Fleet, Call) -> Running),
}

/// The operations of a node, or of a host without one. Each feature adds its own.
pub struct Operations {
    fleet: Fleet,
    /// The node, unless the host has none.
    node: Option<Arc<Context>>,
    /// The operations by the name of their endpoint.
    handlers: BTreeMap<&'static str, Handler>,
}

impl std::fmt::Debug for Operations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.handlers.keys()).finish()
    }
}

/// Adds the operations for the named types of [`client::request`]. Without a context, they are
/// those that need no node, for the type `Context` in the caller's scope.
#[macro_export]
macro_rules! add {
    ($operations:ident, $context:ident: $($name:ident),+) => {
        $($operations.add::<::client::request::$name, _>($context, $context);)+
    };
    ($operations:ident: $($name:ident),+) => {
        $($operations.add_for_fleet::<::client::request::$name, Context>();)+
    };
}

impl Operations {
    /// Returns an empty set of operations.
    pub fn new(fleet: Fleet) -> Self {
        Self { fleet, node: None, handlers: BTreeMap::new() }
    }

    /// Returns the fleet on which the operations that need no node run.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Adds an operation of a node. It replaces any other for the same request.
    pub fn add<R: Operation<C>, C: Send + Sync + 'static>(&mut self, shared: &Arc<Context>, feature: &Arc<C>) {
        let feature = Arc::clone(feature);
        let run = move |request: AnyRequest, call: Call| -> Running {
            let feature = Arc::clone(&feature);
            Box::pin(async move { call.restrict::<R>(R::run(request.restore(), &feature, &call).await).map(erase) })
        };
        self.node = Some(Arc::clone(shared));
        self.handlers.insert(R::ENDPOINT.name, Handler::Node(Arc::clone(shared), Box::new(run)));
    }

    /// Adds an operation that needs no node, unless the request has a form for a node.
    pub fn add_for_fleet<R: FleetOperation<C>, C: 'static>(&mut self) {
        let handler = Handler::Fleet(|request, fleet, call| {
            Box::pin(async move { call.restrict::<R>(R::run(request.restore(), &fleet, &call).await).map(erase) })
        });
        self.handlers.entry(R::ENDPOINT.name).or_insert(handler);
    }

    /// Returns true if `endpoint` has an operation here.
    pub fn contains(&self, endpoint: &Endpoint) -> bool {
        self.handlers.contains_key(endpoint.name)
    }

    /// Returns true if the operation of `endpoint` runs on the fleet.
    pub fn runs_on_fleet(&self, endpoint: &Endpoint) -> bool {
        matches!(self.handlers.get(endpoint.name), Some(Handler::Fleet(_)))
    }

    /// Fails unless the caller may make the request, and this node can answer it. The result of the
    /// returned future still has the parts that are not public.
    pub(crate) async fn admit(
        &self,
        principal: &Principal,
        request: AnyRequest,
        progress: Option<tokio::sync::mpsc::Sender<(&'static str, String)>>,
    ) -> Result<Running, Problem> {
        let endpoint = request.endpoint;
        let names = request.request.objects();
        match self.handlers.get(endpoint.name) {
            Some(Handler::Node(context, run)) => {
                let call = context.authorize(principal, endpoint, names).await?;
                context.check_member(endpoint).await?;
                context.await_repair(endpoint).await?;
                Ok(run(request, Call { progress, ..call }))
            }
            Some(Handler::Fleet(run)) => {
                let call = principal.authorize_names(endpoint, &names)?;
                if let Some(context) = &self.node {
                    context.await_repair(endpoint).await?;
                }
                Ok(run(request, self.fleet.for_party(base::party::party(&call.rights)), call))
            }
            None => Err(Problem::failed(format!("{} {} needs a node", endpoint.method, endpoint.path))),
        }
    }
}

fn erase<T: Payload>(response: T) -> Box<dyn AnyResponse> {
    Box::new(response)
}
