//! `shoal save`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::file::{FOR_ALL, write_file};
use crate::progress::{Mode, Reporter};
use clap::ValueEnum;
use image::archive::{self, Format};
use oci::Platform;
use std::io::{BufWriter, IsTerminal, Write};
use std::path::PathBuf;
use text::quantity::show_size;

/// Save images to an archive, preserving their digests
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write to this file (or directory) instead of standard output
    #[arg(short, long, value_name = "PATH")]
    output: Option<PathBuf>,
    /// Archive format
    #[arg(long, value_enum, default_value = "docker-archive")]
    format: Form,
    /// Write only the difference from this image, for `shoal load` on a host that has that image
    #[arg(long, value_name = "IMAGE", conflicts_with = "format")]
    base: Option<String>,
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Archive formats of `shoal save`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Form {
    /// A tar archive for `docker load` that is also a valid OCI archive
    DockerArchive,
    /// An OCI image layout in a tar archive
    OciArchive,
    /// An OCI image layout in a directory
    OciDir,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let images = super::open(global)?;
    let selection = images.select(&args.images, &Platform::host())?;
    let format = match args.format {
        Form::DockerArchive => Format::Docker,
        Form::OciArchive => Format::Oci,
        Form::OciDir => {
            let Some(path) = &args.output else {
                return Err(Error::new("a directory cannot be written to standard output")
                    .hint("shoal save --format oci-dir -o DIR IMAGE")
                    .code(2));
            };
            archive::save_layout(&images.store, &selection, path, None)?;
            images.saved(&selection);
            return Ok(());
        }
    };
    let base = args.base.as_deref().map(|name| images.store.find(name)).transpose()?;
    if base.as_ref().is_some_and(|base| selection.iter().all(|(image, _)| image.target.digest == base.target.digest)) {
        return Err(Error::new("--base names the image that is being saved")
            .hint("name the earlier version; after a build with the same tag, `shoal images` lists its ID as <none>")
            .code(2));
    }
    let write = |out: &mut dyn Write| -> Result<(), Error> {
        let Some(base) = &base else { return Ok(archive::save(&images.store, &selection, format, out).map(drop)?) };
        let reporter = Reporter::new(Mode::Plain, false, "Saved");
        let saved = archive::save_update(&images.store, &selection, base, out, &reporter)?;
        eprintln!("The update needs {}, and is {} smaller than a whole archive", base.display_name(), show_size(saved));
        Ok(())
    };
    match &args.output {
        Some(path) if path.as_os_str() != "-" => {
            write_file(path, FOR_ALL, |file| write(file))?;
        }
        _ if std::io::stdout().is_terminal() => {
            return Err(Error::new("refusing to write an archive to a terminal")
                .hint("shoal save -o FILE IMAGE, or redirect the output")
                .code(2));
        }
        _ => {
            let mut out = BufWriter::with_capacity(1 << 20, std::io::stdout().lock());
            write(&mut out)?;
            out.flush()?;
        }
    }
    images.saved(&selection);
    Ok(())
}
