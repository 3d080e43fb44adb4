//! Switches the running process to another mount of its own executable, without `execve`.
//!
//! The program's segments are remapped with mmap(2) and mremap(2), and `/proc/PID/exe` is updated
//! with prctl(2). The kernel rejects that update with `EBUSY` while any part of the old file is
//! still mapped. The caller then falls back to re-executing.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::Ordering;

use nix::errno::Errno;

use super::check;
use super::process::WORDS;

const PAGE: usize = 4096;

/// A file-backed ELF segment in memory.
#[derive(Debug, Clone, Copy)]
struct Part {
    start: usize,
    length: usize,
    offset: usize,
    flags: u32,
}

/// The program's loaded segments and its RELRO address range.
#[derive(Debug)]
struct Parts {
    parts: Vec<Part>,
    read_only: Option<(usize, usize)>,
}

fn parts() -> nix::Result<Parts> {
    // SAFETY: `getauxval` only reads the auxiliary vector.
    let [table, count, size] =
        [libc::AT_PHDR, libc::AT_PHNUM, libc::AT_PHENT].map(|kind| unsafe { libc::getauxval(kind) });
    let [table, count, size] = [table, count, size].map(|number| usize::try_from(number).unwrap_or(0));
    if table == 0 || size != size_of::<libc::Elf64_Phdr>() {
        return Err(Errno::ENOEXEC);
    }
    // SAFETY: the kernel supplied the address and count of the program headers, and the entry size
    // was checked above.
    let headers = unsafe { std::slice::from_raw_parts(table as *const libc::Elf64_Phdr, count) };
    let number = |number: u64| usize::try_from(number).map_err(|_| Errno::EOVERFLOW);
    // Compute the address at which the executable was loaded. The ELF header is at the start of the
    // first segment, and the program header table (`table`) directly follows it.
    let first = headers.iter().find(|one| one.p_type == libc::PT_LOAD && one.p_offset == 0).ok_or(Errno::ENOEXEC)?;
    let base = table.wrapping_sub(size_of::<libc::Elf64_Ehdr>()).wrapping_sub(number(first.p_vaddr)?);
    let mut parts = Vec::with_capacity(count);
    for one in headers.iter().filter(|one| one.p_type == libc::PT_LOAD && one.p_filesz > 0) {
        let from = base.wrapping_add(number(one.p_vaddr)?);
        let start = from & !(PAGE - 1);
        let length = (from - start + number(one.p_filesz)?).next_multiple_of(PAGE);
        parts.push(Part { start, length, offset: number(one.p_offset)? & !(PAGE - 1), flags: one.p_flags });
    }
    let relro = headers.iter().find(|one| one.p_type == libc::PT_GNU_RELRO);
    let read_only = relro.map(|one| -> nix::Result<_> {
        let from = base.wrapping_add(number(one.p_vaddr)?);
        let end = (from + number(one.p_memsz)?) & !(PAGE - 1);
        Ok((from & !(PAGE - 1), end))
    });
    Ok(Parts { parts, read_only: read_only.transpose()? })
}

/// Remaps the program from `file`, which must be the running executable opened through another
/// mount.
///
/// After an error the process keeps working, though some segments may already be remapped.
pub fn continue_from(file: BorrowedFd<'_>) -> nix::Result<()> {
    let Parts { parts, read_only } = parts()?;
    for part in &parts {
        if part.flags & libc::PF_W == 0 {
            let mut protection = 0;
            for (flag, bit) in [(libc::PF_R, libc::PROT_READ), (libc::PF_X, libc::PROT_EXEC)] {
                protection |= if part.flags & flag == 0 { 0 } else { bit };
            }
            // SAFETY: `MAP_FIXED` atomically replaces this segment with the same bytes of the same
            // file, at the same address and with the same protection. The kernel prevents writes to
            // a file that is being executed, so the running code sees no change.
            check(unsafe {
                libc::syscall(
                    libc::SYS_mmap,
                    part.start,
                    part.length,
                    protection,
                    libc::MAP_PRIVATE | libc::MAP_FIXED,
                    file.as_raw_fd(),
                    part.offset,
                )
            })?;
        } else {
            replace_data(part)?;
        }
    }
    if let Some((start, end)) = read_only.filter(|(start, end)| end > start) {
        // SAFETY: this range is the RELRO segment, which is written only during relocation at
        // start-up. Making it read-only therefore cannot cause a fault.
        check(unsafe { libc::syscall(libc::SYS_mprotect, start, end - start, libc::PROT_READ) })?;
    }
    // Point `/proc/self/exe` at `file`. Try PR_SET_MM_MAP first, which needs CAP_SYS_ADMIN or
    // CAP_CHECKPOINT_RESTORE. Fall back to PR_SET_MM_EXE_FILE, which needs CAP_SYS_RESOURCE in the
    // initial user namespace.
    set_layout(file, &parts).or_else(|_| {
        let option = libc::PR_SET_MM_EXE_FILE;
        let fd = file.as_raw_fd();
        // SAFETY: the descriptor is open, and the call takes no pointers.
        check(unsafe { libc::prctl(libc::PR_SET_MM, option, fd as u64, 0u64, 0u64) }.into()).map(drop)
    })
}

/// `struct prctl_mm_map` of the kernel.
#[repr(C)]
#[derive(Debug, Default)]
struct MemoryMap {
    start_code: u64,
    end_code: u64,
    start_data: u64,
    end_data: u64,
    start_brk: u64,
    brk: u64,
    start_stack: u64,
    arg_start: u64,
    arg_end: u64,
    env_start: u64,
    env_end: u64,
    auxv: u64,
    auxv_size: u32,
    exe_fd: u32,
}

/// Points `/proc/self/exe` at `file` with `PR_SET_MM_MAP`. That call also overwrites the kernel's
/// record of the process's memory layout, so this function passes the current addresses.
fn set_layout(file: BorrowedFd<'_>, parts: &[Part]) -> nix::Result<()> {
    let words = WORDS.load(Ordering::Relaxed);
    if words.is_null() {
        return Err(Errno::EINVAL);
    }
    // SAFETY: `words` is the argv of `main`. The kernel places the argv pointers, a null pointer,
    // the envp pointers and another null pointer next to each other, so these reads stay within
    // that array. The strings are also adjacent and are followed by the executable's name.
    let (first, variables) = unsafe {
        let count = (0..).take_while(|at| !(*words.add(*at)).is_null()).count();
        (*words, *words.add(count + 1))
    };
    // SAFETY: `getauxval` only reads the auxiliary vector.
    let name = unsafe { libc::getauxval(libc::AT_EXECFN) };
    // SAFETY: `brk(0)` only returns the current end of the heap.
    let brk = check(unsafe { libc::syscall(libc::SYS_brk, 0) })?;
    let brk = u64::try_from(brk).map_err(|_| Errno::EINVAL)?;
    let variables = if variables.is_null() { name } else { variables as u64 };
    let end = |part: &Part| (part.start + part.length) as u64;
    let code = parts.iter().find(|part| part.flags & libc::PF_X != 0).ok_or(Errno::ENOEXEC)?;
    let data = parts.iter().find(|part| part.flags & libc::PF_W != 0).ok_or(Errno::ENOEXEC)?;
    let map = MemoryMap {
        start_code: code.start as u64,
        end_code: end(code),
        start_data: data.start as u64,
        end_data: end(data),
        // `start_brk` should be the start of the heap, but that address is unknown here, so pass
        // the heap's current end. This is harmless: the kernel only uses `start_brk` to limit how
        // far the heap can shrink, and malloc keeps the memory if it cannot return it.
        start_brk: brk,
        brk,
        start_stack: words as u64,
        arg_start: first as u64,
        arg_end: variables,
        env_start: variables,
        env_end: name,
        exe_fd: u32::try_from(file.as_raw_fd()).map_err(|_| Errno::EBADF)?,
        ..MemoryMap::default()
    };
    let option = libc::PR_SET_MM_MAP;
    // SAFETY: `map` has the kernel's layout and the given size, and outlives the call.
    check(unsafe { libc::prctl(libc::PR_SET_MM, option, &raw const map, size_of::<MemoryMap>(), 0u64) }.into())
        .map(drop)
}

/// Replaces a writable segment with an anonymous copy.
fn replace_data(part: &Part) -> nix::Result<()> {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel picks the address, so no existing mapping is affected.
    let copy = check(unsafe { libc::syscall(libc::SYS_mmap, 0usize, part.length, protection, flags, -1, 0usize) })?;
    let copy = usize::try_from(copy).map_err(|_| Errno::EOVERFLOW)?;
    // SAFETY: both regions are `length` bytes long, readable and writable. The program is
    // single-threaded, so nothing writes to the segment between the copy and `mremap`. `mremap`
    // therefore atomically replaces the pages with identical ones. The one possible write is to
    // `errno`. It happens only if `mremap` fails, and then the old pages stay in place.
    check(unsafe {
        std::ptr::copy_nonoverlapping(part.start as *const u8, copy as *mut u8, part.length);
        libc::syscall(
            libc::SYS_mremap,
            copy,
            part.length,
            part.length,
            libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED,
            part.start,
        )
    })
    .map(drop)
}
