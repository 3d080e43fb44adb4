//! The crates of the workspace, and the files that belong to each.

use crate::shell::{self, Result};
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// A member of the workspace.
#[derive(Debug)]
pub(crate) struct Crate {
    /// The folder below the top of the repository, such as `model/alerts`.
    pub(crate) folder: String,
    /// The folders of the members that its code imports.
    pub(crate) imports: Vec<String>,
    /// The folders of the members that only its tests import.
    pub(crate) test_imports: Vec<String>,
}

/// The parts of the output of `cargo metadata` that are used here; see cargo-metadata(1).
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    path: Option<PathBuf>,
    kind: Option<String>,
}

impl Package {
    fn imports(&self, only_for_tests: bool) -> Vec<String> {
        let is_selected = |dependency: &&Dependency| (dependency.kind.as_deref() == Some("dev")) == only_for_tests;
        self.dependencies
            .iter()
            .filter(is_selected)
            .filter_map(|dependency| dependency.path.as_deref())
            .map(below_top)
            .collect()
    }
}

/// Returns the members of the workspace, sorted by folder.
pub(crate) fn crates() -> Result<Vec<Crate>> {
    let manifest = shell::top().join("Cargo.toml");
    let args = ["metadata", "--no-deps", "--format-version", "1", "--manifest-path", &manifest.to_string_lossy()];
    let metadata: Metadata = serde_json::from_str(&shell::output("cargo", &args)?)
        .map_err(|error| format!("failed to read the output of cargo metadata: {error}"))?;
    let describe = |package: &Package| Crate {
        folder: package.manifest_path.parent().map(below_top).unwrap_or_default(),
        imports: package.imports(false),
        test_imports: package.imports(true),
    };
    let mut crates: Vec<Crate> = metadata.packages.iter().map(describe).collect();
    crates.sort_by(|a, b| a.folder.cmp(&b.folder));
    Ok(crates)
}

/// Returns the innermost crate whose folder contains `file`.
pub(crate) fn owner<'a>(crates: &'a [Crate], file: &str) -> Option<&'a Crate> {
    crates.iter().filter(|member| Path::new(file).starts_with(&member.folder)).max_by_key(|member| member.folder.len())
}

/// Returns the path and the text of each Rust file that git does not ignore.
pub(crate) fn sources() -> Result<Vec<(String, String)>> {
    let names = git_paths(&["ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.rs"])?;
    // git still lists a deleted file until the deletion is staged.
    let read = |name: String| Some((std::fs::read_to_string(shell::top().join(&name)).ok()?, name));
    Ok(names.into_iter().filter_map(read).map(|(text, name)| (name, text)).collect())
}

/// Runs git at the top of the repository, and returns its output.
pub(crate) fn git(args: &[&str]) -> Result<String> {
    shell::output("git", &[&["-C", &shell::top().to_string_lossy()], args].concat())
}

/// Runs a git command with the option `-z`, and returns the paths that it prints.
pub(crate) fn git_paths(args: &[&str]) -> Result<Vec<String>> {
    Ok(git(args)?.split_terminator('\0').map(str::to_owned).collect())
}

/// Returns `path` relative to the top of the repository.
pub(crate) fn below_top(path: &Path) -> String {
    path.strip_prefix(shell::top()).unwrap_or(path).to_string_lossy().into_owned()
}
