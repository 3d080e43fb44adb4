//! User-defined defaults for flags, read from `config.toml`.
//!
//! Each table names a command (`[run]`, `[service.create]`) and each key one of its long flags. A
//! default is inserted into the arguments unless the flag is set on the command line or by an
//! environment variable. Unknown keys are reported with their line and column.

use crate::error::Error;
use builder::budget;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use engine::observe::{SETTINGS_TABLE, Settings};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The supported format version of `config.toml`.
const VERSION: &str = "1";
/// Maximum number of bytes read from a config file.
const BYTES_MAX: u64 = 1 << 20;
/// Flags that cannot be given a default in `config.toml`. `--root` is among them because it
/// determines where `config.toml` is read from.
const NOT_HERE: [&str; 3] = ["root", "help", "version"];

/// The default for one flag from `config.toml`. Each element adds the flag to the command line
/// once: `Some(value)` adds `--flag=value`, and `None` adds a bare `--flag`. A boolean flag that is
/// set to `false` has no elements.
type Values = Vec<Option<String>>;

/// Flag defaults from all config files, keyed by command path and long flag name.
#[derive(Debug, Default)]
pub(crate) struct Config {
    flags: BTreeMap<(Vec<String>, String), Values>,
}

impl Config {
    /// Reads the config files. Later files override earlier ones, and missing files are skipped.
    pub(crate) fn read(paths: &[PathBuf], definition: &Command) -> Result<Self, Error> {
        let mut config = Self::default();
        for path in paths {
            let text = match read(path) {
                Ok(text) => text,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => return Err(Error::from(error).context(format!("read {}", path.display()))),
            };
            config.add(&text, definition).map_err(|(at, message)| {
                let (line, column) = place(&text, at);
                Error::new(message).hint("`shoal help COMMAND` lists a command's flags").at(path, line, column)
            })?;
        }
        Ok(config)
    }

    fn add(&mut self, text: &str, definition: &Command) -> Result<(), (usize, String)> {
        let table = DeTable::parse(text)
            .map_err(|error| (error.span().map_or(0, |span| span.start), error.message().to_owned()))?;
        let version = table.get_ref().iter().find(|(key, _)| key.get_ref() == "version");
        match version.map(|(_, value)| (value.span().start, value.get_ref())) {
            None => return Err((0, format!("the first line must be `version = {VERSION}`"))),
            Some((_, DeValue::Integer(number))) if number.as_str() == VERSION => {}
            Some((at, _)) => return Err((at, format!("this shoal reads version {VERSION} of config.toml"))),
        }
        for (key, value) in table.get_ref().iter().filter(|(key, _)| key.get_ref() != "version") {
            match value.get_ref() {
                DeValue::Table(table) if key.get_ref() == SETTINGS_TABLE => check_observe(table)?,
                DeValue::Table(table) if key.get_ref() == budget::SETTINGS_TABLE => check_build_cache(table)?,
                _ => self.verb(definition, &[], key, value)?,
            }
        }
        Ok(())
    }

    /// Stores one TOML key and value from the section of the command named by `path`. The entry is
    /// either the default for a flag, or the nested table of a subcommand.
    fn verb(
        &mut self,
        command: &Command,
        path: &[String],
        key: &Spanned<std::borrow::Cow<'_, str>>,
        value: &Spanned<DeValue<'_>>,
    ) -> Result<(), (usize, String)> {
        let name = key.get_ref().as_ref();
        let at = key.span().start;
        if let (DeValue::Table(table), Some(verb)) = (value.get_ref(), command.find_subcommand(name)) {
            let mut path = path.to_vec();
            path.push(verb.get_name().to_owned());
            return table.iter().try_for_each(|(key, value)| self.verb(verb, &path, key, value));
        }
        // The launcher's definition lacks most commands. `shoal-full` checks their tables.
        if matches!(value.get_ref(), DeValue::Table(_)) && crate::commands::exists(path, name) {
            return Ok(());
        }
        let flag = command.get_arguments().find(|arg| names(arg, name));
        let Some(flag) = flag.filter(|_| !path.is_empty() && !NOT_HERE.contains(&name)) else {
            let known: Vec<&str> = match value.get_ref() {
                DeValue::Table(_) => command.get_subcommands().map(Command::get_name).collect(),
                _ => command.get_arguments().filter_map(Arg::get_long).collect(),
            };
            let near = text::words::closest(name, known, 2).filter(|word| !NOT_HERE.contains(word));
            let what = match (path, value.get_ref()) {
                (_, DeValue::Table(_)) => format!("shoal {}has no command {name:?}", words(path)),
                ([], _) => format!("{name:?} must be inside a command's table, such as `[run]`"),
                _ => format!("shoal {}has no flag --{name}", words(path)),
            };
            return Err((at, near.map_or_else(|| what.clone(), |near| format!("{what}: did you mean {near:?}?"))));
        };
        let values = values(flag, value).map_err(|why| (value.span().start, format!("--{name}: {why}")))?;
        let long = flag.get_long().unwrap_or(name).to_owned();
        self.flags.insert((path.to_vec(), long), values);
        Ok(())
    }

    /// Returns the arguments with defaults inserted for unset flags, or `None` if there are none to
    /// insert.
    ///
    /// `words` are the arguments without the program name, and `matches` is the result of parsing
    /// them.
    pub(crate) fn apply(
        &self,
        words: &[OsString],
        definition: &Command,
        matches: &ArgMatches,
    ) -> Option<Vec<OsString>> {
        let mut path = Vec::new();
        let mut matches = matches;
        let mut out = Vec::new();
        let mut copied = 0;
        for (command, at) in crate::argv::subcommands(definition, words) {
            let Some((_, below)) = matches.subcommand() else { break };
            matches = below;
            // `shoal container run` uses the same defaults as `shoal run`.
            if path == ["container"] && definition.find_subcommand(command.get_name()).is_some() {
                path.clear();
            }
            path.push(command.get_name().to_owned());
            // The flags of `image mirror` conflict with its subcommands. Those of `compose` do not.
            if matches.subcommand().is_none() || !command.is_args_conflicts_with_subcommands_set() {
                out.extend_from_slice(&words[std::mem::replace(&mut copied, at)..at]);
                out.extend(self.unset(&path, command, matches));
            }
        }
        out.extend_from_slice(&words[copied..]);
        (out.len() > words.len()).then_some(out)
    }

    /// Returns the defaults of the command at `path` for the flags that `matches` lacks.
    fn unset(&self, path: &[String], command: &Command, matches: &ArgMatches) -> Vec<OsString> {
        let mut words = Vec::new();
        for ((_, long), values) in self.flags.iter().filter(|((verb, _), _)| verb == path) {
            let flag = command.get_arguments().find(|arg| arg.get_long() == Some(long));
            let given = flag.and_then(|flag| matches.value_source(flag.get_id().as_str()));
            if matches!(given, Some(ValueSource::CommandLine | ValueSource::EnvVariable)) {
                continue;
            }
            words.extend(values.iter().map(|value| match value {
                Some(value) => format!("--{long}={value}").into(),
                None => OsString::from(format!("--{long}")),
            }));
        }
        words
    }
}

/// Checks the table `[observe]`, which the engine reads by itself.
fn check_observe(table: &DeTable<'_>) -> Result<(), (usize, String)> {
    table.iter().try_for_each(|(key, value)| {
        Settings::default().set(key.get_ref(), value.get_ref()).map_err(|error| (key.span().start, error.to_string()))
    })
}

/// Checks the table `[build-cache]`, which the builder reads by itself.
fn check_build_cache(table: &DeTable<'_>) -> Result<(), (usize, String)> {
    table.iter().try_for_each(|(key, value)| {
        let limit = budget::Limit::from_setting(key.get_ref(), value.get_ref());
        limit.map(drop).map_err(|error| (key.span().start, error.to_string()))
    })
}

fn names(arg: &Arg, name: &str) -> bool {
    arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name))
}

fn values(flag: &Arg, value: &Spanned<DeValue<'_>>) -> Result<Values, &'static str> {
    let switch = !flag.get_action().takes_values();
    let many = matches!(flag.get_action(), ArgAction::Append | ArgAction::Count);
    let one = |value: &DeValue<'_>| match value {
        DeValue::Boolean(on) if switch => Ok(on.then_some(None)),
        _ if switch => Err("expected true or false"),
        DeValue::Boolean(on) => Ok(Some(Some(on.to_string()))),
        DeValue::String(url) if flag.get_id() == "host" && crate::remote::endpoint::is_remote(url) => {
            Err("a remote host cannot be set here; use `shoal context use`")
        }
        DeValue::String(text) => Ok(Some(Some(text.to_string()))),
        DeValue::Integer(number) => Ok(Some(Some(number.to_string()))),
        DeValue::Float(number) => Ok(Some(Some(number.to_string()))),
        _ => Err("expected a string, number or boolean"),
    };
    match value.get_ref() {
        DeValue::Array(list) if many => {
            let all: Result<Vec<_>, _> = list.iter().map(|value| one(value.get_ref())).collect();
            Ok(all?.into_iter().flatten().collect())
        }
        DeValue::Array(_) => Err("expected a single value, not a list"),
        value => Ok(one(value)?.into_iter().collect()),
    }
}

fn words(path: &[String]) -> String {
    path.iter().map(|word| format!("{word} ")).collect()
}

/// Converts a byte offset to a 1-based line and column.
fn place(text: &str, at: usize) -> (usize, usize) {
    let before = text.get(..at).unwrap_or(text);
    let line = before.bytes().filter(|byte| *byte == b'\n').count() + 1;
    (line, before.rsplit('\n').next().map_or(0, |rest| rest.chars().count()) + 1)
}

fn read(path: &Path) -> std::io::Result<String> {
    use std::io::Read;
    let mut text = String::new();
    std::fs::File::open(path)?.take(BYTES_MAX).read_to_string(&mut text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition;

    fn applied(text: &str, line: &str) -> Result<String, (usize, String)> {
        let mut config = Config::default();
        config.add(text, &definition())?;
        let words = crate::argv::normalize(&definition(), line.split(' ').skip(1).map(OsString::from).collect());
        let whole = std::iter::once(OsString::from("shoal")).chain(words.iter().cloned());
        let matches = definition().try_get_matches_from(whole).expect("a good line");
        let all = config.apply(&words, &definition(), &matches).unwrap_or(words);
        Ok(all.join(std::ffi::OsStr::new(" ")).to_string_lossy().into_owned())
    }

    #[test]
    fn command_line_flags_override_the_file() {
        let text = "version = 1\n[run]\ninit = true\nshm-size = \"1g\"\nlog-opt = [\"max-size=1m\", \"max-file=2\"]\nrm = false\n";
        let given = |line: &str| applied(text, line).expect("a good file");
        let all = "--init --log-opt=max-size=1m --log-opt=max-file=2 --shm-size=1g";
        assert_eq!(given("shoal run image --init"), format!("run {all} image -- --init"));
        assert_eq!(given("shoal run image sh --init"), format!("run {all} image -- sh --init"));
        assert_eq!(given("shoal container run image"), format!("container run {all} image"));
        assert_eq!(
            given("shoal --root /x run --log-opt a=b --shm-size 2g image"),
            "--root /x run --init --log-opt a=b --shm-size 2g image"
        );
        assert_eq!(given("shoal --log-level info run image"), format!("--log-level info run {all} image"));
        assert_eq!(given("shoal create image"), "create image");
    }

    #[test]
    fn invalid_entries_are_rejected_with_their_position() {
        let refused = |text: &str| applied(text, "shoal ps").expect_err("a bad file");
        let cases = [
            ("[run]\ninit = true\n", 0, "version = 1"),
            ("version = 2\n", 10, "version 1"),
            ("version = 1\n[run]\nint = true\n", 18, "did you mean \"init\"?"),
            ("version = 1\n[rnu]\n", 13, "did you mean \"run\"?"),
            ("version = 1\n[run]\ninit = \"yes\"\n", 25, "true or false"),
            ("version = 1\n[run]\nmemory = [\"1g\"]\n", 27, "not a list"),
            ("version = 1\n[run]\nroot = \"/\"\n", 18, "no flag --root"),
            ("version = 1\n[observe]\ninterval = 5\n", 22, "interval: expected a duration"),
            ("version = 1\ninit = true\n", 12, "inside a command's table"),
        ];
        for (text, at, message) in cases {
            let (found, reported) = refused(text);
            assert!(reported.contains(message), "{text}: {reported}");
            assert_eq!(found, at, "{text}: {reported}");
        }
        assert_eq!(place("a\nbc\n", 3), (2, 2));
    }
}
