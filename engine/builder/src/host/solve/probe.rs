//! Chooses among local and remote records before any step runs.
//!
//! Two things cannot be decided step by step. A remote cache may have the record of a step without
//! its layer, which is of use only if no step that runs reads that layer. And if this host and a
//! remote cache have both run a step, each has the later steps only on top of its own layer.

use super::{Hit, Place, Solver, silent_task};
use crate::graph::{NodeId, Op};
use crate::key;
use oci::Digest;

/// Returns the hit of each node that is certain to have one.
pub(super) fn choose(solver: &Solver<'_>) -> Vec<Option<Hit>> {
    let mut probe = Probe { solver, contexts: vec![Vec::new(); solver.graph.nodes.len()] };
    let local_first = probe.settle(false);
    let is_step = |op: &Op| !matches!(op, Op::Scratch | Op::Image(_) | Op::Context(_));
    let steps = solver.graph.nodes.iter().filter(|node| is_step(&node.op)).count();
    let count = |hits: &[Option<Hit>]| hits.iter().flatten().count();
    if count(&local_first) == steps {
        return local_first;
    }
    let remote_first = probe.settle(true);
    if count(&remote_first) > count(&local_first) { remote_first } else { local_first }
}

struct Probe<'a> {
    solver: &'a Solver<'a>,
    /// For each node, the content digests of its inputs from contexts, once they are known.
    contexts: Vec<Vec<(usize, Digest)>>,
}

impl Probe<'_> {
    /// Follows the records, and refuses those without a layer until no such layer is needed.
    fn settle(&mut self, remote_first: bool) -> Vec<Option<Hit>> {
        let mut needed = vec![false; self.contexts.len()];
        loop {
            let hits = self.follow(remote_first, &needed);
            self.mark_needed(&hits, &mut needed);
            let lacks_layer = |hit: &Option<Hit>| matches!(hit, Some(Hit { place: Place::Nowhere, .. }));
            if !hits.iter().zip(&needed).any(|(hit, needed)| *needed && lacks_layer(hit)) {
                return hits;
            }
        }
    }

    /// Looks up every step whose key is known without running anything.
    fn follow(&mut self, remote_first: bool, needed: &[bool]) -> Vec<Option<Hit>> {
        let solver = self.solver;
        let mut trees: Vec<Option<Digest>> = Vec::new();
        let mut hits = Vec::new();
        for (index, node) in solver.graph.nodes.iter().enumerate() {
            let hit = self.key(NodeId(index), &trees).and_then(|key| {
                let usable = |hit: &Hit| !needed[index] || !matches!(hit.place, Place::Nowhere);
                let local = solver.find_local(&key).filter(usable);
                if local.is_some() && !remote_first {
                    return local;
                }
                // If both have the same execution, the local layer spares a transfer.
                let is_new = |hit: &Hit| local.as_ref().is_none_or(|local| local.record.value != hit.record.value);
                solver.find_remote(&key).find(usable).filter(is_new).or(local)
            });
            trees.push(match &node.op {
                Op::Scratch => Some(key::empty_tree()),
                Op::Image(image) => Some(key::image_tree(image)),
                op => {
                    let base = key::base(op).map_or_else(|| Some(key::empty_tree()), |base| trees[base.0]);
                    base.zip(hit.as_ref()).map(|(base, hit)| key::stacked_tree(&base, &hit.record.value))
                }
            });
            hits.push(hit);
        }
        hits
    }

    /// Returns the key of a step that may be cached. An error comes again when the step is solved.
    fn key(&mut self, id: NodeId, trees: &[Option<Digest>]) -> Option<Digest> {
        let solver = self.solver;
        let node = self.solver.node(id);
        if node.no_cache || matches!(node.op, Op::Scratch | Op::Image(_) | Op::Context(_)) {
            return None;
        }
        let task = silent_task(solver.build.session.cancel);
        let base = match key::needed_base(&node.op) {
            Some(base) => Some(trees[base.0]?),
            None => None,
        };
        let mut contents = Vec::new();
        for (index, input) in key::inputs(&node.op).into_iter().enumerate() {
            let known = &mut self.contexts[id.0];
            contents.push(if !matches!(solver.node(input.from).op, Op::Context(_)) {
                solver.remembered(&key::selection(&node.op, index, &trees[input.from.0]?))?.value
            } else if let Some((_, digest)) = known.iter().find(|(other, _)| *other == index) {
                *digest
            } else {
                let (digest, _) = solver.content(node, index, input, task).ok()?;
                known.push((index, digest));
                digest
            });
        }
        solver.key(id, base.as_ref(), &contents, task).ok()
    }

    /// Marks the nodes whose layers the output, or a step that may run, reads.
    fn mark_needed(&self, hits: &[Option<Hit>], needed: &mut [bool]) {
        needed[self.solver.graph.result.0] = true;
        for (index, node) in self.solver.graph.nodes.iter().enumerate().rev() {
            if hits[index].is_none() {
                let inputs = key::inputs(&node.op).into_iter().map(|input| input.from);
                inputs.chain(key::needed_base(&node.op)).for_each(|input| needed[input.0] = true);
            }
            if let Some(base) = key::base(&node.op).filter(|_| needed[index]) {
                needed[base.0] = true;
            }
        }
    }
}
