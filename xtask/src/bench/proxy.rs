//! Benchmarks `shoal-edge` against HAProxy, nginx, Traefik and Caddy.
//!
//! Every proxy has CPU 0 to itself, routes by host among 100 routes, adds `X-Forwarded-For`, keeps
//! metrics and writes an access log. The backend and the clients share CPU 1. The proxies take
//! turns in each round, and a figure is the median of the rounds.

mod load;
mod programs;
mod restart;

use super::figure::Figures;
use super::measured::least_and_median;
use crate::shell::{self, Result};
use nix::sched::{CloneFlags, CpuSet, sched_setaffinity, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use programs::{BACKEND_PORTS, Program, Server, Setup};
use std::time::{Duration, Instant};

const PARTS: [&str; 4] = ["cpu", "latency", "memory", "restart"];
const ROUNDS: usize = 15;
/// The length of one turn, the shortest that `wrk` allows. The speed of a virtual machine drifts.
const TURN: Duration = Duration::from_secs(1);
const LATENCY_ROUNDS: u64 = 301;
/// The shortest turn. Rounds lengthen it by up to [`LATENCY_SPREAD_MS`]. With rounds of equal
/// length, a periodic job of the machine can hit the same proxy in all of them.
///
/// A stall of the machine decides the 99th percentile of the turn that it hits. Turns must be so
/// short that most have none, and so long that each has a write of shoal's access log.
const LATENCY_TURN_MS: u64 = 60;
const LATENCY_SPREAD_MS: u64 = 40;
/// Load that is not measured, before each turn. shoal writes its log up to 50 ms after a request,
/// which must not fall into the turn of the other proxy.
const LEAD_IN: Duration = Duration::from_millis(60);
const IDLE_CONNECTIONS: usize = 10_000;
const ROUTE_CHANGES: usize = 1_000;

/// Runs the benchmark, or the part that `args` names. `SHOAL_BIN_DIR` selects binaries that are
/// built already.
pub(super) fn run(args: &[String]) -> Result<()> {
    let part = args.first().map(String::as_str).filter(|part| !part.starts_with('-'));
    if part.is_some_and(|part| !PARTS.contains(&part)) {
        return Err(format!("bench proxy takes one of: {}", PARTS.join(" ")));
    }
    let wants = |name| part.is_none_or(|part| part == name);
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    let setup = Setup::new()?;
    isolate()?;
    let mut backend = Some(setup.backend()?);
    let mut figures = Figures::default();
    if wants("cpu") {
        cpu(&setup.start_each(&Program::ALL)?, &mut figures)?;
    }
    if wants("latency") {
        let servers = setup.start_each(&[Program::Shoal, Program::Haproxy])?;
        let rate = median(&saturate(&servers)?[1].rates) / 2.0;
        route_changes(&setup, &servers[0], rate, &mut figures)?;
        println!("latency at {rate:.0} requests a second");
        latency(&servers, rate, None, &mut figures)?;
        drop(backend.take());
        let responder =
            load::Responder::bind(BACKEND_PORTS[0]).map_err(|error| format!("failed to listen: {error}"))?;
        latency(&servers, rate, Some(responder), &mut figures)?;
        backend.replace(setup.backend()?);
    }
    if wants("memory") {
        let [ours, theirs] = [Program::Shoal, Program::Caddy].map(|program| idle_memory(&setup.start(program)?));
        figures.ratio("memory-10000-idle", "MB", ours?, "caddy", theirs?, Some(0.6));
    }
    if wants("restart") {
        restart::run(&mut figures)?;
    }
    match super::value(args, "--json") {
        Some(file) => std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}")),
        None => Ok(()),
    }
}

/// Moves this thread and its later children to a new network namespace and to CPU 1.
fn isolate() -> Result<()> {
    let prepare = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let mut cpus = CpuSet::new();
        cpus.set(1)?;
        sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus)?;
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
    };
    prepare().map_err(|error| format!("failed to isolate the benchmark, which needs root and two CPUs: {error}"))?;
    shell::output("ip", &["link", "set", "lo", "up"]).map(drop)
}

fn median(values: &[f64]) -> f64 {
    least_and_median(values).1
}

/// The turns of one proxy at its highest rate.
#[derive(Clone, Default)]
struct Turns {
    /// The CPU time of a request in microseconds.
    costs: Vec<f64>,
    rates: Vec<f64>,
}

fn saturate(servers: &[Server]) -> Result<Vec<Turns>> {
    let mut results = vec![Turns::default(); servers.len()];
    for round in 0..=ROUNDS {
        for (server, turns) in servers.iter().zip(&mut results) {
            let before = server.cpu_us()?;
            let requests = load::saturate(server.program.port(), TURN)?;
            let cost = (server.cpu_us()? - before) / requests;
            server.check_access_log()?;
            // The first round warms up.
            if round > 0 {
                turns.costs.push(cost);
                turns.rates.push(requests / TURN.as_secs_f64());
            }
        }
    }
    Ok(results)
}

/// Measures the CPU time of a request at each proxy's highest rate.
fn cpu(servers: &[Server], figures: &mut Figures) -> Result<()> {
    let results = saturate(servers)?;
    let ours = &results[0];
    for (server, theirs) in servers.iter().zip(&results).skip(1) {
        let goal = if matches!(server.program, Program::Haproxy | Program::Nginx) { 1.1 } else { 0.4 };
        let peer = server.program.name();
        figures.ratio("cpu-per-request", "us", median(&ours.costs), peer, median(&theirs.costs), Some(goal));
        figures.ratio("requests-per-second", "", median(&ours.rates), peer, median(&theirs.rates), None);
    }
    Ok(())
}

/// Measures latency at a fixed rate, for shoal and HAProxy.
///
/// Without `backend`, nginx answers. It and the clients nearly fill their CPU, and their wait for
/// each other then decides the 99th percentile. Those figures therefore have no goal.
fn latency(servers: &[Server], rate: f64, mut backend: Option<load::Responder>, figures: &mut Figures) -> Result<()> {
    let (name, goal) = if backend.is_some() { ("latency", Some(1.0)) } else { ("latency-beside-nginx", None) };
    let mut pacers = [pacer(&servers[0])?, pacer(&servers[1])?];
    let mut results = [Vec::new(), Vec::new()];
    for round in 0..LATENCY_ROUNDS {
        let turn = Duration::from_millis(LATENCY_TURN_MS + round * 77 % LATENCY_SPREAD_MS);
        let order = if round % 2 == 0 { [0, 1] } else { [1, 0] };
        for at in order {
            let server = &servers[at];
            let mut load = |time| {
                let began = Instant::now();
                let outcome = pacers[at].run(rate, backend.as_mut(), || began.elapsed() > time);
                outcome.map_err(|error| unreachable(server, &error))
            };
            load(LEAD_IN)?;
            let outcome = load(turn)?;
            if outcome.failed > 0 {
                return Err(format!("{} failed {} requests", server.program.name(), outcome.failed));
            }
            results[at].push(outcome);
        }
    }
    for (percent, goal) in [(50, None), (99, goal)] {
        let [ours, theirs] = results
            .each_mut()
            .map(|outcomes| outcomes.iter_mut().map(|outcome| outcome.percentile_us(percent)).collect::<Vec<_>>());
        figures.ratio(&format!("{name}-p{percent}"), "us", median(&ours), "haproxy", median(&theirs), goal);
        let lower = ours.iter().zip(&theirs).filter(|(ours, theirs)| ours < theirs).count();
        println!("{name}-p{percent}: shoal's is lower in {lower} of {LATENCY_ROUNDS} rounds");
    }
    // The median of the turns ignores rare stalls, also those of a proxy. This figure has them all.
    let [ours, theirs] = results.map(|outcomes| load::Outcome::joined(outcomes).percentile_us(99));
    figures.ratio(&format!("{name}-p99-of-all-turns"), "us", ours, "haproxy", theirs, goal);
    Ok(())
}

fn pacer(server: &Server) -> Result<load::Pacer> {
    load::Pacer::connect(server.program.port()).map_err(|error| unreachable(server, &error))
}

fn unreachable(server: &Server, error: &std::io::Error) -> String {
    format!("failed to reach {}: {error}", server.program.name())
}

/// Counts failed requests while each snapshot replaces the route's backend and adds or removes a
/// route.
fn route_changes(setup: &Setup, ours: &Server, rate: f64, figures: &mut Figures) -> Result<()> {
    let change = |number: usize| setup.change_routes(number % 2, BACKEND_PORTS[number % 2]);
    let mut clients = pacer(ours)?;
    let outcome = std::thread::scope(|scope| {
        let changes = scope.spawn(|| (1..=ROUTE_CHANGES).try_for_each(change));
        let outcome = clients.run(rate, None, || changes.is_finished());
        changes.join().expect("a route change does not panic")?;
        outcome.map_err(|error| unreachable(ours, &error))
    })?;
    let name = format!("failed-of-{}-requests-in-{ROUTE_CHANGES}-route-changes", outcome.requests());
    figures.bound(&name, "", f64::from(outcome.failed), 0.0);
    Ok(())
}

/// Returns the resident memory in MB of a new process whose clients have each sent one request.
fn idle_memory(server: &Server) -> Result<f64> {
    let open = |_| {
        let mut client = load::Client::connect(server.program.port())?;
        client.request().map(|()| client)
    };
    let clients = (0..IDLE_CONNECTIONS).map(open).collect::<std::io::Result<Vec<_>>>();
    let _clients =
        clients.map_err(|error| format!("failed to open connections to {}: {error}", server.program.name()))?;
    std::thread::sleep(2 * TURN);
    server.resident_mb()
}
