//! `shoal compose`: the flags and the output of the commands. The `project` crate does their work.

pub(super) mod build;
pub(crate) mod config;
pub(super) mod console;
pub(super) mod down;
pub(super) mod exec;
pub(super) mod images;
pub(super) mod lifecycle;
pub(super) mod logs;
pub(super) mod observe;
mod printer;
pub(super) mod ps;
pub(super) mod run;
pub(super) mod up;
pub(super) mod watch;

use crate::error::Error;
use std::io::IsTerminal;

/// The flags between `compose` and its subcommand.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(id = "compose")]
pub(crate) struct Flags {
    #[command(flatten)]
    project: crate::commands::compose_files::ProjectFlags,
    /// Print the steps of a command without performing them
    #[arg(long, global = true)]
    dry_run: bool,
    /// Maximum number of containers or images to work on at once (-1 for the default)
    #[arg(long, value_name = "N", env = "COMPOSE_PARALLEL_LIMIT", hide_env_values = true, allow_hyphen_values = true)]
    parallel: Option<i64>,
    /// Style of progress output
    #[arg(long, value_name = "STYLE", value_enum, default_value_t, env = "COMPOSE_PROGRESS", hide_env_values = true)]
    progress: Style,
    /// When to colour the container names in logs
    #[arg(long, value_name = "WHEN", default_value = "auto", value_parser = ["auto", "always", "never"], env = "COMPOSE_ANSI", hide_env_values = true)]
    ansi: String,
}

impl Flags {
    /// Returns true if stdout may contain colours.
    fn has_colours(&self) -> bool {
        match self.ansi.as_str() {
            "auto" => std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty()),
            other => other == "always",
        }
    }

    /// Returns the limit of `--parallel`, if one is set.
    fn parallel(&self) -> Option<usize> {
        usize::try_from(self.parallel?).ok().filter(|limit| *limit > 0)
    }

    /// Returns the project's name if the user gave a name but no compose file.
    fn name_without_files(&self) -> Result<Option<String>, Error> {
        let Some(name) = self.project.project_name.clone().filter(|_| self.project.file.is_empty()) else {
            return Ok(None);
        };
        compose::check_project_name(&name)?;
        Ok(Some(name))
    }
}

/// The value of `--progress`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Style {
    /// One line of text per step; builds on a terminal update their lines
    #[default]
    #[value(alias = "tty")]
    Auto,
    /// One line of text per step
    Plain,
    /// One JSON object per step
    Json,
    /// No progress output
    Quiet,
}
