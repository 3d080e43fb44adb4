//! Imitates mounts by moving their content into the tree, and out again after the step.

use super::super::mounts::{Content, Ready};
use super::super::paths;
use super::changes;
use image::layer::extract::Whiteouts;
use rustix::fs::{CWD, FileType, Mode};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// The character devices of a step, with their numbers.
const DEVICES: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];

/// The mounts that lie in a tree. Dropping it gives cache mounts back to their volumes.
#[derive(Debug)]
pub(super) struct Placed<'a> {
    root: &'a Path,
    private: &'a Path,
    /// In the order of their placing.
    moves: Vec<Move>,
}

/// One imitated mount. `target` and `parents` are relative to the root.
#[derive(Debug)]
struct Move {
    target: PathBuf,
    /// The place from which the content came.
    source: PathBuf,
    /// The place of the file that was at `target` before.
    covered: Option<PathBuf>,
    /// The directories that were created for `target`, outermost first.
    parents: Vec<PathBuf>,
}

impl<'a> Placed<'a> {
    /// `private` is a directory on the file system of `root`.
    pub(super) fn new(root: &'a Path, private: &'a Path) -> Self {
        Self { root, private, moves: Vec::new() }
    }

    /// Moves the mounts into the tree, outer ones first.
    pub(super) fn attach(&mut self, mounts: &[Ready<'_>]) -> io::Result<()> {
        let mut mounts: Vec<&Ready<'_>> = mounts.iter().collect();
        mounts.sort_by_key(|mount| Path::new(mount.target).components().count());
        for Ready { target, content } in mounts {
            let placed = self.source(content).and_then(|source| self.place(source, target));
            placed.map_err(|error| io::Error::new(error.kind(), format!("{target}: {error}")))?;
        }
        Ok(())
    }

    /// Returns the paths of the mounts in the tree.
    pub(super) fn targets(&self) -> Vec<&Path> {
        self.moves.iter().map(|one| one.target.as_path()).collect()
    }

    /// Takes the mounts out, with the parent directories that the layer `upper` does not have.
    /// Returns true if the tree now equals its layers with `upper`.
    pub(super) fn detach(mut self, upper: &Path) -> bool {
        let mut is_clean = true;
        while let Some(one) = self.moves.pop() {
            is_clean &= self.take_out(&one).is_ok();
            for parent in one.parents.iter().rev().filter(|parent| !upper.join(parent).exists()) {
                is_clean &= self.keeping_time(parent, fs::remove_dir).is_ok();
            }
        }
        is_clean
    }

    fn source(&self, content: &Content) -> io::Result<PathBuf> {
        let own = self.private.join(kernel::file::unique_name("content"));
        match content {
            Content::Temporary { path, .. } | Content::Cache { path, writable: true } => return Ok(path.clone()),
            Content::Agent(forwarder) => return Ok(forwarder.socket.clone()),
            Content::Cache { path, writable: false } => {
                fs::create_dir(&own)?;
                changes::copy(path, &own, Whiteouts::Keep)?;
                paths::copy_attributes(path, &own)?;
            }
            Content::Tmpfs { .. } => make_directory(&own, 0o1777)?,
        }
        Ok(own)
    }

    fn place(&mut self, source: PathBuf, target: &str) -> io::Result<()> {
        let target = paths::resolve(self.root, target)?;
        let ancestors = target.ancestors().skip(1);
        let mut parents: Vec<PathBuf> =
            ancestors.take_while(|path| !self.root.join(path).exists()).map(Path::to_owned).collect();
        parents.reverse();
        parents.iter().try_for_each(|parent| self.keeping_time(parent, |path| make_directory(&path, 0o755)))?;
        let aside = self.private.join(kernel::file::unique_name("covered"));
        let covered = self.root.join(&target).exists().then_some(aside);
        self.keeping_time(&target, |path| {
            covered.iter().try_for_each(|aside| fs::rename(&path, aside))?;
            fs::rename(&source, &path)
        })?;
        self.moves.push(Move { target, source, covered, parents });
        Ok(())
    }

    fn take_out(&self, one: &Move) -> io::Result<()> {
        self.keeping_time(&one.target, |path| {
            fs::rename(&path, &one.source)?;
            one.covered.iter().try_for_each(|aside| fs::rename(aside, &path))
        })
    }

    /// Lets `work` create or remove `path` of the tree, and restores the time of its parent.
    fn keeping_time(&self, path: &Path, work: impl FnOnce(PathBuf) -> io::Result<()>) -> io::Result<()> {
        // The step may have put a symlink in place of the path or of a parent.
        if paths::resolve(self.root, path)? != path {
            return Err(io::Error::other("the step replaced it"));
        }
        let parent = self.root.join(path.parent().ok_or(io::ErrorKind::InvalidInput)?);
        let before = parent.metadata()?;
        work(self.root.join(path))?;
        paths::set_times(&parent, &before)
    }
}

impl Drop for Placed<'_> {
    fn drop(&mut self) {
        while let Some(one) = self.moves.pop() {
            self.take_out(&one).ok();
        }
    }
}

/// Creates the content of `/dev` in `private`, and returns its path.
pub(super) fn make_dev(private: &Path) -> io::Result<PathBuf> {
    let dev = private.join("dev");
    make_directory(&dev, 0o755)?;
    make_directory(&dev.join("shm"), 0o1777)?;
    for (name, major, minor) in DEVICES {
        let path = dev.join(name);
        rustix::fs::mknodat(CWD, &path, FileType::CharacterDevice, Mode::empty(), rustix::fs::makedev(major, minor))
            .map_err(|errno| io::Error::other(format!("/dev/{name} needs the capability MKNOD: {errno}")))?;
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
    }
    // These links lead nowhere, so that writing to one fails and does not create a file.
    for (name, target) in [("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")] {
        symlink(format!("/proc/self/fd{target}"), dev.join(name))?;
    }
    Ok(dev)
}

fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}
