//! `cargo xtask hot`: records the functions that common `shoal` commands call.
//!
//! A command runs under ptrace(2) with a breakpoint at the start of every function. Each breakpoint
//! is removed at its first hit. It needs root and an x86-64 processor.

use crate::build::{self, Symbols};
use crate::link::{Function, functions, list};
use crate::shell;
use nix::sys::ptrace::{self, Event, Options};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::error::Error;
use std::fs;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The recorded commands. The layer of `small` is unpacked, and that of `large` is mounted.
const COMMANDS: [&str; 6] =
    ["run --rm small /true", "run --rm large /true", "run -d --name one small /true", "wait one", "ps -a", "rm one"];

/// The static program of the test images.
const BUSYBOX: &str = "/bin/busybox";

/// The instruction `int3`.
const BREAKPOINT: u8 = 0xcc;

/// Builds `shoal` with symbols, runs [`COMMANDS`] and rewrites the list.
pub(crate) fn run() -> shell::Result<()> {
    if !cfg!(target_arch = "x86_64") {
        return Err("failed to record the functions: this needs an x86-64 processor".to_owned());
    }
    if !Path::new(BUSYBOX).exists() {
        return Err(format!("failed to find {BUSYBOX}; run: apt-get install busybox-static"));
    }
    build::lean_in("release")?;
    build::cli(Symbols::Keep)?;
    let folder = std::env::temp_dir().join(format!("shoal-hot-{}", std::process::id()));
    let names = record(&shell::target().join("release/shoal"), &folder);
    fs::remove_dir_all(&folder).ok();
    let names = names.map_err(|error| format!("failed to record the functions: {error}"))?;
    println!("{} functions; run `cargo xtask build` to link with them", names.len());
    let text: String = names.iter().flat_map(|name| [name, "\n"]).collect();
    fs::write(list(), text).map_err(|error| format!("failed to write {}: {error}", list().display()))
}

fn record(program: &Path, folder: &Path) -> Result<BTreeSet<String>, Box<dyn Error>> {
    // Keep the bridge and the firewall rules out of the host's network.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
    let shoal = |line: &str| {
        let mut command = Command::new(program);
        command.current_dir(folder).arg("--root").arg(folder.join("root")).args(line.split(' '));
        command.stdout(Stdio::null());
        command
    };
    fs::create_dir_all(folder)?;
    fs::copy(BUSYBOX, folder.join("true"))?;
    fs::File::create(folder.join("large"))?.set_len(64 << 20)?;
    for (image, files) in [("small", &["true"][..]), ("large", &["true", "large"])] {
        shell::run(
            "tar",
            &[&["-C", &folder.to_string_lossy(), "-cf", &format!("{}/tar", folder.display())], files].concat(),
        )?;
        shell::status(shoal(&format!("import tar {image}")))?;
        // The first run creates the layer and the network, which later runs do not.
        shell::status(shoal(&format!("run --rm {image} /true")))?;
    }
    let functions = functions(program)?;
    let mut called = HashSet::new();
    for line in COMMANDS {
        called.extend(trace(shoal(line), &functions).map_err(|error| format!("shoal {line}: {error}"))?);
    }
    // The linker has merged identical functions, so one address can have thousands of names. It
    // moves the merged function if any of them is listed.
    let mut shortest: HashMap<u64, String> = HashMap::new();
    for function in functions.iter().filter(|function| called.contains(&function.address)) {
        let name = function.name();
        let known = shortest.entry(function.address).or_insert_with(|| name.clone());
        if (name.len(), &name) < (known.len(), known) {
            *known = name;
        }
    }
    Ok(shortest.into_values().collect())
}

/// Runs `command` and returns the addresses of the `functions` that it called.
#[expect(unsafe_code, reason = "the child must ask to be traced before it executes the program")]
fn trace(mut command: Command, functions: &[Function]) -> Result<Vec<u64>, Box<dyn Error>> {
    // SAFETY: the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(|| Ok(ptrace::traceme()?)) };
    let main = Pid::from_raw(command.spawn()?.id().cast_signed());
    waitpid(main, None)?;
    // Threads and vfork children share the breakpoints, so trace them until they execute a program.
    let shared = Options::PTRACE_O_TRACECLONE | Options::PTRACE_O_TRACEVFORK | Options::PTRACE_O_TRACEEXEC;
    ptrace::setoptions(main, shared | Options::PTRACE_O_EXITKILL)?;
    let maps = fs::read_to_string(format!("/proc/{main}/maps"))?;
    // The vDSO may lie below a static program, so take the first mapping of a file.
    let first = maps.lines().find(|line| line.contains('/')).unwrap_or_default();
    let base = u64::from_str_radix(first.split('-').next().unwrap_or_default(), 16)?;
    let memory = fs::File::options().read(true).write(true).open(format!("/proc/{main}/mem"))?;
    let mut originals = HashMap::new();
    for address in functions.iter().map(|function| base + function.address).collect::<BTreeSet<_>>() {
        let mut original = [0];
        memory.read_exact_at(&mut original, address)?;
        memory.write_all_at(&[BREAKPOINT], address)?;
        originals.insert(address, original);
    }
    let mut called = Vec::new();
    ptrace::cont(main, None)?;
    loop {
        match waitpid(None, None)? {
            WaitStatus::Exited(pid, 0) if pid == main => return Ok(called),
            end @ (WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, ..)) if pid == main => {
                return Err(format!("{end:?}").into());
            }
            WaitStatus::Stopped(pid, Signal::SIGTRAP) => {
                let address = step_back(pid)?;
                memory.write_all_at(originals.get(&address).ok_or("an unknown breakpoint was hit")?, address)?;
                called.push(address - base);
                ptrace::cont(pid, None)?;
            }
            WaitStatus::PtraceEvent(pid, _, event) if event == Event::PTRACE_EVENT_EXEC as i32 => {
                ptrace::detach(pid, None)?;
            }
            // A new thread or child starts with SIGSTOP.
            WaitStatus::PtraceEvent(pid, ..) | WaitStatus::Stopped(pid, Signal::SIGSTOP) => ptrace::cont(pid, None)?,
            WaitStatus::Stopped(pid, signal) => ptrace::cont(pid, signal)?,
            _ => {}
        }
    }
}

/// Moves a stopped thread back to the breakpoint that it has hit, and returns that address.
#[cfg(target_arch = "x86_64")]
fn step_back(thread: Pid) -> nix::Result<u64> {
    let mut registers = ptrace::getregs(thread)?;
    registers.rip -= 1;
    ptrace::setregs(thread, registers).map(|()| registers.rip)
}

#[cfg(not(target_arch = "x86_64"))]
fn step_back(_: Pid) -> nix::Result<u64> {
    Err(nix::Error::ENOSYS)
}
