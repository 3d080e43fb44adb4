//! Decides which containers of a service `compose up` keeps, recreates, creates and removes.

use container::{ContainerConfig, Mount, MountKind};
use std::collections::BTreeSet;

/// The containers to recreate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recreate {
    /// Those whose configuration or image has changed.
    Changed,
    /// All (`--force-recreate`).
    Always,
    /// None (`--no-recreate`).
    Never,
}

/// The desired state of a service.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    pub replicas: u32,
    /// The hash of the containers' configuration.
    pub hash: &'a str,
    pub image_id: &'a str,
    pub recreate: Recreate,
}

/// An existing container of a service.
#[derive(Debug, Clone, Copy)]
pub struct Existing<'a> {
    /// The replica number.
    pub number: u32,
    pub hash: &'a str,
    pub image_id: &'a str,
    /// True if an interrupted command left the container half removed, or under its [`draft_name`].
    pub is_incomplete: bool,
}

/// A change to one container. Existing containers are given by their index in the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Keep(usize),
    /// Replace the container with one that has the same replica number.
    Recreate(usize),
    Remove(usize),
    /// Create the replica with this number.
    Create(u32),
}

/// Returns the actions that turn `existing` into `wanted`.
///
/// Scaling down removes outdated containers first, and then those with the highest numbers. Scaling
/// up uses the lowest free numbers.
pub fn actions(wanted: &Wanted<'_>, existing: &[Existing<'_>]) -> Vec<Action> {
    let Wanted { replicas, hash, image_id, recreate } = *wanted;
    let is_outdated = |container: &Existing<'_>| match recreate {
        _ if container.is_incomplete => true,
        Recreate::Changed => container.hash != hash || container.image_id != image_id,
        Recreate::Always => true,
        Recreate::Never => false,
    };
    let mut by_preference: Vec<(usize, &Existing<'_>)> = existing.iter().enumerate().collect();
    by_preference.sort_by_key(|(_, container)| (container.is_incomplete, is_outdated(container), container.number));
    let mut numbers = BTreeSet::new();
    let mut actions = Vec::new();
    for (index, container) in by_preference {
        let stays = numbers.len() < replicas as usize && numbers.insert(container.number);
        actions.push(match (stays, is_outdated(container)) {
            (false, _) => Action::Remove(index),
            (true, true) => Action::Recreate(index),
            (true, false) => Action::Keep(index),
        });
    }
    let free = (1..=u32::MAX).filter(|number| !numbers.contains(number));
    actions.extend(free.take(replicas as usize - numbers.len()).map(Action::Create));
    actions
}

/// The text between the final name and the random suffix in a [`draft_name`].
const DRAFT: &str = ".draft-";

/// Returns the temporary name of a new container. The container is renamed to `name` once it is
/// fully set up and the container that it replaces is removed. `random` makes the name unique.
pub fn draft_name(name: &str, random: u32) -> String {
    format!("{name}{DRAFT}{random:08x}")
}

/// Returns true for the names that [`draft_name`] returns.
pub fn is_draft_name(name: &str) -> bool {
    name.rsplit_once(DRAFT).is_some_and(|(_, random)| random.len() == 8 && u32::from_str_radix(random, 16).is_ok())
}

/// Makes `config` refer to the container `name` by its `id` wherever it shares that container's
/// namespaces or volumes. The configuration then changes whenever that container is recreated.
pub fn refer_by_id(config: &mut ContainerConfig, name: &str, id: &str) {
    for joined in config.joined_containers_mut().filter(|joined| *joined == name) {
        id.clone_into(joined);
    }
    for from in config.volumes_from.iter_mut().filter(|from| from.split(':').next() == Some(name)) {
        from.replace_range(..name.len(), id);
    }
}

/// Passes the volumes among the mounts of an `old` container on to its replacement.
///
/// A volume is passed on if the replacement would get an anonymous volume at the same path, either
/// from its `new` mounts or from `image_volumes`, the paths that its image declares. As in docker
/// compose, the replacement mounts the volume by name, so `down -v` and `rm -v` keep it.
pub fn inherit_volumes(old: &[Mount], new: &mut Vec<Mount>, image_volumes: &[String]) {
    for volume in old.iter().filter(|mount| mount.kind == MountKind::Volume) {
        let is_same_path = |path: &str| path.trim_end_matches('/') == volume.target.trim_end_matches('/');
        match new.iter_mut().find(|mount| is_same_path(&mount.target)) {
            Some(mount) if mount.kind == MountKind::Volume && mount.source.is_empty() => {
                (mount.source, mount.anonymous) = (volume.source.clone(), false);
            }
            None if image_volumes.iter().any(|path| is_same_path(path)) => {
                new.push(Mount { anonymous: false, ..volume.clone() })
            }
            Some(_) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Create, Keep, Remove};
    use super::*;

    const CURRENT: Existing<'_> = Existing { number: 1, hash: "new", image_id: "image", is_incomplete: false };

    fn plan(replicas: u32, recreate: Recreate, existing: &[Existing<'_>]) -> Vec<Action> {
        actions(&Wanted { replicas, hash: "new", image_id: "image", recreate }, existing)
    }

    #[test]
    fn only_a_changed_configuration_or_image_recreates() {
        assert_eq!(plan(1, Recreate::Changed, &[CURRENT]), [Keep(0)]);
        assert_eq!(plan(1, Recreate::Always, &[CURRENT]), [Action::Recreate(0)]);
        for changed in [Existing { hash: "old", ..CURRENT }, Existing { image_id: "old", ..CURRENT }] {
            assert_eq!(plan(1, Recreate::Changed, &[changed]), [Action::Recreate(0)]);
            assert_eq!(plan(1, Recreate::Never, &[changed]), [Keep(0)]);
        }
    }

    #[test]
    fn scaling_up_uses_the_lowest_free_numbers() {
        assert_eq!(plan(3, Recreate::Changed, &[Existing { number: 2, ..CURRENT }]), [Keep(0), Create(1), Create(3)]);
    }

    #[test]
    fn scaling_down_removes_outdated_containers_and_then_the_highest_numbers() {
        let existing =
            [Existing { hash: "old", ..CURRENT }, Existing { number: 3, ..CURRENT }, Existing { number: 2, ..CURRENT }];
        assert_eq!(plan(1, Recreate::Changed, &existing), [Keep(2), Remove(1), Remove(0)]);
        assert_eq!(plan(0, Recreate::Changed, &[CURRENT]), [Remove(0)]);
    }

    #[test]
    fn a_draft_of_an_interrupted_command_is_never_kept() {
        let draft = Existing { is_incomplete: true, ..CURRENT };
        assert_eq!(plan(1, Recreate::Never, &[draft]), [Action::Recreate(0)]);
        let old = Existing { hash: "old", ..CURRENT };
        assert_eq!(plan(2, Recreate::Changed, &[draft, old]), [Action::Recreate(1), Remove(0), Create(2)]);
        assert!(is_draft_name(&draft_name("app-web-1", 7)) && !is_draft_name("app-web.draft-1"));
    }

    #[test]
    fn shared_namespaces_and_volumes_refer_to_the_id() {
        let mut config = ContainerConfig {
            networks: vec!["container:app-db-1".into()],
            pid: "container:app-db-10".into(),
            volumes_from: vec!["app-db-1:ro".into(), "app-db-10".into()],
            ..ContainerConfig::default()
        };
        refer_by_id(&mut config, "app-db-1", "abc");
        assert_eq!([config.networks[0].to_string(), config.pid.to_string()], ["container:abc", "container:app-db-10"]);
        assert_eq!(config.volumes_from, ["abc:ro", "app-db-10"]);
    }

    #[test]
    fn anonymous_volumes_are_passed_on_only_where_one_is_still_wanted() {
        let volume = |source: &str, target: &str, anonymous| Mount {
            source: source.to_owned(),
            target: target.to_owned(),
            anonymous,
            ..Mount::default()
        };
        let old = [
            volume("a", "/declared", true),
            volume("b", "/image", true),
            volume("c", "/dropped", true),
            volume("d", "/now-named", true),
            volume("named", "/now-anonymous", false),
        ];
        let mut new = vec![
            volume("", "/declared/", false),
            volume("e", "/now-named", false),
            volume("", "/now-anonymous", false),
        ];
        inherit_volumes(&old, &mut new, &["/image".to_owned()]);
        let sources: Vec<&str> = new.iter().map(|mount| mount.source.as_str()).collect();
        assert_eq!(sources, ["a", "e", "named", "b"]);
        assert!(new.iter().all(|mount| !mount.anonymous));
    }
}
