//! Reduces a JSON value to the parts that its type marks as public.
//!
//! The mark is `#[schemars(extend("x-public" = MARK))]`. On a type it covers the text in the type's
//! own fields, but not in the named types that it contains. A mark on a field takes precedence.
//!
//! | Mark | A reader sees |
//! |---|---|
//! | none, `false` | `(hidden)` instead of each text, and no entries of maps |
//! | `true` | The text |
//! | `"names"` | The names in `NAME=VALUE`, `NAME:VALUE`, pairs and maps |
//! | `[KEY, …]` | The keys of a map, and the values of the listed keys |
//! | `"program"` | The first word of a command |
//! | `"keyed"` | A hash with a secret key, which shows only whether two texts are equal |
//! | `"row"` | The body of a row, reduced by the type of the table that the field `table` names |
//! | `"all"` | The whole value, even without a type |
//!
//! Declared numbers, booleans and names of variants are public. Undeclared fields are removed.
//!
//! `"x-owner" = POINTER` on a type is the JSON pointer to the object's name. The developers of the
//! project that owns this name see the whole value.

use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::sync::LazyLock;

/// The schema keyword that holds a mark.
pub const MARK: &str = "x-public";
/// The schema keyword that points to the name of an object.
const OWNER: &str = "x-owner";
/// The replacement of a text that is not public.
const HIDDEN: &str = "(hidden)";

/// The schemas that other schemas refer to.
#[derive(Debug)]
pub struct Types {
    /// The schema of each named type.
    pub definitions: Map<String, Value>,
    /// An object with the schema of the bodies in each table.
    pub rows: Value,
}

/// A schema with the mark that applies to it.
#[derive(Clone, Copy)]
struct Shape<'a> {
    schema: &'a Value,
    mark: &'a Value,
}

impl<'a> Shape<'a> {
    fn of(schema: &'a Value) -> Self {
        Self { schema, mark: &schema[MARK] }
    }

    fn child(self, schema: &'a Value) -> Self {
        Self { schema, mark: schema.get(MARK).unwrap_or(self.mark) }
    }

    fn hidden(self) -> Self {
        Self { mark: &Value::Null, ..self }
    }

    fn list(self, keyword: &str) -> &'a [Value] {
        self.schema[keyword].as_array().map_or(&[], Vec::as_slice)
    }

    fn has_type(self, name: &str) -> bool {
        self.schema["type"] == name || self.list("type").iter().any(|listed| listed == name)
    }

    /// Returns false if this is another variant of an enum than `value`.
    fn fits(self, value: &Value) -> bool {
        self.list("required").iter().filter_map(Value::as_str).all(|name| {
            let tag = self.schema["properties"][name].get("const");
            value.get(name).is_some_and(|field| tag.is_none_or(|tag| tag == field))
        })
    }

    /// Returns the shape of a struct's field, or of a map's entry whose key is public.
    fn field(self, name: &str) -> Option<Self> {
        if let Some(schema) = self.schema["properties"].get(name) {
            return Some(self.child(schema));
        }
        let numbered = || self.schema["patternProperties"].as_object()?.values().next();
        let entry = self.child(self.schema.get("additionalProperties").filter(|it| it.is_object()).or_else(numbered)?);
        match self.mark {
            Value::Bool(true) => Some(entry),
            Value::Array(keys) if keys.iter().any(|key| key == name) => {
                Some(Self { mark: &Value::Bool(true), ..entry })
            }
            mark => (mark.is_array() || mark == "names").then(|| entry.hidden()),
        }
    }
}

impl Types {
    /// Removes everything from `value` that `schema` does not mark as public, except from the
    /// objects whose name `is_own` accepts.
    pub fn reduce(&self, value: &mut Value, schema: &Value, is_own: &dyn Fn(&str) -> bool) {
        Reduction { types: self, is_own }.visit(value, Shape::of(schema));
    }
}

/// The reduction of one value for one caller.
struct Reduction<'a> {
    types: &'a Types,
    is_own: &'a dyn Fn(&str) -> bool,
}

impl Reduction<'_> {
    fn visit(&self, value: &mut Value, shape: Shape<'_>) {
        // Graphs consist of numbers, which need no further look-up.
        if shape.mark == "all" || (value.is_number() && shape.schema.get("format").is_some()) {
            return;
        }
        let mut shapes = Vec::new();
        self.expand(value, shape, &mut shapes);
        if shapes.iter().any(|shape| shape.schema["const"] == *value || shape.list("enum").contains(value)) {
            return;
        }
        let owner = shapes.iter().find_map(|shape| value.pointer(shape.schema[OWNER].as_str()?)?.as_str());
        if owner.is_some_and(self.is_own) {
            return;
        }
        let types: &[&str] = match value {
            Value::Null | Value::Bool(_) => &["boolean"],
            Value::Number(_) => &["integer", "number"],
            Value::String(_) => &["string"],
            Value::Array(_) => &["array"],
            Value::Object(_) => &["object"],
        };
        shapes.retain(|shape| types.iter().any(|name| shape.has_type(name)));
        match (value, shapes.first()) {
            (value, None) => *value = Value::Null,
            (Value::String(text), Some(shape)) => reduce_text(text, shape.mark),
            (Value::Array(items), Some(shape)) => self.visit_items(items, *shape),
            (Value::Object(fields), Some(_)) => self.visit_fields(fields, &shapes),
            (Value::Null | Value::Bool(_) | Value::Number(_), Some(_)) => {}
        }
    }

    /// Collects `shape`, the type that it refers to, and those of its variants that fit `value`.
    fn expand<'a>(&'a self, value: &Value, shape: Shape<'a>, shapes: &mut Vec<Shape<'a>>) {
        shapes.push(shape);
        if let Some(named) =
            shape.schema["$ref"].as_str().and_then(|path| self.types.definitions.get(path.rsplit('/').next()?))
        {
            self.expand(value, Shape::of(named), shapes);
        }
        let variants = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(|keyword| shape.list(keyword));
        for variant in variants.map(|schema| shape.child(schema)).filter(|variant| variant.fits(value)) {
            self.expand(value, variant, shapes);
        }
    }

    fn visit_items(&self, items: &mut Vec<Value>, shape: Shape<'_>) {
        if shape.mark == "program" {
            items.truncate(1);
        }
        let tuple = shape.list("prefixItems");
        for (index, item) in items.iter_mut().enumerate() {
            let shape = match tuple.get(index) {
                Some(schema) if index > 0 && shape.mark == "names" => shape.child(schema).hidden(),
                Some(schema) => shape.child(schema),
                None => shape.child(&shape.schema["items"]),
            };
            self.visit(item, shape);
        }
    }

    fn visit_fields(&self, fields: &mut Map<String, Value>, shapes: &[Shape<'_>]) {
        let row = Shape::of(&self.types.rows[fields.get("table").and_then(Value::as_str).unwrap_or_default()]);
        fields.retain(|name, value| {
            let Some(shape) = shapes.iter().find_map(|shape| shape.field(name)) else { return false };
            self.visit(value, if shape.mark == "row" { row } else { shape });
            true
        });
    }
}

fn reduce_text(text: &mut String, mark: &Value) {
    let end = match mark.as_str() {
        Some("keyed") if !text.is_empty() => {
            *text = keyed(text);
            None
        }
        Some("names") => text.find(['=', ':']),
        Some("program") => text.find(|character: char| character.is_whitespace() || character == '='),
        _ if mark.as_bool() == Some(true) || text.is_empty() => None,
        _ => return HIDDEN.clone_into(text),
    };
    text.truncate(end.unwrap_or(text.len()));
}

/// Replaces a hash of hidden texts, with which a reader could otherwise test guesses of them.
fn keyed(text: &str) -> String {
    static KEY: LazyLock<[u8; 32]> = LazyLock::new(kernel::random::bytes);
    let hash = Sha256::digest([KEY.as_slice(), text.as_bytes()].concat());
    format!("{:016x}", hash.iter().take(8).fold(0_u64, |number, byte| (number << 8) | u64::from(*byte)))
}

/// Returns the schema of an object that has no Rust type.
pub fn public_fields(names: &[&str]) -> Value {
    let properties: Value = names.iter().map(|name| (*name, json!({MARK: "all"}))).collect();
    json!({"type": "object", "properties": properties})
}

#[cfg(test)]
mod tests {
    use super::*;
    use schemars::{JsonSchema, SchemaGenerator};
    use serde::{Deserialize, Serialize};
    use std::collections::BTreeMap;

    #[derive(Serialize, Deserialize, JsonSchema)]
    #[schemars(extend("x-public" = true))]
    struct Marked {
        name: String,
        untyped: Value,
        inner: Option<Unmarked>,
        #[serde(flatten)]
        extra: BTreeMap<String, Value>,
    }

    #[derive(Serialize, Deserialize, JsonSchema)]
    struct Unmarked {
        count: u32,
        text: String,
        map: BTreeMap<String, u32>,
    }

    #[test]
    fn text_is_hidden_unless_its_own_type_is_marked() {
        let mut value =
            json!({"name": "a", "untyped": "b", "inner": {"count": 1, "text": "c", "map": {"d": 1}}, "new": "e"});
        let mut generator = SchemaGenerator::default();
        let schema = generator.subschema_for::<Marked>();
        let types = Types { definitions: generator.take_definitions(true), rows: Value::Null };
        types.reduce(&mut value, schema.as_value(), &|_| false);
        let public: Marked = serde_json::from_value(value).unwrap();
        let expected = json!({"name": "a", "untyped": null, "inner": {"count": 1, "text": HIDDEN, "map": {}}});
        assert_eq!(json!(public), expected);
    }
}
