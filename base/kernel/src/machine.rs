//! Reads the host's name, its memory and the instruction sets that it can run.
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

/// Returns the host name, which is empty if it is unknown.
pub fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Returns the host's total memory in bytes, or 0 if it is unknown.
pub fn memory_bytes() -> u64 {
    meminfo_bytes(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default(), "MemTotal:")
}

/// Returns the bytes of the line of `/proc/meminfo` that starts with `label`, or else 0.
pub fn meminfo_bytes(meminfo: &str, label: &str) -> u64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(label)).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap_or(0).saturating_mul(1024)
}
