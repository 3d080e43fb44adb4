//! Operations that list, remove and copy the volumes of any node.

use super::homes;
use super::volume_users::check_users;
use crate::Context;
use crate::volumes::{Copy, VolumeError};
use access::{Message, Rights};
use base::journal::{self, Subject};
use base::tables::shared::{SERVICES, VOLUME_HOMES};
use client::view::{BackupStatus, CopyState, Done, VolumeStandby, VolumeView, VolumesView};
use client::{Problem, request};
use container::MountKind;
use fleet::{ErrorKind, Fleet, FleetError, Work};
use host::traits::Content;
use operation::confine::may_name;
use operation::context::given;
use operation::{Call, FleetOperation, Operation};
use p2p::membership::Liveness;
use scheduler::workload::VolumeSeen;
use service::{LossRow, NodeId, ServiceRow, VolumeHome};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

/// Number of volume copies that are remembered, so that polling for progress is recorded once.
const COPIES_MAX: usize = 64;

impl Operation<Context> for request::VolumeList {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<VolumesView, Problem> {
        let names = names(context).await?;
        let mut view = VolumesView::default();
        let selected = match self.node.as_ref() {
            Some(node) => vec![operation::nodes::find(context, node).await?.id],
            None => {
                let members = context.mesh.members().await?;
                let down = members.iter().filter(|it| !it.is_self && it.liveness == Liveness::Down);
                view.silent.extend(down.map(|it| (it.name.clone(), "the node is down".to_owned())));
                let live = members
                    .iter()
                    .filter(|it| it.is_self || matches!(it.liveness, Liveness::Alive | Liveness::Suspect));
                live.map(|it| NodeId::new(it.id)).collect()
            }
        };
        let users = users(context).await?;
        let homes = VOLUME_HOMES.values(&context.mesh).await?;
        let name = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.to_string());
        let mut standbys = context.query(|core, _| standbys(core)).await?;
        standbys.retain(|(home, _), _| self.node.is_none() || selected.contains(home));
        let losses: Vec<LossRow> = context.query(|core, _| core.losses().cloned().collect()).await?;
        let backups = context.backups.shown_statuses().await;
        for (node, answer) in context.volumes.list(selected).await {
            match answer {
                Err(error) => drop(view.silent.insert(name(&node), error.reason())),
                Ok(volumes) => view.volumes.extend(volumes.into_iter().map(|volume| {
                    let is_home = |row: &&VolumeHome| row.home() == Some(&node) && row.volume == volume.name;
                    let holds = |it: &&BackupStatus| it.node == name(&node) && it.volumes.contains(&volume.name);
                    let slots: Vec<u32> = homes.iter().filter(is_home).map(|row| row.slot).collect();
                    let loss = losses.iter().find(|loss| slots.is_empty() && loss.is_kept_in(&node, &volume.name));
                    VolumeView {
                        backups: backups.iter().filter(holds).cloned().collect(),
                        node_name: name(&node),
                        slots,
                        loss: loss.map(|loss| loss.name.clone()),
                        unneeded: unneeded(&volume, &users, &names).filter(|_| loss.is_none()),
                        standby: standbys.remove(&(node.clone(), volume.name.clone())),
                        copy_of: None,
                        node: node.to_string(),
                        volume,
                    }
                })),
            }
        }
        view.volumes.retain(|it| call.rights.mesh.is_some() || is_of_project(&context.fleet, &it.volume));
        let expected = context.query(|core, _| expected_copies(core)).await?;
        for listed in &mut view.volumes {
            let home = moved_from(context, &expected, &listed.node.as_str().into(), &listed.volume.name).await;
            listed.unneeded.take_if(|_| !matches!(home, Ok(None)));
            listed.copy_of = home.ok().flatten().map(name);
        }
        view.standbys = standbys.into_values().collect();
        view.volumes.sort_by(|a, b| (&a.volume.name, &a.node_name).cmp(&(&b.volume.name, &b.node_name)));
        Ok(view)
    }
}

/// Lists the volumes of a host on which no node runs.
impl FleetOperation<Context> for request::VolumeList {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<VolumesView, Problem> {
        let node = fleet.nodes(Some(given(&self.node).unwrap_or("self"))).await?.remove(0);
        let mut seen = fleet.blocking(Work::Search, |host| Ok(crate::usage::seen(host.engine())?)).await?;
        seen.retain(|volume| call.rights.mesh.is_some() || is_of_project(fleet, volume));
        let view = |volume| VolumeView {
            node: node.id.clone(),
            node_name: node.name.clone(),
            volume,
            slots: Vec::new(),
            loss: None,
            unneeded: None,
            standby: None,
            copy_of: None,
            backups: Vec::new(),
        };
        Ok(VolumesView { volumes: seen.into_iter().map(view).collect(), silent: BTreeMap::new(), standbys: Vec::new() })
    }
}

/// Returns true if a volume belongs to the project that owns its name.
fn is_of_project(fleet: &Fleet, volume: &VolumeSeen) -> bool {
    fleet.owner_id(&volume.name).is_some_and(|id| volume.owner.admits(&id))
}

/// Returns the newest standby copy of each volume, by its home and name.
fn standbys(cluster: &scheduler::core::Cluster) -> BTreeMap<(NodeId, String), VolumeStandby> {
    let of_home = |row: &VolumeHome| {
        let (holder, copy) = cluster.standby_of(row)?;
        let standby = VolumeStandby {
            volume: row.volume.clone(),
            home: cluster.name_of(&row.node),
            node: cluster.name_of(&holder.node),
            as_of_ms: copy.as_of_ms,
        };
        Some(((row.node.clone(), row.volume.clone()), standby))
    };
    cluster.homes().filter_map(of_home).collect()
}

/// The home of each volume, by the name of the volume and a node that keeps or receives a copy.
type ExpectedCopies = BTreeMap<(NodeId, String), NodeId>;

fn expected_copies(cluster: &scheduler::core::Cluster) -> ExpectedCopies {
    let mut copies = ExpectedCopies::new();
    for row in cluster.homes() {
        let holder = cluster.standby_of(row).map(|(holder, _)| &holder.node);
        let nodes = holder.into_iter().chain(&row.moving_to);
        copies.extend(nodes.map(|node| ((node.clone(), row.volume.clone()), row.node.clone())));
    }
    copies
}

/// Returns the home of `volume` if an unfinished move has delivered it to `node`, and the move or a
/// promotion still needs it.
async fn moved_from<'a>(
    context: &Context,
    expected: &'a ExpectedCopies,
    node: &NodeId,
    volume: &str,
) -> Result<Option<&'a NodeId>, VolumeError> {
    let Some(home) = expected.get(&(node.clone(), volume.to_owned())) else { return Ok(None) };
    Ok(context.volumes.status(node, volume, home).await?.has_arrived.then_some(home))
}

async fn names(context: &Context) -> Result<BTreeMap<NodeId, String>, Problem> {
    let query =
        |core: &scheduler::core::Core, _| core.nodes().map(|node| (node.id.clone(), node.name().to_owned())).collect();
    context.query(query).await
}

/// A service's name and the names of the volumes that it mounts. The list is `None` if this version
/// of shoal cannot parse the stored service.
type User = (String, Option<Vec<String>>);

async fn users(context: &Context) -> Result<Vec<User>, Problem> {
    let rows = SERVICES.entries_below(&context.mesh, "").await?;
    let sources = |row: ServiceRow| {
        // Count the volumes of earlier revisions as used too, because a rollback would need them.
        let mounts = row.specs().flat_map(|spec| &spec.template.container.mounts);
        mounts.filter(|mount| mount.kind == MountKind::Volume).map(|mount| mount.source.clone()).collect()
    };
    Ok(rows.into_iter().map(|(name, entry)| (name, entry.value.ok().flatten().map(sources))).collect())
}

/// Returns the reason why a volume can be removed, or `None` if the volume may still be needed.
fn unneeded(volume: &VolumeSeen, users: &[User], names: &BTreeMap<NodeId, String>) -> Option<String> {
    if volume.running || volume.superseded_by.is_some() {
        return None;
    }
    if let Some(to) = &volume.moved_to {
        return Some(format!("left behind when its data moved to {}", names.get(to.as_str()).unwrap_or(to)));
    }
    let needs = |(service, sources): &User| {
        let named = |source: &String| may_name(source, &volume.name);
        *service == volume.service || sources.as_ref().is_none_or(|sources| sources.iter().any(named))
    };
    let gone = !volume.service.is_empty() && !users.iter().any(needs);
    gone.then(|| format!("service {} no longer exists", volume.service))
}

impl Operation<Context> for request::VolumeRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let volume = self.volume.as_str();
        operation::confine::check_data(context, call, volume).await?;
        if let Some(problem) = still_mounted(context, call, &self.node, volume).await {
            return Err(problem);
        }
        context.audit(call, &format!("remove volume {volume} on {}", self.node)).await?;
        let node = operation::nodes::find(context, &self.node).await?;
        homes::check_mountable(context, call, (&node.id, node.name.as_str()), volume).await?;
        let expected = context.query(|core, _| expected_copies(core)).await?;
        if moved_from(context, &expected, &node.id, volume).await.map_err(|error| error.on(&node.name))?.is_some() {
            return Err(Problem::conflict(format!(
                "volume {volume} on {} is the copy that an unfinished move has delivered, and the move or a failover \
                 needs it; after a cancelled move, the next standby copy replaces it: shoal volume ls",
                node.name
            )));
        }
        let before = context.volumes.status(&node.id, volume, &node.id).await;
        context.volumes.remove(&node.id, volume).await.map_err(|error| {
            let problem = error.on(&node.name);
            if error.is_silence() {
                let advice = "if the request arrived, the removal goes on, which takes longer for many files";
                let cause = format!("{}: {}", node.name, error.reason());
                return Problem::unreachable(format!("{cause}; {advice}: check with `shoal volume ls`"));
            }
            // The engine's error lists the containers that use the volume.
            let advice = "if it is in use, remove those containers first; otherwise ask an operator";
            let otherwise = format!("failed to remove volume {volume} on {}; {advice}", node.name);
            Problem::naming(Problem::refused, Message::about_host(problem.detail, &otherwise))
        })?;
        let (records, _) = homes::removed(context, call, volume, &node.id).await?;
        if records == 0 && before.is_ok_and(|status| status.content == Content::Absent) {
            return Err(Problem::not_found(format!(
                "no such volume: {}:{volume}; `shoal volume ls` lists them",
                node.name
            )));
        }
        journal::note("volume", Subject::Volume(volume), &format!("removed from {} by {}", node.name, call.actor.who));
        Ok(Done { subject: format!("{}:{volume}", node.name), durability: None, count: None })
    }
}

/// Tells a member which service keeps `volume`. The engine's error has only the ids of containers.
async fn still_mounted(context: &Context, call: &Call, node: &str, volume: &str) -> Option<Problem> {
    if call.rights.is_operator() {
        return None;
    }
    let node = operation::nodes::find(context, node).await.ok()?.id;
    let listed = context.volumes.list(vec![node.clone()]).await.remove(&node)?.ok()?;
    let service = listed.into_iter().find(|seen| seen.name == volume && seen.containers > 0)?.service;
    call.rights.sees(&service).then(|| {
        Problem::refused(format!(
            "a container still mounts volume {volume}, which service {service} used last; remove that service, and \
             wait until its replicas are gone"
        ))
    })
}

/// Removes a volume of a host on which no node runs.
impl FleetOperation<Context> for request::VolumeRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let Self { node, volume } = self;
        let node = fleet.nodes(Some(&node)).await?.remove(0);
        let subject = format!("{}:{volume}", node.name);
        if !call.rights.is_operator() {
            let seen = fleet.blocking(Work::Search, |host| Ok(crate::usage::seen(host.engine())?)).await?;
            let owner = seen.into_iter().find(|it| it.name == volume).map(|it| it.owner);
            crate::volumes::check_owner(&volume, owner, &fleet.owner_id(&volume).unwrap_or_default())
                .map_err(|error| Problem::forbidden(error.to_string()))?;
        }
        fleet.audit(&call.actor, format!("remove volume {volume} on {}", node.name)).await?;
        fleet.blocking(Work::Action, move |host| host.engine().remove_volume(&volume).map_err(refusal)).await?;
        Ok(Done { subject, durability: None, count: None })
    }
}

fn refusal(error: engine::volume::Error) -> FleetError {
    let kind = match error {
        engine::volume::Error::NotFound { .. } => ErrorKind::NotFound,
        engine::volume::Error::InUse { .. } => ErrorKind::Conflict,
        _ => ErrorKind::Failed,
    };
    FleetError::new(kind, error)
}

impl Operation<Context> for request::VolumeCopies {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<CopyState>, Problem> {
        let node = operation::nodes::find(context, &self.node).await?;
        let copies = context.volumes.copies(&node.id).await;
        let copies = copies.map_err(|error| error.on(&node.name))?;
        Ok(copies.into_iter().map(|copy| shown_copy(&call.rights, copy)).collect())
    }
}

impl Operation<Context> for request::VolumeCopy {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<CopyState, Problem> {
        let Self { node, volume, id, to, name } = self;
        let action = format!("copy volume {volume} on {node} to {name} on {to} ({id})");
        // Counting measures all volumes, so a poll skips it. A refused copy must not be remembered.
        if let Some(project) = call.rights.project_of(&name).filter(|_| !call.rights.is_operator() && !to.is_empty())
            && !is_known_copy(&context.state.copies, &call.actor.who, &action)
        {
            let target = operation::nodes::find(context, &to).await?;
            super::volume_content::check_count(context, project, (&target.id, target.name.as_str()), &name).await?;
        }
        if is_new_copy(&context.state.copies, &call.actor.who, &action) {
            context.audit(call, &action).await?;
        }
        if !call.rights.is_operator() {
            for end in [&volume, &name] {
                check_users(context, &context.fleet.owner_id(end).unwrap_or_default(), end).await?;
            }
        }
        for (parameter, value) in [("id", &id), ("name", &name), ("to", &to)] {
            if value.is_empty() {
                return Err(Problem::bad_request(format!("{parameter}= is missing")));
            }
        }
        let from = operation::nodes::find(context, &node).await?;
        let to = operation::nodes::find(context, &to).await?;
        homes::check_mountable(context, call, (&from.id, from.name.as_str()), &volume).await?;
        homes::check_mountable(context, call, (&to.id, to.name.as_str()), &name).await?;
        // A developer of two projects may copy from one to the other.
        let ids = [&volume, &name].map(|end| context.fleet.owner_id(end).unwrap_or_default());
        let owners = (!call.rights.is_operator()).then(|| Box::new(ids));
        let party = super::transfer_slots::party(&context.fleet, &call.rights, &volume).name();
        let copy = Copy { id: format!("{id}/{}", call.actor.who), volume, to: to.id.clone(), new: name, party, owners };
        match context.volumes.copy(&from.id, copy).await.map_err(|error| error.on(&from.name)) {
            Ok(state) => Ok(shown_copy(&call.rights, state)),
            Err(problem) => Err(Problem { detail: shown(&call.rights, &problem.detail), ..problem }),
        }
    }
}

fn shown_copy(rights: &Rights, mut copy: CopyState) -> CopyState {
    copy.problem = copy.problem.map(|text| shown(rights, &text));
    copy
}

/// Hides the folders of hosts from the members of projects.
fn shown(rights: &Rights, text: &str) -> String {
    if rights.mesh.is_some() { text.to_owned() } else { crate::paths::without_folders(text) }
}

fn is_known_copy(copies: &Mutex<VecDeque<(String, String)>>, who: &str, action: &str) -> bool {
    copies.lock().expect("the lock is not poisoned").contains(&(who.to_owned(), action.to_owned()))
}

/// Remembers a copy, and returns false if the caller only polls its progress.
fn is_new_copy(copies: &Mutex<VecDeque<(String, String)>>, who: &str, action: &str) -> bool {
    let mut copies = copies.lock().expect("the lock is not poisoned");
    let copy = (who.to_owned(), action.to_owned());
    let is_new = !copies.contains(&copy);
    if is_new {
        copies.push_front(copy);
        copies.truncate(COPIES_MAX);
    }
    is_new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_sees_no_folder_in_the_error_of_a_copy() {
        let mut rights = Rights::of(access::Role::Operator);
        assert_eq!(shown(&rights, "list /srv/a"), "list /srv/a");
        rights.mesh = None;
        assert_eq!(shown(&rights, "list /srv/a"), "list .../a");
    }

    #[test]
    fn a_volume_copy_is_recorded_once() {
        let copies = Mutex::default();
        assert_eq!(["ann", "ann", "bob"].map(|who| is_new_copy(&copies, who, "copy")), [true, false, true]);
    }

    #[test]
    fn a_volume_is_needed_while_any_service_may_name_it() {
        let volume = |service: &str| VolumeSeen {
            name: "data-2".to_owned(),
            service: service.to_owned(),
            ..VolumeSeen::default()
        };
        let user = |name: &str, source: &str| (name.to_owned(), Some(vec![source.to_owned()]));
        let why = |volume: &VolumeSeen, users: &[User]| unneeded(volume, users, &BTreeMap::new());
        assert!(why(&volume("db"), &[]).unwrap().contains("service db no longer exists"));
        assert!(why(&volume("db"), &[user("other", "data")]).is_some());
        assert_eq!(why(&volume("db"), &[user("db", "else")]), None);
        assert_eq!(why(&volume("db"), &[user("other", "data-2")]), None);
        assert_eq!(why(&volume("db"), &[user("other", "data-{{.Task.Slot}}")]), None);
        assert_eq!(why(&volume("db"), &[("newer".to_owned(), None)]), None, "a row that is not understood may name it");
        assert_eq!(why(&volume(""), &[]), None, "a volume that no service used is kept");
        assert_eq!(why(&VolumeSeen { superseded_by: Some("n2".to_owned()), ..volume("db") }, &[]), None);
        let left = VolumeSeen { moved_to: Some("n2".to_owned()), ..volume("db") };
        assert!(why(&left, &[user("db", "data-2")]).unwrap().contains("moved to n2"));
        assert_eq!(why(&VolumeSeen { running: true, ..left }, &[]), None);
    }
}
