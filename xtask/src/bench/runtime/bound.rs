//! Compares `run`, `create` and `start` with `bound.c`, which does only the kernel work that the
//! bundle requires. No runtime can reach a goal that this program misses.

use super::super::figure::Figures;
use super::super::measured::{Cost, cost, least_and_median};
use super::tool::{Bench, Tool, interleave};
use crate::shell::{self, Result};

/// The measured commands, in the order in which [`life`] returns their costs.
const VERBS: [&str; 3] = ["run", "create", "start"];

/// Measures the lower bound, `shoal-runtime` and the reference runtime in turn.
pub(super) fn take(figures: &mut Figures, bench: &Bench) -> Result<()> {
    let bound = match compile(bench) {
        Ok(bound) => bound,
        Err(why) => {
            figures.unmeasured("bound", &why);
            return Ok(());
        }
    };
    let tools: Vec<&Tool> = [&bound].into_iter().chain(bench.tools.iter().take(2)).collect();
    let lives = interleave(&tools, bench.rounds(40), 2, |tool, round| life(bench, tool, round));
    let lives = match lives.into_iter().collect::<Result<Vec<_>>>() {
        Ok(lives) => lives,
        Err(why) => {
            figures.unmeasured("bound", &why);
            return Ok(());
        }
    };
    for (at, verb) in VERBS.into_iter().enumerate() {
        let value = |lives: &[[Cost; 3]]| {
            let of = |value: fn(&Cost) -> f64| lives.iter().map(|life| value(&life[at])).collect::<Vec<_>>();
            match verb {
                "start" => least_and_median(&of(|cost| cost.elapsed_ms)).0,
                _ => least_and_median(&of(|cost| cost.cpu_ms)).1,
            }
        };
        let name = format!("bound-{verb}-{}", if verb == "start" { "elapsed-min" } else { "cpu-median" });
        for (tool, theirs) in tools.iter().zip(&lives).skip(1) {
            figures.ratio(&name, "ms", value(&lives[0]), tool.name, value(theirs), None);
        }
    }
    Ok(())
}

/// Compiles the program statically, like the runtime.
fn compile(bench: &Bench) -> Result<Tool> {
    let source = bench.bundle.path().join("bound.c");
    let path = bench.bundle.path().join("bound");
    std::fs::write(&source, include_str!("bound.c")).map_err(|error| format!("write {}: {error}", source.display()))?;
    shell::output("cc", &["-O2", "-static", "-o", &path.to_string_lossy(), &source.to_string_lossy()])?;
    Ok(Tool { name: "bound", path })
}

/// Runs one container in the foreground, and creates and starts another.
fn life(bench: &Bench, tool: &Tool, round: usize) -> Result<[Cost; 3]> {
    let bundle = &bench.bundle;
    let id = format!("bound-{}-{}-{round}", std::process::id(), tool.name);
    let measure = || -> Result<[Cost; 3]> {
        let run = cost(&tool.run(bundle, "run", &id))?;
        Ok([run, cost(&tool.run(bundle, "create", &id))?, cost(&tool.line(bundle, &["start", &id]))?])
    };
    let costs = measure();
    let deleted = cost(&tool.line(bundle, &["delete", "--force", &id]));
    costs.and_then(|costs| deleted.map(|_| costs))
}
