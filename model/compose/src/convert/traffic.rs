//! Translates `x-mesh.routes`, `x-mesh.lb` and `x-mesh.ready`.

use crate::Report;
use crate::model::{Balancing, GrpcProbe, HttpProbe, MeshOptions, Nanos, Project, Ready, RouteEntry, Service};
use container::HealthCheck;
use routes::Route;
use routes::declared::{Declared, Readiness};
use routes::middleware::{ErrorPage, Middleware, Page};
use routes::options::{OptionError, RouteOptions, parse_statuses};
use routes::route::Source;
use routes::upstream::{Check, Probe};
use std::collections::BTreeSet;
use yaml::Place;

/// The default interval and time limit of a check, as for the check of a route.
const CHECK_TIME: Nanos = Nanos(2_000_000_000);
/// The default number of passes in a row after which an instance gets traffic.
const SUCCESS: u32 = 1;
/// The default number of failures in a row after which an instance gets no traffic.
const FAILURE: u32 = 2;
const NO_PORT: &str = "`port` is required, unless `ports` and `expose` name exactly one TCP port";

/// The position of an error and its text.
type Problem<'a> = (&'a Place, String);

impl Project {
    /// Returns the routes and the readiness check of the service `name`.
    pub fn declared(&self, name: &str, service: &Service, report: &mut Report) -> Declared {
        let mut declared = Declared { service: self.endpoint_name(name), ..Declared::default() };
        let Some(MeshOptions { routes, lb, ready, origin, .. }) = &service.mesh else { return declared };
        let section = format!("services.{name}.x-mesh");
        if lb.is_some() && routes.is_empty() {
            report.warn(origin.of("lb"), format!("{section}.lb: has no effect without x-mesh.routes"));
        }
        let fail = |report: &mut Report, key: &str, (place, reason): Problem<'_>| {
            if !report.is_settled(place) {
                report.error(place, format!("{section}.{key}: {reason}"));
            }
        };
        let port = only(ports(service));
        let lb = lb.clone().unwrap_or_default();
        for entry in routes.iter().filter(|entry| !entry.has_errors) {
            if !report.allow_copy(&entry.place, size_of::<Route>() + 4 * declared.service.len()) {
                break;
            }
            match self.route(name, entry, &lb, port, &declared.routes) {
                Ok(route) => declared.routes.push(route),
                Err(problem) => fail(report, "routes", problem),
            }
        }
        let endpoints = declared.routes.iter().flat_map(|route| &route.targets).map(|target| &target.endpoint);
        let routed = endpoints.filter(|endpoint| endpoint.service == declared.service).map(|endpoint| endpoint.port);
        let port = only(routed).or(port);
        declared.ready = ready
            .as_ref()
            .and_then(|ready| readiness(ready, service, port).map_err(|why| fail(report, "ready", why)).ok());
        declared
    }

    fn endpoint_name(&self, service: &str) -> String {
        format!("{}_{service}", self.name)
    }

    /// Translates one route of the service `name`. `earlier` are the routes before it.
    fn route<'a>(
        &self,
        name: &str,
        entry: &'a RouteEntry,
        lb: &'a Balancing,
        port: Option<u16>,
        earlier: &[Route],
    ) -> Result<Route, Problem<'a>> {
        let options = with_defaults(entry, lb, port);
        let source = Source::Compose(self.endpoint_name(name));
        let mut route = options.to_route(source, Some(name)).map_err(|error| locate(&error, entry, lb))?;
        let pages = route.middlewares.iter_mut().filter_map(|middleware| match middleware {
            Middleware::ErrorPage(ErrorPage { page: Page::Service { endpoint, .. }, .. }) => Some(endpoint),
            _ => None,
        });
        // A name that is not a service of this project is the full name of another service.
        for endpoint in route.targets.iter_mut().map(|target| &mut target.endpoint).chain(pages) {
            if self.services.contains_key(&endpoint.service) || self.disabled.contains_key(&endpoint.service) {
                endpoint.service = self.endpoint_name(&endpoint.service);
            }
        }
        let stem = route.name.clone();
        for number in 2.. {
            if earlier.iter().all(|other| other.name != route.name) {
                break;
            }
            route.name = format!("{stem}-{number}");
        }
        route.check().map_err(|error| (&entry.place, error.cause))?;
        route.rule.check_hosts().map_err(|error| (&entry.place, error.cause))?;
        Ok(route)
    }
}

/// Returns the health check that `x-mesh.ready.cmd` stands for.
pub(super) fn command_check(service: &Service) -> Option<HealthCheck> {
    let Ready { cmd, interval, timeout, failure, .. } = service.mesh.as_ref()?.ready.as_ref()?;
    let has_kind = ["CMD", "CMD-SHELL"].contains(&cmd.first()?.as_str());
    Some(HealthCheck {
        test: (!has_kind).then(|| "CMD".to_owned()).into_iter().chain(cmd.iter().cloned()).collect(),
        interval: interval.unwrap_or(CHECK_TIME).0,
        timeout: timeout.unwrap_or(CHECK_TIME).0,
        retries: failure.unwrap_or(FAILURE),
        start_period: 0,
        start_interval: 0,
    })
}

fn with_defaults(entry: &RouteEntry, lb: &Balancing, port: Option<u16>) -> RouteOptions {
    // Published ports always keep the client's address, which is the only value of `client_ip`.
    let Balancing { algorithm, local_first, slow_start, client_ip: _, extensions: _, origin: _ } = lb;
    let mut options = entry.options.clone();
    options.port = options.port.or(port);
    options.balance = options.balance.or_else(|| (!algorithm.is_empty()).then(|| algorithm.clone()));
    let slow_start = slow_start.map(Nanos::millis).filter(|ms| *ms > 0);
    options.slow_start = options.slow_start.or_else(|| slow_start.map(|ms| format!("{ms}ms")));
    options.local_first |= *local_first && !entry.keys.contains_key("local_first");
    options
}

/// Finds the key that an error is about.
fn locate<'a>(error: &OptionError, entry: &'a RouteEntry, lb: &'a Balancing) -> Problem<'a> {
    match (entry.keys.get(error.option), error.option) {
        (Some(place), _) => (place, error.to_string()),
        (None, "balance") => (lb.origin.of("algorithm"), format!("`lb.algorithm` {}", error.reason)),
        (None, "port") => (&entry.place, NO_PORT.to_owned()),
        (None, _) => (&entry.place, error.to_string()),
    }
}

/// Returns the TCP ports of the container that `ports` and `expose` name.
fn ports(service: &Service) -> impl Iterator<Item = u16> {
    let published = service.ports.iter().filter(|port| port.protocol == "tcp").map(|port| port.target);
    let exposed = service.expose.iter().flat_map(|text| text.trim_end_matches("/tcp").split('-'));
    published.chain(exposed.filter_map(|port| port.parse().ok()))
}

/// Returns the port if all of `ports` are the same.
fn only(ports: impl Iterator<Item = u16>) -> Option<u16> {
    let ports: BTreeSet<u16> = ports.collect();
    ports.first().copied().filter(|_| ports.len() == 1)
}

fn readiness<'a>(ready: &'a Ready, service: &Service, default_port: Option<u16>) -> Result<Readiness, Problem<'a>> {
    let Ready { http, tcp, grpc, cmd, interval, timeout, success, failure, extensions: _, origin } = ready;
    let refuse = |key: &str, reason: &str| Err((origin.of(key), reason.to_owned()));
    let (probe, port) = match (http, tcp, grpc, cmd.is_empty()) {
        (Some(http), None, None, true) => (http_probe(http)?, http.port),
        (None, Some(tcp), None, true) => (Probe::Tcp, tcp.port),
        (None, None, Some(GrpcProbe { port, service, .. }), true) => (Probe::Grpc { service: service.clone() }, *port),
        (None, None, None, false) if service.healthcheck.is_some() => {
            return refuse("cmd", "a container runs only one command as a check; remove `cmd` or `healthcheck`");
        }
        (None, None, None, false) if success.is_some_and(|count| count != SUCCESS) => {
            return refuse("success", "`success` must be 1 for `cmd`");
        }
        (None, None, None, false) => return Ok(Readiness::Healthcheck),
        _ => return refuse("", "exactly one of http, tcp, grpc and cmd must be set"),
    };
    let Some(port) = port.or(default_port) else { return refuse("", NO_PORT) };
    let readiness = Readiness::Check(Check {
        probe,
        port: Some(port),
        interval_ms: interval.unwrap_or(CHECK_TIME).millis(),
        timeout_ms: timeout.unwrap_or(CHECK_TIME).millis(),
        success: success.unwrap_or(SUCCESS),
        failure: failure.unwrap_or(FAILURE),
    });
    readiness.validate().map_err(|error| (&origin.place, error.to_string()))?;
    Ok(readiness)
}

fn http_probe(probe: &HttpProbe) -> Result<Probe, Problem<'_>> {
    let HttpProbe { path, method, headers, status, port: _, extensions: _, origin } = probe;
    let or = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
    let invalid = |expected| (origin.of("status"), format!("invalid status {status:?}: expected {expected}"));
    Ok(Probe::Http {
        method: or(method, "GET").to_ascii_uppercase(),
        path: or(path, "/"),
        headers: headers.clone().into_iter().collect(),
        status: parse_statuses(&or(status, "200-399")).map_err(invalid)?,
    })
}
