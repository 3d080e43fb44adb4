//! Checks that public functions return typed errors, so that callers need not parse messages.

use super::{code, is_test, none, shipped, sources};

#[test]
fn no_public_function_returns_a_string_error() {
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name) && !name.starts_with("xtask/")) {
        let text: String = code(shipped(text)).flat_map(|(_, line)| [line.trim(), " "]).collect();
        let functions =
            text.match_indices("pub ").map(|(at, _)| signature(&text[at..])).filter(|item| is_function(item));
        found.extend(functions.filter(|item| fails_with_a_text(item)).map(|item| format!("{name}: {item}")));
    }
    none("a function that others call returns an error type, not `Result<_, String>`", &found);
}

/// Returns an item's text before its body.
fn signature(text: &str) -> &str {
    let head = text.split(['{', ';']).next().unwrap_or(text);
    head.split(" where ").next().unwrap_or(head).trim()
}

fn is_function(item: &str) -> bool {
    let words = item.split_whitespace().skip(1);
    words.take_while(|word| ["async", "const", "unsafe", "fn"].contains(word)).any(|word| word == "fn")
}

/// Returns `true` if the function signature `item` has the return type `Result<…, String>`.
fn fails_with_a_text(item: &str) -> bool {
    let Some(inner) = item.strip_suffix(", String>") else { return false };
    let mut depth = 0;
    for (at, letter) in inner.char_indices().rev() {
        match letter {
            '>' if !inner[..at].ends_with('-') => depth += 1,
            '<' if depth == 0 => return inner[..at].ends_with("Result"),
            '<' => depth -= 1,
            _ => {}
        }
    }
    false
}
