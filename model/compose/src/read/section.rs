//! The macros that declare the model. From one declaration of a compose key, they generate the
//! struct field, the code that reads and merges it, and the code that prints it.

use super::{Entry, Reader, is_reset};
use crate::report::suggestion;
use std::collections::BTreeMap;
use yaml::{Node, Place};

/// The key under which a section serializes its `x-` keys. No compose key can have this name.
pub(crate) const EXTENSIONS: &str = "#extensions";

/// The positions of a section and of its keys, for messages. It plays no part in comparisons.
#[derive(Debug, Clone, Default)]
pub struct Origin {
    /// The position of the section.
    pub place: Place,
    keys: BTreeMap<&'static str, Place>,
}

impl Origin {
    pub(crate) fn at(place: &Place) -> Self {
        Self { place: place.clone(), keys: BTreeMap::new() }
    }

    /// Returns the position of `key` in the last file that set it, or else that of the section.
    #[must_use]
    pub fn of(&self, key: &str) -> &Place {
        self.keys.get(key).unwrap_or(&self.place)
    }

    /// Returns true if a file set `key`, even to its default value.
    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }
}

impl PartialEq for Origin {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// A mapping with fixed keys. The macro `sections!` implements this trait.
pub(crate) trait Section {
    const KEYS: &'static [&'static str];

    /// Merges `node` into the field for `key`, which is one of [`Self::KEYS`].
    fn merge_key(&mut self, key: &str, node: &Node, reader: &mut Reader<'_>);

    /// Returns the positions and the `x-` keys of the section.
    fn common(&mut self) -> (&mut Origin, &mut BTreeMap<String, Node>);
}

/// Merges the mapping `node` into `section`, and reports unknown keys.
pub(crate) fn merge_keys<T: Section>(section: &mut T, node: &Node, reader: &mut Reader<'_>) {
    section.common().0.place = node.place.clone();
    for Entry { key, place, node } in reader.entries(node) {
        let (origin, extensions) = section.common();
        match T::KEYS.iter().find(|known| **known == key) {
            Some(key) => {
                drop(if is_reset(node) { origin.keys.remove(key) } else { origin.keys.insert(key, place.clone()) });
                section.merge_key(key, node, reader);
            }
            None if key.starts_with("x-") && is_reset(node) => drop(extensions.remove(key)),
            None if key.starts_with("x-") => {
                reader.apply(key, extensions.entry(key.to_owned()).or_default(), node, super::Merge::merge);
            }
            None => {
                reader.report.expected_keys = T::KEYS;
                reader.fail(place, format!("unknown key {key}{}", suggestion(key, T::KEYS.iter().copied())));
            }
        }
    }
}

/// Returns true if `value` is its type's default. Printing omits such values.
pub(crate) fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Declares structs that stand for mappings with fixed keys.
///
/// A field is written `name: Type`. `name as "key": Type` gives it another key in the file, and
/// `name: Type = function` reads it with that function instead of the type's `Merge`. Likewise,
/// `struct Name = function` reads the whole struct with a function, which can accept a short form.
macro_rules! sections {
    ($(
        $(#[$meta:meta])*
        $visibility:vis struct $name:ident $(= $merge_all:path)? {
            $($(#[$field_meta:meta])* $field:ident $(as $key:literal)?: $type:ty $(= $merge:expr)?,)*
        }
    )*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq)]
        $visibility struct $name {
            $($(#[$field_meta])* $visibility $field: $type,)*
            /// The keys that start with `x-`, which compose keeps for other tools.
            $visibility extensions: std::collections::BTreeMap<String, yaml::Node>,
            $visibility origin: $crate::read::Origin,
        }

        impl $crate::read::Section for $name {
            const KEYS: &'static [&'static str] = &[$(sections!(@first $($key,)? stringify!($field))),*];

            fn merge_key(&mut self, key: &str, node: &yaml::Node, reader: &mut $crate::read::Reader<'_>) {
                $(if key == sections!(@first $($key,)? stringify!($field)) {
                    reader.apply(key, &mut self.$field, node, sections!(@first $($merge,)? $crate::read::Merge::merge));
                })*
            }

            fn common(&mut self) -> (&mut $crate::read::Origin, &mut std::collections::BTreeMap<String, yaml::Node>) {
                (&mut self.origin, &mut self.extensions)
            }
        }

        impl $crate::read::Merge for $name {
            fn merge(&mut self, node: &yaml::Node, reader: &mut $crate::read::Reader<'_>) {
                self.origin.place = node.place.clone();
                sections!(@first $($merge_all,)? $crate::read::merge_keys)(self, node, reader);
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap;
                let mut map = out.serialize_map(None)?;
                $(if !$crate::read::is_unset(&self.$field) {
                    map.serialize_entry(sections!(@first $($key,)? stringify!($field)), &self.$field)?;
                })*
                if !self.extensions.is_empty() {
                    map.serialize_entry($crate::read::EXTENSIONS, &self.extensions)?;
                }
                map.end()
            }
        }
    )*};
    (@first $first:expr $(, $rest:expr)?) => { $first };
}

/// Declares enums whose values are fixed words in the file. The first variant is the default.
macro_rules! keywords {
    ($(
        $(#[$meta:meta])*
        $visibility:vis enum $name:ident { $first:ident = $first_word:literal, $($variant:ident = $word:literal,)* }
    )*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
        $visibility enum $name {
            #[default]
            #[serde(rename = $first_word)]
            $first,
            $(#[serde(rename = $word)] $variant,)*
        }

        impl $name {
            /// Returns the word that stands for this value in a compose file.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    Self::$first => $first_word,
                    $(Self::$variant => $word,)*
                }
            }
        }

        impl $crate::read::Merge for $name {
            fn merge(&mut self, node: &yaml::Node, reader: &mut $crate::read::Reader<'_>) {
                let all = [Self::$first, $(Self::$variant),*];
                let choices = || format!("expected one of {}", all.map(Self::as_str).join(", "));
                let find = |text: &str| all.into_iter().find(|value| value.as_str() == text).ok_or_else(choices);
                *self = reader.parse(node, find).unwrap_or(*self);
            }
        }
    )*};
}

pub(crate) use {keywords, sections};
