//! Formats clap's usage errors like all other errors: a `shoal:` line followed by `hint:` lines.
//!
//! Errors go to stderr; requested help and version output go to stdout. The caller sets the exit
//! code.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorFormatter, ErrorKind};
use std::error::Error as _;
use std::ffi::OsString;

/// Unsupported commands of other tools, with suggested alternatives.
const UNSUPPORTED_COMMANDS: [(&str, &str); 14] = [
    (
        "swarm",
        "`shoal mesh up` creates a mesh, `shoal mesh up --join TOKEN` joins one; there are no dedicated managers",
    ),
    ("promote", "not needed: every node is a manager"),
    ("demote", "not supported: every node is a manager; `shoal node drain` keeps services away from one"),
    ("plugin", "there are no plugins"),
    ("trust", "signatures are verified according to containers-policy.json: see `shoal pull --help`"),
    ("scout", "not supported: scan a `shoal save` archive with the tool of your choice"),
    ("pod", "not supported: `--network container:NAME` and `--pid container:NAME` share a container's namespaces"),
    ("play", "not supported: `shoal stack deploy` reads compose files"),
    ("kube", "not supported: `shoal stack deploy` reads compose files"),
    ("machine", "not supported: shoal runs on Linux itself"),
    ("unshare", "not supported: rootless commands enter the user namespace by themselves"),
    ("mount", "not supported: `shoal cp` reads and writes a container's files"),
    ("init", "not supported"),
    ("consul", "`shoal mesh up --consul 127.0.0.1:8500` serves the API that the `consul` command uses"),
];

/// Commands that shoal does not have yet, with the nearest alternative.
const MISSING_COMMANDS: [(&str, &str); 2] = [
    ("shoal cron", "use `shoal job create --schedule EXPRESSION`"),
    ("shoal doctor", "use `shoal mesh doctor`, or `shoal system doctor` on a host without a mesh"),
];

/// Removed parts of the command line: the command, the part, and the alternative.
///
/// A part is a subcommand (`compose`), a flag (`--flag`) or a value of a flag (`--flag value`).
/// Clap's definition lacks it, so help, completions and manual pages do not show it.
const REMOVED: &[(&str, &str, &str)] = &[
    ("builder", "serve-member", "share steps between hosts with `shoal build --cache-to` and `--cache-from`"),
    ("generate", "compose", "use `shoal inspect CONTAINER` to read the settings of a container"),
    ("stack deploy", "--separate-networks", "it is no longer needed, because every stack gets its own networks"),
];

/// Unsupported or misplaced flags, with an explanation or alternative.
const UNSUPPORTED_FLAGS: [(&str, &str); 19] = [
    ("-H", "put it before the command: shoal -H ssh://HOST COMMAND"),
    ("--host", "put it before the command: shoal --host ssh://HOST COMMAND"),
    ("--context", "put it before the command: shoal --context NAME COMMAND"),
    ("--link", "not supported: containers on a network from `shoal network create` reach each other by name"),
    ("--compatibility", "not supported: `deploy` limits always apply, and `container_name` sets any name"),
    ("--consul", "only services and `mesh up` have it; a container takes --annotation shoal.consul=read or write"),
    ("--isolation", "only for Windows"),
    ("--platform-os", "only for Windows"),
    ("--config", "not supported yet: mount a file"),
    ("--pod", "not supported: `--network container:NAME` shares a container's network"),
    ("--volume-driver", "not supported: NFS and others are options of `shoal volume create`"),
    ("--storage-opt", "not supported yet"),
    ("--runtime", "$SHOAL_RUNTIME selects another runc-compatible runtime"),
    ("--kernel-memory", "kernels no longer have it: --memory counts the kernel's memory too"),
    ("--cpu-rt-period", "not supported: --cap-add SYS_NICE with --ulimit rtprio allows real-time scheduling"),
    ("--cpu-rt-runtime", "not supported: --cap-add SYS_NICE with --ulimit rtprio allows real-time scheduling"),
    ("--disable-content-trust", "not needed: signatures are verified according to containers-policy.json"),
    ("--link-local-ip", "use --network name=NETWORK,link-local-ip=ADDRESS"),
    ("--use-api-socket", "there is no daemon socket to mount"),
];

/// Words that mark a command or flag as destructive. These are never suggested for a typo, because
/// a user might follow the hint without thinking.
const DESTRUCTIVE: [&str; 19] = [
    "clean", "clear", "delete", "down", "drain", "evict", "expire", "failover", "force", "kill", "leave", "prune",
    "purge", "remove", "reset", "restore", "revoke", "rm", "rmi",
];

/// Returns `true` if a command or flag is destructive, such as `rm`, `--env-rm` or
/// `--force-new-volume`.
fn is_destructive(word: &str) -> bool {
    word.trim_start_matches('-').split('-').any(|part| DESTRUCTIVE.contains(&part))
}

/// Prints the requested help or version, or a usage error with hints. `words` are the arguments
/// without the program name.
pub(crate) fn report(error: clap::Error, words: &[OsString]) {
    let printed = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => return crate::output::write(|_| error.print()),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => error.print(),
        _ => match removal(&error, words) {
            Some(sentence) => return eprintln!("shoal: {sentence}"),
            None => explained(error, words).print(),
        },
    };
    // Ignore a failure to print, because there is nowhere left to report it.
    printed.ok();
}

/// Returns the whole message if clap refused a part in [`REMOVED`].
fn removal(error: &clap::Error, words: &[OsString]) -> Option<String> {
    let text = |kind| texts(error.get(kind)).first().map(String::as_str);
    // Clap reports a flag as `--flag`, `--flag=value` or `--flag <VALUE>`.
    let flag = || text(ContextKind::InvalidArg)?.split(['=', ' ']).next();
    let refused = match error.kind() {
        ErrorKind::InvalidSubcommand => text(ContextKind::InvalidSubcommand)?.to_owned(),
        ErrorKind::UnknownArgument => flag()?.to_owned(),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            format!("{} {}", flag()?, text(ContextKind::InvalidValue)?)
        }
        _ => return None,
    };
    let definition = crate::definition();
    let path = crate::argv::subcommands(&definition, words);
    let invoked = path.iter().map(|(below, _)| below.get_name()).collect::<Vec<_>>().join(" ");
    let (_, _, alternative) = REMOVED.iter().find(|(command, part, _)| *command == invoked && *part == refused)?;
    Some(format!("`shoal {invoked} {refused}` was removed: {alternative}"))
}

/// Adds the invoked command's usage line and shoal's own hints to a clap error.
fn explained(mut error: clap::Error, words: &[OsString]) -> clap::error::Error<Format> {
    let mut definition = crate::definition();
    definition.build();
    let command =
        &mut crate::argv::subcommands(&definition, words).last().map_or(&definition, |(last, _)| last).clone();
    let hint = unsupported_hint(&error)
        .map(str::to_owned)
        .or_else(|| missing_hint(&error, command))
        .or_else(|| inverting(command, words))
        .or_else(|| separating(&error, command, words))
        .or_else(|| adding(&error, command));
    if let Some(hint) = hint {
        for kind in SUGGESTIONS {
            error.remove(kind);
        }
        error.insert(ContextKind::Custom, ContextValue::String(hint));
    }
    let name = command.get_bin_name().unwrap_or("shoal").to_owned();
    error.insert(ContextKind::SuggestedCommand, ContextValue::String(format!("{name} --help")));
    error.insert(ContextKind::Usage, ContextValue::StyledStr(command.render_usage()));
    error.apply()
}

/// Returns a hint if the unknown command or flag is one from docker or podman.
fn unsupported_hint(error: &clap::Error) -> Option<&'static str> {
    let (table, word): (&[(&str, &'static str)], _) = match error.kind() {
        ErrorKind::InvalidSubcommand => (&UNSUPPORTED_COMMANDS, error.get(ContextKind::InvalidSubcommand)),
        ErrorKind::UnknownArgument => (&UNSUPPORTED_FLAGS, error.get(ContextKind::InvalidArg)),
        _ => return None,
    };
    let Some(ContextValue::String(word)) = word else { return None };
    let word = word.split('=').next()?;
    table.iter().find(|(name, _)| *name == word).map(|(_, instead)| *instead)
}

/// Returns a hint if the unknown subcommand of `parent` is in [`MISSING_COMMANDS`].
fn missing_hint(error: &clap::Error, parent: &clap::Command) -> Option<String> {
    let word = texts(error.get(ContextKind::InvalidSubcommand)).first()?;
    let typed = format!("{} {word}", parent.get_bin_name().unwrap_or("shoal"));
    let (_, alternative) = MISSING_COMMANDS.iter().find(|(name, _)| *name == typed)?;
    Some(format!("`{typed}` does not exist yet: {alternative}"))
}

/// Explains how `shoal grep` does the work of `grep -v`.
fn inverting(command: &clap::Command, words: &[OsString]) -> Option<String> {
    let is_flag = |word: &OsString| matches!(word.to_str(), Some("-v" | "-iv" | "-vi" | "--invert-match"));
    (command.get_name() == "grep" && words.iter().any(is_flag))
        .then(|| "there is no -v; to exclude a word, put - before it: shoal grep -- -WORD".to_owned())
}

/// Explains the `--` of `shoal lock`, which `flock` and `consul lock` do not need.
fn separating(error: &clap::Error, command: &clap::Command, words: &[OsString]) -> Option<String> {
    let is_about_flag = texts(error.get(ContextKind::InvalidArg)).iter().any(|word| word.starts_with('-'));
    (command.get_name() == "lock" && !is_about_flag && !words.iter().any(|word| word == "--"))
        .then(|| "put -- before the command to run; the subcommands are ls, break, status and recover".to_owned())
}

/// Suggests `--NAME-add` for an unknown flag `--NAME`, if the command has such a flag.
fn adding(error: &clap::Error, command: &clap::Command) -> Option<String> {
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return None };
    let name = format!("{}-add", flag.strip_prefix("--")?.split('=').next()?);
    let is_there = command.get_arguments().any(|arg| arg.get_long() == Some(&name));
    is_there.then(|| format!("use '--{name}' to add a value"))
}

/// The context entries in which clap stores its "did you mean" suggestions.
const SUGGESTIONS: [ContextKind; 3] =
    [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];

/// A clap error formatter that prints a `shoal:` line followed by hints and usage.
struct Format;

impl ErrorFormatter for Format {
    fn format_error(error: &clap::error::Error<Self>) -> StyledStr {
        let mut out = format!("shoal: {}\n", message(error));
        for kind in SUGGESTIONS {
            let near: Vec<String> = texts(error.get(kind))
                .iter()
                .filter(|word| !is_destructive(word))
                .map(|word| format!("'{word}'"))
                .collect();
            if !near.is_empty() {
                out.push_str(&format!("  hint: did you mean {}?\n", near.join(" or ")));
            }
        }
        for hint in texts(error.get(ContextKind::Custom)) {
            out.push_str(&format!("  hint: {hint}\n"));
        }
        if let Some(ContextValue::StyledStr(usage)) = error.get(ContextKind::Usage) {
            let usage = usage.to_string();
            out.push_str(&format!("  usage: {}\n", usage.trim_start_matches("Usage: ").trim_end()));
        }
        for help in texts(error.get(ContextKind::SuggestedCommand)) {
            out.push_str(&format!("  hint: {help}\n"));
        }
        out.into()
    }
}

fn texts(value: Option<&ContextValue>) -> &[String] {
    match value {
        Some(ContextValue::String(text)) => std::slice::from_ref(text),
        Some(ContextValue::Strings(texts)) => texts,
        _ => &[],
    }
}

/// Returns the main error message, using clap's standard wording.
fn message(error: &clap::error::Error<Format>) -> String {
    let get = |kind| texts(error.get(kind));
    let text = |kind| get(kind).first().map_or("", String::as_str);
    let list = |texts: &[String]| texts.iter().map(|text| format!("\n  {text}")).collect::<String>();
    let argument = text(ContextKind::InvalidArg);
    let value = text(ContextKind::InvalidValue);
    let possible = match get(ContextKind::ValidValue) {
        [] => String::new(),
        values => format!("\n  [possible values: {}]", values.join(", ")),
    };
    match error.kind() {
        ErrorKind::InvalidSubcommand => format!("unrecognized subcommand '{}'", text(ContextKind::InvalidSubcommand)),
        ErrorKind::UnknownArgument => format!("unexpected argument '{argument}' found"),
        ErrorKind::MissingRequiredArgument => {
            format!("the following required arguments were not provided:{}", list(get(ContextKind::InvalidArg)))
        }
        ErrorKind::ArgumentConflict => match get(ContextKind::PriorArg) {
            [one] if one == argument => format!("the argument '{argument}' cannot be used multiple times"),
            [one] => format!("the argument '{argument}' cannot be used with '{one}'"),
            others => format!("the argument '{argument}' cannot be used with:{}", list(others)),
        },
        ErrorKind::InvalidValue if value.is_empty() => {
            format!("a value is required for '{argument}' but none was supplied{possible}")
        }
        ErrorKind::InvalidValue => format!("invalid value '{value}' for '{argument}'{possible}"),
        ErrorKind::ValueValidation => {
            let reason = error.source().map_or(String::new(), |source| format!(": {source}"));
            format!("invalid value '{value}' for '{argument}'{reason}")
        }
        ErrorKind::TooManyValues => {
            format!("unexpected value '{value}' for '{argument}' found; no more were expected")
        }
        ErrorKind::NoEquals => format!("equal sign is needed when assigning values to '{argument}'"),
        kind => kind.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use crate::definition;

    fn error_text(words: &[&str]) -> String {
        rendered(definition().try_get_matches_from(words).expect_err("it cannot be read"), words)
    }

    fn rendered(error: clap::Error, words: &[impl AsRef<std::ffi::OsStr>]) -> String {
        let words: Vec<std::ffi::OsString> = words.iter().skip(1).map(|word| word.as_ref().to_owned()).collect();
        super::explained(error, &words).render().to_string()
    }

    #[test]
    fn misspelled_commands_and_flags_get_suggestions() {
        let verb = error_text(&["shoal", "imagse"]);
        assert!(verb.starts_with("shoal: unrecognized subcommand 'imagse'\n"), "{verb}");
        assert!(verb.contains("hint:") && verb.contains("'images'"), "{verb}");
        let flag = error_text(&["shoal", "run", "--detatch", "image"]);
        assert!(flag.contains("--detatch") && flag.contains("'--detach'"), "{flag}");
        assert!(flag.ends_with("  hint: shoal run --help\n"), "{flag}");
    }

    #[test]
    fn destructive_commands_and_flags_are_never_suggested() {
        let verb = error_text(&["shoal", "node", "promote", "n1"]);
        assert!(verb.contains("every node is a manager") && !verb.contains("'rm'"), "{verb}");
        let flag = error_text(&["shoal", "service", "update", "--env", "A=1", "web"]);
        assert!(flag.contains("'--env-add'") && !flag.contains("--env-rm'"), "{flag}");
        // Walk the tree of commands, and misspell each subcommand and flag by appending a letter to
        // it.
        fn visit(command: &clap::Command, path: &[String]) {
            for below in command.get_subcommands() {
                let path = [path, &[below.get_name().to_owned()]].concat();
                let mut wrong = path.clone();
                wrong.last_mut().expect("a command").push('x');
                let longs = below.get_arguments().filter_map(|arg| arg.get_long());
                let flags = longs.map(|long| [path.as_slice(), &[format!("--{long}x")]].concat());
                for words in flags.chain([wrong]) {
                    let Err(error) = definition().try_get_matches_from(&words) else { continue };
                    let rendered = rendered(error, &words);
                    let hints = rendered.lines().filter(|line| line.contains("hint: ") && line.contains('\''));
                    let named: Vec<&str> = hints.flat_map(|line| line.split('\'').skip(1).step_by(2)).collect();
                    assert!(!named.iter().any(|word| super::is_destructive(word)), "{words:?}: {rendered}");
                }
                visit(below, &path);
            }
        }
        let node = definition();
        for group in ["node", "volume", "mesh"] {
            let group = node.find_subcommand(group).expect("a group");
            visit(group, &["shoal".to_owned(), group.get_name().to_owned()]);
        }
    }

    #[test]
    fn habits_from_consul_get_hints() {
        assert!(error_text(&["shoal", "lock", "backup", "echo"]).contains("put -- before"));
        assert!(error_text(&["shoal", "lock", "stauts"]).contains("status and recover"));
        assert!(!error_text(&["shoal", "lock", "--ttl", "5", "backup"]).contains("put -- before"));
        assert!(error_text(&["shoal", "run", "--consul", "read", "image"]).contains("shoal.consul=read"));
        assert!(error_text(&["shoal", "consul", "members"]).contains("mesh up --consul"));
    }

    #[test]
    fn missing_features_get_alternatives() {
        for (line, alternative) in super::MISSING_COMMANDS {
            let text = error_text(&line.split(' ').collect::<Vec<_>>());
            assert!(text.contains(alternative) && !text.contains("did you mean"), "{text}");
        }
    }

    #[test]
    fn removed_parts_fail_with_their_alternative() {
        for (command, part, alternative) in super::REMOVED {
            let line = format!("{command} {part}");
            let words: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
            let error = crate::read(&words).1.expect_err(&line);
            assert_ne!(crate::usage_code(&error, &words), 0, "{line}");
            assert_eq!(super::removal(&error, &words), Some(format!("`shoal {line}` was removed: {alternative}")));
        }
        let elsewhere = ["node", "compose"].map(std::ffi::OsString::from);
        let error = crate::read(&elsewhere).1.expect_err("it cannot be read");
        assert_eq!(super::removal(&error, &elsewhere), None);
    }

    #[test]
    fn unsupported_docker_commands_and_flags_get_alternatives() {
        let verb = error_text(&["shoal", "swarm", "init"]);
        assert!(verb.contains("shoal mesh up") && !verb.contains("'start'"), "{verb}");
        let flag = error_text(&["shoal", "run", "--pod", "all", "image"]);
        assert!(flag.contains("--network") && !flag.contains("as a value"), "{flag}");
        for (verb, _) in super::UNSUPPORTED_COMMANDS {
            assert!(definition().try_get_matches_from(["shoal", verb]).is_err(), "{verb} is here");
        }
    }
}
