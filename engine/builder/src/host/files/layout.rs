//! Decides in memory which paths a new layer gets, given the tree below it.
//!
//! Every parent of a path in the layout is a directory of the layout. The writer therefore never
//! passes a symlink, and never replaces a file.

use super::entry::{self, DEPTH_MAX, Entry, Metadata, Step, depth, join, split};
use super::error::{failed, show};
use super::view::View;
use crate::error::BuildError;
use crate::host::now;
use image::layer::whiteout::{self, Name};
use rustix::fs::FileType;
use std::collections::BTreeMap;
use std::io;

const SET_GID: u32 = 0o2000;

/// The paths of a new layer.
#[derive(Debug)]
pub(super) struct Layout<'a> {
    base: &'a View,
    /// The directories of the layer, and those of the base that were looked at.
    pub(super) directories: BTreeMap<Vec<u8>, Directory>,
    /// All other entries of the layer.
    pub(super) files: BTreeMap<Vec<u8>, File<'a>>,
}

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) metadata: Metadata,
    /// The layer has the directory.
    pub(super) is_written: bool,
    /// The instruction has set the time. Otherwise a new entry sets it to the present.
    has_own_time: bool,
    /// The directory of the base that this one is merged with.
    lower: Option<Entry>,
}

/// An entry that is not a directory.
#[derive(Debug)]
pub(super) struct File<'a> {
    pub(super) metadata: Metadata,
    pub(super) source: Source<'a>,
}

/// The origin of a file.
#[derive(Debug)]
pub(super) enum Source<'a> {
    /// `number` tells the matches of an instruction apart, between which there are no hard links.
    Copied {
        number: usize,
        view: &'a View,
        entry: &'a Entry,
    },
    /// A file of an unpacked archive. Its path is relative to the layer's directory.
    Moved(Box<Entry>),
    Text(&'a str),
}

/// The current occupant of a path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Occupant {
    Nothing,
    Directory,
    Symlink(Vec<u8>),
    Other,
}

impl Source<'_> {
    pub(super) fn entry(&self) -> Option<&Entry> {
        match self {
            Self::Copied { entry, .. } => Some(entry),
            Self::Moved(entry) => Some(entry),
            Self::Text(_) => None,
        }
    }
}

impl<'a> Layout<'a> {
    pub(super) fn new(base: &'a View) -> Self {
        let root = Directory {
            metadata: base.root().metadata,
            is_written: false,
            has_own_time: false,
            lower: Some(base.root()),
        };
        Self { base, directories: BTreeMap::from([(Vec::new(), root)]), files: BTreeMap::new() }
    }

    /// Follows the symlinks in `path`, in the base and in the layer.
    pub(super) fn resolve(&mut self, path: &[u8]) -> Result<Vec<u8>, BuildError> {
        let resolved = entry::resolve(Vec::new(), path, |parent: &Vec<u8>, name| {
            let path = join(parent, name);
            Ok(match self.lookup(&path)? {
                Occupant::Directory => Step::Found(path),
                Occupant::Symlink(target) => Step::Symlink(target),
                Occupant::Nothing | Occupant::Other => Step::Missing,
            })
        });
        Ok(resolved.map_err(failed("look up", path))?.0)
    }

    /// Describes a path whose parent was looked up before.
    pub(super) fn occupant(&mut self, path: &[u8]) -> Result<Occupant, BuildError> {
        self.lookup(path).map_err(failed("look up", path))
    }

    fn lookup(&mut self, path: &[u8]) -> io::Result<Occupant> {
        let not_directory = |entry: Option<&Entry>| match entry {
            Some(link) if link.kind == FileType::Symlink => Occupant::Symlink(link.target.clone()),
            _ => Occupant::Other,
        };
        if self.directories.contains_key(path) {
            return Ok(Occupant::Directory);
        }
        if let Some(file) = self.files.get(path) {
            return Ok(not_directory(file.source.entry()));
        }
        Ok(match self.lower(path)? {
            Some(lower) if lower.is_directory() => {
                let metadata = Metadata { xattrs: self.base.xattrs(&lower)?, ..lower.metadata.clone() };
                self.directories.insert(
                    path.to_vec(),
                    Directory { metadata, is_written: false, has_own_time: false, lower: Some(lower) },
                );
                Occupant::Directory
            }
            Some(lower) => not_directory(Some(&lower)),
            None => Occupant::Nothing,
        })
    }

    fn lower(&self, path: &[u8]) -> io::Result<Option<Entry>> {
        let (parent, name) = split(path);
        let parent = self.directories.get(parent).and_then(|parent| parent.lower.as_ref());
        parent.map_or(Ok(None), |parent| self.base.child(parent, name))
    }

    /// Creates the missing directories of a resolved path with mode 0755. Like mkdir, it passes on
    /// the set-gid bit of a parent, and then its group unless there is an `owner`.
    pub(super) fn create_all(&mut self, path: &[u8], owner: Option<(u32, u32)>) -> Result<(), BuildError> {
        for end in (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')) {
            match self.occupant(&path[..end])? {
                Occupant::Directory => {}
                Occupant::Nothing => {
                    let parent = self.directories.get(split(&path[..end]).0).map(|parent| &parent.metadata);
                    let group = parent.filter(|parent| parent.mode & SET_GID != 0).map(|parent| parent.owner.1);
                    let mode = if group.is_some() { 0o755 | SET_GID } else { 0o755 };
                    let owner = owner.unwrap_or_else(|| (0, group.unwrap_or(0)));
                    self.put_directory(&path[..end], Metadata::new(mode, owner))?;
                }
                other => return Err(not_a_directory(&path[..end], &other)),
            }
        }
        Ok(())
    }

    /// Sets the attributes of a directory, or creates it in place of any other file. The path must
    /// have been looked up.
    pub(super) fn put_directory(&mut self, path: &[u8], mut metadata: Metadata) -> Result<(), BuildError> {
        self.admit(path)?;
        if let Some(directory) = self.directories.get_mut(path) {
            let mut xattrs: BTreeMap<_, _> = directory.metadata.xattrs.drain(..).collect();
            xattrs.extend(metadata.xattrs);
            metadata.xattrs = xattrs.into_iter().collect();
            (directory.metadata, directory.is_written, directory.has_own_time) = (metadata, true, true);
            return Ok(());
        }
        // Overlayfs would merge the new directory with the one that the file has replaced.
        let was_file = self.files.remove(path).is_some();
        if was_file && self.lower(path).map_err(failed("look up", path))?.is_some_and(|lower| lower.is_directory()) {
            return Err(refused(path, "one instruction cannot replace a directory by a file and then by a directory"));
        }
        self.directories
            .insert(path.to_vec(), Directory { metadata, is_written: true, has_own_time: true, lower: None });
        Ok(())
    }

    /// Adds a file in place of anything else.
    pub(super) fn put_file(&mut self, path: Vec<u8>, file: File<'a>) -> Result<(), BuildError> {
        self.admit(&path)?;
        if file.source.entry().is_some_and(Entry::is_whiteout) {
            return Err(refused(&path, "in a layer, a character device 0:0 marks a deleted file"));
        }
        if self.directories.remove(&path).is_some() {
            let prefix = [&path[..], b"/"].concat();
            // `0` is the byte after `/`.
            let inside = prefix..[&path[..], b"0"].concat();
            self.directories.extract_if(inside.clone(), |_, _| true).for_each(drop);
            self.files.extract_if(inside, |_, _| true).for_each(drop);
        }
        self.files.insert(path, file);
        Ok(())
    }

    /// Checks that a layer can hold `path`, and adds its parents to the layer.
    fn admit(&mut self, path: &[u8]) -> Result<(), BuildError> {
        if whiteout::name(split(path).1) != Name::Plain {
            return Err(refused(path, "in a layer, a name that starts with `.wh.` marks a deleted file"));
        }
        if depth(path) > DEPTH_MAX {
            return Err(BuildError::invalid(format!(
                "the destination has directories that nest deeper than {DEPTH_MAX}"
            )));
        }
        let mut parent = split(path).0;
        // An archive can replace a directory through one symlink and write into it through another.
        let Some(directory) = self.directories.get_mut(parent) else {
            return Err(not_a_directory(parent, &Occupant::Other));
        };
        // Caches such as fontconfig's notice new files by the time of their directory.
        if !std::mem::replace(&mut directory.has_own_time, true) {
            directory.metadata.mtime = (now(), 0);
        }
        while let Some(directory) = self.directories.get_mut(parent).filter(|directory| !directory.is_written) {
            directory.is_written = true;
            parent = split(parent).0;
        }
        Ok(())
    }
}

pub(super) fn not_a_directory(path: &[u8], occupant: &Occupant) -> BuildError {
    let hint = match occupant {
        Occupant::Symlink(target) => Some(format!(
            "it is a symbolic link to {}, and only the links in the destination itself are followed",
            show(target)
        )),
        _ => None,
    };
    BuildError::Invalid { message: format!("cannot create the directory /{}: a file has that name", show(path)), hint }
}

pub(super) fn refused(path: &[u8], reason: &str) -> BuildError {
    BuildError::invalid(format!("cannot create /{}: {reason}", show(path)))
}
