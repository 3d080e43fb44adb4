//! The section `x-mesh.autoscale` of a service.

use super::Nanos;
use crate::read::{Item, Merge, Reader, sections};
use serde::{Serialize, Serializer};
use yaml::Node;

sections! {
    /// The limits, targets and pace of autoscaling.
    pub struct Autoscale {
        min: Option<u32>,
        max: Option<u32>,
        metrics: Vec<AutoscaleMetric>,
        every: Option<Nanos>,
        up_cooldown: Option<Nanos>,
        down_cooldown: Option<Nanos>,
        down_step: Option<Percent>,
        idle: Option<Nanos>,
    }

    /// A target for the load of one replica.
    pub struct AutoscaleMetric {
        cpu: Option<Percent>,
        memory: Option<Percent>,
        rps: Option<u32>,
        query: Option<String>,
        target: Option<f64>,
    }
}

impl Item for AutoscaleMetric {}

/// A share such as `60%`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Percent(pub u32);

impl Merge for Percent {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        self.0 = reader.parse(node, ::service::parse_percent).unwrap_or(self.0);
    }
}

impl Serialize for Percent {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(&format_args!("{}%", self.0))
    }
}
