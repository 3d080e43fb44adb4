//! Parses the global flags and splits off the command with its arguments.

use std::ffi::OsString;
use std::path::PathBuf;

use lexopt::{Arg, Parser, ValueExt};
use runtime::host::cgroup::Manager;
use runtime::host::probe::Rootless;

use crate::failure::{Failure, incorrect};
use crate::usage::{GLOBAL, ParseStop};

/// Commands that start a process inside a container.
pub(crate) const SPAWNING_COMMANDS: [&str; 5] = ["create", "run", "exec", "restore", "mounts"];

/// The global flags, which appear before the subcommand on the command line.
#[derive(Debug, Default)]
pub(crate) struct Global {
    /// The complete, unparsed command line.
    pub words: Vec<OsString>,
    pub root: Option<PathBuf>,
    pub log: Option<PathBuf>,
    /// Set by `--log-format json`.
    pub log_json: bool,
    pub debug: bool,
    /// Set by `--systemd-cgroup` or `--cgroup-manager`.
    pub cgroup_manager: Manager,
    pub rootless: Rootless,
    /// True if the obsolete `--criu` flag was given. The flag only causes a warning.
    pub criu: bool,
}

impl Global {
    /// Parses the command line into the global flags, the command name and its arguments.
    pub(crate) fn read(args: Vec<OsString>) -> Result<(Self, String, Vec<OsString>), Failure> {
        let mut global = Self { words: args, ..Self::default() };
        let mut parser = match GLOBAL.check(global.words.iter().skip(1).cloned().collect()) {
            Ok(plain) => Parser::from_args(plain),
            Err(ParseStop::Help) => return Ok((global, "help".into(), Vec::new())),
            Err(ParseStop::Invalid(error)) => return Err(incorrect(&GLOBAL, error)),
        };
        while let Some(arg) = parser.next()? {
            match arg {
                Arg::Long("root") => global.root = Some(parser.value()?.into()),
                Arg::Long("log") => global.log = Some(parser.value()?.into()),
                Arg::Long("log-format") => {
                    global.log_json = match parser.value()?.string()?.as_str() {
                        "json" => true,
                        "text" | "" => false,
                        other => return Err(Failure::usage(format!("invalid log-format: {other:?}"))),
                    }
                }
                Arg::Long("debug") => global.debug = true,
                Arg::Long("systemd-cgroup") => global.cgroup_manager = Manager::Systemd,
                Arg::Long("cgroup-manager") => {
                    global.cgroup_manager = match parser.value()?.string()?.as_str() {
                        "cgroupfs" => Manager::Cgroupfs,
                        "systemd" => Manager::Systemd,
                        "disabled" => Manager::Disabled,
                        other => return Err(Failure::usage(format!("invalid cgroup-manager: {other:?}"))),
                    }
                }
                Arg::Long("rootless") => {
                    global.rootless = match parser.value()?.string()?.as_str() {
                        "auto" => Rootless::Auto,
                        "true" => Rootless::Explicit(true),
                        "false" => Rootless::Explicit(false),
                        other => return Err(Failure::usage(format!("invalid rootless: {other:?}"))),
                    }
                }
                // Accept the obsolete `--criu PATH` flag, which older callers still pass, and
                // ignore its value.
                Arg::Long("criu") => {
                    let _ = parser.value()?;
                    global.criu = true;
                }
                Arg::Long("version") => return Ok((global, "version".into(), Vec::new())),
                Arg::Value(command) => {
                    let rest = parser.raw_args()?.collect();
                    return Ok((global, command.string()?, rest));
                }
                other => return Err(other.unexpected().into()),
            }
        }
        Ok((global, "help".into(), Vec::new()))
    }
}
