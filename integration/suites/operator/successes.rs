//! Remembers the successes that commands have reported, and checks that they still hold.

use crate::mesh::rig::{Mesh, Node, PATIENCE};
use crate::operator::plan::{Command, Service};
use integration::{Outcome, soon};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

/// The number of requests through each node. They reach all replicas.
const SAMPLES: usize = 6;
/// The exit code of a deploy that another one has kept from beginning.
const REFUSED: i32 = 5;

/// A number that the application shows. Each command that changes it sets a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fact {
    Version,
    Secret,
}

/// The attempt of a command to change a fact. One that has failed may take effect all the same.
struct Change {
    fact: Fact,
    /// The new value, or 0 if the operator has asked for an earlier one.
    number: u32,
    time: Range<Instant>,
    has_succeeded: bool,
}

#[derive(Default)]
pub(crate) struct Successes {
    changes: Vec<Change>,
    /// The indices of the changes that succeed with the promotion of their canaries.
    canaries: Vec<usize>,
    refused_deploys: BTreeSet<u32>,
    /// For the number of each user, whether it exists.
    users: BTreeMap<u32, bool>,
    /// The name and digest of nginx's image, which no command changes.
    web_image: String,
}

impl Successes {
    /// Begins with a site whose version, secret and only user have `number`.
    pub(crate) fn new(mesh: &Mesh, number: u32) -> Self {
        let now = Instant::now();
        let change = |fact| Change { fact, number, time: now..now, has_succeeded: true };
        Self {
            changes: vec![change(Fact::Version), change(Fact::Secret)],
            users: BTreeMap::from([(number, true)]),
            web_image: web_image(&mesh.nodes[0]),
            ..Self::default()
        }
    }

    /// Returns a user to remove, and expects nothing of it until the removal has succeeded.
    pub(crate) fn take_user(&mut self) -> Option<u32> {
        let number = *self.users.iter().find(|(_, exists)| **exists)?.0;
        self.users.remove(&number).map(|_| number)
    }

    /// Keeps a later promotion from counting for the canaries so far.
    pub(crate) fn forget_canaries(&mut self) {
        self.canaries.clear();
    }

    pub(crate) fn record(&mut self, command: Command, number: u32, time: &Range<Instant>, outcome: &Outcome) {
        let is_success = outcome.status.success();
        let awaits_promotion = is_success && outcome.stderr.contains("continues after the promotion");
        let mut add = |fact, number| {
            self.canaries.extend(awaits_promotion.then_some(self.changes.len()));
            let has_succeeded = is_success && !awaits_promotion;
            self.changes.push(Change { fact, number, time: time.clone(), has_succeeded });
        };
        match command {
            Command::Update(Service::App, ..) | Command::Deploy(_) | Command::Canary(_) => add(Fact::Version, number),
            Command::Rotate => add(Fact::Secret, number),
            Command::Rollback(Service::App) | Command::Restore => {
                add(Fact::Version, 0);
                add(Fact::Secret, 0);
            }
            Command::PromoteCanary if is_success => {
                for index in std::mem::take(&mut self.canaries) {
                    self.changes[index].has_succeeded = true;
                }
            }
            Command::AddUser | Command::RemoveUser if is_success => {
                self.users.insert(number, command == Command::AddUser);
            }
            _ => {}
        }
        if matches!(command, Command::Deploy(_) | Command::Canary(_)) && outcome.status.code() == Some(REFUSED) {
            self.refused_deploys.insert(number);
        }
    }

    /// Returns the lowest value that `fact` may have. A success overrules all changes that ended
    /// before it began.
    fn least(&self, fact: Fact) -> u32 {
        let changes = || self.changes.iter().filter(move |change| change.fact == fact);
        let latest = changes().filter(|change| change.has_succeeded).map(|change| change.time.start).max();
        changes().filter(|change| Some(change.time.end) >= latest).map(|change| change.number).min().unwrap_or(0)
    }

    /// Checks all nodes of `mesh`. The replicas of a node that has just returned get time to stop.
    pub(crate) fn check(&self, mesh: &Mesh) {
        let mut reversal = None;
        let _ = soon(PATIENCE, || {
            reversal =
                mesh.nodes.iter().find_map(|node| Some(format!("{}: {}", node.name, self.reversal(mesh, node)?)));
            reversal.is_none().then_some(())
        });
        assert_eq!(reversal, None, "check 5: a reported success is reversed");
    }

    fn reversal(&self, mesh: &Mesh, node: &Node) -> Option<String> {
        let listed = node.shoal(["user", "ls"]).ok();
        let is_listed = |number: u32| listed.split_whitespace().any(|word| word == user(number));
        if let Some((number, exists)) = self.users.iter().find(|(number, exists)| is_listed(**number) != **exists) {
            return Some(format!("{} {}", user(*number), if *exists { "is gone" } else { "is back" }));
        }
        let image = web_image(node);
        if image != self.web_image {
            return Some(format!("nginx has the image {image} instead of {}", self.web_image));
        }
        (0..SAMPLES).find_map(|_| match mesh.ask(node, Service::App.port()) {
            Some(answer) => self.reversal_in(&answer),
            None => Some("the application does not answer".to_owned()),
        })
    }

    fn reversal_in(&self, answer: &str) -> Option<String> {
        let numbers: Vec<u32> = answer.split(' ').skip(1).filter_map(|word| word.parse().ok()).collect();
        let [version, deploy, config, secret] = numbers[..] else { panic!("the application answers: {answer}") };
        if version < self.least(Fact::Version) {
            Some(format!("version {version} is served after version {}", self.least(Fact::Version)))
        } else if secret < self.least(Fact::Secret) {
            Some(format!("secret {secret} is used after secret {}", self.least(Fact::Secret)))
        } else if config != deploy {
            Some(format!("deploy {deploy} runs with the config of deploy {config}"))
        } else {
            self.refused_deploys.contains(&deploy).then(|| format!("deploy {deploy} was refused, but runs"))
        }
    }
}

pub(crate) fn user(number: u32) -> String {
    format!("user{number}")
}

fn web_image(node: &Node) -> String {
    let views = node.json(&["service", "inspect", Service::Web.name()]);
    views[0]["service"]["spec"]["template"]["image"].as_str().expect("a service has an image").to_owned()
}
