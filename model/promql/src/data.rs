//! The times of a query, the series that it reads, and its answer.

use crate::error::Error;
use crate::labels::LabelSet;
use crate::selector::Selector;
use crate::series::Millis;

/// The time for which a sample stays the current value of its series, as in Prometheus.
pub const LOOKBACK: Millis = 300_000;
/// The most steps of a range query after the first, as in Prometheus.
pub const MAX_STEPS: i64 = 11_000;
/// The furthest time from 1970, and the longest duration. Sums of thousands of them fit in 64 bits.
pub(crate) const MAX_MILLIS: Millis = 1_000_000_000_000_000;
/// The value of a sample that marks the end of a series. It is Prometheus's, and a NaN.
pub const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

/// Returns true if `value` is [`STALE`].
pub fn is_stale(value: f64) -> bool {
    value.to_bits() == STALE.to_bits()
}

/// The times at which a query is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    start: Millis,
    end: Millis,
    step: Option<Millis>,
    lookback: Millis,
}

impl Range {
    /// Returns the range of an instant query. Times beyond 30,000 years from 1970 are clamped.
    pub fn instant(time: Millis) -> Self {
        let time = time.clamp(-MAX_MILLIS, MAX_MILLIS);
        Self { start: time, end: time, step: None, lookback: LOOKBACK }
    }

    /// Returns the range of a range query.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the range runs backwards or has more than [`MAX_STEPS`] steps.
    pub fn new(start: Millis, end: Millis, step: Millis) -> Result<Self, Error> {
        let [start, end] = [start, end].map(|time| time.clamp(-MAX_MILLIS, MAX_MILLIS));
        let reason = if end < start {
            "the end is before the start".to_owned()
        } else if step <= 0 {
            "the step must be at least 1 ms".to_owned()
        } else if (end - start) / step > MAX_STEPS {
            format!("the range has more than {MAX_STEPS} steps; choose a larger step")
        } else {
            return Ok(Self { start, end, step: Some(step.min(MAX_MILLIS)), lookback: LOOKBACK });
        };
        Err(Error::Invalid { reason })
    }

    /// Replaces [`LOOKBACK`], like the parameter `lookback_delta` of Prometheus's API.
    #[must_use]
    pub fn with_lookback(self, lookback: Millis) -> Self {
        Self { lookback: lookback.clamp(1, MAX_MILLIS), ..self }
    }

    /// Returns the time of the first step.
    pub fn start(self) -> Millis {
        self.start
    }

    /// Returns the time that no step exceeds.
    pub fn end(self) -> Millis {
        self.end
    }

    /// Returns `None` for an instant query.
    pub fn step(self) -> Option<Millis> {
        self.step
    }

    /// Returns the time for which a sample stays the current value of its series.
    pub fn lookback(self) -> Millis {
        self.lookback
    }
}

/// The samples that one selector of a query reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    pub selector: Selector,
    /// The first time, inclusive. It may be negative. See also [`Downsampled::margin`].
    pub since: Millis,
    /// The last time, inclusive.
    pub until: Millis,
}

/// A stored series. No two series of one selection may have equal labels.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Input {
    pub labels: LabelSet,
    /// Pairs of time and value in ascending order of time. A [`STALE`] value ends the series until
    /// its next sample. Without one, the last value holds for the lookback.
    pub samples: Vec<(Millis, f64)>,
    /// The old parts that have fewer samples than were taken, oldest first. Usually it is empty.
    pub downsampled: Vec<Downsampled>,
}

/// A part of a series that starts where the previous part ends. In it, the evaluator widens the
/// lookback and windows that are too short to hold samples, so `rate(x[1m])` still has a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Downsampled {
    /// The time of the part's last sample.
    pub until: Millis,
    /// The distance between its samples.
    pub resolution: Millis,
}

impl Downsampled {
    /// Returns how far before [`Selection::since`] samples of this `resolution` are needed.
    pub fn margin(resolution: Millis) -> Millis {
        resolution.clamp(0, MAX_MILLIS) * 5 / 2
    }
}

/// The bounds of one evaluation.
#[derive(Clone, Copy)]
pub struct Limits<'a> {
    /// The most values that the evaluator holds at once, apart from its input. Each takes 8 bytes.
    /// Labels count by their size, and a point of the answer counts twice.
    pub samples: usize,
    /// Returns true once the deadline has passed or the caller has left. It is called about once a
    /// millisecond.
    pub is_over: &'a dyn Fn() -> bool,
}

impl Limits<'_> {
    /// Allows 80 MB and any time.
    pub const DEFAULT: Limits<'static> = Limits { samples: 10_000_000, is_over: &|| false };
}

impl std::fmt::Debug for Limits<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Limits").field("samples", &self.samples).finish_non_exhaustive()
    }
}

/// The type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Scalar,
    /// An instant vector.
    Vector,
    /// A range vector.
    Matrix,
    String,
}

/// The result of a query.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    pub value: Value,
    /// Reasons why the value may be wrong, in Prometheus's words.
    pub warnings: Vec<String>,
    /// Signs that the query may be a mistake, in Prometheus's words.
    pub infos: Vec<String>,
}

/// The value of a query. A range query always gives a matrix. The time of the other types is that
/// of the instant query.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Scalar(f64),
    Vector(Vec<(LabelSet, f64)>),
    /// Series in the order of their labels, each with at least one pair of time and value.
    Matrix(Vec<(LabelSet, Vec<(Millis, f64)>)>),
    String(String),
}

/// Prints a value as Prometheus's API does, such as `0.5`, `1e+21`, `+Inf` or `NaN`.
#[derive(Debug, Clone, Copy)]
pub struct Number(pub f64);

impl std::fmt::Display for Number {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = self.0;
        if value.is_infinite() {
            return out.write_str(if value > 0.0 { "+Inf" } else { "-Inf" });
        }
        if value.is_nan() || value == 0.0 || (1e-6..1e21).contains(&value.abs()) {
            return write!(out, "{value}");
        }
        let text = format!("{value:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        write!(out, "{digits}e{:+03}", exponent.parse::<i32>().unwrap_or(0))
    }
}
