//! Helpers that print and run commands from the workspace root.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The result of a task, with an error message on failure.
pub(crate) type Result<T> = std::result::Result<T, String>;

/// Returns the workspace root.
pub(crate) fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask/ lies in the workspace")
}

/// Returns cargo's target folder.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| top().join("target"), PathBuf::from)
}

/// Returns the path of xtask itself.
///
/// A build of the whole workspace replaces that file. The kernel then adds a suffix to the path of
/// the running program, which this removes; see proc_pid_exe(5).
pub(crate) fn own_program() -> Result<PathBuf> {
    let path = std::env::current_exe().map_err(|error| format!("find xtask itself: {error}"))?;
    let replaced = path.to_str().and_then(|text| text.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(replaced.unwrap_or(path))
}

/// The subdirectory of [`target`] that holds the binaries, if it is not `release`.
static BINARIES: OnceLock<&str> = OnceLock::new();

/// Selects the subdirectory of [`target`] that holds the binaries.
pub(crate) fn use_binaries(folder: &'static str) {
    // Ignore the result: `set` fails only on a second call, and no xtask command calls this twice.
    let _ = BINARIES.set(folder);
}

/// Returns the folder of the built binaries.
pub(crate) fn bin_dir() -> PathBuf {
    let ours = || target().join(BINARIES.get().copied().unwrap_or("release"));
    std::env::var_os("SHOAL_BIN_DIR").map_or_else(ours, PathBuf::from)
}

/// Runs `program` with `args` in the workspace root. Returns an error if the program fails.
pub(crate) fn run<S: AsRef<OsStr>>(program: &str, args: &[S]) -> Result<()> {
    let mut command = Command::new(program);
    command.current_dir(top()).args(args);
    status(command)
}

/// Returns a `cargo` command without the `CARGO_PKG_*` and `CARGO_MANIFEST_*` variables that xtask
/// inherited from cargo. Some build scripts, such as `ring`'s, rerun when these variables change,
/// so passing them on would cause needless rebuilds.
pub(crate) fn cargo_command() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_MANIFEST_") || text.starts_with("CARGO_PKG_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Runs cargo with `args` followed by `more`.
pub(crate) fn cargo(args: &[&str], more: &[String]) -> Result<()> {
    let mut command = cargo_command();
    command.current_dir(top()).args(args).args(more);
    status(command)
}

/// Returns `PROGRAM ARG COMMAND…`, with the environment and the folder of `command`.
pub(crate) fn wrapped(program: &Path, arg: &str, command: &Command) -> Command {
    let mut wrapped = Command::new(program);
    wrapped.arg(arg).arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapped.env(name, value),
            None => wrapped.env_remove(name),
        };
    }
    wrapped.current_dir(command.get_current_dir().unwrap_or_else(|| top()));
    wrapped
}

/// Prints a command line and runs it. Returns an error if the command fails.
pub(crate) fn status(mut command: Command) -> Result<()> {
    let line = line(&command);
    eprintln!("+ {line}");
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{line}: {status}")),
        Err(error) => Err(format!("{line}: {error}")),
    }
}

/// Returns the standard output of a program that must succeed.
pub(crate) fn output(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).output().map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Formats a command line for display.
pub(crate) fn line(command: &Command) -> String {
    std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Finds a program in `PATH` or `/usr/sbin`.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .chain([Path::new("/usr/sbin").to_owned()])
        .map(|folder| folder.join(name))
        .find(|path| path.exists())
}
