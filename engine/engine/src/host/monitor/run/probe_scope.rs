//! Tracks a health probe's processes so that all of its descendants can be killed.
//!
//! A probe normally runs in its own cgroup below the container's. A rootless container may be
//! unable to create one. The probe is then given a unique `RLIMIT_LOCKS` value instead, and its
//! descendants are recognised by having inherited that value.

use crate::host::cgroup;
use crate::monitor::probe::{GROUP, PLAIN_V1, home, mark, marked};
use kernel::file::{self, FileError, Unsynced};
use kernel::process::ProcessId;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The file passed to the runtime's `exec --process` for a health probe that has no cgroup of its
/// own. It sets the unique `RLIMIT_LOCKS` value that identifies the probe's processes.
const DOCUMENT: &str = "probe.json";
/// The name under which `/proc/PID/limits` lists `RLIMIT_LOCKS`, the limit used to tag a health
/// probe's processes.
const MARK_LINE: &str = "Max file locks";
/// Maximum number of times that `kill_all` lists the processes to kill. It repeats the listing to
/// catch newly forked children.
const ROUNDS_MAX: usize = 32;

/// The mechanism that identifies a probe's processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeScope {
    /// The processes in a dedicated cgroup.
    Group {
        folder: PathBuf,
        /// The cgroup v1 controller in whose hierarchy the probe's cgroup was created, or `None` on
        /// cgroup v2.
        controller: Option<&'static str>,
    },
    /// The processes whose `RLIMIT_LOCKS` has this value. The value is only a tag that child
    /// processes inherit.
    Marked(u64),
}

impl ProbeScope {
    /// Creates a cgroup for a health probe. If that fails, chooses a unique `RLIMIT_LOCKS` value to
    /// tag the probe's processes with instead. `first` is the container's init process.
    pub(super) fn make(id: &str, first: ProcessId) -> Self {
        Self::group(id, first).unwrap_or_else(|| Self::Marked(mark(id, limit_of("self"))))
    }

    fn group(id: &str, first: ProcessId) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{}/cgroup", first.pid)).ok()?;
        let (controller, own) = home(&text, id, |controller| cgroup::hierarchy(controller).is_some())?;
        // `controller` is `None` on cgroup v2. Pass an arbitrary controller name then, because all
        // controllers share one hierarchy.
        let folder = cgroup::folder(controller.unwrap_or(PLAIN_V1[0]), &own).join(GROUP);
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return None,
            _ => {}
        }
        let made = Self::Group { folder, controller };
        // On cgroup v2, use the new cgroup only if its `cgroup.type` is `domain`. If the container
        // has made its own cgroup threaded, child cgroups get another type and processes cannot be
        // moved into them.
        let is_usable = match &made {
            Self::Group { folder, controller: None } => {
                fs::read_to_string(folder.join("cgroup.type")).is_ok_and(|kind| kind.trim() == "domain")
            }
            _ => true,
        };
        if is_usable {
            return Some(made);
        }
        made.end();
        None
    }

    /// Returns the arguments of the runtime's `exec` for a probe of this container.
    pub(super) fn arguments(&self, id: &str, argv: &[String]) -> Result<Vec<String>, FileError> {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        Ok(match self {
            Self::Group { controller, .. } => {
                let place = controller.map_or_else(|| GROUP.to_owned(), |controller| format!("{controller}:{GROUP}"));
                [&words(&["--cgroup", &place, id]), argv].concat()
            }
            Self::Marked(mark) => {
                let config: serde_json::Value = file::load(Path::new("config.json"))?;
                file::save_unsynced(Path::new(DOCUMENT), &marked(config, argv, *mark), Unsynced::UntilReboot)?;
                words(&["--process", DOCUMENT, id])
            }
        })
    }

    /// Kills the probe's processes and removes its cgroup. Returns false if the caller must retry
    /// later.
    pub(super) fn end(&self) -> bool {
        match self {
            Self::Group { folder, .. } => {
                if remove(folder) {
                    return true;
                }
                // Kill the processes one by one if `cgroup.kill` is unavailable. It requires cgroup
                // v2 and Linux 5.14.
                if fs::write(folder.join("cgroup.kill"), "1").is_err() {
                    kill_all(|| cgroup::processes_in(folder));
                }
                remove(folder)
            }
            Self::Marked(mark) => kill_all(|| marked_with(*mark)),
        }
    }
}

/// Returns the hard `RLIMIT_LOCKS` of a process, or `None` if it is unlimited or the process does
/// not exist.
fn limit_of(process: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/limits")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(MARK_LINE))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// Lists the processes whose hard `RLIMIT_LOCKS` equals `mark`. Descendants of a health probe keep
/// this value even if they call `setsid` or clear their environment.
fn marked_with(mark: u64) -> Vec<i32> {
    let names =
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let found = names.filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()) && limit_of(name) == Some(mark));
    found.filter_map(|name| name.parse().ok()).collect()
}

/// Kills all listed processes. Sends SIGSTOP to all of them first so that none escapes by forking.
/// Returns true if there were none.
fn kill_all(list: impl Fn() -> Vec<i32>) -> bool {
    let mut known = BTreeSet::new();
    for _ in 0..ROUNDS_MAX {
        let found = list().into_iter().filter(|pid| *pid > 0).filter_map(ProcessId::of);
        let new: Vec<ProcessId> = found.filter(|process| !known.contains(&(process.pid, process.start))).collect();
        if new.is_empty() {
            break;
        }
        for process in new {
            // Suspend the process so that it cannot fork any more. Ignore errors, because it may
            // have just exited.
            process.signal(libc::SIGSTOP).ok();
            known.insert((process.pid, process.start));
        }
    }
    for (pid, start) in &known {
        ProcessId { pid: *pid, start: *start }.signal(libc::SIGKILL).ok();
    }
    known.is_empty()
}

/// Removes a cgroup and its children. Returns true if it is gone, and false while it contains
/// processes.
fn remove(folder: &Path) -> bool {
    if file::absent(fs::remove_dir(folder)).is_ok() {
        return true;
    }
    let below = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let below: Vec<PathBuf> = below.filter(|path| path.is_dir()).collect();
    !below.is_empty() && below.iter().all(|path| remove(path)) && file::absent(fs::remove_dir(folder)).is_ok()
}
