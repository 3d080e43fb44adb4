//! The state of one evaluation, and the form of intermediate results.

use crate::data::{Input, Limits, Number, Range, STALE, is_stale};
use crate::error::Error;
use crate::labels::LabelSet;
use crate::series::NAME;
use crate::tree::Grouping;
use std::cell::{Cell, RefCell};
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};

/// The value of a step at which a series has none. No arithmetic produces it.
pub(super) const ABSENT: f64 = STALE;
/// The values that are computed between two looks at the deadline.
const WORK_BETWEEN_CHECKS: usize = 100_000;
/// The most warnings, and the most infos, in an answer.
const MAX_NOTES: usize = 10;
/// The most characters of a warning or an info, which may quote a label.
const MAX_NOTE_CHARS: usize = 500;
/// The most bytes in the labels that a query gives a series. Errors quote them, outside the budget.
const MAX_LABEL_BYTES: usize = 64 << 10;
/// The memory of a column apart from its values and its label text, in values.
const COLUMN_OVERHEAD: usize = 12;

/// A series with one value for each step. Operators return only columns that have some value.
pub(super) struct Column {
    pub(super) labels: LabelSet,
    pub(super) values: Vec<f64>,
}

/// Receives the series of an expression one at a time. The values are valid only during the call.
pub(super) type Sink<'a> = &'a mut dyn FnMut(&LabelSet, &[f64]) -> Result<(), Error>;

pub(super) struct Context<'a> {
    pub(super) query: Range,
    /// The series of each selector, by its id.
    pub(super) inputs: Vec<&'a [Input]>,
    limits: Limits<'a>,
    /// The memory in use, in values.
    pub(super) held: Cell<usize>,
    work: Cell<usize>,
    pub(super) warnings: RefCell<BTreeSet<String>>,
    pub(super) infos: RefCell<BTreeSet<String>>,
}

impl<'a> Context<'a> {
    pub(super) fn new(query: Range, inputs: Vec<&'a [Input]>, limits: Limits<'a>) -> Self {
        let work = Cell::new(WORK_BETWEEN_CHECKS);
        Self { query, inputs, limits, held: Cell::new(0), work, warnings: <_>::default(), infos: <_>::default() }
    }

    /// Counts memory for `values` before it is allocated.
    pub(super) fn hold(&self, values: usize) -> Result<(), Error> {
        self.held.set(self.held.get().saturating_add(values));
        if self.held.get() > self.limits.samples {
            return Err(Error::TooManySamples { limit: self.limits.samples });
        }
        self.work(values)
    }

    /// Counts the time for handling `values`, and looks at the deadline now and then.
    #[inline]
    pub(super) fn work(&self, values: usize) -> Result<(), Error> {
        let work = self.work.get().saturating_add(values);
        let is_due = work >= WORK_BETWEEN_CHECKS;
        self.work.set(if is_due { 0 } else { work });
        if is_due && (self.limits.is_over)() { Err(Error::Timeout) } else { Ok(()) }
    }

    /// Returns `len` times `value`.
    pub(super) fn filled<T: Clone>(&self, value: T, len: usize) -> Result<Vec<T>, Error> {
        self.hold(len.saturating_mul(size_of::<T>()).div_ceil(8))?;
        Ok(vec![value; len])
    }

    /// Returns a column without values.
    pub(super) fn column(&self, labels: LabelSet, len: usize) -> Result<Column, Error> {
        self.hold(weight(&labels))?;
        Ok(Column { labels, values: self.filled(ABSENT, len)? })
    }

    pub(super) fn warn(&self, text: &str) {
        note(&self.warnings, format!("PromQL warning: {text:.MAX_NOTE_CHARS$}"));
    }

    pub(super) fn inform(&self, text: &str) {
        note(&self.infos, format!("PromQL info: {text:.MAX_NOTE_CHARS$}"));
    }

    pub(super) fn check_quantiles(&self, shares: &[f64]) {
        if let Some(&share) = shares.iter().find(|share| !(0.0..=1.0).contains(*share)) {
            self.warn(&format!("quantile value should be between 0 and 1, got {}", Number(share)));
        }
    }
}

fn note(notes: &RefCell<BTreeSet<String>>, text: String) {
    let mut notes = notes.borrow_mut();
    if notes.len() < MAX_NOTES {
        notes.insert(text);
    }
}

/// Returns the memory of a series without its values, in values.
pub(super) fn weight(labels: &LabelSet) -> usize {
    COLUMN_OVERHEAD + labels.joined().len() / 8
}

/// Refuses labels that an operator has made too long.
pub(super) fn bounded(labels: LabelSet) -> Result<LabelSet, Error> {
    if labels.joined().len() > MAX_LABEL_BYTES {
        return Err(Error::execution(format!("the labels of a series exceed {} KiB", MAX_LABEL_BYTES >> 10)));
    }
    Ok(labels)
}

#[inline]
pub(super) fn is_present(value: f64) -> bool {
    !is_stale(value)
}

pub(super) fn has_value(values: &[f64]) -> bool {
    values.iter().any(|&value| is_present(value))
}

pub(super) fn same_labels(labels: &LabelSet) -> Error {
    Error::execution(format!("vector cannot contain metrics with the same labelset: {labels}"))
}

/// Refuses columns with equal labels, even if they have values at different steps.
pub(super) fn distinct(columns: Vec<Column>) -> Result<Vec<Column>, Error> {
    let mut seen = HashSet::with_capacity(columns.len());
    match columns.iter().find(|column| !seen.insert(&column.labels)) {
        Some(second) => Err(same_labels(&second.labels)),
        None => Ok(columns),
    }
}

/// Drops empty columns, and unites columns with equal labels unless two have a value at one step.
pub(super) fn united(columns: Vec<Column>) -> Result<Vec<Column>, Error> {
    let mut places = HashMap::with_capacity(columns.len());
    let mut result: Vec<Column> = Vec::with_capacity(columns.len());
    for column in columns.into_iter().filter(|column| has_value(&column.values)) {
        match places.entry(column.labels.clone()) {
            Entry::Vacant(place) => {
                place.insert(result.len());
                result.push(column);
            }
            Entry::Occupied(place) => {
                let pairs = result[*place.get()].values.iter_mut().zip(column.values);
                for (known, value) in pairs.filter(|&(_, value)| is_present(value)) {
                    if is_present(std::mem::replace(known, value)) {
                        return Err(same_labels(&column.labels));
                    }
                }
            }
        }
    }
    Ok(result)
}

/// Numbers the groups of series in the order of their first appearance.
#[derive(Default)]
pub(super) struct Groups {
    numbers: HashMap<String, usize>,
    /// The labels of each group.
    pub(super) labels: Vec<LabelSet>,
    buffer: String,
}

impl Groups {
    pub(super) fn number(&mut self, labels: &LabelSet, grouping: &Grouping) -> usize {
        self.number_by(labels, |label| grouping.keeps(label))
    }

    pub(super) fn number_by(&mut self, labels: &LabelSet, keep: impl Fn(&str) -> bool) -> usize {
        labels.write_kept(&mut self.buffer, keep);
        if let Some(&number) = self.numbers.get(&self.buffer) {
            return number;
        }
        self.numbers.insert(self.buffer.clone(), self.labels.len());
        self.labels.push(LabelSet::from_joined(&self.buffer));
        self.labels.len() - 1
    }

    /// Returns the members of each group.
    pub(super) fn split(&mut self, columns: Vec<Column>, grouping: &Grouping) -> Vec<Vec<Column>> {
        let mut members: Vec<Vec<Column>> = Vec::new();
        for column in columns {
            let number = self.number(&column.labels, grouping);
            members.resize_with(self.labels.len(), Vec::new);
            members[number].push(column);
        }
        members
    }
}

impl Grouping {
    fn keeps(&self, label: &str) -> bool {
        match self {
            Self::Only(labels) => labels.iter().any(|listed| listed == label),
            Self::Except(labels) => label != NAME && labels.iter().all(|listed| listed != label),
        }
    }
}
