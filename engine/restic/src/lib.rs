//! Reads and writes repositories in restic's format. This is the code of `shoal-backup`.
//!
//! `rustic_core` chunks, packs, indexes and prunes. It takes no locks, and it logs some errors and
//! goes on, so this crate adds restic's locks and checks each snapshot before it becomes visible.

mod backend;
mod cipher;
mod copy;
mod job;
mod lock;
mod node;
mod repository;
mod restore;
mod retention;
mod reuse;
mod s3;
mod save;
mod snapshots;
mod source;
#[cfg(test)]
mod tests;
mod twins;
mod unpack;
mod verify;

use backup::{Action, Cancel, Error, ErrorKind, Event, Message, Outcome, Request, VERSION};
use job::Job;
use repository::Repository;
use std::io::{Read, Write};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Maximum size of a request. The ids of 100,000 snapshots fit.
const REQUEST_BYTES_MAX: u64 = 8 << 20;
/// The interval of progress events.
const TICK: Duration = Duration::from_millis(250);
/// After a failure, the work has this long to clean up. A volume's file system may hang.
const GRACE: Duration = Duration::from_secs(15);

/// Runs the request on standard input, and writes messages to standard output. Returns true on
/// success. The process must exit afterwards, because threads may be stuck on a silent target.
pub fn serve() -> bool {
    let result = read_request().and_then(run_as_process);
    let is_done = result.is_ok();
    print(&result.map_or_else(Message::Failed, |outcome| Message::Done(Box::new(outcome))));
    is_done
}

fn print(message: &Message) {
    // The caller may be gone. Its death also sends SIGTERM.
    let _ = serde_json::to_string(message).map(|line| writeln!(std::io::stdout(), "{line}"));
}

fn read_request() -> Result<Request, Error> {
    let invalid = |error: serde_json::Error| Error::new(ErrorKind::Invalid, format!("invalid request: {error}"));
    let request: serde_json::Value =
        serde_json::from_reader(std::io::stdin().take(REQUEST_BYTES_MAX)).map_err(invalid)?;
    if request["version"] != VERSION {
        let message = format!("shoal-backup takes only requests of version {VERSION}: restart shoal after an upgrade");
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    serde_json::from_value(request).map_err(invalid)
}

/// Runs a request in this process, for a simulator that can start no other. Its threads may outlast
/// the call.
pub fn run(
    request: Request,
    cancel: &Cancel,
    on_event: impl Fn(Event) + Send + Sync + 'static,
) -> Result<Outcome, Error> {
    supervise(request, &Job::new(on_event), || cancel.is_cancelled())
}

fn run_as_process(request: Request) -> Result<Outcome, Error> {
    let (_handlers, signals) =
        kernel::process::Interrupts::catch().map_err(|error| Error::failed("catch signals", &error))?;
    let job = Job::new(|event| print(&Message::Event(event)));
    let panicked = job.clone();
    std::panic::set_hook(Box::new(move |panic| {
        panicked.fail(Error::new(ErrorKind::Other, format!("shoal-backup {panic}")));
    }));
    supervise(request, &job, || kernel::poll::readable(signals, Some(Duration::ZERO)))
}

fn supervise(request: Request, job: &Arc<Job>, is_cancelled: impl Fn() -> bool) -> Result<Outcome, Error> {
    let worker = job.clone();
    let (sender, finished) = mpsc::sync_channel(1);
    std::thread::spawn(move || drop(sender.send(execute(&request, &worker))));
    let mut healthy_at = Instant::now();
    loop {
        match finished.recv_timeout(TICK) {
            Ok(result) => return result,
            Err(mpsc::RecvTimeoutError::Timeout) => job.report(),
            Err(mpsc::RecvTimeoutError::Disconnected) => job.check()?,
        }
        // Staged reflinks take space whenever a container overwrites their blocks.
        let _ = job.check_space(0);
        if is_cancelled() {
            job.fail(Error::new(ErrorKind::Cancelled, "the request was cancelled"));
        }
        match job.check() {
            Err(error) if !job.is_in_hooks() && healthy_at.elapsed() > GRACE => return Err(error),
            Err(_) if !job.is_in_hooks() => {}
            _ => healthy_at = Instant::now(),
        }
    }
}

fn execute(request: &Request, job: &Arc<Job>) -> Result<Outcome, Error> {
    let (verb, may_create) = match request.action {
        Action::BackUp { .. } | Action::BackUpMesh { .. } => ("back up to", true),
        Action::Copy { .. } => ("copy snapshots to", true),
        Action::AddKeys { .. } => ("add a key to", false),
        Action::List { .. } => ("list the snapshots in", false),
        Action::Restore { .. } | Action::RestoreMesh { .. } => ("restore from", false),
        Action::Forget { .. } => ("remove old snapshots from", false),
        Action::Remove { .. } => ("remove snapshots from", false),
        Action::Verify { .. } => ("verify", false),
    };
    Repository::open(request, job, may_create).and_then(|repository| act(&repository, request)).map_err(|error| {
        // The first failure is the cause, and `rustic_core` may have reported a consequence.
        let Error { kind, message } = job.check().err().unwrap_or(error);
        let hint = if kind == ErrorKind::Full { "; free space there, or keep fewer snapshots" } else { "" };
        Error::new(kind, format!("failed to {verb} {}: {message}{hint}", request.target))
    })
}

fn act(repository: &Repository, request: &Request) -> Result<Outcome, Error> {
    Ok(match &request.action {
        Action::BackUp { roots, volumes, owner, before, after } => {
            let hooks = save::Hooks { before: before.as_ref(), after: after.as_ref() };
            Outcome::Saved(save::volumes(repository, request, &roots.into(), volumes, owner.clone(), hooks)?)
        }
        Action::BackUpMesh { folder, parent } => {
            Outcome::Saved(save::mesh(repository, request, folder, parent.as_deref())?)
        }
        Action::Copy { from, keys, ids } => Outcome::Copied(copy::copy(repository, request, from, keys, ids)?),
        Action::AddKeys { keys } => repository.add_keys(keys).map(|()| Outcome::KeysAdded)?,
        Action::List { filter } => {
            Outcome::Snapshots(snapshots::list_and_warn(repository, filter)?.into_iter().map(|it| it.info).collect())
        }
        Action::Restore { roots, snapshot, volume, name, labels, replace } => {
            let destination = restore::Destination { name, labels: labels.as_ref(), replace: *replace };
            Outcome::Restored(restore::volume(repository, snapshot.as_deref(), volume, &roots.into(), destination)?)
        }
        Action::RestoreMesh { snapshot, folder, is_shallow } => {
            Outcome::Restored(restore::mesh(repository, snapshot.as_deref(), folder, *is_shallow)?)
        }
        Action::Forget { filter, keep, prune } => {
            Outcome::Forgotten(retention::forget(repository, filter, *keep, *prune)?)
        }
        Action::Remove { ids } => Outcome::Forgotten(retention::remove(repository, ids)?),
        Action::Verify { round, parts } => Outcome::Verified(verify::verify(repository, &request.key, *round, *parts)?),
    })
}
