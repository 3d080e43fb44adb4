//! Silences and inhibitions, which hold back the notifications of alerts that fire.

use super::matcher::{MATCHERS_MAX, Matcher, all_match, is_word};
use super::{Invalid, Ms};
use promql::series::Labels;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most bytes in the author and the comment of a silence.
const TEXT_BYTES_MAX: usize = 4096;

/// A period in which the alerts with certain labels cause no messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Silence {
    pub id: String,
    pub matchers: Vec<Matcher>,
    /// In ms since 1970, like the other times.
    pub starts_ms: Ms,
    pub ends_ms: Ms,
    pub updated_ms: Ms,
    pub created_by: String,
    pub comment: String,
    /// The id of the project whose member made the silence. An operator's silence has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_id: Option<String>,
}

/// The position of a silence's period relative to the present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SilenceState {
    Active,
    Pending,
    Expired,
}

/// A rule by which one alert, the source, mutes its consequences, the targets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Inhibition {
    pub name: String,
    pub source: Vec<Matcher>,
    pub target: Vec<Matcher>,
    /// The labels whose values must be equal in both alerts. An absent label has the empty value.
    #[serde(default)]
    pub equal: Vec<String>,
}

/// The silences and inhibitions in force at one moment.
#[derive(Debug)]
pub struct Muting<'a> {
    silences: Vec<&'a Silence>,
    rules: Vec<(&'a Inhibition, Sources<'a>)>,
}

/// The alerts that match the source of a rule, by their values of its `equal` labels.
type Sources<'a> = BTreeMap<Vec<&'a str>, Vec<Source<'a>>>;

#[derive(Debug)]
struct Source<'a> {
    fingerprint: &'a str,
    is_target_too: bool,
}

impl Silence {
    /// Returns the state at the time `now`.
    pub fn state(&self, now: Ms) -> SilenceState {
        if now >= self.ends_ms {
            SilenceState::Expired
        } else if now < self.starts_ms {
            SilenceState::Pending
        } else {
            SilenceState::Active
        }
    }

    /// Checks a silence that is about to be stored.
    pub fn check(&self, now: Ms) -> Result<(), Invalid> {
        if self.matchers.len() > MATCHERS_MAX {
            return Err(Invalid::TooManyMatchers);
        }
        if all_match(&self.matchers, &Labels::new()) {
            return Err(Invalid::Everything);
        }
        if self.created_by.len() + self.comment.len() > TEXT_BYTES_MAX {
            return Err(Invalid::TooLarge { what: "the author and the comment", bytes: TEXT_BYTES_MAX });
        }
        if self.ends_ms <= self.starts_ms.max(now) { Err(Invalid::Period) } else { Ok(()) }
    }
}

impl SilenceState {
    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pending => "pending",
            Self::Expired => "expired",
        }
    }
}

impl Inhibition {
    /// Returns the rules that always apply.
    pub fn built_in() -> Vec<Self> {
        let parse = |text: &str| text.parse().expect("the built-in matchers are valid");
        vec![Self {
            name: "node-down".to_owned(),
            source: vec![parse("NodeDown")],
            target: vec![parse("alertname!=NodeDown"), parse("node!=")],
            equal: vec![crate::alert::NODE.to_owned()],
        }]
    }

    /// Checks a rule that is about to be stored.
    pub fn check(&self) -> Result<(), Invalid> {
        if self.source.len().max(self.target.len()).max(self.equal.len()) > MATCHERS_MAX {
            return Err(Invalid::TooManyMatchers);
        }
        if self.source.is_empty() || self.target.is_empty() {
            return Err(Invalid::Everything);
        }
        self.equal.iter().find(|label| !is_word(label)).map_or(Ok(()), |label| Err(Invalid::Label(label.clone())))
    }

    fn key<'a>(&self, labels: &'a Labels) -> Vec<&'a str> {
        self.equal.iter().map(|name| labels.get(name).map_or("", String::as_str)).collect()
    }
}

impl<'a> Muting<'a> {
    /// `firing` has the fingerprint and the labels of each alert that fires. A muted alert still
    /// inhibits others.
    pub fn new(
        now: Ms,
        silences: &'a [Silence],
        inhibitions: &'a [Inhibition],
        firing: impl Iterator<Item = (&'a str, &'a Labels)>,
    ) -> Self {
        let mut rules: Vec<_> = inhibitions.iter().map(|rule| (rule, Sources::new())).collect();
        for (fingerprint, labels) in firing {
            for (rule, sources) in rules.iter_mut().filter(|(rule, _)| all_match(&rule.source, labels)) {
                let source = Source { fingerprint, is_target_too: all_match(&rule.target, labels) };
                sources.entry(rule.key(labels)).or_default().push(source);
            }
        }
        let silences = silences.iter().filter(|silence| silence.state(now) == SilenceState::Active).collect();
        Self { silences, rules }
    }

    /// Returns the ids of the silences that cover an alert.
    pub fn silenced_by(&self, labels: &Labels) -> Vec<&'a str> {
        let covering = self.silences.iter().filter(|silence| all_match(&silence.matchers, labels));
        covering.map(|silence| silence.id.as_str()).collect()
    }

    /// Returns the fingerprint of one source for each rule that inhibits an alert. Alerts that
    /// match both sides of a rule do not inhibit each other, so none inhibits itself.
    pub fn inhibited_by(&self, labels: &Labels) -> Vec<&'a str> {
        let source_of = |(rule, sources): &(&Inhibition, Sources<'a>)| {
            let is_source_too = all_match(&rule.source, labels);
            let sources: &BTreeMap<Vec<&str>, Vec<Source<'a>>> = sources;
            let mut candidates = sources.get(&rule.key(labels))?.iter();
            candidates.find(|source| !(is_source_too && source.is_target_too)).map(|source| source.fingerprint)
        };
        self.rules.iter().filter(|(rule, _)| all_match(&rule.target, labels)).filter_map(source_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::tests::labels;

    fn inhibitors(rules: &[Inhibition], firing: &[&str], target: &str) -> Vec<String> {
        let firing: Vec<_> = firing.iter().map(|text| (*text, labels(text))).collect();
        let muting = Muting::new(0, &[], rules, firing.iter().map(|(text, labels)| (*text, labels)));
        muting.inhibited_by(&labels(target)).into_iter().map(str::to_owned).collect()
    }

    fn rule(source: &str, target: &str) -> [Inhibition; 1] {
        let [source, target] = [source, target].map(|text| vec![text.parse().unwrap()]);
        [Inhibition { name: String::new(), source, target, equal: vec!["site".to_owned()] }]
    }

    #[test]
    fn a_dead_host_inhibits_only_the_alerts_about_it() {
        let rules = Inhibition::built_in();
        let inhibits = |target| !inhibitors(&rules, &["NodeDown node=n1"], target).is_empty();
        assert!(inhibits("HighLoad node=n1"));
        assert!(!inhibits("HighLoad node=n2") && !inhibits("HighLoad") && !inhibits("NodeDown node=n1"));
    }

    #[test]
    fn an_inhibition_lasts_while_any_cause_fires() {
        let rule = rule("Down", "Slow");
        for causes in [&["Down n=1", "Down n=2"][..], &["Down n=1"], &["Down n=2"]] {
            assert_eq!(inhibitors(&rule, causes, "Slow"), causes[..1]);
        }
        assert!(inhibitors(&rule, &["Down site=a"], "Slow").is_empty());
    }

    #[test]
    fn alerts_on_both_sides_of_a_rule_do_not_inhibit_each_other() {
        let rule = rule("cause=yes", "Slow");
        assert!(inhibitors(&rule, &["Slow cause=yes n=1", "Slow cause=yes n=2"], "Slow cause=yes n=1").is_empty());
        assert_eq!(inhibitors(&rule, &["Slow cause=yes", "Down cause=yes"], "Slow cause=yes"), ["Down cause=yes"]);
    }

    #[test]
    fn a_silence_must_end_in_the_future_and_spare_some_alerts() {
        let check = |matcher: &str, ends_ms| {
            let [id, created_by, comment] = [const { String::new() }; 3];
            let matchers = vec![matcher.parse().unwrap()];
            Silence { id, matchers, starts_ms: 0, ends_ms, updated_ms: 0, created_by, comment, project_id: None }
                .check(10)
        };
        assert_eq!(check("a=b", 11), Ok(()));
        assert_eq!(check("a=b", 10), Err(Invalid::Period));
        assert_eq!(check("a=~.*", 11), Err(Invalid::Everything));
    }
}
