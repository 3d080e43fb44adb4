//! `shoal import`.

use crate::commands::Global;
use crate::error::Error;
use image::archive::{self, ImportOptions};
use oci::{Platform, Reference};
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;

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

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let store = super::open_store(global)?;
    let mut config = oci::config::ExecutionConfig::default();
    for change in &args.change {
        image::change::apply(&mut config, change)?;
    }
    let options = ImportOptions {
        config,
        message: Some(args.message.clone().unwrap_or_else(|| format!("Imported from {}", args.file))),
        created: Some(engine::time::rfc3339(engine::host::clock::now())),
        platform: args.platform.clone(),
    };
    let target = if args.file == "-" {
        archive::import(&store, std::io::stdin(), options)?
    } else {
        let path = Path::new(&args.file);
        let file = File::open(path)
            .map_err(|error| Error::from(error).context(format!("failed to open {}", path.display())))?;
        archive::import(&store, file, options)?
    };
    match &args.name {
        Some(name) => store.tag(name, &target)?,
        None => store.keep(&target)?,
    }
    let id = store.record(&target, &Platform::host())?.id;
    super::happened(global, "import", id, id);
    println!("{id}");
    Ok(ExitCode::SUCCESS)
}
