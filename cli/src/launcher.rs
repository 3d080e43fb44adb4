//! Runs the commands of a container's lifecycle, and executes `shoal-full` for all others.
//!
//! Loading the full program costs a tenth of a `shoal run`. The linker keeps only the code that
//! [`main`] can reach, so nothing here may refer to the table of all commands. Help, usage errors,
//! remote hosts, backup policies and errors in `config.toml` are left to `shoal-full`.

use crate::commands::{self, IN_LAUNCHER, NOT_OF_THE_CONTAINER};
use crate::error::Error;
use crate::remote::selection::Selection;
use crate::{argv, parse, program, with_defaults};
use clap::ArgMatches;
use clap::parser::ValueSource;
use engine::host::program::FULL;
use nix::sys::prctl;
use nix::unistd::{AccessFlags, access};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

/// Runs the command in this process's arguments, and returns its exit code.
pub fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_else(|| "shoal".into());
    let given: Vec<_> = words.collect();
    let result = match accept(&given) {
        Some(matches) => commands::run(&[IN_LAUNCHER], matches, None, None),
        None => Err(execute_full(name, &given)),
    };
    crate::output::finish(result.unwrap_or_else(|error| error.report()), 1)
}

/// Parses a valid command for this host, with its defaults from `config.toml`. Returns `None` if
/// the command line needs `shoal-full`. Prints nothing and changes nothing.
fn accept(given: &[OsString]) -> Option<ArgMatches> {
    let command = IN_LAUNCHER.find(argv::names(given).next()?)?;
    // The definition has neither `--host` nor `--context`, so these flags fail here.
    let (words, matches) = parse(program([command].into_iter()), given);
    let matches = matches.ok()?;
    let is_local =
        matches.value_source("root") == Some(ValueSource::CommandLine) || Selection::implied().ok()?.is_local();
    let has_backup_policy = words.iter().any(|word| word.to_string_lossy().contains(container::BACKUP_ANNOTATION));
    if !is_local || has_backup_policy || commands::build::plugin::is_invoked() {
        return None;
    }
    with_defaults(&words, matches, || program(IN_LAUNCHER.commands.iter())).ok()?.ok()
}

/// Replaces this process with the `shoal-full` in the directory of its executable. Returns only
/// if that fails. `name` is this process's `argv[0]`.
fn execute_full(name: OsString, given: &[OsString]) -> Error {
    // `current_exe` fails without `/proc`.
    let own = std::env::current_exe().ok().or_else(|| resolve(&name)).unwrap_or_else(|| PathBuf::from(&name));
    let full = own.with_file_name(FULL);
    let error = match full.canonicalize() {
        Ok(target) if target == own => io::Error::other("it is the program shoal under another name"),
        _ => Command::new(&full).arg0(name).args(given).exec(),
    };
    Error::from(error)
        .context(format!("failed to execute {}", full.display()))
        .hint("install shoal and all shoal-* programs in one directory, as the package and install.sh do")
        .code(NOT_OF_THE_CONTAINER)
}

/// Finds the program `name` as a shell does, and resolves its symlinks.
fn resolve(name: &OsStr) -> Option<PathBuf> {
    if name.as_encoded_bytes().contains(&b'/') {
        return std::fs::canonicalize(name).ok();
    }
    let folders = std::env::var_os("PATH")?;
    let mut paths = std::env::split_paths(&folders).map(|folder| folder.join(name));
    paths.find(|path| path.is_file() && access(path.as_path(), AccessFlags::X_OK).is_ok())?.canonicalize().ok()
}

/// Renames this process from `shoal-full` to `shoal`, for tools such as `top` and `pkill`.
pub(crate) fn restore_process_name() {
    if prctl::get_name().is_ok_and(|name| name.to_bytes() == FULL.as_bytes()) {
        prctl::set_name(c"shoal").ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(config: &str, line: &str) -> Option<ArgMatches> {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("config.toml"), format!("version = 1\n{config}")).unwrap();
        let words = line.split(' ').map(OsString::from);
        accept(&["--root".into(), root.path().into()].into_iter().chain(words).collect::<Vec<_>>())
    }

    #[test]
    fn only_valid_container_commands_for_this_host_are_accepted() {
        for line in ["run --rm=true x --help", "container rm -f x", "container cleanup x", "ps -a", "exec x y"] {
            assert!(accepted("", line).is_some(), "{line}");
        }
        for line in
            ["run --help", "run", "pull x", "container logs x", "-Hssh://a ps", "-c ps ps", "--context=a ps", "-v"]
        {
            assert!(accepted("", line).is_none(), "{line}");
        }
        assert!(accepted("", "run --annotation shoal.backup={} x").is_none());
    }

    #[test]
    fn defaults_apply_unless_the_full_program_must_check_them() {
        let config = "[run]\ninit = true\n[ps]\nall = true\n[pull]\nquiet = true\n[container.ls]\nall = true";
        let matches = accepted(config, "container run x").unwrap();
        assert!(matches.subcommand().unwrap().1.subcommand().unwrap().1.get_flag("init"));
        for config in ["[run]\nnosuch = 1", "[run]\nmemory = 'much'", "[rnu]\ninit = true"] {
            assert!(accepted(config, "run x").is_none(), "{config}");
        }
    }
}
