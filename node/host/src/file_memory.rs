//! Bounds the memory that the secrets and configs of a project's replicas take on this host.
//!
//! The kernel charges a page of a tmpfs to its writer, so the project's cgroup does not see them.

use kernel::sync::locked;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex};
use std::{fs, io};

/// One project gets one of this many parts of the memory that the node can use.
const PARTS: u64 = 16;
/// All projects together get this many shares.
const SHARES: usize = 4;
/// The cost of a file besides its content: its inode and the rest of its last page.
const FILE_BYTES: usize = 4 << 10;
/// The file in an instance's folder that holds the name of its project.
const OWNER_FILE: &str = "project";
/// The only subfolder of an instance's folder.
pub(crate) const COPIES_FOLDER: &str = "rendered";

static SHARE: LazyLock<usize> =
    LazyLock::new(|| usize::try_from(kernel::machine::usable_memory_bytes() / PARTS).unwrap_or(usize::MAX));
/// The sum of the charges of each project.
static USED: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());
/// The charge for each instance's folder.
static FOLDERS: Mutex<BTreeMap<PathBuf, Charge>> = Mutex::new(BTreeMap::new());

/// A file exceeds the share of its project.
#[derive(Debug, thiserror::Error)]
#[error("the project's share of this node's memory for secrets and configs is used up; put large files into a volume")]
pub struct ShareUsed;

/// A part of a project's share, until it is dropped. Without a project, it has no limit.
#[derive(Debug)]
pub struct Charge {
    project: Option<String>,
    bytes: usize,
}

impl Charge {
    /// Counts memory that was admitted earlier, even above the share.
    pub fn admitted(project: Option<&str>, bytes: usize) -> Self {
        if let Some(project) = project {
            *locked(&USED).entry(project.to_owned()).or_default() += bytes;
        }
        Self { project: project.map(str::to_owned), bytes }
    }

    /// Charges a new file with `bytes` of content.
    pub fn for_file(project: Option<&str>, bytes: usize) -> Result<Self, ShareUsed> {
        let mut charge = Self::admitted(project, 0);
        charge.resize(FILE_BYTES + bytes)?;
        Ok(charge)
    }

    /// Adds `bytes` to the amount.
    pub fn grow(&mut self, bytes: usize) -> Result<(), ShareUsed> {
        self.resize(self.bytes + bytes)
    }

    /// Sets the amount. Only growth can fail.
    pub fn resize(&mut self, bytes: usize) -> Result<(), ShareUsed> {
        let Some(project) = &self.project else { return Ok(()) };
        let mut used = locked(&USED);
        let own = used.get(project).copied().unwrap_or(0) - self.bytes + bytes;
        let all = used.values().sum::<usize>() - self.bytes + bytes;
        if bytes > self.bytes && (own > *SHARE || all / SHARES > *SHARE) {
            return Err(ShareUsed);
        }
        if own == 0 {
            used.remove(project);
        } else {
            used.insert(project.clone(), own);
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let _ = self.resize(0);
    }
}

/// Charges an instance's folder to `project`, also for later node processes.
pub fn assign(folder: &Path, project: &str) -> io::Result<()> {
    fs::write(folder.join(OWNER_FILE), project)?;
    recount(folder);
    Ok(())
}

/// Updates the charge of an instance's folder after a change or its removal.
pub fn recount(folder: &Path) {
    let mut folders = locked(&FOLDERS);
    let Ok(project) = fs::read_to_string(folder.join(OWNER_FILE)) else {
        folders.remove(folder);
        return;
    };
    let listings = [fs::read_dir(folder), fs::read_dir(folder.join(COPIES_FOLDER))];
    let entries = listings.into_iter().flatten().flatten().flatten();
    let sizes = entries.filter_map(|entry| usize::try_from(entry.metadata().ok()?.len()).ok());
    folders.insert(folder.to_owned(), Charge::admitted(Some(&project), sizes.map(|size| FILE_BYTES + size).sum()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_takes_the_share_of_its_project_until_it_is_removed() {
        let folder = tempfile::tempdir().unwrap().keep();
        let _most = Charge::for_file(Some("full"), *SHARE - 2 * FILE_BYTES).unwrap();
        let fit = || [Some("full"), Some("other"), None].map(|project| Charge::for_file(project, 0).is_ok());
        assign(&folder, "full").unwrap();
        assert_eq!(fit(), [false, true, true]);
        fs::remove_dir_all(&folder).unwrap();
        recount(&folder);
        assert_eq!(fit(), [true; 3]);
    }
}
