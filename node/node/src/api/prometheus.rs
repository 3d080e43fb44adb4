//! The endpoints that Prometheus calls: pages of metrics and HTTP service discovery.

use super::reply::{Body, Problem, build, json};
use super::{Call, route};
use crate::fleet::targets::{self, PATH_LABEL};
use crate::fleet::{Fleet, NodeProcess, exposition};
use client::view::TargetGroup;
use hyper::Response;
use text::prometheus::{CONTENT_TYPE, label_name};

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn mesh(process: &NodeProcess) -> Answer {
    Ok(page(exposition::of_mesh(process).await?.to_string()))
}

pub(super) async fn node(fleet: &Fleet) -> Answer {
    Ok(page(exposition::of_this_node(fleet).await?))
}

pub(super) async fn cluster(fleet: &Fleet) -> Answer {
    Ok(page(exposition::of_all_nodes(fleet).await?))
}

/// `own` is the address by which the client reached `shoal ui`, if no node serves the request.
pub(super) async fn targets(fleet: &Fleet, call: &Call, own: Option<&str>) -> Answer {
    let groups = match call.text("kind") {
        None | Some("nodes") => targets::nodes(fleet, own).await?,
        Some("programs") => targets::programs(fleet).await?.into_iter().map(with_parameters).collect(),
        Some(other) => return Err(Problem::bad_request(format!("kind={other}: expected nodes or programs"))),
    };
    Ok(json(200, &groups))
}

/// Moves the query of a target's path to labels, because Prometheus would escape the `?`.
fn with_parameters(mut group: TargetGroup) -> TargetGroup {
    let whole = group.labels.get(PATH_LABEL).cloned().unwrap_or_default();
    if let Some((path, query)) = whole.split_once('?') {
        group.labels.insert(PATH_LABEL.to_owned(), path.to_owned());
        let parameters = route::query(query).unwrap_or_default().into_iter();
        group.labels.extend(parameters.map(|(name, value)| (format!("__param_{}", label_name(&name)), value)));
    }
    group
}

fn page(text: String) -> Response<Body> {
    build(200, CONTENT_TYPE, text.into_bytes())
}
