//! Hands the nodes of a graph to threads, and starts the work that can go on beside them.

use super::seal::Sealer;
use super::{Place, Solver};
use crate::error::BuildError;
use crate::graph::{Node, NodeId, Op};
use crate::host::export;
use crate::host::session::Session;
use crate::key;
use crate::progress::Cancel;
use crate::queue::Queue;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{self, SyncSender};
use std::thread::Scope;
use std::time::Duration;

/// The wait for a step after which the contexts are read for later steps. A build that finds all
/// steps in the cache rarely waits that long.
const READ_AHEAD_AFTER: Duration = Duration::from_millis(200);

/// The end of a thread's work, which may be a panic.
type Report = std::thread::Result<Result<(), BuildError>>;

impl Solver<'_> {
    /// Solves all nodes, each on a thread of its own. The first failure cancels the others.
    pub(super) fn run_queue(&self, sealer: &mut Sealer) -> Result<(), BuildError> {
        let Session { cancel, request, .. } = self.build.session;
        let in_image = std::iter::successors(Some(self.graph.result), |node| key::base(&self.node(*node).op));
        let in_image: HashSet<NodeId> = in_image.filter(|_| export::needs_layers(request)).collect();
        let mut queue = Queue::new(&self.graph.nodes);
        let (sender, receiver) = mpsc::sync_channel(self.build.jobs + 1);
        let mut started = HashSet::new();
        let mut running = 0;
        let mut has_read_ahead = false;
        let mut failure = None;
        let is_run = |node: &Node| matches!(node.op, Op::Run(_));
        let mut runs_left = self.graph.nodes.iter().filter(|node| is_run(node)).count();
        let mut handle = |report: Report| match report.inspect_err(|_| cancel.cancel()) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => fail(&mut failure, error, cancel),
            Err(panic) => resume_unwind(panic),
        };
        std::thread::scope(|scope| {
            loop {
                while running < self.build.jobs && !cancel.is_cancelled() {
                    let Some(node) = queue.take() else { break };
                    started.insert(node);
                    runs_left -= usize::from(is_run(self.node(node)));
                    running += 1;
                    spawn(scope, &sender, Some(node), move || self.solve_node(node));
                }
                if running == 0 {
                    break;
                }
                match receiver.recv_timeout(READ_AHEAD_AFTER) {
                    Ok((Some(node), report)) => {
                        running -= 1;
                        handle(report);
                        queue.done(node);
                        if runs_left == 0 {
                            self.build.runner.release_idle();
                        }
                        if in_image.contains(&node) {
                            self.seal_top(node, sealer);
                        }
                    }
                    Ok((None, report)) => handle(report),
                    Err(_) if has_read_ahead => {}
                    Err(_) => {
                        has_read_ahead = true;
                        let later = (0..self.graph.nodes.len()).map(NodeId).filter(|node| !started.contains(node));
                        let later: Vec<NodeId> = later.collect();
                        spawn(scope, &sender, None, move || self.read_ahead(&later));
                    }
                }
            }
        });
        receiver.try_iter().for_each(|(_, report)| handle(report));
        failure.or_else(|| cancel.is_cancelled().then_some(BuildError::Cancelled)).map_or(Ok(()), Err)
    }

    /// Starts hashing the layer of a node, if it is solved.
    fn seal_top(&self, node: NodeId, sealer: &mut Sealer) {
        let top = self.trees[node.0].get().and_then(|tree| tree.parts.last());
        if let Some(Place::Store(layer)) = top.map(|part| part.place()) {
            sealer.start(&layer);
        }
    }

    /// Selects and hashes the files that `nodes` read from contexts, which keep the results. A
    /// misspelt name thus fails the build before the slow steps in front of it have ended.
    fn read_ahead(&self, nodes: &[NodeId]) -> Result<(), BuildError> {
        let session = self.build.session;
        for node in nodes.iter().map(|node| self.node(*node)) {
            for input in key::inputs(&node.op) {
                if matches!(self.node(input.from).op, Op::Context(_))
                    && let Err(error) = self.select(input, super::silent_task(session.cancel))
                {
                    let failed = session.stage_task(&self.stage(node), &self.title(node), |_| Err(error));
                    return failed.map_err(|error| self.step_error(node, error));
                }
            }
        }
        Ok(())
    }
}

/// Runs `work` on a new thread. Exactly one report follows, for which the channel must have space.
fn spawn<'scope>(
    scope: &'scope Scope<'scope, '_>,
    sender: &SyncSender<(Option<NodeId>, Report)>,
    node: Option<NodeId>,
    work: impl FnOnce() -> Result<(), BuildError> + Send + 'scope,
) {
    let own = sender.clone();
    let report = move || drop(own.send((node, catch_unwind(AssertUnwindSafe(work)))));
    if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, report) {
        drop(sender.send((node, Ok(Err(BuildError::failed("start a thread")(error))))));
    }
}

/// Records the first error that is not a cancellation, and stops the build.
fn fail(failure: &mut Option<BuildError>, error: BuildError, cancel: &Cancel) {
    if matches!(failure, None | Some(BuildError::Cancelled)) {
        *failure = Some(error);
    }
    cancel.cancel();
}
