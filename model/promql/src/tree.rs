//! A checked query. Each type of expression has its own Rust type.

use crate::data::Range;
use crate::labels::LabelSet;
use crate::selector::Selector;
use crate::series::Millis;
use regex::Regex;

#[derive(Debug)]
pub(crate) enum Root {
    Scalar(Scalar),
    Vector(Vector),
    Matrix(Matrix),
    String(String),
}

#[derive(Debug)]
pub(crate) enum Scalar {
    Number(f64),
    Time,
    /// `scalar(vector)`
    Of(Box<Vector>),
    Binary(Operator, Box<Self>, Box<Self>),
}

#[derive(Debug)]
pub(crate) enum Vector {
    Select(Source),
    /// `timestamp(selector)`, which gives the times of the samples instead of those of the steps.
    SampleTime(Source),
    /// `vector(scalar)`
    Of(Scalar),
    Negate(Box<Self>),
    /// A function of each value and of up to two scalars, which drops the name of the metric.
    Map(Map, Box<Self>, Vec<Scalar>),
    Window(Window, Box<Matrix>, Option<Scalar>),
    Absent(Box<Self>, LabelSet),
    Sort {
        input: Box<Self>,
        is_descending: bool,
    },
    Relabel {
        input: Box<Self>,
        target: String,
        rule: Box<Relabel>,
    },
    Histogram(Histogram, Box<Self>),
    Aggregate(Aggregate, Grouping, Box<Self>),
    WithScalar {
        operation: Operation,
        vector: Box<Self>,
        scalar: Scalar,
        is_scalar_left: bool,
    },
    Join(Box<Join>),
    Set(SetOperator, Grouping, Box<Self>, Box<Self>),
}

/// A range vector.
#[derive(Debug)]
pub(crate) enum Matrix {
    Select { source: Source, range: Millis },
    Subquery { inner: Vector, range: Millis, step: Millis, shift: Shift },
}

/// A selector with its modifiers.
#[derive(Debug)]
pub(crate) struct Source {
    /// The number of the selector within the query.
    pub(crate) id: usize,
    pub(crate) selector: Selector,
    pub(crate) shift: Shift,
}

/// The modifiers `@` and `offset`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shift {
    pub(crate) at: Option<At>,
    pub(crate) offset: Millis,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum At {
    Start,
    End,
    Time(Millis),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Map {
    Plain(fn(f64) -> f64),
    Round,
    Clamp,
    StepTime,
}

/// A function of the samples in a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Window {
    Rate,
    Increase,
    Delta,
    InstantRate,
    InstantDelta,
    Derivative,
    Predict,
    Changes,
    Resets,
    Average,
    Sum,
    Min,
    Max,
    Count,
    Last,
    Present,
    Quantile,
    Deviation,
    Variance,
}

#[derive(Debug)]
pub(crate) enum Relabel {
    Replace { source: String, regex: Regex, states: usize, replacement: String },
    Join { separator: String, sources: Vec<String> },
}

#[derive(Debug)]
pub(crate) enum Histogram {
    Quantile(Scalar),
    Fraction(Scalar, Scalar),
}

#[derive(Debug)]
pub(crate) enum Aggregate {
    Fold(Fold),
    Quantile(Scalar),
    Top { count: Scalar, is_descending: bool },
    CountValues(String),
}

/// An aggregation that needs each series only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fold {
    Sum,
    Average,
    Min,
    Max,
    Count,
    Group,
    Deviation,
    Variance,
}

/// The labels by which series are grouped or matched.
#[derive(Debug, Clone)]
pub(crate) enum Grouping {
    /// `by` or `on`
    Only(Vec<String>),
    /// `without` or `ignoring`. The name of the metric is left out too.
    Except(Vec<String>),
}

#[derive(Debug)]
pub(crate) struct Join {
    pub(crate) operation: Operation,
    pub(crate) matching: Grouping,
    /// The labels after `group_left` or `group_right`. `None` matches one to one.
    pub(crate) included: Option<Vec<String>>,
    /// True for `group_right`.
    pub(crate) is_many_right: bool,
    pub(crate) left: Vector,
    pub(crate) right: Vector,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Operation {
    pub(crate) operator: Operator,
    /// True for a comparison without `bool`.
    pub(crate) is_filter: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
    Atan2,
    Equal,
    NotEqual,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetOperator {
    And,
    Or,
    Unless,
}

impl Operator {
    /// A comparison gives 1 or 0.
    #[inline]
    pub(crate) fn apply(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
            Self::Remainder => left % right,
            Self::Power => left.powf(right),
            Self::Atan2 => left.atan2(right),
            Self::Equal => f64::from(left == right),
            Self::NotEqual => f64::from(left != right),
            Self::Less => f64::from(left < right),
            Self::AtMost => f64::from(left <= right),
            Self::Greater => f64::from(left > right),
            Self::AtLeast => f64::from(left >= right),
        }
    }

    pub(crate) fn is_comparison(self) -> bool {
        matches!(self, Self::Equal | Self::NotEqual | Self::Less | Self::AtMost | Self::Greater | Self::AtLeast)
    }
}

/// Evenly spaced times. Under `@`, all of them are equal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grid {
    start: Millis,
    step: Millis,
    pub(crate) len: usize,
}

impl Grid {
    pub(crate) fn of(range: Range) -> Self {
        Self::between(range.start(), range.end(), range.step().unwrap_or(1))
    }

    fn between(start: Millis, end: Millis, step: Millis) -> Self {
        Self { start, step, len: usize::try_from((end - start).div_euclid(step) + 1).unwrap_or(0) }
    }

    pub(crate) fn time(self, index: usize) -> Millis {
        self.start + self.step * index as Millis
    }

    pub(crate) fn times(self) -> impl Iterator<Item = Millis> {
        (0..self.len).map(move |index| self.time(index))
    }

    pub(crate) fn last(self) -> Millis {
        self.time(self.len.saturating_sub(1))
    }

    /// Returns the times to which the steps refer under `shift`, in a query over `query`.
    pub(crate) fn shifted(self, shift: Shift, query: Range) -> Self {
        let (start, step) = match shift.at {
            None => (self.start, self.step),
            Some(At::Start) => (query.start(), 0),
            Some(At::End) => (query.end(), 0),
            Some(At::Time(time)) => (time, 0),
        };
        Self { start: start - shift.offset, step, len: self.len }
    }

    /// Returns the steps of a subquery whose windows of `range` end at these times.
    pub(crate) fn inner(self, range: Millis, step: Millis) -> Self {
        Self::between(((self.start - range).div_euclid(step) + 1) * step, self.last(), step)
    }
}

/// Calls `found` with each selector of a query, and the first and last time that it reads.
pub(crate) struct Walk<'a> {
    pub(crate) query: Range,
    pub(crate) found: &'a mut dyn FnMut(&Source, Millis, Millis),
}

impl Walk<'_> {
    pub(crate) fn root(&mut self, root: &Root) {
        let grid = Grid::of(self.query);
        match root {
            Root::Scalar(scalar) => self.scalar(scalar, grid),
            Root::Vector(vector) => self.vector(vector, grid),
            Root::Matrix(matrix) => self.matrix(matrix, grid),
            Root::String(_) => {}
        }
    }

    fn scalar(&mut self, scalar: &Scalar, grid: Grid) {
        match scalar {
            Scalar::Number(_) | Scalar::Time => {}
            Scalar::Of(vector) => self.vector(vector, grid),
            Scalar::Binary(_, left, right) => [left, right].into_iter().for_each(|side| self.scalar(side, grid)),
        }
    }

    fn vector(&mut self, vector: &Vector, grid: Grid) {
        let (vectors, scalars): (Vec<&Vector>, Vec<&Scalar>) = match vector {
            Vector::Select(source) | Vector::SampleTime(source) => {
                return self.source(source, self.query.lookback(), grid);
            }
            Vector::Window(_, matrix, parameter) => {
                self.matrix(matrix, grid);
                (Vec::new(), parameter.iter().collect())
            }
            Vector::Of(scalar) => (Vec::new(), vec![scalar]),
            Vector::Map(_, input, scalars) => (vec![input], scalars.iter().collect()),
            Vector::Negate(input)
            | Vector::Absent(input, _)
            | Vector::Sort { input, .. }
            | Vector::Relabel { input, .. }
            | Vector::Aggregate(Aggregate::Fold(_) | Aggregate::CountValues(_), _, input) => (vec![input], Vec::new()),
            Vector::Histogram(Histogram::Quantile(scalar), input)
            | Vector::Aggregate(Aggregate::Quantile(scalar) | Aggregate::Top { count: scalar, .. }, _, input)
            | Vector::WithScalar { vector: input, scalar, .. } => (vec![input], vec![scalar]),
            Vector::Histogram(Histogram::Fraction(lower, upper), input) => (vec![input], vec![lower, upper]),
            Vector::Join(join) => (vec![&join.left, &join.right], Vec::new()),
            Vector::Set(_, _, left, right) => (vec![left, right], Vec::new()),
        };
        vectors.into_iter().for_each(|vector| self.vector(vector, grid));
        scalars.into_iter().for_each(|scalar| self.scalar(scalar, grid));
    }

    fn matrix(&mut self, matrix: &Matrix, grid: Grid) {
        match matrix {
            Matrix::Select { source, range } => self.source(source, *range, grid),
            Matrix::Subquery { inner, range, step, shift } => {
                self.vector(inner, grid.shifted(*shift, self.query).inner(*range, *step));
            }
        }
    }

    fn source(&mut self, source: &Source, reach: Millis, grid: Grid) {
        let grid = grid.shifted(source.shift, self.query);
        (self.found)(source, grid.time(0) - reach + 1, grid.last());
    }
}
