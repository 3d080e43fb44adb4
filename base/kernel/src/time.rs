//! The local time zone and the state of the system clock.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

/// Converts a local date and time to a Unix timestamp, using `mktime(3)` and the system's time
/// zone. `shown` is the local date and time, encoded as seconds since the epoch as if it were UTC.
pub fn local_to_utc(shown: i64) -> i64 {
    let seconds: libc::time_t = shown;
    // SAFETY: a zeroed `tm` is valid, and both calls receive pointers to live local variables.
    let answer = unsafe {
        let mut tm: libc::tm = std::mem::zeroed();
        if libc::gmtime_r(&raw const seconds, &raw mut tm).is_null() {
            return shown;
        }
        // Let `mktime` determine whether daylight saving time applies.
        tm.tm_isdst = -1;
        libc::mktime(&raw mut tm)
    };
    if answer == -1 { shown } else { answer }
}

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
