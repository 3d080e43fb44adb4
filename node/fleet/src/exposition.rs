//! The pages of metrics that Prometheus scrapes: of one node, and of all nodes.

use super::{Caller, Fleet, FleetError, NodeProcess, Request, Work};
use observe::Host;
use p2p::membership::Member;
use scheduler::condition::Severity;
use scheduler::core::Core;
use scheduler::core::conditions::Conditions;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use text::prometheus::{Exposition, label_name};

/// Asks for the text of a node's `/metrics`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Expose {}

impl Request for Expose {
    const KIND: &'static str = "exposition";
    type Answer = String;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<String, FleetError> {
        of_this_node(fleet).await
    }
}

/// Returns the metrics of this host, and those of its node if one runs.
pub async fn of_this_node(fleet: &Fleet) -> Result<String, FleetError> {
    let of_node = match fleet.process() {
        Some(process) => of_mesh(process).await?.to_string(),
        None => String::new(),
    };
    let read = move |host: &Host| {
        let mut page = host.exposition()?;
        page.merge(&of_node, &[]).map_err(FleetError::failed)?;
        Ok(page.to_string())
    };
    fleet.blocking(Work::Read, read).await
}

/// Returns the metrics of all nodes. Each sample has its node's name as `node` and as `instance`.
pub async fn of_all_nodes(fleet: &Fleet) -> Result<String, FleetError> {
    let nodes = fleet.nodes(None).await?;
    let all = fleet.ask_all(nodes.clone(), &Expose {}).await?;
    let warnings = all.warnings();
    let answers = all.answers.into_iter().map(|(node, text)| (node, Some(text)));
    let pages = answers.chain(all.failures.into_iter().map(|(node, _)| (node, None)));
    let pages = pages.map(|(node, text)| (node.unique_name(&nodes), text)).collect();
    host::spawn_blocking(move || merge(pages, &warnings)).await.map_err(FleetError::failed)
}

fn merge(pages: Vec<(String, Option<String>)>, warnings: &[String]) -> String {
    let mut all = Exposition::default();
    for (name, text) in pages {
        let labels = [("node", name.as_str()), ("instance", name.as_str())];
        let is_up = text.is_some_and(|text| all.merge(&text, &labels).is_ok());
        all.add("shoal_node_up", "1 if this page has the metrics of the node.", &labels, f64::from(is_up));
    }
    let comments: String = warnings.iter().map(|warning| format!("# warning: {}\n", super::plain(warning))).collect();
    format!("{comments}{all}")
}

/// Returns the metrics of the mesh as this node sees it, and those of its API and its HTTP proxy.
pub async fn of_mesh(process: &NodeProcess) -> Result<Exposition, FleetError> {
    let status = process.mesh.status().await?;
    let query = |core: &Core, _| {
        let works = core.instances().filter(|row| row.works()).count();
        (core.services().count(), core.instances().count(), works, core.nodes().count())
    };
    let (services, instances, working, nodes) = process.handle.query(query).await.ok_or(p2p::mesh::Error::Stopped)?;
    let mut page = Exposition::default();
    for (name, help, value) in [
        ("members_alive", "Members that answer.", status.alive),
        ("members_suspect", "Members that have not answered lately.", status.suspect),
        ("members_down", "Members that do not answer.", status.down),
        ("connections", "Open connections to peers.", status.connections),
        ("rows", "Rows of the replicated table, including tombstones.", status.rows),
        ("tombstones", "Tombstones in the replicated table.", status.tombstones),
        ("quarantined", "Rows that this version does not understand.", status.quarantined.len()),
        ("expelled", "1 if this node was evicted or its key runs elsewhere.", status.expelled.iter().len()),
        ("services", "Known services.", services),
        ("instances", "Known instances.", instances),
        ("instances_working", "Instances that work.", working),
        ("nodes", "Known nodes.", nodes),
    ] {
        page.add(&format!("shoal_{name}"), help, &[], value as f64);
    }
    for (name, value) in &status.counters {
        let help = format!("The mesh's counter {name}.");
        page.add(&format!("shoal_mesh_{}_total", label_name(name)), &help, &[], *value as f64);
    }
    for (name, help, counter) in [
        ("shoal_api_requests_total", "Requests to this node's API.", &process.api_requests),
        ("shoal_api_failures_total", "Requests to this node's API that failed.", &process.api_failures),
    ] {
        page.add(name, help, &[], counter.load(Ordering::Relaxed) as f64);
    }
    let conditions = process.handle.query(Core::conditions).await.ok_or(p2p::mesh::Error::Stopped)?;
    add_conditions(&conditions, &mut page);
    process.mesh.members().await?.iter().for_each(|member| add_member(member, &mut page));
    if let Some(registry) = process.registry.get() {
        registry.report(&mut page, ("listen", "mesh"));
    }
    if let Some(stats) = process.proxy.page(&process.mesh).await {
        page.merge(&stats, &[]).map_err(FleetError::failed)?;
    }
    Ok(page)
}

fn add_conditions(conditions: &Conditions, page: &mut Exposition) {
    for severity in [Severity::Info, Severity::Warning, Severity::Unknown, Severity::Critical] {
        let count = conditions.roots().filter(|condition| condition.severity == severity).count();
        let help = "Health conditions of the mesh, without consequences.";
        page.add("shoal_conditions", help, &[("severity", &severity.to_string())], count as f64);
    }
    let mut keys = BTreeSet::new();
    for condition in conditions.roots().filter(|condition| keys.insert(condition.key())) {
        let kind = condition.kind.to_string();
        let severity = condition.severity.to_string();
        let of_type = condition.subject.of_type.to_string();
        let labels =
            [("kind", &*kind), ("severity", &severity), ("type", &of_type), ("subject", &condition.subject.name)];
        let help = "Start of a health condition, in seconds since 1970.";
        page.add("shoal_condition_start_time_seconds", help, &labels, condition.since_ms as f64 / 1e3);
    }
}

fn add_member(member: &Member, page: &mut Exposition) {
    let id = member.id.to_string();
    let name = member.name.as_str();
    if member.is_self {
        // Dashboards for Swarm join other series with these two.
        let labels = [("node_id", &*id), ("node_name", name), ("container_label_com_docker_swarm_node_id", &id)];
        page.add("node_meta", "1, with the id and the name of this node in the labels.", &labels, 1.0);
        page.add("swarm_node_info", "1, with the id of this node in a label.", &labels[..1], 1.0);
        return;
    }
    let labels = [("peer", &*id), ("name", name)];
    if let Some(rtt) = member.rtt_us {
        page.add("shoal_peer_rtt_seconds", "Round-trip time to the peer.", &labels, rtt as f64 / 1e6);
    }
    if let Some(offset) = member.clock_offset_ms {
        page.add(
            "shoal_peer_clock_offset_seconds",
            "The peer's clock minus this node's.",
            &labels,
            offset as f64 / 1e3,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_or_garbled_node_is_down_and_spoils_no_other() {
        let pages = [("n1", Some("a{node=\"n2\"} 1")), ("n2", Some("a 2\n}")), ("n3", None)];
        let pages = pages.map(|(name, text)| (name.to_owned(), text.map(str::to_owned))).into();
        let text = merge(pages, &["n3 did not\nanswer".to_owned()]);
        let lines: Vec<&str> = text.lines().filter(|line| !line.contains("TYPE") && !line.contains("HELP")).collect();
        let expected = [
            "# warning: n3 did not answer",
            r#"a{node="n1",instance="n1"} 1"#,
            r#"shoal_node_up{node="n1",instance="n1"} 1"#,
            r#"shoal_node_up{node="n2",instance="n2"} 0"#,
            r#"shoal_node_up{node="n3",instance="n3"} 0"#,
        ];
        assert_eq!(lines, expected);
    }
}
