//! Decodes JSON as leniently as the Go programs whose APIs shoal serves.
//!
//! The names of struct fields match in any case, and a field that is `null` is absent. The keys of
//! maps stay as they are. serde applies no rule below `#[serde(flatten)]` or `#[serde(untagged)]`.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Map, Value};
use std::collections::BTreeMap;

/// The program whose further rules apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// `null` is the zero value of any type, unknown fields are dropped, and errors name the field.
    Docker,
    /// Underscores in names do not count, and a struct may refuse unknown fields.
    Consul,
}

impl Dialect {
    /// Decodes `value`. Fails if a field has the wrong type.
    pub fn decode<T: DeserializeOwned>(self, value: Value) -> Result<T, Error> {
        T::deserialize(Lenient { value, field: None, dialect: self })
    }

    /// Returns true if both texts are names of one field.
    pub fn is_same_name(self, left: &str, right: &str) -> bool {
        self.letters(left).eq(self.letters(right))
    }

    fn letters(self, name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(move |byte| self == Self::Docker || *byte != b'_').map(|byte| byte.to_ascii_lowercase())
    }
}

struct Lenient {
    value: Value,
    /// The innermost struct field that contains the value, for error messages.
    field: Option<&'static str>,
    dialect: Dialect,
}

impl Lenient {
    fn or_zero(self, zero: Value) -> Self {
        if self.value.is_null() && self.dialect == Dialect::Docker { Self { value: zero, ..self } } else { self }
    }

    /// Returns the members of an object, with their names spelled as in `fields`.
    fn members(self, fields: &[&'static str]) -> Result<BTreeMap<String, Self>, Error> {
        let Self { value, field, dialect } = self.or_zero(Value::Object(Map::new()));
        let Value::Object(members) = value else {
            let text = match dialect {
                Dialect::Docker => format!("expected an object with the fields {}", fields.join(", ")),
                Dialect::Consul => "expected an object".to_owned(),
            };
            return Err(in_field(field, serde::de::Error::custom(text)));
        };
        let mut renamed = BTreeMap::new();
        for (key, value) in members.into_iter().filter(|(_, value)| !value.is_null()) {
            let exact = fields.iter().find(|field| **field == key);
            let field = exact.or_else(|| fields.iter().find(|field| dialect.is_same_name(field, &key))).copied();
            if field.is_none() && dialect == Dialect::Docker {
                continue;
            }
            let name = field.map_or(key, str::to_owned);
            // If a client sends two spellings of a field, the exact one wins.
            if exact.is_some() || !renamed.contains_key(&name) {
                renamed.insert(name, Self { value, field: field.filter(|_| dialect == Dialect::Docker), dialect });
            }
        }
        Ok(renamed)
    }
}

/// Adds the field's name to an error, unless a field further inside has already added its own.
fn in_field(field: Option<&str>, error: Error) -> Error {
    match field {
        Some(field) if !error.to_string().starts_with("field ") => {
            serde::de::Error::custom(format_args!("field {field}: {error}"))
        }
        _ => error,
    }
}

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Implements methods of `Deserializer` that replace `null` with a zero value.
macro_rules! null_is {
    ($zero:expr => $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.or_zero($zero).deserialize_any(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Self { value, field, dialect } = self;
        let inner = |value| Self { value, field, dialect };
        match value {
            Value::Array(items) => SeqDeserializer::new(items.into_iter().map(inner)).deserialize_any(visitor),
            Value::Object(members) => MapDeserializer::new(members.into_iter().map(|(key, value)| (key, inner(value))))
                .deserialize_any(visitor),
            scalar => scalar.deserialize_any(visitor),
        }
        .map_err(|error| in_field(field, error))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        MapDeserializer::new(self.members(fields)?.into_iter()).deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.value.deserialize_enum(name, variants, visitor).map_err(|error| in_field(self.field, error))
    }

    null_is!(false.into() => deserialize_bool);
    null_is!(0.into() => deserialize_i32 deserialize_i64 deserialize_u16 deserialize_u32 deserialize_u64);
    null_is!("".into() => deserialize_str deserialize_string);
    null_is!(Value::Array(Vec::new()) => deserialize_seq);
    null_is!(Value::Object(Map::new()) => deserialize_map);

    serde::forward_to_deserialize_any! {
        i8 i16 u8 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}
