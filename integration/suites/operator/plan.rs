//! The steps: their seeded generator, and their text form.
//!
//! A step is written as `ACTION[@NODE][+ACTION[@NODE]][:obey|:wait][:DELAYms]`, or as `new-hosts`.
//! Node 0 is the database's home, 1 has its standby, and 2 is the third one. A list has commas
//! between its steps, and `all` stands for a list with each kind of action.

use integration::Random;
use std::fmt;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    Database,
    App,
    /// nginx, in front of the application.
    Web,
}

impl Service {
    pub(crate) const ALL: [Self; 3] = [Self::Database, Self::App, Self::Web];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Database => "shop_db",
            Self::App => "shop_app",
            Self::Web => "shop_web",
        }
    }

    /// Returns the port on which it listens and is published.
    pub(crate) fn port(self) -> u16 {
        match self {
            Self::Database => 5432,
            Self::App => 8000,
            Self::Web => 8080,
        }
    }

    /// Returns the host name of its HTTP route.
    pub(crate) fn host(self) -> String {
        format!("{self:?}.example.com").to_lowercase()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    FullDisk,
    HungDisk,
    /// The repair is a reboot.
    ReadOnlyDisk,
    /// The node restarts with one bit of each service's definition changed in its table file.
    FlippedBit,
    /// The node restarts with half of its table file.
    DamagedTable,
    /// The host reboots without its folder of volumes.
    MissingVolumes,
    /// The host dies, and the repair puts it back to the disk of an earlier step.
    OldImage,
    /// The host reboots on the disk of an earlier step, before a standby can take over.
    OldImageAtOnce,
    PowerCut,
    /// All hosts lose power, and only this one boots before the repair.
    PowerCutOfAll,
    /// The node's process is killed. Its containers keep running.
    KilledNode,
    /// The host reaches the clients, but no other host.
    Partition,
    /// The host and the next one do not reach each other.
    BrokenLink,
    ClosedOverlayPort,
    FrozenProxy,
    /// The outside registry stops.
    RegistryOutage,
}

impl Fault {
    /// Returns true if the fault or its repair can end a replica of `service` on its node.
    pub(crate) fn stops(self, service: Service) -> bool {
        match self {
            Self::PowerCut
            | Self::PowerCutOfAll
            | Self::MissingVolumes
            | Self::OldImage
            | Self::OldImageAtOnce
            | Self::ReadOnlyDisk => true,
            // The database needs its disk, and a node process that renews its lease.
            Self::FullDisk
            | Self::HungDisk
            | Self::FlippedBit
            | Self::DamagedTable
            | Self::KilledNode
            | Self::Partition => service == Service::Database,
            Self::BrokenLink | Self::ClosedOverlayPort | Self::FrozenProxy | Self::RegistryOutage => false,
        }
    }

    /// Returns true if the fault on the database's home is a reason to promote the standby.
    pub(crate) fn is_crash(self) -> bool {
        match self {
            Self::PowerCut
            | Self::OldImage
            | Self::OldImageAtOnce
            | Self::KilledNode
            | Self::Partition
            | Self::MissingVolumes
            | Self::HungDisk
            | Self::ReadOnlyDisk => true,
            Self::PowerCutOfAll
            | Self::FullDisk
            | Self::FlippedBit
            | Self::DamagedTable
            | Self::BrokenLink
            | Self::ClosedOverlayPort
            | Self::FrozenProxy
            | Self::RegistryOutage => false,
        }
    }
}

const FAULTS: [(&str, Fault); 16] = [
    ("full-disk", Fault::FullDisk),
    ("hung-disk", Fault::HungDisk),
    ("read-only-disk", Fault::ReadOnlyDisk),
    ("flipped-bit", Fault::FlippedBit),
    ("damaged-table", Fault::DamagedTable),
    ("missing-volumes", Fault::MissingVolumes),
    ("old-image", Fault::OldImage),
    ("old-image-at-once", Fault::OldImageAtOnce),
    ("power-cut", Fault::PowerCut),
    ("power-cut-of-all", Fault::PowerCutOfAll),
    ("killed-node", Fault::KilledNode),
    ("partition", Fault::Partition),
    ("broken-link", Fault::BrokenLink),
    ("closed-overlay-port", Fault::ClosedOverlayPort),
    ("frozen-proxy", Fault::FrozenProxy),
    ("registry-outage", Fault::RegistryOutage),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    Good,
    Crashing,
    NeverReady,
    MissingImage,
    BadMigration,
    /// The application answers with the status 500.
    Failing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    /// `service update`, with further flags.
    Update(Service, Release, &'static str),
    Rollback(Service),
    /// `node drain`, with its flag for volumes.
    Drain(&'static str),
    /// Removes the node's label that the services require.
    RemoveLabel,
    /// Restores the backup file of an earlier step.
    Restore,
    /// `mesh down`, with its flag. After `--reboot`, the host is off until the repair.
    Down(&'static str),
    /// `stack deploy`, with a new migration and a new version of the application.
    Deploy(Release),
    /// A deploy that starts with canaries.
    Canary(Release),
    /// Two good deploys through different nodes at the same moment.
    TwoDeploys,
    /// Gives the application's secret a new value.
    Rotate,
    AddUser,
    RemoveUser,
    // Only hints lead to the following commands.
    PromoteStandby,
    PromoteCanary,
    /// A command that changes no service, such as a backup.
    Chore,
}

impl Command {
    /// Returns true if the command can change the definition of `service`.
    pub(crate) fn deploys(self, service: Service) -> bool {
        match self {
            Self::Update(target, ..) | Self::Rollback(target) => target == service,
            Self::Restore | Self::Deploy(_) | Self::Canary(_) | Self::TwoDeploys => service != Service::Web,
            Self::Rotate | Self::PromoteCanary => service == Service::App,
            Self::Drain(_)
            | Self::RemoveLabel
            | Self::Down(_)
            | Self::AddUser
            | Self::RemoveUser
            | Self::PromoteStandby
            | Self::Chore => false,
        }
    }

    /// Returns true if the command can move a replica of `service` to another node.
    pub(crate) fn moves(self, service: Service) -> bool {
        match service {
            Service::Database => matches!(self, Self::Drain("--move-volumes") | Self::Down(_)),
            Service::App | Service::Web => self.deploys(service) || Action::Command(self).withdraws_node(),
        }
    }
}

const PAUSE: &str = "--update-failure-action pause";
const ROLLBACK: &str = "--update-failure-action rollback";

/// The kinds of commands, each with its variants. All kinds are equally likely.
const COMMANDS: &[&[(&str, Command)]] = &[
    &[
        ("update-app", Command::Update(Service::App, Release::Good, "--replicas 2 --update-order start-first")),
        ("update-app-1", Command::Update(Service::App, Release::Good, "--replicas 1 --update-order start-first")),
        ("replace-app-1", Command::Update(Service::App, Release::Good, "--replicas 1 --update-order stop-first")),
        ("replace-app-3", Command::Update(Service::App, Release::Good, "--replicas 3 --update-order stop-first")),
    ],
    &[("update-db", Command::Update(Service::Database, Release::Good, ""))],
    &[
        ("crashing-app", Command::Update(Service::App, Release::Crashing, PAUSE)),
        ("crashing-app-undone", Command::Update(Service::App, Release::Crashing, ROLLBACK)),
        ("unready-app", Command::Update(Service::App, Release::NeverReady, PAUSE)),
        ("unready-app-undone", Command::Update(Service::App, Release::NeverReady, ROLLBACK)),
        ("imageless-app", Command::Update(Service::App, Release::MissingImage, PAUSE)),
        ("imageless-app-undone", Command::Update(Service::App, Release::MissingImage, ROLLBACK)),
    ],
    &[
        ("crashing-db", Command::Update(Service::Database, Release::Crashing, PAUSE)),
        ("crashing-db-undone", Command::Update(Service::Database, Release::Crashing, ROLLBACK)),
        ("unready-db", Command::Update(Service::Database, Release::NeverReady, PAUSE)),
        ("unready-db-undone", Command::Update(Service::Database, Release::NeverReady, ROLLBACK)),
        ("imageless-db", Command::Update(Service::Database, Release::MissingImage, PAUSE)),
        ("imageless-db-undone", Command::Update(Service::Database, Release::MissingImage, ROLLBACK)),
    ],
    &[("rollback-app", Command::Rollback(Service::App)), ("rollback-db", Command::Rollback(Service::Database))],
    &[("drain", Command::Drain("")), ("drain-leave", Command::Drain("--leave-volumes"))],
    &[("drain-move", Command::Drain("--move-volumes"))],
    &[("remove-label", Command::RemoveLabel)],
    &[("restore", Command::Restore)],
    &[("reboot", Command::Down("--reboot"))],
    &[("stop", Command::Down(""))],
    &[("deploy", Command::Deploy(Release::Good))],
    &[
        ("deploy-crashing", Command::Deploy(Release::Crashing)),
        ("deploy-bad-migration", Command::Deploy(Release::BadMigration)),
    ],
    &[("canary", Command::Canary(Release::Good)), ("bad-canary", Command::Canary(Release::Failing))],
    &[("two-deploys", Command::TwoDeploys)],
    &[("rotate", Command::Rotate)],
    &[("add-user", Command::AddUser), ("remove-user", Command::RemoveUser)],
];

/// The step that restores the newest backup on empty hosts.
const NEW_HOSTS: &str = "new-hosts";
/// One generated step in this many is [`NEW_HOSTS`].
const NEW_HOSTS_EVERY: u32 = 25;

/// The list `all`.
const EACH_KIND: &str = "reboot, rotate+broken-link@1:wait, deploy-bad-migration+frozen-proxy@1,
    registry-outage+deploy@1, canary+closed-overlay-port@2, bad-canary+add-user@1, two-deploys@1+flipped-bit,
    read-only-disk:obey, hung-disk:wait, remove-user@1+old-image:wait, old-image-at-once,
    power-cut+power-cut@1:obey,
    drain-move+damaged-table@2, killed-node+update-app@1:wait, partition+crashing-app@1:wait,
    missing-volumes+rollback-app@1, update-db+full-disk@2, drain-leave+remove-label@2, crashing-db,
    restore+power-cut-of-all@1, stop, new-hosts";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Fault(Fault),
    Command(Command),
}

impl Action {
    /// Returns true if the node may be unable to keep the standby or to take the database.
    pub(crate) fn withdraws_node(self) -> bool {
        matches!(self, Self::Fault(_) | Self::Command(Command::Drain(_) | Command::RemoveLabel | Command::Down(_)))
    }

    /// Returns true if the group for locks may lack the node's vote.
    pub(crate) fn takes_vote(self) -> bool {
        match self {
            Self::Fault(fault) => fault.stops(Service::Database) || fault == Fault::BrokenLink,
            Self::Command(command) => matches!(command, Command::Down(_)),
        }
    }
}

fn named_actions() -> impl Iterator<Item = (&'static str, Action)> {
    let faults = FAULTS.into_iter().map(|(name, fault)| (name, Action::Fault(fault)));
    faults.chain(COMMANDS.iter().copied().flatten().map(|(name, command)| (*name, Action::Command(*command))))
}

/// The operator's answer to a fault that the mesh should be able to serve with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Reaction {
    /// The operator repairs it as soon as `mesh doctor` has named it.
    #[default]
    Repair,
    /// The fault lasts until the other nodes serve. The operator obeys a hint at once.
    Obey,
    /// Like `Obey`, but the operator first gives the mesh time to act by itself.
    Wait,
}

/// One step.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) actions: Vec<(Action, usize)>,
    /// The time between the starts of the actions.
    pub(crate) delay: Duration,
    pub(crate) reaction: Reaction,
    /// True for [`NEW_HOSTS`].
    pub(crate) needs_new_hosts: bool,
}

impl Plan {
    /// Returns a step that depends only on the seed and its number.
    pub(crate) fn generate(seed: u32, step: u32) -> Self {
        if step.is_multiple_of(NEW_HOSTS_EVERY) {
            return Self::parse(NEW_HOSTS);
        }
        let mut random = Random::new(&format!("{seed} {step}"));
        let first = action(&mut random);
        let mut second = action(&mut random);
        if first.0 == Action::Fault(Fault::RegistryOutage) {
            second.0 = Action::Command(Command::Deploy(Release::Good));
        }
        Self {
            actions: if can_follow(first, second) { vec![first, second] } else { vec![first] },
            delay: Duration::from_millis(random.pick(&[200, 1000, 3000])),
            reaction: random.pick(&[Reaction::Repair, Reaction::Repair, Reaction::Obey, Reaction::Wait]),
            needs_new_hosts: false,
        }
    }

    pub(crate) fn parse_list(list: &str) -> Vec<Self> {
        let list = if list == "all" { EACH_KIND } else { list };
        list.split(',').map(str::trim).map(Self::parse).collect()
    }

    fn parse(text: &str) -> Self {
        if text == NEW_HOSTS {
            return Self { needs_new_hosts: true, ..Self::default() };
        }
        let mut parts = text.split(':');
        let actions = parts.next().unwrap_or_default().split('+').map(parse_action).collect();
        let mut plan = Self { actions, delay: Duration::from_secs(1), ..Self::default() };
        for option in parts {
            match (option, option.strip_suffix("ms").and_then(|number| number.parse().ok())) {
                ("obey", _) => plan.reaction = Reaction::Obey,
                ("wait", _) => plan.reaction = Reaction::Wait,
                (_, Some(delay)) => plan.delay = Duration::from_millis(delay),
                (_, None) => panic!("unknown option {option} in {text}; use obey, wait or a delay such as 200ms"),
            }
        }
        plan
    }

    /// Returns the index of the fault that lasts until the other nodes serve.
    pub(crate) fn lasting(&self) -> Option<usize> {
        self.actions.iter().position(|(action, _)| match action {
            Action::Fault(fault) => {
                self.reaction != Reaction::Repair && (fault.is_crash() || *fault == Fault::BrokenLink)
            }
            Action::Command(_) => false,
        })
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.needs_new_hosts {
            return f.write_str(NEW_HOSTS);
        }
        let word = |(action, node): &(Action, usize)| {
            let (name, _) = named_actions().find(|(_, named)| named == action).expect("a planned action has a name");
            format!("{name}@{node}")
        };
        let actions: Vec<String> = self.actions.iter().map(word).collect();
        let reaction = match self.reaction {
            Reaction::Repair => "",
            Reaction::Obey => ":obey",
            Reaction::Wait => ":wait",
        };
        write!(f, "{}{reaction}:{}ms", actions.join("+"), self.delay.as_millis())
    }
}

fn parse_action(word: &str) -> (Action, usize) {
    let (name, node) = word.split_once('@').unwrap_or((word, "0"));
    let Some((_, action)) = named_actions().find(|(known, _)| *known == name) else {
        let names: Vec<&str> = named_actions().map(|(known, _)| known).collect();
        panic!("unknown action {name}; use {NEW_HOSTS}, or: {}", names.join(", "))
    };
    (action, ["0", "1", "2"].iter().position(|known| *known == node).expect("a node is 0, 1 or 2"))
}

/// Returns false if the second action needs a disk or process that the first has taken away.
fn can_follow(first: (Action, usize), second: (Action, usize)) -> bool {
    let is_elsewhere = first.1 != second.1;
    match (first.0, second.0) {
        (_, Action::Fault(Fault::RegistryOutage)) => false,
        // Without a standby, the old disk would have the only data that is left.
        (Action::Fault(Fault::OldImage | Fault::OldImageAtOnce), other)
        | (other, Action::Fault(Fault::OldImage | Fault::OldImageAtOnce)) => !other.withdraws_node(),
        (Action::Fault(Fault::PowerCutOfAll), Action::Fault(_) | Action::Command(Command::Down(_))) => false,
        (Action::Fault(Fault::HungDisk) | Action::Command(Command::Down(_)), Action::Command(Command::Down(_))) => {
            is_elsewhere
        }
        (Action::Fault(_) | Action::Command(Command::Down(_)), Action::Fault(later)) => {
            let is_external = matches!(
                later,
                Fault::PowerCut
                    | Fault::PowerCutOfAll
                    | Fault::Partition
                    | Fault::BrokenLink
                    | Fault::ClosedOverlayPort
            );
            is_elsewhere || is_external && first != second
        }
        _ => first != second,
    }
}

fn action(random: &mut Random) -> (Action, usize) {
    let kind = random.pick(COMMANDS);
    let choices = [Action::Fault(random.pick(&FAULTS).1), Action::Command(random.pick(kind).1)];
    let action = random.pick(&choices);
    (action, if action == Action::Fault(Fault::MissingVolumes) { 0 } else { random.pick(&[0, 0, 1, 2]) })
}

#[test]
fn a_printed_step_can_be_read_and_the_list_all_has_each_kind() {
    for plan in (1..=300).map(|step| Plan::generate(1, step)) {
        assert_eq!(Plan::parse(&plan.to_string()), plan);
    }
    let plans = Plan::parse_list("all");
    let has = |wanted: Action| plans.iter().flat_map(|plan| &plan.actions).any(|(action, _)| *action == wanted);
    for (name, fault) in FAULTS {
        assert!(has(Action::Fault(fault)), "{name}");
    }
    for kind in COMMANDS {
        assert!(kind.iter().any(|(_, command)| has(Action::Command(*command))), "{kind:?}");
    }
}
