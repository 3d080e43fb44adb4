//! Delays the signals that end a process.

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use std::sync::atomic::{AtomicI32, Ordering};

/// The number of the signal that has arrived, or 0.
static PENDING: AtomicI32 = AtomicI32::new(0);

/// Delays SIGINT, SIGTERM and SIGHUP until it is dropped. A repeated signal ends the process at
/// once. Unlike a signal mask, this has no effect on child processes.
#[derive(Debug)]
#[must_use]
pub struct DeferredSignals {
    earlier: Vec<(Signal, SigAction)>,
}

impl DeferredSignals {
    /// Installs the handlers. An ignored signal stays ignored.
    pub fn begin() -> Self {
        let flags = SaFlags::SA_RESTART | SaFlags::SA_RESETHAND;
        let action = SigAction::new(SigHandler::Handler(remember), flags, SigSet::empty());
        let install = |signal| {
            // SAFETY: the handler is async-signal-safe, because it only stores an atomic.
            let earlier = unsafe { sigaction(signal, &action) }.ok()?;
            if matches!(earlier.handler(), SigHandler::SigIgn) {
                // SAFETY: this action has no handler.
                unsafe { sigaction(signal, &earlier) }.ok();
            }
            Some((signal, earlier))
        };
        Self { earlier: [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().filter_map(install).collect() }
    }

    /// Returns true if a signal has arrived.
    pub fn is_pending(&self) -> bool {
        self.earlier.iter().any(|(signal, _)| *signal as i32 == PENDING.load(Ordering::Relaxed))
    }
}

impl Drop for DeferredSignals {
    fn drop(&mut self) {
        for (signal, action) in &self.earlier {
            // SAFETY: the action was installed before, so its handler is as safe as it was then.
            unsafe { sigaction(*signal, action) }.ok();
        }
        Signal::try_from(PENDING.swap(0, Ordering::Relaxed)).and_then(raise).ok();
    }
}

extern "C" fn remember(signal: libc::c_int) {
    PENDING.store(signal, Ordering::Relaxed);
}
