//! Renders one template of a service whenever its data changes, and reports its problems.

use super::sources::Sources;
use client::{Problem, ProblemKind};
use host::file_memory::Charge;
use host::rendered::{COPIES, RenderedFile, Stored};
use kernel::sync::locked;
use scheduler::condition::one_line;
use service::Rendering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use templates::{Outcome, Owner, PASSES_MAX, Read, Setting, Template};

/// The pause after the data could not be read.
const READ_AGAIN: Duration = Duration::from_secs(1);
/// The pause after the data was too large, which is costly to find out.
const TOO_LARGE_AGAIN: Duration = Duration::from_secs(10);
/// The data is unavailable for a moment after each start of a node, so fewer failures in a row
/// are not reported.
const FAILURES_REPORTED: u32 = 5;
/// Maximum length of a problem's text, which keeps the node's report small.
const TEXT_CHARS_MAX: usize = 400;

/// A template that gives no file. The text names the config and the cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RenderError(pub(super) String);

/// The current problem of each template, with the name of its service, by a random number.
#[derive(Clone, Default)]
pub(super) struct Reports(Arc<Mutex<BTreeMap<u64, (String, String)>>>);

/// The entry of one template in [`Reports`]. Dropping it removes the entry.
pub(super) struct Report {
    reports: Reports,
    id: u64,
    service: String,
    config: String,
}

impl Reports {
    pub(super) fn open(&self, stored: &Stored) -> Report {
        let config = stored.file.source.clone();
        Report { reports: self.clone(), id: rand::random(), service: stored.service.clone(), config }
    }

    pub(super) fn all(&self) -> Vec<(String, String)> {
        locked(&self.0).values().cloned().collect()
    }
}

impl Report {
    /// Returns another entry for the same template.
    pub(super) fn sibling(&self) -> Self {
        Self {
            reports: self.reports.clone(),
            id: rand::random(),
            service: self.service.clone(),
            config: self.config.clone(),
        }
    }

    /// Sets the problem. `separator` stands between the config's name and the cause.
    fn write(&self, separator: &str, cause: impl std::fmt::Display) {
        let entry =
            (self.service.clone(), one_line(&format!("config {}{separator}{cause}", self.config), TEXT_CHARS_MAX));
        if locked(&self.reports.0).insert(self.id, entry.clone()).as_ref() != Some(&entry) {
            tracing::warn!(service = self.service, "{}", entry.1);
        }
    }

    pub(super) fn set(&self, cause: impl std::fmt::Display) {
        self.write(": ", cause);
    }

    pub(super) fn clear(&self) {
        locked(&self.reports.0).remove(&self.id);
    }

    pub(super) fn error(&self) -> RenderError {
        let problem = locked(&self.reports.0).get(&self.id).map(|(_, text)| text.clone());
        RenderError(problem.unwrap_or_else(|| format!("config {}: its data is not available", self.config)))
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The parts of a template that never change.
pub(super) struct Subject {
    pub(super) stored: Stored,
    pub(super) rendering: Rendering,
    template: Template,
    /// The file, once it exists.
    file: Option<RenderedFile>,
}

pub(super) struct Renderer {
    pub(super) subject: Arc<Subject>,
    sources: Sources,
    reads: Arc<BTreeSet<Read>>,
    /// The digest of the data of the last outcome.
    known: Option<u64>,
    failures: u32,
    /// Covers `reads`, and the text of the last outcome, which the caller may still hold.
    output: Charge,
}

impl Renderer {
    pub(super) fn new(sources: Sources, stored: Stored, file: Option<RenderedFile>) -> Result<Self, RenderError> {
        let template = Template::parse_for_service(&stored.text);
        let template = template.map_err(|error| RenderError(format!("config {}:{error}", stored.file.source)))?;
        let rendering = stored.file.rendering.clone().unwrap_or_default();
        let output = Charge::admitted(stored.project.as_deref(), 0);
        let subject = Arc::new(Subject { stored, rendering, template, file });
        Ok(Self { subject, sources, reads: Arc::default(), known: None, failures: 0, output })
    }

    /// Waits up to `wait` for new data, and returns its outcome with the time of the rendering. An
    /// outcome without a file is also reported.
    pub(super) async fn next(&mut self, wait: Duration, report: &Report) -> Option<(Outcome, u64)> {
        let result = self.render(wait).await;
        self.failures = if result.is_ok() { 0 } else { self.failures.saturating_add(1) };
        match &result {
            Ok(Some((Outcome::Failed(error), _))) => report.write(":", error),
            Ok(Some((Outcome::Waiting(missing), _))) => report.set(missing),
            Ok(Some((Outcome::Incomplete, _))) => report.set("too many queries depend on each other"),
            Ok(Some((Outcome::Unchanged, _))) => report.clear(),
            Ok(Some((Outcome::Changed(_), _)) | None) => {}
            Err(problem) => {
                let is_too_large = problem.kind == ProblemKind::Refused;
                if is_too_large || self.failures >= FAILURES_REPORTED {
                    report.set(&problem.detail);
                }
                // Begin again, because the queries themselves may be the cause.
                self.known = None;
                self.reads = Arc::default();
                tokio::time::sleep(if is_too_large { TOO_LARGE_AGAIN } else { READ_AGAIN }).await;
            }
        }
        result.ok().flatten()
    }

    async fn render(&mut self, wait: Duration) -> Result<Option<(Outcome, u64)>, Problem> {
        let rights =
            &cluster::catalog::rights_of_container(self.subject.stored.project.as_deref(), access::Role::Reader);
        let mut next = self.sources.changed(&self.reads, rights, self.known, wait).await?;
        for _ in 0..PASSES_MAX {
            let Some((snapshot, permit)) = next else { return Ok(None) };
            if !self.reads.is_empty() {
                self.sources.check_project(&self.subject.stored).await?;
            }
            self.known = Some(snapshot.digest());
            let now_ms = kernel::time::now_ms();
            let subject = Arc::clone(&self.subject);
            let render = move || {
                let (outcome, reads) = subject.render(&snapshot, now_ms);
                let bytes = serde_json::to_vec(&reads).map_or(0, |json| json.len()) + reads.len() * size_of::<Read>();
                drop((snapshot, permit));
                (outcome, reads, bytes)
            };
            let (outcome, reads, read_bytes) = self.sources.compute(rights, render).await?;
            let bytes = if let Outcome::Changed(text) = &outcome { text.len() } else { 0 };
            self.output.resize((bytes + read_bytes) * COPIES).map_err(|cause| Problem::refused(cause.to_string()))?;
            self.reads = Arc::new(reads);
            if outcome != Outcome::Incomplete {
                return Ok(Some((outcome, now_ms)));
            }
            next = self.sources.changed(&self.reads, rights, None, Duration::ZERO).await?;
        }
        self.known = next.map(|(snapshot, _)| snapshot.digest());
        Ok(Some((Outcome::Incomplete, 0)))
    }
}

impl Subject {
    fn render(&self, snapshot: &templates::Snapshot, now_ms: u64) -> (Outcome, BTreeSet<Read>) {
        let current = self.file.as_ref().and_then(|file| file.current().ok());
        let setting = Setting {
            owner: Owner::Service(&self.stored.service, &self.rendering),
            variables: &self.stored.variables,
            now_ms,
            current: current.as_ref().map(|(bytes, rendered_ms)| (&bytes[..], *rendered_ms)),
        };
        let mut reads = BTreeSet::new();
        (self.template.render(snapshot, setting, &mut reads), reads)
    }
}
