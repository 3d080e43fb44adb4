//! `shoal rmi`, `shoal image rm`.

use crate::commands::Global;
use crate::error::Error;
use engine::host::images::{ImageError, Images, Removed};
use std::process::ExitCode;

/// Remove images
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Remove images even if they are used by containers or have several tags
    #[arg(short, long)]
    force: bool,
    /// Keep the images' data on disk until the next `shoal image gc`
    #[arg(long)]
    no_prune: bool,
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let images = super::open(global)?;
    let mut code = ExitCode::SUCCESS;
    for text in &args.images {
        if let Err(error) = remove(&images, text, args) {
            code = super::explain(error).report();
        }
    }
    if !args.no_prune {
        image::gc::run(&images.store, image::gc::Options::default())?;
        super::limit_build_cache(global);
    }
    Ok(code)
}

fn remove(images: &Images, text: &str, args: &Args) -> Result<(), ImageError> {
    let removal = images.removal(text)?;
    let effects = images.remove(&removal, args.force)?;
    if args.no_prune && effects.iter().any(|effect| matches!(effect, Removed::Deleted(_))) {
        images.store.retain(&removal.image.target)?;
    }
    for effect in effects {
        match effect {
            Removed::Untagged(name) => println!("Untagged: {name}"),
            Removed::Deleted(id) => println!("Deleted: {id}"),
        }
    }
    Ok(())
}
