//! Remembers what the commands and the conditions have told the operator.

use super::classes::LONE;
use super::{APP, DATABASE, SCALED, VOLUME, jobs};
use crate::plan::{Action, Object, Step};
use kernel::time::since_boot;
use scheduler::condition::{Condition, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// The exit code of a deploy that another one has kept from beginning.
const REFUSED: u8 = 5;

/// The attempt of a command to set a number: a rising one of the application, or a count.
struct Change {
    /// The name of the variable or the secret, `image`, or the service whose replicas are counted.
    name: &'static str,
    /// The new value, or 0 if the operator has asked for an earlier one.
    number: u32,
    time: Range<Duration>,
    has_succeeded: bool,
}

/// The numbers that only a rollback or a restore may lower.
pub(super) const RISING: [&str; 3] = ["VERSION", "key", "image"];

#[derive(Default)]
pub(super) struct Promises {
    changes: Vec<Change>,
    pub(super) refused_deploys: BTreeSet<u32>,
    /// The number of each image in the registry, by its digest.
    pub(super) images: BTreeMap<String, u32>,
    /// For each further object with its number, whether it exists.
    pub(super) objects: BTreeMap<(Object, u32), bool>,
    /// The further objects that a failed command may have left.
    pub(super) doubtful: BTreeSet<(Object, u32)>,
    /// The command lines that undo the mistakes so far.
    pub(super) undos: BTreeSet<String>,
    /// The periods whose writes are given up, in ms since 1970, each with its text.
    pub(super) losses: BTreeMap<(u64, u64), String>,
    /// The services that had no ready container during this step, and those of which a command said
    /// so.
    pub(super) outages: BTreeSet<&'static str>,
    pub(super) announced: BTreeSet<&'static str>,
    /// The time since which the receiver believes the steady alert to fire.
    pub(super) alert_start: Option<serde_json::Value>,
    /// The number of migrations before this step.
    pub(super) migrations: usize,
    pub(super) step_began: Duration,
    /// The runs of jobs that have started before this time may repeat.
    pub(super) calm_since: Duration,
    /// The latest time to which a wrong clock may have led the mesh, in ms since 1970.
    pub(super) reached_ms: u64,
    /// True after a deploy or a restore in this step.
    pub(super) may_migrate: bool,
    /// True after a successful update of the application in this step.
    pub(super) has_updated: bool,
}

impl Promises {
    pub(super) fn record(&mut self, action: Option<Action>, number: u32, began: Duration, code: u8, output: &str) {
        let is_refused = output.contains("Nothing was changed");
        // A missing image can be found before anything stops, so a warning is no excuse.
        let may_stop = !is_refused && !matches!(action, Some(Action::Update(_, "imageless", _)));
        for line in output.lines().filter(|line| may_stop && line.contains("will be unavailable")) {
            self.announced.extend([APP, DATABASE].into_iter().filter(|service| line.contains(service)));
            self.announced.extend(line.contains(VOLUME).then_some(DATABASE));
        }
        let has_succeeded = code == 0 && !output.contains("after the promotion");
        self.has_updated |= has_succeeded && matches!(action, Some(Action::Update("app", ..)));
        self.may_migrate |= matches!(action, Some(Action::Deploy(_) | Action::DeployImage | Action::Canary));
        let mut add =
            |name, number| self.changes.push(Change { name, number, time: began..since_boot(), has_succeeded });
        match action {
            Some(Action::Deploy(_) | Action::DeployImage | Action::Canary) if code == REFUSED => {
                self.refused_deploys.insert(number);
            }
            // Without the registry, a deploy keeps the service's image, and warns of that.
            Some(Action::DeployImage) if !output.contains("the deployed digest") => {
                ["VERSION", "image"].into_iter().for_each(|name| add(name, number));
            }
            Some(Action::Deploy(_) | Action::DeployImage | Action::Canary | Action::Update("app", ..)) => {
                add("VERSION", number);
            }
            Some(Action::Rotate) => add("key", number),
            Some(Action::Class { is_single }) => add(LONE, if is_single { 1 } else { 3 }),
            Some(Action::Load(count)) => add(SCALED, count),
            Some(Action::Rollback) => RISING.into_iter().for_each(|name| add(name, 0)),
            Some(Action::Restore) => RISING.into_iter().chain([LONE, SCALED]).for_each(|name| add(name, 0)),
            Some(Action::Add(object)) if code == 0 => _ = self.objects.insert((object, number), true),
            Some(Action::Remove(object)) if code == 0 => _ = self.objects.insert((object, number), false),
            Some(Action::Add(object) | Action::Remove(object)) => _ = self.doubtful.insert((object, number)),
            _ => {}
        }
    }

    pub(super) fn begin_step(&mut self, step: &Step, migrations: usize) {
        self.step_began = since_boot();
        self.calm_since = if jobs::may_repeat(step) { Duration::MAX } else { self.calm_since.min(self.step_began) };
        self.outages.clear();
        self.announced.clear();
        (self.migrations, self.may_migrate, self.has_updated) = (migrations, false, false);
    }

    /// Returns an object to remove, and expects nothing of it until the removal has succeeded.
    pub(super) fn take(&mut self, object: Object) -> Option<u32> {
        let key = *self.objects.iter().find(|((own, _), exists)| *own == object && **exists)?.0;
        self.objects.remove(&key).map(|_| key.1)
    }

    pub(super) fn note_losses(&mut self, conditions: &[Condition]) {
        let period = |condition: &Condition| {
            let words = Vec::from_iter(condition.cause.split_once("the writes from ")?.1.split(' ').take(3));
            let [from, "to", until] = words[..] else { return None };
            let ms = |text| text::time::parse(text, 0).map(|ns| ns / 1_000_000);
            Some((ms(from).zip(ms(until))?, words.join(" ")))
        };
        self.losses.extend(conditions.iter().filter(|condition| condition.kind == Kind::DataLost).filter_map(period));
    }

    /// Returns the values that `name` may have. A success overrules all changes that ended before
    /// it began.
    fn possible(&self, name: &str) -> impl Iterator<Item = u32> {
        let changes = move || self.changes.iter().filter(move |change| change.name == name);
        let latest = changes().filter(|change| change.has_succeeded).map(|change| change.time.start).max();
        let open = changes().filter(move |change| latest.is_none_or(|latest| change.time.end >= latest));
        open.map(|change| change.number).chain(latest.is_none().then_some(0))
    }

    pub(super) fn least(&self, name: &str) -> u32 {
        self.possible(name).min().unwrap_or(0)
    }

    /// Returns the numbers of replicas that a service may have which has begun with one.
    pub(super) fn counts(&self, service: &str) -> Vec<usize> {
        let earlier = self.changes.iter().filter(|change| change.name == service).map(|change| change.number);
        let may_be_earlier = self.least(service) == 0;
        let all = self.possible(service).chain(earlier.filter(|_| may_be_earlier));
        all.map(|count| count.max(1) as usize).collect()
    }
}
