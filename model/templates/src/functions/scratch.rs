//! `scratch`, the storage that lasts for one rendering of a template.

use super::Arguments;
use serde_json::{Map, Value};
use text::template::TemplateError;

/// The value of the function `scratch`, on which its methods are called.
pub(super) const RECEIVER: &str = "(scratch)";

#[derive(Default)]
pub(crate) struct Scratch(Map<String, Value>);

impl Scratch {
    /// Evaluates a method. Those whose name ends in `X` keep an existing value.
    pub(crate) fn call(&mut self, arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
        let (key, rest) = match &arguments.values[..] {
            [receiver, Value::String(key), rest @ ..] if receiver == RECEIVER => (key, rest),
            _ => return Err(arguments.fail("expected scratch and a key")),
        };
        let (map, key, value) = match (arguments.name, rest) {
            (".Key", []) => return Ok(self.0.contains_key(key).into()),
            (".Get", []) => return Ok(self.0.get(key).cloned().unwrap_or_default()),
            (".MapValues", []) => {
                let map = self.0.get(key).map(|map| arguments.map(map)).transpose()?;
                return Ok(map.into_iter().flat_map(Map::values).cloned().collect());
            }
            (".Set" | ".SetX", [value]) => (&mut self.0, key, value),
            (".MapSet" | ".MapSetX", [Value::String(inner), value]) => {
                let map = self.0.entry(key).or_insert_with(|| Map::new().into()).as_object_mut();
                (map.ok_or_else(|| arguments.fail(format!("{key:?} is not a map")))?, inner, value)
            }
            _ => return Err(arguments.fail("wrong arguments")),
        };
        if !arguments.name.ends_with('X') || !map.contains_key(key) {
            map.insert(key.clone(), value.clone());
        }
        Ok("".into())
    }
}
