//! The parser directives at the top of a file: `# syntax=`, `# escape=` and `# check=`.

use super::fault::{Fault, Span, quoted};
use crate::error::Diagnostic;
use oci::Reference;

/// The directives of one file.
#[derive(Debug, Clone)]
pub(crate) struct Directives {
    pub(crate) escape: char,
    pub(crate) syntax: Option<(String, Span)>,
    pub(crate) check: Option<(String, Span)>,
    /// The number of lines that the directives take.
    pub(crate) lines: u32,
}

impl Directives {
    /// Reads directives up to the first line that is none.
    pub(crate) fn read(text: &str) -> Result<Self, Diagnostic> {
        let mut escape = None;
        let mut syntax = None;
        let mut check = None;
        let mut lines = 0;
        for line in without_mark(text).lines() {
            let Some((name, value)) = line.trim_start().strip_prefix('#').and_then(assignment) else { break };
            let slot = match name.as_str() {
                "escape" => &mut escape,
                "syntax" => &mut syntax,
                "check" => &mut check,
                _ => break,
            };
            lines += 1;
            let span = Span::line(lines, line);
            if slot.is_some() {
                return Err(Fault::new(format!("the directive {name} appears twice")).hint("remove one").at(&span));
            }
            *slot = Some((value.to_owned(), span));
        }
        let escape = match escape {
            None => '\\',
            Some((value, _)) if value == "\\" => '\\',
            Some((value, _)) if value == "`" => '`',
            Some((value, span)) => {
                let fault = Fault::new(format!("invalid escape character {}", quoted(&value)));
                return Err(fault.word(&value).hint("use \\ or `").at(&span));
            }
        };
        Ok(Self { escape, syntax, check, lines })
    }
}

/// Splits the comment `name = value`, and returns the name in lower case.
pub(crate) fn assignment(comment: &str) -> Option<(String, &str)> {
    let (name, value) = comment.split_once('=').filter(|(_, value)| !value.is_empty())?;
    Some((name.trim_ascii().to_ascii_lowercase(), value.trim_ascii()))
}

/// Removes a byte order mark.
pub(crate) fn without_mark(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// Accepts any version of docker's own front end, also from a mirror.
pub(crate) fn check_front_end(syntax: &str) -> Result<(), Fault> {
    let name = syntax.split_whitespace().next().unwrap_or_default();
    let is_dockers = |reference: Reference| {
        let path = format!("/{}", reference.repository());
        path.ends_with("/docker/dockerfile") || path.ends_with("/docker/dockerfile-upstream")
    };
    if name == "dockerfile.v0" || name.parse().is_ok_and(is_dockers) {
        return Ok(());
    }
    Err(Fault::new(format!("the front end {} is not supported", quoted(name)))
        .word(name)
        .hint("shoal reads the language of docker/dockerfile itself and runs no other front end"))
}
