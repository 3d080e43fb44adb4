//! `shoal load`.

use super::registry_args::policy;
use crate::commands::Global;
use crate::error::Error;
use crate::remote::caller;
use image::archive;
use image::policy::Local;
use oci::Reference;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

/// Load images from an archive (docker-archive, oci-archive, update) or an OCI layout directory
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Read from this archive or directory instead of standard input
    #[arg(short, long, value_name = "PATH")]
    input: Option<PathBuf>,
    /// Do not print progress
    #[arg(short, long)]
    quiet: bool,
    /// Name to assign if the image in the archive has no name
    #[arg(long, value_name = "NAME[:TAG]")]
    name: Option<Reference>,
    /// Signature policy file [default: the user's policy.json, then /etc/containers/policy.json]
    #[arg(long, value_name = "FILE")]
    signature_policy: Option<PathBuf>,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let images = super::open(global)?;
    let name = args.name.as_ref();
    let policy = policy(args.signature_policy.as_ref())?;
    if !args.quiet && std::io::stderr().is_terminal() {
        let from = args.input.as_deref().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        eprintln!("Loading from {from}");
    }
    let loaded = match &args.input {
        Some(path) if path.as_os_str() != "-" => {
            if !caller::is_remote() && path.is_dir() {
                if let Some(policy) = &policy {
                    policy.check_local(Local::Layout(path, None))?;
                }
                archive::load_layout(&images.store, path, None, name)?
            } else {
                let file = caller::open(path).map_err(Error::io("open", path))?;
                archive::load_with_policy(&images.store, file, name, policy.as_ref(), path)?
            }
        }
        _ if std::io::stdin().is_terminal() => {
            return Err(Error::new("standard input is a terminal").hint("shoal load -i FILE").code(2));
        }
        _ => archive::load_with_policy(&images.store, std::io::stdin(), name, policy.as_ref(), Path::new("-"))?,
    };
    loaded.iter().flat_map(|image| images.loaded(image)).for_each(|line| println!("{line}"));
    Ok(())
}
