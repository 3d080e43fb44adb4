//! Finds the failures of this host's `shoal image serve` in the metrics that it reports.

use scheduler::condition::report::Symptom;
use text::prometheus::{Line, Sample, parse};

pub(super) fn symptoms(reports: &str) -> Vec<Symptom> {
    parse(reports).flatten().filter_map(symptom).collect()
}

fn symptom(line: Line<'_>) -> Option<Symptom> {
    let Line::Sample(Sample { name, labels, value }) = line else { return None };
    let action = match name {
        "shoal_registry_webhook_failing" if value > 0.0 => format!("call the webhook {}", labels.get("webhook")?),
        "shoal_registry_retention_failing" if value > 0.0 => "apply retention".to_owned(),
        _ => return None,
    };
    let error = format!("`image serve` on {} failed to {action}; its log has the cause", labels.get("listen")?);
    Some(Symptom::RegistryProject { project: labels.get("project")?.clone(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failing_work_is_a_symptom() {
        for work in ["webhook", "retention"] {
            let series = format!(r#"shoal_registry_{work}_failing{{listen="a:1",project="shop",webhook="ci"}}"#);
            assert_eq!([0, 1].map(|value| symptoms(&format!("{series} {value}\n")).len()), [0, 1]);
        }
    }
}
