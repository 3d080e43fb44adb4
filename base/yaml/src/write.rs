//! Writes a tree as YAML in block style.
//!
//! A string is quoted whenever a parser of YAML 1.1 or 1.2 could take it for something else, so
//! `no`, `22:22` and `2020-01-01` come back as strings from every parser.

use crate::{Node, Value, scalar};
use std::fmt::Write;

/// Words that YAML 1.1 reads as something other than a string, in lower case.
const RESERVED: [&str; 11] = ["y", "n", "yes", "no", "on", "off", "<<", "=", ".inf", "+.inf", ".nan"];

/// Returns `node` as a YAML document that ends with a newline.
#[must_use]
pub fn write(node: &Node) -> String {
    let mut out = String::new();
    block(node, 0, &mut out);
    out
}

/// Appends `node`. The caller has written the indentation of its first line.
fn block(node: &Node, indent: usize, out: &mut String) {
    let start_line = |index: usize, out: &mut String| out.push_str(&" ".repeat(if index == 0 { 0 } else { indent }));
    match &node.value {
        Value::List(nodes) if !nodes.is_empty() => {
            for (index, node) in nodes.iter().enumerate() {
                start_line(index, out);
                out.push_str("- ");
                block(node, indent + 2, out);
            }
        }
        Value::Map(entries) if !entries.is_empty() => {
            for (index, (key, node)) in entries.iter().enumerate() {
                start_line(index, out);
                entry(key, node, indent + 2, out);
            }
        }
        value => {
            out.push_str(&inline(value));
            out.push('\n');
        }
    }
}

fn entry(key: &Node, node: &Node, indent: usize, out: &mut String) {
    out.push_str(&inline(&key.value));
    out.push(':');
    if let Some(tag) = &node.tag {
        out.push_str(" !");
        out.push_str(tag);
    }
    let is_nested = match &node.value {
        Value::List(nodes) => !nodes.is_empty(),
        Value::Map(entries) => !entries.is_empty(),
        _ => false,
    };
    out.push_str(&if is_nested { format!("\n{}", " ".repeat(indent)) } else { " ".to_owned() });
    block(node, indent, out);
}

/// Formats a scalar or an empty collection.
fn inline(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Octal(value) => format!("0{value:o}"),
        Value::Float(value) => value.to_string(),
        Value::Text(text) if is_plain(text) => text.clone(),
        Value::Text(text) => quoted(text),
        Value::List(_) => "[]".to_owned(),
        Value::Map(_) => "{}".to_owned(),
    }
}

fn is_plain(text: &str) -> bool {
    // YAML 1.1 reads `22:22` as a number in base 60 and `2020-01-01` as a date.
    let is_time = text.starts_with(|first: char| first.is_ascii_digit() || "+-".contains(first))
        && text.contains([':', '-'])
        && text.chars().all(|letter| letter.is_ascii_digit() || "+-_:. TtZ".contains(letter));
    let is_option = text.starts_with('-') && text.trim_start_matches('-').starts_with(char::is_alphanumeric);
    let starts_well = is_option || !text.starts_with(|first: char| "-?:,[]{}#&*!|>'\"%@` ".contains(first));
    starts_well
        && !is_time
        && !text.starts_with("...")
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !text.contains(" #")
        && !text.contains(needs_escape)
        && !RESERVED.contains(&text.to_ascii_lowercase().as_str())
        && matches!(scalar::resolve(text), Value::Text(_))
}

/// Returns true for the characters that YAML forbids or treats as line breaks.
fn needs_escape(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => out.extend(letter.escape_default()),
            _ if needs_escape(letter) => write!(out, "\\u{:04x}", u32::from(letter)).unwrap_or_default(),
            _ => out.push(letter),
        }
    }
    out + "\""
}
