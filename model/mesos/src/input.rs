//! Reads JSON and remembers which values were read, so that all others can be reported.

use serde_json::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A field that was not carried over, or that works differently. It quotes no value that may be
/// a password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The field's JSON path, such as `$.apps[0].fetch`.
    pub path: String,
    /// The difference, and what to do about it.
    pub advice: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.advice)
    }
}

/// A JSON document with the record of its reading.
pub(crate) struct Input {
    root: Value,
    visits: RefCell<BTreeMap<String, Visit>>,
    notes: RefCell<Vec<Note>>,
    ignored: RefCell<BTreeSet<String>>,
}

/// The extent to which the value at a path has been dealt with.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Visit {
    /// The converter knows the field, but found no use for it.
    Known,
    /// Its members are accounted for one by one.
    Entered,
    Done,
}

/// A position in the document. Its value is null if the document has no such field.
#[derive(Clone)]
pub(crate) struct Field<'a> {
    input: &'a Input,
    path: String,
    value: &'a Value,
}

impl Input {
    pub(crate) fn new(root: Value) -> Self {
        Self { root, visits: RefCell::default(), notes: RefCell::default(), ignored: RefCell::default() }
    }

    pub(crate) fn root(&self) -> Field<'_> {
        Field { input: self, path: "$".to_owned(), value: &self.root }
    }

    /// Returns the notes, with one for each value that nobody read, and the ignored fields.
    pub(crate) fn finish(self) -> (Vec<Note>, BTreeSet<String>) {
        self.root().report_unread();
        (self.notes.into_inner(), self.ignored.into_inner())
    }
}

impl<'a> Field<'a> {
    pub(crate) fn get(&self, key: &str) -> Self {
        if self.value.is_object() {
            self.visit(Visit::Entered);
        }
        let member = self.member(key);
        member.visit(Visit::Known);
        member
    }

    /// Returns true if the object has the member `key`, even an empty one.
    pub(crate) fn has(&self, key: &str) -> bool {
        !self.value[key].is_null()
    }

    /// Returns false for null, and for an empty text, list or object.
    pub(crate) fn is_set(&self) -> bool {
        match self.value {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(members) => !members.is_empty(),
            Value::Bool(_) | Value::Number(_) => true,
        }
    }

    /// Returns the value without marking it as read.
    pub(crate) fn peek(&self) -> &'a Value {
        self.value
    }

    /// Returns a text that is not empty. As for both schedulers, a number or boolean counts too.
    pub(crate) fn text(&self) -> Option<String> {
        self.read("a text", |value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
            _ => None,
        })
    }

    /// Returns a number that is not negative. It may be written as a text.
    pub(crate) fn number(&self) -> Option<f64> {
        self.read("a number that is not negative", |value| {
            value
                .as_f64()
                .or_else(|| value.as_str()?.parse().ok())
                .filter(|number| number.is_finite() && *number >= 0.0)
        })
    }

    pub(crate) fn integer<T: std::str::FromStr>(&self) -> Option<T> {
        self.read("a whole number within the field's range", |value| match value {
            Value::String(text) => text.parse().ok(),
            _ => value.as_f64()?.to_string().parse().ok(),
        })
    }

    pub(crate) fn flag(&self) -> Option<bool> {
        self.read("true or false", |value| value.as_bool().or_else(|| value.as_str()?.to_lowercase().parse().ok()))
    }

    /// Returns the texts of a list, including the empty ones.
    pub(crate) fn texts(&self) -> Vec<String> {
        self.items().iter().map(|item| item.text().unwrap_or_default()).collect()
    }

    pub(crate) fn items(&self) -> Vec<Self> {
        self.enter(self.value.is_array(), "a list");
        self.unread_items()
    }

    pub(crate) fn entries(&self) -> Vec<(&'a str, Self)> {
        self.enter(self.value.is_object(), "an object");
        let keys = self.value.as_object().into_iter().flat_map(|members| members.keys());
        keys.map(|key| (key.as_str(), self.get(key))).collect()
    }

    /// Reports a difference. Members of the value that nobody reads are still reported.
    pub(crate) fn note(&self, advice: impl fmt::Display) {
        let advice = advice.to_string().replace(char::is_control, " ");
        self.input.notes.borrow_mut().push(Note { path: self.path.clone(), advice });
    }

    /// Reports that the whole value is not carried over, if there is one.
    pub(crate) fn omit(&self, advice: impl fmt::Display) {
        if self.is_set() {
            self.visit(Visit::Done);
            self.note(advice);
        }
    }

    /// Omits the member `key`, or ignores it if it has the old scheduler's `default`.
    pub(crate) fn omit_unless(&self, key: &str, default: impl Into<Value>, advice: &str) {
        let default = default.into();
        let value = &self.value[key];
        if *value == default || (default.is_number() && value.as_f64() == default.as_f64()) {
            self.ignore(&[key]);
        } else {
            self.get(key).omit(advice);
        }
    }

    /// Lists members that say nothing about the workload.
    pub(crate) fn ignore(&self, keys: &[&str]) {
        for key in keys.iter().filter(|key| self.get(key).is_set()) {
            self.member(key).visit(Visit::Done);
            self.input.ignored.borrow_mut().insert((*key).to_owned());
        }
    }

    fn read<T>(&self, expected: &str, convert: impl FnOnce(&Value) -> Option<T>) -> Option<T> {
        let is_new = self.visit(Visit::Done) != Some(Visit::Done);
        let converted = convert(Some(self.value).filter(|_| self.is_set())?);
        if converted.is_none() && is_new {
            self.note(format!("not carried over: expected {expected}; correct it and convert again"));
        }
        converted
    }

    fn enter(&self, has_type: bool, expected: &str) {
        if has_type {
            self.visit(Visit::Entered);
        } else {
            self.read(expected, |_| None::<()>);
        }
    }

    /// Records a visit, and returns the fullest earlier one.
    fn visit(&self, visit: Visit) -> Option<Visit> {
        let mut visits = self.input.visits.borrow_mut();
        let before = visits.get(&self.path).copied();
        visits.insert(self.path.clone(), before.map_or(visit, |before| before.max(visit)));
        before
    }

    fn member(&self, key: &str) -> Self {
        let is_word = !key.is_empty() && key.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        let path = if is_word { format!("{}.{key}", self.path) } else { format!("{}[{key:?}]", self.path) };
        Self { input: self.input, path, value: &self.value[key] }
    }

    fn unread_items(&self) -> Vec<Self> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items.map(|(index, value)| Self { input: self.input, path: format!("{}[{index}]", self.path), value }).collect()
    }

    fn report_unread(&self) {
        let visit = self.input.visits.borrow().get(&self.path).copied();
        match visit {
            Some(Visit::Done) => {}
            Some(Visit::Entered) => {
                let keys = self.value.as_object().into_iter().flat_map(|members| members.keys());
                keys.map(|key| self.member(key)).chain(self.unread_items()).for_each(|member| member.report_unread());
            }
            Some(Visit::Known) => self.omit("not carried over: it has no effect here, or an unexpected form; check it"),
            None => self.omit("not carried over: unknown here; check its spelling, or set its equivalent by hand"),
        }
    }
}
