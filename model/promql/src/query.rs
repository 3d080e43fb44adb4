//! A parsed query.

use crate::data::{Answer, Input, Kind, Limits, Range, Selection};
use crate::error::Error;
use crate::tree::{Root, Source, Walk};
use crate::{eval, parse};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// A valid PromQL expression. It is printed, compared and serialized as the text that the user
/// wrote, and is cheap to clone.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct Query {
    text: Arc<str>,
    root: Arc<Root>,
}

impl Query {
    /// Returns the query as the user wrote it.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the type of the expression.
    pub fn kind(&self) -> Kind {
        match *self.root {
            Root::Scalar(_) => Kind::Scalar,
            Root::Vector(_) => Kind::Vector,
            Root::Matrix(_) => Kind::Matrix,
            Root::String(_) => Kind::String,
        }
    }

    /// Returns the samples that [`Self::evaluate`] needs for `range`. No selection occurs twice.
    pub fn selections(&self, range: Range) -> Vec<Selection> {
        self.plan(range).0
    }

    /// Evaluates the query. `data` has the matching series for each of [`Self::selections`], in the
    /// order of the selections. The series may come in any order and have extra samples.
    ///
    /// # Errors
    /// [`Error`] if a range query is neither a scalar nor an instant vector, if the data does not
    /// fit the query, or if the evaluation exceeds `limits`.
    pub fn evaluate(&self, data: &[Vec<Input>], range: Range, limits: Limits<'_>) -> Result<Answer, Error> {
        let places = self.plan(range).1;
        let inputs = places.into_iter().map(|place| data.get(place).map_or(&[][..], Vec::as_slice)).collect();
        eval::evaluate(&self.root, inputs, range, limits)
    }

    /// Returns the selections, and for each selector the index of its selection.
    fn plan(&self, range: Range) -> (Vec<Selection>, Vec<usize>) {
        let mut selections: Vec<Selection> = Vec::new();
        let mut places = Vec::new();
        let mut found = |source: &Source, since, until| {
            let is_equal =
                |known: &Selection| (known.since, known.until, &known.selector) == (since, until, &source.selector);
            let place = selections.iter().position(is_equal).unwrap_or(selections.len());
            if place == selections.len() {
                selections.push(Selection { selector: source.selector.clone(), since, until });
            }
            places.resize(places.len().max(source.id + 1), 0);
            places[source.id] = place;
        };
        Walk { query: range, found: &mut found }.root(&self.root);
        (selections, places)
    }
}

impl FromStr for Query {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Ok(Self { root: parse::parse(text)?.into(), text: text.into() })
    }
}

impl TryFrom<String> for Query {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl From<Query> for String {
    fn from(query: Query) -> Self {
        query.text().to_owned()
    }
}

impl fmt::Display for Query {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

impl PartialEq for Query {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Query {}
