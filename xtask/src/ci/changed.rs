//! Decides which tests a set of changed files can affect, for `./check --changed`.
//!
//! The unit tests of a changed crate run, and those of each crate that depends on it. Integration
//! tests import no crate, so [`FEATURES`] selects them. A file without a rule selects every test.

use crate::shell::Result;
use crate::workspace::{self, Crate};
use std::collections::BTreeSet;
use std::fmt;

/// Crates that serve one feature, with the prefixes of the integration tests that use it. Each
/// other crate of the programs can affect every integration test.
pub(super) const FEATURES: &[(&[&str], &[&str])] = &[
    (&["model/alerts"], ALERTS),
    (&["model/promql"], QUERIES),
    (&["model/mesos"], &["docs::"]),
    (
        &["model/catalog", "model/templates", "api/consul"],
        &["consul::", "docs::", "locks::", "teams::confinement::", "teams::ownership::", "teams::permissions::"],
    ),
    (&["network/floating"], &["mesh::networks::", "teams::confinement::"]),
    (&["engine/builder"], BUILDS),
    (&["engine/restic", "cli/backup"], BACKUPS),
];

const ALERTS: &[&str] = &[
    "backups::schedule::",
    "mesh::lifecycle::",
    "observe::notifications::",
    "observe::prometheus::",
    "observe::query::",
    "observe::rules::",
    "page::",
    "teams::oidc::",
    "teams::permissions::",
];

const QUERIES: &[&str] = &[
    "backups::schedule::",
    "docs::",
    "mesh::lifecycle::",
    "observe::",
    "page::",
    "routes::autoscale::",
    "teams::",
    "tests::conformance::",
];

const BACKUPS: &[&str] =
    &["backups::", "docs::", "earlier_build::", "engine::rootless::", "mesh::", "page::", "teams::"];

const BUILDS: &[&str] = &[
    "api::",
    "backups::whole_mesh::",
    "build::",
    "clients::",
    "compose::",
    "demo",
    "docs::",
    "engine::",
    "layers::",
    "registry::clients::",
    "registry::settings::",
    "remote::",
];

/// The tests that run after a change to any crate in [`FEATURES`], because nodes and commands link
/// those crates.
pub(super) const SMOKE: &[&str] = &["docs::the_readme"];

/// Files that tests read without naming them: the start of their paths, and the tests' prefix.
const READ_BY_SUITES: &[(&str, &str)] = &[
    ("demo", "demo"),
    ("docs/how-to/", "docs::"),
    ("docs/tutorials/", "docs::"),
    ("integration/suites/page/browser/", "teams::oidc::"),
];

/// The crates whose code is in no program and in no integration test.
const HERMETIC_ONLY: &[&str] = &["tests", "tests/fuzz", "tests/node", "tests/whole"];

/// The tests that a change can affect.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Affected {
    /// The folders of the crates whose hermetic tests run.
    pub(super) crates: BTreeSet<String>,
    /// The prefixes of the integration tests that run. An empty prefix selects all.
    pub(super) prefixes: BTreeSet<String>,
}

impl Affected {
    /// Compares the working tree with the last commit that it shares with `base`.
    pub(super) fn since(base: Option<&str>) -> Result<Self> {
        let has_upstream = workspace::git(&["rev-parse", "--verify", "@{upstream}"]).is_ok();
        let base = base.unwrap_or(if has_upstream { "@{upstream}" } else { "HEAD" });
        let commit = workspace::git(&["merge-base", "--end-of-options", base, "HEAD"])
            .map_err(|error| format!("failed to find the changes since {base}: {error}"))?;
        let mut files = workspace::git_paths(&["diff", "-z", "--name-only", "--no-renames", commit.trim(), "--"])?;
        files.extend(workspace::git_paths(&["ls-files", "-z", "--others", "--exclude-standard"])?);
        if files.is_empty() {
            return Err(format!(
                "no file has changed since {base}; name an earlier commit, as in: ./check --changed HEAD~1"
            ));
        }
        println!("ci: files that have changed since {base}: {}", files.len());
        Ok(Self::by(&files, &workspace::crates()?, &workspace::sources()?))
    }

    fn by(files: &[String], crates: &[Crate], sources: &[(String, String)]) -> Self {
        let mut affected = Self::default();
        let mut changed = BTreeSet::new();
        for file in files {
            let text = sources.iter().find(|(name, _)| name == file).map(|(_, text)| text.as_str());
            if let Some(suite_file) = file.strip_prefix("integration/suites/") {
                affected.prefixes.insert(suite_prefix(suite_file, text));
            } else if let Some(owner) = workspace::owner(crates, file) {
                changed.insert(owner.folder.as_str());
            } else if !file.ends_with(".md")
                && !["demo", "docs/", "findings/"].iter().any(|start| file.starts_with(start))
            {
                changed.extend(crates.iter().map(|member| member.folder.as_str()));
            }
            affected.add_readers(file, crates, sources);
        }
        affected.prefixes.extend(changed.iter().flat_map(|folder| prefixes_of(folder)).map(str::to_owned));
        affected.crates.extend(dependents(changed, crates));
        affected
    }

    /// Adds the tests that read or include `file`. Most spell its path at the end of a string.
    fn add_readers(&mut self, file: &str, crates: &[Crate], sources: &[(String, String)]) {
        let suites = READ_BY_SUITES.iter().filter(|(start, _)| file.starts_with(start));
        self.prefixes.extend(suites.map(|(_, prefix)| (*prefix).to_owned()));
        // A unit test compares the flags of `run` with the tests of this suite.
        self.crates.extend(file.starts_with("integration/suites/engine").then(|| "cli".to_owned()));
        let spelled = format!("{file}\"");
        for (name, text) in sources.iter().filter(|(_, text)| text.contains(&spelled)) {
            match name.strip_prefix("integration/suites/") {
                Some(suite_file) => self.prefixes.extend([suite_prefix(suite_file, Some(text))]),
                None => self.crates.extend(workspace::owner(crates, name).map(|owner| owner.folder.clone())),
            }
        }
    }
}

impl fmt::Display for Affected {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |names: &BTreeSet<String>| match names.first().map(String::as_str) {
            None => "none".to_owned(),
            Some("") => "all".to_owned(),
            Some(_) => names.iter().map(String::as_str).collect::<Vec<_>>().join(" "),
        };
        write!(formatter, "crates: {}; integration tests: {}", list(&self.crates), list(&self.prefixes))
    }
}

/// Returns the prefix of the tests that a file below `integration/suites` can affect. `text` is
/// `None` for a deleted file and for one that is not Rust.
fn suite_prefix(file: &str, text: Option<&str>) -> String {
    // Any suite may use the public items of a module, and the runtime's tests have no prefix.
    let is_shared = text.is_some_and(|text| text.lines().any(|line| line.starts_with("pub")));
    match (file.strip_suffix(".rs").filter(|_| text.is_some()), file.split_once('/')) {
        _ if is_shared || file == "main.rs" || file.starts_with("runtime/") => String::new(),
        (Some(module), _) => format!("{}::", module.replace('/', "::")),
        (None, Some((suite, _))) => format!("{suite}::"),
        (None, None) => String::new(),
    }
}

/// Returns the prefixes of the integration tests that a change of the crate in `folder` can affect.
fn prefixes_of(folder: &str) -> Vec<&'static str> {
    match FEATURES.iter().find(|(folders, _)| folders.contains(&folder)) {
        Some((_, prefixes)) => [*prefixes, SMOKE].concat(),
        None if HERMETIC_ONLY.contains(&folder) => Vec::new(),
        None => vec![""],
    }
}

/// Returns the folders in `changed`, and those of the crates whose code or tests depend on them.
fn dependents<'a>(mut changed: BTreeSet<&'a str>, crates: &'a [Crate]) -> Vec<String> {
    let any_of = |imports: &[String], changed: &BTreeSet<&str>| imports.iter().any(|name| changed.contains(&**name));
    while let Some(next) =
        crates.iter().find(|member| !changed.contains(&*member.folder) && any_of(&member.imports, &changed))
    {
        changed.insert(&next.folder);
    }
    let is_affected = |member: &&Crate| changed.contains(&*member.folder) || any_of(&member.test_imports, &changed);
    crates.iter().filter(is_affected).map(|member| member.folder.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn affected(file: &str) -> String {
        let member = |folder: &str, imports: &[&str], test_imports: &[&str]| Crate {
            folder: folder.to_owned(),
            imports: imports.iter().map(ToString::to_string).collect(),
            test_imports: test_imports.iter().map(ToString::to_string).collect(),
        };
        let crates = [
            member("cli", &["node"], &[]),
            member("cli/edge", &["p2p"], &[]),
            member("model/mesos", &[], &[]),
            member("node", &["model/mesos"], &[]),
            member("p2p", &[], &["model/mesos"]),
        ];
        let sources = [
            ("cli/src/about.rs", "include_str!(\"../../docs/a.md\")"),
            ("integration/suites/docs.rs", "read(\"docs/a.md\")"),
            ("integration/suites/mesh/jobs.rs", "fn a_test() {}"),
            ("integration/suites/mesh/rig.rs", "pub(crate) struct Mesh;"),
        ];
        Affected::by(&[file.to_owned()], &crates, &sources.map(|(name, text)| (name.into(), text.into()))).to_string()
    }

    #[test]
    fn a_feature_selects_its_dependents_and_its_suites() {
        assert_eq!(
            affected("model/mesos/src/lib.rs"),
            "crates: cli model/mesos node p2p; integration tests: docs:: docs::the_readme"
        );
    }

    #[test]
    fn files_without_a_narrower_rule_select_all_integration_tests() {
        assert_eq!(affected("cli/edge/src/main.rs"), "crates: cli/edge; integration tests: all");
        assert_eq!(affected("Cargo.lock"), "crates: cli cli/edge model/mesos node p2p; integration tests: all");
        assert_eq!(affected("integration/suites/mesh/rig.rs"), "crates: none; integration tests: all");
    }

    #[test]
    fn a_test_or_a_document_selects_only_its_readers() {
        assert_eq!(affected("integration/suites/mesh/jobs.rs"), "crates: none; integration tests: mesh::jobs::");
        assert_eq!(
            affected("integration/suites/page/browser/rig.mjs"),
            "crates: none; integration tests: page:: teams::oidc::"
        );
        assert_eq!(affected("docs/a.md"), "crates: cli; integration tests: docs::");
        assert_eq!(affected("docs/how-to/new/Dockerfile"), "crates: none; integration tests: docs::");
        assert_eq!(affected("findings/a.sh"), "crates: none; integration tests: none");
    }
}
