//! `shoal stats`.

use super::{open, stats_history};
use crate::commands::Global;
use crate::error::Error;
use crate::output::{Column, Format};
use engine::host::cgroup::counters::BlockDevice;
use engine::{Container, Engine, Filter, Interface, Sample};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;
use text::quantity::{show_memory, show_size};

/// Show live resource usage of containers, or graphs of the past with --since
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    flags: Flags,
    #[command(flatten)]
    history: crate::commands::stats_history::Selection,
    /// Container names or IDs [default: all running containers; with --since, all that ran]
    containers: Vec<String>,
}

/// Flags shared by `stats` and `compose stats`.
#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    /// Include stopped containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Print one sample and exit
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate IDs
    #[arg(long)]
    no_trunc: bool,
}

const COLUMNS: [Column; 8] = [
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
];

/// Sampling interval, as in docker.
const PERIOD: Duration = Duration::from_secs(1);

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    if args.history.is_given() {
        let format = args.flags.format.as_deref();
        let no_trunc = args.flags.no_trunc;
        return stats_history::run(global, &args.containers, &args.history, format, no_trunc);
    }
    let engine = open(global)?;
    show(&engine, &args.flags, &|| {
        if args.containers.is_empty() {
            return Ok(engine.list(args.flags.all, None, &Filter::default())?.containers);
        }
        args.containers.iter().map(|name| engine.find(name).map_err(Error::from)).collect()
    })
}

/// Prints the resource usage of the containers that `choose` returns, once per [`PERIOD`].
pub(crate) fn show(
    engine: &Engine,
    args: &Flags,
    choose: &dyn Fn() -> Result<Vec<Container>, Error>,
) -> Result<(), Error> {
    let format = Format::parse(args.format.as_deref())?;
    let sample = |container: &Container| (container.id().to_owned(), engine.sample(container));
    let mut before: BTreeMap<_, _> = choose()?.iter().map(sample).collect();
    loop {
        std::thread::sleep(PERIOD);
        let containers = choose()?;
        let samples: BTreeMap<_, _> = containers.iter().map(sample).collect();
        let rows: Vec<Value> =
            containers.iter().map(|one| row(one, &samples[one.id()], before.get(one.id()), args.no_trunc)).collect();
        if !args.no_stream && std::io::stdout().is_terminal() {
            print!("\x1b[2J\x1b[H");
        }
        print!("{}", format.render(&rows, &COLUMNS, &[])?);
        if args.no_stream || crate::output::closed() {
            return Ok(());
        }
        before = samples;
    }
}

fn row(container: &Container, now: &Sample, before: Option<&Sample>, no_trunc: bool) -> Value {
    let before = before.unwrap_or(now);
    let elapsed = now.time.saturating_sub(before.time).max(1) as f64;
    let counters = &now.counters;
    let memory = now.counters.memory.without_cache();
    let cpu = counters.cpu.total_ns.saturating_sub(before.counters.cpu.total_ns) as f64 / elapsed * 100.0;
    let limit = counters.memory.limit.unwrap_or(u64::MAX).min(kernel::machine::memory_bytes());
    let share = if limit == 0 { 0.0 } else { memory as f64 / limit as f64 * 100.0 };
    let network = |count: fn(&Interface) -> u64| show_size(now.interfaces.iter().map(count).sum());
    let disk = |count: fn(&BlockDevice) -> u64| show_size(counters.devices.iter().map(count).sum());
    json!({
        "ID": if no_trunc { container.id() } else { container.short_id() },
        "Container": if no_trunc { container.id() } else { container.short_id() },
        "Name": container.name(),
        "CPUPerc": format!("{cpu:.2}%"),
        "MemUsage": format!("{} / {}", show_memory(memory), show_memory(limit)),
        "MemPerc": format!("{share:.2}%"),
        "NetIO": format!("{} / {}", network(|one| one.received.bytes), network(|one| one.sent.bytes)),
        "BlockIO": format!("{} / {}", disk(|one| one.read_bytes), disk(|one| one.written_bytes)),
        "PIDs": counters.pids.to_string(),
    })
}
