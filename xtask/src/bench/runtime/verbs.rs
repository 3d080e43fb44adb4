//! Measures `create`, `start`, `state`, `exec`, `kill` and `delete` separately for each runtime.

use super::super::bundle::NO_OP;
use super::super::figure::Figures;
use super::super::measured::{Cost, cost, least_and_median};
use super::tool::{Bench, Tool, interleave};
use crate::shell::Result;

/// The runtime commands to measure, in lifecycle order.
const VERBS: [&str; 6] = ["create", "state", "start", "exec", "kill", "delete"];

/// Measures every lifecycle command.
pub(super) fn take(figures: &mut Figures, bench: &Bench) -> Result<()> {
    let before = bench.bundle.config()?;
    let mut config = before.clone();
    config["process"]["args"] = serde_json::json!(["/bin/probe", "pause"]);
    bench.bundle.write(&config)?;
    let tools: Vec<&Tool> = bench.tools.iter().collect();
    let costs = interleave(&tools, bench.rounds(15), 1, |tool, round| life(bench, tool, round));
    bench.bundle.write(&before)?;
    let mut costs = costs.into_iter();
    let mine = costs.next().expect("ours is the first tool")?;
    for (tool, theirs) in tools[1..].iter().zip(costs) {
        let theirs = match theirs {
            Ok(theirs) => theirs,
            Err(why) => {
                figures.unmeasured(&format!("verbs-{}", tool.name), &why);
                continue;
            }
        };
        for (at, verb) in VERBS.iter().enumerate() {
            let of = |lives: &[Vec<Cost>], value: fn(&Cost) -> f64| median(lives, |life| value(&life[at]));
            let name = |what: &str| format!("{verb}-{what}-median");
            figures.ratio(
                &name("cpu"),
                "ms",
                of(&mine, |cost| cost.cpu_ms),
                tool.name,
                of(&theirs, |cost| cost.cpu_ms),
                None,
            );
            figures.ratio(
                &name("elapsed"),
                "ms",
                of(&mine, |cost| cost.elapsed_ms),
                tool.name,
                of(&theirs, |cost| cost.elapsed_ms),
                None,
            );
        }
        let whole = |life: &Vec<Cost>| life[0].elapsed_ms + life[2].elapsed_ms + life[5].elapsed_ms;
        let ours = median(&mine, whole);
        let theirs = median(&theirs, whole);
        figures.ratio("create-start-delete-elapsed-median", "ms", ours, tool.name, theirs, None);
    }
    for (at, verb) in [(1, "state"), (2, "start"), (4, "kill")] {
        let least = least_and_median(&mine.iter().map(|life| life[at].elapsed_ms).collect::<Vec<_>>()).0;
        figures.value(&format!("{verb}-elapsed-min"), "ms", least);
    }
    Ok(())
}

fn median(lives: &[Vec<Cost>], value: impl Fn(&Vec<Cost>) -> f64) -> f64 {
    least_and_median(&lives.iter().map(value).collect::<Vec<_>>()).1
}

/// Runs one container through its lifecycle and measures each command.
fn life(bench: &Bench, tool: &Tool, round: usize) -> Result<Vec<Cost>> {
    let id = format!("verbs-{}-{}-{round}", std::process::id(), tool.name);
    let bundle = &bench.bundle;
    let lived = VERBS.iter().map(|verb| {
        cost(&match *verb {
            "create" => tool.run(bundle, "create", &id),
            "exec" => tool.line(bundle, &[&["exec", id.as_str()][..], &NO_OP].concat()),
            "kill" => tool.line(bundle, &["kill", &id, "KILL"]),
            // Use `--force`, because the killed init process may not have exited yet.
            "delete" => tool.line(bundle, &["delete", "--force", &id]),
            _ => tool.line(bundle, &[verb, &id]),
        })
    });
    let lived: Result<Vec<Cost>> = lived.collect();
    if lived.is_err() {
        // Clean up the container after a failure.
        let _ = cost(&tool.line(bundle, &["delete", "--force", &id]));
    }
    lived
}
