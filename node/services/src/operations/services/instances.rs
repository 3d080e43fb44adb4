//! Operations that list the instances of services, their logs and their published ports.

use super::view::{find_id, route_table};
use crate::Context;
use client::view::{InstanceView, LogView, RouteView, RoutesView};
use client::{Problem, request};
use cluster::requests;
use container::HostPort;
use operation::{Call, Operation};
use scheduler::core::{Cluster, Core};
use scheduler::workload::{LogPart, LogQuery};
use service::{InstanceRow, Ms, NodeId, NodeLiveness, Phase};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of log lines per instance in one response.
const TAIL_MAX: usize = 10_000;

impl Operation<Context> for request::Instances {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<InstanceView>, Problem> {
        if let Some(service) = &self.service {
            context.check_sees_service(call, service).await?;
        }
        let service = match self.service.as_ref() {
            Some(name) => Some(find_id(context, name).await?),
            None => None,
        };
        let node = match self.node.as_ref() {
            Some(name) => Some(operation::nodes::find(context, name).await?.id),
            None => None,
        };
        let query = move |core: &Core, now: Ms| -> Vec<InstanceView> {
            let rows: Vec<&InstanceRow> =
                service.map_or_else(|| core.instances().collect(), |id| core.instances_of(&id).collect());
            let mut views: Vec<InstanceView> = rows
                .into_iter()
                .filter(|row| node.as_ref().is_none_or(|id| row.node == *id))
                .map(|row| instance_view(core, row, now))
                .collect();
            views.sort_by_cached_key(|view| {
                (
                    view.instance.service.clone(),
                    view.instance.slot.clone(),
                    !view.desired,
                    std::cmp::Reverse(view.instance.id.clone()),
                )
            });
            views
        };
        context.query(query).await
    }
}

/// Collects the logs of a service's instances from their nodes. An unreachable node is reported as
/// an error in its instances' entries.
impl Operation<Context> for request::ServiceLogs {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<LogView>, Problem> {
        let id = find_id(context, &self.name).await?;
        crate::operations::confine::check_logs(context, call, &id).await?;
        let tail = self.tail.unwrap_or(usize::MAX);
        let since = self.since;
        let after = positions(self.after.as_deref().unwrap_or_default())?;
        // Fetch one line more than the response limit, in order to detect that the log had to be
        // truncated.
        let log_query = |id: &str| LogQuery {
            tail: tail.min(TAIL_MAX + 1),
            since,
            times: self.times,
            after: after.get(id).cloned(),
        };
        let query = move |core: &Core, now: Ms| -> Vec<InstanceView> {
            core.instances_of(&id).map(|row| instance_view(core, row, now)).collect()
        };
        let views = context.query(query).await?;
        let me = NodeId::new(context.mesh.id());
        // An instance without a container has no log yet.
        let wrote = |view: &InstanceView| view.instance.phase > Phase::Starting || view.instance.container.is_some();
        let pending = views.into_iter().filter(wrote).map(|view| {
            let me = me.clone();
            let log_query = log_query(&view.instance.id);
            let goes_on = log_query.after.is_some();
            async move {
                let part = if view.node_liveness != NodeLiveness::Alive {
                    let state = view.node_liveness.word();
                    Err(format!("its node is {state}, and only that node has the log; `shoal service ps` names it"))
                } else if view.instance.node == me {
                    context.replicas.runner.logs(&view.instance.id, log_query).await.map_err(|error| error.to_string())
                } else {
                    let part =
                        requests::ask_logs(&context.mesh, &view.instance.node, &view.instance.id, log_query).await;
                    part.map_err(|error| format!("its node did not send its log: {}", error.reason()))
                };
                let (mut part, error) = match part {
                    Ok(part) => (part, None),
                    Err(error) => (LogPart::default(), Some(error)),
                };
                if !goes_on && part.lines.len() > TAIL_MAX {
                    let dropped = part.lines.len() - TAIL_MAX;
                    part.lines.drain(..dropped);
                    part.stderr = part.stderr.iter().filter_map(|index| index.checked_sub(dropped)).collect();
                    part.gap = true;
                }
                let task = format!("{}.{}", view.name, &view.instance.id);
                let next = Some(part.next).filter(|next| !next.is_empty());
                LogView {
                    task,
                    node: view.node_name,
                    lines: part.lines,
                    stderr: part.stderr,
                    error,
                    next,
                    gap: part.gap,
                }
            }
        });
        Ok(futures::future::join_all(pending).await)
    }
}

/// Parses `ID=POSITION,ID=POSITION`: the log position from which each instance continues.
fn positions(text: &str) -> Result<BTreeMap<String, String>, Problem> {
    let read = |entry: &str| entry.split_once('=').map(|(id, position)| (id.to_owned(), position.to_owned()));
    let each = text.split(',').filter(|entry| !entry.is_empty());
    let read = |entry| read(entry).ok_or_else(|| Problem::bad_request(format!("after={entry}: not ID=POSITION")));
    each.map(read).collect()
}

impl Operation<Context> for request::Routes {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<RoutesView, Problem> {
        let table = context.query(|core: &Core, _| route_table(core)).await?;
        let ports: Vec<RouteView> = table
            .ingress
            .into_iter()
            .map(|(HostPort { port, protocol, address }, ingress)| RouteView {
                published: port,
                protocol,
                host_ip: address,
                ingress,
            })
            .collect();
        Ok(RoutesView { ports, services: table.services })
    }
}

fn instance_view(cluster: &Cluster, row: &InstanceRow, now: Ms) -> InstanceView {
    let node = cluster.nodes().find(|node| node.id == row.node);
    let liveness = node.map_or(NodeLiveness::Down, |node| node.liveness);
    let node_away = node.is_some_and(|node| node.away);
    let lost = matches!(liveness, NodeLiveness::Down | NodeLiveness::Left) && !node_away;
    InstanceView {
        instance: row.clone(),
        name: row.slot.task_name(&row.service),
        node_name: node.map_or_else(|| row.node.to_string(), |node| node.name().to_owned()),
        node_liveness: liveness,
        path: node.map(|node| node.path).unwrap_or_default(),
        node_away,
        desired: !lost && !row.phase.ended() && row.phase != Phase::Stopping,
        age_ms: now.saturating_sub(row.changed_ms),
    }
}
