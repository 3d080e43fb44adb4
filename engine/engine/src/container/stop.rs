//! The signal that stops a container, and the time until SIGKILL.

use super::Container;
use crate::error::EngineError;

/// Default time between the stop signal and SIGKILL in seconds, as in docker.
pub const STOP_TIMEOUT_S: u64 = 10;

const SIGTERM: i32 = 15;

/// Signal names in order of their Linux numbers, starting at 1. Valid on all supported
/// architectures.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];

/// Returns how many milliseconds to wait between the stop signal and SIGKILL, or `None` to wait
/// forever. Uses `timeout_s` (the `-t` option) if given, otherwise the container's own stop
/// timeout, otherwise the default.
pub(crate) fn timeout_ms(container: &Container, timeout_s: Option<i64>) -> Result<Option<u64>, EngineError> {
    match timeout_s {
        Some(-1) => Ok(None),
        Some(seconds) => u64::try_from(seconds).map(|seconds| Some(seconds.saturating_mul(1000))).map_err(|_| {
            EngineError::Invalid(format!("-t {seconds}: expected a number of seconds, or -1 to wait forever"))
        }),
        None => match container.record.config.stop_grace_ms {
            Some(container::FOREVER) => Ok(None),
            grace => Ok(Some(grace.unwrap_or(STOP_TIMEOUT_S * 1000))),
        },
    }
}

/// Parses a signal such as `TERM`, `SIGTERM`, `15` or `RTMIN+3`.
pub fn signal(text: &str) -> Result<i32, EngineError> {
    let refuse = || EngineError::Invalid(format!("invalid signal: {text}"));
    if let Ok(number) = text.parse::<i32>() {
        return if (1..=64).contains(&number) { Ok(number) } else { Err(refuse()) };
    }
    let upper = text.to_ascii_uppercase();
    let bare = upper.strip_prefix("SIG").unwrap_or(&upper);
    for (base, number) in [("RTMIN", 34), ("RTMAX", 64)] {
        if let Some(rest) = bare.strip_prefix(base) {
            let offset: i32 = if rest.is_empty() { 0 } else { rest.parse().map_err(|_| refuse())? };
            return offset.checked_add(number).filter(|number| (34..=64).contains(number)).ok_or_else(refuse);
        }
    }
    let alias = match bare {
        "CLD" => "CHLD",
        "POLL" => "IO",
        "IOT" => "ABRT",
        other => other,
    };
    let at = SIGNALS.iter().position(|name| *name == alias).ok_or_else(refuse)?;
    i32::try_from(at + 1).map_err(|_| refuse())
}

/// Returns the stop signal set by the user, or else by the image, or else SIGTERM.
pub(crate) fn stop_signal(container: &Container) -> Result<i32, EngineError> {
    let text = [&container.record.config.stop_signal, &container.record.defaults.stop_signal]
        .into_iter()
        .find(|text| !text.is_empty());
    text.map_or(Ok(SIGTERM), |text| signal(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_read_in_every_spelling() {
        for (text, number) in [("9", 9), ("KILL", 9), ("sigterm", 15), ("RTMIN+3", 37), ("SIGRTMAX", 64), ("WINCH", 28)]
        {
            assert_eq!(signal(text).unwrap(), number, "{text}");
        }
        for bad in ["0", "65", "SIGFOO", "", "RTMIN+99", "-1"] {
            assert!(signal(bad).is_err(), "{bad}");
        }
    }
}
