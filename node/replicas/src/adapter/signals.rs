//! Finds out whether the program in a container is prepared for a signal.

use ::engine::Container;
use rustix::process::Signal;
use std::fs::read;
use std::time::Duration;

/// A container of this age gets a signal in any case. Its program may rely on the default action.
const STARTED_WITHIN: Duration = Duration::from_secs(300);
/// Maximum number of processes that are examined. A container can have any number.
const PROCESSES_MAX: usize = 64;

/// The way in which a process takes a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reception {
    Handler,
    /// The process reads the signal itself. An init process does so to pass it on.
    Awaited,
    Default,
}

/// Returns false if `signal` could still get lost, or end the program. `pids` are the container's
/// processes.
pub(super) fn is_expected(container: &Container, pids: &[i32], signal: i32) -> bool {
    let first = container.state.process;
    // A tick has 10 ms.
    let age = kernel::time::since_boot().saturating_sub(Duration::from_millis(first.start.saturating_mul(10)));
    if age >= STARTED_WITHIN || [Signal::KILL, Signal::STOP].iter().any(|fixed| fixed.as_raw() == signal) {
        return true;
    }
    let mut others = pids.iter().filter(|pid| **pid != first.pid).take(PROCESSES_MAX);
    let is_prepared = |pid: &i32| reception(*pid, signal) != Reception::Default;
    match reception(first.pid, signal) {
        _ if container.record.config.init => others.any(is_prepared),
        Reception::Handler => true,
        Reception::Awaited => pids.len() <= 1 || others.any(is_prepared),
        Reception::Default => false,
    }
}

fn reception(pid: i32, signal: i32) -> Reception {
    let text =
        |name: &str| String::from_utf8_lossy(&read(format!("/proc/{pid}/{name}")).unwrap_or_default()).into_owned();
    let status = text("status");
    let is_in = |field: &str| {
        let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok());
        (1..=64).contains(&signal) && mask.is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1)
    };
    if is_in("SigCgt:") {
        return Reception::Handler;
    }
    // The kernel unblocks the awaited signals during `sigtimedwait`.
    if is_in("SigBlk:") || text("wchan").contains("sigtimedwait") { Reception::Awaited } else { Reception::Default }
}
