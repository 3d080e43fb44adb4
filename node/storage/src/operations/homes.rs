//! Operations that update the replicated records of which node stores each service volume
//! ([`VolumeHome`]). They abandon lost volumes, adopt another copy, or record that a volume was
//! removed.

use crate::Context;
use access::Rights;
use base::journal::{self, Subject};
use base::tables::Write;
use base::tables::shared::VOLUME_HOMES;
use client::view::{AdoptedVolume, Done};
use client::{Problem, request};
use host::traits::{Content, ContentAdoption};
use operation::context::{durability_name, given};
use operation::{Call, Operation, losses};
use scheduler::core::{Cluster, Core};
use scheduler::home;
use scheduler::place::eligible;
use service::{LossRow, Ms, NodeId, ServiceChange, Slot, StandbyOrigin, VolumeHome};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that an adoption waits until the home no longer reports the data as missing.
const REPORT_WITHIN: Duration = Duration::from_secs(10);

/// Returns the write that replaces or deletes `row`, if the table still contains it unchanged.
fn replace(row: VolumeHome, next: Option<&VolumeHome>) -> Write {
    let id = VolumeHome::key(&row.volume, row.slot);
    VOLUME_HOMES.set(&id, next).only_if(VOLUME_HOMES.when(&id, move |found| found == Some(row)))
}

/// Writes `next` if the table still contains `row`, and returns the name of the write's durability.
async fn update(context: &Context, call: &Call, row: VolumeHome, next: &VolumeHome) -> Result<String, Problem> {
    Ok(durability_name(context.write(call, replace(row, Some(next))).await?.durability))
}

/// Records that `event` gives up the data of the home in `row`, or its writes since `from_ms`.
async fn record_loss(context: &Context, row: &VolumeHome, event: String, from_ms: Option<Ms>) -> Result<(), Problem> {
    let row = row.clone();
    let at_ms = context.clock.unix_ms();
    let describe = move |core: &Core, _| {
        let volume = core.volume_on(&row.volume, &row.node);
        let cause = format!("{event}; its former home {} keeps what is left of the old data", core.name_of(&row.node));
        let identity = format!("{} {} {}", row.node, row.since_ms, from_ms.unwrap_or_default());
        let loss = LossRow::new(&volume, &identity, cause, at_ms);
        LossRow { from_ms, keeper: Some(row.node), volumes: [volume].into(), ..loss }
    };
    losses::record(context, &context.query(describe).await?).await
}

/// Gives up the data of the home in `row` for a new volume. Returns the write's durability.
pub async fn give_up(
    context: &Context,
    call: &Call,
    row: VolumeHome,
    change: ServiceChange,
) -> Result<String, Problem> {
    if row.home().is_some() {
        record_loss(context, &row, "all its data was given up for a new, empty volume".to_owned(), None).await?;
    }
    let next = home::give_up(&row, change);
    update(context, call, row, &next).await
}

/// Makes a node's copy of a volume the data of the replicas that need it. The count is 0 if none
/// does.
impl Operation<Context> for request::HomeAdopt {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<AdoptedVolume, Problem> {
        operation::confine::check_data(context, call, &self.volume).await?;
        adopt(context, call, self, None).await
    }
}

/// Fails if the caller is a project's member, whose replicas may not mount `volume` on the node
/// with this id and name.
pub(super) async fn check_mountable(
    context: &Context,
    call: &Call,
    (id, name): (&NodeId, &str),
    volume: &str,
) -> Result<(), Problem> {
    if call.rights.is_operator() {
        return Ok(());
    }
    let owner = context.volumes.owner(id, volume).await.map_err(|error| error.on(name))?;
    let project_id = context.fleet.owner_id(volume).unwrap_or_default();
    crate::volumes::check_owner(volume, owner, &project_id).map_err(|error| Problem::forbidden(error.to_string()))
}

/// Carries out an adoption. `as_of_ms` is the time of the backup that the copy was restored from.
pub async fn adopt(
    context: &Context,
    call: &Call,
    request: request::HomeAdopt,
    as_of_ms: Option<Ms>,
) -> Result<AdoptedVolume, Problem> {
    let volume = request.volume.as_str();
    let node = operation::nodes::find(context, given(&request.node).unwrap_or("self")).await?;
    let wanted = request.clone();
    let id = node.id.clone();
    let Adoption { is_known, own, is_missing, lost, standby } =
        context.query(move |core, _| adoption(core, &wanted, &id)).await??;
    let subject = format!("{}:{volume}", node.name);
    let is_used = own.is_some() || !lost.is_empty();
    if !is_used && !request.force {
        return Ok(AdoptedVolume { done: Done { subject, durability: None, count: Some(0) }, warnings: Vec::new() });
    }
    check_mountable(context, call, (&node.id, node.name.as_str()), volume).await?;
    let status = context.volumes.status(&node.id, volume, &node.id).await.map_err(|error| error.on(&node.name))?;
    if is_used && status.content == Content::Absent {
        return Err(Problem::not_found(format!("there is no volume {subject}; `shoal volume ls` lists them")));
    }
    let origin = own.as_ref().and_then(|(_, origin)| *origin);
    // A restore records its own loss.
    if let Some(StandbyOrigin { since_ms, serial }) = origin.filter(|_| as_of_ms.is_none() && is_missing) {
        let cause = format!("the present content of {subject} was adopted in place of its lost data and its standby");
        let loss = LossRow::new(volume, &format!("adopted {since_ms} {serial}"), cause, context.clock.unix_ms());
        losses::record(context, &loss).await?;
    }
    let content = ContentAdoption { volume: volume.to_owned(), may_be_empty: request.may_be_empty, origin };
    let has_changed = context.volumes.adopt(&node.id, content).await.map_err(|error| error.on(&node.name))?;
    if has_changed {
        context
            .audit(&call.about([&volume]), &format!("adopt the present content of volume {volume} on {}", node.name))
            .await?;
    } else if !is_known {
        return Err(Problem::not_found(format!("no such replica has had a volume {volume}; see `shoal volume ls`")));
    }
    let replacing = standby.as_ref().map_or_else(String::new, |node| format!(", also in the standby on {node}"));
    let restored = own.as_ref().map(|(row, _)| row).filter(|_| as_of_ms.is_some());
    // A record without a home has given its data up before.
    if let Some(row) = restored.or_else(|| lost.iter().find(|row| row.home().is_some())) {
        let event = match as_of_ms {
            Some(_) => format!("a backup was restored as {subject}"),
            None => format!("the copy {subject} was adopted, and any writes that it lacks were given up{replacing}"),
        };
        record_loss(context, row, event, as_of_ms).await?;
    }
    let rows = lost.clone();
    let id = node.id.clone();
    let rights = call.rights.clone();
    let mut warnings = context.query(move |core, _| excluded_replicas(core, &rows, &id, &rights)).await?;
    warnings.extend(standby.map(|node| format!("{subject} replaces the standby on {node}")));
    let count = Some(lost.len().max(usize::from(has_changed && request.force)));
    let mut durability = None;
    let now = context.clock.unix_ms();
    // A restored volume has the data of a backup, so that backup stays valid.
    let replaced_ms = as_of_ms.is_none().then_some(now);
    let moved = lost.into_iter().map(|row| (home::adopt(&row, &node.id, now), row));
    let refilled =
        own.clone().filter(|_| is_missing && has_changed && as_of_ms.is_none()).map(|(row, _)| (row.clone(), row));
    for (adopted, row) in moved.chain(refilled) {
        durability = Some(update(context, call, row, &VolumeHome { replaced_ms, ..adopted }).await?);
    }
    if count != Some(0) {
        let text = format!("adopted on {} by {}", node.name, call.actor.who);
        journal::note("volume", Subject::Volume(volume), &text);
    }
    if let Some((row, _)) = own {
        context.wait_within(REPORT_WITHIN, move |core| !core.is_data_lost(&row)).await;
    }
    Ok(AdoptedVolume { done: Done { subject, durability, count }, warnings })
}

/// Describes the replicas that use the volumes of `rows`, and cannot run on their new home `id`.
fn excluded_replicas(cluster: &Cluster, rows: &[VolumeHome], id: &NodeId, rights: &Rights) -> Vec<String> {
    let Some(node) = cluster.nodes().find(|node| node.id == *id) else { return Vec::new() };
    let mut warnings = Vec::new();
    for row in rows {
        let slot = Slot::Number(row.slot);
        for (user, service) in cluster.services().filter(|(user, _)| rights.sees(&user.spec.name)) {
            let is_user = user.spec.replicas().is_some_and(|count| row.slot < count.max(1))
                && home::kept(&user.spec, &user.id, &slot).iter().any(|kept| kept.volume == row.volume);
            if is_user && let Err(obstacle) = eligible(service, node) {
                let name = &user.spec.name;
                warnings.push(format!(
                    "{} cannot run on {}, which now has its volume ({obstacle}); see `shoal service explain {name}`",
                    slot.task_name(name),
                    node.name()
                ));
            }
        }
    }
    warnings
}

/// Keeps a volume that was just restored on its home from counting as older than its standby.
pub async fn count_as_current(context: &Context, row: VolumeHome) -> Result<(), Problem> {
    let node = row.node.clone();
    let volume = row.volume.clone();
    let (origin, name) = context.query(move |core, _| (core.newest_origin(&row), core.name_of(&row.node))).await?;
    if origin.is_some() {
        let content = ContentAdoption { volume, may_be_empty: false, origin };
        context.volumes.adopt(&node, content).await.map_err(|error| error.on(&name))?;
    }
    Ok(())
}

/// The records that a request to adopt a volume on a node is about.
struct Adoption {
    /// False if the volume has no record, as that of a global service or of a container.
    is_known: bool,
    /// A record that names the node already, and the origin of its standby copy.
    own: Option<(VolumeHome, Option<StandbyOrigin>)>,
    /// True if the data of `own` counts as lost.
    is_missing: bool,
    /// The records that change.
    lost: Vec<VolumeHome>,
    /// The name of the node with a standby copy of the lost data.
    standby: Option<String>,
}

fn adoption(core: &Core, request: &request::HomeAdopt, node: &NodeId) -> Result<Adoption, Problem> {
    let volume = &request.volume;
    let is_selected = |row: &&VolumeHome| {
        core.volume_on(&row.volume, node) == *volume
            && request.replica.is_none_or(|replica| replica == u64::from(row.slot) + 1)
    };
    let selected: Vec<&VolumeHome> = core.homes().filter(is_selected).collect();
    if let Some(&row) = selected.iter().find(|row| row.home() == Some(node)) {
        let own = Some((row.clone(), core.newest_origin(row)));
        return Ok(Adoption {
            is_known: true,
            own,
            is_missing: core.is_data_lost(row),
            lost: Vec::new(),
            standby: None,
        });
    }
    let is_lost = |row: &&VolumeHome| match request.force {
        true => row.home().is_none() || core.is_data_lost(row),
        false => row.home().is_some_and(|home| core.is_gone(home)),
    };
    let lost: Vec<VolumeHome> = selected.iter().copied().filter(is_lost).cloned().collect();
    if let Some(row) = selected.first().filter(|_| request.force && lost.is_empty()) {
        let home = core.name_of(&row.node);
        return Err(Problem::conflict(format!(
            "volume {volume} has its data on {home}, whose host is running; to discard that data, scale its services \
             to 0 and run `shoal volume rm {home}:{volume}`"
        )));
    }
    if lost.iter().any(|row| row.node != lost[0].node) {
        return Err(Problem::conflict(format!(
            "several replicas had their own volume {volume}; name one: shoal volume adopt --replica N {}:{volume}",
            core.name_of(node)
        )));
    }
    let standby = lost.iter().find_map(|row| core.remaining_copy(row)).map(|(holder, _)| holder);
    if let Some(holder) = standby.as_ref().filter(|_| !request.force) {
        return Err(Problem::conflict(format!(
            "no replica uses {0}:{volume} yet, because it would replace the standby on {holder}; use that with `shoal \
             volume failover {volume}`, or give it up with `shoal volume adopt {0}:{volume}`",
            core.name_of(node)
        )));
    }
    Ok(Adoption { is_known: !selected.is_empty(), own: None, is_missing: false, lost, standby })
}

/// Records in the replicated table that a volume no longer exists on the given node.
impl Operation<Context> for request::HomeForget {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let volume = self.volume;
        operation::confine::check_data(context, call, &volume).await?;
        let node = self.node.as_ref().ok_or_else(|| Problem::bad_request("missing query parameter `node`"))?;
        let node = match operation::nodes::find(context, node).await {
            // Accept a well-formed node id even if the lookup fails, because an evicted node is no
            // longer listed.
            Err(_) if node.parse::<p2p::NodeId>().is_ok() => NodeId::new(node),
            found => found?.id,
        };
        let (count, durability) = removed(context, call, &volume, &node).await?;
        Ok(Done { subject: volume, durability, count: Some(count) })
    }
}

/// Updates a volume's location records after the volume was removed from `node`. Returns the number
/// of changed records and the durability (`local` or `replicated`) of the last write.
pub(super) async fn removed(
    context: &Context,
    call: &Call,
    volume: &str,
    node: &NodeId,
) -> Result<(usize, Option<String>), Problem> {
    let wanted = volume.to_owned();
    let query =
        move |core: &Core, _| -> Vec<VolumeHome> { core.homes().filter(|row| row.volume == wanted).cloned().collect() };
    let rows = context.query(query).await?;
    let mut count = 0;
    let mut durability = None;
    for row in rows {
        let next = home::without(&row, node);
        if next.as_ref() == Some(&row) {
            continue;
        }
        // Write only if the volume's location record is unchanged since it was read. Otherwise this
        // could overwrite the result of a volume move that has just finished.
        let written = match context.write(call, replace(row, next.as_ref())).await {
            Err(problem) if next.is_none() && problem.kind == client::ProblemKind::Conflict => continue,
            written => written?,
        };
        (count, durability) = (count + 1, Some(durability_name(written.durability)));
    }
    Ok((count, durability))
}
