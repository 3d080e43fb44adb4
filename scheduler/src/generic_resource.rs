//! Generic resources: things that an operator declares on a node and that instances reserve.
//!
//! A node declares `KIND=COUNT`, or `KIND=NAME` for each unit. An instance's reservations are among
//! its [devices](service::InstanceRow::devices), so placement accounts for both alike. They
//! have the form `generic:KIND=NAME` or `generic:KIND=COUNT#N`, where `N` keeps equal counts apart.

use container::DeviceShortage;
use service::check_name;
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;

const PREFIX: &str = "generic:";

/// An invalid declaration of a generic resource.
#[derive(Debug, Error)]
#[error("invalid generic resource {text:?}: expected one KIND=COUNT, or KIND=NAME for each unit of a kind")]
pub struct DeclarationError {
    text: String,
}

/// Validates the declarations of a node.
pub fn declare(texts: &[String]) -> Result<BTreeSet<String>, DeclarationError> {
    let declared: BTreeSet<String> = texts.iter().cloned().collect();
    let is_valid = |(kind, value): (&str, &str)| {
        check_name(kind).is_ok()
            && value.starts_with(|first: char| first != '-')
            && !value.contains([',', '#'])
            && (count(value).is_none() || values(&declared, kind).len() == 1)
    };
    match texts.iter().find(|text| !text.split_once('=').is_some_and(is_valid)) {
        Some(text) => Err(DeclarationError { text: text.clone() }),
        None => Ok(declared),
    }
}

/// Returns the number in the value of a declaration or reservation, or `None` for a name.
#[must_use]
pub fn count(value: &str) -> Option<u64> {
    value.parse::<i64>().ok()?.try_into().ok()
}

/// Returns the kind and the value of a reservation, or `None` for a CDI device.
#[must_use]
pub fn reservation(device: &str) -> Option<(&str, &str)> {
    device.strip_prefix(PREFIX)?.split('#').next()?.split_once('=')
}

/// Returns the reservations of one more instance on a node that already has `reserved`.
pub(crate) fn reserve(
    wanted: &BTreeMap<String, u64>,
    declared: &BTreeSet<String>,
    reserved: &BTreeSet<String>,
) -> Result<Vec<String>, DeviceShortage> {
    let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    let is_free = |entry: &String| !reserved.contains(entry);
    let mut chosen = Vec::new();
    for (kind, &need) in wanted.iter().filter(|(_, need)| **need > 0) {
        let values = values(declared, kind);
        let free = if let Some(total) = values.iter().copied().find_map(count) {
            let entries = (0..=reserved.len()).map(|number| format!("{PREFIX}{kind}={need}#{number}"));
            chosen.extend(entries.filter(is_free).take(1));
            let taken = reserved.iter().filter_map(|entry| reservation(entry)).filter(|(other, _)| other == kind);
            size(taken.fold(total, |free, (_, value)| free.saturating_sub(count(value).unwrap_or(1))))
        } else {
            let entries = values.iter().map(|name| format!("{PREFIX}{kind}={name}")).filter(is_free);
            chosen.extend(entries.clone().take(size(need)));
            entries.count()
        };
        if free < size(need) {
            return Err(DeviceShortage::TooFew { kind: kind.clone(), need: size(need), free });
        }
    }
    Ok(chosen)
}

/// Returns the variables that tell a container its reservations, as in Swarm.
pub(crate) fn variables(devices: &[String]) -> Vec<String> {
    let mut kinds = BTreeMap::<&str, Vec<&str>>::new();
    for (kind, value) in devices.iter().filter_map(|device| reservation(device)) {
        kinds.entry(kind).or_default().push(value);
    }
    kinds.iter().map(|(kind, values)| format!("DOCKER_RESOURCE_{}={}", kind.to_uppercase(), values.join(","))).collect()
}

fn values<'a>(declared: &'a BTreeSet<String>, kind: &str) -> Vec<&'a str> {
    declared.iter().filter_map(|text| text.strip_prefix(kind)?.strip_prefix('=')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_counts_add_up() {
        let declared = declare(&["ssd=5".to_owned()]).unwrap();
        let wanted = BTreeMap::from([("ssd".to_owned(), 2)]);
        let mut reserved = BTreeSet::new();
        for _ in 0..2 {
            reserved.extend(reserve(&wanted, &declared, &reserved).unwrap());
        }
        assert!(matches!(reserve(&wanted, &declared, &reserved), Err(DeviceShortage::TooFew { free: 1, .. })));
        for other in ["ssd=a", "ssd=6", "gpu", "gpu=", "gpu=-1", "=1"] {
            assert!(declare(&["ssd=5".to_owned(), other.to_owned()]).is_err(), "{other}");
        }
    }
}
