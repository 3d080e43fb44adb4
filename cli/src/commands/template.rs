//! `shoal template`: renders files on this host from the catalog and the keys of the mesh.

mod command;
mod node;
mod target;

use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::error::Error;
use client::view::TemplateQuery;
use command::Commands;
use node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use target::{Pair, State, Target};
use templates::{PASSES_MAX, Pace, Read, Snapshot};
use text::quantity::parse_duration_ms;

/// The longest wait for new data. Afterwards the outputs are compared with their templates again.
const IDLE_MS: u64 = 25_000;
/// The interval at which the files that templates include are read again.
const FILES_EVERY_MS: u64 = 2_000;
/// The pause after the node gave no data.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Render files from templates in consul-template's syntax, and again whenever their data changes
///
/// `key` reads the keys of `shoal kv --consistent`, and `meshKey` those of `shoal kv`. Files and
/// commands stay on this host. The data can come from another node over HTTPS, but not over SSH.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Template, output file, and a shell command to run after the output has changed
    #[arg(required = true, value_name = "IN:OUT[:COMMAND]")]
    pairs: Vec<Pair>,
    /// Exit when each file has been rendered once
    #[arg(long)]
    once: bool,
    /// Print the differences to the output files and exit, without writing or running anything
    #[arg(long)]
    dry_run: bool,
    /// Shell command that must accept each new file, whose path is in $SHOAL_TEMPLATE_FILE
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Apply a change when the data has been quiet for MIN, but after MAX (4 × MIN) at the latest
    #[arg(long, value_name = "MIN[:MAX]", value_parser = parse_wait, conflicts_with_all = ["once", "dry_run"])]
    wait: Option<(u64, u64)>,
    /// Time after which a check or a command is killed, and has failed
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration_ms)]
    command_timeout: u64,
    #[command(flatten)]
    host: HostFlag,
}

struct Runner<'a> {
    args: &'a Args,
    node: Node,
    targets: Vec<Target>,
    variables: BTreeMap<String, String>,
    reads: BTreeSet<Read>,
    snapshot: Option<Snapshot>,
    began: Instant,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let (min_ms, max_ms) = args.wait.unwrap_or_default();
    let targets = args.pairs.iter().map(|pair| Target::open(pair.clone(), Pace::new(min_ms, max_ms)));
    let targets: Vec<Target> = targets.collect::<Result<_, _>>()?;
    let mut outputs = BTreeSet::new();
    if let Some(target) = targets.iter().find(|target| !outputs.insert(target.path.clone())) {
        return Err(Error::new(format!("{} is the output of two templates", target.path.display())).code(2));
    }
    let texts = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let mut runner = Runner {
        args,
        node: Node::select(global, &args.host)?,
        targets,
        variables: texts.collect(),
        reads: BTreeSet::new(),
        snapshot: None,
        began: Instant::now(),
    };
    if args.dry_run {
        return runner.print_differences();
    }
    runner.targets.iter().try_for_each(Target::recover)?;
    if args.once { runner.once() } else { runner.follow() }
}

fn parse_wait(text: &str) -> Result<(u64, u64), String> {
    let parse = |text| parse_duration_ms(text).map_err(|error| error.to_string());
    let (min, max) = match text.split_once(':') {
        Some((min, max)) => (parse(min)?, parse(max)?),
        None => parse(text).map(|min| (min, min.saturating_mul(4)))?,
    };
    if min > max { Err("MIN is greater than MAX".to_owned()) } else { Ok((min, max)) }
}

impl Runner<'_> {
    fn print_differences(&mut self) -> Result<(), Error> {
        self.render(0)?;
        self.targets.iter().try_for_each(Target::print_difference)?;
        verdict(self.targets.iter().filter(|target| matches!(target.state, State::Failed | State::Waiting)).count())
    }

    fn once(&mut self) -> Result<(), Error> {
        let mut failures = 0;
        let mut wait_ms = 0;
        while !self.targets.is_empty() {
            self.render(wait_ms)?;
            self.apply();
            failures += self.targets.iter().filter(|target| target.has_failed()).count();
            self.targets.retain(|target| matches!(target.state, State::Waiting));
            wait_ms = FILES_EVERY_MS;
        }
        verdict(failures)
    }

    fn follow(&mut self) -> Result<(), Error> {
        let mut problem = None;
        loop {
            let now = self.now_ms();
            let due = self.targets.iter().filter_map(Target::due_ms).map(|due| due.saturating_sub(now));
            let idle = if self.targets.iter().any(Target::includes_files) { FILES_EVERY_MS } else { IDLE_MS };
            match self.render(due.fold(idle, u64::min)) {
                Ok(()) => {
                    if problem.take().is_some() {
                        eprintln!("the node answers again");
                    }
                    self.apply();
                }
                Err(error) => {
                    let message = error.summary();
                    if problem.replace(message.clone()).as_ref() != Some(&message) {
                        eprintln!("{message}; the files stay as they are until the node answers");
                    }
                    self.reads.clear();
                    self.snapshot = None;
                    std::thread::sleep(ASK_AGAIN);
                }
            }
        }
    }

    /// Waits up to `wait_ms` for new data, and renders all templates from one snapshot.
    fn render(&mut self, mut wait_ms: u64) -> Result<(), Error> {
        for _ in 0..PASSES_MAX {
            let known = self.snapshot.as_ref().map(Snapshot::digest);
            let answers = self.node.ask(TemplateQuery { reads: self.reads.clone(), known, wait_ms })?;
            let snapshot = answers.snapshot.or_else(|| self.snapshot.take()).unwrap_or_default();
            let now_ms = self.now_ms();
            self.reads.clear();
            let mut is_complete = true;
            for target in &mut self.targets {
                is_complete &= target.render(&snapshot, &self.variables, now_ms, &mut self.reads);
            }
            self.snapshot = Some(snapshot);
            if is_complete {
                return Ok(());
            }
            wait_ms = 0;
        }
        Err(Error::new(format!("more than {PASSES_MAX} queries of a template depend on each other")))
    }

    /// Replaces the files that are due, and then runs each of their commands once.
    fn apply(&mut self) {
        let commands = Commands { timeout: Duration::from_millis(self.args.command_timeout) };
        let began = self.began;
        let now_ms = self.now_ms();
        let mut replaced: Vec<&mut Target> = Vec::new();
        for target in self.targets.iter_mut().filter(|target| target.due_ms().is_some_and(|due| due <= now_ms)) {
            match target.replace(self.args.check.as_deref(), commands) {
                Ok(()) => replaced.push(target),
                Err(error) => target.fail(&error, elapsed_ms(began)),
            }
        }
        let mut results = BTreeMap::new();
        for command in replaced.iter().filter_map(|target| target.pair.command.clone()) {
            results.entry(command).or_insert_with_key(|command: &String| commands.run(command, &[]));
        }
        for target in replaced {
            let failure = target.pair.command.as_ref().and_then(|command| results[command].as_ref().err());
            target.finish(failure, elapsed_ms(began));
        }
    }

    fn now_ms(&self) -> u64 {
        elapsed_ms(self.began)
    }
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

fn verdict(failures: usize) -> Result<(), Error> {
    match failures {
        0 => Ok(()),
        1 => Err(Error::new("1 template failed")),
        _ => Err(Error::new(format!("{failures} templates failed"))),
    }
}
