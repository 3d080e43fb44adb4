//! `shoal builder du` and `shoal builder prune`, and the build cache in `shoal system`.

use super::session::BuilderFlag;
use crate::commands::Global;
use crate::commands::container::open;
use crate::error::Error;
use crate::output::format::cell;
use crate::output::prompt::warned;
use crate::output::{Column, Format};
use builder::excerpt::without_escapes;
use builder::host::cache::{self, Item, Kind, Prune};
use engine::Engine;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};
use text::quantity::{parse_bytes, show_ago, show_total};

/// The number of characters of a step's key that tables show.
const SHORT_ID: usize = 12;

const COLUMNS: [Column; 6] = [
    ("ID", "ID"),
    ("Reclaimable", "RECLAIMABLE"),
    ("Shared", "SHARED"),
    ("Size", "SIZE"),
    ("LastUsedAt", "LAST ACCESSED"),
    ("Description", "DESCRIPTION"),
];
const MORE_COLUMNS: [Column; 2] = [("Type", "TYPE"), ("CreatedAt", "CREATED")];

/// Show the disk usage of the build cache
#[derive(Debug, clap::Args)]
pub(crate) struct DuArgs {
    #[command(flatten)]
    selection: Selection,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT", conflicts_with = "verbose")]
    format: Option<String>,
}

/// Remove entries of the build cache, least recently used first
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Also remove entries whose layers belong to an image
    #[arg(short, long)]
    all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Keep this much of the cache
    #[arg(long, visible_alias = "keep", aliases = ["keep-storage", "reserved-space"], value_name = "BYTES", value_parser = parse_bytes)]
    max_used_space: Option<u64>,
    /// Remove only enough to have this much free space on the disk
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    min_free_space: Option<u64>,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, clap::Args)]
struct Selection {
    /// Select entries: until=DURATION, type=regular, type=exec.cachemount or id=PREFIX
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Show all properties of each entry
    #[arg(long)]
    verbose: bool,
    #[command(flatten)]
    builder: BuilderFlag,
}

pub(crate) fn du(global: &Global, args: &DuArgs) -> Result<(), Error> {
    let wanted = filters(&args.selection.filter)?;
    let mut items = cache::list(&open(global)?)?;
    items.retain(|item| {
        wanted.kind.is_none_or(|kind| kind == item.kind)
            && wanted.id.as_ref().is_none_or(|id| item.id.starts_with(id))
            && wanted.unused_for.is_none_or(|time| age(item.last_used) >= time)
    });
    if args.format.is_some() {
        let rows: Vec<Value> = items.iter().map(|item| row(item, true)).collect();
        print!("{}", Format::parse(args.format.as_deref())?.render(&rows, &COLUMNS, &MORE_COLUMNS)?);
        return Ok(());
    }
    print!("{}", table(&items, args.selection.verbose)?);
    println!("Shared:\t\t{}", show_total(items.iter().filter(|item| item.shared).map(|item| item.size).sum()));
    println!("Reclaimable:\t{}", show_total(items.iter().map(Item::reclaimable).sum()));
    println!("Total:\t\t{}", show_total(items.iter().map(|item| item.size).sum()));
    Ok(())
}

pub(crate) fn prune(global: &Global, args: &PruneArgs) -> Result<ExitCode, Error> {
    let mut options = Prune { all: args.all, keep_bytes: args.max_used_space, ..filters(&args.selection.filter)? };
    let what = if args.all { "all build cache" } else { "the build cache that no image uses" };
    if !args.force && !warned(&format!("This will remove {what}."))? {
        return Ok(ExitCode::FAILURE);
    }
    let engine = open(global)?;
    if let Some(wanted) = args.min_free_space {
        let disk = nix::sys::statvfs::statvfs(&engine.roots().data)?;
        let missing = wanted.saturating_sub(disk.blocks_available().saturating_mul(disk.fragment_size()));
        let keep = cache::list(&engine)?.iter().map(Item::reclaimable).sum::<u64>().saturating_sub(missing);
        options.keep_bytes = Some(options.keep_bytes.map_or(keep, |given| given.min(keep)));
    }
    let removed = cache::prune(&engine, &options)?;
    if !removed.is_empty() {
        print!("{}", table(&removed, args.selection.verbose)?);
    }
    println!("Total:\t{}", show_total(removed.iter().map(Item::reclaimable).sum()));
    Ok(ExitCode::SUCCESS)
}

/// Prunes the cache for `system prune`, and returns the freed bytes. Entries have no labels, so a
/// filter that requires one selects nothing.
pub(crate) fn prune_for_system(engine: &Engine, all: bool, given: &[String]) -> Result<u64, Error> {
    if given.iter().any(|filter| filter.starts_with("label=")) {
        return Ok(0);
    }
    let times: Vec<String> = given.iter().filter(|filter| filter.starts_with("until=")).cloned().collect();
    let removed = cache::prune(engine, &Prune { all, ..filters(&times)? })?;
    if !removed.is_empty() {
        println!("Deleted build cache objects:");
        removed.iter().for_each(|item| println!("{}", short_id(item)));
        println!();
    }
    Ok(removed.iter().map(Item::reclaimable).sum())
}

/// Formats entries as a table, or with one line for each property.
pub(crate) fn table(items: &[Item], is_verbose: bool) -> Result<String, Error> {
    let rows: Vec<Value> = items.iter().map(|item| row(item, is_verbose)).collect();
    if !is_verbose {
        return Ok(Format::Table.render(&rows, &COLUMNS, &[])?);
    }
    let line = |row: &Value, (field, _): &Column| format!("{:14}{}\n", format!("{field}:"), cell(&row[*field]));
    let block = |row| COLUMNS.iter().chain(&MORE_COLUMNS).map(|column| line(row, column)).collect::<String>() + "\n";
    Ok(rows.iter().map(block).collect())
}

fn row(item: &Item, is_whole: bool) -> Value {
    let description = without_escapes(&item.description);
    json!({
        "ID": if is_whole { &item.id } else { short_id(item) },
        "Type": match item.kind { Kind::Step => "regular", Kind::CacheMount => "exec.cachemount" },
        "Reclaimable": !item.in_use && !item.shared, "Shared": item.shared, "Size": show_total(item.size),
        "CreatedAt": show_ago(age(item.created)), "LastUsedAt": show_ago(age(item.last_used)),
        "Description": if is_whole { description } else { format!("{description:.60}") },
    })
}

fn short_id(item: &Item) -> &str {
    item.id.get(..SHORT_ID).filter(|_| item.kind == Kind::Step).unwrap_or(&item.id)
}

fn age(time: SystemTime) -> Duration {
    time.elapsed().unwrap_or_default()
}

fn filters(texts: &[String]) -> Result<Prune, Error> {
    let mut options = Prune::default();
    for text in texts {
        options.add_filter(text).map_err(|error| Error::from(error).code(2))?;
    }
    Ok(options)
}
