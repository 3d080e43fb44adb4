//! The `shoal` binary; see [`shoal::launcher`].

// Only glibc passes the arguments to the standard library without Rust's start-up code.
#![cfg_attr(all(target_env = "gnu", not(test)), no_main)]

use std::process::ExitCode;

/// The C entry point. It bypasses Rust's start-up code, which parses `/proc/self/maps`.
#[cfg(all(target_env = "gnu", not(test)))]
#[expect(unsafe_code, reason = "libc needs the unmangled symbol; no other `main` exists")]
#[unsafe(no_mangle)]
extern "C" fn main() -> std::ffi::c_int {
    const PANICKED: u8 = 101;
    kernel::process::begin();
    let code = std::panic::catch_unwind(shoal::launcher::main).ok();
    // An `ExitCode` can only be compared, not read.
    let number = (0..=u8::MAX).find(|number| code == Some(ExitCode::from(*number)));
    std::io::Write::flush(&mut std::io::stdout()).ok();
    number.unwrap_or(PANICKED).into()
}

#[cfg(not(all(target_env = "gnu", not(test))))]
fn main() -> ExitCode {
    shoal::launcher::main()
}
