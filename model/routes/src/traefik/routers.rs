//! Translates the labels `traefik.http.routers.*` and `traefik.tcp.routers.*`.

use super::labels::{Catalog, Labels};
use super::section::{Read, Section};
use super::{middlewares, services};
use crate::middleware::Middleware;
use crate::route::{Kind, Route, Source, TlsMode};
use crate::snapshot::{EntryPoint, is_named};
use crate::upstream::Upstream;
use std::collections::BTreeSet;

/// The most entries of `tls.domains`. Let's Encrypt puts at most 100 names into a certificate.
const DOMAINS_MAX: usize = 100;
/// The longest fault. It can quote a label, and each router of the workload gets a copy.
const FAULT_CHARS_MAX: usize = 1_000;

/// The route for one router of one workload.
#[derive(Debug)]
pub(super) struct Router {
    pub(super) route: Route,
    /// The name of the workload.
    pub(super) owner: String,
    /// The common prefix of the router's labels.
    pub(super) label: String,
    /// True if it may restrict access on an entry point whose port is unknown.
    is_misplaced: bool,
}

impl Router {
    /// Returns true if the two routes differ only in their source.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.route == Route { source: self.route.source.clone(), ..other.route.clone() }
    }
}

/// Translates the routers of one workload.
pub(super) fn translate(
    labels: &Labels<'_>,
    catalog: &Catalog<'_>,
    entry_points: &[EntryPoint],
    notes: &mut BTreeSet<String>,
) -> Vec<Router> {
    let owner = &labels.workload.name;
    let has_tls = |router: &Section<'_>| router.clone().group("tls", |_| Ok(())) != Ok(None);
    let has_tls = labels.of(Kind::Http).routers.values().any(has_tls);
    let mut translator = Translator { labels, has_tls, catalog, entry_points, notes: Vec::new() };
    let mut routers = Vec::new();
    let mut common_fault = labels.fault.clone();
    for kind in [Kind::Http, Kind::Tcp] {
        for (name, section) in &labels.of(kind).routers {
            match translator.route(kind, name, section.clone()) {
                Ok(route) => {
                    let is_unknown = |name: &String| !entry_points.iter().any(|entry| is_named(entry, name));
                    let is_misplaced = section.has("middlewares")
                        && may_restrict(&route)
                        && section.clone().list("entrypoints").iter().any(is_unknown);
                    routers.push(Router { route, owner: owner.clone(), label: section.prefix.clone(), is_misplaced });
                }
                Err(problem) => {
                    // The workload's other routers would serve the pages that this one protects.
                    if section.has("middlewares") {
                        common_fault.get_or_insert_with(|| problem.clone());
                    }
                    translator.notes.push(problem);
                }
            }
        }
    }
    if let Some(fault) = common_fault {
        routers.iter_mut().for_each(|router| refuse(&mut router.route, &fault));
    }
    notes.extend(translator.notes.iter().map(|note| format!("{owner}: {note}")));
    routers
}

/// Keeps other routers from serving openly what a router protects on an unknown entry point. In
/// Traefik's configuration, that name may stand for any port.
pub(super) fn guard_unknown_ports(routers: &mut [Router], entry_points: &[EntryPoint]) {
    let http = routers.iter().filter(|router| router.route.kind == Kind::Http);
    let used: BTreeSet<u16> = http.flat_map(|router| router.route.ports(entry_points)).collect();
    let mut closed = Vec::new();
    for Router { route, owner, label, .. } in routers.iter_mut().filter(|router| router.is_misplaced) {
        if route.kind == Kind::Tcp {
            // On other ports, its rule would take the connections of unrelated workloads.
            let targets = route.targets.iter().map(|target| target.endpoint.service.clone());
            let workloads: Vec<String> = targets.chain([owner.clone()]).collect();
            let fault = format!("the labels {label}.* restrict access on an entry point that is not defined");
            closed.push((workloads, route.tls.mode != TlsMode::Off, fault));
            continue;
        }
        let own = route.ports(entry_points);
        if used.iter().any(|port| !own.contains(port)) {
            let all = entry_points.iter().filter(|entry| used.contains(&entry.port) || own.contains(&entry.port));
            route.entry_points = all.filter_map(|entry| entry.names.first().cloned()).collect();
        }
    }
    for (workloads, has_tls, fault) in closed {
        for Router { route, .. } in routers.iter_mut() {
            // Only with TLS does a TCP router share its port with HTTP routers.
            let is_rival = route.kind == Kind::Tcp || (has_tls && route.tls.mode != TlsMode::Off);
            let leads_there = route.targets.iter().any(|target| workloads.contains(&target.endpoint.service));
            if is_rival && leads_there && !may_restrict(route) {
                refuse(route, &fault);
            }
        }
    }
}

/// Makes `route` answer 503. It keeps only the settings that select its requests.
pub(super) fn refuse(route: &mut Route, fault: &str) {
    // Labels are untrusted, and the text reaches terminals.
    route.fault.get_or_insert_with(|| text::words::one_line(fault, FAULT_CHARS_MAX));
    route.middlewares.clear();
    route.targets.clear();
    route.tls.domains.clear();
    route.upstream = Upstream::default();
}

/// Returns true if `route` restricts access, or has a fault and might be meant to.
pub(super) fn may_restrict(route: &Route) -> bool {
    use Middleware::{BasicAuth, ForwardAuth, IpAllowList};
    route.fault.is_some()
        || route.middlewares.iter().any(|step| matches!(step, BasicAuth(_) | ForwardAuth(_) | IpAllowList(_)))
}

/// Applies `ruleSyntax`. The parser recognises each form of v2 by its shape, except a `HostRegexp`
/// without a variable, which is a plain name in v2.
fn rule_syntax(route: &mut Route, section: &mut Section<'_>) -> Read<()> {
    let syntax = section
        .parsed("rulesyntax", |text| matches!(text, "v2" | "v3" | "default").then_some(text).ok_or("v2 or v3"))?;
    let mut rule = route.rule.as_str().to_owned();
    for (name, text) in route.rule.matchers() {
        if syntax == Some("v2") && name == "hostregexp" && !text.contains(['{', '*']) {
            rule = rule.replace(text, &format!("Host{}", &text[name.len()..]));
        }
    }
    if rule != route.rule.as_str() {
        route.priority = Some(route.effective_priority());
        route.rule = rule.parse().map_err(|error: crate::rule::RuleError| error.to_string())?;
    }
    Ok(())
}

struct Translator<'a> {
    labels: &'a Labels<'a>,
    /// True if an HTTP router of the workload has TLS labels.
    has_tls: bool,
    catalog: &'a Catalog<'a>,
    entry_points: &'a [EntryPoint],
    notes: Vec<String>,
}

impl Translator<'_> {
    /// Fails if the labels do not even say which requests the router takes.
    fn route(&mut self, kind: Kind, name: &str, mut section: Section<'_>) -> Read<Route> {
        let prefix = section.prefix.clone();
        let check = |route: &Route| route.check().map_err(|error| format!("in the labels {prefix}.*, {}", error.cause));
        let label = section.label("rule");
        let rule = match kind {
            Kind::Http if !section.has("rule") => format!("Host(`{}`)", self.labels.default_name()),
            Kind::Http | Kind::Tcp => section.required("rule")?,
        };
        let rule = rule.parse().map_err(|error| format!("the label {label} gives no route: {error}"))?;
        let suffix = if kind == Kind::Tcp { "traefik-tcp" } else { "traefik" };
        let mut route = Route::new(format!("{name}@{suffix}"), rule);
        // Traefik serves the other hosts of such a rule, and the router may protect them.
        self.notes.extend(route.rule.check_hosts().err().map(|error| format!("in the label {label}, {}", error.cause)));
        route.kind = kind;
        route.source = Source::Traefik(self.labels.workload.name.clone());
        // Traefik waits for a response without limit, and no label could raise a limit.
        route.limits.response_ms = None;
        let entry_label = section.label("entrypoints");
        let may_protect = kind == Kind::Http && section.has("middlewares");
        // Each runs even if another fails, so that a route with a fault takes the right requests.
        let selection = [
            section.number("priority").map(|priority| route.priority = priority),
            rule_syntax(&mut route, &mut section),
            self.entry_points(&mut route, &mut section),
            self.tls(&mut route, &mut section),
        ];
        let result = selection.into_iter().collect::<Read<()>>().and_then(|()| self.handling(&mut route, &mut section));
        if let Err(fault) = result.and_then(|()| check(&route)) {
            refuse(&mut route, &fault);
            // On no port at all, the route would leave its pages to a router without middlewares.
            if may_protect && route.ports(self.entry_points).is_empty() {
                route.entry_points.clear();
                route.tls.mode = TlsMode::Optional;
            }
            check(&route)?;
        }
        // In Traefik's configuration, the unknown name may stand for a default port.
        if let Some(problem) =
            self.unknown_entry_point(&route, &entry_label).filter(|_| may_protect && may_restrict(&route))
        {
            refuse(&mut route, &problem);
            route.entry_points.extend(["web", "websecure"].map(str::to_owned));
            route.tls.mode = TlsMode::Optional;
            return Ok(route);
        }
        if route.tls.mode == TlsMode::Optional && self.yields_https(&route) {
            route.tls.mode = TlsMode::Off;
        }
        Ok(route)
    }

    fn unknown_entry_point(&self, route: &Route, label: &str) -> Option<String> {
        let is_unknown = |name: &&String| !self.entry_points.iter().any(|entry| is_named(entry, name));
        let name = route.entry_points.iter().find(is_unknown)?;
        Some(format!("the label {label} names the entry point {name}, which shoal's settings do not define"))
    }

    fn entry_points(&mut self, route: &mut Route, section: &mut Section<'_>) -> Read<()> {
        let label = section.label("entrypoints");
        route.entry_points = section.list("entrypoints");
        let Some(problem) = self.unknown_entry_point(route, &label) else { return Ok(()) };
        if route.ports(self.entry_points).is_empty() {
            return Err(problem);
        }
        self.notes.push(problem);
        Ok(())
    }

    fn tls(&self, route: &mut Route, section: &mut Section<'_>) -> Read<()> {
        let unset_mode = match route.kind {
            Kind::Http if !section.has("tls") => self.implied_mode(route),
            Kind::Http | Kind::Tcp => TlsMode::Off,
        };
        route.tls.mode = TlsMode::Required;
        route.tls.own_certificate = true;
        let tls = section.group("tls", |tls| {
            if route.kind == Kind::Tcp && tls.flag("passthrough")? {
                route.tls.mode = TlsMode::Passthrough;
            }
            // Every resolver means shoal's own ACME account.
            route.tls.own_certificate = tls.text("certresolver").is_none();
            let is_default = |name: &str| name.split('@').next() == Some("default");
            tls.parsed("options", |name| is_default(name).then_some(()).ok_or("default: shoal reads no TLS options"))?;
            for index in 0..DOMAINS_MAX {
                let names = ["main", "sans"].map(|field| tls.list(&format!("domains[{index}].{field}")));
                route.tls.domains.extend(names.concat().iter().map(|name| name.to_ascii_lowercase()));
            }
            Ok(())
        })?;
        if tls.is_none() {
            route.tls.mode = unset_mode;
        }
        Ok(())
    }

    /// Returns the mode of an HTTP router without TLS labels. Many installations of Traefik switch
    /// TLS on for the whole entry point `websecure`, in a file that shoal does not see.
    fn implied_mode(&self, route: &Route) -> TlsMode {
        let only_on = |name: &str| {
            let is_port =
                |port: &u16| self.entry_points.iter().any(|entry| entry.port == *port && is_named(entry, name));
            let ports = route.ports(self.entry_points);
            !ports.is_empty() && ports.iter().all(is_port)
        };
        if only_on("websecure") {
            TlsMode::Required
        } else if only_on("web") {
            TlsMode::Off
        } else {
            TlsMode::Optional
        }
    }

    /// Reads the options that say what happens to a request.
    fn handling(&mut self, route: &mut Route, section: &mut Section<'_>) -> Read<()> {
        self.notes.extend(section.skip(&["observability."]));
        let steps_label = section.label("middlewares");
        let service_label = section.label("service");
        let steps = section.list("middlewares");
        let service = section.text("service");
        let keep_slashes = route.kind == Kind::Http && section.flag("keepslashes")?;
        route.upstream.keep_slashes = keep_slashes;
        let ntlm = route.kind == Kind::Http && section.flag("ntlm")?;
        section.finish()?;
        let retries = middlewares::add(route, &steps, &steps_label, self.catalog)?;
        let own: Vec<&String> = self.labels.of(route.kind).services.keys().collect();
        let service = match (&service, &own[..]) {
            (Some(service), _) if service == "noop@internal" => return Ok(()),
            (Some(service), _) | (None, &[service]) => service,
            (None, _) => return Err(format!("the label {service_label} is missing, and there are several services")),
        };
        let definitions = self.catalog.find(route.kind, "service", service, &service_label)?;
        (route.targets, route.upstream) = services::translate(route.kind, definitions, &mut self.notes)?;
        (route.upstream.retries, route.upstream.keep_slashes) = (retries, keep_slashes);
        route.upstream.ntlm = ntlm;
        Ok(())
    }

    /// Returns true if `route`, which has no TLS labels, must leave HTTPS requests to another
    /// router. That router may be the one that asks for a password.
    fn yields_https(&self, route: &Route) -> bool {
        use Middleware::{RedirectRegex, RedirectScheme};
        let has = |test: fn(&Middleware) -> bool| route.middlewares.iter().any(test);
        // A router that restricts access must do so over HTTPS too.
        if may_restrict(route) {
            return false;
        }
        let routers = &self.labels.of(Kind::Http).routers;
        // A redirect to HTTPS does nothing over HTTPS, so the request would reach the backend.
        let redirects = has(|step| match step {
            RedirectScheme { scheme, .. } => scheme == "https",
            RedirectRegex { regex, .. } => regex.starts_with("^http:"),
            _ => false,
        });
        self.has_tls || redirects && (routers.len() > 1 || route.rule.required_hosts().is_none())
    }
}
