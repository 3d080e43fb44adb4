//! Evaluates the tree of a query.
//!
//! Each operator handles one series at a time, with a column of values for all steps. So labels are
//! grouped and matched once a series, not once a step. Selectors and functions of range vectors
//! stream their columns, so `sum(rate(x[5m]))` holds only one column and the sums.

mod aggregate;
mod binary;
mod context;
mod histogram;
mod window;

use crate::data::{Answer, Downsampled, Input, Limits, Range, Value};
use crate::error::Error;
use crate::labels::LabelSet;
use crate::math::{clamp, rank, seconds};
use crate::pattern::MAX_SEARCH_STEPS;
use crate::series::Millis;
use crate::tree::{Aggregate, Grid, Grouping, Histogram, Map, Matrix, Relabel, Root, Scalar, Source, Vector, Window};
use context::{ABSENT, Column, Context, Sink, bounded, distinct, has_value, is_present, same_labels, united, weight};
use histogram::Estimate;
use std::collections::HashSet;
use window::Windows;

/// The endings of the names of counters.
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_sum", "_count", "_bucket"];

type Points = Vec<(Millis, f64)>;
/// Receives the series of a range vector one at a time.
type SampleSink<'a> = &'a mut dyn FnMut(&LabelSet, &[(Millis, f64)], &[Downsampled]) -> Result<(), Error>;

/// Evaluates `root` over `inputs`, which has the series of each selector by its id.
pub(crate) fn evaluate(root: &Root, inputs: Vec<&[Input]>, range: Range, limits: Limits<'_>) -> Result<Answer, Error> {
    let context = Context::new(range, inputs, limits);
    let grid = Grid::of(range);
    let value = match (root, range.step()) {
        (Root::String(text), None) => Value::String(text.clone()),
        (Root::Scalar(scalar), None) => Value::Scalar(context.scalar(scalar, grid)?[0]),
        (Root::Vector(vector), None) => {
            let columns = context.vector(vector, grid)?;
            Value::Vector(columns.into_iter().map(|column| (column.labels, column.values[0])).collect())
        }
        (Root::Matrix(matrix), None) => Value::Matrix(context.raw(matrix, grid)?),
        (Root::Scalar(scalar), Some(_)) => {
            Value::Matrix(vec![(LabelSet::default(), points(grid, &context.scalar(scalar, grid)?).collect())])
        }
        (Root::Vector(vector), Some(_)) => {
            let mut series = Vec::new();
            context.stream(vector, grid, &mut |labels, values| {
                let mut present = Vec::with_capacity(values.iter().filter(|&&value| is_present(value)).count());
                context.hold(weight(labels) + 2 * present.capacity())?;
                present.extend(points(grid, values));
                series.push((labels.clone(), present));
                Ok(())
            })?;
            series.sort_by(|a, b| a.0.iter().cmp(b.0.iter()));
            Value::Matrix(series)
        }
        (Root::Matrix(_) | Root::String(_), Some(_)) => {
            return Err(Error::invalid("a range query needs an expression of type scalar or instant vector"));
        }
    };
    let [warnings, infos] = [context.warnings, context.infos].map(|notes| notes.into_inner().into_iter().collect());
    Ok(Answer { value, warnings, infos })
}

fn points(grid: Grid, values: &[f64]) -> impl Iterator<Item = (Millis, f64)> {
    grid.times().zip(values.iter().copied()).filter(|&(_, value)| is_present(value))
}

impl Context<'_> {
    fn scalar(&self, scalar: &Scalar, grid: Grid) -> Result<Vec<f64>, Error> {
        let mut values = match scalar {
            Scalar::Number(number) => return self.filled(*number, grid.len),
            Scalar::Binary(_, left, _) => self.scalar(left, grid)?,
            Scalar::Time | Scalar::Of(_) => self.filled(ABSENT, grid.len)?,
        };
        let held = self.held.get();
        match scalar {
            Scalar::Number(_) => {}
            Scalar::Time => values.iter_mut().zip(grid.times()).for_each(|(value, time)| *value = seconds(time)),
            Scalar::Binary(operator, _, right) => {
                let pairs = values.iter_mut().zip(self.scalar(right, grid)?);
                pairs.for_each(|(left, right)| *left = operator.apply(*left, right));
            }
            Scalar::Of(vector) => {
                self.stream(vector, grid, &mut |_, column| {
                    for (only, &value) in values.iter_mut().zip(column).filter(|&(_, &value)| is_present(value)) {
                        *only = if is_present(*only) { f64::NAN } else { value };
                    }
                    Ok(())
                })?;
                values.iter_mut().filter(|value| !is_present(**value)).for_each(|value| *value = f64::NAN);
            }
        }
        self.held.set(held);
        Ok(values)
    }

    /// Evaluates an instant vector. Afterwards, only its result counts as held.
    fn vector(&self, vector: &Vector, grid: Grid) -> Result<Vec<Column>, Error> {
        let held = self.held.get();
        let columns = self.operate(vector, grid)?;
        self.held.set(held);
        self.hold(columns.iter().map(|column| weight(&column.labels) + grid.len).sum())?;
        Ok(columns)
    }

    fn operate(&self, vector: &Vector, grid: Grid) -> Result<Vec<Column>, Error> {
        match vector {
            Vector::Select(_) | Vector::Window(..) => self.collect(|sink| self.stream(vector, grid, sink)),
            Vector::SampleTime(source) => {
                let columns = self.collect(|sink| self.select(source, grid, |sample| seconds(sample.0), sink))?;
                united(without_metric(columns))
            }
            Vector::Of(scalar) => Ok(vec![Column { labels: LabelSet::default(), values: self.scalar(scalar, grid)? }]),
            Vector::Negate(input) => distinct(self.map(Map::Plain(|value| -value), input, &[], grid)?),
            Vector::Map(function, input, scalars) => united(self.map(*function, input, scalars, grid)?),
            Vector::Absent(input, labels) => self.absent(input, labels, grid),
            Vector::Sort { input, is_descending } => self.vector(input, grid).map(|mut columns| {
                columns.sort_by(|a, b| rank(a.values[0], b.values[0], *is_descending));
                columns
            }),
            Vector::Relabel { input, target, rule } => self.relabel(self.vector(input, grid)?, target, rule),
            Vector::Histogram(function, input) => self.histogram(function, input, grid),
            Vector::Aggregate(aggregate, grouping, input) => self.aggregate(aggregate, grouping, input, grid),
            Vector::WithScalar { operation, vector, scalar, is_scalar_left } => binary::with_scalar(
                *operation,
                self.vector(vector, grid)?,
                &self.scalar(scalar, grid)?,
                *is_scalar_left,
            ),
            Vector::Join(join) => {
                binary::join(self, join, self.vector(&join.left, grid)?, self.vector(&join.right, grid)?)
            }
            Vector::Set(operator, matching, left, right) => {
                binary::set(self, *operator, matching, self.vector(left, grid)?, self.vector(right, grid)?)
            }
        }
    }

    /// Passes each series of an instant vector to `sink`, if possible without holding the others.
    fn stream(&self, vector: &Vector, grid: Grid, sink: Sink<'_>) -> Result<(), Error> {
        match vector {
            Vector::Select(source) => self.select(source, grid, |sample| sample.1, sink),
            Vector::Window(function, matrix, parameter) => {
                let mut seen = HashSet::new();
                let may_collide = self.may_collide(matrix);
                self.windows(*function, matrix, parameter.as_ref(), grid, &mut |labels, values| {
                    if *function == Window::Last {
                        return sink(labels, values);
                    }
                    let labels = labels.without_metric();
                    if may_collide && !seen.insert(labels.clone()) {
                        return Err(same_labels(&labels));
                    }
                    sink(&labels, values)
                })
            }
            _ => self.vector(vector, grid)?.into_iter().try_for_each(|column| {
                self.held.set(self.held.get().saturating_sub(grid.len));
                sink(&column.labels, &column.values)
            }),
        }
    }

    fn collect(&self, feed: impl FnOnce(Sink<'_>) -> Result<(), Error>) -> Result<Vec<Column>, Error> {
        let mut columns = Vec::new();
        feed(&mut |labels, values| {
            self.hold(weight(labels) + values.len())?;
            columns.push(Column { labels: labels.clone(), values: values.to_vec() });
            Ok(())
        })?;
        Ok(columns)
    }

    /// Returns the series of a selector in the order of their labels, which makes sums and the
    /// winners of ties independent of the order in which nodes answer.
    fn series(&self, source: &Source) -> Result<Vec<&Input>, Error> {
        let mut series: Vec<&Input> = self.inputs[source.id].iter().collect();
        self.work(series.len())?;
        series.sort_by(|a, b| a.labels.cmp(&b.labels));
        Ok(series)
    }

    fn select(
        &self,
        source: &Source,
        grid: Grid,
        pick: impl Fn((Millis, f64)) -> f64,
        sink: Sink<'_>,
    ) -> Result<(), Error> {
        let grid = grid.shifted(source.shift, self.query);
        let mut values = self.filled(ABSENT, grid.len)?;
        for Input { labels, samples, downsampled } in self.series(source)? {
            self.work(samples.len() + grid.len + weight(labels))?;
            window::current(samples, downsampled, grid, self.query.lookback(), &pick, &mut values);
            if has_value(&values) {
                sink(labels, &values)?;
            }
        }
        Ok(())
    }

    /// Returns false if the series of `matrix` certainly differ in more than their metric.
    fn may_collide(&self, matrix: &Matrix) -> bool {
        let Matrix::Select { source, .. } = matrix else { return true };
        let series = self.inputs[source.id];
        series.iter().any(|one| one.labels.name() != series[0].labels.name() || one.labels.joined().contains("\0__"))
    }

    /// Returns the length of the windows of `matrix`, and the time at which each ends.
    fn extent(&self, matrix: &Matrix, grid: Grid) -> (Millis, Grid) {
        let (Matrix::Select { range, source: Source { shift, .. } } | Matrix::Subquery { range, shift, .. }) = matrix;
        (*range, grid.shifted(*shift, self.query))
    }

    /// Passes the samples of each series of a range vector to `sink`.
    fn samples(&self, matrix: &Matrix, ends: Grid, sink: SampleSink<'_>) -> Result<(), Error> {
        match matrix {
            Matrix::Select { source, .. } => {
                self.series(source)?.into_iter().try_for_each(|one| sink(&one.labels, &one.samples, &one.downsampled))
            }
            Matrix::Subquery { inner, range, step, .. } => {
                let grid = ends.inner(*range, *step);
                if grid.len == 0 {
                    return Ok(());
                }
                let mut samples = self.filled((0, 0.0), grid.len)?;
                self.stream(inner, grid, &mut |labels, values| {
                    samples.clear();
                    samples.extend(points(grid, values));
                    sink(labels, &samples, &[])
                })
            }
        }
    }

    /// Returns the samples of a range vector at the top of an instant query.
    fn raw(&self, matrix: &Matrix, grid: Grid) -> Result<Vec<(LabelSet, Points)>, Error> {
        let (range, ends) = self.extent(matrix, grid);
        let times = ends.last() - range + 1..=ends.last();
        let mut series = Vec::new();
        self.samples(matrix, ends, &mut |labels, samples, _| {
            let within = samples.iter().filter(|(time, value)| times.contains(time) && is_present(*value));
            let count = within.clone().count();
            if count > 0 {
                self.hold(weight(labels) + 2 * count)?;
                series.push((labels.clone(), within.copied().collect::<Points>()));
            }
            Ok(())
        })?;
        series.sort_by(|a, b| a.0.iter().cmp(b.0.iter()));
        Ok(series)
    }

    /// Passes the result of `function` for each series to `sink`, with unchanged labels.
    fn windows(
        &self,
        function: Window,
        matrix: &Matrix,
        parameter: Option<&Scalar>,
        grid: Grid,
        sink: Sink<'_>,
    ) -> Result<(), Error> {
        let parameter = parameter.map(|scalar| self.scalar(scalar, grid)).transpose()?.unwrap_or_default();
        let mut unchecked_shares = (function == Window::Quantile).then(|| parameter.clone());
        let (range, ends) = self.extent(matrix, grid);
        let mut windows = Windows::new(self, function, range, [grid, ends], parameter);
        let mut values = self.filled(ABSENT, grid.len)?;
        let mut checked_name = String::new();
        self.samples(matrix, ends, &mut |labels, samples, downsampled| {
            windows.apply(samples, downsampled, &mut values)?;
            if !has_value(&values) {
                return Ok(());
            }
            if let Some(shares) = unchecked_shares.take() {
                self.check_quantiles(&shares);
            }
            if matches!(function, Window::Rate | Window::Increase) && labels.name() != checked_name {
                labels.name().clone_into(&mut checked_name);
                self.check_counter(&checked_name);
            }
            sink(labels, &values)
        })
    }

    fn check_counter(&self, name: &str) {
        if !name.is_empty() && !COUNTER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            let endings = COUNTER_SUFFIXES.join("/");
            self.inform(&format!("metric might not be a counter, name does not end in {endings}: {name:?}"));
        }
    }

    fn map(&self, function: Map, input: &Vector, scalars: &[Scalar], grid: Grid) -> Result<Vec<Column>, Error> {
        let mut columns = self.vector(input, grid)?;
        let scalars = scalars.iter().map(|scalar| self.scalar(scalar, grid)).collect::<Result<Vec<_>, _>>()?;
        for column in &mut columns {
            self.work(grid.len)?;
            for (step, value) in column.values.iter_mut().enumerate().filter(|(_, value)| is_present(**value)) {
                *value = match function {
                    Map::Plain(function) => function(*value),
                    Map::Round => {
                        let inverse = 1.0 / scalars[0][step];
                        (*value * inverse + 0.5).floor() / inverse
                    }
                    Map::Clamp if scalars[1][step] < scalars[0][step] => ABSENT,
                    Map::Clamp => clamp(*value, scalars[0][step], scalars[1][step]),
                    Map::StepTime => seconds(grid.time(step)),
                };
            }
        }
        Ok(without_metric(columns))
    }

    fn absent(&self, input: &Vector, labels: &LabelSet, grid: Grid) -> Result<Vec<Column>, Error> {
        let mut values = self.filled(1.0, grid.len)?;
        self.stream(input, grid, &mut |_, column| {
            values.iter_mut().zip(column).filter(|&(_, &value)| is_present(value)).for_each(|(out, _)| *out = ABSENT);
            Ok(())
        })?;
        united(vec![Column { labels: labels.clone(), values }])
    }

    fn relabel(&self, mut columns: Vec<Column>, target: &str, rule: &Relabel) -> Result<Vec<Column>, Error> {
        let mut value = String::new();
        for Column { labels, .. } in &mut columns {
            value.clear();
            // Each rule can multiply the length of a label, so the result is counted in advance.
            match rule {
                Relabel::Replace { source, regex, states, replacement } => {
                    let text = labels.get(source);
                    let steps = text.len().saturating_mul(*states);
                    if steps > MAX_SEARCH_STEPS {
                        let reason = format!("label '{source}' is too long for the pattern of label_replace");
                        return Err(Error::execution(reason + "; shorten one of them"));
                    }
                    self.work(steps + replacement.len())?;
                    let Some(groups) = regex.captures(text) else { continue };
                    self.hold((replacement.len() + replacement.matches('$').count() * text.len()) / 8)?;
                    groups.expand(replacement, &mut value);
                }
                Relabel::Join { separator, sources } => {
                    for (index, source) in sources.iter().enumerate() {
                        let text = labels.get(source);
                        self.work(weight(labels))?;
                        self.hold((separator.len() + text.len()) / 8)?;
                        value.extend([if index == 0 { "" } else { separator }, text]);
                    }
                }
            }
            *labels = bounded(labels.with(target, &value))?;
        }
        distinct(columns)
    }

    fn histogram(&self, function: &Histogram, input: &Vector, grid: Grid) -> Result<Vec<Column>, Error> {
        let estimate = match function {
            Histogram::Quantile(share) => Estimate::Quantile(self.scalar(share, grid)?),
            Histogram::Fraction(lower, upper) => {
                Estimate::Fraction(self.scalar(lower, grid)?, self.scalar(upper, grid)?)
            }
        };
        histogram::estimate(self, &estimate, self.vector(input, grid)?)
    }

    fn aggregate(
        &self,
        aggregate: &Aggregate,
        by: &Grouping,
        input: &Vector,
        grid: Grid,
    ) -> Result<Vec<Column>, Error> {
        let columns = || self.vector(input, grid);
        match aggregate {
            Aggregate::Fold(fold) => aggregate::fold(self, *fold, by, &|sink| self.stream(input, grid, sink)),
            Aggregate::Quantile(share) => aggregate::quantile(self, &self.scalar(share, grid)?, by, columns()?),
            Aggregate::Top { count, is_descending } => {
                aggregate::top(self, &self.scalar(count, grid)?, *is_descending, by, columns()?)
            }
            Aggregate::CountValues(label) => aggregate::count_values(self, label, by, columns()?),
        }
    }
}

fn without_metric(mut columns: Vec<Column>) -> Vec<Column> {
    columns.iter_mut().for_each(|column| column.labels = column.labels.without_metric());
    columns
}
