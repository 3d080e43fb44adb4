//! The APIs of other tools, for their existing clients.
//!
//! These routes share authentication, roles and forwarding with the node's own endpoints. They
//! differ in two ways: they accept unknown parameters, and the OpenAPI document lists only their
//! permissions.
//!
//! To add a route, write a handler that translates to an operation, and add a line to [`ROUTES`].

mod alertmanager;
mod prometheus;
mod rules;

use crate::backend::Route;
use crate::call::Call;
use axum::body::Body;
use client::endpoint::Endpoint;
use client::parameter::decode;
use client::{Problem, ProblemKind};
use hyper::Response;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Lists routes as `PERMISSION PLACE [METHODS] PATH => HANDLER`. The place is `Host` if the route
/// works without a node, and `Member` if it needs the rows that only members have. A handler is an
/// `async fn(Backend, Call) -> Answer`. A project role is written `ROLE[?]`, because the operation
/// that the handler calls does the check.
macro_rules! routes {
    ($($role:ident $([$target:tt])? $place:ident [$($method:ident),+] $path:literal => $handler:path;)+) => {
        Vec::from_iter([$({
            const PERMISSION: client::permission::Permission = client::permission!($role $([$target])?);
            vec![$(Route {
                endpoint: &const {
                    Endpoint::foreign(PERMISSION, stringify!($method), $path, matches!(Place::$place, Place::Member))
                },
                handler: |backend, call| Box::pin($handler(backend, call)),
            }),+]
        }),+].into_iter().flatten())
    };
}

pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    routes! {
        Reader Host [GET] "/alertmanager/api/v2/status" => alertmanager::status;
        Reader Member [GET] "/alertmanager/api/v2/receivers" => alertmanager::receivers;
        Reader Member [GET] "/alertmanager/api/v2/alerts" => alertmanager::alerts;
        Operator Member [POST] "/alertmanager/api/v2/alerts" => alertmanager::post_alerts;
        Reader Member [GET] "/alertmanager/api/v2/alerts/groups" => alertmanager::groups;
        Reader Member [GET] "/alertmanager/api/v2/silences" => alertmanager::silences;
        Operator Member [POST] "/alertmanager/api/v2/silences" => alertmanager::post_silence;
        Reader Member [GET] "/alertmanager/api/v2/silence/{id}" => alertmanager::silence;
        Operator Member [DELETE] "/alertmanager/api/v2/silence/{id}" => alertmanager::expire_silence;
        Viewer[?] Host [GET, POST] "/prometheus/api/v1/query" => prometheus::query;
        Viewer[?] Host [GET, POST] "/prometheus/api/v1/query_range" => prometheus::query_range;
        Viewer[?] Host [GET, POST] "/prometheus/api/v1/query_exemplars" => prometheus::exemplars;
        Viewer[?] Host [GET, POST] "/prometheus/api/v1/series" => prometheus::series;
        Viewer[?] Host [GET, POST] "/prometheus/api/v1/labels" => prometheus::labels;
        Viewer[?] Host [GET] "/prometheus/api/v1/label/{name}/values" => prometheus::label_values;
        Viewer[?] Host [GET] "/prometheus/api/v1/metadata" => prometheus::metadata;
        Viewer[?] Host [GET] "/prometheus/api/v1/targets" => prometheus::targets;
        Viewer[?] Member [GET] "/prometheus/api/v1/alerts" => rules::alerts;
        Reader Member [GET] "/prometheus/api/v1/rules" => rules::rules;
        SignedIn Host [GET] "/prometheus/api/v1/status/buildinfo" => prometheus::build_info;
        SignedIn Host [GET] "/prometheus/-/healthy" => prometheus::ready;
        SignedIn Host [GET] "/prometheus/-/ready" => prometheus::ready;
        SignedIn Host [GET] "/prometheus/rules" => prometheus::ready;
    }
});

enum Place {
    Host,
    Member,
}

/// The parameters of a request in their order. A name may occur several times.
#[derive(Debug, Default)]
struct Form(Vec<(String, String)>);

impl Form {
    /// Decodes the URL's query.
    fn of_query(call: &Call) -> Result<Self, Problem> {
        Self::parse(call.parts.uri.query().unwrap_or_default())
    }

    /// Decodes a form in the body, followed by the URL's query.
    fn of_query_and_body(call: &Call) -> Result<Self, Problem> {
        let body = str::from_utf8(&call.input.body).map_err(|_| Problem::bad_request("the form is not UTF-8"))?;
        let mut form = Self::parse(body)?;
        form.0.extend(Self::of_query(call)?.0);
        Ok(form)
    }

    fn parse(text: &str) -> Result<Self, Problem> {
        let pair = |pair: &str| {
            let pair = pair.replace('+', " ");
            let (name, value) = pair.split_once('=').unwrap_or((&pair, ""));
            Ok((decode(name)?, decode(value)?))
        };
        text.split('&').filter(|pair| !pair.is_empty()).map(pair).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the first value of a parameter. An empty value counts as absent.
    fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next().filter(|value| !value.is_empty())
    }

    fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

/// Builds a response from the text of a JSON document.
fn respond(status: u16, json: impl Into<Body>) -> Response<Body> {
    crate::reply::build(status, client::payload::JSON, json.into())
}

/// Returns the annotations of an alert without the output of programs. `shoal ui` serves these APIs
/// to every local user, who may not read logs.
fn without_logs(annotations: &BTreeMap<String, String>) -> BTreeMap<&String, &str> {
    let kept = annotations.iter().filter(|(name, _)| *name != alerts::alert::annotation::LOGS);
    kept.map(|(name, text)| (name, text.split(scheduler::condition::LAST_LOG).next().unwrap_or_default())).collect()
}

/// Builds a successful response of Prometheus's API.
fn success(data: &Value) -> Response<Body> {
    respond(200, json!({"status": "success", "data": data}).to_string())
}

/// Builds an error response of Prometheus's API.
fn failure(status: u16, kind: &str, message: &str) -> Response<Body> {
    respond(status, json!({"status": "error", "errorType": kind, "error": message}).to_string())
}

/// Returns `problem` as the tool that owns `path` would send it, or `None` for a path of our own.
pub(crate) fn error(path: &str, problem: &Problem) -> Option<Response<Body>> {
    let status = problem.kind as u16;
    let kind = match problem.kind {
        _ if path.starts_with("/alertmanager/") => return Some(respond(status, json!(problem.detail).to_string())),
        _ if !path.starts_with("/prometheus/") => return None,
        // Grafana looks for these words to learn that there is no API for editing rules.
        ProblemKind::NotFound => {
            let response = Response::builder().status(status).header(CONTENT_TYPE, "text/plain; charset=utf-8");
            return response.body("404 page not found\n".into()).ok();
        }
        ProblemKind::BadRequest | ProblemKind::WrongMethod => "bad_data",
        ProblemKind::Refused => "execution",
        ProblemKind::Unavailable if problem.title == fleet::promql::TIMEOUT => "timeout",
        ProblemKind::Unavailable | ProblemKind::Unreachable => "unavailable",
        _ => "internal",
    };
    Some(failure(status, kind, &problem.detail))
}
