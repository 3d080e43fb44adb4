//! Checks the names in all code, and the bindings of production code.

use super::{code, is_test, none, sources, words};

/// Words that say nothing about a value. Write `reply`, `query`, `request`, `limit` and the like.
const VAGUE: [&str; 7] = ["told", "tell", "look", "asked", "said", "most", "beyond"];

/// Returns the lines of code for which `is_wrong` holds.
fn lines_where(includes_tests: bool, is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| includes_tests || !is_test(name)) {
        let lines = code(text).filter(|(_, line)| is_wrong(line.trim()));
        found.extend(lines.map(|(at, line)| format!("{name}:{at}: {}", line.trim())));
    }
    found
}

fn declares_vague_name(line: &str) -> bool {
    let outside_strings: String = line.split('"').step_by(2).collect();
    let words: Vec<&str> = words(&outside_strings).collect();
    let is_declared = words.windows(2).any(|pair| ["let", "mut", "fn"].contains(&pair[0]) && VAGUE.contains(&pair[1]));
    is_declared || VAGUE.iter().any(|word| words.contains(word) && outside_strings.contains(&format!("{word}: ")))
}

#[test]
fn names_say_what_they_hold() {
    none("replace the words listed in VAGUE", &lines_where(true, declares_vague_name));
}

/// Returns true for `let (a, b) = (x, y);`.
fn binds_tuple_literal(line: &str) -> bool {
    let Some((_, value)) = line.strip_prefix("let (").and_then(|rest| rest.split_once(") = ")) else { return false };
    value.starts_with('(') && value.strip_suffix(';') == Some(super::call(value))
}

#[test]
fn a_let_binds_one_value() {
    none("write one `let` for each value", &lines_where(false, binds_tuple_literal));
}
