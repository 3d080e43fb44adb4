//! Normalizes command-line arguments so that clap parses them as docker does.
//!
//! For commands such as `run` and `exec`, `--` is inserted after the image or container.
//! `run IMAGE --init` thus passes `--init` to the container, although `run` has a flag of that
//! name. Unrecognized arguments are left unchanged for clap to report.

use clap::{Arg, ArgAction, Command};
use std::ffi::OsString;

/// Global flags, all of which take a value.
pub(crate) const GLOBAL: [&str; 3] = ["--root", "--log-level", "--log-format"];

/// Returns the arguments that do not start with `-`; the first ones are the subcommand names. The
/// value after a [`GLOBAL`] flag is skipped too, but values of other flags are returned like any
/// other argument.
pub(crate) fn names(words: &[OsString]) -> impl Iterator<Item = &str> {
    let mut words = words.iter();
    std::iter::from_fn(move || {
        loop {
            match words.next()?.to_str() {
                Some(word) if GLOBAL.contains(&word) => _ = words.next(),
                Some(word) if !word.starts_with('-') => return Some(word),
                _ => {}
            }
        }
    })
}

/// Returns the subcommands that `words` name, each with the index of the argument after its name.
/// Unlike [`names`], this skips the values of flags between the names, as in `compose -f FILE up`.
pub(crate) fn subcommands<'a>(definition: &'a Command, words: &[OsString]) -> Vec<(&'a Command, usize)> {
    let mut command = definition;
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(word) = words.get(at).and_then(|word| word.to_str()) {
        at += 1;
        if word.len() > 1 && word.starts_with('-') {
            at += usize::from(takes_the_next(definition, command, word) == Some(true));
            continue;
        }
        let Some(below) = command.find_subcommand(word) else { break };
        command = below;
        found.push((below, at));
    }
    found
}

/// Returns the flags that are accepted after a subcommand: the global ones, and those that a group
/// such as `compose` passes on to its subcommands.
fn inherited(definition: &Command) -> impl Iterator<Item = &Arg> {
    let of_groups = definition.get_subcommands().flat_map(Command::get_arguments);
    definition.get_arguments().chain(of_groups).filter(|arg| arg.is_global_set())
}

/// Normalizes boolean flags and inserts `--` before a trailing container command. `words` are the
/// arguments without the program name.
pub(crate) fn normalize(definition: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let mut words = switched(definition, words);
    if let Some(at) = command_start(definition, &words) {
        words.insert(at, "--".into());
    }
    words
}

/// Rewrites Docker-style boolean flags for clap: `--rm=true` becomes `--rm`, and `--rm=false` is
/// dropped. Earlier occurrences of the same flag are removed, so the last one wins.
fn switched(definition: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let mut command = definition;
    let mut out = Vec::with_capacity(words.len());
    let mut words = words.into_iter();
    // The index in `out` of the first argument of `command`. Earlier flags have other meanings:
    // `-f` is `--file` before `compose logs` and `--follow` after it.
    let mut first = 0;
    while let Some(word) = words.next() {
        let Some(text) = word.to_str() else {
            out.push(word);
            break;
        };
        if text.len() > 1 && text.starts_with('-') && text != "--" {
            if let Some((name, on, same)) = switch(definition, command, text) {
                let own = out.split_off(first).into_iter();
                out.extend(own.filter(|earlier: &OsString| !same.iter().any(|name| earlier == name.as_str())));
                if on {
                    out.push(name.into());
                }
                continue;
            }
            if let Some((flag, number)) = attached_number(command, text) {
                out.extend([flag, number].map(OsString::from));
                continue;
            }
            let takes = takes_the_next(definition, command, text);
            out.push(word);
            match takes {
                Some(true) => out.extend(words.next()),
                Some(false) => {}
                None => break,
            }
        } else {
            let below = command.has_subcommands().then(|| command.find_subcommand(text));
            if matches!(below, Some(Some(_))) {
                first = out.len() + 1;
            }
            let ends = text == "--"
                || match below {
                    Some(below) => below.map(|below| command = below).is_none(),
                    // For a command such as `run`, stop at the first positional argument (the
                    // image). The arguments after it belong to the container's command and must not
                    // be rewritten.
                    None => command.get_positionals().last().is_some_and(Arg::is_trailing_var_arg_set),
                };
            out.push(word);
            if ends {
                break;
            }
        }
    }
    out.extend(words);
    out
}

/// Splits a word such as `-C3` or `-iC3` into flags and number, if clap would take it for a first
/// positional argument that may begin with a hyphen.
fn attached_number<'a>(command: &Command, word: &'a str) -> Option<(&'a str, &'a str)> {
    let (flag, number) = word.split_at(word.find(|letter: char| letter.is_ascii_digit())?);
    let find = |letter| command.get_arguments().find(|arg| arg.get_short() == Some(letter));
    let args: Vec<_> = flag.chars().skip(1).map(find).collect::<Option<_>>()?;
    let (arg, switches) = args.split_last()?;
    if number.parse::<u64>().is_err() || switches.iter().any(|switch| switch.get_action().takes_values()) {
        return None;
    }
    let is_ambiguous = command.get_positionals().next()?.is_allow_hyphen_values_set();
    (is_ambiguous && arg.get_action().takes_values()).then_some((flag, number))
}

/// Parses a boolean flag with an explicit value, such as `--detach=false`. Returns the flag as
/// typed, the value, and all spellings of the flag (such as `-d` and `--detach`).
fn switch(definition: &Command, command: &Command, word: &str) -> Option<(String, bool, Vec<String>)> {
    let (name, value) = word.split_once('=')?;
    let on = text::boolean(value)?;
    let everywhere = inherited(definition);
    let names = |arg: &Arg| -> Vec<String> {
        let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        let short = arg.get_short_and_visible_aliases().unwrap_or_default();
        long.map(|long| format!("--{long}")).chain(short.into_iter().map(|short| format!("-{short}"))).collect()
    };
    let mut switches =
        command.get_arguments().chain(everywhere).filter(|arg| matches!(arg.get_action(), ArgAction::SetTrue));
    let all = switches.find_map(|arg| Some(names(arg)).filter(|names| names.iter().any(|known| known == name)))?;
    Some((name.to_owned(), on, all))
}

/// Returns the index of the first argument of the command to run in the container, such as `sh` in
/// `run IMAGE sh`. Returns `None` if no `--` needs to be inserted before it.
fn command_start(definition: &Command, words: &[OsString]) -> Option<usize> {
    let mut command = definition;
    let mut at = 0;
    loop {
        let word = words.get(at)?.to_str()?;
        at += 1;
        if word == "--" {
            // The command line already contains `--`, so there is no need to insert one.
            return None;
        }
        if word.len() > 1 && word.starts_with('-') {
            at += usize::from(takes_the_next(definition, command, word)?);
        } else if command.has_subcommands() {
            command = command.find_subcommand(word)?;
        } else {
            let last = command.get_positionals().last()?;
            let takes_command = last.is_trailing_var_arg_set() && command.get_positionals().count() == 2;
            return (takes_command && at < words.len()).then_some(at);
        }
    }
}

/// Returns whether a flag or group of short flags takes the next argument as its value, or `None`
/// if the flag is unknown.
pub(crate) fn takes_the_next(definition: &Command, command: &Command, word: &str) -> Option<bool> {
    let find = |wanted: &dyn Fn(&Arg) -> bool| {
        let everywhere = inherited(definition);
        command.get_arguments().chain(everywhere).find(|arg| wanted(arg))
    };
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        let names = |arg: &Arg| {
            arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
        };
        return Some(takes_a_value(find(&names)?) && value.is_none());
    }
    let mut letters = word[1..].chars();
    while let Some(letter) = letters.next() {
        let arg = find(&|arg: &Arg| arg.get_short_and_visible_aliases().is_some_and(|all| all.contains(&letter)))?;
        if takes_a_value(arg) {
            // This short flag takes a value. If more characters follow it, as in `-eA=b`, they are
            // the value. Otherwise the next argument is.
            return Some(letters.as_str().is_empty());
        }
    }
    Some(false)
}

/// Returns `true` if a flag requires a value. Optional values are recognized only after `=`.
fn takes_a_value(arg: &Arg) -> bool {
    arg.get_action().takes_values() && arg.get_num_args().is_none_or(|count| count.min_values() > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition;

    fn read(line: &str) -> String {
        let words = line.split(' ').map(OsString::from).collect();
        normalize(&definition(), words).join(std::ffi::OsStr::new(" ")).to_string_lossy().into_owned()
    }

    #[test]
    fn arguments_after_the_image_belong_to_the_container() {
        for (line, expected) in [
            ("run image --init", "run image -- --init"),
            ("run --init image --help", "run --init image -- --help"),
            (
                "run -it --rm -eA=b --net host -v /a:/b -ith name image -c true",
                "run -it --rm -eA=b --net host -v /a:/b -ith name image -- -c true",
            ),
            ("--root /x container run image sh -c x", "--root /x container run image -- sh -c x"),
            ("run --root /x --pull=never image -d", "run --root /x --pull=never image -- -d"),
            ("create --name -x image --rm", "create --name -x image -- --rm"),
            ("exec -it box -d", "exec -it box -- -d"),
            ("service create --replicas 2 image --mode", "service create --replicas 2 image -- --mode"),
            ("compose -f a -p run run --dry-run -p 80 web -f", "compose -f a -p run run --dry-run -p 80 web -- -f"),
            ("compose exec -T -e A=b web sh -c x", "compose exec -T -e A=b web -- sh -c x"),
            ("run image -- x", "run image -- -- x"),
        ] {
            assert_eq!(read(line), expected);
        }
    }

    #[test]
    fn names_skips_flags_and_the_root_value() {
        let found = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            names(&words).next().map(str::to_owned)
        };
        for line in ["run -d ps", "--root /x run", "--root=/x run", "--root run run", "--help run"] {
            assert_eq!(found(line).as_deref(), Some("run"), "{line}");
        }
        for line in ["-V", "--root", "--root /x"] {
            assert_eq!(found(line), None, "{line}");
        }
    }

    #[test]
    fn a_switch_may_have_a_value() {
        for (line, expected) in [
            ("run --rm=true -d=1 image", "run --rm -d image"),
            ("run --rm --rm=false --privileged=False image", "run image"),
            ("run --rm=false --rm image", "run --rm image"),
            ("run -d --detach=false image --rm=true", "run image -- --rm=true"),
            ("run -e --rm=true image", "run -e --rm=true image"),
            ("ps --all=t --no-trunc=0", "ps --all"),
            ("logs --follow=maybe box", "logs --follow=maybe box"),
            // `--detach=false` restores the default, so both it and the earlier `-d` are removed.
            ("service scale -d --detach=false web=2", "service scale web=2"),
            ("service scale --wait=false web=2", "service scale --wait=false web=2"),
            ("compose -f a.yaml logs -f --follow=false", "compose -f a.yaml logs"),
            ("rm box --force=true", "rm box --force"),
            ("run --sig-proxy=false image", "run --sig-proxy=false image"),
        ] {
            assert_eq!(read(line), expected);
        }
    }

    #[test]
    fn every_boolean_flag_accepts_a_value() {
        fn visit(definition: &Command, command: &Command, path: &[String]) {
            for arg in command.get_arguments().filter(|arg| matches!(arg.get_action(), ArgAction::SetTrue)) {
                let Some(long) = arg.get_long() else { continue };
                for (value, kept) in [("true", 1), ("false", 0)] {
                    let words = path.iter().map(OsString::from).chain([format!("--{long}={value}").into()]);
                    assert_eq!(
                        switched(definition, words.collect()).len(),
                        path.len() + kept,
                        "{path:?} --{long}={value}"
                    );
                }
            }
            for below in command.get_subcommands() {
                visit(definition, below, &[path, &[below.get_name().to_owned()]].concat());
            }
        }
        let definition = definition();
        visit(&definition, &definition, &[]);
    }

    #[test]
    fn lines_without_a_trailing_command_are_unchanged() {
        for line in [
            "run image",
            "run -- image --init",
            "run --nosuch image --init",
            "ps -a",
            "cp a b",
            "rm -f a b",
            "nosuch",
            "run -",
            "run",
        ] {
            assert_eq!(read(line), line);
        }
    }

    #[test]
    fn parser_passes_all_arguments_after_the_image_to_the_container() {
        let line = normalize(&definition(), ["run", "-i", "image", "--", "--init", "-d"].map(OsString::from).to_vec());
        let matches =
            definition().try_get_matches_from([OsString::from("shoal")].into_iter().chain(line)).expect("a good line");
        let run = matches.subcommand_matches("run").expect("run");
        assert!(!run.get_flag("init"));
        let command: Vec<&String> = run.get_many("command").expect("a command").collect();
        assert_eq!(command, ["--", "--init", "-d"]);
    }
}
