//! Generates a container's `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`.

use super::{Container, Engine};
use crate::container::hosts::{self, edited};
use crate::container::link::Link;
use crate::container::mounts;
use crate::container::record::Record;
use crate::error::EngineError;
use container::{NamespaceMode, NetworkRef};
use network::host::resolver::embedded;
use network::{Attachment, Mode, resolv};
use oci::spec::Mount;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

/// The file in which systemd-resolved lists its upstream DNS servers. Containers use those servers
/// because they cannot reach systemd-resolved on the host's loopback address.
const RESOLVED: &str = "/run/systemd/resolve/resolv.conf";

/// The longest chain of `--network container:` that is followed. Renaming can produce a cycle.
const JOINS_MAX: usize = 16;

/// Returns a container's host name. On the host's network, the default is the host's name.
pub fn hostname(record: &Record) -> String {
    let config = &record.config;
    if config.hostname.is_empty() && (config.uts == NamespaceMode::Host || config.networks == [NetworkRef::Host]) {
        return nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    }
    record.hostname()
}

impl Engine {
    /// Returns the address that `--add-host` gives to `name` in a running container.
    pub fn extra_host(&self, container: &Container, name: &str) -> Option<IpAddr> {
        hosts::extra_host(&container.record.config.hosts, &self.attachments(container), name)
    }

    /// Returns the container whose network `--network container:NAME` joins in the end.
    pub(super) fn network_owner(&self, name: &str) -> Result<Container, EngineError> {
        let mut owner = self.find(name)?;
        for _ in 0..JOINS_MAX {
            let Mode::Container(next) = Mode::parse(&owner.record.config.networks)? else { break };
            let Ok(next) = self.find(&next) else { break };
            owner = next;
        }
        Ok(owner)
    }

    /// Writes `hostname`, `hosts` and `resolv.conf` and returns their mounts.
    ///
    /// The files are stored on disk in the data directory, not in the run directory. A container
    /// can write to them, and could otherwise fill the tmpfs that all containers share.
    pub(super) fn generated_files(
        &self,
        container: &Container,
        mode: &Mode,
        attachments: &[Attachment],
        links: &[Link],
    ) -> Result<Vec<Mount>, EngineError> {
        let config = &container.record.config;
        let folder = match mode {
            // Containers that share a network namespace also share `hostname`, `hosts` and
            // `resolv.conf`.
            Mode::Container(name) => self.network_owner(name)?.data,
            _ => {
                let name = hostname(&container.record);
                write(&container.data, "hostname", &format!("{name}\n"))?;
                let base = match mode {
                    Mode::Host => fs::read_to_string("/etc/hosts").unwrap_or_default(),
                    _ => hosts::LOOPBACK.to_owned(),
                };
                write(&container.data, "hosts", &hosts::text(base, config, links, attachments, &name))?;
                write(&container.data, "resolv.conf", &self.resolver(container, mode, &nameservers(attachments))?)?;
                container.data.clone()
            }
        };
        let taken = |target: &str| config.mounts.iter().any(|mount| mount.target.trim_end_matches('/') == target);
        let files = super::mount_points::FILES.map(|file| (file, format!("/etc/{file}")));
        let options: &[&str] = if config.read_only { &["bind", "rprivate", "ro"] } else { &["bind", "rprivate"] };
        Ok(files
            .into_iter()
            .filter(|(file, target)| !taken(target) && folder.join(file).exists())
            .map(|(file, target)| mounts::entry(&target, "bind", &folder.join(file).to_string_lossy(), options))
            .collect())
    }

    /// Updates a running container's `hosts`, `resolv.conf` and DNS redirect after a network
    /// change. Preserves edits made inside the container.
    pub(super) fn update_network_files(
        &self,
        container: &Container,
        before: &[Attachment],
        after: &[Attachment],
    ) -> Result<(), EngineError> {
        let redirect = resolv::Redirect::of(after);
        if redirect.or_else(|| resolv::Redirect::of(before)).is_some() {
            embedded::set(&container.run.join("netns"), redirect)?;
        }
        let mode = Mode::Networks(Vec::new());
        let name = hostname(&container.record);
        let hosts = |attachments| hosts::text(String::new(), &container.record.config, &[], attachments, &name);
        let resolver = |servers: Vec<IpAddr>| self.resolver(container, &mode, &servers);
        // Skip the update if the container has made the file too large or written invalid UTF-8 to
        // it (`held` then returns `None`).
        if let Some(text) = held(&container.data.join("hosts")) {
            write(&container.data, "hosts", &edited(&text, &hosts(before), &hosts(after)))?;
        }
        let unedited = resolver(nameservers(before))?;
        if held(&container.data.join("resolv.conf")) == Some(unedited) {
            write(&container.data, "resolv.conf", &resolver(nameservers(after))?)?;
        }
        Ok(())
    }

    fn resolver(&self, container: &Container, mode: &Mode, resolvers: &[IpAddr]) -> Result<String, EngineError> {
        let config = &container.record.config;
        let server = |text: &String| {
            text.parse::<IpAddr>().map_err(|_| EngineError::Invalid(format!("--dns {text:?}: expected an IP address")))
        };
        let wanted = resolv::Wanted {
            servers: config.dns.iter().map(server).collect::<Result<_, _>>()?,
            search: config.dns_search.clone(),
            options: config.dns_options.clone(),
        };
        Ok(resolv::conf(&host_resolver(mode), resolvers, &wanted, matches!(mode, Mode::Host)))
    }
}

/// Returns the addresses at which a container reaches the resolvers of its networks.
fn nameservers(attachments: &[Attachment]) -> Vec<IpAddr> {
    match resolv::Redirect::of(attachments) {
        Some(_) => vec![resolv::EMBEDDED.into()],
        None => attachments.iter().flat_map(|attachment| &attachment.nameservers).copied().collect(),
    }
}

/// Maximum number of bytes to read from a file that the container can modify, such as its
/// `/etc/hosts`.
const HELD_BYTES_MAX: u64 = 64 << 10;

/// Reads a container-writable file. Returns `None` if it is unreadable, too large or not UTF-8.
pub(super) fn held(path: &Path) -> Option<String> {
    String::from_utf8(kernel::file::read(path, HELD_BYTES_MAX).ok()?).ok()
}

/// Returns the contents of the host's `resolv.conf`. If its only name server is systemd-resolved at
/// 127.0.0.53, returns systemd-resolved's list of upstream servers instead, because containers
/// reach that address only on the host's network.
fn host_resolver(mode: &Mode) -> String {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let stub_only = text.lines().filter(|line| line.starts_with("nameserver")).all(|line| line.contains("127.0.0.53"));
    if stub_only && *mode != Mode::Host && Path::new(RESOLVED).exists() {
        return fs::read_to_string(RESOLVED).unwrap_or(text);
    }
    text
}

/// Overwrites a file in place instead of replacing it by a rename. The file may be bind-mounted
/// into a running container, and the mount would keep showing the old file after a rename.
pub(super) fn write(folder: &Path, name: &str, text: &str) -> Result<(), EngineError> {
    let path = folder.join(name);
    let written = fs::write(&path, text).and_then(|()| {
        // Set mode 0644 explicitly, so that every user in the container can read the file whatever
        // our umask is.
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o644))
    });
    written.map_err(EngineError::io(format!("write {}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::{HELD_BYTES_MAX, held};

    #[test]
    fn oversized_or_binary_files_are_not_read() {
        let path = std::env::temp_dir().join(format!("shoal-held-{}", std::process::id()));
        for (bytes, is_read) in [(b"1 a\n".to_vec(), true), (vec![b'a'; 65_537], false), (vec![0xff], false)] {
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(held(&path).is_some(), is_read, "{} of {HELD_BYTES_MAX} bytes", bytes.len());
        }
        std::fs::remove_file(&path).unwrap();
    }
}
