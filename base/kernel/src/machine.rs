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

/// Returns the bytes of memory that this process can use: those of the host, or the lowest limit
/// of its cgroup and the cgroups above it. See `cgroups(7)`.
pub fn usable_memory_bytes() -> u64 {
    let membership = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    memory_limit(Path::new("/sys/fs/cgroup"), &membership).unwrap_or(u64::MAX).min(memory_bytes())
}

/// `membership` is the text of `/proc/PID/cgroup`. A container may see only its own cgroup,
/// directly at `mount`, so missing directories are skipped.
fn memory_limit(mount: &Path, membership: &str) -> Option<u64> {
    let of_hierarchy = |line: &str| {
        let (controllers, cgroup) = line.split_once(':')?.1.split_once(":/")?;
        let file = if controllers.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
        let paths = Path::new(cgroup).ancestors().map(|cgroup| mount.join(controllers).join(cgroup).join(file));
        paths.filter_map(|path| std::fs::read_to_string(path).ok()?.trim().parse::<u64>().ok()).min()
    };
    membership.lines().filter_map(of_hierarchy).min()
}

/// Returns the bytes of the line of `/proc/meminfo` that starts with `label`, or else 0.
pub fn meminfo_bytes(meminfo: &str, label: &str) -> u64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(label)).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap_or(0).saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_a_process_counts() {
        let mount = tempfile::tempdir().unwrap();
        let limits = [("a/memory.max", "7\n"), ("a/b/memory.max", "max\n"), ("memory/memory.limit_in_bytes", "5\n")];
        for (file, limit) in limits {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, limit).unwrap();
        }
        assert_eq!(memory_limit(mount.path(), "0::/a/b\n"), Some(7));
        assert_eq!(memory_limit(mount.path(), "4:memory:/hidden\n1:cpu:/a\n0::/\n"), Some(5));
        assert_eq!(memory_limit(mount.path(), "0::/other\n"), None);
    }
}
