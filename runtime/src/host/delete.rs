//! Deletes a container and releases its resources on the host.

use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use oci::ContainerId;
use oci::spec::Status;

use super::cgroup::Cgroup;
use super::state::{self, Directory, Record, Root, state_of};
use super::sys::clone::{pidfd_open, pidfd_send_signal};
use super::{hooks, state::is_alive};
use crate::error::{During, Error, Result};

/// Time to wait for a process to exit after SIGKILL. Only a process stuck in uninterruptible sleep
/// should reach this timeout.
const EXIT_TIMEOUT_MS: u16 = 10_000;

/// Deletes a container and returns the errors of failed poststop hooks.
///
/// With `force`, a running container is killed and a missing one is not an error. A command that
/// hangs while it holds the lock delays the deletion by a few seconds, and fails if it continues.
pub fn delete(root: &Root, id: &ContainerId, force: bool) -> Result<Vec<Error>> {
    let opened = if force { root.open_forced(id) } else { root.open(id) };
    let directory = match opened {
        // With `force`, deleting a container that does not exist succeeds. `Error::State` can also
        // mean that another command holds the container's lock, so check that the state directory
        // is really missing (`owner` returns `None`).
        Err(Error::State { .. }) if force && root.owner(id).is_none() => return Ok(Vec::new()),
        opened => opened?,
    };
    let record = match directory.record() {
        // `state.json` is missing if `create` crashed early. With `force`, continue with an empty
        // record so that the directory is still removed.
        Err(_) if force => Record { id: id.to_string(), ..Record::default() },
        record => record?,
    };
    match state::status(root, &record) {
        Status::Stopped | Status::Created | Status::Creating => {}
        status if !force => {
            let reason = format!("cannot delete container {id} that is not stopped: {}", status.as_str());
            return Err(Error::state(reason));
        }
        _ => {}
    }
    destroy(directory, &record)
}

/// Kills the container's remaining processes, removes its cgroup and state, and runs the poststop
/// hooks.
pub fn destroy(directory: Directory, record: &Record) -> Result<Vec<Error>> {
    tear_down(directory, record, true)
}

/// Removes a container whose creation failed. If its cgroup existed beforehand, the processes in
/// that cgroup are not killed, because they may not belong to this container.
pub(super) fn roll_back(directory: Directory, record: &Record) -> Result<Vec<Error>> {
    let ours = record.cgroup.as_ref().is_some_and(|state| Cgroup::open(state).is_ok_and(|cgroup| cgroup.is_ours()));
    tear_down(directory, record, ours)
}

/// Removes the container. `owns_processes` means that all processes in the cgroup belong to it and
/// may be killed.
fn tear_down(directory: Directory, record: &Record, owns_processes: bool) -> Result<Vec<Error>> {
    if directory.is_replaced() {
        // The cgroup's path now belongs to the new container.
        return Ok(Vec::new());
    }
    let cgroup = record.cgroup.as_ref().map(Cgroup::open).transpose()?;
    if is_alive(record) {
        // Before waiting for the init process to exit, kill the whole cgroup in the two cases where
        // SIGKILL to init alone may not be enough:
        // - The cgroup is frozen. On cgroup v1, init cannot exit until `kill_all` thaws it.
        // - The container has no pid namespace of its own. Its other processes then outlive init,
        //   and one of them could use ptrace to keep init from exiting.
        let all_first = |cgroup: &&Cgroup| {
            owns_processes && cgroup.exists() && (!record.own_pids || cgroup.is_frozen().unwrap_or(false))
        };
        if let Some(cgroup) = cgroup.as_ref().filter(all_first) {
            cgroup.kill_all()?;
        }
        kill_and_wait(record)?;
    }
    if let Some(cgroup) = &cgroup {
        // Without a private pid namespace, processes can outlive init, so kill them. Skip this if
        // no init pid was recorded: the container never ran, so any process in the cgroup belongs
        // to someone else.
        if owns_processes && !record.own_pids && record.pid != 0 && cgroup.exists() {
            cgroup.kill_all()?;
        }
        cgroup.delete()?;
    }
    if let Some(class) = &record.rdt {
        class.delete()?;
    }
    let spec = record.poststop.then(|| directory.config());
    directory.remove()?;
    Ok(match spec {
        None => Vec::new(),
        Some(Err(error)) => vec![error],
        Some(Ok(spec)) => {
            hooks::run_all("poststop", &spec.hooks.unwrap_or_default().poststop, &state_of(record, Status::Stopped))
        }
    })
}

/// Kills the init process and waits on its pidfd until it exits.
fn kill_and_wait(record: &Record) -> Result<()> {
    let operation = || format!("kill process {}", record.pid);
    let pidfd = match pidfd_open(record.pid) {
        Err(nix::Error::ESRCH) => return Ok(()),
        opened => opened.during(operation)?,
    };
    // Check that init is still alive now that the pidfd is open. If init exited just before the
    // open and its pid was reused, the pidfd refers to an unrelated process.
    if !is_alive(record) {
        return Ok(());
    }
    match pidfd_send_signal(pidfd.as_fd(), libc::SIGKILL) {
        Ok(()) | Err(nix::Error::ESRCH) => {}
        Err(errno) => return Err(errno).during(operation),
    }
    loop {
        match poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], PollTimeout::from(EXIT_TIMEOUT_MS)) {
            Err(nix::Error::EINTR) => {}
            Ok(0) => return Err(Error::state(format!("process {} did not exit after SIGKILL", record.pid))),
            answer => return answer.map(drop).during(operation),
        }
    }
}
