//! The reasons why a replica waits for a volume, each with its remedy.

use crate::place::filter::Obstacle;
use service::{DiskFaultKind, MissingData, NodeId, Slot, VolumeFacts};
use std::fmt;
use text::quantity::show_memory;

/// A replica that cannot start because of one of its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeWait {
    pub service: String,
    pub slot: Slot,
    /// The volume's name, or the path of a host folder.
    pub volume: String,
    pub cause: VolumeCause,
    /// The node with a standby copy of the volume, once the data of the home counts as lost.
    pub standby: Option<NamedNode>,
}

/// The cause of a [`VolumeWait`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeCause {
    /// The home does not answer.
    HomeDown { home: NamedNode, obstacle: Obstacle, reboots: bool },
    /// The home's host answers, but its node process is stopped.
    HomeStopped { home: NamedNode },
    /// The home is alive, but the disk of its volumes has failed. A stalled one cannot be copied.
    HomeFailed { home: NamedNode, is_stalled: bool },
    /// The home is alive but does not accept the replica.
    HomeUnfit { home: NamedNode, obstacle: Obstacle },
    /// The home is no member of this mesh. `copies` are the unused volumes of that name.
    HomeGone { copies: Vec<VolumeCopy> },
    /// The home is alive, but the volume has lost its data there.
    DataMissing { home: NamedNode, data: MissingData, copies: Vec<VolumeCopy> },
    /// The volume is being copied to another node.
    Moving { home: NamedNode, to: NamedNode },
    /// Another volume of the replica has a different home.
    Split { home: NamedNode, other_volume: String, other_home: NamedNode },
    /// The volume has no home, and several nodes have data under its name.
    SeveralCopies { copies: Vec<VolumeCopy> },
    /// The service update that abandoned the volume has not reached this node.
    UpdatePending,
    /// The volume has no home in this node's table, which is damaged and may have lost that row.
    TableIncomplete,
}

/// A node's id and display name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedNode {
    pub id: NodeId,
    pub name: String,
}

/// A volume with data that no replica uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeCopy {
    pub node: NamedNode,
    pub facts: VolumeFacts,
}

impl VolumeWait {
    /// Returns the member that is recorded as having the data.
    #[must_use]
    pub fn home(&self) -> Option<&NodeId> {
        match &self.cause {
            VolumeCause::HomeDown { home, .. }
            | VolumeCause::HomeStopped { home }
            | VolumeCause::HomeFailed { home, .. }
            | VolumeCause::HomeUnfit { home, .. }
            | VolumeCause::DataMissing { home, .. }
            | VolumeCause::Moving { home, .. }
            | VolumeCause::Split { home, .. } => Some(&home.id),
            VolumeCause::HomeGone { .. }
            | VolumeCause::SeveralCopies { .. }
            | VolumeCause::UpdatePending
            | VolumeCause::TableIncomplete => None,
        }
    }

    /// Describes the cause, starting with the replica's name.
    #[must_use]
    pub fn problem(&self) -> String {
        let task = self.slot.task_name(&self.service);
        let volume = &self.volume;
        let at = |home: &NamedNode| format!("{task} waits for node {home}, which has its volume {volume}");
        let found = |copies: &[VolumeCopy]| match copies {
            [] => String::new(),
            _ => format!("; a volume of that name is on {}", list(copies)),
        };
        match &self.cause {
            VolumeCause::HomeDown { home, obstacle, reboots } => {
                format!("{} and is {obstacle}{}", at(home), if *reboots { " for a reboot" } else { "" })
            }
            VolumeCause::HomeFailed { home, .. } => format!("{} on a failed disk", at(home)),
            VolumeCause::HomeStopped { home } => format!("{} but whose node process is stopped", at(home)),
            VolumeCause::HomeUnfit { home, obstacle } => match obstacle {
                Obstacle::Leaving | Obstacle::Draining | Obstacle::Paused => format!("{} and is {obstacle}", at(home)),
                Obstacle::Disk(kind) => format!("{} and has a {kind} disk", at(home)),
                Obstacle::VolumesUnlisted => format!("{} and has not listed its volumes", at(home)),
                Obstacle::Refused => format!("{} and refused it a moment ago", at(home)),
                _ => format!("{} and does not fit ({obstacle})", at(home)),
            },
            VolumeCause::HomeGone { copies } => {
                format!("{task} waits for its volume {volume}, whose node is no longer a member{}", found(copies))
            }
            VolumeCause::DataMissing { home, data, copies } => {
                format!(
                    "{task} waits: the data of its volume {volume} is missing on node {home}: {}{}",
                    data.reason,
                    found(copies)
                )
            }
            VolumeCause::Moving { home, to } => {
                format!("{task} waits: its volume {volume} is being moved from {home} to {to}")
            }
            VolumeCause::Split { home, other_volume, other_home } => format!(
                "{task} waits: its volume {volume} is on node {home} and its volume {other_volume} on node {other_home}"
            ),
            VolumeCause::SeveralCopies { copies } => {
                format!("{task} waits: several nodes have a volume {volume} with data: {}", list(copies))
            }
            VolumeCause::TableIncomplete => {
                format!("{task} waits: the damaged table does not say which node has its volume {volume}")
            }
            VolumeCause::UpdatePending => format!("{task} waits for the latest service update to be replicated"),
        }
    }

    /// Describes the steps that end the wait.
    #[must_use]
    pub fn remedy(&self) -> String {
        let Self { service, volume, .. } = self;
        let start_empty =
            format!("start with a new, empty volume (`shoal service update --force-new-volume {service}`)");
        let adopt = |node: &str| format!("`shoal volume adopt {node}:{volume}`");
        let use_copy = |copies: &[VolumeCopy]| match copies {
            [] => String::new(),
            [copy] => format!("use that copy, which may lack the last writes ({}), ", adopt(&copy.node.name)),
            _ => format!("use one of these copies ({}), ", adopt("NODE")),
        };
        let restore = |node: &str| match volume.starts_with('/') {
            true => format!("restore a backup beside the folder and rename it (then {})", adopt(node)),
            false => format!(
                "restore a backup (`shoal backup restore {node}:{volume}`, or `shoal volume import {node}:{volume} FILE`)"
            ),
        };
        let promote = self.standby.as_ref().map_or_else(String::new, |holder| {
            format!(
                "use the standby on {holder}, which lacks the last writes (`shoal volume failover {volume}`; any other \
                 data replaces it), "
            )
        });
        let start_elsewhere = || {
            let command = match volume.starts_with('/') {
                true => format!("then {}", adopt("NODE")),
                false => format!("`shoal backup restore {volume}`; for another copy, {}", adopt("NODE")),
            };
            format!("{promote}restore a backup on another node ({command}), or {start_empty}")
        };
        match &self.cause {
            VolumeCause::HomeDown { home, .. } => format!("wait until {home} is back, {}", start_elsewhere()),
            VolumeCause::HomeFailed { home, is_stalled: false } if !volume.starts_with('/') => format!(
                "move the volume without a loss (as an operator: `shoal node drain --move-volumes {home}`), {}",
                start_elsewhere()
            ),
            VolumeCause::HomeFailed { home, .. } => format!("repair the disk of {home}, {}", start_elsewhere()),
            VolumeCause::HomeStopped { .. } => "start it there (`shoal mesh up`), or switch the host off".to_owned(),
            VolumeCause::HomeUnfit { home, obstacle } => match obstacle {
                Obstacle::Leaving => format!("it starts there again when {home} is back"),
                Obstacle::Draining | Obstacle::Paused => format!(
                    "an operator can make it active again (`shoal node activate {home}`), or move the volume (`shoal \
                     node drain --move-volumes {home}`)"
                ),
                Obstacle::Disk(DiskFaultKind::Stalled) => format!("wait for the disk of {home}, and check it (dmesg)"),
                Obstacle::Disk(_) => {
                    format!(
                        "an operator can make the disk writable, or move the volume (`shoal node drain \
                     --move-volumes {home}`)"
                    )
                }
                Obstacle::Refused => "retrying".to_owned(),
                Obstacle::VolumesUnlisted => "retrying; if this lasts, `shoal mesh doctor` gives the cause".to_owned(),
                _ => format!(
                    "free resources there, change the service's requirements, or move the volume (as an operator: \
                     `shoal node drain --move-volumes {home}`)"
                ),
            },
            VolumeCause::HomeGone { copies } => {
                // The backups may have left with the home.
                let check = match volume.starts_with('/') {
                    true => "",
                    false => " if `shoal backup ls` lists one (for another repository, add `--from`)",
                };
                format!("{promote}{}{}{check}, or {start_empty}", use_copy(copies), restore("NODE"))
            }
            VolumeCause::DataMissing { home, data, copies } => {
                let give_up = match data.has_folder {
                    true => format!("give the data up and use the volume as it is ({})", adopt(&home.name)),
                    false => start_empty,
                };
                format!(
                    "mount the disk with the data on {home} (the replica then starts by itself), {promote}{}{}, or {give_up}",
                    use_copy(copies),
                    restore(&home.name)
                )
            }
            VolumeCause::Moving { home, .. } => {
                format!("wait for the copy, or cancel it (`shoal node activate {home}`)")
            }
            VolumeCause::Split { .. } => {
                "copy one of them to the other's node (`shoal volume copy`), then remove it where it was".to_owned()
            }
            VolumeCause::SeveralCopies { .. } => format!(
                "choose one with `shoal service update --constraint-add node.name==NODE {service}`, or remove the \
                 others with `shoal volume rm NODE:{volume}`"
            ),
            VolumeCause::TableIncomplete => {
                "start a stopped member, or use `shoal backup mesh restore FILE`".to_owned()
            }
            VolumeCause::UpdatePending => {
                format!(
                    "wait a moment; if `shoal service update --force-new-volume {service}` has failed, repeat it with its flags"
                )
            }
        }
    }
}

impl fmt::Display for VolumeWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem(), self.remedy())
    }
}

impl fmt::Display for NamedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl fmt::Display for VolumeCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changed = self.facts.changed.as_ref().map(|changed| format!("changed {changed}"));
        let details: Vec<String> = self.facts.bytes.map(show_memory).into_iter().chain(changed).collect();
        if details.is_empty() {
            write!(f, "{}", self.node)
        } else {
            write!(f, "{} ({})", self.node, details.join(", "))
        }
    }
}

fn list(copies: &[VolumeCopy]) -> String {
    copies.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
