//! Detects which instruction sets the processor can run.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::path::Path;

/// Returns true if the CPU and kernel can run the 32-bit variant of the host's architecture.
pub fn runs_32_bit() -> bool {
    match std::env::consts::ARCH {
        // On x86-64, the `abi.vsyscall32` sysctl exists only if the kernel supports 32-bit
        // programs.
        "x86_64" => Path::new("/proc/sys/abi/vsyscall32").exists(),
        "aarch64" => {
            const QUERY: libc::c_ulong = 0xffff_ffff;
            const LINUX32: libc::c_ulong = 0x0008;
            // SAFETY: personality(2) takes only an integer and affects only this thread. The block
            // tests for 32-bit support by switching to the 32-bit personality, and then restores
            // the original one.
            unsafe {
                let before = libc::personality(QUERY);
                let is_able = libc::personality(LINUX32) >= 0;
                libc::personality(libc::c_ulong::from(before.unsigned_abs()));
                is_able
            }
        }
        _ => false,
    }
}
