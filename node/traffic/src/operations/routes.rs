//! Operations for HTTP routes and for the proxies that serve them.

mod view;

use crate::Context;
use crate::routes::edge::peers::{self, ReadLog, ReadStats};
use crate::routes::edge::rows::{self, Origin, ROUTES, SETTINGS, SETTINGS_ID};
use crate::routes::edge::{State, proxy};
use access::Message;
use access::directory::covers_host;
use client::permission::Visible as _;
use client::view::{
    CertificateState, CertificateView, Done, NodeLog, NodeStats, ProxySettings, RouteChange, RouteDetails, RouteList,
};
use client::{Problem, ProblemKind, request};
use operation::context::durability_name;
use operation::{Call, Operation};
use routes::Route;
use routes::control::Request;
use routes::explain::Explanation;
use routes::route::{Kind, Source, TlsMode};
use scheduler::core::Core;
use service::{NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most stored routes. Every change rewrites the whole snapshot on every node.
const ROUTES_MAX: usize = 10_000;
/// The number of log lines of each node if the request names none.
const TAIL_DEFAULT: usize = 100;

impl Operation<Context> for request::HttpRouteList {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RouteList, Problem> {
        let mut list = view::list(&*fresh(context).await?);
        let missing = missing_certificates(context, call);
        for details in &mut list.routes {
            details.warnings.extend(missing(&details.route));
        }
        Ok(list)
    }
}

impl Operation<Context> for request::HttpRouteGet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RouteDetails, Problem> {
        let state = fresh(context).await?;
        let name = &self.name;
        let mut details = view::details(find(&state, name)?, &state);
        details.warnings.extend(missing_certificates(context, call)(&details.route));
        // A route from labels has any name, and belongs to the project of its service.
        let is_visible = call.rights.mesh.is_some() || details.restrict(&call.rights);
        if is_visible { Ok(details) } else { Err(not_found(name)) }
    }
}

impl Operation<Context> for request::HttpRoutePut {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RouteChange, Problem> {
        let mut route = self.body;
        super::confine::admit_route(context, call, &mut route).await?;
        let leads_to_api = route.targets.iter().any(|target| target.endpoint.service == routes::upstream::API);
        if leads_to_api {
            if route.kind != Kind::Http || route.tls.mode == TlsMode::Off || route.targets.len() > 1 {
                return Err(Problem::refused("a route to api@shoal needs HTTPS, and can have no other service"));
            }
            // An answer may wait until volumes have moved.
            route.limits.response_ms = route.limits.idle_ms;
        }
        let created = !ROUTES.exists(&context.mesh, &route.name).await?;
        check(context, &route, &self.name, created).await?;
        if self.create && !created {
            let name = &route.name;
            return Err(Problem::conflict(format!("route {name} exists; `shoal route rm {name}` removes it")));
        }
        let given = operation::confine::new_route_warning(context, call, &route.name).filter(|_| created);
        if self.dry_run {
            return Ok(RouteChange { route, created, durability: None, warnings: Vec::from_iter(given) });
        }
        let closed = super::firewalls::for_routes(context, call, std::slice::from_ref(&route)).await;
        let (unbound, foreign) = bind(context, &route).await?;
        let origin = Origin { unbound, is_confined: !call.rights.is_operator() };
        let write = ROUTES.put(&route.name, &(route.clone(), origin));
        let write = if self.create { write.only_if(ROUTES.absent(&route.name)) } else { write };
        let written = context.write(call, write).await?;
        let mut warnings = match context.edge.refresh().await {
            Some(state) => view::warnings(&route, &state, &call.rights),
            None => vec!["the route is stored, but the proxy of this node has not confirmed it yet".to_owned()],
        };
        warnings.extend(given);
        warnings.extend(closed);
        warnings.extend(missing_certificates(context, call)(&route));
        warnings.extend(wildcard_warning(context, &route).filter(|_| call.rights.is_operator()));
        warnings.extend(foreign.into_iter().filter(|_| call.rights.is_operator()));
        Ok(RouteChange { route, created, durability: Some(durability_name(written.durability)), warnings })
    }
}

/// Returns a warning if another project's route has a wildcard above a host of `route`. Members
/// cannot add such a route later.
fn wildcard_warning(context: &Context, route: &Route) -> Option<String> {
    let directory = context.fleet.identity().directory();
    let hosts = route.rule.hosts();
    context.edge.state()?.plan.routes.iter().find_map(|other| {
        let (project, _) = directory.owner(&other.name).filter(|(own, _)| !access::rights::owns(own, &route.name))?;
        let patterns = other.rule.hosts();
        let is_below = |host: &&String| patterns.iter().any(|own| own != *host && covers_host(own, host));
        let host = hosts.iter().find(is_below)?;
        Some(format!(
            "route {} of project {project} can take the requests for {host}; remove it, or use another host",
            other.name
        ))
    })
}

/// Returns a function that warns a member, who cannot list certificates, of a route without one.
fn missing_certificates(context: &Context, call: &Call) -> impl Fn(&Route) -> Vec<String> + use<> {
    let all = if call.rights.mesh.is_none() { context.certificates.loaded() } else { Vec::new() };
    let cause = |view: CertificateView| match view.state {
        CertificateState::Valid | CertificateState::Pending | CertificateState::Ordering => None,
        CertificateState::Unavailable => Some((view.name, format!("pass this on to an operator: {}", view.error?))),
        // The error can quote the operator's DNS hook.
        CertificateState::Failed | CertificateState::Expired => Some((
            view.name,
            "check that the name leads to the mesh; `shoal route cert ls` tells an operator more".into(),
        )),
    };
    let causes: BTreeMap<String, String> = all.into_iter().filter_map(cause).collect();
    move |route| {
        let hosts = route.rule.hosts().into_iter().filter(|_| route.tls.mode != TlsMode::Off);
        hosts.filter_map(|host| Some(format!("{host} has no certificate; {}", causes.get(&host)?))).collect()
    }
}

/// Returns the names in `route` that mean no service, and a warning for each service of a project
/// that does not own the route.
async fn bind(context: &Context, route: &Route) -> Result<(BTreeSet<String>, Vec<String>), Problem> {
    let names = rows::server_names(route);
    let route = route.name.clone();
    let query = move |core: &Core, _| {
        let warning = |name: &String| {
            let project = core.service(name)?.0.spec.project().filter(|own| !access::rights::owns(own, &route))?;
            Some(format!("{name} is a service of project {project}; the target {name}.local means a host's container"))
        };
        let warnings: Vec<String> = names.iter().filter_map(warning).collect();
        let unbound: BTreeSet<String> = names.into_iter().filter(|name| core.service(name).is_none()).collect();
        (unbound, warnings)
    };
    context.query(query).await
}

impl Operation<Context> for request::HttpRouteRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = &self.name;
        if !ROUTES.exists(&context.mesh, name).await? {
            return Err(defined_elsewhere(find(&*fresh(context).await?, name)?));
        }
        let written = context.write(call, ROUTES.delete(name)).await?;
        context.edge.refresh().await;
        Ok(Done { subject: name.to_owned(), durability: Some(durability_name(written.durability)), count: None })
    }
}

impl Operation<Context> for request::ProxyExplain {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Explanation, Problem> {
        let question = self.body;
        let state = fresh(context).await?;
        let Some(folder) = context.edge.folder().filter(|_| !state.plan.routes.is_empty()) else {
            let reason = "this node has no routes, so no proxy runs".to_owned();
            return Ok(Explanation { reason, ..Explanation::default() });
        };
        match proxy::ask::<Explanation>(folder, Request::Explain(question)).await {
            Ok(explanation) if call.rights.mesh.is_some() => Ok(explanation),
            Ok(explanation) => Ok(for_member(explanation, &state, call)),
            Err(proxy::ProxyError::Refused(reason)) => Err(Problem::refused(reason)),
            Err(error) => {
                let detail = state.error.clone().unwrap_or_else(|| error.to_string());
                Err(Problem::new(ProblemKind::Unreachable, "the proxy did not answer", detail))
            }
        }
    }
}

/// Reduces an explanation to the caller's routes. A foreign route counts as none.
fn for_member(explanation: Explanation, state: &State, call: &Call) -> Explanation {
    let Explanation { route, mut others, middlewares, path, backends, backend, status, reason } = explanation;
    let is_own = |name: &str| find(state, name).is_ok_and(|route| view::details(route, state).restrict(&call.rights));
    others.retain(|other| is_own(&other.name));
    let Some(chosen) = route.filter(|chosen| is_own(&chosen.name)) else {
        let reason = "no route of your projects takes the request".to_owned();
        return Explanation { others, reason, ..Explanation::default() };
    };
    // An operator's route with a project's name can have foreign backends, and a fault can name any
    // object.
    let mut endpoints = state.plan.endpoints.get(&chosen.name).into_iter().flatten();
    if endpoints.all(|endpoint| call.rights.sees(&endpoint.service))
        && find(state, &chosen.name).is_ok_and(|route| route.fault.is_none())
    {
        return Explanation { route: Some(chosen), others, middlewares, path, backends, backend, status, reason };
    }
    let reason = format!("`shoal route inspect {}` has the details", chosen.name);
    Explanation { route: Some(chosen), others, middlewares, path, backends: Vec::new(), backend: None, status, reason }
}

impl Operation<Context> for request::ProxyStats {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<NodeStats>, Problem> {
        let each = async |(id, node): (NodeId, String)| match peers::ask(
            &context.mesh,
            &context.edge,
            &id,
            ReadStats {},
        )
        .await
        {
            Ok(stats) => NodeStats { node, stats, error: None },
            Err(error) => NodeStats { node, stats: None, error: Some(error) },
        };
        let mut nodes =
            futures::future::join_all(proxy_nodes(context, self.node.as_deref()).await?.into_iter().map(each)).await;
        if call.rights.mesh.is_none() {
            let own = own_routes(context, call).await?;
            for stats in nodes.iter_mut().filter_map(|node| node.stats.as_mut()) {
                stats.routes.retain(|route| own.contains(&route.name));
            }
        }
        Ok(nodes)
    }
}

/// Returns the present routes of a member's projects. A route from labels can have any name.
async fn own_routes(context: &Context, call: &Call) -> Result<BTreeSet<String>, Problem> {
    let services = context.visible_services(call).await?;
    let Some(state) = context.edge.state() else { return Ok(BTreeSet::new()) };
    let is_own = |route: &&Route| match &route.source {
        Source::Command => call.rights.sees(&route.name),
        Source::Compose(owner) | Source::Traefik(owner) => services.contains(owner),
    };
    Ok(state.plan.routes.iter().filter(is_own).map(|route| route.name.clone()).collect())
}

impl Operation<Context> for request::ProxyLog {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<NodeLog>, Problem> {
        let tail = self.tail.unwrap_or(TAIL_DEFAULT);
        let positions = self.after.as_deref().unwrap_or_default();
        let each = async |(id, node): (NodeId, String)| {
            let id = id.to_string();
            let mut positions = positions.split(',').filter_map(|pair| pair.split_once('='));
            let after = positions.find(|(own, _)| *own == id).map(|(_, position)| position.to_owned());
            match peers::ask(&context.mesh, &context.edge, &id, ReadLog { tail, after: after.clone() }).await {
                Ok(peers::Part { lines, next, .. }) => NodeLog { id, node, lines, next: Some(next), error: None },
                Err(error) => NodeLog { id, node, lines: Vec::new(), next: after, error: Some(error) },
            }
        };
        Ok(futures::future::join_all(proxy_nodes(context, self.node.as_deref()).await?.into_iter().map(each)).await)
    }
}

impl Operation<Context> for request::ProxySettingsGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<ProxySettings, Problem> {
        rows::read_settings(&context.mesh).await
    }
}

impl Operation<Context> for request::ProxySettingsPut {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let settings = self.body;
        settings.check().map_err(Problem::refused)?;
        let written = context.write(call, SETTINGS.put(SETTINGS_ID, &settings.into())).await?;
        context.edge.refresh().await;
        Ok(Done { subject: "settings".to_owned(), durability: Some(durability_name(written.durability)), count: None })
    }
}

/// Validates a route that is about to be stored under `name`.
async fn check(context: &Context, route: &Route, name: &str, is_new: bool) -> Result<(), Problem> {
    let refused = |detail: String| Err(Problem::refused(detail));
    if route.name != name {
        return refused(format!("the path names the route {name}, but the body names {}", route.name));
    }
    if route.source != Source::Command || route.fault.is_some() {
        return refused(format!("route {name}: only the node sets the fields `source` and `fault`"));
    }
    if let Err(error) = route.check() {
        return refused(error.to_string());
    }
    route.rule.check_hosts().map_err(Problem::refused)?;
    let settings = rows::read_settings(&context.mesh).await?;
    let known: Vec<String> = settings.entry_points().into_iter().flat_map(|entry_point| entry_point.names).collect();
    if let Some(unknown) = route.entry_points.iter().find(|name| !known.contains(name)) {
        let hint = format!("add it: shoal route settings --entry-point {unknown}=PORT");
        return refused(format!("route {name}: there is no entry point {unknown}, only {}; {hint}", known.join(", ")));
    }
    let Some(state) = context.edge.state().filter(|_| is_new) else { return Ok(()) };
    match find(&state, name) {
        Ok(other) if other.source != Source::Command => Err(defined_elsewhere(other)),
        _ if state.plan.routes.len() >= ROUTES_MAX => refused(format!("a mesh can have at most {ROUTES_MAX} routes")),
        _ if context.fleet.identity().directory().owner(name).is_some() => {
            operation::store_shares::check_reserve("routes", state.plan.routes.len() + 1, ROUTES_MAX)
        }
        _ => Ok(()),
    }
}

/// Returns the error for an attempt to change a route that is not stored.
fn defined_elsewhere(route: &Route) -> Problem {
    let name = &route.name;
    let (place, owner) = match &route.source {
        Source::Command => return not_found(name),
        Source::Compose(owner) => ("x-mesh.routes", owner),
        Source::Traefik(owner) => ("the labels", owner),
    };
    let message = Message::from(format!("route {name} comes from {place} of ")).and(Message::services([owner]));
    Problem::naming(Problem::conflict, message.and("; change it there"))
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Route, Problem> {
    state.plan.routes.iter().find(|route| route.name == name).ok_or_else(|| not_found(name))
}

fn not_found(name: &str) -> Problem {
    Problem::not_found(format!("no route {name}; `shoal route ls` lists them"))
}

/// Returns the routes with all changes that were made before this call.
async fn fresh(context: &Context) -> Result<Arc<State>, Problem> {
    let state = context.edge.refresh().await.or_else(|| context.edge.state());
    state.ok_or_else(|| {
        Problem::new(ProblemKind::Unavailable, "starting", "this node has not loaded its routes yet; try again")
    })
}

/// Returns the id and name of the node that the request names, or of every live member.
async fn proxy_nodes(context: &Context, node: Option<&str>) -> Result<Vec<(NodeId, String)>, Problem> {
    if let Some(wanted) = node {
        return operation::nodes::find(context, wanted).await.map(|node| vec![(node.id, node.name)]);
    }
    let query = |core: &Core, _| {
        let live = core.nodes().filter(|node| matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect));
        let serving = live.filter(|node| node.facts.v != 0 && core.is_trusted(&node.id));
        serving.map(|node| (node.id.clone(), node.name().to_owned())).collect::<Vec<_>>()
    };
    let mut nodes = context.query(query).await?;
    nodes.sort_by(|one, other| one.1.cmp(&other.1));
    Ok(nodes)
}
