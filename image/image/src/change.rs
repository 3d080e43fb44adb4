//! Applies Dockerfile instructions such as `ENV A=b` or `CMD ["sh"]` to an image config.
//!
//! The `build` crate parses the instructions, also those of `import` and `commit`.

use oci::config::{ExecutionConfig, Healthcheck};
use serde_json::Value;
use std::ops::RangeInclusive;
use text::path::absolute;
use text::quantity::parse_duration_nanos;

/// An invalid or unsupported instruction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid change {text:?}: {reason}")]
pub struct ChangeError {
    /// The instruction as written.
    pub text: String,
    pub reason: String,
}

/// Instructions whose variables get their values from the configuration that they change.
pub trait Changes: std::fmt::Debug + Send + Sync {
    /// Returns `config` after all instructions.
    fn apply_to(&self, config: ExecutionConfig) -> Result<ExecutionConfig, ChangeError>;
}

/// One change of a configuration, with its quotes and variables resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Cmd(CommandLine),
    Entrypoint(CommandLine),
    Shell(Vec<String>),
    Env(String, String),
    Label(String, String),
    Expose(Ports),
    Volume(String),
    User(String),
    Workdir(String),
    StopSignal(String),
    Healthcheck(Healthcheck),
    OnBuild(String),
}

/// The command of CMD, ENTRYPOINT, HEALTHCHECK or RUN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandLine {
    /// The JSON form: a program and its arguments.
    Exec(Vec<String>),
    /// A line for the image's shell.
    Shell(String),
}

/// A range of ports with its protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ports {
    pub numbers: RangeInclusive<u16>,
    protocol: &'static str,
}

/// The options of HEALTHCHECK.
pub const HEALTH_OPTIONS: [&str; 5] = ["interval", "timeout", "start-period", "start-interval", "retries"];

impl Change {
    /// Writes the change into `config`.
    pub fn apply(self, config: &mut ExecutionConfig) {
        let empty = || Value::Object(serde_json::Map::new());
        match self {
            Self::Cmd(command) => config.cmd = Some(command.argv(config)),
            Self::Entrypoint(command) => config.entrypoint = Some(command.argv(config)),
            Self::Shell(shell) => config.shell = Some(shell),
            Self::Env(key, value) => {
                let entry = format!("{key}={value}");
                match config.env.iter_mut().rfind(|old| old.split('=').next() == Some(&key)) {
                    Some(old) => *old = entry,
                    None => config.env.push(entry),
                }
            }
            Self::Label(key, value) => config.labels.extend([(key, value)]),
            Self::Expose(Ports { numbers, protocol }) => {
                config.exposed_ports.extend(numbers.map(|number| (format!("{number}/{protocol}"), empty())));
            }
            Self::Volume(path) => config.volumes.extend([(path, empty())]),
            Self::User(user) => config.user = user,
            Self::Workdir(path) if path.starts_with('/') => config.working_dir = path,
            Self::Workdir(path) => config.working_dir = absolute(&config.working_dir, &path),
            Self::StopSignal(signal) => config.stop_signal = Some(signal),
            Self::Healthcheck(check) => config.healthcheck = Some(check),
            Self::OnBuild(trigger) => config.on_build.push(trigger),
        }
    }
}

impl CommandLine {
    /// Returns the program and its arguments. The shell comes from `config`.
    #[must_use]
    pub fn argv(self, config: &ExecutionConfig) -> Vec<String> {
        match self {
            Self::Exec(argv) => argv,
            Self::Shell(line) => {
                let shell = config.shell.clone().filter(|shell| !shell.is_empty());
                let mut argv = shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]);
                argv.push(line);
                argv
            }
        }
    }

    /// Returns the command in the form of [`Healthcheck::test`].
    #[must_use]
    pub fn health_test(self) -> Vec<String> {
        match self {
            Self::Exec(argv) => [vec!["CMD".to_owned()], argv].concat(),
            Self::Shell(line) => vec!["CMD-SHELL".to_owned(), line],
        }
    }
}

impl Ports {
    /// Parses `80`, `80/tcp` or `8000-8010/udp`. Returns `None` if the text is invalid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (range, protocol) = text.split_once('/').unwrap_or((text, ""));
        let protocol = if protocol.is_empty() { "tcp" } else { protocol };
        let protocol = ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(protocol))?;
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let numbers = first.parse().ok()?..=last.parse().ok()?;
        (!numbers.is_empty()).then_some(Self { numbers, protocol })
    }
}

/// Sets one of the [`HEALTH_OPTIONS`]. An error says which values are valid.
pub fn set_health_option(check: &mut Healthcheck, name: &str, value: &str) -> Result<(), &'static str> {
    let nanos = || {
        let nanos = parse_duration_nanos(value).ok().and_then(|nanos| i64::try_from(nanos).ok());
        let nanos = nanos.filter(|nanos| !(1..1_000_000).contains(nanos));
        nanos.ok_or("expected a duration of at least 1ms, such as 30s or 1m30s")
    };
    match name {
        "interval" => check.interval = nanos()?,
        "timeout" => check.timeout = nanos()?,
        "start-period" => check.start_period = nanos()?,
        "start-interval" => check.start_interval = nanos()?,
        "retries" => check.retries = value.parse::<u32>().map_err(|_| "--retries must be a number")?.into(),
        _ => return Err("valid options are --interval, --timeout, --start-period, --start-interval and --retries"),
    }
    Ok(())
}
