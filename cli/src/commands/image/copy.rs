//! `shoal image copy`.

use super::registry_args::{ProgressArgs, RegistryArgs, block_on, policy};
use crate::commands::Global;
use crate::error::Error;
use crate::progress::Reporter;
use crate::remote::caller;
use image::copy::{CopyOptions, Place, copy};
use image::pull::PullOptions;
use image::remote::Settings;
use image::remote::auth::Credentials;
use oci::Platform;
use std::path::PathBuf;

/// Copy an image between registries, archives, directories and the local store
///
/// A location is docker://NAME[:TAG], oci:DIRECTORY[:NAME], oci-archive:FILE[:NAME],
/// docker-archive:FILE[:NAME], dir:DIRECTORY, or the plain name of an image in the local store.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Location to copy the image from
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Location to copy the image to
    #[arg(value_name = "DESTINATION")]
    destination: String,
    /// Copy all platforms of a multi-platform image
    #[arg(short, long)]
    all: bool,
    /// Platform to copy; an image without it fails [default: the host's platform]
    #[arg(long, value_name = "OS/ARCH[/VARIANT]", conflicts_with = "all")]
    platform: Option<Platform>,
    /// Also copy signatures, SBOMs and other artifacts that refer to the image
    #[arg(long)]
    referrers: bool,
    #[command(flatten)]
    registries: Registries,
    /// Signature policy file [default: the user's policy.json, then /etc/containers/policy.json]
    #[arg(long, value_name = "FILE")]
    signature_policy: Option<PathBuf>,
    /// Write the image's digest to this file
    #[arg(long, value_name = "FILE")]
    digestfile: Option<PathBuf>,
    #[command(flatten)]
    progress: ProgressArgs,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let from: Place = args.source.parse()?;
    let to: Place = args.destination.parse()?;
    let (source, destination) = args.registries.settings(&from, &to)?;
    let options = CopyOptions {
        from: PullOptions {
            platform: args.platform.clone(),
            all_platforms: args.all,
            ..PullOptions::new(source, policy(args.signature_policy.as_ref())?)
        },
        to: destination,
        all: args.all,
        referrers: args.referrers,
    };
    let reporter = Reporter::new(args.progress.progress, args.progress.quiet, "Copied");
    let outcome = block_on(copy(&store, &from, &to, &options, &reporter))?;
    let (digest, _) = outcome.map_err(|error| Error::of(&error).maybe_hint(error.hint()))?;
    if let Some(path) = &args.digestfile {
        std::fs::write(caller::id_file(path), digest.to_string())?;
    }
    println!("{digest}");
    Ok(())
}

/// The flags for the registries on both sides of a copy.
#[derive(Debug, clap::Args)]
pub(super) struct Registries {
    /// Credentials for the source registry
    #[arg(long, value_name = "USER:PASSWORD")]
    src_creds: Option<String>,
    /// Credentials for the destination registry
    #[arg(long, value_name = "USER:PASSWORD")]
    dest_creds: Option<String>,
    #[command(flatten)]
    registry: RegistryArgs,
}

impl Registries {
    /// Returns the settings for the source and the destination. Fails if `--creds` would be sent
    /// to two different registries, which would leak one registry's password to the other.
    pub(super) fn settings(&self, from: &Place, to: &Place) -> Result<(Settings, Settings), Error> {
        let is_shared = self.registry.creds.is_some() && self.src_creds.is_none() && self.dest_creds.is_none();
        if let (Place::Registry(from), Place::Registry(to)) = (from, to)
            && is_shared
            && from.registry() != to.registry()
        {
            let both = format!("{} and {}", from.registry(), to.registry());
            return Err(Error::new(format!("--creds (SHOAL_REGISTRY_CREDS) would be sent to both {both}"))
                .hint("pass credentials per registry: --src-creds USER:PASSWORD, --dest-creds USER:PASSWORD")
                .code(2));
        }
        Ok((self.side(self.src_creds.as_deref())?, self.side(self.dest_creds.as_deref())?))
    }

    /// Returns the settings for one side, whose `own` credentials override `--creds`.
    fn side(&self, own: Option<&str>) -> Result<Settings, Error> {
        let mut settings = self.registry.settings()?;
        settings.identity.explicit = own.or(self.registry.creds.as_deref()).map(Credentials::from_pair);
        Ok(settings)
    }
}
