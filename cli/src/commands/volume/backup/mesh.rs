//! The backup commands in a mesh. A node does the work, until SIGINT or SIGTERM cancels it.

use super::args::{Access, Backup, Forget, Restore, Snapshots, Verify, aws_variables};
use super::output::{self, Progress};
use crate::commands::volume::mesh::{Place, place};
use crate::error::{Error, INTERRUPTED};
use backup::{Owner, SnapshotInfo, VolumeInfo};
use client::view::{BackupJob, BackupStatus, Confidential, Repositories, SnapshotView};
use client::view::{SnapshotsAsk, VolumeBackupAsk, VolumeForgetAsk, VolumeRestoreAsk};
use client::{Client, Request, request};
use kernel::process::Interrupts;
use service::BackupTarget;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use text::words::printable;

/// The command gives up if the job's node does not answer for this long.
const SILENT_MAX: Duration = Duration::from_secs(60);
/// The pause after a poll that failed.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// The user's credentials go only to buckets that the user names.
fn repositories(targets: &[BackupTarget], access: &Access) -> Result<Repositories, Error> {
    let lines = aws_variables();
    let has_bucket = targets.iter().any(|target| matches!(target, BackupTarget::S3(_)));
    let credentials = (has_bucket && backup::Credentials::parse(&lines).is_ok()).then_some(Confidential(lines));
    Ok(Repositories { targets: targets.to_vec(), key: access.key()?.map(Confidential), credentials })
}

/// Cancels a job at the first SIGINT or SIGTERM. The second one ends the process.
fn cancel_on_signal(client: &Client, job: &BackupJob) -> Result<(), Error> {
    let (interrupts, signals) = Interrupts::catch()?;
    let cancel = request::BackupJobCancel { node: job.node.clone(), id: job.id.clone() };
    let client = client.clone();
    std::thread::spawn(move || {
        while !kernel::poll::readable(signals, None) {}
        drop(interrupts);
        eprintln!("cancelling; interrupt again to stop waiting for that");
        if let Err(error) = client.call(&cancel) {
            let _ = Error::from(error).context("failed to cancel the work, which may go on").report();
        }
    });
    Ok(())
}

/// Starts a job, shows its progress, and returns its last state.
fn follow(client: &Client, start: &impl Request<Response = BackupJob>) -> Result<BackupJob, Error> {
    let mut job = client.call(start)?;
    cancel_on_signal(client, &job)?;
    let poll = request::BackupJobGet { node: job.node.clone(), id: job.id.clone() };
    let progress = Progress::new(&"");
    let mut answered = Instant::now();
    while !job.ended {
        match client.call(&poll) {
            Ok(state) => (job, answered) = (state, Instant::now()),
            Err(error) if error.status() == Some(404) => return Err(error.into()),
            Err(_) if answered.elapsed() < SILENT_MAX => std::thread::sleep(ASK_AGAIN),
            Err(error) => {
                return Err(
                    Error::from(error).hint("the node may still finish the work; `shoal mesh status` shows its state")
                );
            }
        }
        progress.step(&printable(&job.step), job.bytes, job.total_bytes);
    }
    Ok(job)
}

/// Prints the messages of a job on stderr.
fn finish(job: &BackupJob) -> ExitCode {
    job.notes.iter().for_each(|note| eprintln!("{}", printable(note)));
    job.warnings.iter().for_each(|warning| eprintln!("WARNING: {}", printable(warning)));
    let code = if job.cancelled { INTERRUPTED } else { 1 };
    job.problems.iter().fold(ExitCode::SUCCESS, |_, problem| Error::new(printable(problem)).code(code).report())
}

fn info(view: &SnapshotView) -> (String, SnapshotInfo) {
    let SnapshotView { id, repository, time_ms, host, service, slot, volumes, mesh, bytes, added_bytes } = view.clone();
    let owner = service.map(|service| Owner { service, slot, is_manual: false, project_id: None });
    let volumes = volumes.into_iter().map(|name| (name, VolumeInfo::default())).collect();
    (
        printable(&repository),
        SnapshotInfo {
            id,
            time_ms,
            host,
            owner,
            run: None,
            parent: None,
            boot: None,
            volumes,
            mesh,
            bytes,
            added_bytes,
        },
    )
}

pub(super) fn backup(client: &Client, args: &Backup) -> Result<ExitCode, Error> {
    let node = args.volumes.iter().find_map(|place| place.node.clone());
    if args.volumes.iter().any(|place| place.node.is_some() && place.node != node) {
        return Err(Error::new("one backup holds the volumes of one node").hint("run it once for each node").code(2));
    }
    let body = VolumeBackupAsk {
        node,
        volumes: args.volumes.iter().map(|place| place.volume.clone()).collect(),
        only: args.only,
        before: args.before(),
        after: args.after(),
        keep: args.keep(),
        to: repositories(&args.to, &args.access)?,
    };
    let job = follow(client, &request::VolumeBackup { body })?;
    for (repository, snapshot) in job.snapshots.iter().map(info) {
        output::saved(&repository, &snapshot, None);
    }
    Ok(finish(&job))
}

pub(super) fn snapshots(client: &Client, args: &Snapshots) -> Result<ExitCode, Error> {
    let body =
        SnapshotsAsk { volume: args.volume.clone(), from: repositories(&args.source.from, &args.source.access)? };
    let job = follow(client, &request::VolumeSnapshots { body })?;
    if job.problems.is_empty() {
        output::snapshots(args, job.snapshots.iter().map(info).collect())?;
    }
    Ok(finish(&job))
}

/// Returns the state of the scheduled backups of all services.
pub(super) fn statuses(client: &Client) -> Result<Vec<BackupStatus>, Error> {
    let mut all = Vec::new();
    for view in client.call(&request::ServiceList)? {
        if view.service.spec.backup.is_some() {
            all.extend(client.call(&request::ServiceGet { name: view.service.spec.name })?.backups);
        }
    }
    Ok(all)
}

pub(super) fn forget(client: &Client, args: &Forget) -> Result<ExitCode, Error> {
    let from = repositories(&args.source.from, &args.source.access)?;
    let body = VolumeForgetAsk { snapshots: args.snapshots.clone(), from };
    Ok(finish(&follow(client, &request::VolumeForget { body })?))
}

pub(super) fn restore(client: &Client, args: &Restore) -> Result<ExitCode, Error> {
    let Place { node, volume } = place(&args.volume).map_err(|reason| Error::new(reason).code(2))?;
    let body = VolumeRestoreAsk {
        volume,
        snapshot: args.snapshot.clone(),
        node: args.into.as_ref().and_then(|place| place.node.clone()).or(node),
        name: args.into.as_ref().map(|place| place.volume.clone()),
        replace: args.replace,
        from: repositories(&args.source.from, &args.source.access)?,
    };
    let job = follow(client, &request::VolumeRestore { body })?;
    for (repository, snapshot) in job.snapshots.iter().map(info) {
        output::restored(&repository, &snapshot, None);
    }
    job.volumes.iter().for_each(|volume| println!("{}", printable(volume)));
    Ok(finish(&job))
}

pub(super) fn verify(client: &Client, args: &Verify) -> Result<ExitCode, Error> {
    let body = repositories(&args.source.from, &args.source.access)?;
    let mut job = follow(client, &request::VolumeVerify { body })?;
    job.notes.drain(..).for_each(|note| println!("{}", printable(&note)));
    Ok(finish(&job))
}

pub(super) fn recovery_key(client: &Client) -> Result<ExitCode, Error> {
    let first = client.call(&request::RecoveryKeyShow { preview: true })?.keys;
    first.iter().for_each(|key| println!("{}", key.0));
    crate::output::write(std::io::Write::flush);
    if crate::output::closed() {
        return Ok(ExitCode::SUCCESS);
    }
    // Only a key that was written counts as saved. Another one may have arrived meanwhile.
    let keys = client.call(&request::RecoveryKeyShow { preview: false })?.keys;
    keys.iter().filter(|key| first.iter().all(|known| known.0 != key.0)).for_each(|key| println!("{}", key.0));
    eprintln!("Keep this key outside the mesh, such as in a password manager. Nobody can restore without it.");
    if keys.len() > 1 {
        eprintln!("The mesh has several keys, so keep all lines. A key file holds one of them; try the first.");
    }
    Ok(ExitCode::SUCCESS)
}
