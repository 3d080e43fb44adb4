//! The differences from docker compose that `docs/how-to/compose-on-one-host.md` documents.

use super::generate::{IMAGE, Step};
use super::observe::Facts;

/// A fact that differs after a command.
pub(super) struct Difference<'a> {
    pub(super) step: &'a Step,
    pub(super) key: &'a str,
    /// The objects that both sides had before the command.
    pub(super) before: &'a Facts,
    pub(super) theirs: &'a Facts,
    pub(super) ours: &'a Facts,
}

impl Difference<'_> {
    /// Returns the topic under which the documentation explains this difference. None allows shoal
    /// to delete an object that docker compose keeps.
    pub(super) fn choice(&self) -> Option<&'static str> {
        let Self { key, before, theirs, ours, step: _ } = *self;
        if before.contains_key(key) && theirs.contains_key(key) && !ours.contains_key(key) {
            return None;
        }
        if self.is_defect() {
            return Some("Defects of docker compose");
        }
        if key == "exit" && ours[key] == "0" {
            return None;
        }
        let rules = [
            ("Exit codes", key == "exit" && self.has("run") && theirs[key] == "1" && ours[key] == "127"),
            ("`down SERVICE`", self.spares_dependency()),
            ("`down --rmi`", self.spares_image()),
            ("Dependencies of `run`", self.keeps_anonymous_volume()),
            ("Refused commands", self.refuses_early()),
            ("Aborted starts", self.is_race()),
        ];
        rules.into_iter().find_map(|(topic, applies)| applies.then_some(topic))
    }

    fn is_defect(&self) -> bool {
        self.aborts() && self.theirs["exit"] == "never" && self.ours["exit"] != "never"
            || self.has("create") && says(self.theirs, "No such image")
            || says(self.theirs, "is marked for removal and cannot be connected")
    }

    fn spares_dependency(&self) -> bool {
        let service = self.step.command.rsplit(' ').next().unwrap_or_default();
        self.has("down") && self.step.project.has_dependency(service) && self.is_spared() && !self.is("container ")
    }

    fn spares_image(&self) -> bool {
        let is_custom = self.is("image localhost/") && !self.key.contains(IMAGE);
        let service = self.key.split(['-', ':']).nth(1).unwrap_or_default();
        let is_unselected = self.is("image ") && self.has("--remove-orphans") && self.step.project.has_profile(service);
        self.has("--rmi") && self.is_spared() && (is_custom || is_unselected)
    }

    fn keeps_anonymous_volume(&self) -> bool {
        let container = match self.key.split(' ').collect::<Vec<_>>()[..] {
            ["container", name, "uses"] => name,
            ["volume", name] if !self.ours.contains_key(self.key) => name.split('/').next().unwrap_or_default(),
            _ => return false,
        };
        let is_new = |facts: &Facts| facts.get(&format!("container {container} is")).is_some_and(|is| is == "new");
        let uses = format!("container {container} uses");
        let [Some(before), Some(theirs), Some(ours)] = [self.before, self.theirs, self.ours].map(|all| all.get(&uses))
        else {
            return false;
        };
        (self.has("run") || self.has("scale"))
            && is_new(self.theirs)
            && is_new(self.ours)
            && theirs.split(' ').all(|used| ours.contains(used) || used.contains('@'))
            && ours.split(' ').all(|used| theirs.contains(used) || before.contains(used))
    }

    fn refuses_early(&self) -> bool {
        let lacks_image = says(self.ours, "is not stored locally")
            && (says(self.theirs, "No such image") || self.step.command.ends_with("=0"));
        let is_in_use = says(self.ours, "failed to create network") && says(self.theirs, "has active endpoints");
        let is_paused = says(self.ours, "is paused") && says(self.theirs, "cannot start a paused container");
        let ours = self.ours.get(self.key);
        (lacks_image || is_in_use || is_paused)
            && (self.key == "exit" || ours == self.before.get(self.key) || ours.is_some_and(|is| is == "kept"))
    }

    /// Both sides have the same containers, but a failure or an exit ended their starts.
    fn is_race(&self) -> bool {
        let (Some(theirs), Some(ours)) = (self.theirs.get(self.key), self.ours.get(self.key)) else { return false };
        let is_state = self.is("container ") && !self.key.ends_with(" uses") && theirs != "new" && ours != "new";
        let reasons =
            ["unable to start container process", "didn't complete successfully", "dependency failed to start"];
        let fails = self.ours["exit"] != "0" && reasons.iter().any(|reason| says(self.theirs, reason));
        // With a service name, only the exit of that service aborts, and nothing else is stopped.
        let aborts_on_any = self.step.command.rsplit(' ').nth(1) == Some("--exit-code-from");
        is_state && (fails || aborts_on_any) || self.key == "exit" && aborts_on_any && ours != "never"
    }

    fn aborts(&self) -> bool {
        self.has("--exit-code-from") || self.step.command.contains("--abort-on-")
    }

    /// Returns true if only docker compose has removed the object.
    fn is_spared(&self) -> bool {
        !self.theirs.contains_key(self.key)
    }

    fn is(&self, kind: &str) -> bool {
        self.key.starts_with(kind)
    }

    fn has(&self, argument: &str) -> bool {
        self.step.command.split(' ').any(|own| own == argument)
    }
}

fn says(facts: &Facts, message: &str) -> bool {
    facts.get("stderr").is_some_and(|stderr| stderr.contains(message))
}
