//! Operations that back up the whole mesh to a repository, and restore it from repositories.

mod images;
mod plan;
mod rehearsal;
mod replicas;
mod repositories;
mod restore;
mod snapshots;

use crate::Context;
use crate::backups::content::Content;
use crate::backups::delegate::{BackupWork, Found};
use crate::backups::schedule::StateOutcome;
use crate::backups::state::{Manifest, SavedNode, State};
use crate::backups::{Destination, OnEvent, Repository, quiet};
use backup::{Error, ErrorKind, Hook, Owner, SnapshotInfo};
use client::view::{BACKUP_LACKS_CONSISTENT_KEYS, Confidential, MeshReport, MeshStep};
use client::{Problem, request};
use container::MountKind;
use futures::StreamExt as _;
use members::operations::lock_group;
use operation::{Call, Operation};
use p2p::table::Table;
use replicas::Homes;
use scheduler::core::Cluster;
use scheduler::home::{global_volumes, name_on};
use service::{BackupTarget, Node, NodeId, NodeLiveness, Phase, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The prefix of the rows that name the recovery keys in the table of secrets.
const KEY_ROWS: &str = "name/backup:key:";

/// Number of replicas or volumes that are copied at once. A folder has one disk for all of them.
const COPIED_AT_ONCE: usize = 3;
/// Number of rows or volumes that a warning names.
const NAMED_MAX: usize = 10;
/// Number of rows that one request waits for, which keeps its message small.
const AWAITED_AT_ONCE: usize = 10_000;

/// The volumes of each member that answered.
type Volumes = BTreeMap<NodeId, BTreeMap<String, Found>>;

/// Collects the response, and sends each step to a caller who follows the progress.
struct Reporter<'a> {
    call: &'a Call,
    report: MeshReport,
}

impl Reporter<'_> {
    async fn step(&mut self, subject: String, result: &str, snapshot: Option<&SnapshotInfo>) -> Result<(), Problem> {
        let (snapshot, time_ms) = snapshot.map(|snapshot| (snapshot.id.clone(), snapshot.time_ms)).unzip();
        let step = MeshStep { subject, result: result.to_owned(), snapshot, time_ms };
        self.report.steps.push(step.clone());
        self.call.report(&MeshReport { steps: vec![step], ..MeshReport::default() }).await
    }
}

fn problem(error: Error) -> Problem {
    match error.kind {
        ErrorKind::WrongKey | ErrorKind::Invalid | ErrorKind::Denied => Problem::refused(error),
        ErrorKind::NoRepository | ErrorKind::NotFound => Problem::not_found(error),
        _ => Problem::failed(error),
    }
}

/// Returns the members and the workers.
fn all_nodes(cluster: &Cluster) -> Vec<Node> {
    cluster.nodes().filter(|node| !cluster.is_gone(&node.id)).cloned().collect()
}

/// Returns the members that are not workers.
fn members(cluster: &Cluster) -> Vec<Node> {
    all_nodes(cluster).into_iter().filter(|node| cluster.is_trusted(&node.id)).collect()
}

/// Returns a target with the caller's credentials, or else with those of a policy that names it.
async fn destination(
    context: &Context,
    target: &BackupTarget,
    credentials: Option<&Confidential>,
    key: Option<&Confidential>,
) -> Result<Destination, Problem> {
    let wanted = target.clone();
    let secret = context.query(move |core, _| {
        let policies = core.services().filter_map(|(row, _)| row.spec.backup.as_ref());
        policies.filter(|policy| policy.to.contains(&wanted)).find_map(|policy| policy.credentials.clone())
    });
    context.backups.destination_with(target, secret.await?.as_deref(), credentials, key).await.map_err(problem)
}

/// Asks the members for their volumes, and warns of those that do not answer.
async fn list_volumes(context: &Context, nodes: &[Node], warnings: &mut Vec<String>) -> Volumes {
    let ask = async |node: &Node| match node.liveness {
        NodeLiveness::Alive | NodeLiveness::Suspect => {
            context.backups.volumes_on(&node.id).await.map_err(|it| it.message)
        }
        NodeLiveness::Down | NodeLiveness::Left => Err("it is down".to_owned()),
    };
    let answers = futures::future::join_all(nodes.iter().map(ask)).await;
    let mut all = Volumes::new();
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(volumes) => drop(all.insert(node.id.clone(), volumes)),
            Err(cause) => warnings.push(format!("node {} is left out: {cause}", node.name())),
        }
    }
    all
}

/// Waits until the members that answered have the rows.
async fn await_rows(context: &Context, found: &Volumes, keys: &[p2p::table::Key]) -> Result<(), Problem> {
    for keys in keys.chunks(AWAITED_AT_ONCE) {
        let answers = futures::future::join_all(found.keys().map(|node| context.backups.await_rows(node, keys))).await;
        for (node, answer) in found.keys().cloned().zip(answers) {
            if let Err(error) = answer {
                let name = context.query(move |core, _| core.name_of(&node)).await?;
                return Err(Problem::unreachable(format!(
                    "failed to replicate to {name}: {error}; repeat the command"
                )));
            }
        }
    }
    Ok(())
}

/// The state of the mesh, before its images are read.
struct Gathered {
    state: State,
    content: Content,
    /// The rows that no backup holds.
    left_out: Vec<String>,
}

fn saved_node(node: &Node) -> SavedNode {
    SavedNode {
        id: node.id.clone(),
        name: node.name().to_owned(),
        site: node.facts.site.clone(),
        os: node.facts.os.clone(),
        arch: node.facts.arch.clone(),
        // The labels that a worker claims must not return as those of an operator.
        labels: if node.is_worker {
            node.policy.labels.clone()
        } else {
            cluster::policy::merged_labels(&node.facts, &node.policy)
        },
    }
}

impl Context {
    async fn gather_state(&self) -> Result<Gathered, Problem> {
        // The key is a row of the state.
        self.backups.keys().await.map_err(problem)?;
        let document = lock_group::add_to_backup(&self.members, self.mesh.backup().await?).await?;
        let read = host::spawn_blocking(move || {
            let fields: serde_json::Value = serde_json::from_slice(&document).unwrap_or_default();
            let reason = fields[BACKUP_LACKS_CONSISTENT_KEYS].as_str().map(str::to_owned);
            drop(fields);
            (reason, p2p::backup::read(&document), document)
        });
        let (reason, tables, document) = read.await.map_err(|_| Problem::ending())?;
        let tables = tables?;
        let nodes = self.query(|core, _| all_nodes(core)).await?;
        let saved = |is_worker: bool| nodes.iter().filter(|node| node.is_worker == is_worker).map(saved_node).collect();
        let mut manifest = Manifest::new(saved(false), saved(true));
        manifest.gaps.extend(reason.map(|reason| format!("the consistent keys: {reason}")));
        let mut content = Content::default();
        images::add(self, &nodes, &mut manifest, &mut content).await?;
        repositories::add(self, &tables.rows, &mut manifest, &mut content).await?;
        let state = self.backups.state(document, manifest).await.map_err(problem)?;
        Ok(Gathered { state, content, left_out: tables.left_out })
    }

    /// Stores the state of the mesh in a repository, unless it is unchanged, and plans its restore.
    pub(crate) async fn back_up_state(
        &self,
        repository: &Repository,
        on_event: &OnEvent,
    ) -> Result<StateOutcome, Error> {
        let gathered = self.gather_state().await.map_err(|problem| Error::new(ErrorKind::Other, problem.detail))?;
        let stored = self.backups.save_state(repository, &gathered.state, &gathered.content, on_event).await?;
        let rehearsal = self.rehearse_restore(std::slice::from_ref(repository), None).await;
        let failures = rehearsal.map(|rehearsal| rehearsal.map(|it| it.failures).unwrap_or_default());
        Ok(StateOutcome { is_new: stored.is_new, failures })
    }
}

/// The volumes of one replica on one node.
struct Work {
    node: NodeId,
    node_name: String,
    task: String,
    work: BackupWork,
}

/// Lists the backups to make. Adds all data that they leave out to `report`.
fn works(cluster: &Cluster, found: &Volumes, report: &mut MeshReport) -> Vec<Work> {
    let lasting = cluster.services().filter(|(row, _)| !row.spec.is_one_off());
    let services: Vec<_> = lasting.map(|(row, service)| (row.clone(), service.clone())).collect();
    let homes: Homes = cluster.homes().map(|row| ((row.volume.clone(), row.slot), row.clone())).collect();
    let nodes: BTreeMap<&NodeId, &Node> = cluster.nodes().map(|node| (&node.id, node)).collect();
    let name = |volume: &str, id: &NodeId| nodes.get(id).map_or_else(|| volume.to_owned(), |it| name_on(volume, it));
    let mut wanted: BTreeMap<(usize, Option<u32>, &NodeId), Vec<String>> = BTreeMap::new();
    let has = |node: &NodeId, volume: &str| found.get(node).is_some_and(|volumes| volumes.contains_key(volume));
    let mut fail = |node: &NodeId, volume: &str, task: &str| {
        let cause = match found.contains_key(node) {
            true => "the volume is missing",
            false if cluster.is_trusted(node) => "its node does not answer",
            false => "its node is a worker; move the replica to a member",
        };
        report.failures.push(format!("failed to back up {}:{volume} of {task}: {cause}", cluster.name_of(node)));
    };
    for replica in replicas::all(&services, &homes) {
        let task = format!("{}.{}", services[replica.service].0.spec.name, u64::from(replica.slot) + 1);
        for volume in replica.volumes.iter().filter(|volume| !volume.starts_with('/')) {
            let Some(node) = cluster.home(volume, replica.slot).and_then(|row| row.home()) else { continue };
            let volume = name(volume, node);
            if has(node, &volume) {
                wanted.entry((replica.service, Some(replica.slot), node)).or_default().push(volume);
            } else {
                fail(node, &volume, &task);
            }
        }
    }
    for (at, (row, _)) in services.iter().enumerate() {
        for volume in global_volumes(&row.spec, &row.id) {
            for node in nodes.keys().copied().filter(|node| !cluster.is_gone(node)) {
                let volume = name(&volume, node);
                if has(node, &volume) {
                    wanted.entry((at, None, node)).or_default().push(volume);
                } else if !found.contains_key(node) && cluster.instances_of(&row.id).any(|it| it.node == *node) {
                    fail(node, &volume, &row.spec.name);
                }
            }
        }
        let folders =
            row.spec.template.container.mounts.iter().filter(|it| it.kind == MountKind::Bind && !it.read_only);
        report
            .warnings
            .extend(folders.map(|it| format!("the host folder {} of {} is not backed up", it.source, row.spec.name)));
    }
    let covered = wanted.iter().flat_map(|((_, _, node), volumes)| volumes.iter().map(move |volume| (*node, volume)));
    report.warnings.extend(left_out(found, &covered.collect(), |node| cluster.name_of(node)));
    // Replicas of a service that share all their volumes need one snapshot.
    let mut seen = BTreeSet::new();
    wanted.retain(|(at, _, node), volumes| seen.insert((*at, *node, volumes.clone())));
    wanted.into_iter().map(|((at, slot, node), volumes)| work(cluster, &services[at].0, slot, node, volumes)).collect()
}

/// Returns a warning about the volumes that have data and are not `covered`.
fn left_out(
    found: &Volumes,
    covered: &BTreeSet<(&NodeId, &String)>,
    name_of: impl Fn(&NodeId) -> String,
) -> Option<String> {
    let all = found.iter().flat_map(|(node, volumes)| volumes.iter().map(move |(volume, found)| (node, volume, found)));
    let others = all.filter(|(node, volume, found)| **found != Found::Empty && !covered.contains(&(*node, *volume)));
    let others: Vec<_> = others.map(|(node, volume, _)| format!("{}:{volume}", name_of(node))).collect();
    (!others.is_empty()).then(|| {
        format!(
            "not backed up, because they are anonymous, network volumes or of no replica: {}; for a local one, run \
             `shoal backup create NODE:VOLUME --to TARGET`",
            some_of(&others)
        )
    })
}

/// Joins the first names, and counts the others.
fn some_of(names: &[String]) -> String {
    let (named, others) = names.split_at(names.len().min(NAMED_MAX));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    named.join(", ") + &more
}

fn work(cluster: &Cluster, row: &ServiceRow, slot: Option<u32>, node: &NodeId, volumes: Vec<String>) -> Work {
    let mut running = cluster.instances_of(&row.id).filter(|it| it.node == *node && it.phase == Phase::Running);
    let container = running.find(|it| it.slot.volume_number() == slot).and_then(|it| it.container.clone());
    let service = row.spec.name.clone();
    let policy = row.spec.backup.as_ref();
    let task = slot.map_or_else(|| service.clone(), |slot| format!("{service}.{}", u64::from(slot) + 1));
    let before = policy.and_then(|it| Hook::of_policy(&it.before, container.as_deref()));
    let after = policy.and_then(|it| Hook::of_policy(&it.after, container.as_deref()));
    let work = BackupWork { volumes, owner: Owner { service, slot, is_manual: true, project_id: None }, before, after };
    Work { node: node.clone(), node_name: cluster.name_of(node), task, work }
}

async fn back_up_volumes(context: &Context, to: &Destination, out: &mut Reporter<'_>) -> Result<(), Problem> {
    let nodes = context.query(|core, _| members(core)).await?;
    let mut report = MeshReport::default();
    let found = list_volumes(context, &nodes, &mut report.warnings).await;
    // A node without the recovery key would create a second one.
    let keys = context.mesh.rows_with(Table::SECRET, KEY_ROWS, true).await?;
    await_rows(context, &found, &keys.into_iter().map(|row| row.key).collect::<Vec<_>>()).await?;
    let (works, report) = context.query(move |core, _| (works(core, &found, &mut report), report)).await?;
    out.report.warnings.extend(report.warnings);
    out.report.failures.extend(report.failures);
    let run = |Work { node, node_name, task, work }| async move {
        let subject = format!("{node_name}:{} of {task}", work.volumes.join(","));
        (subject, context.backups.back_up_on(&node, to, work).await)
    };
    let mut results = futures::stream::iter(works).map(run).buffer_unordered(COPIED_AT_ONCE);
    while let Some((subject, result)) = out.call.while_connected(results.next()).await? {
        match result {
            Ok(stored) => {
                out.report.warnings.extend(stored.warnings.iter().map(|warning| format!("{subject}: {warning}")));
                out.step(format!("volume {subject}"), "backed up", Some(&stored.snapshot)).await?;
            }
            Err(error) => out.report.failures.push(format!("failed to back up {subject}: {error}")),
        }
    }
    Ok(())
}

async fn back_up_states(context: &Context, to: &Destination, out: &mut Reporter<'_>) -> Result<(), Problem> {
    let Gathered { state, content, left_out } = context.gather_state().await?;
    let on_event = quiet();
    let mut is_saved = false;
    let mut gaps = BTreeSet::new();
    let mut errors = Vec::new();
    for repository in context.backups.state_repositories(to).await.map_err(problem)? {
        let saving = context.backups.save_state(&repository, &state, &content, &on_event);
        let saved = out.call.while_connected(saving).await?;
        match saved {
            Ok(stored) => {
                let result = if stored.is_new { "backed up" } else { "unchanged" };
                out.step(format!("state in {}", repository.name), result, Some(&stored.snapshot)).await?;
                if stored.gaps.is_empty() {
                    context.backups.count_state(&repository).await;
                }
                gaps.extend(stored.gaps);
                is_saved = true;
            }
            Err(error) => errors.push(format!("failed to back up the state to {}: {error}", repository.name)),
        }
    }
    if !is_saved {
        errors.extend(errors.is_empty().then(|| "no node can store the backup; see `shoal mesh doctor`".to_owned()));
        return Err(Problem::failed(errors.join("; ")));
    }
    out.report.failures.extend(errors);
    out.report.failures.extend(gaps.iter().map(|gap| format!("the backup lacks {gap}")));
    for part in &content.parts {
        let is_whole = !gaps.iter().any(|gap: &String| gap.contains(&format!("{}: ", part.name)));
        out.step(part.name.clone(), if is_whole { "included" } else { "incomplete" }, None).await?;
    }
    for image in &state.manifest.outside {
        out.step(format!("image {image}"), "left to its registry", None).await?;
    }
    for text in &left_out {
        out.step("left out".to_owned(), text, None).await?;
    }
    Ok(())
}

impl Operation<Context> for request::MeshBackup {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<MeshReport, Problem> {
        let target: BackupTarget = self.body.to.parse().map_err(Problem::bad_request)?;
        context.audit(call, &format!("back up the mesh to {target}")).await?;
        let to = destination(context, &target, self.body.credentials.as_ref(), None).await?;
        let mut out = Reporter { call, report: MeshReport::default() };
        if target == BackupTarget::Mesh {
            // The state follows the volumes to their stores.
            context.backups.keys().await.map_err(problem)?;
            back_up_volumes(context, &to, &mut out).await?;
            back_up_states(context, &to, &mut out).await?;
        } else {
            // A bad target then fails before any hook has run.
            back_up_states(context, &to, &mut out).await?;
            back_up_volumes(context, &to, &mut out).await?;
        }
        if context.backups.has_unseen_key().await {
            let warning = "a restore needs the recovery key; keep it on another machine: shoal backup key";
            out.report.warnings.push(warning.to_owned());
        }
        Ok(out.report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_volume_with_data_that_is_left_out_is_named() {
        let node = NodeId::new("n1");
        let [data, notes, empty] = ["data", "notes", "empty"].map(str::to_owned);
        let volumes = [(data.clone(), Found::Data), (notes.clone(), Found::Data), (empty, Found::Empty)];
        let found: Volumes = [(node.clone(), volumes.into())].into();
        let warning = left_out(&found, &[(&node, &data)].into(), NodeId::to_string).unwrap();
        assert!(warning.contains(": n1:notes;"), "{warning}");
        assert_eq!(left_out(&found, &[(&node, &data), (&node, &notes)].into(), NodeId::to_string), None);
    }
}
