//! A minimal container, used by benchmarks as a lower bound for start time.
//!
//! It creates five namespaces and four mounts, pivots the root, runs the program and returns its
//! exit code. Unlike a real runtime, it does not set up cgroups, capabilities or seccomp.

use std::ffi::CString;
use std::process::ExitCode;

/// Runs `PROGRAM ARGS…` in `ROOTFS`.
pub fn run(args: &[&str]) -> ExitCode {
    let [rootfs, program @ ..] = args else {
        eprintln!("probe: floor ROOTFS PROGRAM ARGS…");
        return ExitCode::from(2);
    };
    let words: Result<Vec<CString>, _> = program.iter().map(|word| CString::new(*word)).collect();
    let (Ok(rootfs), Ok(words)) = (CString::new(*rootfs), words) else { return ExitCode::from(2) };
    if words.is_empty() {
        return ExitCode::from(2);
    }
    let mut argv: Vec<*const libc::c_char> = words.iter().map(|word| word.as_ptr()).collect();
    argv.push(std::ptr::null());
    let flags = libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
    // SAFETY: without a new stack or shared memory, clone(2) behaves like fork(2). Forking is safe
    // because this program is single-threaded.
    let child = unsafe { libc::syscall(libc::SYS_clone, flags | libc::SIGCHLD, 0, 0, 0, 0) };
    match child {
        -1 => {
            eprintln!("probe: floor: {}", std::io::Error::last_os_error());
            ExitCode::FAILURE
        }
        0 => {
            child_side(&rootfs, &argv);
            eprintln!("probe: floor: {}", std::io::Error::last_os_error());
            ExitCode::from(126)
        }
        _ => {
            let mut status = 0;
            // SAFETY: `status` is a local variable that is valid for writes during the call.
            unsafe { libc::waitpid(-1, &raw mut status, 0) };
            ExitCode::from(u8::try_from(libc::WEXITSTATUS(status)).unwrap_or(1))
        }
    }
}

/// Sets up the mounts and executes the program. Returns only if a step fails.
fn child_side(rootfs: &CString, argv: &[*const libc::c_char]) {
    let mount = |source: &std::ffi::CStr, target: &std::ffi::CStr, kind: &std::ffi::CStr, flags: libc::c_ulong| {
        // SAFETY: the three strings are NUL-terminated and outlive the call, and mount(2) accepts a
        // null `data` pointer.
        unsafe { libc::mount(source.as_ptr(), target.as_ptr(), kind.as_ptr(), flags, std::ptr::null()) == 0 }
    };
    let ready = mount(c"none", c"/", c"none", libc::MS_REC | libc::MS_PRIVATE)
        && mount(rootfs, rootfs, c"none", libc::MS_BIND | libc::MS_REC)
        // SAFETY: `rootfs` is a NUL-terminated string that outlives the call.
        && unsafe { libc::chdir(rootfs.as_ptr()) } == 0
        && mount(c"proc", c"proc", c"proc", 0)
        && mount(c"tmpfs", c"dev", c"tmpfs", 0)
        && mount(c"sysfs", c"sys", c"sysfs", libc::MS_RDONLY)
        // SAFETY: both paths are NUL-terminated literals.
        && unsafe { libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), c".".as_ptr()) } == 0
        // SAFETY: the path is a NUL-terminated string literal.
        && unsafe { libc::umount2(c".".as_ptr(), libc::MNT_DETACH) } == 0;
    if ready {
        let env = [std::ptr::null()];
        // SAFETY: both arrays are null-terminated, and their strings outlive the call.
        unsafe { libc::execve(argv[0], argv.as_ptr(), env.as_ptr()) };
    }
}
