//! Records the events that give up data, and takes their acknowledgements.

use super::context::{Call, Context, Operation, durability_name};
use base::controller::{Controller, Next};
use base::tables::shared::{LOSSES, REVOCATIONS};
use client::view::Done;
use client::{Problem, request};
use service::{LossRow, Ms, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Makes a loss a condition and an alert. Call this before the step that cannot be repeated after a
/// crash, so that no loss goes unreported.
pub async fn record(context: &Context, loss: &LossRow) -> Result<(), Problem> {
    context.apply(LOSSES.put(&loss.name, loss)).await?;
    context.handle.barrier.pass().await;
    Ok(())
}

/// Describes the writes that a snapshot from `from_ms` has replaced in a volume of `node`. The
/// volume `previous` still has them.
pub fn of_replacement(node: &NodeId, volume: &str, previous: &str, from_ms: Ms, now: Ms) -> LossRow {
    let cause =
        format!("a backup has replaced the volume; its former data is kept as {previous} (see `shoal volume ls`)");
    let loss = LossRow::new(volume, &format!("{node} {now}"), cause, now.max(from_ms));
    LossRow { from_ms: Some(from_ms), keeper: Some(node.clone()), volumes: [previous.to_owned()].into(), ..loss }
}

/// Calls [`record`] for each loss.
pub async fn record_all(context: &Context, losses: &[LossRow]) -> Result<(), Problem> {
    for loss in losses {
        record(context, loss).await?;
    }
    Ok(())
}

/// Records the volumes that are lost with the members that this node evicts by `--forget-after`.
pub async fn record_forgotten(mut controller: Controller, context: Arc<Context>) {
    // The evictions that need no record. It starts with all those of the first pass, because an
    // operator may have acknowledged their losses.
    let mut handled: Option<BTreeSet<p2p::NodeId>> = None;
    controller.on_record(&context.mesh, &REVOCATIONS).batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            let me = context.id();
            let mut forgotten = BTreeSet::new();
            for revocation in REVOCATIONS.values(&context.mesh).await? {
                // A command does not mark its eviction as `left`, and a leave is self-signed.
                if revocation.left && revocation.subject != me && p2p::NodeId::of_key(&revocation.issuer) == me {
                    forgotten.insert(revocation.subject);
                }
            }
            let handled = handled.get_or_insert_with(|| forgotten.clone());
            forgotten.retain(|member| !handled.contains(member));
            for member in forgotten {
                let losses = context.query(move |core, now| core.unrecorded_losses(&NodeId::new(member), now)).await?;
                record_all(&context, &losses).await?;
                handled.insert(member);
            }
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Returns the names of the losses that nobody has acknowledged, in all projects.
pub async fn open_names(context: &Context) -> Result<Vec<String>, Problem> {
    context.query(|core, _| core.losses().map(|loss| loss.name.clone()).collect::<Vec<String>>()).await
}

impl Operation<Context> for request::LossAcknowledge {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = self.name;
        let Some(loss) = LOSSES.entry(&context.mesh, &name).await?.value.transpose() else {
            let mut open = open_names(context).await?;
            open.retain(|loss| call.rights.sees(loss));
            let known = if open.is_empty() { "none".to_owned() } else { open.join(", ") };
            return Err(Problem::not_found(format!("no such loss: {name}; open losses that you may see: {known}")));
        };
        // A loss is named after one volume, and keeps the earlier snapshots of all its volumes.
        if let Ok(loss) = loss {
            super::confine::check_volumes(call, &loss.volumes)?;
        }
        let written = context.write(call, LOSSES.delete(&name)).await?;
        context.handle.barrier.pass().await;
        Ok(Done { subject: name, durability: Some(durability_name(written.durability)), count: None })
    }
}
