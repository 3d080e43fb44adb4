//! The functions that search, group and merge lists and maps.

use super::Arguments;
use super::arguments::MAPS_BYTES_MAX;
use super::texts::ELEMENT_BYTES;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use text::template::{TemplateError, memory, same, shown, truth};

pub(super) const NAMES: &str = ".Contains byKey byMeta byPort byTag contains containsAll containsAny containsNone \
    containsNotAll explode explodeMap in loop mergeMap mergeMapWithOverride";
/// Maximum number of folders in a key that becomes nested maps.
const FOLDERS_MAX: usize = 64;

pub(super) fn call(arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
    let only = || arguments.list(&arguments.exactly::<1>()?[0]);
    match arguments.name {
        "contains" => arguments.exactly().map(|[item, all]| contains(all, item).into()),
        "in" | ".Contains" => arguments.exactly().map(|[all, item]| contains(all, item).into()),
        "byKey" => {
            let mut groups: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
            for pair in only()? {
                let Some((top, rest)) = arguments.text(&pair["Key"])?.split_once('/') else { continue };
                let mut pair = pair.clone();
                pair["Key"] = rest.into();
                groups.entry(top).or_default().insert(rest.to_owned(), pair);
            }
            Ok(groups.into_iter().collect())
        }
        "byTag" => group(only()?, |item| Ok(arguments.list(&item["Tags"])?.iter().map(shown).collect())),
        "byPort" => group(only()?, |item| Ok(vec![arguments.integer(&item["Port"])?.to_string()])),
        "byMeta" => {
            let [names, services] = arguments.exactly()?;
            let names = arguments.text(names)?;
            arguments.check_size(arguments.list(services)?.len(), names.len())?;
            // Each name can repeat the same value.
            let metas = arguments.list(services)?.iter().filter_map(|item| item["ServiceMeta"].as_object());
            let largest = metas.filter_map(|meta| meta.values().map(memory).max());
            arguments.check_size(names.split(',').count(), largest.sum())?;
            group(arguments.list(services)?, |item| Ok(vec![meta_label(arguments, names, &item["ServiceMeta"])?]))
        }
        "explode" => explode(arguments, only()?.iter().map(|pair| (pair["Key"].as_str(), &pair["Value"]))),
        "explodeMap" => {
            let map = arguments.map(&arguments.exactly::<1>()?[0])?;
            explode(arguments, map.iter().map(|(key, value)| (Some(key.as_str()), value)))
        }
        "loop" => {
            let (start, end) = match &arguments.values[..] {
                [end] => (0, arguments.integer(end)?),
                [start, end] => (arguments.integer(start)?, arguments.integer(end)?),
                _ => return Err(arguments.fail("expected one or two numbers")),
            };
            arguments.check_size((start..end).size_hint().0, ELEMENT_BYTES)?;
            Ok((start..end).collect())
        }
        "mergeMap" | "mergeMapWithOverride" => {
            let [target, source] = arguments.exactly()?;
            let mut merged = arguments.map(target)?.clone();
            merge(&mut merged, arguments.map(source)?, arguments.name != "mergeMap");
            Ok(merged.into())
        }
        name => {
            let [items, all] = arguments.exactly()?;
            let items = arguments.list(items)?;
            arguments.visit(items.len().saturating_mul(all.as_array().map_or(0, Vec::len)))?;
            arguments.spend(items.len(), all.as_str().map_or_else(|| memory(all) / size_of::<u64>(), str::len))?;
            let found = items.iter().filter(|item| contains(all, item)).count();
            Ok(Value::from(match name {
                "containsAll" => found == items.len(),
                "containsAny" => found > 0,
                "containsNone" => found == 0,
                _ => found < items.len(),
            }))
        }
    }
}

/// Returns true if a list has the item, or a text has the part.
pub(super) fn contains(all: &Value, item: &Value) -> bool {
    match (all, item) {
        (Value::Array(items), _) => items.iter().any(|other| same(other, item)),
        (Value::String(text), Value::String(part)) => text.contains(part),
        _ => false,
    }
}

/// Puts each item into the groups that `labels` names.
fn group(
    items: &[Value],
    labels: impl Fn(&Value) -> Result<Vec<String>, TemplateError>,
) -> Result<Value, TemplateError> {
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut bytes = 0;
    for item in items {
        let labels = labels(item)?;
        bytes += labels.len().saturating_sub(1) * memory(item);
        if bytes > MAPS_BYTES_MAX {
            return Err(TemplateError("the groups are too large".to_owned()));
        }
        labels.into_iter().for_each(|label| groups.entry(label).or_default().push(item.clone()));
    }
    Ok(groups.into_iter().collect())
}

/// Joins the values of the comma-separated `names`. `NAME|int` pads a number, so that it sorts.
fn meta_label(arguments: &Arguments<'_>, names: &str, meta: &Value) -> Result<String, TemplateError> {
    let part = |name: &str| match name.strip_suffix("|int") {
        Some(name) if truth(&meta[name]) => Ok(format!("{:05}", arguments.integer(&meta[name])?)),
        Some(_) => Ok("00000".to_owned()),
        None if truth(&meta[name]) => Ok(shown(&meta[name])),
        None => Ok(format!("_no_{name}_")),
    };
    Ok(names.split(',').map(part).collect::<Result<Vec<_>, TemplateError>>()?.join("_"))
}

/// Turns paths with slashes into nested maps.
fn explode<'a>(
    arguments: &Arguments<'_>,
    entries: impl Iterator<Item = (Option<&'a str>, &'a Value)>,
) -> Result<Value, TemplateError> {
    let mut root = Map::new();
    let mut folders = 0;
    for (path, value) in entries {
        let path = path.ok_or_else(|| arguments.fail("expected the result of `tree` or `ls`"))?;
        if path.matches('/').count() > FOLDERS_MAX {
            return Err(arguments.fail(format!("a key has more than {FOLDERS_MAX} folders")));
        }
        let mut names = path.split('/');
        let last = names.next_back().unwrap_or_default();
        let mut here = &mut root;
        for name in names {
            folders += usize::from(!here.contains_key(name));
            arguments.check_maps(folders)?;
            let folder = here.entry(name).or_insert_with(|| Map::new().into()).as_object_mut();
            here = folder.ok_or_else(|| arguments.fail(format!("{name:?} in {path:?} is both a key and a folder")))?;
        }
        if !last.is_empty() {
            here.insert(last.to_owned(), value.clone());
        }
    }
    Ok(root.into())
}

/// Merges nested maps. Without `overrides`, only the empty values of `target` are replaced.
fn merge(target: &mut Map<String, Value>, source: &Map<String, Value>, overrides: bool) {
    for (key, new) in source {
        match (target.entry(key).or_insert(Value::Null), new) {
            (Value::Object(old), Value::Object(new)) => merge(old, new, overrides),
            (old, _) if overrides || !truth(old) => *old = new.clone(),
            _ => {}
        }
    }
}
