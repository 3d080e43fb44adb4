//! The mesh and the steps of a run: their seeded generator, and their text form.
//!
//! A step is written as `ACTION@NODE[+ACTION@NODE]:DELAYms:HOLDs`. The second action follows after
//! the delay, and the repair after the hold. Node 0 is the database's, and the others follow it.

use crate::os::DiskFault;
use crate::random::Random;
use std::fmt;
use std::str::FromStr;

pub(crate) const NODES_MAX: usize = 7;

/// The protection of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Database {
    Absent,
    Plain,
    Single,
    /// It is also `single`.
    Standby,
}

/// The features that a seed switches on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) nodes: usize,
    pub(crate) sites: usize,
    pub(crate) database: Database,
    pub(crate) has_migration: bool,
    pub(crate) has_schedule: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    PowerCut,
    /// The power fails within the host's next writes.
    PowerCutAtWrite,
    PowerCutOfAll,
    /// The host dies, and comes back with the disk that it had after the set-up.
    OldImage,
    KilledNode,
    Pause,
    Disk(DiskFault),
    /// The links of the host to all others, or only to the next, are broken.
    Cut {
        to_all: bool,
        outgoing: bool,
        incoming: bool,
    },
    /// The host's clock is wrong by this many ms.
    ClockJump(i64),
    /// `stack deploy`, with the behaviour of the new containers.
    Deploy(&'static str),
    /// `service update`, with the service, the behaviour of its containers and further flags.
    Update(&'static str, &'static str, &'static str),
    Rollback,
    Rotate,
    /// `node drain`, with its flag for volumes.
    Drain(&'static str),
    MoveVolume,
    /// `mesh down`. After a reboot, the host is off until the repair.
    Down {
        reboots: bool,
    },
    AddService,
    RemoveService,
}

const UNDO: &str = "--update-failure-action rollback";

const ACTIONS: &[(&str, Action)] = &[
    ("power-cut", Action::PowerCut),
    ("power-cut-at-write", Action::PowerCutAtWrite),
    ("power-cut-of-all", Action::PowerCutOfAll),
    ("old-image", Action::OldImage),
    ("killed-node", Action::KilledNode),
    ("pause", Action::Pause),
    ("hung-disk", Action::Disk(DiskFault::Hung)),
    ("full-disk", Action::Disk(DiskFault::Full)),
    ("read-only-disk", Action::Disk(DiskFault::ReadOnly)),
    ("partition", Action::Cut { to_all: true, outgoing: true, incoming: true }),
    ("no-sending", Action::Cut { to_all: true, outgoing: true, incoming: false }),
    ("no-receiving", Action::Cut { to_all: true, outgoing: false, incoming: true }),
    ("broken-link", Action::Cut { to_all: false, outgoing: true, incoming: true }),
    ("one-way-link", Action::Cut { to_all: false, outgoing: true, incoming: false }),
    ("clock-ahead", Action::ClockJump(40_000)),
    ("clock-behind", Action::ClockJump(-40_000)),
    ("deploy", Action::Deploy("good")),
    ("deploy-crashing", Action::Deploy("crashing")),
    ("deploy-bad-migration", Action::Deploy("bad-migration")),
    ("update-app", Action::Update("app", "good", "--replicas 2 --update-order start-first")),
    ("replace-app", Action::Update("app", "good", "--replicas 3 --update-order stop-first")),
    ("crashing-app", Action::Update("app", "crashing", "--update-failure-action pause")),
    ("unready-app-undone", Action::Update("app", "unready", UNDO)),
    ("update-db", Action::Update("db", "good", "")),
    ("crashing-db-undone", Action::Update("db", "crashing", UNDO)),
    ("rollback-app", Action::Rollback),
    ("rotate", Action::Rotate),
    ("drain-leave", Action::Drain("--leave-volumes")),
    ("drain-move", Action::Drain("--move-volumes")),
    ("move-volume", Action::MoveVolume),
    ("stop", Action::Down { reboots: false }),
    ("reboot", Action::Down { reboots: true }),
    ("add-service", Action::AddService),
    ("remove-service", Action::RemoveService),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) actions: Vec<(Action, usize)>,
    pub(crate) delay_ms: u64,
    pub(crate) hold_s: u64,
}

impl Action {
    pub(crate) fn is_fault(self) -> bool {
        ACTIONS.iter().take_while(|(_, action)| !matches!(action, Self::Deploy(_))).any(|(_, fault)| *fault == self)
    }
}

impl Setup {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut random = Random::new(seed);
        Self {
            nodes: random.pick(&[1, 2, 2, 3, 3, 3, 3, 3, 4, 5, NODES_MAX]),
            sites: random.pick(&[1, 1, 2]),
            database: random.pick(&[
                Database::Absent,
                Database::Plain,
                Database::Single,
                Database::Standby,
                Database::Standby,
            ]),
            has_migration: random.pick(&[false, true]),
            has_schedule: random.pick(&[false, false, true]),
        }
    }
}

impl Step {
    /// Returns the first steps of a seed. They use about half of all actions.
    pub(crate) fn generate(seed: u64, count: usize) -> Vec<Self> {
        let mut random = Random::new(!seed);
        let mut enabled = Vec::from_iter(ACTIONS.iter().map(|(_, action)| *action).filter(|_| random.below(2) == 0));
        enabled.push(Action::Deploy("good"));
        let step = |_| {
            let mut actions = Vec::from_iter(
                (0..random.pick(&[1, 2, 2, 2])).map(|_| (random.pick(&enabled), random.pick(&[0, 0, 1, 2]))),
            );
            // Without a second copy, an old disk would have the only data that is left.
            if actions.iter().any(|(action, _)| *action == Action::OldImage) {
                actions.retain(|(action, _)| *action == Action::OldImage || !action.is_fault());
                actions.dedup_by_key(|(action, _)| *action);
            }
            Self {
                actions,
                delay_ms: random.pick(&[0, 20, 200, 1_000, 3_000]),
                hold_s: random.pick(&[0, 2, 8, 8, 20, 20, 70]),
            }
        };
        (0..count).map(step).collect()
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |(action, node): &(Action, usize)| {
            let (name, _) = ACTIONS.iter().find(|(_, named)| named == action).expect("each action has a name");
            format!("{name}@{node}")
        };
        write!(f, "{}:{}ms:{}s", Vec::from_iter(self.actions.iter().map(word)).join("+"), self.delay_ms, self.hold_s)
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let action = |word: &str| {
            let (name, node) = word.split_once('@')?;
            Some((ACTIONS.iter().find(|(known, _)| *known == name)?.1, node.parse().ok()?))
        };
        let parse = || {
            let [actions, delay, hold] = Vec::from_iter(text.trim().split(':'))[..] else { return None };
            Some(Self {
                actions: actions.split('+').map(action).collect::<Option<_>>()?,
                delay_ms: delay.strip_suffix("ms")?.parse().ok()?,
                hold_s: hold.strip_suffix('s')?.parse().ok()?,
            })
        };
        parse().ok_or_else(|| {
            let names = Vec::from_iter(ACTIONS.iter().map(|(name, _)| *name)).join(", ");
            format!("expected a step such as deploy@1+pause@0:200ms:8s; the actions are {names}")
        })
    }
}
