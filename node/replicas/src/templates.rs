//! Renders the configs of this node's replicas that are templates, and keeps them up to date.
//!
//! Each such config has a task while its replica runs. Without any, nothing runs.

mod check;
mod follower;
mod renderer;
mod sources;
mod turns;

use cluster::locks::Locks;
use cluster::{Handle, Startup};
use follower::Follower;
use host::file_memory::{Charge, ShareUsed};
use host::rendered::{self, RenderedFile, Stored};
use host::traits::{Engine, FileContent};
use kernel::sync::locked;
use renderer::{RenderError, Renderer, Reports};
use scheduler::condition::report::Symptom;
use scheduler::workload::InstanceConfig;
use sources::Sources;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use templates::Outcome;
use turns::Turns;

/// The longest wait for new data before the time that a first rendering may take is checked.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// A handle to the rendered configs of this node; clones share it.
#[derive(Clone)]
pub struct Templates {
    sources: Sources,
    /// Has permits of its own, so that clients of the API cannot delay the configs of replicas.
    pub(crate) for_clients: Sources,
    engine: Arc<dyn Engine>,
    handle: Handle,
    reports: Reports,
    turns: Turns,
    /// The instance and the config's name of each running task.
    followed: Arc<Mutex<BTreeSet<(String, String)>>>,
}

impl std::fmt::Debug for Templates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Templates").finish_non_exhaustive()
    }
}

impl Templates {
    /// Goes on with the configs of the replicas that an earlier node process has started.
    pub async fn start(node: &Startup, locks: Locks) -> Result<Self, p2p::mesh::Error> {
        let turns = Turns::start(node.mesh.clone(), node.handle.clone()).await?;
        let sources = || Sources::new(node.catalog.clone(), locks.clone(), node.mesh.clone(), node.handle.clone());
        let templates = Self {
            sources: sources(),
            for_clients: sources(),
            engine: Arc::clone(&node.engine),
            handle: node.handle.clone(),
            reports: Reports::default(),
            turns,
            followed: Arc::default(),
        };
        templates.resume().await;
        node.symptoms.add(&templates, Self::symptoms);
        Ok(templates)
    }

    /// Renders the templates among the files of a starting instance. Waits for missing keys and for
    /// the repair of an error, without `patience` for ever.
    pub(crate) async fn render(
        &self,
        instance: &InstanceConfig,
        files: &mut [FileContent],
        patience: Option<Duration>,
    ) -> Result<(), RenderError> {
        let began = Instant::now();
        let mut total: usize = files.iter().map(|content| content.bytes.len()).sum();
        for content in files.iter_mut().filter(|content| content.file.rendering.is_some()) {
            let stored = stored(instance, content)?;
            let refuse = |cause: ShareUsed| RenderError(format!("config {}: {cause}", stored.file.source));
            content.charge.grow(stored.memory_bytes()).map_err(refuse)?;
            let report = self.reports.open(&stored);
            let mut renderer = Renderer::new(self.sources.clone(), stored.clone(), None)?;
            loop {
                match renderer.next(LOOK_EVERY, &report).await {
                    Some((Outcome::Changed(text), rendered_ms)) => {
                        total += text.len();
                        secrets::check_total(&instance.service.spec, total)
                            .map_err(|error| RenderError(error.to_string()))?;
                        drop(renderer);
                        content.charge.grow(text.len() * rendered::COPIES).map_err(refuse)?;
                        content.bytes = text.into_bytes();
                        content.template = Some((stored, rendered_ms));
                        break;
                    }
                    _ if patience.is_some_and(|patience| began.elapsed() > patience) => return Err(report.error()),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    async fn resume(&self) {
        let Some(folder) = self.folder() else { return };
        let list = move || -> Vec<String> {
            let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
            let with_templates = entries.filter(|entry| rendered::copies(&entry.path()).exists());
            with_templates.filter_map(|entry| entry.file_name().into_string().ok()).collect()
        };
        for instance in host::spawn_blocking(list).await.unwrap_or_default() {
            self.follow(&instance).await;
        }
    }

    /// Starts a task for each rendered config of an instance that has none.
    pub(crate) async fn follow(&self, instance: &str) {
        let Some(folder) = self.folder().map(|folder| folder.join(instance)) else { return };
        for (file, stored) in host::spawn_blocking(move || RenderedFile::all(&folder)).await.unwrap_or_default() {
            let key = (instance.to_owned(), stored.file.source.clone());
            let report = self.reports.open(&stored);
            let charge = Charge::admitted(stored.project.as_deref(), stored.memory_bytes());
            let Ok(renderer) = Renderer::new(self.sources.clone(), stored, Some(file.clone())) else { continue };
            if locked(&self.followed).insert(key.clone()) {
                let follower = Follower::new(
                    key.0.clone(),
                    file,
                    renderer,
                    report,
                    Arc::clone(&self.engine),
                    self.handle.clone(),
                    self.turns.clone(),
                );
                let followed = Arc::clone(&self.followed);
                self.handle.tasks.spawn("template", async move {
                    follower.run().await;
                    drop(charge);
                    locked(&followed).remove(&key);
                });
            }
        }
    }

    /// Returns the problems of the templates.
    fn symptoms(&self) -> Vec<Symptom> {
        self.reports.all().into_iter().map(|(service, error)| Symptom::Template { service, error }).collect()
    }

    fn folder(&self) -> Option<PathBuf> {
        Some(self.engine.roots()?.run.join(rendered::INSTANCES_FOLDER))
    }
}

/// Returns a template with the variables of its service. Those of the node stay out of reach.
fn stored(instance: &InstanceConfig, content: &FileContent) -> Result<Stored, RenderError> {
    let not_text = |_| RenderError(format!("config {} is not UTF-8 text", content.file.source));
    let entries = instance.service.spec.template.container.env.iter().filter_map(|entry| entry.split_once('='));
    Ok(Stored {
        v: rendered::FORMAT,
        service: instance.instance.service.clone(),
        project: instance.service.spec.project().map(str::to_owned),
        project_id: instance.service.spec.project_id().map(str::to_owned),
        file: content.file.clone(),
        text: String::from_utf8(content.bytes.clone()).map_err(not_text)?,
        variables: entries.filter_map(|(name, value)| Some((name.to_owned(), instance.filled(value).ok()?))).collect(),
    })
}
