//! The faults, and their repairs.

use super::stack::{Roles, Stack};
use integration::Random;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    KillPostgres,
    KillPatroni,
    KillContainer,
    KillNode,
    PowerCut,
    Partition,
    FreezePatroni,
    FreezeContainer,
    FreezeNode,
}

/// The role of the node that a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Primary,
    SynchronousStandby,
    GroupLeader,
}

impl Target {
    pub(super) fn node(self, roles: Roles) -> usize {
        match self {
            Self::Primary => roles.primary,
            Self::SynchronousStandby => roles.synchronous,
            Self::GroupLeader => roles.group_leader,
        }
    }
}

/// Returns the sequence of `seed`. It goes through all cases in a random order before one repeats.
pub(super) fn sequence(seed: u32) -> impl Iterator<Item = (Fault, Target)> {
    use Fault::{FreezeContainer, FreezeNode, FreezePatroni, KillContainer, KillNode, KillPatroni, KillPostgres};
    use Fault::{Partition, PowerCut};
    let of_node = [KillNode, FreezeNode, PowerCut, Partition];
    let of_server = [KillPostgres, KillPatroni, KillContainer, FreezeContainer];
    let mut random = Random::new(&format!("patroni {seed}"));
    let mut left = Vec::new();
    std::iter::repeat_with(move || {
        if left.is_empty() {
            left.extend(of_node.into_iter().chain(of_server).chain([FreezePatroni]).map(|f| (f, Target::Primary)));
            left.extend([PowerCut, Partition].into_iter().chain(of_server).map(|f| (f, Target::SynchronousStandby)));
            left.extend(of_node.map(|fault| (fault, Target::GroupLeader)));
        }
        left.swap_remove(random.below(left.len()))
    })
}

fn signal(pids: &[i32], signal: Signal) {
    for pid in pids {
        // A short-lived process of the container may be gone.
        let _ = kill(Pid::from_raw(*pid), signal);
    }
}

impl Fault {
    /// Returns true if the fault lasts until its repair. Shoal or Patroni undo the others.
    pub(super) fn lasts(self) -> bool {
        !matches!(self, Self::KillPostgres | Self::KillPatroni | Self::KillContainer)
    }

    /// Returns true if the node takes no part in the consensus group during the fault.
    pub(super) fn silences_node(self) -> bool {
        matches!(self, Self::KillNode | Self::FreezeNode | Self::PowerCut | Self::Partition)
    }

    /// Causes the fault, and returns the processes that got a signal.
    pub(super) fn inject(self, stack: &Stack, index: usize) -> Vec<i32> {
        let node = &stack.mesh.nodes[index];
        let server = stack.server(index).expect("the stack is healthy");
        let pids = match self {
            Self::PowerCut => {
                node.host.power_off();
                return Vec::new();
            }
            Self::Partition => {
                stack.mesh.lan.cable(node.plug, false);
                return Vec::new();
            }
            Self::KillPostgres => server.processes(&["--oldest", "--exact", "postgres"]),
            // Patroni's first process acts as the container's init, and its child does the work.
            Self::KillPatroni | Self::FreezePatroni => {
                server.processes(&["--oldest", "--parent", &server.init.to_string(), "--exact", "patroni"])
            }
            Self::KillContainer => vec![server.init],
            Self::FreezeContainer => server.processes(&[]),
            Self::KillNode | Self::FreezeNode => vec![node.agent()],
        };
        assert!(!pids.is_empty(), "{self:?} finds no process");
        let is_freeze = matches!(self, Self::FreezePatroni | Self::FreezeContainer | Self::FreezeNode);
        signal(&pids, if is_freeze { Signal::SIGSTOP } else { Signal::SIGKILL });
        pids
    }

    pub(super) fn repair(self, stack: &Stack, index: usize, pids: &[i32]) {
        let node = &stack.mesh.nodes[index];
        match self {
            Self::KillPostgres | Self::KillPatroni | Self::KillContainer => {}
            Self::KillNode | Self::PowerCut => {
                node.host.power_on();
                node.up(None);
            }
            Self::Partition => stack.mesh.lan.cable(node.plug, true),
            Self::FreezePatroni | Self::FreezeContainer | Self::FreezeNode => signal(pids, Signal::SIGCONT),
        }
    }
}
