//! Shrinks the result of an alert's query that is too large to be turned into alerts.

use super::rows::OBJECT_LABELS;
use access::directory::Directory;
use alerts::rule::ALERTS_MAX;
use observe::metrics::names::PROJECT_ID;
use promql::LabelSet;
use std::collections::HashMap;

/// Drops most samples of each project that has more than a whole rule may. The rest still exceeds
/// the project's share, so the rule reports it. The same samples stay in every round.
pub(super) fn cut(samples: &mut Vec<(LabelSet, f64)>, directory: &Directory) {
    let mut counts: HashMap<String, usize> = HashMap::new();
    samples.sort_by(|one, other| one.0.cmp(&other.0));
    samples.retain(|(labels, _)| {
        let Some(id) = project_id(labels, directory) else { return true };
        let count = counts.entry(id.to_owned()).or_default();
        *count += 1;
        *count <= ALERTS_MAX + 1
    });
}

fn project_id<'a>(labels: &'a LabelSet, directory: &'a Directory) -> Option<&'a str> {
    let value = |label: &str| Some(labels.get(label)).filter(|value| !value.is_empty());
    value(PROJECT_ID).or_else(|| Some(directory.owner(OBJECT_LABELS.into_iter().find_map(value)?)?.1.id.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_samples_of_a_flooding_project_are_dropped() {
        let mut directory = Directory::default();
        directory.projects.entry("shop".to_owned()).or_default().id = "1".to_owned();
        let owners = [(PROJECT_ID, "1", 600), ("service", "shop_a", 600), (PROJECT_ID, "2", 5), ("service", "a", 600)];
        let mut samples = Vec::new();
        for (label, value, count) in owners {
            let labels = LabelSet::default().with(label, value);
            samples.extend((0..count).map(|number| (labels.with("n", &number.to_string()), 1.0)));
        }
        cut(&mut samples, &directory);
        assert_eq!(samples.len(), ALERTS_MAX + 1 + 5 + 600);
    }
}
