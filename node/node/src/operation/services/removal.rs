//! Predicts the effects of removing a service.

use super::view::lookup;
use crate::network::rows;
use crate::operation::context::{Call, Context, Operation};
use client::{Problem, request};
use scheduler::condition::SubjectType;
use scheduler::core::Core;
use scheduler::disruption::{DisruptionPlan, Effect, EffectKind};
use std::sync::Arc;

impl Operation for request::ServiceRemovalPlan {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<DisruptionPlan, Problem> {
        // Floating addresses belong to no project.
        let addresses = if call.rights.mesh.is_some() { rows::addresses(&context.mesh).await? } else { Vec::new() };
        let query = move |core: &Core, _| -> Result<DisruptionPlan, Problem> {
            let name = lookup(core, &self.name)?.0.spec.name.clone();
            let mut effects = core.removal_effects(&name);
            for address in addresses.iter().filter(|address| address.service.as_ref() == Some(&name)) {
                let ip = address.ip.to_string();
                let text =
                    format!("the floating address {ip} follows service {name}; to remove it: shoal address rm {ip}");
                effects.push(Effect::new(EffectKind::Warning, SubjectType::Address.named(&ip), &text));
            }
            Ok(DisruptionPlan::new(name, effects))
        };
        context.query(query).await?
    }
}
