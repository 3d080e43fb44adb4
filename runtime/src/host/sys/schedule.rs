//! CPU, I/O and memory placement: sched_setattr(2), ioprio_set(2), sched_setaffinity(2),
//! set_mempolicy(2).

use super::check;
use crate::plan::schedule::Attr;

/// Sets the CPU scheduling of this process.
pub fn set_attr(mut attr: Attr) -> nix::Result<()> {
    attr.size = 48;
    // SAFETY: `attr` outlives the call, and the kernel reads no more of it than its `size` field
    // states.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) }).map(drop)
}

/// Sets the I/O class (1 to 3) and priority of this process.
pub fn set_io_priority(class: u32, priority: u32) -> nix::Result<()> {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    const IOPRIO_CLASS_SHIFT: u32 = 13;
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, class << IOPRIO_CLASS_SHIFT | priority) })
        .map(drop)
}

/// Restricts this process to the CPUs in the bit mask.
pub fn set_affinity(mask: &[u64]) -> nix::Result<()> {
    // SAFETY: the pointer is valid for the given length.
    check(unsafe { libc::syscall(libc::SYS_sched_setaffinity, 0, size_of_val(mask), mask.as_ptr()) }).map(drop)
}

/// Lets this process run on every CPU of its cpuset, whatever its parent was restricted to.
pub fn reset_affinity() {
    // Request all CPUs. The kernel reduces the mask to the CPUs that the cgroup's cpuset allows.
    // Ignore errors, because the process can still run with its inherited affinity.
    let _ = set_affinity(&[u64::MAX; 128]);
}

/// Returns this process's CPU affinity as a bit mask of up to 8,192 CPUs.
pub fn affinity() -> nix::Result<Vec<u64>> {
    let mut mask = vec![0u64; 128];
    // SAFETY: the pointer is valid for the given length.
    let length =
        check(unsafe { libc::syscall(libc::SYS_sched_getaffinity, 0, size_of_val(&mask[..]), mask.as_mut_ptr()) })?;
    mask.truncate(usize::try_from(length).unwrap_or(0).div_ceil(size_of::<u64>()));
    Ok(mask)
}

/// Sets this process's NUMA policy. `mode` includes the flags, and `mask` has one bit per node.
pub fn set_memory_policy(mode: i32, mask: &[u64]) -> nix::Result<()> {
    let bits = mask.len() * u64::BITS as usize;
    let pointer = if mask.is_empty() { std::ptr::null() } else { mask.as_ptr() };
    // set_mempolicy(2) reads only `maxnode - 1` bits of the mask, so pass the number of bits plus
    // one.
    let bits = if mask.is_empty() { 0 } else { bits + 1 };
    // SAFETY: the kernel reads exactly the bits in `mask`. An empty mask is passed as NULL with
    // length 0.
    check(unsafe { libc::syscall(libc::SYS_set_mempolicy, mode, pointer, bits) }).map(drop)
}
