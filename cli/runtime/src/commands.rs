//! Command dispatch and shared helpers. Each submodule implements one or a few related commands.

mod batch;
mod checkpoint;
mod create;
mod delete;
mod exec;
mod features;
mod freeze;
mod inspect;
mod limits;
mod mounts;
mod run;
mod spec;

use std::ffi::OsString;
use std::path::PathBuf;

use lexopt::ValueExt;
use oci::ContainerId;
use oci::spec::OCI_VERSION;
use runtime::host::state::Root;

use crate::args::{Global, SPAWNING_COMMANDS};
pub(crate) use crate::failure::Failure;
use crate::failure::incorrect;
use crate::log::Log;
use crate::usage::{GLOBAL, ParseStop, Usage};

/// The global flags and the logger, passed to every command.
pub(crate) struct Context<'a> {
    pub global: &'a Global,
    pub log: &'a Log,
}

impl Context<'_> {
    /// Logs each item as a warning.
    pub(crate) fn warn_all(&self, warnings: impl IntoIterator<Item = impl ToString>) {
        warnings.into_iter().for_each(|warning| self.log.warn(&warning.to_string()));
    }

    /// Returns the state directory: `--root` if given, otherwise `/run/shoal-runtime` for root and
    /// a directory under `XDG_RUNTIME_DIR` or `/tmp` for other users.
    pub(crate) fn root(&self) -> Root {
        Root::new(self.global.root.clone().unwrap_or_else(default_root))
    }
}

fn default_root() -> PathBuf {
    let user = runtime::host::probe::effective_uid();
    let own = std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty());
    match own {
        Some(dir) if user != 0 => PathBuf::from(dir).join("shoal-runtime"),
        None if user != 0 => PathBuf::from(format!("/tmp/shoal-runtime-{user}")),
        _ => PathBuf::from("/run/shoal-runtime"),
    }
}

/// Runs `command` with its arguments and returns the exit code.
pub(crate) fn dispatch(global: &Global, log: &Log, command: &str, mut rest: Vec<OsString>) -> Result<u8, Failure> {
    let context = Context { global, log };
    if global.criu {
        log.warn("--criu is ignored: criu is looked up in PATH");
    }
    if let Some(usage) = Usage::of(command) {
        rest = match usage.check(rest) {
            Ok(plain) => plain,
            Err(ParseStop::Help) => {
                print!("{}", usage.help());
                return Ok(0);
            }
            Err(ParseStop::Invalid(error)) => return Err(incorrect(usage, error)),
        };
    }
    let topic = rest.first().map(|word| word.to_string_lossy().into_owned());
    let mut words = vec![OsString::from(command)];
    words.extend(rest);
    let parser = lexopt::Parser::from_iter(words);
    if SPAWNING_COMMANDS.contains(&command) {
        runtime::host::seal::ensure(&global.words)?;
    }
    if needs_root(command) && global.root.is_none() {
        runtime::host::probe::private_root(&default_root())?;
    }
    match command {
        "create" => create::create(&context, parser),
        "run" => run::run(&context, parser),
        "start" => create::start(&context, parser),
        "state" => inspect::state(&context, parser),
        "exec" => exec::exec(&context, parser),
        "pause" => freeze::pause(&context, parser),
        "resume" => freeze::resume(&context, parser),
        "ps" => freeze::ps(&context, parser),
        "update" => limits::update(&context, parser),
        "checkpoint" => checkpoint::checkpoint(&context, parser),
        "restore" => checkpoint::restore(&context, parser),
        "mounts" => mounts::mounts(&context, parser),
        "events" => limits::events(&context, parser),
        "spec" => spec::spec(&context, parser),
        "features" => features::features(&context, parser),
        "list" => inspect::list(&context, parser),
        "kill" => delete::kill(&context, parser),
        "delete" => delete::delete(&context, parser),
        other => {
            print!("{}", documentation(other, topic.as_deref())?);
            Ok(0)
        }
    }
}

/// Returns the text of a command that only describes the runtime.
fn documentation(command: &str, topic: Option<&str>) -> Result<String, Failure> {
    match (command, topic) {
        ("version", _) => Ok(format!("shoal-runtime version {}\nspec: {OCI_VERSION}\n", env!("CARGO_PKG_VERSION"))),
        ("man", _) => Ok(crate::manual::page()),
        ("completion", shell) => shell
            .and_then(crate::manual::completion)
            .ok_or_else(|| Failure::usage("unsupported shell: expected bash, zsh or fish")),
        ("help" | "h", None) => Ok(GLOBAL.help()),
        ("help" | "h", Some(topic)) => Usage::of(topic).map(Usage::help).ok_or_else(|| no_topic(topic)),
        (other, _) => Err(no_topic(other)),
    }
}

/// Returns runc's error message and exit code for an unknown command.
fn no_topic(word: &str) -> Failure {
    Failure { code: 3, ..Failure::usage(format!("No help topic for '{word}'")) }
}

/// Returns `true` if `command` needs the state directory.
fn needs_root(command: &str) -> bool {
    Usage::of(command).is_some() && !matches!(command, "spec" | "features")
}

/// Parses the arguments of a command that takes only a container id.
pub(crate) fn only_id(mut parser: lexopt::Parser) -> Result<ContainerId, Failure> {
    let mut id = None;
    while let Some(arg) = parser.next()? {
        match arg {
            lexopt::Arg::Value(value) if id.is_none() => id = Some(value.string()?),
            other => return Err(other.unexpected().into()),
        }
    }
    need_id(id)
}

/// Validates a required container id.
pub(crate) fn need_id(id: Option<String>) -> Result<ContainerId, Failure> {
    match id {
        Some(id) => Ok(id.parse()?),
        None => Err(Failure::usage("container id cannot be empty")),
    }
}
