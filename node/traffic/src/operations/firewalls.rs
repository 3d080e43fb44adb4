//! Warns of the ports that the firewalls of the nodes' hosts block or cannot protect.

use crate::Context;
use access::Message;
use client::view::is_standard;
use cluster::requests;
use container::{HostPort, Protocol};
use network::Advice;
use operation::Call;
use routes::Route;
use scheduler::core::Core;
use service::{NodeId, NodeLiveness, ServiceSpec};
use std::collections::BTreeMap;

/// Returns the lines for a node's `answer`. A stolen worker must not suggest commands.
fn lines(answer: Option<Vec<Advice>>, is_trusted: bool) -> Vec<String> {
    let finding = match answer {
        Some(all) if is_trusted || all.is_empty() => return all.iter().map(ToString::to_string).collect(),
        Some(_) => "the firewall blocks a published port, or leaves it open to everybody",
        None => "the firewall was not checked",
    };
    vec![format!("{finding}; run shoal system doctor there")]
}

/// Asks `nodes`, each given with its name, about published `ports` or about those of the proxy.
pub async fn warnings(
    context: &Context,
    call: &Call,
    nodes: &[(NodeId, String)],
    ports: &[HostPort],
    is_proxy: bool,
) -> Vec<String> {
    let mut pending = Vec::new();
    for (id, _) in nodes {
        pending.push(requests::ask_firewall(&context.mesh, id, ports.to_vec(), is_proxy));
    }
    let answers = futures::future::join_all(pending).await;
    let mut names = BTreeMap::<String, Vec<&str>>::new();
    let trusted = context.query(|core: &Core, _| Vec::from_iter(core.trusted().map(|node| node.id.clone()))).await;
    let trusted = trusted.unwrap_or_default();
    for ((id, name), answer) in nodes.iter().zip(answers) {
        for text in lines(answer, trusted.contains(id)) {
            names.entry(host::error::brief(&text)).or_default().push(name);
        }
    }
    let otherwise = "the hosts' firewalls may block a port, or leave it open to everybody; ask an operator";
    let texts = names.iter().map(|(text, names)| format!("on {}: {text}", names.join(", ")));
    let mut warnings = Vec::from_iter(texts.map(|text| Message::about_host(text, otherwise).render(&call.rights)));
    warnings.dedup();
    warnings
}

/// Checks the ports that the proxies will open for the routes of a service.
pub async fn for_service(context: &Context, call: &Call, spec: &ServiceSpec) -> Vec<String> {
    if spec.routes.is_empty() && spec.traefik_workload().is_none() {
        return Vec::new();
    }
    for_routes(context, call, &spec.routes).await
}

/// Checks the ports that the proxies will open for `routes`, which are not stored yet.
pub(super) async fn for_routes(context: &Context, call: &Call, routes: &[Route]) -> Vec<String> {
    let settings = crate::routes::edge::rows::read_settings(&context.mesh).await.unwrap_or_default();
    let mut new = settings.entry_points();
    let named = Vec::from_iter(routes.iter().flat_map(|route| route.ports(&new)));
    new.retain(|own| named.contains(&own.port) || routes.is_empty() && own.names.iter().any(|name| is_standard(name)));
    if let Some(state) = context.edge.state() {
        new.retain(|own| state.served.snapshot.entry_points.iter().all(|open| open.port != own.port));
    }
    let ports = Vec::from_iter(new.iter().map(|own| HostPort {
        port: own.port,
        protocol: Protocol::Tcp,
        address: own.address,
    }));
    if ports.is_empty() {
        return Vec::new();
    }
    let query = |core: &Core, _| -> Vec<(NodeId, String)> {
        let alive = core.trusted().filter(|node| node.liveness == NodeLiveness::Alive);
        alive.map(|node| (node.id.clone(), node.name().to_owned())).collect()
    };
    let nodes = context.query(query).await.unwrap_or_default();
    warnings(context, call, &nodes, &ports, true).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_can_suggest_a_command() {
        let answer = Some(vec![Advice { cause: "closed".to_owned(), remedy: "run: reboot".to_owned() }]);
        assert_eq!([true, false].map(|own| lines(answer.clone(), own)[0].contains("reboot")), [true, false]);
        assert!(lines(Some(Vec::new()), false).is_empty());
    }
}
