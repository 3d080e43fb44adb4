//! The aggregation operators.

use super::context::{ABSENT, Column, Context, Groups, Sink, has_value, is_present, weight};
use crate::data::Number;
use crate::error::Error;
use crate::math::{self, Mean, Sum, Variance, rank};
use crate::tree::{Fold, Grouping};
use std::collections::HashMap;

/// Passes each series of an expression to a sink.
pub(super) type Feed<'a> = &'a dyn Fn(Sink<'_>) -> Result<(), Error>;

/// Aggregates series as they arrive, so only the groups take memory.
pub(super) fn fold(
    context: &Context<'_>,
    fold: Fold,
    grouping: &Grouping,
    feed: Feed<'_>,
) -> Result<Vec<Column>, Error> {
    let folder = Folder { context, grouping, feed };
    match fold {
        Fold::Sum => folder.run(Sum::default(), Sum::add, Sum::total),
        Fold::Average => folder.run(Mean::default(), Mean::add, Mean::value),
        Fold::Min => folder.run(f64::NAN, |least, value| *least = least.min(value), |least| least),
        Fold::Max => folder.run(f64::NAN, |most, value| *most = most.max(value), |most| most),
        Fold::Count => folder.run(0.0, |count, _| *count += 1.0, |count| count),
        Fold::Group => folder.run((), |(), _| (), |()| 1.0),
        Fold::Deviation => folder.run(Variance::default(), Variance::add_plainly, |variance| variance.value().sqrt()),
        Fold::Variance => folder.run(Variance::default(), Variance::add_plainly, Variance::value),
    }
}

struct Folder<'a> {
    context: &'a Context<'a>,
    grouping: &'a Grouping,
    feed: Feed<'a>,
}

impl Folder<'_> {
    fn run<T: Copy>(
        &self,
        empty: T,
        add: impl Fn(&mut T, f64),
        finish: impl Fn(T) -> f64,
    ) -> Result<Vec<Column>, Error> {
        let mut groups = Groups::default();
        let mut states: Vec<Vec<Option<T>>> = Vec::new();
        (self.feed)(&mut |labels, values| {
            let number = groups.number(labels, self.grouping);
            if number == states.len() {
                self.context.hold(2 * weight(&groups.labels[number]))?;
                states.push(self.context.filled(None, values.len())?);
            }
            for (state, &value) in states[number].iter_mut().zip(values) {
                if is_present(value) {
                    add(state.get_or_insert(empty), value);
                }
            }
            Ok(())
        })?;
        let values = |states: Vec<Option<T>>| states.iter().map(|state| state.map_or(ABSENT, &finish)).collect();
        Ok(groups
            .labels
            .into_iter()
            .zip(states)
            .map(|(labels, states)| Column { labels, values: values(states) })
            .collect())
    }
}

pub(super) fn quantile(
    context: &Context<'_>,
    shares: &[f64],
    grouping: &Grouping,
    columns: Vec<Column>,
) -> Result<Vec<Column>, Error> {
    context.check_quantiles(shares);
    let mut groups = Groups::default();
    let members = groups.split(columns, grouping);
    let mut values = Vec::new();
    let mut result = Vec::new();
    for (labels, members) in groups.labels.into_iter().zip(members) {
        let mut column = context.column(labels, shares.len())?;
        for (step, &share) in shares.iter().enumerate() {
            context.work(members.len())?;
            values.clear();
            values.extend(members.iter().map(|member| member.values[step]).filter(|&value| is_present(value)));
            if !values.is_empty() {
                column.values[step] = math::quantile(share, &mut values);
            }
        }
        result.push(column);
    }
    Ok(result)
}

/// Computes `topk` or `bottomk`. Among equal values, the earlier series wins.
#[expect(clippy::cast_possible_truncation, reason = "Prometheus cuts off the fraction too")]
pub(super) fn top(
    context: &Context<'_>,
    counts: &[f64],
    is_descending: bool,
    grouping: &Grouping,
    columns: Vec<Column>,
) -> Result<Vec<Column>, Error> {
    if counts.iter().all(|&count| count < 1.0) {
        return Ok(Vec::new());
    }
    if let Some(&count) = counts.iter().find(|count| count.is_nan() || count.abs() >= i64::MAX as f64) {
        return Err(Error::execution(format!("{} is not a valid number of series for topk or bottomk", Number(count))));
    }
    let order = |a: &(f64, usize), b: &(f64, usize)| rank(a.0, b.0, is_descending).then(a.1.cmp(&b.1));
    let mut ranked = Vec::new();
    let mut result = Vec::new();
    for mut members in Groups::default().split(columns, grouping) {
        for (step, &count) in counts.iter().enumerate() {
            context.work(members.len())?;
            ranked.clear();
            let values = members.iter_mut().map(|member| std::mem::replace(&mut member.values[step], ABSENT));
            ranked.extend(values.zip(0..).filter(|&(value, _)| is_present(value)));
            if (count as usize) < ranked.len() {
                ranked.select_nth_unstable_by(count as usize, order);
            }
            for &(value, index) in ranked.iter().take(count as usize) {
                members[index].values[step] = value;
            }
        }
        members.retain(|member| has_value(&member.values));
        members.sort_by(|a, b| rank(a.values[0], b.values[0], is_descending));
        result.append(&mut members);
    }
    Ok(result)
}

pub(super) fn count_values(
    context: &Context<'_>,
    label: &str,
    grouping: &Grouping,
    columns: Vec<Column>,
) -> Result<Vec<Column>, Error> {
    let grouping = match grouping {
        Grouping::Only(labels) => Grouping::Only(labels.iter().cloned().chain([label.to_owned()]).collect()),
        Grouping::Except(_) => grouping.clone(),
    };
    let mut groups = Groups::default();
    let mut result: Vec<Column> = Vec::new();
    for column in columns {
        let mut known = HashMap::new();
        for (step, &value) in column.values.iter().enumerate().filter(|&(_, &value)| is_present(value)) {
            context.work(weight(&column.labels))?;
            let number = *known.entry(value.to_bits()).or_insert_with(|| {
                // Unlike the API, this label never has an exponent.
                let text = if value.is_finite() { value.to_string() } else { Number(value).to_string() };
                groups.number(&column.labels.with(label, &text), &grouping)
            });
            if number == result.len() {
                result.push(context.column(groups.labels[number].clone(), column.values.len())?);
            }
            let count = &mut result[number].values[step];
            *count = if is_present(*count) { *count + 1.0 } else { 1.0 };
        }
    }
    Ok(result)
}
