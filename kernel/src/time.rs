//! The local time zone.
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
