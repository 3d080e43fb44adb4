//! Lists the entries below a directory that pass the filters, one level at a time.

use super::entry::{DEPTH_MAX, Entry, below, depth, join, split};
use super::error::{failed, show};
use super::parallel;
use super::view::View;
use crate::error::BuildError;
use crate::ignore::{Ignore, LastMatch};
use crate::progress::Cancel;
use std::collections::HashSet;
use std::io;
use text::wildcard::Pattern;

/// The conditions for an entry to be selected. The default selects everything.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Filter<'a> {
    /// Matched against the path in the tree.
    pub(super) ignore: Option<&'a Ignore>,
    /// Matched against the path below the top of the walk, as `include` is.
    pub(super) exclude: Option<&'a Ignore>,
    pub(super) include: Option<&'a Pattern>,
    /// The directories that `exclude` sees in front of each path.
    pub(super) parents: &'a str,
}

/// A directory to list, with the state of the filters and afterwards the result.
struct Visit {
    directory: Entry,
    ignore: LastMatch,
    exclude: LastMatch,
    is_included: bool,
    is_selected: bool,
    files: Vec<Entry>,
    subdirectories: Vec<Self>,
}

/// Returns `top` and the entries below it, sorted by path and without extended attributes. Symlinks
/// are not followed.
pub(super) fn walk(view: &View, top: Entry, filter: Filter<'_>, cancel: &Cancel) -> Result<Vec<Entry>, BuildError> {
    if !top.is_directory() {
        return Ok(vec![top]);
    }
    let top_path = top.path.clone();
    let mut walked = Vec::new();
    let mut unselected = Vec::new();
    let ignore = filter.ignore.map(|ignore| ignore.last_match(&top.path)).unwrap_or_default();
    let above = filter.exclude.filter(|_| !filter.parents.is_empty());
    let exclude = above.map(|exclude| exclude.last_match(filter.parents.as_bytes())).unwrap_or_default();
    let mut level = vec![Visit::new(top, ignore, exclude, filter.include.is_none(), true)];
    while !level.is_empty() {
        parallel::for_each(&mut level, cancel, |visit| visit.list(view, &top_path, filter))?;
        for mut visit in std::mem::take(&mut level) {
            walked.append(&mut visit.files);
            level.append(&mut visit.subdirectories);
            if visit.is_selected { &mut walked } else { &mut unselected }.push(visit.directory);
        }
    }
    add_parents(&mut walked, unselected);
    walked.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(walked)
}

/// Adds those of `directories`, which come after their parents, that lead to an entry.
fn add_parents(entries: &mut Vec<Entry>, directories: Vec<Entry>) {
    if directories.is_empty() {
        return;
    }
    let mut parents: HashSet<Vec<u8>> = entries.iter().map(|entry| split(&entry.path).0.to_vec()).collect();
    for directory in directories.into_iter().rev() {
        if parents.contains(&directory.path) {
            parents.insert(split(&directory.path).0.to_vec());
            entries.push(directory);
        }
    }
}

impl Visit {
    fn new(directory: Entry, ignore: LastMatch, exclude: LastMatch, is_included: bool, is_selected: bool) -> Self {
        let files = Vec::new();
        let subdirectories = Vec::new();
        Self { directory, ignore, exclude, is_included, is_selected, files, subdirectories }
    }

    fn list(&mut self, view: &View, top: &[u8], filter: Filter<'_>) -> Result<(), BuildError> {
        let path = &self.directory.path;
        if depth(path) > DEPTH_MAX {
            let start = path.split(|byte| *byte == b'/').next().unwrap_or_default();
            return Err(BuildError::invalid(format!("{}: directories nest deeper than {DEPTH_MAX}", show(start))));
        }
        let listing = match view.list(&self.directory) {
            // An ignored directory is only searched for exceptions, and may belong to another user.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !self.is_selected => return Ok(()),
            listing => listing.map_err(failed("list", path))?,
        };
        let none = Ignore::default();
        for entry in listing {
            self.add(entry, top, (filter.ignore.unwrap_or(&none), filter.exclude.unwrap_or(&none)), filter);
        }
        Ok(())
    }

    fn add(&mut self, mut entry: Entry, top: &[u8], (ignore, exclude): (&Ignore, &Ignore), filter: Filter<'_>) {
        let relative = below(top, &entry.path);
        let include = filter.include;
        let prefixed = (!filter.parents.is_empty()).then(|| join(filter.parents.as_bytes(), relative));
        let copied = prefixed.as_deref().unwrap_or(relative);
        let ignored = ignore.descend(self.ignore, &entry.path);
        let excluded = exclude.descend(self.exclude, copied);
        let is_included = self.is_included || include.is_some_and(|pattern| pattern.matches(relative));
        let is_requested = is_included && !exclude.excludes(excluded);
        let is_selected = is_requested && !ignore.excludes(ignored);
        if !entry.is_directory() {
            self.files.extend(is_selected.then_some(entry));
        } else if !ignore.excludes_all_below(ignored, &entry.path)
            && !exclude.excludes_all_below(excluded, copied)
            && (is_included || include.is_some_and(|pattern| pattern.can_match_below(relative)))
        {
            entry.is_implied = !is_requested;
            self.subdirectories.push(Self::new(entry, ignored, excluded, is_included, is_selected));
        }
    }
}

/// Reads the extended attributes of `entries`.
pub(super) fn read_xattrs<'a>(
    view: &View,
    entries: impl Iterator<Item = &'a mut Entry>,
    cancel: &Cancel,
) -> Result<(), BuildError> {
    parallel::for_each(&mut entries.collect::<Vec<_>>(), cancel, |entry| {
        entry.metadata.xattrs = view.xattrs(entry).map_err(failed("read the attributes of", &entry.path))?;
        Ok(())
    })
}

/// Returns all entries of a tree but its root, with their extended attributes.
pub(super) fn everything(view: &View, cancel: &Cancel) -> Result<Vec<Entry>, BuildError> {
    let mut entries = walk(view, view.root(), Filter::default(), cancel)?.split_off(1);
    read_xattrs(view, entries.iter_mut(), cancel)?;
    Ok(entries)
}
