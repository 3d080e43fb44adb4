//! The functions that a template can call.

use super::{OUTPUT_BYTES_MAX, TemplateError, error, float, undefined};
use serde_json::Value;

/// The keywords and functions of Go's templates.
pub(super) const BUILT_IN: [&str; 29] = [
    "if", "else", "with", "range", "end", "len", "printf", "print", "println", "index", "slice", "eq", "ne", "lt",
    "le", "gt", "ge", "and", "or", "not", "html", "urlquery", "break", "continue", "define", "template", "block", "js",
    "call",
];
/// The functions that docker adds for `--format`.
pub(super) const FORMAT_FUNCTIONS: [&str; 9] =
    ["json", "join", "upper", "lower", "title", "split", "pad", "truncate", "toJson"];

/// Evaluates one of the functions of Go and of `--format`.
pub fn call(name: &str, arguments: Vec<Value>) -> Result<Value, TemplateError> {
    let text = |at: usize| arguments.get(at).map(shown).unwrap_or_default();
    let need = |count: usize| {
        if arguments.len() < count { error(format!("{name}: {count} arguments needed")) } else { Ok(()) }
    };
    Ok(match name {
        "json" | "toJson" => {
            need(1)?;
            arguments[0].to_string().into()
        }
        "upper" | "toUpper" => text(0).to_uppercase().into(),
        "lower" | "toLower" => text(0).to_lowercase().into(),
        "title" => {
            let mut inside = false;
            let raised = text(0).chars().fold(String::new(), |mut out, letter| {
                if inside {
                    out.push(letter)
                } else {
                    out.extend(letter.to_uppercase())
                }
                inside = letter.is_alphanumeric() || letter == '_' || letter == '\'';
                out
            });
            raised.into()
        }
        "join" => {
            need(2)?;
            match &arguments[0] {
                Value::Array(items) => items.iter().map(shown).collect::<Vec<_>>().join(&text(1)).into(),
                Value::Null => String::new().into(),
                other => return error(format!("join: {other} is not a list")),
            }
        }
        "split" => {
            need(2)?;
            text(0).split(&text(1)).map(str::to_owned).collect::<Vec<_>>().into()
        }
        "len" => {
            need(1)?;
            length(&arguments[0])?
        }
        "index" => {
            need(1)?;
            index(&arguments[0], &arguments[1..])?
        }
        "slice" => {
            need(1)?;
            let bound =
                |at: usize| arguments.get(at).and_then(Value::as_u64).and_then(|bound| usize::try_from(bound).ok());
            match &arguments[0] {
                Value::String(text) => {
                    let start = bound(1).unwrap_or(0);
                    let end = bound(2).unwrap_or(text.len());
                    match text.get(start..end) {
                        Some(part) => part.into(),
                        None => return error("slice out of range"),
                    }
                }
                Value::Array(items) => {
                    let start = bound(1).unwrap_or(0);
                    let end = bound(2).unwrap_or(items.len());
                    match items.get(start..end) {
                        Some(part) => part.to_vec().into(),
                        None => return error("slice out of range"),
                    }
                }
                other => return error(format!("slice of {other}")),
            }
        }
        "pad" => {
            need(3)?;
            let count = |at: usize| usize::try_from(arguments[at].as_u64().unwrap_or(0).min(1024)).unwrap_or(0);
            format!("{}{}{}", " ".repeat(count(1)), text(0), " ".repeat(count(2))).into()
        }
        "truncate" => {
            need(2)?;
            let limit = usize::try_from(arguments[1].as_u64().unwrap_or(0)).unwrap_or(0);
            text(0).chars().take(limit).collect::<String>().into()
        }
        "html" => text(0)
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;")
            .replace('\'', "&#39;")
            .into(),
        "js" => print(&arguments).chars().map(js_escaped).collect::<String>().into(),
        "call" => return error("call: its first argument is not a function"),
        "urlquery" => print(&arguments).bytes().map(query_escaped).collect::<String>().into(),
        "print" => print(&arguments).into(),
        "println" => format!("{}\n", arguments.iter().map(shown).collect::<Vec<_>>().join(" ")).into(),
        "printf" => {
            need(1)?;
            printf(&text(0), &arguments[1..]).into()
        }
        "not" => {
            need(1)?;
            (!truth(&arguments[0])).into()
        }
        "and" => {
            arguments.iter().find(|value| !truth(value)).or_else(|| arguments.last()).cloned().unwrap_or(Value::Null)
        }
        "or" => {
            arguments.iter().find(|value| truth(value)).or_else(|| arguments.last()).cloned().unwrap_or(Value::Null)
        }
        "eq" => {
            need(2)?;
            arguments[1..].iter().any(|other| same(&arguments[0], other)).into()
        }
        "ne" => {
            need(2)?;
            (!same(&arguments[0], &arguments[1])).into()
        }
        "lt" | "le" | "gt" | "ge" => {
            need(2)?;
            let order = match (float::of(&arguments[0]), float::of(&arguments[1])) {
                (Some(one), Some(other)) => one.partial_cmp(&other),
                _ => Some(text(0).cmp(&text(1))),
            };
            match (name, order) {
                ("lt", Some(order)) => order.is_lt().into(),
                ("le", Some(order)) => order.is_le().into(),
                ("gt", Some(order)) => order.is_gt().into(),
                (_, Some(order)) => order.is_ge().into(),
                (_, None) => false.into(),
            }
        }
        other => return Err(undefined(other)),
    })
}

pub(super) fn length(value: &Value) -> Result<Value, TemplateError> {
    Ok(match value {
        Value::String(text) => text.len().into(),
        Value::Array(items) => items.len().into(),
        Value::Object(map) => map.len().into(),
        Value::Null => 0.into(),
        other => return error(format!("len of {other}")),
    })
}

pub(super) fn index(subject: &Value, keys: &[Value]) -> Result<Value, TemplateError> {
    let empty = Value::from("");
    let mut here = subject;
    for key in keys {
        here = match (here, key) {
            (Value::Array(items), Value::Number(at)) => {
                let at = at.as_u64().and_then(|at| usize::try_from(at).ok());
                at.and_then(|at| items.get(at)).map_or_else(|| error("index out of range"), Ok)?
            }
            (Value::Object(map), key) => map.get(&shown(key)).unwrap_or(&empty),
            _ => return error("index of a plain value"),
        };
    }
    Ok(here.clone())
}

fn js_escaped(letter: char) -> String {
    let is_invisible = (letter.is_control() || letter.is_whitespace()) && !matches!(letter, ' ' | '\x7f');
    match letter {
        '\\' | '\'' | '"' => format!("\\{letter}"),
        _ if is_invisible || "<>&=".contains(letter) => format!("\\u{:04X}", u32::from(letter)),
        _ => letter.to_string(),
    }
}

fn query_escaped(byte: u8) -> String {
    match byte {
        b' ' => "+".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    }
}

/// Compares two values as `eq` does.
pub fn same(one: &Value, other: &Value) -> bool {
    match (one.as_f64(), other.as_f64()) {
        (Some(one), Some(other)) => (one - other).abs() == 0.0,
        _ => one == other,
    }
}

/// Implements Go's `print`, which puts a space between two values if neither is a string.
fn print(arguments: &[Value]) -> String {
    let mut out = String::new();
    for (at, value) in arguments.iter().enumerate() {
        if at > 0 && !value.is_string() && !arguments[at - 1].is_string() {
            out.push(' ');
        }
        out.push_str(&shown(value));
    }
    out
}

/// Implements Go's `printf` for `%s %v %d %q %t %o %x %e %f %g %%`, with width, precision and the
/// flags `-`, `+`, `0` and space.
fn printf(format: &str, arguments: &[Value]) -> String {
    let mut out = String::new();
    let mut arguments = arguments.iter();
    let mut letters = format.chars().peekable();
    while let Some(letter) = letters.next().filter(|_| out.len() <= OUTPUT_BYTES_MAX) {
        if letter != '%' {
            out.push(letter);
            continue;
        }
        let flags: String = std::iter::from_fn(|| letters.next_if(|flag| "-+0 ".contains(*flag))).collect();
        let mut width = 0usize;
        while let Some(digit) = letters.next_if(char::is_ascii_digit) {
            width = (width * 10 + digit.to_digit(10).unwrap_or(0) as usize).min(4096);
        }
        let mut precision = None;
        if letters.next_if_eq(&'.').is_some() {
            let mut digits = 0usize;
            while let Some(digit) = letters.next_if(char::is_ascii_digit) {
                digits = (digits * 10 + digit.to_digit(10).unwrap_or(0) as usize).min(OUTPUT_BYTES_MAX);
            }
            precision = Some(digits);
        }
        let verb = letters.next();
        if verb == Some('%') {
            out.push('%');
            continue;
        }
        let Some(argument) = arguments.next() else {
            out.push_str("%!(MISSING)");
            continue;
        };
        let mut text = match verb {
            Some('q') => format!("{:?}", shown(argument)),
            Some('x') if argument.is_string() => {
                let digits = shown(argument).into_bytes().into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
                digits.filter_map(|digit| char::from_digit(u32::from(digit), 16)).collect()
            }
            Some('o') => argument.as_u64().map_or_else(|| shown(argument), |number| format!("{number:o}")),
            Some('x') => argument.as_u64().map_or_else(|| shown(argument), |number| format!("{number:x}")),
            Some(verb @ ('e' | 'f' | 'g')) => float::format(float::of(argument).unwrap_or(0.0), verb, precision),
            Some('v') if argument.is_f64() => float::format(float::of(argument).unwrap_or(0.0), 'g', precision),
            Some('s') if precision.is_some() => shown(argument).chars().take(precision.unwrap_or(0)).collect(),
            _ => shown(argument),
        };
        if argument.is_number() && !text.starts_with('-') {
            text.insert_str(0, ["+", " "].into_iter().find(|sign| flags.contains(sign)).unwrap_or_default());
        }
        let fill = width.saturating_sub(text.chars().count());
        if flags.contains('-') {
            text.push_str(&" ".repeat(fill));
        } else if flags.contains('0') {
            text.insert_str(usize::from(argument.is_number() && text.starts_with(['-', '+', ' '])), &"0".repeat(fill));
        } else {
            text.insert_str(0, &" ".repeat(fill));
        }
        out.push_str(&text);
    }
    out
}

/// Returns false for the values that `if` treats as empty.
pub fn truth(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Formats a value as Go's templates do.
pub fn shown(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Value::Object(map) => {
            let pairs: Vec<String> = map.iter().map(|(key, value)| format!("{key}:{}", shown(value))).collect();
            format!("map[{}]", pairs.join(" "))
        }
        Value::Number(number) if number.is_f64() => float::format(number.as_f64().unwrap_or(0.0), 'g', None),
        other => other.to_string(),
    }
}
