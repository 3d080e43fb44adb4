//! The order in which the nodes of a graph are solved: the longest remaining path goes first.

use crate::graph::{Node, NodeId, Op};
use crate::key;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The assumed duration of a RUN step, in units of any other step.
const RUN_WEIGHT: usize = 10;

/// Hands out each node once all the nodes that it reads are done.
#[derive(Debug)]
pub struct Queue {
    /// For each node, the number of its inputs that are not done.
    waiting: Vec<usize>,
    readers: Vec<Vec<usize>>,
    /// For each node, the weight of the longest path from it to the end of the build.
    path: Vec<usize>,
    ready: BinaryHeap<(usize, Reverse<usize>)>,
}

impl Queue {
    /// Creates the queue. Every node must come after its inputs.
    #[must_use]
    pub fn new(nodes: &[Node]) -> Self {
        let mut waiting = vec![0; nodes.len()];
        let mut readers = vec![Vec::new(); nodes.len()];
        for (index, node) in nodes.iter().enumerate() {
            for input in key::inputs(&node.op).iter().map(|input| input.from).chain(key::base(&node.op)) {
                waiting[index] += 1;
                readers[input.0].push(index);
            }
        }
        let mut path = vec![0; nodes.len()];
        for (index, node) in nodes.iter().enumerate().rev() {
            let weight = if matches!(node.op, Op::Run(_)) { RUN_WEIGHT } else { 1 };
            path[index] = weight + readers[index].iter().map(|reader| path[*reader]).max().unwrap_or(0);
        }
        let ready = (0..nodes.len()).filter(|index| waiting[*index] == 0);
        let ready = ready.map(|index| (path[index], Reverse(index))).collect();
        Self { waiting, readers, path, ready }
    }

    /// Takes the most urgent node that can be solved now.
    pub fn take(&mut self) -> Option<NodeId> {
        self.ready.pop().map(|(_, Reverse(index))| NodeId(index))
    }

    /// Records that a node from [`take`](Self::take) is solved.
    pub fn done(&mut self, node: NodeId) {
        for reader in std::mem::take(&mut self.readers[node.0]) {
            self.waiting[reader] -= 1;
            if self.waiting[reader] == 0 {
                self.ready.push((self.path[reader], Reverse(reader)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Location;
    use crate::graph::Workdir;

    fn node(base: Option<usize>) -> Node {
        let step = |base| Op::Workdir(Workdir { base: NodeId(base), path: "/".into(), user: String::new() });
        Node {
            op: base.map_or(Op::Scratch, step),
            stage: String::new(),
            position: (1, 1),
            instruction: String::new(),
            location: Location::default(),
            no_cache: false,
        }
    }

    #[test]
    fn the_longest_path_goes_first_and_inputs_go_before_readers() {
        let mut queue = Queue::new(&[None, Some(0), Some(0), Some(2), Some(3)].map(node));
        assert_eq!((queue.take(), queue.take()), (Some(NodeId(0)), None));
        queue.done(NodeId(0));
        assert_eq!((queue.take(), queue.take(), queue.take()), (Some(NodeId(2)), Some(NodeId(1)), None));
        queue.done(NodeId(2));
        assert_eq!((queue.take(), queue.take()), (Some(NodeId(3)), None));
    }
}
