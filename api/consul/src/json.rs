//! Reads JSON as Consul does: the names of fields match in any case and with underscores, and
//! `null` is an absent field. The keys of maps stay as they are.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::{Deserialize, forward_to_deserialize_any};
use serde_json::{Error, Value};

/// Parses a request body. An empty body is an empty object. `#[serde(flatten)]` hides the names of
/// a struct's fields, so they must match exactly there.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    let body = if body.trim_ascii().is_empty() { b"{}" } else { body };
    T::deserialize(Lenient(serde_json::from_slice(body)?))
}

/// A duration in a body: a text such as `15.0s`, or a number of nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GoDuration(pub(crate) std::time::Duration);

impl<'de> Deserialize<'de> for GoDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let nanos = match Value::deserialize(deserializer)? {
            Value::String(text) if text.is_empty() => 0,
            Value::String(text) => text::quantity::parse_duration_nanos(&text).map_err(de::Error::custom)?,
            other => other.as_u64().ok_or_else(|| de::Error::custom("expected a duration such as \"10s\""))?,
        };
        Ok(Self(std::time::Duration::from_nanos(nanos)))
    }
}

struct Lenient(Value);

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Returns true if Consul takes both texts for the name of one field.
pub(crate) fn is_same_name(left: &str, right: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
    }
    letters(left).eq(letters(right))
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => SeqDeserializer::new(items.into_iter().map(Self)).deserialize_any(visitor),
            Value::Object(map) => {
                MapDeserializer::new(map.into_iter().map(|(key, value)| (key, Self(value)))).deserialize_any(visitor)
            }
            other => other.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Object(map) = self.0 else { return Err(de::Error::custom("expected an object")) };
        let renamed = map.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| {
            let field = fields.iter().find(|field| is_same_name(field, &key));
            (field.map_or(key, |field| (*field).to_owned()), value)
        });
        Self(Value::Object(renamed.collect())).deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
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
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Body {
        lock_delay: Option<GoDuration>,
        meta: BTreeMap<String, String>,
        checks: Vec<Self>,
    }

    #[test]
    fn fields_match_in_any_case_and_keys_of_maps_are_kept() {
        let body: Body = parse(br#"{"checks": [{"lock_delay": "1.5s", "META": {"aB": "c"}}], "Meta": null}"#).unwrap();
        assert_eq!(body.checks[0].lock_delay.unwrap().0.as_millis(), 1500);
        assert_eq!(body.checks[0].meta["aB"], "c");
        assert_eq!(parse::<Body>(br#"{"lockdelay": 7}"#).unwrap().lock_delay.unwrap().0.as_nanos(), 7);
        assert_eq!(parse::<Body>(b"").unwrap(), Body::default());
        assert!(parse::<Body>(b"[]").is_err());
    }
}
