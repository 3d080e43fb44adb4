//! The seeded generator of steps. A step depends only on the seed and its number.

use integration::Random;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    Database,
    Web,
}

impl Service {
    pub(crate) const ALL: [Self; 2] = [Self::Database, Self::Web];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Database => "postgres",
            Self::Web => "web",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    FullDisk,
    FrozenDisk,
    /// The node restarts with one bit of each service's definition changed in its table file.
    FlippedBit,
    /// The node restarts with half of its table file.
    DamagedTable,
    /// The host reboots without its folder of volumes.
    MissingVolumes,
    PowerCut,
    /// All hosts lose power, and only this one boots before the repair.
    PowerCutOfAll,
    /// The node's process is killed. Its containers keep running.
    KilledNode,
    /// The host reaches the clients, but no other host.
    Partition,
    ClosedOverlayPort,
    FrozenProxy,
}

impl Fault {
    /// Returns true if the fault alone can end a replica of `service` on its node.
    pub(crate) fn stops(self, service: Service) -> bool {
        match self {
            Self::PowerCut | Self::PowerCutOfAll | Self::MissingVolumes => true,
            Self::FullDisk | Self::FrozenDisk => service == Service::Database,
            Self::FlippedBit
            | Self::DamagedTable
            | Self::KilledNode
            | Self::Partition
            | Self::ClosedOverlayPort
            | Self::FrozenProxy => false,
        }
    }
}

const FAULTS: [Fault; 11] = [
    Fault::FullDisk,
    Fault::FrozenDisk,
    Fault::FlippedBit,
    Fault::DamagedTable,
    Fault::MissingVolumes,
    Fault::PowerCut,
    Fault::PowerCutOfAll,
    Fault::KilledNode,
    Fault::Partition,
    Fault::ClosedOverlayPort,
    Fault::FrozenProxy,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    Good,
    Crashing,
    NeverReady,
    MissingImage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    /// `service update`, with further flags.
    Update(Service, Release, &'static str),
    Rollback(Service),
    /// `node drain`, with its flag for volumes.
    Drain(&'static str),
    /// Removes the node's label that both services require.
    RemoveLabel,
    /// Restores the backup of an earlier step.
    Restore,
}

impl Command {
    /// Returns true if the command can change the definition of `service`.
    pub(crate) fn deploys(self, service: Service) -> bool {
        match self {
            Self::Update(target, ..) | Self::Rollback(target) => target == service,
            Self::Restore => true,
            Self::Drain(_) | Self::RemoveLabel => false,
        }
    }

    /// Returns true if the command can move a replica of `service` to another node.
    pub(crate) fn moves(self, service: Service) -> bool {
        match service {
            Service::Database => self == Self::Drain("--move-volumes"),
            Service::Web => self.deploys(service) || matches!(self, Self::Drain(_) | Self::RemoveLabel),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Fault(Fault),
    Command(Command),
}

/// The actions of one step, each with its node. Nodes are counted from the database's node.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) actions: Vec<(Action, usize)>,
    /// The time between the starts of the actions.
    pub(crate) delay: Duration,
}

impl Plan {
    pub(crate) fn generate(seed: u32, step: u32) -> Self {
        let mut random = Random::new(&format!("{seed} {step}"));
        loop {
            let first = action(&mut random);
            let second = action(&mut random);
            if can_follow(first, second) {
                return Self {
                    actions: vec![first, second],
                    delay: Duration::from_millis(random.pick(&[200, 1000, 3000])),
                };
            }
        }
    }
}

/// Returns false if the second fault needs a disk or process that the first has taken away.
fn can_follow(first: (Action, usize), second: (Action, usize)) -> bool {
    let (Action::Fault(earlier), Action::Fault(later)) = (first.0, second.0) else { return first != second };
    let is_external =
        matches!(later, Fault::PowerCut | Fault::PowerCutOfAll | Fault::Partition | Fault::ClosedOverlayPort);
    earlier != Fault::PowerCutOfAll && (first.1 != second.1 || is_external && earlier != later)
}

fn action(random: &mut Random) -> (Action, usize) {
    let choices = [Action::Fault(random.pick(&FAULTS)), Action::Command(command(random))];
    let action = random.pick(&choices);
    (action, if action == Action::Fault(Fault::MissingVolumes) { 0 } else { random.pick(&[0, 0, 1, 2]) })
}

fn command(random: &mut Random) -> Command {
    let service = random.pick(&Service::ALL);
    let on_failure = random.pick(&["--update-failure-action pause", "--update-failure-action rollback"]);
    let shape = random.pick(&[
        "--replicas 1 --update-order start-first",
        "--replicas 1 --update-order stop-first",
        "--replicas 2 --update-order start-first",
        "--replicas 3 --update-order stop-first",
    ]);
    random.pick(&[
        Command::Update(Service::Web, Release::Good, shape),
        Command::Update(Service::Database, Release::Good, on_failure),
        Command::Update(service, Release::Crashing, on_failure),
        Command::Update(service, Release::NeverReady, on_failure),
        Command::Update(service, Release::MissingImage, on_failure),
        Command::Rollback(service),
        Command::Drain(""),
        Command::Drain("--leave-volumes"),
        Command::Drain("--move-volumes"),
        Command::Drain("--move-volumes"),
        Command::RemoveLabel,
        Command::Restore,
    ])
}
