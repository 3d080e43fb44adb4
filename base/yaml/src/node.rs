//! The tree of a YAML document, and its conversion from and to serde's data model.

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// A position in a file. Lines and columns start at 1. Line 0 stands for the file as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub file: Arc<str>,
    pub line: usize,
    pub column: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => out.write_str(&self.file),
            line => write!(out, "{}:{line}:{}", self.file, self.column),
        }
    }
}

/// A YAML value with its position. Comparisons ignore the position.
#[derive(Debug, Clone, Default)]
pub struct Node {
    pub place: Place,
    /// An application-specific tag without its `!`, such as `reset`.
    pub tag: Option<String>,
    pub value: Value,
}

/// A YAML value. Aliases and merge keys are already expanded.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Bool(bool),
    Int(i128),
    /// An integer that was written in octal, such as `0755`.
    Octal(u32),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    /// Keys and values in file order. Each key is a unique [`Value::Text`].
    Map(Vec<(Node, Node)>),
}

impl Node {
    /// Returns the text of a string, or `None` for any other kind of value.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of `key` if this node is a mapping that has the key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Value::Map(entries) = &self.value else { return None };
        entries.iter().find(|(name, _)| name.text() == Some(key)).map(|(_, node)| node)
    }

    /// Returns the approximate memory that the tree takes, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let inner = match &self.value {
            Value::Text(text) => text.len(),
            Value::List(nodes) => nodes.iter().map(Self::bytes).sum(),
            Value::Map(entries) => entries.iter().map(|(key, node)| key.bytes() + node.bytes()).sum(),
            _ => 0,
        };
        size_of::<Self>() + self.tag.as_ref().map_or(0, String::len) + inner
    }

    /// Calls `visit` on every scalar value in the tree. Keys are not visited.
    pub fn visit_scalars(&mut self, visit: &mut impl FnMut(&mut Self)) {
        match &mut self.value {
            Value::List(nodes) => nodes.iter_mut().for_each(|node| node.visit_scalars(visit)),
            Value::Map(entries) => entries.iter_mut().for_each(|(_, node)| node.visit_scalars(visit)),
            _ => visit(self),
        }
    }
}

impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl From<Value> for Node {
    fn from(value: Value) -> Self {
        Self { value, ..Self::default() }
    }
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &self.value {
            Value::Null => out.serialize_unit(),
            Value::Bool(value) => out.serialize_bool(*value),
            Value::Int(value) => out.serialize_i128(*value),
            Value::Octal(value) => out.serialize_u32(*value),
            Value::Float(value) => out.serialize_f64(*value),
            Value::Text(text) => out.serialize_str(text),
            Value::List(nodes) => out.collect_seq(nodes),
            Value::Map(entries) => out.collect_map(entries.iter().map(|(key, node)| (key, node))),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(ValueVisitor).map(Self::from)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Int(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Int(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Float(value))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| input.next_element().transpose()).collect::<Result<_, _>>().map(Value::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| input.next_entry().transpose()).collect::<Result<_, _>>().map(Value::Map)
    }
}
