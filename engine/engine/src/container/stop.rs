//! The signal that stops a container, and the time until SIGKILL.

use super::Container;
use crate::error::EngineError;
use container::Signal;

/// Default time between the stop signal and SIGKILL in seconds, as in docker.
pub const STOP_TIMEOUT_S: u64 = 10;

const SIGTERM: i32 = 15;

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
    Ok(text.parse::<Signal>()?.0)
}

/// Returns the stop signal set by the user, or else by the image, or else SIGTERM.
pub(crate) fn stop_signal(container: &Container) -> Result<i32, EngineError> {
    let signal = container.record.stop_signal();
    Ok(if signal.is_empty() { SIGTERM } else { signal.checked()?.0 })
}
