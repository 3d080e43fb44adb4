//! Keeps a project's members from the volumes that the services of other owners mount.
//!
//! The owner of a volume is not enough. On a node that lacks the volume, a member could be the
//! first to create it, and the service would start with the member's files.

use crate::Context;
use access::rights::owns;
use client::Problem;
use container::MountKind;
use scheduler::core::Core;
use service::{Placeholder, ServiceSpec, walk_placeholders};
use std::collections::BTreeSet;

/// The longest name of a file.
pub(super) const NAME_BYTES_MAX: usize = 255;
/// Stands for the number of any replica. No volume's name has this character.
const ANY_NUMBER: &str = "#";

/// A node's id, name, operating system and architecture.
type NodeValues = [String; 4];

/// Fails if a service outside the project with this id mounts `volume`.
pub(super) async fn check_users(context: &Context, project_id: &str, volume: &str) -> Result<(), Problem> {
    if is_shared(context, project_id, volume).await? {
        return Err(Problem::forbidden(
            "this needs an operator, because a service that is not confined uses the volume",
        ));
    }
    Ok(())
}

/// Returns true if a service outside the project with this id mounts `volume`.
pub async fn is_shared(context: &Context, project_id: &str, volume: &str) -> Result<bool, Problem> {
    let (taken, _) = foreign(context, project_id, volume).await?;
    Ok(taken.iter().any(|name| overlap(name, volume)))
}

/// Fails if a member's `spec` adds to `before` a volume that a service of another owner mounts.
pub async fn check_new_mounts(
    context: &Context,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Problem> {
    if sources(spec).next().is_none() {
        return Ok(());
    }
    let (taken, nodes) = foreign(context, spec.project_id().unwrap_or_default(), &spec.name).await?;
    // An unchanged source can have a new name, through a label of the service.
    let kept = before.map(|before| names(before, None, &nodes)).unwrap_or_default();
    let wanted = names(spec, None, &nodes);
    let shared = wanted.difference(&kept).find(|name| taken.iter().any(|other| overlap(name, other)));
    let Some(name) = shared else { return Ok(()) };
    Err(Problem::forbidden(format!(
        "service {}: mounts: {} is in use by a service that is not confined to the project; choose another name",
        spec.name,
        name.replace(ANY_NUMBER, "{{.Task.Slot}}")
    )))
}

/// Returns the volumes of the services outside the project with this id, and the nodes. `own` is
/// any name of that project.
async fn foreign(
    context: &Context,
    project_id: &str,
    own: &str,
) -> Result<(BTreeSet<String>, Vec<NodeValues>), Problem> {
    let project_id = project_id.to_owned();
    let own = own.to_owned();
    let query = move |core: &Core, _| {
        let nodes: Vec<NodeValues> = core
            .nodes()
            .map(|node| [node.id.to_string(), node.name().to_owned(), node.facts.os.clone(), node.facts.arch.clone()])
            .collect();
        let mut taken: BTreeSet<String> = BTreeSet::new();
        for (row, _) in core.services() {
            let spec = &row.spec;
            // The volumes of a confined service have names of its project.
            let is_apart = spec.project().is_some_and(|project| !owns(project, &own));
            if is_apart || spec.project_id() == Some(project_id.as_str()) {
                continue;
            }
            let id = Some(row.id.as_str());
            taken.extend(names(spec, id, &nodes));
            for source in sources(spec).filter(|source| source.contains(".Task.")) {
                taken.extend(core.instances_of(&row.id).filter_map(|instance| {
                    let node = nodes.iter().find(|node| node[0] == instance.node.as_str())?;
                    let slot = instance.slot.task_name("");
                    expand(source, (spec, id), node, (slot.trim_start_matches('.'), Some(instance.id.as_str())))
                }));
            }
        }
        (taken, nodes)
    };
    context.query(query).await
}

fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let volumes = spec.template.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    volumes.map(|mount| mount.source.as_str()).filter(|source| !source.is_empty())
}

/// Returns the volumes that any replica of `spec` would mount on one of the `nodes`.
fn names(spec: &ServiceSpec, service_id: Option<&str>, nodes: &[NodeValues]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for source in sources(spec) {
        if !source.contains("{{") {
            found.insert(source.to_owned());
            continue;
        }
        for node in nodes {
            // A slot is a number, the time of a job's run, or the node of a global service.
            for slot in [ANY_NUMBER, "#T#Z", "#T#-#Z", node[0].as_str()] {
                found.extend(expand(source, (spec, service_id), node, (slot, None)));
            }
        }
    }
    found
}

/// Returns `None` if the name is invalid or needs a missing id, which no member can choose.
fn expand(
    source: &str,
    (spec, service_id): (&ServiceSpec, Option<&str>),
    [node_id, hostname, os, architecture]: &NodeValues,
    (slot, task_id): (&str, Option<&str>),
) -> Option<String> {
    let task_name = task_id.map(|id| format!("{}.{slot}.{id}", spec.name));
    let mut parts = Some(String::new());
    let walked = walk_placeholders(source, |literal, variable| {
        let value = match variable {
            None => Some(""),
            Some(Placeholder::ServiceId) => service_id,
            Some(Placeholder::ServiceName) => Some(spec.name.as_str()),
            Some(Placeholder::ServiceLabel(key)) => Some(spec.labels.get(key).map_or("", String::as_str)),
            Some(Placeholder::NodeId) => Some(node_id.as_str()),
            Some(Placeholder::NodeHostname) => Some(hostname.as_str()),
            Some(Placeholder::NodeOs) => Some(os.as_str()),
            Some(Placeholder::NodeArchitecture) => Some(architecture.as_str()),
            Some(Placeholder::TaskId) => task_id,
            Some(Placeholder::TaskName) => task_name.as_deref(),
            Some(Placeholder::TaskSlot) => Some(slot),
        };
        parts = parts.take().zip(value).and_then(|(name, value)| {
            (name.len() + literal.len() + value.len() <= NAME_BYTES_MAX).then(|| format!("{name}{literal}{value}"))
        });
    });
    walked.ok().and(parts)
}

/// Returns true if two names can be equal. A run of digits with [`ANY_NUMBER`] equals any other.
fn overlap(mut one: &str, mut other: &str) -> bool {
    let is_numeric = |letter: char| letter.is_ascii_digit() || ANY_NUMBER.contains(letter);
    let run = |text: &str| match text.chars().next() {
        Some(first) if !is_numeric(first) => first.len_utf8(),
        _ => text.len() - text.trim_start_matches(is_numeric).len(),
    };
    while !one.is_empty() && !other.is_empty() {
        let left = one.split_at(run(one));
        let right = other.split_at(run(other));
        let covers = |pattern: &str, text: &str| pattern.contains(ANY_NUMBER) && text.starts_with(is_numeric);
        if !(left.0 == right.0 || covers(left.0, right.0) || covers(right.0, left.0)) {
            return false;
        }
        one = left.1;
        other = right.1;
    }
    one == other
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn collide(one: &str, other: &str, hostname: &str) -> bool {
        let of = |source: &str| {
            let mut spec = ServiceSpec::new("db", "image");
            let mounts = json!([{"kind": "volume", "source": source, "target": "/data"}]);
            spec.template.container.mounts = from_value(mounts).unwrap();
            names(&spec, None, &[["id", hostname, "linux", "amd64"].map(str::to_owned)])
        };
        of(one).iter().any(|name| of(other).iter().any(|taken| overlap(name, taken)))
    }

    #[test]
    fn a_leading_variable_does_not_claim_the_volumes_of_all_projects() {
        for source in ["{{ .Service.Name }}_{{.Task.Slot}}", "{{.Task.Name}}", "{{.Task.ID}}", "{{.Node.Hostname}}"] {
            assert!(!collide(source, "test_1", "n1"), "{source}");
        }
        for source in ["test_1", "test_{{.Task.Slot}}", "{{.Node.Hostname}}_1", "{{.Service.Labels.unset}}test_1"] {
            assert!(collide(source, "test_1", "test"), "{source}");
        }
    }

    #[test]
    fn two_sources_collide_only_if_they_can_have_one_name() {
        for (one, other, expected) in [
            ("test_{{.Service.Name}}12", "test_db{{.Task.Slot}}", true),
            ("test_n{{.Task.Slot}}", "test_{{.Node.Hostname}}", true),
            ("test_{{.Node.ID}}", "test_{{.Task.Slot}}", true),
            ("test_20300101T120000Z", "test_{{.Task.Slot}}", true),
            ("test_data", "test_{{.Task.Slot}}", false),
            ("test_1a", "test_{{.Task.Slot}}", false),
            ("test_15-{{.Task.Slot}}", "test_16-{{.Task.Slot}}", false),
        ] {
            assert_eq!([collide(one, other, "n1"), collide(other, one, "n1")], [expected; 2], "{one} {other}");
        }
    }
}
