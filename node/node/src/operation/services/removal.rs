//! Predicts the effects of removing services.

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
        let query = move |core: &Core, _| lookup(core, &self.name).map(|(row, _)| row.spec.name.clone());
        let name = context.query(query).await??;
        let effects = effects(context, call, std::slice::from_ref(&name)).await?;
        Ok(DisruptionPlan::new(name, effects))
    }
}

/// Returns the effects of removing the services `names` together, as far as the caller may see.
pub(in crate::operation) async fn effects(
    context: &Context,
    call: &Call,
    names: &[String],
) -> Result<Vec<Effect>, Problem> {
    let removed: Vec<String> = names.iter().filter(|name| call.rights.sees(name)).cloned().collect();
    let mut effects = context.query(move |core, _| core.removal_effects(&removed)).await?;
    effects.retain(|effect| effect.subject.of_type != SubjectType::Service || call.rights.sees(&effect.subject.name));
    // Floating addresses belong to no project.
    let addresses = if call.rights.mesh.is_some() { rows::addresses(&context.mesh).await? } else { Vec::new() };
    for address in addresses {
        let Some(name) = address.service.as_ref().filter(|name| names.contains(name)) else { continue };
        let ip = address.ip.to_string();
        let text = format!("the floating address {ip} follows service {name}; to remove it: shoal address rm {ip}");
        effects.push(Effect::new(EffectKind::Warning, SubjectType::Address.named(&ip), &text));
    }
    Ok(effects)
}
