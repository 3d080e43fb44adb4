//! Benchmarks `shoal compose` against docker compose on a private dockerd.
//!
//! CPU time covers every process below this one: the commands, dockerd, containerd, the shims and
//! monitors, and the programs in the containers.

use super::processes::total_cpu_ms;
use super::{Bench, IMAGE, Tool};
use crate::bench::figure::Figures;
use crate::bench::measured::{Cost, least_and_median};
use crate::clients::docker_compose;
use crate::shell::Result;
use std::ffi::OsString;
use std::fs;
use std::time::{Duration, Instant};

const SERVICES: usize = 20;
/// Number of services in a group. The services of a group can start in parallel, and each depends
/// on one service of the previous group.
const GROUP: usize = 5;
/// Number of timed rounds, after one warm-up round.
const ROUNDS: usize = 7;
/// Time that processes get to exit after `down`, so that their CPU time is counted.
const SETTLE: Duration = Duration::from_millis(500);

/// The costs of one round with one tool.
struct Round {
    up_and_down: Cost,
    second_up: Cost,
}

impl Bench {
    /// Times `up -d`, a second `up -d` without changes, and `down`, with the tools taking turns.
    pub(super) fn compose(&self, figures: &mut Figures) -> Result<()> {
        let Some(docker) = &self.docker else { return Ok(()) };
        let file = self.folder.join("compose.yaml");
        fs::write(&file, project()).map_err(|error| format!("write {}: {error}", file.display()))?;
        let project: [OsString; 4] = ["-p".into(), "bench".into(), "-f".into(), file.into()];
        let ours = Tool { head: [&self.ours.head[..], &["compose".into()], &project].concat(), ..self.ours.clone() };
        let head = [&docker.tool.head[..], &project].concat();
        let theirs = Tool { name: "docker-compose", program: docker_compose()?, head };
        println!("version {} {}", theirs.name, theirs.output(&["version", "--short"])?);
        println!("version dockerd {}", docker.tool.output(&["info", "-f", "{{.ServerVersion}} {{.Driver}}"])?);

        let mut rounds = [Vec::new(), Vec::new()];
        for _ in 0..=ROUNDS {
            for (tool, rounds) in [&ours, &theirs].into_iter().zip(&mut rounds) {
                rounds.push(round(tool)?);
            }
        }
        let mut report = |name: &str, goal: f64, value: fn(&Round) -> f64| {
            let median = |rounds: &Vec<Round>| least_and_median(&rounds[1..].iter().map(value).collect::<Vec<_>>()).1;
            figures.ratio(name, "ms", median(&rounds[0]), theirs.name, median(&rounds[1]), Some(goal));
        };
        report("up-and-down-elapsed", 0.2, |round| round.up_and_down.elapsed_ms);
        report("up-and-down-cpu", 0.2, |round| round.up_and_down.cpu_ms);
        report("second-up-elapsed", 0.1, |round| round.second_up.elapsed_ms);
        report("second-up-cpu", 0.1, |round| round.second_up.cpu_ms);
        Ok(())
    }
}

/// Returns a project in which the first group has volumes and the last group publishes ports.
fn project() -> String {
    let mut services = serde_json::Map::new();
    let mut volumes = serde_json::Map::new();
    for index in 0..SERVICES {
        let command = ["busybox", "sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"];
        let mut service = serde_json::json!({"image": IMAGE, "command": command, "environment": {"INDEX": index}});
        match index.checked_sub(GROUP) {
            Some(earlier) => service["depends_on"] = [format!("service{earlier}")].into(),
            None => {
                service["volumes"] = [format!("data{index}:/data")].into();
                volumes.insert(format!("data{index}"), serde_json::Value::Null);
            }
        }
        if index >= SERVICES - GROUP {
            service["ports"] = [format!("{}:80", 8000 + index)].into();
        }
        services.insert(format!("service{index}"), service);
    }
    serde_json::json!({"services": services, "volumes": volumes}).to_string()
}

fn round(tool: &Tool) -> Result<Round> {
    let up = cost(tool, &["up", "-d"])?;
    let second_up = cost(tool, &["up", "-d"])?;
    let running = tool.output(&["ps", "-q"])?.lines().count();
    if running != SERVICES {
        return Err(format!("{} runs {running} of {SERVICES} services", tool.name));
    }
    let down = cost(tool, &["down", "-v"])?;
    let up_and_down = Cost { elapsed_ms: up.elapsed_ms + down.elapsed_ms, cpu_ms: up.cpu_ms + down.cpu_ms, ok: true };
    Ok(Round { up_and_down, second_up })
}

fn cost(tool: &Tool, args: &[&str]) -> Result<Cost> {
    let cpu_before = total_cpu_ms()?;
    let begun = Instant::now();
    tool.output(args)?;
    let elapsed_ms = begun.elapsed().as_secs_f64() * 1e3;
    std::thread::sleep(SETTLE);
    Ok(Cost { elapsed_ms, cpu_ms: total_cpu_ms()? - cpu_before, ok: true })
}
