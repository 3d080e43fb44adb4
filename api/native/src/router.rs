//! Finds the endpoint of a request, with a router that is built from the declared endpoints.

use crate::backend::Route;
use crate::call::{Call, unknown_path};
use crate::foreign;
use crate::handlers::ROUTES;
use crate::reply::Answer;
use axum::body::Body;
use axum::routing::any;
use axum::{Extension, Router};
use client::permission::Permission;
use client::{Problem, ProblemKind};
use futures::future::BoxFuture;
use hyper::{Request, Uri};
use operation::Principal;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use tower_service::Service as _;

static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    let all = || ROUTES.iter().chain(foreign::ROUTES.iter());
    let patterns: BTreeSet<&str> = all().map(|route| route.endpoint.path).collect();
    let mut router = Router::new();
    for pattern in patterns {
        // axum chooses a pattern before it looks at the method. Without the more general routes,
        // `GET /v1/volumes/{node}/copies` would hide the `DELETE` of a volume called `copies`.
        let routes: Arc<[_]> = all().filter(|route| covers(route.endpoint.path, pattern)).collect();
        router =
            router.route(
                pattern,
                any(move |Extension(caller), request| async move {
                    enter(&routes, caller, request).await.map_err(Extension)
                }),
            );
    }
    router.fallback(|uri: Uri| async move { Extension(unknown_path(uri.path())) }).with_state(())
});

/// A server that answers the requests that the router has matched and read.
pub(crate) trait Dispatch: Send + Sync {
    fn dispatch(self: Arc<Self>, route: &'static Route, call: Call) -> BoxFuture<'static, Answer>;
}

/// The sender of a request, and the server that received it.
#[derive(Clone)]
struct Caller {
    principal: Principal,
    server: Arc<dyn Dispatch>,
}

/// Passes an authenticated request to `server`.
pub(crate) async fn route(server: Arc<dyn Dispatch>, principal: Principal, mut request: Request<Body>) -> Answer {
    request.extensions_mut().insert(Caller { principal, server });
    let uri = request.uri().clone();
    let Ok(mut response) = ROUTER.clone().call(request).await;
    // A problem leaves the router as an extension, because only the server knows the request's id.
    let Some(problem) = response.extensions_mut().remove() else { return Ok(response) };
    foreign::error(uri.path(), &problem).ok_or(problem)
}

async fn enter(routes: &[&'static Route], caller: Caller, request: Request<Body>) -> Answer {
    let Some(route) = routes.iter().find(|route| route.endpoint.method == request.method()) else {
        let methods: Vec<&str> = routes.iter().map(|route| route.endpoint.method).collect();
        let detail = format!("{} takes {}", request.uri().path(), methods.join(", "));
        return Err(Problem::new(ProblemKind::WrongMethod, "method not allowed", detail));
    };
    let (call, slots) = Call::read(route.endpoint, caller.principal, request).await?;
    slots.hold(caller.server.dispatch(route, call)).await
}

/// Returns true if a request needs no credentials.
pub(crate) fn is_for_anyone<B>(request: &Request<B>) -> bool {
    let mut open =
        ROUTES.iter().map(|route| route.endpoint).filter(|endpoint| endpoint.permission == Permission::Anyone);
    open.any(|endpoint| endpoint.method == request.method() && covers(endpoint.path, request.uri().path()))
}

/// Returns true if `general` matches every path that `specific` matches.
fn covers(general: &str, specific: &str) -> bool {
    general.matches('/').count() == specific.matches('/').count()
        && general.split('/').zip(specific.split('/')).all(|(own, other)| own == other || own.starts_with('{'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers with the endpoint's name and its path parameters.
    struct Echo;

    impl Dispatch for Echo {
        fn dispatch(self: Arc<Self>, _: &'static Route, call: Call) -> BoxFuture<'static, Answer> {
            Box::pin(async move {
                call.input.query.parse::<bool>("dry_run")?;
                Ok(hyper::Response::new(format!("{} {:?}", call.endpoint.name, call.input.path.0.values()).into()))
            })
        }
    }

    async fn find(method: &str, target: &str) -> String {
        let principal = Principal::new(Default::default(), access::Rights::of(access::Role::Operator));
        let request = Request::builder().method(method).uri(target).body(Body::empty()).unwrap();
        match route(Arc::new(Echo), principal, request).await {
            Ok(response) => {
                String::from_utf8(axum::body::to_bytes(response.into_body(), 99).await.unwrap().into()).unwrap()
            }
            Err(problem) => (problem.kind as u16).to_string(),
        }
    }

    #[tokio::test]
    async fn paths_match_their_routes() {
        for (method, path, expected) in [
            ("GET", "/v1/status", "Status []"),
            ("PUT", "/v1/kv/a/b%20c", r#"KvPut ["a/b c"]"#),
            ("GET", "/v1/kv//a/", r#"KvGet ["/a/"]"#),
            ("GET", "/v1/kv", "KvList []"),
            ("POST", "/v1/services/web/rollback", r#"ServiceRollback ["web"]"#),
            ("DELETE", "/v1/volumes/n1/copies", r#"VolumeRemove ["n1", "copies"]"#),
            ("POST", "/v1/volumes/n1/content/copy", r#"VolumeCopy ["n1", "content"]"#),
            ("POST", "/v1/status", "405"),
            ("GET", "/v1/services/web/none", "404"),
            ("GET", "/v1/services//logs", "404"),
            ("GET", "/v1/kv/%zz", "400"),
        ] {
            assert_eq!(find(method, path).await, expected, "{method} {path}");
        }
    }

    #[tokio::test]
    async fn invalid_query_parameters_are_rejected() {
        for query in ["", "dry_run=1", "dry_run", "dry_run=false&resolve=0"] {
            assert_eq!(find("POST", &format!("/v1/services?{query}")).await, "ServiceCreate []");
        }
        for query in ["dry_run=True", "dryrun=1"] {
            assert_eq!(find("POST", &format!("/v1/services?{query}")).await, "400");
        }
    }
}
