//! Answers `explain` by passing a request through the real routing, without sending it anywhere.

use crate::balance::{BackendView, Unavailable};
use crate::config::{ActiveRoute, Config};
use crate::forwarded::{self, Origin};
use crate::message::{Body, Client, ClientTls, Request, Response};
use crate::proxy::routing::{self, Verdict};
use http::header::{HOST, LOCATION};
use http::request::Parts;
use http::{StatusCode, Uri};
use routes::Route;
use routes::explain::{Explanation, Match, Question};
use routes::expression::Work;
use routes::table::{self, Facts};
use std::net::SocketAddr;
use std::rc::Rc;

/// The most routes that an explanation lists beside the chosen one.
const OTHERS_MAX: usize = 20;

/// Says what the proxy would do with a request, without changing any state.
pub(crate) fn explain(config: &Config, question: &Question) -> Result<Explanation, String> {
    let mut request = request(question).map_err(|cause| format!("failed to test {}: {cause}", question.url))?;
    let client = request.client.clone();
    let name = client.tls.as_ref().map(|tls| tls.name.as_str());
    let mut explanation = Explanation::default();
    if !config.snapshot.entry_points.iter().any(|entry| entry.port == client.port) {
        explanation.reason = format!("the proxy does not listen on port {}", client.port);
    } else if let Some(active) =
        config.table.find_tcp(client.port, name, question.client).and_then(|at| config.routes.get(at))
    {
        explanation.route = Some(matched(&active.route, "it is a TCP route that takes the whole connection"));
        choose_backend(active, &client, None, &mut explanation);
    } else {
        let origin = forwarded::apply(&mut request.head, &client, &config.snapshot.settings.trusted_proxies);
        compare_routes(config, &request, &mut explanation);
        match routing::decide(config, &mut request, &origin, &Work::default()) {
            Verdict::Pass(active) => pass(&active, &mut request, &origin, &mut explanation),
            Verdict::Answer(active, response) => {
                explanation.status = Some(response.head.status.as_u16());
                explanation.reason = own_answer(active.as_deref(), &response);
            }
        }
    }
    Ok(explanation)
}

fn request(question: &Question) -> Result<Request, Box<dyn std::error::Error>> {
    let Question { url, method, headers, client } = question;
    let url: Uri = url.parse()?;
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
        return Err("the URL must start with http:// or https://".into());
    };
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let start = http::Request::builder().method(method.as_str()).uri(target);
    let (mut head, ()) =
        headers.iter().fold(start, |head, (name, value)| head.header(name, value)).body(())?.into_parts();
    head.headers.try_entry(HOST)?.or_try_insert(authority.as_str().parse()?)?;
    let tls = (scheme == "https").then(|| ClientTls { name: authority.host().to_ascii_lowercase(), identity: None });
    let port = url.port_u16().unwrap_or_else(|| if tls.is_some() { 443 } else { 80 });
    let peer = SocketAddr::new(client.to_canonical(), 0);
    let client = Rc::new(Client { peer, local: ([127, 0, 0, 1], port).into(), port, tls, login: Default::default() });
    Ok(Request { head, body: Body::Empty, client, upgrade: None, interim: None, lines: Vec::new() })
}

/// Lists the chosen route, the other routes that match, and those that name the same host.
fn compare_routes(config: &Config, request: &Request, explanation: &mut Explanation) {
    let head = &request.head;
    let client = &request.client;
    let host = routing::host_name(head);
    let port = client.port;
    let tls = client.tls.is_some();
    let client = client.peer.ip();
    let facts = Facts { port, tls, host: &host, method: &head.method, uri: &head.uri, headers: &head.headers, client };
    for (position, verdict) in config.table.explain(&facts) {
        let Some(ActiveRoute { route, .. }) = config.routes.get(position).map(|active| &**active) else { continue };
        match verdict {
            table::Verdict::Chosen => explanation.route = Some(matched(route, verdict)),
            table::Verdict::Mismatch(_) if !route.rule.hosts().iter().any(|named| *named == host) => {}
            _ => explanation.others.push(matched(route, verdict)),
        }
    }
    explanation.others.truncate(OTHERS_MAX);
}

fn matched(route: &Route, reason: impl ToString) -> Match {
    let name = route.name.clone();
    let rule = route.rule.to_string();
    Match { name, rule, priority: route.effective_priority(), reason: reason.to_string() }
}

/// Returns the reason for an answer that the proxy gives before any middleware runs.
fn own_answer(active: Option<&ActiveRoute>, response: &Response) -> String {
    let fault =
        active.and_then(|active| active.route.fault.clone().or_else(|| active.chain.fault().map(ToString::to_string)));
    match (location(response), fault, response.head.status) {
        (Some(url), ..) => format!("the host has a certificate, so the proxy redirects to {url}"),
        (_, Some(fault), _) => fault,
        (.., StatusCode::OK) => "the path belongs to an open ACME challenge".to_owned(),
        (.., StatusCode::URI_TOO_LONG) => "the request is too long for the rules of its host".to_owned(),
        (.., StatusCode::NOT_FOUND) => "no route matches".to_owned(),
        (.., StatusCode::BAD_REQUEST) => "the host or the path is malformed or ambiguous".to_owned(),
        _ => "the route needs a client certificate, and the test sends none".to_owned(),
    }
}

fn pass(active: &ActiveRoute, request: &mut Request, origin: &Origin, explanation: &mut Explanation) {
    let middlewares = &active.route.middlewares;
    explanation.middlewares = middlewares.iter().map(|middleware| middleware.name().to_owned()).collect();
    let Some((name, response)) = active.chain.preview(&mut request.head, origin, &Work::default()) else {
        explanation.path = Some(request.head.uri.to_string());
        return choose_backend(active, &request.client, Some(&request.head), explanation);
    };
    explanation.status = Some(response.head.status.as_u16());
    explanation.reason = match location(&response) {
        Some(url) => format!("the middleware {name} redirects to {url}"),
        None => format!("the middleware {name} answers"),
    };
}

fn choose_backend(active: &ActiveRoute, client: &Client, head: Option<&Parts>, explanation: &mut Explanation) {
    let describe = |BackendView { endpoint, backend, open, ejected }| {
        let state = if ejected { ", ejected after failures" } else { "" };
        format!("{} of {endpoint} at {} on {}: {open} open{state}", backend.name, backend.address, backend.node)
    };
    explanation.backends = active.balancer.view().backends.into_iter().map(describe).collect();
    let choice = active.balancer.preview(client, head);
    explanation.backend = choice.as_ref().ok().map(|(backend, _)| backend.name.clone());
    let (status, reason) = match choice {
        Ok((_, reason)) => (None, reason),
        Err(Unavailable::QueueFull) => (None, "all backends are at their limit, so the request would wait"),
        Err(Unavailable::Asleep) => (None, "the service sleeps, so the request would wait and wake it"),
        Err(Unavailable::CircuitOpen) => (Some(503), "the circuit breaker is open"),
        Err(Unavailable::NoBackend | Unavailable::AllTried) => (Some(503), "no instance is running and ready"),
    };
    (explanation.status, explanation.reason) = (status, reason.to_owned());
}

fn location(response: &Response) -> Option<&str> {
    response.head.headers.get(LOCATION)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ask(url: &str) -> Explanation {
        let web = json!({"service": "web", "port": 80});
        let route = |name: &str, rule: &str, middlewares| json!({"name": name, "rule": rule, "middlewares": middlewares, "targets": [{"endpoint": web, "weight": 1}]});
        let snapshot = json!({
            "entry_points": [{"names": ["web"], "port": 80}],
            "routes": [
                route("all", "Host(`a`)", json!([])),
                route("api", "Host(`a`) && PathPrefix(`/api`)", json!([{"strip_prefix": {"prefixes": ["/api"]}}])),
                route("office", "Host(`b`)", json!([{"ip_allow_list": {"ranges": ["10.0.0.0/8"]}}])),
                route("login", "Host(`c`)", json!([{"basic_auth": {"users": ["a:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g="]}}])),
                {"name": "broken", "rule": "Host(`d`)", "fault": "unknown middleware"},
                {"name": "empty", "rule": "Host(`e`)"},
            ],
            "pools": [{"endpoint": web, "backends": [{"name": "web.1", "address": "10.0.0.1:80"}]}],
        });
        let config = Config::new(serde_json::from_value(snapshot).unwrap(), None);
        let client = [192, 0, 2, 1].into();
        explain(&config, &Question { url: url.into(), method: "GET".into(), headers: Vec::new(), client }).unwrap()
    }

    #[test]
    fn an_explanation_names_the_route_its_rival_and_the_backend() {
        let Explanation { route, others, backend, path, status, .. } = ask("http://a/api/users?x");
        assert_eq!(route.unwrap().name, "api");
        assert_eq!(others.iter().map(|other| &*other.name).collect::<Vec<_>>(), ["all"]);
        assert_eq!((backend.as_deref(), path.as_deref(), status), (Some("web.1"), Some("/users?x"), None));
    }

    #[test]
    fn an_explanation_gives_the_reason_for_an_answer_of_the_proxy() {
        for (url, status, reason) in [
            ("http://unknown", Some(404), "no route matches"),
            ("http://b", Some(403), "the middleware ip_allow_list answers"),
            ("http://c", Some(401), "the middleware basic_auth answers"),
            ("http://d", Some(503), "unknown middleware"),
            ("http://e", Some(503), "no instance is running and ready"),
            ("http://a:81", None, "the proxy does not listen on port 81"),
        ] {
            let explanation = ask(url);
            assert_eq!((explanation.status, &*explanation.reason), (status, reason), "{url}");
        }
    }
}
