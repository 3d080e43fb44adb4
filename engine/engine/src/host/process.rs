//! Adjusts the OOM score of this process, and finds the shares of its memory.

use kernel::memory::{MemoryShare, SHARE_VARIABLE};
use std::fs;

/// The `oom_score_adj` of monitor processes, so that the OOM killer picks them last. It is not
/// -1000, because the kernel must still be able to kill a monitor that leaks memory.
pub const MONITOR_OOM_SCORE: i32 = -999;
/// The `oom_score_adj` of the shoal daemon that runs on each cluster node. dockerd uses the same
/// value.
pub const NODE_OOM_SCORE: i32 = -500;
/// The node's limit on open files, as in its systemd unit. The slots of one project, such as those
/// for exports of deep trees, can take more than the 1,024 of a shell.
pub const NODE_OPEN_FILES: u64 = 65_536;
/// See `proc_pid_oom_score_adj(5)`.
const OOM_SCORE: &str = "/proc/self/oom_score_adj";

/// Lowers this process's `oom_score_adj` to `score` if permitted. Child processes inherit the
/// value.
pub fn protect_from_oom(score: i32) {
    // Try the requested score first and then 0, and stop at the first that can be written. A
    // negative score usually needs CAP_SYS_RESOURCE. The score is never raised.
    let own = own_oom_score();
    let _ = [score, 0].iter().find(|score| own > **score && fs::write(OOM_SCORE, score.to_string()).is_ok());
}

/// Returns an unused part of the memory that work on the files of `owner` may take. `run` is the
/// run directory.
pub fn memory_share(run: &std::path::Path, owner: &str) -> std::io::Result<MemoryShare> {
    /// One owner gets one of this many parts of the memory that this process can use.
    const PARTS: u64 = 8;
    let bytes = match std::env::var(SHARE_VARIABLE).ok().filter(|text| !text.is_empty()) {
        Some(text) => text::quantity::parse_bytes(&text).map_err(|_| {
            std::io::Error::other(format!("{SHARE_VARIABLE} is {text:?}, but must be a size such as 2g"))
        })?,
        None => kernel::machine::usable_memory_bytes() / PARTS,
    };
    Ok(MemoryShare::new(run.join("memory-shares.lock"), owner, bytes.try_into().unwrap_or(usize::MAX)))
}

/// Returns the default `oom_score_adj` for containers, which is 0 as in docker. Returns `None` if
/// this process has a higher score and may not lower it; the container then inherits that score.
pub fn default_oom_score() -> Option<i32> {
    let own = own_oom_score();
    if own > 0 {
        fs::write(OOM_SCORE, "0").ok()?;
        // The write above only tested whether we may lower the score. Restore the original value;
        // raising the score needs no privilege.
        fs::write(OOM_SCORE, own.to_string()).ok();
    }
    Some(0)
}

fn own_oom_score() -> i32 {
    fs::read_to_string(OOM_SCORE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
