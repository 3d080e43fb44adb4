//! Tests that each command which a hint, a help text or a document names exists, with its flags.

use clap::Command;
use std::path::{Path, PathBuf};

/// Words that follow the name of the program in a sentence.
const PROSE: &str = "cannot does downloads enabled has is itself leaves looks needs never obtains on only process reads \
                     reserves runs sends stops";
/// Files that name former or missing commands on purpose.
const HISTORY: [&str; 2] = ["CHANGELOG.md", "docs/decisions.md"];
/// Files with texts that only look like commands of this build, and the beginnings of those texts.
const EXCEPTIONS: [(&str, &str); 9] = [
    // Labels of formats.
    ("node/secrets/src/cipher.rs", "backup keys"),
    ("node/traffic/src/network/direct.rs", "path probes"),
    ("engine/builder/src/host/files/selection.rs", "selection"),
    ("observe/src/logs/segment.rs", "log archive"),
    // Commands for an earlier build.
    ("p2p/src/disk.rs", "mesh backup"),
    ("docs/how-to/backup.md", "mesh backup --passphrase-file"),
    // Commands that are meant to be missing.
    ("cli/src/usage.rs", "cron"),
    ("cli/src/usage.rs", "doctor"),
    ("docs/internals/extending.md", "kv count"),
];
/// Folders without hints for users.
const SKIPPED: [&str; 6] = ["findings", "integration", "target", "tests", "vendor", "xtask"];

fn collect(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        let name = entry.file_name().display().to_string();
        if name.starts_with('.') || SKIPPED.contains(&name.as_str()) || name == "tests.rs" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            collect(&entry.path(), files);
        } else if [".rs", ".md", ".js", ".yaml", ".yml"].iter().any(|end| name.ends_with(end)) {
            files.push(entry.path());
        }
    }
}

/// Returns the words after each `shoal` that begins a quote, a line, a pipe or an advice.
fn command_lines(text: &str) -> Vec<Vec<&str>> {
    let starts = text.match_indices("shoal ").filter(|(at, _)| {
        let before = &text[..*at];
        ["`", "\"", "\n", ": ", "$ ", "$(", "| ", "(", "run ", "with ", "<code>"]
            .iter()
            .any(|end| before.ends_with(end))
    });
    let line = |(at, name): (usize, &str)| {
        let rest = &text[at + name.len()..];
        rest.split(['`', '"', '\'', '\n', ';', '|', ')', '(', '#', '<', '>', '&', ',', '\\']).next().unwrap_or_default()
    };
    starts.map(line).map(|line| line.split_whitespace().collect()).collect()
}

/// Returns the first word of a command line that shoal would not accept, or that it hides.
fn fault<'a>(mut command: &Command, words: &[&'a str]) -> Option<&'a str> {
    let mut words = words.iter().map(|word| word.trim_end_matches([':', '.']));
    let mut is_top = true;
    while let Some(word) = words.next().filter(|word| *word != "--") {
        let is_plain = word.starts_with(char::is_lowercase) && word.chars().all(|it| it.is_lowercase() || it == '-');
        if is_top && ["-H", "--host", "-c", "--context"].contains(&word) {
            words.next();
        } else if let Some(flag) = word.strip_prefix('-').filter(|flag| !flag.is_empty() && !flag.contains('{')) {
            let (name, has_value) = flag.split_once('=').map_or((flag, false), |(name, _)| (name, true));
            let is_named = |arg: &&clap::Arg| match name.strip_prefix('-') {
                Some(long) => {
                    arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default()).any(|it| it == long)
                }
                None => arg.get_short() == name.chars().next(),
            };
            let Some(arg) = command.get_arguments().find(is_named) else { return Some(word) };
            let is_attached = has_value || (!name.starts_with('-') && name.len() > 1);
            if arg.get_num_args().is_some_and(|count| count.min_values() > 0) && !is_attached {
                words.next();
            }
        } else if let Some(below) = command.find_subcommand(word) {
            if super::commands::is_superseded(below.get_bin_name().unwrap_or_default()) {
                return Some(word);
            }
            (command, is_top) = (below, false);
        } else if command.is_subcommand_required_set() {
            return (is_plain && !(is_top && PROSE.split(' ').any(|prose| prose == word))).then_some(word);
        } else if command.get_positionals().any(|arg| arg.is_trailing_var_arg_set() || arg.is_allow_hyphen_values_set())
        {
            return None;
        }
    }
    None
}

fn built() -> Command {
    let mut definition = crate::definition();
    definition.build();
    definition
}

#[test]
fn wrong_commands_and_flags_are_found() {
    let definition = built();
    let first = |text| command_lines(text).iter().find_map(|words| fault(&definition, words));
    assert_eq!(first("run `shoal doctor`"), Some("doctor"));
    assert_eq!(first("see: shoal node list; then: shoal node lsx"), Some("lsx"));
    assert_eq!(first("`shoal -H ssh://a service update --image a --nosuch web`"), Some("--nosuch"));
    assert_eq!(first("`shoal volume snapshots`"), Some("snapshots"));
    assert_eq!(first("`shoal run --rm alpine ls --all`, since \"shoal has\" it"), None);
}

#[test]
fn every_named_command_exists() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files = Vec::new();
    collect(top, &mut files);
    files.retain(|path| !HISTORY.iter().chain([&file!()]).any(|name| path.ends_with(name)));
    let definition = built();
    let mut faults = Vec::new();
    let mut count = 0;
    for path in files {
        let text = std::fs::read_to_string(&path).unwrap();
        let shipped = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for words in command_lines(&without_line_breaks(shipped, path.extension().is_some_and(|it| it == "md"))) {
            count += 1;
            let found = fault(&definition, &words).filter(|_| {
                !EXCEPTIONS.iter().any(|(file, start)| path.ends_with(file) && words.join(" ").starts_with(start))
            });
            faults.extend(found.map(|word| format!("{}: {word} in: shoal {}", path.display(), words.join(" "))));
        }
    }
    assert!(count > 1_000 && faults.is_empty(), "of {count} commands:\n{}", faults.join("\n"));
}

/// Joins the lines that end in a backslash. In the prose of a document, it leaves only the code.
fn without_line_breaks(text: &str, is_document: bool) -> String {
    if !is_document {
        return text.split("\\\n").map(str::trim_start).collect();
    }
    let code = |(index, part): (usize, &str)| match index % 2 {
        0 => part.split('`').skip(1).step_by(2).map(|span| format!("\n{}\n", span.replace('\n', " "))).collect(),
        _ => part.replace("\\\n", ""),
    };
    text.split("```").enumerate().map(code).collect()
}
