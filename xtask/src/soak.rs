//! Soak tests, which run the CI tests with much higher iteration counts.

mod builds;
mod census;
mod engine;
mod runtime;
mod sim;

use crate::build;
use crate::counts::{self, COUNTS};
use crate::shell::{self, Result};
use crate::suite;
use crate::view::View;
use std::process::Command;

/// Runs the soak test named by the first argument. Without arguments, lists the soak tests.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let Some(name) = args.first() else {
        for count in COUNTS {
            println!("{:10} ci {:>6}  soak {:>6}  {}", count.name, count.ci, count.soak, count.round);
        }
        return Ok(());
    };
    let count = counts::of(name)?;
    let given = |option: &'static str| match crate::bench::value(args, option).map(str::parse::<u32>) {
        Some(Ok(number)) => Ok(Some(number)),
        None if !args.iter().any(|arg| arg == option) => Ok(None),
        _ => Err(format!("{option} takes a number")),
    };
    let usual = if args.iter().any(|arg| arg == "--ci") { count.ci } else { count.soak };
    let number = given("--count")?.unwrap_or(usual);
    match name.as_str() {
        "runtime" => runtime::run(number),
        "configs" => configs(number, args),
        "engine" => engine::run(number, args),
        "many" => case("many_runs_at_once", "SHOAL_AT_ONCE", number),
        "flood" => case("log_flood_is_bounded", "SHOAL_LOG_MB", number),
        "crash" => crash(number),
        "image" => case("random_pushes_pulls", "SHOAL_IMAGE_OPERATIONS", number),
        "load" => load(number, counts::of("kills")?.soak),
        "gunicorn" => case("gunicorn_with", "SHOAL_GUNICORN_REQUESTS", number),
        "opentofu" => case("opentofu_saves", "SHOAL_TOFU_STATES", number),
        "django" => django(number),
        "kills" => load(0, number),
        "data" => data(number, args),
        "snapshots" => case("snapshots_under_pgbench", "SHOAL_SNAPSHOTS", number),
        "operator" => operator(number, given("--seed")?, given("--seeds")?, given("--from")?, args),
        "patroni" => patroni(number, given("--seed")?),
        "compose" => compose(number, given("--seed")?, given("--from")?, args),
        "corpus" => corpus(number, args),
        "observe" => case("observe::faults::", "SHOAL_OBSERVE_ROUNDS", number),
        "alerts" => alerts(number),
        "promql" => promql(number, given("--seed")?),
        "locks" => case("histories_under_faults", "SHOAL_LOCK_ROUNDS", number),
        "schedules" => case("a_job_runs_once_for_each_time", "SHOAL_SCHEDULE_SECONDS", number),
        "builds" => builds::run(number, args),
        "consul" => case("consul::answers::", "SHOAL_RECORD_CONSUL", number),
        "dockerfile" => dockerfile(number),
        "api" => api(number),
        "neighbours" => (0..number).try_for_each(|_| neighbours()),
        "reboots" => (0..number).try_for_each(|_| reboots()),
        "upgrade" => upgrade(number, args),
        "wireguard" => wireguard(number),
        "slow" => (0..number.max(1)).try_for_each(|_| crate::ci::slow()),
        "sim" => sim::run(number, args),
        _ => Err(format!("soak test {name} has no runner")),
    }
}

/// Compares runc, crun and shoal on randomly generated container configurations. If the host has
/// cgroup v1, the v2 hierarchy is hidden, because crun rejects hosts that have both.
fn configs(number: u32, args: &[String]) -> Result<()> {
    let suite = suite::binary("runtime")?;
    let view = if View::V1.lacking().is_none() { View::V1 } else { View::V2 };
    let mut command = view.command();
    command.arg(suite).args(["--generated", &number.to_string()]).env("SHOAL_BIN_DIR", shell::bin_dir());
    for pair in args.windows(2).filter(|pair| ["--seed", "--user", "--peer"].contains(&pair[0].as_str())) {
        command.args(pair);
    }
    shell::status(command)
}

/// Kills the runtime at every `stride`-th system call of every operation.
fn crash(stride: u32) -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["killed_anywhere", "--nocapture", "--test-threads", "2"]);
    command.env("SHOAL_CRASH_STRIDE", stride.to_string()).env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// Runs the tests that match `name`, passing the iteration count in `variable`.
fn case(name: &str, variable: &str, number: u32) -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.args([name, "--nocapture"]).env(variable, number.to_string()).env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// Cuts the power of each of three hosts `rounds` times, and prints the time until the mail.
fn alerts(rounds: u32) -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["the_power_cut_of_each_host_is_mailed", "--ignored", "--nocapture"]);
    command.env("SHOAL_ALERT_ROUNDS", rounds.max(1).to_string()).env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// Compares shoal's answers to generated queries with those of Prometheus.
fn promql(queries: u32, seed: Option<u32>) -> Result<()> {
    crate::clients::monitoring()?;
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["observe::generated::", "--nocapture"]).env("SHOAL_BIN_DIR", shell::bin_dir());
    command.env("SHOAL_PROMQL_QUERIES", queries.to_string()).env("SHOAL_PROMQL_SEED", seed.unwrap_or(1).to_string());
    shell::status(command)
}

/// Releases a Django application with PostgreSQL `rounds` times, while a client sends requests.
fn django(rounds: u32) -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["django_is_released", "--ignored", "--nocapture"]).env("SHOAL_BIN_DIR", shell::bin_dir());
    command.env("SHOAL_DJANGO", crate::clients::django()?).env("SHOAL_DJANGO_ROUNDS", rounds.max(1).to_string());
    shell::status(command)
}

/// Checks that a service with a volume loses no data during random faults and updates. `--seed N`
/// reproduces an earlier sequence of events.
fn data(rounds: u32, args: &[String]) -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["no_acknowledged_write", "--nocapture"]);
    command.env("SHOAL_DATA_ROUNDS", rounds.to_string()).env("SHOAL_BIN_DIR", shell::bin_dir());
    if let Some(seed) = crate::bench::value(args, "--seed") {
        command.env("SHOAL_DATA_SEED", seed);
    }
    shell::status(command)
}

/// Mixes faults with an operator's commands. Each of `seeds` meshes takes `steps` steps of its own
/// sequence, from step `first`, and all run side by side. Without a `seed`, each run takes three
/// other sequences. `--steps LIST` names the steps for one mesh instead.
fn operator(steps: u32, seed: Option<u32>, seeds: Option<u32>, first: Option<u32>, args: &[String]) -> Result<()> {
    crate::clients::mail_server()?;
    let suite = suite::binary("suites")?;
    let list = crate::bench::value(args, "--steps");
    let default_seeds = if seed.is_some() || list.is_some() { 1 } else { 3 };
    let seeds = seeds.unwrap_or(default_seeds);
    let seed = seed.unwrap_or_else(std::process::id);
    let run = |seed: u32| {
        let mut command = Command::new(&suite);
        command.args(["operator::faults_", "--nocapture"]).env("SHOAL_BIN_DIR", shell::bin_dir());
        command.env("SHOAL_OPERATOR_STEPS", steps.to_string()).env("SHOAL_OPERATOR_SEED", seed.to_string());
        command.env("SHOAL_OPERATOR_FROM", first.unwrap_or(1).to_string());
        command.envs(list.map(|list| ("SHOAL_OPERATOR_PLAN", list)));
        shell::status(command)
    };
    std::thread::scope(|scope| {
        let runs: Vec<_> = (0..seeds).map(|offset| scope.spawn(move || run(seed.wrapping_add(offset)))).collect();
        runs.into_iter().try_for_each(|run| run.join().expect("running a command does not panic"))
    })
}

/// Runs Patroni through `faults` faults. Without a seed, each run takes another sequence.
///
/// A stack mostly waits for Patroni's lock to end, so a long run is divided between two stacks.
fn patroni(faults: u32, seed: Option<u32>) -> Result<()> {
    const ONE_STACK_MAX: u32 = 25;
    let suite = suite::binary("suites")?;
    let seed = seed.unwrap_or_else(std::process::id);
    let run = |faults: u32, seed: u32| {
        let mut command = Command::new(&suite);
        command.args(["locks::patroni::", "--ignored", "--nocapture"]).env("SHOAL_BIN_DIR", shell::bin_dir());
        command.env("SHOAL_PATRONI_FAULTS", faults.to_string()).env("SHOAL_PATRONI_SEED", seed.to_string());
        shell::status(command)
    };
    if faults <= ONE_STACK_MAX {
        return run(faults, seed);
    }
    std::thread::scope(|scope| {
        let second = scope.spawn(|| run(faults / 2, seed.wrapping_add(1)));
        run(faults.div_ceil(2), seed)?;
        second.join().expect("running a command does not panic")
    })
}

/// Compares `shoal compose` with docker compose on `count` generated sequences of commands, from
/// number `first`. `--only N,…` lists the sequences instead.
fn compose(count: u32, seed: Option<u32>, first: Option<u32>, args: &[String]) -> Result<()> {
    crate::clients::dockerd::install()?;
    let range: Vec<String> = (first.unwrap_or(1)..=u32::MAX).take(count as usize).map(|n| n.to_string()).collect();
    let range = range.join(",");
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["generated_sequences", "--ignored", "--nocapture"]).env("SHOAL_BIN_DIR", shell::bin_dir());
    command.env("SHOAL_COMPOSE_PACKAGE", crate::clients::dockerd::COMPOSE);
    command.env("SHOAL_COMPOSE_SEED", seed.unwrap_or(1).to_string());
    command.env("SHOAL_COMPOSE_SEQUENCES", crate::bench::value(args, "--only").unwrap_or(&range));
    shell::status(command)
}

/// Runs at most `files` applications and `files` stack files of the public corpus. `--only TEXT`
/// selects the files whose path contains the text.
fn corpus(files: u32, args: &[String]) -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.env("SHOAL_CORPUS", crate::corpus::public()?);
    command.args(["corpus::", "--ignored", "--nocapture", "--test-threads", "1"]);
    command.env("SHOAL_CORPUS_FILES", files.to_string()).env("SHOAL_BIN_DIR", shell::bin_dir());
    if let Some(text) = crate::bench::value(args, "--only") {
        command.env("SHOAL_CORPUS_ONLY", text);
    }
    shell::status(command)
}

/// Compares the Dockerfile parser with BuildKit's, which the Python package `dockerfile` contains.
fn dockerfile(files: u32) -> Result<()> {
    const VERSION: &str = "3.4.0";
    let folder = shell::target().join(format!("dockerfile-{VERSION}"));
    if !folder.exists() {
        let mut command = Command::new("python3");
        command.args(["-m", "pip", "install", "--quiet", "--no-deps", "--target"]).arg(&folder);
        command.arg(format!("dockerfile=={VERSION}"));
        shell::status(command)?;
    }
    let mut command = shell::cargo_command();
    command.current_dir(shell::top()).env("PYTHONPATH", folder).env("SHOAL_DOCKERFILES", files.to_string());
    command.args(["test", "-p", "builder", "--lib", "as_buildkit_reads_them", "--", "--ignored", "--nocapture"]);
    shell::status(command)
}

/// Records the snapshots of the `clients` suite from dockerd. Further runs check that dockerd
/// gives the same results again. The last run is against shoal, with the long Ansible playbooks.
fn api(runs: u32) -> Result<()> {
    crate::clients::install()?;
    crate::clients::dockerd::install()?;
    let suite = suite::binary("suites")?;
    for run in 0..=runs {
        let mut command = Command::new(&suite);
        command
            .args(["clients::", "--skip", "::clients::", "--include-ignored"])
            .env("SHOAL_API_SERVER", if run < runs { "dockerd" } else { "shoal" })
            .env("SHOAL_BIN_DIR", shell::bin_dir());
        command.envs((run == 0).then_some(("SHOAL_API_RECORD", "1")));
        shell::status(command)?;
    }
    Ok(())
}

fn neighbours() -> Result<()> {
    let mut command = Command::new(suite::binary("suites")?);
    command.args(["networks::neighbours::", "--include-ignored", "--nocapture"]).env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// Probes a node behind ufw and behind firewalld, before and after a reboot of its virtual machine.
fn reboots() -> Result<()> {
    let mut command = Command::new(shell::own_program()?);
    command.args(["vm", "--systemd", "--disk", "--", "sh", "integration/suites/mesh/networks/neighbours/reboots.sh"]);
    command.env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// Runs three nodes in a virtual machine whose kernel has WireGuard. Under emulation, that needs
/// idle CPUs, which CI does not have.
fn wireguard(rounds: u32) -> Result<()> {
    let own = std::env::current_exe().map_err(|error| format!("failed to find this program: {error}"))?;
    let suite = suite::binary("suites")?;
    (0..rounds).try_for_each(|_| {
        let mut command = Command::new(&own);
        command.args(["vm", "--systemd", "--", "env", "SHOAL_TIME_SCALE=6"]).arg(&suite);
        command.args(["--ignored", "mesh::networks::kernel::"]).env("SHOAL_BIN_DIR", shell::bin_dir());
        shell::status(command)
    })
}

/// Upgrades hosts and meshes from the programs in the folder `SHOAL_BASELINE`. Without it, they are
/// built from `--from COMMIT`, or from the last commit that changed the recorded state.
fn upgrade(rounds: u32, args: &[String]) -> Result<()> {
    let older = crate::bench::baseline("").map_or_else(|| build::older(crate::bench::value(args, "--from")), Ok)?;
    (0..rounds).try_for_each(|_| {
        let mut command = Command::new(suite::binary("suites")?);
        command.args(["an_older_node", "--nocapture", "--ignored", "--test-threads", "1"]);
        command.env("SHOAL_BASELINE", &older).env("SHOAL_BIN_DIR", shell::bin_dir());
        shell::status(command)
    })
}

/// Runs the mesh load test with `requests` requests, then the node failure test with `kills` kills.
/// A count of 0 skips that test.
fn load(requests: u32, kills: u32) -> Result<()> {
    for (count, test) in [(requests, "updates_drains"), (kills, "killed_nodes")] {
        if count == 0 {
            continue;
        }
        let mut command = Command::new(suite::binary("suites")?);
        command.args([test, "--nocapture", "--include-ignored"]);
        command.env("SHOAL_LOAD_REQUESTS", requests.to_string()).env("SHOAL_LOAD_KILLS", kills.to_string());
        command.env("SHOAL_BIN_DIR", shell::bin_dir());
        shell::status(command)?;
    }
    Ok(())
}
