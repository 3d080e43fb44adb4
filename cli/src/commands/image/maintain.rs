//! Maintenance of the image store: `shoal image prune`, `gc` and `verify`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::prompt::warned;
use engine::host::images::{ImageFilter, Images, Removed};
use std::process::ExitCode;
use text::quantity::show_total;

/// Remove unused images
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused images, not only untagged ones
    #[arg(short, long)]
    all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove only images that match a filter: until=TIME, label=KEY[=VALUE] or label!=KEY[=VALUE]
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

pub(crate) fn prune(global: &Global, args: &PruneArgs) -> Result<(), Error> {
    let images = super::open(global)?;
    let filters = ImageFilter::parse(&images.store, &args.filter).map_err(super::explain)?;
    let what = if args.all { "all images without a container" } else { "all images without a name" };
    if !args.force && !warned(&format!("This will remove {what}."))? {
        return Ok(());
    }
    let freed = remove_unused(&images, args.all, &filters)?;
    super::limit_build_cache(global);
    println!("Total reclaimed space: {}", show_total(freed));
    Ok(())
}

/// Removes unused untagged images, or all unused images if `all` is set. Prints them as docker does
/// and returns the number of bytes freed.
fn remove_unused(images: &Images, all: bool, filters: &ImageFilter) -> Result<u64, Error> {
    let (removed, bytes) = images.prune(all, filters)?;
    if !removed.is_empty() {
        println!("Deleted Images:");
        for effect in removed {
            match effect {
                Removed::Untagged(name) => println!("untagged: {name}"),
                Removed::Deleted(id) => println!("deleted: {id}"),
            }
        }
        println!();
    }
    Ok(bytes)
}

/// Prunes images for `system prune` and returns the number of bytes freed.
pub(crate) fn prune_for_system(global: &Global, all: bool, filters: &[String]) -> Result<u64, Error> {
    let images = super::open(global)?;
    let filters = ImageFilter::parse(&images.store, filters).map_err(super::explain)?;
    remove_unused(&images, all, &filters)
}

/// Remove blobs and layers that no image or container uses
#[derive(Debug, clap::Args)]
pub(crate) struct GcArgs {
    /// Also remove incomplete downloads and uploads, and layers compressed for a push
    #[arg(long)]
    partial: bool,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn gc(global: &Global, args: &GcArgs) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let report =
        image::gc::run(&store, image::gc::Options { partial: args.partial, retained: true, dry_run: args.dry_run })?;
    if !args.dry_run {
        super::limit_build_cache(global);
    }
    for digest in &report.blobs {
        println!("blob {digest}");
    }
    for layer in &report.layers {
        println!("layer {layer}");
    }
    let verb = if args.dry_run { "would free" } else { "freed" };
    println!(
        "{verb} {} in {} blobs, {} layers, {} leftovers",
        show_total(report.bytes),
        report.blobs.len(),
        report.layers.len(),
        report.leftovers
    );
    Ok(())
}

/// Check the integrity of the image store
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {}

pub(crate) fn verify(global: &Global, _args: &VerifyArgs) -> Result<ExitCode, Error> {
    let store = super::open_store(global)?;
    let checked = store.check()?;
    if checked.sealed > 0 {
        eprintln!("{} layers of no image had no checksum yet. Later runs compare them with today's.", checked.sealed);
    }
    for problem in &checked.problems {
        println!("{problem}");
    }
    println!("{} blobs, {} layers, {} problems", checked.blobs, checked.layers, checked.problems.len());
    Ok(if checked.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Write the blobs of built layers, for tools that read the store as an OCI layout
#[derive(Debug, clap::Args)]
pub(crate) struct WriteBlobsArgs {
    /// Names or IDs of images [default: all images]
    #[arg(value_name = "IMAGE")]
    images: Vec<String>,
}

pub(crate) fn write_blobs(global: &Global, args: &WriteBlobsArgs) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let images = match args.images.as_slice() {
        [] => store.images()?,
        names => names.iter().map(|name| store.find(name)).collect::<Result<_, _>>()?,
    };
    let written: usize = images.iter().map(|image| store.write_blobs(image)).sum::<Result<_, _>>()?;
    println!("wrote {written} blobs to {}", store.path().display());
    Ok(())
}
