//! The files of an instance's rendered configs, in the tmpfs that holds its secrets and configs.
//!
//! | Path | Content |
//! |---|---|
//! | `N` | The config at position N, which is bind-mounted at its target. |
//! | `N.json` | Its [`Stored`] template. |
//! | `N.pending` | Exists from before a change until the container has got its signal. |
//! | `N.unchecked` | Exists until the check has accepted a content. The replica is not ready. |
//! | `project` | The name of the project that is charged for the files, if there is one. |
//! | `rendered/NAME` | A copy in a folder that is mounted, so that a rename can replace it. |
//!
//! A restarted node finds here all that it needs to go on, even for a replica of an old revision.

use kernel::file::{Draft, Unsynced};
use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};
use service::{FileRef, RENDERED_FOLDER};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The subdirectory of the run directory that holds one mount point per instance.
pub const INSTANCES_FOLDER: &str = "secrets";
/// The format version of [`Stored`].
pub const FORMAT: u32 = 1;
/// A new content exists in the node, in the mounted file and in that file's copy.
pub const COPIES: usize = 3;
/// A parsed template of short actions takes up to this many times the size of its text.
const PARSED_FACTOR: usize = 128;

/// A template with its surroundings.
#[derive(Clone, Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "variables may hold passwords")]
pub struct Stored {
    pub v: u32,
    pub service: String,
    /// The project whose services the template sees, unless it sees all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_id: Option<String>,
    pub file: FileRef,
    pub text: String,
    pub variables: BTreeMap<String, String>,
}

impl Stored {
    /// Estimates the memory of the parsed template and of its copies.
    pub fn memory_bytes(&self) -> usize {
        let variables: usize = self.variables.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.text.len() * PARSED_FACTOR + variables * COPIES
    }
}

/// One rendered config of one instance. Its methods block.
#[derive(Debug, Clone)]
pub struct RenderedFile {
    /// The file that is mounted at the config's target.
    path: PathBuf,
}

/// Returns the folder of an instance that its container sees as [`RENDERED_FOLDER`].
pub fn copies(instance_folder: &Path) -> PathBuf {
    instance_folder.join(super::file_memory::COPIES_FOLDER)
}

/// Returns true if a config of an instance has yet to pass its first check.
pub fn has_unchecked(instance_folder: &Path) -> bool {
    let mut entries = fs::read_dir(instance_folder).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().extension().is_some_and(|ending| ending == "unchecked"))
}

/// Returns the path at which the container sees a draft.
pub fn path_in_container(draft: &Draft) -> String {
    format!("{RENDERED_FOLDER}/{}", draft.path().file_name().unwrap_or_default().to_string_lossy())
}

impl RenderedFile {
    /// Adds the template and the copy to the new config at `path`.
    pub fn create(path: &Path, stored: &Stored, bytes: &[u8], rendered_ms: u64) -> io::Result<()> {
        let this = Self { path: path.to_owned() };
        fs::create_dir_all(this.copies())?;
        fs::set_permissions(this.copies(), Permissions::from_mode(0o755))?;
        this.place(this.draft(&stored.file, bytes)?, bytes, rendered_ms)?;
        if stored.file.rendering.as_ref().is_some_and(|rendering| !rendering.check.is_empty()) {
            File::create(path.with_extension("unchecked"))?;
        }
        kernel::file::replace_private_unsynced(
            &path.with_extension("json"),
            &serde_json::to_vec(stored)?,
            Unsynced::UntilReboot,
        )
    }

    /// Returns the rendered configs in the folder of an instance.
    pub fn all(instance_folder: &Path) -> Vec<(Self, Stored)> {
        let paths = fs::read_dir(instance_folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let load = |path: PathBuf| {
            let stored: Stored = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
            (stored.v == FORMAT).then(|| (Self { path: path.with_extension("") }, stored))
        };
        paths.filter(|path| path.extension().is_some_and(|ending| ending == "json")).filter_map(load).collect()
    }

    /// Returns false once the instance's container is removed.
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Returns the content, and the time in ms at which it was rendered.
    pub fn current(&self) -> io::Result<(Vec<u8>, u64)> {
        let age = fs::metadata(&self.path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok((fs::read(&self.path)?, u64::try_from(age.as_millis()).unwrap_or(0)))
    }

    /// Writes a new content to a temporary file that the container can read.
    pub fn draft(&self, file: &FileRef, bytes: &[u8]) -> io::Result<Draft> {
        let mut draft = Draft::private(&self.copies().join(&file.source))?;
        draft.file.write_all(bytes)?;
        fchown(&draft.file, Some(file.uid), Some(file.gid))?;
        draft.file.set_permissions(Permissions::from_mode(file.mode))?;
        Ok(draft)
    }

    /// Replaces the copy with `draft`, and overwrites the mounted file. A rename would not reach
    /// the container, whose bind mount holds the old inode.
    pub fn place(&self, draft: Draft, bytes: &[u8], rendered_ms: u64) -> io::Result<()> {
        let rendered = UNIX_EPOCH + Duration::from_millis(rendered_ms);
        let mounted = self.reserve(bytes.len())?;
        draft.file.set_modified(rendered)?;
        draft.place_unsynced(Unsynced::UntilReboot)?;
        overwrite(&mounted, bytes, rendered)?;
        super::file_memory::recount(self.path.parent().unwrap_or(&self.path));
        Ok(())
    }

    /// Overwrites the mounted file with its copy, which is complete even if the node was killed in
    /// the middle of [`Self::place`].
    pub fn repair(&self, file: &FileRef) -> io::Result<()> {
        let copy = self.copies().join(&file.source);
        let bytes = fs::read(&copy)?;
        overwrite(&self.reserve(bytes.len())?, &bytes, fs::metadata(&copy)?.modified()?)
    }

    /// Opens the mounted file and allocates `bytes` for it, so that a full tmpfs cannot tear it.
    fn reserve(&self, bytes: usize) -> io::Result<File> {
        let mounted = File::options().write(true).open(&self.path)?;
        fallocate(&mounted, FallocateFlags::KEEP_SIZE, 0, bytes.max(1) as u64)?;
        Ok(mounted)
    }

    /// Returns true if the container may not know of the last change.
    pub fn is_pending(&self) -> bool {
        self.path.with_extension("pending").exists()
    }

    /// Records whether the container has yet to learn of the last change.
    pub fn set_pending(&self, is_pending: bool) -> io::Result<()> {
        let marker = self.path.with_extension("pending");
        if is_pending { File::create(marker).map(drop) } else { kernel::file::remove(&marker) }
    }

    /// Returns true if the config has a check that has accepted no content yet.
    pub fn is_unchecked(&self) -> bool {
        self.path.with_extension("unchecked").exists()
    }

    /// Records that the check has accepted a content.
    pub fn set_checked(&self) -> io::Result<()> {
        kernel::file::remove(&self.path.with_extension("unchecked"))
    }

    fn copies(&self) -> PathBuf {
        copies(self.path.parent().unwrap_or(&self.path))
    }
}

fn overwrite(mounted: &File, bytes: &[u8], rendered: SystemTime) -> io::Result<()> {
    mounted.write_all_at(bytes, 0)?;
    mounted.set_len(bytes.len() as u64)?;
    mounted.set_modified(rendered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::FileKind;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn a_torn_file_is_repaired_from_its_copy() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("0");
        fs::write(&path, "old and long").unwrap();
        let owner = fs::metadata(&path).unwrap();
        let file = FileRef { uid: owner.uid(), gid: owner.gid(), ..FileRef::new(FileKind::Config, "a") };
        let stored = Stored {
            v: FORMAT,
            service: String::new(),
            project: None,
            project_id: None,
            file,
            text: String::new(),
            variables: BTreeMap::new(),
        };
        RenderedFile::create(&path, &stored, b"new", 5_000).unwrap();
        fs::write(&path, "new and long").unwrap();
        let rendered = RenderedFile { path };
        rendered.repair(&stored.file).unwrap();
        assert_eq!(rendered.current().unwrap(), (b"new".to_vec(), 5_000));
    }

    #[test]
    fn a_short_action_is_charged_for_its_parsed_form() {
        let stored = Stored {
            v: FORMAT,
            service: String::new(),
            project: None,
            project_id: None,
            file: FileRef::new(FileKind::Config, "a"),
            text: "{{.}}".to_owned(),
            variables: BTreeMap::new(),
        };
        // `text::template` keeps two nodes, one command, and the capacity for four operands.
        assert!(stored.memory_bytes() >= 2 * 104 + 24 + 4 * 48, "{}", stored.memory_bytes());
    }
}
