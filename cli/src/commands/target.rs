//! The first parameter of a command's handler: the thing that the command acts on.

use super::Global;
use super::connection::HostFlag;
use crate::error::Error;
use clap::{ArgMatches, Args, Command, FromArgMatches};

/// A value that the table of commands opens for a handler.
pub(super) trait Target: Sized {
    /// Adds the flags that select the target.
    fn add_flags(command: Command) -> Command {
        command
    }

    fn open(global: &Global, matches: &ArgMatches) -> Result<Self, Error>;
}

impl Target for Global {
    fn open(global: &Global, _: &ArgMatches) -> Result<Self, Error> {
        Ok(global.clone())
    }
}

impl Target for engine::Engine {
    fn open(global: &Global, _: &ArgMatches) -> Result<Self, Error> {
        super::container::open(global)
    }
}

impl Target for client::Client {
    fn add_flags(command: Command) -> Command {
        // Augmenting `command` itself would replace its description.
        command.args(HostFlag::augment_args(Command::new("")).get_arguments())
    }

    fn open(global: &Global, matches: &ArgMatches) -> Result<Self, Error> {
        HostFlag::from_arg_matches(matches)?.client(global)
    }
}

/// Adds the flags of the target that a handler takes.
pub(super) fn add_flags<T: Target, A, R>(_handler: fn(&T, A) -> R, command: Command) -> Command {
    T::add_flags(command)
}
