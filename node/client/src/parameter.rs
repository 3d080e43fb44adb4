//! Converts the parameters in paths and queries from and to text.

use crate::problem::Problem;
use crate::view::{TargetKind, VolumesAtDrain};
use peers::row::Resolve;
use std::collections::BTreeMap;

/// Decoded parameters by name.
#[derive(Debug, Default)]
pub struct Parameters(pub BTreeMap<String, String>);

impl Parameters {
    /// Decodes a query string.
    pub fn from_query(text: &str) -> Result<Self, Problem> {
        let mut pairs = BTreeMap::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            pairs.insert(decode(name)?, decode(&value.replace('+', " "))?);
        }
        Ok(Self(pairs))
    }

    /// Returns the text of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Parses the parameter for a request's field. An absent parameter has its type's default.
    pub fn parse<T: Parameter>(&self, field: &str) -> Result<T, Problem> {
        let name = field.trim_start_matches("r#");
        let Some(text) = self.get(name) else { return Ok(T::default()) };
        T::from_text(text).map_err(|reason| Problem::bad_request(format!("{name}={text}: {reason}")))
    }
}

/// Undoes percent encoding. Unlike the `percent-encoding` crate, rejects a malformed escape.
pub fn decode(text: &str) -> Result<String, Problem> {
    let mut escapes = text.split('%').skip(1);
    let is_valid = escapes.all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2);
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8().ok().filter(|_| is_valid);
    decoded.map(String::from).ok_or_else(|| Problem::bad_request(format!("{text:?} is not percent-encoded UTF-8")))
}

/// The type of a parameter.
pub trait Parameter: Default {
    /// The JSON Schema type.
    const KIND: &'static str = "string";
    /// True if operations refuse the default value.
    const REQUIRED: bool = false;

    /// Parses a value. The error names the expected form.
    fn from_text(text: &str) -> Result<Self, &'static str>;

    /// Returns the text to send. A default is not sent.
    fn to_text(&self) -> Option<String>;
}

impl Parameter for String {
    const REQUIRED: bool = true;

    fn from_text(text: &str) -> Result<Self, &'static str> {
        Ok(text.to_owned())
    }

    fn to_text(&self) -> Option<String> {
        Some(self.clone())
    }
}

impl Parameter for bool {
    const KIND: &'static str = "boolean";

    fn from_text(text: &str) -> Result<Self, &'static str> {
        Option::from_text(text).map(|value| value == Some(true))
    }

    fn to_text(&self) -> Option<String> {
        self.then_some(true).to_text()
    }
}

/// Implements [`Parameter`] through `FromStr` and `Display`.
macro_rules! printed {
    ($($name:ty: $kind:literal),+) => {$(
        impl Parameter for Option<$name> {
            const KIND: &'static str = $kind;

            fn from_text(text: &str) -> Result<Self, &'static str> {
                text.parse().map(Some).map_err(|_| "not a number")
            }

            fn to_text(&self) -> Option<String> {
                self.as_ref().map(ToString::to_string)
            }
        }
    )+};
}

/// Implements [`Parameter`] for a choice between words. The first word of a value is sent.
macro_rules! choice {
    ($name:ty: $kind:literal, $error:literal, $($word:literal $(| $alias:literal)* => $value:expr),+) => {
        impl Parameter for Option<$name> {
            const KIND: &'static str = $kind;

            fn from_text(text: &str) -> Result<Self, &'static str> {
                match text {
                    $($word $(| $alias)* => Ok(Some($value)),)+
                    _ => Err($error),
                }
            }

            fn to_text(&self) -> Option<String> {
                [$($word),+].into_iter().find(|word| Self::from_text(word) == Ok(*self)).map(str::to_owned)
            }
        }
    };
}

printed!(String: "string", u16: "integer", u32: "integer", u64: "integer", usize: "integer");
choice!(bool: "boolean", "expected 0 or 1", "1" | "true" | "" => true, "0" | "false" => false);
choice!(Resolve: "string", "expected lost or current", "lost" => Resolve::TakeLost, "current" => Resolve::KeepCurrent);
choice!(VolumesAtDrain: "string", "expected move or leave",
    "move" => VolumesAtDrain::Move, "leave" | "" => VolumesAtDrain::Leave);
choice!(TargetKind: "string", "expected nodes or programs",
    "nodes" | "" => TargetKind::Nodes, "programs" => TargetKind::Programs);
