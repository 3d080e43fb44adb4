//! Identifies a process by its PID and start time, because a PID alone can be reused.

use serde::{Deserialize, Serialize};

/// A process identity that is safe against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProcessId {
    /// The PID in the host's PID namespace; 0 means none.
    pub pid: i32,
    /// The start time in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub start: u64,
}

/// Returns the process state, field 3 of `/proc/PID/stat`.
pub(crate) fn state(text: &[u8]) -> Option<&[u8]> {
    let after = text.iter().rposition(|&byte| byte == b')')? + 2;
    text.get(after..)?.split(|&byte| byte == b' ').next()
}

/// Parses the start time from `/proc/PID/stat`. Returns `None` if the process has exited.
///
/// Fields are counted from the last `)`, because the name may contain spaces and parentheses. A
/// process shows as a zombie once its main thread exits, but counts as alive while it has other
/// threads (field 20).
pub(crate) fn parse_start(text: &[u8]) -> Option<u64> {
    let after = text.iter().rposition(|&byte| byte == b')')? + 2;
    let mut fields = text.get(after..)?.split(|&byte| byte == b' ');
    let has_ended = matches!(fields.next()?, b"Z" | b"X");
    let mut number = |skipped| std::str::from_utf8(fields.nth(skipped)?).ok()?.parse::<u64>().ok();
    let threads = number(16)?;
    let start = number(1)?;
    (!has_ended || threads > 1).then_some(start)
}

/// Returns true if `/proc/PID/stat` describes a thread that is exiting or has been killed.
pub(crate) fn is_exiting(text: &[u8]) -> bool {
    /// `PF_EXITING` and `PF_SIGNALED` in the flags, which are field 9.
    const EXITING: u64 = 0x404;
    /// SIGKILL in the pending signals, which are field 31.
    const KILLED: u64 = 1 << 8;
    let text = String::from_utf8_lossy(text);
    let field = |number: usize| text.rsplit_once(") ")?.1.split(' ').nth(number - 3)?.parse::<u64>().ok();
    field(9).is_some_and(|flags| flags & EXITING != 0) || field(31).is_some_and(|pending| pending & KILLED != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_time_is_found_behind_any_process_name() {
        let line = b"7 (a) b (c) S 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 10 11";
        assert_eq!(parse_start(line), Some(4242));
        assert_eq!(parse_start(b"7 (x) Z 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 10"), None);
        assert_eq!(parse_start(b"7 (x) Z 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 9 0 4242 10"), Some(4242));
        assert_eq!(parse_start(b"garbage"), None);
        assert_eq!(state(line), Some(&b"S"[..]));
        assert_eq!(state(b"7 (x) T 1"), Some(&b"T"[..]));
    }
}
