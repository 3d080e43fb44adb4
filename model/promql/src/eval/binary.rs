//! The binary operators. Series are matched once, and then combined at each step.

use super::context::{ABSENT, Column, Context, Groups, bounded, has_value, is_present, united, weight};
use crate::error::Error;
use crate::labels::{LabelSet, is_of_metric};
use crate::tree::{Grouping, Join, Operation, SetOperator};

impl Operation {
    /// Combines two present values. A filter gives `kept` or nothing.
    #[inline]
    fn apply(self, left: f64, right: f64, kept: f64) -> f64 {
        let value = self.operator.apply(left, right);
        match self.is_filter {
            false => value,
            true if value == 0.0 => ABSENT,
            true => kept,
        }
    }
}

pub(super) fn with_scalar(
    operation: Operation,
    mut columns: Vec<Column>,
    scalar: &[f64],
    is_scalar_left: bool,
) -> Result<Vec<Column>, Error> {
    for column in &mut columns {
        for (value, &scalar) in column.values.iter_mut().zip(scalar).filter(|(value, _)| is_present(**value)) {
            let (left, right) = if is_scalar_left { (scalar, *value) } else { (*value, scalar) };
            *value = operation.apply(left, right, *value);
        }
        if !operation.is_filter {
            column.labels = column.labels.without_metric();
        }
    }
    united(columns)
}

pub(super) fn set(
    context: &Context<'_>,
    operator: SetOperator,
    matching: &Grouping,
    left: Vec<Column>,
    right: Vec<Column>,
) -> Result<Vec<Column>, Error> {
    let (mut filtered, mut deciding) = if operator == SetOperator::Or { (right, left) } else { (left, right) };
    let mut groups = Groups::default();
    let mut occupied: Vec<Vec<bool>> = Vec::new();
    for column in &deciding {
        let number = groups.number(&column.labels, matching);
        if number == occupied.len() {
            occupied.push(context.filled(false, column.values.len())?);
        }
        occupied[number]
            .iter_mut()
            .zip(&column.values)
            .for_each(|(is_occupied, &value)| *is_occupied |= is_present(value));
    }
    for column in &mut filtered {
        let occupied = occupied.get(groups.number(&column.labels, matching));
        for (step, value) in column.values.iter_mut().enumerate() {
            if occupied.is_some_and(|occupied| occupied[step]) != (operator == SetOperator::And) {
                *value = ABSENT;
            }
        }
    }
    if operator == SetOperator::Or {
        deciding.append(&mut filtered);
        return united(deciding);
    }
    filtered.retain(|column| has_value(&column.values));
    Ok(filtered)
}

pub(super) fn join(
    context: &Context<'_>,
    join: &Join,
    left: Vec<Column>,
    right: Vec<Column>,
) -> Result<Vec<Column>, Error> {
    let (many, one) = if join.is_many_right { (right, left) } else { (left, right) };
    let Some(len) = many.first().map(|column| column.values.len()) else { return Ok(Vec::new()) };
    let mut groups = Groups::default();
    let partners = groups.split(one, &join.matching);
    check_unique(context, join, &many, &partners, &groups)?;
    // The steps at which each group has a result. They matter only when matching one to one.
    let mut matched: Vec<Vec<bool>> = vec![Vec::new(); partners.len()];
    let mut values = context.filled(ABSENT, len)?;
    let mut result = Vec::new();
    for column in many {
        let number = groups.number(&column.labels, &join.matching);
        for partner in partners.get(number).into_iter().flatten() {
            context.work(len)?;
            combine(join, &column.values, &partner.values, &mut values);
            if !has_value(&values) {
                continue;
            }
            if join.included.is_none() {
                matched[number].resize(len, false);
                let mut steps = matched[number].iter_mut().zip(&values).filter(|&(_, &value)| is_present(value));
                if steps.any(|(is_matched, _)| std::mem::replace(is_matched, true)) {
                    return Err(Error::execution(format!(
                        "multiple matches for labels {}: many-to-one matching must be explicit (group_left/group_right)",
                        groups.labels[number]
                    )));
                }
            }
            let mut combined = context.column(result_labels(context, join, &column.labels, &partner.labels)?, len)?;
            combined.values.copy_from_slice(&values);
            result.push(combined);
        }
        context.held.set(context.held.get().saturating_sub(len));
    }
    united(result)
}

fn combine(join: &Join, many: &[f64], one: &[f64], out: &mut [f64]) {
    let (left, right) = if join.is_many_right { (one, many) } else { (many, one) };
    for ((out, &left), &right) in out.iter_mut().zip(left).zip(right) {
        *out = if is_present(left) && is_present(right) { join.operation.apply(left, right, left) } else { ABSENT };
    }
}

/// Refuses two partners in one group at a step at which the other side has any series.
fn check_unique(
    context: &Context<'_>,
    join: &Join,
    many: &[Column],
    partners: &[Vec<Column>],
    groups: &Groups,
) -> Result<(), Error> {
    for (group, members) in groups.labels.iter().zip(partners).filter(|(_, members)| members.len() > 1) {
        for step in 0..members[0].values.len() {
            context.work(members.len())?;
            let mut present = members.iter().filter(|member| is_present(member.values[step]));
            let Some((first, second)) = present.next().zip(present.next()) else { continue };
            context.work(many.len())?;
            if many.iter().any(|column| is_present(column.values[step])) {
                let side = if join.is_many_right { "left" } else { "right" };
                return Err(Error::execution(format!(
                    "found duplicate series for the match group {group} on the {side} hand-side of the operation: \
                     [{}, {}];many-to-many matching not allowed: matching labels must be unique on one side",
                    first.labels, second.labels
                )));
            }
        }
    }
    Ok(())
}

fn result_labels(context: &Context<'_>, join: &Join, many: &LabelSet, one: &LabelSet) -> Result<LabelSet, Error> {
    let is_comparison = join.operation.operator.is_comparison();
    let mut text = String::new();
    many.write_kept(&mut text, |label| {
        let is_matched = match &join.matching {
            _ if join.included.is_some() => true,
            Grouping::Only(labels) => labels.iter().any(|listed| listed == label),
            Grouping::Except(labels) => labels.iter().all(|listed| listed != label),
        };
        is_matched && (is_comparison || !is_of_metric(label))
    });
    let mut labels = LabelSet::from_joined(&text);
    for label in join.included.iter().flatten() {
        context.work(weight(&labels) + weight(one))?;
        labels = bounded(labels.with(label, one.get(label)))?;
    }
    Ok(if is_comparison && !join.operation.is_filter { labels.without_metric() } else { labels })
}
