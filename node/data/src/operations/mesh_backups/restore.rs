//! Restores a mesh from repositories.
//!
//! Every step skips the work that is done, so a repeated request continues an interrupted one.
//! Before any data moves, each volume gets a home on its former node, which makes its replica wait.
//! The home changes once the volume is complete. The services are written last.

use super::plan::{self, Facts, Plan, Step};
use super::{
    COPIED_AT_ONCE, Reporter, all_nodes, await_rows, destination, images, list_volumes, problem, repositories,
    snapshots, some_of,
};
use crate::Context;
use crate::backups::Repository;
use crate::backups::delegate::{Found, RestoreWork};
use crate::backups::state::{Extent, SavedNode};
use crate::operations::backup::{Robots, Saved, SecretVersions, Selection, complete_registry, select_rows, write_rows};
use backup::{ErrorKind, Filter, SnapshotInfo};
use base::tables::shared::{SERVICES, VOLUME_HOMES};
use client::view::{MeshReport, MeshRestoreAsk, NodePatch};
use client::{Problem, request};
use futures::StreamExt as _;
use operation::{Call, Operation, losses};
use p2p::table::schema::InBackup;
use p2p::table::{Key, Row, Table};
use scheduler::core::Core;
use scheduler::home;
use service::{BackupTarget, LossRow, Ms, Node, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of targets of a request.
const TARGETS_MAX: usize = 64;

/// Lists the snapshots, oldest first. Fails unless every folder and bucket can be read.
async fn list(
    context: &Context,
    ask: &MeshRestoreAsk,
    out: &mut Reporter<'_>,
) -> Result<Vec<(Repository, SnapshotInfo)>, Problem> {
    let mut all = Vec::new();
    let mut corrupt = Vec::new();
    for target in &ask.from {
        let target: BackupTarget = target.parse().map_err(Problem::bad_request)?;
        let from = destination(context, &target, ask.credentials.as_ref(), ask.key.as_ref()).await?;
        let listing = context.backups.snapshots(&[from], &Filter::default()).await.map_err(problem)?;
        let errors: Vec<_> =
            listing.silent.iter().map(|(place, cause)| format!("failed to read {place}: {cause}")).collect();
        if listing.snapshots.is_empty() {
            return Err(match errors.is_empty() {
                true => Problem::not_found(format!(
                    "{target} holds no backups; a folder must be on {}",
                    context.backups.name
                )),
                false => Problem::refused(errors.join("; ")),
            });
        }
        out.report.warnings.extend(errors);
        corrupt.extend(listing.corrupt);
        all.extend(listing.snapshots);
    }
    all.sort_by_key(|(_, snapshot)| snapshot.time_ms);
    let state = all.iter().rfind(|(_, snapshot)| snapshot.mesh);
    if let Some((_, state)) = state.filter(|_| !corrupt.is_empty() && ask.snapshot.is_none()) {
        let command = snapshots::command(ask, state, "");
        let cause = some_of(&corrupt);
        return Err(Problem::refused(format!("{cause}; it may be the newest, so confirm the others: {command}")));
    }
    out.report.warnings.extend(corrupt);
    snapshots::prefer(&mut all, ask)?;
    Ok(all)
}

/// Gives the nodes the labels of their namesakes. Returns the changes by node name.
fn relabel(
    nodes: &mut [Node],
    saved: &[SavedNode],
    replace: bool,
    warnings: &mut Vec<String>,
) -> Vec<(String, NodePatch)> {
    let mut patches = Vec::new();
    for saved in saved {
        let Some(node) = nodes.iter_mut().find(|node| node.name() == saved.name) else {
            let labels: Vec<_> = saved.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            let warning = || format!("no node is called {}, so none gets its labels {}", saved.name, labels.join(", "));
            warnings.extend((!labels.is_empty()).then(warning));
            continue;
        };
        if node.facts.site != saved.site {
            let SavedNode { name, site, .. } = saved;
            warnings.push(format!(
                "node {name} was in site {site}; to change that, start it with `shoal mesh up --site {site}`"
            ));
        }
        let mut label_add = saved.labels.clone();
        label_add.retain(|key, value| node.label(key).is_none_or(|own| replace && own != value));
        node.policy.labels.extend(label_add.clone());
        if !label_add.is_empty() {
            patches.push((saved.name.clone(), NodePatch { label_add, ..NodePatch::default() }));
        }
    }
    patches
}

fn by_key(homes: impl Iterator<Item = VolumeHome>) -> super::Homes {
    homes.map(|row| ((row.volume.clone(), row.slot), row)).collect()
}

/// Adds the services of a backup and the homes of their volumes to `facts`.
pub(super) fn read_services(facts: &mut Facts, rows: &[Row]) -> Result<(), Problem> {
    for row in rows.iter().filter(|row| row.key.table == Table::SERVICE) {
        let service = SERVICES.parse(row).ok().and_then(|row| Some((row.accept().ok()?, row)));
        let (service, row) = service.ok_or_else(|| {
            Problem::refused(format!(
                "this version of shoal cannot read service {} of the backup; upgrade it",
                row.key.id
            ))
        })?;
        facts.services.extend((!row.spec.is_one_off()).then_some((row, service)));
    }
    facts.saved_homes = by_key(rows.iter().filter_map(|row| VOLUME_HOMES.parse(row).ok()));
    Ok(())
}

fn home_key(row: &VolumeHome) -> Key {
    VOLUME_HOMES.key(&VolumeHome::key(&row.volume, row.slot))
}

/// Writes the row of a home if the present row is `before`.
async fn put_home(context: &Context, call: &Call, before: Option<VolumeHome>, row: &VolumeHome) -> Result<(), Problem> {
    let id = VolumeHome::key(&row.volume, row.slot);
    let unchanged = VOLUME_HOMES.when_readable(&id, move |home| home == before);
    context.write(call, VOLUME_HOMES.put(&id, row).only_if(unchanged)).await.map(drop)
}

struct Restore<'a> {
    context: &'a Arc<Context>,
    out: Reporter<'a>,
    ask: &'a MeshRestoreAsk,
    dry_run: bool,
    facts: Facts,
    /// The repository of each of [`Facts::snapshots`].
    repositories: Vec<Repository>,
}

impl Restore<'_> {
    fn result(&self) -> &'static str {
        if self.dry_run { "would be restored" } else { "restored" }
    }

    /// Restores the volumes, and returns the services that must not start.
    async fn volumes(&mut self, steps: Vec<Step>) -> Result<BTreeSet<String>, Problem> {
        let result = self.result();
        let call = self.out.call;
        let ask = self.ask;
        let Self { context, out, dry_run, facts, repositories, .. } = self;
        let context = &**context;
        let dry_run = *dry_run;
        let facts = &*facts;
        let repositories = &*repositories;
        let run = |step: Step| async move {
            let repository = &repositories[step.source.0];
            let user = step.unguarded.iter().find(|name| facts.running.contains(&((*name).clone(), step.node.clone())));
            let exists = facts.found.get(&step.node).is_some_and(|all| all.contains_key(&step.name));
            let result = match user.filter(|_| facts.replace || exists) {
                Some(name) => {
                    // Only the volume of a global service has no home, and that cannot be scaled.
                    let stop = if step.homes.is_empty() { format!("rm {name}") } else { format!("scale {name}=0") };
                    Err(Problem::conflict(format!(
                        "service {name} uses it; stop that with `shoal service {stop}`, and repeat the command once \
                         its containers are gone"
                    )))
                }
                None if dry_run => Ok(None),
                None => volume(context, call, ask, facts, repository, &step).await,
            };
            (result, step)
        };
        let mut results = futures::stream::iter(steps).map(run).buffer_unordered(COPIED_AT_ONCE);
        let mut failed = BTreeSet::new();
        while let Some((previous, step)) = call.while_connected(results.next()).await? {
            let Step { node, node_name, name, source: (at, _), unguarded, is_done, .. } = step;
            let subject = format!("volume {node_name}:{name}");
            match previous {
                Ok(previous) => {
                    let note =
                        |previous| format!("the former data of {subject} is now in volume {node_name}:{previous}");
                    out.report.warnings.extend(previous.map(note));
                    if !dry_run && !is_done {
                        let snapshot_ms = Some(facts.snapshots[at].time_ms);
                        out.report.warnings.extend(context.backups.record_restore(&node, &name, snapshot_ms).await);
                    }
                    out.step(subject, result, Some(&facts.snapshots[at])).await?;
                }
                Err(problem) => {
                    let effect = match unguarded.first() {
                        Some(name) => format!("the definition of {name} is not restored either"),
                        None => "its replica waits".to_owned(),
                    };
                    out.report.failures.push(format!("{subject} is not restored, so {effect}: {}", problem.detail));
                    failed.extend(unguarded);
                }
            }
        }
        Ok(failed)
    }

    /// Returns the rows to write. Without `replace`, those are the ones that the mesh lacks.
    async fn select(&mut self, rows: &[Row], withheld: &BTreeSet<String>) -> Result<BTreeSet<Key>, Problem> {
        let mut selected = BTreeSet::new();
        let mut differing = Vec::new();
        let placed: BTreeSet<Key> = self.facts.saved_homes.values().map(home_key).collect();
        let spec = |row: &Row| {
            let mut spec = SERVICES.parse(row).ok()?.spec;
            // The number of a job's run only rises, even in a restore.
            if spec.runs_once() {
                spec.template.force = 0;
            }
            Some(spec)
        };
        for row @ Row { key, body, .. } in rows {
            let is_withheld = key.table == Table::SERVICE && withheld.contains(&key.id);
            let is_translated = key.table.in_backup() == InBackup::Translated && !placed.contains(key);
            // Accounts have rules of their own.
            if is_withheld || is_translated || key.table == Table::ACCOUNT {
                continue;
            }
            match self.context.mesh.get(key.clone()).await? {
                Some(held) if held.body == *body || key.table == Table::VOLUME_HOME => {}
                Some(held) if !self.facts.replace && key.table == Table::SERVICE && spec(&held) == spec(row) => {}
                // The scheduler changes these rows by itself.
                Some(_) if !self.facts.replace && [Table::SCALE, Table::ROLLOUT, Table::STACK].contains(&key.table) => {
                }
                // The restore has just stored the recovery key anew.
                Some(_) if key.table == Table::SECRET && key.id.starts_with(super::KEY_ROWS) => {}
                Some(_) if !self.facts.replace => differing.push(key.to_string()),
                _ => drop(selected.insert(key.clone())),
            }
        }
        if !differing.is_empty() {
            let count = differing.len();
            let named = some_of(&differing);
            let warning =
                format!("entries that differ from the backup are kept ({count}); --replace resets them: {named}");
            self.out.report.warnings.push(warning);
        }
        Ok(selected)
    }

    /// Writes the rows: first those that services need, and then the services.
    async fn definitions(&mut self, saved: Saved, withheld: &BTreeSet<String>) -> Result<(), Problem> {
        let context = self.context;
        let in_registry = ::images::registry::saved::manifests(&saved.tables.rows).into_keys().collect();
        let wanted = self.select(&saved.tables.rows, withheld).await?;
        let Selection { rows, secrets, warnings } =
            select_rows(context, saved.tables, wanted, Robots::Restored, self.facts.replace).await?;
        self.out.report.warnings.extend(warnings);
        let services = rows.iter().filter(|row| row.key.table == Table::SERVICE).count();
        let subject = format!("services ({services}) and other entries ({})", rows.len() - services);
        if !self.dry_run {
            // The restored results of a job that exists replace its present ones. A failure must
            // not separate them from the job's update.
            let query = |core: &Core, _| BTreeSet::from_iter(core.services().map(|(row, _)| row.spec.name.clone()));
            let existing = context.query(query).await?;
            let (late, early): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|Row { key, .. }| {
                key.table.in_backup() == InBackup::RestoredLast
                    || (key.table == Table::ROLLOUT && existing.contains(&key.id))
            });
            let first = early.iter().filter(|row| row.key.table.in_backup() == InBackup::RestoredFirst);
            let first: Vec<Key> = first.map(|row| row.key.clone()).collect();
            self.write(early, saved.consistent_keys, &secrets).await?;
            self.out.report.failures.extend(complete_registry(context, in_registry).await);
            // A node that saw a service before the home of its volume would start it on a new one,
            // and would repeat a job whose results it lacks.
            let homes = VOLUME_HOMES.entries_below(&context.mesh, "").await?;
            let mut needed: Vec<Key> = homes.into_iter().map(|(id, _)| VOLUME_HOMES.key(&id)).collect();
            for key in first {
                needed.extend(context.mesh.get(key).await?.map(|row| row.key));
            }
            await_rows(context, &self.facts.found, &needed).await?;
            self.write(late, Vec::new(), &secrets).await?;
        }
        self.out.step(subject, self.result(), None).await
    }

    async fn write(
        &mut self,
        rows: Vec<Row>,
        consistent_keys: Vec<locks::Command>,
        secrets: &SecretVersions,
    ) -> Result<(), Problem> {
        let restored = write_rows(self.context, self.out.call, rows, consistent_keys, secrets, false).await?;
        self.out.report.warnings.extend(restored.warnings);
        self.out.report.failures.extend(restored.failures);
        Ok(())
    }

    /// Reads the saved services and homes, and the present homes and volumes. Returns the workers.
    async fn learn(&mut self, rows: &[Row]) -> Result<Vec<Node>, Problem> {
        let Self { context, out, facts, .. } = self;
        read_services(facts, rows)?;
        // A service that exists keeps its definition, so its volumes go where that lets it run.
        for (saved, service) in facts.services.iter_mut().filter(|_| !facts.replace) {
            let name = saved.spec.name.clone();
            let Some(kept) = context.query(move |core, _| Some(core.service(&name)?.0.spec.clone())).await? else {
                continue;
            };
            saved.spec.placement = kept.placement;
            *service = saved.accept().map_err(Problem::refused)?;
        }
        facts.homes = by_key(VOLUME_HOMES.values(&context.mesh).await?.into_iter());
        let query = |core: &Core, _| {
            let standby = |row: &VolumeHome| Some(((row.volume.clone(), row.slot), core.remaining_copy(row)?));
            let running = core.instances().filter(|row| !row.phase.ended());
            let running = running.map(|row| (row.service.clone(), row.node.clone())).collect();
            (all_nodes(core), core.homes().filter_map(standby).collect(), running)
        };
        let nodes;
        (nodes, facts.standbys, facts.running) = context.query(query).await?;
        let (workers, members): (Vec<Node>, Vec<Node>) = nodes.into_iter().partition(|node| node.is_worker);
        facts.nodes = members;
        facts.found = list_volumes(context, &facts.nodes, &mut out.report.warnings).await;
        for node in facts.nodes.iter().filter(|node| facts.found.contains_key(&node.id)) {
            match context.backups.free_bytes_on(&node.id).await {
                Ok(bytes) => drop(facts.free_bytes.insert(node.id.clone(), bytes)),
                Err(error) => {
                    out.report.warnings.push(format!("the free space of {} is unknown: {error}", node.name()))
                }
            }
        }
        Ok(workers)
    }

    /// Restores the labels, and makes the replicas wait for their volumes.
    async fn prepare(&mut self, patches: Vec<(String, NodePatch)>, waits: &[VolumeHome]) -> Result<(), Problem> {
        for (node, body) in patches {
            let subject = format!("labels of node {node}");
            if !self.dry_run {
                request::NodePatch { node, body }.run(&self.context.members, self.out.call).await?;
            }
            self.out.step(subject, self.result(), None).await?;
        }
        for row in waits.iter().filter(|_| !self.dry_run) {
            put_home(self.context, self.out.call, None, row).await?;
        }
        Ok(())
    }
}

/// Describes the writes since `snapshot`. The volume `previous` has the data that the step has
/// replaced.
fn loss(step: &Step, snapshot: &SnapshotInfo, previous: Option<&str>, now: Ms) -> LossRow {
    if let Some(previous) = previous {
        return losses::of_replacement(&step.node, &step.name, previous, snapshot.time_ms, now);
    }
    let cause = format!("a restore of the mesh has taken the volume from snapshot {}", snapshot.short_id());
    let loss = LossRow::new(&step.name, &format!("{} {}", step.node, snapshot.id), cause, now.max(snapshot.time_ms));
    LossRow { from_ms: Some(snapshot.time_ms), ..loss }
}

/// Restores one volume and gives it to its replicas. Returns the volume with the replaced data.
async fn volume(
    context: &Context,
    call: &Call,
    ask: &MeshRestoreAsk,
    facts: &Facts,
    repository: &Repository,
    step: &Step,
) -> Result<Option<String>, Problem> {
    let snapshot = &facts.snapshots[step.source.0];
    let volume = step.source.1.clone();
    let labels: BTreeMap<_, _> = snapshot.volumes.get(&volume).map(|info| info.labels.clone()).unwrap_or_default();
    let work =
        RestoreWork { snapshot: snapshot.id.clone(), volume, name: step.name.clone(), labels, replace: facts.replace };
    let mut previous = None;
    if !step.is_done {
        let advise = |error| snapshots::advise(error, &facts.snapshots, (step.source.0, Some(&step.source.1)), ask);
        previous = context.backups.restore_on(&step.node, repository, work).await.map_err(advise)?;
        if let Some(row) = step.homes.iter().find(|row| row.node == step.node) {
            storage::operations::homes::count_as_current(&context.storage, row.clone()).await?;
        }
    }
    let was_empty = facts.found.get(&step.node).and_then(|all| all.get(&step.name)) == Some(&Found::Empty);
    let loss = loss(step, snapshot, previous.as_deref().filter(|_| !was_empty), context.clock.unix_ms());
    losses::record(context, &loss).await?;
    for before in step.homes.iter().filter(|row| row.node != step.node) {
        let mut row = home::adopt(before, &step.node, context.clock.unix_ms());
        row.left.retain(|id| facts.nodes.iter().any(|node| node.id == *id));
        put_home(context, call, Some(before.clone()), &row).await?;
    }
    Ok(previous)
}

impl Operation<Context> for request::MeshRestore {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<MeshReport, Problem> {
        let Self { dry_run, progress: _, body: ask } = self;
        if ask.from.is_empty() || ask.from.len() > TARGETS_MAX {
            return Err(Problem::bad_request(format!("name between 1 and {TARGETS_MAX} repositories")));
        }
        let _only = call.while_connected(context.state.mesh_restore.lock()).await?;
        let mut out = Reporter { call, report: MeshReport::default() };
        let (sources, snapshots): (Vec<_>, Vec<_>) = list(context, &ask, &mut out).await?.into_iter().unzip();
        let Some(at) = snapshots.iter().rposition(|snapshot| snapshot.mesh) else {
            let hint = "`shoal backup restore` restores single volumes";
            return Err(Problem::not_found(format!("found no snapshot of the state of a mesh; {hint}")));
        };
        let extent = if dry_run { Extent::Documents } else { Extent::WithImages };
        let id = &snapshots[at].id;
        let mut loaded = call.while_connected(context.backups.load_state(&sources[at], id, extent)).await?;
        if dry_run && loaded.as_ref().is_err_and(|error| error.kind == ErrorKind::Damaged) {
            // Only reading the images tells whether the damage ends there.
            loaded = call.while_connected(context.backups.load_state(&sources[at], id, Extent::WithImages)).await?;
        }
        let (state, staging) = loaded.map_err(|error| snapshots::advise(error, &snapshots, (at, None), &ask))?;
        let key = ask.key.as_ref().map(|key| backup::Key::new(&key.0));
        let keys = context.backups.unlock_state(&state, key.as_ref()).await.map_err(problem)?;
        let saved = Saved::read(state.document).await?;
        out.step(format!("state in {}", sources[at].name), "read", Some(&snapshots[at])).await?;
        let mut manifest = state.manifest;
        if dry_run {
            // A real restore asks the members, which may still have that content.
            let gaps = repositories::without_content(&manifest, &saved.tables.rows);
            manifest.gaps.extend(gaps);
        }
        out.report.failures.extend(manifest.gaps.iter().map(|gap| format!("the backup lacks {gap}")));
        let facts = Facts { snapshots, saved_nodes: manifest.nodes.clone(), replace: ask.replace, ..Facts::default() };
        let mut restore = Restore { context, out, ask: &ask, dry_run, facts, repositories: sources };
        let mut workers = restore.learn(&saved.tables.rows).await?;
        let Restore { facts, out, .. } = &mut restore;
        let mut patches = relabel(&mut facts.nodes, &facts.saved_nodes, ask.replace, &mut out.report.warnings);
        patches.extend(relabel(&mut workers, &manifest.workers, ask.replace, &mut out.report.warnings));
        let nodes: Vec<Node> = facts.nodes.iter().cloned().chain(workers).collect();
        out.report.warnings.extend(images::warnings(context, &manifest, &nodes).await);
        let Plan { steps, waits, kept, mut withheld, warnings, failures } = plan::plan(facts);
        let used: BTreeSet<usize> = steps.iter().map(|step| step.source.0).chain([at]).collect();
        snapshots::check_dates(&facts.snapshots, &used, &ask, context.clock.unix_ms())?;
        out.report.warnings.extend(warnings);
        out.report.failures.extend(failures.into_iter().map(|failure| failure.text));
        if !dry_run {
            let replacing = if ask.replace { ", replacing its data," } else { "" };
            context.audit(call, &format!("restore the mesh{replacing} from {}", ask.from.join(", "))).await?;
            context.secrets().add_keys(keys).await?;
        }
        restore.prepare(patches, &waits).await?;
        let layout = (!dry_run).then(|| staging.images()).transpose().map_err(Problem::failed)?.map(Arc::new);
        images::restore(context, &manifest, layout.as_ref(), ask.replace, &mut restore.out).await?;
        let rows = &saved.tables.rows;
        let _protected = repositories::restore(context, &manifest, rows, layout.as_ref(), &mut restore.out).await?;
        drop(staging);
        for place in kept {
            restore.out.step(format!("volume {place}"), "exists", None).await?;
        }
        withheld.extend(restore.volumes(steps).await?);
        restore.definitions(saved, &withheld).await?;
        if let Some(key) = key.filter(|_| !dry_run) {
            context.backups.install_key(&key, &call.actor).await.map_err(problem)?;
        }
        // A backup may be due at once, and must not store a part of the mesh as its newest state.
        if !dry_run && restore.out.report.failures.is_empty() {
            context.backups.count_earlier(&restore.repositories, &restore.facts.snapshots).await;
        }
        Ok(restore.out.report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backups::state::Manifest;
    use service::NodeId;

    #[test]
    fn a_worker_gets_back_the_labels_of_operators_but_not_those_that_it_claimed() {
        let worker = || {
            let mut node = Node { is_worker: true, ..Node::default() };
            node.facts.name = "w1".to_owned();
            node
        };
        let labels = |key: &str| BTreeMap::from([(key.to_owned(), "yes".to_owned())]);
        let mut old = worker();
        old.facts.labels = labels("claimed");
        old.policy.labels = labels("granted");
        let stored =
            serde_json::to_vec(&Manifest::new(Vec::new(), vec![crate::operations::mesh_backups::saved_node(&old)]))
                .unwrap();
        let saved = serde_json::from_slice::<Manifest>(&stored).unwrap().workers;
        let mut warnings = Vec::new();
        let mut new = [worker()];
        let patch = NodePatch { label_add: labels("granted"), ..NodePatch::default() };
        assert_eq!(relabel(&mut new, &saved, false, &mut warnings), [("w1".to_owned(), patch)]);
        assert!(relabel(&mut new, &saved, false, &mut warnings).is_empty() && warnings.is_empty());
        assert!(relabel(&mut [], &saved, false, &mut warnings).is_empty());
        assert_eq!(warnings, ["no node is called w1, so none gets its labels granted=yes"]);
    }

    #[test]
    fn each_restored_volume_is_one_loss_that_protects_the_replaced_data() {
        let node = NodeId::new("n1");
        let step = Step {
            node: node.clone(),
            node_name: "n1".to_owned(),
            name: "data".to_owned(),
            source: (0, "data".to_owned()),
            is_done: false,
            homes: Vec::new(),
            unguarded: Vec::new(),
        };
        let snapshot = SnapshotInfo { id: "a".repeat(64), time_ms: 1, ..SnapshotInfo::default() };
        let [first, repeated] = [2, 3].map(|now| loss(&step, &snapshot, None, now));
        assert!(first.name == repeated.name && first.concerns("data") && first.from_ms == Some(1));
        let replaced = loss(&step, &snapshot, Some("data.replaced-1"), 4);
        assert!(replaced.name != first.name && replaced.is_kept_in(&node, "data.replaced-1"));
    }
}
