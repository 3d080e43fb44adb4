//! Creates Docker's compose projects in shoal, from the files that their container labels name.

use super::adopt::Adoption;
use super::docker::{Container, Docker, Inventory, Volume};
use super::plan::Row;
use super::{images, volumes};
use crate::converge::Replicas;
use crate::error::Error;
use crate::frontend::Frontend;
use crate::session::Host;
use compose::labels;
use container::{Mount, MountKind};
use engine::container::record::Record;
use oci::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The migration of one project.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) row: Row,
    /// The ids of the Docker images that the project needs.
    pub(super) images: BTreeSet<Digest>,
    /// The names of the Docker volumes that the project needs.
    pub(super) volumes: BTreeSet<String>,
    /// Docker's containers of each service, sorted by replica number.
    services: BTreeMap<&'a str, Vec<&'a Container>>,
    options: compose::Options,
    /// The loaded project, or `None` if it could not be loaded.
    adoption: Option<Adoption>,
}

/// Plans the migration of the projects with the names in `selected`.
pub(super) fn plan<'a>(host: &Host, inventory: &'a Inventory, selected: &BTreeSet<String>) -> Vec<Plan<'a>> {
    selected.iter().map(|name| Plan::new(host, inventory, name)).collect()
}

impl<'a> Plan<'a> {
    fn new(host: &Host, inventory: &'a Inventory, name: &str) -> Self {
        let mut containers: Vec<&Container> =
            inventory.containers.iter().filter(|container| inventory.project_of(container) == Some(name)).collect();
        containers.sort_by_key(|container| container.label(labels::NUMBER).parse::<u32>().ok());
        let mut services = BTreeMap::<&str, Vec<&Container>>::new();
        for container in &containers {
            services.entry(container.label(labels::SERVICE)).or_default().push(container);
        }
        let mounts = containers.iter().flat_map(|container| &container.mounts);
        let mut plan = Self {
            row: Row::new("project", name),
            images: containers.iter().map(|container| container.image_id).collect(),
            volumes: mounts.filter(|mount| !mount.name.is_empty()).map(|mount| mount.name.clone()).collect(),
            // The containers may have been created with different options. Use the latest ones.
            options: containers
                .iter()
                .max_by_key(|container| container.created)
                .map(|c| options(c))
                .unwrap_or_default(),
            services,
            adoption: None,
        };
        if let Err(error) = plan.load(host, inventory) {
            plan.row.fail(error);
        }
        plan
    }

    /// Loads the compose files, and adds the images and volumes that they name to the plan.
    fn load(&mut self, host: &Host, inventory: &Inventory) -> Result<(), Error> {
        check_files(&self.options)?;
        let of_service = |(service, containers): (&&str, &Vec<&Container>)| {
            ((*service).to_owned(), containers.iter().map(|one| anonymous_volumes(inventory, one)).collect())
        };
        let replicas: Replicas = self.services.iter().map(of_service).collect();
        let adoption = Adoption::load(host, &self.options, replicas)?;
        self.images.extend(adoption.images().iter().filter_map(|name| inventory.image(name)).map(|image| image.id));
        self.volumes.extend(adoption.volumes());
        adoption.check()?;
        if !adoption.is_complete()? {
            let files: Vec<_> = self.options.files.iter().map(|file| file.to_string_lossy()).collect();
            self.row.describe(format!("create from {}", files.join(", ")));
        }
        self.adoption = Some(adoption);
        Ok(())
    }

    /// Returns the loaded project, unless its migration has failed.
    fn adoption(&self) -> Option<&Adoption> {
        self.adoption.as_ref().filter(|_| self.row.error().is_none())
    }

    /// Creates the containers, and warns where they differ from Docker's. Returns false if they
    /// existed already.
    fn create(&self, frontend: &dyn Frontend, docker: &Docker, inventory: &Inventory) -> Result<bool, Error> {
        let Some(adoption) = self.adoption() else { return Ok(false) };
        if adoption.is_complete()? {
            return Ok(false);
        }
        let created = adoption.create()?;
        for (service, containers) in &self.services {
            let Some(records) = created.get(*service) else {
                let name = &self.row.name;
                frontend.warn(&format!(
                    "service {service} of project {name} is not in the compose files and was not created"
                ));
                continue;
            };
            for (theirs, ours) in containers.iter().zip(records) {
                let mut differences = differences(theirs, &docker.environment(theirs)?, ours);
                if inventory.image(&ours.config.image).is_none_or(|image| image.id != theirs.image_id) {
                    let name = &ours.config.image;
                    let id = theirs.image_id.short();
                    differences.push(format!("it uses {name}, which may not be the image {id} of Docker's container"));
                }
                differences.iter().for_each(|text| frontend.warn(&format!("container {}: {text}", ours.name)));
            }
        }
        Ok(true)
    }
}

/// Returns the options with which docker compose created `container`. Paths are made absolute,
/// because docker compose 1 stores them as the user wrote them.
fn options(container: &Container) -> compose::Options {
    let folder = Path::new(container.label(labels::WORKING_DIR));
    let paths = |key| {
        let listed = container.label(key).split(',').filter(|path| !path.is_empty());
        listed.map(|path| folder.join(path)).collect()
    };
    // No label stores the profiles. They follow from the services that have containers.
    compose::Options {
        current_dir: folder.to_owned(),
        files: paths(labels::CONFIG_FILES),
        name: Some(container.label(labels::PROJECT).to_owned()),
        project_dir: Some(folder.to_owned()),
        env_files: paths(labels::ENVIRONMENT_FILE),
        ..compose::Options::default()
    }
}

/// Fails unless the compose files and env files of a project exist on this host.
fn check_files(options: &compose::Options) -> Result<(), Error> {
    let mut files = options.files.iter().chain(&options.env_files);
    let reason = match files.find(|file| !file.is_absolute() || !file.is_file()) {
        Some(file) => format!("its file {} is gone", file.display()),
        None if options.files.is_empty() => "the labels of its containers name no compose file".to_owned(),
        None => return Ok(()),
    };
    Err(Error::new(reason).hint("restore the file and migrate again, or run `shoal compose -p NAME up` with another"))
}

/// Returns the mounts of the anonymous volumes of `container`.
fn anonymous_volumes(inventory: &Inventory, container: &Container) -> Vec<Mount> {
    let find = |name: &str| inventory.volumes.iter().find(|volume| volume.name == name);
    let anonymous = container.mounts.iter().filter(|mount| find(&mount.name).is_some_and(Volume::is_anonymous));
    let mounts = anonymous.map(|mount| Mount {
        kind: MountKind::Volume,
        source: mount.name.clone(),
        target: mount.destination.clone(),
        anonymous: true,
        ..Mount::default()
    });
    mounts.collect()
}

/// Marks each project as failed that needs an image or volume whose migration has failed. Such a
/// project would otherwise run with another image, or with an empty volume.
pub(super) fn check_needs(plans: &mut [Plan<'_>], images: &[images::Plan<'_>], volumes: &[volumes::Plan<'_>]) {
    for plan in plans {
        let images = images.iter().filter(|image| plan.images.contains(&image.image.id)).map(|image| &image.row);
        let volumes = volumes.iter().filter(|one| plan.volumes.contains(&one.volume.name)).map(|one| &one.row);
        let failed: Vec<String> = images.chain(volumes).filter_map(Row::failed_object).collect();
        if !failed.is_empty() {
            plan.row.fail(Error::new(format!("it needs {}", failed.join(", "))));
        }
    }
}

/// Creates the networks and containers of the projects, and starts nothing.
pub(super) fn create(frontend: &dyn Frontend, docker: &Docker, inventory: &Inventory, plans: &mut [Plan<'_>]) {
    for plan in plans {
        match plan.create(frontend, docker, inventory) {
            Ok(false) => {}
            result => plan.row.record(frontend, "Created", result.map(drop)),
        }
    }
}

/// Describes how a new container differs from Docker's, whose environment is `environment`. The
/// compose files, or the variables of the shell, may have changed since Docker's was created.
fn differences(theirs: &Container, environment: &[String], ours: &Record) -> Vec<String> {
    let mut found = Vec::new();
    for mount in &theirs.mounts {
        let (what, source) = match mount.r#type.as_str() {
            "volume" => ("volume", Path::new(&mount.name)),
            "bind" => ("path", mount.source.as_path()),
            _ => continue,
        };
        let target = Path::new(&mount.destination);
        if !ours.config.mounts.iter().any(|own| Path::new(&own.source) == source && Path::new(&own.target) == target) {
            found.push(format!("it lacks the {what} {} that Docker mounts at {}", source.display(), target.display()));
        }
    }
    // Report only the names of the variables, because their values may be secret.
    let changed = ours.config.env.iter().filter(|entry| !environment.contains(entry));
    let names: Vec<&str> = changed.filter_map(|entry| Some(entry.split_once('=')?.0)).collect();
    if !names.is_empty() {
        found.push(format!("these variables have other values than in Docker: {}", names.join(", ")));
    }
    found
}

/// Returns the shell commands that stop each migrated project in Docker and start it in shoal.
pub(super) fn switch_commands(root: Option<&Path>, docker: &str, plans: &[Plan<'_>]) -> Vec<String> {
    let flag = |name: &str, path: &PathBuf| format!(" {name} {}", quoted(&path.to_string_lossy()));
    let root = root.iter().filter_map(|root| std::path::absolute(root).ok());
    let root: String = root.map(|root| flag("--root", &root)).collect();
    let mut lines = Vec::new();
    for plan in plans {
        let Some(adoption) = plan.adoption() else { continue };
        let containers = plan.services.values().flatten().map(|container| quoted(container.name()));
        lines.push(format!("docker -H {} stop {}", quoted(docker), containers.collect::<Vec<_>>().join(" ")));
        let folder = plan.options.project_dir.iter().map(|folder| flag("--project-directory", folder));
        let files = plan.options.files.iter().map(|file| flag("-f", file));
        let env_files = plan.options.env_files.iter().map(|file| flag("--env-file", file));
        let flags: String = folder.chain(files).chain(env_files).collect();
        let services = adoption.services().map(quoted).collect::<Vec<_>>().join(" ");
        lines.push(format!("shoal{root} compose -p {}{flags} start {services}", quoted(&plan.row.name)));
    }
    lines
}

/// Quotes `word` for a shell, if it has a character that needs quoting.
fn quoted(word: &str) -> String {
    if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::super::docker::tests::container;
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn relative_paths_in_labels_start_at_the_working_directory() {
        let labels = json!({labels::WORKING_DIR: "/srv/app", labels::CONFIG_FILES: "a.yaml,/etc/b.yaml"});
        let found = options(&container("web", &labels, &Value::Null));
        assert_eq!(found.files, [Path::new("/srv/app/a.yaml"), Path::new("/etc/b.yaml")]);
        assert!(found.env_files.is_empty());
        assert!(check_files(&options(&container("web", &Value::Null, &Value::Null))).is_err());
    }

    #[test]
    fn lost_mounts_and_changed_variables_are_reported_without_values() {
        let mounts = json!([
            {"Type": "volume", "Name": "kept", "Destination": "/kept"},
            {"Type": "volume", "Name": "lost", "Destination": "/lost"},
        ]);
        let mut ours = Record::default();
        ours.config.mounts = vec![Mount { source: "kept".into(), target: "/kept/".into(), ..Mount::default() }];
        ours.config.env = vec!["SAME=1".into(), "PASSWORD=".into()];
        let environment = ["SAME=1".to_owned(), "PASSWORD=secret".to_owned()];
        assert_eq!(
            differences(&container("db", &Value::Null, &mounts), &environment, &ours),
            [
                "it lacks the volume lost that Docker mounts at /lost",
                "these variables have other values than in Docker: PASSWORD"
            ]
        );
    }

    #[test]
    fn words_are_quoted_for_the_shell() {
        assert_eq!([quoted("/srv/app"), quoted("it's $x")], ["/srv/app", r"'it'\''s $x'"]);
    }
}
