//! Runs a step without namespaces or mounts, as in an unprivileged container.
//!
//! The layers are copied into one tree, the step runs there under `chroot(2)`, and two scans find
//! its changes. The tree is kept for the next step. A step can leave the tree, so only the
//! container around shoal isolates it.

mod changes;
mod executable;
mod placed;

use super::mounts::{self, Content, Ready};
use super::step::Job;
use super::{paths, watch};
use crate::error::BuildError;
use crate::graph::{Network, Run};
use crate::request::RunSettings;
use changes::Scan;
use image::layer::extract::Whiteouts;
use image::store::built::Draft;
use kernel::child::Chroot;
use kernel::sync::locked;
use oci::spec::{Process, Spec};
use placed::Placed;
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// Maximum number of trees that wait for a next step. Each is a full copy of a stage.
const KEPT_MAX: usize = 4;
/// The resources of `setrlimit(2)` in the order of their numbers.
const RESOURCES: &str =
    "CPU FSIZE DATA STACK CORE RSS NPROC NOFILE MEMLOCK AS LOCKS SIGPENDING MSGQUEUE NICE RTPRIO RTTIME";

/// The trees of a build that no step uses, oldest first.
#[derive(Debug, Default)]
pub(super) struct Trees(Mutex<Vec<Tree>>);

/// A copy of the merged files of some layers.
#[derive(Debug)]
struct Tree {
    /// A directory of the store, which garbage collection removes if the build is killed.
    draft: Draft,
    /// The device and inode of each layer's directory, base first. They survive its renaming.
    layers: Vec<(u64, u64)>,
    /// The directory of the last step's changes. While it is open, no other layer gets its inode.
    _top: Option<File>,
}

/// Fails if a step asks for something that needs namespaces or cgroups.
pub(super) fn check(run: &Run, network: Network, settings: &RunSettings) -> Result<(), BuildError> {
    let features = [
        (network == Network::None, "--network=none"),
        (network == Network::Default && settings.network_name.is_some(), "--network=NAME"),
        (run.insecure, "--security=insecure"),
        (!run.devices.is_empty(), "--device"),
        (settings.limits != container::Limits::default(), "a limit for memory, processes or CPUs"),
    ];
    features.into_iter().find(|(is_set, _)| *is_set).map_or(Ok(()), |(_, flag)| {
        let hint = Some("run shoal on the host, or in a privileged container".to_owned());
        Err(BuildError::Invalid { message: format!("{flag} is not possible in a step without namespaces"), hint })
    })
}

impl Trees {
    /// Runs a step and writes its changes to the step's upper directory.
    pub(super) fn run(&self, job: &Job<'_>) -> Result<(), BuildError> {
        let mut tree = self.take(job)?;
        let root = tree.draft.tree();
        let upper = job.step.upper;
        let private = job.step.work.join("private");
        fs::create_dir(&private).map_err(BuildError::failed("prepare the step"))?;
        let mut ready = mounts::prepare(job, &private, &mut |layers, _| merge(layers, &private))?;
        let spec = job.sandbox.spec(job.process(Vec::new()), &root);
        let spec = spec.map_err(|error| BuildError::invalid(error.to_string()))?;
        let process = spec.process.as_ref().expect("the engine describes a process");
        let mut placed = Placed::new(&root, &private);
        add_defaults(&spec, &private, &mut ready)
            .and_then(|()| placed.attach(&ready))
            .map_err(BuildError::failed("imitate the mounts of the step"))?;

        let scan = || Scan::of(&root, &placed.targets()).map_err(BuildError::failed("scan the files of the step"));
        let before = scan()?;
        before.wait_for_later_ctime(&private).map_err(BuildError::failed("read the clock of the file system"))?;
        if process.user.uid == 0 {
            let served = executable::serving(&root, || execute(job, &root, process));
            served.map_err(BuildError::failed("start the step"))??;
        } else {
            // Imitating the link would keep other users from running sudo.
            execute(job, &root, process)?;
        }
        let written = changes::write(&root, &before, &scan()?, &private, upper);
        written.map_err(BuildError::failed("copy the changes of the step"))?;

        if let (true, Ok(top)) = (placed.detach(upper), File::open(upper)) {
            tree.layers.extend(identity(upper));
            let mut kept = locked(&self.0);
            kept.push(Tree { _top: Some(top), ..tree });
            let oldest = (kept.len() > KEPT_MAX).then(|| kept.remove(0));
            drop(kept);
            drop(oldest);
        }
        Ok(())
    }

    /// Returns a tree with the step's base. It adds to a kept tree if one has the lowest layers.
    fn take(&self, job: &Job<'_>) -> Result<Tree, BuildError> {
        let failed = || BuildError::failed::<io::Error>("copy the layers of the step");
        let lower = job.step.lower;
        let layers = lower.iter().map(|layer| identity(layer)).collect::<io::Result<Vec<_>>>().map_err(failed())?;
        let mut kept = locked(&self.0);
        let usable = kept.iter().enumerate().filter(|(_, tree)| layers.starts_with(&tree.layers));
        let found = usable.max_by_key(|(_, tree)| tree.layers.len()).map(|(index, _)| index);
        let found = found.map(|index| kept.remove(index));
        drop(kept);
        let (draft, done) = match found {
            Some(tree) => (tree.draft, tree.layers.len()),
            None => {
                let store = job.engine.images().map_err(BuildError::failed("open the image store"))?;
                (store.draft().map_err(BuildError::failed("create the tree of the step"))?, 0)
            }
        };
        for layer in &lower[done..] {
            job.cancel.check()?;
            changes::copy(layer, &draft.tree(), Whiteouts::Merge).map_err(failed())?;
        }
        paths::copy_attributes(job.step.upper, &draft.tree()).map_err(failed())?;
        Ok(Tree { draft, layers, _top: None })
    }
}

fn identity(directory: &Path) -> io::Result<(u64, u64)> {
    directory.metadata().map(|found| (found.dev(), found.ino()))
}

/// Copies layers into a new directory below `private`.
fn merge(layers: &[PathBuf], private: &Path) -> io::Result<PathBuf> {
    let root = private.join(kernel::file::unique_name("source"));
    fs::create_dir(&root)?;
    layers.iter().try_for_each(|layer| changes::copy(layer, &root, Whiteouts::Merge))?;
    layers.last().map_or(Ok(()), |top| paths::copy_attributes(top, &root))?;
    Ok(root)
}

/// Adds `/dev`, and the files such as `/etc/hosts` that the engine would mount.
fn add_defaults<'a>(spec: &'a Spec, private: &Path, ready: &mut Vec<Ready<'a>>) -> io::Result<()> {
    let mut defaults = vec![("/dev", placed::make_dev(private)?)];
    for mount in spec.mounts.iter().filter(|mount| mount.destination.starts_with("/etc/")) {
        let path = private.join(kernel::file::unique_name("file"));
        fs::copy(mount.source.as_deref().unwrap_or_default(), &path)?;
        defaults.push((&mount.destination, path));
    }
    defaults.retain(|(target, _)| ready.iter().all(|own| own.target != *target));
    let content = |path| Content::Temporary { path, writable: true };
    ready.extend(defaults.into_iter().map(|(target, path)| Ready { target, content: content(path) }));
    Ok(())
}

fn execute(job: &Job<'_>, root: &Path, process: &Process) -> Result<(), BuildError> {
    let child = command(root, process).and_then(|mut command| watch::spawn(&mut command)).map_err(|error| {
        let program = process.args.first().map_or("", String::as_str);
        watch::start_error(&job.step.run.platform, format!("failed to execute {program}: {error}"))
    })?;
    let code = watch::wait(job, child)?;
    if code == 0 {
        return Ok(());
    }
    watch::offer_shell(job, || {
        let mut shell = process.clone();
        watch::make_shell(&mut shell);
        command(root, &shell)?.spawn()
    });
    Err(BuildError::Exit { code })
}

fn command(root: &Path, process: &Process) -> io::Result<Command> {
    fs::create_dir_all(root.join(paths::resolve(root, &process.cwd)?))?;
    let (program, arguments) = process.args.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(process.env.iter().filter_map(|entry| entry.split_once('=')));
    let limits = process.rlimits.iter().filter_map(|limit| {
        let name = limit.kind.strip_prefix("RLIMIT_")?;
        let (number, _) = (0..).zip(RESOURCES.split(' ')).find(|(_, known)| *known == name)?;
        Some((number, limit.soft, limit.hard))
    });
    let settings = Chroot {
        root: CString::new(root.as_os_str().as_bytes())?,
        cwd: CString::new(process.cwd.as_str())?,
        uid: process.user.uid,
        gid: process.user.gid,
        groups: process.user.additional_gids.clone(),
        limits: limits.collect(),
    };
    kernel::child::end_with_thread(&mut command);
    kernel::child::chroot(&mut command, settings);
    Ok(command)
}
