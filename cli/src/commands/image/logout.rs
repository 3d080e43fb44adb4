//! `shoal logout`.

use super::registry_args::environment;
use crate::commands::Global;
use crate::error::Error;
use image::remote::auth::AuthFile;
use std::path::PathBuf;

/// Remove the stored credentials for a registry
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Registry address: HOST[:PORT]
    #[arg(value_name = "REGISTRY", default_value = "docker.io")]
    server: String,
    /// Path of the credentials file
    #[arg(long, value_name = "FILE")]
    authfile: Option<PathBuf>,
}

pub(crate) fn run(_global: &Global, args: &Args) -> Result<(), Error> {
    let server = image::remote::auth::registry_host(&args.server);
    // Erase the entry from every auth file; otherwise a remaining copy would still be used.
    let files = AuthFile::all(args.authfile.as_deref(), environment);
    let outcomes: Vec<_> = files.iter().map(|file| file.erase(&server)).collect();
    let mut known = false;
    for outcome in outcomes {
        known |= outcome?;
    }
    if known {
        println!("Removed login credentials for {server}");
    } else {
        println!("Not logged in to {server}");
    }
    Ok(())
}
