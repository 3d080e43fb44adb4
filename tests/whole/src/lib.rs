//! Runs whole nodes and an operator's commands in one process, on virtual time, under faults. See
//! `docs/internals/testing.md`.

#![cfg(target_arch = "x86_64")]
// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod contract;
mod driver;
mod machine;
mod mesh;
mod operator;
mod os;
mod plan;
mod random;

use clap::Parser as _;
use operator::Operator;
use plan::{Action, Feature, Setup, Step};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The CPU time for one step, after which a run counts as hung. A step needs about a second.
const STEP_WITHIN_S: u32 = 30;
/// A run with more steps also waits for a quiet mesh while the services exist.
const FEW_STEPS: usize = 3;
/// The threads of all backups. One may wait for ever for a host that has lost its power.
const POOL_THREADS: usize = 8;

/// Run real nodes on virtual time under faults; print the shortest steps that make a check fail
///
/// Exits with 1 if a check fails or a written action is left out. A run that is interrupted leaves
/// its folder in /dev/shm, and the next run removes it.
#[derive(Debug, clap::Parser)]
#[command(name = "cargo xtask sim --whole")]
struct Arguments {
    /// Run this seed, and print all that happens; `--from SEED --seeds 1` shrinks its failure
    #[arg(long, conflicts_with_all = ["seeds", "from", "seconds"])]
    seed: Option<u64>,
    /// Number of seeds to run [default: 10, or any number with --seconds]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// First seed
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u64).range(..=u64::MAX / 2))]
    from: u64,
    /// Begin no seed after this time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Number of steps of each seed
    #[arg(long, default_value = "100", conflicts_with = "steps")]
    length: usize,
    /// Run this many nodes, in place of the seed's mesh
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(plan::NODES_MAX)))]
    nodes: Option<u8>,
    /// Give that mesh these features
    #[arg(long, value_delimiter = ',', requires = "nodes")]
    features: Vec<Feature>,
    /// Take these steps in place of generated ones, such as deploy@1+pause@0:200ms:8s
    ///
    /// That deploys on node 1, pauses node 0 after 200 ms, and ends the pause 8 s later. Node 0 is
    /// the database's, or n1, and the others follow it in a ring. The delay is in ms, or `arrival`
    /// for that of a volume; the hold is in s. Commas separate the steps.
    #[arg(long, value_delimiter = ',')]
    steps: Vec<Step>,
    /// Print the names of all actions; plan.rs and plan/objects.rs in tests/whole/src describe them
    #[arg(long, exclusive = true)]
    actions: bool,
    /// Print only one line for a failure
    #[arg(long)]
    no_shrink: bool,
    /// Also print the nodes' logs up to this level, with --seed or after a failure
    #[arg(long)]
    log: Option<tracing::Level>,
    /// Print how the model of the engine or of a disk behaves; needs --seed
    #[arg(long, requires = "seed")]
    contract: Option<contract::Contract>,
    /// Print that for the real ones of the host with this root; needs root
    #[arg(long, requires = "contract")]
    real: Option<PathBuf>,
    /// Be the process of one seed, and keep the hosts' files in this folder
    #[arg(long, hide = true, requires = "seed")]
    inside: Option<PathBuf>,
}

impl Arguments {
    fn setup(&self, seed: u64) -> Setup {
        let given = |nodes: u8| Setup { nodes: nodes.into(), features: self.features.clone() };
        self.nodes.map_or_else(|| Setup::generate(seed), given)
    }
}

/// Runs the seeds that this process's arguments select.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.inside.as_deref().zip(arguments.seed) {
        Some((top, seed)) => simulate(&arguments, top, seed),
        None if let Some((contract, root)) = arguments.contract.zip(arguments.real.as_deref()) => {
            contract.on_host(root).map(|()| true)
        }
        None if arguments.actions => {
            let names = String::from_iter(Action::all().map(|(name, _)| name + "\n"));
            std::io::stdout().write_all(names.as_bytes()).map(|()| true)
        }
        None => driver::run(&arguments),
    };
    let has_passed = result.inspect_err(|error| eprintln!("failed to run the simulator: {error}"));
    if has_passed.unwrap_or(false) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn simulate(arguments: &Arguments, top: &Path, seed: u64) -> std::io::Result<bool> {
    let setup = arguments.setup(seed);
    println!("seed {seed}: {setup}");
    kernel::descriptor::raise_limit(u64::MAX);
    // With more arenas, the allocator opens files while it holds its lock.
    kernel::heap::use_one_arena();
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = os::outside(|| std::backtrace::Backtrace::capture().to_string());
        os::exit(&format!("{backtrace}\n{}panic: {}", driver::FAILED, panic.to_string().replace('\n', " ")))
    }));
    os::confine(top, u32::try_from(arguments.steps.len() + 10).unwrap_or(u32::MAX).saturating_mul(STEP_WITHIN_S))?;
    // The last two are a place for a clone, and the outside host.
    os::enter(seed, top, setup.nodes + 2)?;
    // These libraries have threads or a socket for all hosts, which must not die with the first.
    drop(futures_timer::Delay::new(std::time::Duration::ZERO));
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    rayon::ThreadPoolBuilder::new().num_threads(POOL_THREADS).build_global().map_err(std::io::Error::other)?;

    if let Some(contract) = arguments.contract {
        contract.on_model(top)?;
        os::exit(driver::PASSED);
    }
    let result = Operator::set_up(mesh::Mesh::new(top, &setup, arguments.log), setup).and_then(|mut operator| {
        let result = arguments
            .steps
            .iter()
            .try_for_each(|step| operator.run(step))
            .and_then(|()| operator.finish(arguments.steps.len() > FEW_STEPS));
        // Its nodes still run.
        std::mem::forget(operator);
        result
    });
    let last = match result {
        Ok(()) => format!("{}history {:016x}", driver::PASSED, os::history()),
        Err(failure) => format!("{}{failure}", driver::FAILED),
    };
    let kinds = Vec::from_iter(kernel::sync::locked(&mesh::KINDS).iter().map(ToString::to_string));
    os::exit(&format!("{}{}\n{last}", driver::KINDS, kinds.join(" ")))
}
