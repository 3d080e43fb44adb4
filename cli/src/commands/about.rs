//! The `help`, `completion` and `man` commands.
//!
//! Their output is generated from the clap definitions, so it always matches the parser.

mod names;

use crate::commands::{GROUPS, Global};
use crate::error::Error;
use crate::{ABOUT, definition};
use clap::Args;
use clap_complete::Shell;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

/// List all commands, or show help for one command
#[derive(Debug, Args)]
pub(crate) struct HelpArgs {
    /// Command to show help for, such as `service create`
    words: Vec<String>,
}

/// Generate a shell completion script
#[derive(Debug, Args)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// List completions for the last argument (used by the shell completion scripts)
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct CompleteArgs {
    /// Command line to complete, without the program name
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// Print the manual page of shoal, or write one page for each command
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Write one manual page per command to this directory
    #[arg(short, long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Print the full command reference as Markdown
    #[arg(long, hide = true)]
    markdown: bool,
}

/// Maximum line width of the top-level help.
const WIDTH: usize = 80;
/// Line width of the help texts in the Markdown reference.
const REFERENCE_WIDTH: usize = 110;

/// The commands of daily work, by heading, each with a description that fits on its line.
const DAILY: [(&str, &[(&str, &str)]); 3] = [
    (
        "Containers on this host",
        &[
            ("run", "Run a command in a new container"),
            ("ps", "List containers"),
            ("logs", "Show the logs of a container"),
            ("build", "Build an image from a Dockerfile"),
            ("compose up", "Run the services of a compose file"),
        ],
    ),
    (
        "Services on many hosts",
        &[
            ("mesh add", "Install shoal on hosts over ssh, and join them"),
            ("deploy", "Build a compose file, and release it on the mesh"),
            ("service", "List, scale, update and roll back services"),
            ("node", "List, drain and remove the hosts of the mesh"),
            ("route", "Lead HTTP requests to services, and manage certificates"),
            ("status", "Show what is broken, and what is unprotected"),
        ],
    ),
    (
        "This host and the mesh",
        &[
            ("backup", "Make, list and restore backups of volumes and of the mesh"),
            ("grep", "Search the logs of all containers"),
            ("ui", "Open the web page"),
        ],
    ),
];

pub(crate) fn completion(_global: &Global, args: &CompletionArgs) -> Result<(), Error> {
    // Generate into a buffer, because clap_complete panics when it writes to a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut definition(), "shoal", &mut script);
    print!("{}", names::script(args.shell, &String::from_utf8_lossy(&script)));
    Ok(())
}

pub(crate) fn complete(global: &Global, args: &CompleteArgs) -> Result<(), Error> {
    names::names(global, &definition(), &args.words).iter().for_each(|name| println!("{name}"));
    Ok(())
}

pub(crate) fn man(_global: &Global, args: &ManArgs) -> Result<(), Error> {
    if args.markdown {
        print!("{}", reference(definition()));
        return Ok(());
    }
    let Some(folder) = &args.output else {
        crate::output::write(|out| clap_mangen::Man::new(definition()).render(out));
        return Ok(());
    };
    std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(definition(), folder))
        .map_err(Error::io("write pages to", folder))?;
    Ok(())
}

/// Runs `help COMMAND` as `COMMAND --help`, so both print the same text and the same errors.
/// Without a command, lists all of them.
pub(crate) fn help(_global: &Global, args: &HelpArgs) -> Result<ExitCode, Error> {
    if args.words.is_empty() {
        print!("{}", index());
        return Ok(ExitCode::SUCCESS);
    }
    let words: Vec<OsString> = args.words.iter().map(OsString::from).chain(["--help".into()]).collect();
    let line = std::iter::once(OsString::from("shoal")).chain(words.iter().cloned());
    let Err(error) = definition().try_get_matches_from(line) else { return Ok(ExitCode::SUCCESS) };
    let code = if error.exit_code() == 0 { ExitCode::SUCCESS } else { ExitCode::from(2) };
    crate::usage::report(error, &words);
    Ok(code)
}

/// Returns the text of `shoal --help`, which has the commands of daily work.
pub(crate) fn overview() -> String {
    let mut list = String::new();
    for (title, commands) in DAILY {
        let _ = writeln!(list, "\n{title}");
        list.extend(commands.iter().map(|(name, about)| described(name, about)));
    }
    screen(&(list + "\n`shoal help` lists all commands.\n"))
}

/// Returns the text of `shoal help`, which has all top-level commands.
fn index() -> String {
    let mut list = String::new();
    for group in GROUPS {
        let _ = writeln!(list, "\n{}", group.title);
        for command in group.commands.iter().filter(|command| !command.hidden) {
            let about = command.definition().get_about().map(ToString::to_string).unwrap_or_default();
            list.push_str(&described(command.name, &about));
        }
    }
    screen(&list)
}

/// Formats a command with its description, which wraps at [`WIDTH`].
fn described(name: &str, about: &str) -> String {
    let mut out = String::new();
    let mut line = format!("  {name:16}");
    for word in about.split_whitespace() {
        if line.len() + word.len() >= WIDTH {
            let _ = writeln!(out, "{line}");
            line = format!("  {:16}", "");
        }
        let _ = write!(line, " {word}");
    }
    format!("{out}{line}\n")
}

/// Puts the usage line before a list of commands, and the global options after it.
fn screen(list: &str) -> String {
    let mut out = format!("{ABOUT}\n\nUsage: shoal [OPTIONS] COMMAND …\n{list}");
    out.push_str(
        "
Options
  --root DIR       store all state in this directory [env: SHOAL_ROOT]
  -H, --host URL   run on ssh://[USER@]HOST or https://NODE [env: SHOAL_HOST]
  -c, --context C  run on the host of this context [env: SHOAL_CONTEXT]
  --log-level L    log to stderr: warn, info, debug, node=debug [env: SHOAL_LOG]
  --log-format F   log format: text or json
  -h, --help       print help; for one command, run `shoal help COMMAND`
  -V, --version    print the version
",
    );
    out
}

/// Returns the Markdown reference of all commands, in the order of the top-level help.
fn reference(command: clap::Command) -> String {
    let mut command = command.term_width(REFERENCE_WIDTH);
    command.build();
    let mut out = format!("## Every command\n\n```text\n{}\n```\n", index().trim_end());
    for group in GROUPS {
        let _ = write!(out, "\n## {}\n", group.title);
        for name in group.commands.iter().filter(|command| !command.hidden).map(|command| command.name) {
            if let Some(found) = command.find_subcommand(name) {
                section(found, &format!("shoal {name}"), &mut out);
            }
        }
    }
    out
}

/// Appends the help of a command and its subcommands to `out`.
fn section(command: &clap::Command, path: &str, out: &mut String) {
    let help = command.clone().term_width(REFERENCE_WIDTH).render_help().to_string();
    let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
    let _ = write!(out, "\n### {path}\n\n```text\n{}\n```\n", lines.join("\n"));
    for below in command.get_subcommands().filter(|below| !below.is_hide_set() && below.get_name() != "help") {
        section(below, &format!("{path} {}", below.get_name()), out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_help_fits_a_terminal() {
        let screen = overview();
        assert!(screen.lines().count() <= 40, "{screen}");
        assert!(screen.lines().all(|line| line.chars().count() <= WIDTH), "{screen}");
    }

    #[test]
    fn both_help_screens_describe_existing_commands() {
        for screen in [overview(), index()] {
            assert!(
                ["List containers", "backups", "certificates"].iter().all(|text| screen.contains(text)),
                "{screen}"
            );
            assert!(screen.lines().all(|line| line.chars().count() <= WIDTH), "{screen}");
        }
        let top = definition();
        for (name, _) in DAILY.into_iter().flat_map(|(_, commands)| commands) {
            assert!(name.split(' ').try_fold(&top, |parent, word| parent.find_subcommand(word)).is_some(), "{name}");
        }
    }

    /// Returns the ids that the rules of an argument name. clap shows them only through `Debug`.
    fn ids_in_rules(arg: &clap::Arg) -> Vec<String> {
        let text = format!("{arg:?}");
        let list = |field: &str| {
            let (_, rest) = text.rsplit_once(&format!(", {field}: [")).expect("clap prints the field");
            let (items, _) = rest.split_once(']').expect("the list ends");
            items.split('"').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>()
        };
        ["conflicts", "overrides", "requires", "r_unless"].into_iter().flat_map(list).collect()
    }

    /// Returns the names that a built command or its subcommands define twice, or use undefined.
    fn faults(command: &clap::Command) -> Vec<String> {
        let mut names = Vec::new();
        let mut used = Vec::new();
        for arg in command.get_arguments() {
            names.push(format!("id {}", arg.get_id()));
            let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
            names.extend(longs.map(|long| format!("--{long}")));
            let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
            names.extend(shorts.map(|short| format!("-{short}")));
            used.extend(ids_in_rules(arg));
        }
        for below in command.get_subcommands() {
            names.push(below.get_name().to_owned());
            names.extend(below.get_all_aliases().map(str::to_owned));
        }
        let mut known = std::collections::BTreeSet::new();
        let mut found = Vec::new();
        for name in names {
            found.extend(known.replace(name).map(|name| format!("duplicate {name}")));
        }
        for group in command.get_groups() {
            known.insert(format!("id {}", group.get_id()));
            used.extend(group.get_args().map(ToString::to_string));
        }
        found.extend(used.iter().filter(|id| !known.contains(&format!("id {id}"))).map(|id| format!("unknown {id}")));
        found.extend(command.get_subcommands().flat_map(faults));
        found.iter().map(|fault| format!("{} {fault}", command.get_name())).collect()
    }

    /// clap's own checks are debug assertions, which would slow every start of a debug build.
    #[test]
    fn clap_definitions_are_consistent() {
        let check = |mut command: clap::Command| {
            command.build();
            faults(&command)
        };
        let first = clap::Arg::new("a").long("same").requires("absent");
        let broken = clap::Command::new("broken").arg(first).arg(clap::Arg::new("b").long("same"));
        assert_eq!(check(broken), ["broken duplicate --same", "broken unknown absent"]);
        assert_eq!(check(definition()), [""; 0]);
    }

    #[test]
    fn the_reference_and_the_index_name_every_command() {
        let index = include_str!("../../../docs/reference/cli.md");
        let reference = reference(definition());
        for command in GROUPS.iter().flat_map(|group| group.commands.iter()).filter(|command| !command.hidden) {
            let name = command.name;
            assert!(reference.contains(&format!("shoal {name}")), "the reference lacks {name}");
            assert!(index.contains(&format!("`{name}`")), "add {name} to docs/reference/cli.md");
        }
    }
}
