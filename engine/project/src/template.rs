//! Creates containers from a service: their names, labels, configuration hash and inline files.

use crate::error::{Error, ErrorKind};
use crate::frontend::Object;
use crate::images::Images;
use crate::member::Member;
use crate::session::Session;
use crate::source::{InlineFile, Source};
use compose::graph::Graph;
use compose::{labels, plan};
use container::ContainerConfig;
use engine::container::record::{Record, State};
use engine::{Container, EngineError, FoundImage, UnpackOptions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Everything that the containers of one service have in common.
#[derive(Debug)]
pub(crate) struct Template<'a> {
    session: &'a Session,
    pub(crate) service: &'a str,
    config: ContainerConfig,
    files: Vec<InlineFile>,
    pub(crate) image: FoundImage,
    /// The hash of `config` and `files`. A container with another hash is outdated.
    pub(crate) hash: String,
}

impl<'a> Template<'a> {
    /// Fails if the containers of a service in `graph` cannot be created.
    pub(crate) fn check_all(session: &Session, graph: &Graph) -> Result<(), Error> {
        graph
            .services()
            .try_for_each(|service| Self::check(session, service).map_err(|error| in_service(service, error)))
    }

    fn check(session: &Session, service: &str) -> Result<(), Error> {
        let source = session.files()?;
        let mut config = source.container(service, &BTreeMap::new())?;
        Self::locate_api_socket(session, service, &mut config)?;
        if session.replicas(service)? > 1 && !source.service(service)?.container_name.is_empty() {
            return Err(Error::new("a service with container_name can have only one container"));
        }
        if !source.inline_files(service)?.is_empty() && config.read_only {
            return Err(Error::new("a read-only service can use only secrets and configs that have a `file`"));
        }
        // Validate the capability names now. The engine would reject an unknown one only when the
        // container starts.
        container::conversion::capability::effective(config.privileged, &config.cap_add, &config.cap_drop)
            .map_err(Error::other)?;
        match session.engine.check_without_image(&config) {
            // The project's networks may not have been created yet.
            Ok(()) | Err(EngineError::Network(network::Error::NotFound { .. })) => Ok(()),
            Err(error) => Err(invalid_setting(error, source.service(service)?)),
        }
    }

    /// Points the mount of `use_api_socket` at this engine's socket, which is at another path in
    /// rootless mode and with `--root`.
    fn locate_api_socket(session: &Session, service: &str, config: &mut ContainerConfig) -> Result<(), Error> {
        if session.files()?.service(service)?.use_api_socket {
            for mount in config.mounts.iter_mut().filter(|mount| mount.source == compose::API_SOCKET) {
                mount.source = session.api_socket.to_string_lossy().into_owned();
            }
        }
        Ok(())
    }

    /// Builds the template of a service. `first_ids` holds a container id for each service whose
    /// namespaces or volumes this one may share. The id of a shared container goes into
    /// [`Self::hash`], so recreating that container also recreates the containers of this service.
    pub(crate) fn of(
        session: &'a Session,
        service: &'a str,
        images: &Images,
        first_ids: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let source = session.files()?;
        let mut config = source.container(service, first_ids)?;
        let files = source.inline_files(service)?;
        let hash = hash(&(&config, &files))?;
        Self::locate_api_socket(session, service, &mut config)?;
        let image = images.get(service).cloned().unwrap_or_default();
        config.labels.extend(source.project.labels(service));
        config.annotations.insert(container::DECLARED_NAMES.to_owned(), source.project.declared_names());
        config.labels.insert(labels::CONFIG_HASH.to_owned(), hash.clone());
        config.labels.insert(labels::IMAGE.to_owned(), image.id.clone());
        Ok(Self { session, service, config, files, image, hash })
    }

    /// Returns the configuration of the replica with this number.
    pub(crate) fn replica(&self, number: u32) -> ContainerConfig {
        let mut config = self.config.clone();
        config.name = self
            .session
            .source
            .as_ref()
            .map(|source| source.project.container_name(self.service, number))
            .unwrap_or_default();
        // The replicas share their named volumes, so only the first one backs them up.
        if number != 1 {
            config.annotations.remove(container::BACKUP_ANNOTATION);
        }
        config.labels.insert(labels::NUMBER.to_owned(), number.to_string());
        config.labels.insert(labels::ONE_OFF.to_owned(), "False".to_owned());
        config
    }

    /// Returns the configuration of a container for `compose run`.
    pub(crate) fn one_off(&self) -> ContainerConfig {
        let mut config = self.config.clone();
        let slug = kernel::random::new_id();
        config.name = format!("{}-{}-run-{}", self.session.name, self.service, &slug[..12]);
        config.labels.insert(labels::SLUG.to_owned(), slug);
        config.labels.insert(labels::ONE_OFF.to_owned(), "True".to_owned());
        config.labels.remove(routes::declared::LABEL);
        config.annotations.remove(container::BACKUP_ANNOTATION);
        config
    }

    /// Creates a container. `words`, if given, are the progress statuses before and after.
    /// If the container replaces another one, `remove_old` must remove the old one. In a dry run,
    /// the result describes a container that does not exist.
    pub(crate) fn create(
        &self,
        config: ContainerConfig,
        words: Option<[&str; 2]>,
        remove_old: Option<&dyn Fn() -> Result<(), Error>>,
    ) -> Result<Member, Error> {
        let name = config.name.clone();
        let mut created = None;
        let create = || self.create_complete(&config, remove_old).map(|container| created = Some(container));
        let failed = |error: Error| error.context(format!("failed to create container {name}"));
        self.session
            .progress
            .quiet_if(words.is_none())
            .step(Object::Container, &name, words.unwrap_or_default(), create)
            .map_err(failed)?;
        Member::of(created.unwrap_or_else(|| planned_container(config)))
            .ok_or_else(|| failed(Error::new("its compose labels are invalid")))
    }

    /// Creates a container, copies its inline files into it and calls `remove_old`. If there are
    /// files or an old container, the new one has a temporary name until these steps are done.
    /// After an interruption, the next `up` recognises that name and replaces the container.
    fn create_complete(
        &self,
        config: &ContainerConfig,
        remove_old: Option<&dyn Fn() -> Result<(), Error>>,
    ) -> Result<Container, Error> {
        let engine = &self.session.engine;
        let is_draft = remove_old.is_some() || !self.files.is_empty();
        let mut first = config.clone();
        if is_draft {
            first.name = plan::draft_name(&config.name, u32::from_be_bytes(kernel::random::bytes()));
        }
        let created = self.session.limited(|| engine.create_owned(&first))?;
        created.warnings.iter().for_each(|text| self.session.frontend.warn(&format!("{}: {text}", config.name)));
        if is_draft {
            let prepared = self.copy_files(&created.id).and_then(|()| remove_old.map_or(Ok(()), |remove| remove()));
            if prepared.is_err() {
                // Remove the unfinished container. If it was to replace another one, keep its
                // anonymous volumes, because it may have taken them over from the old container.
                engine.remove(&created.id, true, remove_old.is_none()).ok();
            }
            prepared?;
            engine.rename(&created.id, &config.name)?;
        }
        engine.load(&created.id).map_err(Error::from)
    }

    /// Writes the inline files into the container's file system, as docker compose does.
    fn copy_files(&self, id: &str) -> Result<(), Error> {
        if self.files.is_empty() {
            return Ok(());
        }
        let mut archive = tar::Builder::new(Vec::new());
        for InlineFile { path, content, uid, gid, mode } in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_uid((*uid).into());
            header.set_gid((*gid).into());
            header.set_mode(*mode);
            header.set_mtime(kernel::time::now() / 1_000_000_000);
            archive.append_data(&mut header, path.trim_start_matches('/'), content.as_bytes())?;
        }
        let bytes = archive.into_inner()?;
        let copy = || self.session.engine.copy_in_tar(id, bytes.as_slice(), Path::new("/"), UnpackOptions::default());
        self.session.limited(copy).map(drop).map_err(Error::from)
    }
}

/// Locates an error of the engine at the first key that it names, or else at the service.
fn invalid_setting(source: EngineError, service: &compose::Service) -> Error {
    let first = source.to_string().split([' ', ':']).find_map(key_of).unwrap_or_default();
    let place = service.origin.of(first.split('.').next().unwrap_or_default()).clone();
    ErrorKind::Setting { place, source }.into()
}

/// Replaces the flags of `run` in a message of the engine with the keys of a compose file.
pub fn in_file_terms(message: &str) -> String {
    let words = message.split_inclusive(' ').map(|word| {
        let flag = word.trim_end_matches([' ', ':']);
        key_of(flag).map_or_else(|| word.to_owned(), |key| word.replacen(flag, &key, 1))
    });
    words.collect()
}

/// Returns the configuration hash of a service, without the ids of containers that it refers to.
pub fn config_hash(source: &Source, name: &str) -> Result<String, Error> {
    hash(&(source.container(name, &BTreeMap::new())?, source.inline_files(name)?))
}

/// Returns the key of a service that stands for a flag of `run`.
fn key_of(flag: &str) -> Option<String> {
    let key = match flag {
        "-m" | "--memory" => "mem_limit",
        "--memory-reservation" => "mem_reservation",
        "--memory-swap" => "memswap_limit",
        "--cpuset-cpus" => "cpuset",
        "--cpu-period/--cpu-quota" => "cpu_period/cpu_quota",
        "--ip" => "ipv4_address",
        "--ip6" => "ipv6_address",
        "--network" => "network_mode",
        "-h" => "hostname",
        "--add-host" => "extra_hosts",
        "--link" => "links",
        "--device-cgroup-rule" => "device_cgroup_rules",
        "--blkio-weight-device" => "blkio_config.weight_device",
        _ => return Some(flag.strip_prefix("--")?.replace("health-", "healthcheck.").replace('-', "_")),
    };
    Some(key.to_owned())
}

fn in_service(service: &str, error: Error) -> Error {
    error.context(format!("failed to create service {service}"))
}

/// Returns the SHA-256 of the JSON form of `value`, in hexadecimal.
pub(crate) fn hash(value: &impl serde::Serialize) -> Result<String, Error> {
    Ok(oci::Digest::sha256(&serde_json::to_vec(value)?).hex())
}

/// Returns the container that a dry run would have created.
fn planned_container(config: ContainerConfig) -> Container {
    let record =
        Box::new(Record { id: kernel::random::new_id(), name: config.name.clone(), config, ..Record::default() });
    Container {
        record,
        state: State::created(),
        data: PathBuf::new(),
        run: PathBuf::new(),
        monitored: false,
        abandoned: false,
    }
}
