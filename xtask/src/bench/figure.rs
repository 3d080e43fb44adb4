//! Benchmark results: shoal's value, the competitor's, their ratio and the goal, printed as lines
//! or as JSON.

use crate::shell::Result;
use serde::Serialize;

/// One benchmark result.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    name: String,
    unit: &'static str,
    ours: Option<f64>,
    peer: String,
    theirs: Option<f64>,
    goal: Option<f64>,
    reason: Option<String>,
}

/// The results of one benchmark, in the order of measurement.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    list: Vec<Figure>,
    before: String,
    after: String,
}

impl Figures {
    /// Creates an empty result list. `view` names the benchmark variant, such as `v2`, and is
    /// prefixed to each result's name. `after` is appended to each printed line.
    pub(crate) fn of_view(view: &str, after: &str) -> Self {
        Self { list: Vec::new(), before: format!("{view}/"), after: after.to_owned() }
    }

    /// Records and prints a comparison. The goal is met if `ours / theirs` is at most `goal`.
    pub(crate) fn ratio(
        &mut self,
        name: &str,
        unit: &'static str,
        ours: f64,
        peer: &str,
        theirs: f64,
        goal: Option<f64>,
    ) {
        // If both tools measured zero, report a ratio of 1 instead of NaN.
        let ratio = if ours == 0.0 && theirs == 0.0 { 1.0 } else { ours / theirs };
        self.line(
            name,
            &format!("ours={ours:.3}{unit} {peer}={theirs:.3}{unit} ratio={ratio:.3} {}", verdict(ratio, goal)),
        );
        self.push(name, unit, Some(ours), peer, Some(theirs), goal, None);
    }

    /// Records and prints a result whose goal is an absolute upper limit.
    pub(crate) fn bound(&mut self, name: &str, unit: &'static str, ours: f64, goal: f64) {
        self.line(name, &format!("ours={ours:.3}{unit} {}", verdict(ours, Some(goal))));
        self.push(name, unit, Some(ours), "", None, Some(goal), None);
    }

    /// Records and prints a result that has no goal.
    pub(crate) fn value(&mut self, name: &str, unit: &'static str, ours: f64) {
        self.line(name, &format!("ours={ours:.3}{unit} {}", verdict(ours, None)));
        self.push(name, unit, Some(ours), "", None, None, None);
    }

    /// Records and prints the reason why a result is missing.
    pub(crate) fn unmeasured(&mut self, name: &str, reason: &str) {
        self.line(name, &format!("unmeasured: {reason}"));
        self.push(name, "", None, "", None, None, Some(reason.to_owned()));
    }

    fn line(&self, name: &str, text: &str) {
        println!("figure {}{name} {text}{}", self.before, self.after);
    }

    #[expect(clippy::too_many_arguments, reason = "one argument per field of `Figure`")]
    fn push(
        &mut self,
        name: &str,
        unit: &'static str,
        ours: Option<f64>,
        peer: &str,
        theirs: Option<f64>,
        goal: Option<f64>,
        reason: Option<String>,
    ) {
        let name = format!("{}{name}", self.before);
        self.list.push(Figure { name, unit, ours, peer: peer.to_owned(), theirs, goal, reason });
    }

    /// Returns all results as one line of JSON.
    pub(crate) fn json(&self) -> Result<String> {
        serde_json::to_string(&self.list).map_err(|error| format!("figures as JSON: {error}"))
    }
}

fn verdict(value: f64, goal: Option<f64>) -> String {
    match goal {
        Some(goal) => format!("goal={goal} {}", if value <= goal { "met" } else { "short" }),
        None => "goal=none".to_owned(),
    }
}
