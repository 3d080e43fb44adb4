//! Tests the seccomp filter by invoking each system call with invalid arguments.

use serde_json::{Map, Value, json};
use std::process::ExitCode;

/// Prints `{number: verdict}` for the numbers FIRST..=LAST. A verdict is `errno N`, `signal N`,
/// `exit N` or `timeout`.
///
/// Each call runs in its own child process with all six arguments set to -1. That is neither a
/// valid pointer nor an open descriptor, so an allowed call fails harmlessly, or blocks and is
/// killed.
pub fn print(args: &[&str]) -> ExitCode {
    let number = |at: usize| args.get(at).and_then(|text| text.parse::<i64>().ok());
    let (Some(first), Some(last)) = (number(0), number(1)) else {
        eprintln!("probe: syscalls FIRST LAST");
        return ExitCode::from(2);
    };
    let mut verdicts = Map::new();
    for call in first..=last {
        verdicts.insert(call.to_string(), verdict(call));
    }
    println!("{}", Value::Object(verdicts));
    ExitCode::SUCCESS
}

fn verdict(call: i64) -> Value {
    let mut pipe = [0; 2];
    // SAFETY: forking is safe because this program is single-threaded. The child makes one system
    // call, writes the resulting errno to the pipe and exits without unwinding. No other code uses
    // the pipe's descriptors.
    unsafe {
        if libc::pipe(pipe.as_mut_ptr()) != 0 {
            return json!("no pipe");
        }
        let child = libc::fork();
        if child == 0 {
            libc::alarm(2);
            libc::close(pipe[0]);
            *libc::__errno_location() = 0;
            let result = libc::syscall(call, -1_i64, -1_i64, -1_i64, -1_i64, -1_i64, -1_i64);
            let errno: i32 = if result == -1 { *libc::__errno_location() } else { 0 };
            libc::write(pipe[1], errno.to_ne_bytes().as_ptr().cast(), 4);
            libc::_exit(0);
        }
        libc::close(pipe[1]);
        let mut bytes = [0_u8; 4];
        let count = libc::read(pipe[0], bytes.as_mut_ptr().cast(), 4);
        libc::close(pipe[0]);
        let mut status = 0;
        libc::waitpid(child, &raw mut status, 0);
        if count == 4 {
            json!(format!("errno {}", i32::from_ne_bytes(bytes)))
        } else if libc::WIFSIGNALED(status) {
            json!(format!("signal {}", libc::WTERMSIG(status)))
        } else {
            json!(format!("exit {}", libc::WEXITSTATUS(status)))
        }
    }
}
