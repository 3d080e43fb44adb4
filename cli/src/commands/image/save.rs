//! `shoal save`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::file::{FOR_ALL, write_file};
use clap::ValueEnum;
use image::archive::{self, Format};
use image::{ImageRecord, Store};
use oci::Reference;
use std::io::{BufWriter, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

/// Save images to an archive, preserving their digests
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write to this file (or directory) instead of standard output
    #[arg(short, long, value_name = "PATH")]
    output: Option<PathBuf>,
    /// Archive format
    #[arg(long, value_enum, default_value = "docker-archive")]
    format: Form,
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

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let store = super::open_store(global)?;
    let images = find(&store, &args.images)?;
    let format = match args.format {
        Form::DockerArchive => Format::Docker,
        Form::OciArchive => Format::Oci,
        Form::OciDir => {
            let Some(path) = &args.output else {
                return Err(Error::new("a directory cannot be written to standard output")
                    .hint("shoal save --format oci-dir -o DIR IMAGE")
                    .code(2));
            };
            archive::save_layout(&store, &images, path, None)?;
            saved(global, &images);
            return Ok(ExitCode::SUCCESS);
        }
    };
    match &args.output {
        Some(path) if path.as_os_str() != "-" => {
            write_file(path, FOR_ALL, |file| Ok(archive::save(&store, &images, format, file).map(drop)?))?;
        }
        _ if std::io::stdout().is_terminal() => {
            return Err(Error::new("refusing to write an archive to a terminal")
                .hint("shoal save -o FILE IMAGE, or redirect the output")
                .code(2));
        }
        _ => {
            let out = BufWriter::with_capacity(1 << 20, std::io::stdout().lock());
            archive::save(&store, &images, format, out)?.flush()?;
        }
    }
    saved(global, &images);
    Ok(ExitCode::SUCCESS)
}

fn saved(global: &Global, images: &[(ImageRecord, Vec<Reference>)]) {
    images.iter().for_each(|(image, _)| super::happened(global, "save", image.id, image.id));
}

/// Looks up the requested images. Each is returned once, with all the names it was requested by.
fn find(store: &Store, typed: &[String]) -> Result<Vec<(ImageRecord, Vec<Reference>)>, Error> {
    let mut images: Vec<(ImageRecord, Vec<Reference>)> = Vec::new();
    for text in typed {
        let image = store.find(text)?;
        let name: Vec<Reference> = text.parse().into_iter().filter(|name| image.names.contains(name)).collect();
        match images.iter_mut().find(|(other, _)| other.target.digest == image.target.digest) {
            Some((_, names)) => names.extend(name),
            None => images.push((image, name)),
        }
    }
    Ok(images)
}
