//! The command line: parses arguments, calls the library crates and prints results.
//!
//! Two binaries are linked from this crate. `shoal` calls [`launcher::main`], and `shoal-full`
//! calls [`main`].

#![recursion_limit = "256"]

// Declare `output` first, so that its `println!` and related macros replace the standard ones in
// all modules declared after it.
#[macro_use]
mod output;
mod argv;
mod commands;
mod config;
mod doctor;
mod error;
pub mod launcher;
mod log;
#[cfg(test)]
mod named_commands;
mod progress;
mod queries;
mod remote;
mod usage;

use commands::{Command, Global, Scope};
use remote::selection::Selection;
use std::ffi::OsString;
use std::process::ExitCode;

/// The first line of help.
const ABOUT: &str = "Containers on one host and on many: no daemon, no leader";

/// Returns the full clap definition, with the custom top-level help.
fn definition() -> clap::Command {
    program(commands::all()).override_help(commands::about::overview())
}

/// Returns a clap definition of `shoal` that contains only `commands`.
fn program(commands: impl Iterator<Item = &'static Command>) -> clap::Command {
    let command = <Global as clap::Args>::augment_args(clap::Command::new("shoal").disable_help_subcommand(true));
    let command = command.version(env!("CARGO_PKG_VERSION")).about(ABOUT);
    let command = commands::with_commands(command, commands);
    // Make clap treat empty environment variables as unset. That copies every flag, so check first.
    let is_empty = |name: &std::ffi::OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    if reads_env(&command, &is_empty) { ignore_env(command, &is_empty) } else { command }
}

/// Returns true if a flag of `command` or of a subcommand reads a variable that `matches`.
fn reads_env(command: &clap::Command, matches: &dyn Fn(&std::ffi::OsStr) -> bool) -> bool {
    command.get_arguments().filter_map(clap::Arg::get_env).any(matches)
        || command.get_subcommands().any(|below| reads_env(below, matches))
}

/// Stops clap from reading flag values from certain environment variables, in `command` and all its
/// subcommands. A variable is ignored if `is_none` returns `true` for its name.
fn ignore_env(command: clap::Command, is_none: &dyn Fn(&std::ffi::OsStr) -> bool) -> clap::Command {
    let command = command.mut_args(|arg| match arg.get_env().is_some_and(is_none) {
        true => arg.env(clap::builder::Resettable::Reset),
        false => arg,
    });
    command.mut_subcommands(|below| ignore_env(below, is_none))
}

/// Parses a command line. Returns the normalized arguments and clap's result.
fn read(given: &[OsString]) -> (Vec<OsString>, Result<clap::ArgMatches, clap::Error>) {
    let by = |definition| parse(definition, given);
    // First parse with a clap definition that contains only the requested subcommand, which is ten
    // times faster than building the full definition. If that gives an error or a help request,
    // parse again with the full definition.
    let name = argv::names(given).next();
    match commands::all().find(|command| Some(command.name) == name).map(|command| by(program([command].into_iter()))) {
        Some((words, Ok(matches))) => (words, Ok(matches)),
        _ => by(definition()),
    }
}

/// Like [`read`], but knows only the commands of `definition`.
fn parse(definition: clap::Command, given: &[OsString]) -> (Vec<OsString>, Result<clap::ArgMatches, clap::Error>) {
    let words = argv::normalize(&definition, given.to_vec());
    let matches = definition.try_get_matches_from(line(&words));
    (words, matches)
}

/// Runs any command of shoal with this process's arguments, and returns its exit code.
pub fn main() -> ExitCode {
    launcher::restore_process_name();
    output::finish(run(std::env::args_os().skip(1).collect()), 1)
}

/// Runs the command with the arguments `given`, which do not include the program's name.
pub fn run(mut given: Vec<OsString>) -> ExitCode {
    if commands::build::plugin::is_invoked() {
        return commands::build::plugin::run(&given).unwrap_or_else(|error| error.report());
    }
    let mut flag = match Selection::take(&mut given) {
        Ok(flag) => flag,
        Err(error) => return error.report(),
    };
    if given == ["-v"] {
        // Like docker, accept `-v` for `--version`.
        given = vec!["--version".into()];
    }
    let refused = |error: clap::Error| {
        let code = usage_code(&error, &given);
        usage::report(error, &given);
        ExitCode::from(code)
    };
    let (words, matches) = match read(&given) {
        (words, Ok(matches)) => (words, matches),
        (_, Err(error)) => return refused(error),
    };
    let failed = |error: error::Error| match commands::exit_code(argv::names(&given)) {
        Some(code) => error.code(code).report(),
        None => error.report(),
    };
    match commands::remote::select(&mut flag, &matches) {
        Ok(None) => {}
        Ok(Some(host)) => return commands::remote::run(&host, &given, &matches).unwrap_or_else(failed),
        Err(error) => return failed(error),
    }
    let is_tool = matches.subcommand_name().and_then(commands::scope) == Some(Scope::Tool);
    let completed = if is_tool { Ok(Ok(matches)) } else { with_defaults(&words, matches, definition) };
    let matches = match completed {
        Ok(Ok(matches)) => matches,
        Ok(Err(error)) => return refused(error),
        Err(error) => return error.code(commands::exit_code(argv::names(&given)).unwrap_or(1)).report(),
    };
    commands::run(commands::GROUPS, matches, flag, Some(check_backup_policy)).unwrap_or_else(|error| error.report())
}

fn check_backup_policy(config: &container::ContainerConfig) -> Result<(), error::Error> {
    let policy = service::BackupPolicy::of_container(config);
    policy.map(drop).map_err(|cause| error::Error::new(format!("invalid backup policy: {}: {cause}", cause.key)))
}

/// Prepends the program name to the arguments.
fn line(words: &[OsString]) -> impl Iterator<Item = OsString> {
    let program = std::env::args_os().next().unwrap_or_else(|| "shoal".into());
    std::iter::once(program).chain(words.iter().cloned())
}

/// Applies the defaults from `config.toml`, parsing the command line again if any were added.
fn with_defaults(
    words: &[OsString],
    matches: clap::ArgMatches,
    definition: fn() -> clap::Command,
) -> Result<Result<clap::ArgMatches, clap::Error>, error::Error> {
    let root = matches.get_one::<std::path::PathBuf>("root");
    let roots = engine::Roots::from_option(root.map(std::path::PathBuf::as_path))?;
    let files = roots.configs();
    if !files.iter().any(|file| file.exists()) {
        // No config file exists, so return early and avoid the cost of building the clap definition
        // of all commands.
        return Ok(Ok(matches));
    }
    let definition = definition();
    let config = config::Config::read(&files, &definition)?;
    let Some(words) = config.apply(words, &definition, &matches) else { return Ok(Ok(matches)) };
    Ok(definition.try_get_matches_from(line(&words)))
}

/// Returns the exit code for a command-line parsing error.
fn usage_code(error: &clap::Error, words: &[OsString]) -> u8 {
    if error.exit_code() == 0 { 0 } else { commands::exit_code(argv::names(words)).unwrap_or(2) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_errors_of_run_and_exec_exit_with_125() {
        let code = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let error = definition().try_get_matches_from(&words).expect_err("it cannot be read");
            usage_code(&error, &words[1..])
        };
        for line in ["shoal run --nosuch", "shoal --root /x run --nosuch x", "shoal container exec --nosuch x y"] {
            assert_eq!(code(line), 125, "{line}");
        }
        for line in ["shoal ps --nosuch", "shoal --root run ps --nosuch", "shoal nosuch"] {
            assert_eq!(code(line), 2, "{line}");
        }
    }

    #[test]
    fn empty_environment_variable_is_treated_as_unset() {
        assert!(reads_env(&definition(), &|name| name == "SHOAL_REGISTRY_LISTEN"));
        assert!(!reads_env(&definition(), &|name| name == "PAGER"));
        let without_empty_env =
            ignore_env(definition(), &|name| name == "SHOAL_ROOT" || name == "DOCKER_DEFAULT_PLATFORM");
        let run = without_empty_env.find_subcommand("run").expect("run");
        assert!(run.get_arguments().find(|arg| arg.get_id() == "platform").expect("a flag").get_env().is_none());
        assert!(
            without_empty_env.get_arguments().find(|arg| arg.get_id() == "root").expect("a flag").get_env().is_none()
        );
        let serve =
            without_empty_env.find_subcommand("image").and_then(|image| image.find_subcommand("serve")).expect("serve");
        assert!(serve.get_arguments().any(|arg| arg.get_env().is_some_and(|name| name == "SHOAL_REGISTRY_LISTEN")));
    }

    #[test]
    fn every_command_and_argument_has_a_help_text() {
        fn visit(command: &clap::Command, path: &str, bare: &mut Vec<String>) {
            for below in command.get_subcommands().filter(|below| !below.is_hide_set() && below.get_name() != "help") {
                let path = format!("{path} {}", below.get_name());
                if below.get_about().is_none() {
                    bare.push(path.clone());
                }
                let args = below.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_help().is_none());
                bare.extend(args.map(|arg| format!("{path} {}", arg.get_id())));
                visit(below, &path, bare);
            }
        }
        let mut bare = Vec::new();
        visit(&definition(), "shoal", &mut bare);
        assert!(bare.is_empty(), "without help text: {bare:#?}");
    }
}
