//! `shoal import`.

use crate::commands::Global;
use crate::error::Error;
use crate::remote::caller;
use image::change::Changes as _;
use oci::{Platform, Reference};

/// Create an image from a tar archive of a root file system
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Apply a Dockerfile instruction to the image: CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, ONBUILD,
    /// STOPSIGNAL, USER, VOLUME or WORKDIR
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Message to record in the image history
    #[arg(short, long)]
    message: Option<String>,
    /// Platform to record in the image, such as linux/arm64
    #[arg(long, value_name = "OS/ARCH[/VARIANT]")]
    platform: Option<Platform>,
    /// Tar archive to import, or `-` for stdin
    #[arg(value_name = "FILE")]
    file: String,
    /// Name of the new image
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<Reference>,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let images = super::open(global)?;
    let config = builder::plan::Instructions(args.change.clone()).apply_to(oci::config::ExecutionConfig::default())?;
    let message = args.message.clone().unwrap_or_else(|| format!("Imported from {}", args.file));
    let archive = caller::open_or_stdin(args.file.as_ref()).map_err(Error::io("open", args.file.as_ref()))?;
    let id = images.import(archive, args.name.as_ref(), config, message, args.platform.clone())?;
    println!("{id}");
    Ok(())
}
