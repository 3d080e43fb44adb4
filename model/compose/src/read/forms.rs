//! Functions that read keys with several allowed forms, such as a list or a mapping.

use super::section::{Section, merge_keys};
use super::{Entry, Item, Merge, Reader, append, is_reset, merge_entries, words};
use std::collections::BTreeMap;
use yaml::{Node, Value};

/// Returns the items of a list, or else `node` as the only item.
pub(crate) fn items(node: &Node) -> &[Node] {
    match &node.value {
        Value::List(nodes) => nodes,
        _ => std::slice::from_ref(node),
    }
}

/// Reads a list, or one string in place of a list.
pub(crate) fn one_or_many<T: Item>(list: &mut Vec<T>, node: &Node, reader: &mut Reader<'_>) {
    match node.value {
        Value::Text(_) => drop(append(list, [reader.read(node)])),
        _ => list.merge(node, reader),
    }
}

/// Reads `tmpfs`. An entry replaces an earlier one for the same path.
pub(crate) fn tmpfs(list: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    let mut new: Vec<String> = Vec::new();
    one_or_many(&mut new, node, reader);
    let mut indexes: BTreeMap<String, usize> = BTreeMap::new();
    for entry in std::mem::take(list).into_iter().chain(new) {
        let index = *indexes.entry(entry.split(':').next().unwrap_or_default().to_owned()).or_insert(list.len());
        match list.get_mut(index) {
            Some(earlier) => *earlier = entry,
            None => list.push(entry),
        }
    }
}

/// Reads a list of strings or numbers. Numbers become strings.
pub(crate) fn scalars(list: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    append(list, reader.list(node).into_iter().filter_map(|node| reader.scalar(node)));
}

/// Reads a string that may be written as a number or be left empty.
pub(crate) fn scalar(text: &mut String, node: &Node, reader: &mut Reader<'_>) {
    if node.value != Value::Null {
        *text = reader.scalar(node).unwrap_or_default();
    }
}

/// Reads a value that may be left empty, such as the options of a network.
pub(crate) fn nullable<T: Merge>(value: &mut T, node: &Node, reader: &mut Reader<'_>) {
    if node.value != Value::Null {
        value.merge(node, reader);
    }
}

/// Reads a path on the host, and makes it absolute.
pub(crate) fn path(path: &mut String, node: &Node, reader: &mut Reader<'_>) {
    if let Some(text) = reader.text(node) {
        *path = reader.path(text);
    }
}

/// Reads a mapping whose values are strings or numbers. Numbers become strings.
pub(crate) fn options(map: &mut BTreeMap<String, String>, node: &Node, reader: &mut Reader<'_>) {
    merge_entries(map, node, reader, scalar);
}

/// Reads a mapping or a list of `KEY=VALUE`. `convert` receives the value of each key, if any.
fn pairs<T: Default>(
    map: &mut BTreeMap<String, T>,
    node: &Node,
    reader: &mut Reader<'_>,
    convert: impl Fn(Option<String>) -> T,
) {
    match &node.value {
        Value::List(_) => {
            for text in reader.list(node).into_iter().filter_map(|node| reader.text(node)) {
                let (key, value) = text.split_once('=').map_or((text, None), |(key, value)| (key, Some(value)));
                map.insert(key.to_owned(), convert(value.map(str::to_owned)));
            }
        }
        Value::Map(_) => merge_entries(map, node, reader, |slot, node, reader| {
            let value = if node.value == Value::Null { None } else { reader.scalar(node) };
            *slot = convert(value);
        }),
        _ => reader.expected(node, "a mapping or a list"),
    }
}

/// Reads labels. A key without a value gets an empty one.
pub(crate) fn labels(map: &mut BTreeMap<String, String>, node: &Node, reader: &mut Reader<'_>) {
    pairs(map, node, reader, Option::unwrap_or_default);
}

/// Reads variables. A name without a value stays without one.
pub(crate) fn variables(map: &mut BTreeMap<String, Option<String>>, node: &Node, reader: &mut Reader<'_>) {
    pairs(map, node, reader, |value| value);
}

/// Reads variables. A name without a value gets the value that the user's environment has, if any.
pub(crate) fn environment(map: &mut BTreeMap<String, Option<String>>, node: &Node, reader: &mut Reader<'_>) {
    variables(map, node, reader);
    for (name, value) in map.iter_mut().filter(|(_, value)| value.is_none()) {
        *value =
            reader.environment.get(name).filter(|value| reader.report.allow_copy(&node.place, value.len())).cloned();
    }
}

/// Reads a list of arguments, or a string that is split into arguments. The result replaces the
/// command of earlier files, and an empty value restores the image's command.
pub(crate) fn command(command: &mut Option<Vec<String>>, node: &Node, reader: &mut Reader<'_>) {
    *command = match node.value {
        Value::Null => None,
        Value::Text(_) => reader.parse(node, words::split).map(|line| {
            if let Some(operator) = line.cut_at {
                let reason = "is ignored, because no shell runs the command; use [sh, -c, '…']";
                reader.warn(&node.place, format!("everything from the first {operator} on {reason}"));
            }
            reader.report.allow_copy(&node.place, line.words.len() * 2 * size_of::<String>());
            line.words
        }),
        _ => Some(arguments(node, reader)),
    };
}

/// Reads the `test` of a health check. A string is a command for the container's shell.
pub(crate) fn test(test: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    *test = match node.text() {
        Some(line) => vec!["CMD-SHELL".to_owned(), line.to_owned()],
        None => arguments(node, reader),
    };
}

fn arguments(node: &Node, reader: &mut Reader<'_>) -> Vec<String> {
    reader.list(node).into_iter().map(|node| reader.read(node)).collect()
}

/// Reads `extra_hosts` into sorted `NAME=ADDRESS` entries. The file has a list of `NAME=ADDRESS` or
/// `NAME:ADDRESS`, or a mapping from each name to one or more addresses.
pub(crate) fn hosts(hosts: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    let entry = |name: &str, address: &str| format!("{name}={}", address.trim_start_matches('[').trim_end_matches(']'));
    if let Value::List(nodes) = &node.value {
        let parse = |text: &str| {
            let pair = text.split_once('=').or_else(|| text.split_once(':')).filter(|(name, _)| !name.is_empty());
            let (name, addresses) = pair.ok_or("expected NAME=ADDRESS")?;
            Ok::<Vec<_>, &str>(addresses.split(',').map(|address| entry(name, address)).collect())
        };
        for node in nodes {
            // Each address gets a copy of the name.
            let bytes = node.text().map_or(0, |text| text.len().saturating_mul(text.split(',').count()));
            if reader.report.allow_copy(&node.place, bytes) {
                hosts.extend(reader.parse(node, parse).into_iter().flatten());
            }
        }
    } else {
        for Entry { key, place, node } in reader.entries(node) {
            if !reader.report.allow_copy(place, key.len() * items(node).len()) {
                break;
            }
            if node.tag.is_some() {
                hosts.retain(|earlier| earlier.split('=').next() != Some(key));
            }
            let addresses = items(node).iter().filter(|_| !is_reset(node));
            hosts.extend(addresses.filter_map(|node| reader.text(node)).map(|address| entry(key, address)));
        }
    }
    hosts.sort();
    hosts.dedup();
}

/// Reads a mapping from names to optional settings, or a list of names without settings.
pub(crate) fn names_or_settings<T: Merge>(map: &mut BTreeMap<String, Option<T>>, node: &Node, reader: &mut Reader<'_>) {
    match &node.value {
        Value::List(_) => reader.list(node).into_iter().filter_map(|node| reader.text(node)).for_each(|name| {
            map.entry(name.to_owned()).or_default();
        }),
        _ => merge_entries(map, node, reader, nullable),
    }
}

/// Reads a section whose short form is the text of its first key.
pub(crate) fn first_key_or_all<T: Section>(section: &mut T, node: &Node, reader: &mut Reader<'_>) {
    match node.text() {
        Some(_) => section.merge_key(T::KEYS[0], node, reader),
        None => merge_keys(section, node, reader),
    }
}
