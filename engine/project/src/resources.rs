//! The networks and volumes of a project: checking, creating, recreating and removing them.

use crate::error::Error;
use crate::frontend::Object;
use crate::member::Member;
use crate::session::Session;
use crate::source::{self, Resource, Source, VolumeSettings};
use crate::template::hash;
use compose::graph::Graph;
use compose::labels;
use container::{MountKind, NetworkRef};
use engine::volume;
use std::collections::BTreeMap;

/// The networks and volumes that some services use.
#[derive(Debug)]
pub(crate) struct Needed {
    networks: Vec<Resource<network::Create>>,
    volumes: Vec<Resource<VolumeSettings>>,
}

/// Indicates whether [`Needed::provide`] had to stop containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    None,
    /// Containers were stopped or removed, because their network or volume was recreated.
    ContainersStopped,
}

impl Needed {
    /// Collects the networks and volumes of the services in `graph` and of their dependencies.
    pub(crate) fn of(session: &Session, graph: &Graph) -> Result<Self, Error> {
        let graph = &session.graph.with_dependencies(&graph.services().map(str::to_owned).collect::<Vec<_>>());
        let source = session.files()?;
        let only = Some(graph).filter(|_| !session.all_resources);
        let networks = source.networks(only).map(source::network).collect::<Result<_, _>>()?;
        Ok(Self { networks, volumes: source.volumes(only).map(source::volume).collect::<Result<_, _>>()? })
    }

    /// Fails if a network or volume that is declared as external does not exist.
    pub(crate) fn check_external(&self, session: &Session) -> Result<(), Error> {
        self.check_external_networks(session)?;
        for name in self.volumes.iter().filter(|volume| volume.settings.is_none()).map(|volume| &volume.name) {
            find_volume(session, name)?.ok_or_else(|| missing_external("volume", name))?;
        }
        Ok(())
    }

    /// Fails if a network that is declared as external does not exist.
    pub(crate) fn check_external_networks(&self, session: &Session) -> Result<(), Error> {
        for name in self.networks.iter().filter(|network| network.settings.is_none()).map(|network| &network.name) {
            if !matches!(NetworkRef::from(name), NetworkRef::Host | NetworkRef::None)
                && find_network(session, name)?.is_none()
            {
                return Err(missing_external("network", name));
            }
        }
        Ok(())
    }

    /// Creates the missing networks and volumes, and recreates those whose settings have changed.
    /// A new network may stop only the services in `graph`, because nothing would start the others.
    /// `yes` allows recreating a volume without a prompt.
    pub(crate) fn provide(&self, session: &Session, graph: &Graph, yes: bool) -> Result<Effect, Error> {
        let mut effect = Effect::None;
        for Resource { key, name, settings } in &self.networks {
            let Some(settings) = settings else { continue };
            let failed = |error: Error| error.context(format!("failed to create network {name}"));
            effect = effect.max(provide_network(session, graph, key, settings).map_err(failed)?);
        }
        for Resource { key, name, settings } in &self.volumes {
            let Some(settings) = settings else { continue };
            let failed = |error: Error| error.context(format!("failed to create volume {name}"));
            effect = effect.max(provide_volume(session, key, name, settings, yes).map_err(failed)?);
        }
        Ok(effect)
    }
}

fn missing_external(kind: &str, name: &str) -> Error {
    Error::new(format!("{kind} {name} declared as external, but could not be found"))
        .hint(format!("create it with `shoal {kind} create {name}`"))
}

fn provide_network(session: &Session, graph: &Graph, key: &str, settings: &network::Create) -> Result<Effect, Error> {
    // `attachable` changes no behaviour, so a new value is no reason to recreate the network.
    let network::Create {
        name,
        driver,
        subnets,
        gateways,
        ranges,
        reserved,
        internal,
        attachable: _,
        ipv6,
        no_ipv4,
        labels,
        options,
    } = settings;
    let hash = hash(&(driver, subnets, gateways, ranges, reserved, internal, ipv6, no_ipv4, labels, options))?;
    let mut effect = Effect::None;
    if let Some(found) = find_network(session, name)? {
        if !is_ours(session, "network", name, &found.labels)
            || found.labels.get(labels::CONFIG_HASH).is_none_or(|own| *own == hash)
        {
            return Ok(effect);
        }
        let mut attached = running_on(session, name)?;
        attached.retain(|member| graph.contains(&member.service) && !member.is_one_off());
        check_replaceable(session, &found, &attached)?;
        session.each(&attached, |member| session.stop(member, None))?;
        session
            .progress
            .step(Object::Network, name, ["Removing", "Removed"], || session.engine.remove_network(name).map(drop))?;
        effect = Effect::ContainersStopped;
    }
    let request =
        network::Create { labels: with_labels(session, labels, (labels::NETWORK, key), hash), ..settings.clone() };
    session
        .progress
        .step(Object::Network, name, ["Creating", "Created"], || session.engine.create_network(&request).map(drop))?;
    Ok(effect)
}

/// Returns the project's running containers that are attached to a network, or that share the
/// network namespace of such a container.
fn running_on(session: &Session, network: &str) -> Result<Vec<Member>, Error> {
    let mut members = session.members()?;
    let network = NetworkRef::from(network);
    let uses = |member: &Member, mode: &NetworkRef| member.container.record.config.networks.contains(mode);
    let attached = members.iter().filter(|member| uses(member, &network));
    let modes: Vec<_> =
        attached.map(|member| NetworkRef::Container(member.id().to_owned())).chain([network.clone()]).collect();
    members.retain(|member| member.is_active() && modes.iter().any(|mode| uses(member, mode)));
    Ok(members)
}

/// Fails if a container other than `ours` is attached to a network that has to be recreated.
fn check_replaceable(session: &Session, network: &network::Network, ours: &[Member]) -> Result<(), Error> {
    session.engine.finish_cleanups();
    let members = session.engine.networks().members(network)?;
    match members.iter().find(|member| ours.iter().all(|own| own.id() != member.attachment.container)) {
        Some(other) => {
            Err(Error::new(format!("its settings have changed, but container {} is attached to it", other.name))
                .hint("stop or disconnect that container first, or include its service in `shoal compose up`"))
        }
        None => Ok(()),
    }
}

fn provide_volume(
    session: &Session,
    key: &str,
    name: &str,
    settings: &VolumeSettings,
    yes: bool,
) -> Result<Effect, Error> {
    let VolumeSettings { options, labels } = settings;
    let mut effect = Effect::None;
    if let Some(found) = find_volume(session, name)? {
        if found.labels.contains_key(container::overlay::PROJECT_ID_LABEL)
            && !found.labels.contains_key(labels::PROJECT)
        {
            return Err(Error::new(format!(
                "volume {name} belongs to a project of the mesh, whose members can read it"
            ))
            .hint("choose another name with --project-name, or set `external: true` to share the volume"));
        }
        if !is_ours(session, "volume", name, &found.labels) || found.options == *options {
            return Ok(effect);
        }
        let change = format!("The driver options of volume {name} have changed. Recreating it deletes its data.");
        if !(yes || session.frontend.confirm(&change)?) {
            session.frontend.warn(&format!("{change} The volume is kept; use --yes to recreate it."));
            return Ok(effect);
        }
        let mut users = session.members()?;
        users.retain(|member| {
            let mut mounts = member.container.record.config.mounts.iter();
            mounts.any(|mount| mount.kind == MountKind::Volume && mount.source == name)
        });
        session.each(&users, |member| session.stop_and_remove(member, None, false))?;
        session
            .progress
            .step(Object::Volume, name, ["Removing", "Removed"], || session.engine.remove_volume(name).map(drop))?;
        effect = Effect::ContainersStopped;
    }
    let labels = with_labels(session, labels, (labels::VOLUME, key), hash(&(options, labels))?);
    session.progress.step(Object::Volume, name, ["Creating", "Created"], || {
        session.engine.create_volume(name, options, &labels).map(drop)
    })?;
    Ok(effect)
}

/// Returns true if an existing network or volume belongs to this project, and warns if it does not.
fn is_ours(session: &Session, kind: &str, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let is_ours = labels.get(labels::PROJECT) == Some(&session.name);
    if !is_ours {
        let project = &session.name;
        session.frontend.warn(&format!(
            "{kind} {name} exists but was not created for project {project}; set `external: true` to use it"
        ));
    }
    is_ours
}

/// Adds the compose labels to the `own` labels of a network or volume. `key` is one more label, as
/// name and value. It records what the network or volume is called in the compose file.
fn with_labels(
    session: &Session,
    own: &BTreeMap<String, String>,
    key: (&str, &str),
    hash: String,
) -> BTreeMap<String, String> {
    let mut all = own.clone();
    let added = [(labels::PROJECT, session.name.as_str()), (labels::VERSION, labels::COMPATIBLE_VERSION), key];
    all.extend(added.map(|(key, value)| (key.to_owned(), value.to_owned())));
    all.insert(labels::CONFIG_HASH.to_owned(), hash);
    all
}

/// Removes the project's networks, and returns how many it found. If `only` is given, this is
/// limited to the networks that its services use.
pub(crate) fn remove_networks(session: &Session, only: Option<&Graph>) -> Result<usize, Error> {
    let networks = session.engine.networks().list()?;
    let owned = owned(session, networks.iter().map(|network| (&network.name, &network.labels)), |source| {
        source
            .networks(only)
            .filter(|(_, network)| !network.external)
            .map(|(_, network)| network.name.clone())
            .collect()
    });
    remove_all(session, Object::Network, &owned, |name| match session.engine.remove_network(name) {
        Err(network::Error::InUse { .. }) => Ok(false),
        Ok(_) | Err(network::Error::NotFound { .. }) => Ok(true),
        Err(error) => Err(error.into()),
    })
}

/// Removes the project's volumes, and returns how many it found. If `only` is given, this is
/// limited to the volumes that its services use.
pub(crate) fn remove_volumes(session: &Session, only: Option<&Graph>) -> Result<usize, Error> {
    if only.is_some() && session.source.is_none() {
        session.frontend.warn("named volumes are kept: without a compose file, their services are unknown");
        return Ok(0);
    }
    let volumes = session.engine.volumes().list()?;
    let owned = owned(session, volumes.iter().map(|volume| (&volume.name, &volume.labels)), |source| {
        source.volumes(only).filter(|(_, volume)| !volume.external).map(|(_, volume)| volume.name.clone()).collect()
    });
    remove_all(session, Object::Volume, &owned, |name| match session.engine.remove_volume(name) {
        Err(volume::Error::InUse { .. }) => Ok(false),
        Ok(_) | Err(volume::Error::NotFound { .. }) => Ok(true),
        Err(error) => Err(error.into()),
    })
}

/// Returns the names of those objects that carry the project's label. If there is a compose file,
/// they must also be among the names that `declared` returns for it.
fn owned<'a>(
    session: &Session,
    objects: impl Iterator<Item = (&'a String, &'a BTreeMap<String, String>)>,
    declared: impl FnOnce(&Source) -> Vec<String>,
) -> Vec<&'a String> {
    let declared = session.source.as_ref().map(declared);
    let labelled =
        objects.filter(|(_, labels)| labels.get(labels::PROJECT) == Some(&session.name)).map(|(name, _)| name);
    labelled.filter(|name| declared.as_ref().is_none_or(|declared| declared.contains(name))).collect()
}

/// Removes and reports each of `names`. `remove` returns false if the object is still in use.
fn remove_all(
    session: &Session,
    object: Object,
    names: &[&String],
    remove: impl Fn(&str) -> Result<bool, Error>,
) -> Result<usize, Error> {
    for name in names {
        session.progress.report(object, name, "Removing");
        let is_removed = session.progress.dry_run || remove(name)?;
        session.progress.report(object, name, if is_removed { "Removed" } else { "Resource is still in use" });
    }
    Ok(names.len())
}

fn find_network(session: &Session, name: &str) -> Result<Option<network::Network>, Error> {
    match session.engine.networks().find(name) {
        Ok(network) => Ok(Some(network)),
        Err(network::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn find_volume(session: &Session, name: &str) -> Result<Option<volume::Volume>, Error> {
    match session.engine.volumes().find(name) {
        Ok(volume) => Ok(Some(volume)),
        Err(volume::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
