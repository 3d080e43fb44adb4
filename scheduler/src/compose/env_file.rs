//! Parses the files listed under `env_file`, which hold one variable per line.

use super::document::{Node, Value};
use super::service::joined;
use super::{ComposeError, Reader};
use std::path::Path;

impl Reader<'_> {
    /// Returns the variables of all listed files, in order.
    pub(super) fn env_files(&self, node: &Node, path: &str) -> Result<Vec<String>, ComposeError> {
        let one = std::slice::from_ref(node);
        let nodes: &[Node] = if let Value::List(nodes) = &node.value { nodes } else { one };
        let mut env = Vec::new();
        for node in nodes {
            let (mut file, mut required) = (String::new(), true);
            if let Value::Map(entries) = &node.value {
                for (key, node) in entries {
                    match key.text.as_str() {
                        "path" => file = self.text(node)?,
                        "required" => required = self.boolean(node)?,
                        _ => return Err(self.unknown(key, &format!("{path}.env_file"), &["path", "required"])),
                    }
                }
            } else {
                file = self.text(node)?;
            }
            let whole = joined(self.folder, &file);
            match (self.files)(Path::new(&whole)) {
                Ok(text) => env.extend(variables(&text, self.environment)),
                Err(error) if !required && error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(self.fail(node.place, format!("failed to read {whole}: {error}"))),
            }
        }
        Ok(env)
    }
}

/// Parses `NAME=VALUE` lines. A bare name takes its value from the environment, and is skipped if
/// it is unset there.
fn variables(text: &str, environment: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let each = lines.filter_map(|line| {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name.trim_end(), unquoted(value.trim_start()).to_owned()),
            None => (line, environment(line)?),
        };
        Some(format!("{name}={value}"))
    });
    each.collect()
}

/// Strips the quotes from a quoted value, or the trailing comment from an unquoted one.
fn unquoted(value: &str) -> &str {
    let quote = value.chars().next().filter(|first| matches!(first, '"' | '\''));
    let quoted = quote.and_then(|quote| value[1..].split_once(quote));
    quoted.map_or_else(|| value.split(" #").next().unwrap_or_default().trim_end(), |(inner, _)| inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_become_variables() {
        let text = "# shop\n\nA=1\nexport B = two words # why\nC=\"a # b\"\nD='x'\nE=\nSET\nUNSET\nF=a=b\n";
        let environment = |name: &str| (name == "SET").then(|| "yes".to_owned());
        assert_eq!(variables(text, &environment), ["A=1", "B=two words", "C=a # b", "D=x", "E=", "SET=yes", "F=a=b"]);
    }
}
