//! Formats the errors and warnings of a build with an excerpt of the Dockerfile.

use crate::error::{BuildError, Diagnostic, Location};
use std::fmt::Write as _;

/// The number of lines of one instruction that an excerpt shows.
const EXCERPT_LINES_MAX: usize = 8;
/// The number of characters of one line that an excerpt shows.
const EXCERPT_WIDTH_MAX: usize = 160;

/// Returns the lines of the Dockerfile that caused an error, and the failed step's last `output`.
pub fn details(error: &BuildError, output: &str) -> String {
    let mut details = match error {
        BuildError::Dockerfile { text, diagnostic, .. } => excerpt(text, diagnostic.location),
        BuildError::Step { text, location, .. } => excerpt(text, *location),
        _ => String::new(),
    };
    if !output.is_empty() {
        details.push_str("  last output:\n");
        details.extend(output.lines().map(|line| format!("    {line}\n")));
    }
    details
}

/// Formats a warning as `docker build --check` does, with the place, an excerpt and a hint.
pub fn warning(file: &str, text: &str, diagnostic: &Diagnostic) -> String {
    let Diagnostic { location, message, hint, rule } = diagnostic;
    let rule = rule.as_ref().map_or_else(String::new, |rule| format!("{rule} - "));
    let mut out = without_escapes(&format!("WARNING: {rule}{message}"));
    if location.line > 0 {
        let _ = write!(out, "\n  at {}:{}", without_escapes(file), location.line);
    }
    let _ = write!(out, "\n{}", excerpt(text, *location));
    out.extend(hint.iter().map(|hint| format!("  hint: {}\n", without_escapes(hint))));
    out
}

/// Returns the numbered lines of a location, with a mark under its word.
fn excerpt(text: &str, location: Location) -> String {
    let Some(before) = (location.line as usize).checked_sub(1) else { return String::new() };
    let count = (location.end_line as usize).saturating_sub(before).max(1);
    let column = (location.column as usize).saturating_sub(1);
    let mut out = String::new();
    for (at, line) in text.lines().skip(before).take(count.min(EXCERPT_LINES_MAX)).enumerate() {
        // Scroll a long line, so that the word is in view.
        let hidden = if at == 0 && column >= EXCERPT_WIDTH_MAX { column - EXCERPT_WIDTH_MAX / 2 } else { 0 };
        let shown = line.chars().skip(hidden).take(EXCERPT_WIDTH_MAX).map(|c| if c.is_control() { ' ' } else { c });
        let _ = writeln!(out, "{:>5} | {}", before + at + 1, shown.collect::<String>());
        if at == 0 && location.column > 0 {
            let marks = "^".repeat((location.length as usize).clamp(1, EXCERPT_WIDTH_MAX - (column - hidden)));
            let _ = writeln!(out, "      | {}{marks}", " ".repeat(column - hidden));
        }
    }
    if count > EXCERPT_LINES_MAX {
        out.push_str("      | …\n");
    }
    out
}

/// Returns a text as one line without terminal escape sequences and other control characters.
pub fn without_escapes(text: &str) -> String {
    without_controls(text, false)
}

/// Like [`without_escapes`], but keeps colours, tabs and carriage returns, for a step's output.
pub fn harmless(line: &str) -> String {
    without_controls(line, true)
}

fn without_controls(text: &str, keeps_style: bool) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        match character {
            '\x1b' => match rest.next() {
                Some('[') => {
                    let tail = rest.as_str();
                    let end = rest.find(|end| ('@'..='~').contains(end));
                    let style = (keeps_style && end == Some('m')).then(|| tail.split_once('m')).flatten();
                    let is_style = |codes: &str| codes.bytes().all(|byte| (b'0'..=b';').contains(&byte));
                    out.extend(style.filter(|(codes, _)| is_style(codes)).map(|(codes, _)| format!("\x1b[{codes}m")));
                }
                Some(']') => drop(rest.find(|end| matches!(end, '\x07' | '\\'))),
                _ => {}
            },
            '\t' | '\r' if keeps_style => out.push(character),
            '\t' | '\n' => out.push(' '),
            _ if character.is_control() => {}
            _ => out.push(character),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_marks_the_word() {
        let location = Location { line: 2, end_line: 3, column: 6, length: 6 };
        let expected = "    2 | COPY --frmo=a \\\n      |      ^^^^^^\n    3 |  b c\n";
        assert_eq!(excerpt("FROM a\nCOPY\t--frmo=a \\\n b c\nCMD d", location), expected);
        assert_eq!(excerpt("FROM a", Location::default()), "");
        let far = Location { line: 1, end_line: 1, column: 1000, length: u32::MAX };
        assert!(excerpt(&"x".repeat(2000), far).len() < 400);
    }

    #[test]
    fn escape_sequences_are_removed() {
        assert_eq!(without_escapes("a\x1b[31;1mb\x1b]0;title\x07c\u{9b}d\x08\te\x1b"), "abcd e");
        assert_eq!(harmless("\x1b[31;1ma\x1b]52;c;eA==\x07\x1b[2J\x1b[>4;2m\tb\r"), "\x1b[31;1ma\tb\r");
    }
}
