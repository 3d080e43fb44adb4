//! Finds the files that a source of COPY or a bind mount names.
//!
//! Symlinks in the source's own path are followed, inside the tree. Those below it are kept.

use super::context::{Context, Query};
use super::entry::{Entry, join, split};
use super::error::{failed, is_changed, proceed, show};
use super::selection::{Match, Selection, Tally};
use super::view::View;
use super::walk::{self, Filter};
use crate::error::BuildError;
use crate::graph;
use crate::host::now;
use crate::ignore::Ignore;
use crate::progress::Cancel;
use std::sync::Arc;
use text::path::components;
use text::wildcard::{Malformed, Pattern, has_wildcards};

/// The number of walks after which a context that keeps changing is an error.
const ATTEMPTS_MAX: usize = 3;
/// The least similarity, from 0 to 1, of a name that a hint proposes.
const SIMILARITY_MIN: f64 = 0.6;

/// A tree from which files are selected.
#[derive(Debug, Clone)]
pub(crate) enum Tree {
    /// Owners are dropped.
    Context(Context),
    Layers(View),
}

impl Tree {
    /// Selects the files of one source of `step`.
    pub(crate) fn select(
        &self,
        pattern: &str,
        step: &graph::Copy,
        cancel: &Cancel,
    ) -> Result<Arc<Selection>, BuildError> {
        let query = Query::Copy { pattern: pattern.to_owned(), exclude: step.exclude.clone(), parents: step.parents };
        self.query(&query, cancel)
    }

    /// Selects the `source` of a bind mount, which has no wildcards.
    pub(crate) fn select_path(&self, path: &str, cancel: &Cancel) -> Result<Arc<Selection>, BuildError> {
        self.query(&Query::Mount { path: path.to_owned() }, cancel)
    }

    fn query(&self, query: &Query, cancel: &Cancel) -> Result<Arc<Selection>, BuildError> {
        match self {
            Self::Layers(view) => {
                let mut selection = Search { view, ignore: &Ignore::default(), cancel }.run(query)?;
                walk::read_xattrs(view, entries(&mut selection), cancel)?;
                Ok(Arc::new(selection))
            }
            Self::Context(context) => context.shared(query, || {
                for _ in 1..ATTEMPTS_MAX {
                    match from_context(context, query, now(), cancel) {
                        Err(error) if is_changed(&error) => {}
                        result => return result,
                    }
                }
                from_context(context, query, now(), cancel)
            }),
        }
    }
}

/// Selects and hashes files of a context. `time` is the present, in seconds since 1970.
pub(super) fn from_context(
    context: &Context,
    query: &Query,
    time: i64,
    cancel: &Cancel,
) -> Result<Selection, BuildError> {
    let view = &context.directory.view;
    let index = &context.directory.index;
    let mut selection = std::thread::scope(|scope| {
        // Without this thread, the first use loads the index.
        let _ = std::thread::Builder::new().spawn_scoped(scope, || index.load());
        Search { view, ignore: &context.ignore, cancel }.run(query)
    })?;
    index.describe(view, entries(&mut selection).filter(|entry| entry.is_file()), time, cancel)?;
    walk::read_xattrs(view, entries(&mut selection).filter(|entry| entry.is_directory()), cancel)?;
    entries(&mut selection).for_each(|entry| entry.metadata.owner = (0, 0));
    selection.origin.clone_from(&context.directory.id);
    Ok(selection)
}

fn entries(selection: &mut Selection) -> impl Iterator<Item = &mut Entry> {
    selection.matches.iter_mut().flat_map(|found| &mut found.entries)
}

struct Search<'a> {
    view: &'a View,
    ignore: &'a Ignore,
    cancel: &'a Cancel,
}

impl Search<'_> {
    fn run(&self, query: &Query) -> Result<Selection, BuildError> {
        let mut selection = Selection { view: self.view.clone(), ..Selection::default() };
        match query {
            Query::Mount { path } => {
                let entries = self.required(path, Filter::default())?;
                selection.is_mount = true;
                selection.matches = vec![Match { name: Vec::new(), parents: String::new(), entries }];
            }
            Query::Copy { pattern, exclude, parents } => {
                let exclude = Ignore::from_patterns("--exclude", exclude)?;
                let filter = Filter { exclude: Some(&exclude), ..Filter::default() };
                selection.matches = if *parents {
                    vec![self.with_parents(pattern, filter)?]
                } else if has_wildcards(pattern) {
                    self.expand(pattern, filter)?
                } else {
                    let name = components(pattern).pop().unwrap_or_default().into();
                    vec![Match { name, parents: String::new(), entries: self.required(pattern, filter)? }]
                };
            }
        }
        Ok(selection)
    }

    /// Selects the part of `source` after its `/./`, or all of it, with the directories on the way.
    fn with_parents(&self, source: &str, filter: Filter<'_>) -> Result<Match, BuildError> {
        let (top, rest) = source.split_once("/./").unwrap_or(("", source));
        let names = components(rest);
        let (parents, rest) = names.split_at(self.followed(top, &names)?);
        let parents = parents.join("/");
        let rest = rest.join("/");
        let start = if parents.is_empty() { top.to_owned() } else { format!("{top}/{parents}") };
        let include = (!rest.is_empty()).then(|| Pattern::recursive(&rest)).transpose().map_err(malformed(source))?;
        let entries = self.required(&start, Filter { include: include.as_ref(), parents: &parents, ..filter })?;
        if entries.len() == 1 && !has_wildcards(&rest) {
            self.required(source, Filter::default())?;
        }
        Ok(Match { name: components(top).pop().unwrap_or_default().into(), parents, entries })
    }

    /// Counts the `names` below `top` up to the last symlink to a directory. The final name, and
    /// those from the first wildcard on, are not followed.
    fn followed(&self, top: &str, names: &[&str]) -> Result<usize, BuildError> {
        let Some(mut parent) = self.find(components(top).join("/").as_bytes())? else { return Ok(0) };
        let mut count = 0;
        for (length, name) in (1..names.len()).zip(names).take_while(|(_, name)| !has_wildcards(name)) {
            let path = join(&parent.path, name.as_bytes());
            let Some(found) = self.find(&path)?.filter(Entry::is_directory) else { break };
            if found.path != path {
                count = length;
            }
            parent = found;
        }
        Ok(count)
    }

    /// Selects the matches of a pattern in the order of their names. There may be none.
    fn expand(&self, pattern: &str, filter: Filter<'_>) -> Result<Vec<Match>, BuildError> {
        let names = components(pattern);
        let (fixed, variable) = names.split_at(names.iter().take_while(|name| !has_wildcards(name)).count());
        let fixed = fixed.join("/");
        let mut found = vec![self.find(fixed.as_bytes())?.ok_or_else(|| self.missing(&fixed))?];
        for name in variable {
            let name = Pattern::simple(name).map_err(malformed(pattern))?;
            for directory in std::mem::take(&mut found).into_iter().filter(Entry::is_directory) {
                proceed(self.cancel).map_err(failed("list", &directory.path))?;
                let listing = self.view.list(&directory).map_err(failed("list", &directory.path))?;
                let is_match = |entry: &Entry| name.matches(split(&entry.path).1) && self.shows(entry);
                found.extend(listing.into_iter().filter(is_match));
            }
        }
        let mut matches = Vec::new();
        let mut tally = Tally::default();
        for entry in found {
            let name = split(&entry.path).1.to_vec();
            if !filter.exclude.is_some_and(|exclude| exclude.matches(&name)) {
                let top = self.follow(entry)?;
                let Some(entries) = self.walk(top, filter)? else { continue };
                tally.add_entries(entries.len())?;
                matches.push(Match { name, parents: String::new(), entries });
            }
        }
        Ok(matches)
    }

    fn follow(&self, entry: Entry) -> Result<Entry, BuildError> {
        if entry.target.is_empty() {
            return Ok(entry);
        }
        self.find(&entry.path)?.ok_or_else(|| self.missing(&String::from_utf8_lossy(&entry.path)))
    }

    /// Walks a path that must exist.
    fn required(&self, path: &str, filter: Filter<'_>) -> Result<Vec<Entry>, BuildError> {
        let top = self.find(components(path).join("/").as_bytes())?;
        top.map_or(Ok(None), |top| self.walk(top, filter))?.ok_or_else(|| self.missing(path))
    }

    /// Returns `None` for an ignored directory from which no exception brings anything back.
    fn walk(&self, top: Entry, filter: Filter<'_>) -> Result<Option<Vec<Entry>>, BuildError> {
        let is_ignored = self.ignore.matches(&top.path);
        let walked = walk::walk(self.view, top, Filter { ignore: Some(self.ignore), ..filter }, self.cancel)?;
        Ok((!is_ignored || walked.len() > 1).then_some(walked))
    }

    fn find(&self, path: &[u8]) -> Result<Option<Entry>, BuildError> {
        Ok(self.view.resolve(path, |entry| self.shows(entry)).map_err(failed("look up", path))?.1)
    }

    fn shows(&self, entry: &Entry) -> bool {
        !if entry.is_directory() {
            self.ignore.matches_all_below(&entry.path)
        } else {
            self.ignore.matches(&entry.path)
        }
    }

    /// Explains why `source` selects nothing.
    fn missing(&self, source: &str) -> BuildError {
        let path = components(source).join("/").into_bytes();
        let (resolved, entry) = self.view.resolve(&path, |_| true).unwrap_or_else(|_| (path.clone(), None));
        let rule = entry.and_then(|_| self.ignore.reason(&path).or_else(|| self.ignore.reason(&resolved)));
        let hint = if rule.is_some() {
            Some(format!("to copy it, add the line `!{}` at the end of that file", show(&resolved)))
        } else if source.split('/').find(|name| !matches!(*name, "" | ".")) == Some("..") {
            Some("a source cannot be outside the context; add that directory with --build-context".to_owned())
        } else if resolved != path {
            Some(format!("symbolic links are followed inside the source, and lead to /{}", show(&resolved)))
        } else {
            self.similar(&path).map(|similar| format!("did you mean `{}`?", show(&similar)))
        };
        let rule = rule.map(|rule| format!(" ({rule} excludes it)")).unwrap_or_default();
        BuildError::Invalid { message: format!("{}: no such file{rule}", show(source.as_bytes())), hint }
    }

    /// Returns an existing path whose names are equal or similar to those of `path`.
    fn similar(&self, path: &[u8]) -> Option<Vec<u8>> {
        let lower = |name: &[u8]| String::from_utf8_lossy(name).to_lowercase();
        let mut similar = Vec::new();
        for name in path.split(|byte| *byte == b'/') {
            let listing = self.view.list(&self.find(&similar).ok()??).ok()?;
            let names = listing.iter().filter(|entry| self.shows(entry)).map(|entry| split(&entry.path).1);
            let rated = names.map(|other| (strsim::normalized_damerau_levenshtein(&lower(name), &lower(other)), other));
            let (_, best) = rated.filter(|(rating, _)| *rating >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0))?;
            similar = join(&similar, best);
        }
        (similar != path).then_some(similar)
    }
}

fn malformed(pattern: &str) -> impl FnOnce(Malformed) -> BuildError {
    move |error| {
        BuildError::invalid(format!("invalid pattern `{pattern}`: {error}")).with_hint("write `[[]` for a literal `[`")
    }
}
