//! Lists and deletes the content of a registry, whether it is the mesh's or this host's.

use super::cluster::{self, MeshCluster};
use super::host;
use crate::Context;
use ::cluster::hosted::Settings;
use ::registry::error::Refusal;
use ::registry::route::{self, Name};
use ::registry::{Accounts as _, Cluster, Deletion, Registry};
use client::view::{Done, RegistryGarbage, RegistryUsage, RepositoryView, RetentionEntry, RetentionView, TagView};
use client::{Problem, ProblemKind, request};
use fleet::Fleet;
use identity::Identity;
use operation::Call;
use operation::context::given;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a deletion on a host waits for its webhooks.
const WEBHOOKS_WITHIN: Duration = Duration::from_secs(5);
const NANOS_PER_MS: u64 = 1_000_000;

/// A registry that is open for one operation.
pub(super) struct Repositories {
    registry: Arc<Registry>,
    cluster: Arc<dyn Cluster>,
    identity: Identity,
    /// True if the registry's queues of webhooks end with this value.
    is_transient: bool,
}

pub(super) fn problem(refusal: Refusal) -> Problem {
    let detail =
        refusal.cause.as_ref().map_or_else(|| refusal.message.clone(), |cause| format!("the registry failed: {cause}"));
    match refusal.status.as_u16() {
        400 => Problem::refused(detail),
        404 => Problem::not_found(format!("{detail}; `shoal registry ls` lists the repositories")),
        409 => Problem::conflict(detail),
        503 => Problem::new(ProblemKind::Unavailable, "the registry is incomplete", detail),
        _ => Problem::failed(detail),
    }
}

impl Repositories {
    /// Opens the mesh's registry, or this host's if the mesh has none.
    pub(super) async fn of_node(context: &Arc<Context>) -> Result<Self, Problem> {
        let cluster: Arc<dyn Cluster> = Arc::new(MeshCluster::new(context));
        if Settings::read(&context.mesh).await?.is_none() {
            return Self::of_host(&context.fleet, Some(cluster)).await;
        }
        let registry = cluster::served(context).await?;
        Ok(Self { registry, cluster, identity: context.fleet.identity().clone(), is_transient: false })
    }

    /// Opens the registry in this host's image store. `mesh` knows the images of services.
    pub(super) async fn of_host(fleet: &Fleet, mesh: Option<Arc<dyn Cluster>>) -> Result<Self, Problem> {
        let identity = fleet.identity().clone();
        identity.refresh().await.map_err(|error| Problem::failed(format!("failed to read the projects: {error}")))?;
        let (storage, cluster) = host::open(fleet, mesh).await?;
        let registry = Registry::new(storage, None, false)
            .with_accounts(Arc::new(identity.clone()))
            .with_cluster(Arc::clone(&cluster));
        Ok(Self { registry: Arc::new(registry), cluster, identity, is_transient: true })
    }

    pub(super) async fn list(
        self,
        request: request::RepositoryList,
        call: &Call,
    ) -> Result<Vec<RepositoryView>, Problem> {
        let text = given(&request.search).unwrap_or_default().to_lowercase();
        let found = self.registry.repositories(|name| call.rights.sees(name) && name.contains(&text)).await;
        let view = |own: ::registry::RepositoryInfo| RepositoryView {
            name: own.name,
            tags: own.tags,
            bytes: own.bytes,
            pushed_ms: own.pushed / NANOS_PER_MS,
        };
        Ok(found.map_err(problem)?.into_iter().map(view).collect())
    }

    pub(super) async fn tags(self, request: request::TagList, _: &Call) -> Result<Vec<TagView>, Problem> {
        let tags = self.registry.tags(&request.repository).await.map_err(problem)?;
        // The mark is only a hint. A deletion asks again, and fails without a complete answer.
        let in_use = self.cluster.in_use().await.unwrap_or_default();
        let view = |own: ::registry::TagInfo| TagView {
            is_in_use: in_use.has(&request.repository, own.digest)
                || in_use.tags.contains(&(request.repository.clone(), own.name.clone())),
            tag: own.name,
            digest: own.digest.to_string(),
            media_type: own.media_type,
            bytes: own.bytes,
            pushed_ms: own.pushed / NANOS_PER_MS,
            has_artifacts: own.attachments > 0,
            is_immutable: own.is_immutable,
        };
        Ok(tags.into_iter().map(view).collect())
    }

    pub(super) async fn remove(self, request: request::RepositoryRemove, call: &Call) -> Result<Done, Problem> {
        self.delete(call, &request.repository, Deletion::Repository, request.force).await?;
        Ok(Done { subject: request.repository, durability: None, count: None })
    }

    pub(super) async fn remove_tag(self, request: request::TagRemove, call: &Call) -> Result<Done, Problem> {
        let request::TagRemove { repository, tag, force } = request;
        self.delete(call, &repository, Deletion::Image(Name::Tag(route::tag(&tag).map_err(problem)?)), force).await?;
        Ok(Done { subject: format!("{repository}:{tag}"), durability: None, count: None })
    }

    async fn delete(&self, call: &Call, repository: &str, deletion: Deletion, force: bool) -> Result<(), Problem> {
        self.registry.delete(&call.actor.who, repository, &deletion, force).await.map_err(problem)?;
        self.flush().await;
        Ok(())
    }

    async fn flush(&self) {
        if self.is_transient {
            self.registry.flush(WEBHOOKS_WITHIN).await;
        }
    }

    pub(super) async fn retain(self, request: request::RetentionRun, call: &Call) -> Result<RetentionView, Problem> {
        let with_rules = self.identity.projects().into_iter().filter(|own| own.settings.retention.is_some());
        let projects: Vec<String> = match request.project {
            Some(project) => vec![project],
            None => with_rules.map(|own| own.name).collect(),
        };
        let mut view = RetentionView { dry_run: request.dry_run, deleted: Vec::new() };
        for project in projects {
            for own in self.registry.retain(&call.actor.who, &project, view.dry_run).await.map_err(problem)? {
                view.deleted.push(RetentionEntry {
                    repository: own.repository,
                    tag: own.tag,
                    digest: own.digest.to_string(),
                });
            }
        }
        self.flush().await;
        Ok(view)
    }

    /// Returns the usage of the caller's projects, and that of the repositories without a project.
    pub(super) async fn usage(&self, call: &Call) -> Result<Vec<RegistryUsage>, Problem> {
        let all = self.registry.repositories(|name| call.rights.sees(name)).await.map_err(problem)?;
        let mut usages = Vec::new();
        for project in self.identity.projects().into_iter().filter(|own| call.rights.sees(&own.name)) {
            let repositories = all.iter().filter(|own| own.project.as_ref() == Some(&project.name)).count();
            let bytes = self.registry.usage(&project.name).await.map_err(problem)?;
            usages.push(RegistryUsage { project: project.name, repositories, bytes, quota_bytes: project.quota_bytes });
        }
        let others = || all.iter().filter(|own| own.project.is_none()).map(|own| own.bytes);
        let bytes = others().fold(0, u64::saturating_add);
        let others = RegistryUsage { repositories: others().count(), bytes, ..RegistryUsage::default() };
        usages.extend(Some(others).filter(|own| own.repositories > 0));
        Ok(usages)
    }

    pub(super) async fn collect(&self) -> Result<RegistryGarbage, Problem> {
        let report = self.registry.collect(false).await.map_err(problem)?;
        Ok(RegistryGarbage { blobs: report.blobs.len(), bytes: report.bytes, warnings: Vec::new() })
    }
}
