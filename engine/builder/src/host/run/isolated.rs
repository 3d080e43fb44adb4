//! Runs a step with `shoal-runtime`, over an overlay mount of its layers.

use super::mounts::{self, Content, Ready};
use super::overlay::Scratch;
use super::step::Job;
use super::{paths, watch};
use crate::error::BuildError;
use oci::spec::{Mount, Spec};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

/// The runtime's log in the bundle.
const LOG: &str = "log.json";

/// Returns true if this process may not create a mount namespace, as in an unprivileged container.
pub(super) fn is_forbidden() -> bool {
    let tried = std::thread::Builder::new().spawn(kernel::mount::own_mounts).map(|thread| thread.join());
    matches!(tried, Ok(Ok(Err(error))) if error.kind() == io::ErrorKind::PermissionDenied)
}

/// Runs a step on a thread of its own, which owns the step's mounts.
pub(super) fn run(job: &Job<'_>) -> Result<(), BuildError> {
    let runtime = job.directory.join(job.engine.runtime().map_err(BuildError::failed("find the runtime"))?);
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("run".to_owned());
        let thread = thread.spawn_scoped(scope, || run_here(job, &runtime));
        thread
            .map_err(BuildError::failed("start a thread"))?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn run_here(job: &Job<'_>, runtime: &Path) -> Result<(), BuildError> {
    let step = job.step;
    let sandbox = job.sandbox;
    let mut scratch =
        Scratch::enter(sandbox.directory().join("step"), step.work, sandbox.file_label(), sandbox.needs_userxattr())
            .map_err(BuildError::failed("create the mount namespace of the step"))?;
    let bundle = scratch.path.clone();
    let base = scratch.mount(step.lower, None).map_err(mount_error)?;
    let ready =
        mounts::prepare(job, &bundle, &mut |layers, writable| merge(&mut scratch, step.work, layers, writable))?;
    let process = job.process(ready.iter().map(spec_mount).collect());
    let mut spec = sandbox.spec(process, &base).map_err(|error| BuildError::invalid(error.to_string()))?;
    if job.settings.has_writable_hosts {
        copy_network_files(&mut spec, &ready, &bundle).map_err(BuildError::failed("copy /etc/hosts for the step"))?;
    }
    let (rootfs, stubs) = mount_root(job, &mut scratch, &base, &spec).map_err(mount_error)?;
    spec.root.iter_mut().for_each(|root| root.path = rootfs.to_string_lossy().into_owned());

    let child = command(job, runtime, &bundle, &spec).and_then(|mut command| watch::spawn(&mut command));
    let code = watch::wait(job, child.map_err(BuildError::failed(format!("execute {}", runtime.display())))?);
    let settled = sandbox.settle().map_err(BuildError::failed("end the processes of the step"));
    let code = code.and_then(|code| settled.map(|()| code))?;
    if code == 0 {
        drop(scratch);
        paths::remove_stubs(step.upper, &stubs);
        return Ok(());
    }
    if let Some(message) = runtime_error(&bundle.join(LOG)) {
        return Err(watch::start_error(&step.run.platform, message));
    }
    watch::offer_shell(job, || {
        spec.process.iter_mut().for_each(watch::make_shell);
        command(job, runtime, &bundle, &spec)?.spawn()
    });
    Err(BuildError::Exit { code })
}

/// Replaces the read-only `hosts` and `resolv.conf`, which later steps share, with writable copies.
fn copy_network_files(spec: &mut Spec, ready: &[Ready<'_>], bundle: &Path) -> io::Result<()> {
    for mount in &mut spec.mounts {
        if let Some(name @ ("hosts" | "resolv.conf")) = mount.destination.strip_prefix("/etc/")
            && ready.iter().all(|own| own.target != mount.destination)
            && let Some(source) = &mut mount.source
        {
            let copy = bundle.join(name);
            fs::copy(&*source, &copy)?;
            *source = copy.to_string_lossy().into_owned();
            mount.options.retain(|option| option != "ro");
        }
    }
    Ok(())
}

/// Mounts the source of a mount. The changes to a writable one go to a directory below `work`.
fn merge(scratch: &mut Scratch, work: &Path, layers: &[PathBuf], writable: bool) -> io::Result<PathBuf> {
    if !writable {
        return scratch.mount(layers, None);
    }
    let own = work.join(kernel::file::unique_name("bind"));
    let upper = own.join("upper");
    let work = own.join("work");
    fs::create_dir_all(&upper)?;
    fs::create_dir(&work)?;
    layers.last().map_or(Ok(()), |top| paths::copy_attributes(top, &upper))?;
    scratch.mount(layers, Some((&upper, &work)))
}

/// Mounts the root file system, with a layer of mount points between the base and the changes.
/// Returns its path, and the directories that exist only for mounts.
fn mount_root(job: &Job<'_>, scratch: &mut Scratch, base: &Path, spec: &Spec) -> io::Result<(PathBuf, Vec<PathBuf>)> {
    let is_directory = |mount: &Mount| {
        let is_bind = mount.options.iter().any(|option| option == "bind" || option == "rbind");
        !is_bind || mount.source.as_ref().is_some_and(|source| Path::new(source).is_dir())
    };
    let is_nested = |mount: &&Mount| ["/dev/", "/sys/"].iter().any(|parent| mount.destination.starts_with(parent));
    let outer = spec.mounts.iter().filter(|mount| !is_nested(mount));
    let targets: Vec<(&str, bool)> = outer.map(|mount| (mount.destination.as_str(), is_directory(mount))).collect();
    let stubs = scratch.layer()?;
    let added = paths::make_stubs(base, &stubs, &targets)?;
    let work = job.step.work.join("root");
    fs::create_dir(&work)?;
    if let Some(label) = job.sandbox.file_label() {
        image::store::label::settle(job.step.upper, label)?;
    }
    Ok((scratch.mount(&[job.step.lower, &[stubs]].concat(), Some((job.step.upper, &work)))?, added))
}

fn mount_error(error: io::Error) -> BuildError {
    if error.kind() != io::ErrorKind::InvalidInput {
        return BuildError::failed("mount the layers of the step")(error);
    }
    let hint = "overlayfs cannot keep its changes on overlayfs or NFS: put shoal's data on a volume, or set \
                SHOAL_BUILD_ISOLATION=chroot";
    BuildError::invalid(format!("failed to mount the layers of the step: {error}")).with_hint(hint.to_owned())
}

fn spec_mount(ready: &Ready<'_>) -> Mount {
    let bind = |path: &Path, writable: bool| {
        let options = ["bind", "rprivate", "nodev", if writable { "rw" } else { "ro" }];
        ("bind", path.to_string_lossy().into_owned(), options.map(str::to_owned).to_vec())
    };
    let (kind, source, options) = match &ready.content {
        Content::Temporary { path, writable } | Content::Cache { path, writable } => bind(path, *writable),
        Content::Agent(forwarder) => bind(&forwarder.socket, true),
        Content::Tmpfs { size } => {
            let options = ["nosuid", "nodev", "mode=1777"].map(str::to_owned).into_iter();
            ("tmpfs", "tmpfs".to_owned(), options.chain(size.map(|size| format!("size={size}"))).collect())
        }
    };
    let destination = ready.target.to_owned();
    let kind = Some(kind.to_owned());
    Mount { destination, kind, source: Some(source), options, ..Mount::default() }
}

/// Writes the bundle's `config.json`, and returns the command that runs it.
fn command(job: &Job<'_>, runtime: &Path, bundle: &Path, spec: &Spec) -> io::Result<Command> {
    fs::write(bundle.join("config.json"), serde_json::to_vec(spec)?)?;
    let mut command = job.sandbox.command(runtime, bundle, &bundle.join(LOG));
    kernel::child::end_with_thread(&mut command);
    Ok(command)
}

/// Returns the error with which the runtime failed, if it did.
fn runtime_error(log: &Path) -> Option<String> {
    let text = fs::read_to_string(log).ok()?;
    let mut lines = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    Some(lines.find(|line| line["level"] == "error")?["msg"].as_str()?.to_owned())
}
