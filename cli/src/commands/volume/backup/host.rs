//! The backup commands on a host without a node, and for containers that belong to no service.

use super::args::{Access, Backup, Forget, RecoveryKey, Restore, Snapshots, Source, aws_variables, given_key};
use super::output::{self, Progress};
use crate::commands::Global;
use crate::commands::connection::roots;
use crate::commands::container::open;
use crate::commands::volume::mesh::Place;
use crate::doctor::Check;
use crate::error::Error;
use backup::host::{Host, Plan, Problem};
use backup::{Credentials, ErrorKind, Key, SnapshotInfo};
use client::view::BackupStatus;
use engine::Engine;
use service::BackupTarget;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// Make the backups of a container that are due
#[derive(Debug, clap::Args)]
pub(crate) struct Due {
    /// Container ID
    container: String,
}

pub(crate) fn run_due(global: &Global, due: &Due) -> Result<(), Error> {
    Ok(Host::new(&Engine::open_existing(&roots(global)?)).run_due(&due.container)?)
}

fn open_host(global: &Global, access: &Access) -> Result<Host, Error> {
    let mut host = Host::new(&open(global)?);
    host.key = access.key()?.as_deref().map(Key::new);
    host.credentials = Credentials::parse(&aws_variables()).ok();
    Ok(host)
}

/// Converts the error of a request, and adds the advice for its kind.
fn failed(error: backup::Error) -> Error {
    Error::new(text::words::printable(&error.message)).maybe_hint(error.advice_on_host().map(str::to_owned))
}

fn local_name(place: &Place) -> Result<String, Error> {
    match place.node.as_deref() {
        None | Some("self") => Ok(place.volume.clone()),
        Some(node) => Err(Error::new(format!("{node}:{} needs the running node of a mesh", place.volume))),
    }
}

/// Calls `act` for each target, also after a failure. Returns exit code 1 if any call failed.
fn each(targets: &[BackupTarget], mut act: impl FnMut(&BackupTarget) -> Result<(), Error>) -> ExitCode {
    targets.iter().fold(ExitCode::SUCCESS, |code, target| act(target).map_or_else(|error| error.report(), |()| code))
}

pub(super) fn backup(global: &Global, args: &Backup) -> Result<ExitCode, Error> {
    let host = open_host(global, &args.access)?;
    let named: Vec<String> = args.volumes.iter().map(local_name).collect::<Result<_, _>>()?;
    let Plan { volumes, targets, container, before, after } = host.plan(&named, args.only)?;
    let targets = if args.to.is_empty() { targets } else { args.to.clone() };
    if targets.is_empty() {
        let hint = "name a folder on another disk with `--to /PATH`, or a bucket with `--to s3:URL/BUCKET`";
        return Err(Error::new("the backup has no target").hint(hint).code(2));
    }
    let before = args.before().unwrap_or(before);
    let after = args.after().unwrap_or(after);
    let plan = Plan { volumes, targets, container, before, after };
    let mut has_saved = false;
    let code = each(&plan.targets, |target| {
        let saved = with_progress(target, |show| host.back_up(&plan, target, show)).map_err(failed)?;
        output::saved(&target.to_string(), &saved.snapshot, Some(saved.frozen_ms));
        has_saved = true;
        let Some((keep, volume)) = args.keep().zip(named.first()) else { return Ok(()) };
        let forgotten = with_progress(target, |show| host.forget(volume, keep, target, show));
        output::forgotten(&target.to_string(), &forgotten.map_err(failed)?);
        Ok(())
    });
    if has_saved && host.key.is_none() && host.has_unseen_key() {
        warn(&Problem::unseen_key());
    }
    Ok(code)
}

fn with_progress<T>(target: &BackupTarget, work: impl FnOnce(&mut dyn FnMut(backup::Event)) -> T) -> T {
    let mut progress = Progress::new(target);
    work(&mut |event| progress.show(event))
}

fn sources(host: &Host, source: &Source) -> Result<Vec<BackupTarget>, Error> {
    let targets = if source.from.is_empty() { host.targets().into_iter().collect() } else { source.from.clone() };
    if targets.is_empty() {
        return Err(Error::new("this host knows no repository of backups").hint("name one with --from").code(2));
    }
    Ok(targets)
}

/// The snapshots in the repositories that answered, and the errors of the others.
type Found = (Vec<(BackupTarget, SnapshotInfo)>, Vec<Error>);

fn find(host: &Host, source: &Source, volume: Option<&str>) -> Result<Found, Error> {
    let (mut found, mut errors) = Found::default();
    for target in sources(host, source)? {
        match with_progress(&target, |show| host.snapshots(volume, &target, show)) {
            Ok(all) => found.extend(all.into_iter().map(|snapshot| (target.clone(), snapshot))),
            // The first backup of a policy is still to come.
            Err(error)
                if error.kind == ErrorKind::NoRepository && source.from.is_empty() && !host.has_used(&target) => {}
            Err(error) => errors.push(failed(error)),
        }
    }
    Ok((found, errors))
}

pub(super) fn snapshots(global: &Global, args: &Snapshots) -> Result<ExitCode, Error> {
    let host = open_host(global, &args.source.access)?;
    let (found, errors) = find(&host, &args.source, args.volume.as_deref())?;
    if !found.is_empty() || errors.is_empty() {
        output::snapshots(args, found.into_iter().map(|(target, snapshot)| (target.to_string(), snapshot)).collect())?;
    }
    if !args.quiet && args.format.is_none() {
        host.report().problems.iter().for_each(warn);
    }
    Ok(errors.iter().fold(ExitCode::SUCCESS, |_, error| error.report()))
}

/// Returns the name of a service's replica if `snapshot` is its newest in `target`. Ignores later
/// snapshots that are dated in the future.
fn newest_of(all: &[(BackupTarget, SnapshotInfo)], target: &BackupTarget, snapshot: &SnapshotInfo) -> Option<String> {
    let replica = |it: &SnapshotInfo| {
        let owner = it.owner.as_ref()?;
        owner.replica().or_else(|| Some(format!("{}.{}", owner.service, it.host)))
    };
    let own = replica(snapshot)?;
    let now_ms = kernel::time::now_ms();
    let replaces = |other: &SnapshotInfo| {
        (snapshot.time_ms.saturating_add(1)..=now_ms).contains(&other.time_ms)
            && replica(other).as_ref() == Some(&own)
            && snapshot.volumes.keys().all(|volume| other.volumes.contains_key(volume))
    };
    all.iter().all(|(place, other)| place != target || !replaces(other)).then_some(own)
}

/// Deletes snapshots. `of_services` is `None` if the host's node does not answer. Any service may
/// then have a policy.
pub(super) fn forget(global: &Global, args: &Forget, of_services: Option<&[BackupStatus]>) -> Result<ExitCode, Error> {
    let host = open_host(global, &args.source.access)?;
    let (found, errors) = find(&host, &args.source, None)?;
    if let Some(error) = errors.into_iter().next() {
        return Err(error.maybe_hint((!found.is_empty()).then(|| "choose another repository with --from".to_owned())));
    }
    let mut needed: BTreeMap<String, String> = BTreeMap::new();
    for (_, snapshot) in &found {
        if args.snapshots.iter().any(|start| snapshot.id.starts_with(start)) {
            needed.extend(host.container_needing(snapshot).map_err(failed)?.map(|name| (snapshot.id.clone(), name)));
        }
    }
    let chosen = backup::choose_removal(&found, &args.snapshots, |target, snapshot| {
        let replica = match of_services {
            Some(all) => all.iter().find(|it| it.snapshots.contains(&snapshot.id)).map(|it| it.replica.clone()),
            None => newest_of(&found, target, snapshot),
        };
        replica.or_else(|| needed.get(&snapshot.id).cloned())
    });
    let hint = of_services.is_none().then(|| {
        "while the node is stopped, the newest snapshot of each service stays; to start it: shoal mesh up --detach"
            .to_owned()
    });
    let refused = |error: backup::Error| Error::new(text::words::printable(&error.message)).maybe_hint(hint);
    for (target, ids) in chosen.map_err(refused)? {
        let forgotten = with_progress(target, |show| host.remove(ids, target, show));
        output::forgotten(&target.to_string(), &forgotten.map_err(failed)?);
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn restore(global: &Global, args: &Restore) -> Result<ExitCode, Error> {
    let host = open_host(global, &args.source.access)?;
    let name = args.into.as_ref().map_or_else(|| Ok(args.volume.clone()), local_name)?;
    let (target, snapshot) = choose(&host, args)?;
    let restored =
        with_progress(&target, |show| host.restore((&target, &snapshot.id, &args.volume), &name, args.replace, show));
    let restored = restored.map_err(|error| {
        let hint = match error.kind {
            ErrorKind::Exists => Some("restore beside it with --as NAME, or replace its data with --replace"),
            ErrorKind::InUse => Some("stop the container first, or restore beside the volume with --as NAME"),
            ErrorKind::Damaged => Some("`shoal backup ls` lists other snapshots for --snapshot"),
            _ => None,
        };
        failed(error).maybe_hint(hint.map(str::to_owned))
    })?;
    output::restored_here(&target.to_string(), &name, &restored);
    Ok(ExitCode::SUCCESS)
}

/// Returns the snapshot that `--snapshot` names, or else the newest one of this host.
fn choose(host: &Host, args: &Restore) -> Result<(BackupTarget, SnapshotInfo), Error> {
    let Restore { volume, snapshot: wanted, .. } = args;
    let (mut found, errors) = find(host, &args.source, Some(volume))?;
    found.retain(|(_, snapshot)| wanted.as_ref().is_none_or(|id| snapshot.id.starts_with(id)));
    if let Some(error) = errors.into_iter().next().filter(|_| wanted.is_none() || found.is_empty()) {
        // The silent repository may hold a newer snapshot.
        return Err(error.maybe_hint((!found.is_empty()).then(|| "choose another repository with --from".to_owned())));
    }
    let hint = format!("list them with `shoal backup ls {volume}`");
    if let Some(id) = wanted.as_ref().filter(|_| found.iter().any(|(_, other)| other.id != found[0].1.id)) {
        return Err(Error::new(format!("the IDs of several snapshots begin with {id}")).hint(hint));
    }
    if wanted.is_none() && !found.is_empty() {
        let all: Vec<&SnapshotInfo> = found.iter().map(|(_, snapshot)| snapshot).collect();
        let replaces = args.replace && args.into.as_ref().is_none_or(|place| place.volume == *volume);
        let now_ms = kernel::time::now_ms();
        let (at, warning) = backup::choose(&all, &kernel::machine::hostname(), replaces, now_ms).map_err(failed)?;
        if let Some(warning) = warning {
            eprintln!("WARNING: {}", text::words::printable(&warning));
        }
        return Ok(found.swap_remove(at));
    }
    found.into_iter().max_by_key(|(_, snapshot)| snapshot.time_ms).ok_or_else(|| match wanted {
        Some(id) => Error::new(format!("no snapshot {id} holds the volume {volume}")).hint(hint),
        None => Error::new(format!("no snapshot holds the volume {volume}")).hint("`shoal backup ls` lists all"),
    })
}

pub(super) fn verify(global: &Global, source: &Source) -> Result<ExitCode, Error> {
    let host = open_host(global, &source.access)?;
    Ok(each(&sources(&host, source)?, |target| {
        let verified = with_progress(target, |show| host.verify(target, show));
        output::verified(&target.to_string(), &verified.map_err(failed)?);
        Ok(())
    }))
}

pub(super) fn recovery_key(global: &Global, args: &RecoveryKey) -> Result<ExitCode, Error> {
    let host = Host::new(&open(global)?);
    if let Some(key) = args.import.as_deref().map(|file| given_key(Some(file))).transpose()?.flatten() {
        if let Some(aside) = host.import_key(&Key::new(&key))? {
            eprintln!("earlier backups of this host need its former key, which is now in {}", aside.display());
        }
        return Ok(ExitCode::SUCCESS);
    }
    println!("{}", host.create_key()?.expose());
    crate::output::write(std::io::Write::flush);
    if !crate::output::closed() {
        host.mark_key_shown()?;
        if !args.local {
            eprintln!("This host is in no mesh, so this is its own key. The backups of a mesh need that mesh's key.");
        }
        eprintln!("Keep this key on another machine, such as in a password manager. Nobody can restore without it.");
    }
    Ok(ExitCode::SUCCESS)
}

fn warn(problem: &Problem) {
    eprintln!("WARNING: {}; {}", text::words::printable(&problem.cause), problem.remedy);
}

/// Prints a warning for each problem with the backups of this host.
pub(crate) fn warn_of_problems(engine: &Engine) {
    Host::new(engine).report().problems.iter().for_each(warn);
}

/// Returns the state of this host's backups for `doctor`.
pub(crate) fn checks(engine: &Engine) -> Vec<Check> {
    let report = Host::new(engine).report();
    let sound = report.sound.into_iter().map(|what| Check { ok: true, what, hint: None });
    let problem =
        |Problem { cause, remedy }| Check { ok: false, what: text::words::printable(&cause), hint: Some(remedy) };
    sound.chain(report.problems.into_iter().map(problem)).collect()
}
