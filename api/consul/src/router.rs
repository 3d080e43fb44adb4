//! The endpoints. To add one, write an `async fn(Request) -> Answer` and add a line to [`ROUTES`].

use crate::reply::{Answer, Error};
use crate::request::Request;
use access::Role;
use futures::future::BoxFuture;

/// Lists routes as `ROLE METHOD PATH => HANDLER`. A final `*` in the path matches any text, even
/// none. A handler that applies `?filter` has `, filtered` after its name.
macro_rules! routes {
    ($($role:ident $method:ident $path:literal => $handler:path $(, $filtered:ident)?;)*) => {
        &[$(Route {
            role: Role::$role,
            method: stringify!($method),
            path: $path,
            is_filtered: !stringify!($($filtered)?).is_empty(),
            handler: |request| Box::pin($handler(request)),
        }),*]
    };
}

static ROUTES: &[Route] = routes! {
    // The catalog and health
    Reader GET "/v1/health/service/*" => crate::discovery::service_health, filtered;
    Reader GET "/v1/health/checks/*" => crate::discovery::service_checks, filtered;
    Reader GET "/v1/health/node/*" => crate::discovery::node_checks, filtered;
    Reader GET "/v1/health/state/*" => crate::discovery::checks_in_state, filtered;
    Reader GET "/v1/catalog/datacenters" => crate::discovery::datacenters;
    Reader GET "/v1/catalog/nodes" => crate::discovery::nodes, filtered;
    Reader GET "/v1/catalog/services" => crate::discovery::services, filtered;
    Reader GET "/v1/catalog/service/*" => crate::discovery::service, filtered;
    Reader GET "/v1/catalog/node/*" => crate::discovery::node, filtered;
    Reader GET "/v1/catalog/node-services/*" => crate::discovery::node_services, filtered;
    Reader GET "/v1/agent/self" => crate::status::own;
    Reader GET "/v1/agent/members" => crate::status::members;
    Reader GET "/v1/status/leader" => crate::status::leader;
    Reader GET "/v1/status/peers" => crate::status::peers;

    // Outside services and their checks
    Operator PUT "/v1/agent/service/register" => crate::agent::register;
    Operator PUT "/v1/agent/service/deregister/*" => crate::agent::deregister;
    Operator PUT "/v1/agent/service/maintenance/*" => crate::agent::service_maintenance;
    Operator PUT "/v1/agent/maintenance" => crate::agent::node_maintenance;
    Operator PUT "/v1/agent/check/register" => crate::agent::register_check;
    Operator PUT "/v1/agent/check/deregister/*" => crate::agent::deregister_check;
    Operator PUT "/v1/agent/check/pass/*" => crate::agent::pass;
    Operator PUT "/v1/agent/check/warn/*" => crate::agent::warn;
    Operator PUT "/v1/agent/check/fail/*" => crate::agent::fail;
    Operator PUT "/v1/agent/check/update/*" => crate::agent::update;
    Operator PUT "/v1/catalog/register" => crate::agent::register_external;
    Operator PUT "/v1/catalog/deregister" => crate::agent::deregister_external;
    Reader GET "/v1/agent/services" => crate::agent::services, filtered;
    Reader GET "/v1/agent/checks" => crate::agent::checks, filtered;
    Reader GET "/v1/agent/service/*" => crate::agent::service;
    Reader GET "/v1/agent/health/service/name/*" => crate::agent::health_by_name;
    Reader GET "/v1/agent/health/service/id/*" => crate::agent::health_by_id;

    // Keys and sessions
    Reader GET "/v1/kv/*" => crate::kv::get;
    Operator PUT "/v1/kv/*" => crate::kv::put;
    Operator DELETE "/v1/kv/*" => crate::kv::delete;
    Operator PUT "/v1/txn" => crate::txn::run;
    Operator PUT "/v1/session/create" => crate::session::create;
    Operator PUT "/v1/session/destroy/*" => crate::session::destroy;
    Operator PUT "/v1/session/renew/*" => crate::session::renew;
    Reader GET "/v1/session/info/*" => crate::session::info;
    Reader GET "/v1/session/node/*" => crate::session::node;
    Reader GET "/v1/session/list" => crate::session::list;
};

#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) role: Role,
    pub(crate) method: &'static str,
    pub(crate) path: &'static str,
    pub(crate) is_filtered: bool,
    pub(crate) handler: fn(Request) -> BoxFuture<'static, Answer>,
}

/// Returns the first route that matches, and the text that its `*` matched.
pub(crate) fn find<'a>(method: &str, path: &'a str) -> Result<(&'static Route, &'a str), Error> {
    let matching = ROUTES.iter().filter_map(|route| match route.path.strip_suffix('*') {
        Some(prefix) => Some((route, path.strip_prefix(prefix)?)),
        None => (route.path == path).then_some((route, "")),
    });
    if let Some(found) = matching.clone().find(|(route, _)| route.method == method) {
        return Ok(found);
    }
    match matching.count() {
        0 => Err(Error::unsupported(format_args!("{method} {path}"))),
        _ => Err(Error::new(405, format!("method {method} not allowed"))),
    }
}
