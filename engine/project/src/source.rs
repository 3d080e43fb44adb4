//! A project's compose files, translated into the engine's terms.

use crate::error::{Error, ErrorKind};
use crate::frontend::Frontend;
use compose::graph::Graph;
use compose::model::{self, FileReference, FileSource, MountType};
use compose::{Project, Report, Service};
use container::ContainerConfig;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::Arc;

/// A loaded project.
#[derive(Debug)]
pub struct Source {
    pub project: Project,
    frontend: Arc<dyn Frontend>,
}

/// The moment at which a hook runs.
#[derive(Debug, Clone, Copy)]
pub enum Hook {
    PostStart,
    PreStop,
}

impl Hook {
    /// Returns the key in the compose file.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::PostStart => "post_start",
            Self::PreStop => "pre_stop",
        }
    }
}

/// A secret or config whose content comes from a variable or from the compose file.
#[derive(Debug, serde::Serialize)]
pub(crate) struct InlineFile {
    /// The absolute path in the container.
    pub(crate) path: String,
    pub(crate) content: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

/// A `pull_policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// `compose pull` always downloads the image, and other commands do so if it is missing.
    Default,
    Missing,
    Always,
    Never,
    Build,
}

impl Policy {
    /// Parses a policy. Periodic policies such as `daily` count as the default.
    pub fn parse(text: &str) -> Self {
        match text {
            "missing" => Self::Missing,
            "always" => Self::Always,
            "never" => Self::Never,
            "build" => Self::Build,
            _ => Self::Default,
        }
    }
}

/// The image of a service.
#[derive(Debug)]
pub(crate) struct ServiceImage {
    pub(crate) service: String,
    pub(crate) name: String,
    pub(crate) platform: String,
    /// False if the service has no `image`, so that the name is derived from the project.
    pub(crate) is_named: bool,
    pub(crate) policy: Policy,
    /// True if the service has a `build` section.
    pub(crate) is_buildable: bool,
}

impl ServiceImage {
    /// Returns the name and platform, which are equal for services that share an image.
    pub(crate) fn key(&self) -> (&str, &str) {
        (&self.name, &self.platform)
    }
}

/// A top-level network or volume.
#[derive(Debug)]
pub(crate) struct Resource<T> {
    /// The key in the compose file.
    pub(crate) key: String,
    /// The name on the host.
    pub(crate) name: String,
    /// The settings to create it with, or `None` if it is external.
    pub(crate) settings: Option<T>,
}

/// The settings of a volume.
#[derive(Debug)]
pub(crate) struct VolumeSettings {
    pub(crate) options: BTreeMap<String, String>,
    pub(crate) labels: BTreeMap<String, String>,
}

impl Source {
    /// Reads the compose files that `options` select.
    pub fn load(options: &compose::Options, frontend: Arc<dyn Frontend>) -> Result<Self, Error> {
        let mut project = frontend.load(options)?;
        if let Some(platform) = project.environment.get("DOCKER_DEFAULT_PLATFORM") {
            for service in project.services.values_mut().filter(|service| service.platform.is_empty()) {
                service.platform.clone_from(platform);
            }
        }
        Ok(Self::new(project, frontend))
    }

    /// Wraps a project that has been loaded already.
    pub fn new(project: Project, frontend: Arc<dyn Frontend>) -> Self {
        Self { project, frontend }
    }

    pub(crate) fn service(&self, name: &str) -> Result<&Service, Error> {
        self.project.services.get(name).ok_or_else(|| Error::new(format!("no such service: {name}")))
    }

    /// Reports all problems that keep the services in `graph` from running on one host.
    pub(crate) fn check(&self, graph: &Graph) -> Result<(), Error> {
        let mut report = Report::default();
        for name in graph.services() {
            let service = self.service(name)?;
            self.project.container(name, service, 1, &mut report);
            for source in self.mounted_files(service) {
                let subject = format!("failed to read {}", source.file);
                let found = self.frontend.mountable(source.file.as_ref()).and_then(std::fs::metadata);
                report.check(source.origin.of("file"), &subject, found);
            }
        }
        report.warnings.iter().for_each(|warning| self.frontend.warn(&warning.to_string()));
        if report.errors.is_empty() { Ok(()) } else { Err(ErrorKind::Files { errors: report.errors }.into()) }
    }

    /// Returns the secrets and configs of a service that come from a file.
    fn mounted_files<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a FileSource> {
        let secrets = service.secrets.iter().filter_map(|secret| self.project.secrets.get(&secret.source));
        let configs = service.configs.iter().filter_map(|config| self.project.configs.get(&config.source));
        secrets.chain(configs).filter(|source| !source.file.is_empty())
    }

    /// Returns the configuration that the containers of a service share. Call [`Self::check`]
    /// first. References to other services use the container ids in `first_ids`.
    pub(crate) fn container(&self, name: &str, first_ids: &BTreeMap<String, String>) -> Result<ContainerConfig, Error> {
        let service = self.service(name)?;
        let mut config = self.project.container(name, service, 1, &mut Report::default());
        config.seccomp_profile = self.frontend.seccomp_profile(&config, &self.project.folder)?;
        for mount in config.mounts.iter_mut().filter(|mount| mount.read_only) {
            if self.mounted_files(service).any(|source| source.file == mount.source) {
                mount.source = self.frontend.mountable(mount.source.as_ref())?.to_string_lossy().into_owned();
            }
        }
        // Drop the driver options from the mounts. Named volumes are created separately, with their
        // options and labels, before any container that uses them.
        config.mounts.iter_mut().for_each(|mount| mount.driver_options.clear());
        for (other, id) in service.depends_on.keys().filter_map(|other| first_ids.get_key_value(other)) {
            compose::plan::refer_by_id(&mut config, &self.project.container_name(other, 1), id);
        }
        Ok(config)
    }

    /// Returns the secrets and configs of a service that are not files on the host.
    pub(crate) fn inline_files(&self, name: &str) -> Result<Vec<InlineFile>, Error> {
        let project = &self.project;
        let service = self.service(name)?;
        let secrets = service.secrets.iter().map(|file| (file, project.secrets.get(&file.source), true));
        let configs = service.configs.iter().map(|file| (file, project.configs.get(&file.source), false));
        let inline = secrets.chain(configs).filter_map(|(file, source, is_secret)| {
            source.filter(|source| source.file.is_empty()).map(|source| self.inline_file(file, source, is_secret))
        });
        inline.collect()
    }

    fn inline_file(&self, file: &FileReference, source: &FileSource, is_secret: bool) -> Result<InlineFile, Error> {
        let content = match source.environment.as_str() {
            "" => &source.content,
            variable => self.project.environment.get(variable).ok_or_else(|| {
                Error::new(format!("environment variable {variable:?} required by {:?} is not set", file.source))
            })?,
        };
        let id = |key, text: &str| if text.is_empty() { Ok(0) } else { parse(key, text) };
        let uid = id("uid", &file.uid)?;
        let gid = id("gid", &file.gid)?;
        let mode = file.mode.map_or(0o444, |mode| mode.0);
        Ok(InlineFile { path: file.path(is_secret), content: content.clone(), uid, gid, mode })
    }

    /// Returns the arguments of `shoal exec` for each of a service's hooks.
    pub(crate) fn hooks(&self, name: &str, moment: Hook, container: &str) -> Vec<Vec<String>> {
        let hooks = self.project.services.get(name).into_iter().flat_map(|service| match moment {
            Hook::PostStart => &service.post_start,
            Hook::PreStop => &service.pre_stop,
        });
        hooks.map(|hook| self.hook_arguments(hook, container)).collect()
    }

    /// Returns the arguments of `shoal exec` for one hook.
    pub(crate) fn hook_arguments(&self, hook: &model::Hook, container: &str) -> Vec<String> {
        let model::Hook { command, user, privileged, working_dir, environment, extensions: _, origin: _ } = hook;
        let mut words = vec![format!("--user={user}"), format!("--workdir={working_dir}")];
        words.extend(privileged.then(|| "--privileged".to_owned()));
        words.extend(environment.iter().filter_map(|(name, value)| {
            Some(format!("--env={name}={}", value.as_ref().or_else(|| self.project.environment.get(name))?))
        }));
        words.push(container.to_owned());
        words.extend(command.iter().flatten().cloned());
        words
    }

    pub(crate) fn image(&self, name: &str) -> Result<ServiceImage, Error> {
        let service = self.service(name)?;
        Ok(ServiceImage {
            service: name.to_owned(),
            name: self.project.image(name, service),
            platform: service.platform.clone(),
            is_named: !service.image.is_empty(),
            policy: Policy::parse(&service.pull_policy),
            is_buildable: service.build.is_some(),
        })
    }

    /// Returns the top-level networks. If `only` is given, returns just those that its services
    /// use.
    pub(crate) fn networks(&self, only: Option<&Graph>) -> impl Iterator<Item = (&String, &model::Network)> {
        let used: BTreeSet<&String> = self.services_in(only).flat_map(|service| service.networks.keys()).collect();
        self.project.networks.iter().filter(move |(key, _)| only.is_none() || used.contains(key))
    }

    /// Returns the top-level volumes. If `only` is given, returns just those that its services use.
    pub(crate) fn volumes(&self, only: Option<&Graph>) -> impl Iterator<Item = (&String, &model::Volume)> {
        let mounts = self.services_in(only).flat_map(|service| &service.volumes);
        let used: BTreeSet<&String> =
            mounts.filter(|mount| mount.kind == Some(MountType::Volume)).map(|mount| &mount.source).collect();
        self.project.volumes.iter().filter(move |(key, _)| only.is_none() || used.contains(key))
    }

    fn services_in(&self, graph: Option<&Graph>) -> impl Iterator<Item = &Service> {
        graph.into_iter().flat_map(Graph::services).filter_map(|name| self.project.services.get(name))
    }
}

/// Translates a top-level network.
pub(crate) fn network((key, network): (&String, &model::Network)) -> Result<Resource<network::Create>, Error> {
    let failed = |error: Error| error.context(format!("failed to create network {}", network.name));
    let settings = (!network.external).then(|| network_settings(network)).transpose().map_err(failed)?;
    Ok(Resource { key: key.clone(), name: network.name.clone(), settings })
}

fn network_settings(network: &model::Network) -> Result<network::Create, Error> {
    let model::Network {
        name,
        driver: kind,
        driver_opts,
        ipam,
        internal,
        labels,
        enable_ipv4,
        enable_ipv6,
        external: _,
        attachable,
        extensions: _,
        origin: _,
    } = network;
    let model::Ipam { driver: ipam_driver, config, options, extensions: _, origin: _ } = ipam;
    if !matches!(ipam_driver.as_str(), "" | "default") || !options.is_empty() {
        return Err(Error::new("ipam.driver and ipam.options are not supported"));
    }
    let unsupported = |reason: network::Error| Error::new(format!("driver {kind}: {reason}"));
    let driver = if kind.is_empty() { network::Driver::Bridge } else { kind.parse().map_err(unsupported)? };
    if driver == network::Driver::Overlay {
        return Err(Error::new("driver overlay: a compose project runs on one host").hint(format!(
            "use `shoal stack deploy` to run the file on several hosts, or create the network with `shoal network \
             create -d overlay --attachable {name}` and set `external: true`"
        )));
    }
    let mut settings = network::Create {
        name: name.clone(),
        driver,
        subnets: Vec::new(),
        gateways: Vec::new(),
        ranges: Vec::new(),
        reserved: BTreeMap::new(),
        internal: *internal,
        attachable: *attachable,
        ipv6: *enable_ipv6 == Some(true),
        no_ipv4: *enable_ipv4 == Some(false),
        labels: labels.clone(),
        options: driver_opts.clone(),
    };
    for model::IpamPool { subnet, gateway, ip_range, aux_addresses, extensions: _, origin: _ } in config {
        if !subnet.is_empty() {
            settings.subnets.push(parse("subnet", subnet)?);
        }
        if !gateway.is_empty() {
            settings.gateways.push(parse("gateway", gateway)?);
        }
        if !ip_range.is_empty() {
            settings.ranges.push(parse("ip_range", ip_range)?);
        }
        for (host, address) in aux_addresses {
            settings.reserved.insert(host.clone(), parse("aux_addresses", address)?);
        }
    }
    Ok(settings)
}

/// Translates a top-level volume.
pub(crate) fn volume((key, volume): (&String, &model::Volume)) -> Result<Resource<VolumeSettings>, Error> {
    let model::Volume { name, driver, driver_opts, external, labels, extensions: _, origin: _ } = volume;
    if !external && !matches!(driver.as_str(), "" | "local") {
        return Err(Error::new(format!("failed to create volume {name}: driver {driver} is not supported"))
            .hint("the driver local can mount NFS and other file systems with driver_opts"));
    }
    let settings = (!external).then(|| VolumeSettings { options: driver_opts.clone(), labels: labels.clone() });
    Ok(Resource { key: key.clone(), name: name.clone(), settings })
}

fn parse<T: FromStr<Err: std::fmt::Display>>(key: &str, text: &str) -> Result<T, Error> {
    text.parse().map_err(|error| Error::new(format!("invalid {key} {text:?}: {error}")))
}
