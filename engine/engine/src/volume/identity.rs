//! Decides whether a volume still has its data, by comparing it with its remembered identity.

use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use text::time::Nanos;

/// The version of a stored [`Identity`].
pub(crate) const VERSION: u32 = 1;

/// The state of a volume's folder, ordered by the amount of data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Content {
    #[default]
    Absent,
    Empty,
    Filled,
}

/// The answer to the question whether a volume or a host folder still has its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Integrity {
    Intact,
    /// It was announced, and is still to be created.
    Pending,
    /// It does not exist, and this host remembers nothing of that name.
    Unknown,
    /// This lasts until the data is back, or an operator imports, restores or adopts content.
    Lost(DataLoss),
}

/// The way in which a volume has lost its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DataLoss {
    #[error("its folder does not exist")]
    Absent,
    #[error("the disk at {} is not mounted", mount.display())]
    Unmounted { mount: PathBuf },
    #[error("another volume has taken its name")]
    Replaced,
    #[error("its folder was emptied")]
    Emptied,
    #[error("an interrupted import has left a mix of old and new files, until it is repeated")]
    Mixed,
    #[error("its identity cannot be read from the data directory")]
    Unreadable,
    /// Only a node can find this, because it knows the copy.
    #[error("it is older than its standby, as after a return to a disk image")]
    Older,
}

impl Integrity {
    /// Returns the loss of a volume that must exist on this host.
    pub fn loss(self) -> Option<DataLoss> {
        if self == Self::Unknown { Some(DataLoss::Absent) } else { self.known_loss() }
    }

    /// Returns the loss of a volume that may be new to this host.
    pub fn known_loss(self) -> Option<DataLoss> {
        match self {
            Self::Intact | Self::Pending | Self::Unknown => None,
            Self::Lost(loss) => Some(loss),
        }
    }
}

/// The inode and the creation time of a folder. Device numbers change between boots.
pub(crate) type FolderId = (u64, Option<Nanos>);

/// The marks by which a volume is recognized.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) version: u32,
    pub(crate) content: Content,
    /// The creation time in the volume's record, which survives a copy to another disk.
    pub(crate) created: Option<Nanos>,
    /// The mount point of the file system with the folder.
    pub(crate) mount: Option<PathBuf>,
    /// True if that file system also has the identity. Both may move to another disk together.
    pub(crate) is_on_data_disk: bool,
    pub(crate) folder: Option<FolderId>,
    /// The folder that was found empty. New files in it do not bring the data back.
    pub(crate) emptied: Option<FolderId>,
}

/// Returns true if a folder that was on the mount `before` now lies on a file system above that.
pub fn is_unmounted(before: &Path, now: &Path) -> bool {
    before != now && before.starts_with(now)
}

/// Compares the volume as it was `seen` with the `known` one. Also returns the identity to store.
/// With `may_be_empty`, it is no loss if the very folder that had the data is empty.
pub(crate) fn compare(known: Option<&Identity>, seen: Identity, may_be_empty: bool) -> (Integrity, Option<Identity>) {
    let lost = |loss| (Integrity::Lost(loss), None);
    let Some(known) = known.filter(|known| known.content != Content::Absent) else {
        return match seen.content {
            Content::Absent if known.is_some() => (Integrity::Pending, None),
            Content::Absent => (Integrity::Unknown, None),
            Content::Empty | Content::Filled => (Integrity::Intact, Some(seen)),
        };
    };
    if seen.content == Content::Absent {
        return lost(DataLoss::Absent);
    }
    if let (Some(before), Some(now)) = (&known.mount, &seen.mount)
        && is_unmounted(before, now)
        && !(known.is_on_data_disk && seen.is_on_data_disk)
    {
        return lost(DataLoss::Unmounted { mount: before.clone() });
    }
    if known.content == Content::Empty {
        return (Integrity::Intact, Some(seen));
    }
    if known.created != seen.created {
        return lost(DataLoss::Replaced);
    }
    let was_empty = seen.content == Content::Empty || (known.emptied.is_some() && known.emptied == seen.folder);
    let is_allowed = may_be_empty && seen.folder == known.folder;
    if was_empty && !is_allowed {
        return (Integrity::Lost(DataLoss::Emptied), Some(Identity { emptied: seen.folder, ..known.clone() }));
    }
    (Integrity::Intact, Some(seen))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled() -> Identity {
        let mount = Some("/mnt/data".into());
        Identity { content: Content::Filled, created: Some(1), mount, folder: Some((2, None)), ..Identity::default() }
    }

    #[test]
    fn a_folder_below_a_missing_mount_is_lost_even_if_it_has_files() {
        let verdict = |mount: &str| {
            let seen = Identity { mount: Some(mount.into()), folder: Some((9, None)), ..filled() };
            compare(Some(&filled()), seen, true).0
        };
        assert_eq!(verdict("/"), Integrity::Lost(DataLoss::Unmounted { mount: "/mnt/data".into() }));
        for new_disk in ["/mnt/data", "/mnt/data/volumes"] {
            assert_eq!(verdict(new_disk), Integrity::Intact, "the data was copied to {new_disk}");
        }
    }

    #[test]
    fn the_whole_data_directory_may_move_to_the_disk_above_its_own() {
        let moved = Identity { mount: Some("/".into()), folder: Some((9, None)), is_on_data_disk: true, ..filled() };
        let verdict =
            |is_on_data_disk| compare(Some(&Identity { is_on_data_disk, ..filled() }), moved.clone(), false).0;
        assert_eq!(verdict(true), Integrity::Intact);
        assert_ne!(verdict(false), Integrity::Intact, "the volume had a disk of its own");
    }

    #[test]
    fn only_the_folder_that_had_the_data_may_be_empty() {
        let empty = |inode| Identity { content: Content::Empty, folder: Some((inode, None)), ..filled() };
        assert_eq!(compare(Some(&filled()), empty(2), true).0, Integrity::Intact);
        let (verdict, stored) = compare(Some(&filled()), empty(9), true);
        assert_eq!(verdict, Integrity::Lost(DataLoss::Emptied));
        assert_eq!(compare(stored.as_ref(), filled(), false).0, Integrity::Intact, "the right folder is back");
    }
}
