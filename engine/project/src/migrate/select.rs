//! Decides which of Docker's objects are migrated, and lists the others.

use super::docker::{Container, Image, Inventory};
use crate::error::Error;
use compose::labels;
use oci::Digest;
use std::collections::BTreeSet;

/// The networks that Docker creates by itself.
const BUILT_IN_NETWORKS: [&str; 5] = ["bridge", "host", "none", "ingress", "docker_gwbridge"];

/// The objects that the user wants to migrate. An empty filter selects everything.
#[derive(Debug, Default)]
pub struct Filter {
    /// The kinds of which all objects are selected.
    pub only: Vec<Kind>,
    /// Tags or ids of images.
    pub image: Vec<String>,
    pub volume: Vec<String>,
    pub project: Vec<String>,
}

/// A kind of object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Images,
    Volumes,
    Projects,
}

/// The objects to migrate.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) images: BTreeSet<Digest>,
    pub(super) volumes: BTreeSet<String>,
    pub(super) projects: BTreeSet<String>,
    /// True if no filter limits the migration.
    is_everything: bool,
}

impl Selection {
    /// Applies the filter to Docker's objects. Fails if it names an object that Docker lacks.
    pub(super) fn new(filter: &Filter, inventory: &Inventory) -> Result<Self, Error> {
        let Filter { only, image, volume, project } = filter;
        let is_everything = only.is_empty() && image.is_empty() && volume.is_empty() && project.is_empty();
        let all = |kind| is_everything || only.contains(&kind);
        let missing = |kind: &str, name: &str| Error::new(format!("Docker has no {kind} {name}"));

        let tagged = inventory.images.iter().filter(|image| all(Kind::Images) && !image.tags().is_empty());
        let mut images: BTreeSet<Digest> = tagged.map(|image| image.id).collect();
        for name in image {
            images.insert(inventory.image(name).ok_or_else(|| missing("image", name))?.id);
        }

        let mut volumes = BTreeSet::new();
        for found in &inventory.volumes {
            if volume.contains(&found.name) || all(Kind::Volumes) && !found.is_anonymous() {
                volumes.insert(found.name.clone());
            }
        }
        if let Some(name) = volume.iter().find(|name| !volumes.contains(*name)) {
            return Err(missing("volume", name));
        }

        let names = inventory.containers.iter().filter_map(|container| inventory.project_of(container));
        let projects: BTreeSet<String> =
            names.map(str::to_owned).filter(|name| all(Kind::Projects) || project.contains(name)).collect();
        if let Some(name) = project.iter().find(|name| !projects.contains(*name)) {
            return Err(missing("container of the compose project", name));
        }
        Ok(Self { images, volumes, projects, is_everything })
    }

    /// Describes the objects that a migration of everything leaves in Docker, one per line. Returns
    /// no lines if the user selected objects.
    pub(super) fn left_out(&self, inventory: &Inventory) -> Vec<String> {
        if !self.is_everything {
            return Vec::new();
        }
        let Inventory { info: _, images, volumes, containers, networks, services } = inventory;
        let mut lines = Vec::new();
        for container in containers.iter().filter(|container| container.swarm_service().is_none()) {
            if inventory.project_of(container).is_none() {
                lines.push(format!("container {}: not part of a compose project; use `shoal run`", container.name()));
            }
        }
        let services = services.iter().map(|service| service.spec.name.as_str());
        for name in services.chain(containers.iter().filter_map(Container::swarm_service)).collect::<BTreeSet<_>>() {
            lines.push(format!("Swarm service {name}: use `shoal stack deploy` or `shoal service create`"));
        }
        for network in networks.iter().filter(|network| !BUILT_IN_NETWORKS.contains(&network.name.as_str())) {
            if !network.labels.get(labels::PROJECT).is_some_and(|project| self.projects.contains(project)) {
                lines.push(format!("network {}: use `shoal network create`", network.name));
            }
        }
        for name in volumes.iter().map(|volume| &volume.name).filter(|name| !self.volumes.contains(*name)) {
            let mounts = |container: &&Container| container.mounts.iter().any(|mount| mount.name == *name);
            let user = containers.iter().find(mounts).map_or("no container", Container::name);
            lines.push(format!("anonymous volume {name}, used by {user}: --volume copies it"));
        }
        for Image { id, .. } in images.iter().filter(|image| !self.images.contains(&image.id)) {
            lines.push(format!("image {}, which has no tag: --image copies it", id.short()));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::super::docker::tests::container;
    use super::*;
    use serde_json::{Value, from_value, json};

    fn inventory() -> Inventory {
        let replica = json!({labels::PROJECT: "app", labels::CONFIG_HASH: "hash"});
        let task = json!({"com.docker.swarm.service.name": "proxy"});
        let images = json!([
            {"Id": Digest::sha256(b"image"), "RepoTags": ["web:1"]},
            {"Id": Digest::sha256(b"old"), "RepoTags": ["<none>:<none>"]},
        ]);
        Inventory {
            images: from_value(images).unwrap(),
            volumes: from_value(json!([{"Name": "data"}, {"Name": "a".repeat(64)}])).unwrap(),
            networks: from_value(json!([{"Name": "bridge"}, {"Name": "shared"}])).unwrap(),
            containers: vec![
                container("app-web-1", &replica, &Value::Null),
                container("proxy.1", &task, &Value::Null),
                container("alone", &Value::Null, &json!([{"Name": "a".repeat(64)}])),
            ],
            ..Inventory::default()
        }
    }

    fn counts(filter: &Filter) -> Option<[usize; 3]> {
        Selection::new(filter, &inventory())
            .ok()
            .map(|found| [found.images.len(), found.volumes.len(), found.projects.len()])
    }

    #[test]
    fn kinds_and_names_select_objects() {
        assert_eq!(counts(&Filter::default()), Some([1, 1, 1]));
        assert_eq!(counts(&Filter { only: vec![Kind::Volumes], ..Filter::default() }), Some([0, 1, 0]));
        let image = vec!["docker.io/library/web:1".to_owned(), Digest::sha256(b"old").short()];
        assert_eq!(counts(&Filter { image, volume: vec!["a".repeat(64)], ..Filter::default() }), Some([2, 1, 0]));
        assert!(counts(&Filter { project: vec!["other".to_owned()], ..Filter::default() }).is_none());
    }

    #[test]
    fn every_object_that_is_not_selected_is_listed() {
        let inventory = inventory();
        let lines = Selection::new(&Filter::default(), &inventory).unwrap().left_out(&inventory);
        let starts = ["container alone:", "Swarm service proxy:", "network shared:", "anonymous volume a", "image "];
        assert_eq!(lines.len(), starts.len(), "{lines:#?}");
        assert!(lines.iter().zip(starts).all(|(line, start)| line.starts_with(start)), "{lines:#?}");
        assert!(lines[3].contains("used by alone"));
    }
}
