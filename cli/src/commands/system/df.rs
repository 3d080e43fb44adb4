//! `system df`: used and reclaimable disk space of images, containers, volumes, the build cache,
//! history, the registry and backups.

use crate::commands::build::cache;
use crate::commands::container::ps;
use crate::error::Error;
use crate::output::{Column, Format};
use engine::{Container, Engine};
use image::store::bytes_below;
use serde_json::{Value, json};
use text::quantity::{show_size, show_total};

/// Show disk usage
///
/// The total of images counts both their downloaded archives and their unpacked layers, so it can
/// exceed the sizes in `shoal images` and --verbose. `shoal system prune` frees metrics and logs
/// only with --history.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show the disk usage of each image, container, volume and entry of the build cache
    #[arg(short, long)]
    verbose: bool,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT", conflicts_with = "verbose")]
    format: Option<String>,
}

const HISTORY_HINT: &str = "shoal: to reclaim metrics and logs, run `shoal system prune --history`";
const COLUMNS: [Column; 5] =
    [("Type", "TYPE"), ("TotalCount", "TOTAL"), ("Active", "ACTIVE"), ("Size", "SIZE"), ("Reclaimable", "RECLAIMABLE")];
const IMAGES: [Column; 5] =
    [("Repository", "REPOSITORY"), ("Tag", "TAG"), ("ID", "IMAGE ID"), ("Size", "SIZE"), ("Containers", "CONTAINERS")];
const CONTAINERS: [Column; 8] = [
    ("ID", "CONTAINER ID"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("LocalVolumes", "LOCAL VOLUMES"),
    ("Size", "SIZE"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Names", "NAMES"),
];
const VOLUMES: [Column; 3] = [("Name", "VOLUME NAME"), ("Links", "LINKS"), ("Size", "SIZE")];

/// The disk usage of one container or volume.
struct Item {
    bytes: u64,
    used: bool,
    row: Value,
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<(), Error> {
    let (containers, _) = engine.all()?;
    let store = engine.images()?;
    let images = store.images()?;
    let users = |id: &str| containers.iter().filter(|container| container.record.image_id == id).count();
    let protected = engine::host::images::Images::open(engine.roots())?.protected()?;
    let used: Vec<_> =
        images.iter().filter(|image| protected.contains(&image.id) || users(&image.id.to_string()) > 0).collect();
    let (image_bytes, idle_bytes, pushed_bytes) = store.images_usage(&used)?;
    if args.verbose {
        let rows: Vec<Value> =
            images.iter().flat_map(|image| image_rows(&store, image, users(&image.id.to_string()))).collect();
        print!("Images space usage:\n\n{}", Format::Table.render(&rows, &IMAGES, &[])?);
        let now = kernel::time::now();
        let rows: Vec<Value> =
            containers.iter().map(|container| ps::row(engine, container, false, true, now)).collect();
        print!("\nContainers space usage:\n\n{}", Format::Table.render(&rows, &CONTAINERS, &[])?);
        let rows: Vec<Value> = volumes(engine)?.into_iter().map(|volume| volume.row).collect();
        print!("\nLocal Volumes space usage:\n\n{}", Format::Table.render(&rows, &VOLUMES, &[])?);
        let cached = builder::host::cache::list(engine)?;
        let total = show_total(cached.iter().map(|item| item.private()).sum());
        print!("\nBuild cache usage: {total}\n\n{}", cache::table(&cached, false)?);
        let rows = other_rows(engine, &store, pushed_bytes);
        print!("\nOther space usage:\n\n{}", Format::Table.render(&rows, &COLUMNS, &[])?);
        eprintln!("{HISTORY_HINT}");
        return Ok(());
    }
    let size = |container: &Container| engine.written_bytes(container);
    let containers: Vec<Item> = containers
        .iter()
        .map(|one| Item { bytes: size(one), used: one.state.status.is_active(), row: Value::Null })
        .collect();
    let mut rows = vec![
        row("Images", (images.len(), used.len()), (image_bytes, idle_bytes)),
        sum("Containers", &containers),
        sum("Local Volumes", &volumes(engine)?),
        build_cache(engine)?,
    ];
    rows.extend(other_rows(engine, &store, pushed_bytes));
    print!("{}", Format::parse(args.format.as_deref())?.render(&rows, &COLUMNS, &[])?);
    if args.format.is_none() {
        eprintln!("{HISTORY_HINT}");
    }
    Ok(())
}

/// Returns the rows of metrics and logs, the registry and backups.
fn other_rows(engine: &Engine, store: &image::Store, pushed_bytes: u64) -> Vec<Value> {
    let history = kernel::file::folder_bytes(&engine.observe_folder());
    let tasks = kernel::file::folder_bytes(&observe::Host::open_existing(engine.roots()).task_history_folder());
    let mut rows = vec![
        // The count is that of removed containers whose metrics or logs are kept.
        row("Metrics and Logs", (engine.removed().len(), 0), (history, history.saturating_sub(tasks))),
    ];
    let data = &engine.roots().data;
    let folders = [data.join("registry"), data.join("registry-cache"), store.path().join("cache")];
    let served = pushed_bytes + bytes_below(&store.path().join("registry"));
    rows.extend(stores("Registry", folders.iter().map(|folder| bytes_below(folder)).chain([served])));
    let entries = std::fs::read_dir(data).into_iter().flatten().flatten();
    let backups = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"backup-store"));
    rows.extend(stores("Backups", backups.map(|entry| bytes_below(&entry.path()))));
    rows
}

/// Returns the row of stores that no `prune` touches, if this host has one of them.
fn stores(kind: &str, sizes: impl Iterator<Item = u64>) -> Option<Value> {
    let bytes: u64 = sizes.sum();
    (bytes > 0).then(|| {
        json!({
            "Type": kind, "TotalCount": "-", "Active": "-", "Size": show_total(bytes),
            "Reclaimable": reclaimable(0, bytes),
        })
    })
}

fn build_cache(engine: &engine::Engine) -> Result<Value, Error> {
    let items = builder::host::cache::list(engine)?;
    let counts = (items.len(), items.iter().filter(|item| item.in_use).count());
    let bytes = (items.iter().map(|item| item.private()).sum(), items.iter().map(|item| item.reclaimable()).sum());
    Ok(row("Build Cache", counts, bytes))
}

/// Measures the volumes, except for cache mounts, which count as build cache.
fn volumes(engine: &engine::Engine) -> Result<Vec<Item>, Error> {
    let volumes = engine.volumes();
    let item = |volume: engine::volume::Volume| {
        let bytes = volumes.size(&volume);
        let links = volumes.users(&volume.name)?.len();
        let row = json!({"Name": volume.name, "Links": links, "Size": show_total(bytes)});
        Ok(Item { bytes, used: links > 0, row })
    };
    volumes.list()?.into_iter().filter(|volume| !builder::host::cache::is_mount(volume)).map(item).collect()
}

fn image_rows(store: &image::Store, image: &image::ImageRecord, containers: usize) -> Vec<Value> {
    let size = engine::host::images::size(store, image);
    let row = |repository: String, tag: &str| {
        json!({
            "Repository": repository, "Tag": tag, "ID": image.id.short(), "Size": show_size(size),
            "Containers": containers,
        })
    };
    if image.names.is_empty() {
        return vec![row("<none>".to_owned(), "<none>")];
    }
    image.names.iter().map(|name| row(name.familiar_name(), name.tag().unwrap_or("<none>"))).collect()
}

fn sum(kind: &str, items: &[Item]) -> Value {
    let bytes = |items: &mut dyn Iterator<Item = &Item>| items.map(|item| item.bytes).sum::<u64>();
    let used = items.iter().filter(|item| item.used).count();
    row(kind, (items.len(), used), (bytes(&mut items.iter()), bytes(&mut items.iter().filter(|item| !item.used))))
}

fn row(kind: &str, (total, active): (usize, usize), (bytes, idle): (u64, u64)) -> Value {
    json!({
        "Type": kind, "TotalCount": total.to_string(), "Active": active.to_string(), "Size": show_total(bytes),
        "Reclaimable": reclaimable(idle, bytes),
    })
}

/// Formats reclaimable space as docker does: a size followed by a percentage.
fn reclaimable(bytes: u64, of: u64) -> String {
    if of == 0 {
        return show_total(bytes);
    }
    format!("{} ({}%)", show_total(bytes), u128::from(bytes) * 100 / u128::from(of))
}
