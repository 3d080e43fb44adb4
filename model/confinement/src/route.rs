//! The rules for the hosts of a route, and for the servers to which it sends requests.

use crate::{Reference, Verdict, require, resolve};
use access::directory::covers_host;
use routes::Route;
use routes::middleware::{ErrorPage, ForwardAuth, Middleware, Page};
use routes::upstream::{Endpoint, Target};

/// Checks that `route` takes requests and certificates only for `hosts`, which `project` has. On
/// ports of the project, it need not name a host.
pub fn check_hosts(project: &str, hosts: &[String], route: &Route, has_own_ports: bool) -> Verdict {
    let rule = &route.rule;
    let required = rule.required_hosts().unwrap_or_default();
    let reason = format_args!("the rule {rule} matches hosts of other projects; begin it with Host(`NAME`) &&");
    require(has_own_ports || !required.is_empty(), "routes.rule", reason)?;
    let named = rule.hosts();
    required.into_iter().chain(named.iter().chain(&route.tls.domains).map(String::as_str)).try_for_each(|host| {
        let reason = format_args!(
            "{host} is not a host name of project {project}; `shoal project inspect {project}` lists them, and an \
             operator can add one"
        );
        require(hosts.iter().any(|own| covers_host(own, &host.to_ascii_lowercase())), "routes.host", reason)
    })
}

/// Returns every server that the proxy asks for this route. `None` stands for a URL whose host is
/// no service, and which the proxy would therefore reach from the host's network.
pub fn backends(route: &Route) -> impl Iterator<Item = Option<&Endpoint>> {
    let targets = route.targets.iter().map(|Target { endpoint, weight: _ }| Some(endpoint));
    targets.chain(route.middlewares.iter().filter_map(|middleware| match middleware {
        Middleware::ForwardAuth(auth) => Some(server_of(auth)),
        Middleware::ErrorPage(ErrorPage { statuses: _, page }) => match page {
            Page::Service { endpoint, path: _ } => Some(Some(endpoint)),
            Page::Html(_) => None,
        },
        // These only change the route's own requests and responses.
        Middleware::BasicAuth(_)
        | Middleware::Headers(_)
        | Middleware::RedirectScheme { scheme: _, port: _, permanent: _ }
        | Middleware::RedirectRegex { regex: _, replacement: _, permanent: _ }
        | Middleware::StripPrefix { prefixes: _ }
        | Middleware::AddPrefix { prefix: _ }
        | Middleware::ReplacePathRegex { regex: _, replacement: _ }
        | Middleware::IpAllowList(_)
        | Middleware::IpDenyList(_)
        | Middleware::RateLimit(_)
        | Middleware::Buffering(_)
        | Middleware::Compress(_) => None,
    }))
}

fn server_of(auth: &ForwardAuth) -> Option<&Endpoint> {
    let ForwardAuth {
        endpoint,
        // With an endpoint, the address only supplies the path and the `Host` header.
        address: _,
        insecure: _,
        trust_forward_header: _,
        request_headers: _,
        response_headers: _,
        response_headers_regex: _,
        response_cookies: _,
        preserve_location: _,
        preserve_method: _,
        user_header: _,
        ca: _,
        forward_body: _,
        max_body_bytes: _,
        sign_in_url: _,
    } = auth;
    endpoint.as_ref()
}

/// Checks that a route whose names are resolved leads only to services of the project.
pub fn check_backends(project: &str, route: &Route) -> Verdict {
    backends(route).try_for_each(|backend| match backend {
        Some(Endpoint { service, port: _ }) => resolve(project, Reference::Backend, service),
        None => require(false, "routes.forward_auth", format_args!("name a service of project {project} as the host")),
    })
}
