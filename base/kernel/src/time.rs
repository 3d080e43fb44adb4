//! The system clock and its state.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

/// Returns the state of the kernel's clock discipline, and whether the clock is synchronised. See
/// `adjtimex(2)`.
///
/// # Errors
/// Fails if a seccomp filter forbids the system call.
pub fn clock_discipline() -> std::io::Result<(libc::timex, bool)> {
    // SAFETY: `timex` holds only integers, so zero is a valid value. The pointer is valid for the
    // call, and with `modes` zero the kernel changes no clock.
    let (values, state) = unsafe {
        let mut values: libc::timex = std::mem::zeroed();
        let state = libc::adjtimex(&raw mut values);
        (values, state)
    };
    if state < 0 { Err(std::io::Error::last_os_error()) } else { Ok((values, state != libc::TIME_ERROR)) }
}

/// Returns the system time in nanoseconds since the Unix epoch.
pub fn now() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the system time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    now() / 1_000_000
}

/// Returns the time since the host booted, including time in suspension (`CLOCK_BOOTTIME`).
pub fn since_boot() -> std::time::Duration {
    // SAFETY: `timespec` holds only integers, so zero is a valid value. The pointer is valid for
    // the call, which cannot fail for this clock.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time);
        time
    };
    nix::sys::time::TimeSpec::from(time).into()
}
