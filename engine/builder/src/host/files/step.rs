//! The rules of COPY, ADD and WORKDIR: which file goes where, and with which attributes.

use super::archive::{self, Unpacked};
use super::entry::{Entry, Metadata, below, join, split};
use super::error::{failed, is_changed, proceed};
use super::layout::{File, Layout, Occupant, Source, not_a_directory, refused};
use super::manifest::{self, Manifest};
use super::selection::{Match, Selection};
use super::view::View;
use super::write::write;
use crate::chmod::Chmod;
use crate::error::BuildError;
use crate::graph::{self, CopySource};
use crate::progress::Cancel;
use engine::container::account;
use engine::error::AccountError;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use text::path::components;

/// The largest `/etc/passwd` or `/etc/group` that is read.
const ACCOUNTS_BYTES_MAX: u64 = 16 << 20;

/// The place at which a step writes its layer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target<'a> {
    /// The tree below the new layer. With `--link`, only names in `--chown` are read from it.
    pub(crate) base: &'a View,
    /// The empty directory of the new layer.
    pub(crate) directory: &'a Path,
    pub(crate) cancel: &'a Cancel,
}

/// Runs a COPY or ADD. `selections` has one item for each [`CopySource::Files`], in order.
/// `previous` is a result of [`Contexts::previous`](super::Contexts::previous) with the directory
/// of its layer. Returns the files of the new layer, and warnings.
pub(crate) fn copy(
    step: &graph::Copy,
    selections: &[Arc<Selection>],
    previous: Option<(&Manifest, &Path)>,
    target: Target<'_>,
) -> Result<(Manifest, Vec<String>), BuildError> {
    let mut warnings = Vec::new();
    let empty = View::default();
    let mut copier = Copier::new(if step.is_linked() { &empty } else { target.base }, &step.destination, target.cancel);
    copier.owner = step.chown.as_deref().map(|text| owner(text, target.base, &mut warnings)).transpose()?;
    copier.chmod = step.chmod.as_deref().map(Chmod::parse).transpose()?;
    let written = copier.add_sources(step, selections, target.directory);
    let written = written.and_then(|()| write(&copier.layout, target.directory, previous, target.cancel));
    let files = written.inspect_err(|error| mark_stale(error, selections))?;
    if copier.archives > 0 {
        let staging = target.directory.join(archive::STAGING);
        image::store::remove_tree(&staging).map_err(BuildError::failed("remove the unpacked archives"))?;
    }
    Ok((Manifest { name: manifest::name(step, selections), files }, warnings))
}

/// Runs a WORKDIR.
pub(crate) fn workdir(step: &graph::Workdir, target: Target<'_>) -> Result<(), BuildError> {
    let mut layout = Layout::new(target.base);
    let path = layout.resolve(step.path.as_bytes())?;
    let is_set = !step.user.is_empty();
    let owner = is_set.then(|| owner(&step.user, target.base, &mut Vec::new())).transpose()?;
    layout.create_all(&path, owner)?;
    write(&layout, target.directory, None, target.cancel).map(drop)
}

/// Copies the result of [`Tree::select_path`](super::Tree::select_path) into the empty directory
/// `scratch`, for a bind mount, and returns the path of the copy. The original could change while
/// the step runs, whose result would then be cached under the wrong key.
pub(crate) fn bind_source(selection: &Arc<Selection>, scratch: &Path, cancel: &Cancel) -> Result<PathBuf, BuildError> {
    const NAME: &str = "source";
    let [found] = &selection.matches[..] else { return Err(BuildError::invalid("a bind mount needs one source")) };
    let top = &found.entries[0];
    let empty = View::default();
    let mut copier = Copier::new(&empty, NAME, cancel);
    if top.is_directory() {
        copier.layout.put_directory(NAME.as_bytes(), top.metadata.clone())?;
    }
    copier.add_match(&selection.view, found)?;
    write(&copier.layout, scratch, None, cancel)
        .inspect_err(|error| mark_stale(error, std::slice::from_ref(selection)))?;
    Ok(scratch.join(NAME))
}

fn mark_stale(error: &BuildError, selections: &[Arc<Selection>]) {
    for selection in selections.iter().filter(|_| is_changed(error)) {
        selection.is_stale.store(true, Ordering::Relaxed);
    }
}

/// Resolves `user[:group]`. Without a group, a name gives its primary group and a number itself. As
/// in docker, a name that `base` lacks is ignored, because a later step may create it.
fn owner(text: &str, base: &View, warnings: &mut Vec<String>) -> Result<(u32, u32), BuildError> {
    let is_fixed = |name: &str| name == "root" || name.bytes().all(|byte| byte.is_ascii_digit());
    let accounts = |name: &str, path: &str, root: &str| {
        if is_fixed(name) {
            return Ok(root.to_owned());
        }
        let bytes = base.read(path, ACCOUNTS_BYTES_MAX).map_err(failed("read", path.as_bytes()))?;
        Ok::<_, BuildError>(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
    };
    let mut resolve = |name: &str, users: &str, groups: &str| match account::resolve(name, &[], users, groups) {
        Ok(account) => Ok(Some((account.user.uid, account.user.gid))),
        Err(error @ AccountError::Range { .. }) => Err(BuildError::invalid(format!("invalid owner `{text}`: {error}"))),
        Err(error) => {
            warnings.push(format!("--chown={text}: {error}; create the account in an earlier step, or use numbers"));
            Ok(None)
        }
    };
    let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
    let (uid, gid) = resolve(user, &accounts(user, "/etc/passwd", "root::0:0::/")?, "")?.unwrap_or_default();
    let gid = if is_fixed(user) { uid } else { gid };
    let Some(group) = group else { return Ok((uid, gid)) };
    let found = resolve(&format!(":{group}"), "", &accounts(group, "/etc/group", "root::0:")?)?;
    Ok((uid, found.map_or(gid, |(_, gid)| gid)))
}

/// Adds the sources of one instruction to a layout.
struct Copier<'a> {
    layout: Layout<'a>,
    destination: &'a str,
    owner: Option<(u32, u32)>,
    chmod: Option<Chmod>,
    /// The number of archives that were unpacked.
    archives: usize,
    /// The number of other files and directories that the sources have named.
    matches: usize,
    cancel: &'a Cancel,
}

impl<'a> Copier<'a> {
    fn new(base: &'a View, destination: &'a str, cancel: &'a Cancel) -> Self {
        Self { layout: Layout::new(base), destination, owner: None, chmod: None, archives: 0, matches: 0, cancel }
    }

    fn add_sources(
        &mut self,
        step: &'a graph::Copy,
        selections: &'a [Arc<Selection>],
        layer: &Path,
    ) -> Result<(), BuildError> {
        let mut selections = selections.iter();
        for source in &step.sources {
            match source {
                CopySource::Heredoc { name, content } => {
                    let name = components(name).pop().unwrap_or_default();
                    let metadata = self.adjusted(&Metadata::new(0o644, (0, 0)), false);
                    self.add_file(name.as_bytes(), File { metadata, source: Source::Text(content) })?;
                }
                CopySource::Files { unpack, .. } => {
                    let selection =
                        selections.next().ok_or_else(|| BuildError::invalid("a source was not selected"))?;
                    for found in &selection.matches {
                        let view = &selection.view;
                        let top = &found.entries[0];
                        if *unpack && archive::is_archive(view, top, self.cancel)? {
                            self.archives += 1;
                            self.add_archive(archive::unpack(view, top, layer, self.archives, self.cancel)?)?;
                        } else {
                            self.add_match(view, found)?;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds a file, or the entries of a directory.
    fn add_match(&mut self, view: &'a View, found: &'a Match) -> Result<(), BuildError> {
        self.matches += 1;
        let top = &found.entries[0];
        let number = self.matches;
        let source = |entry| Source::Copied { number, view, entry };
        if !top.is_directory() {
            return self.add_file(&found.name, File { metadata: self.copied(top), source: source(top) });
        }
        let mut destination = self.destination_directory(top)?;
        if !found.parents.is_empty() && found.entries.len() > 1 {
            destination = self.layout.resolve(&join(&destination, found.parents.as_bytes()))?;
            self.layout.create_all(&destination, self.owner)?;
        }
        for entry in &found.entries[1..] {
            proceed(self.cancel).map_err(failed("copy", &entry.path))?;
            let path = join(&destination, below(&top.path, &entry.path));
            if !entry.is_directory() {
                self.put_file(path, File { metadata: self.copied(entry), source: source(entry) })?;
                continue;
            }
            match self.layout.occupant(&path)? {
                Occupant::Directory if entry.is_implied => {}
                Occupant::Directory | Occupant::Nothing => self.layout.put_directory(&path, self.copied(entry))?,
                other => return Err(not_a_directory(&path, &other)),
            }
        }
        Ok(())
    }

    /// Creates the destination for the entries of `source`, unless it exists. Of the source's
    /// attributes, it gets only the time.
    fn destination_directory(&mut self, source: &Entry) -> Result<Vec<u8>, BuildError> {
        let path = self.resolve_destination()?;
        let is_new = self.layout.occupant(&path)? != Occupant::Directory;
        self.layout.create_all(&path, self.owner)?;
        if is_new
            && !source.path.is_empty()
            && let Some(directory) = self.layout.directories.get_mut(&path)
        {
            directory.metadata.mtime = source.metadata.mtime;
        }
        Ok(path)
    }

    /// Adds a single file: into the destination if that is a directory, and otherwise as it.
    fn add_file(&mut self, name: &[u8], file: File<'a>) -> Result<(), BuildError> {
        let mut path = self.resolve_destination()?;
        let names_directory = self.destination.ends_with('/') || self.destination.ends_with("/.");
        if names_directory || self.layout.occupant(&path)? == Occupant::Directory {
            if name.is_empty() {
                return Err(refused(&path, "the source has no name"));
            }
            path = join(&path, name);
        }
        self.layout.create_all(split(&path).0, self.owner)?;
        self.put_file(path, file)
    }

    fn put_file(&mut self, path: Vec<u8>, file: File<'a>) -> Result<(), BuildError> {
        if self.layout.occupant(&path)? == Occupant::Directory {
            return Err(refused(&path, "a file cannot replace a directory"));
        }
        self.layout.put_file(path, file)
    }

    /// Adds the entries of an archive as tar would: each replaces what has its name, and symlinks
    /// are followed where the archive has no entry for a directory.
    fn add_archive(&mut self, Unpacked { top, entries }: Unpacked) -> Result<(), BuildError> {
        let destination = self.resolve_destination()?;
        self.layout.create_all(&destination, self.owner)?;
        let mut places = HashMap::from([(top, destination)]);
        for entry in entries {
            let (parent, name) = split(&entry.path);
            let mut path = join(&places[parent], name);
            proceed(self.cancel).map_err(failed("unpack", &path))?;
            let metadata = Metadata { owner: self.owner.unwrap_or(entry.metadata.owner), ..entry.metadata.clone() };
            if !entry.is_directory() {
                self.layout.put_file(path, File { metadata, source: Source::Moved(Box::new(entry)) })?;
                continue;
            }
            if entry.is_implied {
                path = self.layout.resolve(&path)?;
                self.layout.create_all(&path, self.owner)?;
            } else {
                self.layout.occupant(&path)?;
                self.layout.put_directory(&path, metadata)?;
            }
            places.insert(entry.path, path);
        }
        Ok(())
    }

    fn resolve_destination(&mut self) -> Result<Vec<u8>, BuildError> {
        self.layout.resolve(components(self.destination).join("/").as_bytes())
    }

    fn copied(&self, entry: &Entry) -> Metadata {
        self.adjusted(&entry.metadata, entry.is_directory())
    }

    /// Applies `--chown` and `--chmod`.
    fn adjusted(&self, metadata: &Metadata, is_directory: bool) -> Metadata {
        let mode = self.chmod.as_ref().map_or(metadata.mode, |chmod| chmod.apply(metadata.mode, is_directory));
        Metadata { mode, owner: self.owner.unwrap_or(metadata.owner), ..metadata.clone() }
    }
}
