//! Operations that list nodes and change their labels and availability.

use super::disruption;
use crate::Context;
use base::tables::Entry;
use base::tables::shared::NODE_POLICIES;
use client::view::{Done, NodeView, VolumesAtDrain};
use client::{Problem, request};
use cluster::policy;
use operation::context::durability_name;
use operation::nodes::{find, views};
use operation::{Call, Operation};
use p2p::table::Key;
use scheduler::condition::SubjectType;
use scheduler::core::Core;
use scheduler::disruption::{Departure, DisruptionPlan, Effect, EffectKind};
use service::{Availability, NodePolicy};
use std::collections::BTreeSet;
use std::sync::Arc;
use storage::operations::drain;

impl Operation<Context> for request::NodeList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<NodeView>, Problem> {
        views(context).await
    }
}

impl Operation<Context> for request::NodeGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<NodeView, Problem> {
        find(context, &self.node).await
    }
}

impl Operation<Context> for request::NodeDrainPlan {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<DisruptionPlan, Problem> {
        let node = find(context, &self.node).await?;
        let targets = match self.volumes {
            Some(VolumesAtDrain::Move) => drain::plan(&context.storage, &node.id, None, false).await?,
            Some(VolumesAtDrain::Leave) | None => drain::Targets::new(),
        };
        let mut effects = disruption::effects(context, &node.id, Departure::Drain, &targets, BTreeSet::new()).await?;
        match self.volumes {
            Some(VolumesAtDrain::Move) => effects.extend(idle_volumes(&node)),
            Some(VolumesAtDrain::Leave) => {}
            None => effects.extend(undecided_volumes(&node)),
        }
        Ok(DisruptionPlan::new(node.id.to_string(), effects))
    }
}

/// Warns of the volumes that a drain does not move, because they have no replica.
fn idle_volumes(node: &NodeView) -> Vec<Effect> {
    let warning = |(volume, _): (&String, &Vec<String>)| {
        let text = format!(
            "volume {volume} stays on {}, because its service is removed or scaled down; to move it, create the \
             service or scale it up with --detach, and repeat the drain",
            node.name
        );
        Effect::new(EffectKind::Warning, SubjectType::Volume.named(volume), &text)
    };
    let idle = node.volumes.iter().filter(|(volume, replicas)| replicas.is_empty() && !volume.starts_with('/'));
    idle.map(warning).collect()
}

/// Returns the harm of a drain that does not say what happens to the node's volumes.
fn undecided_volumes(node: &NodeView) -> Vec<Effect> {
    let harm = |(volume, replicas): (&String, &Vec<String>)| {
        let text = format!("volume {volume} ({}) is on {}, and its replicas stop", replicas.join(", "), node.name);
        Effect::new(EffectKind::Outage, SubjectType::Volume.named(volume), &text)
    };
    node.volumes.iter().filter(|(_, replicas)| !replicas.is_empty()).map(harm).collect()
}

impl Operation<Context> for request::NodePatch {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let request = self.body;
        let node = find(context, &self.node).await?;
        for key in request.label_add.keys().chain(&request.label_rm) {
            service::check_name(key).map_err(|reason| Problem::bad_request(format!("label: {reason}")))?;
        }
        let id = node.id.clone();
        let query =
            move |core: &Core, _| core.nodes().find(|known| known.id == id).map(|known| known.facts.labels.clone());
        let own = context.handle.query(query).await.flatten().ok_or_else(Problem::ending)?;
        let drains = request.availability == Some(Availability::Drain);
        if request.volumes.is_some() && !drains {
            return Err(Problem::bad_request("volumes: only valid when availability is set to `drain`"));
        }
        if drains && request.volumes.is_none() {
            let advice = "run `shoal node drain` with --move-volumes or --leave-volumes (API: `volumes`)";
            disruption::refuse_harm(undecided_volumes(&node).iter(), advice)?;
        }
        // Plan the volume moves before writing anything. If no node can take a volume, the request
        // then fails without having changed the node.
        let plan = match request.volumes {
            Some(VolumesAtDrain::Move) => Some(drain::plan(&context.storage, &node.id, None, true).await?),
            Some(VolumesAtDrain::Leave) => None,
            None => Some(drain::Targets::new()),
        };
        let mut durability = None;
        if !request.label_add.is_empty() || !request.label_rm.is_empty() {
            let label = |policy: &mut NodePolicy| {
                for (key, value) in &request.label_add {
                    policy.hidden_labels.retain(|hidden| hidden != key);
                    policy.labels.insert(key.clone(), value.clone());
                }
                for key in &request.label_rm {
                    let was_there = policy.labels.remove(key).is_some();
                    if own.contains_key(key) && !policy.hidden_labels.contains(key) {
                        policy.hidden_labels.push(key.clone());
                    } else if !was_there {
                        return Err(Problem::not_found(format!("{} has no label {key}", node.name)));
                    }
                }
                Ok(())
            };
            durability = Some(write(context, call, policy::labels_key(&node.id), label).await?);
        }
        if let Some(availability) = request.availability {
            let set = |policy: &mut NodePolicy| {
                policy.availability = availability;
                Ok(())
            };
            // A drained node stops a replica with a volume, unless it knows that the volume moves.
            drain::write(&context.storage, call, &node.id, plan.as_ref(), false).await?;
            durability = Some(write(context, call, policy::availability_key(&node.id), set).await?);
        }
        let policy = policy::read(&context.mesh, &node.id).await.1.unwrap_or_default();
        let id = node.id.clone();
        context
            .wait_until(move |core| core.nodes().find(|node| node.id == id).is_none_or(|node| node.policy == policy))
            .await;
        Ok(Done { subject: node.name, durability, count: None })
    }
}

/// Applies `change` to the replicated record at `key`, which holds either a node's availability or
/// its labels. Fails if the record changes concurrently.
async fn write(
    context: &Context,
    call: &Call,
    key: Key,
    change: impl FnOnce(&mut NodePolicy) -> Result<(), Problem>,
) -> Result<String, Problem> {
    let Entry { value, unchanged } = NODE_POLICIES.entry(&context.mesh, &key.id).await?;
    let mut policy = match value {
        Ok(Some(policy)) => policy,
        // A new availability replaces the whole row, but a change of one label would drop the rest.
        Err(error) if policy::subject(&key.id).1 => {
            let text = format!("failed to read the node's stored labels: {error}; upgrade shoal on this node");
            return Err(Problem::refused(text));
        }
        Err(_) | Ok(None) => NodePolicy::default(),
    };
    policy.v = 1;
    change(&mut policy)?;
    let written = context.write(call, NODE_POLICIES.put(&key.id, &policy).only_if(unchanged)).await?;
    Ok(durability_name(written.durability))
}
