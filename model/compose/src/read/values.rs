//! Reads and merges scalars, lists, and mappings whose keys the user chooses.

use super::{Entry, Merge, Reader, is_reset};
use std::collections::{BTreeMap, HashMap};
use yaml::{Node, Value};

/// Maximum number of entries in one list. Only port ranges expand to many entries, so the limit is
/// just enough for all TCP and UDP ports.
const LIST_MAX: usize = 2 << 16;

impl Merge for String {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        if let Some(text) = reader.text(node) {
            text.clone_into(self);
        }
    }
}

impl Merge for service::Priority {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        *self = reader.parse(node, str::parse).unwrap_or(*self);
    }
}

impl Merge for container::consul::ConsulAccess {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        *self = reader.parse(node, str::parse).unwrap_or(*self);
    }
}

impl Merge for bool {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "true" | "y" | "yes" | "on" => Ok(true),
            "false" | "n" | "no" | "off" => Ok(false),
            _ => Err("expected true or false"),
        };
        *self = reader.parse(node, parse).unwrap_or(*self);
    }
}

/// Numbers may be written as strings, because an expanded variable is always a string.
macro_rules! numbers {
    ($($type:ty: $kind:literal),*) => {$(
        impl Merge for $type {
            fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
                *self = reader.parse(node, |text| text.parse().map_err(|_| $kind)).unwrap_or(*self);
            }
        }
    )*};
}

numbers!(
    u16: "expected a whole number from 0 to 65535",
    u32: "expected a whole number that is not negative",
    i64: "expected a whole number",
    f32: "expected a number",
    f64: "expected a number"
);

impl<T: Merge> Merge for Option<T> {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        if node.value != Value::Null {
            self.get_or_insert_default().merge(node, reader);
        } else {
            // Keep `self` unchanged, but read the null as a `T`, so that `T` reports an error if it
            // does not allow an empty value.
            reader.read::<T>(node);
        }
    }
}

/// The value of an `x-` key can have any shape.
impl Merge for Node {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        match (&mut self.value, &node.value) {
            (Value::List(old), Value::List(new)) => old.extend_from_slice(new),
            (Value::Map(old), Value::Map(new)) => {
                for (key, node) in new {
                    // The search takes time for each earlier key.
                    if !reader.report.allow_copy(&key.place, old.len()) {
                        return;
                    }
                    match old.iter().position(|(known, _)| known == key) {
                        Some(index) if is_reset(node) => drop(old.remove(index)),
                        Some(index) => reader.apply("", &mut old[index].1, node, Self::merge),
                        None => old.push((key.clone(), node.clone())),
                    }
                }
            }
            (_, Value::Null) => {}
            _ => *self = Self { tag: None, ..node.clone() },
        }
    }
}

impl<T: Merge> Merge for BTreeMap<String, T> {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        merge_entries(self, node, reader, T::merge);
    }
}

/// Merges each entry of the mapping `node` into the entry of `map` that has the same key.
pub(crate) fn merge_entries<T: Default>(
    map: &mut BTreeMap<String, T>,
    node: &Node,
    reader: &mut Reader<'_>,
    merge: impl Fn(&mut T, &Node, &mut Reader<'_>),
) {
    for Entry { key, place: _, node } in reader.entries(node) {
        match is_reset(node) {
            true => drop(map.remove(key)),
            false => reader.apply(key, map.entry(key.to_owned()).or_default(), node, &merge),
        }
    }
}

/// An entry of a list.
pub(crate) trait Item: Merge {
    /// Returns the property that identifies the entry, such as the target of a mount. An entry
    /// replaces an earlier one with the same identity. Entries without one are always added.
    fn identity(&self) -> Option<String> {
        None
    }
}

impl Item for String {
    fn identity(&self) -> Option<String> {
        Some(self.clone())
    }
}

impl<T: Item> Merge for Vec<T> {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        let nodes = reader.list(node).into_iter();
        let items: Self = nodes.map(|node| reader.read(node)).collect();
        if !append(self, items) {
            reader.fail(&node.place, "the list is too long");
        }
    }
}

/// Adds `items` to `list`, each in place of an earlier entry with the same identity. Stops and
/// returns false after [`LIST_MAX`] items.
pub(crate) fn append<T: Item>(list: &mut Vec<T>, items: impl IntoIterator<Item = T>) -> bool {
    let mut indexes: HashMap<String, usize> =
        list.iter().enumerate().filter_map(|(index, item)| Some((item.identity()?, index))).collect();
    for (count, item) in (list.len()..).zip(items) {
        if count >= LIST_MAX {
            return false;
        }
        let index = item.identity().map_or(list.len(), |identity| *indexes.entry(identity).or_insert(list.len()));
        match list.get_mut(index) {
            Some(earlier) => *earlier = item,
            None => list.push(item),
        }
    }
    true
}

/// Formats a number as Go's `%v` does, which is how docker compose turns numbers into strings.
pub(super) fn show_float(value: f64) -> String {
    let scientific = format!("{value:e}");
    let parts = scientific.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse().ok()?)));
    match parts {
        Some((digits, exponent @ (..-4 | 6_i32..))) => format!("{digits}e{exponent:+03}"),
        _ => value.to_string(),
    }
}
