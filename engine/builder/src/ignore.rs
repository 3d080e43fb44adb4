//! The patterns of `.dockerignore`, which `COPY --exclude` uses too.
//!
//! The last pattern that matches a path or one of its parents decides. A pattern that starts with
//! `!` brings files back. Patterns are relative to the root, unlike those of `.gitignore`.

use crate::error::BuildError;
use text::wildcard::Pattern;

/// A list of patterns. The default matches nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Ignore {
    origin: String,
    rules: Vec<Rule>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Rule {
    pattern: Pattern,
    is_exception: bool,
    /// The line in the ignore file, if there is a file.
    line: Option<usize>,
}

/// The last rule that applied to a path or one of its parents. The default is that of the root.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LastMatch(Option<usize>);

impl Ignore {
    /// Parses the content of an ignore file. `file` is its name, for messages.
    pub fn parse(file: &str, text: &str) -> Result<Self, BuildError> {
        let lines = text.strip_prefix('\u{feff}').unwrap_or(text).lines().zip(1..);
        Self::new(file, lines.filter(|(text, _)| !text.starts_with('#')).map(|(text, line)| (text, Some(line))))
    }

    /// Parses single patterns. `origin` names them in messages, such as `--exclude`.
    pub fn from_patterns(origin: &str, patterns: &[String]) -> Result<Self, BuildError> {
        Self::new(origin, patterns.iter().map(|text| (text.as_str(), None)))
    }

    fn new<'a>(origin: &str, patterns: impl Iterator<Item = (&'a str, Option<usize>)>) -> Result<Self, BuildError> {
        let mut rules = Vec::new();
        for (text, line) in patterns {
            let text = text.trim();
            let invalid = |reason: &dyn std::fmt::Display| {
                BuildError::invalid(format!("{}: invalid pattern `{text}`: {reason}", place(origin, line)))
            };
            if text == "!" {
                return Err(invalid(&"a path must follow"));
            }
            let path = text.strip_prefix('!').unwrap_or(text).trim_start();
            let names = text::path::components(path);
            // A pattern for the root or for a path above it matches nothing.
            if !names.is_empty() && !path.starts_with("../") {
                let pattern = Pattern::recursive(&names.join("/")).map_err(|error| invalid(&error))?;
                rules.push(Rule { pattern, is_exception: text.starts_with('!'), line });
            }
        }
        Ok(Self { origin: origin.to_owned(), rules })
    }

    /// Returns true if the patterns match the relative `path` or one of its parents.
    #[must_use]
    pub fn matches(&self, path: &[u8]) -> bool {
        self.excludes(self.last_match(path))
    }

    /// Returns true if the patterns match the directory `path` and everything that it could hold.
    #[must_use]
    pub fn matches_all_below(&self, path: &[u8]) -> bool {
        self.excludes_all_below(self.last_match(path), path)
    }

    /// Names the pattern that excludes `path`, such as `.dockerignore line 3`.
    pub(crate) fn reason(&self, path: &[u8]) -> Option<String> {
        let rule = &self.rules[self.last_match(path).0?];
        (!rule.is_exception).then(|| place(&self.origin, rule.line))
    }

    pub(crate) fn last_match(&self, path: &[u8]) -> LastMatch {
        let ends = (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/'));
        ends.fold(LastMatch::default(), |parent, end| self.descend(parent, &path[..end]))
    }

    /// Returns the last match of `path`, given that of its parent. As in BuildKit, `!dir` does
    /// nothing unless `dir` itself was excluded.
    pub(crate) fn descend(&self, parent: LastMatch, path: &[u8]) -> LastMatch {
        let later = self.rules.iter().enumerate().skip(parent.0.map_or(0, |index| index + 1));
        later.fold(parent, |last, (index, rule)| {
            let applies = (!rule.is_exception || self.excludes(last)) && rule.pattern.matches(path);
            if applies { LastMatch(Some(index)) } else { last }
        })
    }

    pub(crate) fn excludes(&self, last: LastMatch) -> bool {
        last.0.is_some_and(|index| !self.rules[index].is_exception)
    }

    pub(crate) fn excludes_all_below(&self, last: LastMatch, path: &[u8]) -> bool {
        let mut later = self.rules.iter().skip(last.0.map_or(0, |index| index + 1));
        self.excludes(last) && !later.any(|rule| rule.is_exception && rule.pattern.can_match_below(path))
    }
}

fn place(origin: &str, line: Option<usize>) -> String {
    line.map_or_else(|| origin.to_owned(), |line| format!("{origin} line {line}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Ignore {
        Ignore::parse(".dockerignore", text).unwrap()
    }

    #[test]
    fn the_last_matching_pattern_decides() {
        let ignore =
            parse("\u{feff}# note\r\n*.md\r\n ! README*.md \nREADME-secret.md\n/build/\n!./build/keep\n.\n../x\n");
        for path in ["a.md", "README-secret.md", "build", "build/a/b"] {
            assert!(ignore.matches(path.as_bytes()), "{path}");
        }
        for path in ["", "# note", "README.md", "docs/a.md", "build/keep/x", "src/build", "x"] {
            assert!(!ignore.matches(path.as_bytes()), "{path}");
        }
        assert_eq!(ignore.reason(b"build/a").as_deref(), Some(".dockerignore line 5"));
    }

    #[test]
    fn an_exception_for_a_directory_counts_only_if_that_directory_was_excluded() {
        assert!(parse("**/*.key\n!conf").matches(b"conf/a.key"));
        assert!(!parse("*\n**/*.key\n!conf").matches(b"conf/a.key"));
        assert!(parse("*\n!**/*.key\nconf").matches(b"conf/a.key"));
    }

    #[test]
    fn a_directory_is_skipped_unless_an_exception_can_match_in_it() {
        let ignore = parse("*\n!src/*/main.rs\n");
        assert!(ignore.matches_all_below(b"target") && ignore.matches_all_below(b"src/a/b"));
        assert!(!ignore.matches_all_below(b"src") && !ignore.matches_all_below(b"src/a"));
        assert!(!parse("*\n!**/x").matches_all_below(b"target"));
        assert!(parse("!**/x\n*").matches_all_below(b"target"));
    }

    #[test]
    fn a_malformed_pattern_is_reported_with_its_line() {
        let error = Ignore::parse(".dockerignore", "a\n[b\n").unwrap_err().to_string();
        assert!(error.starts_with(".dockerignore line 2: invalid pattern `[b`"), "{error}");
        assert!(Ignore::parse(".dockerignore", "!").is_err());
    }
}
