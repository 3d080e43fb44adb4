//! Benchmarks a mesh with many services against an older build, plain containers and Docker Swarm.
//!
//! Every contender gets new hosts on a bridge, and runs alone, because the figures count the CPU
//! time of the whole machine.

mod churn;
pub(super) mod cluster;
mod cost;
mod power;
pub(super) mod swarm;
pub(super) mod wake;

use super::figure::Figures;
use crate::shell::{self, Result};
use cluster::Contender;
use std::time::Duration;

type Part = fn(&Options, &mut Figures) -> Result<()>;

const PARTS: [(&str, Part); 5] = [
    ("deploy", cost::deploy),
    ("change", cost::change),
    ("rest", cost::rest),
    ("power", power::run),
    ("churn", churn::run),
];
const PEERS: [&str; 3] = ["baseline", "plain", "swarm"];
const OPTIONS: [&str; 8] =
    ["--only", "--without", "--services", "--minutes", "--names", "--rounds", "--settle", "--json"];
const NODES: u16 = 3;

/// The sizes and contenders of a run.
struct Options {
    /// Replaces each part's own number of services.
    services: Option<u16>,
    /// The duration of `churn`.
    minutes: u16,
    /// The number of stack names that `churn` uses in turn. Each leaves tombstones for two days.
    names: u16,
    /// The repetitions of `change`.
    rounds: u16,
    /// The time after a command that counts towards its cost.
    settle: Duration,
    ours: Contender,
    baseline: Option<Contender>,
    plain: Option<Contender>,
    swarm: Option<Contender>,
}

/// Runs the parts that `--only` names, or all. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(super) fn run(args: &[String]) -> Result<()> {
    if let Some(pair) = args.chunks(2).find(|pair| pair.len() < 2 || !OPTIONS.contains(&pair[0].as_str())) {
        return Err(format!(
            "failed to parse `{}`: the options are {}, each with a value",
            pair[0],
            OPTIONS.join(", ")
        ));
    }
    let only = names(args, "--only", &PARTS.map(|(name, _)| name))?;
    let is_selected = |part: &str| only.is_empty() || only.contains(&part);
    let options = Options::new(args, is_selected("deploy") || is_selected("power"))?;
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    super::observe::isolate()?;
    let mut figures = Figures::default();
    let measured =
        PARTS.iter().filter(|(name, _)| is_selected(name)).try_for_each(|(_, part)| part(&options, &mut figures));
    if let Some(file) = super::value(args, "--json") {
        std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}"))?;
    }
    measured
}

impl Options {
    /// Parses the options. Installs dockerd if a part needs it.
    fn new(args: &[String], needs_swarm: bool) -> Result<Self> {
        let without = names(args, "--without", &PEERS)?;
        let has = |peer: &str| !without.contains(&peer);
        let absolute = |path| std::path::absolute(path).map_err(|error| format!("failed to find a program: {error}"));
        let shoal = absolute(shell::bin_dir().join("shoal"))?;
        let docker = || absolute(crate::clients::dockerd::engine()?.join("docker"));
        Ok(Self {
            services: number(args, "--services")?,
            minutes: number(args, "--minutes")?.unwrap_or(60),
            names: number(args, "--names")?.unwrap_or(10),
            rounds: number(args, "--rounds")?.unwrap_or(7),
            settle: Duration::from_secs(number(args, "--settle")?.unwrap_or(20).into()),
            ours: Contender::Mesh(shoal.clone()),
            baseline: super::baseline("shoal").filter(|_| has("baseline")).map(Contender::Mesh),
            plain: has("plain").then_some(Contender::Plain(shoal)),
            swarm: (needs_swarm && has("swarm")).then(docker).transpose()?.map(Contender::Swarm),
        })
    }
}

/// Returns the comma-separated names after `option`, which must be among `known`.
pub(super) fn names<'a>(args: &'a [String], option: &str, known: &[&str]) -> Result<Vec<&'a str>> {
    let names: Vec<&str> = super::value(args, option).into_iter().flat_map(|list| list.split(',')).collect();
    match names.iter().find(|name| !known.contains(name)) {
        Some(name) => Err(format!("unknown name `{name}`; {option} takes {}", known.join(", "))),
        None => Ok(names),
    }
}

pub(super) fn number(args: &[String], option: &str) -> Result<Option<u16>> {
    let parse = |text: &str| text.parse().ok().filter(|number| (1..=10_000).contains(number));
    let parse = |text| parse(text).ok_or_else(|| format!("{option} must be a number from 1 to 10000"));
    super::value(args, option).map(parse).transpose()
}

/// Measures a peer, unless it is left out. Its failure is printed, and does not end the benchmark.
fn measure_peer<T>(peer: Option<&Contender>, measure: impl Fn(&Contender) -> Result<T>) -> Option<T> {
    measure(peer?).inspect_err(|error| println!("note a peer is unmeasured: {error}")).ok()
}

/// Records a comparison, or shoal's value alone if the peer has none.
pub(super) fn compare(
    figures: &mut Figures,
    name: &str,
    unit: &'static str,
    ours: f64,
    peer: (&str, Option<f64>),
    goal: Option<f64>,
) {
    match peer {
        (peer, Some(theirs)) => figures.ratio(name, unit, ours, peer, theirs, goal),
        (peer, None) => figures.value(&format!("{name}-without-{peer}"), unit, ours),
    }
}
