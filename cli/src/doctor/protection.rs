//! Names the precautions that a mesh lacks. They are choices, so none of them fails the doctor.

use super::Check;
use container::{Mount, MountKind};
use service::{Mode, ServiceSpec};

/// Maximum number of services that one line names.
const NAMES_MAX: usize = 10;

/// Returns one note each for missing backups, standbys and receivers of alerts. `receivers` is
/// their number, if the node has told it.
pub(super) fn missing(services: &[&ServiceSpec], receivers: Option<usize>) -> Vec<Check> {
    let without_backup = names(services, |spec| spec.backup.is_none() && data(spec).next().is_some());
    // Shared storage, such as NFS, outlasts a node.
    let without_standby = names(services, |spec| {
        let is_local = data(spec).any(|mount| mount.driver_options.is_empty());
        is_local && spec.standby.is_none() && matches!(spec.mode, Mode::Replicated { .. })
    });
    let notes = [
        (
            without_backup.map(|names| format!("no backup is scheduled for the volumes of {names}")),
            "set x-mesh.backup in the compose file, or run: shoal service update --backup @daily SERVICE",
        ),
        (
            without_standby.map(|names| format!("no second node keeps a standby of the volumes of {names}")),
            "set x-mesh.standby in the compose file, or run: shoal service update --standby-every 1m SERVICE",
        ),
        (
            (receivers == Some(0) && !services.is_empty())
                .then(|| "alerts reach nobody: the mesh has no receiver".to_owned()),
            "create one: shoal alert receiver create NAME URL",
        ),
        (
            receivers.is_none().then(|| "the receivers of alerts were not checked".to_owned()),
            "find the reason: shoal alert receiver ls",
        ),
    ];
    notes
        .into_iter()
        .filter_map(|(what, hint)| Some(Check { ok: true, what: what?, hint: Some(hint.to_owned()) }))
        .collect()
}

/// Returns the mounts of the named volumes to which a service can write.
fn data(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.template.container.mounts.iter();
    mounts.filter(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty() && !mount.read_only)
}

/// Lists the services that lack a precaution, or returns `None` if none does.
fn names(services: &[&ServiceSpec], lacks: fn(&ServiceSpec) -> bool) -> Option<String> {
    let names: Vec<&str> = services.iter().filter(|spec| lacks(spec)).map(|spec| spec.name.as_str()).collect();
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_receivers_are_a_note_and_no_failure() {
        assert!(matches!(&missing(&[], None)[..], [note] if note.ok && note.what.contains("not checked")));
    }
}
