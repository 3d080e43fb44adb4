//! Generates Dockerfiles, and compares the parser with BuildKit's on them.
//!
//! The Python package `dockerfile` 3.4.0 contains BuildKit 0.12.5. The generator avoids the syntax
//! that changed after this version: `<< EOF` with a space, `# check=` above `# escape=`, and text
//! other than a comment after a JSON list.

use super::directives::Directives;
use super::{Statement, statements};
use serde_json::{Value, json};
use std::io::{Seek, Write};
use std::process::Command;

const KEYWORDS: &[&str] = &[
    "ADD",
    "ARG",
    "CMD",
    "COPY",
    "COPY",
    "ENTRYPOINT",
    "ENV",
    "ENV",
    "EXPOSE",
    "FROM",
    "HEALTHCHECK",
    "LABEL",
    "MAINTAINER",
    "RUN",
    "RUN",
    "RUN",
    "SHELL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
    "run",
    "Copy",
    "env",
    "NOPE",
];
const FLAGS: &[&str] = &[
    "--from=a",
    "--from=0",
    "--link",
    "--chown=1:2",
    "--chmod='u=rwX'",
    "--",
    "--=",
    "--x=\"a b\"",
    "--x='a\"b'",
    "--mount=type=cache,target=/c",
    "--mount=type=secret,id=$A",
    "--mount=from=a,dst=x,rw",
    "--interval=3s",
    "--platform=$BUILDPLATFORM",
    "--network=none",
    "--x=\"open",
];
const WORDS: &[&str] = &[
    "a",
    "base",
    "AS",
    "CMD",
    "NONE",
    "80/udp",
    "/x/y",
    ".",
    "*.txt",
    "é",
    "日本",
    "$A",
    "${A}",
    "${A:-b c}",
    "${A:+$B}",
    "\"a b\"",
    "'a b'",
    "\"\"",
    "a\\ b",
    "a` b",
    "\"a\\\"b\"",
    "'a\\'",
    "#",
    "a#b",
    "&&",
    "|",
    "-x",
    "--y",
    "[x",
    "]",
    "=",
    "\"",
    "'",
    "\\\\x",
    "<",
    "a<<b",
    "\"<<Q\"",
    "$((1<<2))",
    "<<<x",
    "https://host/a.git#b",
];
const LISTS: &[&str] = &[
    "[]",
    "[ ]",
    "[\"a\"]",
    "[\"a\", \"b c\"]",
    "[ \"a\" ,\"/d/\" ]",
    "[\"\\u00e9\\n\", \"\"]",
    "[\"$A\", \"<<EOF\"]",
    "['a']",
    "[\"a\",]",
    "[\"a\"] # b",
    "[\"a\\x\"]",
    "[\"a\"",
    "[1]",
    "[[\"a\"]]",
    "[null]",
];
/// The word that opens a heredoc, and its last line.
const HEREDOCS: &[(&str, &str)] = &[
    ("<<EOF", "EOF"),
    ("<<-EOF", "\t\tEOF"),
    ("<<\"EOF\"", "EOF"),
    ("<<'a b'", "a b"),
    ("3<<x.sh", "x.sh"),
    ("<<-\"T\"", "T"),
    ("<<E\\ND", "END"),
    ("<<$A", "$A"),
    ("<<E'O'F", "EOF"),
];
const CONTENT: &[&str] = &["echo $A", "\ttab", "", "# kept", "a \\", "#!/bin/sh", " EOF", "EOF x", "FROM a", "'\""];
const DIRECTIVES: &[&str] = &[
    "# escape=`\n",
    "#ESCAPE = `\n",
    "# escape=\\\n",
    "# syntax=docker/dockerfile:1\n# escape=`\n",
    "\u{feff}",
    "# comment\n# escape=`\n",
    "\n# escape=`\n",
    "# other=1\n# escape=`\n",
    "# escape=x\n",
    "# escape=`\n# escape=`\n",
];

/// Reads a JSON list of files, and prints what the package makes of each, or null.
const PEER: &str = "
import dockerfile, json, sys
def read(text):
    try:
        return [[c.cmd, c.sub_cmd, c.json, c.start_line, c.end_line, c.flags, c.value, c.heredocs]
                for c in dockerfile.parse_string(text)]
    except dockerfile.GoParseError:
        return None
json.dump([read(text) for text in json.load(sys.stdin)], sys.stdout)
";

/// Returns the Dockerfile with this number. Many of them are invalid.
pub(crate) fn file(number: u64) -> String {
    let mut random = Random(blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof());
    let mut text = if random.one_in(4) { random.pick(DIRECTIVES).to_owned() } else { String::new() };
    let escape = if text.contains('`') && !random.one_in(8) { '`' } else { '\\' };
    text.push_str("FROM base AS a\n");
    for _ in 0..=random.below(5) {
        text.push_str(random.pick(&["", "", "", "", "\n", "# note\n", "  ", "\t", "  # note \\\n"]));
        text.push_str(&random.instruction(escape));
    }
    if random.one_in(6) {
        text.pop();
    }
    if random.one_in(8) { text.replace('\n', "\r\n") } else { text }
}

struct Random(blake3::OutputReader);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; 2];
        self.0.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % limit
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn instruction(&mut self, escape: char) -> String {
        let keyword = self.pick(KEYWORDS);
        let name = keyword.to_uppercase();
        let mut words = Vec::from_iter(self.one_in(10).then(|| "ONBUILD".to_owned()));
        words.push(keyword.to_owned());
        while self.one_in(5) {
            words.push(self.pick(FLAGS).to_owned());
        }
        words.extend((name == "HEALTHCHECK").then(|| "CMD".to_owned()));
        let mut bodies = String::new();
        let is_list = self.one_in(6);
        words.extend(is_list.then(|| self.pick(LISTS).to_owned()));
        for _ in 0..if is_list { 0 } else { self.pick(&[0, 1, 1, 2, 2, 2, 3, 3, 5]) } {
            words.push(match name.as_str() {
                "ENV" | "LABEL" | "ARG" if !self.one_in(6) => {
                    format!("{}={}", self.pick(&["A", "B", "\"k k\""]), self.pick(WORDS))
                }
                "RUN" | "COPY" | "ADD" if self.one_in(4) => self.heredoc(&mut bodies),
                _ => self.pick(WORDS).to_owned(),
            });
        }
        let mut line = words.remove(0);
        for word in words {
            let continued =
                [" ~\n  ", " ~ \t\n", "~\n", " ~\n# note\n ", " ~\n\n\t", " ~\n~\n", " ~\n  # note ~\n", " ~~\n"];
            let gap = if self.one_in(6) { self.pick(&continued) } else { self.pick(&[" ", " ", " ", "  ", "\t"]) };
            line = line + &gap.replace('~', &escape.to_string()) + &word;
        }
        line + self.pick(&["\n", "\n", "\n", " \n"]) + &bodies
    }

    /// Returns a word that opens a heredoc, and appends its lines to `bodies`.
    fn heredoc(&mut self, bodies: &mut String) -> String {
        let (word, end) = self.pick(HEREDOCS);
        let mut lines: Vec<_> = (0..self.below(4)).map(|_| self.pick(CONTENT)).collect();
        lines.extend((!self.one_in(20)).then_some(end));
        bodies.extend(lines.iter().flat_map(|line| [*line, "\n"]));
        word.to_owned()
    }
}

/// Returns a statement as the package shows it. That lacks the flags and heredocs of a trigger.
fn as_peer(statement: &Statement) -> Value {
    let inner = statement.trigger.as_deref().unwrap_or(statement);
    let is_known = KEYWORDS.contains(&inner.name().as_str()) && inner.name() != "NOPE" || inner.name() == "ONBUILD";
    let value = if is_known { json!(inner.arguments) } else { json!([""]) };
    let heredocs = statement.heredocs.iter().filter(|_| statement.trigger.is_none());
    let heredocs: Vec<_> = heredocs.map(|heredoc| json!([heredoc.name, heredoc.descriptor, heredoc.content])).collect();
    let trigger = statement.trigger.as_ref().map(|trigger| &trigger.keyword);
    let lines = statement.span.location;
    json!([statement.keyword, trigger, inner.is_json, lines.line, lines.end_line, statement.flags, value, heredocs])
}

/// Returns true if BuildKit 0.12 misreads a flag. It takes flags for Latin-1, and ignores
/// `# escape=` in them.
fn has_misread_flag(text: &str) -> bool {
    let has_backtick = Directives::read(text).is_ok_and(|directives| directives.escape == '`');
    statements(text).unwrap_or_default().iter().any(|statement| {
        let flags = &statement.trigger.as_deref().unwrap_or(statement).flags;
        let has_escape = has_backtick && !flags.is_empty() && statement.text.contains(['`', '\\']);
        has_escape || flags.iter().any(|flag| !flag.is_ascii())
    })
}

#[test]
#[ignore = "needs the Python package dockerfile: run cargo xtask soak dockerfile"]
fn generated_files_are_read_as_buildkit_reads_them() {
    let count = std::env::var("SHOAL_DOCKERFILES").map_or(1000, |count| count.parse().unwrap());
    let files: Vec<_> = (0..count).map(file).collect();
    let mut input = tempfile::tempfile().unwrap();
    input.write_all(&serde_json::to_vec(&files).unwrap()).unwrap();
    input.rewind().unwrap();
    let output = Command::new("python3").args(["-c", PEER]).stdin(input).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let answers: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let mut accepted = 0;
    let mut refused = 0;
    let mut misread = 0;
    let mut different = Vec::new();
    for (text, theirs) in files.iter().zip(&answers) {
        match statements(text).map_or(Value::Null, |parsed| parsed.iter().map(as_peer).collect()) {
            ours if ours != *theirs && has_misread_flag(text) => misread += 1,
            ours if ours != *theirs => different.push(format!("{text:?}\n  shoal:    {ours}\n  BuildKit: {theirs}")),
            Value::Null => refused += 1,
            _ => accepted += 1,
        }
    }
    println!("{count} files: {accepted} read alike, {refused} refused by both, {} differ", different.len());
    println!("{misread} more differ and have a flag that BuildKit 0.12 misreads");
    different.sort_by_key(String::len);
    assert!(different.is_empty(), "the shortest differences:\n{}", different[..different.len().min(25)].join("\n"));
}
