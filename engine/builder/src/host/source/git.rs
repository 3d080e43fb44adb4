//! Resolves a revision of a git repository and checks it out.

mod program;

use crate::address::GitAddress;
use crate::error::BuildError;
use crate::host::transfer::{self, Task};
use crate::request::RunSettings;
use image::Store;
use oci::Digest;
use program::Program;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// A commit of a repository.
#[derive(Debug)]
pub(crate) struct Pinned {
    git: Program,
    address: GitAddress,
    revision: Revision,
}

#[derive(Debug, PartialEq, Eq)]
struct Revision {
    /// The full name of the reference, unless the address names a commit.
    name: Option<String>,
    /// The object that the reference points to. It differs from `commit` for an annotated tag.
    object: String,
    commit: String,
}

impl Pinned {
    /// Asks the server for the commit, unless the address names one.
    pub(super) fn new(
        store: &Store,
        address: GitAddress,
        settings: &RunSettings,
        task: Task<'_>,
    ) -> Result<Self, BuildError> {
        let git = Program::new(transfer::scratch(store)?, &address, settings)?;
        let remote = &address.remote;
        let wanted = address.reference.as_deref().unwrap_or("HEAD");
        let revision = if is_commit(wanted) {
            Revision { name: None, object: wanted.to_owned(), commit: wanted.to_owned() }
        } else {
            let listing = git.run(git.home(), &["ls-remote", "--", remote, wanted, &format!("{wanted}^{{}}")], task)?;
            choose(&listing, wanted).ok_or_else(|| {
                BuildError::invalid(format!("{remote} has no branch or tag {wanted}"))
                    .with_hint("a commit needs its full hash")
            })?
        };
        if let Some(checksum) = &address.checksum
            && !(revision.commit.starts_with(checksum) || revision.object.starts_with(checksum))
        {
            let commit = &revision.commit;
            return Err(BuildError::invalid(format!("{wanted} of {remote} is the commit {commit}, not {checksum}")));
        }
        Ok(Self { git, address, revision })
    }

    pub(super) fn commit(&self) -> &str {
        &self.revision.commit
    }

    pub(super) fn key(&self) -> Digest {
        let Revision { name, object, commit } = &self.revision;
        // A kept `.git` also holds the remote and the reference.
        let kept = self.keeps_git_dir().then_some((&self.address.remote, name));
        // A checksum may name `object`, and only a checkout proves that it leads to `commit`.
        let GitAddress { subdir, skip_submodules, .. } = &self.address;
        let parts = serde_json::json!(["git 2", object, commit, subdir, skip_submodules, kept]);
        Digest::sha256(parts.to_string().as_bytes())
    }

    /// Checks the commit out and moves its files into `directory`.
    pub(super) fn write(self, directory: &Path, task: Task<'_>) -> Result<(), BuildError> {
        let work = transfer::create_dir(&self.git.home().join("work"))?;
        let git = |arguments: &[&str]| self.git.run(&work, arguments, task);
        let format = if self.commit().len() == 64 { "--object-format=sha256" } else { "--object-format=sha1" };
        git(&["init", "--quiet", "--template=", format])?;
        git(&["remote", "add", "--", "origin", &self.address.remote])?;
        self.fetch(&work, task)?;
        // Without the suffix, git would prefer a branch that is named like the hash.
        let [object, commit] = [&self.revision.object, &self.revision.commit].map(|hash| format!("{hash}^{{commit}}"));
        if git(&["rev-parse", "--verify", &object])? != git(&["rev-parse", "--verify", &commit])? {
            return Err(self.substituted());
        }
        git(&["checkout", "--quiet", "--force", "--detach", &commit, "--"])?;
        if !self.address.skip_submodules && work.join(".gitmodules").exists() {
            let update = ["submodule", "--quiet", "update", "--init", "--recursive", "--checkout"];
            // Not every server can send a single commit.
            git(&[&update[..], &["--depth=1"]].concat()).or_else(|_| git(&update))?;
            if git(&["submodule", "status", "--recursive"])?.lines().any(|line| line.starts_with('+')) {
                return Err(self.substituted());
            }
        }
        let action = || format!("check out {}", self.address.remote);
        if !self.keeps_git_dir() {
            remove_git_dirs(&work).map_err(BuildError::failed(action()))?;
        }
        move_entries(&self.subdir(work.clone())?, directory).map_err(BuildError::failed(action()))
    }

    fn substituted(&self) -> BuildError {
        BuildError::invalid(format!("{} or a submodule sent another commit than it announced", self.address.remote))
    }

    fn keeps_git_dir(&self) -> bool {
        self.address.keep_git_dir == Some(true) && self.address.subdir.is_empty()
    }

    /// Fetches the commit alone if the server can send that, and otherwise the whole history.
    fn fetch(&self, work: &Path, task: Task<'_>) -> Result<(), BuildError> {
        let fetch = |options: &[&str], references: &[&str]| {
            let command = ["fetch", "--quiet", "--no-tags", "--update-head-ok", "--no-recurse-submodules"];
            self.git.run(work, &[&command[..], options, &["--", "origin"], references].concat(), task)?;
            self.git.run(work, &["cat-file", "-e", &format!("{}^{{commit}}", self.commit())], task).map(drop)
        };
        let reference = match self.revision.name.as_deref() {
            Some(name) if name.starts_with("refs/") => format!("+{name}:{name}"),
            Some(name) => name.to_owned(),
            None => self.commit().to_owned(),
        };
        let whole: &[&str] = match self.revision.name {
            Some(_) => &[&reference],
            None => &["+refs/heads/*:refs/remotes/origin/*", "+refs/tags/*:refs/tags/*"],
        };
        fetch(&["--depth=1"], &[&reference]).or_else(|_| {
            // The repository is shallow if the reference has moved since it was resolved.
            fetch(if work.join(".git/shallow").exists() { &["--unshallow"] } else { &[] }, whole)
        })
    }

    /// Returns the directory of the address. No component may be a symlink, which could lead out.
    fn subdir(&self, mut path: PathBuf) -> Result<PathBuf, BuildError> {
        for part in &self.address.subdir {
            path.push(part);
            if !path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                let subdir = self.address.subdir.join("/");
                let remote = &self.address.remote;
                return Err(BuildError::invalid(format!("{subdir} is not a directory in {remote}")));
            }
        }
        Ok(path)
    }
}

fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Finds `wanted` in the output of `git ls-remote`. A branch wins over a tag of the same name.
fn choose(listing: &str, wanted: &str) -> Option<Revision> {
    let find = |name: &str| {
        let mut lines = listing.lines().filter_map(|line| line.split_once('\t'));
        lines.find(|(object, listed)| *listed == name && is_commit(object)).map(|(object, _)| object.to_owned())
    };
    ["", "refs/heads/", "refs/tags/", "refs/"].iter().find_map(|prefix| {
        let name = format!("{prefix}{wanted}");
        let object = find(&name)?;
        let commit = find(&format!("{name}^{{}}")).unwrap_or_else(|| object.clone());
        Some(Revision { name: Some(name), object, commit })
    })
}

/// Removes the `.git` of the repository and of its submodules.
fn remove_git_dirs(root: &Path) -> io::Result<()> {
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match (entry.file_name() == ".git", entry.file_type()?.is_dir()) {
                (true, true) => fs::remove_dir_all(entry.path())?,
                (true, false) => fs::remove_file(entry.path())?,
                (false, true) => directories.push(entry.path()),
                (false, false) => {}
            }
        }
    }
    Ok(())
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    let entries = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
    entries.iter().try_for_each(|entry| fs::rename(entry.path(), to.join(entry.file_name())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_its_own_reference_and_an_annotated_tag_its_commit() {
        let [a, b, c] = ["a", "b", "c"].map(|digit| digit.repeat(40));
        let listing =
            format!("{a}\trefs/heads/old/v1\n{b}\trefs/tags/v1\n{c}\trefs/tags/v1^{{}}\n--x\trefs/heads/v1\n");
        let expected = Revision { name: Some("refs/tags/v1".into()), object: b, commit: c };
        assert_eq!(choose(&listing, "v1"), Some(expected));
        assert_eq!(choose(&listing, "v2"), None);
    }
}
