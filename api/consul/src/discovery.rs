//! The endpoints below `catalog/` and `health/`.

use crate::answers::{Arguments, View};
use crate::document::{CatalogDocument, CheckDocument, HealthDocument, NodeDocument, ServiceDocument};
use crate::filter::Filter;
use crate::reply::{Answer, Error};
use crate::request::Request;
use catalog::{Catalog, Node, Topic};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeWithServices<'a, S> {
    node: Option<NodeDocument<'a>>,
    services: Option<S>,
}

pub(crate) async fn datacenters(request: Request) -> Answer {
    Ok(request.json(&request.catalog().await?.datacenters()))
}

pub(crate) async fn nodes(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        arguments.json(&filter.apply(catalog.nodes(&arguments.selection).into_iter().map(NodeDocument::from))?)
    }
    request.watch_catalog(View { name: "nodes", topic: Topic::Nodes, render }).await
}

pub(crate) async fn services(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, _: &Filter) -> Answer {
        arguments.json(&catalog.services(&arguments.selection))
    }
    /// A filter sees all fields of the instances, as in Consul 1.14 and later.
    fn render_filtered(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let mut services: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for entry in catalog.entries().filter(|entry| catalog.selects(&arguments.selection, entry.node)) {
            if filter.accepts(&CatalogDocument::from(entry))? {
                services.entry(&entry.instance.name).or_default().extend(&entry.instance.tags);
            }
        }
        arguments.json(&services)
    }
    let view = match request.query.get("filter") {
        Some(_) => View { name: "filtered services", topic: Topic::All, render: render_filtered },
        None => View { name: "services", topic: Topic::Services, render },
    };
    request.watch_catalog(view).await
}

pub(crate) async fn service(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let selection = catalog::Filter { passing: false, ..arguments.selection.clone() };
        let entries = catalog.service(&arguments.name, &selection);
        arguments.json(&filter.apply(entries.into_iter().map(CatalogDocument::from))?)
    }
    let topic = Topic::service(request.name("service name")?);
    request.watch_catalog(View { name: "service", topic, render }).await
}

pub(crate) async fn node(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let Some(node) = find_node(catalog, arguments) else { return arguments.json(&()) };
        let by_id = BTreeMap::from_iter(services_on(catalog, node, filter)?.into_iter().map(|own| (own.id, own)));
        arguments.json(&NodeWithServices { node: Some(node.into()), services: Some(by_id) })
    }
    request.name("node name")?;
    request.watch_catalog(View { name: "node", topic: Topic::All, render }).await
}

pub(crate) async fn node_services(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let node = find_node(catalog, arguments);
        let services = node.map(|node| services_on(catalog, node, filter)).transpose()?;
        arguments.json(&NodeWithServices { node: node.map(NodeDocument::from), services })
    }
    request.name("node name")?;
    request.watch_catalog(View { name: "node services", topic: Topic::All, render }).await
}

pub(crate) async fn service_health(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let entries = catalog.service(&arguments.name, &arguments.selection);
        arguments.json(&filter.apply(entries.into_iter().map(HealthDocument::from))?)
    }
    let topic = Topic::service(request.name("service name")?);
    request.watch_catalog(View { name: "service health", topic, render }).await
}

pub(crate) async fn service_checks(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let selection = catalog::Filter { passing: false, tags: Vec::new(), ..arguments.selection.clone() };
        let entries = catalog.service(&arguments.name, &selection);
        arguments.json(&filter.apply(entries.iter().flat_map(|entry| CheckDocument::of_instance(entry.instance)))?)
    }
    let topic = Topic::service(request.name("service name")?);
    request.watch_catalog(View { name: "service checks", topic, render }).await
}

pub(crate) async fn node_checks(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        arguments.json(&filter.apply(checks_on(catalog, find_node(catalog, arguments).as_slice()))?)
    }
    request.name("node name")?;
    request.watch_catalog(View { name: "node checks", topic: Topic::All, render }).await
}

pub(crate) async fn checks_in_state(request: Request) -> Answer {
    fn render(catalog: &Catalog, arguments: &Arguments, filter: &Filter) -> Answer {
        let checks = checks_on(catalog, &catalog.nodes(&arguments.selection)).into_iter();
        arguments.json(&filter.apply(checks.filter(|check| ["any", check.status].contains(&arguments.name.as_str())))?)
    }
    request.name("check state")?;
    request.watch_catalog(View { name: "checks", topic: Topic::All, render }).await
}

/// Finds the node that the path names, by name or id, in the data centre of the query.
fn find_node<'a>(catalog: &'a Catalog, arguments: &Arguments) -> Option<&'a Node> {
    let selection = catalog::Filter { datacenter: arguments.selection.datacenter.clone(), ..Default::default() };
    let by_name = catalog.node(&arguments.name).filter(|node| catalog.selects(&selection, node));
    by_name.or_else(|| catalog.nodes(&selection).into_iter().find(|node| node.uuid() == arguments.name))
}

fn services_on<'a>(catalog: &'a Catalog, node: &Node, filter: &Filter) -> Result<Vec<ServiceDocument<'a>>, Error> {
    let mut services = filter.apply(catalog.instances_on(&node.name).into_iter().map(ServiceDocument::from))?;
    services.sort_by_key(|service| service.id);
    Ok(services)
}

/// Returns the checks of `nodes` and of their instances, in the order of the nodes.
fn checks_on<'a>(catalog: &'a Catalog, nodes: &[&'a Node]) -> Vec<CheckDocument<'a>> {
    let mut of_instances: BTreeMap<&str, Vec<CheckDocument<'a>>> = BTreeMap::new();
    for entry in catalog.entries() {
        of_instances.entry(&entry.node.name).or_default().extend(CheckDocument::of_instance(entry.instance));
    }
    let of_node = |node: &&'a Node| {
        CheckDocument::of_node(node).chain(of_instances.remove(node.name.as_str()).unwrap_or_default())
    };
    nodes.iter().flat_map(of_node).collect()
}
