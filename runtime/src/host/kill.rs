//! Sends signals to a container's init process or to all its processes.

use std::os::fd::{AsFd, OwnedFd};

use oci::ContainerId;

use super::cgroup::Cgroup;
use super::state::{self, Record, Root};
use super::sys::clone::{pidfd_open, pidfd_send_signal};
use crate::error::{During, Error, Result};

/// Sends `signal` to the init process of a container.
pub fn kill(root: &Root, id: &ContainerId, signal: i32) -> Result<()> {
    let record = root.record(id)?;
    if let Some(pidfd) = open_init(&record) {
        return send(&record, &pidfd, signal);
    }
    if signal != libc::SIGKILL {
        return Err(gone());
    }
    match left_over(root, &record)? {
        Some(cgroup) => Ok(cgroup.signal_all(signal)?),
        None => Err(gone()),
    }
}

fn gone() -> Error {
    Error::state("container not running")
}

/// Returns the container's cgroup if some of its processes outlived init. This only happens without
/// a private pid namespace.
fn left_over(root: &Root, record: &Record) -> Result<Option<Cgroup>> {
    let Some(state) = record.cgroup.as_ref().filter(|_| !record.own_pids) else { return Ok(None) };
    let cgroup = Cgroup::open(state)?;
    if !cgroup.is_ours() || cgroup.pids(true).is_ok_and(|pids| pids.is_empty()) {
        return Ok(None);
    }
    // Return `None` if another container uses the same cgroup. The other container may have started
    // after our init process exited, so the processes in the cgroup may belong to it and must not
    // be killed.
    let shares =
        |other: &Record| other.id != record.id && other.cgroup.as_ref().is_some_and(|theirs| theirs.overlaps(state));
    let is_shared = root.ids()?.iter().filter_map(|id| root.record(id).ok()).any(|other| shares(&other));
    Ok((!is_shared).then_some(cgroup))
}

/// Sends `signal` to the init process. SIGKILL also kills the container's other processes.
pub(super) fn signal_first(record: &Record, signal: i32) -> Result<()> {
    send(record, &open_init(record).ok_or_else(gone)?, signal)
}

/// Opens a pidfd for the init process, if it is alive. The check comes second, because the pid may
/// have been reused before the pidfd was opened.
pub(super) fn open_init(record: &Record) -> Option<OwnedFd> {
    pidfd_open(record.pid).ok().filter(|_| state::is_alive(record))
}

fn send(record: &Record, pidfd: &OwnedFd, signal: i32) -> Result<()> {
    match pidfd_send_signal(pidfd.as_fd(), signal) {
        Err(nix::Error::ESRCH) => return Err(gone()),
        sent => sent.during(|| format!("send signal {signal} to process {}", record.pid))?,
    }
    if signal == libc::SIGKILL { finish_off(record) } else { Ok(()) }
}

/// Finishes killing a container after init was sent SIGKILL. If the container has no private pid
/// namespace, kills its other processes. Also thaws a frozen cgroup, because on v1 frozen processes
/// cannot exit.
fn finish_off(record: &Record) -> Result<()> {
    let Some(cgroup) = record.cgroup.as_ref().map(Cgroup::open).transpose()? else { return Ok(()) };
    if !record.own_pids {
        cgroup.signal_all(libc::SIGKILL)?;
    } else if cgroup.is_frozen().unwrap_or(false) {
        cgroup.thaw()?;
    }
    Ok(())
}

/// Sends `signal` to all processes of a container, even if its init process has exited.
pub fn kill_all(root: &Root, id: &ContainerId, signal: i32) -> Result<()> {
    let record = root.record(id)?;
    let Some(state) = &record.cgroup else { return kill(root, id, signal) };
    Ok(Cgroup::open(state)?.signal_all(signal)?)
}

/// Parses a signal number or a case-insensitive name with optional `SIG` prefix, such as `9`,
/// `kill` or `RTMIN+1`.
pub fn signal_number(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse::<i32>() {
        return (0..=64).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    // SIGRTMIN is 34 instead of 32, because glibc reserves the first two real-time signals.
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;
    let real_time = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(""), _) => Some(RTMIN),
        (_, Some("")) => Some(RTMAX),
        (Some(offset), _) => {
            offset.strip_prefix('+').and_then(|more| more.parse::<i32>().ok()).map(|more| RTMIN.saturating_add(more))
        }
        (_, Some(offset)) => {
            offset.strip_prefix('-').and_then(|less| less.parse::<i32>().ok()).map(|less| RTMAX.saturating_sub(less))
        }
        _ => None,
    };
    if let Some(number) = real_time {
        return (RTMIN..=RTMAX).contains(&number).then_some(number);
    }
    let alias = match name {
        "CLD" => "CHLD",
        "POLL" => "IO",
        "IOT" => "ABRT",
        name => name,
    };
    format!("SIG{alias}").parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_known_by_number_and_by_name() {
        for (text, number) in [("9", 9), ("KILL", 9), ("SIGKILL", 9), ("sigterm", 15), ("RTMIN+1", 35), ("0", 0)] {
            assert_eq!(signal_number(text), Some(number), "{text}");
        }
        for bad in ["", "SIG", "65", "-1", "NOPE", "RTMIN+99", "RTMIN-1"] {
            assert_eq!(signal_number(bad), None, "{bad}");
        }
    }

    /// The error for a stopped container must keep runc's wording. containerd (`checkKillError`)
    /// searches for that text to recognize that the process has already exited.
    #[test]
    fn a_stopped_container_is_reported_in_runcs_wording() {
        let error = signal_first(&Record::default(), 0).expect_err("the record has no process");
        insta::assert_snapshot!(error.to_string(), @"container not running");
    }

    /// The wording must not change: containerd and podman detect a missing container by searching
    /// the error for "does not exist".
    #[test]
    fn a_missing_container_is_reported_in_runcs_wording() {
        let root = Root::new("/shoal-missing".into());
        let id: ContainerId = "c1".parse().expect("a valid id");
        let error = kill(&root, &id, 0).expect_err("the container is missing");
        insta::assert_snapshot!(error.to_string(), @"container does not exist");
        let error = root.open(&id).expect_err("the container is missing");
        insta::assert_snapshot!(error.to_string(), @"container does not exist");
    }
}
