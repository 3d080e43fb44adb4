//! Runs each seed in a process of its own, and shrinks the steps of one that fails.

use crate::Arguments;
use crate::mesh::REGISTRIES;
use crate::plan::{Setup, Step};
use clap::ValueEnum as _;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use scheduler::condition::Kind;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The beginnings of the last lines of a run.
pub(crate) const PASSED: &str = "passed: ";
pub(crate) const FAILED: &str = "failed: ";
pub(crate) const KINDS: &str = "conditions: ";
/// Follows the name of an action that was not taken. The reason comes next.
pub(crate) const LEFT_OUT: &str = " is left out of the step: ";

/// Each run has a folder here, whose name has the prefix. Its driver holds a lock on it.
const MEMORY: &str = "/dev/shm";
const FOLDER_PREFIX: &str = "shoal-seed-";

/// Removes the folders that no driver holds. Returns a lock that keeps other drivers from doing so.
fn sweep() -> io::Result<File> {
    let memory = File::open(MEMORY)?;
    memory.lock()?;
    for entry in std::fs::read_dir(MEMORY)?.flatten() {
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_folder
            && entry.file_name().to_string_lossy().starts_with(FOLDER_PREFIX)
            && File::open(entry.path()).is_ok_and(|folder| folder.try_lock().is_ok())
        {
            // It may belong to another user.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
    Ok(memory)
}

/// Creates the folder `top`, and returns its lock. Waits for another run that has this folder.
fn claim(top: &Path) -> io::Result<File> {
    loop {
        let memory = sweep()?;
        let created = std::fs::create_dir(top);
        let folder = File::open(top)?;
        if folder.try_lock().is_ok() {
            let failed = |error| io::Error::other(format!("failed to create {}: {error}", top.display()));
            return created.map(|()| folder).map_err(failed);
        }
        drop(memory);
        folder.lock()?;
    }
}

/// The mesh and the steps of one run.
#[derive(Clone)]
struct Case {
    seed: u64,
    setup: Setup,
    steps: Vec<Step>,
}

impl Case {
    /// Returns the folder of the hosts. Its path gets into rows and backups, and so changes the
    /// run. It is the same for a case without its last steps.
    fn folder(&self) -> PathBuf {
        let first = self.steps.first().map(Step::to_string).unwrap_or_default();
        let hash = text::hash::fnv64(format!("{} {} {first}", self.seed, self.setup).bytes());
        Path::new(MEMORY).join(format!("{FOLDER_PREFIX}{hash:016x}"))
    }

    fn flags(&self) -> String {
        let steps = Vec::from_iter(self.steps.iter().map(Step::to_string)).join(",");
        let steps = if steps.is_empty() { "--length 0".to_owned() } else { format!("--steps {steps}") };
        format!("--seed {} {} {steps}", self.seed, self.setup)
    }
}

/// All that one run has printed.
struct Run(String);

impl Run {
    fn new(arguments: &Arguments, case: &Case, is_shown: bool) -> io::Result<Self> {
        let top = case.folder();
        let folder = claim(&top)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.env_clear().env("RUST_BACKTRACE", "1").env("CONTAINERS_REGISTRIES_CONF", top.join(REGISTRIES));
        command.envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"));
        // The command line looks for these programs, but never starts them.
        command.envs(["SHOAL_MONITOR", "SHOAL_RUNTIME", "SHOAL_BACKUP"].map(|name| (name, "/absent")));
        command.arg("--inside").arg(&top).args(case.flags().split(' '));
        command.args(arguments.log.iter().flat_map(|level| ["--log", level.as_str()]));
        let contract = arguments.contract.and_then(|contract| contract.to_possible_value());
        command.args(contract.iter().flat_map(|contract| ["--contract", contract.get_name()]));
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut text = String::new();
        for line in BufReader::new(child.stdout.take().expect("it is piped")).lines() {
            let mut line = line?.replace(&format!("{}/", top.display()), "");
            // The user has asked for this very action.
            if line.starts_with(PASSED)
                && !arguments.steps.is_empty()
                && let Some((_, reason)) = text.lines().find_map(|line| line.split_once(LEFT_OUT))
            {
                line = format!("{FAILED}incomplete: an action was left out, because {reason}");
            }
            if is_shown {
                writeln!(io::stdout(), "{line}")?;
            }
            text += &(line + "\n");
        }
        let status = child.wait()?;
        let memory = sweep()?;
        std::fs::remove_dir_all(&top)?;
        drop((folder, memory));
        let run = Self(text);
        Ok(match run.line(PASSED).or_else(|| run.line(FAILED)) {
            Some(_) => run,
            None => Self(format!("{}{FAILED}crash: the process has ended with {status}\n", run.0)),
        })
    }

    fn line(&self, beginning: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(beginning))
    }

    /// Returns the name of the check that has failed.
    fn check(&self) -> Option<&str> {
        self.line(FAILED)?.split(':').next()
    }

    fn begun_steps(&self) -> usize {
        self.0.lines().filter(|line| line.contains(" --- ") && line.contains('@')).count()
    }
}

/// Leaves out steps, then single actions, then features, as long as the same check fails.
fn shrink(arguments: &Arguments, mut case: Case, mut run: Run) -> io::Result<(Case, Run)> {
    case.steps.truncate(run.begun_steps());
    let mut attempt = |case: &mut Case, reduce: &dyn Fn(&mut Case)| {
        let mut smaller = case.clone();
        reduce(&mut smaller);
        let next = Run::new(arguments, &smaller, false)?;
        let is_same = next.check() == run.check();
        if is_same {
            smaller.steps.truncate(next.begun_steps());
            (*case, run) = (smaller, next);
        }
        io::Result::Ok(is_same)
    };
    let mut size = case.steps.len().saturating_sub(1);
    while size > 0 {
        let mut at = 0;
        while at + size < case.steps.len() {
            at += if attempt(&mut case, &|case| drop(case.steps.drain(at..at + size)))? { 0 } else { size };
        }
        size /= 2;
    }
    for (at, action) in (0..case.steps.len()).flat_map(|at| [(at, 0), (at, 1)]) {
        if case.steps.get(at).is_some_and(|step| step.actions.len() > 1) {
            attempt(&mut case, &|case| _ = case.steps[at].actions.remove(action))?;
        }
    }
    for at in (0..case.setup.features.len()).rev() {
        attempt(&mut case, &|case| _ = case.setup.features.remove(at))?;
    }
    Ok((case, run))
}

/// Keeps this thread and its children on one CPU. Only one thread of a run works at a time, and it
/// wakes the next one faster there.
fn pin(cpu: usize) -> io::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu);
    Ok(sched_setaffinity(None, &only)?)
}

#[derive(Default)]
struct Totals {
    seeds: u64,
    steps: usize,
    left_out: usize,
    failed: u64,
    kinds: BTreeSet<String>,
}

/// Runs the seeds that `arguments` select. Returns true if all pass.
pub(crate) fn run(arguments: &Arguments) -> io::Result<bool> {
    if let Some(feature) = arguments.features.iter().find(|feature| !arguments.setup(0).has(**feature)) {
        return Err(io::Error::other(format!("the feature {feature} needs more nodes, or excludes another")));
    }
    let case_of = |seed| {
        let generate = || Step::generate(seed, &arguments.setup(seed), arguments.length);
        let steps = if arguments.steps.is_empty() { generate() } else { arguments.steps.clone() };
        Case { seed, setup: arguments.setup(seed), steps }
    };
    if let Some(seed) = arguments.seed {
        pin(rustix::thread::sched_getcpu())?;
        return Ok(Run::new(arguments, &case_of(seed), true)?.check().is_none());
    }
    let deadline = arguments.seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let end = arguments.from.saturating_add(arguments.seeds.or_else(|| deadline.map(|_| u64::MAX)).unwrap_or(10));
    let next = AtomicU64::new(arguments.from);
    let totals = Mutex::new(Totals::default());
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end || deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return io::Result::Ok(());
        }
        let run = Run::new(arguments, &case_of(seed), false)?;
        {
            let mut totals = kernel::sync::locked(&totals);
            totals.seeds += 1;
            totals.steps += run.begun_steps();
            totals.left_out += run.0.matches(LEFT_OUT).count();
            totals.failed += u64::from(run.check().is_some());
            totals.kinds.extend(run.line(KINDS).unwrap_or_default().split_whitespace().map(str::to_owned));
        }
        match run.line(FAILED) {
            Some(failure) if arguments.no_shrink => {
                let Case { setup, steps, .. } = case_of(seed);
                let count = run.begun_steps();
                let last = count.checked_sub(1).map(|at| steps[at].to_string()).unwrap_or_default();
                println!("seed {seed} ({setup}), step {count} {last}: {failure}");
            }
            Some(_) => {
                let (case, run) = shrink(arguments, case_of(seed), run)?;
                println!("{}repeat with: cargo xtask sim --whole {}\n", run.0, case.flags());
            }
            None => println!("seed {seed}: passed"),
        }
    };
    let allowed = sched_getaffinity(None)?;
    let cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let cpus = cpus.take(std::thread::available_parallelism()?.get());
    std::thread::scope(|scope| {
        let workers = Vec::from_iter(cpus.map(|cpu| scope.spawn(move || pin(cpu).and_then(|()| work()))));
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    let Totals { seeds, steps, left_out, failed, kinds } = totals.into_inner().expect("a worker does not panic");
    let all = (0..).map_while(Kind::from_repr).filter(|kind| *kind != Kind::Other).map(|kind| kind.to_string());
    let absent = Vec::from_iter(all.filter(|kind| !kinds.contains(kind)));
    println!("{} kinds of conditions were raised, and these were not: {}", kinds.len(), absent.join(" "));
    println!(
        "{seeds} seeds from {} with {steps} steps in all, and {left_out} actions left out: {failed} failed",
        arguments.from
    );
    Ok(failed == 0)
}
