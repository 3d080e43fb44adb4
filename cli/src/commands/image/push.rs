//! `shoal push`.

use super::registry_args::{ProgressArgs, RegistryArgs, block_on};
use crate::commands::Global;
use crate::error::Error;
use crate::progress::Reporter;
use crate::remote::caller;
use image::compress::{Choice, Codec};
use image::push::push_compressed;
use oci::Reference;

/// Upload an image to a registry
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name or ID of the local image
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Name to push the image as [default: the image's name]
    #[arg(value_name = "DESTINATION")]
    destination: Option<String>,
    /// Push every tag of the repository
    #[arg(short, long, conflicts_with = "destination")]
    all_tags: bool,
    /// Write the image's digest to this file
    #[arg(long, value_name = "FILE")]
    digestfile: Option<std::path::PathBuf>,
    /// Compress layers with gzip, zstd or none [default: gzip for uncompressed layers]
    #[arg(long, value_name = "FORMAT")]
    compression: Option<Codec>,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    progress: ProgressArgs,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let images = super::open(global)?;
    let options = args.registry.settings()?;
    let mut jobs = Vec::new();
    if args.all_tags {
        let wanted: Reference = args.image.parse()?;
        jobs.extend(images.tags_of(&wanted)?.into_iter().map(|(image, name)| (image.target, name)));
        if jobs.is_empty() {
            return Err(Error::new(format!("no tag of {} is in the store", wanted.name())).hint("shoal images"));
        }
    } else {
        let image = images.store.find(&args.image)?;
        let destination = match &args.destination {
            Some(text) => text.strip_prefix("docker://").unwrap_or(text).parse()?,
            None => match args.image.parse::<Reference>() {
                Ok(reference) => reference,
                Err(_) => image
                    .names
                    .first()
                    .cloned()
                    .ok_or_else(|| Error::new(format!("{} has no name to push to", args.image)))?,
            },
        };
        jobs.push((image.target, destination));
    }
    let reporter = Reporter::new(args.progress.progress, args.progress.quiet, "Pushed");
    block_on(async {
        for (target, destination) in &jobs {
            if !args.progress.quiet {
                eprintln!("The push refers to repository [{}]", destination.name());
            }
            let choice = args.compression.map(Choice::from).unwrap_or_default();
            let push = push_compressed(&images.store, target, destination, choice, &options, &reporter);
            let pushed = push.await.map_err(|error| Error::of(&error).maybe_hint(error.hint()))?;
            images.transferred("push", destination);
            println!("{}: digest: {} size: {}", destination.identifier(), pushed.digest, pushed.size);
            if let Some(path) = &args.digestfile {
                std::fs::write(caller::id_file(path), pushed.digest.to_string())?;
            }
        }
        Ok(())
    })?
}
