//! Decodes JSON with the rules of Go's `encoding/json`, on which docker's clients rely.
//!
//! The names of struct fields match in any case, and `null` stands for the zero value of any type.
//! serde applies neither rule below `#[serde(flatten)]` or `#[serde(untagged)]`.

use crate::error::ApiError;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value};
use std::collections::BTreeMap;

/// Decodes `value`. Fails with status 400 if a field has the wrong type.
pub(crate) fn decode<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    T::deserialize(Lenient { value, field: None }).map_err(invalid)
}

/// Reports a request body that is not the expected JSON.
pub(crate) fn invalid(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid JSON: {error}"))
}

struct Lenient {
    value: Value,
    /// The innermost struct field that contains the value, for error messages.
    field: Option<&'static str>,
}

impl Lenient {
    fn or_zero(self, zero: Value) -> Self {
        if self.value.is_null() { Self { value: zero, field: self.field } } else { self }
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
        let Self { value, field } = self;
        let inner = |value| Self { value, field };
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
        let members = match self.value {
            Value::Object(members) => members,
            Value::Null => serde_json::Map::new(),
            _ => {
                let text = format!("expected an object with the fields {}", fields.join(", "));
                return Err(in_field(self.field, serde::de::Error::custom(text)));
            }
        };
        let mut known = BTreeMap::new();
        for (key, value) in members.into_iter().filter(|(_, value)| !value.is_null()) {
            let exact = fields.iter().find(|field| **field == key);
            let Some(field) = exact.or_else(|| fields.iter().find(|field| field.eq_ignore_ascii_case(&key))) else {
                continue;
            };
            // If a client sends two spellings of a field, the exact one wins.
            if exact.is_some() || !known.contains_key(field) {
                known.insert(*field, Self { value, field: Some(field) });
            }
        }
        MapDeserializer::new(known.into_iter()).deserialize_any(visitor)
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
    null_is!(Value::Object(serde_json::Map::new()) => deserialize_map);

    serde::forward_to_deserialize_any! {
        i8 i16 u8 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Example {
        image: String,
        ports: BTreeMap<String, Vec<Self>>,
        limit: Option<i64>,
    }

    #[test]
    fn names_match_in_any_case_and_null_is_the_zero_value() {
        let read: Example =
            decode(json!({"image": "a", "Limit": null, "PORTS": {"x": null, "X": [{"IMAGE": "b"}]}})).unwrap();
        let inner = Example { image: "b".into(), ..Example::default() };
        let ports = BTreeMap::from([("x".to_owned(), vec![]), ("X".to_owned(), vec![inner])]);
        assert_eq!(read, Example { image: "a".into(), ports, limit: None });
    }

    #[test]
    fn a_wrong_type_names_the_innermost_field() {
        let error = decode::<Example>(json!({"Ports": {"x": [{"Limit": "1"}]}})).unwrap_err();
        assert_eq!(error.message, "invalid JSON: field Limit: invalid type: string \"1\", expected i64");
        assert!(decode::<Example>(json!(["a"])).is_err());
    }
}
