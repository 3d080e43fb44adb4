//! The targets, groups and variables of bake files: merging, inheritance, selection and `--set`.

use crate::error::BuildError;
use crate::excerpt::without_escapes;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use text::{boolean, wildcard};

/// The longest chain of `inherits`. The limit also ends a cycle.
const INHERITANCE_DEPTH_MAX: usize = 64;
/// Lists to which a later file or an heir adds. Other lists are replaced.
const ADDED_LISTS: [&str; 9] =
    ["annotations", "attest", "cache-from", "entitlements", "inherits", "no-cache-filter", "secret", "ssh", "ulimits"];
const REPLACED_LISTS: [&str; 4] = ["cache-to", "output", "platforms", "tags"];
const MAPS: [&str; 4] = ["args", "contexts", "extra-hosts", "labels"];
const SWITCHES: [&str; 4] = ["load", "no-cache", "pull", "push"];

pub(super) type Attributes = Map<String, Value>;

/// The content of one bake file, or of several merged ones.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Definition {
    pub(super) target: BTreeMap<String, Attributes>,
    pub(super) group: BTreeMap<String, Group>,
    pub(super) variable: BTreeMap<String, Variable>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Group {
    pub(super) targets: Option<Vec<String>>,
    pub(super) description: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Variable {
    #[serde(rename = "default")]
    value: Value,
    description: String,
}

impl Definition {
    /// Adds a later file.
    pub(super) fn merge(&mut self, later: Self) {
        for (name, attributes) in later.target {
            merge(self.target.entry(name).or_default(), attributes);
        }
        for (name, later) in later.group {
            let group = self.group.entry(name).or_default();
            group.targets.get_or_insert_default().extend(later.targets.into_iter().flatten());
            if !later.description.is_empty() {
                group.description = later.description;
            }
        }
        self.variable.extend(later.variable);
    }

    /// Gives the variables their values from the environment, or else from their defaults.
    pub(super) fn set_variables(&mut self, environment: impl Fn(&str) -> Option<String>) -> Result<(), BuildError> {
        for (name, variable) in &mut self.variable {
            match (environment(name), &variable.value) {
                (Some(text), Value::Bool(_)) => {
                    variable.value = boolean(&text).map_or_else(|| text.into(), Value::from)
                }
                (Some(text), _) => variable.value = text.into(),
                (None, _) => expand(&mut variable.value, &BTreeMap::new()).map_err(|error| {
                    error.context(without_escapes(&format!("the default of the variable {name} must be a constant")))
                })?,
            }
        }
        Ok(())
    }

    /// Replaces `${NAME}` in the targets of a later file with the variables of this definition.
    pub(super) fn expand(&self, later: &mut Self) -> Result<(), BuildError> {
        let mut values = later.target.values_mut().flat_map(Map::values_mut);
        values.try_for_each(|value| expand(value, &self.variable))
    }

    /// Returns the targets that the names of targets and groups, or patterns, stand for.
    pub fn select(&self, names: &[String]) -> Result<BTreeSet<String>, BuildError> {
        let mut left = if names.is_empty() { vec!["default".to_owned()] } else { names.to_vec() };
        let mut seen = BTreeSet::new();
        let mut selected = BTreeSet::new();
        while let Some(name) = left.pop() {
            let name = name.replace('.', "_");
            match self.group.get(&name) {
                Some(group) if seen.insert(name.clone()) => left.extend(group.targets.iter().flatten().cloned()),
                // A group may contain a target of its own name.
                Some(_) => selected.extend(self.target.contains_key(&name).then_some(name)),
                None => selected.extend(self.matching(&name)?),
            }
        }
        Ok(selected)
    }

    /// Returns the final attributes of the `wanted` targets and of those that they use as contexts.
    pub fn resolve(
        &self,
        wanted: &BTreeSet<String>,
        overrides: &[Override],
    ) -> Result<BTreeMap<String, Value>, BuildError> {
        overrides.iter().filter(|one| one.pattern != "*").try_for_each(|one| self.matching(&one.pattern).map(drop))?;
        let mut resolved = BTreeMap::<String, Value>::new();
        let mut known = BTreeMap::new();
        let mut left: Vec<String> = wanted.iter().cloned().collect();
        while let Some(name) = left.pop() {
            if let Entry::Vacant(entry) = resolved.entry(name) {
                let attributes = Value::from(self.inherited(entry.key(), overrides, &mut known, 0)?);
                let contexts = attributes["contexts"].as_object().into_iter().flat_map(Map::values);
                left.extend(contexts.filter_map(|location| Some(location.as_str()?.strip_prefix("target:")?.into())));
                entry.insert(attributes);
            }
        }
        Ok(resolved)
    }

    /// Returns the rows of `--list targets`.
    pub fn list_targets(&self) -> Vec<Vec<String>> {
        let groups = self.group.iter().map(|(name, group)| match group.description.as_str() {
            "" => [name.clone(), group.targets.as_deref().unwrap_or_default().join(", ")],
            description => [name.clone(), description.to_owned()],
        });
        let description = |attributes: &Attributes| attributes.get("description").map(text).unwrap_or_default();
        let targets = self.target.iter().map(|(name, attributes)| [name.clone(), description(attributes)]);
        rows(["TARGET", "DESCRIPTION"], groups.chain(targets))
    }

    /// Returns the rows of `--list variables`.
    pub fn list_variables(&self) -> Vec<Vec<String>> {
        let all = self.variable.iter().map(|(name, own)| [name.clone(), text(&own.value), own.description.clone()]);
        rows(["VARIABLE", "VALUE", "DESCRIPTION"], all)
    }

    fn matching(&self, pattern: &str) -> Result<Vec<String>, BuildError> {
        let found: Vec<String> = self.target.keys().filter(|name| wildcard::matches(pattern, name)).cloned().collect();
        if found.is_empty() { Err(unknown(pattern)) } else { Ok(found) }
    }

    /// Applies the parents and the overrides to a target. `known` has the earlier results.
    fn inherited(
        &self,
        name: &str,
        overrides: &[Override],
        known: &mut BTreeMap<String, Attributes>,
        depth: usize,
    ) -> Result<Attributes, BuildError> {
        if let Some(attributes) = known.get(name) {
            return Ok(attributes.clone());
        }
        if depth > INHERITANCE_DEPTH_MAX {
            return Err(BuildError::invalid(format!(
                "the target {name:?} inherits from itself, or from too many others"
            )));
        }
        let mut own = self.target.get(name).ok_or_else(|| unknown(name))?.clone();
        let mut all = Attributes::new();
        let parents: Option<Vec<String>> =
            serde_json::from_value(own.remove("inherits").unwrap_or_default()).map_err(|error| {
                BuildError::invalid(error.to_string()).context(format!("invalid attribute inherits in {name:?}"))
            })?;
        for parent in parents.iter().flatten() {
            merge(&mut all, self.inherited(parent, overrides, known, depth + 1)?);
        }
        merge(&mut all, own);
        let mut replaced = BTreeSet::new();
        for one in overrides.iter().filter(|one| wildcard::matches(&one.pattern, name)) {
            // The first value for a list replaces it, and further ones add to it.
            if !one.adds && one.value.is_array() && replaced.insert(&one.key) {
                all.remove(&one.key);
            }
            combine(all.entry(one.key.clone()).or_insert(Value::Null), one.value.clone(), true);
        }
        known.insert(name.to_owned(), all.clone());
        Ok(all)
    }
}

/// A value of `--set`.
#[derive(Debug)]
pub struct Override {
    pattern: String,
    key: String,
    value: Value,
    /// The value is added to the list of the files.
    adds: bool,
}

impl Override {
    /// Parses `PATTERN.KEY[.NAME][+]=VALUE`.
    pub fn parse(text: &str) -> Result<Self, BuildError> {
        let refused = |reason: &str| BuildError::invalid(format!("invalid --set {text:?}: {reason}"));
        let parts = text.split_once('=').and_then(|(path, value)| Some((path.split_once('.')?, value)));
        let ((pattern, path), value) = parts.ok_or_else(|| refused("expected PATTERN.KEY=VALUE"))?;
        let (path, adds) = path.strip_suffix('+').map_or((path, false), |path| (path, true));
        let (key, name) = match path.split_once('.').unwrap_or((path, "")) {
            ("platform", name) => ("platforms", name),
            ("secrets", name) => ("secret", name),
            other => other,
        };
        let value = match (MAPS.contains(&key), name) {
            (true, "") => return Err(refused(&format!("expected PATTERN.{key}.NAME=VALUE"))),
            (false, "") if ADDED_LISTS.contains(&key) || REPLACED_LISTS.contains(&key) => json!([value]),
            _ if adds => return Err(refused("only lists take +=")),
            (true, name) => json!({name: value}),
            (false, "") if SWITCHES.contains(&key) => {
                boolean(value).ok_or_else(|| refused("expected true or false"))?.into()
            }
            (false, "") => value.into(),
            (false, _) => return Err(refused(&format!("{key} has no named entries"))),
        };
        // As in buildx, these lists are never replaced.
        let adds = adds || ["annotations", "attest", "entitlements"].contains(&key);
        Ok(Self { pattern: pattern.to_owned(), key: key.to_owned(), value, adds })
    }

    /// Returns a target that has only this attribute.
    pub(super) fn attributes(&self) -> Value {
        json!({&self.key: self.value})
    }
}

/// Applies the attributes of a later file or of an heir.
fn merge(attributes: &mut Attributes, later: Attributes) {
    for (key, value) in later.into_iter().filter(|(_, value)| !value.is_null()) {
        let adds = ADDED_LISTS.contains(&key.as_str());
        combine(attributes.entry(key).or_insert(Value::Null), value, adds);
    }
}

/// Merges objects by key, and replaces other values.
pub(super) fn combine(earlier: &mut Value, later: Value, adds_to_lists: bool) {
    match (earlier, later) {
        (Value::Object(pairs), Value::Object(later)) => pairs.extend(later),
        (Value::Array(items), Value::Array(later)) if adds_to_lists => {
            items.retain(|item| !later.contains(item));
            items.extend(later);
        }
        (earlier, later) => *earlier = later,
    }
}

/// Evaluates the strings in a value as templates of HCL, of which only `${NAME}` is supported.
fn expand(value: &mut Value, variables: &BTreeMap<String, Variable>) -> Result<(), BuildError> {
    let template = match value {
        Value::String(template) => template.replace("%%{", "%{"),
        Value::Array(items) => return items.iter_mut().try_for_each(|item| expand(item, variables)),
        Value::Object(pairs) => return pairs.values_mut().try_for_each(|item| expand(item, variables)),
        Value::Null | Value::Bool(_) | Value::Number(_) => return Ok(()),
    };
    let mut out = String::new();
    let mut rest = template.as_str();
    while let Some((before, after)) = rest.split_once("${") {
        out.push_str(before);
        if before.ends_with('$') {
            out.push('{');
            rest = after;
            continue;
        }
        let (name, after) = after.split_once('}').unwrap_or((after, ""));
        let variable = variables.get(name.trim()).ok_or_else(|| {
            BuildError::invalid(without_escapes(&format!("${{{name:.80}}} is not a declared variable")))
                .with_hint("functions and operators are not supported; write $${ for a literal ${")
        })?;
        if out.is_empty() && after.is_empty() {
            // A template that is only a variable has that variable's type.
            value.clone_from(&variable.value);
            return Ok(());
        }
        out.push_str(&text(&variable.value));
        rest = after;
    }
    *value = (out + rest).into();
    Ok(())
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn rows<const N: usize>(headings: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<Vec<String>> {
    let rows = std::iter::once(headings.map(str::to_owned)).chain(rows);
    rows.map(|row| row.iter().map(|cell| without_escapes(cell)).collect()).collect()
}

fn unknown(name: &str) -> BuildError {
    BuildError::invalid(format!("no such target: {name:?}"))
        .with_hint("`shoal builder bake --list targets` lists the targets")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(file: Value, names: &[&str], set: &[&str]) -> Result<Value, BuildError> {
        let definition: Definition = serde_json::from_value(file).unwrap();
        let wanted = definition.select(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())?;
        let overrides: Vec<Override> = set.iter().map(|text| Override::parse(text)).collect::<Result<_, _>>()?;
        Ok(json!(definition.resolve(&wanted, &overrides)?))
    }

    #[test]
    fn targets_inherit_and_bring_their_contexts() {
        let file = json!({
            "group": {"default": {"targets": ["default", "app"]}},
            "target": {
                "common": {"args": {"A": "1", "B": "1"}, "tags": ["x"], "ssh": ["x"]},
                "app": {"inherits": ["common"], "args": {"B": "2"}, "ssh": ["y"], "contexts": {"l": "target:lib"}},
                "lib": {},
            },
        });
        let app = json!({
            "args": {"A": "3", "B": "2"}, "tags": ["a", "b"], "ssh": ["x", "y"], "contexts": {"l": "target:lib"},
        });
        let resolved = resolve(file, &[], &["app.tags=a", "a*.tags=b", "common.args.A=3"]);
        assert_eq!(resolved.unwrap(), json!({"app": app, "lib": {}}));
    }

    #[test]
    fn cycles_and_unknown_names_are_errors() {
        let file = json!({"target": {"a": {"inherits": ["a"]}, "b": {"contexts": {"c": "target:c"}}, "d": {}}});
        for (name, set) in [("a", "*.pull=1"), ("b", "*.pull=1"), ("c", "*.pull=1"), ("d", "e.pull=1"), ("d", "d.pull")]
        {
            assert!(resolve(file.clone(), &[name], &[set]).is_err(), "{name} {set}");
        }
    }

    #[test]
    fn templates_have_variables_and_escapes() {
        let variables = serde_json::from_value(json!({"A": {"default": "x"}, "B": {"default": true}})).unwrap();
        let mut value = json!(["${A}:${ B }", "${B}", "$${A} $$${A} $A %%{"]);
        expand(&mut value, &variables).unwrap();
        assert_eq!(value, json!(["x:true", true, "${A} $${A} $A %{"]));
        assert!(expand(&mut json!("${upper(A)}"), &variables).is_err());
    }
}
