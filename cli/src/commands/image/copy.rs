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
use oci::{Platform, Reference};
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
    /// Platform to copy from a multi-platform image [default: the host's platform]
    #[arg(long, value_name = "OS/ARCH[/VARIANT]", conflicts_with = "all")]
    platform: Option<Platform>,
    /// Also copy signatures, SBOMs and other artifacts that refer to the image
    #[arg(long)]
    referrers: bool,
    /// Credentials for the source registry
    #[arg(long, value_name = "USER:PASSWORD")]
    src_creds: Option<String>,
    /// Credentials for the destination registry
    #[arg(long, value_name = "USER:PASSWORD")]
    dest_creds: Option<String>,
    /// Signature policy file [default: the user's policy.json, then /etc/containers/policy.json]
    #[arg(long, value_name = "FILE")]
    signature_policy: Option<PathBuf>,
    /// Write the image's digest to this file
    #[arg(long, value_name = "FILE")]
    digestfile: Option<PathBuf>,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    progress: ProgressArgs,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let from: Place = args.source.parse()?;
    let to: Place = args.destination.parse()?;
    if let (Place::Registry(from), Place::Registry(to)) = (&from, &to) {
        one_side(&args.registry, (from, args.src_creds.is_some()), (to, args.dest_creds.is_some()))?;
    }
    let options = CopyOptions {
        from: PullOptions {
            platform: args.platform.clone(),
            all_platforms: args.all,
            ..PullOptions::new(
                sided(&args.registry, args.src_creds.as_deref())?,
                policy(args.signature_policy.as_ref())?,
            )
        },
        to: sided(&args.registry, args.dest_creds.as_deref())?,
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

/// Returns an error if `--creds` would be sent to two different registries, the source and the
/// destination. That would leak one registry's password to the other.
///
/// `from_own` is `true` if `--src-creds` was given, and `to_own` is `true` if `--dest-creds` was
/// given.
pub(crate) fn one_side(
    registry: &RegistryArgs,
    (from, from_own): (&Reference, bool),
    (to, to_own): (&Reference, bool),
) -> Result<(), Error> {
    if registry.creds.is_some() && !from_own && !to_own && from.registry() != to.registry() {
        let names = (from.registry(), to.registry());
        return Err(Error::new(format!(
            "--creds (SHOAL_REGISTRY_CREDS) would be sent to both {} and {}",
            names.0, names.1
        ))
        .hint("pass credentials per registry: --src-creds USER:PASSWORD, --dest-creds USER:PASSWORD")
        .code(2));
    }
    Ok(())
}

/// Returns the registry settings for one side of the copy. `own` is the value of `--src-creds` or
/// `--dest-creds`; if present, it overrides `--creds`.
pub(crate) fn sided(registry: &RegistryArgs, own: Option<&str>) -> Result<Settings, Error> {
    let mut settings = registry.settings()?;
    if let Some(pair) = own {
        settings.identity.explicit = Some(Credentials::from_pair(pair));
    }
    Ok(settings)
}
