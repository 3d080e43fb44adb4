//! Finds the targets of `--link` on networks without DNS. Elsewhere the resolver serves links.

use super::files::{held, write};
use super::{Container, Engine};
use crate::container::hosts;
use crate::container::link::Link;
use crate::error::EngineError;
use container::ContainerConfig;
use network::{Attachment, DEFAULT, Mode, split_link};
use std::fs;

/// The subdirectory of a container's data that has an empty file for each container linking to it.
const LINKED: &str = "linked";

impl Engine {
    /// Fails if a link on the default network names a container that does not exist.
    pub(super) fn check_links(&self, config: &ContainerConfig) -> Result<(), EngineError> {
        match Mode::parse(&config.networks)? {
            Mode::Networks(names) if names.first().is_some_and(|first| first == DEFAULT) => {
                config.links.iter().try_for_each(|text| self.find(split_link(text).0).map(drop))
            }
            _ => Ok(()),
        }
    }

    /// Returns the links of a container that is starting, and registers it with their targets.
    pub(super) fn links(&self, container: &Container, attachments: &[Attachment]) -> Result<Vec<Link>, EngineError> {
        let Some(own) = attachments.first().filter(|own| !own.has_names()) else { return Ok(Vec::new()) };
        let mut links = Vec::new();
        for text in &own.links {
            let link = self.link(text, own)?;
            let folder = self.roots.container_data(&link.target.id).join(LINKED);
            let registered = fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(container.id()), ""));
            registered.map_err(EngineError::io(format!("record the link {text}")))?;
            links.push(link);
        }
        Ok(links)
    }

    /// Writes the new address of `target` into `/etc/hosts` of the containers that link to it. An
    /// error in one of them must not keep `target` from starting.
    pub(super) fn update_links_to(&self, target: &Container) {
        for entry in fs::read_dir(target.data.join(LINKED)).into_iter().flatten().flatten() {
            let data = self.roots.container_data(&entry.file_name().to_string_lossy());
            let attachments: Vec<Attachment> = kernel::file::load(&data.join("network.json")).unwrap_or_default();
            let (Some(own), Some(text)) = (attachments.first(), held(&data.join("hosts"))) else {
                // The container has stopped, and registers again at its next start.
                fs::remove_file(entry.path()).ok();
                continue;
            };
            let links = own.links.iter().filter_map(|link| self.link(link, own).ok());
            write(&data, "hosts", &links.fold(text, |text, link| hosts::with_link(&text, &link))).ok();
        }
    }

    fn link(&self, text: &str, own: &Attachment) -> Result<Link, EngineError> {
        let (name, alias) = split_link(text);
        let other = self.find(name)?;
        let shared = self.attachments(&other).into_iter().find(|theirs| theirs.network_id == own.network_id);
        let Some(address) = shared.and_then(|theirs| theirs.addresses.first().copied()) else {
            return Err(other.state_error(format!("is not running on network {}: it cannot be linked to", own.network)));
        };
        Ok(Link { alias: alias.to_owned(), address: address.addr(), target: other.record })
    }
}
