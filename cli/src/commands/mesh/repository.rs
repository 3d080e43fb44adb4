//! `shoal backup mesh create --to` and `shoal backup mesh restore --from`.

use crate::commands::volume::backup::args::{aws_variables, given_key, target};
use crate::error::Error;
use clap::Args;
use client::view::{Confidential, MeshBackupAsk, MeshReport, MeshRestoreAsk, MeshStep};
use client::{Client, ClientError, request};
use service::BackupTarget;
use std::path::PathBuf;
use std::process::ExitCode;
use text::words::printable;

/// The flags of a restore from repositories.
#[derive(Debug, Args)]
pub(crate) struct Sources {
    /// Restore definitions, secrets, images and volumes from this repository: a folder of this
    /// host, s3:URL/BUCKET[/PREFIX] or mesh; of several, the newest snapshots are used
    #[arg(long, value_name = "TARGET", value_parser = target, conflicts_with_all = ["file", "passphrase_file", "without_keys"])]
    from: Vec<BackupTarget>,
    /// File with the recovery key [default: RESTIC_PASSWORD_FILE, RESTIC_PASSWORD, or else the key
    /// of this mesh]
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    key_file: Option<PathBuf>,
    /// Use these snapshots of the state or of volumes, and the newest ones for everything else
    #[arg(long, value_name = "ID[,ID...]", conflicts_with = "file")]
    snapshot: Option<String>,
}

fn credentials() -> Option<Confidential> {
    let lines = aws_variables();
    lines.lines().any(|line| line.starts_with("AWS_ACCESS_KEY_ID=")).then_some(Confidential(lines))
}

fn print_steps(report: MeshReport) {
    for MeshStep { subject, result, snapshot, time_ms } in report.steps {
        let source = snapshot.zip(time_ms).map(|(id, time_ms)| {
            format!(" (snapshot {id:.8} of {:.0})", text::time::timestamp(time_ms.saturating_mul(1_000_000)))
        });
        println!("{}", printable(&format!("{subject}: {result}{}", source.unwrap_or_default())));
    }
}

fn finish(answer: Result<MeshReport, ClientError>) -> Result<ExitCode, Error> {
    let MeshReport { steps: _, warnings, failures } = answer.map_err(|error| match error {
        ClientError::Unfinished => Error::from(error).hint("repeat the command once the node runs; it continues"),
        error => error.into(),
    })?;
    warnings.iter().for_each(|line| eprintln!("WARNING: {}", printable(line)));
    failures.iter().for_each(|line| eprintln!("shoal: {}", printable(line)));
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) fn backup(client: &Client, to: &BackupTarget) -> Result<ExitCode, Error> {
    let body = MeshBackupAsk { to: to.to_string(), credentials: credentials() };
    finish(client.call_with_progress(&request::MeshBackup { progress: true, body }, print_steps))
}

pub(super) fn restore(client: &Client, sources: &Sources, replace: bool, dry_run: bool) -> Result<ExitCode, Error> {
    let Sources { from, key_file, snapshot } = sources;
    let body = MeshRestoreAsk {
        from: from.iter().map(ToString::to_string).collect(),
        key: given_key(key_file.as_deref())?.map(Confidential),
        credentials: credentials(),
        snapshot: snapshot.clone(),
        replace,
    };
    finish(client.call_with_progress(&request::MeshRestore { dry_run, progress: true, body }, print_steps))
}
