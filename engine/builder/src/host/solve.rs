//! Solves a graph: finds each step in the cache or runs it, independent steps side by side.
//!
//! A step that is found needs no files. Layers are unpacked or fetched only when a step that runs,
//! or the output, reads them.

mod execute;
mod probe;
mod schedule;
mod seal;
mod step;

use crate::error::{BuildError, Diagnostic};
use crate::graph::{Graph, LAYERS_MAX, Node, NodeId, Op};
use crate::host::cache::entries::Cleanup;
use crate::host::cache::local::Local;
use crate::host::export::{self, RemoteCache};
use crate::host::files::Contexts;
use crate::host::inputs::Inputs;
use crate::host::locks::Locks;
use crate::host::run::{Runner, directories};
use crate::host::session::Session;
use crate::host::solved::{Solved, SolvedLayer};
use crate::host::source::{Pinned, Sources};
use crate::host::transfer::Task;
use crate::key;
use crate::progress::{Cancel, Event, Progress, TaskId};
use crate::record::Record;
use crate::request::Detail;
use image::store::built::{Layer, Stack, Stacker};
use kernel::sync::locked;
use oci::{Digest, Platform};
use seal::Sealer;
use std::collections::{BTreeMap, HashMap};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// The parts of a build that all its platforms share.
pub(super) struct Build<'a> {
    pub(super) session: Session<'a>,
    pub(super) inputs: &'a Inputs,
    pub(super) sources: &'a Sources,
    pub(super) contexts: &'a Contexts,
    pub(super) cache: &'a Local,
    pub(super) remotes: &'a [RemoteCache],
    pub(super) runner: &'a Runner,
    pub(super) stacker: &'a Stacker,
    pub(super) locks: Locks,
    pub(super) jobs: usize,
    /// `SOURCE_DATE_EPOCH`.
    pub(super) epoch: Option<i64>,
    /// A random id of the build.
    pub(super) id: Digest,
    /// The steps that have run in this build, by key. `--no-cache` does not repeat them.
    pub(super) executed: Mutex<HashMap<Digest, Hit>>,
    /// True once a remote cache has failed to deliver a layer.
    pub(super) remote_failed: AtomicBool,
}

/// The tree of a solved node.
#[derive(Debug, Clone)]
struct Tree {
    id: Digest,
    /// Base first.
    parts: Vec<Arc<Part>>,
}

/// One layer of a tree.
#[derive(Debug)]
struct Part {
    /// `None` for a layer of an image.
    record: Option<Record>,
    description: String,
    place: Mutex<Place>,
}

/// The location of a layer.
#[derive(Debug, Clone)]
enum Place {
    Store(Layer),
    /// An index into [`Build::remotes`], and the diff id.
    Remote(usize, Digest),
    /// The remote cache has the record only.
    Nowhere,
}

/// A step that need not run.
#[derive(Debug, Clone)]
pub(super) struct Hit {
    record: Record,
    place: Place,
}

/// The state of solving one graph.
struct Solver<'a> {
    build: &'a Build<'a>,
    graph: &'a Graph,
    /// The start of stage names in the progress output: the platform, if there are several.
    prefix: String,
    trees: Vec<OnceLock<Tree>>,
    /// The hits that were chosen in advance, because there are remote caches.
    chosen: Vec<Option<Hit>>,
    /// The downloads that were looked up but not transferred.
    pinned: Vec<Mutex<Option<Pinned>>>,
    /// The records of the selections from other nodes, by key.
    selections: Mutex<BTreeMap<Digest, Record>>,
}

impl Build<'_> {
    /// Solves the graphs of all platforms side by side. The first failure cancels the session.
    pub(super) fn solve(&self, graphs: &[(Platform, Graph)]) -> Result<Vec<Solved>, BuildError> {
        let solve = |(platform, graph): &(Platform, Graph)| {
            let prefix = if graphs.len() > 1 { format!("{platform} ") } else { String::new() };
            Solver::new(self, graph, prefix).solve(platform).inspect_err(|_| self.session.cancel.cancel())
        };
        if let [only] = graphs {
            return Ok(vec![solve(only)?]);
        }
        let mut results: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = graphs.iter().map(|graph| scope.spawn(|| solve(graph))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
        });
        // Report the cause, not the cancellations that it led to.
        results.sort_by_key(|result| matches!(result, Err(BuildError::Cancelled)));
        results.into_iter().collect()
    }

    fn warn(&self, node: &Node, message: String) {
        let diagnostic = &Diagnostic { location: node.location, message, hint: None, rule: None };
        self.session.progress.event(Event::Warning { file: &self.inputs.file, text: &self.inputs.text, diagnostic });
    }

    /// Returns the layers of a tree, and fetches those that only a remote cache has.
    fn layers(&self, tree: &Tree, task: Task<'_>) -> Result<Vec<Layer>, BuildError> {
        let mut layers = Vec::new();
        for part in &tree.parts {
            let mut place = locked(&part.place);
            let layer = match &*place {
                Place::Store(layer) => layer.clone(),
                remote => self.fetch(part, remote, &layers, task).inspect_err(|error| {
                    self.remote_failed.fetch_or(!matches!(error, BuildError::Cancelled), Ordering::Relaxed);
                })?,
            };
            *place = Place::Store(layer.clone());
            layers.push(layer);
        }
        Ok(layers)
    }

    /// Fetches a layer, verifies it by unpacking it on top of `below`, and adds it to the cache.
    fn fetch(&self, part: &Part, place: &Place, below: &[Layer], task: Task<'_>) -> Result<Layer, BuildError> {
        let (Place::Remote(remote, diff_id), Some(record)) = (place, &part.record) else {
            return Err(BuildError::invalid(format!("the imported cache has no layer for `{}`", part.description)));
        };
        let layer = Layer::blob(self.remotes[*remote].fetch(diff_id, task)?, *diff_id);
        self.unpack(&[below, std::slice::from_ref(&layer)].concat())?;
        self.cache.add(record, &part.description, Some(layer.clone()))?;
        Ok(layer)
    }

    fn stack(&self, tree: &Tree, task: Task<'_>) -> Result<Stack, BuildError> {
        self.unpack(&self.layers(tree, task)?)
    }

    fn unpack(&self, layers: &[Layer]) -> Result<Stack, BuildError> {
        let stack = self.stacker.stack(layers, &image::progress::Silent);
        let stack = stack.map_err(BuildError::failed("prepare the layers"))?;
        // The store may have merged the lowest layers into a copy. If steps made some of them, no
        // image or cache entry accounts for that copy.
        let surplus = layers.len().saturating_sub(stack.lower.len());
        if surplus > 0 && layers.iter().take(surplus + 1).any(|layer| matches!(layer, Layer::Tree(_))) {
            self.cache.note(Cleanup::Collect);
        }
        Ok(stack)
    }
}

impl<'a> Solver<'a> {
    fn new(build: &'a Build<'a>, graph: &'a Graph, prefix: String) -> Self {
        Self {
            build,
            graph,
            prefix,
            trees: graph.nodes.iter().map(|_| OnceLock::new()).collect(),
            chosen: vec![None; graph.nodes.len()],
            pinned: graph.nodes.iter().map(|_| Mutex::new(None)).collect(),
            selections: Mutex::default(),
        }
    }

    fn solve(mut self, platform: &Platform) -> Result<Solved, BuildError> {
        let session = self.build.session;
        self.check()?;
        if !self.build.remotes.is_empty() {
            self.chosen = probe::choose(&self);
        }
        let mut sealer = Sealer::new(session.store, self.build.epoch, session.cancel);
        self.run_queue(&mut sealer)?;
        let mut solved = Solved {
            platform: platform.clone(),
            graph: self.graph.clone(),
            layers: Vec::new(),
            directories: Vec::new(),
            records: Vec::new(),
        };
        session.task(&format!("finishing the layers for {platform}"), |task| {
            self.finish(&mut solved, &mut sealer, task)
        })?;
        Ok(solved)
    }

    /// Refuses a graph that cannot be built, and announces its cache mounts, before any step runs.
    fn check(&self) -> Result<(), BuildError> {
        let mut depths: Vec<usize> = Vec::new();
        for node in &self.graph.nodes {
            let depth = match &node.op {
                Op::Image(image) => image.layers.len(),
                op => key::base(op).map_or(0, |base| depths[base.0] + 1),
            };
            depths.push(depth);
            if depth > LAYERS_MAX {
                let message = format!("the stage has more than {LAYERS_MAX} layers");
                let hint = Some("join steps, or copy the result into a new stage with COPY --from".to_owned());
                return Err(self.step_error(node, BuildError::Invalid { message, hint }));
            }
            if let Op::Run(run) = &node.op {
                self.build.runner.check(run).map_err(|error| self.step_error(node, error))?;
                self.build.cache.announce_mounts(run);
            }
        }
        Ok(())
    }

    /// Fills in the parts of `solved` that the outputs need.
    fn finish(&self, solved: &mut Solved, sealer: &mut Sealer, task: Task<'_>) -> Result<(), BuildError> {
        let request = self.build.session.request;
        let tree = self.tree(self.graph.result)?;
        if export::needs_directories(request) {
            solved.directories = directories(&self.build.stack(tree, task)?);
        }
        if export::needs_layers(request) {
            for (part, layer) in tree.parts.iter().zip(self.build.layers(tree, task)?) {
                let sealed = sealer.wait(&layer)?;
                let created = part.record.as_ref().map(|record| record.created);
                solved.layers.push(SolvedLayer { blob: sealed.blob, diff_id: sealed.diff_id, created });
            }
        }
        if export::needs_records(request) {
            solved.records = self.records(tree, sealer, task)?;
        }
        Ok(())
    }

    /// Returns the records of all selections and steps.
    fn records(
        &self,
        image: &Tree,
        sealer: &mut Sealer,
        task: Task<'_>,
    ) -> Result<Vec<(Record, Option<oci::Descriptor>)>, BuildError> {
        let wants_all = self.build.session.request.cache_to.iter().any(|export| export.mode == Detail::Max);
        let mut records: BTreeMap<_, _> =
            locked(&self.selections).iter().map(|(key, record)| (*key, (record.clone(), None))).collect();
        for tree in self.trees.iter().filter_map(OnceLock::get) {
            let Some(part) = tree.parts.last() else { continue };
            let Some(record) = &part.record else { continue };
            let in_image = image.parts.get(tree.parts.len() - 1).is_some_and(|other| Arc::ptr_eq(other, part));
            let is_complete = || tree.parts.iter().all(|part| !matches!(part.place(), Place::Nowhere));
            let layer =
                if in_image || (wants_all && is_complete()) { self.build.layers(tree, task)?.pop() } else { None };
            let sealed = layer.map(|layer| sealer.wait(&layer)).transpose()?;
            let record = Record { layer: sealed.as_ref().map(|sealed| sealed.diff_id), ..record.clone() };
            // Two nodes can be one step. The one that has a layer counts.
            if sealed.is_some() || !records.contains_key(&record.key) {
                records.insert(record.key, (record, sealed.map(|sealed| sealed.blob)));
            }
        }
        Ok(records.into_values().collect())
    }

    fn node(&self, node: NodeId) -> &'a Node {
        &self.graph.nodes[node.0]
    }

    /// Returns the tree of a node that is solved and is not a context.
    fn tree(&self, node: NodeId) -> Result<&Tree, BuildError> {
        self.trees[node.0].get().ok_or_else(|| BuildError::invalid("a build context cannot be the base of a stage"))
    }

    /// Returns the stage of a node for the progress output.
    fn stage(&self, node: &Node) -> String {
        if node.stage.is_empty() { String::new() } else { format!("{}{}", self.prefix, node.stage) }
    }

    /// Returns a title such as `[web 2/5] RUN make`.
    fn title(&self, node: &Node) -> String {
        match (self.stage(node).as_str(), node.position) {
            ("", _) => node.instruction.clone(),
            (stage, (0, _)) => format!("[{stage}] {}", node.instruction),
            (stage, (number, count)) => format!("[{stage} {number}/{count}] {}", node.instruction),
        }
    }

    /// Adds the place in the Dockerfile to the error of a step.
    fn step_error(&self, node: &Node, error: BuildError) -> BuildError {
        if matches!(error, BuildError::Cancelled) {
            return error;
        }
        BuildError::Step {
            file: self.build.inputs.file.clone(),
            text: self.build.inputs.text.clone(),
            location: node.location,
            instruction: node.instruction.clone(),
            source: Box::new(error),
        }
    }
}

impl Part {
    fn place(&self) -> Place {
        locked(&self.place).clone()
    }
}

/// Returns a task without output, for lookups on behalf of steps that have not started.
fn silent_task(cancel: &Cancel) -> Task<'_> {
    struct Silent;
    impl Progress for Silent {
        fn event(&self, _event: Event<'_>) {}
    }
    Task { id: TaskId(0), progress: &Silent, cancel }
}

/// Returns an id that no other execution or build has.
pub(super) fn random_id() -> Digest {
    Digest::sha256(&kernel::random::bytes::<32>())
}
