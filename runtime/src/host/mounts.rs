//! Adds and removes mounts in a running container, using a helper process in its namespaces.
//!
//! Only bind mount sources are opened on the host. All other paths are resolved inside the
//! container, so they cannot escape. If a mount fails, the earlier ones are unmounted.

use std::os::fd::{AsFd, OwnedFd};

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::Mode;
use oci::ContainerId;
use oci::spec::{Mount as Wanted, Status};

use super::source;
use super::stage::parent::{self, Join};
use super::stage::tree::Tree;
use super::state::{self, Root};
use super::sys::clone::{pidfd_open, setns};
use super::sys::process as sys;
use crate::container::Container;
use crate::error::{During, Error, Result};
use crate::host::handshake::{self, FromChild};
use crate::namespaces::Kind;
use crate::plan::mounts::{self as plan, Mount, Source};

/// Adds the mounts in `wanted` to the container, in order.
pub fn add(root: &Root, id: &ContainerId, wanted: &[Wanted]) -> Result<()> {
    let (container, target) = open(root, id)?;
    let compiled = wanted.iter().enumerate().map(|(index, mount)| plan::compile(index, mount, &container));
    let compiled: Vec<Mount> = compiled.collect::<Result<_>>()?;
    if let Some(odd) = compiled.iter().find(|mount| mount.is_cgroup() || mount.idmap.is_some()) {
        let reason = "cgroup and id-mapped mounts can only be added when the container is created";
        return Err(Error::refusal(format!("mounts[{}]", odd.index), reason));
    }
    if let Some(odd) = compiled.iter().find(|mount| matches!(mount.source, Source::Existing { .. })) {
        let reason = "remount works only when the container is created: remove the mount and add it again";
        return Err(Error::refusal(format!("mounts[{}].options", odd.index), reason));
    }
    if let Some(odd) = compiled.iter().find(|mount| text::path::clean(&mount.destination) == "/") {
        let reason = "is the root itself, which can only be mounted over when the container is created";
        return Err(Error::refusal(format!("mounts[{}].destination", odd.index), reason));
    }
    let sources: Vec<Option<OwnedFd>> =
        compiled.iter().map(|mount| source::clone(mount, &container.rootfs)).collect::<Result<_>>()?;
    inside(&container, &target, |root| {
        let mut tree = Tree::inside(root, sources).for_container(&container.namespaces, &container.rootfs);
        for (count, mount) in compiled.iter().enumerate() {
            if let Err(error) = tree.mount(mount) {
                for made in compiled[..count].iter().rev() {
                    // Undo a mount that this call added earlier. Ignore a failure, because the
                    // mount error is the one to report.
                    let _ = umount2(made.destination.as_str(), MntFlags::MNT_DETACH);
                }
                return Err(error);
            }
        }
        Ok(())
    })
}

/// Removes the topmost mount on each of `destinations`.
pub fn remove(root: &Root, id: &ContainerId, destinations: &[String]) -> Result<()> {
    let (container, target) = open(root, id)?;
    let paths: Vec<String> = destinations.iter().map(|path| text::path::clean(path)).collect();
    if paths.iter().any(|path| path == "/") {
        return Err(Error::refusal("destination", "is the root itself"));
    }
    inside(&container, &target, |_| {
        paths.iter().try_for_each(|path| {
            let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
            umount2(path.as_str(), flags).during(|| format!("unmount {path}"))
        })
    })
}

fn open(root: &Root, id: &ContainerId) -> Result<(Container, OwnedFd)> {
    let directory = root.open(id)?;
    let record = directory.record()?;
    match state::status(root, &record) {
        Status::Running | Status::Created | Status::Paused => {}
        _ => return Err(Error::state("cannot change the mounts of a container that does not run")),
    }
    let target = pidfd_open(record.pid).during(|| "open the container's init process")?;
    if !state::is_alive(&record) {
        return Err(Error::state("cannot change the mounts of a container that does not run"));
    }
    let spec = directory.config()?;
    let container = Container::accept(id.clone(), std::path::Path::new(&record.bundle), spec)?;
    if !container.namespaces.has(Kind::Mount) {
        return Err(Error::state("the container has no mount namespace of its own"));
    }
    Ok((container, target))
}

/// Runs `work` in a child process inside the container, passing it the container's root directory.
fn inside(container: &Container, target: &OwnedFd, work: impl FnOnce(OwnedFd) -> Result<()>) -> Result<()> {
    let (ours, theirs) = handshake::pair()?;
    let kinds = Kind::all().filter(|kind| container.namespaces.has(*kind)).fold(0, |kinds, kind| kinds | kind.flag());
    let mut end = Some((theirs, work));
    let join = Join { target: target.as_fd(), kinds, lent: &[], cgroup: None };
    let (spawned, _) = parent::spawn_into(&join, parent::hide, |left| {
        let (channel, work) = end.take().expect("only the child runs this, once");
        let done = (|| {
            let left = left?;
            if left != 0 {
                setns(target.as_fd(), left).during(|| "join the container's namespaces")?;
            }
            sys::set_umask(0);
            let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
            work(nix::fcntl::open("/", flags, Mode::empty()).during(|| "open the container's root")?)
        })();
        let failed = done.is_err();
        // Send the result to the parent process. Ignore a failure to send, because it means that
        // the parent has exited and nobody is left to tell.
        let _ = channel.send(&done.map_or_else(FromChild::Failed, |()| FromChild::Ready));
        i32::from(failed)
    })?;
    drop(end);
    let answer = ours.receive();
    parent::discard(&spawned);
    match answer? {
        Some(FromChild::Ready) => Ok(()),
        Some(FromChild::Failed(error)) => Err(error),
        _ => Err(Error::state("the process that changes the mounts has died")),
    }
}
