//! Expands variables in a compose file: `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME-default}`,
//! `${NAME:?message}`, `${NAME:+instead}` and `$$`. Defaults may contain variables.

/// Maximum nesting depth of default values, as in `${A:-${B:-x}}`. Real files use about two levels.
const DEPTH_MAX: usize = 16;

/// The callbacks passed to [`expand`].
struct Source<'a> {
    environment: &'a dyn Fn(&str) -> Option<String>,
    unset: &'a dyn Fn(&str),
}

/// Expands the variables in `text`, or returns an error message. An unset variable without a
/// default expands to an empty string and is reported to `unset`.
pub(super) fn expand(
    text: &str,
    environment: &dyn Fn(&str) -> Option<String>,
    unset: &dyn Fn(&str),
) -> Result<String, String> {
    Source { environment, unset }.expand(text, 0)
}

impl Source<'_> {
    fn expand(&self, text: &str, depth: usize) -> Result<String, String> {
        if depth > DEPTH_MAX {
            return Err(format!("variable defaults are nested deeper than {DEPTH_MAX}"));
        }
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(at) = rest.find('$') {
            out.push_str(&rest[..at]);
            let after = &rest[at + 1..];
            if let Some(next) = after.strip_prefix('$') {
                out.push('$');
                rest = next;
            } else if let Some(inner) = after.strip_prefix('{') {
                let end = closing(inner).ok_or_else(|| format!("${{{inner}: the brace is not closed"))?;
                out.push_str(&self.braced(&inner[..end], depth)?);
                rest = &inner[end + 1..];
            } else {
                let end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after.len());
                if end == 0 {
                    return Err("a literal $ must be written as $$".to_owned());
                }
                out.push_str(&self.plain(&after[..end]));
                rest = &after[end..];
            }
        }
        out.push_str(rest);
        Ok(out)
    }

    fn plain(&self, name: &str) -> String {
        (self.environment)(name).unwrap_or_else(|| {
            (self.unset)(name);
            String::new()
        })
    }

    fn braced(&self, inner: &str, depth: usize) -> Result<String, String> {
        let end = inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len());
        let (name, operation) = inner.split_at(end);
        if name.is_empty() {
            return Err(format!("${{{inner}}}: a name is missing"));
        }
        if operation.is_empty() {
            return Ok(self.plain(name));
        }
        let value = (self.environment)(name);
        let full = value.clone().filter(|value| !value.is_empty());
        // The text after an operator such as `:-` may itself contain variables. Expand it lazily,
        // so that an unused default causes no warning or error.
        let otherwise = |text: &str| self.expand(text, depth + 1);
        for (operator, value) in [(":-", &full), ("-", &value)] {
            if let Some(default) = operation.strip_prefix(operator) {
                return value.clone().map_or_else(|| otherwise(default), Ok);
            }
        }
        for (operator, value) in [(":?", &full), ("?", &value)] {
            if let Some(message) = operation.strip_prefix(operator) {
                return match value {
                    Some(value) => Ok(value.clone()),
                    None => Err(format!("{name} is not set: {}", otherwise(message)?)),
                };
            }
        }
        for (operator, value) in [(":+", &full), ("+", &value)] {
            if let Some(instead) = operation.strip_prefix(operator) {
                return if value.is_some() { otherwise(instead) } else { Ok(String::new()) };
            }
        }
        Err(format!("${{{inner}}} is invalid: expected ${{NAME}}, ${{NAME:-default}} or ${{NAME:?message}}"))
    }
}

/// Returns the index of the `}` that closes a `${` just before `text`, skipping nested `${…}`.
fn closing(text: &str) -> Option<usize> {
    let (mut open, mut before) = (1usize, ' ');
    for (at, c) in text.char_indices() {
        match c {
            '{' if before == '$' => open += 1,
            '}' => open -= 1,
            _ => {}
        }
        if open == 0 {
            return Some(at);
        }
        before = c;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_is_replaced() {
        let environment = |name: &str| match name {
            "TAG" => Some("1.2".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        for (text, wanted) in [
            ("web:$TAG", "web:1.2"),
            ("web:${TAG}-x", "web:1.2-x"),
            ("${NONE:-a}${EMPTY:-b}${EMPTY-c}", "ab"),
            ("$$HOME", "$HOME"),
            ("${TAG:+yes}${NONE:+no}", "yes"),
            ("plain", "plain"),
            ("${NONE:-${EMPTY:-${TAG}}}!", "1.2!"),
            ("${TAG:-${NONE}}", "1.2"),
            ("${NONE-$TAG}${TAG:+v$TAG}", "1.2v1.2"),
            ("{${TAG}}", "{1.2}"),
        ] {
            let silent = |name: &str| panic!("{name} was reported as unset");
            assert_eq!(expand(text, &environment, &silent).unwrap(), wanted);
        }
        let unset = std::cell::RefCell::new(Vec::new());
        let told = |name: &str| unset.borrow_mut().push(name.to_owned());
        assert_eq!(expand("a$NONE-${NADA}${EMPTY}", &environment, &told).unwrap(), "a-");
        assert_eq!(unset.take(), ["NONE", "NADA"]);
        assert_eq!(expand("${NONE:?set it}", &environment, &told).unwrap_err(), "NONE is not set: set it");
        let deep = "${NONE:-".repeat(100_000) + &"}".repeat(100_000);
        for bad in ["${TAG", "$ x", "${}", "${TAG~}", "${NONE:-${TAG}", &deep] {
            assert!(expand(bad, &environment, &told).is_err(), "{bad}");
        }
    }
}
