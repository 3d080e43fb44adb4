//! The types of the command table, which turn a row into its clap definition and run its handler.

use super::{Global, NOT_OF_THE_CONTAINER, compose};
use crate::error::Error;
use clap::{ArgMatches, Args, FromArgMatches};
use std::process::ExitCode;

/// Commands listed under one heading of the top-level help.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) title: &'static str,
    pub(crate) scope: Scope,
    pub(crate) commands: &'static [Command],
}

impl Group {
    /// Returns the top-level command `name`, if this group has it.
    pub(crate) fn find(&self, name: &str) -> Option<&'static Command> {
        self.commands.iter().find(|command| command.name == name)
    }
}

/// The kind of state that a group of commands operates on: this host's, the cluster's, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Containers, images and networks of this host. For non-root users, these commands run in a
    /// user namespace.
    Host,
    /// Mesh state, accessed through a node's API socket.
    Mesh,
    /// The command needs no stored state and does not read `config.toml`. Examples are `help` and
    /// `man`.
    Tool,
}

/// The arguments of a command that takes only names. [`Command::names`] gives them their help.
#[derive(Debug, Args)]
pub(crate) struct Names {
    #[arg(required = true)]
    pub(super) names: Vec<String>,
}

type Run = fn(&Global, ArgMatches) -> Result<ExitCode, Error>;

/// An entry in the command table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    aliases: &'static [&'static str],
    /// The description shown by `--help`. If `None`, clap uses the doc comment of the command's
    /// argument struct. Commands that share one argument struct set this to get distinct
    /// descriptions.
    about: Option<&'static str>,
    /// The placeholder and the help of [`Names`].
    names: Option<(&'static str, &'static str)>,
    /// Earlier names, which still work but appear in no help.
    former_names: &'static [&'static str],
    pub(crate) hidden: bool,
    /// `true` if another command has taken over. Unlike a hidden command, this one obeys contexts.
    pub(super) superseded: bool,
    /// The exit code to return when shoal itself, rather than the container, fails. `None` selects
    /// the default.
    pub(super) exit_code: Option<u8>,
    /// `true` if the command initializes logging itself.
    own_log: bool,
    /// `true` if [`compose::Flags`] are accepted between this command and its subcommand.
    compose_flags: bool,
    /// Adds global flags to a group, which are accepted before and after its subcommand.
    group_flags: Option<fn(clap::Command) -> clap::Command>,
    /// The handler, or `None` if a subcommand is required.
    action: Option<Action>,
    pub(super) commands: &'static [Self],
}

/// A command's argument definitions and handler.
#[derive(Debug, Clone, Copy)]
struct Action {
    arguments: fn(clap::Command) -> clap::Command,
    run: Run,
}

impl Command {
    pub(super) const fn new(
        name: &'static str,
        aliases: &'static [&'static str],
        arguments: fn(clap::Command) -> clap::Command,
        run: Run,
    ) -> Self {
        Self { aliases, about: None, action: Some(Action { arguments, run }), ..Self::group(name, "", &[]) }
    }

    pub(super) const fn group(name: &'static str, about: &'static str, commands: &'static [Self]) -> Self {
        Self {
            name,
            aliases: &[],
            about: Some(about),
            names: None,
            former_names: &[],
            hidden: false,
            superseded: false,
            exit_code: None,
            own_log: false,
            compose_flags: false,
            group_flags: None,
            action: None,
            commands,
        }
    }

    /// Adds optional subcommands to a command that can also run on its own.
    pub(super) const fn with_commands(self, commands: &'static [Self]) -> Self {
        Self { commands, ..self }
    }

    pub(super) const fn about(self, about: &'static str) -> Self {
        Self { about: Some(about), ..self }
    }

    pub(super) const fn names(self, placeholder: &'static str, help: &'static str) -> Self {
        Self { names: Some((placeholder, help)), ..self }
    }

    pub(super) const fn formerly(self, former_names: &'static [&'static str]) -> Self {
        Self { former_names, ..self }
    }

    pub(super) const fn superseded(self) -> Self {
        Self { superseded: true, ..self }
    }

    pub(super) const fn hidden(self) -> Self {
        Self { hidden: true, ..self }
    }

    pub(super) const fn with_codes_of_the_container(self) -> Self {
        Self { exit_code: Some(NOT_OF_THE_CONTAINER), ..self }
    }

    pub(super) const fn with_log_of_its_own(self) -> Self {
        Self { own_log: true, ..self }
    }

    pub(super) const fn with_compose_flags(self) -> Self {
        Self { compose_flags: true, ..self }
    }

    pub(super) const fn with_group_flags(self, add: fn(clap::Command) -> clap::Command) -> Self {
        Self { group_flags: Some(add), ..self }
    }

    /// Returns the clap definition of this command and its subcommands.
    pub(crate) fn definition(&self) -> clap::Command {
        let command = self.group_flags.unwrap_or(std::convert::identity)(clap::Command::new(self.name));
        let command = match self.action {
            Some(action) if self.commands.is_empty() => (action.arguments)(command),
            Some(action) => (action.arguments)(command)
                .subcommands(self.commands.iter().map(Self::definition))
                .subcommand_value_name("SUBCOMMAND")
                .subcommand_negates_reqs(true)
                .args_conflicts_with_subcommands(true),
            None if self.compose_flags => with_commands(compose::Flags::augment_args(command), self.commands.iter()),
            None => with_commands(command, self.commands.iter()),
        };
        let command = match self.names {
            Some((placeholder, help)) => command
                .mut_args(|arg| if arg.get_id() == "names" { arg.value_name(placeholder).help(help) } else { arg }),
            None => command,
        };
        let command = command.visible_aliases(self.aliases.iter().copied()).aliases(self.former_names.iter().copied());
        let command = command.hide(self.hidden || self.superseded);
        match self.about {
            Some(about) => command.about(about).long_about(None),
            None => command,
        }
    }

    pub(super) fn run(&self, global: &Global, mut matches: ArgMatches) -> Result<ExitCode, Error> {
        let flags = self.compose_flags.then(|| compose::Flags::from_arg_matches(&matches)).transpose()?;
        let with_flags = flags.map(|compose| Global { compose, ..global.clone() });
        let global = with_flags.as_ref().unwrap_or(global);
        if let Some((name, matches)) = matches.remove_subcommand() {
            let below = self.commands.iter().find(|command| command.name == name);
            return below.ok_or_else(no_command)?.run(global, matches);
        }
        let action = self.action.ok_or_else(no_command)?;
        if !self.own_log {
            global.log.begin()?;
        }
        (action.run)(global, matches)
    }
}

/// Adds subcommands to `command` and makes choosing one mandatory.
pub(crate) fn with_commands(command: clap::Command, commands: impl Iterator<Item = &'static Command>) -> clap::Command {
    command.subcommands(commands.map(Command::definition)).subcommand_required(true).arg_required_else_help(true)
}

/// Returns the error for a missing subcommand. The parser normally rejects that case first.
pub(super) fn no_command() -> Error {
    Error::new("a command is needed").hint("shoal --help").code(2)
}
