//! The arguments of the backup commands, which one host and a mesh share.

use crate::commands::Global;
use crate::commands::connection::{has_joined, local_client, roots};
use crate::commands::volume::mesh::{Place, place};
use crate::error::Error;
use crate::remote::caller;
use clap::Args;
use client::Client;
use service::{BackupPolicy, BackupTarget, Retention};
use std::path::{Path, PathBuf};

/// Maximum size of a file that holds a recovery key.
const KEY_BYTES_MAX: u64 = 4_096;

/// Back up volumes as they are at one moment, while their containers keep running
///
/// The snapshot also holds the other named volumes of the containers that use a volume. If these
/// containers have a backup policy, it provides the targets and the commands. A bucket needs
/// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// Repository to write: a folder, s3:URL/BUCKET[/PREFIX] or mesh [default: the targets of the
    /// policy, or else other nodes of the mesh]
    #[arg(long, value_name = "TARGET", value_parser = target)]
    pub(super) to: Vec<BackupTarget>,
    /// Back up only the named volumes, without the other volumes of their containers
    #[arg(long)]
    pub(super) only: bool,
    /// Shell command to run in the container before the backup, such as a dump ('' for none)
    #[arg(long, value_name = "COMMAND")]
    before: Option<String>,
    /// Shell command to run in the container after the backup, even a failed one ('' for none)
    #[arg(long, value_name = "COMMAND")]
    after: Option<String>,
    #[command(flatten)]
    keep: Keep,
    #[command(flatten)]
    pub(super) access: Access,
    /// Volumes to back up; use NODE:VOLUME for a volume on another node
    #[arg(required = true, value_name = "[NODE:]VOLUME", value_parser = place)]
    pub(super) volumes: Vec<Place>,
}

/// With any of these flags, the other snapshots of these volumes are deleted after the backup.
#[derive(Debug, Args)]
struct Keep {
    /// After the backup, keep the last N snapshots; delete those that no --keep flag keeps
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep the newest snapshot of each of the last N hours that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_hourly: Option<u32>,
    /// Keep the newest snapshot of each of the last N days that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_daily: Option<u32>,
    /// Keep the newest snapshot of each of the last N weeks that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_weekly: Option<u32>,
    /// Keep the newest snapshot of each of the last N months that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_monthly: Option<u32>,
    /// Keep the newest snapshot of each of the last N years that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_yearly: Option<u32>,
}

/// List the snapshots of volumes, oldest first
#[derive(Debug, Args)]
pub(crate) struct Snapshots {
    #[command(flatten)]
    pub(super) source: Source,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    pub(super) format: Option<String>,
    /// Print only snapshot IDs
    #[arg(short, long, conflicts_with = "format")]
    pub(super) quiet: bool,
    /// List only the snapshots that hold this volume
    pub(super) volume: Option<String>,
}

/// Delete snapshots, and free their space
///
/// Each copy of a backup has an ID of its own, which `shoal backup ls` lists. The last
/// backup of a policy cannot be deleted.
#[derive(Debug, Args)]
pub(crate) struct Forget {
    #[command(flatten)]
    pub(super) source: Source,
    /// Snapshots to delete, by the beginning of their IDs
    #[arg(required = true, value_name = "ID")]
    pub(super) snapshots: Vec<String>,
}

/// Restore a volume from a snapshot; existing data is only replaced with --replace
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// Snapshot to restore, by the beginning of its ID [default: the newest that holds the volume]
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) snapshot: Option<String>,
    #[command(flatten)]
    pub(super) source: Source,
    /// Restore into this volume instead; use NODE:NAME for a volume on another node
    #[arg(long = "as", value_name = "[NODE:]NAME", value_parser = place)]
    pub(super) into: Option<Place>,
    /// Replace the data of the volume, which no running container may use
    #[arg(long)]
    pub(super) replace: bool,
    /// Name of the volume in the snapshot; use NODE:VOLUME to restore it on that node
    #[arg(value_name = "[NODE:]VOLUME")]
    pub(super) volume: String,
}

/// Read and check all snapshots of repositories; exits with 1 if one is damaged
#[derive(Debug, Args)]
pub(crate) struct Verify {
    #[command(flatten)]
    pub(super) source: Source,
}

/// Print the key that encrypts backups; keep a copy of it on another machine
///
/// Without the key, nobody can read the backups. It is also the password for restic.
#[derive(Debug, Args)]
pub(crate) struct RecoveryKey {
    /// Print the key of this host's own backups, even if the host is in a mesh
    #[arg(long)]
    pub(super) local: bool,
    /// Make the key in this file the host's own, so that a new host continues a repository
    #[arg(long = "import", value_name = "FILE", id = "key_file")]
    pub(super) import: Option<PathBuf>,
}

/// The repositories that a command reads.
#[derive(Debug, Args)]
pub(super) struct Source {
    /// Repository to read: a folder, s3:URL/BUCKET[/PREFIX] or mesh [default: all known targets]
    #[arg(long, value_name = "TARGET", value_parser = target)]
    pub(super) from: Vec<BackupTarget>,
    #[command(flatten)]
    pub(super) access: Access,
}

/// The flags that choose the recovery key.
#[derive(Debug, Args)]
pub(super) struct Access {
    /// File with the recovery key [default: RESTIC_PASSWORD_FILE, RESTIC_PASSWORD, or else the key
    /// of the mesh or of this host]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Use this host's own key and targets, even if the host is in a mesh
    #[arg(long)]
    pub(super) local: bool,
}

/// Parses a target. A path that starts with `.` is relative to the current directory.
pub(crate) fn target(text: &str) -> Result<BackupTarget, String> {
    if !text.starts_with('.') {
        let is_relative = !text.is_empty() && !text.starts_with('/') && !text.contains(':');
        return text
            .parse()
            .map_err(|error| if is_relative { format!("{error}; for a folder, write ./{text}") } else { error });
    }
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    path.to_str().ok_or("the path is not UTF-8")?.parse()
}

impl Backup {
    /// Returns the command of `--before`. An empty command turns off that of the policy.
    pub(super) fn before(&self) -> Option<Vec<String>> {
        self.before.as_deref().map(hook)
    }

    /// Returns the command of `--after`. An empty command turns off that of the policy.
    pub(super) fn after(&self) -> Option<Vec<String>> {
        self.after.as_deref().map(hook)
    }

    /// Returns the snapshots to keep. Without a `--keep` flag, the command deletes none.
    pub(super) fn keep(&self) -> Option<Retention> {
        let Keep { keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly } = self.keep;
        let [last, hourly, daily, weekly, monthly, yearly] =
            [keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly].map(Option::unwrap_or_default);
        Some(Retention { last, hourly, daily, weekly, monthly, yearly }).filter(|keep| !keep.is_unset())
    }
}

/// Returns the command that runs `script` in a shell, or no command for an empty script.
pub(crate) fn hook(script: &str) -> Vec<String> {
    if script.is_empty() { Vec::new() } else { BackupPolicy::shell(script) }
}

impl Access {
    /// Returns the recovery key that the user gave, if any.
    pub(super) fn key(&self) -> Result<Option<String>, Error> {
        given_key(self.key_file.as_deref())
    }
}

/// Returns the key from `file`, or else from restic's variables.
pub(crate) fn given_key(file: Option<&Path>) -> Result<Option<String>, Error> {
    let variable = |name| caller::variable(name).filter(|value| !value.is_empty());
    let Some(path) = file.map(Path::to_owned).or_else(|| variable("RESTIC_PASSWORD_FILE").map(PathBuf::from)) else {
        return Ok(variable("RESTIC_PASSWORD"));
    };
    let bytes = caller::read(&path, KEY_BYTES_MAX)?;
    match str::from_utf8(&bytes).map(str::trim) {
        Ok("") | Err(_) => Err(Error::new(format!("{} holds no recovery key", path.display()))),
        Ok(key) => Ok(Some(key.to_owned())),
    }
}

/// Returns the user's `AWS_*` variables as `NAME=VALUE` lines.
pub(crate) fn aws_variables() -> String {
    let variables = caller::variables().into_iter().filter(|(name, _)| name.starts_with("AWS_"));
    variables.map(|(name, value)| format!("{name}={value}\n")).collect()
}

/// Returns a client for this host's node, or `None` if the command acts on this host alone.
///
/// A member whose node is stopped gets an error, because this host's own key would not open the
/// repositories of the mesh.
pub(super) fn node(global: &Global, local: bool) -> Result<Option<Client>, Error> {
    let client = local_client(global)?;
    if local {
        return Ok(None);
    }
    match client.connect() {
        Ok(_) => Ok(Some(client)),
        Err(error) if has_joined(&roots(global)?) => {
            Err(Error::from(error).hint("to use this host's own key or --key-file without the node, add --local"))
        }
        Err(_) => Ok(None),
    }
}
