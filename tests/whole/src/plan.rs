//! The mesh and the steps of a run: their seeded generator, and their text form.
//!
//! A step is written as `ACTION@NODE[+ACTION@NODE]:DELAYms:HOLDs`. The second action follows after
//! the delay, and the repair after the hold. Node 0 is the database's, or n1. The others follow
//! it in a ring.
//! The delay `arrival` ends when a host gets a volume.

mod objects;

pub(crate) use objects::{MISTAKE, Mistake, Object, ROBOT, SERVICE};

use crate::os::DiskFault;
use crate::random::Random;
use clap::ValueEnum as _;
use std::fmt;
use std::str::FromStr;

pub(crate) const NODES_MAX: u8 = 7;

/// A part of the shop or the mesh that a seed may switch on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Feature {
    /// The nodes alternate between two sites
    TwoSites,
    /// The last node is of a newer build
    TwoLevels,
    /// The shop has a database with a volume
    Database,
    /// The database has the partition class `single`
    Single,
    /// The database is `single`, and has a standby
    Standby,
    /// The standby is renewed every minute, and not every 5 s
    RareCopies,
    /// The database has scheduled backups
    Backup,
    /// A job must succeed before each deploy of the application
    Migration,
    /// The shop has a scheduled job, and two further jobs must not lose a run
    Schedule,
    /// Further services have the partition classes `hold`, `majority` and `single`
    Classes,
    /// A further service is autoscaled
    Autoscale,
    /// The containers have addresses, the hosts ping them, and each has a proxy
    Network,
    /// A floating address follows the database, if there is one
    Address,
    /// The last of at least three nodes is a worker
    Worker,
    /// The application's image comes from an outside registry
    Registry,
    /// It comes from the mesh's own registry
    MeshRegistry,
    /// The shop is a project, and the robot of another one reads the API
    Projects,
    /// In the end, empty hosts restore a backup of the whole mesh
    NewHosts,
    /// Alerts go to a webhook
    Receiver,
}

/// The mesh of a run.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) nodes: usize,
    pub(crate) features: Vec<Feature>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    PowerCut,
    /// The power fails within the host's next writes.
    PowerCutAtWrite,
    /// All hosts lose power, and only this one boots before the repair.
    PowerCutOfAll,
    /// The host loses power, and boots at once.
    Reset,
    /// The host dies, and comes back with the disk that it had after the set-up.
    OldImage,
    /// The host reboots without its folder of volumes.
    MissingVolumes,
    /// Somebody deletes the host's standby copies.
    LostCopies,
    /// The node restarts with a table whose file is unreadable.
    DamagedTable,
    /// The node restarts with one bit of each service's definition changed in that file.
    FlippedBit,
    /// The node is evicted, and an empty host of its name begins to join.
    Replace,
    /// A copy of the host boots beside it.
    Clone,
    /// All links break, and the operator recovers the group for locks on two hosts.
    RecoverTwice,
    RegistryOutage,
    KilledNode,
    /// The replicas on the host die of SIGKILL.
    KilledReplicas,
    Pause,
    Disk(DiskFault),
    /// The links of the host to all others, or only to the next, are broken.
    Cut {
        to_all: bool,
        outgoing: bool,
        incoming: bool,
    },
    /// The host and the next one reach only each other.
    Split,
    /// The host's clock is wrong by this many ms.
    ClockJump(i64),
    /// `stack deploy`, with the behaviour of the new containers.
    Deploy(&'static str),
    /// Pushes another image under the application's tag, and deploys.
    DeployImage,
    /// A deploy that waits for the promotion of its canaries.
    Canary,
    /// `service update`, with the service, the behaviour of its containers and further flags.
    Update(&'static str, &'static str, &'static str),
    /// Replaces the instance of a `single` service that has no volume.
    Handover,
    /// Makes that service `single` with one replica, or `available` with three.
    Class {
        is_single: bool,
    },
    /// Gives the autoscaled service a load that needs this many replicas.
    Load(u32),
    Rollback,
    Rotate,
    /// `node drain`, with its flag for volumes.
    Drain(&'static str),
    MoveVolume,
    /// `mesh down`. After a reboot, the host is off until the repair.
    Down {
        reboots: bool,
    },
    /// `mesh leave`. The repair joins an empty host of that name.
    Leave,
    /// Gives the node a label that the services avoid.
    Exclude,
    Backup,
    /// Restores the backup of the mesh's state that was made after the set-up.
    Restore,
    Add(Object),
    Remove(Object),
    /// The repair undoes it.
    Make(Mistake),
}

const ARRIVAL: &str = "arrival";
const UNDO: &str = "--update-failure-action rollback";

const ACTIONS: &[(&str, Action)] = &[
    ("power-cut", Action::PowerCut),
    ("power-cut-at-write", Action::PowerCutAtWrite),
    ("power-cut-of-all", Action::PowerCutOfAll),
    ("reset", Action::Reset),
    ("old-image", Action::OldImage),
    ("missing-volumes", Action::MissingVolumes),
    ("lost-copies", Action::LostCopies),
    ("damaged-table", Action::DamagedTable),
    ("flipped-bit", Action::FlippedBit),
    ("replace", Action::Replace),
    ("clone", Action::Clone),
    ("recover-twice", Action::RecoverTwice),
    ("registry-outage", Action::RegistryOutage),
    ("killed-node", Action::KilledNode),
    ("killed-replicas", Action::KilledReplicas),
    ("pause", Action::Pause),
    ("hung-disk", Action::Disk(DiskFault::Hung)),
    ("low-disk", Action::Disk(DiskFault::Low)),
    ("full-disk", Action::Disk(DiskFault::Full)),
    ("read-only-disk", Action::Disk(DiskFault::ReadOnly)),
    ("partition", Action::Cut { to_all: true, outgoing: true, incoming: true }),
    ("no-sending", Action::Cut { to_all: true, outgoing: true, incoming: false }),
    ("no-receiving", Action::Cut { to_all: true, outgoing: false, incoming: true }),
    ("broken-link", Action::Cut { to_all: false, outgoing: true, incoming: true }),
    ("one-way-link", Action::Cut { to_all: false, outgoing: true, incoming: false }),
    ("split", Action::Split),
    ("clock-ahead", Action::ClockJump(40_000)),
    ("clock-behind", Action::ClockJump(-40_000)),
    ("deploy", Action::Deploy("good")),
    ("deploy-crashing", Action::Deploy("crashing")),
    ("deploy-bad-migration", Action::Deploy("bad-migration")),
    ("deploy-image", Action::DeployImage),
    ("canary", Action::Canary),
    ("update-app", Action::Update("app", "good", "--replicas 2 --update-order start-first")),
    ("replace-app", Action::Update("app", "good", "--replicas 3 --update-order stop-first")),
    ("crashing-app", Action::Update("app", "crashing", "--update-failure-action pause")),
    ("unready-app-undone", Action::Update("app", "unready", UNDO)),
    ("update-db", Action::Update("db", "good", "")),
    ("crashing-db-undone", Action::Update("db", "crashing", UNDO)),
    ("imageless-app-undone", Action::Update("app", "imageless", UNDO)),
    ("imageless-db-undone", Action::Update("db", "imageless", UNDO)),
    ("handover", Action::Handover),
    ("to-single", Action::Class { is_single: true }),
    ("to-available", Action::Class { is_single: false }),
    ("low-load", Action::Load(1)),
    ("high-load", Action::Load(4)),
    ("rollback-app", Action::Rollback),
    ("rotate", Action::Rotate),
    ("drain-leave", Action::Drain("--leave-volumes")),
    ("drain-move", Action::Drain("--move-volumes")),
    ("move-volume", Action::MoveVolume),
    ("stop", Action::Down { reboots: false }),
    ("reboot", Action::Down { reboots: true }),
    ("leave", Action::Leave),
    ("exclude", Action::Exclude),
    ("backup", Action::Backup),
    ("restore", Action::Restore),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) actions: Vec<(Action, usize)>,
    /// `None` waits for the arrival of a volume.
    pub(crate) delay_ms: Option<u64>,
    pub(crate) hold_s: u64,
}

impl Action {
    /// Returns all actions with their names.
    pub(crate) fn all() -> impl Iterator<Item = (String, Self)> {
        let of_object = |object: &Object| {
            let noun = object.noun.replace(" --", "-").replace(' ', "-");
            [(format!("add-{noun}"), Self::Add(*object)), (format!("remove-{noun}"), Self::Remove(*object))]
        };
        let mistakes = objects::MISTAKES.iter().map(|mistake| (mistake.kind.to_string(), Self::Make(*mistake)));
        let named = ACTIONS.iter().map(|(name, action)| ((*name).to_owned(), *action));
        named.chain(objects::OBJECTS.iter().flat_map(of_object)).chain(mistakes)
    }

    /// Returns what the action needs, if the mesh lacks that.
    pub(crate) fn lacks(self, setup: &Setup) -> Option<String> {
        let feature = |feature| (!setup.has(feature)).then(|| format!("the feature {feature}"));
        let nodes = |count| (setup.nodes < count).then(|| format!("{count} nodes"));
        let members = |count| (setup.members() < count).then(|| format!("{count} nodes that are no workers"));
        match self {
            Self::Update("db", ..) | Self::MissingVolumes => feature(Feature::Database),
            Self::MoveVolume => feature(Feature::Database).or_else(|| nodes(2)),
            Self::Backup => feature(Feature::Backup),
            Self::LostCopies => feature(Feature::Standby),
            Self::Deploy("bad-migration") => feature(Feature::Migration),
            Self::DeployImage if setup.has(Feature::MeshRegistry) => None,
            Self::DeployImage | Self::RegistryOutage => feature(Feature::Registry),
            Self::Handover | Self::Class { .. } => feature(Feature::Classes),
            Self::Load(_) => feature(Feature::Autoscale),
            Self::Cut { .. } => nodes(2),
            Self::Split => nodes(3),
            // Each of the two groups would grant the lease.
            Self::RecoverTwice if setup.has(Feature::Single) || setup.has(Feature::Classes) => {
                Some("a mesh without a `single` service".to_owned())
            }
            Self::Replace | Self::RecoverTwice => members(3),
            Self::Make(mistake) => {
                mistake.hosts(setup, 0).is_none().then(|| "what `hosts` in plan/objects.rs asks for".to_owned())
            }
            _ => members(if self.destroys() || self == Self::Clone { 2 } else { 1 }),
        }
    }

    /// Returns true for a command that only another action can make fail.
    pub(crate) fn must_succeed(self) -> bool {
        matches!(
            self,
            Self::Deploy("good")
                | Self::DeployImage
                | Self::Update(_, "good", _)
                | Self::Handover
                | Self::Class { .. }
                | Self::Load(_)
                | Self::Rotate
                | Self::Add(_)
                | Self::Remove(_)
        )
    }

    /// Returns true if both in one step could destroy all copies of something, or confuse a check.
    pub(crate) fn excludes(self, other: Self) -> bool {
        self.destroys() && other.destroys() || self.stands_alone() || other.stands_alone()
    }

    pub(crate) fn is_fault(self) -> bool {
        ACTIONS.iter().take_while(|(_, action)| !matches!(action, Self::Deploy(_))).any(|(_, fault)| *fault == self)
    }

    /// Returns true for a fault that may excuse an outage, a loss or a repeated job.
    pub(crate) fn may_harm(self) -> bool {
        match self {
            Self::RegistryOutage | Self::ClockJump(_) | Self::Disk(DiskFault::Low) | Self::Clone => false,
            Self::Make(mistake) => mistake.needs_restart(),
            _ => self.is_fault(),
        }
    }

    /// Returns true if no check knows what to expect of a second action in the same step.
    fn stands_alone(self) -> bool {
        matches!(self, Self::Clone | Self::RecoverTwice) || matches!(self, Self::Make(it) if it.needs_restart())
    }

    pub(crate) fn stops_node(self) -> bool {
        matches!(self, Self::Down { .. } | Self::Leave)
    }

    /// Returns true if the host loses what its disk had.
    pub(crate) fn destroys(self) -> bool {
        matches!(
            self,
            Self::OldImage | Self::LostCopies | Self::DamagedTable | Self::FlippedBit | Self::Replace | Self::Leave
        )
    }
}

impl Setup {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let nodes = random.pick(&[1, 2, 2, 3, 3, 3, 3, 3, 4, 5, NODES_MAX]).into();
        let features = Feature::value_variants().iter().copied().filter(|_| random.below(2) == 0).collect();
        let drawn = Self { nodes, features };
        Self { nodes, features: drawn.features.iter().copied().filter(|feature| drawn.has(*feature)).collect() }
    }

    /// Returns true if the feature is named, or if one that is named needs it.
    pub(crate) fn has(&self, feature: Feature) -> bool {
        let is_named = |feature| self.features.contains(&feature);
        match feature {
            Feature::Database => is_named(feature) || self.has(Feature::Single) || is_named(Feature::Backup),
            Feature::Single => is_named(feature) || is_named(Feature::Standby),
            Feature::Standby | Feature::Backup | Feature::TwoLevels => is_named(feature) && self.nodes > 1,
            Feature::Network => is_named(feature) || is_named(Feature::Address),
            Feature::MeshRegistry => is_named(feature) && !is_named(Feature::Registry),
            Feature::Worker => is_named(feature) && self.nodes > 2,
            _ => is_named(feature),
        }
    }

    /// Returns the number of nodes that are no workers. They come first.
    pub(crate) fn members(&self) -> usize {
        self.nodes - usize::from(self.has(Feature::Worker))
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no feature is hidden").get_name())
    }
}

/// Writes the flags that select the mesh.
impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.features.iter().map(Feature::to_string);
        let flag = if self.features.is_empty() { "" } else { " --features " };
        write!(f, "--nodes {}{flag}{}", self.nodes, Vec::from_iter(names).join(","))
    }
}

impl Step {
    /// Returns the first steps of a seed. They use about half of the actions, and a few objects.
    pub(crate) fn generate(seed: u64, setup: &Setup, count: usize) -> Vec<Self> {
        let mut random = Random::new(!seed);
        let one_in = |action: &Action| if ACTIONS.iter().any(|(_, named)| named == action) { 2 } else { 5 };
        let mut enabled = Vec::from_iter(Action::all().map(|it| it.1).filter(|it| random.below(one_in(it)) == 0));
        enabled.retain(|action| action.lacks(setup).is_none());
        enabled.push(Action::Deploy("good"));
        let step = |_| {
            let any = random.below(setup.nodes);
            let mut actions = Vec::from_iter(
                (0..random.pick(&[1, 2, 2, 2])).map(|_| (random.pick(&enabled), random.pick(&[0, 0, 1, 2, any]))),
            );
            if let [(first, _), (second, _)] = actions[..]
                && first.excludes(second)
            {
                actions.pop();
            }
            let (first, _) = actions[0];
            let may_move = first.stops_node() || matches!(first, Action::Drain(_) | Action::MoveVolume);
            Self {
                actions,
                delay_ms: Some(random.pick(&[0, 20, 200, 1_000, 3_000])).filter(|_| !may_move || random.below(3) > 0),
                hold_s: random.pick(&[0, 2, 8, 8, 20, 20, 70]),
            }
        };
        (0..count).map(step).collect()
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Self::all().find(|(_, named)| named == self).expect("each action has a name").0)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |(action, node): &(Action, usize)| format!("{action}@{node}");
        let delay = self.delay_ms.map_or_else(|| ARRIVAL.to_owned(), |ms| format!("{ms}ms"));
        write!(f, "{}:{delay}:{}s", Vec::from_iter(self.actions.iter().map(word)).join("+"), self.hold_s)
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let action = |word: &str| {
            let (name, node) = word.split_once('@').unwrap_or((word, ""));
            let (_, action) = Action::all()
                .find(|(known, _)| known == name)
                .ok_or_else(|| format!("unknown action `{name}`; --actions lists all"))?;
            Ok((action, node.parse::<u8>().map_err(|_| "expected @ and a node's number after each action")?.into()))
        };
        let time = |text: &str, unit| {
            let number = text.strip_suffix(unit).and_then(|number| number.parse::<u16>().ok());
            number.map(u64::from).ok_or_else(|| format!("expected a time such as 20{unit} in place of {text}"))
        };
        let parts = Vec::from_iter(text.trim().split(':'));
        let actions = parts[0].split('+').map(action).collect::<Result<_, String>>()?;
        let [_, delay, hold] = parts[..] else {
            return Err("expected ACTIONS:DELAY:HOLD, such as deploy@1+pause@0:200ms:8s".to_owned());
        };
        Ok(Self {
            actions,
            delay_ms: (delay != ARRIVAL).then(|| time(delay, "ms")).transpose()?,
            hold_s: time(hold, "s")?,
        })
    }
}
