//! Reads and writes JSON, YAML and TOML, with the layout of the libraries in consul-template.

use super::Arguments;
use super::texts::ELEMENT_BYTES;
use crate::snapshot::struct_fields;
use serde_json::{Map, Value};
use text::template::{MAP_BYTES, TemplateError};

pub(super) const NAMES: &str =
    "parseJSON parseYAML toJSON toJSONPretty toTOML toUnescapedJSON toUnescapedJSONPretty toYAML";

pub(super) fn call(arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
    let name = arguments.name;
    let [value] = arguments.exactly()?;
    if matches!(name, "toJSONPretty" | "toUnescapedJSONPretty" | "toYAML" | "toTOML") {
        arguments.check_size(indentation(value, 0), 1)?;
    }
    Ok(match name {
        "parseJSON" | "parseYAML" if value == "" => Map::new().into(),
        "parseJSON" => {
            let text = arguments.text(value)?;
            arguments.check_size(text.matches(['{', ',']).count(), ELEMENT_BYTES)?;
            arguments.check_maps(text.matches(['{', '[']).count())?;
            with_floats(serde_json::from_str(text).map_err(|error| arguments.fail(error))?)
        }
        "parseYAML" => parse_yaml(arguments, arguments.text(value)?)?,
        "toYAML" => yaml_block(value, 0).trim().into(),
        "toTOML" => {
            let mut out = String::new();
            toml_table(arguments, arguments.map(value)?, &[], &mut out)?;
            out.trim().into()
        }
        _ => json(value, name.ends_with("Pretty").then_some(0), !name.contains("Unescaped")).into(),
    })
}

/// Checks the size before parsing, and again once the parser has expanded the aliases.
fn parse_yaml(arguments: &Arguments<'_>, text: &str) -> Result<Value, TemplateError> {
    let entries = text.split_whitespace().filter(|word| word.ends_with([':', '-', '?'])).count();
    arguments.check_maps(entries + text.matches(['{', '[', ',']).count())?;
    let root = yaml::parse("", text).map_err(|error| arguments.fail(error))?.into_iter().next().unwrap_or_default();
    arguments.check_maps(yaml_maps(&root) + root.bytes() / MAP_BYTES)?;
    serde_json::to_value(&root).map_err(|error| arguments.fail(error))
}

fn yaml_maps(node: &yaml::Node) -> usize {
    match &node.value {
        yaml::Value::List(items) => items.iter().map(yaml_maps).sum(),
        yaml::Value::Map(entries) => 1 + entries.iter().map(|(_, item)| yaml_maps(item)).sum::<usize>(),
        _ => 0,
    }
}

/// Returns the sum of the depths of all lines, if each element and each line of a text gets one.
fn indentation(value: &Value, depth: usize) -> usize {
    let inner: usize = match value {
        Value::String(text) => text.matches('\n').count().saturating_mul(depth),
        Value::Array(items) => items.iter().map(|item| indentation(item, depth + 1)).sum(),
        Value::Object(map) => map.values().map(|item| indentation(item, depth + 1)).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    };
    depth + inner
}

/// Converts all numbers to floating point, which is the type that Go's JSON parser gives them.
fn with_floats(value: Value) -> Value {
    match value {
        Value::Number(number) => number.as_f64().into(),
        Value::Array(items) => items.into_iter().map(with_floats).collect(),
        Value::Object(map) => map.into_iter().map(|(key, item)| (key, with_floats(item))).collect(),
        other => other,
    }
}

/// Prints JSON as Go does. With a `depth`, each element gets a line of its own.
pub(super) fn json(value: &Value, depth: Option<usize>, escapes_html: bool) -> String {
    let inner = |value: &Value| json(value, depth.map(|depth| depth + 1), escapes_html);
    let line = |more: usize| depth.map_or_else(String::new, |depth| format!("\n{}", "  ".repeat(depth + more)));
    let enclose = |open: char, items: Vec<String>, close: char| match items.is_empty() {
        true => format!("{open}{close}"),
        false => format!("{open}{}{}{}{close}", line(1), items.join(&format!(",{}", line(1))), line(0)),
    };
    match value {
        Value::Array(items) => enclose('[', items.iter().map(inner).collect(), ']'),
        Value::Object(map) => {
            let names: Vec<&str> = match struct_fields(map) {
                Some(fields) => fields.collect(),
                None => map.keys().map(String::as_str).collect(),
            };
            let colon = if depth.is_some() { ": " } else { ":" };
            enclose('{', names.into_iter().map(|name| inner(&name.into()) + colon + &inner(&map[name])).collect(), '}')
        }
        Value::String(_) if escapes_html => {
            value.to_string().replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
        }
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or(0.0).to_string(),
        _ => value.to_string(),
    }
}

/// Prints YAML without the indentation of its first line. As in go-yaml, a list is not indented
/// below its key.
fn yaml_block(value: &Value, depth: usize) -> String {
    let line = |depth: usize| format!("\n{}", "  ".repeat(depth));
    let entry = |(key, item): (&String, &Value)| {
        let key = yaml_scalar(&key.as_str().into());
        match item {
            Value::Array(items) if !items.is_empty() => format!("{key}:{}{}", line(depth), yaml_block(item, depth)),
            Value::Object(map) if !map.is_empty() => {
                format!("{key}:{}{}", line(depth + 1), yaml_block(item, depth + 1))
            }
            _ => format!("{key}: {}", yaml_block(item, depth + 1)),
        }
    };
    match value {
        Value::Array(items) if !items.is_empty() => {
            items.iter().map(|item| format!("- {}", yaml_block(item, depth + 1))).collect::<Vec<_>>().join(&line(depth))
        }
        Value::Object(map) if !map.is_empty() => map.iter().map(entry).collect::<Vec<_>>().join(&line(depth)),
        Value::String(text) if fits_literal_block(text) => {
            let indented = |part: &str| line(if part.is_empty() { 0 } else { depth.max(1) }) + part;
            String::from(if text.ends_with('\n') { "|" } else { "|-" })
                + &text.lines().map(indented).collect::<String>()
        }
        _ => yaml_scalar(value),
    }
}

fn fits_literal_block(text: &str) -> bool {
    let is_plain = |letter: char| letter == '\n' || !(letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}'));
    let has_odd_space = text.starts_with([' ', '\n']) || text.ends_with(' ') || text.ends_with("\n\n");
    text.contains('\n') && text.chars().all(is_plain) && !has_odd_space && !text.contains(" \n")
}

fn yaml_scalar(value: &Value) -> String {
    let text = value.is_string().then(|| yaml::to_string(value).ok()).flatten();
    text.map_or_else(|| json(value, None, false), |text| text.trim_end().to_owned())
}

/// Prints the plain values of the table at `path`, and then its tables.
fn toml_table(
    arguments: &Arguments<'_>,
    map: &Map<String, Value>,
    path: &[String],
    out: &mut String,
) -> Result<(), TemplateError> {
    let indent = "  ".repeat(path.len());
    let tables = |value: &'_ Value| match value {
        Value::Array(items) => !items.is_empty() && items.iter().all(Value::is_object),
        _ => value.is_object(),
    };
    for (key, value) in map.iter().filter(|(_, value)| !tables(value) && !value.is_null()) {
        *out += &format!("{indent}{} = {}\n", toml_key(key), toml_value(arguments, value)?);
    }
    for (key, value) in map.iter().filter(|(_, value)| tables(value)) {
        let inner = [path, &[toml_key(key)]].concat();
        let name = inner.join(".");
        let gap = if path.is_empty() || value.is_array() { "\n" } else { "" };
        let head = if value.is_array() { format!("[[{name}]]") } else { format!("[{name}]") };
        for table in value.as_array().map_or_else(|| std::slice::from_ref(value), Vec::as_slice) {
            arguments.check_size(1, out.len())?;
            *out += &format!("{gap}{indent}{head}\n");
            toml_table(arguments, arguments.map(table)?, &inner, out)?;
        }
    }
    Ok(())
}

fn toml_key(key: &str) -> String {
    let is_bare = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_bare { key.to_owned() } else { Value::from(key).to_string() }
}

fn toml_value(arguments: &Arguments<'_>, value: &Value) -> Result<String, TemplateError> {
    let joined = |parts: Result<Vec<String>, TemplateError>| parts.map(|parts| parts.join(", "));
    let entry = |(key, item): (&String, &Value)| Ok(format!("{} = {}", toml_key(key), toml_value(arguments, item)?));
    Ok(match value {
        Value::Null => return Err(arguments.fail("TOML has no null")),
        Value::Array(items) => format!("[{}]", joined(items.iter().map(|item| toml_value(arguments, item)).collect())?),
        Value::Object(map) => format!("{{{}}}", joined(map.iter().map(entry).collect())?),
        _ => value.to_string(),
    })
}
