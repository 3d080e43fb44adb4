//! Opens the bind mount sources that the container's init process cannot open itself.
//!
//! Id-mapped mounts need privileges over the source's file system. In a user namespace, the
//! container's root may also lack access to the host's directories.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, OFlag};
use nix::sys::stat::Mode;

use super::procfs::Procfs;
use super::root_dir::{RootDir, path_in_rootfs};
use super::sys::clone::{Side, clone3, exit_now, pidfd_send_signal};
use super::sys::mount::{self, Attr};
use super::{idmap, unsupported};
use crate::error::{During, Error, Result};
use crate::facts::HostFacts;
use crate::host::handshake;
use crate::namespaces::{Kind, Namespaces, Range};
use crate::plan::mount_options::PropagationFlag;
use crate::plan::mounts::{Mount, Source};
use crate::plan::{Plan, Step};
use text::path::clean;

/// Opens the bind mount sources that the init process cannot open itself. Entry `i` of the result
/// belongs to `mounts[i]` in `config.json`. A source that lies in or includes an earlier mount of
/// the container is skipped, because init has yet to create that mount.
pub fn open(plan: &Plan, facts: &HostFacts, rootfs: &Path, procfs: &Procfs) -> Result<Vec<Option<OwnedFd>>> {
    let mut sources = Vec::new();
    let mut covered: Vec<PathBuf> = Vec::new();
    let foreign = is_foreign(plan, facts);
    for step in &plan.steps {
        let Step::Mount(wanted) = step else { continue };
        let is_covered = |path: &Path, recursive: bool| {
            let has_submounts = recursive && path.starts_with(rootfs);
            covered.iter().any(|place| path.starts_with(place) || has_submounts && place.starts_with(path))
        };
        let comes_later = matches!(&wanted.source, Source::Bind { path, recursive } if is_covered(Path::new(&clean(path)), *recursive));
        covered.push(rootfs.join(clean(&wanted.destination).trim_start_matches('/')));
        if comes_later || !foreign && wanted.idmap.is_none() {
            continue;
        }
        let tree = match clone(wanted, rootfs) {
            // EPERM means that the runtime is not privileged over its current mount namespace, so
            // it cannot clone mounts. Leave this bind mount source to the init process, which can
            // open it in the container's own mount namespace.
            Err(refused) if refused.errno() == libc::EPERM && facts.in_user_namespace && wanted.idmap.is_none() => None,
            tree => tree?,
        };
        let Some(tree) = tree else { continue };
        map_ids(&tree, wanted, &plan.namespaces, facts, procfs)?;
        if sources.len() <= wanted.index {
            sources.resize_with(wanted.index + 1, || None);
        }
        sources[wanted.index] = Some(tree);
    }
    Ok(sources)
}

/// Returns `true` if the container has a user namespace whose root user may be denied access to
/// host paths that the runtime can open.
fn is_foreign(plan: &Plan, facts: &HostFacts) -> bool {
    let root_here = facts.euid == 0 && facts.in_user_namespace;
    plan.namespaces.has(Kind::User) && (!facts.rootless || root_here)
}

/// Opens the rootfs as a detached bind mount on behalf of the init process. This is needed when
/// init runs in a user namespace and may lack permission to traverse the host path. Returns `None`
/// if init should open the rootfs itself.
pub fn root(plan: &Plan, facts: &HostFacts, rootfs: &Path) -> Result<Option<OwnedFd>> {
    if !is_foreign(plan, facts) {
        return Ok(None);
    }
    let operation = || format!("open the root file system {}", rootfs.display());
    let tree = match mount::clone_tree(AT_FDCWD, rootfs.as_os_str().as_encoded_bytes(), true) {
        // EPERM means that the runtime may not clone mounts in its current mount namespace. Let the
        // init process open the rootfs in the container's mount namespace instead.
        Err(nix::Error::EPERM) if facts.in_user_namespace => return Ok(None),
        tree => tree.during(operation)?,
    };
    let slave = Attr { propagation: libc::MS_SLAVE, ..Attr::default() };
    mount::setattr(tree.as_fd(), slave, true).during(operation)?;
    Ok(Some(tree))
}

/// Creates a bind mount of the source path of `wanted`, without attaching it anywhere yet.
///
/// Unless the mount options request shared propagation, the new mount is a slave. Mounts that the
/// host later makes below the source then appear in the container, but not the other way round.
pub(super) fn clone(wanted: &Mount, rootfs: &Path) -> Result<Option<OwnedFd>> {
    let Source::Bind { path, recursive } = &wanted.source else { return Ok(None) };
    let tree = match path_in_rootfs(path, rootfs) {
        Some(inside) => nix::fcntl::open(rootfs, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
            .and_then(|root| RootDir::new(root).open(&inside, libc::O_PATH))
            .and_then(|source| mount::clone_tree(source.as_fd(), b"", *recursive)),
        None => mount::clone_tree(AT_FDCWD, path.as_bytes(), *recursive),
    }
    .during(|| wanted.describe())?;
    if !wanted.propagation.iter().any(|change| change.flag == PropagationFlag::Shared) {
        let slave = Attr { propagation: libc::MS_SLAVE, ..Attr::default() };
        mount::setattr(tree.as_fd(), slave, true).during(|| format!("set slave propagation: {}", wanted.describe()))?;
    }
    Ok(Some(tree))
}

/// Maps the ids of the detached mount `tree` if `wanted` asks for that.
pub(super) fn map_ids(
    tree: &OwnedFd,
    wanted: &Mount,
    namespaces: &Namespaces,
    facts: &HostFacts,
    procfs: &Procfs,
) -> Result<()> {
    let Some(map) = &wanted.idmap else { return Ok(()) };
    // If the id-mapped mount has no mappings of its own, use those of the container's user
    // namespace, as "Linux mount options" in the runtime-spec's config.md specifies.
    let own = map.uids.is_empty();
    let joined = namespaces.join.iter().find(|(kind, _)| own && *kind == Kind::User);
    let (uids, gids) = if own { (&namespaces.uid_mappings, &namespaces.gid_mappings) } else { (&map.uids, &map.gids) };
    let userns = match joined {
        Some((_, path)) => nix::fcntl::open(path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
            .during(|| format!("open the user namespace {path}"))?,
        None if uids.is_empty() => {
            let reason = "an id-mapped mount needs mappings of its own or a user namespace of the container";
            return Err(Error::refusal(format!("mounts[{}]", wanted.index), reason));
        }
        None => user_namespace(uids, gids, facts, procfs)?,
    };
    mount::set_idmap(tree.as_fd(), userns.as_fd(), map.recursive)
        .map_err(|errno| unsupported::id_mapping(errno, &format!("map the ids of {}", wanted.describe())))
}

/// Creates a user namespace with the given maps, using a temporary child process.
fn user_namespace(uids: &[Range], gids: &[Range], facts: &HostFacts, procfs: &Procfs) -> Result<OwnedFd> {
    let (ours, theirs) = handshake::pair()?;
    match clone3(Kind::User.flag(), None, false).during(|| "create a user namespace for a mount")? {
        Side::Child => {
            drop(ours);
            // Keep this child alive while the parent sets up and opens its user namespace. The call
            // blocks until the parent closes the channel or kills the child.
            let _: Result<Option<handshake::ToChild>> = theirs.receive();
            exit_now(0)
        }
        Side::Parent { pid, pidfd } => {
            let maps = Namespaces { uid_mappings: uids.to_vec(), gid_mappings: gids.to_vec(), ..Namespaces::default() };
            let opened =
                idmap::write(procfs, pid, &maps, facts).and_then(|()| procfs.namespace(&pid.to_string(), "user"));
            let _ = pidfd_send_signal(pidfd.as_fd(), libc::SIGKILL);
            let _ = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(pid), None);
            opened
        }
    }
}
