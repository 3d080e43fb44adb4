//! Reads the arguments of any parsed command by their ids, which are the names of their fields.

use crate::commands::container::copy::End;
use clap::ArgMatches;
use clap::parser::ValueSource;
use engine::CopyOptions;
use std::ffi::OsStr;
use std::path::Path;

/// Commands that have moved to another group, each with its present name.
const MOVED: [(&str, &str); 8] = [
    ("volume backup", "backup create"),
    ("volume snapshots", "backup ls"),
    ("volume forget", "backup rm"),
    ("volume restore", "backup restore"),
    ("volume verify", "backup verify"),
    ("volume recovery-key", "backup key"),
    ("mesh backup", "backup mesh create"),
    ("mesh restore", "backup mesh restore"),
];

/// A parsed command line.
pub(super) struct Parsed<'a> {
    /// The command's name, such as `compose up`. Aliases are resolved.
    pub(super) name: String,
    /// It differs from `name` if the user has typed the former name of a [`MOVED`] command.
    pub(super) typed_name: String,
    /// The matches of the whole line.
    pub(super) all: &'a ArgMatches,
    /// The matches of the last subcommand.
    pub(super) own: &'a ArgMatches,
}

impl<'a> Parsed<'a> {
    pub(super) fn new(all: &'a ArgMatches) -> Self {
        let mut names = Vec::new();
        let mut own = all;
        while let Some((name, below)) = own.subcommand() {
            names.push(name);
            own = below;
        }
        let typed_name = names.join(" ");
        let moved = MOVED.iter().find(|(former, _)| *former == typed_name);
        Self { name: moved.map_or(typed_name.as_str(), |(_, name)| name).to_owned(), typed_name, all, own }
    }

    /// Returns the name without `container` or `image`: `save` for both `save` and `image save`.
    pub(super) fn short_name(&self) -> &str {
        self.name.strip_prefix("container ").or_else(|| self.name.strip_prefix("image ")).unwrap_or(&self.name)
    }

    /// Returns the values of an argument, or nothing if the command has no such argument.
    pub(super) fn values(&self, id: &str) -> impl Iterator<Item = &'a OsStr> + use<'a> {
        self.own.try_get_raw(id).ok().flatten().into_iter().flatten()
    }

    pub(super) fn texts(&self, id: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.values(id).filter_map(OsStr::to_str)
    }

    pub(super) fn path(&self, id: &str) -> Option<&'a Path> {
        self.values(id).next().map(Path::new)
    }

    pub(super) fn flag(&self, id: &str) -> bool {
        matches!(self.own.try_get_one::<bool>(id), Ok(Some(true)))
    }

    /// Returns the value of an argument if it comes from the command line and not from a variable.
    pub(super) fn typed(&self, id: &str) -> Option<&'a OsStr> {
        self.values(id).next().filter(|_| self.own.value_source(id) == Some(ValueSource::CommandLine))
    }

    /// Returns the source, the destination and the options of `cp` and `compose cp`.
    pub(super) fn copy(&self) -> Option<(End<'a>, End<'a>, CopyOptions)> {
        let end =
            |id| self.texts(id).next().map(End::parse).filter(|_| matches!(self.short_name(), "cp" | "compose cp"));
        let options =
            CopyOptions { archive: self.flag("archive"), follow: self.flag("follow_link"), absolute_root: false };
        Some((end("source")?, end("destination")?, options))
    }
}
