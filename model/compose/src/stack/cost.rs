//! Charges a service for the parts of the project that its spec copies or compares.

use crate::Report;
use crate::model::{FileSource, Project, Service, Volume};

/// Returns false, and reports why, if the service `name` must not be translated.
pub(super) fn allow(project: &Project, name: &str, service: &Service, report: &mut Report) -> bool {
    let volumes = service.volumes.iter().filter_map(|mount| project.volumes.get(&mount.source)).map(volume_bytes);
    let backup = service.mesh.as_ref().and_then(|mesh| mesh.backup.as_ref());
    let secrets = service.secrets.iter().map(|file| &file.source).chain(backup.map(|backup| &backup.credentials));
    let configs = service.configs.iter().filter_map(|file| project.configs.get(&file.source));
    let files =
        secrets.filter_map(|key| project.secrets.get(key)).chain(configs).map(|FileSource { name, .. }| name.len());
    // Each network gets the aliases of all links to the service.
    let links = project.services.values().flat_map(|other| &other.links);
    let own_links = links.filter_map(|link| link.strip_prefix(name)?.strip_prefix(':'));
    let aliases: usize = own_links.map(text_bytes).sum();
    let networks =
        service.networks.keys().filter_map(|key| project.networks.get(key)).map(|network| network.name.len() + aliases);
    // Mounts are searched by their targets.
    let targets = service.volumes.iter().map(|mount| &mount.target).chain(&service.tmpfs);
    let searches = service.volumes.len() + service.tmpfs.len() + backup.map_or(0, |backup| backup.volumes.len());
    let searched = targets.map(|target| target.len().saturating_mul(searches));
    let mut charges = volumes.chain(files).chain(networks).chain(searched).chain([project.services.len()]);
    charges.all(|bytes| report.allow_copy(&service.origin.place, bytes))
}

fn volume_bytes(volume: &Volume) -> usize {
    let options = volume.driver_opts.iter().map(|(key, value)| key.len() + text_bytes(value));
    volume.name.len() + volume.driver.len() + options.sum::<usize>()
}

fn text_bytes(text: &str) -> usize {
    2 * size_of::<String>() + text.len()
}
