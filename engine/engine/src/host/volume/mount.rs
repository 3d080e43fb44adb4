//! Mounts the volumes whose driver options name a file system.

use super::{Volumes, nfs};
use crate::volume::options::{self, Source};
use crate::volume::{Error, Step, Volume};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::io;
use std::path::{Path, PathBuf};

impl Volumes {
    /// Mounts the volume if its driver options require it, and returns its host path.
    pub fn prepare(&self, volume: &Volume) -> Result<PathBuf, Error> {
        self.check_before_use(volume);
        let path = self.path(volume);
        match options::parse(&volume.options)? {
            Source::Folder => {}
            Source::Bind { device } => {
                if !device.is_dir() {
                    return Err(Error::Invalid {
                        reason: format!(
                            "volume {}: device {} is not a directory on this host",
                            volume.name,
                            device.display()
                        ),
                    });
                }
            }
            Source::Mount { kind, device, options } => {
                let (flags, data) = flags_and_data(&options);
                // For NFS, resolve the server's host name in the mount options, because the kernel
                // accepts only an IP address.
                let data = if kind.starts_with("nfs") { resolve_address(&data) } else { data };
                let server = nfs::server(&data).filter(|_| kind.starts_with("nfs"));
                let absence = server.and_then(|server| nfs::ping(server).err().map(|source| (server, source)));
                let _lock = self.lock(&volume.name)?;
                let is_mounted = is_mounted(&path).step(|| format!("stat {}", path.display()))?;
                // NFS 3 can run on a port that only rpcbind knows, so leave refusals to the kernel.
                if let Some((server, source)) = absence
                    && (is_mounted || source.kind() != io::ErrorKind::ConnectionRefused)
                {
                    return Err(Error::ServerAway { name: volume.name.clone(), server, source });
                }
                if !is_mounted {
                    // Leave the options out of the error, because they can hold a password.
                    mount(Some(device.as_str()), &path, Some(kind.as_str()), flags, Some(data.as_str()))
                        .map_err(io::Error::from)
                        .step(|| format!("mount volume {}: {kind} {device}", volume.name))?;
                }
            }
        }
        Ok(path)
    }

    pub(super) fn unmount(&self, volume: &Volume) -> Result<(), Error> {
        if !matches!(options::parse(&volume.options), Ok(Source::Mount { .. })) {
            return Ok(());
        }
        let path = self.path(volume);
        if is_mounted(&path).step(|| format!("stat {}", path.display()))? {
            umount2(&path, MntFlags::MNT_DETACH)
                .map_err(io::Error::from)
                .step(|| format!("unmount {}", path.display()))?;
        }
        Ok(())
    }
}

/// Returns true if `path` is on a different device than its parent. Does not ask a file server.
pub(super) fn is_mounted(path: &Path) -> io::Result<bool> {
    let device = |path| {
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        found.map(|found| (found.stx_dev_major, found.stx_dev_minor))
    };
    Ok(device(path)? != device(path.parent().unwrap_or(path))?)
}

/// Splits mount options into the flags and data arguments of mount(2).
fn flags_and_data(options: &[String]) -> (MsFlags, String) {
    let mut flags = MsFlags::empty();
    let mut rest = Vec::new();
    for word in options {
        match flag(word) {
            Some(bit) => flags |= bit,
            None => rest.push(word.as_str()),
        }
    }
    (flags, rest.join(","))
}

fn flag(word: &str) -> Option<MsFlags> {
    Some(match word {
        "ro" => MsFlags::MS_RDONLY,
        "nosuid" => MsFlags::MS_NOSUID,
        "nodev" => MsFlags::MS_NODEV,
        "noexec" => MsFlags::MS_NOEXEC,
        "noatime" => MsFlags::MS_NOATIME,
        "nodiratime" => MsFlags::MS_NODIRATIME,
        "relatime" => MsFlags::MS_RELATIME,
        "sync" => MsFlags::MS_SYNCHRONOUS,
        _ => return None,
    })
}

/// Replaces the host name in an NFS volume's `addr=` by its address: the kernel takes addresses
/// only.
fn resolve_address(data: &str) -> String {
    data.split(',')
        .map(|word| match word.strip_prefix("addr=").map(crate::host::nss::address) {
            Some(Ok(found)) => format!("addr={found}"),
            _ => word.to_owned(),
        })
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_nfs_address_is_unchanged() {
        assert_eq!(resolve_address("addr=192.0.2.1,vers=4"), "addr=192.0.2.1,vers=4");
    }

    #[test]
    fn generic_mount_options_become_flags() {
        let options = ["size=1m", "noexec", "uid=1000"].map(str::to_owned);
        assert_eq!(flags_and_data(&options), (MsFlags::MS_NOEXEC, "size=1m,uid=1000".to_owned()));
    }
}
