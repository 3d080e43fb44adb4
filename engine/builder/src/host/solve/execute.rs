//! Runs a step that the cache lacks, and turns its changes into a layer.

use super::step::Content;
use super::{Solver, directories};
use crate::error::BuildError;
use crate::graph::{Copy, Mount, Node, NodeId, Op, Run};
use crate::host::files::{self, Selection, Tally, Target, View};
use crate::host::run::Step;
use crate::host::transfer::Task;
use crate::key::{self, Input};
use image::store::built::{Draft, Layer};
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl Solver<'_> {
    /// Runs a step. `contents` has one item for each of its inputs.
    pub(super) fn execute(&self, id: NodeId, contents: Vec<Content>, task: Task<'_>) -> Result<Layer, BuildError> {
        let node = self.node(id);
        let inputs = key::inputs(&node.op).into_iter().zip(contents.into_iter().map(|(_, selection)| selection));
        let draft = self.build.session.store.draft().map_err(BuildError::failed("start a layer"))?;
        match &node.op {
            Op::Run(run) => self.run(node, run, inputs.collect(), draft, task),
            Op::Copy(copy) => {
                let mut tally = Tally::default();
                let selections = inputs.map(|(input, selection)| {
                    let selection = selection.map_or_else(|| self.select(input, task), Ok)?;
                    tally.add(&selection).map(|()| selection)
                });
                self.copy(node, copy, &selections.collect::<Result<Vec<_>, _>>()?, draft, task)
            }
            Op::Workdir(workdir) => {
                let base = &self.base_view(node, task)?;
                let directory = &draft.tree();
                files::workdir(workdir, Target { base, directory, cancel: task.cancel })?;
                freeze(draft)
            }
            Op::Http(_) | Op::Git(_) | Op::Scratch | Op::Image(_) | Op::Context(_) => {
                self.pin(id, task)?.map_or(Ok(()), |pinned| pinned.write(&draft.tree(), task))?;
                freeze(draft)
            }
        }
    }

    fn base_view(&self, node: &Node, task: Task<'_>) -> Result<View, BuildError> {
        let Some(base) = key::needed_base(&node.op) else { return Ok(View::default()) };
        Ok(View::of(&self.build.stack(self.tree(base)?, task)?))
    }

    /// Runs a COPY. `SOURCE_DATE_EPOCH` is applied when the layer is hashed, so that a new value
    /// does not invalidate the cache.
    fn copy(
        &self,
        node: &Node,
        copy: &Copy,
        selections: &[Arc<Selection>],
        draft: Draft,
        task: Task<'_>,
    ) -> Result<Layer, BuildError> {
        let contexts = self.build.contexts;
        let store = self.build.session.store;
        let previous = contexts.previous(copy, selections).and_then(|(manifest, id)| {
            let id = id.parse().ok()?;
            self.build.cache.announce(&[id]);
            Some((manifest, store.tree_of(&Layer::Tree(id)).ok()??))
        });
        let previous = previous.as_ref().map(|(manifest, directory)| (manifest, directory.as_path()));
        let base = &self.base_view(node, task)?;
        let directory = &draft.tree();
        let target = Target { base, directory, cancel: task.cancel };
        let (manifest, warnings) = files::copy(copy, selections, previous, target)?;
        for warning in warnings {
            self.build.warn(node, warning);
        }
        let layer = freeze(draft)?;
        contexts.remember(&manifest, &layer.id().to_string());
        Ok(layer)
    }

    /// Returns the directories of the topmost layers that a runner without mounts can use as they
    /// are. Stacking them would copy the whole stage after each step that deletes a file.
    fn unmerged(&self, layers: &[Layer]) -> Vec<PathBuf> {
        let is_usable = |layer: &&Layer| matches!(layer, Layer::Tree(_)) && self.build.runner.copies_layers();
        let top = layers.iter().rev().take_while(is_usable);
        let mut found: Vec<_> = top.map_while(|layer| self.build.session.store.tree_of(layer).ok()?).collect();
        found.reverse();
        found
    }

    fn run(
        &self,
        node: &Node,
        run: &Run,
        inputs: Vec<(Input<'_>, Option<Arc<Selection>>)>,
        draft: Draft,
        task: Task<'_>,
    ) -> Result<Layer, BuildError> {
        self.build.cache.note_run(run);
        let mut run = run.clone();
        let mut inputs = inputs.into_iter();
        let mut sources = Vec::new();
        for (index, mount) in run.mounts.iter_mut().enumerate() {
            sources.push(match key::mount_input(mount).and_then(|_| inputs.next()) {
                Some((input, Some(selection))) if matches!(self.node(input.from).op, Op::Context(_)) => {
                    let scratch = directory(&draft, &format!("context-{index}"))?;
                    vec![bind_context(mount, &selection, &scratch, task)?]
                }
                Some((input, _)) => {
                    let layers = self.build.layers(self.tree(input.from)?, task)?;
                    if layers.is_empty() { Vec::new() } else { directories(&self.build.unpack(&layers)?) }
                }
                None => Vec::new(),
            });
        }
        let base = self.build.layers(self.tree(run.base)?, task)?;
        let unmerged = self.unmerged(&base);
        let stack = self.build.unpack(&base[..base.len() - unmerged.len()])?;
        stack.set_root(&draft).map_err(BuildError::failed("start a layer"))?;
        let lower = &[directories(&stack), unmerged].concat();
        let upper = &draft.tree();
        let work = &directory(&draft, "work")?;
        let step = Step { run: &run, task: task.id, lower, upper, work, sources: &sources };
        for warning in self.build.runner.run(&step)? {
            self.build.warn(node, warning);
        }
        freeze(draft)
    }
}

/// Returns a directory with the selected files of a context, and points `mount` at them.
fn bind_context(
    mount: &mut Mount,
    selection: &Arc<Selection>,
    scratch: &Path,
    task: Task<'_>,
) -> Result<PathBuf, BuildError> {
    let path = files::bind_source(selection, scratch, task.cancel)?;
    let (directory, name) = match path.parent().zip(path.file_name()).filter(|_| !path.is_dir()) {
        Some((parent, name)) => (parent, name.to_string_lossy()),
        None => (path.as_path(), "".into()),
    };
    if let Mount::Bind { source, .. } | Mount::Cache { seed: Some((_, source)), .. } = mount {
        *source = format!("/{name}");
    }
    Ok(directory.to_owned())
}

/// Creates a directory that is removed with the draft.
fn directory(draft: &Draft, name: &str) -> Result<PathBuf, BuildError> {
    let path = draft.scratch().join(name);
    std::fs::create_dir(&path).map_err(BuildError::failed(format!("create {}", path.display())))?;
    Ok(path)
}

fn freeze(draft: Draft) -> Result<Layer, BuildError> {
    draft.freeze().map_err(BuildError::failed("store the layer"))
}
