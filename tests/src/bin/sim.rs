//! The simulator's command line. It prints each violated invariant with a command to replay it, and
//! exits with status 1 if there was one.

use std::process::ExitCode;

use tests::sim::{figures, inject, random, scale, services};

const HELP: &str = "usage: sim --seed S | --seeds N [--from S]   random histories of 3 to 7 machines, or of
           [--nodes K] [--services]        K machines; --services: also run services (default: 7 machines)
           [--verbose]                     print counters after every step to standard error
       sim --inject CLASS|all              inject a bug and print the checker's report
       sim --figures [NODES]               print mesh benchmarks (default: 1,000 machines)
       sim --scale NODES                   print the cost for one node, with ten replicas on each";

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let text = |flag: &str| words.iter().position(|word| word == flag).map(|at| words.get(at + 1));
    let value = |flag: &str| text(flag).map(|text| text.and_then(|text| text.parse::<u64>().ok()));
    if let Some(class) = text("--inject") {
        return inject(class.map_or("all", String::as_str));
    }
    if let Some(count) = value("--figures") {
        figures::all(usize::try_from(count.unwrap_or(1_000)).unwrap_or(1_000));
        return ExitCode::SUCCESS;
    }
    if let Some(count) = value("--scale") {
        let Some(count @ 2..=10_000) = count.and_then(|count| usize::try_from(count).ok()) else { return usage() };
        scale::all(count);
        return ExitCode::SUCCESS;
    }
    let nodes = match value("--nodes") {
        None => None,
        Some(Some(nodes @ 2..=2_000)) => usize::try_from(nodes).ok(),
        Some(_) => return usage(),
    };
    let (from, seeds) = match (value("--seed"), value("--seeds")) {
        (Some(Some(seed)), None) => (seed, 1),
        (None, Some(Some(seeds))) => (value("--from").flatten().unwrap_or(1), seeds),
        _ => return usage(),
    };
    let with_services = words.iter().any(|word| word == "--services");
    let is_verbose = words.iter().any(|word| word == "--verbose");
    let mut broken = 0;
    for seed in from..from + seeds {
        let outcome = if with_services {
            let replay = format!("replay with: cargo xtask sim --services --seed {seed}");
            let outcome = services::history(seed, nodes.unwrap_or(7), None);
            let outcome = outcome.and_then(|()| services::young(seed, nodes.unwrap_or(3)).map(drop));
            let outcome = outcome.and_then(|()| services::healed(seed, nodes.unwrap_or(5).max(2)));
            let outcome = outcome.and_then(|()| services::spread_again(seed, nodes.unwrap_or(4).max(2)));
            outcome.map_err(|why| format!("seed {seed}: {why}\n{replay}"))
        } else {
            random::seed_with_progress(seed, nodes, &mut |line| {
                if is_verbose {
                    eprintln!("{line}");
                }
            })
        };
        if let Err(words) = outcome {
            println!("{words}");
            broken += 1;
        }
    }
    println!("{seeds} seeds from {from}: {broken} broken");
    if broken == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn usage() -> ExitCode {
    eprintln!("{HELP}");
    ExitCode::from(2)
}

fn inject(name: &str) -> ExitCode {
    let classes: Vec<_> = inject::CLASSES.iter().filter(|class| name == "all" || class.name == name).collect();
    if classes.is_empty() {
        let known: Vec<_> = inject::CLASSES.iter().map(|class| class.name).collect();
        eprintln!("sim: unknown bug {name}; expected one of {}", known.join(", "));
        return ExitCode::from(2);
    }
    let mut missed = 0;
    for class in classes {
        let without = class.without();
        let caught =
            class.caught().filter(|violation| class.checkers.iter().any(|checker| violation.starts_with(checker)));
        let violation = caught.clone().unwrap_or_else(|| "NOT CAUGHT".to_owned());
        println!("inject {} without: {} with: {violation}", class.name, without.as_ref().err().map_or("ok", |why| why));
        missed += usize::from(caught.is_none() || without.is_err());
    }
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
