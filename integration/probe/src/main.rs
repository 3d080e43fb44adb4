//! The probe: a static test program that inspects a container from inside.
//!
//! Each subcommand prints its result to stdout, as JSON or a single word, and exits with 0 on
//! success. The probe only reports. The test suites check the results.

mod floor;
mod mapped;
mod report;
mod serve;
mod store;
mod syscall;

use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    let rest: Vec<&str> = args.iter().skip(2).map(String::as_str).collect();
    match args.get(1).map(String::as_str) {
        Some("report") => report::print(&rest),
        Some("syscalls") => syscall::print(&rest),
        Some("true") => ExitCode::SUCCESS,
        Some("exit") => ExitCode::from(rest.first().and_then(|code| code.parse().ok()).unwrap_or(1)),
        Some("pause") => pause(),
        Some("signals") => wait_for_signal(),
        Some("hog") => hog(rest.first().and_then(|mib| mib.parse().ok()).unwrap_or(64)),
        Some("forks") => forks(rest.first().and_then(|count| count.parse().ok()).unwrap_or(10)),
        Some("open") => open(&rest),
        Some("serve") => serve::run(&rest),
        Some("store") => store::run(&rest),
        Some("mapped") => mapped::run(&rest),
        Some("floor") => floor::run(&rest),
        Some("notify") => notify(&rest),
        _ => {
            eprintln!(
                "probe: report [SECTION…] | syscalls FIRST LAST | true | exit N | pause | signals | hog MIB | forks N | open PATH… | floor ROOTFS PROGRAM… | serve PORT | store FILE PORT | mapped FILE… | notify LINE…"
            );
            ExitCode::from(2)
        }
    }
}

/// Opens each path for reading and writing and prints `PATH ok` or `PATH errno N`.
fn open(args: &[&str]) -> ExitCode {
    for path in args {
        match std::fs::OpenOptions::new().read(true).write(true).open(path) {
            Ok(_) => println!("{path} ok"),
            Err(error) => println!("{path} errno {}", error.raw_os_error().unwrap_or(-1)),
        }
    }
    ExitCode::SUCCESS
}

/// Sends `lines` to the service manager, like sd_notify(3).
fn notify(lines: &[&str]) -> ExitCode {
    let socket = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    let sent = std::os::unix::net::UnixDatagram::unbound()
        .and_then(|sender| sender.send_to(lines.join("\n").as_bytes(), socket));
    match sent {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("probe: notify: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Blocks until a signal terminates the process.
fn pause() -> ExitCode {
    loop {
        // SAFETY: pause(2) takes no arguments and accesses no memory.
        unsafe { libc::pause() };
    }
}

/// Prints `ready`, then waits for a signal and prints its number.
fn wait_for_signal() -> ExitCode {
    use std::io::Write;
    // SAFETY: `set` is a local variable that `sigfillset` initializes before use. `sigprocmask` and
    // `sigwaitinfo` only read it, and both accept a null output pointer.
    let signal = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut());
        println!("ready");
        let _ = std::io::stdout().flush();
        libc::sigwaitinfo(&raw const set, std::ptr::null_mut())
    };
    println!("{signal}");
    ExitCode::SUCCESS
}

/// Allocates and writes `mib` MiB of memory, then prints the amount.
fn hog(mib: usize) -> ExitCode {
    let mut held = Vec::new();
    for _ in 0..mib {
        held.push(vec![1_u8; 1 << 20]);
    }
    println!("{}", held.len());
    ExitCode::SUCCESS
}

/// Forks up to `count` idle children, prints how many forks succeeded, and kills the children.
fn forks(count: usize) -> ExitCode {
    let mut children = Vec::new();
    for _ in 0..count {
        // SAFETY: forking is safe because this program is single-threaded. The child only calls
        // pause(2) until it is killed below.
        match unsafe { libc::fork() } {
            -1 => break,
            0 => {
                let _ = pause();
            }
            child => children.push(child),
        }
    }
    println!("{}", children.len());
    for child in &children {
        // SAFETY: kill(2) takes no pointers. The child has not been reaped, so its PID cannot have
        // been reused.
        unsafe { libc::kill(*child, libc::SIGKILL) };
    }
    ExitCode::SUCCESS
}
