//! The registry's periodic work, and the report on its state.

use super::Registry;
use crate::accounts::Project;
use crate::party::PARTY;
use crate::webhooks::WebhookStatus;
use kernel::sync::locked;
use serve::limiter::Party;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use text::prometheus::Exposition;
use tokio::task::{AbortHandle, JoinSet};

/// Interval at which refused pushes, the settings of webhooks and due retention are looked at.
const TICK: Duration = Duration::from_secs(1);
/// Interval between scans for abandoned uploads and temporary files.
const SWEEP_EVERY: Duration = Duration::from_secs(3600);
/// Minimum pause between two garbage collections, each of which reads the whole store.
const COLLECT_PAUSE: Duration = Duration::from_secs(10);
/// Pause after which a failed retention or removal of blobs is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Interval at which the usage of a project is measured for the metrics.
const MEASURE_EVERY: Duration = Duration::from_secs(60);

/// The results of the periodic work for one project.
#[derive(Debug, Clone, Default)]
pub(super) struct Upkeep {
    /// The time and the result of the last measurement.
    usage: Option<(Instant, u64)>,
    quota_bytes: Option<u64>,
    retained: Option<Instant>,
    retention_failure: Option<String>,
}

/// Work for a project that keeps failing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    Webhook { project: String, name: String, cause: String },
    Retention { project: String, cause: String },
}

impl Registry {
    /// Does the periodic work, and never returns. [`serve`](crate::serve::serve) runs it.
    pub async fn maintain(self: &Arc<Self>) {
        let sweep = async {
            loop {
                tokio::time::sleep(SWEEP_EVERY).await;
                let registry = Arc::clone(self);
                tokio::task::spawn_blocking(move || registry.sweep());
            }
        };
        tokio::join!(sweep, self.follow_pushes(), self.follow_projects(), self.collect_garbage());
    }

    async fn follow_pushes(self: &Arc<Self>) {
        let mut tasks = JoinSet::<()>::new();
        let mut busy: BTreeMap<String, AbortHandle> = BTreeMap::new();
        let mut has_failed = false;
        loop {
            // Accounts that cannot be read have no projects, and must not cost the events.
            if !self.read_only && self.accounts.as_ref().is_some_and(|accounts| !accounts.projects().is_empty()) {
                let resumed = tokio::task::block_in_place(|| self.webhooks.resume(|name| self.project_of(name)));
                if let Some(error) = resumed.as_ref().err().filter(|_| !has_failed) {
                    tracing::warn!("failed to read the events that wait for webhooks: {error}");
                }
                has_failed = resumed.is_err();
            }
            tokio::time::sleep(TICK).await;
            while tasks.try_join_next().is_some() {}
            busy.retain(|_, task| !task.is_finished());
            let now = Instant::now();
            // Each project has its own task, which may wait minutes for the project's lock.
            for (project, pushers) in self.idle_pushes(now) {
                let registry = Arc::clone(self);
                let work = async move { registry.take_back_all(pushers, now).await };
                busy.entry(project).or_insert_with(|| tasks.spawn(work));
            }
            self.webhooks.update(|project, name| self.project_of(project)?.settings.webhooks.remove(name));
        }
    }

    async fn collect_garbage(&self) {
        loop {
            self.has_garbage.notified().await;
            if let Err(refusal) = self.collect(false).await {
                tracing::warn!("failed to collect the registry's garbage: {refusal}");
            }
            tokio::time::sleep(COLLECT_PAUSE).await;
        }
    }

    async fn follow_projects(&self) {
        let Some(accounts) = &self.accounts else { return };
        let mut known = BTreeSet::new();
        // The projects that may have blobs of an earlier one, with the time of the next attempt.
        let mut uncleared = BTreeMap::new();
        loop {
            let projects = accounts.projects();
            let writable = projects.iter().filter(|_| !self.read_only);
            let current = BTreeSet::from_iter(writable.map(|own| (own.name.clone(), own.created_ms)));
            for (name, _) in known.difference(&current) {
                self.forget(name).await;
            }
            // This registry may have missed the removal of an earlier project with the name.
            uncleared.extend(current.difference(&known).map(|project| (project.clone(), Instant::now())));
            for (project @ (name, created_ms), due) in &std::mem::take(&mut uncleared) {
                let created = UNIX_EPOCH + Duration::from_millis(*created_ms);
                if !current.contains(project) {
                    continue;
                } else if *due > Instant::now() {
                    uncleared.insert(project.clone(), *due);
                } else if self.remove_orphans(name, created).await.is_err() {
                    uncleared.insert(project.clone(), Instant::now() + RETRY_AFTER);
                }
            }
            known = current;
            let mut all = BTreeMap::new();
            for project in projects {
                let before = locked(&self.upkeep).get(&project.name).cloned().unwrap_or_default();
                let work = PARTY.scope(Party::Project(project.name.clone()), self.keep_up(&project, before));
                all.insert(project.name.clone(), work.await);
            }
            *locked(&self.upkeep) = all;
            tokio::time::sleep(TICK).await;
        }
    }

    /// Removes the unfinished pushes of a removed project. After a failure they expire as usual.
    async fn forget(&self, name: &str) {
        // A new project may have the name already. Its clients begin their uploads again.
        let is_left = |repository: &str| {
            access::rights::owns(name, repository) && self.project_of(repository).is_none_or(|own| own.name == name)
        };
        for id in self.uploads.ids(is_left) {
            self.uploads.remove(&self.storage, &id);
            self.ledger.end_upload(&id);
        }
        if self.project_of(name).is_none() && self.remove_orphans(name, SystemTime::now()).await.is_ok() {
            self.has_garbage.notify_one();
        }
    }

    async fn keep_up(&self, project: &Project, mut upkeep: Upkeep) -> Upkeep {
        let name = project.name.as_str();
        let is_own = !self.read_only && self.cluster.as_ref().is_some_and(|cluster| cluster.runs_retention(name));
        let every = project.settings.retention.as_ref().and_then(|rules| rules.every_ms).filter(|_| is_own);
        let pause =
            every.map(|ms| if upkeep.retention_failure.is_some() { RETRY_AFTER } else { Duration::from_millis(ms) });
        match pause {
            Some(pause) if upkeep.retained.is_some_and(|at| at.elapsed() < pause) => {}
            Some(_) => {
                let failure = self.retain("retention", name, false).await.err().map(|refusal| refusal.to_string());
                if let Some(cause) = &failure {
                    tracing::warn!(project = name, "failed to apply the retention rules: {cause}");
                }
                upkeep = Upkeep { retained: Some(Instant::now()), retention_failure: failure, ..Upkeep::default() };
            }
            None => upkeep = Upkeep { usage: upkeep.usage, ..Upkeep::default() },
        }
        if upkeep.usage.is_none_or(|(at, _)| at.elapsed() >= MEASURE_EVERY) {
            // A failed measurement leaves the last one in place.
            let bytes = self.usage(name).await.ok().or_else(|| upkeep.usage.map(|(_, bytes)| bytes));
            upkeep.usage = bytes.map(|bytes| (Instant::now(), bytes));
        }
        Upkeep { quota_bytes: project.quota_bytes, ..upkeep }
    }

    /// Waits until no webhook that works has a waiting event, but at most for `timeout`. Call it
    /// before the process ends, because the other events wait until a server runs.
    pub async fn flush(&self, timeout: Duration) {
        let began = Instant::now();
        let is_busy = |status: &WebhookStatus| status.queued > 0 && status.failure.is_none();
        while began.elapsed() < timeout && self.webhooks.status().iter().any(is_busy) {
            tokio::time::sleep(TICK / 50).await;
        }
    }

    /// Returns the webhooks and the scheduled retentions whose last attempt has failed.
    pub fn failures(&self) -> Vec<Failure> {
        let webhooks = self.webhooks.status().into_iter().filter_map(|status| {
            Some(Failure::Webhook { cause: status.failure?, project: status.project, name: status.name })
        });
        let retentions = locked(&self.upkeep)
            .clone()
            .into_iter()
            .filter_map(|(project, upkeep)| Some(Failure::Retention { project, cause: upkeep.retention_failure? }));
        webhooks.chain(retentions).collect()
    }

    /// Adds the registry's metrics to `page`. `label` distinguishes the registries of one host.
    pub fn report(&self, page: &mut Exposition, label: (&str, &str)) {
        self.stats.report(page, label);
        for (project, upkeep) in locked(&self.upkeep).iter() {
            let labels = [label, ("project", project)];
            if let Some((_, bytes)) = upkeep.usage {
                page.add("shoal_registry_project_bytes", "Size of the project's images.", &labels, bytes as f64);
            }
            if let Some(bytes) = upkeep.quota_bytes {
                page.add("shoal_registry_project_quota_bytes", "The project's storage quota.", &labels, bytes as f64);
            }
            if upkeep.retained.is_some() {
                let failing = f64::from(upkeep.retention_failure.is_some());
                page.add(
                    "shoal_registry_retention_failing",
                    "1 if the last scheduled retention failed.",
                    &labels,
                    failing,
                );
            }
        }
        for WebhookStatus { project, name, queued, delivered, dropped, failure } in self.webhooks.status() {
            let labels = [label, ("project", &project), ("webhook", &name)];
            page.add("shoal_registry_webhook_queued", "Events that wait for delivery.", &labels, queued as f64);
            page.add(
                "shoal_registry_webhook_delivered_total",
                "Events that were delivered.",
                &labels,
                delivered as f64,
            );
            page.add("shoal_registry_webhook_dropped_total", "Events that were given up.", &labels, dropped as f64);
            let failing = f64::from(failure.is_some());
            page.add("shoal_registry_webhook_failing", "1 if the last attempt failed.", &labels, failing);
        }
    }
}
