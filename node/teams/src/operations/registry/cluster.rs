//! Connects the registry's request handler to the mesh, and runs its tasks.

use super::in_use;
use crate::Context;
use ::registry::{Accounts as _, Change, Cluster, Event, InUse, ProjectLock, Pusher, Registry};
use access::registry::EventKind;
use base::controller::{Controller, Next, RunsOn, Stage};
use base::poll;
use client::{Problem, request};
use cluster::Startup;
use fleet::registry::RefusedPush;
use futures::future::BoxFuture;
use images::registry::{MeshRegistry, server};
use oci::Digest;
use operation::{Call, Operation as _};
use p2p::mesh::Actor;
use serve::limiter::Party;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause after which the node tries again to open the registry's folder.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The mesh as the request handler sees it.
#[derive(Debug)]
pub(super) struct MeshCluster {
    /// The context owns the request handler, which owns this value.
    context: Weak<Context>,
    registry: MeshRegistry,
}

impl MeshCluster {
    pub(super) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::downgrade(context), registry: context.images.registry.clone() }
    }

    fn context(&self) -> io::Result<Arc<Context>> {
        self.context.upgrade().ok_or_else(|| io::Error::other("the node is shutting down"))
    }
}

/// Describes an event for the audit log.
pub(super) fn describe(event: &Event) -> (Actor, String) {
    let verb = match event.kind {
        EventKind::Push => "push",
        EventKind::Delete => "delete",
        EventKind::Quota => "exceed the quota with",
    };
    (Actor { who: event.user.clone(), from: "registry".to_owned() }, format!("{verb} image {}", event.image()))
}

impl Cluster for MeshCluster {
    fn writes_tags(&self) -> bool {
        true
    }

    fn in_use(&self) -> BoxFuture<'_, io::Result<InUse>> {
        Box::pin(async { in_use::images(&*self.context()?).await })
    }

    fn audit(&self, event: &Event) {
        let Ok(context) = self.context() else { return };
        let (actor, what) = describe(event);
        let objects = [event.repository.clone()];
        let pushed = (event.kind != EventKind::Quota).then(|| request::Pushed { repository: event.repository.clone() });
        context.tasks().clone().spawn("registry event", async move {
            let _ = context.fleet.audit_about(&actor, what, &objects).await;
            if let Some(pushed) = pushed {
                let _ = pushed.run(&context.images, &Call::of_controller("registry")).await;
            }
        });
    }

    fn refresh<'a>(&'a self, repository: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(self.registry.refresh(repository))
    }

    fn lock_project<'a>(&'a self, project: &'a str) -> BoxFuture<'a, io::Result<ProjectLock>> {
        Box::pin(async move { self.registry.exclude(&Party::Project(project.to_owned())).await.map(ProjectLock::new) })
    }

    fn find_blob<'a>(&'a self, repository: &'a str, digest: Digest) -> BoxFuture<'a, io::Result<Option<u64>>> {
        Box::pin(async move { Ok(self.registry.locate(repository, digest).await?.map(|(_, size)| size)) })
    }

    fn fetch<'a>(&'a self, repository: &'a str, digest: Digest) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(self.registry.fetch(repository, digest))
    }

    fn commit<'a>(&'a self, change: &'a Change) -> BoxFuture<'a, io::Result<()>> {
        self.commit_all(std::slice::from_ref(change))
    }

    fn commit_all<'a>(&'a self, changes: &'a [Change]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let identity = self.context()?.fleet.identity().clone();
            let project = changes.first().and_then(|change| identity.project_of(change.repository()));
            let is_immutable = |tag: &str| project.as_ref().is_some_and(|own| own.settings.is_immutable(tag));
            self.registry.commit(changes, project.as_ref().map(|own| own.name.as_str()), &is_immutable).await
        })
    }

    fn announce_refusal<'a>(&'a self, project: &'a str, pusher: &'a Pusher) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(context) = self.context() else { return };
            let fleet = context.fleet.for_party(Party::Project(project.to_owned()));
            let mut others = fleet.nodes(None).await.unwrap_or_default();
            others.retain(|node| node.peer.as_ref().is_some_and(|member| member.role.is_trusted()));
            // A member that misses this takes the push for an abandoned one.
            let _ = fleet.ask_all(others, &RefusedPush(pusher.clone())).await;
        })
    }

    fn runs_retention(&self, _: &str) -> bool {
        self.context().is_ok_and(|context| context.state.runs_retention.load(Ordering::Relaxed))
    }
}

/// Returns the request handler of the mesh's registry, and creates it at the first call.
pub(super) async fn served(context: &Arc<Context>) -> Result<Arc<Registry>, Problem> {
    let open = async || -> io::Result<Arc<Registry>> {
        let storage = context.images.registry.disk().await?.storage.clone();
        let registry = host::spawn_blocking(move || Registry::new(storage, None, false)).await?;
        let accounts = Arc::new(context.fleet.identity().clone());
        let served = Arc::new(registry.with_accounts(accounts).with_cluster(Arc::new(MeshCluster::new(context))));
        context.images.registry.served.send_replace(Arc::downgrade(&served));
        Ok(served)
    };
    let served = context.process().registry.get_or_try_init(open).await;
    context.images.registry.report_error("open its folder", served.as_ref().err());
    served.cloned().map_err(|error| Problem::failed(format!("failed to open the registry's folder: {error}")))
}

/// Waits until the mesh has a registry.
async fn opened(context: &Arc<Context>) -> Arc<Registry> {
    context.images.registry.created().await;
    poll::until_ok(RETRY_AFTER, || served(context)).await
}

/// Spawns the tasks that answer clients and do the periodic work.
pub(crate) fn start(node: &Startup, context: &Arc<Context>) {
    let own = Arc::clone(context);
    node.defer("registry server", async move {
        let registry = own.images.registry.clone();
        let served = opened(&own).await;
        let server = server::run(registry.clone(), served, move |port| {
            own.traffic.edge.set_own_port(traffic::routes::edge::REGISTRY, port)
        });
        registry.run_apart(server).await;
    });
    let own = Arc::clone(context);
    node.defer("registry upkeep", async move {
        let served = opened(&own).await;
        own.images.registry.run_apart(async move { served.maintain().await }).await;
    });
    node.control_with("registry retention", context, assign_retention);
}

/// Lets one member's request handler run the scheduled retention, which keeps its own times.
async fn assign_retention(mut controller: Controller, context: Arc<Context>) {
    controller.runs_on(RunsOn::FirstMember).needs(Stage::Current);
    loop {
        while controller.next_in_term().await.is_some() {
            context.state.runs_retention.store(true, Ordering::Relaxed);
            controller.done(Ok(Next::OnWake));
        }
        context.state.runs_retention.store(false, Ordering::Relaxed);
    }
}
