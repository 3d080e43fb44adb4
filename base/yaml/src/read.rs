//! Builds the tree from the events of the YAML parser. The size of the text, the nesting depth and
//! the expansion of aliases are limited.

use crate::{Error, Node, Place, Value, scalar};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, StrInput, Tag};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of a text.
const BYTES_MAX: usize = 4 << 20;
/// Maximum length of a mapping key. It is limited because each error message about a value includes
/// all the keys that lead to that value.
const KEY_BYTES_MAX: usize = 4_096;
/// Maximum nesting depth, aliases included. It bounds the recursion of code that walks the tree.
const DEPTH_MAX: usize = 64;
/// Maximum memory that the values of one text may take. Without a limit, a few lines of aliases can
/// expand to billions of values.
const TREE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of edits that [`parse`] makes to accept text that go-yaml allows but YAML 1.2
/// does not (see [`repair`]). The text is parsed again after each one.
const REPAIRS_MAX: usize = 64;
/// Repairs end once the failed attempts have cost this much, so that they cannot multiply the work.
const REPEATED_BYTES_MAX: usize = 32 << 20;

/// Parses every document in `text`. `file` is the name that positions show.
///
/// # Errors
/// Fails at the first syntax error or duplicate key, and if the text is too large or too deep.
pub fn parse(file: &str, text: &str) -> Result<Vec<Node>, Error> {
    let file: Arc<str> = file.into();
    if text.len() > BYTES_MAX {
        let reason = format!("the file is larger than {} MiB", BYTES_MAX >> 20);
        return Err(Error { place: Place { file, line: 1, column: 1 }, reason });
    }
    let mut text = Cow::Borrowed(text.trim_start_matches('\u{feff}'));
    let mut repairs = 0;
    // The bytes that all attempts have read and built.
    let mut spent = 0;
    loop {
        let parser = Parser::new_from_str(&text);
        let mut reader = Reader { file: file.clone(), parser, anchors: BTreeMap::new(), bytes: 0 };
        let result = reader.documents();
        spent += text.len() + reader.bytes;
        drop(reader);
        let error = match result {
            Ok(documents) => return Ok(documents),
            Err(Failure::Invalid(error)) => return Err(error),
            Err(Failure::Syntax(error)) => error,
        };
        match repair(&text, &error).filter(|_| repairs < REPAIRS_MAX && spent < REPEATED_BYTES_MAX) {
            Some((range, replacement)) => text.to_mut().replace_range(range, replacement),
            None => return Err(Error { place: place(&file, error.marker()), reason: error.info() }),
        }
        repairs += 1;
    }
}

/// Returns the bytes whose replacement mends `error`. Unlike YAML 1.2, go-yaml accepts `*alias:` as
/// a key, a lone `-` in brackets, the escape `\'`, and a comment directly after punctuation.
fn repair(text: &str, error: &ScanError) -> Option<(Range<usize>, &'static str)> {
    let (offset, _) = text.char_indices().nth(error.marker().index())?;
    let (before, rest) = text.split_at(offset);
    let word = rest.split(char::is_whitespace).next()?;
    let (skipped, length, replacement) = match error.kind() {
        ErrorKind::UnknownAnchor if word.starts_with('*') => (word.strip_suffix(':')?.len(), 0, " "),
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if word.starts_with('-') => (0, 1, "'-'"),
        ErrorKind::UnknownQuotedScalarEscape => (escaped_apostrophe(rest)?, 1, ""),
        _ if word.starts_with('#') && before.ends_with(['"', '\'', '[', ']', '{', '}', ',']) => (0, 0, " "),
        _ => return None,
    };
    let start = offset + skipped;
    Some((start..start + length, replacement))
}

/// Returns the offset of the first `\'` in the double-quoted scalar at the start of `text`.
fn escaped_apostrophe(text: &str) -> Option<usize> {
    let mut bytes = text.bytes().enumerate().skip(1);
    loop {
        let (offset, _) = bytes.find(|(_, byte)| b"\"\\".contains(byte)).filter(|(_, byte)| *byte != b'"')?;
        if bytes.next()?.1 == b'\'' {
            return Some(offset);
        }
    }
}

/// Decodes a scalar with the tag `!!binary`.
fn binary(text: &str, place: &Place) -> Result<Value, Failure> {
    let bytes = BASE64.decode(text.split_whitespace().collect::<String>()).ok();
    let decoded = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.map(Value::Text).ok_or_else(|| invalid(place, "!!binary needs UTF-8 text in base64"))
}

fn place(file: &Arc<str>, marker: &Marker) -> Place {
    Place { file: file.clone(), line: marker.line(), column: marker.col() + 1 }
}

enum Failure {
    Syntax(ScanError),
    Invalid(Error),
}

fn invalid(place: &Place, reason: impl Into<String>) -> Failure {
    Failure::Invalid(Error { place: place.clone(), reason: reason.into() })
}

struct Reader<'a> {
    file: Arc<str>,
    parser: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Node>,
    /// The memory that all nodes built or copied so far take.
    bytes: usize,
}

impl<'a> Reader<'a> {
    fn documents(&mut self) -> Result<Vec<Node>, Failure> {
        let mut documents = Vec::new();
        while let Some(next) = self.parser.next() {
            let (event, span) = next.map_err(Failure::Syntax)?;
            if event.is_node() {
                documents.push(self.node(event, place(&self.file, &span.start), 0)?);
            }
        }
        Ok(documents)
    }

    /// Returns the next event inside a list or mapping, or `None` at its end.
    fn next(&mut self) -> Result<Option<(Event<'a>, Place)>, Failure> {
        let next = self.parser.next().transpose().map_err(Failure::Syntax)?;
        Ok(next.filter(|(event, _)| event.is_node()).map(|(event, span)| (event, place(&self.file, &span.start))))
    }

    fn node(&mut self, event: Event<'a>, place: Place, depth: usize) -> Result<Node, Failure> {
        if let Some(id) = event.alias_id() {
            let node = self.anchors.get(&id).cloned();
            let node = node.ok_or_else(|| invalid(&place, "an alias is used inside its own anchor"))?;
            self.charge_tree(&node, &place, depth)?;
            return Ok(node);
        }
        let tag_bytes = event.tag().map_or(0, |tag| tag.handle().len() + tag.suffix().len());
        self.charge(tag_bytes + event.scalar().map_or(0, |(text, _)| text.len()), &place, depth)?;
        let is_binary = |tag: &Tag| tag.suffix_in_namespace("tag:yaml.org,2002:").is_some_and(|name| name == "binary");
        let value = match (&event, event.scalar()) {
            (_, Some((text, _))) if event.tag().is_some_and(is_binary) => binary(text, &place)?,
            (_, Some((text, ScalarStyle::Plain { .. }))) if event.tag().and_then(Tag::core_suffix) != Some("str") => {
                scalar::resolve(text)
            }
            (_, Some((text, _))) => Value::Text(text.to_owned()),
            (Event::SequenceStart { .. }, None) => Value::List(self.list(depth + 1)?),
            (_, None) => Value::Map(self.map(depth + 1)?),
        };
        let tag = event.tag().filter(|tag| tag.handle() == "!").map(|tag| tag.suffix().to_owned());
        let node = Node { place, tag, value };
        if let Some(id) = event.anchor_id() {
            self.charge_tree(&node, &node.place, depth)?;
            self.anchors.insert(id, node.clone());
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, Failure> {
        let mut nodes = Vec::new();
        while let Some((event, place)) = self.next()? {
            nodes.push(self.node(event, place, depth)?);
        }
        Ok(nodes)
    }

    fn map(&mut self, depth: usize) -> Result<Vec<(Node, Node)>, Failure> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        let mut seen = BTreeSet::new();
        while let Some((event, place)) = self.next()? {
            let is_merge = matches!(event.scalar(), Some(("<<", ScalarStyle::Plain { .. })));
            let written = event.scalar().map(|(text, _)| text.to_owned());
            let key = self.node(event, place.clone(), depth)?;
            let name = written.or_else(|| key.text().map(str::to_owned));
            let name = name.ok_or_else(|| invalid(&place, "a key must be a string"))?;
            if name.len() > KEY_BYTES_MAX {
                return Err(invalid(&place, format!("the key is longer than {KEY_BYTES_MAX} bytes")));
            }
            let (event, value_place) = self.next()?.ok_or_else(|| invalid(&place, "the key has no value"))?;
            let node = self.node(event, value_place, depth)?;
            if !seen.insert(name.clone()) {
                return Err(invalid(&place, format!("duplicate key {name}")));
            }
            match is_merge {
                true => merged = merge_sources(node)?,
                false => entries.push((Node { place, tag: None, value: Value::Text(name) }, node)),
            }
        }
        // Append the entries merged in with `<<`, skipping keys that are already present. So the
        // mapping's own keys take precedence, followed by the merged mappings in their order.
        entries.extend(merged.into_iter().filter(|(key, _)| seen.insert(key.text().unwrap_or_default().to_owned())));
        Ok(entries)
    }

    /// Counts one node with `text_bytes` of text against the limits.
    fn charge(&mut self, text_bytes: usize, place: &Place, depth: usize) -> Result<(), Failure> {
        self.bytes += size_of::<Node>() + text_bytes;
        if depth > DEPTH_MAX {
            return Err(invalid(place, format!("values are nested deeper than {DEPTH_MAX} levels")));
        }
        if self.bytes > TREE_BYTES_MAX {
            return Err(invalid(place, format!("the values and aliases expand to over {} MiB", TREE_BYTES_MAX >> 20)));
        }
        Ok(())
    }

    /// Counts a copy of `node` and of everything in it against the limits.
    fn charge_tree(&mut self, node: &Node, place: &Place, depth: usize) -> Result<(), Failure> {
        self.charge(node.text().map_or(0, str::len) + node.tag.as_ref().map_or(0, String::len), place, depth)?;
        let mut child = |node| self.charge_tree(node, place, depth + 1);
        match &node.value {
            Value::List(nodes) => nodes.iter().try_for_each(child),
            Value::Map(entries) => entries.iter().try_for_each(|(key, node)| child(key).and_then(|()| child(node))),
            _ => Ok(()),
        }
    }
}

/// Returns the entries that `<<: *base` or `<<: [*first, *second]` brings in.
fn merge_sources(node: Node) -> Result<Vec<(Node, Node)>, Failure> {
    let sources = match node.value {
        Value::List(nodes) => nodes,
        _ => vec![node],
    };
    let mut all = Vec::new();
    for source in sources {
        match source.value {
            Value::Map(entries) => all.extend(entries),
            _ => return Err(invalid(&source.place, "<< needs a mapping or a list of mappings")),
        }
    }
    Ok(all)
}
