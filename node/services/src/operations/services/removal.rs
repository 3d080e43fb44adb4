//! Predicts the effects of removing services.

use crate::Context;
use client::{Problem, request};
use operation::ownership::lookup;
use operation::{Call, Operation};
use scheduler::condition::SubjectType;
use scheduler::core::Core;
use scheduler::disruption::{DisruptionPlan, Effect, EffectKind};
use std::sync::Arc;
use traffic::network::rows;

impl Operation<Context> for request::ServiceRemovalPlan {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<DisruptionPlan, Problem> {
        let query = move |core: &Core, _| lookup(core, &self.name).map(|(row, _)| row.spec.name.clone());
        let name = context.query(query).await??;
        let effects = effects(context, call, std::slice::from_ref(&name)).await?;
        Ok(DisruptionPlan::new(name, effects))
    }
}

/// Returns the effects of removing the services `names` together. Those on objects that the caller
/// may not see stay, without the names and the number of the objects.
pub(crate) async fn effects(context: &Context, call: &Call, names: &[String]) -> Result<Vec<Effect>, Problem> {
    crate::operations::confine::check_removal(context, call, names).await?;
    let removed: Vec<String> = names.iter().filter(|name| call.rights.sees(name)).cloned().collect();
    let wanted = removed.clone();
    let mut all = context.query(move |core, _| core.removal_effects(&wanted)).await?;
    let addresses = rows::addresses(&context.mesh).await?;
    for address in addresses {
        let Some(name) = address.service.as_ref().filter(|name| removed.contains(name)) else { continue };
        let ip = address.ip.to_string();
        let text = format!("the floating address {ip} follows service {name}; to remove it: shoal address rm {ip}");
        all.push(Effect::new(EffectKind::Warning, SubjectType::Address.named(&ip), &text));
    }
    let mut effects: Vec<Effect> = Vec::new();
    for effect in all {
        let effect = anonymous(call, &effect).unwrap_or(effect);
        if effect.subject.of_type != SubjectType::Mesh || !effects.contains(&effect) {
            effects.push(effect);
        }
    }
    Ok(effects)
}

/// Returns the replacement for an effect on an object of which the caller must not learn.
fn anonymous(call: &Call, effect: &Effect) -> Option<Effect> {
    let text = match effect.subject.of_type {
        SubjectType::Service if !call.rights.sees(&effect.subject.name) => {
            "a job outside your projects runs after a removed job, and will not start without it; ask an operator first"
        }
        // Floating addresses belong to no project.
        SubjectType::Address if call.rights.mesh.is_none() => {
            "a floating address follows a removed service; ask an operator to remove it"
        }
        _ => return None,
    };
    Some(Effect::new(effect.kind, SubjectType::Mesh.named("mesh"), text))
}
