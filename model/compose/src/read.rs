//! Reads YAML nodes into the types of the model.
//!
//! Reading and merging are one operation: [`Merge::merge`] merges a node into the value built from
//! earlier files. Scalars replace the old value, mappings merge key by key, and lists are appended.
//! The first file is merged into default values. Source: the Compose specification, chapter
//! "Merge".

pub(crate) mod forms;
mod section;
mod values;
pub(crate) mod words;

pub use section::Origin;
pub(crate) use section::{EXTENSIONS, Section, is_unset, keywords, merge_keys, sections};
pub(crate) use values::{Item, append, merge_entries};

use crate::{Environment, Report, path};
use std::fmt::Display;
use std::path::PathBuf;
use yaml::{Node, Place, Value};

/// The memory that an entry of a list or mapping takes in the model, roughly and without its text.
const ENTRY_BYTES: usize = 512;

/// A type that can be read from a compose file.
pub(crate) trait Merge: Default {
    /// Merges `node` into `self`. Problems go to the reader's report, and leave `self` usable.
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>);
}

/// The context in which the nodes of one file are read.
pub(crate) struct Reader<'a> {
    pub(crate) report: &'a mut Report,
    pub(crate) environment: &'a Environment,
    /// The folder against which relative paths are resolved.
    pub(crate) folder: PathBuf,
    /// True if this file overrides an earlier one. A key without a value then keeps the earlier
    /// value.
    pub(crate) is_override: bool,
    /// The keys that lead to the current node, such as `services`, `web`, `ports`.
    pub(crate) keys: Vec<String>,
}

impl Reader<'_> {
    /// Merges `node`, the YAML value of `key`, into `value` with the function `merge`. The tags
    /// `!reset` and `!override` are applied first.
    pub(crate) fn apply<T: Default>(
        &mut self,
        key: &str,
        value: &mut T,
        node: &Node,
        merge: impl FnOnce(&mut T, &Node, &mut Self),
    ) {
        if matches!(node.tag.as_deref(), Some("reset" | "override")) {
            *value = T::default();
        }
        if !is_reset(node) && self.report.allow_copy(&node.place, 0) {
            self.keys.push(key.to_owned());
            merge(value, node, self);
            self.keys.pop();
        }
    }

    /// Reads `node` into a new value.
    pub(crate) fn read<T: Merge>(&mut self, node: &Node) -> T {
        let mut value = T::default();
        value.merge(node, self);
        value
    }

    /// Reports an error about the current key. Only the first error at a position is kept, because
    /// later ones follow from it.
    pub(crate) fn fail(&mut self, place: &Place, reason: impl Display) {
        if !self.report.is_settled(place) {
            self.report.error(place, self.message(reason));
        }
    }

    pub(crate) fn warn(&mut self, place: &Place, reason: impl Display) {
        self.report.warn(place, self.message(reason));
    }

    fn message(&self, reason: impl Display) -> String {
        if self.keys.is_empty() { reason.to_string() } else { format!("{}: {reason}", self.keys.join(".")) }
    }

    /// Reports that `node` is not of the expected `kind`, such as "a list".
    pub(crate) fn expected(&mut self, node: &Node, kind: &str) {
        let found = match node.value {
            Value::Null if self.is_override => return,
            Value::Null => "nothing",
            Value::Bool(_) | Value::Int(_) | Value::Octal(_) | Value::Float(_) if kind == "a string" => {
                return self.fail(&node.place, "expected a string; put the value in quotes");
            }
            Value::Bool(_) => "a boolean",
            Value::Int(_) | Value::Octal(_) | Value::Float(_) => "a number",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        };
        self.fail(&node.place, format!("expected {kind}, found {found}"));
    }

    /// Returns the text of `node`. Reports an error if it is not a string.
    pub(crate) fn text<'n>(&mut self, node: &'n Node) -> Option<&'n str> {
        if node.text().is_none() {
            self.expected(node, "a string");
        }
        node.text()
    }

    /// Returns a string, number or boolean as text, or reports that `node` is none of these.
    pub(crate) fn scalar(&mut self, node: &Node) -> Option<String> {
        match &node.value {
            Value::Text(text) => return Some(text.clone()),
            Value::Bool(value) => return Some(value.to_string()),
            Value::Int(value) => return Some(value.to_string()),
            Value::Octal(value) => return Some(value.to_string()),
            Value::Float(value) => return Some(values::show_float(*value)),
            Value::Null | Value::List(_) | Value::Map(_) => self.expected(node, "a string or a number"),
        }
        None
    }

    /// Parses a scalar with `parse`, and reports its error.
    pub(crate) fn parse<T, E: Display>(&mut self, node: &Node, parse: impl FnOnce(&str) -> Result<T, E>) -> Option<T> {
        let text = self.scalar(node)?;
        parse(&text).map_err(|error| self.fail(&node.place, format!("invalid value {text:?}: {error}"))).ok()
    }

    /// Returns the items of the list `node`, except those tagged `!reset`. Reports an error if it
    /// is not a list.
    pub(crate) fn list<'n>(&mut self, node: &'n Node) -> Vec<&'n Node> {
        let Value::List(nodes) = &node.value else {
            self.expected(node, "a list");
            return Vec::new();
        };
        if !self.report.allow_copy(&node.place, nodes.len() * ENTRY_BYTES) {
            return Vec::new();
        }
        nodes.iter().filter(|node| !is_reset(node)).collect()
    }

    /// Returns the entries of `node`. Reports an error if it is not a mapping.
    pub(crate) fn entries<'n>(&mut self, node: &'n Node) -> Vec<Entry<'n>> {
        let Value::Map(entries) = &node.value else {
            self.expected(node, "a mapping");
            return Vec::new();
        };
        if !self.report.allow_copy(&node.place, entries.len() * ENTRY_BYTES) {
            return Vec::new();
        }
        entries
            .iter()
            .map(|(key, node)| Entry { key: key.text().unwrap_or_default(), place: &key.place, node })
            .collect()
    }

    /// Resolves a path on the host against the file's folder. A leading `~` stands for `$HOME`.
    pub(crate) fn path(&mut self, text: &str) -> String {
        let home = self.environment.get("HOME").filter(|_| text.starts_with('~'));
        let folder_bytes = home.map_or_else(|| self.folder.as_os_str().len(), String::len);
        if !self.report.allow_copy(&Place::default(), folder_bytes) {
            return text.to_owned();
        }
        let path = match (text.strip_prefix('~'), self.environment.get("HOME")) {
            (Some(rest), Some(home)) => path::join(home.as_ref(), rest.trim_start_matches('/')),
            _ => path::join(&self.folder, text),
        };
        path.to_string_lossy().into_owned()
    }
}

/// One entry of a mapping.
pub(crate) struct Entry<'a> {
    pub(crate) key: &'a str,
    /// The position of the key.
    pub(crate) place: &'a Place,
    pub(crate) node: &'a Node,
}

/// Returns true if `node` has the tag `!reset`, which removes the value of earlier files.
pub(crate) fn is_reset(node: &Node) -> bool {
    node.tag.as_deref() == Some("reset")
}
