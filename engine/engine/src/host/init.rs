//! The init process for `run --init`, equivalent to docker's `tini`.
//!
//! It starts the command, forwards signals to it and reaps orphans. It exits with the command's
//! exit code, or 128 + signal if the command was killed.

use nix::sys::signal::SigSet;
use nix::unistd::Pid;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Runs the command and returns its exit code: 127 if it was not found, 126 if it is not
/// executable.
pub fn main(arguments: &[OsString]) -> u8 {
    let arguments = match arguments.split_first() {
        Some((first, rest)) if first == "--" => rest,
        _ => arguments,
    };
    let Some((program, rest)) = arguments.split_first() else {
        eprintln!("docker-init: no command");
        return 125;
    };
    let mut command = Command::new(program);
    // This hook also makes `spawn` fork. glibc's `posix_spawn` would start the command with signals
    // 32 and 33 ignored.
    kernel::child::end_with_thread(&mut command);
    let child = match command.args(rest).process_group(0).spawn() {
        Ok(child) => child,
        Err(error) => {
            eprintln!("docker-init: {}: {error}", program.display());
            return if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 };
        }
    };
    let pid = Pid::from_raw(i32::try_from(child.id()).expect("PIDs fit in 22 bits"));
    // Block all signals so that the loop below can receive them synchronously. Then make the child
    // the terminal's foreground process group, because it would otherwise be stopped by SIGTTIN
    // when it reads from the terminal.
    let signals = SigSet::all();
    signals.thread_block().ok();
    nix::unistd::tcsetpgrp(std::io::stdin(), pid).ok();
    loop {
        while let Some((ended, code)) = reap() {
            if ended == pid.as_raw() {
                return code;
            }
        }
        match kernel::process::wait_signal(&signals) {
            Ok(libc::SIGCHLD) | Err(_) => {}
            Ok(signal) => drop(kernel::process::send_signal(pid.as_raw(), signal)),
        }
    }
}

/// Reaps one exited child, if any, and returns its PID and exit code.
fn reap() -> Option<(i32, u8)> {
    let (pid, code) = kernel::process::wait_child(-1, libc::WNOHANG).ok()??;
    Some((pid, u8::try_from(code).unwrap_or(255)))
}
