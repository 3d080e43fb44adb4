//! `shoal tag`.

use crate::commands::Global;
use crate::error::Error;
use oci::Reference;

/// Add a tag to an image
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Image name or ID
    #[arg(value_name = "SOURCE")]
    source: String,
    /// New name and optional tag for the image
    #[arg(value_name = "TARGET[:TAG]")]
    target: Reference,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    if args.target.digest().is_some() {
        return Err(Error::new(format!("{} has a digest: expected NAME[:TAG]", args.target.familiar())).code(2));
    }
    super::open(global)?.tag(&args.source, &args.target)?;
    Ok(())
}
