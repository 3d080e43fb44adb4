//! Serde conventions shared by all runtime-spec types: names are camelCase, every field may be
//! absent or `null`, and empty fields are omitted on output.

use std::collections::BTreeMap;

use std::fmt;

use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, MapAccess, Visitor};

/// An emptiness check that decides whether a field is omitted on output.
pub(crate) trait Empty {
    fn is_empty(&self) -> bool;
}

impl<T> Empty for Option<T> {
    fn is_empty(&self) -> bool {
        self.is_none()
    }
}

impl<T> Empty for Vec<T> {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl<K, V> Empty for BTreeMap<K, V> {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl Empty for String {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl Empty for bool {
    fn is_empty(&self) -> bool {
        !self
    }
}

/// Implements `Empty` for integer types so that they are always serialized, even when zero. Integer
/// fields without an `Option` are required by the specification.
macro_rules! never_empty {
    ($($number:ty),*) => { $(impl Empty for $number { fn is_empty(&self) -> bool { false } })* };
}
never_empty!(i32, i64, u16, u32, u64);

/// A deserializer that accepts only JSON objects for structs. Serde's derived code also accepts
/// arrays, so `"resources": []` would otherwise mean "no limits".
pub(crate) struct OnlyMap<D>(pub(crate) D);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for OnlyMap<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(CaseInsensitive { inner: visitor, fields })
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// A serde adapter that matches field names case-insensitively, like Go's `encoding/json`. It
/// implements several serde traits so that it can intercept each map key without allocating.
struct CaseInsensitive<T> {
    inner: T,
    fields: &'static [&'static str],
}

impl<T> CaseInsensitive<T> {
    fn name<'a>(&self, text: &'a str) -> &'a str {
        if self.fields.contains(&text) {
            return text;
        }
        self.fields.iter().find(|field| field.eq_ignore_ascii_case(text)).map_or(text, |field| *field)
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for CaseInsensitive<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(CaseInsensitive { inner: map, fields: self.fields })
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        let name = self.name(text);
        self.inner.visit_str(name)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for CaseInsensitive<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(CaseInsensitive { inner: seed, fields: self.fields })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(seed)
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for CaseInsensitive<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(CaseInsensitive { inner: from, fields: self.fields })
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for CaseInsensitive<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_identifier(CaseInsensitive { inner: visitor, fields: self.fields })
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// Declares a struct that follows this module's serde conventions.
macro_rules! document {
    ($(#[$meta:meta])* pub struct $name:ident {
        // This field is written even if it is empty.
        $(required { $(#[$required_meta:meta])* pub $required:ident: $required_kind:ty, })?
        $($(#[$field_meta:meta])* pub $field:ident: $kind:ty,)*
    }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "camelCase", default, remote = "Self")]
        pub struct $name {
            $(
                $(#[$required_meta])*
                #[serde(deserialize_with = "crate::null::null_is_default")]
                pub $required: $required_kind,
            )?
            $(
                $(#[$field_meta])*
                #[serde(
                    skip_serializing_if = "crate::spec::document::Empty::is_empty",
                    deserialize_with = "crate::null::null_is_default"
                )]
                pub $field: $kind,
            )*
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                // This call is not recursive. Because of `remote = "Self"`, serde derives an
                // inherent `deserialize` function, and that is the one called here. `OnlyMap` makes
                // it reject a JSON array in place of an object.
                $name::deserialize(crate::spec::document::OnlyMap(from))
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                $name::serialize(self, to)
            }
        }
    };
}
pub(crate) use document;
