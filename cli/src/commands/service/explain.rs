//! `shoal service explain`: reports why a service or any of its replicas is not in the desired
//! state.

use super::list::conflicts;
use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode};
use crate::error::Error;
use api::docker::document::service::state_word;
use clap::Args;
use container::HealthStatus;
use node::api::view::{InstanceView, ServiceView};
use oci::quantity::{show_ago, show_duration};
use scheduler::core::causes::Cause;
use scheduler::model::{NodeLiveness, Phase, RolloutState};
use scheduler::service::STOP_GRACE_MS;
use std::process::ExitCode;
use std::time::Duration;

/// Explain why a service is not in its desired state
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    at: HostFlag,
}

/// Prints how a service differs from its desired state, and why.
pub(crate) fn run(global: &Global, explain: &Explain) -> Result<ExitCode, Error> {
    let client = Client::new(global, &explain.at)?;
    let view: ServiceView = client.get(&format!("/v1/services/{}", encode(&explain.service)))?;
    let path = format!("/v1/instances?service={}", encode(&view.service.spec.name));
    let instances: Vec<InstanceView> = client.get(&path)?;
    lines(&view, &instances).iter().for_each(|line| println!("{line}"));
    Ok(ExitCode::SUCCESS)
}

/// Returns the lines of the report.
fn lines(view: &ServiceView, instances: &[InstanceView]) -> Vec<String> {
    let name = &view.service.spec.name;
    let mut out = vec![match view.job {
        Some(job) => format!("{name}: {}, {} running", super::wait::job_progress(job), view.running),
        None => format!("{name}: {}/{} running, {} up to date", view.running, view.wanted, view.current),
    }];
    // Nodes that run an older version leave `causes` empty. In that case, print `no_fit`, the
    // message that explains why a replica cannot be scheduled.
    out.extend(view.no_fit.clone().filter(|_| view.causes.is_empty()));
    out.extend(view.causes.iter().map(cause));
    out.extend(conflicts(view));
    out.extend(
        view.lost_ports
            .iter()
            .map(|lost| format!("{lost}, which is older: publish another (--publish-rm, --publish-add)")),
    );
    out.extend(rollout(view));
    let mut slots: Vec<&str> = instances.iter().map(|instance| instance.name.as_str()).collect();
    slots.dedup();
    let mut waits: Vec<(WaitReason, Vec<&str>)> = Vec::new();
    for slot in slots {
        let of_slot: Vec<&InstanceView> = instances.iter().filter(|instance| instance.name == slot).collect();
        let Some(wait) = waits_for(view, &of_slot) else { continue };
        match waits.iter_mut().find(|(other, _)| other.what == wait.what) {
            Some((other, slots)) => {
                slots.push(slot);
                // Replicas with the same reason share one output line. Use the name and details of
                // the most recently changed replica for that line.
                if wait.age_ms < other.age_ms {
                    *other = wait;
                    slots.rotate_right(1);
                }
            }
            None => waits.push((wait, vec![slot])),
        }
    }
    waits.sort_by_key(|(wait, _)| wait.age_ms);
    out.extend(waits.iter().map(|(wait, slots)| {
        let more = match slots.len() - 1 {
            0 => String::new(),
            1 => format!("; {} too", slots[1]),
            count => format!("; {count} more slots too"),
        };
        format!("{} {}{more}", slots[0], wait.line)
    }));
    out.extend(instances.iter().filter_map(unreached));
    out
}

/// Returns a warning if the instance is healthy but the queried node cannot reach it.
fn unreached(instance: &InstanceView) -> Option<String> {
    let trouble = instance.path.trouble().filter(|_| instance.instance.works())?;
    let InstanceView { name, node_name, .. } = instance;
    Some(format!("{name} on {node_name} is healthy but unreachable from this node: {}; {}", trouble.what, trouble.hint))
}

/// Formats a failure cause and its count as one line.
fn cause(cause: &Cause) -> String {
    let Some(node) = &cause.node else {
        let more = if cause.count > 1 { format!(" ({} slots wait)", cause.count) } else { String::new() };
        return format!("{}{more}", cause.text);
    };
    let ago = show_ago(Duration::from_millis(cause.age_ms)).to_lowercase();
    let times = if cause.count > 1 { format!("{} times, the last ", cause.count) } else { String::new() };
    format!("failed {times}{ago} on {node}: {}", cause.text)
}

/// The reason why a replica is not ready.
#[derive(Debug)]
struct WaitReason {
    /// Key for grouping replicas that are waiting for the same reason.
    what: String,
    /// The text to print, including details such as the node and elapsed time.
    line: String,
    age_ms: u64,
}

/// Describes the state of the last update. Returns `None` if there was none or it completed without
/// a message.
fn rollout(view: &ServiceView) -> Option<String> {
    let rollout = view.rollout.as_ref()?;
    let name = &view.service.spec.name;
    let word = state_word(rollout.state);
    let message = if rollout.message.is_empty() { String::new() } else { format!(": {}", rollout.message) };
    Some(match rollout.state {
        RolloutState::Updating | RolloutState::RollbackStarted if view.current == view.wanted => {
            let config = if rollout.state == RolloutState::Updating {
                &view.service.spec.update
            } else {
                &view.service.spec.rollback
            };
            let monitor = show_duration(Duration::from_millis(config.monitor_ms));
            format!(
                "update {word}{message}: every slot has its new template, and is watched for {monitor} before it counts as done"
            )
        }
        RolloutState::Updating | RolloutState::RollbackStarted => {
            format!("update {word}{message}: {} of {} slots are updated and healthy", view.current, view.wanted)
        }
        RolloutState::Paused | RolloutState::RollbackPaused => format!(
            "update {word}{message}: nothing is replaced until the next change (fix it: shoal service update {name} …; roll back: shoal \
             service rollback {name})"
        ),
        RolloutState::Completed | RolloutState::RollbackCompleted if rollout.message.is_empty() => return None,
        RolloutState::Completed | RolloutState::RollbackCompleted => format!("update {word}{message}"),
    })
}

/// Returns the reason why a replica is not ready, given that replica's instances. Returns `None` if
/// it is ready or has no live instance.
fn waits_for(view: &ServiceView, instances: &[&InstanceView]) -> Option<WaitReason> {
    let lives = |instance: &&&InstanceView| {
        let gone = matches!(instance.node_liveness, NodeLiveness::Down | NodeLiveness::Left) && !instance.node_away;
        !instance.instance.phase.ended() && !gone
    };
    let current = |instance: &&&InstanceView| instance.instance.revision == view.revision;
    let live: Vec<&&InstanceView> = instances.iter().filter(lives).collect();
    let stopping = live.iter().find(|instance| instance.instance.phase == Phase::Stopping);
    let since = |instance: &InstanceView| show_duration(Duration::from_secs(instance.age_ms / 1000));
    if let Some(new) =
        live.iter().copied().find(|instance| current(instance) && instance.instance.phase != Phase::Stopping)
    {
        let row = &new.instance;
        let what = match (row.phase, row.health) {
            _ if row.works() => return None,
            (Phase::Running, _) if row.unready.is_some() => "has not passed its readiness check",
            (Phase::Running, HealthStatus::Starting) if view.service.spec.template.container.healthcheck.is_some() => {
                "has not passed its health check yet"
            }
            (Phase::Running, HealthStatus::Starting) => "does not listen on its ports yet",
            (Phase::Running, _) => "fails its health check",
            (Phase::Preparing, _) => "is pulling its image",
            (Phase::Starting, _) => "is being started",
            _ => "waits for its node to start it",
        };
        let cause = row.unready.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
        let line = format!("on {} {what} ({}){cause}", new.node_name, since(new));
        return Some(WaitReason { what: what.to_owned(), line, age_ms: new.age_ms });
    }
    if let Some(old) = stopping {
        let grace = view.service.spec.template.container.stop_grace_ms.unwrap_or(STOP_GRACE_MS);
        let grace = show_duration(Duration::from_millis(grace));
        let why = &old.instance.message;
        let line =
            format!("waits for its instance on {} to stop ({}, it may take {grace}): {why}", old.node_name, since(old));
        return Some(WaitReason { what: format!("stop: {why}"), line, age_ms: old.age_ms });
    }
    let old = live.first()?;
    let under_way = view
        .rollout
        .as_ref()
        .is_some_and(|rollout| matches!(rollout.state, RolloutState::Updating | RolloutState::RollbackStarted));
    let turn = if under_way { ", waiting for earlier slots to become healthy" } else { "" };
    let line = format!("on {} still runs the previous version{turn}", old.node_name);
    Some(WaitReason { what: "turn".to_owned(), line, age_ms: old.age_ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::model::Path;
    use serde_json::json;

    fn view(state: &str, current: u32) -> ServiceView {
        serde_json::from_value(json!({
            "service": {"v": 1, "id": "sid", "generation": 2, "spec": {"name": "web", "template": {"image": "a"}},
                        "created_ms": 0, "updated_ms": 0},
            "revision": "new", "running": 2, "wanted": 3, "current": current, "guarantee": "",
            "rollout": {"v": 1, "service_id": "sid", "revision": "new", "generation": 2, "state": state,
                        "message": "", "started_ms": 0, "changed_ms": 0},
        }))
        .expect("a view")
    }

    fn instance(name: &str, revision: &str, phase: &str, health: &str) -> InstanceView {
        serde_json::from_value(json!({
            "instance": {"v": 1, "id": "i", "node": "n", "service": "web", "service_id": "sid", "slot": "0", "revision": revision,
                         "image": "a", "reserved": {}, "phase": phase, "health": health, "message": "why",
                         "created_ms": 0, "changed_ms": 0},
            "name": name, "node_name": "n1", "node_liveness": "alive", "desired": true, "age_ms": 4200,
        }))
        .expect("an instance")
    }

    #[test]
    fn unreachable_instance_is_reported_with_the_likely_cause() {
        let far = |path| InstanceView { path, ..instance("web.1", "new", "running", "none") };
        let told = |path| lines(&view("completed", 3), &[far(path)]).join("\n");
        assert!(told(Path::Silent).contains("web.1 on n1 is healthy but unreachable from this node"));
        assert!(told(Path::Silent).contains("4790/udp") && told(Path::SmallOnly).contains("MTU"));
        assert_eq!(told(Path::Good).lines().count(), 1);
    }

    #[test]
    fn stalled_update_reports_what_it_waits_for() {
        let told =
            |state: &str, current: u32, instances: &[InstanceView]| lines(&view(state, current), instances).join("\n");
        let text = told(
            "updating",
            1,
            &[
                instance("web.1", "new", "running", "none"),
                instance("web.2", "old", "stopping", "none"),
                instance("web.3", "old", "running", "none"),
            ],
        );
        assert_eq!(
            text,
            "web: 2/3 running, 1 up to date\nupdate updating: 1 of 3 slots are updated and healthy\n\
             web.2 waits for its instance on n1 to stop (4s, it may take 10s): why\n\
             web.3 on n1 still runs the previous version, waiting for earlier slots to become healthy"
        );
        let text = told("updating", 0, &[instance("web.1", "new", "preparing", "none")]);
        assert!(text.ends_with("web.1 on n1 is pulling its image (4s)"), "{text}");
        let text = told("updating", 0, &[instance("web.1", "new", "running", "starting")]);
        assert!(text.ends_with("web.1 on n1 does not listen on its ports yet (4s)"), "{text}");
        assert!(told("updating", 3, &[]).contains("watched for 5s"));
        let text = told("paused", 0, &[instance("web.1", "new", "failed", "none")]);
        assert!(
            text.contains("nothing is replaced until the next change") && !text.contains("failed"),
            "past failures should appear only as causes: {text}"
        );
        assert_eq!(told("completed", 3, &[instance("web.1", "new", "running", "none")]).lines().count(), 1);
    }

    #[test]
    fn each_cause_has_one_line_with_its_count() {
        let mut view = view("updating", 0);
        view.no_fit = Some("0/1 nodes fit web: 1 draining".to_owned());
        view.causes = serde_json::from_value(json!([
            {"text": "0/1 nodes fit web: 1 draining", "count": 2, "age_ms": 0},
            {"text": "exit code 3", "count": 7, "node": "n2", "age_ms": 4200},
            {"text": "no such tag", "count": 1, "node": "n1", "age_ms": 65000, "hopeless": true},
        ]))
        .expect("causes");
        let slots = ["web.1", "web.2", "web.3"].map(|slot| instance(slot, "new", "preparing", "none"));
        assert_eq!(
            lines(&view, &slots)[1..],
            [
                "0/1 nodes fit web: 1 draining (2 slots wait)",
                "failed 7 times, the last 4 seconds ago on n2: exit code 3",
                "failed about a minute ago on n1: no such tag",
                "update updating: 0 of 3 slots are updated and healthy",
                "web.1 on n1 is pulling its image (4s); 2 more slots too",
            ]
        );
    }
}
