//! The condition of a service whose replica count does not follow its load.

use super::services::about;
use super::{Diagnosis, listed};
use crate::condition::{Condition, Kind, Severity};
use crate::core::Known;
use service::Hindrance;

impl Diagnosis<'_> {
    pub(super) fn scaling(&self, known: &Known) -> Option<Condition> {
        let spec = &known.service.spec;
        let name = &spec.name;
        Some(match self.core.scale(name)?.hindrance.as_ref()? {
            Hindrance::Maximum => {
                let max = spec.autoscale.as_ref()?.max;
                let cause = format!("its load needs more than its maximum of {max} replicas");
                about(known, Kind::ScalingLimited, &cause)
                    .remedy(&format!("raise it: shoal service update --autoscale-max N {name}"))
            }
            Hindrance::Quota { refusal } => {
                about(known, Kind::ScalingLimited, &format!("it needs another replica, but {refusal}"))
                    .severity(if spec.replicas() == Some(0) { Severity::Critical } else { Severity::Warning })
                    .remedy("raise the quota, or shrink another service of the stack: shoal stack quota ls")
            }
            Hindrance::Silent { nodes } => {
                let nodes = listed(nodes.iter().map(String::as_str));
                about(known, Kind::MetricsMissing, &format!("it does not scale down without the metrics of {nodes}"))
                    .remedy("repair or remove the node: shoal mesh status")
            }
            Hindrance::NoRoute => {
                about(known, Kind::MetricsMissing, "no route leads to it, so no proxy counts its requests or wakes it")
                    .remedy(&format!("add one: shoal route create HOST --service {name}:PORT"))
            }
            Hindrance::Query { problem } => {
                let query = spec.autoscale.as_ref()?.query.as_ref()?.replace('\'', r"'\''");
                about(known, Kind::MetricsMissing, &format!("it does not scale down, because its query {problem}"))
                    .remedy(&format!("make it return one number: shoal query '{query}'"))
            }
            Hindrance::Other => return None,
        })
    }
}
