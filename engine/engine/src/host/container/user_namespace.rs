//! Checks that a host supports `--userns auto`, and sets up the network side of such a container.

use super::mounts::{new_outside_pin, new_pin};
use super::prepare::{IDS, IDS_FIRST, Prepared, is_in_user_namespace};
use super::{Container, Engine, security};
use crate::container::mounts::entry;
use crate::error::EngineError;
use crate::host::userns::Holder;
use container::ContainerConfig;
use kernel::netlink::in_namespace;
use nix::mount::{MsFlags, mount};
use oci::spec::{LinuxIdMapping, Spec, User};
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount_change, move_mount, open_tree};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::{fs, io};

/// Containers with `--userns auto` and one value of this annotation share a range of ids. They
/// start only with id-mapped mounts.
pub const ID_GROUP_ANNOTATION: &str = "shoal.userns-group";
/// An id-mapped root file system needs the option `lowerdir+` of overlayfs.
const KERNEL_MIN: (u32, u32) = (6, 8);

impl Engine {
    /// Returns the reason why this host cannot run `--userns auto` with id-mapped mounts, if there
    /// is one. A failure that may pass, such as a lack of memory, is an error.
    pub fn user_namespace_obstacle(&self) -> Result<Option<String>, EngineError> {
        if is_in_user_namespace() {
            return Ok(Some("shoal does not run as the host's root".to_owned()));
        }
        if security::kernel() < KERNEL_MIN {
            return Ok(Some(format!("Linux is older than {}.{}", KERNEL_MIN.0, KERNEL_MIN.1)));
        }
        if !self.runtime()?.ends_with("shoal-runtime") {
            return Ok(Some("SHOAL_RUNTIME names another runtime".to_owned()));
        }
        let mounts = fs::read("/proc/self/mountinfo").map_err(EngineError::io("read the host's mounts"))?;
        if let Some(path) = cover_of_procfs(&String::from_utf8_lossy(&mounts)) {
            return Ok(Some(format!("a mount covers {path}, so the kernel gives a user namespace no /proc")));
        }
        let step = || EngineError::io("try an id-mapped mount");
        let holder = match Holder::start_as(&self.monitor()?, IDS_FIRST) {
            Err(error) if error.raw_os_error().is_none() => return Ok(Some(error.to_string())),
            started => started.map_err(step())?,
        };
        let range = [LinuxIdMapping { container_id: 0, host_id: IDS_FIRST, size: IDS }];
        let userns = holder.map(&range, &range).and_then(|()| holder.user_namespace()).map_err(step())?;
        let volumes = self.roots.data.join("volumes");
        for folder in [&self.roots.data, &volumes, &self.roots.run].into_iter().filter(|folder| folder.exists()) {
            let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
            let tree = open_tree(rustix::fs::CWD, folder.as_path(), flags).map_err(io::Error::from).map_err(step())?;
            match kernel::mount::set_idmap(tree.as_fd(), userns.as_fd(), false) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EPERM)) => {
                    return Ok(Some(format!("the file system of {} has no id-mapped mounts", folder.display())));
                }
                mapped => mapped.map_err(step())?,
            }
        }
        Ok(None)
    }

    /// Gives a project's container a user namespace that the project's root owns. The kernel
    /// charges inotify instances, pending signals and the like to the owner too, which for a
    /// namespace that the runtime creates is the host's root.
    pub(super) fn apply_namespace_owner(&self, container: &Container, spec: &mut Spec) -> Result<(), EngineError> {
        if !container.record.config.annotations.contains_key(ID_GROUP_ANNOTATION) || is_in_user_namespace() {
            return Ok(());
        }
        let Some(linux) = spec.linux.as_mut() else { return Ok(()) };
        let Some(user) = linux.namespaces.iter_mut().find(|own| own.kind == "user") else { return Ok(()) };
        let step = || EngineError::io(format!("create a user namespace for {}", container.name()));
        let holder = Holder::start_as(&self.monitor()?, self.first_id(container)).map_err(step())?;
        holder.map(&linux.uid_mappings, &linux.gid_mappings).map_err(step())?;
        let userns = holder.user_namespace().map_err(step())?;
        let place = new_pin(&container.run).map_err(step())?;
        // A namespace can be mounted only on a file.
        fs::remove_dir(&place).and_then(|()| fs::write(&place, "")).map_err(step())?;
        let source = format!("/proc/self/fd/{}", userns.as_raw_fd());
        let mounted = mount(Some(source.as_str()), &place, None::<&str>, MsFlags::MS_BIND, None::<&str>);
        mounted.map_err(io::Error::from).map_err(step())?;
        user.path = Some(place.to_string_lossy().into_owned());
        Ok(())
    }

    /// Makes the mounts of `--userns auto` that another runtime cannot make. runc looks up the root
    /// file system as the container's root, who cannot enter the run directory. Before version 1.2,
    /// it also ignores the id mappings of mounts.
    pub(super) fn mount_for_other_runtime(&self, container: &Container, spec: &mut Spec) -> Result<(), EngineError> {
        let Some(first) = spec.linux.as_ref().and_then(|linux| linux.gid_mappings.first()) else { return Ok(()) };
        if kernel::user::rootless().is_some() || self.runtime()?.ends_with("shoal-runtime") {
            return Ok(());
        }
        // crun 1.8.1 changes the owner of the standard streams, even of the host's devices.
        if self.runtime()?.ends_with("crun") {
            let reason = "cannot have a user namespace with crun: unset SHOAL_RUNTIME, or use runc";
            return Err(container.state_error(reason));
        }
        let step = |path: &str| EngineError::io(format!("mount {path} for the user namespace of {}", container.name()));
        if let Some(root) = spec.root.as_mut() {
            let place = new_outside_pin(container, first.host_id);
            root.path = place.and_then(|place| bind(&root.path, &place, None)).map_err(step("/"))?;
        }
        let userns = self.user_namespace(container)?;
        for mapped in spec.mounts.iter_mut().filter(|own| !own.uid_mappings.is_empty()) {
            let source = mapped.source.take().unwrap_or_default();
            let bound = new_pin(&container.run).and_then(|place| bind(&source, &place, Some(&userns)));
            mapped.source = Some(bound.map_err(step(&mapped.destination))?);
            mapped.uid_mappings.clear();
            mapped.gid_mappings.clear();
        }
        Ok(())
    }

    /// Sets the network sysctls of a container with `--userns auto`, and mounts its `/sys`. Its
    /// user namespace does not own the network namespace, so the runtime would fail at the sysctls,
    /// and would show the host's `/sys` with the host's interfaces.
    pub(super) fn apply_network_settings(
        &self,
        container: &Container,
        prepared: &Prepared,
        spec: &mut Spec,
    ) -> Result<(), EngineError> {
        let (Some(netns), Some(linux)) = (prepared.netns.as_deref().map(Path::new), spec.linux.as_mut()) else {
            return Ok(());
        };
        if linux.uid_mappings.is_empty() || is_in_user_namespace() {
            return Ok(());
        }
        let is_network = |name: &str| name.starts_with("net.") && !name.contains('/');
        for (name, value) in linux.sysctl.0.iter().filter(|(name, _)| is_network(name)) {
            let holds_ids = name == "net.ipv4.ping_group_range";
            let value = if holds_ids { host_ids(value, self.first_id(container)) } else { value.clone() };
            in_namespace(netns, || fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value))
                .flatten()
                .map_err(EngineError::io(format!("set the sysctl {name}")))?;
        }
        linux.sysctl.0.retain(|(name, _)| !is_network(name));

        let Some(sys) = spec.mounts.iter_mut().find(|own| own.kind.as_deref() == Some("sysfs")) else { return Ok(()) };
        // The runtime refuses this for sysfs, but not for a bind mount.
        if Path::new(&prepared.rootfs).join("sys").is_symlink() {
            return Err(EngineError::Invalid("the image's /sys is a symbolic link: make it a directory".to_owned()));
        }
        let step = || EngineError::io(format!("mount /sys for {}", container.name()));
        let place = new_pin(&container.run).map_err(step())?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let work = || mount(Some("sysfs"), &place, Some("sysfs"), flags, None::<&str>).map_err(io::Error::from);
        in_namespace(netns, work).flatten().map_err(step())?;
        *sys =
            entry("/sys", "bind", &place.to_string_lossy(), &["bind", "rprivate", "ro", "nosuid", "nodev", "noexec"]);
        Ok(())
    }
}

/// Mounts `source` on the new pin `place`, with the ids of `userns`, and returns the pin's path.
fn bind(source: &str, place: &Path, userns: Option<&fs::File>) -> io::Result<String> {
    if !Path::new(source).is_dir() {
        fs::remove_dir(place)?;
        fs::write(place, "")?;
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(rustix::fs::CWD, source, flags)?;
    if let Some(userns) = userns {
        kernel::mount::set_idmap(tree.as_fd(), userns.as_fd(), false)?;
    }
    move_mount(&tree, "", rustix::fs::CWD, place, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    // Otherwise unmounting the pin would also unmount the file systems below the source.
    mount_change(place, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    Ok(place.to_string_lossy().into_owned())
}

/// Returns a mount point that hides a part of procfs, as lxcfs does, unless another mount shows all
/// of it. The kernel then refuses a new procfs in a user namespace (`mount_too_revealing`).
fn cover_of_procfs(mountinfo: &str) -> Option<&str> {
    const ALWAYS_EMPTY: [&str; 2] = ["/sys/fs/binfmt_misc", "/fs/nfsd"];
    let cover = |id: &str| {
        let children = mountinfo.lines().filter(|line| line.split(' ').nth(1) == Some(id));
        let mut points = children.filter_map(|line| line.split(' ').nth(4));
        points.find(|point| !ALWAYS_EMPTY.iter().any(|empty| point.ends_with(empty)))
    };
    let mut found = None;
    for line in mountinfo.lines().filter(|line| line.contains(" - proc ") && line.split(' ').nth(3) == Some("/")) {
        found = Some(cover(line.split(' ').next()?)?);
    }
    found
}

/// Translates a container's ids in `text` to the range that begins at `first`.
fn host_ids(text: &str, first: u32) -> String {
    let shift = |word: &str| match word.parse::<u32>() {
        Ok(id) => (first + id.min(IDS - 1)).to_string(),
        Err(_) => word.to_owned(),
    };
    text.split_whitespace().map(shift).collect::<Vec<_>>().join(" ")
}

/// Fails if a project's container has a user or a group that its user namespace lacks.
pub(super) fn check_ids(config: &ContainerConfig, user: &User) -> Result<(), EngineError> {
    let highest = user.additional_gids.iter().copied().fold(user.uid.max(user.gid), u32::max);
    if highest < IDS || !config.annotations.contains_key(ID_GROUP_ANNOTATION) {
        return Ok(());
    }
    Err(EngineError::Invalid(format!(
        "the user or group {highest} does not exist in a user namespace: use an id below {IDS}, or ask an operator \
         to add user-namespace to the list of `shoal project update --relax`"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn procfs_is_covered_only_if_no_mount_shows_all_of_it() {
        let usual = "2 1 0:5 / /proc rw - proc proc rw\n3 2 0:6 / /proc/sys/fs/binfmt_misc rw - autofs s rw\n";
        assert_eq!(cover_of_procfs(usual), None);
        let covered = format!("{usual}4 2 0:5 /sys /proc/sys ro - proc proc rw\n");
        assert_eq!(cover_of_procfs(&covered), Some("/proc/sys"));
        assert_eq!(cover_of_procfs(&format!("{covered}5 1 0:7 / /run/proc rw - proc proc rw\n")), None);
    }

    #[test]
    fn the_error_for_a_high_id_names_the_safeguard() {
        let user = |gid| User { gid, ..User::default() };
        let mut config = ContainerConfig::default();
        check_ids(&config, &user(IDS)).unwrap();
        config.annotations.insert(ID_GROUP_ANNOTATION.to_owned(), "id".to_owned());
        check_ids(&config, &user(IDS - 1)).unwrap();
        assert!(check_ids(&config, &user(IDS)).unwrap_err().to_string().contains("--relax"));
    }
}
