//! Solves one node: computes its key, looks it up, and runs it under its lock if it is not found.

use super::{Hit, Part, Place, Solver, Tree, random_id};
use crate::error::BuildError;
use crate::graph::{BaseImage, Node, NodeId, Op};
use crate::host::files::{self, Selection, Tally, View};
use crate::host::now;
use crate::host::source::Pinned;
use crate::host::transfer::Task;
use crate::key::{self, Input, Selector};
use crate::progress::Outcome;
use crate::record::Record;
use image::store::built::Layer;
use kernel::sync::locked;
use oci::Digest;
use std::sync::{Arc, Mutex};

/// The number of times that a step is tried if its files change while they are read.
const ATTEMPTS_MAX: usize = 3;

/// The content digest of an input, and its files if they had to be read for that.
pub(super) type Content = (Digest, Option<Arc<Selection>>);

impl Solver<'_> {
    /// Solves a node whose inputs are solved.
    pub(super) fn solve_node(&self, id: NodeId) -> Result<(), BuildError> {
        let node = self.node(id);
        let tree = match &node.op {
            Op::Context(_) => return Ok(()),
            Op::Scratch => Ok(Tree { id: key::empty_tree(), parts: Vec::new() }),
            Op::Image(image) => self.build.session.stage_task(&self.stage(node), &self.title(node), |_| {
                Ok((image_tree(image), Outcome::Done, image.manifest.short()))
            }),
            Op::Http(_) | Op::Git(_) | Op::Run(_) | Op::Copy(_) | Op::Workdir(_) => {
                self.build.session.stage_task(&self.stage(node), &self.title(node), |task| {
                    let (hit, outcome) = self.find_or_run(id, task)?;
                    let result = hit.record.value.short();
                    Ok((self.stacked(node, hit)?, outcome, result))
                })
            }
        };
        let tree = tree.map_err(|error| self.step_error(node, error))?;
        self.trees[id.0].get_or_init(|| tree);
        Ok(())
    }

    fn stacked(&self, node: &Node, hit: Hit) -> Result<Tree, BuildError> {
        let mut tree = match key::base(&node.op) {
            Some(base) => self.tree(base)?.clone(),
            None => Tree { id: key::empty_tree(), parts: Vec::new() },
        };
        tree.id = key::stacked_tree(&tree.id, &hit.record.value);
        let description = node.instruction.clone();
        tree.parts.push(Arc::new(Part { record: Some(hit.record), description, place: Mutex::new(hit.place) }));
        Ok(tree)
    }

    fn find_or_run(&self, id: NodeId, task: Task<'_>) -> Result<(Hit, Outcome<'static>), BuildError> {
        if let Some(hit) = &self.chosen[id.0] {
            return Ok((hit.clone(), Outcome::Cached));
        }
        for _ in 1..ATTEMPTS_MAX {
            match self.attempt(id, task) {
                Err(error) if files::is_changed(&error) => {
                    task.status("a file changed while it was read; trying again", 0, None)
                }
                result => return result,
            }
        }
        self.attempt(id, task)
    }

    fn attempt(&self, id: NodeId, task: Task<'_>) -> Result<(Hit, Outcome<'static>), BuildError> {
        let build = self.build;
        let node = self.node(id);
        let inputs = key::inputs(&node.op).into_iter().enumerate();
        let mut contents = Vec::new();
        let mut tally = Tally::default();
        for (index, input) in inputs {
            let (digest, selection) = self.content(node, index, input, task)?;
            selection.iter().try_for_each(|selection| tally.add(selection))?;
            contents.push((digest, selection));
        }
        let base = key::needed_base(&node.op).map(|base| self.tree(base).map(|tree| tree.id)).transpose()?;
        let digests: Vec<Digest> = contents.iter().map(|(digest, _)| *digest).collect();
        let key = self.key(id, base.as_ref(), &digests, task)?;
        if let Some(hit) = self.find(node, &key) {
            return Ok((hit, Outcome::Cached));
        }
        // A step without cache takes no result from other builds, so it need not wait for them.
        let lock_key = if node.no_cache { key::stacked_tree(&build.id, &key) } else { key };
        let _lock =
            build.locks.step(&lock_key, task.cancel, || task.status("waiting for the same step elsewhere", 0, None))?;
        if let Some(hit) = self.find(node, &key) {
            return Ok((hit, Outcome::Cached));
        }
        let slot = build.locks.slot(build.jobs, task.cancel, || task.status("waiting for a job slot", 0, None))?;
        let layer = self.execute(id, contents, task)?;
        drop(slot);
        let record = Record { key, value: random_id(), created: now(), layer: None };
        build.cache.add(&record, &node.instruction, Some(layer.clone()))?;
        let hit = Hit { record, place: Place::Store(layer) };
        locked(&build.executed).insert(key, hit.clone());
        Ok((hit, Outcome::Done))
    }

    /// Returns the key of a step. For a download, it asks the server about the content.
    pub(super) fn key(
        &self,
        id: NodeId,
        base: Option<&Digest>,
        contents: &[Digest],
        task: Task<'_>,
    ) -> Result<Digest, BuildError> {
        let Some(pinned) = self.pin(id, task)? else { return Ok(key::step(&self.node(id).op, base, contents)) };
        let key = key::download(&pinned.key());
        *locked(&self.pinned[id.0]) = Some(pinned);
        Ok(key)
    }

    /// Takes the lookup of a download, or makes it. Returns `None` for other nodes.
    pub(super) fn pin(&self, id: NodeId, task: Task<'_>) -> Result<Option<Pinned>, BuildError> {
        let earlier = locked(&self.pinned[id.0]).take();
        match (earlier, &self.node(id).op) {
            (None, Op::Http(http)) => self.build.sources.pin_http(http, self.build.session.request, task).map(Some),
            (None, Op::Git(git)) => self.build.sources.pin_git(git, self.build.session.request, task).map(Some),
            (earlier, _) => Ok(earlier),
        }
    }

    /// Looks for a result that has a layer.
    fn find(&self, node: &Node, key: &Digest) -> Option<Hit> {
        let own = locked(&self.build.executed).get(key).cloned();
        if own.is_some() || node.no_cache {
            return own;
        }
        self.find_local(key).into_iter().chain(self.find_remote(key)).find(|hit| !matches!(hit.place, Place::Nowhere))
    }

    pub(super) fn find_local(&self, key: &Digest) -> Option<Hit> {
        let entry = self.build.cache.find(key)?;
        Some(Hit { record: entry.record(), place: entry.layer.map_or(Place::Nowhere, Place::Store) })
    }

    /// Returns the answers of the remote caches.
    pub(super) fn find_remote(&self, key: &Digest) -> impl Iterator<Item = Hit> {
        self.build.remotes.iter().enumerate().filter_map(move |(index, remote)| {
            let record = remote.record(key).filter(|record| record.key == *key)?;
            Some(Hit { place: record.layer.map_or(Place::Nowhere, |diff_id| Place::Remote(index, diff_id)), record })
        })
    }

    /// Returns the content digest of an input. That of a tree is computed only once.
    pub(super) fn content(
        &self,
        node: &Node,
        index: usize,
        input: Input<'_>,
        task: Task<'_>,
    ) -> Result<Content, BuildError> {
        let key = self.trees[input.from.0].get().map(|tree| key::selection(&node.op, index, &tree.id));
        if let Some(record) = key.and_then(|key| self.remembered(&key)) {
            return Ok((record.value, None));
        }
        let selection = self.select(input, task)?;
        let value = Digest::sha256(selection.digest(task.cancel)?.as_bytes());
        if let Some(key) = key {
            let record = Record { key, value, created: now(), layer: None };
            self.build.cache.add(&record, "", None)?;
            locked(&self.selections).insert(key, record);
        }
        Ok((value, Some(selection)))
    }

    /// Looks up the record of a selection, and notes it for the cache export.
    pub(super) fn remembered(&self, key: &Digest) -> Option<Record> {
        let record = self.find_local(key).or_else(|| self.find_remote(key).next())?.record;
        let record = Record { layer: None, ..record };
        locked(&self.selections).insert(*key, record.clone());
        Some(record)
    }

    pub(super) fn select(&self, input: Input<'_>, task: Task<'_>) -> Result<Arc<Selection>, BuildError> {
        let tree = match &self.node(input.from).op {
            Op::Context(name) => files::Tree::Context(self.build.inputs.context(name.as_deref())?.clone()),
            _ => files::Tree::Layers(View::of(&self.build.stack(self.tree(input.from)?, task)?)),
        };
        match input.selector {
            Selector::Pattern(pattern, step) => tree.select(pattern, step, task.cancel),
            Selector::Path(path) => tree.select_path(path, task.cancel),
        }
    }
}

fn image_tree(image: &BaseImage) -> Tree {
    let part = |(blob, diff_id): &(oci::Descriptor, Digest)| {
        let place = Mutex::new(Place::Store(Layer::blob(blob.clone(), *diff_id)));
        Arc::new(Part { record: None, description: String::new(), place })
    };
    Tree { id: key::image_tree(image), parts: image.layers.iter().map(part).collect() }
}
