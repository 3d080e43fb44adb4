//! The rules for the shared things that a project takes: ports, host names and capacity.

use crate::{Reference, Verdict, forbid, numbers, require, resolve};
use access::directory::covers_host;
use routes::Route;
use routes::route::{PROJECT_COST_MAX, Source, Tls};
use routes::snapshot::EntryPoint;
use routes::traefik::{self, Workload};
use serde_json::{Value, json};
use service::{BackupPolicy, BackupTarget, Port, PortMode, Priority, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The entry points that all projects share.
const WEB_ENTRY_POINTS: [&str; 4] = ["web", "http", "websecure", "https"];

/// The host names and ports that an operator has given to a project.
#[derive(Debug, Clone, Default)]
pub struct Allowance {
    pub project: String,
    /// Host names. `*.example.com` stands for every name below `example.com`.
    pub hosts: Vec<String>,
    pub ports: Vec<RangeInclusive<u16>>,
    /// The host names and patterns that only other projects have. The more specific one wins.
    pub foreign_hosts: Vec<String>,
    /// The host names of the routes outside the project.
    pub taken_hosts: BTreeSet<String>,
    pub entry_points: Vec<EntryPoint>,
    /// The name, source and cost of each route that the project has.
    pub route_costs: Vec<(String, Source, usize)>,
}

impl Allowance {
    /// Checks `spec`, which replaces `before`. Settings that stay as they are pass, because an
    /// operator may have made them.
    pub fn check_service(&self, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Verdict {
        let blank = ServiceSpec::new(&spec.name, "");
        let before = before.unwrap_or(&blank);
        forbid(&[
            ("priority", spec.priority > before.priority.max(Priority::default())),
            ("backup.to", outside_targets(spec).is_some() && outside_targets(spec) != outside_targets(before)),
        ])?;
        numbers::check("spec", &json!(spec), &json!(before))?;
        spec.ports.iter().filter(|port| !before.ports.contains(port)).try_for_each(|port| self.check_port(port))?;
        let is_new = |job: &&String| before.schedule.as_ref().is_none_or(|schedule| !schedule.after.contains(*job));
        let mut jobs = spec.schedule.iter().flat_map(|schedule| &schedule.after).filter(is_new);
        jobs.try_for_each(|job| resolve(&self.project, Reference::Job, job))?;
        let kept = self.routes_of(before);
        let routes = self.routes_of(spec);
        if routes != kept {
            let is_own = |_: &str, source: &Source| matches!(source, Source::Compose(own) | Source::Traefik(own) if *own == spec.name);
            self.check_cost(routes.iter().map(Route::cost).sum(), is_own)?;
        }
        // An operator's Traefik reads only the labels of the service, or of its containers.
        let of_service = [spec, before].map(|spec| self.routes_for_traefik(spec, &spec.labels));
        let of_containers = [spec, before].map(|spec| self.routes_for_traefik(spec, &spec.template.container.labels));
        [[routes, kept], of_service, of_containers].iter().try_for_each(|[routes, kept]| {
            routes.iter().filter(|route| !kept.contains(route)).try_for_each(|route| self.check_reach(route))
        })
    }

    /// Checks the new routes of an operator's `spec`, because each proxy holds them to the
    /// project's hosts and ports.
    pub fn check_hosts(&self, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Verdict {
        let kept = before.filter(|before| before.project().is_some()).map(|before| self.routes_of(before));
        let mut routes = self.routes_of(spec);
        routes.retain(|route| {
            kept.iter()
                .flatten()
                .all(|old| (&old.rule, &old.tls, &old.entry_points) != (&route.rule, &route.tls, &route.entry_points))
        });
        routes.iter_mut().try_for_each(|route| {
            if matches!(route.source, Source::Traefik(_)) {
                // The proxy ignores those that the rule does not name.
                route.tls.domains.clear();
            }
            route.entry_points.iter().try_for_each(|name| self.check_entry_point(name))?;
            let ports = route.ports(&self.entry_points);
            let has_own_ports = !ports.is_empty() && ports.into_iter().all(|port| self.has_port(port));
            crate::check_hosts(&self.project, &self.hosts, route, has_own_ports)
        })
    }

    /// Checks a route of `shoal route create`.
    pub fn check_route(&self, route: &Route) -> Verdict {
        self.check_reach(route)?;
        self.check_cost(route.cost(), |name, source| name == route.name && *source == Source::Command)
    }

    /// Checks that the project can afford new routes. A change that adds no cost always passes.
    fn check_cost(&self, added: usize, is_replaced: impl Fn(&str, &Source) -> bool) -> Verdict {
        let before: usize = self.route_costs.iter().map(|(_, _, cost)| cost).sum();
        let others = self.route_costs.iter().filter(|(name, source, _)| !is_replaced(name, source));
        let total = added + others.map(|(_, _, cost)| cost).sum::<usize>();
        let project = &self.project;
        let reason = format_args!(
            "the routes of project {project} would cost {total} points, but the limit is {PROJECT_COST_MAX}; use \
             smaller regular expressions, or fewer routes, rate limits or health checks"
        );
        require(total <= PROJECT_COST_MAX.max(before), "routes", reason)
    }

    /// Returns the routes that a service declares, or describes in Traefik's labels.
    fn routes_of(&self, spec: &ServiceSpec) -> Vec<Route> {
        let labels = spec.traefik_workload().map(|workload| workload.labels).unwrap_or_default();
        spec.declared_routes().chain(self.translate(spec, labels)).collect()
    }

    /// Returns the routes of a part of the labels, without those that get Traefik's default host
    /// because their rule is in the other part.
    fn routes_for_traefik(&self, spec: &ServiceSpec, labels: &BTreeMap<String, String>) -> Vec<Route> {
        let default_rule = format!("Host(`{}`)", traefik::default_host(&spec.name));
        let mut routes = self.translate(spec, labels.clone());
        routes.retain(|route| route.rule.as_str() != default_rule);
        routes
    }

    fn translate(&self, spec: &ServiceSpec, labels: BTreeMap<String, String>) -> Vec<Route> {
        // With a fixed port, a change of the published ports leaves an operator's route as it is.
        let workload = Workload { name: spec.name.clone(), labels, ports: vec![80] };
        traefik::translate_project(&[workload], &self.entry_points).routes
    }

    /// Checks that a route takes only the project's requests, and has only its services as targets.
    fn check_reach(&self, route: &Route) -> Verdict {
        let Route {
            rule,
            entry_points,
            tls: Tls { domains, mode: _, own_certificate: _, client_ca: _ },
            targets,
            // The hosts belong to the project, so the route can outrank only the project's own.
            priority: _,
            kind: _,
            // `check_backends` judges these once their names are resolved.
            middlewares: _,
            // These concern only the route's own targets and requests.
            upstream: _,
            limits: _,
            // The node checks or sets these.
            name: _,
            source: _,
            fault: _,
        } = route;
        numbers::check("route", &json!(route), &Value::Null)?;
        rule.check_hosts().or_else(|error| require(false, "routes.rule", format_args!("{}", error.cause)))?;
        crate::check_hosts(&self.project, &self.hosts, route, false)?;
        let mut hosts = rule.required_hosts().unwrap_or_default();
        // Certificates and authorities for clients follow every host that the rule names.
        let named = rule.hosts();
        hosts.extend(named.iter().map(String::as_str));
        hosts.into_iter().chain(domains.iter().map(String::as_str)).try_for_each(|host| self.check_host(host))?;
        entry_points.iter().try_for_each(|name| self.check_entry_point(name))?;
        targets.iter().try_for_each(|target| resolve(&self.project, Reference::Backend, &target.endpoint.service))
    }

    fn check_host(&self, host: &str) -> Verdict {
        let Self { project, hosts, foreign_hosts, taken_hosts, ports: _, entry_points: _, route_costs: _ } = self;
        let host = host.to_ascii_lowercase();
        let is_closer = |other: &String, own: &str| {
            covers_host(own, other) && (covers_host(other, &host) || covers_host(&host, other))
        };
        let gives = |own: &String| covers_host(own, &host) && !foreign_hosts.iter().any(|other| is_closer(other, own));
        let reason = format_args!("{host} is not a host name of project {project}, but of another one");
        require(hosts.iter().any(gives), "routes.host", reason)?;
        let is_taken = taken_hosts.iter().any(|taken| covers_host(&host, taken));
        require(!is_taken, "routes.host", format_args!("{host} is in use outside project {project}; choose another"))
    }

    fn check_entry_point(&self, name: &str) -> Verdict {
        let is_named = |entry: &&EntryPoint| entry.names.iter().any(|own| own.eq_ignore_ascii_case(name));
        let is_own = self.entry_points.iter().filter(is_named).any(|entry| self.has_port(entry.port));
        let is_shared = WEB_ENTRY_POINTS.iter().any(|shared| shared.eq_ignore_ascii_case(name));
        let reason = format_args!("{name} is not on a port of project {}; use web or websecure", self.project);
        require(is_own || is_shared, "routes.entry_points", reason)
    }

    fn check_port(&self, port: &Port) -> Verdict {
        let Port { published, mode, target: _, protocol: _, host_ip: _ } = port;
        // The node chooses a missing number of an ingress port among those of the project.
        let is_chosen = *published == 0 && *mode == PortMode::Ingress && !self.ports.is_empty();
        let project = &self.project;
        let reason = format_args!(
            "{} is not on a port of project {project}; `shoal project inspect {project}` lists them; use a route, or \
             ask an operator for the port",
            port.mapping()
        );
        require(is_chosen || (*published != 0 && self.has_port(*published)), "ports", reason)
    }

    fn has_port(&self, port: u16) -> bool {
        self.ports.iter().any(|range| range.contains(&port))
    }
}

/// Returns the targets and the credentials of backups that a node writes to a path or a URL.
fn outside_targets(spec: &ServiceSpec) -> Option<(&Vec<BackupTarget>, &Option<String>)> {
    let BackupPolicy {
        to,
        credentials,
        // These run in the container.
        before: _,
        after: _,
        // These concern only the service's own volumes and snapshots.
        volumes: _,
        schedule: _,
        time_zone: _,
        keep: _,
        verify_ms: _,
    } = spec.backup.as_ref()?;
    (credentials.is_some() || to.iter().any(|target| *target != BackupTarget::Mesh)).then_some((to, credentials))
}
