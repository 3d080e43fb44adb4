//! Copies volumes from Docker.
//!
//! Docker's API describes a volume, but can read its content only through a container, and then
//! drops most extended attributes. The content is therefore read from the volume's directory.

use super::docker::{Container, Docker, Info, Inventory, Pairs, Volume};
use super::plan::Row;
use crate::error::Error;
use crate::frontend::Frontend;
use engine::{Engine, volume};
use kernel::file::absent;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use text::time::Nanos;

/// The label that marks a volume as a copy. Its value is the directory of Docker's volume.
const MIGRATED_FROM: &str = "shoal.migrated-from";
/// The driver option that sets a disk quota. All other options select storage outside Docker.
const QUOTA: &str = "size";

/// The migration of one volume.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) row: Row,
    pub(super) volume: &'a Volume,
    action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    None,
    /// Create a volume with the same driver options, which mounts the same data.
    Recreate,
    Copy,
}

/// Plans and performs the migration of volumes.
#[derive(Debug)]
pub(super) struct Copier<'a> {
    pub(super) docker: &'a Docker,
    pub(super) engine: &'a Engine,
    pub(super) frontend: &'a dyn Frontend,
    /// If true, volumes are copied even while containers can write to them.
    pub(super) allow_running: bool,
}

impl Copier<'_> {
    /// Plans the migration of the volumes with the names in `selected`.
    pub(super) fn plan<'a>(&self, inventory: &'a Inventory, selected: &BTreeSet<String>) -> Vec<Plan<'a>> {
        let plan = |volume: &'a Volume| {
            let mut row = match volume.name.get(..12).filter(|_| volume.is_anonymous()) {
                Some(short) => Row::new("volume", &format!("{short} (anonymous)")),
                None => Row::new("volume", &volume.name),
            };
            let action = self.decide(inventory, volume, &mut row).unwrap_or_else(|error| {
                row.fail(error);
                Action::None
            });
            Plan { row, volume, action }
        };
        inventory.volumes.iter().filter(|volume| selected.contains(&volume.name)).map(plan).collect()
    }

    /// Chooses the action for a volume, and describes it in `row`.
    fn decide(&self, inventory: &Inventory, volume: &Volume, row: &mut Row) -> Result<Action, Error> {
        let name = &volume.name;
        let existing = match self.engine.volumes().find(name) {
            Err(volume::Error::NotFound { .. }) => None,
            found => Some(found?),
        };
        if volume.driver != "local" {
            let unsupported =
                Error::new(format!("it belongs to the plugin {}, and shoal has no plugins", volume.driver))
                    .hint(format!("run `shoal volume create {name}` with options that mount the same storage"));
            return existing.map(|_| Action::None).ok_or(unsupported);
        }
        let taken = || {
            Error::new("shoal has another volume with this name")
                .hint(format!("if you do not need its data, run `shoal volume rm {name}` and migrate again"))
        };
        if volume.options.keys().any(|key| key != QUOTA) {
            return match existing {
                Some(existing) if existing.options == volume.options => Ok(Action::None),
                Some(_) => Err(taken()),
                None => {
                    row.describe("create with the same driver options; the data stays where it is");
                    Ok(Action::Recreate)
                }
            };
        }
        check_readable(&inventory.info)?;
        let folder = &volume.mountpoint;
        let usage = Usage::of(folder)
            .map_err(|error| Error::from(error).context(format!("failed to read {}", folder.display())))?;
        row.bytes = Some(usage.bytes);
        let Some(existing) = existing else {
            self.check_writers(&inventory.containers, volume)?;
            let limit = if volume.options.is_empty() { "" } else { " without the size limit" };
            let is_in_use = inventory.containers.iter().any(|container| container.can_write(volume));
            row.describe(format!("copy{limit}{}", if is_in_use { "; in use, so it may be inconsistent" } else { "" }));
            return Ok(Action::Copy);
        };
        if existing.labels.get(MIGRATED_FROM).map(Path::new) != Some(&volume.mountpoint) {
            return Err(taken());
        }
        if usage.changed > existing.created {
            if !self.allow_running {
                return Err(Error::new("its content has changed in Docker since it was copied")
                    .hint("if you have already switched to shoal, its copy has your newer data: keep it")
                    .hint(format!(
                        "otherwise remove its containers in shoal, run `shoal volume rm {name}` and migrate again"
                    )));
            }
            row.describe("skip: already in shoal, but changed in Docker since");
        }
        Ok(Action::None)
    }

    /// Fails if a container can write to the volume, unless the user has allowed that.
    fn check_writers(&self, containers: &[Container], volume: &Volume) -> Result<(), Error> {
        let writers = writers(containers, volume);
        if writers.is_empty() || self.allow_running {
            return Ok(());
        }
        Err(Error::new(format!("running containers can write to it: {writers}"))
            .hint(format!("stop them with `docker stop {writers}`"))
            .hint("--allow-running copies it anyway, but the copy can be inconsistent and a database in it corrupt"))
    }

    /// Carries out the plans. A volume appears in shoal only when it is complete.
    pub(super) fn copy(&self, plans: &mut [Plan<'_>]) -> Result<(), Error> {
        // Free the space of partial copies that a killed run has left.
        self.engine.volumes().sweep()?;
        for Plan { row, volume, action } in plans {
            let (done, result) = match action {
                Action::None => continue,
                Action::Recreate => ("Created", self.recreate(volume)),
                Action::Copy => ("Copied", self.copy_content(volume)),
            };
            row.record(self.frontend, done, result);
        }
        Ok(())
    }

    fn recreate(&self, volume: &Volume) -> Result<(), Error> {
        self.engine.create_volume(&volume.name, &volume.options, &labels(volume))?;
        Ok(())
    }

    /// Packs the volume's directory on a second thread, and unpacks it into a new volume.
    fn copy_content(&self, volume: &Volume) -> Result<(), Error> {
        let containers = self.docker.containers()?;
        self.check_writers(&containers, volume)?;
        let writers = writers(&containers, volume);
        if !writers.is_empty() {
            self.frontend
                .warn(&format!("the copy of volume {} can be inconsistent: {writers} can write to it", volume.name));
        }
        let begun = kernel::time::now();
        let (reader, writer) = io::pipe()?;
        std::thread::scope(|scope| {
            let packer = scope.spawn(move || {
                pack(&volume.mountpoint, writer)?;
                if !self.allow_running && Usage::of(&volume.mountpoint)?.changed > begun {
                    return Err(io::Error::other("its content changed in Docker during the copy"));
                }
                Ok(())
            });
            // `install` reads to the end of its input before it gives the volume its name. An error
            // of the packing thread must arrive there, or a partial copy could be kept.
            let outcome = AtEnd(Some(|| packer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))));
            let installed = self.engine.volumes().install(&volume.name, &labels(volume), "null", reader.chain(outcome));
            installed.map_err(|error| match error {
                volume::Error::Io { step: _, source } => Error::from(source),
                other => Error::from(other),
            })
        })?;
        // The volume exists now, so this call only records the event of its creation.
        self.engine.create_volume(&volume.name, &Pairs::new(), &Pairs::new())?;
        Ok(())
    }
}

/// Fails unless this process sees the files of Docker's volumes with the owners that containers
/// see.
fn check_readable(docker: &Info) -> Result<(), Error> {
    let reason = if docker.name != kernel::machine::hostname() {
        format!("Docker runs on another host or in a virtual machine ({})", docker.name)
    } else if docker.uses("userns") {
        "Docker shifts the owners of its files (userns-remap)".to_owned()
    } else if docker.uses("rootless") != kernel::user::rootless().is_some() {
        "Docker and shoal run as different users".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(reason).hint("pack the content with tar in a Docker container, and use `shoal volume import`"))
}

/// Returns the names of the containers that can write to `volume`, separated by spaces.
fn writers(containers: &[Container], volume: &Volume) -> String {
    let writers = containers.iter().filter(|container| container.can_write(volume));
    writers.map(Container::name).collect::<Vec<_>>().join(" ")
}

/// Returns the labels of the copy of `volume`.
fn labels(volume: &Volume) -> Pairs {
    let mut labels = volume.labels.clone();
    labels.insert(MIGRATED_FROM.to_owned(), volume.mountpoint.to_string_lossy().into_owned());
    if volume.is_anonymous() {
        labels.insert(volume::ANONYMOUS.to_owned(), String::new());
    }
    labels
}

/// Writes the directory `folder` and its content as a tar archive.
fn pack(folder: &Path, out: impl Write) -> io::Result<()> {
    let folder = OwnedFd::from(File::open(folder)?);
    image::layer::diff::write_entry(&folder, ".".as_ref(), b"", &Default::default(), BufWriter::new(out))?.flush()
}

/// An empty reader that calls a function when it is first read, and fails if the function fails.
struct AtEnd<F>(Option<F>);

impl<F: FnOnce() -> io::Result<()>> Read for AtEnd<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), |function| function().map(|()| 0))
    }
}

/// The size and age of a directory tree.
#[derive(Debug, Default)]
struct Usage {
    /// The sum of the file lengths. A file with several hard links is counted once.
    bytes: u64,
    /// The time of the latest change to the content or metadata of an entry.
    changed: Nanos,
    /// The inodes of the counted files that have several hard links.
    linked: BTreeSet<u64>,
}

impl Usage {
    fn of(root: &Path) -> io::Result<Self> {
        let mut usage = Self::default();
        usage.add(&fs::metadata(root)?);
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in absent(fs::read_dir(folder))?.into_iter().flatten() {
                let entry = entry?;
                let Some(metadata) = absent(entry.metadata())? else { continue };
                usage.add(&metadata);
                folders.extend(metadata.is_dir().then(|| entry.path()));
            }
        }
        Ok(usage)
    }

    fn add(&mut self, metadata: &fs::Metadata) {
        let changed = metadata.ctime().saturating_mul(1_000_000_000).saturating_add(metadata.ctime_nsec());
        self.changed = self.changed.max(Nanos::try_from(changed).unwrap_or(0));
        if metadata.is_file() && (metadata.nlink() == 1 || self.linked.insert(metadata.ino())) {
            self.bytes = self.bytes.saturating_add(metadata.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_after_a_complete_archive_leaves_no_volume() {
        let root = tempfile::tempdir().unwrap();
        let content = tempfile::tempdir().unwrap();
        fs::write(content.path().join("file"), "text").unwrap();
        let mut archive = Vec::new();
        pack(content.path(), &mut archive).unwrap();
        let volumes = engine::host::volume::Volumes::new(&engine::Roots::from_option(Some(root.path())).unwrap());
        let install = |outcome: io::Result<()>| {
            volumes.install("copy", &Pairs::new(), "null", archive.as_slice().chain(AtEnd(Some(|| outcome))))
        };
        assert!(install(Err(io::Error::other("changed"))).is_err());
        assert!(volumes.list().unwrap().is_empty());
        let copy = install(Ok(())).unwrap();
        assert_eq!(fs::read_to_string(volumes.path(&copy).join("file")).unwrap(), "text");
    }
}
