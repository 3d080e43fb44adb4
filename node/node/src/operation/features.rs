//! Checks a changed service or route against members that run an older release. See [`Feature`]
//! for the rules.

use super::context::Context;
use client::Problem;
use routes::Route;
use scheduler::core::Core;
use service::{Feature, Node, NodeLiveness, Port, ServiceRow};
use std::collections::BTreeSet;

/// Returns a warning that names the members that lack a feature of `row` and will ignore it. Fails
/// instead if such a member supports the service's current row, `before`, because it would keep
/// running that outdated version of the service.
pub(super) async fn check_members(
    context: &Context,
    row: &ServiceRow,
    before: Option<&ServiceRow>,
) -> Result<Option<String>, Problem> {
    let name = row.spec.name.clone();
    let needed = row.required_features();
    let before = before.map(ServiceRow::required_features);
    let query = move |core: &Core, _| compare(core.nodes(), &name, &needed, before.as_ref());
    context.query(query).await?.map_err(Problem::refused)
}

fn compare<'a>(
    nodes: impl Iterator<Item = &'a Node>,
    service: &str,
    needed: &BTreeSet<Feature>,
    before: Option<&BTreeSet<Feature>>,
) -> Result<Option<String>, String> {
    let older = older_members(nodes, needed);
    let Some(problem) = describe(&older).map(|lack| format!("service {service} {lack}")) else { return Ok(None) };
    if before.is_some_and(|before| older.iter().any(|(node, _)| node.missing_feature(before).is_none())) {
        return Err(format!(
            "{problem}: the old instances and ports would stay there; upgrade or evict these nodes, or remove the \
             service and create it again"
        ));
    }
    Ok(Some(format!(
        "{problem}: until they are upgraded, these nodes do not run it, publish its ports or resolve its name"
    )))
}

/// Returns "needs the feature F, which shoal lacks on NODES" if a member lacks one of `needed`.
pub(super) fn lack<'a>(nodes: impl Iterator<Item = &'a Node>, needed: &BTreeSet<Feature>) -> Option<String> {
    describe(&older_members(nodes, needed))
}

fn describe(older: &[(&Node, Feature)]) -> Option<String> {
    let (_, feature) = older.first()?;
    let names: BTreeSet<&str> = older.iter().map(|(node, _)| node.name()).collect();
    Some(format!("needs the feature {feature}, which shoal lacks on {}", Vec::from_iter(names).join(", ")))
}

/// Fails if a member cannot read `route`, and would therefore answer its requests with 503.
pub(super) fn check_route<'a>(nodes: impl Iterator<Item = &'a Node>, route: &Route) -> Result<(), String> {
    let needed = route.upstream.keep_slashes.then_some(Feature::KeepSlashes).into_iter().collect();
    let Some((node, feature)) = older_members(nodes, &needed).into_iter().next() else { return Ok(()) };
    Err(format!(
        "route {} needs the feature {feature}, which shoal lacks on {}; upgrade that node",
        route.name,
        node.name()
    ))
}

/// Returns the members that lack one of the features `needed`, each with such a feature.
fn older_members<'a>(nodes: impl Iterator<Item = &'a Node>, needed: &BTreeSet<Feature>) -> Vec<(&'a Node, Feature)> {
    // Skip nodes that have left, and nodes whose feature list we have not received yet (`facts.v`
    // is 0).
    let members = nodes.filter(|node| node.facts.v != 0 && node.liveness != NodeLiveness::Left);
    // A worker must not be able to block a change. Placement still skips it.
    let members = members.filter(|node| !node.is_worker);
    members.filter_map(|node| Some((node, node.missing_feature(needed)?))).collect()
}

/// Returns a warning for each port that an update moves from one host address to all addresses. An
/// update from the CLI of release 0.2.0 does this by accident, because that CLI does not know
/// `host_ip` and drops it.
pub(super) fn widened_ports<'a>(before: &'a [Port], after: &'a [Port]) -> impl Iterator<Item = String> + 'a {
    let widened = before.iter().filter(|old| old.host_ip.is_some() && after.contains(&Port { host_ip: None, ..**old }));
    widened.map(|old| format!("port {} is now published on all addresses", old.on_host()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_member_is_named_and_blocks_an_update_that_adds_a_feature() {
        let node = |name: &str, features| {
            let mut node = Node::default();
            (node.facts.v, node.facts.name, node.facts.features) = (1, name.to_owned(), features);
            node
        };
        let nodes = [node("fresh", Feature::names()), node("dated", BTreeSet::new())];
        let none = BTreeSet::new();
        let needed = BTreeSet::from([Feature::PortAddress]);
        assert_eq!(compare(nodes.iter(), "db", &none, Some(&none)), Ok(None));
        assert_eq!(compare(nodes[..1].iter(), "db", &needed, Some(&none)), Ok(None));
        let problem = "service db needs the feature port-address, which shoal lacks on dated:";
        for before in [None, Some(&needed)] {
            assert!(compare(nodes.iter(), "db", &needed, before).unwrap().unwrap().starts_with(problem));
        }
        assert!(compare(nodes.iter(), "db", &needed, Some(&none)).unwrap_err().starts_with(problem));
        let mut route = Route::from_address("a.test").unwrap();
        assert_eq!(check_route(nodes.iter(), &route), Ok(()));
        route.upstream.keep_slashes = true;
        assert_eq!(check_route(nodes[..1].iter(), &route), Ok(()));
        assert!(check_route(nodes.iter(), &route).unwrap_err().contains("lacks on dated"));
    }
}
